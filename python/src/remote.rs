//! Remote clients, and their end.
//!
//! The end of a client waits for its commands. Python drops objects with the GIL and at any time, so
//! a thread of its own waits instead. The exit of the interpreter waits for these threads.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{process, thread};

use parking_lot::{Condvar, Mutex};
use pyo3::prelude::*;
use serde_json::json;

use crate::call::{Call, Output};
use crate::config::Config;
use crate::errors::{Failure, duration};
use crate::node::{Request, call, status_json};

/// Time for which a dropped client, or one that is open at the exit, waits for its commands.
const CLOSE_TIME: Duration = Duration::from_secs(3);

/// The clients that have not ended, by their number. `None`: a thread is closing the client.
static CLIENTS: Mutex<BTreeMap<u64, Option<kontiki::Remote>>> = Mutex::new(BTreeMap::new());
static CLIENT_ENDED: Condvar = Condvar::new();
/// The process that has created the clients. A forked child has none of their threads.
static PROCESS: OnceLock<u32> = OnceLock::new();
static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// Keeps a client open. Python objects have this and weak handles, so dropping them never blocks.
#[derive(Clone, Default)]
pub struct KeepOpen {
    _entry: Option<Arc<Entry>>,
}

/// The number of a client in `CLIENTS`.
struct Entry(u64);

impl Drop for Entry {
    fn drop(&mut self) {
        if has_clients() {
            start_closing(self.0);
        }
    }
}

fn has_clients() -> bool {
    PROCESS.get() == Some(&process::id())
}

fn start_closing(number: u64) {
    let Some(remote) = CLIENTS.lock().get_mut(&number).and_then(Option::take) else { return };
    let close = move || {
        if let Err(error) = remote.close(CLOSE_TIME) {
            warn(&error.to_string());
        }
        CLIENTS.lock().remove(&number);
        CLIENT_ENDED.notify_all();
    };
    if thread::Builder::new().name("kontiki-close".to_string()).spawn(close.clone()).is_err() {
        close();
    }
}

fn warn(text: &str) {
    match IS_EXITING.load(Ordering::SeqCst) {
        true => _ = io::stderr().write_all(format!("kontiki: {text}\n").as_bytes()),
        false => log::warn!("{text}"),
    }
}

/// Sends later warnings to standard error, because `logging` is about to end.
#[pyfunction]
pub fn begin_exit() {
    IS_EXITING.store(true, Ordering::SeqCst);
}

/// Closes all clients at the same time, and blocks until they have ended.
#[pyfunction]
pub fn close_remotes(py: Python<'_>) {
    py.detach(close_all);
}

fn close_all() {
    if !has_clients() {
        return;
    }
    begin_exit();
    let numbers = Vec::from_iter(CLIENTS.lock().keys().copied());
    numbers.iter().copied().for_each(start_closing);
    let remains = |clients: &mut BTreeMap<_, _>| numbers.iter().any(|it| clients.contains_key(it));
    CLIENT_ENDED.wait_while(&mut CLIENTS.lock(), remains);
}

/// Converts a timeout, which may be infinite.
fn limit(seconds: f64) -> Result<Duration, Failure> {
    duration(seconds.clamp(f64::MIN, u32::MAX.into()))
}

#[pyclass(frozen)]
pub struct Remote(pub kontiki::Remote, pub KeepOpen);

#[pymethods]
impl Remote {
    #[new]
    fn new(py: Python<'_>, config: &Config) -> Result<Remote, Failure> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let remote = py.detach(|| kontiki::Remote::connect(&config.0))?;
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        PROCESS.get_or_init(process::id);
        let weak = remote.weak();
        CLIENTS.lock().insert(number, Some(remote));
        Ok(Remote(weak, KeepOpen { _entry: Some(Arc::new(Entry(number))) }))
    }

    fn send(&self, request: Request) -> Result<Call, Failure> {
        Ok(call(self.0.client_request(request.build()?))?.keeping(&self.1))
    }

    /// Returns the status of each node, or `null` if it does not answer.
    fn statuses(&self, py: Python<'_>) -> String {
        let statuses = py.detach(|| self.0.statuses()).into_iter();
        json!(BTreeMap::from_iter(statuses.map(|(name, it)| (name, it.ok().map(status_json)))))
            .to_string()
    }

    fn cluster_changes(&self) -> u64 {
        self.0.cluster_changes()
    }

    fn ready(&self, seconds: f64) -> Result<Call, Failure> {
        let (remote, limit) = (self.0.clone(), limit(seconds)?);
        let wait = move || Ok(remote.wait_ready(limit).map(|()| Output::Json("null".into()))?);
        Ok(Call::in_thread(wait)?.keeping(&self.1))
    }

    /// The result is `null`, or the text and the fields of the error.
    fn close(&self, seconds: f64) -> Result<Call, Failure> {
        let (remote, limit) = (self.0.clone(), limit(seconds)?);
        let close = move || {
            let error = remote.close(limit).err();
            let error = error.map(|it| json!([it.to_string(), it.failed, it.unknown, it.reason]));
            Ok(Output::Json(json!(error).to_string()))
        };
        Ok(Call::in_thread(close)?.keeping(&self.1))
    }
}
