//! One node without I/O: it connects the Raft algorithm with the identity of the peers, the
//! members, the failure detector and the handovers, and defines the messages between nodes.
//!
//! May use: `types`, `raft`.
//!
//! ```text
//!   receive(message) ──► verifies the sender ──┬─► a topic
//!                                              └─► raft.step ──► events ──┐
//!   tick, propose, read, written ─────────────────► raft ─────► events ──┤
//!                                                                         ▼
//!   flush ◄── outbox ◄── messages with addresses ◄────────────────── topics react to the events
//! ```
//!
//! The caller passes in all inputs that are available, then calls `flush` and processes the output
//! (`Ready`). So all commands that were proposed since the last flush are sent together. The caller
//! also calls `tick`, at the latest at the time that `deadline` returns.
//!
//! [`Raft`] never calls this module. It returns events in the order in which they happened, and
//! `process_events` handles them after each step, until there are none left. So a step is always
//! complete before the topics react to it.
//!
//! # Topics
//!
//! [`Cluster`] routes inputs and events, and `view` reads its state. Each topic owns its state, its
//! decisions and its messages. It receives the shared `context`, and never the state of another
//! topic: it returns a value, which `Cluster` passes on.
//!
//! | topic | decides |
//! |---|---|
//! | `peers` | which node instance has sent a message, and at which address it is |
//! | `bootstrap` | when this node creates or joins a cluster |
//! | `members` | the changes of the membership and of the versions of the cluster |
//! | `joins` | which workers become learners by themselves, and when they are removed |
//! | `detector` | which members are up |
//! | `standing` | until when this node was certainly up |
//! | `proposals` | whether the log has room for a command |
//! | `snapshots` | which snapshot a follower gets |
//! | `stalls` | whether the disk or the state machine hangs |
//! | `succession` | when a leader starts a `handover`, and to which voter. It uses `priority` |
//! | `closed_ports` | which peers have probably ended, according to their hosts |
//! | `lost_log` | what happens to a follower that has lost entries, and whether a violation is real |
//! | `splits` | whether nodes that belong together are in different clusters, and which one serves |
//! | `machines` | what nodes with and without a state machine may do together |
//! | `diagnostics` | the warnings about elections and the config file |
//!
//! `wire` defines and encodes the messages, and holds them back until they may be sent.

mod bootstrap;
mod closed_ports;
mod config;
mod context;
pub mod detector;
pub mod diagnostics;
mod handover;
mod joins;
mod lost_log;
mod machines;
pub mod members;
pub mod peers;
mod priority;
pub mod proposals;
mod snapshots;
mod splits;
mod stalls;
mod standing;
mod succession;
#[cfg(any(test, feature = "sim"))]
pub mod testing;
mod view;
pub mod wire;

use ::core::net::SocketAddr;
use bytes::Bytes;

use crate::raft::environment::SendWindow;
use crate::raft::event::{RaftEvent, Recipient};
use crate::raft::message::RaftMessage;
use crate::raft::snapshot_transfer::SnapshotPart;
use crate::raft::{PersistedState, Raft, RaftReady, StateBefore, StepError};
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Time, WriteNumber};
use crate::types::liveness::LivenessChange;
use crate::types::log_entry::LogEntry;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::has_repairs;
use crate::types::rng::{Generators, Seed};
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use self::bootstrap::{
    Bootstrap, Join, confirm_majority, join_cluster, on_bootstrapped, on_datagram_of,
    send_bootstrap_record, send_bootstrap_record_to_all,
};
use self::closed_ports::{ClosedPorts, short_wait_us};
use self::context::Context;
use self::detector::{Detector, announce_stop, expected_heartbeat_us};
use self::diagnostics::Diagnostics;
use self::diagnostics::trace::{TraceEvent, TraceLevel};
use self::handover::Reason;
use self::joins::{Joins, end_application, may_return, notify_removed_worker, on_announcement};
use self::lost_log::LostLog;
use self::members::removal::Removal;
use self::members::versions::check_committed_versions;
use self::members::{Members, has_valid_members};
use self::peers::HelloOutcome;
use self::peers::former_members::{check_member, check_vote_request};
use self::peers::handshake::{
    Handshake, answer_hello, challenge_peers, challenge_policy, check_envelope, find_sender,
    update_unlisted, verify_sender,
};
use self::peers::hints::{explain_refusal, forget_newer_log, on_membership_hint, on_newer_log};
use self::proposals::Proposals;
use self::snapshots::{Snapshots, check_received, into_saved};
use self::splits::Splits;
use self::stalls::Stalls;
use self::standing::Standing;
use self::succession::Succession;
use self::wire::message::{ConfChangeRequest, Envelope, Hello, Message, Propose};
use self::wire::outbox::Ready;
use self::wire::state_message::StateMessage;

