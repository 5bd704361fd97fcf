//! When a leader asks for an early snapshot. `engine::slow_voter` measures the effect.

use super::super::world::{MS, Plan, World};
use super::left_behind;
use crate::raft::environment::SendWindow;

/// Lets node a, the leader, send only heartbeats to these nodes.
fn close_windows(world: &mut World, nodes: &[usize]) {
    let closed = SendWindow::new(0);
    let windows =
        nodes.iter().map(|node| (world.protocol(*node).raft().me().node_id, closed)).collect();
    world.step(0, |protocol, _| protocol.raft_mut().environment_mut().send_windows = windows);
}

/// Commits commands of one MiB each, without node c.
fn commit_without_c(world: &mut World, count: usize) {
    close_windows(world, &[2]);
    for _ in 0..count {
        world.propose(0, &"x".repeat(1 << 20));
        world.run_for(5 * MS);
    }
}

/// Lets a command wait for four seconds.
fn pause_commits(world: &mut World) {
    close_windows(world, &[1, 2]);
    world.propose(0, "y");
    world.run_for(4_000 * MS);
}

fn with_leader_a(plan: Plan) -> World {
    let mut world = World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0);
    world.run_for(100 * MS);
    world
}

fn wants_early_snapshot(world: &World) -> bool {
    world.protocol(0).wants_early_snapshot()
}

#[test]
fn a_leader_asks_for_one_early_snapshot_per_pause() {
    let mut world = with_leader_a(Plan::voters(3));
    commit_without_c(&mut world, 3);
    pause_commits(&mut world);
    assert!(wants_early_snapshot(&world));
    assert!(world.compact(0));
    assert!(!wants_early_snapshot(&world));
    world.run_for(1_000 * MS);
    let warnings = world.warnings(0).into_iter().filter(|text| text.contains("far behind"));
    assert_eq!(warnings.count(), 1, "c gets the latest snapshot as soon as its window opens");
}

#[test]
fn a_voter_that_lacks_less_than_one_mib_causes_no_early_snapshot() {
    let mut world = with_leader_a(Plan::voters(3));
    close_windows(&mut world, &[2]);
    world.propose(0, &"x".repeat(900_000));
    world.run_until(100 * MS, "a commit", World::has_committed_all);
    pause_commits(&mut world);
    assert!(!wants_early_snapshot(&world));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_snapshot_of_more_than_64_mib_is_not_sent_early() {
    for (state_mib, is_early) in [(63, true), (65, false)] {
        let mut world = with_leader_a(Plan { state_bytes: state_mib << 20, ..Plan::voters(3) });
        world.history.thorough_every = 1_000;
        assert!(world.compact(0));
        commit_without_c(&mut world, 135);
        pause_commits(&mut world);
        assert_eq!(wants_early_snapshot(&world), is_early, "{state_mib} MiB");
    }
}

#[test]
fn a_silent_voter_causes_no_early_snapshot() {
    let mut world = with_leader_a(Plan::voters(3));
    commit_without_c(&mut world, 3);
    world.isolate(&[2]);
    pause_commits(&mut world);
    assert!(!wants_early_snapshot(&world));
}

/// The leader has no snapshot yet, so it expects a short one. With the rate limit, the real one would
/// take ten seconds.
#[test]
fn a_slow_voter_keeps_its_entries_if_the_early_snapshot_turns_out_too_long() {
    let plan = Plan { state_bytes: 1_000_000, snapshot_rate: Some(100_000), ..Plan::voters(3) };
    let mut world = with_leader_a(plan);
    world.history.thorough_every = 1_000;
    commit_without_c(&mut world, 70);
    pause_commits(&mut world);
    assert!(wants_early_snapshot(&world));
    assert!(world.compact(0));
    assert_eq!(world.protocol(0).raft().log().base_index(), world.progress(0, 2).match_index());
}

/// The disk may damage the next snapshot, too. The entries would then be the only way to catch up.
#[test]
fn a_leader_with_an_unreadable_snapshot_keeps_the_entries_for_a_slow_voter() {
    let mut world = with_leader_a(Plan::voters(3));
    commit_without_c(&mut world, 3);
    assert!(world.compact(0));
    let id = world.protocol(0).raft().snapshots().latest().expect("a snapshot").id;
    world.step(0, |protocol, _| protocol.on_unreadable_snapshot(id));
    let base = world.protocol(0).raft().log().base_index();
    pause_commits(&mut world);
    assert_eq!(world.protocol(0).raft().log().base_index(), base);
}

/// The leader must not keep its log for a snapshot after it has compacted the entries that follow.
#[test]
fn a_snapshot_that_is_stored_too_late_no_longer_determines_the_needed_entries() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.history.thorough_every = 1_000;
    world.nodes[2].held_snapshots = Some(Vec::new());
    world.network.restore_all_links();
    world.run_for(2_500 * MS);
    commit_without_c(&mut world, 70);
    assert!(world.compact(0));
    close_windows(&mut world, &[]);
    world.run_for(500 * MS);
    let latest = world.protocol(0).raft().snapshots().latest_index();
    assert_eq!(world.progress(0, 2).needed_after(), Some(latest));
}
