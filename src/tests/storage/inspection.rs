//! Tests of the text that `inspect` writes.

use std::cell::RefCell;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::sim::sim_fs::SimFile;
use crate::storage::inspect;
use crate::storage::os_fs::OsFiles;
use crate::storage::segment::written_len;
use crate::storage::testing::{TempDir, describe_files};
use crate::tests::size::by_size;
use crate::types::snapshot_data::ReadAt;

use super::*;

/// Returns the description of the files. Checks that it predicts correctly whether a start would
/// succeed.
fn describe(files: &SimFiles) -> String {
    let operations = files.operations();
    let mut out = Vec::new();
    let could_start = describe_files(files, &mut out).unwrap();
    assert_eq!(files.operations(), operations, "the files are only read");
    let text = String::from_utf8(out).unwrap();
    assert_eq!(could_start, read(files).is_ok(), "{text}");
    text
}

fn example_files() -> SimFiles {
    let (files, mut wal) = empty_log();
    let bootstrap_entry = LogEntry {
        term: Term(0),
        payload: Payload::Internal(InternalEntry::Members(Box::new(members()))),
    };
    wal.append(&[vote(3, 7), append(1, vec![bootstrap_entry, entry(2, b"hello")])]).unwrap();
    wal.sync().unwrap();
    let empty = LogEntry { term: Term(3), payload: Payload::Internal(InternalEntry::Empty) };
    wal.append(&[append(2, vec![empty])]).unwrap();
    wal.sync().unwrap();
    wal.mark().unwrap();
    wal.snapshot_writer().save(&snapshot(Index(2), Term(3))).unwrap();
    files
}

#[test]
fn all_contents_are_described() {
    let text = describe(&example_files());
    let lines = [
        "  \"node0\", log 000000000000feed, segments 1 to 1",
        "  segment 1 is durable up to byte 8376 or further",
        "log-1 (13312 bytes)",
        "  mark at byte 4096: durable up to byte 8416",
        "  mark at byte 9216: durable up to byte 8416",
        "  byte 8192: record of 18 bytes, synced up to 8192",
        "    term 3, vote for 0000000000000007, cluster 0000000000000009",
        "    after entry 0 of term 0:",
        "    entry 1, term 0: members of cluster 0000000000000009 at feature level 5: node0 \
         (voter at 127.0.0.1:5000, log 0000000000000001), node1 (voter at 127.0.0.1:5001, log \
         0000000000000002), node2 (learner at 127.0.0.1:5002, log 0000000000000003)",
        "    entry 2, term 2: client entry with 5 bytes",
        "    after entry 1 of term 0:",
        "    entry 2, term 3: empty",
        "  byte 8416: end of the records",
        "snapshot-2-3",
        "a start would recover term 3, vote for 0000000000000007, cluster 0000000000000009, \
         the log after entry 0 of term 0 up to entry 2 of term 3, the snapshot at entry 2 of term 3",
    ];
    for line in lines {
        assert!(text.lines().any(|other| other == line), "no line {line:?} in\n{text}");
    }
}

#[test]
fn the_summary_comes_first_and_names_the_members() {
    let files = example_files();
    let (mut wal, _) = open(&files).unwrap();
    wal.append(&[vote(4, 2)]).unwrap();
    let length = snapshot(Index(2), Term(3)).id.length;
    let summary = format!(
        "node:      node0\n\
         can start: yes\n\
         term:      4, voted for node1\n\
         members:   node0 at 127.0.0.1:5000, voter\n           \
         node1 at 127.0.0.1:5001, voter\n           \
         node2 at 127.0.0.1:5002, learner\n\
         snapshot:  up to entry 2 of term 3, {length} bytes\n\
         entries:   1 to 2 (2), the last one of term 3\n"
    );
    assert_eq!(describe(&files).split_once("\nnode\n").unwrap().0, summary);
}

#[test]
fn the_summary_contains_the_problem() {
    let files = example_files();
    files.damage("log-1", |bytes| bytes[FRAMES_AT as usize] ^= 0x55);
    let text = describe(&files);
    let expected = "node:      node0\ncan start: no\nproblem:   disk/log-1, byte 8192: ";
    assert!(text.starts_with(expected), "{text}");
}

#[test]
fn control_characters_in_stored_names_are_escaped() {
    let (files, mut wal) = empty_log();
    let mut members = members();
    members.members[2].name = "node2\u{1b}[2J\nforged".to_string();
    let payload = Payload::Internal(InternalEntry::Members(Box::new(members)));
    wal.append(&[vote(3, 3), append(1, vec![LogEntry { term: Term(0), payload }])]).unwrap();
    let text = describe(&files);
    assert!(text.contains(r"voted for node2\u{1b}[2J\nforged"), "{text}");
    assert!(!text.contains('\u{1b}') && !text.contains("\nforged"), "{text}");
}