pub use self::config::{BacklogLimit, ClusterConfig, CommandDecoder};
pub use self::diagnostics::failure::{Failure, InputError, ObsoleteLog};
pub use self::peers::handshake::Sender;
pub use self::peers::hints::summarize_lost_log;
pub use self::splits::Service;

/// One node of a cluster, without I/O. All inputs of its [`Raft`] state pass through this type.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Cluster {
    cx: Context,
    handshake: Handshake,
    bootstrap: Bootstrap,
    members: Members,
    removal: Removal,
    joins: Joins,
    detector: Detector,
    standing: Standing,
    proposals: Proposals,
    snapshots: Snapshots,
    stalls: Stalls,
    succession: Succession,
    closed_ports: ClosedPorts,
    lost_log: LostLog,
    splits: Splits,
    diagnostics: Diagnostics,
    /// Only for the assertion that `process_events` is not called recursively.
    is_processing_events: bool,
}

/// The main loop.
impl Cluster {
    /// Creates a node with its persistent state. It does nothing before the first `tick`.
    pub fn new(
        config: ClusterConfig,
        persisted: PersistedState,
        boot_id: BootId,
        seed: Seed,
        now: Time,
    ) -> Cluster {
        let me = NodeInstance { node_id: persisted.node_id, boot_id };
        let raft = Raft::new(config.raft.clone(), me, persisted, Generators::new(seed), now);
        let mut cx = Context::new(config, raft, now);
        let mut cluster = Cluster {
            handshake: Handshake::default(),
            bootstrap: Bootstrap::new(now),
            members: Members::new(&cx),
            removal: Removal::default(),
            joins: Joins::default(),
            detector: Detector::default(),
            standing: Standing::default(),
            proposals: Proposals::new(&cx),
            snapshots: Snapshots::default(),
            stalls: Stalls::new(now),
            succession: Succession::default(),
            closed_ports: ClosedPorts::default(),
            lost_log: LostLog::default(),
            splits: Splits::new(&mut cx, now),
            diagnostics: Diagnostics::new(now),
            is_processing_events: false,
            cx,
        };
        cluster.restore_from_snapshot();
        // No other node can lead, so it would be useless to wait for the election timeout.
        let has_one_member = cluster.cx.members().is_some_and(|it| it.members.len() == 1);
        if has_one_member && cluster.cx.config.others.is_empty() {
            cluster.cx.raft.expire_election_timer(now);
        }
        cluster
    }

    /// Finds the sender of a message in the peer table. The result is valid until the next input.
    #[inline]
    pub fn find_sender(&self, cluster: ClusterId, from: NodeInstance, to: NodeInstance) -> Sender {
        find_sender(&self.cx, cluster, from, to)
    }

    /// Processes a message. An error is the reason why the content of the message was ignored. This
    /// node may still have adopted the term of the message, or challenge an unknown sender.
    pub fn receive_from(
        &mut self,
        sender: Sender,
        envelope: Envelope,
        now: Time,
    ) -> Result<(), InputError> {
        if self.cx.failure.is_some() {
            return Err(InputError::Failed);
        }
        self.process_events(now);
        let before = StateBefore::of(&self.cx.raft);
        let result = self.route(sender, envelope, now);
        self.process_events(now);
        before.check(&self.cx.raft);
        result
    }

    /// Records that a write and all previous ones are complete.
    pub fn written(&mut self, number: WriteNumber, now: Time) {
        self.process_events(now);
        self.cx.raft.written(number, now);
        self.stalls.on_written(&mut self.cx, number, now);
        // The messages that waited for this write are sent before new ones.
        self.cx.outbox.on_written(|write| self.cx.raft.writes().is_completed(write));
        self.process_events(now);
    }

    /// Processes all timeouts that have expired.
    pub fn tick(&mut self, now: Time) {
        if self.cx.failure.is_some() {
            return;
        }
        self.process_events(now);
        let before = StateBefore::of(&self.cx.raft);
        self.update_stalls(now);
        self.stalls.report_disk_stall(&mut self.cx, now);
        self.cx.raft.tick(now);
        self.process_events(now);
        self.tick_peers(now);
        let probe_at = self.closed_ports.deadline(&self.cx, expected_heartbeat_us(&self.cx));
        if probe_at.is_some_and(|at| at <= now) {
            self.closed_ports.probe_leader(&mut self.cx, now);
        }
        self.process_events(now);
        before.check(&self.cx.raft);
    }

