//! Helpers for tests over real sockets: unique addresses, polling with a deadline, requests, and
//! clusters in this process. The submodules contain a relay and a proxy that simulate network
//! faults, clients that generate load, clusters of processes, and smaller helpers.

// Each test file uses only a part of this module.
#![allow(dead_code)]

pub mod captured_log;
pub mod child;
pub mod forge;
pub mod load;
pub mod machine;
#[cfg(target_os = "linux")]
pub mod processes;
pub mod program;
pub mod proxy;
pub mod relay;
pub mod release;
pub mod rng;
pub mod secret_variants;
mod set_on_drop;
pub mod single;
pub mod skipped;
#[cfg(target_os = "linux")]
pub mod small_disk;
pub mod stored_files;
pub mod temp_dir;
#[path = "../../src/tests/size.rs"]
pub mod test_size;

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::{Duration, Instant};

use kontiki::{
    Config, Error, Metric, MetricValue, NodeAddress, Pending, RaftNode, Reply, Request,
    RequestError, Role, Status,
};
use serde_json::{Value, json};

use self::machine::Tally;
use self::relay::Relay;
use self::temp_dir::TempDir;

pub use self::set_on_drop::SetOnDrop;

/// Longest time to wait for anything. Much longer than needed, so that tests also pass on a machine
/// under load.
pub const TIMEOUT: Duration = Duration::from_secs(40);

/// The name of the file with the initial state.
pub const FIRST_SNAPSHOT: &str = "snapshot-1-0";

/// Returns a loopback address that no other test uses. On Linux, each process has its own IP
/// address. Each call in a process returns another port. The ports are below the range that systems
/// assign automatically.
pub fn address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let port_offset = NEXT.fetch_add(1, Ordering::Relaxed);
    let pid = std::process::id();
    if cfg!(target_os = "linux") {
        let [_, a, b, c] = pid.to_be_bytes();
        let ip = Ipv4Addr::new(127, 64 | (a & 0x3f), b, c);
        return SocketAddr::from((ip, 10_000 + port_offset));
    }
    // Other systems have only 127.0.0.1. There, each process has a range of 200 ports.
    let first = 10_000 + (pid % 100) as u16 * 200;
    SocketAddr::from((Ipv4Addr::LOCALHOST, first + port_offset))
}

/// Returns an address of this machine that is not a loopback address, if it has one. Nodes with
/// such addresses limit their datagrams to the size that a network carries.
pub fn outer_address() -> Option<SocketAddr> {
    let probe = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    // Nothing is sent. The system only selects the source address.
    probe.connect((Ipv4Addr::new(198, 51, 100, 1), 9)).ok()?;
    let ip = probe.local_addr().ok()?.ip();
    (!ip.is_loopback() && !ip.is_unspecified()).then(|| SocketAddr::new(ip, port()))
}

/// Returns a port that no other test uses, at any IP address.
pub fn port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = 12_000 + (std::process::id() % 200) as u16 * 100;
    first + NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Like `Config::new`, but the nodes keep their logs in memory. With the default, all tests would
/// share the directory `data`.
pub fn memory_config<N: Into<String>, A: Into<NodeAddress>>(
    nodes: impl IntoIterator<Item = (N, A)>,
) -> Result<Config, Error> {
    Config::new(nodes)?.with(json!({"data_dir": false}))
}

/// Returns the resident memory of this process in MiB, or `None` if the system does not report it.
pub fn resident_mib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? / 1024)
}

/// Polls until `poll` returns a value. Panics with `what` after `TIMEOUT`.
#[track_caller]
pub fn until_some<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out after {TIMEOUT:?} waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Polls until `condition` returns true. Panics with `what` after `TIMEOUT`.
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    until_some(what, || condition().then_some(()));
}

/// Polls a future once, and returns whether it is still pending.
pub fn is_pending(future: &mut (impl Future + Unpin)) -> bool {
    let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
    std::pin::Pin::new(future).poll(context).is_pending()
}

/// Runs `body`. In the meantime, another thread calls `background` repeatedly.
pub fn while_repeating<T>(mut background: impl FnMut() + Send, body: impl FnOnce() -> T) -> T {
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _end = SetOnDrop(&over);
        scope.spawn(|| {
            while !over.load(Ordering::SeqCst) {
                background();
            }
        });
        body()
    })
}

