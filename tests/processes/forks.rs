//! `fork` copies a node into another process, but not its threads. In that process, `start` and all
//! requests return an error.

use std::env;
use std::pin::Pin;
use std::process;
use std::task::{Context, Poll, Waker};
use std::thread;

use crate::common::program::single_test;
use crate::common::single::{single_node_config, start_node};
use crate::common::{TIMEOUT, address, ask, memory_config, ms};
use kontiki::shared::SharedClient;
use kontiki::{RaftNode, RequestError, Role};
use serde_json::json;

/// Environment variable that is set in the process that forks.
const FORK: &str = "KONTIKI_FORKS";
const DONE: &str = "all calls have returned in the forked process";

/// Not a test. If the environment variable is set, the process becomes a daemon while it has two
/// nodes. One of them is a leader. The other one has no majority, so its request is pending.
#[test]
fn a_daemon() {
    if env::var(FORK).is_err() {
        return;
    }
    let leader = start_node(&single_node_config(), "single");
    ask(&leader, json!(1));
    let config = memory_config(["a", "b"].map(|name| (name, address()))).expect("valid nodes");
    let waiting = start_node(&config, "a");
    let mut pending = waiting.client_request(json!(1)).expect("accepted");

    // The first process ends here.
    nix::unistd::daemon(true, true).expect("the process forks");
    thread::spawn(|| {
        thread::sleep(TIMEOUT);
        println!("a call blocks in the forked process");
        process::exit(1);
    });

    let error = leader.start().expect_err("an error, because the thread does not exist here");
    assert!(error.to_string().contains("forked"), "{error}");
    let status = leader.check_committed_entry();
    assert_eq!((status.role, status.leader), (Role::Stopped, None));
    for _ in 0..3 {
        let reply = leader.client_request(json!(2)).and_then(|pending| pending.wait());
        assert_eq!(reply, Err(RequestError::Forked));
    }
    assert_eq!(pending.try_reply(), Err(RequestError::Forked));
    assert_eq!(pending.wait_timeout(ms(1)), Err(RequestError::Forked));
    let polled = Pin::new(&mut pending).poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(polled, Poll::Ready(Err(RequestError::Forked)));
    assert_eq!(pending.wait(), Err(RequestError::Forked));
    assert_eq!(SharedClient::new(&waiting).flush().wait(), Err(RequestError::Forked.into()));
    leader.stop();
    drop((leader, waiting));

    let own = RaftNode::new(single_node_config(), "single")
        .expect("a forked process can have its own nodes");
    own.start().expect("the node starts");
    ask(&own, json!(3));
    drop(own);
    println!("{DONE}");
    process::exit(0);
}

/// Programs may become daemons after they have created a node.
/// Pitfall: forked-process.
#[test]
fn calls_return_an_error_in_a_forked_process() {
    // The output ends when the forked process exits.
    let output = single_test(module_path!(), "a_daemon")
        .env(FORK, "1")
        .output()
        .expect("this program runs again");
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(out.contains(DONE), "{out}{err}");
}
