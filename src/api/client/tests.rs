//! Tests the encoding and validation of commands and queries, and all ways to wait for an answer.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;

use serde_json::{Value, json};

use super::pending::thread_waker;
use super::*;
use crate::api::callback_guard::{self, Process};
use crate::api::error::RequestError;
use crate::types::encoding::json::MAX_DEPTH;
use crate::types::encoding::output::Output;

fn deep(levels: usize) -> String {
    "[".repeat(levels) + &"]".repeat(levels)
}

fn deep_value(levels: usize) -> Value {
    (0..levels).fold(Value::Null, |inner, _| json!([inner]))
}

#[track_caller]
fn json_of(request: Request) -> String {
    match request.kind {
        RequestKind::Command { buf, .. } => String::from_utf8(buf.value().to_vec()).unwrap(),
        RequestKind::Read { query: StateQuery::Json(json), .. } => {
            String::from_utf8(json.to_vec()).unwrap()
        }
        RequestKind::Read { query, .. } => panic!("{query:?}"),
        RequestKind::Change(conf_change) => panic!("{conf_change:?}"),
        RequestKind::Compare => panic!("a comparison"),
        RequestKind::Invalid { reason } => panic!("{reason}"),
    }
}

#[track_caller]
fn reason_of(request: Request) -> String {
    match request.kind {
        RequestKind::Invalid { reason } => reason,
        _ => panic!("the request is valid"),
    }
}

