//! Host names of peers, and the IP addresses that they were resolved to.
//!
//! A name is resolved when the node starts, and again while its peer does not answer challenges.
//! Before the first successful lookup, the peer has no address, and counts as not started. The
//! caller resolves the names, because this can take seconds.
//!
//! The name of a former member is resolved only if there is a reason to challenge it. For example,
//! it has sent a `Hello`, or this node finds no leader. It may have been added again.

use std::collections::BTreeMap;

use ::core::net::SocketAddr;

use crate::types::ids::Time;
use crate::types::membership::address::NodeAddress;

use super::challenges::{ChallengePolicy, MOVED_AFTER_CHALLENGES};
use super::{Peer, PeerTable};

/// Minimum time between two lookups of a name, in microseconds. It doubles with each attempt, up to
/// the maximum.
const MIN_LOOKUP_INTERVAL_US: u64 = 1_000_000;
const MAX_LOOKUP_INTERVAL_US: u64 = 32_000_000;
/// Maximum time between two lookups of the name of a voter while this node has no leader, in
/// microseconds. It limits how long a cluster stays down after an outage of the name service.
const LEADERLESS_LOOKUP_INTERVAL_US: u64 = 4_000_000;
/// Maximum number of IP addresses of a name that are used.
const MAX_ADDRESSES: usize = 8;

/// The host names in use.
#[derive(Clone, Debug, Default)]
pub(super) struct HostNames(BTreeMap<NodeAddress, HostName>);

#[derive(Clone, Debug, Default)]
struct HostName {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// Whether a lookup has ended, with or without an address.
    was_looked_up: bool,
    /// When to resolve it next, if its peer does not answer.
    lookup_at: Time,
    /// When the last lookup started.
    looked_up_at: Time,
    /// Number of lookups since a peer with this name was last verified.
    attempts: u32,
}

impl HostNames {
    pub(super) fn addresses(&self, address: &NodeAddress) -> Vec<SocketAddr> {
        match address {
            NodeAddress::Ip(ip) => vec![*ip],
            NodeAddress::Host(..) => {
                self.0.get(address).map_or(Vec::new(), |name| name.addresses.clone())
            }
        }
    }

    /// Returns whether the IP addresses of this address are not known yet.
    pub(super) fn is_unknown(&self, address: &NodeAddress) -> bool {
        let is_host = matches!(address, NodeAddress::Host(..));
        is_host && self.0.get(address).is_none_or(|name| !name.was_looked_up)
    }

    /// Returns when to resolve this name for a peer that does not answer. This is at most
    /// `max_interval_us` after the last lookup.
    fn lookup_at(&self, host_name: &NodeAddress, max_interval_us: u64) -> Time {
        let due_at = |name: &HostName| name.lookup_at.min(name.looked_up_at.plus(max_interval_us));
        self.0.get(host_name).map_or(Time(0), due_at)
    }
}

impl PeerTable {
    /// Returns the host names to resolve now. Voters come first, because lookups can take long, and
    /// only a few run at the same time.
    pub fn lookups_due(&mut self, asker: ChallengePolicy, now: Time) -> Vec<NodeAddress> {
        if now < self.lookup_deadline(asker) {
            return Vec::new();
        }
        let mut peers: Vec<&Peer> = self.peers.iter().collect();
        peers.sort_by_key(|peer| (peer.listing.is_removed, !peer.listing.becomes_voter));
        let mut due: Vec<NodeAddress> = Vec::new();
        for (name, at) in peers.into_iter().flat_map(|peer| peer.lookups(&self.host_names, asker)) {
            if at <= now && !due.contains(name) {
                due.push(name.clone());
            }
        }
        for name in &due {
            let name = self.host_names.0.entry(name.clone()).or_default();
            let wait = MIN_LOOKUP_INTERVAL_US << name.attempts.min(5);
            (name.looked_up_at, name.lookup_at) = (now, now.plus(wait.min(MAX_LOOKUP_INTERVAL_US)));
            name.attempts += 1;
        }
        due
    }

    /// Returns when the next name has to be resolved.
    pub(super) fn lookup_deadline(&self, asker: ChallengePolicy) -> Time {
        let lookups = self.peers.iter().flat_map(|peer| peer.lookups(&self.host_names, asker));
        lookups.map(|(_, at)| at).min().unwrap_or(Time(u64::MAX))
    }

    /// Records the IP addresses of a host name. If there are none, the previous ones stay in use.
    ///
    /// The address at which a peer was verified also stays in use (`Peer::update_address`). The
    /// result of the lookup may be wrong, and followers do not notice whether they can still reach
    /// each other.
    pub fn on_resolved(&mut self, name: &NodeAddress, mut found: Vec<SocketAddr>) {
        // No peer uses the name any more if it is missing.
        let Some(host_name) = self.host_names.0.get_mut(name) else { return };
        host_name.was_looked_up = true;
        found.truncate(MAX_ADDRESSES);
        if found.is_empty() {
            return;
        }
        host_name.addresses = found;
        self.update_addresses();
    }

