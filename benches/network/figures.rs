//! The results of measurements, and their medians.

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
    /// Number of bytes that all hosts have sent per commit.
    pub sent_bytes: f64,
}

pub fn median<T>(figures: &[T], select: impl Fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = figures.iter().map(select).collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 { values[middle] } else { (values[middle - 1] + values[middle]) / 2.0 }
}

/// Returns the median of the commits per second of one system relative to another in each round.
pub fn median_ratio(one: &[Figures], other: &[Figures]) -> f64 {
    let rounds: Vec<_> = one.iter().zip(other).collect();
    median(&rounds, |(a, b)| a.commits_per_second / b.commits_per_second)
}
