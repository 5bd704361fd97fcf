//! The messages between a remote client and a node.
//!
//! ```text
//!   handshake   1 hello       8 cookie or 0, text cluster name, padding
//!               2 challenge   8 cookie
//!               3 welcome     8 node id, 8 boot id of the session
//!               4 refused     1 reason
//!   unordered   5 ping
//!               6 pong        1 standing, n term, n commit index, n count, each voter: name, address,
//!                             n feature level (missing in release 0.1.0)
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

use crate::api::client::{RawReply, Request, RequestKind, RequestResult, StateQuery};
use crate::api::error::RequestError;
use crate::types::encoding::DecodeError;
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::encoding::content::Content;
use crate::types::encoding::entry::{put_address, put_name, take_address, take_name};
use crate::types::encoding::json::check_json;
use crate::types::encoding::output::Output;
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{ConfChange, MAX_VOTERS};

/// The cluster id in all frames between clients and nodes.
pub(super) const CLIENTS: ClusterId = ClusterId(u64::MAX);
/// Maximum number of unanswered calls on one connection.
pub(super) const MAX_IN_FLIGHT: usize = 8_192;
/// A message gets no further calls or results when it has this length, in bytes.
pub(super) const BATCH_BYTES: usize = 32 << 10;
/// Maximum length of the part of a snapshot that one call returns, in bytes.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum length of the value in a result, in bytes.
const MAX_OUTPUT_BYTES: usize = 16 << 20;
/// Minimum length of a hello in bytes. No answer to it is longer.
const HELLO_BYTES: usize = 32;

pub(super) const PING: u8 = 5;
pub(super) const PONG: u8 = 6;
pub(super) const CLOSE: u8 = 7;
pub(super) const CALLS: u8 = 8;
pub(super) const RESULTS: u8 = 9;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Handshake {
    Hello { cookie: u64, cluster_name: String },
    Challenge { cookie: u64 },
    Welcome(NodeInstance),
    OtherCluster,
    TooManyClients,
}

impl Handshake {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Handshake::Hello { cookie, cluster_name } => {
                let mut out = [&[1][..], &cookie.to_le_bytes()].concat();
                put_bytes(cluster_name.as_bytes(), &mut out);
                out.resize(out.len().max(HELLO_BYTES), 0);
                out
            }
            Handshake::Challenge { cookie } => [&[2][..], &cookie.to_le_bytes()].concat(),
            Handshake::Welcome(NodeInstance { node_id, boot_id }) => {
                [&[3][..], &node_id.0.to_le_bytes(), &boot_id.0.to_le_bytes()].concat()
            }
            Handshake::OtherCluster => vec![4, 0],
            Handshake::TooManyClients => vec![4, 1],
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Handshake, DecodeError> {
        let from = &mut Reader::over(bytes);
        Ok(match from.u8()? {
            1 if bytes.len() >= HELLO_BYTES => {
                Handshake::Hello { cookie: from.u64()?, cluster_name: from.text()?.to_string() }
            }
            2 => Handshake::Challenge { cookie: from.u64()? },
            3 => {
                let (node_id, boot_id) = (NodeId(from.u64()?), BootId(from.u64()?));
                Handshake::Welcome(NodeInstance { node_id, boot_id })
            }
            4 if from.flag()? => Handshake::TooManyClients,
            4 => Handshake::OtherCluster,
            _ => return Err(DecodeError::Kind),
        })
    }
}

/// How well a node can serve requests. A client prefers the highest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    Removed,
    WithoutLeader,
    WithLeader,
    Leader,
}

/// The answer to a ping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pong {
    pub(super) standing: Standing,
    pub(super) term: u64,
    pub(super) commit_index: u64,
    pub(super) voters: Vec<(String, NodeAddress)>,
    /// Comes last, because release 0.1.0 neither sends nor reads it. It is 0 then.
    pub(super) feature_level: u32,
}

