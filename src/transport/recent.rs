//! Recognizes a datagram that an error message of the network quotes.

use std::collections::VecDeque;

use crate::types::ids::Time;

use super::frame::COMMON_HEADER_BYTES;

/// Number of datagrams that a link remembers. A host answers the first few that meet a closed port, and
/// then one each second.
const MAX_DATAGRAMS: usize = 128;
/// The age up to which a datagram counts, in microseconds. It is longer than any useful round trip.
const MAX_AGE_US: u64 = 2_000_000;

/// The bytes after the header, which contain the checksum or the counter of a datagram.
type Mark = [u8; 6];

#[derive(Debug, Default)]
pub(super) struct RecentDatagrams(VecDeque<(Mark, Time)>);

fn mark_of(datagram: &[u8]) -> Option<Mark> {
    datagram.get(COMMON_HEADER_BYTES..)?.first_chunk().copied()
}

impl RecentDatagrams {
    pub(super) fn on_sent(&mut self, datagram: &[u8], now: Time) {
        while self.0.len() >= MAX_DATAGRAMS
            || self.0.front().is_some_and(|(_, at)| now.since(*at) > MAX_AGE_US)
        {
            self.0.pop_front();
        }
        self.0.extend(mark_of(datagram).map(|mark| (mark, now)));
    }

    pub(super) fn contains(&self, quote: &[u8], now: Time) -> bool {
        self.0
            .iter()
            .any(|(mark, at)| Some(*mark) == mark_of(quote) && now.since(*at) <= MAX_AGE_US)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_enough_quote_of_a_recent_datagram_counts() {
        let mut recent = RecentDatagrams::default();
        recent.on_sent(&[1; 100], Time(0));
        let quotes: [&[u8]; 3] = [&[1; 52], &[1; 51], &[2; 100]];
        assert_eq!(quotes.map(|it| recent.contains(it, Time(MAX_AGE_US))), [true, false, false]);
        assert!(!recent.contains(&[1; 100], Time(MAX_AGE_US + 1)));
    }
}
