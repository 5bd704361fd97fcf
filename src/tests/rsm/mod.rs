//! Tests of the replicated state, one rule each.

mod clients;
mod legacy;
mod order;
mod reference_model;
mod sessions;
mod snapshot;
mod snapshot_format;
mod watches;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde_json::{Value, json};

use crate::api::entry::Entry;
use crate::api::error::{BoxError, RequestError};
use crate::api::reply::RawReply;
use crate::api::state_machine::StateMachine;
use crate::rsm::value_cache::VALUE_COST_BYTES;
use crate::rsm::{ReplicatedState, ReplyLimits, SessionOutcome};
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::encoding::json::MAX_DEPTH;
use crate::types::encoding::output::Output;
use crate::types::ids::{BootId, Index, NodeId, NodeInstance, Term};
use crate::types::operation;

/// A log entry.
#[derive(Clone, Debug)]
pub(super) enum TestEntry {
    Open(NodeInstance),
    Command {
        session: u64,
        seq: u64,
        floor: u64,
        id: Option<String>,
        json: usize,
    },
    Renew {
        session: u64,
        floor: u64,
    },
    Undecodable,
    Internal,
    /// Raises the feature level, which is 3 at first.
    Level(u32),
}

impl TestEntry {
    /// Returns the payload of the entry, or `None` if it is internal to the protocol.
    fn payload(&self) -> Option<Bytes> {
        Some(match self {
            TestEntry::Open(instance) => operation::open(*instance),
            TestEntry::Command { session, seq, floor, id, json } => {
                let buf = CommandBuf::new(json.to_string().as_bytes());
                crate::types::testing::command(buf, id.as_deref(), Index(*session), *seq, *floor)
            }
            TestEntry::Renew { session, floor } => operation::renew(Index(*session), *floor),
            TestEntry::Undecodable => Bytes::from_static(b"\x09junk"),
            TestEntry::Internal | TestEntry::Level(_) => return None,
        })
    }
}

/// Applies this entry as the next one and returns the outcomes.
pub(super) fn step(rsm: &mut ReplicatedState, term: u64, entry: &TestEntry) -> Vec<SessionOutcome> {
    let (index, mut outcomes) = (rsm.applied().next(), Vec::new());
    match entry.payload() {
        Some(payload) => rsm.apply(index, Term(term), &payload, &mut outcomes),
        None => rsm.skip(index, Term(term)),
    }
    if let TestEntry::Level(level) = entry {
        rsm.set_feature_level(*level);
    }
    outcomes
}

/// A state machine that counts its commands. It replies to a number with a text of that length, and
/// to 0 with `Null`.
#[derive(Default)]
pub(super) struct TextMachine {
    /// Number of commands, shared with the test.
    applied: Arc<AtomicU64>,
    /// Index of the last entry that it had applied when it was created.
    applied_index: u64,
}

impl TextMachine {
    pub(super) fn value(length: usize) -> Value {
        if length == 0 { Value::Null } else { json!("x".repeat(length)) }
    }
}

impl StateMachine for TextMachine {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.applied.fetch_add(1, Ordering::Relaxed);
        TextMachine::value(entry.parse().unwrap_or_default())
    }

    fn query(&self, query: &Value) -> Value {
        json!({"asked": query, "applied": self.applied.load(Ordering::Relaxed)})
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    fn applied(&self) -> u64 {
        self.applied_index
    }
}

pub(super) fn instance(number: u64) -> NodeInstance {
    NodeInstance { node_id: NodeId(number.div_ceil(2)), boot_id: BootId(number) }
}

pub(super) fn rsm_with(own: NodeInstance, limits: &ReplyLimits) -> ReplicatedState {
    at_level_3(own, Box::new(TextMachine::default()), limits)
}

/// Request ids have no fingerprints at this level. The tests of fingerprints raise it.
pub(super) fn at_level_3(
    own: NodeInstance,
    machine: Box<dyn StateMachine>,
    limits: &ReplyLimits,
) -> ReplicatedState {
    let mut rsm = ReplicatedState::new("node0", own, Some(machine), Vec::new()).with_limits(limits);
    rsm.set_feature_level(3);
    rsm
}

