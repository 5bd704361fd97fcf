//! Reads data that earlier versions of the library have written. `tests/released` contains the data
//! directory of a node for each version, as text. With `UPDATE_GOLDENFILES=1`, the test replaces that of the
//! current version.

use std::env;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;

use data_encoding::HEXLOWER;
use kontiki::{Event, Request};
use serde_json::{Value, json};

use crate::common::{Cluster, ClusterBuilder, ask, state, until};

/// Length of the blocks that are stored. Blocks of zeros are left out.
const BLOCK_BYTES: usize = 4096;

fn cluster() -> Cluster {
    ClusterBuilder::voters(1).durable().keys(json!({ "snapshot_every": 20 })).tally().build()
}

fn command(number: u64) -> Request {
    Request::command(&json!({ "number": number })).id(format!("id {number}"))
}

/// Describes the files of a node as text. For each file, a line contains its name and length. Each
/// further line contains the position of a block and its bytes.
fn describe(directory: &Path) -> String {
    let mut text = String::new();
    for file in fs::read_dir(directory).expect("a directory").map(|file| file.expect("a file")) {
        let bytes = fs::read(file.path()).expect("a readable file");
        text += &format!("{} {}\n", file.file_name().display(), bytes.len());
        for (number, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
            if let Some(last) = block.iter().rposition(|byte| *byte != 0) {
                let hex = HEXLOWER.encode(&block[..=last]);
                text += &format!("{} {hex}\n", number * BLOCK_BYTES);
            }
        }
    }
    text
}

/// Creates the files that `describe` has described.
fn create_files(directory: &Path, text: &str) {
    fs::create_dir_all(directory).expect("a directory");
    let mut file = None;
    for line in text.lines() {
        let (first, second) = line.split_once(' ').expect("two words");
        if let Ok(position) = first.parse() {
            let block = HEXLOWER.decode(second.as_bytes()).expect("hexadecimal digits");
            let mut file: &File = file.as_ref().expect("the name of the file comes first");
            file.seek(SeekFrom::Start(position)).expect("a valid position");
            file.write_all(&block).expect("written");
        } else {
            let created = File::create(directory.join(first)).expect("a new file");
            created.set_len(second.parse().expect("a length")).expect("a sparse file");
            file = Some(created);
        }
    }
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

/// A node continues with the log, the snapshot and the request ids of an earlier version.
#[test]
fn directories_of_all_released_versions_can_be_used() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let current = released.join(env!("CARGO_PKG_VERSION"));
    if env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::create_dir_all(&current).expect("a directory");
        fs::write(current.join("directory.txt"), describe_new_node()).expect("written");
    }
    assert!(current.is_dir(), "the data of this version is missing: set UPDATE_GOLDENFILES=1");
    for version in fs::read_dir(released).expect("the versions") {
        let version = version.expect("a directory").path();
        let mut cluster = cluster();
        cluster.drop_node(0);
        fs::remove_dir_all(cluster.folder(0)).expect("an empty log");
        let text = fs::read_to_string(version.join("directory.txt")).expect("a description");
        create_files(&cluster.folder(0), &text);
        cluster.restart(0);
        let expected: Value = json!({"values": 25, "twice": [], "entries": 25});
        assert_eq!(state(cluster.node(0)), expected, "{}", version.display());
        // The cluster remembers the ids, so it does not apply these commands again.
        (0..25).for_each(|number| drop(ask(cluster.node(0), command(number))));
        assert_eq!(state(cluster.node(0)), expected, "{}", version.display());
    }
}
