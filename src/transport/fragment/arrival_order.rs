//! Decides from the order of arrivals whether a fragment is lost.
//!
//! A fragment counts as lost if it is late and a later one has arrived, as in QUIC (RFC 9002,
//! section 6). On a path that has recently kept the order of all fragments, three later ones are
//! enough, without any waiting time (RFC 8985, section 6.2).

use crate::types::ids::Time;

use super::super::round_trip::RoundTrip;
use super::queued_message::SentFragment;

/// On a path that keeps the order, a fragment is lost if this many later ones have arrived.
const REORDER_THRESHOLD: u64 = 3;
/// A path keeps the order if this many fragments in a row have arrived in order.
const IN_ORDER_FRAGMENTS: u64 = 1_000;

/// The order in which transmissions have arrived. They are numbered in the order of sending.
#[derive(Debug)]
pub(super) struct ArrivalOrder {
    /// The latest transmission that is known to have arrived.
    newest: u64,
    /// The value of `newest` at the last poll. Acknowledgements that arrive together are sorted by
    /// message, so their order does not show that the path has reordered fragments.
    newest_at_poll: u64,
    /// Until this transmission has arrived, a missing fragment may only be late.
    expects_reordering_until: u64,
}

impl ArrivalOrder {
    pub(super) fn new() -> ArrivalOrder {
        ArrivalOrder { newest: 0, newest_at_poll: 0, expects_reordering_until: IN_ORDER_FRAGMENTS }
    }

    /// Records that this transmission has arrived.
    pub(super) fn on_arrived(&mut self, order: u64) {
        self.newest = self.newest.max(order);
    }

    /// Records that all acknowledgements that arrived together have been processed.
    pub(super) fn on_poll(&mut self) {
        self.newest_at_poll = self.newest;
    }

    /// Returns whether a later transmission than this one had arrived before the last poll.
    pub(super) fn was_overtaken(&self, order: u64) -> bool {
        order < self.newest_at_poll
    }

    /// Records that the path has reordered fragments. `next_order` is the next transmission.
    pub(super) fn on_reordered(&mut self, next_order: u64) {
        self.expects_reordering_until = next_order + IN_ORDER_FRAGMENTS;
    }

    /// Returns when a fragment in flight counts as lost, if a later one has arrived.
    pub(super) fn lost_at(&self, fragment: &SentFragment, round_trip: &RoundTrip) -> Option<Time> {
        let overtaken_by = self.newest.saturating_sub(fragment.order);
        let is_lost_at_once = overtaken_by >= REORDER_THRESHOLD
            && fragment.overtaken_count == 0
            && self.newest >= self.expects_reordering_until;
        let wait_us = match is_lost_at_once {
            true => 0,
            false => round_trip.overtaken_us(fragment.overtaken_count),
        };
        (overtaken_by > 0).then(|| fragment.sent_at.plus(wait_us))
    }
}
