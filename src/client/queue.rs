//! The inputs of the thread of a node or a remote client, and the limits for its requests. A request
//! needs no lock: it is counted and queued, and the thread is woken if it sleeps.

use std::num::NonZeroU64;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_channel::{Receiver, Sender};
use mio::Waker;

use crate::api::error::RequestError;
use crate::api::recorder::RequestLabel;
use crate::api::reply::RequestResult;
use crate::threads::callback_guard::{Process, drop_without_panic};
use crate::types::ids::Time;

use super::doorbell::Doorbell;
use super::future::Pending;
use super::ledger::{NewCommand, OpenCommand, TrackedResult};
use super::slot;

/// Maximum number of pending requests of a node or a remote client.
const MAX_PENDING_REQUESTS: usize = 65_536;
/// Maximum total size of the pending requests of a node or a remote client, in bytes.
const MAX_PENDING_BYTES: usize = 256 * 1024 * 1024;

/// A writer that drops its results waits while this number of eighths of a limit is in use. The rest
/// remains for reads and for the renewals of leases.
const CROWDED_EIGHTHS: usize = 5;

pub(crate) struct InputQueue<T> {
    sender: Sender<T>,
    pub(crate) doorbell: Arc<Doorbell>,
    /// The process that contains the thread.
    pub(crate) process: Process,
}

impl<T> InputQueue<T> {
    pub(crate) fn new(waker: Waker) -> (InputQueue<T>, Receiver<T>) {
        let (sender, receiver) = crossbeam_channel::unbounded();
        let (doorbell, process) = (Arc::new(Doorbell::new(waker)), Process::current());
        (InputQueue { sender, doorbell, process }, receiver)
    }

    /// Counts a request and queues it, unless there is no room or a `refusal`. See `doorbell` for
    /// `may_be_held`.
    #[inline]
    pub(crate) fn request(
        &self,
        (limiter, bytes): (&Arc<RequestLimiter>, usize),
        command: Option<NewCommand<'_>>,
        may_be_held: bool,
        refusal: impl Fn() -> Option<RequestError>,
        input: impl FnOnce(Responder) -> T,
    ) -> Result<Pending, RequestError> {
        // Waking the thread takes a system call anyway, so one more does not matter. In all other cases,
        // the `Pending` detects the fork.
        if self.doorbell.would_wake() && !self.process.is_current() {
            return Err(RequestError::Forked);
        }
        let (sender, receiver) = slot::channel_in(self.process, &self.doorbell);
        let responder = Responder::acquire(limiter, bytes, sender);
        // The request is counted before this check, so a thread that ends can wait for it.
        let mut responder = refusal().map_or(responder, Err)?;
        let writer = command.as_ref().filter(|_| limiter.is_crowded());
        let writer = writer.and_then(NewCommand::writer);
        responder.command = command.map(NewCommand::open);
        let _ = self.sender.send(input(responder));
        if may_be_held {
            self.doorbell.on_command(bytes);
        } else {
            self.doorbell.flush();
        }
        Ok(Pending::new(receiver, self.process, writer))
    }

    /// Queues an input, and wakes the thread if it sleeps. Drops the input if there is no receiver.
    pub(crate) fn send(&self, input: T) {
        let _ = self.sender.send(input);
        self.doorbell.ring();
    }

    /// Returns whether there are inputs other than held commands.
    pub(crate) fn has_inputs(&self) -> bool {
        !self.doorbell.is_quiet() && !self.sender.is_empty() || self.doorbell.is_flushing()
    }

    /// Called by the thread before it sleeps. Returns `false` if there are inputs.
    pub(crate) fn may_sleep(&self) -> bool {
        self.doorbell.set_asleep(true);
        !self.has_inputs()
    }

    /// Called by the thread when it wakes up.
    pub(crate) fn on_wake(&self) {
        self.doorbell.set_asleep(false);
    }
}

/// Counts the pending requests in the upper bits, and their total size in the lower bits. A single
/// atomic operation updates both.
#[derive(Debug, Default)]
pub(crate) struct RequestLimiter(AtomicU64);

/// Number of bits for the size. The limits can be exceeded for a moment, by requests that are about
/// to be refused.
const BYTES_BITS: u32 = 40;

impl RequestLimiter {
    /// Returns the number of requests and their total size.
    fn decode(pending: u64) -> (usize, usize) {
        let bytes = pending & ((1 << BYTES_BITS) - 1);
        ((pending >> BYTES_BITS) as usize, bytes as usize)
    }

    /// Returns the amount that a request of this size adds to the counter.
    fn weight(bytes: u32) -> u64 {
        (1 << BYTES_BITS) + u64::from(bytes)
    }

    /// Returns whether less than this number of eighths of each limit is in use.
    pub(crate) fn is_below_eighths(&self, eighths: usize) -> bool {
        let (requests, bytes) = RequestLimiter::decode(self.0.load(Ordering::SeqCst));
        requests < MAX_PENDING_REQUESTS / 8 * eighths && bytes < MAX_PENDING_BYTES / 8 * eighths
    }

    pub(crate) fn is_crowded(&self) -> bool {
        !self.is_below_eighths(CROWDED_EIGHTHS)
    }

    /// Returns the number of pending requests.
    pub(crate) fn requests(&self) -> usize {
        RequestLimiter::decode(self.0.load(Ordering::SeqCst)).0
    }
}

