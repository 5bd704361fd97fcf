//! Lock delays. An owner that is marked down, or whose lock is broken, may still work. So the next
//! owner waits until the former one has noticed the loss.
//!
//! The state only records the delay, and the client of the next owner waits. A delay belongs to the
//! lock, not to the next owner, which may give up before it has passed.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::Topic;
use crate::shared::format::{ClaimId, MAX_CLAIMS, Text};

use super::journal::Journal;
use super::timers::{Timer, Timers};

/// The delay after a member has announced its stop, in milliseconds. A member of an earlier release does so
/// even while a guard exists.
const STOP_DELAY_MS: u64 = 100;

#[derive(Clone, Default, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDelays {
    pub members: BTreeMap<Text, u64>,
    pub locks: Vec<SavedDelay>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDelay {
    pub lock: Text,
    pub delay: Delay,
    pub timer: Option<Timer>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delay {
    pub length_ms: u64,
    /// The number with which an operator ends it: the token of a broken claim, or else a new one.
    pub token: u64,
    /// The member whose restart ends the delay.
    pub member: Option<Text>,
    /// The broken claim whose release ends the delay.
    pub claim: Option<ClaimId>,
}

#[derive(Clone, Default)]
pub(super) struct Delays {
    /// The delay that each member has stated for its session, in milliseconds.
    by_member: BTreeMap<Text, u64>,
    by_lock: BTreeMap<Text, Delay>,
    /// The lock of each `Delay::claim`.
    by_claim: BTreeMap<ClaimId, Text>,
    /// They end the delays, also without a next owner.
    timers: Timers<Text>,
}

pub(super) fn topic(lock: &str) -> Topic {
    Topic::new(("delay", lock))
}

impl Delays {
    /// Returns `None` unless the member has a session of format 2.
    pub fn of_member(&self, member: &str) -> Option<u64> {
        self.by_member.get(member).copied()
    }

    pub fn set_of_member(&mut self, member: Text, delay_ms: u64) {
        self.by_member.insert(member, delay_ms);
    }

    pub fn get(&self, lock: &str) -> Option<&Delay> {
        self.by_lock.get(lock)
    }

    pub fn next_name(&self, from: Bound<&str>) -> Option<&Text> {
        self.by_lock.range::<str, _>((from, Bound::Unbounded)).next().map(|(name, _)| name)
    }

    pub fn longest_ms(&self) -> u64 {
        self.by_lock.values().map(|delay| delay.length_ms).max().unwrap_or(0)
    }

    /// Ends the session of a member that owns these locks. Must precede their next grants.
    pub fn end_session(
        &mut self,
        member: &str,
        locks: Vec<Text>,
        has_stopped: bool,
        journal: &mut Journal,
    ) {
        let Some((member, stated_ms)) = self.by_member.remove_entry(member) else { return };
        let length_ms = if has_stopped { stated_ms.min(STOP_DELAY_MS) } else { stated_ms };
        for lock in locks {
            let (token, member) = (journal.next_number(), Some(member.clone()));
            self.start(lock, Delay { length_ms, token, member, claim: None }, journal);
        }
        self.limit(journal);
    }

    /// Delays a lock that is taken from this claim. Must precede the next grant.
    pub fn on_break(
        &mut self,
        lock: Text,
        (id, token): (ClaimId, u64),
        length_ms: u64,
        journal: &mut Journal,
    ) {
        self.start(lock, Delay { length_ms, token, member: None, claim: Some(id) }, journal);
        self.limit(journal);
    }

    fn start(&mut self, lock: Text, mut delay: Delay, journal: &mut Journal) {
        // The former owner may itself have been waiting for an earlier one.
        if let Some(earlier) = self.take(&lock) {
            let length_ms = delay.length_ms.max(earlier.length_ms);
            delay = Delay { length_ms, token: journal.next_number(), member: None, claim: None };
        }
        self.insert(lock, delay);
    }

    fn insert(&mut self, lock: Text, delay: Delay) {
        self.by_claim.extend(delay.claim.map(|id| (id, lock.clone())));
        self.by_lock.insert(lock, delay);
    }

    /// Keeps the newest delays. The oldest ones have most likely passed.
    fn limit(&mut self, journal: &mut Journal) {
        if let Some(excess @ 1..) = self.by_lock.len().checked_sub(MAX_CLAIMS) {
            let mut tokens = Vec::from_iter(self.by_lock.values().map(|delay| delay.token));
            let first_kept = *tokens.select_nth_unstable(excess).1;
            self.remove_if(|delay| delay.token < first_kept, journal);
        }
    }

    /// Ends the delays for a member that has restarted. After any other return, a later restart
    /// proves nothing, because a node with the same name may have replaced the former owner.
    pub fn on_member_up(&mut self, member: &str, has_restarted: bool, journal: &mut Journal) {
        let is_own = |delay: &Delay| delay.member.as_deref() == Some(member);
        if has_restarted {
            self.remove_if(is_own, journal);
        }
        self.by_lock.values_mut().filter(|it| is_own(it)).for_each(|it| it.member = None);
    }

    /// Ends the delay for a broken claim, because its owner has stopped its work.
    pub fn on_release(&mut self, id: ClaimId, journal: &mut Journal) {
        if let Some(lock) = self.by_claim.get(&id).cloned() {
            self.remove(&lock, journal);
        }
    }

    /// Ends the delay with this `Delay::token`. Returns whether there was one.
    pub fn cancel(&mut self, lock: &Text, token: u64, journal: &mut Journal) -> bool {
        let exists = self.get(lock).is_some_and(|delay| delay.token == token);
        exists.then(|| self.remove(lock, journal)).is_some()
    }

    pub fn next_tick_ms(&self) -> Option<u64> {
        if self.timers.len() < self.by_lock.len() { Some(0) } else { self.timers.next_tick_ms() }
    }

    /// A delay begins with its second tick. The former owner can confirm its lock until the end of
    /// its claim is committed, and the first tick can have an earlier time. The leader appends the
    /// second one only after it has applied the first.
    pub fn tick(&mut self, now_ms: u64, journal: &mut Journal) {
        self.timers.tick(now_ms, false).iter().for_each(|lock| self.remove(lock, journal));
        for (lock, delay) in &self.by_lock {
            if self.timers.get(lock).is_none() {
                self.timers.set(lock, Some(Timer::new(delay.length_ms)));
            }
        }
    }

    fn remove_if(&mut self, has_ended: impl Fn(&Delay) -> bool, journal: &mut Journal) {
        let ended = self.by_lock.iter().filter(|(_, delay)| has_ended(delay));
        for lock in Vec::from_iter(ended.map(|(lock, _)| lock.clone())) {
            self.remove(&lock, journal);
        }
    }

    fn remove(&mut self, lock: &Text, journal: &mut Journal) {
        self.take(lock);
        journal.changes.push(topic(lock));
    }

    fn take(&mut self, lock: &Text) -> Option<Delay> {
        let delay = self.by_lock.remove(lock)?;
        self.timers.set(lock, None);
        delay.claim.and_then(|id| self.by_claim.remove(&id));
        Some(delay)
    }

    pub fn save(&self) -> SavedDelays {
        let locks = self.by_lock.iter().map(|(lock, delay)| SavedDelay {
            lock: lock.clone(),
            delay: delay.clone(),
            timer: self.timers.get(lock),
        });
        SavedDelays { members: self.by_member.clone(), locks: locks.collect() }
    }

    pub fn load(saved: SavedDelays) -> Delays {
        let mut delays = Delays { by_member: saved.members, ..Delays::default() };
        for SavedDelay { lock, delay, timer } in saved.locks {
            delays.insert(lock.clone(), delay);
            delays.timers.set(&lock, timer);
        }
        delays
    }
}
