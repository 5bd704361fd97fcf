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
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_channel::oneshot;
use mio::{Events, Poll};

use crate::api::config::Config;
use crate::api::error::{Error, RequestError};
use crate::api::faults::FaultInjector;
use crate::api::recorder::{DatagramLabel, Recorder};
use crate::api::reply::RequestResult;
use crate::api::request::{Request, RequestKind};
use crate::api::state_machine::kind_of;
use crate::api::state_machine::sealed::Internal;
use crate::client::barrier::Barriers;
use crate::client::queue::Responder;
use crate::engine::{Applier, Engine, EngineConfig, EngineOutput, SnapshotFailure};
use crate::raft::PersistedState;
use crate::rsm::ReplicatedState;
use crate::runtime::clock::{Moment, monotonic_time};
use crate::runtime::mailbox::{DelayedWork, Mailbox, NodeInput, RunInput};
use crate::runtime::udp::{BoundSocket, DatagramSocket, SendError};
use crate::storage::{Contradiction, OsFiles, Wal, detach, failed_commands, foreign_state};
use crate::threads::spin_wait::SpinWait;
use crate::threads::yielding::try_yield;
use crate::transport::datagram_batch::DatagramBatch;
use crate::types::ids::{BootId, Index, NodeId, NodeInstance, Time};
use crate::types::role::Role;
use crate::types::snapshot::Snapshot;

