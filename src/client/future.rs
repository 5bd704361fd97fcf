//! Waits for the answer to a request: by blocking, by polling, or as a future.

use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use crate::api::error::RequestError;
use crate::api::reply::{RawReply, Reply, RequestResult};
use crate::threads::callback_guard::{self, Process};
use crate::threads::spin_wait::SpinWait;

use super::ledger::{Caller, TrackedResult};
use super::slot;

/// Maximum time for which a thread checks for its answer before it sleeps. Commits on a single
/// machine usually take less. Commits that need a network or a disk usually take more.
const MAX_SPIN_TIME: Duration = Duration::from_micros(400);

/// A pending request. You can block on it, poll it or await it. If you drop it, a command
/// continues, and its failure is [reported](crate::guide::requests#results-that-nobody-reads). A query
/// that has not run yet is discarded.
///
/// `Pending` is a `Future` and works with every async runtime. It stores the answer, so all methods
/// return the same result when they are called again. Every request ends after the config's
/// `request_timeout_ms` at the latest, or after the time set with [`Request::within`]. If its node
/// is stopped or dropped, it ends with [`RequestError::Unknown`] if it may have taken effect, and
/// otherwise with [`RequestError::Stopped`].
///
/// [`Request::within`]: crate::Request::within
///
/// ```
/// use kontiki::{Config, RaftNode};
/// use serde_json::json;
/// use std::time::Duration;
///
/// # let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
/// # node.start()?;
/// // Block until the answer arrives.
/// let reply = node.client_request(json!(1))?.wait()?;
/// println!("committed at {} in term {}", reply.index, reply.term);
///
/// // Check repeatedly, and do other work in between.
/// let mut pending = node.client_request(json!(2))?;
/// while pending.try_reply()?.is_none() {
///     std::thread::yield_now();
/// }
///
/// // Await the answer, with any runtime.
/// async fn commit(node: &RaftNode) -> Result<u64, kontiki::RequestError> {
///     Ok(node.client_request(json!(4))?.await?.index)
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "the request may have failed"]
pub struct Pending {
    state: PendingState,
    /// The process that receives the answer.
    process: Process,
    /// The caller of a write that has found the queue crowded, until it asks for the result.
    writer: Option<Arc<Caller>>,
}

enum PendingState {
    Waiting(slot::SlotReceiver),
    Answered(TrackedResult),
}

impl Pending {
    /// Creates a pending request whose answer arrives through `receiver`, in `process`. If the
    /// sender is dropped, the result is `Unknown`.
    pub(crate) fn new(
        receiver: slot::SlotReceiver,
        process: Process,
        writer: Option<Arc<Caller>>,
    ) -> Pending {
        Pending { state: PendingState::Waiting(receiver), process, writer }
    }

    /// Creates a request that has ended before it was sent.
    pub(crate) fn answered(answer: TrackedResult) -> Pending {
        Pending { state: PendingState::Answered(answer), process: Process::current(), writer: None }
    }

    /// Blocks until the answer arrives. See [`Pending`] for an example.
    ///
    /// In a callback of a node (`apply`, `query`, `on_commit`), this method never blocks, because
    /// the answer could not arrive. It returns the answer if there is one, and otherwise
    /// [`RequestError::InCallback`]. The request itself continues.
    ///
    /// # Errors
    ///
    /// If the request was refused or has failed. Its outcome can also be unknown. Each variant of
    /// [`RequestError`] describes how to react.
    pub fn wait(self) -> Result<Reply, RequestError> {
        self.wait_raw().map(RawReply::decode)
    }

    /// Like `wait`, but does not decode the reply.
    pub(crate) fn wait_raw(mut self) -> RequestResult {
        self.block(None)?;
        self.take_answer()
    }

