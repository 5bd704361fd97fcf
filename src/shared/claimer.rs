//! The futures and the guards through which a program uses the `Keeper` of its client.

use std::convert::identity;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use log::Level;

use crate::RequestError;
use crate::api::client::ledger::Tracking;
use crate::threads::program_log;

use super::claimant::{Terms, WaitId, Watchdog};
use super::connection::Connection;
use super::error::{Error, Loss};
use super::format::{
    Action, ClaimId, ClaimState, End, Fate, MAX_ERROR_BYTES, Revocation, Target, Text,
};
use super::keeper::{Keeper, KeeperHandle, Sleeper};
use super::operation::Operation;
use super::writes;

/// Creates the claims of a client.
#[derive(Clone)]
pub(super) struct Claimer {
    pub connection: Connection,
    /// `None` if the claims last as long as the session of the member.
    pub lease: Option<Duration>,
    pub has_lock_delay: bool,
    pub label: Text,
    pub watchdog: Option<Arc<Watchdog>>,
    /// Whether a value is read back before it is written. JSON text needs no such check.
    pub checks_values: bool,
    /// It starts with the first claim.
    keeper: Arc<OnceLock<KeeperHandle>>,
}

/// Ends a wait when its future is dropped.
struct PendingWait<'a>(&'a Keeper, WaitId);

impl Drop for PendingWait<'_> {
    fn drop(&mut self) {
        self.0.call(|claimant, facts| claimant.drop_wait(self.1, facts));
        self.0.remove_sleeper(Sleeper::Wait(self.1));
    }
}

impl Claimer {
    pub fn new(connection: Connection, lease: Option<Duration>, label: Text) -> Claimer {
        Claimer {
            connection,
            lease,
            has_lock_delay: true,
            label,
            watchdog: None,
            checks_values: true,
            keeper: Arc::default(),
        }
    }

    /// Waits until a claim is granted. A claim that may not wait fails with `TimedOut` instead.
    pub async fn acquire(self, target: Target) -> Result<(OwnedClaim, ClaimState), Error> {
        let wait = self.connection.start_wait()?;
        let ledger = self.connection.client_side().ledger();
        let keeper = match self.keeper.get() {
            Some(keeper) => keeper,
            None if ledger.is_forked() => return Err(RequestError::Forked.into()),
            None => {
                KeeperHandle::start(&self.connection).map(|new| self.keeper.get_or_init(|| new))?
            }
        };
        let terms = Terms {
            lease: self.lease,
            member_limits: self.connection.member_limits,
            has_lock_delay: self.has_lock_delay,
            label: self.label.clone(),
            watchdog: self.watchdog.clone(),
            timeout: self.connection.timeout,
            request_timeout: wait.connection.timeout,
        };
        let keeper = Arc::clone(&keeper.0);
        // The end of the client takes the same lock, so it sees each wait that starts before it.
        let id = keeper
            .call(|it, facts| (!ledger.is_ending()).then(|| it.acquire(target, terms, facts)));
        let id = id.ok_or(RequestError::Forked)?.ok_or(RequestError::Stopped)?;
        let pending = PendingWait(&keeper, id);
        let result = poll_fn(|context| {
            keeper.poll(Sleeper::Wait(id), context.waker(), |it, facts| it.poll_wait(id, facts))
        });
        let (id, state) = result.await.ok_or(RequestError::Forked)??;
        drop(pending);
        let (claim, token) = (Claim { id, keeper }, state.token.unwrap_or_default());
        Ok((OwnedClaim { claim, token, end: End::NotDone, claimer: self }, state))
    }

    /// Returns the claim that a write to this key needs, if this client holds the key or has lost it.
    pub fn claim_of_key(&self, map: &Text, key: &str) -> Result<Option<Claim>, Error> {
        let Some(KeeperHandle(keeper)) = self.keeper.get() else { return Ok(None) };
        let id = keeper.call(|claimant, facts| claimant.claim_of_key(map, &key.into(), facts));
        let id = id.unwrap_or(Ok(None)).map_err(Error::Lost)?;
        Ok(id.map(|id| Claim { id, keeper: Arc::clone(keeper) }))
    }

    /// Fails while an outage delays the report of a finished job.
    pub fn check_finished_jobs(&self) -> Result<(), Error> {
        let is_delayed =
            self.keeper.get().and_then(|it| it.0.call(|it, _| it.has_delayed_report()));
        if is_delayed == Some(true) { Err(RequestError::Unknown.into()) } else { Ok(()) }
    }

