//! A mutex for data that the thread of a node shares with busy threads of the program.
//!
//! The mutex of parking_lot yields the processor before it sleeps, and sometimes passes itself to a
//! thread that does not run. On a busy host, each of these steps takes a round of the scheduler, and a
//! few of them exceed the failure timeout. The mutex of std does neither.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Like that of parking_lot, it is not poisoned by a panic.
#[derive(Debug, Default)]
pub(crate) struct PlainMutex<T>(Mutex<T>);

impl<T> PlainMutex<T> {
    pub(crate) fn new(value: T) -> PlainMutex<T> {
        PlainMutex(Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
