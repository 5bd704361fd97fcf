//! The encoding of snapshots, for the transfer and for the disk.
//!
//! ```text
//!   1 version (8)
//!   8 length of everything before the state of the user's state machine
//!   1 whether the snapshot is complete. Otherwise, the state machine stores its state itself,
//!     and the snapshot does not contain it
//!   n index, n term         the last entry that the snapshot covers
//!   n members index         the entry that contains the membership
//!   membership              encoded as in an entry
//!   n count, then each      liveness of the members, sorted by name: name, n index, and the
//!                           liveness as in an entry
//!   the replicated state without the user's state machine (`rsm::snapshot`)
//!   the state of the user's state machine
//!   8 fingerprint           XXH64 of all bytes before it
//! ```
//!
//! `SnapshotMeta` contains the length and the checksum of these bytes. A received snapshot is
//! verified once, after its last byte has arrived.
//!
//! The fingerprint is never read. It ensures that different snapshots have different checksums, so
//! that a follower does not join their parts. If a state consists of records that end with their own
//! CRC-32, its CRC-32 depends only on their lengths.
//!
//! The state of the user's state machine can be larger than the free memory. It is therefore
//! written to a `SnapshotSink` and read with a `SnapshotReader`. Everything before it is small.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use twox_hash::XxHash64;

use crate::types::ids::{Index, Term};
use crate::types::liveness::{LivenessEntry, LivenessTable, MemberLiveness};
use crate::types::membership::{MAX_MEMBERS, Membership};
use crate::types::snapshot::{MAX_SNAPSHOT_BYTES, Snapshot, SnapshotMeta};
use crate::types::snapshot_data::{SnapshotData, SnapshotReader};

use super::DecodeError;
use super::entry::{
    put_liveness_entry, put_membership, put_name, take_liveness_entry, take_membership, take_name,
    take_term,
};
use super::reader::{Reader, put_varint};

const VERSION: u8 = 8;
const FINGERPRINT_BYTES: u64 = 8;
/// Length of the first three fields.
const PREFIX_BYTES: u64 = 10;

/// Appends the index, the term, the length and the checksum of a snapshot.
pub fn put_snapshot_meta(meta: &SnapshotMeta, out: &mut Vec<u8>) {
    for number in [meta.index.0, meta.term.0, meta.length] {
        put_varint(out, number);
    }
    out.extend_from_slice(&meta.checksum.to_le_bytes());
}

/// Decodes what `put_snapshot_meta` has written.
pub fn take_snapshot_meta(reader: &mut Reader<'_>) -> Result<SnapshotMeta, DecodeError> {
    Ok(SnapshotMeta {
        index: Index(reader.varint()?),
        term: take_term(reader)?,
        length: reader.varint()?,
        checksum: reader.u32()?,
    })
}

/// Stores the bytes of a new snapshot, in memory or in a file.
pub trait SnapshotSink {
    /// Appends these bytes. After an error, the snapshot is incomplete and must be dropped.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Completes the snapshot, and returns all bytes.
    fn finish(self, id: SnapshotMeta) -> io::Result<SnapshotData>;
}

/// Room that a growing buffer keeps for the end of the snapshot. Without it, the few bytes after a
/// long write would double the buffer.
const SPARE_BYTES: usize = 4096;

impl SnapshotSink for Vec<u8> {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.capacity() - self.len() < bytes.len() {
            self.reserve(bytes.len() + SPARE_BYTES);
        }
        self.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self, _: SnapshotMeta) -> io::Result<SnapshotData> {
        Ok(self.into())
    }
}

/// The first part of a snapshot, without the state of the user's state machine.
#[derive(Debug)]
pub struct SnapshotDraft {
    at: (Index, Term),
    members: (Index, Membership),
    liveness: LivenessTable,
    head: Vec<u8>,
    /// The replicated state, which follows `head`.
    state: Vec<Bytes>,
    is_complete: bool,
}

impl SnapshotDraft {
    /// Starts a snapshot after the given entry.
    pub fn new(
        at: (Index, Term),
        members: (Index, Membership),
        liveness: LivenessTable,
    ) -> SnapshotDraft {
        let (index, members_index) = (at.0, members.0);
        assert!(
            members_index <= index,
            "the snapshot at {index} has the members of entry {members_index}"
        );
        check_decodable(index, &members, &liveness);
        let mut head = vec![0; PREFIX_BYTES as usize];
        for number in [index.0, at.1.0, members_index.0] {
            put_varint(&mut head, number);
        }
        put_membership(&members.1, &mut head);
        put_liveness(&liveness, &mut head);
        SnapshotDraft { at, members, liveness, head, state: Vec::new(), is_complete: true }
    }

