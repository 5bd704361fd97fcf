//! Runs three durable nodes in separate processes under load, and repeatedly kills one, two or all
//! of them with SIGKILL. Afterwards, each acknowledged request must have been applied exactly once
//! on every node, and no rejected request may have been applied. Requests with an id are repeated
//! until they are acknowledged, and must have been applied exactly once as well.
//!
//! ```text
//!   this test ──"17"──► standard input ──► RaftNode ──► "ok 17", "unknown 17"
//!             ──"?"───►                             ──► "all {"1":1,"2":1,..}"
//! ```
//!
//! The test runs for 5 seconds, for 15 seconds with `TEST_SIZE=full`, or for `KILLS_SECONDS`.
//! `KILLS_SEED` sets the seed of the random numbers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};
use std::{env, thread};

use serde_json::json;

use self::node::{OUTSTANDING, has_id};
use crate::common::child::child;
use crate::common::processes::{Cluster, NAMES, Node};
use crate::common::rng::TestRng;
use crate::common::temp_dir::disk_usage;
use crate::common::test_size::by_size;
use crate::common::{TIMEOUT, ms};

#[path = "../children/sigkill.rs"]
#[allow(dead_code)] // only the child process runs the program
mod node;

// ---------------------------------------------------------------- the client

/// A node process and its pending requests.
struct Process {
    node: Node,
    open: BTreeSet<u64>,
    /// Number of output lines that have been processed.
    processed: usize,
}

impl Process {
    fn start(cluster: &Cluster, name: &'static str) -> Process {
        let mut command = child("node_to_kill");
        command.arg(&cluster.file).arg(name).env("RUST_LOG", "info");
        Process { node: Node::spawn(name, &mut command), open: BTreeSet::new(), processed: 0 }
    }

    /// Returns how often each number was applied, by a linearizable read.
    fn state(&mut self) -> BTreeMap<u64, u64> {
        let line = self.node.ask("?", "all ");
        serde_json::from_str(line.trim_start_matches("all ")).expect("the counts")
    }
}

/// The outcomes of all requests.
#[derive(Default)]
struct Requests {
    /// Number of the last request.
    last: u64,
    is_over: bool,
    /// Requests with an id that must be sent again, to any node.
    repeat: VecDeque<u64>,
    acknowledged: BTreeSet<u64>,
    refused: BTreeSet<u64>,
    /// Requests without an id whose outcome is unknown.
    unknown: BTreeSet<u64>,
}

impl Requests {
    /// Returns the number of the next request. Returns `None` if the test is over and no request
    /// must be repeated.
    fn next(&mut self) -> Option<u64> {
        if self.repeat.is_empty() && !self.is_over {
            self.last += 1;
            return Some(self.last);
        }
        self.repeat.pop_front()
    }

    /// Records a request that was not acknowledged. Requests with an id are sent again.
    fn record_without_reply(&mut self, number: u64) {
        match has_id(number) {
            true => self.repeat.push_back(number),
            false => drop(self.unknown.insert(number)),
        }
    }

    /// Processes the new output of a node.
    fn take_replies(&mut self, process: &mut Process) {
        let lines = process.node.lines_since(process.processed);
        process.processed += lines.len();
        for line in lines {
            // There are also log messages.
            let Some((outcome, number)) = line.split_once(' ') else { continue };
            let Some(number) = number.parse().ok().filter(|n| process.open.remove(n)) else {
                continue;
            };
            match outcome {
                "ok" => drop(self.acknowledged.insert(number)),
                "refused" if !has_id(number) => drop(self.refused.insert(number)),
                "refused" | "unknown" => self.record_without_reply(number),
                _ => panic!("{line}; {}", process.node.last_output()),
            }
        }
    }

    /// Keeps all nodes busy until `is_reached` returns true.
    fn run_until(
        &mut self,
        what: &str,
        processes: &mut [Process],
        is_reached: impl Fn(&Requests, &[Process]) -> bool,
    ) {
        let deadline = Instant::now() + TIMEOUT;
        while !is_reached(self, processes) {
            for process in &mut *processes {
                self.take_replies(process);
                while process.open.len() < OUTSTANDING
                    && let Some(number) = self.next()
                {
                    process.open.insert(number);
                    process.node.write_line(&number.to_string());
                }
            }
            if Instant::now() > deadline {
                let outputs = processes.iter().map(|process| process.node.last_output());
                panic!("timed out waiting for {what}\n{}", outputs.collect::<Vec<_>>().join("\n"));
            }
            thread::sleep(ms(1));
        }
    }

    /// Keeps all nodes busy for a time in milliseconds.
    fn run_for(&mut self, processes: &mut [Process], millis: u64) {
        let since = Instant::now();
        self.run_until("time to pass", processes, |_, _| since.elapsed() > ms(millis));
    }

