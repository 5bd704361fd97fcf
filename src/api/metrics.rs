//! Metrics of a node.
//!
//! ```text
//!   event loop ───► counters, request times ─┐
//!   disk threads ─► write times, disk usage ─┼─► Status::metrics ──► prometheus
//!   apply thread ─► apply times ─────────────┘
//! ```
//!
//! The threads of a node record numbers in a [`Recorder`]. [`Status::metrics`] reads these numbers,
//! and derives all other metrics from the [`Status`].

use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::api::health::Health;
use crate::api::recorder::{DATAGRAMS, Histogram, REQUESTS, Recorder};
use crate::api::status::{MemberStatus, Role, Status};

/// A metric of a node. See [`Status::metrics`] for an example.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Metric {
    /// Name in the style of Prometheus, with its unit: `kontiki_write_seconds`.
    pub name: &'static str,
    /// Description in one sentence.
    pub help: &'static str,
    /// Names and values of the labels. Metrics with the same name differ in their labels.
    pub labels: Vec<(&'static str, String)>,
    /// Current value.
    pub value: MetricValue,
}

/// The value of a [`Metric`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum MetricValue {
    /// A number that never decreases. It starts at 0 when the [`RaftNode`](crate::RaftNode) is
    /// created.
    Counter(u64),
    /// A number that can increase and decrease.
    Gauge(f64),
    /// The durations that were measured since the `RaftNode` was created.
    Histogram(Histogram),
}

impl Status {
    /// Returns the metrics of the node. Never blocks. Most of them belong to the time at which this
    /// status was created. Counters and histograms are read when this function is called. A running
    /// node measures its disk usage every five seconds.
    ///
    /// [`prometheus`](crate::prometheus) formats them as text. To export them to another monitoring
    /// system, iterate over them:
    ///
    /// ```
    /// use kontiki::{Config, MetricValue, RaftNode};
    ///
    /// let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// node.start()?;
    /// node.client_request("a value")?.wait()?;
    /// for metric in node.check_committed_entry().metrics() {
    ///     match metric.value {
    ///         MetricValue::Gauge(value) => println!("{} {value}", metric.name),
    ///         MetricValue::Counter(count) => println!("{} {count}", metric.name),
    ///         MetricValue::Histogram(times) => {
    ///             println!("{} 99th percentile {:?} s", metric.name, times.quantile(0.99));
    ///         }
    ///         _ => {}
    ///     }
    /// }
    /// # Ok::<(), kontiki::BoxError>(())
    /// ```
    pub fn metrics(&self) -> Vec<Metric> {
        let mut metrics = status_metrics(self);
        metrics.extend(peer_metrics(self));
        let help = "Size of the shared structures. Writes fail at 256 MiB.";
        metrics
            .extend(self.shared_bytes().map(|it| gauge("kontiki_shared_bytes", help, it as f64)));
        if let Some(recorder) = &self.details.recorder {
            metrics.extend(recorded_metrics(recorder));
            metrics.extend(disk_metrics(recorder));
        }
        metrics
    }
}

fn metric(name: &'static str, help: &'static str, value: MetricValue) -> Metric {
    Metric { name, help, labels: Vec::new(), value }
}

fn gauge(name: &'static str, help: &'static str, value: f64) -> Metric {
    metric(name, help, MetricValue::Gauge(value))
}

