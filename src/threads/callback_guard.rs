//! Marks the threads that currently run a callback of the user for a node, for example `apply`,
//! `query`, `on_commit` or a waker. If a callback waited for its own node (`Pending::wait`, `stop`,
//! drop), it would wait forever. These functions therefore check `inside_node` first. This check
//! does not distinguish between the nodes of a process.
//!
//! `CallbackMonitor` shows the current callback to other threads, so that a warning can name a slow
//! callback. `Process` detects whether the program has forked.

use std::any::Any;
use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use log::Level;

use crate::threads::program_log::{self, Fields};

/// A function of the user that a node calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Callback {
    /// Any other callback: a waker, a logger, or the function that creates the state machine.
    Other,
    Apply,
    LivenessChange,
    Tick,
    NextTick,
    ClusterRestore,
    Query,
    Snapshot,
    Persist,
    Restore,
    OnCommit,
    Digest,
    EndBatch,
    ProgramVersion,
}

const CALLBACKS: [Callback; 14] = [
    Callback::Other,
    Callback::Apply,
    Callback::LivenessChange,
    Callback::Tick,
    Callback::NextTick,
    Callback::ClusterRestore,
    Callback::Query,
    Callback::Snapshot,
    Callback::Persist,
    Callback::Restore,
    Callback::OnCommit,
    Callback::Digest,
    Callback::EndBatch,
    Callback::ProgramVersion,
];

impl fmt::Display for Callback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Callback::Other => "a callback",
            Callback::Apply => "StateMachine::apply",
            Callback::LivenessChange => "StateMachine::on_liveness_change",
            Callback::Tick => "StateMachine::on_tick",
            Callback::NextTick => "StateMachine::next_tick",
            Callback::ClusterRestore => "StateMachine::on_cluster_restore",
            Callback::Query => "StateMachine::query",
            Callback::Snapshot => "StateMachine::snapshot",
            Callback::Persist => "StateMachine::persist",
            Callback::Restore => "StateMachine::restore",
            Callback::Digest => "StateMachine::digest",
            Callback::EndBatch => "StateMachine::end_batch",
            Callback::ProgramVersion => "StateMachine::on_program_version",
            Callback::OnCommit => "the on_commit callback",
        })
    }
}

thread_local! {
    static INSIDE: Cell<Option<Callback>> = const { Cell::new(None) };
    /// Whether this thread has already logged a warning about a callback that waits for a reply.
    static WARNED: Cell<bool> = const { Cell::new(false) };
}

/// Marks its thread as running a callback until the guard is dropped. Cannot be sent to another
/// thread.
pub(crate) struct CallbackGuard {
    previous: Option<Callback>,
    _this_thread: PhantomData<*const ()>,
}

/// The process that contains the threads of a node. `fork` copies the memory of a node into another
/// process, but not its threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process(u32);

impl Process {
    pub(crate) fn current() -> Process {
        Process(std::process::id())
    }

    /// Returns whether this is the current process. Needs a system call.
    pub(crate) fn is_current(self) -> bool {
        self == Process::current()
    }
}

/// Marks this thread as running a callback until the guard is dropped. Can be nested.
#[must_use]
pub(crate) fn enter() -> CallbackGuard {
    enter_callback(Callback::Other)
}

fn enter_callback(callback: Callback) -> CallbackGuard {
    CallbackGuard { previous: INSIDE.replace(Some(callback)), _this_thread: PhantomData }
}

/// Returns whether this thread currently runs a callback of a node.
pub(crate) fn inside_node() -> bool {
    INSIDE.get().is_some()
}

/// Drops a value of the user. A thread of a node must continue if its destructor panics.
pub(crate) fn drop_without_panic<T>(value: T) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(value)));
}

/// Logs a warning, once per thread, that a callback waits for a reply.
pub(crate) fn warn_about_wait() {
    let Some(callback) = INSIDE.get().filter(|_| !WARNED.replace(true)) else { return };
    let thread = std::thread::current();
    program_log::write(
        Level::Warn,
        program_log::node_of(&thread),
        format_args!(
            "{callback} waits for a reply, which may not arrive before the callback returns; the \
             wait ends with an error. Wait in another thread, or use try_reply"
        ),
        Fields::default(),
    );
}

