//! The data of a leader (Raft Figure 2, "Volatile state on leaders"), and the decisions that need
//! only this data, the log and the membership.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use crate::ids::{Index, NodeId, Term, Time};
use crate::limit::Limit;
use crate::membership::Membership;
use crate::snapshot::SnapshotMeta;
use crate::snapshot_data::SnapshotData;

use super::entries::{SelectedEntries, Selection};
use super::log::Log;
use super::membership_history::MembershipHistory;
use super::message::AppendEntries;
use super::message_size::AppendLimits;
use super::progress::Progress;
use super::quorum;
use super::rate_limit::RateLimit;
use super::read_index::ReadIndexQueue;
use super::snapshot_transfer::{ChunkRequest, SnapshotSource};
use super::step_error::StepError;

/// Number of heartbeat rounds whose start times are kept.
const MAX_ROUNDS: Limit<usize> = Limit::new(256, 4..=16);
/// A learner that has not answered for this time, or for the longest election timeout if that is
/// longer, gets only one heartbeat per second. If its host is switched off, the system holds
/// datagrams to it for seconds, and they would leave no room for other silent peers. A voter that
/// is silent for as long still gets all regular heartbeats, but not those for reads.
const SILENT_AFTER_US: u64 = 5_000_000;
const SILENT_HEARTBEAT_US: u64 = 1_000_000;
/// Number of heartbeats that reduce a needlessly long `max_silence_us` to about a third.
const SILENCE_DECAY: u64 = 64;
/// Only replies that take less than this keep a leader in its role beyond `max_silence_us`, in
/// microseconds. Another node may have a better link, and the health checks fail after two seconds.
const MAX_LATE_REPLY_US: u64 = 1_500_000;

/// Finds out when new replies of a majority last arrived. If a queue grows in the network, they
/// keep arriving, although they answer older and older messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QuorumReplies {
    /// The time of the previous check, and the last message that a majority had answered by then.
    checked_at: Time,
    acked_seq: u64,
    /// The last new replies arrived after this time.
    arrived_after: Time,
}

