//! Replicated structures: a map with compare-and-set, counters, queues, locks, and a leader
//! election. Three nodes share them in this program: `cargo run --example structures`.

use std::collections::{BTreeMap, VecDeque};
use std::{sync::mpsc, thread, time::Duration};

use kontiki::{BoxError, Client, Config, Entry, Fatal, Liveness, PendingReply, RaftNode};
use kontiki::{Replicated, RequestError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Maximum nesting depth of an item. The JSON of the state has at most 127 levels, and an item is
/// nested more deeply there than in its command. Without a limit, one item can prevent snapshots.
const MAX_ITEM_DEPTH: usize = 100;

/// The replicated structures.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Shared {
    pub(crate) map: BTreeMap<String, Value>,
    counters: BTreeMap<String, i64>,
    queues: BTreeMap<String, VecDeque<Value>>,
    /// The items that workers have taken, but not finished.
    taken: Vec<Taken>,
    /// The owner of each lock, and its fencing token.
    locks: BTreeMap<String, (String, u64)>,
    /// The nodes that are up, each with the index of the entry that declared it up.
    up: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
struct Taken {
    queue: String,
    worker: String,
    token: u64,
    item: Value,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// Sets a value of the map if the current value is `expected`, and returns whether it was. A
    /// missing value is equal to `null`.
    CompareAndSet { key: String, expected: Value, new: Value },
    /// Adds a number to a counter, and returns the sum.
    Add(String, i64),
    /// Appends an item to a queue, and returns its length, or `null` if the item is too deep.
    Push(String, Value),
    /// Takes the first item of a queue. Returns it with a token, or `null` if the queue is empty or
    /// `up_since` is outdated. A worker has one item of a queue at a time, and receives it again
    /// until it is done. Therefore, the command can be repeated after an error. If the worker
    /// fails, the item returns to the queue, so it can be processed twice. The example
    /// `failure_detector` shows how workers wait for items.
    Take { queue: String, worker: String, up_since: u64 },
    /// Deletes a taken item. Returns whether the worker still had it.
    Done(u64),
    /// Takes a lock until its owner unlocks it or is down. Returns the fencing token, which
    /// increases with each owner, or `null` if another node has the lock or `up_since` is outdated.
    /// `up_since` is the `Status::fencing_token` of the owner. It makes late requests of an earlier
    /// run invalid.
    Lock { name: String, owner: String, up_since: u64 },
    /// Releases a lock with its fencing token. Returns whether the token was valid.
    Unlock(String, u64),
}

impl Replicated for Shared {
    type Command = Command;
    type Reply = Value;
    fn apply(&mut self, command: Command, entry: &Entry) -> Result<Value, Fatal> {
        Ok(match command {
            Command::CompareAndSet { key, expected, new } => {
                let is_expected = *self.map.get(&key).unwrap_or(&Value::Null) == expected;
                if is_expected {
                    self.map.insert(key, new);
                }
                json!(is_expected)
            }
            Command::Add(name, amount) => {
                let counter = self.counters.entry(name).or_default();
                *counter = counter.saturating_add(amount);
                json!(counter)
            }
            Command::Push(_, item) if depth(&item) > MAX_ITEM_DEPTH => Value::Null,
            Command::Push(name, item) => {
                let queue = self.queues.entry(name).or_default();
                queue.push_back(item);
                json!(queue.len())
            }
            Command::Take { queue, worker, up_since } => {
                if self.up.get(&worker) != Some(&up_since) {
                    return Ok(Value::Null);
                }
                let is_same = |taken: &&Taken| taken.queue == queue && taken.worker == worker;
                if let Some(taken) = self.taken.iter().find(is_same) {
                    return Ok(json!(taken));
                }
                let item = self.queues.get_mut(&queue).and_then(VecDeque::pop_front);
                let taken = item.map(|item| Taken { queue, worker, token: entry.index, item });
                let reply = json!(taken);
                self.taken.extend(taken);
                reply
            }
            Command::Done(token) => {
                json!(self.taken.extract_if(.., |taken| taken.token == token).next().is_some())
            }
            Command::Lock { name, owner, up_since } => {
                if self.up.get(&owner) != Some(&up_since) {
                    return Ok(Value::Null);
                }
                let new = (owner.clone(), entry.index);
                let (current, token) = self.locks.entry(name).or_insert(new);
                json!((*current == owner).then_some(token))
            }
            Command::Unlock(name, token) => {
                let is_owner = self.locks.get(&name).is_some_and(|lock| lock.1 == token);
                if is_owner {
                    self.locks.remove(&name);
                }
                json!(is_owner)
            }
        })
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        self.locks.retain(|_, (owner, _)| owner != member);
        for taken in self.taken.extract_if(.., |taken| taken.worker == member) {
            self.queues.entry(taken.queue).or_default().push_front(taken.item);
        }
        self.up.remove(member);
        if liveness.up {
            self.up.insert(member.to_string(), liveness.index);
        }
    }
}

/// Returns the number of nested arrays and objects.
fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

const PAUSE: Duration = Duration::from_millis(20);

/// Repeats a request until its outcome is known. The request must be safe to repeat.
fn repeat<T>(request: impl Fn() -> PendingReply<T>) -> Result<T, RequestError> {
    loop {
        match request().wait() {
            Err(error) if error.is_retryable() || error == RequestError::Unknown => {
                thread::sleep(PAUSE);
            }
            result => return result,
        }
    }
}

/// This node has won an election. It releases the lock on drop, also after a panic.
pub(crate) struct Leadership<'a> {
    shared: &'a Client<Shared>,
    election: &'static str,
    /// The fencing token. Each new leader has a greater one.
    pub(crate) token: u64,
}

