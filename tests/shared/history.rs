//! Chooses random operations on keys and counters, and records their outcomes.

use std::collections::BTreeMap;

use kontiki::sim::SimRng;
use serde::{Deserialize, Serialize};

use crate::checker::{Answer, Call, Operation, is_linearizable};

/// The clients move to a new object when the current one has this many calls, or this many calls
/// without an answer. Both limit the time of the check.
const CALLS_PER_OBJECT: usize = 16;
const OPEN_CALLS_PER_OBJECT: usize = 5;

/// The number of an object, which is its name. Even numbers are keys, and odd numbers are counters.
pub type Object = usize;

/// Identifies a call: its object, and the time of the call.
pub type CallId = (Object, u64);

#[derive(Debug, Serialize, Deserialize)]
pub enum Outcome {
    Answered(Answer),
    Unknown,
    /// The call will never take effect.
    Refused,
}

#[derive(Default)]
pub struct History {
    calls: BTreeMap<Object, Vec<Call>>,
    /// Number of earlier keys, and of earlier counters.
    retired: [usize; 2],
    /// The last version of each key that an answer has contained.
    versions: BTreeMap<Object, u64>,
    /// Advances with each event.
    now: u64,
    last_value: u64,
    pub answers: usize,
}

impl History {
    pub fn choose_write(&mut self, rng: &mut SimRng) -> (Object, Operation) {
        let object = self.current_object(rng);
        self.last_value += 1;
        let (value, known) = (self.last_value, self.versions.get(&object).copied());
        let operation = match rng.between(0, 9) {
            // A sum reveals which of the recent additions it contains.
            _ if object % 2 == 1 => Operation::Add { amount: 1 << (value % 48) },
            0..3 => Operation::Put { value },
            3..7 => Operation::CompareAndSet { expected: known, value },
            7 => Operation::CompareAndSet { expected: None, value },
            _ => Operation::Remove,
        };
        (object, operation)
    }

    /// Also reads earlier objects, which must have survived snapshots and restarts.
    pub fn choose_read(&mut self, rng: &mut SimRng) -> (Object, Operation) {
        let current = self.current_object(rng);
        let object = if rng.permille(300) { rng.between(0, current as u64) as _ } else { current };
        (object, [Operation::Get, Operation::GetSum][object % 2])
    }

    fn current_object(&mut self, rng: &mut SimRng) -> Object {
        let kind = usize::from(rng.permille(300));
        if let Some(calls) = self.calls.get(&(2 * self.retired[kind] + kind)) {
            let open = calls.iter().filter(|call| call.answered.is_none()).count();
            if calls.len() >= CALLS_PER_OBJECT || open >= OPEN_CALLS_PER_OBJECT {
                self.retired[kind] += 1;
            }
        }
        2 * self.retired[kind] + kind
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
                self.answers += 1;
                if let Answer::Item(Some((version, _))) | Answer::Written(Some(version)) = answer {
                    self.versions.insert(object, version);
                }
            }
            Outcome::Unknown if !calls[position].operation.is_read() => {}
            Outcome::Unknown | Outcome::Refused => _ = calls.remove(position),
        }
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
