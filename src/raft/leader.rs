//! The data of a leader (Raft Figure 2, "Volatile state on leaders"), and the decisions that need
//! only this data, the log and the configuration.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use crate::types::conf_state::ConfState;
use crate::types::ids::{Index, NodeId, Term, Time};
use crate::types::limit::Limit;
use crate::types::snapshot::SnapshotMeta;

use super::check_quorum::QuorumCheck;
use super::conf_history::ConfHistory;
use super::entries::{SelectedEntries, Selection};
use super::heartbeat_filter::{HeartbeatFilter, SILENT_AFTER_US};
use super::log::Log;
use super::message::{AppendEntries, InstallSnapshot};
use super::progress::Progress;
use super::rate_limit::RateLimit;
use super::read_index::ReadIndexQueue;
use super::{StepError, quorum};

/// Number of heartbeat rounds whose start times are kept.
const MAX_ROUNDS: Limit<usize> = Limit::new(256, 4..=16);

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct Leader {
    pub(super) me: NodeId,
    /// The index of the first entry in its term.
    pub(super) term_start: Index,
    /// The number of the last message that it sent.
    pub(super) seq: u64,
    /// The progress of each member except itself.
    pub(super) progress: BTreeMap<NodeId, Progress>,
    /// When the next heartbeats are due.
    pub(super) heartbeat_at: Time,
    /// The last heartbeat rounds: the `seq` before each one, and when it started.
    pub(super) rounds: VecDeque<(u64, Time)>,
    /// Reads that wait for a heartbeat round.
    pub(super) reads: ReadIndexQueue,
    /// Limits the rate of snapshots to all followers together.
    pub(super) snapshot_rate: RateLimit,
    /// The entries that were sent in the current flush.
    pub(super) selected: SelectedEntries,
    /// A stored entry for which a follower has waited in the last flush.
    pub(super) entry_to_read: Option<Index>,
    pub(super) quorum_check: QuorumCheck,
    pub(super) heartbeat_filter: HeartbeatFilter,
}

impl Leader {
    /// Creates the data of a leader that was elected now. `term_start` is the index of its first
    /// entry.
    pub(super) fn new(me: NodeId, term_start: Index, now: Time) -> Leader {
        Leader { me, term_start, heartbeat_at: now, ..Leader::default() }
    }

    /// Returns the progress of each member except the leader.
    pub fn progress(&self) -> &BTreeMap<NodeId, Progress> {
        &self.progress
    }

    /// Returns the index of the first entry in its term.
    pub fn term_start(&self) -> Index {
        self.term_start
    }

    /// Returns the number of the last message that it sent.
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Returns when the next heartbeats are due.
    pub fn heartbeat_at(&self) -> Time {
        self.heartbeat_at
    }

    pub(super) fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    /// Returns whether this leader has committed an entry of its term, and the latest
    /// configuration.
    pub(super) fn has_committed_in_term(&self, history: &ConfHistory, commit: Index) -> bool {
        commit >= self.term_start.max(history.current_index())
    }

