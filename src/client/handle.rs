//! The side of a node or a remote client that faces the program. Both order the program's reads behind
//! its writes, and end in the same way:
//!
//! 1. New writes and claims are refused.
//! 2. The guards are lost, and the claims on which the program cannot rely any more are released.
//! 3. The pending commands get some time.
//! 4. The backend stops its threads, which ends the remaining commands, and reports all failures.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::api::config::Config;
use crate::api::error::{CloseError, RequestError};
use crate::api::recorder::RequestLabel;
use crate::api::reply::RawReply;
use crate::api::request::{NodeCondition, Request, RequestKind};
use crate::api::state_machine::StateMachine;
use crate::threads::callback_guard::{self, Process};

use super::future::{Pending, PendingReply};
use super::ledger::{Caller, Ledger, NewCommand, Tracking};

/// Time for which an end without a limit of its own waits for commands. It covers one change of the
/// leader.
pub const END_LIMIT: Duration = Duration::from_secs(3);

type BlockingWait<'a> = &'a mut (dyn FnMut() + Send);

static WAIT_WRAPPER: OnceLock<fn(BlockingWait<'_>)> = OnceLock::new();

/// Lets this function run each wait of a writer for room. An interpreter must release its lock there,
/// because the state machine may need it.
pub fn wrap_waits_for_room(wrapper: fn(BlockingWait<'_>)) {
    WAIT_WRAPPER.get_or_init(|| wrapper);
}

/// A node or a remote client.
pub(crate) trait Backend: Send + Sync {
    /// Checks a request, and passes it to the `InputQueue`.
    fn enqueue(
        &self,
        request: Request,
        command: Option<NewCommand<'_>>,
    ) -> Result<Pending, RequestError>;

    /// See `RequestLimiter::is_crowded`.
    fn is_crowded(&self) -> bool;

    /// Takes all steps of the end.
    fn end(self: Arc<Self>, handle: &Handle, limit: Duration) -> Result<(), CloseError>;

    /// Ends it after the drop of its last strong handle.
    fn on_drop(self: Arc<Self>, handle: &Handle);

    /// Returns the fencing token of a member, and a `monotonic_time` at which it was still valid.
    fn standing(&self) -> Option<(u64, Option<Duration>)> {
        None
    }

    /// See `Remote::cluster_changes`.
    fn cluster_changes(&self) -> u64 {
        0
    }
}

/// The locks, jobs and held keys of a client, and its waits for them.
pub(crate) trait Releasable: Send + Sync {
    /// Ends the guards and the waits. Releases all claims, except for locks whose guards still exist.
    fn release(&self);

    /// Returns for how long the program may work under a lock without a lease, if its member stops now.
    /// Returns `None` if it has no guard of such a lock.
    fn locks_in_use_for(&self) -> Option<Duration>;
}

/// Sends the requests of one client to a node or a remote client. Its reads follow its commands, and
/// those of its clones.
#[derive(Clone)]
pub struct Handle {
    pub(super) hub: Arc<Hub>,
    /// `None` in a weak handle.
    _owner: Option<Arc<LastDrop>>,
    /// `None` if its requests belong to the library.
    caller: Option<Arc<Caller>>,
    /// A barrier from its creation, if commands were pending then. Its reads follow these, too, because a
    /// program can create a client for each call.
    created_at: Option<Arc<Mutex<Pending>>>,
    /// Set if the state machine of the node has another type than the client expects.
    type_error: Option<Arc<RequestError>>,
    may_wait_for_room: bool,
    pub(crate) timeout: Option<Duration>,
    pub(crate) is_after_commands: bool,
    pub(crate) is_urgent: bool,
}

/// The data that all handles of a node or a remote client share.
pub(super) struct Hub {
    backend: Arc<dyn Backend>,
    pub(super) config: Config,
    /// The name of the node. `None` for a remote client.
    pub(super) member: Option<String>,
    pub(super) ledger: Arc<Ledger>,
    /// By their addresses in memory.
    claims: Mutex<BTreeMap<usize, Weak<dyn Releasable>>>,
}

/// Ends the backend when it is dropped.
struct LastDrop(Handle);

/// Creates handles.
impl Handle {
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        config: Config,
        name: &str,
        is_member: bool,
    ) -> Handle {
        let (ledger, member) = (Ledger::new(name), is_member.then(|| name.to_string()));
        let weak = Handle {
            caller: Some(Caller::new(&ledger)),
            hub: Arc::new(Hub { backend, config, member, ledger, claims: Mutex::default() }),
            _owner: None,
            created_at: None,
            type_error: None,
            may_wait_for_room: true,
            timeout: None,
            is_after_commands: false,
            is_urgent: false,
        };
        Handle { _owner: Some(Arc::new(LastDrop(weak.clone()))), ..weak }
    }

    /// Returns the handle of a new client. At a node whose state machine is no `M`, its calls fail.
    pub(crate) fn new_client<M: StateMachine>(&self) -> Handle {
        let Hub { config, member, ledger, .. } = &*self.hub;
        let type_error = member.as_ref().and_then(|it| config.check_state_machine::<M>(it).err());
        Handle {
            caller: Some(Caller::new(ledger)),
            created_at: ledger
                .has_awaited_commands()
                .then(|| Arc::new(self.hub.barrier(None).into())),
            type_error: type_error.map(Arc::new),
            ..self.clone()
        }
    }

    /// Returns a handle that does not keep its node or its remote client running.
    pub(crate) fn weak(&self) -> Handle {
        Handle { _owner: None, ..self.clone() }
    }

    /// Returns a weak handle without a timeout, whose writes never wait for room.
    pub(crate) fn for_background(&self) -> Handle {
        Handle { may_wait_for_room: false, timeout: None, ..self.weak() }
    }

    /// Returns a handle for requests of the library. They neither follow commands, nor count as such.
    pub(crate) fn detached(&self) -> Handle {
        Handle { caller: None, ..self.clone() }
    }
}

/// Sends requests.
impl Handle {
    /// Sends a request with its own options. A read waits for the pending commands of this client.
    ///
    /// # Errors
    ///
    /// After an error, nothing was sent.
    #[inline]
    pub fn send(&self, mut request: Request, tracking: Tracking) -> Result<Pending, RequestError> {
        let Hub { backend, ledger, member, .. } = &*self.hub;
        let Some(caller) = &self.caller else { return backend.enqueue(request, None) };
        let tracking = match request.kind {
            RequestKind::Command { .. } if request.is_urgent && member.is_none() => {
                Tracking::Urgent
            }
            RequestKind::Command { .. } | RequestKind::Change(_) => tracking,
            RequestKind::Read { is_local: false, .. } if !request.is_urgent => {
                request.is_after_commands |= caller.has_pending() || self.has_inherited_commands();
                return backend.enqueue(request, None);
            }
            _ => return backend.enqueue(request, None),
        };
        if let Tracking::Write(_) = tracking {
            if caller.must_wait() {
                self.wait_for_room(caller);
            }
            if ledger.is_ending() {
                return Err(RequestError::Stopped);
            }
        }
        backend.enqueue(request, Some(caller.new_command(tracking)))
    }

    /// Sends a request with the options of this handle. If a command cannot be sent, the ledger keeps this
    /// failure until it is read.
    pub(crate) fn call<T>(
        &self,
        mut request: Request,
        tracking: Tracking,
        finish: impl FnOnce(RawReply) -> Result<T, RequestError> + Send + Sync + 'static,
    ) -> PendingReply<T> {
        if let Some(timeout) = self.timeout {
            request = request.within(timeout);
        }
        (request.is_after_commands, request.is_urgent) = (self.is_after_commands, self.is_urgent);
        let writer =
            self.caller.as_ref().filter(|_| request.label() == Some(RequestLabel::Command));
        let sent = match &self.type_error {
            Some(error) => Err(RequestError::clone(error)),
            None => self.send(request, tracking),
        };
        let failed = |error| match writer {
            Some(writer) => Pending::answered(writer.answer(tracking, Err(error))),
            None => Pending::answered(Err(error).into()),
        };
        PendingReply::new(sent.unwrap_or_else(failed), finish)
    }

    /// Returns a wait for the end of the commands that all clients have sent so far. Each of them has a
    /// timeout, so the wait needs only that of this handle.
    pub(crate) fn barrier(&self) -> PendingReply<()> {
        PendingReply::new(self.hub.barrier(self.timeout), |_| Ok(()))
    }

    fn has_inherited_commands(&self) -> bool {
        // Threads never wait for each other here. A forked child may even inherit a locked mutex.
        let is_reached = |barrier: &Arc<Mutex<Pending>>| {
            barrier.try_lock().is_some_and(|mut it| matches!(it.try_reply(), Ok(Some(_))))
        };
        !self.created_at.iter().all(is_reached)
    }

    /// Blocks until the earlier commands have ended, but at most for the timeout of a request. They cannot
    /// end while a callback waits.
    #[cold]
    fn wait_for_room(&self, caller: &Caller) {
        if !self.hub.backend.is_crowded() {
            caller.set_must_wait(false);
        } else if self.may_wait_for_room && !callback_guard::inside_node() {
            let (mut barrier, limit) = (self.hub.barrier(None), self.request_time());
            let wait = &mut || drop(barrier.wait_timeout(limit));
            WAIT_WRAPPER.get().copied().unwrap_or(|wait| wait())(wait);
            caller.set_must_wait(false);
        }
    }

    /// Removes and returns the failures whose results this client has dropped.
    pub(crate) fn take_failures(&self) -> Result<(), CloseError> {
        self.caller.as_ref().map_or(Ok(()), |caller| caller.take_failures())
    }
}

/// Describes the node or the remote client.
impl Handle {
    pub(crate) fn config(&self) -> &Config {
        &self.hub.config
    }

    /// Returns the time after which each of its requests ends.
    pub(crate) fn request_time(&self) -> Duration {
        let default = Duration::from_micros(self.hub.config.settings().request_timeout_us);
        self.timeout.unwrap_or(default)
    }

    /// Returns the name of the node, unless this is a remote client.
    pub(crate) fn member(&self) -> Option<&str> {
        self.hub.member.as_deref()
    }

    pub(crate) fn backend(&self) -> &dyn Backend {
        &*self.hub.backend
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.hub.ledger
    }

    /// Returns the process that has the threads. In any other one, their locks may be in any state.
    pub(crate) fn process(&self) -> Process {
        self.hub.ledger.process
    }
}

/// The end.
impl Handle {
    /// Stops the node, or closes the remote client.
    ///
    /// # Errors
    ///
    /// Returns the failures that nobody has read, including the commands that have not ended in time.
    pub fn end(&self, limit: Duration) -> Result<(), CloseError> {
        Arc::clone(&self.hub.backend).end(self, limit)
    }

    /// Lets the end release the claims of a client. It must start none once the ledger is ending.
    pub(crate) fn add_claims(&self, claims: Weak<dyn Releasable>) {
        self.hub.claims.lock().insert(claims.as_ptr().addr(), claims);
    }

    pub(crate) fn remove_claims(&self, claims: &dyn Releasable) {
        self.hub.claims.lock().remove(&std::ptr::from_ref(claims).addr());
    }

    /// Takes the first three steps of the end. Returns whether the commands have ended in time.
    pub(crate) fn finish_commands(&self, deadline: Instant) -> bool {
        self.hub.ledger.begin_end();
        // This calls the wakers of the user, which must not wait for the end.
        let guard = callback_guard::enter();
        self.hub.claims().iter().for_each(|claims| claims.release());
        drop(guard);
        has_ended_by(self.hub.barrier(None), deadline)
    }

    /// See `Releasable::locks_in_use_for`.
    pub(crate) fn has_member_lock_in_use(&self) -> bool {
        self.hub.locks_in_use_for().is_some()
    }

    /// Returns whether any client has claims, or may start one at this moment.
    pub(crate) fn may_have_claims(&self) -> bool {
        !self.hub.claims.lock().is_empty()
    }
}

impl Hub {
    pub(super) fn barrier(&self, timeout: Option<Duration>) -> Pending {
        let mut request = Request::from_kind(Ok(RequestKind::Until(NodeCondition::CommandsEnded)));
        if let Some(timeout) = timeout {
            request = request.within(timeout);
        }
        let result = match self.ledger.has_awaited_commands() {
            _ if self.ledger.is_forked() => Err(RequestError::Forked),
            false => Ok(RawReply::new(0, 0, None)),
            true => match self.backend.enqueue(request, None) {
                Ok(pending) => return pending,
                Err(error) => Err(error),
            },
        };
        Pending::answered(result.into())
    }

    fn claims(&self) -> Vec<Arc<dyn Releasable>> {
        self.claims.lock().values().filter_map(Weak::upgrade).collect()
    }

    pub(super) fn locks_in_use_for(&self) -> Option<Duration> {
        let _guard = callback_guard::enter();
        self.claims().iter().filter_map(|it| it.locks_in_use_for()).max()
    }
}

impl Drop for LastDrop {
    fn drop(&mut self) {
        let LastDrop(handle) = self;
        match handle.ledger().is_forked() {
            // The threads do not exist in this process, so they cannot even be detached.
            true => std::mem::forget(handle.clone()),
            false => Arc::clone(&handle.hub.backend).on_drop(handle),
        }
    }
}

/// Returns the end of a time that starts now. It is at most a century away.
pub(crate) fn deadline_after(limit: Duration) -> Instant {
    Instant::now() + limit.min(Duration::from_secs(u32::MAX.into()))
}

/// Blocks until a barrier is reached or the deadline has passed, and returns whether it is reached.
pub(super) fn has_ended_by(mut barrier: Pending, deadline: Instant) -> bool {
    matches!(barrier.wait_timeout(deadline.saturating_duration_since(Instant::now())), Ok(Some(_)))
}

#[cfg(test)]
mod tests {
    use mio::{Poll, Token, Waker};

    use crate::client::barrier::Barriers;
    use crate::client::queue::{InputQueue, RequestLimiter, Responder};
    use crate::types::ids::Time;

    use super::*;

    /// A backend whose queue the test empties.
    struct Manual(InputQueue<(Responder, Request)>, Arc<RequestLimiter>);

    impl Backend for Manual {
        fn enqueue(
            &self,
            request: Request,
            command: Option<NewCommand<'_>>,
        ) -> Result<Pending, RequestError> {
            self.0.request((&self.1, 0), command, false, || None, |it| (it, request))
        }

        fn end(self: Arc<Self>, _: &Handle, _: Duration) -> Result<(), CloseError> {
            Ok(())
        }

        fn on_drop(self: Arc<Self>, _: &Handle) {}

        fn is_crowded(&self) -> bool {
            false
        }
    }

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Stateless;

    impl crate::Replicated for Stateless {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): (), _: &crate::Entry) -> Result<(), crate::Fatal> {
            Ok(())
        }
    }

    #[test]
    fn only_a_linearizable_read_waits_and_only_while_its_client_has_commands() {
        let poll = Poll::new().unwrap();
        let (queue, inputs) = InputQueue::new(Waker::new(poll.registry(), Token(0)).unwrap());
        let config = Config::from_addresses(["127.0.0.1:1"]).unwrap();
        let handle = Handle::new(Arc::new(Manual(queue, Arc::default())), config, "a", false);
        let client = || handle.new_client::<Stateless>();
        let send = |client: &Handle, request| {
            drop(client.send(request, Tracking::Claim));
            inputs.try_recv().unwrap()
        };
        let waits = |client, request| send(client, request).1.is_after_commands;
        let (writer, other, mut barriers) = (client(), client(), Barriers::new());
        let (mut command, _) = send(&writer, Request::from(1));
        barriers.on_request(&mut command);
        let (later, query) = (client(), || Request::query(&()));
        barriers.add(inputs.try_recv().unwrap().0, None, Time(0));
        assert_eq!([&writer, &other, &later].map(|it| waits(it, query())), [true, false, true]);
        assert!(!waits(&writer, Request::local(&())) && !waits(&writer, query().urgent()));
        let _next = send(&other, Request::from(2));
        let _ = barriers.answer(command, Err(RequestError::Stopped));
        barriers.release(Time(0));
        assert!(!waits(&writer, query()) && !waits(&later, query()));
    }
}
