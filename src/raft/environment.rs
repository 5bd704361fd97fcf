//! The limits and settings that the caller changes while the algorithm runs.

use std::collections::BTreeSet;

use crate::types::ids::{NodeId, Time};
use crate::types::internal_entry::InternalEntry;

use super::event::TraceLevel;

/// Values that the layers above keep up to date. The algorithm only reads them, and a change has no
/// effect before the next input.
#[derive(Clone, Debug)]
pub struct Environment {
    /// The nodes that can be reached.
    pub reachable: BTreeSet<NodeId>,
    /// The nodes for which the log alone is not enough, because the state before its first entry
    /// may contain data. If their log is empty, they receive a snapshot.
    pub needs_initial_state: BTreeSet<NodeId>,
    /// The state of the link to each member. Members that are not listed have `SendWindow::NEW`.
    pub send_windows: Vec<(NodeId, SendWindow)>,
    /// Whether the caller has room for more chunks of a snapshot.
    pub accepts_chunks: bool,
    /// Whether this node rejects new entries while it has committed ones to apply.
    pub is_log_full: bool,
    /// Maximum size of the log that is kept for a member that is away, in bytes (`log_retention`).
    pub disk_limit: u64,
    pub elections: Elections,
    /// The messages that are processed now arrived after this time.
    pub caught_up_at: Time,
    /// Whether this node was removed from the cluster, although its log may not show this.
    pub is_removed: bool,
    /// The content of the first entry of a term, if this node is elected.
    pub first_entry: InternalEntry,
    /// Which events are traced.
    pub trace_level: TraceLevel,
}

/// The state of the link to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendWindow {
    /// The number of bytes that it accepts now. The last message may exceed it.
    pub room: usize,
    /// Whether it has no appends or chunks that may still arrive.
    pub is_idle: bool,
}

impl SendWindow {
    /// The state of a link that has not been used yet.
    pub const NEW: SendWindow = SendWindow { room: 256 * 1024, is_idle: true };
}

/// Whether a node starts elections. It votes in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Elections {
    Allowed,
    /// The node skips its first election timeout, so that another voter can win.
    Postponed,
    /// The node requests no votes.
    Forbidden,
}

impl Environment {
    /// Creates the environment of a node that cannot reach other nodes yet.
    pub(super) fn new(now: Time) -> Environment {
        Environment {
            reachable: BTreeSet::new(),
            needs_initial_state: BTreeSet::new(),
            send_windows: Vec::new(),
            accepts_chunks: true,
            is_log_full: false,
            disk_limit: 0,
            elections: Elections::Allowed,
            caught_up_at: now,
            is_removed: false,
            first_entry: InternalEntry::Empty,
            trace_level: TraceLevel::default(),
        }
    }

    pub(super) fn send_window(&self, member: NodeId) -> SendWindow {
        let listed = self.send_windows.iter().find(|(node_id, _)| *node_id == member);
        listed.map_or(SendWindow::NEW, |(_, window)| *window)
    }
}
