//! The process that the user has started. It passes signals to the holder, and ends the command if
//! the holder dies.

use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::{io, iter, thread};

use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, waitpid};
use signal_hook::low_level::emulate_default_handler;

use super::job::has_terminal;
use super::role::Role;
use super::signals::{GROUP_REPORT, Signals, TO_ALL, exit_code_after};
use super::tree::{self, Process};
use crate::output::{Failure, Outcome};
use crate::process::{FAILED, LOST, POLL_INTERVAL, exit_with};

pub fn run() -> Outcome {
    // After `exec kontiki`, the children of the shell are those of this process.
    let strangers = Vec::from_iter(tree::descendants(&[]).iter().map(|it| it.id));
    tree::adopt_orphans();
    let mut received = Vec::new();
    let status = run_holder(&strangers, &mut received).map_err(|error| {
        Failure::Exit(FAILED, Some(format!("cannot run the process that holds the lock: {error}")))
    })?;
    let code = match status.terminating_signal() {
        None => status.exit_status().map_or(u8::MAX, |code| code as u8),
        Some(signal) => {
            kill_descendants(&strangers);
            // The holder catches no signals before it has reached the cluster.
            if !received.iter().any(|it| it.as_raw() == signal) {
                let text = format!(
                    "the lock was lost: the process that held it has died from the signal {signal}"
                );
                return Err(Failure::Exit(LOST, Some(text)));
            }
            exit_code_after(signal)
        }
    };
    // After Ctrl-C, a shell leaves its loop only if the program dies from the signal. SIGQUIT would
    // overwrite the core dump of the command, and the first process of a container cannot die so.
    let cause = received.into_iter().find(|it| exit_code_after(it.as_raw()) == code);
    if let Some(signal) = cause.filter(|it| *it != Signal::QUIT && !getpid().is_init()) {
        let _ = emulate_default_handler(signal.as_raw());
    }
    exit_with(code)
}

/// Runs the holder to its end. Adds the signals that arrive meanwhile to `received`.
fn run_holder(strangers: &[Pid], received: &mut Vec<Signal>) -> io::Result<WaitStatus> {
    // If SIGCHLD stayed ignored, the system would discard the status of each child.
    signal_hook::flag::register(Signal::CHILD.as_raw(), Arc::default())?;
    // Until the holder exists, Ctrl-C must end this process: it would not be passed on.
    let holder = Pid::from_child(&Role::Holder.command().spawn()?);
    let mut signals = Signals::catch(&[])?;
    let send = |signal| _ = kill_process(holder, signal);
    let mut witness = Witness::spawn();
    loop {
        let first = signals.take();
        let status = waitpid(Some(holder), WaitOptions::NOHANG | WaitOptions::UNTRACED)?;
        match status.map(|(_, status)| status) {
            Some(status) if status.stopped() => send(Signal::CONT),
            Some(status) => {
                let rest = first.into_iter().chain(iter::from_fn(|| signals.take()));
                received.extend(rest.map(|it| it.signal));
                return Ok(status);
            }
            None => {}
        }
        // `timeout` signals its child and then the group. After this pause, both count as one.
        thread::sleep(POLL_INTERVAL);
        let Some(first) = first else { continue };
        let mut caught = Vec::from_iter(iter::once(first).chain(iter::from_fn(|| signals.take())));
        caught.dedup_by_key(|it| it.signal);
        let sent_to_group =
            std::mem::replace(&mut witness, Witness::spawn()).and_then(Witness::end);
        for caught in caught {
            if !received.contains(&caught.signal) {
                received.push(caught.signal);
            }
            // A second signal would interrupt the cleanup that the first one has started.
            if !caught.is_from_keyboard && sent_to_group != Some(caught.signal.as_raw()) {
                send(caught.signal);
            } else if TO_ALL.contains(&caught.signal) {
                send(GROUP_REPORT);
                send_outside_group(caught.signal, holder, strangers);
            }
        }
    }
}

/// Sends a signal of this process's group to the descendants that have left it, as `timeout` does.
fn send_outside_group(signal: Signal, holder: Pid, strangers: &[Pid]) {
    let group = Process::read(getpid()).map(|it| it.group);
    let descendants = tree::descendants(strangers).into_iter();
    for process in descendants.filter(|it| Some(it.group) != group && it.id != holder) {
        // A stopped process handles a signal only after it has continued.
        let _ = kill_process(process.id, signal).and(kill_process(process.id, Signal::CONT));
    }
}

/// Sends SIGKILL, and blocks until all descendants have ended.
fn kill_descendants(strangers: &[Pid]) {
    loop {
        while tree::reap().is_some() {}
        let descendants = tree::descendants(strangers);
        if descendants.is_empty() {
            return;
        }
        for process in descendants {
            let _ = kill_process(process.id, Signal::KILL);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// An idle process in the group that the front shares with the command on a terminal. The system
/// does not report whether a signal was sent to the whole group, as by `kill %1`. But such a signal
/// also ends the witness.
struct Witness(Child);

impl Witness {
    fn spawn() -> Option<Witness> {
        let mut command = Command::new("/bin/sh");
        // The trap prevents a core dump. Its exit code is the number of the signal.
        command.args(["-c", "trap 'exit 3' QUIT; read line; exit 0"]).env_clear();
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        has_terminal().then(|| command.spawn().ok().map(Witness))?
    }

    /// Ends the process. Returns the number of the signal that it has received, or 0.
    fn end(mut self) -> Option<i32> {
        let _ = kill_process(Pid::from_child(&self.0), Signal::CONT);
        // This closes its input first.
        let status = self.0.wait().ok()?;
        status.signal().or(status.code())
    }
}
