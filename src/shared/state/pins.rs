//! Keeps the remaining pages of the reads that are in progress at this node.
//!
//! A read in pages must return the keys at one version. Without a *pin*, it has to follow the changes
//! until it has caught up, which a fast writer can prevent forever. A pin shares its keys and values
//! with the state, and is not part of it. If the pin is gone, the read continues with the current
//! state, and gets a new pin.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

use crate::monotonic_time;
use crate::shared::format::{Change, MAX_STATE_BYTES, Page, Text};

use super::journal::PAGE_BYTES;
use super::maps::cost_in_page;

/// Maximum number of pins. Together, they also cost at most `MAX_STATE_BYTES`.
const MAX_PINS: usize = 256;
/// Time after which a pin is dropped if its client requests no further page.
const MAX_IDLE_TIME: Duration = Duration::from_secs(15);

/// The arguments of the query for a page.
#[derive(PartialEq)]
pub(super) struct Cursor {
    pub map: Text,
    pub prefix: Text,
    pub after: u64,
    pub base: u64,
    /// The revision of the state that the pin shows.
    pub pinned_at: u64,
}

struct Pin {
    next: Cursor,
    changes: VecDeque<Change>,
    bytes: usize,
    used_at: Duration,
}

/// Queries cannot change the state machine, so the pins have a lock.
#[derive(Default)]
pub(super) struct Pins(Mutex<Vec<Pin>>);

/// A copy of the state has no reads in progress.
impl Clone for Pins {
    fn clone(&self) -> Pins {
        Pins::default()
    }
}

impl Pins {
    /// Keeps the changes that follow the cursor. Returns `false` if there is no room for them.
    pub fn add<'a, I: Iterator<Item = &'a Change>>(
        &self,
        next: Cursor,
        changes: impl Fn() -> I,
    ) -> bool {
        let mut pins = self.0.lock();
        drop_idle(&mut pins);
        if pins.len() >= MAX_PINS {
            return false;
        }
        let room = MAX_STATE_BYTES - pins.iter().map(|pin| pin.bytes).sum::<usize>();
        let add = |sum: usize, change| Some(sum + cost_in_page(change)).filter(|sum| *sum <= room);
        let Some(bytes) = changes().try_fold(0, add) else {
            return false;
        };
        let changes = changes().cloned().collect();
        pins.push(Pin { next, changes, bytes, used_at: monotonic_time() });
        true
    }

    /// Removes the page at this cursor from its pin, and returns it.
    pub fn take_page(&self, cursor: &Cursor) -> Option<Page> {
        let mut pins = self.0.lock();
        let position = pins.iter().position(|pin| pin.next == *cursor)?;
        let (pin, mut items, mut bytes) = (&mut pins[position], Vec::new(), 0);
        while bytes < PAGE_BYTES
            && let Some(change) = pin.changes.pop_front()
        {
            (pin.next.after, bytes) = (change.version, bytes + cost_in_page(&change));
            items.push(change);
        }
        (pin.bytes, pin.used_at) = (pin.bytes - bytes, monotonic_time());
        let has_more = !pin.changes.is_empty();
        let after =
            if has_more { pin.next.after } else { pins.swap_remove(position).next.pinned_at };
        let pinned_at = has_more.then_some(cursor.pinned_at);
        Some(Page { is_reset: false, after, base: cursor.base, has_more, pinned_at, items })
    }

    /// Drops the pins of clients that are gone. Only after a write do they keep values of their own.
    pub fn on_write(&mut self) {
        drop_idle(self.0.get_mut());
    }
}

fn drop_idle(pins: &mut Vec<Pin>) {
    pins.retain(|pin| monotonic_time().saturating_sub(pin.used_at) < MAX_IDLE_TIME);
}
