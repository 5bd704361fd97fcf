//! Periods of cluster time, for keys that expire, leases and delays.
//!
//! A period begins with the next tick, because the last one may have been long ago.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::bulk::{take_if, take_range};

/// Number of periods that one tick ends, in addition to one for each that it begins. So many equal
/// periods block no node, and no rate of commands leaves the ticks behind. Part of the format.
const MAX_ENDED: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    pub length_ms: u64,
    /// `None` until it begins.
    pub end_ms: Option<u64>,
}

impl Timer {
    pub fn new(length_ms: u64) -> Timer {
        Timer { length_ms, end_ms: None }
    }

    pub fn time_left_ms(self, now_ms: u64) -> u64 {
        self.end_ms.unwrap_or(u64::MAX).saturating_sub(now_ms).min(self.length_ms)
    }

    /// The cluster time is rounded down, so a period gets one more millisecond.
    pub fn end_of(start_ms: u64, length_ms: u64) -> u64 {
        (start_ms + 1).saturating_add(length_ms)
    }
}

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
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    pub fn get(&self, key: &K) -> Option<Timer> {
        self.by_key.get(key).copied()
    }

    pub fn starting_at(&self, first: K) -> impl Iterator<Item = (&K, &Timer)> {
        self.by_key.range(first..)
    }

    /// Replaces or removes the timer of a key.
    pub fn set(&mut self, key: &K, timer: Option<Timer>) {
        if let Some(old) = self.by_key.remove(key) {
            self.by_end.remove(&(old.end_ms, key.clone()));
        }
        if let Some(timer) = timer {
            self.by_key.insert(key.clone(), timer);
            self.by_end.insert((timer.end_ms, key.clone()));
        }
    }

    /// Removes the timers from one key up to another one. Returns their memory, which is slow to free.
    pub fn take_range(&mut self, from: &K, end: &K) -> impl Sized + use<K> {
        let by_key = take_range(&mut self.by_key, from, end);
        let is_taken = |(_, key): &(_, K)| (from..end).contains(&key);
        ((!by_key.is_empty()).then(|| take_if(&mut self.by_end, is_taken)), by_key)
    }

    /// Returns the cluster time at which a tick begins or ends a period.
    pub fn next_tick_ms(&self) -> Option<u64> {
        self.by_end.first().map(|(end_ms, _)| end_ms.unwrap_or(0))
    }

    /// Begins the new periods. Removes and returns those that have ended. With `is_limited`, the rest of
    /// a large number waits for the next ticks.
    pub fn tick(&mut self, now_ms: u64, is_limited: bool) -> Vec<K> {
        let (mut ended, mut limit) = (Vec::new(), MAX_ENDED);
        while let Some((end, key)) = self.by_end.first().filter(|it| it.0 <= Some(now_ms)).cloned()
            && (ended.len() < limit || !is_limited)
        {
            limit += usize::from(end.is_none());
            let begin =
                |it: Timer| Timer { end_ms: Some(Timer::end_of(now_ms, it.length_ms)), ..it };
            self.set(&key, self.get(&key).filter(|_| end.is_none()).map(begin));
            ended.extend(end.map(|_| key));
        }
        ended
    }
}