    /// Returns when to call `tick` next if there is no other input.
    pub fn deadline(&self) -> Time {
        let cx = &self.cx;
        if cx.failure.is_some() {
            return Time(u64::MAX);
        }
        let report_at = match cx.raft.hard_state().cluster {
            None => Some(self.bootstrap.deadline(cx)),
            Some(_) => self.diagnostics.deadline(),
        };
        let deadlines = [
            cx.raft.deadline(),
            cx.handover.deadline(cx.config.raft.heartbeat_us),
            self.closed_ports.deadline(cx, expected_heartbeat_us(cx)),
            self.stalls.disk_stall_deadline(cx),
            report_at,
            self.members.deadline(),
            self.detector.deadline(),
            self.splits.deadline(),
            cx.peers.deadline(challenge_policy(cx, self.stalls.resumed_at())),
        ];
        deadlines.into_iter().flatten().fold(Time(u64::MAX), Time::min)
    }

    /// Stores all output since the last flush in `ready`, and drops the previous content of
    /// `ready`.
    pub fn flush(&mut self, now: Time, ready: &mut Ready) {
        self.process_events(now);
        if self.cx.failure.is_none() {
            self.snapshots.begin_flush();
            let RaftReady { write, assembled } = self.cx.raft.ready(now);
            if let Some(write) = write {
                self.stalls.on_write_issued(write, now);
            }
            (self.cx.outbox.ready.write, self.cx.outbox.ready.assembled) = (write, assembled);
            self.process_events(now);
        } else {
            self.cx.outbox.drop_messages();
        }
        self.cx.outbox.take(ready);
        assert!(
            self.detector.is_leading() == self.cx.raft.leads(),
            "a change of the role was missed"
        );
        let awaited = self.cx.outbox.awaiting_write.front().map(|(write, _)| *write);
        let is_late = awaited.is_some_and(|write| self.cx.raft.writes().is_completed(write));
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
        while self.cx.failure.is_none()
            && let Some(write) = self.cx.raft.next_write(now)
        {
            self.written(write.number, now);
            first = first.into_iter().chain(write.from).min();
        }
        self.flush(now, ready);
        assert!(ready.write.is_none(), "all writes were complete before the flush");
        first
    }

    /// Records the members that have differed or not reported in the comparison at `index`.
    pub fn on_compared(&mut self, index: Index, failed: Vec<String>) {
        self.members.on_compared(index, failed);
    }

    /// Records that the state machine has applied the log up to `index`.
    pub fn applied(&mut self, index: Index) {
        if index > self.cx.raft.last_applied() {
            self.proposals.on_applied(index);
            if !self.stalls.has_diverged() {
                self.cx.handover.end(Reason::Stall);
            }
        }
        self.cx.raft.applied(index);
    }
}

/// Requests of the clients of this node, and its stop.
impl Cluster {
    /// Appends a command of this node's own clients to the log and returns its index.
    pub fn propose(&mut self, command: Bytes) -> Result<Index, InputError> {
        let is_paused = self.pauses_proposals();
        self.proposals.propose(&mut self.cx, command, is_paused)
    }

    /// Appends commands of this node's clients to the log, or sends them to the leader.
    pub fn propose_all(&mut self, propose: Propose) -> bool {
        let is_paused = self.pauses_proposals();
        self.proposals.propose_all(&mut self.cx, propose, is_paused)
    }

    /// Appends the cluster time in microseconds to the log. Returns whether it has.
    pub fn tick_cluster_time(&mut self, time_us: u64) -> bool {
        self.proposals.tick_cluster_time(&mut self.cx, time_us)
    }

    /// Like [`Raft::read`], but returns false if this node has failed.
    pub fn read(&mut self, id: u64, now: Time) -> bool {
        let is_accepted = self.cx.failure.is_none() && self.cx.raft.read(id);
        self.process_events(now);
        is_accepted
    }

    /// Sends a message to a member, unless it is not verified or its release does not know the message.
    pub fn send_state_message(&mut self, to: NodeId, message: StateMessage) {
        let level = self.cx.peers.by_node_id(to).map(|peer| peer.profile.versions.features.newest);
        if self.cx.failure.is_none() && level.is_some_and(has_repairs) {
            self.cx.send(to, Message::State(message));
        }
    }

    /// Returns whether this node is known to run a release that receives no `StateMessage`.
    pub fn lacks_repairs(&self, node_id: NodeId) -> bool {
        let peer = self.cx.peers.by_node_id(node_id);
        peer.is_some_and(|peer| !has_repairs(peer.profile.versions.features.newest))
    }

    /// Allows the bootstrap until this time. Has no effect if this node belongs to a cluster.
    pub fn request_bootstrap(&mut self, until: Time, now: Time) {
        if self.cx.failure.is_none() && self.cx.raft.hard_state().cluster.is_none() {
            self.cx.bootstrap_requested_until = self.cx.bootstrap_requested_until.max(Some(until));
            self.try_bootstrap(now);
        }
    }

