//! Membership changes by request, over real sockets: changes that succeed, changes that are
//! rejected, the behavior of new and removed nodes, and warnings about config files.

use std::time::{Duration, Instant};

use crate::common;
use crate::common::captured_log::captured_log;
use crate::common::{
    Cluster, ClusterBuilder, address, ask, memory_config, ms, rejection_reason, request_error,
    until, until_some, wait_reply,
};
use kontiki::{Event, RaftNode, Request, RequestError, Role};
use serde_json::{Value, json};

/// Adds long timeouts, so that a machine under load does not cause an election.
fn long_timeouts(mut keys: Value) -> Value {
    keys["heartbeat_ms"] = json!(50);
    keys["election_timeout_ms"] = json!([700, 1_400]);
    keys
}

fn roles(members: &Value) -> Vec<(&str, &str)> {
    let members = members.as_object().expect("an object with the members");
    let role = |node: &Value| if node["role"] == "voter" { "voter" } else { "learner" };
    members.iter().map(|(name, node)| (name.as_str(), role(node))).collect()
}

/// Commits values for several election timeouts and verifies that leader and term do not change.
#[track_caller]
fn assert_stable_leader(cluster: &Cluster, through: usize) {
    let before = cluster.status_of(through);
    let since = Instant::now();
    while since.elapsed() < ms(3_500) {
        ask(cluster.node(through), json!("during the check"));
        std::thread::sleep(ms(5));
    }
    let after = cluster.status_of(through);
    assert_eq!((after.term, after.leader), (before.term, before.leader));
}

// ---------------------------------------------------------------- changes that succeed

/// A node whose config names the existing members does not bootstrap a cluster or start an
/// election. It waits until it is added, and reports this in its status and in the errors of
/// requests. After it is added, it is a voter. The reply contains the new members, and the node
/// that received the request reports them immediately.
/// Pitfall: second-cluster.
#[test]
fn new_node_waits_until_it_is_added_and_then_votes() {
    let mut cluster = ClusterBuilder::voters(3).keys(long_timeouts(json!({}))).start();
    cluster.commit_everywhere(0, json!("before"));
    let new = cluster.new_member();
    until("the new node to name the nodes that it waits for", || {
        cluster.status_of(new).waiting_for == cluster.names[..3]
    });
    let reason = rejection_reason(cluster.node(new), Request::from("never").within(ms(2_000)));
    assert!(reason.contains("waiting for node0, node1, node2"), "{reason}");
    assert!(reason.contains("`kontiki add` adds this node"), "{reason}");
    let status = cluster.status_of(new);
    assert!(status.members.is_empty() && !status.is_voter());
    assert_eq!((status.role, status.term, status.leader), (Role::Uninitialized, 0, None));

    let reply = ask(cluster.node(1), cluster.add_request(new));
    let voter = "voter";
    let expected = [("node0", voter), ("node1", voter), ("node2", voter), ("node3", voter)];
    assert_eq!(roles(&reply.value), expected);
    let at = cluster.addresses[new];
    assert_eq!(reply.value["node3"]["ip"], at.ip().to_string());
    assert_eq!(reply.value["node3"]["port"], at.port());
    assert_eq!(
        cluster.count_member(1, new),
        (1, 0),
        "the node that replied does not report the new member"
    );
    cluster.wait_voter(new);
    assert!(cluster.status_of(new).waiting_for.is_empty());
    cluster.commit_everywhere(new, json!("through the new node"));
    // With four voters, three are needed, so the vote of the new node counts.
    let gone = (0..3).find(|&node_index| cluster.status_of(node_index).role != Role::Leader);
    cluster.drop_node(gone.expect("a follower"));
    let there = (0..4).find(|&node_index| cluster.has_node(node_index)).expect("a remaining node");
    ask(cluster.node(there), json!("with three of four nodes"));
}

