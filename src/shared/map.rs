//! The public types `Map`, `Prefix` and `HeldKey`.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::client::ledger::WriteKind;

use super::attention::wait_for;
use super::changes::{Changes, Keys, Versioned, Watcher};
use super::claimer::{Claimer, OwnedClaim};
use super::connection::millis;
use super::error::Error;
use super::format::{Action, End, Query, Target, Text};
use super::operation::Operation;
use super::value::encode_value;
use super::writes;

/// A linearizable map from texts to values of the type `V`.
///
/// Each write gives its key a *version* that is greater than all earlier ones in the cluster.
pub struct Map<V> {
    claimer: Claimer,
    pub(super) name: Text,
    pub(super) ttl_ms: Option<u64>,
    skips_other_types: bool,
    value_type: PhantomData<fn(V) -> V>,
}

impl<V> Map<V> {
    pub(super) fn new(claimer: Claimer, name: Text) -> Map<V> {
        Map { claimer, name, ttl_ms: None, skips_other_types: false, value_type: PhantomData }
    }

    /// Returns a handle whose writes expire after this much cluster time, unless their key is written
    /// again. A key never expires early, but [a little late](crate::guide::shared#time). A held key
    /// does not expire.
    pub fn expiring(&self, ttl: Duration) -> Map<V> {
        Map { ttl_ms: Some(millis(ttl)), ..self.clone() }
    }

    /// Returns a handle whose watches continue past values of another type, and report their keys in
    /// [`Changes::other_types`]. By default, such a value makes them fail until it is replaced.
    pub fn skipping_other_types(&self) -> Map<V> {
        Map { skips_other_types: true, ..self.clone() }
    }

    /// Returns the keys that start with a text. They are read and watched with their whole names.
    pub fn prefix(&self, prefix: &str) -> Prefix<V> {
        Prefix { map: self.clone(), prefix: prefix.into() }
    }

    /// Returns the number of keys, without reading them.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> Operation<usize> {
        self.prefix("").len()
    }

    /// Removes a key. Returns whether it existed.
    pub fn remove(&self, key: &str) -> Operation<bool> {
        self.write(&writes::REMOVE, key, Ok(None), None, |version| version.is_some())
    }

    /// Removes a key if it has this version. Returns whether it had.
    pub fn compare_and_remove(&self, key: &str, version: u64) -> Operation<bool> {
        self.write(&writes::COMPARE_AND_REMOVE, key, Ok(None), Some(version), |version| {
            version.is_some()
        })
    }

    pub(super) fn encode(&self, value: &V) -> Result<Text, Error>
    where
        V: Serialize + DeserializeOwned,
    {
        encode_value(value, self.claimer.checks_values)
    }

    fn write<T: 'static>(
        &self,
        kind: &'static WriteKind,
        key: &str,
        value: Result<Option<Text>, Error>,
        expected: Option<u64>,
        finish: fn(Option<u64>) -> T,
    ) -> Operation<T> {
        let write = value.map(|value| {
            let ttl_ms = self.ttl_ms.filter(|_| value.is_some());
            Action::Write { map: self.name.clone(), key: key.into(), value, expected, ttl_ms }
        });
        self.claimer.connection.write(kind, write, finish)
    }
}

