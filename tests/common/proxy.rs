//! A proxy between remote clients and nodes that delays datagrams, limits their rate and loses them.
//!
//! ```text
//!   client ──► socket for the node ──► `to_nodes` ──► socket for the client ──► node
//! ```
//!
//! A client learns the addresses of the voters, and could then avoid the proxy. To prevent this, give
//! the cluster a relay, whose addresses ignore clients.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kontiki::Config;
use mio::net::UdpSocket;
use mio::{Events, Interest, Poll, Token, Waker};
use serde_json::{Value, json};

use super::relay::socket;
use super::rng::TestRng;
use super::{Cluster, address};

/// A datagram is lost if it would wait longer than this for the rate limit.
const MAX_QUEUE: Duration = Duration::from_millis(100);
const WAKER: Token = Token(usize::MAX);

/// One direction of the network. The default has no faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Path {
    pub delay: Duration,
    pub bits_per_second: Option<u64>,
    pub loss_percent: u32,
}

impl Path {
    pub fn with_delay(delay: Duration) -> Path {
        Path { delay, ..Path::default() }
    }

    pub fn with_loss(loss_percent: u32) -> Path {
        Path { loss_percent, ..Path::default() }
    }
}

/// Its thread stops on drop.
pub struct Proxy {
    /// The addresses that clients use, in the order of the nodes.
    pub addresses: Vec<SocketAddr>,
    /// The paths to the nodes and to the clients. `None` stops the thread.
    paths: Arc<Mutex<Option<[Path; 2]>>>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Creates a proxy without faults for the nodes at these addresses.
    pub fn new(nodes: &[SocketAddr]) -> Proxy {
        let poll = Poll::new().expect("a poll");
        let waker = Waker::new(poll.registry(), WAKER).expect("a waker");
        let mut runner = Runner {
            poll,
            sockets: Vec::new(),
            nodes: nodes.to_vec(),
            clients: Vec::new(),
            free_at: [Instant::now(); 2],
            in_transit: BTreeMap::new(),
            received: 0,
            rng: TestRng::new(1),
        };
        let addresses = nodes.iter().map(|_| runner.add_socket()).collect();
        let paths = Arc::new(Mutex::new(Some([Path::default(); 2])));
        let theirs = Arc::clone(&paths);
        let thread = std::thread::Builder::new().name("proxy".into());
        let thread = Some(thread.spawn(move || runner.run(&theirs)).expect("a thread"));
        Proxy { addresses, paths, waker, thread }
    }

    /// Sets both directions from now on. All nodes and clients share their rate limits.
    pub fn set_paths(&self, to_nodes: Path, to_clients: Path) {
        *self.paths.lock().expect("no panic") = Some([to_nodes, to_clients]);
    }

    /// Returns the config of the cluster with the addresses of the proxy.
    pub fn config(&self, cluster: &Cluster) -> Config {
        let nodes = cluster.names.iter().zip(&self.addresses);
        let nodes = Value::from_iter(nodes.map(|(name, address)| (name, json!(address))));
        cluster.configs[0].clone().with(json!({ "nodes": nodes })).expect("valid nodes")
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        *self.paths.lock().expect("no panic") = None;
        self.waker.wake().expect("the proxy's thread wakes up");
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The proxy's thread.
struct Runner {
    poll: Poll,
    /// One for each of `nodes`, and then one for each of `clients`.
    sockets: Vec<UdpSocket>,
    nodes: Vec<SocketAddr>,
    /// Each client, with the index of the node to which it sends.
    clients: Vec<(SocketAddr, usize)>,
    /// When each direction has sent its queue.
    free_at: [Instant; 2],
    /// By the time of their arrival and their number.
    in_transit: BTreeMap<(Instant, u64), Datagram>,
    received: u64,
    rng: TestRng,
}

struct Datagram {
    socket_index: usize,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Runner {
    fn add_socket(&mut self) -> SocketAddr {
        let (address, token) = (address(), Token(self.sockets.len()));
        let mut socket = socket(address);
        self.poll.registry().register(&mut socket, token, Interest::READABLE).expect("a socket");
        self.sockets.push(socket);
        address
    }

    fn run(mut self, paths: &Mutex<Option<[Path; 2]>>) {
        let (mut events, mut buffer) = (Events::with_capacity(64), vec![0; 65_536]);
        loop {
            let next = self.in_transit.keys().next();
            let wait = next.map(|(at, _)| at.saturating_duration_since(Instant::now()));
            // A signal can interrupt it.
            let _ = self.poll.poll(&mut events, wait);
            let Some(paths) = *paths.lock().expect("no panic") else { return };
            for Token(index) in events.iter().map(|it| it.token()).filter(|it| *it != WAKER) {
                loop {
                    match self.sockets[index].recv_from(&mut buffer) {
                        Ok((length, from)) => self.take(index, from, &buffer[..length], &paths),
                        Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                        // It concerns an earlier datagram that was not delivered.
                        Err(_) => {}
                    }
                }
            }
            let now = Instant::now();
            while let Some(due) = self.in_transit.first_entry().filter(|it| it.key().0 <= now) {
                let Datagram { socket_index, to, bytes } = due.remove();
                let _ = self.sockets[socket_index].send_to(&bytes, to);
            }
        }
    }

    fn take(&mut self, index: usize, from: SocketAddr, bytes: &[u8], paths: &[Path; 2]) {
        let (direction, (to, socket_index)) = match index.checked_sub(self.nodes.len()) {
            None => (0, (self.nodes[index], self.socket_of_client(from, index))),
            Some(client_index) => (1, self.clients[client_index]),
        };
        let (path, now) = (paths[direction], Instant::now());
        let start = self.free_at[direction].max(now);
        if self.rng.happens(path.loss_percent) || start > now + MAX_QUEUE {
            return;
        }
        let sending_us = path.bits_per_second.map_or(0, |it| bytes.len() as u64 * 8_000_000 / it);
        self.free_at[direction] = start + Duration::from_micros(sending_us);
        self.received += 1;
        let key = (self.free_at[direction] + path.delay, self.received);
        self.in_transit.insert(key, Datagram { socket_index, to, bytes: bytes.to_vec() });
    }

    fn socket_of_client(&mut self, client: SocketAddr, node_index: usize) -> usize {
        let known = self.clients.iter().position(|it| *it == (client, node_index));
        let client_index = known.unwrap_or_else(|| {
            self.add_socket();
            self.clients.push((client, node_index));
            self.clients.len() - 1
        });
        self.nodes.len() + client_index
    }
}
