//! Measures the speed between hosts: three processes in network namespaces, connected by interfaces
//! with an MTU of 1,500 bytes. Requires Linux, root and `ip`. `--loss` also requires `iptables`.
//!
//! ```text
//! cargo bench --bench network                 complete table
//! cargo bench --bench network -- --quick      quick run
//!   --rounds N        number of rounds (default: 5)
//!   --secs S          duration of each measurement in seconds (default: 2)
//!   --size N          only the cases with values of this size in bytes
//!   --size N --k N    a single case, with this number of outstanding requests
//!   --snapshot MB     instead of commits, measures a snapshot of this size and a plain TCP copy
//!   --baseline FILE   another build of this benchmark, which is measured in turn with this one;
//!                     may be repeated
//!   --peers FILE      program of `benches/peers`: compares with openraft (TCP) and raft-rs (UDP)
//!   --floor           compares with the same threads and messages without the Raft protocol
//!   --tcp             compares with plain TCP streams to the two other hosts
//!   --udp             compares with plain UDP streams to them, for values of 16 KB or more;
//!                     with --sealed, also with encrypted streams
//!   --sealed          encrypts the datagrams of kontiki and of the baseline, and compares with a
//!                     cluster that does not
//!   --machine         gives each node a state machine, and compares with a cluster without one
//!   --inline          like --machine, with `inline_apply_ms`; also compares with the default
//!   --buffer BYTES    limits the socket buffers of kontiki and of the baseline, as a low
//!                     `net.core.rmem_max` does, and compares with buffers of 4 MiB
//!   --follower        sends the requests to a follower, and compares with a client on the leader
//!   --queries         sends linearizable queries instead of commands; the size has no effect
//!   --one-down        stops one node, and compares with a complete cluster
//!   --busy            with an endless loop on each core, like other programs on a shared host
//!   --separate        without offloading: each datagram or TCP segment is a packet of its own
//!   --loss PERCENT    drops received packets at random, and compares with a cluster that
//!                     loses none; implies --separate
//!   --delay MS        delays each packet by this time, so that a round trip takes twice as long;
//!                     implies --separate
//!   --mbit N          limits the rate of all packets together, in megabits per second; implies
//!                     --separate
//!   --queue MS        with --mbit, drops packets that would have to wait longer (default: 20)
//!   --duplex          with --mbit, each host sends at this rate through its own queue, so replies
//!                     do not wait behind the data; kontiki's leader runs on the host that sends TCP
//!   --congestion NAME congestion control of all TCP connections, for example cubic or bbr
//!   --together        measures all systems at the same time, to show how they share the network
//! ```
//!
//! A system has no result for values of a size that it does not support. raft-rs and the floor send
//! datagrams of up to 60 KB, which the kernel splits into packets.
//!
//! By default, the client runs in the process of the leader. All systems run at the same time, and
//! are measured in turn for several rounds, so that other load on the machine affects all of them.
//! The table contains the medians of the commits per second, of the CPU time of all nodes per
//! commit, and of the ratios of kontiki to each other system in one round. On a machine with other
//! load, many short rounds give the most reliable ratios.
//!
//! The column `traffic` contains the bytes that all hosts send per commit, relative to the size of
//! a value. With large values, it is close to 2 if each follower gets each value once. It is lower
//! if a follower falls behind, and higher if data is sent again.

#[path = "../speed/busy_cores.rs"]
mod busy_cores;
#[path = "../speed/counter.rs"]
mod counter;
#[path = "../speed/floor.rs"]
mod floor;
#[allow(dead_code, unused_imports)] // used by the other benchmarks
#[path = "../speed/measure/mod.rs"]
mod measure;
mod namespaces;
mod node;
mod snapshot;
mod tcp;
mod udp;

use std::error::Error;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use lexopt::prelude::*;
use serde_json::Value;

use namespaces::{Conditions, LOSSLESS_PORT, NODES, Network, PORT};
use node::Settings;

/// Size of a value in bytes, and number of outstanding requests.
const CASES: &[(usize, usize)] = &[
    (64, 1),
    (64, 64),
    (64, 1_024),
    (1 << 10, 1),
    (1 << 10, 64),
    (1 << 10, 1_024),
    (16 << 10, 1),
    (16 << 10, 256),
    (256 << 10, 1),
    (256 << 10, 16),
];

