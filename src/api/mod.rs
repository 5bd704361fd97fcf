//! The public types and traits, and the config. `lib.rs` exports them.
//!
//! May use: `types`.

pub mod callback_guard;
pub mod client;
pub mod config;
pub mod deprecated;
pub mod entry;
pub mod error;
pub mod event;
pub mod health;
pub mod metrics;
pub mod program_log;
pub mod recorder;
pub mod replicated;
pub mod spin_wait;
pub mod state_machine;
pub mod status;
pub mod yielding;
