//! The process of a member or a remote client.
//!
//! `claim.rs`, `claimer.rs`, `keeper.rs` and `transaction.rs` need a real node, a thread and a clock.
//! So this file mirrors their steps, with the same names, and must change with them. `Tenure` makes
//! the decisions.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, from_value};

use crate::shared::connection::millis;
use crate::shared::format::{Action, ClaimId, ClaimState, Effect, End, ExpectedVersion, HeldClaim};
use crate::shared::format::{Holder, Outcome, Query, Target, Text, refusal};
use crate::shared::tenure::{Limits, Start, Step, Tenure};

use super::World;
use super::cluster::{Cluster, Mailbox, Request};

const REQUEST_TIMEOUT_MS: u64 = 1_200;

type Task = Pin<Box<dyn Future<Output = ()>>>;

pub enum Error {
    /// The request may still be applied.
    Unknown,
    TimedOut,
}

pub struct Process {
    pub world: Rc<World>,
    cluster: Rc<RefCell<Cluster>>,
    pub name: String,
    boot_id: u64,
    /// `None` for a member.
    pub lease_ms: Option<u64>,
    pub cut_off_until: Cell<u64>,
    pub suspended_until: Cell<u64>,
    /// Whether the process was stopped or killed, if it has ended.
    has_stopped: Cell<Option<bool>>,
    /// The fencing token in the status of the member, which follows the cluster late.
    member_token: Cell<Option<u64>>,
    session: Cell<Option<u64>>,
    last_command_arrives_at: Cell<u64>,
    threads: RefCell<Vec<Task>>,
    duties: RefCell<Vec<Task>>,
    locks: RefCell<BTreeMap<ClaimId, (Text, Weak<Claim>)>>,
}

pub struct Claim {
    id: ClaimId,
    process: Rc<Process>,
    member_token: Option<u64>,
    tenure: RefCell<Tenure>,
    is_confirming: Cell<bool>,
    /// Whether the keeper has removed it from its claims.
    is_forgotten: Cell<bool>,
    is_done: Cell<bool>,
}

pub struct OwnedClaim {
    pub claim: Rc<Claim>,
    pub token: u64,
    is_started: bool,
    is_gone: bool,
}

/// The threads, the faults and the connection.
impl Process {
    pub fn new(
        world: &Rc<World>,
        cluster: &Rc<RefCell<Cluster>>,
        name: String,
        lease_ms: Option<u64>,
    ) -> Rc<Process> {
        let (world, cluster, boot_id) =
            (Rc::clone(world), Rc::clone(cluster), world.count("starts"));
        Rc::new(Process {
            world,
            cluster,
            name,
            boot_id,
            lease_ms,
            cut_off_until: Cell::new(0),
            suspended_until: Cell::new(0),
            has_stopped: Cell::new(None),
            member_token: Cell::new(None),
            session: Cell::new(None),
            last_command_arrives_at: Cell::new(0),
            threads: RefCell::default(),
            duties: RefCell::default(),
            locks: RefCell::default(),
        })
    }

    pub fn spawn(&self, thread: impl Future<Output = ()> + 'static) {
        self.threads.borrow_mut().push(Box::pin(thread));
    }

    fn add_duty(&self, duty: impl Future<Output = ()> + 'static) {
        self.duties.borrow_mut().push(Box::pin(duty));
    }

    /// Drops all guards and waits. The keeper continues.
    pub fn end_program(&self) {
        self.threads.take();
    }

    /// Stops or kills the process. Its requests in the network can still arrive.
    pub fn end(&self, has_stopped: bool) {
        self.has_stopped.set(self.has_stopped.get().or(Some(has_stopped)));
        self.end_program();
        self.duties.take();
    }

    pub fn has_ended(&self) -> bool {
        self.has_stopped.get().is_some()
    }

    pub fn step(&self) {
        let (world, now) = (&self.world, self.world.now.get());
        let is_running = !self.has_ended() && now >= self.suspended_until.get();
        let is_heard = is_running && now >= self.cut_off_until.get();
        // The failure detector. It also marks healthy members down.
        let is_wrong = world.fault(1);
        if self.lease_ms.is_none() && (is_wrong || world.chance(40)) {
            let mut cluster = self.cluster.borrow_mut();
            let up = is_heard && !is_wrong;
            if up != cluster.fencing_token(&self.name, self.boot_id).is_some() {
                cluster.mark(
                    world,
                    &self.name,
                    self.boot_id,
                    up,
                    self.has_stopped.get() == Some(true),
                );
            }
        }
        if is_heard && world.chance(50) {
            self.update_status();
        }
        for tasks in [&self.threads, &self.duties].into_iter().filter(|_| is_running) {
            let (mut open, mut context) = (tasks.take(), Context::from_waker(Waker::noop()));
            open.retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
            tasks.borrow_mut().append(&mut open);
        }
    }

