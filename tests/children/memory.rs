//! Clusters without disks that print the peak memory of their process at the end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, thread};

use kontiki::{Entry, Role};
use serde_json::{Value, json};

use crate::common::single::FnStateMachine;
use crate::common::{ClusterBuilder, ms};

const OUTSTANDING: usize = 1_000;

/// Commits this number of values.
pub fn commit(entries: u64) {
    // By default, a node pauses between snapshots. Its log would then grow with the speed of the host.
    let keys = json!({"request_timeout_ms": 60_000, "snapshot_every": 10_000});
    let cluster = ClusterBuilder::voters(3).keys(keys).start();
    let leader = cluster.wait_leader();
    cluster.commit_all(leader, OUTSTANDING, (0..entries).map(|n| json!(n)));
    let newest = cluster.status_of(leader).entry.expect("an entry").index;
    cluster.wait_entry(0..3, newest);
    assert!((0..3).all(|node_index| cluster.status_of(node_index).role != Role::Stopped));
    println!("KB {}", kilobytes("VmHWM"));
}

const VALUE_BYTES: usize = 16 * 1024;

/// Commits this number of values while one of three state machines needs 3 ms per entry. Then its
/// node must catch up.
pub fn commit_with_slow_machine(entries: u64) {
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

/// The highest number of restarts.
pub const RESTARTS: u64 = 120;
const VALUES: u64 = 150_000;

/// Commits `VALUES` values, and restarts a node this many times in between.
pub fn commit_with_restarts(restarts: u64) {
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

/// Reads a value from the status of this process.
fn kilobytes(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("the status of this process");
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.unwrap_or_else(|| panic!("no {field} in:\n{status}"))
}
