//! A durable node whose acknowledgements are visible in the trace of its system calls.

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::common::ask;
use crate::common::single::{single_node_config, start_node};

pub const VALUES: usize = 30;

/// Path of a file that does not exist. The traced process looks for it when value `n` is
/// acknowledged, so that this moment is visible in the trace.
pub fn acknowledged(n: usize) -> String {
    format!("/value-{n}-is-acknowledged")
}

/// Commits `VALUES` values, one at a time.
pub fn run_node(data_dir: &Path) {
    let config = single_node_config().with(json!({ "data_dir": data_dir })).expect("valid keys");
    let node = start_node(&config, "single");
    for n in 0..VALUES {
        ask(&node, json!(format!("value {n}!")));
        assert!(fs::metadata(acknowledged(n)).is_err());
    }
}
