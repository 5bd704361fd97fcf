//! The end of remote clients.
//!
//! The end of a client waits for its commands. Python drops objects with the GIL and at any time, so
//! a thread of its own waits instead. The exit of the interpreter waits for these threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use parking_lot::{Condvar, Mutex};
use pyo3::prelude::*;

use crate::process::{Local, PerProcess};

#[derive(Default)]
struct Clients {
    /// The clients that have not ended, by their number. `None`: a thread is closing the client.
    open: Mutex<BTreeMap<u64, Option<kontiki::Remote>>>,
    has_ended: Condvar,
}

static CLIENTS: PerProcess<Clients> = PerProcess::new(Clients::default);

/// Keeps a client open. Python objects have this and weak handles, so dropping them never blocks.
#[derive(Clone, Default)]
pub struct KeepOpen {
    _entry: Option<Arc<Local<Entry>>>,
}

impl KeepOpen {
    /// Takes the only strong handle of a client.
    pub fn new(client: kontiki::Remote) -> KeepOpen {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        CLIENTS.get().open.lock().insert(number, Some(client));
        KeepOpen { _entry: Some(Arc::new(Local::new(Entry { number }))) }
    }
}

struct Entry {
    /// The key in `CLIENTS`.
    number: u64,
}

impl Drop for Entry {
    fn drop(&mut self) {
        start_closing(self.number);
    }
}

fn start_closing(number: u64) {
    let Clients { open, has_ended } = CLIENTS.get();
    let Some(client) = open.lock().get_mut(&number).and_then(Option::take) else { return };
    // Dropping the only strong handle closes the client, and logs its failures.
    let client = Arc::new(Mutex::new(Some(client)));
    let close = move || {
        drop(client.lock().take());
        open.lock().remove(&number);
        has_ended.notify_all();
    };
    if thread::Builder::new().name("kontiki-close".to_string()).spawn(close.clone()).is_err() {
        close();
    }
}

/// Closes all clients at the same time, and blocks until they have ended.
#[pyfunction]
pub fn close_remotes(py: Python<'_>) {
    py.detach(|| {
        let Clients { open, has_ended } = CLIENTS.get();
        let numbers = Vec::from_iter(open.lock().keys().copied());
        numbers.iter().copied().for_each(start_closing);
        let remains = |open: &mut BTreeMap<_, _>| numbers.iter().any(|it| open.contains_key(it));
        has_ended.wait_while(&mut open.lock(), remains);
    });
}