    /// Requests a change on behalf of a client of this node.
    pub fn change(&mut self, request: ConfChangeRequest, now: Time) -> bool {
        self.process_events(now);
        let is_sent = self.members.request(&mut self.cx, request, now);
        self.process_events(now);
        is_sent
    }

    /// Prepares the stop of this node. A leader starts to transfer the leadership. Returns the time
    /// at which the node stops at the latest, or `None` if it can stop immediately, because it is
    /// not the leader or no other node can take over.
    pub fn resign(&mut self, now: Time) -> Option<Time> {
        if self.cx.failure.is_some() {
            return None;
        }
        let requested = self.members.requested_leader(&self.cx);
        let stops_at = self.succession.resign(&mut self.cx, requested, now);
        self.drive_handover(now);
        self.process_events(now);
        stops_at
    }

    /// Announces to the leader that this node stops now.
    pub fn announce_stop(&mut self, now: Time) -> bool {
        self.process_events(now);
        announce_stop(&mut self.cx)
    }

    /// Returns the state that a restart would find if all writes were complete.
    pub fn into_saved(self) -> PersistedState {
        into_saved(self.cx)
    }
}

/// Snapshots.
impl Cluster {
    /// Uses a snapshot that this node has written to compact the log.
    pub fn compact(&mut self, snapshot: Snapshot, now: Time) {
        // Events can refer to entries that the snapshot covers.
        self.process_events(now);
        self.cx.raft.add_snapshot(snapshot, now);
        self.process_events(now);
    }

    /// See [`Raft::evict`].
    pub fn evict(&mut self, kept_bytes: usize) {
        self.cx.raft.evict(kept_bytes);
    }

    /// See [`Raft::add_read_entries`].
    pub fn add_read_entries(&mut self, from: Index, entries: Vec<LogEntry>) {
        self.cx.raft.add_read_entries(from, entries);
    }

    /// See [`Raft::set_disk_limit`].
    pub fn set_disk_limit(&mut self, bytes: u64, now: Time) {
        // Events can refer to the entries that this removes.
        self.process_events(now);
        self.cx.raft.set_disk_limit(bytes, now);
        self.process_events(now);
    }

    /// Replaces the log by a snapshot that was received and decoded (see [`Raft::install`]).
    pub fn install(&mut self, snapshot: Snapshot, now: Time) -> Result<(), InputError> {
        check_received(&self.cx, &snapshot)?;
        // Events can refer to entries that the snapshot replaces.
        self.process_events(now);
        let result = self.cx.raft.install(snapshot);
        self.process_events(now);
        Ok(result?)
    }

    /// Continues to receive a snapshot after a restart. Its first `stored` bytes are on the disk.
    pub fn resume_receiving(&mut self, id: SnapshotMeta, stored: u64) {
        self.cx.raft.snapshots_mut().resume_receiving(id, stored);
    }

    /// Drops the received data of this snapshot.
    pub fn stop_receiving(&mut self, id: SnapshotMeta) {
        self.cx.raft.snapshots_mut().stop_receiving(id);
    }

    /// Takes the next received part of a snapshot, if it has at least `min_bytes` or is the last
    /// one.
    pub fn take_snapshot_part(&mut self, min_bytes: usize) -> Option<SnapshotPart> {
        self.snapshots.take_snapshot_part(&mut self.cx, min_bytes)
    }

    /// Records that a part of this length no longer waits for the disk.
    pub fn on_part_stored(&mut self, bytes: usize) {
        self.snapshots.on_part_stored(&mut self.cx, bytes);
    }

    /// Stops all transfers of a snapshot that cannot be read, and releases its file.
    pub fn on_unreadable_snapshot(&mut self, id: SnapshotMeta) -> bool {
        self.snapshots.on_unreadable_snapshot(&mut self.cx, id)
    }
}

/// Inputs that describe the network and the program.
impl Cluster {
    /// Selects the events for the log of the program.
    pub fn set_trace_level(&mut self, level: TraceLevel) {
        self.cx.raft.environment_mut().trace_level = level;
    }

    /// Replaces the windows of all members.
    pub fn set_send_windows(&mut self, windows: impl IntoIterator<Item = (NodeId, SendWindow)>) {
        let current = &mut self.cx.raft.environment_mut().send_windows;
        current.clear();
        current.extend(windows);
    }

    /// Records that all messages that arrived before `at` have been received.
    ///
    /// If the process was suspended, the next messages may have waited in a socket buffer for a
    /// long time. So the last contact to their senders counts from the latest `at`, not from the
    /// time at which the messages are processed. Timeouts start when a message is processed,
    /// because more messages may be waiting.
    pub fn caught_up(&mut self, at: Time) {
        self.cx.peers.caught_up(at);
        self.cx.raft.environment_mut().caught_up_at = self.cx.peers.caught_up_at();
    }

