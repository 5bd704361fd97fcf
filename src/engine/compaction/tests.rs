//! When a snapshot is due, and when a failed one is repeated.

use super::*;

fn snapshotter(interval_entries: u64, covered: u64, snapshot_bytes: u64) -> Snapshotter {
    let new = Snapshotter::new(interval_entries, None, NodeId(8), None);
    Snapshotter { covered: Index(covered), snapshot_bytes, ..new }
}

#[test]
fn a_snapshot_is_due_after_the_configured_number_of_entries() {
    let mut small = snapshotter(100, 1_000, 500);
    assert!(!small.is_due(Index(1_099), false, Time(0)));
    assert!(small.is_due(Index(1_100), false, Time(0)));
    small.on_requested(Index(1_100), Time(0));
    assert!(!small.is_due(Index(5_000), false, Time(0)), "a snapshot is already being created");
}

/// Otherwise a leader would repeat a failed snapshot without a pause.
#[test]
fn an_early_snapshot_needs_new_entries_and_waits_after_a_failure() {
    let mut small = snapshotter(100, 1_000, 500);
    assert!(!small.can_start_early(Index(1_000)));
    assert!(small.can_start_early(Index(1_001)));
    small.retry_at = Some(Time(5_000));
    assert!(!small.can_start_early(Index(1_001)));
    small.on_requested(Index(1_001), Time(0));
    assert!(!small.can_start_early(Index(1_002)), "a snapshot is already being created");
}

#[test]
fn a_state_machine_that_stores_its_state_itself_takes_no_early_snapshot() {
    let mut small = snapshotter(100, 1_000, 500);
    small.on_persisted();
    assert!(!small.can_start_early(Index(1_001)));
}

#[test]
fn a_snapshot_that_could_not_be_stored_is_repeated_soon() {
    let mut small = snapshotter(100, 1_000, 500);
    small.retry_at = Some(Time(5_000));
    assert!(!small.is_due(Index(2_000), false, Time(4_999)));
    assert!(small.is_due(Index(1_000), false, Time(5_000)), "no entries are necessary");
    assert!(small.is_pending(false));
    small.on_requested(Index(1_001), Time(0));
    small.stage = SnapshotStage::Idle;
    assert!(!small.is_due(Index(1_100), false, Time(9_000)));
}

/// Otherwise, a snapshot at the same index would replace the file of the restored one. If the
/// state machine stores its state itself, it would contain less.
#[test]
fn a_failed_snapshot_is_not_repeated_after_a_newer_one_was_restored() {
    let mut small = snapshotter(100, 1_000, 500);
    small.retry_at = Some(Time(5_000));
    small.on_restored(SnapshotMeta { index: Index(1_050), ..SnapshotMeta::default() });
    assert!(!small.is_due(Index(1_050), false, Time(9_000)));
    assert!(!small.is_pending(false));
}

/// Another member needs a snapshot, but it cannot be created. Each attempt must not postpone the
/// regular snapshot.
#[test]
fn failed_snapshots_for_members_do_not_postpone_the_regular_one() {
    let mut small = snapshotter(100, 1_000, 500);
    for index in [1_050, 1_099] {
        assert!(!small.is_due(Index(index), false, Time(0)));
        small.on_requested(Index(index), Time(0));
        small.forget_request();
        small.stage = SnapshotStage::Idle;
    }
    assert!(small.is_due(Index(1_100), false, Time(0)));
}

/// Found by a review: only the last stage was watched, but the state machine writes the file.
#[test]
fn a_state_machine_that_does_not_finish_its_snapshot_is_reported_once() {
    let mut small = snapshotter(100, 1_000, 500);
    small.on_requested(Index(1_100), Time(5));
    assert_eq!(small.take_slow(Time(SLOW_SAVE_US)), None);
    assert_eq!(small.take_slow(Time(2 * SLOW_SAVE_US)), Some(Index(1_100)));
    assert_eq!(small.take_slow(Time(9 * SLOW_SAVE_US)), None);
    small.on_requested(Index(1_200), Time(9 * SLOW_SAVE_US));
    small.stage = SnapshotStage::Idle;
    assert_eq!(small.take_slow(Time(20 * SLOW_SAVE_US)), None, "the snapshot was saved");
}

#[test]
fn large_states_are_saved_less_often() {
    let mut large = snapshotter(100, 1_000, 80 << 20);
    large.on_applying(30 << 20);
    assert!(!large.is_due(Index(50_000), false, Time(0)));
    large.on_applying(10 << 20);
    assert!(large.is_due(Index(50_000), false, Time(0)));
}

