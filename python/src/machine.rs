//! The state machine that calls a Python object (`Driver` in `kontiki_raft._driver`).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki::bindings::Internal;
use kontiki::{
    BoxError, Codec, CommandValidator, Entry, Fatal, Liveness, Replicated, Restorable, TimeLimit,
};
use pyo3::call::PyCallArgs;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyCFunction, PyString};
use serde_json::{Map, Value};

use crate::signatures::Signatures;
use crate::successes::Successes;

const NO_CALL: &str = "a Python class takes only the calls of its Client; the structures need a node with shared=True";

/// The interval of `on_tick` without the key `tick_ms`.
const DEFAULT_TICK: Duration = Duration::from_secs(1);

/// `Doubt` in `kontiki_raft._driver`.
#[derive(FromPyObject)]
struct Doubt {
    error: String,
    stops_old_nodes: bool,
}

pub struct PythonClass {
    driver: Py<PyAny>,
    /// The driver's method, which is too frequent to be found by name.
    apply: Py<PyAny>,
    validator: CommandValidator<MethodCall>,
    signatures: Arc<Signatures>,
    has_own_snapshot: bool,
    /// `None` if the class has no `on_tick`, or the config has regular ticks.
    next_tick: Option<Duration>,
    has_end_batch: bool,
    /// The error of the current entry, if it may have come from this host.
    doubt: Option<Doubt>,
    successes: Successes,
}

impl PythonClass {
    pub fn new(
        factory: &Py<PyAny>,
        has_regular_ticks: bool,
        node_dir: Option<PathBuf>,
    ) -> Result<PythonClass, BoxError> {
        let create = |py: Python<'_>| -> PyResult<PythonClass> {
            let driver = factory.call0(py)?;
            let signatures: Signatures = driver.call_method0(py, "signatures")?.extract(py)?;
            let signatures = Arc::new(signatures);
            let known = Arc::clone(&signatures);
            let validator = Arc::new(move |call: &MethodCall| {
                Ok(known.check(&call.name, call.arguments, &call.keywords)?)
            });
            let has_hook: bool = driver.call_method0(py, "has_on_tick")?.extract(py)?;
            let has_own_snapshot = driver.call_method0(py, "has_own_snapshot")?.extract(py)?;
            let next_tick = (has_hook && !has_regular_ticks).then_some(Duration::ZERO);
            let has_end_batch = driver.call_method0(py, "has_end_batch")?.extract(py)?;
            Ok(PythonClass {
                apply: driver.getattr(py, "apply")?,
                driver,
                validator,
                signatures,
                has_own_snapshot,
                next_tick,
                has_end_batch,
                doubt: None,
                successes: Successes::load(node_dir),
            })
        };
        Python::attach(|py| Ok(create(py).map_err(|error| error.to_string())?))
    }

    /// Calls a method of the driver. Its exceptions become text, which needs no GIL later.
    fn call<T: for<'a, 'py> FromPyObject<'a, 'py, Error = PyErr>>(
        &self,
        method: &str,
        arguments: impl for<'py> PyCallArgs<'py>,
    ) -> Result<T, String> {
        Python::attach(|py| {
            let result = self.driver.bind(py).call_method1(method, arguments);
            result.and_then(|it| it.extract()).map_err(|error| error.to_string())
        })
    }

    /// Calls a function of the class that has no reply. A panic is the only way to stop the node.
    fn notify(&mut self, arguments: impl for<'py> PyCallArgs<'py>) {
        match self.call::<Option<Doubt>>("notify", arguments) {
            Ok(doubt) => self.doubt = self.doubt.take().or(doubt),
            Err(reason) => resume_unwind(Box::new(reason)),
        }
    }
}

/// Python creates a thread state each time a foreign thread takes the GIL, which costs more than most
/// commands. This keeps one for the current thread. It is freed only when the interpreter exits.
fn keep_thread_state() {
    thread_local!(static IS_KEPT: Cell<bool> = const { Cell::new(false) });
    if !IS_KEPT.replace(true) {
        Python::attach(|_| {
            // SAFETY: The thread is attached, so this only increments the counter of its state.
            unsafe { pyo3::ffi::PyGILState_Ensure() };
        });
    }
}

pub struct MethodCall {
    /// A list with the name of a method, its arguments, and its keyword arguments.
    json: String,
    name: String,
    /// Number of arguments without a keyword.
    arguments: usize,
    keywords: Vec<String>,
}

