//! A network of hosts: one network namespace for each node, connected by a bridge.
//!
//! ```text
//!   node0        node1        node2       one namespace each, 10.7.0.1 to 10.7.0.3
//!     └────────────┼────────────┘
//!                bridge                   a namespace of its own
//! ```
//!
//! The kernel sends packets between namespaces like packets to other hosts: over an interface with
//! an MTU of 1,500 bytes, not over loopback. Nothing is created in this machine's own
//! namespace.
//!
//! In a network with a delay or a limited rate, a relay takes the place of the bridge.

#[cfg(target_os = "linux")]
mod relay;

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::measure::hosts;

/// Number of nodes.
pub const NODES: usize = 3;
/// Maximum length of a packet in bytes, as on Ethernet.
const MTU: u16 = 1_500;
/// The UDP port of the nodes.
pub const PORT: u16 = 5565;
/// Datagrams to this port are never dropped at random.
pub const LOSSLESS_PORT: u16 = PORT + 2;

/// How the network differs from a fast local one.
#[derive(Debug, Default)]
pub struct Conditions {
    /// Whether each datagram and TCP segment is a packet of its own. Otherwise, all that are sent
    /// by one system call stay one packet until they arrive, as with network cards that split and
    /// combine packets.
    pub separate: bool,
    /// Share of the received packets that each node drops, in percent. Implies `separate`.
    pub loss_percent: f64,
    /// The time from sending a packet to its arrival. Implies `separate`.
    pub delay: Duration,
    /// The rate that all packets share, in megabits per second. Implies `separate`.
    pub megabits: Option<f64>,
    /// Whether this rate applies to the packets of each host separately.
    pub duplex: bool,
    /// How long a packet can wait if the rate is limited. Packets that would have to wait longer are
    /// dropped, as by a router whose queue is full. `None` means 20 ms.
    pub max_wait: Option<Duration>,
    /// The congestion control of TCP, for example `cubic`. `None` keeps the default of the system.
    pub tcp_congestion: Option<String>,
}

/// The network. It is removed on drop, and also if this process is killed.
pub struct Network {
    name: String,
    /// A shell that waits for the end of its input and then removes the namespaces.
    cleaner: Child,
}

impl Network {
    /// Creates the network. Returns the reason if this fails.
    pub fn new(conditions: &Conditions) -> Result<Network, String> {
        let &Conditions { separate, loss_percent, delay, megabits, .. } = conditions;
        let name = format!("kontiki-bench-{}", std::process::id());
        let names: Vec<String> =
            ["bridge", "node0", "node1", "node2"].map(|part| format!("{name}-{part}")).into();
        let remove: String = names.iter().map(|name| format!("; ip netns del {name}")).collect();
        let cleaner = Command::new("sh")
            .args(["-c", &format!("trap '' HUP INT TERM; cat{remove}")])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| format!("cannot start sh: {error}"))?;
        let network = Network { name, cleaner };
        for node in &names[1..] {
            ip(&format!("netns add {node}"))?;
            ip(&format!("-n {node} link set lo up"))?;
        }
        if delay.is_zero() && megabits.is_none() {
            network.add_bridge(&names[0], separate || loss_percent > 0.0)?;
        } else {
            start_relay(&network.namespaces(), conditions)?;
        }
        if loss_percent > 0.0 {
            for node in &names[1..] {
                let probability = loss_percent / 100.0;
                ip(&format!(
                    "netns exec {node} iptables -A INPUT -p udp --dport {LOSSLESS_PORT} -j ACCEPT"
                ))?;
                ip(&format!(
                    "netns exec {node} iptables -A INPUT -i eth0 -m statistic --mode random \
                     --probability {probability} -j DROP"
                ))?;
            }
        }
        if let Some(algorithm) = &conditions.tcp_congestion {
            for node in &names[1..] {
                ip(&format!("-n {node} route change 10.7.0.0/24 dev eth0 congctl {algorithm}"))?;
            }
        }
        Ok(network)
    }

    fn add_bridge(&self, bridge: &str, separate: bool) -> Result<(), String> {
        ip(&format!("netns add {bridge}"))?;
        ip(&format!("-n {bridge} link add bridge mtu {MTU} type bridge"))?;
        ip(&format!("-n {bridge} link set bridge up"))?;
        for number in 0..NODES {
            let (node, address) = (self.namespace(number), address(number).ip());
            ip(&format!(
                "-n {bridge} link add port{number} mtu {MTU} type veth \
                 peer name eth0 mtu {MTU} netns {node}"
            ))?;
            ip(&format!("-n {bridge} link set port{number} master bridge up"))?;
            ip(&format!("-n {node} address add {address}/24 dev eth0"))?;
            let segments = if separate { "gso_max_segs 1" } else { "" };
            ip(&format!("-n {node} link set eth0 {segments} up"))?;
        }
        Ok(())
    }

    /// Returns the prefix of the nodes' namespaces. The number of the node follows it.
    pub fn namespaces(&self) -> String {
        format!("{}-node", self.name)
    }

    fn namespace(&self, number: usize) -> String {
        format!("{}{number}", self.namespaces())
    }

    /// Returns a command that runs this program in the namespace of a node.
    pub fn command(&self, number: usize, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(number)]).arg(program);
        command
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        drop(self.cleaner.stdin.take());
        let _ = self.cleaner.wait();
    }
}

/// Returns the address of a node.
pub fn address(number: usize) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(10, 7, 0, number as u8 + 1), PORT))
}

#[cfg(target_os = "linux")]
fn start_relay(namespaces: &str, conditions: &Conditions) -> Result<(), String> {
    relay::connect(namespaces, conditions).map_err(|error| format!("no relay: {error}"))
}

#[cfg(not(target_os = "linux"))]
fn start_relay(_: &str, _: &Conditions) -> Result<(), String> {
    Err("a delay or a limited rate requires Linux".to_string())
}

/// Returns how many bytes all nodes have sent, including the headers of their packets.
pub fn sent_bytes() -> io::Result<u64> {
    /// The counters of received packets come first.
    const SENT_BYTES_COLUMN: usize = 8;
    let sent_by = |node| {
        let table = hosts::on(node, || fs::read_to_string("/proc/thread-self/net/dev"))?;
        let row = table.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"));
        let field = row.and_then(|row| row.split_whitespace().nth(SENT_BYTES_COLUMN));
        let bytes = field.and_then(|field| field.parse::<u64>().ok());
        bytes.ok_or_else(|| io::Error::other(format!("node {node} has no counters for eth0")))
    };
    (0..NODES).map(sent_by).sum()
}

fn ip(arguments: &str) -> Result<(), String> {
    let describe = |problem: String| format!("ip {arguments}: {}", problem.trim());
    let output: io::Result<_> = Command::new("ip").args(arguments.split_whitespace()).output();
    match output {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(describe(String::from_utf8_lossy(&output.stderr).into_owned())),
        Err(error) => Err(describe(error.to_string())),
    }
}
