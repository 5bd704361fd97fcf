//! The five nodes, and the commands that the page can send.

use std::error::Error;
use std::io::ErrorKind::AddrInUse;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use kontiki::{Config, Entry, Event, Pending, RaftNode, Status};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::network::{DatagramReport, Network};

const NODE_COUNT: usize = 5;
/// Maximum number of times that the start of the nodes is repeated with other ports.
const MAX_RETRIES: usize = 5;
/// Maximum number of pending requests.
const MAX_PENDING_REQUESTS: usize = 200;
/// Maximum number of entries between two updates. A restarted node reports its whole log.
const MAX_QUEUED_ENTRIES: usize = 65_536;

/// The speed of the cluster. A slower cluster is easier to watch.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The factor for all delays and timeouts.
    pub slow: u32,
}

impl Pace {
    /// Returns the delay of each datagram.
    pub fn delay(self) -> Duration {
        Duration::from_millis(5) * self.slow
    }

    /// Returns the minimum and maximum election timeout in milliseconds.
    pub fn election_ms(self) -> [u32; 2] {
        [150 * self.slow, 300 * self.slow]
    }

    fn keys(self) -> Value {
        json!({
            "heartbeat_ms": 30 * self.slow,
            "election_timeout_ms": self.election_ms(),
            "failure_timeout_ms": 200 * self.slow,
            "request_timeout_ms": 10_000 * self.slow,
        })
    }
}

/// Events of the nodes and the network.
pub struct Updates {
    pub events: Receiver<Event>,
    /// Each committed entry with the name of the node that reported it.
    pub entries: Receiver<(String, Entry)>,
    pub datagrams: Receiver<DatagramReport>,
}

/// A command that the user can select on the page.
#[derive(Debug, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Command {
    Start {
        node: usize,
    },
    Stop {
        node: usize,
    },
    /// Restarts the node without its log.
    RestartWithoutLog {
        node: usize,
    },
    Cut {
        node: usize,
        other: usize,
    },
    Restore {
        node: usize,
        other: usize,
    },
    /// Cuts all links of a node.
    Isolate {
        node: usize,
    },
    Reconnect {
        node: usize,
    },
    /// Restores all links and stops dropping datagrams.
    Heal,
    SetLoss {
        percent: u32,
    },
    Send {
        node: usize,
        count: u32,
    },
}

pub struct Cluster {
    config: Config,
    names: Vec<String>,
    nodes: Vec<Mutex<RaftNode>>,
    pub network: Network,
    pending_requests: Mutex<Vec<PendingRequest>>,
    next_value: AtomicU64,
}

struct PendingRequest {
    what: String,
    pending: Pending,
}

impl Cluster {
    /// Creates and starts five nodes. Tries other ports if another program has taken one of the
    /// free ports in the meantime.
    pub fn start(pace: Pace) -> Result<(Cluster, Updates), Box<dyn Error>> {
        let is_port_taken = |error: &kontiki::Error| match error {
            kontiki::Error::Io { source, .. } => source.kind() == AddrInUse,
            _ => false,
        };
        for _ in 0..MAX_RETRIES {
            match Cluster::start_once(pace) {
                Err(error) if error.downcast_ref().is_some_and(is_port_taken) => {}
                started => return started,
            }
        }
        Cluster::start_once(pace)
    }

