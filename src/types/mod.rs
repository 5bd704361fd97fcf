//! The values that all other folders share: ids, time, entries, memberships and snapshots, and
//! their frozen encodings.
//!
//! May use: nothing.
//!
//! - `ids` and `role`: terms, indexes, times, the identity of a node, and its role.
//! - `log_entry`, `internal_entry` and `operation`: log entries and their contents.
//! - `comparison_step`: the operations that compare the states. `time_limit` bounds their hashes.
//! - `command_number`: the request ids that remote clients generate.
//! - `fingerprint`: distinguishes a retry from another command with its id.
//! - `membership`, `conf_state` and `liveness`: the members, their node ids, and which are up.
//! - `snapshot` and `snapshot_data`: snapshots and their bytes.
//! - `encoding`: the formats that datagrams, the log on disk and snapshots have in common.
//! - `keyring` and `network`: secrets, lengths of datagrams, and address families.
//! - `limit`, `rng` and `rtt`: limits that tests can lower, random numbers, and round trip times.

pub mod command_number;
pub mod comparison_step;
pub mod conf_state;
pub mod encoding;
pub mod fingerprint;
pub mod ids;
pub mod internal_entry;
pub mod keyring;
pub mod limit;
pub mod liveness;
pub mod log_entry;
pub mod membership;
pub mod message_bytes;
pub mod network;
pub mod operation;
pub mod rng;
pub mod role;
pub mod rtt;
pub mod snapshot;
pub mod snapshot_data;
#[cfg(any(test, fuzzing, feature = "sim"))]
pub(crate) mod testing;
pub mod time_limit;
