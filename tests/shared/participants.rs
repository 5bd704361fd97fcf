//! Three members and two remote clients. Each of them is a process of this test program, which
//! runs one ignored test.

use std::env;
use std::process::Command;
use std::time::Duration;

use kontiki::shared::{Shared, SharedClient};
use kontiki::{Config, RaftNode, Remote};
use serde_json::json;

use crate::common::processes::{Cluster, Node};

const NAMES: [&str; 5] = ["node0", "node1", "node2", "remote0", "remote1"];
/// Contains the name, the config file and the data folder of a process, as JSON.
const VARIABLE: &str = "KONTIKI_PARTICIPANT";
const LEASE: Duration = Duration::from_millis(800);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Suspend,
    Kill,
}

pub struct Participants {
    pub processes: Vec<Node>,
    cluster: Cluster,
    test: &'static str,
}

impl Participants {
    /// Starts the processes, which run the test with this name.
    pub fn start(test: &'static str) -> Participants {
        let cluster = Cluster::new(json!({
            "failure_timeout_ms": 500,
            "snapshot_every": 50,
            "remote_clients": "all",
            "busy_poll_us": 0,
        }));
        let mut participants = Participants { processes: Vec::new(), cluster, test };
        participants.processes = NAMES.map(|name| participants.spawn(name)).into();
        participants
    }

    /// Returns each fault for each process. So each fault hits a leader, unless it changes by itself.
    pub fn faults() -> impl Iterator<Item = (Fault, usize)> {
        let for_all = |fault| (0..NAMES.len()).map(move |victim| (fault, victim));
        for_all(Fault::Suspend).chain(for_all(Fault::Kill))
    }

    fn spawn(&self, name: &'static str) -> Node {
        let mut command = Command::new(env::current_exe().expect("the path of this program"));
        command.args([self.test, "--exact", "--ignored", "--nocapture"]);
        command.env(VARIABLE, json!([name, self.cluster.file, self.cluster.data()]).to_string());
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

/// Starts the member or the remote client of this process. Returns `None` unless `Participants` has
/// started the process.
pub fn join() -> Option<SharedClient> {
    let [name, file, data]: [String; 3] = serde_json::from_str(&env::var(VARIABLE).ok()?).unwrap();
    // The test harness may have printed the start of a line.
    println!();
    let config = Config::load(file).unwrap();
    if name.starts_with("remote") {
        return Some(SharedClient::remote(&Remote::connect(config).unwrap()).lease(LEASE));
    }
    let config = config.data_dir(data).unwrap().state_machine(|_| Shared::default());
    let node = RaftNode::new(config, &name).unwrap();
    node.start().unwrap();
    Some(SharedClient::new(&node))
}
