//! Distributes jobs to the workers that are up: `cargo run --example failure_detector` (on Unix).
//!
//! This program is the coordinator. It runs three voters, and starts three worker processes with
//! random names. They join the cluster by themselves, each with its process id as a tag.
//!
//! The coordinator adds jobs. It suspends one worker during a job until it is marked down and
//! another one has repeated the job. Then it resumes the worker, whose result is refused. Finally,
//! it kills another worker.
//!
//! ```text
//!   coordinator ─────── Add ───────────┐
//!   workers ─────────── Take, Finish ──┼──► log ──► Jobs, on every node
//!   failure detector ── up, down ──────┘
//! ```
//!
//! Jobs, assignments and liveness changes are entries of the same log, and the state machine
//! receives them in log order. Therefore, all nodes make the same decisions without comparing
//! clocks. The workers ask for jobs, so only a worker that is ready receives one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::{self, Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use kontiki::{BoxError, Client, Config, Entry, Fatal, Liveness, PendingReply, RaftNode};
use kontiki::{Replicated, RequestError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const VOTERS: [&str; 3] = ["node0", "node1", "node2"];
const WORKERS: usize = 3;
const JOB_DURATION: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Jobs {
    /// The members that are up, each with the index of the entry that marked it up.
    up: BTreeMap<String, u64>,
    /// The tag `pid` of the workers that are up. A service would publish its address instead.
    pub(crate) pids: BTreeMap<String, String>,
    open: BTreeSet<u64>,
    /// The workers that have a job.
    assigned: BTreeMap<String, u64>,
    /// The finished jobs, each with its worker.
    done: BTreeMap<u64, String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum JobCommand {
    /// Adds jobs. Known ones are ignored, so the command can be repeated after an error.
    Add(Vec<u64>),
    /// Assigns a job to a worker, and returns its number. The worker receives the same job until it
    /// has finished it, so the command can be repeated after an error. `up_since` is the
    /// `Status::fencing_token` of the worker.
    Take { worker: String, up_since: u64 },
    /// Reports a result with the `up_since` of the assignment. If the worker was marked down since
    /// then, another worker receives the job, and this result is refused.
    Finish { job: u64, worker: String, up_since: u64 },
}

impl Replicated for Jobs {
    type Command = JobCommand;
    type Reply = Option<u64>; // the job, or `None` if there is none or the result is refused
    fn apply(&mut self, command: JobCommand, _: &Entry) -> Result<Option<u64>, Fatal> {
        Ok(match command {
            JobCommand::Add(jobs) => {
                let is_assigned = |job: &u64| self.assigned.values().any(|other| other == job);
                let is_new = |job: &u64| !self.done.contains_key(job) && !is_assigned(job);
                self.open.extend(jobs.into_iter().filter(is_new));
                None
            }
            JobCommand::Take { worker, up_since } => {
                if self.up.get(&worker) != Some(&up_since) {
                    return Ok(None);
                }
                if !self.assigned.contains_key(&worker)
                    && let Some(job) = self.open.pop_first()
                {
                    self.assigned.insert(worker.clone(), job);
                }
                self.assigned.get(&worker).copied()
            }
            JobCommand::Finish { job, worker, up_since } => {
                let is_valid = self.up.get(&worker) == Some(&up_since)
                    && self.assigned.get(&worker) == Some(&job);
                if is_valid {
                    self.assigned.remove(&worker);
                    self.done.insert(job, worker);
                }
                is_valid.then_some(job)
            }
        })
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        self.open.extend(self.assigned.remove(member));
        if liveness.up {
            self.up.insert(member.to_string(), liveness.index);
        } else {
            self.up.remove(member);
            self.pids.remove(member);
        }
    }

    fn on_member_tags(&mut self, member: &str, tags: &BTreeMap<String, String>) {
        self.pids.extend(tags.get("pid").map(|pid| (member.to_string(), pid.clone())));
    }
}

fn main() -> Result<(), BoxError> {
    env_logger::init(); // RUST_LOG=info shows elections and liveness changes
    let arguments: Vec<String> = env::args().skip(1).collect();
    match &arguments[..] {
        [] => coordinate(),
        [name, port, cluster] => work(name, port, cluster),
        _ => Err("this program takes no arguments".into()),
    }
}

/// Repeats a request until its outcome is known. The request must be safe to repeat.
fn repeat<T>(request: impl Fn() -> PendingReply<T>) -> Result<T, RequestError> {
    loop {
        match request().wait() {
            Err(error) if error.is_retryable() || error == RequestError::Unknown => {
                thread::sleep(PAUSE);
            }
            result => return result,
        }
    }
}

pub(crate) fn random_name() -> String {
    format!("worker-{:08x}", getrandom::u32().expect("the system has random numbers"))
}

/// Starts the node of a worker. The config names only the voters.
pub(crate) fn join(config: Config, name: &str, port: u16) -> Result<RaftNode, BoxError> {
    let config = config
        .join_as(name, (Ipv4Addr::LOCALHOST, port))?
        .tags(name, [("pid", process::id().to_string())])?
        .state_machine(|_| Jobs::default());
    let node = RaftNode::new(config, name)?;
    node.start()?;
    Ok(node)
}

fn work(name: &str, port: &str, cluster: &str) -> Result<(), BoxError> {
    // Exit together with the coordinator, even if it is killed.
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(0);
    });
    let config = Config::try_from(serde_json::from_str::<Value>(cluster)?)?;
    let node = join(config, name, port.parse()?)?;
    let jobs = Client::<Jobs>::new(&node);
    let worker = name.to_string();
    loop {
        // If a reply was lost, this worker has a job without knowing it.
        repeat(|| {
            let worker = worker.clone();
            jobs.wait_until(move |jobs| {
                (!jobs.open.is_empty() || jobs.assigned.contains_key(&worker)).then_some(())
            })
        })?;
        let Some(up_since) = node.check_committed_entry().fencing_token else {
            thread::sleep(PAUSE); // this worker is not up yet
            continue;
        };
        let take = || JobCommand::Take { worker: worker.clone(), up_since };
        let Some(job) = repeat(|| jobs.command(take()))? else { continue };
        thread::sleep(JOB_DURATION);
        // With an id, the result is applied only once, and each attempt returns the same reply.
        let id = format!("job {job} by {worker} under {up_since}");
        let finish = || JobCommand::Finish { job, worker: worker.clone(), up_since };
        match repeat(|| jobs.command_once(&*id, finish()))? {
            Some(_) => println!("{worker} has finished job {job}"),
            None => {
                println!("{worker} has finished job {job} too late, token {up_since} is outdated")
            }
        }
    }
}