    fn update_status(&self) {
        self.member_token.set(self.cluster.borrow().fencing_token(&self.name, self.boot_id));
    }

    pub fn held_locks(&self) -> Vec<Text> {
        let mut locks = self.locks.borrow_mut();
        locks.retain(|_, (_, claim)| claim.strong_count() > 0);
        let held = locks.values().filter(|(_, it)| !it.upgrade().unwrap().time_left().is_zero());
        held.map(|(name, _)| name.clone()).collect()
    }

    /// Drops the future at this time.
    pub async fn before<T>(&self, at: u64, future: impl Future<Output = T>) -> Result<T, Error> {
        let mut future = pin!(future);
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Pending if self.world.now.get() >= at => Poll::Ready(Err(Error::Unknown)),
            poll => poll.map(Ok),
        })
        .await
    }

    pub async fn sleep_until(&self, at: u64) {
        let _ = self.before(at, pending::<()>()).await;
    }

    /// Commands arrive in order and at most once. Renewals arrive in any order, and also repeatedly.
    fn send(&self, request: Request) -> Mailbox {
        let (world, mailbox) = (&self.world, Mailbox::default());
        if self.has_ended() || world.fault(5) {
            return mailbox;
        }
        let mut at = world.now.get().max(self.cut_off_until.get()) + world.latency();
        let network = &mut self.cluster.borrow_mut().network;
        match request {
            Request::Command(Action::Renew { .. }) => {
                while world.fault(100) {
                    network.push((world.soon(3_000), request.clone(), Rc::clone(&mailbox)));
                }
            }
            Request::Command(_) => {
                at = at.max(self.last_command_arrives_at.get());
                self.last_command_arrives_at.set(at);
            }
            _ => {}
        }
        network.push((at, request, Rc::clone(&mailbox)));
        mailbox
    }

    async fn receive<T: DeserializeOwned>(&self, mailbox: Mailbox) -> Result<T, Error> {
        let reply = poll_fn(|_| match mailbox.take() {
            Some((at, reply)) if at.max(self.cut_off_until.get()) <= self.world.now.get() => {
                Poll::Ready(from_value(reply).unwrap())
            }
            other => {
                mailbox.set(other);
                Poll::Pending
            }
        });
        self.before(self.world.now.get() + REQUEST_TIMEOUT_MS, reply).await
    }

    pub async fn command(&self, action: Action) -> Result<Value, Error> {
        self.receive(self.send(Request::Command(action))).await
    }

    /// Returns the result, or nothing if a watch would wait.
    pub async fn ask<T: DeserializeOwned>(&self, query: Query) -> Result<Vec<T>, Error> {
        self.receive(self.send(Request::Ask(query))).await
    }

    async fn watch<T: DeserializeOwned>(&self, query: Query) -> Option<T> {
        self.receive::<Vec<T>>(self.send(Request::Watch(query))).await.ok()?.pop()
    }

    fn check_time(&self, ends_at: u64) -> Result<(), Error> {
        if self.world.now.get() < ends_at { Ok(()) } else { Err(Error::TimedOut) }
    }

    async fn until<T: DeserializeOwned>(&self, query: Query, ends_at: u64) -> Result<T, Error> {
        loop {
            let mut answer = self.watch(query.clone()).await;
            if answer.is_none() && self.world.chance(100) {
                answer = self.ask(query.clone()).await?.pop();
            }
            match answer {
                Some(answer) => return Ok(answer),
                None => self.check_time(ends_at)?,
            }
        }
    }
}

/// The steps of `Claimer`.
impl Process {
    fn limits(&self) -> Limits {
        let ms = Duration::from_millis;
        self.lease_ms.map_or(Limits::of_member(ms(300), ms(200)), |it| Limits::of_lease(ms(it)))
    }

