//! Simulates clusters on all CPU cores and checks the properties of Raft:
//! `cargo run --release --features sim --example simulate -- --seeds 1000`.
//!
//! The seed determines everything in a run: the nodes, the faults and the client requests.
//! Therefore, a violation can be reproduced with its seed, and `--trace` prints all events:
//! `cargo run --release --features sim --example simulate -- --seed 5 --trace`.
//!
//! ```text
//!   seeds ──► one thread per core ──► reports ────► summary in one line
//!                                  └► violations ──► printed immediately, the first one
//!                                                    with the end of its trace
//! ```

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::ops::{Range, RangeInclusive};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::Instant;
use std::{panic, process, thread};

use kontiki::sim::{MAX_VOTERS, Report, Simulation, Violation};

const USAGE: &str = "Usage: simulate [--seeds N] [--first S] [--digests] [--members] [--nodes N]
       simulate --seed S [--trace] [--members] [--nodes N]";

const HELP: &str = "Simulates clusters with random faults and checks the properties of Raft.
  --seeds N   number of seeds to run on all CPU cores (default: 100)
  --first S   first seed (default: 0)
  --digests   prints the digest of each seed, in order. A different digest means that a change of
              the code has changed the behaviour.
  --seed S    runs only this seed and prints details
  --trace     prints all events of the run
  --members   simulates membership changes, lost logs and replaced nodes
  --nodes N   number of voters (1 to 9), without learners (default: determined by the seed)
  --help      shows this help
The exit code is 0 if all properties hold, 1 after a violation, and 2 after an error.";

/// Maximum number of trace lines to print with the first violation.
const MAX_TRACE_LINES: usize = 40;

fn main() -> ExitCode {
    let (task, options) = match arguments() {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            print_line(&mut io::stdout(), format_args!("{USAGE}\n\n{HELP}"));
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            print_line(&mut io::stderr(), format_args!("simulate: {error}\n\n{USAGE}"));
            return ExitCode::from(2);
        }
    };
    silence_panics_of_runs();
    let summary = match task {
        Task::Seeds(seeds) => run_seeds(&options, seeds, &mut io::stdout()),
        Task::Seed { seed, trace } => run_seed(&options, seed, trace),
    };
    print_line(&mut io::stdout(), summary.summary());
    if summary.violations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

enum Task {
    Seeds(Range<u64>),
    Seed { seed: u64, trace: bool },
}

/// Parses the arguments. Returns `None` for `--help`.
fn arguments() -> Result<Option<(Task, SimulationOptions)>, lexopt::Error> {
    use lexopt::prelude::*;
    let mut parser = lexopt::Parser::from_env();
    let (mut seeds, mut first, mut seed, mut nodes, mut trace) = (None, None, None, None, false);
    let (mut members, mut digests) = (false, false);
    while let Some(argument) = parser.next()? {
        match argument {
            Short('h') | Long("help") => return Ok(None),
            Long("seeds") => seeds = Some(number(&mut parser, "--seeds", 1..=u64::MAX)?),
            Long("first") => first = Some(number(&mut parser, "--first", 0..=u64::MAX)?),
            Long("seed") => seed = Some(number(&mut parser, "--seed", 0..=u64::MAX)?),
            Long("nodes") => {
                nodes = Some(number(&mut parser, "--nodes", 1..=MAX_VOTERS as u64)? as usize);
            }
            Long("members") => members = true,
            Long("trace") => trace = true,
            Long("digests") => digests = true,
            other => return Err(other.unexpected()),
        }
    }
    let task = match seed {
        Some(_) if seeds.is_some() || first.is_some() => {
            return Err("--seed cannot be used with --seeds or --first".into());
        }
        Some(seed) => Task::Seed { seed, trace },
        None if trace => return Err("--trace requires --seed".into()),
        None => {
            let first = first.unwrap_or(0);
            let end = first.checked_add(seeds.unwrap_or(100));
            Task::Seeds(first..end.ok_or("--first and --seeds exceed the largest seed")?)
        }
    };
    let make = if members { Simulation::of_members } else { Simulation::new };
    Ok(Some((task, SimulationOptions { make, members, nodes, digests })))
}

