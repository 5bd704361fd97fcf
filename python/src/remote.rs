//! Remote clients, and their end.
//!
//! The end of a client waits for its commands. Python drops objects with the GIL and at any time, so
//! a thread of its own waits instead. The exit of the interpreter waits for these threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use pyo3::prelude::*;
use serde_json::Value;

use crate::call::{Call, Output};
use crate::config::Config;
use crate::errors::{Failure, duration};
use crate::node::{Request, call, status_json};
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

/// Converts a timeout, which may be infinite.
fn limit(seconds: f64) -> Result<Duration, Failure> {
    duration(seconds.clamp(f64::MIN, u32::MAX.into()))
}

#[pyclass(frozen)]
pub struct Remote {
    /// A weak handle.
    client: Local<kontiki::Remote>,
    pub keep_open: KeepOpen,
}

impl Remote {
    pub fn client(&self) -> Result<&kontiki::Remote, Failure> {
        self.client.get()
    }

    fn in_thread(
        &self,
        function: impl FnOnce(kontiki::Remote) -> Result<Value, Failure> + Send + 'static,
    ) -> Result<Call, Failure> {
        let client = self.client.get()?.clone();
        let call = Call::in_thread(|| Ok(Output::Json(function(client)?.to_string())))?;
        Ok(call.keeping(&self.keep_open))
    }
}

#[pymethods]
impl Remote {
    #[new]
    fn new(py: Python<'_>, config: &Config) -> Result<Remote, Failure> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let remote = py.detach(|| kontiki::Remote::connect(&config.0))?;
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let client = Local::new(remote.weak());
        CLIENTS.get().open.lock().insert(number, Some(remote));
        let _entry = Some(Arc::new(Local::new(Entry { number })));
        Ok(Remote { client, keep_open: KeepOpen { _entry } })
    }

    fn send(&self, request: Request) -> Result<Call, Failure> {
        Ok(call(self.client()?.client_request(request.build()?))?.keeping(&self.keep_open))
    }

    /// The result has the status of each node, or `null` if it does not answer.
    fn statuses(&self) -> Result<Call, Failure> {
        self.in_thread(|client| {
            let statuses = client.statuses().into_iter();
            Ok(statuses.map(|(name, it)| (name, it.ok().map(status_json))).collect())
        })
    }

    fn cluster_changes(&self) -> Result<u64, Failure> {
        Ok(self.client()?.cluster_changes())
    }

    fn feature_level(&self) -> Result<u32, Failure> {
        Ok(self.client()?.feature_level())
    }

    fn ready(&self, seconds: f64) -> Result<Call, Failure> {
        let limit = limit(seconds)?;
        self.in_thread(move |client| Ok(client.wait_ready(limit).map(Value::from)?))
    }

    fn close(&self, seconds: f64) -> Result<Call, Failure> {
        let limit = limit(seconds)?;
        self.in_thread(move |client| Ok(client.close(limit).map(Value::from)?))
    }
}
