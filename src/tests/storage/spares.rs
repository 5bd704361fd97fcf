//! Segments in the files of older ones. `crashes` and `failures` also interrupt their reuse.

use crate::sim::sim_fs::FileOperation;

use super::*;

/// Returns the number and the content of the newest segment.
fn newest(files: &SimFiles) -> Option<(u64, Vec<u8>)> {
    let number = |name: &String| name.strip_prefix("log-")?.parse().ok();
    let number = files.list().ok()?.iter().filter_map(number).max()?;
    Some((number, files.content(&format!("log-{number}"))?))
}

/// Returns whether the header of the newest segment has a nonce.
pub(super) fn is_newest_reused(files: &SimFiles) -> bool {
    newest(files).is_some_and(|(_, bytes)| bytes.get(92..96).is_some_and(|it| it != [0; 4]))
}

fn spares(files: &SimFiles) -> Vec<String> {
    recovery::list(files).unwrap().temporary_files
}

/// Appends an entry that fills most of a segment.
fn fill(wal: &mut Wal<SimFiles>, index: u64, value: &[u8]) {
    let mut bytes = value.to_vec();
    bytes.resize(900, 7);
    wal.append(&[append(index, vec![entry(1, &bytes)])]).unwrap();
    wal.sync().unwrap();
}

/// Returns a log with the entries 1 to 3, whose only spare had the second one.
fn with_a_spare(second: &[u8]) -> (SimFiles, Wal<SimFiles>) {
    let (files, mut wal) = new_log();
    fill(&mut wal, 1, &[]);
    fill(&mut wal, 2, second);
    fill(&mut wal, 3, &[]);
    wal.snapshot_writer().save(&snapshot(Index(2), Term(1))).unwrap();
    wal.trim(Index(2)).unwrap();
    assert_eq!(spares(&files), ["log-1.new", "log-2.new"]);
    // An operator deletes the other one.
    files.remove("log-1.new").unwrap();
    (files, wal)
}

#[test]
fn a_start_continues_a_reused_segment_without_a_warning() {
    let (files, mut wal) = with_a_spare(&[]);
    wal.append(&[append(4, vec![entry(1, &[4; 200])])]).unwrap();
    wal.sync().unwrap();
    assert!(is_newest_reused(&files) && spares(&files).is_empty());
    for index in 5..8 {
        files.crash(&mut |_| 0);
        let (mut wal, recovered) = open(&files).unwrap();
        assert_eq!(recovered.messages, [""; 0]);
        assert_eq!(recovered.saved.log.last_index(), Index(index - 1));
        wal.append(&[append(index, vec![entry(1, b"more")])]).unwrap();
        wal.sync().unwrap();
        assert_eq!(newest(&files).unwrap().0, 4);
    }
}

#[test]
fn a_value_that_imitates_a_frame_of_a_later_segment_is_no_record() {
    let real = [append(4, vec![entry(1, &[4; 200])])];
    // The same log with a new file shows the frame of a vote after the real record.
    let (twin, mut wal) = with_a_spare(b"value");
    let find = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).rposition(|it| it == part);
    let value_at = find(&twin.content("log-2.new").unwrap(), b"value").unwrap();
    wal.remove_spares();
    wal.append(&[real[0].clone(), vote(9, 7)]).unwrap();
    let (_, frames) = newest(&twin).unwrap();
    let end = find(&frames, b"KREC").unwrap();

    let (files, mut wal) = with_a_spare(&frames[value_at..end + 128]);
    wal.append(&real).unwrap();
    wal.sync().unwrap();
    assert_eq!(newest(&files).unwrap().1[end..][..4], *b"KREC");
    let saved = read(&files).unwrap().unwrap();
    assert_eq!((saved.hard, saved.log.last_index()), (hard(1, 0), Index(4)));
}

#[test]
fn damage_in_a_reused_segment_is_reported() {
    let (files, mut wal) = with_a_spare(&[]);
    let old = files.content("log-2.new").unwrap();
    fill(&mut wal, 4, &[]);
    // The disk loses the write, so the old frame returns.
    let file = files.open("log-4").unwrap();
    files.write_at(&file, FRAMES_AT, &old[FRAMES_AT as usize..]).unwrap();
    assert!(matches!(read(&files), Err(StorageError::Damaged { .. })));
}

/// The release 0.2.0 would continue a reused segment without its nonce, and the next upgrade would lose
/// these records.
#[test]
fn no_segment_is_reused_while_the_cluster_can_return_to_a_release_without_nonces() {
    for (level, is_reused) in [(4, false), (5, true)] {
        let (files, mut wal) = new_log();
        wal.set_feature_level(level);
        (1..=3).for_each(|index| fill(&mut wal, index, &[]));
        wal.snapshot_writer().save(&snapshot(Index(2), Term(1))).unwrap();
        wal.trim(Index(2)).unwrap();
        fill(&mut wal, 4, &[]);
        assert_eq!(is_newest_reused(&files), is_reused, "level {level}");
    }
}

#[test]
fn a_deleted_spare_is_replaced_by_a_new_file() {
    let (files, mut wal) = with_a_spare(&[]);
    files.remove("log-2.new").unwrap();
    fill(&mut wal, 4, &[]);
    assert!(!is_newest_reused(&files));
    assert_eq!(read(&files).unwrap().unwrap().log.last_index(), Index(4));
}

#[test]
fn spares_are_removed_if_they_are_unused_or_space_is_short() {
    let (files, mut wal) = with_a_spare(&[]);
    wal.remove_unused_spares();
    assert_eq!(spares(&files).len(), 1, "the log was trimmed a moment ago");
    wal.remove_unused_spares();
    assert_eq!(spares(&files), [""; 0]);

    let (files, mut wal) = with_a_spare(&[]);
    files.fail_next(FileOperation::Write, io::ErrorKind::StorageFull);
    assert!(wal.append(&[vote(2, 0)]).unwrap_err().is_shortage());
    assert_eq!(spares(&files), [""; 0]);
}
