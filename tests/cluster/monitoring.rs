//! Health and metrics of a cluster.

use std::collections::BTreeMap;

use crossbeam_channel::Receiver;
use kontiki::{
    BoxError, Entry, Fatal, Health, Metric, MetricValue, RaftNode, Replicated, Request,
    StateMachine, prometheus,
};
use serde_json::{Value, json};

use crate::common::machine::Tally;
use crate::common::single::{single_node_config, start_node};
use crate::common::{ClusterBuilder, address, ask, memory_config, ms, state, until, until_some};

fn metrics(node: &RaftNode, name: &str) -> Vec<Metric> {
    let metrics = node.check_committed_entry().metrics();
    metrics.into_iter().filter(|metric| metric.name == name).collect()
}

/// Returns the value of a metric, or the number of values of a histogram. Adds up the values for
/// all labels.
fn sum(node: &RaftNode, name: &str) -> f64 {
    let values = metrics(node, name).into_iter().map(|metric| match metric.value {
        MetricValue::Counter(count) => count as f64,
        MetricValue::Gauge(value) => value,
        MetricValue::Histogram(histogram) => histogram.count() as f64,
        other => panic!("{other:?}"),
    });
    values.sum()
}

/// The metrics contain requests, writes, disk space, the progress of the followers and the number
/// of voters that may fail.
#[test]
fn metrics_show_requests_disks_and_members() {
    let mut cluster = ClusterBuilder::voters(3).durable().tally().start();
    for n in 0..20 {
        ask(cluster.node(0), json!(n));
    }
    let leader = cluster.wait_leader();
    let node = cluster.node(leader);
    assert_eq!(sum(cluster.node(0), "kontiki_request_seconds"), 20.0);
    for name in ["kontiki_write_seconds", "kontiki_apply_seconds", "kontiki_leader_changes_total"] {
        assert!(sum(node, name) >= 1.0, "{name}");
    }
    until("a measurement of the disk", || sum(node, "kontiki_disk_bytes") > 0.0);
    until("the free space, which is missing on Windows", || {
        (sum(node, "kontiki_disk_free_bytes") > 0.0) == cfg!(unix)
    });
    until("both followers to confirm all entries", || {
        metrics(node, "kontiki_peer_lag_entries").len() == 2
            && sum(node, "kontiki_peer_lag_entries") == 0.0
            && metrics(node, "kontiki_peer_round_trip_seconds").len() == 2
    });
    until("a failure tolerance of 1", || sum(node, "kontiki_failure_tolerance") == 1.0);
    cluster.drop_node((leader + 1) % 3);
    until("a failure tolerance of 0", || {
        cluster
            .leader_among([leader, (leader + 2) % 3])
            .is_some_and(|leader| sum(cluster.node(leader), "kontiki_failure_tolerance") == 0.0)
    });
    let statuses = [leader, (leader + 2) % 3].map(|node_index| cluster.status_of(node_index));
    let text = prometheus(&statuses);
    let headers = text.lines().filter(|line| line.starts_with("# TYPE kontiki_term gauge"));
    assert_eq!(headers.count(), 1, "{text}");
    let values = text.lines().filter(|line| line.starts_with("kontiki_term{node="));
    assert_eq!(values.count(), 2, "{text}");
}

/// After an election, the leader does not know the log of a follower until it answers. Otherwise,
/// the lag would be the whole log.
#[test]
fn lag_of_a_silent_follower_is_unknown() {
    let mut cluster = ClusterBuilder::voters(3).start();
    cluster.commit_everywhere(0, json!("a value"));
    let leader = cluster.wait_leader();
    let (silent, next) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.drop_node(silent);
    cluster.node(leader).stop();
    cluster.node(leader).start().expect("the node starts");
    let leader = cluster.wait_leader_among([leader, next]);
    let lag = |node_index: usize| {
        let members = cluster.status_of(leader).members;
        members.into_iter().find(|member| member.name == cluster.names[node_index])?.lag_entries
    };
    until("the lag of the other follower", || (0..3).any(|node_index| lag(node_index).is_some()));
    assert_eq!(lag(silent), None);
}

