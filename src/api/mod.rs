//! The public types and traits, and the config. `lib.rs` exports them.
//!
//! May use: `types`, `threads`.
//!
//! - `config` reads and validates the settings of a cluster.
//! - `client` contains requests and their replies, and `error` all errors.
//! - `state_machine` and `replicated` contain the traits that a program implements, and `entry` the
//!   entries that it applies. `watch` lets their queries wait, and `combined` joins two of them.
//!   `inner_ticks` lets a wrapped one request ticks.
//! - `status`, `health`, `event` and `metrics` describe a node. `recorder` counts for `metrics`.
//!   `json` and `json_fields` write statuses and errors as JSON.
//! - `faults` lets the tests of a program crash nodes and cut links.

pub mod client;
pub mod combined;
pub mod config;
pub mod entry;
pub mod error;
pub mod event;
pub mod faults;
pub mod health;
pub mod inner_ticks;
mod json;
mod json_fields;
pub mod metrics;
pub mod recorder;
pub mod replicated;
pub mod state_machine;
pub mod status;
#[cfg(any(test, fuzzing))]
pub(crate) mod testing;
pub mod watch;
