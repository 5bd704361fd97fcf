//! The baseline ("floor"): the threads and messages of a cluster without the Raft protocol.
//!
//! ```text
//!   client ─► queue, waker ─► leader ─► 60 KB datagrams ─► two followers
//!      ▲                      log, disk                    log, disk
//!      └──────── one reply per value ◄── acknowledgements ◄──┘
//! ```
//!
//! It uses the same threads, sockets, datagram sizes, checksums, copies and wakeups as a cluster
//! without a state machine, but no terms, votes, sessions or retransmissions. Logs on disk are
//! synced like those of a cluster, but without separate threads. A value is acknowledged when the
//! leader and enough followers for a majority have it. The result shows the limit that sockets,
//! wakeups and disks set on this machine. Lost datagrams are not sent again: after eight losses at
//! one follower, the measurement fails.

/// Includes the library's own implementation, so that both behave the same.
#[path = "../../src/runtime/batching.rs"]
#[allow(dead_code)] // used by the tests of the library
mod batching;

use std::convert::Infallible;
use std::fs::File;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TryRecvError, unbounded};
use mio::net::UdpSocket;
use mio::{Events, Interest, Poll, Token, Waker};
use socket2::{Domain, Socket, Type};

use crate::measure::wait::yielding::try_yield;
use crate::measure::{Client, hosts, poll_then_park};

use self::batching::BatchGatherer;

const DATAGRAM_BYTES: usize = 60_000;
/// Length of a header, similar to that of `AppendEntries`.
const HEADER_BYTES: usize = 64;
/// Maximum number of datagrams in transit to a follower. They fit into its receive buffer.
const WINDOW: u64 = 8;
const BUFFER_BYTES: usize = 4 << 20;
/// Maximum length of the log. The log is cleared before it exceeds this length.
const LOG_BYTES: usize = 16 << 20;
const DISK_BYTES: u64 = 64 << 20;
/// Interval between the heartbeats of an idle leader.
const HEARTBEAT: Duration = Duration::from_millis(30);
/// Maximum time that a client waits for a reply. After that, the measurement fails.
const TIMEOUT: Duration = Duration::from_secs(10);

struct QueuedRequest {
    value: Vec<u8>,
    answer: oneshot::Sender<u64>,
}

/// State shared by the clients and the threads of the nodes.
struct Shared {
    queue: Sender<QueuedRequest>,
    waker: Waker,
    asleep: AtomicBool,
    stop: AtomicBool,
}

pub struct Floor {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    size: usize,
}

impl Floor {
    /// Starts the nodes. Values have `size` bytes. With a folder, the logs are stored on disk.
    pub fn start(followers: usize, size: usize, durable: Option<&Path>) -> Floor {
        let leader_socket = bind(0);
        let leader_address = leader_socket.local_addr().expect("a bound socket");
        let poll = Poll::new().expect("a poll");
        let waker = Waker::new(poll.registry(), Token(0)).expect("a waker");
        let (queue, requests) = unbounded();
        let [asleep, stop] = [(); 2].map(|()| AtomicBool::new(false));
        let shared = Arc::new(Shared { queue, waker, asleep, stop });
        let log = |node_index: usize| {
            Log::new(durable.map(|folder| folder.join(format!("{node_index}"))))
        };
        let mut threads = Vec::new();
        let mut addresses = Vec::new();
        for node_index in 1..=followers {
            let socket = bind(node_index);
            addresses.push(socket.local_addr().expect("a bound socket"));
            let (mut log, shared) = (log(node_index), shared.clone());
            let run = move || follow(socket, leader_address, &mut log, &shared.stop);
            threads.push(std::thread::spawn(run));
        }
        let mut leader = Leader {
            poll,
            socket: leader_socket,
            log: log(0),
            requests,
            shared: shared.clone(),
            followers: addresses.into_iter().map(Follower::new).collect(),
            frame: Vec::with_capacity(DATAGRAM_BYTES),
            open: Default::default(),
            sent: 0,
            last_sent_at: Instant::now(),
            gatherer: BatchGatherer::default(),
        };
        threads.push(std::thread::spawn(move || leader.run()));
        Floor { shared, threads, size }
    }

    pub fn client(&self) -> FloorClient<'_> {
        FloorClient { floor: self }
    }
}

impl Drop for Floor {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        let _ = self.shared.waker.wake();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

pub struct FloorClient<'a> {
    floor: &'a Floor,
}

