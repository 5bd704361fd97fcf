//! Runs many seeds, and verifies that a seed determines the whole run.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::sim::scenario::Load;
use crate::sim::testing::MemberCounter;
use crate::sim::trace::Trace;
use crate::sim::world::SimWorld;
use crate::sim::{Faults, Report, SimRng, Simulation, Violation};
use crate::tests::size::{by_size, is_full_size, seeds};
use crate::types::ids::Index;
use crate::{Entry, Fatal, Replicated};

/// Runs the simulations of these seeds on all cores.
fn run_all(seeds: Range<u64>, make: fn(u64) -> Simulation) -> Vec<Report> {
    run_on_all_cores(seeds, |seed| make(seed).run())
}

/// Calls `run` for each seed, and panics after a violation.
pub(super) fn run_on_all_cores<R: Send>(
    seeds: Range<u64>,
    run: impl Fn(u64) -> Result<R, Violation> + Sync,
) -> Vec<R> {
    let next = AtomicU64::new(seeds.start);
    let reports = Mutex::new(Vec::new());
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            match run(seed) {
                Ok(report) => {
                    reports.lock().expect("no other thread has panicked").push((seed, report))
                }
                Err(violation) => panic!("{violation}"),
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(work);
        }
    });
    let mut reports = reports.into_inner().expect("no thread has panicked");
    reports.sort_by_key(|(seed, _)| *seed);
    reports.into_iter().map(|(_, report)| report).collect()
}

/// Repeats a run that once gave a false alarm. Disables the faults and requests that were added
/// later, because they would change the run.
fn repeat(mut simulation: Simulation) -> Report {
    (simulation.faults.upgrades, simulation.faults.name_service_faults) = (0, 0);
    (simulation.faults.slow_links, simulation.faults.short_timeout_permille) = (0, 0);
    (simulation.faults.unreadable_snapshots, simulation.faults.snapshot_errors) = (0, 0);
    (simulation.faults.joins, simulation.faults.priorities) = (0, 0);
    (simulation.faults.closed_port_permille, simulation.faults.false_closed_port_permille) = (0, 0);
    simulation.scenario.has_local_queries = false;
    simulation.scenario.remote_clients = Some(0);
    simulation.scenario.delays_snapshot_parts = false;
    simulation.run().unwrap_or_else(|violation| panic!("{violation}"))
}

/// Number of long runs of each kind in a full test. Fewer runs can lack some events.
const SEEDS: u64 = 200;

/// All properties hold, the cluster always recovers, and the runs contain enough faults and
/// requests.
#[test]
fn all_properties_hold_despite_faults() {
    let began = std::time::Instant::now();
    let reports = run_all(seeds(SEEDS), Simulation::new);
    let runs = reports.len() as u64;
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    let (steps, faults) = (sum(|r| r.steps), sum(|r| r.faults));
    println!("{runs} seeds, {steps} steps, {faults} faults in {:?}", began.elapsed());
    if runs < SEEDS {
        return;
    }
    assert!(faults > 50 * runs, "{faults} faults");
    assert!(sum(|r| r.answered) > 250 * runs && sum(|r| r.unknown) > 2 * runs);
    assert!(sum(|r| r.leaders) > 2 * runs, "{} leaders", sum(|r| r.leaders));
    assert!(sum(|r| r.torn_snapshots) > 0, "no snapshot file was torn");
}

/// This seed gave a false alarm. A request to add a former member timed out, and took effect after
/// the cluster had recovered. The member refused requests until it had received a slow snapshot.
#[test]
#[ignore = "long test"]
fn a_member_that_is_added_after_the_recovery_may_catch_up() {
    repeat(Simulation::of_members(34_101_481));
}

/// This seed gave a false alarm. A member was added just after the last request. The leader's
/// snapshot was unreadable, and the next one was due after two seconds.
#[test]
#[ignore = "long test"]
fn a_member_that_is_added_after_the_last_request_may_wait_for_a_snapshot() {
    repeat(Simulation::of_members(65_113_547));
}

/// This seed gave a false alarm. A voter was isolated while a spare was added, and both other
/// voters then lost their logs. It could find the spare only with a newer config file.
#[test]
#[ignore = "long test"]
fn a_voter_may_need_the_newest_config_file_to_find_a_new_member() {
    repeat(Simulation::of_members(45_103_999));
}

