//! The messages between a remote client and a node.
//!
//! ```text
//!   handshake   1 hello       8 cookie or 0, text cluster name, padding
//!               2 challenge   8 cookie
//!               3 welcome     8 node id, 8 boot id of the session
//!               4 refused     1 reason
//!   unordered   5 ping
//!               6 pong        1 standing, n term, n commit index, n count, each voter: name, address,
//!                             n feature level, 8 cluster id or 0, 1 reports a split, 1 is restored,
//!                             name of the node
//!               7 close
//!   ordered     8 calls       n number of this message, then each: n number, call
//!               9 results     each: n number of the call, result
//!
//!   call        1 kind, then for a request: n timeout, 1 flags, n pinned index, its fields
//!   result      0, error as JSON | 1, n index, n term, n age + 1 or 0, 1 kind of output, output
//! ```
//!
//! `n` is a varint. Texts and values start with their length.

use std::num::NonZeroU64;
use std::time::Duration;

use serde_json::Value;

use crate::api::error::RequestError;
use crate::api::reply::{RawReply, RequestResult};
use crate::api::request::{Request, RequestKind, StateQuery, check_id};
use crate::api::status::Role;
use crate::types::command_number::CommandNumber;
use crate::types::comparison_step::RepairOrder;
use crate::types::encoding::DecodeError;
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::encoding::content::Content;
use crate::types::encoding::entry::{put_address, put_name, take_address, take_name};
use crate::types::encoding::json::check_json;
use crate::types::encoding::output::{MAX_OUTPUT_BYTES, Output};
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};
use crate::types::limit::Limit;
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{ConfChange, MAX_VOTERS};

use super::call::Call;

/// The cluster id in all frames between clients and nodes.
pub(crate) const CLIENTS: ClusterId = ClusterId(u64::MAX);
/// Maximum number of clients of a node.
pub(super) const MAX_CLIENTS: usize = 1_024;
/// A node ends the session of a client that is silent for this time, in microseconds.
pub(super) const IDLE_TIMEOUT_US: u64 = 10_000_000;
/// A client gives up a node that is silent for two election timeouts, but not before this time, in
/// microseconds. It waits longer after it has repeated a query or a long call.
pub(crate) const MIN_SILENCE_US: u64 = 600_000;
/// Maximum number of unanswered calls on one connection.
pub(super) const MAX_IN_FLIGHT: Limit<usize> = Limit::new(8_192, 16..=32);
/// A message gets no further calls or results when it has this length, in bytes.
pub(super) const BATCH_BYTES: Limit<usize> = Limit::new(32 << 10, 16..=200);
/// Maximum length of the part of a snapshot that one call returns, in bytes.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;
/// Minimum length of a hello in bytes. No answer to it is longer.
const HELLO_BYTES: usize = 32;

/// Defines an enum for a byte on the wire, with the function `take` that decodes it.
macro_rules! kinds {
    ($(#[$doc:meta])* $visibility:vis $name:ident { $($variant:ident = $byte:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        $visibility enum $name {
            $($variant = $byte,)+
        }

        impl $name {
            pub(super) fn take(from: &mut Reader<'_>) -> Result<$name, DecodeError> {
                match from.u8()? {
                    $($byte => Ok($name::$variant),)+
                    _ => Err(DecodeError::Kind),
                }
            }
        }
    };
}

kinds! {
    /// The first byte of a message.
    pub(super) MessageKind {
        Hello = 1,
        Challenge = 2,
        Welcome = 3,
        Refused = 4,
        Ping = 5,
        Pong = 6,
        Close = 7,
        Calls = 8,
        Results = 9,
    }
}

kinds! {
    /// Why a node gives a client no session.
    pub(super) Refusal {
        OtherCluster = 0,
        TooManyClients = 1,
    }
}

kinds! {
    /// How well a node can serve requests. A client prefers the highest one.
    pub(crate) Standing {
        Removed = 0,
        WithoutLeader = 1,
        WithLeader = 2,
        Leader = 3,
    }
}

kinds! {
    CallKind {
        Status = 0,
        Metrics = 1,
        Backup = 2,
        Chunk = 3,
        Command = 4,
        Query = 5,
        Lookup = 6,
        Add = 7,
        Remove = 8,
        Transfer = 9,
        Compare = 10,
        Watch = 11,
        Cancel = 12,
        Bootstrap = 13,
        RepairMember = 14,
        RepairFrom = 15,
    }
}

