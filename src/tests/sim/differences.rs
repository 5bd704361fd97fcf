//! Checks that a node whose state differs refuses its clients, that no other node does, and that the
//! node serves again when its state is equal.
//!
//! `SEEDS=N` sets the number of runs, and `FIRST=S` the first seed.

use std::sync::atomic::Ordering;

use crate::engine::EngineConfig;
use crate::sim::checker::{Property, ensure};
use crate::sim::harness::SECOND;
use crate::sim::scenario::{Load, Scenario};
use crate::sim::trace::Trace;
use crate::sim::world::{SimWorld, StepResult};
use crate::sim::{Faults, Simulation};
use crate::tests::size::seeds;

use super::seeds::run_on_all_cores;

const DIFFERENCES_ARE_FOUND: Property = Property {
    name: "Differences Are Found",
    source: "design goal: exact digests make each comparison binding",
};

fn with_frequent_comparisons(mut config: EngineConfig, _seed: u64, _boot_id: u64) -> EngineConfig {
    config.cluster.max_feature_level = None;
    EngineConfig { comparison_delay_us: Some(SECOND), ..config }
}

/// Waits until exactly these nodes have diverged. This must last while the clients send requests.
fn expect_diverged(world: &mut SimWorld, expected: &[usize]) -> StepResult {
    let diverged = |world: &SimWorld| {
        let has_diverged = |node: &usize| world.running(*node).is_some_and(|it| it.has_diverged());
        Vec::from_iter((0..world.nodes.len()).filter(has_diverged))
    };
    world.run_until_true(world.now + 20 * SECOND, |world| diverged(world) == expected)?;
    world.run_until_true(world.now + 3 * SECOND, |world| diverged(world) != expected)?;
    let found = diverged(world);
    let what = || format!("the nodes {found:?} have diverged, but {expected:?} differ");
    world.verify(None, ensure(&DIFFERENCES_ARE_FOUND, found == expected, what))
}

fn run(seed: u64) -> StepResult {
    // The state machines of an odd seed have exact digests.
    let scenario = Scenario {
        voters: 3,
        learners: 0,
        spares: 0,
        workers: 0,
        bootstrap_by_majority: false,
        tick_us: Some(SECOND / 2),
        clients: 3,
        max_client_pause_us: SECOND / 10,
        load: Load::Cells,
        ..Simulation::new(seed | 1).scenario
    };
    let mut world = SimWorld::new(scenario, Faults::NONE, Trace::new(None));
    world.adjust_config = with_frequent_comparisons;
    world.start_all()?;
    (0..3).for_each(|client| world.schedule_client(client));
    world.run_to(world.now + 2 * SECOND)?;
    let salt = |world: &SimWorld, node: usize, salt| {
        world.nodes[node].digest_salt.store(salt, Ordering::Relaxed);
    };
    let (first, second) = (seed as usize % 3, (seed as usize + 1) % 3);
    salt(&world, first, 1);
    expect_diverged(&mut world, &[first])?;
    world.stop(first)?;
    world.start(first)?;
    expect_diverged(&mut world, &[first])?;
    salt(&world, second, 2);
    expect_diverged(&mut world, &[0, 1, 2])?;
    (0..3).for_each(|node| salt(&world, node, 3));
    expect_diverged(&mut world, &[])
}

#[test]
fn a_node_that_differs_refuses_requests_until_it_is_equal_again() {
    run_on_all_cores(seeds(6), |seed| run(seed).map_err(|violation| *violation));
}