fn new_rsm() -> ReplicatedState {
    rsm_with(instance(1), &ReplyLimits::default())
}

/// Returns a replicated state without a state machine.
fn plain() -> ReplicatedState {
    ReplicatedState::new("node0", instance(1), None, Vec::new())
}

fn open(number: u64) -> TestEntry {
    TestEntry::Open(instance(number))
}

fn command(session: u64, seq: u64, json: usize) -> TestEntry {
    TestEntry::Command { session, seq, floor: 0, id: None, json }
}

fn with_floor(session: u64, seq: u64, floor: u64) -> TestEntry {
    TestEntry::Command { session, seq, floor, id: None, json: 1 }
}

fn with_id(session: u64, seq: u64, id: &str, json: usize) -> TestEntry {
    TestEntry::Command { session, seq, floor: 0, id: Some(id.to_string()), json }
}

fn opened(session: u64) -> Vec<SessionOutcome> {
    vec![SessionOutcome::Opened { session: Index(session) }]
}

fn expired(session: u64) -> Vec<SessionOutcome> {
    vec![SessionOutcome::Expired { session: Index(session), has_all_replies: true }]
}

fn expired_earlier(session: u64) -> Vec<SessionOutcome> {
    vec![SessionOutcome::Expired { session: Index(session), has_all_replies: false }]
}

fn refused(session: u64, seq: u64, rsm: &ReplicatedState) -> Vec<SessionOutcome> {
    vec![SessionOutcome::Refused {
        session: Index(session),
        seq,
        index: rsm.applied(),
        is_late: false,
    }]
}

fn replied(session: u64, seq: u64, index: u64, term: u64, value: Value) -> Vec<SessionOutcome> {
    let reply = RawReply::new(index, term, Some(Output::Json(value)));
    vec![SessionOutcome::Replied { session: Index(session), seq, reply }]
}

fn newest(rsm: &ReplicatedState) -> Option<u64> {
    rsm.newest().map(|entry| entry.index)
}

/// Pitfall request-applied-twice: a command that two leaders appended is applied at its first
/// index, on every node.
#[test]
fn a_command_that_is_in_the_log_twice_is_applied_once() {
    let log = [open(1), command(1, 0, 5), TestEntry::Internal, command(1, 0, 5), command(1, 1, 6)];
    let (mut first, mut second) = (new_rsm(), rsm_with(instance(9), &ReplyLimits::default()));
    let outcomes: Vec<_> = log.iter().flat_map(|entry| step(&mut first, 3, entry)).collect();
    let values = ["xxxxx", "xxxxxx"].map(|value| json!(value));
    let [five, six] = values;
    let expected = [opened(1), replied(1, 0, 2, 3, five), replied(1, 1, 5, 3, six)].concat();
    assert_eq!(outcomes, expected);
    for entry in &log {
        step(&mut second, 3, entry);
    }
    assert_eq!(first.digest(), second.digest());
}

/// Pitfall request-applied-twice: an entry that was truncated before it was committed has no
/// effect, so its retry is applied once.
#[test]
fn a_truncated_entry_is_applied_when_it_is_retried() {
    let mut rsm = new_rsm();
    step(&mut rsm, 1, &open(1));
    // In term 1, the entry at index 2 was the command. The leader of term 2 replaced it.
    step(&mut rsm, 2, &TestEntry::Internal);
    assert_eq!(step(&mut rsm, 2, &command(1, 0, 1)), replied(1, 0, 3, 2, json!("x")));
    assert_eq!(step(&mut rsm, 2, &command(1, 0, 1)), []);
}

#[test]
fn a_command_never_creates_a_session() {
    let mut rsm = new_rsm();
    assert_eq!(step(&mut rsm, 1, &command(7, 0, 1)), []);
    assert_eq!(step(&mut rsm, 1, &with_id(7, 0, "a", 1)), []);
    assert_eq!(step(&mut rsm, 1, &TestEntry::Renew { session: 7, floor: 3 }), []);
    assert_eq!((newest(&rsm), rsm.remembered_ids()), (None, 0));
}

