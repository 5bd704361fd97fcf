//! Tests the storage on a simulated disk against a simple reference model: acknowledged records
//! must be recovered, or the damage to the disk must be reported.

mod blocks;
mod crashes;
mod damage;
mod detach;
mod directories;
mod failures;
mod inspection;
mod obsolete;
mod read_errors;
mod round_trips;
mod spares;
mod transfers;

use std::io;

use bytes::Bytes;

use crate::raft::{HardState, PersistedState, WriteBatch};
use crate::sim::checker::DiskImage;
use crate::sim::sim_fs::SimFiles;
use crate::storage::error::IoContext;
use crate::storage::format::{BLOCK_BYTES, FRAMES_AT, SNAPSHOT_HEAD_BYTES};
use crate::storage::fs::{FileSystem, ReadFiles};
use crate::storage::wal::Recovered;
use crate::storage::{SnapshotWriter, StorageError, Wal, node_file, recovery};
use crate::types::encoding;
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Term, WriteNumber};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::LivenessEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{Member, MemberRole, Membership};
use crate::types::rng::Rng;
use crate::types::snapshot::Snapshot;
use crate::types::testing::make;

/// The name of the node.
const NAME: &str = "node0";
const NODE_ID: NodeId = NodeId(0xfeed);
/// Length of the segments. It is so small that a few records fill a segment.
const SMALL_SEGMENT_BYTES: u64 = FRAMES_AT + 1024 + BLOCK_BYTES;

fn open(files: &SimFiles) -> Result<(Wal<SimFiles>, Recovered), StorageError> {
    let (wal, mut recovered) = Wal::open_sized(files.clone(), NAME, NODE_ID, SMALL_SEGMENT_BYTES)?;
    // The tests compare the snapshot later, when the simulated process may have died.
    let snapshot = loaded(recovered.saved.snapshot);
    recovered.saved.snapshot = snapshot.doing(|| "read the snapshot".to_string())?;
    Ok((wal, recovered))
}

/// Creates a log without records.
fn empty_log() -> (SimFiles, Wal<SimFiles>) {
    let files = SimFiles::new();
    let (wal, _) = open(&files).unwrap();
    (files, wal)
}

/// Creates a log with one durable record.
fn new_log() -> (SimFiles, Wal<SimFiles>) {
    let (files, mut wal) = empty_log();
    wal.append(&[vote(1, 0)]).unwrap();
    wal.sync().unwrap();
    (files, wal)
}

/// Returns a log with two entries in two segments, and a snapshot that covers both.
fn two_segments_and_a_snapshot() -> (SimFiles, Wal<SimFiles>) {
    let (files, mut wal) = new_log();
    for index in 1..=2 {
        wal.append(&[append(index, vec![entry(1, &[7; 600])])]).unwrap();
        wal.sync().unwrap();
    }
    wal.snapshot_writer().save(&snapshot(Index(2), Term(1))).unwrap();
    (files, wal)
}

/// Returns the state that a start would recover. Changes nothing.
fn read(files: &SimFiles) -> Result<Option<PersistedState>, StorageError> {
    let listing = recovery::list(files)?;
    Ok(recovery::read(files, &listing, Some(NAME), recovery::Loaded::AfterSnapshot)?
        .map(|recovered| recovered.saved))
}

fn members() -> Membership {
    let member = |number: u64| Member {
        name: format!("node{number}"),
        address: ([127, 0, 0, 1], 5000 + number as u16).into(),
        node_id: Some(NodeId(number + 1)),
        role: if number < 2 { MemberRole::Voter } else { MemberRole::Learner },
    };
    Membership::new(ClusterId(9), (0..3).map(member).collect())
}

/// Returns the snapshot up to an entry. Its contents depend only on index and term.
fn snapshot(index: Index, term: Term) -> Snapshot {
    let state = format!("the state at {index} of term {term}");
    make((index, term), (Index(1), &members()), &Default::default(), state.as_bytes())
}

fn liveness_entry() -> LivenessEntry {
    LivenessEntry {
        instance: NodeInstance { node_id: NodeId(2), boot_id: BootId(7) },
        up: true,
        relapses: 3,
        has_stopped: false,
    }
}

fn entry(term: u64, bytes: &[u8]) -> LogEntry {
    LogEntry { term: Term(term), payload: Payload::Client(Bytes::copy_from_slice(bytes)) }
}

fn hard(term: u64, vote: u64) -> HardState {
    let voted_for = (vote != 0).then_some(NodeId(vote));
    HardState { cluster: Some(ClusterId(9)), term: Term(term), voted_for }
}

/// Returns a record that changes only term and vote.
fn vote(term: u64, vote: u64) -> WriteBatch {
    WriteBatch { hard: Some(hard(term, vote)), ..WriteBatch::default() }
}

/// Returns a record that changes only the log.
fn append(from: u64, entries: Vec<LogEntry>) -> WriteBatch {
    WriteBatch { from: Some(Index(from)), entries, ..WriteBatch::default() }
}

fn snapshot_writer<F: FileSystem>(files: &F) -> SnapshotWriter<F> {
    SnapshotWriter::new(files.clone(), NODE_ID, 1_000)
}

/// Returns the recovered snapshot with its data in memory, so that it can be compared.
fn loaded(snapshot: Option<Snapshot>) -> io::Result<Option<Snapshot>> {
    let load = |snapshot: Snapshot| {
        let data = snapshot.data.load()?.into();
        Ok(Snapshot { data, ..snapshot })
    };
    snapshot.map(load).transpose()
}

