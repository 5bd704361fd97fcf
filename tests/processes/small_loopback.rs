//! A loopback interface with an MTU of 1,500. Nodes start with datagrams of 60,000 bytes on
//! loopback, which the system then rejects.

use serde_json::json;

use crate::common::ClusterBuilder;
use crate::common::program::has_passed_in_namespace;

/// If the node ignored the errors, it would repeat the datagrams until its probes found the limit.
#[test]
#[ignore = "host test: root"]
fn datagrams_become_shorter_as_soon_as_the_system_rejects_them() {
    if has_passed_in_namespace("ip link set lo up mtu 1500") {
        return;
    }
    let cluster = ClusterBuilder::voters(2).start();
    let leader = cluster.wait_leader();
    cluster.commit_everywhere(leader, json!("x".repeat(20_000)));
    let errors = cluster.datagram_count(leader, "send_failed");
    assert!((1..=10).contains(&errors), "{errors} datagrams were rejected");
}
