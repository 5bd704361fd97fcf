//! The appends that are in flight to one follower.
//!
//! ```text
//!                the follower rejected a later append, or its
//!                reply to a later heartbeat shows the loss
//!   InTransit ──────────────────────────────────────────► Lost
//!     │  ▲ └────────────────── sent again ◄─────────────────┘
//!     │  └──────────────────┐ nothing before it is missing,
//!     ▼ rejected            │ but the follower does not have it
//!   Rejected ───────────────┘
//! ```
//!
//! A follower rejects an append if an entry before it is missing, but its engine buffers the append
//! until the gap is filled. So after a loss, the leader sends only the lost appends again. Safety
//! does not depend on the buffer. If the follower has dropped an append, a heartbeat reply or a
//! timeout shows this, and the append is sent again.
//!
//! An append stays in flight until the follower has synced it. But it leaves the window as soon as
//! the reply to a heartbeat shows that it has arrived. So a follower with slow syncs receives one
//! window per heartbeat, and not only one per sync.

use std::collections::VecDeque;

use crate::types::ids::{Index, Time};
use crate::types::limit::Limit;

/// Maximum number of appends in flight to one follower.
const MAX_APPENDS: Limit<usize> = Limit::new(1024, 1..=6);
/// Maximum size of these appends in bytes, unless the window is larger. It includes those that
/// wait for the follower's disk. A higher limit would delay the follower's replies and votes.
const MAX_BYTES: usize = 4 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct InflightAppend {
    /// Its number among the messages of the leader.
    pub seq: u64,
    /// The last entry in it.
    pub last: Index,
    /// The size of its entries in bytes.
    pub bytes: usize,
    /// When it was sent.
    pub at: Time,
}

/// The state of an append in flight, as far as the leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
enum InflightState {
    InTransit,
    /// It arrived, but an earlier append was missing.
    Rejected,
    /// It is sent again next.
    Lost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct InflightSlot {
    pub(super) sent: InflightAppend,
    state: InflightState,
}

/// The appends in flight, in the order of the log. Each one starts where the previous one ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Inflights {
    pub(super) slots: VecDeque<InflightSlot>,
    pub(super) bytes: usize,
    /// Number of lost appends. It is usually 0, and then no search for them is necessary.
    lost: usize,
    received: Received,
}

/// The first appends in flight, which the follower has received, but not synced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Received {
    /// Their size, according to the last reply to a heartbeat.
    bytes: usize,
    /// When the follower last reported that an append waits for its disk.
    reported_at: Time,
}

impl Inflights {
    /// Returns whether another append fits into a window of this number of bytes.
    pub fn has_room(&self, window: usize) -> bool {
        let fits = self.bytes - self.received.bytes < window && self.bytes < MAX_BYTES.max(window);
        self.slots.len() < MAX_APPENDS.get() && (fits || self.slots.is_empty())
    }

    /// Records that the follower has received the entries up to `index`. This replaces earlier
    /// reports: a follower that was a candidate in the meantime needs the appends again.
    pub fn on_received(&mut self, index: Index, now: Time) {
        let received = self.slots.iter().take_while(|one| one.sent.last <= index);
        self.received.bytes = received.map(|one| one.sent.bytes).sum();
        if self.received.bytes > 0 {
            self.received.reported_at = now;
        }
    }

    /// Returns when the follower last reported that an append waits for its disk.
    pub fn received_at(&self) -> Time {
        self.received.reported_at
    }

    /// Returns the first append, which starts after the last matching entry.
    pub fn front(&self) -> Option<InflightAppend> {
        self.slots.front().map(|one| one.sent)
    }

    /// Asserts that the appends contain the entries after `match_index` and before `next_index`.
    pub fn check(&self, match_index: Index, next_index: Index) {
        let is_open = self.front().is_none_or(|first| first.last > match_index);
        assert!(is_open, "an append is in flight, but the log matches up to {match_index}");
        let last = self.slots.back().map_or(match_index, |one| one.sent.last);
        assert!(next_index == last.next(), "next_index {next_index} after appends up to {last}");
    }

    /// Returns the first and last entry of the first lost append.
    pub fn first_lost(&self, match_index: Index) -> Option<(Index, Index)> {
        let slot = self.first_lost_slot()?;
        let before = slot.checked_sub(1).map_or(match_index, |before| self.at(before).last);
        Some((before.next(), self.at(slot).last))
    }

