//! Signals and process groups.

use std::fs;
use std::io::{self, IsTerminal};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithOrigin;

/// These signals would end this process, and the command would continue without the lock.
const FORWARDED: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// A signal that this process has received.
pub struct Caught {
    signal: Signal,
    /// Whether a key such as Ctrl-C has sent it to the whole process group.
    is_from_keyboard: bool,
}

impl Caught {
    pub fn exit_code(self) -> u8 {
        128 + self.signal.as_raw() as u8
    }
}

pub struct Signals(SignalsInfo<WithOrigin>);

impl Signals {
    /// Catches the signals in `FORWARDED`. Ignored ones stay ignored, as `nohup` expects.
    pub fn catch() -> io::Result<Signals> {
        let ignored = ignored_signals().unwrap_or(0);
        let numbers = FORWARDED.map(Signal::as_raw).into_iter();
        SignalsInfo::new(numbers.filter(|number| ignored & (1 << (number - 1)) == 0)).map(Signals)
    }

    /// Returns the next signal, without blocking.
    pub fn take(&mut self) -> Option<Caught> {
        let origin = self.0.pending().next()?;
        let signal = Signal::from_named_raw(origin.signal)?;
        let is_from_keyboard =
            origin.process.is_none() && [Signal::INT, Signal::QUIT].contains(&signal);
        Some(Caught { signal, is_from_keyboard })
    }
}

/// Returns the mask of the ignored signals. Only Linux reports it without unsafe code.
fn ignored_signals() -> Option<u128> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u128::from_str_radix(mask.trim(), 16).ok()
}

/// A command. If it has its own process group, signals also reach its children.
pub struct Process {
    child: Child,
    has_group: bool,
}

impl Process {
    pub fn spawn(command: &mut Command) -> io::Result<Process> {
        // Only the process group in the foreground can read from a terminal.
        let has_group = !io::stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        Ok(Process { child: command.spawn()?, has_group })
    }

    /// Returns `None` while the command runs, and 128 + N if the signal N has ended it.
    pub fn exit_code(&mut self) -> Option<u8> {
        // If SIGCHLD is ignored, the system discards the status of a command that has ended.
        let Ok(status) = self.child.try_wait() else { return Some(u8::MAX) };
        let status = status?;
        Some(status.code().or(status.signal().map(|it| 128 + it)).map_or(u8::MAX, |it| it as u8))
    }

    /// Returns whether the command or another process of its group still exists.
    pub fn is_running(&mut self) -> bool {
        self.exit_code().is_none() || self.has_group && test_kill_process_group(self.id()).is_ok()
    }

    pub fn forward(&mut self, caught: Caught) {
        // Many programs skip their cleanup after a second Ctrl-C.
        if self.has_group || !caught.is_from_keyboard {
            self.send(caught.signal);
        }
    }

    pub fn terminate(&mut self) {
        self.send(Signal::TERM);
    }

    /// Sends SIGKILL, and blocks until the command has ended.
    pub fn kill(&mut self) {
        self.send(Signal::KILL);
        // The command may have left its group.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }

    fn id(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    fn send(&mut self, signal: Signal) {
        // After the end of all processes, their id can belong to another one.
        if self.is_running() {
            let send = if self.has_group { kill_process_group } else { kill_process };
            let _ = send(self.id(), signal);
        }
    }
}