impl Codec for MethodCall {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.json.clone().into_bytes())
    }

    /// Also limits the depth, so that the driver can decode each call.
    fn decode(bytes: &[u8]) -> Result<MethodCall, BoxError> {
        if bytes.starts_with(b"{") {
            return Err(NO_CALL.into());
        }
        let (name, args, kwargs): (String, Vec<Value>, Map<String, Value>) =
            serde_json::from_slice(bytes)?;
        let json = String::from_utf8(bytes.to_vec())?;
        let keywords = kwargs.into_iter().map(|(key, _)| key).collect();
        Ok(MethodCall { json, name, arguments: args.len(), keywords })
    }
}

/// JSON text, which keeps the order of its keys.
pub struct Outcome(String);

impl Codec for Outcome {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.0.clone().into_bytes())
    }

    fn decode(bytes: &[u8]) -> Result<Outcome, BoxError> {
        Ok(Outcome(String::from_utf8(bytes.to_vec())?))
    }
}

impl Replicated for PythonClass {
    type Command = MethodCall;
    type Reply = Outcome;

    fn apply(&mut self, call: MethodCall, entry: &Entry) -> Result<Outcome, Fatal> {
        keep_thread_state();
        let reply = Python::attach(|py| {
            let reply = self.apply.bind(py).call1((call.json, entry.index, entry.term));
            let reply = reply.and_then(|it| match it.is_exact_instance_of::<PyString>() {
                true => it.extract(),
                false => {
                    let (reply, doubt) = it.extract()?;
                    self.doubt = Some(doubt);
                    Ok(reply)
                }
            });
            reply.map(Outcome).map_err(|it| Fatal::new(it.to_string()))
        })?;
        if let Some(Doubt { error, .. }) = &self.doubt
            && self.successes.contains(entry)
        {
            return Err(Fatal::new(format!(
                "{error}. This node has applied the command without this error before, so the \
                 cause is on this host or in a new version of the program"
            )));
        }
        self.successes.add(entry, self.doubt.is_some());
        Ok(reply)
    }

    fn take_doubt(&mut self, may_have_old_nodes: bool) -> Option<String> {
        let doubt = self.doubt.take()?;
        (doubt.stops_old_nodes || !may_have_old_nodes).then_some(doubt.error)
    }

    fn command_versions(&self) -> Option<Arc<dyn Fn(&MethodCall) -> u32 + Send + Sync>> {
        let signatures = Arc::clone(&self.signatures);
        Some(Arc::new(move |call| signatures.version_of(&call.name)))
    }

    fn on_program_version(&mut self, old: u32, new: u32) {
        self.notify(("on_program_version", old, new));
    }

    fn set_program_version(&mut self, version: u32, _: Internal) {
        if let Err(reason) = self.call::<Option<String>>("set_version", (version,)) {
            resume_unwind(Box::new(reason));
        }
    }

    fn command_validator(&self) -> Option<CommandValidator<MethodCall>> {
        Some(Arc::clone(&self.validator))
    }

    /// A query is a string with a `MethodCall`, and its answer one with an `Outcome`.
    fn on_query(&self, query: &Value) -> Result<Value, BoxError> {
        let call = query.as_str().ok_or(NO_CALL)?;
        Ok(Value::String(self.call("answer", (MethodCall::decode(call.as_bytes())?.json,))?))
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        self.notify(("on_liveness_change", member, liveness.up, liveness.token));
    }

    fn on_member_tags(&mut self, member: &str, tags: &BTreeMap<String, String>) {
        self.notify(("on_member_tags", member, tags));
    }

    fn on_tick(&mut self, time: Duration, index: u64) {
        self.next_tick = self.next_tick.map(|_| time + DEFAULT_TICK);
        self.notify(("on_tick", time.as_secs_f64(), index));
    }

    fn next_tick(&self) -> Option<Duration> {
        self.next_tick
    }

    fn end_batch(&mut self, index: u64) -> Result<(), BoxError> {
        if self.has_end_batch {
            self.call::<Option<String>>("end_batch", (index,))?;
        }
        self.successes.save();
        Ok(())
    }

    fn digest_within(&self, limit: TimeLimit) -> Result<Option<u64>, BoxError> {
        let is_over = Python::attach(|py| {
            let is_over = PyCFunction::new_closure(py, None, None, move |_, _| limit.is_over());
            is_over.map(Bound::unbind).map_err(|error| error.to_string())
        })?;
        Ok(self.call("digest", (is_over,))?)
    }
}

impl Restorable for PythonClass {
    fn may_have_storage(&self, _: Internal) -> bool {
        self.has_own_snapshot
    }

    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Python::attach(|py| {
            let saved =
                self.driver.bind(py).call_method0("snapshot").map_err(|it| it.to_string())?;
            let saved = saved.cast::<PyBytes>().map_err(|_| "`snapshot` must return bytes")?;
            Ok(saved.as_bytes().to_vec())
        })
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.successes.on_restore();
        Ok(self.call::<Option<String>>("restore", (snapshot,)).map(drop)?)
    }
}
