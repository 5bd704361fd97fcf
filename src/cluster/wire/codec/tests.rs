use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::cluster::wire::membership::Hello;
use crate::sim::fuzz::message_of;
use crate::types::encoding::entry::{ENTRY_HAS_TERM, MAX_HOST_BYTES, put_member};
use crate::types::encoding::reader::varint_len;
use crate::types::ids::{NodeId, Term};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{MAX_MEMBERS, Member, MemberRole};
use crate::types::testing::entry_len;

fn encoded(message: &Message) -> Vec<u8> {
    let mut out = Vec::new();
    encode_message(message, &mut out);
    out
}

fn append_of(entries: Vec<LogEntry>) -> AppendEntries {
    AppendEntries {
        term: Term(7),
        seq: 1,
        prev_log_index: Index(1),
        prev_log_term: Term(1),
        leader_commit: Index(1),
        entries: entries.into(),
    }
}

fn client_entry(term: u64, bytes: &'static [u8]) -> LogEntry {
    LogEntry { term: Term(term), payload: Payload::Client(Bytes::from_static(bytes)) }
}

const CASES: u32 = if cfg!(debug_assertions) { 400 } else { 4_000 };

proptest! {
    #![proptest_config(ProptestConfig::with_cases(CASES))]

    /// The fuzz target `decoder` verifies that there is only one encoding of each message.
    #[test]
    fn messages_survive_a_round_trip(choices in vec(any::<u8>(), 0..400)) {
        let message = message_of(&choices);
        let bytes = encoded(&message);
        let length = bytes.len();
        prop_assert_eq!(decode_message(&bytes), Ok(message.clone()));
        prop_assert_eq!(decode_shared(&Bytes::from(bytes)), Ok(message.clone()));
        match message {
            Message::Raft(RaftMessage::AppendEntries(append)) => {
                let entries: usize = append.entries.iter().map(entry_len).sum();
                prop_assert!(length <= MAX_APPEND_BYTES + entries);
            }
            Message::Propose(propose) => {
                let operation_len = |operation: &Bytes| {
                    varint_len(operation.len() as u64) + operation.len()
                };
                let operations: usize = propose.operations.iter().map(operation_len).sum();
                prop_assert_eq!(length, 3 + operations);
            }
            _ => {}
        }
    }
}

#[test]
fn each_reason_for_a_refusal_survives_a_round_trip() {
    for reason in REFUSAL_REASONS {
        let outcome = ConfChangeOutcome::Refused(reason);
        let reply = Message::ConfChangeReply(ConfChangeReply { id: 1, permit: None, outcome });
        assert_eq!(decode_message(&encoded(&reply)), Ok(reply));
    }
}

#[test]
fn entries_of_the_leaders_term_have_two_bytes_of_overhead() {
    let bare = encoded(&Message::Raft(RaftMessage::AppendEntries(append_of(vec![])))).len();
    let entries = vec![client_entry(7, b"abc"); 100];
    assert_eq!(
        encoded(&Message::Raft(RaftMessage::AppendEntries(append_of(entries)))).len(),
        bare + 100 * (2 + 3)
    );
    // Each change of term adds one byte: here before the first and before the 51st entry.
    let entries = [vec![client_entry(6, b"abc"); 50], vec![client_entry(7, b"abc"); 50]].concat();
    assert_eq!(
        encoded(&Message::Raft(RaftMessage::AppendEntries(append_of(entries)))).len(),
        bare + 100 * (2 + 3) + 2
    );
}

#[test]
fn entries_share_the_bytes_of_their_message() {
    let append =
        Message::Raft(RaftMessage::AppendEntries(append_of(vec![client_entry(7, b"abcd"); 500])));
    let whole = Bytes::from(encoded(&append));
    let range = whole.as_ptr_range();
    let Ok(Message::Raft(RaftMessage::AppendEntries(shared))) = decode_shared(&whole) else {
        panic!()
    };
    let Ok(Message::Raft(RaftMessage::AppendEntries(copied))) = decode_message(&whole) else {
        panic!()
    };
    let starts = |append: &AppendEntries| -> Vec<usize> {
        let start = |entry: &LogEntry| match &entry.payload {
            Payload::Client(bytes) => bytes.as_ptr() as usize,
            _ => panic!(),
        };
        append.entries.iter().map(start).collect()
    };
    assert!(starts(&shared).iter().all(|start| range.contains(&(*start as *const u8))));
    // The reused buffer is copied once, and no entry refers to the buffer itself.
    assert!(starts(&copied).iter().all(|start| !range.contains(&(*start as *const u8))));
    assert!(starts(&copied).windows(2).all(|pair| pair[1] - pair[0] == 6));
}

