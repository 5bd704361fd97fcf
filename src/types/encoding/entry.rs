//! The encoding of log entries and memberships, in datagrams and on disk.
//!
//! In the table, `n` is a varint (`reader`), and a number in front of a field is the length of the
//! field in bytes. Numbers are little endian.
//!
//! ```text
//!   entry        1 head: bits 0, 1 and 3 are the payload kind, bit 2: has term
//!                n term, if bit 2 is set. Otherwise the entry has the term of the previous
//!                  entry. For the first entry of a message, this is the term of the message
//!                payload 0  Empty
//!                        1  Members  membership
//!                        2  Client   n length, bytes
//!                        3  Liveness  1 head: bit 0 up, bits 1 to 3 number of relapses (0 to 5),
//!                           bit 4 has tags, bit 5 has stopped; 8 node id, 8 boot id;
//!                           tags, if bit 4 is set
//!                        8  Tick     n time in microseconds
//!                        9  Restored  n Unix time in microseconds; from feature level 3 on
//!   membership   8 cluster id, n feature level, plus 2^32 if it has a time and 2^33 if it has a token
//!                  base, n program version
//!                n Unix time of the creation in microseconds; never 0, and from feature level 4 on
//!                n token base; never 0, and from feature level 5 on
//!                n count, then each member, sorted by name, with unique node ids
//!                n count, then each former member, with a node id
//!                history
//!   history      n index of the newest request that was removed from the history, or 0
//!                n count, then each request: 8 node id, 8 boot id, n request id, n index.
//!                  The indexes increase
//!   member       1 head: bit 0 voter, bit 1 promoting learner, bit 2 has node id.
//!                  Bits 0 and 1 exclude each other, and both are 0 for a former member
//!                name, address
//!                8 node id, if bit 2 is set; never 0
//!   address      1 kind: 0  4 IPv4 address, 2 port
//!                        1  16 IPv6 address, 2 port, n flow, n scope
//!                        2  1 length (1 to 253), host name, 2 port
//!   tags         n count, then each tag, sorted by name: n length, name, n length, value.
//!                  Only a member that is up has tags, and only from feature level 2 on
//!   name         1 length (1 to 64), UTF-8
//! ```

use std::collections::VecDeque;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use bytes::Bytes;

use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::{LivenessEntry, MAX_RELAPSES, MAX_TAG_BYTES, Tags, tag_bytes};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::ClusterVersions;
use crate::types::membership::{
    ConfChangeHistory, MAX_FORMER, MAX_HISTORY, MAX_MEMBERS, Member, MemberRole, Membership,
    RecordedConfChange, RemovedMember,
};

use super::DecodeError;
use super::reader::{Reader, put_bytes, put_varint};

/// Maximum length of a member's name in bytes. The minimum is 1.
pub const MAX_NAME_BYTES: usize = 64;
/// Maximum length of a host name in bytes (RFC 1035). The minimum is 1.
pub const MAX_HOST_BYTES: usize = 253;
/// Number of entries or operations for which memory is reserved before they are decoded.
pub const MAX_RESERVED_COUNT: usize = 1_024;
const PAYLOAD_EMPTY: u8 = 0;
const PAYLOAD_MEMBERS: u8 = 1;
const PAYLOAD_CLIENT: u8 = 2;
const PAYLOAD_LIVENESS: u8 = 3;
const PAYLOAD_TICK: u8 = 8;
const PAYLOAD_RESTORED: u8 = 9;
const PAYLOAD_BITS: u8 = 0b1011;
/// The bit in the head of an entry which indicates that a term follows.
pub const ENTRY_HAS_TERM: u8 = 0b100;

const LIVENESS_HAS_TAGS: u8 = 0b1_0000;
const LIVENESS_HAS_STOPPED: u8 = 0b10_0000;

const MEMBERSHIP_HAS_TIME: u64 = 1 << 32;
const MEMBERSHIP_HAS_TOKEN_BASE: u64 = 1 << 33;

const MEMBER_IS_VOTER: u8 = 0b001;
const MEMBER_IS_PROMOTING: u8 = 0b010;
const MEMBER_HAS_NODE_ID: u8 = 0b100;

const ADDRESS_IPV4: u8 = 0;
const ADDRESS_IPV6: u8 = 1;
const ADDRESS_HOST: u8 = 2;

