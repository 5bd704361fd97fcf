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

// - `state` is the state machine, and `format` contains its commands and queries. `legacy` converts
//   those of earlier releases.
// - `client` creates the handles in `map`, `counter`, `lock`, `queue` and `transaction`. They send
//   their requests through a `requester`, and return an `operation`. `changes` reads and watches a
//   map, `listing` describes the structures, and `value` and `reply` convert values and replies. `writes`
//   recognizes the refusal in a reply that nobody reads.
// - Locks, jobs and held keys are claims. The `protocol` makes all decisions about them, without I/O.
//   The `driver` sends its requests, and `guards` has the futures and guards of the program.
//   `attention` notices a call for which nobody waits.
// - `shards` divides work with locks and held keys. It runs in the same driver.
// - `tests` runs `state` and `protocol` with faults.

mod attention;
mod changes;
mod client;
mod counter;
mod driver;
mod error;
mod format;
mod guards;
mod legacy;
mod listing;
mod lock;
mod map;
mod operation;
mod protocol;
mod queue;
mod reply;
mod requester;
mod shards;
mod state;
#[cfg(test)]
mod tests;
mod transaction;
mod value;
mod writes;

pub use self::changes::{Changes, Versioned};
pub use self::client::SharedClient;
pub use self::counter::Counter;
pub use self::error::{Error, Loss};
pub use self::format::{MAX_CLAIMS, MAX_LABEL_BYTES, MAX_LISTED, MAX_NAME_BYTES};
pub use self::format::{MAX_DELAYS, MAX_ERROR_BYTES, MAX_STATE_BYTES, MAX_STEPS, MAX_VALUE_BYTES};
pub use self::listing::{JobState, ListedJob, LockDelay, Owner, Structure, StructureKind};
pub use self::lock::{Lock, LockGuard};
pub use self::map::{HeldKey, Map, Prefix};
pub use self::operation::Operation;
pub use self::queue::{Job, Queue, SetAsideJob};
pub use self::requester::MAX_WAITS;
pub use self::shards::{MAX_SHARDS, Shard, Shards};
pub use self::state::Shared;
pub use self::transaction::{Committed, Held, Transaction};