/// Compares the recovered state with the expected one and returns the first difference. The
/// recovered log may contain entries before the expected base.
fn difference(expected: &DiskImage, saved: &PersistedState) -> Option<String> {
    let (log, last) = (&saved.log, expected.last_index());
    if saved.hard != expected.hard {
        return Some(format!("{:?} instead of {:?}", saved.hard, expected.hard));
    }
    if log.last_index() != last {
        return Some(format!("ends at {} instead of {last}", log.last_index()));
    }
    let base = log.base_index();
    if base < expected.base.0 || expected.term_at(base) != Some(log.base_term()) {
        return Some(format!("starts after {base} of term {}", log.base_term()));
    }
    for (index, entry) in log.from(base.next()) {
        if expected.entry(index) != Some(entry) {
            return Some(format!("{entry:?} at {index} instead of {:?}", expected.entry(index)));
        }
    }
    let covered = saved.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.id.index);
    if covered < base {
        return Some(format!("starts after {base} with a snapshot at {covered}"));
    }
    match &loaded(saved.snapshot.clone()).expect("the file exists") {
        Some(recovered) if *recovered != snapshot(recovered.id.index, recovered.id.term) => {
            Some(format!("wrong snapshot at {covered}"))
        }
        Some(recovered)
            if expected.term_at(covered).is_some_and(|term| term != recovered.id.term) =>
        {
            Some(format!("a snapshot at {covered} of term {}", recovered.id.term))
        }
        _ => None,
    }
}

/// Generates random records that the protocol could write: write numbers increase, committed
/// entries are kept, terms never decrease, and no entry has a later term than the current one.
struct RecordGenerator {
    rng: Rng,
    model: DiskImage,
    committed: Index,
    number: u64,
    /// Maximum length of a client entry in bytes.
    max_bytes: u64,
    /// Maximum number of entries in a record.
    max_entries: u64,
    /// Percentage of records that install a snapshot.
    install_percent: u64,
}

impl RecordGenerator {
    fn new(seed: u64, max_bytes: u64) -> RecordGenerator {
        let (model, committed) = (DiskImage::default(), Index(0));
        let rng = Rng::new(seed);
        RecordGenerator {
            rng,
            model,
            committed,
            number: 0,
            max_bytes,
            max_entries: 4,
            install_percent: 4,
        }
    }

    fn with_probability(&mut self, percent: u64) -> bool {
        self.rng.between(1, 100) <= percent
    }

    fn record(&mut self) -> WriteBatch {
        let mut hard = None;
        if self.model.hard.term == Term(0) || self.with_probability(20) {
            let mut next = self.model.hard.clone();
            next.cluster = Some(ClusterId(9));
            if next.term == Term(0) || self.with_probability(70) {
                next.term = Term(next.term.0 + self.rng.between(1, 3));
                next.voted_for = None;
            }
            if self.with_probability(60) {
                next.voted_for = Some(NodeId(self.rng.between(1, 5)));
            }
            hard = Some(next);
        }
        let current = hard.as_ref().unwrap_or(&self.model.hard).term;
        let last = self.model.last_index();
        self.number += 1;
        let number = WriteNumber(self.number);
        if self.with_probability(self.install_percent) {
            // The leader's log is longer than this one, or different.
            let index = Index(self.rng.between(self.committed.0 + 1, last.0 + 20));
            let here = self.model.term_at(index);
            if here != Some(current) {
                let install = Some(snapshot(index, current));
                let count = self.rng.between(0, 3);
                let entries = self.entries(current, current, count);
                let from = (count > 0).then_some(index.next());
                return WriteBatch { number, hard, from, entries, install };
            }
        }
        if hard.is_some() && self.with_probability(50) {
            return WriteBatch { number, hard, ..WriteBatch::default() };
        }
        let cut = self.with_probability(15);
        let from =
            if cut { self.rng.between(self.committed.0 + 1, last.0 + 1) } else { last.0 + 1 };
        let min_entries = if cut && from <= last.0 { 0 } else { 1 };
        let count = self.rng.between(min_entries, self.max_entries);
        let before = self.model.term_at(Index(from - 1)).expect("committed entries are in the log");
        let entries = self.entries(before, current, count);
        WriteBatch { number, hard, from: Some(Index(from)), entries, install: None }
    }

    fn entries(&mut self, before: Term, current: Term, count: u64) -> Vec<LogEntry> {
        let mut term = before.0;
        let mut entries = Vec::new();
        for _ in 0..count {
            if self.with_probability(60) {
                term = self.rng.between(term, current.0);
            }
            let payload = match self.rng.between(0, 20) {
                0 => Payload::Internal(InternalEntry::Empty),
                1 => Payload::Internal(InternalEntry::Members(Box::new(members()))),
                2 => Payload::Internal(InternalEntry::Liveness(liveness_entry())),
                _ => {
                    let len = self.rng.between(0, self.max_bytes);
                    Payload::Client((0..len).map(|_| self.rng.next() as u8).collect())
                }
            };
            entries.push(LogEntry { term: Term(term), payload });
        }
        entries
    }

    /// Returns the next record and applies it to the model.
    fn next(&mut self) -> WriteBatch {
        let record = self.record();
        self.model.write(&record);
        self.committed = self.committed.max(self.model.base.0);
        record
    }

    /// Commits some of the written entries.
    fn commit(&mut self) {
        self.committed = Index(self.rng.between(self.committed.0, self.model.last_index().0));
    }

    /// Returns a snapshot of the committed entries.
    fn take_snapshot(&self) -> Option<Snapshot> {
        let term = self.model.term_at(self.committed)?;
        (self.committed > Index(0)).then(|| snapshot(self.committed, term))
    }
}
