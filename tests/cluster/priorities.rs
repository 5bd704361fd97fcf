//! Leader priorities over real sockets.

use kontiki::{Event, Request, Role};
use serde_json::{Map, json};

use crate::common::machine::Tally;
use crate::common::{Cluster, ClusterBuilder, ask, state, until, while_repeating};

/// Returns a builder for one voter with each of these priorities.
fn voters(priorities: &'static [u8]) -> ClusterBuilder {
    ClusterBuilder::voters(priorities.len()).configure(move |config| {
        let node = |(name, priority): (&str, &u8)| {
            let address = config.address(name).expect("an address").to_string();
            (name.to_string(), json!({"ip": address, "priority": priority}))
        };
        let nodes: Map<_, _> = config.names().zip(priorities).map(node).collect();
        let config = config.with(json!({ "nodes": nodes })).expect("valid priorities");
        config.state_machine(|_| Tally::default())
    })
}

#[track_caller]
fn wait_leads(cluster: &Cluster, node_index: usize) {
    until(&format!("node{node_index} to lead"), || {
        cluster.leader_among(0..cluster.count()) == Some(node_index)
    });
}

#[test]
fn the_highest_priority_takes_over_and_no_request_fails() {
    let mut cluster = voters(&[1, 2, 3]).durable().start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.drop_node(2);
    cluster.commit_everywhere(0, json!("without node2"));
    cluster.restart(2);
    let client = |node_index: usize| {
        let (node, mut count) = (cluster.node(node_index), 0);
        move || {
            count += 1;
            assert_eq!(ask(node, json!(node_index)).value, count);
            assert_eq!(ask(node, Request::query(&node_index)).value, count);
        }
    };
    let hand_over = || {
        wait_leads(&cluster, 2);
        cluster.commit_everywhere(2, json!("after"));
    };
    while_repeating(client(0), || {
        while_repeating(client(1), || while_repeating(client(2), hand_over));
    });
}

#[test]
#[ignore = "host test: real time"]
fn a_leader_that_stops_prefers_the_higher_priority() {
    let keys = json!({"heartbeat_ms": 100, "election_timeout_ms": [2_000, 4_000]});
    let cluster = voters(&[1, 1, 1, 7, 1]).keys(keys).start();
    for leader in [0, 1, 2, 4] {
        ask(cluster.node(leader), Request::transfer_leadership(&cluster.names[leader]));
        cluster.commit_everywhere(leader, json!(leader));
        until("all followers to have the whole log", || {
            let members = cluster.status_of(leader).members;
            members.iter().all(|it| it.is_up() && it.lag_entries.unwrap_or(0) == 0)
        });
        cluster.node(leader).stop();
        assert_eq!(cluster.wait_leader(), 3);
        cluster.node(leader).start().expect("the node restarts");
        cluster.commit_everywhere(leader, json!("started again"));
    }
}

#[test]
fn voters_that_all_have_priority_0_elect_a_leader() {
    let mut cluster = voters(&[0, 0, 0]).relay(1).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    cluster.crash(&[leader]);
    cluster.commit_everywhere(cluster.wait_leader(), json!("after"));
}

#[test]
fn priority_0_leads_with_the_only_full_log_and_hands_over() {
    let mut cluster = voters(&[1, 1, 0]).relay(2).start();
    cluster.commit_everywhere(0, json!("before"));
    until("a server to lead", || matches!(cluster.leader_among(0..3), Some(0 | 1)));
    let leader = cluster.wait_leader();
    let other = 1 - leader;
    cluster.relay().cut_off(&[other]);
    ask(cluster.node(leader), json!("missed by the other server"));
    let events = cluster.configs[2].events();
    cluster.crash(&[leader]);

    wait_leads(&cluster, other);
    let has_led =
        |event| matches!(event, Event::Role { node, role: Role::Leader, .. } if node == "node2");
    assert!(events.try_iter().any(has_led));
    assert_eq!(state(cluster.node(other))["values"], 2);
}
