//! Disks that are slow or hang.

use super::world::{MS, Plan, World};
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::wire::message::{Envelope, Message};
use crate::cluster::wire::outbox::Ready;
use crate::raft::environment::SendWindow;
use crate::raft::message::{Heartbeat, RaftMessage};
use crate::types::ids::{Index, Time, WriteNumber};
use crate::types::role::Role;

/// A fast disk hangs if a write takes longer than this: five of the longest election timeouts.
const DISK_STALL_TIMEOUT_US: u64 = 5 * 300 * MS;

fn has_asked_for_votes(world: &World, node_index: usize) -> bool {
    world.sent.iter().flatten().any(|flight| flight.from == node_index && flight.asks_for_vote())
}

/// Pitfall hanging-disk: the leader's disk hangs, but its heartbeats continue. The leader steps
/// down after a bounded time and starts no election until its disk works again. Another node
/// becomes the leader.
#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let before = world.protocol(leader).raft().term();
    world.nodes[leader].holds_writes = true;
    world.propose(leader, "x");
    world.run_for(DISK_STALL_TIMEOUT_US - 20 * MS);
    assert_eq!(world.leaders(), [leader], "stepped down too early");
    world.run_for(20 * MS + 60 * MS);
    assert_ne!(world.role(leader), Some(Role::Leader));
    world.run_for(600 * MS);
    let next = world.leader().expect("another leads");
    assert!(next != leader && world.protocol(next).raft().term() > before);
    world.crash(next);
    for _ in 0..50 {
        world.run_for(50 * MS);
        assert_eq!(world.role(leader), Some(Role::Follower), "it could not vote for itself");
    }
    world.start(next);
    world.run_for(1_000 * MS);
    let next = world.leader().expect("another leads once more");
    assert_ne!(next, leader);
    assert!(world.propose(next, "y"));
    world.run_for(50 * MS);
    assert_eq!(world.history.times_committed(b"x"), 1);
    assert_eq!(world.history.times_committed(b"y"), 1);
    world.nodes[leader].holds_writes = false;
    world.run_until(1_000 * MS, "a settled cluster", World::is_settled);
    assert_eq!(world.leaders(), [next]);
}

/// Pitfall hanging-disk: if its disk hangs, a node without a leader starts no election until the
/// write is complete.
#[test]
fn a_node_whose_disk_hangs_starts_its_election_later() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let other = (leader + 1) % 3;
    world.nodes[other].holds_writes = true;
    world.propose(leader, "x");
    world.run_for(DISK_STALL_TIMEOUT_US + 100 * MS);
    assert_eq!(world.leaders(), [leader], "the disk of a follower deposed the leader");
    world.crash(leader);
    world.sent = Some(Vec::new());
    world.run_for(150 * MS);
    world.isolate(&[other]);
    world.run_for(2_000 * MS);
    assert!(!has_asked_for_votes(&world, other));
    assert_eq!(world.leaders(), [] as [usize; 0]);
    world.nodes[other].holds_writes = false;
    world.run_for(400 * MS);
    assert!(has_asked_for_votes(&world, other));
}

/// A single node becomes the leader again when its write is complete.
#[test]
fn a_single_node_waits_for_its_disk() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1));
    world.nodes[0].holds_writes = true;
    world.propose(0, "x");
    world.run_for(DISK_STALL_TIMEOUT_US + 100 * MS);
    assert_eq!(world.role(0), Some(Role::Follower));
    world.nodes[0].holds_writes = false;
    world.run_until(1_000 * MS, "the node to become the leader again", World::is_settled);
    assert_eq!(world.history.times_committed(b"x"), 1);
}

/// A leader that is suspended during a write stays the leader, because its disk had no time to
/// complete the write.
#[test]
fn a_suspension_during_a_write_is_not_a_hanging_disk() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1));
    world.nodes[0].holds_writes = true;
    world.propose(0, "x");
    world.nodes[0].clock_offset += 60_000 * MS;
    world.run_for(DISK_STALL_TIMEOUT_US - 100 * MS);
    assert_eq!((world.role(0), world.warnings(0)), (Some(Role::Leader), Vec::new()));
    world.run_for(200 * MS);
    assert_eq!((world.role(0), world.warnings(0).len()), (Some(Role::Follower), 1));
}

