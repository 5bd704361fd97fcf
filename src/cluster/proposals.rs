//! Proposals: client commands on their way into the leader's log. Other nodes forward their
//! commands to the leader (thesis §6.2), which accepts them while its log has room.
//!
//! A command that is sent again has the same bytes, so the leader finds it in its log. It appends
//! the command again only if the first copy stands before its predecessor, or if it is committed and
//! the sender has it. In both cases, the session refuses the first copy.
//!
//! The leader searches only the end of its log. If it appends a command twice, the client's session
//! ignores the second copy.
//!
//! After the leader has dropped a command for lack of room, it also drops the next ones of this
//! node, until the node goes back. Their session would refuse them.
//!
//! # Refusals
//!
//! A command that the state machine cannot decode would stop all nodes. So the leader decodes each
//! forwarded command, and appends a *refusal* in its place if this fails (`operation::refusal`). The
//! session then skips every copy of the command, and accepts the next one. A reply of the leader
//! would not be final, because another leader may accept a copy.
//!
//! A command without a position is never refused, because the refusal could overtake earlier
//! commands, and end them. Only the logs of feature level 1 contain such commands.
//!
//! # The backlog
//!
//! The backlog is the part of the log that the state machine has not applied yet.
//!
//! A snapshot covers only applied entries, so the other ones cannot be compacted. Without a limit,
//! a slow state machine would let memory and disk usage grow for as long as the load lasts.
//!
//! - A leader accepts no proposals while it is at the limit. Its own clients use free space
//!   immediately, but other nodes have to send their proposals again. So these may exceed the limit
//!   by a quarter. The leader's own clients may do so while they have less than their share.
//! - A follower at twice the limit accepts no entries and reports this in its heartbeat replies.
//!   The leader continues without it. If the leader compacts its log in the meantime, the follower
//!   gets a snapshot. If the follower is needed for a majority, the cluster slows down to its
//!   speed.
//!
//! The log that a node has recovered at its start does not count for the second limit, because it
//! is in memory anyway. It can be long if the state is large.
//!
//! A voter that would accept no proposals waits once before it starts an election, so that another
//! voter can become the leader.
//!
//! A follower rejects entries only while its state machine has committed entries to apply. So it
//! never waits for a commit that itself depends on the follower.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::raft::log::Log;
use crate::raft::progress::Progress;
use crate::raft::{Raft, StepError};
use crate::types::ids::{Index, NodeId};
use crate::types::internal_entry::InternalEntry;
use crate::types::limit::Limit;
use crate::types::log_entry::Payload;
use crate::types::membership::Membership;
use crate::types::operation::{self, Operation};

use super::config::BacklogLimit;
use super::context::Context;
use super::diagnostics::failure::InputError;
use super::wire::message::{Message, Propose};

/// Number of entries at the end of the log in which committed duplicates are found.
const RECENT_ENTRIES: Limit<u64> = Limit::new(65_536, 1..=20);

/// Appends or forwards commands.
#[derive(Clone, Debug)]
pub struct Proposals {
    backlog: Backlog,
    duplicate_filter: DuplicateFilter,
    /// The session and the sequence number of each node's last command, if it was dropped.
    dropped: BTreeMap<NodeId, (Index, u64)>,
    /// The session and the sequence number of each node's last repeated command, and its entry.
    repeated: BTreeMap<NodeId, ((Index, u64), Index)>,
    /// The nodes of whose refused commands this node has warned.
    refused: BTreeSet<NodeId>,
    /// The index of this leader's last entry with the cluster time, or 0.
    last_tick: Index,
}

impl Proposals {
    pub fn new(cx: &Context) -> Proposals {
        let backlog = Backlog::new(cx.config.unapplied, &cx.raft);
        let (duplicate_filter, dropped, repeated, refused, last_tick) = Default::default();
        Proposals { backlog, duplicate_filter, dropped, repeated, refused, last_tick }
    }

    pub fn on_stepped_down(&mut self) {
        (self.duplicate_filter, self.dropped, self.repeated, self.last_tick) = Default::default();
    }

    /// Records that the state machine has applied the log up to `index`.
    pub fn on_applied(&mut self, index: Index) {
        self.backlog.on_applied(index);
    }

    /// Decides whether this node accepts entries as a follower. Must be called before each Raft
    /// message and each tick.
    pub fn update_limit(&self, raft: &mut Raft) {
        raft.environment_mut().is_log_full = self.backlog.is_log_full(raft);
    }

    /// Returns whether this node would accept no proposals if it were the leader, because it has to
    /// apply many committed entries.
    pub fn is_behind(&self, raft: &Raft) -> bool {
        raft.last_applied() < raft.applicable() && self.backlog.leader_limit().is_reached_by(raft)
    }

