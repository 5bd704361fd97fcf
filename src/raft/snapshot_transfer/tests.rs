//! Tests of the sender and the receiver of a snapshot.

use super::super::snapshot_state::SnapshotState;
use super::*;
use crate::types::ids::{ClusterId, Index};
use crate::types::membership::Membership;
use crate::types::rng::Rng;

fn snapshot(length: usize) -> Snapshot {
    let data: Vec<u8> = (0..length).map(|at| (at * 7 + at / 256) as u8).collect();
    let id = SnapshotMeta {
        index: Index(9),
        term: Term(2),
        length: length as u64,
        checksum: length as u32,
    };
    let members = Membership::new(ClusterId(1), Vec::new());
    Snapshot {
        id,
        members_index: Index(1),
        members,
        liveness: Default::default(),
        is_complete: true,
        data: data.into(),
    }
}

fn bytes(data: &SnapshotData) -> Bytes {
    data.in_memory().expect("it is in memory").clone()
}

fn without_rate_limit(datagram_bytes: usize) -> ChunkLimits {
    ChunkLimits { datagram_bytes, probe_bytes: usize::MAX }
}

fn next_chunk(sender: &SnapshotSender, limit: usize) -> (u64, SnapshotData) {
    let SnapshotSource::Own(data) = &sender.source else { panic!("{sender:?} has no data") };
    let (offset, length) = sender.next_chunk(without_rate_limit(limit));
    (offset, data.slice(offset, length as u64))
}

/// Transfers a snapshot over a path that loses, duplicates and reorders chunks and replies.
/// Returns the number of the last message.
fn transfer(seed: u64, length: usize, limit: usize, receiver: &mut SnapshotReceiver) -> u64 {
    let mut rng = Rng::new(seed);
    let snapshot = snapshot(length);
    let mut sender = SnapshotSender::new(&snapshot);
    let mut chunks: Vec<(u64, u64, Bytes)> = Vec::new();
    let mut answers: Vec<(u64, u64)> = Vec::new();
    let (mut seq, mut now) = (0, 0);
    for _ in 0..1_000_000 {
        if receiver.is_complete() {
            return seq;
        }
        now += rng.between(1, 500);
        while sender.may_send(10 * limit) {
            let (offset, chunk) = next_chunk(&sender, limit);
            seq += rng.between(1, 3);
            sender.on_sent(seq, offset, chunk.length() as usize, Time(now));
            chunks.push((seq, offset, bytes(&chunk)));
        }
        if sender.oldest_in_flight().is_some_and(|(_, since, _)| now - since.0 > 20_000) {
            sender.give_up();
        }
        if !chunks.is_empty() {
            let at = rng.between(0, chunks.len() as u64 - 1) as usize;
            let (seq, offset, chunk) = match rng.between(0, 9) {
                0 => chunks[at].clone(),
                1 | 2 => {
                    chunks.swap_remove(at);
                    continue;
                }
                _ => chunks.remove(at.min(3).min(chunks.len() - 1)),
            };
            if receiver.take(offset, chunk) {
                answers.push((seq, receiver.received()));
            }
        }
        if !answers.is_empty() && rng.between(0, 2) > 0 {
            let at = rng.between(0, answers.len() as u64 - 1) as usize;
            let (seq, received) = answers.remove(at);
            if rng.between(0, 9) > 1 {
                sender.on_reply(seq, received, Time(now));
            }
        }
        let sum: usize = sender.in_flight.iter().map(|chunk| chunk.length).sum();
        assert_eq!(sum, sender.bytes_in_flight);
    }
    panic!("seed {seed}: {} of {length} bytes arrived", receiver.received());
}

/// Pitfall mixed-snapshot-chunks: lost, duplicate and reordered chunks do not change the
/// snapshot.
#[test]
fn reordered_chunks_give_the_same_snapshot() {
    for seed in 0..200 {
        let length = 1 + (seed as usize * 37) % 5_000;
        let mut receiver = SnapshotReceiver::new(snapshot(length).id);
        transfer(seed, length, 1 + seed as usize % 97, &mut receiver);
        assert_eq!(receiver.into_data(), bytes(&snapshot(length).data), "seed {seed}");
    }
}

