//! The jobs that no worker has.
//!
//! ```text
//!   push ─► delayed ─► ready ─► a worker ─► done
//!              ▲        ▲ ▲        │ returns
//!              │        │ └────────┤ the first time: at once, to its place
//!              └────────│──────────┤ later: to the end, after a delay
//!                 retry └ set aside ◄ after the last attempt
//! ```

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Unbounded};

use serde::{Deserialize, Serialize};

use crate::shared::format::{Job, Text};

use super::journal::{Journal, PAGE_BYTES, cost};
use super::timers::{Timer, Timers};

/// The delay after the second attempt. It doubles with each further one. Part of the format.
const FIRST_DELAY_MS: u64 = 250;
/// The longest delay after an attempt. Part of the format.
const MAX_DELAY_MS: u64 = 60_000;
/// Further interruptions count as attempts, because the job may be their cause. Part of the format.
const MAX_INTERRUPTIONS: u32 = 16;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedJob {
    pub queue: Text,
    pub job: Job,
    /// `None` unless it is delayed.
    pub timer: Option<Timer>,
    pub is_set_aside: bool,
}

#[derive(Clone, Default)]
pub(super) struct Queues {
    /// The queues that have jobs.
    by_name: BTreeMap<Text, Queue>,
    /// The delayed jobs, by number and queue.
    timers: Timers<(u64, Text)>,
}

/// The jobs by their numbers.
#[derive(Clone, Default)]
pub(super) struct Queue {
    pub ready: BTreeMap<u64, Job>,
    pub delayed: BTreeMap<u64, Job>,
    pub set_aside: BTreeMap<u64, Job>,
}

/// A job counts from its push until it is done or discarded, also while a worker has it.
pub(super) fn cost_of(queue: &str, job: &str) -> usize {
    cost(&[queue, job])
}

impl Queues {
    pub fn get(&self, name: &str) -> &Queue {
        static EMPTY: Queue =
            Queue { ready: BTreeMap::new(), delayed: BTreeMap::new(), set_aside: BTreeMap::new() };
        self.by_name.get(name).unwrap_or(&EMPTY)
    }

    pub fn next_name(&self, from: Bound<&str>) -> Option<&Text> {
        self.by_name.range::<str, _>((from, Unbounded)).next().map(|(name, _)| name)
    }

    /// Adds a job, and returns its number.
    pub fn push(&mut self, name: &Text, value: Text, delay_ms: u64, journal: &mut Journal) -> u64 {
        journal.bytes += cost_of(name, &value);
        let job = Job { number: journal.next_number(), value, attempts: 0, interruptions: 0 };
        let number = job.number;
        self.insert(name, job, (delay_ms > 0).then(|| Timer::new(delay_ms)));
        number
    }

    /// Inserts a job at the place of its number.
    pub fn insert(&mut self, name: &Text, job: Job, timer: Option<Timer>) {
        self.timers.set(&(job.number, name.clone()), timer);
        let queue = self.by_name.entry(name.clone()).or_default();
        let jobs = if timer.is_some() { &mut queue.delayed } else { &mut queue.ready };
        jobs.insert(job.number, job);
    }

    fn remove(&mut self, name: &str, take: impl FnOnce(&mut Queue) -> Option<Job>) -> Option<Job> {
        let queue = self.by_name.get_mut(name)?;
        let job = take(queue);
        if queue.ready.is_empty() && queue.delayed.is_empty() && queue.set_aside.is_empty() {
            self.by_name.remove(name);
        }
        job
    }

    pub fn pop(&mut self, name: &str) -> Option<Job> {
        self.remove(name, |queue| queue.ready.pop_first().map(|(_, job)| job))
    }

    /// Takes back the job of a worker that ends.
    pub fn on_interrupted(&mut self, name: &Text, job: Job, max_attempts: Option<u32>) {
        match job.interruptions.saturating_add(1) {
            interruptions @ ..=MAX_INTERRUPTIONS => {
                self.insert(name, Job { interruptions, ..job }, None)
            }
            _ => self.on_attempt_failed(name, job, max_attempts),
        }
    }

    /// Takes back a job that its worker has not done.
    pub fn on_attempt_failed(&mut self, name: &Text, mut job: Job, max_attempts: Option<u32>) {
        job.attempts = job.attempts.saturating_add(1);
        if max_attempts.is_some_and(|max| job.attempts >= max) {
            self.by_name.entry(name.clone()).or_default().set_aside.insert(job.number, job);
            return;
        }
        let delay_ms = |doublings: u32| MAX_DELAY_MS.min(FIRST_DELAY_MS << doublings.min(32));
        let timer = job.attempts.checked_sub(2).map(delay_ms).map(Timer::new);
        self.insert(name, job, timer);
    }

    /// Appends a job that was set aside, like a new one. Returns whether it existed.
    pub fn retry(&mut self, name: &Text, number: u64, journal: &mut Journal) -> bool {
        let job = self.discard(name, number, journal);
        job.map(|job| self.push(name, job.value, 0, journal)).is_some()
    }

    pub fn discard(&mut self, name: &str, number: u64, journal: &mut Journal) -> Option<Job> {
        let job = self.remove(name, |queue| queue.set_aside.remove(&number))?;
        journal.bytes -= cost_of(name, &job.value);
        Some(job)
    }

    /// Returns a page of the jobs that were set aside.
    pub fn set_aside(&self, name: &str, after: u64) -> Vec<&Job> {
        let jobs = self.get(name).set_aside.range((Excluded(after), Unbounded));
        let mut bytes = 0;
        let fits = |job: &&Job| {
            let has_room = bytes < PAGE_BYTES;
            bytes += cost(&[&job.value]);
            has_room
        };
        jobs.map(|(_, job)| job).take_while(fits).collect()
    }

    pub fn next_tick_ms(&self) -> Option<u64> {
        self.timers.next_tick_ms()
    }

    /// Appends the jobs whose delays have ended, and returns their queues. At their old places, many
    /// bad jobs would keep the workers from all others.
    pub fn tick(&mut self, now_ms: u64, is_limited: bool, journal: &mut Journal) -> Vec<Text> {
        let ended = self.timers.tick(now_ms, is_limited);
        let append = |(number, name): (u64, Text)| {
            let job = self.remove(&name, |queue| queue.delayed.remove(&number));
            let job = Job { number: journal.next_number(), ..job.expect("the job of a timer") };
            self.insert(&name, job, None);
            name
        };
        ended.into_iter().map(append).collect()
    }

    pub fn save(&self) -> Vec<SavedJob> {
        let mut saved = Vec::new();
        for (name, Queue { ready, delayed, set_aside }) in &self.by_name {
            for (jobs, is_set_aside) in [(ready, false), (delayed, false), (set_aside, true)] {
                saved.extend(jobs.values().map(|job| SavedJob {
                    queue: name.clone(),
                    job: job.clone(),
                    timer: self.timers.get(&(job.number, name.clone())),
                    is_set_aside,
                }));
            }
        }
        saved
    }

    /// The numbers of the jobs must be unique.
    pub fn load(saved: Vec<SavedJob>, journal: &mut Journal) -> Queues {
        let mut queues = Queues::default();
        for SavedJob { queue, job, timer, is_set_aside } in saved {
            journal.bytes += cost_of(&queue, &job.value);
            match is_set_aside {
                true => {
                    _ = queues.by_name.entry(queue).or_default().set_aside.insert(job.number, job)
                }
                false => queues.insert(&queue, job, timer),
            }
        }
        queues
    }
}
