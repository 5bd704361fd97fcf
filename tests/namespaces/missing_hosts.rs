//! Hosts that are switched off. Linux holds the datagrams to them while it looks for their hardware
//! addresses, and these datagrams take space in the send buffer of the socket.
//!
//! `Cluster::finish` verifies that no send buffer has overflowed.

use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::cluster::{ALL, Cluster, MAX_ELECTION_TIME};
use crate::net;
use crate::program::program;

/// The default of `net.core.wmem_max` on many systems.
const BUFFER_BYTES: usize = 212_992;
/// Longer than Linux holds a datagram.
const OBSERVED_TIME: Duration = Duration::from_secs(4);

/// Found by a review: each new leader filled its send buffer with heartbeats to the learners. The
/// voters then got none, and elected another leader.
/// Pitfall: missing-hosts-fill-buffer.
#[test]
fn a_new_leader_serves_while_many_learners_are_switched_off() {
    let addresses: Vec<String> = (100..112).map(net::address).collect();
    let mut keys = json!({"socket_buffer_bytes": BUFFER_BYTES});
    for (number, address) in addresses.iter().enumerate() {
        let learner = json!({"ip": address, "port": 5565, "role": "learner"});
        keys["nodes"][format!("learner{number}")] = learner;
    }
    let Some(mut cluster) = Cluster::new(keys) else { return };
    let (leader, [host, ..]) = cluster.roles();
    addresses.iter().for_each(|address| cluster.network().change_address(host, "add", address));
    let start = |number| start_reading(&cluster, host, &format!("learner{number}"));
    let learners: Vec<Child> = (0..addresses.len()).map(start).collect();
    for mut learner in learners {
        let poll = || learner.try_wait().expect("the exit status");
        assert!(cluster.until_some("the end of a learner", 10 * OBSERVED_TIME, poll).success());
    }
    switch_off(&cluster, addresses.iter().map(|address| (host, address.clone())));
    let since = cluster.kill(leader);
    let others = ALL.filter(|node| *node != leader);
    cluster.wait_served("without learners", since, others, MAX_ELECTION_TIME);
    expect_stable_leader(&cluster);
    cluster.finish("learners that are switched off");
}

/// Pitfall: missing-hosts-fill-buffer.
#[test]
fn the_leader_serves_while_two_voters_are_switched_off() {
    let keys = json!({"socket_buffer_bytes": BUFFER_BYTES, "heartbeat_ms": 5});
    let Some(mut cluster) = Cluster::new(keys) else { return };
    let (leader, [first, second, third, fourth]) = cluster.roles();
    cluster.kill(first);
    cluster.kill(second);
    switch_off(&cluster, [first, second].map(|node| (node, net::address(node))));
    expect_stable_leader(&cluster);
    let (now, others) = (cluster.history.now(), [leader, third, fourth]);
    cluster.wait_served("without two voters", now, others, MAX_ELECTION_TIME);
    // The two voters can return, although the leader treats them as missing.
    let since = cluster.history.now();
    for node in [first, second] {
        cluster.network().change_address(node, "add", &net::address(node));
        cluster.start(node);
    }
    cluster.wait_served("after the return of two voters", since, ALL, 2 * OBSERVED_TIME);
    cluster.finish("voters that are switched off");
}

/// Waits until a leader has kept its role for `OBSERVED_TIME`. There are three attempts, because
/// other load on the machine can cause an election.
fn expect_stable_leader(cluster: &Cluster) {
    let is_stable = |_| {
        let term = cluster.term();
        cluster.wait(cluster.history.now(), OBSERVED_TIME);
        cluster.term() == term
    };
    assert!((0..3).any(is_stable), "the leader keeps changing\n{}", cluster.last_output());
}

/// Starts a node in the namespace of `host`. It joins the cluster, reads once, and ends.
fn start_reading(cluster: &Cluster, host: usize, name: &str) -> Child {
    let network = cluster.network();
    let mut node = Command::new("ip")
        .args(["netns", "exec", &network.namespace(host)])
        .args([program(), network.dir().join("cluster.json"), name.into()])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("ip is installed");
    writeln!(node.stdin.take().expect("a pipe"), ":read").expect("the node reads its input");
    node
}

/// Deletes addresses whose nodes have ended. Each address comes with the node that has it.
fn switch_off(cluster: &Cluster, addresses: impl IntoIterator<Item = (usize, String)>) {
    // The nodes must count as silent before their hardware addresses are forgotten. On a real
    // network, much more time passes in between.
    cluster.wait(cluster.history.now(), Duration::from_secs(1));
    for (node, address) in addresses {
        cluster.network().change_address(node, "delete", &address);
    }
    cluster.network().flush_neighbors();
}
