//! Limits of queues and buffers that tests can lower.
//!
//! A simulated cluster has little data, so it never fills a queue of thousands of elements. The
//! code for a full queue would then never run during a fault. Some simulations therefore lower a
//! random half of these limits, or all of them (`sim/tests/limits.rs`). FoundationDB tests in a
//! similar way. Outside of the unit tests, a limit is a constant.

use std::ops::RangeInclusive;

/// A limit that has a lower value in some simulations.
pub struct Limit<T> {
    usual: T,
    #[cfg(test)]
    lowered: RangeInclusive<u64>,
}

impl<T: Copy + TryFrom<u64> + TryInto<u64>> Limit<T> {
    /// Creates a limit with the value `usual`. Simulations select a value from `lowered`. The node
    /// must work with each of these values, whether other limits are lowered or not. It may then be
    /// slower. Comments that compare two limits refer to their usual values.
    #[cfg_attr(not(test), expect(unused_variables))]
    pub const fn new(usual: T, lowered: RangeInclusive<u64>) -> Limit<T> {
        Limit {
            usual,
            #[cfg(test)]
            lowered,
        }
    }

    /// Returns the value that is not lowered, for the definition of other constants.
    pub const fn usual(&self) -> T {
        self.usual
    }

    /// Returns the value of the limit.
    #[inline(always)]
    pub fn get(&self) -> T {
        #[cfg(test)]
        if let Some(value) = lowering::select(self.usual.try_into().unwrap_or(0), &self.lowered) {
            return T::try_from(value).unwrap_or(self.usual);
        }
        self.usual
    }
}

#[cfg(test)]
pub mod lowering {
    use std::cell::Cell;
    use std::ops::RangeInclusive;

    use crate::types::rng::Rng;

    thread_local! {
        static SEED: Cell<Option<u64>> = const { Cell::new(None) };
        static LOWERS_ALL: Cell<bool> = const { Cell::new(false) };
    }

    /// Lowers about half of all limits on this thread while `run` executes. The seed selects the
    /// limits and their values.
    pub fn with_lowered_limits<R>(seed: u64, run: impl FnOnce() -> R) -> R {
        SEED.set(Some(seed));
        let result = run();
        SEED.set(None);
        result
    }

    /// Like `with_lowered_limits`, but lowers all limits.
    pub fn with_all_limits_lowered<R>(seed: u64, run: impl FnOnce() -> R) -> R {
        LOWERS_ALL.set(true);
        let result = with_lowered_limits(seed, run);
        LOWERS_ALL.set(false);
        result
    }

    /// Returns a value in `range` if the limit with these arguments is lowered. The result is the
    /// same during the whole run.
    pub(super) fn select(usual: u64, range: &RangeInclusive<u64>) -> Option<u64> {
        let (low, high) = (*range.start(), *range.end());
        let mut rng = Rng::new(Rng::new(SEED.get()?).next() ^ (usual << 32) ^ (low << 24) ^ high);
        (rng.next().is_multiple_of(2) || LOWERS_ALL.get()).then(|| rng.between(low, high))
    }
}
