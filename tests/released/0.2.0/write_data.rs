//! Writes the folder `level_4` with release bf8b7c41. `.ci/build-release` builds it as
//! `target/released/target/debug/write_data`. The argument is an empty directory.
//!
//! | file | state machine of `node0` |
//! |---|---|
//! | `words.txt` | `Words`, which is stored as JSON |
//! | `grid.txt` | `Grid`, which needs MessagePack |
//! | `shared.txt` | `Shared` |
//! | `combined.txt` | `Shared::with(Words)` |
//! | `backup.txt` | a backup of `combined.txt` |
//!
//! Each directory contains the same data twice: with names that start with `snapshot` in its
//! snapshot, and with names that start with `log` in the entries after it. A backup has no log.
//!
//! Older releases have stored the same data, without the calls of higher feature levels:
//!
//! - `0.1.1` has a folder for each level. In `level_2_to_3`, the first part was written at level 2,
//!   and the snapshot after the rise.
//! - `0.1.0/data_86f6c7bd` has the data of level 2, but its `combined.txt` contains `Grid`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{env, fs, mem, thread};

use kontiki::shared::{Shared, SharedClient};
use kontiki::{BoxError, Client, Config, Entry, Event, Fatal, RaftNode, Remote, Replicated};
use serde::{Deserialize, Serialize};
use serde_json::json;

const DAY: Duration = Duration::from_secs(86_400);
/// It lasts until the node stops, and ends soon after the next start.
const SHORT: Duration = Duration::from_secs(4);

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

/// Writes a directory in the format of `tests/common/stored_files.rs`.
fn describe(directory: &Path, to: &Path) -> Result<(), BoxError> {
    let mut text = String::new();
    let mut files = Vec::from_iter(fs::read_dir(directory)?.flatten().map(|file| file.path()));
    files.sort();
    for file in files {
        let bytes = fs::read(&file)?;
        text += &format!("{} {}\n", file.file_name().ok_or("no name")?.display(), bytes.len());
        for (number, block) in bytes.chunks(4096).enumerate() {
            if let Some(last) = block.iter().rposition(|byte| *byte != 0) {
                let hex = String::from_iter(block[..=last].iter().map(|it| format!("{it:02x}")));
                text += &format!("{} {hex}\n", number * 4096);
            }
        }
    }
    Ok(fs::write(to.with_extension("txt"), text)?)
}

/// Writes one directory. Returns false if a snapshot has divided a part, which can happen because
/// its index is random.
fn try_write(out: &Path, kind: &str) -> Result<bool, BoxError> {
    let has_shared = matches!(kind, "shared" | "combined");
    let snapshot_every = if has_shared { 300 } else { 20 };
    // A busy machine must not end the claims of the member.
    let keys = json!({"snapshot_every": snapshot_every, "failure_timeout_ms": 30_000});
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
        }
        Ok(())
    };

    fill("snapshot")?;
    if has_snapshot() {
        return Ok(false);
    }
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
    if has_snapshot() {
        return Ok(false);
    }
    if kind == "combined" {
        remote.backup(out.join("backup"), |_, _| {})?;
        describe(&out.join("backup"), &out.join("backup"))?;
    }
    Ok(true)
}

fn main() -> Result<(), BoxError> {
    let out = Path::new(&env::args().nth(1).ok_or("no directory")?).join("level_4");
    for kind in ["words", "grid", "shared", "combined"] {
        while !try_write(&out, kind)? {
            fs::remove_dir_all(out.join(kind))?;
        }
    }
    Ok(())
}
