//! Parses the arguments of a measurement.

use std::path::PathBuf;
use std::time::Duration;

use lexopt::prelude::*;

/// The type of the measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Test {
    Load,
    Threads,
    Queries,
    Failover,
    Idle,
    Mem,
    CatchUp,
    Recovery,
}

impl Test {
    const NAMED: [(Test, &str); 8] = [
        (Test::Load, "load"),
        (Test::Threads, "threads"),
        (Test::Queries, "queries"),
        (Test::Failover, "failover"),
        (Test::Idle, "idle"),
        (Test::Mem, "mem"),
        (Test::CatchUp, "catchup"),
        (Test::Recovery, "recovery"),
    ];

    pub fn name(self) -> &'static str {
        Test::NAMED.iter().find(|(test, _)| *test == self).expect("a name for each test").1
    }
}

/// The parameters of one or several measurements.
#[derive(Clone, Debug)]
pub struct Options {
    pub test: Test,
    /// The system to measure, for programs that support several.
    pub peer: Option<String>,
    pub k: Vec<usize>,
    pub size: Vec<usize>,
    pub seconds: Duration,
    pub nodes: usize,
    pub durable: Option<PathBuf>,
    pub sealed: bool,
    pub machine: bool,
    pub inline: bool,
    /// The number of rows in each reply, if the state machine is typed.
    pub typed_rows: Option<usize>,
    pub ids: bool,
    pub snapshot_every: Option<u64>,
    pub entries: u64,
    /// Whether the logs are compacted in the tests `mem` and `recovery`.
    pub snapshots: bool,
}

impl Options {
    /// Returns `None` without `--test`.
    pub fn parse(mut args: lexopt::Parser) -> Result<Option<Options>, lexopt::Error> {
        let mut test = None;
        let (mut k, mut size, mut entries) = (None, None, None);
        let mut options = Options {
            test: Test::Load,
            peer: None,
            k: Vec::new(),
            size: Vec::new(),
            seconds: Duration::from_secs(5),
            nodes: 3,
            durable: None,
            sealed: false,
            machine: false,
            inline: false,
            typed_rows: None,
            ids: false,
            snapshot_every: None,
            entries: 0,
            snapshots: false,
        };
        while let Some(arg) = args.next()? {
            match arg {
                // Cargo passes this argument to each benchmark.
                Long("bench") => {}
                Long("test") => test = Some(args.value()?.parse_with(test_named)?),
                Long("peer") => options.peer = Some(args.value()?.string()?),
                Long("k") => k = Some(args.value()?.parse_with(numbers)?),
                Long("size") => size = Some(args.value()?.parse_with(numbers)?),
                Long("secs") => {
                    options.seconds = Duration::from_secs_f64(args.value()?.parse()?);
                }
                Long("nodes") => options.nodes = args.value()?.parse()?,
                Long("durable") => options.durable = Some(args.value()?.into()),
                Long("sealed") => options.sealed = true,
                Long("machine") => options.machine = true,
                Long("inline") => (options.machine, options.inline) = (true, true),
                Long("typed") => options.typed_rows = Some(args.value()?.parse()?),
                Long("ids") => options.ids = true,
                Long("snapshot-every") => options.snapshot_every = Some(args.value()?.parse()?),
                Long("entries") => entries = Some(args.value()?.parse()?),
                Long("snapshots") => options.snapshots = true,
                other => return Err(other.unexpected()),
            }
        }
        let Some(test) = test else { return Ok(None) };
        if options.ids && (options.typed_rows.is_none() || test != Test::Load) {
            return Err("--ids needs --test load and --typed".into());
        }
        options.test = test;
        options.k = k.unwrap_or(match test {
            Test::Threads => vec![64],
            _ => vec![1, 64, 1_024, 16_384],
        });
        // With larger entries, the log would exceed 64 MB and be compacted anyway.
        options.size = size.unwrap_or(match test {
            Test::Recovery => vec![32],
            _ => vec![64],
        });
        options.entries = entries.unwrap_or(match test {
            Test::Mem => 500_000,
            _ => 1_000_000,
        });
        Ok(Some(options))
    }
}

fn test_named(name: &str) -> Result<Test, String> {
    let found = Test::NAMED.iter().find(|(_, named)| *named == name);
    found.map(|(test, _)| *test).ok_or_else(|| {
        let names: Vec<&str> = Test::NAMED.iter().map(|(_, name)| *name).collect();
        format!("possible values: {}", names.join(", "))
    })
}

fn numbers(list: &str) -> Result<Vec<usize>, std::num::ParseIntError> {
    list.split(',').map(str::parse).collect()
}
