//! The common interface of all measured libraries, and a client for it.

use std::error::Error;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use oneshot::{Receiver, RecvError, TryRecvError};

use crate::measure::Client;
use crate::wait::poll_then_park;

pub type Outcome<T> = Result<T, Box<dyn Error>>;

/// Number of entries to keep before a snapshot. The log is compacted when it has twice as many.
pub const KEPT_ENTRIES: u64 = 10_000;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster in this process. The nodes are numbered from 0.
pub trait Cluster: Sized + Sync {
    const NAME: &'static str;
    /// Maximum length of a value.
    const MAX_VALUE_BYTES: usize;

    /// Starts the nodes. `folder` is for the data of systems that store them on disk.
    fn start(nodes: usize, compacts: bool, folder: Option<&Path>) -> Outcome<Self>;

    fn len(&self) -> usize;

    /// Returns the encoded command with this number, for a value of `size` bytes.
    fn command(&self, _number: u64, size: usize) -> Bytes {
        value(size)
    }

    /// Sends a value to a node. The node replies after it has committed and applied the value. If
    /// it rejects the request, the channel is closed.
    fn propose(&self, node: usize, value: Bytes) -> Receiver<()>;

    fn is_leader(&self, node: usize) -> bool;

    /// Returns the last index that a node has applied.
    fn applied(&self, node: usize) -> u64;

    /// Stops a node. It neither replies nor processes messages after that.
    fn kill(&mut self, node: usize);

    /// Starts a stopped node with its previous log.
    fn restart(&mut self, node: usize);

    /// Starts a cluster and waits until a value is committed.
    fn begin(nodes: usize, compacts: bool, folder: Option<&Path>) -> Outcome<Self> {
        let cluster = Self::start(nodes, compacts, folder)?;
        until("timed out waiting for the first commit", || {
            cluster.propose(cluster.leader(), cluster.command(0, 1)).recv().ok()
        });
        Ok(cluster)
    }

    /// Waits until a node is the leader, and returns its number.
    fn leader(&self) -> usize {
        until("timed out waiting for a leader", || {
            (0..self.len()).find(|&node| self.is_leader(node))
        })
    }

    /// Waits until every node has applied the entry at this index.
    fn wait_applied(&self, index: u64) {
        until("timed out waiting for a node to catch up", || {
            (0..self.len()).all(|node| self.applied(node) >= index).then_some(())
        });
    }
}

/// Repeats `get` until it returns a value. Panics with `message` after `TIMEOUT`.
pub fn until<T>(message: &str, mut get: impl FnMut() -> Option<T>) -> T {
    let since = Instant::now();
    loop {
        match get() {
            Some(value) => return value,
            None => assert!(since.elapsed() < TIMEOUT, "{message}"),
        }
        thread::sleep(Duration::from_millis(1));
    }
}

/// How a client waits for a reply.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum WaitStrategy {
    /// Blocks immediately.
    Park,
    /// Polls for a short time before it blocks, like a client of kontiki.
    PollThenPark,
}

/// A client that sends its requests to the leader. It sends rejected requests again, to the new
/// leader.
pub struct RetryingClient<'a, C> {
    cluster: &'a C,
    leader: usize,
    size: usize,
    /// Number of requests so far.
    sent: u64,
    strategy: WaitStrategy,
    /// When the client last reported a rejected request.
    warned_at: Option<Instant>,
}

impl<'a, C: Cluster> RetryingClient<'a, C> {
    pub fn new(cluster: &'a C, size: usize, strategy: WaitStrategy) -> RetryingClient<'a, C> {
        RetryingClient {
            cluster,
            leader: cluster.leader(),
            size,
            sent: 0,
            strategy,
            warned_at: None,
        }
    }

    fn wait_reply(&self, ticket: Receiver<()>) -> Result<(), RecvError> {
        match self.strategy {
            WaitStrategy::Park => ticket.recv(),
            WaitStrategy::PollThenPark => poll_then_park(
                || match ticket.try_recv() {
                    Ok(()) => Some(Ok(())),
                    Err(TryRecvError::Empty) => None,
                    Err(TryRecvError::Disconnected) => Some(Err(RecvError)),
                },
                || ticket.recv_ref(),
            ),
        }
    }

    fn resend(&mut self) -> Receiver<()> {
        let leader = self.cluster.leader();
        // Report the rejection, because it affects the result, but at most once per second.
        if self.warned_at.is_none_or(|last| last.elapsed() > Duration::from_secs(1)) {
            eprintln!(
                "peers: node {} rejected a request, node {leader} is the leader now",
                self.leader
            );
            self.warned_at = Some(Instant::now());
        }
        self.leader = leader;
        self.send()
    }
}

impl<C: Cluster> Client for RetryingClient<'_, C> {
    type Ticket = Receiver<()>;

    fn send(&mut self) -> Receiver<()> {
        self.sent += 1;
        self.cluster.propose(self.leader, self.cluster.command(self.sent, self.size))
    }

    fn wait(&mut self, mut ticket: Receiver<()>) {
        while self.wait_reply(ticket).is_err() {
            ticket = self.resend();
        }
    }

    fn is_done(&mut self, ticket: &mut Receiver<()>) -> bool {
        match ticket.try_recv() {
            Ok(()) => true,
            Err(TryRecvError::Empty) => false,
            Err(TryRecvError::Disconnected) => {
                *ticket = self.resend();
                false
            }
        }
    }
}

pub fn value(size: usize) -> Bytes {
    Bytes::from(vec![b'x'; size])
}
