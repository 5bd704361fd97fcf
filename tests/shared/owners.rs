//! Members and remote clients are killed and suspended while they own a lock and a job.
//!
//! Each worker repeats a *turn*: it takes a job, acquires the lock, releases it, and finishes the job.
//! Under load, any worker can lose them at any time, so the checks rely only on what the cluster has
//! confirmed.

use std::collections::{BTreeMap, BTreeSet};

use kontiki::shared::Queue;

use self::worker::{End, Turn, is_counted};
use crate::common::processes::{Node, wait_until};
use crate::participants::{Fault, Participants};

#[path = "../children/worker.rs"]
#[allow(dead_code)] // only the child process runs the program
mod worker;

/// Returns the turns that a worker has printed, without its first `from` lines.
fn turns_of(worker: &Node, from: usize) -> Vec<Turn> {
    let parse = |line: &String| Some(serde_json::from_str(line.strip_prefix("turn ")?).unwrap());
    worker.lines_since(from).iter().filter_map(parse).collect()
}

/// Returns the turns that have ended.
fn ended_turns(workers: &[Node]) -> Vec<Turn> {
    workers.iter().flat_map(|it| turns_of(it, 0)).filter(|turn| turn.ends.is_some()).collect()
}

struct Producer {
    queue: Queue<u64>,
    last_job: u64,
    /// The jobs whose push was confirmed.
    pushed: BTreeSet<u64>,
}

impl Producer {
    fn push(&mut self) {
        self.last_job += 1;
        if self.queue.push(&self.last_job).wait().is_ok() {
            self.pushed.insert(self.last_job);
        }
    }

    /// Pushes jobs until this worker holds one of them and the lock.
    fn make_owner(&mut self, workers: &mut [Node], owner: usize) -> Turn {
        let from = workers[owner].line_count();
        workers[owner].write_line("hold");
        let held = || turns_of(&workers[owner], from).into_iter().find(|it| it.ends.is_none());
        wait_until("the worker to own the lock and a job", &*workers, || {
            if self.queue.waiting().wait() == Ok(0) {
                self.push();
            }
            held().is_some()
        });
        held().expect("lines are never removed")
    }
}

#[test]
fn tokens_increase_and_each_job_is_done_once_while_owners_fail() {
    let mut participants = Participants::start("worker");
    let shared = participants.client();
    let queue = shared.queue("jobs");
    let mut producer = Producer { queue, last_job: 0, pushed: BTreeSet::new() };
    // The turns of killed processes.
    let mut earlier = Vec::new();
    for (fault, victim) in Participants::faults() {
        let held = producer.make_owner(&mut participants.processes, victim);
        // The other workers take these jobs, and wait for the lock during the fault.
        (0..4).for_each(|_| producer.push());
        participants.inject(fault, victim);

        let workers = &participants.processes;
        wait_until(&format!("successors of {held:?} after {fault:?}"), workers, || {
            let turns = ended_turns(workers);
            turns.iter().any(|turn| turn.job == held.job && turn.job_token > held.job_token)
                && turns.iter().any(|turn| turn.lock_token > held.lock_token)
        });
        let from = workers[victim].line_count();
        if fault == Fault::Kill {
            earlier.extend(ended_turns(&workers[victim..=victim]));
        }
        participants.recover(fault, victim);

        if fault == Fault::Suspend {
            let resumed = &mut participants.processes[victim];
            resumed.write_line("continue");
            resumed.wait_for(from, "the owner to notice its loss", |it| it.starts_with("turn "));
            let ends = turns_of(resumed, from)[0].ends;
            assert_eq!(ends, Some((End::Lost, End::Lost)), "{}", resumed.last_output());
        }
    }

    let all_turns = || [earlier.clone(), ended_turns(&participants.processes)].concat();
    wait_until("the end of each job", &participants.processes, || {
        let turns = all_turns().into_iter();
        let ended = turns.filter(|turn| !matches!(turn.ends, Some((_, End::Lost))));
        producer.pushed.is_subset(&ended.map(|turn| turn.job).collect())
            && producer.queue.waiting().wait() == Ok(0)
    });
    let turns = all_turns();
    println!("{} jobs, {} turns", producer.pushed.len(), turns.len());
    check_lock(&turns);
    check_jobs(&turns);
    for job in producer.pushed.into_iter().filter(|job| is_counted(*job)) {
        let effects = || shared.counter(job.to_string()).get().wait();
        wait_until(
            &format!("exactly one effect of the job {job}"),
            &participants.processes,
            || effects() == Ok(1),
        );
    }
}

/// A confirmed release proves that the worker has owned the lock during both of its steps.
fn check_lock(turns: &[Turn]) {
    let tokens = BTreeSet::from_iter(turns.iter().map(|turn| turn.lock_token));
    assert_eq!(tokens.len(), turns.len(), "two owners have the same token: {turns:?}");
    let is_confirmed = |turn: &&Turn| matches!(turn.ends, Some((End::Confirmed, _)));
    let mut owners = Vec::from_iter(turns.iter().filter(is_confirmed));
    assert!(!owners.is_empty(), "no release was confirmed: {turns:?}");
    owners.sort_by_key(|turn| turn.steps[0]);
    for pair in owners.windows(2) {
        assert!(pair[0].steps[1] < pair[1].steps[0], "two owners at once: {pair:?}");
        assert!(pair[0].lock_token < pair[1].lock_token, "the token has decreased: {pair:?}");
    }
}

/// No other worker receives or completes a job after it is done.
fn check_jobs(turns: &[Turn]) {
    let mut by_job = BTreeMap::<u64, Vec<&Turn>>::new();
    turns.iter().for_each(|turn| by_job.entry(turn.job).or_default().push(turn));
    for mut turns in by_job.into_values() {
        turns.sort_by_key(|turn| turn.job_token);
        for pair in turns.windows(2) {
            assert!(pair[0].job_token < pair[1].job_token, "one token for two workers: {pair:?}");
            let is_done = matches!(pair[0].ends, Some((_, End::Confirmed)));
            assert!(!is_done, "a job has returned after it was done: {pair:?}");
        }
    }
}
