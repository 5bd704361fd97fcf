//! Connects a `Claimant` to its client: sends its requests, and gives it their replies and the time.
//!
//! Each caller does this work for all. So the reply to a wait needs only the task that waits, and the
//! thread of the keeper runs only for the deadlines and replies that remain.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Condvar, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::client::ledger::{Ledger, Tracking};
use crate::runtime::client_side::Releasable;
use crate::threads::plain_mutex::PlainMutex;
use crate::types::encoding::output::Output;
use crate::{RequestError, monotonic_time};

use super::claimant::{Claimant, Facts, Request, RequestId, Task, WaitId};
use super::connection::Connection;
use super::error::Error;
use super::format::{Action, ClaimId, End};
use super::writes;

/// Time after a reply at which the thread handles it, together with all that have followed.
const BATCH_TIME: Duration = Duration::from_millis(10);
/// The clock of a sleep stops while the machine is suspended, and that of the deadlines does not.
const MAX_SLEEP: Duration = Duration::from_millis(250);

type Reply = Pin<Box<dyn Future<Output = Result<Output, Error>> + Send>>;

/// The thread ends after the drop of this handle, when all claims are released.
pub(super) struct KeeperHandle(pub Arc<Keeper>);

pub(super) struct Keeper {
    ledger: Arc<Ledger>,
    /// `None` after the end, so that it keeps no node.
    state: Mutex<Option<State>>,
    bell: Arc<Bell>,
}

struct State {
    claimant: Claimant,
    /// Does not keep its node or its remote client running.
    connection: Connection,
    pending: BTreeMap<RequestId, Sent>,
    has_handle: bool,
}

struct Sent {
    reply: Reply,
    waker: Waker,
    /// Whether it reports a finished job. The end of the client treats this like a write of the program.
    is_job_report: bool,
}

/// Receives the signals of the replies. Their threads must not wait for the `State`.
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

impl KeeperHandle {
    pub fn start(connection: &Connection) -> Result<KeeperHandle, Error> {
        // Forked processes would repeat the numbers of any generator in memory.
        let client = getrandom::u64()
            .map_err(|error| Error::Limit(format!("cannot get a random number: {error}")))?;
        let state = State {
            claimant: Claimant::new(client, connection.member_name()),
            connection: connection.for_keeper(),
            pending: BTreeMap::new(),
            has_handle: true,
        };
        let (replies, wakers) = Default::default();
        let signals =
            PlainMutex::new(Signals { replies, wakers, last_number: 0, wakes_at: Duration::MAX });
        let keeper = Arc::new(Keeper {
            ledger: Arc::clone(connection.client_side().ledger()),
            state: Mutex::new(Some(state)),
            bell: Arc::new(Bell { signals, thread: Condvar::new() }),
        });
        let of_thread = Arc::clone(&keeper);
        let thread = thread::Builder::new().name("kontiki-shared".to_string());
        let spawned = thread.spawn(move || of_thread.run());
        spawned.map_err(|error| Error::Limit(format!("cannot start a thread: {error}")))?;
        connection.client_side().add_claims(Arc::downgrade(&keeper) as Weak<Keeper>);
        Ok(KeeperHandle(keeper))
    }
}

impl Drop for KeeperHandle {
    fn drop(&mut self) {
        self.0.with_state(None, |state, _| state.has_handle = false);
    }
}

impl Keeper {
    /// Calls the claimant. Returns `None` in a forked child, which does not own the claims of its parent,
    /// and after the end.
    pub fn call<T>(&self, function: impl FnOnce(&mut Claimant, &Facts) -> T) -> Option<T> {
        self.with_state(None, |state, facts| function(&mut state.claimant, facts))
    }

    /// Like `call`. If the function returns `None`, the task is woken when this may have changed.
    pub fn poll<T>(
        &self,
        sleeper: Sleeper,
        waker: &Waker,
        function: impl FnOnce(&mut Claimant, &Facts) -> Option<T>,
    ) -> Poll<Option<T>> {
        let waker = waker.clone();
        let polled = self.with_state(Some(sleeper), |state, facts| {
            let result = function(&mut state.claimant, facts);
            let mut signals = self.bell.signals.lock();
            let old = result.is_none().then(|| signals.wakers.insert(sleeper, waker));
            (result, old)
        });
        polled.map_or(Poll::Ready(None), |(result, _old)| {
            result.map_or(Poll::Pending, |it| Poll::Ready(Some(it)))
        })
    }

