//! The jobs that no worker has.
//!
//! ```text
//!   push ─► delayed ─► ready ─► a worker ─► done
//!              ▲        ▲ ▲        │ returns
//!              │        │ └────────┤ without a delay: to its place
//!              └────────│──────────┤ with a delay: to the end
//!                 retry └ set aside ◄ after the last attempt
//! ```
//!
//! The *number* of a job is its place in the queue. Its *id* is its first number.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Unbounded};

use serde::{Deserialize, Serialize};

use crate::shared::format::{Job, Text};

use super::journal::{Journal, Large, cost, page_of};
use super::timers::{Timer, Timers};

/// The delay after the second attempt, for a worker that names none. It doubles with each further one.
/// Part of the format.
const FIRST_DELAY_MS: u64 = 250;
/// The longest such delay. Part of the format.
const MAX_DELAY_MS: u64 = 60_000;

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
    /// The delayed jobs, by id and queue.
    timers: Timers<(u64, Text)>,
    pub large: Large,
}

#[derive(Clone, Default)]
pub(super) struct Queue {
    /// By number.
    pub ready: BTreeMap<u64, Job>,
    /// The numbers of the ready jobs whose ids differ from them, by id.
    moved: BTreeMap<u64, u64>,
    /// By id.
    pub delayed: BTreeMap<u64, Job>,
    /// By id.
    pub set_aside: BTreeMap<u64, Job>,
    pub bytes: usize,
}

pub(super) fn cost_of(queue: &str, job: &str) -> usize {
    cost(&[queue, job])
}

/// A job counts from its push until it is done or removed, also while a worker has it.
pub(super) fn cost_of_job(queue: &str, job: &Job) -> usize {
    cost_of(queue, &job.value) + job.error().map_or(0, |error| error.len())
}

/// Returns the delay after this attempt. The last one of the worker's delays repeats.
pub(super) fn delay_after(attempt: u32, delays_ms: &[u64]) -> u64 {
    let chosen = delays_ms.iter().take(attempt as usize).next_back().copied();
    let doubled = |doublings: u32| MAX_DELAY_MS.min(FIRST_DELAY_MS << doublings.min(32));
    chosen.or(attempt.checked_sub(2).map(doubled)).unwrap_or(0)
}

impl Queue {
    pub fn len(&self) -> usize {
        self.ready.len() + self.delayed.len() + self.set_aside.len()
    }

    /// Returns ready jobs with higher ids, in any order. The `count` lowest ones are among them.
    pub fn ready_after(&self, id: u64, count: usize) -> impl Iterator<Item = &Job> {
        let after = (Excluded(id), Unbounded);
        let in_place =
            self.ready.range(after).map(|(_, job)| job).filter(|it| it.id() == it.number);
        let moved = self.moved.range(after).map(|(_, number)| &self.ready[number]);
        in_place.take(count).chain(moved.take(count))
    }

    fn remove_ready(&mut self, id: u64) -> Option<Job> {
        let number = self.moved.remove(&id).unwrap_or(id);
        self.ready.get(&number).filter(|job| job.id() == id)?;
        self.ready.remove(&number)
    }
}

impl Queues {
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    pub fn get(&self, name: &str) -> &Queue {
        static EMPTY: Queue = Queue {
            ready: BTreeMap::new(),
            moved: BTreeMap::new(),
            delayed: BTreeMap::new(),
            set_aside: BTreeMap::new(),
            bytes: 0,
        };
        self.by_name.get(name).unwrap_or(&EMPTY)
    }

    pub fn next_name(&self, from: Bound<&str>) -> Option<&Text> {
        self.by_name.range::<str, _>((from, Unbounded)).next().map(|(name, _)| name)
    }

    pub fn timer(&self, name: &Text, id: u64) -> Option<Timer> {
        self.timers.get(&(id, name.clone()))
    }

    /// Adds a job, and returns its id.
    pub fn push(&mut self, name: &Text, value: Text, delay_ms: u64, journal: &mut Journal) -> u64 {
        journal.bytes += cost_of(name, &value);
        let number = journal.next_number();
        self.insert(name, Job { number, value, attempts: 0, history: None }, delay_ms);
        number
    }

    /// Inserts a job at the place of its number, or appends it after a delay.
    pub fn insert(&mut self, name: &Text, job: Job, delay_ms: u64) {
        self.insert_with(name, job, (delay_ms > 0).then(|| Timer::new(delay_ms)));
    }

    fn insert_with(&mut self, name: &Text, job: Job, timer: Option<Timer>) {
        let id = job.id();
        if timer.is_some() {
            self.timers.set(&(id, name.clone()), timer);
            self.queue_for(name, &job).delayed.insert(id, job);
        } else {
            let queue = self.queue_for(name, &job);
            queue.moved.extend((id != job.number).then_some((id, job.number)));
            queue.ready.insert(job.number, job);
        }
    }

    pub fn put_aside(&mut self, name: &Text, job: Job) {
        self.queue_for(name, &job).set_aside.insert(job.id(), job);
    }

