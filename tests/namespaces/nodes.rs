//! Runs one node process in its namespace, with one client that writes and one that reads.
//!
//! ```text
//!   writer ──"17"────┐                        ┌─► "ok 5 (term 1)" ──────────► writer
//!                    ├─► standard ─► node ────┼─► "read 5 (term 1): 17" ────► reader
//!   reader ──":read"─┘    input               └─► "17: ..", ":read: .." ────► writer or reader
//! ```
//!
//! Each client waits for the answer before it sends the next request, so answers need no request
//! number. The test controls the node only through its standard input and output, and with signals.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::history::{History, Operation, Outcome};
use crate::net::Network;
use crate::program::program;

/// Pause of a client between two requests. A longer pause could miss a fault. A shorter one makes
/// the history too long to check.
const PAUSE: Duration = Duration::from_millis(10);
/// Number of output lines to keep for the message of a failed test.
const LINES_KEPT: usize = 40;

/// The process of a node. It is killed on drop.
pub struct Node {
    pub name: String,
    child: Child,
    stdin: Option<Arc<Mutex<ChildStdin>>>,
    output: Arc<NodeOutput>,
    clients: Vec<JoinHandle<()>>,
    listeners: Vec<JoinHandle<()>>,
}

/// Output of the node, and instructions for its clients.
struct NodeOutput {
    number: usize,
    history: Arc<History>,
    lines: Mutex<VecDeque<String>>,
    warnings: Mutex<Vec<String>>,
    /// Last report of the node about the leader.
    leader_report: Mutex<LeaderReport>,
    /// Minimum length of the next value, in bytes.
    long: AtomicUsize,
    over: AtomicBool,
}

/// The report of a node about the leader.
#[derive(Clone, Debug, Default)]
pub struct LeaderReport {
    /// The last term that the node reported.
    pub term: u64,
    /// Leader of this term, if the node knows one.
    pub leader: Option<String>,
    /// Whether the node reported that it joined the cluster as a voter.
    is_voter_again: bool,
}

impl Node {
    pub fn start(network: &Network, number: usize, file: &str, history: &Arc<History>) -> Node {
        let name = format!("node{number}");
        let mut child = Command::new("ip")
            .args(["netns", "exec", &network.namespace(number)])
            .arg(program())
            .args([file, &name])
            .env("RUST_LOG", "info") // shows elections in the message of a failed test
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("ip is installed");
        let output = Arc::new(NodeOutput {
            number,
            history: Arc::clone(history),
            lines: Mutex::default(),
            warnings: Mutex::default(),
            leader_report: Mutex::default(),
            long: AtomicUsize::new(0),
            over: AtomicBool::new(false),
        });
        let (to_writer, for_writer) = mpsc::channel();
        let (to_reader, for_reader) = mpsc::channel();
        let stdin = Arc::new(Mutex::new(child.stdin.take().expect("a pipe")));
        let out = child.stdout.take().expect("a pipe");
        let err = child.stderr.take().expect("a pipe");
        let listeners = vec![
            output.listen(out, [to_writer.clone(), to_reader.clone()]),
            output.listen(err, [to_writer, to_reader]),
        ];
        let writer = output.ask(true, Arc::clone(&stdin), for_writer);
        let reader = output.ask(false, Arc::clone(&stdin), for_reader);
        let clients = vec![writer, reader];
        Node { name, child, stdin: Some(stdin), output, clients, listeners }
    }

    /// Returns what the node last reported about the leader.
    pub fn leader_report(&self) -> LeaderReport {
        lock(&self.output.leader_report).clone()
    }

    /// Returns whether this process has reported that it became a voter again.
    pub fn is_voter_again(&self) -> bool {
        lock(&self.output.leader_report).is_voter_again
    }

    /// Returns all warnings of this process that contain the text.
    pub fn warnings(&self, text: &str) -> Vec<String> {
        lock(&self.output.warnings).iter().filter(|line| line.contains(text)).cloned().collect()
    }

    /// Makes the next value of the writer this many bytes long.
    pub fn write_long(&self, bytes: usize) {
        self.output.long.store(bytes, Ordering::SeqCst);
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: &str) {
        let pid = self.pid().to_string();
        let sent =
            Command::new("kill").args(["-s", signal, &pid]).status().expect("kill is installed");
        assert!(sent.success(), "kill -s {signal} {} ({pid})", self.name);
    }

    /// Stops the clients after their pending requests.
    pub fn stop_clients(&self) {
        self.output.over.store(true, Ordering::SeqCst);
    }

    /// Returns whether the clients have stopped, which means that they have all their answers.
    pub fn clients_stopped(&self) -> bool {
        self.clients.iter().all(JoinHandle::is_finished)
    }

