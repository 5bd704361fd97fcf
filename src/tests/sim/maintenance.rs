//! Checks that the maintenance of a healthy cluster succeeds, also if its nodes are far apart.
//!
//! In runs with faults, any request may fail. These runs have no faults. An operator carries out one
//! task after the other while clients send requests, and the checks are stricter:
//!
//! - Each task succeeds at the first attempt.
//! - No request fails, except at the node that is stopped or removed.
//! - The leader changes only if the task requires this.
//! - No other member is marked down.
//! - No election timeout expires, unless the leader is killed.
//!
//! If the election timeout is too short for the distances, near nodes replace a distant leader.
//! Only such runs omit transfers, and allow any number of elections.
//!
//! `SEEDS=N` sets the number of runs in each test, and `FIRST=S` the first seed. `TRACE=1` prints
//! the events.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use crate::api::error::RequestError;
use crate::api::request::Request;
use crate::cluster::BacklogLimit;
use crate::engine::EngineConfig;
use crate::rsm::SESSION_SPAN;
use crate::sim::checker::{Property, ensure};
use crate::sim::harness::{MILLISECOND as MS, SECOND};
use crate::sim::scenario::Scenario;
use crate::sim::trace::Trace;
use crate::sim::world::{SimWorld, StepResult};
use crate::sim::{Faults, SimRng, Simulation};
use crate::tests::size::seeds;
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;

use super::seeds::run_on_all_cores;

const MAINTENANCE_SUCCEEDS: Property = Property {
    name: "Maintenance Succeeds",
    source: "design goal: work on one node of a healthy cluster does not affect the other nodes",
};

/// Number of tasks in a run.
const TASKS: usize = 8;
/// Time limit for each request, and for each step of a task.
const TIMEOUT_US: u64 = 60 * SECOND;

/// A task of the operator. It concerns one voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    TransferLeadership,
    Restart,
    Kill,
    ReplaceDisk,
    RemoveAndAdd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timeouts {
    /// As in the guide to the configuration.
    Recommended,
    /// The heartbeats and elections of a local network, whatever the distances are.
    Default,
}

impl Timeouts {
    /// Returns whether each voter can keep the leadership with the distances of this seed.
    fn allow_any_leader(self, seed: u64) -> bool {
        self == Timeouts::Recommended || max_round_trip_us(seed) <= 15 * MS
    }
}

thread_local! {
    /// Number of pre-votes during the current task.
    static PRE_VOTES: Cell<u64> = const { Cell::new(0) };
}

/// Returns the longest round trip between two nodes.
fn max_round_trip_us(seed: u64) -> u64 {
    *SimRng::new(seed ^ 0xd157).pick(&[2 * MS, 15 * MS, 80 * MS, 200 * MS, 400 * MS, 800 * MS])
}

fn with_recommended_timeouts(mut config: EngineConfig, seed: u64, boot_id: u64) -> EngineConfig {
    let (raft, round_trip_us) = (&mut config.cluster.raft, max_round_trip_us(seed));
    raft.heartbeat_us = raft.heartbeat_us.max(round_trip_us);
    let min_us = (10 * round_trip_us).max(5 * raft.heartbeat_us);
    raft.election_timeout_us = (min_us, 2 * min_us);
    with_failure_timeout(config, seed, boot_id)
}

fn with_failure_timeout(mut config: EngineConfig, seed: u64, _boot_id: u64) -> EngineConfig {
    let timeout_us = (6 * config.cluster.raft.heartbeat_us).max(10 * max_round_trip_us(seed));
    config.cluster.failure_timeout_us = Some(timeout_us);
    config
}

