//! Tests of directories: files that are missing, unexpected or belong to another log, the order in
//! which snapshots are removed, and real directories of the operating system.

use std::fs;

use crate::sim::sim_fs::FileOperation;
use crate::storage::Contradiction;
use crate::storage::file_names::{self, NODE_FILE};
use crate::storage::format::{Origin, SNAPSHOT_HEAD_BYTES, SnapshotHead};
use crate::storage::fs::write_new;
use crate::storage::os_fs::OsFiles;
use crate::storage::testing::TempDir;
use crate::types::snapshot::SnapshotMeta;

use super::*;

/// Returns a directory with several segments, a snapshot at entry 20 of term 1, and entries up to
/// 40.
fn example_dir(log: NodeId) -> SimFiles {
    let files = SimFiles::new();
    let opened = Wal::open_sized(files.clone(), NAME, log, SMALL_SEGMENT_BYTES);
    let (mut wal, _) = opened.unwrap();
    wal.append(&[vote(1, 0)]).unwrap();
    for index in 1..=40 {
        wal.append(&[append(index, vec![entry(1, &[3; 50])])]).unwrap();
        wal.sync().unwrap();
    }
    wal.snapshot_writer().save(&snapshot(Index(20), Term(1))).unwrap();
    files
}

fn error(files: &SimFiles) -> String {
    let before = files.operations();
    let error = open(files).err().expect("the log is rejected").to_string();
    assert_eq!(files.operations(), before, "the files were changed: {error}");
    error
}

#[test]
fn the_directory_of_another_node_is_rejected() {
    let files = example_dir(NODE_ID);
    let error = Wal::open(files.clone(), "node1", NODE_ID, |_| Ok(())).err().unwrap().to_string();
    assert!(error.contains("is that of node \"node0\", not of \"node1\""), "{error}");
    assert!(error.contains("a directory of its own"), "{error}");
}

/// The caller can reject the log before anything is changed.
#[test]
fn a_log_that_the_caller_rejects_is_not_changed() {
    let files = example_dir(NODE_ID);
    files.write_durably("snapshot-30-1.new", b"half");
    let before = files.operations();
    let refused = Wal::open(files.clone(), NAME, NODE_ID, |saved| {
        assert_eq!(saved.log.last_index(), Index(40));
        let (file, problem, remedy) = ("disk".into(), "another cluster".into(), "ask".into());
        Err(StorageError::Unusable { file, problem, remedy })
    });
    assert!(refused.err().unwrap().to_string().contains("another cluster"));
    assert_eq!(files.operations(), before);
    assert!(files.content("snapshot-30-1.new").is_some());
}

/// The files come from the directory of another node, or from a removed directory.
#[test]
fn files_of_another_log_are_rejected() {
    let other = example_dir(NodeId(0xbad));
    for name in ["log-1", "log-2", "snapshot-20-1"] {
        let files = example_dir(NODE_ID);
        files.write_durably(name, &other.content(name).unwrap());
        let error = error(&files);
        assert!(error.starts_with(&format!("disk/{name}: it belongs to the log 0000")), "{error}");
        assert!(error.contains("restore the original file of this directory"), "{error}");
    }
    // If the file `node` is replaced, the other files do not match.
    let files = example_dir(NODE_ID);
    files.write_durably(NODE_FILE, &other.content(NODE_FILE).unwrap());
    assert!(error(&files).contains("it belongs to the log 000000000000feed"));
}

/// The segment comes from a copy of the directory that was used separately.
#[test]
fn a_segment_from_a_copy_of_the_log_is_rejected() {
    let ((files, mut wal), (copy, mut other)) = (new_log(), new_log());
    for index in 1..=30 {
        wal.append(&[append(index, vec![entry(1, &[3; 50])])]).unwrap();
        other.append(&[append(index, vec![entry(1, &[4; 50])])]).unwrap();
    }
    wal.sync().unwrap();
    other.sync().unwrap();
    files.write_durably("log-1", &copy.content("log-1").unwrap());
    assert!(error(&files).contains("log-2 does not continue this segment"), "{}", error(&files));
}