    pub fn has_lost(&self) -> bool {
        self.lost > 0
    }

    fn first_lost_slot(&self) -> Option<usize> {
        let is_lost = |one: &InflightSlot| one.state == InflightState::Lost;
        self.has_lost().then(|| self.slots.iter().position(is_lost)).flatten()
    }

    fn at(&self, slot: usize) -> InflightAppend {
        self.slots[slot].sent
    }

    /// Adds an append. If one is lost, the new append must replace the first lost one. Returns
    /// whether it contains new entries.
    pub fn on_sent(&mut self, sent: InflightAppend) -> bool {
        let Some(slot) = self.first_lost_slot() else {
            assert!(self.lost == 0, "{} losses without a lost append", self.lost);
            if let Some(InflightSlot { sent: previous, .. }) = self.slots.back() {
                let follows = sent.last > previous.last && sent.seq > previous.seq;
                assert!(follows, "{sent:?} after {previous:?}");
            }
            self.slots.push_back(InflightSlot { sent, state: InflightState::InTransit });
            self.bytes += sent.bytes;
            assert!(
                self.slots.len() <= MAX_APPENDS.get(),
                "{} appends are in flight",
                self.slots.len()
            );
            return true;
        };
        let lost = self.at(slot);
        assert!(
            sent.last == lost.last,
            "an append up to {} replaces one up to {}",
            sent.last,
            lost.last
        );
        assert!(sent.seq > lost.seq, "append {} replaces append {}", sent.seq, lost.seq);
        // Its size stays the same, because the total includes it. The new append may be shorter if
        // some entries match by now.
        let sent = InflightAppend { bytes: lost.bytes, ..sent };
        self.slots[slot] = InflightSlot { sent, state: InflightState::InTransit };
        self.lost -= 1;
        false
    }

    /// Marks the append `seq` as rejected. Returns when it was sent, and whether it overtook others
    /// that are still in flight. Returns `None` if it is not in flight.
    pub fn on_refused(&mut self, seq: u64) -> Option<(Time, bool)> {
        let slot = self.slots.iter().position(|one| one.sent.seq == seq)?;
        let one = &mut self.slots[slot];
        if one.state == InflightState::Lost {
            self.lost -= 1;
        }
        one.state = InflightState::Rejected;
        Some((one.sent.at, slot > 0))
    }

    /// Marks the appends as lost that were sent before `seq`, end after `there`, and were not
    /// rejected.
    pub fn on_overtaken(&mut self, seq: u64, there: Index) {
        for one in &mut self.slots {
            let sent = one.sent;
            if one.state == InflightState::InTransit && sent.seq < seq && sent.last > there {
                one.state = InflightState::Lost;
                self.lost += 1;
            }
        }
        assert!(
            self.lost <= self.slots.len(),
            "{} of {} appends are lost",
            self.lost,
            self.slots.len()
        );
    }

    /// If the first append was rejected, nothing is missing before it. The follower would have
    /// accepted it by now if it had buffered it. So all rejected appends count as in transit again.
    pub fn doubt_refused(&mut self) {
        if self.slots.front().is_some_and(|one| one.state == InflightState::Rejected) {
            let refused = self.slots.iter_mut().filter(|one| one.state == InflightState::Rejected);
            refused.for_each(|one| one.state = InflightState::InTransit);
        }
    }

    /// Handles the reply to `seq`: removes the appends up to `match_index`. Returns when `seq` was
    /// sent if it is one of them. The time of a rejected append is not returned: it waited in the
    /// follower's buffer, so it does not measure the round trip.
    pub fn on_matched(&mut self, seq: u64, match_index: Index) -> Option<Time> {
        let mut left_at = None;
        while let Some(InflightSlot { sent, state }) = self.slots.front().copied() {
            if sent.last > match_index {
                break;
            }
            self.bytes -= sent.bytes;
            self.received.bytes = self.received.bytes.saturating_sub(sent.bytes);
            self.lost -= usize::from(state == InflightState::Lost);
            if sent.seq == seq && state != InflightState::Rejected {
                left_at = Some(sent.at);
            }
            self.slots.pop_front();
        }
        let is_balanced = !self.slots.is_empty() || (self.bytes, self.lost) == (0, 0);
        assert!(is_balanced, "{} bytes and {} losses without an append", self.bytes, self.lost);
        left_at
    }
}
