//! Writes the folder `level_5` with release 911939c0. `.ci/build-release` builds it as
//! `target/released/911939c0/write_data`. The argument is an empty directory.
//!
//! | file | state machine of `node0` |
//! |---|---|
//! | `words.txt` | `Words`, which is stored as JSON |
//! | `grid.txt` | `Grid`, which needs MessagePack |
//! | `shared.txt` | `Shared` |
//! | `combined.txt` | `Shared::with(Words)`, whose newest segment is a reused file with stale frames |
//! | `backup.txt` | a backup of `combined.txt` |
//! | `restored.txt` | a node that has started from this backup, so its fencing tokens have a base |
//!
//! Each directory contains the same data twice: with names that start with `snapshot` in its
//! snapshot, and with names that start with `log` in the entries after it. In `backup.txt` and
//! `restored.txt`, the snapshot contains both.
//!
//! Older releases have stored the same data, without the calls of higher feature levels:
//!
//! - `0.2.0/level_4` has no reused segment and no `restored.txt`.
//! - `0.1.1` has a folder for each level. In `level_2_to_3`, the first part was written at level 2,
//!   and the snapshot after the rise.
//! - `0.1.0/data_86f6c7bd` has the data of level 2, but its `combined.txt` contains `Grid`.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::time::Duration;
use std::{env, fs, mem, thread};

