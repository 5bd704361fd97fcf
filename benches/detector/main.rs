//! Measures the detection time and the false positives of the failure detector.
//!
//! ```text
//! cargo bench --features sim --bench detector                 complete run, about 6 minutes
//! cargo bench --features sim --bench detector -- --quick      quick run, half a minute
//!   --runs N      number of failed nodes of each kind (default: 50; large cluster: at most 20)
//!   --hours N     hours of virtual time for each fault (default: 1)
//!   --learners N  learners in the large cluster (default: 100, 0 skips it)
//!   --workers N   measures only how this many workers join and return (2 to 251)
//! ```
//!
//! The detection time is measured with real nodes on this machine. False positives are counted in
//! the simulator, in virtual time.

mod cluster;
mod detection_time;
mod false_positives;
mod fleet;

use std::error::Error;
use std::time::Duration;

use lexopt::prelude::*;

struct Options {
    runs: usize,
    virtual_time: Duration,
    learners: usize,
    workers: Option<usize>,
}

fn options() -> Result<Options, lexopt::Error> {
    let mut options =
        Options { runs: 50, virtual_time: Duration::from_secs(3600), learners: 100, workers: None };
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            // Cargo passes this argument to each benchmark.
            Long("bench") => {}
            Long("quick") => {
                options = Options {
                    runs: 5,
                    virtual_time: Duration::from_secs(300),
                    learners: 20,
                    ..options
                };
            }
            Long("runs") => options.runs = args.value()?.parse()?,
            Long("hours") => {
                options.virtual_time = Duration::from_secs(3600 * args.value()?.parse::<u64>()?);
            }
            Long("learners") => options.learners = args.value()?.parse()?,
            Long("workers") => options.workers = Some(args.value()?.parse::<usize>()?.max(2)),
            other => return Err(other.unexpected()),
        }
    }
    Ok(options)
}

fn main() -> Result<(), Box<dyn Error>> {
    let Options { runs, virtual_time, learners, workers } = options()?;
    if let Some(workers) = workers {
        return fleet::table(workers);
    }
    detection_time::table(runs)?;
    false_positives::table(virtual_time)?;
    if learners > 0 {
        detection_time::among_many(learners, runs.min(20).min(learners))?;
        fleet::table(learners.max(2))?;
    }
    Ok(())
}