kinds! {
    OutputKind {
        NotKept = 0,
        Json = 1,
        Bytes = 2,
        Error = 3,
    }
}

/// The flag of a local query, and of a new member that votes.
const LOCAL_OR_VOTER: u8 = 1;
const AFTER_COMMANDS: u8 = 2;
const URGENT: u8 = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Handshake {
    Hello { cookie: u64, cluster_name: String },
    Challenge { cookie: u64 },
    Welcome(NodeInstance),
    Refused(Refusal),
}

impl Handshake {
    pub(super) fn encode(&self) -> Vec<u8> {
        let message = |kind: MessageKind, numbers: &[u64]| {
            let numbers = numbers.iter().flat_map(|number| number.to_le_bytes());
            Vec::from_iter([kind as u8].into_iter().chain(numbers))
        };
        match self {
            Handshake::Hello { cookie, cluster_name } => {
                let mut out = message(MessageKind::Hello, &[*cookie]);
                put_bytes(cluster_name.as_bytes(), &mut out);
                out.resize(out.len().max(HELLO_BYTES), 0);
                out
            }
            Handshake::Challenge { cookie } => message(MessageKind::Challenge, &[*cookie]),
            Handshake::Welcome(NodeInstance { node_id, boot_id }) => {
                message(MessageKind::Welcome, &[node_id.0, boot_id.0])
            }
            Handshake::Refused(reason) => vec![MessageKind::Refused as u8, *reason as u8],
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Handshake, DecodeError> {
        let from = &mut Reader::over(bytes);
        Ok(match MessageKind::take(from)? {
            MessageKind::Hello if bytes.len() >= HELLO_BYTES => {
                Handshake::Hello { cookie: from.u64()?, cluster_name: from.text()?.to_string() }
            }
            MessageKind::Challenge => Handshake::Challenge { cookie: from.u64()? },
            MessageKind::Welcome => {
                let (node_id, boot_id) = (NodeId(from.u64()?), BootId(from.u64()?));
                Handshake::Welcome(NodeInstance { node_id, boot_id })
            }
            MessageKind::Refused => Handshake::Refused(Refusal::take(from)?),
            _ => return Err(DecodeError::Kind),
        })
    }
}

impl Standing {
    pub(crate) fn of(role: Role, has_leader: bool) -> Standing {
        match role {
            Role::Leader => Standing::Leader,
            Role::Removed | Role::Stopped => Standing::Removed,
            _ if has_leader => Standing::WithLeader,
            _ => Standing::WithoutLeader,
        }
    }
}

/// The answer to a ping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pong {
    pub(crate) standing: Standing,
    pub(crate) term: u64,
    pub(crate) commit_index: u64,
    pub(crate) voters: Vec<(String, NodeAddress)>,
    pub(crate) feature_level: u32,
    /// `None` if the node belongs to no cluster yet.
    pub(crate) cluster: Option<ClusterId>,
    /// Whether the node sees another cluster, even if it still serves.
    pub(crate) is_split: bool,
    /// Whether its log shows that the cluster was created from a backup.
    pub(crate) is_restored: bool,
    pub(crate) name: String,
}

impl Pong {
    pub(super) fn has_leader(&self) -> bool {
        self.standing >= Standing::WithLeader
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![MessageKind::Pong as u8, self.standing as u8];
        for number in [self.term, self.commit_index, self.voters.len() as u64] {
            put_varint(&mut out, number);
        }
        for (name, address) in &self.voters {
            put_name(name, &mut out);
            put_address(address, &mut out);
        }
        put_varint(&mut out, self.feature_level.into());
        out.extend(self.cluster.map_or(0, |id| id.0).to_le_bytes());
        out.extend([self.is_split, self.is_restored].map(u8::from));
        put_name(&self.name, &mut out);
        out
    }

