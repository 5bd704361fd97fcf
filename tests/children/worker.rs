//! A worker that repeats a *turn*: it takes a job, acquires the lock, releases it, and finishes the
//! job. Each line of its input is an order.

use std::sync::mpsc::{self, Receiver};
use std::{io, process, thread};

use kontiki::shared::{Error, Job, SharedClient};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The result of `release` or `done`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum End {
    Confirmed,
    Lost,
    Unknown,
}

impl From<Result<(), Error>> for End {
    fn from(result: Result<(), Error>) -> End {
        match result {
            Ok(()) => End::Confirmed,
            Err(Error::Lost(_)) => End::Lost,
            Err(Error::Request(_)) => End::Unknown,
            Err(error) => panic!("{error}"),
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Turn {
    pub job: u64,
    pub job_token: u64,
    pub lock_token: u64,
    /// Two sums of a counter that the worker has increased after it acquired the lock.
    pub steps: [i64; 2],
    /// The ends of the lock and of the job. `None` while the worker holds both.
    pub ends: Option<(End, End)>,
}

/// Returns whether the job is finished by a transaction, which adds 1 to a counter of its name.
pub fn is_counted(job: u64) -> bool {
    !job.is_multiple_of(3)
}

fn finish(shared: &SharedClient, job: Job<u64>) -> End {
    if !is_counted(*job) {
        return job.done().wait().into();
    }
    let counter = shared.counter(job.to_string());
    let commit =
        || End::from(shared.transaction().done(&job).add(&counter, 1).commit().wait().map(drop));
    // The repetition must have no effect if the first transaction had one.
    match (commit(), commit()) {
        (End::Unknown, End::Confirmed) => End::Confirmed,
        (first, _) => first,
    }
}

/// After an order, the worker holds the lock and the job until both are lost and a second order
/// has arrived.
fn take_turn(shared: &SharedClient, orders: &Receiver<()>) -> Result<(), Error> {
    let job = shared.queue::<u64>("jobs").take().wait()?;
    let guard = shared.lock("lock").acquire().wait()?;
    let step = || shared.counter("steps").add(1).wait();
    let (job_token, lock_token) = (job.token(), guard.token());
    let mut turn = Turn { job: *job, job_token, lock_token, steps: [step()?, step()?], ends: None };
    if orders.try_recv().is_ok() {
        let losses = [guard.lost(), job.lost()];
        println!("turn {}", json!(turn));
        losses.into_iter().for_each(|lost| lost.wait().unwrap());
        orders.recv().unwrap();
    }
    turn.ends = Some((guard.release().wait().into(), finish(shared, job)));
    println!("turn {}", json!(turn));
    Ok(())
}

/// Prints each turn. Runs until the end of the input.
pub fn run(shared: &SharedClient) {
    let (sender, orders) = mpsc::channel();
    thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).for_each(|_| sender.send(()).unwrap());
        process::exit(0);
    });
    loop {
        match take_turn(shared, &orders) {
            Ok(()) => {}
            Err(Error::Request(error)) => println!("the turn has failed: {error}"),
            Err(error) => panic!("{error}"),
        }
    }
}
