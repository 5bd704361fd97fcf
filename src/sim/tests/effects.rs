//! Verifies that rare faults reach the code that has to handle them. Otherwise, the runs with these
//! faults would pass without testing anything.

use std::cell::RefCell;
use std::rc::Rc;

use super::super::*;

/// Maximum number of seeds until an effect must have occurred.
const SEEDS: u64 = 100;

fn run(simulation: Simulation) -> Report {
    simulation.run().unwrap_or_else(|violation| panic!("{violation}"))
}

/// Runs one seed after the other, until each of these texts has appeared in a trace.
fn assert_traced(texts: &[&'static str], make: fn(u64) -> Simulation) {
    let missing = Rc::new(RefCell::new(texts.to_vec()));
    for seed in (0..SEEDS).take_while(|_| !missing.borrow().is_empty()) {
        let missing = Rc::clone(&missing);
        run(make(seed).trace(move |line| missing.borrow_mut().retain(|text| !line.contains(text))));
    }
    assert!(missing.borrow().is_empty(), "no trace contains {:?}", missing.borrow());
}

/// Returns a simulation in which nodes often need a snapshot, and receive it slowly.
fn with_long_transfers(seed: u64, faults: Faults) -> Simulation {
    let interval = Duration::from_millis(100);
    let faults = Faults { interval, memory_losses: 3, ..faults };
    let mut simulation = Simulation::new(seed).voters(3).learners(0).spares(0).load(Load::Cells);
    let scenario = &mut simulation.scenario;
    (scenario.constant_bytes, scenario.snapshot_bytes_per_second) = (70_000, Some(100_000));
    (scenario.max_client_pause_us, scenario.starts_without_faults) = (20_000, true);
    scenario.persistent_machines = seed.is_multiple_of(2);
    let fault_phase = Duration::from_secs(3);
    simulation.disks(true).snapshot_every(10).clients(3).faults(faults).fault_phase(fault_phase)
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn unreadable_snapshots_prevent_transfers_and_restores() {
    assert_traced(&["cannot read the snapshot", "failed: cannot restore the state"], |seed| {
        // A node restores its snapshot shortly after it has started.
        let max_apply = Duration::from_millis(200);
        with_long_transfers(
            seed,
            Faults { unreadable_snapshots: 6, stops: 2, max_apply, ..Faults::NONE },
        )
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn state_machines_fail_to_save_and_to_restore_their_state() {
    let texts = [
        "failed to create a snapshot",
        "failed to create the snapshot that another member needs",
        "failed: cannot restore the state",
    ];
    assert_traced(&texts, |seed| {
        with_long_transfers(seed, Faults { snapshot_errors: 6, ..Faults::NONE })
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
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
        let mut simulation = Simulation::new(1).voters(3).learners(0).spares(0).load(Load::Newest);
        simulation.scenario.request_timeout_us = 10_000_000;
        let simulation = simulation.disks(true).clients(8).fault_phase(Duration::from_secs(2));
        let report = run(simulation.faults(faults));
        report.requests - report.answered
    };
    assert_eq!(unanswered(0), 0);
    assert!(unanswered(1_000) > 0);
}
