//! Membership changes and lost logs under load, over real sockets. No acknowledged request may be
//! lost, and none may be applied twice.

use std::fs;

use crate::common::load::Load;
use crate::common::relay::Faults;
use crate::common::test_size::by_size;
use crate::common::{ClusterBuilder, ask, until, until_some, wait_reply};
use kontiki::{Event, RaftNode, Reply, Request, RequestError, Role};
use serde_json::json;

/// Number of acknowledged requests between two changes.
const BETWEEN: usize = 400;

fn voters(count: usize) -> ClusterBuilder {
    ClusterBuilder::voters(count).keys(json!({"request_timeout_ms": 20_000}))
}

/// A cluster grows from one to five nodes and shrinks to one again. Changes are requested from
/// different members, and each removal removes the leader.
/// Pitfall: removed-leader-counts-itself.
#[test]
#[ignore = "host test: load"]
fn cluster_grows_to_five_and_shrinks_to_one_under_load() {
    grow_and_shrink(voters(1), false);
}

/// Like the previous test, but with logs on disk and with snapshots for new nodes.
#[test]
#[ignore = "long test"]
fn durable_cluster_grows_with_snapshots_and_shrinks_under_load() {
    let keys = json!({"request_timeout_ms": 20_000, "snapshot_every": 50});
    grow_and_shrink(ClusterBuilder::voters(1).keys(keys).durable(), true);
}

fn grow_and_shrink(builder: ClusterBuilder, by_snapshot: bool) {
    let (acknowledged, _) = Load::run(builder, |load| {
        let events = load.with_cluster(|cluster| cluster.configs[0].events());
        for size in 2..=5 {
            load.wait_acknowledged(BETWEEN);
            let node_index = load.change_cluster(|cluster| cluster.new_member());
            let reply = load.with_cluster(|cluster| {
                // Any member accepts this request.
                ask(cluster.node(node_index / 2), cluster.add_request(node_index))
            });
            let voters = reply.value.as_object().expect("an object with the members");
            assert_eq!(voters.len(), size);
            assert!(voters.values().all(|node| node["role"] == "voter"), "{}", reply.value);
            load.with_cluster(|cluster| cluster.wait_voter(node_index));
        }
        let is_received = |event| matches!(event, Event::Snapshot { received: true, .. });
        assert!(
            !by_snapshot || events.try_iter().any(is_received),
            "no new node received a snapshot"
        );
        let mut members = vec![0, 1, 2, 3, 4];
        while members.len() > 1 {
            load.wait_acknowledged(BETWEEN);
            let leader = load.with_cluster(|cluster| cluster.wait_leader_among(members.clone()));
            members.retain(|&node_index| node_index != leader);
            load.with_cluster(|cluster| {
                let through = if members.len() % 2 == 0 { leader } else { members[0] };
                let name = &cluster.names[leader];
                let reply = ask(cluster.node(through), Request::remove_member(name));
                let left = reply.value.as_object().expect("an object with the members");
                assert!(left.len() == members.len() && !left.contains_key(name), "{}", reply.value);
                until("the node to know that it was removed", || {
                    cluster.status_of(leader).role == Role::Removed
                });
            });
            load.wait_acknowledged(BETWEEN);
            // The node has answered its requests and is not needed any more.
            load.change_cluster(|cluster| cluster.drop_node(leader));
        }
        load.wait_acknowledged(BETWEEN);
    });
    assert!(acknowledged >= 13 * BETWEEN as u64);
}

/// Each of three nodes without disks is replaced twice, and then the leader several times. A node
/// is replaced only after the previous one is a voter again. In the end, no node has the original
/// log, but no acknowledged request is lost.
/// Pitfalls: voter-lost-its-log, wiped-node-loses-entries.
#[test]
fn rolling_replacement_without_disks_loses_no_requests() {
    Load::run(voters(3), |load| {
        for turn in 0..6 {
            load.wait_acknowledged(BETWEEN);
            let node_index = turn % 3;
            load.change_cluster(|cluster| cluster.drop_node(node_index));
            load.wait_acknowledged(BETWEEN);
            load.change_cluster(|cluster| cluster.restart(node_index));
            load.with_cluster(|cluster| cluster.wait_voter(node_index));
        }
        for _ in 0..4 {
            load.wait_acknowledged(BETWEEN);
            let leader = load.with_cluster(|cluster| cluster.wait_leader());
            load.change_cluster(|cluster| {
                cluster.drop_node(leader);
                cluster.restart(leader);
            });
            load.with_cluster(|cluster| cluster.wait_voter(leader));
        }
        let members = load.with_cluster(|cluster| cluster.status_of(0).members);
        assert_eq!(members.len(), 3, "{members:?}");
    });
}

