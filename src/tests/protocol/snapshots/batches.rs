//! Several messages in one step: the engine passes all messages that have arrived to the protocol
//! before it processes any output.

use super::super::world::{MS, Plan};
use super::{bounds, entries, left_behind, whole};
use crate::cluster::wire::message::Envelope;
use crate::cluster::wire::outbox::Ready;
use crate::raft::message::RaftMessage;
use crate::types::encoding::snapshot;
use crate::types::ids::{Index, Time};
use crate::types::membership::MemberRole;
use crate::types::role::Role;
use crate::types::testing::make;

/// Pitfall append-during-install: a snapshot is complete, but before it is installed, the next
/// leader sends the entries that it covers. These entries and the ones after them stay in the log.
#[test]
fn entries_that_arrive_before_the_installation_are_kept() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.propose(0, "y");
    world.propose(0, "z");
    world.run_for(5 * MS);
    let term = world.protocol(0).raft().term();
    let snapshot = world.protocol(0).raft().snapshots().latest().expect("a has one").clone();
    let chunk = world.envelope(0, 2, whole(term, 50, &snapshot));
    let append = entries(world.protocol(1), 4, 11, term.next());
    let append = world.envelope(1, 2, RaftMessage::AppendEntries(append));
    world.step(2, |protocol, now| {
        protocol.receive(chunk, now).expect("it is of the leader");
        protocol.receive(append, now).expect("it is of the next leader");
    });
    assert_eq!(bounds(&world, 2), (0, 11));
    let protocol = world.protocol(2);
    assert_eq!(protocol.raft().commit_index(), Index(9), "the snapshot covers committed entries");
    assert_eq!(protocol.raft().writes.durable(), Index(11));
}

/// The record of a write is taken from the log after `flush` has returned the write. An
/// installation would change the log, so the same `flush` returns no snapshot.
#[test]
fn a_snapshot_to_install_never_comes_with_a_write() {
    let world = left_behind(Plan::voters(3), 9);
    let snapshot = world.protocol(0).raft().snapshots().latest().expect("a has one").clone();
    let term = world.protocol(0).raft().term();
    let append = entries(world.protocol(1), 4, 4, term);
    let append = world.envelope(0, 2, RaftMessage::AppendEntries(append));
    let chunk = world.envelope(0, 2, whole(term, 50, &snapshot));
    let mut protocol = world.protocol(2).clone();
    let (now, mut ready) = (Time(world.now), Ready::default());
    protocol.receive(append, now).unwrap();
    protocol.receive(chunk, now).unwrap();
    protocol.flush(now, &mut ready);
    assert!(ready.write.is_some() && ready.assembled.is_none());
    protocol.flush(now, &mut ready);
    assert!(ready.write.is_none() && ready.assembled.is_some());
}

/// A candidate that installs a snapshot abandons its election, because it may not be a voter in the
/// configuration of the snapshot.
#[test]
fn a_candidate_that_installs_a_snapshot_abandons_its_election() {
    let world = left_behind(Plan::voters(3), 9);
    let known = world.protocol(0).raft().snapshots().latest().expect("a has one");
    let mut members = known.members.clone();
    members.members[2].role = MemberRole::Learner;
    let at = (known.id.index, known.id.term);
    let without_c = make(at, (Index(8), &members), &Default::default(), b"");
    let mut protocol = world.protocol(2).clone();
    let (now, mut ready) = (Time(world.now), Ready::default());
    protocol.flush(now, &mut ready);
    protocol.raft_mut().campaign(now);
    protocol.flush(now, &mut ready);
    assert_eq!(protocol.raft().role(), Role::PreCandidate);
    protocol.install(without_c, now).expect("it is newer");
    protocol.flush(now, &mut ready);
    assert_eq!(protocol.raft().role(), Role::Learner);
}

/// Two snapshots may become complete in one step. The log then starts after the one that was
/// installed last.
#[test]
fn two_snapshots_in_one_step() {
    let mut world = left_behind(Plan::voters(3), 9);
    let first = world.protocol(0).raft().snapshots().latest().expect("a has one").clone();
    world.propose(0, "y");
    world.run_for(5 * MS);
    assert!(world.compact(0));
    let second = world.protocol(0).raft().snapshots().latest().expect("and another").clone();
    let term = world.protocol(0).raft().term();
    let chunks: Vec<Envelope> = [(8, &first), (9, &second), (7, &first)]
        .map(|(seq, snapshot)| world.envelope(0, 2, whole(term, seq, snapshot)))
        .into();
    for order in [[0, 1, 2], [1, 0, 2], [1, 2, 0]] {
        let mut protocol = world.protocol(2).clone();
        let (now, mut ready) = (Time(world.now), Ready::default());
        for chunk_index in order {
            protocol.receive(chunks[chunk_index].clone(), now).unwrap();
        }
        let mut installed = Vec::new();
        for _ in 0..5 {
            protocol.flush(now, &mut ready);
            if let Some((id, data)) = ready.assembled.take() {
                installed.push(id.index);
                protocol.install(snapshot::open_bytes(id, data).unwrap(), now).unwrap();
            }
        }
        assert!(!installed.is_empty(), "{order:?}");
        assert_eq!(protocol.raft().log().base_index(), *installed.last().unwrap());
    }
    // The cluster continues normally.
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a snapshot", super::World::is_settled);
}
