//! Carries the function of a query or a condition to the state machine, and its answer back.
//!
//! The function and the answer belong to the user, and so do their destructors. These may be slow
//! or panic. They should therefore run in the thread of the client or of the state machine, and not
//! in the event loop, unless the user allows this with `inline_apply_ms`.

use std::any::{Any, type_name};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::api::error::RequestError;
use crate::api::request::StateReader;
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::Internal;
use crate::threads::callback_guard::{self, drop_without_panic};

/// Returns the state machine, or its part of this type.
pub(super) fn part_of<M: StateMachine>(machine: &dyn StateMachine) -> Option<&M> {
    let part = || machine.parts(Internal(())).into_iter().find_map(|it| it.downcast_ref());
    (machine as &dyn Any).downcast_ref().or_else(part)
}

/// A function that reads a state machine of the type `M`, and its answer.
pub(super) struct TypedReader<M, F, R> {
    /// It is locked during a call.
    function: Mutex<Option<F>>,
    /// The answer, or the message of a panic.
    answer: Mutex<Option<Result<R, String>>>,
    is_abandoned: AtomicBool,
    state_machine: PhantomData<fn(M)>,
}

impl<M, F, R> TypedReader<M, F, R> {
    pub(super) fn new(function: F) -> Arc<TypedReader<M, F, R>> {
        Arc::new(TypedReader {
            function: Mutex::new(Some(function)),
            answer: Mutex::new(None),
            is_abandoned: AtomicBool::new(false),
            state_machine: PhantomData,
        })
    }

    /// Returns the answer after the node has replied to the request.
    pub(super) fn take_answer(&self) -> Result<R, RequestError> {
        let reason = match self.answer.lock().take() {
            Some(Ok(answer)) => return Ok(answer),
            Some(Err(panic)) => format!("the query panicked: {panic}"),
            None => format!("the state machine is not a {}", type_name::<M>()),
        };
        Err(RequestError::Invalid { reason })
    }

    /// Calls the function. Returns `false` if it has no answer yet.
    fn call(&self, state_machine: &M) -> bool
    where
        F: FnMut(&M) -> Option<R>,
    {
        let mut slot = self.function.lock();
        let Some(function) = slot.as_mut() else { return true };
        // The function cannot change the state, so the node can continue after a panic.
        let answer = catch_unwind(AssertUnwindSafe(|| function(state_machine)));
        let answer = answer.map_err(|panic| callback_guard::panic_message(&*panic));
        let Some(answer) = answer.transpose() else { return false };
        *self.answer.lock() = Some(answer);
        drop_without_panic(slot.take());
        true
    }

    /// Drops the function and the answer. Does not wait for a call in progress.
    fn clear(&self) {
        let function = self.function.try_lock().and_then(|mut function| function.take());
        drop_without_panic(function);
        let answer = self.answer.lock().take();
        drop_without_panic(answer);
    }
}

impl<M, F, R> StateReader for TypedReader<M, F, R>
where
    M: StateMachine,
    F: FnMut(&M) -> Option<R> + Send,
    R: Send,
{
    fn read(&self, state_machine: &dyn StateMachine) -> bool {
        let state = part_of(state_machine);
        // Without an answer, the client reports the wrong type.
        let is_done = state.is_none_or(|state| self.call(state));
        if self.is_abandoned() {
            self.clear();
        }
        is_done
    }

    fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::SeqCst)
    }
}

impl<M, F, R> Drop for TypedReader<M, F, R> {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The client of a query or a condition. The function is abandoned when this value is dropped.
pub(super) struct ReadGuard<M, F, R>(pub(super) Arc<TypedReader<M, F, R>>);

impl<M, F, R> ReadGuard<M, F, R> {
    pub(super) fn take_answer(self) -> Result<R, RequestError> {
        self.0.take_answer()
    }
}

impl<M, F, R> Drop for ReadGuard<M, F, R> {
    fn drop(&mut self) {
        self.0.is_abandoned.store(true, Ordering::SeqCst);
        self.0.clear();
    }
}
