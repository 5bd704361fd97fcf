//! The process of one node. The client runs in the process of the leader or of a follower. The
//! floor runs all of its nodes in one process.

use std::collections::HashMap;
use std::error::Error;
use std::thread;
use std::time::Duration;

use kontiki::{Config, Pending, RaftNode, Request};
use serde_json::{Value, json};

use crate::floor::Floor;
use crate::measure::{Client, closed_loop, hosts};
use crate::namespaces::{NODES, address};

/// The secret of encrypted clusters.
const SECRET: &str = "5f10c3a94e77b2d806f1aa3c9be4d265708192a3b4c5d6e7f8091a2b3c4d5e6f";

/// Maximum length of a value for the floor, so that each value fits into a datagram.
const MAX_FLOOR_VALUE_BYTES: usize = 50_000;

/// A client that sends commands to the node in its process.
struct Commands<'a> {
    node: &'a RaftNode,
    value: Vec<u8>,
}

impl Client for Commands<'_> {
    type Ticket = Pending;

    fn send(&mut self) -> Pending {
        self.node.client_request(Request::bytes(&self.value)).expect("accepted")
    }

    fn wait(&mut self, ticket: Pending) {
        ticket.wait().expect("committed");
    }

    fn is_done(&mut self, ticket: &mut Pending) -> bool {
        ticket.try_reply().expect("committed").is_some()
    }
}

pub fn name(number: usize) -> String {
    format!("node{number}")
}

/// The settings of kontiki that a measurement can change.
#[derive(Clone, Copy, Default)]
pub struct Settings {
    pub sealed: bool,
    /// Size of the socket buffers in bytes, unless it is the default.
    pub buffer_bytes: Option<usize>,
    /// Whether the client sends its requests to a follower instead of the leader.
    pub on_follower: bool,
}

impl Settings {
    /// Returns the arguments that pass these settings to another process of this benchmark.
    pub fn args(self) -> impl Iterator<Item = String> {
        let sealed = self.sealed.then(|| "--sealed".to_string());
        let follower = self.on_follower.then(|| "--follower".to_string());
        let buffer = self.buffer_bytes.map(|bytes| format!("--buffer={bytes}"));
        [sealed, follower, buffer].into_iter().flatten()
    }
}

/// Returns the config file of a cluster whose nodes use this port.
pub fn config_file(port: u16, settings: Settings) -> Value {
    let members: serde_json::Map<String, Value> = (0..NODES)
        .map(|number| (name(number), json!({"ip": address(number).ip(), "port": port})))
        .collect();
    let mut file = json!({"nodes": members, "request_timeout_ms": 60_000});
    if settings.sealed {
        file["secret"] = json!(SECRET);
    }
    if let Some(bytes) = settings.buffer_bytes {
        file["socket_buffer_bytes"] = json!(bytes);
    }
    file
}

/// Runs the node with this number until its input ends.
pub fn run(number: usize, port: u16, settings: Settings) -> Result<(), Box<dyn Error>> {
    let node = RaftNode::new(&Config::try_from(config_file(port, settings))?, &name(number))?;
    node.start()?;
    hosts::serve(|k, size, seconds| {
        let leader = loop {
            match node.check_committed_entry().leader {
                Some(leader) => break leader,
                None => thread::sleep(Duration::from_millis(1)),
            }
        };
        let mut client = Commands { node: &node, value: vec![b'x'; size] };
        let leading_node = if settings.on_follower { (number + 1) % NODES } else { number };
        (leader == name(leading_node)).then(|| closed_loop(&mut client, k, seconds))
    })
}

/// Runs all nodes of the floor in this process until its input ends.
pub fn run_floor(namespaces: &str) -> Result<(), Box<dyn Error>> {
    hosts::use_namespaces(namespaces);
    let mut floors = HashMap::new();
    hosts::serve(|k, size, seconds| {
        (size <= MAX_FLOOR_VALUE_BYTES).then(|| {
            let floor = floors.entry(size).or_insert_with(|| Floor::start(NODES - 1, size, None));
            closed_loop(&mut floor.client(), k, seconds)
        })
    })
}
