//! Tests of the snapshot format, field by field, and of fields with impossible values.

use crate::rsm::{ReplicatedState, ReplyLimits};
use crate::types::comparison_step::{ComparisonStart, ComparisonStep, DigestReport, StateStanding};
use crate::types::encoding::reader::put_varint;
use crate::types::ids::{Index, NodeId, Term};
use crate::types::internal_entry::InternalEntry;

use super::snapshot::{refusal, snapshot, with_hash_machine};
use super::{TestEntry, command, instance, open, plain, step, with_floor, with_id};

/// Encoded index, term and value of a reply. The index is 0 if the slot is free.
type ReplyFields = (u64, u64, u64);

/// Index, term, program version, id and value of the newest command.
type NewestFields = (u64, u64, u64, Vec<u8>, Vec<u8>);

const FREE: ReplyFields = (0, 0, 0);

#[derive(Clone)]
struct SessionFields {
    id: u64,
    instance: (u64, u64),
    last_used: u64,
    floor: u64,
    reply_slots: Vec<ReplyFields>,
}

#[derive(Clone)]
struct ClientFields {
    id: u64,
    /// The sequence number and the entry of the last command.
    last: (u64, u64),
    replies: Vec<(u64, ReplyFields)>,
}

/// The fields of a snapshot.
#[derive(Clone)]
struct SnapshotFields {
    version: u8,
    applied: u64,
    term: u64,
    program_version: u64,
    time_us: u64,
    client_entries: u64,
    skipped_until: u64,
    /// From version 8 on.
    diverged_at: u64,
    newest: Option<NewestFields>,
    values: (u64, Vec<Vec<u8>>),
    sessions: Vec<SessionFields>,
    /// From version 9 on. Version 10 has these three only if there are clients.
    first_use: u64,
    forgotten_until: u64,
    clients: Vec<ClientFields>,
    ids: (u64, Vec<(Vec<u8>, ReplyFields)>),
    /// The fingerprint of all ids.
    fingerprint: Option<[u8; 4]>,
    machine: (u8, Vec<u8>),
}

impl SnapshotFields {
    fn bytes(&self) -> Vec<u8> {
        let mut out = vec![self.version];
        let numbers = |out: &mut Vec<u8>, numbers: &[u64]| {
            numbers.iter().for_each(|number| put_varint(out, *number));
        };
        let text = |out: &mut Vec<u8>, text: &[u8]| {
            put_varint(out, text.len() as u64);
            out.extend_from_slice(text);
        };
        let reply = |out: &mut Vec<u8>, (index, term, value): ReplyFields| match index {
            0 => out.push(0),
            _ => numbers(out, &[index, term, value]),
        };
        numbers(&mut out, &[self.applied, self.term, self.program_version, self.time_us]);
        numbers(&mut out, &[self.client_entries, self.skipped_until]);
        if self.version >= 8 {
            numbers(&mut out, &[self.diverged_at]);
        }
        match &self.newest {
            Some((index, term, program_version, id, json)) => {
                numbers(&mut out, &[*index, *term, *program_version]);
                text(&mut out, id);
                text(&mut out, json);
            }
            None => out.push(0),
        }
        numbers(&mut out, &[self.values.0, self.values.1.len() as u64]);
        for run in self.values.1.chunk_by(|a, b| a.is_empty() == b.is_empty()) {
            match run[0].is_empty() {
                true => numbers(&mut out, &[0, run.len() as u64]),
                false => run.iter().for_each(|json| text(&mut out, json)),
            }
        }
        put_varint(&mut out, self.sessions.len() as u64);
        for SessionFields { id, instance, last_used, floor, reply_slots } in &self.sessions {
            put_varint(&mut out, *id);
            out.extend_from_slice(&instance.0.to_le_bytes());
            out.extend_from_slice(&instance.1.to_le_bytes());
            numbers(&mut out, &[*last_used, *floor, reply_slots.len() as u64]);
            reply_slots.iter().for_each(|slot| reply(&mut out, *slot));
        }
        if self.version == 10 {
            out.push(u8::from(!self.clients.is_empty()));
        }
        if !self.clients.is_empty() {
            numbers(&mut out, &[self.first_use, self.forgotten_until, self.clients.len() as u64]);
            for ClientFields { id, last, replies } in &self.clients {
                out.extend_from_slice(&id.to_le_bytes());
                numbers(&mut out, &[last.0, last.1, replies.len() as u64]);
                for (seq, first) in replies {
                    put_varint(&mut out, *seq);
                    reply(&mut out, *first);
                }
            }
        }
        numbers(&mut out, &[self.ids.0, self.ids.1.len() as u64]);
        for (id, first) in &self.ids.1 {
            if self.fingerprint.is_some() {
                out.push(0);
            }
            text(&mut out, id);
            reply(&mut out, *first);
            out.extend(self.fingerprint.iter().flatten());
        }
        out.push(self.machine.0);
        out.extend_from_slice(&self.machine.1);
        out
    }
}