    /// Records the start of a heartbeat round. A round that starts less than `min_distance_us`
    /// after the last one is not recorded, and counts as a part of it. Otherwise many reads in a
    /// short time would remove the rounds to which late replies refer.
    pub(super) fn begin_round(&mut self, min_distance_us: u64, now: Time) {
        if self.rounds.back().is_some_and(|(_, at)| now.since(*at) < min_distance_us) {
            return;
        }
        if self.rounds.len() == MAX_ROUNDS.get() {
            // Keep every second one. A late reply then counts for an earlier round, which is safe.
            let mut is_kept = false;
            self.rounds.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
        self.rounds.push_back((self.seq, now));
        assert!(self.rounds.len() <= MAX_ROUNDS.get(), "{} rounds are recorded", self.rounds.len());
    }

    /// Returns when the latest round started that a reply to `seq` confirms. Returns `None` if the
    /// round is not recorded any more.
    pub fn round_started_at(&self, seq: u64) -> Option<Time> {
        self.rounds.iter().rev().find(|(before, _)| *before < seq).map(|(_, at)| *at)
    }

    /// Records a reply to the message `seq`. Returns the progress of its sender, or `None` if the
    /// sender is not a member. Returns an error if this leader has not sent such a message.
    pub(super) fn on_reply(
        &mut self,
        from: NodeId,
        seq: u64,
    ) -> Result<Option<&mut Progress>, StepError> {
        if seq > self.seq {
            return Err(StepError::Malformed);
        }
        let round_started_at = self.round_started_at(seq);
        let Some(progress) = self.progress.get_mut(&from) else { return Ok(None) };
        progress.on_reply(seq, round_started_at);
        Ok(Some(progress))
    }

    /// Returns when this leader last had contact with a majority.
    pub fn quorum_at(&self, conf: &ConfState, now: Time) -> Time {
        quorum::reached_by_majority(conf, |voter| match self.progress.get(&voter) {
            _ if voter == self.me => now,
            Some(progress) => progress.contact_at,
            None => Time(0),
        })
    }

    /// Returns how long this leader waits for the replies of its followers.
    pub fn quorum_check(&self) -> &QuorumCheck {
        &self.quorum_check
    }

    /// Returns whether this leader may keep its role until the next heartbeat (`check_quorum`).
    pub(super) fn has_quorum(&mut self, conf: &ConfState, heartbeat_us: u64, now: Time) -> bool {
        let replied_at = self.quorum_check.majority_replied_at(self.me, &self.progress, conf, now);
        let quorum_at = self.quorum_at(conf, now);
        self.quorum_check.check(heartbeat_us, replied_at, quorum_at, now)
    }

    /// Returns whether a follower has recently answered.
    pub fn is_in_contact(&self, member: NodeId, now: Time) -> bool {
        let follower = self.progress.get(&member);
        follower.is_some_and(|follower| self.quorum_check.is_in_contact(member, follower, now))
    }

    /// Returns whether a follower has not replied for so long that it gets fewer heartbeats.
    fn is_silent(&self, member: NodeId, now: Time) -> bool {
        let limit_us = SILENT_AFTER_US.max(self.quorum_check.max_silence_us());
        self.progress.get(&member).is_some_and(|it| now.since(it.contact_at) > limit_us)
    }

    /// Includes the silent learners in the next regular heartbeats if this member is silent. Called
    /// when the member has sent a message.
    pub fn contact_soon(&mut self, member: NodeId, now: Time) {
        if self.is_silent(member, now) {
            self.heartbeat_filter.contact_silent_learners(now);
        }
    }

    /// Returns the followers that get the regular heartbeats now (`heartbeat_filter`).
    pub(super) fn regular_recipients(&mut self, conf: &ConfState, now: Time) -> Vec<NodeId> {
        let includes_all = self.heartbeat_filter.begin_regular_round(now);
        let is_due = |it: &NodeId| includes_all || conf.is_voter(*it) || !self.is_silent(*it, now);
        self.progress.keys().copied().filter(is_due).collect()
    }

    /// Returns the voters that get the next message, which is a heartbeat for reads. `unconfirmed`
    /// is the number of earlier rounds that still wait for a majority.
    pub(super) fn read_recipients(
        &mut self,
        conf: &ConfState,
        unconfirmed: usize,
        now: Time,
    ) -> Vec<NodeId> {
        let is_due = |voter: &NodeId| *voter != self.me && !self.is_silent(*voter, now);
        let mut voters = conf.voters.iter().copied().filter(is_due).collect();
        let acked_seq = |voter| self.progress.get(&voter).map_or(0, |it| it.acked_seq);
        self.heartbeat_filter.begin_read_round(self.seq + 1, unconfirmed, &mut voters, acked_seq);
        voters
    }

    /// Returns the number of the last message that a majority has answered.
    pub(super) fn quorum_seq(&self, conf: &ConfState) -> u64 {
        quorum::reached_by_majority(conf, |voter| self.acked_seq(voter)).min(self.seq)
    }

    /// Returns when the next timeout of the leader is due.
    pub(super) fn deadline(&self) -> Time {
        let of_member = |progress: &Progress| {
            [progress.deadline(), progress.commit_notifier.deadline()].into_iter()
        };
        let of_members = self.progress.values().flat_map(of_member).flatten();
        of_members.chain(self.snapshot_rate.deadline()).fold(self.heartbeat_at, Time::min)
    }

    /// Returns the first member, or the next one after `last`. The leader itself is not included.
    pub(super) fn member_after(&self, last: Option<NodeId>) -> Option<NodeId> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.progress.range((from, Bound::Unbounded)).next().map(|(member, _)| *member)
    }

    /// Adds and removes followers after a change of the configuration. `last_index` is the end of
    /// the log, and `contact_at` the last contact with the new followers.
    pub(super) fn set_members(&mut self, conf: &ConfState, last_index: Index, contact_at: Time) {
        self.progress.retain(|node_id, _| conf.is_member(*node_id));
        self.heartbeat_filter.retain_members(|node_id| conf.is_member(node_id));
        for node_id in conf.members() {
            if node_id == self.me || self.progress.contains_key(&node_id) {
                continue;
            }
            self.progress.insert(node_id, Progress::new(last_index, contact_at));
        }
        let node_ids = conf.members();
        let others = node_ids.filter(|node_id| *node_id != self.me).count();
        assert!(self.progress.len() == others, "the followers differ from {conf:?}");
    }

