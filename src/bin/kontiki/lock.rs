//! Runs a command while this process holds a lock of `kontiki::shared`.

use std::ffi::OsString;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use kontiki::shared::{Error, LockGuard, Operation, SharedClient};

use crate::maps::check_state_machine;
use crate::output::{self, Failure, Outcome};
use crate::process::{self, Caller, FAILED, Job, LOST, POLL_INTERVAL, TIMED_OUT};
use crate::requests::Session;

pub const EXIT_CODES: &str = "\
The command receives the fencing token in KONTIKI_LOCK_TOKEN. The voters need tick_ms.
Without --timeout, the wait for the lock has no limit as long as the cluster answers.

Signals are passed on to the command. The lock is kept while the command is stopped, and until its
background processes have ended, except for daemons (setsid). If the lock is lost or kontiki is
killed, the command and its descendants get SIGTERM, and SIGKILL after an eighth of the lease.

Exit codes, besides that of the command (128 + N after the signal N):
  123  the lock was lost, and the command was ended
  124  the lock was still taken after --timeout
  125  another failure, such as an outage: the command has not run
  126  the command cannot be started
  127  the command was not found";

/// An eighth of it must be enough to end the command, at intervals of `POLL_INTERVAL`.
pub const MIN_LEASE: Duration = Duration::from_millis(500);
/// Time for a single request, if `--timeout` is shorter or the program is about to fail.
const SHORT_REQUEST_TIME: Duration = Duration::from_secs(1);

pub fn run(
    open: impl FnOnce() -> Result<Session, kontiki::Error>,
    name: &str,
    lease: Duration,
    timeout: Option<Duration>,
    command: &[OsString],
) -> Outcome {
    process::run_in_holder(command, |mut caller| {
        let session = open().map_err(|error| Failure::from(error).or_code(FAILED))?;
        let shared = SharedClient::remote(&session.remote).lease(lease);
        let guard =
            acquire(&shared, name, timeout, &mut caller).map_err(|it| it.or_code(FAILED))?;
        let ended = supervise(&guard, lease, &mut caller, command).transpose();
        let lost =
            |what| Failure::Exit(LOST, Some(format!("the lock {name:?} was lost, and {what}")));
        let Some(ended) = ended else {
            // In an outage, the end of the lease releases the lock.
            let (mut release, since) = (guard.release(), Moment::now());
            while poll(&mut release).is_pending() && since.elapsed() < SHORT_REQUEST_TIME {
                thread::sleep(POLL_INTERVAL);
            }
            return Err(lost("the command was ended"));
        };
        match guard.release().wait() {
            Ok(()) => {}
            Err(Error::Lost) => return Err(lost("the command may have run without it")),
            Err(error) => {
                output::warn(format!("the lock stays taken until its lease ends: {error}"))
            }
        }
        process::exit_with(ended.map_err(|error| process::cannot_run(command, &error))?)
    })
}

fn poll<T>(operation: &mut Operation<T>) -> Poll<Result<T, Error>> {
    Pin::new(operation).poll(&mut Context::from_waker(Waker::noop()))
}

/// Waits for the lock. From then on, signals no longer end this process.
fn acquire(
    shared: &SharedClient,
    name: &str,
    timeout: Option<Duration>,
    caller: &mut Caller,
) -> Result<LockGuard, Failure> {
    let within = |time: Option<Duration>| time.map_or(shared.clone(), |it| shared.within(it));
    check_state_machine(&within(timeout.map(|it| it.max(SHORT_REQUEST_TIME))))?;
    caller.catch_signals().map_err(|error| format!("cannot catch signals: {error}"))?;
    let mut acquiring = within(timeout).lock(name).acquire();
    let failure = loop {
        if let Some(code) = caller.interruption() {
            break Failure::Exit(code, None);
        }
        match poll(&mut acquiring) {
            Poll::Pending => thread::sleep(POLL_INTERVAL),
            Poll::Ready(Ok(guard)) => return Ok(guard),
            Poll::Ready(Err(Error::TimedOut)) => {
                let text = format!("timed out: the lock {name:?} has another owner");
                break Failure::Exit(TIMED_OUT, Some(text));
            }
            Poll::Ready(Err(error)) => {
                break format!("cannot take the lock {name:?}: {error}").into();
            }
        }
    };
    // The drop leaves the queue of waiters without blocking. One more round trip lets this request
    // reach the cluster, so that later waiters need not wait for the end of the lease.
    drop(acquiring);
    let _ = within(Some(SHORT_REQUEST_TIME)).lock(name).owner().wait();
    Err(failure)
}

/// Runs the command and its descendants to their end. Returns the exit code, or `None` if the lock
/// was lost.
fn supervise(
    guard: &LockGuard,
    lease: Duration,
    caller: &mut Caller,
    command: &[OsString],
) -> io::Result<Option<u8>> {
    let mut held_at = Moment::now();
    let mut lost = guard.lost();
    if poll(&mut lost).is_ready() {
        return Ok(None);
    }
    let mut job = Job::spawn(command, ("KONTIKI_LOCK_TOKEN", guard.token().to_string()))?;
    let is_lost = loop {
        let now = Moment::now();
        if poll(&mut lost).is_ready() {
            break true;
        }
        held_at = now;
        if let Some(code) = job.exit_code() {
            return Ok(Some(code));
        }
        if caller.has_died() {
            break false;
        }
        job.pass_signals(caller);
        thread::sleep(POLL_INTERVAL);
    };
    // At `held_at`, a quarter of the lease remained. The command gets half of that to end by itself.
    // After a suspend, this time is over, and another owner may be running.
    let has_time = || held_at.elapsed() < lease / 8;
    if has_time() {
        job.terminate();
    }
    while has_time() && job.exit_code().is_none() {
        thread::sleep(POLL_INTERVAL);
    }
    job.kill();
    Ok(job.exit_code().filter(|_| !is_lost))
}

/// A point in time on two clocks. `Instant` can stop while the machine is suspended, and the
/// system's time can be set back.
struct Moment(Instant, SystemTime);

impl Moment {
    fn now() -> Moment {
        Moment(Instant::now(), SystemTime::now())
    }

    /// Never returns less than the real time, unless both happen at once.
    fn elapsed(&self) -> Duration {
        self.0.elapsed().max(self.1.elapsed().unwrap_or_default())
    }
}
