//! A network with a delay, as between data centers, with a limited rate, or with both.
//!
//! Each node has a TUN device in place of a network card. This process reads the packets that a
//! node sends, and writes them to the device of their destination after the delay.

use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use parking_lot::Mutex;
use tun_rs::{DeviceBuilder, SyncDevice};

use super::{Conditions, MTU, NODES, address};
use crate::measure::hosts;

/// Maximum number of packets of one node in transit. Further packets are dropped.
const MAX_PACKETS: usize = 65_536;
/// Number of packets that a node can send before the relay reads them. The usual value is too low
/// for a relay that shares the CPU cores with the nodes.
const SEND_QUEUE_LEN: u32 = 10_000;

/// The default of `Conditions::max_wait`.
const DEFAULT_MAX_WAIT: Duration = Duration::from_millis(20);

/// The arrival time of a packet, and its content.
type DelayedPacket = (Instant, Vec<u8>);

/// The connection of all hosts, or of one host with `Conditions::duplex`.
struct Connection {
    delay: Duration,
    /// The rate, or `None` if it is not limited.
    bytes_per_second: Option<f64>,
    max_wait: Duration,
    /// The time at which the connection can transmit the next packet.
    free_at: Mutex<Instant>,
}

impl Connection {
    fn new(conditions: &Conditions) -> Arc<Connection> {
        Arc::new(Connection {
            delay: conditions.delay,
            max_wait: conditions.max_wait.unwrap_or(DEFAULT_MAX_WAIT),
            bytes_per_second: conditions.megabits.map(|megabits| megabits * 1e6 / 8.0),
            free_at: Mutex::new(Instant::now()),
        })
    }

    /// Returns the arrival time of a packet that is sent now, or `None` if it is dropped.
    fn arrival_time(&self, bytes: usize) -> Option<Instant> {
        let now = Instant::now();
        let Some(bytes_per_second) = self.bytes_per_second else { return Some(now + self.delay) };
        let mut free_at = self.free_at.lock();
        let starts_at = now.max(*free_at);
        if starts_at - now > self.max_wait {
            return None;
        }
        *free_at = starts_at + Duration::from_secs_f64(bytes as f64 / bytes_per_second);
        Some(*free_at + self.delay)
    }
}

/// Connects the namespaces. The network exists until this process ends.
pub fn connect(namespaces: &str, conditions: &Conditions) -> Result<(), Box<dyn Error>> {
    hosts::use_namespaces(namespaces);
    let devices: io::Result<Vec<_>> = (0..NODES).map(create_device).collect();
    let devices: Arc<[SyncDevice]> = devices?.into();
    let shared = (!conditions.duplex).then(|| Connection::new(conditions));
    for node in 0..NODES {
        let (sender, receiver) = bounded(MAX_PACKETS);
        let connection = shared.clone().unwrap_or_else(|| Connection::new(conditions));
        let from = devices.clone();
        thread::spawn(move || read_packets(&from[node], &connection, &sender));
        let to = devices.clone();
        thread::spawn(move || deliver_packets(&to, &receiver));
    }
    Ok(())
}

fn create_device(node: usize) -> io::Result<SyncDevice> {
    let device = DeviceBuilder::new()
        .name("eth0")
        .mtu(MTU)
        .ipv4(address(node).ip().to_string(), 24, None)
        .tx_queue_len(SEND_QUEUE_LEN);
    hosts::on(node, || device.build_sync())
}

fn read_packets(device: &SyncDevice, connection: &Connection, queue: &Sender<DelayedPacket>) {
    let mut buffer = [0; MTU as usize];
    while let Ok(length) = device.recv(&mut buffer) {
        let Some(arrives_at) = connection.arrival_time(length) else { continue };
        let packet = (arrives_at, buffer[..length].to_vec());
        if let Err(TrySendError::Disconnected(_)) = queue.try_send(packet) {
            return;
        }
    }
}

fn deliver_packets(devices: &[SyncDevice], queue: &Receiver<DelayedPacket>) {
    for (arrives_at, packet) in queue {
        thread::sleep(arrives_at.saturating_duration_since(Instant::now()));
        let device = destination(&packet).and_then(|node| devices.get(node));
        // If the receiver has no room, the packet is lost.
        let _ = device.map(|device| device.send(&packet));
    }
}

/// Returns the number of the node to which an IPv4 packet is addressed.
fn destination(packet: &[u8]) -> Option<usize> {
    let bytes: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (0..NODES).find(|node| address(*node).ip() == Ipv4Addr::from(bytes))
}