    /// Returns whether commands or ticks wait for the state machine of this leader.
    pub fn is_waiting_for_machine(&self, raft: &Raft) -> bool {
        // The next tick waits until the first entry of the term and the last tick are applied.
        let awaited = raft.leader_state().map(|leader| leader.term_start().max(self.last_tick));
        self.is_behind(raft) || awaited.is_some_and(|index| raft.last_applied() < index)
    }

    /// Sets the number of entries that may wait for the state machine, according to its speed. A
    /// leader at this limit accepts no proposals, so that its clients get their replies in time.
    pub fn set_pace(&mut self, entries: u64) {
        self.backlog.pace = entries;
    }

    /// Appends a command of this node's own clients to the log and returns its index. The next
    /// `flush` sends it to the followers. Fails if this node is not the leader, or if it currently
    /// accepts no proposals. `is_paused` is true while the next leader receives the whole log.
    pub fn propose(
        &mut self,
        cx: &mut Context,
        command: Bytes,
        is_paused: bool,
    ) -> Result<Index, InputError> {
        if cx.failure.is_some() {
            return Err(InputError::Failed);
        }
        self.check_room(cx, Proposer::Leader, is_paused)?;
        self.backlog.on_accepted(Proposer::Leader);
        Ok(cx.raft.propose(Payload::Client(command))?)
    }

    /// Appends commands of this node's clients to the log, or sends them to the leader. Returns
    /// false if this node has failed, cannot reach a leader, or is the leader and accepts no more
    /// proposals. Only in the last case, it may have appended some of the commands.
    pub fn propose_all(&mut self, cx: &mut Context, propose: Propose, is_paused: bool) -> bool {
        match cx.raft.leader().filter(|_| cx.failure.is_none()) {
            Some(leader) if cx.raft.leads() => {
                self.on_propose(cx, leader, propose, is_paused).is_ok()
            }
            Some(leader) => cx.send(leader, Message::Propose(propose)),
            None => false,
        }
    }

    /// Appends the cluster time in microseconds to the log. Returns `false` if this node is not the
    /// leader, or has not applied its previous tick.
    pub fn tick_cluster_time(&mut self, cx: &mut Context, time_us: u64) -> bool {
        if cx.failure.is_none()
            && cx.raft.last_applied() >= self.last_tick
            && let Ok(index) = cx.raft.propose(Payload::Internal(InternalEntry::Tick(time_us)))
        {
            self.last_tick = index;
            return true;
        }
        false
    }

    /// Returns whether this node is the leader and accepts proposals of its own clients.
    pub fn has_room(&self, cx: &Context, is_paused: bool) -> bool {
        self.check_room(cx, Proposer::Leader, is_paused).is_ok()
    }

    /// Returns an error unless this node is the leader and accepts another proposal.
    fn check_room(
        &self,
        cx: &Context,
        proposer: Proposer,
        is_paused: bool,
    ) -> Result<(), StepError> {
        let followers = cx.raft.leader_state().ok_or(StepError::NotLeader)?.progress().len() as u64;
        if is_paused || !self.backlog.has_room(&cx.raft, followers, proposer) {
            return Err(StepError::Full);
        }
        Ok(())
    }

    /// Appends the commands of another node, or those of `propose_all`, until the log is full. The
    /// sender repeats the others.
    pub fn on_propose(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        m: Propose,
        is_paused: bool,
    ) -> Result<(), StepError> {
        let proposer =
            if from == cx.raft.me().node_id { Proposer::Leader } else { Proposer::OtherNode };
        let last = m.operations.last().and_then(|bytes| operation::session_and_seq(bytes));
        let result = self.check_gap(from, &m).and_then(|()| {
            m.operations.into_iter().try_for_each(|command| {
                self.check_room(cx, proposer, is_paused)?;
                let repeated = m.retry.then(|| operation::session_and_seq(&command)).flatten();
                let index = match m.retry.then(|| self.find_copy(cx, from, &command)).flatten() {
                    Some(index) => index,
                    None => {
                        let operation = self.checked(cx, from, command)?;
                        self.backlog.on_accepted(proposer);
                        cx.raft.propose(Payload::Client(operation))?
                    }
                };
                self.repeated.extend(repeated.map(|command| (from, (command, index))));
                Ok(())
            })
        });
        match last.filter(|_| proposer == Proposer::OtherNode) {
            Some(last) if result == Err(StepError::Full) => _ = self.dropped.insert(from, last),
            Some(_) => _ = self.dropped.remove(&from),
            None => {}
        }
        let last_index = cx.raft.log().last_index();
        if let Some(leader) = cx.raft.leader_state_mut() {
            leader.on_forwarded(from, last_index);
        }
        result
    }

