//! Measures how time and memory grow with ten times the log entries, request ids or keys: at a
//! restart, while a snapshot is created, and while an empty member catches up.
//!
//! The cluster has one voter with a typed key-value state and a log on disk. Each measurement runs
//! in a new process. The results are medians. The memory is the peak resident memory of the process,
//! without the memory that it had before it created its node. All results include fixed costs, such
//! as syncs and threads, so a ratio can be below 10.
//!
//! ```text
//! cargo bench --bench scaling
//!   --case NAME   only `entries`, `ids` or `keys`
//!   --rounds N    number of measurements for each median (default: 5)
//!   --dir PATH    folder for the logs (default: the folder for temporary files)
//! ```
//!
//! Requires Linux. The files are read from the page cache.

mod node;
#[path = "../speed/measure/process.rs"]
#[allow(dead_code)] // used by the benchmark `speed`
mod process;
#[path = "../speed/temp_dir.rs"]
mod temp_dir;

#[path = "../speed/median.rs"]
mod median;

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use kontiki::BoxError;
use lexopt::prelude::*;
use serde_json::json;

use median::median;
use node::Cost;
use temp_dir::TempDir;

type Result<T, E = BoxError> = std::result::Result<T, E>;

/// The cases with their smaller sizes. A cluster remembers 131,072 request ids.
const CASES: [(&str, u64); 3] = [("entries", 200_000), ("ids", 13_000), ("keys", 100_000)];

fn main() -> Result<()> {
    let (mut only, mut rounds, mut folder) = (None::<String>, 5, std::env::temp_dir());
    let mut parser = lexopt::Parser::from_env();
    while let Some(argument) = parser.next()? {
        match argument {
            Long("case") => only = Some(parser.value()?.string()?),
            Long("rounds") => rounds = parser.value()?.parse()?,
            Long("dir") => folder = parser.value()?.into(),
            Long("step") => return node::run(&parser.value()?.parse()?),
            Long("bench") => {} // passed by Cargo
            other => return Err(other.unexpected().into()),
        }
    }
    if only.as_ref().is_some_and(|only| CASES.iter().all(|(case, _)| case != only)) {
        return Err("--case must be entries, ids or keys".into());
    }
    println!("{:<30}{:>27}{:>27}{:>27}", "", "time, ms", "CPU time, ms", "peak memory, MB");
    for (case, size) in CASES {
        if only.as_ref().is_none_or(|only| only == case) {
            compare(TempDir::below(&folder)?.path(), case, size, rounds)?;
        }
    }
    Ok(())
}

/// Measures a case with this size and ten times this size, and prints the results.
fn compare(folder: &Path, case: &'static str, size: u64, rounds: u32) -> Result<()> {
    let clusters = [Cluster::fill(folder, case, size)?, Cluster::fill(folder, case, 10 * size)?];
    let mut rows = BTreeMap::<&str, [Vec<Cost>; 2]>::new();
    // The sizes alternate, so that other load on the machine affects both.
    for _ in 0..rounds {
        for (column, cluster) in clusters.iter().enumerate() {
            for (row, cost) in cluster.measure()? {
                rows.entry(row).or_default()[column].push(cost);
            }
        }
    }
    println!("{:<30}{}", format!("N = {size} {case}"), "          N    10 N   ratio".repeat(3));
    for (row, columns) in rows {
        print!("  {row:<28}");
        for field in 0..3 {
            let [small, large] =
                columns.each_ref().map(|costs| median(costs.iter().map(|cost| cost[field])));
            print!("{small:>11.1}{large:>8.1}{:>8.1}", large / small);
        }
        println!();
    }
    Ok(())
}

/// The files and the address of a stopped cluster.
struct Cluster {
    case: &'static str,
    size: u64,
    data_dir: PathBuf,
    port: u16,
}

impl Cluster {
    fn fill(folder: &Path, case: &'static str, size: u64) -> Result<Cluster> {
        let data_dir = folder.join(size.to_string());
        let cluster = Cluster { case, size, data_dir, port: free_port()? };
        cluster.start("fill", None)?.finish()?;
        Ok(cluster)
    }

    /// Measures each step once.
    fn measure(&self) -> Result<Vec<(&'static str, Cost)>> {
        let mut costs = vec![("restart", self.start("restart", None)?.finish()?)];
        if self.case != "entries" {
            costs.push(("snapshot", self.start("snapshot", None)?.finish()?));
        }
        let port = Some(free_port()?);
        let mut leader = self.start("lead", port)?;
        leader.read_line()?;
        let mut member = self.start("catch up", port)?;
        member.read_line()?;
        leader.write_line("add the member")?;
        member.read_line()?;
        costs.push(("catching up, leader", leader.finish()?));
        costs.push(("catching up, member", member.finish()?));
        fs::remove_dir_all(self.data_dir.join(node::MEMBER))?;
        Ok(costs)
    }

    /// Starts the process for a step of `node::run`.
    fn start(&self, step: &str, member_port: Option<u16>) -> Result<Process> {
        let task = json!({
            "step": step, "case": self.case, "size": self.size,
            "data_dir": self.data_dir, "port": self.port, "member_port": member_port,
        });
        let mut child = Command::new(std::env::current_exe()?)
            .args(["--step", &task.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Ok(Process { child, output })
    }
}

/// Returns a port that other programs are unlikely to take before a node binds it.
fn free_port() -> Result<u16> {
    Ok(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port())
}

/// The process of a node.
struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        match self.output.read_line(&mut line)? {
            0 => Err("the process of a node has failed".into()),
            _ => Ok(line),
        }
    }

    fn write_line(&mut self, line: &str) -> Result<()> {
        Ok(writeln!(self.child.stdin.as_mut().expect("stdin is piped"), "{line}")?)
    }

    /// Ends the input of the process, and returns its result.
    fn finish(mut self) -> Result<Cost> {
        drop(self.child.stdin.take());
        let cost = serde_json::from_str(&self.read_line()?)?;
        self.child.wait()?;
        Ok(cost)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