    /// Returns index and term of the last entry that the snapshot covers.
    pub fn at(&self) -> (Index, Term) {
        self.at
    }

    /// Sets the pieces of the replicated state.
    pub fn set_state(&mut self, pieces: Vec<Bytes>) {
        self.state = pieces;
    }

    /// Records that the user's state machine stores its state itself. Nothing may follow the head.
    pub fn set_incomplete(&mut self) {
        self.is_complete = false;
    }

    /// Writes the head to `sink`. If the snapshot is complete, the state of the user's state
    /// machine has to follow.
    pub fn write_to<S: SnapshotSink>(mut self, sink: S) -> io::Result<SnapshotEncoder<S>> {
        let (mut head, state) = (std::mem::take(&mut self.head), std::mem::take(&mut self.state));
        let length = (head.len() + state.iter().map(Bytes::len).sum::<usize>()) as u64;
        head[0] = VERSION;
        head[1..9].copy_from_slice(&length.to_le_bytes());
        head[9] = self.is_complete.into();
        let mut encoder = SnapshotEncoder {
            draft: self,
            sink,
            length: 0,
            checksum: crc32fast::Hasher::new(),
            fingerprint: XxHash64::default(),
            failure: None,
        };
        for piece in std::iter::once(head.into()).chain(state) {
            encoder.append(&piece)?;
        }
        Ok(encoder)
    }
}

/// Asserts that `open` will accept a snapshot at `index`. Otherwise the node could not start again
/// after it has compacted its log.
fn check_decodable(index: Index, members: &(Index, Membership), liveness: &LivenessTable) {
    let (members_index, members) = members;
    assert!(*members_index > Index(0), "the snapshot at {index} has the members of no entry");
    let last_change = members.history.last_index();
    assert!(last_change <= index, "the snapshot at {index} names a change at {last_change}");
    for (name, known) in liveness.iter() {
        assert!(known.index <= index, "the snapshot at {index} contains {known:?}");
        let node_id = members.named(name).and_then(|member| member.node_id);
        assert!(node_id == Some(known.instance.node_id), "{name} is not the node in {known:?}");
    }
}

/// Writes a snapshot, and calculates its length and checksum.
pub struct SnapshotEncoder<S> {
    draft: SnapshotDraft,
    sink: S,
    length: u64,
    checksum: crc32fast::Hasher,
    fingerprint: XxHash64,
    /// The first error. The state machine may have ignored it.
    failure: Option<io::Error>,
}

impl<S: SnapshotSink> SnapshotEncoder<S> {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.length += bytes.len() as u64;
        if self.length > MAX_SNAPSHOT_BYTES {
            let text = format!("the snapshot exceeds the limit of {MAX_SNAPSHOT_BYTES} bytes");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
        }
        self.checksum.update(bytes);
        self.fingerprint.write(bytes);
        self.sink.append(bytes)
    }

    /// Takes the first error that a write has returned, if there was one.
    pub fn take_failure(&mut self) -> Option<io::Error> {
        self.failure.take()
    }

    /// Completes the snapshot. Returns an error if a write has failed.
    pub fn finish(mut self) -> io::Result<Snapshot> {
        self.take_failure().map_or(Ok(()), Err)?;
        self.append(&self.fingerprint.finish().to_le_bytes())?;
        let SnapshotEncoder { draft, sink, length, checksum, .. } = self;
        let SnapshotDraft { at: (index, term), members, liveness, is_complete, .. } = draft;
        let id = SnapshotMeta { index, term, length, checksum: checksum.finalize() };
        let (members_index, members) = members;
        let data = sink.finish(id)?;
        assert!(data.length() == length, "{} of {length} bytes are stored", data.length());
        Ok(Snapshot { id, members_index, members, liveness, is_complete, data })
    }
}

impl<S: SnapshotSink> io::Write for SnapshotEncoder<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.failure.is_none() {
            self.failure = self.append(bytes).err();
        }
        match &self.failure {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Ok(bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write(&[]).map(drop)
    }
}