fn status_metrics(status: &Status) -> Vec<Metric> {
    let flag = |is_set: bool| f64::from(u8::from(is_set));
    let seconds = |duration: Option<Duration>| duration.map(|duration| duration.as_secs_f64());
    let mut metrics = vec![
        gauge("kontiki_up", "1 if the node is running.", flag(status.role != Role::Stopped)),
        gauge("kontiki_ready", "1 if the node is healthy.", flag(status.health().is_ready())),
        gauge(
            "kontiki_has_rejoined",
            "1 if the node has all duties of a voter again after its start.",
            flag(status.has_rejoined()),
        ),
        gauge(
            "kontiki_is_leader",
            "1 if the node is the leader.",
            flag(status.role == Role::Leader),
        ),
        gauge("kontiki_has_leader", "1 if the node knows a leader.", flag(status.leader.is_some())),
        gauge("kontiki_term", "Newest term that the node knows.", status.term as f64),
        gauge(
            "kontiki_commit_index",
            "Last log entry that the node knows to be committed.",
            status.commit_index as f64,
        ),
        gauge(
            "kontiki_applied_index",
            "Last log entry that the node has applied.",
            status.applied_index as f64,
        ),
        gauge("kontiki_last_index", "Last log entry of the node.", status.last_index as f64),
        gauge(
            "kontiki_commit_stalled_seconds",
            "Time during which entries were waiting, but none was committed.",
            seconds(status.commit_stalled_for).unwrap_or(0.0),
        ),
        gauge(
            "kontiki_pending_requests",
            "Requests of this node that have no answer yet.",
            status.pending_requests as f64,
        ),
        gauge(
            "kontiki_program_version",
            "Lowest program version among the members.",
            f64::from(status.program_version),
        ),
        gauge(
            "kontiki_diverged",
            "1 if the node refuses requests, because its state differed again after a repair.",
            flag(status.details.diverged_at.is_some()),
        ),
        gauge(
            "kontiki_repairs",
            "Times that the node has replaced its state by that of another member since its start.",
            status.details.repairs as f64,
        ),
        gauge(
            "kontiki_unchecked",
            "1 if the node would not notice that its state differs.",
            flag(status.details.unchecked.is_some()),
        ),
        gauge(
            "kontiki_different_states",
            "Members with a different state in the last comparison.",
            status.details.different_states as f64,
        ),
    ];
    if let Some(voters) = status.failure_tolerance() {
        metrics.push(gauge(
            "kontiki_failure_tolerance",
            "Number of further voters that may fail before the cluster stops.",
            voters as f64,
        ));
    }
    if let Some(age) = seconds(status.quorum_ago) {
        metrics.push(gauge(
            "kontiki_quorum_age_seconds",
            "Time since the last contact with a majority.",
            age,
        ));
    }
    if let Some(age) = seconds(status.state_age) {
        metrics.push(gauge(
            "kontiki_state_age_seconds",
            "Maximum age of the state: it contains everything that was committed longer ago.",
            age,
        ));
    }
    metrics
}

fn peer_metrics(status: &Status) -> Vec<Metric> {
    let mut metrics = Vec::new();
    let mut push = |name, help, value: fn(&MemberStatus) -> Option<f64>| {
        let others = status.members.iter().filter(|member| member.node_id != Some(status.node_id));
        for member in others {
            if let Some(value) = value(member) {
                let labels = vec![("peer", member.name.clone())];
                metrics.push(Metric { labels, ..gauge(name, help, value) });
            }
        }
    };
    // Without contact with a majority, the node does not learn that a member is down.
    if !matches!(
        status.health(),
        Health::NoQuorum { .. } | Health::Removed | Health::Stopped | Health::Failed { .. }
    ) {
        push("kontiki_peer_up", "1 if the cluster has agreed that the member is up.", |member| {
            member.liveness.map(|liveness| f64::from(u8::from(liveness.up)))
        });
    }
    push(
        "kontiki_peer_contact_seconds",
        "Time since the last message from the member. Only the leader hears from all members often.",
        |member| member.heard_ago.map(|age| age.as_secs_f64()),
    );
    push(
        "kontiki_peer_lag_entries",
        "Entries of the leader that the member has not confirmed. Only known to the leader.",
        |member| member.lag_entries.map(|entries| entries as f64),
    );
    push(
        "kontiki_peer_round_trip_seconds",
        "Smoothed round-trip time to the member. Only known to the leader.",
        |member| member.round_trip.map(|time| time.as_secs_f64()),
    );
    metrics
}