    /// Records that this uninitialized node has received a datagram with this cluster id.
    pub fn datagram_of(&mut self, cluster: ClusterId, now: Time) {
        on_datagram_of(&mut self.cx, cluster, now);
    }

    /// Records that a recent datagram to this instance has met a closed port at this address.
    pub fn port_closed(&mut self, address: SocketAddr, instance: NodeInstance, now: Time) {
        self.process_events(now);
        let cx = &mut self.cx;
        if cx.failure.is_some() || !self.closed_ports.on_hint(cx, (address, instance), now) {
            return;
        }
        if cx.raft.leader() == Some(instance.node_id) && cx.raft.may_campaign() {
            cx.raft.abandon_leader(short_wait_us(cx.config.raft.heartbeat_us), now);
            self.process_events(now);
        }
    }

    /// Records the IP addresses of a host name that `Ready::lookups` contained. An empty list means
    /// that the name cannot be resolved.
    pub fn resolved(&mut self, name: &NodeAddress, addresses: Vec<SocketAddr>) {
        self.cx.peers.on_resolved(name, addresses);
        self.cx.update_links();
    }

    /// Sets the number of entries that may wait for the state machine, according to its speed.
    pub fn set_pace(&mut self, entries: u64) {
        self.proposals.set_pace(entries);
    }

    /// Records the last entry that the user's state machine had applied before this start.
    pub fn set_machine_index(&mut self, index: Index) {
        self.snapshots.set_machine_index(index);
    }

    /// Records since when the state machine has been working without a result.
    pub fn set_machine_busy_since(&mut self, since: Option<Time>) {
        self.stalls.set_machine_busy_since(since);
    }

    /// Records whether the state of this node differs from that of the majority.
    pub fn set_diverged(&mut self, has_diverged: bool) {
        self.stalls.set_diverged(has_diverged);
    }

    /// Records the number of syncs that the log has completed since the start.
    pub fn set_log_syncs(&mut self, count: u64, now: Time) {
        self.stalls.set_log_syncs(count, now);
    }

    /// Adds a warning to the log of the program.
    pub fn warn(&mut self, text: String) {
        self.cx.warn(text);
    }

    /// Returns the liveness changes that were committed since the last call, in order. Does not
    /// include changes that a snapshot contains.
    pub fn take_liveness_changes(&mut self) -> Vec<LivenessChange> {
        self.detector.take_changes()
    }
}

/// Routes messages.
impl Cluster {
    /// Verifies the sender of a message and passes the message on.
    fn route(&mut self, sender: Sender, envelope: Envelope, now: Time) -> Result<(), InputError> {
        self.splits.on_message(&mut self.cx, &envelope, now);
        if !matches!(envelope.message, Message::Hello(_)) {
            verify_sender(&mut self.cx, sender, &envelope, now)?;
            self.closed_ports.on_heard(envelope.from.node_id);
        }
        if envelope.message.is_between_members() {
            self.admit(&envelope, now)?;
        }
        let Envelope { cluster, from, to, message } = envelope;
        let (cx, node_id) = (&mut self.cx, from.node_id);
        match message {
            // The sender may not know of the split, because its config file names other nodes.
            Message::Propose(_) | Message::Raft(RaftMessage::ReadIndex(_))
                if *self.splits.service() != Service::Open =>
            {
                return Err(StepError::Full.into());
            }
            Message::Raft(m) => {
                self.on_raft_message(from, m, now)?;
                self.detector.send_tags(&mut self.cx, now);
            }
            Message::Propose(m) => {
                let is_paused = self.pauses_proposals();
                self.proposals.on_propose(&mut self.cx, node_id, m, is_paused)?;
            }
            Message::LogLost(m) => self.lost_log.on_log_lost(cx, node_id, m, now)?,
            Message::Hello(mut m) => {
                m.wants_join |= may_return(cx, node_id, &m);
                self.on_hello(cluster, from, to, &m, now)?;
                self.splits.update(&mut self.cx, now);
            }
            Message::Bootstrapped(m) => {
                if let Some(join) = on_bootstrapped(cx, cluster, m)? {
                    self.join(join, now);
                    self.cx.raft.reset_election_timer(now);
                }
            }
            Message::MembershipHint(m) => on_membership_hint(cx, cluster, node_id, m)?,
            Message::NewerLog(m) => on_newer_log(cx, cluster, node_id, m)?,
            Message::ConfChange(m) => {
                self.members.on_conf_change(cx, from, m, now)?;
            }
            Message::ConfChangeReply(m) => cx.outbox.ready.changes.push(m),
            Message::Removed(m) => {
                if self.removal.on_removed(cx, m, now) {
                    self.process_events(now);
                    self.removal.trace_removal(&mut self.cx);
                }
            }
            Message::Stopping => self.detector.on_stopping(from, now),
            Message::Tags(tags) => cx.peers.set_tags(node_id, tags),
            Message::State(message) => cx.outbox.ready.state_messages.push((node_id, message)),
        }
        Ok(())
    }