/// Returns three or five voters in up to three regions.
fn cluster(seed: u64, timeouts: Timeouts) -> SimWorld {
    let mut rng = SimRng::new(seed ^ 0x9e09);
    let round_trip_us = max_round_trip_us(seed);
    let scenario = Scenario {
        voters: *rng.pick(&[3, 3, 5]),
        learners: *rng.pick(&[0, 0, 1]),
        spares: 0,
        clients: 0,
        max_client_pause_us: round_trip_us.max(50 * MS),
        request_timeout_us: TIMEOUT_US,
        bootstrap_by_majority: false,
        session_span: SESSION_SPAN,
        unapplied: BacklogLimit::DEFAULT,
        snapshot_bytes_per_second: None,
        has_conditions: false,
        ..Simulation::new(seed).scenario
    };
    let max_write = Duration::from_micros(*rng.pick(&[0, 500, 5_000]));
    let prints = std::env::var("TRACE").is_ok();
    let trace = Trace::new(Some(Box::new(move |line| {
        PRE_VOTES.set(PRE_VOTES.get() + u64::from(line.contains("starts a pre-vote")));
        if prints {
            println!("{line}");
        }
    })));
    let mut world = SimWorld::new(scenario, Faults { max_write, ..Faults::NONE }, trace);
    world.adjust_config = match timeouts {
        Timeouts::Recommended => with_recommended_timeouts,
        Timeouts::Default => with_failure_timeout,
    };
    let regions = [0, rng.between(0, round_trip_us / 2), round_trip_us / 2];
    let positions: Vec<u64> = world.nodes.iter().map(|_| *rng.pick(&regions)).collect();
    world.trace_world(|| format!("the positions of the nodes are {positions:?} us"));
    world.network.positions_us = positions;
    world
}

fn check(world: &SimWorld, holds: bool, what: impl FnOnce() -> String) -> StepResult {
    let what = || format!("{}\n{}", what(), world.describe());
    world.verify(None, ensure(&MAINTENANCE_SUCCEEDS, holds, what))
}

fn wait_for(world: &mut SimWorld, what: &str, is_done: impl Fn(&SimWorld) -> bool) -> StepResult {
    let is_done = world.run_until_true(world.now + TIMEOUT_US, is_done)?;
    check(world, is_done, || format!("timeout while waiting for {what}"))
}

/// Waits until all nodes follow one leader and have applied its membership, with all voters.
fn wait_for_all_members(world: &mut SimWorld) -> StepResult {
    let committed = world.history.committed();
    wait_for(world, "all members", |world| {
        let Some(leader) = world.leader().and_then(|it| world.cluster(it)) else { return false };
        let index = leader.raft().confs().current_index().max(committed);
        (0..world.nodes.len()).all(|node| {
            world.running(node).is_some_and(|running| {
                let cluster = running.engine.cluster();
                cluster.raft().leader() == Some(leader.raft().me().node_id)
                    && cluster.raft().is_voter() == (node < world.scenario.voters)
                    && running.engine.applied() >= index
            })
        })
    })
}

/// Sends a request of the operator to a node, and waits for its success.
fn request(world: &mut SimWorld, node: usize, request: Request) -> StepResult {
    let open_request = world.clients.conf_change(&request);
    let text = open_request.describe();
    let ticket = world.send_request(node, request, open_request);
    wait_for(world, &text, |world| world.clients.open().all(|(open, _)| *open != ticket))?;
    let failure = world.failed_requests.get(&ticket);
    check(world, failure.is_none(), || format!("{text} fails: {failure:?}"))
}

/// Lets a random time pass, which is often very short.
fn pause(world: &mut SimWorld) -> StepResult {
    let round_trip_us = max_round_trip_us(world.scenario.seed).max(30 * MS);
    let max_us = round_trip_us * *world.rng.pick(&[0, 2, 30]);
    let pause_us = world.rng.between(0, max_us);
    world.run_to(world.now + pause_us)
}

fn carry_out(world: &mut SimWorld, task: Task, voter: usize) -> StepResult {
    let peer = world.peer_config(voter, world.sites[voter]);
    let size = world.nodes.len();
    let other = (voter + world.rng.between(1, size as u64 - 1) as usize) % size;
    match task {
        Task::TransferLeadership if world.leader() == Some(voter) => return Ok(()),
        Task::TransferLeadership => {
            let node = world.random_node();
            return request(world, node, Request::transfer_leadership(peer.name));
        }
        Task::Restart => {
            world.resign(voter)?;
            wait_for(world, "the stop", |world| world.running(voter).is_none())?;
        }
        Task::Kill | Task::ReplaceDisk => world.crash(voter),
        Task::RemoveAndAdd => {
            request(world, other, Request::remove_member(&peer.name))?;
            world.stop(voter)?;
        }
    }
    if task != Task::Restart && !(task == Task::Kill && world.scenario.disks) {
        world.lose_log(voter);
        world.nodes[voter].machine_storage = Arc::default();
    }
    pause(world)?;
    world.start(voter)?;
    if task == Task::RemoveAndAdd {
        request(world, other, Request::add_member(peer.name, peer.address))?;
    }
    Ok(())
}

