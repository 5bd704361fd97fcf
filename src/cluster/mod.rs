//! One node without I/O: it connects the Raft algorithm with the membership and the liveness of the
//! cluster.
//!
//! ```text
//!   receive(message) ──► verifies the sender ──┬─► membership
//!                                              └─► raft.step ──► events ──┐
//!   tick, propose, read, written ─────────────────► raft ─────► events ──┤
//!                                                                         ▼
//!   flush ◄── outbox ◄── messages with addresses ◄── membership, liveness react to the events
//! ```
//!
//! The caller passes in all inputs that are available, then calls `flush` and processes the output
//! (`Ready`). So all commands that were proposed since the last flush are sent together. The caller
//! also calls `tick`, at the latest at the time that `deadline` returns.
//!
//! [`Raft`] never calls this module. It returns events in the order in which they happened, and
//! `process_events` handles them after each step, until there are none left. So a step is always
//! complete before other modules react to it.
//!
//! # Modules
//!
//! - `config` contains the settings, `view` the functions that read the state, and `environment` the
//!   inputs that describe the network and the program. `leader_duties` is the state of a leader,
//!   and `followers` its data about each follower.
//! - `raft_messages` shows the messages of the algorithm to the modules that extend it, and
//!   `heartbeats` adds their fields.
//! - `election_backoff` makes the timeouts longer if elections fail or replies are slow.
//! - `check_quorum` lets a leader without a majority step down, and `heartbeat_filter` reduces its
//!   heartbeats.
//! - `proposals` forwards and appends commands, within the limits of `backlog`.
//! - `snapshots` contains the inputs that concern snapshots. `log_retention` decides which entries
//!   to keep after a snapshot. `choose_snapshot` decides which snapshot a follower gets. If it has a
//!   `partial_snapshot` of another leader, `fetch_snapshot` provides the rest. `machine_index`
//!   handles state machines with their own storage, and `latest_snapshot` the snapshots that cannot
//!   be sent.
//! - `hello` verifies other nodes, and `bootstrap` creates or joins the cluster. `log_summary`
//!   describes the end and the members of a log.
//! - `membership_changes` and `removal` carry out what `membership` decides. `memberships` finds
//!   the names and addresses of the members in the log.
//! - `handover` lets another voter lead, for example because `stalls` has detected that the disk or
//!   the state machine hangs. `stop` ends the work of a node.
//! - `failure_detection` connects the leader to the failure detector in `liveness`.
//! - `disputes` verifies reported safety violations, and `lost_entries` replaces members whose
//!   disks were reset.
//! - `splits` detects that nodes which belong together are in different clusters. `machines`
//!   decides what nodes with and without a state machine may do together.
//! - `versions` raises the versions of the cluster after a rolling upgrade, and stops a node that
//!   does not support them.
//! - `message` defines the messages. `outbox` sends them when the state that they depend on is
//!   durable. `ready` defines the output, and `trace` the events for the log of the program.
//! - `input_error` contains the reasons why an input is rejected. `invariants` asserts what an
//!   input must never change.
//! - `warnings` reports problems that a person has to solve, and `failure` contains the reasons why
//!   a node stops.

pub mod backlog;
pub mod detector;
pub mod members;
pub mod peers;
pub mod ready;
pub mod trace;
pub mod wire;

mod bootstrap;
mod choose_snapshot;
mod config;
mod disputes;
mod environment;
mod failure;
mod failure_detection;
mod fetch_snapshot;
mod followers;
mod handover;
mod hello;
mod input_error;
mod leader_duties;
mod log_summary;
mod lost_entries;
mod machine_index;
mod machines;
mod membership_changes;
mod memberships;
#[cfg(test)]
mod mutations;
mod partial_snapshot;
mod proposals;
mod raft_messages;
mod removal;
mod snapshots;
mod splits;
mod stalls;
mod stop;
#[cfg(test)]
mod tests;
mod versions;
mod view;
mod warnings;

use ::core::net::SocketAddr;