    /// Counts a job that the caller adds to the returned queue.
    fn queue_for(&mut self, name: &Text, job: &Job) -> &mut Queue {
        let queue = self.by_name.entry(name.clone()).or_default();
        self.large.resize(name, &mut queue.bytes, cost_of_job(name, job), 0);
        queue
    }

    fn remove(&mut self, name: &Text, take: impl FnOnce(&mut Queue) -> Option<Job>) -> Option<Job> {
        let queue = self.by_name.get_mut(name)?;
        let job = take(queue)?;
        self.large.resize(name, &mut queue.bytes, 0, cost_of_job(name, &job));
        if queue.len() == 0 {
            self.by_name.remove(name);
        }
        Some(job)
    }

    pub fn pop(&mut self, name: &Text) -> Option<Job> {
        self.remove(name, |queue| {
            let (_, job) = queue.ready.pop_first()?;
            queue.moved.remove(&job.id());
            Some(job)
        })
    }

    /// Gives a job the last place. Without `keeps_id`, its id changes, too.
    fn append(&mut self, name: &Text, mut job: Job, keeps_id: bool, journal: &mut Journal) {
        if keeps_id {
            job.history.get_or_insert_default().id.get_or_insert(job.number);
        }
        self.insert(name, Job { number: journal.next_number(), ..job }, 0);
    }

    /// Appends a job that was set aside, and resets its attempts. Returns whether it existed.
    pub fn retry(&mut self, name: &Text, id: u64, keeps_id: bool, journal: &mut Journal) -> bool {
        let Some(mut job) = self.remove(name, |queue| queue.set_aside.remove(&id)) else {
            return false;
        };
        job.history.iter_mut().for_each(|history| history.interruptions = 0);
        self.append(name, Job { attempts: 0, ..job }, keeps_id, journal);
        true
    }

    /// Removes a job that was set aside. Returns whether it existed.
    pub fn discard(&mut self, name: &Text, id: u64, journal: &mut Journal) -> bool {
        self.get(name).set_aside.contains_key(&id) && self.cancel(name, id, journal)
    }

    /// Removes a job. Returns whether it existed.
    pub fn cancel(&mut self, name: &Text, id: u64, journal: &mut Journal) -> bool {
        self.timers.set(&(id, name.clone()), None);
        let job = self.remove(name, |queue| {
            let waiting = queue.remove_ready(id).or_else(|| queue.delayed.remove(&id));
            waiting.or_else(|| queue.set_aside.remove(&id))
        });
        job.map(|job| journal.bytes -= cost_of_job(name, &job)).is_some()
    }

    /// Removes all jobs of a queue, and returns their number.
    pub fn clear(&mut self, name: &Text, journal: &mut Journal) -> usize {
        let Some(queue) = self.by_name.remove(name) else { return 0 };
        queue.delayed.keys().for_each(|id| self.timers.set(&(*id, name.clone()), None));
        self.large.0.remove(name);
        journal.bytes -= queue.bytes;
        queue.len()
    }

    /// Returns a page of the jobs that were set aside.
    pub fn set_aside(&self, name: &str, after: u64) -> Vec<Job> {
        let jobs = self.get(name).set_aside.range((Excluded(after), Unbounded)).map(|(_, job)| job);
        // Clients of the old formats take the number for the id.
        page_of(jobs, |job| cost_of_job("", job))
            .map(|it| Job { number: it.id(), ..it.clone() })
            .collect()
    }

    pub fn next_tick_ms(&self) -> Option<u64> {
        self.timers.next_tick_ms()
    }

    /// Appends the jobs whose delays have ended, and returns their queues. At their old places, many
    /// bad jobs would keep the workers from all others. Only the current format limits a tick, and keeps
    /// the ids.
    pub fn tick(&mut self, now_ms: u64, is_current: bool, journal: &mut Journal) -> Vec<Text> {
        let ended = self.timers.tick(now_ms, is_current);
        let append = |(id, name): (u64, Text)| {
            let job = self.remove(&name, |queue| queue.delayed.remove(&id));
            self.append(&name, job.expect("the job of a timer"), is_current, journal);
            name
        };
        ended.into_iter().map(append).collect()
    }

    pub fn save(&self) -> Vec<SavedJob> {
        let mut saved = Vec::new();
        for (name, Queue { ready, delayed, set_aside, .. }) in &self.by_name {
            for (jobs, is_set_aside) in [(ready, false), (delayed, false), (set_aside, true)] {
                saved.extend(jobs.values().map(|job| SavedJob {
                    queue: name.clone(),
                    job: job.clone(),
                    timer: self.timer(name, job.id()),
                    is_set_aside,
                }));
            }
        }
        saved
    }

    /// The numbers and the ids of the jobs must be unique.
    pub fn load(saved: Vec<SavedJob>, journal: &mut Journal) -> Queues {
        let mut queues = Queues::default();
        for SavedJob { queue, job, timer, is_set_aside } in saved {
            journal.bytes += cost_of_job(&queue, &job);
            match is_set_aside {
                true => queues.put_aside(&queue, job),
                false => queues.insert_with(&queue, job, timer),
            }
        }
        queues
    }
}
