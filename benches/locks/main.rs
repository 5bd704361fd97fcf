//! Measures the locks and watches of `kontiki::shared`: `cargo bench --bench locks`.
//!
//! ```text
//!   --rounds N      number of rounds (default: 5)
//!   --secs S        duration of each measurement in seconds (default: 3)
//!   --busy S        only count the lost locks beside busy threads, for this time with each load
//!   --outage N      only count how many of N remote clients lose a lock if all nodes pause for 2 s
//!   --durable DIR   folder for the logs (default: the target folder)
//! ```
//!
//! Three nodes run in processes of their own, on loopback, with their logs on disk. They have the
//! default settings and `"tick_ms": 100`. The cases take turns, and the tables contain the medians of
//! the rounds. A ratio is the median of the ratios in each round. `benches/calls` measures the rates
//! of the locks.

mod load;
mod member;
mod outage;
#[path = "../speed/temp_dir.rs"]
mod temp_dir;

#[path = "../speed/median.rs"]
mod median;

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use kontiki::shared::SharedClient;
use kontiki::{BoxError, Config, Remote, Request};
use lexopt::prelude::*;
use serde_json::{Map, json};

use crate::temp_dir::TempDir;
use median::median;

const NAMES: [&str; 3] = ["a", "b", "c"];
/// The roles of the nodes at the start of each measurement.
const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const WAITER: usize = 2;
const WATCHERS: f64 = 200.0;

/// A process that answers each line with a number. It ends on drop.
struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    fn spawn(command: &mut Command) -> Result<Process, BoxError> {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| format!("cannot start {command:?}: {error}"))?;
        Ok(Process { output: BufReader::new(child.stdout.take().expect("a pipe")), child })
    }

    fn send(&mut self, request: &str, number: f64) -> Result<(), BoxError> {
        Ok(writeln!(self.child.stdin.as_ref().expect("a pipe"), "{request} {number}")?)
    }

    fn receive(&mut self) -> Result<f64, BoxError> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        line.trim().parse().map_err(|_| "a process of the benchmark has failed".into())
    }

    fn ask(&mut self, request: &str, number: f64) -> Result<f64, BoxError> {
        self.send(request, number)?;
        self.receive()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This closes the input, which ends the process.
        let _ = self.child.wait();
    }
}

struct Cluster {
    members: Vec<Process>,
    remote: Remote,
    file: PathBuf,
}

impl Cluster {
    fn start(folder: &Path) -> Result<Cluster, BoxError> {
        let (local, file) = (Config::local(NAMES)?, folder.join("cluster.json"));
        let node = |name: &str| (name.into(), json!(local.address(name).map(ToString::to_string)));
        let nodes = Map::from_iter(NAMES.map(node));
        drop(local);
        fs::write(&file, json!({"nodes": nodes, "data_dir": "data", "tick_ms": 100}).to_string())?;
        let remote = Remote::connect(Config::load(&file)?)?;
        let mut cluster = Cluster { members: Vec::new(), remote, file };
        cluster.members = (0..3).map(|node| cluster.spawn(node)).collect::<Result<_, _>>()?;
        Ok(cluster)
    }

    fn spawn(&self, node: usize) -> Result<Process, BoxError> {
        let mut command = Command::new(env::current_exe()?);
        Process::spawn(command.arg("member").arg(&self.file).arg(NAMES[node]))
    }

    /// Waits until all members are up, and gives them their roles.
    fn settle(&mut self) -> Result<(), BoxError> {
        self.members.iter_mut().try_for_each(|member| member.ask("settle", 0.0).map(drop))?;
        self.remote.client_request(Request::transfer_leadership(NAMES[LEADER]))?.wait()?;
        Ok(())
    }

    /// Kills the owner of a lock. Returns the milliseconds until the waiter has the lock.
    fn take_over_ms(
        &mut self,
        owner: usize,
        has_delay: bool,
        round: usize,
    ) -> Result<f64, BoxError> {
        self.settle()?;
        self.members[owner].ask("acquire", 1.0)?;
        self.members[WAITER].send("acquire", u8::from(has_delay).into())?;
        // The kills must fall on different moments between two heartbeats.
        thread::sleep(Duration::from_millis(500 + round as u64 * 37 % 100));
        let start = Instant::now();
        self.members[owner].child.kill()?;
        self.members[WAITER].receive()?;
        let took = start.elapsed();
        self.members[WAITER].ask("release", 0.0)?;
        self.members[owner].child.wait()?;
        self.members[owner] = self.spawn(owner)?;
        Ok(took.as_secs_f64() * 1e3)
    }