struct Options {
    rounds: usize,
    seconds: f64,
    size: Option<usize>,
    k: Option<usize>,
    snapshot_mb: Option<usize>,
    baselines: Vec<PathBuf>,
    peers: Option<PathBuf>,
    floor: bool,
    tcp: bool,
    udp: bool,
    settings: Settings,
    together: bool,
    busy: bool,
    conditions: Conditions,
    /// Number and port of the node to run in this process.
    node: Option<(usize, u16)>,
    /// Prefix of the network namespaces, if this process runs the floor.
    floor_on: Option<String>,
    /// Prefix of the network namespaces, if this process runs the TCP streams.
    tcp_on: Option<String>,
    /// Prefix of the network namespaces, if this process runs the UDP streams.
    udp_on: Option<String>,
}

fn options() -> Result<Options, lexopt::Error> {
    let mut options = Options {
        rounds: 5,
        seconds: 2.0,
        size: None,
        k: None,
        snapshot_mb: None,
        baselines: Vec::new(),
        peers: None,
        floor: false,
        tcp: false,
        udp: false,
        settings: Settings::default(),
        together: false,
        busy: false,
        conditions: Conditions::default(),
        node: None,
        floor_on: None,
        tcp_on: None,
        udp_on: None,
    };
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            Long("bench") => {}
            Long("quick") => options = Options { rounds: 1, seconds: 0.4, ..options },
            Long("rounds") => options.rounds = args.value()?.parse()?,
            Long("secs") => options.seconds = args.value()?.parse()?,
            Long("size") => options.size = Some(args.value()?.parse()?),
            Long("k") => options.k = Some(args.value()?.parse()?),
            Long("snapshot") => options.snapshot_mb = Some(args.value()?.parse()?),
            Long("baseline") => options.baselines.push(args.value()?.into()),
            Long("peers") => options.peers = Some(args.value()?.into()),
            Long("floor") => options.floor = true,
            Long("floor-on") => options.floor_on = Some(args.value()?.string()?),
            Long("tcp") => options.tcp = true,
            Long("tcp-on") => options.tcp_on = Some(args.value()?.string()?),
            Long("udp") => options.udp = true,
            Long("udp-on") => options.udp_on = Some(args.value()?.string()?),
            Long("sealed") => options.settings.sealed = true,
            Long("machine") => options.settings.machine = true,
            Long("inline") => (options.settings.machine, options.settings.inline) = (true, true),
            Long("buffer") => options.settings.buffer_bytes = Some(args.value()?.parse()?),
            Long("follower") => options.settings.on_follower = true,
            Long("queries") => options.settings.queries = true,
            Long("one-down") => options.settings.one_down = true,
            Long("busy") => options.busy = true,
            Long("separate") => options.conditions.separate = true,
            Long("loss") => options.conditions.loss_percent = args.value()?.parse()?,
            Long("delay") => {
                let seconds = args.value()?.parse::<f64>()? / 1e3;
                options.conditions.delay = Duration::from_secs_f64(seconds);
            }
            Long("mbit") => options.conditions.megabits = Some(args.value()?.parse()?),
            Long("queue") => {
                let millis = args.value()?.parse()?;
                options.conditions.max_wait = Some(Duration::from_millis(millis));
            }
            Long("duplex") => (options.conditions.duplex, options.settings.duplex) = (true, true),
            Long("congestion") => {
                options.conditions.tcp_congestion = Some(args.value()?.string()?);
            }
            Long("together") => options.together = true,
            Long("node") => {
                options.node = Some((args.value()?.parse()?, args.value()?.parse()?));
            }
            other => return Err(other.unexpected()),
        }
    }
    let Conditions { loss_percent, delay, megabits, .. } = options.conditions;
    if options.udp && (loss_percent > 0.0 || !delay.is_zero() || megabits.is_some()) {
        return Err("--udp cannot be combined with --loss, --delay or --mbit".into());
    }
    Ok(options)
}

