//! Validates the nodes of a config: their names, addresses and roles.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;

use crate::api::error::Error;
use crate::types::encoding::entry::{MAX_HOST_BYTES, MAX_NAME_BYTES};
use crate::types::liveness::{MAX_TAG_BYTES, Tags, tag_bytes};
use crate::types::membership::address::{NodeAddress, parse_ip};
use crate::types::membership::{DEFAULT_PRIORITY, MAX_MEMBERS, MAX_VOTERS};
use crate::types::network::AddressFamilies;

use super::numbers::whole_number;
use super::settings::NodeSettings;
use super::values::{
    RawConfig, check_key, did_you_mean, is_comment_key, join_names, one_of, path, quoted, show,
    type_error,
};

const NODE_KEYS: [&str; 7] = ["ip", "host", "port", "role", "listen", "priority", "tags"];
const MAX_PRIORITY: u8 = 100;
const NODE_REMEDY: &str = "write a node such as {\"ip\": \"127.0.0.1\", \"port\": 5565}";
const ADDRESS_REMEDY: &str = "write an IP address such as \"127.0.0.1\" or \"::1\", or a host name such as \"node0.example\"";
const IPV4_REMEDY: &str = "write four numbers from 0 to 255, without leading zeros";
const ZONE_PROBLEM: &str = "has a zone, which is only valid on one machine";

