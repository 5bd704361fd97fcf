//! Runs a command while this process holds a lock of `kontiki::shared`.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use kontiki::monotonic_time;
use kontiki::shared::{Error, LockGuard, Loss, SharedClient};

use crate::input::parse_seconds;
use crate::output::{self, Failure, Outcome};
use crate::process::{
    self, Background, Caller, FAILED, Job, LOST, OVERDUE, POLL_INTERVAL, TIMED_OUT, pause,
};
use crate::requests::{CliClient, SHORT_REQUEST_TIME};
use crate::structures::check_state_machine;
use crate::target::Target;

pub const HELP: &str = "\
The command receives the fencing token in KONTIKI_LOCK_TOKEN.
Without --timeout, the wait for the lock has no limit as long as the cluster answers.
--try never waits for an owner, but it does wait for the lock delay after a failed member.
For a job of cron, choose --at-least longer than the clocks differ, and shorter than the interval.
The command does not run without a majority, and is not repeated if it fails.

A second process, lock-holder, holds the lock, so that one of the two survives to end the command.
One or two idle sh show whether the command has received a signal too, as from systemd, Ctrl-C or an
outer kontiki lock. kontiki passes on only the other signals, after 0.1 s, so each arrives once.
Without /bin/sh, it passes on all signals except those of the keyboard.
The command inherits ignored signals, except SIGPIPE, whose setting Rust overwrites before kontiki
can read it. To ignore SIGPIPE, run: kontiki lock NAME -- env --ignore-signal=PIPE COMMAND

Signals and other events:
  SIGHUP, SIGINT, SIGQUIT,     The command and its descendants receive it. If it ends the command,
  SIGTERM                      kontiki dies from it too (except for SIGQUIT), so Ctrl-C ends a
                               shell loop
  SIGUSR1, SIGUSR2, SIGALRM    Only the command receives it
  Ctrl-Z, SIGSTOP              The lock is kept, as with flock
  the command ends             kontiki keeps the lock, and waits until all background processes have
                               ended, also daemons. Unlike flock, it does not return earlier,
                               because it must end them and report it if the lock is lost
  the same, with               The lock is released, and background processes continue without it.
  --leave-background           But kontiki waits for their cleanup if it has received a signal, or
                               if the exit code is 128 + N
  --at-most is over            All processes get SIGTERM, and SIGKILL after 5 s. The lock is kept
                               until they have ended, and until the end of --at-least
  the lock is lost, or         All processes get SIGTERM, and SIGKILL after an eighth of the lease
  kontiki is killed
  lock-holder is killed, or    All processes get SIGKILL at once
  the lease ends in a suspend

The command can run without the lock in these cases, so it still needs the token:
  - After a suspend of the machine, it runs until the next check, which is due every 10 ms.
  - If kontiki and lock-holder are both stopped, the command continues. If lock-holder is killed
    while kontiki is stopped or dead, the children of the command continue.
  - kontiki cannot end the processes of another user, such as those of sudo.
  - With hidepid, /proc hides some processes, such as ssh-agent. kontiki waits for them, and kills
    them. But if one has left the command's process group, it may get no other signal than SIGKILL.
  - Only Linux finds all descendants. On macOS and FreeBSD, kontiki signals and awaits the command's
    process group, or only the command if there is a terminal. There, the command survives a kill
    of lock-holder.
  - On Windows, kontiki ends and awaits only the command, which survives a kill of kontiki.

Exit codes, besides that of the command (128 + N after the signal N):
  122  the command or a background process was ended after --at-most
  123  the lock was lost, and the command was ended
  124  the lock was taken with --try, or still taken after --timeout
  125  another failure, such as an outage or invalid arguments: the command has not run
  126  the command cannot be started
  127  the command was not found";

/// An eighth of it must be enough to end the command, at intervals of `POLL_INTERVAL`.
const MIN_LEASE: Duration = Duration::from_millis(500);
/// Time between SIGTERM and SIGKILL after `--at-most`.
const CLEANUP_TIME: Duration = Duration::from_secs(5);
const UNCONFIRMED_RELEASE: &str =
    "the cluster has not confirmed the release, so the lock may stay taken until its lease ends";