    /// Blocks until the answer arrives or the time limit has passed. Returns `None` if there is no
    /// answer yet. The request then continues, and you can wait for it again.
    ///
    /// In a callback of a node, this method never blocks, like [`wait`](Pending::wait).
    ///
    /// # Errors
    ///
    /// Like [`wait`](Pending::wait). The end of the time limit is no error.
    #[doc(hidden)]
    pub fn wait_timeout(&mut self, limit: Duration) -> Result<Option<Reply>, RequestError> {
        if limit.is_zero() {
            return self.try_reply();
        }
        // If the deadline is not representable, wait without a limit.
        self.block(Instant::now().checked_add(limit))?;
        self.answer().transpose()
    }

    /// Returns the answer, or `None` if there is none yet. Never blocks.
    ///
    /// # Errors
    ///
    /// Like [`wait`](Pending::wait).
    pub fn try_reply(&mut self) -> Result<Option<Reply>, RequestError> {
        if !self.has_answer() {
            self.check_process()?;
        }
        self.answer().transpose()
    }

    /// Like `poll`, but neither decodes nor copies the reply, and therefore returns it only once.
    pub(crate) fn poll_raw(&mut self, context: &mut Context<'_>) -> Poll<RequestResult> {
        ready!(self.poll_answer(context))?;
        Poll::Ready(self.take_answer())
    }

    fn take_answer(&mut self) -> RequestResult {
        std::mem::replace(self.read().expect("an answer"), Err(RequestError::Unknown))
    }

    /// Returns the answer, which the caller must pass on to the program.
    fn read(&mut self) -> Option<&mut RequestResult> {
        let PendingState::Answered(answer) = &mut self.state else { return None };
        if let Some(unread) = answer.unread.take() {
            unread.on_read();
        }
        Some(&mut answer.result)
    }

    /// Returns an error in a forked process, which never receives an answer. Needs a system call,
    /// so it is only called while there is no answer.
    fn check_process(&self) -> Result<(), RequestError> {
        if self.process.is_current() { Ok(()) } else { Err(RequestError::Forked) }
    }

    fn answer(&mut self) -> Option<Result<Reply, RequestError>> {
        self.read().map(|answer| answer.clone().map(RawReply::decode))
    }

    /// Returns whether there is an answer. Does not replace the waker of a task that awaits it.
    fn has_answer(&mut self) -> bool {
        self.writer = None;
        let PendingState::Waiting(receiver) = &mut self.state else {
            return true;
        };
        let Some(answer) = receiver.try_recv().transpose() else { return false };
        self.state =
            PendingState::Answered(answer.unwrap_or_else(|_| Err(RequestError::Unknown).into()));
        true
    }

    /// Returns whether there is an answer. If not, the context's waker is woken when the answer
    /// arrives.
    fn poll_answer(&mut self, context: &mut Context<'_>) -> Poll<Result<(), RequestError>> {
        self.writer = None;
        if let PendingState::Waiting(receiver) = &mut self.state {
            let Poll::Ready(answer) = Pin::new(receiver).poll(context) else {
                self.check_process()?;
                return Poll::Pending;
            };
            self.state = PendingState::Answered(
                answer.unwrap_or_else(|_| Err(RequestError::Unknown).into()),
            );
        }
        Poll::Ready(Ok(()))
    }

    /// Blocks until there is an answer or the deadline has passed.
    fn block(&mut self, deadline: Option<Instant>) -> Result<(), RequestError> {
        block_until(poll_fn(|context| self.poll_answer(context)), deadline)?.unwrap_or(Ok(()))
    }
}

/// Slows down a writer that never asks for its results, because it would not see a `Busy` either.
impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(writer) = self.writer.take()
            && !self.has_answer()
        {
            writer.set_must_wait(true);
        }
    }
}

/// Can be polled again after it was ready, and then returns the same answer.
impl Future for Pending {
    type Output = Result<Reply, RequestError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        ready!(self.poll_answer(context))?;
        self.answer().map_or(Poll::Pending, Poll::Ready)
    }
}

