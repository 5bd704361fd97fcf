//! The memory and the disk space for saving and restoring a large database.

use std::path::Path;
use std::{env, fs};

use kontiki::{Replicated, Restorable};
use redis_protocol::resp2::types::OwnedFrame as Frame;

use crate::program::single_test;
use crate::resp::Pipeline;
use crate::store::{Commands, Disk, Storage, Store};
use crate::temp_dir::TempDir;

/// Environment variable with a folder. If it is set, this process saves and restores a state.
const SNAPSHOT_FOLDER: &str = "KONTIKI_KV_SNAPSHOT_FOLDER";
const STATE_MB: usize = 100;

/// Not a test. If the environment variable is set, saves a state from a database, restores it in
/// another one, and prints the peak memory.
#[test]
fn a_snapshot_of_a_database() {
    let Some(folder) = env::var_os(SNAPSHOT_FOLDER) else { return };
    let path = |name: &str| Path::new(&folder).join(name);
    let value = vec![7; 100_000];
    let mut disk = Disk::open(&path("a.redb")).unwrap();
    (0..10 * STATE_MB).for_each(|number| disk.set(&number.to_le_bytes(), &value));
    let mut store = Store::new(Box::new(disk));
    assert!(store.persist(5).unwrap());
    store.state_view().unwrap()(&mut fs::File::create(path("snapshot")).unwrap()).unwrap();
    drop(store);

    let mut store = Store::new(Box::new(Disk::open(&path("b.redb")).unwrap()));
    store.load_snapshot_from(&mut fs::File::open(path("snapshot")).unwrap()).unwrap();
    assert!(store.persist(5).unwrap());
    let size = store.read(&Commands(Pipeline::parse(b"DBSIZE\r\n").commands));
    assert_eq!(size, [Frame::Integer(10 * STATE_MB as i64)]);
    let status = fs::read_to_string("/proc/self/status").unwrap();
    println!("{}", status.lines().find(|line| line.starts_with("VmHWM:")).unwrap());
}

/// A new member receives the whole state, which can be larger than the memory.
#[test]
fn snapshots_of_a_database_are_never_whole_in_memory() {
    let folder = TempDir::new();
    let mut process = single_test(module_path!(), "a_snapshot_of_a_database");
    let output = process.env(SNAPSHOT_FOLDER, folder.path()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let peak = text.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let peak = peak.unwrap_or_else(|| panic!("{text}{}", String::from_utf8_lossy(&output.stderr)));
    let peak_mb = peak.trim().trim_end_matches(" kB").parse::<usize>().unwrap() / 1024;
    println!("{peak_mb} MB of memory for a state of {STATE_MB} MB");
    assert!(peak_mb < STATE_MB, "{peak_mb} MB of memory for a state of {STATE_MB} MB");
}

/// If the old keys were removed one by one, the database would copy several pages for each of them.
#[test]
fn a_restore_over_many_keys_needs_little_disk_space() {
    let folder = TempDir::new();
    let path = folder.path().join("a.redb");
    let mut disk = Disk::open(&path).unwrap();
    (0..3_000_u32).for_each(|number| disk.set(&number.to_le_bytes(), b"value"));
    let mut store = Store::new(Box::new(disk));
    assert!(store.persist(5).unwrap());
    let before = fs::metadata(&path).unwrap().len();
    store.load_snapshot(&store.save_snapshot().unwrap()).unwrap();
    let after = fs::metadata(&path).unwrap().len();
    assert!(after <= 4 * before, "the file grew from {before} to {after} bytes");
}
