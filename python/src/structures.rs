//! Maps, counters, queues, locks and transactions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki::shared::{Changes, Lock, Map, Operation, Owner, SharedClient, Structure, Versioned};
use kontiki::shared::{JobState, ListedJob};
use pyo3::prelude::*;
use serde::Serialize;
use serde_json::{Value, json};

use crate::call::{Call, Output, call, text};
use crate::claim::{Claim, Held};
use crate::errors::{Failure, delay, duration};
use crate::json::{EncodedChanges, Stored};
use crate::keep_open::KeepOpen;
use crate::node::Node;
use crate::process::Local;
use crate::remote::Remote;

type Sent = Result<Call, Failure>;

fn value(json: &str) -> Result<Stored, Failure> {
    Ok(serde_json::from_str(json)?)
}

fn versioned(found: Versioned<Stored>) -> (Stored, u64) {
    (found.value, found.version)
}

fn changes(changes: Changes<Stored>) -> Output {
    Output::object(EncodedChanges(Arc::new(changes)))
}

fn jobs(jobs: impl Iterator<Item = (impl Serialize, String)>) -> Output {
    let (fields, values): (Vec<_>, _) = jobs.unzip();
    Output::Jobs(json!(fields).to_string(), values)
}

fn owner(it: Owner) -> Value {
    json!([it.token, it.member, it.label, it.json, it.held_for().map(|it| it.as_secs_f64())])
}

fn structure(it: Structure) -> Value {
    json!({
        "kind": it.kind, "name": it.name, "size": it.size, "bytes": it.bytes, "delayed": it.delayed,
        "set_aside": it.set_aside, "owner_count": it.owner_count, "waiter_count": it.waiter_count,
        "lock_delay": it.lock_delay.map(|it| json!([it.length_ms as f64 / 1000.0, it.token])),
        "owners": Vec::from_iter(it.owners.into_iter().map(owner)), "waiters": it.waiters,
    })
}

/// The fields of `_Step` in `kontiki_raft._step`.
#[derive(FromPyObject)]
struct Step {
    kind: String,
    name: String,
    key: String,
    json: String,
    number: i64,
    seconds: Option<f64>,
}

#[pyclass(frozen)]
pub struct Structures {
    client: Local<SharedClient>,
    keep_open: KeepOpen,
    /// In seconds.
    #[pyo3(get)]
    timeout: Option<f64>,
}

impl Structures {
    fn client(&self) -> Result<&SharedClient, Failure> {
        self.client.get()
    }

    fn map(&self, name: &str, ttl: Option<f64>) -> Result<Map<Stored>, Failure> {
        let map = self.client()?.map(name);
        Ok(ttl.map(duration).transpose()?.map_or_else(|| map.clone(), |ttl| map.expiring(ttl)))
    }

    fn lock(&self, name: &str, published: Option<&str>) -> Result<Lock, Failure> {
        let lock = self.client()?.lock(name);
        Ok(published
            .map(value)
            .transpose()?
            .map_or_else(|| lock.clone(), |it| lock.publishing(&it)))
    }

    fn json<T: Serialize + Send + 'static>(&self, operation: Operation<T>) -> Sent {
        Ok(call(&self.keep_open, operation, text))
    }
}

/// Only the first poll calls `start`, because Python has its own warning for a call without a wait.
fn claim<T: Send + 'static>(
    keep_open: &KeepOpen,
    start: impl FnOnce() -> Operation<T> + Send + 'static,
    held: fn(T) -> Option<Held>,
) -> Sent {
    let client = keep_open.clone();
    let output = move |it| held(it).map_or(text(()), |held| Claim::output(held, client));
    Ok(Call::new(async move { Ok(output(start().await?)) }).keeping(keep_open))
}

#[pyclass(frozen)]
pub struct Shards(Local<kontiki::shared::Shards>, KeepOpen);

#[pymethods]
impl Shards {
    fn acquire(&self) -> Sent {
        let shards = self.0.get()?.clone();
        claim(&self.1, move || shards.acquire(), |shard| Some(Held::Shard(shard)))
    }

    fn leave(&self) -> Result<(), Failure> {
        self.0.get().map(|shards| shards.leave())
    }
}

