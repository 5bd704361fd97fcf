//! Measures the speed of the library, and compares it with the floor (its threads and messages
//! without the protocol) and with other Raft libraries.
//!
//! ```text
//! cargo bench --bench speed                    complete table, about 20 minutes
//! cargo bench --bench speed -- --quick         quick run, one minute
//!   --rounds N      number of rounds (default: 5)
//!   --secs S        duration of each measurement in seconds (default: 2)
//!   --no-peers      without the other libraries (benches/peers), which need additional crates, and
//!                   without etcd, which must be installed
//!   --only TEXT     only the cases whose names contain this text
//!   --baseline FILE compares with another build of this benchmark instead of other systems
//!   --busy          with an endless loop on each core, like other programs on a shared host
//!   --durable DIR   folder for logs on disk (default: the target folder)
//! cargo bench --bench speed -- --test load     a single measurement with JSON output
//! ```
//!
//! The measurements are described in `measure`. Each runs in a separate process. For the table, all
//! systems are measured in turn for several rounds, so that other load on the machine affects all
//! of them. The table contains the medians.

mod busy_cores;
mod counter;
mod floor;
mod measure;
mod ours;
mod table;
mod temp_dir;

use std::error::Error;
use std::thread;
use std::time::Duration;

use measure::{Options, Test, closed_loop, many_threads};
use temp_dir::TempDir;

fn main() -> Result<(), Box<dyn Error>> {
    match Options::parse(lexopt::Parser::from_env()) {
        Ok(Some(options)) => run_one(&options),
        // Without `--test`, parse the arguments of the table.
        _ if !std::env::args().any(|arg| arg == "--test") => table::print(),
        Ok(None) => Err("--test requires the name of a measurement".into()),
        Err(error) => Err(error.into()),
    }
}

/// Runs one measurement of one system.
fn run_one(options: &Options) -> Result<(), Box<dyn Error>> {
    match options.peer.as_deref() {
        Some("floor") if options.test == Test::Idle => floor_idle(options),
        Some("floor") => floor_loads(options),
        Some(ours::NAME) | None => ours::measure(options),
        Some(other) => Err(format!("--peer must be {} or floor, not {other}", ours::NAME).into()),
    }
}

fn floor_loads(options: &Options) -> Result<(), Box<dyn Error>> {
    for &size in &options.size {
        let temp_dir = options.durable.as_deref().map(TempDir::below).transpose()?;
        let folder = temp_dir.as_ref().map(TempDir::path);
        let floor = floor::Floor::start(options.nodes - 1, size, folder);
        for &k in &options.k {
            let sample = match options.test {
                Test::Load => closed_loop(&mut floor.client(), k, options.seconds),
                Test::Threads => {
                    let clients = (0..k).map(|_| floor.client()).collect();
                    many_threads(clients, options.seconds)
                }
                _ => return Err("the floor supports only load, threads and idle".into()),
            };
            measure::load_line("floor", options.test, k, size, &sample);
        }
    }
    Ok(())
}

/// Measures the floor while it sends only heartbeats.
fn floor_idle(options: &Options) -> Result<(), Box<dyn Error>> {
    let _floor = floor::Floor::start(options.nodes - 1, 64, None);
    thread::sleep(Duration::from_secs(1));
    measure::idle_line("floor", options.seconds);
    Ok(())
}
