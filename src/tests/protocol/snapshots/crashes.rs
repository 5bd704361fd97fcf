//! Snapshots on the disk of a node that crashes or restarts.
//! Pitfall: crash-during-snapshot.

use super::super::world::{MS, Plan, World};
use super::{bounds, entries, left_behind, whole};
use crate::cluster::Cluster;
use crate::cluster::wire::outbox::Ready;
use crate::raft::PersistedState;
use crate::raft::message::RaftMessage;
use crate::types::encoding::snapshot;
use crate::types::ids::{Index, Time};

/// Creates a cluster in which c has three incomplete writes: an entry, the snapshot, and the
/// entries after it.
fn three_writes() -> World {
    let mut world = left_behind(Plan::voters(3), 9);
    world.propose(0, "y");
    world.propose(0, "z");
    world.run_for(5 * MS);
    let term = world.protocol(0).raft().term();
    world.nodes[2].holds_writes = true;
    let snapshot = world.protocol(0).raft().snapshots().latest().expect("a has one").clone();
    let before = entries(world.protocol(1), 4, 4, term);
    let behind = entries(world.protocol(1), 10, 11, term);
    world.forge(0, 2, RaftMessage::AppendEntries(before)).unwrap();
    world.forge(0, 2, whole(term, 20, &snapshot)).unwrap();
    world.forge(0, 2, RaftMessage::AppendEntries(behind)).unwrap();
    assert_eq!(world.nodes[2].writes.len(), 3);
    assert_eq!(bounds(&world, 2), (9, 11));
    assert_eq!(world.protocol(2).raft().writes.durable(), Index(3));
    world
}

/// Pitfall crash-during-snapshot: a node crashes after each write of an installation. Its disk
/// contains the previous log, only the snapshot, or the snapshot and the entries after it. No
/// acknowledged entry is lost, and the node catches up, even if it was not notified of the
/// completed writes before the crash.
#[test]
fn a_crash_at_each_write_of_an_install() {
    for (reached, found) in [(0, (0, 3)), (1, (0, 4)), (2, (9, 9)), (3, (9, 11))] {
        check_crash(World::complete, reached, found);
        check_crash(|world, node| world.write_to_disk_only(node).is_some(), reached, found);
    }
}

fn check_crash(write: fn(&mut World, usize) -> bool, reached: usize, found: (u64, u64)) {
    let mut world = three_writes();
    assert!((0..reached).all(|_| write(&mut world, 2)));
    world.crash(2);
    world.nodes[2].holds_writes = false;
    world.start(2);
    assert_eq!(bounds(&world, 2), found, "after {reached} writes");
    assert_eq!(world.protocol(2).raft().commit_index(), Index(found.0));
    assert_eq!(world.protocol(2).raft().applicable(), Index(found.0));
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a settled cluster", World::is_settled);
    assert_eq!(world.protocol(2).raft().log().last_index(), Index(11));
}

/// A single write may contain a snapshot and the entries after it. They are also recovered
/// together.
#[test]
fn a_snapshot_and_later_entries_in_one_write() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.propose(0, "y");
    world.run_for(5 * MS);
    let term = world.protocol(0).raft().term();
    let snapshot = world.protocol(0).raft().snapshots().latest().expect("a has one").clone();
    let chunk = world.envelope(0, 2, whole(term, 50, &snapshot));
    let append = entries(world.protocol(1), 10, 10, term);
    let append = world.envelope(0, 2, RaftMessage::AppendEntries(append));
    let mut protocol = world.protocol(2).clone();
    let (now, mut ready) = (Time(world.now), Ready::default());
    protocol.receive(chunk, now).unwrap();
    protocol.flush(now, &mut ready);
    let (id, data) = ready.assembled.take().expect("it is whole");
    protocol.install(snapshot::open_bytes(id, data).unwrap(), now).unwrap();
    protocol.receive(append, now).unwrap();
    protocol.flush(now, &mut ready);
    let record = protocol.record(&ready.write.expect("a write"));
    assert!(record.install.is_some());
    assert_eq!((record.from, record.entries.len()), (Some(Index(10)), 1));
    let mut disk = world.disk_images[&world.nodes[2].node_id].clone();
    disk.write(&record);
    let PersistedState { log, snapshot, .. } = disk.saved(world.nodes[2].node_id);
    assert_eq!((log.base_index(), log.last_index()), (Index(9), Index(10)));
    assert_eq!(snapshot, protocol.raft().snapshots().latest().cloned());
}

/// A node that restarts recovers the members in its snapshot and the log entries after it.
#[test]
fn a_restart_finds_what_was_compacted() {
    let plan = Plan { tail_entries: 2, ..Plan::voters(3) };
    let mut world = World::with_leader(plan, &[&[1; 9], &[1; 9], &[1; 9]], 1, 0);
    for node_index in 0..3 {
        assert!(world.compact(node_index));
        assert!(!world.compact(node_index), "there is nothing new");
        assert_eq!(bounds(&world, node_index), (9, 11));
    }
    world.propose(0, "x");
    world.run_until(100 * MS, "a commit", World::is_settled);
    let members = world.protocol(1).members().cloned();
    for node_index in 0..3 {
        world.restart(node_index);
        let protocol = world.protocol(node_index);
        assert_eq!(
            (bounds(&world, node_index), protocol.raft().commit_index()),
            ((9, 12), Index(11))
        );
        assert_eq!(protocol.members().cloned(), members);
        assert_eq!(protocol.memberships().at(Index(11)).map(|(index, _)| index), Some(Index(1)));
    }
    world.run_until(2_000 * MS, "a settled cluster", World::is_settled);
}

/// A node takes a snapshot so slowly that it installs a newer one from the leader in the meantime.
/// Its own snapshot then changes nothing.
#[test]
fn a_snapshot_that_is_stored_too_late_changes_nothing() {
    let mut world = left_behind(Plan::voters(3), 9);
    let own = world.take_snapshot(2).expect("three entries");
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a snapshot", World::is_settled);
    world.save(2, own);
    assert_eq!(bounds(&world, 2), (9, 9));
    world.restart(2);
    world.run_until(1_000 * MS, "a settled cluster", World::is_settled);
    assert_eq!(bounds(&world, 2), (9, 9));
    let index =
        |protocol: &Cluster| protocol.raft().snapshots().latest().map(|snapshot| snapshot.id.index);
    assert_eq!(index(world.protocol(2)), Some(Index(9)));
}