/// Found by a review: a disk hangs after ten seconds at the latest, but only a suspension of more
/// than an election timeout was detected. The sleep between two heartbeats is no suspension.
#[test]
fn a_suspension_shorter_than_the_election_timeout_is_not_a_hanging_disk() {
    let mut world = World::new(Plan::voters(1));
    world.nodes[0].heartbeat_us = Some(2_000 * MS);
    world.nodes[0].election_timeout_us = Some((20_000 * MS, 30_000 * MS));
    world.start(0);
    world.run_until(1_000 * MS, "a leader", World::is_settled);
    world.nodes[0].holds_writes = true;
    world.propose(0, "x");
    world.nodes[0].clock_offset += 11_000 * MS;
    world.run_for(9_900 * MS);
    assert_eq!((world.role(0), world.warnings(0)), (Some(Role::Leader), Vec::new()));
    world.run_for(2_200 * MS);
    assert_eq!((world.role(0), world.warnings(0).len()), (Some(Role::Follower), 1));
}

/// A slow disk that completes one write after the other does not count as hanging.
#[test]
fn a_slow_disk_does_not_hang() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let term = world.protocol(leader).raft().term();
    world.write_us = (100 * MS, 300 * MS);
    for number in 0..50 {
        world.propose(leader, &format!("{number}"));
        world.run_for(100 * MS);
    }
    world.run_until(2_000 * MS, "the last write", World::is_settled);
    assert_eq!((world.leaders(), world.protocol(leader).raft().term()), (vec![leader], term));
    assert_eq!(world.protocol(leader).raft().log().last_index(), Index(52));
}

/// No other voter would be a better leader, and each new leader would step down again.
#[test]
fn commands_are_committed_if_all_disks_are_very_slow() {
    for (voters, seed) in [(1, 1), (3, 1), (3, 2), (3, 3), (5, 1)] {
        let (mut world, _) = World::bootstrapped(Plan::voters(voters).seed(seed));
        world.write_us = (2_000 * MS, 2_000 * MS);
        world.propose(world.leaders()[0], "first");
        world.run_for(30_000 * MS);
        let leader = world.leader().expect("a leader");
        let term = world.protocol(leader).raft().term();
        assert!(world.propose(leader, "x"));
        world.run_for(2_100 * MS);
        assert_eq!(world.history.times_committed(b"x"), 1, "{voters} voters, seed {seed}");
        assert_eq!((world.leaders(), world.protocol(leader).raft().term()), (vec![leader], term));
    }
}

/// Proposes a command whose write takes `write_us` on all nodes, and waits for this write. Returns
/// whether the leader has kept its role.
fn leads_after_write(world: &mut World, leader: usize, command: &str, write_us: u64) -> bool {
    let term = world.protocol(leader).raft().term();
    world.write_us = (write_us, write_us);
    assert!(world.propose(leader, command));
    world.run_for(write_us + 10 * MS);
    world.leaders() == [leader] && world.protocol(leader).raft().term() == term
}

/// A write needs seven syncs if it starts a segment, and can wait for three syncs of a trim.
#[test]
fn a_write_that_needs_many_syncs_does_not_depose_the_leader() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    assert!(leads_after_write(&mut world, leader, "one sync", 190 * MS));
    assert!(leads_after_write(&mut world, leader, "twelve syncs", 12 * 190 * MS));
}

/// Lets the disk of a node complete several syncs, but no write.
fn sync_slowly(world: &mut World, node_index: usize, syncs: u64, sync_us: u64) {
    for count in 1..=syncs {
        world.run_for(sync_us);
        world.step(node_index, |protocol, now| protocol.set_log_syncs(count, now));
    }
}

