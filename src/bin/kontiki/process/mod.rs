//! Starts, signals and ends the command of `kontiki lock`.

#[cfg(not(unix))]
mod other;
#[cfg(unix)]
mod unix;

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::thread;
use std::time::{Duration, Instant};

#[cfg(not(unix))]
pub use self::other::{Caller, Job, run_in_holder};
#[cfg(unix)]
pub use self::unix::{Caller, Job, run_in_holder};
use crate::output::{Failure, Outcome};

pub const OVERDUE: u8 = 122;
pub const LOST: u8 = 123;
pub const TIMED_OUT: u8 = 124;
pub const FAILED: u8 = 125;
const CANNOT_START: u8 = 126;
const NOT_FOUND: u8 = 127;

/// Interval at which the program checks the lock, its processes and its signals.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

const SHORTEST_PAUSE: Duration = Duration::from_micros(50);

/// Sleeps between two checks, for a sixteenth of the time since the wait has begun. So a short wait ends
/// soon, and a long one checks every `POLL_INTERVAL`.
pub fn pause(began_at: Instant) {
    thread::sleep((began_at.elapsed() / 16).clamp(SHORTEST_PAUSE, POLL_INTERVAL));
}

/// The treatment of background processes after a command has ended without a signal.
#[derive(Clone, Copy, PartialEq)]
pub enum Background {
    /// They belong to the job, which ends with the last of them.
    Awaited,
    Left,
}

pub fn cannot_run(command: &[OsString], error: &io::Error) -> Failure {
    let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_START };
    Failure::Exit(code, Some(format!("cannot run {:?}: {error}", command[0])))
}

pub fn exit_with(code: u8) -> Outcome {
    if code == 0 { Ok(()) } else { Err(Failure::Exit(code, None)) }
}
