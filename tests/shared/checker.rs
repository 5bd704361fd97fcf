//! The sequential behavior of a few keys and counters, for the linearizability checker of stateright.
//! They are one object, so that the checker sees a transaction with only some of its effects.

use std::collections::BTreeMap;

use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

use crate::operations::{Answer, COUNTERS, KEYS, Operation, Step};

/// A call and its answer. All times of a history differ.
#[derive(Clone, Debug)]
pub struct Call {
    pub operation: Operation,
    pub called_at: u64,
    /// Without an answer, the call takes effect at any later time, or never.
    pub answered: Option<(u64, Answer)>,
}

/// A write whose version an answer has revealed.
pub struct Write {
    pub key: usize,
    pub value: u64,
    pub version: u64,
}

impl Call {
    pub fn revealed_writes(&self) -> Vec<Write> {
        let Some((_, answer)) = &self.answered else { return Vec::new() };
        match (&self.operation, answer) {
            (&Operation::Get { key }, &Answer::Item(Some((version, value))))
            | (
                &(Operation::Put { key, value } | Operation::CompareAndSet { key, value, .. }),
                &Answer::Written(Some(version)),
            ) => vec![Write { key, value, version }],
            (Operation::Transaction { steps, .. }, Answer::Committed { versions, .. }) => {
                let puts = steps.iter().filter_map(|step| match *step {
                    Step::Put { key, value } => Some((key, value)),
                    _ => None,
                });
                let write = |((key, value), &version)| Write { key, value, version };
                puts.zip(versions).map(write).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// The version of a write that no answer reveals. No client can expect it.
const UNSEEN: u64 = 0;

#[derive(Clone)]
struct Model<'a> {
    /// The version that the cluster has chosen for each value.
    versions: &'a BTreeMap<u64, u64>,
    items: [Option<(u64, u64)>; KEYS],
    sums: [i64; COUNTERS],
    last_version: u64,
    has_version_decreased: bool,
}

impl Model<'_> {
    fn version(&self, key: usize) -> Option<u64> {
        self.items[key].map(|(version, _)| version)
    }

    fn put(&mut self, key: usize, value: u64) -> u64 {
        let version = self.versions.get(&value).copied().unwrap_or(UNSEEN);
        self.has_version_decreased |= version != UNSEEN && version <= self.last_version;
        self.last_version = self.last_version.max(version);
        self.items[key] = Some((version, value));
        version
    }

    fn add(&mut self, counter: usize, amount: i64) -> i64 {
        self.sums[counter] += amount;
        self.sums[counter]
    }

    fn transact(&mut self, conditions: &[(usize, Option<u64>)], steps: &[Step]) -> Answer {
        if let Some(&(key, _)) = conditions.iter().find(|&&(key, it)| it != self.version(key)) {
            return Answer::Conflict { key };
        }
        let (mut versions, mut sums) = (Vec::new(), Vec::new());
        for &step in steps {
            match step {
                Step::Put { key, value } => versions.push(self.put(key, value)),
                Step::Remove { key } => self.items[key] = None,
                Step::Add { counter, amount } => sums.push(self.add(counter, amount)),
            }
        }
        Answer::Committed { versions, sums }
    }
}

impl<'a> SequentialSpec for Model<'a> {
    // The search copies the remaining history at each step.
    type Op = &'a Operation;
    type Ret = Answer;

    fn invoke(&mut self, operation: &&Operation) -> Answer {
        match **operation {
            Operation::Get { key } => Answer::Item(self.items[key]),
            Operation::CompareAndSet { key, expected, .. } if expected != self.version(key) => {
                Answer::Written(None)
            }
            Operation::Put { key, value } | Operation::CompareAndSet { key, value, .. } => {
                Answer::Written(Some(self.put(key, value)))
            }
            Operation::Remove { key } => Answer::Removed(self.items[key].take().is_some()),
            Operation::Add { counter, amount } => Answer::Sum(self.add(counter, amount)),
            Operation::GetSum { counter } => Answer::Sum(self.sums[counter]),
            Operation::Transaction { ref conditions, ref steps } => {
                self.transact(conditions, steps)
            }
        }
    }

    fn is_valid_step(&mut self, operation: &&'a Operation, answer: &Answer) -> bool {
        self.invoke(operation) == *answer && !self.has_version_decreased
    }
}

/// Checks the history of one object. The time is exponential in the number of concurrent calls.
pub fn is_linearizable(calls: &[Call]) -> bool {
    let writes = calls.iter().flat_map(Call::revealed_writes);
    let versions = &writes.map(|write| (write.value, write.version)).collect();
    let mut events = BTreeMap::new();
    for call in calls {
        events.insert(call.called_at, (call, None));
        events.extend(call.answered.clone().map(|(at, answer)| (at, (call, Some(answer)))));
    }
    let (items, sums, last_version, has_version_decreased) = Default::default();
    let model = Model { versions, items, sums, last_version, has_version_decreased };
    let mut tester = LinearizabilityTester::new(model);
    for (call, answer) in events.into_values() {
        // Each call is a thread of its own. The search tries them in this order, which is usually right.
        let thread = (call.answered.as_ref().map_or(u64::MAX, |(at, _)| *at), call.called_at);
        match answer {
            None => tester.on_invoke(thread, &call.operation),
            Some(answer) => tester.on_return(thread, answer),
        }
        .expect("each answer follows its call");
    }
    tester.is_consistent()
}

/// Checks calls that do not overlap, except for those without an answer.
fn check_sequence(calls: &[(Operation, Option<Answer>)]) -> bool {
    let calls = (0..).step_by(2).zip(calls).map(|(called_at, (operation, answer))| Call {
        operation: operation.clone(),
        called_at,
        answered: answer.clone().map(|answer| (called_at + 1, answer)),
    });
    is_linearizable(&Vec::from_iter(calls))
}

#[test]
fn the_checker_rejects_wrong_histories() {
    let put =
        |value, version| (Operation::Put { key: 0, value }, Some(Answer::Written(Some(version))));
    let get = |item| (Operation::Get { key: 0 }, Some(Answer::Item(item)));
    let swap = |value, version| {
        (
            Operation::CompareAndSet { key: 0, expected: Some(5), value },
            Some(Answer::Written(version)),
        )
    };
    let add = |amount, sum| (Operation::Add { counter: 0, amount }, Some(Answer::Sum(sum)));
    let remove = || (Operation::Remove { key: 0 }, Some(Answer::Removed(true)));

    assert!(check_sequence(&[put(1, 5), swap(2, Some(6)), swap(3, None), remove(), get(None)]));
    assert!(!check_sequence(&[put(1, 5), put(2, 6), get(Some((5, 1)))]), "a stale read");
    assert!(!check_sequence(&[put(1, 5), get(Some((6, 1)))]), "a value with two versions");
    assert!(!check_sequence(&[put(1, 5), remove(), put(2, 4)]), "a lower version");
    assert!(!check_sequence(&[put(1, 5), swap(2, Some(6)), swap(3, Some(7))]), "two winners");
    assert!(!check_sequence(&[put(1, 5), swap(2, None)]), "no winner");
    assert!(!check_sequence(&[put(1, 5), remove(), remove()]), "two removals");
    assert!(check_sequence(&[add(1, 1), add(2, 3)]));
    assert!(!check_sequence(&[add(1, 1), add(2, 2)]), "a lost addition");
}

#[test]
fn a_call_without_an_answer_takes_effect_later_or_never() {
    let unknown = || (Operation::Add { counter: 0, amount: 1 }, None);
    let get = |sum| (Operation::GetSum { counter: 0 }, Some(Answer::Sum(sum)));

    assert!(check_sequence(&[unknown(), get(0), get(0)]));
    assert!(check_sequence(&[unknown(), get(0), get(1)]));
    assert!(!check_sequence(&[get(1), unknown()]), "an effect before the call");
    assert!(!check_sequence(&[unknown(), get(1), get(0)]), "an effect that is undone");
    assert!(!check_sequence(&[unknown(), get(1), get(2)]), "two effects");
}

#[test]
fn a_transaction_has_all_of_its_effects_or_none() {
    let transaction = |expected, answer| {
        let steps = vec![Step::Put { key: 1, value: 1 }, Step::Add { counter: 0, amount: 1 }];
        (Operation::Transaction { conditions: vec![(0, expected)], steps }, answer)
    };
    let get = |item| (Operation::Get { key: 1 }, Some(Answer::Item(item)));
    let sum = |sum| (Operation::GetSum { counter: 0 }, Some(Answer::Sum(sum)));
    let committed = || Some(Answer::Committed { versions: vec![5], sums: vec![1] });
    let conflict = || Some(Answer::Conflict { key: 0 });

    assert!(check_sequence(&[transaction(None, committed()), get(Some((5, 1))), sum(1)]));
    assert!(check_sequence(&[transaction(None, None), get(None), sum(1), get(Some((5, 1)))]));
    assert!(!check_sequence(&[transaction(None, None), sum(1), get(None)]), "a partial effect");
    assert!(check_sequence(&[transaction(Some(3), conflict()), sum(0)]));
    assert!(
        !check_sequence(&[transaction(Some(3), conflict()), sum(1)]),
        "a conflict with effects"
    );
    assert!(!check_sequence(&[transaction(Some(3), committed())]), "an ignored condition");
}
