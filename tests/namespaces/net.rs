//! Five network namespaces on one bridge, with faults between them.
//!
//! ```text
//!   node0        node1        node2        node3        node4      one namespace each,
//!   eth0         eth0         eth0         eth0         eth0       with its own rules
//!     └────────────┴────────────┼────────────┴────────────┘
//!                            bridge                                a sixth namespace
//! ```
//!
//! No interface or rule is ever created in the namespace of the host. Only the names of the
//! namespaces are visible there. They contain the id of the process that created them, so that
//! concurrent test runs do not interfere, and leftovers of dead processes can be recognized.
//!
//! A shell process, called the cleaner, waits for the end of its input and then removes everything.
//! This happens when the network is dropped, and also when the test process is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::{env, fs, process};

use crate::rng::TestRng;

/// Number of nodes.
pub const NODES: usize = 5;
/// MTU of the network in bytes.
pub const MTU: usize = 1500;

/// `ip netns exec` replaces files in `/etc` by those in the subfolder of this folder that has the
/// name of the namespace.
const NAMESPACE_FILES: &str = "/etc/netns";

/// Prefix of all names. The prefix is followed by the process id, the start time of the process and
/// a number.
const PREFIX: &str = "kontiki-net-";

/// The network. It is removed on drop, also after a panic.
pub struct Network {
    name: String,
    cleaner: Child,
}

impl Network {
    /// Creates a network without faults. Returns the reason if this machine does not allow it.
    pub fn new() -> Result<Network, String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        check_permission()?;
        remove_orphans();
        let (pid, number) = (process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let start = started_at(pid).expect("this process exists");
        let name = format!("{PREFIX}{pid}-{start}-{number}");
        // Ctrl-C sends a signal to all processes of the terminal. The cleaner must survive it.
        let wait = format!("trap '' HUP INT TERM; cat; {}", removal_script(&name));
        let mut cleaner = shell(&wait);
        cleaner.stdin(Stdio::piped());
        let cleaner = cleaner.spawn().expect("sh is installed");
        let network = Network { name, cleaner };
        fs::create_dir(network.dir()).expect("a new folder");
        // Many containers deny this, even to root.
        try_run("ip", &["netns", "add", &network.bridge()])?;
        network.build();
        Ok(network)
    }

    fn build(&self) {
        let bridge = self.bridge();
        let mtu = &MTU.to_string();
        ip(&["-n", &bridge, "link", "add", "bridge", "mtu", mtu, "type", "bridge"]);
        ip(&["-n", &bridge, "link", "set", "bridge", "up"]);
        for number in 0..NODES {
            let (node, port) = (&self.namespace(number), &format!("to-node{number}"));
            ip(&["netns", "add", node]);
            let both = ["link", "add", port, "mtu", mtu, "type", "veth"];
            let other = ["peer", "name", "eth0", "mtu", mtu, "netns", node];
            ip(&[&["-n", &bridge], &both[..], &other[..]].concat());
            ip(&["-n", &bridge, "link", "set", port, "master", "bridge", "up"]);
            ip(&["-n", node, "address", "add", &format!("{}/24", address(number)), "dev", "eth0"]);
            // Send each datagram as a separate packet. By default, datagrams that are sent together
            // stay one packet until they arrive.
            ip(&["-n", node, "link", "set", "eth0", "gso_max_segs", "1", "up"]);
        }
        self.set_faults(&NetworkFaults::none());
    }

    fn bridge(&self) -> String {
        format!("{}-bridge", self.name)
    }

    /// Returns the namespace of a node.
    pub fn namespace(&self, number: usize) -> String {
        format!("{}-node{number}", self.name)
    }

    /// Returns the prefix of everything that belongs to this network.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the folder for files of this network.
    pub fn dir(&self) -> PathBuf {
        env::temp_dir().join(&self.name)
    }