/// The worker processes, which are killed on drop.
struct Workers(Vec<Child>);

impl Drop for Workers {
    fn drop(&mut self) {
        for worker in &mut self.0 {
            let _ = worker.kill();
            let _ = worker.wait();
        }
    }
}

fn coordinate() -> Result<(), BoxError> {
    // Use ports that are free now.
    let sockets = [(); VOTERS.len() + WORKERS].map(|()| UdpSocket::bind("127.0.0.1:0"));
    let addresses = sockets.into_iter().map(|socket| socket?.local_addr());
    let addresses = addresses.collect::<io::Result<Vec<SocketAddr>>>()?;
    let (for_voters, for_workers) = addresses.split_at(VOTERS.len());
    let mut nodes = json!({});
    for (name, at) in VOTERS.iter().zip(for_voters) {
        nodes[name] = json!({"ip": "127.0.0.1", "port": at.port()});
    }
    // With other addresses than loopback, `accept_joins` needs a secret.
    let cluster =
        json!({"nodes": nodes, "data_dir": false, "accept_joins": true, "remove_after_ms": "1m"});
    let config = Config::try_from(&cluster)?.state_machine(|_| Jobs::default());
    let voters = VOTERS.map(|name| RaftNode::new(&config, name).expect("a new node"));
    voters.iter().try_for_each(RaftNode::start)?;
    let mut workers = Workers(Vec::new());
    let names = [(); WORKERS].map(|()| random_name());
    for (name, at) in names.iter().zip(for_workers) {
        let mut worker = Command::new(env::current_exe()?);
        worker.args([name, &*at.port().to_string(), &cluster.to_string()]);
        workers.0.push(worker.stdin(Stdio::piped()).spawn()?);
    }

    let jobs = Client::<Jobs>::new(&voters[0]);
    let pids = jobs.wait_until(|jobs| (jobs.pids.len() == WORKERS).then(|| jobs.pids.clone()));
    for (worker, pid) in pids.wait()? {
        println!("{worker} has joined with the tag pid={pid}");
    }
    let [_, slow, dead] = &names;
    let next_job_of = |worker: &str, first| {
        let worker = worker.to_string();
        let job = move |jobs: &Jobs| jobs.assigned.get(&worker).copied().filter(|it| *it >= first);
        jobs.wait_until(job).wait()
    };
    let wait_until_down = |worker: &str| {
        let worker = worker.to_string();
        jobs.wait_until(move |jobs| (!jobs.up.contains_key(&worker)).then_some(())).wait()
    };
    let repeated_by = |job| jobs.wait_until(move |jobs| jobs.done.get(&job).cloned()).wait();

    jobs.command(JobCommand::Add((1..=10).collect())).wait()?;
    let job = next_job_of(slow, 1)?;
    thread::sleep(JOB_DURATION / 3); // now, the worker is in the middle of the job
    let stopped = Instant::now();
    let id = workers.0[1].id().to_string();
    Command::new("kill").args(["-STOP", &id]).status()?;
    println!("{slow} is suspended during job {job} (kill -STOP)");
    wait_until_down(slow)?;
    println!("{slow} is down after {} ms", stopped.elapsed().as_millis());
    println!("job {job} was repeated by {}", repeated_by(job)?);
    Command::new("kill").args(["-CONT", &id]).status()?;
    println!("{slow} is resumed (kill -CONT)");

    jobs.command(JobCommand::Add((11..=20).collect())).wait()?;
    let job = next_job_of(dead, 11)?;
    thread::sleep(JOB_DURATION / 3);
    let killed = Instant::now();
    workers.0[2].kill()?;
    println!("{dead} is killed during job {job} (kill -KILL)");
    wait_until_down(dead)?;
    println!("{dead} is down after {} ms", killed.elapsed().as_millis());
    println!("job {job} was repeated by {}", repeated_by(job)?);
    jobs.wait_until(|jobs| (jobs.done.len() == 20).then_some(())).wait()?;
    println!("all 20 jobs have one valid result each");
    Ok(())
}
