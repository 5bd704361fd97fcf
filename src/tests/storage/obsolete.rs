//! Tests that a crash during `rename_obsolete_log` leaves either the complete log or none, and that
//! the obsolete log can be read afterwards.

use crate::sim::sim_fs::SimFile;
use crate::storage::obsolete::read_renamed;
use crate::storage::rename_obsolete_log;

use super::*;

/// Creates a log that contains the members of the cluster.
fn log_with_members() -> SimFiles {
    let (files, mut wal) = empty_log();
    let members = Payload::Internal(InternalEntry::Members(Box::new(members())));
    let entries = vec![LogEntry { term: Term(1), payload: members }];
    wal.append(&[vote(1, 2), append(1, entries)]).expect("the disk works");
    wal.sync().expect("the disk works");
    files
}

/// A directory whose files cannot be opened, because the process has too many open files.
struct WithoutDescriptors(SimFiles);

impl ReadFiles for WithoutDescriptors {
    type File = SimFile;

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, _: &str) -> io::Result<SimFile> {
        const EMFILE: i32 = 24;
        Err(io::Error::from_raw_os_error(EMFILE))
    }

    fn len(&self, file: &SimFile) -> io::Result<u64> {
        self.0.len(file)
    }

    fn describe(&self, name: &str) -> String {
        self.0.describe(name)
    }
}

/// A node that does not know about its obsolete log could bootstrap a second cluster.
#[test]
fn obsolete_log_is_ignored_only_if_it_is_damaged() {
    let files = log_with_members();
    rename_obsolete_log(&files).expect("the disk works");
    let read = || read_renamed(files.clone());
    let lost = read().expect("a readable log").expect("an obsolete log");
    assert!(crate::cluster::summarize_lost_log(&lost).is_some());
    let error = read_renamed(WithoutDescriptors(files.clone())).expect_err("no file can be opened");
    assert!(error.to_string().contains("cannot read disk/obsolete-node: "), "{error}");

    files.damage("obsolete-node", |bytes| bytes.truncate(5));
    assert!(read().expect("the damage is ignored").is_none());
    assert!(read_renamed(SimFiles::new()).expect("an empty directory").is_none());
}

/// Each start looks for interrupted renames first, so this is the usual error of a broken mount.
#[test]
fn an_unreadable_directory_is_not_reported_as_an_obsolete_log() {
    let files = log_with_members();
    files.fail_reads(0..u64::MAX, io::ErrorKind::Other);
    let error = open(&files).map(drop).expect_err("nothing can be read");
    assert!(error.to_string().starts_with("cannot list the directory disk"), "{error}");
}

/// Creates a log of several segments, with this number of entries.
fn write_log(files: &SimFiles, term: u64, last: u64) {
    let (mut wal, _) = open(files).expect("a new log");
    wal.append(&[vote(term, 2)]).expect("the disk works");
    for index in 1..=last {
        wal.append(&[append(index, vec![entry(term, &[7; 100])])]).expect("the disk works");
    }
    wal.sync().expect("the disk works");
}

/// Creates a log, and renames the files of an earlier and longer one.
fn second_log() -> SimFiles {
    let files = SimFiles::new();
    write_log(&files, 1, 50);
    rename_obsolete_log(&files).expect("the disk works");
    write_log(&files, 2, 20);
    files.restart();
    files
}

/// Pitfall temporary-shortage: the node tries again to rename the files.
#[test]
fn rename_can_be_repeated_after_a_shortage() {
    for operation in 0.. {
        let files = second_log();
        let node = files.content("node").expect("the log has a file node");
        files.fail_at(files.operations() + operation, io::ErrorKind::StorageFull);
        let is_done = rename_obsolete_log(&files).is_ok();
        rename_obsolete_log(&files).expect("the shortage is over");
        assert!(files.content("node").is_none(), "operation {operation}");
        assert_eq!(files.content("obsolete-node"), Some(node), "operation {operation}");
        if is_done {
            return;
        }
    }
}

#[test]
fn only_files_of_the_previous_obsolete_log_are_removed() {
    let files = second_log();
    files.write_durably("obsolete-notes.txt", b"do not touch");
    rename_obsolete_log(&files).expect("the disk works");
    assert!(files.content("obsolete-notes.txt").is_some());
}

#[test]
fn a_crash_leaves_the_complete_log_or_none() {
    for operation in 0.. {
        let mut is_done = true;
        for image in 0..8 {
            is_done &= crash_during_rename(operation, image);
        }
        if is_done {
            return;
        }
    }
}

/// Crashes during this operation, and keeps a part of the changes that were not synced. Returns
/// whether the renames were completed before.
fn crash_during_rename(operation: u64, image: u64) -> bool {
    let files = second_log();
    let written = read(&files).expect("a log").expect("the log has records");
    files.crash_at(files.operations() + operation);
    let is_done = rename_obsolete_log(&files).is_ok();
    let mut rng = Rng::new(operation * 8 + image);
    files.crash(&mut |n| rng.between(0, n - 1));
    let (_, recovered) = open(&files).expect("a crash does not damage the files");
    let is_renamed = recovered.saved.hard.cluster.is_none();
    assert!(is_renamed || !is_done, "the obsolete log was recovered");
    let kept = match is_renamed {
        true => {
            read_renamed(files).expect("the disk works").expect("it has no files of another log")
        }
        false => recovered.saved,
    };
    assert_eq!((kept.hard, kept.log.last_index()), (written.hard, written.log.last_index()));
    is_done
}

/// Found by a review: an operator keeps old files in a directory or an archive with this name.
#[test]
fn a_file_named_obsolete_does_not_affect_the_log() {
    let files = log_with_members();
    files.write_durably("obsolete", b"an archive");
    let (_, recovered) = open(&files).expect("the disk works");
    assert_eq!(recovered.saved.log.last_index(), Index(1));
}
