//! Runs a command while this process holds a lock of `kontiki::shared`.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::process::Command;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use kontiki::shared::{Error, LockGuard, Operation, SharedClient};

use crate::maps::check_state_machine;
use crate::output::{self, Failure, Outcome};
use crate::process::{Process, Signals};
use crate::requests::Session;

pub const EXIT_CODES: &str = "\
The command receives the fencing token in KONTIKI_LOCK_TOKEN. The voters need tick_ms.
Without --timeout, the wait for the lock has no limit as long as the cluster answers.

Exit codes, besides that of the command (128 + N after the signal N):
  123  the lock was lost, and the command was ended
  124  the lock was still taken after --timeout
  125  another failure, such as an outage: the command has not run
  126  the command cannot be started
  127  the command was not found";
const LOST: u8 = 123;
const TIMED_OUT: u8 = 124;
const FAILED: u8 = 125;
const CANNOT_START: u8 = 126;
const NOT_FOUND: u8 = 127;

/// An eighth of it must be enough to end the command, at intervals of `POLL_INTERVAL`.
pub const MIN_LEASE: Duration = Duration::from_millis(500);
/// Interval at which the program checks the lock, the command and its own signals.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for a single request, if `--timeout` is shorter or the program is about to fail.
const SHORT_REQUEST_TIME: Duration = Duration::from_secs(1);

pub fn run(
    session: Result<Session, kontiki::Error>,
    name: &str,
    lease: Duration,
    timeout: Option<Duration>,
    command: &[OsString],
) -> Outcome {
    let acquired = session.map_err(Failure::from).and_then(|session| {
        acquire(&SharedClient::remote(&session.remote).lease(lease), name, timeout)
    });
    let (guard, mut signals) = acquired.map_err(|failure| failure.or_code(FAILED))?;
    let lost = |what| Failure::Exit(LOST, Some(format!("the lock {name:?} was lost, and {what}")));
    let Some(ended) = supervise(&guard, &mut signals, lease, command).transpose() else {
        // In an outage, the end of the lease releases the lock.
        let (mut release, since) = (guard.release(), Instant::now());
        while poll(&mut release).is_pending() && since.elapsed() < SHORT_REQUEST_TIME {
            thread::sleep(POLL_INTERVAL);
        }
        return Err(lost("the command was ended"));
    };
    match guard.release().wait() {
        Ok(()) => {}
        Err(Error::Lost) => return Err(lost("the command may have run without it")),
        Err(error) => output::warn(format!("the lock stays taken until its lease ends: {error}")),
    }
    match ended {
        Ok(0) => Ok(()),
        Ok(code) => Err(Failure::Exit(code, None)),
        Err(error) => {
            let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_START };
            Err(Failure::Exit(code, Some(format!("cannot run {:?}: {error}", command[0]))))
        }
    }
}

fn poll<T>(operation: &mut Operation<T>) -> Poll<Result<T, Error>> {
    Pin::new(operation).poll(&mut Context::from_waker(Waker::noop()))
}

/// Waits for the lock. From then on, signals no longer end this process.
fn acquire(
    shared: &SharedClient,
    name: &str,
    timeout: Option<Duration>,
) -> Result<(LockGuard, Signals), Failure> {
    let within = |time: Option<Duration>| time.map_or(shared.clone(), |it| shared.within(it));
    check_state_machine(&within(timeout.map(|it| it.max(SHORT_REQUEST_TIME))))?;
    let mut signals = Signals::catch().map_err(|error| format!("cannot catch signals: {error}"))?;
    let mut acquiring = within(timeout).lock(name).acquire();
    let failure = loop {
        if let Some(signal) = signals.take() {
            break Failure::Exit(signal.exit_code(), None);
        }
        match poll(&mut acquiring) {
            Poll::Pending => thread::sleep(POLL_INTERVAL),
            Poll::Ready(Ok(guard)) => return Ok((guard, signals)),
            Poll::Ready(Err(Error::TimedOut)) => {
                let text = format!("timed out: the lock {name:?} has another owner");
                break Failure::Exit(TIMED_OUT, Some(text));
            }
            Poll::Ready(Err(error)) => {
                return Err(format!("cannot take the lock {name:?}: {error}").into());
            }
        }
    };
    // The drop leaves the queue of waiters without blocking. One more round trip lets this request
    // reach the cluster, so that later waiters need not wait for the end of the lease.
    drop(acquiring);
    let _ = within(Some(SHORT_REQUEST_TIME)).lock(name).owner().wait();
    Err(failure)
}

/// Runs the command to its end. Returns its exit code, or `None` if the lock was lost.
fn supervise(
    guard: &LockGuard,
    signals: &mut Signals,
    lease: Duration,
    arguments: &[OsString],
) -> io::Result<Option<u8>> {
    let mut lost = guard.lost();
    if poll(&mut lost).is_ready() {
        return Ok(None);
    }
    let mut command = Command::new(&arguments[0]);
    command.args(&arguments[1..]).env("KONTIKI_LOCK_TOKEN", guard.token().to_string());
    let mut process = Process::spawn(&mut command)?;
    while poll(&mut lost).is_pending() {
        if let Some(code) = process.exit_code() {
            return Ok(Some(code));
        }
        while let Some(signal) = signals.take() {
            process.forward(signal);
        }
        thread::sleep(POLL_INTERVAL);
    }
    // A quarter of the lease remains. The command gets half of that to end by itself.
    let since = Instant::now();
    process.terminate();
    while process.is_running() && since.elapsed() < lease / 8 {
        thread::sleep(POLL_INTERVAL);
    }
    process.kill();
    Ok(None)
}
