//! Snapshots (Raft §7): when a node installs them, and how it handles votes and appends that refer
//! to the entries that a snapshot covers.
//!
//! `transfers` tests the transfer, `crashes` the disk after a crash in the middle of an
//! installation, `batches` messages that arrive together with a snapshot, `follower_restarts`
//! followers that restart, `other_leaders` changes of the leader during a transfer, and
//! `invalid_messages` invalid messages.

mod batches;
mod crashes;
mod follower_restarts;
mod invalid_messages;
mod other_leaders;
mod transfers;

use super::world::{Flight, MS, Plan, World};
use crate::cluster::Cluster;
use crate::cluster::Failure;
use crate::cluster::wire::message::Message;
use crate::cluster::wire::outbox::Ready;
use crate::raft::StepError;
use crate::raft::message::{
    AppendEntries, AppendOutcome, InstallSnapshot, PreVote, RaftMessage, RequestVote,
    RequestVoteReply,
};
use crate::raft::snapshot_transfer::SnapshotReceiver;
use crate::types::ids::{Index, Term};
use crate::types::log_entry::LogEntry;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

/// Creates a cluster of three nodes with leader a. Node c has been isolated since entry 3. Nodes a
/// and b have the entries up to `last`, and a has compacted its log.
fn left_behind(plan: Plan, last: u64) -> World {
    let mut world = World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0);
    world.isolate(&[2]);
    // The leader keeps its log for a silent member for three seconds.
    world.run_for(3_100 * MS);
    while world.protocol(0).raft().log().last_index() < Index(last) {
        world.propose(0, "x");
    }
    world.run_until(100 * MS, "a commit", |world| {
        world.protocol(0).raft().commit_index() == Index(last)
    });
    world.run_for(5 * MS);
    assert!(world.compact(0));
    assert_eq!(world.protocol(0).raft().log().base_index(), Index(last));
    world
}

/// Returns the number of bytes of an incomplete snapshot that a node has received.
fn received(world: &World, node_index: usize) -> u64 {
    world
        .protocol(node_index)
        .raft()
        .snapshots
        .incoming
        .as_ref()
        .map_or(0, |incoming| incoming.received())
}

/// Returns a snapshot as a single chunk.
fn whole(term: Term, seq: u64, snapshot: &Snapshot) -> RaftMessage {
    let (id, data) = (snapshot.id, snapshot.data.clone());
    RaftMessage::InstallSnapshot(InstallSnapshot { term, seq, id, offset: 0, data })
}

/// A number that is higher than those of all previous messages of the leader.
const LATER_SEQ: u64 = 1_000;

/// Returns an append with a range of entries from the log of a node, as a leader in `term` sends
/// it.
fn entries(protocol: &Cluster, from: u64, to: u64, term: Term) -> AppendEntries {
    let prev_log_index = Index(from).previous();
    let entries: Vec<LogEntry> = protocol
        .raft()
        .log()
        .from(Index(from))
        .take_while(|(index, _)| *index <= Index(to))
        .map(|(_, entry)| entry.clone())
        .collect();
    AppendEntries {
        term,
        seq: LATER_SEQ,
        prev_log_index,
        prev_log_term: protocol.raft().log().term_at(prev_log_index).expect("it is there"),
        leader_commit: Index(0),
        entries: entries.into(),
    }
}

/// Returns the base and the last index of a log.
fn bounds(world: &World, node_index: usize) -> (u64, u64) {
    let log = world.protocol(node_index).raft().log();
    (log.base_index().0, log.last_index().0)
}