/// The callback that the thread of a state machine currently runs. Other threads can read it.
#[derive(Debug, Default)]
pub(crate) struct CallbackMonitor {
    /// Bit 0: whether the call is still running. The next bits (`CALLBACK_BITS`): the callback. All
    /// other bits: the number of the call.
    state: AtomicU64,
    /// Index of the log entry for which it was called, or of the last applied entry.
    index: AtomicU64,
}

const CALLBACK_BITS: u32 = 4;
const _: () = assert!(CALLBACKS.len() <= 1 << CALLBACK_BITS);

/// A call of a callback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallbackInProgress {
    /// The number of the call. Calls are counted from 1.
    pub(crate) number: u64,
    pub(crate) callback: Callback,
    pub(crate) index: u64,
}

/// Marks the call as complete when it is dropped.
pub(crate) struct ActiveCallback<'a> {
    monitor: &'a CallbackMonitor,
    _guard: CallbackGuard,
}

impl CallbackMonitor {
    /// Records that the callback runs until the result is dropped. Only one thread may call this
    /// function.
    #[must_use]
    pub(crate) fn enter(&self, callback: Callback, index: u64) -> ActiveCallback<'_> {
        let number = (self.state.load(Ordering::Relaxed) >> (1 + CALLBACK_BITS)) + 1;
        self.index.store(index, Ordering::Release);
        let state = number << (1 + CALLBACK_BITS) | (callback as u64) << 1 | 1;
        self.state.store(state, Ordering::Release);
        ActiveCallback { monitor: self, _guard: enter_callback(callback) }
    }

    /// Returns the call that is currently running.
    pub(crate) fn current(&self) -> Option<CallbackInProgress> {
        let state = self.state.load(Ordering::Acquire);
        let call = (state & 1 == 1).then(|| self.call(state))?;
        // If the call has ended since then, the index may belong to the next one.
        (self.state.load(Ordering::Acquire) == state).then_some(call)
    }

    /// Returns the last call, even if it is complete.
    pub(crate) fn last_call(&self) -> CallbackInProgress {
        self.call(self.state.load(Ordering::Acquire))
    }

    fn call(&self, state: u64) -> CallbackInProgress {
        let position = state >> 1 & ((1 << CALLBACK_BITS) - 1);
        let callback = CALLBACKS.get(position as usize).copied();
        let index = self.index.load(Ordering::Acquire);
        CallbackInProgress {
            number: state >> (1 + CALLBACK_BITS),
            callback: callback.unwrap_or(Callback::Other),
            index,
        }
    }
}

impl Drop for ActiveCallback<'_> {
    fn drop(&mut self) {
        let state = self.monitor.state.load(Ordering::Relaxed);
        self.monitor.state.store(state & !1, Ordering::Release);
    }
}

/// Returns the message of a panic.
pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_string())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_string())
}

impl Drop for CallbackGuard {
    fn drop(&mut self) {
        INSIDE.set(self.previous);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guards_affect_only_their_own_thread_and_can_be_nested() {
        assert!(!inside_node());
        let outer = enter();
        drop(enter());
        assert!(inside_node(), "the inner guard must not end the outer one");
        std::thread::spawn(|| assert!(!inside_node())).join().unwrap();
        drop(outer);
        assert!(!inside_node());
    }

    #[test]
    fn each_callback_is_reported_while_it_runs() {
        let monitor = CallbackMonitor::default();
        for (number, callback) in (1..).zip(CALLBACKS) {
            let call = monitor.enter(callback, 7);
            assert_eq!(monitor.current(), Some(CallbackInProgress { number, callback, index: 7 }));
            drop(call);
            assert_eq!(monitor.current(), None);
        }
    }

    #[test]
    fn guard_is_dropped_when_the_callback_panics() {
        let caught = std::panic::catch_unwind(|| {
            let _guard = enter();
            panic!("a bug in a callback");
        });
        assert!(caught.is_err());
        assert!(!inside_node());
    }
}
