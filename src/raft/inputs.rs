//! All functions that change the state of [`Raft`] from outside of the algorithm.

use bytes::Bytes;

use crate::ids::{ClusterId, Index, NodeId, NodeInstance, Term, Time, WriteNumber};
use crate::membership::Membership;
use crate::rng::Generators;

use super::environment::Environment;
use super::event::RaftEvent;
use super::leader::Leader;
use super::message::{Heartbeat, InstallSnapshot, RaftMessage, ReadIndex, TimeoutNow};
use super::snapshot::{Snapshot, SnapshotMeta};
use super::snapshot_transfer::SnapshotReceiver;
use super::trace::{RaftTrace, TraceLevel};
use super::types::{InternalEntry, LogEntry, Payload};
use super::write_tracker::WriteRequest;
use super::{Raft, StepError};

/// The work for the disk at the end of a batch of inputs.
#[derive(Debug)]
pub struct RaftReady {
    pub write: Option<WriteRequest>,
    /// A complete snapshot from the leader that is not decoded yet. It is never returned together
    /// with a write, because the content of a write is taken from the current log.
    pub assembled: Option<(SnapshotMeta, Bytes)>,
}

/// The main loop: inputs, and then the output.
impl Raft {
    /// Processes a Raft message from a member. An error is the reason why the content of the
    /// message was ignored. This node may still have adopted its term.
    pub fn step(
        &mut self,
        instance: NodeInstance,
        message: RaftMessage,
        now: Time,
    ) -> Result<(), StepError> {
        let from = instance.node_id;
        self.check_incoming(from, &message);
        match message {
            RaftMessage::PreVote(m) => self.on_pre_vote(from, m, now),
            RaftMessage::PreVoteReply(m) => self.on_pre_vote_reply(from, m, now),
            RaftMessage::RequestVote(m) => self.on_request_vote(from, m, now),
            RaftMessage::RequestVoteReply(m) => self.on_request_vote_reply(from, m, now),
            RaftMessage::AppendEntries(m) => return self.on_append_entries(from, m, now),
            RaftMessage::AppendEntriesReply(m) => {
                return self.on_append_entries_reply(from, m, now);
            }
            RaftMessage::Heartbeat(m) => return self.on_heartbeat(from, m, now),
            RaftMessage::HeartbeatReply(m) => return self.on_heartbeat_reply(from, m, now),
            RaftMessage::CommitNotice(m) => return self.on_commit_notice(from, m, now),
            RaftMessage::ReadIndex(m) => return self.on_read_index(instance, m),
            // The reply may come from a leader that was deposed since. The index is still valid,
            // because this leader was confirmed after the request.
            RaftMessage::ReadIndexReply(m) => self.answer_read(None, m.id, m.index),
            RaftMessage::InstallSnapshot(m) => return self.on_install_snapshot(from, m, now),
            RaftMessage::InstallSnapshotReply(m) => {
                return self.on_install_snapshot_reply(from, m, now);
            }
            RaftMessage::TimeoutNow(m) => self.on_timeout_now(from, m, now),
        }
        Ok(())
    }

    /// Processes all timeouts that have expired.
    pub fn tick(&mut self, now: Time) {
        self.tick_leader(now);
        self.tick_election(now);
    }

    /// Records that a write and all previous ones are complete.
    pub fn written(&mut self, number: WriteNumber, now: Time) {
        let vote_issued_at = self.writes.hard_waits_since();
        self.writes.complete(number, now);
        if vote_issued_at.is_some_and(|at| at < now) {
            self.on_vote_written(now);
        }
        self.count_own_vote(now);
        self.advance_commit();
    }

    /// Records that the state machine has applied the log up to `index`. This makes room for new
    /// entries.
    pub fn applied(&mut self, index: Index) {
        self.unapplied.advance(&self.log, index);
    }

    /// Ends a batch of inputs. Emits the messages that wait for this, such as appends and
    /// acknowledgements, and returns the work for the disk.
    pub fn ready(&mut self, now: Time) -> RaftReady {
        self.flush_leader(now);
        self.flush_follower();
        self.log.free_compacted_step(now);
        let write = self.next_write(now);
        let assembled = self.snapshots.assembled.take_if(|_| write.is_none());
        self.check();
        RaftReady { write, assembled }
    }

    /// Returns the next write, or `None` if nothing has changed since the last one. A node
    /// without a disk calls this before `ready`, to complete its writes in the same batch.
    pub fn next_write(&mut self, now: Time) -> Option<WriteRequest> {
        self.writes.issue(self.log.last_index(), now)
    }

    /// Returns the next event. All events must be processed after each step.
    pub fn next_event(&mut self) -> Option<RaftEvent> {
        self.events.pop_front()
    }
}

