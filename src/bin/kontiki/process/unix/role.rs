//! Starts this program again, in another role.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, Command};

use rustix::process::Pid;

/// The name of the holder in lists of processes.
pub const NAME: &str = "lock-holder";

#[derive(Clone, Copy)]
pub enum Role {
    Holder,
    /// Prepares its process, and replaces itself with the command.
    Launcher,
}

impl Role {
    /// Returns the environment variable that contains the id of the parent process.
    pub fn variable(self) -> &'static str {
        match self {
            Role::Holder => "KONTIKI_LOCK_FRONT",
            Role::Launcher => "KONTIKI_LOCK_HOLDER",
        }
    }

    /// If this process has the role, returns the process that has started it.
    pub fn parent(self) -> Option<Pid> {
        let id = env::var(self.variable()).ok()?.parse().ok();
        id.filter(|id| *id > 0).and_then(Pid::from_raw)
    }

    pub fn command(self) -> Command {
        let mut arguments = env::args_os();
        let name = PathBuf::from(arguments.next().unwrap_or_default());
        // This link still works after an upgrade has replaced the file.
        let link = Some(PathBuf::from("/proc/self/exe")).filter(|link| link.exists());
        let mut command = Command::new(link.or_else(|| env::current_exe().ok()).unwrap_or(name));
        command.arg0(NAME).args(arguments).env(self.variable(), process::id().to_string());
        command
    }
}
