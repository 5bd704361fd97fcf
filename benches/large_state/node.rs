//! The process of one node: its state, and its client.

use std::error::Error;
use std::fs;
use std::io::{self, BufRead, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kontiki::{BoxError, Config, Entry, RaftNode, Request, StateMachine, StateView};
use serde_json::{Value, json};

/// A little less than 64 KiB, so that a page and the headers of the allocator fit into whole memory
/// pages.
const PAGE_BYTES: usize = (1 << 16) - 32;
const PAGES_PER_MB: u64 = 16;
/// Pause of the client between two commands. Without optimization, a command takes much longer.
const CLIENT_PAUSE: Duration = Duration::from_millis(if cfg!(debug_assertions) { 20 } else { 2 });
/// Long commands replace only this many pages, which are spread over the state. A page that changes
/// while a view is written exists twice, and these copies would hide the memory that the log needs.
const HOT_PAGES: usize = 128;
const SHORT_COMMAND_BYTES: usize = 8;

/// Length of the commands that the client sends, in bytes.
static COMMAND_BYTES: AtomicUsize = AtomicUsize::new(SHORT_COMMAND_BYTES);

/// A state of many pages. A command replaces one of them or adds new ones.
#[derive(Default)]
struct Pages(Vec<Arc<[u8]>>);

/// Returns the page with this number. Its content depends only on the number, so all nodes have the
/// same state.
fn page(number: u64) -> Arc<[u8]> {
    number.to_le_bytes().repeat(PAGE_BYTES / 8).into()
}

impl StateMachine for Pages {
    fn apply(&mut self, entry: &Entry) -> Value {
        let command = entry.value();
        if let Some(megabytes) = command["add"].as_u64() {
            let first = self.0.len() as u64;
            self.0.extend((first..first + megabytes * PAGES_PER_MB).map(page));
        } else if !self.0.is_empty() {
            let is_long = command.as_str().is_some_and(|text| text.len() > SHORT_COMMAND_BYTES);
            let step = if is_long { self.0.len().div_ceil(HOT_PAGES) } else { 1 };
            let at = entry.index as usize % self.0.len().div_ceil(step) * step;
            self.0[at] = page(entry.index);
        }
        Value::Null
    }

    fn query(&self, _: &Value) -> Value {
        json!(self.0.len() as u64 / PAGES_PER_MB)
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        let pages = self.0.clone();
        // Each page is freed after it was written, if the state has replaced it since.
        Ok(Box::new(move |out| Ok(pages.into_iter().try_for_each(|page| out.write_all(&page))?)))
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.0.concat())
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), BoxError> {
        self.restore_from(&mut snapshot)
    }

    fn restore_from(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        self.0.clear();
        let mut page = vec![0; PAGE_BYTES];
        loop {
            match snapshot.read_exact(&mut page) {
                Ok(()) => self.0.push(page.as_slice().into()),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The same state machine, but its snapshots are whole in memory.
struct UnstreamedPages(Pages);

impl StateMachine for UnstreamedPages {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.0.apply(entry)
    }

    fn query(&self, query: &Value) -> Value {
        self.0.query(query)
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.restore(snapshot)
    }
}

/// The measurements of a client and the peak memory of its node since the last reset.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    pub commands: u64,
    /// The sum of the waiting times of these commands.
    pub total_ms: f64,
    pub longest_ms: f64,
    pub peak_mb: u64,
}

impl Report {
    pub fn parse(json: &Value) -> Result<Report, Box<dyn Error>> {
        let field = |name: &str| json[name].as_f64().ok_or(format!("no {name} in {json}"));
        Ok(Report {
            commands: field("commands")? as u64,
            total_ms: field("total_ms")?,
            longest_ms: field("longest_ms")?,
            peak_mb: field("peak_mb")? as u64,
        })
    }
}

/// Runs a node and a client until the input ends. `streams` determines whether the state machine
/// writes and reads its snapshots in parts.
pub fn run(config: &Path, name: &str, streams: bool) -> Result<(), Box<dyn Error>> {
    let config = Config::load(config)?.state_machine(move |_name| -> Box<dyn StateMachine> {
        match streams {
            true => Box::new(Pages::default()),
            false => Box::new(UnstreamedPages(Pages::default())),
        }
    });
    let node = RaftNode::new(&config, name)?;
    node.start()?;
    let measured = Mutex::new(None::<Report>);
    thread::scope(|scope| {
        scope.spawn(|| run_client(&node, &measured));
        let result = execute_commands(&node, &measured);
        if let Err(error) = &result {
            eprintln!("{name}: {error:#}");
        }
        node.stop();
        std::process::exit(result.is_err().into()) // also ends the client
    })
}

/// Executes the commands in the input until it ends.
fn execute_commands(
    node: &RaftNode,
    measured: &Mutex<Option<Report>>,
) -> Result<(), Box<dyn Error>> {
    for line in io::stdin().lock().lines() {
        let command: Value = serde_json::from_str(&line?)?;
        let answer = match command.as_str() {
            // A node answers no query before it is a member.
            Some("size") if node.check_committed_entry().role == kontiki::Role::Uninitialized => {
                Value::Null
            }
            Some("size") => node.client_request(Request::local(&Value::Null))?.wait()?.value,
            Some("reset") => {
                // Reset the peak memory to the current value.
                fs::write("/proc/self/clear_refs", "5")?;
                *measured.lock().expect("no panic") = Some(Report::default());
                Value::Null
            }
            Some("report") => {
                let report = measured.lock().expect("no panic").unwrap_or_default();
                let Report { commands, total_ms, longest_ms, .. } = report;
                json!({
                    "commands": commands,
                    "total_ms": total_ms,
                    "longest_ms": longest_ms,
                    "peak_mb": peak_mb()?,
                })
            }
            _ => change(node, &command)?,
        };
        println!("{answer}");
        io::stdout().flush()?;
    }
    Ok(())
}

/// Adds data to the state or a member to the cluster, or sets the length of the commands.
fn change(node: &RaftNode, command: &Value) -> Result<Value, Box<dyn Error>> {
    if let (Some(megabytes), Some(entries)) = (command["fill"].as_u64(), command["after"].as_u64())
    {
        // These entries make the node compact its log. Otherwise, a new member would receive the
        // log instead of a snapshot.
        for _ in 0..entries {
            node.client_request(Request::command(&"x"))?.wait()?;
        }
        node.client_request(Request::command(&json!({"add": megabytes})))?.wait()?;
    } else if let (Some(name), Some(address)) =
        (command["add"].as_str(), command["address"].as_str())
    {
        node.client_request(Request::add_learner(name, address))?.wait()?;
    } else if let Some(bytes) = command["command_bytes"].as_u64() {
        COMMAND_BYTES.store(bytes as usize, Ordering::Relaxed);
    }
    Ok(Value::Null)
}

/// Sends one command at a time. Starts after the first reset.
fn run_client(node: &RaftNode, measured: &Mutex<Option<Report>>) {
    loop {
        thread::sleep(CLIENT_PAUSE);
        if measured.lock().expect("no panic").is_none() {
            continue;
        }
        let command = "x".repeat(COMMAND_BYTES.load(Ordering::Relaxed));
        let started = Instant::now();
        let request = node.client_request(Request::command(&command));
        let is_committed = request.is_ok_and(|pending| pending.wait().is_ok());
        let milliseconds = started.elapsed().as_secs_f64() * 1e3;
        if let Some(report) = &mut *measured.lock().expect("no panic") {
            if is_committed {
                report.commands += 1;
                report.total_ms += milliseconds;
            }
            report.longest_ms = report.longest_ms.max(milliseconds);
        }
    }
}

/// Returns the peak memory of this process in megabytes.
fn peak_mb() -> Result<u64, Box<dyn Error>> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or("no VmHWM")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? / 1024)
}

/// Returns the path of a complete snapshot of a state of this size in the directory of a node.
pub fn snapshot_file(dir: &Path, megabytes: u64) -> Option<PathBuf> {
    let state_bytes = megabytes * PAGES_PER_MB * PAGE_BYTES as u64;
    let files = fs::read_dir(dir).ok()?.flatten().map(|file| file.path());
    let is_snapshot = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_large = path.metadata().is_ok_and(|file| file.len() >= state_bytes);
        name.starts_with("snapshot-") && !name.ends_with(".new") && is_large
    };
    files.filter(is_snapshot).max()
}