/// Proposals and reads.
impl Raft {
    /// Appends an entry to the log and returns its index. The next `ready` sends it to the
    /// followers. Fails if this node is not the leader.
    pub fn propose(&mut self, payload: Payload) -> Result<Index, StepError> {
        let has_members = matches!(payload, Payload::Internal(InternalEntry::Members(_)));
        assert!(!has_members, "members change by `append_members`");
        if !self.leads() {
            return Err(StepError::NotLeader);
        }
        Ok(self.append_own(payload))
    }

    /// Requests an index for a linearizable read. The result is a `ReadState` with this `id`. Each
    /// `id` must be used only once per start of the node.
    ///
    /// Returns false if no leader is known, if the leader cannot be reached, or if this node is the
    /// leader and too many reads are pending. A request may remain unanswered if the leader changes
    /// or a message is lost.
    pub fn read(&mut self, id: u64) -> bool {
        if let Some(leader) = self.role.as_leader_mut() {
            return leader.reads.push(None, id).is_ok();
        }
        match self.leader() {
            Some(leader) => self.send(leader, RaftMessage::ReadIndex(ReadIndex { id })),
            None => false,
        }
    }
}

/// Snapshots.
impl Raft {
    /// Makes a snapshot that this node has written the latest one. Returns false if the current one
    /// is at least as good.
    pub fn add_snapshot(&mut self, snapshot: Snapshot) -> bool {
        let index = snapshot.id.index;
        assert!(index <= self.applicable(), "a snapshot at {index} contains unapplied entries");
        if !self.snapshots.is_improved_by(&snapshot) {
            return false;
        }
        let term = self.log.term_at(index);
        assert!(term == Some(snapshot.id.term), "{:?} ends at an entry of {term:?}", snapshot.id);
        let members_index = self.membership.at(index).map(|(since, _)| *since);
        let has_members = members_index == Some(snapshot.members_index);
        assert!(has_members, "the snapshot at {index} lacks the members of {members_index:?}");
        // A snapshot contains only applied entries.
        self.applied(index);
        self.snapshots.set_latest(snapshot);
        self.membership.covered(index);
        self.trace(TraceLevel::Changes, || RaftTrace::Compacted(index));
        true
    }

    /// Removes the entries up to `index` (Raft §7). The latest snapshot must cover them.
    pub fn compact_to(&mut self, index: Index) {
        let covered = self.snapshots.latest_index();
        assert!(index <= covered, "compacts up to {index}, but the snapshot ends at {covered}");
        self.log.compact_to(index);
        let base = self.log.base_index();
        if let Some(leader) = self.role.as_leader_mut() {
            leader.progress.values_mut().for_each(|progress| progress.on_compacted(base));
        }
    }

    /// Replaces the log by a snapshot that was received and decoded (Raft Figure 13). The entries
    /// in it are committed, but they are neither acknowledged nor applied before the snapshot is
    /// durable.
    pub fn install(&mut self, snapshot: Snapshot) -> Result<(), StepError> {
        if snapshot.id.term > self.hard_state.term {
            return Err(StepError::Malformed);
        }
        if Some(snapshot.members.cluster) != self.hard_state.cluster {
            return Err(StepError::ForeignCluster);
        }
        if !snapshot.is_complete {
            return Err(StepError::Malformed);
        }
        // The entries may have arrived while the snapshot was decoded, together with later ones
        // that this node has acknowledged. These must not be removed.
        if self.holds(snapshot.id) {
            self.verify_up_to(snapshot.id.index);
            return Ok(());
        }
        if self.leads() {
            return Err(StepError::Malformed);
        }
        self.replace_log(snapshot);
        Ok(())
    }

    /// Returns the snapshot that the leader is sending. The caller can replace it, to continue a
    /// transfer after a restart, or to end one that failed.
    pub fn incoming_snapshot(&mut self) -> &mut Option<SnapshotReceiver> {
        &mut self.snapshots.incoming
    }

    /// Sends a chunk that `RaftEvent::ChunkNeeded` has requested. Its transfer must still be in
    /// progress, and the snapshot must cover only committed entries.
    pub fn provide_chunk(&mut self, follower: NodeId, chunk: InstallSnapshot) {
        let sent = self.progress_mut(follower).and_then(|progress| Some(progress.sender()?.id()));
        assert!(sent == Some(chunk.id), "{follower} receives {sent:?}, not {:?}", chunk.id);
        self.send(follower, RaftMessage::InstallSnapshot(chunk));
    }

    /// Stops all transfers of a snapshot that cannot be read. The members wait for another one.
    /// Returns whether this node needs a new snapshot from now on.
    pub fn on_unreadable_snapshot(&mut self, id: SnapshotMeta) -> bool {
        let needs_snapshot = self.snapshots.on_unreadable(id);
        if let Some(leader) = self.role.as_leader_mut() {
            leader.abort_transfers(id);
            self.recover_commit_index();
        }
        needs_snapshot
    }
}

