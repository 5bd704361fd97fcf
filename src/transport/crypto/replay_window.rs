//! Records which counters of a sender have been accepted.

/// Number of counters that the window covers. A sender uses one counter for all receivers. A
/// datagram that is overtaken by more than this counts as lost.
pub const WINDOW: u64 = 4_096;
const WORDS: usize = (WINDOW / 64) as usize;

/// Remembers which of the newest `WINDOW` counters were accepted. Older counters are rejected.
#[derive(Clone, Debug)]
pub struct ReplayWindow {
    /// The newest accepted counter plus one, or 0 if there is none.
    next: u64,
    /// Bitmap of the accepted counters. The position of a counter is its value modulo `WINDOW`.
    accepted: [u64; WORDS],
}

impl ReplayWindow {
    /// Creates a window without accepted counters.
    pub fn new() -> ReplayWindow {
        ReplayWindow { next: 0, accepted: [0; WORDS] }
    }

    /// Returns whether this counter can be accepted. Counters that are older than the window are
    /// rejected.
    pub fn is_new(&self, counter: u64) -> bool {
        if counter >= self.next {
            // `next` cannot exceed `u64::MAX`, so this counter is never accepted.
            return counter < u64::MAX;
        }
        let (word, bit) = word_and_bit(counter);
        self.next - counter <= WINDOW && self.accepted[word] & bit == 0
    }

    /// Accepts this counter. Returns `false` if it was accepted before or is too old.
    pub fn take(&mut self, counter: u64) -> bool {
        if !self.is_new(counter) {
            return false;
        }
        // Clear the bits of the counters that leave the window, one word at a time.
        let mut passed = self.next.max(counter.saturating_sub(WINDOW - 1));
        while passed <= counter {
            let last = (passed | 63).min(counter);
            let bits = u64::MAX >> (63 - (last - passed)) << (passed % 64);
            self.accepted[word_and_bit(passed).0] &= !bits;
            passed = last + 1;
        }
        self.next = self.next.max(counter + 1);
        let (word, bit) = word_and_bit(counter);
        self.accepted[word] |= bit;
        true
    }
}

fn word_and_bit(counter: u64) -> (usize, u64) {
    let at = counter % WINDOW;
    ((at / 64) as usize, 1 << (at % 64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_counter_is_accepted_once_in_any_order() {
        let mut window = ReplayWindow::new();
        for counter in [5, 3, 0, 4_000, 2, 1, 4] {
            assert!(window.take(counter), "{counter}");
            assert!(!window.take(counter), "{counter} again");
        }
    }

    #[test]
    fn counters_older_than_the_window_are_rejected() {
        let mut window = ReplayWindow::new();
        assert!(window.take(WINDOW));
        assert!(!window.is_new(0));
        assert!(window.take(1));
        assert!(window.take(10 * WINDOW));
        assert!(!window.is_new(9 * WINDOW));
        assert!(window.take(9 * WINDOW + 1));
        assert!(!window.is_new(2), "no accepted counter has the same bit");
        assert!(window.take(10 * WINDOW + 1), "an old counter has the same bit");
    }

    #[test]
    fn the_maximum_counter_is_never_accepted() {
        let mut window = ReplayWindow::new();
        assert!(!window.is_new(u64::MAX) && !window.take(u64::MAX));
        assert!(window.take(u64::MAX - 1) && !window.take(u64::MAX - 1));
    }

    proptest! {
        /// Compares the window with a set of all accepted counters.
        #[test]
        fn the_window_agrees_with_a_set(
            start in prop_oneof![Just(0), any::<u64>()],
            steps in proptest::collection::vec(
                prop_oneof![4 => 0..10u64, 2 => 0..2 * WINDOW, 1 => 0..100 * WINDOW],
                1..300,
            ),
            back in proptest::collection::vec(0..WINDOW + 10, 300),
        ) {
            let (mut window, mut seen) = (ReplayWindow::new(), BTreeSet::new());
            let mut newest = start;
            for (step, back) in steps.into_iter().zip(back) {
                newest = newest.saturating_add(step).min(u64::MAX - 1);
                for counter in [newest, newest.saturating_sub(back)] {
                    let last = seen.last().copied();
                    let old = last.is_some_and(|last: u64| last >= counter && last - counter >= WINDOW);
                    let is_new = !old && !seen.contains(&counter);
                    prop_assert_eq!(window.is_new(counter), is_new);
                    prop_assert_eq!(window.take(counter), is_new);
                    if is_new {
                        seen.insert(counter);
                    }
                }
            }
        }
    }
}