#[test]
fn a_transfer_postpones_a_snapshot_only_while_the_log_is_shorter_than_the_state() {
    let mut large = snapshotter(100, 1_000, 1 << 30);
    large.on_applying((1 << 30) - 1);
    assert!(large.can_postpone() && !large.is_due(Index(1_001), false, Time(0)));
    large.on_applying(1);
    assert!(!large.can_postpone() && large.is_due(Index(1_001), false, Time(0)));
}

#[test]
fn unreadable_snapshots_delay_the_next_one_more_only_if_they_are_frequent() {
    let mut snapshotter = snapshotter(100, 1_000, 0);
    let pauses_us =
        [0, 1, 2, 200].map(|minute| snapshotter.on_unreadable(Time(minute * 60_000_000)));
    assert_eq!(pauses_us, [RETRY_US, 2 * RETRY_US, 4 * RETRY_US, RETRY_US]);
    let is_due = |us| snapshotter.is_due(Index(1_000), true, Time(200 * 60_000_000 + us));
    assert!(!is_due(RETRY_US - 1) && is_due(RETRY_US), "a member waits for the next one");
}

/// The snapshot still contains the request ids and their replies.
#[test]
fn large_snapshots_of_a_persistent_state_machine_are_saved_less_often() {
    let mut persistent = snapshotter(100, 1_000, 0);
    persistent.record_success(60 << 20, false);
    persistent.on_applying(20 << 20);
    assert!(!persistent.is_due(Index(50_000), false, Time(0)));
    persistent.on_applying(10 << 20);
    assert!(persistent.is_due(Index(50_000), false, Time(0)));
}

#[test]
fn a_snapshot_for_a_member_does_not_delay_those_of_a_persistent_state_machine() {
    let mut persistent = snapshotter(100, 1_000, 0);
    persistent.record_success(500, false);
    persistent.record_success(1 << 30, true);
    assert!(persistent.is_due(Index(1_100), false, Time(0)));
}

#[test]
fn a_configured_size_of_the_log_also_applies_to_large_states() {
    let mut large = snapshotter(100, 1_000, 1 << 30);
    large.interval_bytes = Some(16 << 20);
    large.on_applying((16 << 20) - 1);
    assert!(!large.is_due(Index(50_000), false, Time(0)));
    large.on_applying(1);
    assert!(large.is_due(Index(1_001), false, Time(0)));
}

/// The entries are short, long, or so long that `snapshot_every` has no effect.
#[test]
fn nodes_take_snapshots_at_different_times() {
    let due_at = |node_id, interval_entries, entry_bytes| {
        let mut large = Snapshotter::new(interval_entries, None, NodeId(node_id), None);
        large.snapshot_bytes = 32 << 20;
        (1..).find(|index| {
            large.on_applying(entry_bytes);
            large.is_due(Index(*index), false, Time(0))
        })
    };
    for (interval_entries, entry_bytes, expected) in
        [(1, 1 << 20, [8, 12, 16]), (40, 1 << 20, [20, 30, 40]), (1_000, 4 << 20, [8, 12, 16])]
    {
        let due = [0, 4, 8].map(|node_id| due_at(node_id, interval_entries, entry_bytes));
        assert_eq!(due, expected.map(Some), "{interval_entries}, {entry_bytes}");
    }
}

#[test]
fn a_snapshot_is_due_when_the_log_is_long_in_bytes() {
    let mut log = snapshotter(1_000_000, 10, 500);
    log.on_applying(MAX_LOG_BYTES.get() - 1);
    assert!(!log.is_due(Index(20), false, Time(0)));
    log.on_applying(1);
    assert!(log.is_due(Index(20), false, Time(0)));
    assert!(!log.is_due(Index(10), false, Time(0)), "there is no new entry");
}

/// The entries before and after such a snapshot can hang like all others.
#[test]
fn only_the_creation_of_a_snapshot_for_a_member_is_no_stall() {
    let mut small = snapshotter(100, 1_000, 500);
    small.on_requested(Index(1_100), Time(0));
    assert!(!small.is_creating_for_member(Index(1_100)), "no member needs it");
    small.is_for_member = true;
    let is_creating = [1_099, 1_100, 1_101].map(|it| small.is_creating_for_member(Index(it)));
    assert_eq!(is_creating, [false, true, false]);
    small.stage = SnapshotStage::Idle;
    assert!(!small.is_creating_for_member(Index(1_100)), "it is complete");
}
