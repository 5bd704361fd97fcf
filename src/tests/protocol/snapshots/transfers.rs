//! Snapshot transfers with lost messages, restarts and leader changes.

use super::super::world::{Flight, MS, Plan, World};
use super::{bounds, left_behind, received};
use crate::cluster::wire::message::Message;
use crate::raft::message::RaftMessage;
use crate::types::ids::Index;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

/// Waits until the first chunk was acknowledged and several other chunks are in transit.
fn wait_for_more_chunks(world: &mut World) {
    let is_chunk = |flight: &&Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::InstallSnapshot(_)))
    };
    world.run_until(1_000 * MS, "the second chunk", |world| {
        world.events.values().filter(is_chunk).count() > 1
    });
}

/// A follower drops a damaged snapshot, but its replies to the last chunks are lost. The leader
/// repeats only these chunks, although the follower needs the whole snapshot again. The follower
/// still answers them, so the leader starts over.
#[test]
fn a_damaged_snapshot_is_sent_again_if_its_reply_was_lost() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.nodes[2].snapshots_to_corrupt = 1;
    world.network.restore_all_links();
    wait_for_more_chunks(&mut world);
    world.network.cut(2, 0);
    world.run_for(2 * MS);
    assert_eq!(
        (world.nodes[2].snapshots_to_corrupt, received(&world, 2)),
        (0, 0),
        "the snapshot is complete and was dropped"
    );
    world.network.restore_all_links();
    world.run_until(3_500 * MS, "the snapshot, once more", World::is_settled);
}

/// A follower that restarts loses the chunks that it had received, and the leader sends all of them
/// again.
#[test]
fn a_follower_that_restarts_gets_the_snapshot_from_its_start() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a chunk", |world| received(world, 2) > 0);
    world.restart(2);
    world.run_until(500 * MS, "a snapshot", World::is_settled);
    assert_eq!(bounds(&world, 2), (9, 9));
}

/// After a restart, the leader still has the same snapshot. If it is elected again, it repeats only
/// the first chunk, whose reply shows what the follower has.
#[test]
fn a_transfer_continues_after_a_restart_of_the_leader() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    wait_for_more_chunks(&mut world);
    world.isolate(&[1]);
    let first = received(&world, 2);
    let is_chunk = |flight: &Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::InstallSnapshot(_)))
    };
    let second = world.take_first_messages(1, is_chunk).remove(0);
    world.arrive(second);
    let before_restart = received(&world, 2);
    assert!(before_restart > first, "the follower has only one chunk");
    world.events.clear();
    world.restart(0);
    world.sent = Some(Vec::new());
    world.run_until(5_000 * MS, "the snapshot", |world| bounds(world, 2).0 == 9);
    for flight in world.sent.take().expect("messages were recorded") {
        if let Message::Raft(RaftMessage::InstallSnapshot(chunk)) = flight.envelope.message {
            assert!(chunk.offset == 0 || chunk.offset >= before_restart, "{}", chunk.offset);
        }
    }
}

/// The leader stops sending a snapshot that it cannot read. A new one replaces it, even if it covers
/// the same entries.
#[test]
fn an_unreadable_snapshot_is_replaced() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a chunk", |world| received(world, 2) > 0);
    world.events.clear();
    let snapshot =
        world.protocol(0).raft().snapshots().latest().expect("the log is compacted").clone();
    for is_first in [true, false] {
        let result = world.step(0, |protocol, _| protocol.on_unreadable_snapshot(snapshot.id));
        assert_eq!(result, Some(is_first));
        assert!(world.protocol(0).needs_complete_snapshot(), "even if no member asks for it");
    }
    world.run_for(1_000 * MS);
    assert_eq!(bounds(&world, 2).0, 0, "the follower has received the unreadable snapshot");
    world.save(0, snapshot);
    world.run_until(1_000 * MS, "the new snapshot", World::is_settled);
    assert!(!world.protocol(0).needs_complete_snapshot());
}

