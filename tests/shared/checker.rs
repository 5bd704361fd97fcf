//! The sequential behavior of a key and of a counter, for the linearizability checker of stateright.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

/// An operation on a key or a counter. No value is written twice.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Operation {
    Get,
    Put { value: u64 },
    CompareAndSet { expected: Option<u64>, value: u64 },
    Remove,
    Add { amount: i64 },
    GetSum,
}

impl Operation {
    pub fn is_read(self) -> bool {
        matches!(self, Operation::Get | Operation::GetSum)
    }

    fn value(self) -> Option<u64> {
        match self {
            Operation::Put { value } | Operation::CompareAndSet { value, .. } => Some(value),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// The version and the value.
    Item(Option<(u64, u64)>),
    /// The new version.
    Written(Option<u64>),
    Removed(bool),
    Sum(i64),
}

/// A call and its answer. All times of a history differ.
#[derive(Clone, Debug)]
pub struct Call {
    pub operation: Operation,
    pub called_at: u64,
    /// Without an answer, the call takes effect at any later time, or never.
    pub answered: Option<(u64, Answer)>,
}

/// The version of a write that no answer reveals. No client can expect it.
const UNSEEN: u64 = 0;

#[derive(Clone, Default)]
struct Model {
    item: Option<(u64, u64)>,
    last_version: u64,
    has_version_decreased: bool,
    sum: i64,
}

impl SequentialSpec for Model {
    /// An operation, and the version that the cluster has chosen for its value.
    type Op = (Operation, u64);
    type Ret = Answer;

    fn invoke(&mut self, &(operation, version): &(Operation, u64)) -> Answer {
        match operation {
            Operation::Get => Answer::Item(self.item),
            Operation::CompareAndSet { expected, .. } if expected != self.item.map(|it| it.0) => {
                Answer::Written(None)
            }
            Operation::Put { value } | Operation::CompareAndSet { value, .. } => {
                self.has_version_decreased |= version != UNSEEN && version <= self.last_version;
                self.last_version = self.last_version.max(version);
                self.item = Some((version, value));
                Answer::Written(Some(version))
            }
            Operation::Remove => Answer::Removed(self.item.take().is_some()),
            Operation::Add { amount } => {
                self.sum += amount;
                Answer::Sum(self.sum)
            }
            Operation::GetSum => Answer::Sum(self.sum),
        }
    }

    fn is_valid_step(&mut self, operation: &(Operation, u64), answer: &Answer) -> bool {
        self.invoke(operation) == *answer && !self.has_version_decreased
    }
}

/// Checks the history of one key or counter. The time is exponential in the number of concurrent
/// calls.
pub fn is_linearizable(calls: &[Call]) -> bool {
    let version_of_value = |call: &Call| match call.answered?.1 {
        Answer::Item(item) => item.map(|(version, value)| (value, version)),
        Answer::Written(version) => call.operation.value().zip(version),
        _ => None,
    };
    let versions: BTreeMap<u64, u64> = calls.iter().filter_map(version_of_value).collect();
    let mut events = BTreeMap::new();
    for call in calls {
        events.insert(call.called_at, (call, None));
        events.extend(call.answered.map(|(at, answer)| (at, (call, Some(answer)))));
    }
    let mut tester = LinearizabilityTester::new(Model::default());
    for (call, answer) in events.into_values() {
        // Each call is a thread of its own. The search tries them in this order, which is usually right.
        let thread = (call.answered.map_or(u64::MAX, |(at, _)| at), call.called_at);
        let version = call.operation.value().and_then(|value| versions.get(&value).copied());
        match answer {
            None => tester.on_invoke(thread, (call.operation, version.unwrap_or(UNSEEN))),
            Some(answer) => tester.on_return(thread, answer),
        }
        .expect("each answer follows its call");
    }
    tester.is_consistent()
}

/// Checks calls that do not overlap, except for those without an answer.
fn check_sequence(calls: &[(Operation, Option<Answer>)]) -> bool {
    let calls = (0..).step_by(2).zip(calls).map(|(called_at, &(operation, answer))| Call {
        operation,
        called_at,
        answered: answer.map(|answer| (called_at + 1, answer)),
    });
    is_linearizable(&Vec::from_iter(calls))
}

#[test]
fn the_checker_rejects_wrong_histories() {
    let put = |value, version| (Operation::Put { value }, Some(Answer::Written(Some(version))));
    let get = |item| (Operation::Get, Some(Answer::Item(item)));
    let swap = |value, version| {
        (Operation::CompareAndSet { expected: Some(5), value }, Some(Answer::Written(version)))
    };
    let add = |amount, sum| (Operation::Add { amount }, Some(Answer::Sum(sum)));
    let remove = (Operation::Remove, Some(Answer::Removed(true)));

    assert!(check_sequence(&[put(1, 5), swap(2, Some(6)), swap(3, None), remove, get(None)]));
    assert!(!check_sequence(&[put(1, 5), put(2, 6), get(Some((5, 1)))]), "a stale read");
    assert!(!check_sequence(&[put(1, 5), get(Some((6, 1)))]), "a value with two versions");
    assert!(!check_sequence(&[put(1, 5), remove, put(2, 4)]), "a lower version");
    assert!(!check_sequence(&[put(1, 5), swap(2, Some(6)), swap(3, Some(7))]), "two winners");
    assert!(!check_sequence(&[put(1, 5), swap(2, None)]), "no winner");
    assert!(!check_sequence(&[put(1, 5), remove, remove]), "two removals");
    assert!(check_sequence(&[add(1, 1), add(2, 3)]));
    assert!(!check_sequence(&[add(1, 1), add(2, 2)]), "a lost addition");
}

#[test]
fn a_call_without_an_answer_takes_effect_later_or_never() {
    let unknown = (Operation::Add { amount: 1 }, None);
    let get = |sum| (Operation::GetSum, Some(Answer::Sum(sum)));

    assert!(check_sequence(&[unknown, get(0), get(0)]));
    assert!(check_sequence(&[unknown, get(0), get(1)]));
    assert!(!check_sequence(&[get(1), unknown]), "an effect before the call");
    assert!(!check_sequence(&[unknown, get(1), get(0)]), "an effect that is undone");
    assert!(!check_sequence(&[unknown, get(1), get(2)]), "two effects");
}