    /// Checks that a message comes from a member of this node's cluster. An uninitialized node
    /// joins the cluster of the sender: other nodes send it such messages only if their membership
    /// contains its node id.
    fn admit(&mut self, envelope: &Envelope, now: Time) -> Result<(), InputError> {
        let Envelope { cluster, from, message, .. } = envelope;
        check_envelope(&self.cx, envelope)?;
        if self.cx.raft.hard_state().cluster.is_none() {
            self.join(Join { cluster: *cluster, record: None }, now);
        }
        assert!(
            self.cx.raft.hard_state().cluster == Some(*cluster),
            "a message of another cluster"
        );
        check_member(&mut self.cx, *from, message)?;
        self.cx.trace(TraceLevel::Messages, || TraceEvent::Message(format!("got {message:?}")));
        Ok(())
    }

    fn on_hello(
        &mut self,
        cluster: ClusterId,
        from: NodeInstance,
        to: NodeInstance,
        hello: &Hello,
        now: Time,
    ) -> Result<(), InputError> {
        let cx = &mut self.cx;
        on_announcement(cx, &self.detector.liveness().table, (cluster, from), hello, now)?;
        let outcome = self.handshake.on_hello(cx, cluster, from, to, hello, now)?;
        if let HelloOutcome::Verified { peer, is_new, .. } = outcome {
            if is_new {
                self.succession.on_restart(from.node_id);
                self.snapshots.on_restart(from.node_id);
            }
            send_bootstrap_record(cx, peer);
            self.lost_log.resolve_dispute(cx, from.node_id, hello, is_new, now);
            notify_removed_worker(cx, from, hello);
            if let Some(refusal) = hello.refusal {
                self.joins.on_refusal(cx, hello, refusal);
            }
        }
        let confirms_lost_log = self.lost_log.replaces_lost_log(cx, from.node_id, now);
        answer_hello(cx, from, hello, outcome, confirms_lost_log, self.stalls.resumed_at(), now)?;
        self.try_bootstrap(now);
        // This comes last, because it may change the peers and their positions.
        let is_verified_now = matches!(outcome, HelloOutcome::Verified { .. });
        if is_verified_now && self.cx.raft.hard_state().cluster.is_some() {
            self.drive_members(now);
            self.bootstrap.leave_hopeless_cluster(&mut self.cx);
        }
        Ok(())
    }

    /// Passes the message of a verified member to the algorithm. The topics read a reply only after
    /// the algorithm has validated it.
    fn on_raft_message(
        &mut self,
        from: NodeInstance,
        mut message: RaftMessage,
        now: Time,
    ) -> Result<(), StepError> {
        self.update_stalls(now);
        let (cx, node_id) = (&mut self.cx, from.node_id);
        if cx.machines().blocks(node_id, &message, &cx.raft, || cx.members()) {
            return Ok(());
        }
        match &mut message {
            RaftMessage::PreVote(request) => {
                explain_refusal(cx, node_id, request);
                self.closed_ports.probe_leader(cx, now);
            }
            RaftMessage::RequestVote(request) => check_vote_request(cx, node_id, request),
            RaftMessage::AppendEntries(append) => {
                self.lost_log.on_entries_received();
                if !has_valid_members(append, cx.raft.hard_state().cluster) {
                    return Err(StepError::Malformed);
                }
            }
            RaftMessage::InstallSnapshot(_) => self.lost_log.on_entries_received(),
            _ => {}
        }
        match message {
            RaftMessage::AppendEntriesReply(reply) => {
                cx.raft.step(from, RaftMessage::AppendEntriesReply(reply.clone()), now)?;
                self.lost_log.check_append_reply(cx, node_id, &reply, now);
            }
            RaftMessage::HeartbeatReply(reply) => {
                cx.raft.step(from, RaftMessage::HeartbeatReply(reply.clone()), now)?;
                self.lost_log.record_acknowledged(cx, node_id, &reply);
                self.succession.on_heartbeat_reply(cx, node_id, &reply);
                self.standing.on_reply(cx, from, &reply, now);
            }
            RaftMessage::Heartbeat(heartbeat) => {
                cx.raft.step(from, RaftMessage::Heartbeat(heartbeat.clone()), now)?;
                self.standing.on_heartbeat(cx, &heartbeat, now);
            }
            _ => cx.raft.step(from, message, now)?,
        }
        Ok(())
    }

