//! Random numbers that depend only on the seed.

use std::time::Duration;

use crate::types::rng::Rng;

/// A random number generator that produces the same numbers from the same seed on every machine.
///
/// Use it for all random decisions of your commands and queries, so that the seed determines the
/// whole run.
///
/// ```
/// use kontiki::sim::SimRng;
///
/// let (mut one, mut other) = (SimRng::new(7), SimRng::new(7));
/// assert_eq!(one.between(1, 6), other.between(1, 6));
/// assert_eq!(one.permille(500), other.permille(500));
/// assert!(["heads", "tails"].contains(one.pick(&["heads", "tails"])));
/// ```
#[derive(Clone, Debug)]
pub struct SimRng(Rng);

impl SimRng {
    /// Creates the generator for this seed.
    pub fn new(seed: u64) -> SimRng {
        SimRng(Rng::new(seed))
    }

    /// Returns a number from `low` to `high`, both included. Panics if `low` is greater than
    /// `high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.between(low, high)
    }

    /// Returns true with a probability of `permille` / 1000.
    pub fn permille(&mut self, permille: u32) -> bool {
        // If the result is certain, no random number is used. A disabled fault then does not affect
        // the other random decisions.
        match permille {
            0 => false,
            1000.. => true,
            _ => self.0.between(0, 999) < u64::from(permille),
        }
    }

    /// Returns a random element.
    ///
    /// # Panics
    ///
    /// If `choices` is empty.
    pub fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        assert!(!choices.is_empty(), "there are no elements to pick from");
        &choices[self.0.between(0, choices.len() as u64 - 1) as usize]
    }

    /// Returns a random element with a probability proportional to its weight, or `None` if all
    /// weights are 0.
    pub(super) fn pick_weighted<T: Copy>(&mut self, choices: &[(T, u32)]) -> Option<T> {
        let sum: u64 = choices.iter().map(|(_, weight)| u64::from(*weight)).sum();
        let mut left = self.0.between(1, sum.max(1));
        let is_reached = |(_, weight): &&(T, u32)| {
            left = left.saturating_sub(u64::from(*weight));
            left == 0
        };
        if sum == 0 { None } else { choices.iter().find(is_reached).map(|(choice, _)| *choice) }
    }

    /// Returns a random duration from 0 to `max`, in microseconds.
    pub(super) fn micros(&mut self, max: Duration) -> u64 {
        self.0.between(0, micros(max))
    }

    /// Creates an independent generator for one component. Its random decisions do not affect other
    /// components.
    pub(super) fn branch(&mut self) -> SimRng {
        SimRng(Rng::new(self.0.next()))
    }

    /// Returns a random number that is not 0.
    pub(crate) fn nonzero(&mut self) -> u64 {
        self.0.next_nonzero()
    }

    /// Returns any random number.
    pub(crate) fn number(&mut self) -> u64 {
        self.0.next()
    }
}

/// Converts a duration to microseconds. Panics if it is longer than a year, so that sums of times
/// cannot overflow.
pub(super) fn micros(duration: Duration) -> u64 {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3_600);
    assert!(duration <= YEAR, "a duration in a simulation is at most a year; got {duration:?}");
    duration.as_micros() as u64
}
