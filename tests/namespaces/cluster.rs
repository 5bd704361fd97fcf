//! A cluster of five nodes in network namespaces, with ten clients.

use std::fs;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::history::{self, History, Outcome, us};
use crate::net::{self, MTU, NODES, Network, NetworkFaults};
use crate::nodes::{LeaderReport, Node};
use crate::program::program;

/// The indexes of all nodes.
pub const ALL: Range<usize> = 0..NODES;
/// Time after the end of a fault within which all voters must serve their clients again. If other
/// programs use the processors, `on_this_machine` extends this limit and the next one.
pub const MAX_RECOVERY_TIME: Duration = Duration::from_secs(2);
/// Time after the start of a fault within which the majority must serve its clients. The longest
/// election timeout is 300 ms, and one or two elections may fail.
pub const MAX_ELECTION_TIME: Duration = Duration::from_secs(2);

/// Extends a time limit if other programs use the processors. The cluster itself does not need more
/// processors than the machine has.
fn on_this_machine(limit: Duration) -> Duration {
    let load = fs::read_to_string("/proc/loadavg").expect("the load of the machine");
    let load = load.split(' ').next().and_then(|load| load.parse::<f64>().ok()).unwrap_or(0.0);
    let processors = thread::available_parallelism().map_or(1, usize::from);
    limit.mul_f64((load / processors as f64).clamp(1.0, 10.0))
}

/// Whether a request is a write, and its name in messages.
const KINDS: [(bool, &str); 2] = [(true, "a write"), (false, "a read")];

/// The cluster. Its processes, files and namespaces are removed on drop.
pub struct Cluster {
    nodes: Vec<Option<Node>>,
    pub history: Arc<History>,
    network: Network,
    /// Lines that are printed at the end.
    log_lines: Vec<String>,
    /// Whether the bridge has a lower MTU than the nodes.
    has_low_mtu: bool,
    _lock: MutexGuard<'static, ()>,
}

