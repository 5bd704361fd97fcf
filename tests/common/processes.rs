//! Clusters of processes. Most nodes run `examples/node.rs`. The tests write to their standard
//! input and read their output.
//!
//! All nodes listen on an address in 127.0.0.0/8 that is unique to this test process, so that
//! concurrent test runs do not interfere.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, process, thread};

use serde_json::{Map, Value, json};

use super::program::program;
use super::temp_dir::TempDir;

/// Longest time to wait for anything.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// Node names of a cluster of three.
pub const NAMES: [&str; 3] = ["node0", "node1", "node2"];

/// The config file of a cluster and the data of its nodes, in one temporary folder.
pub struct Cluster {
    /// Path of the config file.
    pub file: PathBuf,
    /// IP address of all nodes. Each node has its own port.
    pub address: Ipv4Addr,
    first_port: u16,
    size: usize,
    folder: TempDir,
    durable: bool,
}

impl Cluster {
    /// Describes a cluster of three nodes. The config file contains `keys` and `nodes`. If `keys`
    /// is `Null`, it contains only the nodes, in the format of raft-lite. Otherwise the logs are in
    /// memory, unless `keys` has a `data_dir`.
    pub fn new(keys: Value) -> Cluster {
        Cluster::with_names(&NAMES, keys)
    }

    /// Like `new`, with these node names.
    pub fn with_names(names: &[&str], keys: Value) -> Cluster {
        // Each cluster of this process has its own ports.
        static NEXT_PORT: AtomicU16 = AtomicU16::new(5500);
        let first_port = NEXT_PORT.fetch_add(10, Ordering::Relaxed);
        // Process ids have at most 22 bits on Linux.
        let [_, high, middle, low] = process::id().to_be_bytes();
        let address = Ipv4Addr::new(127, 64 + high, middle, low);
        let folder = TempDir::new();
        let file = folder.path().join("cluster.json");
        let size = names.len();
        let cluster = Cluster { file, address, first_port, size, folder, durable: false };
        let node = |(number, name): (usize, &&str)| {
            let port = cluster.port(number);
            let port = if keys.is_null() { json!(port.to_string()) } else { json!(port) };
            (name.to_string(), json!({"ip": address, "port": port}))
        };
        let nodes = names.iter().enumerate().map(node).collect::<Value>();
        let text = match keys {
            Value::Object(mut keys) => {
                keys.insert("nodes".to_string(), nodes);
                keys.entry("data_dir").or_insert(json!(false));
                Value::Object(keys)
            }
            _ => nodes,
        };
        fs::write(&cluster.file, text.to_string()).unwrap();
        cluster
    }

    /// Stores the logs on disk (`--data`).
    pub fn durable(mut self) -> Cluster {
        self.durable = true;
        // The program of the latest release refuses `"data_dir": false`.
        self.edit_config(|keys| keys.remove("data_dir"));
        self
    }

    /// Changes the keys in the config file.
    pub fn edit_config<T>(&self, edit: impl FnOnce(&mut Map<String, Value>) -> T) {
        let text = fs::read(&self.file).expect("the config");
        let mut keys = serde_json::from_slice(&text).expect("JSON");
        edit(&mut keys);
        fs::write(&self.file, json!(keys).to_string()).expect("a writable config");
    }

    /// Returns the argument of `--data`.
    pub fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Returns the data folder of a durable node.
    pub fn folder(&self, name: &str) -> PathBuf {
        self.data().join(name)
    }

    /// Returns the number of nodes.
    pub fn size(&self) -> usize {
        self.size
    }

    pub fn port(&self, number: usize) -> u16 {
        self.first_port + number as u16
    }

    /// Returns the command line arguments that start this node.
    pub fn arguments(&self, name: &str) -> Vec<String> {
        let text = |path: &Path| path.to_str().expect("a path that is text").to_string();
        let mut arguments = Vec::new();
        if self.durable {
            arguments = vec!["--data".to_string(), text(&self.data())];
        }
        arguments.extend([text(&self.file), name.to_string()]);
        arguments
    }

    pub fn start(&self, name: &'static str) -> Node {
        self.start_with(name, &[])
    }

    pub fn start_with(&self, name: &'static str, environment: &[(&str, &str)]) -> Node {
        let mut command = Command::new(program());
        command.args(self.arguments(name)).env_remove("RUST_LOG");
        Node::spawn(name, command.envs(environment.iter().copied()))
    }
}

/// The process of a node. It is killed on drop, also after a panic. If the test process is killed,
/// the node ends because its standard input is closed.
pub struct Node {
    pub name: &'static str,
    child: Child,
    stdin: Option<ChildStdin>,
    /// Lines from standard output and standard error, in order of arrival.
    printed: Arc<Mutex<Vec<String>>>,
    readers: Vec<thread::JoinHandle<()>>,
}

impl Node {
    /// Starts a process and collects its output.
    pub fn spawn(name: &'static str, command: &mut Command) -> Node {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
        let printed = Arc::default();
        let readers = vec![
            listen(child.stdout.take().unwrap(), &printed),
            listen(child.stderr.take().unwrap(), &printed),
        ];
        Node { name, stdin: child.stdin.take(), child, printed, readers }
    }

    /// Writes a line to the standard input of the process.
    pub fn write_line(&mut self, line: &str) {
        let stdin = self.stdin.as_mut().expect("standard input is open");
        if let Err(error) = writeln!(stdin, "{line}") {
            panic!("cannot write to {}: {error}; {}", self.name, self.last_output());
        }
    }

