//! Measures the memory for long logs, and the time to read a log from disk.

use std::error::Error;
use std::time::Instant;

use kontiki::RaftNode;
use serde_json::{Value, json};

use super::{Cluster, NAME, value};
use crate::measure::{self, Options};

/// Value of `snapshot_every` with which only the length in bytes causes a compaction.
const UNLIMITED_ENTRIES: u64 = 100_000_000;
/// Length at which a log is compacted regardless of `snapshot_every`.
const COMPACTION_BYTES: u64 = 64 << 20;
/// Approximate overhead of an entry in bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 28;

fn keys(options: &Options) -> Result<Value, String> {
    let bytes = options.entries * (options.size[0] as u64 + ENTRY_OVERHEAD_BYTES);
    match options.snapshots {
        true => Ok(json!({})),
        false if bytes < COMPACTION_BYTES => Ok(json!({"snapshot_every": UNLIMITED_ENTRIES})),
        false => {
            Err("a log of this size is compacted: use fewer or smaller entries, or --snapshots"
                .into())
        }
    }
}

/// Commits this number of values, with `WINDOW` outstanding requests. Returns the index of the last
/// one.
fn fill(node: &RaftNode, entries: u64, size: usize) -> Result<u64, Box<dyn Error>> {
    let value = value(size);
    let mut index = 0;
    let mut open = std::collections::VecDeque::new();
    for _ in 0..entries {
        if open.len() == measure::WINDOW {
            let first: kontiki::Pending = open.pop_front().expect("a pending request");
            index = first.wait()?.index;
        }
        open.push_back(node.client_request(&value)?);
    }
    for pending in open {
        index = pending.wait()?.index;
    }
    Ok(index)
}

/// Measures the memory per entry and node.
pub fn memory(options: &Options) -> Result<(), Box<dyn Error>> {
    let size = options.size[0];
    let cluster = Cluster::start(options, options.durable.as_deref(), &keys(options)?)?;
    let idle = measure::rss_kb();
    let node = &cluster.nodes[cluster.leader(None)?];
    let last = fill(node, options.entries, size)?;
    for node_index in 0..options.nodes {
        cluster.wait_for(node_index, last)?;
    }
    let rss = measure::rss_kb();
    let each =
        (rss - idle.min(rss)) as f64 * 1024.0 / options.entries as f64 / options.nodes as f64;
    let rest = json!({
        "entries": options.entries,
        "size": size,
        "snapshots": options.snapshots,
        "idle_kb": idle,
        "rss_kb": rss,
        "bytes_per_entry_node": (each * 10.0).round() / 10.0,
    });
    measure::line(NAME, "mem", &rest);
    Ok(())
}

/// Measures how long a node takes to read its log from disk.
pub fn recovery(options: &Options) -> Result<(), Box<dyn Error>> {
    let folder = options.durable.as_deref().ok_or("the recovery test requires --durable DIR")?;
    let mut cluster = Cluster::start(options, Some(folder), &keys(options)?)?;
    fill(&cluster.nodes[cluster.leader(None)?], options.entries, options.size[0])?;
    let name = cluster.names[0].clone();
    drop(cluster.nodes.remove(0));
    let began = Instant::now();
    let node = RaftNode::new(&cluster.config, &name)?;
    let ms = began.elapsed().as_micros() as f64 / 1000.0;
    drop(node);
    let rest = json!({
        "entries": options.entries,
        "size": options.size[0],
        "snapshots": options.snapshots,
        "ms": ms,
    });
    measure::line(NAME, "recovery", &rest);
    Ok(())
}
