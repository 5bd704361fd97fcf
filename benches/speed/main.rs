//! Measures the speed of the library, and compares it with openraft.
//!
//! ```text
//! cargo bench --bench speed                    complete table, about 20 minutes
//! cargo bench --bench speed -- --quick         quick run, one minute
//!   --rounds N      number of rounds (default: 5)
//!   --secs S        duration of each measurement in seconds (default: 2)
//!   --no-peers      without the other libraries (benches/peers), which need additional crates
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
mod measure;
mod median;
mod ours;
mod table;
mod temp_dir;

use std::error::Error;

use measure::Options;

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
        Some(ours::NAME) | None => ours::measure(options),
        Some(other) => Err(format!("--peer must be {}, not {other}", ours::NAME).into()),
    }
}
