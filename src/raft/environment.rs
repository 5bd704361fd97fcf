//! The facts about the network, the state machine and the program that the algorithm depends on.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{Index, NodeId, Time};

use super::trace::TraceLevel;
use super::types::InternalEntry;

/// Values that the layers above keep up to date. The algorithm only reads them, and a change has no
/// effect before the next input.
#[derive(Clone, Debug)]
pub struct Environment {
    /// The nodes that can be reached, and the maximum size of the entries in an append to them, in
    /// bytes.
    pub append_bytes: BTreeMap<NodeId, usize>,
    /// Members to which many messages are waiting. They get no new entries for now.
    pub congested: BTreeSet<NodeId>,
    /// Messages that are processed now arrived after this time.
    pub caught_up_at: Time,
    /// Maximum number of entries that may wait for the state machine, according to its speed. A
    /// leader at this limit accepts no proposals, so that its clients get their replies in time.
    pub pace: u64,
    /// The last entry that the user's state machine had applied before this start. This entry is
    /// committed.
    pub machine_index: Index,
    /// The content of the first entry of a term, if this node is elected.
    pub first_entry: InternalEntry,
    /// Which events are traced.
    pub trace_level: TraceLevel,
}

impl Environment {
    /// Creates the environment of a node that starts now and cannot reach other nodes yet.
    pub(super) fn new(now: Time) -> Environment {
        Environment {
            append_bytes: BTreeMap::new(),
            congested: BTreeSet::new(),
            caught_up_at: now,
            pace: u64::MAX,
            machine_index: Index(0),
            first_entry: InternalEntry::Empty,
            trace_level: TraceLevel::default(),
        }
    }
}