impl QuorumReplies {
    /// Records that a majority has answered the message `acked_seq`. Returns the earliest time at
    /// which this can have happened: the node may have been suspended since the previous check.
    fn check(&mut self, acked_seq: u64, now: Time) -> Time {
        if acked_seq > self.acked_seq {
            (self.acked_seq, self.arrived_after) = (acked_seq, self.checked_at);
        }
        self.checked_at = now;
        self.arrived_after
    }
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct Leader {
    pub(super) me: NodeId,
    /// The silence of the majority counts from this time at the earliest: the election, or the last
    /// addition of a member.
    pub(super) silence_counts_from: Time,
    /// The leader steps down after this time without contact with a majority, in microseconds. It
    /// is the longest election timeout plus the time that the votes took to arrive. It decreases if
    /// a majority answers faster now: one of the nodes may have been suspended during the election.
    pub(super) max_silence_us: u64,
    /// When the replies of a majority last arrived. The leader stays while they keep arriving.
    pub(super) quorum_replies: QuorumReplies,
    /// A member is in contact if it has answered a heartbeat that is at most this old, in
    /// microseconds. It is the longest election timeout plus the delay of the last replies.
    pub(super) max_heartbeat_age_us: u64,
    /// The index of the first entry in its term.
    pub(super) term_start: Index,
    /// The number of the last message that it sent.
    pub(super) seq: u64,
    /// The progress of each member except itself.
    pub(super) progress: BTreeMap<NodeId, Progress>,
    /// When the next heartbeats are due.
    pub(super) heartbeat_at: Time,
    /// When silent learners get the next heartbeat.
    pub(super) silent_heartbeat_at: Time,
    /// The last heartbeat rounds: the `seq` before each one, and when it started.
    pub(super) rounds: VecDeque<(u64, Time)>,
    /// Reads that wait for a heartbeat round.
    pub(super) reads: ReadIndexQueue,
    /// Limits the rate of snapshots to all followers together.
    pub(super) snapshot_rate: RateLimit,
    /// The entries that were sent in the current flush.
    pub(super) selected: SelectedEntries,
}

impl Leader {
    /// Creates the data of a leader that was elected now. `term_start` is the index of its first
    /// entry.
    pub fn new(me: NodeId, term_start: Index, max_silence_us: u64, now: Time) -> Leader {
        Leader {
            me,
            silence_counts_from: now,
            max_silence_us,
            term_start,
            heartbeat_at: now,
            ..Leader::default()
        }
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

    /// Returns the time of the election, or of the last addition of a member.
    pub fn silence_counts_from(&self) -> Time {
        self.silence_counts_from
    }

    /// Returns when the next heartbeats are due.
    pub fn heartbeat_at(&self) -> Time {
        self.heartbeat_at
    }

    /// Check-quorum (thesis §6.2): returns false if this leader has to step down, because it had no
    /// contact with a majority for `max_silence_us`. With the election timeout as the limit, no
    /// leader could keep its role if round trips are longer. This is checked at each heartbeat, so
    /// the leader also steps down if the limit would be reached before the next one.
    ///
    /// Round trips may also become longer after the election. So the leader keeps its role while
    /// new replies of a majority arrive within each longest election timeout.
    pub(super) fn check_quorum(
        &mut self,
        members: &Membership,
        heartbeat_us: u64,
        longest_timeout_us: u64,
        now: Time,
    ) -> bool {
        let quorum_at = self.quorum_at(members, now);
        let silent_since = quorum_at.max(self.silence_counts_from);
        let replied_at = self.quorum_replies.check(self.quorum_seq(members), now);
        let gets_replies = now.since(replied_at) + heartbeat_us <= longest_timeout_us
            && now.since(silent_since) < MAX_LATE_REPLY_US;
        if now.since(silent_since) + heartbeat_us > self.max_silence_us && !gets_replies {
            return false;
        }
        self.max_heartbeat_age_us = longest_timeout_us + replied_at.since(silent_since);
        if quorum_at > self.silence_counts_from {
            // The limit decreases slowly, because some answers may take longer.
            let needed_us = longest_timeout_us + 2 * now.since(quorum_at);
            let excess_us = self.max_silence_us.saturating_sub(needed_us);
            self.max_silence_us -= excess_us.div_ceil(SILENCE_DECAY);
        }
        true
    }

    pub fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    /// Returns whether this leader has committed an entry of its term, and the latest membership.
    pub(super) fn has_committed_in_term(&self, history: &MembershipHistory, commit: Index) -> bool {
        commit >= self.term_start.max(history.current_index())
    }

    /// Returns whether this leader has to step down: it is not a voter, and its removal is
    /// committed (thesis §4.2.2), or it won the election as a learner.
    pub fn must_hand_over(&self, history: &MembershipHistory, commit: Index) -> bool {
        self.has_committed_in_term(history, commit)
            && !history.current().is_some_and(|members| members.is_voter(self.me))
    }

    /// Records the start of a heartbeat round. A round that starts less than `min_distance_us`
    /// after the last one is not recorded, and counts as a part of it. Otherwise many reads in a
    /// short time would remove the rounds to which late replies refer.
    pub fn begin_round(&mut self, min_distance_us: u64, now: Time) {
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
    pub fn quorum_at(&self, members: &Membership, now: Time) -> Time {
        quorum::reached_by_majority(members, |voter| match self.progress.get(&voter) {
            _ if voter == self.me => now,
            Some(progress) => progress.contact_at,
            None => Time(0),
        })
    }

    /// Returns the number of the last message that a majority has answered.
    pub(super) fn quorum_seq(&self, members: &Membership) -> u64 {
        quorum::reached_by_majority(members, |voter| self.acked_seq(voter)).min(self.seq)
    }

    /// Returns whether a member has not answered for a long time.
    fn is_silent(&self, progress: &Progress, now: Time) -> bool {
        now.since(progress.contact_at) > SILENT_AFTER_US.max(self.max_silence_us)
    }

    /// Includes the silent learners in the next regular heartbeats if this member is silent. Called
    /// when the member has sent a message.
    pub fn contact_soon(&mut self, member: NodeId, now: Time) {
        if self.progress.get(&member).is_some_and(|progress| self.is_silent(progress, now)) {
            self.silent_heartbeat_at = now;
        }
    }

    /// Returns the members that get a heartbeat now.
    pub fn heartbeat_receivers(&mut self, members: &Membership, now: Time) -> Vec<NodeId> {
        let includes_silent = now >= self.silent_heartbeat_at;
        if includes_silent {
            self.silent_heartbeat_at = now.plus(SILENT_HEARTBEAT_US);
        }
        let is_receiver = |(member, progress): &(&NodeId, &Progress)| {
            includes_silent || !self.is_silent(progress, now) || members.is_voter(**member)
        };
        self.progress.iter().filter(is_receiver).map(|(member, _)| *member).collect()
    }

    /// Returns the other voters, except those that are silent or far behind (`read_index`).
    pub fn voters_for_reads(&self, members: &Membership, now: Time) -> Vec<NodeId> {
        let voters = members.voters().filter_map(|voter| voter.node_id);
        let is_included = |voter: &NodeId| {
            self.progress.get(voter).is_some_and(|progress| {
                !self.is_silent(progress, now) && self.reads.includes(*voter, progress.acked_seq)
            })
        };
        voters.filter(is_included).collect()
    }

    /// Returns when the next timeout of the leader is due.
    pub fn deadline(&self) -> Time {
        let of_member = |progress: &Progress| {
            [progress.deadline(), progress.commit_notifier.deadline()].into_iter()
        };
        let of_members = self.progress.values().flat_map(of_member).flatten();
        of_members.chain(self.snapshot_rate.deadline()).fold(self.heartbeat_at, Time::min)
    }

    /// Returns the first member, or the next one after `last`. The leader itself is not included.
    pub fn member_after(&self, last: Option<NodeId>) -> Option<NodeId> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.progress.range((from, Bound::Unbounded)).next().map(|(member, _)| *member)
    }

    /// Adds and removes followers after a change of the membership. `last_index` is the end of the
    /// log, and `contact_at` the last contact with the new followers.
    pub fn set_members(
        &mut self,
        members: &Membership,
        last_index: Index,
        contact_at: Time,
        now: Time,
    ) {
        self.progress.retain(|node_id, _| members.is_member(*node_id));
        self.reads.set_members(members);
        for node_id in members.members.iter().filter_map(|member| member.node_id) {
            if node_id == self.me || self.progress.contains_key(&node_id) {
                continue;
            }
            self.progress.insert(node_id, Progress::new(last_index, contact_at));
            self.silence_counts_from = now;
        }
        let node_ids = members.members.iter().filter_map(|member| member.node_id);
        let others = node_ids.filter(|node_id| *node_id != self.me).count();
        assert!(self.progress.len() == others, "the followers differ from {members:?}");
    }

    /// Records when a new member was last heard before it became a member.
    pub fn set_first_contact(&mut self, member: NodeId, at: Time) {
        if let Some(progress) = self.progress.get_mut(&member) {
            progress.contact_at = progress.contact_at.max(at);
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

    /// Starts a transfer with `SnapshotSource::Pending`. The caller can provide its data now.
    pub fn start_pending_transfer(&mut self, follower: NodeId) {
        let sender = self.progress.get_mut(&follower).and_then(Progress::sender_mut);
        let sender = sender.filter(|sender| matches!(sender.source, SnapshotSource::Pending));
        sender.expect("a transfer waits for its data").source = SnapshotSource::Caller;
    }

    /// Stops the transfer of this snapshot to one follower.
    pub fn abort_transfer(&mut self, follower: NodeId, id: SnapshotMeta) {
        if let Some(progress) = self.progress.get_mut(&follower) {
            progress.abort_snapshot_if(|sent| sent == id);
        }
    }

    /// Stops all transfers of this snapshot.
    pub fn abort_all_transfers(&mut self, id: SnapshotMeta) {
        for progress in self.progress.values_mut() {
            progress.abort_snapshot_if(|sent| sent == id);
        }
    }

    /// Returns for how long a member may be silent and still be in contact, in microseconds.
    pub fn max_silence_us(&self) -> u64 {
        self.max_silence_us.max(self.max_heartbeat_age_us)
    }

    /// Returns whether this member has recently answered the leader.
    pub fn is_in_contact(&self, member: NodeId, now: Time) -> bool {
        let progress = self.progress.get(&member);
        progress.is_some_and(|progress| now.since(progress.contact_at) <= self.max_silence_us())
    }

    /// Returns whether this leader is in contact with a majority that can acknowledge new entries.
    pub fn can_commit(&self, members: &Membership, now: Time) -> bool {
        let is_ready = |it: &Progress| !it.is_receiving_snapshot() && !it.is_paused();
        quorum::reached_by_majority(members, |voter| {
            let is_ready = self.progress.get(&voter).is_some_and(is_ready);
            voter == self.me || is_ready && self.is_in_contact(voter, now)
        })
    }

    /// Returns whether all other members have recently answered the leader. Members that have never
    /// been started do not count.
    pub fn is_in_contact_with_all(&self, members: &Membership, now: Time) -> bool {
        let started = members.members.iter().filter_map(|member| member.node_id);
        started.filter(|member| *member != self.me).all(|member| self.is_in_contact(member, now))
    }

    /// Returns the next append for a follower, and records that it is sent now.
    pub fn next_append(
        &mut self,
        member: NodeId,
        log: &Log,
        term: Term,
        leader_commit: Index,
        limits: AppendLimits,
        now: Time,
    ) -> Option<AppendEntries> {
        let progress = self.progress.get_mut(&member)?;
        let (next_index, last_lost) = progress.next_append();
        let prev_log_index = next_index.previous();
        let prev_log_term = log.term_at(prev_log_index)?;
        let (entries, size_bytes) =
            self.selected.select(log, Selection { next_index, last_lost, limits });
        let last = Index(prev_log_index.0 + entries.len() as u64);
        let is_complete = last == log.last_index();
        assert!(!entries.is_empty() || is_complete, "an empty append, but {next_index} waits");
        assert!(next_index > progress.match_index(), "sends {next_index}, which already matches");
        self.seq += 1;
        let seq = self.seq;
        progress.datagram_bytes = limits.short_bytes;
        progress.on_sent(seq, last, size_bytes, now);
        // A long append takes longer to arrive than a notice. The transport drops a repeated append
        // if the first one is still in transit.
        if size_bytes <= limits.short_bytes && last_lost.is_none() {
            progress.commit_notifier.on_sent(leader_commit);
        }
        Some(AppendEntries { term, seq, prev_log_index, prev_log_term, leader_commit, entries })
    }

    /// Returns the next chunk of a snapshot for a follower, if its window allows one, and records
    /// that it is sent now. Also returns its data, if this node has the snapshot.
    pub fn next_chunk(
        &mut self,
        follower: NodeId,
        max_bytes: usize,
        now: Time,
    ) -> Option<(ChunkRequest, Option<SnapshotData>)> {
        let seq = self.seq + 1;
        let progress = self.progress.get_mut(&follower)?;
        if !progress.may_send_chunk() || !self.snapshot_rate.allows(now) {
            return None;
        }
        let (offset, length) = progress.next_chunk(max_bytes, seq, now)?;
        self.snapshot_rate.on_sent(length, now);
        self.seq = seq;
        let sender = progress.sender()?;
        let data = match &sender.source {
            SnapshotSource::Own(data) => Some(data.slice(offset, length)),
            SnapshotSource::Caller => None,
            SnapshotSource::Pending => unreachable!("no chunk is sent without a source"),
        };
        Some((ChunkRequest { follower, seq, id: sender.id(), offset, length }, data))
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
    use crate::internal_entry::InternalEntry;
    use crate::raft::types::{LogEntry, Payload};

    /// The transport drops the repeated append if the first one is only late.
    #[test]
    fn a_repeated_append_does_not_replace_a_commit_notice() {
        let (follower, term, now) = (NodeId(2), Term(1), Time(0));
        let mut log = Log::new();
        log.append(LogEntry { term, payload: Payload::Internal(InternalEntry::Empty) });
        let mut progress = Progress::new(Index(0), now);
        progress.on_sent(1, Index(0), 0, now);
        progress.on_matched(1, Index(0), now);
        progress.on_sent(2, Index(1), 8, now);
        assert!(progress.on_heartbeat_reply(3, Index(0), now), "the append seems to be lost");
        let mut leader = Leader { seq: 3, ..Leader::new(NodeId(1), Index(1), 1_000, now) };
        leader.progress.insert(follower, progress);
        let limits = AppendLimits { short_bytes: 1_000, long_bytes: 50_000 };
        assert!(leader.next_append(follower, &log, term, Index(1), limits, now).is_some());
        let progress = leader.progress.get_mut(&follower).expect("the follower");
        assert!(progress.commit_notifier.is_due(Index(1), Index(1), now));
    }

    /// Otherwise, old replies in the socket would keep a leader in its role after a suspension.
    #[test]
    fn new_replies_count_from_the_previous_check() {
        let mut replies = QuorumReplies::default();
        let checks = [(0, 30), (1, 60), (1, 90), (2, 1_000)];
        assert_eq!(checks.map(|(seq, now)| replies.check(seq, Time(now)).0), [0, 30, 30, 90]);
    }

    #[test]
    fn a_follower_confirms_nothing_before_its_first_reply_or_while_it_is_paused() {
        let (follower, now) = (NodeId(2), Time(0));
        let mut leader = Leader { seq: 1, ..Leader::new(NodeId(1), Index(1), 1_000, now) };
        leader.progress.insert(follower, Progress::new(Index(0), now));
        assert!(!leader.has_confirmed(follower, Index(0), now));
        leader.on_reply(follower, 1).expect("a valid reply");
        assert!(leader.has_confirmed(follower, Index(0), now));
        leader.pause(follower);
        assert!(!leader.has_confirmed(follower, Index(0), now));
    }
}
