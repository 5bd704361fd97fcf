//! Decides when to check for commands that must be sent again.
//!
//! A command that is missing in the log may be in an entry that is still in transit from the leader.
//! So a check waits until this node has a leader, and has received:
//!
//! - the long messages that were arriving when the timer expired;
//! - the entries that were known to be committed at this time.
//!
//! It does not wait for later ones, because some entries may always be in transit.

use crate::ids::{Index, Time};

/// The entries that are in transit from the leader, as far as this node knows.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct IncomingEntries {
    pub(in crate::engine) has_leader: bool,
    /// When the oldest incomplete message from the leader started to arrive.
    pub(in crate::engine) receiving_since: Option<Time>,
    /// The end of this node's log.
    pub(in crate::engine) last_index: Index,
    /// The highest commit index that this node knows, even if it lacks these entries.
    pub(in crate::engine) leader_commit: Index,
}

/// A periodic timer whose expiry can be held back.
#[derive(Debug)]
pub(super) struct RetryTimer {
    deadline: Time,
    /// The earliest expiry that has not led to a check yet.
    expiry: Option<Expiry>,
}

#[derive(Debug)]
struct Expiry {
    at: Time,
    /// The value of `IncomingEntries::leader_commit` at this time.
    leader_commit: Index,
}

impl Expiry {
    /// Returns whether the entries have arrived that were in transit at the expiry.
    fn has_entries(&self, incoming: IncomingEntries) -> bool {
        // With the lower index, a single forged heartbeat cannot prevent all further checks.
        let committed = self.leader_commit.min(incoming.leader_commit);
        let has_messages = incoming.receiving_since.is_none_or(|since| since > self.at);
        has_messages && incoming.last_index >= committed
    }
}

impl RetryTimer {
    pub(super) const STOPPED: RetryTimer = RetryTimer { deadline: Time(u64::MAX), expiry: None };

    /// Starts the timer, unless it is running.
    pub(super) fn start(&mut self, interval_us: u64, now: Time) {
        self.deadline = self.deadline.min(now.plus(interval_us));
    }

    /// Returns when the timer expires next.
    pub(super) fn deadline(&self) -> Time {
        self.deadline
    }

    /// Returns whether a check is due, even if it has to wait.
    pub(super) fn has_expired(&self, now: Time) -> bool {
        now >= self.deadline || self.expiry.is_some()
    }

    /// Returns when the timer expired, if the check can run now.
    pub(super) fn take_expiry(
        &mut self,
        interval_us: u64,
        incoming: IncomingEntries,
        now: Time,
    ) -> Option<Time> {
        if now >= self.deadline {
            self.deadline = now.plus(interval_us);
            self.expiry.get_or_insert(Expiry { at: now, leader_commit: incoming.leader_commit });
        }
        let may_check = |expiry: &mut Expiry| incoming.has_leader && expiry.has_entries(incoming);
        self.expiry.take_if(may_check).map(|expiry| expiry.at)
    }
}

#[cfg(test)]
impl IncomingEntries {
    const NONE: IncomingEntries = IncomingEntries {
        has_leader: true,
        receiving_since: None,
        last_index: Index(0),
        leader_commit: Index(0),
    };

    pub(super) fn receiving_since(micros: u64) -> IncomingEntries {
        IncomingEntries { receiving_since: Some(Time(micros)), ..IncomingEntries::NONE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a timer that expires at 100 µs, and has to wait for these entries.
    fn waiting_for(incoming: IncomingEntries) -> RetryTimer {
        let mut timer = RetryTimer::STOPPED;
        timer.start(100, Time(0));
        assert_eq!(timer.take_expiry(100, incoming, Time(100)), None);
        assert!(timer.has_expired(Time(120)), "the check must not wait for the next deadline");
        timer
    }

    fn lagging(last_index: u64, leader_commit: u64) -> IncomingEntries {
        let (last_index, leader_commit) = (Index(last_index), Index(leader_commit));
        IncomingEntries { last_index, leader_commit, ..IncomingEntries::NONE }
    }

    #[test]
    fn a_check_runs_as_soon_as_the_earlier_messages_have_arrived() {
        let mut timer = waiting_for(IncomingEntries::receiving_since(50));
        let later = IncomingEntries::receiving_since(110);
        assert_eq!(timer.take_expiry(100, later, Time(120)), Some(Time(100)));
        assert!(!timer.has_expired(Time(120)));
    }

    #[test]
    fn a_check_waits_only_for_the_entries_that_were_committed_before() {
        let mut timer = waiting_for(lagging(3, 5));
        assert_eq!(timer.take_expiry(100, lagging(4, 8), Time(250)), None);
        assert_eq!(timer.take_expiry(100, lagging(5, 9), Time(260)), Some(Time(100)));
    }

    #[test]
    fn a_forged_commit_index_delays_a_check_only_until_the_next_heartbeat() {
        let mut timer = waiting_for(lagging(3, u64::MAX));
        assert_eq!(timer.take_expiry(100, lagging(3, 3), Time(120)), Some(Time(100)));
    }

    #[test]
    fn a_check_waits_for_a_leader() {
        let mut timer = waiting_for(IncomingEntries { has_leader: false, ..IncomingEntries::NONE });
        assert_eq!(timer.take_expiry(100, IncomingEntries::NONE, Time(120)), Some(Time(100)));
    }
}
