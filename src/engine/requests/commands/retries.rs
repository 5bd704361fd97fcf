//! Decides which commands are sent again, because they are missing in the log.
//!
//! Commands in transit should not be repeated:
//!
//! - The time in the queue to the leader does not count as a delay.
//! - While the leader's entries contain commands of this node, the later commands probably wait in
//!   the leader's queue. Only the earlier ones are missing (compare RFC 6298, section 5.3).
//! - The later commands may also be in committed entries that this node lacks (`log_lag`). The node
//!   waits for these entries, unless a repetition is cheap.

use crate::engine::requests::{Delivery, RequestState};
use crate::transport::fragment::ProposalQueue;
use crate::types::ids::{Index, Time};

use super::{CommandBody, CommandProgress, Commands, PendingCommand};

/// A repetition is cheap if all missing commands together have at most this many bytes.
const MAX_EARLY_RETRY_BYTES: usize = 16_000;

/// The entries that are in transit from the leader, as far as this node knows.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct IncomingEntries {
    /// When the oldest incomplete message from the leader started to arrive.
    pub(in crate::engine) receiving_since: Option<Time>,
    /// The end of this node's log.
    pub(in crate::engine) last_index: Index,
    /// The highest commit index that this node knows, even if it lacks these entries.
    pub(in crate::engine) leader_commit: Index,
}

impl<T> Commands<T> {
    /// Returns whether to call `requeue_late`.
    pub(in crate::engine) fn is_check_due(&self, now: Time) -> bool {
        self.retry_timer.has_expired(now)
    }

    /// Queues the commands again that are due for a repetition. Returns `false` if the check has to
    /// wait for messages from the leader (`retry_timer`).
    pub(in crate::engine) fn requeue_late(
        &mut self,
        queue: ProposalQueue,
        incoming: IncomingEntries,
        now: Time,
    ) -> bool {
        let IncomingEntries { receiving_since, last_index, leader_commit } = incoming;
        let complete_until = self.log_lag.update(last_index, leader_commit, now);
        let due_at = self.retry_timer.take_expiry(self.retry_interval_us, receiving_since, now);
        let Some(due_at) = due_at else { return false };
        let delivered_until = queue.oldest_at.map_or(due_at, |oldest_at| oldest_at.min(due_at));
        let overtaken_count = self.highest_found.saturating_sub(self.first_seq - 1) as usize;
        self.requeue_due(overtaken_count, delivered_until);
        let is_cheap = self.missing_bytes() <= MAX_EARLY_RETRY_BYTES;
        let searched_until = if is_cheap { due_at } else { due_at.min(complete_until) };
        let has_progress =
            searched_until.since(self.found_at) < self.retry_interval_us + queue.round_trip_us;
        if !has_progress {
            self.requeue_due(self.commands.len(), delivered_until.min(searched_until));
        }
        true
    }

    /// Queues those of the first `count` commands whose repetition was due at `until`.
    fn requeue_due(&mut self, count: usize, until: Time) {
        for command in self.commands.iter_mut().take(count).flatten() {
            let state = &mut command.content.delivery.state;
            if matches!(state, RequestState::Sent { retry_at } if *retry_at <= until) {
                *state = RequestState::Queued;
                self.queued_from = self.first_seq;
            }
        }
    }

    /// Returns the total length of the commands that were sent, but are not in the log.
    fn missing_bytes(&self) -> usize {
        let length = |command: &PendingCommand<T>| match command.content {
            CommandProgress {
                body: CommandBody::Encoded(ref bytes),
                delivery: Delivery { state: RequestState::Sent { .. }, .. },
            } => bytes.len(),
            _ => 0,
        };
        self.commands.iter().flatten().map(length).sum()
    }