/// Pitfall request-applied-twice: a command whose request id was applied before is not applied
/// again, even in another session.
#[test]
fn a_repeated_request_id_gets_the_first_reply() {
    let mut rsm = new_rsm();
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &open(3));
    step(&mut rsm, 4, &with_id(2, 0, "order-17", 3));
    let first = replied(1, 0, 3, 4, json!("xxx"));
    assert_eq!(step(&mut rsm, 5, &with_id(1, 0, "order-17", 9)), first);
    assert_eq!(step(&mut rsm, 5, &with_id(1, 0, "order-17", 9)), [], "its sequence number is used");
    assert_eq!(step(&mut rsm, 5, &command(1, 0, 9)), []);
    assert_eq!(newest(&rsm), Some(3), "no later command was applied");
    let found = rsm.lookup("order-17").expect("it is remembered");
    assert_eq!((found.index, found.term, found.decode().value), (3, 4, json!("xxx")));
    let missing = RequestError::NotFound { id: "order-18".to_string() };
    assert_eq!(rsm.lookup("order-18"), Err(missing));
}

#[test]
fn the_oldest_id_is_forgotten_when_there_are_too_many() {
    let limits = ReplyLimits { max_ids: 2, ..ReplyLimits::default() };
    let mut rsm = rsm_with(instance(1), &limits);
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &with_id(1, 0, "a", 1));
    step(&mut rsm, 1, &with_id(1, 1, "b", 1));
    for seq in 2..100 {
        step(&mut rsm, 1, &command(1, seq, 1));
    }
    let again = step(&mut rsm, 1, &with_id(1, 100, "a", 1));
    assert_eq!(again, replied(1, 100, 2, 1, json!("x")), "the duplicate does not renew the id");
    step(&mut rsm, 1, &with_id(1, 101, "c", 1));
    assert!(rsm.lookup("a").is_err());
    assert!(rsm.lookup("b").is_ok());
    let index = rsm.applied().0 + 1;
    assert_eq!(step(&mut rsm, 1, &with_id(1, 102, "a", 2)), replied(1, 102, index, 1, json!("xx")));
}

#[test]
fn the_oldest_values_are_dropped_and_reported_as_not_kept() {
    let cost = VALUE_COST_BYTES + 12;
    let limits = ReplyLimits { max_kept_bytes: 2 * cost, ..ReplyLimits::default() };
    let mut rsm = rsm_with(instance(1), &limits);
    step(&mut rsm, 1, &open(1));
    for (seq, id) in ["a", "b", "c"].into_iter().enumerate() {
        let outcomes = step(&mut rsm, 1, &with_id(1, seq as u64, id, 10));
        assert_eq!(outcomes, replied(1, seq as u64, seq as u64 + 2, 1, json!("xxxxxxxxxx")));
    }
    let oldest = rsm.lookup("a").expect("the id is remembered");
    let oldest = oldest.decode();
    assert_eq!((oldest.index, oldest.value, oldest.value_kept), (2, Value::Null, false));
    assert!(rsm.lookup("b").expect("kept").decode().value_kept);
    let null = step(&mut rsm, 1, &with_id(1, 3, "d", 0));
    assert_eq!(null, replied(1, 3, 5, 1, Value::Null));
    assert!(rsm.lookup("d").expect("kept").decode().value_kept, "Null is always kept");
    let again = step(&mut rsm, 1, &with_id(1, 4, "a", 10));
    let reply = RawReply::new(2, 1, None);
    assert_eq!(again, [SessionOutcome::Replied { session: Index(1), seq: 4, reply }]);
}

/// A state machine that replies to a number with arrays of that depth.
struct NestingMachine;

impl NestingMachine {
    fn value(depth: usize) -> Value {
        (0..depth).fold(Value::Null, |inner, _| Value::Array(vec![inner]))
    }
}

impl StateMachine for NestingMachine {
    fn apply(&mut self, entry: &Entry) -> Value {
        NestingMachine::value(entry.parse().expect("a number"))
    }

