//! Checks the repair of states that differ, and the decisions about doubtful errors.
//!
//! In each step, the simulator checks that a deterministic program gets no refusal. Its histories show
//! that no acknowledged command is lost or applied twice.

use crate::engine::EngineConfig;
use crate::sim::checker::{Property, ensure};
use crate::sim::harness::SECOND;
use crate::sim::nemesis::Nemesis;
use crate::sim::scenario::{Load, Scenario};
use crate::sim::trace::Trace;
use crate::sim::world::members::is_member;
use crate::sim::world::{SimWorld, StepResult};
use crate::sim::{Faults, Simulation, Violation};
use crate::tests::size::seeds;

use super::seeds::run_on_all_cores;

const STATES_BECOME_EQUAL: Property = Property {
    name: "States Become Equal",
    source: "design goal: a node that differs repairs itself",
};

const SOME_NODE_SERVES: Property =
    Property { name: "Some Node Serves", source: "design goal: no check stops a cluster" };

/// The numbers of voters and learners.
const SIZES: [(usize, usize); 4] = [(3, 0), (2, 0), (5, 0), (3, 2)];

fn with_frequent_comparisons(mut config: EngineConfig, _seed: u64, _boot_id: u64) -> EngineConfig {
    config.cluster.max_feature_level = None;
    EngineConfig { comparison_delay_us: Some(SECOND / 2), ..config }
}

fn new_world(seed: u64, (voters, learners): (usize, usize), has_faults: bool) -> SimWorld {
    // The state machines of an odd seed have exact digests.
    let simulation = Simulation::new(2 * seed + 1);
    let scenario = Scenario {
        voters,
        learners,
        spares: 0,
        workers: 0,
        bootstrap_by_majority: false,
        clients: 3,
        max_client_pause_us: SECOND / 10,
        load: Load::Cells,
        ..simulation.scenario
    };
    let faults = match has_faults {
        true => Faults { upgrades: 0, joins: 0, ..simulation.faults },
        false => Faults::NONE,
    };
    let mut world = SimWorld::new(scenario, faults, Trace::new(None));
    world.adjust_config = with_frequent_comparisons;
    world
}

/// Runs `test` for each seed, with each size of the cluster.
fn for_each_run(count: u64, test: fn(u64, (usize, usize)) -> StepResult) {
    run_on_all_cores(seeds(count), |seed| {
        SIZES.into_iter().try_for_each(|size| test(seed, size)).map_err(|violation| *violation)
    });
}

fn start_without_faults(seed: u64, size: (usize, usize)) -> Result<SimWorld, Box<Violation>> {
    let mut world = new_world(seed, size, false);
    world.start_all()?;
    (0..3).for_each(|client| world.schedule_client(client));
    world.run_to(2 * SECOND)?;
    Ok(world)
}

/// Runs the usual faults. Afterwards each member must answer, and all states must be equal.
fn run_with_faults(mut world: SimWorld) -> StepResult {
    world.start_remote_clients();
    let mut nemesis = Nemesis::new(&world);
    nemesis.inject_faults(&mut world)?;
    world.nodes.iter().for_each(|node| node.flaws.lock().next_damage = None);
    if !nemesis.end_faults_and_recover(&mut world)?.stopped {
        // The check of the failure detector has stopped a member, which may need a repair.
        for node in 0..world.nodes.len() {
            if world.running(node).is_none() && is_member(&world, node) {
                world.start(node)?;
            }
        }
        // A node whose state machine has failed in its repair is compared again after its restart and a change.
        if let Some(leader) = world.leader() {
            for (request, open_request) in world.clients.probes() {
                world.send_request(leader, request, open_request);
            }
        }
        await_equal_states(&mut world)?;
    }
    world.check_all()
}

fn damages(world: &SimWorld) -> Vec<u8> {
    let members = world.leader().and_then(|leader| world.cluster(leader)?.members());
    let nodes =
        world.nodes.iter().filter(|node| members.is_none_or(|it| it.named(&node.name).is_some()));
    nodes.map(|node| node.flaws.lock().damage).collect()
}

fn refusing_nodes(world: &SimWorld) -> Vec<usize> {
    let refuses = |node: &usize| world.running(*node).is_some_and(|it| it.has_diverged());
    (0..world.nodes.len()).filter(refuses).collect()
}

fn await_equal_states(world: &mut SimWorld) -> StepResult {
    let is_done = |world: &SimWorld| {
        damages(world).is_sorted_by(|one, other| one == other) && refusing_nodes(world).is_empty()
    };
    // A slow hash delays the next comparison by a hundred times its duration.
    let has_ended = world.run_until_true(world.now + 600 * SECOND, is_done)?;
    world.verify(None, ensure(&STATES_BECOME_EQUAL, has_ended, || describe(world)))
}

