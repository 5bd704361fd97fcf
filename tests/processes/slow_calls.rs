//! Nodes adapt to slow disks and busy hosts. `strace` imitates both by delaying system calls.

use std::{env, fs, thread};

use kontiki::{MetricValue, RaftNode};

use crate::common::program::current_test_arguments;
use crate::common::temp_dir::TempDir;
use crate::common::{ClusterBuilder, ask, ms, until};
use crate::system_calls::strace;

/// Environment variable that is set in the process with slow calls.
const SLOW_CALLS: &str = "KONTIKI_SLOW_CALLS";
/// Number of pairs of commands in one attempt.
const PAIRS: u64 = 4;

/// Runs the current test in another process with this fault, and requires that it passes. Returns
/// the trace of the affected calls, or `None` without `strace`.
fn run_with_fault(fault: &str) -> Option<String> {
    let folder = TempDir::new();
    let trace = folder.path().join("trace");
    let output = strace(fault)?
        .arg("--output")
        .args([&trace, &env::current_exe().expect("the path of this program")])
        .args(current_test_arguments())
        .env(SLOW_CALLS, "1")
        .output()
        .expect("strace is installed");
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    Some(fs::read_to_string(trace).expect("a trace"))
}

/// Runs the current test as if each yield lost a time slice, and returns the number of yields.
fn count_long_yields() -> Option<usize> {
    Some(run_with_fault("sched_yield:delay_enter=2ms")?.matches("sched_yield(").count())
}

/// Returns the number of batches that a node has synced.
fn batches(node: &RaftNode) -> u64 {
    let metrics = node.check_committed_entry().metrics();
    let metric = metrics.into_iter().find(|metric| metric.name == "kontiki_write_seconds");
    match metric.map(|metric| metric.value) {
        Some(MetricValue::Histogram(times)) => times.count(),
        other => panic!("not a histogram: {other:?}"),
    }
}

/// Sends two commands with a short pause between them. Returns whether both were committed.
fn commit_pair(node: &RaftNode) -> bool {
    let first = node.client_request("first");
    thread::sleep(ms(4));
    let second = node.client_request("second");
    [first, second].into_iter().all(|sent| sent.and_then(|pending| pending.wait()).is_ok())
}

/// Without a wait, the first command of each pair would start a sync alone.
#[test]
#[ignore = "host test: real time"]
fn commands_in_quick_succession_share_a_sync() {
    if env::var_os(SLOW_CALLS).is_none() {
        run_with_fault("fsync,fdatasync:retval=0:delay_enter=50ms");
        return;
    }
    let cluster = ClusterBuilder::voters(3).durable().start();
    let all_batches = || cluster.all().map(batches).sum::<u64>();
    let leader = cluster.node(cluster.wait_leader());
    // The nodes have to see a few pairs first, and a busy host can delay a command.
    until("about one batch per pair on each node", || {
        let before = all_batches();
        (0..PAIRS).all(|_| commit_pair(leader)) && all_batches() - before <= 3 * (PAIRS + 1)
    });
}

/// The threads of the log and of the state machine yielded after each command. On a busy host, each
/// yield took a time slice.
#[test]
#[ignore = "host test: real time"]
fn threads_rarely_yield_if_this_takes_long() {
    const COMMANDS: usize = 200;
    if env::var_os(SLOW_CALLS).is_none() {
        let Some(yields) = count_long_yields() else { return };
        return assert!((1..COMMANDS / 2).contains(&yields), "{yields} yields");
    }
    let cluster = ClusterBuilder::voters(1).durable().tally().start();
    for number in 0..COMMANDS {
        ask(cluster.node(0), serde_json::json!(number));
    }
}

/// The event loop and the client tried to yield again after a few dozen commands. On a busy host,
/// this took half of their time.
#[test]
#[ignore = "host test: real time"]
fn a_high_rate_of_commands_does_not_cause_many_long_yields() {
    const COMMANDS: usize = 10_000;
    if env::var_os(SLOW_CALLS).is_none() {
        let Some(yields) = count_long_yields() else { return };
        return assert!((1..COMMANDS / 100).contains(&yields), "{yields} yields");
    }
    let cluster = ClusterBuilder::voters(1).start();
    for number in 0..COMMANDS {
        ask(cluster.node(0), serde_json::json!(number));
    }
}
