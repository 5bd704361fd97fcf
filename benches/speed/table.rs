//! The table: measures all systems in turn, and prints medians and ratios.

mod baseline;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use lexopt::prelude::*;
use serde_json::Value;

use crate::busy_cores;
use crate::median::median;
use crate::ours::NAME;

/// A measurement, and the systems for which it runs.
struct Case {
    /// The table rows: name, and field of the result.
    rows: &'static [(&'static str, &'static str)],
    args: &'static str,
    /// Whether to use only one CPU core.
    pinned: bool,
    durable: bool,
    systems: &'static [&'static str],
    /// Whether a quick run includes this measurement.
    quick: bool,
}

const ALL: &[&str] = &[NAME, "openraft/tcp", "openraft/memory"];
const OURS: &[&str] = &[NAME];

const fn case(
    rows: &'static [(&'static str, &'static str)],
    args: &'static str,
    systems: &'static [&'static str],
) -> Case {
    Case { rows, args, pinned: false, durable: false, systems, quick: false }
}

impl Case {
    const fn quick(self) -> Case {
        Case { quick: true, ..self }
    }

    const fn pinned(self) -> Case {
        Case { pinned: true, ..self }
    }

    const fn durable(self) -> Case {
        Case { durable: true, ..self }
    }
}

const CASES: &[Case] = &[
    case(&[("one client, one core", "p50_us")], "load --k 1", ALL).pinned().quick(),
    case(
        &[("one client", "p50_us"), ("    99th percentile", "p99_us"), ("    commits", "per_s")],
        "load --k 1",
        ALL,
    )
    .quick(),
    case(&[("    encrypted", "p50_us")], "load --k 1 --sealed", OURS).quick(),
    case(&[("64 outstanding", "per_s")], "load --k 64", ALL).quick(),
    case(
        &[("1,024 outstanding", "per_s"), ("    CPU per commit", "cpu_us_per_commit")],
        "load --k 1024",
        ALL,
    )
    .quick(),
    case(&[("    encrypted", "per_s")], "load --k 1024 --sealed", OURS).quick(),
    case(&[("16,384 outstanding", "per_s")], "load --k 16384", ALL),
    case(&[("1,024 outstanding, 1 KB", "per_s")], "load --k 1024 --size 1024", ALL).quick(),
    case(&[("64 blocking threads", "per_s")], "threads --k 64", ALL).quick(),
    case(&[("five nodes, 1,024 outstanding", "per_s")], "load --k 1024 --nodes 5", OURS),
    case(&[("nine nodes, 1,024 outstanding", "per_s")], "load --k 1024 --nodes 9", OURS),
    case(&[("state machine, one client", "p50_us")], "load --k 1 --machine", OURS),
    case(&[("    inline", "p50_us")], "load --k 1 --inline", OURS),
    case(&[("state machine, 64 outstanding", "per_s")], "load --k 64 --machine", OURS),
    case(&[("    inline", "per_s")], "load --k 64 --inline", OURS),
    case(&[("state machine, 1,024", "per_s")], "load --k 1024 --machine", OURS),
    case(&[("    inline", "per_s")], "load --k 1024 --inline", OURS),
    case(&[("    typed", "per_s")], "load --k 1024 --typed 1", OURS),
    case(&[("    typed, request ids", "per_s")], "load --k 1024 --typed 1 --ids", OURS),
    case(&[("queries, one client", "p50_us")], "queries --k 1", OURS),
    case(&[("queries, 1,024 outstanding", "per_s")], "queries --k 1024", OURS),
    case(&[("on disk, one client", "p50_us")], "load --k 1", OURS).durable().quick(),
    case(&[("on disk, 64 outstanding", "per_s")], "load --k 64", OURS).durable().quick(),
    case(&[("on disk, 1,024 outstanding", "per_s")], "load --k 1024", OURS).durable().quick(),
    case(&[("time to replace the leader", "ms")], "failover", ALL),
    case(
        &[
            ("idle, CPU", "cpu_pct"),
            ("    packets per second", "lo_packets_per_s"),
            ("    memory", "rss_kb"),
        ],
        "idle",
        ALL,
    ),
    case(&[("memory per 64 B entry and node", "bytes_per_entry_node")], "mem", ALL),
    case(&[("catch up 100,000 entries", "ms")], "catchup --entries 100000", OURS),
    case(&[("read 1,000,000 entries of 32 B", "ms")], "recovery", OURS).durable(),
];

