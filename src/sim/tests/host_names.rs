//! Nodes with host names move, while the name service has faults.

use super::super::*;
use super::upgrades::traces;

fn with_host_names(seed: u64) -> Simulation {
    let faults = Faults { name_service_faults: 2, address_changes: 1, ..Faults::NONE };
    let simulation = Simulation::new(seed).voters(3).learners(0).spares(0).clients(1);
    simulation.fault_phase(Duration::from_secs(3)).faults(faults)
}

#[test]
fn nodes_find_each_other_after_outdated_answers() {
    let events = ["change their addresses", "], which is wrong", "all faults have ended"];
    assert!((0..10).any(|seed| traces(with_host_names(seed), &events)));
}
