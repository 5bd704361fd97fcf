//! The leader changes during the transfer of a large snapshot.

use super::super::lost_entries::is_rejection_accepted;
use super::super::world::{Flight, MS, Plan, World};
use super::{bounds, received};
use crate::cluster::wire::message::Message;
use crate::raft::message::InstallSnapshot;
use crate::raft::message::RaftMessage;
use crate::types::snapshot::SnapshotMeta;

/// The first leader, the second one, and the node that receives a snapshot.
const FIRST: usize = 0;
const SECOND: usize = 1;
const RECEIVER: usize = 2;
/// With this rate limit, the transfer of the state takes ten seconds.
const STATE_BYTES: usize = 600_000;
const BYTES_PER_SECOND: u64 = 60_000;

fn commit(world: &mut World, leader: usize) {
    world.propose(leader, "x");
    world.run_for(50 * MS);
}

/// Creates a cluster whose first leader has sent half of its snapshot. The second leader, which is
/// not elected yet, has a later one.
fn half_transferred(voters: usize) -> (World, SnapshotMeta) {
    let rate = Some(BYTES_PER_SECOND);
    let plan = Plan { state_bytes: STATE_BYTES, snapshot_rate: rate, ..Plan::voters(voters) };
    let mut world = World::with_leader(plan, &vec![&[1][..]; voters], 1, FIRST);
    world.isolate(&[RECEIVER]);
    world.run_for(3_100 * MS);
    commit(&mut world, FIRST);
    assert!(world.compact(FIRST));
    commit(&mut world, FIRST);
    for node in (0..voters).filter(|node| ![FIRST, RECEIVER].contains(node)) {
        assert!(world.compact(node));
    }
    world.network.restore_all_links();
    let is_half = |world: &World| received(world, RECEIVER) > STATE_BYTES as u64 / 2;
    world.run_until(8_000 * MS, "half of the snapshot", is_half);
    let id = world.protocol(FIRST).raft().snapshots().latest().expect("a snapshot").id;
    (world, id)
}

/// Crashes the first leader, elects the second one, and records the messages from now on.
fn change_leader(world: &mut World) {
    world.crash(FIRST);
    world.events.clear();
    world.sent = Some(Vec::new());
    world.forget_leader_contact();
    world.expire_election_timer(SECOND);
    world.run_until(20 * MS, "another leader", |world| world.leader() == Some(SECOND));
    world.run_for(10 * MS);
}

/// Returns the recorded chunks for the receiver.
fn chunks(world: &World) -> Vec<&InstallSnapshot> {
    let sent = world.sent.iter().flatten().filter(|flight| flight.to == RECEIVER);
    let chunks = sent.filter_map(|flight: &Flight| match &flight.envelope.message {
        Message::Raft(RaftMessage::InstallSnapshot(chunk)) => Some(chunk),
        _ => None,
    });
    chunks.collect()
}

#[test]
fn a_new_leader_sends_its_own_snapshot_from_the_start() {
    let (mut world, old) = half_transferred(3);
    change_leader(&mut world);
    world.run_until(12_000 * MS, "the snapshot", |world| bounds(world, RECEIVER).0 > old.index.0);
    let chunks = chunks(&world);
    assert!(chunks[0].offset == 0 && chunks.iter().all(|chunk| chunk.id != old));
}

#[test]
fn a_leader_that_is_elected_again_continues_its_transfer() {
    let (mut world, id) = half_transferred(3);
    assert!(world.protocol(FIRST).is_sending_latest_snapshot(world.clock(FIRST)));
    world.propose(FIRST, "only the first leader has this entry");
    world.events.clear();
    world.restart(FIRST);
    world.forget_leader_contact();
    world.expire_election_timer(FIRST);
    // The whole snapshot would take ten seconds.
    world.run_until(8_000 * MS, "the snapshot", World::is_settled);
    assert_eq!((world.leader(), bounds(&world, RECEIVER).0), (Some(FIRST), id.index.0));
}

#[test]
fn a_forged_rejection_during_a_transfer_proves_no_loss_of_entries() {
    let (mut world, _) = half_transferred(3);
    let term = world.protocol(FIRST).raft().term();
    world.isolate(&[RECEIVER]);
    world.run_for(100 * MS);
    let seq = world.protocol(FIRST).raft().leader_state().expect("the leader").seq();
    assert!(!is_rejection_accepted(&mut world, FIRST, RECEIVER, term, seq));
}
