//! Reads the changes of a map page by page, and waits for them.

use std::collections::{BTreeMap, BTreeSet};

use serde_core::de::DeserializeOwned;

use super::connection::{Connection, Wait};
use super::error::Error;
use super::format::v2::{Change, Page};
use super::format::{Query, Text, v1, v2};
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

pub(super) enum Keys {
    One(Text),
    Prefix(Text),
}

/// A call that waits for changes.
pub(super) struct Watcher {
    pub connection: Connection,
    pub map: Text,
    pub keys: Keys,
    pub skips_other_types: bool,
}

impl Watcher {
    pub async fn changes<V: DeserializeOwned>(self, mut since: u64) -> Result<Changes<V>, Error> {
        let wait = self.connection.start_wait()?;
        loop {
            let (cluster_changes, time) = (self.connection.cluster_changes(), wait.check_time());
            let page = self.read(&wait, since).await;
            if self.connection.cluster_changes() != cluster_changes {
                // Below feature level 3, the versions of a restored cluster stand for other writes.
                since = 0;
                continue;
            }
            match page? {
                Some(page) if page.is_reset || !page.items.is_empty() => return self.decode(page),
                // Only other keys have changed. If the time had passed, the read was linearizable.
                Some(page) => since = time.map(|()| page.after.max(page.base))?,
                None => {}
            }
        }
    }

    fn query(&self, after: u64, base: u64) -> Query {
        let map = self.map.clone();
        match &self.keys {
            Keys::One(key) => {
                v1::Query::Changes { map, key: Some(key.clone()), after, base }.into()
            }
            Keys::Prefix(prefix) if prefix.is_empty() => {
                v1::Query::Changes { map, key: None, after, base }.into()
            }
            Keys::Prefix(prefix) => {
                v2::Query::Changes { map, prefix: prefix.clone(), after, base }.into()
            }
        }
    }

    /// Returns all pages as one, or `None` if nothing has changed for a few seconds.
    async fn read(&self, wait: &Wait, since: u64) -> Result<Option<Page>, Error> {
        let first = match since {
            0 => Some(wait.connection.ask(self.query(0, 0)).await?),
            _ => wait.round(&self.query(since, 0)).await?,
        };
        let Some(mut all): Option<Page> = first else { return Ok(None) };
        while all.has_more
            && let Some(mut next) =
                wait.connection.try_ask::<Page>(&self.query(all.after, all.base)).await?
        {
            if !next.is_reset {
                all.items.append(&mut next.items);
                (next.is_reset, next.items) = (all.is_reset, all.items);
            }
            all = next;
        }
        Ok(Some(all))
    }

    fn decode<V: DeserializeOwned>(&self, page: Page) -> Result<Changes<V>, Error> {
        let (changed, removed, other_types) = Default::default();
        let (version, is_complete) = (page.after.max(page.base), page.is_reset);
        let mut changes = Changes { version, is_complete, changed, removed, other_types };
        // A key that has changed between two pages appears in both.
        let newest = BTreeMap::from_iter(page.items.iter().map(|change| (&change.key, change)));
        for Change { key, version, value } in newest.into_values() {
            match value.as_ref().map(|json| Versioned::decode(&self.map, key, *version, json)) {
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