/// Decodes a snapshot whose bytes have this checksum. Returns a `DecodeError` if the bytes are
/// invalid or do not match `id`, and an I/O error if they cannot be read.
pub fn open(
    id: SnapshotMeta,
    data: SnapshotData,
    checksum: u32,
) -> io::Result<Result<Snapshot, DecodeError>> {
    if id.length > MAX_SNAPSHOT_BYTES {
        return Ok(Err(DecodeError::TooLarge));
    }
    match data.length().cmp(&id.length) {
        Ordering::Less => return Ok(Err(DecodeError::TooShort)),
        Ordering::Greater => return Ok(Err(DecodeError::Trailing)),
        Ordering::Equal => {}
    }
    if checksum != id.checksum {
        return Ok(Err(DecodeError::Checksum));
    }
    let head = match machine_range(&data)? {
        Ok(machine) => data.slice(0, machine.start).load()?,
        Err(error) => return Ok(Err(error)),
    };
    Ok(decode_head(id, &head).map(|header| {
        let SnapshotHeader { is_complete, members_index, members, liveness, .. } = header;
        Snapshot { id, members_index, members, liveness, is_complete, data }
    }))
}

/// Like `open`, for a snapshot in memory.
pub fn open_bytes(id: SnapshotMeta, bytes: Bytes) -> Result<Snapshot, DecodeError> {
    let checksum = crc32fast::hash(&bytes);
    open(id, bytes.into(), checksum).expect("reading memory does not fail")
}

/// Returns the position of the state of the user's state machine.
fn machine_range(data: &SnapshotData) -> io::Result<Result<Range<u64>, DecodeError>> {
    let prefix = data.slice(0, data.length().min(PREFIX_BYTES)).load()?;
    Ok(take_prefix(&mut Reader::over(&prefix)).and_then(|prefix| {
        let end = data.length().saturating_sub(FINGERPRINT_BYTES);
        let is_possible = (PREFIX_BYTES..=end).contains(&prefix.head_bytes);
        if is_possible { Ok(prefix.head_bytes..end) } else { Err(DecodeError::Malformed) }
    }))
}

/// The two fields after the version.
struct Prefix {
    head_bytes: u64,
    is_complete: bool,
}

fn take_prefix(from: &mut Reader<'_>) -> Result<Prefix, DecodeError> {
    if from.u8()? != VERSION {
        return Err(DecodeError::Version);
    }
    Ok(Prefix { head_bytes: from.u64()?, is_complete: from.flag()? })
}

fn decode_head(id: SnapshotMeta, head: &Bytes) -> Result<SnapshotHeader, DecodeError> {
    let header = take_header(&mut Reader::shared(head))?;
    let SnapshotHeader { index, term, members_index, liveness, .. } = &header;
    let has_later_change =
        liveness.iter().any(|(_, member_liveness)| member_liveness.index > *index);
    let is_valid = (*index, *term) == (id.index, id.term)
        && (Index(1)..=*index).contains(members_index)
        && header.members.history.last_index() <= *index
        && !has_later_change;
    if is_valid { Ok(header) } else { Err(DecodeError::Malformed) }
}

/// Returns the replicated state of a snapshot that was created by `SnapshotEncoder` or `open`, and
/// a reader for the state of the user's state machine. There is no reader if the snapshot is
/// incomplete.
pub fn state(snapshot: &Snapshot) -> io::Result<(Bytes, Option<SnapshotReader>)> {
    let data = &snapshot.data;
    let invalid = |error: DecodeError| io::Error::new(io::ErrorKind::InvalidData, error.name());
    let machine = machine_range(data)?.map_err(invalid)?;
    let head = data.slice(0, machine.start).load()?;
    let mut reader = Reader::shared(&head);
    take_header(&mut reader).map_err(invalid)?;
    let state = head.slice(head.len() - reader.left()..);
    let rest = || data.slice(machine.start, machine.end - machine.start);
    Ok((state, snapshot.is_complete.then(|| rest().reader())))
}

struct SnapshotHeader {
    is_complete: bool,
    index: Index,
    term: Term,
    members_index: Index,
    members: Membership,
    liveness: LivenessTable,
}