/// Waits for the reply to a request. Panics with `what` after `TIMEOUT`.
#[track_caller]
pub fn wait_reply(what: &str, pending: &mut Pending) -> Result<Reply, RequestError> {
    match pending.wait_timeout(TIMEOUT) {
        Ok(Some(reply)) => Ok(reply),
        Ok(None) => panic!("timed out after {TIMEOUT:?} waiting for the reply to {what}"),
        Err(error) => Err(error),
    }
}

/// Sends a request and returns the reply. Panics if the request fails.
#[track_caller]
pub fn ask(node: &RaftNode, request: impl Into<Request>) -> Reply {
    let request = request.into();
    let what = format!("{request:?}");
    let mut pending = match node.client_request(request) {
        Ok(pending) => pending,
        Err(error) => panic!("{what} was rejected: {error}"),
    };
    match wait_reply(&what, &mut pending) {
        Ok(reply) => reply,
        Err(error) => panic!("{what} failed: {error}"),
    }
}

/// Sends a request that must fail, and returns the error.
#[track_caller]
pub fn request_error(node: &RaftNode, request: impl Into<Request>) -> RequestError {
    let request = request.into();
    let what = format!("{request:?}");
    match node.client_request(request) {
        Err(error) => error,
        Ok(mut pending) => match wait_reply(&what, &mut pending) {
            Err(error) => error,
            Ok(reply) => panic!("{what} succeeded with {reply:?}"),
        },
    }
}

/// Sends a request that must be rejected, and returns the reason.
#[track_caller]
pub fn rejection_reason(node: &RaftNode, request: impl Into<Request>) -> String {
    match request_error(node, request) {
        RequestError::Refused { reason, .. } | RequestError::Unavailable { reason, .. } => reason,
        error => panic!("{error}"),
    }
}

/// Returns the state of a node's state machine, by a linearizable read.
#[track_caller]
pub fn state(node: &RaftNode) -> Value {
    ask(node, Request::query(&())).value
}

/// Builds a [`Cluster`].
pub struct ClusterBuilder {
    prefix: String,
    voters: usize,
    learners: usize,
    keys: Value,
    durable: bool,
    relay_seed: Option<u64>,
    addresses: Option<Vec<SocketAddr>>,
    configure: Box<dyn Fn(Config) -> Config>,
}

impl ClusterBuilder {
    /// A cluster of this many voters.
    pub fn voters(voters: usize) -> ClusterBuilder {
        ClusterBuilder {
            prefix: "node".to_string(),
            voters,
            learners: 0,
            keys: json!({}),
            durable: false,
            relay_seed: None,
            addresses: None,
            configure: Box::new(|config| config),
        }
    }

    /// Adds learners. Their names follow those of the voters.
    pub fn learners(mut self, learners: usize) -> ClusterBuilder {
        self.learners = learners;
        self
    }

    /// Sets the prefix of the node names. The default is `node`.
    pub fn named(mut self, prefix: &str) -> ClusterBuilder {
        self.prefix = prefix.to_string();
        self
    }

    /// Sets these keys of the config, in addition to `nodes`.
    pub fn keys(mut self, keys: Value) -> ClusterBuilder {
        self.keys = keys;
        self
    }

    /// Sets a long election timeout, so that a busy host causes no election. Call it after `keys`.
    pub fn without_elections(mut self) -> ClusterBuilder {
        self.keys["election_timeout_ms"] = json!([15_000, 30_000]);
        self
    }

    /// Stores the logs on disk, in a folder that is removed with the cluster.
    pub fn durable(self) -> ClusterBuilder {
        self.durable_if(true)
    }

    /// Stores the logs on disk or in memory.
    pub fn durable_if(mut self, durable: bool) -> ClusterBuilder {
        self.durable = durable;
        self
    }

    /// Puts a relay between the nodes. `seed` determines its random faults.
    pub fn relay(mut self, seed: u64) -> ClusterBuilder {
        self.relay_seed = Some(seed);
        self
    }

    /// Uses these addresses instead of loopback addresses.
    pub fn addresses(mut self, addresses: Vec<SocketAddr>) -> ClusterBuilder {
        self.addresses = Some(addresses);
        self
    }

