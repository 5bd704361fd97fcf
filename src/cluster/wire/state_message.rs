//! The messages with which two members talk about their states. `Cluster` only delivers them, and the
//! engine handles them. Each of them may be lost.
//!
//! ```text
//!   1 kind:
//!     0  Fetch        n min_index, n offset, 1 has snapshot, snapshot if there is one
//!     1  Chunk        snapshot, 1 has digest, 8 digest if there is one, n offset, n length, bytes
//!     2  NotReady
//!     3  Unavailable
//!     4  Doubt        n index
//!     5  DoubtReply   n index, 1 outcome, as its position in `EntryOutcome::ALL`
//! ```

use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::take_operation;
use crate::types::encoding::reader::{Reader, put_bytes, put_varint};
use crate::types::encoding::snapshot::{put_snapshot_meta, take_snapshot_meta};
use crate::types::ids::Index;
use crate::types::snapshot::SnapshotMeta;
use crate::types::snapshot_data::SnapshotData;

const FETCH: u8 = 0;
const CHUNK: u8 = 1;
const NOT_READY: u8 = 2;
const UNAVAILABLE: u8 = 3;
const DOUBT: u8 = 4;
const DOUBT_REPLY: u8 = 5;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StateMessage {
    /// Requests the next chunk of a snapshot, for a repair.
    Fetch(Fetch),
    Chunk(StateChunk),
    /// The sender is still creating the snapshot.
    NotReady,
    /// The sender has no state to offer.
    Unavailable,
    /// The sender has failed at this entry, and the error may have come from its host.
    Doubt(Index),
    DoubtReply(Index, EntryOutcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fetch {
    /// The snapshot must cover this entry.
    pub min_index: Index,
    /// The snapshot of which the sender has the first `offset` bytes.
    pub snapshot: Option<SnapshotMeta>,
    pub offset: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StateChunk {
    pub id: SnapshotMeta,
    /// The digest that the state in the snapshot has on the sender.
    pub digest: Option<u64>,
    pub offset: u64,
    pub data: SnapshotData,
}

/// The outcome of an entry on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryOutcome {
    /// The node has not reached the entry.
    NotYet,
    /// It has failed there, and waits for the other voters.
    Failed,
    /// It has failed there, and so has a majority.
    Confirmed,
    /// It has applied the entry without such an error.
    Applied,
    /// Its state contains the entry, but it no longer knows the outcome.
    Forgotten,
}

impl EntryOutcome {
    const ALL: [EntryOutcome; 5] = [
        EntryOutcome::NotYet,
        EntryOutcome::Failed,
        EntryOutcome::Confirmed,
        EntryOutcome::Applied,
        EntryOutcome::Forgotten,
    ];
}

/// Panics if the data of a chunk is not in memory.
pub(super) fn put_state_message(message: &StateMessage, out: &mut Vec<u8>) {
    match message {
        StateMessage::Fetch(fetch) => {
            out.push(FETCH);
            put_varint(out, fetch.min_index.0);
            put_varint(out, fetch.offset);
            out.push(fetch.snapshot.is_some().into());
            if let Some(id) = &fetch.snapshot {
                put_snapshot_meta(id, out);
            }
        }
        StateMessage::Chunk(chunk) => {
            out.push(CHUNK);
            put_snapshot_meta(&chunk.id, out);
            out.push(chunk.digest.is_some().into());
            if let Some(digest) = chunk.digest {
                out.extend(digest.to_le_bytes());
            }
            put_varint(out, chunk.offset);
            put_bytes(chunk.data.in_memory().expect("the engine has read the chunk"), out);
        }
        StateMessage::NotReady => out.push(NOT_READY),
        StateMessage::Unavailable => out.push(UNAVAILABLE),
        StateMessage::Doubt(index) => {
            out.push(DOUBT);
            put_varint(out, index.0);
        }
        StateMessage::DoubtReply(index, outcome) => {
            out.push(DOUBT_REPLY);
            put_varint(out, index.0);
            out.push(*outcome as u8);
        }
    }
}

pub(super) fn take_state_message(from: &mut Reader<'_>) -> Result<StateMessage, DecodeError> {
    Ok(match from.u8()? {
        FETCH => StateMessage::Fetch(Fetch {
            min_index: Index(from.varint()?),
            offset: from.varint()?,
            snapshot: from.flag()?.then(|| take_snapshot_meta(from)).transpose()?,
        }),
        CHUNK => StateMessage::Chunk(StateChunk {
            id: take_snapshot_meta(from)?,
            digest: from.flag()?.then(|| from.u64()).transpose()?,
            offset: from.varint()?,
            data: take_operation(from)?.into(),
        }),
        NOT_READY => StateMessage::NotReady,
        UNAVAILABLE => StateMessage::Unavailable,
        DOUBT => StateMessage::Doubt(Index(from.varint()?)),
        DOUBT_REPLY => {
            let index = Index(from.varint()?);
            let outcome = EntryOutcome::ALL.get(usize::from(from.u8()?));
            StateMessage::DoubtReply(index, *outcome.ok_or(DecodeError::Malformed)?)
        }
        _ => return Err(DecodeError::Kind),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::Term;

    #[test]
    fn the_encodings_do_not_change() {
        let id = SnapshotMeta { index: Index(1), term: Term(2), length: 3, checksum: 4 };
        let fetch = Fetch { min_index: Index(5), snapshot: Some(id), offset: 6 };
        let chunk = StateChunk { id, digest: Some(7), offset: 2, data: vec![9].into() };
        let cases: [(StateMessage, &[u8]); 7] = [
            (StateMessage::Fetch(fetch), &[0, 5, 6, 1, 1, 2, 3, 4, 0, 0, 0]),
            (StateMessage::Fetch(Fetch { snapshot: None, ..fetch }), &[0, 5, 6, 0]),
            (
                StateMessage::Chunk(chunk),
                &[1, 1, 2, 3, 4, 0, 0, 0, 1, 7, 0, 0, 0, 0, 0, 0, 0, 2, 1, 9],
            ),
            (StateMessage::NotReady, &[2]),
            (StateMessage::Unavailable, &[3]),
            (StateMessage::Doubt(Index(8)), &[4, 8]),
            (StateMessage::DoubtReply(Index(8), EntryOutcome::Forgotten), &[5, 8, 4]),
        ];
        for (message, expected) in cases {
            let mut bytes = Vec::new();
            put_state_message(&message, &mut bytes);
            assert_eq!(bytes, expected);
            assert_eq!(take_state_message(&mut Reader::over(&bytes)), Ok(message));
            bytes.pop();
            assert!(take_state_message(&mut Reader::over(&bytes)).is_err());
        }
    }
}