#[test]
fn renamed_files_are_rejected() {
    let files = example_dir(NODE_ID);
    files.write_durably("log-2", &files.content("log-1").unwrap());
    assert!(error(&files).contains("it is segment 1 of the log under another name"));

    let files = example_dir(NODE_ID);
    files.write_durably("snapshot-21-1", &files.content("snapshot-20-1").unwrap());
    assert!(error(&files).contains("the snapshot at entry 20 of term 1 under another name"));
}

/// Another format version is not reported as damage, so that nobody tries to repair the file.
#[test]
fn other_format_versions_are_rejected() {
    for name in [NODE_FILE, "log-1", "snapshot-20-1"] {
        let files = example_dir(NODE_ID);
        files.damage(name, |bytes| bytes[8] = 1);
        let error = error(&files);
        assert!(error.starts_with(&format!("disk/{name}: its format version is 1")), "{error}");
        assert!(error.contains("the version of the program that wrote the file"), "{error}");
    }
}

/// The content of a snapshot has its own version.
#[test]
fn other_versions_of_the_snapshot_content_are_rejected() {
    let files = example_dir(NODE_ID);
    let node_id = node_file::read(&files, None).unwrap().node_id;
    let content = files.content("snapshot-20-1").unwrap();
    let id = SnapshotHead::decode(&content).unwrap().id;
    let mut data = content[SNAPSHOT_HEAD_BYTES..].to_vec();
    data[0] = 99;
    let id = SnapshotMeta { checksum: crc32fast::hash(&data), ..id };
    let head = SnapshotHead { node_id, origin: Origin::Taken, id }.encode();
    files.write_durably("snapshot-20-1", &[head, data].concat());
    let error = error(&files);
    assert!(error.starts_with("disk/snapshot-20-1: its format version is 99"), "{error}");
}

/// After a leader contradicted an entry, the node cannot start with this log, even after a
/// power failure. The error contains the reason and a remedy.
#[test]
fn a_contradicted_log_is_rejected() {
    let files = example_dir(NODE_ID);
    let (mut wal, _) = open(&files).unwrap();
    let contradiction = Contradiction { leader: "node2".to_string(), index: Index(17) };
    wal.record_contradiction(contradiction).unwrap();
    files.crash(&mut |_| 0);
    for _ in 0..2 {
        let error = error(&files);
        assert!(error.contains("leader node2 contradicted entry 17"), "{error}");
        assert!(error.contains("start the node with an empty one"), "{error}");
    }
}

/// The record needs disk space and a file descriptor, and the log may already have failed.
#[test]
fn a_contradicted_log_is_rejected_even_if_nothing_could_be_written() {
    for has_failed in [false, true] {
        let files = example_dir(NODE_ID);
        let (mut wal, _) = open(&files).unwrap();
        if has_failed {
            files.fail_next(FileOperation::Write, io::ErrorKind::Other);
            wal.append(&[vote(2, 0)]).unwrap_err();
        }
        files.set_size_limit(Some(0));
        let contradiction = Contradiction { leader: "node2".to_string(), index: Index(17) };
        wal.record_contradiction(contradiction).unwrap();
        files.crash(&mut |_| 0);
        let error = error(&files);
        assert!(error.contains("a leader contradicted an entry"), "{error}");
        assert!(error.contains("start the node with an empty one"), "{error}");
    }
}

