//! The memory and the disk space for saving and restoring a large database.

use std::fs;

use kontiki::{Replicated, Restorable};
use redis_protocol::resp2::types::OwnedFrame as Frame;

use crate::program::has_passed_in_own_process;
use crate::resp::Pipeline;
use crate::store::{Commands, Disk, Storage, Store, open_database};
use crate::temp_dir::TempDir;

const STATE_MB: usize = 100;

/// A new member receives the whole state, which can be larger than the memory.
#[test]
fn snapshots_of_a_database_are_never_whole_in_memory() {
    if has_passed_in_own_process() {
        return;
    }
    let folder = TempDir::new();
    let path = |name: &str| folder.path().join(name);
    let value = vec![7; 100_000];
    let mut disk = open_database(&path("a.redb")).and_then(Disk::new).unwrap();
    (0..10 * STATE_MB).for_each(|number| disk.set(&number.to_le_bytes(), &value));
    let mut store = Store::new(Box::new(disk));
    assert!(store.persist(5).unwrap());
    store.state_view().unwrap()(&mut fs::File::create(path("snapshot")).unwrap()).unwrap();
    drop(store);

    let mut store =
        Store::new(Box::new(open_database(&path("b.redb")).and_then(Disk::new).unwrap()));
    store.load_snapshot_from(&mut fs::File::open(path("snapshot")).unwrap()).unwrap();
    assert!(store.persist(5).unwrap());
    let size = store.read(&Commands(Pipeline::parse(b"DBSIZE\r\n").commands));
    assert_eq!(size, [Frame::Integer(10 * STATE_MB as i64)]);
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak_mb = peak.trim().trim_end_matches(" kB").parse::<usize>().unwrap() / 1024;
    println!("{peak_mb} MB of memory for a state of {STATE_MB} MB");
    assert!(peak_mb < STATE_MB, "{peak_mb} MB of memory for a state of {STATE_MB} MB");
}

/// If the old keys were removed one by one, the database would copy several pages for each of them.
#[test]
fn a_restore_over_many_keys_needs_little_disk_space() {
    let folder = TempDir::new();
    let path = folder.path().join("a.redb");
    let mut disk = open_database(&path).and_then(Disk::new).unwrap();
    (0..3_000_u32).for_each(|number| disk.set(&number.to_le_bytes(), b"value"));
    let mut store = Store::new(Box::new(disk));
    assert!(store.persist(5).unwrap());
    let before = fs::metadata(&path).unwrap().len();
    store.load_snapshot(&store.save_snapshot().unwrap()).unwrap();
    let after = fs::metadata(&path).unwrap().len();
    assert!(after <= 4 * before, "the file grew from {before} to {after} bytes");
}
