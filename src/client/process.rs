//! Knows the nodes and remote clients of this process, so that their pending commands survive the end
//! of another node, and the exit.
//!
//! The exit drops nothing that another thread or a static variable owns, and `std::process::exit`
//! drops nothing at all. So a handler of the C library waits for the commands. On Windows,
//! `std::process::exit` runs no such handler.

use std::panic::catch_unwind;
use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::api::error::CloseError;
use crate::threads::callback_guard::{self, Process};
use crate::types::membership::address::NodeAddress;

use super::handle::{END_LIMIT, Handle, Hub, deadline_after, has_ended_by};
use super::ledger::Ledger;

/// Time for which the exit waits for the logger of the program.
const LOG_LIMIT: Duration = Duration::from_secs(1);
/// Interval of the checks in the waits that nothing wakes.
const POLL_TIME: Duration = Duration::from_millis(2);

/// A forked child may inherit the lock in any state, so it appends a registry of its own.
struct Registry {
    process: Process,
    hubs: Mutex<Vec<Weak<Hub>>>,
    of_child: OnceLock<Box<Registry>>,
}

fn hubs() -> MutexGuard<'static, Vec<Weak<Hub>>> {
    static FIRST: OnceLock<Box<Registry>> = OnceLock::new();
    let (process, mut slot) = (Process::current(), &FIRST);
    loop {
        let new = || Registry { process, hubs: Mutex::default(), of_child: OnceLock::new() };
        let registry = slot.get_or_init(|| Box::new(new()));
        if registry.process == process {
            return registry.hubs.lock().unwrap_or_else(PoisonError::into_inner);
        }
        slot = &registry.of_child;
    }
}

pub(crate) fn register(handle: &Handle) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| _ = shutdown_hooks::add_shutdown_hook(on_exit));
    let mut hubs = hubs();
    hubs.retain(|hub| hub.strong_count() > 0);
    hubs.push(Arc::downgrade(&handle.hub));
}

fn select(selects: impl Fn(&Hub) -> bool) -> Vec<Arc<Hub>> {
    let mut selected = Vec::from_iter(hubs().iter().filter_map(Weak::upgrade));
    selected.retain(|hub| selects(hub));
    selected
}

/// Waits for the commands that are pending now. Returns for each hub whether they have ended in time.
fn wait(hubs: &[Arc<Hub>], deadline: Instant) -> Vec<bool> {
    let barriers = Vec::from_iter(hubs.iter().map(|hub| hub.barrier(None)));
    barriers.into_iter().map(|barrier| has_ended_by(barrier, deadline)).collect()
}

/// Waits for the commands of this process that may need the node at this address. Otherwise, a program
/// that stops its nodes one by one would take the majority from the last one.
pub(crate) fn wait_for_users_of(node: &NodeAddress, deadline: Instant) {
    wait(&select(|hub| hub.config.settings().nodes.iter().any(|it| it.address == *node)), deadline);
}

/// Waits while the program may work under a lock of an earlier run of this node. The cluster takes a
/// restart as proof that such work has ended.
pub(crate) fn wait_for_locks_of(node: &Handle) {
    let place = |hub: &Hub| hub.config.address(hub.member.as_ref()?).cloned();
    let runs = select(|hub| hub.member == node.hub.member && place(hub) == place(&node.hub));
    let time_left =
        || runs.iter().filter_map(|hub| hub.locks_in_use_for()).max().unwrap_or_default();
    let deadline = deadline_after(time_left());
    while !time_left().is_zero() && Instant::now() < deadline {
        thread::sleep(POLL_TIME);
    }
}

/// Waits for the pending commands of this process, and returns the failures that nobody has read.
fn take_failures() -> Vec<(Arc<Ledger>, CloseError)> {
    // The commands cannot end while a callback of their node waits.
    let has_time = !callback_guard::inside_node();
    let (hubs, deadline) = (select(|_| true), Instant::now() + END_LIMIT * u32::from(has_time));
    let failures = |(hub, have_ended): (&Arc<Hub>, bool)| {
        let mut error = hub.ledger.take_failures().err();
        if let (false, unknown @ 1..) = (have_ended, hub.ledger.pending_writes()) {
            let reason = "the process exits, and the cluster has not answered".to_string();
            error = Some(error.unwrap_or_default().followed_by(CloseError {
                failed: 0,
                unknown,
                reason,
            }));
        }
        Some((Arc::clone(&hub.ledger), error?))
    };
    hubs.iter().zip(wait(&hubs, deadline)).filter_map(failures).collect()
}

/// Waits for the pending commands of this process, and logs all failures that nobody has read. Returns
/// whether only the log has reported a failure, now or earlier.
pub fn finish_process() -> bool {
    take_failures().into_iter().for_each(|(ledger, error)| ledger.log(Err(error)));
    Ledger::has_logged_failures()
}

/// The thread-local variables of the exiting thread are destroyed by now, and a logger may need some. So
/// a new thread logs. It can fail to start, or wait for a lock of the exiting thread.
fn log_at_exit(ledger: &Arc<Ledger>, error: &CloseError) {
    let (of_thread, result) = (Arc::clone(ledger), Err(error.clone()));
    let logger = thread::Builder::new().spawn(move || of_thread.log(result));
    let deadline = Instant::now() + LOG_LIMIT;
    while logger.as_ref().is_ok_and(|it| !it.is_finished()) && Instant::now() < deadline {
        thread::sleep(POLL_TIME);
    }
    if !logger.is_ok_and(|it| it.is_finished()) {
        eprintln!("kontiki: {}: {error}", ledger.name);
    }
}

extern "C" fn on_exit() {
    let _ =
        catch_unwind(|| take_failures().iter().for_each(|(ledger, it)| log_at_exit(ledger, it)));
}