#[derive(Args)]
pub struct Options {
    name: String,
    /// Give up at once if the lock is taken. Only a terminal gets a message then, because cron would
    /// mail it
    #[arg(long = "try")]
    gives_up: bool,
    /// Keep the lock for at least this time, also if the command ends earlier or fails. A signal ends
    /// the wait, but the cluster keeps the time
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    at_least: Option<Duration>,
    /// End the command and all its processes after this time, and exit with 122. The wait for the
    /// lock does not count
    #[arg(long, value_name = "SECONDS", value_parser = parse_limit)]
    at_most: Option<Duration>,
    /// The cluster takes the lock back after this time without contact, at least 0.5. A failover
    /// must fit into half of it [default: six maximum election timeouts, but at least 5]
    #[arg(long, value_name = "SECONDS", value_parser = parse_lease)]
    lease: Option<Duration>,
    /// Start at once after the failure of a member that held the lock. It may still be working,
    /// so each write must check the fencing token
    #[arg(long)]
    no_delay: bool,
    /// Release the lock when the command ends, and let its background processes continue. This is
    /// for a script that starts a server
    #[arg(long)]
    leave_background: bool,
    /// The program and its arguments. No shell interprets them
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn parse_lease(text: &str) -> Result<Duration, String> {
    let lease = Some(parse_seconds(text)?).filter(|lease| *lease >= MIN_LEASE);
    lease.ok_or_else(|| format!("the minimum is {} seconds", MIN_LEASE.as_secs_f64()))
}

/// Refuses 0, which means "no limit" to `timeout`.
fn parse_limit(text: &str) -> Result<Duration, &'static str> {
    Some(parse_seconds(text)?).filter(|it| !it.is_zero()).ok_or("the time must be more than 0")
}

/// The end of a command that has had the lock all the time.
enum End {
    Exited(u8),
    /// It was ended after `--at-most`.
    Overdue,
}

/// The timeout limits the wait for the lock, but not its renewals and its release.
pub fn run(target: &Target, options: &Options, timeout: Option<Duration>) -> Outcome {
    // Only the holder reads the config, because it can come from a pipe.
    process::run_in_holder(&options.command, |caller| {
        let session = CliClient::open(target, None).map_err(|it| it.or_code(FAILED))?;
        let shared = SharedClient::remote(&session.remote);
        let shared = options.lease.map_or(shared.clone(), |lease| shared.lease(lease));
        let shared = if options.no_delay { shared.without_lock_delay() } else { shared };
        hold(&session, &shared, options, timeout, caller)
    })
}

fn hold(
    session: &CliClient,
    shared: &SharedClient,
    options: &Options,
    timeout: Option<Duration>,
    mut caller: Caller,
) -> Outcome {
    let Options { name, command, .. } = options;
    let guard =
        acquire(session, shared, options, timeout, &mut caller).map_err(|it| it.or_code(FAILED))?;
    let keeps_until = monotonic_time().saturating_add(options.at_least.unwrap_or_default());
    let lease = shared.lease_time().unwrap_or_default();
    let lost = |what, cause: Option<Loss>| {
        let cause = cause.unwrap_or(Loss::Outage);
        Failure::Exit(
            LOST,
            Some(format!("the lock {name:?} was lost, and {what}. It was lost because {cause}")),
        )
    };
    let Some(ended) = supervise(&guard, lease, &mut caller, options).transpose() else {
        let failure = lost("the command was ended", guard.loss());
        abandon(session, guard, SHORT_REQUEST_TIME);
        return Err(failure);
    };
    let is_kept = ended.is_ok() && guard.is_held() && monotonic_time() < keeps_until;
    while is_kept && guard.is_held() && monotonic_time() < keeps_until && !caller.is_interrupted() {
        thread::sleep(POLL_INTERVAL);
    }
    match release(guard, &mut caller) {
        Some(Ok(())) => {}
        // The cluster keeps the rest of the time.
        Some(Err(Error::Lost(Loss::Outage))) if is_kept => {}
        Some(Err(Error::Lost(_))) if is_kept => output::warn(format!(
            "the lock {name:?} was lost after the command, before the end of --at-least"
        )),
        Some(Err(Error::Lost(cause))) => {
            return Err(lost("the command may have run without it", Some(cause)));
        }
        Some(Err(_)) | None => output::warn(UNCONFIRMED_RELEASE),
    }
    match ended.map_err(|error| process::cannot_run(command, &error))? {
        End::Exited(code) => process::exit_with(code),
        End::Overdue => {
            let text =
                format!("the command of the lock {name:?} exceeded --at-most, and was ended");
            Err(Failure::Exit(OVERDUE, Some(text)))
        }
    }
}

/// Releases the lock. In an outage, gives up when the lease is nearly over, or soon after a signal.
fn release(guard: LockGuard, caller: &mut Caller) -> Option<Result<(), Error>> {
    let mut ends_at = monotonic_time().saturating_add(guard.time_left());
    let (mut release, began_at) = (guard.release(), Instant::now());
    loop {
        if let Poll::Ready(result) = poll(&mut release) {
            return Some(result);
        } else if monotonic_time() >= ends_at {
            return None;
        } else if caller.is_impatient() {
            ends_at = ends_at.min(monotonic_time() + SHORT_REQUEST_TIME);
        }
        pause(began_at);
    }
}

fn poll<F: Future + Unpin>(operation: &mut F) -> Poll<F::Output> {
    Pin::new(operation).poll(&mut Context::from_waker(Waker::noop()))
}

/// Drops a guard or a wait, and ends the client. It waits for the release for at most `limit`, so that
/// the next owner need not wait for the end of the lease.
fn abandon<T>(session: &CliClient, claim: T, limit: Duration) {
    drop(claim);
    if SharedClient::remote(&session.remote).within(limit).flush().wait().is_err() {
        output::warn(UNCONFIRMED_RELEASE);
    }
    let _ = session.remote.close(Duration::ZERO);
}

