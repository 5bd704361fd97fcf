//! The process of one node, which performs one step and prints its cost.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use kontiki::{
    Client, Config, Entry, Event, Fatal, RaftNode, Replicated, Request, Restorable, StateView,
};
use serde_json::{Value, json};

use crate::Result;
use crate::process::{cpu_time, rss_kb};

/// The time and the CPU time in milliseconds, and the peak memory in megabytes.
pub type Cost = [f64; 3];

const LEADER: &str = "leader";
pub const MEMBER: &str = "member";
/// Number of pending commands while the log is filled.
const WINDOW: usize = 1_024;
/// Length of the text in a command, which gives it 64 bytes of JSON.
const TEXT_BYTES: usize = 58;
/// The config keys `snapshot_every` and `snapshot_every_bytes` in the cases with snapshots. The log
/// keeps few entries, so that a new member needs the snapshot.
const SNAPSHOT_EVERY: u64 = 100;
const SNAPSHOT_EVERY_BYTES: usize = 100_000;
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// A key-value state. A command contains the number of keys to add, and a text that is ignored. So
/// the size of the state is independent of the size of the log.
#[derive(Default)]
struct Store(BTreeMap<String, String>);

impl Replicated for Store {
    type Command = (u64, String);
    type Reply = u64;

    fn apply(&mut self, (keys, _): (u64, String), entry: &Entry) -> Result<u64, Fatal> {
        self.0.extend((0..keys).map(|key| (format!("key-{key:012}"), format!("{key:032}"))));
        Ok(entry.index)
    }
}

/// Saves the state like a type that derives `Serialize` and `Deserialize`.
impl Restorable for Store {
    fn save_snapshot(&self) -> Result<Vec<u8>> {
        self.0.save_snapshot()
    }

    fn state_view(&self) -> Result<StateView> {
        self.0.state_view()
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<()> {
        self.0.load_snapshot(snapshot)
    }
}

/// Performs the step of this task, and prints its cost as the last line.
pub fn run(task: &Value) -> Result<()> {
    let text = |key: &str| task[key].as_str().ok_or(format!("no {key} in {task}"));
    let (step, case) = (text("step")?, text("case")?);
    let size = task["size"].as_u64().ok_or("no size")?;
    let config = config(task, step == "catch up")?;
    let idle_kb = rss_kb();
    let mut meter = Meter::start()?;
    let node = RaftNode::new(&config, if step == "catch up" { MEMBER } else { LEADER })?;
    node.start()?;
    let client = Client::<Store>::new(&node);
    // A query waits until the node has applied all committed entries.
    let count_keys = || client.query(|store| store.0.len() as u64).wait();
    if step == "catch up" {
        println!("started");
        meter = Meter::start()?;
        wait_for_membership(&node)?;
    }
    let keys = count_keys()?;
    match step {
        "fill" => fill(&config, &client, case, size)?,
        "snapshot" => {
            meter = Meter::start()?;
            create_snapshot(&config, &client)?;
        }
        "lead" => {
            println!("started");
            wait_for_input()?;
            meter = Meter::start()?;
            let address = format!("127.0.0.1:{}", task["member_port"]);
            node.client_request(Request::add_learner(MEMBER, address.as_str()))?.wait()?;
            wait_for_input()?;
        }
        _ => assert_eq!(keys, if case == "keys" { size } else { 0 }, "keys are missing"),
    }
    let cost = meter.cost(idle_kb)?;
    if step == "lead" {
        node.client_request(Request::remove_member(MEMBER))?.wait()?;
    } else if step == "catch up" {
        println!("caught up");
        wait_for_input()?;
    }
    println!("{}", json!(cost));
    Ok(())
}

fn config(task: &Value, is_member: bool) -> Result<Config> {
    let address = |port: &Value| json!({"ip": "127.0.0.1", "port": port});
    let (entries, bytes) = match task["case"] == "entries" {
        true => (1_000_000_000, 1_000_000_000_000),
        false => (SNAPSHOT_EVERY, SNAPSHOT_EVERY_BYTES as u64),
    };
    let mut keys = json!({
        "nodes": {LEADER: address(&task["port"])},
        "data_dir": task["data_dir"], "request_timeout_ms": TIMEOUT.as_millis() as u64,
        "snapshot_every": entries, "snapshot_every_bytes": bytes, "secret": false,
    });
    if is_member {
        keys["nodes"][MEMBER] = address(&task["member_port"]);
    }
    Ok(Config::try_from(keys)?.state_machine(|_| Store::default()))
}

/// Commits `size` entries, ids or keys. A snapshot then covers the ids and the keys.
fn fill(config: &Config, client: &Client<Store>, case: &str, size: u64) -> Result<()> {
    let mut pending = VecDeque::new();
    for number in 0..if case == "keys" { 2 * SNAPSHOT_EVERY } else { size } {
        let command = (0, "x".repeat(TEXT_BYTES));
        pending.push_back(match case {
            "ids" => client.command_once(format!("67e55044-10b1-426f-9247-{number:012x}"), command),
            _ => client.command(command),
        });
        if pending.len() == WINDOW {
            pending.pop_front().expect("a pending command").wait()?;
        }
    }
    pending.into_iter().try_for_each(|reply| reply.wait().map(drop))?;
    if case == "keys" {
        client.command((size, String::new())).wait()?;
    }
    if case != "entries" {
        create_snapshot(config, client)?;
    }
    Ok(())
}

/// Commits a command that makes a snapshot due, and waits until the snapshot is saved.
fn create_snapshot(config: &Config, client: &Client<Store>) -> Result<()> {
    let events = config.events();
    let last = client.command((0, "x".repeat(SNAPSHOT_EVERY_BYTES))).wait()?;
    while !matches!(events.recv_timeout(TIMEOUT)?, Event::Snapshot { index, .. } if index >= last) {
    }
    Ok(())
}

/// Waits until the new member has received the entry that adds it.
fn wait_for_membership(node: &RaftNode) -> Result<()> {
    let started = Instant::now();
    while !node.check_committed_entry().members.iter().any(|member| member.name == MEMBER) {
        if started.elapsed() > TIMEOUT {
            return Err("timed out waiting for the member to be added".into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Blocks until the input has another line, or ends.
fn wait_for_input() -> io::Result<()> {
    io::stdin().read_line(&mut String::new()).map(drop)
}

/// Measures the cost of a step.
struct Meter {
    started: Instant,
    cpu_time: Duration,
}

impl Meter {
    fn start() -> io::Result<Meter> {
        // Reset the peak memory to the current value.
        fs::write("/proc/self/clear_refs", "5")?;
        Ok(Meter { started: Instant::now(), cpu_time: cpu_time() })
    }

    /// Returns the cost since the start. `idle_kb` of the memory do not count.
    fn cost(&self, idle_kb: u64) -> Result<Cost> {
        let [time, cpu_time] = [self.started.elapsed(), cpu_time() - self.cpu_time];
        let status = fs::read_to_string("/proc/self/status")?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or("no VmHWM")?;
        let peak_kb: u64 = line.trim().trim_end_matches(" kB").parse()?;
        let megabytes = peak_kb.saturating_sub(idle_kb) as f64 * 1024.0 / 1e6;
        Ok([time.as_secs_f64() * 1e3, cpu_time.as_secs_f64() * 1e3, megabytes])
    }
}