    /// Sets a function that changes the config, for options that a JSON file cannot contain. It
    /// replaces the previous function, including that of `tally`.
    pub fn configure(mut self, configure: impl Fn(Config) -> Config + 'static) -> ClusterBuilder {
        self.configure = Box::new(configure);
        self
    }

    /// Uses a [`Tally`] as the state machine of each node.
    pub fn tally(self) -> ClusterBuilder {
        self.configure(|config| config.state_machine(|_| Tally::default()))
    }

    /// Creates the nodes without starting them.
    pub fn build(mut self) -> Cluster {
        let count = self.voters + self.learners;
        let names: Vec<String> = (0..count).map(|n| format!("{}{n}", self.prefix)).collect();
        let loopback = || (0..count).map(|_| address()).collect();
        let addresses = self.addresses.take().unwrap_or_else(loopback);
        let relay = self.relay_seed.map(|seed| Relay::new(addresses.clone(), seed));
        let folder = self.durable.then(TempDir::new);
        if let Some(folder) = &folder {
            self.keys["data_dir"] = json!(folder.path());
        }
        // With a relay, the config contains the relay's addresses.
        let node = |node_index: usize| {
            let address =
                relay.as_ref().map_or(addresses[node_index], |relay| relay.address_of(node_index));
            let role = if node_index < self.voters { "voter" } else { "learner" };
            json!({"ip": address.ip().to_string(), "port": address.port(), "role": role})
        };
        let nodes: BTreeMap<&String, Value> =
            (0..count).map(|node_index| (&names[node_index], node(node_index))).collect();
        let mut keys = json!({"nodes": nodes, "data_dir": false});
        if addresses.iter().any(|address| !address.ip().is_loopback()) {
            keys["secret"] = json!(false);
            keys["bootstrap"] = json!("all");
        }
        let config = Config::try_from(keys).expect("valid nodes");
        let mut config = (self.configure)(config.with(self.keys.clone()).expect("valid keys"));
        for (name, address) in names.iter().zip(&addresses).filter(|_| relay.is_some()) {
            config = config.listen_at(name, *address);
        }
        let configs = vec![config; count];
        let nodes = Vec::new();
        let mut cluster = Cluster { relay, names, addresses, configs, nodes, folder };
        for node_index in 0..count {
            let node = cluster.new_node(node_index);
            cluster.nodes.push(Some(node));
        }
        cluster
    }

    /// Creates and starts the nodes.
    pub fn start(self) -> Cluster {
        let cluster = self.build();
        for node in cluster.all() {
            node.start().expect("the node starts");
        }
        cluster
    }
}

/// Several nodes in this process.
pub struct Cluster {
    /// The relay between the nodes, if there is one.
    pub relay: Option<Relay>,
    /// Names of the nodes, in order.
    pub names: Vec<String>,
    /// Addresses that the nodes bind.
    pub addresses: Vec<SocketAddr>,
    /// Config of each node.
    pub configs: Vec<Config>,
    nodes: Vec<Option<RaftNode>>,
    /// Data of durable nodes. Declared after `nodes`, so that it is removed after they are dropped.
    folder: Option<TempDir>,
}

impl Cluster {
    /// Returns the data folder of a durable node.
    #[track_caller]
    pub fn folder(&self, node_index: usize) -> PathBuf {
        let folder = self.folder.as_ref().expect("the cluster is durable");
        folder.path().join(&self.names[node_index])
    }

    /// Creates a node without starting it.
    pub fn try_new(&self, node_index: usize) -> Result<RaftNode, Error> {
        RaftNode::new(&self.configs[node_index], &self.names[node_index])
    }

    fn new_node(&self, node_index: usize) -> RaftNode {
        let created = self.try_new(node_index);
        created.unwrap_or_else(|error| panic!("cannot create {}: {error}", self.names[node_index]))
    }

    /// Starts an additional node and returns its index. Its config contains all nodes, but the
    /// configs of the other nodes do not contain the new one. The cluster must not have a relay.
    pub fn new_member(&mut self) -> usize {
        assert!(self.relay.is_none(), "a relay cannot add nodes");
        let (node_index, first) = (self.count(), &self.names[0]);
        let name = format!("{}{node_index}", first.trim_end_matches(char::is_numeric));
        self.names.push(name);
        self.addresses.push(address());
        let node =
            |address: &SocketAddr| json!({"ip": address.ip().to_string(), "port": address.port()});
        let nodes: BTreeMap<&String, Value> =
            self.names.iter().zip(self.addresses.iter().map(node)).collect();
        let config = self.configs[0].clone().with(json!({ "nodes": nodes }));
        self.configs.push(config.expect("valid nodes"));
        self.nodes.push(None);
        self.restart(node_index);
        node_index
    }

