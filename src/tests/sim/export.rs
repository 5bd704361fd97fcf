//! A new cluster starts from the exported state of a member, and old members return.
//!
//! ```text
//!   old cluster ─► crash ─┬─► detach::detach ─► first member ─┐
//!                         └─► two members with their disks ───┼─► new cluster
//!                                           two empty nodes ──┘
//! ```
//!
//! Each cluster has its own simulated world, because the checked history allows only one cluster.
//! The old members return to the world of the new cluster. They keep their addresses and exchange
//! datagrams with its nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::api::request::Request;
use crate::raft::log::Log;
use crate::raft::{PersistedState, WriteBatch};
use crate::rsm::SESSION_SPAN;
use crate::sim::checker::DiskImage;
use crate::sim::disk::SimDisk;
use crate::sim::nemesis::Nemesis;
use crate::sim::node::SimNode;
use crate::sim::scenario::{Load, Scenario};
use crate::sim::trace::Trace;
use crate::sim::world::{SimWorld, StepResult};
use crate::sim::{Faults, Simulation, Violation, nemesis};
use crate::storage::detach::{Restore, detach, mark_restore};
use crate::types::ids::{Index, NodeId, WriteNumber};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::versions::FEATURE_LEVEL;
use crate::types::operation::Operation;

const VOTERS: usize = 5;

/// Statistics of a run.
#[derive(Debug, Default)]
struct Outcome {
    /// Number of commands in the logs of the old cluster that were not exported.
    not_exported: usize,
    /// Number of commands that the new cluster has committed after the exported ones.
    added: usize,
    /// Number of membership changes of the new cluster.
    changes: u64,
}

/// The new cluster continues with the exported entries. The new cluster and the returning members
/// do not exchange any entries.
#[test]
#[ignore = "long test"]
fn exported_cluster_ignores_returning_members() {
    let seeds = 20;
    let mut sum = Outcome::default();
    for seed in 0..seeds {
        let outcome = run(seed).unwrap_or_else(|violation| panic!("run {seed}: {violation}"));
        sum.not_exported += outcome.not_exported;
        sum.added += outcome.added;
        sum.changes += outcome.changes;
    }
    println!("{seeds} seeds: {sum:?}");
    assert!(
        sum.not_exported > 0 && sum.added > 10 * seeds as usize && sum.changes > seeds,
        "{sum:?}"
    );
}

fn run(seed: u64) -> Result<Outcome, Box<Violation>> {
    let mut old = world(seed, Faults { additions: 0, removals: 0, ..Faults::of_seed(seed) });
    Nemesis::new(&old).inject_faults(&mut old)?;
    let leader = disconnect_leader(&mut old)?;
    let states: Vec<PersistedState> = (0..VOTERS).map(|node| crash(&mut old, node)).collect();
    // Export a log that contains all committed entries. The clients can then continue, and the
    // answers of both clusters together must be linearizable. Requests that were pending may take
    // effect.
    let committed = old.history.committed_entries();
    let last = (Index(committed.len() as u64), committed.last().map(|(entry, _)| entry.term));
    let is_complete = |node: &usize| states[*node].log.term_at(last.0) == last.1;
    let complete = (0..VOTERS).filter(|node| *node != leader).filter(is_complete);
    let exporting = *old.rng.pick(&complete.collect::<Vec<_>>());
    let others = (0..VOTERS).filter(|node| ![exporting, leader].contains(node));
    let others: Vec<usize> = others.collect();
    let (returning, lost) = ([leader, others[0]], &others[1..]);

    let ids = [old.rng.nonzero(), old.rng.nonzero()];
    let exported = detach(states[exporting].clone(), &old.nodes[exporting].name, None, ids);
    let mut exported = exported.expect("the node was a member");
    mark_restore(&mut exported, Restore { unix_time_us: old.now, feature_level: FEATURE_LEVEL });

    let mut new = world(seed + 1_000, Faults { additions: 4, ..Faults::of_seed(seed + 1_000) });
    new.scenario.starts_without_faults = false;
    new.now = old.now;
    new.clients = old.env.clients;
    install(&mut new, exporting, &exported);
    returning.iter().for_each(|node| install(&mut new, *node, &states[*node]));
    start_and_add(&mut new, exporting, lost)?;
    let mut nemesis = Nemesis::new(&new);
    nemesis.inject_faults(&mut new)?;
    for node in returning {
        new.stop(node)?;
        let PersistedState { node_id, log, .. } = &states[node];
        assert_eq!(new.nodes[node].node_id, *node_id, "node{node} has replaced its log");
        assert!(new.disk_images[node_id].entries == entries(log), "the log of node{node} changed");
        // Without its old data, the node can join the new cluster.
        new.lose_log(node);
    }
    nemesis.end_faults_and_recover(&mut new)?;
    new.check_all()?;
    Ok(check_entries(&old.disk_images, &exported.log, &new))
}

