//! Computes the share of a process from the held keys in the map of its shards.
//!
//! Each process that takes part holds a *seat*, `process/ID`. It holds `shard/NUMBER` while it has the
//! lock of this shard or waits for it, so one watch shows all free shards.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::shared::changes::Changes;

const SEAT: &str = "process/";
const SHARD: &str = "shard/";

/// The value of each key. Processes of later releases read it, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub count: u32,
    /// The number of shards above which this process takes no more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// The first version of the key, if it has changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    /// The random place of a process among those that get a shard more than the others. A key that
    /// 0.2.0 has stored has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<u64>,
}

pub fn seat_key(process: u64) -> String {
    format!("{SEAT}{process:016x}")
}

pub fn shard_key(number: u32) -> String {
    format!("{SHARD}{number}")
}

/// The part of the shards that belongs to one process.
#[derive(Debug, PartialEq, Eq)]
pub struct Share {
    pub size: usize,
    /// The place of the process, and the number of processes.
    rank: (usize, usize),
}

impl Share {
    /// Orders the free shards, so that each process starts at another one.
    pub fn rotate(&self, free: &mut [u32]) {
        free.rotate_left(free.len() * self.rank.0 / self.rank.1);
    }
}

/// A copy of the map. `since` is set in all records.
#[derive(Default)]
pub struct Division {
    pub version: u64,
    seats: BTreeMap<String, Record>,
    shards: BTreeMap<u32, Record>,
}

impl Division {
    pub fn update(&mut self, changes: Changes<Record>) {
        if changes.is_complete {
            *self = Division::default();
        }
        self.version = changes.version;
        let removed = changes.removed.into_iter().map(|key| (key, None));
        let changed = changes.changed.into_iter().map(|(key, item)| {
            (key, Some(Record { since: item.value.since.or(Some(item.version)), ..item.value }))
        });
        for (key, record) in removed.chain(changed) {
            match (key.strip_prefix(SHARD).and_then(|it| it.parse().ok()), record) {
                (Some(number), Some(record)) => _ = self.shards.insert(number, record),
                (Some(number), None) => _ = self.shards.remove(&number),
                (None, Some(record)) if key.starts_with(SEAT) => _ = self.seats.insert(key, record),
                (None, _) => _ = self.seats.remove(&key),
            }
        }
    }

    /// Returns the number of processes.
    pub fn seats(&self) -> usize {
        self.seats.len()
    }

    /// Returns the token of the key of a shard, unless it is free.
    pub fn key_token(&self, number: u32) -> Option<u64> {
        self.shards.get(&number)?.since
    }

    /// Returns the count of a process that disagrees with this one, and has come before it.
    pub fn earlier_count(&self, count: u32, since: u64) -> Option<u32> {
        let is_earlier = |it: &&Record| it.count != count && it.since < Some(since);
        self.seats.values().chain(self.shards.values()).find(is_earlier).map(|record| record.count)
    }

    /// Returns the share of the seat that exists since this version, or `None` if the copy lacks it.
    pub fn share(&self, count: u32, since: u64) -> Option<Share> {
        let mut seats = Vec::from_iter(self.seats.values().filter(|it| it.count == count));
        // By age, the same processes would get the remainders of all names.
        seats.sort_by_key(|seat| (seat.order, seat.since));
        let rank = seats.iter().position(|seat| seat.since == Some(since))?;
        let limits = Vec::from_iter(seats.iter().map(|seat| seat.limit.unwrap_or(count)));
        Some(Share { size: share_size(count, &limits, rank), rank: (rank, seats.len()) })
    }

    /// Returns the free shards.
    pub fn free(&self, count: u32) -> Vec<u32> {
        // With two counts, different numbers can stand for the same work.
        let may_take = self.shards.values().all(|record| record.count == count);
        (0..count).filter(|it| may_take && !self.shards.contains_key(it)).collect()
    }
}

/// Deals the shards to the processes in turn. So no share grows when a process joins, and none shrinks when
/// one leaves, which moves few shards.
fn share_size(count: u32, limits: &[u32], rank: usize) -> usize {
    let takers = |round| (0..limits.len()).filter(move |taker| limits[*taker] > round);
    (0..count).flat_map(takers).take(count as usize).filter(|taker| *taker == rank).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(count: u32, limits: &[u32]) -> Vec<usize> {
        Vec::from_iter((0..limits.len()).map(|rank| share_size(count, limits, rank)))
    }

    #[test]
    fn shares_are_even_and_a_change_moves_only_the_shards_of_one_process() {
        for (count, processes) in
            [1, 7, 64].into_iter().flat_map(|it| (1..70).map(move |n| (it, n)))
        {
            let (few, more) =
                (sizes(count, &vec![count; processes]), sizes(count, &vec![count; processes + 1]));
            assert_eq!(few.iter().sum::<usize>(), count as usize);
            assert!(few[0] - few[processes - 1] <= 1, "{few:?}");
            for leaving in 0..=processes {
                let mut others = more.clone();
                others.remove(leaving);
                assert!(others.iter().zip(&few).all(|(a, b)| a <= b), "{more:?} and {few:?}");
            }
        }
    }

    #[test]
    fn the_remainder_goes_by_order() {
        let mut division = Division::default();
        for (since, order) in (1..).zip([9, 8, 2, 1]) {
            let record = Record { count: 2, limit: None, since: Some(since), order: Some(order) };
            division.seats.insert(seat_key(since), record);
        }
        assert_eq!([1, 2, 3, 4].map(|since| division.share(2, since).unwrap().size), [0, 0, 1, 1]);
    }

    #[test]
    fn the_others_take_what_a_process_does_not_want() {
        assert_eq!(sizes(10, &[1, 10, 10]), [1, 5, 4]);
        assert_eq!(sizes(10, &[1, 0, 2]), [1, 0, 2]);
    }
}
