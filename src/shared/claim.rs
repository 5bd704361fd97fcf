//! The client's side of a claim: waits for a lock or a job, notices its loss, and releases it.
//!
//! The commands of a client are applied in order, so a release is never applied before its claim.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use parking_lot::Mutex;

use super::connection::{Connection, MIN_REQUEST_TIME, ROUND, Wait, millis};
use super::error::Error;
use super::format::{Action, ClaimId, ClaimState, Holder, Query, Target};
use super::keeper::{self, Duty, Lease};
use super::operation::Operation;

/// Interval at which a member that waits for the loss of a claim confirms that it has a quorum.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(500);

/// Creates the claims of a client.
#[derive(Clone)]
pub(super) struct Claimer {
    pub connection: Connection,
    /// `None` if the claims last as long as the session of the member.
    pub lease: Option<Duration>,
    state: Arc<Mutex<ClaimerState>>,
}

struct ClaimerState {
    last_id: ClaimId,
    session: Option<u64>,
    /// The queue of the thread, which starts with the first claim.
    keeper: Option<Sender<Duty>>,
}

impl Claimer {
    pub fn new(connection: Connection, lease: Option<Duration>) -> Claimer {
        // Each `RandomState` has other random keys.
        let last_id = (RandomState::new().hash_one(()), 0);
        let state = ClaimerState { last_id, session: None, keeper: None };
        Claimer { connection, lease, state: Arc::new(Mutex::new(state)) }
    }

    /// Waits for a lock or a job. Returns the claim and the job. Without `may_wait`, the wait times
    /// out at once.
    pub async fn acquire(
        &self,
        target: Target,
        may_wait: bool,
    ) -> Result<(Claim, Option<String>), Error> {
        let wait = self.connection.start_wait()?;
        loop {
            if let Some(granted) = self.attempt(&target, may_wait, &wait).await? {
                return Ok(granted);
            }
        }
    }

    /// Returns `None` if the session or the lease has ended meanwhile.
    async fn attempt(
        &self,
        target: &Target,
        may_wait: bool,
        wait: &Wait,
    ) -> Result<Option<(Claim, Option<String>)>, Error> {
        let holder = self.holder(wait).await?;
        // If this future is dropped from now on, the claim is released.
        let mut claim = self.new_claim()?;
        let (id, sent_at) = (claim.id, Instant::now());
        let action = Action::Claim { id, target: target.clone(), holder };
        let Some(mut state) = wait.connection.try_command::<ClaimState>(action).await? else {
            self.state.lock().session = None;
            return Ok(None);
        };
        claim.lease = self.lease.map(|ttl| Arc::new(Lease::new(ttl, sent_at)));
        if let Some(lease) = claim.lease.clone() {
            let connection = claim.connection.clone();
            let _ = claim.keeper.send(Duty::Renew { connection, id, lease, sent: None });
        }
        if let (ticket, None, _) = state {
            if !may_wait {
                return Err(Error::TimedOut);
            }
            let query = Query::Claim { id, ticket, token: None };
            let Some(granted) = wait.until(&query).await? else { return Ok(None) };
            state = granted;
        }
        // After a delay, the lease would seem lost at once.
        if let Some(lease) = claim.lease.as_ref().filter(|it| it.time_left() < it.ttl / 4) {
            let sent_at = Instant::now();
            if !wait.connection.command::<bool>(Action::Renew { id }).await? {
                return wait.check_time().map(|()| None);
            }
            lease.on_renewed(sent_at);
        }
        (claim.ticket, claim.token) = (state.0, state.1.unwrap_or_default());
        Ok(Some((claim, state.2)))
    }

    /// Returns the lease, or waits for a session of the member.
    async fn holder(&self, wait: &Wait) -> Result<Holder, Error> {
        let (None, Some(node)) = (self.lease, self.connection.node()) else {
            return Ok(Holder::Lease(self.lease.map_or(0, millis)));
        };
        loop {
            let known = self.state.lock().session;
            let join = || Action::Join { member: node.check_committed_entry().node };
            let session = match known {
                Some(session) => session,
                None => wait.connection.command(join()).await?,
            };
            // The member is up after the start of the session, so its failure will end the session.
            let status = node.check_committed_entry();
            self.state.lock().session = status.fencing_token.map(|_| session);
            if status.fencing_token.is_some() {
                return Ok(Holder::Member(status.node, session));
            }
            wait.check_time()?;
            wait.connection.pause().await?;
        }
    }

    fn new_claim(&self) -> Result<Claim, Error> {
        let mut state = self.state.lock();
        let keeper = state.keeper.clone().map_or_else(keeper::spawn, Ok);
        let keeper =
            keeper.map_err(|error| Error::Limit(format!("cannot start a thread: {error}")))?;
        (state.keeper, state.last_id.1) = (Some(keeper.clone()), state.last_id.1 + 1);
        Ok(Claim {
            connection: self.connection.within(None),
            keeper,
            id: state.last_id,
            ticket: 0,
            token: 0,
            has_lease: self.lease.is_some(),
            lease: None,
            is_released: false,
        })
    }
}

/// A claim that may exist in the cluster. It is released on drop.
pub(super) struct Claim {
    connection: Connection,
    keeper: Sender<Duty>,
    id: ClaimId,
    ticket: u64,
    pub token: u64,
    has_lease: bool,
    /// `None` until the cluster has accepted the claim.
    lease: Option<Arc<Lease>>,
    is_released: bool,
}

impl Claim {
    /// Ends when the claim has ended, or when the client cannot confirm it any more.
    pub fn lost(&self) -> Operation<()> {
        let (connection, lease) = (self.connection.clone(), self.lease.clone());
        let query = Query::Claim { id: self.id, ticket: self.ticket, token: Some(self.token) };
        Operation::start(async move {
            let _wait = connection.start_wait()?;
            let confirmer = connection.within(Some(MIN_REQUEST_TIME));
            loop {
                let time = lease.as_ref().map_or(CONFIRM_INTERVAL, |it| it.time_left().min(ROUND));
                let is_held = |answer: Result<Option<Option<ClaimState>>, _>| answer == Ok(None);
                if time.is_zero()
                    || !is_held(connection.watch(&query, time).await)
                    || lease.is_none() && !is_held(confirmer.try_ask(&query).await)
                {
                    return Ok(());
                }
            }
        })
    }

    /// Ends the claim. Fails with `Lost` if it has ended before.
    pub async fn release(mut self, is_done: bool) -> Result<(), Error> {
        let existed: bool =
            self.connection.command(Action::Release { id: self.id, is_done }).await?;
        self.is_released = true;
        drop(self);
        if existed { Ok(()) } else { Err(Error::Lost) }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.lease.iter().for_each(|lease| lease.end());
        if !self.is_released {
            let _ =
                self.keeper.send(Duty::release(self.connection.clone(), self.id, self.has_lease));
        }
    }
}
