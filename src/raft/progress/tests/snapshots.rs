//! Tests of the progress of a follower that receives a snapshot.

use super::*;
use crate::raft::snapshot_transfer::ChunkLimits;
use crate::types::ids::ClusterId;
use crate::types::membership::Membership;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

const LIMITS: ChunkLimits = ChunkLimits { datagram_bytes: 1_000, probe_bytes: usize::MAX };

fn sending_snapshot() -> (Progress, SnapshotMeta) {
    sending_snapshot_of(10_000)
}

fn sending_snapshot_of(length: u64) -> (Progress, SnapshotMeta) {
    let id = SnapshotMeta { index: Index(9), length, ..SnapshotMeta::default() };
    let members = Membership::new(ClusterId(1), Vec::new());
    let data = vec![7; length as usize].into();
    let snapshot = Snapshot {
        id,
        members_index: Index(1),
        members,
        liveness: Default::default(),
        is_complete: true,
        data,
    };
    let mut progress = Progress::new(Index(9), Time(0));
    progress.become_snapshot(SnapshotSender::new(&snapshot));
    (progress, id)
}

/// If a chunk needs many datagrams and one of them is lost, the reply takes two round trips. This is
/// no reason to send the chunk again.
#[test]
fn a_late_reply_to_a_long_chunk_is_no_timeout() {
    let (mut progress, id) = sending_snapshot_of(100_000);
    let (_, length) = progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
    assert!(length > 50_000);
    assert!(!progress.on_tick(Time(600_000)));
    progress.on_received(1, id, length, Time(600_000));
    assert_eq!(progress.round_trip_us(), Some(600_000));
}

/// If late replies did not count, the leader would send only one chunk at a time on this path.
#[test]
fn late_replies_to_chunks_measure_a_path_that_became_slow() {
    let (mut progress, id) = sending_snapshot();
    progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
    progress.on_received(1, id, 1_000, Time(1_000));
    progress.next_chunk(LIMITS, 2, Time(10_000)).expect("a chunk");
    assert!(progress.on_tick(Time(60_000)), "the timeout fits the previous round trip");
    progress.next_chunk(LIMITS, 3, Time(60_000)).expect("the same chunk");
    progress.on_received(2, id, 2_000, Time(90_000));
    progress.next_chunk(LIMITS, 4, Time(100_000)).expect("the next chunk");
    let timeout_us = progress.deadline().expect("a chunk is in flight").since(Time(100_000));
    assert!(timeout_us > 80_000, "replies take 80 ms, but time out after {timeout_us} us");
}

/// After a restart, the follower still has a part of the snapshot, but the leader has a newer one.
#[test]
fn an_interrupted_transfer_continues_with_the_same_snapshot() {
    for chunks in [1, 2] {
        let (mut progress, id) = sending_snapshot();
        for seq in 1..=chunks {
            progress.next_chunk(LIMITS, seq, Time(0)).expect("a chunk");
            progress.on_received(seq, id, 1_000 * seq, Time(1_000));
        }
        progress.on_restart(Index(9), Index(20));
        // A transfer without progress is not repeated.
        assert_eq!(progress.resume_snapshot(), chunks == 2);
        let needed = (chunks == 2).then_some(Index(9));
        assert_eq!(progress.needed_after(), needed);
    }
}

/// The disk of the follower stalls, so it answers no chunks for a while. It then continues with the
/// part that it has.
#[test]
fn a_partial_transfer_survives_attempts_without_progress() {
    let (mut progress, id) = sending_snapshot();
    for seq in 1..=2 {
        progress.next_chunk(LIMITS, seq, Time(0)).expect("a chunk");
        progress.on_received(seq, id, 1_000 * seq, Time(1_000));
    }
    let mut attempts = 0;
    while {
        progress.on_restart(Index(9), Index(20));
        progress.resume_snapshot()
    } {
        attempts += 1;
        assert!(attempts < 100, "a damaged snapshot is never replaced");
    }
    assert!(attempts > 10, "{attempts}");
}

/// A follower that answers heartbeats but no chunks may have discarded the partial snapshot. The
/// leader probes its log again instead of waiting forever.
#[test]
fn a_transfer_without_replies_is_restarted() {
    let (mut progress, id) = sending_snapshot();
    progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
    progress.on_received(1, id, 1_000, Time(1_000));
    progress.next_chunk(LIMITS, 2, Time(1_000)).expect("a chunk");
    let mut now = 1_000;
    while now < 5_000_000 {
        now += 30_000;
        progress.on_tick(Time(now));
        assert!(matches!(progress.state, ProgressState::Snapshot(_)), "after {now} us");
        progress.on_heartbeat_reply(1, Index(0), Time(now - 30_000));
        while progress.next_chunk(LIMITS, 3, Time(now)).is_some() {}
    }
    progress.on_heartbeat_reply(1, Index(0), Time(now + 30_000));
    assert!(matches!(progress.state, ProgressState::Probe { .. }));
    assert_eq!(progress.next_index(), Index(10));
}

