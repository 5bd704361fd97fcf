//! Verifies that rare faults reach the code that has to handle them. Otherwise, the runs with these
//! faults would pass without testing anything.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use crate::sim::scenario::Load;
use crate::sim::{Faults, Report, Simulation};

/// Maximum number of seeds until an effect must have occurred.
const SEEDS: u64 = 100;

fn run(simulation: Simulation) -> Report {
    simulation.run().unwrap_or_else(|violation| panic!("{violation}"))
}

/// Runs one seed after the other, until a trace contains all these texts in this order.
fn assert_traced(texts: &[&'static str], make: impl Fn(u64) -> Simulation) {
    let is_traced = |seed| {
        let missing = Rc::new(RefCell::new(texts.to_vec()));
        let sink = Rc::clone(&missing);
        run(make(seed).trace(move |line| {
            if sink.borrow().first().is_some_and(|text| line.contains(text)) {
                sink.borrow_mut().remove(0);
            }
        }));
        missing.take().is_empty()
    };
    assert!((0..SEEDS).any(is_traced), "no trace contains {texts:?}");
}

/// Returns a simulation with three nodes and one client.
fn small(seed: u64, faults: Faults) -> Simulation {
    let simulation = Simulation::new(seed).voters(3).learners(0).spares(0).clients(1);
    simulation.remote_clients(0).faults(faults).fault_phase(Duration::from_secs(3))
}

/// Returns a simulation in which nodes often need a snapshot, and receive it slowly.
fn with_long_transfers(seed: u64, faults: Faults) -> Simulation {
    let interval = Duration::from_millis(100);
    let faults = Faults { interval, memory_losses: 3, ..faults };
    let mut simulation = small(seed, faults).load(Load::Cells);
    let scenario = &mut simulation.scenario;
    (scenario.constant_bytes, scenario.snapshot_bytes_per_second) = (70_000, Some(100_000));
    (scenario.max_client_pause_us, scenario.starts_without_faults) = (20_000, true);
    scenario.persistent_machines = seed.is_multiple_of(2);
    simulation.disks(true).snapshot_every(10).clients(3)
}

#[test]
#[ignore = "long test"]
fn unreadable_snapshots_prevent_transfers_and_restores() {
    // A node restores its snapshot shortly after it has started.
    let max_apply = Duration::from_millis(200);
    let faults = Faults { unreadable_snapshots: 6, stops: 2, max_apply, ..Faults::NONE };
    for text in ["cannot read the snapshot", "failed: cannot restore the state"] {
        assert_traced(&[text], |seed| with_long_transfers(seed, faults.clone()));
    }
}

#[test]
#[ignore = "long test"]
fn state_machines_fail_to_save_and_to_restore_their_state() {
    let faults = Faults { snapshot_errors: 6, ..Faults::NONE };
    for text in [
        "failed to create a snapshot",
        "failed to create the snapshot that another member needs",
        "failed: cannot restore the state",
    ] {
        assert_traced(&[text], |seed| with_long_transfers(seed, faults.clone()));
    }
}

#[test]
fn the_version_rises_during_the_faults_and_stops_an_old_program() {
    let texts = ["all members support", "failed: the cluster uses", "all faults have ended"];
    assert_traced(&texts, |seed| small(seed, Faults { upgrades: 1, ..Faults::NONE }).ticks(None));
}

#[test]
fn workers_join_and_are_replaced() {
    let texts = ["is replaced by a new worker", "is up, with the tags", "all faults have ended"];
    assert_traced(&texts, |seed| small(seed, Faults { joins: 1, ..Faults::NONE }));
}

#[test]
fn remote_clients_repeat_commands_and_cancel_reads() {
    let (interval, max_write) = (Duration::from_millis(100), Duration::from_millis(20));
    let faults = Faults { remote_client_faults: 1, interval, max_write, ..Faults::NONE };
    let make = |seed| {
        let mut simulation = small(seed, faults.clone()).load(Load::Cells).disks(true);
        simulation.scenario.max_client_pause_us = 50_000;
        simulation.clients(2).remote_clients(2)
    };
    assert_traced(&["is cut off", "answers a repeated remote command with its first reply"], make);
    assert_traced(&["abandons request", "cancels a remote read"], make);
}

#[test]
#[ignore = "long test"]
fn nodes_end_the_sessions_of_remote_clients_with_writes_in_flight() {
    let make = |seed| Simulation::new(seed).remote_clients(2);
    assert_traced(&["with writes in flight", "all faults have ended"], make);
}

#[test]
fn priorities_move_the_leadership() {
    let texts = ["gets priority", "which has a higher priority"];
    assert_traced(&texts, |seed| small(seed, Faults { priorities: 1, ..Faults::NONE }));
}

#[test]
fn nodes_find_each_other_after_outdated_answers_of_the_name_service() {
    let faults = Faults { name_service_faults: 2, address_changes: 1, ..Faults::NONE };
    let texts = ["change their addresses", "], which is wrong", "all faults have ended"];
    assert_traced(&texts, |seed| small(seed, faults.clone()));
}

#[test]
#[ignore = "long test"]
fn late_reports_of_disks_change_the_transfer_of_snapshots() {
    let digest = |seed, is_delayed| {
        let faults = Faults { max_write: Duration::from_millis(5), ..Faults::NONE };
        let mut simulation = with_long_transfers(seed, faults);
        simulation.scenario.delays_snapshot_parts = is_delayed;
        run(simulation).digest
    };
    assert!((0..SEEDS).any(|seed| digest(seed, true) != digest(seed, false)));
}

#[test]
fn short_timeouts_end_requests_that_would_succeed() {
    let unanswered = |short_timeout_permille| {
        let max_write = Duration::from_millis(200);
        let faults = Faults { short_timeout_permille, max_write, ..Faults::NONE };
        let mut simulation = small(1, faults).load(Load::Newest);
        simulation.scenario.request_timeout_us = 10_000_000;
        let report = run(simulation.disks(true).clients(8));
        report.requests - report.answered
    };
    assert_eq!(unanswered(0), 0);
    assert!(unanswered(1_000) > 0);
}
