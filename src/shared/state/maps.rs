//! The state of all maps.
//!
//! A removed key stays as a *tombstone*, so that watchers learn of its removal. When the oldest
//! tombstone is dropped, its version becomes the *horizon* of its map. A watcher that is older than
//! the horizon, or than its cluster, receives the whole map.

use std::collections::BTreeMap;
use std::collections::btree_map::Range;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::thread;

use serde::{Deserialize, Serialize};

use crate::Topic;
use crate::shared::format::{Change, Page, Text};

use super::bulk::{take_if, take_range};
use super::journal::{EMPTY_REVISION, Journal, Large, PAGE_BYTES, cost};
use super::timers::{Timer, Timers};

/// Maximum number of tombstones in all maps. Part of the format.
pub(super) const MAX_TOMBSTONES: usize = 10_000;
/// A prefix with more keys is read in the order of the versions, so that no page sorts all of them.
const MAX_SORTED: usize = 4096;
/// After this number of changes to other keys, the watcher of a prefix gets an empty page. Otherwise,
/// each check would visit all changes since the start of its wait.
const MAX_SKIPPED: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMaps {
    pub horizon: u64,
    pub restored_at: u64,
    pub maps: Vec<SavedMap>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMap {
    pub name: Text,
    pub horizon: u64,
    pub items: Vec<SavedItem>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedItem {
    pub key: Text,
    pub version: u64,
    pub value: Option<Text>,
    pub timer: Option<Timer>,
}

#[derive(Clone, Default)]
pub(super) struct Maps {
    by_name: BTreeMap<Text, MapState>,
    /// The map of each tombstone, by version.
    tombstones: BTreeMap<u64, Text>,
    /// The horizon of the maps that have neither keys nor tombstones.
    horizon: u64,
    /// The revision after the last restore or the creation of the cluster, or 0.
    restored_at: u64,
    /// By map and key.
    pub timers: Timers<(Text, Text)>,
    /// The number of maps with keys.
    len: usize,
    pub large: Large,
}

#[derive(Clone, Default)]
struct MapState {
    items: BTreeMap<Text, Item>,
    /// The same items, so that a page needs no search for each key.
    by_version: BTreeMap<u64, Change>,
    /// The number of items that are not tombstones.
    len: usize,
    bytes: usize,
    horizon: u64,
}

#[derive(Clone)]
struct Item {
    version: u64,
    /// `None` for a tombstone.
    value: Option<Text>,
}

/// The keys that a watcher follows.
#[derive(Clone, Copy)]
pub(super) enum Keys<'a> {
    One(&'a str),
    Prefix(&'a str),
}

pub(super) fn topic(map: &str, keys: Keys) -> Topic {
    match keys {
        Keys::One(key) => Topic::new((map, Some(key))),
        Keys::Prefix(_) => Topic::new((map, None::<&str>)),
    }
}

pub(super) fn cost_of(map: &str, key: &str, value: Option<&Text>) -> usize {
    value.map_or(0, |value| cost(&[map, key, value]))
}

pub(super) fn cost_in_page(change: &Change) -> usize {
    cost(&[&change.key, change.value.as_deref().unwrap_or_default()])
}

/// Returns the lowest text above all that have this prefix, if there is one.
fn text_after(prefix: &str) -> Option<String> {
    let mut text = prefix.trim_end_matches(char::MAX).to_string();
    let next = (text.pop()?..=char::MAX).nth(1)?;
    text.push(next);
    Some(text)
}

impl Maps {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the cost of the keys with a prefix.
    pub fn bytes_of(&self, map: &str, prefix: &str) -> usize {
        let cost = |(key, item): (&Text, &Item)| cost_of(map, key, item.value.as_ref());
        self.by_name.get(map).map_or(0, |state| match prefix {
            "" => state.bytes,
            _ => state.with_prefix(prefix).map(cost).sum(),
        })
    }

    /// Returns the keys with a prefix, and their versions.
    pub fn keys<'a>(
        &'a self,
        map: &str,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a Text, u64)> + use<'a> {
        let items = self.by_name.get(map).into_iter().flat_map(|state| state.with_prefix(prefix));
        items.filter(|(_, item)| item.value.is_some()).map(|(key, item)| (key, item.version))
    }

    /// Returns the version and the value of a key.
    pub fn get(&self, map: &str, key: &str) -> Option<(u64, &Text)> {
        let item = self.by_name.get(map)?.items.get(key)?;
        Some((item.version, item.value.as_ref()?))
    }

    pub fn count(&self, map: &str, prefix: &str) -> usize {
        match prefix {
            "" => self.by_name.get(map).map_or(0, |state| state.len),
            _ => self.keys(map, prefix).count(),
        }
    }

    /// Returns the name of the first map with keys from this bound on.
    pub fn next_name(&self, from: Bound<&str>) -> Option<&Text> {
        let mut maps = self.by_name.range::<str, _>((from, Unbounded));
        maps.find_map(|(name, state)| (state.len > 0).then_some(name))
    }

    /// Sets or removes a key, and returns its new version.
    pub fn write(
        &mut self,
        (map, key): (Text, Text),
        value: Option<Text>,
        ttl_ms: Option<u64>,
        journal: &mut Journal,
    ) -> u64 {
        let version = journal.next_number();
        journal.changes.extend([Keys::Prefix(""), Keys::One(&key)].map(|keys| topic(&map, keys)));
        self.insert(map, SavedItem { key, version, value, timer: ttl_ms.map(Timer::new) }, journal);
        if self.tombstones.len() > MAX_TOMBSTONES {
            self.drop_oldest_tombstone();
        }
        version
    }

    fn insert(&mut self, map: Text, item: SavedItem, journal: &mut Journal) {
        let SavedItem { key, version, value, timer } = item;
        let new_map = || MapState { horizon: self.horizon, ..MapState::default() };
        let state = self.by_name.entry(map.clone()).or_insert_with(new_map);
        self.len -= usize::from(state.len > 0);
        let (added, mut removed) = (cost_of(&map, &key, value.as_ref()), 0);
        if let Some(old) = state.items.remove(&key) {
            state.by_version.remove(&old.version);
            state.len -= usize::from(old.value.is_some());
            self.tombstones.remove(&old.version);
            removed = cost_of(&map, &key, old.value.as_ref());
        }
        journal.bytes = journal.bytes + added - removed;
        self.large.resize(&map, &mut state.bytes, added, removed);
        match value {
            Some(_) => state.len += 1,
            None => _ = self.tombstones.insert(version, map.clone()),
        }
        self.len += usize::from(state.len > 0);
        self.timers.set(&(map, key.clone()), timer.filter(|_| value.is_some()));
        state
            .by_version
            .insert(version, Change { key: key.clone(), version, value: value.clone() });
        state.items.insert(key, Item { version, value });
    }

    /// Removes the first keys with a prefix, without tombstones. At least one further key must have this
    /// prefix. Another thread frees their memory, because a million keys would block the node.
    pub fn detach(&mut self, map: &Text, prefix: &str, count: usize, journal: &mut Journal) {
        let end = self.keys(map, prefix).nth(count).expect("a further key").0.clone();
        let state = self.by_name.get_mut(map).expect("a map with keys");
        let removed = take_range(&mut state.items, prefix, &*end);
        let mut bytes = 0;
        for (key, item) in &removed {
            bytes += cost_of(map, key, item.value.as_ref());
            if item.value.is_none() {
                state.items.insert(key.clone(), item.clone());
            }
        }
        let changes = state.take_changes(&removed);
        (state.len, journal.bytes) = (state.len - count, journal.bytes - bytes);
        self.large.resize(map, &mut state.bytes, 0, bytes);
        journal.changes.push(Topic::ALL);
        let timers = self.timers.take_range(&(map.clone(), prefix.into()), &(map.clone(), end));
        // Without a thread, the closure is dropped here.
        let free = move || drop((removed, changes, timers));
        let _ = thread::Builder::new().name("kontiki-free".to_string()).spawn(free);
    }

    fn drop_oldest_tombstone(&mut self) {
        let (version, name) = self.tombstones.pop_first().expect("a tombstone");
        let state = self.by_name.get_mut(&name).expect("the map of a tombstone");
        state.items.remove(&state.by_version.remove(&version).expect("a tombstone").key);
        state.horizon = version;
        if state.items.is_empty() {
            self.by_name.remove(&name);
            self.horizon = version;
        }
    }

    pub fn next_tick_ms(&self) -> Option<u64> {
        self.timers.next_tick_ms()
    }

    /// Returns the maps and the keys that have expired. The caller removes them.
    pub fn tick(&mut self, now_ms: u64, is_limited: bool) -> Vec<(Text, Text)> {
        self.timers.tick(now_ms, is_limited)
    }

    /// Lets all watchers start again, because they may know writes that the backup lacks.
    pub fn on_restore(&mut self, journal: &mut Journal) {
        self.restored_at = journal.next_number();
    }

    /// Returns the next changes, or `None` if there are none. See `Query::Changes`. A client that
    /// is ahead of `revision` knows another cluster.
    pub fn changes(
        &self,
        (map, keys): (&str, Keys),
        (after, base): (u64, u64),
        revision: u64,
    ) -> Option<Page> {
        let empty = MapState { horizon: self.horizon, ..MapState::default() };
        let (state, known) = (self.by_name.get(map).unwrap_or(&empty), after.max(base));
        let item = if let Keys::One(key) = keys { state.items.get(key) } else { None };
        let restored_at = if known == EMPTY_REVISION { 0 } else { self.restored_at };
        let horizon = match item {
            // The client knows this write, so a loop of `get` and a watch still waits.
            Some(item) if item.version == known && item.value.is_some() => 0,
            Some(_) => restored_at,
            None => restored_at.max(state.horizon),
        };
        let is_reset = !(horizon.max(1)..=revision).contains(&known);
        let (after, base) = if is_reset { (0, revision) } else { (after, base) };
        let mut page =
            Page { is_reset, after, base, has_more: false, items: Vec::new(), pinned_at: None };
        let mut bytes = 0;
        for change in self.unknown_changes((map, keys), (after, base)) {
            if bytes >= PAGE_BYTES {
                return Some(Page { has_more: true, ..page });
            }
            (page.after, bytes) = (change.version, bytes + cost_in_page(change));
            page.items.push(change.clone());
        }
        let has_skipped_many = || {
            matches!(keys, Keys::Prefix(prefix) if !prefix.is_empty())
                && state.changes_after(after).nth(MAX_SKIPPED).is_some()
        };
        (is_reset || !page.items.is_empty() || has_skipped_many())
            .then_some(Page { after: revision, ..page })
    }

    /// Returns the changes after the version `after`, except for removals up to the version `base`.
    pub fn unknown_changes<'a>(
        &'a self,
        (map, keys): (&str, Keys<'a>),
        (after, base): (u64, u64),
    ) -> impl Iterator<Item = &'a Change> + use<'a> {
        let changes = self.by_name.get(map).map(|state| state.changes_of(keys, after));
        changes.into_iter().flatten().filter(move |it| it.value.is_some() || it.version > base)
    }

    pub fn save(&self) -> SavedMaps {
        let maps = self.by_name.iter().map(|(name, state)| {
            let items = state.items.iter().map(|(key, item)| SavedItem {
                key: key.clone(),
                version: item.version,
                value: item.value.clone(),
                timer: self.timers.get(&(name.clone(), key.clone())),
            });
            SavedMap { name: name.clone(), horizon: state.horizon, items: items.collect() }
        });
        SavedMaps { horizon: self.horizon, restored_at: self.restored_at, maps: maps.collect() }
    }

    /// Returns `None` if the versions are not unique, or exceed the revision.
    pub fn load(saved: SavedMaps, journal: &mut Journal) -> Option<Maps> {
        let mut maps =
            Maps { horizon: saved.horizon, restored_at: saved.restored_at, ..Maps::default() };
        for SavedMap { name, horizon, items } in saved.maps {
            let state = MapState { horizon, ..MapState::default() };
            maps.by_name.insert(name.clone(), state).is_none().then_some(())?;
            for item in items {
                let is_used = maps.by_name[&name].by_version.contains_key(&item.version);
                (!is_used && item.version <= journal.revision).then_some(())?;
                maps.insert(name.clone(), item, journal);
            }
        }
        Some(maps)
    }
}

impl MapState {
    fn with_prefix(&self, prefix: &str) -> Range<'_, Text, Item> {
        let end = text_after(prefix);
        self.items.range::<str, _>((Included(prefix), end.as_deref().map_or(Unbounded, Excluded)))
    }

    /// Removes the changes of these former items, and returns their memory. It reads none of their keys,
    /// because each one would be a cache miss.
    fn take_changes(&mut self, removed: &BTreeMap<Text, Item>) -> Box<dyn Send> {
        if self.items.len() < removed.len() / 8 {
            let change = |item: &Item| (item.version, self.by_version[&item.version].clone());
            let rest = self.items.values().map(change).collect();
            return Box::new(std::mem::replace(&mut self.by_version, rest));
        }
        let live = removed.values().filter(|item| item.value.is_some());
        let mut versions = Vec::from_iter(live.map(|item| item.version));
        versions.sort_unstable();
        let mut versions = versions.into_iter().peekable();
        Box::new(take_if(&mut self.by_version, |(it, _)| versions.next_if_eq(it).is_some()))
    }

    fn changes_after(&self, after: u64) -> impl Iterator<Item = &Change> + Clone {
        self.by_version.range((Excluded(after), Unbounded)).map(|(_, change)| change)
    }

    /// Returns the keys that have changed after a version, in the order of their versions. It visits
    /// the keys of the prefix or the changed keys of the map, whichever are fewer.
    fn changes_of<'a>(
        &'a self,
        keys: Keys<'a>,
        after: u64,
    ) -> Box<dyn Iterator<Item = &'a Change> + 'a> {
        let mut items = match keys {
            Keys::One(key) => Vec::from_iter(self.items.get_key_value(key)),
            Keys::Prefix("") => return Box::new(self.changes_after(after)),
            Keys::Prefix(prefix) => {
                let (newer, matching) = (self.changes_after(after), self.with_prefix(prefix));
                let fewer = newer.clone().zip(matching.clone()).take(MAX_SORTED).count();
                if matching.clone().nth(fewer).is_some() {
                    return Box::new(newer.filter(move |it| it.key.starts_with(prefix)));
                }
                matching.collect()
            }
        };
        items.retain(|(_, item)| item.version > after);
        items.sort_unstable_by_key(|(_, item)| item.version);
        Box::new(items.into_iter().map(|(_, item)| &self.by_version[&item.version]))
    }
}
