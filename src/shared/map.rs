//! The public types `Map`, `Prefix` and `HeldKey`.

use std::collections::BTreeMap;
use std::convert::identity;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{Tracking, WriteKind};

use super::attention::wait_for;
use super::changes::{Changes, Versioned, WatchedKeys, Watcher};
use super::error::{Error, Loss, in_time};
use super::format::{Action, ClaimCondition, Effect, End, HoldMode, Outcome, Query, Target, Text};
use super::guards::{ClaimClient, ClaimRef, OwnedClaim};
use super::operation::Operation;
use super::reply::{millis, required};
use super::value::encode_value;
use super::writes;

/// A linearizable map from texts to values of the type `V`.
///
/// Each write gives its key a *version* that is greater than all earlier ones in the cluster.
pub struct Map<V> {
    client: ClaimClient,
    pub(super) name: Text,
    pub(super) ttl_ms: Option<u64>,
    skips_other_types: bool,
    value_type: PhantomData<fn(V) -> V>,
}

impl<V> Map<V> {
    pub(super) fn new(client: ClaimClient, name: Text) -> Map<V> {
        Map { client, name, ttl_ms: None, skips_other_types: false, value_type: PhantomData }
    }

    /// Returns a handle whose writes expire after this much cluster time, unless their key is written
    /// again. A key never expires early, but [a little late](crate::guide::shared#time). A held key
    /// does not expire.
    ///
    /// One tick ends only about 4,000 keys, jobs or leases, so that it blocks no node.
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

    /// Returns the rest of a key's time to live, or `None` if it has none or is missing. The time can be up
    /// to a second too long.
    pub fn time_left(&self, key: &str) -> Operation<Option<Duration>> {
        let (requester, map, key) = (self.client.requester.clone(), self.name.clone(), key.into());
        Operation::start(async move {
            let time_ms: Option<u64> = requester.ask(Query::TimeLeft { map, key }).await?;
            Ok(time_ms.map(Duration::from_millis))
        })
    }

    /// Lets a key expire after this time from now. It keeps its version, so no watcher is woken. Returns
    /// whether the key exists. A held key still does not expire.
    pub fn renew(&self, key: &str, ttl: Duration) -> Operation<bool> {
        self.expire(&writes::RENEW, key, None, ttl)
    }

    /// Like [`renew`](Map::renew), if the key has this version. So a former owner of a key cannot prolong
    /// that of the next one. Returns whether it had the version.
    pub fn compare_and_renew(&self, key: &str, version: u64, ttl: Duration) -> Operation<bool> {
        self.expire(&writes::COMPARE_AND_RENEW, key, Some(version), ttl)
    }

    fn expire(
        &self,
        kind: &'static WriteKind,
        key: &str,
        expected: Option<u64>,
        ttl: Duration,
    ) -> Operation<bool> {
        let (map, key, ttl_ms) = (self.name.clone(), key.into(), millis(ttl));
        self.client.requester.write(
            kind,
            Ok(Action::Expire { map, key, ttl_ms, expected }),
            identity,
        )
    }

    pub(super) fn encode(&self, value: &V) -> Result<Text, Error>
    where
        V: Serialize + DeserializeOwned,
    {
        encode_value(value, self.client.checks_values)
    }

    fn write<T: 'static>(
        &self,
        kind: &'static WriteKind,
        key: &str,
        value: Result<Option<Text>, Error>,
        expected: Option<u64>,
        finish: fn(Option<u64>) -> T,
    ) -> Operation<T> {
        if let Ok(None) = value {
            self.client.forget_key(&self.name, key);
        }
        let write = value.and_then(|value| {
            // A missing key may be one that this client has lost.
            if expected == Some(0) {
                self.client.claim_of_key(&self.name, key)?;
            }
            let ttl_ms = self.ttl_ms.filter(|_| value.is_some());
            Ok(Action::Write { map: self.name.clone(), key: key.into(), value, expected, ttl_ms })
        });
        self.client.requester.write(kind, write, finish)
    }

    /// Returns whether any client [holds](Map::hold) this key.
    pub fn is_held(&self, key: &str) -> Operation<bool> {
        let requester = self.client.requester.clone();
        let query = Query::Vacancy { map: self.name.clone(), key: key.into() };
        Operation::start(async move {
            Ok(requester.try_ask::<serde::de::IgnoredAny>(&query).await?.is_none())
        })
    }
}

