//! Test support for the state space exploration: triggers challenges directly, normalizes times and
//! counters, so that equivalent peer tables are equal, and contains planted bugs.

use crate::types::rng::SecureRng;

use super::{Challenge, IMMEDIATELY, Peer, PeerTable, Time};

impl PeerTable {
    /// Makes the challenge of this peer due, independent of all conditions.
    pub fn make_challenge_due(&mut self, position: usize) {
        let peer = &mut self.peers[position];
        peer.has_stale_boot_id = true;
        peer.challenge_at = IMMEDIATELY;
    }

    /// Returns the values of the open challenges of each peer.
    pub fn open_challenges(&self) -> impl Iterator<Item = Vec<u64>> {
        let value = |challenge: &Challenge| challenge.value;
        self.peers.iter().map(move |peer| peer.challenges.iter().map(value).collect())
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
            assert!(!peer.pending_join && !peer.is_removed, "no request is expected: {peer:?}");
            peer.heard_at = None;
            peer.active_at = None;
            peer.claimed = None;
            peer.has_stale_boot_id = false;
            peer.not_in_membership = false;
            peer.is_challenge_needed = false;
            peer.name_used_at = None;
            peer.received_challenges.clear();
            peer.answered_at = peer.verified.map(|_| now);
            peer.challenge_at = Time(u64::MAX);
            peer.challenged_at = None;
            peer.challenge_attempts = 0;
            // Only the address of the next challenge matters.
            peer.address_attempts %= 2;
        }
        // All answers belong to the current round.
        self.round = 1;
        self.normalize_order(uninitialized, is_bootstrap_node);
    }

    fn normalize_order(&mut self, uninitialized: bool, is_bootstrap_node: bool) {
        let verified: Vec<u64> = self.peers.iter().map(|peer| peer.verified_seq).collect();
        for (position, peer) in self.peers.iter_mut().enumerate() {
            let others = verified.iter().enumerate().filter(|(other, _)| *other != position);
            let last_verified = others.map(|(_, seq)| *seq).max().unwrap_or(0);
            let reference = match (uninitialized, is_bootstrap_node) {
                (true, true) => last_verified,
                (true, false) => 0,
                (false, _) => peer.membership_seq,
            };
            // Only the order relative to `reference` matters.
            let order = |event: u64| match event {
                0 => 0,
                _ if event < reference || reference == 0 => 1,
                _ => 3,
            };
            peer.answered_seq = order(peer.answered_seq);
            for challenge in &mut peer.challenges {
                challenge.seq = order(challenge.seq);
            }
            peer.verified_seq = if uninitialized && is_bootstrap_node {
                2 * u64::from(peer.verified_seq > 0)
            } else {
                0
            };
            peer.membership_seq = 2 * u64::from(peer.membership_seq > 0);
        }
        self.last_event = 3;
    }

    /// Hashes the fields of the peers that can differ between two normalized tables.
    pub fn hash_all(&self, hasher: &mut impl std::hash::Hasher) {
        for peer in &self.peers {
            let Peer {
                address,
                verified,
                is_uninitialized,
                cluster,
                answered_seq,
                verified_seq,
                membership_seq,
                ..
            } = peer;
            let known = (address, verified, is_uninitialized, cluster, &peer.superseded);
            let order = (
                &peer.challenges,
                answered_seq,
                verified_seq,
                membership_seq,
                peer.address_attempts,
            );
            std::hash::Hash::hash(&(known, order), hasher);
        }
    }

    /// A planted bug: accepts outdated answers as recent ones.
    pub fn bug_accepts_outdated_answers(&mut self) {
        self.peers.iter_mut().for_each(|peer| (peer.verified_seq, peer.membership_seq) = (0, 0));
    }

    /// A planted bug: acts as if it had already waited long enough for missing voters.
    pub fn bug_skips_wait_for_voters(&mut self) {
        self.started_at = Time(0);
    }
}
