//! Decodes the records, entries and memberships of the first release.
//!
//! `n` is a varint, and a number is the length of a field in bytes. Only the membership differs from
//! the current format. It has no versions, no history and no host names.
//!
//! ```text
//!   record       1 fields that follow, in this order: bit 0 hard, bit 1 install, bit 2 change
//!   hard         n term, 8 cluster or 0, 8 node_id that received the vote or 0
//!   install      n index, n term, n length, 4 checksum of the snapshot that replaces the log
//!   change       n index, n term of the entry after which the log is truncated
//!                n count, entries to append
//!   entry        1 head: bits 0 and 1 are the payload kind, bit 2: has term
//!                n term, if bit 2 is set. Otherwise the entry has the term of the previous one
//!                payload 0  Empty
//!                        1  Members   membership
//!                        2  Client    n length, bytes
//!                        3  Liveness  1 head: bit 0 up, bits 1 to 3 number of relapses;
//!                                     8 node id, 8 boot id
//!   membership   8 cluster id
//!                n count, then each member, sorted by name
//!                n count, then each former member, with a node id
//!   member       1 head: bit 0 voter, bit 1 IPv6, bit 2 has node id, bit 3 promoting learner
//!                1 length (1 to 64), name
//!                4 address, 2 port; with IPv6: 16 address, 2 port, n flow, n scope
//!                8 node id, if bit 2 is set; never 0
//! ```

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV6};