    fn query(&self, _: &Value) -> Value {
        Value::Null
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// `serde_json` does not decode such a value, because this could overflow the stack.
#[test]
fn a_value_that_is_nested_too_deeply_is_reported_as_not_kept_by_all_nodes() {
    for (depth, is_kept) in [(MAX_DEPTH, true), (MAX_DEPTH + 1, false)] {
        let [mut own, mut other, mut restored] = [1, 3, 5].map(|number| {
            let machine = Box::new(NestingMachine);
            ReplicatedState::new("node", instance(number), Some(machine), Vec::new())
        });
        let value = NestingMachine::value(depth);
        let expected = RawReply::new(2, 1, is_kept.then(|| Output::Json(value.clone())));
        let log = [open(1), with_id(1, 0, "a", depth), with_id(1, 1, "a", depth)];
        let [_, first, repeated] = log.each_ref().map(|entry| step(&mut own, 1, entry));
        assert_eq!(first, replied(1, 0, 2, 1, value));
        let reply = expected.clone();
        assert_eq!(repeated, [SessionOutcome::Replied { session: Index(1), seq: 1, reply }]);

        log.iter().for_each(|entry| assert_eq!(step(&mut other, 1, entry), []));
        let snapshot = own.snapshot().expect("a snapshot");
        restored.restore_bytes(&snapshot, &mut Vec::new()).expect("a valid snapshot");
        for rsm in [own, other, restored] {
            assert_eq!(rsm.snapshot().expect("a snapshot"), snapshot);
            assert_eq!(rsm.lookup("a").as_ref(), Ok(&expected));
        }
    }
}

#[test]
fn a_value_is_freed_when_floor_id_and_session_release_it() {
    let limits = ReplyLimits { max_ids: 1, session_span: 6, ..ReplyLimits::default() };
    let mut rsm = rsm_with(instance(1), &limits);
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &with_id(1, 0, "a", 10));
    step(&mut rsm, 1, &TestEntry::Renew { session: 1, floor: 1 });
    assert!(rsm.cached_bytes() > 0, "the id still holds it");
    step(&mut rsm, 1, &with_id(1, 1, "b", 0));
    assert_eq!(rsm.cached_bytes(), 0);
    step(&mut rsm, 1, &command(1, 2, 10));
    assert!(rsm.cached_bytes() > 0);
    for _ in 0..7 {
        step(&mut rsm, 1, &TestEntry::Undecodable);
    }
    assert_eq!(rsm.session_age(Index(1)), None);
    assert_eq!((rsm.cached_bytes(), rsm.reply_slots()), (0, 0));
}

#[test]
fn only_applied_commands_reach_the_state_machine_and_the_commit_hooks() {
    let applied = Arc::new(AtomicU64::new(0));
    let machine = TextMachine { applied: Arc::clone(&applied), applied_index: 0 };
    let seen = Arc::new(Mutex::new(Vec::new()));
    let hook_entries = Arc::clone(&seen);
    let hook = Arc::new(move |node: &str, entry: &Entry| {
        assert!(crate::threads::callback_guard::inside_node());
        let id = entry.id().map(str::to_string);
        hook_entries.lock().unwrap().push((node.to_string(), entry.index, id, entry.value()));
    });
    let mut rsm = ReplicatedState::new("node7", instance(1), Some(Box::new(machine)), vec![hook]);
    let log = [
        open(1),
        command(1, 0, 5),
        command(1, 0, 5),
        with_id(1, 1, "a", 6),
        with_id(1, 2, "a", 7),
        command(9, 0, 8),
        command(1, u64::MAX, 9),
        TestEntry::Undecodable,
        TestEntry::Internal,
    ];
    for entry in &log {
        step(&mut rsm, 1, entry);
    }
    let first = ("node7".to_string(), 2, None, json!(5));
    let second = ("node7".to_string(), 4, Some("a".to_string()), json!(6));
    assert_eq!(*seen.lock().unwrap(), [first, second]);
    assert_eq!(applied.load(Ordering::Relaxed), 2);
    assert!(!crate::threads::callback_guard::inside_node());
}

#[test]
fn a_state_machine_with_its_own_storage_skips_applied_entries() {
    let applied = Arc::new(AtomicU64::new(0));
    let machine = TextMachine { applied: Arc::clone(&applied), applied_index: 3 };
    let mut rsm = ReplicatedState::new("node0", instance(1), Some(Box::new(machine)), Vec::new());
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &with_id(1, 0, "a", 5));
    let outcomes = step(&mut rsm, 1, &command(1, 1, 0));
    let reply = RawReply::new(3, 1, None);
    assert_eq!(outcomes, [SessionOutcome::Replied { session: Index(1), seq: 1, reply }]);
    assert_eq!(applied.load(Ordering::Relaxed), 0);
    assert!(!rsm.lookup("a").expect("remembered").decode().value_kept);
    assert_eq!(step(&mut rsm, 1, &command(1, 2, 1)), replied(1, 2, 4, 1, json!("x")));
    assert_eq!(applied.load(Ordering::Relaxed), 1);
}