#[test]
fn only_a_better_snapshot_replaces_the_latest_one() {
    let world = left_behind(Plan::voters(3), 9);
    let mut node = world.protocol(0).clone();
    let latest = node.raft().snapshots().latest().expect("the log is compacted").clone();
    let with_id = |id| Snapshot { id, ..latest.clone() };
    let older = with_id(SnapshotMeta { index: Index(8), ..latest.id });
    let other = with_id(SnapshotMeta { checksum: !latest.id.checksum, ..latest.id });
    let incomplete = Snapshot { is_complete: false, ..other };
    assert!(
        !node.raft().snapshots().is_improved_by(&latest)
            && !node.raft().snapshots().is_improved_by(&incomplete)
    );
    assert!(node.raft().snapshots().sendable().is_some());
    assert!(!node.on_unreadable_snapshot(older.id) && node.on_unreadable_snapshot(latest.id));
    assert!(node.raft().snapshots().sendable().is_none(), "it is unreadable");
    assert!(
        node.raft().snapshots().is_improved_by(&latest)
            && !node.raft().snapshots().is_improved_by(&older)
    );
    node.compact(incomplete, world.clock(0));
    assert_eq!(
        (node.raft().snapshots().sendable(), node.raft().snapshots().last_complete),
        (None, latest.id)
    );
}

#[test]
fn a_received_snapshot_replaces_an_unreadable_one() {
    let mut world = left_behind(Plan::voters(3), 9);
    assert!(world.compact(2));
    let id = world.protocol(2).raft().snapshots().latest().expect("the log is compacted").id;
    assert_eq!(world.step(2, |protocol, _| protocol.on_unreadable_snapshot(id)), Some(true));
    world.network.restore_all_links();
    world.run_until(2_000 * MS, "the snapshot", World::is_settled);
    assert_eq!(
        world.protocol(2).raft().snapshots().sendable().map(|it| it.id.index),
        Some(Index(9))
    );
}

/// Found by a review: a state machine that is ahead of the commit index cannot create a snapshot.
/// The only follower needed a snapshot before the leader could commit anything.
#[test]
fn a_restarted_leader_with_a_persistent_state_machine_replaces_an_unreadable_snapshot() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.propose(0, "y");
    world.run_for(5 * MS);
    let applied = world.protocol(0).raft().applicable();
    world.crash(1);
    world.restart(0);
    world.step(0, |protocol, _| protocol.set_machine_index(applied));
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "a to lead", |world| world.leaders() == [0]);
    let id = world.protocol(0).raft().snapshots().latest().expect("the log is compacted").id;
    world.step(0, |protocol, _| protocol.on_unreadable_snapshot(id));
    world.run_until(5_000 * MS, "a commit", |world| {
        world.protocol(0).raft().applicable() == applied
    });
    assert!(world.compact(0));
    world.run_until(1_000 * MS, "the new snapshot", World::is_settled);
}

/// An incomplete snapshot is dropped when the follower receives its entries in another way.
#[test]
fn an_incomplete_snapshot_is_dropped_when_its_entries_arrive() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a chunk", |world| received(world, 2) > 0);
    // b has never compacted its log.
    world.events.clear();
    world.isolate(&[0]);
    world.forget_leader_contact();
    world.expire_election_timer(1);
    world.run_until(20 * MS, "another leader", |world| world.leader() == Some(1));
    world.run_until(100 * MS, "the log", |world| bounds(world, 2) == (0, 10));
    world.run_for(100 * MS);
    assert!(world.protocol(2).raft().snapshots.incoming.is_none());
    assert_eq!(world.installs, 0);
}