impl fmt::Debug for Pending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let answer = match &self.state {
            PendingState::Answered(answer) => Some(answer.result.clone().map(RawReply::decode)),
            PendingState::Waiting(_) => None,
        };
        f.debug_struct("Pending").field("answer", &answer).finish()
    }
}

type Finish<T> = Box<dyn FnOnce(RawReply) -> Result<T, RequestError> + Send + Sync>;

/// The pending answer to a request of a [`Client`](crate::Client). You can block on it or await it. If you drop it,
/// a command continues, and its failure is [reported](crate::guide::requests#results-that-nobody-reads).
/// A query that has not run yet is discarded.
#[must_use = "the request may have failed"]
pub struct PendingReply<T> {
    pending: Pending,
    /// Converts the reply. `None` after the answer was returned.
    finish: Option<Finish<T>>,
}

impl<T> PendingReply<T> {
    pub(super) fn new(
        pending: Pending,
        finish: impl FnOnce(RawReply) -> Result<T, RequestError> + Send + Sync + 'static,
    ) -> PendingReply<T> {
        PendingReply { pending, finish: Some(Box::new(finish)) }
    }

    /// Blocks until the answer arrives. In a callback of a node, returns an error instead of
    /// blocking, like [`Pending::wait`].
    ///
    /// # Errors
    ///
    /// In addition to the errors of [`RaftNode::client_request`](crate::RaftNode::client_request) and [`Pending::wait`],
    /// [`RequestError::NoReply`] means that the command was committed, but the reply is not
    /// available.
    ///
    /// # Panics
    ///
    /// Panics if this value was polled as a future, and has already returned its answer.
    pub fn wait(self) -> Result<T, RequestError> {
        let finish = self.finish.expect(ANSWERED);
        finish(self.pending.wait_raw()?)
    }
}

const ANSWERED: &str = "a `PendingReply` was used after it had returned its answer";

/// Panics if it is polled again after it was ready.
impl<T> Future for PendingReply<T> {
    type Output = Result<T, RequestError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = ready!(self.pending.poll_raw(context));
        let finish = self.finish.take().expect(ANSWERED);
        Poll::Ready(answer.and_then(finish))
    }
}

impl<T> fmt::Debug for PendingReply<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PendingReply").field(&self.pending).finish()
    }
}

/// Blocks until a future is ready. It runs `async` functions that await only requests, without an
/// async runtime.
///
/// # Errors
///
/// In a callback of a node, returns [`RequestError::InCallback`] instead of blocking.
pub fn block_on<F: Future>(future: F) -> Result<F::Output, RequestError> {
    block_until(future, None).map(|output| output.expect("a wait without a deadline"))
}

/// The blocking wait of all calls. Returns `None` after the deadline.
fn block_until<F: Future>(
    future: F,
    deadline: Option<Instant>,
) -> Result<Option<F::Output>, RequestError> {
    let this_thread = THIS_THREAD.try_with(Arc::clone).unwrap_or_else(|_| ThreadWaker::new());
    let (mut future, waker) = (pin!(future), Waker::from(Arc::clone(&this_thread)));
    loop {
        let wakes = this_thread.wakes.load(Ordering::SeqCst);
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Ok(Some(output));
        }
        if callback_guard::inside_node() {
            callback_guard::warn_about_wait();
            return Err(RequestError::InCallback);
        }
        let is_woken = || this_thread.wakes.load(Ordering::SeqCst) != wakes;
        let mut spin = SpinWait::start(MAX_SPIN_TIME);
        while !is_woken() && spin.spin(deadline) {}
        if is_woken() {
            continue;
        }
        while !is_woken() {
            match deadline.map(|at| at.saturating_duration_since(Instant::now())) {
                None => thread::park(),
                Some(Duration::ZERO) => return Ok(None),
                Some(time_left) => thread::park_timeout(time_left),
            }
        }
        spin.finish();
    }
}

