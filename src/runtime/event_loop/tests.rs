use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::task::{Context, Wake, Waker};

use super::*;
use crate::Event;
use crate::mailbox::{RequestLimiter, RunState};
use crate::membership::address::NodeAddress;
use crate::runtime::resources::open_resources;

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

/// Returns the config, the poll and the mailbox of "a", the only node of a cluster.
fn single_node() -> (Config, Poll, Arc<Mailbox>) {
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let poll = Poll::new().unwrap();
    let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
    (Config::new([("a", free)]).unwrap(), poll, Arc::new(Mailbox::new("a", waker, None)))
}

#[test]
fn the_syncs_of_the_log_reach_the_protocol() {
    let dir = std::env::temp_dir().join(format!("kontiki-{}-syncs", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    let (config, mut poll, mailbox) = single_node();
    let config = config.with(serde_json::json!({ "data_dir": dir })).unwrap();
    let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
    let mut event_loop = EventLoop::new(&mailbox, &config, resources, &mut None, 1).unwrap();
    mailbox.mark_running(1);
    // The only voter bootstraps the cluster.
    event_loop.engine.tick(Time(0));
    event_loop.engine.flush(&mut event_loop.output, Time(0));
    assert!(event_loop.process_output(Time(0)).is_ok());
    let input = mailbox.inputs().recv_timeout(Duration::from_secs(20));
    assert!(matches!(input, Ok(NodeInput::OfRun(1, RunInput::Written(_)))), "no write in 20 s");
    mailbox.request_stop();

    let reason = event_loop.run(&mut poll);
    assert!(event_loop.engine.protocol().log_syncs() > 0);
    event_loop.shut_down(reason);
    let _ = std::fs::remove_dir_all(&dir);
}

/// The event loop takes both inputs in one iteration, so it ends before it checks for failures.
#[test]
fn an_error_of_the_state_machine_just_before_a_stop_is_reported() {
    let (config, mut poll, mailbox) = single_node();
    let config = config.on_commit(|_, _| {});
    let resources = open_resources(&config, "a", None, poll.registry()).unwrap();
    let mut event_loop = EventLoop::new(&mailbox, &config, resources, &mut None, 1).unwrap();
    mailbox.mark_running(1);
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

/// Otherwise, the node would never find a peer that has moved.
#[test]
fn a_name_can_be_resolved_again() {
    with_event_loop(|event_loop, _| {
        for _ in 0..2 {
            event_loop.resolver.resolve(NodeAddress::Ip(([127, 0, 0, 1], 1).into()));
            let input = event_loop.mailbox.inputs().recv_timeout(Duration::from_secs(20));
            let Ok(NodeInput::OfRun(2, input)) = input else { panic!("no result in 20 s") };
            assert!(event_loop.take_run_input(input, Time(0)).is_ok());
        }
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
