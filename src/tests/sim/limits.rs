//! Runs that reach the limits of a node: its queues are short, its config is unusual, or a voter is
//! far behind or far away.
//!
//! `SEEDS=N` sets the number of runs in each test, and `FIRST=S` the first seed.

use std::time::Duration;

use serde_json::Value;

use crate::engine::EngineConfig;
use crate::sim::{Faults, SimRng, Simulation};
use crate::tests::size::seeds;
use crate::transport::path::DatagramLimits;
use crate::types::testing::lowering::{with_all_limits_lowered, with_lowered_limits};
use crate::{Entry, Fatal, Replicated};

use super::seeds::run_on_all_cores;

/// Returns a simulation with or without frequent membership changes. The lowest bit of the seed
/// already decides whether there are ticks.
fn either_kind(seed: u64) -> Simulation {
    if seed & 2 == 0 { Simulation::new(seed) } else { Simulation::of_members(seed) }
}

#[test]
fn all_properties_hold_with_lowered_limits() {
    run_on_all_cores(seeds(150), |seed| with_lowered_limits(seed, || either_kind(seed).run()));
}

/// All clients are remote ones, and their windows are small.
#[test]
fn all_properties_hold_for_remote_clients_with_lowered_limits() {
    run_on_all_cores(seeds(60), |seed| {
        with_lowered_limits(seed, || either_kind(seed).clients(3).remote_clients(3).run())
    });
}

#[test]
fn lowered_limits_change_a_run_reproducibly() {
    let run = || {
        let simulation = Simulation::new(4).voters(3).learners(0).clients(2);
        simulation.fault_phase(Duration::from_millis(300)).run().expect("no violation").digest
    };
    let (usual, lowered) = (run(), with_lowered_limits(4, run));
    assert_ne!(lowered, usual);
    assert_eq!((run(), with_lowered_limits(4, run)), (usual, lowered));
}

/// Selects valid settings, often at the ends of their ranges. With half of the seeds, each start of
/// a node has other settings, as during a change of the config file.
fn unusual_config(mut config: EngineConfig, seed: u64, boot_id: u64) -> EngineConfig {
    let mut shared = SimRng::new(seed ^ 0x5e77);
    // The timeouts of each node must suit the heartbeats of all others.
    let max_heartbeat_us = *shared.pick(&[6_000, 10_000, 30_000, 50_000]);
    let mut rng = if shared.permille(500) { shared } else { SimRng::new(boot_id) };
    let raft = &mut config.cluster.raft;
    raft.heartbeat_us = max_heartbeat_us / *rng.pick(&[1, 1, 2]);
    let min_us = max_heartbeat_us * *rng.pick(&[2, 3, 5]);
    raft.election_timeout_us = (min_us, min_us + max_heartbeat_us * *rng.pick(&[1, 2, 5]));
    config.cluster.failure_timeout_us = Some(*rng.pick(&[4 * max_heartbeat_us, 200_000]));
    if rng.permille(200) {
        config.snapshot_every = 1;
    }
    config.cluster.raft.tail_entries = config.snapshot_every;
    config.snapshot_every_bytes = *rng.pick(&[None, Some(100_000)]);
    config.tick_us = *rng.pick(&[None, config.tick_us, Some(10_000)]);
    config.receive_buffer_bytes = *rng.pick(&[200_000, 4 << 20]);
    config.datagram_limits = *rng.pick(&[
        DatagramLimits::WHOLE,
        DatagramLimits::SPLIT,
        DatagramLimits::all(512),
        DatagramLimits::all(1_200),
        DatagramLimits::all(60_000),
    ]);
    config
}

#[test]
fn all_properties_hold_with_unusual_configs() {
    run_on_all_cores(seeds(100), |seed| {
        either_kind(seed).run_with(|world| world.env.adjust_config = unusual_config)
    });
}

/// Round trips take up to 1.6 s until the faults end, and differ between the pairs of nodes.
#[test]
fn all_properties_hold_with_distant_nodes() {
    run_on_all_cores(seeds(60), |seed| {
        let mut rng = SimRng::new(seed ^ 0xd157);
        let max_us = *rng.pick(&[50_000, 200_000, 800_000]);
        let regions = [0, 0, rng.between(0, max_us), max_us];
        either_kind(seed).fault_phase(Duration::from_secs(15)).run_with(|world| {
            world.network.positions_us = world.nodes.iter().map(|_| *rng.pick(&regions)).collect();
        })
    });
}

/// A state that is much smaller than its commands, and depends on all of them and on their order.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Checksum(u32);

impl Replicated for Checksum {
    type Command = String;
    type Reply = u32;

    fn apply(&mut self, text: String, _: &Entry) -> Result<u32, Fatal> {
        self.0 = crc32fast::hash(format!("{}{text}", self.0).as_bytes());
        Ok(self.0)
    }
}

/// Returns a simulation in which the log grows faster than some voters can receive it, while other
/// voters fail.
fn with_slow_voters(seed: u64) -> Simulation {
    let Faults { delay, max_write, .. } = Faults::of_seed(seed);
    let faults = Faults {
        interval: Duration::from_millis(700),
        slow_links: 8,
        isolations: 4,
        link_repairs: 1,
        stops: 2,
        crashes: 1,
        transfers: 1,
        disk_hangs: 1,
        delay,
        max_write,
        ..Faults::NONE
    };
    let mut simulation = Simulation::new(seed).voters(*SimRng::new(seed).pick(&[3, 3, 3, 4]));
    let scenario = &mut simulation.scenario;
    (scenario.max_client_pause_us, scenario.unapplied.entries) = (200_000, 1_000);
    (scenario.persistent_machines, scenario.starts_without_faults) = (false, true);
    // Clients of a slow node soon turn to others, so the log keeps growing.
    scenario.request_timeout_us = 1_000_000;
    let command = |rng: &mut SimRng| format!("{:2000}", rng.number());
    simulation
        .learners(0)
        .spares(0)
        .faults(faults)
        .fault_phase(Duration::from_secs(8))
        .clients(40)
        .state_machine(|_| Checksum::default(), command)
        .queries(|_| Value::Null)
}

#[test]
fn all_properties_hold_with_slow_voters() {
    run_on_all_cores(seeds(60), |seed| with_lowered_limits(seed, || with_slow_voters(seed).run()));
}

/// Some code runs only if several limits are low. For example, the appends on a fast path depend on
/// four of them.
#[test]
fn all_properties_hold_with_all_limits_lowered() {
    run_on_all_cores(seeds(40), |seed| {
        let simulation = if seed & 4 == 0 { either_kind(seed) } else { with_slow_voters(seed) };
        with_all_limits_lowered(seed, || simulation.run())
    });
}
