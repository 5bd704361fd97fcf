//! Connects the `ClaimProtocol` to its client: sends its requests, and gives it their replies and the time.
//!
//! Each caller does this work for all. So the reply to a wait needs only the task that waits, and the
//! thread of the driver runs only for the deadlines and replies that remain. It also runs each
//! `Background` of the client. It must never block, so it does not log.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Condvar, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use crate::client::extension::{PlainMutex, Process};
use crate::client::{Handle, Output, Releasable, Tracking};
use crate::{RequestError, monotonic_time};

use super::error::Error;
use super::format::{Action, ClaimId, End};
use super::protocol::{ClaimProtocol, Facts, Request, RequestId, Task, WaitId};
use super::requester::Requester;
use super::writes;

/// Time after a reply at which the thread handles it, together with all that have followed.
const BATCH_TIME: Duration = Duration::from_millis(10);
/// The clock of a sleep stops while the machine is suspended, and that of the deadlines does not.
const MAX_SLEEP: Duration = Duration::from_millis(250);

type PendingOutput = Pin<Box<dyn Future<Output = Result<Output, Error>> + Send>>;

/// The thread ends after the drop of this handle, when all claims are released.
pub(super) struct DriverHandle(pub Arc<ClaimDriver>);

pub(super) struct ClaimDriver {
    process: Process,
    /// `None` after the end, so that it keeps no node.
    state: Mutex<Option<DriverState>>,
    bell: Arc<Bell>,
    background: Mutex<Vec<Weak<dyn Background>>>,
}

/// Work with claims that continues while the program is in no call.
pub(super) trait Background: Send + Sync {
    /// Does a limited amount of work. Returns when it has more, unless its waker is woken.
    fn step(&self) -> Duration;
}

struct DriverState {
    protocol: ClaimProtocol,
    /// Does not keep its node or its remote client running.
    requester: Requester,
    pending: BTreeMap<RequestId, Sent>,
    has_handle: bool,
}

struct Sent {
    reply: PendingOutput,
    waker: Waker,
    /// Whether it reports a finished job. The end of the client treats this like a write of the program.
    is_job_report: bool,
}

/// Receives the signals of the replies. Their threads must not wait for the `DriverState`.
struct Bell {
    signals: PlainMutex<Signals>,
    thread: Condvar,
}

struct Signals {
    replies: Vec<RequestId>,
    wakers: BTreeMap<Sleeper, Waker>,
    last_number: u64,
    /// When the thread runs next.
    wakes_at: Duration,
}

/// A future of the program.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sleeper {
    Wait(WaitId),
    /// One of the futures that wait for the loss of a claim.
    Loss(ClaimId, u64),
}

impl Bell {
    fn wake_thread(&self, signals: &mut Signals, at: Duration) {
        if at < signals.wakes_at {
            signals.wakes_at = at;
            self.thread.notify_one();
        }
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_thread(&mut self.signals.lock(), Duration::ZERO);
    }
}

struct ReplyWaker {
    bell: Arc<Bell>,
    request: RequestId,
    wait: Option<WaitId>,
}

impl Wake for ReplyWaker {
    fn wake(self: Arc<Self>) {
        let mut signals = self.bell.signals.lock();
        signals.replies.push(self.request);
        self.bell.wake_thread(&mut signals, monotonic_time() + BATCH_TIME);
        let task = self.wait.and_then(|id| signals.wakers.remove(&Sleeper::Wait(id)));
        drop(signals);
        task.into_iter().for_each(Waker::wake);
    }
}

