//! The state of all maps.
//!
//! A removed key stays as a *tombstone*, so that watchers learn of its removal. When the oldest
//! tombstone is dropped, its version becomes the *horizon* of its map. A watcher that is older than
//! the horizon receives the whole map.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use crate::Topic;
use crate::shared::format::Page;

use super::journal::{Journal, cost};
use super::timers::{Timer, Timers};

/// Maximum number of tombstones in all maps. Part of the format.
const MAX_TOMBSTONES: usize = 10_000;
/// A page gets no further keys when they cost this number of bytes.
const PAGE_BYTES: usize = 1 << 20;

/// A map in a snapshot: its name, its horizon, and each key with its version, value and timer.
pub(super) type SavedMap<Text> = (Text, u64, Vec<(Text, u64, Option<Text>, Option<Timer>)>);

#[derive(Clone, Default)]
pub(super) struct Maps {
    by_name: BTreeMap<Arc<str>, MapState>,
    /// The map of each tombstone, by version.
    tombstones: BTreeMap<u64, Arc<str>>,
    /// The horizon of the maps that have neither keys nor tombstones.
    pub horizon: u64,
    timers: Timers<(Arc<str>, Arc<str>)>,
}

#[derive(Clone, Default)]
struct MapState {
    /// The version and the value of each key. A tombstone has no value.
    items: BTreeMap<Arc<str>, (u64, Option<Arc<str>>)>,
    by_version: BTreeMap<u64, Arc<str>>,
    horizon: u64,
}

pub(super) fn topic(map: &str, key: Option<&str>) -> Topic {
    Topic::new((map, key))
}

impl Maps {
    /// Returns the version and the value of a key.
    pub fn get(&self, map: &str, key: &str) -> Option<(u64, &str)> {
        let (version, value) = self.by_name.get(map)?.items.get(key)?;
        Some((*version, value.as_deref()?))
    }

    /// Sets or removes a key, and returns its new version.
    pub fn write(
        &mut self,
        (map, key): (&str, &str),
        value: Option<&str>,
        ttl_ms: Option<u64>,
        journal: &mut Journal,
    ) -> u64 {
        let version = journal.next_number();
        self.insert((map, key), (version, value), ttl_ms.map(|ms| (ms, None)), journal);
        journal.changes.extend([topic(map, None), topic(map, Some(key))]);
        if self.tombstones.len() > MAX_TOMBSTONES {
            self.drop_oldest_tombstone();
        }
        version
    }

    fn insert(
        &mut self,
        (map, key): (&str, &str),
        (version, value): (u64, Option<&str>),
        timer: Option<Timer>,
        journal: &mut Journal,
    ) {
        let (name, key): (Arc<str>, Arc<str>) = (map.into(), key.into());
        let new_map = || MapState { horizon: self.horizon, ..MapState::default() };
        let state = self.by_name.entry(name.clone()).or_insert_with(new_map);
        let cost = |value: Option<&str>| value.map_or(0, |value| cost(&[map, &key, value]));
        if let Some((old_version, old_value)) = state.items.remove(&key) {
            state.by_version.remove(&old_version);
            self.tombstones.remove(&old_version);
            journal.bytes -= cost(old_value.as_deref());
        }
        journal.bytes += cost(value);
        state.items.insert(key.clone(), (version, value.map(Arc::from)));
        state.by_version.insert(version, key.clone());
        if value.is_none() {
            self.tombstones.insert(version, name.clone());
        }
        self.timers.set(&(name, key), timer.filter(|_| value.is_some()));
    }

    fn drop_oldest_tombstone(&mut self) {
        let (version, name) = self.tombstones.pop_first().expect("a tombstone");
        let state = self.by_name.get_mut(&name).expect("the map of a tombstone");
        state.items.remove(&state.by_version.remove(&version).expect("the key of a tombstone"));
        state.horizon = version;
        if state.items.is_empty() {
            self.by_name.remove(&name);
            self.horizon = version;
        }
    }

    /// Removes the keys that have expired.
    pub fn tick(&mut self, now_ms: u64, journal: &mut Journal) {
        for (map, key) in self.timers.tick(now_ms) {
            self.write((&map, &key), None, None, journal);
        }
    }

    /// Returns the next changes of a map or of one key, or `None` if there are none. See
    /// `Query::Changes`. A client that is ahead of `revision` knows another cluster.
    pub fn changes(
        &self,
        (map, key): (&str, Option<&str>),
        (after, base): (u64, u64),
        revision: u64,
    ) -> Option<Page> {
        let empty = MapState { horizon: self.horizon, ..MapState::default() };
        let state = self.by_name.get(map).unwrap_or(&empty);
        let item = key.and_then(|key| state.items.get(key));
        let horizon = if item.is_some() { 1 } else { state.horizon.max(1) };
        let is_reset = !(horizon..=revision).contains(&after.max(base));
        let (after, base) = if is_reset { (0, revision) } else { (after, base) };
        let versions = match (key, item) {
            (None, _) => (Bound::Excluded(after), Bound::Unbounded),
            (_, Some(&(version, _))) if version > after => {
                (Bound::Included(version), Bound::Included(version))
            }
            _ => (Bound::Excluded(revision), Bound::Unbounded),
        };
        let (mut items, mut bytes, mut last) = (Vec::new(), 0, after);
        for (&version, key) in state.by_version.range(versions) {
            if bytes >= PAGE_BYTES {
                return Some((is_reset, last, base, true, items));
            }
            let value = state.items[key].1.as_deref();
            if value.is_some() || version > base {
                (bytes, last) = (bytes + cost(&[key, value.unwrap_or_default()]), version);
                items.push((key.to_string(), version, value.map(str::to_string)));
            }
        }
        (is_reset || !items.is_empty()).then_some((is_reset, revision, base, false, items))
    }

    pub fn save(&self) -> Vec<SavedMap<&str>> {
        let maps = self.by_name.iter().map(|(name, state)| {
            let items = state.items.iter().map(|(key, (version, value))| {
                let timer = self.timers.get(&(name.clone(), key.clone()));
                (&**key, *version, value.as_deref(), timer)
            });
            (&**name, state.horizon, items.collect())
        });
        maps.collect()
    }

    /// Returns `None` if the versions are not unique, or exceed the revision.
    pub fn load(horizon: u64, saved: Vec<SavedMap<String>>, journal: &mut Journal) -> Option<Maps> {
        let mut maps = Maps { horizon, ..Maps::default() };
        for (name, horizon, items) in saved {
            let state = MapState { horizon, ..MapState::default() };
            maps.by_name.insert(name.as_str().into(), state).is_none().then_some(())?;
            for (key, version, value, timer) in items {
                let is_used = maps.by_name[&*name].by_version.contains_key(&version);
                (!is_used && version <= journal.revision).then_some(())?;
                maps.insert((&name, &key), (version, value.as_deref()), timer, journal);
            }
        }
        Some(maps)
    }
}
