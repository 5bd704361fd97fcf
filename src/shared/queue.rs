//! The public types `Queue` and `Job`.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use serde_core::Serialize;
use serde_core::de::DeserializeOwned;

use super::claimer::{Claimer, OwnedClaim};
use super::connection::{decode_value, encode_value};
use super::format::{Action, Query, Target};
use super::operation::Operation;

/// A queue of jobs. Each job goes to one worker at a time, until a worker reports that it is
/// [`done`](Job::done).
///
/// If the worker fails or drops the job, the job returns to its place in the queue. So it can be
/// processed more than once.
pub struct Queue<J> {
    claimer: Claimer,
    name: String,
    job_type: PhantomData<fn(J) -> J>,
}

impl<J> Queue<J> {
    pub(super) fn new(claimer: Claimer, name: String) -> Queue<J> {
        Queue { claimer, name, job_type: PhantomData }
    }

    /// Returns the number of jobs that wait for a worker.
    pub fn waiting(&self) -> Operation<usize> {
        let Queue { claimer, name: queue, .. } = self.clone();
        Operation::start(async move { claimer.connection.ask(Query::Length { queue }).await })
    }
}

impl<J: Serialize + DeserializeOwned + Send + 'static> Queue<J> {
    /// Appends a job.
    pub fn push(&self, job: &J) -> Operation<()> {
        let (Queue { claimer, name: queue, .. }, job) = (self.clone(), encode_value(job));
        Operation::start_write(self.claimer.connection.as_remote(), async move {
            claimer.connection.command::<u64>(Action::Push { queue, job: job? }).await.map(drop)
        })
    }

    /// Waits for the next job. Workers receive jobs in the order of their calls.
    ///
    /// A job of another type stays first in the queue, and the call fails. To remove it, take it as
    /// a [`Value`](serde_json::Value).
    pub fn take(&self) -> Operation<Job<J>> {
        let Queue { claimer, name, .. } = self.clone();
        Operation::start(async move {
            let target = Target { is_lock: false, name: name.clone() };
            let (claim, job) = claimer.acquire(target, true).await?;
            let value = decode_value(&job.unwrap_or_default(), || format!("a job in {name:?}"))?;
            Ok(Job { claim, value })
        })
    }
}

/// A job that this client has taken. It dereferences to its value. Dropping it returns the job to
/// its queue, without blocking.
#[must_use = "the job returns to its queue when it is dropped"]
pub struct Job<J> {
    claim: OwnedClaim,
    value: J,
}

impl<J> Job<J> {
    /// Returns the fencing token. It is greater than that of every earlier worker with this job.
    pub fn token(&self) -> u64 {
        self.claim.token
    }

    /// Returns whether this process still has the job, like
    /// [`LockGuard::is_held`](super::LockGuard::is_held). Jobs have no delay, so the next worker can
    /// start before this is `false`.
    pub fn is_held(&self) -> bool {
        !self.claim.time_left().is_zero()
    }

    /// Waits until the job is lost, like [`LockGuard::lost`](super::LockGuard::lost).
    pub fn lost(&self) -> Operation<()> {
        self.claim.lost()
    }

    /// Removes the job from its queue. Fails with [`Error::Lost`](super::Error::Lost) if the job was
    /// lost. It returns to the queue then.
    pub fn done(self) -> Operation<()> {
        Operation::start(self.claim.release(true))
    }
}

impl<J> Deref for Job<J> {
    type Target = J;

    fn deref(&self) -> &J {
        &self.value
    }
}

impl<J> Clone for Queue<J> {
    fn clone(&self) -> Queue<J> {
        Queue::new(self.claimer.clone(), self.name.clone())
    }
}

impl<J> fmt::Debug for Queue<J> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Queue").field(&self.name).finish()
    }
}

impl<J: fmt::Debug> fmt::Debug for Job<J> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("value", &self.value).field("token", &self.token()).finish()
    }
}
