//! The cluster time, which state machines receive at regular intervals or on request.

use std::time::{Duration, Instant};

use kontiki::{Client, Combined, Entry, Extension, Fatal, Replicated};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::common::single::{single_node_config, start_node};
use crate::common::{Cluster, ClusterBuilder, ms, until};

/// The time and the index of each tick.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Ticks(Vec<(Duration, u64)>);

impl Replicated for Ticks {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: (), _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }

    fn on_tick(&mut self, time: Duration, index: u64) {
        self.0.push((time, index));
    }
}

fn ticks(cluster: &Cluster, node_index: usize) -> Vec<(Duration, u64)> {
    let client = Client::<Ticks>::new(cluster.node(node_index));
    client.local(|ticks| ticks.0.clone()).wait().expect("a running node").0
}

/// All nodes receive the same ticks. The time continues after an election and after a restart of all
/// nodes, and never runs ahead.
#[test]
fn all_nodes_receive_the_same_cluster_time() {
    let started = Instant::now();
    let keys = json!({ "tick_ms": 20, "snapshot_every": 10 });
    let cluster = ClusterBuilder::voters(3).durable().keys(keys);
    let cluster = cluster.configure(|config| config.state_machine(|_| Ticks::default())).start();
    let wait_for = |count: usize| {
        until("ticks on all nodes", || (0..3).all(|node| ticks(&cluster, node).len() >= count));
    };
    wait_for(10);
    cluster.node(cluster.wait_leader()).stop();
    until("ticks of the next leader", || {
        let running = |node: &usize| cluster.status_of(*node).role != kontiki::Role::Stopped;
        (0..3).filter(running).all(|node| ticks(&cluster, node).len() >= 20)
    });
    cluster.all().for_each(|node| node.stop());
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    wait_for(30);
    let (first, second) = (ticks(&cluster, 0), ticks(&cluster, 1));
    let count = first.len().min(second.len());
    assert_eq!(first[..count], second[..count]);
    assert!(first.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1), "{first:?}");
    assert!(first[count - 1].0 <= started.elapsed(), "{first:?}");
}

/// Counts its ticks, and needs 300 ms for each.
#[derive(Default, Serialize, Deserialize)]
struct SlowTicks(u64);

impl Replicated for SlowTicks {
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, _: (), _: &Entry) -> Result<u64, Fatal> {
        Ok(self.0)
    }

    fn on_tick(&mut self, _: Duration, _: u64) {
        std::thread::sleep(ms(300));
        self.0 += 1;
    }
}

/// Found by a review: the leader appended ticks faster than it applied them. After some seconds, no
/// request was answered any more.
#[test]
#[ignore = "host test: real time"]
fn slow_ticks_do_not_block_commands() {
    let config = single_node_config().with(json!({"tick_ms": 10})).expect("valid config");
    let node = start_node(&config.state_machine(|_| SlowTicks::default()), "single");
    std::thread::sleep(ms(1_000));
    let client = Client::<SlowTicks>::new(&node).within(ms(5_000));
    let count_ticks = || client.command(()).wait().expect("a committed command");
    let ticks = count_ticks();
    until("further ticks", || count_ticks() > ticks);
}

/// Waits for the cluster time in its last command.
#[derive(Default, Serialize, Deserialize)]
struct Alarm(Option<Duration>);

#[derive(Serialize, Deserialize)]
struct SetAlarm {
    alarm: Duration,
}

impl Replicated for Alarm {
    type Command = SetAlarm;
    type Reply = ();

    fn apply(&mut self, command: SetAlarm, _: &Entry) -> Result<(), Fatal> {
        self.0 = Some(command.alarm);
        Ok(())
    }

    fn on_tick(&mut self, time: Duration, _: u64) {
        self.0.take_if(|alarm| *alarm <= time);
    }

    fn next_tick(&self) -> Option<Duration> {
        self.0
    }
}

impl Extension for Alarm {
    const NAME: &'static str = "alarm";
}

#[test]
fn a_state_machine_requests_ticks_without_tick_ms() {
    for voters in [1, 3] {
        let started = Instant::now();
        let machine = |_: &str| Combined::<Ticks, Alarm>::new(Ticks::default());
        let cluster = ClusterBuilder::voters(voters);
        let cluster = cluster.configure(move |config| config.state_machine(machine)).start();
        let node = (cluster.wait_leader() + 1) % voters;
        assert_eq!(ticks(&cluster, node), []);
        let alarm = started.elapsed() + ms(200);
        Client::<Alarm>::new(cluster.node(node)).command(SetAlarm { alarm }).wait().expect("set");
        until("the tick", || ticks(&cluster, node).last().is_some_and(|tick| tick.0 >= alarm));
        assert!(alarm <= started.elapsed());
    }
}
