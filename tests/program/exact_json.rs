//! The program passes JSON on as text, so numbers keep all their digits.

use kontiki::shared::{Error, SharedClient};
use kontiki::{BoxError, Client, Entry, Fatal, Replicated, Request, RequestError, Restorable};
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use crate::assert_contains;
use crate::common::{ask, request_error, until_some};
use crate::shared::Site;

/// An `f64` rounds this number to 2.5e19.
const WIDE: u128 = 25_000_000_000_000_000_001;

#[test]
fn get_and_watch_print_integers_of_128_bits() {
    let site = Site::new();
    let version = SharedClient::new(&site.node).map("m").put("k", &WIDE).wait().expect("a commit");
    let line = format!("{{\"key\":\"k\",\"value\":{WIDE},\"version\":{version}}}\n");
    assert_eq!(site.run("get m k", 0), line);
    assert_eq!(site.run("get m", 0), line);
    let _watch = site.spawn_watch("m", "changes");
    assert_eq!(site.wait_lines("changes", 2), format!("{{\"reset\":true}}\n{line}"));
}

#[test]
fn put_and_push_store_integers_of_128_bits() {
    let site = Site::new();
    let shared = SharedClient::new(&site.node);
    let limits = (i128::MIN, u128::MAX);
    site.run(&format!("put m k [{},{}]", limits.0, limits.1), 0);
    assert_eq!(shared.map("m").get("k").wait().expect("a read").map(|it| it.value), Some(limits));
    site.run(&format!("push q {WIDE}"), 0);
    assert_eq!(*shared.queue::<u128>("q").take().wait().expect("a job"), WIDE);
}

#[test]
fn set_aside_prints_integers_of_128_bits() {
    let site = Site::new();
    let shared = SharedClient::new(&site.node);
    shared.queue("q").push(&WIDE).wait().expect("a commit");
    assert!(matches!(shared.queue::<u8>("q").attempts(1).take().wait(), Err(Error::Value(_))));
    let line = until_some("the job", || {
        Some(site.run("set-aside q --json", 0)).filter(|line| !line.is_empty())
    });
    assert_contains(&line, &format!(",\"value\":{WIDE}}}\n"));
}

#[test]
fn owner_prints_integers_of_128_bits() {
    let site = Site::new();
    let lock = SharedClient::new(&site.node).label("me").lock("l").publishing(&WIDE);
    let guard = lock.acquire().wait().expect("a free lock");
    let owner = format!(r#""label":"me","member":"a","token":{},"value":{WIDE}"#, guard.token());
    let line = format!(
        r#"{{"lock":"l","lock_delay":null,"owner":{{{owner}}},"waiter_count":0,"waiters":[]}}"#
    );
    let output = site.run("owner l --json", 0);
    let (start, rest) = output.split_once(r#""held_for_seconds":"#).expect("the time");
    assert_eq!(start.to_string() + rest.split_once(',').expect("more").1, line + "\n");
}

#[test]
fn json_with_line_breaks_is_stored_and_printed_as_one_line() {
    let site = Site::new();
    let spaced = "{\r\n\t\"b\": \"\\\" \u{9b}\",\n\t\"a\": [1.50, true]\n}";
    let shared = SharedClient::new(&site.node);
    let map = shared.map::<Box<RawValue>>("m");
    crate::finish(site.command("put m k").arg(spaced), 0);
    let stored = map.get("k").wait().expect("a read").expect("the key").value;
    assert_eq!(stored.get(), "{\"b\":\"\\\" \u{9b}\",\"a\":[1.50,true]}");

    let spaced = RawValue::from_string(spaced.to_string()).expect("JSON");
    map.put("k", &spaced).wait().expect("a commit");
    let _guard = shared.lock("l").publishing(&spaced).acquire().wait().expect("a free lock");
    for arguments in ["get m", "owner l --json"] {
        assert_contains(&site.run(arguments, 0), r#""value":{"b":"\" \u009b","a":[1.50,true]}"#);
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Balance(u128);

impl Replicated for Balance {
    type Command = u8;
    type Reply = u128;

    fn apply(&mut self, amount: u8, _: &Entry) -> Result<u128, Fatal> {
        self.0 += u128::from(amount);
        Ok(self.0)
    }
}

#[test]
fn replies_with_integers_of_128_bits_are_printed_as_json() {
    let site = Site::with(json!({}), |config| config.state_machine(|_| Balance(WIDE - 1)));
    for arguments in ["command 1 --id first", "lookup first"] {
        assert_eq!(site.run(arguments, 0), format!("{WIDE}\n"), "{arguments}");
    }
}

#[test]
fn a_query_returns_a_state_with_integers_of_128_bits() {
    let site = Site::with(json!({}), |config| config.state_machine(|_| Balance(WIDE)));
    assert_eq!(site.run("query", 0), format!("{WIDE}\n"));
    assert_eq!(ask(&site.node, Request::query(&())).parse::<u128>().expect("a number"), WIDE);
    assert_eq!(Client::<Balance>::new(&site.node).watch(&()).wait(), Ok(WIDE));
}

#[test]
fn a_query_with_an_integer_of_128_bits_is_refused() {
    let site = Site::with(json!({}), |config| config.state_machine(|_| Balance(0)));
    for request in [Request::query(&WIDE), Request::local(&[WIDE]), Request::watch(&WIDE)] {
        assert_contains(&request_error(&site.node, request).to_string(), "more than 64 bits");
    }
}

#[test]
fn a_query_without_a_state_machine_returns_integers_of_128_bits() {
    let site = Site::with(json!({}), |config| config);
    ask(&site.node, Request::command(&[WIDE]));
    assert_eq!(site.run("query", 0), format!("[{WIDE}]\n"));
}

/// A state that is its own snapshot.
struct Saved(Vec<u8>);

impl Replicated for Saved {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
}

impl Restorable for Saved {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.0.clone())
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = snapshot.to_vec();
        Ok(())
    }
}

#[test]
fn a_query_returns_a_snapshot_of_the_program_only_if_it_is_json() {
    let site = Site::with(json!({}), |it| it.state_machine(|_| Saved(WIDE.to_string().into())));
    assert_eq!(site.run("query", 0), format!("{WIDE}\n"));

    let site = Site::with(json!({}), |it| it.state_machine(|_| Saved(b"\x89PNG".into())));
    let answer = Client::<Saved>::new(&site.node).ask::<Option<u8>>(&()).wait();
    let Err(RequestError::Invalid { reason, .. }) = answer else { panic!("{answer:?}") };
    assert_contains(&reason, "implement `on_query`");
}

#[test]
fn other_replies_of_bytes_are_printed_in_base64() {
    let site = Site::with(json!({}), |config| config);
    for (bytes, line) in [(&b"\x89PNG"[..], "\"iVBORw==\"\n"), (b"123", "\"MTIz\"\n")] {
        site.node.client_request(Request::bytes(bytes)).expect("a node").wait().expect("a commit");
        assert_eq!(site.run("query", 0), line);
    }
}
