//! Random number generators. The same seed produces the same run of a node. The runtime gets the
//! seed from the operating system.
//!
//! There are two generators, because one number of SplitMix64 reveals all later ones:
//!
//! - [`SecureRng`] generates numbers that are sent to other nodes: challenges, cluster ids and the
//!   rounds of pre-votes.
//! - [`Rng`] generates numbers that stay in the node, such as timeouts.

use std::fmt;

use ring::digest::{Context, SHA256};

/// The seed of a node's generators. Anyone who knows it can predict the node's challenges.
pub type Seed = [u8; 32];

/// The generators of one node.
#[derive(Clone, Debug)]
pub struct Generators {
    /// For numbers that stay in the node.
    pub local: Rng,
    /// For numbers that are sent to other nodes.
    pub secure: SecureRng,
}

impl Generators {
    /// Creates both generators from one seed.
    pub fn new(seed: Seed) -> Generators {
        let mut secure = SecureRng::new(seed);
        Generators { local: Rng::new(secure.next()), secure }
    }
}

/// A cryptographic generator: the SHA-256 of its seed and a counter. Its numbers reveal neither the
/// seed nor each other.
#[derive(Clone)]
pub struct SecureRng {
    seed: Seed,
    drawn: u64,
}

impl SecureRng {
    /// Creates a generator with this seed.
    pub fn new(seed: Seed) -> SecureRng {
        SecureRng { seed, drawn: 0 }
    }

    /// Returns the next number.
    pub fn next(&mut self) -> u64 {
        self.drawn += 1;
        let mut hash = Context::new(&SHA256);
        hash.update(&self.seed);
        hash.update(&self.drawn.to_le_bytes());
        hash.finish().as_ref().iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Returns the next number that is not 0, for fields where 0 means "none".
    pub fn next_nonzero(&mut self) -> u64 {
        loop {
            let number = self.next();
            if number != 0 {
                return number;
            }
        }
    }
}

/// Does not print the seed.
impl fmt::Debug for SecureRng {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecureRng").field("drawn", &self.drawn).finish_non_exhaustive()
    }
}

/// A fast generator (SplitMix64) for numbers that stay in the node.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator with this seed.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns the next number.
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "no number between {low} and {high}");
        match (high - low).checked_add(1) {
            Some(span) => low + self.next() % span,
            None => self.next(),
        }
    }
}
