//! Measures how long clients wait and how much memory the nodes need in a cluster with a large
//! state: while all nodes save it, while a node restarts, while a new member receives it, and while
//! all nodes replace their snapshots. Each node is a process that stores its log on disk. It also
//! runs a client, which sends a command every few milliseconds. For comparison, the benchmark also
//! syncs a small file while large files are written.
//!
//! Everything is measured twice: with a state machine that streams its snapshots (`state_view` and
//! `restore_from`), and with the simple functions (`snapshot` and `restore`), which need the whole
//! snapshot in memory.
//!
//! ```text
//! cargo bench --bench large_state
//!   --mb N              size of the state in megabytes (default: 200)
//!   --dir PATH          folder for the logs (default: the folder for temporary files)
//!   --rate MB           the config key `snapshot_bytes_per_second`, in megabytes (default: none)
//! ```
//!
//! Requires Linux. The memory must be about five times as large as the state, and the free disk
//! space about eight times.

mod node;
#[path = "../speed/temp_dir.rs"]
mod temp_dir;

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use lexopt::prelude::*;
use serde_json::{Value, json};

use node::{Report, snapshot_file};
use temp_dir::TempDir;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The config keys `snapshot_every` and `snapshot_every_bytes`.
const SNAPSHOT_EVERY: u64 = 2_000;
const LOG_BYTES: u64 = 16 << 20;
/// Length of the commands that make the nodes replace their snapshots, in bytes.
const LONG_COMMAND_BYTES: usize = 1_000;
/// The number of the node that joins the three others.
const NEW_MEMBER: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn main() -> Result<()> {
    let (mut megabytes, mut folder) = (200, std::env::temp_dir());
    let (mut child, mut streams) = (None::<(PathBuf, String)>, true);
    let mut rate = None;
    let mut parser = lexopt::Parser::from_env();
    while let Some(argument) = parser.next()? {
        match argument {
            Long("mb") => megabytes = parser.value()?.parse()?,
            Long("dir") => folder = parser.value()?.into(),
            Long("rate") => rate = Some(parser.value()?.parse::<u64>()? * 1_000_000),
            Long("node") => child = Some((parser.value()?.into(), parser.value()?.string()?)),
            Long("simple") => streams = false,
            Long("bench") => {} // passed by Cargo
            other => return Err(other.unexpected().into()),
        }
    }
    match child {
        Some((config, name)) => node::run(&config, &name, streams),
        None => compare(&folder, rate, megabytes),
    }
}

/// Measures both kinds of state machines, and prints the results.
fn compare(folder: &Path, rate: Option<u64>, megabytes: u64) -> Result<()> {
    let streamed = measure(folder, rate, megabytes, true)?;
    let simple = measure(folder, rate, megabytes, false)?;
    println!(
        "{:<28}{:^20}{:^20}{:^20}{:^20}\n{:<28}{}",
        format!("{megabytes} MB of state"),
        "duration, s",
        "mean wait, ms",
        "longest wait, ms",
        "peak memory, MB",
        "",
        "  streamed    simple".repeat(4)
    );
    for (one, other) in streamed.iter().zip(&simple) {
        println!(
            "{:<28}{:>10.1}{:>10.1}{:>10.1}{:>10.1}{:>10.0}{:>10.0}{:>10}{:>10}",
            one.what,
            one.seconds,
            other.seconds,
            one.mean_ms,
            other.mean_ms,
            one.longest_ms,
            other.longest_ms,
            one.peak_mb,
            other.peak_mb
        );
    }
    println!(
        "Without a cluster, syncing a small file takes up to {:.0} ms while three files of the \
         size of the state are written.",
        sync_under_load(TempDir::below(folder)?.path(), megabytes)?.as_secs_f64() * 1e3
    );
    Ok(())
}

/// The waiting times of all clients and the peak memory of all nodes during an event.
struct Row {
    what: &'static str,
    seconds: f64,
    mean_ms: f64,
    longest_ms: f64,
    peak_mb: u64,
}

impl Row {
    fn new(what: &'static str, started: Instant, reports: &[Report]) -> Row {
        let commands: u64 = reports.iter().map(|report| report.commands).sum();
        Row {
            what,
            seconds: started.elapsed().as_secs_f64(),
            mean_ms: reports.iter().map(|report| report.total_ms).sum::<f64>() / commands as f64,
            longest_ms: reports.iter().map(|report| report.longest_ms).fold(0.0, f64::max),
            peak_mb: reports.iter().map(|report| report.peak_mb).max().unwrap_or(0),
        }
    }
}

