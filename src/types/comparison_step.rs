//! The operations with which the nodes compare their states. `operation` describes all others.
//!
//! ```text
//! start   8 | boot id, 8 bytes | number, 8 bytes
//!        13 | like 8, then the node id of the member to repair, 8 bytes
//!        14 | like 8, then the node id of the reference, 8 bytes
//! report  9 | index | node id | program version | voters | flags | boot id | uptime | digest and cost, 8 bytes each
//! close  15 | index
//! ```
//!
//! A report may end before its digest or its cost. Its flags are 1 for a voter, 2 for an exact digest,
//! and 4 if it has a boot id and an uptime. With these, it can also have 8 for a node that does not serve, and 16
//! for an exempt one. The flag 4 and the kinds from 13 on need `REPAIR_LEVEL`.

use bytes::Bytes;

use crate::types::encoding::reader::{put_varint, take_varint};
use crate::types::ids::{BootId, Index, NodeId};

const START: u8 = 8;
const REPORT: u8 = 9;
const START_FOR_MEMBER: u8 = 13;
const START_WITH_REFERENCE: u8 = 14;
const CLOSE: u8 = 15;

const IS_VOTER: u64 = 1;
const IS_EXACT: u64 = 2;
const HAS_STANDING: u64 = 4;
const IS_NOT_SERVING: u64 = 8;
const IS_EXEMPT: u64 = 16;

/// The number of a comparison that no client has requested.
pub(crate) const ROUTINE_NUMBER: u64 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ComparisonStep {
    /// Asks all nodes for the digests of their states after this entry.
    Start(ComparisonStart),
    /// The answer of one node.
    Report(DigestReport),
    /// Decides the comparison that has started at this index, without the missing reports.
    Close(Index),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ComparisonStart {
    /// The sender recognizes its entry by its boot id and the number.
    pub boot_id: BootId,
    pub number: u64,
    pub order: Option<RepairOrder<NodeId>>,
}

/// A repair that an operator requests. `N` identifies a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairOrder<N> {
    /// This member takes the state of the others, whatever its digest is.
    Member(N),
    /// All other members take the state of this one.
    Reference(N),
}

/// The digest of the state of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DigestReport {
    /// The start of the comparison.
    pub index: Index,
    pub node_id: NodeId,
    /// The version of the node's own program. Only nodes below `REPAIR_LEVEL` use it.
    pub program_version: u32,
    /// The number of voters at `index`, and whether the node is one of them.
    pub voters: u8,
    pub is_voter: bool,
    /// `None` if the node could not hash its state.
    pub digest: Option<u64>,
    /// Whether the digest covers the values. Otherwise it covers the bytes of a snapshot.
    pub is_exact: bool,
    /// The time that the digest has taken, in microseconds.
    pub cost_us: Option<u64>,
    /// `None` below `REPAIR_LEVEL`. Such a report causes no repair.
    pub standing: Option<StateStanding>,
}

/// The knowledge of a node about its own state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StateStanding {
    pub boot_id: BootId,
    /// Time since the start of the node or its last repair, in microseconds.
    pub uptime_us: u64,
    /// False if an earlier comparison has found that the state differs, and no later one that it is equal.
    pub is_serving: bool,
    /// Whether a repair has shown that the digests of this node say nothing about its state.
    pub is_exempt: bool,
}

impl ComparisonStep {
    /// Returns `None` for other operations, and for invalid bytes.
    #[inline]
    pub(crate) fn decode(bytes: &[u8]) -> Option<ComparisonStep> {
        let (&kind, rest) = bytes.split_first()?;
        match kind {
            START | START_FOR_MEMBER | START_WITH_REFERENCE => {
                decode_start(kind, rest).map(ComparisonStep::Start)
            }
            REPORT => decode_report(rest).map(ComparisonStep::Report),
            CLOSE => decode_close(rest).map(ComparisonStep::Close),
            _ => None,
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            ComparisonStep::Start(start) => put_start(start, &mut out),
            ComparisonStep::Report(report) => put_report(report, &mut out),
            ComparisonStep::Close(index) => {
                out.push(CLOSE);
                put_varint(&mut out, index.0);
            }
        }
        out.into()
    }
}

fn put_start(start: &ComparisonStart, out: &mut Vec<u8>) {
    let (kind, node_id) = match start.order {
        None => (START, None),
        Some(RepairOrder::Member(node_id)) => (START_FOR_MEMBER, Some(node_id.0)),
        Some(RepairOrder::Reference(node_id)) => (START_WITH_REFERENCE, Some(node_id.0)),
    };
    out.push(kind);
    for number in [start.boot_id.0, start.number].into_iter().chain(node_id) {
        out.extend(number.to_le_bytes());
    }
}