/// The folders of all durable nodes are deleted one after another. Each node becomes a voter again
/// automatically, possibly after it has received a snapshot.
/// Pitfalls: voter-lost-its-log, wiped-node-loses-entries.
#[test]
fn nodes_become_voters_again_after_their_folders_are_deleted() {
    let keys = json!({"request_timeout_ms": 20_000, "snapshot_every": 100});
    Load::run(ClusterBuilder::voters(3).keys(keys).durable(), |load| {
        for node_index in [1, 2, 0] {
            load.wait_acknowledged(BETWEEN);
            let before = load.with_cluster(|cluster| cluster.status_of(node_index).node_id);
            load.change_cluster(|cluster| {
                cluster.drop_node(node_index);
                fs::remove_dir_all(cluster.folder(node_index)).expect("an existing folder");
                cluster.restart(node_index);
            });
            load.with_cluster(|cluster| {
                cluster.wait_voter(node_index);
                assert_ne!(
                    cluster.status_of(node_index).node_id,
                    before,
                    "the node has the same node id without its log"
                );
            });
        }
        load.wait_acknowledged(BETWEEN);
        // Nodes that restart with their logs keep their node ids.
        for node_index in 0..3 {
            let before = load.with_cluster(|cluster| cluster.status_of(node_index).node_id);
            load.change_cluster(|cluster| {
                cluster.drop_node(node_index);
                cluster.restart(node_index);
            });
            load.with_cluster(|cluster| {
                cluster.wait_voter(node_index);
                assert_eq!(
                    cluster.status_of(node_index).node_id,
                    before,
                    "the node id changed although the log was kept"
                );
            });
        }
    });
}

/// Members are removed, added again and made the leader while 20 % of the datagrams are lost,
/// duplicated or delayed. If the reply to a change is lost, the node requests the change again, and
/// the leader repeats its reply.
/// Pitfalls: overlapping-changes, removed-node-campaigns.
#[test]
#[ignore = "long test"]
fn members_can_be_changed_with_20_percent_packet_loss() {
    let keys = json!({"request_timeout_ms": 20_000, "snapshot_every": 200});
    Load::run(ClusterBuilder::voters(4).keys(keys).relay(61), |load| {
        load.with_cluster(|cluster| cluster.relay().set_faults(Faults::all(20)));
        for turn in 0..8 {
            load.wait_acknowledged(BETWEEN / 10);
            let (out, through) = (turn % 4, (turn + 1 + turn / 4) % 4);
            load.with_cluster(|cluster| {
                let remove = Request::remove_member(&cluster.names[out]);
                let reply = change_members(cluster.node(through), &remove);
                let left = reply.value.as_object().expect("an object with the members");
                assert_eq!(left.len(), 3, "{}", reply.value);
                until("the node to know that it was removed", || {
                    cluster.status_of(out).role == Role::Removed
                });
            });
            load.wait_acknowledged(BETWEEN / 10);
            load.with_cluster(|cluster| {
                let reply = change_members(cluster.node(through), &cluster.add_request(out));
                let members = reply.value.as_object().expect("an object with the members");
                assert!(members.len() == 4, "{}", reply.value);
                assert!(members.values().all(|node| node["role"] == "voter"), "{}", reply.value);
                cluster.wait_voter(out);
                transfer_leadership(cluster.node(through), &cluster.names[out]);
            });
        }
        load.with_cluster(|cluster| cluster.relay().set_faults(Faults::default()));
    });
}

/// Requests a change until it succeeds, because lost datagrams can cause a rejection.
fn change_members(node: &RaftNode, request: &Request) -> Reply {
    until_some(&format!("{request:?} to succeed"), || {
        let mut pending = node.client_request(request.clone()).expect("accepted");
        match wait_reply("a change", &mut pending) {
            Ok(reply) => Some(reply),
            // The leader had no recent contact with enough members.
            Err(error) if error.is_retryable() => None,
            Err(error) => panic!("{request:?} failed with: {error}"),
        }
    })
}

/// Requests a leadership transfer until it succeeds.
fn transfer_leadership(node: &RaftNode, to: &str) {
    until(&format!("{to} to be the leader"), || {
        let request = Request::transfer_leadership(to);
        let mut pending = node.client_request(request).expect("accepted");
        match wait_reply("a transfer", &mut pending) {
            Ok(_) => true,
            Err(error) if error.is_retryable() => false,
            // The reply was lost. The next request shows whether the transfer took place.
            Err(RequestError::Unknown) => false,
            Err(error) => panic!("the transfer failed with: {error}"),
        }
    });
}

/// The leader is removed while it has pending requests, and added again. Each reply must belong to
/// its request, even if it arrives late. Sequence numbers must not be reused, because a new request
/// would then look like a repeated one.
/// Pitfall: reused-request-number.
#[test]
#[ignore = "host test: load"]
fn replies_match_their_requests_after_the_leader_is_removed() {
    let builder = voters(3).tally();
    let cluster = builder.start();
    cluster.commit_everywhere(0, json!({"n": "before"}));
    let mut n = 0;
    let rounds = by_size(3, 10);
    for _ in 0..rounds {
        let leader = cluster.wait_leader();
        let node = cluster.node(leader);
        let mut requests = Vec::new();
        let mut send = |count: u64| {
            for _ in 0..count {
                let request = Request::command(&json!({ "n": n })).id(format!("order-{n}"));
                requests.extend(node.client_request(request).map(|pending| (n, pending)));
                n += 1;
            }
        };
        send(100);
        let removal = node.client_request(Request::remove_member(&cluster.names[leader]));
        send(100);
        wait_reply("the removal", &mut removal.expect("accepted")).expect("removed");
        send(100);
        let other = cluster.node((leader + 1) % 3);
        ask(other, cluster.add_request(leader));
        cluster.wait_voter(leader);
        send(100);
        for (n, mut pending) in requests {
            let Ok(reply) = wait_reply(&format!("request {n}"), &mut pending) else { continue };
            let found = ask(other, Request::lookup(format!("order-{n}")));
            assert_eq!(found, reply, "request {n}");
            assert_eq!(ask(other, Request::query(&json!({ "n": n }))).value, json!(1));
        }
    }
}
