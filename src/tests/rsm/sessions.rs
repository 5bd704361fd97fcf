//! Tests of the sessions: opening, sequence numbers and expiry.

use super::*;

#[test]
fn the_id_of_a_session_is_the_index_of_its_first_entry() {
    let mut rsm = new_rsm();
    step(&mut rsm, 1, &TestEntry::Internal);
    assert_eq!(step(&mut rsm, 1, &open(1)), opened(2));
    assert_eq!(step(&mut rsm, 1, &open(3)), [], "sessions of other nodes are not reported");
    assert_eq!(step(&mut rsm, 2, &open(1)), opened(2), "a node instance has one session");
    assert_eq!(step(&mut rsm, 2, &command(2, 1, 3)), replied(2, 1, 5, 2, json!("xxx")));
    assert_eq!(step(&mut rsm, 2, &command(3, 1, 4)), [], "applied, for another node");
    assert_eq!(newest(&rsm), Some(6));
    assert_eq!(newest(&rsm), Some(rsm.applied().0));
    assert_eq!(rsm.summary().client_entries, 5);
}

#[test]
fn sequence_numbers_are_applied_once_and_in_any_order() {
    let mut rsm = new_rsm();
    step(&mut rsm, 1, &open(1));
    for seq in [5, 2, 9, 0] {
        let index = rsm.applied().0 + 1;
        assert_eq!(step(&mut rsm, 1, &command(1, seq, 1)), replied(1, seq, index, 1, json!("x")));
    }
    for seq in [0, 9, 5, 2] {
        assert_eq!(step(&mut rsm, 2, &command(1, seq, 7)), []);
    }
    assert_eq!(newest(&rsm), Some(5));
}

#[test]
fn commands_below_the_floor_are_ignored() {
    let mut rsm = new_rsm();
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &with_floor(1, 8, 6));
    assert_eq!(step(&mut rsm, 1, &with_floor(1, 5, 5)), [], "below the floor");
    assert_eq!(step(&mut rsm, 1, &with_floor(1, 6, 3)).len(), 1, "the floor never decreases");
    step(&mut rsm, 1, &TestEntry::Renew { session: 1, floor: 20 });
    assert_eq!(step(&mut rsm, 1, &with_floor(1, 19, 0)), []);
    assert_eq!(step(&mut rsm, 1, &with_floor(1, 20, 0)).len(), 1);
    step(&mut rsm, 1, &TestEntry::Renew { session: 1, floor: u64::MAX });
    assert_eq!(step(&mut rsm, 1, &with_floor(1, u64::MAX, 0)).len(), 1);
    assert_eq!(rsm.reply_slots(), 1);
}

#[test]
fn a_command_too_far_above_the_floor_is_refused_and_can_be_repeated() {
    let limits = ReplyLimits { window: 4, ..ReplyLimits::default() };
    let mut rsm = rsm_with(instance(1), &limits);
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &open(2));
    assert_eq!(step(&mut rsm, 1, &command(1, 4, 1)), refused(1, 4, &rsm));
    assert_eq!(step(&mut rsm, 1, &command(1, u64::MAX, 1)), refused(1, u64::MAX, &rsm));
    assert_eq!(step(&mut rsm, 1, &command(2, 4, 1)), [], "a session of another node");
    assert_eq!(newest(&rsm), None);
    assert_eq!(step(&mut rsm, 1, &command(1, 3, 1)).len(), 1);
    assert_eq!(step(&mut rsm, 1, &with_floor(1, 4, 1)), replied(1, 4, 7, 1, json!("x")));
}

