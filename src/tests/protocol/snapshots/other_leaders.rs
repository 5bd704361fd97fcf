//! A new leader continues the transfer of a large snapshot that another member has.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::super::lost_entries::is_rejection_accepted;
use super::super::world::{Flight, MS, Plan, World};
use super::{bounds, received};
use crate::cluster::Cluster;
use crate::cluster::testing::PartialSnapshot;
use crate::cluster::wire::message::{FetchChunk, FetchChunkReply, Message};
use crate::raft::StepError;
use crate::raft::environment::SendWindow;
use crate::raft::message::{InstallSnapshot, InstallSnapshotReply, RaftMessage};
use crate::raft::snapshot_transfer::{SnapshotReceiver, SnapshotSource};
use crate::types::ids::{Index, Term, Time};
use crate::types::snapshot::SnapshotMeta;
use crate::types::snapshot_data::{ReadAt, SnapshotData};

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
    sent.filter_map(|flight: &Flight| flight.envelope.message.chunk()).collect()
}

/// Returns the time until the second leader sends its own snapshot, in milliseconds.
fn wait_for_own_snapshot(world: &mut World, old: SnapshotMeta) -> u64 {
    let is_sent = |world: &World| chunks(world).iter().any(|chunk| chunk.id != old);
    let waited_us = world.run_until(20_000 * MS, "another snapshot", is_sent);
    world.run_until(15_000 * MS, "the whole snapshot", World::is_settled);
    waited_us / MS
}

fn source(world: &World) -> Option<&SnapshotSource> {
    world.progress(SECOND, RECEIVER).sender().map(|sender| &sender.source)
}

fn has_searched(world: &World) -> bool {
    let mut sent = world.sent.iter().flatten().map(|flight| &flight.envelope.message);
    sent.any(|message| matches!(message, Message::FetchChunk(_)))
}

fn wait_for_source(world: &mut World) {
    let is_found = |world: &World| matches!(source(world), Some(SnapshotSource::Caller));
    world.run_until(1_000 * MS, "a source", is_found);
}

/// Lets the messages to the receiver wait in the transport of this leader for five seconds.
fn stall_path(world: &mut World, leader: usize) {
    let receiver = world.protocol(RECEIVER).raft().me().node_id;
    world.step(leader, |protocol, now| {
        let window = SendWindow { oldest_queued_at: Some(now), ..SendWindow::new(0) };
        protocol.set_send_windows([(receiver, window)]);
    });
    world.run_for(5_000 * MS);
}

/// Found by a review. The source would drop the snapshot when it takes the next one.
#[test]
fn a_snapshot_stays_in_transit_while_its_chunks_wait_in_the_transport() {
    let (mut world, _) = half_transferred(3);
    stall_path(&mut world, FIRST);
    assert!(world.protocol(FIRST).is_sending_latest_snapshot());

    let (mut world, _) = half_transferred(5);
    change_leader(&mut world);
    world.start(FIRST);
    wait_for_source(&mut world);
    stall_path(&mut world, SECOND);
    assert!(world.protocol(FIRST).is_sending_latest_snapshot(), "the chunks are fetched");
}

#[test]
fn voters_keep_the_entries_that_their_leader_keeps() {
    let (mut world, id) = half_transferred(3);
    let last = id.index.0 + 1;
    assert_eq!(bounds(&world, SECOND), (id.index.0, last));
    world.run_until(8_000 * MS, "the snapshot", World::is_settled);
    commit(&mut world, FIRST);
    assert!(world.compact(FIRST));
    world.run_for(50 * MS);
    let end = world.protocol(FIRST).raft().log().last_index().0;
    assert_eq!(bounds(&world, SECOND), (last, end), "the entries are not needed any more");
}

/// Otherwise, the leader could later search for a snapshot that it has dropped itself.
#[test]
fn the_reply_to_a_chunk_is_no_report_of_a_partial_snapshot() {
    let (world, _) = half_transferred(3);
    let mut leader = world.protocol(FIRST).clone();
    assert_eq!(leader.partial_snapshot_of(world.nodes[RECEIVER].node_id).take(), None);
}

