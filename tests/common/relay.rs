//! A relay between nodes that drops, duplicates, delays and reorders datagrams, cuts links in one
//! or both directions, and records the traffic.
//!
//! ```text
//!   node a ──► socket b ──► faults ──► the same socket ──► node b
//! ```
//!
//! The relay has one socket for each node. The other nodes use the address of this socket. The
//! relay identifies the sender by its source address. One thread does all the work.

use std::collections::BinaryHeap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mio::net::UdpSocket;
use mio::{Events, Interest, Poll, Token, Waker};
use socket2::{Domain, Protocol, Socket, Type};

use super::rng::TestRng;

/// The probability of each fault, in percent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Dropped datagrams.
    pub loss: u32,
    /// Datagrams that are delivered again, up to 20 ms later.
    pub duplication: u32,
    /// Datagrams that are delayed by up to 2 ms, so that later datagrams can overtake them.
    pub reordering: u32,
    /// Datagrams that are delayed by up to 20 ms.
    pub delay: u32,
}

impl Faults {
    /// All faults with the same probability.
    pub fn all(percent: u32) -> Faults {
        Faults { loss: percent, duplication: percent, reordering: percent, delay: percent }
    }
}

/// A recorded datagram.
#[derive(Clone, Debug)]
pub struct RecordedDatagram {
    /// Index of the sender.
    pub from: usize,
    /// Index of the receiver.
    pub to: usize,
    /// The whole datagram.
    pub bytes: Vec<u8>,
}

/// The network between several nodes. Its thread stops on drop.
pub struct Relay {
    shared: Arc<Shared>,
    seed: u64,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

/// See `Relay::filter`.
type Filter = dyn FnMut((usize, usize), &mut [u8]) -> bool + Send;

struct Shared {
    /// Addresses that the nodes bind.
    nodes: Vec<SocketAddr>,
    /// One socket for each node. The other nodes send to its address.
    sockets: Vec<RelaySocket>,
    /// Whether the link is cut, for each ordered pair of nodes.
    cuts: Vec<AtomicBool>,
    faults: Mutex<Faults>,
    filter: Mutex<Option<Box<Filter>>>,
    recording: Mutex<Option<Vec<RecordedDatagram>>>,
    received: AtomicU64,
    over: AtomicBool,
}

struct RelaySocket {
    socket: UdpSocket,
    address: SocketAddr,
}

const WAKER: Token = Token(usize::MAX);
const MAX_DATAGRAM_LEN: usize = 65_536;

impl Relay {
    /// Creates a network without faults between nodes at these addresses.
    pub fn new(nodes: Vec<SocketAddr>, seed: u64) -> Relay {
        let poll = Poll::new().expect("a poll");
        let waker = Waker::new(poll.registry(), WAKER).expect("a waker");
        let mut sockets = Vec::new();
        for (node_index, node) in nodes.iter().enumerate() {
            // The relay uses the same type of address as the node, because the type determines the
            // maximum length of datagrams.
            let outside = || super::outer_address().expect("an address that is not loopback");
            let address = if node.ip().is_loopback() { super::address() } else { outside() };
            let mut socket = socket(address);
            poll.registry()
                .register(&mut socket, Token(node_index), Interest::READABLE)
                .expect("a registered socket");
            sockets.push(RelaySocket { socket, address });
        }
        let cuts = (0..nodes.len() * nodes.len()).map(|_| AtomicBool::new(false)).collect();
        let shared = Arc::new(Shared {
            nodes,
            sockets,
            cuts,
            faults: Mutex::default(),
            filter: Mutex::default(),
            recording: Mutex::default(),
            received: AtomicU64::new(0),
            over: AtomicBool::new(false),
        });
        let theirs = Arc::clone(&shared);
        let run = move || {
            Runner { shared: theirs, rng: TestRng::new(seed), late: BinaryHeap::new() }.run(poll)
        };
        let thread = std::thread::Builder::new().name("relay".into()).spawn(run);
        Relay { shared, seed, waker, thread: Some(thread.expect("a thread")) }
    }

    /// Returns the address that the other nodes use for this node.
    pub fn address_of(&self, to: usize) -> SocketAddr {
        self.shared.sockets[to].address
    }

    /// Sets the faults from now on.
    pub fn set_faults(&self, faults: Faults) {
        *self.shared.faults.lock().unwrap_or_else(PoisonError::into_inner) = faults;
    }

    /// Drops all datagrams from one node to another. The opposite direction is not affected.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        self.shared.cut(from, to).store(true, Ordering::SeqCst);
    }

    /// Cuts all links between this group and the other nodes.
    pub fn cut_off(&self, group: &[usize]) {
        for from in 0..self.shared.nodes.len() {
            for to in 0..self.shared.nodes.len() {
                if group.contains(&from) != group.contains(&to) {
                    self.cut_one_way(from, to);
                }
            }
        }
    }