/// Validates the nodes and sorts them by name. `prefix` is the part of their key paths before the
/// name: `nodes.` or nothing.
pub(super) fn check_nodes(nodes: &RawConfig, prefix: &str) -> Result<Vec<NodeSettings>, Error> {
    let nodes_key = "nodes";
    let nodes: Vec<_> = nodes.iter().filter(|(name, node)| !is_comment(name, node)).collect();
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
    for node in &valid_nodes {
        if let Some(listen) = node.listen {
            check_listen_address(listen, &valid_nodes, &path(prefix, &node.name, "listen"))?;
        }
    }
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

/// Returns whether this entry in a map of nodes is a comment. The name of a node may also start with
/// `_` or `#`, so the value decides.
pub(super) fn is_comment(name: &str, value: &Value) -> bool {
    let is_node = value.is_object() || is_address(value) && !name.contains("comment");
    is_comment_key(name) && !is_node
}

/// Returns whether the value is a valid address with a port, such as `"10.0.0.1:5565"`.
pub(super) fn is_address(value: &Value) -> bool {
    value.as_str().is_some_and(|text| address_problem(&text.into()).is_none())
}

fn check_node(prefix: &str, name: &str, node: &Value) -> Result<NodeSettings, Error> {
    let key_path = |key: &str| path(prefix, name, key);
    if let Some(problem) = name_problem(name) {
        let remedy = format!("use printable characters, 1 to {MAX_NAME_BYTES} bytes");
        return Err(Error::config(key_path(""), problem, remedy));
    }
    let keys = match node {
        Value::Object(keys) => keys,
        Value::String(text) => {
            let address = check_address(&key_path(""), text)?;
            if address.port() == 0 {
                let problem = format!("{} has no port", show(node));
                let remedy =
                    format!("write an address such as \"127.0.0.1:5565\", or {NODE_REMEDY}");
                return Err(Error::config(key_path(""), problem, remedy));
            }
            let (name, priority, tags) = (name.to_string(), DEFAULT_PRIORITY, Tags::new());
            return Ok(NodeSettings { name, address, listen: None, voter: true, priority, tags });
        }
        _ => return Err(type_error(&key_path(""), node, NODE_REMEDY)),
    };
    for key in keys.keys() {
        check_key(key, &format!("{}.", key_path("")), &NODE_KEYS)?;
    }
    let address = address_in(keys, key_path)?;
    let role = one_of(keys.get("role"), &key_path("role"), ["voter", "learner"])?;
    let listen = keys.get("listen").map(|it| check_listen(&key_path("listen"), it, address.port()));
    let listen = listen.transpose()?;
    let priority = keys.get("priority").map(|it| check_priority(&key_path("priority"), it));
    let priority = priority.transpose()?.unwrap_or(DEFAULT_PRIORITY);
    let tags = keys.get("tags").map(|it| check_tags(&key_path("tags"), it));
    let tags = tags.transpose()?.unwrap_or_default();
    Ok(NodeSettings {
        name: name.to_string(),
        address,
        listen,
        voter: role == "voter",
        priority,
        tags,
    })
}

fn check_priority(key_path: &str, value: &Value) -> Result<u8, Error> {
    let remedy = format!("write a number from 0 to {MAX_PRIORITY}");
    match whole_number(value).map(u8::try_from) {
        Some(Ok(priority @ ..=MAX_PRIORITY)) => Ok(priority),
        Some(_) => Err(Error::config(key_path, format!("{} is out of range", show(value)), remedy)),
        None => Err(type_error(key_path, value, &remedy)),
    }
}

fn check_tags(key_path: &str, value: &Value) -> Result<Tags, Error> {
    let remedy = r#"write a map of names to texts, such as {"http": "10.0.0.17:8080"}"#;
    let tags = serde_json::from_value::<Tags>(value.clone()).ok().filter(|it| !it.contains_key(""));
    let tags = tags.ok_or_else(|| type_error(key_path, value, remedy))?;
    match tag_bytes(&tags) {
        ..=MAX_TAG_BYTES => Ok(tags),
        bytes => {
            let problem = format!("the names and values have {bytes} bytes");
            Err(Error::config(key_path, problem, format!("use at most {MAX_TAG_BYTES}")))
        }
    }
}

/// Returns the address in the keys `ip` or `host`, and `port`.
fn address_in(keys: &RawConfig, key_path: impl Fn(&str) -> String) -> Result<NodeAddress, Error> {
    let (key, value) = match (keys.get("ip"), keys.get("host")) {
        (Some(ip), None) => ("ip", ip),
        (None, Some(host)) => ("host", host),
        (None, None) => return Err(Error::config(key_path("ip"), "is missing", ADDRESS_REMEDY)),
        (Some(_), Some(_)) => {
            let remedy = "write either the IP address or the host name";
            return Err(Error::config(key_path("host"), "cannot be combined with ip", remedy));
        }
    };
    let Value::String(text) = value else {
        return Err(type_error(&key_path(key), value, ADDRESS_REMEDY));
    };
    let address = check_address(&key_path(key), text)?;
    if key == "ip" && matches!(&address, NodeAddress::Host(name, _) if is_mistyped_ip(name)) {
        let problem = format!("{} looks like an invalid IP address", show(value));
        return Err(Error::config(key_path(key), problem, IPV4_REMEDY));
    }
    if address.port() != 0 && !keys.contains_key("port") {
        return Ok(address);
    }
    let port = check_port(&key_path("port"), keys.get("port"))?;
    if address.port() != 0 && address.port() != port {
        let problem = format!("{} contains a port that differs from port {port}", show(value));
        let remedy = "write the port only once, in the address or as \"port\"";
        return Err(Error::config(key_path(key), problem, remedy));
    }
    Ok(match address {
        NodeAddress::Ip(address) => (address.ip(), port).into(),
        NodeAddress::Host(name, _) => NodeAddress::Host(name, port),
    })
}

/// Validates an IP address or a host name, with or without a port. Without one, the port is 0.
fn check_address(key_path: &str, text: &str) -> Result<NodeAddress, Error> {
    let address = parse_ip(text).map_or_else(|| text.into(), |ip| NodeAddress::from((ip, 0)));
    let after_colon = text.trim().rsplit_once(':').map(|(_, port)| port);
    let has_invalid_port = address.port() == 0
        && parse_ip(text).is_none()
        && after_colon.is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()));
    let problem = match &address {
        _ if text.contains('%') && text.contains("::") => {
            Some((ZONE_PROBLEM, "use an address that is valid on all nodes"))
        }
        _ if has_invalid_port => Some(("has an invalid port", "write a port from 1 to 65535")),
        NodeAddress::Ip(SocketAddr::V6(v6)) if v6.scope_id() != 0 => {
            Some((ZONE_PROBLEM, "use an address that is valid on all nodes"))
        }
        NodeAddress::Ip(address) if address.ip().is_unspecified() => {
            let remedy = "write the address at which other nodes reach this node, and the local \
                          address as \"listen\"";
            ip_problem(address.ip()).map(|problem| (problem, remedy))
        }
        NodeAddress::Ip(address) => ip_problem(address.ip()).map(|it| (it, ADDRESS_REMEDY)),
        NodeAddress::Host(name, _) => {
            let remedy = if ends_with_number(name) { IPV4_REMEDY } else { ADDRESS_REMEDY };
            host_problem(name).map(|problem| (problem, remedy))
        }
    };
    let Some((problem, remedy)) = problem else { return Ok(address) };
    Err(Error::config(key_path, format!("{} {problem}", show(&text.into())), remedy))
}

