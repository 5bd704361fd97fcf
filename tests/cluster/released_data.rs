//! Reads data that earlier versions of the library have written. `tests/released` contains data
//! directories of a node for each version, as text. With `UPDATE_GOLDENFILES=1`, the test creates
//! that of the current version if it is missing.

use std::env;
use std::fs::{self, File};
use std::io::{ErrorKind, Seek, SeekFrom, Write};
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use kontiki::{Error, Event, Request, export, inspect, inspect_summary, migrate};
use serde_json::{Value, json};

use crate::common::stored_files::create_files;
use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, ClusterBuilder, ask, state, until};

/// Length of the blocks that are stored. Blocks of zeros are left out.
const BLOCK_BYTES: usize = 4096;

fn cluster() -> Cluster {
    ClusterBuilder::voters(1).durable().keys(json!({ "snapshot_every": 20 })).tally().build()
}

fn command(number: u64) -> Request {
    Request::command(&json!({ "number": number })).id(format!("id {number}"))
}

/// Returns the sorted paths in a directory.
fn list(directory: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(directory).expect("a directory");
    let mut paths: Vec<PathBuf> = files.map(|file| file.expect("a file").path()).collect();
    paths.sort();
    paths
}

/// Describes the files of a node as text. For each file, a line contains its name and length. Each
/// further line contains the position of a block and its bytes.
pub fn describe(directory: &Path) -> String {
    let mut text = String::new();
    for file in list(directory) {
        let bytes = fs::read(&file).expect("a readable file");
        text += &format!("{} {}\n", file.file_name().expect("a name").display(), bytes.len());
        for (number, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
            if let Some(last) = block.iter().rposition(|byte| *byte != 0) {
                let hex = HEXLOWER.encode(&block[..=last]);
                text += &format!("{} {hex}\n", number * BLOCK_BYTES);
            }
        }
    }
    text
}

/// Describes the directory of a new node with a snapshot and later entries.
fn describe_new_node() -> String {
    let mut cluster = cluster();
    let events = cluster.configs[0].events();
    cluster.node(0).start().expect("the node starts");
    (0..20).for_each(|number| drop(ask(cluster.node(0), command(number))));
    until("a snapshot", || events.try_iter().any(|event| matches!(event, Event::Snapshot { .. })));
    (20..25).for_each(|number| drop(ask(cluster.node(0), command(number))));
    let folder = cluster.folder(0);
    cluster.drop_node(0);
    describe(&folder)
}

fn released() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

/// Returns a cluster whose node is not created yet, and has the files of this description.
fn cluster_with_files(text: &str) -> Cluster {
    let mut cluster = cluster();
    cluster.drop_node(0);
    fs::remove_dir_all(cluster.folder(0)).expect("an empty log");
    create_files(&cluster.folder(0), text);
    cluster
}

/// A node continues with the log, the snapshot and the request ids of an earlier version.
///
/// | file in `0.1.0` | log | snapshot |
/// |---|---|---|
/// | `directory_d434b643.txt`, `export_d434b643.txt` | 6 | 8 and 7 |
/// | `directory_12069e1.txt`, `cluster_12069e1` (need `migrate`) | 3 | 3 and 1 |
#[test]
fn directories_of_all_released_versions_can_be_used() {
    let current = released().join(env!("CARGO_PKG_VERSION")).join("directory.txt");
    if env::var_os("UPDATE_GOLDENFILES").is_some() && !current.exists() {
        fs::create_dir_all(current.parent().expect("a directory")).expect("a directory");
        fs::write(&current, describe_new_node()).expect("written");
    }
    assert!(current.exists(), "the data of this version is missing: set UPDATE_GOLDENFILES=1");
    let mut samples: Vec<PathBuf> =
        list(&released()).iter().map(|version| version.join("directory.txt")).collect();
    samples.retain(|sample| !sample.starts_with(released().join("0.1.0")));
    samples.push(released().join("0.1.0/directory_d434b643.txt"));
    samples.push(released().join("0.1.0/export_d434b643.txt"));
    for sample in samples {
        let mut cluster = cluster_with_files(&fs::read_to_string(&sample).expect("a description"));
        cluster.restart(0);
        let expected: Value = json!({"values": 25, "twice": [], "entries": 25});
        assert_eq!(state(cluster.node(0)), expected, "{}", sample.display());
        // The cluster remembers the ids, so it does not apply these commands again.
        (0..25).for_each(|number| drop(ask(cluster.node(0), command(number))));
        assert_eq!(state(cluster.node(0)), expected, "{}", sample.display());
    }
}

