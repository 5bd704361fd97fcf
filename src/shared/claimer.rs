//! Acquires a lock or a job, and releases it.
//!
//! The commands of a client are applied in order, so a release is never applied before its claim.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use parking_lot::Mutex;
use serde_json::Value;

use crate::{RequestError, monotonic_time};

use super::claim::{self, Claim};
use super::connection::{Connection, Wait, invalid_reply, millis};
use super::error::Error;
use super::format::{Action, ClaimState, FORMAT_2_LEVEL, Holder, LockState, Query, Target};
use super::keeper::{self, Duty};
use super::operation::Operation;
use super::tenure::{Limits, Start, Tenure};

/// Creates the claims of a client.
#[derive(Clone)]
pub(super) struct Claimer {
    pub connection: Connection,
    /// `None` if the claims last as long as the session of the member.
    pub lease: Option<Duration>,
    pub has_lock_delay: bool,
    state: Arc<Mutex<ClaimerState>>,
}

#[derive(Default)]
struct ClaimerState {
    /// The last command that has joined, and the number of the session in its reply.
    session: Option<(Action, u64)>,
    /// The queue of the thread, which starts with the first claim.
    keeper: Option<Sender<Duty>>,
}

/// The reply for a claim that has received its lock or job.
struct Grant {
    token: u64,
    job: Option<String>,
    /// The lock delay, if the reply has stated it.
    delay_ms: Option<u64>,
}

impl Claimer {
    pub fn new(connection: Connection, lease: Option<Duration>) -> Claimer {
        Claimer { connection, lease, has_lock_delay: true, state: Arc::default() }
    }