    /// Replaces the network faults. They are in effect when this function returns.
    pub fn set_faults(&self, faults: &NetworkFaults) {
        let set = |number| {
            let mut restore = Command::new("ip")
                .args(["netns", "exec", &self.namespace(number), "iptables-restore", "--wait"])
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .expect("ip is installed");
            let mut stdin = restore.stdin.take().expect("a pipe");
            stdin
                .write_all(faults.rules(number).as_bytes())
                .expect("iptables-restore reads the rules");
            restore
        };
        // Configure all nodes at the same time, so that the fault starts at one moment.
        let set: Vec<_> = (0..NODES).map(set).collect();
        for restore in set {
            let done = restore.wait_with_output().expect("the exit status");
            assert!(done.status.success(), "iptables-restore: {}", failure(&done));
        }
    }

    /// Reduces the MTU of the bridge, but not that of the nodes, and enables segmentation offload.
    /// The bridge then drops longer datagrams, unless they are sent together with others.
    pub fn reduce_mtu_of_bridge(&self, mtu: usize) {
        for number in 0..NODES {
            let port = &format!("to-node{number}");
            ip(&["-n", &self.bridge(), "link", "set", port, "mtu", &mtu.to_string()]);
        }
        self.enable_offload();
    }

    /// Lets datagrams that are sent together stay one packet until they arrive.
    pub fn enable_offload(&self) {
        for number in 0..NODES {
            ip(&["-n", &self.namespace(number), "link", "set", "eth0", "gso_max_segs", "64"]);
        }
    }

    /// Gives a node another IP address. `set_host_names` publishes it.
    pub fn move_node(&self, number: usize, address: &str) {
        let node = &self.namespace(number);
        ip(&["-n", node, "address", "flush", "dev", "eth0"]);
        ip(&["-n", node, "address", "add", &format!("{address}/24"), "dev", "eth0"]);
    }

    /// Adds or deletes a second IP address of a node. `action` is `add` or `delete`.
    pub fn change_address(&self, number: usize, action: &str, address: &str) {
        let (node, address) = (&self.namespace(number), &format!("{address}/24"));
        ip(&["-n", node, "address", action, address, "dev", "eth0"]);
    }

    /// Lets all nodes forget the hardware addresses of other hosts, as they do after a minute
    /// without an answer. Linux then holds each datagram to a missing host for up to three seconds.
    pub fn flush_neighbors(&self) {
        for number in 0..NODES {
            ip(&["-n", &self.namespace(number), "neighbor", "flush", "all"]);
        }
    }

    /// Publishes the addresses of all nodes under their host names. This replaces the file
    /// `/etc/hosts` in all namespaces, also for running processes.
    pub fn set_host_names(&self, addresses: &[String; NODES]) {
        let line = |(number, address)| format!("{address} {}\n", host_name(number));
        let hosts: String = addresses.iter().enumerate().map(line).collect();
        for number in 0..NODES {
            let folder = Path::new(NAMESPACE_FILES).join(self.namespace(number));
            fs::create_dir_all(&folder).expect("a folder for the files of the namespace");
            fs::write(folder.join("hosts"), &hosts).expect("a writable file");
        }
    }

    /// Returns the number of packets that a node has sent.
    pub fn sent_packets(&self, number: usize) -> u64 {
        let file = "/sys/class/net/eth0/statistics/tx_packets";
        let shown = run("ip", &["netns", "exec", &self.namespace(number), "cat", file]);
        String::from_utf8_lossy(&shown.stdout).trim().parse().expect("a number")
    }

    /// Returns the network counters of a node's namespace, such as `Ip FragCreates`.
    pub fn counts(&self, number: usize) -> BTreeMap<String, u64> {
        let namespace = self.namespace(number);
        let shown = run("ip", &["netns", "exec", &namespace, "cat", "/proc/net/snmp"]);
        let text = String::from_utf8(shown.stdout).expect("UTF-8");
        let lines: Vec<&str> = text.lines().collect();
        let mut counts = BTreeMap::new();
        // A line with the names is followed by a line with the values.
        for pair in lines.chunks_exact(2) {
            let (Some((part, names)), Some((_, numbers))) =
                (pair[0].split_once(':'), pair[1].split_once(':'))
            else {
                continue;
            };
            for (name, number) in names.split_whitespace().zip(numbers.split_whitespace()) {
                counts.insert(format!("{part} {name}"), number.parse().unwrap_or(0));
            }
        }
        counts
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        drop(self.cleaner.stdin.take());
        let _ = self.cleaner.wait();
    }
}

