//! The calls that one connection has sent and for which it has no result, and the room for more.
//!
//! A node returns one result for each call. Until then, the call takes room at the node, even if it
//! has ended at the client or has moved to another node. Each connection numbers its calls itself, so
//! a call that returns to a connection is a new one there.

use std::collections::{BTreeMap, BTreeSet};

use crate::remote::call::{Lane, Lanes};
use crate::remote::wire::{self, MAX_IN_FLIGHT};
use crate::types::encoding::reader::put_varint;
use crate::types::ids::Time;
use crate::types::limit::Limit;

use super::calls::{OpenCall, Stamp};

/// Only the overtaking lanes may use one in this number of the calls in flight.
const URGENT_SHARE: usize = 64;
/// Calls wait while those in flight have this length, in bytes. Otherwise a slow node would have to
/// disconnect a fast client.
const MAX_BYTES: Limit<usize> = Limit::new(32 << 20, 1..=5_000);
/// A call of this length can keep a slow node busy, in bytes.
const LONG_BYTES: usize = 256 << 10;

/// Returns the maximum number of watches in flight. They can last for hours, so commands need room of
/// their own.
pub(super) fn max_watches() -> usize {
    MAX_IN_FLIGHT.get() - MAX_IN_FLIGHT.get().div_ceil(8)
}

#[derive(Debug)]
struct Sent<T> {
    open: Box<OpenCall<T>>,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct InFlight<T> {
    /// By their numbers on this connection.
    open: Lanes<BTreeMap<u64, Sent<T>>>,
    /// The numbers of the calls that only the node still has.
    withdrawn: Lanes<BTreeSet<u64>>,
    /// The withdrawn reads whose cancellation is not sent yet.
    cancels: BTreeSet<u64>,
    /// The length of the calls in `open`.
    bytes: usize,
    last_number: u64,
}

impl<T> InFlight<T> {
    pub(super) fn new() -> InFlight<T> {
        let (open, withdrawn, cancels) = Default::default();
        InFlight { open, withdrawn, cancels, bytes: 0, last_number: 0 }
    }

    fn len_of(&self, lane: Lane) -> usize {
        self.open[lane].len() + self.withdrawn[lane].len()
    }

    /// Returns the number of results that the node owes.
    pub(super) fn len(&self) -> usize {
        Lane::ALL.into_iter().map(|lane| self.len_of(lane)).sum()
    }

    pub(super) fn has_room(&self, lane: Lane) -> bool {
        match lane {
            Lane::Report | Lane::Urgent => self.len() < MAX_IN_FLIGHT.get(),
            Lane::Watch if self.len_of(lane) >= max_watches() => false,
            _ => {
                self.len() < MAX_IN_FLIGHT.get() - MAX_IN_FLIGHT.get().div_ceil(URGENT_SHARE)
                    && self.bytes < MAX_BYTES.get()
            }
        }
    }

    /// Returns whether a call should end soon, which a watch need not.
    pub(super) fn has_short_calls(&self) -> bool {
        Lane::ALL.into_iter().any(|lane| lane != Lane::Watch && !self.open[lane].is_empty())
    }

    /// Returns the most attempts of a costly call. That is a long one, or a query, whose answer may be long.
    pub(super) fn costly_attempts(&self) -> u32 {
        let is_costly = |sent: &&Sent<T>| {
            sent.bytes >= LONG_BYTES || matches!(sent.open.call.lane(), Lane::Query | Lane::Local)
        };
        let costly = self.open.0.iter().flat_map(BTreeMap::values).filter(is_costly);
        costly.map(|sent| sent.open.attempts()).max().unwrap_or(0)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &OpenCall<T>> {
        self.open.0.iter().flat_map(BTreeMap::values).map(|sent| &*sent.open)
    }

    /// Appends a call to a message. The earlier commands of its lane must be here, or have ended.
    pub(super) fn put(
        &mut self,
        (lane, mut open): (Lane, Box<OpenCall<T>>),
        stamp: Stamp,
        message: &mut Vec<u8>,
        now: Time,
    ) {
        let first = self.open[lane].first_key_value().map(|(_, sent)| sent.open.seq);
        let (floor, start) = (first.unwrap_or(open.seq).min(open.seq), message.len());
        self.last_number += 1;
        put_varint(message, self.last_number);
        open.put(stamp, floor, message, now);
        let bytes = message.len() - start;
        self.bytes += bytes;
        self.open[lane].insert(self.last_number, Sent { open, bytes });
    }

    pub(super) fn has_cancels(&self) -> bool {
        !self.cancels.is_empty()
    }

    /// Appends the cancellations to a message.
    pub(super) fn put_cancels(&mut self, message: &mut Vec<u8>) {
        for number in std::mem::take(&mut self.cancels) {
            put_varint(message, number);
            wire::put_cancel(message);
        }
    }

    /// Frees the room of a call that has its result. Returns the call unless it was withdrawn.
    pub(super) fn on_result(&mut self, number: u64, is_ok: bool) -> Option<Box<OpenCall<T>>> {
        let found = Lane::ALL.into_iter().find_map(|it| Some((it, self.open[it].remove(&number)?)));
        let Some((lane, Sent { open, bytes })) = found else {
            self.withdrawn.0.iter_mut().for_each(|lane| _ = lane.remove(&number));
            self.cancels.remove(&number);
            return None;
        };
        self.bytes -= bytes;
        // An earlier command that has timed out must not be sent again after this one.
        while is_ok
            && open.call.is_command()
            && let Some(first) = self.open[lane].first_entry()
            && *first.key() < number
            && !first.get().open.is_pending()
        {
            self.withdrawn[lane].insert(*first.key());
            self.bytes -= first.remove().bytes;
        }
        Some(open)
    }

    /// Removes and returns the calls that `selects` accepts. Their room stays taken.
    pub(super) fn withdraw(
        &mut self,
        mut selects: impl FnMut(&mut OpenCall<T>) -> bool,
    ) -> Vec<Box<OpenCall<T>>> {
        let mut calls = Vec::new();
        for lane in Lane::ALL {
            let open = self.open[lane].iter_mut();
            let selected = open.filter_map(|(number, it)| selects(&mut it.open).then_some(*number));
            for number in Vec::from_iter(selected) {
                let Some(Sent { open, bytes }) = self.open[lane].remove(&number) else { continue };
                self.bytes -= bytes;
                self.withdrawn[lane].insert(number);
                self.cancels.extend((!open.call.is_write()).then_some(number));
                calls.push(open);
            }
        }
        calls
    }
}