#[test]
fn a_query_returns_the_state_machines_result_or_the_newest_value() {
    let mut with_machine = new_rsm();
    step(&mut with_machine, 1, &open(1));
    step(&mut with_machine, 1, &command(1, 0, 5));
    step(&mut with_machine, 2, &TestEntry::Internal);
    let reply = with_machine.query(br#"{"of": 1}"#).expect("it is JSON");
    assert_eq!((reply.index, reply.term, reply.output.is_some()), (3, 2, true));
    assert_eq!(reply.decode().value, json!({"asked": {"of": 1}, "applied": 1}));
    assert!(matches!(with_machine.query(b"{"), Err(RequestError::Invalid { .. })));

    let mut without = plain();
    assert_eq!(without.query(b"0").expect("no machine").decode().value, Value::Null);
    step(&mut without, 1, &open(1));
    assert_eq!(step(&mut without, 1, &command(1, 0, 5)), replied(1, 0, 2, 1, Value::Null));
    assert_eq!(without.query(b"0").expect("no machine").decode().value, json!(5));
}

/// The log exceeds the limits for sessions, sequence numbers and values.
#[test]
fn the_state_stays_within_its_limits() {
    let limits = ReplyLimits {
        max_sessions: 16,
        window: 4096,
        max_replies: 8192,
        max_ids: 500,
        max_kept_bytes: 10_000,
        ..ReplyLimits::default()
    };
    let mut rsm = rsm_with(instance(1), &limits);
    for number in 1..=40 {
        let session = rsm.applied().0 + 1;
        step(&mut rsm, 1, &open(number));
        for seq in [4095, 4096, u64::MAX, 2000, 511, 512, 0] {
            step(&mut rsm, 1, &with_id(session, seq, &format!("{number} {seq}"), 600));
            step(&mut rsm, 1, &TestEntry::Undecodable);
        }
    }
    assert!(rsm.reply_slots() <= limits.max_replies + 16 * 512);
    assert!(rsm.cached_bytes() <= limits.max_kept_bytes);
    assert!(rsm.remembered_ids() <= 500);
    // A session can always use its share, however much the others use.
    let session = rsm.applied().0 + 1;
    step(&mut rsm, 1, &open(1));
    assert_eq!(step(&mut rsm, 1, &command(session, 511, 1)).len(), 1);
    assert_eq!(step(&mut rsm, 1, &command(session, 512, 1)), refused(session, 512, &rsm));
}

#[test]
fn a_long_ring_buffer_frees_its_memory() {
    let mut rsm = plain();
    step(&mut rsm, 1, &open(1));
    step(&mut rsm, 1, &command(1, 100_000, 1));
    assert!(rsm.reply_capacity() > 100_000);
    step(&mut rsm, 1, &with_floor(1, 100_010, 100_001));
    assert!(rsm.reply_capacity() < 1024);
}

#[test]
#[should_panic(expected = "entry 3 of term 1 does not follow entry 1 of term 1")]
fn a_gap_in_the_log_panics() {
    let mut rsm = plain();
    rsm.skip(Index(1), Term(1));
    rsm.skip(Index(3), Term(1));
}

#[test]
fn the_replicated_state_can_move_to_another_thread() {
    fn moves<T: Send>() {}
    moves::<ReplicatedState>();
}
