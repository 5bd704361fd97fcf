//! The futures and the guards through which a program uses the `ClaimDriver` of its client.

use std::convert::identity;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use log::Level;

use crate::RequestError;
use crate::client::Tracking;
use crate::client::extension::log;

use super::driver::{ClaimDriver, DriverHandle, Sleeper};
use super::error::{Error, Loss};
use super::format::{
    Action, ClaimId, ClaimState, End, Fate, MAX_ERROR_BYTES, Revocation, Target, Text,
};
use super::operation::Operation;
use super::protocol::{Terms, WaitId, Watchdog};
use super::requester::Requester;
use super::writes;

/// Creates the claims of a client.
#[derive(Clone)]
pub(super) struct ClaimClient {
    pub requester: Requester,
    /// `None` if the claims last as long as the session of the member.
    pub lease: Option<Duration>,
    pub has_lock_delay: bool,
    pub label: Text,
    pub watchdog: Option<Arc<Watchdog>>,
    /// Whether a value is read back before it is written. JSON text needs no such check.
    pub checks_values: bool,
    /// It starts with the first claim.
    driver: Arc<OnceLock<DriverHandle>>,
}

/// Ends a wait when its future is dropped.
struct PendingWait<'a>(&'a ClaimDriver, WaitId);

impl Drop for PendingWait<'_> {
    fn drop(&mut self) {
        self.0.call(|protocol, facts| protocol.drop_wait(self.1, facts));
        self.0.remove_sleeper(Sleeper::Wait(self.1));
    }
}

impl ClaimClient {
    pub fn new(requester: Requester, lease: Option<Duration>, label: Text) -> ClaimClient {
        ClaimClient {
            requester,
            lease,
            has_lock_delay: true,
            label,
            watchdog: None,
            checks_values: true,
            driver: Arc::default(),
        }
    }

    /// Returns the driver, which the first call starts.
    pub fn driver(&self) -> Result<&Arc<ClaimDriver>, Error> {
        let handle = match self.driver.get() {
            Some(handle) => handle,
            None if !self.requester.handle.process().is_current() => {
                return Err(RequestError::Forked.into());
            }
            None => {
                DriverHandle::start(&self.requester).map(|new| self.driver.get_or_init(|| new))?
            }
        };
        Ok(&handle.0)
    }

    /// Waits until a claim is granted. A claim that may not wait fails with `TimedOut` instead.
    pub async fn acquire(self, target: Target) -> Result<(OwnedClaim, ClaimState), Error> {
        let wait = self.requester.start_wait()?;
        let (ledger, driver) = (self.requester.handle.ledger(), Arc::clone(self.driver()?));
        let terms = Terms {
            lease: self.lease,
            member_limits: self.requester.member_limits(),
            has_lock_delay: self.has_lock_delay,
            label: self.label.clone(),
            watchdog: self.watchdog.clone(),
            timeout: self.requester.handle.timeout,
            request_timeout: wait.requester.handle.timeout,
        };
        // The end of the client takes the same lock, so it sees each wait that starts before it.
        let id = driver
            .call(|it, facts| (!ledger.is_ending()).then(|| it.acquire(target, terms, facts)));
        let id = id.ok_or(RequestError::Forked)?.ok_or(RequestError::Stopped)?;
        let pending = PendingWait(&driver, id);
        let result = poll_fn(|context| {
            driver.poll(Sleeper::Wait(id), context.waker(), |it, facts| it.poll_wait(id, facts))
        });
        let (id, state) = result.await.ok_or(RequestError::Forked)??;
        drop(pending);
        let (claim, token) = (ClaimRef { id, driver }, state.token.unwrap_or_default());
        Ok((OwnedClaim { claim, token, end: End::NotDone, client: self }, state))
    }

    /// Returns the claim that a write to this key needs, if this client holds the key or has lost it.
    pub fn claim_of_key(&self, map: &Text, key: &str) -> Result<Option<ClaimRef>, Error> {
        let Some(DriverHandle(driver)) = self.driver.get() else { return Ok(None) };
        let id = driver.call(|protocol, facts| protocol.claim_of_key(map, &key.into(), facts));
        let id = id.unwrap_or(Ok(None)).map_err(Error::Lost)?;
        Ok(id.map(|id| ClaimRef { id, driver: Arc::clone(driver) }))
    }

    /// Fails while an outage delays the report of a finished job.
    pub fn check_finished_jobs(&self) -> Result<(), Error> {
        let is_delayed =
            self.driver.get().and_then(|it| it.0.call(|it, _| it.has_delayed_report()));
        if is_delayed == Some(true) { Err(RequestError::Unknown.into()) } else { Ok(()) }
    }

    /// Records that the program removes the keys with a prefix.
    pub fn forget_prefix(&self, map: &Text, prefix: &str) {
        self.driver
            .get()
            .and_then(|it| it.0.call(|protocol, _| protocol.forget_prefix(map, prefix)));
    }

    /// Records that the program removes a key.
    pub fn forget_key(&self, map: &Text, key: &str) {
        self.driver
            .get()
            .and_then(|it| it.0.call(|protocol, _| protocol.forget_key(map, &key.into())));
    }
}

