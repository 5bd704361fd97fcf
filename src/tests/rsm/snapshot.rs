//! Tests of snapshots: a node that restored one behaves like a node that applied the log, and older
//! or invalid snapshots are refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::reply::RawReply;
use crate::api::state_machine::StateMachine;
use crate::rsm::value_cache::VALUE_COST_BYTES;
use crate::rsm::{ReplicatedState, ReplyLimits, SessionOutcome};
use crate::tests::size::by_size;
use crate::threads::callback_guard;
use crate::types::ids::{Index, NodeInstance, Term};

use super::reference_model::{ReferenceModel, limits, log};
use super::{
    TestEntry, TextMachine, expired, expired_earlier, instance, newest, open, opened, plain,
    replied, step, with_floor, with_id,
};

/// A state machine whose state depends on all its entries and on their order.
#[derive(Default)]
pub(super) struct HashMachine {
    total: u64,
    /// Index of the last entry that it had applied when it was created.
    applied_index: u64,
    /// Number of calls of `restore`, shared with the test.
    restored: Arc<AtomicU64>,
    broken: bool,
}

impl StateMachine for HashMachine {
    fn apply(&mut self, entry: &Entry) -> Value {
        let number: usize = entry.parse().unwrap_or_default();
        self.total = self.total.wrapping_mul(31).wrapping_add(entry.index + number as u64);
        TextMachine::value(number)
    }

