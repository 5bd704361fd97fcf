//! Offers the state of this node to members that repair theirs.
//!
//! The offer is a regular complete snapshot, together with the digest that the state had at its index.

use crate::cluster::wire::state_message::{Fetch, StateChunk, StateMessage};
use crate::types::ids::{Index, Time};
use crate::types::limit::Limit;
use crate::types::snapshot::Snapshot;

/// Maximum length of a chunk in bytes.
const CHUNK_BYTES: Limit<u64> = Limit::new(256 << 10, 500..=5_000);
/// Time without a request after which the offer releases its snapshot, in microseconds.
const KEEP_US: u64 = 30_000_000;

#[derive(Debug, Default)]
pub(in crate::engine) struct Offer {
    /// A member waits for a snapshot that covers this entry.
    wanted: Option<Index>,
    /// The index and the digest of the snapshot that is being created for it.
    hashed: Option<(Index, Option<u64>)>,
    ready: Option<(Snapshot, Option<u64>)>,
    /// Whether the last attempt has failed, and no member knows this yet.
    has_failed: bool,
    asked_at: Time,
}

impl Offer {
    pub(in crate::engine) fn answer(&mut self, fetch: Fetch, now: Time) -> StateMessage {
        self.asked_at = now;
        let usable = self.ready.as_ref().filter(|(it, _)| it.id.index >= fetch.min_index);
        if let Some((snapshot, digest)) = usable {
            let id = snapshot.id;
            let continues = fetch.snapshot == Some(id) && fetch.offset < id.length;
            let offset = if continues { fetch.offset } else { 0 };
            let data = snapshot.data.slice(offset, CHUNK_BYTES.get().min(id.length - offset));
            return StateMessage::Chunk(StateChunk { id, digest: *digest, offset, data });
        }
        if std::mem::take(&mut self.has_failed) {
            return StateMessage::Unavailable;
        }
        self.wanted = self.wanted.max(Some(fetch.min_index));
        StateMessage::NotReady
    }

    /// Records that a member knows of the last failure, so that its next attempt is not refused for it.
    pub(in crate::engine) fn on_failure_reported(&mut self) {
        self.has_failed = false;
    }

    /// Offers a stored snapshot without a digest, unless the offer is ready. Returns whether it is now.
    pub(in crate::engine) fn fall_back_to(
        &mut self,
        stored: Option<&Snapshot>,
        fetch: &Fetch,
    ) -> bool {
        let is_usable = |snapshot: &Snapshot| snapshot.id.index >= fetch.min_index;
        if self.ready.as_ref().is_some_and(|(ready, _)| is_usable(ready)) {
            return true;
        }
        let Some(stored) = stored.filter(|it| is_usable(it)) else { return false };
        self.ready = Some((stored.clone(), None));
        true
    }

    /// Returns whether a member waits for a snapshot at this index.
    pub(in crate::engine) fn needs_snapshot(&self, index: Index) -> bool {
        self.hashed.is_none() && self.wanted.is_some_and(|wanted| wanted <= index)
    }

    pub(in crate::engine) fn on_hashed(&mut self, index: Index, digest: Option<u64>) {
        self.hashed = Some((index, digest));
    }

    /// Follows the snapshots of this node. Must be called only while none is being created or saved.
    pub(in crate::engine) fn update(&mut self, sendable: Option<&Snapshot>, now: Time) {
        if let Some((index, digest)) = self.hashed.take() {
            let created = sendable.filter(|snapshot| snapshot.id.index == index);
            self.has_failed = created.is_none();
            self.ready = created.map(|snapshot| (snapshot.clone(), digest));
            self.wanted = None;
        }
        if self.ready.is_some() && now.since(self.asked_at) > KEEP_US {
            self.withdraw();
        }
    }

    pub(in crate::engine) fn withdraw(&mut self) {
        *self = Offer::default();
    }
}