/// Appends entries. `term_before` is the term of the entry before them. In a message, it is the term
/// of the message.
pub fn put_entries(entries: &[LogEntry], mut term_before: Term, out: &mut Vec<u8>) {
    for entry in entries {
        put_entry(entry, term_before, out);
        term_before = entry.term;
    }
}

/// Appends an entry. `term_before` is the term of the previous entry. For the first entry of a
/// message, it is the term of the message.
pub(in crate::types) fn put_entry(entry: &LogEntry, term_before: Term, out: &mut Vec<u8>) {
    if let Some(client_data) = put_entry_head(entry, term_before, out) {
        out.extend_from_slice(client_data);
    }
}

/// Like `put_entry`, but returns the client data at the end of the entry instead of appending them.
#[inline]
pub fn put_entry_head<'a>(
    entry: &'a LogEntry,
    term_before: Term,
    out: &mut Vec<u8>,
) -> Option<&'a Bytes> {
    let payload = match &entry.payload {
        Payload::Internal(InternalEntry::Empty) => PAYLOAD_EMPTY,
        Payload::Internal(InternalEntry::Members(_)) => PAYLOAD_MEMBERS,
        Payload::Client(_) => PAYLOAD_CLIENT,
        Payload::Internal(InternalEntry::Liveness(_) | InternalEntry::Tagged(_)) => {
            PAYLOAD_LIVENESS
        }
        Payload::Internal(InternalEntry::Tick(_)) => PAYLOAD_TICK,
        Payload::Internal(InternalEntry::Restored(_)) => PAYLOAD_RESTORED,
    };
    if entry.term == term_before {
        out.push(payload);
    } else {
        out.push(payload | ENTRY_HAS_TERM);
        put_varint(out, entry.term.0);
    }
    match &entry.payload {
        Payload::Internal(InternalEntry::Empty) => {}
        Payload::Internal(InternalEntry::Members(membership)) => put_membership(membership, out),
        Payload::Client(bytes) => {
            put_varint(out, bytes.len() as u64);
            return Some(bytes);
        }
        Payload::Internal(InternalEntry::Liveness(liveness_entry)) => {
            put_liveness_entry(*liveness_entry, &Tags::new(), out)
        }
        Payload::Internal(InternalEntry::Tagged(up)) => put_liveness_entry(up.0, &up.1, out),
        Payload::Internal(InternalEntry::Tick(time_us) | InternalEntry::Restored(time_us)) => {
            put_varint(out, *time_us)
        }
    }
    None
}

/// Decodes the number of entries and the entries. Returns an error if there are more than `limit`.
/// `term_before` is the same as for `put_entries`.
pub fn take_entries(
    reader: &mut Reader<'_>,
    limit: usize,
    mut term_before: Term,
) -> Result<Vec<LogEntry>, DecodeError> {
    let count = reader.count(limit)?;
    let mut entries = Vec::with_capacity(count.min(MAX_RESERVED_COUNT));
    for _ in 0..count {
        let entry = take_entry(reader, term_before)?;
        term_before = entry.term;
        entries.push(entry);
    }
    Ok(entries)
}

/// Decodes an entry. `term_before` is the same as for `put_entry`.
#[inline(always)]
fn take_entry(reader: &mut Reader<'_>, term_before: Term) -> Result<LogEntry, DecodeError> {
    let head = reader.u8()?;
    if head & !(PAYLOAD_BITS | ENTRY_HAS_TERM) != 0 {
        return Err(DecodeError::Malformed);
    }
    let term = if head & ENTRY_HAS_TERM == 0 { term_before } else { take_term(reader)? };
    if head & ENTRY_HAS_TERM != 0 && term == term_before {
        return Err(DecodeError::Malformed); // the term must be omitted
    }
    let payload = match head & PAYLOAD_BITS {
        PAYLOAD_EMPTY => Payload::Internal(InternalEntry::Empty),
        PAYLOAD_MEMBERS => {
            Payload::Internal(InternalEntry::Members(Box::new(take_membership(reader)?)))
        }
        PAYLOAD_CLIENT => Payload::Client(take_operation(reader)?),
        PAYLOAD_LIVENESS => {
            let (entry, tags) = take_liveness_entry(reader)?;
            Payload::Internal(InternalEntry::of_liveness(entry, &tags))
        }
        PAYLOAD_TICK => Payload::Internal(InternalEntry::Tick(reader.varint()?)),
        PAYLOAD_RESTORED => Payload::Internal(InternalEntry::Restored(reader.varint()?)),
        _ => return Err(DecodeError::Malformed),
    };
    Ok(LogEntry { term, payload })
}