/// The write takes longer than the longest timeout. The disk is stalled only when a sync hangs.
#[test]
fn each_sync_of_a_long_write_restarts_the_timeout() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    assert!(leads_after_write(&mut world, leader, "slow", 1_000 * MS));
    world.nodes[leader].holds_writes = true;
    assert!(world.propose(leader, "starts a segment"));
    sync_slowly(&mut world, leader, 7, 2_000 * MS);
    world.run_for(9_900 * MS);
    assert_eq!((world.leaders(), world.warnings(leader)), (vec![leader], Vec::new()));
    world.run_for(200 * MS);
    assert_ne!(world.role(leader), Some(Role::Leader));
}

/// The event loop reports the number of syncs in each iteration.
#[test]
fn an_unchanged_number_of_syncs_does_not_restart_the_timeout() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(1));
    world.nodes[leader].holds_writes = true;
    assert!(world.propose(leader, "hangs"));
    for _ in 0..3 {
        world.step(leader, |protocol, now| protocol.set_log_syncs(1, now));
        world.run_for(DISK_STALL_TIMEOUT_US / 2);
    }
    assert_eq!(world.role(leader), Some(Role::Follower));
}

/// Otherwise the node would warn once for each sync, and start elections in between.
#[test]
fn a_sync_does_not_end_a_stall() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(1));
    world.nodes[leader].holds_writes = true;
    assert!(world.propose(leader, "starts a segment"));
    sync_slowly(&mut world, leader, 7, 2_000 * MS);
    assert_eq!((world.role(leader), world.warnings(leader).len()), (Some(Role::Follower), 1));
}

/// The disk writes 5 MB/s. The second write arrives while the disk is busy with a short one.
#[test]
fn a_large_write_does_not_depose_the_leader() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(1));
    let large = "x".repeat(10_000_000);
    assert!(leads_after_write(&mut world, leader, &large, 2_000 * MS));
    assert!(leads_after_write(&mut world, leader, "short", MS));
    assert!(world.propose(leader, "busy"));
    assert!(leads_after_write(&mut world, leader, &large, 2_000 * MS));
}

/// Neither earlier slow writes nor the entries that queue up behind the write delay the detection.
#[test]
fn a_fast_disk_that_hangs_under_load_is_detected_in_the_usual_time() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(1));
    assert!(leads_after_write(&mut world, leader, "slow", 1_000 * MS));
    assert!(leads_after_write(&mut world, leader, "fast", MS));
    world.nodes[leader].holds_writes = true;
    assert!(world.propose(leader, "hangs"));
    world.run_for(MS);
    assert!(world.propose(leader, &"x".repeat(10_000_000)));
    world.run_for(DISK_STALL_TIMEOUT_US + 100 * MS);
    assert_eq!(world.role(leader), Some(Role::Follower));
}

#[test]
fn a_slow_disk_that_hangs_is_detected_after_ten_seconds() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    assert!(leads_after_write(&mut world, leader, "slow", 1_000 * MS));
    world.nodes[leader].holds_writes = true;
    assert!(world.propose(leader, "hangs"));
    world.run_for(9_900 * MS);
    assert_eq!(world.leaders(), [leader]);
    world.run_for(200 * MS);
    assert_ne!(world.role(leader), Some(Role::Leader));
}

/// Creates two voters with this send window and these syncs, and proposes `windows` times the size
/// of the window. Returns the follower.
fn fill_windows(window: usize, sync_ms: u64, windows: usize) -> (World, usize) {
    let (mut world, leader) = World::bootstrapped(Plan::voters(2));
    let follower = world.nodes[1 - leader].node_id;
    world.write_us = (sync_ms * MS, sync_ms * MS);
    let command = "x".repeat(window / 16);
    world.step(leader, |protocol, _| {
        protocol.raft_mut().environment_mut().send_windows =
            vec![(follower, SendWindow { room: window, is_idle: true })];
    });
    for _ in 0..windows * 16 {
        assert!(world.propose(leader, &command));
    }
    (world, 1 - leader)
}