/// Refers to a claim without owning it.
#[derive(Clone)]
pub(super) struct ClaimRef {
    pub id: ClaimId,
    driver: Arc<ClaimDriver>,
}

impl ClaimRef {
    pub fn time_left(&self) -> Result<Duration, Loss> {
        self.driver
            .call(|protocol, facts| protocol.time_left(self.id, facts))
            .unwrap_or(Err(Loss::Ended))
    }

    /// Records that a release or a transaction has removed the claim.
    pub fn on_gone(&self) {
        self.driver.call(|protocol, facts| protocol.on_gone(self.id, facts));
    }

    /// Records that the cluster has refused a transaction with this claim, and returns its error.
    pub fn on_lost(&self, cause: Option<Revocation>) -> Error {
        let cause = cause.map_or(Loss::Outage, Loss::from);
        self.driver.call(|protocol, facts| protocol.on_lost(self.id, cause, facts));
        Error::Lost(self.time_left().err().unwrap_or(cause))
    }
}

/// Removes a waker when its future is dropped.
struct PendingLoss(Arc<ClaimDriver>, Sleeper);

impl Drop for PendingLoss {
    fn drop(&mut self) {
        self.0.remove_sleeper(self.1);
    }
}

/// A claim that the program has received. It is released on drop.
pub(super) struct OwnedClaim {
    pub claim: ClaimRef,
    pub token: u64,
    /// The effect of the drop on a job.
    end: End,
    /// Keeps the node or the remote client running until the release is sent.
    client: ClaimClient,
}

impl OwnedClaim {
    /// Returns why the claim is no longer held.
    pub fn loss(&self) -> Option<Loss> {
        self.claim.time_left().err()
    }

    pub fn keep_alive(&self) {
        self.claim.driver.call(|protocol, facts| protocol.keep_alive(self.claim.id, facts));
    }

    /// Ends when the claim is lost or released.
    pub fn lost(&self) -> Operation<()> {
        let ClaimRef { id, driver } = self.claim.clone();
        Operation::start(async move {
            let Some(sleeper) = driver.sleeper_of_loss(id) else { return Ok(()) };
            let PendingLoss(driver, _) = &PendingLoss(driver, sleeper);
            poll_fn(|context| {
                driver.poll(sleeper, context.waker(), |it, facts| it.time_left(id, facts).err())
            })
            .await;
            Ok(())
        })
    }

    /// Ends the claim. Fails with `Lost` if it was lost before. Its job is not done then, because
    /// the worker may have stopped for this reason.
    pub fn release(self, end: End) -> Operation<()> {
        self.release_with(end, identity)
    }

    /// Lets the driver report that the job is done.
    pub fn finish(self) -> Result<(), Error> {
        let result = self.claim.driver.call(|it, facts| it.finish(self.claim.id, facts));
        // The thread of the driver does not log, because a logger can block.
        if let Some(cause) = result.unwrap_or(Err(Loss::Ended)).map_err(Error::Lost)? {
            let text = format_args!("the end of an earlier job is unconfirmed, because {cause}");
            log(Level::Warn, "shared", text);
        }
        Ok(())
    }

    /// Like `release`, for a job that has failed.
    pub fn fail(self, error: &str, delay_ms: Option<u64>) -> Operation<()> {
        let fits = |(at, it): &(usize, char)| at + it.len_utf8() <= MAX_ERROR_BYTES;
        let error =
            String::from_iter(error.char_indices().take_while(fits).map(|(_, it)| it)).into();
        let fail = Action::Fail { id: self.claim.id, error, delay_ms };
        self.release_with(End::NotDone, |_| fail)
    }

    fn release_with(mut self, end: End, replace: impl FnOnce(Action) -> Action) -> Operation<()> {
        let command = self.claim.driver.call(|it, facts| it.release(self.claim.id, end, facts));
        let Some(command) = command.unwrap_or(Err(Loss::Ended)).map_err(Error::Lost).transpose()
        else {
            return Operation::lazy(async { Ok(()) });
        };
        let tracking =
            if end == End::Done { Tracking::Write(&writes::DONE) } else { Tracking::Claim };
        let is_sent = command.is_ok();
        let sent = self.client.requester.within(None).start_write(tracking, command.map(replace));
        if is_sent && end != End::Done {
            self.end = end;
        }
        // A lost claim is dropped at once, because the program may never wait for this result.
        let owned = is_sent.then_some(self);
        Operation::lazy(async move {
            let fate: Fate = sent.await?;
            let is_done = owned.is_some_and(|owned| {
                let is_done = owned.claim.driver.call(|it, _| it.is_gone(owned.claim.id));
                owned.claim.on_gone();
                is_done == Some(true)
            });
            Loss::of(fate).filter(|_| !is_done).map_or(Ok(()), |cause| Err(Error::Lost(cause)))
        })
    }
}

impl Drop for OwnedClaim {
    fn drop(&mut self) {
        self.claim
            .driver
            .call(|protocol, facts| protocol.drop_claim(self.claim.id, self.end, facts));
    }
}