/// Both voters that have the bootstrap record lose their logs. The third one has voted, so the
/// cluster has to stop, although no remaining log names its members.
#[test]
fn a_cluster_may_stop_after_all_copies_of_its_bootstrap_record_are_lost() {
    let report = repeat(Simulation::of_members(51_108_148));
    assert!(report.stopped && report.leaders == 0, "this is another run: {report:?}");
}

/// Only one of about 200 seeds interrupts a transfer, so this test selects the promising ones.
#[test]
#[ignore = "long test"]
fn some_runs_resume_the_transfer_of_a_snapshot() {
    let has_long_transfers = |Simulation { scenario, .. }: &Simulation| {
        scenario.disks
            && scenario.constant_bytes > 0
            && scenario.snapshot_bytes_per_second.is_some()
    };
    let simulations = (0..5_000).map(Simulation::new).filter(has_long_transfers);
    let mut reports =
        simulations.map(|it| it.run().unwrap_or_else(|violation| panic!("{violation}")));
    assert!(reports.any(|report| report.resumed_snapshots > 0), "no transfer was resumed");
}

/// Typed state machines receive liveness changes, and their queries return the whole state. The
/// comparison with a new state machine must include these changes.
#[test]
#[ignore = "long test"]
fn state_machines_may_depend_on_the_liveness_of_members() {
    let make = |seed| {
        Simulation::new(seed)
            .fault_phase(Duration::from_secs(2))
            .clients(3)
            .state_machine(|_| MemberCounter::default(), |rng| rng.between(1, 9))
            .queries(|_| serde_json::Value::Null)
    };
    run_all(0..40, make);
}

/// A `Value` cannot represent an integer of more than 64 bits.
#[test]
fn commands_may_contain_integers_of_128_bits() {
    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Largest(u128);

    impl Replicated for Largest {
        type Command = u128;
        type Reply = u128;
        fn apply(&mut self, number: u128, _: &Entry) -> Result<u128, Fatal> {
            self.0 = self.0.max(number);
            Ok(self.0)
        }
    }

    let simulation = Simulation::new(1).voters(1).learners(0).clients(1);
    let simulation = simulation.fault_phase(Duration::from_millis(200));
    let command = |rng: &mut SimRng| u128::MAX - u128::from(rng.between(0, 9));
    if let Err(violation) = simulation.state_machine(|_| Largest::default(), command).run() {
        panic!("{violation}");
    }
}

/// Small clusters with few requests, half of them with membership changes. The faults begin with
/// the first start and soon end, so that a small test also runs dozens of seeds.
#[test]
fn all_properties_hold_in_short_runs() {
    let short = |seed: u64| {
        let new = if seed.is_multiple_of(2) { Simulation::new } else { Simulation::of_members };
        let simulation = new(seed).voters(3).learners(0).clients(2);
        let mut simulation = simulation.fault_phase(Duration::from_millis(500));
        simulation.scenario.starts_without_faults = false;
        simulation.scenario.bootstrap_by_majority = false;
        simulation.scenario.max_client_pause_us = 100_000;
        simulation.faults.interval = Duration::from_millis(50);
        simulation
    };
    let seeds = by_size(60, 2_000);
    let began = std::time::Instant::now();
    let reports = run_all(1_000..1_000 + seeds, short);
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    let (faults, answered) = (sum(|r| r.faults), sum(|r| r.answered));
    println!("{seeds} seeds, {faults} faults, {answered} answers in {:?}", began.elapsed());
    assert!(faults > 5 * seeds && answered > 5 * seeds, "{faults} faults, {answered} answers");
}