/// Appends a liveness entry.
pub fn put_liveness_entry(liveness_entry: LivenessEntry, tags: &Tags, out: &mut Vec<u8>) {
    let LivenessEntry { instance, up, relapses, has_stopped } = liveness_entry;
    assert!(relapses <= MAX_RELAPSES, "{relapses} relapses exceed the limit");
    assert!(instance.node_id.0 != 0, "the liveness of the node id zero");
    assert!(up || tags.is_empty(), "a member that is down has tags");
    assert!(!(up && has_stopped), "a member that has stopped is up");
    let has_tags = if tags.is_empty() { 0 } else { LIVENESS_HAS_TAGS };
    let has_stopped = if has_stopped { LIVENESS_HAS_STOPPED } else { 0 };
    out.push(u8::from(up) | relapses << 1 | has_tags | has_stopped);
    put_instance(instance, out);
    if !tags.is_empty() {
        put_tags(tags, out);
    }
}

/// Decodes a liveness entry.
pub fn take_liveness_entry(reader: &mut Reader<'_>) -> Result<(LivenessEntry, Tags), DecodeError> {
    let head = reader.u8()?;
    let (up, has_tags) = (head & 1 == 1, head & LIVENESS_HAS_TAGS != 0);
    let has_stopped = head & LIVENESS_HAS_STOPPED != 0;
    let relapses = (head & !(LIVENESS_HAS_TAGS | LIVENESS_HAS_STOPPED)) >> 1;
    let instance = take_instance(reader)?;
    if relapses > MAX_RELAPSES || instance.node_id.0 == 0 || has_tags && !up || has_stopped && up {
        return Err(DecodeError::Malformed);
    }
    let tags = if has_tags { take_tags(reader)? } else { Tags::new() };
    Ok((LivenessEntry { instance, up, relapses, has_stopped }, tags))
}

/// Appends tags. Panics if there are none, or if they are too long.
pub fn put_tags(tags: &Tags, out: &mut Vec<u8>) {
    assert!(!tags.is_empty() && tag_bytes(tags) <= MAX_TAG_BYTES, "invalid tags: {tags:?}");
    put_varint(out, tags.len() as u64);
    for text in tags.iter().flat_map(|(name, value)| [name, value]) {
        put_bytes(text.as_bytes(), out);
    }
}

/// Decodes at least one tag.
pub fn take_tags(reader: &mut Reader<'_>) -> Result<Tags, DecodeError> {
    let (mut tags, mut bytes, mut previous) = (Tags::new(), 0, "");
    for _ in 0..reader.count(MAX_TAG_BYTES)? {
        let (name, value) = (reader.text()?, reader.text()?);
        bytes += name.len() + value.len();
        if name <= std::mem::replace(&mut previous, name) || bytes > MAX_TAG_BYTES {
            return Err(DecodeError::Malformed);
        }
        tags.insert(name.to_string(), value.to_string());
    }
    if tags.is_empty() { Err(DecodeError::Malformed) } else { Ok(tags) }
}

/// Decodes an operation.
#[inline(always)]
pub fn take_operation(reader: &mut Reader<'_>) -> Result<Bytes, DecodeError> {
    let length = reader.length()?;
    reader.take_shared(length)
}

/// Appends a name. Panics if it is empty or too long.
pub fn put_name(name: &str, out: &mut Vec<u8>) {
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len());
    assert!(is_valid, "a name has 1 to {MAX_NAME_BYTES} bytes, not {}", name.len());
    out.push(name.len() as u8);
    out.extend_from_slice(name.as_bytes());
}

/// Decodes a name.
pub fn take_name<'a>(reader: &mut Reader<'a>) -> Result<&'a str, DecodeError> {
    let length = usize::from(reader.u8()?);
    if !(1..=MAX_NAME_BYTES).contains(&length) {
        return Err(DecodeError::Malformed);
    }
    std::str::from_utf8(reader.take(length)?).map_err(|_| DecodeError::Malformed)
}