/// Learners receive all entries and serve requests and queries, but never vote, regardless of their
/// number. A request can make a learner a voter.
/// Pitfall: non-voter-counted.
#[test]
fn learners_serve_requests_and_can_become_voters() {
    let mut cluster = ClusterBuilder::voters(2).learners(1).start();
    cluster.commit_everywhere(0, json!("before"));
    for _ in 0..2 {
        let new = cluster.new_member();
        let request = Request::add_learner(&cluster.names[new], cluster.addresses[new]);
        let reply = ask(cluster.node(2), request);
        assert_eq!(reply.value[&cluster.names[new]]["role"], "learner");
    }
    for node_index in 2..5 {
        until("the node to be a learner", || cluster.status_of(node_index).role == Role::Learner);
        let reply = ask(cluster.node(node_index), json!(node_index));
        assert_eq!(ask(cluster.node(node_index), Request::query(&())).value, json!(node_index));
        cluster.wait_entry(0..5, reply.index);
        assert!(!cluster.status_of(node_index).is_voter());
    }
    // One of two voters is no majority, even with three learners.
    let gone = cluster.wait_leader();
    cluster.node(gone).stop();
    for node_index in (0..5).filter(|&node_index| node_index != gone) {
        let error =
            request_error(cluster.node(node_index), Request::from("never").within(ms(1_500)));
        assert!(
            matches!(error, RequestError::Unavailable { .. } | RequestError::Unknown),
            "{error}"
        );
        assert_ne!(cluster.status_of(node_index).role, Role::Leader);
    }
    assert!((2..5).all(|node_index| cluster.status_of(node_index).role == Role::Learner));
    cluster.node(gone).start().expect("the node restarts");
    until("a commit", || {
        let pending = cluster.node(3).client_request(json!("after"));
        pending.is_ok_and(|mut pending| wait_reply("a command", &mut pending).is_ok())
    });
    let reply = ask(cluster.node(4), cluster.add_request(3));
    assert_eq!(reply.value["node3"]["role"], "voter");
    cluster.wait_voter(3);
    // With three voters, the cluster tolerates the failure of one.
    cluster.node(gone).stop();
    until("a commit with the vote of the former learner", || {
        let pending = cluster.node(2).client_request(json!("with two of three voters"));
        pending.is_ok_and(|mut pending| wait_reply("a command", &mut pending).is_ok())
    });
}

/// The leader reports all membership changes as events in order, and the new node reports the final
/// members.
#[test]
fn membership_changes_are_reported_as_events() {
    let mut cluster = ClusterBuilder::voters(2).build();
    let events = cluster.configs[0].events();
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let new = cluster.add_voter(leader);
    cluster.wait_voter(new);
    cluster.commit_everywhere(0, json!("between"));
    ask(cluster.node(new), Request::remove_member(&cluster.names[1 - leader]));
    let mut changes: Vec<(String, u64, Vec<String>, Vec<String>)> = Vec::new();
    let remaining = vec![cluster.names[leader].clone(), "node2".to_string()];
    until("the final members on the remaining nodes", || {
        changes.extend(events.try_iter().filter_map(|event| match event {
            Event::Members { node, index, voters, learners, .. } => {
                Some((node, index, voters, learners))
            }
            _ => None,
        }));
        remaining.iter().all(|name| {
            changes.iter().any(|(node, _, voters, _)| node == name && *voters == remaining)
        })
    });
    let at_leader: Vec<_> =
        changes.iter().filter(|(node, ..)| *node == cluster.names[leader]).collect();
    let names = |names: &[&str]| names.iter().map(|name| name.to_string()).collect::<Vec<_>>();
    let steps: Vec<_> =
        at_leader.iter().map(|(_, _, voters, learners)| (voters, learners)).collect();
    let two = names(&["node0", "node1"]);
    let all = names(&["node0", "node1", "node2"]);
    let expected =
        [(&two, &vec![]), (&two, &names(&["node2"])), (&all, &vec![]), (&remaining, &vec![])];
    assert_eq!(steps, expected);
    assert!(at_leader.is_sorted_by(|a, b| a.1 < b.1));
}

/// After a start without a majority, a node does not know which entries of its log are committed.
/// It reports the latest members, and not those in an old snapshot.
#[test]
fn a_new_member_that_starts_alone_reports_the_latest_members() {
    let mut cluster = ClusterBuilder::voters(3).start();
    let new = cluster.add_voter(0);
    cluster.wait_voter(new);
    cluster.commit_everywhere(0, json!("with four voters"));
    cluster.all().for_each(RaftNode::stop);
    let events = cluster.configs[new].events();
    cluster.node(new).start().expect("the node starts");
    until("the missing members", || {
        cluster.status_of(new).health().to_string()
            == "no quorum: no contact with node0, node1, node2"
    });
    assert!(cluster.status_of(new).is_voter());
    until("a failed election", || {
        events.try_iter().any(|event| {
            assert!(!matches!(event, Event::Members { .. }), "{event:?} may be outdated");
            matches!(event, Event::Role { role: Role::PreCandidate, .. })
        })
    });
}

