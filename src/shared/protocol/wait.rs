//! Leads one call from its first request to a granted claim.
//!
//! ```text
//!   joining ─► claiming ─► queued ─► delayed ─► granted ◄─► confirming
//!      ▲                                           │
//!      └──── the session or the lease has ended ◄──┴─► the program receives the claim
//! ```
//!
//! A program can stop polling a wait without dropping it. Such a wait would keep a lock or a job from
//! everyone. So each reply wakes the program, and the claim is withdrawn unless a poll follows in time.

use std::time::Duration;

use crate::RequestError;
use crate::client::Output;
use crate::shared::error::{Error, Loss};
use crate::shared::format::{
    Action, ClaimId, ClaimState, End, Fate, HoldMode, KeptBy, Query, Target,
};
use crate::shared::reply::{self, millis};

use super::claim::MemberSession;
use super::claims::{LocalClaims, confirmation, read_fates};
use super::outbox::{Purpose, ROUND, Request, RequestId, Task, TaskList, WaitId};
use super::terms::{Facts, Terms};
use super::timer::Start;

/// Time that a woken task has to poll its wait. Each further claim of the wait gets more, so that a task
/// that is always slow receives its lock, too.
const FIRST_PATIENCE: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);

pub struct Context<'a> {
    pub session: &'a mut Option<u64>,
    pub claims: &'a mut LocalClaims,
    pub outbox: &'a mut TaskList,
    pub facts: &'a Facts,
}

enum Stage {
    /// The next poll starts a claim.
    Dormant,
    Joining,
    /// Starts a claim at `ClaimWait::resume_at`.
    Paused,
    Claiming,
    /// Watches for a grant, or for the end of a key's holder. After each round, a linearizable query
    /// confirms that nothing has happened.
    Queued {
        query: Query,
        is_asking: bool,
    },
    /// Waits until a former owner knows of its loss. Its claim had ended before this client has learned
    /// of the delay, so the delay can count from then.
    Delayed {
        until: Duration,
        known_ms: u64,
    },
    Confirming {
        sent_at: Duration,
        is_command: bool,
    },
    Granted {
        is_just_confirmed: bool,
    },
    /// The process may end after a timeout, and must not stay in the queue.
    Withdrawing,
    Failed(Error),
}

pub struct ClaimWait {
    id: WaitId,
    target: Target,
    terms: Terms,
    started_at: Duration,
    stage: Stage,
    request: Option<RequestId>,
    claim: Option<ClaimId>,
    grant: Option<ClaimState>,
    /// Whether the grant came after the command. The cluster then cannot know that this client runs.
    was_queued: bool,
    resume_at: Option<Duration>,
    poll_due_at: Option<Duration>,
    missed_polls: u32,
}

impl ClaimWait {
    pub fn new(id: WaitId, target: Target, terms: Terms, now: Duration) -> ClaimWait {
        ClaimWait {
            id,
            target,
            terms,
            started_at: now,
            stage: Stage::Dormant,
            request: None,
            claim: None,
            grant: None,
            was_queued: false,
            resume_at: None,
            poll_due_at: None,
            missed_polls: 0,
        }
    }

