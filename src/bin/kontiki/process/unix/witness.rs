//! Finds out which other processes have received a signal of the front.
//!
//! The system does not report whether a signal was sent to one process, to its group, or to each
//! process of a service. So idle processes wait in these places, and such a signal ends them.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::job::has_terminal;
use super::signals::TO_ALL;

pub struct Witnesses {
    /// In the group that the front shares with the command on a terminal. `kill %1` ends it.
    in_group: Option<Child>,
    /// In a group of its own. It ends only if each process receives a signal, as from systemd or
    /// from an outer `kontiki lock`.
    alone: Option<Child>,
}

impl Witnesses {
    pub fn spawn() -> Witnesses {
        let in_group = has_terminal().then(|| idle_command().spawn().ok());
        let alone = cfg!(target_os = "linux").then(|| idle_command().process_group(0).spawn().ok());
        Witnesses { in_group: in_group.flatten(), alone: alone.flatten() }
    }

    pub fn ids(&self) -> impl Iterator<Item = Pid> {
        self.in_group.iter().chain(&self.alone).map(Pid::from_child)
    }

    pub fn has_one_ended(&mut self) -> bool {
        let mut children = self.in_group.iter_mut().chain(&mut self.alone);
        children.any(|it| matches!(it.try_wait(), Ok(Some(_))))
    }

    /// Ends the processes, and returns the signals that they have received.
    pub fn end(self) -> Report {
        Report { to_group: self.in_group.and_then(end), to_each: self.alone.and_then(end) }
    }
}

pub struct Report {
    to_group: Option<Signal>,
    to_each: Option<Signal>,
}

impl Report {
    pub fn has_reached_group(&self, signal: Signal) -> bool {
        self.to_group == Some(signal)
    }

    pub fn has_reached_each_process(&self, signal: Signal) -> bool {
        // A witness reports only one signal, but systemd can send SIGHUP together with SIGTERM.
        let is_alike = |it| it == signal || (TO_ALL.contains(&it) && TO_ALL.contains(&signal));
        self.to_each.is_some_and(is_alike)
    }
}

fn idle_command() -> Command {
    let mut command = Command::new("/bin/sh");
    // The trap prevents a core dump. Its exit code is the number of the signal.
    command.args(["-c", "trap 'exit 3' QUIT; read line; exit 0"]).env_clear();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn end(mut witness: Child) -> Option<Signal> {
    // The id of a process that was reaped can be used again.
    if witness.try_wait().ok()?.is_none() {
        let _ = kill_process(Pid::from_child(&witness), Signal::CONT);
    }
    // This closes its input first.
    let status = witness.wait().ok()?;
    Signal::from_named_raw(status.signal().or(status.code())?)
}