use crate::storage::format::decode_hard_state;
use crate::storage::record::{EntriesChange, WalRecord};
use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::{take_liveness_entry, take_name, take_operation, take_term};
use crate::types::encoding::reader::Reader;
use crate::types::encoding::snapshot::take_snapshot_meta;
use crate::types::ids::{ClusterId, Index, NodeId, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::ClusterVersions;
use crate::types::membership::{
    ConfChangeHistory, MAX_FORMER, MAX_MEMBERS, Member, MemberRole, Membership, RemovedMember,
};

const HAS_HARD: u8 = 0b001;
const HAS_INSTALL: u8 = 0b010;
const HAS_CHANGE: u8 = 0b100;

const ENTRY_HAS_TERM: u8 = 0b100;

const MEMBER_IS_VOTER: u8 = 0b0001;
const MEMBER_IS_IPV6: u8 = 0b0010;
const MEMBER_HAS_NODE_ID: u8 = 0b0100;
const MEMBER_IS_PROMOTING: u8 = 0b1000;

/// Higher than the index of any real log. Calculations with smaller numbers cannot overflow.
const MAX_INDEX: u64 = 1 << 62;

pub(super) fn check_index(index: u64) -> Result<Index, DecodeError> {
    if index < MAX_INDEX { Ok(Index(index)) } else { Err(DecodeError::Malformed) }
}

pub(super) fn take_record(payload: &[u8]) -> Result<WalRecord, DecodeError> {
    let mut reader = Reader::over(payload);
    let flags = reader.u8()?;
    if flags & !(HAS_HARD | HAS_INSTALL | HAS_CHANGE) != 0 {
        return Err(DecodeError::Malformed);
    }
    let mut record = WalRecord { hard: None, install: None, change: None };
    if flags & HAS_HARD != 0 {
        let (term, cluster, vote) = (take_term(&mut reader)?, reader.u64()?, reader.u64()?);
        record.hard = Some(decode_hard_state(vote, cluster, term));
    }
    if flags & HAS_INSTALL != 0 {
        let id = take_snapshot_meta(&mut reader)?;
        check_index(id.index.0)?;
        record.install = Some(id);
    }
    if flags & HAS_CHANGE != 0 {
        record.change = Some(take_change(&mut reader)?);
    }
    reader.finish()?;
    Ok(record)
}

fn take_change(reader: &mut Reader<'_>) -> Result<EntriesChange, DecodeError> {
    let (prev_index, prev_term) = (check_index(reader.varint()?)?, take_term(reader)?);
    let mut entries: Vec<LogEntry> = Vec::new();
    for _ in 0..reader.count(usize::MAX)? {
        let term_before = entries.last().map_or(prev_term, |entry| entry.term);
        entries.push(take_entry(reader, term_before)?);
    }
    Ok(EntriesChange { prev_index, prev_term, entries })
}

fn take_entry(reader: &mut Reader<'_>, term_before: Term) -> Result<LogEntry, DecodeError> {
    let head = reader.u8()?;
    let term = if head & ENTRY_HAS_TERM == 0 { term_before } else { take_term(reader)? };
    let payload = match head & !ENTRY_HAS_TERM {
        0 => Payload::Internal(InternalEntry::Empty),
        1 => Payload::Internal(InternalEntry::Members(Box::new(take_membership(reader)?))),
        2 => Payload::Client(take_operation(reader)?),
        3 => Payload::Internal(InternalEntry::Liveness(take_liveness_entry(reader)?.0)),
        _ => return Err(DecodeError::Malformed),
    };
    Ok(LogEntry { term, payload })
}

/// Decodes a membership. It gets feature level 1 and program version 0.
pub(super) fn take_membership(reader: &mut Reader<'_>) -> Result<Membership, DecodeError> {
    let cluster = ClusterId(reader.u64()?);
    let count = reader.count(MAX_MEMBERS)?;
    let members = (0..count).map(|_| take_member(reader)).collect::<Result<_, _>>()?;
    let count = reader.count(MAX_FORMER)?;
    let removed = (0..count).map(|_| take_former(reader)).collect::<Result<_, _>>()?;
    let versions = ClusterVersions { features: 1, program: 0 };
    let history = ConfChangeHistory::default();
    let membership =
        Membership { cluster, versions, created_us: 0, token_base: 0, members, removed, history };
    if membership.is_valid() { Ok(membership) } else { Err(DecodeError::Malformed) }
}

fn take_former(reader: &mut Reader<'_>) -> Result<RemovedMember, DecodeError> {
    match take_member(reader)? {
        Member { name, address, node_id: Some(node_id), role: MemberRole::Learner } => {
            Ok(RemovedMember { name, address, node_id })
        }
        _ => Err(DecodeError::Malformed),
    }
}

fn take_member(reader: &mut Reader<'_>) -> Result<Member, DecodeError> {
    let head = reader.u8()?;
    let role = match head & !(MEMBER_IS_IPV6 | MEMBER_HAS_NODE_ID) {
        MEMBER_IS_VOTER => MemberRole::Voter,
        MEMBER_IS_PROMOTING => MemberRole::PromotingLearner,
        0 => MemberRole::Learner,
        _ => return Err(DecodeError::Malformed),
    };
    let name = take_name(reader)?.to_string();
    let address = take_address(reader, head & MEMBER_IS_IPV6 != 0)?;
    let node_id = if head & MEMBER_HAS_NODE_ID != 0 { Some(NodeId(reader.u64()?)) } else { None };
    if node_id == Some(NodeId(0)) {
        return Err(DecodeError::Malformed);
    }
    Ok(Member { name, address, node_id, role })
}

fn take_address(reader: &mut Reader<'_>, is_ipv6: bool) -> Result<NodeAddress, DecodeError> {
    if !is_ipv6 {
        return Ok((Ipv4Addr::from(reader.array::<4>()?), reader.u16()?).into());
    }
    let (ip, port) = (Ipv6Addr::from(reader.array::<16>()?), reader.u16()?);
    let mut number = || u32::try_from(reader.varint()?).map_err(|_| DecodeError::Malformed);
    Ok(SocketAddrV6::new(ip, port, number()?, number()?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stored directories contain only IPv4 addresses.
    #[test]
    fn a_promoting_learner_with_an_ipv6_address_is_decoded() {
        let ip: Ipv6Addr = "fe80::7".parse().unwrap();
        let bytes = [&[0b1110, 1, b'a'][..], &ip.octets(), &[1, 2, 3, 4], &9u64.to_le_bytes()];
        let member = take_member(&mut Reader::over(&bytes.concat())).unwrap();
        let address = NodeAddress::Ip(SocketAddrV6::new(ip, 0x201, 3, 4).into());
        let (node_id, role) = (Some(NodeId(9)), MemberRole::PromotingLearner);
        assert_eq!(member, Member { name: "a".to_string(), address, node_id, role });
    }
}