impl Pong {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![PONG, self.standing as u8];
        for number in [self.term, self.commit_index, self.voters.len() as u64] {
            put_varint(&mut out, number);
        }
        for (name, address) in &self.voters {
            put_name(name, &mut out);
            put_address(address, &mut out);
        }
        put_varint(&mut out, self.feature_level.into());
        out
    }

    /// Decodes the bytes after the kind.
    pub(super) fn decode(from: &mut Reader<'_>) -> Result<Pong, DecodeError> {
        let standings =
            [Standing::Removed, Standing::WithoutLeader, Standing::WithLeader, Standing::Leader];
        let standing = *standings.get(usize::from(from.u8()?)).ok_or(DecodeError::Kind)?;
        let (term, commit_index) = (from.varint()?, from.varint()?);
        let voters = (0..from.count(MAX_VOTERS)?)
            .map(|_| Ok((take_name(from)?.to_string(), take_address(from)?)))
            .collect::<Result<_, DecodeError>>()?;
        let feature_level = if from.left() == 0 { 0 } else { from.varint()? };
        let feature_level = feature_level.try_into().map_err(|_| DecodeError::Malformed)?;
        Ok(Pong { standing, term, commit_index, voters, feature_level })
    }
}

/// A question or a request of a client.
#[derive(Clone, Debug)]
pub(super) enum Call {
    Request(Request),
    /// Returns `Status::to_remote_json`.
    Status,
    /// Returns the text for Prometheus as bytes.
    Metrics,
    /// Keeps a current snapshot for this connection, and returns its encoded `SnapshotMeta`.
    Backup,
    /// Returns the bytes of this snapshot from the offset on.
    Chunk(u64),
}

/// Appends a call. A request must have a timeout, and must not contain a function.
pub(super) fn put_call(call: &Call, out: &mut Vec<u8>) {
    let request = match call {
        Call::Status => return out.push(0),
        Call::Metrics => return out.push(1),
        Call::Backup => return out.push(2),
        Call::Chunk(offset) => {
            out.push(3);
            return put_varint(out, *offset);
        }
        Call::Request(request) => request,
    };
    let mut start = |kind: u8, flag: bool| {
        out.push(kind);
        put_varint(out, request.timeout_us.unwrap_or_default());
        out.push(u8::from(flag) | u8::from(request.is_after_commands) << 1);
        put_varint(out, request.pinned_since.map_or(0, NonZeroU64::get));
    };
    match &request.kind {
        RequestKind::Command { buf, id } => {
            start(4, false);
            put_bytes(id.as_deref().unwrap_or_default().as_bytes(), out);
            put_bytes(buf.value(), out);
        }
        RequestKind::Read { query: StateQuery::Json(json), is_local } => {
            start(5, *is_local);
            put_bytes(json, out);
        }
        RequestKind::Read { query: StateQuery::Id(id), .. } => {
            start(6, false);
            put_bytes(id.as_bytes(), out);
        }
        RequestKind::Change(change) => match &**change {
            ConfChange::Add { name, address, voter } => {
                start(7, *voter);
                put_name(name, out);
                put_address(address, out);
            }
            ConfChange::Remove { name } => {
                start(8, false);
                put_name(name, out);
            }
            ConfChange::Transfer { to } => {
                start(9, false);
                put_name(to, out);
            }
        },
        RequestKind::Compare => start(10, false),
        RequestKind::Read { query: StateQuery::Watch(json), .. } => {
            start(11, false);
            put_bytes(json, out);
        }
        RequestKind::Read { .. } | RequestKind::Invalid { .. } => {
            unreachable!("`Remote` does not queue {request:?}")
        }
    }
}

/// Decodes a call. A request passes the same checks as one of the node's own program.
pub(super) fn take_call(from: &mut Reader<'_>) -> Result<Call, DecodeError> {
    let kind = match from.u8()? {
        0 => return Ok(Call::Status),
        1 => return Ok(Call::Metrics),
        2 => return Ok(Call::Backup),
        3 => return Ok(Call::Chunk(from.varint()?)),
        kind => kind,
    };
    let (timeout_us, flags, pinned_since) = (from.varint()?, from.u8()?, from.varint()?);
    let flag = flags & 1 == 1;
    let check = |json: &str| check_json(json.as_bytes()).map_err(|error| error.to_string());
    let mut request = match kind {
        4 => {
            let (id, value) = (from.text()?, take_bytes(from)?);
            let checked = match Content::decode(value).ok_or(DecodeError::Malformed)? {
                Content::Json(json) => check(json),
                Content::Bytes(_) => Ok(()),
            };
            let command = |()| RequestKind::Command { buf: CommandBuf::new(value), id: None };
            Request::from_kind(checked.map(command)).id(id)
        }
        5 => {
            let json = from.text()?;
            let query = StateQuery::Json(json.as_bytes().into());
            Request::from_kind(check(json).map(|()| RequestKind::Read { query, is_local: flag }))
        }
        6 => Request::lookup(from.text()?),
        7 if flag => Request::add_member(take_name(from)?, take_address(from)?),
        7 => Request::add_learner(take_name(from)?, take_address(from)?),
        8 => Request::remove_member(take_name(from)?),
        9 => Request::transfer_leadership(take_name(from)?),
        10 => Request::compare_states(),
        11 => {
            let json = from.text()?;
            let query = StateQuery::Watch(json.as_bytes().into());
            Request::from_kind(check(json).map(|()| RequestKind::Read { query, is_local: true }))
        }
        _ => return Err(DecodeError::Kind),
    };
    request.timeout_us = Some(timeout_us);
    request.is_after_commands = flags & 2 == 2;
    request.pinned_since = NonZeroU64::new(pinned_since);
    Ok(Call::Request(request))
}