fn main() -> Result<(), Box<dyn Error>> {
    let options = options()?;
    if let Some((number, port)) = options.node {
        return node::run(number, port, options.settings);
    }
    if let Some(namespaces) = &options.floor_on {
        return node::run_floor(namespaces);
    }
    if let Some(namespaces) = &options.tcp_on {
        return tcp::run(namespaces, options.together);
    }
    if let Some(namespaces) = &options.udp_on {
        return udp::run(namespaces, options.settings.sealed);
    }
    let network = match Network::new(&options.conditions) {
        Ok(network) => network,
        Err(reason) => {
            println!("skipped, because the network cannot be created: {reason}");
            return Ok(());
        }
    };
    measure::hosts::use_namespaces(&network.namespaces());
    if options.busy {
        busy_cores::occupy()?;
    }
    if let Some(megabytes) = options.snapshot_mb {
        return measure_snapshot(&options, megabytes);
    }
    let cases = match (options.size, options.k) {
        (Some(size), Some(k)) => vec![(size, k)],
        (Some(size), None) => CASES.iter().copied().filter(|case| case.0 == size).collect(),
        _ => CASES.to_vec(),
    };
    let mut systems = start_all(&network, &options)?;
    if options.together {
        // Otherwise, a cluster would first measure its round trip behind the queue of the other
        // systems, and would take more of the network in the first round.
        for system in &mut systems {
            system.begin(1, 2_048, 0.5)?;
            system.finish(0.5)?;
        }
    }
    // Indexed by case and system.
    let mut figures = vec![vec![Vec::new(); systems.len()]; cases.len()];
    let mut udp_shares = Vec::new();
    for round in 1..=options.rounds {
        for (case, &(size, k)) in cases.iter().enumerate() {
            eprint!("\rround {round} of {}: {k} x {size} B    ", options.rounds);
            if options.together {
                for system in &mut systems {
                    system.begin(k, size, options.seconds)?;
                }
                udp_shares.extend(measure_udp_share(options.seconds));
                for (system, figures) in systems.iter_mut().zip(&mut figures[case]) {
                    // The hosts do not count the traffic of each system separately.
                    let sent_bytes = f64::NAN;
                    figures.push(Figures { sent_bytes, ..system.finish(options.seconds)? });
                }
                continue;
            }
            for step in 0..systems.len() {
                let system_index = (round + step) % systems.len();
                let system = &mut systems[system_index];
                system.begin(k, size, options.seconds)?;
                figures[case][system_index].push(system.finish(options.seconds)?);
            }
        }
    }
    eprintln!();
    print_table(&systems, &cases, &figures);
    for (one, other) in [("udp", "tcp"), ("sealed udp", "udp")] {
        print_ratios(&systems, &figures, one, other);
    }
    if !udp_shares.is_empty() {
        println!("bytes of UDP relative to TCP: {:.2}", median(&udp_shares, |share| *share));
    }
    Ok(())
}

/// Waits for a measurement of this duration, and returns the bytes of UDP relative to those of TCP.
/// Returns `None` if the relay carries no TCP. Commits would not show the share, because they do
/// not depend on the slowest follower.
fn measure_udp_share(seconds: f64) -> Option<f64> {
    let relayed_after = |seconds| {
        std::thread::sleep(Duration::from_secs_f64(seconds));
        namespaces::relayed_bytes()
    };
    // The warm-up takes a fifth of the time.
    let ([udp_before, tcp_before], [udp, tcp]) =
        (relayed_after(seconds / 5.0), relayed_after(seconds));
    (tcp > tcp_before).then(|| (udp - udp_before) as f64 / (tcp - tcp_before) as f64)
}

fn measure_snapshot(options: &Options, megabytes: usize) -> Result<(), Box<dyn Error>> {
    let keys = node::config_file(PORT, options.settings);
    let rounds = snapshot::run(keys, megabytes * 1_000_000, options.rounds)?;
    println!(
        "snapshot of {megabytes} MB: {:.2} s, and the client keeps {:.2} of its rate\n\
         plain TCP copy: {:.2} s, and the client keeps {:.2} of its rate\n\
         speed of the snapshot relative to the copy: {:.2}",
        median(&rounds, |round| round.snapshot.seconds),
        median(&rounds, |round| round.snapshot.rate_kept),
        median(&rounds, |round| round.copy.seconds),
        median(&rounds, |round| round.copy.rate_kept),
        median(&rounds, |round| round.copy.seconds / round.snapshot.seconds)
    );
    Ok(())
}