/// A node loses its log, receives a snapshot in three messages, and crashes after the first or
/// second one. Returns the numbers of resumed transfers and torn files.
fn interrupt_snapshot(seed: u64) -> Result<(u64, u64), Box<Violation>> {
    let simulation = Simulation::new(seed).voters(3).learners(0).disks(true).clients(2);
    let mut scenario = simulation.snapshot_every(20).load(Load::Cells).scenario;
    (scenario.persistent_machines, scenario.max_client_pause_us) = (false, 50_000);
    (scenario.constant_bytes, scenario.snapshot_bytes_per_second) = (150_000, Some(100_000));
    let mut world = SimWorld::new(scenario, Faults::NONE, Trace::new(None));
    world.start_all()?;
    let is_compacted = |cluster: &Cluster| cluster.raft().log().base_index() > Index(0);
    let has_compacted_leader = |world: &SimWorld| {
        world.leader().and_then(|leader| world.cluster(leader)).is_some_and(is_compacted)
    };
    assert!(world.run_until_true(20_000_000, has_compacted_leader)?, "seed {seed}: no snapshot");
    world.stop_clients();

    let node = (world.leader().expect("a leader") + 1) % 3;
    world.crash(node);
    world.lose_log(node);
    world.start(node)?;
    let stored = |world: &SimWorld| {
        let incoming = world.disks[&world.nodes[node].node_id].incoming();
        incoming.map_or(0, |(_, stored)| stored)
    };
    let wanted = if seed.is_multiple_of(2) { 50_000 } else { 100_000 };
    let is_receiving = world.run_until_true(world.now + 10_000_000, |w| stored(w) > wanted)?;
    assert!(is_receiving, "seed {seed}: no transfer");
    world.crash(node);
    world.start(node)?;
    let has_snapshot = |world: &SimWorld| world.cluster(node).is_some_and(is_compacted);
    let is_complete = world.run_until_true(world.now + 10_000_000, has_snapshot)?;
    assert!(is_complete, "seed {seed}: the snapshot did not arrive:\n{}", world.describe());
    Ok((world.resumed_snapshots, world.torn_snapshots))
}

#[test]
#[ignore = "long test"]
fn interrupted_snapshot_transfers_continue_after_a_crash() {
    let interrupt = |seed| interrupt_snapshot(seed).unwrap_or_else(|error| panic!("{error}"));
    let results: Vec<(u64, u64)> = (0..10).map(interrupt).collect();
    let is_frequent = |count: fn(&(u64, u64)) -> u64| results.iter().map(count).sum::<u64>() > 1;
    assert!(is_frequent(|(resumed, _)| *resumed) && is_frequent(|(_, torn)| *torn), "{results:?}");
}

/// The transfer of a snapshot takes seconds, so the leader often changes in the meantime.
#[test]
fn all_properties_hold_if_leaders_change_during_transfers() {
    let make = |seed: u64| {
        let new = if seed.is_multiple_of(2) { Simulation::new } else { Simulation::of_members };
        let mut simulation = new(seed).voters(5).disks(true).clients(2).snapshot_every(100);
        let scenario = &mut simulation.scenario;
        (scenario.constant_bytes, scenario.snapshot_bytes_per_second) = (300_000, Some(300_000));
        simulation
    };
    run_all(seeds(60), make);
}

/// All properties also hold with membership changes, repeated memory loss and leadership transfers.
/// Some clusters have two or four voters, and some lose one voter too many. These must continue
/// correctly or stop and report the reason.
#[test]
fn all_properties_hold_despite_faults_and_membership_changes() {
    let began = std::time::Instant::now();
    let reports = run_all(seeds(SEEDS), Simulation::of_members);
    let runs = reports.len() as u64;
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    let (steps, changes) = (sum(|r| r.steps), sum(|r| r.changes));
    let stopped = reports.iter().filter(|report| report.stopped).count();
    println!(
        "{runs} seeds, {steps} steps, {changes} membership changes, {stopped} runs stopped, \
         in {:?}",
        began.elapsed()
    );
    if runs < SEEDS {
        return;
    }
    assert!(changes > 3 * runs, "{changes} changes");
    assert!(stopped > 0, "no cluster stopped");
    assert!(sum(|r| r.answered) > 100 * runs, "{} answers", sum(|r| r.answered));
}

/// Returns the delays and the packet loss of a seed, without any other faults.
fn delays_and_loss(seed: u64) -> Faults {
    let Faults { delay, loss_permille, max_write, max_pause, .. } = Faults::of_seed(seed);
    Faults { delay, loss_permille, max_write, max_pause, link_repairs: 6, ..Faults::NONE }
}

