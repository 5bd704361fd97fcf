//! Runs the thread of a node through starts and stops, with real sockets on loopback.

use std::time::{Duration, Instant};

use crate::RaftNode;
use crate::api::config::Config;
use crate::cluster::summarize_lost_log;
use crate::cluster::wire::message::LogSummary;
use crate::raft::PersistedState;
use crate::runtime::mailbox::{Mailbox, NodeInput};
use crate::runtime::testing::{NoState, TIMEOUT, single_node, snapshot_of, starting_with};
use crate::runtime::{NodeThread, StoppedNode, open_resources};
use crate::types::ids::NodeId;

/// Found by a review: after `stop` and `start`, the node created a second cluster.
#[test]
fn a_node_without_a_disk_remembers_its_obsolete_log_while_it_is_stopped() {
    let (config, ..) = single_node();
    let lost_log = summarize_lost_log(&starting_with(snapshot_of(b"state")));
    let stopped = run_node(&config, PersistedState::empty(NodeId(3)), lost_log, |mailbox| {
        until("b to be reported as missing", || {
            mailbox.published.lock().status.waiting_for == ["b"]
        });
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
        "nodes": {
            "a": {"ip": "127.0.0.1", "port": a, "role": "learner"},
            "b": {"ip": "127.0.0.1", "port": b},
        },
        "data_dir": false,
        "secret": false,
    }))
    .unwrap();
    let leader = RaftNode::new(&config, "b").unwrap();
    leader.start().unwrap();
    let mut saved = run_node(&config, PersistedState::empty(NodeId(3)), None, |mailbox| {
        // With two commands, the last entry is not the one that adds the learner.
        for _ in 0..2 {
            let index = leader.client_request(()).unwrap().wait().unwrap().index;
            until("the commit", || mailbox.published.lock().status.commit_index >= index);
        }
        mailbox.request_stop();
    })
    .saved;
    saved.log.truncate_from(saved.log.last_index());
    let last_index = saved.log.last_index();
    let stopped = run_node(&config, saved, None, |_| drop(leader.client_request(())));
    assert_eq!(stopped.lost_log.map(|log| log.last_index), Some(last_index));
}