/// Pitfall session-expires-by-clock: a session expires after a number of client entries, at the
/// same entry on every node. A command that comes later is not applied.
#[test]
fn a_session_expires_after_a_number_of_client_entries() {
    let limits = ReplyLimits { session_span: 3, ..ReplyLimits::default() };
    let mut rsm = rsm_with(instance(1), &limits);
    let mut other = rsm_with(instance(2), &limits);
    let log = [open(1), open(2), TestEntry::Internal, command(2, 0, 1), command(2, 1, 1)];
    for entry in &log {
        step(&mut rsm, 1, entry);
        step(&mut other, 1, entry);
    }
    assert_eq!(rsm.session_age(Index(1)), Some(3), "internal entries do not count");
    assert_eq!(step(&mut rsm, 1, &command(2, 2, 1)), expired(1));
    assert_eq!(
        step(&mut other, 1, &command(2, 2, 1)).len(),
        1,
        "only the reply to its own command"
    );
    assert_eq!(rsm.session_age(Index(1)), None);

    assert_eq!(step(&mut rsm, 1, &command(1, 0, 1)), expired_earlier(1));
    assert_eq!(step(&mut other, 1, &command(1, 0, 1)), []);
    assert_eq!(newest(&rsm), Some(6), "the command was not applied");
    assert_eq!(rsm.digest(), other.digest());

    assert_eq!(step(&mut rsm, 1, &open(1)), opened(8), "the node instance opens a new session");
    assert_eq!(step(&mut rsm, 1, &command(8, 0, 1)).len(), 1);
}

#[test]
fn every_entry_that_names_a_session_renews_it() {
    let limits = ReplyLimits { session_span: 2, ..ReplyLimits::default() };
    let mut rsm = rsm_with(instance(1), &limits);
    step(&mut rsm, 1, &open(1));
    let touches = [
        TestEntry::Renew { session: 1, floor: 0 },
        command(1, 0, 1),
        command(1, 0, 1), // a duplicate
        open(1),
    ];
    for touch in &touches {
        for other in [TestEntry::Undecodable, TestEntry::Undecodable] {
            assert_eq!(step(&mut rsm, 1, &other), []);
        }
        step(&mut rsm, 1, touch);
        assert_eq!(rsm.session_age(Index(1)), Some(0), "{touch:?}");
    }
    step(&mut rsm, 1, &TestEntry::Undecodable);
    step(&mut rsm, 1, &TestEntry::Undecodable);
    assert_eq!(step(&mut rsm, 1, &TestEntry::Undecodable), expired(1));
    assert_eq!(rsm.summary().faults.skipped_until, 0, "all nodes ignore these entries");
}

#[test]
fn the_least_recently_named_session_is_closed_at_the_limit() {
    let limits = ReplyLimits { max_sessions: 2, ..ReplyLimits::default() };
    let mut rsm = rsm_with(instance(1), &limits);
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &open(2));
    step(&mut rsm, 1, &TestEntry::Renew { session: 1, floor: 0 });
    assert_eq!(step(&mut rsm, 1, &open(3)), []);
    assert_eq!(rsm.session_age(Index(2)), None);
    assert_eq!(step(&mut rsm, 1, &open(4)), expired(1));
    assert_eq!(step(&mut rsm, 1, &command(1, 0, 1)), expired_earlier(1));
}

/// Pitfall reused-request-number: a session belongs to one boot id. After a restart, a new session
/// starts with new sequence numbers, which do not collide with late entries from before the
/// restart.
#[test]
fn a_restarted_node_does_not_reuse_sequence_numbers() {
    let (before, after) = (instance(1), instance(2));
    assert_eq!(before.node_id, after.node_id);
    let mut rsm = rsm_with(after, &ReplyLimits::default());
    step(&mut rsm, 1, &TestEntry::Open(before));
    step(&mut rsm, 1, &command(1, 0, 1));
    assert_eq!(step(&mut rsm, 2, &TestEntry::Open(after)), opened(3));
    assert_eq!(step(&mut rsm, 2, &command(3, 0, 2)), replied(3, 0, 4, 2, json!("xx")));
    assert_eq!(step(&mut rsm, 2, &command(1, 1, 1)), [], "from before the restart, and applied");
    assert_eq!(newest(&rsm), Some(5));
    assert_eq!(step(&mut rsm, 2, &command(3, 1, 1)).len(), 1);
}

#[test]
fn a_session_gets_its_share_although_another_one_uses_all_reply_slots() {
    let limits = ReplyLimits { max_sessions: 4, max_replies: 40, ..ReplyLimits::default() };
    let mut rsm = rsm_with(instance(1), &limits);
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &open(2));
    step(&mut rsm, 1, &command(2, 39, 1));
    assert_eq!(rsm.reply_slots(), 40);
    assert_eq!(step(&mut rsm, 1, &command(1, 9, 1)), replied(1, 9, 4, 1, json!("x")));
    assert_eq!(step(&mut rsm, 1, &command(1, 10, 1)), refused(1, 10, &rsm));
}
