//! Runs the nodes of a cluster in this process and observes their liveness events.

use std::error::Error;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use kontiki::{Config, Event, FaultInjector, RaftNode, Role};
use serde_json::{Map, json};

pub const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Cluster {
    pub nodes: Vec<RaftNode>,
    pub names: Vec<String>,
    events: Receiver<Event>,
    faults: FaultInjector,
}

impl Cluster {
    /// Starts voters and learners, and waits until every node reports all members as up.
    pub fn all_up(voters: usize, learners: usize) -> Result<Cluster, Box<dyn Error>> {
        let count = voters + learners;
        // Keep the sockets open until all ports are known, so that they differ.
        let held: Vec<UdpSocket> =
            (0..count).map(|_| UdpSocket::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
        let names: Vec<String> =
            (0..count).map(|node_index| format!("node{node_index:03}")).collect();
        let mut nodes = Map::new();
        for (node_index, name) in names.iter().enumerate() {
            let role = if node_index < voters { "voter" } else { "learner" };
            let port = held[node_index].local_addr()?.port();
            nodes.insert(name.clone(), json!({"ip": "127.0.0.1", "port": port, "role": role}));
        }
        drop(held);
        let config = Config::try_from(json!({"nodes": nodes, "data_dir": false}))?;
        let events = config.events();
        let nodes: Vec<RaftNode> =
            names.iter().map(|name| RaftNode::new(&config, name)).collect::<Result<_, _>>()?;
        for node in &nodes {
            node.start()?;
        }
        let cluster = Cluster { nodes, names, events, faults: config.faults().clone() };
        let since = Instant::now();
        while !cluster.nodes.iter().all(|node| {
            let members = node.check_committed_entry().members;
            members.len() == count && members.iter().all(|member| member.is_up())
        }) {
            if since.elapsed() > TIMEOUT {
                return Err("timed out waiting for all members to be up".into());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(cluster)
    }

    pub fn leader(&self) -> Option<usize> {
        let leader = self.nodes[0].check_committed_entry().leader?;
        self.names.iter().position(|name| *name == leader)
    }

    /// Crashes a node. Returns the time until the first running node reports it as down, and the
    /// time until all running nodes do.
    pub fn detection_time_of(
        &self,
        stopped: usize,
    ) -> Result<(Duration, Duration), Box<dyn Error>> {
        while self.events.try_recv().is_ok() {}
        let is_running = |node: &&RaftNode| node.check_committed_entry().role != Role::Stopped;
        let stopped_at = Instant::now();
        self.faults.crash(&self.names[stopped])?;
        let others = self.nodes.iter().filter(is_running).count();
        let (mut first, mut reports) = (None, 0);
        while reports < others {
            let left = TIMEOUT.saturating_sub(stopped_at.elapsed());
            match self.events.recv_timeout(left)? {
                Event::MemberDown { member, .. } if member == self.names[stopped] => {
                    first.get_or_insert(stopped_at.elapsed());
                    reports += 1;
                }
                Event::MemberDown { member, node, .. } => {
                    eprintln!("{node} reported {member} as down, although it is running");
                }
                _ => {}
            }
        }
        Ok((first.unwrap_or_default(), stopped_at.elapsed()))
    }
}
