//! Random numbers from the operating system.

use std::io;

use crate::api::error::Error;
use crate::types::rng::Seed;

/// Returns a random number other than 0.
pub(crate) fn random_nonzero() -> Result<u64, Error> {
    loop {
        let number = getrandom::u64().map_err(no_random_numbers)?;
        if number != 0 {
            return Ok(number);
        }
    }
}

/// Returns a seed for the random number generators of a node.
pub(super) fn random_seed() -> Result<Seed, Error> {
    let mut seed = Seed::default();
    getrandom::fill(&mut seed).map_err(no_random_numbers)?;
    Ok(seed)
}

fn no_random_numbers(error: getrandom::Error) -> Error {
    Error::Io {
        doing: "generate a random number".to_string(),
        source: io::Error::other(error.to_string()),
    }
}
