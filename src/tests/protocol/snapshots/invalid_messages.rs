//! Invalid messages from verified peers.

use bytes::Bytes;

use super::super::world::{Plan, World};
use super::{LATER_SEQ, left_behind};
use crate::cluster::InputError;
use crate::cluster::wire::message::Message;
use crate::cluster::wire::outbox::Ready;
use crate::raft::StepError;
use crate::raft::message::{
    AppendEntriesReply, AppendOutcome, HeartbeatReply, InstallSnapshot, InstallSnapshotReply,
    RaftMessage,
};
use crate::sim::checker::check_bounds;
use crate::types::ids::{Index, Term, Time};
use crate::types::rng::Rng;
use crate::types::snapshot::{MAX_SNAPSHOT_BYTES, SnapshotMeta};

/// Returns a random number that is small, close to 5,000, or close to the maximum.
fn number(rng: &mut Rng) -> u64 {
    let most = [3, 12, 5_000, u64::MAX][rng.between(0, 3) as usize];
    rng.between(most.saturating_sub(12), most)
}

fn id(rng: &mut Rng) -> SnapshotMeta {
    SnapshotMeta {
        index: Index(number(rng)),
        term: Term(number(rng)),
        length: number(rng),
        checksum: number(rng) as u32,
    }
}

fn outcome(rng: &mut Rng) -> AppendOutcome {
    match rng.between(0, 2) {
        0 => AppendOutcome::Matched { index: Index(number(rng)) },
        1 => AppendOutcome::Mismatch {
            prev_log_index: Index(number(rng)),
            hint_index: Index(number(rng)),
            hint_term: Term(number(rng)),
        },
        _ => AppendOutcome::Stale,
    }
}

/// Returns a random reply to a leader in this term. It is usually invalid.
fn answer(rng: &mut Rng, term: Term, last_seq: u64) -> RaftMessage {
    let seq = if rng.between(0, 3) == 0 { last_seq } else { number(rng) };
    match rng.between(0, 2) {
        0 => {
            RaftMessage::AppendEntriesReply(AppendEntriesReply { term, seq, outcome: outcome(rng) })
        }
        1 => {
            let (matched, verified) = (Index(number(rng)), Index(number(rng)));
            RaftMessage::HeartbeatReply(HeartbeatReply {
                term,
                seq,
                matched,
                verified,
                ..Default::default()
            })
        }
        _ => {
            let (id, received) = (id(rng), number(rng));
            RaftMessage::InstallSnapshotReply(InstallSnapshotReply { term, seq, id, received })
        }
    }
}

fn sends_snapshots(ready: &Ready) -> bool {
    let mut messages = ready.messages.iter().map(|outgoing| &outgoing.envelope.message);
    messages.any(|message| matches!(message, Message::Raft(RaftMessage::InstallSnapshot(_))))
}

/// Pitfall leader-without-snapshot: a leader that never compacted its log sends no snapshot,
/// whatever its followers reply. A leader that has a snapshot may send it, but its state stays
/// valid.
#[test]
fn a_leader_without_a_snapshot_never_sends_one() {
    let (mut whole, leader) = World::bootstrapped(Plan::voters(3));
    whole.propose(leader, "x");
    let compacted = left_behind(Plan::voters(3), 9);
    let mut sent = 0;
    for (world, leader) in [(&whole, leader), (&compacted, 0)] {
        for seed in 0..300 {
            let mut rng = Rng::new(seed);
            let mut protocol = world.protocol(leader).clone();
            let (mut now, mut ready, mut last_seq) = (world.now, Ready::default(), 0);
            for _ in 0..50 {
                let follower = (leader + rng.between(1, 2) as usize) % 3;
                let message = answer(&mut rng, protocol.raft().term(), last_seq);
                let _ = protocol.receive(world.envelope(follower, leader, message), Time(now));
                now += rng.between(0, 30_000);
                protocol.tick(Time(now));
                protocol.flush(Time(now), &mut ready);
                for message in ready.messages.iter().filter_map(|it| it.envelope.message.raft()) {
                    if let RaftMessage::Heartbeat(heartbeat) = message {
                        last_seq = heartbeat.seq;
                    }
                }
                let sends = sends_snapshots(&ready);
                assert!(!sends || protocol.raft().log().base_index() > Index(0), "seed {seed}");
                sent += u64::from(sends);
                check_bounds(&protocol).unwrap();
            }
        }
    }
    assert!(sent > 0, "the leader with a snapshot never sent it");
}

