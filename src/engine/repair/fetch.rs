//! Fetches a snapshot from another member.
//!
//! ```text
//!   asking ─► a chunk has arrived ─► a job stores it ─┬─► complete ─► a job replaces the state
//!     ▲                                               │
//!     └───────────────────────────────────────────────┘
//! ```
//!
//! Only one chunk is on its way, so the sender needs to remember nothing about the transfer.

use bytes::Bytes;

use crate::cluster::wire::state_message::{Fetch, StateChunk};
use crate::engine::snapshot_job::SnapshotRequest;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::snapshot::{MAX_SNAPSHOT_BYTES, SnapshotMeta};

use super::job::{Download, RepairStep};

/// Time after which a transfer ends if its source is silent, in microseconds. It grows with the time
/// that the last chunk has taken.
const SILENCE_US: u64 = 3_000_000;
/// The longest time between two requests for a chunk, unless the chunks take longer, in microseconds.
const MAX_RETRY_US: u64 = 500_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct FetchSettings {
    /// The first interval between two requests for a chunk, in microseconds.
    pub(super) retry_us: u64,
    pub(super) bytes_per_second: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Fetcher {
    pub(super) source: NodeId,
    pub(super) started_at: Time,
    settings: FetchSettings,
    min_index: Index,
    /// The snapshot, and its digest on the source.
    pub(super) snapshot: Option<(SnapshotMeta, Option<u64>)>,
    /// Number of received bytes.
    received: u64,
    download: Option<Download>,
    stage: FetchStage,
    /// The time from the first request for the last chunk until its arrival, in microseconds.
    chunk_us: u64,
}

#[derive(Debug)]
enum FetchStage {
    Asking(Asking),
    Arrived(Bytes),
    /// The thread of the state machine has the download.
    InJob,
    Complete,
}

#[derive(Debug)]
struct Asking {
    /// When the source last answered, or else when the first request is due.
    heard_at: Time,
    next_at: Time,
    interval_us: u64,
}

impl Fetcher {
    pub(super) fn new(
        source: NodeId,
        min_index: Index,
        settings: FetchSettings,
        now: Time,
    ) -> Fetcher {
        let asking = Asking { heard_at: now, next_at: now, interval_us: settings.retry_us };
        Fetcher {
            source,
            started_at: now,
            settings,
            min_index,
            snapshot: None,
            received: 0,
            download: None,
            stage: FetchStage::Asking(asking),
            chunk_us: 0,
        }
    }

    /// Returns the request for the next chunk if it is due.
    pub(super) fn next_request(&mut self, now: Time) -> Option<Fetch> {
        let FetchStage::Asking(asking) = &mut self.stage else { return None };
        if now < asking.next_at {
            return None;
        }
        asking.next_at = now.plus(asking.interval_us);
        asking.interval_us = asking.interval_us.max(MAX_RETRY_US.min(2 * asking.interval_us));
        let snapshot = self.snapshot.map(|(id, _)| id);
        Some(Fetch { min_index: self.min_index, snapshot, offset: self.received })
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        match &self.stage {
            FetchStage::Asking(asking) => Some(asking.next_at),
            _ => None,
        }
    }

    pub(super) fn is_source_silent(&self, now: Time) -> bool {
        let limit_us = SILENCE_US + 4 * self.chunk_us;
        matches!(&self.stage, FetchStage::Asking(asking) if now.since(asking.heard_at) > limit_us)
    }

    pub(super) fn is_asking(&self) -> bool {
        matches!(self.stage, FetchStage::Asking(_))
    }

    pub(super) fn on_not_ready(&mut self, now: Time) {
        if let FetchStage::Asking(asking) = &mut self.stage {
            asking.heard_at = now;
        }
    }

    /// Accepts the next chunk, or the first one of another snapshot.
    pub(super) fn on_chunk(&mut self, chunk: StateChunk, now: Time) {
        let StateChunk { id, digest, offset, data } = chunk;
        let (FetchStage::Asking(asking), Some(data)) = (&self.stage, data.in_memory()) else {
            return;
        };
        let is_known = self.snapshot.is_some_and(|(known, _)| known == id);
        let expected_offset = if is_known { self.received } else { 0 };
        let is_usable = id.index >= self.min_index && id.length <= MAX_SNAPSHOT_BYTES;
        let end = expected_offset + data.len() as u64;
        if !is_usable || offset != expected_offset || data.is_empty() || end > id.length {
            return;
        }
        if !is_known {
            self.snapshot = Some((id, digest));
            self.download = None;
        }
        self.chunk_us = now.since(asking.heard_at);
        self.received = end;
        self.stage = FetchStage::Arrived(data.clone());
    }

    /// Returns the step that stores the last chunk, if one has arrived.
    pub(super) fn take_store_step(&mut self) -> Option<RepairStep> {
        let FetchStage::Arrived(chunk) = &self.stage else { return None };
        let step = RepairStep::Store { download: self.download.take(), chunk: chunk.clone() };
        self.stage = FetchStage::InJob;
        Some(step)
    }

    pub(super) fn on_stored(&mut self, download: Download, now: Time) {
        self.download = Some(download);
        if self.snapshot.is_some_and(|(id, _)| id.length == self.received) {
            self.stage = FetchStage::Complete;
            return;
        }
        let duration_us = |rate: u64| self.received * 1_000_000 / rate.max(1);
        let allowed_at = self.settings.bytes_per_second.map(duration_us);
        let next_at = now.max(self.started_at.plus(allowed_at.unwrap_or(0)));
        // An early repetition would put a second copy of the chunk on a slow path.
        let interval_us = self.settings.retry_us.max(2 * self.chunk_us);
        self.stage = FetchStage::Asking(Asking { heard_at: next_at, next_at, interval_us });
    }

    /// Returns the snapshot if all of it is stored.
    pub(super) fn complete(&self) -> Option<SnapshotMeta> {
        self.snapshot.filter(|_| matches!(self.stage, FetchStage::Complete)).map(|(id, _)| id)
    }

    /// Returns the step that replaces the state, if the snapshot is complete.
    pub(super) fn take_replace_step(&mut self, own: SnapshotRequest) -> Option<RepairStep> {
        let step =
            RepairStep::Replace { id: self.complete()?, download: self.download.take()?, own };
        self.stage = FetchStage::InJob;
        Some(step)
    }
}
