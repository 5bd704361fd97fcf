//! Clusters of separate processes (`examples/node.rs`) that are killed, suspended and restarted.
//! The tests write to their standard input and read their output. They also cover the options and
//! error messages of `examples/node.rs`, and the examples `cluster` and `durable`.
//!
//! They run only on Linux, where each test process gets its own addresses.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::common::processes::{Cluster, NAMES, Node, leader, run, wait_until};
use crate::common::program::{example, program};
use crate::common::skipped::skipped;
use crate::common::temp_dir::TempDir;

#[test]
fn the_first_command_of_the_readme_prints_the_same_at_each_run_and_leaves_no_files() {
    let folder = TempDir::new();
    let [first, second] = [(); 2].map(|()| {
        let output = Command::new(example("cluster")).current_dir(folder.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    });
    assert!(first.ends_with("node2: {\"val\":5}\n"), "{first}");
    assert_eq!(first, second);
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
}

#[test]
fn each_node_accepts_requests_and_prints_the_same_entries() {
    let cluster = Cluster::new(json!({}));
    let mut nodes = NAMES.map(|name| cluster.start(name));
    for (number, node) in nodes.iter_mut().enumerate() {
        node.ask(&json!({ "val": number }).to_string(), "ok ");
    }
    let newest = nodes[2].ask(r#":id order-17 "the last""#, "ok ");
    for node in &mut nodes {
        node.wait_for(0, "the newest entry", |line| line.ends_with(r#""the last" (id order-17)"#));
        assert_eq!(node.committed().len(), 4, "{}", node.last_output());
        // A command with a known id is not committed again, on any node.
        assert_eq!(node.ask(r#":id order-17 "the last""#, "ok "), newest);
        assert_eq!(node.ask(":lookup order-17", "found "), newest.replace("ok", "found"));
        assert!(node.ask(":read", "read ").ends_with(r#": "the last""#));
    }
    assert_eq!(nodes[0].committed(), nodes[1].committed());
    assert_eq!(nodes[0].committed(), nodes[2].committed());

    let node = &mut nodes[1];
    for (wrong, expected) in [
        ("hello", "line 5: invalid JSON at column 1: expected value; strings need quotes"),
        (r#"{"val": "#, "line 6: invalid JSON at column 7: EOF while parsing a value"),
        (":id order-18 [1 2]", "line 7: invalid JSON at column 17: expected `,` or `]`"),
        (":wrong", "line 8: unknown command :wrong, see :help"),
        (
            ":lookup order-19",
            r#":lookup order-19: no committed entry with the id "order-19" was found"#,
        ),
    ] {
        node.write_line(wrong);
        node.wait_for(0, expected, |line| line.starts_with(expected));
    }
    node.ask("[\"the node still works\"]", "ok ");
    // Requests that were entered before the end of the input are answered before the node exits.
    let count = |node: &Node, word| node.lines().iter().filter(|l| l.starts_with(word)).count();
    let before = (count(node, "ok "), count(node, "read "));
    node.write_line("\"the end\"");
    node.write_line(":read");
    assert_eq!(node.close_and_wait(), Some(0), "{}", node.last_output());
    let after = (count(node, "ok "), count(node, "read "));
    assert_eq!(after, (before.0 + 1, before.1 + 1), "{}", node.last_output());
    for number in [0, 2] {
        assert_eq!(nodes[number].close_and_wait(), Some(0), "{}", nodes[number].last_output());
    }
}

#[test]
fn suspended_leader_becomes_a_follower() {
    let cluster = Cluster::new(json!({}));
    let mut nodes: Vec<Node> = NAMES.map(|name| cluster.start(name)).into();
    let mut suspended = nodes.remove(leader(&nodes));
    suspended.ask("\"before\"", "ok ");
    suspended.signal("STOP");
    let suspended_at = Instant::now();
    suspended.write_line(":read");
    let next_leader = leader(&nodes);
    nodes[next_leader].ask("\"while suspended\"", "ok ");
    assert!(!suspended.lines().iter().any(|line| line.ends_with("\"while suspended\"")));
    suspended.write_line("\"entered while suspended\"");
    // The suspension is longer than any election timeout.
    thread::sleep(Duration::from_secs(1).saturating_sub(suspended_at.elapsed()));
    let lines_before = suspended.lines().len();
    suspended.signal("CONT");

    let follows = format!("{} follows ", suspended.name);
    suspended.wait_for(lines_before, "the new leader", |line| line.starts_with(&follows));
    suspended.wait_for(lines_before, "its reply", |line| line.starts_with("ok "));
    // The node was still a leader when it resumed, but the result must be up to date.
    let read = suspended
        .wait_for(lines_before, "the result of the read", |line| line.starts_with("read "));
    assert!(!read.ends_with("\"before\""), "{}", suspended.last_output());
    nodes.push(suspended);
    let values =
        ["\"before\"", "\"while suspended\"", "\"entered while suspended\""].map(String::from);
    wait_until("the same three values on all nodes", &nodes, || {
        nodes.iter().all(|node| node.committed().values().eq(&values))
    });
    assert_eq!(nodes[0].committed(), nodes[2].committed());
    assert_eq!(nodes[1].committed(), nodes[2].committed());
}

/// The socket of a suspended process contains old heartbeats of members that have died since then.
/// After the process resumes, it must not count them as recent contacts.
#[test]
fn old_heartbeats_do_not_count_as_contact_after_a_suspension() {
    let cluster = Cluster::new(json!({}));
    let mut nodes: Vec<Node> = NAMES.map(|name| cluster.start(name)).into();
    let leads = leader(&nodes);
    nodes[leads].ask("\"before\"", "ok ");
    let mut suspended = nodes.remove((leads + 1) % 3);
    suspended.wait_for(0, "the entry", |line| line.ends_with(": \"before\""));
    suspended.signal("STOP");
    // In the meantime, heartbeats arrive.
    thread::sleep(Duration::from_millis(200));
    nodes.iter().for_each(|node| node.signal("KILL"));
    let killed_at = Instant::now();
    thread::sleep(Duration::from_secs(2));
    let pause = killed_at.elapsed();
    let lines_before = suspended.lines().len();
    suspended.signal("CONT");

    // The node replies before and after it reads the old datagrams.
    for _ in 0..50 {
        suspended.ask(":check", &format!("{}: ", suspended.name));
        thread::sleep(Duration::from_millis(5));
    }
    let mut ages = 0;
    for line in &suspended.lines()[lines_before..] {
        let age = ["contact "].iter().find_map(|label| {
            line.split_once(label)?.1.strip_suffix(" ms ago")?.parse::<u64>().ok()
        });
        if let Some(age) = age {
            ages += 1;
            assert!(u128::from(age) >= pause.as_millis(), "{line} after {pause:?}");
        }
    }
    assert!(ages >= 100, "only {ages} contact times were printed; {}", suspended.last_output());
}

#[test]
fn first_start_reports_missing_nodes() {
    // The config has the format of raft-lite: only the nodes, and ports as strings.
    let cluster = Cluster::new(Value::Null);
    let mut nodes: Vec<Node> =
        NAMES[..2].iter().map(|name| cluster.start_with(name, &[("RUST_LOG", "info")])).collect();
    nodes[0].write_line("\"entered before the bootstrap\"");
    for node in &mut nodes {
        let (name, expected) = (node.name, "waiting for node2 before bootstrapping the cluster");
        let logged = |line: &str| line.contains("INFO ") && line.contains(name);
        node.wait_for(0, expected, |line| logged(line) && line.contains(expected));
        let expected = format!("{} is waiting for node2", node.name);
        node.wait_for(0, &expected, |line| line == expected);
        let from = node.lines().len();
        node.ask(":check", &format!("{}: uninitialized in term 0", node.name));
        node.wait_for(from, "the nodes that it waits for", |line| line == "  waiting for  node2");
    }
    nodes.push(cluster.start("node2"));
    leader(&nodes);
    nodes[0].wait_for(0, "the reply to the early request", |line| line.starts_with("ok "));
}

#[test]
fn restart_of_all_nodes_without_disk_creates_a_new_cluster() {
    let cluster = Cluster::new(json!({}));
    let mut nodes: Vec<Node> = NAMES.map(|name| cluster.start(name)).into();
    nodes[0].ask("\"in the first cluster\"", "ok ");
    nodes.iter().for_each(|node| node.signal("KILL"));
    drop(nodes);

    let mut nodes: Vec<Node> = NAMES.map(|name| cluster.start(name)).into();
    leader(&nodes);
    nodes[1].ask("\"in the second cluster\"", "ok ");
    for node in &mut nodes {
        node.wait_for(0, "the new value", |line| line.ends_with("\"in the second cluster\""));
        assert!(
            node.committed().values().eq(["\"in the second cluster\""]),
            "{}",
            node.last_output()
        );
        let from = node.lines().len();
        node.ask(":check", node.name);
        node.wait_for(from, "the last member", |line| line.starts_with("  member       node2"));
        let lines = node.lines();
        let members = || lines[from..].iter().filter(|line| line.contains("  member "));
        assert_eq!(members().count(), 3, "{}", node.last_output());
        assert!(members().all(|line| line.contains(", voter, ")), "{}", node.last_output());
    }
}

/// The documentation refers to this example.
#[test]
fn durable_example_loses_nothing() {
    let ended = Command::new(example("durable")).output().unwrap();
    let output = String::from_utf8_lossy(&ended.stdout);
    assert_eq!(ended.status.code(), Some(0), "{output}{}", String::from_utf8_lossy(&ended.stderr));
    assert!(output.ends_with("no acknowledged request was lost\n"), "{output}");
}

#[test]
fn node_exits_after_the_request_timeout_when_its_input_ends() {
    let cluster = Cluster::new(json!({"request_timeout_ms": 300}));
    let mut node = cluster.start("node0");
    node.write_line("\"no majority\"");
    assert_eq!(node.close_and_wait(), Some(0), "{}", node.last_output());
    let output = node.last_output();
    let expected = "\"no majority\": the request was not committed";
    let line = output.lines().find(|line| line.contains(expected));
    assert!(line.is_some_and(|line| line.contains("waiting for node1, node2")), "{output}");
}

#[test]
fn address_in_use_is_reported() {
    let cluster = Cluster::new(json!({}));
    let first = cluster.start("node1");
    first.wait_for(0, "the start of the node", |line| line.starts_with("node1 has started"));
    let second = run(&[cluster.file.to_str().unwrap(), "node1"]);
    let (code, output) = (second.status.code(), String::from_utf8_lossy(&second.stderr));
    assert_eq!(code, Some(2), "{output}");
    assert!(output.contains(&format!("{}:{}", cluster.address, cluster.port(1))), "{output}");
    assert!(output.contains("in use"), "{output}");
}

#[test]
fn invalid_arguments_are_reported_with_exit_code_2() {
    let cluster = Cluster::new(json!({}));
    let file = cluster.file.to_str().unwrap();
    for (arguments, expected) in [
        (&[][..], "missing argument CONFIG"),
        (&[file], "missing argument NAME"),
        (&[file, "node0", "node1"], "unexpected argument \"node1\""),
        (&["--wrong"], "invalid option '--wrong'"),
        (&[file, "node0", "--data"], "missing argument for option '--data'"),
    ] {
        let ended = run(arguments);
        let error = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(2), "{arguments:?}: {error}");
        assert!(error.contains(expected) && error.contains("Usage: "), "{arguments:?}: {error}");
        assert!(ended.stdout.is_empty());
    }
    for (arguments, expected) in [
        ([file, "node9"], "there is no node \"node9\""),
        (["no-such-file.json", "node0"], "no-such-file.json"),
        (["Cargo.toml", "node0"], "must be JSON (not TOML or YAML)"),
    ] {
        let ended = run(&arguments);
        let error = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(2), "{arguments:?}: {error}");
        assert!(error.contains(expected) && !error.contains("Usage: "), "{arguments:?}: {error}");
    }
    let help = run(&["--help"]);
    let text = String::from_utf8_lossy(&help.stdout);
    assert_eq!(help.status.code(), Some(0));
    assert!(text.starts_with("Usage: ") && text.contains(":check"), "{text}");
}

/// With `--watch`, a node prints one line for itself and for each other member, and prints it again
/// when it changes. It prints no other events, but still answers requests.
#[test]
fn watch_mode_prints_one_line_per_member() {
    let cluster = Cluster::new(json!({}));
    let mut command = Command::new(program());
    let mut watched = Node::spawn("node0", command.arg("--watch").args(cluster.arguments("node0")));
    watched
        .wait_for(0, "the nodes that it waits for", |line| line.starts_with("waiting for node1"));
    let others = ["node1", "node2"].map(|name| cluster.start(name));
    for name in ["node1", "node2"] {
        watched.wait_for(0, "the line of each member", |line| {
            let is_other_follower = line.split_whitespace().eq([name, "voter", "up"]);
            let has_contact = line.contains("  up  ") && line.ends_with("ago");
            line.starts_with(name) && (has_contact || is_other_follower)
        });
    }
    watched.ask(r#"{"val": 1}"#, "ok ");
    watched.wait_for(0, "the line of the node itself", |line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        matches!(words[..], ["node0", "leader" | "follower", "up", "term", _, "committed", index, _, "entries/s"]
            if index.trim_end_matches(',').parse::<u64>().is_ok_and(|index| index >= 5))
    });
    others[1].signal("KILL");
    watched.wait_for(0, "the member that is down", |line| {
        line.starts_with("node2") && line.split_whitespace().nth(2) == Some("down")
    });
    let is_event = |line: &String| {
        line.contains("follows") || line.contains("committed ") && line.contains(':')
    };
    let lines = watched.lines();
    assert!(!lines.iter().any(is_event), "{}", watched.last_output());
    for name in NAMES {
        let own: Vec<&String> = lines.iter().filter(|line| line.starts_with(name)).collect();
        assert!(
            own.windows(2).all(|two| two[0] != two[1]),
            "the line of {name} was repeated; {}",
            watched.last_output()
        );
    }
}

/// Followers rarely communicate with each other, so the time of their last contact would only grow.
#[test]
fn watch_mode_shows_the_contact_between_followers_only_without_a_leader() {
    let cluster = Cluster::new(json!({"bootstrap": "majority"}));
    let others = ["node1", "node2"].map(|name| cluster.start(name));
    let leader = leader(&others);
    let mut command = Command::new(program());
    let watched = Node::spawn("node0", command.arg("--watch").args(cluster.arguments("node0")));
    watched.wait_for(0, "the contact with the leader", |line| {
        line.contains("  leader  ") && line.ends_with("ago")
    });
    watched.wait_for(0, "a follower without a contact", |line| {
        line.contains("  voter  ") && line.ends_with("  up")
    });
    let from = watched.line_count();
    others.iter().for_each(|node| node.signal("KILL"));
    watched.wait_for(from, "the contact with the follower", |line| {
        line.starts_with(others[1 - leader].name) && line.contains("contact")
    });
}

/// In a terminal, the lines are updated in place: the cursor moves up, each line is cleared and
/// printed again, and the cursor returns to the input line.
#[test]
fn watch_mode_updates_its_lines_in_place() {
    let cluster = Cluster::with_names(&["alone"], json!({}));
    let command = format!("{} --watch {} alone", program().display(), cluster.file.display());
    // `script` runs the program in a terminal.
    let mut script = Command::new("script");
    script.args(["--quiet", "--flush", "--return", "--command", &command, "/dev/null"]);
    if Command::new("script").arg("--version").output().is_err() {
        skipped("`script` is not installed");
        return;
    }
    let mut node = Node::spawn("alone", &mut script);
    node.wait_for(0, "the updated line", |line| {
        line.contains("\u{1b}7\u{1b}[1A\ralone  leader") && line.ends_with("\u{1b}[K\r")
    });
    // The reply is printed above the lines, and the entered text is cleared.
    node.write_line("[1]");
    node.wait_for(0, "the reply", |line| line.contains("\u{1b}[Jok "));
    node.write_line("hello");
    node.wait_for(0, "the error message", |line| line.contains("\u{1b}[Jline 2: invalid JSON"));
}

/// The folder is also empty if its volume is not mounted yet.
#[test]
fn node_logs_whether_it_has_found_a_log() {
    let cluster = Cluster::new(json!({})).durable();
    for expected in ["found no log, and created one in", "recovered the log from"] {
        let mut node = Command::new(example("node"));
        let output = node.args(cluster.arguments("node0")).env("RUST_LOG", "info").output();
        let logged = String::from_utf8(output.unwrap().stderr).unwrap();
        assert!(logged.contains(expected), "no {expected:?} in:\n{logged}");
    }
}
