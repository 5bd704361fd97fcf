//! The thread of a client that renews leases, and repeats releases until they are committed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;

use crate::{PendingReply, RequestError};

use super::connection::Connection;
use super::format::{Action, ClaimId, Reply};

/// Interval at which the thread checks its duties, while it has any.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The lease of a claim, as far as its client knows.
pub(super) struct Lease {
    pub ttl: Duration,
    /// When the last successful renewal was sent. `None` after the end of the claim.
    renewed_at: Mutex<Option<Instant>>,
}

impl Lease {
    pub fn new(ttl: Duration, sent_at: Instant) -> Lease {
        Lease { ttl, renewed_at: Mutex::new(Some(sent_at)) }
    }

    /// Returns for how long the client may rely on the lease. The cluster time never runs faster than
    /// the clocks, so a quarter of the lease remains afterwards.
    pub fn time_left(&self) -> Duration {
        self.age().map_or(Duration::ZERO, |age| (self.ttl / 4 * 3).saturating_sub(age))
    }

    fn age(&self) -> Option<Duration> {
        self.renewed_at.lock().map(|at| at.elapsed())
    }

    pub fn on_renewed(&self, sent_at: Instant) {
        self.renewed_at.lock().iter_mut().for_each(|at| *at = sent_at.max(*at));
    }

    pub fn end(&self) {
        *self.renewed_at.lock() = None;
    }
}

/// Work for one claim. Its connection keeps the node or the remote client running.
pub(super) enum Duty {
    Renew {
        connection: Connection,
        id: ClaimId,
        lease: Arc<Lease>,
        sent: Option<(Instant, PendingReply<Reply>)>,
    },
    /// Without a lease, only a release or the failure of the member ends the claim.
    Release { connection: Connection, id: ClaimId, has_lease: bool, sent: PendingReply<Reply> },
}

impl Duty {
    /// Sends a release in the calling thread, so that it precedes the thread's later commands.
    pub fn release(connection: Connection, id: ClaimId, has_lease: bool) -> Duty {
        let sent = connection.send(Action::Release { id, is_done: false });
        Duty::Release { connection, id, has_lease, sent }
    }

    /// Does what is due. Returns whether the duty continues.
    fn check(&mut self) -> bool {
        let poll = |sent: &mut PendingReply<Reply>| {
            Pin::new(sent).poll(&mut Context::from_waker(Waker::noop()))
        };
        match self {
            Duty::Renew { connection, id, lease, sent } => {
                let Some(age) = lease.age() else { return false };
                if let Some((sent_at, pending)) = sent {
                    match poll(pending) {
                        Poll::Pending => return true,
                        Poll::Ready(Ok(Ok(exists))) if exists == true => lease.on_renewed(*sent_at),
                        Poll::Ready(Err(error)) if may_repeat(&error) => {}
                        Poll::Ready(_) => lease.end(),
                    }
                    *sent = None;
                } else if age >= lease.ttl / 4 {
                    *sent = Some((Instant::now(), connection.send(Action::Renew { id: *id })));
                }
                true
            }
            Duty::Release { connection, id, has_lease, sent } => match poll(sent) {
                Poll::Pending => true,
                Poll::Ready(Err(error)) if may_repeat(&error) && !*has_lease => {
                    *sent = connection.send(Action::Release { id: *id, is_done: false });
                    true
                }
                Poll::Ready(_) => false,
            },
        }
    }
}

fn may_repeat(error: &RequestError) -> bool {
    error.is_retryable() || matches!(error, RequestError::Unknown | RequestError::NoReply { .. })
}

/// Starts the thread. It ends when all senders are dropped and no duty is left.
pub(super) fn spawn() -> std::io::Result<Sender<Duty>> {
    let (sender, queue) = crossbeam_channel::unbounded();
    thread::Builder::new().name("kontiki-shared".to_string()).spawn(move || run(&queue))?;
    Ok(sender)
}

fn run(queue: &Receiver<Duty>) {
    while let Ok(first) = queue.recv() {
        let mut duties = vec![first];
        while !duties.is_empty() {
            thread::sleep(CHECK_INTERVAL);
            duties.extend(queue.try_iter());
            duties.retain_mut(Duty::check);
        }
    }
}
