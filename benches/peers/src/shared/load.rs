//! The clients, which are the same for all systems.

use std::fmt;
use std::time::{Duration, Instant};

use kontiki::BoxError;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::key_value::{Command, KEYS};

pub type Result<T = ()> = std::result::Result<T, BoxError>;

pub const VALUE_BYTES: usize = 64;
/// Time for the last replies after the end of a measurement.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// A running cluster.
pub trait System {
    fn name(&self) -> &'static str;

    fn cases(&self) -> &'static [Case] {
        &Case::ALL
    }

    /// Runs the clients against the current leader. Fails if one of their calls fails.
    fn measure(&self, load: Load) -> Result<Sample>;
}

/// A client of the leader. Each task has a clone of it.
pub trait Client: Clone + Send + 'static {
    fn call(&self, case: Case, call: Call) -> impl Future<Output = Result> + Send;
}

#[derive(Clone, Copy, PartialEq)]
pub enum Case {
    Put,
    Read,
    Lock,
}

impl Case {
    pub const ALL: [Case; 3] = [Case::Put, Case::Read, Case::Lock];

    pub fn name(self) -> &'static str {
        match self {
            Case::Put => "put",
            Case::Read => "read",
            Case::Lock => "lock",
        }
    }
}

/// The arguments of one call.
#[derive(Clone, Copy)]
pub struct Call {
    client: usize,
    /// Unique in a measurement. It selects the key.
    pub number: u64,
}

impl Call {
    pub fn command(self) -> Command {
        Command::numbered(self.number, VALUE_BYTES)
    }

    pub fn key(self) -> String {
        let Command::Put { key, .. } = Command::numbered(self.number, 0);
        key
    }

    pub fn lock(self) -> String {
        format!("lock-{}", self.client)
    }
}

/// Fails unless a read has returned a value of the written length.
pub fn check_length(bytes: Option<usize>) -> Result {
    if bytes == Some(VALUE_BYTES) { Ok(()) } else { Err("a read returned a wrong value".into()) }
}

/// The result of one measurement.
pub struct Sample {
    pub calls: usize,
    pub duration: Duration,
    pub p50: Duration,
    pub p99: Duration,
}

impl Sample {
    pub fn per_second(&self) -> f64 {
        self.calls as f64 / self.duration.as_secs_f64()
    }
}

/// The parameters of one measurement.
#[derive(Clone, Copy)]
pub struct Load {
    pub case: Case,
    pub clients: usize,
    pub duration: Duration,
}

impl Load {
    pub const EACH_KEY_ONCE: Load =
        Load { case: Case::Put, clients: KEYS as usize, duration: Duration::ZERO };

    /// Runs each client as a task that makes at least one call. Blocks until all have ended.
    pub fn run(self, runtime: &Runtime, client: impl Client) -> Result<Sample> {
        let start = Instant::now();
        let mut tasks = JoinSet::new();
        for index in 0..self.clients {
            let client = client.clone();
            let task = async move {
                let (mut latencies, mut sent) = (Vec::new(), Instant::now());
                while latencies.is_empty() || sent < start + self.duration {
                    let number = (index + latencies.len() * self.clients) as u64;
                    client.call(self.case, Call { client: index, number }).await?;
                    let now = Instant::now();
                    latencies.push(now - sent);
                    sent = now;
                }
                Ok(latencies)
            };
            tasks.spawn_on(task, runtime.handle());
        }
        let all = async { timeout(self.duration + REPLY_TIMEOUT, tasks.join_all()).await };
        let results = runtime.block_on(all).map_err(|_| "timed out waiting for the replies")?;
        let duration = start.elapsed();
        let mut latencies = results.into_iter().collect::<Result<Vec<_>>>()?.concat();
        latencies.sort_unstable();
        let calls = latencies.len();
        Ok(Sample { calls, duration, p50: latencies[calls / 2], p99: latencies[calls * 99 / 100] })
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.clients == 1 { "" } else { "s" };
        write!(f, "{}, {} client{plural}", self.case.name(), self.clients)
    }
}
