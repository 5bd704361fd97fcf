//! Nodes with slow disks wait for more commands before a sync. `strace` delays these syncs.

use std::{env, thread};

use kontiki::{MetricValue, RaftNode};

use crate::common::program::single_test;
use crate::common::{ClusterBuilder, ms, until};
use crate::system_calls::strace;

/// Environment variable that is set in the process with slow syncs.
const SLOW_SYNCS: &str = "KONTIKI_SLOW_SYNCS";
const PAIRS: u64 = 4;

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
fn commands_in_quick_succession_share_a_sync() {
    if env::var_os(SLOW_SYNCS).is_none() {
        let Some(mut strace) = strace("fsync,fdatasync:retval=0:delay_enter=50ms") else { return };
        let test = single_test(module_path!(), "commands_in_quick_succession_share_a_sync");
        strace.arg(test.get_program()).args(test.get_args()).env(SLOW_SYNCS, "1");
        let output = strace.output().expect("strace is installed");
        return assert!(
            String::from_utf8_lossy(&output.stdout).contains(" 1 passed"),
            "{output:?}"
        );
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
