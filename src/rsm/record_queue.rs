//! A queue of short records, which are stored one after another in chunks of memory.
//!
//! A full chunk never changes, so a snapshot shares it instead of copying its records.

use std::collections::VecDeque;

use bytes::Bytes;

/// Maximum length of a chunk in bytes. It divides 2^32, so that positions can wrap around.
const CHUNK_BYTES: u32 = 64 * 1024;

/// Identifies a record. It is used again after 4 GiB of later records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position(u32);

#[derive(Default)]
pub(super) struct RecordQueue {
    /// The positions of the records, oldest first.
    positions: VecDeque<Position>,
    full: VecDeque<Bytes>,
    /// The chunk after the full ones.
    open: Vec<u8>,
    /// The position of the first byte of the first chunk.
    base: u32,
}

impl RecordQueue {
    pub fn len(&self) -> usize {
        self.positions.len()
    }

    /// Adds the record that `write` appends, which has at most `max_bytes` bytes.
    #[inline]
    pub fn push(&mut self, max_bytes: usize, write: impl FnOnce(&mut Vec<u8>)) -> Position {
        if self.open.len() + max_bytes > CHUNK_BYTES as usize {
            let next = Vec::with_capacity(CHUNK_BYTES as usize);
            self.full.push_back(std::mem::replace(&mut self.open, next).into());
        }
        let offset = self.full.len() as u32 * CHUNK_BYTES + self.open.len() as u32;
        let position = Position(self.base.wrapping_add(offset));
        write(&mut self.open);
        assert!(self.open.len() <= CHUNK_BYTES as usize, "a record exceeds {max_bytes} bytes");
        self.positions.push_back(position);
        self.free_unused_chunk();
        position
    }

    /// Removes the oldest record.
    pub fn pop(&mut self) {
        self.positions.pop_front();
        self.free_unused_chunk();
    }

    #[inline]
    fn free_unused_chunk(&mut self) {
        if self.positions.front().is_some_and(|first| self.offset(*first) >= CHUNK_BYTES) {
            self.full.pop_front();
            self.base = self.base.wrapping_add(CHUNK_BYTES);
        }
    }

    /// Returns the bytes from the start of the `n`th record to the end of its chunk.
    #[inline]
    pub fn nth(&self, n: usize) -> Option<&[u8]> {
        self.get(*self.positions.get(n)?)
    }

    /// Like `nth`, for a position. Returns `None` if the record was removed.
    #[inline]
    pub fn get(&self, position: Position) -> Option<&[u8]> {
        let (first, last) = (self.positions.front()?, self.positions.back()?);
        let offset = self.offset(position);
        (self.offset(*first)..=self.offset(*last)).contains(&offset).then(|| {
            let chunk = self.full.get((offset / CHUNK_BYTES) as usize);
            &chunk.map_or(&self.open[..], |chunk| chunk)[(offset % CHUNK_BYTES) as usize..]
        })
    }

    /// Returns the bytes of all records. Copies only the last chunk.
    pub fn to_pieces(&self) -> Vec<Bytes> {
        let Some(first) = self.positions.front() else { return Vec::new() };
        let mut pieces = Vec::from_iter(self.full.iter().cloned());
        pieces.push(Bytes::copy_from_slice(&self.open));
        pieces[0] = pieces[0].slice(self.offset(*first) as usize..);
        pieces
    }

    fn offset(&self, position: Position) -> u32 {
        position.0.wrapping_sub(self.base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_their_bytes_across_chunks_and_when_positions_wrap_around() {
        for kept in [1, 2, 150] {
            let base = 0u32.wrapping_sub(3 * CHUNK_BYTES);
            let mut queue = RecordQueue { base, ..RecordQueue::default() };
            let record = |number: usize| vec![number as u8; 500 + number];
            let mut positions = Vec::new();
            for newest in 0..600 {
                if queue.len() == kept {
                    queue.pop();
                }
                positions.push(queue.push(1100, |out| out.extend(record(newest))));
                let live = (newest + 1).saturating_sub(kept)..newest + 1;
                for (number, position) in positions.iter().enumerate() {
                    let start = queue.get(*position).map(|bytes| bytes[0]);
                    assert_eq!(start, live.contains(&number).then_some(number as u8));
                }
                assert!(queue.to_pieces().concat() == Vec::from_iter(live.map(record)).concat());
                assert!(queue.full.len() <= 3, "chunks without records are freed");
            }
        }
    }
}