#[derive(FromPyObject)]
enum Cluster<'py> {
    Node(Bound<'py, Node>),
    Remote(Bound<'py, Remote>),
}

#[pymethods]
impl Structures {
    #[new]
    fn new(
        cluster: Cluster<'_>,
        lease: Option<f64>,
        timeout: Option<f64>,
        has_lock_delay: bool,
        label: Option<String>,
        watchdog: Option<f64>,
    ) -> Result<Structures, Failure> {
        let (mut client, keep_open) = match cluster {
            Cluster::Node(node) => (SharedClient::new(node.get().node()?), KeepOpen::default()),
            Cluster::Remote(remote) => {
                (SharedClient::remote(remote.get().client()?), remote.get().keep_open.clone())
            }
        };
        client = client.for_json_text();
        if let Some(seconds) = lease {
            client = client.lease(duration(seconds)?);
        }
        if let Some(seconds) = timeout {
            client = client.within(duration(seconds)?);
        }
        if let Some(seconds) = watchdog {
            client = client.watchdog(duration(seconds)?);
        }
        if !has_lock_delay {
            client = client.without_lock_delay();
        }
        if let Some(label) = label {
            client = client.label(label);
        }
        Ok(Structures { client: Local::new(client), keep_open, timeout })
    }

    fn keep_alive(&self) -> Result<(), Failure> {
        self.client().map(SharedClient::keep_alive)
    }

    fn lease_time(&self) -> Result<Option<f64>, Failure> {
        Ok(self.client()?.lease_time().map(|it| it.as_secs_f64()))
    }

    /// Returns the same client with another timeout.
    fn within(&self, seconds: f64) -> Result<Structures, Failure> {
        let client = Local::new(self.client()?.within(duration(seconds)?));
        Ok(Structures { client, keep_open: self.keep_open.clone(), timeout: Some(seconds) })
    }

    fn flush(&self) -> Sent {
        self.json(self.client()?.flush())
    }

    /// Like `flush`, but leaves the failures to a later call.
    fn earlier_commands(&self) -> Sent {
        self.json(self.client()?.earlier_commands())
    }

    fn list(&self) -> Sent {
        let output = |all: Vec<_>| text(Value::from_iter(all.into_iter().map(structure)));
        Ok(call(&self.keep_open, self.client()?.list(), output))
    }

    fn get(&self, name: &str, key: &str) -> Sent {
        Ok(call(&self.keep_open, self.map(name, None)?.get(key), |it| text(it.map(versioned))))
    }

    fn put(&self, name: &str, key: &str, json: &str, ttl: Option<f64>) -> Sent {
        self.json(self.map(name, ttl)?.put(key, &value(json)?))
    }

    fn compare_and_set(
        &self,
        name: &str,
        key: &str,
        version: Option<u64>,
        json: &str,
        ttl: Option<f64>,
    ) -> Sent {
        let write = self.map(name, ttl)?.compare_and_set(key, version, &value(json)?);
        self.json(write)
    }

    fn remove(&self, name: &str, key: &str, version: Option<u64>) -> Sent {
        let map = self.map(name, None)?;
        let write = version.map_or_else(|| map.remove(key), |it| map.compare_and_remove(key, it));
        self.json(write)
    }

    fn hold(&self, name: &str, key: &str, json: &str) -> Sent {
        let (map, key, value) = (self.map(name, None)?, key.to_string(), value(json)?);
        claim(&self.keep_open, move || map.hold(&key, &value), |key| Some(Held::Key(key)))
    }

    fn try_hold(&self, name: &str, key: &str, json: &str) -> Sent {
        let (map, key, value) = (self.map(name, None)?, key.to_string(), value(json)?);
        claim(&self.keep_open, move || map.try_hold(&key, &value), |key| key.map(Held::Key))
    }

    fn remove_all(&self, name: &str, prefix: &str) -> Sent {
        self.json(self.map(name, None)?.prefix(prefix).remove_all())
    }

    fn renew(&self, name: &str, key: &str, seconds: f64, version: Option<u64>) -> Sent {
        let (map, ttl) = (self.map(name, None)?, duration(seconds)?);
        self.json(
            version.map_or_else(|| map.renew(key, ttl), |it| map.compare_and_renew(key, it, ttl)),
        )
    }

    fn time_left(&self, name: &str, key: &str) -> Sent {
        let output = |time: Option<Duration>| text(time.map(|it| it.as_secs_f64()));
        Ok(call(&self.keep_open, self.map(name, None)?.time_left(key), output))
    }

    fn times_left(&self, name: &str, prefix: &str) -> Sent {
        Ok(call(&self.keep_open, self.map(name, None)?.prefix(prefix).times_left(), |times| {
            text(BTreeMap::from_iter(times.into_iter().map(|(key, it)| (key, it.as_secs_f64()))))
        }))
    }

    fn count_keys(&self, name: &str, prefix: &str) -> Sent {
        self.json(self.map(name, None)?.prefix(prefix).len())
    }

    fn changes_since(&self, name: &str, prefix: &str, version: u64) -> Sent {
        let watch = self.map(name, None)?.prefix(prefix).changes_since(version);
        Ok(call(&self.keep_open, watch, changes))
    }

    fn key_changes_since(&self, name: &str, key: &str, version: u64) -> Sent {
        Ok(call(&self.keep_open, self.map(name, None)?.key_changes_since(key, version), changes))
    }

    fn add(&self, name: &str, amount: i64) -> Sent {
        self.json(self.client()?.counter(name).add(amount))
    }

    fn set(&self, name: &str, number: i64) -> Sent {
        self.json(self.client()?.counter(name).set(number))
    }

    fn count(&self, name: &str) -> Sent {
        self.json(self.client()?.counter(name).get())
    }

    fn push(&self, name: &str, json: &str) -> Sent {
        self.json(self.client()?.queue(name).push(&value(json)?))
    }

    fn push_after(&self, name: &str, seconds: f64, json: &str) -> Sent {
        let push = self.client()?.queue(name).push_after(delay(seconds)?, &value(json)?);
        self.json(push)
    }

    fn waiting(&self, name: &str) -> Sent {
        self.json(self.client()?.queue::<Value>(name).waiting())
    }

    fn take(&self, name: &str, attempts: Option<u32>, delays: Option<Vec<f64>>) -> Sent {
        let mut queue = self.client()?.queue(name);
        if let Some(delays) = delays {
            queue = queue.delays(delays.into_iter().map(duration).collect::<Result<Vec<_>, _>>()?);
        }
        let queue = attempts.map_or_else(|| queue.clone(), |limit| queue.attempts(limit));
        claim(&self.keep_open, move || queue.take(), |job| Some(Held::Job(job)))
    }

    fn set_aside(&self, name: &str) -> Sent {
        Ok(call(&self.keep_open, self.client()?.queue::<Value>(name).set_aside(), |all| {
            jobs(all.into_iter().map(|it| ((it.id, it.attempts, it.error), it.json)))
        }))
    }

    fn jobs(&self, name: &str, state: &str, after: u64) -> Sent {
        let state: JobState = serde_json::from_value(state.into())?;
        let fields = |it: ListedJob| {
            let due_in = it.due_in().map(|time| time.as_secs_f64());
            ((it.id, it.attempts, it.error, it.worker, due_in), it.json)
        };
        let page = self.client()?.queue::<Value>(name).jobs(state, after);
        Ok(call(&self.keep_open, page, move |page| jobs(page.into_iter().map(fields))))
    }

    fn cancel(&self, name: &str, id: u64) -> Sent {
        self.json(self.client()?.queue::<Value>(name).cancel(id))
    }

    fn clear(&self, name: &str) -> Sent {
        self.json(self.client()?.queue::<Value>(name).clear())
    }

    fn retry(&self, name: &str, id: u64) -> Sent {
        self.json(self.client()?.queue::<Value>(name).retry(id))
    }

    fn discard(&self, name: &str, id: u64) -> Sent {
        self.json(self.client()?.queue::<Value>(name).discard(id))
    }

    fn acquire(&self, name: &str, published: Option<&str>) -> Sent {
        let lock = self.lock(name, published)?;
        claim(&self.keep_open, move || lock.acquire(), |guard| Some(Held::Lock(guard)))
    }

    fn try_acquire(&self, name: &str, published: Option<&str>) -> Sent {
        let lock = self.lock(name, published)?;
        claim(&self.keep_open, move || lock.try_acquire(), |guard| guard.map(Held::Lock))
    }

    fn shards(&self, name: &str, count: u32) -> Result<Shards, Failure> {
        Ok(Shards(Local::new(self.client()?.shards(name, count)), self.keep_open.clone()))
    }

    fn owner(&self, name: &str) -> Sent {
        Ok(call(&self.keep_open, self.lock(name, None)?.owner(), |it| text(it.map(owner))))
    }

    fn break_lock(&self, name: &str, token: u64) -> Sent {
        self.json(self.lock(name, None)?.break_lock(token))
    }

    /// Sends a transaction. Each claim has a flag that finishes its job.
    fn commit(&self, claims: Vec<(Claim, bool)>, steps: Vec<Step>) -> Sent {
        let client = self.client()?;
        let mut all = client.transaction();
        for (claim, is_done) in claims {
            all = claim.add_to(all, is_done)?;
        }
        for Step { kind, name, key, json, number, seconds } in steps {
            all = match kind.as_str() {
                "if_version" => all.if_version(&self.map(&name, None)?, &key, number as u64),
                "if_empty" => all.if_empty(&self.map(&name, None)?.prefix(&key)),
                "remove_all" => all.remove_all(&self.map(&name, None)?.prefix(&key)),
                "put" => all.put(&self.map(&name, seconds)?, &key, &value(&json)?),
                "remove" => all.remove(&self.map(&name, None)?, &key),
                "add" => all.add(&client.counter(name), number),
                "set" => all.set(&client.counter(name), number),
                "push" => {
                    let delay = delay(seconds.unwrap_or_default())?;
                    all.push_after(&client.queue(name), delay, &value(&json)?)
                }
                _ => return Err(Failure::new("invalid", format!("unknown kind of step: {kind}"))),
            };
        }
        Ok(call(&self.keep_open, all.commit(), |it| text((it.versions, it.sums, it.jobs))))
    }
}