/// Carries out a task, and checks its effects on the other nodes.
fn check_task(world: &mut SimWorld, task: Task, voter: usize, timeouts: Timeouts) -> StepResult {
    world.trace_node(voter, || format!("the operator starts the task {task:?}"));
    let is_transfer = task == Task::TransferLeadership;
    let needs_election = (world.leader() == Some(voter)) != is_transfer;
    let kills_leader = needs_election && matches!(task, Task::Kill | Task::ReplaceDisk);
    let (leaders, committed) = (world.history.leaders(), world.history.committed_entries().len());
    PRE_VOTES.set(0);
    carry_out(world, task, voter)?;
    wait_for_all_members(world)?;
    pause(world)?;
    let last_ticket = world.clients.request_count();
    wait_for(world, "the pending requests", |world| {
        world.clients.open().all(|(ticket, _)| *ticket > last_ticket)
    })?;

    let elections = world.history.leaders() - leaders;
    let pre_votes = PRE_VOTES.get();
    let is_stable = elections <= usize::from(needs_election) && (pre_votes == 0 || kills_leader);
    check(world, is_stable || !timeouts.allow_any_leader(world.scenario.seed), || {
        format!("{task:?} of node{voter} causes {pre_votes} pre-votes and {elections} elections")
    })?;
    for (ticket, (node, error)) in std::mem::take(&mut world.failed_requests) {
        // The clients look up unknown ids, and reuse known ones for other commands.
        let is_answer = match &error {
            RequestError::Refused { reason } => reason.contains("request id"),
            error => matches!(error, RequestError::NotFound { .. }),
        };
        let is_expected = node == voter && !is_transfer || is_answer;
        check(world, is_expected, || format!("request {ticket} fails at node{node}: {error}"))?;
    }
    for (entry, _) in &world.history.committed_entries()[committed..] {
        if let Payload::Internal(InternalEntry::Liveness(change)) = &entry.payload {
            let mut running = (0..world.nodes.len()).filter_map(|node| world.cluster(node));
            let is_wrong = !change.up && running.any(|it| it.raft().me() == change.instance);
            check(world, !is_wrong, || format!("a running member is marked down: {change:?}"))?;
        }
    }
    Ok(())
}

fn maintain(world: &mut SimWorld, timeouts: Timeouts) -> StepResult {
    use Task::*;
    world.start_all()?;
    wait_for_all_members(world)?;
    assert!(PRE_VOTES.get() > 0, "the text of the trace has changed");
    world.scenario.clients = *world.rng.pick(&[0, 1, 4]);
    (0..world.scenario.clients).for_each(|client| world.schedule_client(client));
    for _ in 0..TASKS {
        let task = *world.rng.pick(&[TransferLeadership, Restart, Kill, ReplaceDisk, RemoveAndAdd]);
        let voter = world.rng.between(0, world.scenario.voters as u64 - 1) as usize;
        if !timeouts.allow_any_leader(world.scenario.seed) {
            if task == TransferLeadership {
                continue;
            }
            // A distant member is not in contact until the leader has measured its replies.
            world.run_to(world.now + 2 * max_round_trip_us(world.scenario.seed))?;
        }
        check_task(world, task, voter, timeouts)?;
    }
    world.stop_clients();
    wait_for(world, "the last replies", SimWorld::has_no_requests)?;
    world.check_all()
}

fn run_seeds(timeouts: Timeouts) {
    run_on_all_cores(seeds(150), |seed| {
        maintain(&mut cluster(seed, timeouts), timeouts).map_err(|violation| *violation)
    });
}

#[test]
fn maintenance_succeeds_with_the_recommended_timeouts() {
    run_seeds(Timeouts::Recommended);
}

#[test]
fn maintenance_succeeds_with_the_default_timeouts() {
    run_seeds(Timeouts::Default);
}
