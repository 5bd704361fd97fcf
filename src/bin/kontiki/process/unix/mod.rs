//! Two processes share the work, so that one of them survives to end the command.
//!
//! ```text
//! shell ─► front ─► holder ─► command ─► its children
//! ```
//!
//! The *front* is the process that the user has started. It passes signals on, and reports the
//! result. The *holder* takes the lock and runs the command. It leaves the session then, so that
//! signals to the shell's job cannot stop or kill it. A stopped job thus keeps its lock, as with
//! `flock`.
//!
//! Safe Rust has no `fork`. So the program starts itself again with the same arguments, and a
//! variable names the role.

mod front;
mod job;
mod role;
mod signals;
mod tree;
mod witness;

use std::ffi::OsString;

pub use self::job::{Caller, Job};
use self::role::Role;
use crate::output::Outcome;

/// Calls `hold` in the holder. In the front, returns the outcome of that call.
pub fn run_in_holder(command: &[OsString], hold: impl FnOnce(Caller) -> Outcome) -> Outcome {
    if let Some(holder) = Role::Launcher.parent() {
        Err(super::cannot_run(command, &job::launch(command, holder)))
    } else if let Some(front) = Role::Holder.parent() {
        // `killall -9 kontiki` must not reach both processes.
        let _ = std::fs::write("/proc/self/comm", role::NAME);
        hold(Caller::new(front))
    } else {
        front::run()
    }
}
