//! The results of measurements, and their medians.

use crate::median::median;

/// The result of one measurement.
#[derive(Clone, Copy)]
pub struct Figures {
    pub commits_per_second: f64,
    /// Median of the latency, in microseconds.
    pub p50_us: f64,
    /// 99th percentile of the latency, in microseconds.
    pub p99_us: f64,
    /// CPU time of all nodes per commit, in microseconds.
    pub cpu_us: f64,
    /// The same for the process that runs the client. That is the leader, or all nodes of openraft.
    pub leader_cpu_us: f64,
    /// Number of bytes that all hosts have sent per commit.
    pub sent_bytes: f64,
}

/// Returns the median of the commits per second of one system relative to another in each round.
pub fn median_ratio(one: &[Figures], other: &[Figures]) -> f64 {
    median(one.iter().zip(other).map(|(a, b)| a.commits_per_second / b.commits_per_second))
}