use crate::cluster::peers::{BootstrapStatus, Peer, PeerTable, fingerprint};
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::event::RaftEvent;
use crate::raft::message::RaftMessage;
use crate::raft::write_tracker::WriteRequest;
use crate::raft::{PersistedState, Raft, RaftReady, StateBefore, StepError, WriteBatch};
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Time, WriteNumber};
use crate::types::liveness::LivenessTracker;
use crate::types::membership::Membership;
use crate::types::rng::{Generators, Seed};

use self::backlog::Backlog;
use self::disputes::Disputes;
use self::fetch_snapshot::SnapshotInTransit;
use self::leader_duties::LeaderDuties;
use self::memberships::Memberships;
use self::ready::Ready;
use self::removal::Removal;
use self::splits::Splits;
use self::stalls::StallDetector;
use self::trace::{TraceEvent, TraceLevel};
use self::warnings::ReportedProblems;
use self::wire::outbox::Outbox;

pub use self::config::ClusterConfig;
pub use self::failure::{Failure, ObsoleteLog};
pub use self::input_error::InputError;
pub use self::log_summary::summarize_lost_log;
pub use self::memberships::stored_members;
pub use self::snapshots::StoredPart;

/// Time without contact after which a peer may have moved to another address, as a multiple of the
/// longest election timeout.
const MOVED_AFTER_TIMEOUTS: u64 = 10;
/// The term in a message may be at most this much higher than that of this node. The limit is more
/// than the number of elections in 20 years. Without it, a single forged message could use up all
/// terms.
const MAX_TERM_GAP: u64 = 1 << 32;

/// The protocol state of one node.
///
/// Dereferences to its [`Raft`] state, for read access only. So all inputs of the algorithm pass
/// through this module.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Cluster {
    config: ClusterConfig,
    /// The fingerprint of the voters in the config file.
    voters_in_file: u64,
    raft: Raft,
    peers: PeerTable,
    /// The latest membership, for comparison with the next. A snapshot can replace its entry.
    last_members: Option<Membership>,
    liveness: LivenessTracker,
    /// `None` if this node is not the leader.
    duties: Option<LeaderDuties>,
    backlog: Backlog,
    in_transit: Option<SnapshotInTransit>,
    /// Size of the received snapshot parts that wait for the disk, in bytes. A part stays in memory
    /// even if its transfer has ended, so this includes parts of earlier snapshots.
    unstored_bytes: usize,
    /// The last entry that the user's state machine had applied before this start. This entry is
    /// committed.
    machine_index: Index,
    /// The last index of the log when the node started. A truncation lowers it.
    recovered_index: Index,
    stalls: StallDetector,
    removal: Removal,
    disputes: Disputes,
    splits: Splits,
    failure: Option<Failure>,
    reported: ReportedProblems,
    outbox: Outbox,
    /// Only for the assertion that `process_events` is not called recursively.
    is_processing_events: bool,
}

/// The sender of a message, according to the peer table.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    /// The position of the peer whose verified instance has the sender's node id.
    position: Option<usize>,
    /// The address of the sender. `None` unless the sender is verified, belongs to this node's
    /// cluster, and has addressed this node instance. Fragments are stored only if there is an
    /// address. An uninitialized node sends the cluster id 0, and accepts any cluster id.
    pub address: Option<SocketAddr>,
}

impl Cluster {
    /// Creates a node with its persistent state. It does nothing before the first `tick`.
    pub fn new(
        config: ClusterConfig,
        persisted: PersistedState,
        boot_id: BootId,
        seed: Seed,
        now: Time,
    ) -> Cluster {
        let moved_after = config.raft.election_timeout_us.1 * MOVED_AFTER_TIMEOUTS;
        let peers = PeerTable::new(
            &config.own.name,
            config.others.clone(),
            moved_after,
            config.append_bytes,
            now,
        );
        let me = NodeInstance { node_id: persisted.node_id, boot_id };
        let generators = Generators::new(seed);
        let raft = Raft::new(config.raft.clone(), me, persisted, generators, now);
        let mut protocol = Cluster {
            backlog: Backlog::new(config.unapplied, &raft),
            recovered_index: raft.log().last_index(),
            last_members: Memberships::of(&raft).current().cloned(),
            splits: Splits::new(config.raft.election_timeout_us.1),
            voters_in_file: fingerprint(config.others.iter().chain([&config.own])),
            raft,
            config,
            peers,
            liveness: LivenessTracker::default(),
            duties: None,
            in_transit: None,
            unstored_bytes: 0,
            machine_index: Index(0),
            stalls: StallDetector::new(now),
            removal: Removal::default(),
            disputes: Disputes::default(),
            failure: None,
            reported: ReportedProblems::new(now),
            outbox: Outbox::default(),
            is_processing_events: false,
        };
        if let Some(members) = &protocol.last_members {
            protocol.peers.members_changed(None, members);
        } else if let Some(lost) = protocol.config.lost_log.clone() {
            // No node has the id 0, so the log of each verified peer replaces this one.
            protocol.peers.set_newer_log(NodeId(0), lost);
        }
        protocol.keep_recovered_snapshot(now);
        protocol.update_peers();
        protocol.restore_liveness();
        protocol.check_committed_versions();
        protocol
    }

