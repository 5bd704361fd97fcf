//! Test support for the state space exploration: triggers challenges directly, normalizes times and
//! counters, so that equivalent peer tables are equal, and contains planted bugs.

use crate::types::rng::SecureRng;

use super::peer::Challenge;
use super::{IMMEDIATELY, Peer, PeerTable, Time};

impl PeerTable {
    /// Makes the challenge of this peer due, independent of all conditions.
    pub fn make_challenge_due(&mut self, position: usize) {
        let peer = &mut self.peers[position];
        peer.challenges.has_stale_boot_id = true;
        peer.challenges.due_at = IMMEDIATELY;
    }

    /// Returns the values of the open challenges of each peer.
    pub fn open_challenges(&self) -> impl Iterator<Item = Vec<u64>> {
        let value = |challenge: &Challenge| challenge.value;
        self.peers.iter().map(move |peer| peer.challenges.open.iter().map(value).collect())
    }

    /// Generates the challenges for all addresses of a peer.
    pub fn challenge_everywhere(&mut self, position: usize, rng: &mut SecureRng) {
        for address in self.peers[position].all_addresses().to_vec() {
            self.challenge(position, address, rng);
        }
    }

    /// Normalizes this table. Time does not advance in the exploration, and a peer is challenged
    /// only on request, so everything that only schedules challenges is cleared. Event numbers are
    /// replaced by their order, as far as they are compared: before the bootstrap with the
    /// verifications of other peers, afterwards with the changes of the membership.
    pub fn normalize(&mut self, uninitialized: bool, is_bootstrap_node: bool, now: Time) {
        for peer in &mut self.peers {
            assert!(
                !peer.listing.pending_join && !peer.listing.is_removed,
                "no request is expected: {peer:?}"
            );
            peer.contact.heard_at = None;
            peer.contact.active_at = None;
            peer.contact.claimed = None;
            peer.challenges.has_stale_boot_id = false;
            peer.listing.not_in_membership = false;
            peer.challenges.is_needed = false;
            peer.contact.name_used_at = None;
            peer.challenges.received.clear();
            peer.contact.answered_at = peer.verified.map(|_| now);
            peer.challenges.due_at = Time(u64::MAX);
            peer.challenges.sent_at = None;
            peer.challenges.attempts = 0;
            // Only the address of the next challenge matters.
            peer.location.attempts %= 2;
        }
        // All answers belong to the current round.
        self.round = 1;
        self.normalize_order(uninitialized, is_bootstrap_node);
    }

    fn normalize_order(&mut self, uninitialized: bool, is_bootstrap_node: bool) {
        let verified: Vec<u64> = self.peers.iter().map(|peer| peer.contact.verified_seq).collect();
        for (position, peer) in self.peers.iter_mut().enumerate() {
            let others = verified.iter().enumerate().filter(|(other, _)| *other != position);
            let last_verified = others.map(|(_, seq)| *seq).max().unwrap_or(0);
            let reference = match (uninitialized, is_bootstrap_node) {
                (true, true) => last_verified,
                (true, false) => 0,
                (false, _) => peer.listing.membership_seq,
            };
            // Only the order relative to `reference` matters.
            let order = |event: u64| match event {
                0 => 0,
                _ if event < reference || reference == 0 => 1,
                _ => 3,
            };
            peer.contact.answered_seq = order(peer.contact.answered_seq);
            for challenge in &mut peer.challenges.open {
                challenge.seq = order(challenge.seq);
            }
            peer.contact.verified_seq = if uninitialized && is_bootstrap_node {
                2 * u64::from(peer.contact.verified_seq > 0)
            } else {
                0
            };
            peer.listing.membership_seq = 2 * u64::from(peer.listing.membership_seq > 0);
        }
        self.last_event = 3;
    }

    /// Hashes the fields of the peers that can differ between two normalized tables.
    pub fn hash_all(&self, hasher: &mut impl std::hash::Hasher) {
        for peer in &self.peers {
            let Peer { address, verified, profile, listing, contact, .. } = peer;
            let known =
                (address, verified, profile.is_uninitialized, profile.cluster, &listing.superseded);
            let events = (contact.answered_seq, contact.verified_seq, listing.membership_seq);
            let order = (&peer.challenges.open, events, peer.location.attempts);
            std::hash::Hash::hash(&(known, order), hasher);
        }
    }

    /// A planted bug: accepts outdated answers as recent ones.
    pub fn bug_accepts_outdated_answers(&mut self) {
        self.peers
            .iter_mut()
            .for_each(|peer| (peer.contact.verified_seq, peer.listing.membership_seq) = (0, 0));
    }

    /// A planted bug: acts as if it had already waited long enough for missing voters.
    pub fn bug_skips_wait_for_voters(&mut self) {
        self.started_at = Time(0);
    }
}