/// A previous leader has sent the first part. The next leader repeats only one chunk of it.
#[test]
fn a_transfer_resumes_with_the_next_leader() {
    let snapshot = snapshot(10_000);
    let mut receiver = SnapshotReceiver::new(snapshot.id);
    assert!(receiver.take(0, bytes(&snapshot.data.slice(0, 6_000))));
    let mut sender = SnapshotSender::new(&snapshot);
    let (offset, chunk) = next_chunk(&sender, 1_000);
    sender.on_sent(1, offset, chunk.length() as usize, Time(0));
    assert!(!sender.may_send(100_000), "one chunk until the follower has answered");
    receiver.take(offset, bytes(&chunk));
    sender.on_reply(1, receiver.received(), Time(5));
    let mut left = Vec::new();
    while sender.may_send(100_000) {
        let (offset, chunk) = next_chunk(&sender, 1_000);
        sender.on_sent(2 + left.len() as u64, offset, chunk.length() as usize, Time(6));
        left.push(offset);
        receiver.take(offset, bytes(&chunk));
    }
    assert_eq!(left, [6_000, 7_000, 8_000, 9_000]);
    assert_eq!(receiver.into_data(), bytes(&snapshot.data));
}

/// A slow disk has to store the last part, and the leader already offers the next snapshot.
#[test]
fn a_complete_snapshot_is_kept_until_it_is_stored() {
    let snapshot = snapshot(1_000);
    let mut state = SnapshotState::new(None);
    let receive = |state: &mut SnapshotState, id, seq, from: u64, to: u64| {
        let data = bytes(&snapshot.data.slice(from, to - from));
        state.receive(id, (Term(1), seq), from, data).expect("it is accepted")
    };
    assert_eq!(receive(&mut state, snapshot.id, 1, 0, 600), Some(600));
    let incoming = state.incoming.as_mut().expect("a transfer");
    assert_eq!(incoming.take_part(601), None);
    let part = incoming.take_part(600).expect("there is enough data");
    assert_eq!((part.offset, part.data.len()), (0, 600));
    assert_eq!(receive(&mut state, snapshot.id, 2, 600, 1_000), Some(1_000));
    let incoming = state.incoming.as_mut().expect("a transfer");
    assert_eq!(incoming.take_part(500).map(|part| part.offset), Some(600), "the last part");
    assert_eq!(incoming.take_part(500), None);
    let next = SnapshotMeta { index: Index(10), ..snapshot.id };
    assert_eq!(receive(&mut state, next, 3, 0, 600), None);
    state.incoming = None;
    assert_eq!(receive(&mut state, next, 4, 0, 600), Some(600));
}

/// Sends all chunks that may be sent, in messages from `seq` on. Returns offsets and lengths.
fn send_all(sender: &mut SnapshotSender, mut seq: u64, limit: usize) -> Vec<(u64, usize)> {
    let mut sent = Vec::new();
    while sender.may_send(100_000) {
        let (offset, length) = sender.next_chunk(without_rate_limit(limit));
        sender.on_sent(seq, offset, length, Time(0));
        sent.push((offset, length));
        seq += 1;
    }
    sent
}

/// The datagrams become shorter in the meantime.
#[test]
fn an_overtaken_chunk_is_sent_again_once() {
    let mut sender = SnapshotSender::new(&snapshot(12_000));
    send_all(&mut sender, 1, 1_000);
    sender.on_reply(1, 1_000, Time(0));
    send_all(&mut sender, 2, 1_000);
    for seq in 3..=12 {
        sender.on_reply(seq, 1_000, Time(0));
        let is_lost = seq == 2 + REORDER_THRESHOLD;
        let expected: &[_] = if is_lost { &[(1_000, 600), (1_600, 400)] } else { &[] };
        assert_eq!(send_all(&mut sender, 10 * seq, 600), expected, "reply {seq}");
    }
}