/// Sends the answer to one request. The request counts as pending until the responder is dropped,
/// which happens before the answer is sent.
#[derive(Debug)]
pub(crate) struct Responder {
    /// The parts of the sender, until it is used.
    page: Option<Arc<slot::Page>>,
    position: u8,
    /// The kind of the request, for the metrics.
    pub(crate) label: Option<RequestLabel>,
    /// When the node's thread received the request.
    pub(crate) received_at: Time,
    /// Set for a write of the program.
    pub(super) command: Option<OpenCommand>,
    bytes: u32,
    limiter: Arc<RequestLimiter>,
}

impl Responder {
    /// Creates the responder of a request of this size, unless a limit is exceeded.
    #[inline]
    pub(crate) fn acquire(
        limiter: &Arc<RequestLimiter>,
        bytes: usize,
        sender: slot::SlotSender,
    ) -> Result<Responder, RequestError> {
        let size = u32::try_from(bytes).or(Err(RequestError::Busy { limit: MAX_PENDING_BYTES }))?;
        // `Mailbox::reject_queued` depends on the sequentially consistent order.
        let pending = limiter.0.fetch_add(RequestLimiter::weight(size), Ordering::SeqCst);
        let (requests, pending_bytes) = RequestLimiter::decode(pending);
        let (page, position) = sender.into_parts();
        let responder = Responder {
            page: Some(page),
            position,
            label: None,
            received_at: Time(0),
            command: None,
            bytes: size,
            limiter: Arc::clone(limiter),
        };
        if requests >= MAX_PENDING_REQUESTS {
            return Err(RequestError::Busy { limit: MAX_PENDING_REQUESTS });
        }
        if pending_bytes + bytes > MAX_PENDING_BYTES {
            return Err(RequestError::Busy { limit: MAX_PENDING_BYTES });
        }
        Ok(responder)
    }

    /// Returns the generation of a command for which barriers wait.
    pub(super) fn generation(&mut self) -> Option<&mut NonZeroU64> {
        self.command.as_mut()?.generation.as_mut()
    }

    /// Returns whether the client has dropped its `Pending`.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.page.as_ref().is_none_or(|page| page.is_canceled(self.position))
    }

    #[inline]
    fn take_sender(&mut self) -> Option<slot::SlotSender> {
        Some(slot::SlotSender::from_parts(self.page.take()?, self.position))
    }

    /// Sends the answer, or returns it if the `Pending` was dropped. May call a waker of the user.
    #[inline]
    pub(crate) fn answer(mut self, answer: RequestResult) -> Result<(), RequestResult> {
        let Some(sender) = self.take_sender() else { return Ok(()) };
        let command = self.command.take();
        // A client at the limit may send its next request as soon as it has the answer.
        drop(self);
        // The waker is code of the user. Its panics must not stop the node.
        let send = |answer: TrackedResult| {
            let sent = catch_unwind(AssertUnwindSafe(|| sender.send(answer)));
            sent.unwrap_or(Ok(())).map_err(|unwanted| unwanted.result)
        };
        match command {
            Some(command) => command.end(answer, send),
            None => send(answer.into()),
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        // Only a panic of the node drops a write without an answer.
        if let Some(command) = self.command.take() {
            let send = |answer| self.take_sender().map(|sender| sender.send(answer));
            let _ =
                catch_unwind(AssertUnwindSafe(|| command.end(Err(RequestError::Unknown), send)));
        }
        if let Some(sender) = self.take_sender() {
            drop_without_panic(sender);
        }
        self.limiter.0.fetch_sub(RequestLimiter::weight(self.bytes), Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Wake};

    use parking_lot::Mutex;

    use super::*;
    use crate::client::testing::new_slot;

    fn acquire(limiter: &Arc<RequestLimiter>, bytes: usize) -> Result<Responder, usize> {
        let (sender, _) = new_slot();
        Responder::acquire(limiter, bytes, sender).map_err(|error| match error {
            RequestError::Busy { limit } => limit,
            other => panic!("{other}"),
        })
    }

    /// Records the number of pending requests at the moment when the client is woken.
    struct Client(Arc<RequestLimiter>, Mutex<Option<usize>>);

    impl Wake for Client {
        fn wake(self: Arc<Self>) {
            *self.1.lock() = Some(self.0.requests());
        }
    }

    /// Found by a review: a client at the limit got `Busy` for the request that followed an answer.
    #[test]
    fn a_request_is_not_pending_any_more_when_its_answer_arrives() {
        let client = Arc::new(Client(Arc::default(), Mutex::default()));
        let (sender, mut receiver) = new_slot();
        let responder = Responder::acquire(&client.0, 0, sender).expect("there is room");
        let waker = Arc::clone(&client).into();
        assert!(Pin::new(&mut receiver).poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(responder.answer(Err(RequestError::Stopped)), Ok(()));
        assert_eq!(*client.1.lock(), Some(0));
    }

    #[test]
    fn pending_requests_are_limited_by_number_and_size() {
        let limiter = Arc::<RequestLimiter>::default();
        let half = acquire(&limiter, MAX_PENDING_BYTES / 2).expect("half of the limit");
        let other = acquire(&limiter, MAX_PENDING_BYTES / 2).expect("exactly the limit");
        assert_eq!(acquire(&limiter, 1).err(), Some(MAX_PENDING_BYTES));
        let none = acquire(&limiter, 0).expect("a request without bytes");
        drop((half, none));
        let again = acquire(&limiter, MAX_PENDING_BYTES / 2).expect("space after a drop");
        drop((other, again));

        let many: Vec<Responder> = (0..MAX_PENDING_REQUESTS)
            .map(|_| acquire(&limiter, 1000).expect("a free slot"))
            .collect();
        assert_eq!(acquire(&limiter, 0).err(), Some(MAX_PENDING_REQUESTS));
        drop(many);
        assert_eq!(limiter.0.load(Ordering::SeqCst), 0);
    }
}
