//! Each kind of outage is visible in the monitoring within ten seconds: in the health of the node
//! that it affects, and in at least one metric. `OUTAGES` lists them.

use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kontiki::{Config, Entry, RaftNode, Request, Role, Status, prometheus};
use serde_json::{Value, json};

use crate::common::forge::{HEADER_LEN, SECRET, write_checksum};
use crate::common::single::FnStateMachine;
use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, ClusterBuilder, ask, memory_config, ms, until};
#[cfg(target_os = "linux")]
use crate::common::{skipped::skipped, small_disk::SmallDisk};

const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Waits until an outage is visible.
type Wait<'a> = &'a mut dyn FnMut(&Scene);

/// An outage in a cluster of three voters. Before it, `node0` is the leader.
struct Outage {
    name: &'static str,
    /// Causes the outage, calls the second argument, and ends the outage.
    run: fn(&mut Scene, Wait<'_>),
    /// Index of the node that shows the outage.
    node: usize,
    /// The health of this node as text. The node can be ready if the outage affects another one.
    health: &'static str,
    /// A metric of this node in the text format of Prometheus, without the label `node`, and a
    /// function that returns whether its value shows the outage.
    metric: (&'static str, fn(f64) -> bool),
}

const OUTAGES: &[Outage] = &[
    Outage {
        name: "no majority",
        run: |scene, wait| {
            scene.cluster.relay().cut_off(&[0]);
            scene.cluster.relay().cut_off(&[1]);
            wait(scene);
            scene.cluster.relay().heal();
        },
        node: 0,
        health: "no quorum: no contact with node1, node2",
        metric: ("kontiki_failure_tolerance", |voters| voters == 0.0),
    },
    Outage {
        name: "disconnected follower",
        run: |scene, wait| {
            scene.cluster.relay().cut_off(&[2]);
            wait(scene);
            scene.cluster.relay().heal();
        },
        node: 2,
        health: "no quorum: no contact with node0, node1",
        metric: ("kontiki_quorum_age_seconds", |age| age > 2.0),
    },
    Outage {
        name: "follower that receives, but cannot send to the leader",
        run: |scene, wait| {
            scene.cluster.relay().cut_one_way(2, 0);
            wait(scene);
            scene.cluster.relay().heal();
        },
        node: 2,
        health: "no quorum",
        metric: ("kontiki_failure_tolerance", |voters| voters == 0.0),
    },
    Outage {
        name: "stopped follower",
        run: |scene, wait| {
            scene.cluster.node(2).stop();
            wait(scene);
            scene.cluster.node(2).start().expect("the node starts");
        },
        node: 0,
        health: "ready", // the other two nodes are a majority
        metric: ("kontiki_peer_up{peer=\"node2\"}", |up| up == 0.0),
    },
    Outage {
        name: "path that drops long datagrams",
        run: |scene, wait| {
            // The nodes adapt to paths that support at least 512 bytes.
            scene.cluster.relay().filter(|_, datagram| datagram.len() < 400);
            wait(scene);
            scene.cluster.relay().heal();
        },
        node: 0,
        health: "stuck",
        metric: ("kontiki_commit_stalled_seconds", |time| time > 2.0),
    },
    Outage {
        name: "hanging state machine",
        run: |scene, wait| {
            scene.set_fault(Fault::Hangs);
            wait(scene);
            scene.set_fault(Fault::None);
        },
        node: 2,
        health: "catching up",
        metric: ("kontiki_state_age_seconds", |age| age > 2.0),
    },
    Outage {
        name: "slow state machine",
        run: |scene, wait| {
            scene.set_fault(Fault::IsSlow);
            wait(scene);
            scene.set_fault(Fault::None);
        },
        node: 2,
        health: "catching up",
        metric: ("kontiki_state_age_seconds", |age| age > 2.0),
    },
    Outage {
        name: "failed node",
        run: |scene, wait| {
            scene.set_fault(Fault::Panics);
            wait(scene);
            scene.set_fault(Fault::None);
            scene.cluster.node(2).start().expect("the node starts");
        },
        node: 2,
        health: "failed",
        metric: ("kontiki_up", |up| up == 0.0),
    },
    Outage {
        name: "removed node",
        run: |scene, wait| {
            ask(scene.cluster.node(0), Request::remove_member("node2"));
            wait(scene);
            ask(scene.cluster.node(0), scene.cluster.add_request(2));
        },
        node: 2,
        health: "removed from the cluster",
        metric: ("kontiki_has_leader", |has_leader| has_leader == 0.0),
    },
    Outage {
        name: "majority that lost its log",
        run: run_without_logs,
        node: 0,
        health: "no quorum",
        metric: ("kontiki_failure_tolerance", |voters| voters == 0.0),
    },
    Outage {
        name: "node that lost its log together with a majority",
        run: run_without_logs,
        node: 2,
        health: "starting: waiting for node0",
        metric: ("kontiki_has_leader", |has_leader| has_leader == 0.0),
    },
    Outage {
        name: "node with another secret",
        run: |scene, wait| {
            let config = scene.cluster.configs[2].clone();
            let secret = json!({ "secret": SECRET });
            scene.restart_with(config.clone().with(secret).expect("valid keys"));
            wait(scene);
            scene.restart_with(config);
        },
        node: 2,
        health: "starting",
        metric: ("kontiki_datagrams_total{event=\"other_secret\"}", |count| count > 0.0),
    },
    Outage {
        name: "node with another protocol version",
        run: |scene, wait| {
            scene.cluster.node(2).stop();
            scene.cluster.relay().filter(|(from, to), datagram| {
                if from == 2 || to == 2 {
                    replace_versions(datagram);
                }
                true
            });
            scene.cluster.node(2).start().expect("the node starts");
            wait(scene);
            scene.cluster.relay().heal();
        },
        node: 2,
        health: "no quorum",
        metric: ("kontiki_datagrams_total{event=\"other_version\"}", |count| count > 0.0),
    },
    Outage {
        name: "node that belongs to another cluster",
        run: |scene, wait| {
            let folder = TempDir::new();
            let config = scene.cluster.configs[2].clone();
            let durable = |config: Config| {
                config.with(json!({ "data_dir": folder.path() })).expect("valid keys")
            };
            // Otherwise, the leader could reach the node first, and make it a member again.
            scene.cluster.relay().cut_off(&[2]);
            scene.restart_with(durable(scene.config_with(&[2])));
            until("a cluster of one node", || scene.cluster.status_of(2).health().is_ready());
            scene.cluster.relay().heal();
            scene.restart_with(durable(config.clone()));
            wait(scene);
            scene.restart_with(config);
        },
        node: 2,
        health: "split: another cluster contains node0, node1",
        metric: ("kontiki_datagrams_total{event=\"ignored\"}", |count| count > 0.0),
    },
    Outage {
        name: "elections without votes",
        run: |scene, wait| {
            // Datagrams that start with a reply to `RequestVote`.
            scene.cluster.relay().filter(|_, datagram| datagram[HEADER_LEN + 1] != 6);
            scene.cluster.relay().cut_off(&[0]);
            wait(scene);
            scene.cluster.relay().heal();
        },
        node: 1,
        health: "no quorum",
        metric: ("kontiki_has_leader", |has_leader| has_leader == 0.0),
    },
    Outage {
        name: "bootstrap with different config files",
        run: |scene, wait| {
            let other = scene.config_with(&[0, 2]);
            let config = std::mem::replace(&mut scene.cluster.configs[2], other);
            scene.restart_all();
            wait(scene);
            scene.restart_with(config);
        },
        node: 2,
        health: "starting: waiting for node0",
        metric: ("kontiki_has_leader", |has_leader| has_leader == 0.0),
    },
    Outage {
        name: "bootstrap without one of the links",
        run: |scene, wait| {
            scene.cluster.relay().cut_one_way(0, 2);
            scene.cluster.relay().cut_one_way(2, 0);
            scene.restart_all();
            wait(scene);
            scene.cluster.relay().heal();
        },
        node: 0,
        health: "starting: waiting for node2",
        metric: ("kontiki_has_leader", |has_leader| has_leader == 0.0),
    },
];

/// Outages of the disk of `node2`. Such disks can be created only by root on Linux.
#[cfg(target_os = "linux")]
const DISK_OUTAGES: &[Outage] = &[
    Outage {
        name: "hanging disk",
        run: |scene, wait| {
            let folder = TempDir::new();
            let disk = SmallDisk::suspendable(&folder.path().join("disk"), 64).expect("a disk");
            scene.move_to(&disk);
            let suspended = disk.hang();
            wait(scene);
            drop(suspended);
            scene.wait_ready();
            scene.cluster.drop_node(2);
        },
        node: 2,
        health: "catching up",
        metric: ("kontiki_state_age_seconds", |age| age > 2.0),
    },
    Outage {
        name: "full disk of a follower",
        run: |scene, wait| run_with_full_disk(scene, "node0", wait),
        node: 2,
        health: "catching up",
        metric: ("kontiki_state_age_seconds", |age| age > 2.0),
    },
    Outage {
        name: "full disk of the leader",
        run: |scene, wait| run_with_full_disk(scene, "node2", wait),
        node: 2,
        health: "catching up",
        metric: ("kontiki_state_age_seconds", |age| age > 2.0),
    },
];

/// Two of three nodes lose their logs. The cluster cannot recover, so all nodes start again.
fn run_without_logs(scene: &mut Scene, wait: Wait<'_>) {
    scene.cluster.crash(&[1, 2]);
    until("node0 to step down", || scene.cluster.status_of(0).role != Role::Leader);
    scene.cluster.restart(1);
    scene.cluster.restart(2);
    wait(scene);
    scene.restart_all();
}

/// Fills the disk of `node2` while the node `leader` is the leader.
#[cfg(target_os = "linux")]
fn run_with_full_disk(scene: &mut Scene, leader: &str, wait: Wait<'_>) {
    let folder = TempDir::new();
    // The values below need 20 MB.
    let disk = SmallDisk::new(&folder.path().join("disk"), 16).expect("a disk");
    scene.move_to(&disk);
    scene.transfer_leadership(leader);
    let value = json!("x".repeat(500_000));
    scene.cluster.commit_all(0, 4, (0..40).map(|_| value.clone()));
    wait(scene);
    disk.resize(200);
    scene.wait_ready();
    scene.cluster.drop_node(2);
}

/// Replaces the protocol versions in a `Hello`, as if the sender supported only a later one.
fn replace_versions(datagram: &mut [u8]) {
    let hello = HEADER_LEN + 1;
    if datagram[hello..].starts_with(&[1, 9, 9]) {
        datagram[hello + 1..hello + 3].copy_from_slice(&[99, 99]);
        write_checksum(datagram);
    }
}

/// A fault of the state machine on `node2`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    IsSlow,
    Hangs,
    Panics,
}

/// A cluster with an outage.
struct Scene {
    cluster: Cluster,
    fault: Arc<Mutex<Fault>>,
}

impl Scene {
    /// Starts a cluster, and waits until all nodes are ready and follow `node0`.
    fn new(seed: u64) -> Scene {
        let fault = Arc::new(Mutex::new(Fault::None));
        let shared = Arc::clone(&fault);
        let configure = move |config: Config| {
            let shared = Arc::clone(&shared);
            config.state_machine(move |name| {
                let shared = (name == "node2").then(|| Arc::clone(&shared));
                FnStateMachine(move |_: &Entry| shared.as_ref().map_or(Value::Null, apply))
            })
        };
        // The clusters of all outages run at the same time. The leaders must not change because of
        // this load. Some outages change the content of datagrams.
        let keys =
            json!({"heartbeat_ms": 100, "election_timeout_ms": [1_000, 2_000], "secret": false});
        let cluster = ClusterBuilder::voters(3).relay(seed).keys(keys).configure(configure).start();
        let scene = Scene { cluster, fault };
        scene.transfer_leadership("node0");
        scene.wait_ready();
        scene
    }

