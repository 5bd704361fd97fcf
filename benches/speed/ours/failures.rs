//! Lets the leader fail or stops a follower, and measures the recovery.

use std::error::Error;
use std::time::{Duration, Instant};

use kontiki::{Entry, Role};
use parking_lot::Mutex;
use serde_json::json;

use super::loads::Commands;
use super::{Cluster, NAME, value};
use crate::measure::{self, Options, closed_loop};

/// The name of the node that fails when it applies the next command.
static NEXT_TO_FAIL: Mutex<Option<String>> = Mutex::new(None);

/// A node ends without any message if its callback panics. `stop` would transfer the leadership.
fn fail_on_request(name: &str, _: &Entry) {
    if NEXT_TO_FAIL.lock().take_if(|next| next == name).is_some() {
        std::panic::resume_unwind(Box::new("the benchmark lets this node fail"));
    }
}

/// Repeatedly lets the leader fail and measures the time until the next commit, with a client at
/// each other node.
pub fn failover(options: &Options) -> Result<(), Box<dyn Error>> {
    let durable = options.durable.as_deref();
    let cluster = Cluster::start_with(options, durable, &json!({}), |config| {
        config.on_commit(fail_on_request)
    })?;
    let began = Instant::now();
    let mut last_stopped = None;
    while began.elapsed() < options.seconds {
        let leader = cluster.leader(last_stopped)?;
        *NEXT_TO_FAIL.lock() = Some(cluster.names[leader].clone());
        drop(cluster.nodes[leader].client_request(json!("the last command"))?);
        while cluster.nodes[leader].check_committed_entry().role != Role::Stopped {
            std::thread::yield_now();
        }
        let stopped_at = Instant::now();
        let others =
            cluster.nodes.iter().enumerate().filter(|(node_index, _)| *node_index != leader);
        let mut pending_requests: Vec<_> = others
            .map(|(_, node)| node.client_request(json!("after the failure")))
            .collect::<Result<_, _>>()?;
        let index = 'committed: loop {
            for pending in &mut pending_requests {
                if let Some(reply) = pending.wait_timeout(Duration::from_micros(100))? {
                    break 'committed reply.index;
                }
            }
        };
        measure::failover_line(NAME, stopped_at.elapsed());
        cluster.nodes[leader].start()?;
        cluster.wait_for(leader, index)?;
        // Vary the time of the next failure relative to the timers.
        std::thread::sleep(Duration::from_millis(50 + index % 70));
        last_stopped = Some(leader);
    }
    Ok(())
}

/// Stops a follower while values are committed, and measures how long it takes to catch up: first
/// from the log, then from a snapshot.
pub fn catch_up(options: &Options) -> Result<(), Box<dyn Error>> {
    for (source, snapshot_every) in [("log", 100_000_000), ("snapshot", 10_000)] {
        let keys = json!({"snapshot_every": snapshot_every});
        let cluster = Cluster::start(options, options.durable.as_deref(), &keys)?;
        let leader = cluster.leader(None)?;
        let stopped = (leader + 1) % options.nodes;
        cluster.nodes[stopped].stop();
        let node = &cluster.nodes[leader];
        for _ in 0..options.entries / 10_000 {
            let open: Vec<_> = (0..10_000)
                .map(|_| node.client_request(value(options.size[0])))
                .collect::<Result<_, _>>()?;
            for pending in open {
                pending.wait()?;
            }
        }
        let index = node.client_request(json!("last"))?.wait()?.index;
        let began = Instant::now();
        cluster.nodes[stopped].start()?;
        cluster.wait_for(stopped, index)?;
        let ms = began.elapsed().as_micros() as f64 / 1000.0;
        let rest = json!({"by": source, "entries": index, "size": options.size[0], "ms": ms});
        measure::line(NAME, "catchup", &rest);
        // Check that the cluster still commits values.
        closed_loop(&mut Commands::new(node, 64), 64, Duration::from_millis(100));
    }
    Ok(())
}