    /// Returns the operation, or its refusal if it is another node's command that this node cannot
    /// decode. Warns once of each node. Fails like a full log if the decoder has no time.
    fn checked(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        bytes: Bytes,
    ) -> Result<Bytes, StepError> {
        let decoder = cx.config.decoder.as_ref().filter(|_| from != cx.raft.me().node_id);
        let Some(decoder) = decoder else { return Ok(bytes) };
        let command = match Operation::decode(&bytes) {
            Some(Operation::Command(command)) if command.step.is_some() => command,
            _ => return Ok(bytes),
        };
        // The command follows the latest membership in this log.
        let versions = cx.members().map(|members| members.versions).unwrap_or_default();
        let result = (decoder.0)(&bytes[command.value_range], versions).ok_or(StepError::Full)?;
        let Err(reason) = result else { return Ok(bytes) };
        if self.refused.insert(from) {
            let name = cx.name_of(from);
            cx.warn(format!(
                "refuses a command of {name}, because it cannot decode it: {reason}. The state \
                 machine of {name} is missing, or of another kind or version. Further refusals for \
                 {name} are not logged"
            ));
        }
        Ok(operation::refusal(command.session, command.seq))
    }

    /// Returns an error if the first of these commands must follow one that was dropped.
    fn check_gap(&self, from: NodeId, m: &Propose) -> Result<(), StepError> {
        if let Some(&(session, seq)) = self.dropped.get(&from)
            && let Some(Operation::Command(first)) =
                m.operations.first().and_then(|it| Operation::decode(it))
            && (first.session, first.previous()) == (session, Some(seq))
        {
            return Err(StepError::Full);
        }
        Ok(())
    }

    /// Forgets the nodes that are not members any more.
    pub fn retain_members(&mut self, members: &Membership) {
        self.dropped.retain(|node_id, _| members.is_member(*node_id));
        self.repeated.retain(|node_id, _| members.is_member(*node_id));
        self.refused.retain(|node_id| members.is_member(*node_id));
    }

    /// Returns the entry with this command, if it follows the command's predecessor, and `from`
    /// still has to receive or commit it.
    fn find_copy(&mut self, cx: &Context, from: NodeId, command: &Bytes) -> Option<Index> {
        let commit_index = cx.raft.commit_index();
        let match_index = cx.raft.leader_state()?.progress().get(&from).map(Progress::match_index);
        let mut after = match_index.map_or(commit_index, |index| index.min(commit_index));
        if let Some(&((session, seq), index)) = self.repeated.get(&from)
            && let Some(Operation::Command(command)) = Operation::decode(command)
            && (command.session, command.previous()) == (session, Some(seq))
        {
            after = after.max(index);
        }
        self.duplicate_filter.find(command, cx.raft.log(), commit_index, after)
    }
}

/// Finds commands in the leader's log. Updated only when a duplicate is possible.
#[derive(Clone, Debug, Default)]
struct DuplicateFilter {
    /// The last command with each checksum.
    by_checksum: BTreeMap<u32, Index>,
    /// The last entry that was inspected.
    last_index: Index,
}

impl DuplicateFilter {
    /// Returns the entry after `after` that contains this command. However many duplicates arrive,
    /// each entry is inspected only once: duplicates are frequent when the leader is overloaded.
    fn find(
        &mut self,
        command: &Bytes,
        log: &Log,
        commit_index: Index,
        after: Index,
    ) -> Option<Index> {
        let last_index = log.last_index();
        assert!(self.last_index <= last_index, "the leader lost entries up to {}", self.last_index);
        let oldest = commit_index.min(Index(last_index.0.saturating_sub(RECENT_ENTRIES.get())));
        // The first call inspects only uncommitted entries. A search of the whole log would delay
        // the first heartbeats of a new leader.
        let inspected = if self.last_index == Index(0) { commit_index } else { self.last_index };
        for (index, entry) in log.recent_from(inspected.max(oldest).next()) {
            if let Payload::Client(command) = &entry.payload {
                self.by_checksum.insert(crc32fast::hash(command), index);
            }
        }
        self.last_index = last_index;
        if self.by_checksum.len() as u64 > 2 * (last_index.0 - oldest.0) {
            self.by_checksum.retain(|_, index| *index > oldest);
        }
        let index = *self.by_checksum.get(&crc32fast::hash(command)).filter(|it| **it > after)?;
        (log.entry(index)?.payload == Payload::Client(command.clone())).then_some(index)
    }
}

