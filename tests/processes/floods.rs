//! Sends up to 260,000 datagrams per second to two nodes of a three-node cluster, with and without
//! encryption. Memory must stay limited, the nodes must continue to commit, and each datagram may
//! cost only a little CPU time.
//!
//! The third node is cut off. The test sends messages in its name, like a faulty member that knows
//! the secret.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::forge::{Forger, FrameHeader, SECRET, first_fragment, header_between, hello};
use crate::common::program::has_passed_in_own_process;
use crate::common::relay::RecordedDatagram;
use crate::common::rng::TestRng;
use crate::common::secret_variants::with_and_without_secret;
use crate::common::test_size::{by_size, is_full_size};
use crate::common::{Cluster, ClusterBuilder, SetOnDrop, ask, resident_mib};
use kontiki::Request;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::UdpGsoSegment;
use serde_json::json;

struct Size {
    /// Number of different datagrams in a flood. They are sent repeatedly, because creating a
    /// datagram takes longer than sending it.
    datagram_count: usize,
    /// Datagrams per second to each of the two nodes.
    rate: f64,
    duration: Duration,
    /// Limit for the CPU time per datagram in microseconds, on a slow machine.
    max_cpu_us: f64,
}

const SMALL: Size = Size {
    datagram_count: 10_000,
    rate: 8_000.0,
    duration: Duration::from_secs(1),
    max_cpu_us: 200.0,
};
const FULL: Size = Size {
    datagram_count: 20_000,
    rate: 130_000.0,
    duration: Duration::from_secs(2),
    max_cpu_us: 30.0,
};
/// Maximum number of datagrams per system call. Linux accepts at least this number.
const BURST: usize = 16;
/// Minimum number of datagrams in a flood, and the time after which it ends even with fewer ones.
const MIN_SENT: u64 = 10_000;
const MAX_DURATION: Duration = Duration::from_secs(20);
/// In a small test, a flood that lasts this long pauses after each burst. Other tests may leave the
/// nodes too little CPU time for the full rate. A full test always keeps this rate.
const SLOW_AFTER: Duration = Duration::from_secs(10);
const SLOW_PAUSE: Duration = Duration::from_millis(20);
/// Limit for the additional memory in MiB. A link can buffer up to 32 MiB of long messages.
const MAX_MEMORY_MIB: u64 = 80;

/// Each flood needs a large part of the processor, so only one runs at a time.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Creates the next datagram for the node with this index.
type Make = Box<dyn FnMut(usize) -> Vec<u8>>;

/// Starts three nodes and cuts off the last one. Also returns the headers of the frames that the
/// last node would send to the others, and the recorded datagrams.
fn cluster(sealed: bool) -> (Cluster, [FrameHeader; 2], Vec<RecordedDatagram>) {
    // If other programs need the processor, the nodes lose most datagrams during a flood, and
    // requests take long.
    let mut keys = json!({ "request_timeout_ms": 35_000 });
    if sealed {
        keys["secret"] = json!(SECRET);
    }
    let cluster = ClusterBuilder::voters(3).relay(7).keys(keys).build();
    cluster.relay().start_recording();
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    for n in 0..9 {
        ask(cluster.node(n % 3), json!(n));
    }
    let recording = cluster.relay().stop_recording();
    let headers = [0, 1].map(|to| header_between(&recording, 2, to));
    cluster.relay().cut_off(&[2]);
    ask(cluster.node(0), json!("without the third"));
    (cluster, headers, recording)
}

fn resident() -> u64 {
    resident_mib().expect("the memory use of this process")
}

/// Returns the CPU time of the two nodes in microseconds. Their threads have the names of the
/// nodes.
fn cpu_time_us() -> u64 {
    let tasks = fs::read_dir("/proc/self/task").expect("the threads of this process");
    let time_of = |path: std::path::PathBuf| {
        let name = fs::read_to_string(path.join("comm")).unwrap_or_default();
        let spent = fs::read_to_string(path.join("schedstat")).unwrap_or_default();
        let nanoseconds = spent.split(' ').next().and_then(|number| number.parse::<u64>().ok());
        let is_counted = ["node0", "node1"].contains(&name.trim());
        nanoseconds.filter(|_| is_counted).unwrap_or(0) / 1000
    };
    tasks.map(|task| time_of(task.expect("a thread").path())).sum()
}