/// Decodes everything before the replicated state.
fn take_header(from: &mut Reader<'_>) -> Result<SnapshotHeader, DecodeError> {
    let Prefix { is_complete, .. } = take_prefix(from)?;
    let index = Index(from.varint()?);
    let term = take_term(from)?;
    let members_index = Index(from.varint()?);
    let members = take_membership(from)?;
    let liveness = take_liveness(from, &members)?;
    Ok(SnapshotHeader { is_complete, index, term, members_index, members, liveness })
}

fn put_liveness(liveness: &LivenessTable, out: &mut Vec<u8>) {
    put_varint(out, liveness.iter().len() as u64);
    for (name, MemberLiveness { instance, up, index, relapses }) in liveness.iter() {
        put_name(name, out);
        put_varint(out, index.0);
        put_liveness_entry(LivenessEntry::new(*instance, *up, *relapses), liveness.tags(name), out);
    }
}

fn take_liveness(
    from: &mut Reader<'_>,
    members: &Membership,
) -> Result<LivenessTable, DecodeError> {
    let (mut table, mut all_tags) = (BTreeMap::new(), BTreeMap::new());
    for _ in 0..from.count(MAX_MEMBERS)? {
        let name = take_name(from)?;
        let index = Index(from.varint()?);
        let (LivenessEntry { instance, up, relapses, has_stopped: false }, tags) =
            take_liveness_entry(from)?
        else {
            return Err(DecodeError::Malformed);
        };
        let is_sorted =
            table.last_key_value().is_none_or(|(last, _): (&String, _)| last.as_str() < name);
        let node_id = members.named(name).and_then(|member| member.node_id);
        if !is_sorted || node_id != Some(instance.node_id) {
            return Err(DecodeError::Malformed);
        }
        table.insert(name.to_string(), MemberLiveness { instance, up, index, relapses });
        all_tags.extend((!tags.is_empty()).then(|| (name.to_string(), tags)));
    }
    Ok(LivenessTable::new(table).with_tags(all_tags))
}

