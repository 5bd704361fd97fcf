//! The end of a run, and what the next run gets from it.

use super::*;
use crate::protocol::summarize_lost_log;
use crate::runtime::shortage_retry::ShortageRetry;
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
    let events =
        crate::program_log::tests::logged_by(|| drop(event_loop.shut_down(StopReason::Stopped)));
    let warnings = events.iter().filter(|event| event["level"] == "WARN");
    let warnings: Vec<&str> = warnings.map(|event| event["message"].as_str()).collect();
    assert_eq!(warnings, ["the last writes are not on disk: disk full"]);
}

/// Found by a review: after `stop` and `start`, the node created a second cluster.
#[test]
fn a_node_without_a_disk_remembers_its_obsolete_log_while_it_is_stopped() {
    let (config, poll, mailbox) = single_node();
    let lost_log = summarize_lost_log(&starting_with(snapshot_of(b"state")));
    let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
    let saved = PersistedState::empty(NodeId(3));
    let stopped_node = StoppedNode { poll, saved, contradiction: None, lost_log };
    let node = NodeThread { mailbox: mailbox.clone(), config, resources, stopped_node, run: 1 };
    let thread = std::thread::spawn(|| node.run());
    mailbox.enqueue(NodeInput::Start(crossbeam_channel::bounded(1).0));
    let (started_at, waits) = (Instant::now(), || mailbox.published.lock().waiting_for == ["b"]);
    while !waits() && started_at.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(waits());
    mailbox.request_stop();
    assert!(thread.join().unwrap().lost_log.is_some());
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