    fn transfer_leadership(&self, to: &str) {
        until(&format!("{to} to be the leader"), || {
            let request = Request::transfer_leadership(to);
            let transfer = self.cluster.node(0).client_request(request).expect("a running node");
            drop(transfer.wait());
            self.cluster.status_of(0).leader.as_deref() == Some(to)
        });
    }

    fn wait_ready(&self) {
        until("all nodes to be ready", || {
            let mut statuses = self.cluster.all().map(RaftNode::check_committed_entry);
            statuses.all(|status| status.health().is_ready() && status.leader.is_some())
        });
    }

    fn set_fault(&self, fault: Fault) {
        *self.fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
    }

    /// Returns a config of `node2` that contains only these nodes.
    fn config_with(&self, node_indexes: &[usize]) -> Config {
        let cluster = &self.cluster;
        let node = |&index: &usize| (cluster.names[index].clone(), cluster.address_of(index));
        let config = memory_config(node_indexes.iter().map(node)).expect("valid nodes");
        let config = config.with(json!({"secret": false})).expect("a valid key");
        config.listen_at("node2", cluster.addresses[2])
    }

    /// Restarts all nodes. They lose their logs, and bootstrap a new cluster.
    fn restart_all(&mut self) {
        (0..3).for_each(|node_index| self.cluster.drop_node(node_index));
        (0..3).for_each(|node_index| self.cluster.restart(node_index));
    }