    /// Decodes the bytes after the kind.
    pub(super) fn decode(from: &mut Reader<'_>) -> Result<Pong, DecodeError> {
        let (standing, term, commit_index) =
            (Standing::take(from)?, from.varint()?, from.varint()?);
        let voters = (0..from.count(MAX_VOTERS)?)
            .map(|_| Ok((take_name(from)?.to_string(), take_address(from)?)))
            .collect::<Result<_, DecodeError>>()?;
        Ok(Pong {
            standing,
            term,
            commit_index,
            voters,
            feature_level: from.varint()?.try_into().map_err(|_| DecodeError::Malformed)?,
            cluster: Some(ClusterId(from.u64()?)).filter(|id| id.0 != 0),
            is_split: from.flag()?,
            is_restored: from.flag()?,
            name: take_name(from)?.to_string(),
        })
    }
}

/// Appends a call. A request must have a timeout, and must not contain a function. A command must
/// have an id or a number.
pub(super) fn put_call(call: &Call, number: Option<CommandNumber>, out: &mut Vec<u8>) {
    let request = match call {
        Call::Status => return out.push(CallKind::Status as u8),
        Call::Metrics => return out.push(CallKind::Metrics as u8),
        Call::Backup => return out.push(CallKind::Backup as u8),
        Call::Chunk(offset) => {
            out.push(CallKind::Chunk as u8);
            return put_varint(out, *offset);
        }
        Call::Request(request) => request,
    };
    let mut start = |kind: CallKind, is_local_or_voter: bool| {
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        out.push(kind as u8);
        put_varint(out, request.timeout_us.unwrap_or_default());
        out.push(
            flag(LOCAL_OR_VOTER, is_local_or_voter)
                | flag(AFTER_COMMANDS, request.is_after_commands)
                | flag(URGENT, request.is_urgent),
        );
        put_varint(out, request.pinned_since.map_or(0, NonZeroU64::get));
    };
    match &request.kind {
        RequestKind::Command { buf } => {
            start(CallKind::Command, false);
            match number {
                Some(number) => put_number(number, out),
                None => put_bytes(buf.id(), out),
            }
            put_bytes(buf.value(), out);
        }
        RequestKind::Read { query: StateQuery::Json(json), is_local } => {
            start(CallKind::Query, *is_local);
            put_bytes(json, out);
        }
        RequestKind::Read { query: StateQuery::Id(id), .. } => {
            start(CallKind::Lookup, false);
            put_bytes(id.as_bytes(), out);
        }
        RequestKind::Change(change) => match &**change {
            ConfChange::Add { name, address, voter } => {
                start(CallKind::Add, *voter);
                put_name(name, out);
                put_address(address, out);
            }
            ConfChange::Remove { name } => {
                start(CallKind::Remove, false);
                put_name(name, out);
            }
            ConfChange::Transfer { to } => {
                start(CallKind::Transfer, false);
                put_name(to, out);
            }
        },
        RequestKind::Compare(order) => match order.as_deref() {
            None => start(CallKind::Compare, false),
            Some(RepairOrder::Member(name)) => {
                start(CallKind::RepairMember, false);
                put_name(name, out);
            }
            Some(RepairOrder::Reference(name)) => {
                start(CallKind::RepairFrom, false);
                put_name(name, out);
            }
        },
        RequestKind::Read { query: StateQuery::Bootstrap, .. } => start(CallKind::Bootstrap, false),
        RequestKind::Read { query: StateQuery::Watch(json), .. } => {
            start(CallKind::Watch, false);
            put_bytes(json, out);
        }
        RequestKind::Read { .. } | RequestKind::Until(_) | RequestKind::Invalid { .. } => {
            unreachable!("`Remote` does not queue {request:?}")
        }
    }
}

/// Appends the number of a command as its request id, whose length fits into one byte.
fn put_number(number: CommandNumber, out: &mut Vec<u8>) {
    let start = out.len();
    out.push(0);
    number.write(out);
    out[start] = (out.len() - start - 1) as u8;
}

/// Appends the cancellation of a call, in place of a call.
pub(super) fn put_cancel(out: &mut Vec<u8>) {
    out.push(CallKind::Cancel as u8);
}

/// Decodes a call, or returns `None` for a cancellation. A request passes the checks of the functions
/// that create one in the node's own program.
pub(super) fn take_call(from: &mut Reader<'_>) -> Result<Option<Call>, DecodeError> {
    Ok(Some(match CallKind::take(from)? {
        CallKind::Cancel => return Ok(None),
        CallKind::Status => Call::Status,
        CallKind::Metrics => Call::Metrics,
        CallKind::Backup => Call::Backup,
        CallKind::Chunk => Call::Chunk(from.varint()?),
        kind => Call::Request(take_request(kind, from)?),
    }))
}

fn take_request(kind: CallKind, from: &mut Reader<'_>) -> Result<Request, DecodeError> {
    let (timeout_us, flags, pinned_since) = (from.varint()?, from.u8()?, from.varint()?);
    let is_local_or_voter = flags & LOCAL_OR_VOTER != 0;
    let check = |json: &str| check_json(json.as_bytes()).map_err(|error| error.to_string());
    let read = |json, query, is_local| {
        Request::from_kind(check(json).map(|()| RequestKind::Read { query, is_local }))
    };
    let mut request = match kind {
        CallKind::Command => {
            let (id, value) = (from.text()?, take_bytes(from)?);
            let checked = match Content::decode(value).ok_or(DecodeError::Malformed)? {
                Content::Json(json) => check(json),
                Content::Bytes(_) => Ok(()),
            };
            let command = |()| RequestKind::Command { buf: CommandBuf::with_id(id, value) };
            Request::from_kind(checked.and_then(|()| check_id(id)).map(command))
        }
        CallKind::Query => {
            let json = from.text()?;
            read(json, StateQuery::Json(json.as_bytes().into()), is_local_or_voter)
        }
        CallKind::Watch => {
            let json = from.text()?;
            read(json, StateQuery::Watch(json.as_bytes().into()), true)
        }
        CallKind::Lookup => Request::lookup(from.text()?),
        CallKind::Add if is_local_or_voter => {
            Request::add_member(take_name(from)?, take_address(from)?)
        }
        CallKind::Add => Request::add_learner(take_name(from)?, take_address(from)?),
        CallKind::Remove => Request::remove_member(take_name(from)?),
        CallKind::Transfer => Request::transfer_leadership(take_name(from)?),
        CallKind::Compare => Request::compare_states(),
        CallKind::RepairMember => Request::repair_member(take_name(from)?),
        CallKind::RepairFrom => Request::repair_from(take_name(from)?),
        CallKind::Bootstrap => Request::bootstrap(),
        _ => return Err(DecodeError::Kind),
    };
    request.timeout_us = Some(timeout_us);
    request.is_after_commands = flags & AFTER_COMMANDS != 0;
    request.is_urgent = flags & URGENT != 0;
    request.pinned_since = NonZeroU64::new(pinned_since);
    Ok(request)
}

fn take_bytes<'a>(from: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let length = from.length()?;
    from.take(length)
}

