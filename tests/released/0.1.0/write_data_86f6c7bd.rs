//! Writes the directories in `data_86f6c7bd` with commit 86f6c7bd, at feature level 2. To run it,
//! use this file as `examples/health.rs` of that commit. The argument is an empty directory.
//!
//! | file | state machine of `node0` |
//! |---|---|
//! | `grid.txt` | `Grid`, which needs MessagePack |
//! | `shared.txt` | `Shared` |
//! | `combined.txt` | `Shared::with(Grid)` |
//! | `export.txt`, `backup.txt` | copies of `combined.txt` |
//!
//! Each directory contains the same data twice: with names that start with `snapshot` in its
//! snapshot, and with names that start with `log` in the entries after it. A backup has no log.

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

fn fill_grid(node: &RaftNode, part: &str) -> Result<(), BoxError> {
    let grid = Client::<Grid>::new(node);
    grid.command((part.to_string(), 1)).wait()?;
    grid.command_once(part, (part.to_string(), 1)).wait()?;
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

fn main() -> Result<(), BoxError> {
    let out = Path::new(&env::args().nth(1).ok_or("no directory")?).to_path_buf();
    for (kind, has_grid, has_shared) in
        [("grid", true, false), ("shared", false, true), ("combined", true, true)]
    {
        let config = Config::local(["node0"])?.data_dir(out.join(kind))?;
        let config = config.with(json!({"tick_ms": 200, "snapshot_every": 60}))?;
        let config = config.tags("node0", [("zone", "old")])?;
        let config = match kind {
            "grid" => config.state_machine(|_| Grid::default()),
            "shared" => config.state_machine(|_| Shared::default()),
            _ => config.state_machine(|_| Shared::with(Grid::default())),
        };
        let events = config.events();
        let has_snapshot = || events.try_iter().any(|it| matches!(it, Event::Snapshot { .. }));
        let node = RaftNode::new(&config, "node0")?;
        node.start()?;
        let remote = Remote::connect(&config)?;
        for part in ["snapshot", "log"] {
            if has_grid {
                fill_grid(&node, part)?;
            }
            if has_shared {
                fill_shared(&node, &remote, part)?;
            }
            assert!(!has_snapshot(), "the snapshot divides a part");
            while part == "snapshot" && !has_snapshot() {
                match has_shared {
                    true => drop(SharedClient::new(&node).counter("padding").add(1).wait()?),
                    false => drop(Client::<Grid>::new(&node).command((String::new(), 0)).wait()?),
                }
                thread::sleep(Duration::from_millis(20));
            }
        }
        let directory = out.join(kind).join("node0");
        if kind == "combined" {
            kontiki::export(&directory, out.join("export"))?;
            describe(&out.join("export"), &out.join("export"))?;
        }
        // The files are those of a crash: the node has given up nothing.
        describe(&directory, &out.join(kind))?;
        if kind == "combined" {
            remote.backup(out.join("backup"), |_, _| {})?;
            describe(&out.join("backup"), &out.join("backup"))?;
        }
    }
    Ok(())
}