    /// Calls this function for each datagram. It returns whether to forward the datagram, and can
    /// change it. Its first argument contains the indexes of the sender and the receiver.
    pub fn filter(&self, filter: impl FnMut((usize, usize), &mut [u8]) -> bool + Send + 'static) {
        *self.shared.filter.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(filter));
    }

    /// Restores all links and removes the filter.
    pub fn heal(&self) {
        self.shared.cuts.iter().for_each(|cut| cut.store(false, Ordering::SeqCst));
        *self.shared.filter.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Returns the number of datagrams received so far.
    pub fn received_count(&self) -> u64 {
        self.shared.received.load(Ordering::SeqCst)
    }

    /// Starts to record all datagrams.
    pub fn start_recording(&self) {
        *self.shared.recording.lock().unwrap_or_else(PoisonError::into_inner) = Some(Vec::new());
    }

    /// Stops recording and returns the recorded datagrams.
    pub fn stop_recording(&self) -> Vec<RecordedDatagram> {
        let mut recording = self.shared.recording.lock().unwrap_or_else(PoisonError::into_inner);
        recording.take().unwrap_or_default()
    }

    /// Sends a datagram to a node immediately and without faults.
    pub fn inject(&self, to: usize, bytes: &[u8]) {
        // If the buffer is full, the datagram is lost, as in a real network.
        let _ = self.shared.sockets[to].socket.send_to(bytes, self.shared.nodes[to]);
    }
}

impl Shared {
    fn cut(&self, from: usize, to: usize) -> &AtomicBool {
        &self.cuts[from * self.nodes.len() + to]
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed of the relay: {}", self.seed);
        }
        self.shared.over.store(true, Ordering::SeqCst);
        self.waker.wake().expect("the relay's thread wakes up");
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

pub(super) fn socket(address: SocketAddr) -> UdpSocket {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))
        .expect("a socket");
    socket.set_nonblocking(true).expect("a socket that does not block");
    // The system may grant smaller buffers.
    let _ = socket.set_recv_buffer_size(4 << 20);
    let _ = socket.set_send_buffer_size(4 << 20);
    socket.bind(&address.into()).unwrap_or_else(|error| panic!("cannot bind {address}: {error}"));
    UdpSocket::from_std(socket.into())
}

/// The relay's thread.
struct Runner {
    shared: Arc<Shared>,
    rng: TestRng,
    late: BinaryHeap<Late>,
}

struct Late {
    due: Instant,
    link: (usize, usize),
    bytes: Vec<u8>,
}

impl Runner {
    fn run(mut self, mut poll: Poll) {
        let mut events = Events::with_capacity(64);
        let mut buffer = vec![0; MAX_DATAGRAM_LEN];
        while !self.shared.over.load(Ordering::SeqCst) {
            let now = Instant::now();
            let wait = self.late.peek().map(|late| late.due.saturating_duration_since(now));
            match poll.poll(&mut events, wait) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                polled => polled.expect("the relay can poll its sockets"),
            }
            for event in &events {
                if event.token() != WAKER {
                    self.take(event.token().0, &mut buffer);
                }
            }
            let now = Instant::now();
            while self.late.peek().is_some_and(|late| late.due <= now) {
                let Some(Late { link, bytes, .. }) = self.late.pop() else { break };
                self.forward(link, &bytes);
            }
        }
    }

    fn take(&mut self, node_index: usize, buffer: &mut [u8]) {
        let shared = Arc::clone(&self.shared);
        let faults = *shared.faults.lock().unwrap_or_else(PoisonError::into_inner);
        // An error concerns an earlier datagram that was not delivered. More datagrams may follow.
        loop {
            let (length, source) = match shared.sockets[node_index].socket.recv_from(buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(_) => continue,
            };
            let Some(from) = shared.nodes.iter().position(|node| *node == source) else { continue };
            let link = (from, node_index);
            let mut filter = shared.filter.lock().unwrap_or_else(PoisonError::into_inner);
            if filter.as_mut().is_some_and(|filter| !filter(link, &mut buffer[..length])) {
                continue;
            }
            drop(filter);
            let bytes = &buffer[..length];
            shared.received.fetch_add(1, Ordering::SeqCst);
            if let Some(recording) =
                &mut *shared.recording.lock().unwrap_or_else(PoisonError::into_inner)
            {
                recording.push(RecordedDatagram { from, to: node_index, bytes: bytes.to_vec() });
            }
            if self.rng.happens(faults.loss) {
                continue;
            }
            if self.rng.happens(faults.duplication) {
                self.forward_later(link, bytes, 20_000);
            }
            if self.rng.happens(faults.delay) {
                self.forward_later(link, bytes, 20_000);
            } else if self.rng.happens(faults.reordering) {
                self.forward_later(link, bytes, 2_000);
            } else {
                self.forward(link, bytes);
            }
        }
    }

    fn forward_later(&mut self, link: (usize, usize), bytes: &[u8], most_us: u64) {
        let due = Instant::now() + Duration::from_micros(1 + self.rng.draw() % most_us);
        self.late.push(Late { due, link, bytes: bytes.to_vec() });
    }

    fn forward(&self, (from, to): (usize, usize), bytes: &[u8]) {
        // Delayed datagrams are dropped as well if the link was cut in the meantime.
        if !self.shared.cut(from, to).load(Ordering::SeqCst) {
            let _ = self.shared.sockets[to].socket.send_to(bytes, self.shared.nodes[to]);
        }
    }
}

impl PartialEq for Late {
    fn eq(&self, other: &Late) -> bool {
        self.due == other.due
    }
}

impl Eq for Late {}

impl PartialOrd for Late {
    fn partial_cmp(&self, other: &Late) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Reversed, so that the heap returns the earliest datagram first.
impl Ord for Late {
    fn cmp(&self, other: &Late) -> std::cmp::Ordering {
        other.due.cmp(&self.due)
    }
}
