//! The holder's view of the other processes: the front, and the command with its descendants.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{io, iter, mem, thread};

use rustix::fs::OFlags;
use rustix::process::{
    Pid, Signal, getpgid, getpid, getppid, kill_process, kill_process_group, setsid,
    test_kill_process_group,
};

use super::role::Role;
use super::signals::{Caught, GROUP_REPORT, Signals, TO_ALL, TO_COMMAND, exit_code_after};
use super::tree::{self, Process};
use crate::output;
use crate::process::{Background, POLL_INTERVAL};

/// Maximum time that the front needs to report the signal that has caused the end of the command.
const REPORT_TIME: Duration = Duration::from_millis(500);
/// Time after the end of the command at which the user learns why the program still waits.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The front, and the signals that it passes on.
pub struct Caller {
    front: Pid,
    signals: Option<Signals>,
    /// Whether a signal has arrived that requests the end of the whole job.
    has_stop_signal: bool,
}

impl Caller {
    pub(super) fn new(front: Pid) -> Caller {
        Caller { front, signals: None, has_stop_signal: false }
    }

    /// From now on, the signals that are passed on no longer end this process.
    pub fn catch_signals(&mut self) -> io::Result<()> {
        self.signals = Some(Signals::catch(&[GROUP_REPORT])?);
        Ok(())
    }

    /// Returns an exit code if the wait for the lock must end.
    pub fn interruption(&mut self) -> Option<u8> {
        let signal =
            iter::from_fn(|| Some(self.next_signal()?.signal)).find(|it| *it != GROUP_REPORT);
        signal.or(self.has_died().then_some(Signal::KILL)).map(|it| exit_code_after(it.as_raw()))
    }

    /// Returns whether any signal has arrived since the last call, or the front has died.
    pub fn is_impatient(&mut self) -> bool {
        self.next_signal().is_some() || self.has_died()
    }

    /// Returns whether the user has ever requested the end of the job, or the front has died.
    pub fn is_interrupted(&mut self) -> bool {
        while self.next_signal().is_some() {}
        self.has_stop_signal || self.has_died()
    }

    pub fn has_died(&self) -> bool {
        getppid() != Some(self.front)
    }

    fn next_signal(&mut self) -> Option<Caught> {
        let caught = self.signals.as_mut()?.take()?;
        self.has_stop_signal |= !TO_COMMAND.contains(&caught.signal);
        Some(caught)
    }
}

/// The command and its descendants.
pub struct Job {
    command: Pid,
    /// The exit code of the command and the time of its end.
    end: Option<(u8, Instant)>,
    /// The command's own process group, while it has members.
    group: Option<Pid>,
    /// The session in which the command has started. A descendant in another one is a daemon.
    session: Option<i32>,
    /// After a signal, they are always awaited, because they may be cleaning up.
    background: Background,
    has_shown_notice: bool,
    /// Whether the pending signals can be older than the command, which has missed them then.
    is_new: bool,
}

impl Job {
    /// Starts the command with one more environment variable, and leaves its session.
    pub fn spawn(
        arguments: &[OsString],
        (name, value): (&str, String),
        background: Background,
    ) -> io::Result<Job> {
        let has_launcher = cfg!(target_os = "linux");
        let mut command = if has_launcher { Role::Launcher.command() } else { plain(arguments) };
        command.env(name, value).env_remove(Role::Holder.variable());
        // On a terminal, the command stays in the shell's job, so that it can read the terminal and
        // receives Ctrl-C and Ctrl-Z. Otherwise it gets its own group, as with `timeout`.
        let has_group = !has_terminal();
        if has_group {
            command.process_group(0);
        }
        tree::adopt_orphans();
        let session = Process::read(getpid()).map(|it| it.session);
        let command = Pid::from_child(&command.spawn()?);
        // This fails only for the leader of a group.
        let _ = setsid();
        Ok(Job {
            command,
            end: None,
            group: has_group.then_some(command),
            session,
            background,
            has_shown_notice: false,
            is_new: true,
        })
    }