/// Appends a membership. Panics if it is invalid.
pub fn put_membership(membership: &Membership, out: &mut Vec<u8>) {
    assert!(membership.is_valid(), "an invalid membership: {membership:?}");
    out.extend_from_slice(&membership.cluster.0.to_le_bytes());
    let optional = [
        (MEMBERSHIP_HAS_TIME, membership.created_us),
        (MEMBERSHIP_HAS_TOKEN_BASE, membership.token_base),
    ];
    let present = optional.into_iter().filter(|(_, number)| *number != 0);
    let flags: u64 = present.clone().map(|(flag, _)| flag).sum();
    put_varint(out, u64::from(membership.versions.features) | flags);
    put_varint(out, membership.versions.program.into());
    present.for_each(|(_, number)| put_varint(out, number));
    put_varint(out, membership.members.len() as u64);
    for member in &membership.members {
        put_member(member, out);
    }
    put_varint(out, membership.removed.len() as u64);
    for member in &membership.removed {
        put_member(&as_member(member), out);
    }
    put_history(&membership.history, out);
}

fn put_history(history: &ConfChangeHistory, out: &mut Vec<u8>) {
    let ConfChangeHistory { recent, forgotten } = history;
    assert!(recent.len() <= MAX_HISTORY, "{} requests exceed the limit", recent.len());
    let indexes = [*forgotten].into_iter().chain(recent.iter().map(|request| request.index));
    assert!(indexes.is_sorted_by(|a, b| a < b), "the indexes do not increase: {history:?}");
    put_varint(out, forgotten.0);
    put_varint(out, recent.len() as u64);
    for RecordedConfChange { from, id, index } in recent {
        put_instance(*from, out);
        put_varint(out, *id);
        put_varint(out, index.0);
    }
}

fn take_history(reader: &mut Reader<'_>) -> Result<ConfChangeHistory, DecodeError> {
    let forgotten = Index(reader.varint()?);
    let count = reader.count(MAX_HISTORY)?;
    let mut recent = VecDeque::with_capacity(count);
    let mut last = forgotten;
    for _ in 0..count {
        let request = RecordedConfChange {
            from: take_instance(reader)?,
            id: reader.varint()?,
            index: Index(reader.varint()?),
        };
        if request.index <= last {
            return Err(DecodeError::Malformed);
        }
        last = request.index;
        recent.push_back(request);
    }
    Ok(ConfChangeHistory { recent, forgotten })
}

fn put_instance(instance: NodeInstance, out: &mut Vec<u8>) {
    out.extend_from_slice(&instance.node_id.0.to_le_bytes());
    out.extend_from_slice(&instance.boot_id.0.to_le_bytes());
}

fn take_instance(reader: &mut Reader<'_>) -> Result<NodeInstance, DecodeError> {
    Ok(NodeInstance { node_id: NodeId(reader.u64()?), boot_id: BootId(reader.u64()?) })
}

/// Converts a former member into a learner, which has the same encoding.
fn as_member(removed: &RemovedMember) -> Member {
    Member {
        name: removed.name.clone(),
        address: removed.address.clone(),
        node_id: Some(removed.node_id),
        role: MemberRole::Learner,
    }
}

/// Decodes a membership.
pub fn take_membership(reader: &mut Reader<'_>) -> Result<Membership, DecodeError> {
    let cluster = ClusterId(reader.u64()?);
    let version = |number: u64| u32::try_from(number).map_err(|_| DecodeError::Malformed);
    let head = reader.varint()?;
    let features = version(head & !(MEMBERSHIP_HAS_TIME | MEMBERSHIP_HAS_TOKEN_BASE))?;
    let versions = ClusterVersions { features, program: version(reader.varint()?)? };
    let mut optional = |flag: u64| match head & flag {
        0 => Ok(0),
        _ => Some(reader.varint()?).filter(|it| *it != 0).ok_or(DecodeError::Malformed),
    };
    let created_us = optional(MEMBERSHIP_HAS_TIME)?;
    let token_base = optional(MEMBERSHIP_HAS_TOKEN_BASE)?;
    let count = reader.count(MAX_MEMBERS)?;
    let mut members = Vec::with_capacity(count);
    for _ in 0..count {
        members.push(take_member(reader)?);
    }
    let count = reader.count(MAX_FORMER)?;
    let mut removed = Vec::with_capacity(count);
    for _ in 0..count {
        let Member { name, address, node_id, role } = take_member(reader)?;
        match (node_id, role) {
            (Some(node_id), MemberRole::Learner) => {
                removed.push(RemovedMember { name, address, node_id });
            }
            _ => return Err(DecodeError::Malformed),
        }
    }
    let history = take_history(reader)?;
    let membership =
        Membership { cluster, versions, created_us, token_base, members, removed, history };
    if membership.is_valid() { Ok(membership) } else { Err(DecodeError::Malformed) }
}