/// Returns a simulation with a few kinds of faults, which occur in quick succession.
fn with_concentrated_faults(seed: u64) -> Simulation {
    let (mut rng, usual) = (SimRng::new(seed ^ 0x5757), Faults::of_seed(seed));
    let mut faults = Faults {
        interval: Duration::from_millis(*rng.pick(&[10, 30, 100, 300])),
        delay_permille: usual.delay_permille,
        max_extra_delay: usual.max_extra_delay,
        duplicate_permille: usual.duplicate_permille,
        max_apply: usual.max_apply,
        slow_links: usual.slow_links,
        short_timeout_permille: usual.short_timeout_permille,
        ..delays_and_loss(seed)
    };
    for _ in 0..rng.between(3, 6) {
        // Membership changes are three times as likely as each other kind.
        let weight = match rng.between(0, 23) {
            0 => &mut faults.partitions,
            1 => &mut faults.isolations,
            2 => &mut faults.one_way,
            3 => &mut faults.flaps,
            4 => &mut faults.stops,
            5 => &mut faults.crashes,
            6 => &mut faults.memory_losses,
            7 => &mut faults.pauses,
            8 => &mut faults.clock_jumps,
            9 => &mut faults.clock_rates,
            10 => &mut faults.disk_hangs,
            11 => &mut faults.disk_failures,
            12 => &mut faults.full_disks,
            13 => &mut faults.transfers,
            14 => &mut faults.disk_rollbacks,
            15 => &mut faults.mtu_changes,
            16 => &mut faults.slow_machines,
            17 => &mut faults.address_changes,
            18 | 20 | 22 => &mut faults.additions,
            _ => &mut faults.removals,
        };
        *weight = *rng.pick(&[2, 6, 12]);
    }
    let simulation = Simulation::of_members(seed).faults(faults);
    let simulation = simulation.clients(rng.between(1, 3) as usize);
    simulation.fault_phase(Duration::from_millis(rng.between(500, 5_000)))
}

/// Returns a simulation of a tiny cluster that keeps shrinking, growing and losing logs.
fn with_unstable_membership(seed: u64) -> Simulation {
    let mut rng = SimRng::new(seed ^ 0x5757);
    let simulation = Simulation::of_members(seed)
        .learners(0)
        .voters(*rng.pick(&[1, 2, 2, 3, 4]))
        .spares(rng.between(0, 2) as usize)
        .learners(rng.between(0, 2) as usize)
        .allow_majority_memory_loss()
        .clients(1)
        .fault_phase(Duration::from_millis(rng.between(1_000, 5_000)));
    simulation.faults(Faults {
        additions: 6,
        removals: 10,
        transfers: 2,
        memory_losses: *rng.pick(&[1, 3]),
        isolations: 4,
        one_way: 3,
        stops: 3,
        crashes: 1,
        interval: Duration::from_millis(*rng.pick(&[15, 40, 100])),
        ..delays_and_loss(seed)
    })
}

/// The usual runs mix all kinds of faults, so they rarely repeat the same few many times.
#[test]
fn all_properties_hold_despite_concentrated_faults() {
    for make in [with_concentrated_faults, with_unstable_membership] {
        let reports = run_all(seeds(500), make);
        let runs = reports.len() as u64;
        let faults: u64 = reports.iter().map(|report| report.faults).sum();
        println!("{runs} seeds, {faults} faults");
        assert!(runs < SEEDS || faults > 30 * runs, "{faults} faults");
    }
}

/// This seed gave a false alarm. A disk hung while it saved a snapshot, and it continued to hang
/// after all faults had ended.
#[test]
#[ignore = "long test"]
fn no_disk_hangs_after_the_faults_have_ended() {
    repeat(with_concentrated_faults(108_694));
}

/// This seed gave a false alarm. The leader's disk was full for several snapshots, so it had to pause
/// before it created the one that the learners needed.
#[test]
fn a_leader_may_pause_after_snapshots_that_did_not_fit_on_its_disk() {
    with_concentrated_faults(475).run().expect("no property is violated");
}

/// This seed gave a false alarm. A member was added during the last requests, and it needed more
/// than a second to receive a slow snapshot.
#[test]
#[ignore = "long test"]
fn a_member_that_is_added_during_the_last_requests_may_catch_up() {
    repeat(with_unstable_membership(106_855));
}

/// This seed gave a false alarm. A removed node restarted when the faults ended. The leader needed
/// more than a second to resolve its name, and could not notify it of its removal before.
#[test]
#[ignore = "long test"]
fn a_removed_node_may_campaign_until_its_name_is_resolved() {
    Simulation::of_members(56_115_904)
        .remote_clients(0)
        .run()
        .unwrap_or_else(|violation| panic!("{violation}"));
}

/// This seed gave a false alarm. The check of the failure detector stopped a joining member just
/// before the only voter promoted it. Without a majority, nobody could declare this member down.
#[test]
#[ignore = "long test"]
fn a_single_voter_needs_the_member_that_it_promotes() {
    Simulation::new(76_005_850)
        .remote_clients(0)
        .run()
        .unwrap_or_else(|violation| panic!("{violation}"));
}

