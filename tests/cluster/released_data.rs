//! Reads data that earlier versions of the library have written. `tests/released` contains data
//! directories of a node for each version, as text. With `UPDATE_GOLDENFILES=1`, the test creates
//! that of the current version if it is missing.

use std::env;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use kontiki::{Error, Event, Request, export, inspect};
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

/// Returns the sorted paths in a directory.
fn list(directory: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(directory).expect("a directory");
    let mut paths: Vec<PathBuf> = files.map(|file| file.expect("a file").path()).collect();
    paths.sort();
    paths
}

/// Describes the files of a node as text. For each file, a line contains its name and length. Each
/// further line contains the position of a block and its bytes.
fn describe(directory: &Path) -> String {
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
/// | `directory.txt` | 6 | 7 and 6 |
/// | `directory_d434b643.txt`, `export_d434b643.txt` | 6 | 8 and 7 |
/// | `directory_12069e1.txt` | 3 | 3 and 1 |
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
        assert!(remedy.contains("the version of the program that wrote the file"), "{remedy}");
    }
    let mut output = Vec::new();
    assert!(!inspect(&folder, &mut output).expect("a readable directory"));
    let output = String::from_utf8(output).expect("text");
    assert!(output.contains("format version 3") && !output.contains("DAMAGED"), "{output}");
    assert_eq!(describe(&folder), text);
}