#[test]
fn heartbeats_are_short() {
    let beat = Message::Raft(RaftMessage::Heartbeat(Heartbeat {
        term: Term(3),
        seq: 10_000,
        leader_commit: Index(1_000_000),
        quorum_age_us: 30_000,
        keep_from: Index(0),
    }));
    assert_eq!(encoded(&beat).len(), 1 + 1 + 2 + 3 + 3 + 1);
}

/// Pitfall invalid-datagram: a count is accepted only if enough bytes follow.
#[test]
fn counts_beyond_the_limit_or_the_input_are_rejected() {
    let claim = |kind_and_fields: &[u8], count: u64, rest: usize| {
        let mut bytes = kind_and_fields.to_vec();
        put_varint(&mut bytes, count);
        bytes.resize(bytes.len() + rest, 0);
        decode_message(&bytes).unwrap_err()
    };
    let append: &[u8] = &[KIND_APPEND_ENTRIES, 1, 1, 1, 1, 1];
    assert_eq!(claim(append, u64::MAX, 100), DecodeError::TooMany);
    assert_eq!(claim(append, MAX_ENTRIES as u64 + 1, 100_000), DecodeError::TooMany);
    assert_eq!(claim(append, 101, 100), DecodeError::TooShort);
    assert_eq!(claim(&[KIND_PROPOSE, 0], u64::MAX, 100), DecodeError::TooMany);
    assert_eq!(claim(&[KIND_PROPOSE, 0], 101, 100), DecodeError::TooShort);
    let bootstrapped: &[u8] = &[KIND_BOOTSTRAPPED, 1, 1, 2, 3, 4, 5, 6, 7, 8, 1, 0];
    assert_eq!(claim(bootstrapped, MAX_MEMBERS as u64 + 1, 10_000), DecodeError::TooMany);
    assert_eq!(claim(bootstrapped, 101, 100), DecodeError::TooShort);
    // A snapshot chunk and an operation that are shorter than their length fields claim.
    assert_eq!(
        claim(&[KIND_INSTALL_SNAPSHOT, 1, 1, 1, 1, 1, 0, 0, 0, 0, 1], 101, 100),
        DecodeError::TooShort
    );
    assert_eq!(decode_message(&[KIND_PROPOSE, 0, 1, 9, 1]), Err(DecodeError::TooShort));
}

#[test]
fn each_error_has_its_own_reason() {
    let refusal = |bytes: &[u8]| decode_message(bytes).unwrap_err();
    assert_eq!(refusal(&[]), DecodeError::TooShort);
    assert_eq!(refusal(&[0]), DecodeError::Kind);
    assert_eq!(refusal(&[KIND_FETCH_CHUNK_REPLY + 1]), DecodeError::Kind);
    assert_eq!(refusal(&[KIND_READ_INDEX, 0x80, 0]), DecodeError::Varint);
    assert_eq!(refusal(&[KIND_READ_INDEX, 1, 1]), DecodeError::Trailing);
    assert_eq!(refusal(&[KIND_REQUEST_VOTE_REPLY, 1, 2]), DecodeError::Malformed);
    assert_eq!(refusal(&[KIND_APPEND_ENTRIES_REPLY, 1, 1, 3]), DecodeError::Malformed);
    let entry = |bytes: &[u8]| refusal(&[&[KIND_APPEND_ENTRIES, 7, 1, 1, 1, 1, 1], bytes].concat());
    assert_eq!(entry(&[3]), DecodeError::TooShort);
    let liveness_entry = |head: u8, node_id: u8| [&[3, head, node_id][..], &[0; 15]].concat();
    assert_eq!(entry(&liveness_entry(0b1100, 1)), DecodeError::Malformed); // six relapses
    assert_eq!(entry(&liveness_entry(1, 0)), DecodeError::Malformed); // no node id
    assert_eq!(entry(&[9]), DecodeError::Malformed); // undefined kind
    assert_eq!(entry(&[16]), DecodeError::Malformed); // undefined bit
    assert_eq!(entry(&[ENTRY_HAS_TERM, 7]), DecodeError::Malformed); // redundant term
}