    /// Restarts `node2` with this config. It loses its log.
    fn restart_with(&mut self, config: Config) {
        self.cluster.drop_node(2);
        self.cluster.configs[2] = config;
        self.cluster.restart(2);
    }
}

#[cfg(target_os = "linux")]
impl Scene {
    /// Restarts `node2` with its log on this disk, and waits until it votes again.
    fn move_to(&mut self, disk: &SmallDisk) {
        let data_dir = json!({ "data_dir": disk.outside_path() });
        self.restart_with(self.cluster.configs[2].clone().with(data_dir).expect("valid keys"));
        self.cluster.wait_voter(2);
        self.wait_ready();
    }
}

/// Applies a command, with the current fault of the state machine.
fn apply(fault: &Arc<Mutex<Fault>>) -> Value {
    let fault = || *fault.lock().unwrap_or_else(PoisonError::into_inner);
    while fault() == Fault::Hangs {
        thread::sleep(ms(5));
    }
    match fault() {
        Fault::IsSlow => thread::sleep(ms(100)),
        // Unlike `panic!`, this does not print a backtrace, which takes seconds.
        Fault::Panics => resume_unwind(Box::new("the test requested a panic")),
        Fault::None | Fault::Hangs => {}
    }
    Value::Null
}

impl Outage {
    /// Returns the value of the metric, and whether it shows the outage.
    fn metric_of(&self, status: &Status) -> (Option<f64>, bool) {
        let (name, is_unusual) = self.metric;
        let node = format!("node=\"{}\"", status.node);
        let text = prometheus(std::slice::from_ref(status));
        let text = text.replace(&format!("{node},"), "").replace(&format!("{{{node}}}"), "");
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = value.map(|value| value.parse().expect("a number"));
        (value, value.is_some_and(is_unusual))
    }

