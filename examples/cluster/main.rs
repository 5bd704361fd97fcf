//! Runs three nodes in one process and commits five values: `cargo run --example cluster`.

use std::error::Error;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kontiki::{Config, RaftNode};
use serde_json::json;

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init(); // RUST_LOG=info shows the election
    let config = Config::local(["node0", "node1", "node2"])?; // free ports, logs in memory
    let names: Vec<String> = config.names().map(String::from).collect();
    let nodes = names
        .iter()
        .map(|name| RaftNode::new(&config, name))
        .collect::<Result<Vec<RaftNode>, kontiki::Error>>()?;
    for node in &nodes {
        node.start()?;
    }

    // Every node accepts requests, and forwards them to the leader as soon as there is one.
    for value in 1..=5 {
        nodes[1].client_request(json!({ "val": value }))?.wait()?;
        println!("committed val {value}");
    }

    // The other nodes may receive the commit index shortly after the reply.
    let entries = || nodes.iter().map(|node| node.check_committed_entry().entry);
    let newest = nodes[1].check_committed_entry().entry;
    wait_until("the same entry on all nodes", || entries().all(|entry| entry == newest))?;
    for (name, entry) in names.iter().zip(entries()) {
        println!("{name}: {}", entry.as_ref().map_or("nothing", |entry| entry.json()));
    }
    for node in &nodes {
        node.stop();
    }
    Ok(())
}

fn wait_until(what: &str, mut reached: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = Instant::now() + Duration::from_secs(4);
    while !reached() {
        if Instant::now() > deadline {
            return Err(format!("timed out after 4 seconds waiting for {what}"));
        }
        sleep(Duration::from_millis(5));
    }
    Ok(())
}