    /// Returns `None` while the command runs, or a descendant that is awaited.
    /// Afterwards, returns the exit code of the command, or 128 + N if the signal N has ended it.
    pub fn exit_code(&mut self) -> Option<u8> {
        for (_, status) in iter::from_fn(tree::reap).filter(|(id, _)| *id == self.command) {
            let code = status.terminating_signal().map(exit_code_after);
            let code = code.or(status.exit_status().map(|it| it as u8)).unwrap_or(u8::MAX);
            // A script that traps the signal N usually exits with 128 + N, too.
            if (129..=159).contains(&code) {
                self.background = Background::Awaited;
            }
            self.end.get_or_insert((code, Instant::now()));
        }
        let (code, ended_at) = self.end?;
        let is_awaited = self.background == Background::Awaited;
        if !is_awaited && ended_at.elapsed() >= REPORT_TIME {
            return Some(code);
        }
        // The id of an empty group can be used again.
        self.group = self.group.filter(|group| test_kill_process_group(*group).is_ok());
        let has_survivor = match is_awaited {
            true => tree::has_child(),
            false => tree::descendants(&[]).iter().any(|it| Some(it.session) == self.session),
        };
        if !has_survivor && self.group.is_none() {
            return Some(code);
        }
        if !self.has_shown_notice && ended_at.elapsed() >= NOTICE_DELAY {
            self.has_shown_notice = true;
            let survivor = tree::descendants(&[]).first().map(|it| it.id).or(self.group);
            let example = survivor.map_or(String::new(), |id| format!(", such as {id}"));
            let text =
                format!("the command has ended, keeping the lock for its other processes{example}");
            // The output can block, and this thread must continue to check the lock.
            let _ = thread::Builder::new().spawn(|| output::warn(text));
        }
        None
    }

    /// Returns whether the command has ended, and the job only waits for a late report of a signal.
    pub fn is_leaving_background(&self) -> bool {
        self.end.is_some() && self.background == Background::Left
    }

    /// Passes on the signals that have arrived.
    pub fn pass_signals(&mut self, caller: &mut Caller) {
        let relays = cfg!(target_os = "linux") && !mem::take(&mut self.is_new);
        while let Some(Caught { signal, sender, .. }) = caller.next_signal() {
            self.background = Background::Awaited;
            if relays && sender != Some(caller.front) {
                // Only the front can find out whether the command has received it, too.
                let _ = kill_process(caller.front, signal);
            } else if TO_ALL.contains(&signal) {
                self.interrupt(signal);
            } else if signal == GROUP_REPORT {
                // The background processes of a script ignore Ctrl-C.
                if self.has_shown_notice {
                    self.terminate();
                }
            } else if self.end.is_none() {
                let _ = kill_process(self.command, signal);
            }
        }
    }

    pub fn terminate(&mut self) {
        self.interrupt(Signal::TERM);
    }

    /// Sends SIGKILL, and blocks until all processes have ended.
    pub fn kill(&mut self) {
        self.background = Background::Awaited;
        while self.exit_code().is_none() {
            self.send(&[Signal::KILL]);
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn interrupt(&mut self, signal: Signal) {
        self.background = Background::Awaited;
        // A stopped process handles a signal only after it has continued.
        self.send(&[signal, Signal::CONT]);
    }

    /// Sends each signal once to each process.
    fn send(&self, signals: &[Signal]) {
        let descendants = tree::descendants(&[]);
        let group = self.group.map(Pid::as_raw_pid);
        let outside_group = descendants.iter().filter(|it| Some(it.group) != group);
        let mut others = Vec::from_iter(outside_group.map(|it| it.id));
        // Without a list, only the command is known. It may have left its group.
        let is_reached = group.is_some() && signals != [Signal::KILL];
        if descendants.is_empty() && self.end.is_none() && !is_reached {
            others.push(self.command);
        } else if descendants.is_empty() && self.end.is_some() {
            // The rest is hidden. Repeated calls with SIGKILL reach one process after the other.
            let is_outside =
                |id: &Pid| self.group.is_none() || getpgid(Some(*id)).ok() != self.group;
            others.extend(tree::find_child().filter(is_outside));
        }
        for &signal in signals {
            let _ = self.group.map(|group| kill_process_group(group, signal));
            for &id in &others {
                let _ = kill_process(id, signal);
            }
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // The front cannot distinguish the exit code of a panic from that of the command.
        if thread::panicking() {
            self.kill();
        }
    }
}

/// Replaces this process with the command, which the system kills when the holder dies. This still
/// works if the front dies at the same time. Returns only after a failure.
pub fn launch(arguments: &[OsString], holder: Pid) -> io::Error {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    if getppid() != Some(holder) {
        return io::Error::other("the process that held the lock has died");
    }
    plain(arguments).env_remove(Role::Launcher.variable()).exec()
}

fn plain(arguments: &[OsString]) -> Command {
    let mut command = Command::new(&arguments[0]);
    command.args(&arguments[1..]);
    command
}

/// Returns whether this process has a controlling terminal, whatever its standard input is.
pub fn has_terminal() -> bool {
    // Without the flag, the call waits for the carrier of a serial line.
    let flags = OFlags::NONBLOCK.bits() as i32;
    OpenOptions::new().read(true).custom_flags(flags).open("/dev/tty").is_ok()
}
