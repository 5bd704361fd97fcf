use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Wake, Waker};

use super::*;
use crate::mailbox::{RequestLimiter, RunState};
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
