//! Rolling upgrades of the program among other faults.

use std::cell::RefCell;
use std::rc::Rc;

use super::super::*;

/// Returns whether the trace of the simulation contains all these texts, in this order.
pub(super) fn traces(simulation: Simulation, texts: &[&'static str]) -> bool {
    let missing = Rc::new(RefCell::new(texts.to_vec()));
    let sink = Rc::clone(&missing);
    let simulation = simulation.trace(move |line| {
        if sink.borrow().first().is_some_and(|text| line.contains(text)) {
            sink.borrow_mut().remove(0);
        }
    });
    simulation.run().unwrap_or_else(|violation| panic!("{violation}"));
    missing.take().is_empty()
}

fn with_upgrades(seed: u64) -> Simulation {
    let simulation = Simulation::new(seed).voters(3).learners(0).spares(0).clients(1).ticks(None);
    simulation.fault_phase(Duration::from_secs(2)).faults(Faults { upgrades: 1, ..Faults::NONE })
}

#[test]
fn the_version_rises_during_the_faults_and_stops_an_old_program() {
    let events = ["all members support", "failed: the cluster uses", "all faults have ended"];
    assert!((0..10).any(|seed| traces(with_upgrades(seed), &events)));
}
