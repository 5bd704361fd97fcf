//! The address of a node in the config file, in requests and in the log.

use std::fmt;

use ::core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

/// Where the other nodes reach a node: an IP address or a host name, and a UDP port.
///
/// Other nodes resolve a host name when they start, and again while this node is silent. The
/// conversions from IP addresses and texts replace IPv4-mapped IPv6 addresses by IPv4 addresses.
///
/// ```
/// use kontiki::{NodeAddress, Request};
///
/// let address = NodeAddress::from("node3.example:5565");
/// assert_eq!(address, NodeAddress::Host("node3.example".to_string(), 5565));
/// let request = Request::add_member("node3", address);
/// # let _ = request;
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeAddress {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A host name and a port.
    Host(String, u16),
}

impl NodeAddress {
    /// Returns the IP address and the port. `None` for a host name.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match self {
            NodeAddress::Ip(address) => Some(*address),
            NodeAddress::Host(..) => None,
        }
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        match self {
            NodeAddress::Ip(address) => address.port(),
            NodeAddress::Host(_, port) => *port,
        }
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeAddress::Ip(address) => address.fmt(f),
            NodeAddress::Host(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl PartialEq<SocketAddr> for NodeAddress {
    fn eq(&self, other: &SocketAddr) -> bool {
        self.socket_addr() == Some(*other)
    }
}

macro_rules! from_ip {
    ($($address:ty,)*) => {
        $(
            impl From<$address> for NodeAddress {
                fn from(address: $address) -> NodeAddress {
                    let mut address = SocketAddr::from(address);
                    // Nodes with an IPv4 socket cannot send to IPv4-mapped IPv6 addresses.
                    address.set_ip(address.ip().to_canonical());
                    NodeAddress::Ip(address)
                }
            }
        )*
    };
}

from_ip!(
    SocketAddr,
    SocketAddrV4,
    SocketAddrV6,
    (IpAddr, u16),
    (Ipv4Addr, u16),
    (Ipv6Addr, u16),
    ([u8; 4], u16),
    ([u16; 8], u16),
);

/// Parses an IP address. Ignores spaces around it, and the brackets of an IPv6 address.
pub(crate) fn parse_ip(text: &str) -> Option<IpAddr> {
    let text = text.trim();
    match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(inner) => inner.parse().ok().map(IpAddr::V6),
        None => text.parse().ok(),
    }
}

/// Converts a host name, or the text of an IP address, and a port.
impl From<(&str, u16)> for NodeAddress {
    fn from((name, port): (&str, u16)) -> NodeAddress {
        // Without a port, the brackets stay, so that the error shows the original text.
        match parse_ip(name).filter(|_| port != 0 || !name.contains('[')) {
            Some(ip) => (ip, port).into(),
            None => NodeAddress::Host(name.trim().to_ascii_lowercase(), port),
        }
    }
}

impl From<(String, u16)> for NodeAddress {
    fn from((name, port): (String, u16)) -> NodeAddress {
        (name.as_str(), port).into()
    }
}

/// Converts a text such as `node0.example:5565`, `10.0.0.1:5565` or `[::1]:5565`. Without a valid
/// port, the port is 0, and the address is refused where it is used. Spaces around the text are
/// ignored.
impl From<&str> for NodeAddress {
    fn from(text: &str) -> NodeAddress {
        let text = text.trim();
        if let Ok(address) = text.parse::<SocketAddr>() {
            return address.into();
        }
        // The end of an IPv6 address is not a port.
        if let Ok(ip) = text.parse::<IpAddr>() {
            return (ip, 0).into();
        }
        let parts = text.rsplit_once(':').and_then(|(name, port)| Some((name, port.parse().ok()?)));
        parts.unwrap_or((text, 0)).into()
    }
}

impl From<String> for NodeAddress {
    fn from(text: String) -> NodeAddress {
        text.as_str().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_host_names_or_ip_addresses() {
        let host = |name: &str, port| NodeAddress::Host(name.to_string(), port);
        assert_eq!(NodeAddress::from("Node0.example:5565"), host("node0.example", 5565));
        assert_eq!(NodeAddress::from("node0"), host("node0", 0));
        assert_eq!(NodeAddress::from("node0:70000"), host("node0:70000", 0));
        for text in ["10.0.0.1:5565", "[::1]:5565"] {
            let address = NodeAddress::from(text);
            assert!(address.socket_addr().is_some() && address.to_string() == text, "{address}");
        }
        for text in ["::1", "[::1]", " ::1 "] {
            assert_eq!(NodeAddress::from((text, 9)), NodeAddress::from((Ipv6Addr::LOCALHOST, 9)));
        }
        assert_eq!(NodeAddress::from(" node0:5565\n"), host("node0", 5565));
    }

    /// A socket for IPv4 and IPv6 returns such addresses for its peers.
    #[test]
    fn ipv4_mapped_addresses_are_converted_to_ipv4() {
        let mapped: SocketAddr = "[::ffff:10.0.0.4]:5565".parse().unwrap();
        let expected = NodeAddress::from(([10, 0, 0, 4], 5565));
        assert_eq!(NodeAddress::from(mapped), expected);
        assert_eq!(NodeAddress::from((mapped.ip(), 5565)), expected);
        assert_eq!(NodeAddress::from(("::ffff:10.0.0.4", 5565)), expected);
        assert_eq!(NodeAddress::from("[::ffff:10.0.0.4]:5565"), expected);
    }
}
