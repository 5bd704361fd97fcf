//! The functions with which the caller carries out its decisions about snapshots, members and the
//! leadership. The paper describes most of these steps, but leaves open when to take them.

use crate::types::ids::{ClusterId, Index, NodeId, Term, Time};
use crate::types::rng::Generators;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::environment::Environment;
use super::event::HeartbeatPurpose;
use super::leader::Leader;
use super::message::{RaftMessage, TimeoutNow};
use super::snapshot_state::SnapshotState;
use super::snapshot_transfer::SnapshotSender;
use super::trace::{RaftTrace, TraceLevel};
use super::{Raft, StepError};
use crate::types::log_entry::{LogEntry, Payload};

/// Snapshots.
impl Raft {
    /// Records a snapshot that this node has written. It must not be older than the latest one.
    pub fn add_snapshot(&mut self, snapshot: Snapshot) {
        let index = snapshot.id.index;
        assert!(index <= self.applicable(), "a snapshot at {index} contains unapplied entries");
        let term = self.log.term_at(index);
        assert!(term == Some(snapshot.id.term), "{:?} ends at an entry of {term:?}", snapshot.id);
        let members_index = self.confs.at(index).map(|(since, _)| *since);
        let has_members = members_index == Some(snapshot.members_index);
        assert!(has_members, "the snapshot at {index} lacks the members of {members_index:?}");
        // A snapshot contains only applied entries.
        self.applied(index);
        self.snapshots.set_latest(snapshot);
        self.confs.covered(index);
        self.trace(TraceLevel::Changes, || RaftTrace::Compacted(index));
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
    /// durable. The snapshot must be complete, and must belong to the cluster of this node.
    pub fn install(&mut self, snapshot: Snapshot) -> Result<(), StepError> {
        assert!(snapshot.is_complete, "installs the incomplete snapshot {:?}", snapshot.id);
        if snapshot.id.term > self.hard_state.term {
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

    /// Starts a transfer after `RaftEvent::SnapshotNeeded`. The log must continue the snapshot.
    pub fn send_snapshot(&mut self, follower: NodeId, sender: SnapshotSender, now: Time) {
        let SnapshotMeta { index, term, .. } = sender.id();
        assert!(
            self.log.term_at(index) == Some(term),
            "the log lacks the end of {:?}",
            sender.id()
        );
        self.progress_mut(follower).expect("a follower").become_snapshot(sender);
        self.trace_step(|| {
            format!("sends {follower} the snapshot at {index}, because it needs compacted entries")
        });
        self.send_chunks(now);
    }
}

/// Decisions about members and leadership.
impl Raft {
    /// Joins a cluster. If the bootstrap record is known, the log starts with it.
    pub fn join_cluster(&mut self, cluster: ClusterId, record: Option<Payload>) {
        assert!(cluster.0 != 0, "the cluster id 0 means that a node is uninitialized");
        if self.hard_state.cluster.is_none() {
            self.hard_state.cluster = Some(cluster);
            self.writes.hard_changed();
        }
        assert!(self.hard_state.cluster == Some(cluster), "a node never joins another cluster");
        if let Some(record) = record {
            assert!(self.log.is_empty(), "the bootstrap record must be the first entry");
            let is_member = record.conf_state().is_some_and(|conf| conf.is_member(self.me.node_id));
            assert!(is_member, "the bootstrap record lacks this node");
            self.append_to_log(LogEntry { term: Term(0), payload: record });
        }
    }

    /// Raises the commit index of this leader to an entry of an earlier term. The caller must know
    /// that this entry is committed.
    pub fn restore_commit_index(&mut self, index: Index) {
        let is_earlier = self.role.as_leader().is_some_and(|leader| index < leader.term_start);
        assert!(is_earlier, "entry {index} is not from a term before that of this leader");
        self.commit_to(index);
    }

    /// Starts a pre-vote without waiting for the election timeout.
    pub fn campaign(&mut self, now: Time) {
        self.become_pre_candidate(now);
    }

    /// Sets a new random election timeout. Until it expires, a candidate repeats its requests.
    pub fn reset_election_timer(&mut self, now: Time) {
        // The caller can restore the configured timeouts only after the step that finds a leader.
        let leaderless = self.environment.leaderless_timeout_us.filter(|_| self.leader().is_none());
        let timeout_us = leaderless.unwrap_or(self.config.election_timeout_us);
        self.election_timer.reset(timeout_us, &mut self.random.local, now);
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
        self.begin_heartbeat_round(members.to_vec(), HeartbeatPurpose::Requested, now)
    }
}

/// Components that the caller may change.
impl Raft {
    /// Returns the data of the leader's role, or `None` if this node is not the leader.
    pub fn leader_state_mut(&mut self) -> Option<&mut Leader> {
        self.role.as_leader_mut()
    }

    /// Returns the snapshots. The caller can replace the incoming one: to continue a transfer after
    /// a restart, or to end one that failed.
    pub fn snapshots_mut(&mut self) -> &mut SnapshotState {
        &mut self.snapshots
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
