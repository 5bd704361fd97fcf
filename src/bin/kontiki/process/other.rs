//! Systems without signals. One process holds the lock and runs the command. The console sends
//! Ctrl-C to both.

use std::ffi::OsString;
use std::io;
use std::process::{Child, Command};

use super::Background;
use crate::output::Outcome;

pub fn run_in_holder(_: &[OsString], hold: impl FnOnce(Caller) -> Outcome) -> Outcome {
    hold(Caller)
}

pub struct Caller;

impl Caller {
    pub fn catch_signals(&mut self) -> io::Result<()> {
        Ok(())
    }

    pub fn interruption(&mut self) -> Option<u8> {
        None
    }

    pub fn is_impatient(&mut self) -> bool {
        false
    }

    pub fn is_interrupted(&mut self) -> bool {
        false
    }

    pub fn has_died(&self) -> bool {
        false
    }
}

/// A command. Its children are neither awaited nor ended with it.
pub struct Job(Child);

impl Job {
    pub fn spawn(
        command: &[OsString],
        (name, value): (&str, String),
        _: Background,
    ) -> io::Result<Job> {
        Command::new(&command[0]).args(&command[1..]).env(name, value).spawn().map(Job)
    }

    /// Returns `None` while the command runs. A code above 255 becomes 255.
    pub fn exit_code(&mut self) -> Option<u8> {
        let Ok(status) = self.0.try_wait() else { return Some(u8::MAX) };
        Some(status?.code().and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX))
    }

    pub fn is_leaving_background(&self) -> bool {
        false
    }

    pub fn pass_signals(&mut self, _: &mut Caller) {}

    pub fn terminate(&mut self) {
        self.kill();
    }

    pub fn kill(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
