//! Programs whose system calls are interrupted or refused.

use std::path::Path;

use kontiki::Event;
use serde_json::json;

use crate::common::captured_log::captured_log;
use crate::common::single::{single_node_config, start_node};
use crate::common::{ask, until};

/// Runs a node that creates, renames and removes files, restarts it, and exports its data. Prints
/// its warnings and errors.
pub fn run_node(data_dir: &Path) {
    captured_log();
    let keys = json!({ "data_dir": data_dir, "snapshot_every": 20 });
    let config = single_node_config().with(keys).expect("valid keys");
    for _ in 0..2 {
        let events = config.events();
        let node = start_node(&config, "single");
        let mut snapshots = 0;
        for number in 0..61 {
            ask(&node, json!(number));
        }
        until("two snapshots", || {
            let is_snapshot = |event: &Event| matches!(event, Event::Snapshot { .. });
            snapshots += events.try_iter().filter(is_snapshot).count();
            snapshots >= 2
        });
        node.stop();
    }
    kontiki::export(data_dir.join("single"), data_dir.join("copy")).expect("an export");
    for (_, line) in captured_log() {
        println!("{line}");
    }
}

/// Prints the result of an export.
pub fn export(data_dir: &Path) {
    println!("{:?}", kontiki::export(data_dir.join("single"), data_dir.join("copy")));
}
