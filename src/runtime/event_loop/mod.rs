//! The event loop of a running node. It moves data between the engine and the operating system and
//! makes no decisions itself.
//!
//! ```text
//!   loop: sleep until a datagram, an input or a deadline
//!         process the available datagrams and inputs, up to a limit
//!         tick, flush
//!         send datagrams, publish the status, log, reply to clients
//!         with `inline_apply_ms`: run the state machine
//! ```
//!
//! By default, the loop blocks only while it sleeps. Disk writes and the user's state machine have
//! their own threads. It processes a batch of input before it sends anything, so that the results of
//! one iteration share datagrams and wake each receiver only once.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mio::{Events, Poll};

use crate::api::client::RequestResult;
use crate::api::config::Config;
use crate::api::error::{Error, RequestError};
use crate::api::recorder::{DatagramLabel, Recorder};
use crate::api::spin_wait::SpinWait;
use crate::api::yielding::try_yield;
use crate::engine::{Applier, Engine, EngineConfig, EngineOutput, SnapshotFailure};
use crate::raft::PersistedState;
use crate::rsm::ReplicatedState;
use crate::runtime::clock::Moment;
use crate::runtime::mailbox::{DelayedWork, Mailbox, NodeInput, Responder, RunInput};
use crate::runtime::udp::{BoundSocket, DatagramSocket, SendError};
use crate::storage::{Contradiction, OsFiles, Wal};
use crate::transport::datagram_batch::DatagramBatch;
use crate::types::ids::{BootId, Index, NodeId, NodeInstance, Time};

use super::apply_thread::{ApplyThread, ThreadEnded};
use super::batching::BatchGatherer;
use super::disk_thread::{DiskThread, SnapshotTask};
use super::logging::{self, EventLogger};
use super::os_random::{random_nonzero, random_seed};
use super::resolver::Resolver;
use super::resources::{NodeResources, SOCKET, check_machine_index};
use super::spin_limit::SpinLimit;
use super::status_publisher::StatusPublisher;

/// Maximum number of datagrams per iteration. It ensures that a node still replies when it receives
/// more than it can process.
const MAX_DATAGRAMS_PER_ITERATION: usize = 512;
/// Number of inputs from which a burst is divided into batches. A longer batch would save little
/// work. With several batches, the followers process one while this node prepares the next.
const INPUT_BATCH_LEN: usize = 512;

/// The reason why the event loop ended.
pub(super) enum StopReason {
    Stopped,
    Failed(String),
    /// The log is obsolete. The node continues with an empty one.
    LogObsolete(String),
}

impl From<ThreadEnded> for StopReason {
    fn from(_: ThreadEnded) -> StopReason {
        StopReason::Failed("the thread of the state machine has ended".to_string())
    }
}

/// A running node.
pub(super) struct EventLoop<'a> {
    mailbox: &'a Arc<Mailbox>,
    run: u64,
    engine: Engine<Responder>,
    output: EngineOutput<Responder>,
    apply_thread: Option<ApplyThread>,
    /// Results that no client waits for any more.
    unwanted_results: Vec<RequestResult>,
    disk: Option<DiskThread>,
    /// It is closed after the threads above have ended (see `shut_down`).
    socket: DatagramSocket,
    resolver: Resolver,
    logger: EventLogger<'a>,
    started_at: Moment,
    spin_limit: SpinLimit,
    /// The socket may contain more datagrams.
    socket_ready: bool,
    /// Receiving failed. The next iteration tries again, because `mio` reports only new datagrams.
    retry_receive: bool,
    publisher: StatusPublisher<'a>,
    send_errors: u64,
}

