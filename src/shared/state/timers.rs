//! Periods of cluster time, for keys that expire and for leases.
//!
//! A period begins with the next tick, because the last one may have been long ago.

use std::collections::{BTreeMap, BTreeSet};

/// The length of a period, and its end unless it has not begun, in milliseconds.
pub(super) type Timer = (u64, Option<u64>);

#[derive(Clone)]
pub(super) struct Timers<K> {
    by_key: BTreeMap<K, Timer>,
    /// The periods that have not begun come first.
    by_end: BTreeSet<(Option<u64>, K)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Timers<K> {
        Timers { by_key: BTreeMap::new(), by_end: BTreeSet::new() }
    }
}

impl<K: Ord + Clone> Timers<K> {
    pub fn get(&self, key: &K) -> Option<Timer> {
        self.by_key.get(key).copied()
    }

    /// Replaces or removes the timer of a key.
    pub fn set(&mut self, key: &K, timer: Option<Timer>) {
        if let Some((_, end)) = self.by_key.remove(key) {
            self.by_end.remove(&(end, key.clone()));
        }
        if let Some(timer) = timer {
            self.by_key.insert(key.clone(), timer);
            self.by_end.insert((timer.1, key.clone()));
        }
    }

    /// Begins the new periods. Removes and returns those that have ended.
    pub fn tick(&mut self, now_ms: u64) -> Vec<K> {
        let mut ended = Vec::new();
        while let Some((end, key)) = self.by_end.first().filter(|it| it.0 <= Some(now_ms)).cloned()
        {
            // `now_ms` is rounded down, so a period gets one more millisecond.
            let begin = |(ms, _): Timer| (ms, Some((now_ms + 1).saturating_add(ms)));
            self.set(&key, self.get(&key).filter(|_| end.is_none()).map(begin));
            ended.extend(end.map(|_| key));
        }
        ended
    }
}
