//! Measurements of this library.

mod failures;
mod loads;
mod logs;
mod typed;

use std::error::Error;
use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant};

use kontiki::{Config, RaftNode};
use serde_json::{Map, Value, json};

use crate::counter;
use crate::measure::{self, Options, Test};
use crate::temp_dir::TempDir;

pub const NAME: &str = "kontiki/udp";
const TIMEOUT: Duration = Duration::from_secs(120);

pub struct Cluster {
    pub nodes: Vec<RaftNode>,
    names: Vec<String>,
    config: Config,
    /// Declared last, so that the folder is deleted after the nodes are dropped.
    _temp_dir: Option<TempDir>,
}

impl Cluster {
    /// Starts the requested number of voters and waits until a value is committed.
    pub fn start(
        options: &Options,
        durable: Option<&Path>,
        keys: &Value,
    ) -> Result<Cluster, Box<dyn Error>> {
        Cluster::start_with(options, durable, keys, |config| config)
    }

    /// Like `start`, with a function that changes the config.
    pub fn start_with(
        options: &Options,
        durable: Option<&Path>,
        keys: &Value,
        configure: fn(Config) -> Config,
    ) -> Result<Cluster, Box<dyn Error>> {
        let nodes = options.nodes;
        // Keep the sockets open until all ports are known, so that they differ.
        let held: Vec<UdpSocket> =
            (0..nodes).map(|_| UdpSocket::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
        let names: Vec<String> = (0..nodes).map(|node_index| format!("node{node_index}")).collect();
        let mut members = Map::new();
        for (name, socket) in names.iter().zip(&held) {
            let port = socket.local_addr()?.port();
            members.insert(name.clone(), json!({"ip": "127.0.0.1", "port": port}));
        }
        drop(held);
        let mut file = json!({"nodes": members, "data_dir": false, "request_timeout_ms": 60_000});
        let temp_dir = durable.map(TempDir::below).transpose()?;
        if let Some(temp_dir) = &temp_dir {
            file["data_dir"] = json!(temp_dir.path());
        }
        file["secret"] = if options.sealed { json!(SECRET) } else { json!(false) };
        if let Some(entries) = options.snapshot_every {
            file["snapshot_every"] = json!(entries);
        }
        for (key, value) in keys.as_object().into_iter().flatten() {
            file[key] = value.clone();
        }
        let mut config = Config::try_from(file)?;
        if options.machine {
            config = counter::add_to(config, options.inline)?;
        }
        if let Some(rows) = options.typed_rows {
            config = config.state_machine(move |_| typed::RowSource(rows));
        }
        let config = configure(config);
        let nodes: Vec<RaftNode> =
            names.iter().map(|name| RaftNode::new(&config, name)).collect::<Result<_, _>>()?;
        for node in &nodes {
            node.start()?;
        }
        nodes[0].client_request(json!("first"))?.wait()?;
        Ok(Cluster { nodes, names, config, _temp_dir: temp_dir })
    }

    /// Waits for a leader other than `excluded`, and returns its index.
    pub fn leader(&self, excluded: Option<usize>) -> Result<usize, Box<dyn Error>> {
        let observer = usize::from(excluded == Some(0));
        let since = Instant::now();
        while since.elapsed() < TIMEOUT {
            if let Some(leader) = self.nodes[observer].check_committed_entry().leader
                && let Some(node_index) = self.names.iter().position(|name| *name == leader)
                && excluded != Some(node_index)
            {
                return Ok(node_index);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Err("timed out waiting for a leader".into())
    }

    /// Waits until a node has applied the entry at this index.
    pub fn wait_for(&self, node: usize, index: u64) -> Result<(), Box<dyn Error>> {
        let since = Instant::now();
        while since.elapsed() < TIMEOUT {
            let entry = self.nodes[node].check_committed_entry().entry;
            if entry.is_some_and(|entry| entry.index >= index) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_micros(200));
        }
        Err("timed out waiting for a node to catch up".into())
    }
}

/// The secret of encrypted clusters.
const SECRET: &str = "5f10c3a94e77b2d806f1aa3c9be4d265708192a3b4c5d6e7f8091a2b3c4d5e6f";

/// Returns a value whose JSON has this many bytes, but at least 2.
pub fn value(size: usize) -> Value {
    Value::String("x".repeat(size.saturating_sub(2)))
}

pub fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    match options.test {
        Test::Load | Test::Threads | Test::Queries => loads::measure(options),
        Test::Idle => {
            let _cluster = Cluster::start(options, options.durable.as_deref(), &json!({}))?;
            std::thread::sleep(Duration::from_secs(1));
            measure::idle_line(NAME, options.seconds);
            Ok(())
        }
        Test::Failover => failures::failover(options),
        Test::CatchUp => failures::catch_up(options),
        Test::Mem => logs::memory(options),
        Test::Recovery => logs::recovery(options),
    }
}