impl<'a> EventLoop<'a> {
    /// Starts the threads for the disk and the state machine. Takes `saved` only if nothing fails.
    pub(super) fn new(
        mailbox: &'a Arc<Mailbox>,
        config: &'a Config,
        resources: NodeResources,
        saved: &mut Option<PersistedState>,
        run: u64,
    ) -> Result<EventLoop<'a>, Error> {
        let NodeResources { bound_socket, state_machine, disk, secrets, lost_log } = resources;
        let (wal, recovered) = disk.unzip();
        // If the node has a disk, the state on it replaces the one in memory.
        if recovered.is_some() {
            *saved = recovered;
        }
        let node_id = match saved.as_ref().map(|saved| saved.node_id) {
            Some(node_id) if node_id.0 != 0 => node_id,
            _ => NodeId(random_nonzero()?),
        };
        let instance = NodeInstance { node_id, boot_id: BootId(random_nonzero()?) };
        let logger = EventLogger::new(mailbox, config);
        logger.log_started(&bound_socket);
        logger.log_secrets(secrets.as_ref());
        let commit_hooks = config.commit_hooks();
        let has_callbacks = state_machine.is_some() || !commit_hooks.is_empty();
        let rsm =
            ReplicatedState::new(&mailbox.name, instance, state_machine, commit_hooks.to_vec());
        if let Some(saved) = saved.as_ref().filter(|_| wal.is_some()) {
            check_machine_index(Index(rsm.machine_applied_index()), saved)?;
        }
        let (applier, apply_thread) = if has_callbacks {
            let snapshot_writer = wal.as_ref().map(Wal::snapshot_writer);
            let inline_limit = Duration::from_micros(config.settings().inline_apply_us);
            let applier = Applier::elsewhere(&rsm);
            (applier, Some(ApplyThread::spawn(mailbox, rsm, snapshot_writer, inline_limit)?))
        } else {
            (Applier::here(rsm), None)
        };
        let BoundSocket { may_fragment, receive_buffer_bytes, .. } = bound_socket;
        let mut engine_config = EngineConfig::for_node(
            config,
            &mailbox.name,
            secrets,
            may_fragment,
            receive_buffer_bytes,
        )?;
        engine_config.cluster.lost_log = lost_log;
        let mut incoming = None;
        let spawn_disk_thread = |mut wal: Wal<OsFiles>| {
            let snapshot_store = wal.take_snapshot_store();
            incoming = snapshot_store.incoming();
            DiskThread::spawn(mailbox, run, wal, snapshot_store)
        };
        let disk = wal.map(spawn_disk_thread).transpose()?;
        let seed = random_seed()?;
        // Nothing can fail after this point, so the state can be taken.
        let saved = saved.take().unwrap_or_else(|| PersistedState::empty(node_id));
        let saved = PersistedState { node_id, ..saved };
        let mut engine =
            Engine::new(engine_config, saved, instance.boot_id, seed, applier, Time(0));
        engine.discard_queries_if(Responder::is_abandoned);
        engine.set_offload(bound_socket.socket.max_group_len() > 1);
        if let Some((id, stored)) = incoming {
            engine.resume_snapshot(id, stored);
        }
        let started_at = Moment::now();
        let resolver = Resolver::new(mailbox, run, bound_socket.socket.families());
        Ok(EventLoop {
            mailbox,
            run,
            resolver,
            socket: bound_socket.socket,
            engine,
            output: EngineOutput::default(),
            apply_thread,
            unwanted_results: Vec::new(),
            disk,
            logger,
            started_at,
            spin_limit: SpinLimit::new(config.settings().busy_poll_us),
            socket_ready: true,
            retry_receive: false,
            publisher: StatusPublisher::new(mailbox, config, started_at),
            send_errors: 0,
        })
    }

    fn now(&self) -> Time {
        Time(u64::try_from(Moment::now().since(self.started_at).as_micros()).unwrap_or(u64::MAX))
    }

    /// Runs the node until it is stopped, fails or has an obsolete log.
    pub(super) fn run(&mut self, poll: &mut Poll) -> StopReason {
        let mut events = Events::with_capacity(16);
        let mut gatherer = BatchGatherer::default();
        loop {
            self.engine.set_trace_level(self.logger.trace_level());
            let deadline = self.engine.deadline();
            if let Err(error) = self.wait(poll, &mut events, deadline) {
                return StopReason::Failed(format!("cannot wait for datagrams: {error}"));
            }
            self.socket_ready |= std::mem::take(&mut self.retry_receive);
            let now = self.now();
            if let Some(disk) = &self.disk {
                self.engine.set_log_syncs(disk.log_syncs(), now);
            }
            self.take_datagrams(now);
            if let Err(reason) = gatherer.gather(|| self.take_inputs(now), try_yield) {
                return reason;
            }
            let now = self.now();
            // If the deadline passes after this check, the next wait returns immediately.
            if now >= deadline {
                self.engine.tick(now);
            }
            self.engine.flush(&mut self.output, now);
            self.spin_limit.on_iteration(self.engine.status().last_index(), now);
            if let Err(reason) = self.process_output(now) {
                return reason;
            }
            if self.engine.may_stop(now) {
                return StopReason::Stopped;
            }
            if let Some(reason) = self.engine.status().obsolete_log() {
                return StopReason::LogObsolete(reason.to_string());
            }
            if let Some(failure) = self.engine.failure() {
                return StopReason::Failed(failure);
            }
            // If the node stops, `shut_down` sends these replies.
            let unwanted = reply_to_clients(&mut self.output, &self.mailbox.recorder, now);
            self.unwanted_results.extend(unwanted);
            if let Some(apply_thread) = &self.apply_thread {
                apply_thread.free(&mut self.unwanted_results);
            }
            self.unwanted_results.clear();
            if let Err(ended) = self.perform_inline_job(now) {
                return ended.into();
            }
        }
    }

    /// Performs the job that `process_output` has left. This comes last, so that no output waits for
    /// it. Its results are an input of the next iteration.
    fn perform_inline_job(&mut self, now: Time) -> Result<(), ThreadEnded> {
        if let Some(apply_thread) = &mut self.apply_thread
            && let Some(job) = self.output.job.take()
            && let Some(blocked_us) = apply_thread.perform_inline(self.mailbox, job, now)?
        {
            self.logger.log_slow_inline_job(blocked_us, now);
        }
        Ok(())
    }

    /// Waits for a datagram, an input or the deadline. If they have recently arrived in quick
    /// succession, checks for them repeatedly before the thread sleeps.
    fn wait(&mut self, poll: &mut Poll, events: &mut Events, deadline: Time) -> io::Result<()> {
        if self.has_work(deadline) {
            return self.sleep(poll, events, deadline);
        }
        let writing_since = self.engine.status().disk_busy_since();
        let waited_us = writing_since.map(|since| self.now().since(since));
        let mut spin = SpinWait::start(self.spin_limit.max_time(waited_us));
        while spin.spin(None) {
            self.poll_socket(poll, events, Some(Duration::ZERO))?;
            if self.has_work(deadline) {
                return Ok(());
            }
        }
        self.sleep(poll, events, deadline)?;
        spin.finish();
        Ok(())
    }

    fn has_work(&self, deadline: Time) -> bool {
        self.socket_ready || !self.mailbox.inputs().is_empty() || self.now() >= deadline
    }

    /// Sleeps until there is work. Checks for new datagrams even if there already is.
    fn sleep(&mut self, poll: &mut Poll, events: &mut Events, deadline: Time) -> io::Result<()> {
        let wait = Duration::from_micros(deadline.since(self.now()));
        let can_sleep = !self.socket_ready && !wait.is_zero() && self.mailbox.may_sleep();
        let timeout = match deadline {
            _ if !can_sleep => Some(Duration::ZERO),
            Time(u64::MAX) => None,
            _ => Some(wait),
        };
        let result = self.poll_socket(poll, events, timeout);
        self.mailbox.on_wake();
        result
    }

    fn poll_socket(
        &mut self,
        poll: &mut Poll,
        events: &mut Events,
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        match poll.poll(events, timeout) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => other?,
        }
        self.socket_ready |= events.iter().any(|event| event.token() == SOCKET);
        Ok(())
    }

    fn take_datagrams(&mut self, now: Time) {
        if !self.socket_ready {
            return;
        }
        let mut count = 0;
        while count < MAX_DATAGRAMS_PER_ITERATION {
            let received = self.socket.receive(|datagram, from| {
                count += 1;
                if let Some(error) = self.engine.datagram(datagram, now) {
                    self.logger.log_refused_datagram(error, *from, now);
                }
            });
            match received {
                Ok(true) => {}
                Ok(false) => {
                    self.socket_ready = false;
                    self.engine.caught_up(now);
                    return;
                }
                // The socket reported many errors of earlier sends. There may be more datagrams.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => return,
                // An unexpected error. The next iteration tries again.
                Err(error) => {
                    self.socket_ready = false;
                    self.retry_receive = true;
                    self.logger.log_receive_error(&error);
                    return;
                }
            }
        }
    }

    /// Processes a batch of inputs. Returns the number of requests among them.
    fn take_inputs(&mut self, now: Time) -> Result<usize, StopReason> {
        let mut requests = 0;
        // Take half of a long queue, so that a stop or a completed write waits for few batches.
        for _ in 0..INPUT_BATCH_LEN.max(self.mailbox.inputs().len() / 2) {
            match self.mailbox.inputs().try_recv() {
                Ok(NodeInput::Request(mut responder, request)) => {
                    requests += 1;
                    (responder.label, responder.received_at) = (request.label(), now);
                    self.engine.request(responder, request, now);
                }
                Ok(NodeInput::Done(result)) => {
                    if matches!(result.snapshot, Some(Err(_))) {
                        self.mailbox.recorder.record_snapshot_failure();
                    }
                    self.unwanted_results.extend(self.engine.done(*result, now));
                }
                Ok(NodeInput::SnapshotWritten(result)) => {
                    if result.is_err() {
                        self.mailbox.recorder.record_snapshot_failure();
                    }
                    if let Err(SnapshotFailure::Storage(reason)) = &*result {
                        self.logger.log_snapshot_shortage(DelayedWork::Snapshot, reason);
                    }
                    self.engine.snapshot_written(*result);
                }
                Ok(NodeInput::Hashed(digest)) => self.engine.hashed(digest),
                Ok(NodeInput::Stop(run)) if run == self.run => {
                    if !self.engine.resign(now) {
                        return Err(StopReason::Stopped);
                    }
                }
                Ok(NodeInput::OfRun(run, input)) if run == self.run => {
                    self.take_run_input(input, now)?;
                }
                Ok(NodeInput::MachinePanicked(reason)) => return Err(StopReason::Failed(reason)),
                // Inputs from before the last restart are ignored.
                Ok(NodeInput::Start(_) | NodeInput::Stop(_) | NodeInput::OfRun(..)) => {}
                Err(_) => break,
            }
        }
        Ok(requests)
    }

    fn take_run_input(&mut self, input: RunInput, now: Time) -> Result<(), StopReason> {
        match input {
            RunInput::Written(number) => {
                if let Some(since) = self.engine.status().disk_busy_since() {
                    self.spin_limit.on_written(now.since(since));
                }
                self.engine.written(number, now);
            }
            RunInput::Saved => {
                self.logger.log_snapshot_saved(DelayedWork::Snapshot);
                self.logger.log_snapshot_saved(DelayedWork::Transfer);
                self.engine.saved(now);
            }
            RunInput::ChunkRead(result) => self.engine.chunk_read(*result, now),
            RunInput::PartStored(id, result) => {
                match &result {
                    Ok(_) => self.logger.log_snapshot_saved(DelayedWork::Transfer),
                    Err(error) => {
                        let reason = error.to_string();
                        self.logger.log_snapshot_shortage(DelayedWork::Transfer, &reason);
                    }
                }
                self.engine.part_stored(id, result);
            }
            RunInput::Resolved(name, result) => {
                self.resolver.on_resolved(&name);
                let mut addresses = result.unwrap_or_else(|error| {
                    self.logger.log_lookup_error(&name, &error, now);
                    Vec::new()
                });
                if let Some(text) = self.resolver.remove_unreachable(&name, &mut addresses) {
                    self.engine.warn(text);
                }
                self.engine.resolved(&name, addresses);
            }
            RunInput::Shortage(work, reason) => self.logger.log_shortage(work, reason),
            RunInput::FileMissing(path) => self.logger.log_missing_file(&path),
            RunInput::DiskFailed(reason) => {
                return Err(StopReason::Failed(format!(
                    "disk failed: {reason}. Fix the problem, then start the node again"
                )));
            }
        }
        Ok(())
    }

    /// Processes the output of the engine, except for the replies to clients. Datagrams are sent
    /// first, so that the other nodes can work while this one writes, logs and publishes its
    /// status.
    fn process_output(&mut self, now: Time) -> Result<(), StopReason> {
        let errors_before = self.send_errors;
        self.socket.send(&self.output.datagrams, |to, length, error| {
            self.send_errors += 1;
            self.mailbox.recorder.record_datagrams(DatagramLabel::SendFailed, 1);
            self.logger.log_send_error(self.engine.name_at(to), to, error, now);
            if SendError::of(error) == SendError::TooLong {
                self.engine.refused(to, length, now);
            }
        });
        let sent = self.output.datagrams.iter().map(DatagramBatch::len).sum::<usize>();
        let sent = sent as u64 - (self.send_errors - errors_before);
        self.mailbox.recorder.record_datagrams(DatagramLabel::Sent, sent);
        self.engine.recycle(&mut self.output.datagrams);
        for name in self.output.lookups.drain(..) {
            self.resolver.resolve(name);
        }
        if let Some(disk) = &mut self.disk {
            let status = self.engine.status();
            let uncommitted = status.last_index().0 - status.commit_index().0;
            disk.write(&mut self.output.writes, uncommitted);
            if let Some(base) = self.output.trim.take() {
                disk.trim(base);
            }
            if let Some(snapshot) = self.output.save.take() {
                disk.submit_snapshot(SnapshotTask::Save(snapshot));
            }
            for message in self.output.unread_chunks.drain(..) {
                disk.submit_snapshot(SnapshotTask::Read(message));
            }
            if let Some(id) = self.output.discard.take() {
                disk.submit_snapshot(SnapshotTask::Discard(id));
            }
            if let Some(part) = self.output.part.take() {
                disk.submit_snapshot(SnapshotTask::Store(part));
            }
        }
        if let Some(apply_thread) = &mut self.apply_thread {
            if let Some(job) = self.output.job.take_if(|job| !apply_thread.is_inline(job, now)) {
                apply_thread.send(job)?;
            }
            if let Some(call) = apply_thread.slow_callback(now) {
                self.logger.log_slow_callback(call);
            }
        }
        // The status is published before the events, so that it includes the changes that they
        // report.
        self.publisher.publish(&mut self.engine, !self.output.trace.is_empty(), now);
        self.logger.log(&self.engine, &mut self.output.trace);
        self.logger.log_counters(&self.engine, self.send_errors, now);
        Ok(())
    }

    /// Shuts the node down: answers all pending requests, waits for the threads of the state
    /// machine and the disk, and closes the socket. Returns the state for the next start.
    pub(super) fn shut_down(
        mut self,
        reason: StopReason,
    ) -> (PersistedState, Option<Contradiction>) {
        // After a restart, the commit index is that of the snapshot. Without this record the leader
        // could then overwrite committed entries.
        let contradiction = self.engine.status().contradiction();
        let mut contradiction = contradiction
            .map(|(leader, index)| Contradiction { leader: leader.to_string(), index });
        let has_disk = self.disk.is_some();
        if let Some(disk) = &self.disk
            && let Some(contradiction) = contradiction.take()
        {
            disk.record_contradiction(contradiction);
            // Wait until the record is durable. When the failure becomes visible, the program may
            // exit and be started again.
            self.disk = None;
        }
        // The node may have failed just before a stop, or before the log became obsolete.
        let failure = match self.engine.status().obsolete_log() {
            Some(_) => self.engine.fatal_error().map(str::to_string),
            None => self.engine.failure(),
        };
        let reason = match (reason, failure) {
            (StopReason::Stopped | StopReason::LogObsolete(_), Some(it)) => StopReason::Failed(it),
            (reason, _) => reason,
        };
        let error = match reason {
            StopReason::Stopped => {
                self.mailbox.mark_stopped(self.run);
                RequestError::Stopped
            }
            StopReason::Failed(reason) => {
                logging::log_failure(self.mailbox, &reason);
                self.mailbox.mark_failed(self.run, reason.clone());
                RequestError::Failed { reason }
            }
            StopReason::LogObsolete(reason) => {
                logging::log_obsolete_log(self.mailbox, &reason);
                self.mailbox.set_unavailable(Some(reason.clone()));
                RequestError::Unavailable { reason }
            }
        };
        let now = self.now();
        // The status is published before the replies, so that it includes their entries.
        self.mailbox.published.lock().publish_entry(self.engine.newest());
        let mut saved = self.engine.stop(&error, &mut self.output);
        if has_disk {
            saved = saved.without_log();
        }
        reply_to_clients(&mut self.output, &self.mailbox.recorder, now);
        // Requests can still be in the queue. They must not wait for the state machine and the disk.
        super::drain_mailbox(self.mailbox, self.run);
        drop(self.apply_thread);
        drop(self.disk);
        // The socket is closed last. Otherwise, a new node could start while this one still applies
        // an entry to a state that they share.
        drop(self.socket);
        self.logger.log_stopped();
        (saved, contradiction)
    }
}

/// Sends the replies, which runs the wakers of the clients. The oldest request is answered last: a
/// client with many requests waits for that one, and finds all other replies when it wakes up.
/// Returns the replies that no client waits for.
fn reply_to_clients(
    output: &mut EngineOutput<Responder>,
    recorder: &Recorder,
    now: Time,
) -> Vec<RequestResult> {
    let reply = |(responder, answer): (Responder, RequestResult)| {
        if let Some(label) = responder.label {
            recorder.record_request(label, now.since(responder.received_at), answer.is_ok());
        }
        responder.answer(answer).err()
    };
    output.results.drain(..).rev().filter_map(reply).collect()
}

#[cfg(test)]
mod tests;