/// Returns how many datagrams were dropped at these addresses because the receive buffer was full.
/// Other programs may use the same ports at different addresses.
fn dropped(addresses: &[SocketAddr]) -> u64 {
    let shown = |address: &SocketAddr| match address {
        SocketAddr::V4(at) => {
            format!("{:08X}:{:04X}", u32::from_ne_bytes(at.ip().octets()), at.port())
        }
        SocketAddr::V6(at) => panic!("{at} is not an IPv4 address"),
    };
    let addresses: Vec<String> = addresses.iter().map(shown).collect();
    let table = fs::read_to_string("/proc/net/udp").expect("the table of UDP sockets");
    let drops = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_counted = addresses.iter().any(|address| address == fields[1]);
        is_counted.then(|| fields[fields.len() - 1].parse::<u64>().expect("a number"))
    };
    table.lines().skip(1).filter_map(drops).sum()
}

/// Datagrams of the same length that are sent with one system call (UDP segmentation offload). With
/// one call per datagram, a thread could not send more than a node can process.
struct Burst {
    each_bytes: u16,
    bytes: Vec<u8>,
}

/// Groups datagrams of the same length into bursts, in random order.
fn bursts(mut datagrams: Vec<&[u8]>) -> Vec<Burst> {
    datagrams.sort_by_key(|datagram| datagram.len());
    let mut bursts = Vec::new();
    for alike in datagrams.chunk_by(|one, next| one.len() == next.len()) {
        let each_bytes = alike[0].len() as u16;
        let most = BURST.min(usize::from(u16::MAX - 64) / alike[0].len().max(1));
        bursts.extend(alike.chunks(most).map(|few| Burst { each_bytes, bytes: few.concat() }));
    }
    let mut rng = TestRng::new(4);
    bursts.sort_by_cached_key(|_| rng.draw());
    bursts
}

impl Burst {
    /// Sends the datagrams. Returns their number, or 0 if the operating system rejects them.
    fn send(&self, socket: &UdpSocket) -> u64 {
        let cut = setsockopt(socket, UdpGsoSegment, &i32::from(self.each_bytes));
        let sent = cut.is_ok() && socket.send(&self.bytes).is_ok();
        u64::from(sent) * (self.bytes.len() / usize::from(self.each_bytes)) as u64
    }
}

/// Returns how many datagrams and messages the two nodes have ignored as invalid or unexpected.
fn ignored(cluster: &Cluster) -> u64 {
    cluster.datagram_count(0, "ignored") + cluster.datagram_count(1, "ignored")
}

