//! Interfaces that drop groups of datagrams, and errors that the operating system reports.

use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::{ALL, Cluster, MAX_RECOVERY_TIME};
use crate::net::{self, MTU, NetworkFaults};

const GROUP_WARNING: &str = "segmentation_offload";

/// Starts a cluster in which a group of datagrams is one packet, and applies these faults. Then
/// writes long values at the leader and at a follower.
fn write_long_values(keys: Value, faults: &NetworkFaults) -> Option<Cluster> {
    let mut cluster = Cluster::new(keys)?;
    let (leader, [follower, ..]) = cluster.roles();
    cluster.network().enable_offload();
    cluster.set_faults(faults);
    for node in [leader, follower, leader] {
        let took = cluster.write_long(node, 1_000_000, 2 * MAX_RECOVERY_TIME);
        cluster.log(&format!("1 MB at node{node} took {took:?}"));
    }
    Some(cluster)
}

fn group_warnings(cluster: &Cluster) -> Vec<String> {
    ALL.flat_map(|node| cluster.node(node).warnings(GROUP_WARNING)).collect()
}

#[test]
fn long_values_pass_a_path_that_drops_groups() {
    let faults = NetworkFaults::max_packet_len(MTU);
    let Some(cluster) = write_long_values(json!({}), &faults) else { return };
    let names_all = || {
        let warnings = group_warnings(&cluster).concat();
        ALL.into_iter().all(|node| warnings.contains(&net::address(node))).then_some(())
    };
    cluster.until_some("a warning about the path to each node", MAX_RECOVERY_TIME, names_all);
    cluster.finish("a path that drops groups");
}

#[test]
fn no_groups_are_sent_without_segmentation_offload() {
    let (keys, faults) =
        (json!({"segmentation_offload": false}), NetworkFaults::max_packet_len(MTU));
    let Some(cluster) = write_long_values(keys, &faults) else { return };
    assert_eq!(group_warnings(&cluster), [""; 0]);
    cluster.finish("no segmentation offload");
}

#[test]
fn lost_groups_cause_no_warning_if_others_arrive() {
    let Some(cluster) = write_long_values(json!({}), &NetworkFaults::loss(5)) else { return };
    assert_eq!(group_warnings(&cluster), [""; 0]);
    cluster.finish("random losses of groups");
}

/// The namespaces have no route to other networks, and no name server.
#[test]
fn a_missing_route_and_an_unknown_name_cause_one_warning_each() {
    let nodes = json!({
        "far": {"ip": "10.8.0.1", "port": 5565, "role": "learner"},
        "unknown": {"host": "unknown.kontiki.example", "port": 5565, "role": "learner"},
    });
    let Some(mut cluster) = Cluster::new(json!({ "nodes": nodes })) else { return };
    let (leader, _) = cluster.roles();
    let texts = [
        "cannot send to far (10.8.0.1:5565): Network is unreachable",
        "cannot resolve unknown.kontiki.example:5565: failed to lookup address information",
    ];
    for text in texts {
        let warning = || cluster.node(leader).warnings(text).pop();
        let warning = cluster.until_some(text, Duration::from_secs(20), warning);
        cluster.log(&warning);
    }
    // The node tries both again in this time.
    cluster.wait(cluster.history.now(), Duration::from_secs(4));
    assert_eq!(texts.map(|text| cluster.node(leader).warnings(text).len()), [1, 1]);
    cluster.finish("a missing route and an unknown name");
}
