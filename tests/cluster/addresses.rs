//! Durable nodes that restart at other addresses, over real sockets. They find each other as soon
//! as their config files are correct, and the addresses in the membership are updated. Nodes can
//! also have host names.

use std::net::SocketAddr;
use std::time::Instant;

use crate::common::{Cluster, ClusterBuilder, address, ask, memory_config, ms, port, until};
use kontiki::{Config, NodeAddress, RaftNode, Request};
use serde_json::{Value, json};

/// Returns a config in which the nodes have these addresses.
fn config(cluster: &Cluster, addresses: &[SocketAddr]) -> Config {
    let node =
        |address: &SocketAddr| json!({"ip": address.ip().to_string(), "port": address.port()});
    let nodes: Value = cluster.names.iter().cloned().zip(addresses.iter().map(node)).collect();
    cluster.configs[0].clone().with(json!({ "nodes": nodes })).expect("valid nodes")
}

/// Restarts these nodes with the current addresses in their configs. Returns when the last one was
/// started.
fn restart(cluster: &mut Cluster, node_indexes: &[usize]) -> Instant {
    node_indexes.iter().for_each(|&node_index| cluster.drop_node(node_index));
    let mut started_at = Instant::now();
    for &node_index in node_indexes {
        cluster.configs[node_index] = config(cluster, &cluster.addresses);
        started_at = Instant::now();
        cluster.restart(node_index);
    }
    started_at
}

/// Waits until the membership that a node reports contains the current addresses of these nodes.
#[track_caller]
fn wait_recorded(cluster: &Cluster, at: usize, node_indexes: &[usize]) {
    until("the new addresses in the members", || {
        let members = cluster.status_of(at).members;
        node_indexes.iter().all(|&node_index| {
            let member = members.iter().find(|member| member.name == cluster.names[node_index]);
            member.is_some_and(|member| member.address == cluster.addresses[node_index])
        })
    });
}

/// Pitfall changed-addresses: all addresses change, for example after a power failure with DHCP, or
/// in Kubernetes. The cluster commits again within a second, in at least one of five attempts: the
/// machine may be busy.
#[test]
#[ignore = "host test: real time"]
fn cluster_works_after_all_addresses_changed() {
    let mut cluster = ClusterBuilder::voters(3).durable().start();
    cluster.commit_everywhere(0, json!("before"));
    let mut attempt = || {
        (0..3).for_each(|node_index| cluster.addresses[node_index] = address());
        let started_at = restart(&mut cluster, &[0, 1, 2]);
        ask(cluster.node(0), json!("after"));
        started_at.elapsed()
    };
    let mut times = Vec::new();
    while times.last().is_none_or(|time| *time >= ms(1_000)) {
        assert!(times.len() < 5, "the first commit took {times:?}");
        times.push(attempt());
    }
    println!("the first commit took {times:?}");
    cluster.commit_everywhere(0, json!("on all nodes"));
    wait_recorded(&cluster, 0, &[0, 1, 2]);
    assert_eq!(cluster.voters(0).len(), 3);
}

/// Pitfall changed-addresses: one node has a new address. The nodes restart with the new config one
/// after another, and the cluster keeps committing.
#[test]
fn node_works_after_its_address_changed() {
    let mut cluster = ClusterBuilder::voters(3).durable().start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.addresses[2] = address();
    for node_index in [2, 0, 1] {
        restart(&mut cluster, &[node_index]);
        ask(cluster.node((node_index + 1) % 3), json!("during the restarts"));
    }
    cluster.commit_everywhere(2, json!("after"));
    cluster.node(0).stop();
    ask(cluster.node(2), json!("with its vote"));
}

/// Pitfall changed-addresses: each of the two nodes uses the address that the membership contains
/// for the other one.
#[test]
fn cluster_works_after_two_nodes_swapped_their_addresses() {
    let mut cluster = ClusterBuilder::voters(3).durable().start();
    cluster.commit_everywhere(0, json!("before"));
    cluster.addresses.swap(1, 2);
    restart(&mut cluster, &[0, 1, 2]);
    cluster.commit_everywhere(1, json!("after"));
}

/// Pitfall changed-addresses: the membership contains a newer address than an outdated config file.
#[test]
fn address_in_the_membership_overrides_an_outdated_config() {
    let mut cluster = ClusterBuilder::voters(3).durable().start();
    cluster.commit_everywhere(0, json!("before"));
    let outdated = config(&cluster, &cluster.addresses);
    ask(cluster.node(0), Request::remove_member(&cluster.names[2]));
    cluster.addresses[2] = address();
    restart(&mut cluster, &[2]);
    ask(cluster.node(0), cluster.add_request(2));
    cluster.wait_voter(2);
    cluster.drop_node(0);
    cluster.drop_node(1);
    cluster.configs[0] = outdated;
    cluster.restart(0);
    cluster.commit_everywhere(0, json!("with two nodes"));
}

/// The nodes listen for IPv4 and IPv6, and `localhost` can have addresses of both kinds.
#[test]
fn host_names_are_resolved() {
    let names = ["a", "b", "c"].map(|name| (name, ("localhost", port())));
    // With a host name, a node listens on all interfaces.
    let secret = json!({"secret": "0123456789abcdef".repeat(4)});
    let config = memory_config(names).and_then(|it| it.with(secret.clone())).expect("host names");
    let nodes = names.map(|(name, _)| RaftNode::new(&config, name).expect("a new node"));
    nodes.iter().for_each(|node| node.start().expect("the node starts"));
    assert!(ask(&nodes[1], json!(1)).index <= nodes[1].check_committed_entry().commit_index);
    let address = format!("localhost:{}", port());
    let members = names.into_iter().map(|(name, at)| (name, at.into()));
    let members = members.chain([("d", NodeAddress::from(address.as_str()))]);
    let config = memory_config(members).and_then(|it| it.with(secret)).expect("host names");
    let added = RaftNode::new(config, "d").expect("a new node");
    added.start().expect("the node starts");
    let reply = ask(&nodes[0], Request::add_member("d", address.as_str()));
    assert_eq!(reply.value["d"]["host"], "localhost");
    until("the new member", || added.check_committed_entry().is_voter());
    let members = added.check_committed_entry().members;
    assert_eq!(members[3].address.to_string(), address);
}
