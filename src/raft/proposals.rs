//! Proposals: client commands on their way into the leader's log.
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

use crate::ids::{Index, NodeId};
use crate::limit::Limit;

use super::Raft;
use super::log::Log;
use super::message::Propose;
use super::progress::Progress;
use super::step_error::StepError;
use super::types::Payload;

/// Number of entries at the end of the log in which committed duplicates are found.
const RECENT_ENTRIES: Limit<u64> = Limit::new(65_536, 1..=20);

/// Finds commands in the leader's log. Updated only when a duplicate is possible.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct DuplicateFilter {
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

impl Raft {
    /// Appends the commands of another node, or those of `propose_all`, until the log is full. The
    /// sender repeats the others.
    pub(super) fn on_propose(&mut self, from: NodeId, m: Propose) -> Result<(), StepError> {
        let mut result = Ok(());
        for command in m.operations {
            let leader = self.role.as_leader().ok_or(StepError::NotLeader)?;
            if self.is_full(leader, from) {
                result = Err(StepError::Full);
                break;
            }
            if !m.retry || !self.is_duplicate(from, &command) {
                self.on_accepted(from);
                self.append_own(Payload::Client(command));
            }
        }
        // A client of the sender waits for these commands, so the commit is sent immediately.
        let last_index = self.log.last_index();
        if let Some(progress) = self.progress_mut(from) {
            progress.commit_notifier.mark_forwarded(last_index);
        }
        result
    }

    /// Returns whether the log contains this command, and `from` still has to receive or commit it.
    fn is_duplicate(&mut self, from: NodeId, command: &Bytes) -> bool {
        let Some(leader) = self.role.as_leader_mut() else { return false };
        let match_index = leader.progress.get(&from).map(Progress::match_index);
        let known = match_index.map_or(self.commit_index, |index| index.min(self.commit_index));
        leader.duplicate_filter.contains(command, &self.log, self.commit_index, known)
    }
}

#[cfg(test)]
mod tests {
    use super::super::types::LogEntry;
    use super::*;
    use crate::ids::Term;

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
