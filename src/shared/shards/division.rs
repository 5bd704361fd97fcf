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
    /// The free shards in the order in which to ask for them. Each process starts at another one.
    pub free: Vec<u32>,
}

/// A copy of the map. `since` is set in all records.
#[derive(Default)]
pub struct Division {
    pub version: u64,
    records: BTreeMap<String, Record>,
}

impl Division {
    pub fn update(&mut self, mut changes: Changes<Record>) {
        for item in changes.changed.values_mut() {
            item.value.since.get_or_insert(item.version);
        }
        self.version = changes.apply_to(&mut self.records);
    }

    /// Returns the count of a process that disagrees with this one, and has come before it.
    pub fn earlier_count(&self, count: u32, since: u64) -> Option<u32> {
        let is_earlier = |it: &&Record| it.count != count && it.since < Some(since);
        self.records.values().find(is_earlier).map(|record| record.count)
    }

    /// Returns the share of the seat that exists since this version, or `None` if the copy lacks it.
    pub fn share(&self, count: u32, since: u64) -> Option<Share> {
        let with = |prefix| self.records.iter().filter(move |(key, _)| key.starts_with(prefix));
        let mut seats = Vec::from_iter(with(SEAT).map(|it| it.1).filter(|it| it.count == count));
        seats.sort_by_key(|seat| seat.since);
        let rank = seats.iter().position(|seat| seat.since == Some(since))?;
        // With two counts, different numbers can stand for the same work.
        let may_take = with(SHARD).all(|(_, record)| record.count == count);
        let is_free = |number: &u32| may_take && !self.records.contains_key(&shard_key(*number));
        let mut free = Vec::from_iter((0..count).filter(is_free));
        let first = free.len() * rank / seats.len();
        free.rotate_left(first);
        let limits = Vec::from_iter(seats.iter().map(|seat| seat.limit.unwrap_or(count)));
        Some(Share { size: share_size(count, &limits, rank), free })
    }
}

/// Deals the shards to the processes in turn, the oldest one first. So no share grows when a process
/// joins, and none shrinks when one leaves, which moves the fewest shards.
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
    fn the_others_take_what_a_process_does_not_want() {
        assert_eq!(sizes(10, &[1, 10, 10]), [1, 5, 4]);
        assert_eq!(sizes(10, &[1, 0, 2]), [1, 0, 2]);
    }
}
