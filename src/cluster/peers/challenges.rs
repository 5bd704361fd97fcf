//! Decides which peers to challenge, and when.
//!
//! A node challenges a peer if an event requires it, such as a message from an unverified instance,
//! or if the node needs a recent answer, for example to create the cluster or to find a leader. The
//! interval grows while the peer does not answer. Learners take turns, so that they do not all
//! challenge the same peer at once.
//!
//! All learners challenge the voters when they lose the leader, and the voters then have to elect a
//! new one. So the more learners there are, the less often a challenge to or from a learner is
//! repeated. Only the leader keeps the short intervals, because it needs recent answers to replace
//! a member.

use ::core::net::SocketAddr;

use crate::types::ids::{NodeId, Time};
use crate::types::membership::MAX_VOTERS;
use crate::types::rng::Rng;

use super::{Peer, PeerTable};

/// Interval between two `Hello` messages to a peer, in microseconds, if this node is uninitialized
/// or has to add the peer.
const BOOTSTRAP_HELLO_INTERVAL_US: u64 = 200_000;
/// In all other cases, the interval doubles with each attempt, up to the maximum. It starts with
/// `BOOTSTRAP_HELLO_INTERVAL_US` if one of the two nodes does not take part in the cluster, and
/// otherwise with the minimum.
const MIN_HELLO_INTERVAL_US: u64 = 50_000;
const MAX_HELLO_INTERVAL_US: u64 = 1_000_000;
/// Minimum interval between two `Hello` messages if neither node votes, and minimum delay of the
/// first one after the start or the loss of the leader, in microseconds. Such nodes need each other
/// only if all voters have lost their logs. Without the delay, all learners would challenge each
/// other during each election.
const LEARNER_HELLO_INTERVAL_US: u64 = 8_000_000;
const LEARNER_HELLO_DELAY_US: u64 = 2_000_000;
/// Minimum time between such messages to two different peers, in microseconds. In a large cluster,
/// the time is `min_learner_interval_us`, so all learners together send about 100 per second.
const LEARNER_HELLO_GAP_US: u64 = 200_000;
/// How much `min_learner_interval_us` grows with each peer, in microseconds. All learners together
/// then send a voter about 100 challenges per second. With 256 members, the interval is 2.5 s.
/// This is too short to cause a warning about silent voters.
const INTERVAL_PER_PEER_US: u64 = 10_000;
/// Minimum time between two `Hello` messages to the same peer, in microseconds.
const HELLO_GAP_US: u64 = 10_000;
/// Number of unanswered challenges after which this node gives up on an unverified instance, or on
/// an inquiry about an unknown node.
const MAX_CLAIM_HELLOS: u32 = 12;
/// Number of unanswered challenges after which a peer may have moved. A single one may be lost.
pub(super) const MOVED_AFTER_CHALLENGES: u32 = 2;

/// The properties of this node that determine which peers it challenges, and how often it
/// resolves their names.
#[derive(Clone, Copy, Debug)]
pub struct ChallengePolicy {
    pub uninitialized: bool,
    /// Whether it has no leader, and was not removed.
    pub lacks_leader: bool,
    /// Whether it has no leader, and elections are impossible or fail.
    pub outside: bool,
    /// Whether it is a voter, according to the membership or else to the config file.
    pub votes: bool,
    /// Whether it is the leader.
    pub leads: bool,
    /// Whether it has a host name. Its IP address may then have changed since a member verified it.
    pub has_host_name: bool,
    /// The fingerprint of the voters in its config file.
    pub voters_in_file: u64,
    /// Since when it counts as having no leader: one election timeout after its last contact with a
    /// majority. The time before its start, or before the end of a suspension, does not count.
    pub leaderless_since: Time,
}

/// Determines when the challenges of this node are due.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    asker: ChallengePolicy,
    /// The silence after which a peer may have moved, in microseconds.
    moved_after_us: u64,
    /// See `PeerTable::min_learner_interval_us`.
    min_learner_interval_us: u64,
}

/// The times at which a node without a leader challenges one peer.
#[derive(Clone, Copy, Debug)]
struct Turn {
    /// Time from the loss of the leader to the first challenge, in microseconds.
    delay_us: u64,
    /// Time between two challenges, in microseconds.
    interval_us: u64,
}

/// A node without a leader challenges the voters even if it starts no elections, for example
/// because it waits for its disk. Otherwise it could warn that they do not answer, without having
/// asked them. Most elections end before the first challenge.
const VOTER_TURN: Turn = Turn { delay_us: 2_000_000, interval_us: MAX_HELLO_INTERVAL_US };