fn recorded_metrics(recorder: &Recorder) -> Vec<Metric> {
    let load = |counter: &AtomicU64| MetricValue::Counter(counter.load(Ordering::Relaxed));
    let mut metrics = vec![
        metric(
            "kontiki_leader_changes_total",
            "Number of times that the node has seen a new leader, or the same one in a new term.",
            load(&recorder.leader_changes),
        ),
        metric(
            "kontiki_snapshot_failures_total",
            "Number of snapshots of the state that could not be created, so that the log keeps growing.",
            load(&recorder.snapshot_failures),
        ),
        metric(
            "kontiki_codec_failures_total",
            "Commands that could not be decoded, and replies that could not be encoded.",
            load(&recorder.codec_failures),
        ),
        metric(
            "kontiki_write_seconds",
            "Time to write and sync a batch of the log.",
            MetricValue::Histogram(recorder.write_time.read()),
        ),
        metric(
            "kontiki_apply_seconds",
            "Time to apply a batch of entries to the state machine.",
            MetricValue::Histogram(recorder.apply_time.read()),
        ),
    ];
    metrics.extend(REQUESTS.iter().map(|(label, kind)| Metric {
        name: "kontiki_request_seconds",
        help: "Time until a request of this node was answered successfully.",
        labels: vec![("kind", kind.to_string())],
        value: MetricValue::Histogram(recorder.requests[*label as usize].read()),
    }));
    metrics.extend(REQUESTS.iter().map(|(label, kind)| Metric {
        name: "kontiki_requests_failed_total",
        help: "Requests of this node that ended with an error.",
        labels: vec![("kind", kind.to_string())],
        value: load(&recorder.failed_requests[*label as usize]),
    }));
    metrics.extend(DATAGRAMS.iter().map(|(label, event)| Metric {
        name: "kontiki_datagrams_total",
        help: "Datagrams that were sent or received, and datagrams or messages that were dropped.",
        labels: vec![("event", event.to_string())],
        value: load(&recorder.datagrams[*label as usize]),
    }));
    metrics
}

/// Returns the last measured disk usage. Leaves out unknown values.
fn disk_metrics(recorder: &Recorder) -> impl Iterator<Item = Metric> {
    let metrics = [
        ("kontiki_disk_bytes", "Size of the node's files.", &recorder.disk_bytes),
        (
            "kontiki_disk_free_bytes",
            "Free space on the disk with the node's files.",
            &recorder.disk_free_bytes,
        ),
    ];
    let metrics = metrics.map(|(name, help, bytes)| (name, help, bytes.load(Ordering::Relaxed)));
    let known = metrics.into_iter().filter(|(.., bytes)| *bytes > 0);
    known.map(|(name, help, bytes)| gauge(name, help, bytes as f64))
}

/// Formats the metrics of one or several nodes in the
/// [text format](https://prometheus.io/docs/instrumenting/exposition_formats/) of Prometheus. Each
/// metric has the label `node`. If the config contains the key `cluster`, it also has the label
/// `cluster`.
///
/// Serve the text at `/metrics` with the content type `text/plain; version=0.0.4`. The example
/// `health` in the repository does this.
///
/// ```
/// use kontiki::{Config, RaftNode, prometheus};
///
/// let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
/// node.start()?;
/// let text = prometheus(&[node.check_committed_entry()]);
/// assert!(text.contains("\nkontiki_up{node=\"node0\"} 1\n"));
/// # Ok::<(), kontiki::BoxError>(())
/// ```
pub fn prometheus(nodes: &[Status]) -> String {
    let mut metrics: Vec<(String, Metric)> = Vec::new();
    for status in nodes {
        let labels = node_labels(status);
        metrics.extend(status.metrics().into_iter().map(|metric| (labels.clone(), metric)));
    }
    // All values of a metric must follow its description.
    metrics.sort_by_key(|(_, metric)| metric.name);
    let mut text = String::new();
    let mut previous = "";
    for (labels, metric) in &metrics {
        if metric.name != previous {
            previous = metric.name;
            let kind = match metric.value {
                MetricValue::Counter(_) => "counter",
                MetricValue::Gauge(_) => "gauge",
                MetricValue::Histogram(_) => "histogram",
            };
            let Metric { name, help, .. } = metric;
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        }
        write_values(&mut text, labels.clone(), metric);
    }
    text
}

