//! Runs periodic jobs on one node of a cluster: `cargo run --example scheduler -- node0`, and the
//! same for the other nodes. If the node that runs the jobs fails, another one takes over. Each run
//! of a job is recorded before it starts, so no job runs twice in a period. If the node fails or the
//! period ends at this moment, the job does not run in this period. The clocks of the nodes must
//! differ by less than a period. Each job receives a fencing token. A system that the job changes can
//! reject requests with an outdated token.
//!
//! The nodes store the recorded runs in `data/scheduler`, so that no job runs twice after a restart.

use std::time::{Duration, SystemTime};
use std::{collections::BTreeMap, env, thread};

use kontiki::{BoxError, Client, Config, Entry, Fatal, Liveness, RaftNode, Replicated, Role};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Schedule {
    /// The nodes that are up, each with the index of the entry that declared it up.
    up: BTreeMap<String, u64>,
    /// The node that runs the jobs, and its fencing token.
    scheduler: Option<(String, u64)>,
    /// The last period in which each job was run.
    runs: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// Makes this node the scheduler if there is none. `up_since` is its `Status::fencing_token`.
    TakeOver { node: String, up_since: u64 },
    /// Records that the scheduler with this token runs a job in this period.
    Run { job: String, period: u64, token: u64 },
}

impl Replicated for Schedule {
    type Command = Command;
    type Reply = Option<u64>; // the fencing token, or `None` if the command is refused
    fn apply(&mut self, command: Command, entry: &Entry) -> Result<Option<u64>, Fatal> {
        Ok(match command {
            Command::TakeOver { node, up_since } => {
                if self.up.get(&node) == Some(&up_since) {
                    self.scheduler.get_or_insert((node.clone(), entry.index));
                }
                self.scheduler.as_ref().filter(|(name, _)| *name == node).map(|(_, token)| *token)
            }
            Command::Run { job, period, token } => {
                let is_scheduler =
                    self.scheduler.as_ref().is_some_and(|(_, current)| *current == token);
                let is_accepted = is_scheduler && is_due(self.runs.get(&job), period);
                if is_accepted {
                    self.runs.insert(job, period);
                }
                is_accepted.then_some(token)
            }
        })
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        self.scheduler.take_if(|(node, _)| node == member);
        self.up.remove(member);
        if liveness.up {
            self.up.insert(member.to_string(), liveness.index);
        }
    }
}

/// Returns whether a job must run in this period. If the last period is far in the future, a clock
/// was wrong when it was recorded.
fn is_due(last_period: Option<&u64>, period: u64) -> bool {
    last_period.is_none_or(|last| *last < period || *last > period.saturating_add(1))
}

/// Returns the number of the period that contains this time.
fn period_at(time: SystemTime, seconds: u64) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() / seconds
}

/// Returns the fencing token if this node runs the jobs. If no node runs them, this one takes over.
fn take_over(schedule: &Client<Schedule>) -> Option<u64> {
    let status = schedule.node().check_committed_entry();
    let (node, up_since) = (status.node, status.fencing_token?);
    // The local state costs nothing, so idle nodes commit no entries.
    let (scheduler, _) = schedule.local(|schedule| schedule.scheduler.clone()).wait().ok()?;
    match scheduler {
        // After a restart, the local state can contain a token of the earlier run.
        Some((name, token)) => (name == node && token > up_since).then_some(token),
        None => schedule.command(Command::TakeOver { node, up_since }).wait().ok().flatten(),
    }
}

/// Runs the jobs, which are given with their periods in seconds, until the node stops or fails.
pub(crate) fn run_jobs(
    schedule: &Client<Schedule>,
    jobs: &[(&str, u64)],
    now: impl Fn() -> SystemTime,
    run: impl Fn(&str, u64),
) {
    // For each job: the period and token of the last answered command, and the number of answers.
    let mut answered = vec![(None, 0_u64); jobs.len()];
    while schedule.node().check_committed_entry().role != Role::Stopped {
        if let Some(token) = take_over(schedule) {
            for (&(job, seconds), (last, count)) in jobs.iter().zip(&mut answered) {
                let period = period_at(now(), seconds); // the previous job may have taken long
                if *last == Some((period, token)) {
                    continue;
                }
                // After an error, the command is repeated. If it was committed although the reply
                // was lost, the same id returns the reply. `count` prevents the reuse of an old
                // reply if the clock is set back.
                let id = format!("{job} {period} {token} {count}");
                let command = Command::Run { job: job.to_string(), period, token };
                if let Ok(accepted) = schedule.command_once(&*id, command).wait() {
                    (*last, *count) = (Some((period, token)), *count + 1);
                    // In a later period, the job would run again for that period.
                    if let Some(token) = accepted
                        && period_at(now(), seconds) == period
                    {
                        run(job, token);
                    }
                }
            }
        }
        thread::sleep(Duration::from_millis(200));
    }
}

fn main() -> Result<(), BoxError> {
    env_logger::init(); // RUST_LOG=info shows the elections
    let name = env::args().nth(1).ok_or("usage: scheduler NAME")?;
    let config = Config::load("cluster.json")?.data_dir("data/scheduler")?;
    let config = config.state_machine(|_| Schedule::default());
    let node = RaftNode::new(config, &name)?;
    node.start()?;
    println!("{name} has started. The jobs need a majority of the nodes");
    let jobs = [("clean up", 2), ("send reports", 5)];
    run_jobs(&Client::new(&node), &jobs, SystemTime::now, |job, token| {
        println!("{name} runs {job:?} with token {token}");
    });
    // Nothing stops the node, so it has failed.
    Err(format!("{name} {}", node.check_committed_entry().health()).into())
}