    /// Finds the sender of a message in the peer table. The result is valid until the next input.
    #[inline]
    pub fn find_sender(&self, cluster: ClusterId, from: NodeInstance, to: NodeInstance) -> Sender {
        let position = self.peers.verified_position(from.node_id);
        let is_valid = |peer: &&Peer| {
            let is_own_cluster = match cluster.0 {
                0 => peer.is_uninitialized,
                _ => self.raft.hard_state().cluster.is_none_or(|own| own == cluster),
            };
            to == self.raft.me() && is_own_cluster && peer.verified == Some(from)
        };
        let peer = position.map(|position| &self.peers()[position]).filter(is_valid);
        Sender { position, address: peer.and_then(|peer| peer.address) }
    }

    /// Like `receive_from`, for a message whose sender has not been looked up yet.
    #[cfg(test)]
    pub fn receive(&mut self, envelope: Envelope, now: Time) -> Result<(), InputError> {
        let sender = self.find_sender(envelope.cluster, envelope.from, envelope.to);
        self.receive_from(sender, envelope, now)
    }

    /// Processes a message. An error is the reason why the content of the message was ignored. This
    /// node may still have adopted the term of the message, or challenge an unknown sender.
    pub fn receive_from(
        &mut self,
        sender: Sender,
        envelope: Envelope,
        now: Time,
    ) -> Result<(), InputError> {
        if self.failure.is_some() {
            return Err(InputError::Failed);
        }
        self.process_events(now);
        let before = StateBefore::of(&self.raft);
        let result = self.route(sender, envelope, now);
        self.process_events(now);
        before.check(&self.raft);
        result
    }

    /// Verifies the sender of a message and passes the message on.
    fn route(&mut self, sender: Sender, envelope: Envelope, now: Time) -> Result<(), InputError> {
        if self.is_foreign(envelope.cluster)
            && let Some(members) = Memberships::of(&self.raft).current()
            && let Some(text) = self.splits.on_foreign_message(&envelope, members, &self.peers, now)
        {
            self.warn(text);
        }
        if !matches!(envelope.message, Message::Hello(_)) {
            self.verify(sender, &envelope, now)?;
        }
        if envelope.message.is_between_members() {
            self.admit(&envelope, now)?;
        }
        let Envelope { cluster, from, to, message } = envelope;
        match message {
            Message::Raft(m) => self.on_raft_message(from, m, now)?,
            Message::Propose(m) => self.on_propose(from.node_id, m)?,
            Message::FetchChunk(m) => self.on_fetch_chunk(from.node_id, m, now)?,
            Message::FetchChunkReply(m) => self.on_fetch_chunk_reply(from.node_id, m)?,
            Message::LogLost(m) => self.on_log_lost(from.node_id, m, now)?,
            Message::Hello(m) => self.on_hello(cluster, from, to, m, now)?,
            Message::Bootstrapped(m) => self.on_bootstrapped(cluster, m, now)?,
            Message::MembershipHint(m) => self.on_membership_hint(cluster, from.node_id, m)?,
            Message::NewerLog(m) => self.on_newer_log(cluster, from.node_id, m)?,
            Message::ConfChange(m) => self.on_conf_change(from, m, now)?,
            Message::ConfChangeReply(m) => self.outbox.ready.changes.push(m),
            Message::Removed(m) => self.on_removed(m, now),
            Message::Stopping => {
                if let Some(duties) = &mut self.duties {
                    duties.detector.on_stopping(from, now);
                }
            }
        }
        Ok(())
    }