    /// Records that the program removes the keys with a prefix.
    pub fn forget_prefix(&self, map: &Text, prefix: &str) {
        self.keeper
            .get()
            .and_then(|it| it.0.call(|claimant, _| claimant.forget_prefix(map, prefix)));
    }

    /// Records that the program removes a key.
    pub fn forget_key(&self, map: &Text, key: &str) {
        self.keeper
            .get()
            .and_then(|it| it.0.call(|claimant, _| claimant.forget_key(map, &key.into())));
    }
}

/// Refers to a claim without owning it.
#[derive(Clone)]
pub(super) struct Claim {
    pub id: ClaimId,
    keeper: Arc<Keeper>,
}

impl Claim {
    pub fn time_left(&self) -> Result<Duration, Loss> {
        self.keeper
            .call(|claimant, facts| claimant.time_left(self.id, facts))
            .unwrap_or(Err(Loss::Ended))
    }

    /// Records that a release or a transaction has removed the claim.
    pub fn on_gone(&self) {
        self.keeper.call(|claimant, facts| claimant.on_gone(self.id, facts));
    }

    /// Records that the cluster has refused a transaction with this claim, and returns its error.
    pub fn on_lost(&self, cause: Option<Revocation>) -> Error {
        let cause = cause.map_or(Loss::Outage, Loss::from);
        self.keeper.call(|claimant, facts| claimant.on_lost(self.id, cause, facts));
        Error::Lost(self.time_left().err().unwrap_or(cause))
    }
}

/// Removes a waker when its future is dropped.
struct PendingLoss(Arc<Keeper>, Sleeper);

impl Drop for PendingLoss {
    fn drop(&mut self) {
        self.0.remove_sleeper(self.1);
    }
}

/// A claim that the program has received. It is released on drop.
pub(super) struct OwnedClaim {
    pub claim: Claim,
    pub token: u64,
    /// The effect of the drop on a job.
    end: End,
    /// Keeps the node or the remote client running until the release is sent.
    claimer: Claimer,
}

impl OwnedClaim {
    /// Returns why the claim is no longer held.
    pub fn loss(&self) -> Option<Loss> {
        self.claim.time_left().err()
    }

    /// Ends when the claim is lost or released.
    pub fn lost(&self) -> Operation<()> {
        let Claim { id, keeper } = self.claim.clone();
        Operation::start(async move {
            let Some(sleeper) = keeper.sleeper_of_loss(id) else { return Ok(()) };
            let PendingLoss(keeper, _) = &PendingLoss(keeper, sleeper);
            poll_fn(|context| {
                keeper.poll(sleeper, context.waker(), |it, facts| it.time_left(id, facts).err())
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

    /// Lets the keeper report that the job is done.
    pub fn finish(self) -> Result<(), Error> {
        let result = self.claim.keeper.call(|it, facts| it.finish(self.claim.id, facts));
        // The thread of the keeper does not log, because a logger can block.
        if let Some(cause) = result.unwrap_or(Err(Loss::Ended)).map_err(Error::Lost)? {
            let text = format_args!("the end of an earlier job is unconfirmed, because {cause}");
            program_log::write(Level::Warn, "shared", text, Default::default());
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
        let command = self.claim.keeper.call(|it, facts| it.release(self.claim.id, end, facts));
        let Some(command) = command.unwrap_or(Err(Loss::Ended)).map_err(Error::Lost).transpose()
        else {
            return Operation::lazy(async { Ok(()) });
        };
        let tracking =
            if end == End::Done { Tracking::Write(&writes::DONE) } else { Tracking::Claim };
        let is_sent = command.is_ok();
        let sent = self.claimer.connection.within(None).start_write(tracking, command.map(replace));
        if is_sent && end != End::Done {
            self.end = end;
        }
        // A lost claim is dropped at once, because the program may never wait for this result.
        let owned = is_sent.then_some(self);
        Operation::lazy(async move {
            let fate: Fate = sent.await?;
            let is_done = owned.is_some_and(|owned| {
                let is_done = owned.claim.keeper.call(|it, _| it.is_gone(owned.claim.id));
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
            .keeper
            .call(|claimant, facts| claimant.drop_claim(self.claim.id, self.end, facts));
    }
}