/// Measures a new cluster. `rate` limits its snapshots, in bytes per second.
fn measure(folder: &Path, rate: Option<u64>, megabytes: u64, streams: bool) -> Result<Vec<Row>> {
    let dir = TempDir::below(folder)?;
    let data_dir = dir.path().join("data");
    let (dir, mut rows) = (dir.path(), Vec::new());
    let (mut ports, mut nodes) = (serde_json::Map::new(), Vec::new());
    for number in 0..4 {
        // Other programs are unlikely to take this port before the node binds it.
        let port = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        ports.insert(format!("node{number}"), json!({"ip": "127.0.0.1", "port": port}));
        if number >= 2 {
            let mut keys = json!({
                "nodes": ports, "data_dir": data_dir, "request_timeout_ms": 60_000,
                "secret": false,
                "snapshot_every": SNAPSHOT_EVERY, "snapshot_every_bytes": LOG_BYTES,
            });
            if let Some(rate) = rate {
                keys["snapshot_bytes_per_second"] = rate.into();
            }
            fs::write(dir.join(format!("{}.json", ports.len())), keys.to_string())?;
        }
    }
    for number in 0..3 {
        nodes.push(Node::start(&dir.join("3.json"), number, streams)?);
    }
    nodes[0].ask(&json!({"fill": megabytes, "after": SNAPSHOT_EVERY}))?;
    await_state(&mut nodes, megabytes)?;
    reset(&mut nodes)?;
    let started = Instant::now();
    let saved = |number: usize| snapshot_file(&data_dir.join(format!("node{number}")), megabytes);
    while (0..3).any(|number| saved(number).is_none()) {
        thread::sleep(POLL_INTERVAL);
    }
    rows.push(Row::new("all nodes save their state", started, &reports(&mut nodes)?));

    drop(nodes.pop());
    reset(&mut nodes)?;
    let started = Instant::now();
    nodes.push(Node::start(&dir.join("3.json"), 2, streams)?);
    await_state(&mut nodes[2..], megabytes)?;
    rows.push(Row::new("a node restarts", started, &reports(&mut nodes)?));

    reset(&mut nodes)?;
    nodes.push(Node::start(&dir.join("4.json"), NEW_MEMBER, streams)?);
    let started = Instant::now();
    nodes[0].ask(
        &json!({"add": "node3", "address": format!("127.0.0.1:{}", ports["node3"]["port"])}),
    )?;
    await_state(&mut nodes[3..], megabytes)?;
    rows.push(Row::new("a new member receives it", started, &reports(&mut nodes)?));
    saved(NEW_MEMBER).ok_or("the new member has not received a snapshot")?;
    rows.push(replace_snapshots(&mut nodes, saved)?);
    Ok(rows)
}

/// Sends long commands until all nodes have replaced their snapshots twice. `saved` returns the
/// file of a node's snapshot.
fn replace_snapshots(nodes: &mut [Node], saved: impl Fn(usize) -> Option<PathBuf>) -> Result<Row> {
    reset(nodes)?;
    let started = Instant::now();
    for node in &mut *nodes {
        node.ask(&json!({"command_bytes": LONG_COMMAND_BYTES}))?;
    }
    for _ in 0..2 {
        let old: Vec<PathBuf> = (0..nodes.len()).filter_map(&saved).collect();
        while old.iter().any(|snapshot| snapshot.exists()) {
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(Row::new("all nodes replace it twice", started, &reports(nodes)?))
}

/// The process of a node.
struct Node {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Node {
    fn start(config: &Path, number: usize, streams: bool) -> io::Result<Node> {
        let mut process = Command::new(std::env::current_exe()?)
            .arg("--node")
            .arg(config)
            .arg(format!("node{number}"))
            .args((!streams).then_some("--simple"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(process.stdout.take().expect("stdout is piped"));
        Ok(Node { process, output })
    }

    /// Sends a command to the process, and returns its answer.
    fn ask(&mut self, command: &Value) -> Result<Value> {
        writeln!(self.process.stdin.as_mut().expect("stdin is piped"), "{command}")?;
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }
}

/// Stops the node, and waits until its process has ended.
impl Drop for Node {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

/// Waits until these nodes have the whole state.
fn await_state(nodes: &mut [Node], megabytes: u64) -> Result<()> {
    for node in nodes {
        while node.ask(&json!("size"))? != json!(megabytes) {
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Starts a new measurement.
fn reset(nodes: &mut [Node]) -> Result<()> {
    nodes.iter_mut().try_for_each(|node| node.ask(&json!("reset")).map(drop))
}

fn reports(nodes: &mut [Node]) -> Result<Vec<Report>> {
    nodes.iter_mut().map(|node| Report::parse(&node.ask(&json!("report"))?)).collect()
}

/// Writes three large files and syncs them regularly, like nodes that save their snapshots. Returns
/// the longest time that it takes to sync a small file in the meantime.
fn sync_under_load(dir: &Path, megabytes: u64) -> io::Result<Duration> {
    let write_large = |number: usize| {
        let mut file = File::create(dir.join(format!("large{number}")))?;
        let block = vec![number as u8; 4 << 20];
        (0..megabytes / 4).try_for_each(|_| {
            file.write_all(&block)?;
            file.sync_data()
        })
    };
    let mut small = File::create(dir.join("small"))?;
    thread::scope(|scope| {
        let writers = [0, 1, 2].map(|number| scope.spawn(move || write_large(number)));
        let mut longest = Duration::ZERO;
        while writers.iter().any(|writer| !writer.is_finished()) {
            let started = Instant::now();
            small.write_all(&[1; 100])?;
            small.sync_data()?;
            longest = longest.max(started.elapsed());
            thread::sleep(Duration::from_millis(2));
        }
        let results = writers.map(|writer| writer.join().expect("the thread does not panic"));
        results.into_iter().collect::<io::Result<()>>()?;
        Ok(longest)
    })
}