impl Leadership<'_> {
    /// Asks the cluster whether this node still leads. Blocks until the answer arrives. Returns
    /// `false` if there is none within `request_timeout_ms`.
    pub(crate) fn is_valid(&self) -> bool {
        let (election, token) = (self.election, self.token);
        let has_lock =
            move |shared: &Shared| shared.locks.get(election).is_some_and(|lock| lock.1 == token);
        self.shared.query(has_lock).wait() == Ok(true)
    }
}

impl Drop for Leadership<'_> {
    fn drop(&mut self) {
        let unlock = || Command::Unlock(self.election.to_string(), self.token);
        // After an error, this node has stopped. The lock ends when the node is marked down.
        let _ = repeat(|| self.shared.command(unlock()));
    }
}

/// Takes part in an election until this node stops or fails, and returns the reason. Calls `lead`
/// each time the node wins.
///
/// `lead` must return soon after the leadership has become invalid, so it should check this before
/// each step of its work. Another node may already lead during the last step. Systems that the step
/// changes can reject requests with an outdated token.
pub(crate) fn campaign(
    shared: &Client<Shared>,
    election: &'static str,
    lead: impl Fn(&Leadership),
) -> Result<(), RequestError> {
    let name = shared.node().check_committed_entry().node;
    loop {
        // If a reply was lost, this node has the lock without knowing it.
        repeat(|| {
            let name = name.clone();
            shared.wait_until(move |shared| {
                shared.locks.get(election).is_none_or(|(owner, _)| *owner == name).then_some(())
            })
        })?;
        let Some(up_since) = shared.node().check_committed_entry().fencing_token else {
            thread::sleep(PAUSE); // this node is not up yet
            continue;
        };
        let lock = || Command::Lock { name: election.to_string(), owner: name.clone(), up_since };
        // The local state can be outdated. Only a reply shows that this node has the lock.
        if let Some(token) = repeat(|| shared.command(lock()))?.as_u64() {
            lead(&Leadership { shared, election, token });
        }
    }
}

fn main() -> Result<(), BoxError> {
    env_logger::init(); // RUST_LOG=info shows the elections
    let names = ["a", "b", "c"];
    let config = Config::local(names)?.state_machine(|_| Shared::default());
    let nodes = names.map(|name| RaftNode::new(&config, name).expect("a new node"));
    let (wins, winners) = mpsc::channel();
    for (node, name) in nodes.iter().zip(names) {
        node.start()?;
        let (shared, wins) = (Client::new(node), wins.clone());
        let lead = move |leadership: &Leadership| {
            _ = wins.send((name, leadership.token));
            while leadership.is_valid() {
                thread::sleep(Duration::from_millis(100)); // one step of the leader's work
            }
        };
        thread::spawn(move || campaign(&shared, "leader", lead));
    }
    let shared = Client::<Shared>::new(&nodes[0]);
    let (key, expected, new) = ("color".to_string(), Value::Null, json!("red"));
    println!("set: {}", shared.command(Command::CompareAndSet { key, expected, new }).wait()?);
    println!("visits: {}", shared.command(Command::Add("visits".into(), 1)).wait()?);

    println!("queue length: {}", shared.command(Command::Push("jobs".into(), json!(7))).wait()?);
    let up_since = shared.wait_until(|shared| shared.up.get("a").copied()).wait()?;
    let (queue, worker) = ("jobs".to_string(), "a".to_string());
    let taken = shared.command(Command::Take { queue, worker, up_since }).wait()?;
    println!("next job: {}", taken["item"]);
    let token = taken["token"].as_u64().ok_or("the queue is empty")?;
    println!("done: {}", shared.command(Command::Done(token)).wait()?);

    let (leader, token) = winners.recv()?;
    println!("{leader} leads with the fencing token {token}");
    nodes.iter().find(|node| node.check_committed_entry().node == leader).map(RaftNode::stop);
    let (leader, token) = winners.recv()?;
    println!("after its failure, {leader} leads with the fencing token {token}");
    nodes.iter().for_each(RaftNode::stop);
    Ok(())
}