/// Network faults: closed links, packet loss and the maximum packet length.
#[derive(Clone)]
pub struct NetworkFaults {
    /// Whether a receiver (first index) gets the datagrams of a sender (second index).
    receives: [[bool; NODES]; NODES],
    lost_percent: u32,
    /// Longer packets are dropped without an ICMP message.
    longest_packet: Option<usize>,
}

impl NetworkFaults {
    /// No faults.
    pub fn none() -> NetworkFaults {
        NetworkFaults { receives: [[true; NODES]; NODES], lost_percent: 0, longest_packet: None }
    }

    /// Drops this percentage of the datagrams.
    pub fn loss(percent: u32) -> NetworkFaults {
        NetworkFaults { lost_percent: percent, ..NetworkFaults::none() }
    }

    /// Drops packets above this length, although the interfaces accept them.
    pub fn max_packet_len(longest_packet: usize) -> NetworkFaults {
        NetworkFaults { longest_packet: Some(longest_packet), ..NetworkFaults::none() }
    }

    /// Keeps only the links between these pairs.
    pub fn only_links(links: &[(usize, usize)]) -> NetworkFaults {
        let mut receives = [[false; NODES]; NODES];
        for &(one, other) in links {
            (receives[one][other], receives[other][one]) = (true, true);
        }
        NetworkFaults { receives, ..NetworkFaults::none() }
    }

    /// Random faults: closes links in random directions and drops datagrams.
    pub fn random(rng: &mut TestRng) -> NetworkFaults {
        let closed = [20, 50, 80][rng.below(3)];
        let receives = [(); NODES].map(|()| [(); NODES].map(|()| !rng.happens(closed)));
        NetworkFaults { receives, ..NetworkFaults::loss([0, 10, 30][rng.below(3)]) }
    }

    /// Drops all datagrams from other nodes to this group. The opposite direction is not affected.
    pub fn block_receiving(mut self, group: &[usize]) -> NetworkFaults {
        for receiver in 0..NODES {
            for sender in 0..NODES {
                if group.contains(&receiver) && !group.contains(&sender) {
                    self.receives[receiver][sender] = false;
                }
            }
        }
        self
    }

    /// Drops all datagrams from this group to other nodes. The opposite direction is not affected.
    pub fn block_sending(self, group: &[usize]) -> NetworkFaults {
        let others: Vec<usize> = (0..NODES).filter(|node| !group.contains(node)).collect();
        self.block_receiving(&others)
    }

    /// Drops all datagrams from `sender` to `receiver`.
    pub fn block(mut self, sender: usize, receiver: usize) -> NetworkFaults {
        self.receives[receiver][sender] = false;
        self
    }

    /// Returns the complete rules of a node, which replace the earlier ones. They drop incoming
    /// packets, because dropping an outgoing packet would return an error to its sender.
    fn rules(&self, node: usize) -> String {
        let mut rules = String::from("*filter\n:INPUT ACCEPT [0:0]\n");
        for sender in (0..NODES).filter(|&sender| sender != node) {
            if !self.receives[node][sender] {
                rules += &format!("-A INPUT -s {} -j DROP\n", address(sender));
            }
        }
        if self.lost_percent > 0 {
            let lost = f64::from(self.lost_percent) / 100.0;
            let how = "-m statistic --mode random --probability";
            rules += &format!("-A INPUT {how} {lost} -j DROP\n");
        }
        if let Some(longest_packet) = self.longest_packet {
            let dropped = longest_packet + 1;
            rules += &format!("-A INPUT -i eth0 -m length --length {dropped}:65535 -j DROP\n");
        }
        rules + "COMMIT\n"
    }
}

/// Returns the address of a node. All networks use the same addresses, because they are isolated.
pub fn address(number: usize) -> String {
    format!("10.7.0.{}", number + 1)
}

/// Returns the host name of a node.
pub fn host_name(number: usize) -> String {
    format!("node{number}.kontiki.example")
}