    /// Kills a node and returns its name. Its pending requests count as not acknowledged.
    fn kill(&mut self, mut process: Process) -> &'static str {
        process.node.signal("KILL");
        assert_eq!(process.node.close_and_wait(), None, "{}", process.node.last_output());
        self.take_replies(&mut process);
        process.open.iter().for_each(|number| self.record_without_reply(*number));
        process.node.name
    }

    /// Verifies that each acknowledged request was applied exactly once, no rejected request was
    /// applied, and all nodes have the same state.
    fn check(&self, states: &[BTreeMap<u64, u64>]) {
        let state = &states[0];
        assert!(states.iter().all(|other| other == state), "the nodes have different states");
        let lost: Vec<_> = self.acknowledged.iter().filter(|n| !state.contains_key(n)).collect();
        assert!(lost.is_empty(), "acknowledged requests were lost: {lost:?}");
        let twice: Vec<_> = state.iter().filter(|(_, count)| **count != 1).collect();
        assert!(twice.is_empty(), "requests were applied more than once: {twice:?}");
        let known = |n: &&u64| self.acknowledged.contains(n) || self.unknown.contains(n);
        let unexpected: Vec<_> = state.keys().filter(|n| !known(n)).collect();
        assert!(unexpected.is_empty(), "rejected requests were applied: {unexpected:?}");
    }
}

// ---------------------------------------------------------------- the kills

fn number_of(variable: &str, default: u64) -> u64 {
    env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Kills one, two or all nodes at random for the configured time, and finally all at once.
/// Pitfall: divergent-log-not-repaired.
#[test]
fn acknowledged_requests_survive_repeated_sigkill() {
    let seconds = number_of("KILLS_SECONDS", by_size(5, 15));
    let duration = Duration::from_secs(seconds);
    let min_acknowledged = 50 * seconds as usize;
    let seed = number_of("KILLS_SEED", u64::from(std::process::id()));
    println!("KILLS_SEED={seed}");
    let mut rng = TestRng::new(seed);
    let keys = json!({"data_dir": "data", "snapshot_every": 500, "request_timeout_ms": 400});
    let cluster = Cluster::new(keys);
    let mut processes = Vec::from(NAMES.map(|name| Process::start(&cluster, name)));
    let mut requests = Requests::default();
    requests.run_until("the first acknowledged request", &mut processes, |requests, _| {
        !requests.acknowledged.is_empty()
    });

    let (began, mut kills, mut kills_of_all) = (Instant::now(), 0, 0);
    // On a busy machine, the kills and the requests need more time.
    while began.elapsed() < duration
        || kills as u64 <= seconds / 2
        || (requests.acknowledged.len() < min_acknowledged && began.elapsed() < 10 * duration)
    {
        // Usually long enough for an election, but not always.
        requests.run_for(&mut processes, 20 + rng.draw() % 600);
        let count = [1, 1, 1, 2, 2, 3][rng.below(6)];
        // Select random nodes to kill.
        processes.rotate_left(rng.below(3));
        let killed = processes.drain(..count).map(|process| requests.kill(process));
        let killed: Vec<&'static str> = killed.collect();
        kills += count;
        kills_of_all += usize::from(count == 3);
        for name in killed {
            // In some rounds, the nodes stay down for longer than the request timeout.
            let least = if rng.happens(30) { 1_200 } else { 0 };
            requests.run_for(&mut processes, least + rng.draw() % 200);
            processes.push(Process::start(&cluster, name));
        }
    }

    // Wait for all pending requests, and repeat those that must be acknowledged.
    requests.is_over = true;
    requests.run_until("the end of all requests", &mut processes, |requests, processes| {
        requests.repeat.is_empty() && processes.iter().all(|process| process.open.is_empty())
    });
    let states: Vec<_> = processes.iter_mut().map(Process::state).collect();
    requests.check(&states);
    processes.drain(..).for_each(|process| _ = requests.kill(process));
    processes.extend(NAMES.map(|name| Process::start(&cluster, name)));
    let after_restart: Vec<_> = processes.iter_mut().map(Process::state).collect();
    assert!(after_restart == states, "the state changed after killing all nodes");

    println!(
        "{kills} kills in {:.1} s, {kills_of_all} times all three nodes: {} requests acknowledged, \
         {} rejected, {} with unknown outcome",
        began.elapsed().as_secs_f32(),
        requests.acknowledged.len(),
        requests.refused.len(),
        requests.unknown.len(),
    );
    for name in NAMES {
        let (names, bytes) = disk_usage(&cluster.folder(name));
        // Two segments of 16 MiB, snapshots, and files of earlier starts.
        assert!(bytes < 64 << 20, "{name} uses {bytes} bytes on disk: {}", names.join(", "));
    }
    assert!(requests.acknowledged.len() >= min_acknowledged, "too few requests were acknowledged");
}
