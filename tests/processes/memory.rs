//! The memory of a node without a disk does not grow with the number of commits, because its log is
//! compacted, and the number of cached replies, request ids and sessions is limited. Memory is also
//! limited while one state machine is slower than the others, and after many restarts.
//!
//! Each cluster runs in a separate process of this program, which prints its peak memory at the
//! end.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{env, fs, thread};

use crate::common::program::single_test;
use crate::common::single::FnStateMachine;
use crate::common::{ClusterBuilder, ms};
use kontiki::{Entry, Role};
use serde_json::{Value, json};

/// Environment variable with the number of values or restarts. If it is set, this process runs a
/// cluster.
const ENTRIES: &str = "KONTIKI_MEMORY_ENTRIES";
const OUTSTANDING: usize = 1_000;

/// Not a test. If the environment variable is set, commits this number of values and prints the
/// peak memory.
#[test]
fn a_cluster() {
    let Some(entries) = env::var(ENTRIES).ok().and_then(|entries| entries.parse::<u64>().ok())
    else {
        return;
    };
    let cluster = ClusterBuilder::voters(3).keys(json!({"request_timeout_ms": 60_000})).start();
    let leader = cluster.wait_leader();
    cluster.commit_all(leader, OUTSTANDING, (0..entries).map(|n| json!(n)));
    let newest = cluster.status_of(leader).entry.expect("an entry").index;
    cluster.wait_entry(0..3, newest);
    assert!((0..3).all(|node_index| cluster.status_of(node_index).role != Role::Stopped));
    println!("KB {}", kilobytes("VmHWM"));
}

/// Reads a value from the status of this process.
fn kilobytes(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("the status of this process");
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.unwrap_or_else(|| panic!("no {field} in:\n{status}"))
}

/// Returns the peak memory in KB of a process that commits this number of values.
fn memory_of(entries: u64) -> u64 {
    memory_in("a_cluster", entries)
}

/// Returns the peak memory in KB of a process that runs this cluster.
fn memory_in(cluster: &str, entries: u64) -> u64 {
    let output = single_test(module_path!(), cluster)
        .env(ENTRIES, entries.to_string())
        .stdin(Stdio::null())
        .output()
        .expect("this program runs again");
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let peak = out.lines().find_map(|line| line.strip_prefix("KB ")?.parse().ok());
    let kilobytes =
        peak.unwrap_or_else(|| panic!("the process did not print its memory:\n{out}{err}"));
    println!("{cluster}, {entries}: {kilobytes} KB");
    kilobytes
}

/// Tolerance for the differences between runs. If a follower does not get CPU time, it falls
/// behind, and the leader keeps more entries for it. Without compaction, a million values on three
/// nodes would need ten times this amount.
const TOLERANCE_KB: u64 = 32 * 1024;

fn compare(few: u64, many: u64) {
    let [few, many] = [few, many].map(memory_of);
    assert!(many < few + TOLERANCE_KB, "the memory grew from {few} KB to {many} KB");
}

#[test]
#[ignore = "host test: memory"]
fn memory_does_not_grow_after_a_hundred_thousand_values() {
    compare(100_000, if cfg!(debug_assertions) { 300_000 } else { 1_000_000 });
}

/// A longer version of the previous test.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build")]
fn memory_does_not_grow_with_ten_million_values() {
    compare(100_000, 10_000_000);
}

/// Not a test. If the environment variable is set, one of three state machines needs 3 ms per entry
/// until the load ends. Then its node must catch up.
#[test]
fn a_cluster_with_a_slow_state_machine() {
    let Some(entries) = env::var(ENTRIES).ok().and_then(|entries| entries.parse::<u64>().ok())
    else {
        return;
    };
    let (slow, is_over) = (Arc::<OnceLock<String>>::default(), Arc::<AtomicBool>::default());
    let shared = (Arc::clone(&slow), Arc::clone(&is_over));
    let make = move |name: &str| {
        let (name, (slow, is_over)) = (name.to_string(), shared.clone());
        FnStateMachine(move |_: &Entry| {
            if slow.get() == Some(&name) && !is_over.load(Ordering::SeqCst) {
                thread::sleep(ms(3));
            }
            Value::Null
        })
    };
    let configure = move |config: kontiki::Config| config.state_machine(make.clone());
    let cluster = ClusterBuilder::voters(3).configure(configure).start();
    let leader = cluster.wait_leader();
    let node_index = (leader + 1) % 3;
    slow.set(cluster.names[node_index].clone()).expect("the first value");
    let text = "x".repeat(VALUE_BYTES);
    cluster.commit_all(leader, 100, (0..entries).map(|n| json!([n, text])));
    let newest = cluster.status_of(leader).entry.expect("an entry").index;
    let applied =
        |node_index: usize| cluster.status_of(node_index).entry.map_or(0, |entry| entry.index);
    println!("the slow state machine is {} entries behind", newest - applied(node_index));
    is_over.store(true, Ordering::SeqCst);
    cluster.wait_entry(0..3, newest);
    println!("KB {}", kilobytes("VmHWM"));
}

const VALUE_BYTES: usize = 16 * 1024;

/// Memory limit for three nodes while one of them has a slow state machine: 64 MiB of entries that
/// wait for it, the same amount that the leader keeps for it, and the logs since the last
/// snapshots.
const SLOW_KB: u64 = 512 * 1024;

/// Pitfall slow-state-machine: commits one gigabyte while a slow state machine applies only a small
/// part of it.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build")]
fn memory_is_limited_with_a_slow_state_machine() {
    let kilobytes = memory_in("a_cluster_with_a_slow_state_machine", 64 * 1024);
    assert!(kilobytes < SLOW_KB, "{kilobytes} KB");
}

/// Not a test. If the environment variable is set, a cluster commits `VALUES` values, and its nodes
/// are restarted this many times in between.
#[test]
fn a_cluster_whose_nodes_restart() {
    let Some(restarts) = env::var(ENTRIES).ok().and_then(|number| number.parse::<u64>().ok())
    else {
        return;
    };
    let make = |_: &str| FnStateMachine(|entry: &Entry| json!(entry.index));
    let cluster =
        ClusterBuilder::voters(3).configure(move |config| config.state_machine(make)).start();
    for round in 0..RESTARTS {
        let node_index = (cluster.wait_leader() + 1) % 3;
        cluster.commit_all(node_index, 100, (0..VALUES / RESTARTS).map(|n| json!(n)));
        if round < restarts {
            cluster.node(node_index).stop();
            cluster.node(node_index).start().expect("the node restarts");
        }
    }
    println!("KB {}", kilobytes("VmHWM"));
}

const RESTARTS: u64 = 120;
const VALUES: u64 = 150_000;

/// Pitfall growing-reply-cache: the last replies of a session stay cached after its node has
/// restarted, until the session expires. They must not keep the memory of later replies.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build")]
fn memory_does_not_grow_with_the_number_of_restarts() {
    let [none, many] =
        [0, RESTARTS].map(|restarts| memory_in("a_cluster_whose_nodes_restart", restarts));
    assert!(many < none + 10 * 1024, "the memory grew from {none} KB to {many} KB");
}
