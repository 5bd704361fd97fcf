//! All decisions of a client about its locks, jobs and held keys. They have no thread, no socket and no
//! clock.
//!
//! ```text
//!   calls of the program ─┐                     ┌─► requests to send or to cancel
//!   replies ──────────────┼─► `ClaimProtocol` ──┼─► tasks to wake
//!   `Facts` ──────────────┘                     └─► the next deadline
//! ```
//!
//! A `wait` leads a call from its first request to a guard. `claims` confirms and releases the claims
//! that may exist in the cluster, each of which is a `claim` with a `timer`. `keys` remembers which
//! claim a write to a held key needs.
//!
//! The commands of a client are applied in order, so a release is never applied before its claim.

mod claim;
mod claims;
mod keys;
mod outbox;
mod terms;
mod timer;
mod wait;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::RequestError;
use crate::client::Output;

use self::claims::LocalClaims;
use self::outbox::{Purpose, TaskList};
use self::wait::{ClaimWait, Context};
use super::error::{Error, Loss};
use super::format::{Action, ClaimId, ClaimState, End, HoldMode, Target, Text};

pub(super) use self::outbox::{ROUND, Request, RequestId, Task, WaitId};
pub(super) use self::terms::{Facts, Standing, Terms, Watchdog};
pub(super) use self::timer::{Limits, default_lease};

pub(super) struct ClaimProtocol {
    waits: BTreeMap<WaitId, ClaimWait>,
    last_wait: WaitId,
    /// No wait is due earlier.
    waits_due_at: Duration,
    /// The number of the member's session.
    session: Option<u64>,
    claims: LocalClaims,
    outbox: TaskList,
}

impl ClaimProtocol {
    /// `client` is a random number. `member` is the name of the node, unless this is a remote client.
    pub fn new(client: u64, member: Option<Text>) -> ClaimProtocol {
        ClaimProtocol {
            waits: BTreeMap::new(),
            last_wait: 0,
            waits_due_at: Duration::MAX,
            session: None,
            claims: LocalClaims::new(client, member),
            outbox: TaskList::default(),
        }
    }

    /// Returns the tasks of the caller, which it must perform in this order.
    pub fn take_tasks(&mut self) -> Vec<Task> {
        self.outbox.take_tasks()
    }

    /// Returns when to call `on_time`.
    pub fn deadline(&self) -> Duration {
        self.waits_due_at.min(self.claims.deadline())
    }

    pub fn is_idle(&self) -> bool {
        self.waits.is_empty() && self.claims.is_empty()
    }

    pub fn on_time(&mut self, facts: &Facts) {
        if self.waits_due_at <= facts.now {
            self.waits_due_at = Duration::MAX;
            for id in Vec::from_iter(self.waits.keys().copied()) {
                self.with_wait(id, facts, ClaimWait::on_time);
            }
        }
        self.claims.on_time(facts, &mut self.outbox);
    }

    pub fn on_reply(&mut self, id: RequestId, reply: Result<Output, Error>, facts: &Facts) {
        match self.outbox.on_reply(id) {
            Some(Purpose::Wait(id)) => {
                self.with_wait(id, facts, |wait, cx| wait.on_reply(reply, cx));
            }
            Some(Purpose::LocalClaims(topic)) => {
                self.claims.on_reply(topic, reply, facts, &mut self.outbox)
            }
            None => {}
        }
    }

    fn with_wait<T>(
        &mut self,
        id: WaitId,
        facts: &Facts,
        function: impl FnOnce(&mut ClaimWait, &mut Context<'_>) -> T,
    ) -> Option<T> {
        let ClaimProtocol { waits, session, claims, outbox, .. } = self;
        let wait = waits.get_mut(&id)?;
        let result = function(wait, &mut Context { session, claims, outbox, facts });
        self.waits_due_at = self.waits_due_at.min(wait.due_at());
        Some(result)
    }
}

/// The calls of the program.
impl ClaimProtocol {
    /// Starts a wait. It ends with a result of `poll_wait`, or with `drop_wait`.
    pub fn acquire(&mut self, mut target: Target, terms: Terms, facts: &Facts) -> WaitId {
        // Otherwise, two processes would take the key from each other without end.
        if let Target::Key { map, key, mode: mode @ HoldMode::Replace, .. } = &mut target
            && self.claims.keys.get(map, key).is_some()
        {
            *mode = HoldMode::Resume;
        }
        self.last_wait += 1;
        self.waits.insert(self.last_wait, ClaimWait::new(self.last_wait, target, terms, facts.now));
        self.last_wait
    }

