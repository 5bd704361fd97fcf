//! State machines and disks that are slower than the cluster. The number of log entries that wait
//! for them is limited, on the leader and on followers.

use super::world::{MS, Plan, World};
use crate::cluster::BacklogLimit;
use crate::cluster::wire::message::{Message, Propose};
use crate::raft::StepError;
use crate::types::ids::Index;

const LIMIT: BacklogLimit = BacklogLimit { entries: 20, bytes: 1_000_000 };

/// Returns a cluster of three nodes in which a is the leader.
fn world() -> World {
    let plan = Plan { unapplied: LIMIT, ..Plan::voters(3) };
    World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0)
}

/// Proposes up to 10 operations per millisecond, for `millis` milliseconds. Returns the number of
/// operations that the leader has accepted.
fn load(world: &mut World, millis: u64) -> usize {
    let mut accepted = 0;
    for _ in 0..millis {
        let has_room = |world: &World| world.protocol(0).has_room();
        accepted += (0..10).filter(|_| has_room(world) && world.propose(0, "x")).count();
        world.run_for(MS);
    }
    accepted
}

/// Pitfall slow-state-machine: a leader stops accepting entries when too many of them are not
/// applied.
#[test]
fn a_leader_whose_state_machine_hangs_accepts_no_more_than_the_limit() {
    let mut world = world();
    world.nodes[0].hangs_in_apply = true;
    load(&mut world, 100);
    assert!(!world.protocol(0).has_room());
    assert_eq!(world.protocol(0).raft().test_unapplied(), LIMIT.entries);
    assert_eq!(world.leaders(), [0], "the leader has changed");
    world.nodes[0].hangs_in_apply = false;
    world.run_until(100 * MS, "room", |world| world.protocol(0).has_room());
    assert!(load(&mut world, 50) > 200);
}

/// Commands of other nodes may exceed the limit by a quarter.
#[test]
fn large_commands_reach_the_limit_in_bytes() {
    let plan = Plan { unapplied: BacklogLimit { bytes: 4_000, ..LIMIT }, ..Plan::voters(3) };
    let mut world = World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0);
    world.nodes[0].hangs_in_apply = true;
    let command = "x".repeat(1_000);
    assert_eq!((0..10).filter(|_| world.propose(0, &command)).count(), 4);
    let propose = Propose { retry: false, operations: vec![command.into(); 10] };
    assert_eq!(world.forge(1, 0, Message::Propose(propose)), Err(StepError::Full.into()));
    assert_eq!(world.protocol(0).raft().test_unapplied(), 5);
}

/// Otherwise, their size would count against the limit until the next restart.
#[test]
fn entries_that_are_replaced_leave_the_backlog() {
    for by_snapshot in [false, true] {
        let plan = Plan { tail_entries: 0, ..Plan::voters(3) };
        let mut world = World::with_logs(plan, &[&[1], &[1], &[1, 1, 1]], 1);
        world.isolate(&[2]);
        world.expire_election_timer(0);
        world.run_for(3_100 * MS);
        assert!(!by_snapshot || world.compact(0));
        world.network.restore_all_links();
        world.run_until(2_000 * MS, "c to catch up", World::is_settled);
        assert_eq!(
            (world.installs, world.protocol(2).raft().unapplied_bytes()),
            (by_snapshot.into(), 0)
        );
    }
}

/// Pitfall slow-state-machine: one slow state machine of three neither slows down the other nodes
/// nor causes an election. When it is fast again, the node catches up.
#[test]
fn a_follower_whose_state_machine_hangs_does_not_hold_up_the_others() {
    for compacted in [false, true] {
        let mut world = world();
        let term = world.protocol(0).raft().term();
        world.nodes[2].hangs_in_apply = true;
        assert!(load(&mut world, 30) > 200);
        let held = world.protocol(2).raft().test_unapplied();
        assert!(held < 2 * LIMIT.entries + 100, "{held} entries are not applied");
        if compacted {
            // The leader keeps its log for a member that it can reach, unless the log becomes too
            // large.
            world.isolate(&[2]);
            world.run_for(3_100 * MS);
            assert!(world.compact(0));
            world.network.restore_all_links();
            world.run_for(500 * MS);
            assert!(
                world.protocol(2).raft().snapshots().latest().is_some(),
                "the backlog was not replaced"
            );
        }
        world.nodes[2].hangs_in_apply = false;
        world.run_until(2_000 * MS, "c to catch up", World::is_settled);
        assert!(
            compacted || world.protocol(0).raft().term() == term,
            "another election took place"
        );
    }
}

