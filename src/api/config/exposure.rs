//! Finds out whether a cluster is on one host, and refuses nodes that other hosts can reach without a
//! secret.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::api::error::Error;
use crate::types::membership::address::NodeAddress;

use super::settings::NodeSettings;
use super::values::quoted;

/// Returns whether no address of a node belongs to a network. `listen` has the local addresses that the
/// program has set.
pub(super) fn is_on_one_host(
    nodes: &[NodeSettings],
    listen: &BTreeMap<String, SocketAddr>,
) -> bool {
    nodes.iter().all(|node| {
        let listen = listen.get(&node.name).copied().or(node.listen);
        is_local(&node.address) && listen.is_none_or(is_loopback)
    })
}

/// Returns an error unless all nodes use only loopback.
pub(super) fn check_loopback(
    nodes: &[NodeSettings],
    listen: &BTreeMap<String, SocketAddr>,
) -> Result<(), Error> {
    let exposure = |node: &NodeSettings| {
        let cause = cause(&node.address, listen.get(&node.name).copied().or(node.listen))?;
        Some(format!("{} {cause}", quoted(&node.name)))
    };
    let Some(exposure) = nodes.iter().find_map(exposure) else { return Ok(()) };
    Err(Error::config(
        "secret_file",
        format!("is missing, so other hosts could read and change all data: {exposure}"),
        "create a secret with `kontiki keygen cluster.key`, and set \"secret_file\": \
         \"cluster.key\" on all nodes, or set \"secret\": false if you trust each host that can \
         reach them",
    ))
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn is_local(address: &NodeAddress) -> bool {
    match address {
        NodeAddress::Ip(address) => is_loopback(*address),
        NodeAddress::Host(name, _) => name == "localhost",
    }
}

/// Returns why other hosts may be able to reach a node with these addresses.
fn cause(address: &NodeAddress, listen: Option<SocketAddr>) -> Option<String> {
    match listen.or(address.socket_addr()) {
        _ if !is_local(address) => {
            Some(format!("has the address {address}, which is not loopback"))
        }
        Some(listen) if is_loopback(listen) => None,
        Some(listen) => Some(format!("listens at {listen}, which is not loopback")),
        None => Some(
            "listens on all interfaces, because it has a host name (write 127.0.0.1 instead of \
             localhost)"
                .to_string(),
        ),
    }
}