    pub async fn acquire(
        self: &Rc<Self>,
        target: &Target,
        ends_at: u64,
    ) -> Result<(OwnedClaim, ClaimState), Error> {
        loop {
            let (holder, member_token) = self.holder(ends_at).await?;
            let id = (0, self.world.count("claims"));
            let now = Duration::from_millis(self.world.now.get());
            let claim = Rc::new(Claim {
                id,
                process: Rc::clone(self),
                member_token,
                tenure: Tenure::new(self.limits(), now).into(),
                is_confirming: Cell::new(false),
                is_forgotten: Cell::new(false),
                is_done: Cell::new(false),
            });
            if let Target::Lock { name, .. } = target {
                self.locks.borrow_mut().insert(id, (name.clone(), Rc::downgrade(&claim)));
            }
            let mut owned = OwnedClaim { claim, token: 0, is_started: false, is_gone: false };
            match self.attempt(&mut owned, (target, holder), ends_at).await {
                Ok(Some(state)) => return Ok((owned, state)),
                Ok(None) => {}
                Err(Error::TimedOut) => {
                    self.world.count("timed out waits");
                    let _ = owned.send_release(End::Unused).await;
                    return Err(Error::TimedOut);
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn holder(&self, ends_at: u64) -> Result<(Holder, Option<u64>), Error> {
        loop {
            match (self.lease_ms, self.session.get(), self.member_token.get()) {
                (Some(ttl_ms), ..) => return Ok((Holder::Lease { ttl_ms }, None)),
                (_, Some(session), token @ Some(_)) => {
                    return Ok((
                        Holder::Member { name: self.name.as_str().into(), session },
                        token,
                    ));
                }
                (_, Some(_), None) => {
                    self.session.set(None);
                    self.check_time(ends_at)?;
                    self.sleep_until(self.world.now.get() + 50).await;
                }
                (_, None, _) => {
                    let delay_ms = Some(millis(self.limits().total()));
                    let join = Action::Join { member: self.name.as_str().into(), delay_ms };
                    self.session.set(self.command(join).await?.as_u64());
                    // A member replies only after it has applied the command itself.
                    self.update_status();
                }
            }
        }
    }

    /// Returns `None` if the session or the lease has ended meanwhile.
    async fn attempt(
        &self,
        owned: &mut OwnedClaim,
        (target, holder): (&Target, Holder),
        ends_at: u64,
    ) -> Result<Option<ClaimState>, Error> {
        let (claim, id, label) = (&owned.claim, owned.claim.id, Some(self.name.as_str().into()));
        let reply =
            self.command(Action::Claim { id, target: target.clone(), holder, label }).await?;
        if reply == refusal::OLD_SESSION {
            self.session.set(None);
            owned.is_gone = true;
            return Ok(None);
        }
        let Some(mut state): Option<ClaimState> = from_value(reply).unwrap() else {
            owned.is_gone = true;
            return Err(Error::TimedOut);
        };
        if self.lease_ms.is_some() {
            self.add_duty(Rc::clone(claim).keep());
        }
        if state.token.is_none() {
            let query = Query::Claim { id, ticket: state.ticket };
            let Some(granted) = self.until(query, ends_at).await? else { return Ok(None) };
            state = granted;
        }
        if self.lease_ms.is_none() {
            self.add_duty(Rc::clone(claim).keep());
        }
        owned.token = state.token.unwrap();
        if let Some(job) = &state.job {
            self.record_job(id, job.clone());
        }
        if let Target::Lock { name, .. } = target {
            owned.wait_for_former_owner(name, state.delay_ms, ends_at).await?;
        }
        Ok(owned.start(ends_at).await?.then_some(state))
    }

    fn record_job(&self, id: ClaimId, job: Text) {
        let received = &mut self.cluster.borrow_mut().machine.received_jobs;
        if received.values().any(|earlier| *earlier == job) {
            self.world.count("returned jobs");
        }
        received.insert(id, job);
    }
}

impl OwnedClaim {
    async fn wait_for_former_owner(
        &self,
        lock: &Text,
        mut known_ms: u64,
        ends_at: u64,
    ) -> Result<(), Error> {
        let (process, token) = (&self.claim.process, self.token);
        let query = |known_ms| Query::Delay { lock: lock.clone(), token, known_ms };
        let at = process.world.now.get() + known_ms;
        if known_ms > 0 {
            process.world.count("lock delays");
        }
        while known_ms > 0 && process.world.now.get() < at {
            process.check_time(ends_at)?;
            let answer = process.before(at, process.watch(query(Some(known_ms)))).await;
            known_ms = answer.ok().flatten().unwrap_or(known_ms);
        }
        Ok(())
    }

    async fn start(&mut self, ends_at: u64) -> Result<bool, Error> {
        let (process, mut is_just_confirmed) = (&self.claim.process, false);
        loop {
            match self.claim.update(|tenure, now| tenure.start(is_just_confirmed, now)) {
                Start::Started => break,
                Start::HasEnded => return process.check_time(ends_at).map(|()| false),
                Start::NeedsConfirmation if is_just_confirmed => process.check_time(ends_at)?,
                Start::NeedsConfirmation => {}
            }
            self.claim.confirm().await?;
            is_just_confirmed = true;
        }
        self.is_started = true;
        Ok(true)
    }

    /// Commits a transaction with `if_held`, or with `done`.
    pub async fn commit(
        &self,
        is_done: bool,
        versions: Vec<ExpectedVersion>,
        effects: Vec<Effect>,
    ) -> Result<Outcome, Error> {
        let (claim, claims) = (&self.claim, vec![HeldClaim { id: self.claim.id, is_done }]);
        if claim.time_left().is_zero() {
            return Ok(Outcome::Lost { index: 0 });
        }
        let reply =
            claim.process.command(Action::Transaction { claims, versions, effects }).await?;
        let outcome = from_value(reply).unwrap();
        claim.is_done.set(is_done && matches!(outcome, Outcome::Committed { .. }));
        if claim.is_done.get() || matches!(outcome, Outcome::Lost { .. }) {
            claim.update(Tenure::on_ended);
        }
        Ok(outcome)
    }

    pub async fn release(mut self, release: End) -> Result<(), Error> {
        if self.claim.time_left().is_zero() { Ok(()) } else { self.send_release(release).await }
    }

    async fn send_release(&mut self, release: End) -> Result<(), Error> {
        self.claim.update(Tenure::on_releasing);
        if !self.is_gone {
            self.claim.process.command(self.claim.release_command(release)).await?;
        }
        self.is_gone = true;
        Ok(())
    }
}

impl Drop for OwnedClaim {
    fn drop(&mut self) {
        self.claim.update(Tenure::on_releasing);
        let release = if self.is_started { End::NotDone } else { End::Unused };
        match self.is_gone || self.claim.is_done.get() {
            true => self.claim.is_forgotten.set(true),
            false => Rc::clone(&self.claim).release(release),
        }
    }
}

/// The steps of `Claim` and of the keeper. Here, each claim has its own confirmations.
impl Claim {
    fn update<T>(&self, function: impl FnOnce(&mut Tenure, Duration) -> T) -> T {
        function(&mut self.tenure.borrow_mut(), Duration::from_millis(self.process.world.now.get()))
    }

    fn has_old_token(&self) -> bool {
        self.member_token != self.process.member_token.get()
    }

    /// Asks a copy, so that the checks do not help the claim to notice its deadline.
    pub fn time_left(&self) -> Duration {
        match self.has_old_token() {
            true => Duration::ZERO,
            false => self.update(|tenure, now| tenure.clone().time_left(now)),
        }
    }

    /// Renews a lease, or confirms the claim of a member.
    async fn confirm(&self) -> Result<(), Error> {
        let sent_at = Duration::from_millis(self.process.world.now.get());
        let request = match self.member_token {
            Some(_) => Request::Confirm(self.id),
            None => Request::Command(Action::Renew { ids: vec![self.id] }),
        };
        match self.process.receive::<[bool; 1]>(self.process.send(request)).await? {
            [true] => self.update(|tenure, now| tenure.on_confirmed(sent_at, now)),
            [false] => self.update(Tenure::on_ended),
        }
        Ok(())
    }

    async fn keep(self: Rc<Self>) {
        while !self.is_forgotten.get() {
            if self.has_old_token() {
                self.update(Tenure::on_ended);
            }
            match self.update(Tenure::next_step) {
                Step::Confirm if !self.is_confirming.replace(true) => {
                    let claim = Rc::clone(&self);
                    self.process.add_duty(async move {
                        let _ = claim.confirm().await;
                        claim.is_confirming.set(false);
                    });
                }
                Step::Confirm | Step::Wait => {}
                Step::Release => return self.release(End::NotDone),
                Step::Forget => return,
            }
            self.process.sleep_until(self.process.world.now.get() + 1).await;
        }
    }

    fn release_command(&self, end: End) -> Action {
        Action::Release { id: self.id, end }
    }

    /// Sends a release at once, and repeats it until it is committed.
    fn release(self: Rc<Self>, release: End) {
        let release = Request::Command(self.release_command(release));
        let (process, mut sent) = (Rc::clone(&self.process), self.process.send(release.clone()));
        Rc::clone(&process).add_duty(async move {
            while process.receive::<bool>(sent).await.is_err() {
                sent = process.send(release.clone());
            }
            self.is_forgotten.set(true);
        });
    }
}