    /// Returns the address that the other nodes use for this node.
    pub fn address_of(&self, node_index: usize) -> SocketAddr {
        self.relay.as_ref().map_or(self.addresses[node_index], |relay| relay.address_of(node_index))
    }

    /// Returns the request that adds this node as a voter.
    pub fn add_request(&self, node_index: usize) -> Request {
        Request::add_member(&self.names[node_index], self.address_of(node_index))
    }

    /// Adds a voter to the cluster through the node `through`, and returns its index.
    #[track_caller]
    pub fn add_voter(&mut self, through: usize) -> usize {
        let node_index = self.new_member();
        ask(self.node(through), self.add_request(node_index));
        node_index
    }

    /// Returns whether the node exists, which means that it was not dropped.
    pub fn has_node(&self, node_index: usize) -> bool {
        self.nodes[node_index].is_some()
    }

    /// Returns the number of nodes, including dropped ones.
    pub fn count(&self) -> usize {
        self.names.len()
    }

    /// Returns a node. Panics if it was dropped.
    #[track_caller]
    pub fn node(&self, node_index: usize) -> &RaftNode {
        self.nodes[node_index].as_ref().expect("the node was not dropped")
    }

    /// Returns all nodes that were not dropped.
    pub fn all(&self) -> impl Iterator<Item = &RaftNode> {
        self.nodes.iter().flatten()
    }

    /// Returns the relay. Panics if there is none.
    #[track_caller]
    pub fn relay(&self) -> &Relay {
        self.relay.as_ref().expect("the cluster has a relay")
    }

    /// Drops a node. Its memory is lost, but the folder of a durable node remains.
    pub fn drop_node(&mut self, node_index: usize) {
        self.nodes[node_index] = None;
    }

    /// Drops a node without a transfer of its leadership, and without a last snapshot.
    pub fn kill(&mut self, node_index: usize) {
        self.configs[node_index].faults().crash(&self.names[node_index]).expect("a known node");
        self.drop_node(node_index);
    }

    /// Kills these nodes at the same moment, because the relay cuts them off first. Afterwards, it
    /// restores all links.
    pub fn crash(&mut self, node_indexes: &[usize]) {
        node_indexes.iter().for_each(|&node_index| self.relay().cut_off(&[node_index]));
        node_indexes.iter().for_each(|&node_index| self.kill(node_index));
        self.relay().heal();
    }

    /// Creates and starts a new node under the name of a dropped one.
    pub fn restart(&mut self, node_index: usize) {
        let node = self.new_node(node_index);
        node.start().expect("the node starts");
        self.nodes[node_index] = Some(node);
    }

    /// Restarts a node without a log whose config names no other voter. It hears no other node until it
    /// leads a second cluster.
    pub fn restart_as_second_cluster(&mut self, node_index: usize) {
        let faults = self.configs[node_index].faults().clone();
        faults.isolate(&self.names[node_index]).expect("a known node");
        self.restart(node_index);
        self.wait_leader_among([node_index]);
        faults.heal();
    }

    /// Returns the status of a node.
    #[track_caller]
    pub fn status_of(&self, node_index: usize) -> Status {
        self.node(node_index).check_committed_entry()
    }

    /// Returns the metric `kontiki_datagrams_total` of a node for this event.
    pub fn datagram_count(&self, node_index: usize, event: &str) -> u64 {
        let is_counted = |metric: &Metric| {
            metric.name == "kontiki_datagrams_total" && metric.labels[0].1 == event
        };
        match self.status_of(node_index).metrics().into_iter().find(is_counted) {
            Some(Metric { value: MetricValue::Counter(count), .. }) => count,
            other => panic!("no counter: {other:?}"),
        }
    }

