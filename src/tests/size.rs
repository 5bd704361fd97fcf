//! The size of the tests, which environment variables select. The tests in the folder `tests` include
//! this file, too.
//!
//! | variable | effect |
//! |---|---|
//! | `TEST_SIZE=full` | all cases, rounds and seeds. This needs an optimized build. The default is `small` |
//! | `SEEDS=N`, `FIRST=S` | the number of seeds of each simulation, and the first one |

use std::env;
use std::ops::Range;

pub fn is_full_size() -> bool {
    match env::var("TEST_SIZE").as_deref() {
        Ok("full") => true,
        Ok("small") | Err(_) => false,
        Ok(other) => panic!("TEST_SIZE must be `small` or `full`, and not {other:?}"),
    }
}

pub fn by_size<T>(small: T, full: T) -> T {
    if is_full_size() { full } else { small }
}

/// Returns the seeds of a simulation: one in a small test, and `full_count` in a full one.
pub fn seeds(full_count: u64) -> Range<u64> {
    let number = |name| env::var(name).ok().map(|text| text.parse().expect("a number"));
    let first = number("FIRST").unwrap_or(0);
    let count = number("SEEDS").unwrap_or(by_size(1, full_count));
    first..first + count
}