impl PeerTable {
    /// Returns the peers to challenge now, with the address to use.
    pub fn peers_to_challenge(
        &mut self,
        asker: ChallengePolicy,
        now: Time,
    ) -> Vec<(usize, SocketAddr)> {
        let ChallengePolicy { uninitialized, outside, .. } = asker;
        let moved_after_us = self.moved_after_us;
        let mut due = Vec::new();
        let schedule = self.schedule(asker);
        let turns = self.turns(schedule);
        for ((position, peer), turn) in self.peers.iter_mut().enumerate().zip(turns) {
            if peer.challenges.attempts >= MAX_CLAIM_HELLOS {
                peer.challenges.is_needed = false;
                if peer.listing.is_removed {
                    peer.challenges.has_stale_boot_id = false;
                }
                if peer.verified.is_some() || peer.listing.is_removed {
                    peer.contact.claimed = None;
                }
            }
            if schedule.due_at(peer, turn).is_none_or(|at| now < at) {
                continue;
            }
            // A request to add a node does not wait long, so the node is challenged often.
            // Otherwise a few lost datagrams would make it look unreachable. A voter that may create
            // a cluster alone listens only for a moment before it does.
            let wait = match (
                uninitialized || peer.listing.pending_join || outside && peer.may_bootstrap_alone(),
                outside || peer.profile.is_uninitialized || peer.listing.not_in_membership,
            ) {
                (true, _) => BOOTSTRAP_HELLO_INTERVAL_US,
                (false, true) => BOOTSTRAP_HELLO_INTERVAL_US << peer.challenges.attempts.min(3),
                (false, false) => MIN_HELLO_INTERVAL_US << peer.challenges.attempts.min(5),
            };
            peer.challenges.due_at = now.plus(wait.min(MAX_HELLO_INTERVAL_US));
            peer.challenges.sent_at = Some(now);
            peer.challenges.attempts = peer.challenges.attempts.saturating_add(1);
            due.extend(peer.next_address(moved_after_us, now).map(|address| (position, address)));
        }
        due
    }

    /// Returns when the next challenge or the next lookup of a host name is due.
    pub fn deadline(&self, asker: ChallengePolicy) -> Option<Time> {
        let schedule = self.schedule(asker);
        let due_at = |(peer, turn)| schedule.due_at(peer, turn);
        let challenges = self.peers.iter().zip(self.turns(schedule)).filter_map(due_at);
        challenges.min().into_iter().chain([self.lookup_deadline(asker)]).min()
    }

    fn schedule(&self, asker: ChallengePolicy) -> Schedule {
        Schedule {
            asker,
            moved_after_us: self.moved_after_us,
            min_learner_interval_us: self.min_learner_interval_us(),
        }
    }

    /// Returns the minimum interval between two challenges to or from a learner, in microseconds.
    /// It is 0 in a small cluster. Former members do not count.
    pub fn min_learner_interval_us(&self) -> u64 {
        let count = self.peers.iter().filter(|peer| !peer.listing.is_removed).count();
        count.saturating_sub(MAX_VOTERS) as u64 * INTERVAL_PER_PEER_US
    }

    /// Returns the turn of each peer. The name after the own one comes first, so that not all
    /// learners challenge the same peer at once.
    fn turns(&self, schedule: Schedule) -> impl Iterator<Item = Turn> + use<> {
        let count = self.peers.len() as u64;
        let earlier = self.peers.partition_point(|peer| peer.node.name < self.own_name) as u64;
        let gap_us = LEARNER_HELLO_GAP_US.max(schedule.min_learner_interval_us);
        let interval_us = LEARNER_HELLO_INTERVAL_US.max(count * gap_us);
        (count - earlier..count).chain(0..count - earlier).map(move |number| Turn {
            delay_us: LEARNER_HELLO_DELAY_US + number * gap_us,
            interval_us,
        })
    }

    /// Sends a new challenge to a verified peer.
    pub fn challenge_again(&mut self, node_id: NodeId, now: Time) {
        if let Some(&position) = self.verified.get(&node_id) {
            let peer = &mut self.peers[position];
            peer.challenges.open.clear();
            peer.challenges.is_needed = true;
            peer.challenge_soon(now);
        }
    }

    /// Challenges a peer that can never communicate with this node, so that it logs the reason,
    /// too. If it does not answer, its host name is resolved again.
    pub fn challenge_incompatible(&mut self, name: &str, now: Time) {
        if let Some(peer) = self.by_name_mut(name).filter(|peer| !peer.challenges.is_needed) {
            peer.challenges.is_needed = true;
            peer.challenge_soon(now);
        }
    }

    /// Challenges these peers once more before the bootstrap.
    pub fn challenge_named(&mut self, names: &[String], now: Time) {
        for peer in self.peers.iter_mut().filter(|peer| names.contains(&peer.node.name)) {
            peer.challenge_soon(now);
        }
    }

    /// Asks the verified peers, except for former members, about an unknown node.
    pub fn inquire(&mut self, now: Time) {
        self.inquire_of(|peer| peer.verified.is_some() && !peer.listing.is_removed, now);
    }

