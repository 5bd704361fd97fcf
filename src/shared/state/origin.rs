//! The cluster in which the state lives, and the wait for the owners of the cluster before it.
//!
//! A backup lacks the later owners of its locks, and the locks that were first used later. So after a
//! restore, all locks have one delay. It is the longest lease or lock delay that the state knows.

use serde::{Deserialize, Serialize};

use crate::Topic;

use super::journal::Journal;
use super::timers::Timer;

/// The shortest delay after a restore in milliseconds: the default lease of a remote client.
const MIN_DELAY_MS: u64 = 5_000;

#[derive(Clone, Default, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// `Entry::cluster_created_us` of the last command.
    created_us: u64,
    /// The longest time for which the owner of a lock could miss its loss, in milliseconds.
    longest_ms: u64,
    delay: Option<RestoreDelay>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RestoreDelay {
    /// The number with which an operator ends it.
    token: u64,
    /// The cluster time of its first tick.
    start_ms: Option<u64>,
}

pub(super) fn topic() -> Topic {
    Topic::new("restore")
}

impl Origin {
    /// Records the cluster of a command. Returns whether the previous command had another one.
    pub(super) fn enter(&mut self, created_us: u64) -> bool {
        created_us != 0 && std::mem::replace(&mut self.created_us, created_us) != created_us
    }

    /// Records a lease or a lock delay. It also extends a running delay, because the former owner has
    /// probably run the same program.
    pub(super) fn on_limit(&mut self, limit_ms: u64) {
        self.longest_ms = self.longest_ms.max(limit_ms);
    }

    pub(super) fn start_delay(&mut self, journal: &mut Journal) {
        self.delay = Some(RestoreDelay { token: journal.next_number(), start_ms: None });
    }

    /// Returns the length of the delay in milliseconds, and its token.
    pub(super) fn delay(&self) -> Option<(u64, u64)> {
        self.delay.map(|it| (self.longest_ms.max(MIN_DELAY_MS), it.token))
    }

    /// Ends the delay with this token. Returns whether there was one.
    pub(super) fn cancel(&mut self, token: u64, journal: &mut Journal) -> bool {
        let exists = self.delay.take_if(|it| it.token == token).is_some();
        journal.changes.extend(exists.then(topic));
        exists
    }

    pub(super) fn next_tick_ms(&self) -> Option<u64> {
        let (length_ms, _) = self.delay()?;
        Some(self.delay?.start_ms.map_or(0, |start_ms| Timer::end_of(start_ms, length_ms)))
    }

    pub(super) fn tick(&mut self, now_ms: u64, journal: &mut Journal) {
        let Some(delay) = &mut self.delay else { return };
        delay.start_ms.get_or_insert(now_ms);
        let token = delay.token;
        if self.next_tick_ms() <= Some(now_ms) {
            self.cancel(token, journal);
        }
    }
}