#[cfg(test)]
mod tests {
    use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};
    use crate::types::membership::Member;

    use super::*;
    use crate::types::membership::MemberRole;
    use crate::types::testing::{make, state_bytes};

    fn members() -> Membership {
        let member = |number: u64| Member {
            name: format!("node{number}"),
            address: ([127, 0, 0, 1], 5000 + number as u16).into(),
            node_id: Some(NodeId(number + 1)),
            role: if number < 3 { MemberRole::Voter } else { MemberRole::Learner },
        };
        Membership::new(ClusterId(9), (0..4).map(member).collect())
    }

    fn liveness() -> LivenessTable {
        let member_liveness = |number: u64| MemberLiveness {
            instance: NodeInstance { node_id: NodeId(number + 1), boot_id: BootId(number * 7) },
            up: number != 1,
            index: Index(20 + number),
            relapses: number as u8,
        };
        LivenessTable::new(
            (0..3).map(|number| (format!("node{number}"), member_liveness(number))).collect(),
        )
    }

    fn bytes(snapshot: &Snapshot) -> Bytes {
        snapshot.data.in_memory().expect("it is in memory").clone()
    }

    /// Also tests that a snapshot cannot be completed after a failed write, even if the state
    /// machine ignores the error.
    #[test]
    fn state_machines_are_written_after_the_replicated_state() {
        use std::io::{Read, Write};

        let draft = || {
            let members = (Index(1), members());
            let mut draft = SnapshotDraft::new((Index(300), Term(1)), members, liveness());
            draft.set_state(vec!["repli".into(), "cated".into()]);
            draft
        };
        let mut encoder = draft().write_to(Vec::new()).unwrap();
        encoder.write_all(b"mach").unwrap();
        encoder.write_all(b"ine").unwrap();
        let made = encoder.finish().unwrap();
        let opened = open_bytes(made.id, bytes(&made)).expect("the snapshot is valid");
        let (replicated, mut machine) = state(&opened).unwrap();
        let mut machine_state = Vec::new();
        machine.as_mut().unwrap().read_to_end(&mut machine_state).unwrap();
        assert_eq!((&replicated[..], &machine_state[..]), (&b"replicated"[..], &b"machine"[..]));

        struct FullDisk;
        impl SnapshotSink for FullDisk {
            fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
                if bytes == b"long" { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
            }
            fn finish(self, _: SnapshotMeta) -> io::Result<SnapshotData> {
                panic!("an incomplete snapshot was completed")
            }
        }
        let mut encoder = draft().write_to(FullDisk).unwrap();
        assert!(encoder.write_all(b"long").is_err() && encoder.write_all(b"x").is_err());
        assert_eq!(encoder.finish().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn snapshots_survive_a_round_trip() {
        let made = make((Index(300), Term(7)), (Index(12), &members()), &liveness(), b"the state");
        let opened = open_bytes(made.id, bytes(&made)).expect("the snapshot is valid");
        assert_eq!(opened, made);
        assert_eq!(&state_bytes(&opened)[..], b"the state");
        let empty =
            make((Index(1), Term(0)), (Index(1), &members()), &LivenessTable::default(), b"");
        assert_eq!(&state_bytes(&open_bytes(empty.id, bytes(&empty)).unwrap())[..], b"");
    }

    /// Pitfall mixed-snapshot-chunks: a snapshot is rejected if it contains chunks of another one.
    #[test]
    fn bytes_that_do_not_match_the_id_are_rejected() {
        let made = make((Index(300), Term(7)), (Index(12), &members()), &liveness(), b"the state");
        let whole = bytes(&made);
        for at in 0..whole.len() {
            let mut changed = whole.to_vec();
            changed[at] ^= 1;
            let opened = open_bytes(made.id, Bytes::from(changed));
            assert_eq!(opened, Err(DecodeError::Checksum), "byte {at}");
            let cut = whole.slice(..at);
            assert_eq!(open_bytes(made.id, cut.clone()), Err(DecodeError::TooShort), "cut at {at}");
            let id = SnapshotMeta { length: at as u64, checksum: crc32fast::hash(&cut), ..made.id };
            assert!(open_bytes(id, cut).is_err(), "cut at {at}");
        }
        let longer = Bytes::from([&whole[..], b"1"].concat());
        assert_eq!(open_bytes(made.id, longer), Err(DecodeError::Trailing));
        for id in [
            SnapshotMeta { index: Index(299), ..made.id },
            SnapshotMeta { term: Term(6), ..made.id },
        ] {
            assert_eq!(open_bytes(id, whole.clone()), Err(DecodeError::Malformed));
        }
    }

    /// Pitfall mixed-snapshot-chunks: the CRC-32 of a record that ends with its own CRC-32 depends
    /// only on its length. Two nodes may write such records in a different order.
    #[test]
    fn records_with_their_own_checksums_do_not_cause_equal_ids() {
        let id_of = |records: [&[u8]; 2]| {
            let records = records.map(|it| [it, &crc32fast::hash(it).to_le_bytes()].concat());
            make((Index(300), Term(7)), (Index(12), &members()), &liveness(), &records.concat()).id
        };
        assert_ne!(id_of([b"one", b"two"]), id_of([b"two", b"one"]));
        assert_eq!(id_of([b"one", b"two"]), id_of([b"one", b"two"]));
    }

    /// A valid checksum does not prove that the sender follows the protocol.
    #[test]
    fn a_header_that_contradicts_itself_is_rejected() {
        let made = make((Index(100), Term(7)), (Index(12), &members()), &liveness(), b"");
        let index_at = PREFIX_BYTES as usize;
        let error_after = |at: usize, byte: u8| {
            let mut changed = bytes(&made).to_vec();
            changed[at] = byte;
            let (index, checksum) = (Index(changed[index_at].into()), crc32fast::hash(&changed));
            open_bytes(SnapshotMeta { index, checksum, ..made.id }, changed.into()).err()
        };
        let malformed = Some(DecodeError::Malformed);
        assert_eq!(error_after(0, VERSION + 1), Some(DecodeError::Version));
        // The last change of the liveness has the index 22.
        assert_eq!([22, 21].map(|index| error_after(index_at, index)), [None, malformed]);
        let of_members = [0, 100, 101].map(|index| error_after(index_at + 2, index));
        assert_eq!(of_members, [malformed, None, malformed]);
        let name_at = bytes(&made).windows(5).rposition(|name| name == b"node2").expect("a name");
        assert_eq!(error_after(name_at + 4, b'3'), malformed, "node3 has another node id");
    }

    #[test]
    fn the_end_of_a_snapshot_does_not_double_its_buffer() {
        let mut buffer = Vec::new();
        for length in [100, 1_000_000, 8] {
            SnapshotSink::append(&mut buffer, &vec![0; length]).unwrap();
        }
        assert!(buffer.capacity() < 1_100_000, "{} bytes", buffer.capacity());
    }
}
