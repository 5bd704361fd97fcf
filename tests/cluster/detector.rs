//! The failure detector over real sockets: which liveness changes a program sees, and when.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common;
use crate::common::{Cluster, ClusterBuilder, ms, until};
use crossbeam_channel::Receiver;
use kontiki::{BoxError, Entry, Event, Liveness, StateMachine};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The liveness changes that each node reported: member, whether it is up, and index.
type Changes = BTreeMap<String, Vec<(String, bool, u64)>>;

fn collect(events: &Receiver<Event>, changes: &mut Changes) {
    for event in events.try_iter() {
        let (node, change) = match event {
            Event::MemberUp { node, member, index, .. } => (node, (member, true, index)),
            Event::MemberDown { node, member, index, .. } => (node, (member, false, index)),
            Event::Missed { .. } => panic!("the test has missed events"),
            _ => continue,
        };
        changes.entry(node).or_default().push(change);
    }
}

fn liveness(cluster: &Cluster, at: usize, member_index: usize) -> Option<Liveness> {
    let members = cluster.status_of(at).members;
    members.into_iter().find(|member| member.name == cluster.names[member_index])?.liveness
}

pub fn wait(
    cluster: &Cluster,
    at: impl IntoIterator<Item = usize> + Clone,
    member_index: usize,
    up: bool,
) {
    let name = &cluster.names[member_index];
    let what = format!("{name} to be {}", if up { "up" } else { "down" });
    let has_changed =
        |at| liveness(cluster, at, member_index).is_some_and(|liveness| liveness.up == up);
    until(&what, || at.clone().into_iter().all(has_changed));
}

pub fn all_up(cluster: &Cluster) {
    for member_index in 0..cluster.count() {
        wait(cluster, 0..cluster.count(), member_index, true);
    }
}

/// Starts a cluster and waits until all members are up. Also returns the channel with all events
/// since the start.
fn start_all(builder: ClusterBuilder) -> (Cluster, Receiver<Event>) {
    let cluster = builder.build();
    let events = cluster.configs[0].events();
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    all_up(&cluster);
    (cluster, events)
}

/// Voters and learners are stopped and restarted. All nodes report the same liveness changes in the
/// same order, and the status contains the last one.
#[test]
fn all_nodes_report_the_same_changes_in_the_same_order() {
    let (cluster, events) = start_all(ClusterBuilder::voters(3).learners(2));
    for stopped in [4, 1, 3, 0, 2] {
        let others: Vec<usize> = (0..5).filter(|node_index| *node_index != stopped).collect();
        let before = liveness(&cluster, others[0], stopped).expect("a liveness entry");
        let stopped_at = Instant::now();
        cluster.node(stopped).stop();
        wait(&cluster, others.clone(), stopped, false);
        println!("{} was declared down after {:?}", cluster.names[stopped], stopped_at.elapsed());
        let down = liveness(&cluster, others[0], stopped).expect("a liveness entry");
        assert!(down.index > before.index, "the index did not increase: {before:?}, {down:?}");
        assert_eq!(cluster.status_of(stopped).fencing_token, None);
        cluster.node(stopped).start().expect("the node starts");
        wait(&cluster, 0..5, stopped, true);
        until("a new fencing token for the restarted node", || {
            cluster.status_of(stopped).fencing_token > Some(down.index)
        });
    }
    let mut changes = Changes::new();
    collect(&events, &mut changes);
    let changes_of = |node_index: usize| &changes[&cluster.names[node_index]];
    // After a restart, a node reports earlier changes again. The node that has reported the last
    // change has reported all of them.
    let most_complete = (0..5)
        .map(changes_of)
        .max_by_key(|node_changes| node_changes.last().map(|change| change.2))
        .unwrap();
    let mut expected: Vec<(String, bool, u64)> = most_complete.clone();
    expected.sort_by_key(|change| change.2);
    expected.dedup();
    for node_index in 0..5 {
        let mut sequences: Vec<&[(String, bool, u64)]> = Vec::new();
        let node_changes = changes_of(node_index);
        let mut from = 0;
        for at in 1..node_changes.len() {
            if node_changes[at].2 < node_changes[at - 1].2 {
                sequences.push(&node_changes[from..at]);
                from = at;
            }
        }
        sequences.push(&node_changes[from..]);
        for node_changes in sequences {
            let first = expected
                .iter()
                .position(|change| *change == node_changes[0])
                .expect("a change that the most complete sequence contains");
            assert_eq!(
                node_changes,
                &expected[first..first + node_changes.len()],
                "at {}",
                cluster.names[node_index]
            );
        }
    }
}

