//! The memory of a node without a disk does not grow with the number of commits, because its log is
//! compacted, and the number of cached replies, request ids and sessions is limited. Memory is also
//! limited while one state machine is slower than the others, and after many restarts.
//!
//! Each cluster runs in a separate process, which prints its peak memory at the end.

use std::process::Stdio;

use self::clusters::RESTARTS;
use crate::common::child::child;
use crate::common::test_size::by_size;

#[path = "../children/memory.rs"]
#[allow(dead_code)] // only the child process runs the program
mod clusters;

/// Returns the peak memory in KB of a process that commits this number of values.
fn memory_of(entries: u64) -> u64 {
    memory_in("cluster", entries)
}

/// Returns the peak memory in KB of a process that runs this cluster.
fn memory_in(cluster: &str, entries: u64) -> u64 {
    let output = child(cluster)
        .arg(entries.to_string())
        .stdin(Stdio::null())
        .output()
        .expect("the program runs");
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
    compare(100_000, by_size(300_000, 1_000_000));
}

/// A longer version of the previous test.
#[test]
#[ignore = "long test"]
fn memory_does_not_grow_with_millions_of_values() {
    compare(100_000, by_size(2_000_000, 10_000_000));
}

/// Memory limit for three nodes while one of them has a slow state machine: 64 MiB of entries that
/// wait for it, the same amount that the leader keeps for it, and the logs since the last
/// snapshots.
const SLOW_KB: u64 = 512 * 1024;

/// Pitfall slow-state-machine: commits one gigabyte while a slow state machine applies only a small
/// part of it.
#[test]
#[ignore = "long test"]
fn memory_is_limited_with_a_slow_state_machine() {
    let kilobytes = memory_in("cluster_with_slow_machine", 64 * 1024);
    assert!(kilobytes < SLOW_KB, "{kilobytes} KB");
}

/// Pitfall growing-reply-cache: the last replies of a session stay cached after its node has
/// restarted, until the session expires. They must not keep the memory of later replies.
#[test]
#[ignore = "long test"]
fn memory_does_not_grow_with_the_number_of_restarts() {
    let [none, many] = [0, RESTARTS].map(|restarts| memory_in("cluster_with_restarts", restarts));
    assert!(many < none + 10 * 1024, "the memory grew from {none} KB to {many} KB");
}
