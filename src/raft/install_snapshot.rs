//! Sends and installs snapshots (Raft §7, Figure 13).
//!
//! If a follower needs an entry that the leader has compacted, the leader sends a snapshot
//! instead. The caller chooses it (`RaftEvent::SnapshotNeeded`).
//!
//! Differences from Figure 13:
//!
//! - Each chunk states which snapshot it belongs to, so a transfer can be resumed after a loss.
//! - A follower acknowledges a snapshot in the same way as entries, when it is durable.

use crate::types::ids::{Index, NodeId, Time};
use crate::types::log_entry::LogEntry;
use crate::types::snapshot::{MAX_SNAPSHOT_BYTES, Snapshot, SnapshotMeta};

use super::conf_history::ConfHistory;
use super::event::{RaftEvent, RaftTrace, TraceLevel, TraceText};
use super::log::Log;
use super::message::{InstallSnapshot, InstallSnapshotReply, RaftMessage};
use super::{Raft, StepError};

/// The highest index at which a snapshot may end.
const MAX_INDEX: Index = Index(u64::MAX / 2);

impl Raft {
    /// Sends all chunks that the windows and the rate limit allow. All members share this limit.
    /// Voters come first, because commits may wait for them.
    pub(super) fn send_chunks(&mut self, now: Time) {
        let Some((leader, conf)) = self.role.as_leader().zip(self.conf()) else { return };
        let has_room = leader.progress.iter().filter(|(_, progress)| progress.may_send_chunk());
        let mut receivers: Vec<NodeId> = has_room.map(|(member, _)| *member).collect();
        receivers.sort_by_key(|member| !conf.is_voter(*member));
        for member in receivers {
            while self.send_chunk(member, now) {}
        }
    }

    /// Sends one chunk of the snapshot if the member's window allows it. Returns whether it did.
    fn send_chunk(&mut self, member: NodeId, now: Time) -> bool {
        if !self.environment.reachable.contains(&member) {
            return false;
        }
        let Some(leader) = self.role.as_leader_mut() else { return false };
        let chunk = leader.next_chunk(member, self.hard_state.term, self.config.message_bytes, now);
        let Some(chunk) = chunk else { return false };
        self.trace_step(|| {
            let (offset, index) = (chunk.offset, chunk.id.index);
            let end = offset + chunk.data.length();
            let chunk = format!(" bytes {offset} to {end} of the snapshot at {index}");
            TraceText::about("sends ", member, chunk)
        });
        self.send(member, RaftMessage::InstallSnapshot(chunk))
    }

    /// Continues the interrupted transfer to a member that needs compacted entries, or requests a
    /// snapshot from the caller.
    pub(super) fn begin_snapshot(&mut self, member: NodeId) {
        if self.progress_mut(member).is_some_and(|progress| !progress.resume_snapshot()) {
            self.emit(RaftEvent::SnapshotNeeded(member));
        }
    }

    pub(super) fn on_install_snapshot(
        &mut self,
        from: NodeId,
        m: InstallSnapshot,
        now: Time,
    ) -> Result<(), StepError> {
        check_chunk(&m)?;
        let InstallSnapshot { term, seq, id, offset, data } = m;
        let Some(data) = data.in_memory() else { return Err(StepError::Malformed) };
        if !self.observe_leader(from, term, seq, now)? {
            let reply =
                InstallSnapshotReply { term: self.hard_state.term, seq: 0, id, received: 0 };
            self.send(from, RaftMessage::InstallSnapshotReply(reply));
            return Ok(());
        }
        // A committed entry is also in the leader's log (Raft §5.4), and so are all entries before
        // it (Raft §5.3). So if this node has committed the last entry of the snapshot, it needs no
        // other entry from it.
        let here = self.log.term_at(id.index);
        if id.index <= self.commit_index && here.is_some_and(|term| term != id.term) {
            return Err(self.report_contradiction(id.index, from));
        }
        if let Some(follower) = self.role.as_follower_mut() {
            follower.on_message(seq);
        }
        if self.holds(id) {
            self.verify_up_to(id.index);
            return Ok(());
        }
        // While the disk of this node is stalled, the leader may send several snapshots. Each would
        // stay in memory until it is written.
        if self.log.base_index() > self.writes.durable() {
            self.trace_step(|| "accepts no snapshot until the last one is written");
            return Ok(());
        }
        if !self.environment.accepts_chunks {
            return Err(StepError::Full);
        }
        // The message numbers start again with each term.
        let Some(received) = self.snapshots.receive(id, (term, seq), offset, data) else {
            return Ok(());
        };
        let reply = InstallSnapshotReply { term, seq, id, received };
        self.send(from, RaftMessage::InstallSnapshotReply(reply));
        Ok(())
    }

