//! Real processes on virtual networks. Five nodes (`examples/node.rs`) run in separate network
//! namespaces, connected by a bridge with an MTU of 1,500. While ten clients write and read, the
//! tests cut links, drop datagrams, and suspend and kill nodes. After each fault, all nodes must
//! serve requests again within a few seconds, and the history must be linearizable. Some tests
//! store the logs on disk, and others in memory.
//!
//! Creating network namespaces requires root on Linux. Otherwise, these tests are skipped.
#![cfg(target_os = "linux")]

mod cluster;
mod history;
mod missing_hosts;
mod net;
mod nodes;
#[path = "../common/program.rs"]
#[allow(dead_code)]
mod program;
#[path = "../common/rng.rs"]
#[allow(dead_code)] // used by other tests
mod rng;
#[path = "../common/skipped.rs"]
mod skipped;
mod system;

use std::io::{self, BufRead, BufReader};
use std::panic::{self, AssertUnwindSafe};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use serde_json::json;

use crate::cluster::{ALL, Cluster, MAX_ELECTION_TIME, MAX_RECOVERY_TIME};
use crate::history::{Operation, Outcome, Request};
use crate::net::NetworkFaults;
use crate::rng::TestRng;

/// Config with a short request timeout, so that many requests time out during a partition.
fn short_request_timeout() -> serde_json::Value {
    json!({"request_timeout_ms": 700})
}

/// Tests the network partitions that are known to cause problems for Raft implementations. Each
/// part describes what a cluster with pre-vote and check-quorum must do.
#[test]
fn majority_serves_during_each_partition_and_all_nodes_after_it() {
    let Some(mut cluster) = Cluster::durable(short_request_timeout()) else { return };
    partition(&mut cluster);
    one_direction(&mut cluster);
    one_link_to_a_follower(&mut cluster);
    connected_pairs(&mut cluster);
    star(&mut cluster);
    chain(&mut cluster);
    leader_without_replies(&mut cluster);
    random_faults(&mut cluster);
    cluster.finish("partitions");
}

/// One part of the test. It cuts links and returns how long the majority took to serve requests
/// again, or an error if a node did something that it must not do.
type Part = fn(&mut Cluster, &str) -> Result<Duration, String>;

/// Runs a part that deposes the leader. The number of terms that this takes is random.
fn expect_election(cluster: &mut Cluster, what: &str, part: Part) {
    let served_after = part(cluster, what).unwrap_or_else(|problem| panic!("{what}: {problem}"));
    let recovered_after = cluster.heal(what);
    cluster.measure(what, served_after, recovered_after);
}

/// Runs a part that must not change the term, neither during the partition nor after it. A node
/// that does not receive heartbeats keeps starting pre-votes, and these must not disturb the
/// others.
///
/// On a machine under load, heartbeats can be late, and the other nodes correctly elect a new
/// leader. Therefore, the part has three attempts. A disturbance by pre-votes would occur in each
/// of them.
fn expect_same_term(cluster: &mut Cluster, what: &str, part: Part) {
    for _ in 0..3 {
        let term = cluster.term();
        let done = part(cluster, what);
        let recovered_after = cluster.heal(what);
        if cluster.term() == term {
            let served_after = done.unwrap_or_else(|problem| panic!("{what}: {problem}"));
            return cluster.measure(what, served_after, recovered_after);
        }
        cluster.log(&format!("{what}: the term increased"));
    }
    panic!("{what}: the term increased in every attempt\n{}", cluster.last_output());
}

