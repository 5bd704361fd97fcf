//! Maps, counters, queues and locks.

use std::sync::Arc;

use kontiki::shared::{Changes, Job, LockGuard, Map, Operation, SharedClient, Versioned};
use parking_lot::Mutex;
use pyo3::prelude::*;
use serde_json::{Value, json};

use crate::call::{Call, Output};
use crate::errors::{Failure, duration};
use crate::node::Node;
use crate::remote::{KeepOpen, Remote};

fn call<T: Send + 'static>(
    client: &KeepOpen,
    operation: Operation<T>,
    output: impl FnOnce(T) -> Output + Send + 'static,
) -> Call {
    Call::new(async move { Ok(output(operation.await?)) }).keeping(client)
}

fn text(value: impl Into<Value>) -> Output {
    Output::Json(value.into().to_string())
}

fn versioned(found: Versioned<Value>) -> Value {
    json!([found.value, found.version])
}

fn changes(changes: Changes<Value>) -> Output {
    let changed = changes.changed.into_iter().map(|(key, found)| (key, versioned(found)));
    text(json!([changes.version, changes.is_complete, Value::from_iter(changed), changes.removed]))
}

#[pyclass(frozen)]
pub struct Structures(SharedClient, KeepOpen);

impl Structures {
    fn map(&self, name: &str, ttl: Option<f64>) -> Result<Map<Value>, Failure> {
        let map = self.0.map(name);
        Ok(ttl.map(duration).transpose()?.map_or_else(|| map.clone(), |ttl| map.expiring(ttl)))
    }
}

#[pymethods]
impl Structures {
    #[staticmethod]
    fn of_node(node: &Node) -> Structures {
        Structures(SharedClient::new(&node.0), KeepOpen::default())
    }

    #[staticmethod]
    fn of_remote(remote: &Remote) -> Structures {
        Structures(SharedClient::remote(&remote.0), remote.1.clone())
    }

    fn lease(&self, seconds: f64) -> Result<Structures, Failure> {
        Ok(Structures(self.0.lease(duration(seconds)?), self.1.clone()))
    }

    fn within(&self, seconds: f64) -> Result<Structures, Failure> {
        Ok(Structures(self.0.within(duration(seconds)?), self.1.clone()))
    }

    fn without_lock_delay(&self) -> Structures {
        Structures(self.0.without_lock_delay(), self.1.clone())
    }

    fn flush(&self) -> Call {
        call(&self.1, self.0.flush(), text)
    }

    fn get(&self, name: &str, key: &str) -> Call {
        call(&self.1, self.0.map(name).get(key), |found| text(found.map(versioned)))
    }

    fn put(&self, name: &str, key: &str, value: &str, ttl: Option<f64>) -> Result<Call, Failure> {
        Ok(call(&self.1, self.map(name, ttl)?.put(key, &serde_json::from_str(value)?), text))
    }

    fn compare_and_set(
        &self,
        name: &str,
        key: &str,
        version: Option<u64>,
        value: &str,
        ttl: Option<f64>,
    ) -> Result<Call, Failure> {
        let value = serde_json::from_str(value)?;
        Ok(call(&self.1, self.map(name, ttl)?.compare_and_set(key, version, &value), text))
    }

    fn remove(&self, name: &str, key: &str, version: Option<u64>) -> Call {
        let map = self.0.map::<Value>(name);
        call(
            &self.1,
            version.map_or_else(|| map.remove(key), |it| map.compare_and_remove(key, it)),
            text,
        )
    }

    fn changes_since(&self, name: &str, version: u64, key: Option<&str>) -> Call {
        match key {
            Some(key) => call(&self.1, self.0.map(name).key_changes_since(key, version), changes),
            None => call(&self.1, self.0.map(name).changes_since(version), changes),
        }
    }

    fn add(&self, name: &str, amount: i64) -> Call {
        call(&self.1, self.0.counter(name).add(amount), text)
    }

    fn count(&self, name: &str) -> Call {
        call(&self.1, self.0.counter(name).get(), text)
    }

    fn push(&self, name: &str, job: &str) -> Result<Call, Failure> {
        Ok(call(&self.1, self.0.queue::<Value>(name).push(&serde_json::from_str(job)?), text))
    }

    fn waiting(&self, name: &str) -> Call {
        call(&self.1, self.0.queue::<Value>(name).waiting(), text)
    }

    fn take(&self, name: &str) -> Call {
        let client = self.1.clone();
        call(&self.1, self.0.queue(name).take(), |job: Job<Value>| {
            Claim::output(job.token(), Value::to_string(&job), Held::Job(job), client)
        })
    }

    fn acquire(&self, name: &str) -> Call {
        let client = self.1.clone();
        call(&self.1, self.0.lock(name).acquire(), |guard| Claim::of_guard(guard, client))
    }

    fn try_acquire(&self, name: &str) -> Call {
        let client = self.1.clone();
        call(&self.1, self.0.lock(name).try_acquire(), |guard| {
            guard.map_or(text(()), |guard| Claim::of_guard(guard, client))
        })
    }

    fn owner(&self, name: &str) -> Call {
        call(&self.1, self.0.lock(name).owner(), |owner| {
            text(owner.map(|it| json!([it.token, it.member])))
        })
    }
}

enum Held {
    Lock(LockGuard),
    Job(Job<Value>),
}

/// A lock or a job that this process holds.
#[pyclass(frozen)]
#[derive(Clone)]
pub struct Claim {
    #[pyo3(get)]
    token: u64,
    /// The job as JSON text.
    #[pyo3(get)]
    job: String,
    held: Arc<Mutex<Option<(Held, KeepOpen)>>>,
}

impl Claim {
    fn output(token: u64, job: String, held: Held, client: KeepOpen) -> Output {
        Output::Claim(Claim { token, job, held: Arc::new(Mutex::new(Some((held, client)))) })
    }

    fn of_guard(guard: LockGuard, client: KeepOpen) -> Output {
        Claim::output(guard.token(), String::new(), Held::Lock(guard), client)
    }
}

#[pymethods]
impl Claim {
    fn lost(&self) -> Call {
        match &*self.held.lock() {
            Some((Held::Lock(guard), client)) => call(client, guard.lost(), text),
            Some((Held::Job(job), client)) => call(client, job.lost(), text),
            None => Call::new(async { Ok(text(())) }),
        }
    }

    /// Releases the lock, or reports the job as done.
    fn finish(&self) -> Result<Call, Failure> {
        let has_ended = || {
            let text = "this process has already released the lock or ended the job, with an \
                        earlier call or at the end of its with block";
            Failure::new("lost", text)
        };
        match self.held.lock().take().ok_or_else(has_ended)? {
            (Held::Lock(guard), client) => Ok(call(&client, guard.release(), text)),
            (Held::Job(job), client) => Ok(call(&client, job.done(), text)),
        }
    }

    /// Releases the lock, or returns the job to its queue, without waiting.
    fn abandon(&self) {
        self.held.lock().take();
    }

    fn is_held(&self) -> bool {
        match &*self.held.lock() {
            Some((Held::Lock(guard), _)) => guard.is_held(),
            Some((Held::Job(job), _)) => job.is_held(),
            None => false,
        }
    }

    /// Returns whether `finish` or `abandon` was called.
    fn has_ended(&self) -> bool {
        self.held.lock().is_none()
    }
}
