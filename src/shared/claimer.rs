//! Acquires a lock, a job or a held key, and releases it.
//!
//! The commands of a client are applied in order, so a release is never applied before its claim.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use parking_lot::Mutex;

use crate::api::client::ledger::Tracking;
use crate::monotonic_time;

use super::attention::attend;
use super::claim::{self, Claim};
use super::connection::{Connection, Wait, millis};
use super::error::Error;
use super::format::{Action, ClaimState, End, Holder, Query, Target, Text};
use super::keeper::{self, Duty};
use super::operation::Operation;
use super::tenure::{Limits, Start};
use super::writes;

/// Creates the claims of a client.
#[derive(Clone)]
pub(super) struct Claimer {
    pub connection: Connection,
    /// `None` if the claims last as long as the session of the member.
    pub lease: Option<Duration>,
    pub has_lock_delay: bool,
    pub label: Text,
    /// Whether a value is read back before it is written. JSON text needs no such check.
    pub checks_values: bool,
    state: Arc<Mutex<ClaimerState>>,
}

#[derive(Default)]
struct ClaimerState {
    /// The number of the session of the member.
    session: Option<u64>,
    /// The queue of the thread, which starts with the first claim.
    keeper: Option<Sender<Duty>>,
}

impl Claimer {
    pub fn new(connection: Connection, lease: Option<Duration>, label: Text) -> Claimer {
        Claimer {
            connection,
            lease,
            has_lock_delay: true,
            label,
            checks_values: true,
            state: Arc::default(),
        }
    }