/// Pitfall log-trimmed-too-early: the leader keeps the log entries after a snapshot while the
/// snapshot is in transit. Under constant load, with frequent compactions and lost messages, the
/// follower needs only one snapshot to catch up.
#[test]
fn a_follower_catches_up_under_load() {
    for seed in 0..10 {
        let plan = Plan { append_bytes: 60, ..Plan::voters(3).seed(seed) };
        let mut world = left_behind(plan, 9);
        world.history.thorough_every = 100;
        world.faults.loss_permille = 100;
        world.faults.set_delay(MS, 5 * MS);
        world.network.restore_all_links();
        let start = world.now;
        let behind = |world: &World| {
            let last = |node_index: usize| world.protocol(node_index).raft().log().last_index().0;
            last(0) - last(2)
        };
        let mut number = 0;
        while behind(&world) > 10 || world.now < start + 500 * MS {
            assert!(world.now < start + 3_000 * MS, "seed {seed}\n{}", world.describe());
            number += 1;
            world.propose(0, &format!("{number}"));
            world.run_for(5 * MS);
            if number % 3 == 0 {
                world.compact(0);
            }
        }
        assert_eq!(world.leaders(), [0]);
        assert_eq!(world.installs, 1, "seed {seed}");
    }
}

/// Pitfall log-trimmed-too-early: the leader keeps its log only for a limited time if a member is
/// silent that was receiving a snapshot.
#[test]
fn the_log_is_not_kept_for_a_silent_member() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    wait_for_more_chunks(&mut world);
    world.isolate(&[2]);
    world.propose(0, "y");
    world.run_for(55_000 * MS);
    assert!(world.compact(0));
    assert_eq!(bounds(&world, 0), (9, 10), "the log was not kept for c");
    world.run_for(5_100 * MS);
    world.propose(0, "z");
    world.run_for(5 * MS);
    assert!(world.compact(0));
    assert_eq!(bounds(&world, 0), (11, 11));
    assert!(!world.warnings(0).iter().any(|text| text.contains("starts over")), "c is only silent");
    assert_ne!(world.progress(0, 2).needed_after(), Some(Index(9)), "this snapshot is of no use");
    world.network.restore_all_links();
    world.run_until(2_000 * MS, "a snapshot", World::is_settled);
}

/// The learner of `with_two_transfers`.
const LEARNER: usize = 3;

/// Creates a cluster in which a voter and a learner need a snapshot. The transfers share a rate
/// limit, at which each takes 1.5 s. Also returns the voter.
fn with_two_transfers(plan: Plan) -> (World, usize) {
    let plan = Plan { state_bytes: 300_000, snapshot_rate: Some(200_000), ..plan };
    let (mut world, leader) = World::bootstrapped(plan.learners(1));
    let voter = (leader + 1) % 3;
    world.run_until(1_000 * MS, "the learner", World::is_settled);
    world.isolate(&[voter, LEARNER]);
    world.propose(leader, "x");
    world.run_for(3_100 * MS);
    assert!(world.compact(leader));
    world.network.restore_all_links();
    (world, voter)
}

#[test]
fn a_voter_gets_its_snapshot_before_a_learner() {
    for seed in 0..4 {
        let (mut world, voter) = with_two_transfers(Plan::voters(3).seed(seed));
        world.run_until(5_000 * MS, "a snapshot", |world| world.installs == 1);
        assert!(bounds(&world, voter).0 > 0, "seed {seed}");
    }
}

/// Found by a review. The voter answers heartbeats, but drops chunks. The leader used up the rate
/// limit by repeating them.
#[test]
fn a_voter_with_a_stalled_disk_does_not_delay_other_transfers() {
    for append_bytes in [60_000, 8_000, 1_000] {
        let (mut world, voter) = with_two_transfers(Plan { append_bytes, ..Plan::voters(3) });
        world.step(voter, |protocol, _| {
            protocol.cx_mut().raft.environment_mut().accepts_chunks = false
        });
        world.run_until(2_000 * MS, "the learner's snapshot", |world| bounds(world, LEARNER).0 > 0);
        assert_eq!(received(&world, voter), 0);
        world.step(voter, |protocol, _| {
            protocol.cx_mut().raft.environment_mut().accepts_chunks = true
        });
        world.run_until(2_000 * MS, "the voter's snapshot", World::is_settled);
    }
}

