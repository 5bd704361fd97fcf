//! How the threads of the library wait, and how they call the code of the program.
//!
//! May use: nothing.
//!
//! - `program_log` passes messages to the logger of the program.
//! - `callback_guard` detects a callback that waits for its own node.
//! - `plain_mutex` is a lock that does not delay the thread of a node on a busy host.
//! - `spin_wait` and `yielding` let a thread poll before it sleeps. The benchmarks include both
//!   files, so they must not import from `crate`.

pub mod callback_guard;
pub mod plain_mutex;
pub mod program_log;
pub mod spin_wait;
#[cfg(all(test, feature = "tracing"))]
pub(crate) mod testing;
pub mod yielding;
