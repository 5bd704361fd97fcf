//! Follows the commands whose `Pending` was dropped, and warns if they fail.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use kontiki::CloseError;
use parking_lot::Mutex;
use pyo3::prelude::*;
use serde_json::Value;

use crate::call::{Output, Running};
use crate::errors::Failure;
use crate::notices::warn;
use crate::process::PerProcess;

/// Minimum time between two warnings about one kind of failure of one method.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The periodic check suffices for up to this many commands.
const MIN_CHECK_AT: usize = 1024;
/// Maximum number of characters that a warning quotes from an exception.
const MAX_QUOTED: usize = 500;

/// The description of a command for a warning.
pub struct Command {
    pub name: Arc<str>,
    /// Whether its reply is the result or the exception of a Python method.
    pub has_outcome: bool,
    /// The failures that the `close` of its remote client reports.
    pub failures: Option<Arc<Mutex<Failures>>>,
}

/// The failures of the dropped commands of a remote client.
#[derive(Default)]
pub struct Failures {
    pub count: CloseError,
    /// The close reports the further failures, so they need no warning.
    pub is_closing: bool,
}

#[derive(Default)]
struct Unread {
    commands: Vec<(Command, Running)>,
    /// Twice the number of commands after the last check. This limits the memory.
    check_at: usize,
    /// The times of the recent warnings, by method and kind.
    warned_at: BTreeMap<(Arc<str>, String), Instant>,
}

static UNREAD: PerProcess<Mutex<Unread>> = PerProcess::new(Mutex::default);

pub fn follow(command: Command, future: Running) {
    let mut unread = UNREAD.get().lock();
    unread.commands.push((command, future));
    if unread.commands.len() >= unread.check_at.max(MIN_CHECK_AT) {
        unread.check();
    }
}

/// Reports the commands that have failed since the last call.
#[pyfunction]
pub fn check_unread() {
    UNREAD.get().lock().check();
}

impl Unread {
    fn check(&mut self) {
        let Unread { commands, warned_at, .. } = self;
        warned_at.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        commands.retain_mut(|(command, future)| {
            let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            else {
                return true;
            };
            if let Some(Failure { kind, message, .. }) = command.failure_to_log(result) {
                let name = &command.name;
                warned_at.entry((Arc::clone(name), kind)).or_insert_with(|| {
                    warn(&format!("nobody waits for the call {name}, which has failed: {message}"));
                    Instant::now()
                });
            }
            false
        });
        self.check_at = 2 * self.commands.len();
    }
}

impl Command {
    fn failure_to_log(&self, result: Result<Output, Failure>) -> Option<Failure> {
        match result {
            Ok(Output::Reply(_, _, outcome)) if self.has_outcome => exception_in(&outcome),
            Err(failure) if failure.kind != "no_reply" => {
                let Some(failures) = &self.failures else { return Some(failure) };
                let Failures { count, is_closing } = &mut *failures.lock();
                match failure.kind.as_str() {
                    "unknown" => count.unknown += 1,
                    _ => count.failed += 1,
                }
                count.reason.clone_from(&failure.message);
                (!*is_closing).then_some(failure)
            }
            _ => None,
        }
    }
}

/// Reads the format of `kontiki_raft._outcome`.
fn exception_in(outcome: &str) -> Option<Failure> {
    let parts: Vec<Value> = serde_json::from_str(outcome).ok()?;
    let [_, Value::String(class), arguments, _] = &parts[..] else { return None };
    let arguments = String::from_iter(arguments.to_string().chars().take(MAX_QUOTED));
    Some(Failure::new(class, format!("it has raised {class} with the arguments {arguments}")))
}
