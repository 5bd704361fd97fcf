//! The public type `Counter`.

use std::fmt;

use super::connection::Connection;
use super::format::{Action, Query};
use super::operation::Operation;

/// A linearizable number, which starts at 0.
#[derive(Clone)]
pub struct Counter {
    connection: Connection,
    name: String,
}

impl Counter {
    pub(super) fn new(connection: Connection, name: String) -> Counter {
        Counter { connection, name }
    }

    /// Adds an amount, and returns the sum. An overflow is an error, and changes nothing.
    pub fn add(&self, amount: i64) -> Operation<i64> {
        let Counter { connection, name: counter } = self.clone();
        Operation::start_write(self.connection.as_remote(), async move {
            connection.command(Action::Add { counter, amount }).await
        })
    }

    /// Returns the value.
    pub fn get(&self) -> Operation<i64> {
        let Counter { connection, name } = self.clone();
        Operation::start(async move { connection.ask(Query::Counter { name }).await })
    }
}

impl fmt::Debug for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Counter").field(&self.name).finish()
    }
}