impl Client for FloorClient<'_> {
    type Ticket = oneshot::Receiver<u64>;

    fn send(&mut self) -> Self::Ticket {
        let (answer, ticket) = oneshot::channel();
        let shared = &self.floor.shared;
        let request = QueuedRequest { value: vec![b'x'; self.floor.size], answer };
        shared.queue.send(request).expect("the leader is running");
        if shared.asleep.swap(false, Ordering::SeqCst) {
            shared.waker.wake().expect("the leader wakes up");
        }
        ticket
    }

    fn wait(&mut self, ticket: Self::Ticket) {
        let try_get = || match ticket.try_recv() {
            Ok(_) => Some(()),
            Err(oneshot::TryRecvError::Disconnected) => panic!("the leader has stopped"),
            Err(oneshot::TryRecvError::Empty) => None,
        };
        let park = || _ = ticket.recv_timeout(TIMEOUT).expect("a datagram was lost");
        poll_then_park(try_get, park);
    }

    fn is_done(&mut self, ticket: &mut Self::Ticket) -> bool {
        ticket.try_recv().is_ok()
    }
}

/// A log in memory and optionally on disk.
struct Log {
    bytes: Vec<u8>,
    disk: Option<(File, u64)>,
}

impl Log {
    fn new(path: Option<std::path::PathBuf>) -> Log {
        let file = path.map(|path| {
            let file = File::create(path).expect("a file");
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, DISK_BYTES)
                .expect("enough disk space");
            file.sync_all().expect("synced");
            (file, 0)
        });
        Log { bytes: Vec::with_capacity(LOG_BYTES), disk: file }
    }

    fn append(&mut self, bytes: &[u8]) {
        if self.bytes.len() + bytes.len() > LOG_BYTES {
            self.bytes.clear();
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes the last `length` bytes of the log to disk and syncs them, if the log has a file.
    fn sync(&mut self, length: usize) {
        let Some((file, at)) = &mut self.disk else { return };
        if *at + length as u64 > DISK_BYTES {
            *at = 0;
        }
        file.write_all_at(&self.bytes[self.bytes.len() - length..], *at).expect("written");
        file.sync_data().expect("synced");
        *at += length as u64;
    }
}

/// The leader's view of a follower.
struct Follower {
    address: SocketAddr,
    /// Number of values that the follower has acknowledged.
    acknowledged_values: u64,
    /// Number of datagrams sent to the follower.
    sent: u64,
    /// Number of datagrams that the follower has acknowledged.
    acknowledged: u64,
}

impl Follower {
    fn new(address: SocketAddr) -> Follower {
        Follower { address, acknowledged_values: 0, sent: 0, acknowledged: 0 }
    }
}

struct Leader {
    poll: Poll,
    socket: UdpSocket,
    log: Log,
    requests: Receiver<QueuedRequest>,
    shared: Arc<Shared>,
    followers: Vec<Follower>,
    frame: Vec<u8>,
    /// The waiting clients in order, and the number of earlier requests that were answered.
    open: (std::collections::VecDeque<oneshot::Sender<u64>>, u64),
    /// Number of values sent to the followers.
    sent: u64,
    /// When the last datagram was sent to the followers.
    last_sent_at: Instant,
    gatherer: BatchGatherer,
}

impl Leader {
    fn run(&mut self) {
        let registry = self.poll.registry();
        registry.register(&mut self.socket, Token(1), Interest::READABLE).expect("registered");
        let mut events = Events::with_capacity(16);
        let mut buffer = vec![0; 1 << 16];
        let mut more = false;
        while !self.shared.stop.load(Ordering::SeqCst) {
            self.shared.asleep.store(true, Ordering::SeqCst);
            let room = self.has_room();
            let can_sleep = !more && (self.requests.is_empty() || !room);
            let until_heartbeat = HEARTBEAT.saturating_sub(self.last_sent_at.elapsed());
            let wait = match can_sleep {
                true if room => until_heartbeat,
                true => HEARTBEAT,
                false => Duration::ZERO,
            };
            let _ = self.poll.poll(&mut events, Some(wait));
            self.shared.asleep.store(false, Ordering::SeqCst);
            self.gather_requests();
            while let Ok(length) = self.socket.recv(&mut buffer) {
                self.process_acknowledgement(&buffer[..length]);
            }
            self.answer();
            more = self.send_batch();
        }
    }

    /// Yields to the clients to collect a larger batch, like a node of the library.
    fn gather_requests(&mut self) {
        let mut before = 0;
        let count_new_requests = || {
            let requests = self.requests.len();
            let new_requests = requests - std::mem::replace(&mut before, requests);
            Ok::<_, Infallible>(new_requests)
        };
        let Ok(()) = self.gatherer.gather(count_new_requests, try_yield);
    }

    fn has_room(&self) -> bool {
        self.followers.iter().all(|follower| follower.sent < follower.acknowledged + WINDOW)
    }

    fn process_acknowledgement(&mut self, ack: &[u8]) {
        let number = |at: usize| u64::from_le_bytes(ack[at..at + 8].try_into().expect("8 bytes"));
        let follower = &mut self.followers[number(HEADER_BYTES) as usize - 1];
        follower.acknowledged_values = number(HEADER_BYTES + 8);
        follower.acknowledged += 1;
    }

    /// Answers the requests that a majority has acknowledged.
    fn answer(&mut self) {
        let mut acknowledged: Vec<u64> =
            self.followers.iter().map(|follower| follower.acknowledged_values).collect();
        acknowledged.sort_unstable();
        let committed = acknowledged[acknowledged.len() - acknowledged.len().div_ceil(2)];
        let newly = (committed - self.open.1) as usize;
        self.open.1 = committed;
        // Answer the oldest request last: the client waits for this reply, and the others have
        // already arrived then.
        for answer in self.open.0.drain(..newly).rev() {
            let _ = answer.send(committed);
        }
    }

    /// Sends one datagram with queued requests to each follower, or a heartbeat if it is due.
    /// Returns whether another datagram should follow immediately.
    fn send_batch(&mut self) -> bool {
        if !self.has_room() {
            return false;
        }
        self.frame.clear();
        self.frame.resize(HEADER_BYTES, 0);
        let mut more = true;
        // All values have the same length.
        let mut value_bytes = 0;
        while self.frame.len() + value_bytes < DATAGRAM_BYTES - 2 * HEADER_BYTES {
            match self.requests.try_recv() {
                Ok(request) => {
                    value_bytes = request.value.len();
                    self.frame.extend_from_slice(&(request.value.len() as u32).to_le_bytes());
                    self.frame.extend_from_slice(&request.value);
                    self.open.0.push_back(request.answer);
                    self.sent += 1;
                }
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => {
                    more = false;
                    break;
                }
            }
        }
        if self.frame.len() == HEADER_BYTES && self.last_sent_at.elapsed() < HEARTBEAT {
            return false;
        }
        self.last_sent_at = Instant::now();
        self.frame[8..16].copy_from_slice(&self.sent.to_le_bytes());
        let sum = crc32fast::hash(&self.frame[8..]);
        self.frame[..4].copy_from_slice(&sum.to_le_bytes());
        for (node_index, follower) in self.followers.iter_mut().enumerate() {
            self.frame[4] = node_index as u8 + 1;
            self.socket.send_to(&self.frame, follower.address).expect("sent");
            follower.sent += 1;
        }
        self.log.append(&self.frame[HEADER_BYTES..]);
        self.log.sync(self.frame.len() - HEADER_BYTES);
        more
    }
}

fn follow(mut socket: UdpSocket, leader: SocketAddr, log: &mut Log, stop: &AtomicBool) {
    let mut poll = Poll::new().expect("a poll");
    poll.registry().register(&mut socket, Token(1), Interest::READABLE).expect("registered");
    let mut events = Events::with_capacity(16);
    let mut buffer = vec![0; 1 << 16];
    let mut ack = [0; HEADER_BYTES + 16];
    while !stop.load(Ordering::SeqCst) {
        let _ = poll.poll(&mut events, Some(Duration::from_millis(100)));
        loop {
            let length = match socket.recv(&mut buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => panic!("{error}"),
            };
            let sum = u32::from_le_bytes(buffer[..4].try_into().expect("4 bytes"));
            assert_eq!(sum, crc32fast::hash(&buffer[8..length]), "a damaged datagram");
            log.append(&buffer[HEADER_BYTES..length]);
            log.sync(length - HEADER_BYTES);
            ack[HEADER_BYTES] = buffer[4];
            ack[HEADER_BYTES + 8..].copy_from_slice(&buffer[8..16]);
            let sum = crc32fast::hash(&ack[8..]);
            ack[..4].copy_from_slice(&sum.to_le_bytes());
            socket.send_to(&ack, leader).expect("sent");
        }
    }
}

fn bind(node_index: usize) -> UdpSocket {
    let new = || Socket::new(Domain::IPV4, Type::DGRAM, None);
    let socket = hosts::on(node_index, new).expect("a new socket");
    socket.set_nonblocking(true).expect("a non-blocking socket");
    let _ = socket.set_recv_buffer_size(BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(BUFFER_BYTES);
    socket.bind(&hosts::address(node_index).into()).expect("a free port");
    UdpSocket::from_std(socket.into())
}