impl DriverHandle {
    pub fn start(requester: &Requester) -> Result<DriverHandle, Error> {
        // Forked processes would repeat the numbers of any generator in memory.
        let client = getrandom::u64()
            .map_err(|error| Error::Limit(format!("cannot get a random number: {error}")))?;
        let state = DriverState {
            protocol: ClaimProtocol::new(client, requester.handle.member().map(Into::into)),
            requester: requester.with(Handle::for_background),
            pending: BTreeMap::new(),
            has_handle: true,
        };
        let (replies, wakers) = Default::default();
        let signals =
            PlainMutex::new(Signals { replies, wakers, last_number: 0, wakes_at: Duration::MAX });
        let driver = Arc::new(ClaimDriver {
            process: requester.handle.process(),
            background: Mutex::default(),
            state: Mutex::new(Some(state)),
            bell: Arc::new(Bell { signals, thread: Condvar::new() }),
        });
        let of_thread = Arc::clone(&driver);
        let thread = thread::Builder::new().name("kontiki-shared".to_string());
        let spawned = thread.spawn(move || of_thread.run());
        spawned.map_err(|error| Error::Limit(format!("cannot start a thread: {error}")))?;
        requester.handle.add_claims(Arc::downgrade(&driver) as Weak<ClaimDriver>);
        Ok(DriverHandle(driver))
    }
}

impl Drop for DriverHandle {
    fn drop(&mut self) {
        self.0.with_state(None, |state, _| state.has_handle = false);
    }
}

impl ClaimDriver {
    /// Calls the protocol. Returns `None` in a forked child, which does not own the claims of its parent,
    /// and after the end.
    pub fn call<T>(&self, function: impl FnOnce(&mut ClaimProtocol, &Facts) -> T) -> Option<T> {
        self.with_state(None, |state, facts| function(&mut state.protocol, facts))
    }

    /// Like `call`. If the function returns `None`, the task is woken when this may have changed.
    pub fn poll<T>(
        &self,
        sleeper: Sleeper,
        waker: &Waker,
        function: impl FnOnce(&mut ClaimProtocol, &Facts) -> Option<T>,
    ) -> Poll<Option<T>> {
        let waker = waker.clone();
        let polled = self.with_state(Some(sleeper), |state, facts| {
            let result = function(&mut state.protocol, facts);
            let mut signals = self.bell.signals.lock();
            let old = result.is_none().then(|| signals.wakers.insert(sleeper, waker));
            (result, old)
        });
        polled.map_or(Poll::Ready(None), |(result, _old)| {
            result.map_or(Poll::Pending, |it| Poll::Ready(Some(it)))
        })
    }

    /// Calls this work after each use of the returned waker, until it is dropped.
    pub fn add_background(&self, work: Weak<dyn Background>) -> Waker {
        let mut background = self.background.lock();
        background.retain(|work| work.strong_count() > 0);
        background.push(work);
        Arc::clone(&self.bell).into()
    }

    /// Returns when to call it again.
    fn step_background(&self) -> Duration {
        let all = Vec::from_iter(self.background.lock().iter().filter_map(Weak::upgrade));
        all.iter().map(|work| work.step()).min().unwrap_or(Duration::MAX)
    }

    /// Returns a new future's key for `poll`.
    pub fn sleeper_of_loss(&self, id: ClaimId) -> Option<Sleeper> {
        let mut signals = self.process.is_current().then(|| self.bell.signals.lock())?;
        signals.last_number += 1;
        Some(Sleeper::Loss(id, signals.last_number))
    }

    pub fn remove_sleeper(&self, sleeper: Sleeper) {
        if self.process.is_current() {
            let _waker = self.bell.signals.lock().wakers.remove(&sleeper);
        }
    }

    /// `caller` is the future that is being polled.
    fn with_state<T>(
        &self,
        caller: Option<Sleeper>,
        function: impl FnOnce(&mut DriverState, &Facts) -> T,
    ) -> Option<T> {
        // A forked child may have inherited the lock in any state.
        let mut slot = self.process.is_current().then(|| self.state.lock())?;
        let state = slot.as_mut()?;
        let mut woken = Vec::new();
        // The state of the node is at least as new as these replies.
        let replies = std::mem::take(&mut self.bell.signals.lock().replies);
        let replies = Vec::from_iter(replies.into_iter().filter_map(|id| state.take_reply(id)));
        let facts = state.requester.facts();
        replies.into_iter().for_each(|(id, reply)| state.protocol.on_reply(id, reply, &facts));
        self.perform_tasks(state, &mut woken);
        // The caller sees the effects of the replies itself.
        woken.retain(|(sleeper, _)| Some(*sleeper) != caller);
        let result = function(state, &facts);
        self.perform_tasks(state, &mut woken);
        let wakes_at = state.protocol.deadline();
        let ended = slot.take_if(|state| !state.has_handle && state.protocol.is_idle());
        let wakes_at = if ended.is_some() { Duration::ZERO } else { wakes_at };
        self.bell.wake_thread(&mut self.bell.signals.lock(), wakes_at);
        drop(slot);
        if let Some(state) = ended {
            state.requester.handle.remove_claims(self);
        }
        woken.into_iter().for_each(|(_, waker)| waker.wake());
        Some(result)
    }