/// The leader repeats only the first chunk, whose reply shows what the receiver has.
#[test]
fn the_rest_of_a_snapshot_is_fetched_from_the_restarted_leader() {
    for (voters, down_ms, loss_permille) in [(3, 1_000, 0), (5, 4_000, 0), (5, 1_000, 100)] {
        let (mut world, id) = half_transferred(voters);
        let before = received(&world, RECEIVER);
        change_leader(&mut world);
        world.faults.loss_permille = loss_permille;
        world.run_for(down_ms * MS);
        world.start(FIRST);
        world.run_until(20_000 * MS, "the snapshot", World::is_settled);
        assert_eq!((world.installs, bounds(&world, RECEIVER).0), (1, id.index.0));
        for chunk in chunks(&world) {
            assert!(chunk.id == id && (chunk.offset == 0 || chunk.offset >= before), "{chunk:?}");
        }
    }
}

/// Otherwise it might replace the snapshot before the new leader has asked for it. For a node
/// without a disk, a short log is more important.
#[test]
fn a_node_with_a_disk_postpones_its_next_snapshot_after_a_restart() {
    struct UnreadFile;

    impl ReadAt for UnreadFile {
        fn read_exact_at(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
            unreachable!("the protocol reads no files")
        }
    }

    let (world, id) = half_transferred(3);
    for has_disk in [true, false] {
        let before = world.protocol(FIRST).clone();
        let (config, boot_id) = (before.cx().config.clone(), before.raft().me.boot_id);
        let mut saved = before.into_saved();
        if let Some(snapshot) = saved.snapshot.as_mut().filter(|_| has_disk) {
            snapshot.data = SnapshotData::in_file(Arc::new(UnreadFile), 0, id.length);
        }
        let mut node = Cluster::new(config, saved, boot_id, Default::default(), Time(0));
        assert_eq!(node.is_sending_latest_snapshot(), has_disk);
        node.flush(Time(3_500 * MS), &mut Default::default());
        assert!(!node.is_sending_latest_snapshot());
    }
}

/// The new leader completes a snapshot before it knows what the receiver has.
#[test]
fn a_new_leader_keeps_the_entries_until_its_followers_have_answered() {
    let (mut world, id) = half_transferred(5);
    world.isolate(&[RECEIVER]);
    change_leader(&mut world);
    assert!(world.compact(SECOND));
    assert_eq!(bounds(&world, SECOND).0, id.index.0);
    world.run_for(3_100 * MS);
    commit(&mut world, SECOND);
    assert!(world.compact(SECOND));
    assert!(bounds(&world, SECOND).0 > id.index.0, "the entries are kept for silent members");
}

/// Found by a review: the search ended before a reply could arrive.
#[test]
fn a_source_is_found_where_round_trips_exceed_the_election_timeout() {
    let (mut world, _) = half_transferred(3);
    // Without a rate limit, the part of the receiver is not worth a long search.
    world
        .step(SECOND, |protocol, _| protocol.cx_mut().config.raft.snapshot_bytes_per_second = None);
    world.request_transfer(FIRST, SECOND);
    for node in [FIRST, RECEIVER] {
        world.nodes[node].send_delay_us = 400 * MS;
    }
    world.run_until(2_000 * MS, "another leader", |world| world.leader() == Some(SECOND));
    wait_for_source(&mut world);
}

/// As in a rolling restart.
#[test]
fn a_voter_keeps_the_entries_across_a_restart() {
    let (mut world, id) = half_transferred(3);
    world.restart(SECOND);
    assert_eq!(bounds(&world, SECOND).0, id.index.0);
}

