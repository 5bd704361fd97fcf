//! The record of changes that all structures share.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Topic;
use crate::shared::format::{Refusal, Text};

/// Bytes that each key, counter and job counts in addition to its texts.
const ITEM_BYTES: usize = 128;
/// An answer gets no further items when they cost this number of bytes.
pub(super) const PAGE_BYTES: usize = 1 << 20;
/// The error of a full state names only structures with this size, so that it need not visit all.
const LARGE_BYTES: usize = 1 << 20;
/// The revision of the empty state in every cluster. The version 0 requests a whole map.
pub(super) const EMPTY_REVISION: u64 = 1;
/// The step of the revision at a restore whose clock is behind the revision.
const RESTORE_STEP: u64 = 1 << 32;
/// The highest time of a restore, which is in the year 2112. It leaves room below 2^53, up to which
/// all readers of JSON keep numbers exactly.
const MAX_RESTORE_US: u64 = 1 << 52;

/// Returns the size that an item with these texts counts.
pub(super) fn cost(texts: &[&str]) -> usize {
    ITEM_BYTES + texts.iter().map(|text| text.len()).sum::<usize>()
}

pub(super) fn refuse(reason: &str, text: impl Into<String>) -> Refusal {
    (reason.to_string(), text.into())
}

/// Returns the first items that fit into a page.
pub(super) fn page_of<T>(
    items: impl IntoIterator<Item = T>,
    cost: impl Fn(&T) -> usize,
) -> impl Iterator<Item = T> {
    let mut bytes = 0;
    items.into_iter().take_while(move |item| {
        let has_room = bytes < PAGE_BYTES;
        bytes += cost(item);
        has_room
    })
}

/// The sizes of the large structures of one kind.
#[derive(Clone, Default)]
pub(super) struct Large(pub BTreeMap<Text, usize>);

impl Large {
    /// Changes the size of a structure.
    pub fn resize(&mut self, name: &Text, bytes: &mut usize, added: usize, removed: usize) {
        let was_large = *bytes >= LARGE_BYTES;
        *bytes = *bytes + added - removed;
        if *bytes >= LARGE_BYTES {
            self.0.insert(name.clone(), *bytes);
        } else if was_large {
            self.0.remove(name);
        }
    }
}

#[derive(Clone)]
pub(super) struct Journal {
    /// The last number that was used as a version, a token, a ticket, a session or for a job.
    pub revision: u64,
    /// The total cost of all items.
    pub bytes: usize,
    /// The topics that have changed, for the watches of this node.
    pub changes: Vec<Topic>,
}

impl Default for Journal {
    fn default() -> Journal {
        Journal { revision: EMPTY_REVISION, bytes: 0, changes: Vec::new() }
    }
}

impl Journal {
    pub fn next_number(&mut self) -> u64 {
        self.revision += 1;
        self.revision
    }

    /// Skips the numbers that an earlier cluster, or another restore of the same backup, may have used.
    /// On average, a cluster uses fewer than one number per microsecond.
    pub fn skip_to(&mut self, unix_time: Duration) {
        let time_us = unix_time.as_micros().min(MAX_RESTORE_US.into()) as u64;
        self.revision =
            if time_us > self.revision { time_us } else { self.revision + RESTORE_STEP };
    }
}