struct TableOptions {
    quick: bool,
    busy: bool,
    rounds: usize,
    seconds: f64,
    peers: bool,
    /// Only the cases whose names contain this text are measured.
    only: String,
    /// Another build of this benchmark.
    baseline: Option<PathBuf>,
    durable: PathBuf,
}

/// Paths of the programs that measure the systems.
struct Programs {
    own: PathBuf,
    peers: Option<PathBuf>,
}

impl Programs {
    fn of(&self, system: &str) -> Option<&Path> {
        match system {
            NAME => Some(&self.own),
            _ => self.peers.as_deref(),
        }
    }
}

fn options() -> Result<TableOptions, lexopt::Error> {
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let mut options = TableOptions {
        quick: false,
        busy: false,
        rounds: 5,
        seconds: 2.0,
        peers: true,
        only: String::new(),
        baseline: None,
        durable: target,
    };
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            Long("bench") => {}
            Long("quick") => {
                options = TableOptions { quick: true, rounds: 1, seconds: 0.4, ..options };
            }
            Long("busy") => options.busy = true,
            Long("rounds") => options.rounds = args.value()?.parse()?,
            Long("secs") => options.seconds = args.value()?.parse()?,
            Long("only") => options.only = args.value()?.string()?,
            Long("baseline") => options.baseline = Some(args.value()?.into()),
            Long("no-peers") => options.peers = false,
            Long("durable") => options.durable = args.value()?.into(),
            other => return Err(other.unexpected()),
        }
    }
    Ok(options)
}

/// Builds the program for the other libraries. Returns `None` if this fails.
fn peers() -> Option<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("peers");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    eprintln!("building benches/peers");
    let built = Command::new(cargo)
        .args(["build", "--release", "--locked", "--manifest-path"])
        .arg(folder.join("Cargo.toml"))
        .env_remove("CARGO_TARGET_DIR")
        .status();
    match built {
        Ok(status) if status.success() => Some(folder.join("target/release/peers")),
        _ => {
            eprintln!("cannot build the other libraries, continuing without them");
            None
        }
    }
}

/// Median, minimum and maximum.
type Figures = (f64, f64, f64);

fn figures(mut seen: Vec<f64>) -> Option<Figures> {
    seen.sort_by(f64::total_cmp);
    let (least, most) = (*seen.first()?, *seen.last()?);
    Some((median(seen), least, most))
}

/// Measured values by case, field and system.
type Seen = BTreeMap<(usize, &'static str, &'static str), Vec<f64>>;

/// Runs all measurements and prints the table.
pub fn print() -> Result<(), Box<dyn Error>> {
    let options = options()?;
    let is_chosen =
        |case: &&Case| (case.quick || !options.quick) && case.rows[0].0.contains(&options.only);
    let chosen: Vec<&Case> = CASES.iter().filter(is_chosen).collect();
    if chosen.is_empty() {
        return Err(format!("no case has {:?} in its name", options.only).into());
    }
    let peers = if options.peers && options.baseline.is_none() { peers() } else { None };
    if options.busy {
        busy_cores::occupy()?;
    }
    if let Some(program) = &options.baseline {
        return baseline::compare(program, &chosen, &options);
    }
    let programs = Programs { own: std::env::current_exe()?, peers };
    let mut seen = Seen::new();
    for round in 1..=options.rounds {
        for (case_index, case) in chosen.iter().enumerate() {
            eprint!("\rround {round} of {}: {:30}", options.rounds, case.rows[0].0);
            for &system in case.systems {
                let Some(program) = programs.of(system) else { continue };
                let lines = match run(program, case, system, &options) {
                    Ok(lines) => lines,
                    Err(error) => {
                        eprintln!("\n{}, {system}: {error}", case.rows[0].0);
                        continue;
                    }
                };
                for &(_, field) in case.rows {
                    let found = lines.iter().filter_map(|line| line[field].as_f64());
                    seen.entry((case_index, field, system)).or_default().extend(found);
                }
            }
        }
    }
    eprintln!();
    let figures_of =
        |case_index, field, system| figures(seen.get(&(case_index, field, system))?.clone());
    for (case_index, case) in chosen.iter().enumerate() {
        for &(name, field) in case.rows {
            print_row(name, field, case.systems, |system| figures_of(case_index, field, system));
        }
    }
    print!("{NOTES}");
    Ok(())
}

