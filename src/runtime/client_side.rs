//! The side of a node or a remote client that faces the program. Both order the program's reads behind
//! its writes, and end in the same way:
//!
//! 1. New writes and claims are refused, and the guards learn that they are lost.
//! 2. The claims are released.
//! 3. The pending commands get some time.
//! 4. The caller stops its threads, which ends the remaining commands, and reports all failures.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::api::client::ledger::{Caller, Ledger, NewCommand, Tracking, WriteKind};
use crate::api::client::{Pending, Request, RequestKind};
use crate::api::config::Config;
use crate::api::error::RequestError;
use crate::threads::callback_guard;

use super::exit;

/// Time between the loss of a guard and its release, in which other threads can stop their work.
const CLAIM_GRACE: Duration = Duration::from_millis(100);

/// The locks, jobs and held keys of a client, and its waits for them.
pub(crate) trait Releasable: Send + Sync {
    /// Lets the program lose the claims. Returns whether it was relying on one.
    fn lose(&self) -> bool;

    /// Sends the releases. A second call has no effect.
    fn release(&self);
}

/// The client and the purpose of a request. `None` stands for a request of the library itself, such as
/// a confirmation, which neither waits for commands nor is awaited.
pub type Origin<'a> = Option<(&'a Arc<Caller>, Tracking)>;

pub struct ClientSide {
    /// The client of `client_request`.
    caller: Arc<Caller>,
    /// By their addresses in memory.
    claims: Mutex<BTreeMap<usize, Weak<dyn Releasable>>>,
    /// The time from which the lost claims may be released. It is locked while they are lost, because
    /// a thread that learns of a loss may call `close`, too.
    release_at: Mutex<Instant>,
}

impl ClientSide {
    pub(super) fn new(name: &str, config: &Config) -> ClientSide {
        let ledger = Ledger::new(name);
        exit::register(&ledger, config);
        ClientSide {
            caller: Caller::new(&ledger),
            claims: Mutex::default(),
            release_at: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn ledger(&self) -> &Arc<Ledger> {
        self.caller.ledger()
    }

    /// Returns the origin of a call of `client_request`.
    pub(crate) fn origin(&self, kind: &'static WriteKind) -> Origin<'_> {
        Some((&self.caller, Tracking::Write(kind)))
    }

    /// Lets the end release the claims of a client. It must start none once the ledger is ending.
    pub(crate) fn add_claims(&self, claims: Weak<dyn Releasable>) {
        self.claims.lock().insert(claims.as_ptr().addr(), claims);
    }

    pub(crate) fn remove_claims(&self, claims: &dyn Releasable) {
        self.claims.lock().remove(&std::ptr::from_ref(claims).addr());
    }

    /// Takes the first three steps of the end. Returns whether the commands have ended in time.
    pub(super) fn end(&self, deadline: Instant) -> bool {
        self.ledger().begin_end();
        let claims = Vec::from_iter(self.claims.lock().values().filter_map(Weak::upgrade));
        let release_at = self.lose(&claims);
        // Without the time for this, the claims end with their leases or their member.
        if release_at.max(Instant::now()) < deadline {
            thread::sleep(release_at.saturating_duration_since(Instant::now()));
            claims.iter().for_each(|claim| claim.release());
        }
        self.ledger().mark().is_none_or(|mark| mark.wait(deadline))
    }

    /// Lets the program lose these claims, and returns the time for their releases.
    fn lose(&self, claims: &[Arc<dyn Releasable>]) -> Instant {
        // This calls the wakers of the user, which must not wait for the end.
        let _guard = callback_guard::enter();
        let mut release_at = self.release_at.lock();
        if claims.iter().filter(|claim| claim.lose()).count() > 0 {
            *release_at = Instant::now() + CLAIM_GRACE;
        }
        *release_at
    }
}

/// Returns the end of a time that starts now. It is at most a century away.
pub(super) fn deadline_after(limit: Duration) -> Instant {
    Instant::now() + limit.min(Duration::from_secs(u32::MAX.into()))
}

/// Returns a request that has failed before it was sent. The ledger keeps the failure until it is read.
pub(crate) fn failed(error: RequestError, origin: Origin<'_>) -> Pending {
    Pending::answered(match origin {
        Some((caller, tracking)) => caller.answer(tracking, Err(error)),
        None => Err(error).into(),
    })
}

/// Orders a read behind the pending commands of its client, or enters a write into the ledger.
#[inline]
pub(super) fn send(
    mut request: Request,
    origin: Origin<'_>,
    enqueue: impl FnOnce(Request, Option<NewCommand>) -> Result<Pending, RequestError>,
) -> Result<Pending, RequestError> {
    let Some((caller, tracking)) = origin else { return enqueue(request, None) };
    match request.kind {
        RequestKind::Command { .. } | RequestKind::Change(_) => {
            if matches!(tracking, Tracking::Write(_)) && caller.ledger().is_ending() {
                return Err(RequestError::Stopped);
            }
            return enqueue(request, Some(caller.new_command(tracking)));
        }
        RequestKind::Read { is_local: false, .. } if !request.is_urgent => {
            request.is_after_commands |= caller.has_pending();
        }
        _ => {}
    }
    enqueue(request, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waits(caller: &Arc<Caller>, request: Request) -> bool {
        let mut waits = false;
        let _ = send(request, Some((caller, Tracking::Claim)), |request, _| {
            waits = request.is_after_commands;
            Err(RequestError::Stopped)
        });
        waits
    }

    #[test]
    fn only_a_linearizable_read_waits_and_only_while_its_client_has_commands() {
        let ledger = Ledger::new("node");
        let (writer, other) = (Caller::new(&ledger), Caller::new(&ledger));
        let command = writer.new_command(Tracking::Claim).open();
        let (later, query) = (Caller::new(&ledger), || Request::query(&()));
        assert_eq!([&writer, &other, &later].map(|it| waits(it, query())), [true, false, true]);
        assert!(!waits(&writer, Request::local(&())) && !waits(&writer, query().urgent()));
        let _next = other.new_command(Tracking::Claim).open();
        command.end(Err(RequestError::Stopped), drop);
        assert!(!waits(&writer, query()) && !waits(&later, query()));
    }
}