    /// Sends commands to all nodes until the outage has been visible for a second. Nodes that have
    /// just started look similar, but only for a moment. Returns what is missing at the time limit.
    fn wait_visible(&self, cluster: &Cluster) -> Result<(), String> {
        let (since, mut normal_at) = (Instant::now(), Instant::now());
        loop {
            let status = cluster.status_of(self.node);
            let (health, (value, is_unusual)) =
                (status.health().to_string(), self.metric_of(&status));
            let found = format!("{}: {health:.80}, {} is {value:?}", self.name, self.metric.0);
            if !health.starts_with(self.health) || !is_unusual {
                normal_at = Instant::now();
            } else if normal_at.elapsed() > ms(1_000) {
                println!("{found} after {:?}", normal_at - since);
                return Ok(());
            }
            if since.elapsed() > TIME_LIMIT {
                return Err(found);
            }
            for node in cluster.all() {
                let _ = node.client_request(json!("a value".repeat(100)));
            }
            thread::sleep(ms(50));
        }
    }

    fn check(&self, seed: u64) -> Result<(), String> {
        let mut scene = Scene::new(seed);
        until(&format!("a normal value of {}", self.metric.0), || {
            !self.metric_of(&scene.cluster.status_of(self.node)).1
        });
        let mut result = Ok(());
        (self.run)(&mut scene, &mut |scene| result = self.wait_visible(&scene.cluster));
        scene.wait_ready();
        result
    }
}

/// Each outage changes the health and a metric in time, and all nodes are ready when it is over.
#[test]
#[ignore = "host test: root"]
fn outages_are_visible_within_ten_seconds() {
    #[cfg_attr(not(target_os = "linux"), expect(unused_mut))]
    let mut outages: Vec<&Outage> = OUTAGES.iter().collect();
    #[cfg(target_os = "linux")]
    match SmallDisk::suspendable(&TempDir::new().path().join("disk"), 1) {
        Ok(_) => outages.extend(DISK_OUTAGES),
        Err(why) => skipped(&why),
    }
    let results: Vec<(&'static Outage, Result<(), String>)> = thread::scope(|scope| {
        let run = |(seed, outage): (u64, &'static Outage)| {
            (outage, scope.spawn(move || outage.check(seed)))
        };
        let checks: Vec<_> = (1..).zip(outages).map(run).collect();
        let result = |(outage, check): (_, thread::ScopedJoinHandle<_>)| {
            (outage, check.join().expect("no panic"))
        };
        checks.into_iter().map(result).collect()
    });
    // On a busy machine, the clusters may have slowed each other down.
    let failed = results.into_iter().filter(|(_, result)| result.is_err());
    let failures: Vec<String> =
        (100..).zip(failed).filter_map(|(seed, (outage, _))| outage.check(seed).err()).collect();
    assert!(failures.is_empty(), "not visible:\n{}", failures.join("\n"));
}