    /// Checks that a verified instance of another node has sent the message to this instance.
    fn verify(&mut self, sender: Sender, envelope: &Envelope, now: Time) -> Result<(), InputError> {
        let (me, from, to) = (self.raft.me(), envelope.from, envelope.to);
        if to != me {
            // The sender does not know yet that this node has restarted.
            if to.node_id == me.node_id {
                self.peers.on_stale_boot_id(from, now);
                self.challenge_sender(from, now);
            }
            return Err(InputError::WrongInstance);
        }
        if !sender.position.is_some_and(|position| self.peers.heard(position, from, now)) {
            self.challenge_sender(from, now);
            return Err(InputError::NotVerified);
        }
        // A node that is to be added can be verified with a copy of this node's log.
        if from.node_id == me.node_id {
            return Err(InputError::UnknownSender);
        }
        Ok(())
    }

    /// Checks that a message comes from a member of this node's cluster, and has a plausible term.
    /// An uninitialized node joins the cluster of the sender.
    fn admit(&mut self, envelope: &Envelope, now: Time) -> Result<(), InputError> {
        let Envelope { cluster, from, message, .. } = envelope;
        // A pre-vote must not change any state, so it does not make an uninitialized node join the
        // cluster. The sender has sent the bootstrap record before it. A former member that had not
        // joined the cluster before its removal must not join it either.
        if self.raft.hard_state().cluster.is_none()
            && matches!(message, Message::Raft(RaftMessage::PreVote(_)) | Message::Removed(_))
        {
            return Err(InputError::ForeignCluster);
        }
        let term = message.term();
        if term.is_some_and(|term| term.0.saturating_sub(self.raft.term().0) > MAX_TERM_GAP) {
            return Err(StepError::Malformed.into());
        }
        self.check_cluster(*cluster, now)?;
        assert!(self.raft.hard_state().cluster == Some(*cluster), "a message of another cluster");
        self.check_member(*from, message)?;
        self.trace(TraceLevel::Messages, || TraceEvent::Message(format!("got {message:?}")));
        Ok(())
    }

    /// Lets all modules react to what has happened in the Raft algorithm.
    fn process_events(&mut self, now: Time) {
        assert!(!self.is_processing_events, "process_events was called recursively");
        self.is_processing_events = true;
        self.update_removal();
        loop {
            while let Some(event) = self.raft.next_event() {
                self.on_event(event, now);
            }
            // The detector assumes that all liveness entries up to the commit index are in the
            // liveness table, so it must not run before all commits are processed. Otherwise it
            // would propose the same change again.
            match &mut self.duties {
                Some(duties) if duties.is_tick_due => duties.is_tick_due = false,
                _ => break,
            }
            self.drive_leadership_transfer(now);
            self.tick_detector(now);
        }
        self.is_processing_events = false;
    }

