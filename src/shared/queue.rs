//! The public types `Queue` and `Job`.

use std::convert::identity;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::attention::wait_for;
use super::error::{Error, Loss};
use super::format::{self, Action, Effect, End, MAX_DELAYS, Outcome, Query, Target, Text};
use super::guards::{ClaimClient, OwnedClaim};
use super::listing::{JobState, ListedJob};
use super::operation::Operation;
use super::reply::millis;
use super::value::{decode_value, encode_value};
use super::writes;

/// Five attempts outlast an outage of three minutes.
pub(super) const DEFAULT_DELAYS_MS: [u64; 5] = [0, 5_000, 30_000, 150_000, 300_000];

/// A queue of jobs. Each job goes to one worker at a time, until a worker reports that it is
/// [`done`](Job::done).
///
/// If the worker fails or drops the job, the job returns, so it can be processed more than once. The
/// first time, it returns to its place at once. After that, it returns to the end of the queue after
/// a [delay](Queue::delays). So a bad job does not stop the others.
pub struct Queue<J> {
    client: ClaimClient,
    pub(super) name: Text,
    max_attempts: Option<u32>,
    delays_ms: Vec<u64>,
    job_type: PhantomData<fn(J) -> J>,
}

/// A job that was set aside after its last [attempt](Queue::attempts).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SetAsideJob {
    /// The id that its push has returned, for [`Queue::retry`] and [`Queue::discard`].
    pub id: u64,
    /// The number of its attempts.
    pub attempts: u32,
    /// Its value as JSON. A wrong type may be the reason why it has failed.
    pub json: String,
    /// The last error that a worker has [reported](Job::fail).
    pub error: Option<String>,
}

impl SetAsideJob {
    /// Returns its value.
    ///
    /// # Errors
    ///
    /// [`Error::Value`] if the value has another type.
    pub fn value<J: DeserializeOwned>(&self) -> Result<J, Error> {
        decode_value(&self.json, || format!("the job {}", self.id))
    }
}

impl<J> Queue<J> {
    pub(super) fn new(client: ClaimClient, name: Text) -> Queue<J> {
        Queue {
            client,
            name,
            max_attempts: None,
            delays_ms: DEFAULT_DELAYS_MS.into(),
            job_type: PhantomData,
        }
    }

    /// Returns a handle that limits the attempts of the jobs that it [takes](Queue::take). A job that
    /// returns from this attempt or a later one is [set aside](Queue::set_aside). By default, there
    /// is no limit.
    pub fn attempts(&self, limit: u32) -> Queue<J> {
        Queue { max_attempts: Some(limit), ..self.clone() }
    }

    /// Returns a handle whose jobs wait for these times after their first, second and further attempts. The
    /// last one repeats, and an empty list means no delays. By default, they are 0, 5, 30, 150 and 300 s.
    pub fn delays(&self, delays: impl IntoIterator<Item = Duration>) -> Queue<J> {
        let mut delays_ms = Vec::from_iter(delays.into_iter().take(MAX_DELAYS + 1).map(millis));
        delays_ms.resize(delays_ms.len().max(1), 0);
        Queue { delays_ms, ..self.clone() }
    }

    /// Returns a page of up to 1,000 jobs whose ids are above `after`, by id. Start with 0, and continue with
    /// the last id until a page is empty.
    pub fn jobs(&self, state: JobState, after: u64) -> Operation<Vec<ListedJob>> {
        let Queue { client, name: queue, .. } = self.clone();
        Operation::start(
            async move { client.requester.ask(Query::Jobs { queue, state, after }).await },
        )
    }

    /// Removes a job in any state. Its worker loses it, but may have done it already. Returns `false` if the
    /// queue has no such job.
    pub fn cancel(&self, id: u64) -> Operation<bool> {
        let cancel = Action::Cancel { queue: self.name.clone(), id: Some(id) };
        self.client.requester.write(&writes::CANCEL, Ok(cancel), |count: usize| count > 0)
    }

