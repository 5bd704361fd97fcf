//! The process that the user has started. It passes signals to the holder, and ends the command if
//! the holder dies.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, iter, thread};

use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, waitpid};
use signal_hook::low_level::emulate_default_handler;

use super::role::Role;
use super::signals::{Caught, GROUP_REPORT, Signals, TO_ALL, exit_code_after};
use super::tree::{self, Process};
use super::witness::Witnesses;
use crate::output::{Failure, Outcome};
use crate::process::{FAILED, LOST, POLL_INTERVAL, exit_with, pause};

/// Time in which a sender reaches all its targets. systemd signals one process after the other, and
/// `timeout` signals its child and then the group. Equal signals within this time count as one.
const SENDING_TIME: Duration = Duration::from_millis(100);
/// Maximum time that the holder needs to relay its copy of a signal that both processes have received.
const RELAY_TIME: Duration = Duration::from_secs(2);

pub fn run() -> Outcome {
    // After `exec kontiki`, the children of the shell are those of this process.
    let strangers = Vec::from_iter(tree::descendants(&[]).iter().map(|it| it.id));
    let has_strangers = tree::has_child();
    tree::adopt_orphans();
    let mut received = Vec::new();
    let status = run_holder(&strangers, &mut received).map_err(|error| {
        Failure::Exit(FAILED, Some(format!("cannot run the process that holds the lock: {error}")))
    })?;
    let code = match status.terminating_signal() {
        None => status.exit_status().map_or(u8::MAX, |code| code as u8),
        Some(signal) => {
            kill_descendants(&strangers, has_strangers);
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
    let mut witnesses = Witnesses::spawn();
    let (mut received_directly_at, began_at) = (HashMap::new(), Instant::now());
    loop {
        let first = signals.take();
        let status = waitpid(Some(holder), WaitOptions::NOHANG | WaitOptions::UNTRACED)?;
        match status.map(|(_, status)| status) {
            Some(status) if status.stopped() => send(Signal::CONT),
            Some(status) => {
                let rest = first.into_iter().chain(iter::from_fn(|| signals.take()));
                received.extend(rest.map(|it| it.signal));
                witnesses.end();
                return Ok(status);
            }
            None => {}
        }
        // A witness that has ended by itself must be replaced, or it would hide a later signal.
        if first.is_none() && !witnesses.has_one_ended() {
            pause(began_at);
            continue;
        }
        thread::sleep(SENDING_TIME);
        let mut caught = Vec::from_iter(first.into_iter().chain(iter::from_fn(|| signals.take())));
        let report = std::mem::replace(&mut witnesses, Witnesses::spawn()).end();
        for direct in caught.iter().filter(|it| it.sender != Some(holder)) {
            received_directly_at.insert(direct.signal.as_raw(), Instant::now());
        }
        caught.retain(|it| {
            let direct = received_directly_at.get(&it.signal.as_raw());
            it.sender != Some(holder) || direct.is_none_or(|at| at.elapsed() >= RELAY_TIME)
        });
        let mut handled = Vec::new();
        for Caught { signal, is_from_keyboard, .. } in caught {
            if !received.contains(&signal) {
                received.push(signal);
            }
            // A second signal would interrupt the cleanup that the first one has started.
            if handled.contains(&signal) || report.has_reached_each_process(signal) {
                continue;
            }
            handled.push(signal);
            if !is_from_keyboard && !report.has_reached_group(signal) {
                send(signal);
            } else if TO_ALL.contains(&signal) {
                send(GROUP_REPORT);
                let excluded = strangers.iter().copied().chain(witnesses.ids()).collect();
                send_outside_group(signal, holder, excluded);
            }
        }
    }
}

/// Sends a signal of this process's group to the descendants that have left it, as `timeout` does.
fn send_outside_group(signal: Signal, holder: Pid, mut excluded: Vec<Pid>) {
    let group = Process::read(getpid()).map(|it| it.group);
    // The front of an inner `kontiki lock` in this group does the same for its own descendants.
    let holders = tree::descendants(&excluded).into_iter().filter(|it| it.is_holder);
    let fronts = holders.filter_map(|it| Process::read(Pid::from_raw(it.parent)?));
    excluded.extend(fronts.filter(|it| Some(it.group) == group).map(|it| it.id));
    let descendants = tree::descendants(&excluded).into_iter();
    for process in descendants.filter(|it| Some(it.group) != group && it.id != holder) {
        // A stopped process handles a signal only after it has continued.
        let _ = kill_process(process.id, signal).and(kill_process(process.id, Signal::CONT));
    }
}

/// Sends SIGKILL, and blocks until all descendants have ended. A child that `/proc` hides is spared if it
/// can be a stranger.
fn kill_descendants(strangers: &[Pid], has_strangers: bool) {
    loop {
        while tree::reap().is_some() {}
        let mut ids = Vec::from_iter(tree::descendants(strangers).iter().map(|it| it.id));
        if ids.is_empty() && !has_strangers {
            ids.extend(tree::find_child());
        }
        if ids.is_empty() {
            return;
        }
        for id in ids {
            let _ = kill_process(id, Signal::KILL);
        }
        thread::sleep(POLL_INTERVAL);
    }
}
