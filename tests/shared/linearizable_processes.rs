//! Maps, counters and transactions are linearizable for members and remote clients that are killed
//! and suspended. The test passes each operation to a process, and so observes all events in one order.

use std::thread;
use std::time::{Duration, Instant};

use kontiki::sim::SimRng;
use serde_json::json;

use crate::common::processes::{Node, TIMEOUT};
use crate::history::{CallId, History};
use crate::operations::Outcome;
use crate::participants::{Fault, Participants};

/// Number of answers that each running process must receive before and during each fault.
const ANSWERS_PER_PHASE: usize = 12;

struct Load {
    history: History,
    rng: SimRng,
    /// The pending call of each process, and the number of its output lines before this call.
    pending: Vec<Option<(CallId, usize)>>,
}

impl Load {
    /// Keeps all processes except `victim` busy, until each has received enough answers.
    fn run(&mut self, processes: &mut [Node], victim: Option<usize>) {
        let running = Vec::from_iter((0..processes.len()).filter(|it| Some(*it) != victim));
        let (mut answers, deadline) = (vec![0; processes.len()], Instant::now() + TIMEOUT);
        while let Some(&slow) = running.iter().find(|it| answers[**it] < ANSWERS_PER_PHASE) {
            assert!(
                Instant::now() < deadline,
                "too few answers; {}",
                processes[slow].last_output()
            );
            thread::sleep(Duration::from_millis(1));
            for &number in &running {
                answers[number] += usize::from(self.collect(number, &processes[number]));
                self.send(number, &mut processes[number]);
            }
        }
    }

    /// Records the outcome of the pending call if it has one. Returns whether this is an answer.
    fn collect(&mut self, number: usize, process: &Node) -> bool {
        let Some((call, from)) = self.pending[number] else { return false };
        let Some(line) = process.find(from, |it| it.starts_with("outcome ")) else { return false };
        let outcome: Outcome = serde_json::from_str(&line["outcome ".len()..]).unwrap();
        let is_answered = matches!(outcome, Outcome::Answered(_));
        self.history.on_outcome(call, outcome);
        self.pending[number] = None;
        is_answered
    }

    /// Starts a call unless one is pending.
    fn send(&mut self, number: usize, process: &mut Node) {
        self.pending[number].get_or_insert_with(|| {
            let (object, operation) = match self.rng.permille(400) {
                true => self.history.choose_read(&mut self.rng),
                false => self.history.choose_write(&mut self.rng),
            };
            let line = json!([object, operation]).to_string();
            let pending = (self.history.on_call(object, operation), process.line_count());
            process.write_line(&line);
            pending
        });
    }
}

#[test]
fn maps_counters_and_transactions_are_linearizable_while_processes_fail() {
    let mut participants = Participants::start("client");
    let pending = vec![None; participants.processes.len()];
    let mut load = Load { history: History::default(), rng: SimRng::new(1), pending };
    for (fault, victim) in Participants::faults() {
        load.run(&mut participants.processes, None);
        participants.inject(fault, victim);
        load.run(&mut participants.processes, Some(victim));
        match fault {
            // The process finds this call when it resumes with an old state.
            Fault::Suspend => {
                load.collect(victim, &participants.processes[victim]);
                load.send(victim, &mut participants.processes[victim]);
            }
            Fault::Kill => {
                let (call, _) = load.pending[victim].take().expect("a pending call");
                load.history.on_outcome(call, Outcome::Unknown);
            }
        }
        participants.recover(fault, victim);
    }
    load.run(&mut participants.processes, None);
    drop(participants);
    let (answers, open_writes) = (load.history.answers().count(), load.history.open_writes());
    println!("{answers} answers, {open_writes} open writes");
    load.history.check().unwrap_or_else(|error| panic!("{error}"));
}
