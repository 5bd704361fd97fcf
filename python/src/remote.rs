//! Remote clients, and their end.
//!
//! The end of a client waits for its commands. Python drops objects with the GIL and at any time, so
//! a thread of its own waits instead. The exit of the interpreter waits for these threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{mem, thread};

use kontiki::CloseError;
use parking_lot::{Condvar, Mutex};
use pyo3::prelude::*;
use serde_json::{Value, json};

use crate::call::{Call, Output};
use crate::config::Config;
use crate::errors::{Failure, duration};
use crate::node::{Request, call, status_json};
use crate::notices::{begin_exit, warn};
use crate::process::{Local, PerProcess};
use crate::unread::{Failures, check_unread};

/// Time for which a dropped client, or one that is open at the exit, waits for its commands.
const CLOSE_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Clients {
    /// The clients that have not ended, by their number. `None`: a thread is closing the client.
    open: Mutex<BTreeMap<u64, Option<Client>>>,
    has_ended: Condvar,
}

static CLIENTS: PerProcess<Clients> = PerProcess::new(Clients::default);

#[derive(Clone)]
struct Client {
    remote: kontiki::Remote,
    failures: Arc<Mutex<Failures>>,
}

impl Client {
    /// The library counts the commands that fail during the close. It does not count earlier ones,
    /// because `unread` still waits for them.
    fn close(&self, limit: Duration) -> Result<(), CloseError> {
        let take_failures = || {
            check_unread();
            let mut failures = self.failures.lock();
            failures.is_closing = true;
            mem::take(&mut failures.count)
        };
        let mut all = take_failures();
        let counted = self.remote.close(limit).err().unwrap_or_default();
        // These are among the counted ones, unless they have failed just before the close.
        let unread = take_failures();
        all.failed += counted.failed.max(unread.failed);
        all.unknown += counted.unknown.max(unread.unknown);
        let reason = [counted.reason, unread.reason].into_iter().find(|it| !it.is_empty());
        all.reason = reason.unwrap_or(all.reason);
        if all == CloseError::default() { Ok(()) } else { Err(all) }
    }
}

/// Keeps a client open. Python objects have this and weak handles, so dropping them never blocks.
#[derive(Clone, Default)]
pub struct KeepOpen(Option<Arc<Local<Entry>>>);

impl KeepOpen {
    pub fn failures(&self) -> Option<Arc<Mutex<Failures>>> {
        Some(Arc::clone(&self.0.as_ref()?.get().ok()?.failures))
    }
}

struct Entry {
    /// The key in `CLIENTS`.
    number: u64,
    failures: Arc<Mutex<Failures>>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        start_closing(self.number);
    }
}

fn start_closing(number: u64) {
    let Clients { open, has_ended } = CLIENTS.get();
    let Some(client) = open.lock().get_mut(&number).and_then(Option::take) else { return };
    let close = move || {
        if let Err(error) = client.close(CLOSE_TIME) {
            warn(&error.to_string());
        }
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
        begin_exit();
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
    /// Has a weak handle.
    client: Local<Client>,
    pub keep_open: KeepOpen,
}

impl Remote {
    pub fn client(&self) -> Result<&kontiki::Remote, Failure> {
        Ok(&self.client.get()?.remote)
    }

    pub fn request(&self, request: kontiki::Request) -> Result<Call, Failure> {
        Ok(call(self.client()?.client_request(request))?.keeping(&self.keep_open))
    }

    fn in_thread(
        &self,
        function: impl FnOnce(Client) -> Result<Value, Failure> + Send + 'static,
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
        let weak = Client { remote: remote.weak(), failures: Arc::default() };
        CLIENTS.get().open.lock().insert(number, Some(Client { remote, ..weak.clone() }));
        let entry = Local::new(Entry { number, failures: Arc::clone(&weak.failures) });
        Ok(Remote { client: Local::new(weak), keep_open: KeepOpen(Some(Arc::new(entry))) })
    }

    fn send(&self, request: Request) -> Result<Call, Failure> {
        request.send(|request| self.request(request))
    }

    /// The result has the status of each node, or `null` if it does not answer.
    fn statuses(&self) -> Result<Call, Failure> {
        self.in_thread(|client| {
            let statuses = client.remote.statuses().into_iter();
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
        self.in_thread(move |client| Ok(client.remote.wait_ready(limit).map(Value::from)?))
    }

    /// The result is `null`, or the text and the fields of the error.
    fn close(&self, seconds: f64) -> Result<Call, Failure> {
        let limit = limit(seconds)?;
        self.in_thread(move |client| {
            let error = client.close(limit).err();
            Ok(error.map(|it| json!([it.to_string(), it.failed, it.unknown, it.reason])).into())
        })
    }
}
