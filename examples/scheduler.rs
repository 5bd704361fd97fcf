//! Runs periodic jobs on one node of a cluster: `cargo run --example scheduler -- node0`, and the
//! same for the other nodes. If the node that runs the jobs fails, another one takes over. Each run
//! of a job is recorded before it starts, so no job runs twice in a period. If the node fails or the
//! period ends at this moment, the job does not run in this period. The clocks of the nodes must
//! differ by less than a period. Each job receives a fencing token. A system that the job changes can
//! reject requests with an outdated token.
//!
//! The nodes store the recorded runs in `data/job-runs`, so that no job runs twice after a restart.

use std::time::{Duration, SystemTime};
use std::{env, thread};

use kontiki::shared::{Error, Shared, SharedClient};
use kontiki::{BoxError, Config, RaftNode, Role};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether a job must run in this period. If the last period is far in the future, a clock
/// was wrong when it was recorded.
pub(crate) fn is_due(last_period: Option<u64>, period: u64) -> bool {
    last_period.is_none_or(|last| last < period || last > period.saturating_add(1))
}

/// Returns the number of the period that contains this time.
fn period_at(time: SystemTime, seconds: u64) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() / seconds
}

/// Runs the jobs, which are given with their periods in seconds, until the node stops or fails.
pub(crate) fn run_jobs(
    node: &RaftNode,
    jobs: &[(&str, u64)],
    now: impl Fn() -> SystemTime,
    run: impl Fn(&str, u64),
) {
    let shared = SharedClient::new(node);
    let (lock, last_periods) = (shared.lock("scheduler"), shared.map::<u64>("last periods"));
    let lead = || -> Result<(), Error> {
        let guard = lock.acquire().wait()?;
        while lock.owner().wait()?.is_some_and(|owner| owner.token == guard.token()) {
            for &(job, seconds) in jobs {
                let period = period_at(now(), seconds); // the previous job may have taken long
                let last = last_periods.get(job).wait()?;
                let (version, last_period) = last.map(|it| (it.version, it.value)).unzip();
                // The comparison excludes a former owner of the lock that is still running.
                if is_due(last_period, period)
                    && last_periods.compare_and_set(job, version, &period).wait()?.is_some()
                    // In a later period, the job would run again for that period.
                    && period_at(now(), seconds) == period
                {
                    run(job, guard.token());
                }
            }
            thread::sleep(CHECK_INTERVAL);
        }
        Ok(())
    };
    while node.check_committed_entry().role != Role::Stopped {
        // After an outage or an overload, the node waits for the lock again.
        if lead().is_err() {
            thread::sleep(CHECK_INTERVAL);
        }
    }
}

fn main() -> Result<(), BoxError> {
    env_logger::init(); // RUST_LOG=info shows the elections
    let name = env::args().nth(1).ok_or("usage: scheduler NAME")?;
    let config = Config::load("cluster.json")?.data_dir("data/job-runs")?;
    let config = config.state_machine(|_| Shared::default());
    let node = RaftNode::new(config, &name)?;
    node.start()?;
    println!("{name} has started. The jobs need a majority of the nodes");
    let jobs = [("clean up", 2), ("send reports", 5)];
    run_jobs(&node, &jobs, SystemTime::now, |job, token| {
        println!("{name} runs {job:?} with token {token}");
    });
    // Nothing stops the node, so it has failed.
    Err(format!("{name} {}", node.check_committed_entry().health()).into())
}
