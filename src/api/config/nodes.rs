//! Validates the nodes of a config: their names, addresses and roles.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;

use crate::api::error::Error;
use crate::types::encoding::entry::{MAX_HOST_BYTES, MAX_NAME_BYTES};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{MAX_MEMBERS, MAX_VOTERS};
use crate::types::network::AddressFamilies;

use super::settings::NodeSettings;
use super::values::{
    RawConfig, check_key, did_you_mean, join_names, one_of, path, quoted, show, type_error,
};

const NODE_KEYS: [&str; 4] = ["ip", "host", "port", "role"];
const NODE_REMEDY: &str = "write a node such as {\"ip\": \"127.0.0.1\", \"port\": 5565}";

/// Validates the nodes and sorts them by name. `prefix` is the part of their key paths before the
/// name: `nodes.` or nothing.
pub(super) fn check_nodes(nodes: &RawConfig, prefix: &str) -> Result<Vec<NodeSettings>, Error> {
    let nodes_key = "nodes";
    if nodes.is_empty() {
        return Err(Error::config(nodes_key, "there are no nodes", NODE_REMEDY));
    }
    if nodes.len() > MAX_MEMBERS {
        let problem = format!("there are {} nodes", nodes.len());
        return Err(Error::config(nodes_key, problem, format!("use at most {MAX_MEMBERS}")));
    }
    let mut valid_nodes = Vec::with_capacity(nodes.len());
    for (name, node) in nodes {
        valid_nodes.push(check_node(prefix, name, node)?);
    }
    valid_nodes.sort_by(|a, b| a.name.cmp(&b.name));
    check_addresses(&valid_nodes, prefix)?;
    let voters = valid_nodes.iter().filter(|node| node.voter).count();
    if voters == 0 {
        return Err(Error::config(
            nodes_key,
            "all nodes are learners",
            format!("remove \"role\" from 1 to {MAX_VOTERS} of them to make them voters"),
        ));
    }
    if voters > MAX_VOTERS {
        return Err(Error::config(
            nodes_key,
            format!("{voters} nodes are voters"),
            format!("use at most {MAX_VOTERS}, and add \"role\": \"learner\" to the others"),
        ));
    }
    Ok(valid_nodes)
}

fn check_node(prefix: &str, name: &str, node: &Value) -> Result<NodeSettings, Error> {
    let key_path = |key: &str| path(prefix, name, key);
    if let Some(problem) = name_problem(name) {
        let remedy = format!("use printable characters, 1 to {MAX_NAME_BYTES} bytes");
        return Err(Error::config(key_path(""), problem, remedy));
    }
    let Value::Object(keys) = node else {
        return Err(type_error(&key_path(""), node, NODE_REMEDY));
    };
    for key in keys.keys() {
        check_key(key, &format!("{}.", key_path("")), &NODE_KEYS)?;
    }
    let host = check_host(&key_path("host"), keys.get("host"))?;
    if host.is_some() && keys.contains_key("ip") {
        let remedy = "write either the IP address or the host name";
        return Err(Error::config(key_path("host"), "cannot be combined with ip", remedy));
    }
    let ip = match &host {
        Some(_) => None,
        None => Some(check_ip(&key_path("ip"), keys.get("ip"))?),
    };
    let port = check_port(&key_path("port"), keys.get("port"))?;
    let role = one_of(keys.get("role"), &key_path("role"), ["voter", "learner"])?;
    let address = match (ip, host) {
        (Some(ip), _) => (ip, port).into(),
        (None, host) => NodeAddress::Host(host.unwrap_or_default(), port),
    };
    Ok(NodeSettings { name: name.to_string(), address, voter: role == "voter" })
}

/// Returns why this is not a valid name for a node or a cluster.
pub(crate) fn name_problem(name: &str) -> Option<String> {
    match name.len() {
        1..=MAX_NAME_BYTES if name.contains(char::is_control) => {
            Some("a name with a control character".to_string())
        }
        1..=MAX_NAME_BYTES => None,
        bytes => Some(format!("a name of {bytes} bytes")),
    }
}