/// Pitfall slow-state-machine: a slow state machine on a node that is needed for a majority limits
/// the speed of the cluster. All accepted entries are committed.
#[test]
fn a_slow_state_machine_that_is_needed_for_a_majority_sets_the_pace() {
    let mut world = world();
    world.crash(1);
    world.nodes[2].hangs_in_apply = true;
    load(&mut world, 100);
    let (end, commit) =
        (world.protocol(0).raft().log().last_index(), world.protocol(0).raft().commit_index());
    assert!(end > commit, "the follower accepted all entries");
    assert!(world.protocol(2).raft().log().last_index() < Index(2 * LIMIT.entries + 100));
    assert_eq!(world.leaders(), [0], "the leader has changed");
    world.nodes[2].hangs_in_apply = false;
    world.run_until(500 * MS, "the commit", |world| world.protocol(0).raft().commit_index() >= end);
}

/// A leader with many entries to apply accepts no commands. So another voter is elected.
#[test]
fn a_node_with_a_long_backlog_lets_another_one_lead() {
    for seed in 0..20 {
        let plan = Plan { unapplied: LIMIT, ..Plan::voters(3).seed(seed) };
        let mut world = World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0);
        world.nodes[2].hangs_in_apply = true;
        assert!(load(&mut world, 3) > LIMIT.entries as usize);
        world.run_for(20 * MS);
        world.crash(0);
        world.run_until(2_000 * MS, "another leader", |world| !world.leaders().is_empty());
        assert_eq!(world.leaders(), [1], "seed {seed}");
    }
}

/// After a restart, a node has to apply its log again. If it is needed for a majority, the cluster
/// does not wait for this.
#[test]
fn a_node_accepts_entries_while_it_applies_a_long_recovered_log() {
    let plan = Plan { unapplied: LIMIT, ..Plan::voters(3) };
    let long = vec![1; 200];
    let mut world = World::with_leader(plan, &[&long, &long, &long], 1, 0);
    world.crash(1);
    world.nodes[2].hangs_in_apply = true;
    world.restart(2);
    world.run_for(100 * MS);
    assert!(world.propose(0, "y"));
    world.run_for(100 * MS);
    assert_eq!(world.history.times_committed(b"y"), 1);
}

#[test]
fn a_recovered_log_raises_the_limit_until_it_is_applied() {
    for (applied, refuses) in [(200, false), (201, true)] {
        let plan = Plan { unapplied: LIMIT, ..Plan::voters(3) };
        let mut world = World::with_logs(plan, &[&[1; 200][..]; 3], 1);
        world.nodes[2].hangs_in_apply = true;
        world.expire_election_timer(0);
        world.run_until(100 * MS, "a leader", World::is_settled);
        world.step(2, |protocol, _| protocol.applied(Index(applied)));
        assert!(load(&mut world, 10) > 2 * LIMIT.entries as usize);
        assert_eq!(world.protocol(2).raft().test_refuses_entries(), refuses);
    }
}

/// A follower can send many commands in one message. The leader accepts only as many as its state
/// machine can apply soon.
#[test]
fn one_message_does_not_exceed_the_limit() {
    let mut world = world();
    world.nodes[0].hangs_in_apply = true;
    let operations = (0..700).map(|number: u32| number.to_string().into()).collect();
    let propose = Message::Propose(Propose { retry: false, operations });
    assert_eq!(world.forge(1, 0, propose), Err(StepError::Full.into()));
    assert_eq!(world.protocol(0).raft().test_unapplied(), LIMIT.entries + LIMIT.entries / 4 + 1);
}