/// Appends a member.
pub fn put_member(member: &Member, out: &mut Vec<u8>) {
    let mut head = 0;
    match member.role {
        MemberRole::Voter => head |= MEMBER_IS_VOTER,
        MemberRole::PromotingLearner => head |= MEMBER_IS_PROMOTING,
        MemberRole::Learner => {}
    }
    if member.node_id.is_some() {
        head |= MEMBER_HAS_NODE_ID;
    }
    out.push(head);
    put_name(&member.name, out);
    put_address(&member.address, out);
    if let Some(node_id) = member.node_id {
        assert_ne!(node_id.0, 0, "the node id of {} is zero", member.name);
        out.extend_from_slice(&node_id.0.to_le_bytes());
    }
}

/// Appends an address.
pub fn put_address(address: &NodeAddress, out: &mut Vec<u8>) {
    let port = address.port().to_le_bytes();
    match address {
        NodeAddress::Host(name, _) => {
            assert!((1..=MAX_HOST_BYTES).contains(&name.len()), "invalid host name {name:?}");
            out.extend_from_slice(&[ADDRESS_HOST, name.len() as u8]);
            out.extend_from_slice(name.as_bytes());
            out.extend_from_slice(&port);
        }
        NodeAddress::Ip(SocketAddr::V4(address)) => {
            out.push(ADDRESS_IPV4);
            out.extend_from_slice(&address.ip().octets());
            out.extend_from_slice(&port);
        }
        NodeAddress::Ip(SocketAddr::V6(address)) => {
            out.push(ADDRESS_IPV6);
            out.extend_from_slice(&address.ip().octets());
            out.extend_from_slice(&port);
            put_varint(out, u64::from(address.flowinfo()));
            put_varint(out, u64::from(address.scope_id()));
        }
    }
}

/// Decodes an address.
pub fn take_address(reader: &mut Reader<'_>) -> Result<NodeAddress, DecodeError> {
    Ok(match reader.u8()? {
        ADDRESS_IPV4 => (Ipv4Addr::from(reader.array::<4>()?), reader.u16()?).into(),
        ADDRESS_IPV6 => {
            let ip = Ipv6Addr::from(reader.array::<16>()?);
            let port = reader.u16()?;
            let flow = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Malformed)?;
            let scope = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Malformed)?;
            // Do not convert IPv4-mapped addresses, because each address has exactly one encoding.
            NodeAddress::Ip(SocketAddrV6::new(ip, port, flow, scope).into())
        }
        ADDRESS_HOST => {
            let length = usize::from(reader.u8()?);
            let name = str::from_utf8(reader.take(length)?).map_err(|_| DecodeError::Malformed)?;
            if !(1..=MAX_HOST_BYTES).contains(&length) {
                return Err(DecodeError::Malformed);
            }
            NodeAddress::Host(name.to_string(), reader.u16()?)
        }
        _ => return Err(DecodeError::Malformed),
    })
}

fn take_member(reader: &mut Reader<'_>) -> Result<Member, DecodeError> {
    let head = reader.u8()?;
    if head & !(MEMBER_IS_VOTER | MEMBER_IS_PROMOTING | MEMBER_HAS_NODE_ID) != 0 {
        return Err(DecodeError::Malformed);
    }
    let name = take_name(reader)?;
    let address = take_address(reader)?;
    let node_id = if head & MEMBER_HAS_NODE_ID == 0 {
        None
    } else {
        let node_id = NodeId(reader.u64()?);
        if node_id.0 == 0 {
            return Err(DecodeError::Malformed);
        }
        Some(node_id)
    };
    let role = match (head & MEMBER_IS_VOTER != 0, head & MEMBER_IS_PROMOTING != 0) {
        (true, false) => MemberRole::Voter,
        (false, true) => MemberRole::PromotingLearner,
        (false, false) => MemberRole::Learner,
        (true, true) => return Err(DecodeError::Malformed),
    };
    Ok(Member { name: name.to_string(), address, node_id, role })
}

/// Decodes a term.
pub fn take_term(reader: &mut Reader<'_>) -> Result<Term, DecodeError> {
    reader.varint().map(Term)
}
