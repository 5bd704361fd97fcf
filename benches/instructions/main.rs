//! Counts the instructions that one command takes in each thread of three nodes. Requires `valgrind`.
//!
//! ```text
//! cargo bench --bench instructions
//!   --size N      bytes of a value (default: 64); 1100 stands for a nested order
//!   --keep DIR    keeps the profiles in this folder, for `callgrind_annotate`
//! ```
//!
//! The nodes run the store of `network --production` in one process, with a secret, logs on disk, and the
//! datagrams of an MTU of 1,500 bytes. A client at the leader keeps 1,024 commands pending.
//!
//! Unlike a rate, a count hardly depends on other programs, so it shows a small gain. It omits the kernel and
//! the misses of caches. It also omits snapshots, because their number depends on the time.

#[allow(dead_code)] // used by the other benchmarks
#[path = "../network/key_value.rs"]
mod key_value;
mod load;
#[path = "../speed/temp_dir.rs"]
mod temp_dir;

use std::error::Error;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use lexopt::prelude::*;

use load::Load;
use temp_dir::TempDir;

/// The rows of the table. A thread belongs to the first one whose text occurs in its profile.
const THREADS: [(&str, &str); 5] = [
    ("client", "instructions::load"),
    ("node", "kontiki::transport"),
    ("state machine", "kontiki::rsm"),
    ("disk", "kontiki::storage::wal"),
    ("others", ""),
];

/// For each row, the instructions of its threads for one command, the highest first.
type Counts = [Vec<u64>; THREADS.len()];

fn main() -> Result<(), Box<dyn Error>> {
    let mut load = Load { size: 64, has_ids: false };
    let (mut kept, mut data_dir) = (None, None);
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            Long("bench") => {}
            Long("size") => load.size = args.value()?.parse()?,
            Long("keep") => kept = Some(PathBuf::from(args.value()?)),
            Long("ids") => load.has_ids = true,
            Long("data-dir") => data_dir = Some(PathBuf::from(args.value()?)),
            other => return Err(other.unexpected().into()),
        }
    }
    if let Some(data_dir) = data_dir {
        return load.run(&data_dir);
    }
    for (title, has_ids) in [("without ids", false), ("with ids", true)] {
        let work = TempDir::below(Path::new(env!("CARGO_TARGET_TMPDIR")))?;
        let profiles = kept.as_deref().unwrap_or(work.path()).join(title.replace(' ', "-"));
        fs::create_dir_all(&profiles)?;
        let load = Load { has_ids, ..load };
        profile(load, &work.path().join("data"), &profiles)?;
        let counts = read_counts(&profiles, load.counted_commands())?;
        println!("{title}: {}", counts.iter().flatten().sum::<u64>());
        for ((name, _), threads) in THREADS.iter().zip(counts) {
            println!("  {name:<14} {:>6}  {threads:?}", threads.iter().sum::<u64>());
        }
    }
    Ok(())
}

/// Runs the load in another process, and lets callgrind count between its first two lines.
fn profile(load: Load, data_dir: &Path, profiles: &Path) -> Result<(), Box<dyn Error>> {
    let mut command = Command::new("valgrind");
    command.args(["--quiet", "--tool=callgrind", "--instr-atstart=no", "--separate-threads=yes"]);
    command.arg(format!("--callgrind-out-file={}", profiles.join("thread").display()));
    command.arg(std::env::current_exe()?).arg(format!("--size={}", load.size));
    command.args(load.has_ids.then_some("--ids")).arg("--data-dir").arg(data_dir);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| format!("cannot run valgrind: {error}"))?;
    let mut lines = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
    for state in ["on", "off"] {
        lines.next().ok_or("the load has failed")??;
        set_counting(&child, state)?;
        writeln!(child.stdin.as_mut().ok_or("no input")?)?;
    }
    if child.wait()?.success() { Ok(()) } else { Err("the load has failed".into()) }
}

fn set_counting(child: &Child, state: &str) -> Result<(), Box<dyn Error>> {
    let args = [&format!("--instr={state}"), &child.id().to_string()];
    let output = Command::new("callgrind_control").args(args).output()?;
    if output.status.success() { Ok(()) } else { Err(format!("{output:?}").into()) }
}

fn read_counts(profiles: &Path, commands: u64) -> Result<Counts, Box<dyn Error>> {
    let mut counts = Counts::default();
    for file in fs::read_dir(profiles)? {
        let text = fs::read_to_string(file?.path())?;
        let Some(total) = text.lines().find_map(|it| it.strip_prefix("totals: ")) else { continue };
        let row = THREADS.iter().position(|(_, mark)| text.contains(mark)).ok_or("no row")?;
        counts[row].extend(Some(total.parse::<u64>()? / commands).filter(|count| *count > 0));
    }
    counts.iter_mut().for_each(|threads| threads.sort_by(|a, b| b.cmp(a)));
    Ok(counts)
}
