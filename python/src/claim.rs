//! A lock, a job or a held key that this process has.

use std::sync::{Arc, OnceLock};

use kontiki::shared::{HeldKey, Job, LockGuard, Loss, Shard, Transaction};
use parking_lot::{Mutex, MutexGuard};
use pyo3::prelude::*;

use crate::call::{Call, Output, call, text};
use crate::errors::{Failure, delay, name_of};
use crate::json::Stored;
use crate::keep_open::KeepOpen;
use crate::process::Local;

pub enum Held {
    Lock(LockGuard),
    Job(Job<Stored>),
    Key(HeldKey),
    Shard(Shard),
}

impl Held {
    fn loss(&self) -> Option<Loss> {
        match self {
            Held::Lock(guard) => guard.loss(),
            Held::Job(job) => job.loss(),
            Held::Key(key) => key.loss(),
            Held::Shard(shard) => shard.loss(),
        }
    }
}

/// `None` after `finish` or `abandon`.
type State = Option<(Held, KeepOpen)>;

#[pyclass(frozen, from_py_object)]
#[derive(Clone)]
pub struct Claim {
    #[pyo3(get)]
    token: u64,
    /// The job as JSON text.
    #[pyo3(get)]
    job: String,
    #[pyo3(get)]
    job_id: Option<u64>,
    /// The attempt of a job, or the number of a shard.
    #[pyo3(get)]
    number: u32,
    state: Arc<Local<Mutex<State>>>,
    /// The loss at the time when the program has ended the claim.
    last_loss: Arc<OnceLock<Loss>>,
}

fn has_ended() -> Failure {
    let text = "this process has already released the lock or the key, or ended the job, with an \
                earlier call or at the end of its with block";
    Failure::new("lost", text)
}

impl Claim {
    pub fn output(held: Held, client: KeepOpen) -> Output {
        let (token, job, number) = match &held {
            Held::Lock(guard) => (guard.token(), String::new(), 0),
            Held::Job(job) => (job.token(), job.get().to_string(), job.attempt()),
            Held::Key(key) => (key.token(), String::new(), 0),
            Held::Shard(shard) => (shard.token(), String::new(), shard.number()),
        };
        let job_id = if let Held::Job(job) = &held { job.id() } else { None };
        let state = Arc::new(Local::new(Mutex::new(Some((held, client)))));
        Output::object(Claim { token, job, job_id, number, state, last_loss: Arc::default() })
    }

    fn state(&self) -> Result<MutexGuard<'_, State>, Failure> {
        Ok(self.state.get()?.lock())
    }

    fn take(&self) -> Result<State, Failure> {
        let state = self.state()?.take();
        self.last_loss
            .get_or_init(|| state.as_ref().and_then(|it| it.0.loss()).unwrap_or(Loss::Ended));
        Ok(state)
    }

    /// Makes this claim a condition. With `is_done`, the transaction also finishes its job.
    pub fn add_to(&self, transaction: Transaction, is_done: bool) -> Result<Transaction, Failure> {
        Ok(match &self.state()?.as_ref().ok_or_else(has_ended)?.0 {
            Held::Job(job) if is_done => transaction.done(job),
            Held::Job(job) => transaction.if_held(job),
            Held::Lock(guard) => transaction.if_held(guard),
            Held::Key(key) => transaction.if_held(key),
            Held::Shard(shard) => transaction.if_held(shard),
        })
    }
}

#[pymethods]
impl Claim {
    fn lost(&self) -> Result<Call, Failure> {
        Ok(match &*self.state()? {
            Some((Held::Lock(guard), client)) => call(client, guard.lost(), text),
            Some((Held::Job(job), client)) => call(client, job.lost(), text),
            Some((Held::Key(key), client)) => call(client, key.lost(), text),
            Some((Held::Shard(shard), client)) => call(client, shard.lost(), text),
            None => Call::new(async { Ok(text(())) }),
        })
    }

    /// Releases the lock or the key, or reports the job as done.
    fn finish(&self) -> Result<Call, Failure> {
        Ok(match self.take()?.ok_or_else(has_ended)? {
            (Held::Lock(guard), client) => call(&client, guard.release(), text),
            (Held::Job(job), client) => call(&client, job.done(), text),
            (Held::Key(key), client) => call(&client, key.release(), text),
            (Held::Shard(shard), client) => call(&client, shard.release(), text),
        })
    }

    /// Reports a job as done, without waiting.
    fn finish_without_wait(&self) -> Result<(), Failure> {
        let Some((Held::Job(job), _client)) = self.take()? else { return Err(has_ended()) };
        Ok(job.finish()?)
    }

    /// Releases the lock or the key, or returns the job to its queue, without waiting.
    fn abandon(&self) -> Result<(), Failure> {
        self.take().map(drop)
    }

    /// Lets a shard pause, unless the program has already ended it.
    fn fail_shard(&self, reason: &str) -> Result<(), Failure> {
        if let Some((Held::Shard(shard), _client)) = self.take()? {
            shard.fail(reason);
        }
        Ok(())
    }

    fn keep_alive(&self) -> Result<(), Failure> {
        match &*self.state()? {
            Some((Held::Lock(guard), _)) => guard.keep_alive(),
            Some((Held::Job(job), _)) => job.keep_alive(),
            Some((Held::Key(key), _)) => key.keep_alive(),
            Some((Held::Shard(shard), _)) => shard.keep_alive(),
            None => {}
        }
        Ok(())
    }

    /// Returns a job without a failed attempt.
    fn put_back(&self) -> Result<Call, Failure> {
        let Some((Held::Job(job), client)) = self.take()? else { return Err(has_ended()) };
        Ok(call(&client, job.put_back(), text))
    }

    fn fail(&self, reason: &str, seconds: Option<f64>) -> Result<Call, Failure> {
        let delay = seconds.map(delay).transpose()?;
        let Some((Held::Job(job), client)) = self.take()? else { return Err(has_ended()) };
        Ok(match delay {
            Some(delay) => call(&client, job.retry_after(delay, reason), text),
            None => call(&client, job.fail(reason), text),
        })
    }

    fn is_wanted_back(&self) -> Result<bool, Failure> {
        Ok(!matches!(&*self.state()?, Some((Held::Shard(it), _)) if !it.is_wanted_back()))
    }

    fn wanted_back(&self) -> Result<Call, Failure> {
        Ok(match &*self.state()? {
            Some((Held::Shard(shard), client)) => call(client, shard.wanted_back(), text),
            _ => Call::new(async { Ok(text(())) }),
        })
    }

    fn is_held(&self) -> Result<bool, Failure> {
        Ok(self.loss()?.is_none())
    }

    fn loss(&self) -> Result<Option<String>, Failure> {
        let after_end = || self.last_loss.get().copied().or(Some(Loss::Ended));
        Ok(self.state()?.as_ref().map_or_else(after_end, |(held, _)| held.loss()).map(name_of))
    }

    /// Returns the time for which a lock is certainly held, in seconds.
    fn time_left(&self) -> Result<f64, Failure> {
        Ok(match &*self.state()? {
            Some((Held::Lock(guard), _)) => guard.time_left().as_secs_f64(),
            Some((Held::Shard(shard), _)) => shard.time_left().as_secs_f64(),
            _ => 0.0,
        })
    }

    /// Returns whether `finish` or `abandon` was called.
    fn has_ended(&self) -> Result<bool, Failure> {
        Ok(self.state()?.is_none())
    }
}
