//! The operations on a few keys and counters, and their outcomes.

use serde::{Deserialize, Serialize};

pub const KEYS: usize = 3;
pub const COUNTERS: usize = 2;

/// An operation on the keys and the counters with these numbers. No value is written twice.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Operation {
    Get { key: usize },
    Put { key: usize, value: u64 },
    CompareAndSet { key: usize, expected: Option<u64>, value: u64 },
    Remove { key: usize },
    Add { counter: usize, amount: i64 },
    GetSum { counter: usize },
    // A condition is a key and its expected version.
    Transaction { conditions: Vec<(usize, Option<u64>)>, steps: Vec<Step> },
}

/// An effect of a transaction.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Step {
    Put { key: usize, value: u64 },
    Remove { key: usize },
    Add { counter: usize, amount: i64 },
}

impl Operation {
    pub fn is_read(&self) -> bool {
        matches!(self, Operation::Get { .. } | Operation::GetSum { .. })
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// The version and the value.
    Item(Option<(u64, u64)>),
    /// The new version.
    Written(Option<u64>),
    Removed(bool),
    Sum(i64),
    Committed {
        versions: Vec<u64>,
        sums: Vec<i64>,
    },
    Conflict {
        key: usize,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Outcome<T = Answer> {
    Answered(T),
    Unknown,
    /// The call will never take effect.
    Refused,
}

/// The number of a group of keys and counters.
pub type Object = usize;

/// The keys of an object are in two maps.
pub fn map_and_key(object: Object, key: usize) -> (String, String) {
    (format!("m{}", key % 2), format!("{object}/{key}"))
}

pub fn counter_name(object: Object, counter: usize) -> String {
    format!("{object}/{counter}")
}