/// Returns whether a valid host name is an IPv4 address with a typo, such as `10.0.0.l`.
fn is_mistyped_ip(name: &str) -> bool {
    let labels: Vec<&str> = name.trim_end_matches('.').split('.').collect();
    labels.len() == 4 && labels[..3].iter().all(|label| label.parse::<u8>().is_ok())
}

/// Validates the key `listen`. An IP address without a port gets `node_port`.
fn check_listen(key_path: &str, value: &Value, node_port: u16) -> Result<SocketAddr, Error> {
    let remedy =
        "write a local IP address with or without a port, such as \"0.0.0.0:5565\" or \"::\"";
    let address = value.as_str().and_then(|text| match parse_ip(text) {
        Some(ip) => Some(SocketAddr::new(ip.to_canonical(), node_port)),
        None => NodeAddress::from(text).socket_addr(),
    });
    let is_valid = |address: &SocketAddr| address.port() != 0 && !address.ip().is_multicast();
    address.filter(is_valid).ok_or_else(|| type_error(key_path, value, remedy))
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
        NodeAddress::Ip(SocketAddr::V6(v6)) if v6.scope_id() != 0 => Some(ZONE_PROBLEM),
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

fn ip_problem(ip: IpAddr) -> Option<&'static str> {
    if ip.is_unspecified() {
        return Some("cannot be reached by other nodes");
    }
    let is_shared = ip.is_multicast() || ip == IpAddr::from([255; 4]);
    is_shared.then_some("is not the address of a single node")
}

fn check_port(key_path: &str, value: Option<&Value>) -> Result<u16, Error> {
    let remedy = "write a number from 1 to 65535";
    let Some(value) = value else {
        return Err(Error::config(key_path, "is missing", remedy));
    };
    match whole_number(value).map(u16::try_from) {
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
    key: &str,
) -> Result<(), Error> {
    let families = AddressFamilies::of(listen_address);
    let mut addresses = nodes.iter().filter_map(|node| node.address.socket_addr());
    match addresses.find(|address| !families.include(*address)) {
        None => Ok(()),
        Some(other) => Err(Error::config(
            key,
            format!("{listen_address} and the address {other} are a mixture of IPv4 and IPv6"),
            format!("listen at [::]:{}, which supports both", listen_address.port()),
        )),
    }
}

/// On disk, the name of each node is also the name of its directory. It must therefore name
/// a direct subdirectory, and not differ from other names only in upper and lower case. Control
/// characters have already been refused.
pub(super) fn check_directories<'a>(
    nodes: impl IntoIterator<Item = &'a NodeSettings>,
) -> Result<(), Error> {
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
                 set \"data_dir\": false to keep logs in memory only",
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
                "use names that differ in more than upper and lower case, or set \"data_dir\": false \
                 to keep logs in memory only",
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