/// The leader has the other voters in contact, but two of them cannot acknowledge entries.
#[test]
fn voters_that_receive_a_snapshot_do_not_count_for_a_commit() {
    let (mut world, _) = half_transferred(5);
    change_leader(&mut world);
    let (mut leader, now) = (world.protocol(SECOND).clone(), world.clock(SECOND));
    let followers = leader.raft_mut().leader_state_mut().expect("a leader").test_progress_mut();
    followers.remove(&world.nodes[FIRST].node_id);
    assert!(leader.raft().can_commit(now));
    let followers = leader.raft_mut().leader_state_mut().expect("a leader").test_progress_mut();
    followers.insert(world.nodes[3].node_id, world.progress(SECOND, RECEIVER).clone());
    assert!(!leader.raft().can_commit(now));
}

/// The next snapshot of the source does not end the transfer.
#[test]
fn the_source_keeps_the_snapshot_in_transit() {
    let (mut world, id) = half_transferred(5);
    change_leader(&mut world);
    world.start(FIRST);
    wait_for_source(&mut world);
    assert!(world.protocol(FIRST).is_sending_latest_snapshot());
    commit(&mut world, SECOND);
    assert!(world.compact(FIRST));
    world.run_until(8_000 * MS, "the snapshot", World::is_settled);
    assert!(chunks(&world).iter().all(|chunk| chunk.id == id));
    world.run_for(3_100 * MS);
    let now = world.clock(FIRST);
    let mut first = world.protocol(FIRST).clone();
    assert!(!first.mark_in_transit(id, now), "the snapshot is never released");
}

#[test]
fn an_unreadable_snapshot_is_no_longer_in_transit() {
    let (world, id) = half_transferred(3);
    let (mut first, now) = (world.protocol(FIRST).clone(), world.clock(FIRST));
    assert!(first.mark_in_transit(id, now));
    assert!(first.on_unreadable_snapshot(id));
    assert!(!first.mark_in_transit(id, now));
}

#[test]
fn only_the_current_leader_gets_a_chunk() {
    let (mut world, id) = half_transferred(5);
    change_leader(&mut world);
    world.start(FIRST);
    wait_for_source(&mut world);
    let (current, follower) = (world.protocol(SECOND).raft().term(), world.nodes[RECEIVER].node_id);
    for (from, term, replies) in [
        (SECOND, current, 1),
        (SECOND, Term(current.0 - 1), 0),
        (SECOND, current.next(), 0),
        (3, current, 0),
    ] {
        world.events.clear();
        let request = FetchChunk { term, seq: 1, follower, id, offset: 0, length: 1 };
        assert_eq!(world.forge(from, FIRST, Message::FetchChunk(request)), Ok(()));
        assert_eq!(world.take_messages(|_| true).len(), replies, "node {from} in term {term}");
        assert_eq!(world.protocol(FIRST).raft().term(), current);
    }
}

/// The leader waits as long as it would take to send the first half again. It waits less if it
/// needs the receiver for a majority.
#[test]
fn the_leader_sends_its_own_snapshot_if_the_source_stays_down() {
    for (voters, expected_ms) in [(5, 5_000..6_500), (3, 1_900..2_100)] {
        let (mut world, id) = half_transferred(voters);
        change_leader(&mut world);
        let waited_ms = wait_for_own_snapshot(&mut world, id);
        assert!(expected_ms.contains(&waited_ms), "{voters} voters: {waited_ms} ms");
    }
}