    fn on_event(&mut self, event: RaftEvent, now: Time) {
        match event {
            RaftEvent::Message { to, message, write } => {
                self.send_raft_message(write, to, message, now);
            }
            RaftEvent::ReadConfirmed(read) => self.outbox.ready.reads.push(read),
            RaftEvent::Trace { term, role, trace } => self.on_raft_trace(term, role, trace),
            RaftEvent::PreVoteStarted => {
                // The voters must know the cluster before they vote. Then a majority of them can
                // continue even if this node loses its log afterwards.
                self.send_bootstrap_record_to_all();
            }
            RaftEvent::SlowReplies { reply_time_us } => self.report_slow_replies(reply_time_us),
            RaftEvent::BecameLeader { previous_leader, is_transfer } => {
                self.on_became_leader(previous_leader, is_transfer, now);
            }
            RaftEvent::SteppedDown => self.on_stepped_down(),
            RaftEvent::HeartbeatsSent => {
                self.search_sources(now);
                self.renew_slow_transfers(now);
                self.hand_over_if_stalled(now);
                self.notify_removed();
                self.replace_lost_logs(now);
                self.drive_membership(now);
                self.raise_versions(now);
                self.report_silent_members(now);
            }
            RaftEvent::LeaderTicked => {
                if let Some(duties) = &mut self.duties {
                    duties.is_tick_due = true;
                }
            }
            RaftEvent::FollowerReplied => {
                self.drive_leadership_transfer(now);
                if let Some(duties) = &mut self.duties {
                    duties.detector.on_reply(now);
                }
            }
            RaftEvent::ConfChanged(conf) => self.on_membership_changed(conf, now),
            RaftEvent::Truncated(from) => {
                self.recovered_index = self.recovered_index.min(from.previous());
                let lowest = &mut self.outbox.ready.truncated;
                *lowest = Some(lowest.map_or(from, |lowest| lowest.min(from)));
            }
            RaftEvent::Committed { before, index, is_conf_new } => {
                self.commit_liveness(before, index, now);
                if is_conf_new {
                    self.check_committed_versions();
                    self.on_members_committed();
                    self.trace_removal();
                }
                self.step_down_without_vote(now);
                self.drive_membership(now);
            }
            RaftEvent::SnapshotNeeded(follower) => self.on_snapshot_needed(follower, now),
            RaftEvent::ChunkNeeded(chunk) => self.fetch_chunk(chunk),
            RaftEvent::SnapshotInstalled => {
                self.restore_liveness();
                self.check_committed_versions();
                self.trace_removal();
            }
            RaftEvent::ViolationReported { violation, leaders } => {
                self.on_violation(violation, &leaders, now);
            }
            RaftEvent::TermsExhausted => self.fail(Failure::TermsExhausted),
        }
    }

    /// Records that a write and all previous ones are complete.
    pub fn written(&mut self, number: WriteNumber, now: Time) {
        self.process_events(now);
        self.raft.written(number, now);
        self.stalls.disk_load.on_completed(number, now);
        self.report_disk_stall(now);
        // The messages that waited for this write are sent before new ones.
        self.outbox.on_written(|write| self.raft.writes().is_completed(write));
        self.process_events(now);
    }

    /// Processes all timeouts that have expired.
    pub fn tick(&mut self, now: Time) {
        if self.failure.is_some() {
            return;
        }
        self.process_events(now);
        let before = StateBefore::of(&self.raft);
        self.update_stalls(now);
        self.report_disk_stall(now);
        self.raft.tick(now);
        self.process_events(now);
        self.tick_peers(now);
        self.process_events(now);
        before.check(&self.raft);
    }

    /// Handles the timeouts that concern the other nodes: challenges, host names, the bootstrap,
    /// changes of the membership and warnings.
    fn tick_peers(&mut self, now: Time) {
        self.try_bootstrap(now);
        let is_uninitialized = self.raft.hard_state().cluster.is_none();
        if is_uninitialized && matches!(self.bootstrap_status(now), BootstrapStatus::Without(_)) {
            self.peers.begin_round(&mut self.raft.random().local, now);
        }
        let leads = self.raft.leads();
        self.peers.update_unlisted(Memberships::of(&self.raft).current().filter(|_| leads));
        self.drive_membership(now);
        self.process_events(now);
        let policy = self.challenge_policy();
        self.challenge_peers(policy, now);
        self.outbox.ready.lookups.extend(self.peers.lookups_due(policy, now));
        self.report_lost_voters(now);
        if is_uninitialized {
            self.report_bootstrap_wait(now);
            self.check_awaited_versions();
        } else {
            self.forget_newer_log();
            self.report_quorum_loss();
            self.report_missing_majority(now);
            self.report_config_drift(now);
            self.leave_hopeless_cluster();
        }
    }