/// Unparks a waiting thread.
struct ThreadWaker {
    thread: Thread,
    /// With a flag, a wait inside of a future could take the wake-up of this future.
    wakes: AtomicUsize,
}

impl ThreadWaker {
    fn new() -> Arc<ThreadWaker> {
        Arc::new(ThreadWaker { thread: thread::current(), wakes: AtomicUsize::new(0) })
    }
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.wakes.fetch_add(1, Ordering::SeqCst);
        self.thread.unpark();
    }
}

thread_local! {
    /// All waits of a thread share it. A late wake-up for an earlier wait only causes one more poll.
    static THIS_THREAD: Arc<ThreadWaker> = ThreadWaker::new();
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::json;

    use crate::client::testing::new_slot;
    use crate::types::encoding::output::Output;

    use super::*;

    fn reply(index: u64) -> Reply {
        raw_reply(index).decode()
    }

    fn raw_reply(index: u64) -> RawReply {
        RawReply::new(index, 1, Some(Output::Json(json!({"ok": index}))))
    }

    fn pending() -> (slot::SlotSender, Pending) {
        let (sender, receiver) = new_slot();
        (sender, Pending::new(receiver, Process::current(), None))
    }

    fn block_on<F: Future>(future: F) -> F::Output {
        super::block_on(future).unwrap()
    }

    /// A waker that counts its calls.
    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn pending_implements_the_usual_traits() {
        fn check<T: Send + Sync + Unpin + fmt::Debug + 'static>(_: &T) {}
        let (sender, mut pending) = pending();
        check(&pending);
        assert_eq!(format!("{pending:?}"), "Pending { answer: None }");
        sender.send(Err(RequestError::Stopped).into()).unwrap();
        assert_eq!(pending.try_reply(), Err(RequestError::Stopped));
        assert_eq!(
            format!("{pending:?}"),
            format!("Pending {{ answer: Some(Err({})) }}", RequestError::Stopped)
        );
    }

    #[test]
    fn all_methods_return_the_same_answer_again() {
        let (sender, mut pending) = pending();
        assert_eq!(pending.try_reply(), Ok(None));
        assert_eq!(pending.wait_timeout(Duration::ZERO), Ok(None));
        assert_eq!(pending.wait_timeout(Duration::from_millis(1)), Ok(None));
        sender.send(Ok(raw_reply(4)).into()).unwrap();
        assert_eq!(block_on(&mut pending), Ok(reply(4)));
        assert_eq!(block_on(&mut pending), Ok(reply(4)), "polled again after the answer was ready");
        assert_eq!(pending.try_reply(), Ok(Some(reply(4))));
        assert_eq!(pending.wait_timeout(Duration::ZERO), Ok(Some(reply(4))));
        assert_eq!(pending.wait_timeout(Duration::MAX), Ok(Some(reply(4))));
        assert_eq!(pending.wait(), Ok(reply(4)));
    }

    #[test]
    fn the_outcome_is_unknown_if_the_sender_is_dropped() {
        let (sender, mut pending) = pending();
        assert_eq!(pending.try_reply(), Ok(None));
        drop(sender);
        assert_eq!(pending.try_reply(), Err(RequestError::Unknown));
        assert_eq!(block_on(&mut pending), Err(RequestError::Unknown));
        assert_eq!(pending.wait_timeout(Duration::MAX), Err(RequestError::Unknown));
        assert_eq!(pending.wait(), Err(RequestError::Unknown));
    }

    #[test]
    fn a_dropped_pending_does_not_affect_the_sender() {
        let (sender, mut dropped) = pending();
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(wakes.clone());
        assert!(Pin::new(&mut dropped).poll(&mut Context::from_waker(&waker)).is_pending());
        drop(dropped);
        assert!(sender.send(Ok(raw_reply(1)).into()).is_err());
        assert_eq!(wakes.0.load(Ordering::SeqCst), 0);
        drop(pending());
    }

    #[test]
    fn try_reply_does_not_replace_the_waker_of_a_task() {
        let (sender, mut pending) = pending();
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(wakes.clone());
        let mut context = Context::from_waker(&waker);
        assert!(Pin::new(&mut pending).poll(&mut context).is_pending());
        assert!(Pin::new(&mut pending).poll(&mut context).is_pending());
        assert_eq!(pending.try_reply(), Ok(None));
        sender.send(Ok(raw_reply(1)).into()).unwrap();
        assert_eq!(wakes.0.load(Ordering::SeqCst), 1);
        assert_eq!(pending.wait(), Ok(reply(1)));
    }

    #[test]
    fn waiting_threads_are_woken() {
        let threads: Vec<_> = (0..64)
            .map(|n| {
                let (sender, mut pending) = pending();
                let waiting = thread::spawn(move || match n % 4 {
                    0 => pending.wait(),
                    1 => block_on(pending),
                    2 => pending.wait_timeout(Duration::MAX).map(|reply| reply.expect("no limit")),
                    _ => loop {
                        match pending.wait_timeout(Duration::from_micros(70)) {
                            Ok(Some(reply)) => break Ok(reply),
                            Ok(None) => (),
                            Err(error) => break Err(error),
                        }
                    },
                });
                (n, sender, waiting)
            })
            .collect();
        let (answered, unanswered): (Vec<_>, Vec<_>) =
            threads.into_iter().partition(|(n, ..)| n % 8 < 6);
        // Most threads are parked by now, but the test does not depend on it.
        thread::sleep(Duration::from_millis(2));
        for (n, sender, waiting) in answered {
            sender.send(Ok(raw_reply(n)).into()).unwrap();
            assert_eq!(waiting.join().unwrap(), Ok(reply(n)));
        }
        for (_, sender, waiting) in unanswered {
            drop(sender);
            assert_eq!(waiting.join().unwrap(), Err(RequestError::Unknown));
        }
    }

    #[test]
    fn a_thread_reuses_its_waker() {
        let (requests, node) = crossbeam_channel::unbounded::<slot::SlotSender>();
        let node = thread::spawn(move || {
            for (n, sender) in node.iter().enumerate() {
                let _ = sender.send(Ok(raw_reply(n as u64)).into());
            }
        });
        for n in 0..2000 {
            let (sender, pending) = pending();
            requests.send(sender).unwrap();
            assert_eq!(pending.wait(), Ok(reply(n)));
        }
        let waker = || block_on(poll_fn(|context| Poll::Ready(context.waker().clone())));
        assert!(waker().will_wake(&waker()));
        drop(requests);
        node.join().unwrap();
    }

    #[test]
    fn waiting_in_a_callback_does_not_block() {
        let (sender, mut first) = pending();
        let _guard = callback_guard::enter();
        assert_eq!(first.wait_timeout(Duration::MAX), Err(RequestError::InCallback));
        assert_eq!(first.try_reply(), Ok(None), "the request continues");
        sender.send(Ok(raw_reply(1)).into()).unwrap();
        assert_eq!(first.wait(), Ok(reply(1)), "an existing answer is returned");
        let (_sender, second) = pending();
        assert_eq!(second.wait(), Err(RequestError::InCallback));
    }

    /// An error would invite the caller to repeat a command that has succeeded.
    #[test]
    #[should_panic(expected = "after it had returned its answer")]
    fn waiting_for_an_answer_that_was_already_returned_panics() {
        let (sender, receiver) = new_slot();
        sender.send(Ok(RawReply::new(1, 1, None)).into()).unwrap();
        let pending = Pending::new(receiver, Process::current(), None);
        let mut reply = PendingReply { pending, finish: Some(Box::new(|_| Ok(()))) };
        let answer = Pin::new(&mut reply).poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(answer, Poll::Ready(Ok(())));
        let _ = reply.wait();
    }
}