/// Returns why this is not a valid address for a node. The text contains the address.
pub(crate) fn address_problem(address: &NodeAddress) -> Option<String> {
    // A text without a valid port is converted to port 0, which the caller has not written.
    if address.port() == 0 {
        let host = match address {
            NodeAddress::Ip(address) => address.ip().to_string(),
            NodeAddress::Host(name, _) => name.clone(),
        };
        return Some(format!(
            "the port of {host} is missing or invalid; write an address such as \"10.0.0.1:5565\" \
             or \"[::1]:5565\""
        ));
    }
    let problem = match address {
        NodeAddress::Host(name, _) => host_problem(name),
        NodeAddress::Ip(SocketAddr::V6(v6)) if v6.scope_id() != 0 => {
            Some("has a zone, which is only valid on one machine")
        }
        NodeAddress::Ip(address) => ip_problem(address.ip().to_canonical()),
    };
    problem.map(|problem| format!("{address} {problem}"))
}

/// Returns why this is not a valid host name.
fn host_problem(name: &str) -> Option<&'static str> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.chars().all(is_valid);
    let labels = name.strip_suffix('.').unwrap_or(name).split('.');
    match () {
        _ if name.len() > MAX_HOST_BYTES => Some("is too long for a host name"),
        _ if name.parse::<IpAddr>().is_ok() => Some("is an IP address"),
        _ if ends_with_number(name) => Some("looks like an invalid IP address"),
        _ if !labels.clone().all(is_label) => Some("is not a host name"),
        _ => None,
    }
}

/// Returns whether the system may take this name for an IPv4 address in an old notation. For example,
/// it resolves `192.168.001.010` to `192.168.1.8`.
fn ends_with_number(name: &str) -> bool {
    let last = name.rsplit('.').next().unwrap_or(name).to_ascii_lowercase();
    let (digits, radix) = last.strip_prefix("0x").map_or((last.as_str(), 10), |hex| (hex, 16));
    u32::from_str_radix(digits, radix).is_ok()
}

fn check_host(key_path: &str, value: Option<&Value>) -> Result<Option<String>, Error> {
    let remedy = "write a host name such as \"node0.example\", or an IP address as \"ip\"";
    match value {
        None => Ok(None),
        Some(Value::String(name)) => match host_problem(name) {
            None => Ok(Some(name.to_ascii_lowercase())),
            Some(problem) => {
                let problem = format!("{} {problem}", show(&name.as_str().into()));
                Err(Error::config(key_path, problem, remedy))
            }
        },
        Some(other) => Err(type_error(key_path, other, remedy)),
    }
}

fn ip_problem(ip: IpAddr) -> Option<&'static str> {
    if ip.is_unspecified() {
        return Some("cannot be reached by other nodes");
    }
    let is_shared = ip.is_multicast() || ip == IpAddr::from([255; 4]);
    is_shared.then_some("is not the address of a single node")
}

fn check_ip(key_path: &str, value: Option<&Value>) -> Result<IpAddr, Error> {
    let remedy = "write an IP address such as \"127.0.0.1\" or \"::1\"";
    let Some(value) = value else {
        let remedy = format!("{remedy}, or a host name as \"host\"");
        return Err(Error::config(key_path, "is missing", remedy));
    };
    let Value::String(text) = value else {
        return Err(type_error(key_path, value, remedy));
    };
    let error = |problem: &str, remedy: &str| {
        Err(Error::config(key_path, format!("{} {problem}", show(value)), remedy))
    };
    let Ok(ip) = text.parse::<IpAddr>() else {
        if text.parse::<SocketAddr>().is_ok() {
            return error("contains a port", "write only the address, and the port as \"port\"");
        }
        if text.contains('%') {
            let problem = "has a zone, which is only valid on one machine";
            return error(problem, "use an address that is valid on all nodes");
        }
        if ends_with_number(text) {
            let remedy = "write four numbers from 0 to 255, without leading zeros";
            return error("is not an IP address", remedy);
        }
        return error("is not an IP address", "write a host name as \"host\" instead of \"ip\"");
    };
    // Convert IPv4-mapped IPv6 addresses, so that duplicate addresses are found.
    let ip = ip.to_canonical();
    match ip_problem(ip) {
        Some(problem) if ip.is_unspecified() => {
            error(problem, "write the address at which other nodes reach this node")
        }
        Some(problem) => error(problem, remedy),
        None => Ok(ip),
    }
}

fn check_port(key_path: &str, value: Option<&Value>) -> Result<u16, Error> {
    let remedy = "write a number from 1 to 65535";
    let Some(value) = value else {
        return Err(Error::config(key_path, "is missing", remedy));
    };
    let number = match value {
        Value::String(text) if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse().ok(),
        Value::Number(number) => number.as_u64(),
        _ => None,
    };
    match number.map(u16::try_from) {
        Some(Ok(port)) if port > 0 => Ok(port),
        Some(_) => {
            Err(Error::config(key_path, format!("{} is not a valid port", show(value)), remedy))
        }
        None => Err(type_error(key_path, value, remedy)),
    }
}

