//! Kills and restarts a durable node fifty times without load. Its folder must not grow by 1 MiB or
//! more, and the last starts must be about as fast as the first ones.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::common::processes::{Cluster, NAMES};
use crate::common::rng::TestRng;
use crate::common::temp_dir::disk_usage;

/// A single node. Each start writes a new term, a vote and an entry.
#[test]
#[ignore = "host test: real time"]
fn single_node_does_not_accumulate_files_after_crashes() {
    crash_loop(2, 1);
}

/// One node of three. The other nodes keep running, so the restarted node has little to write.
#[test]
#[ignore = "host test: real time"]
fn follower_does_not_accumulate_files_after_crashes() {
    crash_loop(3, 3);
}

/// Repeatedly kills and restarts the first of `size` nodes.
fn crash_loop(seed: u64, size: usize) {
    const CRASHES: usize = 50;
    let keys = json!({
        "heartbeat_ms": 5, "election_timeout_ms": [20, 40], "snapshot_every": 20,
    });
    let cluster = Cluster::with_names(&NAMES[..size], keys).durable();
    let _others: Vec<_> = NAMES[1..size].iter().map(|name| cluster.start(name)).collect();
    let mut rng = TestRng::new(seed);
    let (mut took, mut kept) = (Vec::new(), Vec::new());
    for crash in 0..=CRASHES {
        let began = Instant::now();
        let mut node = cluster.start("node0");
        node.wait_for(0, "a leader", |line| line.contains(" in term "));
        took.push(began.elapsed());
        if crash == 0 {
            node.ask("\"the only value\"", "ok ");
        }
        if crash == CRASHES {
            assert!(node.ask(":read", "read ").ends_with(": \"the only value\""));
        }
        thread::sleep(Duration::from_millis(rng.draw() % 50));
        node.signal("KILL");
        drop(node);
        kept.push(disk_usage(&cluster.folder("node0")));
    }
    let median = |part: &[Duration]| {
        let mut part = part.to_vec();
        part.sort();
        part[part.len() / 2]
    };
    let (first, last) = (median(&took[1..10]), median(&took[CRASHES - 9..]));
    let ((few, little), (names, bytes)) = (&kept[0], &kept[CRASHES]);
    println!(
        "start time: {first:?} at first, {last:?} after {CRASHES} crashes; {} files with {little} \
         bytes became {} files with {bytes} bytes: {}",
        few.len(),
        names.len(),
        names.join(", "),
    );
    assert!(
        *bytes < little + (1 << 20),
        "the folder grew from {little} to {bytes} bytes: {names:?}"
    );
    // The log has up to 20 entries, each possibly in its own segment. The same number of segments
    // can follow before the next snapshot is complete.
    assert!(names.len() < 45, "{names:?}");
    assert!(
        last < first * 3 + Duration::from_millis(100),
        "starting took {first:?} at first and {last:?} at the end"
    );
}