    /// Waits for a lock or a job. Returns the claim and the job. Without `may_wait`, the wait times
    /// out at once if the lock has an owner.
    pub async fn acquire(
        &self,
        target: Target,
        may_wait: bool,
    ) -> Result<(OwnedClaim, Option<String>), Error> {
        let wait = self.connection.start_wait()?;
        // A claim of format 1 is always queued. This read also shows the level to a new client.
        if !may_wait && self.connection.feature_level() < FORMAT_2_LEVEL {
            let owner = wait.connection.ask::<Value>(Query::Owner { lock: target.name.clone() });
            owner.await?.as_null().ok_or(Error::TimedOut)?;
        }
        loop {
            let (holder, member_token) = self.holder(&wait).await?;
            // If this future is dropped from now on, the claim is released.
            let mut owned = self.new_claim(member_token)?;
            match self.attempt(&mut owned, (&target, holder), may_wait, &wait).await {
                Ok(Some(Grant { token, job, .. })) => {
                    owned.token = token;
                    return Ok((owned, job));
                }
                Ok(None) => {}
                Err(Error::TimedOut) => {
                    // The process may end now, and must not stay in the queue. If the release fails,
                    // the keeper repeats it.
                    let _ = owned.send_release(&wait.connection, false).await;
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
        may_wait: bool,
        wait: &Wait,
    ) -> Result<Option<Grant>, Error> {
        let (id, has_lease) = (owned.claim.id, owned.claim.has_lease());
        let is_format_2 = target.is_lock && self.connection.feature_level() >= FORMAT_2_LEVEL;
        let action = match is_format_2 {
            true => Action::Lock { id, name: target.name.clone(), holder, may_wait },
            false => Action::Claim { id, target: target.clone(), holder },
        };
        let Some(reply) = wait.connection.try_command::<Value>(action).await? else {
            (self.state.lock().session, owned.is_gone) = (None, true);
            return Ok(None);
        };
        let (mut state, mut delay_ms): (ClaimState, _) = match is_format_2 {
            true if reply.is_null() => {
                owned.is_gone = true;
                return Err(Error::TimedOut);
            }
            true => {
                let lock = LockState::decode(reply).map_err(invalid_reply)?;
                ((lock.ticket, lock.token, None), Some(lock.delay_ms))
            }
            false => (serde_json::from_value(reply).map_err(invalid_reply)?, None),
        };
        // A member that waits needs no confirmations.
        if has_lease {
            owned.keep();
        }
        if let (ticket, None, _) = state {
            if !may_wait {
                return Err(Error::TimedOut);
            }
            let query = Query::Claim { id, ticket, token: None };
            let Some(granted) = wait.until(&query).await? else { return Ok(None) };
            (state, delay_ms) = (granted, None);
        }
        if !has_lease {
            owned.keep();
        }
        let grant = Grant { token: state.1.unwrap_or_default(), job: state.2, delay_ms };
        if target.is_lock && self.has_lock_delay {
            owned.wait_for_former_owner(&target.name, &grant, wait).await?;
        }
        Ok(owned.start(wait).await?.then_some(grant))
    }

    /// Returns the lease, or waits for a session of the member and returns it with its fencing token.
    async fn holder(&self, wait: &Wait) -> Result<(Holder, Option<u64>), Error> {
        let (None, Some(member)) = (self.lease, self.connection.as_member()) else {
            return Ok((Holder::Lease(self.lease.map_or(0, millis)), None));
        };
        loop {
            let status = member.node().check_committed_entry();
            // The command changes when the node learns of feature level 3.
            let join = self.connection.join_action(&status);
            let known = self.state.lock().session.clone().filter(|(sent, _)| *sent == join);
            match (known, status.fencing_token) {
                // The member is up after the start of the session, so its failure will end it.
                (Some((_, session)), Some(token)) => {
                    return Ok((Holder::Member(status.node, session), Some(token)));
                }
                (Some(_), None) => {
                    self.state.lock().session = None;
                    wait.check_time()?;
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
        let claim = Arc::new(Claim::new(self.connection.for_keeper(), member_token, limits)?);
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
    claim: Arc<Claim>,
    /// Keeps a remote client running until the release is sent.
    connection: Connection,
    keeper: Sender<Duty>,
    pub token: u64,
    /// Whether the cluster has confirmed that the claim does not exist.
    is_gone: bool,
}

impl OwnedClaim {
    fn keep(&self) {
        let _ = self.keeper.send(Duty::keep(&self.claim));
    }

    /// Waits until a former owner that has not released the lock knows of its loss. Its claim had
    /// ended before this client received the grant, so the delay can count from now.
    async fn wait_for_former_owner(
        &self,
        lock: &str,
        grant: &Grant,
        wait: &Wait,
    ) -> Result<(), Error> {
        let token = grant.token;
        let query = |known_ms| Query::Delay { lock: lock.to_string(), token, known_ms };
        let delay_ms = match grant.delay_ms {
            Some(delay_ms) => delay_ms,
            None => match wait.until(&query(None)).await {
                // A node of release 0.1.0 has answered, so the cluster has no delays yet.
                Err(Error::Request(RequestError::Invalid { .. })) => 0,
                result => result?,
            },
        };
        if delay_ms == 0 {
            return Ok(());
        }
        let ends_at = monotonic_time().saturating_add(Duration::from_millis(delay_ms));
        let claim = Arc::clone(&self.claim);
        let _ =
            self.keeper.send(Duty::EndDelay { claim, lock: lock.to_string(), token, at: ends_at });
        // The watch is the timer. It ends early if the former owner has restarted.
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
    async fn start(&self, wait: &Wait) -> Result<bool, Error> {
        let mut is_just_confirmed = false;
        loop {
            match self.claim.update(|tenure, now| tenure.start(is_just_confirmed, now)) {
                Start::Started => return Ok(true),
                Start::HasEnded => return wait.check_time().map(|()| false),
                Start::NeedsConfirmation if is_just_confirmed => wait.check_time()?,
                Start::NeedsConfirmation => {}
            }
            let (connection, claim) = (wait.connection.clone(), Arc::clone(&self.claim));
            match connection.as_member().filter(|_| !claim.has_lease()) {
                Some(member) => claim::confirm(connection, member, vec![claim]).await?,
                None => claim::renew(connection, claim).await?,
            }
            is_just_confirmed = true;
        }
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
    pub async fn release(mut self, is_done: bool) -> Result<(), Error> {
        let connection = self.connection.clone();
        let was_held =
            !self.time_left().is_zero() && self.send_release(&connection, is_done).await?;
        if was_held { Ok(()) } else { Err(Error::Lost) }
    }

    /// Returns whether the claim existed.
    async fn send_release(
        &mut self,
        connection: &Connection,
        is_done: bool,
    ) -> Result<bool, Error> {
        self.start_release();
        let release = Action::Release { id: self.claim.id, is_done };
        let existed = !self.is_gone && connection.command(release).await?;
        self.is_gone = true;
        Ok(existed)
    }

    fn start_release(&self) {
        self.claim.update(Tenure::on_releasing);
        self.claim.wake_if_lost();
    }
}

impl Drop for OwnedClaim {
    fn drop(&mut self) {
        self.start_release();
        if self.is_gone {
            self.claim.update(|tenure, _| tenure.on_released());
        } else {
            let _ = self.keeper.send(Duty::release(&self.claim));
        }
    }
}
