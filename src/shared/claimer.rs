//! Acquires a lock, a job or a held key, and releases it.
//!
//! The commands of a client are applied in order, so a release is never applied before its claim.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use parking_lot::Mutex;
use serde_json::Value;

use crate::api::client::ledger::Tracking;
use crate::monotonic_time;

use super::attention::attend;
use super::claim::{self, Claim, Release};
use super::connection::{Connection, Wait, is_refused, millis};
use super::error::Error;
use super::format::v2::{ClaimState, Holder, Target};
use super::format::{ClaimId, Command, Text, v1, v2};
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
    state: Arc<Mutex<ClaimerState>>,
}

#[derive(Default)]
struct ClaimerState {
    /// The last command that has joined, and the number of the session in its reply.
    session: Option<(Command, u64)>,
    /// The queue of the thread, which starts with the first claim.
    keeper: Option<Sender<Duty>>,
}

impl Claimer {
    pub fn new(connection: Connection, lease: Option<Duration>, label: Text) -> Claimer {
        Claimer { connection, lease, has_lock_delay: true, label, state: Arc::default() }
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
        let Some(reply) = self.send_claim(&owned.claim, (target, holder), wait).await? else {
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
            if matches!(target, Target::Lock { may_wait: false, .. }) {
                return Err(Error::TimedOut);
            }
            let Some(granted) = owned.wait_for_grant(state.ticket, wait).await? else {
                return Ok(None);
            };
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

    /// Sends a claim in the newest format that the cluster accepts. Returns `None` if the session has
    /// ended, and `Some(None)` if the claim would have to wait and may not.
    async fn send_claim(
        &self,
        claim: &Claim,
        (target, holder): (&Target, Holder),
        Wait { connection, .. }: &Wait,
    ) -> Result<Option<Option<ClaimState>>, Error> {
        let (id, label) = (claim.id, self.label.clone());
        let old = in_format_1(id, target, &holder);
        let send_new = || {
            claim.set_format_2(true);
            connection.try_command(v2::Action::Claim { id, target: target.clone(), holder, label })
        };
        let Some(old) = old else { return send_new().await };
        if connection.may_have_format_2().await? {
            match send_new().await {
                Err(error) if is_refused(&error) => claim.set_format_2(false),
                result => return result,
            }
        }
        // A claim of format 1 is always queued.
        if let Target::Lock { name, may_wait: false, .. } = target
            && !connection.ask::<Value>(v1::Query::Owner { lock: name.clone() }).await?.is_null()
        {
            return Ok(Some(None));
        }
        Ok(connection.try_command(old).await?.map(|state| Some(from_format_1(state))))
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
            // The command changes when the node learns of feature level 3.
            let join = self.connection.join_command(&status);
            let known = self.state.lock().session.clone().filter(|(sent, _)| *sent == join);
            match (known, status.fencing_token) {
                // The member is up after the start of the session, so its failure will end it.
                (Some((_, session)), Some(token)) => {
                    return Ok((Holder::Member { name: status.node.into(), session }, Some(token)));
                }
                (Some(_), None) => {
                    self.state.lock().session = None;
                    check_time()?;
                    wait.connection.pause().await?;
                }
                (None, _) => {
                    let session = wait.connection.command(join.clone()).await?;
                    self.state.lock().session = Some((join, session));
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

/// Returns `None` if only format 2 can express the claim.
fn in_format_1(id: ClaimId, target: &Target, holder: &Holder) -> Option<v1::Action> {
    let holder = v1::Holder(holder.clone());
    match target.clone() {
        Target::Lock { name, value: None, .. } => Some(v1::Action::Lock { id, name, holder }),
        Target::Job { queue, max_attempts: None } => Some(v1::Action::Take { id, queue, holder }),
        _ => None,
    }
}

fn from_format_1((ticket, token, job): v1::ClaimState) -> ClaimState {
    ClaimState { ticket, token, job, attempts: 0, delay_ms: 0 }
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

    /// Returns `None` if the claim has ended.
    async fn wait_for_grant(&self, ticket: u64, wait: &Wait) -> Result<Option<ClaimState>, Error> {
        let id = self.claim.id;
        if self.claim.is_format_2() {
            return wait.until(&v2::Query::Claim { id, ticket }.into()).await;
        }
        let query = v1::Query::Claim { id, ticket, token: None }.into();
        Ok(wait.until::<Option<_>>(&query).await?.map(from_format_1))
    }

    /// Waits until a former owner that has not released the lock knows of its loss. Its claim had
    /// ended before this client received the grant, so the delay can count from now.
    async fn wait_for_former_owner(
        &self,
        lock: &Text,
        mut delay_ms: u64,
        wait: &Wait,
    ) -> Result<(), Error> {
        let token = self.token;
        let query = |known_ms| v2::Query::Delay { lock: lock.clone(), token, known_ms }.into();
        // A reply of format 1 states no delay, but the level may have risen during the wait.
        if !self.claim.is_format_2() {
            delay_ms = match wait.until(&query(None)).await {
                // A node of release 0.1.0 has answered, so the cluster has no delays yet.
                Err(error) if is_refused(&error) => 0,
                result => result?,
            };
        }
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
                Some(member) => claim::confirm(connection, member, vec![claim]).await?,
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
    pub fn release(mut self, release: Release) -> Operation<()> {
        if self.claim.is_done() {
            return Operation::lazy(async { Ok(()) });
        }
        let tracking = match release {
            Release::Done => Tracking::Write(&writes::DONE),
            Release::NotDone | Release::Unused => Tracking::Claim,
        };
        if self.time_left().is_zero() {
            let failed = self.connection.start_write(tracking, Err(Error::Lost));
            return Operation::lazy(failed);
        }
        self.claim.start_release();
        let sent = self.connection.start_write(tracking, Ok(release.command(&self.claim)));
        Operation::lazy(async move {
            let existed = sent.await?;
            self.is_gone = true;
            if existed || self.claim.is_done() { Ok(()) } else { Err(Error::Lost) }
        })
    }

    /// Ends a claim that the program has not received.
    async fn withdraw(&mut self, connection: &Connection) {
        self.claim.start_release();
        let command = Release::Unused.command(&self.claim);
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
