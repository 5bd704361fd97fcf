//! Resolves host names. The function of the operating system can block for many seconds. Each
//! lookup therefore has its own thread, so that a name that cannot be resolved does not delay other
//! lookups.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::thread;

use crate::runtime::mailbox::{Mailbox, NodeInput, RunInput};
use crate::types::membership::address::NodeAddress;
use crate::types::network::AddressFamilies;

/// Maximum number of lookups at the same time. Further lookups wait.
const MAX_LOOKUPS: usize = 32;

/// Starts the lookups of one run of a node. The results arrive as inputs.
pub(super) struct Resolver {
    mailbox: Weak<Mailbox>,
    run: u64,
    /// The kinds of addresses that the socket of the node can send to.
    families: AddressFamilies,
    /// The names that are being resolved.
    pending: Vec<NodeAddress>,
    waiting: VecDeque<NodeAddress>,
    /// Whether `remove_unreachable` has returned a warning.
    has_warned: bool,
}

impl Resolver {
    pub(super) fn new(mailbox: &Arc<Mailbox>, run: u64, families: AddressFamilies) -> Resolver {
        let (mailbox, pending, waiting) = (Arc::downgrade(mailbox), Vec::new(), VecDeque::new());
        Resolver { mailbox, run, families, pending, waiting, has_warned: false }
    }

    /// Resolves a name, unless a lookup of this name is already running or waiting.
    pub(super) fn resolve(&mut self, name: NodeAddress) {
        if !self.pending.contains(&name) && !self.waiting.contains(&name) {
            self.waiting.push_back(name);
            self.start_waiting();
        }
    }

    /// Starts as many lookups as possible.
    fn start_waiting(&mut self) {
        while self.pending.len() < MAX_LOOKUPS
            && let Some(name) = self.waiting.pop_front()
        {
            self.start(name);
        }
    }

    /// Starts a lookup. Its thread can outlive the node.
    fn start(&mut self, name: NodeAddress) {
        let (mailbox, run) = (self.mailbox.clone(), self.run);
        let host = name.clone();
        let lookup = move || {
            let addresses = lookup(&host);
            if let Some(mailbox) = mailbox.upgrade() {
                mailbox.enqueue(NodeInput::OfRun(run, RunInput::Resolved(host, addresses)));
            }
        };
        // If the thread cannot be spawned, the lookup is dropped. The engine requests it again.
        if thread::Builder::new().name("resolver".to_string()).spawn(lookup).is_ok() {
            self.pending.push(name);
        }
    }

    /// Removes the addresses of a host that the socket cannot send to. Returns a warning for the
    /// first host that has only such addresses.
    pub(super) fn remove_unreachable(
        &mut self,
        name: &NodeAddress,
        addresses: &mut Vec<SocketAddr>,
    ) -> Option<String> {
        let first = *addresses.first()?;
        addresses.retain(|address| self.families.include(*address));
        if !addresses.is_empty() || std::mem::replace(&mut self.has_warned, true) {
            return None;
        }
        let (other, own) = if first.is_ipv4() { ("IPv4", "IPv6") } else { ("IPv6", "IPv4") };
        Some(format!(
            "{name} has only {other} addresses, but this node listens on {own}. Give the host an \
             {own} address, or let this node listen at [::] with the key listen"
        ))
    }

    /// Records that a lookup has ended, and starts the next one.
    pub(super) fn on_resolved(&mut self, name: &NodeAddress) {
        self.pending.retain(|pending| pending != name);
        self.start_waiting();
    }
}

/// Returns the IP addresses of a host name.
pub(super) fn lookup(name: &NodeAddress) -> io::Result<Vec<SocketAddr>> {
    match name {
        NodeAddress::Ip(address) => Ok(vec![*address]),
        NodeAddress::Host(host, port) => Ok((host.as_str(), *port).to_socket_addrs()?.collect()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::runtime::testing::mailbox;

    /// Returns a resolver for an IPv4 socket, and the mailbox that receives its results.
    fn resolver() -> (Resolver, Arc<Mailbox>) {
        let mailbox = mailbox();
        (Resolver::new(&mailbox, 1, AddressFamilies::V4), mailbox)
    }

    /// Returns a name that is resolved without a name server.
    fn name(port: usize) -> NodeAddress {
        NodeAddress::Host("127.0.0.1".to_string(), port as u16)
    }

    #[test]
    fn further_lookups_wait_until_one_has_ended() {
        let (mut resolver, _mailbox) = resolver();
        let last = MAX_LOOKUPS + 2;
        (1..=last).chain(1..=last).for_each(|port| resolver.resolve(name(port)));
        assert_eq!(resolver.waiting, [name(last - 1), name(last)]);
        resolver.on_resolved(&name(1));
        assert_eq!(resolver.pending, (2..last).map(name).collect::<Vec<_>>());
    }

    #[test]
    fn addresses_that_the_socket_cannot_reach_are_left_out() {
        let (mut resolver, mailbox) = resolver();
        let resolve = |host: &str| {
            resolver.resolve(NodeAddress::Host(host.to_string(), 1));
            let input = mailbox.inputs().recv_timeout(Duration::from_secs(20));
            let Ok(NodeInput::OfRun(1, RunInput::Resolved(name, Ok(mut addresses)))) = input else {
                panic!("no result in 20 s");
            };
            let warning = resolver.remove_unreachable(&name, &mut addresses);
            (addresses.len(), warning.map(|text| text.contains("has only IPv6 addresses")))
        };
        let expected = [(1, None), (0, Some(true)), (0, None)];
        assert_eq!(["127.0.0.1", "::1", "::2"].map(resolve), expected);
    }
}