impl<V: Serialize + DeserializeOwned + Send + 'static> Map<V> {
    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Operation<Option<Versioned<V>>> {
        let (requester, map) = (self.client.requester.clone(), self.name.clone());
        let key = Text::from(key);
        Operation::start(async move {
            let query = Query::Get { map: map.clone(), key: key.clone() };
            let item: Option<(u64, String)> = requester.ask(query).await?;
            item.map(|(version, json)| Versioned::decode(&map, &key, version, &json)).transpose()
        })
    }

    /// Sets a key, and returns its version. If this client has [held](Map::hold) the key and lost it, the
    /// call fails with [`Error::Lost`], until the client holds the key again or removes it.
    pub fn put(&self, key: &str, value: &V) -> Operation<u64> {
        if let Some(claim) = self.client.claim_of_key(&self.name, key).transpose() {
            return self.put_if_held(claim, key, value);
        }
        self.write(&writes::PUT, key, self.encode(value).map(Some), None, Option::unwrap_or_default)
    }

    fn put_if_held(&self, claim: Result<ClaimRef, Error>, key: &str, value: &V) -> Operation<u64> {
        let action = claim.clone().and_then(|claim| {
            let (map, key, value) = (self.name.clone(), key.into(), self.encode(value)?);
            let effects = vec![Effect::Put { map, key, value, ttl_ms: None }];
            let claims = vec![ClaimCondition { id: claim.id, is_done: false }];
            Ok(Action::transaction(claims, effects))
        });
        let sent = self.client.requester.start_write(Tracking::Write(&writes::PUT_HELD), action);
        Operation::lazy(async move {
            match sent.await? {
                Outcome::Committed { mut versions, .. } => required(versions.pop()),
                Outcome::Lost { cause, .. } => Err(claim?.on_lost(cause)),
                Outcome::Conflict { .. } | Outcome::NotEmpty { .. } => required(None),
            }
        })
    }

    /// Sets a key if it has this version, or with `None` if it is missing. Returns the new version,
    /// or `None` if nothing has changed.
    ///
    /// You can safely repeat it with a version. With `None`, it can succeed again if the key was removed
    /// meanwhile.
    pub fn compare_and_set(
        &self,
        key: &str,
        version: Option<u64>,
        value: &V,
    ) -> Operation<Option<u64>> {
        let (value, expected) = (self.encode(value).map(Some), Some(version.unwrap_or(0)));
        self.write(&writes::COMPARE_AND_SET, key, value, expected, |version| version)
    }

    /// Replaces the value of a key by the result of a function, atomically, and returns the new value. The
    /// function receives `None` for a missing key. It runs again if another client has changed the key
    /// meanwhile.
    ///
    /// The function runs in the thread that waits, so this call starts only when you wait for it. After
    /// [`RequestError::Unknown`](crate::RequestError::Unknown), it may have taken effect once.
    pub fn modify(
        &self,
        key: &str,
        mut function: impl FnMut(Option<V>) -> V + Send + 'static,
    ) -> Operation<V> {
        let (map, key) = (self.clone(), key.to_string());
        wait_for("modify", &self.name, async move {
            loop {
                let (version, old) = map.get(&key).await?.map(|it| (it.version, it.value)).unzip();
                let value = function(old);
                let write = map.compare_and_set(&key, version, &value);
                if write.await?.is_some() {
                    return Ok(value);
                }
            }
        })
    }

    /// Sets a key that exists only as long as the returned guard is held. Like a lock, it ends with
    /// the lease or the member of this client.
    ///
    /// It replaces an ordinary key, and takes over the key of another holder, such as the former process
    /// of a service. But if this client has lost the key, it waits until no other client holds it.
    ///
    /// A later write changes the value, and the key stays held. No time to live applies.
    ///
    /// A key that is lost in an outage stays for a second after the cluster answers again. So if its
    /// service holds it again, no watcher sees a gap, unless the lease has ended or the member was marked
    /// down.
    pub fn hold(&self, key: &str, value: &V) -> Operation<HeldKey> {
        wait_for("hold", &self.name, self.claim(key, value, HoldMode::Replace))
    }

    /// Like [`hold`](Map::hold), but returns `None` if the key exists.
    pub fn try_hold(&self, key: &str, value: &V) -> Operation<Option<HeldKey>> {
        wait_for("try_hold", &self.name, self.claim(key, value, HoldMode::IfAbsent).map(in_time))
    }

    /// Like `try_hold`, but also takes the key if this client has lost it and the cluster still keeps it.
    pub(super) fn try_resume(&self, key: &str, value: &V) -> Operation<Option<HeldKey>> {
        let mut map = self.clone();
        map.client.requester = map.client.requester.within(Some(Duration::ZERO));
        Operation::lazy(map.claim(key, value, HoldMode::Resume).map(in_time))
    }

    fn claim(
        &self,
        key: &str,
        value: &V,
        mode: HoldMode,
    ) -> impl Future<Output = Result<HeldKey, Error>> + use<V> {
        let (Map { client, name: map, .. }, key, value) =
            (self.clone(), key.into(), self.encode(value));
        async move {
            Ok(HeldKey(client.acquire(Target::Key { map, key, value: value?, mode }).await?.0))
        }
    }

    /// Waits until the map has changed after this version, and returns the changes. With version 0,
    /// returns the whole map at once.
    ///
    /// No change is missed, also across snapshots and restarts, but only the newest value of a key
    /// is reported. A wait costs nothing while other maps are written.
    ///
    /// The cluster remembers the last 10,000 removals. A watcher that is further behind, or whose version
    /// is from an earlier cluster, receives [all keys](Changes::is_complete).
    ///
    /// A large answer arrives in pages of 1 MiB, and shows the map at one version. The node keeps the
    /// remaining pages, so writers cannot delay the end of the read.
    ///
    /// Every three seconds, a watcher confirms with a linearizable read that its node is not disconnected.
    /// So a wait fails with [`Error::Request`] in an outage.
    pub fn changes_since(&self, version: u64) -> Operation<Changes<V>> {
        self.watch(WatchedKeys::Prefix(Text::default()), version)
    }

    /// Like [`changes_since`](Map::changes_since), for one key. A wait costs nothing while other
    /// keys are written.
    pub fn key_changes_since(&self, key: &str, version: u64) -> Operation<Changes<V>> {
        self.watch(WatchedKeys::One(key.into()), version)
    }

    fn watch(&self, keys: WatchedKeys, version: u64) -> Operation<Changes<V>> {
        let Map { client, name: map, skips_other_types, .. } = self.clone();
        let watcher = Watcher { requester: client.requester, map, keys, skips_other_types };
        Operation::start(watcher.changes(version))
    }
}