/// A partition into two and three nodes. The three nodes elect a leader if they do not have one.
/// The two nodes cannot commit anything.
fn partition(cluster: &mut Cluster) {
    expect_election(cluster, "a partition, the leader among two nodes", |cluster, what| {
        let (leader, [a, b, c, d]) = cluster.roles();
        let since = cluster.set_faults(
            &NetworkFaults::none().block_receiving(&[leader, a]).block_sending(&[leader, a]),
        );
        let served_after = cluster.wait_served(what, since, [b, c, d], MAX_ELECTION_TIME);
        cluster.expect_rejection(since, [leader, a]).map(|()| served_after)
    });
    expect_same_term(cluster, "a partition, the leader among three nodes", |cluster, what| {
        let (leader, [a, b, c, d]) = cluster.roles();
        let since = cluster
            .set_faults(&NetworkFaults::none().block_receiving(&[a, b]).block_sending(&[a, b]));
        let served_after = cluster.wait_served(what, since, [leader, c, d], MAX_ELECTION_TIME);
        // This must hold even if another leader is elected, because two nodes are never a majority.
        let none_served = cluster.expect_rejection(since, [a, b]);
        none_served.unwrap_or_else(|problem| panic!("{what}: {problem}"));
        Ok(served_after)
    });
}

/// A partition into two and three nodes that blocks only one direction.
fn one_direction(cluster: &mut Cluster) {
    // The three nodes do not receive heartbeats and elect a new leader. The two nodes follow it,
    // but it does not receive their requests.
    expect_election(
        cluster,
        "one direction, the leader among two nodes that cannot send",
        |cluster, what| {
            let (leader, [a, b, c, d]) = cluster.roles();
            let since = cluster.set_faults(&NetworkFaults::none().block_sending(&[leader, a]));
            let served_after = cluster.wait_served(what, since, [b, c, d], MAX_ELECTION_TIME);
            cluster.expect_rejection(since, [leader, a]).map(|()| served_after)
        },
    );
    // All nodes receive the leader's heartbeats, but it gets only one reply. Without check-quorum
    // it would not step down, and the three nodes would never elect a new leader.
    expect_election(
        cluster,
        "one direction, the leader among two nodes that cannot receive",
        |cluster, what| {
            let (leader, [a, b, c, d]) = cluster.roles();
            let since = cluster.set_faults(&NetworkFaults::none().block_receiving(&[leader, a]));
            let served_after = cluster.wait_served(what, since, [b, c, d], MAX_ELECTION_TIME);
            cluster.expect_rejection(since, [leader, a]).map(|()| served_after)
        },
    );
}

/// A follower receives datagrams from all nodes except the leader. It keeps starting pre-votes. The
/// others reject them, because they receive heartbeats and have newer entries.
fn one_link_to_a_follower(cluster: &mut Cluster) {
    expect_same_term(
        cluster,
        "one link, a follower does not receive heartbeats",
        |cluster, what| {
            let (leader, [a, b, c, d]) = cluster.roles();
            let since = cluster.set_faults(&NetworkFaults::none().block(leader, a));
            let served_after =
                cluster.wait_served(what, since, [leader, b, c, d], MAX_ELECTION_TIME);
            cluster.expect_rejection(since, [a]).map(|()| served_after)
        },
    );
}

/// One node connects two pairs of nodes. The leader, its neighbor and the connecting node are a
/// majority and continue. The connecting node rejects the pre-votes of the other pair, because it
/// receives heartbeats.
fn connected_pairs(cluster: &mut Cluster) {
    expect_same_term(cluster, "one node connects two pairs", |cluster, what| {
        let (leader, [a, bridge, c, d]) = cluster.roles();
        let ours = [(leader, a), (leader, bridge), (a, bridge)];
        let theirs = [(bridge, c), (bridge, d), (c, d)];
        let since = cluster.set_faults(&NetworkFaults::only_links(&[ours, theirs].concat()));
        let served_after = cluster.wait_served(what, since, [leader, a, bridge], MAX_ELECTION_TIME);
        cluster.expect_rejection(since, [c, d]).map(|()| served_after)
    });
}

/// Only the node in the center is connected to more than one node, and it is not the leader. The
/// leader steps down because it has no majority. No other node can reach a majority, so the center
/// is elected and all nodes follow it.
fn star(cluster: &mut Cluster) {
    expect_election(cluster, "a star, the leader not in its center", |cluster, what| {
        let (leader, [middle, b, c, d]) = cluster.roles();
        let links = [leader, b, c, d].map(|node| (middle, node));
        let since = cluster.set_faults(&NetworkFaults::only_links(&links));
        let served_after = cluster.wait_served(what, since, ALL, MAX_ELECTION_TIME);
        match cluster.roles().0 {
            leads if leads == middle => Ok(served_after),
            other => Err(format!("node{other} is the leader, but the center is node{middle}")),
        }
    });
}