    /// Asks all peers about an unknown node. It may be one of them, with a new node id.
    pub fn inquire_of_all(&mut self, now: Time) {
        self.inquire_of(|_| true, now);
    }

    fn inquire_of(&mut self, is_asked: impl Fn(&Peer) -> bool, now: Time) {
        if self.inquired_at.is_some_and(|at| now.since(at) < MAX_HELLO_INTERVAL_US) {
            return;
        }
        self.inquired_at = Some(now);
        for peer in &mut self.peers {
            if is_asked(peer) && !peer.challenges.is_needed {
                peer.challenges.is_needed = true;
                peer.challenge_soon(now);
            }
        }
    }

    /// Challenges all peers once more before this node creates the cluster without the missing
    /// voters. The delay is random, so that two nodes that cannot reach each other rarely do this
    /// at the same time. The second one then learns from a third node that a cluster exists. The
    /// minimum interval for learners still applies.
    pub fn begin_round(&mut self, rng: &mut Rng, now: Time) {
        if self.round == 0 {
            self.last_event += 1;
            self.round = self.last_event;
            let ask_at = now.plus(rng.between(0, BOOTSTRAP_HELLO_INTERVAL_US));
            self.peers.iter_mut().for_each(|peer| peer.challenges.due_at = ask_at);
        }
    }

    /// Cancels a bootstrap without the missing voters.
    pub fn end_round(&mut self) {
        self.round = 0;
    }
}

impl Schedule {
    /// Returns when to challenge a peer next, if at all. The first two challenges after an event,
    /// or to an unverified peer, do not wait for the minimum interval. So if the peer has moved,
    /// its host name is soon resolved again.
    fn due_at(&self, peer: &Peer, turn: Turn) -> Option<Time> {
        let wanted_at = peer.wanted_at(self.asker, turn, self.moved_after_us)?;
        let is_early_attempt = (peer.is_pressing() || peer.verified.is_none())
            && peer.challenges.attempts < MOVED_AFTER_CHALLENGES;
        let is_urgent =
            is_early_attempt || self.asker.leads || self.asker.votes && peer.listing.becomes_voter;
        let previous_at = peer.challenges.sent_at.filter(|_| !is_urgent);
        let earliest = previous_at.map(|at| at.plus(self.min_learner_interval_us));
        Some(earliest.map_or(wanted_at, |earliest| wanted_at.max(earliest)))
    }
}

impl Peer {
    pub(super) fn challenge_soon(&mut self, now: Time) {
        let soonest = self.challenges.sent_at.map_or(now, |at| now.max(at.plus(HELLO_GAP_US)));
        self.challenges.due_at = self.challenges.due_at.min(soonest);
        self.challenges.attempts = 0;
    }

    /// Returns when there is a reason to challenge this peer. An uninitialized node challenges all
    /// peers, because the bootstrap needs recent answers, and so does a node that has no leader and
    /// cannot be elected. Other nodes challenge an uninitialized peer only if one of the two votes.
    fn wanted_at(&self, asker: ChallengePolicy, turn: Turn, moved_after_us: u64) -> Option<Time> {
        if self.is_pressing() {
            return Some(self.challenges.due_at);
        }
        let is_awaited =
            (self.verified.is_none() || self.profile.is_uninitialized) && !self.listing.is_removed;
        let wanted = is_awaited || self.listing.not_in_membership || self.is_unconfirmed();
        match (asker.votes || self.listing.becomes_voter, asker.outside) {
            (true, outside) if outside || wanted => Some(self.challenges.due_at),
            (true, _) => {
                let is_asked =
                    asker.lacks_leader && self.listing.becomes_voter && !self.listing.is_removed;
                let turn_at = is_asked.then(|| self.turn_at(asker, VOTER_TURN));
                // A voter in another cluster counts only while it answers (`splits`).
                let recheck_at = self.foreign_voter_at().and(self.challenges.sent_at);
                let recheck_at = recheck_at.map(|at| at.plus(MAX_HELLO_INTERVAL_US));
                let silent_at = self.silent_at(asker, moved_after_us);
                [turn_at, recheck_at, silent_at].into_iter().flatten().min()
            }
            (false, true) => Some(self.turn_at(asker, turn)),
            (false, false) => None,
        }
    }

    /// Returns when a node without a leader challenges this peer next.
    fn turn_at(&self, asker: ChallengePolicy, turn: Turn) -> Time {
        let first_at = asker.leaderless_since.plus(turn.delay_us);
        self.challenges.sent_at.map_or(first_at, |at| at.plus(turn.interval_us).max(first_at))
    }

    /// Returns whether an event requires a challenge, independent of the roles of the two nodes.
    fn is_pressing(&self) -> bool {
        self.listing.pending_join
            || self.challenges.is_needed
            || self.contact.claimed.is_some()
            || self.challenges.has_stale_boot_id
    }
}
