//! The name of a call on its way from a session to the node and back.

use crate::remote::call::Lane;
use crate::types::ids::NodeId;

/// Identifies a call that the host has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) session: NodeId,
    pub(super) number: u64,
    pub(super) lane: Lane,
    pub(super) is_write: bool,
}

impl Ticket {
    /// Returns whether it belongs to a command. These usually end in the order of their starts.
    pub(crate) fn is_command(self) -> bool {
        self.is_write && self.lane != Lane::Change
    }
}