    /// [Cancels](Queue::cancel) all jobs, also those that were set aside, and returns their number.
    pub fn clear(&self) -> Operation<usize> {
        let cancel = Action::Cancel { queue: self.name.clone(), id: None };
        self.client.requester.write(&writes::CLEAR, Ok(cancel), identity)
    }

    /// Returns the number of jobs that wait for a worker or for the end of a delay.
    pub fn waiting(&self) -> Operation<usize> {
        let Queue { client, name: queue, .. } = self.clone();
        Operation::start(async move { client.requester.ask(Query::Length { queue }).await })
    }

    /// Returns the jobs that were set aside, by id. They stay until you retry or discard them.
    pub fn set_aside(&self) -> Operation<Vec<SetAsideJob>> {
        let Queue { client, name, .. } = self.clone();
        Operation::start(async move {
            let (mut all, check_time) = (Vec::<SetAsideJob>::new(), client.requester.timer());
            loop {
                let after = all.last().map_or(0, |job| job.id);
                let query = Query::SetAside { queue: name.clone(), after };
                let page: Vec<format::Job> = client.requester.ask(query).await?;
                if page.is_empty() {
                    return Ok(all);
                }
                check_time()?;
                all.extend(page.into_iter().map(|job| SetAsideJob {
                    id: job.id(),
                    attempts: job.attempts,
                    json: job.value.to_string(),
                    error: job.error().map(|error| error.to_string()),
                }));
            }
        })
    }

    /// Appends a job that was set aside, and counts its attempts from 1 again. Returns `false` if no
    /// such job is set aside.
    pub fn retry(&self, id: u64) -> Operation<bool> {
        let retry = Action::Retry { queue: self.name.clone(), number: id };
        self.client.requester.write(&writes::RETRY, Ok(retry), identity)
    }

    /// Removes a job that was set aside. Returns `false` if no such job is set aside.
    pub fn discard(&self, id: u64) -> Operation<bool> {
        let discard = Action::Discard { queue: self.name.clone(), number: id };
        self.client.requester.write(&writes::DISCARD, Ok(discard), identity)
    }

    pub(super) fn push_effect(&self, delay: Duration, job: &J) -> Result<Effect, Error>
    where
        J: Serialize + DeserializeOwned,
    {
        let (queue, delay_ms) = (self.name.clone(), millis(delay));
        Ok(Effect::Push { queue, job: encode_value(job, self.client.checks_values)?, delay_ms })
    }
}

impl<J: Serialize + DeserializeOwned + Send + 'static> Queue<J> {
    /// Appends a job, and returns its id.
    pub fn push(&self, job: &J) -> Operation<u64> {
        let push = encode_value(job, self.client.checks_values)
            .map(|job| Action::Push { queue: self.name.clone(), job });
        self.client.requester.write(&writes::PUSH, push, identity)
    }

    /// Appends a job after this much cluster time. The call ends as soon as the cluster has stored
    /// the job. It returns the id.
    pub fn push_after(&self, delay: Duration, job: &J) -> Operation<u64> {
        let id = |outcome| match outcome {
            Outcome::Committed { mut jobs, .. } => jobs.pop().unwrap_or(0),
            _ => 0,
        };
        self.client.requester.commit_effect(&writes::PUSH_AFTER, self.push_effect(delay, job), id)
    }

    /// Waits for the next job. Workers receive jobs in the order of their calls.
    ///
    /// For a job of another type, the call fails with [`Error::Value`], and the job returns like any
    /// job that is not done. So call it again.
    ///
    /// Only a worker that has received the job uses an attempt. So a worker that had to wait first reports
    /// to the cluster that it still runs.
    pub fn take(&self) -> Operation<Job<J>> {
        let Queue { client, name, max_attempts, delays_ms, .. } = self.clone();
        wait_for("take", &self.name, async move {
            let target = Target::Job { queue: name.clone(), max_attempts, delays_ms };
            let (claim, state) = client.acquire(target).await?;
            match decode_value(&state.job.unwrap_or_default(), || format!("a job in {name:?}")) {
                Ok(value) => Ok(Job {
                    claim,
                    id: state.job_id,
                    attempt: state.attempts.saturating_add(1),
                    value,
                }),
                Err(error) => {
                    drop(claim.fail(&error.to_string(), None));
                    Err(error)
                }
            }
        })
    }
}