    pub fn due_at(&self) -> Duration {
        self.resume_at.into_iter().chain(self.poll_due_at).min().unwrap_or(Duration::MAX)
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Option<Result<(ClaimId, ClaimState), Error>> {
        self.poll_due_at = None;
        let result = match self.stage {
            Stage::Dormant => self.begin(cx),
            Stage::Granted { is_just_confirmed } => match self.start(is_just_confirmed, cx) {
                Ok(true) => return self.claim.take().zip(self.grant.take()).map(Ok),
                result => result.map(drop),
            },
            _ => Ok(()),
        };
        self.settle(result, cx);
        if let Stage::Failed(error) = &self.stage { Some(Err(error.clone())) } else { None }
    }

    pub fn on_time(&mut self, cx: &mut Context<'_>) {
        let now = cx.facts.now;
        if self.poll_due_at.take_if(|at| *at <= now).is_some() {
            if !matches!(self.stage, Stage::Failed(_) | Stage::Withdrawing) {
                self.leave(cx);
                (self.stage, self.missed_polls) = (Stage::Dormant, self.missed_polls + 1);
            }
        } else if self.resume_at.take_if(|at| *at <= now).is_some() {
            let result = match self.stage {
                Stage::Delayed { until, known_ms } => self.delay(until, known_ms, cx),
                _ => self.begin(cx),
            };
            self.settle(result, cx);
            self.wake(cx);
        }
    }

    pub fn on_reply(&mut self, reply: Result<Output, Error>, cx: &mut Context<'_>) {
        self.request = None;
        let result = self.advance(reply, cx);
        self.settle(result, cx);
        self.wake(cx);
    }

    pub fn fail(&mut self, error: Error, cx: &mut Context<'_>) {
        self.leave(cx);
        self.stage = Stage::Failed(error);
        self.wake(cx);
    }

    /// Gives up the request and the claim.
    pub fn leave(&mut self, cx: &mut Context<'_>) {
        self.request.take().into_iter().for_each(|id| cx.outbox.cancel(id));
        if let Some(id) = self.claim.take() {
            cx.claims.abandon(id, End::Unused, cx.facts, cx.outbox);
        }
        (self.grant, self.was_queued, self.resume_at) = (None, false, None);
    }

    fn wake(&mut self, cx: &mut Context<'_>) {
        let patience = FIRST_PATIENCE * 4_u32.pow(self.missed_polls.min(8));
        self.poll_due_at.get_or_insert(cx.facts.now + patience);
        cx.outbox.push(Task::WakeWait(self.id));
    }

    /// Ends the call after an error.
    fn settle(&mut self, result: Result<(), Error>, cx: &mut Context<'_>) {
        match (result, self.claim) {
            (Ok(()), _) => {}
            (Err(Error::TimedOut), Some(id)) if !matches!(self.stage, Stage::Withdrawing) => {
                let release = Action::Release { id, end: End::Unused };
                self.send(Stage::Withdrawing, Request::Command(release), cx);
            }
            (Err(error), claim) => {
                if let Some(id) = claim.filter(|_| error.is_outage()) {
                    cx.claims.on_lost(id, Loss::Outage, cx.facts, cx.outbox);
                }
                self.leave(cx);
                self.stage = Stage::Failed(error);
            }
        }
    }

    fn send(&mut self, stage: Stage, request: Request, cx: &mut Context<'_>) {
        let (timeout, purpose) = (self.terms.request_timeout, Purpose::Wait(self.id));
        (self.stage, self.request) = (stage, Some(cx.outbox.send(request, timeout, purpose)));
    }

    fn watch(&mut self, stage: Stage, query: Query, time: Duration, cx: &mut Context<'_>) {
        let time = time.min(ROUND).max(Duration::from_millis(1));
        let request = cx.outbox.send(Request::Watch(query), Some(time), Purpose::Wait(self.id));
        (self.stage, self.request) = (stage, Some(request));
    }

    fn pause(&mut self, cx: &Context<'_>) {
        (self.stage, self.resume_at) = (Stage::Paused, Some(cx.facts.now + PAUSE));
    }

    /// Returns the rest of a time that has started with the call, or fails if it has passed.
    fn rest_of(&self, limit: Option<Duration>, cx: &Context<'_>) -> Result<Duration, Error> {
        let rest = limit.unwrap_or(Duration::MAX).saturating_sub(cx.facts.now - self.started_at);
        if rest.is_zero() { Err(Error::TimedOut) } else { Ok(rest) }
    }

    fn time_left(&self, cx: &Context<'_>) -> Result<Duration, Error> {
        self.rest_of(self.terms.timeout, cx)
    }

    /// Records that the cluster does not have the claim, so that it needs no release.
    fn forget_claim(&mut self, cx: &mut Context<'_>) {
        self.claim.into_iter().for_each(|id| cx.claims.on_gone(id, cx.facts, cx.outbox));
        self.leave(cx);
    }

    /// Sends a new claim, or the request that must precede it.
    fn begin(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        self.leave(cx);
        let member = cx.claims.member.clone().filter(|_| self.terms.lease.is_none());
        let (holder, session) = match (member, *cx.session, cx.facts.standing) {
            (None, ..) => (KeptBy::Lease { ttl_ms: self.terms.lease.map_or(0, millis) }, None),
            (Some(member), None, _) => {
                let delay_ms = Some(millis(self.terms.member_limits.total()));
                self.send(Stage::Joining, Request::Command(Action::Join { member, delay_ms }), cx);
                return Ok(());
            }
            (Some(_), Some(_), None) => {
                *cx.session = None;
                // A short timeout must not refuse a free lock, so the session gets the time of a request.
                return self.rest_of(self.terms.request_timeout, cx).map(|_| self.pause(cx));
            }
            // The member is up after the start of the session, so its failure will end it.
            (Some(name), Some(number), Some(standing)) => {
                let session = MemberSession { number, fencing_token: standing.fencing_token };
                (KeptBy::Member { name, session: number }, Some(session))
            }
        };
        let id = *self.claim.insert(cx.claims.add(&self.target, &self.terms, session, cx.facts));
        let (target, label) = (self.target.clone(), Some(self.terms.label.clone()));
        self.send(
            Stage::Claiming,
            Request::Command(Action::Claim { id, target, holder, label }),
            cx,
        );
        Ok(())
    }

    fn advance(&mut self, reply: Result<Output, Error>, cx: &mut Context<'_>) -> Result<(), Error> {
        let has_timed_out = matches!(reply, Err(Error::Request(RequestError::Unavailable { .. })));
        match std::mem::replace(&mut self.stage, Stage::Dormant) {
            Stage::Joining => {
                *cx.session = Some(reply::required(reply::of_command(&reply?)?)?);
                self.begin(cx)
            }
            // The command has had no effect. A release would only delay the end of the client.
            Stage::Claiming if has_timed_out => {
                self.forget_claim(cx);
                reply.map(drop)
            }
            Stage::Claiming => self.on_claimed(reply::of_command(&reply?)?, cx),
            Stage::Queued { query, is_asking: false } if has_timed_out => {
                self.send(
                    Stage::Queued { query: query.clone(), is_asking: true },
                    Request::Ask(query),
                    cx,
                );
                Ok(())
            }
            Stage::Queued { query, is_asking } => {
                let answer: Option<Option<ClaimState>> = reply::answer(&reply?)?;
                match if is_asking { answer } else { Some(reply::required(answer)?) } {
                    None => self.time_left(cx).map(|_| self.queue(query, cx)),
                    Some(Some(grant)) => self.on_granted(grant, cx),
                    // The node may be behind the one that has refused the key.
                    Some(None) if self.claim.is_none() => {
                        self.time_left(cx).map(|_| self.pause(cx))
                    }
                    Some(None) => self.begin(cx),
                }
            }
            stage @ Stage::Delayed { until, .. } if has_timed_out => {
                (self.stage, self.resume_at) = (stage, Some(until.min(cx.facts.now + PAUSE)));
                Ok(())
            }
            Stage::Delayed { until, .. } => {
                let delay_ms = reply::required(reply::answer(&reply?)?)?;
                self.delay(until.min(end_of_delay(delay_ms, cx)), delay_ms, cx)
            }
            Stage::Confirming { sent_at, is_command } => {
                let fate = read_fates(&reply?, is_command)?.pop().unwrap_or(Fate::Exists(false));
                cx.claims.on_fate(self.claim_id(), fate, sent_at, cx.facts, cx.outbox);
                self.stage = Stage::Granted { is_just_confirmed: true };
                Ok(())
            }
            Stage::Withdrawing => {
                if reply.is_ok() {
                    self.forget_claim(cx)
                } else {
                    self.leave(cx)
                }
                Err(Error::TimedOut)
            }
            Stage::Dormant | Stage::Paused | Stage::Granted { .. } | Stage::Failed(_) => {
                unreachable!("a reply to a wait without a request")
            }
        }
    }

    fn claim_id(&self) -> ClaimId {
        self.claim.expect("this stage has a claim")
    }

    /// `reply` is `None` if the session has ended, and contains `None` if the claim may not wait.
    fn on_claimed(
        &mut self,
        reply: Option<Option<ClaimState>>,
        cx: &mut Context<'_>,
    ) -> Result<(), Error> {
        let Some(Some(state)) = reply else {
            self.forget_claim(cx);
            return match (reply, &self.target) {
                (None, _) => {
                    *cx.session = None;
                    self.begin(cx)
                }
                (_, Target::Key { map, key, mode: HoldMode::Resume, .. }) => {
                    self.queue(Query::Vacancy { map: map.clone(), key: key.clone() }, cx);
                    Ok(())
                }
                _ => Err(Error::TimedOut),
            };
        };
        if state.token.is_some() {
            return self.on_granted(state, cx);
        }
        if self.terms.lease.is_some() {
            cx.claims.keep(self.claim_id(), cx.facts, cx.outbox);
        }
        self.was_queued = true;
        self.queue(Query::Claim { id: self.claim_id(), ticket: state.ticket }, cx);
        Ok(())
    }

    fn queue(&mut self, query: Query, cx: &mut Context<'_>) {
        let stage = |is_asking| Stage::Queued { query: query.clone(), is_asking };
        match self.time_left(cx) {
            Ok(time) => self.watch(stage(false), query, time, cx),
            Err(_) => self.send(stage(true), Request::Ask(query), cx),
        }
    }

    fn on_granted(&mut self, grant: ClaimState, cx: &mut Context<'_>) -> Result<(), Error> {
        cx.claims.on_granted(self.claim_id(), cx.facts, cx.outbox);
        let delay_ms = if self.terms.has_lock_delay { grant.delay_ms } else { 0 };
        self.grant = Some(grant);
        self.delay(end_of_delay(delay_ms, cx), delay_ms, cx)
    }

    /// The watch ends the delay early if the former owner has restarted or released.
    fn delay(&mut self, until: Duration, known_ms: u64, cx: &mut Context<'_>) -> Result<(), Error> {
        let (id, now) = (self.claim_id(), cx.facts.now);
        if let (Target::Lock { name, .. }, true) = (&self.target, now < until) {
            let token = self.grant.as_ref().and_then(|grant| grant.token).unwrap_or_default();
            let query = Query::Delay { lock: name.clone(), token, known_ms: Some(known_ms) };
            let time = self.time_left(cx)?.min(until - now);
            self.watch(Stage::Delayed { until, known_ms }, query, time, cx);
        } else if self.must_report_start() {
            let start = Request::Urgent(Action::Start { id, unix_us: cx.facts.unix_us });
            self.send(Stage::Confirming { sent_at: now, is_command: true }, start, cx);
        } else {
            self.stage = Stage::Granted { is_just_confirmed: false };
        }
        Ok(())
    }

    /// Returns whether the cluster must confirm the start. After a wait, only a job that has started counts
    /// an attempt, and only such a lock keeps its minimum time. In a delay, the lock may have been broken.
    fn must_report_start(&self) -> bool {
        let counts =
            matches!(self.target, Target::Job { .. } | Target::Lock { at_least_ms: 1.., .. });
        self.was_queued && counts || self.grant.as_ref().is_some_and(|grant| grant.delay_ms > 0)
    }

    /// Returns whether the program receives the claim now.
    fn start(&mut self, is_just_confirmed: bool, cx: &mut Context<'_>) -> Result<bool, Error> {
        let (id, announces) = (self.claim_id(), self.was_queued && !self.must_report_start());
        match cx.claims.start(id, (is_just_confirmed, announces), cx.facts, cx.outbox) {
            Start::Started => return Ok(true),
            Start::HasEnded => {
                self.time_left(cx)?;
                if let Target::Key { mode: mode @ HoldMode::Replace, .. } = &mut self.target {
                    *mode = HoldMode::Resume;
                }
                self.begin(cx)?;
            }
            Start::NeedsConfirmation => {
                if is_just_confirmed {
                    self.time_left(cx)?;
                }
                let is_command = self.terms.lease.is_some();
                let stage = Stage::Confirming { sent_at: cx.facts.now, is_command };
                self.send(stage, confirmation(vec![id], is_command), cx);
            }
        }
        Ok(false)
    }
}

fn end_of_delay(delay_ms: u64, cx: &Context<'_>) -> Duration {
    cx.facts.now.saturating_add(Duration::from_millis(delay_ms))
}
