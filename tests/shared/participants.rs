//! Three members and two remote clients. Each of them is a child process.

use kontiki::shared::SharedClient;
use kontiki::{Config, Remote};
use serde_json::json;

use crate::common::child::child;
use crate::common::processes::{Cluster, Node};

const NAMES: [&str; 5] = ["node0", "node1", "node2", "remote0", "remote1"];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Suspend,
    Kill,
}

pub struct Participants {
    pub processes: Vec<Node>,
    cluster: Cluster,
    role: &'static str,
}

impl Participants {
    /// Starts the processes, which all have this role.
    pub fn start(role: &'static str) -> Participants {
        let cluster = Cluster::new(json!({
            "failure_timeout_ms": 500,
            "snapshot_every": 50,
            "remote_clients": "all",
            "busy_poll_us": 0,
        }));
        let mut participants = Participants { processes: Vec::new(), cluster, role };
        participants.processes = NAMES.map(|name| participants.spawn(name)).into();
        participants
    }

    /// Returns each fault for each process. So each fault hits a leader, unless it changes by itself.
    pub fn faults() -> impl Iterator<Item = (Fault, usize)> {
        let for_all = |fault| (0..NAMES.len()).map(move |victim| (fault, victim));
        for_all(Fault::Suspend).chain(for_all(Fault::Kill))
    }

    fn spawn(&self, name: &'static str) -> Node {
        let mut command = child(self.role);
        command.arg(name).arg(&self.cluster.file).arg(self.cluster.data());
        Node::spawn(name, &mut command)
    }

    /// Returns a remote client in this process.
    pub fn client(&self) -> SharedClient {
        SharedClient::remote(&Remote::connect(Config::load(&self.cluster.file).unwrap()).unwrap())
    }

    pub fn inject(&mut self, fault: Fault, victim: usize) {
        let process = &mut self.processes[victim];
        match fault {
            Fault::Suspend => process.signal("STOP"),
            Fault::Kill => {
                process.signal("KILL");
                process.close_and_wait();
            }
        }
    }

    /// Resumes or restarts a process. A restart discards its output.
    pub fn recover(&mut self, fault: Fault, victim: usize) {
        match fault {
            Fault::Suspend => self.processes[victim].signal("CONT"),
            Fault::Kill => self.processes[victim] = self.spawn(NAMES[victim]),
        }
    }
}