/// Durable acknowledgements and replies to heartbeats make room in the send window.
/// `docs/limits.md` states this limit.
#[test]
fn a_follower_receives_one_send_window_per_sync_or_heartbeat() {
    for (window, sync_ms) in [(256 << 10, 300), (1 << 20, 50), (1 << 20, 10)] {
        let (mut world, _) = fill_windows(window, sync_ms, 10);
        let took_ms = world.run_until(5_000 * MS, "ten windows", World::has_committed_all) / MS;
        // Each sync also costs a round trip of 2 ms. There is a heartbeat every 30 ms.
        let max_ms = 9 * (sync_ms + 2).min(30) + sync_ms + 2;
        assert!(took_ms <= max_ms, "{took_ms} ms with syncs of {sync_ms} ms");
    }
}

/// The leader neither fills the memory of the follower, nor sends the same entries again.
#[test]
fn at_most_8_mib_wait_for_the_disk_of_a_follower() {
    let (mut world, follower) = fill_windows(1 << 20, 1_000, 12);
    world.nodes[follower].holds_writes = true;
    world.run_for(300 * MS);
    world.sent = Some(Vec::new());
    world.run_for(700 * MS);
    let protocol = world.protocol(follower);
    assert_eq!(protocol.raft().log().last_index().0 - protocol.raft().writes().durable().0, 8 * 16);
    let mut sent = world.sent.iter().flatten().filter_map(|it| it.envelope.message.raft());
    assert!(!sent.any(|message| matches!(message, RaftMessage::AppendEntries(_))));
}

/// The append does not time out, because each reply to a heartbeat shows that it has arrived.
#[test]
fn a_heartbeat_replaces_the_lost_acknowledgement_of_a_slow_disk() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(2));
    let follower = 1 - leader;
    world.nodes[follower].holds_writes = true;
    assert!(world.propose(leader, &"x".repeat(10_000)));
    world.run_for(3_000 * MS);
    assert!(world.complete(follower));
    assert!(!world.take_messages(|flight| flight.from == follower).is_empty());
    world.run_until(40 * MS, "the commit", World::has_committed_all);
}

/// A follower receives heartbeats, so none of its other deadlines expires. It must still warn once
/// that its disk hangs, and report when the disk has finished. This test calls `tick` only if a
/// deadline had expired before the heartbeat.
#[test]
fn a_follower_reports_that_its_disk_hangs() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let follower = (leader + 1) % 3;
    world.nodes[follower].holds_writes = true;
    world.propose(leader, "one");
    world.run_for(10 * MS);
    let (from, cluster) =
        (world.protocol(leader).raft().me(), world.protocol(leader).raft().hard_state().cluster);
    let mut protocol = world.nodes[follower].protocol.take().expect("it runs");
    let mut ready = Ready::default();
    let mut warnings: Vec<(Time, String)> = Vec::new();
    let mut now = world.clock(follower);
    let hangs_at = now.plus(DISK_STALL_TIMEOUT_US);
    for seq in 1_000..1_100 {
        let due = protocol.deadline();
        now = now.plus(30 * MS);
        let beat = Heartbeat { term: protocol.raft().term(), seq, ..Default::default() };
        let (to, message) = (protocol.raft().me(), Message::Raft(RaftMessage::Heartbeat(beat)));
        let cluster = cluster.expect("it belongs to a cluster");
        protocol.receive(Envelope { cluster, from, to, message }, now).expect("it is taken");
        if now >= due {
            protocol.tick(now);
        }
        protocol.flush(now, &mut ready);
        warnings.extend(new_warnings(&ready).map(|text| (now, text)));
    }
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].1.contains("its disk has not completed"), "{warnings:?}");
    // The write began up to 10 ms earlier, and the next heartbeat triggers the warning.
    assert!(warnings[0].0 <= hangs_at.plus(30 * MS), "{warnings:?}, for {hangs_at:?}");
    // This is the last write, which also completes all earlier ones.
    protocol.written(WriteNumber(2), now);
    protocol.flush(now, &mut ready);
    assert!(new_warnings(&ready).any(|text| text.contains("its disk completes writes again")));
}

/// Returns the warnings in the output of a node.
fn new_warnings(ready: &Ready) -> impl Iterator<Item = String> {
    ready.trace.iter().filter_map(|record| match &record.event {
        TraceEvent::Warning(text) => Some(text.clone()),
        _ => None,
    })
}
