//! Measures how long a follower without a log needs to receive a large snapshot while a client
//! writes, and compares this with a plain TCP copy between the same hosts. All nodes run in this
//! process, each in its own namespace, and keep their data in memory.

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use kontiki::{BoxError, Config, Entry, Event, RaftNode, StateMachine};
use serde_json::{Value, json};

use crate::measure::hosts;
use crate::namespaces::NODES;
use crate::node::name;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const SNAPSHOT_EVERY: u64 = 1_000;
/// Pause of the client between two commands.
const CLIENT_PAUSE: Duration = Duration::from_millis(1);
/// Time for which the client is measured without a transfer.
const BASELINE: Duration = Duration::from_secs(1);
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(600);

/// The results of one round.
pub struct Round {
    pub snapshot: Transfer,
    pub copy: Transfer,
}

pub struct Transfer {
    pub seconds: f64,
    /// The rate of the client, as a fraction of its rate without a transfer.
    pub rate_kept: f64,
}

/// A state whose snapshots have the length that the last numeric command has set.
#[derive(Default)]
struct Filler {
    bytes: usize,
}

impl StateMachine for Filler {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.bytes = entry.value().as_u64().map_or(self.bytes, |bytes| bytes as usize);
        Value::Null
    }

    fn query(&self, _: &Value) -> Value {
        Value::Null
    }

    fn snapshot(&self) -> std::result::Result<Vec<u8>, BoxError> {
        Ok(vec![b'x'; self.bytes])
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> std::result::Result<(), BoxError> {
        self.restore_from(&mut snapshot)
    }

    fn restore_from(&mut self, snapshot: &mut dyn Read) -> std::result::Result<(), BoxError> {
        self.bytes = io::copy(snapshot, &mut io::sink())? as usize;
        Ok(())
    }
}

/// Measures this number of rounds with a state of `bytes` bytes. `keys` is the config file.
pub fn run(mut keys: Value, bytes: usize, rounds: usize) -> Result<Vec<Round>> {
    keys["snapshot_every"] = json!(SNAPSHOT_EVERY);
    let config = Config::try_from(keys)?.state_machine(|_| Filler::default());
    let events = config.events();
    let mut nodes: Vec<RaftNode> =
        (0..NODES).map(|number| start(&config, number)).collect::<Result<_>>()?;
    let state_index = fill(&nodes[0], bytes)?;
    for _ in 0..NODES {
        await_snapshot(&events, state_index, false)?;
    }
    let leader_name = nodes[0].check_committed_entry().leader.ok_or("no leader")?;
    let leader = (0..NODES).find(|number| name(*number) == leader_name).ok_or("unknown leader")?;
    let follower = (leader + 1) % NODES;
    // The order is now: leader, follower, third node.
    nodes.rotate_left(leader);
    let mut follower_node = Some(nodes.remove(1));
    let leader_node = &nodes[0];
    let data = vec![b'x'; bytes];
    let round = |_| {
        let (_, usual_rate) = while_writing(leader_node, || {
            thread::sleep(BASELINE);
            Ok(())
        })?;
        let transfer = |(seconds, rate)| Transfer { seconds, rate_kept: rate / usual_rate };
        // The follower stops, and loses its log.
        follower_node = None;
        let snapshot = while_writing(leader_node, || {
            follower_node = Some(start(&config, follower)?);
            await_snapshot(&events, state_index, true)
        })?;
        let copy = while_writing(leader_node, || Ok(copy_over_tcp(&data, leader, follower)?))?;
        Ok(Round { snapshot: transfer(snapshot), copy: transfer(copy) })
    };
    (0..rounds).map(round).collect()
}

fn start(config: &Config, number: usize) -> Result<RaftNode> {
    let start = || {
        let node = RaftNode::new(config, &name(number))?;
        node.start().map(|()| node)
    };
    Ok(hosts::on(number, start)?)
}

/// Makes the state large, and returns the index of this command. The commands before it make the
/// nodes compact their logs, and those after it make them take a snapshot of the large state.
fn fill(node: &RaftNode, bytes: usize) -> Result<u64> {
    let commit_many = || -> Result<()> {
        for _ in 0..20 {
            let pending =
                Vec::from_iter((0..SNAPSHOT_EVERY / 10).map(|_| node.client_request("x")));
            for pending in pending {
                pending?.wait()?;
            }
        }
        Ok(())
    };
    commit_many()?;
    let index = node.client_request(json!(bytes))?.wait()?.index;
    commit_many()?;
    Ok(index)
}

/// Waits until a node has taken or received a snapshot that covers `min_index`.
fn await_snapshot(events: &Receiver<Event>, min_index: u64, is_received: bool) -> Result<()> {
    let deadline = Instant::now() + MAX_TRANSFER_TIME;
    loop {
        if let Event::Snapshot { index, received, .. } = events.recv_deadline(deadline)?
            && index >= min_index
            && received == is_received
        {
            return Ok(());
        }
    }
}

/// Calls `work` while a client sends one command after the other. Returns the duration in seconds,
/// and the commits per second.
fn while_writing(node: &RaftNode, work: impl FnOnce() -> Result<()>) -> Result<(f64, f64)> {
    let (is_over, commits) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                if node.client_request("x").is_ok_and(|pending| pending.wait().is_ok()) {
                    commits.fetch_add(1, Ordering::Relaxed);
                }
                thread::sleep(CLIENT_PAUSE);
            }
        });
        let started = Instant::now();
        let result = work();
        let seconds = started.elapsed().as_secs_f64();
        is_over.store(true, Ordering::Relaxed);
        result.map(|()| (seconds, commits.load(Ordering::Relaxed) as f64 / seconds))
    })
}

/// Copies the data into the memory of another host.
fn copy_over_tcp(data: &[u8], from: usize, to: usize) -> io::Result<()> {
    let listener = hosts::on(to, || TcpListener::bind(hosts::address(to)))?;
    let address = listener.local_addr()?;
    let mut stream = hosts::on(from, || TcpStream::connect(address))?;
    thread::scope(|scope| {
        let sender = scope.spawn(move || stream.write_all(data));
        listener.accept()?.0.read_to_end(&mut Vec::with_capacity(data.len()))?;
        sender.join().expect("the thread does not panic")
    })
}