/// Returns the labels that distinguish the nodes of a process. Nodes of two clusters can have the
/// same name.
fn node_labels(status: &Status) -> String {
    let node = format!("node=\"{}\"", escape(&status.node));
    match &status.details.cluster_name {
        Some(cluster) => format!("cluster=\"{}\",{node}", escape(cluster)),
        None => node,
    }
}

fn write_values(text: &mut String, mut labels: String, metric: &Metric) {
    let name = metric.name;
    for (label, value) in &metric.labels {
        let _ = write!(labels, ",{label}=\"{}\"", escape(value));
    }
    // Writing to a string never fails.
    let _ = match &metric.value {
        MetricValue::Counter(value) => writeln!(text, "{name}{{{labels}}} {value}"),
        MetricValue::Gauge(value) => writeln!(text, "{name}{{{labels}}} {value}"),
        MetricValue::Histogram(histogram) => {
            for (limit, count) in &histogram.buckets {
                let limit = if limit.is_finite() { limit.to_string() } else { "+Inf".into() };
                let _ = writeln!(text, "{name}_bucket{{{labels},le=\"{limit}\"}} {count}");
            }
            let _ = writeln!(text, "{name}_sum{{{labels}}} {}", histogram.sum_seconds);
            writeln!(text, "{name}_count{{{labels}}} {}", histogram.count())
        }
    };
}

/// Escapes the value of a label.
fn escape(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::recorder::{BUCKETS, DurationRecorder};

    /// On a hanging disk, it would otherwise block exactly when the metrics are needed.
    #[test]
    fn metrics_are_collected_without_the_disk() {
        let dir = std::env::temp_dir().join(format!("kontiki-{}-usage", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory");
        std::fs::write(dir.join("file"), [0; 7]).expect("a file");
        let recorder = Recorder::new(Some(dir.clone()));
        assert_eq!(disk_metrics(&recorder).count(), 0);
        recorder.measure_disk();
        std::fs::remove_dir_all(&dir).expect("the directory exists");
        let metrics: Vec<Metric> = disk_metrics(&recorder).collect();
        assert_eq!(metrics[0].value, MetricValue::Gauge(7.0));
        assert_eq!(metrics.len(), if cfg!(unix) { 2 } else { 1 });
    }

    /// Prometheus rejects a text that contains the same series twice.
    #[test]
    fn nodes_with_the_same_name_differ_in_their_cluster() {
        let status = Status::uninitialized("node0", &[]);
        let named = |name: &str| {
            let mut status = status.clone();
            status.details.cluster_name = Some(name.into());
            status
        };
        let text = prometheus(&[named("a"), named("b")]);
        assert!(text.contains("kontiki_up{cluster=\"a\",node=\"node0\"} 1\n"), "{text}");
        assert!(text.contains("kontiki_up{cluster=\"b\",node=\"node0\"} 1\n"), "{text}");
    }

    #[test]
    fn text_format_escapes_labels_and_sums_buckets() {
        let recorder = DurationRecorder::default();
        recorder.record(3);
        let mut text = String::new();
        let value = MetricValue::Histogram(recorder.read());
        let labels = vec![("kind", "a \"b\"\\\n".to_string())];
        let metric = Metric { labels, ..metric("x_seconds", "", value) };
        write_values(&mut text, "node=\"n0\"".to_string(), &metric);
        let lines: Vec<&str> = text.lines().collect();
        let labels = r#"node="n0",kind="a \"b\"\\\n""#;
        assert_eq!(lines[1], format!(r#"x_seconds_bucket{{{labels},le="0.000002"}} 0"#));
        assert_eq!(lines[2], format!(r#"x_seconds_bucket{{{labels},le="0.000004"}} 1"#));
        assert_eq!(lines[BUCKETS - 1], format!(r#"x_seconds_bucket{{{labels},le="+Inf"}} 1"#));
        assert_eq!(lines[BUCKETS], format!("x_seconds_sum{{{labels}}} 0.000003"));
        assert_eq!(lines[BUCKETS + 1], format!("x_seconds_count{{{labels}}} 1"));
    }
}