/// The file `node` is written again if the disk has space later.
#[test]
fn later_writes_keep_the_record_of_a_contradiction() {
    let files = example_dir(NODE_ID);
    let (mut wal, _) = open(&files).unwrap();
    files.fail_next(FileOperation::Create, io::ErrorKind::StorageFull);
    let contradiction = Contradiction { leader: "node2".to_string(), index: Index(17) };
    wal.record_contradiction(contradiction).unwrap();
    for index in 41..=80 {
        wal.append(&[append(index, vec![entry(1, &[3; 50])])]).unwrap();
        wal.sync().unwrap();
    }
    assert!(error(&files).contains("leader node2 contradicted entry 17"));
}

/// If the file `node` does not name a segment that contains records, it is older than this segment.
#[test]
fn an_older_copy_of_the_file_node_is_rejected() {
    let (files, mut wal) = empty_log();
    let old = files.content(NODE_FILE).unwrap();
    wal.append(&[vote(1, 0)]).unwrap();
    for index in 1..=40 {
        wal.append(&[append(index, vec![entry(1, &[3; 50])])]).unwrap();
    }
    wal.sync().unwrap();
    files.write_durably(NODE_FILE, &old);
    assert!(error(&files).contains("disk/log-2, byte 0: the file \"node\" is older"));
    for number in 3..20 {
        files.remove_durably(&file_names::segment(number));
    }
    assert!(error(&files).contains("newest segment that it names is 1"), "{}", error(&files));
}

/// A segment is created only after the previous one was named in `node`.
#[test]
fn a_segment_after_a_gap_is_rejected() {
    let files = example_dir(NODE_ID);
    let newest = node_file::read(&files, None).unwrap().newest_segment;
    let name = file_names::segment(newest + 2);
    files.write_durably(&name, &[0; 100]);
    assert!(error(&files).starts_with(&format!("disk/{name}, byte 0: the file \"node\" is")));
}

/// Entries that were removed from the log must be covered by a snapshot.
#[test]
fn a_log_without_its_snapshot_is_rejected() {
    let files = example_dir(NODE_ID);
    let (mut wal, _) = open(&files).unwrap();
    wal.trim(Index(20)).unwrap();
    files.remove_durably("snapshot-20-1");
    let text = error(&files);
    assert!(text.contains("but no snapshot covers the entries before"), "{text}");
    // An older snapshot is not sufficient, because the entries in between are missing.
    let older = snapshot(Index(5), Term(1));
    snapshot_writer(&files).save_as(Origin::Taken, &older).unwrap();
    assert!(error(&files).contains("but no snapshot covers the entries before"));
}

/// Pitfalls crash-during-snapshot and unsynced-directory: the previous snapshot is removed only
/// after the name of the next one is durable. Another thread may have renamed the next one without
/// syncing the directory yet.
#[test]
fn a_snapshot_is_removed_only_after_the_next_one_is_durable() {
    let files = example_dir(NODE_ID);
    let (mut wal, _) = open(&files).unwrap();
    wal.trim(Index(20)).unwrap();
    files.sync_dir().unwrap();
    let other = SimFiles::new();
    let next = snapshot(Index(30), Term(1));
    snapshot_writer(&other).save_as(Origin::Taken, &next).unwrap();
    let bytes = other.content("snapshot-30-1").unwrap();
    write_new(&files, "snapshot-30-1.new", bytes.len() as u64, &bytes).unwrap();
    files.rename("snapshot-30-1.new", "snapshot-30-1").unwrap();
    wal.trim(Index(20)).unwrap();
    assert!(files.content("snapshot-20-1").is_none());
    for bits in 0..8 {
        let files = files.copy();
        let mut fates = (0..3).map(|bit| bits >> bit & 1);
        files.crash(&mut |_| fates.next().unwrap_or(0));
        let (_, recovered) = open(&files).unwrap();
        assert!(recovered.saved.snapshot.is_some(), "both snapshots are lost");
    }
}

