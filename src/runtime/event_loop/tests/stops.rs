//! The end of a run, and what the next run gets from it.

use super::*;
use crate::RaftNode;
use crate::cluster::summarize_lost_log;
use crate::cluster::wire::membership::LogSummary;
use crate::runtime::shortage_retry::ShortageRetry;
use crate::runtime::tests::NoState;
use crate::runtime::{NodeThread, StoppedNode, restart_with_empty_log};

/// Returns the state of "a" that consists of this snapshot.
fn starting_with(snapshot: Snapshot) -> PersistedState {
    let hard = HardState { cluster: Some(ClusterId(9)), term: Term(1), voted_for: None };
    let log = Log::with_base(snapshot.id.index, snapshot.id.term);
    PersistedState { node_id: NodeId(1), hard, snapshot: Some(snapshot), log }
}

/// The config file names only "a", but "b" was added later and may continue the cluster.
#[test]
fn a_node_without_a_disk_creates_no_second_cluster_after_its_log_became_obsolete() {
    let (config, poll, mailbox) = single_node();
    let obsolete = starting_with(snapshot_of(b"state"));
    mailbox.mark_running(1);
    mailbox.published.lock().commit_index = 50;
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
    assert_eq!(published.waiting_for, ["b"]);
    assert_eq!(published.commit_index, 0);
}

/// The event loop can take a result of the state machine and the stop in one iteration.
#[test]
fn the_last_applied_entry_is_published_at_a_stop() {
    let (config, poll, mailbox) = single_node();
    let mut event_loop = start(&config, &poll, &mailbox);
    commit_first_command(&mut event_loop);
    request_command(&mut event_loop, Time(0));
    event_loop.engine.flush(&mut event_loop.output, Time(0));
    let published = || mailbox.published.lock().entry.as_ref().map(|entry| entry.index);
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
    let (sender, _reply) = oneshot::async_channel();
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
    let events = crate::api::testing::logged_by(|| drop(event_loop.shut_down(StopReason::Stopped)));
    let warnings = events.iter().filter(|event| event["level"] == "WARN");
    let warnings: Vec<&str> = warnings.map(|event| event["message"].as_str()).collect();
    assert_eq!(warnings, ["the last writes are not on disk: disk full"]);
}

/// Found by a review: after `stop` and `start`, the node created a second cluster.
#[test]
fn a_node_without_a_disk_remembers_its_obsolete_log_while_it_is_stopped() {
    let (config, ..) = single_node();
    let lost_log = summarize_lost_log(&starting_with(snapshot_of(b"state")));
    let stopped = run_node(&config, PersistedState::empty(NodeId(3)), lost_log, |mailbox| {
        until("b to be reported as missing", || mailbox.published.lock().waiting_for == ["b"]);
        mailbox.request_stop();
    });
    assert!(stopped.lost_log.is_some());
}

/// Runs the node "a" until it is stopped. `while_running` gets its mailbox. The node stops itself
/// when it starts again with an empty log.
fn run_node(
    config: &Config,
    saved: PersistedState,
    lost_log: Option<LogSummary>,
    while_running: impl FnOnce(&Mailbox),
) -> StoppedNode {
    let (_, poll, mailbox) = single_node();
    let own_mailbox = mailbox.clone();
    let config = config.clone().state_machine(move |_| {
        own_mailbox.request_stop(); // has no effect before the first start
        NoState
    });
    let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
    let stopped_node = StoppedNode { poll, saved, contradiction: None, lost_log };
    let node = NodeThread { mailbox: mailbox.clone(), config, resources, stopped_node, run: 1 };
    let thread = std::thread::spawn(|| node.run());
    mailbox.enqueue(NodeInput::Start(crossbeam_channel::bounded(1).0));
    while_running(&mailbox);
    until("the stop", || thread.is_finished());
    thread.join().unwrap()
}

fn until(awaited: &str, mut condition: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < TIMEOUT, "timed out waiting for {awaited}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The memory of a learner is reset to an earlier state, as in a restored virtual machine.
#[test]
fn a_node_without_a_disk_records_the_log_that_it_gives_up() {
    let free = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
    let [a, b] = free.map(|socket| socket.local_addr().unwrap().port());
    let config = Config::try_from(serde_json::json!({
        "a": {"ip": "127.0.0.1", "port": a, "role": "learner"},
        "b": {"ip": "127.0.0.1", "port": b},
    }))
    .unwrap();
    let leader = RaftNode::new(&config, "b").unwrap();
    leader.start().unwrap();
    let mut saved = run_node(&config, PersistedState::empty(NodeId(3)), None, |mailbox| {
        // With two commands, the last entry is not the one that adds the learner.
        for _ in 0..2 {
            let index = leader.client_request(()).unwrap().wait().unwrap().index;
            until("the commit", || mailbox.published.lock().commit_index >= index);
        }
        mailbox.request_stop();
    })
    .saved;
    saved.log.truncate_from(saved.log.last_index());
    let last_index = saved.log.last_index();
    let stopped = run_node(&config, saved, None, |_| drop(leader.client_request(())));
    assert_eq!(stopped.lost_log.map(|log| log.last_index), Some(last_index));
}

#[test]
fn a_failure_of_the_protocol_just_before_a_stop_is_reported() {
    let (config, poll, mailbox) = single_node();
    let mut snapshot = snapshot_of(b"state");
    snapshot.members.versions.program = 7;
    let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
    mailbox.mark_running(1);
    let saved = &mut Some(starting_with(snapshot));
    EventLoop::new(&mailbox, &config, resources, saved, 1).unwrap().shut_down(StopReason::Stopped);
    assert_eq!(mailbox.run_state(), RunState::Failed);
    assert!(mailbox.failure_reason().contains("program version 7"));
}