/// Sends the datagrams that `make` creates, and checks the limits. Uses a process of its own, to
/// measure memory and CPU time.
fn flood(
    name: &str,
    sealed: bool,
    make: impl FnOnce([FrameHeader; 2], Vec<RecordedDatagram>) -> Make,
) {
    let _one = ONE_AT_A_TIME.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    if has_passed_in_own_process() {
        return;
    }
    let (cluster, headers, recording) = cluster(sealed);
    let mut make = make(headers, recording);
    let size = by_size(SMALL, FULL);
    let datagrams: Vec<Vec<u8>> = (0..size.datagram_count).map(|number| make(number % 2)).collect();
    let addresses = [0, 1].map(|node_index| cluster.addresses[node_index]);
    let (memory, spent, lost) = (resident(), cpu_time_us(), dropped(&addresses));
    let (over, sent) = (AtomicBool::new(false), AtomicU64::new(0));
    let ignored_before = ignored(&cluster);
    let begun = Instant::now();
    let mut commits = 0;
    std::thread::scope(|scope| {
        for node_index in 0..2 {
            let (cluster, datagrams, over, sent) = (&cluster, &datagrams, &over, &sent);
            scope.spawn(move || {
                let own: Vec<&[u8]> =
                    datagrams.iter().skip(node_index).step_by(2).map(Vec::as_slice).collect();
                let bursts = bursts(own);
                let socket = UdpSocket::bind(crate::common::address()).expect("a free address");
                socket.connect(cluster.addresses[node_index]).expect("an address");
                let mut own_sent = 0;
                for burst in bursts.iter().cycle().take_while(|_| !over.load(Ordering::Relaxed)) {
                    let count = burst.send(&socket);
                    sent.fetch_add(count, Ordering::Relaxed);
                    own_sent += count;
                    let due = begun + Duration::from_secs_f64(own_sent as f64 / size.rate);
                    std::thread::sleep(due.saturating_duration_since(Instant::now()));
                    if begun.elapsed() > SLOW_AFTER && !is_full_size() {
                        std::thread::sleep(SLOW_PAUSE);
                    }
                }
            });
        }
        let _end = SetOnDrop(&over);
        let is_too_short =
            || sent.load(Ordering::Relaxed) <= MIN_SENT && begun.elapsed() < MAX_DURATION;
        while begun.elapsed() < size.duration || commits < 5 || is_too_short() {
            // On a busy machine, the node can hardly receive anything else.
            let request = Request::from(json!(commits)).within(Duration::from_secs(35));
            ask(cluster.node(commits % 2), request);
            commits += 1;
        }
    });
    let seconds = begun.elapsed().as_secs_f64();
    let (sent, lost) = (sent.into_inner(), dropped(&addresses) - lost);
    let spent = (cpu_time_us() - spent) as f64;
    let taken = sent.saturating_sub(lost).max(1) as f64;
    let more = resident().saturating_sub(memory);
    let ignored = (ignored(&cluster) - ignored_before) as f64 / taken;
    println!(
        "{name}{}: {:.0} datagrams/s, {lost} of {sent} dropped, {commits} commits, {:.1} us of CPU \
         time per received datagram, {ignored:.2} of them ignored, {more} MiB more",
        if sealed { ", encrypted" } else { "" },
        sent as f64 / seconds,
        spent / taken
    );
    assert!(sent > MIN_SENT, "only {sent} datagrams were sent");
    assert!(more < MAX_MEMORY_MIB, "memory use grew by {more} MiB");
    assert!(spent / taken < size.max_cpu_us, "{:.1} us per received datagram", spent / taken);
    // With encryption, the forged frames make the real frames of the third node look like replays.
    // The other nodes accept its frames again after it has restarted.
    cluster.node(2).stop();
    cluster.relay().heal();
    cluster.node(2).start().expect("the node restarts");
    cluster.commit_everywhere(0, json!("after the flood"));
}

/// Random bytes, frames with an invalid checksum or authentication tag, and replays.
fn garbage_uses_limited_resources(sealed: bool) {
    flood("garbage", sealed, |headers, recording| {
        let (mut rng, mut forger) = (TestRng::new(1), Forger::new(sealed));
        Box::new(move |node_index| match rng.below(3) {
            0 => rng.bytes(100),
            1 => {
                let mut frame = forger.message(&headers[node_index], &rng.bytes(100));
                frame[60] ^= 1;
                frame
            }
            _ => recording[rng.below(recording.len())].bytes.clone(),
        })
    });
}

fn first_fragments_use_limited_resources(sealed: bool) {
    flood("first fragments", sealed, |headers, _| {
        let (mut rng, mut forger, mut id) = (TestRng::new(2), Forger::new(sealed), 1 << 40);
        Box::new(move |node_index| {
            id += 1;
            let total = [2_000, 1 << 20, 30 << 20, 1 << 40][rng.below(4)];
            forger.message(&headers[node_index], &first_fragment(id, total, &[0x5a; 1_200]))
        })
    });
}

/// Valid messages that a member normally sends, but far too many of them: heartbeats and replies to
/// them, pre-votes, read requests and hellos.
fn faulty_member_uses_limited_resources(sealed: bool) {
    flood("faulty member", sealed, |headers, _| {
        let (mut rng, mut forger) = (TestRng::new(3), Forger::new(sealed));
        Box::new(move |node_index| {
            let part = match rng.below(5) {
                // A heartbeat of an old term, and a reply to one.
                0 => vec![9, 0, 1, 1, 1],
                1 => vec![10, 0, 1, 1, 1, 0],
                // A pre-vote for a later term.
                2 => vec![3, 1, 100, 1, 1],
                3 => vec![12, rng.below(100) as u8],
                _ => hello("node2", false, 1 + rng.draw() / 2, 0),
            };
            forger.message(&headers[node_index], &part)
        })
    });
}

with_and_without_secret!(
    #[ignore = "host test: load"]
    garbage_uses_limited_resources,
    #[ignore = "host test: load"]
    first_fragments_use_limited_resources,
    #[ignore = "host test: load"]
    faulty_member_uses_limited_resources
);