impl BacklogLimit {
    fn is_reached_by(self, raft: &Raft) -> bool {
        unapplied_entries(raft) >= self.entries || raft.unapplied_bytes() >= self.bytes
    }
}

/// The node whose client has sent a command, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proposer {
    Leader,
    OtherNode,
}

/// Decides whether the log of a node may grow.
#[derive(Clone, Debug)]
struct Backlog {
    limit: BacklogLimit,
    /// Number of entries that the state machine of a leader can apply in time.
    pace: u64,
    /// The entries that were recovered at the start, until all of them are applied.
    recovered: BacklogLimit,
    recovered_last: Index,
    /// Number of proposals that this leader has recently accepted from its own clients, and from
    /// those of all other nodes.
    accepted_own: u64,
    accepted_others: u64,
}

impl Backlog {
    /// Creates the limits of a node that has just started.
    fn new(limit: BacklogLimit, raft: &Raft) -> Backlog {
        let (entries, bytes) = (unapplied_entries(raft), raft.unapplied_bytes());
        Backlog {
            limit,
            pace: u64::MAX,
            recovered: BacklogLimit { entries, bytes },
            recovered_last: raft.log().last_index(),
            accepted_own: 0,
            accepted_others: 0,
        }
    }

    /// Records that the state machine has applied the log up to `index`.
    fn on_applied(&mut self, index: Index) {
        if index >= self.recovered_last {
            self.recovered = BacklogLimit { entries: 0, bytes: 0 };
        }
    }

    /// Returns whether a leader with this number of followers has room for another proposal.
    fn has_room(&self, raft: &Raft, followers: u64, proposer: Proposer) -> bool {
        let BacklogLimit { mut entries, mut bytes } = self.leader_limit();
        // The share of the leader's clients is the average of those of the other nodes.
        if proposer == Proposer::OtherNode || self.accepted_own * followers < self.accepted_others {
            entries = entries.saturating_add(entries / 4 + 1);
            bytes = bytes.saturating_add(bytes / 4);
        }
        !BacklogLimit { entries, bytes }.is_reached_by(raft)
    }

    /// Records that this leader has accepted a proposal.
    fn on_accepted(&mut self, proposer: Proposer) {
        match proposer {
            Proposer::Leader => self.accepted_own += 1,
            Proposer::OtherNode => self.accepted_others += 1,
        }
        if self.accepted_own + self.accepted_others > self.leader_limit().entries {
            // Older proposals count less and less.
            self.accepted_own /= 2;
            self.accepted_others /= 2;
        }
    }

    /// Returns the limit for a leader, which depends on the speed of its state machine.
    fn leader_limit(&self) -> BacklogLimit {
        BacklogLimit { entries: self.limit.entries.min(self.pace), ..self.limit }
    }

    /// Returns whether this node has reached the limit of a follower.
    fn is_log_full(&self, raft: &Raft) -> bool {
        let entries = 2 * self.limit.entries + self.recovered.entries;
        let bytes = 2 * self.limit.bytes + self.recovered.bytes;
        BacklogLimit { entries, bytes }.is_reached_by(raft)
    }
}

/// Returns the number of entries that the state machine has not applied yet, committed or not.
fn unapplied_entries(raft: &Raft) -> u64 {
    raft.log().last_index().0.saturating_sub(raft.last_applied().0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::Term;
    use crate::types::log_entry::LogEntry;

    /// Under continuous load, the leader must forget old commands, or the filter would grow without
    /// limit.
    #[test]
    fn the_leader_finds_only_uncommitted_and_recent_duplicates() {
        let (mut log, mut filter) = (Log::new(), DuplicateFilter::default());
        let command = |number: u64| Bytes::from(format!("command {number}"));
        for number in 1..=4 * RECENT_ENTRIES.get() {
            log.append(LogEntry { term: Term(1), payload: Payload::Client(command(number)) });
            let commit_index = Index(number.saturating_sub(20));
            assert!(filter.find(&command(number), &log, commit_index, commit_index).is_some());
            assert!(filter.by_checksum.len() as u64 <= 2 * RECENT_ENTRIES.get());
        }
        let last = log.last_index();
        let recent = last.0 - RECENT_ENTRIES.get() / 2;
        let mut contains = |number, log: &Log, known| {
            filter.find(&command(number), log, last, Index(known)).is_some()
        };
        assert!(contains(recent, &log, recent - 1));
        assert!(!contains(recent, &log, recent), "the sender has the entry");
        assert!(!contains(1, &log, 0), "the entry is too old");
        log.compact_to(last);
        assert!(!contains(recent, &log, 0), "the entry is compacted");
    }
}
