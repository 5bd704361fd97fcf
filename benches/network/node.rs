//! The process of one node. The client runs in the process of the leader or of a follower.

use std::error::Error;
use std::thread;
use std::time::Duration;

use kontiki::{Config, Pending, RaftNode, Request};
use serde_json::{Value, json};

use crate::counter;
use crate::measure::{Client, closed_loop, hosts};
use crate::namespaces::{NODES, address};

/// The secret of encrypted clusters.
const SECRET: &str = "5f10c3a94e77b2d806f1aa3c9be4d265708192a3b4c5d6e7f8091a2b3c4d5e6f";

/// The node that is stopped with `Settings::one_down`.
const STOPPED_NODE: usize = NODES - 1;

/// A client that sends requests to the node in its process.
struct LocalClient<'a> {
    node: &'a RaftNode,
    /// The value of each command, or `None` if the client sends queries.
    value: Option<Vec<u8>>,
}

impl Client for LocalClient<'_> {
    type Ticket = Pending;

    fn send(&mut self) -> Pending {
        let request = self.value.as_ref().map_or_else(|| Request::query(&0), Request::bytes);
        self.node.client_request(request).expect("accepted")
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
    /// Whether the nodes have a state machine.
    pub machine: bool,
    /// Whether it runs in the thread of the node.
    pub inline: bool,
    /// Size of the socket buffers in bytes, unless it is the default.
    pub buffer_bytes: Option<usize>,
    /// Whether the client sends its requests to a follower instead of the leader.
    pub on_follower: bool,
    /// Whether the client sends linearizable queries instead of commands.
    pub queries: bool,
    /// Whether one node stops at the start, so that each request needs both of the others.
    pub one_down: bool,
    /// Whether each host has its own link. The first node then becomes the leader.
    pub duplex: bool,
    /// Whether each command of the key-value store has a request id.
    pub ids: bool,
}

impl Settings {
    /// Returns the arguments that pass these settings to another process of this benchmark.
    pub fn args(self) -> impl Iterator<Item = String> {
        let sealed = self.sealed.then(|| "--sealed".to_string());
        let follower = self.on_follower.then(|| "--follower".to_string());
        let buffer = self.buffer_bytes.map(|bytes| format!("--buffer={bytes}"));
        let queries = self.queries.then(|| "--queries".to_string());
        let one_down = self.one_down.then(|| "--one-down".to_string());
        let machine = self.machine.then(|| "--machine".to_string());
        let inline = self.inline.then(|| "--inline".to_string());
        let duplex = self.duplex.then(|| "--duplex".to_string());
        let ids = self.ids.then(|| "--ids".to_string());
        [sealed, machine, inline, follower, buffer, queries, one_down, duplex, ids]
            .into_iter()
            .flatten()
    }
}

/// Returns the config file of a cluster whose nodes use this port.
pub fn config_file(port: u16, settings: Settings) -> Value {
    let members: serde_json::Map<String, Value> = (0..NODES)
        .map(|number| (name(number), json!({"ip": address(number).ip(), "port": port})))
        .collect();
    let mut file = json!({"nodes": members, "data_dir": false, "request_timeout_ms": 60_000});
    file["secret"] = if settings.sealed { json!(SECRET) } else { json!(false) };
    if let Some(bytes) = settings.buffer_bytes {
        file["socket_buffer_bytes"] = json!(bytes);
    }
    file
}

/// Runs the node with this number until its input ends.
pub fn run(number: usize, port: u16, settings: Settings) -> Result<(), Box<dyn Error>> {
    let mut config = Config::try_from(config_file(port, settings))?;
    if settings.machine {
        config = counter::add_to(config, settings.inline)?;
    }
    let node = RaftNode::new(&config, &name(number))?;
    node.start()?;
    if settings.one_down && number == STOPPED_NODE {
        // A new cluster needs all of its members.
        node.client_request(Request::query(&0))?.wait()?;
        node.stop();
        return hosts::serve(|_, _, _| None);
    }
    hosts::serve(|k, size, seconds| {
        let leader = wait_for_leader(&node, settings);
        let first_follower = usize::from(leader == 0);
        let client_node = if settings.on_follower { first_follower } else { leader };
        let value = (!settings.queries).then(|| vec![b'x'; size]);
        let mut client = LocalClient { node: &node, value };
        (number == client_node).then(|| closed_loop(&mut client, k, seconds))
    })
}

/// Waits for a leader that suits the settings, and returns its number.
pub fn wait_for_leader(node: &RaftNode, settings: Settings) -> usize {
    loop {
        let leader = node.check_committed_entry().leader;
        match (0..NODES).find(|number| leader == Some(name(*number))) {
            Some(1..) if settings.duplex => {
                // If the transfer fails, the loop repeats it.
                let transfer = node.client_request(Request::transfer_leadership(name(0)));
                let _ = transfer.and_then(Pending::wait);
            }
            Some(number) if !(settings.one_down && number == STOPPED_NODE) => return number,
            _ => thread::sleep(Duration::from_millis(1)),
        }
    }
}