/// A job that this client has taken. It dereferences to its value. Dropping it returns the job to
/// its queue, without blocking.
#[must_use = "the job returns to its queue when it is dropped"]
pub struct Job<J> {
    pub(super) claim: OwnedClaim,
    id: Option<u64>,
    attempt: u32,
    value: J,
}

impl<J> Job<J> {
    /// Returns the id that its push has returned, which is the same in each attempt. It is never `None`.
    pub fn id(&self) -> Option<u64> {
        self.id
    }

    /// Returns the fencing token. It is greater than that of every earlier worker with this job.
    pub fn token(&self) -> u64 {
        self.claim.token
    }

    /// Returns the number of this attempt, from 1 on. An earlier attempt also counts if its worker
    /// has died after it had received the job.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns whether this process still has the job, like
    /// [`LockGuard::is_held`](super::LockGuard::is_held). Jobs have no delay, so the next worker can
    /// start before this is `false`.
    pub fn is_held(&self) -> bool {
        self.loss().is_none()
    }

    /// Returns why the job is lost, or `None` while it is held. Never blocks.
    pub fn loss(&self) -> Option<Loss> {
        self.claim.loss()
    }

    /// See [`LockGuard::keep_alive`](super::LockGuard::keep_alive).
    pub fn keep_alive(&self) {
        self.claim.keep_alive();
    }

    /// Waits until the job is lost, like [`LockGuard::lost`](super::LockGuard::lost).
    pub fn lost(&self) -> Operation<()> {
        self.claim.lost()
    }

    /// Removes the job from its queue. Fails with [`Error::Lost`] if the job was lost. It returns to
    /// the queue then. [`Transaction::done`](super::Transaction::done) also stores results at once.
    pub fn done(self) -> Operation<()> {
        self.claim.release(End::Done)
    }

    /// Like [`done`](Job::done), but returns at once, so that the next [`take`](Queue::take) shares its
    /// round trip. In an outage, the client repeats the report. Until it succeeds,
    /// [`flush`](super::SharedClient::flush) and the end of the client fail. A loss that only the cluster
    /// knew of is logged by a later `finish`.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the client already knows that the job was lost.
    pub fn finish(self) -> Result<(), Error> {
        self.claim.finish()
    }

    /// Returns the job after a failed attempt, like its drop. The job keeps the reason, up to
    /// [`MAX_ERROR_BYTES`](super::MAX_ERROR_BYTES), and the nodes log it if they set the job aside.
    pub fn fail(self, reason: impl fmt::Display) -> Operation<()> {
        self.claim.fail(&reason.to_string(), None)
    }

    /// Like [`fail`](Job::fail), with this delay instead of that of its [queue](Queue::delays).
    pub fn retry_after(self, delay: Duration, reason: impl fmt::Display) -> Operation<()> {
        self.claim.fail(&reason.to_string(), Some(millis(delay)))
    }

    /// Returns the job to its place without a failed attempt, for a worker that ends. The end of a node
    /// or a remote client does the same. After 16 such returns, further ones count as attempts, because
    /// the job may be what ends its workers.
    pub fn put_back(self) -> Operation<()> {
        self.claim.release(End::Interrupted)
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
        let (client, name) = (self.client.clone(), self.name.clone());
        Queue { client, name, delays_ms: self.delays_ms.clone(), ..*self }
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