fn start_all(network: &Network, options: &Options) -> Result<Vec<System>, Box<dyn Error>> {
    let own = std::env::current_exe()?;
    let mut systems = vec![System::start(network, "kontiki", &own, PORT, options.settings)?];
    let mut port = LOSSLESS_PORT;
    let mut start = |name, program: &Path, settings| {
        port += 1;
        System::start(network, name, program, port, settings)
    };
    for program in &options.baselines {
        systems.push(start("baseline", program, options.settings)?);
    }
    if options.conditions.loss_percent > 0.0 {
        systems.push(System::start(network, "no loss", &own, LOSSLESS_PORT, options.settings)?);
    }
    if options.settings.buffer_bytes.is_some() {
        let settings = Settings { buffer_bytes: None, ..options.settings };
        systems.push(start("4 MiB", &own, settings)?);
    }
    if options.settings.sealed {
        let settings = Settings { sealed: false, ..options.settings };
        systems.push(start("plain", &own, settings)?);
    }
    if options.settings.inline {
        let settings = Settings { inline: false, ..options.settings };
        systems.push(start("own thread", &own, settings)?);
    }
    if options.settings.machine {
        let settings = Settings { machine: false, inline: false, ..options.settings };
        systems.push(start("no machine", &own, settings)?);
    }
    if options.settings.on_follower {
        let settings = Settings { on_follower: false, ..options.settings };
        systems.push(start("on leader", &own, settings)?);
    }
    if options.settings.one_down {
        let settings = Settings { one_down: false, ..options.settings };
        systems.push(start("all up", &own, settings)?);
    }
    if options.floor {
        let mut command = Command::new(&own);
        command.args(["--floor-on", &network.namespaces()]);
        systems.push(System::spawn("floor", vec![command])?);
    }
    if options.tcp {
        let mut command = Command::new(&own);
        command.args(["--tcp-on", &network.namespaces()]);
        command.args(options.together.then_some("--together"));
        systems.push(System::spawn("tcp", vec![command])?);
    }
    let mut start_udp = |name, args: &[&str]| {
        let mut command = Command::new(&own);
        command.args(["--udp-on", &network.namespaces()]).args(args);
        System::spawn(name, vec![command]).map(|system| systems.push(system))
    };
    if options.udp {
        start_udp("udp", &[])?;
    }
    if options.udp && options.settings.sealed {
        start_udp("sealed udp", &["--sealed"])?;
    }
    for name in ["openraft/tcp", "raft-rs/udp"] {
        if let Some(program) = &options.peers {
            let mut command = Command::new(program);
            command.args(["hosts", name, &network.namespaces()]);
            systems.push(System::spawn(name, vec![command])?);
        }
    }
    Ok(systems)
}

/// The result of one measurement.
#[derive(Clone, Copy)]
struct Figures {
    commits_per_second: f64,
    /// CPU time of all nodes per commit, in microseconds.
    cpu_us: f64,
    /// Number of bytes that all hosts have sent per commit.
    sent_bytes: f64,
}

/// The processes of one measured system. They end when their input is closed.
struct System {
    name: String,
    nodes: Vec<(Child, BufReader<ChildStdout>)>,
    /// CPU time of all nodes before the current measurement, in microseconds.
    cpu_us_before: f64,
    /// Number of outstanding requests in the current measurement.
    outstanding: usize,
    /// Number of bytes that all hosts had sent before the current measurement.
    sent_bytes_before: u64,
}

impl System {
    fn start(
        network: &Network,
        name: &str,
        program: &Path,
        port: u16,
        settings: Settings,
    ) -> Result<System, Box<dyn Error>> {
        let node = |number: usize| {
            let mut command = network.command(number, program);
            command.args(["--node", &number.to_string(), &port.to_string()]);
            command.args(settings.args());
            command
        };
        System::spawn(name, (0..NODES).map(node).collect())
    }

    /// Starts the processes of a system. One of them runs the client.
    fn spawn(name: &str, commands: Vec<Command>) -> Result<System, Box<dyn Error>> {
        let mut nodes = Vec::new();
        for mut command in commands {
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let output = child.stdout.take().ok_or("no output")?;
            nodes.push((child, BufReader::new(output)));
        }
        Ok(System {
            name: name.to_string(),
            nodes,
            cpu_us_before: 0.0,
            outstanding: 0,
            sent_bytes_before: 0,
        })
    }