/// Explains the differences between the measurements.
const NOTES: &str = "
The rows show the median for kontiki with the minimum and maximum, then the median of each other
system and the ratio of kontiki to it. Unless noted, there are three nodes with their state in
memory, values have 64 bytes, and the client runs in the process of the leader. A request is
answered when a majority has the value and the leader has applied it.
Differences: instead of sockets, openraft/memory uses function calls. openraft is async and uses
tokio. A client of kontiki polls for up to 0.4 ms before it blocks, if its last reply arrived within
this time. For the other systems, short trials determine whether polling or blocking immediately is
faster. kontiki applies each command at most
once, and openraft leaves this to its users. All systems use their default timers.
";

fn run(
    program: &Path,
    case: &Case,
    system: &str,
    options: &TableOptions,
) -> Result<Vec<Value>, Box<dyn Error>> {
    let mut command = match case.pinned {
        true => {
            let mut taskset = Command::new("taskset");
            taskset.args(["-c", "0"]).arg(program);
            taskset
        }
        false => Command::new(program),
    };
    // Stopping several leaders takes more time.
    let seconds = if case.args == "failover" { 3.0 * options.seconds } else { options.seconds };
    command.args(["--peer", system, "--secs", &seconds.to_string(), "--test"]);
    command.args(case.args.split(' '));
    if case.durable {
        command.arg("--durable").arg(&options.durable);
    }
    lines_of(&mut command)
}

/// Runs a measurement and returns its results.
fn lines_of(command: &mut Command) -> Result<Vec<Value>, Box<dyn Error>> {
    let output = command.stderr(Stdio::null()).output()?;
    let text = String::from_utf8(output.stdout)?;
    let lines: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    match lines.is_empty() || !output.status.success() {
        true => Err(format!("no result: {}", output.status).into()),
        false => Ok(lines),
    }
}

fn print_row(
    name: &str,
    field: &str,
    systems: &[&'static str],
    figures: impl Fn(&'static str) -> Option<Figures>,
) {
    let Some((ours, least, most)) = figures(NAME) else { return };
    let unit = unit_of(field);
    println!(
        "{:30} {:>10} {unit:2}  {:20}",
        name,
        short(ours),
        format!("({} to {})", short(least), short(most))
    );
    for &system in systems.iter().filter(|system| **system != NAME) {
        if let Some((theirs, ..)) = figures(system) {
            println!("    {system:26} {:>10} {unit:2}  x {:.2}", short(theirs), ours / theirs);
        }
    }
}

fn unit_of(field: &str) -> &'static str {
    match field {
        "p50_us" | "p99_us" | "cpu_us_per_commit" => "us",
        "per_s" => "/s",
        "cpu_pct" => "%",
        "rss_kb" => "KB",
        "bytes_per_entry_node" => "B",
        "ms" => "ms",
        _ => "",
    }
}

/// Formats a number with at least three digits and thousands separators.
fn short(number: f64) -> String {
    if number < 100.0 {
        return format!("{number:.2}");
    }
    let digits = format!("{number:.0}");
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