/// The next start completes the renames. It does not fail because of the missing files.
#[test]
fn interrupted_renames_of_an_obsolete_log_are_described() {
    let files = example_files();
    files.write_durably("obsolete.renaming", b"");
    files.rename("node", "obsolete-node").unwrap();
    let mut out = Vec::new();
    assert!(describe_files(&files, &mut out).unwrap());
    let text = String::from_utf8(out).unwrap();
    let expected = "a start would complete the renames of an obsolete log, and create a new one\n";
    assert!(text.ends_with(expected), "{text}");
    assert_eq!(open(&files).unwrap().1.saved.log.last_index(), Index(0));
}

/// If one file is damaged, the others and the result of a start are still described.
#[test]
fn damaged_files_are_described() {
    let whole = example_files();
    for name in ["node", "log-1", "snapshot-2-3"] {
        let content = whole.content(name).unwrap();
        let used = (0..content.len()).filter(|position| content[*position] != 0);
        for position in used.step_by(by_size(5, 1)) {
            let files = whole.copy();
            files.damage(name, |bytes| bytes[position] ^= 0x55);
            let text = describe(&files);
            let others = ["node", "log-1", "snapshot-2-3"].map(|name| text.contains(name));
            assert_eq!(others, [true; 3], "{text}");
            assert!(text.contains("\na start "), "{text}");
            let frames = FRAMES_AT as usize..(SMALL_SEGMENT_BYTES - BLOCK_BYTES) as usize;
            if name == "log-1" && frames.contains(&position) {
                assert!(
                    text.contains(": no valid record; there is other data up to byte "),
                    "{text}"
                );
            }
        }
        let files = whole.copy();
        files.remove_durably(name);
        assert!(describe(&files).contains("\na start "));
    }
    assert_eq!(
        describe(&SimFiles::new()),
        "node:      unknown\ncan start: yes\nnote:      a start would create a new log\n\n\
         there is no file \"node\"\na start would create a new log\n"
    );
}

#[test]
fn the_files_of_a_running_node_can_be_inspected() {
    let temporary = TempDir::new("inspect");
    let dir = &temporary.0;
    let files = OsFiles::new(dir).unwrap();
    let (mut wal, _) = Wal::open_sized(files, NAME, NODE_ID, SMALL_SEGMENT_BYTES).unwrap();
    wal.append(&[vote(3, 7)]).unwrap();
    let mut out = Vec::new();
    assert!(inspect(dir, &mut out).unwrap());
    let text = String::from_utf8(out).unwrap();
    assert!(text.contains("vote for 0000000000000007"), "{text}");
    wal.sync().unwrap();
    drop(wal);
    std::fs::remove_dir_all(dir).unwrap();
    assert!(inspect(dir, &mut Vec::new()).is_err(), "a missing directory is an error");
}

/// An output that is read slowly: the node continues to write in the meantime.
struct SlowOutput {
    wal: Wal<SimFiles>,
    is_first: bool,
}

impl std::io::Write for SlowOutput {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        if std::mem::take(&mut self.is_first) {
            for index in 1..50 {
                self.wal.append(&[append(index, vec![entry(3, &[0; 100])])]).unwrap();
                self.wal.sync().unwrap();
            }
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_node_that_creates_files_during_the_inspection_is_not_called_damaged() {
    let (files, mut wal) = empty_log();
    wal.append(&[vote(3, 7)]).unwrap();
    wal.sync().unwrap();
    let before = files.list().unwrap().len();
    assert!(describe_files(&files, &mut SlowOutput { wal, is_first: true }).unwrap());
    assert!(files.list().unwrap().len() > before, "the node has created no files");
}

/// The files of a running node.
struct BusyNode<'a, F> {
    files: &'a SimFiles,
    /// Is called with the name of each file before it is opened.
    before_open: RefCell<F>,
}

impl<F: FnMut(&str) -> io::Result<()>> ReadFiles for BusyNode<'_, F> {
    type File = SimFile;

    fn list(&self) -> io::Result<Vec<String>> {
        self.files.list()
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        self.before_open.borrow_mut()(name)?;
        self.files.open(name)
    }

    fn len(&self, file: &SimFile) -> io::Result<u64> {
        self.files.len(file)
    }

    fn describe(&self, name: &str) -> String {
        self.files.describe(name)
    }
}

#[test]
fn a_log_can_be_read_although_the_node_keeps_starting_new_segments() {
    let (files, mut wal) = empty_log();
    wal.append(&[vote(3, 7)]).unwrap();
    let mut last_index = 0;
    let mut start_segment = |name: &str| {
        if name == "log-1" {
            last_index += 1;
            // The entry does not fit into the current segment.
            wal.append(&[append(last_index, vec![entry(3, &[0; 3000])])]).unwrap();
        }
        Ok(())
    };
    start_segment("log-1").unwrap();
    let node = BusyNode { files: &files, before_open: RefCell::new(start_segment) };
    let recovered = recovery::read_running(&node, recovery::Loaded::NEWEST);
    assert_eq!(recovered.unwrap().unwrap().saved.log.last_index(), Index(1));
    assert!(files.list().unwrap().len() > 3, "the node has started no segment");
}