#[test]
fn the_leader_does_not_wait_if_no_member_has_the_snapshot() {
    let (mut world, id) = half_transferred(5);
    assert!(world.compact(FIRST));
    change_leader(&mut world);
    world.start(FIRST);
    let waited_ms = wait_for_own_snapshot(&mut world, id);
    assert!(waited_ms < 500, "{waited_ms} ms");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn the_leader_sends_its_own_snapshot_if_the_source_fails() {
    for is_unreadable in [true, false] {
        let (mut world, id) = half_transferred(5);
        change_leader(&mut world);
        world.start(FIRST);
        wait_for_source(&mut world);
        match is_unreadable {
            true => drop(world.step(FIRST, |first, _| first.on_unreadable_snapshot(id))),
            false => world.crash(FIRST),
        }
        let waited_ms = wait_for_own_snapshot(&mut world, id);
        assert_eq!(waited_ms < 1_100, is_unreadable, "{waited_ms} ms");
    }
}

/// Seed 72014234: the leader kept requesting chunks from a node id that had been replaced.
#[test]
fn the_leader_does_not_wait_for_a_source_that_has_left_the_cluster() {
    let (mut world, id) = half_transferred(5);
    change_leader(&mut world);
    world.start(FIRST);
    wait_for_source(&mut world);
    world.crash(FIRST);
    world.remove(SECOND, FIRST);
    let waited_ms = wait_for_own_snapshot(&mut world, id);
    assert!(waited_ms < 1_100, "{waited_ms} ms");
}

/// The source answers the search, but its chunks never arrive.
#[test]
fn a_transfer_without_progress_is_given_up_after_three_attempts() {
    let (mut world, id) = half_transferred(5);
    change_leader(&mut world);
    world.start(FIRST);
    let is_fetched = |flight: &Flight| match &flight.envelope.message {
        Message::FetchChunkReply(reply) => reply.chunk.data.length() > 1,
        _ => false,
    };
    for (seconds, is_given_up) in [(12, false), (5, true)] {
        for _ in 0..seconds * 1_000 {
            world.run_for(MS);
            world.take_messages(is_fetched);
        }
        assert_eq!(chunks(&world).iter().any(|chunk| chunk.id != id), is_given_up);
    }
}

/// The leader's log must contain the last entry of the snapshot, and the missing part must be
/// shorter than the leader's own snapshot.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn an_unsuitable_snapshot_is_not_fetched() {
    for (index, term, size_factor) in [(-1, 0, 1), (0, 1, 1), (100, 0, 1), (0, 0, 10)] {
        let (mut world, id) = half_transferred(5);
        world.crash(RECEIVER);
        change_leader(&mut world);
        world.start(RECEIVER);
        let is_probe =
            |flight: &Flight| flight.to == RECEIVER && flight.envelope.message.append().is_some();
        world.run_until(1_000 * MS, "a probe", |world| world.events.values().any(is_probe));
        let index = Index(id.index.0.saturating_add_signed(index));
        let length = id.length * size_factor;
        let forged = SnapshotMeta { index, term: Term(id.term.0 + term), length, ..id };
        let term = world.protocol(SECOND).raft().term();
        let reply = InstallSnapshotReply { term, seq: 0, id: forged, received: id.length / 2 };
        world
            .forge(RECEIVER, SECOND, RaftMessage::InstallSnapshotReply(reply))
            .expect("it is valid");
        let waited_ms = wait_for_own_snapshot(&mut world, id);
        assert!(waited_ms < 50, "{waited_ms} ms");
    }
}

/// Pitfall invalid-datagram: both messages are checked, and only the chunks of the source are
/// passed on.
#[test]
fn invalid_requests_and_replies_are_dropped() {
    let (mut world, id) = half_transferred(5);
    change_leader(&mut world);
    world.start(FIRST);
    wait_for_source(&mut world);
    let (term, follower) = (world.protocol(SECOND).raft().term(), world.nodes[RECEIVER].node_id);
    for (offset, length) in [(0, 0), (0, 100_000), (id.length, 1), (u64::MAX, 2)] {
        let request =
            Message::FetchChunk(FetchChunk { term, seq: 1, follower, id, offset, length });
        assert_eq!(world.forge(SECOND, FIRST, request), Err(StepError::Malformed.into()));
    }
    let forged = Bytes::from_static(b"forged");
    for (from, seq, offset, result) in [
        (FIRST, 1, id.length - 1, Err(StepError::Malformed.into())),
        (FIRST, u64::MAX, 0, Err(StepError::Malformed.into())),
        (RECEIVER, 1, 0, Err(StepError::Malformed.into())),
        (3, 1, 0, Ok(())),
    ] {
        let chunk = InstallSnapshot { term, seq, id, offset, data: forged.clone().into() };
        let reply = Message::FetchChunkReply(FetchChunkReply { follower, chunk });
        assert_eq!(world.forge(from, SECOND, reply), result);
    }
    // A reply to the previous leader, a late reply to the search, and a chunk that is too long.
    let long = Bytes::from(vec![0; 100_000]);
    for (term, seq, data) in [(Term(term.0 - 1), 1, &forged), (term, 0, &forged), (term, 1, &long)]
    {
        let chunk = InstallSnapshot { term, seq, id, offset: 0, data: data.clone().into() };
        let reply = Message::FetchChunkReply(FetchChunkReply { follower, chunk });
        assert_eq!(world.forge(FIRST, SECOND, reply).is_err(), *data == long);
    }
    let reply = InstallSnapshotReply { term, seq: 1, id, received: id.length + 1 };
    let result = world.forge(RECEIVER, SECOND, RaftMessage::InstallSnapshotReply(reply));
    assert_eq!(result, Err(StepError::Malformed.into()));
    world.run_until(8_000 * MS, "the snapshot", World::is_settled);
    assert!(chunks(&world).iter().all(|chunk| chunk.data.in_memory() != Some(&forged)));
}