/// Lets only one test use a cluster at a time, so that other tests do not affect the measured
/// times.
pub fn lock() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Cluster {
    /// Like `new`, but stores the logs on disk, in the folder of the network.
    pub fn durable(mut keys: Value) -> Option<Cluster> {
        keys["data_dir"] = json!("data");
        Cluster::new(keys)
    }

    /// Like `durable`, but the config contains host names instead of IP addresses.
    pub fn with_host_names() -> Option<Cluster> {
        let node = |number| json!({"host": net::host_name(number), "port": 5565});
        Cluster::with_nodes(json!({"data_dir": "data"}), node)
    }

    /// Starts a cluster with these config keys and waits until it serves requests. Further nodes in
    /// the keys are not started. Prints the reason and returns `None` if this machine does not
    /// allow it.
    pub fn new(keys: Value) -> Option<Cluster> {
        let node = |number| json!({"ip": net::address(number), "port": 5565});
        Cluster::with_nodes(keys, node)
    }

    fn with_nodes(keys: Value, node: impl Fn(usize) -> Value) -> Option<Cluster> {
        let lock = lock();
        let network = match Network::new() {
            Ok(network) => network,
            Err(why) => {
                crate::skipped::skipped(&why);
                return None;
            }
        };
        program(); // builds it now, so that this does not delay the election
        let mut file = json!({"data_dir": false, "secret": false, "bootstrap": "all"});
        file.as_object_mut().expect("an object").extend(keys.as_object().expect("keys").clone());
        for number in ALL {
            file["nodes"][format!("node{number}")] = node(number);
        }
        network.set_host_names(&std::array::from_fn(net::address));
        let path = network.dir().join("cluster.json");
        fs::write(path, file.to_string()).expect("a writable folder");
        let mut cluster = Cluster {
            nodes: ALL.map(|_| None).collect(),
            history: Arc::new(History::new()),
            network,
            log_lines: Vec::new(),
            has_low_mtu: false,
            _lock: lock,
        };
        for number in ALL {
            cluster.start(number);
        }
        cluster.wait_served("the first election", 0, ALL, Duration::from_secs(10));
        Some(cluster)
    }

    /// Starts a node, for the first time or again.
    pub fn start(&mut self, number: usize) {
        assert!(self.nodes[number].is_none(), "node{number} is running");
        let file = self.network.dir().join("cluster.json");
        let file = file.to_str().expect("a UTF-8 path");
        let node = Node::start(&self.network, number, file, &self.history);
        self.nodes[number] = Some(node);
    }

    /// Kills a node with SIGKILL and returns the time.
    pub fn kill(&mut self, number: usize) -> u64 {
        let node = self.nodes[number].take().expect("the node is running");
        node.signal("KILL");
        let killed_at = self.history.now();
        drop(node);
        killed_at
    }

    pub fn node(&self, number: usize) -> &Node {
        self.nodes[number].as_ref().expect("the node is running")
    }

    /// Returns the process ids of the running nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().flatten().map(Node::pid).collect()
    }

    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Calls `Network::reduce_mtu_of_bridge`. From then on, the nodes may have send errors.
    pub fn reduce_mtu_of_bridge(&mut self, mtu: usize) {
        self.network.reduce_mtu_of_bridge(mtu);
        self.has_low_mtu = true;
    }

    /// Applies network faults and returns the time at which they are in effect.
    pub fn set_faults(&self, faults: &NetworkFaults) -> u64 {
        self.network.set_faults(faults);
        self.history.now()
    }

    /// Returns the highest term that any node has reported.
    pub fn term(&self) -> u64 {
        let reports = self.nodes.iter().flatten().map(Node::leader_report);
        reports.map(|report| report.term).max().unwrap_or(0)
    }

    /// Waits until the leader of the highest term is known. Returns the leader and the four other
    /// nodes.
    pub fn roles(&self) -> (usize, [usize; 4]) {
        let leader = || {
            let own_report = |node: &Node| -> Option<LeaderReport> {
                let report = node.leader_report();
                (report.leader.as_ref() == Some(&node.name)).then_some(report)
            };
            let newest = self.term();
            ALL.into_iter().find(|&number| {
                let report = self.nodes[number].as_ref().and_then(own_report);
                report.is_some_and(|report| report.term == newest)
            })
        };
        let leader = self.until_some("a leader", Duration::from_secs(10), leader);
        let others: Vec<usize> = ALL.filter(|&node| node != leader).collect();
        (leader, others.try_into().expect("four other nodes"))
    }

    /// Waits until each of these nodes has completed a write and a read that were sent at `since`
    /// or later. Returns the time that the slowest one took. Panics if it exceeds `within`.
    pub fn wait_served(
        &self,
        what: &str,
        since: u64,
        nodes: impl IntoIterator<Item = usize>,
        within: Duration,
    ) -> Duration {
        let (within, mut longest) = (on_this_machine(within), Duration::ZERO);
        for number in nodes {
            for (write, kind) in KINDS {
                let awaited = format!("{kind} at node{number}, {what}");
                let from = us(self.history.now() - since);
                let left = within.saturating_sub(from);
                let poll = || self.history.first_success(number, write, since);
                let done = self.until_some(&awaited, left, poll);
                let took = us(done - since);
                assert!(took <= within, "{awaited} took {took:?}\n{}", self.last_output());
                longest = longest.max(took);
            }
        }
        longest
    }

    /// Like `wait_served`, but waits for any `count` nodes.
    pub fn wait_any_served(
        &self,
        what: &str,
        since: u64,
        count: usize,
        within: Duration,
    ) -> Duration {
        let done = |number| {
            let [write, read] =
                KINDS.map(|(write, _)| self.history.first_success(number, write, since));
            Some(us(write?.max(read?) - since))
        };
        let poll = || {
            let mut took: Vec<Duration> = ALL.filter_map(done).collect();
            took.sort();
            took.get(count - 1).copied()
        };
        let within = on_this_machine(within);
        self.until_some(&format!("{count} nodes that serve requests, {what}"), within, poll)
    }

    /// Writes a value of this length through a node and returns the duration.
    pub fn write_long(&self, number: usize, bytes: usize, within: Duration) -> Duration {
        let since = self.history.now();
        self.node(number).write_long(bytes);
        let poll = || {
            let requests = self.history.since(number, true, since);
            let long = requests.into_iter().find(|request| request.long > 0)?;
            match long.outcome {
                Outcome::Done { at, .. } => Some(us(at - long.called)),
                Outcome::Open => None,
                other => panic!("{bytes} bytes at node{number} ended as {other:?}"),
            }
        };
        self.until_some(&format!("{bytes} bytes at node{number}"), on_this_machine(within), poll)
    }

    /// Waits until each of these nodes has answered a write and a read that were sent at `since` or
    /// later. Returns an error if any of them succeeded.
    pub fn expect_rejection(
        &self,
        since: u64,
        nodes: impl IntoIterator<Item = usize>,
    ) -> Result<(), String> {
        for number in nodes {
            for (write, kind) in KINDS {
                let ended = || {
                    let requests = self.history.since(number, write, since);
                    requests
                        .into_iter()
                        .map(|request| request.outcome)
                        .find(|&end| end != Outcome::Open)
                };
                let awaited = format!("the end of {kind} at node{number}");
                self.until_some(&awaited, Duration::from_secs(10), ended);
                self.expect_no_success(since, [number])?;
            }
        }
        Ok(())
    }

    /// Returns an error if one of these nodes completed a request that was sent at `since` or
    /// later.
    pub fn expect_no_success(
        &self,
        since: u64,
        nodes: impl IntoIterator<Item = usize>,
    ) -> Result<(), String> {
        for number in nodes {
            for (write, kind) in KINDS {
                if self.history.first_success(number, write, since).is_some() {
                    return Err(format!(
                        "{kind} at node{number} succeeded\n{}",
                        self.last_output()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Waits until a node that restarted without its log reports that it is a voter.
    pub fn wait_voter_again(&self, what: &str, number: usize) {
        let poll = || self.node(number).is_voter_again().then_some(());
        self.until_some(&format!("the vote of node{number}, {what}"), MAX_RECOVERY_TIME, poll);
    }

    /// Sleeps until `time` has passed since `since`.
    pub fn wait(&self, since: u64, time: Duration) {
        thread::sleep(time.saturating_sub(us(self.history.now() - since)));
    }

    /// Removes all network faults and waits until all nodes serve requests again. Returns the
    /// duration.
    pub fn heal(&self, what: &str) -> Duration {
        let since = self.set_faults(&NetworkFaults::none());
        self.wait_served(
            &format!("{what}, after the end of the fault"),
            since,
            ALL,
            MAX_RECOVERY_TIME,
        )
    }

    /// Records how long the cluster took to serve requests after the start and after the end of a
    /// fault.
    pub fn measure(&mut self, what: &str, served_after: Duration, recovered_after: Duration) {
        let [served, recovered] = [served_after, recovered_after].map(|time| time.as_millis());
        let took = format!("served after {served:>4} ms, recovered after {recovered:>4} ms");
        self.log(&format!("{what:<54} {took}"));
    }

    /// Records a line to be printed at the end.
    pub fn log(&mut self, what: &str) {
        let now = us(self.history.now()).as_secs_f32();
        self.log_lines.push(format!("{now:>5.1} s  {what}"));
    }

    /// Ends the test. Verifies that every request to a running node is answered, every node exits
    /// successfully, the history is linearizable, and no datagram was longer than the network's
    /// MTU.
    pub fn finish(mut self, what: &str) {
        self.nodes.iter().flatten().for_each(Node::stop_clients);
        // Wait before stopping any node, because the last requests may need all of them.
        let poll = || self.nodes.iter().flatten().all(Node::clients_stopped).then_some(());
        self.until_some("the last answers", MAX_RECOVERY_TIME, poll);
        ALL.for_each(|number| self.check_datagram_lengths(number));
        for node in self.nodes.iter_mut() {
            node.take().into_iter().for_each(Node::end);
        }
        let requests = self.history.all();
        let seconds = us(self.history.now()).as_secs_f32();
        let ended = |outcome| requests.iter().filter(|request| request.outcome == outcome).count();
        let (count, refused, unknown) = (
            requests.len(),
            ended(Outcome::Refused),
            ended(Outcome::Unknown) + ended(Outcome::Open),
        );
        println!("{what}: {count} requests in {seconds:.1} s, {refused} rejected,");
        println!("  {unknown} with an unknown outcome");
        println!("  {}", self.log_lines.join("\n  "));
        let began = Instant::now();
        if let Err(report) = history::check(&requests) {
            panic!("{report}");
        }
        println!("  the history is linearizable (checked in {:?})", began.elapsed());
    }

    /// Verifies that the operating system neither fragmented nor dropped a datagram because of its
    /// length.
    fn check_datagram_lengths(&self, number: usize) {
        let counts = self.network.counts(number);
        for name in ["Ip FragCreates", "Ip FragFails", "Ip ReasmReqds"] {
            assert_eq!(counts[name], 0, "{name} of node{number}, at an MTU of {MTU}");
        }
        // If the bridge does not accept a probe, this counts as an error of its sender.
        let errors = counts["Udp SndbufErrors"];
        assert!(errors == 0 || self.has_low_mtu, "{errors} send errors of node{number}");
        assert!(counts["Udp OutDatagrams"] > 0, "node{number} sent no datagrams");
    }

    /// Returns the number of packets that a node has sent.
    pub fn sent(&self, number: usize) -> u64 {
        self.network.sent_packets(number)
    }

    /// Polls until `poll` returns a value. Panics with `what` after the time `within`.
    pub fn until_some<T>(
        &self,
        what: &str,
        within: Duration,
        mut poll: impl FnMut() -> Option<T>,
    ) -> T {
        let deadline = self.history.now() + within.as_micros() as u64;
        loop {
            let is_late = self.history.now() > deadline;
            if let Some(found) = poll() {
                return found;
            }
            assert!(
                !is_late,
                "timed out after {within:?} waiting for {what}\n{}",
                self.last_output()
            );
            thread::sleep(Duration::from_millis(2));
        }
    }

    /// Returns the last output of all nodes.
    pub fn last_output(&self) -> String {
        let now = self.history.now() / 1000;
        let outputs: String = self.nodes.iter().flatten().map(Node::last_output).collect();
        format!("time: {now} ms\n{outputs}")
    }
}