/// Refuses duplicate addresses, and a mixture of IPv4 and IPv6, because a node has only one socket.
fn check_addresses(nodes: &[NodeSettings], prefix: &str) -> Result<(), Error> {
    let mut owners: BTreeMap<&NodeAddress, &NodeSettings> = BTreeMap::new();
    for node in nodes {
        if let Some(owner) = owners.insert(&node.address, node) {
            return Err(Error::config(
                path(prefix, &node.name, ""),
                format!("{} is also the address of {}", node.address, quoted(&owner.name)),
                "use a different address or port for each node",
            ));
        }
    }
    let mut with_ip =
        nodes.iter().filter_map(|node| Some((node, node.address.socket_addr()?.ip())));
    let Some((first, first_ip)) = with_ip.next() else {
        return Ok(());
    };
    match with_ip.find(|(_, ip)| ip.is_ipv4() != first_ip.is_ipv4()) {
        None => Ok(()),
        Some((other, ip)) => Err(Error::config(
            path(prefix, &other.name, "ip"),
            format!(
                "{ip} and {first_ip} of {} are a mixture of IPv4 and IPv6",
                quoted(&first.name)
            ),
            "use IPv4 addresses for all nodes, or IPv6 addresses for all nodes",
        )),
    }
}

/// Returns an error if a node with this local address could not send to the other nodes.
pub(super) fn check_listen_address(
    listen_address: SocketAddr,
    nodes: &[NodeSettings],
) -> Result<(), Error> {
    let families = AddressFamilies::of(listen_address);
    let mut addresses = nodes.iter().filter_map(|node| node.address.socket_addr());
    match addresses.find(|address| !families.include(*address)) {
        None => Ok(()),
        Some(other) => Err(Error::config(
            "listen_at",
            format!("{listen_address} and the address {other} are a mixture of IPv4 and IPv6"),
            format!("listen at [::]:{}, which supports both", listen_address.port()),
        )),
    }
}

/// With `data_dir`, the name of each node is also the name of its directory. It must therefore name
/// a direct subdirectory, and not differ from other names only in upper and lower case. Control
/// characters have already been refused.
pub(super) fn check_directories(nodes: &[NodeSettings]) -> Result<(), Error> {
    // Some names differ in lower case, but are equal in upper case, such as "ß" and "ss".
    let fold_case = |name: &str| name.to_uppercase().to_lowercase();
    let mut owners: BTreeMap<String, &str> = BTreeMap::new();
    for NodeSettings { name, .. } in nodes {
        let key_path = || path("nodes.", name, "");
        if let Some(problem) = directory_problem(name) {
            let name = show(&name.as_str().into());
            return Err(Error::config(
                key_path(),
                format!("{name} {problem}, so it is not a valid directory name for data_dir"),
                "use a name without / and \\ that does not start with a dot, such as \"node0\", or \
                 remove data_dir",
            ));
        }
        if let Some(owner) = owners.insert(fold_case(name), name) {
            return Err(Error::config(
                key_path(),
                format!(
                    "{} and {} differ only in upper and lower case, so some file systems cannot \
                     store both directories in data_dir",
                    show(&name.as_str().into()),
                    show(&owner.into())
                ),
                "use names that differ in more than upper and lower case, or remove data_dir",
            ));
        }
    }
    Ok(())
}

/// Returns why the name of a node cannot be the name of its directory.
pub(crate) fn directory_problem(name: &str) -> Option<&'static str> {
    match () {
        _ if name.starts_with('.') => Some("starts with a dot"),
        _ if name.contains('/') => Some("contains a /"),
        _ if name.contains('\\') => Some("contains a \\"),
        // The directory "c:1" would be on drive C.
        _ if cfg!(windows) && name.contains(':') => Some("contains a colon"),
        _ => None,
    }
}

/// Returns an error with the known names if there is no node with this name.
pub(super) fn check_name_exists(
    name: &str,
    nodes: &[NodeSettings],
    key: &str,
) -> Result<(), Error> {
    if nodes.iter().any(|node| node.name == name) {
        return Ok(());
    }
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    Err(Error::config(
        key,
        format!("there is no node {}", show(&name.into())),
        format!("{}the names are {}", did_you_mean(name, &names), join_names(&names)),
    ))
}
