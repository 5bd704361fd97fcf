//! State of a leader: repeated operations, and the size of the entries that are not applied yet.

use bytes::Bytes;

use super::world::{MS, Plan, World};
use crate::cluster::BacklogLimit;
use crate::cluster::Cluster;
use crate::cluster::wire::message::Propose;
use crate::types::ids::Index;
use crate::types::log_entry::Payload;

fn propose_again(world: &mut World, node_index: usize, operations: &[&'static str]) {
    let operations = operations.iter().map(|operation| Bytes::from_static(operation.as_bytes()));
    let propose = Propose { retry: true, operations: operations.collect() };
    let taken = world.step(node_index, |protocol, _| protocol.propose_all(propose));
    assert_eq!(taken, Some(true));
}

fn operations(protocol: &Cluster) -> Vec<String> {
    protocol
        .raft()
        .log()
        .from(Index(1))
        .filter_map(|(_, entry)| match &entry.payload {
            Payload::Client(operation) => Some(String::from_utf8_lossy(operation).into_owned()),
            _ => None,
        })
        .collect()
}

/// An operation that is repeated while it is in the log but not committed is ignored. New
/// operations in the same request are appended.
#[test]
fn a_repeated_uncommitted_operation_is_ignored() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    world.isolate(&[leader]);
    assert!(world.propose(leader, "one"));
    propose_again(&mut world, leader, &["one", "two", "one"]);
    assert!(world.propose(leader, "three"));
    propose_again(&mut world, leader, &["two", "three", "four", "four"]);
    assert_eq!(operations(world.protocol(leader)), ["one", "two", "three", "four"]);
}

/// Node b has acknowledged the operation, but two of five voters cannot commit it.
#[test]
fn an_uncommitted_operation_is_ignored_although_its_sender_has_it() {
    let mut world = World::with_leader(Plan::voters(5), &[&[][..]; 5], 1, 0);
    world.isolate(&[0, 1]);
    for _ in 0..2 {
        propose_again(&mut world, 1, &["one"]);
        world.run_for(10 * MS);
    }
    assert_eq!(operations(world.protocol(0)), ["one"]);
}

/// A node that has a committed operation in its log repeats it only if the client's session has
/// refused it. So the leader appends it again.
#[test]
fn a_repeated_committed_operation_is_appended_again() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    propose_again(&mut world, leader, &["one"]);
    propose_again(&mut world, leader, &["one"]);
    assert_eq!(operations(world.protocol(leader)), ["one"]);
    let end = world.protocol(leader).raft().log().last_index();
    world.run_until(1_000 * MS, "the commit", |world| {
        world.protocol(leader).raft().commit_index() == end
    });
    propose_again(&mut world, leader, &["one"]);
    assert_eq!(operations(world.protocol(leader)), ["one", "one"]);
}

/// If a client's session has refused a command, the client's node sends it again. The leader must
/// append it again, although later commands are not committed yet.
#[test]
fn a_committed_operation_can_be_repeated_before_later_ones_are_committed() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    propose_again(&mut world, leader, &["one"]);
    let one = world.protocol(leader).raft().log().last_index();
    world.run_for(MS / 2);
    propose_again(&mut world, leader, &["two"]);
    propose_again(&mut world, leader, &["two"]);
    world.run_until(1_000 * MS, "the commit", |world| {
        world.protocol(leader).raft().commit_index() == one
    });
    propose_again(&mut world, leader, &["one", "two"]);
    assert_eq!(operations(world.protocol(leader)), ["one", "two", "one"]);
}

/// A follower that lags behind does not find its commands in its own log, so it repeats them. The
/// leader must not append them again, although they are committed.
#[test]
fn repeated_operations_of_a_lagging_follower_are_ignored() {
    let unapplied = BacklogLimit { entries: 20, bytes: 1_000_000 };
    let plan = Plan { unapplied, ..Plan::voters(3) };
    let mut world = World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0);
    world.nodes[2].hangs_in_apply = true;
    while !world.protocol(2).raft().test_refuses_entries() {
        assert!(world.propose(0, "other"));
        world.run_for(MS);
    }
    for _ in 0..3 {
        // A follower that is up to date also repeats a command.
        propose_again(&mut world, 1, &["prompt"]);
        propose_again(&mut world, 2, &["late"]);
        world.run_for(100 * MS);
    }
    assert_eq!(world.history.times_committed(b"late"), 1);

    // The follower has the entry now. If its session has refused the operation, it sends it again.
    world.nodes[2].hangs_in_apply = false;
    world.run_until(2_000 * MS, "c to catch up", World::is_settled);
    propose_again(&mut world, 2, &["late"]);
    world.run_for(100 * MS);
    assert_eq!(world.history.times_committed(b"late"), 2);
}

/// Pitfall unbounded-log: the size of the log is limited if there is no quorum. A new leader also
/// counts the uncommitted entries of earlier leaders.
#[test]
fn a_new_leader_counts_uncommitted_entries_of_earlier_leaders() {
    let uncommitted = |protocol: &Cluster| protocol.raft().unapplied_bytes();
    let mut world = World::with_logs(Plan::voters(3), &[&[1, 1, 1, 1], &[1, 1, 1, 1], &[1]], 1);
    world.expire_election_timer(0);
    world.run_until(2_000 * MS, "a leader", |world| {
        world.role(0).is_some() && world.protocol(0).raft().leads()
    });
    let (protocol, held) = (world.protocol(0), uncommitted(world.protocol(0)));
    let tail: usize = protocol
        .raft()
        .log()
        .from(protocol.raft().commit_index().next())
        .map(|(_, entry)| entry.size_bytes())
        .sum();
    assert!(protocol.raft().commit_index() == Index(0) && tail > 0, "nothing is committed yet");
    assert_eq!(held, tail);
    world.run_until(2_000 * MS, "all committed", World::is_settled);
    assert_eq!(uncommitted(world.protocol(0)), 0, "committed entries are still counted");
}

/// Pitfall unbounded-log: a leader whose disk is slower than those of its followers commits without
/// its own copy. It still limits the entries that wait for its disk.
#[test]
fn entries_that_wait_for_the_leaders_disk_are_counted() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let waiting = |world: &World| world.protocol(leader).raft().unapplied_bytes();
    assert_eq!(waiting(&world), 0);
    world.nodes[leader].holds_writes = true;
    for number in 0..50 {
        assert!(world.propose(leader, &format!("operation {number}")));
    }
    let end = world.protocol(leader).raft().log().last_index();
    world.run_until(1_000 * MS, "the commit", |world| {
        world.protocol(leader).raft().commit_index() == end
    });
    assert!(waiting(&world) >= 50 * 11, "{} bytes are not on the disk", waiting(&world));
    while world.complete(leader) {}
    assert_eq!(waiting(&world), 0);
}