/// On a slow path, a chunk can wait in the transport for longer than all timeouts.
#[test]
fn a_queued_chunk_is_not_repeated_while_the_follower_answers_heartbeats() {
    let (mut progress, _) = sending_snapshot_of(100_000);
    progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
    let read_at = Time(20_000);
    progress.queue.update(Some(read_at), read_at);
    for now in (1..10).map(|seconds| Time(seconds * 1_000_000)) {
        progress.on_heartbeat_reply(2, Index(0), now);
        assert!(!progress.on_tick(now) && progress.sender().is_some(), "at {now:?}");
    }
    assert!(progress.on_tick(Time(9_000_000 + LONG_REPLY_TIMEOUT_US)), "the follower is silent");
}

/// Each repetition enters the queue of the transport. This must not hide that none is answered.
#[test]
fn a_transfer_without_replies_is_restarted_although_a_later_chunk_is_queued() {
    let (mut progress, _) = sending_snapshot();
    progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
    progress.queue.update(Some(Time(4_900_000)), Time(4_900_000));
    progress.on_heartbeat_reply(2, Index(0), Time(5_000_000));
    assert!(progress.is_probing());
}

#[test]
fn a_dead_follower_gets_no_chunks_after_two_timeouts() {
    let (mut progress, id) = sending_snapshot();
    progress.set_window(0);
    assert!(!progress.may_send_chunk(), "the transport has no room");
    progress.set_window(MIN_WINDOW);
    for seq in 1..=2 {
        progress.next_chunk(LIMITS, seq, Time(0)).expect("a chunk");
        assert!(progress.on_tick(Time(1_000_000)));
    }
    assert!(!progress.may_send_chunk());
    progress.on_received(2, id, 1_000, Time(1_000_000));
    assert!(progress.may_send_chunk(), "it has answered");
}

/// The snapshot ends at 9, but the log starts after 5. A late acknowledgement arrives.
#[test]
fn a_transfer_ends_if_the_log_has_the_missing_entries() {
    for (matched, is_needed) in [(4, true), (5, false)] {
        let (mut progress, _) = sending_snapshot();
        progress.on_matched(1, Index(matched), Time(0));
        progress.end_unneeded_snapshot(Index(5));
        assert_eq!(progress.is_receiving_snapshot(), is_needed);
    }
}

/// Otherwise the leader would keep its log from the index of this snapshot on.
#[test]
fn an_interrupted_transfer_is_forgotten_if_it_is_aborted_or_not_needed() {
    for is_aborted in [true, false] {
        let (mut progress, id) = sending_snapshot();
        for seq in 1..=2 {
            progress.next_chunk(LIMITS, seq, Time(0)).expect("a chunk");
            progress.on_received(seq, id, 1_000 * seq, Time(1_000));
        }
        progress.on_restart(Index(9), Index(20));
        assert!(progress.is_receiving_snapshot());
        if is_aborted {
            progress.abort_snapshot_if(|sent| sent == id);
        } else {
            progress.on_sent(3, Index(20), 50, Time(2_000));
            progress.on_matched(3, Index(20), Time(3_000));
        }
        assert!(!progress.is_receiving_snapshot());
    }
}

/// The follower gets two seconds for the installation after its last reply. It may need longer to
/// write the snapshot.
#[test]
fn a_snapshot_is_not_sent_again_while_it_arrives_or_is_written() {
    let (mut progress, id) = sending_snapshot_of(2_000);
    progress.next_chunk(LIMITS, 1, Time(0)).expect("a chunk");
    progress.on_received(1, id, 1_000, Time(0));
    progress.next_chunk(LIMITS, 2, Time(0)).expect("the last chunk");
    // The first reply was duplicated.
    progress.on_received(1, id, 1_000, Time(0));
    progress.on_received(2, id, 2_000, Time(1_500_000));
    for (verified, now, is_over) in
        [(0, 3_000_000, false), (9, 9_000_000, false), (8, 9_000_000, true)]
    {
        progress.on_heartbeat_reply(3, Index(verified), Time(now));
        assert_eq!(progress.sender().is_none(), is_over, "entry {verified} at {now}");
    }
}
