//! Knows the nodes and remote clients of this process, so that their pending commands survive the end
//! of another node, and the exit.
//!
//! The exit drops nothing that another thread or a static variable owns, and `std::process::exit`
//! drops nothing at all. So a handler of the C library waits for the commands.

use std::panic::catch_unwind;
use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use crate::api::client::ledger::Ledger;
use crate::api::config::Config;
use crate::api::error::CloseError;
use crate::threads::callback_guard::{self, Process};
use crate::types::membership::address::NodeAddress;

/// Time for which an end without a limit of its own waits for commands. It covers one change of the
/// leader.
pub const END_LIMIT: Duration = Duration::from_secs(3);

struct Entry {
    ledger: Weak<Ledger>,
    /// The nodes in its config.
    nodes: Vec<NodeAddress>,
}

/// A forked child may inherit the lock in any state, so it appends a registry of its own.
struct Registry {
    process: Process,
    entries: Mutex<Vec<Entry>>,
    of_child: OnceLock<Box<Registry>>,
}

fn entries() -> MutexGuard<'static, Vec<Entry>> {
    static FIRST: OnceLock<Box<Registry>> = OnceLock::new();
    let (process, mut slot) = (Process::current(), &FIRST);
    loop {
        let new = || Registry { process, entries: Mutex::default(), of_child: OnceLock::new() };
        let registry = slot.get_or_init(|| Box::new(new()));
        if registry.process == process {
            return registry.entries.lock().unwrap_or_else(PoisonError::into_inner);
        }
        slot = &registry.of_child;
    }
}

pub(super) fn register(ledger: &Arc<Ledger>, config: &Config) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| _ = shutdown_hooks::add_shutdown_hook(on_exit));
    let nodes = config.settings().nodes.iter().map(|node| node.address.clone()).collect();
    let mut entries = entries();
    entries.retain(|entry| entry.ledger.strong_count() > 0);
    entries.push(Entry { ledger: Arc::downgrade(ledger), nodes });
}

/// Waits for the commands that are pending now at the selected nodes and remote clients. Returns each
/// of their ledgers, and whether its commands have ended in time.
fn wait(selects: impl Fn(&Entry) -> bool, deadline: Instant) -> Vec<(Arc<Ledger>, bool)> {
    let upgrade = |entry: &Entry| selects(entry).then(|| entry.ledger.upgrade()).flatten();
    let ledgers = Vec::from_iter(entries().iter().filter_map(upgrade));
    let marks = Vec::from_iter(ledgers.iter().map(|ledger| ledger.mark()));
    let have_ended = marks.into_iter().map(|mark| mark.is_none_or(|mark| mark.wait(deadline)));
    ledgers.into_iter().zip(have_ended).collect()
}

/// Waits for the commands of this process that may need the node at this address. Otherwise, a program
/// that stops its nodes one by one would take the majority from the last one.
pub(super) fn wait_for_users_of(node: &NodeAddress, deadline: Instant) {
    wait(|entry| entry.nodes.contains(node), deadline);
}

/// Waits for the pending commands of this process, and logs all failures that nobody has read. Returns
/// whether only the log has reported a failure, now or earlier.
pub fn finish_process() -> bool {
    // The commands cannot end while a callback of their node waits.
    let has_time = !callback_guard::inside_node();
    let deadline = Instant::now() + END_LIMIT * u32::from(has_time);
    for (ledger, have_ended) in wait(|_| true, deadline) {
        let mut result = ledger.take_failures();
        if let (false, unknown @ 1..) = (have_ended, ledger.pending_writes()) {
            let reason = "the process exits, and the cluster has not answered".to_string();
            let pending = CloseError { failed: 0, unknown, reason };
            result = Err(result.err().unwrap_or_default().followed_by(pending));
        }
        ledger.log(result);
    }
    Ledger::has_logged_failures()
}

extern "C" fn on_exit() {
    let _ = catch_unwind(finish_process);
}
