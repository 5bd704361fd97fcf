//! Measures Kontiki and other libraries in the same way: clients, measured values and output.
//! Defaults are in parentheses.
//!
//! ```text
//! --test load       one client with --k outstanding requests (1,64,1024,16384)
//! --test threads    --k threads, each with one outstanding request (64)
//! --test queries    like load, but with queries
//! --test failover   time from the failure of the leader to the next commit, repeated
//! --test idle       resources of an idle cluster
//! --test mem        memory for --entries (500000) of --size bytes
//! --test catchup    time to catch up after missing --entries (1000000)
//! --test recovery   time to read --entries (1000000, of 32 bytes) from disk
//!   --peer NAME     the system to measure, for programs that support several
//!   --snapshots     with log compaction, for mem and recovery
//!   --secs S        duration of a measurement in seconds (5)
//!   --size N,N      size of a value in bytes (64 unless noted)
//!   --nodes N       number of voters (3)
//!   --durable DIR   stores the logs on disk below this folder
//!   --sealed        encrypts the datagrams
//!   --machine       gives each node of kontiki a state machine, which has its own thread
//!   --inline        like --machine, with `inline_apply_ms`
//!   --typed N       like --machine, with a `Replicated` type whose replies have N rows
//!   --ids           gives each command a request id, for load with --typed
//!   --snapshot-every N  sets `snapshot_every` for kontiki
//! ```
//!
//! Each result is printed as one line of JSON.

mod closed_loop;
#[allow(dead_code)] // used by the benchmark `network`
pub mod hosts;
mod options;
mod process;

pub use self::closed_loop::{Client, Sample, closed_loop, many_threads};
pub use self::options::{Options, Test};
pub use self::process::{cpu_time, lo_packets, rss_kb};

use std::time::Duration;

use serde_json::{Value, json};

/// Number of outstanding requests while a log is filled.
pub const WINDOW: usize = 1_024;

/// Prints a result.
pub fn line(peer: &str, test: &str, rest: &Value) {
    let mut result = json!({"peer": peer, "test": test});
    let fields = result.as_object_mut().expect("an object");
    fields.extend(rest.as_object().expect("an object").clone());
    println!("{result}");
}

/// Prints the result of the tests `load`, `threads` and `queries`.
pub fn load_line(peer: &str, test: Test, k: usize, size: usize, sample: &Sample) {
    let us = |duration: Duration| (duration.as_nanos() as f64 / 100.0).round() / 10.0;
    let rest = json!({
        "k": k,
        "size": size,
        "per_s": sample.per_second().round(),
        "p50_us": us(sample.percentile(50.0)),
        "p99_us": us(sample.percentile(99.0)),
        "cpu_us_per_commit": (sample.cpu_us_each() * 1000.0).round() / 1000.0,
    });
    line(peer, test.name(), &rest);
}

/// Measures the CPU time, packets and memory of an idle system, and prints them.
pub fn idle_line(peer: &str, seconds: Duration) {
    let (cpu, packets) = (cpu_time(), lo_packets());
    std::thread::sleep(seconds);
    let share = (cpu_time() - cpu).as_secs_f64() / seconds.as_secs_f64();
    let rate = (lo_packets() - packets) as f64 / seconds.as_secs_f64();
    let rest = json!({
        "cpu_pct": (share * 1e4).round() / 100.0,
        "lo_packets_per_s": rate.round(),
        "rss_kb": rss_kb(),
    });
    line(peer, "idle", &rest);
}

/// Prints the time between stopping a leader and the next commit.
pub fn failover_line(peer: &str, took: Duration) {
    line(peer, "failover", &json!({"ms": (took.as_micros() as f64 / 100.0).round() / 10.0}));
}