    /// Sends the requests in the calling thread, so that they precede its later commands.
    fn perform_tasks(&self, state: &mut DriverState, woken: &mut Vec<(Sleeper, Waker)>) {
        while let tasks = state.protocol.take_tasks()
            && !tasks.is_empty()
        {
            for task in tasks {
                let sleepers = match task {
                    Task::Send { id, request, timeout, wait } => {
                        let requester = state.requester.within(timeout);
                        let (reply, is_job_report): (PendingOutput, _) = match request {
                            Request::Command(end @ Action::Release { end: End::Done, .. }) => {
                                let tracking = Tracking::Write(&writes::FINISH);
                                (Box::pin(requester.start_command(tracking, Ok(end))), true)
                            }
                            _ => (Box::pin(requester.request(request)), false),
                        };
                        let waker = ReplyWaker { bell: Arc::clone(&self.bell), request: id, wait };
                        state.pending.insert(
                            id,
                            Sent { reply, waker: Arc::new(waker).into(), is_job_report },
                        );
                        if let Some((id, reply)) = state.take_reply(id) {
                            state.protocol.on_reply(id, reply, &state.requester.facts());
                        }
                        continue;
                    }
                    Task::Cancel(id) => {
                        state.pending.remove(&id);
                        continue;
                    }
                    Task::WakeWait(id) => Sleeper::Wait(id)..=Sleeper::Wait(id),
                    Task::WakeLost(id) => Sleeper::Loss(id, 0)..=Sleeper::Loss(id, u64::MAX),
                };
                let wakers = &mut self.bell.signals.lock().wakers;
                let sleepers = Vec::from_iter(wakers.range(sleepers).map(|(sleeper, _)| *sleeper));
                woken.extend(sleepers.iter().filter_map(|sleeper| wakers.remove_entry(sleeper)));
            }
        }
    }

    fn run(&self) {
        while self.call(ClaimProtocol::on_time).is_some() {
            let next_step_at = self.step_background();
            let mut signals = self.bell.signals.lock();
            signals.wakes_at = signals.wakes_at.min(next_step_at);
            while let Some(rest) = signals.wakes_at.checked_sub(monotonic_time()) {
                let time =
                    if signals.wakes_at == Duration::MAX { rest } else { rest.min(MAX_SLEEP) };
                let woken = self.bell.thread.wait_timeout(signals, time);
                (signals, _) = woken.unwrap_or_else(PoisonError::into_inner);
            }
            signals.wakes_at = Duration::MAX;
        }
    }
}

impl DriverState {
    fn take_reply(&mut self, id: RequestId) -> Option<(RequestId, Result<Output, Error>)> {
        let Sent { reply, waker, is_job_report } = self.pending.get_mut(&id)?;
        // An ending client cannot repeat the report. Its result stays unread, so that the ledger passes a
        // failure on to the program.
        if *is_job_report && self.requester.handle.ledger().is_ending() {
            self.pending.remove(&id);
            return Some((id, Err(RequestError::Stopped.into())));
        }
        let Poll::Ready(reply) = reply.as_mut().poll(&mut Context::from_waker(waker)) else {
            return None;
        };
        self.pending.remove(&id);
        Some((id, reply))
    }
}

impl Releasable for ClaimDriver {
    fn release(&self) {
        self.call(ClaimProtocol::end_all);
        // This drops the guards that the program has not received.
        self.step_background();
    }

    fn locks_in_use_for(&self) -> Option<Duration> {
        self.call(|it, facts| it.locks_in_use_for(facts)).flatten()
    }
}