    /// Returns when to call `tick` next if there is no other input.
    pub fn deadline(&self) -> Time {
        if self.failure.is_some() {
            return Time(u64::MAX);
        }
        let report_at = match self.raft.hard_state().cluster {
            None => Some(self.reported.next_wait_log_at),
            Some(_) => self.reported.config_check_at,
        };
        let heartbeat_us = self.config.raft.heartbeat_us;
        let duties = self.duties.as_ref();
        let conf_change_at = duties.and_then(|duties| duties.conf_changes.deadline(heartbeat_us));
        let assess_at = duties.map(|duties| duties.detector.deadline());
        let challenge_at = self.peers.deadline(self.challenge_policy());
        [self.raft_deadline(), report_at, conf_change_at, assess_at, challenge_at]
            .into_iter()
            .flatten()
            .fold(Time(u64::MAX), Time::min)
    }

    /// Returns the next timeout of the algorithm, of a resignation or of the disk.
    fn raft_deadline(&self) -> Option<Time> {
        let deadlines =
            [self.raft.deadline(), self.resignation_deadline(), self.disk_stall_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Stores all output since the last flush in `ready`, and drops the previous content of
    /// `ready`.
    pub fn flush(&mut self, now: Time, ready: &mut Ready) {
        self.process_events(now);
        if self.failure.is_none() {
            if let Some(duties) = &mut self.duties {
                duties.needs_complete_snapshot = false;
            }
            let RaftReady { write, assembled } = self.raft.ready(now);
            if let Some(write) = write {
                self.stalls.disk_load.on_issued(write, now);
            }
            (self.outbox.ready.write, self.outbox.ready.assembled) = (write, assembled);
            self.process_events(now);
            self.release_unused_snapshot(now);
        } else {
            self.outbox.drop_messages();
        }
        self.outbox.take(ready);
        assert!(
            self.duties.is_some() == self.raft.leads(),
            "only a leader has the duties of a leader"
        );
        let awaited = self.outbox.awaiting_write.front().map(|(write, _)| *write);
        let is_late = awaited.is_some_and(|write| self.raft.writes().is_completed(write));
        assert!(!is_late, "a message still waits for {awaited:?}, which is complete");
    }

    /// Like `flush`, for a node that keeps its log only in memory. All writes complete immediately,
    /// so the output includes the messages that depend on them. Returns the first index of the log
    /// that has changed.
    pub fn flush_in_memory(&mut self, now: Time, ready: &mut Ready) -> Option<Index> {
        let mut first: Option<Index> = None;
        self.process_events(now);
        // If the node's own vote is a majority, it becomes the leader and has another entry to
        // write.
        while self.failure.is_none()
            && let Some(write) = self.raft.next_write(now)
        {
            self.written(write.number, now);
            first = first.into_iter().chain(write.from).min();
        }
        self.flush(now, ready);
        assert!(ready.write.is_none(), "all writes were complete before the flush");
        first
    }

    /// Returns the content of a write, taken from the current state.
    pub fn record(&self, write: &WriteRequest) -> WriteBatch {
        let entries = match write.from {
            Some(from) => self.raft.log().from(from).map(|(_, entry)| entry.clone()).collect(),
            None => Vec::new(),
        };
        let hard = write.hard.then(|| self.raft.hard_state().clone());
        let install = self.raft.snapshots().latest().filter(|_| write.install).cloned();
        assert!(install.is_some() == write.install, "no snapshot has replaced the log");
        let base = self.raft.log().base_index();
        assert!(write.from.is_none_or(|from| from > base), "{write:?} needs entries up to {base}");
        let is_base = install.as_ref().is_none_or(|snapshot| snapshot.id.index == base);
        assert!(is_base, "the installed snapshot does not end at {base}, where the log starts");
        WriteBatch { number: write.number, hard, from: write.from, entries, install }
    }

    /// Like [`Raft::read`], but returns false if this node has failed.
    pub fn read(&mut self, id: u64, now: Time) -> bool {
        let is_accepted = self.failure.is_none() && self.raft.read(id);
        self.process_events(now);
        is_accepted
    }

    /// Records that the state machine has applied the log up to `index`.
    pub fn applied(&mut self, index: Index) {
        if index > self.raft.last_applied() {
            self.backlog.on_applied(index);
            self.on_machine_progress();
        }
        self.raft.applied(index);
    }

    /// Stops this node and logs the reason.
    fn fail(&mut self, failure: Failure) {
        self.warn(failure.to_string());
        self.failure.get_or_insert(failure);
    }
}