/// The snapshot of a leader is renamed before the log contains the record that installs it. A full
/// disk can delay the record, and the log may be trimmed in the meantime.
#[test]
fn trimming_keeps_the_snapshot_that_is_in_use() {
    let (files, mut wal) = empty_log();
    wal.append(&[vote(1, 0), append(1, (0..30).map(|_| entry(1, b"x")).collect())]).unwrap();
    wal.sync().unwrap();
    wal.snapshot_writer().save(&snapshot(Index(20), Term(1))).unwrap();
    snapshot_writer(&files).save_as(Origin::Received, &snapshot(Index(90), Term(1))).unwrap();
    wal.trim(Index(20)).unwrap();
    drop(wal);
    files.restart();
    let recovered = open(&files).expect("the snapshot at 20 is still there").1;
    let snapshot = recovered.saved.snapshot.expect("a snapshot");
    assert_eq!((snapshot.id.index, recovered.saved.log.last_index()), (Index(20), Index(30)));
}

#[test]
fn a_deleted_file_is_reported_if_a_restart_needs_it() {
    for is_trimmed in [false, true] {
        for name in example_dir(NODE_ID).list().unwrap() {
            let files = example_dir(NODE_ID);
            let (mut wal, _) = open(&files).unwrap();
            if is_trimmed {
                wal.trim(Index(20)).unwrap();
            }
            assert_eq!(wal.missing_file(), None);
            files.remove(&name).unwrap();
            assert_eq!(wal.missing_file().is_some(), open(&files.copy()).is_err(), "{name}");
        }
    }
}

/// The snapshot of a leader replaces the log, even if the first segment still exists.
#[test]
fn a_deleted_snapshot_of_the_leader_is_reported() {
    let (files, mut wal) = new_log();
    let install = Some(snapshot(Index(5), Term(1)));
    wal.append(&[WriteBatch { install, ..WriteBatch::default() }]).unwrap();
    assert_eq!(wal.missing_file(), None);
    files.remove(&file_names::snapshot(Index(5), Term(1))).unwrap();
    assert_eq!(wal.missing_file(), Some(files.describe("snapshot-*")));
}

#[test]
fn the_renamed_file_of_a_contradicted_node_is_not_reported_as_deleted() {
    let (files, wal) = new_log();
    node_file::rename_contradicted(&files).unwrap();
    assert_eq!(wal.missing_file(), None);
}

/// An operator may have deleted an old segment to free disk space.
#[test]
fn trimming_ignores_files_that_are_already_deleted() {
    let files = example_dir(NODE_ID);
    let (mut wal, _) = open(&files).unwrap();
    files.remove_durably("log-1");
    wal.trim(Index(20)).unwrap();
    wal.append(&[vote(2, 0)]).unwrap();
}

/// If the log does not contain the last entry of its own snapshot, it has lost entries.
#[test]
fn a_log_that_ends_before_its_snapshot_is_rejected() {
    let files = example_dir(NODE_ID);
    let (wal, _) = open(&files).unwrap();
    wal.snapshot_writer().save(&snapshot(Index(41), Term(1))).unwrap();
    let text = error(&files);
    assert!(text.starts_with("disk/snapshot-41-1, byte 0: this snapshot covers"), "{text}");
    assert!(text.contains("ends at entry 40: it has lost entries"), "{text}");

    let files = example_dir(NODE_ID);
    let (wal, _) = open(&files).unwrap();
    wal.snapshot_writer().save(&snapshot(Index(30), Term(2))).unwrap();
    assert!(error(&files).contains("has term 1 at this index: it has lost entries"));
}

/// Pitfall crash-during-snapshot: the node died after it had saved a snapshot from the leader, but
/// before it had written the record that installs it.
#[test]
fn a_snapshot_that_was_never_installed_is_removed() {
    let files = example_dir(NODE_ID);
    let received = snapshot(Index(90), Term(1));
    snapshot_writer(&files).save_as(Origin::Received, &received).unwrap();
    let (_, recovered) = open(&files).unwrap();
    assert_eq!(loaded(recovered.saved.snapshot).unwrap(), Some(snapshot(Index(20), Term(1))));
    let [note] = &recovered.messages[..] else { panic!("{:?}", recovered.messages) };
    assert!(note.starts_with("disk/snapshot-90-1: removed: a snapshot from the leader"), "{note}");
    assert!(files.content("snapshot-90-1").is_none());
}