/// The file `node` of log version 3 is shorter than the current header. A report of damage would
/// advise the operator to give up intact data.
#[test]
fn a_directory_with_log_version_3_is_refused_with_its_version_and_stays_unchanged() {
    let text = fs::read_to_string(released().join("0.1.0/directory_12069e1.txt"));
    let text = text.expect("a description");
    let cluster = cluster_with_files(&text);
    let folder = cluster.folder(0);
    let copy = folder.with_file_name("copy");
    for result in [cluster.try_new(0).map(drop), export(&folder, copy).map(drop)] {
        let Err(Error::Storage { problem, remedy, .. }) = result else { panic!("{result:?}") };
        assert!(problem.contains("format version is 3"), "{problem}");
        assert!(remedy.contains("`kontiki migrate "), "{remedy}");
        assert!(remedy.contains(folder.to_str().expect("text")), "{remedy}");
    }
    let mut output = Vec::new();
    assert!(!inspect(&folder, &mut output).expect("a readable directory"));
    let output = String::from_utf8(output).expect("text");
    assert!(output.contains("format version 3") && !output.contains("DAMAGED"), "{output}");
    assert!(output.starts_with("node:      node0\ncan start: no\nproblem:   "), "{output}");
    assert!(output.contains("`kontiki migrate "), "{output}");
    assert_eq!(describe(&folder), text);
}

fn old_sample(name: &str) -> String {
    fs::read_to_string(released().join("0.1.0").join(name)).expect("a description")
}

/// Creates the directory of a node of `cluster_12069e1`, and returns its path.
fn old_node(parent: &TempDir, name: &str) -> PathBuf {
    let folder = parent.path().join(name);
    create_files(&folder, &old_sample(&format!("cluster_12069e1/{name}.txt")));
    folder
}

fn summary(folder: &Path) -> String {
    let mut output = Vec::new();
    inspect_summary(folder, &mut output).expect("a readable directory");
    String::from_utf8(output).expect("text")
}

fn write_at(file: &Path, position: u64, bytes: &[u8]) {
    let mut file = File::options().write(true).open(file).expect("a file");
    file.seek(SeekFrom::Start(position)).and_then(|_| file.write_all(bytes)).expect("written");
}

#[test]
fn a_migrated_node_continues_with_its_state_and_request_ids() {
    let text = old_sample("directory_12069e1.txt");
    let mut cluster = cluster_with_files(&text);
    let (folder, original) = (cluster.folder(0), cluster.folder(0).with_extension("format-3"));
    let migration = migrate(&folder).expect("migrated");
    assert_eq!(migration.original(), Some(&*original));
    assert!(migration.to_string().ends_with(original.to_str().expect("text")), "{migration}");
    let again = migrate(&folder).expect("nothing to do").to_string();
    assert_eq!(again, format!("{} already has the current format", folder.display()));
    cluster.restart(0);
    (0..25).for_each(|number| drop(ask(cluster.node(0), command(number))));
    assert_eq!(state(cluster.node(0)), json!({"values": 25, "twice": [], "entries": 25}));
    assert_eq!(describe(&original), text);
}

