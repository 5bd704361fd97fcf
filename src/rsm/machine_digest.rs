//! The digest of a state machine, for the comparison of the states.
//!
//! The clients of a node wait while it hashes its state, and all nodes do this at the same entry. So a
//! comparison that nobody has requested gets only `MAX_PAUSE`. The hashes of the library give up then. The
//! `digest` of a program cannot be interrupted, so a node stops calling it if it is slow.

use std::fmt;
use std::time::Duration;

use crate::api::error::BoxError;
use crate::api::state_machine::{StateMachine, StateView};
use crate::api::view_hash::hash_view;
use crate::types::time_limit::{ReadClock, TimeLimit};

/// Time for the digest of a comparison that nobody has requested.
const MAX_PAUSE: Duration = Duration::from_millis(50);
/// After slow digests have taken this long in a row, only a request starts another one. A single delay
/// may come from the load of the host.
const MAX_SLOW_TIME: Duration = Duration::from_millis(200);

/// A digest, or the means to compute it while further entries are applied.
pub(crate) enum MachineDigest {
    /// A hash of the values.
    Ready(u64),
    /// The bytes of a snapshot. They can differ between equal states.
    OfView(StateView),
}

/// Why a node has not hashed its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NoDigest {
    /// It has no state machine, or one that is ahead of the log.
    NoState,
    /// The state machine has its own format, and no `digest`.
    NotImplemented,
    TooSlow,
    Failed(String),
}

impl NoDigest {
    /// Returns the cause and the remedy for the status, unless this is no problem.
    pub(crate) fn explain(&self) -> Option<String> {
        match self {
            NoDigest::NoState => None,
            NoDigest::NotImplemented => Some(
                "it has its own snapshot format and no `digest`, so it is compared only on request. \
                 Implement `digest`"
                    .to_string(),
            ),
            NoDigest::TooSlow => Some(format!(
                "its hash takes more than {} ms, so it is compared only on request. Run `kontiki \
                 compare`, or implement a `digest` that each command updates",
                MAX_PAUSE.as_millis()
            )),
            NoDigest::Failed(reason) => Some(format!("it cannot be hashed: {reason}")),
        }
    }
}

/// Limits the time for which comparisons pause a node.
#[derive(Debug)]
pub(super) struct DigestTimer {
    clock: ReadClock,
    /// The time of all slow digests since the last fast one.
    slow_time: Duration,
}

impl DigestTimer {
    pub(super) fn new(clock: ReadClock) -> DigestTimer {
        DigestTimer { clock, slow_time: Duration::ZERO }
    }

    /// Calls `hash`, unless this is known to take too long.
    pub(super) fn run(
        &mut self,
        is_requested: bool,
        hash: impl FnOnce(TimeLimit) -> Result<Option<u64>, BoxError>,
    ) -> Result<u64, NoDigest> {
        if !is_requested && self.slow_time >= MAX_SLOW_TIME {
            return Err(NoDigest::TooSlow);
        }
        let started_at = (self.clock)();
        let automatic_limit = TimeLimit::after(MAX_PAUSE, self.clock);
        let limit = if is_requested { TimeLimit::NONE } else { automatic_limit };
        let result = hash(limit);
        match automatic_limit.is_over() {
            true => self.slow_time += (self.clock)() - started_at,
            false => self.slow_time = Duration::ZERO,
        }
        match result {
            Ok(digest) => digest.ok_or(NoDigest::NotImplemented),
            Err(_) if limit.is_over() => Err(NoDigest::TooSlow),
            Err(error) => Err(NoDigest::Failed(format!("{error:#}"))),
        }
    }
}

impl MachineDigest {
    pub(crate) fn is_exact(&self) -> bool {
        matches!(self, MachineDigest::Ready(_))
    }

    /// Returns the digest. Fails if the view fails, or if `should_stop` returns `true` before a
    /// write.
    pub(crate) fn finish(self, should_stop: impl Fn() -> bool) -> Result<u64, NoDigest> {
        match self {
            MachineDigest::Ready(digest) => Ok(digest),
            MachineDigest::OfView(view) => {
                hash_view(view, should_stop).map_err(|error| NoDigest::Failed(error.to_string()))
            }
        }
    }
}

/// Returns the digest that the voters compare before the bootstrap, or `None` if it fails.
pub(crate) fn initial_digest(machine: &dyn StateMachine) -> Option<u64> {
    let of_view = || hash_view(machine.state_view().ok()?, || false).ok();
    // No cluster can start with entries of another log, so it is not worth hashing such a state.
    Some(machine.applied()).filter(|it| *it > 0).or_else(|| machine.digest()).or_else(of_view)
}

impl fmt::Debug for MachineDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a digest")
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local!(static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) });

    /// Runs a digest that takes this time, and ignores its limit.
    fn run(timer: &mut DigestTimer, is_requested: bool, ms: u64) -> Result<u64, NoDigest> {
        timer.run(is_requested, |_| {
            NOW.set(NOW.get() + Duration::from_millis(ms));
            Ok(Some(7))
        })
    }

    #[test]
    fn a_slow_digest_runs_only_on_request_until_it_is_fast_again() {
        let timer = &mut DigestTimer::new(|| NOW.get());
        assert_eq!([100, 1, 100, 100].map(|ms| run(timer, false, ms)), [const { Ok(7) }; 4]);
        assert_eq!(run(timer, false, 1), Err(NoDigest::TooSlow));
        assert_eq!(run(timer, true, 100), Ok(7));
        assert_eq!(run(timer, false, 1), Err(NoDigest::TooSlow));
        assert_eq!(run(timer, true, 1), Ok(7));
        assert_eq!(run(timer, false, 1), Ok(7));
    }
}