/// The receiver reports a snapshot that ends at the first entry of the new term.
#[test]
fn a_snapshot_of_uncommitted_entries_is_not_fetched() {
    let (mut world, id) = half_transferred(3);
    world.isolate(&[FIRST]);
    world.events.clear();
    world.forget_leader_contact();
    world.expire_election_timer(SECOND);
    world.run_until(20 * MS, "another leader", |world| world.protocol(SECOND).raft().leads());
    let (term, follower) = (world.protocol(SECOND).raft().term(), world.nodes[RECEIVER].node_id);
    let id = SnapshotMeta { index: world.protocol(SECOND).raft().log().last_index(), term, ..id };
    let incoming = Some(SnapshotReceiver::resumed(id, id.length / 2));
    world.step(RECEIVER, |protocol, _| protocol.raft_mut().snapshots_mut().incoming = incoming);
    world.sent = Some(Vec::new());
    world.run_for(200 * MS);
    let chunk = InstallSnapshot { term, seq: 0, id, offset: 0, data: vec![0].into() };
    let reply = Message::FetchChunkReply(FetchChunkReply { follower, chunk });
    world.forge(FIRST, SECOND, reply).expect("it is valid");
    assert!(matches!(source(&world), Some(SnapshotSource::Pending)));
    assert!(!has_searched(&world));
}

#[test]
fn a_leader_that_is_elected_again_continues_without_a_search() {
    let (mut world, id) = half_transferred(3);
    assert!(world.protocol(FIRST).is_sending_latest_snapshot());
    world.propose(FIRST, "only the first leader has this entry");
    world.events.clear();
    world.restart(FIRST);
    world.sent = Some(Vec::new());
    world.forget_leader_contact();
    world.expire_election_timer(FIRST);
    world.run_until(8_000 * MS, "the snapshot", World::is_settled);
    assert_eq!((world.leader(), bounds(&world, RECEIVER).0), (Some(FIRST), id.index.0));
    assert!(!has_searched(&world));
}

/// Otherwise the leader might later wait for a snapshot that no member has any more.
#[test]
fn the_report_of_a_follower_that_needs_no_snapshot_is_forgotten() {
    let mut world = World::with_leader(Plan::voters(3), &[&[1], &[1], &[1]], 1, FIRST);
    let from = world.nodes[RECEIVER].node_id;
    let partial = PartialSnapshot { id: SnapshotMeta::default(), received: 1 };
    world.step(FIRST, |leader, _| {
        leader.partial_snapshot_of(from).add(partial);
    });
    world.run_for(100 * MS);
    assert_eq!(world.protocol(FIRST).clone().partial_snapshot_of(from).take(), None);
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

#[test]
fn voters_keep_entries_for_a_large_transfer_although_the_latest_snapshot_is_small() {
    let (mut world, _) = half_transferred(3);
    for leader in [FIRST, SECOND] {
        if leader == SECOND {
            change_leader(&mut world);
        }
        world.step(leader, |it, _| it.raft_mut().snapshots.last_complete = SnapshotMeta::default());
        assert!(world.protocol(leader).has_large_snapshot(), "node {leader}");
    }
}
