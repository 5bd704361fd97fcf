//! Membership changes, and restarts without a disk, with separate processes. The tests write
//! commands to the standard input of `examples/node.rs`.
//!
//! They run only on Linux, where each test process gets its own addresses.

use std::fs;

use serde_json::{Value, json};

use crate::common::processes::{Cluster, NAMES, Node, leader, wait_until};

/// Returns the names and roles that `:members` prints.
fn members(node: &mut Node) -> Vec<(String, String)> {
    let from = node.lines().len();
    node.write_line(":members");
    node.ask(":read", "read "); // answered after the list is complete
    let lines = node.lines().split_off(from);
    let parts = lines.iter().filter_map(|line| line.strip_prefix("  member       "));
    let member = |line: &str| {
        let (name, rest) = line.split_once(" at ").expect("a name and an address");
        let role = rest.split(", ").nth(1).expect("a role");
        (name.to_string(), role.to_string())
    };
    parts.map(member).collect()
}

fn names(line: &str) -> &str {
    line.rsplit("): ").next().expect("the names at the end of the line")
}

/// A fourth node starts with a config that contains it, and waits. It is added, becomes the leader
/// by request, is removed, and is added again as a learner. Each reply contains the new members.
#[test]
fn added_node_becomes_leader_and_is_removed_again() {
    let mut cluster = Cluster::new(json!({}));
    let mut nodes: Vec<Node> = NAMES.map(|name| cluster.start(name)).into();
    nodes[0].ask("\"before\"", "ok ");
    let mut file: Value = serde_json::from_slice(&fs::read(&cluster.file).unwrap()).unwrap();
    file["nodes"]["node3"] = json!({"ip": cluster.address, "port": cluster.port(3)});
    cluster.file = cluster.file.with_file_name("grown.json");
    fs::write(&cluster.file, file.to_string()).unwrap();
    let mut fourth = cluster.start("node3");
    let waits = "node3 is waiting for node0, node1, node2";
    fourth.wait_for(0, waits, |line| line == waits);
    let from = fourth.lines().len();
    fourth.ask(":check", "node3: uninitialized in term 0");
    fourth.wait_for(from, "the nodes that it waits for", |line| line.starts_with("  waiting for "));

    let add = format!(":add node3 {}:{}", cluster.address, cluster.port(3));
    let reply = nodes[1].ask(&add, "members ");
    assert_eq!(names(&reply), "node0, node1, node2, node3");
    let votes = "node3 has caught up and is a voter now";
    fourth.wait_for(0, votes, |line| line == votes);
    fourth.wait_for(0, "the earlier value", |line| line.ends_with(": \"before\""));
    assert!(
        members(&mut fourth).iter().all(|(_, role)| role == "voter"),
        "{}",
        fourth.last_output()
    );
    fourth.ask("\"by the fourth\"", "ok ");
    let again = format!("{add}: the request was refused");
    let reply = nodes[0].ask(&add, &again);
    assert!(reply.ends_with("node3 is already a member"), "{reply}");

    let reply = nodes[2].ask(":transfer node3", "members ");
    let leads = |line: &str| line.starts_with("node3 is the leader in term ");
    let leads = fourth.wait_for(0, "its leadership", leads);
    let term = leads.rsplit(' ').next().unwrap();
    assert!(reply.contains(&format!("(term {term})")), "{reply}");

    let reply = nodes[0].ask(":remove node3", "members ");
    assert_eq!(names(&reply), "node0, node1, node2");
    let removed = "node3 was removed from the cluster";
    fourth.wait_for(0, removed, |line| line == removed);
    let reply = fourth.ask("\"never\"", "\"never\": the request was refused");
    assert!(reply.ends_with("this node was removed from its cluster"), "{reply}");
    fourth.ask(":check", "node3: removed in term ");
    leader(&nodes);
    nodes[1].ask("\"after\"", "ok ");
    let voters: Vec<_> = NAMES.map(|name| (name.to_string(), "voter".to_string())).into();
    assert_eq!(members(&mut nodes[1]), voters);

    let from = fourth.lines().len();
    let reply = nodes[0].ask(&format!("{add} learner"), "members ");
    assert_eq!(names(&reply), "node0, node1, node2, node3 (learner)");
    // The node refuses requests until it knows that it was added.
    fourth.wait_for(from, "its admission", |line| {
        line.ends_with(": node0, node1, node2, node3 (learner)")
    });
    fourth.ask("\"by a learner\"", "ok ");
    fourth.ask(":check", "node3: learner in term ");
    assert_eq!(fourth.close_and_wait(), Some(0), "{}", fourth.last_output());
}

/// Invalid commands and impossible changes are answered with the reason.
#[test]
fn impossible_changes_are_rejected_with_the_reason() {
    let cluster = Cluster::new(json!({}));
    let mut nodes: Vec<Node> = NAMES.map(|name| cluster.start(name)).into();
    nodes[0].ask("\"before\"", "ok ");
    let add = format!(":add node7 {}:{}", cluster.address, cluster.port(7));
    for (line, expected) in [
        (":remove node7", "there is no member node7"),
        (":transfer node7", "there is no member node7"),
        (&add, "node7 does not answer at "),
    ] {
        let answer = nodes[1].ask(line, &format!("{line}: the request was "));
        assert!(answer.contains(expected), "{answer}");
    }
    for (line, expected) in [
        (":add node7", "usage: :add NAME ADDRESS [learner]"),
        (":add node7 nowhere", "invalid address nowhere, expected for example 127.0.0.1:5568"),
        (":add node7 127.0.0.1:5568 voter", "usage: :add NAME ADDRESS [learner]"),
        (":remove", "usage: :remove NAME"),
        (":transfer", "usage: :transfer NAME"),
    ] {
        let answer = nodes[1].ask(line, "line ");
        assert!(answer.contains(expected), "{answer}");
    }
}

/// Each node is killed twice with `kill -9` and restarted without its log. Before the next node is
/// killed, the test waits until the previous one is a voter again.
/// Pitfall: voter-lost-its-log.
#[test]
fn rolling_restart_without_disk_loses_no_entries() {
    let cluster = Cluster::new(json!({}));
    let mut nodes: Vec<Node> = NAMES.map(|name| cluster.start(name)).into();
    let mut count = 0;
    for turn in 0..6 {
        for node in &mut nodes {
            node.ask(&json!({ "n": count }).to_string(), "ok ");
            count += 1;
        }
        let node_index = turn % 3;
        nodes[node_index].signal("KILL");
        nodes[(node_index + 1) % 3].ask(&json!({ "n": count }).to_string(), "ok ");
        count += 1;
        nodes[node_index] = cluster.start(NAMES[node_index]);
        let votes = format!("{} has caught up and is a voter now", NAMES[node_index]);
        nodes[node_index].wait_for(0, &votes, |line| line == votes);
    }
    let expected: Vec<String> = (0..count).map(|n| json!({ "n": n }).to_string()).collect();
    wait_until("all values on all nodes", &nodes, || {
        nodes.iter().all(|node| node.committed().values().eq(&expected))
    });
}