use super::apply_thread::{ApplyThread, ThreadEnded};
use super::batching::{BatchGatherer, Cork};
use super::disk_thread::{DiskThread, SnapshotTask};
use super::forwarded_check::ForwardedCheck;
use super::logging::{self, EventLogger};
use super::os_random::{random_nonzero, random_seed};
use super::remote::gate::{Gate, is_from_client};
use super::remote::network::link_settings;
use super::repair_files::RepairFiles;
use super::resolver::Resolver;
use super::resources::{NodeResources, SOCKET, check_machine_index};
use super::status_publisher::StatusPublisher;
use super::token_waits::TokenWaits;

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
    forwarded_check: ForwardedCheck,
    disk: Option<DiskThread>,
    /// It is closed after the threads above have ended (see `shut_down`).
    socket: DatagramSocket,
    gate: Gate,
    /// The backups that wait for a snapshot, each with the last entry that it needs.
    backups: Vec<(Index, oneshot::Sender<Result<Snapshot, String>>)>,
    resolver: Resolver,
    logger: EventLogger<'a>,
    started_at: Moment,
    /// Maximum time for which the loop checks for input before it sleeps.
    max_spin_time: Duration,
    /// The socket may contain more datagrams.
    socket_ready: bool,
    /// Receiving failed. The next iteration tries again, because `mio` reports only new datagrams.
    retry_receive: bool,
    /// The socket may contain errors of the network.
    has_socket_errors: bool,
    faults: &'a FaultInjector,
    publisher: StatusPublisher<'a>,
    token_waits: TokenWaits,
    barriers: Barriers,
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
        let NodeResources { bound_socket, state_machine, initial_state, disk, secrets, lost_log } =
            resources;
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
        let mut logger = EventLogger::new(mailbox, config);
        logger.log_started(&bound_socket);
        logger.log_secrets(secrets.as_ref());
        let commit_hooks = config.commit_hooks();
        let machine_kind = state_machine.as_deref().map(kind_of);
        let check = state_machine.as_ref().and_then(|it| it.command_check(Internal(())));
        let has_callbacks = state_machine.is_some() || !commit_hooks.is_empty();
        let mut rsm =
            ReplicatedState::new(&mailbox.name, instance, state_machine, commit_hooks.to_vec());
        rsm.machine.set_clock(monotonic_time);
        let snapshot_writer = wal.as_ref().map(Wal::snapshot_writer);
        let mut is_foreign = saved.as_ref().is_none_or(foreign_state::is_foreign_in_memory);
        if let Some((saved, writer)) = saved.as_ref().zip(snapshot_writer.as_ref()) {
            check_machine_index(rsm.machine.contains(), saved)?;
            rsm.operator_skips = failed_commands::prepare_start(writer.files(), saved)?;
            is_foreign = foreign_state::is_foreign(writer.files(), saved, rsm.machine.contains())?;
        }
        if is_foreign {
            rsm.machine.mark_foreign();
        }
        let (applier, apply_thread) = if has_callbacks {
            let inline_limit = Duration::from_micros(config.settings().inline_apply_us);
            let applier = Applier::elsewhere(&rsm);
            (applier, Some(ApplyThread::spawn(mailbox, rsm, snapshot_writer, inline_limit)?))
        } else {
            (Applier::here(rsm), None)
        };
        let BoundSocket { may_fragment, receive_buffer_bytes, .. } = bound_socket;
        let link = link_settings(config, secrets.clone(), &bound_socket);
        let gate =
            Gate::new(mailbox, config, link, saved.as_ref().is_some_and(detach::is_restored));
        let mut engine_config = EngineConfig::for_node(
            config,
            &mailbox.name,
            secrets,
            may_fragment,
            receive_buffer_bytes,
        )?;
        if let Some(dir) = config.node_dir(&mailbox.name) {
            engine_config.repair_storage = Arc::new(RepairFiles::new(dir, &mailbox.name));
        }
        engine_config.cluster.lost_log = lost_log;
        engine_config.cluster.sees_closed_ports = bound_socket.socket.keeps_errors();
        engine_config.cluster.unix_start_us = Some(super::clock::unix_time_us());
        engine_config.cluster.machine_kind = machine_kind;
        engine_config.cluster.initial_state = initial_state;
        let forwarded_check = ForwardedCheck::default();
        engine_config.cluster.decoder = check.map(|check| forwarded_check.decoder(check, config));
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
            gate,
            backups: Vec::new(),
            resolver,
            socket: bound_socket.socket,
            engine,
            output: EngineOutput::default(),
            apply_thread,
            unwanted_results: Vec::new(),
            forwarded_check,
            disk,
            logger,
            started_at,
            max_spin_time: Duration::from_micros(config.settings().busy_poll_us),
            socket_ready: true,
            retry_receive: false,
            has_socket_errors: false,
            faults: config.faults(),
            token_waits: TokenWaits::default(),
            barriers: Barriers::new(),
            publisher: StatusPublisher::new(mailbox, config, started_at),
            send_errors: 0,
        })
    }

    fn now(&self) -> Time {
        self.started_at.elapsed()
    }

    /// Runs the node until it is stopped, fails or has an obsolete log.
    pub(super) fn run(&mut self, poll: &mut Poll) -> StopReason {
        let mut events = Events::with_capacity(16);
        let (mut gatherer, mut cork) = (BatchGatherer::default(), Cork::default());
        let doorbell = &*self.mailbox.queue.doorbell;
        doorbell.set_corked(false);
        let mut woke_at = self.now();
        loop {
            self.engine.set_trace_level(self.logger.trace_level());
            let waits_end_at = self.token_waits.deadline(self.publisher.token());
            let deadline = self.engine.deadline().min(waits_end_at).min(self.barriers.deadline());
            if let Err(error) = self.wait(poll, &mut events, deadline.min(cork.deadline())) {
                return StopReason::Failed(format!("cannot wait for datagrams: {error}"));
            }
            self.socket_ready |= std::mem::take(&mut self.retry_receive);
            let now = self.now();
            if let Some(disk) = &self.disk {
                self.engine.set_log_syncs(disk.log_syncs(), now);
            }
            self.forwarded_check.on_iteration();
            let late_us = now.since(deadline.max(woke_at));
            if self.gate.on_wake(late_us, now) {
                // A pause can interrupt the wait before it has seen the datagrams.
                self.socket_ready = true;
            }
            woke_at = now;
            self.take_datagrams(now);
            self.gate.on_received(self.socket_ready, now);
            self.take_socket_errors(now);
            self.gate.start_server(&self.socket);
            let (flushes, mut sent) = (cork.flushes(doorbell, now), 0);
            let take_requests = || {
                let requests = if flushes { self.take_inputs(now)? } else { 0 };
                sent += requests;
                Ok(requests)
            };
            let taken = gatherer.gather(take_requests, try_yield);
            if let Err(reason) = taken.and_then(|()| self.hold_commands(!flushes, now)) {
                return reason;
            }
            let now = self.now();
            // If the deadline passes after this check, the next wait returns immediately.
            if now >= deadline {
                self.engine.tick(now);
            }
            self.engine.flush(&mut self.output, now);
            if let Err(reason) = self.process_output(now) {
                return reason;
            }
            self.serve_backups();
            if self.engine.may_stop(now) {
                return StopReason::Stopped;
            }
            if let Some(reason) = self.engine.status().obsolete_log() {
                return StopReason::LogObsolete(reason.to_string());
            }
            if let Some(failure) = self.engine.failure() {
                return StopReason::Failed(failure);
            }
            cork.update(doorbell, sent.max(self.output.results.len()), now);
            // If the node stops, `shut_down` sends these replies.
            let unwanted =
                reply_to_clients(&mut self.output, &mut self.barriers, &self.mailbox.recorder, now);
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

    /// Takes the inputs of an iteration that sends no new commands.
    fn hold_commands(&mut self, holds: bool, now: Time) -> Result<(), StopReason> {
        self.engine.hold_commands(holds);
        if holds { self.take_inputs(now).map(drop) } else { Ok(()) }
    }

    /// Gives the waiting backups their snapshot, when it exists.
    fn serve_backups(&mut self) {
        if self.backups.is_empty() {
            return;
        }
        self.backups.retain(|(_, sender)| !sender.is_canceled());
        let min_index = self.backups.first().map(|(index, _)| *index);
        if let Some(result) = self.engine.poll_backup(min_index) {
            let covered = result.as_ref().map_or(Index(u64::MAX), |snapshot| snapshot.id.index);
            for (_, sender) in self.backups.extract_if(.., |(index, _)| *index <= covered) {
                let _ = sender.send(result.clone());
            }
            self.serve_backups();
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
        let mut spin = SpinWait::start(self.max_spin_time);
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
        self.socket_ready || self.mailbox.queue.has_inputs() || self.now() >= deadline
    }

    /// Sleeps until there is work. Checks for new datagrams even if there already is.
    fn sleep(&mut self, poll: &mut Poll, events: &mut Events, deadline: Time) -> io::Result<()> {
        let wait = Duration::from_micros(deadline.since(self.now()));
        let can_sleep = !self.socket_ready && !wait.is_zero() && self.mailbox.queue.may_sleep();
        let timeout = match deadline {
            _ if !can_sleep => Some(Duration::ZERO),
            Time(u64::MAX) => None,
            _ => Some(wait),
        };
        let result = self.poll_socket(poll, events, timeout);
        self.mailbox.queue.on_wake();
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
        for event in events.iter().filter(|event| event.token() == SOCKET) {
            self.socket_ready = true;
            self.has_socket_errors |= event.is_error();
        }
        Ok(())
    }

    /// This follows the datagrams, because the last one of a peer that has ended would refute the hint.
    fn take_socket_errors(&mut self, now: Time) {
        if self.has_socket_errors {
            let on_closed = |address, quote: &[u8]| self.engine.port_closed(address, quote, now);
            self.has_socket_errors = self.socket.take_errors(on_closed);
            self.socket_ready |= self.has_socket_errors;
        }
    }

    fn take_datagrams(&mut self, now: Time) {
        if !self.socket_ready {
            return;
        }
        let is_isolated = self.faults.has_cuts() && self.faults.is_cut(None, &self.mailbox.name);
        let mut count = 0;
        while count < MAX_DATAGRAMS_PER_ITERATION {
            let received = self.socket.receive(|datagram, from| {
                count += 1;
                if is_isolated {
                    return;
                }
                if is_from_client(datagram) {
                    self.gate.pass(datagram, *from);
                } else if let Some(error) = self.engine.datagram(datagram, now) {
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
                Ok(NodeInput::Request(responder, request)) if request.is_barrier() => {
                    self.barriers.add(responder, request.timeout_us, now);
                }
                Ok(NodeInput::Request(
                    responder,
                    Request { kind: RequestKind::Until(condition), timeout_us, .. },
                )) => {
                    let ends_at = timeout_us.map_or(Time(u64::MAX), |us| now.plus(us));
                    self.token_waits.add(responder, condition, ends_at);
                }
                Ok(NodeInput::Request(mut responder, request)) => {
                    requests += 1;
                    (responder.label, responder.received_at) = (request.label(), now);
                    self.barriers.on_request(&mut responder);
                    self.engine.request(responder, request, now);
                }
                Ok(NodeInput::Backup(sender)) => self.backups.push((self.engine.applied(), sender)),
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
                        self.make_room_for_snapshot();
                    }
                    self.engine.snapshot_written(*result);
                }
                Ok(NodeInput::Hashed(hashed)) => self.engine.hashed(hashed),
                Ok(NodeInput::Stop(run)) if run == self.run => {
                    // The program must lose its locks before the leader learns of the stop.
                    self.mailbox.published.lock().status.fencing_token = None;
                    if self.mailbox.hides_stop.load(Ordering::SeqCst) {
                        self.engine.hide_stop();
                    }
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
                Err(_) => return Ok(requests),
            }
        }
        // The rest of the queue must not wait for the cork.
        self.mailbox.queue.doorbell.flush();
        Ok(requests)
    }

    fn make_room_for_snapshot(&self) {
        if let Some(disk) = &self.disk {
            disk.remove_spares();
        }
    }

    fn take_run_input(&mut self, input: RunInput, now: Time) -> Result<(), StopReason> {
        match input {
            RunInput::Written(number) => self.engine.written(number, now),
            RunInput::EntriesRead(entries) => self.engine.entries_read(entries),
            RunInput::FreeDisk(bytes) => self.engine.set_free_disk(bytes, now),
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
                        self.make_room_for_snapshot();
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
            RunInput::Shortage(work, reason) => {
                if work != DelayedWork::Log && reason.is_some() {
                    self.make_room_for_snapshot();
                }
                self.logger.log_shortage(work, reason);
            }
            RunInput::FileMissing(path) => self.logger.log_missing_file(&path),
            RunInput::Crash => return Err(StopReason::Failed("a test has crashed it".to_string())),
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
        if self.faults.has_cuts() {
            let (name, engine) = (Some(&*self.mailbox.name), &self.engine);
            self.output.datagrams.retain(|it| !self.faults.is_cut(name, engine.name_at(it.to)));
        }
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
            if let Some(from) = self.output.read.take() {
                disk.read(from);
            }
            if let Some(base) = self.output.trim.take() {
                disk.trim(base, self.engine.status().versions().map_or(0, |it| it.features));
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
        if self.engine.status().role() == Role::Leader {
            self.gate.on_leading(self.engine.status().term());
        }
        let token = self.publisher.token();
        self.token_waits.answer(self.engine.status(), token, &mut self.output.results, now);
        self.logger.log(&self.engine, &mut self.output.trace);
        self.logger.log_counters(&self.engine, self.send_errors, now);
        Ok(())
    }

    /// Shuts the node down: answers all pending requests, saves a snapshot, waits for the threads of the state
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
        self.engine.stop(&error, &mut self.output);
        self.token_waits.end_all(&error, &mut self.output.results);
        reply_to_clients(&mut self.output, &mut self.barriers, &self.mailbox.recorder, now);
        // Requests can still be in the queue. They must not wait for the state machine and the disk.
        super::drain_mailbox(self.mailbox, self.run);
        drop(self.gate);
        let is_clean = matches!(error, RequestError::Stopped);
        let request = |rsm: &_| is_clean.then(|| self.engine.last_snapshot(rsm))?;
        let snapshot = self.apply_thread.and_then(|thread| thread.finish(request));
        let mut saved = self.engine.into_saved();
        match (snapshot, &self.disk) {
            (Some(Ok(snapshot)), Some(disk)) => disk.submit_snapshot(SnapshotTask::Save(snapshot)),
            (Some(Ok(snapshot)), None) => saved.snapshot = Some(snapshot),
            (Some(Err(failure)), _) => logging::log_unsaved_state(self.mailbox, &failure),
            (None, _) => {}
        }
        if has_disk {
            saved = saved.without_log();
        }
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
    barriers: &mut Barriers,
    recorder: &Recorder,
    now: Time,
) -> Vec<RequestResult> {
    let reply = |(responder, answer): (Responder, RequestResult)| {
        if let Some(label) = responder.label {
            recorder.record_request(label, now.since(responder.received_at), answer.is_ok());
        }
        barriers.answer(responder, answer).err()
    };
    let unwanted = output.results.drain(..).rev().filter_map(reply).collect();
    barriers.release(now);
    unwanted
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::pin::Pin;
    use std::sync::Mutex;
    use std::task::{Context, Wake, Waker};
    use std::time::Instant;

    use bytes::Bytes;

    use super::*;
    use crate::Event;
    use crate::api::reply::RawReply;
    use crate::api::status::MemberRole;
    use crate::client::queue::RequestLimiter;
    use crate::client::testing::new_slot;
    use crate::cluster::summarize_lost_log;
    use crate::raft::log::Log;
    use crate::raft::message::{AppendEntries, RaftMessage};
    use crate::raft::snapshot_transfer::{SnapshotPart, SnapshotReceiver};
    use crate::raft::{HardState, Raft};
    use crate::runtime::mailbox::RunState;
    use crate::runtime::resources::open_resources;
    use crate::runtime::restart_with_empty_log;
    use crate::runtime::shortage_retry::ShortageRetry;
    use crate::runtime::testing::{TIMEOUT, single_node, snapshot_of, starting_with};
    use crate::storage::testing::TempDir;
    use crate::types::encoding::output::{LARGE_BUFFER_BYTES, Output};
    use crate::types::ids::{ClusterId, Term};
    use crate::types::internal_entry::InternalEntry;
    use crate::types::log_entry::{LogEntry, Payload};
    use crate::types::membership::Member;
    use crate::types::membership::address::NodeAddress;

    struct Woken(usize, Arc<Mutex<Vec<usize>>>);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.1.lock().expect("a lock").push(self.0);
        }
    }

    /// A client with many requests waits for the oldest one. When the client wakes up, all other
    /// requests have been answered, so it is woken only once.
    #[test]
    fn the_oldest_request_is_answered_last() {
        let (limiter, woken) =
            (Arc::<RequestLimiter>::default(), Arc::<Mutex<Vec<usize>>>::default());
        let mut output = EngineOutput::default();
        let mut waiting = Vec::new();
        for number in 0..3 {
            let (sender, mut receiver) = new_slot();
            let responder = Responder::acquire(&limiter, 0, sender).expect("there is room");
            let waker = Waker::from(Arc::new(Woken(number, woken.clone())));
            let result = Pin::new(&mut receiver).poll(&mut Context::from_waker(&waker));
            assert!(result.is_pending());
            output.results.push((responder, Err(RequestError::Stopped)));
            waiting.push(receiver);
        }
        reply_to_clients(&mut output, &mut Barriers::new(), &Recorder::default(), Time(0));
        assert_eq!(*woken.lock().expect("a lock"), [2, 1, 0]);
    }

    /// The event loop must not free them itself: for a large JSON value, this takes seconds.
    #[test]
    fn replies_that_no_client_waits_for_are_returned() {
        let mut output = EngineOutput::default();
        let (sender, receiver) = new_slot();
        drop(receiver);
        let responder = Responder::acquire(&Arc::default(), 0, sender).expect("there is room");
        let answer = Err(RequestError::Stopped);
        output.results.push((responder, answer.clone()));
        assert_eq!(
            reply_to_clients(&mut output, &mut Barriers::new(), &Recorder::default(), Time(0)),
            [answer]
        );
    }

    /// Reports the name of the thread that drops it, and then stops the node.
    struct DropWitness {
        thread_name: crossbeam_channel::Sender<Option<String>>,
        mailbox: Arc<Mailbox>,
    }

    impl AsRef<[u8]> for DropWitness {
        fn as_ref(&self) -> &[u8] {
            // Small results are freed at once.
            &[0; LARGE_BUFFER_BYTES]
        }
    }

    impl Drop for DropWitness {
        fn drop(&mut self) {
            let _ = self.thread_name.send(std::thread::current().name().map(str::to_string));
            self.mailbox.request_stop();
        }
    }

    #[test]
    fn the_thread_of_the_state_machine_frees_replies_that_no_client_waits_for() {
        let (config, mut poll, mailbox) = single_node();
        let config = config.on_commit(|_, _| {});
        let mut event_loop = start(&config, &poll, &mailbox);
        let (thread_name, dropped_by) = crossbeam_channel::unbounded();
        let witness = Bytes::from_owner(DropWitness { thread_name, mailbox: Arc::clone(&mailbox) });
        let reply = RawReply::new(1, 1, Some(Output::Bytes(witness)));
        let responder = Responder::acquire(&Arc::default(), 0, new_slot().0).unwrap();
        event_loop.output.results.push((responder, Ok(reply)));
        event_loop.run(&mut poll);
        assert_eq!(dropped_by.try_recv().unwrap().as_deref(), Some("a-machine"));
    }

    /// Like `single_node`, but the node stores its log in this directory.
    fn durable_node(dir: &TempDir) -> (Config, Poll, Arc<Mailbox>) {
        let (config, poll, mailbox) = single_node();
        (config.with(serde_json::json!({ "data_dir": dir.0 })).unwrap(), poll, mailbox)
    }

    fn own_address(config: &Config) -> SocketAddr {
        config.settings().node("a").unwrap().address.socket_addr().unwrap()
    }

    /// Returns the event loop of the first run of "a".
    fn start<'a>(config: &'a Config, poll: &Poll, mailbox: &'a Arc<Mailbox>) -> EventLoop<'a> {
        let resources = open_resources(config, "a", None, poll.registry()).unwrap();
        mailbox.mark_running(1);
        EventLoop::new(mailbox, config, resources, &mut None, 1).unwrap()
    }

    /// Flushes the engine, and processes its output except for the replies.
    fn flush(event_loop: &mut EventLoop<'_>, now: Time) {
        event_loop.engine.flush(&mut event_loop.output, now);
        assert!(event_loop.process_output(now).is_ok());
    }

    /// Waits for the next result of a disk thread or of a lookup.
    fn next_run_input(event_loop: &EventLoop<'_>) -> RunInput {
        match event_loop.mailbox.inputs().recv_timeout(TIMEOUT) {
            Ok(NodeInput::OfRun(run, input)) if run == event_loop.run => input,
            _ => panic!("no result in {TIMEOUT:?}"),
        }
    }

    /// Passes a command to the engine. Its reply appears in `EventLoop::output`.
    fn request_command(event_loop: &mut EventLoop<'_>, now: Time) {
        let responder = Responder::acquire(&Arc::default(), 0, new_slot().0).unwrap();
        event_loop.engine.request(responder, Request::from("command"), now);
    }

    /// Runs the node until `is_done` returns `true`. Its clock stays at `now`.
    fn run_until(
        event_loop: &mut EventLoop<'_>,
        now: Time,
        is_done: impl Fn(&EventLoop<'_>) -> bool,
    ) {
        let started_at = Instant::now();
        event_loop.engine.tick(now);
        while !is_done(event_loop) {
            assert!(started_at.elapsed() < TIMEOUT, "not done in {TIMEOUT:?}");
            assert!(event_loop.take_inputs(now).is_ok());
            flush(event_loop, now);
            std::thread::yield_now();
        }
    }

    /// Lets the only voter elect itself and commit a command.
    fn commit_first_command(event_loop: &mut EventLoop<'_>) {
        request_command(event_loop, Time(0));
        run_until(event_loop, Time(0), |event_loop| event_loop.engine.newest().is_some());
    }

    #[test]
    fn the_syncs_of_the_log_reach_the_protocol() {
        let dir = TempDir::new("syncs");
        let (config, mut poll, mailbox) = durable_node(&dir);
        let mut event_loop = start(&config, &poll, &mailbox);
        // The only voter bootstraps the cluster.
        event_loop.engine.tick(Time(0));
        flush(&mut event_loop, Time(0));
        assert!(matches!(next_run_input(&event_loop), RunInput::Written(_)));
        mailbox.request_stop();

        let reason = event_loop.run(&mut poll);
        assert!(event_loop.engine.cluster().log_syncs() > 0);
        event_loop.shut_down(reason);
    }

    /// The event loop takes both inputs in one iteration, so it ends before it checks for failures.
    #[test]
    fn an_error_of_the_state_machine_just_before_a_stop_is_reported() {
        let (config, mut poll, mailbox) = single_node();
        let config = config.on_commit(|_, _| {});
        let mut event_loop = start(&config, &poll, &mailbox);
        // The only voter elects itself, and passes its first entries to the state machine.
        let mut now = Time(0);
        while event_loop.engine.machine_busy_at().is_none() {
            assert!(now.0 < 10_000_000, "no job was started");
            now = now.plus(1_000);
            event_loop.engine.tick(now);
            event_loop.engine.flush(&mut event_loop.output, now);
        }
        assert!(event_loop.process_output(now).is_ok());
        let input = mailbox.inputs().recv_timeout(Duration::from_secs(10));
        let Ok(NodeInput::Done(mut result)) = input else { panic!("the job has no result") };
        result.failure = Some("on purpose".to_string());
        mailbox.enqueue(NodeInput::Done(result));
        mailbox.request_stop();

        let reason = event_loop.run(&mut poll);
        assert!(matches!(reason, StopReason::Stopped));
        event_loop.shut_down(reason);
        assert_eq!(mailbox.run_state(), RunState::Failed);
        assert_eq!(mailbox.failure_reason(), "on purpose");
    }

    /// Calls `body` with the event loop of the only node of a cluster, in its second run.
    fn with_event_loop(body: impl FnOnce(&mut EventLoop<'_>, &Config)) {
        let (config, poll, mailbox) = single_node();
        let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
        body(&mut EventLoop::new(&mailbox, &config, resources, &mut None, 2).unwrap(), &config);
    }

    fn recorded(event_loop: &EventLoop<'_>, label: DatagramLabel) -> u64 {
        event_loop.mailbox.recorder.datagrams[label as usize].load(Ordering::Relaxed)
    }

    /// The stop stays in the queue if the earlier run fails before it takes it.
    #[test]
    fn a_stop_of_an_earlier_run_is_ignored() {
        with_event_loop(|event_loop, _| {
            let mut is_stopped_by = |run| {
                event_loop.mailbox.enqueue(NodeInput::Stop(run));
                event_loop.take_inputs(Time(0)).is_err()
            };
            assert_eq!([is_stopped_by(1), is_stopped_by(2)], [false, true]);
        });
    }

    #[test]
    fn a_burst_of_requests_is_taken_in_a_few_batches() {
        with_event_loop(|event_loop, _| {
            for _ in 0..4_000 {
                let responder = Responder::acquire(&Arc::default(), 0, new_slot().0);
                event_loop
                    .mailbox
                    .enqueue(NodeInput::Request(responder.unwrap(), Request::from("x")));
            }
            event_loop.socket_ready = false;
            let mut batch_lens = Vec::new();
            while event_loop.has_work(Time(u64::MAX)) {
                batch_lens.extend(event_loop.take_inputs(Time(0)).ok());
            }
            assert_eq!(batch_lens, [2_000, 1_000, 512, 488]);
        });
    }

    /// Otherwise, the node would never find a peer that has moved.
    #[test]
    fn a_name_can_be_resolved_again() {
        with_event_loop(|event_loop, _| {
            for _ in 0..2 {
                event_loop.resolver.resolve(NodeAddress::Ip(([127, 0, 0, 1], 1).into()));
                let input = next_run_input(event_loop);
                assert!(event_loop.take_run_input(input, Time(0)).is_ok());
            }
        });
    }

    #[test]
    #[cfg(feature = "tracing")]
    fn a_host_with_another_ip_version_causes_a_warning() {
        with_event_loop(|event_loop, _| {
            event_loop.resolver.resolve(NodeAddress::Host("::1".to_string(), 1));
            let input = next_run_input(event_loop);
            assert!(event_loop.take_run_input(input, Time(0)).is_ok());
            let events = crate::threads::testing::logged_by(|| flush(event_loop, Time(0)));
            assert!(
                events.iter().any(|event| event["message"].contains("only IPv6")),
                "{events:?}"
            );
        });
    }

    #[test]
    fn a_shortage_lasts_from_a_failed_snapshot_to_the_next_saved_one() {
        with_event_loop(|event_loop, config| {
            let events = config.events();
            let failure = SnapshotFailure::Storage("disk full".to_string());
            event_loop.mailbox.enqueue(NodeInput::SnapshotWritten(Box::new(Err(failure))));
            event_loop.logger.log_snapshot_shortage(DelayedWork::Transfer, "disk full");
            event_loop.mailbox.enqueue(NodeInput::OfRun(2, RunInput::Saved));
            assert!(event_loop.take_inputs(Time(0)).is_ok());

            let has_reason = |event| matches!(event, Event::Shortage { reason: Some(_), .. });
            assert_eq!(events.try_iter().map(has_reason).collect::<Vec<_>>(), [true, true, false]);
            assert_eq!(event_loop.mailbox.recorder.snapshot_failures.load(Ordering::Relaxed), 1);
        });
    }

    #[test]
    fn the_metrics_count_each_datagram_once() {
        with_event_loop(|event_loop, _| {
            let peer = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            // No datagram can be as long as the second one.
            for bytes in [10, 70_000] {
                let batch = DatagramBatch::of(peer.local_addr().unwrap(), [vec![0; bytes]]);
                event_loop.output.datagrams.push(batch);
            }
            event_loop.engine.datagram(&mut [0; 10], Time(0));
            for second in 1..=2 {
                assert!(event_loop.process_output(Time(second * 1_000_000)).is_ok());
            }
            let labels = [DatagramLabel::Sent, DatagramLabel::SendFailed, DatagramLabel::Received];
            assert_eq!(labels.map(|label| recorded(event_loop, label)), [1, 1, 1]);
        });
    }

    /// After a restart, a node does not know its commit index until it hears from a leader.
    #[test]
    fn the_published_commit_index_does_not_decrease() {
        with_event_loop(|event_loop, _| {
            event_loop.mailbox.published.lock().status.commit_index = 5;
            assert!(event_loop.process_output(Time(0)).is_ok());
            assert_eq!(event_loop.mailbox.published.lock().status.commit_index, 5);
        });
    }

    /// A stopped node still reports its members. The next run has no log, so it knows none.
    #[test]
    fn the_members_of_an_earlier_run_are_replaced_in_the_status() {
        let (config, poll, mailbox) = single_node();
        let mut first_run = start(&config, &poll, &mailbox);
        commit_first_command(&mut first_run);
        first_run.shut_down(StopReason::Stopped);
        assert_eq!(mailbox.published.lock().status.members.len(), 1);
        let mut without_log = start(&config, &poll, &mailbox);
        assert!(without_log.process_output(Time(0)).is_ok());
        assert_eq!(mailbox.published.lock().status.members.len(), 0);
    }

    /// A follower represents all times before its start as 0. If it published this time, the
    /// contact would seem to be more recent than it was.
    #[test]
    fn a_contact_with_a_majority_before_the_start_is_not_published() {
        with_event_loop(|event_loop, _| {
            for (quorum_at, is_published) in [(Time(0), false), (Time(1), true)] {
                event_loop.engine.cluster_mut().set_quorum_at(quorum_at);
                assert!(event_loop.process_output(Time(1)).is_ok());
                assert_eq!(
                    event_loop.mailbox.published.lock().moments.quorum_at.is_some(),
                    is_published
                );
            }
        });
    }

    /// Under load, some entries are always waiting. If this counted as a stall, a busy node would
    /// be reported as unhealthy.
    #[test]
    fn each_commit_ends_a_stall_even_if_more_entries_are_waiting() {
        let dir = TempDir::new("stall");
        let (config, poll, mailbox) = durable_node(&dir);
        let mut event_loop = start(&config, &poll, &mailbox);
        commit_first_command(&mut event_loop);
        let started_at = event_loop.started_at;
        let stalled_since_us = || {
            let stalled_at = mailbox.published.lock().moments.commit_stalled_at;
            stalled_at.map(|at| at.since(started_at).as_micros())
        };
        let writes = [Time(1_000), Time(2_000)].map(|now| {
            request_command(&mut event_loop, now);
            flush(&mut event_loop, now);
            next_run_input(&event_loop)
        });
        assert_eq!(stalled_since_us(), Some(1_000));
        for (written, expected) in writes.into_iter().zip([Some(3_000), None]) {
            assert!(event_loop.take_run_input(written, Time(3_000)).is_ok());
            flush(&mut event_loop, Time(3_000));
            assert_eq!(stalled_since_us(), expected);
        }
    }

    /// The datagrams are sent in groups. Single ones would not fit into the default buffer of
    /// Linux.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_flood_of_datagrams_is_spread_over_several_iterations() {
        const COUNT: usize = 2 * MAX_DATAGRAMS_PER_ITERATION;
        with_event_loop(|event_loop, config| {
            let flood = DatagramBatch::of(own_address(config), vec![vec![0; 10]; COUNT]);
            event_loop.socket.send(&[flood], |_, _, error| panic!("{error:?}"));
            event_loop.take_datagrams(Time(0));
            assert!(event_loop.engine.counts().received < COUNT as u64);
            assert!(event_loop.has_work(Time(u64::MAX)), "the node would sleep");
            event_loop.take_datagrams(Time(0));
            assert_eq!(event_loop.engine.counts().received, COUNT as u64);
        });
    }

    /// `mio` has already reported the datagram, and does not report it again.
    #[cfg(unix)]
    #[test]
    fn a_datagram_is_received_in_the_iteration_after_an_error() {
        let (config, mut poll, mailbox) = single_node();
        let mut event_loop = start(&config, &poll, &mailbox);
        let peer = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        peer.send_to(&[0; 10], own_address(&config)).unwrap();
        poll.poll(&mut Events::with_capacity(16), Some(TIMEOUT)).unwrap();
        let socket = std::mem::replace(&mut event_loop.socket, DatagramSocket::broken());
        event_loop.take_datagrams(Time(0));
        assert!(!event_loop.has_work(Time(u64::MAX)), "a lasting error would keep the node busy");
        event_loop.socket = socket;
        mailbox.request_stop();
        event_loop.run(&mut poll);
        assert_eq!(event_loop.engine.counts().received, 1);
    }

    /// After a restart, the status contains the last membership in the log, committed or not.
    #[test]
    fn a_membership_that_is_replaced_at_the_same_index_is_published() {
        let snapshot = snapshot_of(b"state");
        let with_learner = |name: &str, term| {
            let mut members = snapshot.members.clone();
            let (name, address) = (name.to_string(), ([127, 0, 0, 1], 3).into());
            members.members.push(Member {
                name,
                address,
                node_id: None,
                role: MemberRole::Learner,
            });
            LogEntry { term, payload: Payload::Internal(InternalEntry::Members(Box::new(members))) }
        };
        let mut log = Log::with_base(Index(50), Term(1));
        log.append(with_learner("lost", Term(1)));
        let append = AppendEntries {
            term: Term(2),
            seq: 1,
            prev_log_index: Index(50),
            prev_log_term: Term(1),
            leader_commit: Index(51),
            entries: vec![with_learner("committed", Term(2))].into(),
        };
        let hard = HardState { cluster: Some(ClusterId(9)), term: Term(1), voted_for: None };
        let saved = PersistedState { node_id: NodeId(1), hard, snapshot: Some(snapshot), log };
        let (config, poll, mailbox) = single_node();
        let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
        let mut event_loop =
            EventLoop::new(&mailbox, &config, resources, &mut Some(saved), 1).unwrap();
        let published_learner = || mailbox.published.lock().status.members[2].name.clone();
        assert!(event_loop.process_output(Time(0)).is_ok());
        assert_eq!(published_learner(), "lost");

        let leader = NodeInstance { node_id: NodeId(2), boot_id: BootId(1) };
        let raft: &mut Raft = event_loop.engine.cluster_mut().raft_mut();
        raft.step(leader, RaftMessage::AppendEntries(append), Time(0)).unwrap();
        assert!(event_loop.process_output(Time(0)).is_ok());
        assert_eq!(published_learner(), "committed");
    }

    #[test]
    fn a_stored_transfer_continues_after_a_restart_until_it_is_abandoned() {
        let dir = TempDir::new("transfer");
        let (config, poll, mailbox) = durable_node(&dir);
        let snapshot_store = || {
            let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
            resources.disk.unwrap().0.take_snapshot_store()
        };
        let mut first_run = start(&config, &poll, &mailbox);
        commit_first_command(&mut first_run);
        first_run.shut_down(StopReason::Stopped);
        // Only whole blocks of the snapshot file survive a restart.
        const BLOCK_BYTES: usize = 1 << 20;
        let id = snapshot_of(&vec![7; BLOCK_BYTES]).id;
        snapshot_store()
            .store(&SnapshotPart { id, offset: 0, data: vec![7; BLOCK_BYTES] })
            .unwrap();

        let mut event_loop = start(&config, &poll, &mailbox);
        let transfer = event_loop.engine.cluster_mut().raft_mut().snapshots_mut().incoming.take();
        let transfer = transfer.expect("the transfer continues");
        assert_eq!((transfer.id(), transfer.received()), (id, BLOCK_BYTES as u64));
        flush(&mut event_loop, Time(0));
        event_loop.shut_down(StopReason::Stopped);
        assert_eq!(snapshot_store().incoming(), None);
    }

    #[test]
    fn a_shortage_lasts_from_a_failed_part_of_a_transfer_to_the_next_stored_one() {
        let dir = TempDir::new("failed-part");
        let (config, poll, mailbox) = durable_node(&dir);
        let events = config.events();
        let mut event_loop = start(&config, &poll, &mailbox);
        let snapshot = snapshot_of(b"state");
        // The first attempt fails, because the byte before this offset is not stored.
        for (offset, is_shortage) in [(1, true), (0, false)] {
            let mut transfer = SnapshotReceiver::resumed(snapshot.id, offset);
            transfer.take(offset, &snapshot.data.load().unwrap()[offset as usize..]);
            event_loop.engine.cluster_mut().raft_mut().snapshots_mut().incoming = Some(transfer);
            flush(&mut event_loop, Time(0));
            let stored = next_run_input(&event_loop);
            assert!(event_loop.take_run_input(stored, Time(0)).is_ok());
            let has_reason = |event| match event {
                Event::Shortage { reason, .. } => Some(reason.is_some()),
                _ => None,
            };
            assert_eq!(events.try_iter().filter_map(has_reason).collect::<Vec<_>>(), [is_shortage]);
        }
    }

    /// The config file names only "a", but "b" was added later and may continue the cluster.
    #[test]
    fn a_node_without_a_disk_creates_no_second_cluster_after_its_log_became_obsolete() {
        let (config, poll, mailbox) = single_node();
        let obsolete = starting_with(snapshot_of(b"state"));
        mailbox.mark_running(1);
        mailbox.published.lock().status.commit_index = 50;
        // This result of a thread belongs to the obsolete log.
        mailbox.enqueue(NodeInput::OfRun(1, RunInput::Saved));

        let retry = ShortageRetry { mailbox: &mailbox, config: &config, run: 1 };
        let lost_log = summarize_lost_log(&obsolete);
        let restarted =
            restart_with_empty_log(&retry, None, &poll, &mut Some(obsolete), lost_log.as_ref());
        let mut event_loop = restarted.unwrap().expect("the node was not stopped");
        assert!(mailbox.inputs().is_empty());
        event_loop.engine.tick(Time(0));
        flush(&mut event_loop, Time(0));
        let published = mailbox.published.lock();
        assert_eq!(published.status.waiting_for, ["b"]);
        assert_eq!(published.status.commit_index, 0);
    }

    /// The event loop can take a result of the state machine and the stop in one iteration.
    #[test]
    fn the_last_applied_entry_is_published_at_a_stop() {
        let (config, poll, mailbox) = single_node();
        let mut event_loop = start(&config, &poll, &mailbox);
        commit_first_command(&mut event_loop);
        request_command(&mut event_loop, Time(0));
        event_loop.engine.flush(&mut event_loop.output, Time(0));
        let published = || mailbox.published.lock().status.entry.as_ref().map(|entry| entry.index);
        let newest = event_loop.engine.newest().map(|entry| entry.index);
        assert!(published() < newest);
        event_loop.shut_down(StopReason::Stopped);
        assert_eq!(published(), newest);
    }

    #[test]
    fn a_stopped_node_with_a_disk_keeps_no_log_in_memory() {
        let dir = TempDir::new("stopped");
        let (config, poll, mailbox) = durable_node(&dir);
        let mut event_loop = start(&config, &poll, &mailbox);
        commit_first_command(&mut event_loop);
        let (saved, _) = event_loop.shut_down(StopReason::Stopped);
        assert_eq!((saved.hard.term, saved.log.last_index()), (Term(1), Index(0)));
    }

    #[test]
    fn a_queued_request_is_rejected_while_a_stop_waits_for_the_state_machine() {
        let (config, poll, mailbox) = single_node();
        let (hook_sender, hook_reports) = crossbeam_channel::unbounded();
        let limiter = Arc::<RequestLimiter>::default();
        let (sender, _reply) = new_slot();
        let responder = Responder::acquire(&limiter, 0, sender).unwrap();
        // The hook waits until the request has ended.
        let config = config.on_commit(move |_, _| {
            hook_sender.send("started").unwrap();
            let started_at = Instant::now();
            while limiter.requests() > 0 && started_at.elapsed() < TIMEOUT {
                std::thread::yield_now();
            }
            hook_sender.send(if limiter.requests() == 0 { "rejected" } else { "queued" }).unwrap();
        });
        let mut event_loop = start(&config, &poll, &mailbox);
        request_command(&mut event_loop, Time(0));
        run_until(&mut event_loop, Time(0), |_| !hook_reports.is_empty());
        mailbox.enqueue(NodeInput::Request(responder, Request::from("command")));
        event_loop.shut_down(StopReason::Stopped);
        assert_eq!(hook_reports.try_iter().collect::<Vec<_>>(), ["started", "rejected"]);
    }

    #[cfg(feature = "tracing")]
    #[test]
    fn a_write_that_fails_during_a_stop_is_logged() {
        let (config, poll, mailbox) = single_node();
        let event_loop = start(&config, &poll, &mailbox);
        mailbox.enqueue(NodeInput::OfRun(1, RunInput::DiskFailed("disk full".to_string())));
        let events =
            crate::threads::testing::logged_by(|| drop(event_loop.shut_down(StopReason::Stopped)));
        let warnings = events.iter().filter(|event| event["level"] == "WARN");
        let warnings: Vec<&str> = warnings.map(|event| event["message"].as_str()).collect();
        assert_eq!(warnings, ["the last writes are not on disk: disk full"]);
    }

    #[test]
    fn a_failure_of_the_protocol_just_before_a_stop_is_reported() {
        let (config, poll, mailbox) = single_node();
        let mut snapshot = snapshot_of(b"state");
        snapshot.members.versions.program = 7;
        let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
        mailbox.mark_running(1);
        let saved = &mut Some(starting_with(snapshot));
        EventLoop::new(&mailbox, &config, resources, saved, 1)
            .unwrap()
            .shut_down(StopReason::Stopped);
        assert_eq!(mailbox.run_state(), RunState::Failed);
        assert!(mailbox.failure_reason().contains("program version 7"));
    }
}