/// Pitfall wrong-last-entry: a voter that has only a snapshot at index 100 and term 7 grants its
/// vote to logs that are at least as up to date as that (Raft §5.4.1).
#[test]
fn votes_depend_on_the_last_entry_of_the_snapshot() {
    let older = [6; 98];
    let mut world = World::with_leader(Plan::voters(3), &[&older, &older, &older], 6, 0);
    assert!(world.compact(1));
    world.crash(1);
    world.isolate(&[0]);
    world.start(1);
    world.run_for(10 * MS);
    assert_eq!(bounds(&world, 1), (100, 100));
    let asks = [
        ((99, 7), false),
        ((100, 6), false),
        ((500, 6), false),
        ((100, 7), true),
        ((101, 7), true),
        ((2, 8), true),
    ];
    for (number, (last, granted)) in asks.into_iter().enumerate() {
        let (last_log_index, last_log_term) = (Index(last.0), Term(last.1));
        let term = Term(20 + number as u64);
        world.sent = Some(Vec::new());
        let ask = RequestVote { term, last_log_index, last_log_term, leadership_transfer: false };
        world.forge(2, 1, RaftMessage::RequestVote(ask)).unwrap();
        let round = 1 + number as u64;
        let ask = PreVote { round, term: term.next(), last_log_index, last_log_term };
        world.forge(2, 1, RaftMessage::PreVote(ask)).unwrap();
        let answers: Vec<bool> = world
            .sent
            .iter()
            .flatten()
            .filter_map(|flight| match &flight.envelope.message {
                Message::Raft(RaftMessage::RequestVoteReply(RequestVoteReply {
                    granted, ..
                })) => Some(*granted),
                Message::Raft(RaftMessage::PreVoteReply(reply)) => Some(reply.granted),
                _ => None,
            })
            .collect();
        assert_eq!(answers, [granted, granted], "to {last:?}");
    }
}

/// Pitfall outdated-snapshot-installed: a snapshot that covers only committed entries is not
/// installed, whether it arrives in chunks or was opened too late. The node acknowledges it,
/// because the leader waits for a reply.
#[test]
fn a_snapshot_of_committed_entries_is_not_installed() {
    let mut world = left_behind(Plan::voters(3), 9);
    let older = world.protocol(0).raft().snapshots().latest().expect("a has one").clone();
    world.propose(0, "y");
    world.run_for(5 * MS);
    assert_eq!(bounds(&world, 1), (0, 10));
    let term = world.protocol(0).raft().term();
    world.sent = Some(Vec::new());
    world.forge(0, 1, whole(term, 20, &older)).unwrap();
    world.step(1, |protocol, now| protocol.install(older.clone(), now)).unwrap().unwrap();
    assert_eq!(bounds(&world, 1), (0, 10));
    assert!(
        world.protocol(1).raft().snapshots().latest().is_none()
            && world.protocol(1).raft().snapshots.incoming.is_none()
    );
    assert_eq!(world.installs, 0);
    let acknowledged = |flight: &Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::AppendEntriesReply(_)))
    };
    assert!(world.sent.iter().flatten().any(acknowledged));
}

/// Pitfall outdated-snapshot-installed: a snapshot that ends before the start of the log is not
/// installed.
#[test]
fn a_snapshot_older_than_the_log_is_not_installed() {
    let mut world = left_behind(Plan::voters(3), 9);
    let older = world.take_snapshot(2).expect("of three entries");
    assert_eq!(older.id.index, Index(3));
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a snapshot", World::is_settled);
    let term = world.protocol(0).raft().term();
    world.forge(0, 2, whole(term, 200, &older)).unwrap();
    world.step(2, |protocol, now| protocol.install(older.clone(), now)).unwrap().unwrap();
    assert_eq!(bounds(&world, 2), (9, 9));
    assert!(world.protocol(2).raft().snapshots.incoming.is_none());
    assert_eq!((world.installs, world.protocol(2).raft().commit_index()), (1, Index(9)));
}

/// Pitfall outdated-snapshot-installed: if the last entry of a snapshot contradicts the committed
/// entry at its index, safety is violated. A node cannot detect this for entries that its own
/// snapshot has replaced.
#[test]
fn a_snapshot_of_another_term_at_the_same_index_is_refused() {
    let id = |index, term| SnapshotMeta {
        index: Index(index),
        term: Term(term),
        length: 4,
        checksum: 1,
    };
    let chunk = |id, term| {
        let data = bytes::Bytes::from_static(b"some").into();
        Message::Raft(RaftMessage::InstallSnapshot(InstallSnapshot {
            term,
            seq: 9,
            id,
            offset: 0,
            data,
        }))
    };
    // Node b has its whole log, and c has only a snapshot at index 9.
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a snapshot", World::is_settled);
    for (node_index, index, fails) in
        [(1, 9, true), (1, 5, true), (2, 9, true), (2, 5, false), (1, 8, true)]
    {
        let mut protocol = world.protocol(node_index).clone();
        let term = protocol.raft().term();
        let m = world.envelope(0, node_index, chunk(id(index, 1), term));
        let taken = protocol.receive(m, world.clock(node_index));
        assert_eq!(
            taken,
            if fails { Err(StepError::Disputed.into()) } else { Ok(()) },
            "{node_index}, {index}"
        );
        let contradicted =
            Failure::CommittedContradicted { leader: "a".to_string(), index: Index(index) };
        assert_eq!(protocol.suspected_failure(), Some(&contradicted).filter(|_| fails));
    }
}