/// Pitfall mixed-snapshot-chunks: an invalid chunk is rejected and not stored.
#[test]
fn an_invalid_chunk_is_rejected() {
    let world = left_behind(Plan::voters(3), 9);
    let good = world.protocol(0).raft().snapshots().latest().expect("a has one").clone();
    let term = world.protocol(0).raft().term();
    let chunk = InstallSnapshot { term, seq: 20, id: good.id, offset: 0, data: good.data.clone() };
    let long = SnapshotMeta { length: MAX_SNAPSHOT_BYTES + 1, ..good.id };
    let later = SnapshotMeta { term: term.next(), ..good.id };
    let nowhere = SnapshotMeta { index: Index(0), ..good.id };
    let last = SnapshotMeta { index: Index(u64::MAX), ..good.id };
    let bad = [
        InstallSnapshot { offset: 1, ..chunk.clone() },
        InstallSnapshot { offset: u64::MAX, ..chunk.clone() },
        InstallSnapshot { data: Bytes::new().into(), ..chunk.clone() },
        InstallSnapshot { id: long, ..chunk.clone() },
        InstallSnapshot { id: later, ..chunk.clone() },
        InstallSnapshot { id: nowhere, ..chunk.clone() },
        InstallSnapshot { id: last, ..chunk.clone() },
    ];
    for chunk in bad {
        let mut protocol = world.protocol(2).clone();
        let m = world.envelope(0, 2, RaftMessage::InstallSnapshot(chunk.clone()));
        assert_eq!(
            protocol.receive(m, Time(world.now)),
            Err(StepError::Malformed.into()),
            "{chunk:?}"
        );
        assert!(protocol.raft().snapshots.incoming.is_none() && protocol.raft().leader().is_none());
    }
}

/// A follower stores the chunks of only one snapshot at a time and stays within its memory limits,
/// even if somebody sends chunks of many snapshots.
#[test]
fn chunks_of_many_snapshots_stay_within_the_limits() {
    let world = left_behind(Plan::voters(3), 9);
    let data = Bytes::from(vec![7; 60_000]);
    let mut protocol = world.protocol(2).clone();
    let (mut now, mut ready) = (world.now, Ready::default());
    let mut rng = Rng::new(1);
    for seq in LATER_SEQ..LATER_SEQ + 20_000 {
        let most = [1 << 10, 1 << 20, MAX_SNAPSHOT_BYTES][rng.between(0, 2) as usize];
        let id = SnapshotMeta {
            index: Index(rng.between(10, 13)),
            term: Term(rng.between(1, 2)),
            length: most,
            checksum: rng.between(0, 1) as u32,
        };
        // The first byte is never sent, so no snapshot becomes complete.
        let offset = rng.between(1, most - 1);
        let data = data.slice(..(most - offset).min(60_000) as usize).into();
        let chunk = InstallSnapshot { term: protocol.raft().term(), seq, id, offset, data };
        let m = world.envelope(0, 2, RaftMessage::InstallSnapshot(chunk));
        let taken = protocol.receive(m, Time(now));
        assert!(matches!(taken, Ok(()) | Err(InputError::Step(StepError::Full))), "{taken:?}");
        check_bounds(&protocol).unwrap();
        now += 10;
        protocol.flush(Time(now), &mut ready);
        assert!(ready.assembled.is_none());
    }
    let incoming = protocol.raft().snapshots.incoming.as_ref().expect("one of them");
    assert_eq!(incoming.received(), 0);
}