/// A node that refuses all requests must not look like one without requests.
#[test]
fn refused_requests_are_counted() {
    let node = start_node(&single_node_config(), "single");
    node.stop();
    assert!(node.client_request(json!("a value")).is_err());
    assert_eq!(sum(&node, "kontiki_requests_failed_total"), 1.0);
}

/// Queries must not hide slow commands.
#[test]
fn queries_do_not_count_as_applied_entries() {
    let config = single_node_config().state_machine(|_| Tally::default());
    let node = start_node(&config, "single");
    ask(&node, json!({ "n": 1 }));
    let before = sum(&node, "kontiki_apply_seconds");
    (0..20).for_each(|_| drop(state(&node)));
    assert!(sum(&node, "kontiki_apply_seconds") < before + 20.0);
}

/// A state machine whose queries block until the sender of the channel is dropped.
struct BlockedQueries(Receiver<()>);

impl StateMachine for BlockedQueries {
    fn apply(&mut self, _: &Entry) -> Value {
        Value::Null
    }

    fn query(&self, _: &Value) -> Value {
        let _ = self.0.recv();
        Value::Null
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// A node that answers no query is not ready, even if no commands arrive.
#[test]
fn node_with_a_blocked_query_is_not_ready() {
    let (blocker, blocked) = crossbeam_channel::bounded(0);
    let config = single_node_config().state_machine(move |_| BlockedQueries(blocked.clone()));
    let node = start_node(&config, "single");
    until("the node to be ready", || node.check_committed_entry().health().is_ready());
    let pending = node.client_request(Request::query(&())).expect("a running node");
    until("the node to be busy", || node.check_committed_entry().health() == Health::Busy);
    drop(blocker);
    pending.wait().expect("an answer");
    until("the node to be ready", || node.check_committed_entry().health().is_ready());
}

/// `Some(None)` would be read back as `None`, so only the empty state can be saved.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Patches(BTreeMap<u64, Option<Option<u64>>>);

impl Replicated for Patches {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, number: u64, _: &Entry) -> Result<(), Fatal> {
        self.0.insert(number, Some(None));
        Ok(())
    }
}

/// If the state cannot be saved, the log grows. The metrics show this.
#[test]
fn metrics_show_that_the_state_cannot_be_saved() {
    let config = single_node_config().state_machine(|_| Patches::default());
    let config = config.with(json!({"snapshot_every": 10})).expect("valid keys");
    let node = start_node(&config, "single");
    assert_eq!(sum(&node, "kontiki_snapshot_failures_total"), 0.0);
    for n in 0..20 {
        ask(&node, json!(n));
    }
    until("a failed snapshot", || sum(&node, "kontiki_snapshot_failures_total") > 0.0);
}

/// A node that skips a command stays ready, although its state may differ from the other nodes.
#[test]
fn metrics_count_commands_that_cannot_be_decoded() {
    let node = start_node(&single_node_config().state_machine(|_| Patches::default()), "single");
    for command in [json!(1), json!("no number"), json!(2), json!(-1), json!(3)] {
        let is_valid = command.is_u64();
        assert_eq!(node.client_request(command).and_then(|it| it.wait()).is_ok(), is_valid);
    }
    assert_eq!(sum(&node, "kontiki_codec_failures_total"), 2.0);
}

/// The health of a node without a quorum contains the names of the missing nodes.
#[test]
fn health_names_the_missing_nodes() {
    let mut cluster = ClusterBuilder::voters(3).build();
    assert_eq!(cluster.status_of(0).health(), Health::Stopped);
    cluster.node(0).start().expect("the node starts");
    until("node0 to wait for the others", || {
        cluster.status_of(0).health().to_string() == "starting: waiting for node1, node2"
    });
    cluster.node(0).stop();
    assert!(cluster.status_of(0).waiting_for.is_empty());
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    until("all nodes to be ready", || {
        cluster.all().all(|node| node.check_committed_entry().health().is_ready())
    });
    cluster.drop_node(1);
    cluster.drop_node(2);
    until("node0 to miss the others", || {
        cluster.status_of(0).health().to_string() == "no quorum: no contact with node1, node2"
    });
    assert!(cluster.status_of(0).health().is_alive());
    // Without a quorum, the cluster cannot agree that the others are down.
    assert_eq!(metrics(cluster.node(0), "kontiki_peer_up"), []);
    assert_eq!(cluster.status_of(0).failure_tolerance(), Some(0));
    cluster.node(0).stop();
    assert_eq!(cluster.status_of(0).health(), Health::Stopped);
    assert_eq!(cluster.status_of(0).failure_tolerance(), None);
}

#[test]
fn the_same_leader_in_the_same_term_is_no_leader_change() {
    let cluster = ClusterBuilder::voters(3).relay(1).start();
    cluster.commit_everywhere(0, json!(1));
    let follower = (cluster.wait_leader() + 1) % 3;
    let changes = || {
        let status = cluster.status_of(follower);
        let mut metrics = status.metrics().into_iter();
        let found = metrics.find(|metric| metric.name == "kontiki_leader_changes_total");
        let kontiki::MetricValue::Counter(count) = found.unwrap().value else { panic!() };
        (status.term, count)
    };
    let before = changes();
    for _ in 0..3 {
        cluster.relay().cut_off(&[follower]);
        until("no leader", || cluster.status_of(follower).leader.is_none());
        cluster.relay().heal();
        until("the leader", || cluster.status_of(follower).leader.is_some());
    }
    let after = changes();
    let new_terms = after.0 - before.0;
    assert!(after.1 - before.1 <= new_terms, "term and changes: {before:?}, then {after:?}");
}

/// Found by a review: the status did not show the new age of the state until the next heartbeat.
#[test]
fn a_node_with_a_state_machine_is_ready_after_its_first_reply() {
    for _ in 0..50 {
        let node = start_node(&single_node_config().state_machine(|_| Tally::default()), "single");
        ask(&node, json!(1));
        assert_eq!(node.check_committed_entry().health(), Health::Ready);
    }
}

/// Found by a review: while a shorter heartbeat interval was rolled out, the first node with the
/// new config never became ready.
#[test]
fn a_follower_is_ready_between_the_heartbeats_of_a_slower_leader() -> Result<(), BoxError> {
    let config = memory_config([("node0", address()), ("node1", address())])?
        .election_timeout(ms(10_000), ms(20_000))?;
    let _leader = start_node(&config.clone().heartbeat(ms(3_000))?, "node0");
    let follower = start_node(&config, "node1");
    let status = until_some("a state that is two seconds old", || {
        Some(follower.check_committed_entry()).filter(|status| status.state_age > Some(ms(2_000)))
    });
    assert_eq!(status.health(), Health::Ready);
    assert!(status.has_rejoined());
    Ok(())
}

/// Found by a review: the node reported "catching up: 0 entries to apply", and then "no quorum".
#[cfg(target_os = "linux")]
#[test]
#[ignore = "host test: root"]
fn the_only_voter_is_stuck_while_its_disk_is_full() -> Result<(), BoxError> {
    use crate::common::{skipped::skipped, small_disk::SmallDisk, temp_dir::TempDir};

    let folder = TempDir::new();
    // The values below need 20 MB.
    let disk = SmallDisk::new(&folder.path().join("disk"), 16);
    let Ok(disk) = disk.inspect_err(|why| skipped(why)) else { return Ok(()) };
    let config = memory_config([("node0", address())])?;
    let node = start_node(&config.with(json!({ "data_dir": disk.outside_path() }))?, "node0");
    let health = || node.check_committed_entry().health();
    until("a ready node", || health().is_ready());
    let _pending: Vec<_> = (0..40).map(|_| node.client_request("x".repeat(500_000))).collect();
    let problem = until_some("a problem", || Some(health()).filter(|it| !it.is_ready()));
    assert_eq!(problem, Health::Stuck);
    disk.resize(200);
    until("the node to recover", || health().is_ready());
    Ok(())
}