/// Found by a review: the leader sent a newer snapshot and compacted its log, so the follower
/// needed one snapshot after the other.
#[test]
fn the_log_is_kept_while_a_follower_stores_a_snapshot() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.nodes[2].held_snapshots = Some(Vec::new());
    world.network.restore_all_links();
    for _ in 0..8 {
        world.run_for(1_000 * MS);
        world.propose(0, "y");
        world.run_for(5 * MS);
        assert!(world.compact(0));
    }
    assert_eq!(bounds(&world, 0), (9, 17));
    let (id, data) = world.nodes[2].held_snapshots.take().expect("it was set").remove(0);
    world.open_and_install(2, id, data);
    world.run_until(3_000 * MS, "the log", World::is_settled);
    world.propose(0, "z");
    world.run_for(5 * MS);
    assert!(world.compact(0));
    assert_eq!(bounds(&world, 0), (18, 18));
}

/// Found by a review: the follower never caught up, and no node reported this. Either the rate is
/// low, or the follower does not finish storing the snapshot.
#[test]
fn the_leader_warns_if_the_log_grows_faster_than_a_snapshot_is_sent() {
    for snapshot_rate in [Some(100_000), None] {
        let state_bytes = snapshot_rate.map_or(0, |_| 1_000_000);
        let mut world = left_behind(Plan { state_bytes, snapshot_rate, ..Plan::voters(3) }, 9);
        world.history.thorough_every = 1_000;
        world.nodes[2].held_snapshots = Some(Vec::new());
        world.network.restore_all_links();
        let value = "x".repeat(1 << 20);
        for expected in [0, 1] {
            world.run_for(500 * MS);
            for _ in 0..40 {
                world.propose(0, &value);
                world.run_for(5 * MS);
            }
            assert!(world.compact(0));
            world.run_for(2_500 * MS);
            let warnings = world.warnings(0).into_iter().filter(|it| it.contains("starts over"));
            assert_eq!(warnings.count(), expected, "{snapshot_rate:?}");
        }
    }
}

/// The state machine has kept the state of an earlier log, and is ahead of this one.
#[test]
fn an_unreadable_snapshot_commits_no_entry_of_the_current_term() {
    let mut world = left_behind(Plan::voters(3), 9);
    let committed = world.protocol(0).raft().commit_index();
    world.step(0, |protocol, _| protocol.set_machine_index(committed.next()));
    world.isolate(&[0]);
    assert!(world.propose(0, "only a has this entry"));
    let id = world.protocol(0).raft().snapshots().latest().expect("the log is compacted").id;
    world.step(0, |protocol, _| protocol.on_unreadable_snapshot(id));
    assert_eq!(world.protocol(0).raft().commit_index(), committed);
}

#[test]
fn a_new_leader_without_a_readable_snapshot_commits_what_its_state_machine_has_applied() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.propose(0, "y");
    world.run_for(5 * MS);
    let applied = world.protocol(0).raft().applicable();
    let id = world.protocol(0).raft().snapshots().latest().expect("the log is compacted").id;
    world.crash(1);
    world.restart(0);
    world.step(0, |protocol, _| {
        protocol.set_machine_index(applied);
        protocol.on_unreadable_snapshot(id)
    });
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "a commit", |world| {
        world.protocol(0).raft().applicable() == applied
    });
}

#[test]
fn a_follower_accepts_no_chunks_while_too_many_wait_for_its_disk() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.step(2, |protocol, _| {
        protocol.set_unstored_bytes(40 << 20);
        protocol.on_part_stored(1 << 20);
    });
    world.network.restore_all_links();
    world.run_for(1_000 * MS);
    assert_eq!((received(&world, 2), world.installs), (0, 0));
    world.step(2, |protocol, _| protocol.on_part_stored(10 << 20));
    world.run_until(2_000 * MS, "the snapshot", World::is_settled);
}
