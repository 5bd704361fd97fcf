//! A future that Python threads can wait for, and that asyncio tasks can poll.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

use futures_channel::oneshot;
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::errors::{Failure, duration};
use crate::notices::notify;
use crate::remote::KeepOpen;
use crate::structures::Claim;

/// The result of a call.
#[derive(Clone, IntoPyObject)]
pub enum Output {
    /// JSON text.
    Json(String),
    /// An index, a term, and JSON text.
    Reply(u64, u64, String),
    Claim(Claim),
}

enum State {
    Running(Pin<Box<dyn Future<Output = Result<Output, Failure>> + Send>>),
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
                Sleeper::Task(token) => notify(token),
            }
        }
    }
}

#[pyclass(frozen)]
pub struct Call {
    state: Mutex<State>,
    sleepers: Arc<Sleepers>,
    _keep_open: KeepOpen,
}

impl Call {
    pub fn new(future: impl Future<Output = Result<Output, Failure>> + Send + 'static) -> Call {
        let state = Mutex::new(State::Running(Box::pin(future)));
        Call { state, sleepers: Arc::default(), _keep_open: KeepOpen::default() }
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
    pub fn keeping(self, client: &KeepOpen) -> Call {
        Call { _keep_open: client.clone(), ..self }
    }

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
    /// Blocks for up to this time. Returns `None` if the call has not ended.
    fn wait(&self, py: Python<'_>, seconds: f64) -> Result<Option<Output>, Failure> {
        if let Some(result) = self.result() {
            return result.map(Some);
        }
        check_may_block()?;
        let end = Instant::now() + duration(seconds.min(1.0))?;
        py.detach(|| self.block(end)).transpose()
    }

    /// Returns `None` if the call has not ended. The token then appears in the notices later.
    fn poll(&self, token: u64) -> Result<Option<Output>, Failure> {
        self.sleepers.0.lock().push(Sleeper::Task(token));
        self.result().transpose()
    }

    /// Drops the future, or its result.
    fn cancel(&self) {
        *self.state.lock() = State::Done(Err(Failure::new("stopped", "the wait was cancelled")));
        Arc::clone(&self.sleepers).wake();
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
