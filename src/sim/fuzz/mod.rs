//! Fuzz targets, which verify that bytes from outside cannot harm a node.
//!
//! Each function takes any bytes, turns them into an input of one part of the library, and asserts
//! the guarantees of this part. The targets run with random inputs in every `cargo test`, and
//! guided by coverage in `tests/fuzz`.
//!
//! ```text
//!   decoder      the bytes are a datagram, part, message or operation
//!   reassembler  a sender, a network and an attacker send fragments to a receiver
//!   config       the bytes are the config file
//!   engine       three nodes receive corrupted, repeated and forged datagrams
//! ```
//!
//! This module is not part of normal builds.

pub(crate) mod cluster;
mod config;
pub(crate) mod decoder;
mod engine;
pub(crate) mod message_gen;
mod reassembler;

pub use self::config::config;
pub use self::decoder::decoder;
pub use self::engine::engine;
#[cfg(test)]
pub(crate) use self::message_gen::message_of;
pub use self::reassembler::reassembler;

/// Reads a fuzzer input as a sequence of decisions. After the end of the input, all decisions are
/// zero, so that shorter inputs lead to simpler tests.
struct Feed<'a> {
    bytes: &'a [u8],
}

impl<'a> Feed<'a> {
    fn new(bytes: &'a [u8]) -> Feed<'a> {
        Feed { bytes }
    }

    fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    fn byte(&mut self) -> u8 {
        self.take(1).first().copied().unwrap_or(0)
    }

    /// Returns the next `count` bytes, or fewer at the end of the input.
    fn take(&mut self, count: usize) -> &'a [u8] {
        let (taken, rest) = self.bytes.split_at(count.min(self.bytes.len()));
        self.bytes = rest;
        taken
    }

    /// Returns a number below `limit`, which must not be 0. Uses one byte if that is enough.
    fn below(&mut self, limit: usize) -> usize {
        let high = if limit > 256 { usize::from(self.byte()) << 8 } else { 0 };
        (high | usize::from(self.byte())) % limit
    }

    fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    fn u64(&mut self) -> u64 {
        self.take(8).iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Returns a number that is likely to reveal errors: close to 0, `u64::MAX`, a power of two or
    /// one of the `known` numbers. Sometimes returns any number.
    fn number(&mut self, known: &[u64]) -> u64 {
        let choice = usize::from(self.byte());
        match choice % 8 {
            0 => (choice / 8) as u64,
            1 => u64::MAX - (choice / 8) as u64,
            2 => 1 << (self.byte() % 64),
            3 => (1_u64 << (self.byte() % 64)).wrapping_sub(1),
            4 => self.u64(),
            _ if known.is_empty() => u64::from(self.byte()),
            _ => {
                let near = u64::from(self.byte() % 8);
                known[choice / 8 % known.len()].wrapping_add(near).wrapping_sub(3)
            }
        }
    }
}
