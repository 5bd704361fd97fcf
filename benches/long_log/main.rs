//! Measures a log that grows while a follower is away, and the return of this follower.
//!
//! ```text
//! cargo bench --bench long_log
//!   --mb N   megabytes of commands that the follower misses (default: 2000)
//! ```
//!
//! Three nodes run the store of `network --production` in this process, with default settings and logs below
//! `target/tmp`. The commands have 16 KB, so the state has 16 MB. Requires Linux.

#[path = "../network/key_value.rs"]
mod key_value;
#[allow(dead_code)] // used by the benchmark `speed`
#[path = "../speed/measure/process.rs"]
mod process;
#[path = "../speed/temp_dir.rs"]
mod temp_dir;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kontiki::{BoxError, Client, Config, RaftNode, Request};
use lexopt::prelude::*;
use serde_json::json;

use key_value::{Command, KEYS, Store};
use temp_dir::TempDir;

const NAMES: [&str; 3] = ["a", "b", "c"];
const VALUE_BYTES: usize = 16_000;
const PENDING: u64 = 200;

fn main() -> Result<(), BoxError> {
    let mut megabytes: u64 = 2_000;
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            Long("bench") => {}
            Long("mb") => megabytes = args.value()?.parse()?,
            other => return Err(other.unexpected().into()),
        }
    }
    let folder = TempDir::below(Path::new(env!("CARGO_TARGET_TMPDIR")))?;
    let config = Config::local(NAMES)?.with(json!({"data_dir": folder.path()}))?;
    let applied = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&applied);
    let config = config.state_machine(|_| Store::default()).on_commit(move |node, _| {
        counter.fetch_add(u64::from(node == NAMES[2]), Ordering::Relaxed);
    });
    let nodes = NAMES.iter().map(|name| RaftNode::new(&config, name));
    let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
    nodes.iter().try_for_each(RaftNode::start)?;
    let client = Client::<Store>::new(&nodes[0]);
    write(&client, KEYS)?;
    nodes[0].client_request(Request::transfer_leadership("a"))?.wait()?;
    nodes[2].stop();

    let before_mb = process::rss_kb() / 1_000;
    let count = (megabytes * 1_000_000 / VALUE_BYTES as u64).next_multiple_of(PENDING);
    write(&client, count)?;
    println!("directory of the leader: {} MB", megabytes_in(&folder.path().join("a"))?);
    println!("memory of two nodes: {before_mb} MB before, {} MB after", process::rss_kb() / 1_000);

    applied.store(0, Ordering::Relaxed);
    let start = Instant::now();
    nodes[2].start()?;
    let patient = Client::<Store>::new(&nodes[2]).within(Duration::from_secs(600));
    patient.command(Command::numbered(0, 1)).wait()?;
    println!("the follower has caught up after {:.1} s", start.elapsed().as_secs_f64());
    println!("it has applied {} of {count} commands itself", applied.load(Ordering::Relaxed) - 1);
    Ok(())
}

fn write(client: &Client<Store>, count: u64) -> Result<(), BoxError> {
    for first in (0..count).step_by(PENDING as usize) {
        let send = |number| client.command(Command::numbered(number, VALUE_BYTES));
        for reply in Vec::from_iter((first..first + PENDING).map(send)) {
            reply.wait()?;
        }
    }
    Ok(())
}

fn megabytes_in(folder: &Path) -> Result<u64, BoxError> {
    let files = fs::read_dir(folder)?.flatten().filter_map(|file| file.metadata().ok());
    Ok(files.map(|file| file.len()).sum::<u64>() / 1_000_000)
}