/// The clock of a node jumped ahead, so its channel dropped three results. The connection stayed open,
/// and the client kept the room of these calls forever.
#[test]
#[ignore = "long test"]
fn a_remote_connection_ends_if_its_channel_drops_results() {
    Simulation::of_members(9_000_157).run().unwrap_or_else(|violation| panic!("{violation}"));
}

/// Pitfall changed-addresses: nodes restart at other addresses. All of them can move at once or
/// exchange their addresses, and some have an outdated config file for a while.
#[test]
fn nodes_find_each_other_after_repeated_address_changes() {
    let faults =
        Faults { address_changes: 1, interval: Duration::from_millis(1_500), ..Faults::NONE };
    let make = |seed| {
        let fault_phase = Duration::from_secs(6);
        Simulation::of_members(seed)
            .voters(3)
            .disks(true)
            .clients(2)
            .fault_phase(fault_phase)
            .faults(faults.clone())
    };
    let seeds = by_size(1, 4);
    for seed in 0..seeds {
        let report = make(seed).run().unwrap_or_else(|violation| panic!("{violation}"));
        assert!(report.faults > 0 && report.committed > 5, "{report:?}");
    }
}

/// Returns the simulation of a seed. In a small test, the faults end early.
fn affordable(seed: u64) -> Simulation {
    let simulation = Simulation::new(seed);
    if is_full_size() { simulation } else { simulation.fault_phase(Duration::from_secs(4)) }
}

fn traced(seed: u64) -> (Report, Vec<String>) {
    let lines = Rc::new(RefCell::new(Vec::new()));
    let sink = Rc::clone(&lines);
    let simulation = affordable(seed).trace(move |line| sink.borrow_mut().push(line.into()));
    let report = simulation.run().unwrap_or_else(|violation| panic!("{violation}"));
    let lines = lines.take();
    (report, lines)
}

/// The same seed produces the same run, event by event, with and without a trace.
/// (`examples/tests/simulate.rs` compares two processes.)
#[test]
fn seed_determines_the_whole_run() {
    let seeds = by_size(vec![11], vec![3, 11, 12]);
    let mut digests = BTreeSet::new();
    for &seed in &seeds {
        let (first, lines) = traced(seed);
        let (second, again) = traced(seed);
        assert_eq!(lines.len(), again.len());
        for (one, other) in lines.iter().zip(&again) {
            assert_eq!(one, other);
        }
        assert_eq!(first, second);
        assert!(lines.len() > 500, "{} lines", lines.len());
        let untraced = affordable(seed).run().unwrap_or_else(|violation| panic!("{violation}"));
        assert_eq!(untraced, first);
        digests.insert(first.digest);
    }
    digests.extend(affordable(4).run().map(|report| report.digest));
    assert_eq!(digests.len(), seeds.len() + 1, "different seeds produce different runs");
}

/// Without faults, clusters of one to five voters answer every request.
#[test]
#[ignore = "long test"]
fn every_request_is_answered_without_faults() {
    for voters in [1, 2, 3, 5] {
        let mut simulation = Simulation::new(1).voters(voters).learners(1).faults(Faults::NONE);
        simulation.scenario.max_client_pause_us = 20_000;
        // With a lower limit, the leader refuses most commands of a burst until they time out.
        simulation.scenario.unapplied.entries = 1_000;
        // A client can wait for an entry that never comes, because the others stop.
        simulation.scenario.has_conditions = false;
        let report = simulation
            .clients(3)
            .snapshot_every(100)
            .fault_phase(Duration::from_millis(100))
            .run()
            .expect("no property is violated");
        assert_eq!((report.faults, report.unknown), (0, 0), "{voters} voters");
        assert_eq!(report.answered, report.requests, "{voters} voters");
        assert!(report.answered > 50, "{} answers of {voters} voters", report.answered);
    }
}

#[test]
#[should_panic(expected = "a simulation has 1 to 9 voters and at most 60 nodes")]
fn rejects_ten_voters() {
    let _ = Simulation::new(1).voters(10);
}

/// 50 learners follow three voters despite faults.
#[test]
#[ignore = "long test"]
fn large_cluster_with_fifty_learners() {
    let faults =
        Faults { loss_permille: 100, isolations: 3, crashes: 3, link_repairs: 3, ..Faults::NONE };
    let simulation = Simulation::new(5).voters(3).learners(50).disks(true).faults(faults);
    let report = simulation
        .clients(2)
        .fault_phase(Duration::from_secs(2))
        .run()
        .expect("no property is violated");
    assert!(report.answered > 20, "{} answers", report.answered);
}