impl<V: Serialize + DeserializeOwned + Send + 'static> Map<V> {
    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Operation<Option<Versioned<V>>> {
        let (connection, map) = (self.claimer.connection.clone(), self.name.clone());
        let key = Text::from(key);
        Operation::start(async move {
            let query = Query::Get { map: map.clone(), key: key.clone() };
            let item: Option<(u64, String)> = connection.ask(query).await?;
            item.map(|(version, json)| Versioned::decode(&map, &key, version, &json)).transpose()
        })
    }

    /// Sets a key, and returns its version.
    pub fn put(&self, key: &str, value: &V) -> Operation<u64> {
        self.write(&writes::PUT, key, self.encode(value).map(Some), None, Option::unwrap_or_default)
    }

    /// Sets a key if it has this version, or with `None` if it is missing. Returns the new version,
    /// or `None` if nothing has changed.
    pub fn compare_and_set(
        &self,
        key: &str,
        version: Option<u64>,
        value: &V,
    ) -> Operation<Option<u64>> {
        let (value, expected) = (self.encode(value).map(Some), Some(version.unwrap_or(0)));
        self.write(&writes::COMPARE_AND_SET, key, value, expected, |version| version)
    }

    /// Sets a key that exists only as long as the returned guard is held. Like a lock, it ends with
    /// the lease or the member of this client.
    ///
    /// It replaces an ordinary key, too. A later write changes the value, and the key stays held. The
    /// guard is lost if the key is removed, or if another call holds it. No time to live applies.
    pub fn hold(&self, key: &str, value: &V) -> Operation<HeldKey> {
        let (Map { claimer, name: map, .. }, key) = (self.clone(), key.into());
        let value = self.encode(value);
        wait_for("hold", &self.name, async move {
            Ok(HeldKey(claimer.acquire(Target::Key { map, key, value: value? }).await?.0))
        })
    }

    /// Waits until the map has changed after this version, and returns the changes. With version 0,
    /// returns the whole map at once.
    ///
    /// No change is missed, also across snapshots and restarts, but only the newest value of a key
    /// is reported. A wait costs nothing while other maps are written.
    pub fn changes_since(&self, version: u64) -> Operation<Changes<V>> {
        self.watch(Keys::Prefix(Text::default()), version)
    }

    /// Like [`changes_since`](Map::changes_since), for one key. A wait costs nothing while other
    /// keys are written.
    pub fn key_changes_since(&self, key: &str, version: u64) -> Operation<Changes<V>> {
        self.watch(Keys::One(key.into()), version)
    }

    fn watch(&self, keys: Keys, version: u64) -> Operation<Changes<V>> {
        let Map { claimer, name: map, skips_other_types, .. } = self.clone();
        let watcher = Watcher { connection: claimer.connection, map, keys, skips_other_types };
        Operation::start(watcher.changes(version))
    }
}

/// The keys of a [`Map`] that start with a text.
pub struct Prefix<V> {
    map: Map<V>,
    prefix: Text,
}

impl<V> Prefix<V> {
    /// Returns the number of these keys. The node counts them, and sends none.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> Operation<usize> {
        let Prefix { map: Map { claimer, name: map, .. }, prefix } = self.clone();
        Operation::start(async move { claimer.connection.ask(Query::Count { map, prefix }).await })
    }
}

impl<V: Serialize + DeserializeOwned + Send + 'static> Prefix<V> {
    /// Like [`Map::changes_since`], for these keys. With version 0, returns all of them at once. The
    /// node checks a wait after writes to any key of the map.
    pub fn changes_since(&self, version: u64) -> Operation<Changes<V>> {
        self.map.watch(Keys::Prefix(self.prefix.clone()), version)
    }
}

/// A key that this client [holds](Map::hold). Dropping it removes the key, without blocking.
#[must_use = "the key is removed when the guard is dropped"]
pub struct HeldKey(pub(super) OwnedClaim);

impl HeldKey {
    /// Returns the fencing token, which is the version that [`Map::hold`] has given the key.
    pub fn token(&self) -> u64 {
        self.0.token
    }

    /// Returns whether this process still holds the key, like
    /// [`LockGuard::is_held`](super::LockGuard::is_held). Keys have no delay, so the key can be gone
    /// or replaced until the next confirmation before this is `false`.
    pub fn is_held(&self) -> bool {
        !self.0.time_left().is_zero()
    }

    /// Waits until the key is lost, like [`LockGuard::lost`](super::LockGuard::lost). Hold it again
    /// then, if the process still runs.
    pub fn lost(&self) -> Operation<()> {
        self.0.lost()
    }

    /// Removes the key, and waits until this is committed. Fails with [`Error::Lost`] if the key was
    /// lost before.
    pub fn release(self) -> Operation<()> {
        self.0.release(End::NotDone)
    }
}

impl<V> Clone for Map<V> {
    fn clone(&self) -> Map<V> {
        Map { claimer: self.claimer.clone(), name: self.name.clone(), ..*self }
    }
}

impl<V> Clone for Prefix<V> {
    fn clone(&self) -> Prefix<V> {
        Prefix { map: self.map.clone(), prefix: self.prefix.clone() }
    }
}

impl<V> fmt::Debug for Prefix<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Prefix").field(&self.map.name).field(&self.prefix).finish()
    }
}

impl fmt::Debug for HeldKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HeldKey").field("token", &self.token()).finish()
    }
}

impl<V> fmt::Debug for Map<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Map").field(&self.name).finish()
    }
}