    /// Postpones a check that is due, because there is no leader. Otherwise all commands would be
    /// repeated, although the same leader may return.
    pub(in crate::engine) fn postpone_check(&mut self, now: Time) {
        self.retry_timer.advance(self.retry_interval_us, now);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::requests::{Deadline, PendingRequest};
    use crate::types::ids::{BootId, NodeId, NodeInstance};

    /// Returns commands of this length that are due at these times. The next check is at 1,000 µs.
    fn sent_commands(bytes: usize, retry_times: [u64; 2]) -> Commands<()> {
        let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
        let mut commands = Commands::new(own, 9_000, 100);
        for retry_at in retry_times.map(Time) {
            let deadline = Deadline { at: Time(9_000), timeout_us: 9_000 };
            let delivery = Delivery { state: RequestState::Sent { retry_at }, attempts: 1 };
            let body = CommandBody::Encoded(Bytes::from(vec![0; bytes]));
            commands.push(PendingRequest::new((), deadline, CommandProgress { body, delivery }));
        }
        commands.retry_timer.start(100, Time(900));
        commands
    }

    /// Checks for late commands. Returns which ones are queued, or `None` if the check has to wait.
    fn check(
        commands: &mut Commands<()>,
        incoming: IncomingEntries,
        now: u64,
    ) -> Option<[bool; 2]> {
        commands.requeue_late(ProposalQueue::EMPTY, incoming, Time(now)).then(|| {
            let states = commands.commands.iter().flatten().map(|it| it.content.delivery.state);
            Vec::from_iter(states.map(|state| state == RequestState::Queued)).try_into().unwrap()
        })
    }

    fn lagging(last_index: u64, leader_commit: u64) -> IncomingEntries {
        let (last_index, leader_commit) = (Index(last_index), Index(leader_commit));
        IncomingEntries { receiving_since: None, last_index, leader_commit }
    }

    fn receiving(since: u64) -> IncomingEntries {
        IncomingEntries { receiving_since: Some(Time(since)), ..lagging(0, 0) }
    }

    /// Long messages overlap if fragments are lost, so some message may always be arriving.
    #[test]
    fn a_delayed_check_repeats_only_the_commands_that_were_late_when_it_became_due() {
        let mut commands = sent_commands(0, [900, 1_050]);
        assert_eq!(check(&mut commands, receiving(950), 1_000), None);
        assert_eq!(check(&mut commands, receiving(1_010), 1_200), Some([true, false]));
    }

    /// Found by a review: if the node lost its leader during each long message, no check ever ran.
    #[test]
    fn a_delayed_check_survives_a_short_loss_of_the_leader() {
        let mut commands = sent_commands(0, [900, 900]);
        assert_eq!(check(&mut commands, receiving(950), 1_000), None);
        commands.postpone_check(Time(1_100));
        assert_eq!(commands.next_attempt_at(), Some(Time(1_200)));
        assert_eq!(check(&mut commands, receiving(1_150), 1_200), Some([true, true]));
    }

    #[test]
    fn long_commands_are_repeated_after_the_committed_entries_have_arrived() {
        let mut commands = sent_commands(MAX_EARLY_RETRY_BYTES, [900, 1_050]);
        assert_eq!(check(&mut commands, lagging(3, 5), 1_000), Some([false, false]));
        assert_eq!(check(&mut commands, lagging(5, 9), 1_100), Some([true, false]));
    }

    /// Found by a review: on a node that is seconds behind, a dropped command timed out.
    #[test]
    fn short_commands_are_repeated_although_the_node_is_behind() {
        let mut commands = sent_commands(MAX_EARLY_RETRY_BYTES / 2, [900, 900]);
        assert_eq!(check(&mut commands, lagging(3, 5), 1_000), Some([true, true]));
    }

    #[test]
    fn an_overtaken_command_is_repeated_although_the_node_is_behind() {
        let mut commands = sent_commands(2 * MAX_EARLY_RETRY_BYTES, [900, 900]);
        commands.highest_found = 1;
        assert_eq!(check(&mut commands, lagging(3, 5), 1_000), Some([true, false]));
    }

    /// Heartbeats wait in the same queue as the entries, so the known commit index may be old.
    #[test]
    fn long_commands_are_not_repeated_while_earlier_ones_return() {
        let mut commands = sent_commands(MAX_EARLY_RETRY_BYTES, [900, 900]);
        assert_eq!(check(&mut commands, lagging(3, 5), 1_000), Some([false, false]));
        commands.found_at = Time(1_100);
        assert_eq!(check(&mut commands, lagging(5, 9), 1_500), Some([false, false]));
    }
}
