mod stops;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::task::{Context, Wake, Waker};
use std::time::Instant;

use bytes::Bytes;

use super::*;
use crate::Event;
use crate::api::client::{RawReply, Request};
use crate::api::status::MemberRole;
use crate::raft::log::Log;
use crate::raft::message::{AppendEntries, RaftMessage};
use crate::raft::snapshot_transfer::{SnapshotPart, SnapshotReceiver};
use crate::raft::{HardState, Raft};
use crate::runtime::mailbox::{RequestLimiter, RunState};
use crate::runtime::resources::open_resources;
use crate::storage::tests::directories::TempDir;
use crate::types::encoding::output::{LARGE_BUFFER_BYTES, Output};
use crate::types::encoding::snapshot;
use crate::types::ids::{ClusterId, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{Member, Membership};
use crate::types::snapshot::Snapshot;

/// Maximum time for which a test waits for another thread.
const TIMEOUT: Duration = Duration::from_secs(20);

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
    let (limiter, woken) = (Arc::<RequestLimiter>::default(), Arc::<Mutex<Vec<usize>>>::default());
    let mut output = EngineOutput::default();
    let mut waiting = Vec::new();
    for number in 0..3 {
        let (sender, mut receiver) = oneshot::async_channel();
        let responder = Responder::acquire(&limiter, 0, sender).expect("there is room");
        let waker = Waker::from(Arc::new(Woken(number, woken.clone())));
        let result = Pin::new(&mut receiver).poll(&mut Context::from_waker(&waker));
        assert!(result.is_pending());
        output.results.push((responder, Err(RequestError::Stopped)));
        waiting.push(receiver);
    }
    reply_to_clients(&mut output, &Recorder::default(), Time(0));
    assert_eq!(*woken.lock().expect("a lock"), [2, 1, 0]);
}

/// The event loop must not free them itself: for a large JSON value, this takes seconds.
#[test]
fn replies_that_no_client_waits_for_are_returned() {
    let mut output = EngineOutput::default();
    let (sender, receiver) = oneshot::async_channel();
    drop(receiver);
    let responder = Responder::acquire(&Arc::default(), 0, sender).expect("there is room");
    let answer = Err(RequestError::Stopped);
    output.results.push((responder, answer.clone()));
    assert_eq!(reply_to_clients(&mut output, &Recorder::default(), Time(0)), [answer]);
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
    let responder = Responder::acquire(&Arc::default(), 0, oneshot::async_channel().0).unwrap();
    event_loop.output.results.push((responder, Ok(reply)));
    event_loop.run(&mut poll);
    assert_eq!(dropped_by.try_recv().unwrap().as_deref(), Some("a-machine"));
}

/// Returns the config, the poll and the mailbox of "a", the only node of a cluster.
fn single_node() -> (Config, Poll, Arc<Mailbox>) {
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let poll = Poll::new().unwrap();
    let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
    (Config::new([("a", free)]).unwrap(), poll, Arc::new(Mailbox::new("a", waker, None)))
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
    let responder = Responder::acquire(&Arc::default(), 0, oneshot::async_channel().0).unwrap();
    event_loop.engine.request(responder, Request::from("command"), now);
}

/// Runs the node until `is_done` returns `true`. Its clock stays at `now`.
fn run_until(event_loop: &mut EventLoop<'_>, now: Time, is_done: impl Fn(&EventLoop<'_>) -> bool) {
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
            let responder = Responder::acquire(&Arc::default(), 0, oneshot::async_channel().0);
            event_loop.mailbox.enqueue(NodeInput::Request(responder.unwrap(), Request::from("x")));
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
        let events = crate::api::program_log::tests::logged_by(|| flush(event_loop, Time(0)));
        assert!(events.iter().any(|event| event["message"].contains("only IPv6")), "{events:?}");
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
        event_loop.mailbox.published.lock().commit_index = 5;
        assert!(event_loop.process_output(Time(0)).is_ok());
        assert_eq!(event_loop.mailbox.published.lock().commit_index, 5);
    });
}

/// A stopped node still reports its members. The next run has no log, so it knows none.
#[test]
fn the_members_of_an_earlier_run_are_replaced_in_the_status() {
    let (config, poll, mailbox) = single_node();
    let mut first_run = start(&config, &poll, &mailbox);
    commit_first_command(&mut first_run);
    first_run.shut_down(StopReason::Stopped);
    assert_eq!(mailbox.published.lock().members.len(), 1);
    let mut without_log = start(&config, &poll, &mailbox);
    assert!(without_log.process_output(Time(0)).is_ok());
    assert_eq!(mailbox.published.lock().members.len(), 0);
}