    /// Returns the index of the leader among these nodes. If several of them report this role,
    /// returns the one with the highest term.
    pub fn leader_among(&self, node_indexes: impl IntoIterator<Item = usize>) -> Option<usize> {
        node_indexes
            .into_iter()
            .filter(|&node_index| self.nodes[node_index].is_some())
            .map(|node_index| (node_index, self.status_of(node_index)))
            .filter(|(_, status)| status.role == Role::Leader)
            .max_by_key(|(_, status)| status.term)
            .map(|(node_index, _)| node_index)
    }

    /// Waits until one of these nodes is the leader, and returns its index.
    #[track_caller]
    pub fn wait_leader_among(
        &self,
        node_indexes: impl IntoIterator<Item = usize> + Clone,
    ) -> usize {
        until_some("a leader", || self.leader_among(node_indexes.clone()))
    }

    /// Waits until one of the nodes is the leader, and returns its index.
    #[track_caller]
    pub fn wait_leader(&self) -> usize {
        self.wait_leader_among(0..self.count())
    }

    /// Waits until each of these nodes reports an entry at or after `index`.
    #[track_caller]
    pub fn wait_entry(&self, node_indexes: impl IntoIterator<Item = usize>, index: u64) {
        for node_index in node_indexes {
            until(&format!("entry {index} on {}", self.names[node_index]), || {
                self.status_of(node_index).entry.is_some_and(|entry| entry.index >= index)
            });
        }
    }

    /// Waits until a node reports that it is a voter. From then on, the node counts towards the
    /// majority.
    #[track_caller]
    pub fn wait_voter(&self, node_index: usize) {
        until(&format!("{} as a voter", self.names[node_index]), || {
            self.status_of(node_index).is_voter()
        });
    }

    /// Commits a value through one node, and waits until all running nodes have applied it. Returns
    /// the index of the entry.
    #[track_caller]
    pub fn commit_everywhere(&self, through: usize, value: Value) -> u64 {
        // This must succeed, also if the test has set a short timeout for other requests.
        let request = Request::from(value).within(TIMEOUT - ms(1_000));
        let index = ask(self.node(through), request).index;
        let started = |&node_index: &usize| {
            self.nodes[node_index]
                .as_ref()
                .is_some_and(|node| node.check_committed_entry().role != Role::Stopped)
        };
        self.wait_entry((0..self.count()).filter(started), index);
        index
    }

    /// Commits these values through one node, with at most `outstanding` pending requests.
    pub fn commit_all(
        &self,
        through: usize,
        outstanding: usize,
        values: impl Iterator<Item = Value>,
    ) {
        let wait = |mut pending| wait_reply("a value", &mut pending).expect("committed");
        let mut open: VecDeque<Pending> = VecDeque::new();
        for value in values {
            if open.len() == outstanding {
                open.pop_front().map(wait);
            }
            open.push_back(self.node(through).client_request(value).expect("accepted"));
        }
        open.into_iter().for_each(|pending| drop(wait(pending)));
    }

    /// Returns the names of the voters, as reported by the node `at`.
    pub fn voters(&self, at: usize) -> Vec<String> {
        let members = self.status_of(at).members.into_iter();
        members.filter(|member| member.is_voter()).map(|member| member.name).collect()
    }

    /// Counts how often the member list of the node `at` contains the node `node_index`, as a voter
    /// and as a learner.
    pub fn count_member(&self, at: usize, node_index: usize) -> (usize, usize) {
        let members = self.status_of(at).members;
        let found = members.iter().filter(|member| member.name == self.names[node_index]);
        let voters = found.clone().filter(|member| member.is_voter()).count();
        (voters, found.count() - voters)
    }
}

/// Shorthand for `Duration::from_millis`.
pub fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Returns the name and the CPU time of each thread of this process whose name starts with
/// `prefix`. The system truncates names to 15 bytes. Returns nothing if the system does not provide
/// these numbers.
pub fn threads(prefix: &str) -> Vec<(String, Duration)> {
    let mut found = Vec::new();
    for task in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        // The thread may end in the meantime.
        let Ok(name) = std::fs::read_to_string(task.path().join("comm")) else { continue };
        let Ok(stat) = std::fs::read_to_string(task.path().join("schedstat")) else { continue };
        let name = name.trim_end_matches('\n');
        let used = stat.split_whitespace().next().and_then(|used| used.parse().ok());
        if name.starts_with(prefix) {
            found.push((name.to_string(), Duration::from_nanos(used.unwrap_or(0))));
        }
    }
    found
}
