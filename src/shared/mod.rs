//! Maps, counters, queues and locks that all members and remote clients of a cluster share.
//!
//! [`Shared`] is their state machine, and a [`SharedClient`] uses them. See the
//! [guide](crate::guide::shared).
//!
//! ```
//! use kontiki::shared::{Shared, SharedClient};
//! use kontiki::{Config, RaftNode};
//!
//! let config = Config::local(["node0"])?.state_machine(|_| Shared::default());
//! let node = RaftNode::new(config, "node0")?;
//! node.start()?;
//! let shared = SharedClient::new(&node);
//!
//! let flags = shared.map::<bool>("flags");
//! flags.put("beta", &true).wait()?;
//! assert!(flags.get("beta").wait()?.is_some_and(|flag| flag.value));
//!
//! let guard = shared.lock("backup").acquire().wait()?;
//! println!("the backup runs with the fencing token {}", guard.token());
//! # Ok::<(), kontiki::BoxError>(())
//! ```

// This folder uses only the public items of the crate.
//
// - `state` is the state machine, and `format` contains its commands and queries.
// - `client` creates the handles in `map`, `counter`, `lock` and `queue`. They send their requests
//   through a `connection`, and return an `operation`.
// - Locks and queues both use a `claim`, which the `claimer` acquires. `tenure` makes its decisions
//   without I/O. The thread in `keeper` confirms and releases claims.
// - `tests` runs `state` and `tenure` with faults. It mirrors the steps of `claimer` and `keeper`.

mod claim;
mod claimer;
mod client;
mod connection;
mod counter;
mod error;
mod format;
mod keeper;
mod lock;
mod map;
mod operation;
mod queue;
mod state;
mod tenure;
#[cfg(test)]
mod tests;

pub use self::client::SharedClient;
pub use self::connection::MAX_WAITS;
pub use self::counter::Counter;
pub use self::error::Error;
pub use self::format::{MAX_CLAIMS, MAX_NAME_BYTES, MAX_STATE_BYTES, MAX_VALUE_BYTES};
pub use self::lock::{Lock, LockGuard, Owner};
pub use self::map::{Changes, Map, Versioned};
pub use self::operation::Operation;
pub use self::queue::{Job, Queue};
pub use self::state::Shared;
