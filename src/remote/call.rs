//! The calls of a client, and the lanes in which they wait at both ends.

use std::ops::{Index, IndexMut};

use crate::api::request::{Request, RequestKind, StateQuery};

/// A question or a request of a client.
#[derive(Clone, Debug)]
pub(crate) enum Call {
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

/// The calls of one lane start in their order. A lane that has no room does not block the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// The status and the metrics, which a busy node must still report.
    Report,
    /// See `Request::urgent`.
    Urgent,
    Command,
    Change,
    Query,
    /// Local queries, which a node also answers while the others wait for a leader.
    Local,
    Watch,
}

impl Lane {
    pub(crate) const ALL: [Lane; 7] = [
        Lane::Report,
        Lane::Urgent,
        Lane::Command,
        Lane::Change,
        Lane::Query,
        Lane::Local,
        Lane::Watch,
    ];

    /// Returns whether its calls and results are sent before those of the other lanes.
    pub(crate) fn overtakes(self) -> bool {
        self <= Lane::Urgent
    }
}

/// One value for each lane.
#[derive(Debug, Default)]
pub(super) struct Lanes<T>(pub(super) [T; Lane::ALL.len()]);

impl<T> Index<Lane> for Lanes<T> {
    type Output = T;

    fn index(&self, lane: Lane) -> &T {
        &self.0[lane as usize]
    }
}

impl<T> IndexMut<Lane> for Lanes<T> {
    fn index_mut(&mut self, lane: Lane) -> &mut T {
        &mut self.0[lane as usize]
    }
}

impl Call {
    pub(crate) fn lane(&self) -> Lane {
        let request = match self {
            Call::Request(request) => request,
            Call::Status | Call::Metrics => return Lane::Report,
            Call::Backup | Call::Chunk(_) => return Lane::Query,
        };
        match request.kind {
            RequestKind::Change(_) | RequestKind::Compare(Some(_)) => Lane::Change,
            RequestKind::Read { query: StateQuery::Watch(_), .. } => Lane::Watch,
            _ if request.is_urgent && !self.follows_commands() => Lane::Urgent,
            RequestKind::Command { .. } => Lane::Command,
            RequestKind::Read { is_local: true, .. } => Lane::Local,
            _ => Lane::Query,
        }
    }

    pub(crate) fn is_command(&self) -> bool {
        matches!(self, Call::Request(Request { kind: RequestKind::Command { .. }, .. }))
    }

    /// Returns whether the call can change the state or the members. Other calls can be cancelled.
    pub(crate) fn is_write(&self) -> bool {
        let Call::Request(request) = self else { return false };
        matches!(request.kind, RequestKind::Command { .. } | RequestKind::Change(_))
    }

    /// Returns whether the call must not start before the earlier commands.
    pub(super) fn follows_commands(&self) -> bool {
        let Call::Request(request) = self else { return false };
        request.is_after_commands && matches!(request.kind, RequestKind::Read { .. })
    }
}
