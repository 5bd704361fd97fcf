//! Clients that wait for their replies share the syncs of a slow disk. `strace` delays these syncs.

use std::{env, thread};

use kontiki::{MetricValue, RaftNode};

use crate::common::program::single_test;
use crate::common::{ClusterBuilder, ms, until};
use crate::system_calls::strace;

/// Environment variable that is set in the process with slow syncs.
const SLOW_SYNCS: &str = "KONTIKI_SLOW_SYNCS";
const CLIENTS: u64 = 3;
const COMMANDS_PER_CLIENT: u64 = 10;

/// Returns the number of batches that a node has synced.
fn batches(node: &RaftNode) -> u64 {
    let metrics = node.check_committed_entry().metrics();
    let metric = metrics.into_iter().find(|metric| metric.name == "kontiki_write_seconds");
    match metric.map(|metric| metric.value) {
        Some(MetricValue::Histogram(times)) => times.count(),
        other => panic!("not a histogram: {other:?}"),
    }
}

/// Runs clients with different pauses, so that their commands do not arrive together. Returns
/// whether all commands were committed.
fn run_clients(node: &RaftNode) -> bool {
    let commit_after = |pause_ms| {
        thread::sleep(ms(pause_ms));
        node.client_request("a value").and_then(|pending| pending.wait()).is_ok()
    };
    thread::scope(|scope| {
        let spawn = |id| scope.spawn(move || (0..COMMANDS_PER_CLIENT).all(|_| commit_after(id)));
        let clients: Vec<_> = (0..CLIENTS).map(spawn).collect();
        clients.into_iter().all(|client| client.join().expect("no panic"))
    })
}

/// Without a wait before each sync, the clients form two groups, and need twice as many batches.
#[test]
fn each_command_waits_for_one_sync() {
    if env::var_os(SLOW_SYNCS).is_none() {
        let Some(mut strace) = strace("fsync,fdatasync:retval=0:delay_enter=25ms") else { return };
        let test = single_test(module_path!(), "each_command_waits_for_one_sync");
        strace.arg(test.get_program()).args(test.get_args()).env(SLOW_SYNCS, "1");
        let output = strace.output().expect("strace is installed");
        return assert!(
            String::from_utf8_lossy(&output.stdout).contains(" 1 passed"),
            "{output:?}"
        );
    }
    let cluster = ClusterBuilder::voters(3).durable().start();
    let all_batches = || cluster.all().map(batches).sum::<u64>();
    for node in cluster.all() {
        // A busy host can delay the clients of a run.
        until("a run with about one batch per command and node", || {
            let before = all_batches();
            run_clients(node) && all_batches() - before <= 3 * (COMMANDS_PER_CLIENT + 3)
        });
    }
}