#[test]
fn remains_of_a_crash_are_removed_and_other_files_are_kept() {
    let files = example_dir(NODE_ID);
    let newest = node_file::read(&files, None).unwrap().newest_segment;
    let created = file_names::segment(newest + 1);
    let leftovers = ["node.new", "snapshot-30-1.new", "snapshot-50-1.received.new", &created];
    for name in leftovers {
        files.write_durably(name, &[0; 100]);
    }
    files.write_durably("README", b"do not touch");
    files.write_durably("notes.new", b"nor this");
    let (_, recovered) = open(&files).unwrap();
    for name in &leftovers[..3] {
        assert!(files.content(name).is_none(), "{name}");
    }
    let paths = leftovers.map(|name| files.describe(name));
    assert_eq!(recovered.temporary_files, paths[..3]);
    let [note] = &recovered.messages[..] else { panic!("{:?}", recovered.messages) };
    assert!(note.starts_with(&format!("disk/{created}: removed: ")), "{note}");
    assert!(files.content("README").is_some() && files.content("notes.new").is_some());
    assert!(open(&files).unwrap().1.messages.is_empty(), "reported again");
}

/// Pitfall node-started-twice: two processes, or two nodes of one process, cannot use the same
/// directory.
#[test]
fn only_one_node_can_use_a_directory() {
    let temporary = TempDir::new("lock");
    let files = OsFiles::new(&temporary.0).unwrap();
    let (wal, _) = Wal::open_sized(files.clone(), NAME, NODE_ID, SMALL_SEGMENT_BYTES).unwrap();
    let refused = || OsFiles::new(&temporary.0).err().map(|error| error.to_string());
    let text = refused().expect("the directory is locked");
    let path = temporary.0.display().to_string();
    let expected = format!("cannot lock the directory {path}: it is used by another process");
    assert!(text.starts_with(&expected), "{text}");
    drop(files);
    let snapshot_writer = wal.snapshot_writer();
    drop(wal);
    assert!(refused().is_some(), "a snapshot may still be written");
    drop(snapshot_writer);
    assert_eq!(refused(), None);
}

/// Opens a log with one durable record in a real directory.
#[cfg(unix)]
fn real_log(dir: &std::path::Path) -> Wal<OsFiles> {
    let files = OsFiles::new(dir).unwrap();
    let (mut wal, _) = Wal::open_sized(files, NAME, NODE_ID, SMALL_SEGMENT_BYTES).unwrap();
    wal.append(&[vote(1, 0)]).and_then(|()| wal.sync()).unwrap();
    wal
}

/// The system still writes and syncs an open file that has lost its name. The node must not
/// acknowledge these writes, because a restart does not find them.
#[cfg(unix)]
#[test]
fn a_sync_fails_if_a_restart_would_not_find_the_records() {
    for command in [
        "rm -r data",
        "rm data/log-1",
        "cp data/log-1 copy && mv copy data/log-1",
        "mv data/log-1 old && cp old data/log-1",
        "mv data old && cp -R old data",
        ": > data/log-1",
    ] {
        let temporary = TempDir::new("deleted");
        let mut wal = real_log(&temporary.0.join("data"));
        let mut shell = std::process::Command::new("sh");
        assert!(shell.args(["-c", command]).current_dir(&temporary.0).status().unwrap().success());
        wal.append(&[vote(2, 0)]).unwrap();
        let text = wal.sync().expect_err(command).to_string();
        assert!(text.contains("log-1: it was deleted, moved, replaced or modified"), "{text}");
    }
}

