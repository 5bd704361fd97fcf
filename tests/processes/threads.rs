//! Nodes in a process that cannot create threads for a while.

use crate::common::child::child;
use crate::common::temp_dir::TempDir;

/// Pitfall: temporary-shortage.
#[test]
#[ignore = "host test: memory"]
fn node_can_be_started_after_a_shortage_of_threads() {
    let folder = TempDir::new();
    let data_dir = folder.path().join("data");
    let output = child("start_without_threads").arg(data_dir).output().expect("the program runs");
    assert!(output.status.success(), "{output:?}");
}

/// Pitfall: temporary-shortage.
#[test]
#[ignore = "host test: memory"]
fn node_creates_snapshots_during_a_shortage_of_threads() {
    let output = child("snapshot_without_threads").output().expect("the program runs");
    assert!(output.status.success(), "{output:?}");
}