    /// Writes a line and waits for an output line that starts with `answer`.
    pub fn ask(&mut self, line: &str, answer: &str) -> String {
        let from = self.line_count();
        self.write_line(line);
        let what = format!("an answer {answer:?} to {line}");
        self.wait_for(from, &what, |line| line.starts_with(answer))
    }

    /// Waits for an output line that satisfies `wanted`. Skips the first `from` lines.
    pub fn wait_for(&self, from: usize, what: &str, wanted: impl Fn(&str) -> bool) -> String {
        wait_until(what, [self], || self.find(from, &wanted).is_some());
        self.find(from, &wanted).expect("lines are never removed")
    }

    /// Returns the first output line that satisfies `wanted`. Skips the first `from` lines.
    pub fn find(&self, from: usize, wanted: impl Fn(&str) -> bool) -> Option<String> {
        let printed = self.printed.lock().unwrap();
        printed.iter().skip(from).find(|line| wanted(line)).cloned()
    }

    /// Returns the number of output lines so far.
    pub fn line_count(&self) -> usize {
        self.printed.lock().unwrap().len()
    }

    pub fn lines(&self) -> Vec<String> {
        self.lines_since(0)
    }

    /// Returns all output lines except for the first `from`.
    pub fn lines_since(&self, from: usize) -> Vec<String> {
        self.printed.lock().unwrap()[from..].to_vec()
    }

    /// Returns the last 40 lines, to be printed when a test fails.
    pub fn last_output(&self) -> String {
        let lines = self.lines();
        let last = &lines[lines.len().saturating_sub(40)..];
        format!("{} printed last:\n{}", self.name, last.join("\n"))
    }

    /// Returns the committed entries that the node printed, by index.
    pub fn committed(&self) -> BTreeMap<u64, String> {
        let mut entries = BTreeMap::new();
        for line in self.lines() {
            let Some((index, value)) =
                line.strip_prefix("committed ").and_then(|entry| entry.split_once(": "))
            else {
                continue;
            };
            let index = index.parse().unwrap();
            let newer = entries.last_key_value().is_none_or(|(last, _)| *last < index);
            assert!(newer, "an entry was printed twice or out of order; {}", self.last_output());
            entries.insert(index, value.to_string());
        }
        entries
    }

    /// Returns the indexes of the acknowledged requests.
    pub fn acknowledged(&self) -> Vec<u64> {
        let index = |line: &String| line.strip_prefix("ok ")?.split(' ').next()?.parse().ok();
        self.lines().iter().filter_map(index).collect()
    }

    /// Returns the term and name of the leader that the node reported last.
    pub fn leader(&self) -> Option<(u64, String)> {
        let reported_leader = |line: &String| {
            let words: Vec<&str> = line.split(' ').collect();
            let (leader, term) = match words[..] {
                [name, "is", "the", "leader", "in", "term", term] if name == self.name => {
                    (name, term)
                }
                [name, "follows", leader, "in", "term", term] if name == self.name => {
                    (leader, term)
                }
                _ => return None,
            };
            Some((term.parse().ok()?, leader.to_string()))
        };
        self.lines().iter().rev().find_map(reported_leader)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: &str) {
        let pid = self.child.id().to_string();
        let sent = Command::new("kill").args(["-s", signal, &pid]).status().unwrap();
        assert!(sent.success(), "kill -s {signal} {} ({pid})", self.name);
    }

    /// Closes the standard input and waits until the process exits. After that, the collected
    /// output is complete. Returns the exit code, or `None` if a signal killed the process.
    pub fn close_and_wait(&mut self) -> Option<i32> {
        drop(self.stdin.take());
        let deadline = Instant::now() + TIMEOUT;
        let status = loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                break status;
            }
            assert!(
                Instant::now() < deadline,
                "the process did not exit after its input was closed; {}",
                self.last_output()
            );
            thread::sleep(Duration::from_millis(5));
        };
        self.readers.drain(..).for_each(|reader| reader.join().unwrap());
        status.code()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits until all nodes report the same leader and term. Returns the index of the leader.
pub fn leader(nodes: &[Node]) -> usize {
    let agreed = || {
        let (term, name) = nodes[0].leader()?;
        let same = nodes.iter().all(|node| node.leader().as_ref() == Some(&(term, name.clone())));
        nodes.iter().position(|node| same && node.name == name)
    };
    wait_until("one leader", nodes, || agreed().is_some());
    agreed().expect("the nodes still agree on the leader")
}

/// Polls until `reached` returns true. On a timeout, panics with the last output of these nodes.
pub fn wait_until<'a>(
    what: &str,
    nodes: impl IntoIterator<Item = &'a Node>,
    mut reached: impl FnMut() -> bool,
) {
    let deadline = Instant::now() + TIMEOUT;
    while !reached() {
        if Instant::now() > deadline {
            let outputs: Vec<String> = nodes.into_iter().map(Node::last_output).collect();
            panic!("timed out after {TIMEOUT:?} waiting for {what}\n{}", outputs.join("\n"));
        }
        thread::sleep(Duration::from_millis(5));
    }
}

/// Collects the output lines of a process until it exits.
fn listen(
    from: impl Read + Send + 'static,
    to: &Arc<Mutex<Vec<String>>>,
) -> thread::JoinHandle<()> {
    let to = Arc::clone(to);
    thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            to.lock().unwrap().push(line);
        }
    })
}

/// Runs `examples/node.rs` without input until it exits.
pub fn run(arguments: &[&str]) -> Output {
    let mut command = Command::new(program());
    command.args(arguments).env_remove("RUST_LOG").stdin(Stdio::null());
    command.output().unwrap()
}