fn number(
    parser: &mut lexopt::Parser,
    option: &str,
    range: RangeInclusive<u64>,
) -> Result<u64, lexopt::Error> {
    let value = parser.value()?;
    let number = value.to_str().and_then(|text| text.parse().ok());
    number.filter(|number| range.contains(number)).ok_or_else(|| {
        let (least, most) = (range.start(), range.end());
        format!("{option} must be a number from {least} to {most}, not {value:?}").into()
    })
}

/// How to simulate a seed.
pub struct SimulationOptions {
    /// Creates the simulation of a seed.
    pub make: fn(u64) -> Simulation,
    /// Whether the simulation changes the membership.
    pub members: bool,
    /// Number of voters, instead of the number determined by the seed.
    pub nodes: Option<usize>,
    /// Whether to print the digest of each seed.
    pub digests: bool,
}

impl SimulationOptions {
    fn simulation(&self, seed: u64) -> Simulation {
        let simulation = (self.make)(seed);
        match self.nodes {
            // Remove the learners first, because their number may be too high with this many
            // voters.
            Some(nodes) => simulation.learners(0).voters(nodes),
            None => simulation,
        }
    }

    /// Describes a violation: the property, how to reproduce it, and optionally the end of the
    /// trace.
    fn explain(&self, violation: &Violation, with_trace: bool) -> String {
        let Violation { seed, at, node, property, source, what, .. } = violation;
        let node = node.as_ref().map(|node| format!(", {node}")).unwrap_or_default();
        let release = if cfg!(debug_assertions) { "" } else { "--release " };
        let nodes = self.nodes.map(|nodes| format!(" --nodes {nodes}")).unwrap_or_default();
        let members = if self.members { " --members" } else { "" };
        let trace_end = if with_trace { self.last_lines(*seed) } else { String::new() };
        format!(
            "seed {seed} violates \"{property}\"\n  source   {source}\n  cluster  {}\n  \
             seen     at {:.6} s{node}: {}\n  replay   cargo run {release}--features sim \
             --example simulate -- --seed {seed} --trace{members}{nodes}{trace_end}",
            self.simulation(*seed).describe(),
            at.as_secs_f64(),
            what.replace('\n', "\n           "),
        )
    }

    /// Returns the end of a seed's trace. Tracing does not affect the run.
    fn last_lines(&self, seed: u64) -> String {
        let (sender, lines) = mpsc::channel();
        let listen = move |line: &str| sender.send(format!("\n{line}")).unwrap_or_default();
        let _ = run(self.simulation(seed).trace(listen)); // returns the known violation
        let lines: Vec<String> = lines.iter().collect();
        let last = &lines[lines.len().saturating_sub(MAX_TRACE_LINES)..];
        format!("\n  trace    last {} of {} lines:{}", last.len(), lines.len(), last.concat())
    }
}

/// The total results of several seeds.
#[derive(Default)]
pub struct Summary {
    seeds: u64,
    steps: u64,
    faults: u64,
    violations: u64,
}

impl Summary {
    fn add(&mut self, ran: &Result<Report, String>) {
        self.seeds += 1;
        match ran {
            Ok(report) => {
                (self.steps, self.faults) = (self.steps + report.steps, self.faults + report.faults)
            }
            Err(_) => self.violations += 1,
        }
    }

    /// Returns the summary in one line.
    pub fn summary(&self) -> String {
        let Summary { seeds, steps, faults, violations } = *self;
        [(seeds, "seed"), (steps, "step"), (faults, "fault"), (violations, "violation")]
            .map(|(count, what)| format!("{count} {what}{}", if count == 1 { "" } else { "s" }))
            .join(", ")
    }
}

