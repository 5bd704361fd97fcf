//! The public type `Map`, and the results of its reads.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use serde_core::Serialize;
use serde_core::de::DeserializeOwned;

use super::connection::{Connection, Wait, decode_value, encode_value, millis};
use super::error::Error;
use super::format::{Action, Page, Query};
use super::operation::Operation;

/// A linearizable map from texts to values of the type `V`.
///
/// Each write gives its key a *version* that is greater than all earlier ones in the cluster.
pub struct Map<V> {
    connection: Connection,
    name: String,
    ttl_ms: Option<u64>,
    value_type: PhantomData<fn(V) -> V>,
}

/// A value in a [`Map`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned<V> {
    /// The value.
    pub value: V,
    /// The version of the write that has set it.
    pub version: u64,
}

/// The difference between an earlier version of a [`Map`] and a later one. A key that has changed
/// several times appears once.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changes<V> {
    /// The later version. Pass it to the next call.
    pub version: u64,
    /// Whether `changed` contains all keys. Forget all others then: the map no longer knows which
    /// ones were removed since the earlier version.
    pub is_complete: bool,
    /// The keys that were set, with their current values.
    pub changed: BTreeMap<String, Versioned<V>>,
    /// The keys that were removed, or have expired.
    pub removed: BTreeSet<String>,
}

impl<V> Changes<V> {
    /// Updates a copy of the map from the earlier version to the later one, which it returns.
    pub fn apply_to(self, copy: &mut BTreeMap<String, V>) -> u64 {
        if self.is_complete {
            copy.clear();
        }
        self.removed.iter().for_each(|key| drop(copy.remove(key)));
        copy.extend(self.changed.into_iter().map(|(key, item)| (key, item.value)));
        self.version
    }
}

impl<V> Map<V> {
    pub(super) fn new(connection: Connection, name: String) -> Map<V> {
        Map { connection, name, ttl_ms: None, value_type: PhantomData }
    }

    /// Returns a handle whose writes expire after this much cluster time, unless their key is written
    /// again. The voters need `tick_ms`. A key never expires early, but up to two ticks late, and
    /// the time without a leader does not count.
    pub fn expiring(&self, ttl: Duration) -> Map<V> {
        Map { ttl_ms: Some(millis(ttl)), ..self.clone() }
    }

    /// Removes a key. Returns whether it existed.
    pub fn remove(&self, key: &str) -> Operation<bool> {
        self.write(key, Ok(None), None, |version| version.is_some())
    }

    /// Removes a key if it has this version. Returns whether it had.
    pub fn compare_and_remove(&self, key: &str, version: u64) -> Operation<bool> {
        self.write(key, Ok(None), Some(version), |version| version.is_some())
    }

    fn write<T: 'static>(
        &self,
        key: &str,
        value: Result<Option<String>, Error>,
        expected: Option<u64>,
        finish: fn(Option<u64>) -> T,
    ) -> Operation<T> {
        let (Map { connection, name: map, ttl_ms, .. }, key) = (self.clone(), key.to_string());
        Operation::start_write(self.connection.as_remote(), async move {
            let value = value?;
            let ttl_ms = ttl_ms.filter(|_| value.is_some());
            connection
                .command(Action::Write { map, key, value, expected, ttl_ms })
                .await
                .map(finish)
        })
    }
}

impl<V: Serialize + DeserializeOwned + Send + 'static> Map<V> {
    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Operation<Option<Versioned<V>>> {
        let (map, key) = (self.clone(), key.to_string());
        Operation::start(async move {
            let query = Query::Get { map: map.name.clone(), key: key.clone() };
            let item: Option<(u64, String)> = map.connection.ask(query).await?;
            item.map(|(version, json)| map.decode(&key, version, &json)).transpose()
        })
    }

    /// Sets a key, and returns its version.
    pub fn put(&self, key: &str, value: &V) -> Operation<u64> {
        self.write(key, encode_value(value).map(Some), None, Option::unwrap_or_default)
    }

    /// Sets a key if it has this version, or with `None` if it is missing. Returns the new version,
    /// or `None` if nothing has changed.
    pub fn compare_and_set(
        &self,
        key: &str,
        version: Option<u64>,
        value: &V,
    ) -> Operation<Option<u64>> {
        self.write(key, encode_value(value).map(Some), Some(version.unwrap_or(0)), |version| {
            version
        })
    }

    /// Waits until the map has changed after this version, and returns the changes. With version 0,
    /// returns the whole map at once.
    ///
    /// No change is missed, also across snapshots and restarts, but only the newest value of a key
    /// is reported. A wait costs nothing while other maps are written.
    pub fn changes_since(&self, version: u64) -> Operation<Changes<V>> {
        Operation::start(self.clone().changes(None, version))
    }

    /// Like [`changes_since`](Map::changes_since), for one key. A wait costs nothing while other
    /// keys are written.
    pub fn key_changes_since(&self, key: &str, version: u64) -> Operation<Changes<V>> {
        Operation::start(self.clone().changes(Some(key.to_string()), version))
    }

    async fn changes(self, key: Option<String>, mut since: u64) -> Result<Changes<V>, Error> {
        let wait = self.connection.start_wait()?;
        loop {
            let cluster_changes = self.connection.cluster_changes();
            let changes = self.try_changes(&wait, key.as_ref(), since).await;
            if self.connection.cluster_changes() != cluster_changes {
                // The versions of a restored cluster stand for other writes.
                since = 0;
            } else if let Some(changes) = changes? {
                return Ok(changes);
            }
        }
    }

    /// Returns `None` if nothing has changed for a few seconds.
    async fn try_changes(
        &self,
        wait: &Wait,
        key: Option<&String>,
        since: u64,
    ) -> Result<Option<Changes<V>>, Error> {
        let query =
            |after, base| Query::Changes { map: self.name.clone(), key: key.cloned(), after, base };
        let mut page: Option<Page> = match since {
            0 => Some(wait.connection.ask(query(0, 0)).await?),
            _ => wait.round(&query(since, 0)).await?,
        };
        if page.is_none() {
            return Ok(None);
        }
        let (mut version, mut is_complete, mut items) = (since, false, BTreeMap::new());
        while let Some((is_reset, after, base, has_more, part)) = page.take() {
            if is_reset {
                (is_complete, items) = (true, BTreeMap::new());
            }
            version = after.max(base);
            items.extend(part.into_iter().map(|(key, version, json)| (key, (version, json))));
            if has_more {
                page = wait.connection.try_ask(&query(after, base)).await?;
            }
        }
        let (mut changed, mut removed) = (BTreeMap::new(), BTreeSet::new());
        for (key, item) in items {
            match item {
                (version, Some(json)) => {
                    _ = changed.insert(key.clone(), self.decode(&key, version, &json)?)
                }
                (_, None) => _ = removed.insert(key),
            }
        }
        Ok(Some(Changes { version, is_complete, changed, removed }))
    }

    fn decode(&self, key: &str, version: u64, json: &str) -> Result<Versioned<V>, Error> {
        let value = decode_value(json, || format!("the value of {key:?} in {:?}", self.name))?;
        Ok(Versioned { value, version })
    }
}

impl<V> Clone for Map<V> {
    fn clone(&self) -> Map<V> {
        Map { connection: self.connection.clone(), name: self.name.clone(), ..*self }
    }
}

impl<V> fmt::Debug for Map<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Map").field(&self.name).finish()
    }
}