    /// Returns the result of a wait if it has one. A granted claim is held from now on, and needs a call
    /// of `drop_claim`.
    pub fn poll_wait(
        &mut self,
        id: WaitId,
        facts: &Facts,
    ) -> Option<Result<(ClaimId, ClaimState), Error>> {
        let result = self.with_wait(id, facts, ClaimWait::poll).flatten()?;
        self.waits.remove(&id);
        Some(result)
    }

    pub fn drop_wait(&mut self, id: WaitId, facts: &Facts) {
        self.with_wait(id, facts, ClaimWait::leave);
        self.waits.remove(&id);
    }

    /// Returns for how long the program may rely on a claim, or why it may not.
    pub fn time_left(&mut self, id: ClaimId, facts: &Facts) -> Result<Duration, Loss> {
        self.claims.time_left(id, facts, &mut self.outbox)
    }

    /// Starts the time of the watchdog again, for one claim.
    pub fn keep_alive(&mut self, id: ClaimId, facts: &Facts) {
        self.claims.keep_alive(id, facts, &mut self.outbox);
    }

    /// Ends a claim, and returns the command that the caller sends. There is none if a transaction has
    /// removed the job. The caller passes a reply to `on_gone`.
    pub fn release(
        &mut self,
        id: ClaimId,
        end: End,
        facts: &Facts,
    ) -> Result<Option<Action>, Loss> {
        let needs_command = self.claims.start_release(id, facts, &mut self.outbox)?;
        Ok(needs_command.then_some(Action::Release { id, end }))
    }

    /// Reports a job as done unless it is lost, and repeats this until it is committed. If the cluster
    /// has refused the report of an earlier job since the last call, returns why.
    pub fn finish(&mut self, id: ClaimId, facts: &Facts) -> Result<Option<Loss>, Loss> {
        self.claims.start_release(id, facts, &mut self.outbox)?;
        self.drop_claim(id, End::Done, facts);
        Ok(self.claims.finished_job_loss.take())
    }

    /// Returns whether an outage has delayed a report of `finish`.
    pub fn has_delayed_report(&self) -> bool {
        self.claims.has_delayed_report()
    }

    /// Records that a release or a transaction has removed a claim.
    pub fn on_gone(&mut self, id: ClaimId, facts: &Facts) {
        self.claims.on_gone(id, facts, &mut self.outbox);
    }

    /// Returns whether `on_gone` was called.
    pub fn is_gone(&self, id: ClaimId) -> bool {
        self.claims.is_gone(id)
    }

    /// Records that the cluster has refused a transaction with this claim.
    pub fn on_lost(&mut self, id: ClaimId, cause: Loss, facts: &Facts) {
        self.claims.on_lost(id, cause, facts, &mut self.outbox);
    }

    /// Releases a claim unless it is gone, and repeats this until it is committed.
    pub fn drop_claim(&mut self, id: ClaimId, end: End, facts: &Facts) {
        self.claims.abandon(id, end, facts, &mut self.outbox);
    }

    /// Returns the claim that a write to this key needs, if this client holds the key or has lost it.
    pub fn claim_of_key(
        &mut self,
        map: &Text,
        key: &Text,
        facts: &Facts,
    ) -> Result<Option<ClaimId>, Loss> {
        let Some(id) = self.claims.keys.get(map, key).transpose()? else { return Ok(None) };
        self.time_left(id, facts).map(|_| Some(id))
    }

    /// Records that the program removes a key, so that it can use it as an ordinary one.
    pub fn forget_key(&mut self, map: &Text, key: &Text) {
        self.claims.keys.forget(map, key);
    }

    pub fn forget_prefix(&mut self, map: &Text, prefix: &str) {
        self.claims.keys.forget_prefix(map, prefix);
    }

    /// Ends all waits and guards, because the client ends.
    pub fn end_all(&mut self, facts: &Facts) {
        for id in Vec::from_iter(self.waits.keys().copied()) {
            self.with_wait(id, facts, |wait, cx| wait.fail(RequestError::Stopped.into(), cx));
        }
        self.claims.end_all(facts, &mut self.outbox);
    }

    /// See `Releasable::locks_in_use_for`.
    pub fn locks_in_use_for(&mut self, facts: &Facts) -> Option<Duration> {
        self.claims.locks_in_use_for(facts, &mut self.outbox)
    }
}