    /// Shows a message of the algorithm to the topics that read or extend it, and sends it when the
    /// write is complete. Drops the message if the recipient is not verified.
    fn send_raft_message(
        &mut self,
        write: WriteNumber,
        to: Recipient,
        mut message: RaftMessage,
        now: Time,
    ) {
        let cx = &mut self.cx;
        match &mut message {
            RaftMessage::Heartbeat(m) if *self.splits.service() == Service::Open => {
                let liveness = &self.detector.liveness().table;
                m.confirmation = self.standing.confirm(cx, liveness, to.node_id(), now);
            }
            RaftMessage::HeartbeatReply(m) => m.stalled = self.stalls.is_machine_stalled(now),
            RaftMessage::AppendEntries(m) => self.lost_log.record_append(cx, to.node_id(), m),
            _ => {}
        }
        cx.send_after(write, to, message.into());
    }
}

/// Routes events and timeouts.
impl Cluster {
    /// Lets the topics react to what has happened in the Raft algorithm.
    fn process_events(&mut self, now: Time) {
        assert!(!self.is_processing_events, "process_events was called recursively");
        self.is_processing_events = true;
        self.removal.update_removal(&mut self.cx);
        loop {
            while let Some(event) = self.cx.raft.next_event() {
                self.on_event(event, now);
            }
            // The detector assumes that all liveness entries up to the commit index are in the
            // liveness table, so it must not run before all commits are processed. Otherwise it
            // would propose the same change again.
            if !self.detector.take_due_tick() {
                break;
            }
            self.drive_handover(now);
            self.detector.tick(&mut self.cx, now);
        }
        self.is_processing_events = false;
    }

    fn on_event(&mut self, event: RaftEvent, now: Time) {
        let cx = &mut self.cx;
        match event {
            RaftEvent::Message { to, message, write } => {
                self.send_raft_message(write, to, message, now)
            }
            RaftEvent::ReadConfirmed(read) => cx.outbox.ready.reads.push(read),
            RaftEvent::Trace { term, role, trace } => cx.on_raft_trace(term, role, trace),
            RaftEvent::PreVoteStarted => send_bootstrap_record_to_all(cx),
            RaftEvent::SlowReplies { reply_time_us } => {
                self.diagnostics.report_slow_replies(cx, reply_time_us)
            }
            RaftEvent::BecameLeader { previous_leader, is_transfer } => {
                self.detector.on_became_leader(cx, previous_leader, now);
                let (previous, problems) =
                    (previous_leader.map(|it| it.0), self.stalls.problems(cx, now));
                self.succession.on_became_leader(cx, previous, is_transfer, problems, now);
                self.snapshots.on_became_leader(cx);
            }
            RaftEvent::SteppedDown => {
                self.detector.on_stepped_down();
                self.succession.on_stepped_down(cx, now);
                self.proposals.on_stepped_down();
                self.snapshots.on_stepped_down();
                self.lost_log.on_stepped_down();
                self.members.on_stepped_down(cx);
                self.joins.on_stepped_down();
            }
            RaftEvent::HeartbeatsSent => self.on_heartbeats_sent(now),
            RaftEvent::LeaderTicked => self.detector.on_leader_ticked(),
            RaftEvent::FollowerReplied => {
                self.drive_handover(now);
                self.detector.on_reply(now);
            }
            RaftEvent::ConfChanged(conf) => {
                let members = self.members.on_membership_changed(cx, conf);
                self.lost_log.retain_members(&members);
                self.succession.retain_members(&members);
                self.snapshots.retain_members(&members);
                self.proposals.retain_members(&members);
                self.detector.on_members_changed(cx, &members, now);
            }
            RaftEvent::Truncated(from) => {
                self.members.on_truncated(from);
                cx.outbox.on_truncated(from);
            }
            RaftEvent::Committed { before, index, is_conf_new } => {
                self.on_committed(before, index, is_conf_new, now)
            }
            RaftEvent::SnapshotNeeded(follower) => {
                self.snapshots.on_snapshot_needed(cx, follower, now)
            }
            RaftEvent::SnapshotInstalled => {
                // The snapshot replaces the stored state.
                self.snapshots.set_machine_index(Index(0));
                self.restore_from_snapshot();
                self.removal.trace_removal(&mut self.cx);
            }
            RaftEvent::ViolationReported { violation, leaders } => {
                self.lost_log.on_violation(cx, violation, &leaders, now)
            }
            RaftEvent::TermsExhausted => cx.fail(Failure::TermsExhausted),
        }
    }

    fn on_heartbeats_sent(&mut self, now: Time) {
        let cx = &mut self.cx;
        let (problems, requested) =
            (self.stalls.problems(cx, now), self.members.requested_leader(cx));
        self.standing.on_heartbeats_sent(cx, self.detector.fencing_token(cx), now);
        let blocks_others = self.proposals.is_waiting_for_machine(&cx.raft);
        self.succession.hand_over_if_stalled(cx, problems, blocks_others, now);
        self.succession.hand_over_by_priority(cx, self.detector.liveness(), requested, now);
        self.members.notify_removed(cx);
        self.lost_log.replace_lost_logs(cx, now);
        self.drive_members(now);
        self.members.raise_versions(&mut self.cx, now);
        self.change_workers(now);
        self.splits.report_silent_members(&mut self.cx, now);
    }