fn take_bytes<'a>(from: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let length = from.length()?;
    from.take(length)
}

/// Appends a result. A value that is too long is replaced by an error.
pub(super) fn put_result(result: &RequestResult, is_command: bool, out: &mut Vec<u8>) {
    let RawReply { index, term, output, age } = match result {
        Ok(reply) => reply,
        Err(error) => {
            out.push(0);
            return put_bytes(&serde_json::to_vec(error).unwrap_or_default(), out);
        }
    };
    let json;
    let (kind, value): (u8, &[u8]) = match output {
        None => (0, &[]),
        Some(Output::Json(value)) => {
            json = serde_json::to_vec(value).unwrap_or_default();
            (1, &json)
        }
        Some(Output::Text(text)) => (1, text.as_bytes()),
        Some(Output::Bytes(bytes)) => (2, bytes),
        Some(Output::Error(reason)) => (3, reason.as_bytes()),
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
        return put_result(&Err(error), is_command, out);
    }
    out.push(1);
    let age_us = age.map_or(0, |age| (age.as_micros() as u64).saturating_add(1));
    for number in [*index, *term, age_us] {
        put_varint(out, number);
    }
    out.push(kind);
    put_bytes(value, out);
}

pub(super) fn take_result(from: &mut Reader<'_>) -> Result<RequestResult, DecodeError> {
    if !from.flag()? {
        let json = serde_json::from_slice(take_bytes(from)?).unwrap_or_default();
        return Ok(Err(RequestError::from_json(&json).unwrap_or(RequestError::Unknown)));
    }
    let (index, term, age_us) = (from.varint()?, from.varint()?, from.varint()?);
    let (kind, length) = (from.u8()?, from.length()?);
    let output = match kind {
        0 if length == 0 => None,
        1 => Output::from_stored(from.take(length)?),
        2 => Some(Output::Bytes(from.take_shared(length)?)),
        3 => Some(Output::Error(String::from_utf8_lossy(from.take(length)?).into_owned())),
        _ => return Err(DecodeError::Kind),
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
        put_call(call, &mut bytes);
        take_call(&mut Reader::over(&bytes)).expect("a valid call")
    }

    proptest! {
        #[test]
        fn no_bytes_cause_a_panic(
            bytes in proptest::collection::vec(prop_oneof![0..12u8, any::<u8>()], 0..60),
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
            let request = request.within(Duration::from_micros(7)).after_commands();
            let call = Call::Request(request);
            let Call::Request(request) = decoded(&call) else { panic!("{call:?}") };
            assert_eq!((request.timeout_us, request.is_after_commands), (Some(7), true));
            assert!(format!("{call:?}").contains(&format!("{request:?}")), "{call:?}");
        }
    }

    /// The other nodes do not check a command again.
    #[test]
    fn a_command_with_invalid_json_is_invalid() {
        let kind = RequestKind::Command { buf: CommandBuf::new(b"{"), id: Some("a".into()) };
        let call = Call::Request(Request::from_kind(Ok(kind)));
        assert!(format!("{:?}", decoded(&call)).contains("Request::invalid"));
    }

    #[test]
    fn no_answer_is_longer_than_a_hello() {
        let hello = Handshake::Hello { cookie: 0, cluster_name: String::new() }.encode();
        assert_eq!(Handshake::decode(&hello[..hello.len() - 1]), Err(DecodeError::Kind));
        let welcome = Handshake::Welcome(NodeInstance::ANYONE);
        for answer in [welcome, Handshake::Challenge { cookie: 1 }, Handshake::TooManyClients] {
            assert!(answer.encode().len() <= hello.len());
            assert_eq!(Handshake::decode(&answer.encode()), Ok(answer));
        }
    }
}