#[test]
fn commands_and_queries_are_json() {
    assert_eq!(json_of(Request::from(json!({"val": 1}))), r#"{"val":1}"#);
    assert_eq!(json_of(Request::from(&json!("x"))), r#""x""#);
    assert_eq!(json_of(Request::command("text")), r#""text""#);
    assert_eq!(json_of(Request::query(&("of", 1))), r#"["of",1]"#);
    assert_eq!(json_of(Request::command(&BTreeMap::from([(1, 2)]))), r#"{"1":2}"#);
}

#[test]
fn any_serializable_value_is_a_command() {
    #[derive(Clone, Copy, serde::Serialize)]
    enum Counter {
        Add(i64),
        Reset,
    }
    assert_eq!(json_of(Counter::Add(1).into()), r#"{"Add":1}"#);
    assert_eq!(json_of((&Counter::Reset).into()), r#""Reset""#);
    assert_eq!(json_of("text".into()), r#""text""#);
    assert_eq!(json_of(Request::from(Counter::Add(2)).id("a")), r#"{"Add":2}"#);
}

#[test]
fn replies_are_parsed_like_entries() {
    let reply = Reply { value: json!([7, "a"]), ..reply(1) };
    assert_eq!(reply.parse::<(u64, &str)>().unwrap(), (7, "a"));
    assert!(reply.parse::<String>().is_err());
}

#[test]
fn numbers_must_be_finite() {
    for request in [Request::command(&f64::NAN), Request::query(&[Some(f32::INFINITY)])] {
        assert!(matches!(request.kind, RequestKind::Invalid { reason } if reason.contains("NaN")));
    }
    assert_eq!(json_of(Request::command(&u128::MAX)), u128::MAX.to_string());
}

#[test]
fn values_that_cannot_be_encoded_are_invalid() {
    // A state machine could use this string as the key of an object, which `serde_json` could then
    // be unable to decode.
    let reserved = ("set", "$serde_json::private::RawValue");
    assert!(reason_of(Request::command(&reserved)).contains("reserved"));
    json_of(Request::command("the key \"$serde_json::private::RawValue\""));
    let keys = BTreeMap::from([((1, 2), 3)]);
    assert!(reason_of(Request::command(&keys)).contains("cannot be encoded as JSON"));
    let keys = BTreeMap::from([(vec![1], 3)]);
    assert!(reason_of(Request::query(&keys)).contains("cannot be encoded as JSON"));
}

#[test]
fn the_maximum_depth_is_that_of_the_parser() {
    assert!(serde_json::from_str::<Value>(&deep(MAX_DEPTH)).is_ok());
    assert!(serde_json::from_str::<Value>(&deep(MAX_DEPTH + 1)).is_err());
    json_of(Request::from(deep_value(MAX_DEPTH)));
    json_of(Request::command(&deep_value(MAX_DEPTH)));
    for levels in [MAX_DEPTH + 1, 200] {
        assert!(reason_of(Request::from(deep_value(levels))).contains("nested too deeply"));
    }
}

#[test]
fn a_failing_serializer_makes_the_request_invalid() {
    struct Failing;
    impl Serialize for Failing {
        fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(serde::ser::Error::custom("the file is locked"))
        }
    }
    assert!(reason_of(Request::command(&Failing)).contains("the file is locked"));
    assert!(reason_of(Request::command(&Failing).id("a")).contains("the file is locked"));
}

#[test]
fn only_commands_accept_ids_and_ids_have_1_to_256_bytes() {
    let id_of = |request: Request| match request.kind {
        RequestKind::Command { id, .. } => id.map(String::from),
        _ => panic!("not a command"),
    };
    let longest = "ä".repeat(128);
    assert_eq!(id_of(Request::from(json!(1))), None);
    assert_eq!(id_of(Request::from(json!(1)).id(&longest)), Some(longest.clone()));
    assert_eq!(id_of(Request::from(json!(1)).id("a").id("b")), Some("b".to_string()));
    assert!(reason_of(Request::from(json!(1)).id("")).contains("empty"));
    assert!(reason_of(Request::from(json!(1)).id(longest.clone() + "a")).contains("257"));
    assert!(reason_of(Request::query(&1).id("a")).contains("query"));
    assert!(reason_of(Request::lookup("a").id("a")).contains("lookup"));
    assert!(reason_of(Request::lookup("")).contains("empty"));
    assert!(reason_of(Request::lookup(longest + "a")).contains("257"));
}

#[test]
fn an_address_without_a_port_is_reported_as_it_was_written() {
    for address in ["127.0.0.1", "node3.example", "node3.example:70000", "fd00::5", "[::1]"] {
        let reason = reason_of(Request::add_member("x", address));
        assert!(reason.starts_with(&format!("the port of {address} is missing")), "{reason}");
    }
}

#[test]
fn debug_shows_the_request() {
    let shown = |request: Request| format!("{request:?}");
    assert_eq!(shown(Request::from(json!([1]))), "Request::command([1])");
    assert_eq!(shown(Request::bytes(b"a\0").id("b")), r#"Request::bytes(b"a\x00").id("b")"#);
    assert_eq!(shown(Request::query(&1)), "Request::query(1)");
    assert_eq!(shown(Request::local(&1)), "Request::local(1)");
    assert_eq!(shown(Request::lookup("a")), "Request::lookup(\"a\")");
    assert!(shown(Request::lookup("")).starts_with("Request::invalid("));
}

fn reply(index: u64) -> Reply {
    raw_reply(index).decode()
}

fn raw_reply(index: u64) -> RawReply {
    RawReply::new(index, 1, Some(Output::Json(json!({"ok": index}))))
}

fn pending() -> (oneshot::Sender<RequestResult>, Pending) {
    let (sender, receiver) = oneshot::async_channel();
    (sender, Pending::new(receiver, Process::current()))
}

fn block_on<F: Future + Unpin>(mut future: F) -> F::Output {
    let waker = thread_waker();
    loop {
        match Pin::new(&mut future).poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

/// A waker that counts its calls.
#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn pending_implements_the_usual_traits() {
    fn check<T: Send + Sync + Unpin + fmt::Debug + 'static>(_: &T) {}
    let (sender, mut pending) = pending();
    check(&pending);
    assert_eq!(format!("{pending:?}"), "Pending { answer: None }");
    sender.send(Err(RequestError::Stopped)).unwrap();
    assert_eq!(pending.try_reply(), Err(RequestError::Stopped));
    assert_eq!(
        format!("{pending:?}"),
        "Pending { answer: Some(Err(the node was stopped, and the request was not committed)) }"
    );
}

#[test]
fn all_methods_return_the_same_answer_again() {
    let (sender, mut pending) = pending();
    assert_eq!(pending.try_reply(), Ok(None));
    assert_eq!(pending.wait_timeout(Duration::ZERO), Ok(None));
    assert_eq!(pending.wait_timeout(Duration::from_millis(1)), Ok(None));
    sender.send(Ok(raw_reply(4))).unwrap();
    assert_eq!(block_on(&mut pending), Ok(reply(4)));
    assert_eq!(block_on(&mut pending), Ok(reply(4)), "polled again after the answer was ready");
    assert_eq!(pending.try_reply(), Ok(Some(reply(4))));
    assert_eq!(pending.wait_timeout(Duration::ZERO), Ok(Some(reply(4))));
    assert_eq!(pending.wait_timeout(Duration::MAX), Ok(Some(reply(4))));
    assert_eq!(pending.wait(), Ok(reply(4)));
}

#[test]
fn the_outcome_is_unknown_if_the_sender_is_dropped() {
    let (sender, mut pending) = pending();
    assert_eq!(pending.try_reply(), Ok(None));
    drop(sender);
    assert_eq!(pending.try_reply(), Err(RequestError::Unknown));
    assert_eq!(block_on(&mut pending), Err(RequestError::Unknown));
    assert_eq!(pending.wait_timeout(Duration::MAX), Err(RequestError::Unknown));
    assert_eq!(pending.wait(), Err(RequestError::Unknown));
}

#[test]
fn a_dropped_pending_does_not_affect_the_sender() {
    let (sender, mut dropped) = pending();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(wakes.clone());
    assert!(Pin::new(&mut dropped).poll(&mut Context::from_waker(&waker)).is_pending());
    drop(dropped);
    assert!(sender.send(Ok(raw_reply(1))).is_err());
    assert_eq!(wakes.0.load(Ordering::SeqCst), 0);
    drop(pending());
}

#[test]
fn try_reply_does_not_replace_the_waker_of_a_task() {
    let (sender, mut pending) = pending();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(wakes.clone());
    let mut context = Context::from_waker(&waker);
    assert!(Pin::new(&mut pending).poll(&mut context).is_pending());
    assert!(Pin::new(&mut pending).poll(&mut context).is_pending());
    assert_eq!(pending.try_reply(), Ok(None));
    sender.send(Ok(raw_reply(1))).unwrap();
    assert_eq!(wakes.0.load(Ordering::SeqCst), 1);
    assert_eq!(pending.wait(), Ok(reply(1)));
}

#[test]
fn waiting_threads_are_woken() {
    let threads: Vec<_> = (0..64)
        .map(|n| {
            let (sender, mut pending) = pending();
            let waiting = thread::spawn(move || match n % 4 {
                0 => pending.wait(),
                1 => block_on(pending),
                2 => pending.wait_timeout(Duration::MAX).map(|reply| reply.expect("no limit")),
                _ => loop {
                    match pending.wait_timeout(Duration::from_micros(70)) {
                        Ok(Some(reply)) => break Ok(reply),
                        Ok(None) => (),
                        Err(error) => break Err(error),
                    }
                },
            });
            (n, sender, waiting)
        })
        .collect();
    let (answered, unanswered): (Vec<_>, Vec<_>) =
        threads.into_iter().partition(|(n, ..)| n % 8 < 6);
    // Most threads are parked by now, but the test does not depend on it.
    thread::sleep(Duration::from_millis(2));
    for (n, sender, waiting) in answered {
        sender.send(Ok(raw_reply(n))).unwrap();
        assert_eq!(waiting.join().unwrap(), Ok(reply(n)));
    }
    for (_, sender, waiting) in unanswered {
        drop(sender);
        assert_eq!(waiting.join().unwrap(), Err(RequestError::Unknown));
    }
}

#[test]
fn a_thread_reuses_its_waker() {
    let (requests, node) = crossbeam_channel::unbounded::<oneshot::Sender<RequestResult>>();
    let node = thread::spawn(move || {
        for (n, sender) in node.iter().enumerate() {
            let _ = sender.send(Ok(raw_reply(n as u64)));
        }
    });
    for n in 0..2000 {
        let (sender, pending) = pending();
        requests.send(sender).unwrap();
        assert_eq!(pending.wait(), Ok(reply(n)));
    }
    assert!(thread_waker().will_wake(&thread_waker()));
    drop(requests);
    node.join().unwrap();
}

#[test]
fn waiting_in_a_callback_does_not_block() {
    let (sender, mut first) = pending();
    let _guard = callback_guard::enter();
    assert_eq!(first.wait_timeout(Duration::MAX), Err(RequestError::InCallback));
    assert_eq!(first.try_reply(), Ok(None), "the request continues");
    sender.send(Ok(raw_reply(1))).unwrap();
    assert_eq!(first.wait(), Ok(reply(1)), "an existing answer is returned");
    let (_sender, second) = pending();
    assert_eq!(second.wait(), Err(RequestError::InCallback));
}

/// Otherwise, the address would differ from the same one in a config.
#[test]
fn the_address_of_a_new_member_is_normalized() {
    let mapped = NodeAddress::Ip("[::ffff:10.0.0.4]:1".parse().unwrap());
    let upper_case = NodeAddress::Host("Node3.example".to_string(), 1);
    for (address, expected) in [(mapped, "10.0.0.4:1"), (upper_case, "node3.example:1")] {
        let requests = [address, expected.into()].map(|it| Request::add_member("a", it));
        assert_eq!(format!("{:?}", requests[0]), format!("{:?}", requests[1]));
    }
}

/// `value` is `Null` in both cases, which must not be taken for `None`.
#[test]
fn a_reply_without_a_json_value_is_not_parsed_as_null() {
    let text = Output::Bytes(u128::MAX.to_string().into());
    assert_eq!(
        RawReply::new(1, 1, Some(text)).decode().parse::<Option<u128>>().unwrap(),
        Some(u128::MAX)
    );
    assert!(RawReply::new(1, 1, None).decode().parse::<Option<u8>>().is_err());
}