fn limits() -> ReplyLimits {
    ReplyLimits {
        session_span: 5,
        max_sessions: 3,
        window: 16,
        max_replies: 12,
        max_ids: 6,
        max_clients: 3,
        max_replies_per_client: 2,
        max_client_replies: 3,
        max_kept_bytes: 4 * 32,
    }
}

/// The snapshot after the log of `the_encoding_matches_the_documented_format`.
fn fields() -> SnapshotFields {
    let (first, null) = ((4, 2, 2), (8, 3, 0));
    let reply_slots = vec![FREE, FREE, first, null];
    SnapshotFields {
        version: 10,
        applied: 9,
        term: 3,
        program_version: 5,
        time_us: 300,
        client_entries: 8,
        skipped_until: 0,
        diverged_at: 0,
        newest: Some((8, 3, 5, b"b".to_vec(), b"0".to_vec())),
        values: (1, vec![b"\"xxxxx\"".to_vec(), vec![]]),
        sessions: vec![
            SessionFields {
                id: 1,
                instance: (1, 1),
                last_used: 6,
                floor: 1,
                reply_slots: vec![first],
            },
            SessionFields { id: 2, instance: (1, 2), last_used: 7, floor: 7, reply_slots },
        ],
        first_use: 0,
        forgotten_until: 0,
        clients: vec![],
        ids: (0, vec![(b"a".to_vec(), first), (b"b".to_vec(), null)]),
        fingerprint: None,
        machine: (1, (((4 + 5) * 31 + 5 + 3) * 31 + 8u64).to_le_bytes().to_vec()),
    }
}

