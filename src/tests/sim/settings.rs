//! Verifies that an invalid setting is rejected with a message that names it.

use std::time::Duration;

use serde_json::Value;

use crate::sim::{Faults, Simulation};

#[test]
#[should_panic(expected = "at most 60 nodes")]
fn rejects_a_number_of_nodes_that_overflows() {
    let _ = Simulation::new(1).learners(usize::MAX);
}

#[test]
#[should_panic(expected = "at most 1000 clients")]
fn rejects_too_many_clients() {
    let _ = Simulation::new(1).clients(usize::MAX);
}

#[test]
#[should_panic(expected = "the tick interval must be at least 10ms")]
fn rejects_a_tick_interval_that_a_real_node_rejects() {
    let _ = Simulation::new(1).ticks(Some(Duration::ZERO));
}

/// The end of the phase would overflow, and the run would pass without any fault.
#[test]
#[should_panic(expected = "a duration in a simulation is at most")]
fn rejects_an_endless_fault_phase() {
    let _ = Simulation::new(1).fault_phase(Duration::MAX);
}

#[test]
fn reports_an_endless_network_delay() {
    let faults = Faults { delay: (Duration::MAX, Duration::MAX), ..Faults::NONE };
    let violation = Simulation::new(1).clients(0).faults(faults).run().unwrap_err();
    assert!(violation.what.contains("a duration in a simulation is at most"), "{violation}");
}

/// Otherwise the run would send no queries, and pass without comparing any states.
#[test]
#[should_panic(expected = "call `state_machine` before `queries`")]
fn rejects_queries_without_a_state_machine() {
    let _ = Simulation::new(1).queries(|_| Value::Null);
}
