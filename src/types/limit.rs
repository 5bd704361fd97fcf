//! Limits of queues and buffers that tests can lower.
//!
//! A simulated cluster has little data, so it never fills a queue of thousands of elements. The
//! code for a full queue would then never run during a fault. Some simulations therefore lower a
//! random half of these limits, or all of them (`tests::sim::limits`). FoundationDB tests in a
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

    /// Returns the value of the limit.
    #[inline(always)]
    pub fn get(&self) -> T {
        #[cfg(test)]
        if let Some(value) =
            super::testing::lowering::select(self.usual.try_into().unwrap_or(0), &self.lowered)
        {
            return T::try_from(value).unwrap_or(self.usual);
        }
        self.usual
    }
}
