//! Systems without signals. The console sends Ctrl-C to the command and to this process.

use std::io;
use std::process::{Child, Command};

pub enum Caught {}

impl Caught {
    pub fn exit_code(self) -> u8 {
        match self {}
    }
}

pub struct Signals;

impl Signals {
    pub fn catch() -> io::Result<Signals> {
        Ok(Signals)
    }

    pub fn take(&mut self) -> Option<Caught> {
        None
    }
}

/// A command. Its children are not ended with it.
pub struct Process(Child);

impl Process {
    pub fn spawn(command: &mut Command) -> io::Result<Process> {
        command.spawn().map(Process)
    }

    /// Returns `None` while the command runs. A code above 255 becomes 255.
    pub fn exit_code(&mut self) -> Option<u8> {
        let Ok(status) = self.0.try_wait() else { return Some(u8::MAX) };
        Some(status?.code().and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX))
    }

    pub fn is_running(&mut self) -> bool {
        self.exit_code().is_none()
    }

    pub fn forward(&mut self, caught: Caught) {
        match caught {}
    }

    pub fn terminate(&mut self) {
        self.kill();
    }

    pub fn kill(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