/// | node in `cluster_12069e1` | log |
/// |---|---|
/// | `node0` | the leader, with the commands 0 to 69 and the uncommitted command 70 |
/// | `node1` | the commands 0 to 69 |
/// | `node2` | replaces a lost log; has a snapshot of the leader, and the commands up to 49 |
#[test]
fn a_migrated_cluster_continues_with_all_its_data() {
    let addresses = [9761, 9762, 9763].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    until("the stored ports to be free", || addresses.iter().all(|it| UdpSocket::bind(it).is_ok()));
    let builder = ClusterBuilder::voters(3).addresses(addresses.into()).durable().tally();
    let mut cluster = builder.keys(json!({ "snapshot_every": 20 })).build();
    for (node, name) in cluster.names.clone().iter().enumerate() {
        cluster.drop_node(node);
        fs::remove_dir_all(cluster.folder(node)).expect("an empty log");
        create_files(&cluster.folder(node), &old_sample(&format!("cluster_12069e1/{name}.txt")));
        migrate(cluster.folder(node)).expect("migrated");
    }
    assert_eq!(summary(&cluster.folder(1)), SUMMARY_OF_NODE1);
    // node0 has the longer log, so it becomes the leader and sends its snapshot to node2.
    cluster.restart(0);
    // Without a leader, only the snapshot can contain the liveness.
    until("the stored liveness", || {
        let liveness = cluster.status_of(0).members.into_iter().filter_map(|it| it.liveness);
        liveness.map(|it| (it.up, it.index)).eq([(true, 2), (true, 25), (false, 51)])
    });
    cluster.restart(2);
    assert_eq!(state(cluster.node(2))["entries"], 71, "the uncommitted entry is kept");
    cluster.restart(1);
    for number in 0..=70 {
        let value = json!({ "n": number % 10, "number": number });
        let request = Request::command(&value).id(format!("id {number}"));
        assert_eq!(ask(cluster.node(number % 3), request).value, number / 10 + 1, "{number}");
    }
    let index = cluster.commit_everywhere(1, json!({ "n": 9 }));
    for node in 0..3 {
        assert_eq!(state(cluster.node(node))["entries"], 72);
        assert_eq!(ask(cluster.node(node), Request::query(&9)).value, 8);
        assert_eq!(ask(cluster.node(node), Request::lookup("id 25")).value, 3);
        assert_eq!(cluster.voters(node), cluster.names);
        cluster.drop_node(node);
        cluster.restart(node);
    }
    cluster.wait_entry(0..3, index);
}

const SUMMARY_OF_NODE1: &str = "\
node:      node1
can start: yes
term:      1, voted for node0
members:   node0 at 127.0.0.1:9761, voter
           node1 at 127.0.0.1:9762, voter
           node2 at 127.0.0.1:9763, voter
snapshot:  up to entry 60 of term 1, 900 bytes
entries:   61 to 77 (17), the last one of term 1
";

#[test]
fn the_directory_of_a_running_node_is_not_migrated() {
    let parent = TempDir::new();
    let folder = old_node(&parent, "node1");
    let lock = File::open(folder.join("lock")).expect("a lock file");
    lock.try_lock().expect("the lock that a node of the first release holds");
    let result = migrate(&folder);
    let Err(Error::Io { source, .. }) = &result else { panic!("{result:?}") };
    assert_eq!(source.kind(), ErrorKind::ResourceBusy);
    assert_eq!(list(parent.path()), [folder]);
}

#[test]
fn a_directory_without_a_log_is_refused_and_stays_unchanged() {
    let parent = TempDir::new();
    let folder = old_node(&parent, "node1");
    assert!(matches!(migrate(parent.path()), Err(Error::Storage { .. })));
    assert!(matches!(migrate(parent.path().join("node7")), Err(Error::Io { .. })));
    assert_eq!(list(parent.path()), [folder]);
}

#[test]
fn an_interrupted_migration_is_completed() {
    for is_renamed in [false, true] {
        let parent = TempDir::new();
        let folder = old_node(&parent, "node1");
        let (text, original) = (describe(&folder), folder.with_extension("format-3"));
        create_files(&parent.path().join(".node1.migrating"), "log-1 7");
        if is_renamed {
            fs::rename(&folder, &original).expect("renamed");
        }
        migrate(&folder).expect("migrated");
        assert_eq!(summary(&folder), SUMMARY_OF_NODE1);
        assert_eq!(describe(&original), text);
        assert_eq!(list(parent.path()), [folder, original]);
    }
}