/// Waits for the lock. From then on, signals no longer end this process.
fn acquire(
    session: &CliClient,
    shared: &SharedClient,
    Options { name, gives_up, at_least, .. }: &Options,
    timeout: Option<Duration>,
    caller: &mut Caller,
) -> Result<LockGuard, Failure> {
    let within = |time: Option<Duration>| time.map_or(shared.clone(), |it| shared.within(it));
    let started_at = monotonic_time();
    check_state_machine(&within(timeout.map(|it| it.max(SHORT_REQUEST_TIME))))?;
    caller.catch_signals().map_err(|error| format!("cannot catch signals: {error}"))?;
    let time_left = || {
        timeout.map(|timeout| timeout.saturating_sub(monotonic_time().saturating_sub(started_at)))
    };
    let lock = within(time_left()).lock(name).at_least(at_least.unwrap_or_default());
    let mut acquiring = Box::pin(async move {
        if *gives_up { lock.try_acquire().await } else { lock.acquire().await.map(Some) }
    });
    // After the timeout, the client confirms that the lock is taken, and leaves the queue. In an
    // outage, each of these requests would take the whole timeout again. Short reads detect this.
    let probe_time = SHORT_REQUEST_TIME.max(session.remote.config().max_election_time());
    let (mut probe, mut release_time) = (None, SHORT_REQUEST_TIME);
    let began_at = Instant::now();
    let failure = loop {
        if let Some(code) = caller.interruption() {
            break Failure::Exit(code, None);
        }
        if time_left() == Some(Duration::ZERO) {
            let read = probe.get_or_insert_with(|| shared.within(probe_time).lock(name).owner());
            match poll(read) {
                Poll::Pending => {}
                Poll::Ready(Ok(_)) => probe = None,
                Poll::Ready(Err(error)) => {
                    release_time = Duration::ZERO;
                    break cannot_take(name, &error);
                }
            }
        }
        match poll(&mut acquiring) {
            Poll::Pending => pause(began_at),
            Poll::Ready(Ok(Some(guard))) => return Ok(guard),
            Poll::Ready(Ok(None)) => {
                let text = format!("the lock {name:?} is taken");
                break Failure::Exit(TIMED_OUT, io::stderr().is_terminal().then_some(text));
            }
            Poll::Ready(Err(Error::TimedOut)) => {
                let text = format!(
                    "timed out: the lock {name:?} has another owner, or waits for a former one"
                );
                break Failure::Exit(TIMED_OUT, Some(text));
            }
            Poll::Ready(Err(error)) => break cannot_take(name, &error),
        }
    };
    abandon(session, acquiring, release_time);
    Err(failure)
}

fn cannot_take(name: &str, error: &Error) -> Failure {
    format!("cannot take the lock {name:?}: {error}").into()
}

/// Runs the command to its end. Returns `None` if the lock was lost.
fn supervise(
    guard: &LockGuard,
    lease: Duration,
    caller: &mut Caller,
    options: &Options,
) -> io::Result<Option<End>> {
    // Returns the time at which the guard counts as lost, or `None` if it is lost.
    let deadline = || {
        let (now, left) = (monotonic_time(), guard.time_left());
        (!left.is_zero()).then(|| now.saturating_add(left))
    };
    let Some(mut held_until) = deadline() else { return Ok(None) };
    let token = ("KONTIKI_LOCK_TOKEN", guard.token().to_string());
    let background = if options.leave_background { Background::Left } else { Background::Awaited };
    let mut job = Job::spawn(&options.command, token, background)?;
    let due_at = monotonic_time().saturating_add(options.at_most.unwrap_or(Duration::MAX));
    let (mut terminated_at, began_at) = (None, Instant::now());
    let is_lost = loop {
        let Some(time) = deadline() else { break true };
        held_until = time;
        if let Some(code) = job.exit_code() {
            return Ok(Some(terminated_at.map_or(End::Exited(code), |_| End::Overdue)));
        }
        if caller.has_died() {
            break false;
        }
        job.pass_signals(caller);
        let now = monotonic_time();
        match terminated_at {
            None if now >= due_at && !job.is_leaving_background() => {
                job.terminate();
                terminated_at = Some(now);
            }
            Some(time) if now >= time + CLEANUP_TIME => job.kill(),
            _ => {}
        }
        pause(began_at);
    };
    // After `held_until`, a quarter of the lease remains. The command gets half of that to end by
    // itself. After a suspend, this time is over, and another owner may be running.
    let kill_at = held_until.min(monotonic_time()).saturating_add(lease / 8);
    let has_time = || monotonic_time() < kill_at;
    if has_time() && terminated_at.is_none() {
        job.terminate();
    }
    while has_time() && job.exit_code().is_none() {
        thread::sleep(POLL_INTERVAL);
    }
    job.kill();
    Ok(job.exit_code().filter(|_| !is_lost).map(End::Exited))
}