    /// Closes the standard input and waits until the process exits successfully.
    pub fn end(mut self) {
        self.stdin = None;
        let deadline = Instant::now() + Duration::from_secs(15);
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("the exit status") {
                break status;
            }
            let late = "did not exit after its input was closed";
            assert!(Instant::now() < deadline, "{} {late}\n{}", self.name, self.last_output());
            thread::sleep(Duration::from_millis(5));
        };
        assert!(status.success(), "{} exited with {status}\n{}", self.name, self.last_output());
    }

    /// Returns the last lines of output, to be printed when a test fails.
    pub fn last_output(&self) -> String {
        let lines = lock(&self.output.lines);
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        format!("{} printed last:\n  {}\n", self.name, lines.join("\n  "))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        for thread in self.listeners.drain(..).chain(self.clients.drain(..)) {
            let _ = thread.join();
        }
    }
}

impl NodeOutput {
    /// Starts a client that repeatedly sends a request and waits for the answer, until the node
    /// dies or the test ends. `write` selects writes or reads.
    fn ask(
        self: &Arc<NodeOutput>,
        write: bool,
        stdin: Arc<Mutex<ChildStdin>>,
        answers: mpsc::Receiver<Outcome>,
    ) -> JoinHandle<()> {
        let output = Arc::clone(self);
        // Each process gets new clients, because the requests of earlier ones may have an unknown
        // outcome.
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let client = NEXT.fetch_add(1, Ordering::Relaxed);
        thread::spawn(move || {
            while !output.over.load(Ordering::SeqCst) {
                let long = if write { output.long.swap(0, Ordering::SeqCst) } else { 0 };
                let (number, operation) = output.history.call(client, output.number, write, long);
                if writeln!(lock(&stdin), "{}", line(operation, long)).is_err() {
                    return;
                }
                let Ok(outcome) = answers.recv() else { return };
                output.history.end(number, outcome);
                thread::sleep(PAUSE);
            }
        })
    }

    /// Collects the output of the node and forwards the answers to the clients.
    fn listen(
        self: &Arc<NodeOutput>,
        from: impl Read + Send + 'static,
        [writer, reader]: [mpsc::Sender<Outcome>; 2],
    ) -> JoinHandle<()> {
        let output = Arc::clone(self);
        thread::spawn(move || {
            for line in BufReader::new(from).lines().map_while(Result::ok) {
                let at = output.history.now();
                // The client may have ended already, together with the node.
                match answer(&line, at) {
                    Some((true, outcome)) => drop(writer.send(outcome)),
                    Some((false, outcome)) => drop(reader.send(outcome)),
                    None => output.record_line(&line, at),
                }
            }
        })
    }

    fn record_line(&self, line: &str, at: u64) {
        // Every node prints every entry. These lines would hide the others.
        if line.starts_with("committed ") {
            return;
        }
        if line.contains("WARN ") {
            lock(&self.warnings).push(line.to_string());
        }
        let mut lines = lock(&self.lines);
        if lines.len() == LINES_KEPT {
            lines.pop_front();
        }
        lines.push_back(format!("{:>6} ms  {line}", at / 1000));
        drop(lines);
        lock(&self.leader_report).take(line, &format!("node{}", self.number));
    }
}

impl LeaderReport {
    fn take(&mut self, line: &str, own: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        let (term, leader) = match words[..] {
            [name, "is", "the", "leader", "in", "term", term] if name == own => (term, name),
            [name, "follows", leader, "in", "term", term] if name == own => (term, leader),
            [name, "has", "no", "leader"] if name == own => {
                self.leader = None;
                return;
            }
            [name, "has", "caught", "up", "and", "is", "a", "voter", "now"] if name == own => {
                self.is_voter_again = true;
                return;
            }
            _ => return,
        };
        self.term = term.parse().expect("a numeric term");
        self.leader = Some(leader.to_string());
    }
}

/// Returns the input line for a request. A long value is a list that contains the number and a long
/// string.
fn line(operation: Operation, long: usize) -> String {
    match operation {
        Operation::Write(value) if long > 0 => format!(r#"[{value},"{}"]"#, "x".repeat(long)),
        Operation::Write(value) => value.to_string(),
        Operation::Read => ":read".to_string(),
    }
}

/// Parses an answer. Returns whether it belongs to the writer, and the result. Returns `None` for
/// all other lines.
fn answer(line: &str, at: u64) -> Option<(bool, Outcome)> {
    if line.starts_with("ok ") {
        return Some((true, Outcome::Done { at, value: None }));
    }
    if line.starts_with("read ") {
        let (_, found) = line.split_once("): ").expect("a value after `read`");
        let number = found.trim_start_matches('[').split(',').next().unwrap_or_default();
        let value = match number {
            "null" => None,
            number => Some(number.parse().expect("a value that starts with its number")),
        };
        return Some((false, Outcome::Done { at, value }));
    }
    // An error message starts with the request.
    let write = line.starts_with(|first: char| first.is_ascii_digit() || first == '[');
    let (_, problem) = line.split_once(": ").filter(|_| write || line.starts_with(":read: "))?;
    let problem = problem.trim_start();
    if problem.starts_with("the outcome is unknown") {
        Some((write, Outcome::Unknown))
    } else if ["the request was refused", "the request was not committed"]
        .iter()
        .any(|start| problem.starts_with(start))
    {
        Some((write, Outcome::Refused))
    } else {
        None
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
