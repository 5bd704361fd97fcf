//! A future that Python threads can wait for, and that tasks and greenlets can poll.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

use futures_channel::oneshot;
use kontiki::shared::Operation;
use parking_lot::Mutex;
use pyo3::PyClass;
use pyo3::prelude::*;
use serde::Serialize;

use crate::errors::{Failure, duration};
use crate::exit::is_ended_by_exit;
use crate::keep_open::KeepOpen;
use crate::notices::wake_task;
use crate::process::Local;

/// The result of a call.
#[derive(Clone, IntoPyObject)]
pub enum Output {
    /// JSON text.
    Json(String),
    /// An index, a term, and JSON text.
    Reply(u64, u64, String),
    /// A JSON list with the fields of each job except its value, and the JSON text of each value.
    Jobs(String, Vec<String>),
    Object(Object),
}

pub fn text(value: impl Serialize) -> Output {
    Output::Json(serde_json::to_string(&value).expect("all keys of a result are texts"))
}

impl Output {
    /// Returns a value of a native class. It needs the GIL only when Python reads the result.
    pub fn object<T: PyClass + Clone + Send + Sync + Into<PyClassInitializer<T>>>(
        value: T,
    ) -> Output {
        Output::Object(Object(Arc::new(move |py| Ok(Py::new(py, value.clone())?.into_any()))))
    }
}

type Create = dyn Fn(Python<'_>) -> PyResult<Py<PyAny>> + Send + Sync;

#[derive(Clone)]
pub struct Object(Arc<Create>);

impl<'py> IntoPyObject<'py> for Object {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok(self.0(py)?.into_bound(py))
    }
}

type Running = Pin<Box<dyn Future<Output = Result<Output, Failure>> + Send>>;

enum State {
    Running(Running),
    Done(Result<Output, Failure>),
}

enum Sleeper {
    Thread(Thread),
    Task(u64),
}

/// Wakes all threads and tasks that wait for one call.
#[derive(Default)]
struct Sleepers(Mutex<Vec<Sleeper>>);

impl Wake for Sleepers {
    fn wake(self: Arc<Self>) {
        for sleeper in self.0.lock().drain(..) {
            match sleeper {
                Sleeper::Thread(thread) => thread.unpark(),
                Sleeper::Task(token) => wake_task(token),
            }
        }
    }
}

#[pyclass(frozen)]
pub struct Call {
    progress: Local<Progress>,
    keep_open: KeepOpen,
}

struct Progress {
    state: Mutex<State>,
    sleepers: Arc<Sleepers>,
}

impl Call {
    pub fn new(future: impl Future<Output = Result<Output, Failure>> + Send + 'static) -> Call {
        let state = Mutex::new(State::Running(Box::pin(future)));
        let progress = Progress { state, sleepers: Arc::default() };
        if is_ended_by_exit() {
            // The exit refuses the commands of daemon threads. Unread, this would change its code.
            progress.result();
        }
        Call { progress: Local::new(progress), keep_open: KeepOpen::default() }
    }

    /// Runs a function that blocks in a new thread, so that Ctrl-C can end the wait for it.
    pub fn in_thread(
        function: impl FnOnce() -> Result<Output, Failure> + Send + 'static,
    ) -> Result<Call, Failure> {
        let (sender, receiver) = oneshot::channel();
        let builder = thread::Builder::new().name("kontiki-call".to_string());
        let started = builder.spawn(move || drop(sender.send(function())));
        started.map_err(|error| Failure::new("node", format!("cannot start a thread: {error}")))?;
        Ok(Call::new(async { receiver.await.map_err(|error| Failure::new("node", error))? }))
    }

    /// Keeps a remote client open for as long as this call exists.
    pub fn keeping(mut self, client: &KeepOpen) -> Call {
        self.keep_open = client.clone();
        self
    }
}

/// Returns the call of an operation of the structures.
pub fn call<T: Send + 'static>(
    client: &KeepOpen,
    operation: Operation<T>,
    output: impl FnOnce(T) -> Output + Send + 'static,
) -> Call {
    Call::new(async move { Ok(output(operation.await?)) }).keeping(client)
}

impl Progress {
    fn result(&self) -> Option<Result<Output, Failure>> {
        let mut state = self.state.lock();
        if let State::Running(future) = &mut *state {
            let waker = Waker::from(Arc::clone(&self.sleepers));
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                *state = State::Done(result);
                waker.wake();
            }
        }
        match &*state {
            State::Running(_) => None,
            State::Done(result) => Some(result.clone()),
        }
    }

    fn block(&self, end: Instant) -> Option<Result<Output, Failure>> {
        let me = thread::current();
        loop {
            let mut sleepers = self.sleepers.0.lock();
            if !sleepers.iter().any(|it| matches!(it, Sleeper::Thread(it) if it.id() == me.id())) {
                sleepers.push(Sleeper::Thread(me.clone()));
            }
            drop(sleepers);
            let (result, left) = (self.result(), end.saturating_duration_since(Instant::now()));
            if result.is_some() || left.is_zero() {
                return result;
            }
            thread::park_timeout(left);
        }
    }
}

#[pymethods]
impl Call {
    /// Returns `None` if the call has not ended.
    fn result(&self) -> Result<Option<Output>, Failure> {
        self.progress.get()?.result().transpose()
    }

    /// Blocks for up to this time. Returns `None` if the call has not ended.
    fn wait(&self, py: Python<'_>, seconds: f64) -> Result<Option<Output>, Failure> {
        let progress = self.progress.get()?;
        check_may_block()?;
        let end = Instant::now() + duration(seconds.min(1.0))?;
        py.detach(|| progress.block(end)).transpose()
    }

    /// Returns `None` if the call has not ended. The token then appears in the notices later.
    fn poll(&self, token: u64) -> Result<Option<Output>, Failure> {
        let progress = self.progress.get()?;
        let mut sleepers = progress.sleepers.0.lock();
        if !sleepers.iter().any(|it| matches!(it, Sleeper::Task(it) if *it == token)) {
            sleepers.push(Sleeper::Task(token));
        }
        drop(sleepers);
        progress.result().transpose()
    }

    /// Drops the future, or its result.
    fn cancel(&self) -> Result<(), Failure> {
        let Progress { state, sleepers } = self.progress.get()?;
        let text = "this wait was cancelled, or has timed out; start a new one";
        *state.lock() = State::Done(Err(Failure::new("stopped", text)));
        Arc::clone(sleepers).wake();
        Ok(())
    }
}

/// Returns an error in a state machine, whose node could not answer while it waits.
fn check_may_block() -> Result<(), Failure> {
    let mut has_yielded = false;
    let yields_once = poll_fn(|context| match std::mem::replace(&mut has_yielded, true) {
        true => Poll::Ready(()),
        false => {
            context.waker().wake_by_ref();
            Poll::Pending
        }
    });
    Ok(kontiki::block_on(yields_once)?)
}