/// The keys of a [`Map`] that start with a text.
pub struct Prefix<V> {
    map: Map<V>,
    prefix: Text,
}

impl<V> Prefix<V> {
    pub(super) fn parts(&self) -> (Text, Text) {
        (self.map.name.clone(), self.prefix.clone())
    }

    /// Removes all these keys in one command, and returns their number.
    pub fn remove_all(&self) -> Operation<usize> {
        let ((map, prefix), client) = (self.parts(), &self.map.client);
        client.forget_prefix(&map, &prefix);
        client.requester.write(
            &writes::REMOVE_ALL,
            Ok(Action::RemovePrefix { map, prefix }),
            identity,
        )
    }

    /// Like [`Map::time_left`], for those of these keys that expire. Thousands of them need several
    /// reads, between which they can change.
    pub fn times_left(&self) -> Operation<BTreeMap<String, Duration>> {
        let ((map, prefix), requester) = (self.parts(), self.map.client.requester.clone());
        Operation::start(async move {
            let (mut all, mut first, check_time) =
                (BTreeMap::new(), prefix.clone(), requester.timer());
            loop {
                let query = Query::TimesLeft { map: map.clone(), prefix: prefix.clone(), first };
                let page: Vec<(Text, u64)> = requester.ask(query).await?;
                let Some((last, _)) = page.last() else { return Ok(all) };
                check_time()?;
                first = format!("{}\0", &**last).into();
                all.extend(
                    page.iter().map(|(key, ms)| (key.to_string(), Duration::from_millis(*ms))),
                );
            }
        })
    }

    /// Returns the number of these keys. The node counts them, and sends none.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> Operation<usize> {
        let Prefix { map: Map { client, name: map, .. }, prefix } = self.clone();
        Operation::start(async move { client.requester.ask(Query::Count { map, prefix }).await })
    }
}

impl<V: Serialize + DeserializeOwned + Send + 'static> Prefix<V> {
    /// Like [`Map::changes_since`], for these keys. With version 0, returns all of them at once. The
    /// node checks a wait after writes to any key of the map.
    pub fn changes_since(&self, version: u64) -> Operation<Changes<V>> {
        self.map.watch(WatchedKeys::Prefix(self.prefix.clone()), version)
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
    /// or replaced a moment before this is `false`.
    pub fn is_held(&self) -> bool {
        self.loss().is_none()
    }

    /// Returns why the key is lost, or `None` while it is held. Never blocks.
    pub fn loss(&self) -> Option<Loss> {
        self.0.loss()
    }

    /// See [`LockGuard::keep_alive`](super::LockGuard::keep_alive).
    pub fn keep_alive(&self) {
        self.0.keep_alive();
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
        Map { client: self.client.clone(), name: self.name.clone(), ..*self }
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