/// Checks that the new cluster has committed all exported entries and no others of the old cluster.
fn check_entries(
    old_disks: &BTreeMap<NodeId, DiskImage>,
    exported: &Log,
    new: &SimWorld,
) -> Outcome {
    let exported = entries(exported);
    let committed = new.history.committed_entries().iter().map(|(entry, _)| entry.clone());
    let committed: Vec<LogEntry> = committed.collect();
    assert!(committed.starts_with(&exported), "the new cluster lacks exported entries");
    let (kept, added) = (commands(&exported), commands(&committed[exported.len()..]));
    let old = old_disks.values().flat_map(|disk| commands(&disk.entries));
    let not_exported: BTreeSet<Bytes> = old.filter(|command| !kept.contains(command)).collect();
    assert!(not_exported.is_disjoint(&added), "the new cluster has received old entries");
    Outcome { not_exported: not_exported.len(), added: added.len(), changes: new.history.changes() }
}

/// Ends the faults, disconnects the leader and sends it a command that no other node receives.
/// Returns the leader.
fn disconnect_leader(world: &mut SimWorld) -> Result<usize, Box<Violation>> {
    nemesis::end_faults(world);
    for node in 0..VOTERS {
        if world.running(node).is_none() {
            world.start(node)?;
        }
    }
    world.run_until_true(world.now + 10_000_000, |world| world.leader().is_some())?;
    let leader = world.leader().unwrap_or_default();
    (0..VOTERS).for_each(|other| world.network.disconnect(leader, other));
    for (request, open_request) in world.clients.probes() {
        world.send_request(leader, request, open_request);
    }
    world.run_to(world.now + 50_000)?;
    Ok(leader)
}

/// Starts all nodes, and adds the `empty` ones to the cluster of `first`.
fn start_and_add(world: &mut SimWorld, first: usize, empty: &[usize]) -> StepResult {
    world.start_all()?;
    for &node in empty {
        let peer = world.scenario.peer_config(node, world.sites[node]);
        let request = Request::add_member(peer.name, peer.address);
        let open_request = world.clients.conf_change(&request);
        world.send_request(first, request, open_request);
        world.run_to(world.now + 1_000_000)?;
    }
    Ok(())
}

/// Creates a cluster that compacts no log.
fn world(seed: u64, faults: Faults) -> SimWorld {
    let simulation = Simulation::new(seed).voters(VOTERS).learners(0).spares(0).disks(true);
    let simulation = simulation.clients(8).fault_phase(Duration::from_secs(1));
    let scenario = Scenario {
        request_timeout_us: 1_000_000,
        max_client_pause_us: 50_000,
        snapshot_every: 10_000,
        session_span: SESSION_SPAN, // both clusters apply the same entries
        starts_without_faults: true,
        bootstrap_by_majority: false,
        persistent_machines: false,
        load: Load::Cells,
        ..simulation.scenario
    };
    let faults = Faults { memory_losses: 0, disk_rollbacks: 0, address_changes: 0, ..faults };
    let faults = Faults { upgrades: 0, name_service_faults: 0, priorities: 0, ..faults };
    SimWorld::new(scenario, faults, Trace::new(None))
}

/// Crashes a node, and returns the state on its disk. Its log is complete, so it needs no snapshot.
fn crash(world: &mut SimWorld, node: usize) -> PersistedState {
    world.crash(node);
    let SimNode { name, node_id, .. } = &world.nodes[node];
    let disk = world.env.disks.get_mut(node_id).expect("each log has a disk");
    let image = world.disk_images.get_mut(node_id).expect("each log has a disk");
    disk.clear_faults();
    let started =
        disk.start(name, *node_id, usize::MAX, image).expect("the recovered state is possible");
    let state = started.expect("the disk is not full");
    assert_eq!(state.log.base_index(), Index(0), "node{node} has compacted its log");
    PersistedState { snapshot: None, ..state }
}

/// Gives a node a new disk with this state.
fn install(world: &mut SimWorld, node: usize, state: &PersistedState) {
    let PersistedState { node_id, hard, snapshot: None, log } = state else {
        panic!("node{node} has taken a snapshot");
    };
    let write = WriteBatch {
        number: WriteNumber(1),
        hard: Some(hard.clone()),
        from: Some(Index(1)),
        entries: entries(log),
        install: None,
    };
    let (mut disk, mut image) = (SimDisk::new(), DiskImage::default());
    let started = disk.start(&world.nodes[node].name, *node_id, usize::MAX, &mut image);
    started.expect("the disk is empty").expect("the disk is not full");
    disk.write(std::slice::from_ref(&write)).expect("the disk has no faults");
    disk.stop();
    image.write(&write);
    world.nodes[node].node_id = *node_id;
    world.disks.insert(*node_id, disk);
    world.disk_images.insert(*node_id, image);
}

fn entries(log: &Log) -> Vec<LogEntry> {
    log.from(Index(1)).map(|(_, entry)| entry.clone()).collect()
}

/// Returns the values of all commands. The clients use each value only once.
fn commands(entries: &[LogEntry]) -> BTreeSet<Bytes> {
    let value = |entry: &LogEntry| match &entry.payload {
        Payload::Client(bytes) => match Operation::decode(bytes)? {
            Operation::Command(command) => Some(bytes.slice(command.value_range)),
            _ => None,
        },
        Payload::Internal(_) => None,
    };
    entries.iter().filter_map(value).collect()
}
