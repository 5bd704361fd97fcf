//! Decodes a snapshot of version 3. `n` is a varint.
//!
//! ```text
//!   1 version (3)
//!   n index, n term         the last entry that the snapshot covers
//!   n members index         the entry that contains the membership
//!   membership              encoded as in an entry (`record`)
//!   n count, then each      liveness of the members, sorted by name: name, n index, and the
//!                           liveness as in an entry
//!   the replicated state, with the state of the user's state machine at its end (`state`)
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::{take_liveness_entry, take_name, take_term};
use crate::types::encoding::reader::Reader;
use crate::types::encoding::snapshot::SnapshotDraft;
use crate::types::ids::Index;
use crate::types::liveness::{LivenessEntry, LivenessTable, MemberLiveness};
use crate::types::membership::{MAX_MEMBERS, Membership};
use crate::types::snapshot::SnapshotMeta;

use super::record::take_membership;
use super::state::OldState;

const VERSION: u8 = 3;

pub(crate) struct OldSnapshot {
    /// The length and the checksum are those of the old bytes.
    pub(crate) id: SnapshotMeta,
    members: (Index, Membership),
    liveness: LivenessTable,
    pub(super) state: OldState,
}

impl OldSnapshot {
    pub(super) fn decode(id: SnapshotMeta, data: &Bytes) -> Result<OldSnapshot, DecodeError> {
        if (data.len() as u64, crc32fast::hash(data)) != (id.length, id.checksum) {
            return Err(DecodeError::Checksum);
        }
        let mut reader = Reader::shared(data);
        if reader.u8()? != VERSION {
            return Err(DecodeError::Version);
        }
        let at = (Index(reader.varint()?), take_term(&mut reader)?);
        let members = (Index(reader.varint()?), take_membership(&mut reader)?);
        let liveness = take_liveness(&mut reader, &members.1, id.index)?;
        let state = OldState::take(&mut reader)?;
        reader.finish()?;
        let is_valid =
            at == (id.index, id.term) && at == state.at && (Index(1)..=at.0).contains(&members.0);
        let snapshot = OldSnapshot { id, members, liveness, state };
        is_valid.then_some(snapshot).ok_or(DecodeError::Malformed)
    }

    /// Returns the replicated state in the current format, as that of a node without a state
    /// machine. Only `rsm` can check whether a log can produce it.
    pub(crate) fn state_without_machine(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.state.put(false, &mut bytes);
        bytes
    }

    /// Returns the snapshot in the current format, without the state of the user's state machine.
    pub(super) fn draft(&self) -> SnapshotDraft {
        let (members, liveness) = (self.members.clone(), self.liveness.clone());
        let mut draft = SnapshotDraft::new(self.state.at, members, liveness);
        let mut state = Vec::new();
        self.state.put(self.state.machine.is_some(), &mut state);
        draft.set_state(vec![state.into()]);
        draft
    }
}

fn take_liveness(
    reader: &mut Reader<'_>,
    members: &Membership,
    last_index: Index,
) -> Result<LivenessTable, DecodeError> {
    let mut table = BTreeMap::new();
    for _ in 0..reader.count(MAX_MEMBERS)? {
        let (name, index) = (take_name(reader)?, Index(reader.varint()?));
        let LivenessEntry { instance, up, relapses, .. } = take_liveness_entry(reader)?.0;
        let node_id = members.named(name).and_then(|member| member.node_id);
        let liveness = MemberLiveness { instance, up, index, relapses };
        let is_new = table.insert(name.to_string(), liveness).is_none();
        if !is_new || index > last_index || node_id != Some(instance.node_id) {
            return Err(DecodeError::Malformed);
        }
    }
    Ok(LivenessTable::new(table))
}