/// The commands change the segment in place, or only read it or change its attributes. The file
/// `old` is a copy without the last record.
#[cfg(unix)]
#[test]
fn a_sync_fails_only_if_the_last_records_were_overwritten() {
    for (command, is_harmless) in [
        ("cp old log-1", false),
        ("dd if=/dev/zero of=log-1 bs=1024 count=13 conv=notrunc 2> /dev/null", false),
        ("touch log-1 && chmod 400 log-1 && cp -p log-1 copy && ln log-1 link", true),
    ] {
        let temporary = TempDir::new("overwritten");
        let mut wal = real_log(&temporary.0);
        fs::copy(temporary.0.join("log-1"), temporary.0.join("old")).unwrap();
        wal.append(&[vote(2, 0)]).and_then(|()| wal.sync()).unwrap();
        let mut shell = std::process::Command::new("sh");
        assert!(shell.args(["-c", command]).current_dir(&temporary.0).status().unwrap().success());
        wal.append(&[vote(3, 0)]).and_then(|()| wal.sync_unchecked()).unwrap();
        wal.append(&[vote(4, 0)]).unwrap();
        assert_eq!(wal.sync().is_ok(), is_harmless, "{command}");
    }
}

/// The file `node` must state that the segment has records.
#[test]
fn the_first_sync_of_a_segment_is_complete_without_the_check() {
    let files = SimFiles::new();
    let (mut wal, _) = Wal::open_sized(files.clone(), NAME, NODE_ID, SMALL_SEGMENT_BYTES).unwrap();
    let before = files.content(NODE_FILE);
    for term in 1..=2 {
        wal.append(&[vote(term, 0)]).and_then(|()| wal.sync_unchecked()).unwrap();
        assert!(!wal.has_unsynced());
        assert_ne!(files.content(NODE_FILE), before);
    }
}

/// An idle node does not sync, so only this check notices the loss.
#[cfg(unix)]
#[test]
fn a_deleted_directory_is_reported() {
    let temporary = TempDir::new("gone");
    let wal = real_log(&temporary.0);
    fs::remove_dir_all(&temporary.0).unwrap();
    assert_eq!(wal.missing_file(), Some(temporary.0.display().to_string()));
}

#[cfg(unix)]
#[test]
fn no_segment_is_created_in_the_new_directory_of_another_process() {
    let temporary = TempDir::new("recreated");
    let mut first = real_log(&temporary.0);
    fs::remove_dir_all(&temporary.0).unwrap();
    let _second = real_log(&temporary.0);
    let long = append(1, vec![entry(1, &[3; SMALL_SEGMENT_BYTES as usize])]);
    assert!(first.append(&[long]).is_err());
    assert!(!temporary.0.join("log-2").exists());
}

/// An error other than "not found" says nothing about the file. Here, the path is a loop of links.
#[cfg(unix)]
#[test]
fn a_sync_fails_after_another_error_only_if_the_segment_has_no_name() {
    let temporary = TempDir::new("loop");
    let (dir, moved) = (temporary.0.join("data"), temporary.0.join("moved"));
    let mut wal = real_log(&dir);
    fs::rename(&dir, &moved).and_then(|()| std::os::unix::fs::symlink(&dir, &dir)).unwrap();
    wal.sync().unwrap();
    assert_eq!(wal.missing_file(), None);
    fs::remove_dir_all(&moved).unwrap();
    assert!(wal.sync().is_err());
}

/// A deployment may switch a link to another one that leads to the same directory.
#[cfg(unix)]
#[test]
fn a_symbolic_link_to_the_directory_can_be_replaced() {
    let temporary = TempDir::new("link");
    let path = |name: &str| temporary.0.join(name);
    let link = |target, name| std::os::unix::fs::symlink(path(target), path(name)).unwrap();
    fs::create_dir_all(path("data")).unwrap();
    link("data", "current");
    let mut wal = real_log(&path("current"));
    link("data", "release");
    link("release", "next");
    fs::rename(path("next"), path("current")).unwrap();
    wal.append(&[vote(2, 0)]).and_then(|()| wal.sync()).unwrap();
}