/// Pitfall append-during-install: appends that were sent before a snapshot arrive after it. The
/// node acknowledges the entries that the snapshot covers, and appends the entries after them.
#[test]
fn appends_that_overlap_a_snapshot_are_answered() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a snapshot", World::is_settled);
    world.isolate(&[2]);
    world.propose(0, "y");
    world.propose(0, "z");
    world.run_for(5 * MS);
    assert_eq!((bounds(&world, 1), bounds(&world, 2)), ((0, 11), (9, 9)));
    let term = world.protocol(0).raft().term();
    // First and last entry of the append, and the last index of the log after it.
    for (from, to, last) in [(2, 3, 9), (4, 8, 9), (4, 9, 9), (9, 9, 9), (6, 10, 10), (10, 11, 11)]
    {
        world.sent = Some(Vec::new());
        let append = entries(world.protocol(1), from, to, term);
        world.forge(0, 2, RaftMessage::AppendEntries(append)).unwrap();
        assert_eq!(bounds(&world, 2), (9, last), "entries {from} to {to}");
        let matched =
            world.sent.iter().flatten().find_map(|flight| match &flight.envelope.message {
                Message::Raft(RaftMessage::AppendEntriesReply(reply)) => {
                    Some(reply.outcome.clone())
                }
                _ => None,
            });
        let expected = AppendOutcome::Matched { index: Index(last) };
        assert_eq!(matched, Some(expected), "entries {from} to {to}");
    }
}

/// Pitfall append-during-install: an append that contradicts the last entry of a snapshot
/// contradicts a committed entry.
#[test]
fn an_append_that_contradicts_the_base_violates_safety() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    world.run_until(1_000 * MS, "a snapshot", World::is_settled);
    let term = world.protocol(0).raft().term();
    let mut across = entries(world.protocol(1), 8, 9, term);
    across.entries.to_mut()[1].term = term.next();
    across.term = term.next();
    let mut behind = entries(world.protocol(1), 9, 9, term);
    (behind.prev_log_index, behind.prev_log_term) = (Index(9), Term(1));
    for append in [across, behind] {
        let mut protocol = world.protocol(2).clone();
        let m = world.envelope(0, 2, RaftMessage::AppendEntries(append));
        assert_eq!(protocol.receive(m, world.clock(2)), Err(StepError::Disputed.into()));
        let contradicted =
            Failure::CommittedContradicted { leader: "a".to_string(), index: Index(9) };
        assert_eq!(protocol.suspected_failure(), Some(&contradicted));
    }
}

/// The leader sends no entries during the transfer, so only the chunk can verify the log.
#[test]
fn a_chunk_verifies_and_commits_the_entries_that_the_follower_has() {
    let mut world = left_behind(Plan::voters(3), 9);
    let snapshot = world.protocol(0).raft().snapshots().latest().expect("a has one").clone();
    let term = world.protocol(0).raft().term();
    let append = entries(world.protocol(1), 4, 9, term);
    world.forge(0, 2, RaftMessage::AppendEntries(append)).unwrap();
    world.forge(1, 2, whole(term.next(), 1, &snapshot)).unwrap();
    assert_eq!((world.installs, world.protocol(2).raft().commit_index()), (0, Index(9)));
}

/// The node has a part of the snapshot, and has missed a new member.
#[test]
fn an_installation_replaces_everything_that_depends_on_the_log() {
    let (mut world, leader, behind) = (World::with_spares(1), 0, 1);
    world.isolate(&[behind]);
    world.start(3);
    world.add(leader, 3, false);
    let snapshot = world.take_snapshot(leader).expect("a snapshot");
    let (mut protocol, now) = (world.protocol(behind).clone(), world.clock(behind));
    let (committed, mut ready) = (protocol.raft().commit_index(), Ready::default());
    protocol.raft_mut().snapshots_mut().incoming = Some(SnapshotReceiver::resumed(snapshot.id, 1));
    protocol.install(snapshot, now).unwrap();
    protocol.flush(now, &mut ready);
    assert_eq!(ready.truncated, Some(committed.next()));
    assert_eq!(
        (protocol.raft().test_unapplied(), protocol.raft().snapshots.incoming.as_ref()),
        (0, None)
    );
    assert!(
        protocol.cx_mut().peers.peers().iter().any(|peer| peer.node.name == world.nodes[3].name)
    );
}