/// Decisions about members and leadership. A membership is in force as soon as it is in the log
/// (Raft §6, thesis §4).
impl Raft {
    /// Joins a cluster. If the bootstrap record is known, the log starts with it.
    pub fn join_cluster(&mut self, cluster: ClusterId, record: Option<Membership>) {
        assert!(cluster.0 != 0, "the cluster id 0 means that a node is uninitialized");
        if self.hard_state.cluster.is_none() {
            self.hard_state.cluster = Some(cluster);
            self.writes.hard_changed();
        }
        assert!(self.hard_state.cluster == Some(cluster), "a node never joins another cluster");
        if let Some(record) = record {
            assert!(self.log.is_empty(), "the bootstrap record must be the first entry");
            assert!(record.cluster == cluster, "the bootstrap record of another cluster");
            assert!(record.names(self.me.node_id), "the bootstrap record lacks this node");
            let payload = Payload::Internal(InternalEntry::Members(Box::new(record)));
            self.append_to_log(LogEntry { term: Term(0), payload });
        }
    }

    /// Appends a new membership.
    pub fn append_members(&mut self, next: Membership, now: Time) -> Index {
        assert!(self.may_change_members(), "the previous change of the members is not committed");
        if let Some(current) = self.membership.current() {
            // Then any two majorities overlap (thesis §4.1).
            let changed = next.voters_changed(current);
            assert!(changed <= 1, "{changed} voters change in one entry");
            assert!(next.cluster == current.cluster, "a membership of another cluster");
        }
        let index = self.append_any_members(next, now);
        // If the new membership has fewer voters, it may commit entries and confirm reads.
        self.advance_commit();
        self.confirm_reads();
        index
    }

    /// Starts a pre-vote without waiting for the election timeout.
    pub fn campaign(&mut self, now: Time) {
        self.become_pre_candidate(now);
    }

    /// Sets a new random election timeout. Until it expires, a candidate repeats its requests.
    pub fn reset_election_timer(&mut self, now: Time) {
        self.election_timer.reset(self.config.election_timeout_us, &mut self.random.local, now);
        self.election_timer.repeats_requests_at = now.plus(self.config.heartbeat_us);
    }

    /// Becomes a follower without a known leader, in the current term.
    pub fn step_down(&mut self, why: &str, now: Time) {
        self.become_follower(self.hard_state.term, None, now, why);
    }

    /// Asks a node to start an election immediately (thesis §3.10).
    pub fn ask_to_lead(&mut self, to: NodeId) {
        assert!(self.leads() && to != self.me.node_id, "only a leader can ask, and only others");
        self.trace_step(|| format!("asks {to} to start an election"));
        let term = self.hard_state.term;
        self.send(to, RaftMessage::TimeoutNow(TimeoutNow { term }));
    }

    /// Sends a heartbeat to these members. Returns its `seq`: only replies to it or to later
    /// messages confirm this round.
    pub fn send_heartbeats(&mut self, members: &[NodeId], now: Time) -> u64 {
        let (term, leader_commit) = (self.hard_state.term, self.commit_index);
        let quorum_age_us = self.quorum_at(now).map_or(0, |at| now.since(at));
        let is_large = self.largest_snapshot().is_large();
        let keep_from = if is_large { self.log.base_index().next() } else { Index(0) };
        let Some(leader) = self.role.as_leader_mut() else { return 0 };
        leader.begin_round(self.config.heartbeat_us / 8, now);
        let seq = leader.next_seq();
        for member in members {
            // A member that the leader does not hear is disconnected, although it hears the leader.
            let progress = self.leader_state().and_then(|leader| leader.progress.get(member));
            let silence_us = progress.map_or(0, |progress| now.since(progress.contact_at));
            let quorum_age_us = quorum_age_us.max(silence_us);
            let heartbeat = Heartbeat { term, seq, leader_commit, quorum_age_us, keep_from };
            self.send(*member, RaftMessage::Heartbeat(heartbeat));
        }
        seq
    }
}

/// Components that the caller may change.
impl Raft {
    /// Returns the data of the leader's role, or `None` if this node is not the leader.
    pub fn leader_state_mut(&mut self) -> Option<&mut Leader> {
        self.role.as_leader_mut()
    }

    /// Returns the values that the caller keeps up to date.
    pub fn environment_mut(&mut self) -> &mut Environment {
        &mut self.environment
    }

    /// Returns the random number generators of this node.
    pub fn random(&mut self) -> &mut Generators {
        &mut self.random
    }
}