/// A follower represents all times before its start as 0. If it published this time, the contact
/// would seem to be more recent than it was.
#[test]
fn a_contact_with_a_majority_before_the_start_is_not_published() {
    with_event_loop(|event_loop, _| {
        for (quorum_at, is_published) in [(Time(0), false), (Time(1), true)] {
            event_loop.engine.cluster_mut().set_quorum_at(quorum_at);
            assert!(event_loop.process_output(Time(1)).is_ok());
            assert_eq!(event_loop.mailbox.published.lock().quorum_at.is_some(), is_published);
        }
    });
}

/// Under load, some entries are always waiting. If this counted as a stall, a busy node would be
/// reported as unhealthy.
#[test]
fn each_commit_ends_a_stall_even_if_more_entries_are_waiting() {
    let dir = TempDir::new("stall");
    let (config, poll, mailbox) = durable_node(&dir);
    let mut event_loop = start(&config, &poll, &mailbox);
    commit_first_command(&mut event_loop);
    let started_at = event_loop.started_at;
    let stalled_since_us = || {
        let stalled_at = mailbox.published.lock().commit_stalled_at;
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

#[test]
fn the_duration_of_a_write_reaches_the_spin_limit() {
    let dir = TempDir::new("spin");
    let (config, poll, mailbox) = durable_node(&dir);
    let mut event_loop = start(&config, &poll, &mailbox);
    commit_first_command(&mut event_loop);
    event_loop.spin_limit = SpinLimit::new(100);
    request_command(&mut event_loop, Time(1_000));
    flush(&mut event_loop, Time(1_000));
    let written = next_run_input(&event_loop);
    assert!(event_loop.take_run_input(written, Time(1_200)).is_ok());
    assert_eq!(event_loop.spin_limit.max_time(Some(0)), Duration::from_micros(500));
}

#[test]
fn the_end_of_the_log_reaches_the_spin_limit() {
    let (config, mut poll, mailbox) = single_node();
    let own_mailbox = Arc::clone(&mailbox);
    let config = config.on_commit(move |_, _| own_mailbox.request_stop());
    let mut event_loop = start(&config, &poll, &mailbox);
    event_loop.spin_limit = SpinLimit::new(100);
    (0..64).for_each(|_| request_command(&mut event_loop, Time(0)));
    event_loop.run(&mut poll);
    // Entries that the limit has not seen would count as a new batch, and raise it.
    let last_index = event_loop.engine.cluster().raft().log().last_index();
    event_loop.spin_limit.on_iteration(last_index, Time(u64::MAX));
    assert_eq!(event_loop.spin_limit.max_time(None), Duration::from_micros(100));
}

/// The datagrams are sent in groups. Single ones would not fit into the default buffer of Linux.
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

/// Returns a snapshot at entry 50 of a cluster with the voters "a" and "b".
fn snapshot_of(state: &[u8]) -> Snapshot {
    let voter = |(name, node_id): (&str, u64)| Member {
        name: name.to_string(),
        address: ([127, 0, 0, 1], node_id as u16).into(),
        node_id: Some(NodeId(node_id)),
        role: MemberRole::Voter,
    };
    let members = Membership::new(ClusterId(9), [("a", 1), ("b", 2)].map(voter).to_vec());
    snapshot::make((Index(50), Term(1)), (Index(1), &members), &Default::default(), state)
}

/// After a restart, the status contains the last membership in the log, committed or not.
#[test]
fn a_membership_that_is_replaced_at_the_same_index_is_published() {
    let snapshot = snapshot_of(b"state");
    let with_learner = |name: &str, term| {
        let mut members = snapshot.members.clone();
        let (name, address) = (name.to_string(), ([127, 0, 0, 1], 3).into());
        members.members.push(Member { name, address, node_id: None, role: MemberRole::Learner });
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
    let mut event_loop = EventLoop::new(&mailbox, &config, resources, &mut Some(saved), 1).unwrap();
    let published_learner = || mailbox.published.lock().members[2].status.name.clone();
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
    snapshot_store().store(&SnapshotPart { id, offset: 0, data: vec![7; BLOCK_BYTES] }).unwrap();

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
        transfer.take(offset, snapshot.data.load().unwrap().slice(offset as usize..));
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