/// Returns the names of the namespaces and folders of a network that still exist.
pub fn leftovers(network: &str) -> Vec<String> {
    namespaces().into_iter().chain(dirs()).filter(|name| name.starts_with(network)).collect()
}

/// Returns an error if this process cannot create network namespaces.
fn check_permission() -> Result<(), String> {
    // The owner of this folder is the effective user of the process.
    let user =
        fs::metadata("/proc/self").map_err(|error| format!("cannot read /proc: {error}"))?.uid();
    if user != 0 {
        return Err(format!("network namespaces require root, but the user id is {user}"));
    }
    try_run("ip", &["-Version"])?;
    try_run("iptables-restore", &["--version"])
}

/// Removes the networks of dead test processes whose cleaners have died as well.
fn remove_orphans() {
    let networks = namespaces().into_iter().chain(dirs()).filter(|name| is_orphan(name));
    let network = |name: String| name.split('-').take(5).collect::<Vec<_>>().join("-");
    for name in networks.map(network).collect::<BTreeSet<String>>() {
        let _ = shell(&removal_script(&name)).status();
    }
}

/// Returns a shell script that removes a network and kills its processes. Suspended nodes must be
/// killed, because they do not notice the end of their input.
fn removal_script(name: &str) -> String {
    let dir = env::temp_dir().join(name);
    format!(
        "for namespace in $(ip netns list | grep -o '^{name}-[a-z0-9]*'); do \
             kill -s KILL $(ip netns pids $namespace); \
             ip netns del $namespace; \
         done; \
         rm -rf '{}' {NAMESPACE_FILES}/{name}-*",
        dir.display()
    )
}

fn shell(script: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    shell
}

/// Returns whether the process that created this name no longer exists.
fn is_orphan(name: &str) -> bool {
    let mut parts = name.strip_prefix(PREFIX).unwrap_or_default().split('-');
    let pid = parts.next().and_then(|pid| pid.parse().ok());
    let start = parts.next().and_then(|start| start.parse().ok());
    pid.zip(start).is_some_and(|(pid, start)| started_at(pid) != Some(start))
}

/// Returns when a process started, in clock ticks since the system started, or `None` if it does
/// not exist. Process ids are reused, but the id and the start time identify a process.
fn started_at(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the program's name in parentheses. It may contain any characters.
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(19)?.parse().ok()
}

/// Returns the namespaces that any run of these tests has created.
fn namespaces() -> Vec<String> {
    let listed = run("ip", &["netns", "list"]);
    let text = String::from_utf8_lossy(&listed.stdout).into_owned();
    let names = text.lines().filter_map(|line| line.split_whitespace().next());
    names.filter(|name| name.starts_with(PREFIX)).map(str::to_string).collect()
}

/// Returns the folders that any run of these tests has created.
fn dirs() -> Vec<String> {
    let items = fs::read_dir(env::temp_dir()).into_iter().flatten().flatten();
    let names = items.map(|item| item.file_name().to_string_lossy().into_owned());
    names.filter(|name| name.starts_with(PREFIX)).collect()
}

/// Runs `ip` with these arguments and panics if it fails.
fn ip(arguments: &[&str]) {
    if let Err(problem) = try_run("ip", arguments) {
        panic!("{problem}");
    }
}

/// Runs a command and returns an error with the command line and its output if it fails.
fn try_run(program: &str, arguments: &[&str]) -> Result<(), String> {
    let describe = |problem| format!("{program} {}: {problem}", arguments.join(" "));
    match Command::new(program).args(arguments).stdin(Stdio::null()).output() {
        Ok(done) if done.status.success() => Ok(()),
        Ok(done) => Err(describe(failure(&done))),
        Err(error) => Err(describe(error.to_string())),
    }
}

/// Runs a command and returns its output, even if it fails.
fn run(program: &str, arguments: &[&str]) -> Output {
    Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("cannot run {program}: {error}"))
}

fn failure(done: &Output) -> String {
    format!("{}, {}", done.status, String::from_utf8_lossy(&done.stderr).trim())
}

/// Returns whether a process exists and is not a zombie.
pub fn is_running(pid: u32) -> bool {
    let status = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat"));
    status.is_ok_and(|status| !status.contains(") Z "))
}