/// Runs all seeds. Prints each violation as soon as it is found, and the digests in seed order.
pub fn run_seeds(options: &SimulationOptions, seeds: Range<u64>, out: &mut impl Write) -> Summary {
    let (mut summary, began) = (Summary::default(), Instant::now());
    let total = (seeds.end - seeds.start) as f64;
    let terminal = io::stderr().is_terminal();
    let show = |progress: String| {
        if terminal {
            let _ = write!(io::stderr(), "\r\x1b[K{progress}");
        }
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    // The digests of finished seeds wait here for all earlier seeds. A violation has no digest.
    let (mut digests, mut next_seed) = (BTreeMap::new(), seeds.start);
    let (seeds, is_first) = (Mutex::new(seeds), AtomicBool::new(true));
    let (sender, results) = mpsc::channel();
    let work = |sender: mpsc::Sender<_>| {
        let next = || seeds.lock().ok()?.next();
        while let Some(seed) = next() {
            let ran = run(options.simulation(seed)).map_err(|violation| {
                options.explain(&violation, is_first.swap(false, Ordering::Relaxed))
            });
            let _ = sender.send((seed, ran)); // the receiver exists until all threads end
        }
    };
    thread::scope(|scope| {
        for sender in vec![sender; cores] {
            scope.spawn(|| work(sender));
        }
        for (seed, ran) in results {
            summary.add(&ran);
            if let Err(violation) = &ran {
                show(String::new());
                print_line(out, violation);
            }
            if options.digests {
                digests.insert(seed, ran.ok().map(|report| report.digest));
            }
            while let Some(digest) = digests.remove(&next_seed) {
                if let Some(digest) = digest {
                    show(String::new());
                    print_line(out, format_args!("{next_seed} {digest:016x}"));
                }
                next_seed += 1;
            }
            show(progress_bar(summary.seeds as f64 / total, began.elapsed().as_secs_f64()));
        }
    });
    show(String::new());
    summary
}

/// Runs one seed, optionally with a trace, and prints the details.
fn run_seed(options: &SimulationOptions, seed: u64, trace: bool) -> Summary {
    let mut simulation = options.simulation(seed);
    print_line(&mut io::stdout(), format_args!("seed {seed}: {}", simulation.describe()));
    if trace {
        let mut out = BufWriter::new(io::stdout());
        simulation = simulation.trace(move |line| print_line(&mut out, line));
    }
    let ran = run(simulation).map_err(|violation| options.explain(&violation, !trace));
    print_line(&mut io::stdout(), ran.as_ref().map_or_else(String::clone, describe_report));
    let mut summary = Summary::default();
    summary.add(&ran);
    summary
}

fn describe_report(report: &Report) -> String {
    let Report { requests, answered, unknown, committed, leaders, duration, recovery, .. } = report;
    format!(
        "  duration  {duration:?} of virtual time, recovered {recovery:?} after the last fault\n  \
         log       {committed} entries, {leaders} elected leaders\n  \
         requests  {requests}: {answered} answered, {unknown} with unknown outcome, {} rejected\n  \
         digest    {:016x}",
        requests - answered - unknown,
        report.digest,
    )
}

thread_local! {
    /// Location of a panic in the run of this thread. `None` if no run is active.
    static PANIC_LOCATION: Cell<Option<String>> = const { Cell::new(None) };
}

/// Suppresses the message of a panic during a run, because it is reported as a violation.
pub fn silence_panics_of_runs() {
    let usual = panic::take_hook();
    panic::set_hook(Box::new(move |panic| match PANIC_LOCATION.take() {
        Some(_) => PANIC_LOCATION.set(panic.location().map(|location| format!(" ({location})"))),
        None => usual(panic),
    }));
}

/// Runs a simulation. After a panic, the violation contains its location.
fn run(simulation: Simulation) -> Result<Report, Violation> {
    PANIC_LOCATION.set(Some(String::new()));
    let ran = simulation.run();
    let location = PANIC_LOCATION.take().unwrap_or_default();
    ran.map_err(|mut violation| {
        violation.what += &location;
        violation
    })
}

/// Prints a line. If the reader has closed the pipe (`| head`), the run continues, because the exit
/// code is still needed.
fn print_line(out: &mut impl Write, line: impl Display) {
    match writeln!(out, "{line}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            let _ = writeln!(io::stderr(), "simulate: cannot print the output: {error}");
            process::exit(2)
        }
        _ => {}
    }
}

/// Returns a progress bar. `done` is the completed fraction.
fn progress_bar(done: f64, seconds: f64) -> String {
    let left = seconds * (1.0 / done - 1.0);
    format!("[{:<30}] {:.0} %, {left:.0} s left", "=".repeat((30.0 * done) as usize), 100.0 * done)
}
