//! The size of the state, and its limit.

use std::collections::BTreeMap;

use log::Level;

use crate::client::extension::log_in_machine;
use crate::shared::format::{MAX_STATE_BYTES, Refusal, Text, refusal};

use super::Shared;
use super::journal::refuse;

/// Bytes that each map and each queue counts for its own tables. Part of the format.
const STRUCTURE_BYTES: usize = 1280;
/// Bytes beyond the limit that only claims may use. Part of the format.
const RESERVE_BYTES: usize = 16 << 20;
/// The percentage of the limit from which the log warns, and the one below which it starts again.
const WARNING_PERCENT: (usize, usize) = (80, 70);

/// The purpose of a write.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Use {
    Data,
    /// A transaction of a lock's owner may use half of the reserve, for its progress.
    Fenced,
    /// A full queue must not end the registry or the singleton of another service.
    Claim,
}

impl Shared {
    /// Returns the size that counts towards [`MAX_STATE_BYTES`].
    pub(super) fn bytes(&self) -> usize {
        let structures = self.maps.len() + self.queues.len();
        self.journal.bytes + usize::from(self.past.is_over()) * structures * STRUCTURE_BYTES
    }

    pub(super) fn use_of_key(&self, map: &Text, key: &Text) -> Use {
        self.claims.holder_of_key(&(map.clone(), key.clone())).map_or(Use::Data, |_| Use::Claim)
    }

    pub(super) fn has_room(&self, added: usize, purpose: Use) -> bool {
        let reserve = match purpose {
            Use::Claim if self.past.is_over() => RESERVE_BYTES,
            Use::Fenced if self.past.is_over() => RESERVE_BYTES / 2,
            _ => 0,
        };
        self.bytes() + added <= MAX_STATE_BYTES + reserve
    }

    /// Checks that items with the cost `added` can replace those with the cost `removed`. A full
    /// state can still shrink.
    pub(super) fn check_room(
        &self,
        added: usize,
        removed: usize,
        purpose: Use,
    ) -> Result<(), Refusal> {
        if added <= removed || self.has_room(added - removed, purpose) {
            return Ok(());
        }
        let mut text =
            format!("the structures would exceed {MAX_STATE_BYTES} bytes; remove keys or jobs");
        // All nodes store the same reply.
        if self.past.is_over() {
            text = format!("{text}. {}", self.describe_largest());
        }
        Err(refuse(refusal::LIMIT, text))
    }

    fn describe_largest(&self) -> String {
        let of = |kind, sizes: &BTreeMap<Text, usize>| {
            Vec::from_iter(sizes.iter().map(|(name, bytes)| (*bytes, kind, name.clone())))
        };
        let mut all = [of("map", &self.maps.large.0), of("queue", &self.queues.large.0)].concat();
        all.sort_unstable_by(|a, b| b.cmp(a));
        let largest = all.iter().take(3).map(|(bytes, kind, name)| {
            format!(", and the {kind} {name:?} has {} MiB", bytes >> 20)
        });
        let (maps, queues) = (self.maps.len(), self.queues.len());
        format!("There are {maps} maps and {queues} queues{}", String::from_iter(largest))
    }

    pub(super) fn warn_if_nearly_full(&mut self) {
        let (percent, (from, until)) = (self.bytes() / (MAX_STATE_BYTES / 100), WARNING_PERCENT);
        if percent >= from && !self.has_warned {
            let (mebibytes, largest) = (MAX_STATE_BYTES >> 20, self.describe_largest());
            log_in_machine(
                Level::Warn,
                format_args!(
                    "the shared structures use {percent} % of their {mebibytes} MiB, after which writes \
                     fail. {largest}"
                ),
            );
        }
        if percent < until && self.has_warned {
            log_in_machine(
                Level::Warn,
                format_args!("the shared structures have room again: they use {percent} %"),
            );
        }
        self.has_warned = percent >= if self.has_warned { until } else { from };
    }
}