    /// Returns whether this is a host name whose first lookup has not ended yet.
    pub fn awaits_lookup(&self, address: &NodeAddress) -> bool {
        self.host_names.is_unknown(address)
    }

    /// Records that a peer was verified. If it does not answer later, its name is resolved soon.
    pub(super) fn on_host_verified(&mut self, position: usize) {
        for name in self.peers[position].host_names() {
            if let Some(name) = self.host_names.0.get_mut(name) {
                name.attempts = 0;
                name.lookup_at = name.looked_up_at.plus(MIN_LOOKUP_INTERVAL_US);
            }
        }
    }

    /// Removes the names that no peer uses any more.
    pub(super) fn remove_unused_names(&mut self) {
        let is_used = |name: &NodeAddress| {
            self.peers.iter().any(|peer| peer.host_names().any(|used| used == name))
        };
        self.host_names.0.retain(|name, _| is_used(name));
    }
}

impl Peer {
    /// Returns the host names in the configured addresses.
    pub(super) fn host_names(&self) -> impl Iterator<Item = &NodeAddress> {
        self.configured_addresses().filter(|address| address.socket_addr().is_none())
    }

    /// Returns the names of this peer that have to be resolved, and when.
    fn lookups<'a>(
        &'a self,
        names: &'a HostNames,
        asker: ChallengePolicy,
    ) -> impl Iterator<Item = (&'a NodeAddress, Time)> {
        // Challenges can end without an answer, for example after a partition. So each lookup
        // requires a new challenge.
        let may_have_moved = |name: &HostName| {
            self.challenges.attempts >= MOVED_AFTER_CHALLENGES
                && self.challenges.sent_at.is_some_and(|at| at > name.looked_up_at)
        };
        let needs_lookup = move |name: &&NodeAddress| names.0.get(name).is_none_or(may_have_moved);
        let is_expected =
            !self.listing.is_removed || self.is_claimed() || self.challenges.attempts > 0;
        let host_names = (self.location.has_host_name && is_expected).then(|| self.host_names());
        let due = host_names.into_iter().flatten().filter(needs_lookup);
        due.map(move |name| (name, names.lookup_at(name, self.max_lookup_interval_us(asker))))
    }

    fn max_lookup_interval_us(&self, asker: ChallengePolicy) -> u64 {
        if self.is_claimed() {
            // Another instance uses the name of this peer, so it has probably been restarted.
            MIN_LOOKUP_INTERVAL_US
        } else if self.listing.becomes_voter && !self.listing.is_removed && asker.lacks_leader {
            LEADERLESS_LOOKUP_INTERVAL_US
        } else {
            MAX_LOOKUP_INTERVAL_US
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::peers::PeerConfig;

    const LEADERLESS: ChallengePolicy = ChallengePolicy {
        uninitialized: true,
        lacks_leader: true,
        outside: true,
        votes: true,
        leads: false,
        has_host_name: false,
        voters_in_file: 0,
        leaderless_since: Time(0),
    };

    /// Creates a table with a former voter, a learner and a voter.
    fn peer_table() -> PeerTable {
        let peer = |name: &str, voter| PeerConfig {
            name: name.to_string(),
            address: (name.to_string(), 1).into(),
            voter,
        };
        let others = vec![peer("former", true), peer("learner", false), peer("voter", true)];
        let mut table = PeerTable::new("own", others, 1_000_000, Time(0));
        table.peers[0].listing.is_removed = true;
        table
    }

    /// Returns the names to resolve if no peer has answered its challenges until `now`.
    fn due_names(table: &mut PeerTable, now: Time) -> Vec<String> {
        for peer in &mut table.peers {
            (peer.challenges.attempts, peer.challenges.sent_at) =
                (MOVED_AFTER_CHALLENGES, Some(now));
        }
        table.lookups_due(LEADERLESS, now).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_names_of_voters_are_resolved_first_and_those_of_former_members_last() {
        assert_eq!(due_names(&mut peer_table(), Time(0)), ["voter:1", "learner:1", "former:1"]);
    }

    #[test]
    fn the_name_of_a_former_voter_is_resolved_rarely_even_without_a_leader() {
        let (mut table, name) = (peer_table(), "former:1".to_string());
        let is_due = |second: &u64| due_names(&mut table, Time(second * 1_000_000)).contains(&name);
        let seconds: Vec<u64> = (0..100).filter(is_due).collect();
        assert_eq!(seconds, [0, 1, 3, 7, 15, 31, 63, 95]);
    }
}
