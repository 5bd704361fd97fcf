//! The public type `Counter`.

use std::convert::identity;
use std::fmt;

use super::format::{Action, Effect, Query, Text};
use super::operation::Operation;
use super::requester::Requester;
use super::writes;

/// A linearizable number, which starts at 0.
#[derive(Clone)]
pub struct Counter {
    requester: Requester,
    pub(super) name: Text,
}

impl Counter {
    pub(super) fn new(requester: Requester, name: Text) -> Counter {
        Counter { requester, name }
    }

    /// Adds an amount, and returns the sum. An overflow is an error, and changes nothing.
    pub fn add(&self, amount: i64) -> Operation<i64> {
        self.requester.write(
            &writes::ADD,
            Ok(Action::Add { counter: self.name.clone(), amount }),
            identity,
        )
    }

    /// Sets the value.
    pub fn set(&self, value: i64) -> Operation<()> {
        self.requester.commit_effect(
            &writes::SET,
            Ok(Effect::Set { counter: self.name.clone(), value }),
            drop,
        )
    }

    /// Returns the value.
    pub fn get(&self) -> Operation<i64> {
        let Counter { requester, name } = self.clone();
        Operation::start(async move { requester.ask(Query::Counter { name }).await })
    }
}

impl fmt::Debug for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Counter").field(&self.name).finish()
    }
}