/// A leader without a majority only suspects members, and reports no changes. After the network is
/// restored, it reports the changes that it missed.
#[test]
#[ignore = "host test: real time"]
fn isolated_leader_marks_nobody_down() {
    let (cluster, events) = start_all(ClusterBuilder::voters(5).relay(61));
    let leader = cluster.wait_leader();
    let isolated = (leader + 1) % 5;
    let mut changes = Changes::new();
    // A node publishes its status before its events.
    until("the leader's reports of the start", || {
        collect(&events, &mut changes);
        changes.get(&cluster.names[leader]).is_some_and(|reported| reported.len() >= 5)
    });
    let before = changes[&cluster.names[leader]].len();
    // The leader is in the smaller group.
    cluster.relay().cut_off(&[leader, isolated]);
    let others: Vec<usize> =
        (0..5).filter(|node_index| ![leader, isolated].contains(node_index)).collect();
    wait(&cluster, others.clone(), leader, false);
    wait(&cluster, others.clone(), isolated, false);
    let status = cluster.status_of(leader);
    assert!(status.quorum_ago > Some(ms(200)), "{status:?}");
    assert!(status.members.iter().all(|member| member.is_up()), "{status:?}");
    assert!(others.iter().all(|other| status.members[*other].suspected), "{status:?}");
    collect(&events, &mut changes);
    assert_eq!(
        changes[&cluster.names[leader]].len(),
        before,
        "the isolated leader reported a change"
    );
    cluster.relay().heal();
    all_up(&cluster);
    // The events of the nodes arrive one after the other.
    let started_at = Instant::now();
    loop {
        collect(&events, &mut changes);
        let missed = &changes[&cluster.names[leader]][before..];
        let other = &changes[&cluster.names[others[0]]];
        if missed.len() >= 4 && other.ends_with(missed) {
            break;
        }
        assert!(started_at.elapsed() < Duration::from_secs(20), "{missed:?} instead of {other:?}");
        std::thread::sleep(ms(5));
    }
}

/// The failure timeout can be as short as 20 ms if heartbeats are sent often enough.
#[test]
#[ignore = "host test: real time"]
fn failure_timeout_can_be_20_ms() {
    let keys = json!({
        "heartbeat_ms": 5, "failure_timeout_ms": 20, "election_timeout_ms": [150, 300]
    });
    let cluster = ClusterBuilder::voters(3).learners(1).keys(keys).start();
    all_up(&cluster);
    let mut took: Vec<Duration> = Vec::new();
    // On a busy machine, some detections take longer.
    while took.iter().filter(|time| **time < ms(150)).count() < 3 {
        assert!(took.len() < 20, "{took:?}");
        // The member may also be declared down by mistake. Wait until it is up again.
        wait(&cluster, 0..3, 3, true);
        let stopped_at = Instant::now();
        cluster.node(3).stop();
        wait(&cluster, 0..3, 3, false);
        took.push(stopped_at.elapsed());
        cluster.node(3).start().expect("the node starts");
    }
}

/// Records all calls of `apply` and `on_liveness_change` in order.
#[derive(Clone, Default)]
pub struct CallLog(Arc<Mutex<Vec<Value>>>);

impl StateMachine for CallLog {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.0.lock().push(json!([entry.index, entry.value()]));
        Value::Null
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        self.0.lock().push(json!([liveness.index, member, liveness.up]));
    }

    fn query(&self, _: &Value) -> Value {
        json!(*self.0.lock())
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(&*self.0.lock())?)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        *self.0.lock() = serde_json::from_slice(snapshot)?;
        Ok(())
    }
}

/// State machines receive liveness changes and entries in log order. All state machines see the
/// same sequence, even if their nodes were restarted in between.
#[test]
fn state_machines_receive_liveness_changes_in_log_order() {
    let keys = json!({"snapshot_every": 20});
    let builder = ClusterBuilder::voters(3).durable().keys(keys);
    let mut cluster =
        builder.configure(|config| config.state_machine(|_| CallLog::default())).start();
    all_up(&cluster);
    for stopped in [1, 2, 0, 1] {
        cluster.commit_everywhere((stopped + 1) % 3, json!({"before stopping": stopped}));
        cluster.drop_node(stopped);
        let others: Vec<usize> = (0..3).filter(|node_index| *node_index != stopped).collect();
        wait(&cluster, others.clone(), stopped, false);
        for value in 0..30 {
            common::ask(cluster.node(others[0]), json!(value));
        }
        cluster.restart(stopped);
        wait(&cluster, 0..3, stopped, true);
    }
    cluster.commit_everywhere(0, json!("last"));
    let calls = |node_index: usize| {
        let query = kontiki::Request::query(&json!(null));
        common::ask(cluster.node(node_index), query).value.as_array().cloned().expect("a list")
    };
    let first = calls(0);
    let index = |line: &Value| line[0].as_u64();
    assert!(first.is_sorted_by_key(index), "{first:?}");
    let downs = first.iter().filter(|line| line[2] == json!(false)).count();
    assert!(downs >= 4, "{first:?}");
    for node_index in 1..3 {
        let (other, own) = (calls(node_index), calls(0));
        let shared = other.len().min(own.len());
        assert_eq!(other[..shared], own[..shared]);
    }
}

/// A node that is stopped is marked down immediately, whether it leads or follows.
#[test]
fn stopped_nodes_are_down_without_a_timeout() {
    // A leader waits for its successor for up to two heartbeats.
    let keys = json!({
        "failure_timeout_ms": 60_000, "heartbeat_ms": 500, "election_timeout_ms": [2_500, 5_000],
    });
    let cluster = ClusterBuilder::voters(3).keys(keys).start();
    let is_down = |at: usize, name: &str| {
        let members = cluster.status_of(at).members;
        let member = members.iter().find(|member| member.name == name).expect("a member");
        member.liveness.is_some_and(|liveness| !liveness.up)
    };
    let leader = cluster.wait_leader();
    let (stopped, other) = ((leader + 1) % 3, (leader + 2) % 3);
    until("all nodes to be up", || {
        cluster.status_of(other).members.iter().filter(|member| member.is_up()).count() == 3
    });
    cluster.node(stopped).stop();
    until("the follower to be down", || is_down(other, &cluster.names[stopped]));
    cluster.node(stopped).start().expect("the node starts");
    until("a vote", || cluster.status_of(stopped).has_rejoined());
    cluster.node(leader).stop();
    until("the leader to be down", || is_down(other, &cluster.names[leader]));
}
