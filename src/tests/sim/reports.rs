//! Verifies that a violation names the right property and the right node.

use crate::sim::testing::{BuggyStateMachine, MemberCounter};
use crate::sim::{Faults, Simulation, apply_checker};

#[test]
fn a_failed_restore_at_the_start_of_a_node_is_not_reported_as_a_panic() {
    let faults = Faults { stops: 1, ..Faults::NONE };
    let mut simulation = Simulation::new(1).voters(1).learners(0).clients(1).faults(faults);
    simulation.scenario.persistent_machines = true;
    let simulation = simulation.state_machine(|_| BuggyStateMachine::without_streams(), |_| 1);
    let violation = simulation.run().unwrap_err();
    assert_eq!(violation.property, apply_checker::SNAPSHOTS_ARE_RESTORED.name, "{violation}");
}

#[test]
fn a_panic_at_the_start_of_a_node_names_this_node() {
    let make = |node: &str| {
        assert_ne!(node, "node2");
        MemberCounter::default()
    };
    let violation = Simulation::new(1).voters(3).state_machine(make, |_| 1).run().unwrap_err();
    assert_eq!(violation.node.as_deref(), Some("node2"), "{violation}");
}
