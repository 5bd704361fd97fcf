//! The public types and traits, and the config. `lib.rs` exports them.
//!
//! May use: `types`, `threads`.
//!
//! - `config` reads and validates the settings of a cluster.
//! - `request` and `reply` contain what a client sends and receives, and `error` all errors.
//! - `state_machine` and `replicated` contain the traits that a program implements, and `entry` the
//!   entries that it applies. `watch` lets their queries wait, and `combined` joins two of them.
//!   `view_hash` hashes a view of their state.
//! - `status`, `health`, `event` and `metrics` describe a node. `recorder` counts for `metrics`.
//!   `json` and `json_fields` write statuses and errors as JSON.
//! - `faults` lets the tests of a program crash nodes and cut links, and `upgrade_check` tests a new
//!   version of its state machine.

pub mod combined;
pub mod config;
pub mod entry;
pub mod error;
pub mod event;
pub mod faults;
pub mod health;
mod json;
mod json_fields;
pub mod metrics;
pub mod recorder;
pub mod replicated;
pub mod reply;
pub mod request;
pub mod state_machine;
pub mod status;
#[cfg(any(test, fuzzing))]
pub(crate) mod testing;
pub mod upgrade_check;
pub(crate) mod view_hash;
pub mod watch;