    /// Gives a new member time to reply. It was last heard at `heard_at`, before it became a
    /// member.
    pub fn on_member_added(&mut self, member: NodeId, heard_at: Time, now: Time) {
        self.quorum_check.restart(now);
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.contact_at = progress.contact_at.max(heard_at);
        }
    }

    /// Records that a client of this member waits for the entries up to `index`. The member then
    /// gets their commit immediately.
    pub fn on_forwarded(&mut self, member: NodeId, index: Index) {
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.commit_notifier.mark_forwarded(index);
        }
    }

    /// Handles a restart of a follower. Messages in flight will not be answered.
    pub fn on_restart(&mut self, member: NodeId, base_index: Index, last_index: Index) {
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.on_restart(base_index, last_index);
        }
    }

    /// Stops the replication to a follower, and forgets its acknowledgements. It still receives
    /// heartbeats.
    pub fn pause(&mut self, follower: NodeId) {
        self.progress.get_mut(&follower).expect("a follower").pause();
    }

    /// Continues the replication to a paused follower. `last_index` is the end of the log.
    pub fn resume(&mut self, follower: NodeId, last_index: Index) {
        self.progress.get_mut(&follower).expect("a follower").resume(last_index);
    }

    /// Returns whether a follower has the log up to `index`, and has answered a heartbeat round
    /// that started after `since`. Returns false if it is paused.
    pub fn has_confirmed(&self, member: NodeId, index: Index, since: Time) -> bool {
        self.progress.get(&member).is_some_and(|progress| {
            !progress.is_paused()
                && progress.acked_seq > 0
                && progress.contact_at >= since
                && progress.match_index() >= index
        })
    }

    /// Stops all transfers of this snapshot.
    pub fn abort_all_transfers(&mut self, id: SnapshotMeta) {
        for progress in self.progress.values_mut() {
            progress.abort_snapshot_if(|sent| sent == id);
        }
    }

    /// Returns the next append for a follower, and records that it is sent now.
    pub(super) fn next_append(
        &mut self,
        member: NodeId,
        log: &Log,
        term: Term,
        leader_commit: Index,
        max_bytes: usize,
        now: Time,
    ) -> Option<AppendEntries> {
        let progress = self.progress.get_mut(&member)?;
        let next_index = progress.next_index();
        let prev_log_index = next_index.previous();
        let prev_log_term = log.term_at(prev_log_index)?;
        let (entries, size_bytes) = self.selected.select(log, Selection { next_index, max_bytes });
        let last = Index(prev_log_index.0 + entries.len() as u64);
        let is_complete = last == log.last_index();
        assert!(!entries.is_empty() || is_complete, "an empty append, but {next_index} waits");
        assert!(next_index > progress.match_index(), "sends {next_index}, which already matches");
        self.seq += 1;
        let seq = self.seq;
        // An append that has to wait in the queue takes longer to arrive than a notice.
        if progress.on_sent(seq, last, size_bytes, now) {
            progress.commit_notifier.on_sent(leader_commit);
        }
        Some(AppendEntries { term, seq, prev_log_index, prev_log_term, leader_commit, entries })
    }

    pub fn entry_to_read(&self) -> Option<Index> {
        self.entry_to_read
    }

    /// Returns the next chunk of a snapshot for a follower, if its window allows one, and records
    /// that it is sent now.
    pub(super) fn next_chunk(
        &mut self,
        follower: NodeId,
        term: Term,
        max_bytes: usize,
        now: Time,
    ) -> Option<InstallSnapshot> {
        let seq = self.seq + 1;
        let progress = self.progress.get_mut(&follower)?;
        if !progress.may_send_chunk() || !self.snapshot_rate.allows(now) {
            return None;
        }
        let (offset, length) = progress.next_chunk(max_bytes, seq, now)?;
        self.snapshot_rate.on_sent(length, now);
        self.seq = seq;
        let sender = progress.sender()?;
        Some(InstallSnapshot {
            term,
            seq,
            id: sender.id(),
            offset,
            data: sender.data.slice(offset, length),
        })
    }

    /// Returns the highest message number that a member has answered, or 0 if there is none. The
    /// leader itself has answered all.
    pub fn acked_seq(&self, member: NodeId) -> u64 {
        match self.progress.get(&member) {
            _ if member == self.me => u64::MAX,
            Some(progress) => progress.acked_seq,
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_confirms_nothing_before_its_first_reply_or_while_it_is_paused() {
        let (follower, now) = (NodeId(2), Time(0));
        let mut leader = Leader { seq: 1, ..Leader::new(NodeId(1), Index(1), now) };
        leader.progress.insert(follower, Progress::new(Index(0), now));
        assert!(!leader.has_confirmed(follower, Index(0), now));
        leader.on_reply(follower, 1).expect("a valid reply");
        assert!(leader.has_confirmed(follower, Index(0), now));
        leader.pause(follower);
        assert!(!leader.has_confirmed(follower, Index(0), now));
    }

    /// Even if thousands of rounds begin in a short time, the leader can estimate when the round
    /// of a late reply began. The estimate is never too late.
    #[test]
    fn the_start_of_a_round_is_known_for_late_replies() {
        let mut leader = Leader::new(NodeId(1), Index(1), Time(0));
        let every = 20;
        for round in 0..25_000 {
            leader.begin_round(30_000 / 8, Time(round * every));
            assert_eq!(leader.next_seq(), round + 1);
        }
        for late in [0, 1, 100, 2_000, 20_000] {
            let seq = 25_000 - late;
            let (began, known) = (Time((seq - 1) * every), leader.round_started_at(seq));
            assert!(known.is_some_and(|at| at <= began), "{late} rounds late: {known:?}");
            assert!(known.is_some_and(|at| began.since(at) < 30_000 / 8), "{late} rounds late");
        }
    }
}