/// Pitfall slow-state-machine: if all nodes have more commands than the leader's state machine can
/// apply, the leader accepts commands of its own clients as well as of the followers' clients.
#[test]
fn a_slow_state_machine_serves_the_clients_of_all_nodes() {
    let plan = Plan { unapplied: BacklogLimit { entries: 200, ..LIMIT }, ..Plan::voters(3) };
    let mut world = World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0);
    world.nodes[0].hangs_in_apply = true;
    let mut accepted = [0; 3];
    for round in 0..400 {
        if round == 100 {
            accepted = [0; 3]; // the log was filled
        }
        // The state machine applies an entry every 10 ms.
        let protocol = world.protocol(0);
        let next = Index(protocol.raft().applicable().0 + 1 - protocol.unapplied_commits().max(1));
        world.step(0, |protocol, _| protocol.applied(next));
        for (node_index, accepted) in accepted.iter_mut().enumerate() {
            let last_index = |world: &World| world.protocol(0).raft().log().last_index().0;
            let before = last_index(&world);
            if node_index == 0 {
                while world.protocol(0).has_room() && world.propose(0, "own") {}
            } else if round % 6 == 2 * node_index {
                // A follower sends rejected commands again after 60 ms.
                let operations = vec!["other".into(); 100];
                let propose = Message::Propose(Propose { retry: false, operations });
                _ = world.forge(node_index, 0, propose);
            }
            *accepted += last_index(&world) - before;
        }
        world.run_for(10 * MS);
    }
    let (own, others) = (accepted[0], accepted[1] + accepted[2]);
    assert!(own > 75 && others > 75, "{own} own commands and {others} other ones were accepted");
}

/// A follower refuses entries only while it has committed ones to apply. Otherwise, a long log
/// without a commit could never be replicated.
#[test]
fn a_long_log_without_a_commit_is_still_replicated() {
    let plan = Plan { unapplied: LIMIT, ..Plan::voters(3) };
    let long = vec![1; 200];
    let world = World::with_leader(plan, &[&long, &long, &[1]], 1, 0);
    assert!(world.protocol(2).raft().commit_index() > Index(200));
}

/// Pitfall temporary-shortage: a disk can be full for hours. The entries that wait for it stay
/// limited although the leader compacts its log repeatedly, and the node catches up when there is
/// space again.
#[test]
fn a_follower_whose_disk_hangs_keeps_a_limited_backlog_in_memory() {
    let mut world = world();
    world.nodes[2].holds_writes = true;
    for _ in 0..4 {
        assert!(load(&mut world, 300) > 2_500);
        // The leader would keep its log for a member that it can reach.
        world.isolate(&[2]);
        world.run_for(3_100 * MS);
        assert!(world.compact(0));
        world.network.restore_all_links();
        world.run_for(500 * MS);
    }
    let writes = world.nodes[2].writes.iter().map(|write| &write.record);
    let installs = writes.clone().filter(|record| record.install.is_some()).count();
    let entries: usize = writes.map(|record| record.entries.len()).sum();
    assert_eq!(installs, 1, "snapshots that wait for the disk");
    // The limit of 1,024 appends applies before and after the snapshot.
    assert!(entries < 5_000, "{entries} entries wait for the disk");
    world.nodes[2].holds_writes = false;
    world.run_until(3_000 * MS, "c to catch up", World::is_settled);
}

/// Tries to append a tick in each millisecond. Returns the number of appended ticks.
fn tick_for(world: &mut World, millis: u64) -> u64 {
    let before = world.protocol(0).raft().log().last_index();
    for _ in 0..millis {
        world.step(0, |protocol, now| protocol.tick_cluster_time(now.0));
        world.run_for(MS);
    }
    world.protocol(0).raft().log().last_index().0 - before.0
}

#[test]
fn ticks_end_without_a_majority() {
    let mut world = world();
    (1..3).for_each(|node_index| world.crash(node_index));
    assert_eq!(tick_for(&mut world, 100), 1);
}

/// Found by a review: the leader accepted no commands, but its log grew by one entry per tick.
#[test]
fn ticks_end_if_the_state_machine_of_the_leader_hangs() {
    let mut world = world();
    world.nodes[0].hangs_in_apply = true;
    assert_eq!(tick_for(&mut world, 100), 1);
    world.nodes[0].hangs_in_apply = false;
    world.run_for(100 * MS);
    assert_eq!(tick_for(&mut world, 1), 1);
}

#[test]
fn ticks_continue_while_commands_have_to_wait() {
    let mut world = world();
    while world.protocol(0).has_room() {
        assert!(world.propose(0, "x"));
    }
    assert_eq!(tick_for(&mut world, 1), 1);
}