/// The node may have voted and acknowledged entries since the migration.
#[test]
fn the_original_does_not_replace_a_migrated_directory_that_was_removed() {
    let parent = TempDir::new();
    let folder = old_node(&parent, "node1");
    migrate(&folder).expect("migrated");
    fs::remove_dir_all(&folder).expect("removed");
    assert!(migrate(&folder).is_err() && !folder.exists());
}

#[test]
fn a_log_that_was_created_during_an_interrupted_migration_is_reported() {
    let cluster = cluster_with_files(&old_sample("directory_12069e1.txt"));
    let folder = cluster.folder(0);
    fs::rename(&folder, folder.with_extension("format-3")).expect("renamed");
    fs::create_dir(folder.with_file_name(".node0.migrating")).expect("a directory");
    drop(cluster.try_new(0).expect("a new log"));
    let error = migrate(&folder).expect_err("two logs").to_string();
    assert!(error.contains("its old data is in ") && error.contains("node0.format-3"), "{error}");
}

#[test]
#[cfg(unix)]
fn a_migration_keeps_a_link_to_the_directory_and_the_files_of_the_program() {
    let parent = TempDir::new();
    let (folder, link) = (old_node(&parent, "node1"), parent.path().join("link"));
    std::os::unix::fs::symlink("node1", &link).expect("a link");
    create_files(&folder.join("machine"), "state 1\n0 07");
    migrate(link.join("")).expect("migrated");
    assert!(link.is_symlink());
    assert_eq!(summary(&link), SUMMARY_OF_NODE1);
    assert_eq!(fs::read(folder.join("machine/state")).expect("a copy"), [7]);
}

#[test]
fn a_migration_drops_an_unfinished_write() {
    let parent = TempDir::new();
    let folder = old_node(&parent, "node1");
    write_at(&folder.join("log-1"), 1 << 20, b"KREC, but no record");
    let migration = migrate(&folder).expect("migrated").to_string();
    assert!(migration.contains("without an unfinished write"), "{migration}");
    assert_eq!(summary(&folder), SUMMARY_OF_NODE1);
}

#[test]
fn a_damaged_directory_is_not_migrated() {
    let parent = TempDir::new();
    let folder = parent.path().join("node0");
    let text = old_sample("directory_12069e1.txt");
    let assert_refused = |file: &Path, case: &str| {
        let result = migrate(&folder);
        let Err(Error::Storage { file: named, .. }) = &result else { panic!("{case}: {result:?}") };
        assert_eq!(Path::new(named), file, "{case}");
        assert_eq!(list(parent.path()), [folder.as_path()], "{case}");
    };
    create_files(&folder, &text);
    for (name, positions) in [
        ("node", &[0, 8, 20, 127][..]),
        ("log-1", &[0, 8, 70, 8192, 8230, 9660]),
        ("log-2", &[30, 8200, 8230]),
        ("snapshot-20-1", &[12, 30, 64, 400, 709]),
    ] {
        let file = folder.join(name);
        let bytes = fs::read(&file).expect("a file");
        for &position in positions {
            write_at(&file, position, &[bytes[position as usize] ^ 0x10]);
            assert_refused(&file, &format!("{name}, byte {position}"));
            write_at(&file, position, &[bytes[position as usize]]);
        }
        for length in [0, 63, bytes.len() - 1] {
            fs::write(&file, &bytes[..length]).expect("written");
            assert_refused(&file, &format!("{name}, {length} bytes"));
        }
        fs::write(&file, bytes).expect("written");
    }
    for name in ["node", "log-1", "log-2"] {
        fs::remove_file(folder.join(name)).expect("removed");
        assert_refused(&folder.join(name), "a missing file");
        create_files(&folder, &text);
    }
}
