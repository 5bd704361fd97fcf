//! Chooses random operations on keys and counters, and records their outcomes.

use std::collections::BTreeMap;

use kontiki::sim::SimRng;

use crate::checker::{Call, is_linearizable};
use crate::operations::{Answer, COUNTERS, KEYS, Object, Operation, Outcome, Step};

/// The clients move to a new object when the current one has this many calls, or this many calls
/// without an answer. Both limit the time of the check.
const CALLS_PER_OBJECT: usize = 20;
const OPEN_CALLS_PER_OBJECT: usize = 5;

/// Identifies a call: its object, and the time of the call.
pub type CallId = (Object, u64);

fn below(limit: usize, rng: &mut SimRng) -> usize {
    rng.between(0, limit as u64 - 1) as usize
}

#[derive(Default)]
pub struct History {
    calls: BTreeMap<Object, Vec<Call>>,
    current: Object,
    /// The last version of each key that an answer has contained.
    versions: BTreeMap<(Object, usize), u64>,
    /// Advances with each event.
    now: u64,
    last_value: u64,
}

impl History {
    pub fn choose_write(&mut self, rng: &mut SimRng) -> (Object, Operation) {
        let object = self.current_object();
        if rng.permille(450) {
            let count = rng.between(0, 2);
            let conditions = (0..count).map(|_| self.choose_condition(rng)).collect();
            let steps = (0..rng.between(2, 4)).map(|_| self.choose_step(rng)).collect();
            return (object, Operation::Transaction { conditions, steps });
        }
        let operation = match self.choose_step(rng) {
            Step::Put { key, value } if rng.permille(400) => Operation::Put { key, value },
            Step::Put { value, .. } => {
                let (key, expected) = self.choose_condition(rng);
                Operation::CompareAndSet { key, expected, value }
            }
            Step::Remove { key } => Operation::Remove { key },
            Step::Add { counter, amount } => Operation::Add { counter, amount },
        };
        (object, operation)
    }

    fn choose_condition(&self, rng: &mut SimRng) -> (usize, Option<u64>) {
        let key = below(KEYS, rng);
        (key, self.versions.get(&(self.current, key)).copied().filter(|_| rng.permille(850)))
    }

    fn choose_step(&mut self, rng: &mut SimRng) -> Step {
        self.last_value += 1;
        let (key, value) = (below(KEYS, rng), self.last_value);
        match rng.between(0, 9) {
            0..6 => Step::Put { key, value },
            6 => Step::Remove { key },
            // A sum reveals which of the recent additions it contains.
            _ => Step::Add { counter: below(COUNTERS, rng), amount: 1 << (value % 48) },
        }
    }

    /// Also reads earlier objects, which must have survived snapshots and restarts.
    pub fn choose_read(&mut self, rng: &mut SimRng) -> (Object, Operation) {
        let current = self.current_object();
        let object = if rng.permille(300) { below(current + 1, rng) } else { current };
        match rng.permille(300) {
            true => (object, Operation::GetSum { counter: below(COUNTERS, rng) }),
            false => (object, Operation::Get { key: below(KEYS, rng) }),
        }
    }

    fn current_object(&mut self) -> Object {
        if let Some(calls) = self.calls.get(&self.current) {
            let open = calls.iter().filter(|call| call.answered.is_none()).count();
            if calls.len() >= CALLS_PER_OBJECT || open >= OPEN_CALLS_PER_OBJECT {
                self.current += 1;
            }
        }
        self.current
    }

    pub fn on_call(&mut self, object: Object, operation: Operation) -> CallId {
        self.now += 1;
        let call = Call { operation, called_at: self.now, answered: None };
        self.calls.entry(object).or_default().push(call);
        (object, self.now)
    }

    pub fn on_outcome(&mut self, (object, called_at): CallId, outcome: Outcome) {
        self.now += 1;
        let calls = self.calls.get_mut(&object).expect("the object of a call");
        let position = calls.iter().position(|call| call.called_at == called_at).expect("a call");
        match outcome {
            Outcome::Answered(answer) => {
                calls[position].answered = Some((self.now, answer));
                for write in calls[position].revealed_writes() {
                    self.versions.insert((object, write.key), write.version);
                }
            }
            Outcome::Unknown if !calls[position].operation.is_read() => {}
            Outcome::Unknown | Outcome::Refused => _ = calls.remove(position),
        }
    }

    pub fn answers(&self) -> impl Iterator<Item = &Answer> {
        self.calls.values().flatten().filter_map(|call| Some(&call.answered.as_ref()?.1))
    }

    /// Returns the number of writes without an answer.
    pub fn open_writes(&self) -> usize {
        let calls = self.calls.values().flatten();
        calls.filter(|call| call.answered.is_none() && !call.operation.is_read()).count()
    }

    /// Checks each object separately, which is sufficient (Herlihy and Wing, §3.3).
    pub fn check(&self) -> Result<(), String> {
        match self.calls.iter().find(|(_, calls)| !is_linearizable(calls)) {
            Some((object, calls)) => {
                let lines = Vec::from_iter(calls.iter().map(|call| format!("{call:?}")));
                Err(format!("object {object} is not linearizable:\n{}", lines.join("\n")))
            }
            None => Ok(()),
        }
    }
}