/// Each node is connected only to its neighbors in a chain.
fn chain(cluster: &mut Cluster) {
    // The leader steps down. One of the three nodes in the middle is elected, because only these
    // reach a majority.
    expect_election(cluster, "a chain, the leader at one end", |cluster, what| {
        let (leader, [a, b, c, d]) = cluster.roles();
        let since =
            cluster.set_faults(&NetworkFaults::only_links(&[(leader, a), (a, b), (b, c), (c, d)]));
        let served_after = cluster.wait_any_served(what, since, 3, MAX_ELECTION_TIME);
        match cluster.roles().0 {
            leads if [a, b, c].contains(&leads) => Ok(served_after),
            end => Err(format!("node{end} is the leader, but has only one neighbor")),
        }
    });
    // The leader and its neighbors are a majority. The neighbors reject the pre-votes of the ends.
    expect_same_term(cluster, "a chain, the leader in the middle", |cluster, what| {
        let (leader, [a, b, c, d]) = cluster.roles();
        let since = cluster.set_faults(&NetworkFaults::only_links(&[
            (a, b),
            (b, leader),
            (leader, c),
            (c, d),
        ]));
        let served_after = cluster.wait_served(what, since, [b, leader, c], MAX_ELECTION_TIME);
        cluster.expect_rejection(since, [a, d]).map(|()| served_after)
    });
}

/// The leader can send to all nodes but receives nothing. No other node can be elected while the
/// leader sends heartbeats, so the leader must step down by itself: check-quorum (thesis §6.2).
fn leader_without_replies(cluster: &mut Cluster) {
    expect_election(cluster, "a leader that can send but not receive", |cluster, what| {
        let (leader, others) = cluster.roles();
        let since = cluster.set_faults(&NetworkFaults::none().block_receiving(&[leader]));
        let served_after = cluster.wait_served(what, since, others, MAX_ELECTION_TIME);
        cluster.expect_rejection(since, [leader]).map(|()| served_after)
    });
}

/// Random faults that change before the cluster can recover. During this time, the only requirement
/// is that the history is linearizable. Afterwards, all nodes must serve requests again.
fn random_faults(cluster: &mut Cluster) {
    let seed = u64::from(std::process::id());
    let what = format!("random faults (seed {seed})");
    let mut rng = TestRng::new(seed);
    for _ in 0..20 {
        let since = cluster.set_faults(&NetworkFaults::random(&mut rng));
        cluster.wait(since, Duration::from_millis(50 + rng.draw() % 400));
    }
    let recovered_after = cluster.heal(&what);
    cluster.measure(&what, Duration::ZERO, recovered_after);
}

/// Drops datagrams, suspends nodes, and kills one, three or all nodes at once. Killed nodes restart
/// with their logs.
#[test]
fn cluster_recovers_from_packet_loss_suspended_and_killed_nodes() {
    let Some(mut cluster) = Cluster::durable(json!({"snapshot_every": 200})) else { return };
    for percent in [10, 30] {
        let what = format!("{percent} % loss");
        let since = cluster.set_faults(&NetworkFaults::loss(percent));
        // The retry interval of lost requests grows, so the duration is random.
        let served_after = cluster.wait_served(&what, since, ALL, Duration::from_secs(20));
        // Long enough for many requests and many election timeouts.
        cluster.wait(since, Duration::from_secs(3));
        let recovered_after = cluster.heal(&what);
        cluster.measure(&what, served_after, recovered_after);
    }
    requests_pending_during_a_partition(&mut cluster);
    suspend(&mut cluster);
    for round in 1..=3 {
        kill_leader(&format!("SIGKILL of the leader, {round}"), &mut cluster);
    }
    kill_many("SIGKILL of three", &mut cluster, 3);
    kill_many("SIGKILL of all", &mut cluster, 5);
    cluster.finish("packet loss, SIGSTOP and SIGKILL");
}