/// On Windows, virus scanners and backup programs can block a file while they read it.
#[test]
#[cfg(windows)]
fn a_file_that_another_program_has_opened_causes_only_a_shortage() {
    use std::os::windows::fs::OpenOptionsExt;

    const FILE_SHARE_READ: u32 = 1;
    let temporary = TempDir::new("in-use");
    let files = OsFiles::new(&temporary.0).unwrap();
    let (mut wal, _) = Wal::open_sized(files, NAME, NODE_ID, SMALL_SEGMENT_BYTES).unwrap();
    wal.append(&[vote(1, 0)]).unwrap();
    for index in 1..=40 {
        wal.append(&[append(index, vec![entry(1, &[3; 50])])]).unwrap();
    }
    wal.sync().unwrap();
    wal.snapshot_writer().save(&snapshot(Index(40), Term(1))).unwrap();
    // The first file must be replaced, and the second one removed.
    let open = |name| {
        fs::File::options().read(true).share_mode(FILE_SHARE_READ).open(temporary.0.join(name))
    };
    for reader in [open(NODE_FILE).unwrap(), open("log-1").unwrap()] {
        let error = wal.trim(Index(40)).unwrap_err();
        assert!(error.is_shortage(), "{error}");
        drop(reader);
    }
    wal.trim(Index(40)).unwrap();
    assert!(!temporary.0.join("log-1").exists());
}

/// Operators delete lock files that they consider stale, and cleaners delete old files.
#[cfg(unix)]
#[test]
fn the_directory_stays_locked_if_the_lock_file_is_deleted() {
    let temporary = TempDir::new("unlocked");
    let mut wal = real_log(&temporary.0);
    fs::remove_file(temporary.0.join(file_names::LOCK_FILE)).unwrap();
    let text = OsFiles::new(&temporary.0).err().expect("the directory is locked").to_string();
    assert!(text.contains("it is used by another process"), "{text}");
    wal.append(&[vote(2, 0)]).and_then(|()| wal.sync()).unwrap();
}

#[test]
fn the_log_works_with_real_files() {
    let temporary = TempDir::new("real");
    let dir = temporary.0.join("data").join("node0");
    let open = || {
        let files = OsFiles::new(&dir).unwrap();
        Wal::open_sized(files, NAME, NODE_ID, 64 * 1024).unwrap()
    };
    let mut generator = RecordGenerator::new(21, 900);
    let mut covered = Index(0);
    for _ in 0..4 {
        let (mut wal, recovered) = open();
        assert_eq!(difference(&generator.model, &recovered.saved), None);
        let newest = recovered.saved.snapshot.map_or(Index(0), |snapshot| snapshot.id.index);
        assert_eq!(newest, covered.max(generator.model.base.0));
        assert!(recovered.messages.is_empty(), "{:?}", recovered.messages);
        for _ in 0..60 {
            let records: Vec<WriteBatch> = (0..3).map(|_| generator.next()).collect();
            wal.append(&records).unwrap();
            wal.sync().unwrap();
        }
        generator.commit();
        if let Some(snapshot) = generator.take_snapshot() {
            wal.snapshot_writer().save(&snapshot).unwrap();
            covered = snapshot.id.index;
            wal.trim(covered).unwrap();
        }
    }
    let (_, recovered) = open();
    assert_eq!(difference(&generator.model, &recovered.saved), None);
    assert!(fs::metadata(dir.join("log-1")).is_err(), "the covered segments are removed");
    let newest = node_file::read(&OsFiles::new(&dir).unwrap(), None).unwrap().newest_segment;
    let len = fs::metadata(dir.join(file_names::segment(newest))).unwrap().len();
    assert_eq!(len, 64 * 1024, "the space is allocated in advance");
}
