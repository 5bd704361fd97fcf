//! Demonstrates that acknowledged requests survive crashes: `cargo run --example durable`.
//!
//! Three nodes in separate processes store their logs on disk and commit numbers as fast as
//! possible. All three are killed with SIGKILL and restarted three times. Finally, the program
//! reads all numbers from each node. The exit code is 0 only if no acknowledged number is missing.
//!
//! ```text
//!   this program ──"17"──► standard input of a node ──► RaftNode ──► "ok 17", when it is committed
//!                ──"?"───►                                       ──► "all [0,1,2,..]"
//! ```

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{BufRead, BufReader, Write};
use std::net::UdpSocket;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{env, fs, io, process, thread};

use kontiki::{BoxError, Config, Entry, Pending, RaftNode, Request, StateMachine};
use serde_json::{Value, json};

const NAMES: [&str; 3] = ["node0", "node1", "node2"];
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(1);
/// Time limit for the first commit after a start, much longer than an election.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Number of pending requests at each node.
const OUTSTANDING: usize = 100;

fn main() -> ExitCode {
    env_logger::init();
    let arguments: Vec<String> = env::args().skip(1).collect();
    let done = match &arguments[..] {
        [] => demonstrate(),
        [file, name] => run_node(file, name).map(|()| true),
        _ => Err("this program takes no arguments".into()),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("durable: {error:#}");
            ExitCode::FAILURE
        }
    }
}

// ---------------------------------------------------------------- a node

/// The committed numbers.
#[derive(Default)]
struct Numbers(BTreeSet<u64>);

impl StateMachine for Numbers {
    fn apply(&mut self, entry: &Entry) -> Value {
        json!(entry.parse().is_ok_and(|number| self.0.insert(number)))
    }
    fn query(&self, _: &Value) -> Value {
        json!(self.0)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(&self.0)?)
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = serde_json::from_slice(snapshot)?;
        Ok(())
    }
}

/// Commits each number from standard input, and answers `?` with all numbers, until the input ends.
fn run_node(file: &str, name: &str) -> Result<(), Box<dyn Error>> {
    let config = Config::load(file)?.state_machine(|_| Numbers::default());
    let node = RaftNode::new(&config, name)?;
    node.start()?;
    let (sender, requests) = mpsc::channel::<(String, Pending)>();
    thread::spawn(move || {
        for (line, pending) in requests {
            match pending.wait() {
                Ok(reply) if line == "?" => println!("all {}", reply.value),
                Ok(_) => println!("ok {line}"),
                Err(error) => println!("no {line}: {error}"),
            }
        }
    });
    for line in io::stdin().lines() {
        let line = line?;
        let request = match line.as_str() {
            "?" => Request::query(&Value::Null),
            number => Request::command(&number.parse::<u64>()?),
        };
        sender.send((line, node.client_request(request)?))?;
    }
    Ok(())
}

// ---------------------------------------------------------------- the demonstration

fn demonstrate() -> Result<bool, Box<dyn Error>> {
    let folder = env::temp_dir().join(format!("kontiki-durable-{}", process::id()));
    fs::create_dir_all(&folder)?;
    let file = folder.join("cluster.json");
    // Use ports that are free now.
    let sockets = NAMES.map(|_| UdpSocket::bind(("127.0.0.1", 0)));
    let mut nodes = json!({});
    for (name, socket) in NAMES.iter().zip(sockets) {
        nodes[name] = json!({"ip": "127.0.0.1", "port": socket?.local_addr()?.port()});
    }
    fs::write(&file, json!({ "nodes": nodes }).to_string())?;
    println!("starting three processes with logs in {}", folder.join("data").display());

    let next = AtomicU64::new(0);
    let acknowledged = Mutex::new(BTreeSet::new());
    let count = || acknowledged.lock().expect("no panic").len();
    for round in 1..=ROUNDS {
        let before = count();
        let mut nodes = Nodes::start(&file)?;
        thread::scope(|scope| {
            for node in &mut nodes.0 {
                let (input, output) = (node.stdin.take(), node.stdout.take());
                let (next, acknowledged) = (&next, &acknowledged);
                scope.spawn(|| send_numbers(input?, output?, next, acknowledged));
            }
            let deadline = Instant::now() + TIMEOUT;
            while count() == before && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(5));
            }
            thread::sleep(ROUND);
            nodes.0.iter_mut().try_for_each(Child::kill) // this also ends the threads
        })?;
        println!(
            "round {round}: {} requests acknowledged, then kill -9 of all three nodes",
            count() - before
        );
    }

    let acknowledged = acknowledged.into_inner()?;
    let began = Instant::now();
    let mut nodes = Nodes::start(&file)?;
    let mut complete = true;
    for (name, node) in NAMES.iter().zip(&mut nodes.0) {
        let stored = read_all_numbers(node)?;
        let lost = acknowledged.difference(&stored).count();
        println!(
            "{name}, {:.1} s after its start: has {} of {} acknowledged numbers, and {} that were \
             still pending when the nodes were killed",
            began.elapsed().as_secs_f32(),
            acknowledged.len() - lost,
            acknowledged.len(),
            stored.difference(&acknowledged).count(),
        );
        complete &= lost == 0;
    }
    drop(nodes);
    if acknowledged.is_empty() {
        println!("no request was acknowledged, so this run shows nothing");
        complete = false;
    } else if complete {
        fs::remove_dir_all(&folder)?;
        println!("no acknowledged request was lost");
    } else {
        println!("acknowledged requests were lost! The logs were not deleted.");
    }
    Ok(complete)
}

/// Three processes, which are killed on drop.
struct Nodes([Child; 3]);

impl Nodes {
    fn start(file: &Path) -> Result<Nodes, Box<dyn Error>> {
        let program = env::current_exe()?;
        let start = |name| {
            let mut node = Command::new(&program);
            node.arg(file).arg(name).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
        };
        let [a, b, c] = NAMES.map(start);
        Ok(Nodes([a?, b?, c?]))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in &mut self.0 {
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// Keeps `OUTSTANDING` numbers pending until the node is killed. Records those that the node has
/// acknowledged.
fn send_numbers(
    mut input: ChildStdin,
    output: ChildStdout,
    next: &AtomicU64,
    acknowledged: &Mutex<BTreeSet<u64>>,
) -> Option<()> {
    let mut send_next = || writeln!(input, "{}", next.fetch_add(1, Ordering::Relaxed)).ok();
    for _ in 0..OUTSTANDING {
        send_next()?;
    }
    for line in BufReader::new(output).lines() {
        if let Some(number) = line.ok()?.strip_prefix("ok ") {
            let number = number.parse().expect("a number");
            acknowledged.lock().expect("no panic").insert(number);
        }
        send_next()?;
    }
    None
}

/// Returns all numbers that a node has, by a linearizable read.
fn read_all_numbers(node: &mut Child) -> Result<BTreeSet<u64>, Box<dyn Error>> {
    let (input, output) = (node.stdin.as_mut(), node.stdout.as_mut());
    writeln!(input.ok_or("no standard input")?, "?")?;
    let mut line = String::new();
    BufReader::new(output.ok_or("no standard output")?).read_line(&mut line)?;
    let all = line.strip_prefix("all ").ok_or_else(|| format!("unexpected reply: {line:?}"))?;
    Ok(serde_json::from_str(all)?)
}