    fn start_once(pace: Pace) -> Result<(Cluster, Updates), Box<dyn Error>> {
        let (network, datagrams) = Network::start(NODE_COUNT, pace.delay())?;
        let names: Vec<String> = (0..NODE_COUNT).map(|node| format!("node{node}")).collect();
        // The config contains the addresses of the sockets in `network`, so that all datagrams pass
        // through it.
        let mut nodes = Map::new();
        for (node, name) in names.iter().enumerate() {
            let at = network.address_of(node)?;
            nodes.insert(name.clone(), json!({"ip": at.ip().to_string(), "port": at.port()}));
        }
        let (sender, entries) = bounded(MAX_QUEUED_ENTRIES);
        // The page shows the kind of each datagram, which a secret would hide.
        let keys = json!({"nodes": nodes, "data_dir": false, "secret": false});
        let mut config = Config::try_from(keys)?.with(pace.keys())?.on_commit(
            // A full queue must not block the nodes, so entries are dropped.
            move |name, entry| drop(sender.try_send((name.to_string(), entry.clone()))),
        );
        for (node, name) in names.iter().enumerate() {
            config = config.listen_at(name, network.node(node));
        }
        let events = config.events();
        let nodes = names
            .iter()
            .map(|name| Ok(Mutex::new(RaftNode::new(&config, name)?)))
            .collect::<Result<Vec<_>, kontiki::Error>>()?;
        for node in &nodes {
            node.lock().start()?;
        }
        let (pending_requests, next_value) = (Mutex::default(), AtomicU64::new(1));
        let cluster = Cluster { config, names, nodes, network, pending_requests, next_value };
        Ok((cluster, Updates { events, entries, datagrams }))
    }

    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns the status of each node.
    pub fn statuses(&self) -> Vec<Status> {
        self.nodes.iter().map(|node| node.lock().check_committed_entry()).collect()
    }

    /// Executes a command and returns a description of it.
    pub fn execute(&self, command: &Command) -> Result<String, Box<dyn Error>> {
        let name = |node: usize| self.names.get(node).ok_or("unknown node");
        Ok(match *command {
            Command::Start { node } => {
                let name = name(node)?;
                self.nodes[node].lock().start()?;
                format!("you started {name}")
            }
            Command::Stop { node } => {
                let name = name(node)?;
                self.nodes[node].lock().stop();
                format!("you stopped {name}")
            }
            Command::RestartWithoutLog { node } => {
                let name = name(node)?;
                let mut running = self.nodes[node].lock();
                running.stop();
                *running = RaftNode::new(&self.config, name)?;
                running.start()?;
                format!("you restarted {name} without its log")
            }
            Command::Cut { node, other } | Command::Restore { node, other } => {
                let (one, two) = (name(node)?, name(other)?);
                let cut = matches!(command, Command::Cut { .. });
                self.network.cut(node, other, cut);
                format!(
                    "you {} the link between {one} and {two}",
                    if cut { "cut" } else { "restored" }
                )
            }
            Command::Isolate { node } | Command::Reconnect { node } => {
                let name = name(node)?;
                let cut = matches!(command, Command::Isolate { .. });
                (0..NODE_COUNT).for_each(|other| self.network.cut(node, other, cut));
                format!("you {} {name}", if cut { "isolated" } else { "reconnected" })
            }
            Command::Heal => {
                (0..NODE_COUNT * NODE_COUNT)
                    .for_each(|n| self.network.cut(n / NODE_COUNT, n % NODE_COUNT, false));
                self.network.set_loss(0);
                "you restored the network".to_string()
            }
            Command::SetLoss { percent } => {
                let percent = percent.min(100);
                self.network.set_loss(percent);
                format!("you set the packet loss to {percent} %")
            }
            Command::Send { node, count } => {
                let name = name(node)?;
                let count = count.clamp(1, 10);
                (0..count).try_for_each(|_| self.send_request(node))?;
                format!("you sent {count} requests to {name}")
            }
        })
    }

    /// Sends a request with the next number as its value.
    fn send_request(&self, node: usize) -> Result<(), Box<dyn Error>> {
        let mut pending_requests = self.pending_requests.lock();
        if pending_requests.len() >= MAX_PENDING_REQUESTS {
            return Err("too many pending requests".into());
        }
        let value = self.next_value.fetch_add(1, Ordering::Relaxed);
        let pending = self.nodes[node].lock().client_request(json!(value))?;
        pending_requests.push(PendingRequest {
            what: format!("value {value} through {}", self.names[node]),
            pending,
        });
        Ok(())
    }

    /// Returns a description of each request that has ended since the last call.
    pub fn completed_requests(&self) -> Vec<String> {
        let mut completed = Vec::new();
        self.pending_requests.lock().retain_mut(|PendingRequest { what, pending }| {
            match pending.try_reply() {
                Ok(None) => return true,
                Ok(Some(reply)) => {
                    completed.push(format!("{what}: committed as entry {}", reply.index))
                }
                Err(error) => completed.push(format!("{what}: {error}")),
            }
            false
        });
        completed
    }
}