    /// Waits until a claim is granted. Without `may_wait`, a lock that has an owner causes `TimedOut`
    /// at once.
    pub async fn acquire(&self, target: Target) -> Result<(OwnedClaim, ClaimState), Error> {
        let wait = self.connection.start_wait()?;
        let mut earlier_claims = 0;
        loop {
            let (holder, member_token) = self.holder(&wait).await?;
            // If this future is dropped from now on, the claim is released.
            let mut owned = self.new_claim(member_token)?;
            let (claim, keeper) = (Arc::clone(&owned.claim), owned.keeper.clone());
            let attempt = self.attempt(&mut owned, (&target, holder), &wait);
            match attend(&claim, &keeper, earlier_claims, attempt).await {
                Ok(Some(state)) => return Ok((owned, state)),
                Ok(None) => earlier_claims += 1,
                Err(Error::TimedOut) => {
                    // The process may end now, and must not stay in the queue. If the release fails,
                    // the keeper repeats it.
                    owned.withdraw(&wait.connection).await;
                    return Err(Error::TimedOut);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns `None` if the session or the lease has ended meanwhile.
    async fn attempt(
        &self,
        owned: &mut OwnedClaim,
        (target, holder): (&Target, Holder),
        wait: &Wait,
    ) -> Result<Option<ClaimState>, Error> {
        let has_lease = owned.claim.has_lease();
        let (id, label) = (owned.claim.id, Some(self.label.clone()));
        let claim = Action::Claim { id, target: target.clone(), holder, label };
        let Some(reply) = wait.connection.try_command::<Option<ClaimState>>(claim).await? else {
            (self.state.lock().session, owned.is_gone) = (None, true);
            return Ok(None);
        };
        let Some(mut state) = reply else {
            owned.is_gone = true;
            return Err(Error::TimedOut);
        };
        // A member that waits needs no confirmations.
        if has_lease {
            owned.keep();
        }
        if state.token.is_none() {
            let query = Query::Claim { id, ticket: state.ticket };
            let Some(granted) = wait.until(&query).await? else { return Ok(None) };
            state = granted;
        }
        if !has_lease {
            owned.keep();
        }
        owned.token = state.token.unwrap_or_default();
        if let (Target::Lock { name, .. }, true) = (target, self.has_lock_delay) {
            owned.wait_for_former_owner(name, state.delay_ms, wait).await?;
        }
        Ok(owned.start(wait).await?.then_some(state))
    }

    /// Returns the lease, or waits for a session of the member and returns it with its fencing token.
    async fn holder(&self, wait: &Wait) -> Result<(Holder, Option<u64>), Error> {
        let (None, Some(member)) = (self.lease, self.connection.as_member()) else {
            return Ok((Holder::Lease { ttl_ms: self.lease.map_or(0, millis) }, None));
        };
        // A short timeout must not refuse a free lock, so the session gets the time of a request.
        let check_time = wait.connection.timer();
        loop {
            let status = member.node().check_committed_entry();
            let known = self.state.lock().session;
            match (known, status.fencing_token) {
                // The member is up after the start of the session, so its failure will end it.
                (Some(session), Some(token)) => {
                    return Ok((Holder::Member { name: status.node.into(), session }, Some(token)));
                }
                (Some(_), None) => {
                    self.state.lock().session = None;
                    check_time()?;
                    wait.connection.pause().await?;
                }
                (None, _) => {
                    let delay_ms = Some(millis(self.connection.member_limits.total()));
                    let join = Action::Join { member: status.node.into(), delay_ms };
                    let session = wait.connection.command(join).await?;
                    self.state.lock().session = Some(session);
                }
            }
        }
    }

    fn new_claim(&self, member_token: Option<u64>) -> Result<OwnedClaim, Error> {
        let mut state = self.state.lock();
        let keeper = state.keeper.clone().map_or_else(keeper::spawn, Ok);
        let keeper =
            keeper.map_err(|error| Error::Limit(format!("cannot start a thread: {error}")))?;
        state.keeper = Some(keeper.clone());
        let limits = self.lease.map_or(self.connection.member_limits, Limits::of_lease);
        let claim = Claim::new(self.connection.for_keeper(), member_token, limits)?;
        Ok(OwnedClaim {
            claim,
            connection: self.connection.within(None),
            keeper,
            token: 0,
            is_gone: false,
        })
    }
}

/// A claim that may exist in the cluster. It is released on drop.
pub(super) struct OwnedClaim {
    pub claim: Arc<Claim>,
    /// Keeps the node or the remote client running until the release is sent.
    connection: Connection,
    keeper: Sender<Duty>,
    pub token: u64,
    /// Whether the cluster has confirmed that the claim does not exist.
    is_gone: bool,
}

impl OwnedClaim {
    fn keep(&self) {
        let _ = self.keeper.send(Duty::Keep(Arc::clone(&self.claim)));
    }

    /// Waits until a former owner that has not released the lock knows of its loss. Its claim had
    /// ended before this client received the grant, so the delay can count from now.
    async fn wait_for_former_owner(
        &self,
        lock: &Text,
        delay_ms: u64,
        wait: &Wait,
    ) -> Result<(), Error> {
        let token = self.token;
        let query = |known_ms| Query::Delay { lock: lock.clone(), token, known_ms };
        if delay_ms == 0 {
            return Ok(());
        }
        let ends_at = monotonic_time().saturating_add(Duration::from_millis(delay_ms));
        // The watch is the timer. It ends early if the former owner has restarted or released.
        let mut known_ms = delay_ms;
        while known_ms > 0
            && let Some(left) = ends_at.checked_sub(monotonic_time())
        {
            wait.check_time()?;
            let time = left.min(wait.time_left()).max(Duration::from_millis(1));
            known_ms =
                wait.connection.watch(&query(Some(known_ms)), time).await?.unwrap_or(known_ms);
        }
        Ok(())
    }

    /// Starts to hold a granted claim. Returns `false` if it has ended.
    async fn start(&mut self, wait: &Wait) -> Result<bool, Error> {
        let mut is_just_confirmed = false;
        loop {
            match self.claim.update(|tenure, now| tenure.start(is_just_confirmed, now)) {
                Start::Started => break,
                Start::HasEnded => return wait.check_time().map(|()| false),
                Start::NeedsConfirmation if is_just_confirmed => wait.check_time()?,
                Start::NeedsConfirmation => {}
            }
            let (connection, claim) = (wait.connection.clone(), Arc::clone(&self.claim));
            match connection.as_member().filter(|_| !claim.has_lease()) {
                Some(member) => claim::confirm(member, vec![claim]).await?,
                None => claim::renew(&connection, vec![claim]).await?,
            }
            is_just_confirmed = true;
        }
        self.claim.on_started();
        Ok(true)
    }

    pub fn time_left(&self) -> Duration {
        self.claim.time_left()
    }

    /// Ends when the claim is lost or released.
    pub fn lost(&self) -> Operation<()> {
        let lost = Arc::clone(&self.claim).lost();
        Operation::start(async move {
            lost.await;
            Ok(())
        })
    }

    /// Ends the claim. Fails with `Lost` if it was lost before. Its job is not done then, because
    /// the worker may have stopped for this reason.
    pub fn release(mut self, end: End) -> Operation<()> {
        if self.claim.is_done() {
            return Operation::lazy(async { Ok(()) });
        }
        let tracking = match end {
            End::Done => Tracking::Write(&writes::DONE),
            End::NotDone | End::Unused => Tracking::Claim,
        };
        if self.time_left().is_zero() {
            let failed = self.connection.start_write(tracking, Err(Error::Lost));
            return Operation::lazy(failed);
        }
        self.claim.start_release();
        let sent = self.connection.start_write(tracking, Ok(self.claim.release_command(end)));
        Operation::lazy(async move {
            let existed = sent.await?;
            self.is_gone = true;
            if existed || self.claim.is_done() { Ok(()) } else { Err(Error::Lost) }
        })
    }

    /// Ends a claim that the program has not received.
    async fn withdraw(&mut self, connection: &Connection) {
        self.claim.start_release();
        let command = self.claim.release_command(End::Unused);
        if !self.is_gone && connection.command::<bool>(command).await.is_ok() {
            self.is_gone = true;
        }
    }
}

impl Drop for OwnedClaim {
    fn drop(&mut self) {
        self.claim.start_release();
        let _ = self.keeper.send(match self.is_gone || self.claim.is_done() {
            true => Duty::Forget(self.claim.id),
            false => Duty::release(&self.claim, self.claim.unfinished()),
        });
    }
}