/// Appends a result. A value that is too long is replaced by an error. Returns the length of such a
/// value in bytes, or else 0.
pub(super) fn put_result(result: &RequestResult, is_command: bool, out: &mut Vec<u8>) -> usize {
    let RawReply { index, term, output, age } = match result {
        Ok(reply) => reply,
        Err(error) => {
            out.push(0);
            put_bytes(&serde_json::to_vec(error).unwrap_or_default(), out);
            return 0;
        }
    };
    let json;
    let (kind, value): (OutputKind, &[u8]) = match output {
        None => (OutputKind::NotKept, &[]),
        Some(Output::Json(Value::Null)) => (OutputKind::Json, b"null"),
        Some(Output::Json(value)) => {
            json = serde_json::to_vec(value).unwrap_or_default();
            (OutputKind::Json, &json)
        }
        Some(Output::Text(text)) => (OutputKind::Json, text.as_bytes()),
        Some(Output::Bytes(bytes)) => (OutputKind::Bytes, bytes),
        Some(Output::Error(reason)) => (OutputKind::Error, reason.as_bytes()),
    };
    if value.len() > MAX_OUTPUT_BYTES {
        let reason = format!(
            "the result has {} bytes, and a remote client gets at most {MAX_OUTPUT_BYTES}",
            value.len()
        );
        let error = match is_command {
            true => RequestError::NoReply { index: *index, reason },
            false => RequestError::Invalid { reason },
        };
        put_result(&Err(error), is_command, out);
        return value.len();
    }
    out.push(1);
    let age_us = age.map_or(0, |age| (age.as_micros() as u64).saturating_add(1));
    for number in [*index, *term, age_us] {
        put_varint(out, number);
    }
    out.push(kind as u8);
    put_bytes(value, out);
    0
}