/// After a restart, a node commits its whole log in one step, but reports the changes in order.
#[test]
fn new_members_are_reported_before_they_are_up() {
    let mut cluster = ClusterBuilder::voters(1).start();
    let new = cluster.add_voter(0);
    cluster.wait_voter(new);
    until("the new member to be up", || cluster.status_of(0).members.iter().all(|m| m.is_up()));
    cluster.all().for_each(RaftNode::stop);
    let events = cluster.configs[0].events();
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    let new = &cluster.names[new];
    let first = until_some("the new member", || {
        events.try_iter().find(|event| match event {
            Event::Members { voters, learners, .. } => {
                voters.iter().chain(learners).any(|m| m == new)
            }
            Event::MemberUp { member, .. } => member == new,
            _ => false,
        })
    });
    assert!(matches!(first, Event::Members { .. }), "{first:?}");
}

// ---------------------------------------------------------------- changes that are rejected

/// Each node rejects impossible changes and returns the reason. Members, leader and term do not
/// change.
#[test]
fn rejected_changes_report_the_reason_and_change_nothing() {
    let cluster = ClusterBuilder::voters(3).without_elections().start();
    cluster.commit_everywhere(0, json!("before"));
    let before = cluster.status_of(0);
    let names = |members: &[kontiki::MemberStatus]| {
        members.iter().map(|member| (member.name.clone(), member.node_id)).collect::<Vec<_>>()
    };
    let nowhere = address();
    for through in 0..3 {
        let node = cluster.node(through);
        assert_eq!(
            rejection_reason(node, Request::remove_member("node7")),
            "there is no member node7"
        );
        assert_eq!(rejection_reason(node, cluster.add_request(2)), "node2 is already a member");
        let elsewhere = Request::add_member("node2", nowhere);
        assert_eq!(rejection_reason(node, elsewhere), "node2 is already a member");
        let learner = Request::add_learner("node2", cluster.addresses[2]);
        assert_eq!(rejection_reason(node, learner), "node2 is already a member");
        let taken = cluster.addresses[1];
        assert_eq!(
            rejection_reason(node, Request::add_member("node7", taken)),
            format!("another member already has the address {taken}")
        );
        let reason = rejection_reason(node, Request::add_member("node7", nowhere));
        assert!(
            reason.starts_with(&format!("node7 does not answer at {nowhere}; start it")),
            "{reason}"
        );
    }
    for bad in [Request::add_member("", nowhere), Request::remove_member("x".repeat(65))] {
        let error = request_error(cluster.node(0), bad);
        assert!(matches!(error, RequestError::Invalid { .. }), "{error}");
    }
    let unspecified: std::net::SocketAddr = ([0, 0, 0, 0], 5565).into();
    let error = request_error(cluster.node(0), Request::add_member("node7", unspecified));
    assert!(matches!(error, RequestError::Invalid { .. }), "{error}");
    let after = cluster.status_of(0);
    assert_eq!(names(&after.members), names(&before.members));
    assert_eq!((after.leader, after.term), (before.leader, before.term));
}

/// The leader waits 2 s for a new node. Until then the node can still answer and be added.
#[test]
fn timeout_while_a_new_node_is_silent_hints_at_the_cause() {
    let cluster = ClusterBuilder::voters(1).keys(json!({"request_timeout_ms": 1_500})).start();
    let error = request_error(cluster.node(0), Request::add_member("silent", address()));
    let text = error.to_string();
    // On a busy machine, the leader's refusal can arrive first.
    assert!(error == RequestError::Unknown || error.is_retryable(), "{text}");
    assert!(text.contains("does not answer"), "{text}");
}