/// Without a log on disk, a killed node loses its vote and becomes a voter again after it has
/// caught up. Any number of nodes can be killed one after another, as long as each becomes a voter
/// again before the next one is killed.
#[test]
fn cluster_without_disk_survives_any_number_of_successive_kills() {
    let Some(mut cluster) = Cluster::new(json!({})) else { return };
    for round in 1..=6 {
        let what = format!("SIGKILL of the leader, {round}");
        let (leader, _) = cluster.roles();
        kill_leader(&what, &mut cluster);
        cluster.wait_voter_again(&what, leader);
    }
    cluster.finish("SIGKILL without logs on disk");
}

/// Requests that are pending during a partition are retried for ten seconds. Their retry interval
/// grows, but they must complete soon after the partition ends.
fn requests_pending_during_a_partition(cluster: &mut Cluster) {
    expect_election(
        cluster,
        "a partition, with requests that wait for its end",
        |cluster, what| {
            let (leader, [a, b, c, d]) = cluster.roles();
            let since = cluster.set_faults(
                &NetworkFaults::none().block_receiving(&[leader, a]).block_sending(&[leader, a]),
            );
            let served_after = cluster.wait_served(what, since, [b, c, d], MAX_ELECTION_TIME);
            cluster.wait(since, Duration::from_secs(3));
            cluster.expect_no_success(since, [leader, a]).map(|()| served_after)
        },
    );
}

/// Suspends nodes with SIGSTOP for one second, which is longer than any election timeout.
fn suspend(cluster: &mut Cluster) {
    let (leader, [follower, ..]) = cluster.roles();
    for (what, suspended) in [("the leader", leader), ("a follower", follower)] {
        let what = format!("SIGSTOP of {what}");
        cluster.node(suspended).signal("STOP");
        let since = cluster.history.now();
        let others = ALL.filter(|&node| node != suspended);
        let served_after = cluster.wait_served(&what, since, others, MAX_ELECTION_TIME);
        cluster.wait(since, Duration::from_secs(1));
        cluster.node(suspended).signal("CONT");
        let since = cluster.history.now();
        let recovered_after =
            cluster.wait_served(&format!("{what}, resumed"), since, ALL, MAX_RECOVERY_TIME);
        cluster.measure(&what, served_after, recovered_after);
    }
}

fn kill_leader(what: &str, cluster: &mut Cluster) {
    let (leader, others) = cluster.roles();
    let since = cluster.kill(leader);
    let served_after = cluster.wait_served(what, since, others, MAX_ELECTION_TIME);
    let since = cluster.history.now();
    cluster.start(leader);
    let recovered_after =
        cluster.wait_served(&format!("{what}, restarted"), since, ALL, MAX_RECOVERY_TIME);
    cluster.measure(what, served_after, recovered_after);
}

/// Kills the leader and other nodes at the same moment, so that the rest is not a majority, and
/// restarts them.
fn kill_many(what: &str, cluster: &mut Cluster, count: usize) {
    let (leader, others) = cluster.roles();
    let killed = [&[leader], &others[..count - 1]].concat();
    for &node in &killed {
        cluster.kill(node);
    }
    let dead = cluster.history.now();
    cluster.wait(dead, MAX_ELECTION_TIME / 2);
    let none_served = cluster.expect_no_success(dead, others[count - 1..].iter().copied());
    none_served.unwrap_or_else(|problem| panic!("{what}: {problem}"));
    let since = cluster.history.now();
    killed.into_iter().for_each(|node| cluster.start(node));
    // Starting the processes and reading the logs takes additional time.
    let recovered_after =
        cluster.wait_served(&format!("{what}, restarted"), since, ALL, 2 * MAX_RECOVERY_TIME);
    cluster.measure(what, Duration::ZERO, recovered_after);
}

