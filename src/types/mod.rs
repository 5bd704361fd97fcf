//! The values that all other folders share: ids, time, entries, memberships and snapshots, and
//! their frozen encodings.
//!
//! May use: nothing.

pub mod conf_state;
pub mod encoding;
pub mod ids;
pub mod internal_entry;
pub mod keyring;
pub mod limit;
pub mod liveness;
pub mod log_entry;
pub mod membership;
pub mod network;
pub mod operation;
pub mod rng;
pub mod role;
pub mod rtt;
pub mod snapshot;
pub mod snapshot_data;
