//! A node for many remote clients.

use std::io;
use std::net::SocketAddr;

use kontiki::Config;
use serde_json::json;

use crate::common::machine::Count;
use crate::common::memory_config;
use crate::common::single::start_node;

/// The long election timeout keeps the clients from reconnecting on a busy machine.
pub fn config(node: SocketAddr) -> Config {
    let keys = json!({"election_timeout_ms": [2_000, 3_000], "request_timeout_ms": 60_000});
    memory_config([("node0", node)]).and_then(|config| config.with(keys)).unwrap()
}

/// Runs the node until the end of the input.
pub fn run_node(address: SocketAddr) {
    let _node = start_node(&config(address).state_machine(|_| Count::default()), "node0");
    io::stdin().lines().for_each(drop);
}