fn member_named(name: &str, voter: bool) -> Member {
    let address = ([127, 0, 0, 1], 1).into();
    let role = if voter { MemberRole::Voter } else { MemberRole::Learner };
    let node_id = Some(NodeId(u64::from(name.as_bytes()[0])));
    Member { name: name.to_string(), address, node_id, role }
}

/// Decodes a `Bootstrapped` message with these encoded members.
fn decode_bootstrapped(members: &[Vec<u8>]) -> Result<Message, DecodeError> {
    let mut bytes = vec![KIND_BOOTSTRAPPED, 1, 0, 0, 0, 0, 0, 0, 0, 0];
    bytes.extend([1, 0, members.len() as u8]); // versions, number of members
    bytes.extend(members.concat());
    bytes.push(0); // no former members
    bytes.extend([0, 0]); // empty history
    decode_message(&bytes)
}

fn member_bytes(member: &Member) -> Vec<u8> {
    let mut out = Vec::new();
    put_member(member, &mut out);
    out
}

#[test]
fn members_must_be_sorted_and_unique() {
    let [a, a_again, b] = [("a", true), ("a", false), ("b", true)]
        .map(|(name, voter)| member_bytes(&member_named(name, voter)));
    assert!(decode_bootstrapped(&[a.clone(), b.clone()]).is_ok());
    assert_eq!(decode_bootstrapped(&[a.clone(), a_again.clone()]), Err(DecodeError::Malformed));
    assert_eq!(decode_bootstrapped(&[b.clone(), a.clone()]), Err(DecodeError::Malformed));
    assert_eq!(decode_bootstrapped(&[a_again, a.clone()]), Err(DecodeError::Malformed));
    assert_eq!(decode_bootstrapped(&[a.clone(), a.clone()]), Err(DecodeError::Malformed));
    // The votes of one node id must not count for two members.
    let twice = Member { name: "b".to_string(), ..member_named("a", true) };
    assert_eq!(decode_bootstrapped(&[a, member_bytes(&twice)]), Err(DecodeError::Malformed));
}

#[test]
fn invalid_members_are_rejected() {
    let good = member_bytes(&member_named("abc", true));
    assert!(decode_bootstrapped(std::slice::from_ref(&good)).is_ok());
    let changed = |at: usize, to: u8| {
        let mut bytes = good.clone();
        bytes[at] = to;
        decode_bootstrapped(&[bytes]).unwrap_err()
    };
    assert_eq!(changed(0, 16), DecodeError::Malformed); // undefined bit
    assert_eq!(changed(0, 0b1101), DecodeError::Malformed); // both voter and joining
    assert_eq!(changed(1, 0), DecodeError::Malformed); // empty name
    assert_eq!(changed(1, 65), DecodeError::Malformed); // name too long
    assert_eq!(changed(2, 0xff), DecodeError::Malformed); // invalid UTF-8
    let node_id_at = good.len() - 8;
    assert_eq!(changed(node_id_at, 0), DecodeError::Malformed);
}

/// Pitfall invalid-datagram: encoding such an address again would panic.
#[test]
fn host_names_of_an_invalid_length_are_rejected() {
    let is_accepted = [0, 1, MAX_HOST_BYTES, MAX_HOST_BYTES + 1].map(|length| {
        let bytes = [&[2, length as u8][..], &vec![b'x'; length], &[1, 0]].concat();
        take_address(&mut Reader::over(&bytes)).is_ok()
    });
    assert_eq!(is_accepted, [false, true, true, false]);
}

/// Pitfall invalid-datagram: encoding such a history again would panic.
#[test]
fn the_indexes_in_the_history_of_a_membership_must_increase() {
    let is_accepted = |[forgotten, first, second]: [u8; 3]| {
        let mut bytes = vec![0; 8]; // cluster
        bytes.extend([1, 0, 0, 0, forgotten, 2]); // versions, no members, no former members
        for index in [first, second] {
            bytes.extend([1; 17].iter().chain([&index])); // instance, id, index
        }
        take_membership(&mut Reader::over(&bytes)).is_ok()
    };
    let histories = [[1, 2, 3], [2, 2, 3], [1, 3, 3], [1, 3, 2]];
    assert_eq!(histories.map(is_accepted), [true, false, false, false]);
}

#[test]
#[should_panic(expected = "a name has 1 to 64 bytes")]
fn encoding_a_name_that_is_too_long_panics() {
    let hello = Hello { name: "n".repeat(65), ..Hello::default() };
    encode_message(&Message::Hello(hello), &mut Vec::new());
}