fn describe(world: &SimWorld) -> String {
    let running = world.nodes.iter().filter_map(|node| node.running.as_ref());
    let reports = String::from_iter(running.map(|it| format!("{:?}\n", it.engine.state_report())));
    format!("the damages are {:?}\n{reports}{}", damages(world), world.describe())
}

#[test]
fn wrong_states_are_repaired_despite_faults() {
    for_each_run(100, |seed, size| {
        let mut world = new_world(seed, size, true);
        for damage in 1..=2 {
            let node = world.random_node();
            let index = world.rng.between(5, 100);
            world.nodes[node].flaws.lock().next_damage = Some((index, damage));
        }
        run_with_faults(world)
    });
}

#[test]
fn digests_that_depend_on_the_host_cause_no_refusal_despite_faults() {
    for_each_run(100, |seed, size| {
        let mut world = new_world(seed, size, true);
        for node in &world.nodes {
            node.flaws.lock().digest_salt = world.rng.between(0, 2);
        }
        run_with_faults(world)
    });
}

#[test]
fn errors_on_all_nodes_stop_none_of_them_despite_faults() {
    for_each_run(100, |seed, size| {
        let mut world = new_world(seed, size, true);
        let interval = world.rng.between(5, 50);
        world.nodes.iter().for_each(|node| node.flaws.lock().doubt_interval = Some(interval));
        run_with_faults(world)
    });
}

/// The crash hits the node itself, its source, or the leader.
#[test]
fn a_repair_survives_a_crash_or_an_election() {
    for_each_run(100, |seed, size| {
        let mut world = start_without_faults(seed, size)?;
        let wrong = world.random_node();
        world.nodes[wrong].flaws.lock().next_damage = Some((0, 1));
        let is_repairing = |world: &SimWorld, node: usize| {
            world.running(node).is_some_and(|it| it.engine.state_report().differs_at.is_some())
        };
        let any_repairs =
            |world: &SimWorld| (0..world.nodes.len()).any(|it| is_repairing(world, it));
        let has_started = world.run_until_true(world.now + 10 * SECOND, any_repairs)?;
        world.verify(None, ensure(&STATES_BECOME_EQUAL, has_started, || "no repair".into()))?;
        let delay_us = world.rng.between(0, 2_000);
        world.run_to(world.now + delay_us)?;
        let victim = world.random_node();
        match world.scenario.disks {
            true => world.crash(victim),
            false => world.stop(victim)?,
        }
        let outage_us = world.rng.between(0, 5 * SECOND);
        world.run_to(world.now + outage_us)?;
        world.start(victim)?;
        world.run_to(world.now + SECOND)?;
        await_equal_states(&mut world)?;
        // If there are two voters, the wrong one may have been up longer.
        let is_right = size.0 == 2 || victim != wrong || damages(&world)[0] == 0;
        world.verify(
            None,
            ensure(&STATES_BECOME_EQUAL, is_right, || "the wrong state has won".into()),
        )?;
        world.check_all()
    });
}

#[test]
fn one_node_serves_if_each_computes_another_state() {
    for_each_run(25, |seed, size| {
        let mut world = start_without_faults(seed, size)?;
        let count = world.nodes.len();
        for (damage, node) in (1..).zip(&world.nodes) {
            node.flaws.lock().lasting_damage = Some(damage);
        }
        let expect_serving = |world: &mut SimWorld, running: usize| {
            let only_one = |world: &SimWorld| refusing_nodes(world).len() == running - 1;
            let is_found = world.run_until_true(world.now + 20 * SECOND, only_one)?;
            let none = |world: &SimWorld| refusing_nodes(world).len() == running;
            let has_ended = world.run_until_true(world.now + 3 * SECOND, none)?;
            let what = || describe(world);
            world.verify(None, ensure(&SOME_NODE_SERVES, is_found && !has_ended, what))
        };
        expect_serving(&mut world, count)?;
        if size.0 > 2 {
            let refusing = refusing_nodes(&world);
            let reference = (0..count).find(|node| !refusing.contains(node)).unwrap_or_default();
            world.stop(reference)?;
            expect_serving(&mut world, count - 1)?;
            world.start(reference)?;
        }
        world.nodes.iter().for_each(|node| node.flaws.lock().lasting_damage = None);
        await_equal_states(&mut world)?;
        world.check_all()
    });
}
