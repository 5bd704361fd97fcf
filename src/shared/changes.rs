//! Reads the changes of a map page by page, and waits for them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join;
use serde::de::DeserializeOwned;

use crate::client::Handle;

use super::error::Error;
use super::format::{Change, Page, Query, Text};
use super::requester::{Requester, Wait};
use super::value::decode_value;

/// A value in a [`Map`](super::Map).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned<V> {
    /// The value.
    pub value: V,
    /// The version of the write that has set it.
    pub version: u64,
}

/// The difference between an earlier version of a [`Map`](super::Map) and a later one. A key that has
/// changed several times appears once.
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
    /// The keys that were set to a value of another type. It is empty unless the handle
    /// [skips](super::Map::skipping_other_types) such values.
    pub other_types: BTreeSet<String>,
}

impl<V> Changes<V> {
    /// Updates a copy of the map from the earlier version to the later one, which it returns. Keys
    /// with values of other types leave the copy.
    pub fn apply_to(self, copy: &mut BTreeMap<String, V>) -> u64 {
        if self.is_complete {
            copy.clear();
        }
        self.removed.iter().chain(&self.other_types).for_each(|key| drop(copy.remove(key)));
        copy.extend(self.changed.into_iter().map(|(key, item)| (key, item.value)));
        self.version
    }
}

impl<V: DeserializeOwned> Versioned<V> {
    pub(super) fn decode(map: &str, key: &str, version: u64, json: &str) -> Result<Self, Error> {
        let value = decode_value(json, || format!("the value of {key:?} in {map:?}"))?;
        Ok(Versioned { value, version })
    }
}

pub(super) enum WatchedKeys {
    One(Text),
    Prefix(Text),
}

/// A call that waits for changes.
pub(super) struct Watcher {
    pub requester: Requester,
    pub map: Text,
    pub keys: WatchedKeys,
    pub skips_other_types: bool,
}

/// The pages that a read has received.
struct Pages<V> {
    version: u64,
    is_complete: bool,
    /// The last value of each key, or `None` if it was removed. A key that has changed between two pages
    /// appears in both.
    newest: BTreeMap<Text, Option<Result<Versioned<V>, Error>>>,
}

impl<V: DeserializeOwned> Pages<V> {
    fn new(is_complete: bool) -> Pages<V> {
        Pages { version: 0, is_complete, newest: BTreeMap::new() }
    }

    fn add(&mut self, map: &str, page: Page) {
        if page.is_reset {
            *self = Pages::new(true);
        }
        self.version = page.after.max(page.base);
        for Change { key, version, value } in page.items {
            match value.map(|json| Versioned::decode(map, &key, version, &json)) {
                // Otherwise, keys that come and go would add up.
                None if self.is_complete => self.newest.remove(&key),
                value => self.newest.insert(key, value),
            };
        }
    }
}

impl Watcher {
    pub async fn changes<V: DeserializeOwned>(self, mut since: u64) -> Result<Changes<V>, Error> {
        let wait = self.requester.start_wait()?;
        loop {
            let (cluster_changes, time) = (self.requester.cluster_changes(), wait.check_time());
            let read = self.read(&wait, since).await;
            if self.requester.cluster_changes() != cluster_changes {
                // The versions of another cluster stand for other writes.
                since = 0;
                continue;
            }
            match read? {
                Some(all) if all.is_complete || !all.newest.is_empty() => return self.collect(all),
                // Only other keys have changed. If the time had passed, the read was linearizable.
                Some(all) => since = time.map(|()| all.version)?,
                None => {}
            }
        }
    }

    /// Returns all pages as one, or `None` if nothing has changed for a few seconds.
    async fn read<V: DeserializeOwned>(
        &self,
        wait: &Wait,
        since: u64,
    ) -> Result<Option<Pages<V>>, Error> {
        let check_read_time = self.requester.timer();
        let Some(mut page) = self.first_page(wait, since).await? else { return Ok(None) };
        // A watch may have used its time for the wait, so its pages get the time of a request.
        let check_watch_time = wait.requester.timer();
        // The first page has followed the commands of the client.
        let (requester, mut all) = (wait.requester.with(Handle::detached), Pages::new(false));
        loop {
            let Page { after, base, has_more, pinned_at, .. } = page;
            let (true, WatchedKeys::Prefix(prefix)) = (has_more, &self.keys) else {
                all.add(&self.map, page);
                return Ok(Some(all));
            };
            if since == 0 { check_read_time() } else { check_watch_time() }?;
            let map = self.map.clone();
            let prefix = prefix.clone();
            let pinned_at = pinned_at.unwrap_or(0);
            let query = Query::Changes { map, prefix, after, base, pinned_at };
            // The next page is on its way while this one is decoded.
            let (next, ()) =
                join(requester.try_ask(&query), async { all.add(&self.map, page) }).await;
            let Some(next) = next? else { return Ok(Some(all)) };
            page = next;
        }
    }

    /// Reads all keys at once after version 0, and otherwise waits for a change.
    async fn first_page(&self, wait: &Wait, after: u64) -> Result<Option<Page>, Error> {
        let (map, base) = (self.map.clone(), 0);
        let query = match &self.keys {
            WatchedKeys::One(key) => Query::KeyChanges { map, key: key.clone(), after, base },
            WatchedKeys::Prefix(prefix) => {
                Query::Changes { map, prefix: prefix.clone(), after, base, pinned_at: 0 }
            }
        };
        if after == 0 {
            wait.requester.ask(query).await.map(Some)
        } else {
            wait.round(&query).await
        }
    }

    fn collect<V>(&self, pages: Pages<V>) -> Result<Changes<V>, Error> {
        let (changed, removed, other_types) = Default::default();
        let Pages { version, is_complete, newest } = pages;
        let mut changes = Changes { version, is_complete, changed, removed, other_types };
        for (key, value) in newest {
            match value {
                Some(Ok(item)) => _ = changes.changed.insert(key.to_string(), item),
                Some(Err(_)) if self.skips_other_types => {
                    _ = changes.other_types.insert(key.to_string())
                }
                Some(Err(error)) => return Err(error),
                None => _ = changes.removed.insert(key.to_string()),
            }
        }
        Ok(changes)
    }
}