    /// Returns whether the log contains, or once contained, all entries that the snapshot covers.
    pub(super) fn holds(&self, id: SnapshotMeta) -> bool {
        id.index <= self.commit_index || self.log.term_at(id.index) == Some(id.term)
    }

    /// Marks the log as verified and committed up to `index`, where a snapshot of the leader ends.
    /// All leaders have these entries (Raft §5.4).
    pub(super) fn verify_up_to(&mut self, index: Index) {
        if let Some(follower) = self.role.as_follower_mut() {
            follower.on_verified(index);
            self.follow_commit(index);
        }
    }

    /// Replaces the log by a snapshot of the leader that covers entries which the log lacks.
    pub(super) fn replace_log(&mut self, snapshot: Snapshot) {
        let (index, term) = (snapshot.id.index, snapshot.id.term);
        assert!(
            index > self.commit_index,
            "a snapshot at {index} replaces the log, but the commit index is {}",
            self.commit_index
        );
        self.abandon_candidacy("lacks committed entries");
        let dropped = self.commit_index.next();
        self.emit(RaftEvent::Truncated(dropped));
        self.writes.installed(self.commit_index);
        // The entry at this index is missing or conflicts with the snapshot. So none of the entries
        // after it belongs to the leader's log.
        self.log = Log::with_base(index, term);
        self.last_applied = self.log.position_after(index);
        self.commit_index = index;
        self.snapshots.drop_committed(index);
        self.confs = ConfHistory::of(Some(&snapshot), &self.log);
        self.snapshots.set_latest(snapshot);
        if let Some(follower) = self.role.as_follower_mut() {
            follower.on_installed(index);
        }
        assert!(self.role.is_follower(), "only a follower installs a snapshot");
        assert!(self.writes.durable() < index, "the snapshot at {index} is durable too early");
        self.trace(TraceLevel::Changes, || RaftTrace::Installed(index));
        self.emit(RaftEvent::SnapshotInstalled);
        self.emit_new_conf();
    }

    pub(super) fn on_install_snapshot_reply(
        &mut self,
        from: NodeId,
        m: InstallSnapshotReply,
        now: Time,
    ) -> Result<(), StepError> {
        if m.received > m.id.length {
            return Err(StepError::Malformed);
        }
        if let Some(progress) = self.record_reply(from, m.term, m.seq, now)? {
            progress.on_received(m.seq, m.id, m.received, now);
            self.confirm_reads();
        }
        Ok(())
    }

    /// Skips the entries of an append that a snapshot already covers: they are committed and cannot
    /// change. Returns the remaining part of the append.
    pub(super) fn skip_compacted(
        &mut self,
        from: NodeId,
        prev_log_index: Index,
        entries: Vec<LogEntry>,
    ) -> Result<(Index, Vec<LogEntry>), StepError> {
        let base = self.log.base_index();
        let Some(count) = base.0.checked_sub(prev_log_index.0).filter(|count| *count > 0) else {
            return Ok((prev_log_index, entries));
        };
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let at_base = entries.get(count - 1).map(|entry| entry.term);
        if at_base.is_some_and(|term| term != self.log.base_term()) {
            return Err(self.report_contradiction(base, from));
        }
        let left = entries.into_iter().skip(count).collect();
        Ok((base, left))
    }
}

/// Checks that a chunk contains data and lies within its snapshot. The snapshot must not be too
/// large, its term must not be above the leader's, and enough indexes must be left after it.
fn check_chunk(m: &InstallSnapshot) -> Result<(), StepError> {
    let end = m.offset.checked_add(m.data.length());
    let fits = m.data.length() > 0 && end.is_some_and(|end| end <= m.id.length);
    let in_range = m.id.term <= m.term && (Index(1)..=MAX_INDEX).contains(&m.id.index);
    if fits && in_range && m.id.length <= MAX_SNAPSHOT_BYTES {
        Ok(())
    } else {
        Err(StepError::Malformed)
    }
}