#[cold]
fn decode_start(kind: u8, rest: &[u8]) -> Option<ComparisonStart> {
    let ([boot_id, number, others @ ..], []) = rest.as_chunks() else { return None };
    let node_id = |bytes: &[u8; 8]| NodeId(u64::from_le_bytes(*bytes));
    let order = match (kind, others) {
        (START, []) => None,
        (START_FOR_MEMBER, [member]) => Some(RepairOrder::Member(node_id(member))),
        (START_WITH_REFERENCE, [reference]) => Some(RepairOrder::Reference(node_id(reference))),
        _ => return None,
    };
    let boot_id = BootId(u64::from_le_bytes(*boot_id));
    Some(ComparisonStart { boot_id, number: u64::from_le_bytes(*number), order })
}

fn put_report(report: &DigestReport, out: &mut Vec<u8>) {
    let standing = report.standing;
    let flags = [
        (IS_VOTER, report.is_voter),
        (IS_EXACT, report.is_exact),
        (HAS_STANDING, standing.is_some()),
        (IS_NOT_SERVING, standing.is_some_and(|it| !it.is_serving)),
        (IS_EXEMPT, standing.is_some_and(|it| it.is_exempt)),
    ];
    let flags = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).sum();
    let version = report.program_version.into();
    let numbers = [report.index.0, report.node_id.0, version, report.voters.into(), flags];
    out.push(REPORT);
    for number in
        numbers.into_iter().chain(standing.into_iter().flat_map(|it| [it.boot_id.0, it.uptime_us]))
    {
        put_varint(out, number);
    }
    for number in report.digest.into_iter().chain(report.cost_us) {
        out.extend(number.to_le_bytes());
    }
}

#[cold]
fn decode_report(mut rest: &[u8]) -> Option<DigestReport> {
    let mut number = || take_varint(&mut rest).ok();
    let index = Index(number()?);
    let node_id = NodeId(number()?);
    let program_version = number()?.try_into().ok()?;
    let voters = number()?.try_into().ok()?;
    let flags = number()?;
    let standing = match flags & !(IS_VOTER | IS_EXACT) {
        0 => None,
        others if others & !(IS_NOT_SERVING | IS_EXEMPT) == HAS_STANDING => Some(StateStanding {
            boot_id: BootId(number()?),
            uptime_us: number()?,
            is_serving: flags & IS_NOT_SERVING == 0,
            is_exempt: flags & IS_EXEMPT != 0,
        }),
        _ => return None,
    };
    let (numbers @ ([] | [_] | [_, _]), []) = rest.as_chunks() else { return None };
    let [digest, cost_us] = [0, 1].map(|at| numbers.get(at).copied().map(u64::from_le_bytes));
    Some(DigestReport {
        index,
        node_id,
        program_version,
        voters,
        is_voter: flags & IS_VOTER != 0,
        digest,
        is_exact: flags & IS_EXACT != 0,
        cost_us,
        standing,
    })
}

#[cold]
fn decode_close(mut rest: &[u8]) -> Option<Index> {
    let index = Index(take_varint(&mut rest).ok()?);
    rest.is_empty().then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encodings_do_not_change() {
        let start =
            |order| ComparisonStep::Start(ComparisonStart { boot_id: BootId(2), number: 3, order });
        let old = DigestReport {
            index: Index(4),
            node_id: NodeId(5),
            program_version: 6,
            voters: 3,
            is_voter: true,
            digest: Some(9),
            is_exact: false,
            cost_us: None,
            standing: None,
        };
        let standing =
            StateStanding { boot_id: BootId(2), uptime_us: 8, is_serving: false, is_exempt: true };
        let new = DigestReport { is_exact: true, standing: Some(standing), ..old };
        let report = ComparisonStep::Report;
        let cases: [(ComparisonStep, &[u8], &[u64]); 8] = [
            (start(None), &[8], &[2, 3]),
            (start(Some(RepairOrder::Member(NodeId(4)))), &[13], &[2, 3, 4]),
            (start(Some(RepairOrder::Reference(NodeId(4)))), &[14], &[2, 3, 4]),
            (report(old), &[9, 4, 5, 6, 3, 1], &[9]),
            (report(DigestReport { cost_us: Some(7), ..old }), &[9, 4, 5, 6, 3, 1], &[9, 7]),
            (report(DigestReport { digest: None, ..old }), &[9, 4, 5, 6, 3, 1], &[]),
            (report(new), &[9, 4, 5, 6, 3, 31, 2, 8], &[9]),
            (ComparisonStep::Close(Index(4)), &[15, 4], &[]),
        ];
        for (step, head, numbers) in cases {
            let mut bytes = head.to_vec();
            bytes.extend(numbers.iter().flat_map(|it| it.to_le_bytes()));
            assert_eq!(step.encode(), bytes);
            assert_eq!(ComparisonStep::decode(&bytes), Some(step));
            bytes.push(0);
            assert_eq!(ComparisonStep::decode(&bytes), None);
        }
        assert_eq!(ComparisonStep::decode(&[9, 4, 5, 6, 3, 8]), None, "it has no standing");
    }
}