#[test]
fn the_encoding_matches_the_documented_format() {
    let mut rsm = with_hash_machine(instance(1), &limits());
    let in_term_2 = [
        open(1),
        open(2),
        TestEntry::Internal,
        TestEntry::Command { session: 2, seq: 9, floor: 7, id: Some("a".to_string()), json: 5 },
        command(1, 0, 3),
        TestEntry::Renew { session: 1, floor: 1 },
        with_id(1, 1, "a", 9),
    ];
    for entry in &in_term_2 {
        match entry {
            TestEntry::Internal => {
                rsm.apply_internal(Index(3), Term(2), &InternalEntry::Tick(300));
                rsm.set_program_version(5);
            }
            entry => drop(step(&mut rsm, 2, entry)),
        }
    }
    let null =
        TestEntry::Command { session: 2, seq: 10, floor: 7, id: Some("b".to_string()), json: 0 };
    step(&mut rsm, 3, &null);
    step(&mut rsm, 3, &TestEntry::Undecodable);
    assert_eq!(snapshot(&rsm), fields().bytes());

    let empty = [10, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    assert_eq!(snapshot(&plain()), empty);
}

#[test]
fn fingerprints_and_refusals_match_the_documented_format() {
    let mut rsm = plain();
    rsm.set_feature_level(3);
    let log = [open(1), with_id(1, 0, "a", 5), TestEntry::Level(4), with_id(1, 1, "b", 5)];
    log.iter().for_each(|entry| drop(step(&mut rsm, 1, entry)));
    step(&mut rsm, 1, &with_id(1, 2, "b", 6));
    let slots = [&[3, 2, 1, 0, 4, 1, 0, 4, 1][..], &[0xff; 9], &[1]].concat();
    let ids = [0, 2, 1, b'a', 2, 1, 0, 0, 1, b'b', 4, 1, 0];
    let fingerprint = [176, 31, 162, 93];
    let end = [&slots[..], &[0], &ids, &fingerprint, &[0]].concat();
    let bytes = snapshot(&rsm);
    assert_eq!((bytes[0], &bytes[bytes.len() - end.len()..]), (10, &end[..]));
}

#[test]
fn ids_are_hashes_from_level_6_on_and_older_texts_are_still_recognized() {
    let mut rsm = plain();
    rsm.set_feature_level(5);
    let log = [open(1), with_id(1, 0, "old", 5), TestEntry::Level(6), with_id(1, 1, "order-17", 5)];
    log.iter().for_each(|entry| drop(step(&mut rsm, 1, entry)));
    let hash = 0x2e75e6f9_518966ca_271e6422_69e49478_u128.to_le_bytes();
    let end = [&[0, 0][..], &hash, &[4, 1, 0], &[176, 31, 162, 93], &[0]].concat();
    let mut bytes = snapshot(&rsm);
    assert_eq!((bytes[0], &bytes[bytes.len() - end.len()..]), (11, &end[..]));

    let mut restored = plain();
    restored.restore_bytes(&bytes, &mut Vec::new()).expect("a valid snapshot");
    restored.set_feature_level(6);
    step(&mut restored, 1, &with_id(1, 2, "old", 5));
    step(&mut restored, 1, &with_id(1, 3, "order-17", 5));
    assert_eq!(restored.newest().map(|entry| entry.index), Some(4), "no retry is applied");

    bytes[0] = 10;
    assert!(plain().restore_bytes(&bytes, &mut Vec::new()).is_err());
}

#[test]
fn a_state_of_an_old_version_is_saved_in_the_newest_one() {
    let diverged = SnapshotFields { diverged_at: 5, ..fields() };
    for (version, newest) in [(7, fields()), (8, diverged), (9, fields_with_clients())] {
        let old = SnapshotFields { version, ..newest.clone() };
        let mut rsm = with_hash_machine(instance(1), &limits());
        rsm.restore_bytes(&old.bytes(), &mut Vec::new()).expect("a valid snapshot");
        assert_eq!(snapshot(&rsm), newest.bytes(), "version {version}");
    }
}

type Change = fn(&mut SnapshotFields);

/// In each case, one part of the snapshot has an extreme value that is still accepted.
#[test]
fn states_that_a_log_can_produce_are_accepted() {
    let cases: [(&str, Change); 11] = [
        ("unchanged", |_| {}),
        ("the highest index", |fields| fields.applied = (1 << 62) - 1),
        ("no internal entries", |fields| fields.applied = 8),
        ("all values were dropped", |fields| fields.values = (3, vec![])),
        ("one value for each entry", |fields| fields.values = (9, vec![])),
        ("values at the size limit", |fields| fields.values.1[0] = vec![b'1'; 96]),
        ("a value that was not kept", |fields| fields.ids.1[1].1.2 = 1),
        ("a session last used by the first entry", |fields| {
            fields.client_entries = 5;
            (fields.sessions[0].last_used, fields.sessions[1].last_used) = (1, 5);
        }),
        ("a session that expires with the next entry", |fields| fields.sessions[0].last_used = 3),
        ("the highest sequence number", |fields| fields.sessions[0].floor = u64::MAX),
        ("one id for each entry", |fields| fields.ids.0 = 6),
    ];
    for (what, change) in cases {
        let mut fields = fields();
        change(&mut fields);
        let mut rsm = with_hash_machine(instance(5), &limits());
        let result = rsm.restore_bytes(&fields.bytes(), &mut Vec::new());
        assert!(result.is_ok(), "{what}: {result:?}");
        assert_eq!(snapshot(&rsm), fields.bytes(), "{what}");
        for seq in 1..12 {
            step(&mut rsm, 3, &with_floor(2, seq + 7, seq));
        }
    }
}

/// Checks the error of each case: description, expected part of the text, change.
fn check(cases: &[(&str, &str, Change)]) {
    check_changes_of(&fields(), cases);
}

fn check_changes_of(valid: &SnapshotFields, cases: &[(&str, &str, Change)]) {
    for (what, expected, change) in cases {
        let mut fields = valid.clone();
        change(&mut fields);
        let text = refusal(&mut with_hash_machine(instance(1), &limits()), &fields.bytes());
        assert!(text.contains(expected), "{what}: {text}");
    }
}

#[test]
fn the_faults_of_a_state_are_restored_and_saved_again() {
    let bytes = SnapshotFields { skipped_until: 7, diverged_at: 5, ..fields() }.bytes();
    let mut rsm = with_hash_machine(instance(1), &limits());
    rsm.restore_bytes(&bytes, &mut Vec::new()).expect("a valid snapshot");
    assert_eq!(
        (rsm.summary().faults.skipped_until, rsm.summary().faults.diverged_at),
        (7, Some(Index(5)))
    );
    assert_eq!(snapshot(&rsm), bytes);
}

/// Applies a comparison in which this node has the digest `own`, and two other voters have 0.
fn compare(rsm: &mut ReplicatedState, own: u64, has_snapshot: bool) {
    let index = rsm.applied().next();
    let start = ComparisonStart { boot_id: instance(1).boot_id, number: 1, order: None };
    rsm.apply(index, Term(1), &ComparisonStep::Start(start).encode(), &mut Vec::new());
    if has_snapshot {
        rsm.on_snapshot();
    }
    for (node_id, digest) in [(instance(1).node_id, own), (NodeId(77), 0), (NodeId(78), 0)] {
        let report = DigestReport {
            index,
            node_id,
            program_version: 0,
            voters: 3,
            is_voter: true,
            digest: Some(digest),
            is_exact: true,
            cost_us: None,
            standing: Some(StateStanding {
                boot_id: instance(1).boot_id,
                uptime_us: 1,
                is_serving: true,
                is_exempt: false,
            }),
        };
        rsm.apply(
            rsm.applied().next(),
            Term(1),
            &ComparisonStep::Report(report).encode(),
            &mut Vec::new(),
        );
    }
}

#[test]
fn a_verdict_needs_a_snapshot_if_the_last_one_covers_its_comparison() {
    for has_snapshot in [false, true] {
        let mut rsm = with_hash_machine(instance(1), &limits());
        compare(&mut rsm, 1, has_snapshot);
        assert_eq!(rsm.summary().faults.diverged_at, Some(Index(1)));
        assert_eq!(rsm.summary().needs_snapshot, has_snapshot);
        rsm.on_snapshot();
        assert!(!rsm.summary().needs_snapshot);
    }
}

#[test]
fn a_state_that_is_equal_again_replaces_the_snapshot_with_its_fault() {
    let mut rsm = with_hash_machine(instance(1), &limits());
    compare(&mut rsm, 1, false);
    rsm.on_snapshot();
    compare(&mut rsm, 0, false);
    assert_eq!((rsm.summary().faults.diverged_at, rsm.summary().needs_snapshot), (None, true));
}

#[test]
fn impossible_headers_are_refused() {
    check(&[
        ("another version", "version", |fields| fields.version = 6),
        ("an index above the limit", "client entries", |fields| fields.applied = 1 << 62),
        ("more client entries than entries", "10 client", |fields| fields.client_entries = 10),
        ("a skipped command that does not exist", "skipped_until: 9", |fields| {
            fields.skipped_until = 9
        }),
        ("a comparison after the last entry", "diverged_at", |fields| fields.diverged_at = 10),
        ("the newest command after the last entry", "entry 10", |fields| {
            fields.newest = Some((10, 3, 5, vec![], b"0".to_vec()));
        }),
        ("the newest command in a later term", "of term 4", |fields| {
            fields.newest = Some((8, 4, 5, vec![], b"0".to_vec()));
        }),
        ("an id that is too long", "an id of 257 bytes", |fields| {
            fields.newest = Some((8, 3, 5, vec![b'i'; 257], b"0".to_vec()));
        }),
        ("an id that is not UTF-8", "malformed", |fields| {
            fields.newest = Some((8, 3, 5, vec![0xff], b"0".to_vec()));
        }),
        ("no value", "a value of 0 bytes", |fields| {
            fields.newest = Some((8, 3, 5, vec![], vec![]))
        }),
        ("JSON that is not UTF-8", "a value of 1 bytes", |fields| {
            fields.newest = Some((8, 3, 5, vec![], vec![0xff]));
        }),
        ("an invalid flag for the state machine", "malformed", |fields| fields.machine.0 = 2),
    ]);
    let empty = |term| [7, 0, term, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0];
    assert!(plain().restore_bytes(&empty(0), &mut Vec::new()).is_ok());
    assert!(refusal(&mut plain(), &empty(1)).contains("up to entry 0 of term 1"));
    let longer = [&empty(0)[..], &[0]].concat();
    assert!(refusal(&mut plain(), &longer).contains("trailing"));
}

#[test]
fn impossible_values_are_refused() {
    check(&[
        ("number 0, which means Null", "values from number 0", |fields| fields.values.0 = 0),
        ("more values than entries", "values from number 8", |fields| fields.values.0 = 8),
        ("a number far too high", "values from", |fields| fields.values.0 = u64::MAX),
        ("values without holders", "value 3 has no holder", |fields| fields.values.0 = 3),
        ("a held value without bytes", "ValueRef(1) does not exist", |fields| {
            fields.values.1[0].clear()
        }),
        ("an empty first value", "first value, number 3", |fields| {
            fields.values = (3, vec![vec![]])
        }),
        ("a value without a holder", "value 2 has no holder", |fields| {
            fields.values.1[1] = b"7".to_vec();
        }),
        ("values above the size limit", "values of 129 bytes", |fields| {
            fields.values.1[0] = vec![b'1'; 97];
        }),
        ("too many values", "too_many", |fields| fields.values.1 = vec![vec![]; 5]),
        ("a reference to a future value", "ValueRef(3) does not exist", |fields| {
            fields.ids.1[1].1.2 = 4;
        }),
        ("a reference above all values", "does not exist", |fields| fields.ids.1[1].1.2 = u64::MAX),
    ]);
}

#[test]
fn impossible_sessions_are_refused() {
    check(&[
        ("opened before the first entry", "session 0", |fields| fields.sessions[0].id = 0),
        ("out of order", "follows session 2", |fields| fields.sessions.swap(0, 1)),
        ("duplicate session", "follows session 1", |fields| fields.sessions[1].id = 1),
        ("opened by a future entry", "session 10", |fields| fields.sessions[1].id = 10),
        ("without a node id", "session 1", |fields| fields.sessions[0].instance.0 = 0),
        ("without a boot id", "session 1", |fields| fields.sessions[0].instance.1 = 0),
        ("two sessions of one node instance", "follows session 1", |fields| {
            fields.sessions[0].instance.1 = 2
        }),
        ("never used", "client entry 0 of 5", |fields| {
            fields.client_entries = 5;
            (fields.sessions[0].last_used, fields.sessions[1].last_used) = (0, 5);
        }),
        ("used by a future entry", "client entry 9", |fields| fields.sessions[0].last_used = 9),
        ("expired", "client entry 2", |fields| fields.sessions[0].last_used = 2),
        ("sequence numbers that overflow", "4 reply slots from", |fields| {
            fields.sessions[1].floor = u64::MAX - 2
        }),
        ("a free last slot", "is free", |fields| fields.sessions[1].reply_slots.push(FREE)),
        ("a ring buffer that is too long", "too_many", |fields| {
            fields.sessions[1].reply_slots = vec![(4, 2, 2); 17]
        }),
        ("too many", "too_many", |fields| {
            for id in 3..5 {
                let instance = (2, id);
                fields.sessions.push(SessionFields { id, instance, ..fields.sessions[0].clone() });
            }
        }),
        ("too many slots in total", "25 reply slots", |fields| {
            fields.sessions[0].reply_slots = vec![(4, 2, 2); 12];
            fields.sessions[1].reply_slots = vec![(4, 2, 2); 13];
        }),
        ("a reply to an entry after the newest command", "entry 9", |fields| {
            fields.sessions[1].reply_slots[3].0 = 9;
        }),
        ("a reply of a later term", "of term 4", |fields| fields.sessions[1].reply_slots[3].1 = 4),
        ("replies without a command", "the newest command is (0, 0)", |fields| {
            fields.newest = None
        }),
    ]);
}

#[test]
fn impossible_ids_are_refused() {
    check(&[
        ("more ids than entries", "ids from number 7", |fields| fields.ids.0 = 7),
        ("a number far too high", "ids from", |fields| fields.ids.0 = u64::MAX),
        ("an empty id, which announces a hash", "malformed", |fields| {
            fields.fingerprint = Some([0; 4]);
            fields.ids.1[0].0.clear();
        }),
        ("a long id", "id \"iii", |fields| fields.ids.1[0].0 = vec![b'i'; 257]),
        ("an id that is not UTF-8", "malformed", |fields| fields.ids.1[0].0 = vec![0xff]),
        ("duplicate id", "duplicate id \"a\"", |fields| fields.ids.1[1].0 = b"a".to_vec()),
        ("two ids at one index", "id \"b\"", |fields| {
            fields.ids.1[1] = (b"b".to_vec(), (4, 2, 2));
        }),
        ("without a reply", "malformed", |fields| fields.ids.1[1].1 = FREE),
        ("too many", "too_many", |fields| {
            fields.ids.1 = (1..11).map(|at| (vec![b'a' + at as u8], (at, 2, 0))).collect();
        }),
    ]);
}

/// The snapshot after the log of `the_encoding_of_clients_matches_the_documented_format`.
fn fields_with_clients() -> SnapshotFields {
    let null = |index| (index, 1, 0);
    let reply_slots = vec![null(7)];
    SnapshotFields {
        applied: 7,
        term: 1,
        program_version: 0,
        time_us: 0,
        client_entries: 7,
        newest: Some((7, 1, 0, b"~0000000000000004-9".to_vec(), b"0".to_vec())),
        values: (1, vec![]),
        sessions: vec![SessionFields {
            id: 1,
            instance: (1, 1),
            last_used: 7,
            floor: 7,
            reply_slots,
        }],
        first_use: 2,
        forgotten_until: 3,
        clients: vec![
            ClientFields { id: 3, last: (6, 6), replies: vec![(6, null(6))] },
            ClientFields { id: 4, last: (9, 7), replies: vec![(5, null(5)), (9, null(7))] },
        ],
        ids: (0, vec![]),
        machine: (1, (2..=7).fold(0u64, |total, index| total * 31 + index).to_le_bytes().to_vec()),
        ..fields()
    }
}

#[test]
fn the_encoding_of_clients_matches_the_documented_format() {
    for level in [2, 3] {
        let mut rsm = with_hash_machine(instance(1), &limits());
        rsm.set_feature_level(level);
        step(&mut rsm, 1, &open(1));
        for (seq, end) in (2..).zip(["1-1", "2-1", "3-1", "4-5", "3-6-4", "4-9"]) {
            let id = Some(format!("~000000000000000{end}"));
            step(&mut rsm, 1, &TestEntry::Command { session: 1, seq, floor: seq, id, json: 0 });
        }
        assert_eq!(snapshot(&rsm) == fields_with_clients().bytes(), level == 3);
    }
}

#[test]
fn impossible_clients_are_refused() {
    let valid = fields_with_clients();
    let mut rsm = with_hash_machine(instance(1), &limits());
    rsm.restore_bytes(&valid.bytes(), &mut Vec::new()).expect("a valid snapshot");
    let cases: [(&str, &str, Change); 19] = [
        ("never used", "from entry 0", |it| it.first_use = 0),
        ("first used by a future entry", "from entry 8", |it| it.first_use = 8),
        ("forgotten before the first use", "until entry 1", |it| it.forgotten_until = 1),
        ("forgotten after the newest command", "until entry 8", |it| it.forgotten_until = 8),
        ("older than a forgotten one", "at entry 6", |it| it.forgotten_until = 6),
        ("out of order", "0003 with", |it| it.clients.swap(0, 1)),
        ("duplicate client", "0003 with command 9", |it| it.clients[1].id = 3),
        ("a future command", "at entry 8", |it| {
            (it.clients[0].last, it.clients[0].replies) = ((6, 8), vec![]);
        }),
        ("a reply before the first use", "command 9", |it| it.clients[1].replies[0].1.0 = 1),
        ("numbers out of order", "command 9", |it| it.clients[1].replies[0].0 = 9),
        ("entries out of order", "command 9", |it| it.clients[1].replies[0].1.0 = 7),
        ("no last reply", "command 9", |it| it.clients[1].replies.truncate(1)),
        ("a reply after the last command", "command 8", |it| it.clients[1].last.0 = 8),
        ("a shared entry", "two clients", |it| it.clients[1].replies[0].1.0 = 6),
        ("a free slot", "malformed", |it| it.clients[1].replies[0].1 = FREE),
        ("a missing value", "does not exist", |it| it.clients[1].replies[0].1.2 = 2),
        ("too many", "too_many", |it| it.clients.extend(it.clients.clone())),
        ("too many replies of one", "too_many", |it| {
            it.clients[0].replies = vec![(6, (6, 1, 0)); 3]
        }),
        ("too many replies", "too_many", |it| it.clients[0].replies.insert(0, (1, (4, 1, 0)))),
    ];
    check_changes_of(&valid, &cases);
}
