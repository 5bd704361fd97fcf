//! The steps of a repair that the thread of the state machine performs.
//!
//! After a crash, the node restores its old snapshot, finds the verdict in its log, and repairs itself
//! again. So that snapshot must be complete (`Engine::needs_fallback_snapshot`).

use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;

use crate::engine::snapshot_job::{PendingSnapshot, SnapshotFailure, SnapshotRequest, restore};
use crate::rsm::{ReplicatedState, SessionOutcome};
use crate::types::encoding::snapshot;
use crate::types::snapshot::{Snapshot, SnapshotMeta};

use super::storage::{RepairStorage, Spool};

/// The received part of a snapshot.
pub(crate) struct Download {
    spool: Box<dyn Spool>,
    checksum: crc32fast::Hasher,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a download")
    }
}

#[derive(Debug)]
pub(crate) struct RepairJob {
    pub(super) storage: Arc<dyn RepairStorage>,
    pub(super) step: RepairStep,
}

#[derive(Debug)]
pub(super) enum RepairStep {
    /// Appends a chunk. The first one starts a download.
    Store { download: Option<Download>, chunk: Bytes },
    /// Saves the state of this node as `own`, and replaces it.
    Replace { download: Download, id: SnapshotMeta, own: SnapshotRequest },
}

#[derive(Debug)]
pub(crate) enum RepairResult {
    Stored(Download),
    Replaced {
        /// The digest of the new state.
        digest: Option<u64>,
        /// The path of the old state.
        kept_at: Option<String>,
    },
    /// The state is unchanged, because the state machine cannot save it, or cannot restore the snapshot.
    Impossible(String),
    /// The state is unchanged, and another attempt may succeed.
    Failed(String),
}

impl RepairJob {
    /// Fails if the state machine has neither its old state nor the new one.
    pub(crate) fn perform(
        self,
        replica: &mut ReplicatedState,
        outcomes: &mut Vec<SessionOutcome>,
    ) -> Result<RepairResult, String> {
        let failed = |error| RepairResult::Failed(format!("cannot store the snapshot: {error}"));
        match self.step {
            RepairStep::Store { download, chunk } => {
                let stored = store(&*self.storage, download, &chunk);
                Ok(stored.map_or_else(failed, RepairResult::Stored))
            }
            RepairStep::Replace { download, id, own } => match open(download, id, &own) {
                Ok(received) => replace(&*self.storage, replica, &received, own, outcomes),
                Err(error) => Ok(failed(error)),
            },
        }
    }
}

fn store(
    storage: &dyn RepairStorage,
    download: Option<Download>,
    chunk: &[u8],
) -> io::Result<Download> {
    let mut download = match download {
        Some(download) => download,
        None => Download { spool: storage.create()?, checksum: crc32fast::Hasher::new() },
    };
    download.spool.write_all(chunk)?;
    download.checksum.update(chunk);
    Ok(download)
}

fn open(download: Download, id: SnapshotMeta, own: &SnapshotRequest) -> io::Result<Snapshot> {
    let opened = snapshot::open(id, download.spool.into_data()?, download.checksum.finalize())?;
    let received = opened.map_err(|error| io::Error::other(error.name()))?;
    if !received.is_complete || received.members.cluster != own.members.1.cluster {
        return Err(io::Error::other("it is no complete snapshot of this cluster"));
    }
    Ok(received)
}

fn replace(
    storage: &dyn RepairStorage,
    replica: &mut ReplicatedState,
    received: &Snapshot,
    own: SnapshotRequest,
    outcomes: &mut Vec<SessionOutcome>,
) -> Result<RepairResult, String> {
    // After a doubtful error, the last batch is still open.
    if !replica.machine.end_batch(replica.applied()) {
        return Err(replica.machine.failure().unwrap_or_default().to_string());
    }
    let own = PendingSnapshot::copy(replica, own);
    let own = match own.and_then(|it| it.write(|_| storage.create(), || false)) {
        Ok(own) => own,
        Err(SnapshotFailure::Storage(reason)) => return Ok(unsaved(&reason)),
        Err(SnapshotFailure::Machine(reason)) => {
            replica.keep_state();
            return Ok(RepairResult::Impossible(format!("cannot save its state: {reason}")));
        }
    };
    let kept_at = match storage.keep(&own) {
        Ok(path) => path,
        Err(reason) => return Ok(unsaved(&reason)),
    };
    replica.machine.mark_foreign();
    let result = match restore(replica, received, outcomes) {
        Ok(()) => {
            // The sessions in the snapshot contain these outcomes, as the sender has computed them.
            replica.held_outcomes.clear();
            replica.machine.end_doubt();
            let digest = replica.machine.digest(replica.applied(), true).ok();
            RepairResult::Replaced { digest, kept_at }
        }
        Err(reason) => {
            // The failed restore may have destroyed a part of the state.
            replica.machine.mark_foreign();
            restore(replica, &own, &mut Vec::new())?;
            replica.keep_state();
            RepairResult::Impossible(reason)
        }
    };
    // If this fails, the next snapshot repeats it.
    let _ = replica.machine.persist(replica.applied());
    Ok(result)
}

fn unsaved(reason: &str) -> RepairResult {
    RepairResult::Failed(format!("cannot save its state: {reason}"))
}