pub(super) fn take_result(from: &mut Reader<'_>) -> Result<RequestResult, DecodeError> {
    if !from.flag()? {
        let json = serde_json::from_slice(take_bytes(from)?).unwrap_or_default();
        return Ok(Err(RequestError::from_json(&json).unwrap_or(RequestError::Unknown)));
    }
    let (index, term, age_us) = (from.varint()?, from.varint()?, from.varint()?);
    let (kind, length) = (OutputKind::take(from)?, from.length()?);
    let output = match kind {
        OutputKind::NotKept if length == 0 => None,
        OutputKind::NotKept => return Err(DecodeError::Malformed),
        OutputKind::Json => match from.take(length)? {
            b"null" => Some(Output::Json(Value::Null)),
            json => Output::from_stored(json),
        },
        OutputKind::Bytes => Some(Output::Bytes(from.take_shared(length)?)),
        OutputKind::Error => {
            Some(Output::Error(String::from_utf8_lossy(from.take(length)?).into_owned()))
        }
    };
    let age = age_us.checked_sub(1).map(Duration::from_micros);
    Ok(Ok(RawReply { index, term, output, age }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decoded(call: &Call) -> Call {
        let mut bytes = Vec::new();
        put_call(call, None, &mut bytes);
        take_call(&mut Reader::over(&bytes)).expect("a valid call").expect("no cancellation")
    }

    proptest! {
        #[test]
        fn no_bytes_cause_a_panic(
            bytes in proptest::collection::vec(prop_oneof![0..13u8, any::<u8>()], 0..60),
        ) {
            let _ = Handshake::decode(&bytes);
            let _ = Pong::decode(&mut Reader::over(&bytes));
            let _ = take_call(&mut Reader::over(&bytes));
            let _ = take_result(&mut Reader::over(&bytes));
        }
    }

    #[test]
    fn each_request_arrives_unchanged() {
        let requests = [
            Request::from("a").id("b"),
            Request::bytes([0, 255]).id("b"),
            Request::query(&[1]),
            Request::local(&[1]),
            Request::lookup("b"),
            Request::add_member("c", "host:1"),
            Request::add_learner("c", "[::1]:1"),
            Request::remove_member("c"),
            Request::transfer_leadership("c"),
            Request::compare_states(),
        ];
        for request in requests {
            let request = request.within(Duration::from_micros(7)).after_commands().urgent();
            let call = Call::Request(request);
            let Call::Request(request) = decoded(&call) else { panic!("{call:?}") };
            assert_eq!(
                (request.timeout_us, request.is_after_commands, request.is_urgent),
                (Some(7), true, true)
            );
            assert!(format!("{call:?}").contains(&format!("{request:?}")), "{call:?}");
        }
    }

    #[test]
    fn a_pong_survives_a_round_trip() {
        let pong = Pong {
            standing: Standing::Leader,
            term: 2,
            commit_index: 7,
            voters: vec![("b".to_string(), NodeAddress::from("host:1"))],
            feature_level: 3,
            cluster: Some(ClusterId(9)),
            is_split: true,
            is_restored: false,
            name: "a".to_string(),
        };
        assert_eq!(Pong::decode(&mut Reader::over(&pong.encode()[1..])), Ok(pong));
    }

    /// The other nodes do not check a command again.
    #[test]
    fn a_command_with_invalid_json_is_invalid() {
        let kind = RequestKind::Command { buf: CommandBuf::with_id("a", b"{") };
        let call = Call::Request(Request::from_kind(Ok(kind)));
        assert!(format!("{:?}", decoded(&call)).contains("Request::invalid"));
    }

    #[test]
    fn no_answer_is_longer_than_a_hello() {
        let hello = Handshake::Hello { cookie: 0, cluster_name: String::new() }.encode();
        assert_eq!(Handshake::decode(&hello[..hello.len() - 1]), Err(DecodeError::Kind));
        let welcome = Handshake::Welcome(NodeInstance::ANYONE);
        let refused = Handshake::Refused(Refusal::TooManyClients);
        for answer in [welcome, Handshake::Challenge { cookie: 1 }, refused] {
            assert!(answer.encode().len() <= hello.len());
            assert_eq!(Handshake::decode(&answer.encode()), Ok(answer));
        }
    }
}