use kontiki::shared::{Shared, SharedClient};
use kontiki::{
    BoxError, Client, Config, Entry, Event, Fatal, RaftNode, Remote, Replicated, Request, export,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

const DAY: Duration = Duration::from_secs(86_400);
/// It lasts until the node stops, and ends soon after the next start.
const SHORT: Duration = Duration::from_secs(4);
/// Minimum number of equal bytes that are stored as a repetition.
const MIN_RUN_BYTES: usize = 256;

#[derive(Default, Serialize, Deserialize)]
struct Grid {
    cells: BTreeMap<(String, u8), u64>,
    tags: BTreeMap<String, String>,
}

impl Replicated for Grid {
    type Command = (String, u8);
    type Reply = u64;

    fn apply(&mut self, cell: (String, u8), _: &Entry) -> Result<u64, Fatal> {
        let count = self.cells.entry(cell).or_default();
        *count += 1;
        Ok(*count)
    }

    fn on_member_tags(&mut self, _: &str, tags: &BTreeMap<String, String>) {
        self.tags.extend(tags.clone());
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Words(BTreeMap<String, u64>);

impl Replicated for Words {
    type Command = String;
    type Reply = u64;

    fn apply(&mut self, word: String, _: &Entry) -> Result<u64, Fatal> {
        let count = self.0.entry(word).or_default();
        *count += 1;
        Ok(*count)
    }
}

/// Sends the command twice, the second time with the name of the part as its id.
fn fill_typed<S>(node: &RaftNode, part: &str, command: S::Command) -> Result<(), BoxError>
where
    S: Replicated<Command: Clone>,
{
    let client = Client::<S>::new(node);
    client.command(command.clone()).wait()?;
    client.command_once(part, command).wait()?;
    Ok(())
}

/// The map `PART numbers` records the versions and tokens that the clients have received.
fn fill_shared(node: &RaftNode, remote: &Remote, part: &str) -> Result<(), BoxError> {
    let name = |name: &str| format!("{part} {name}");
    let (member, leased) = (SharedClient::new(node), SharedClient::remote(remote).lease(DAY));
    let record = |key, number: u64| member.map(name("numbers")).put(key, &number).wait();

    let map = leased.map(name("map"));
    record("kept", map.put("kept", &json!({"text": "é\"", "list": [1.5, u64::MAX]})).wait()?)?;
    record("removed", map.put("removed", &json!(1)).wait()?)?;
    map.remove("removed").wait()?;
    map.expiring(DAY).put("day", &json!(2)).wait()?;
    map.expiring(SHORT).put("short", &json!(3)).wait()?;
    member.counter(name("counter")).add(-7).wait()?;

    let queue = leased.queue::<String>(name("queue"));
    for job in ["done", "leased", "member", "waiting"] {
        queue.push(&job.to_string()).wait()?;
    }
    queue.take().wait()?.done().wait()?;
    mem::forget(queue.take().wait()?);
    mem::forget(member.queue::<String>(name("queue")).take().wait()?);

    leased.lock(name("released")).acquire().wait()?.release().wait()?;
    for (lock, client) in [("day", &leased), ("short", &leased.lease(SHORT)), ("member", &member)] {
        let guard = client.lock(name(lock)).acquire().wait()?;
        record(lock, guard.token())?;
        mem::forget(guard);
    }
    // This client waits behind the short lease.
    let (waiter, lock) = (leased.clone(), name("handed"));
    let guard = leased.lease(SHORT).lock(&lock).acquire().wait()?;
    record("handed", guard.token())?;
    mem::forget(guard);
    thread::spawn(move || waiter.lock(lock).acquire().wait().map(mem::forget));
    thread::sleep(Duration::from_millis(100));
    Ok(())
}

/// Uses the calls that need feature level 3.
fn fill_level_3(node: &RaftNode, remote: &Remote, part: &str) -> Result<(), BoxError> {
    let name = |name: &str| format!("{part} {name}");
    let member = SharedClient::new(node).label("member");
    let leased = SharedClient::remote(remote).lease(DAY).label("remote");

    for (key, client) in [("day", &leased), ("member", &member)] {
        mem::forget(client.map(name("held")).hold(key, &key.to_string()).wait()?);
    }
    for (job, delay) in [("day", DAY), ("short", SHORT)] {
        leased.queue(name("delayed")).push_after(delay, &job.to_string()).wait()?;
    }
    for (queue, limit) in [("set aside", 1), ("failed once", 2)] {
        let queue = leased.queue::<String>(name(queue)).attempts(limit);
        queue.push(&"bad".to_string()).wait()?;
        drop(queue.take().wait()?);
    }
    let broken = leased.lock(name("broken")).acquire().wait()?;
    member.lock(name("broken")).break_lock(broken.token()).wait()?;
    mem::forget(broken);

    let guard = leased.lock(name("published")).publishing(&[7]).acquire().wait()?;
    let (map, counter) = (leased.map(name("together")), leased.counter(name("set")));
    counter.set(40).wait()?;
    let transaction = leased.transaction().if_held(&guard).if_version(&map, "key", None);
    let transaction = transaction.put(&map, "key", &guard.token()).add(&counter, 2);
    transaction.push(&leased.queue(name("together")), &1).commit().wait()?;
    mem::forget(guard);
    Ok(())
}

/// Uses the calls that need feature level 4.
fn fill_level_4(node: &RaftNode, remote: &Remote, part: &str) -> Result<(), BoxError> {
    let name = |name: &str| format!("{part} {name}");
    let leased = SharedClient::remote(remote).lease(DAY).label("remote");
    let numbers = SharedClient::new(node).map(name("numbers"));
    let record = |key, number: u64| numbers.put(key, &number).wait();

    let map = leased.map::<u8>(name("prefixes"));
    for key in ["a/1", "a/2", "b/1", "renewed"] {
        map.put(key, &1).wait()?;
    }
    map.prefix("a/").remove_all().wait()?;
    let transaction = leased.transaction().if_empty(&map.prefix("a/"));
    transaction.remove_all(&map.prefix("b/")).commit().wait()?;
    map.renew("renewed", DAY).wait()?;
    mem::forget(leased.map(name("tried")).try_hold("key", &1).wait()?);

    let queue = leased.queue::<String>(name("jobs")).delays([DAY]);
    for job in ["failed", "retried", "set aside", "running", "put back", "cancelled"] {
        record(job, queue.push(&job.to_string()).wait()?)?;
    }
    queue.take().wait()?.fail("first").wait()?;
    queue.take().wait()?.retry_after(DAY, "second").wait()?;
    queue.attempts(1).take().wait()?.fail("third").wait()?;
    mem::forget(queue.take().wait()?);
    queue.take().wait()?.put_back().wait()?;
    queue.cancel(numbers.get("cancelled").wait()?.ok_or("no id")?.value).wait()?;

    leased.lock(name("at least")).at_least(DAY).acquire().wait()?.release().wait()?;
    let shards = leased.shards(name("shards"), 1);
    let shard = shards.acquire().wait()?;
    record("shard", shard.token())?;
    mem::forget((shards, shard));
    Ok(())
}

/// Uses the calls that are new in 0.3.0.
fn fill_level_5(node: &RaftNode, remote: &Remote, part: &str) -> Result<(), BoxError> {
    let map = SharedClient::remote(remote).map::<u8>(format!("{part} conditions"));
    let version = map.put("renewed", &1).wait()?;
    assert!(map.compare_and_renew("renewed", version, DAY).wait()?);
    map.put("permanent", &2).wait()?;
    assert!(!map.compare_and_renew("permanent", version, DAY).wait()?);

    let map = SharedClient::new(node).map::<u8>(format!("{part} conditions"));
    for _ in 0..3 {
        map.modify("modified", |count| count.unwrap_or(0) + 1).wait()?;
    }
    Ok(())
}

/// Commits large commands without an effect, until the log continues in the file of an obsolete
/// segment. Only segments of the full 16 MiB are reused, so the value repeats one byte.
fn reuse_segment(node: &RaftNode, directory: &Path) -> Result<(), BoxError> {
    let map = SharedClient::new(node).map::<String>("padding");
    let value = "x".repeat(250_000);
    while newest_nonce(directory)? == [0; 4] {
        map.compare_and_set("missing", Some(1), &value).wait()?;
    }
    Ok(())
}

/// Returns the nonce of the newest segment. `src/storage/format.rs` has the positions.
fn newest_nonce(directory: &Path) -> Result<[u8; 4], BoxError> {
    let manifest = fs::read(directory.join("node"))?;
    let number = u64::from_le_bytes(manifest[32..40].try_into()?);
    let mut head = [0; 96];
    fs::File::open(directory.join(format!("log-{number}")))?.read_exact(&mut head)?;
    Ok(head[92..].try_into()?)
}

/// Writes a directory in the format of `tests/common/stored_files.rs`.
fn describe(directory: &Path, to: &Path) -> Result<(), BoxError> {
    // The node still runs, so all files are read before the slow conversion.
    let mut files = BTreeMap::new();
    for file in fs::read_dir(directory)? {
        let file = file?;
        files.insert(file.file_name(), fs::read(file.path())?);
    }
    let mut text = String::new();
    for (name, bytes) in files {
        text += &format!("{} {}\n", name.display(), bytes.len());
        text += &describe_bytes(&bytes);
    }
    Ok(fs::write(to.with_extension("txt"), text)?)
}

fn describe_bytes(bytes: &[u8]) -> String {
    let literal = |start: usize, end: usize| {
        let hex = String::from_iter(bytes[start..end].iter().map(|it| format!("{it:02x}")));
        if hex.is_empty() { hex } else { format!("{start} {hex}\n") }
    };
    let mut text = String::new();
    let mut described = 0;
    let mut position = 0;
    for run in bytes.chunk_by(|a, b| a == b) {
        if run.len() >= MIN_RUN_BYTES {
            text += &literal(described, position);
            if run[0] != 0 {
                text += &format!("{position} {:02x} {}\n", run[0], run.len());
            }
            described = position + run.len();
        }
        position += run.len();
    }
    text + &literal(described, position)
}

/// Writes one directory. Returns false if a snapshot has divided a part, which can happen because
/// its index is random.
fn try_write(out: &Path, kind: &str) -> Result<bool, BoxError> {
    let has_shared = matches!(kind, "shared" | "combined");
    let snapshot_every = if has_shared { 300 } else { 20 };
    // A busy machine must not end the claims of the member.
    let keys = json!({
        "snapshot_every": snapshot_every, "snapshot_every_bytes": 4 << 20,
        "failure_timeout_ms": 30_000,
    });
    let config = Config::local(["node0"])?.data_dir(out.join(kind))?.with(keys)?;
    let config = config.tags("node0", [("zone", "old")])?;
    let config = match kind {
        "words" => config.state_machine(|_| Words::default()),
        "grid" => config.state_machine(|_| Grid::default()),
        "shared" => config.state_machine(|_| Shared::default()),
        _ => config.state_machine(|_| Shared::with(Words::default())),
    };
    let events = config.events();
    let has_snapshot = || events.try_iter().any(|it| matches!(it, Event::Snapshot { .. }));
    let node = RaftNode::new(&config, "node0")?;
    node.start()?;
    let remote = Remote::connect(&config)?;
    let fill = |part: &str| -> Result<(), BoxError> {
        match kind {
            "words" | "combined" => fill_typed::<Words>(&node, part, part.to_string())?,
            "grid" => fill_typed::<Grid>(&node, part, (part.to_string(), 1))?,
            _ => {}
        }
        if has_shared {
            fill_shared(&node, &remote, part)?;
            fill_level_3(&node, &remote, part)?;
            fill_level_4(&node, &remote, part)?;
            fill_level_5(&node, &remote, part)?;
        }
        Ok(())
    };

    if kind == "combined" {
        reuse_segment(&node, &out.join(kind).join("node0"))?;
    }
    // The node saves the snapshots of the initial state and of the large commands in this time.
    thread::sleep(Duration::from_secs(2));
    events.try_iter().for_each(drop);

    fill("snapshot")?;
    if has_snapshot() {
        node.stop();
        return Ok(false);
    }
    // A comparison can cause a snapshot, so the second part has none.
    node.client_request(Request::compare_states())?.wait()?;
    while !has_snapshot() {
        match kind {
            "words" => drop(Client::<Words>::new(&node).command(String::new()).wait()?),
            "grid" => drop(Client::<Grid>::new(&node).command((String::new(), 0)).wait()?),
            _ => drop(SharedClient::new(&node).counter("padding").add(1).wait()?),
        }
        thread::sleep(Duration::from_millis(20));
    }
    fill("log")?;
    // The files are those of a crash: the node has given up nothing.
    describe(&out.join(kind).join("node0"), &out.join(kind))?;
    let is_undivided = !has_snapshot();
    if is_undivided && kind == "combined" {
        remote.backup(out.join("backup"), |_, _| {})?;
        describe(&out.join("backup"), &out.join("backup"))?;
    }
    // The forgotten guards would keep the node running.
    node.stop();
    Ok(is_undivided)
}

/// Starts a new cluster from the backup, and stops it, which saves a snapshot.
fn write_restored(out: &Path) -> Result<(), BoxError> {
    let data_dir = out.join("restored");
    export(out.join("backup"), data_dir.join("node0"))?;
    let config = Config::local(["node0"])?.data_dir(&data_dir)?;
    let node = RaftNode::new(config.state_machine(|_| Shared::with(Words::default())), "node0")?;
    node.start()?;
    SharedClient::new(&node).counter("padding").add(1).wait()?;
    node.stop();
    describe(&data_dir.join("node0"), &data_dir)
}

fn main() -> Result<(), BoxError> {
    let out = Path::new(&env::args().nth(1).ok_or("no directory")?).join("level_5");
    for kind in ["words", "grid", "shared", "combined"] {
        while !try_write(&out, kind)? {
            fs::remove_dir_all(out.join(kind))?;
        }
    }
    write_restored(&out)
}
