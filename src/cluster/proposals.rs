//! Proposals: client commands on their way into the leader's log. Other nodes forward their
//! commands to the leader (thesis §6.2), which accepts them while its log has room (`backlog`).
//!
//! The protocol does not interpret a command. A command that is sent again has the same bytes, so
//! the leader finds it in its log. It does not append the command again if the first copy is not
//! committed yet, or if the sender does not have the first copy yet. Otherwise the sender has a
//! reason: its session has refused the first copy.
//!
//! The leader searches only the end of its log. If it appends a command twice, the client's session
//! ignores the second copy.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::raft::StepError;
use crate::raft::log::Log;
use crate::raft::progress::Progress;
use crate::types::ids::{Index, NodeId};
use crate::types::internal_entry::InternalEntry;
use crate::types::limit::Limit;
use crate::types::log_entry::Payload;

use super::backlog::Proposer;
use super::wire::message::{Message, Propose};
use super::{Cluster, InputError};

/// Number of entries at the end of the log in which committed duplicates are found.
const RECENT_ENTRIES: Limit<u64> = Limit::new(65_536, 1..=20);

/// Finds commands in the leader's log. Updated only when a duplicate is possible.
#[derive(Clone, Debug, Default)]
pub(super) struct DuplicateFilter {
    /// The last command with each checksum.
    by_checksum: BTreeMap<u32, Index>,
    /// The last entry that was inspected.
    last_index: Index,
}

impl DuplicateFilter {
    /// Returns whether an entry after `known` contains this command. `known` is the last committed
    /// entry that the sender has. However many duplicates arrive, each entry is inspected only once:
    /// duplicates are frequent when the leader is overloaded.
    fn contains(&mut self, command: &Bytes, log: &Log, commit_index: Index, known: Index) -> bool {
        let last_index = log.last_index();
        assert!(self.last_index <= last_index, "the leader lost entries up to {}", self.last_index);
        let oldest = commit_index.min(Index(last_index.0.saturating_sub(RECENT_ENTRIES.get())));
        // The first call inspects only uncommitted entries. A search of the whole log would delay the
        // first heartbeats of a new leader.
        let inspected = if self.last_index == Index(0) { commit_index } else { self.last_index };
        for (index, entry) in log.from(inspected.max(oldest).next()) {
            if let Payload::Client(command) = &entry.payload {
                self.by_checksum.insert(crc32fast::hash(command), index);
            }
        }
        self.last_index = last_index;
        if self.by_checksum.len() as u64 > 2 * (last_index.0 - oldest.0) {
            self.by_checksum.retain(|_, index| *index > oldest);
        }
        let index = self.by_checksum.get(&crc32fast::hash(command));
        let entry = index.filter(|index| **index > known).and_then(|index| log.entry(*index));
        entry.is_some_and(|entry| entry.payload == Payload::Client(command.clone()))
    }
}

impl Cluster {
    /// Appends a command of this node's own clients to the log and returns its index. The next
    /// `flush` sends it to the followers. Fails if this node is not the leader, or if it currently
    /// accepts no proposals.
    pub fn propose(&mut self, command: Bytes) -> Result<Index, InputError> {
        if self.failure.is_some() {
            return Err(InputError::Failed);
        }
        self.check_room(Proposer::Leader)?;
        self.backlog.on_accepted(Proposer::Leader);
        Ok(self.raft.propose(Payload::Client(command))?)
    }

    /// Appends commands of this node's clients to the log, or sends them to the leader. Returns
    /// false if this node has failed, cannot reach a leader, or is the leader and accepts no more
    /// proposals. Only in the last case, it may have appended some of the commands.
    pub fn propose_all(&mut self, propose: Propose) -> bool {
        match self.raft.leader().filter(|_| self.failure.is_none()) {
            Some(leader) if self.raft.leads() => self.on_propose(leader, propose).is_ok(),
            Some(leader) => self.send(leader, Message::Propose(propose)),
            None => false,
        }
    }