/// Values of 200 KB are sent in datagrams that fit into the MTU, also with 10 % packet loss.
/// `finish` verifies that no system fragmented a datagram.
#[test]
fn long_values_are_sent_in_datagrams_that_fit_the_mtu() {
    const BYTES: usize = 200_000;
    let Some(mut cluster) = Cluster::durable(json!({})) else { return };
    for (what, faults) in
        [("200 KB", NetworkFaults::none()), ("200 KB, 10 % loss", NetworkFaults::loss(10))]
    {
        let (leader, [follower, ..]) = cluster.roles();
        let since = cluster.set_faults(&faults);
        let before = cluster.sent(leader);
        let within = Duration::from_secs(5);
        let long = [leader, follower].map(|node| cluster.write_long(node, BYTES, within));
        cluster.wait_served(what, since, ALL, within);
        // Both values are sent to each of the four other nodes.
        let least = (2 * 4 * BYTES / net::MTU) as u64;
        let sent = cluster.sent(leader) - before;
        assert!(sent >= least, "{sent} packets are too few, expected at least {least}");
        let recovered_after = cluster.heal(what);
        cluster.measure(what, long[0].max(long[1]), recovered_after);
    }
    cluster.finish("values of 200 KB");
}

/// Found by a review: a padded probe and its short one were sent as one packet, which the bridge
/// did not drop. The nodes then kept sending single datagrams that were too long.
#[test]
fn values_pass_a_bridge_that_drops_only_single_long_datagrams() {
    let Some(mut cluster) = Cluster::new(json!({})) else { return };
    let (leader, _) = cluster.roles();
    cluster.reduce_mtu_of_bridge(1_280);
    for bytes in [20_000, 1_250, 2_600, 20_000, 1_250] {
        let took = cluster.write_long(leader, bytes, 2 * MAX_RECOVERY_TIME);
        cluster.log(&format!("{bytes} bytes took {took:?}"));
    }
    cluster.finish("a bridge with a lower MTU");
}

/// All paths drop packets above 1,280 bytes without an ICMP message, as many tunnels do.
/// Pitfall: long-datagrams-dropped.
#[test]
fn long_values_and_snapshots_pass_a_path_that_drops_long_packets() {
    let Some(mut cluster) = Cluster::new(json!({"snapshot_every": 20})) else { return };
    let what = "packets of 1,280 bytes";
    let (leader, [follower, behind, ..]) = cluster.roles();
    // Some paths have already carried longer datagrams, others have not.
    cluster.write_long(leader, 20_000, MAX_RECOVERY_TIME);
    let since = cluster.set_faults(&NetworkFaults::max_packet_len(1_280));
    let served_after = cluster.wait_served(what, since, ALL, MAX_RECOVERY_TIME);
    for bytes in [64, 1_300, 20_000] {
        for node in [leader, follower] {
            let took = cluster.write_long(node, bytes, 2 * MAX_RECOVERY_TIME);
            cluster.log(&format!("{bytes} bytes at node{node} took {took:?}"));
        }
    }
    // This node restarts without its log and needs the snapshot, which contains the long value.
    cluster.kill(behind);
    cluster.write_long(leader, 20_000, MAX_RECOVERY_TIME);
    let since = cluster.history.now();
    cluster.start(behind);
    cluster.wait_served(
        &format!("{what}, a node without its log"),
        since,
        ALL,
        2 * MAX_RECOVERY_TIME,
    );
    cluster.wait_voter_again(what, behind);
    let recovered_after = cluster.heal(what);
    cluster.measure(what, served_after, recovered_after);
    cluster.finish("a path that drops long packets");
}

/// Verifies the conversion to the checker's input. A stale read is an error, and so is a read that
/// returns a rejected write. A write with an unknown outcome may or may not be visible.
#[test]
fn checker_rejects_histories_that_are_not_linearizable() {
    let request = |operation, called, outcome| Request {
        client: 0,
        node: 0,
        operation,
        long: 0,
        called,
        outcome,
    };
    let done = Outcome::Done { at: 30, value: None };
    for (second, found, sound) in [
        (done, 2, true),
        (done, 1, false),
        (Outcome::Refused, 1, true),
        (Outcome::Refused, 2, false),
        (Outcome::Unknown, 1, true),
        (Outcome::Unknown, 2, true),
        (Outcome::Open, 1, true),
        (Outcome::Open, 2, true),
    ] {
        let seen = [
            request(Operation::Write(1), 0, Outcome::Done { at: 10, value: None }),
            request(Operation::Write(2), 20, second),
            request(Operation::Read, 40, Outcome::Done { at: 50, value: Some(found) }),
        ];
        let checked = history::check(&seen);
        assert_eq!(checked.is_ok(), sound, "{second:?}, {found} was read: {checked:?}");
    }
}

