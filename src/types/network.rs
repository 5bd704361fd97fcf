//! The lengths of datagrams and the kinds of addresses that a node can use.

use std::net::SocketAddr;

/// Datagrams up to this length are assumed to arrive on all paths. They fit into the smallest
/// packet that every IPv4 host accepts (576 bytes).
pub const LEAST_BYTES: usize = 512;
/// Length of the longest datagram that is sent. Usually only loopback supports it.
pub const LOOPBACK_DATAGRAM: usize = 60_000;

/// The kinds of addresses that a socket can send to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressFamilies {
    /// Only IPv4.
    V4,
    /// Only IPv6.
    V6,
    /// Both. IPv4 addresses are mapped to IPv6 (RFC 4291 §2.5.5.2).
    Both,
}

impl AddressFamilies {
    /// Returns the kinds of addresses that a socket with this local address can send to.
    pub fn of(local: SocketAddr) -> AddressFamilies {
        match local {
            SocketAddr::V4(_) => AddressFamilies::V4,
            SocketAddr::V6(v6) if v6.ip().is_unspecified() => AddressFamilies::Both,
            SocketAddr::V6(_) => AddressFamilies::V6,
        }
    }

    /// Returns whether the socket can send to this address.
    pub fn include(self, address: SocketAddr) -> bool {
        match self {
            AddressFamilies::V4 => address.is_ipv4(),
            AddressFamilies::V6 => address.is_ipv6(),
            AddressFamilies::Both => true,
        }
    }

    /// Returns the address in the form that the system expects.
    pub fn mapped(self, address: SocketAddr) -> SocketAddr {
        match address {
            SocketAddr::V4(v4) if self == AddressFamilies::Both => {
                (v4.ip().to_ipv6_mapped(), v4.port()).into()
            }
            _ => address,
        }
    }
}
