//! Starts, signals and ends the command of `kontiki lock`.

#[cfg(not(unix))]
mod other;
#[cfg(unix)]
mod unix;

#[cfg(not(unix))]
pub use self::other::{Process, Signals};
#[cfg(unix)]
pub use self::unix::{Process, Signals};