/// At least one of many simultaneous changes succeeds. Each of the others succeeds or is rejected
/// with a reason.
#[test]
fn simultaneous_changes_all_complete() {
    let cluster = ClusterBuilder::voters(5).start();
    cluster.commit_everywhere(0, json!("before"));
    let requests: Vec<_> = (0..20)
        .map(|n| {
            let request = Request::remove_member(if n % 2 == 0 { "node3" } else { "node4" });
            cluster.node(n % 3).client_request(request).expect("accepted")
        })
        .collect();
    let mut done = 0;
    for mut pending in requests {
        match wait_reply("a change", &mut pending) {
            Ok(_) => done += 1,
            Err(RequestError::Unavailable { reason, .. }) => {
                assert!(reason.starts_with("another membership change"), "{reason}");
            }
            Err(RequestError::Refused { reason, .. }) => {
                assert!(reason.starts_with("there is no member"), "{reason}");
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!((1..=2).contains(&done), "{done} changes succeeded");
    // Node 0 may not know yet that a change through another node is committed.
    ask(cluster.node(0), json!("after"));
    assert_eq!(cluster.voters(0).len(), 5 - done);
}

/// The last voter cannot be removed, and neither can a voter if the remaining reachable voters
/// would be no majority.
#[test]
fn removal_that_would_stop_the_cluster_is_rejected() {
    let cluster = ClusterBuilder::voters(1).learners(1).start();
    cluster.commit_everywhere(0, json!("before"));
    for through in 0..2 {
        let reason = rejection_reason(cluster.node(through), Request::remove_member("node0"));
        assert_eq!(reason, "without node0 no voter would be left");
    }
    ask(cluster.node(1), Request::remove_member("node1"));
    until("the removed node to know it", || cluster.status_of(1).role == Role::Removed);
    let error = request_error(cluster.node(1), Request::local(&()));
    assert!(matches!(error, RequestError::Refused { .. }), "{error}");
    ask(cluster.node(0), json!("alone"));

    let cluster = ClusterBuilder::voters(3).keys(long_timeouts(json!({}))).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let (gone, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.node(gone).stop();
    let name = &cluster.names[other];
    // The leader needs some time to detect that a node is unreachable.
    let reason = until_some("the leader to detect the stopped node", || {
        cluster.status_of(leader).members[gone]
            .heard_ago
            .is_some_and(|ago| ago > ms(1_500))
            .then(|| rejection_reason(cluster.node(leader), Request::remove_member(name)))
    });
    assert!(
        reason.starts_with(&format!("without {name}, the voters that can be reached")),
        "{reason}"
    );
    ask(cluster.node(other), json!("still working"));
    // The stopped node itself can be removed.
    ask(cluster.node(other), Request::remove_member(&cluster.names[gone]));
    assert_eq!(cluster.voters(other).len(), 2);
}

/// A node that belongs to another cluster cannot be added. The attempt changes neither cluster.
/// Pitfall: second-cluster.
#[test]
fn node_of_another_cluster_is_rejected() {
    let folder = common::temp_dir::TempDir::new();
    let cluster = ClusterBuilder::voters(1).start();
    cluster.commit_everywhere(0, json!("here"));
    let (name, at) = ("node1", address());
    let keys = json!({"data_dir": folder.path()});
    let alone =
        memory_config([(name, at)]).expect("valid config").with(keys.clone()).expect("valid keys");
    let foreign = RaftNode::new(&alone, name).expect("the node is created");
    foreign.start().expect("the node starts");
    ask(&foreign, json!("elsewhere"));
    drop(foreign);
    let both = memory_config([("node0", cluster.addresses[0]), (name, at)]).expect("valid config");
    let both = both.with(keys).expect("valid keys");
    let foreign = RaftNode::new(&both, name).expect("the node is created");
    foreign.start().expect("the node starts");
    let reason = rejection_reason(cluster.node(0), Request::add_member(name, at));
    assert!(reason.starts_with(&format!("{name} at {at} belongs to another cluster")), "{reason}");
    assert_eq!(cluster.status_of(0).members.len(), 1);
    // Its config file names a voter of the first cluster, so it refuses commands.
    until("its own state", || ask(&foreign, Request::local(&())).value == "elsewhere");
    ask(cluster.node(0), json!("still here"));
    // With an empty folder, the node can join any cluster.
    drop(foreign);
    std::fs::remove_dir_all(folder.path().join(name)).expect("an existing folder");
    let anew = RaftNode::new(&both, name).expect("the node is created");
    anew.start().expect("the node starts");
    ask(cluster.node(0), Request::add_member(name, at));
    until("the new node to be a voter", || anew.check_committed_entry().is_voter());
}

// ---------------------------------------------------------------- removed nodes

/// Removed voters and learners report their removal, reject requests, and do not disturb the
/// cluster, even after a restart from memory or disk. A voter that is added again is a normal
/// member.
/// Pitfalls: removed-node-campaigns, non-voter-counted.
#[test]
#[ignore = "host test: real time"]
fn removed_members_are_passive_until_they_are_added_again() {
    for durable in [false, true] {
        let builder = ClusterBuilder::voters(3)
            .learners(1)
            .keys(long_timeouts(json!({"request_timeout_ms": 2_000})));
        let mut cluster = builder.durable_if(durable).start();
        cluster.commit_everywhere(0, json!("before"));
        let leader = cluster.wait_leader();
        let (voter, left) = ((leader + 1) % 3, (leader + 2) % 3);
        for removed in [voter, 3] {
            let name = cluster.names[removed].clone();
            ask(cluster.node(left), Request::remove_member(&name));
            until("the node to know that it was removed", || {
                cluster.status_of(removed).role == Role::Removed
            });
            for request in [Request::from(json!("never")), Request::query(&())] {
                let reason = rejection_reason(cluster.node(removed), request);
                assert!(reason.contains("removed from its cluster"), "{reason}");
            }
        }
        assert_stable_leader(&cluster, left);
        for removed in [voter, 3] {
            match durable {
                true => {
                    cluster.drop_node(removed);
                    cluster.restart(removed);
                }
                false => {
                    cluster.node(removed).stop();
                    cluster.node(removed).start().expect("the node restarts");
                }
            }
            until("the restarted node to know that it was removed", || {
                cluster.status_of(removed).role == Role::Removed
            });
        }
        assert_stable_leader(&cluster, left);
        assert_eq!(cluster.voters(left).len(), 2);

        let name = &cluster.names[voter];
        let reply = ask(cluster.node(left), cluster.add_request(voter));
        assert_eq!(reply.value[name]["role"], "voter");
        cluster.wait_voter(voter);
        assert_eq!(cluster.status_of(voter).role, Role::Follower);
        let index = ask(cluster.node(voter), json!("again")).index;
        cluster.wait_entry(0..3, index);
        // Its vote counts again: without the leader, it is needed for the majority.
        cluster.node(leader).stop();
        cluster.wait_leader_among([voter, left]);
        ask(cluster.node(voter), json!("with two nodes"));
    }
}

/// A member that was removed while it was cut off learns this when it returns, but its log ends
/// before the entry that removed it. Its status must still be consistent.
#[test]
fn removed_member_does_not_report_itself_as_a_member() {
    let keys = long_timeouts(json!({}));
    let cluster = ClusterBuilder::voters(4).keys(keys).relay(52).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let (away, left) = ((leader + 1) % 4, (leader + 2) % 4);
    until("the member to be up", || cluster.status_of(away).fencing_token.is_some());
    cluster.relay().cut_off(&[away]);
    ask(cluster.node(left), Request::remove_member(&cluster.names[away]));
    assert!(cluster.status_of(away).is_voter(), "the node already knows that it was removed");
    cluster.relay().heal();
    until("the node to know that it was removed", || cluster.status_of(away).role == Role::Removed);
    let status = cluster.status_of(away);
    assert!(!status.is_voter(), "{status:?}");
    assert!(status.members.iter().all(|member| member.name != status.node), "{status:?}");
    assert_eq!((status.members.len(), status.fencing_token), (3, None), "{status:?}");
}

/// A removed node refuses all requests until a person acts.
#[test]
fn removed_member_logs_a_warning() {
    captured_log(); // starts to collect log messages
    let cluster = ClusterBuilder::voters(1).learners(1).named("leaving").start();
    cluster.commit_everywhere(0, json!("before"));
    ask(cluster.node(0), Request::remove_member("leaving1"));
    until("the warning", || {
        captured_log().iter().any(|(_, line)| line.starts_with("leaving1: is no longer a member"))
    });
}

/// A member without a disk was removed and then restarted without its log. The cluster does not
/// know the new node id. The node does not return to its old role automatically, but it can be
/// added.
/// Pitfalls: voter-lost-its-log, config-changes-members.
#[test]
#[ignore = "host test: real time"]
fn removed_member_without_its_log_waits_until_it_is_added() {
    let keys = long_timeouts(json!({"request_timeout_ms": 1_500}));
    let mut cluster = ClusterBuilder::voters(3).keys(keys).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let (removed, left) = ((leader + 1) % 3, (leader + 2) % 3);
    ask(cluster.node(left), Request::remove_member(&cluster.names[removed]));
    cluster.drop_node(removed);
    cluster.restart(removed);
    until("the restarted node to wait for the others", || {
        let waits = cluster.status_of(removed).waiting_for;
        waits.len() == 2 && !waits.contains(&cluster.names[removed])
    });
    assert_stable_leader(&cluster, left);
    assert_eq!(cluster.status_of(removed).role, Role::Uninitialized);
    assert_eq!(cluster.count_member(left, removed), (0, 0));
    ask(cluster.node(left), cluster.add_request(removed));
    cluster.wait_voter(removed);
}

// ---------------------------------------------------------------- the config file

/// Pitfall incompatible-settings: the heartbeat interval of one node is longer than the minimum
/// election timeout of the other.
#[test]
fn nodes_warn_about_settings_that_cannot_work_together() {
    captured_log(); // starts to collect log messages
    let names = ["quick", "slow"];
    let config = memory_config(names.map(|name| (name, address()))).expect("valid nodes");
    let slow = json!({"heartbeat_ms": 200, "election_timeout_ms": [1000, 2000]});
    let keys = [json!({"snapshot_every": 7}), slow];
    let nodes = [0, 1].map(|node_index| {
        let config = config.clone().with(keys[node_index].clone()).expect("valid keys");
        let node = RaftNode::new(config, names[node_index]).expect("the node is created");
        node.start().expect("the node starts");
        node
    });
    for name in names {
        let line = until_some(&format!("a warning of {name}"), || {
            let lines = captured_log().into_iter().map(|(_, line)| line);
            lines.filter(|line| line.starts_with(name)).find(|line| line.contains("settings of"))
        });
        let conflict =
            "heartbeat_ms is 200 at slow, and election_timeout_ms is [150, 300] at quick";
        assert!(line.contains(conflict) && !line.contains("snapshot_every"), "{line}");
    }
    drop(nodes);
}

/// If the config file differs from the members, the node logs one warning per start. It lists the
/// differences, each with a request or advice. The members do not change.
/// Pitfall: config-changes-members.
#[test]
fn config_that_differs_from_the_members_is_logged_once() {
    let warnings = |name: &str| {
        let prefix = format!("{name}:");
        let lines = captured_log().into_iter().map(|(_, line)| line);
        let own = lines.filter(|line| line.starts_with(&prefix));
        own.filter(|line| line.contains("the config file differs from the members"))
            .collect::<Vec<_>>()
    };
    captured_log(); // starts to collect log messages
    let mut cluster = ClusterBuilder::voters(2).named("filed").durable().start();
    cluster.commit_everywhere(0, json!("before"));
    let new = cluster.add_voter(0);
    cluster.wait_voter(new);

    // The new config lacks the third node, has another address and role for the second one, and
    // contains a fourth one.
    let (elsewhere, fourth) = (address(), address());
    let node = |address: std::net::SocketAddr, role: &str| json!({"ip": address.ip().to_string(), "port": address.port(), "role": role});
    let own = cluster.addresses[0];
    let nodes = json!({
        "filed0": node(own, "voter"),
        "filed1": node(elsewhere, "learner"),
        "filed9": node(fourth, "voter"),
    });
    cluster.configs[0] =
        cluster.configs[0].clone().with(json!({ "nodes": nodes })).expect("valid keys");
    let count_before = warnings("filed0").len();
    cluster.drop_node(0);
    cluster.restart(0);
    let line = until_some("the warning", || warnings("filed0").get(count_before).cloned());
    for part in [
        "filed9 is not a member: remove it from the file, or add it".to_string(),
        format!("`kontiki add filed9 {fourth}`"),
        format!("filed1 is a member at {}, and the file says {elsewhere}", cluster.addresses[1]),
        "nodes that know both addresses use the one at which it answers".to_string(),
        format!("filed2 at {} is a member, but not in the file", cluster.addresses[2]),
    ] {
        assert!(line.contains(&part), "no {part:?} in: {line}");
    }
    let index = cluster.commit_everywhere(0, json!("still working"));
    let since = Instant::now();
    until("three seconds without a second warning", || {
        ask(cluster.node(0), json!("more"));
        since.elapsed() > Duration::from_secs(3)
    });
    assert_eq!(warnings("filed0").len(), count_before + 1);
    assert!(
        warnings("filed2").is_empty(),
        "a node whose config matches the members logged a warning: {:?}",
        warnings("filed2")
    );
    for at in 0..3 {
        assert_eq!(cluster.voters(at), ["filed0", "filed1", "filed2"]);
    }
    cluster.wait_entry(0..3, index);
}
