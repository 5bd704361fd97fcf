//! Measures the cost of a commit in datagrams, context switches, system calls and allocations, for
//! a client and three nodes together. Unlike times, these numbers hardly depend on the load of the
//! machine, so a regression is visible.
#![cfg(target_os = "linux")]

mod common;
#[path = "children/load.rs"]
#[allow(dead_code)] // only the child process runs the program
mod load;

use std::alloc::System;
use std::fs;
use std::process::Command;

use common::ClusterBuilder;
use common::child::child_in;
use common::program::has_strace;
use common::single::FnStateMachine;
use kontiki::{Entry, Fatal, Replicated};
use load::{Load, commit};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Returns the number of datagrams sent on this machine. Other programs are included.
fn datagrams() -> u64 {
    let text = fs::read_to_string("/proc/net/snmp").expect("the network counters");
    let mut rows = text.lines().filter_map(|line| line.strip_prefix("Udp: "));
    let (names, numbers) = (rows.next().expect("names"), rows.next().expect("numbers"));
    let column = names.split(' ').position(|name| name == "OutDatagrams").expect("a column");
    numbers.split(' ').nth(column).expect("a number").parse().expect("a number")
}

/// Returns how often the threads of this program went to sleep.
fn sleeps() -> u64 {
    let tasks = fs::read_dir("/proc/self/task").expect("the threads of this process");
    let sleeps_of = |path: std::path::PathBuf| {
        let status = fs::read_to_string(path.join("status")).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        line.and_then(|number| number.trim().parse::<u64>().ok()).unwrap_or(0)
    };
    tasks.map(|task| sleeps_of(task.expect("a thread").path())).sum()
}

/// Average cost of one commit.
#[derive(Debug)]
struct Cost {
    datagrams: f64,
    sleeps: f64,
    allocations: f64,
    /// Reallocations, because a buffer was too small.
    reallocations: f64,
}

fn cost(builder: ClusterBuilder, load: Load) -> Cost {
    let cluster = builder.start();
    // Warm up until the logs have their final length.
    commit(&cluster, load, (load.commits() / 4).max(25_000.min(load.commits())));
    let before = [datagrams(), sleeps()];
    let region = Region::new(ALLOCATOR);
    commit(&cluster, load, load.commits());
    let memory = region.change();
    let each = |count: u64| count as f64 / load.commits() as f64;
    Cost {
        datagrams: each(datagrams() - before[0]),
        sleeps: each(sleeps() - before[1]),
        allocations: each(memory.allocations as u64),
        reallocations: each(memory.reallocations as u64),
    }
}

/// Returns the number of system calls per commit, measured with `strace`. Returns `None` if this is
/// not possible.
fn system_calls(load: Load) -> Option<f64> {
    if !has_strace() {
        return None;
    }
    let folder = common::temp_dir::TempDir::new();
    let table = folder.path().join("table");
    let mut strace = Command::new("strace");
    strace.args(["--follow-forks", "--summary-only", "--output"]).arg(&table);
    child_in(&mut strace, "load").args([load.outstanding, load.size].map(|it| it.to_string()));
    let output = strace.output().expect("strace is installed");
    assert!(output.status.success(), "{output:?}");
    let table = fs::read_to_string(table).expect("the output of strace");
    let total = table.lines().rev().find(|line| line.ends_with("total")).expect("the last line");
    let calls: f64 =
        total.split_whitespace().nth(3).expect("the number of calls").parse().expect("a number");
    Some(calls / load.commits() as f64)
}

/// Number of measurements, of which one must be within the limits.
const ATTEMPTS: usize = 4;

#[track_caller]
fn check_cost(builder: fn() -> ClusterBuilder, load: Load, most: &Cost) {
    // On a busy machine, batches are smaller and datagrams are repeated, so try again.
    let is_within_limits = (0..ATTEMPTS).any(|_| {
        let cost = cost(builder(), load);
        println!("{load:?}: {cost:.3?}");
        cost.datagrams <= most.datagrams
            && cost.sleeps <= most.sleeps
            && cost.allocations <= most.allocations
            && cost.reallocations <= most.reallocations
    });
    assert!(is_within_limits, "{load:?} costs more than {most:?}");
}

/// Returns a cluster whose state machines reply with a number.
fn with_state_machine() -> ClusterBuilder {
    let machine = |_: &str| FnStateMachine(|entry: &Entry| entry.index.into());
    ClusterBuilder::voters(3).configure(move |config| config.state_machine(machine))
}

/// Replies with an enum, which would need two allocations as a `Value`.
#[derive(serde::Serialize, serde::Deserialize)]
struct TypedMachine;

impl Replicated for TypedMachine {
    type Command = u8;
    type Reply = Result<u64, ()>;

    fn apply(&mut self, _: u8, entry: &Entry) -> Result<Self::Reply, Fatal> {
        Ok(Ok(entry.index))
    }
}

fn with_typed_machine() -> ClusterBuilder {
    ClusterBuilder::voters(3).configure(|config| config.state_machine(|_| TypedMachine))
}

/// A single test, because parallel tests would affect the numbers. With one outstanding request, a
/// commit needs an append and a reply for each follower, and wakes the followers, the leader and
/// the client. Many outstanding requests share these costs.
#[test]
#[ignore = "long test"]
fn commits_stay_within_their_cost_limits() {
    let small = |outstanding| Load { outstanding, size: 64 };
    let large = Load { outstanding: 1_024, size: 1_024 };
    let cost_of = |datagrams, sleeps, allocations, reallocations| Cost {
        datagrams,
        sleeps,
        allocations,
        reallocations,
    };
    let limits = [
        (small(1), cost_of(4.5, 6.5, 11.0, 0.05), 26.0),
        (small(64), cost_of(0.2, 0.25, 1.5, 0.05), 0.8),
        (small(1_024), cost_of(0.03, 0.03, 1.2, 0.05), 0.08),
        (large, cost_of(0.2, 0.2, 2.0, 0.05), 0.5),
    ];
    for (load, most, calls_most) in limits {
        check_cost(|| ClusterBuilder::voters(3), load, &most);
        let has_few_calls = (0..ATTEMPTS).any(|_| {
            let calls = system_calls(load);
            println!("{load:?}: {calls:.3?} system calls per commit");
            calls.is_none_or(|calls| calls <= calls_most)
        });
        assert!(has_few_calls, "{load:?} needs more than {calls_most} system calls per commit");
    }
    // The nodes store short replies without allocations.
    check_cost(with_state_machine, small(1_024), &cost_of(0.05, 0.1, 1.5, 0.05));
    // Only the client converts the reply to a `Value`.
    check_cost(with_typed_machine, small(1_024), &cost_of(0.05, 0.1, 3.5, 0.05));
}