/// The previous leader divided the snapshot differently.
#[test]
fn the_missing_part_of_a_lost_chunk_is_sent_again() {
    let mut sender = SnapshotSender::new(&snapshot(1_000));
    send_all(&mut sender, 2, 1_000);
    sender.give_up();
    sender.on_reply(1, 300, Time(0));
    assert_eq!(send_all(&mut sender, 3, 1_000), [(300, 700)]);
}

/// With a low rate limit, there are many seconds between two chunks.
#[test]
fn a_slow_transfer_does_not_start_over() {
    let mut sender = SnapshotSender::new(&snapshot(10_000));
    for (number, seconds) in (1..9).zip((0..).step_by(10)) {
        let now = Time(seconds * 1_000_000);
        assert_eq!(sender.unheard_since(now), None);
        let (offset, chunk) = next_chunk(&sender, 1_000);
        sender.on_sent(number, offset, chunk.length() as usize, now);
        sender.on_reply(number, offset + chunk.length(), now.plus(100));
    }
    let (offset, chunk) = next_chunk(&sender, 1_000);
    sender.on_sent(9, offset, chunk.length() as usize, Time(90_000_000));
    assert_eq!(sender.unheard_since(Time(96_000_000)), Some(Time(90_000_000)));
}

#[test]
fn chunks_too_far_ahead_are_dropped() {
    let id = SnapshotMeta { length: 1 << 30, ..snapshot(1).id };
    let mut receiver = SnapshotReceiver::new(id);
    assert!(!receiver.take(MAX_EARLY_BYTES.get() + 1, Bytes::from_static(b"far")));
    assert!(receiver.take(MAX_EARLY_BYTES.get(), Bytes::from_static(b"near")));
    assert!(receiver.take(MAX_EARLY_BYTES.get(), Bytes::from_static(b"nearer")));
    assert_eq!((receiver.received(), receiver.early.len()), (0, 1));
    let far = Bytes::from_static(b"far");
    let result = SnapshotState::new(None).receive(id, (Term(1), 1), MAX_EARLY_BYTES.get() + 1, far);
    assert!(result.is_err(), "the leader would not send an answered chunk again");
}

/// Tests many overlapping and very short chunks. The snapshot can still be completed
/// afterwards.
#[test]
fn the_memory_for_early_chunks_is_limited() {
    let id = SnapshotMeta { length: 1 << 20, ..snapshot(1).id };
    let data = Bytes::from(vec![7; 1 << 20]);
    let mut receiver = SnapshotReceiver::new(id);
    for (from, length) in [(1, 100_000), (500_000, 1)] {
        for offset in from..from + 100_000 {
            receiver.take(offset as u64, data.slice(offset..offset + length));
        }
    }
    assert!(receiver.early.len() <= MAX_EARLY_CHUNKS.get(), "{} chunks", receiver.early.len());
    let bytes: usize = receiver.early.values().map(Bytes::len).sum();
    assert!(bytes as u64 <= MAX_EARLY_BYTES.get(), "{bytes} bytes");
    assert_eq!(bytes, receiver.early_bytes());
    assert!(!receiver.take(900_000, data.slice(..1)), "a dropped chunk counts as received");
    assert!(receiver.take(0, data.clone()));
    assert!(receiver.is_complete() && receiver.early_bytes() == 0);
}

/// Two leaders may divide the same snapshot differently.
#[test]
fn overlapping_chunks_fit_together() {
    let snapshot = snapshot(1_000);
    let mut receiver = SnapshotReceiver::new(snapshot.id);
    for (offset, end) in [(300, 700), (300, 400), (0, 350), (650, 1_000), (100, 200)] {
        receiver.take(offset, bytes(&snapshot.data.slice(offset, end - offset)));
    }
    assert_eq!(receiver.into_data(), bytes(&snapshot.data));
}

/// On 32-bit systems, the distance to such a chunk does not fit into a `usize`.
#[test]
fn a_repeated_chunk_from_4_gib_earlier_is_ignored() {
    let (id, stored) = (SnapshotMeta { length: 5 << 30, ..snapshot(1).id }, (4 << 30) + 10);
    let mut receiver = SnapshotReceiver::resumed(id, stored);
    assert!(receiver.take(0, Bytes::from(vec![7; 100])));
    assert_eq!(receiver.received(), stored);
}