    fn query(&self, _: &Value) -> Value {
        json!(self.total)
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        assert!(callback_guard::inside_node());
        if self.broken { Err("no room".into()) } else { Ok(self.total.to_le_bytes().to_vec()) }
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        assert!(callback_guard::inside_node());
        self.total = u64::from_le_bytes(snapshot.try_into()?);
        self.restored.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn applied(&self) -> u64 {
        self.applied_index
    }
}

pub(super) fn with_hash_machine(own: NodeInstance, limits: &ReplyLimits) -> ReplicatedState {
    super::at_level_3(own, Box::new(HashMachine::default()), limits)
}

/// Returns a node whose state machine has its own storage, and the number of times that the state
/// machine was restored.
fn with_persistent_machine(applied_index: u64) -> (ReplicatedState, Arc<AtomicU64>) {
    let restored = Arc::new(AtomicU64::new(0));
    let machine =
        HashMachine { total: 5, applied_index, restored: Arc::clone(&restored), broken: false };
    (ReplicatedState::new("node0", instance(1), Some(Box::new(machine)), Vec::new()), restored)
}

pub(super) fn snapshot(rsm: &ReplicatedState) -> Vec<u8> {
    let bytes = rsm.snapshot().expect("the state machine returns a snapshot");
    assert!(!callback_guard::inside_node());
    bytes
}

fn restore(rsm: &mut ReplicatedState, bytes: &[u8]) -> Vec<SessionOutcome> {
    let mut outcomes = Vec::new();
    rsm.restore_bytes(bytes, &mut outcomes).expect("the snapshot is valid");
    assert!(!callback_guard::inside_node());
    outcomes
}

/// Returns the error with which the snapshot is refused. Checks that nothing has changed.
pub(super) fn refusal(rsm: &mut ReplicatedState, bytes: &[u8]) -> String {
    let (mut outcomes, before) = (Vec::new(), rsm.digest());
    let error = rsm.restore_bytes(bytes, &mut outcomes).expect_err("it is refused");
    assert_eq!((outcomes, rsm.digest()), (vec![], before));
    error.to_string()
}

/// Like `restore`. A real snapshot contains the feature level in its members.
fn restore_from(rsm: &mut ReplicatedState, origin: &ReplicatedState) -> Vec<SessionOutcome> {
    rsm.set_feature_level(origin.feature_level());
    restore(rsm, &snapshot(origin))
}

fn total(rsm: &ReplicatedState) -> Value {
    rsm.machine.query(b"0", rsm.applied_entry()).unwrap().expect("it is JSON").decode().value
}

/// Returns a node that applied this log.
fn after(log: &[(u64, TestEntry)], limits: &ReplyLimits) -> ReplicatedState {
    let mut rsm = with_hash_machine(instance(1), limits);
    for (term, entry) in log {
        step(&mut rsm, *term, entry);
    }
    rsm
}

/// Pitfall incomplete-snapshot: a snapshot contains the sessions, the request ids, and the last
/// index and term. A new node that restored it does not apply repeated commands again.
#[test]
fn commands_repeated_after_a_snapshot_are_not_applied_again() {
    let mut origin = with_hash_machine(instance(1), &ReplyLimits::default());
    let log =
        [open(1), open(2), with_id(1, 0, "order-17", 5), TestEntry::Internal, with_floor(2, 9, 7)];
    for entry in &log {
        step(&mut origin, 3, entry);
    }
    let mut empty = with_hash_machine(instance(4), &ReplyLimits::default());
    assert_eq!(restore(&mut empty, &snapshot(&origin)), []);
    assert_eq!((empty.applied(), newest(&empty)), (Index(5), Some(5)));
    assert_eq!(empty.query(b"0").expect("it is JSON").term, 3);
    let before = total(&empty);
    assert_eq!(before, total(&origin));

    let (by_number, below_floor) = (with_id(1, 0, "order-17", 5), with_floor(2, 6, 6));
    for repeated in [by_number, with_floor(2, 9, 7), below_floor, with_id(2, 10, "order-17", 5)] {
        step(&mut empty, 4, &repeated);
        assert_eq!((newest(&empty), total(&empty)), (Some(5), before.clone()), "{repeated:?}");
    }
    let found = empty.lookup("order-17").expect("the id is in the snapshot");
    assert_eq!((found.index, found.term, found.decode().value), (3, 3, json!("xxxxx")));
    assert_eq!(
        step(&mut empty, 4, &open(4)),
        opened(10),
        "a node instance without a session gets one"
    );
    step(&mut empty, 4, &open(2));
    let again = step(&mut empty, 4, &with_id(10, 0, "order-17", 5));
    assert_eq!(again, replied(10, 0, 3, 3, json!("xxxxx")));
    step(&mut empty, 4, &with_floor(2, 11, 7));
    assert_eq!(newest(&empty), Some(13), "the session is still live");
}

/// If a snapshot covers commands of the node that restores it, the node receives the replies to
/// these commands.
#[test]
fn own_requests_are_answered_from_a_snapshot() {
    let limits =
        ReplyLimits { max_kept_bytes: 2 * VALUE_COST_BYTES + 11, ..ReplyLimits::default() };
    let mut origin = with_hash_machine(instance(9), &limits);
    let log = [open(1), open(2), with_floor(1, 4, 4), with_id(1, 6, "a", 3), with_id(1, 7, "b", 4)];
    for entry in &log {
        step(&mut origin, 2, entry);
    }
    let null = with_id(2, 0, "c", 0);
    step(&mut origin, 2, &null);
    let bytes = snapshot(&origin);

    let reply = RawReply::new(3, 2, None);
    let dropped = vec![SessionOutcome::Replied { session: Index(1), seq: 4, reply }];
    let six = replied(1, 6, 4, 2, json!("xxx"));
    let seven = replied(1, 7, 5, 2, json!("xxxx"));
    let expected = [opened(1), dropped, six, seven].concat();
    let mut fresh = with_hash_machine(instance(1), &limits);
    assert_eq!(restore(&mut fresh, &bytes), expected);
    assert_eq!(fresh.summary().session_age, Some(1));
    let mut behind = with_hash_machine(instance(1), &limits);
    step(&mut behind, 2, &open(1));
    assert_eq!(restore(&mut behind, &bytes), expected, "known outcomes may be repeated");
    let mut other = with_hash_machine(instance(2), &limits);
    assert_eq!(restore(&mut other, &bytes), [opened(2), replied(2, 0, 6, 2, Value::Null)].concat());
    // Later commands are reported to the node that sent them, as usual.
    assert_eq!(step(&mut fresh, 2, &with_floor(1, 5, 4)), replied(1, 5, 7, 2, json!("x")));
    assert_eq!(step(&mut other, 2, &with_floor(1, 5, 4)), []);
}

/// If a session expired in the entries that a snapshot replaced, it is reported as expired. A
/// session that was opened there for the same node instance is reported as opened.
#[test]
fn an_own_session_that_is_not_in_the_snapshot_has_expired() {
    let limits = ReplyLimits { session_span: 3, ..ReplyLimits::default() };
    let mut behind = with_hash_machine(instance(1), &limits);
    let mut origin = with_hash_machine(instance(2), &limits);
    for node in [&mut behind, &mut origin] {
        step(node, 1, &open(1));
    }
    for _ in 0..4 {
        step(&mut origin, 1, &TestEntry::Undecodable);
    }
    let ended = expired_earlier(1);
    let mut second = with_hash_machine(instance(1), &limits);
    step(&mut second, 1, &open(1));
    assert_eq!(restore(&mut second, &snapshot(&origin)), ended);
    assert_eq!(second.summary().session_age, None);
    assert_eq!(
        step(&mut second, 1, &with_floor(1, 0, 0)),
        ended,
        "a late command is recognized as this node's own"
    );

    step(&mut origin, 1, &open(1));
    assert_eq!(restore(&mut behind, &snapshot(&origin)), [ended, opened(6)].concat());
    assert_eq!(behind.summary().session_age, Some(0));
}

/// A snapshot in which the session is live hides none of its commands.
#[test]
fn a_session_that_expires_after_a_restore_has_all_replies() {
    let limits = ReplyLimits { session_span: 1, ..ReplyLimits::default() };
    let mut behind = with_hash_machine(instance(1), &limits);
    let mut origin = with_hash_machine(instance(2), &limits);
    for node in [&mut behind, &mut origin] {
        step(node, 1, &open(1));
    }
    step(&mut origin, 1, &with_floor(1, 5, 4));
    let outcomes = restore(&mut behind, &snapshot(&origin));
    assert_eq!(outcomes, [opened(1), replied(1, 5, 2, 1, json!("x"))].concat());
    assert_eq!(step(&mut behind, 1, &TestEntry::Undecodable), []);
    assert_eq!(step(&mut behind, 1, &TestEntry::Undecodable), expired(1));
}

#[test]
fn a_state_machine_with_newer_state_is_not_restored() {
    let mut origin = with_hash_machine(instance(2), &ReplyLimits::default());
    step(&mut origin, 1, &open(1));
    step(&mut origin, 1, &with_id(1, 0, "a", 5));
    let bytes = snapshot(&origin);
    for (applied_index, is_restored) in [(0, 1), (1, 1), (2, 0), (3, 0)] {
        let (mut rsm, restored) = with_persistent_machine(applied_index);
        assert_eq!(restore(&mut rsm, &bytes).len(), 2);
        assert_eq!(
            (rsm.machine.contains().0, restored.load(Ordering::Relaxed)),
            (applied_index, is_restored)
        );
        let expected = if is_restored == 1 { total(&origin) } else { json!(5) };
        assert_eq!(total(&rsm), expected, "applied before: {applied_index}");
        assert!(rsm.lookup("a").expect("it is in the snapshot").decode().value_kept);
        let next = &step(&mut rsm, 1, &with_id(1, 1, "b", 5))[..];
        let [SessionOutcome::Replied { reply, .. }] = next else { panic!("{next:?}") };
        assert_eq!(
            reply.output.is_some(),
            applied_index < 3,
            "entry 3 is applied unless the state machine has it"
        );
    }
}

/// If the state machine in the snapshot were newer than the sessions, another node would apply the
/// entries in between twice.
#[test]
fn no_snapshot_while_the_state_machine_is_ahead_of_the_log() {
    let (mut rsm, _) = with_persistent_machine(2);
    step(&mut rsm, 1, &open(1));
    let error = rsm.snapshot().expect_err("the state machine is ahead").to_string();
    assert_eq!(error, "the state machine has applied entry 2, but this node only entry 1");
    step(&mut rsm, 1, &with_id(1, 0, "a", 5));
    let mut other = with_hash_machine(instance(2), &ReplyLimits::default());
    assert_eq!(restore(&mut other, &snapshot(&rsm)), []);
    assert_eq!((total(&other), other.digest()), (json!(5), rsm.digest()));
    assert!(
        !other.lookup("a").expect("it is in the snapshot").decode().value_kept,
        "the first node did not keep it"
    );
}

#[test]
fn errors_of_the_state_machine_are_returned() {
    let machine = HashMachine { broken: true, ..HashMachine::default() };
    let mut broken =
        ReplicatedState::new("node0", instance(1), Some(Box::new(machine)), Vec::new());
    step(&mut broken, 1, &open(1));
    assert_eq!(broken.snapshot().expect_err("it has no room").to_string(), "no room");
    let mut bytes = snapshot(&after(&[(1, open(2))], &ReplyLimits::default()));
    bytes.truncate(bytes.len() - 1);
    let mut fresh = with_hash_machine(instance(1), &ReplyLimits::default());
    assert_eq!(
        refusal(&mut fresh, &bytes),
        "could not convert slice to array. This node's state machine (HashMachine) may be of \
         another kind or version than the one that saved the snapshot"
    );
    assert!(!callback_guard::inside_node());
}

#[test]
fn nodes_with_and_without_a_state_machine_refuse_each_others_snapshots() {
    let (mut with, mut without) =
        (with_hash_machine(instance(1), &ReplyLimits::default()), plain());
    let texts = [
        (refusal(&mut with, &snapshot(&without)), "comes from a node without a state machine"),
        (refusal(&mut without, &snapshot(&with)), "comes from a node with a state machine"),
    ];
    for (text, expected) in texts {
        assert!(text.contains(expected), "{text}");
    }
    let mut log = vec![open(1), with_id(1, 0, "a", 5)];
    log.extend((0..3).map(|seq| with_id(1, seq, "b", 6)));
    for entry in &log {
        step(&mut without, 1, entry);
    }
    let mut restored = plain();
    restore(&mut restored, &snapshot(&without));
    assert_eq!(restored.digest(), without.digest());
    assert_eq!(restored.query(b"0").expect("it is JSON").decode().value, json!(6));
    assert_eq!(restored.newest().and_then(Entry::id), Some("b"));
}

#[test]
fn an_older_snapshot_is_refused() {
    let log = [(1, open(1)), (3, TestEntry::Undecodable), (3, TestEntry::Undecodable)];
    let mut rsm = after(&log[..2], &ReplyLimits::default());
    let shorter = snapshot(&after(&log[..1], &ReplyLimits::default()));
    let text =
        "the snapshot ends with entry 1 of term 1, but this node has applied entry 2 of term 3";
    assert_eq!(refusal(&mut rsm, &shorter), text);
    for other in
        [[(1, open(1)), (2, TestEntry::Undecodable)], [(1, open(1)), (4, TestEntry::Undecodable)]]
    {
        let other = snapshot(&after(&other, &ReplyLimits::default()));
        assert!(refusal(&mut rsm, &other).contains("ends with entry 2"));
    }
    let longer = [(1, open(1)), (2, TestEntry::Undecodable), (2, TestEntry::Undecodable)];
    let other = snapshot(&after(&longer, &ReplyLimits::default()));
    assert!(
        refusal(&mut rsm, &other).contains("entry 3 of term 2, but this node has applied entry 2")
    );
    let same = snapshot(&rsm);
    assert_eq!(
        restore(&mut rsm, &same),
        opened(1),
        "restoring the same snapshot again changes nothing"
    );
    assert_eq!(snapshot(&rsm), same);
    restore(&mut rsm, &snapshot(&after(&log, &ReplyLimits::default())));
    assert_eq!(rsm.applied(), Index(3));
}

/// Restores these bytes on a new node and returns whether they were accepted. An accepted snapshot
/// must be encoded to the same bytes again, and no later entry may cause a panic.
fn restore_or_reject(bytes: &[u8], limits: &ReplyLimits, then: &[(u64, TestEntry)]) -> bool {
    let mut rsm = with_hash_machine(instance(1), limits);
    if rsm.restore_bytes(bytes, &mut Vec::new()).is_err() {
        return false;
    }
    // The state machine is not restored from a snapshot at index 0, so its part may differ.
    // A snapshot of an old version is written in the current version.
    assert!(rsm.applied() == Index(0) || bytes[0] < 10 || snapshot(&rsm) == bytes);
    for (_, entry) in then {
        assert!(
            rsm.reply_slots() <= 2 * limits.max_replies && rsm.remembered_ids() <= limits.max_ids
        );
        assert!(rsm.cached_bytes() <= limits.max_kept_bytes);
        let term = rsm.applied_entry().1.0;
        step(&mut rsm, term, entry);
    }
    snapshot(&rsm);
    true
}

/// Cuts a snapshot with all kinds of content at each byte, and flips each bit.
#[test]
fn a_damaged_snapshot_is_refused_or_valid() {
    let limits =
        ReplyLimits { session_span: 30, max_sessions: 3, max_ids: 9, ..ReplyLimits::default() };
    let mut log =
        vec![open(1), open(2), TestEntry::Internal, with_floor(2, 9, 7), TestEntry::Undecodable];
    log.extend((0..5).map(|seq| with_id(1, seq * seq, ["a", "b", "cd"][seq as usize % 3], 6)));
    log.push(TestEntry::Renew { session: 1, floor: 4 });
    let then: Vec<_> = log.iter().cycle().take(60).map(|entry| (0, entry.clone())).collect();
    let log: Vec<_> = log.into_iter().map(|entry| (2, entry)).collect();
    let bytes = snapshot(&after(&log, &limits));
    assert!(restore_or_reject(&bytes, &limits, &then));
    for end in 0..bytes.len() {
        assert!(!restore_or_reject(&bytes[..end], &limits, &then), "cut at {end}");
    }
    assert!(!restore_or_reject(&[&bytes[..], &[0]].concat(), &limits, &then), "an extra byte");
    let mut accepted = 0;
    for bit in 0..bytes.len() * 8 {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        accepted += usize::from(restore_or_reject(&bytes, &limits, &then));
    }
    // Changes of texts, node instances and the state machine's part can be valid.
    assert!((100..bytes.len() * 6).contains(&accepted), "{accepted} of {}", bytes.len() * 8);
}

fn small_or_any() -> impl Strategy<Value = u8> {
    prop_oneof![0..4u8, any::<u8>()]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(by_size(200, 1_000)))]

    /// New nodes and nodes with fewer entries that restore a snapshot behave like the node that
    /// created it. The reported outcomes are those of the reference model.
    #[test]
    fn a_restored_node_behaves_like_the_node_that_made_the_snapshot(
        limits in limits(), log in log(80),
        (cut, behind) in (0..80usize, 0..80usize),
    ) {
        let cut = cut % (log.len() + 1);
        let (own, other) = (instance(1), instance(3));
        let mut model = ReferenceModel::new(own, &limits);
        let mut origin = after(&log[..cut], &limits);
        for (index, (term, entry)) in (1..).zip(&log[..cut]) {
            model.apply(index, *term, entry);
        }
        let mut follower = after(&log[..behind % (cut + 1)], &limits);
        let mut empty = with_hash_machine(other, &limits);
        let known: Vec<_> = follower.own_sessions().iter().copied().collect();
        prop_assert_eq!(restore_from(&mut follower, &origin), model.restored(own, &known));
        prop_assert_eq!(restore_from(&mut empty, &origin), model.restored(other, &[]));
        for (term, entry) in &log[cut..] {
            for node in [&follower, &empty] {
                prop_assert_eq!(node.digest(), origin.digest());
                prop_assert_eq!(total(node), total(&origin));
                prop_assert_eq!(snapshot(node), snapshot(&origin));
            }
            // The follower does not know sessions that were both opened and expired in the entries
            // that the snapshot covers.
            let mut expected = step(&mut origin, *term, entry);
            expected.retain(|outcome| match outcome {
                SessionOutcome::Expired { session, .. } => follower.own_sessions().contains(session),
                _ => true,
            });
            prop_assert_eq!(step(&mut follower, *term, entry), expected);
            step(&mut empty, *term, entry);
        }
        prop_assert_eq!(follower.digest(), origin.digest());
        prop_assert_eq!(empty.digest(), origin.digest());
        prop_assert_eq!(follower.summary().session_age, origin.summary().session_age);
    }

    /// The state and its encoding do not depend on how entries are batched, or on how often a
    /// snapshot replaced them.
    #[test]
    fn equal_states_have_equal_snapshots(
        limits in limits(), log in log(80), size in 1..20usize,
    ) {
        let one_by_one = snapshot(&after(&log, &limits));
        let (mut batched, mut handed_on) = (with_hash_machine(instance(2), &limits), plain());
        let mut restored = with_hash_machine(instance(3), &limits);
        for batch in log.chunks(size) {
            let mut joined = Vec::new();
            let payloads: Vec<_> = batch.iter().map(|(_, entry)| entry.payload()).collect();
            let ranges: Vec<_> = payloads.iter().map(|payload| {
                let start = joined.len();
                joined.extend_from_slice(payload.as_deref().unwrap_or_default());
                start..joined.len()
            }).collect();
            let (joined, mut outcomes) = (Bytes::from(joined), Vec::new());
            for (at, (term, entry)) in batch.iter().enumerate() {
                let (index, term) = (batched.applied().next(), Term(*term));
                match payloads[at] {
                    Some(_) => {
                        let payload = joined.slice(ranges[at].clone());
                        batched.apply(index, term, &payload, &mut outcomes);
                    }
                    None => drop(step(&mut batched, term.0, entry)),
                }
                step(&mut restored, term.0, entry);
            }
            handed_on = std::mem::replace(&mut restored, with_hash_machine(instance(3), &limits));
            restore_from(&mut restored, &handed_on);
        }
        prop_assert_eq!(&snapshot(&batched), &one_by_one);
        prop_assert_eq!(&snapshot(&handed_on), &one_by_one);
        prop_assert_eq!(&snapshot(&restored), &one_by_one);
    }

    #[test]
    fn changed_snapshots_are_refused_or_valid(
        limits in limits(), log in log(60),
        changes in proptest::collection::vec((any::<u16>(), small_or_any()), 1..4),
        cut in 0..60usize,
    ) {
        let cut = cut % (log.len() + 1);
        let mut bytes = snapshot(&after(&log[..cut], &limits));
        for (at, byte) in changes {
            let at = usize::from(at) % bytes.len();
            bytes[at] = byte;
        }
        restore_or_reject(&bytes, &limits, &log[cut..]);
    }
}
