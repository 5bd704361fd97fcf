//! Lock delays. A member that is marked down may still work, so the next owner of its lock waits
//! until this member has noticed the loss.
//!
//! The state only records the delay, and the client of the next owner waits. So it needs no ticks.
//! A delay belongs to the lock, not to the next owner, which may give up before it has passed.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::shared::format::{MAX_CLAIMS, field};
use crate::{BoxError, Topic};

use super::journal::Journal;
use super::timers::Timers;

/// The delay after a member has stopped, in milliseconds. Its guards are lost before the stop, but
/// other threads of its process must wake up from `lost`, and end their work.
const STOP_DELAY_MS: u64 = 100;

#[derive(Clone, Default)]
pub(super) struct Delays {
    /// The delay that each member has stated for its session, in milliseconds.
    by_member: BTreeMap<String, u64>,
    by_lock: BTreeMap<String, Delay>,
    /// With ticks, delays also end without a next owner.
    timers: Timers<String>,
}

#[derive(Clone)]
struct Delay {
    length_ms: u64,
    /// Less than the tokens of all owners that have to wait for it.
    number: u64,
    /// The member whose restart ends the delay.
    member: Option<String>,
}

pub(super) fn topic(lock: &str) -> Topic {
    Topic::new(("delay", lock))
}

impl Delays {
    /// Returns whether there is nothing that format 1 cannot save.
    pub fn is_empty(&self) -> bool {
        self.by_member.is_empty() && self.by_lock.is_empty()
    }

    pub fn has_member(&self, member: &str) -> bool {
        self.by_member.contains_key(member)
    }

    pub fn set_of_member(&mut self, member: String, delay_ms: u64) {
        self.by_member.insert(member, delay_ms);
    }

    /// Returns the delay of a lock in milliseconds, or 0.
    pub fn of_lock(&self, lock: &str) -> u64 {
        self.by_lock.get(lock).map_or(0, |delay| delay.length_ms)
    }

    /// Ends the session of a member that owns these locks. Must precede their next grants.
    pub fn end_session(
        &mut self,
        member: &str,
        locks: Vec<String>,
        has_stopped: bool,
        journal: &mut Journal,
    ) {
        let Some(stated_ms) = self.by_member.remove(member) else { return };
        let delay_ms = if has_stopped { stated_ms.min(STOP_DELAY_MS) } else { stated_ms };
        for lock in locks {
            // The member may itself have been waiting for an earlier owner.
            let earlier_ms = self.of_lock(&lock);
            self.timers.set(&lock, None);
            let member = (earlier_ms == 0).then(|| member.to_string());
            let (length_ms, number) = (delay_ms.max(earlier_ms), journal.next_number());
            self.by_lock.insert(lock, Delay { length_ms, number, member });
        }
        // Without ticks, a delay stays until its lock is used again. The oldest ones passed long ago.
        if let Some(excess @ 1..) = self.by_lock.len().checked_sub(MAX_CLAIMS) {
            let mut numbers = Vec::from_iter(self.by_lock.values().map(|delay| delay.number));
            let first_kept = *numbers.select_nth_unstable(excess).1;
            self.remove_if(|delay| delay.number < first_kept, journal);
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

    /// Ends the delay for which the owner with this token has waited.
    pub fn end(&mut self, lock: &String, token: u64, journal: &mut Journal) {
        if self.by_lock.get(lock).is_some_and(|delay| delay.number < token) {
            self.remove(lock, journal);
        }
    }

    /// A delay begins with its second tick. The former owner can confirm its lock until the end of
    /// its session is committed, and the first tick can have an earlier time. The leader appends the
    /// second one only after it has applied the first.
    pub fn tick(&mut self, now_ms: u64, journal: &mut Journal) {
        self.timers.tick(now_ms).iter().for_each(|lock| self.remove(lock, journal));
        for (lock, delay) in &self.by_lock {
            if self.timers.get(lock).is_none() {
                self.timers.set(lock, Some((delay.length_ms, None)));
            }
        }
    }

    fn remove_if(&mut self, has_ended: impl Fn(&Delay) -> bool, journal: &mut Journal) {
        let ended = self.by_lock.iter().filter(|(_, delay)| has_ended(delay));
        for lock in Vec::from_iter(ended.map(|(lock, _)| lock.clone())) {
            self.remove(&lock, journal);
        }
    }

    fn remove(&mut self, lock: &String, journal: &mut Journal) {
        self.by_lock.remove(lock);
        self.timers.set(lock, None);
        journal.changes.push(topic(lock));
    }

    /// The keys are sorted, so that the snapshot is the same with any features of `serde_json`.
    pub fn save(&self) -> Value {
        let locks = self.by_lock.iter().map(|(lock, Delay { length_ms, number, member })| {
            let timer = self.timers.get(lock);
            (lock, json!({ "length_ms": length_ms, "member": member, "number": number, "timer": timer }))
        });
        json!({ "locks": Value::from_iter(locks), "members": self.by_member })
    }

    pub fn load(mut saved: Value) -> Result<Delays, BoxError> {
        let mut delays = Delays { by_member: field(&mut saved, "members")?, ..Delays::default() };
        for (lock, mut it) in field::<BTreeMap<String, Value>>(&mut saved, "locks")? {
            delays.timers.set(&lock, field(&mut it, "timer")?);
            let delay = Delay {
                length_ms: field(&mut it, "length_ms")?,
                number: field(&mut it, "number")?,
                member: field(&mut it, "member")?,
            };
            delays.by_lock.insert(lock, delay);
        }
        Ok(delays)
    }
}