    /// Starts a measurement.
    fn begin(&mut self, k: usize, size: usize, seconds: f64) -> Result<(), Box<dyn Error>> {
        self.outstanding = k;
        self.sent_bytes_before = namespaces::sent_bytes()?;
        self.cpu_us_before = self.cpu_us();
        for (child, _) in &mut self.nodes {
            let input = child.stdin.as_mut().ok_or("no input")?;
            writeln!(input, "{k} {size} {seconds}")?;
        }
        Ok(())
    }

    /// Waits for the end of the measurement. Returns NaN for all figures if the system has no
    /// result.
    fn finish(&mut self, seconds: f64) -> Result<Figures, Box<dyn Error>> {
        let mut rate = None;
        for (_, output) in &mut self.nodes {
            let mut line = String::new();
            output.read_line(&mut line)?;
            let result: Value = serde_json::from_str(&line)?;
            rate = rate.or(result["per_s"].as_f64());
        }
        let commits_per_second = rate.unwrap_or(f64::NAN);
        // The warm-up takes another fifth of the time, and the last requests end afterwards.
        let commits = 1.2 * seconds * commits_per_second + self.outstanding as f64;
        Ok(Figures {
            commits_per_second,
            cpu_us: (self.cpu_us() - self.cpu_us_before) / commits,
            sent_bytes: (namespaces::sent_bytes()? - self.sent_bytes_before) as f64 / commits,
        })
    }

    /// Returns the CPU time of all nodes in microseconds.
    fn cpu_us(&self) -> f64 {
        self.nodes.iter().map(|(child, _)| cpu_time_of(child).as_secs_f64() * 1e6).sum()
    }
}

impl Drop for System {
    fn drop(&mut self) {
        for (child, _) in &mut self.nodes {
            drop(child.stdin.take());
        }
        for (child, _) in &mut self.nodes {
            let _ = child.wait();
        }
    }
}

/// Returns the CPU time of a process, including that of its threads that have ended.
#[cfg(target_os = "linux")]
fn cpu_time_of(child: &Child) -> Duration {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(child.id() as i32));
    clock.and_then(|clock| clock.now()).map_or(Duration::ZERO, Duration::from)
}

#[cfg(not(target_os = "linux"))]
fn cpu_time_of(_: &Child) -> Duration {
    Duration::ZERO
}

/// Prints the figures of each system, and the ratios of the first system to each other system.
fn print_table(systems: &[System], cases: &[(usize, usize)], figures: &[Vec<Vec<Figures>>]) {
    print!("{:>10} {:>12}", "value", "outstanding");
    for system in systems {
        print!(" {:>16} {:>11} {:>7}", format!("{}/s", system.name), "CPU us", "traffic");
    }
    println!();
    let rate = |figures: &Figures| figures.commits_per_second;
    let cpu_us = |figures: &Figures| figures.cpu_us;
    for (&(size, k), case_figures) in cases.iter().zip(figures) {
        let traffic = |figures: &Figures| figures.sent_bytes / size as f64;
        print!("{size:>8} B {k:>12}");
        let first = &case_figures[0];
        print!(" {:>16.0} {:>11.2}", median(first, rate), median(first, cpu_us));
        print!(" {:>7.2}", median(first, traffic));
        for other in &case_figures[1..] {
            let rounds: Vec<_> = first.iter().zip(other).collect();
            let ratio =
                |select: fn(&Figures) -> f64| median(&rounds, |(a, b)| select(a) / select(b));
            print!(" {:>9.0} x{:>5.2}", median(other, rate), ratio(rate));
            print!(" {:>5.1} x{:>4.2}", median(other, cpu_us), ratio(cpu_us));
            print!(" {:>7.2}", median(other, traffic));
        }
        println!();
    }
}

/// Prints the rate of one system relative to another for each case, if both were measured.
fn print_ratios(systems: &[System], figures: &[Vec<Vec<Figures>>], one: &str, other: &str) {
    let position = |name| systems.iter().position(|system| system.name == name);
    let Some((one_index, other_index)) = position(one).zip(position(other)) else { return };
    print!("{one} relative to {other}:");
    for case_figures in figures {
        let rounds: Vec<_> =
            case_figures[one_index].iter().zip(&case_figures[other_index]).collect();
        print!(" {:.2}", median(&rounds, |(a, b)| a.commits_per_second / b.commits_per_second));
    }
    println!();
}

fn median<T>(figures: &[T], select: impl Fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = figures.iter().map(select).collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 { values[middle] } else { (values[middle - 1] + values[middle]) / 2.0 }
}
