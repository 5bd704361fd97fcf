//! The limits and settings that the caller changes while the algorithm runs.

use std::collections::BTreeMap;

use crate::types::ids::{NodeId, Time};
use crate::types::internal_entry::InternalEntry;

use super::event::TraceLevel;
use super::message_size::{AppendLimits, LONG_APPEND_BYTES, fast_append_bytes};
use super::progress::MIN_WINDOW;

/// Values that the layers above keep up to date. The algorithm only reads them, and a change has no
/// effect before the next input.
#[derive(Clone, Debug)]
pub struct Environment {
    /// The nodes that can be reached, and the maximum size of the entries in an append to them, in
    /// bytes.
    pub append_bytes: BTreeMap<NodeId, usize>,
    /// The window of each member, according to the congestion control of the transport. Members
    /// that are not listed have `MIN_WINDOW` bytes.
    pub send_windows: Vec<(NodeId, SendWindow)>,
    /// Whether the caller has room for more chunks of a snapshot.
    pub accepts_chunks: bool,
    /// Whether this node rejects new entries while it has committed ones to apply.
    pub is_log_full: bool,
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

/// The capacity of the path to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendWindow {
    /// The number of bytes that may be in flight.
    pub bytes: usize,
    /// Whether the path is fast and reliable enough for longer appends (`fast_append_bytes`).
    pub is_fast: bool,
    /// When the transport queued the oldest message that has not arrived yet.
    pub oldest_queued_at: Option<Time>,
}

impl SendWindow {
    /// Creates the window of a path that is not known to be fast.
    pub fn new(bytes: usize) -> SendWindow {
        SendWindow { bytes, is_fast: false, oldest_queued_at: None }
    }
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
            append_bytes: BTreeMap::new(),
            send_windows: Vec::new(),
            accepts_chunks: true,
            is_log_full: false,
            elections: Elections::Allowed,
            caught_up_at: now,
            is_removed: false,
            first_entry: InternalEntry::Empty,
            trace_level: TraceLevel::default(),
        }
    }

    pub(super) fn send_window(&self, member: NodeId) -> SendWindow {
        let listed = self.send_windows.iter().find(|(node_id, _)| *node_id == member);
        listed.map_or(SendWindow::new(MIN_WINDOW), |(_, window)| *window)
    }

    /// Returns the limits for an append to a member, or `None` if it cannot be reached.
    /// `pending_bytes` is the size of the entries that the leader has not applied yet.
    pub(super) fn append_limits(
        &self,
        member: NodeId,
        pending_bytes: usize,
    ) -> Option<AppendLimits> {
        let short_bytes = *self.append_bytes.get(&member)?;
        let window = self.send_window(member);
        let long_bytes = match window.is_fast {
            true => fast_append_bytes(pending_bytes.min(window.bytes)),
            false => LONG_APPEND_BYTES.get(),
        };
        Some(AppendLimits { short_bytes, long_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_and_the_maximum_size_limit_an_append_on_a_fast_path() {
        let (mut environment, member) = (Environment::new(Time(0)), NodeId(1));
        environment.append_bytes.insert(member, 1_200);
        let sizes = [256 << 10, 512 << 10, 8 << 20].map(|bytes| {
            environment.send_windows =
                vec![(member, SendWindow { is_fast: true, ..SendWindow::new(bytes) })];
            environment.append_limits(member, 32 << 20).expect("a known member").long_bytes
        });
        assert_eq!(sizes, [59_000, 118_000, 236_000]);
    }
}