    fn change_workers(&mut self, now: Time) {
        let cx = &mut self.cx;
        self.joins.watch_workers(cx, &self.detector.liveness().table, now);
        if self.members.may_change_workers(cx)
            && let Some(next) = self.joins.next_membership(cx, &self.detector.liveness().table, now)
        {
            self.members.append_members(cx, next);
        }
    }

    fn on_committed(&mut self, before: Index, index: Index, is_conf_new: bool, now: Time) {
        let cx = &mut self.cx;
        if let Some(up_since) = self.detector.commit_liveness(cx, before, index, now) {
            self.snapshots.check_machine_index(cx, up_since);
        }
        end_application(cx, &self.detector);
        if is_conf_new {
            check_committed_versions(cx);
            self.members.on_members_committed(cx);
            self.detector.update_first_entry(cx);
            self.removal.trace_removal(cx);
        }
        if cx.raft.must_hand_over() {
            // A client may wait for the removal of this leader.
            self.members.drive_conf_change(cx, now);
            let requested = self.members.requested_leader(cx);
            self.succession.step_down_without_vote(cx, requested, now);
        }
        self.drive_members(now);
    }

    /// Passes the latest snapshot to the topics, at the start or after it has replaced the log.
    fn restore_from_snapshot(&mut self) {
        if let Some(up_since) = self.detector.restore_liveness(&mut self.cx) {
            self.snapshots.check_machine_index(&mut self.cx, up_since);
        }
        end_application(&mut self.cx, &self.detector);
        check_committed_versions(&mut self.cx);
    }

    /// Handles the timeouts that concern the other nodes: challenges, host names, the bootstrap,
    /// changes of the membership and warnings.
    fn tick_peers(&mut self, now: Time) {
        self.try_bootstrap(now);
        let cx = &mut self.cx;
        if cx.peers.expire_announcements(now) {
            cx.update_peers();
        }
        self.joins.report_silence(cx, now);
        confirm_majority(cx, now);
        update_unlisted(cx);
        self.drive_members(now);
        self.process_events(now);
        let (cx, resumed_at) = (&mut self.cx, self.stalls.resumed_at());
        challenge_peers(cx, resumed_at, now);
        self.splits.update(cx, now);
        self.diagnostics.report_lost_voters(cx, resumed_at, now);
        if cx.raft.hard_state().cluster.is_none() {
            self.bootstrap.report_bootstrap_wait(cx, now);
            self.bootstrap.check_awaited_versions(cx);
        } else {
            forget_newer_log(cx);
            self.diagnostics.report_quorum_loss(cx);
            self.diagnostics.report_missing_majority(cx, resumed_at, now);
            self.diagnostics.report_config_drift(cx, now);
            self.bootstrap.leave_hopeless_cluster(cx);
        }
    }

    fn try_bootstrap(&mut self, now: Time) {
        if let Some(join) = self.bootstrap.try_bootstrap(&mut self.cx, now) {
            self.join(join, now);
            // All nodes know that there is no leader, so it would be useless to wait for the
            // election timeout.
            self.cx.raft.campaign(now);
            self.process_events(now);
        }
    }

    fn join(&mut self, join: Join, now: Time) {
        let (cluster, is_new) = (join.cluster, self.cx.raft.hard_state().cluster.is_none());
        join_cluster(&mut self.cx, join);
        self.process_events(now);
        if is_new {
            self.cx.trace(TraceLevel::Changes, || TraceEvent::Joined(cluster));
        }
    }

    fn drive_members(&mut self, now: Time) {
        let cx = &mut self.cx;
        if let Some(change) = self.members.drive(cx, now) {
            if change.is_replacement {
                self.detector.declare_replaced_members_down(cx, &change.next, now);
            }
            self.members.change_members(cx, change);
        }
    }

    /// Continues a leadership transfer, because the next leader may have caught up by now.
    fn drive_handover(&mut self, now: Time) {
        let cx = &mut self.cx;
        if self.members.requested_leader(cx).is_some() {
            self.members.drive_conf_change(cx, now);
        }
        cx.handover.drive(&mut cx.raft, cx.config.raft.heartbeat_us, now);
    }

    /// Passes the stalls and the backlog to the algorithm, before each Raft message and each tick.
    fn update_stalls(&mut self, now: Time) {
        let is_behind = self.proposals.is_behind(&self.cx.raft);
        self.stalls.update(&mut self.cx, is_behind, now);
        self.proposals.update_limit(&mut self.cx.raft);
    }
}