    /// Returns a new future's key for `poll`.
    pub fn sleeper_of_loss(&self, id: ClaimId) -> Option<Sleeper> {
        let mut signals = (!self.ledger.is_forked()).then(|| self.bell.signals.lock())?;
        signals.last_number += 1;
        Some(Sleeper::Loss(id, signals.last_number))
    }

    pub fn remove_sleeper(&self, sleeper: Sleeper) {
        if !self.ledger.is_forked() {
            let _waker = self.bell.signals.lock().wakers.remove(&sleeper);
        }
    }

    /// `caller` is the future that is being polled.
    fn with_state<T>(
        &self,
        caller: Option<Sleeper>,
        function: impl FnOnce(&mut State, &Facts) -> T,
    ) -> Option<T> {
        // A forked child may have inherited the lock in any state.
        let mut slot = (!self.ledger.is_forked()).then(|| self.state.lock())?;
        let state = slot.as_mut()?;
        let mut woken = Vec::new();
        // The state of the node is at least as new as these replies.
        let replies = std::mem::take(&mut self.bell.signals.lock().replies);
        let replies = Vec::from_iter(replies.into_iter().filter_map(|id| state.take_reply(id)));
        let facts = state.connection.facts();
        replies.into_iter().for_each(|(id, reply)| state.claimant.on_reply(id, reply, &facts));
        self.perform_tasks(state, &mut woken);
        // The caller sees the effects of the replies itself.
        woken.retain(|(sleeper, _)| Some(*sleeper) != caller);
        let result = function(state, &facts);
        self.perform_tasks(state, &mut woken);
        let wakes_at = state.claimant.deadline();
        let ended = slot.take_if(|state| !state.has_handle && state.claimant.is_idle());
        let wakes_at = if ended.is_some() { Duration::ZERO } else { wakes_at };
        self.bell.wake_thread(&mut self.bell.signals.lock(), wakes_at);
        drop(slot);
        if let Some(state) = ended {
            state.connection.client_side().remove_claims(self);
        }
        woken.into_iter().for_each(|(_, waker)| waker.wake());
        Some(result)
    }

    /// Sends the requests in the calling thread, so that they precede its later commands.
    fn perform_tasks(&self, state: &mut State, woken: &mut Vec<(Sleeper, Waker)>) {
        while let tasks = state.claimant.take_tasks()
            && !tasks.is_empty()
        {
            for task in tasks {
                let sleepers = match task {
                    Task::Send { id, request, timeout, wait } => {
                        let connection = state.connection.within(timeout);
                        let (reply, is_job_report): (Reply, _) = match request {
                            Request::Command(end @ Action::Release { end: End::Done, .. }) => {
                                let tracking = Tracking::Write(&writes::FINISH);
                                (Box::pin(connection.start_command(tracking, Ok(end))), true)
                            }
                            _ => (Box::pin(connection.request(request)), false),
                        };
                        let waker = ReplyWaker { bell: Arc::clone(&self.bell), request: id, wait };
                        state.pending.insert(
                            id,
                            Sent { reply, waker: Arc::new(waker).into(), is_job_report },
                        );
                        if let Some((id, reply)) = state.take_reply(id) {
                            state.claimant.on_reply(id, reply, &state.connection.facts());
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
        while self.call(Claimant::on_time).is_some() {
            let mut signals = self.bell.signals.lock();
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

impl State {
    fn take_reply(&mut self, id: RequestId) -> Option<(RequestId, Result<Output, Error>)> {
        let Sent { reply, waker, is_job_report } = self.pending.get_mut(&id)?;
        // An ending client cannot repeat the report. Its result stays unread, so that the ledger passes a
        // failure on to the program.
        if *is_job_report && self.connection.client_side().ledger().is_ending() {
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

impl Releasable for Keeper {
    fn lose(&self) -> bool {
        self.call(Claimant::lose_all).unwrap_or(false)
    }

    fn release(&self) {
        self.call(Claimant::release_all);
    }
}
