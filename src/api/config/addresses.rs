//! Validates the nodes of a remote client that has only their addresses.

use std::collections::BTreeMap;

use crate::api::error::Error;
use crate::types::keyring;
use crate::types::liveness::Tags;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{DEFAULT_PRIORITY, MAX_MEMBERS};

use super::nodes::address_problem;
use super::settings::NodeSettings;

const REMEDY: &str = "list the address and the port of at least one node";

/// Returns nodes whose names are the texts of their addresses, sorted by name. The limits for names
/// and voters do not apply, because these names and roles never reach a node.
pub(super) fn unnamed_nodes(
    addresses: impl Iterator<Item = NodeAddress>,
) -> Result<Vec<NodeSettings>, Error> {
    let error = |problem: String, remedy: &str| {
        Err(Error::config("addresses", keyring::redact(&problem), remedy))
    };
    let mut nodes = BTreeMap::new();
    for address in addresses.map(normalize) {
        if let Some(problem) = problem(&address) {
            return error(
                problem,
                "write each one like \"10.0.0.1:5565\" or \"node0.example:5565\"",
            );
        }
        if nodes.insert(address.to_string(), address.clone()).is_some() {
            return error(format!("{address} is listed twice"), "list each address only once");
        }
        if nodes.len() > MAX_MEMBERS {
            return error(format!("there are more than {MAX_MEMBERS}"), "list only the voters");
        }
    }
    if nodes.is_empty() {
        return error("the list is empty".to_string(), REMEDY);
    }
    let node = |(name, address)| NodeSettings {
        name,
        address,
        listen: None,
        voter: true,
        priority: DEFAULT_PRIORITY,
        tags: Tags::new(),
    };
    Ok(nodes.into_iter().map(node).collect())
}

/// Gives a variant that a program has built itself the form that its text would have.
fn normalize(address: NodeAddress) -> NodeAddress {
    match address {
        NodeAddress::Ip(address) => address.into(),
        NodeAddress::Host(name, port) => (name, port).into(),
    }
}

fn problem(address: &NodeAddress) -> Option<String> {
    match address {
        NodeAddress::Host(name, _) if name.contains(',') => {
            Some(format!("{:?} contains several addresses", address.to_string()))
        }
        NodeAddress::Host(name, 0) => Some(format!("the port of {name:?} is missing or invalid")),
        NodeAddress::Ip(ip) if ip.port() == 0 => {
            Some(format!("the port of \"{}\" is missing or invalid", ip.ip()))
        }
        _ => address_problem(address),
    }
}

/// Returns whether the text consists of addresses with ports, between commas or spaces.
pub(super) fn is_list(text: &str) -> bool {
    let mut parts = text.split([',', ' ']).filter(|part| !part.is_empty()).peekable();
    parts.peek().is_some() && parts.all(|part| address_problem(&part.into()).is_none())
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::{Config, RaftNode};

    #[test]
    fn each_node_is_named_after_its_address_also_after_changes() {
        let long = format!("{0}.{0}.example:7", "a".repeat(60));
        let mut texts = vec![" Node.Example:7 ".to_string(), "[::1]:7".to_string(), long];
        texts.extend((1..20).map(|port| format!("10.0.0.1:{port}")));
        let config = Config::try_from(&texts).unwrap();
        let config = config.request_timeout(Duration::from_secs(2)).unwrap().data_dir("x").unwrap();
        let config = config.with(json!({"cluster": "orders", "secret_file": "key"})).unwrap();
        let settings = config.settings();
        assert_eq!(settings.nodes.len(), texts.len());
        assert!(settings.nodes.iter().all(|node| node.name == node.address.to_string()));
        assert!(config.names().is_sorted() && config.address("node.example:7").is_some());
        assert_eq!(settings.cluster_name.as_deref(), Some("orders"));
        assert!(settings.secret.is_some() && settings.request_timeout_us == 2_000_000);
    }

    #[test]
    fn arrays_slices_and_vectors_are_lists_of_addresses() {
        let texts = ["10.0.0.1:7"];
        let addresses: [SocketAddr; 1] = texts.map(|text| text.parse().unwrap());
        for config in [
            Config::try_from(texts),
            Config::try_from(&texts),
            Config::try_from(&texts[..]),
            Config::try_from(texts.map(String::from).to_vec()),
            Config::try_from(addresses),
            Config::try_from(&addresses.to_vec()),
        ] {
            assert!(config.unwrap().names().eq(texts));
        }
    }

    #[test]
    fn errors_name_the_invalid_address() {
        let secret = "0123456789abcdef".repeat(4);
        for (addresses, cause) in [
            (&[][..], "the list is empty"),
            (&["a:1", "10.0.0.1"], "the port of \"10.0.0.1\" is missing"),
            (&["a:65536"], "the port of \"a:65536\" is missing or invalid"),
            (&[""], "the port of \"\" is missing"),
            (&["a:1", "A:1"], "a:1 is listed twice"),
            (&["a:1,b:1"], "several addresses"),
            (&["0.0.0.0:1"], "cannot be reached"),
            (&["http://a:1"], "is not a host name"),
            (&[&secret], "the port of"),
        ] {
            let text = Config::try_from(addresses).unwrap_err().to_string();
            assert!(text.contains(cause) && !text.contains(&secret), "{text}");
        }
        let endless = (1..).map(|port: u16| ("a", port));
        assert!(Config::from_addresses(endless).unwrap_err().to_string().contains("than 256"));
    }

    #[test]
    fn a_node_needs_names_even_if_they_are_its_addresses() {
        let address = "127.0.0.1:7";
        let config = Config::from_addresses([address]).unwrap();
        for error in [
            RaftNode::new(&config, address).unwrap_err(),
            RaftNode::new(config.clone().with(json!({"cluster": "c"})).unwrap(), "a").unwrap_err(),
            config.clone().join_as("a", ([127, 0, 0, 1], 8)).unwrap_err(),
            config.clone().tags(address, [("a", "b")]).unwrap_err(),
        ] {
            assert!(error.to_string().contains("only addresses"), "{error}");
        }
        config.with(json!({"nodes": {address: address}})).unwrap().check_names(address).unwrap();
    }

    #[test]
    fn a_missing_file_that_looks_like_addresses_is_explained() {
        for text in ["10.0.0.1:7", "a:7, [::1]:7"] {
            assert!(Config::try_from(text).unwrap_err().to_string().contains("as a list"));
        }
        for text in ["missing.json", "missing/a:7", ""] {
            assert!(matches!(Config::try_from(text), Err(Error::Io { .. })));
        }
    }
}