    /// Appends the cluster time in microseconds to the log. Does nothing if this node is not the
    /// leader, or has not applied its previous tick.
    pub fn tick_cluster_time(&mut self, time_us: u64) {
        let Some(duties) = self.duties.as_mut().filter(|_| self.failure.is_none()) else { return };
        if self.raft.last_applied() >= duties.last_tick
            && let Ok(index) = self.raft.propose(Payload::Internal(InternalEntry::Tick(time_us)))
        {
            duties.last_tick = index;
        }
    }

    /// Returns the version of this node's program.
    pub fn own_program_version(&self) -> u32 {
        self.config.versions.program
    }

    /// Sets the number of entries that may wait for the state machine, according to its speed. A
    /// leader at this limit accepts no proposals, so that its clients get their replies in time.
    pub fn set_pace(&mut self, entries: u64) {
        self.backlog.pace = entries;
    }

    /// Returns whether this node is the leader and accepts proposals of its own clients.
    pub fn has_room(&self) -> bool {
        self.check_room(Proposer::Leader).is_ok()
    }

    /// Returns whether this leader appends neither commands nor ticks, so that the next leader can
    /// receive its whole log (thesis §3.10).
    pub fn pauses_proposals(&self) -> bool {
        self.duties.as_ref().is_some_and(|duties| duties.pauses_proposals)
    }

    #[cfg(test)]
    pub fn pause_proposals(&mut self, pauses: bool) {
        self.duties.as_mut().expect("the node leads").pauses_proposals = pauses;
    }

    /// Returns an error unless this node is the leader and accepts another proposal.
    fn check_room(&self, proposer: Proposer) -> Result<(), StepError> {
        let followers =
            self.raft.leader_state().ok_or(StepError::NotLeader)?.progress().len() as u64;
        if self.pauses_proposals() || !self.backlog.has_room(&self.raft, followers, proposer) {
            return Err(StepError::Full);
        }
        Ok(())
    }

    /// Appends the commands of another node, or those of `propose_all`, until the log is full. The
    /// sender repeats the others.
    pub(super) fn on_propose(&mut self, from: NodeId, m: Propose) -> Result<(), StepError> {
        let proposer =
            if from == self.raft.me().node_id { Proposer::Leader } else { Proposer::OtherNode };
        let result = m.operations.into_iter().try_for_each(|command| {
            self.check_room(proposer)?;
            if !m.retry || !self.is_duplicate(from, &command) {
                self.backlog.on_accepted(proposer);
                self.raft.propose(Payload::Client(command))?;
            }
            Ok(())
        });
        let last_index = self.raft.log().last_index();
        if let Some(leader) = self.raft.leader_state_mut() {
            leader.on_forwarded(from, last_index);
        }
        result
    }

    /// Returns whether the log contains this command, and `from` still has to receive or commit it.
    fn is_duplicate(&mut self, from: NodeId, command: &Bytes) -> bool {
        let (Some(leader), Some(duties)) = (self.raft.leader_state(), &mut self.duties) else {
            return false;
        };
        let commit_index = self.raft.commit_index();
        let match_index = leader.progress().get(&from).map(Progress::match_index);
        let known = match_index.map_or(commit_index, |index| index.min(commit_index));
        duties.duplicate_filter.contains(command, self.raft.log(), commit_index, known)
    }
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
            assert!(filter.contains(&command(number), &log, commit_index, commit_index));
            assert!(filter.by_checksum.len() as u64 <= 2 * RECENT_ENTRIES.get());
        }
        let last = log.last_index();
        let recent = last.0 - RECENT_ENTRIES.get() / 2;
        let mut contains =
            |number, log: &Log, known| filter.contains(&command(number), log, last, Index(known));
        assert!(contains(recent, &log, recent - 1));
        assert!(!contains(recent, &log, recent), "the sender has the entry");
        assert!(!contains(1, &log, 0), "the entry is too old");
        log.compact_to(last);
        assert!(!contains(recent, &log, 0), "the entry is compacted");
    }
}