/// The node shortens a finished segment during the first attempt, and removes one during the second
/// attempt. Both attempts start with the same files.
#[test]
fn a_log_can_be_read_although_the_node_disturbs_two_attempts() {
    let (files, mut wal) = two_segments_and_a_snapshot();
    let mut is_first = true;
    let disturb = |name: &str| {
        if name == "log-1" {
            if std::mem::take(&mut is_first) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            wal.trim(Index(2)).unwrap();
        }
        Ok(())
    };
    let node = BusyNode { files: &files, before_open: RefCell::new(disturb) };
    let recovered = recovery::read_running(&node, recovery::Loaded::NEWEST);
    assert_eq!(recovered.unwrap().unwrap().saved.log.last_index(), Index(2));
    assert!(files.content("log-1").is_none(), "the node has removed no segment");
}

/// The remedy for damage would make the operator give up an intact directory.
#[test]
fn a_log_that_changes_during_all_attempts_is_not_reported_as_damaged() {
    let (files, mut wal) = new_log();
    let start_segment = |name: &str| {
        if name == "node" {
            wal.append(&[append(1, vec![entry(1, &[0; 3000])])]).unwrap();
        }
        Ok(())
    };
    let node = BusyNode { files: &files, before_open: RefCell::new(start_segment) };
    let error = recovery::read_running(&node, recovery::Loaded::NEWEST).map(drop).unwrap_err();
    assert!(matches!(error, StorageError::Io { .. }), "{error}");
}

/// The files of a node that appends and syncs two records during each read of its segment.
#[derive(Clone)]
struct AppendingNode {
    files: SimFiles,
    wal: Arc<Mutex<Wal<SimFiles>>>,
}

impl AppendingNode {
    fn new() -> AppendingNode {
        let files = SimFiles::new();
        let (wal, _) = Wal::open_sized(files.clone(), NAME, NODE_ID, 1 << 16).unwrap();
        let node = AppendingNode { files, wal: Arc::new(Mutex::new(wal)) };
        node.append_record();
        node
    }

    /// Returns the position after the last byte of the record that is not zero.
    fn append_record(&self) -> u64 {
        let mut wal = self.wal.lock();
        wal.append(&[vote(3, 7)]).unwrap();
        // The node itself must not notice the damage of a test.
        wal.sync_unchecked().unwrap();
        let segment = self.files.content("log-1").unwrap();
        written_len(&segment[..segment.len() - BLOCK_BYTES as usize]) as u64
    }
}

struct AppendedFile {
    file: SimFile,
    node: AppendingNode,
}

impl ReadAt for AppendedFile {
    /// The reader misses the first new record, and gets the second one.
    fn read_exact_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(offset, buffer)?;
        if !(offset..offset + buffer.len() as u64).contains(&FRAMES_AT) {
            return Ok(());
        }
        let paused_at = self.node.append_record();
        self.node.append_record();
        let rest = buffer.get_mut((paused_at - offset) as usize..).unwrap_or_default();
        self.file.read_exact_at(paused_at, rest)
    }
}

impl ReadFiles for AppendingNode {
    type File = AppendedFile;

    fn list(&self) -> io::Result<Vec<String>> {
        self.files.list()
    }

    fn open(&self, name: &str) -> io::Result<AppendedFile> {
        Ok(AppendedFile { file: self.files.open(name)?, node: self.clone() })
    }

    fn len(&self, file: &AppendedFile) -> io::Result<u64> {
        self.files.len(&file.file)
    }

    fn describe(&self, name: &str) -> String {
        self.files.describe(name)
    }
}

/// Found by a review: the second record states that the first one was durable.
#[test]
fn a_node_that_appends_during_each_read_is_not_called_damaged() {
    let node = AppendingNode::new();
    assert_eq!(
        recovery::read_running(&node, recovery::Loaded::NEWEST).unwrap().unwrap().saved.hard,
        hard(3, 7)
    );
    let mut out = Vec::new();
    let could_start = describe_files(&node, &mut out).unwrap();
    let text = String::from_utf8(out).unwrap();
    assert!(could_start && !text.contains("damage"), "{text}");
}

/// There are no marks, so only the later records show that the damaged one was durable.
#[test]
fn damage_is_reported_although_the_node_appends_during_each_read() {
    let node = AppendingNode::new();
    node.files.damage("log-1", |bytes| bytes[FRAMES_AT as usize] ^= 0x55);
    let result = recovery::read_running(&node, recovery::Loaded::NEWEST).map(drop);
    assert!(matches!(result, Err(StorageError::Damaged { offset: FRAMES_AT, .. })), "{result:?}");
}

/// No other process writes during a start, so a gap in the bytes is a fault of the disk.
#[test]
fn a_start_fails_if_a_read_misses_a_durable_record() {
    let node = AppendingNode::new();
    let result = recovery::read(
        &node,
        &recovery::list(&node).unwrap(),
        Some(NAME),
        recovery::Loaded::AfterSnapshot,
    )
    .map(drop);
    assert!(matches!(result, Err(StorageError::Damaged { .. })), "{result:?}");
}
