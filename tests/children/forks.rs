//! A process that forks while it has nodes.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::{process, thread};

#[cfg(feature = "shared")]
use kontiki::shared::SharedClient;
use kontiki::{RaftNode, RequestError, Role};
use serde_json::json;

use crate::common::single::{single_node_config, start_node};
use crate::common::{TIMEOUT, address, ask, memory_config, ms};

/// Becomes a daemon while it has two nodes. One of them is a leader. The other one has no majority,
/// so its request is pending.
pub fn become_daemon() {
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
    #[cfg(feature = "shared")]
    assert_eq!(SharedClient::new(&waiting).flush().wait(), Err(RequestError::Forked.into()));
    leader.stop();
    drop((leader, waiting));

    let own = RaftNode::new(single_node_config(), "single")
        .expect("a forked process can have its own nodes");
    own.start().expect("the node starts");
    ask(&own, json!(3));
    drop(own);
    println!("all calls have returned in the forked process");
    process::exit(0);
}