/// All processes, namespaces and files are removed after a test fails.
#[test]
fn failed_test_leaves_no_processes_or_namespaces() {
    let mut seen = None;
    let run = || {
        let Some(cluster) = Cluster::new(json!({})) else { return };
        cluster.set_faults(&NetworkFaults::loss(10));
        seen = Some((cluster.pids(), cluster.network().name().to_string()));
        panic::resume_unwind(Box::new("simulated test failure"));
    };
    let _ = panic::catch_unwind(AssertUnwindSafe(run));
    let Some((pids, network)) = seen else { return };
    assert_eq!(net::leftovers(&network), [""; 0]);
    assert_eq!(pids.len(), 5);
    assert!(!pids.into_iter().any(net::is_running));
}

/// All processes, namespaces and files are removed after the test process is killed. This includes
/// a suspended node, which does not notice the end of its input.
#[test]
fn killed_test_leaves_no_processes_or_namespaces() {
    const NAME: &str = "killed_test_leaves_no_processes_or_namespaces";
    const INNER: &str = "KONTIKI_INNER_RUN";
    if env::var_os(INNER).is_some() {
        let Some(cluster) = Cluster::new(json!({})) else { return };
        cluster.node(0).signal("STOP");
        println!("{NAME} {} {:?}", cluster.network().name(), cluster.pids());
        // Wait until this process is killed. If the outer test has died, the input ends.
        let _ = io::stdin().read_line(&mut String::new());
        return;
    }
    let _lock = cluster::lock();
    let mut inner = Command::new(env::current_exe().expect("path of this program"))
        .args(["--exact", NAME, "--nocapture"])
        .env(INNER, "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("this program runs again");
    let lines = BufReader::new(inner.stdout.take().expect("a pipe")).lines();
    let identity = lines.map_while(Result::ok).find_map(|line| {
        let (_, identity) = line.split_once(&format!("{NAME} kontiki-net-"))?;
        Some(format!("kontiki-net-{identity}"))
    });
    inner.kill().expect("a running process");
    inner.wait().expect("the exit status");
    let Some(identity) = identity else { return }; // the test was skipped
    let (network, pids) = identity.split_once(' ').expect("a name and process ids");
    let pids: Vec<u32> = serde_json::from_str(pids).expect("a list of process ids");
    assert_eq!(pids.len(), 5);
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let left =
            (net::leftovers(network), pids.iter().filter(|&&pid| net::is_running(pid)).count());
        if left == (Vec::new(), 0) {
            return;
        }
        assert!(Instant::now() < deadline, "not removed: {left:?}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Containers get new addresses when they are restarted. Their host names stay the same.
#[test]
fn nodes_with_host_names_can_move() {
    let Some(mut cluster) = Cluster::with_host_names() else { return };
    let mut addresses: [String; net::NODES] = std::array::from_fn(net::address);
    let moves: [(&str, &[usize]); 3] = [
        ("all nodes move", &[0, 1, 2, 3, 4]),
        ("one node moves", &[2]),
        ("two nodes move", &[0, 4]),
    ];
    for (round, (what, moved)) in moves.into_iter().enumerate() {
        for &number in moved {
            cluster.kill(number);
            addresses[number] = format!("10.7.0.{}", 50 + 10 * round + number);
            cluster.network().move_node(number, &addresses[number]);
        }
        cluster.network().set_host_names(&addresses);
        let since = cluster.history.now();
        moved.iter().for_each(|&number| cluster.start(number));
        let time = cluster.wait_served(what, since, ALL, MAX_RECOVERY_TIME);
        cluster.log(&format!("{what}: all nodes serve requests after {time:.1?}"));
    }
    cluster.finish("host names");
}
