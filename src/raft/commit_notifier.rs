//! Decides when the leader sends a follower a separate notice of the commit index.
//!
//! Every `AppendEntries` carries the commit index, so a busy leader needs no notices. Without an
//! append, a notice is sent
//!
//! - immediately if the follower waits for the commit: it forwarded the command, or the entry
//!   starts a term or changes the configuration or a member's liveness;
//! - otherwise after 1 ms. An append that is sent in the meantime replaces the notice and saves
//!   the follower a wake-up.
//!
//! If a notice is lost, the next heartbeat carries the commit index. That is too late for a client
//! of the follower. The notice for a forwarded command is therefore sent a second time after 1 ms,
//! unless an append replaces it.

use crate::types::ids::{Index, Time};

/// Time that a notice waits for an append to replace it, in microseconds.
const NOTICE_DELAY_US: u64 = 1_000;

/// Tracks the commit index that was sent to one follower.
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub struct CommitNotifier {
    /// Highest commit index sent in an append or a notice.
    last_sent: Index,
    /// The follower waits for commits up to this index.
    urgent_up_to: Index,
    /// Clients of the follower wait for commits up to this index.
    forwarded_up_to: Index,
    /// When to send the pending notice, if there is one.
    deadline: Option<Time>,
    /// When to send the last notice again, if a client waits for it.
    repeat_at: Option<Time>,
}

impl CommitNotifier {
    /// Creates the notifier of a new follower that waits for commits up to `urgent_up_to`.
    pub fn new(urgent_up_to: Index) -> CommitNotifier {
        CommitNotifier { urgent_up_to, ..CommitNotifier::default() }
    }

    /// Removes the delay for commits up to `index`.
    pub fn mark_urgent(&mut self, index: Index) {
        self.urgent_up_to = self.urgent_up_to.max(index);
    }

    /// Records that the follower has forwarded commands, which end at `index`.
    pub fn mark_forwarded(&mut self, index: Index) {
        self.mark_urgent(index);
        self.forwarded_up_to = index;
    }

    /// Records that a notice with this commit index was sent.
    pub fn on_notice_sent(&mut self, commit_index: Index, now: Time) {
        let is_awaited = self.last_sent < self.forwarded_up_to.min(commit_index);
        self.on_sent(commit_index);
        self.repeat_at = is_awaited.then_some(now.plus(NOTICE_DELAY_US));
    }

    /// Records that an append or a notice with this commit index was sent.
    pub fn on_sent(&mut self, commit_index: Index) {
        assert!(commit_index >= self.last_sent, "commit {commit_index} after {}", self.last_sent);
        self.last_sent = self.last_sent.max(commit_index);
        (self.deadline, self.repeat_at) = (None, None);
    }

    /// Returns whether to send a notice now. If it can wait, sets the deadline.
    ///
    /// Commits beyond the follower's `match_index` need no notice yet, because the follower may
    /// not have these entries.
    pub fn is_due(&mut self, commit_index: Index, match_index: Index, now: Time) -> bool {
        if self.repeat_at.is_some_and(|at| now >= at) {
            return true;
        }
        if self.last_sent >= commit_index.min(match_index) {
            self.deadline = None;
            return false;
        }
        let deadline = *self.deadline.get_or_insert(now.plus(NOTICE_DELAY_US));
        self.last_sent < self.urgent_up_to || now >= deadline
    }

    /// Returns when to call [`is_due`](Self::is_due) again.
    pub fn deadline(&self) -> Option<Time> {
        self.deadline.into_iter().chain(self.repeat_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_replaces_a_notice_that_is_not_urgent() {
        let mut notifier = CommitNotifier::default();
        assert!(!notifier.is_due(Index(5), Index(5), Time(10)));
        assert_eq!(notifier.deadline(), Some(Time(10 + NOTICE_DELAY_US)));
        assert!(notifier.is_due(Index(5), Index(5), Time(10 + NOTICE_DELAY_US)));

        notifier.on_sent(Index(5));
        assert!(!notifier.is_due(Index(5), Index(9), Time(5_000)));
        assert_eq!(notifier.deadline(), None);
    }

    #[test]
    fn urgent_commits_are_sent_immediately() {
        let mut notifier = CommitNotifier::default();
        notifier.mark_urgent(Index(7));
        assert!(notifier.is_due(Index(6), Index(7), Time(10)), "6 and 7 are both urgent");
        notifier.on_sent(Index(6));
        assert!(notifier.is_due(Index(7), Index(7), Time(10)));
        notifier.on_sent(Index(7));
        assert!(!notifier.is_due(Index(8), Index(8), Time(10)), "8 is not urgent");
    }

    #[test]
    fn only_the_notice_for_a_forwarded_command_is_repeated_and_only_once() {
        let mut notifier = CommitNotifier::default();
        notifier.on_notice_sent(Index(6), Time(0));
        assert_eq!(notifier.deadline(), None);
        notifier.mark_forwarded(Index(7));
        notifier.on_notice_sent(Index(7), Time(0));
        assert!(!notifier.is_due(Index(7), Index(7), Time(NOTICE_DELAY_US - 1)));
        assert!(notifier.is_due(Index(7), Index(7), Time(NOTICE_DELAY_US)));
        notifier.on_notice_sent(Index(7), Time(NOTICE_DELAY_US));
        assert_eq!(notifier.deadline(), None);
    }

    #[test]
    fn append_replaces_the_repetition_of_a_notice() {
        let mut notifier = CommitNotifier::default();
        notifier.mark_forwarded(Index(7));
        notifier.on_notice_sent(Index(7), Time(0));
        notifier.on_sent(Index(7));
        assert_eq!(notifier.deadline(), None);
    }

    #[test]
    fn commits_beyond_match_index_need_no_notice() {
        let mut notifier = CommitNotifier::default();
        assert!(!notifier.is_due(Index(5), Index(0), Time(10)));
        assert_eq!(notifier.deadline(), None);
        assert!(!notifier.is_due(Index(5), Index(2), Time(10)));
        assert!(notifier.is_due(Index(5), Index(2), Time(10 + NOTICE_DELAY_US)));
    }
}
