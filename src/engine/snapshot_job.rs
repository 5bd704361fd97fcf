//! Creates and restores snapshots, in the thread that owns the replicated state.

use std::{fmt, io};

use crate::api::error::BoxError;
use crate::api::state_machine::StateView;
use crate::rsm::{ReplicatedState, SessionOutcome};
use crate::types::encoding::snapshot::{self, SnapshotDraft, SnapshotSink};
use crate::types::ids::{Index, Term};
use crate::types::liveness::LivenessTable;
use crate::types::membership::Membership;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::snapshot_data::{SnapshotData, SnapshotReader};

/// The parameters of a snapshot to create.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotRequest {
    /// Index and term of the last entry that the snapshot will cover.
    pub(crate) at: (Index, Term),
    /// The membership at that entry, and the index of the entry that contains it.
    pub(crate) members: (Index, Membership),
    /// The liveness of the members at that entry.
    pub(crate) liveness: LivenessTable,
    /// Whether the snapshot must contain the state of the state machine, because another member
    /// needs it.
    pub(crate) is_complete: bool,
}

/// A snapshot that has not been written yet. Writing it can take long, but does not need the
/// replicated state.
pub(crate) struct PendingSnapshot {
    draft: SnapshotDraft,
    view: Option<StateView>,
}

impl PendingSnapshot {
    /// Starts a snapshot of the current state.
    pub(crate) fn new(
        replica: &mut ReplicatedState,
        request: SnapshotRequest,
    ) -> Result<PendingSnapshot, SnapshotFailure> {
        replica.on_snapshot();
        PendingSnapshot::copy(replica, request)
    }

    /// Like `new`, for a snapshot that does not replace the log.
    pub(super) fn copy(
        replica: &mut ReplicatedState,
        request: SnapshotRequest,
    ) -> Result<PendingSnapshot, SnapshotFailure> {
        let failure = |error: BoxError| SnapshotFailure::Machine(error.to_string());
        let SnapshotRequest { at, members, liveness, is_complete } = request;
        assert_eq!(replica.applied(), at.0, "the snapshot would have a wrong index");
        let mut draft = SnapshotDraft::new(at, members, liveness);
        draft.set_state(replica.encode());
        // If the state machine's own storage were older than a complete snapshot, a restart would
        // restore the whole state.
        let is_persisted = replica.machine.persist(at.0).map_err(failure)?;
        if is_persisted && !is_complete {
            draft.set_incomplete();
            return Ok(PendingSnapshot { draft, view: None });
        }
        Ok(PendingSnapshot { view: replica.machine.state_view(at.0).map_err(failure)?, draft })
    }

    /// Writes the snapshot to the sink that `create` returns. `create` receives index and term of
    /// the last entry that the snapshot covers. Fails if `should_stop` returns `true` before a
    /// write.
    pub(crate) fn write<S: SnapshotSink>(
        self,
        create: impl FnOnce((Index, Term)) -> io::Result<S>,
        should_stop: impl Fn() -> bool,
    ) -> Result<Snapshot, SnapshotFailure> {
        let sink = create(self.draft.at())?;
        let mut encoder = self.draft.write_to(StoppableSink { sink, should_stop })?;
        if let Some(view) = self.view
            && let Err(error) = view(&mut encoder)
        {
            return Err(match encoder.take_failure() {
                Some(error) => error.into(),
                None => SnapshotFailure::Machine(error.to_string()),
            });
        }
        Ok(encoder.finish()?)
    }
}

impl fmt::Debug for PendingSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingSnapshot").field("draft", &self.draft).finish_non_exhaustive()
    }
}

/// Why a snapshot could not be created.
#[derive(Debug)]
pub(crate) enum SnapshotFailure {
    /// The state machine has returned an error, or its state is too large.
    Machine(String),
    /// The snapshot could not be stored. Another attempt may succeed soon.
    Storage(String),
}

impl From<io::Error> for SnapshotFailure {
    fn from(error: io::Error) -> SnapshotFailure {
        match error.kind() {
            io::ErrorKind::FileTooLarge => SnapshotFailure::Machine(error.to_string()),
            _ => SnapshotFailure::Storage(error.to_string()),
        }
    }
}

/// A sink that fails when the node stops.
struct StoppableSink<S, F> {
    sink: S,
    should_stop: F,
}

impl<S: SnapshotSink, F: Fn() -> bool> SnapshotSink for StoppableSink<S, F> {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        match (self.should_stop)() {
            true => Err(io::Error::other("the node is stopping")),
            false => self.sink.append(bytes),
        }
    }

    fn finish(self, id: SnapshotMeta) -> io::Result<SnapshotData> {
        self.sink.finish(id)
    }
}

/// Replaces the state with a snapshot.
pub(super) fn restore(
    replica: &mut ReplicatedState,
    snapshot: &Snapshot,
    outcomes: &mut Vec<SessionOutcome>,
) -> Result<(), String> {
    let SnapshotMeta { index, term, .. } = snapshot.id;
    let mut restore = || {
        let (state, mut reader) = snapshot::state(snapshot)?;
        let machine_state = reader.as_mut().map(|reader| reader as &mut dyn io::Read);
        replica.restore(&state, machine_state, outcomes)?;
        // The state machine may have mistaken a read error for the end of the snapshot.
        Ok(reader.map_or(Ok(()), SnapshotReader::finish)?)
    };
    restore().map_err(|error: BoxError| {
        format!("cannot restore the state from the snapshot at {index}: {error}")
    })?;
    replica.set_members(&snapshot.members);
    match replica.applied_entry() == (index, term) {
        true => Ok(()),
        false => {
            Err(format!("the snapshot at {index} contains the state at {}", replica.applied()))
        }
    }
}