    /// Returns the writes per second, and the microseconds of CPU time of all nodes per write.
    fn writes(&mut self, watchers: f64, seconds: f64) -> Result<[f64; 2], BoxError> {
        self.members[LEADER].ask("watch", watchers)?;
        let (cpu_before, start) = (self.cpu_seconds()?, Instant::now());
        let count = self.members[LEADER].ask("writes", seconds)?;
        let rate = count / start.elapsed().as_secs_f64();
        Ok([rate, (self.cpu_seconds()? - cpu_before) * 1e6 / count])
    }

    fn cpu_seconds(&mut self) -> Result<f64, BoxError> {
        Ok(self.ask_all("cpu")?.into_iter().sum())
    }

    fn ask_all(&mut self, request: &str) -> Result<Vec<f64>, BoxError> {
        self.members.iter_mut().map(|member| member.ask(request, 0.0)).collect()
    }
}

fn print_take_overs(cluster: &mut Cluster, rounds: usize) -> Result<(), BoxError> {
    println!("\nSIGKILL to the next owner      median ms      longest ms");
    for (owner, has_delay, name) in [
        (FOLLOWER, true, "the owner is a follower"),
        (LEADER, true, "the owner is the leader"),
        (FOLLOWER, false, "follower, without the delay"),
        (LEADER, false, "leader, without the delay"),
    ] {
        let times = (0..rounds).map(|round| cluster.take_over_ms(owner, has_delay, round));
        let times = times.collect::<Result<Vec<_>, _>>()?;
        let longest = times.iter().copied().fold(0.0, f64::max);
        println!("{name:27} {:12.0} {longest:15.0}", median(times));
    }
    Ok(())
}

fn print_writes(cluster: &mut Cluster, rounds: usize, seconds: f64) -> Result<(), BoxError> {
    let mut results = Vec::new();
    for _ in 0..rounds {
        cluster.settle()?;
        results.push([cluster.writes(0.0, seconds)?, cluster.writes(WATCHERS, seconds)?]);
    }
    let title = format!("{} pending writes", member::WINDOW);
    println!("\n{title:27}   per second   CPU µs/write");
    for (case, watchers) in [0.0, WATCHERS].into_iter().enumerate() {
        let [rate, cpu] = [0, 1].map(|at| median(results.iter().map(|round| round[case][at])));
        println!("{:27} {rate:12.0} {cpu:14.1}", format!("{watchers} idle watchers"));
    }
    let [rate, cpu] = [0, 1].map(|at| median(results.iter().map(|it| it[1][at] / it[0][at])));
    println!("{:27} {rate:12.2} {cpu:14.2}", "ratio");
    Ok(())
}

fn print_losses(cluster: &mut Cluster, time: Duration) -> Result<(), BoxError> {
    cluster.settle()?;
    cluster.ask_all("keep")?;
    let remote = SharedClient::remote(&cluster.remote);
    println!("beside busy threads            seconds   lost locks   members marked down");
    for name in ["no other load", "large puts", "expiring keys", "dropped guards"] {
        let (tokens, start) = (cluster.ask_all("token")?, Instant::now());
        match name {
            "no other load" => thread::sleep(time),
            "large puts" => load::large_puts(&remote, time),
            "expiring keys" => load::expiring_keys(&remote, time)?,
            _ => _ = cluster.members[FOLLOWER].ask("drop", 60_000.0)?,
        }
        let losses: f64 = cluster.ask_all("losses")?.into_iter().sum();
        let down =
            cluster.ask_all("token")?.into_iter().zip(tokens).filter(|(new, old)| new != old);
        println!(
            "{name:27} {:10.0} {losses:12} {:21}",
            start.elapsed().as_secs_f64(),
            down.count()
        );
    }
    Ok(())
}

fn main() -> Result<(), BoxError> {
    if let [_, command, config, name] = &Vec::from_iter(env::args())[..]
        && command == "member"
    {
        return member::run(config, name);
    }
    let (mut rounds, mut seconds, mut busy) = (5, 3.0, None);
    let mut clients = None;
    let mut durable = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            // Cargo passes this argument to each benchmark.
            Long("bench") => {}
            Long("rounds") => rounds = args.value()?.parse()?,
            Long("secs") => seconds = args.value()?.parse()?,
            Long("busy") => busy = Some(Duration::from_secs(args.value()?.parse()?)),
            Long("outage") => clients = Some(args.value()?.parse()?),
            Long("durable") => durable = args.value()?.into(),
            other => return Err(other.unexpected().into()),
        }
    }
    if rounds == 0 || !(0.01..=3_600.0).contains(&seconds) {
        return Err("--rounds must be at least 1, and --secs 0.01 to 3600".into());
    }
    let folder = TempDir::below(&durable)?;
    let mut cluster = Cluster::start(folder.path())?;
    if let Some(time) = busy {
        return load::beside_busy_threads(|| print_losses(&mut cluster, time));
    }
    if let Some(clients) = clients {
        return outage::print(&mut cluster, clients, rounds);
    }
    print_take_overs(&mut cluster, rounds)?;
    print_writes(&mut cluster, rounds, seconds)
}
