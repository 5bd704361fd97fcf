//! The process of a member or a remote client. It drives the real `ClaimProtocol`, as the driver does.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, from_value};

use crate::RequestError;
use crate::shared::error::{Error, Loss};
use crate::shared::format::{
    Action, ClaimCondition, ClaimId, ClaimState, Effect, End, ExpectedVersion,
};
use crate::shared::format::{Outcome, Query, Refusal, Target, Text, refusal, to_output};
use crate::shared::protocol::{ClaimProtocol, Facts, Limits, Request, RequestId, Standing};
use crate::shared::protocol::{Task, Terms, WaitId, Watchdog};

use super::World;
use super::cluster::{Cluster, Mailbox};

const REQUEST_TIMEOUT_MS: u64 = 1_200;
/// A member that was connected and up for this time must not lose a claim by an outage.
const HEALTHY_MS: u64 = 700;
pub const WATCHDOG_MS: u64 = 1_500;

type Thread = Pin<Box<dyn Future<Output = ()>>>;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub struct Process {
    pub world: Rc<World>,
    cluster: Rc<RefCell<Cluster>>,
    pub name: String,
    boot_id: u64,
    /// `None` for a member.
    pub lease_ms: Option<u64>,
    /// The program never feeds it.
    pub watchdog: Option<Arc<Watchdog>>,
    pub cut_off_until: Cell<u64>,
    pub suspended_until: Cell<u64>,
    /// Whether the process was stopped or killed, if it has ended.
    has_stopped: Cell<Option<bool>>,
    /// The status of the member, which follows the cluster late.
    standing: Cell<Option<Standing>>,
    /// The last time at which the member was not running, connected and up.
    troubled_at: Cell<u64>,
    last_command_arrives_at: Cell<u64>,
    threads: RefCell<Vec<Thread>>,
    protocol: RefCell<ClaimProtocol>,
    /// The requests of the protocol, with their deadlines.
    requests: RefCell<BTreeMap<RequestId, (Request, Mailbox, u64)>>,
    /// The claims that the program holds: when each has started, and its lock.
    held: RefCell<BTreeMap<ClaimId, (u64, Option<Text>)>>,
}

/// The threads, the faults and the connection.
impl Process {
    pub fn new(
        world: &Rc<World>,
        cluster: &Rc<RefCell<Cluster>>,
        name: String,
        lease_ms: Option<u64>,
    ) -> Rc<Process> {
        let boot_id = world.count("starts");
        let member = lease_ms.is_none().then(|| name.as_str().into());
        Rc::new(Process {
            watchdog: world.chance(200).then(|| Arc::new(Watchdog::new(ms(WATCHDOG_MS)))),
            world: Rc::clone(world),
            cluster: Rc::clone(cluster),
            name,
            boot_id,
            lease_ms,
            cut_off_until: Cell::new(0),
            suspended_until: Cell::new(0),
            has_stopped: Cell::new(None),
            standing: Cell::new(None),
            troubled_at: Cell::new(0),
            last_command_arrives_at: Cell::new(0),
            threads: RefCell::default(),
            protocol: ClaimProtocol::new(boot_id, member).into(),
            requests: RefCell::default(),
            held: RefCell::default(),
        })
    }

    pub fn spawn(&self, thread: impl Future<Output = ()> + 'static) {
        self.threads.borrow_mut().push(Box::pin(thread));
    }

    /// Drops all guards and waits. The driver continues.
    pub fn end_program(&self) {
        self.threads.take();
    }

    /// Stops or kills the process. Its requests in the network can still arrive.
    pub fn end(&self, has_stopped: bool) {
        self.has_stopped.set(self.has_stopped.get().or(Some(has_stopped)));
        self.end_program();
        self.requests.take();
    }

    pub fn has_ended(&self) -> bool {
        self.has_stopped.get().is_some()
    }

    pub fn is_idle(&self) -> bool {
        self.protocol.borrow().is_idle()
    }

    pub fn step(&self) {
        let now = self.world.now.get();
        let is_running = !self.has_ended() && now >= self.suspended_until.get();
        if self.lease_ms.is_none() {
            self.step_member(is_running && now >= self.cut_off_until.get());
        }
        if is_running {
            self.step_keeper();
            let (mut open, mut context) = (self.threads.take(), Context::from_waker(Waker::noop()));
            open.retain_mut(|thread| thread.as_mut().poll(&mut context).is_pending());
            self.threads.borrow_mut().append(&mut open);
        }
    }

    /// Runs the failure detector, which also marks healthy members down, and the heartbeats.
    fn step_member(&self, is_heard: bool) {
        let (world, now, mut cluster) =
            (&self.world, self.world.now.get(), self.cluster.borrow_mut());
        let (is_wrong, token) = (world.fault(1), cluster.fencing_token(&self.name, self.boot_id));
        let (up, has_stopped) = (is_heard && !is_wrong, self.has_stopped.get() == Some(true));
        if (is_wrong || world.chance(40)) && up != token.is_some() {
            cluster.mark(world, &self.name, self.boot_id, up, has_stopped);
        }
        let has_leader = is_heard && !cluster.has_outage(world);
        if !has_leader || token.is_none() || token != self.standing.get().map(|it| it.fencing_token)
        {
            self.troubled_at.set(now);
        }
        drop(cluster);
        if is_heard && world.chance(50) {
            self.update_status();
        }
        if let Some(standing) = self.standing.get().filter(|it| Some(it.fencing_token) == token)
            && has_leader
            && world.has_confirmations
        {
            let confirmed_at = Some(ms(now.saturating_sub(world.between(0, 60))));
            self.standing.set(Some(Standing { confirmed_at, ..standing }));
        }
    }

    fn update_status(&self) {
        let token = self.cluster.borrow().fencing_token(&self.name, self.boot_id);
        let same = self.standing.get().filter(|it| Some(it.fencing_token) == token);
        self.standing.set(
            same.or(token.map(|fencing_token| Standing { fencing_token, confirmed_at: None })),
        );
    }

    fn step_keeper(&self) {
        let now = self.world.now.get();
        let ids = Vec::from_iter(self.requests.borrow().keys().copied());
        for id in ids {
            let pending = self.requests.borrow().get(&id).cloned();
            let Some((request, mailbox, ends_at)) = pending else { continue };
            let is_command = matches!(request, Request::Command(_) | Request::Urgent(_));
            let reply = match self.take_reply(&mailbox) {
                Some(reply) if reply == refusal::OLD_SESSION => {
                    Ok(to_output(&Err::<(), _>((refusal::OLD_SESSION, ""))))
                }
                Some(reply) if is_command => Ok(to_output(&Ok::<_, Refusal>(reply))),
                Some(answer) => Ok(to_output(&answer)),
                None if now < ends_at => continue,
                None if is_command => Err(RequestError::Unknown.into()),
                None => Err(RequestError::Unavailable { reason: String::new() }.into()),
            };
            // A member replies only after it has applied the command itself.
            if matches!(request, Request::Command(Action::Join { .. })) && reply.is_ok() {
                self.update_status();
            }
            self.requests.borrow_mut().remove(&id);
            self.call(|protocol, facts| protocol.on_reply(id, reply, facts));
        }
        for round in (0..).take_while(|_| self.protocol.borrow().deadline() <= ms(now)) {
            assert!(round < 2, "the driver would not sleep");
            self.call(ClaimProtocol::on_time);
        }
    }

    fn call<T>(&self, function: impl FnOnce(&mut ClaimProtocol, &Facts) -> T) -> T {
        let (now, standing) = (self.world.now.get(), self.standing.get());
        let facts = Facts { now: ms(now), unix_us: now * 1000, standing, cluster_changes: 0 };
        let result = function(&mut self.protocol.borrow_mut(), &facts);
        // A check can ask a suspended process, which sends its requests later.
        let is_running = now >= self.suspended_until.get();
        let tasks = if is_running { self.protocol.borrow_mut().take_tasks() } else { Vec::new() };
        for task in tasks {
            match task {
                Task::Send { id, request, timeout, .. } => {
                    let ends_at =
                        now + timeout.map_or(REQUEST_TIMEOUT_MS, |it| it.as_millis() as u64);
                    self.requests
                        .borrow_mut()
                        .insert(id, (request.clone(), self.send(request), ends_at));
                }
                Task::Cancel(id) => _ = self.requests.borrow_mut().remove(&id),
                Task::WakeWait(_) | Task::WakeLost(_) => {}
            }
        }
        result
    }

    /// Returns the locks on which the program may rely now.
    pub fn held_locks(&self) -> Vec<Text> {
        let held = self.held.borrow().clone().into_iter();
        held.filter(|(id, _)| self.time_left(*id).is_ok())
            .filter_map(|(_, (_, lock))| lock)
            .collect()
    }

    /// Also checks the cause of a loss.
    fn time_left(&self, id: ClaimId) -> Result<Duration, Loss> {
        let (left, now) = (self.call(|it, facts| it.time_left(id, facts)), self.world.now.get());
        let Some((started_at, _)) = self.held.borrow().get(&id).cloned() else { return left };
        let is_overdue = self.watchdog.is_some() && now >= started_at + WATCHDOG_MS;
        match left {
            Ok(_) => assert!(!is_overdue, "a program that hangs keeps its claim"),
            Err(cause) => {
                self.held.borrow_mut().remove(&id);
                self.world.count(match cause {
                    Loss::Outage if self.lease_ms.is_some() => "lost leases",
                    Loss::Outage => "lost sessions",
                    Loss::Broken | Loss::TakenOver | Loss::Removed => "revocations",
                    Loss::Watchdog => "watchdogs",
                    Loss::Ended => "ends",
                });
                let is_healthy =
                    self.lease_ms.is_none() && self.troubled_at.get() + HEALTHY_MS < started_at;
                assert!(
                    cause != Loss::Outage || !is_healthy,
                    "a healthy member has lost its claim"
                );
                assert!(cause != Loss::Watchdog || is_overdue, "the watchdog is early");
            }
        }
        left
    }

    /// Drops the future at this time.
    pub async fn before<T>(&self, at: u64, future: impl Future<Output = T>) -> Result<T, Error> {
        let mut future = pin!(future);
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Pending if self.world.now.get() >= at => {
                Poll::Ready(Err(RequestError::Unknown.into()))
            }
            poll => poll.map(Ok),
        })
        .await
    }

    pub async fn sleep_until(&self, at: u64) {
        let _ = self.before(at, pending::<()>()).await;
    }

    /// Commands arrive in order and at most once. Urgent ones arrive in any order, and also repeatedly.
    fn send(&self, request: Request) -> Mailbox {
        let (world, mailbox) = (&self.world, Mailbox::default());
        if self.has_ended() || world.fault(5) {
            return mailbox;
        }
        let mut at = world.now.get().max(self.cut_off_until.get()) + world.latency();
        let network = &mut self.cluster.borrow_mut().network;
        match request {
            Request::Urgent(_) => {
                while world.fault(100) {
                    network.push((world.soon(3_000), request.clone(), Rc::clone(&mailbox)));
                }
            }
            Request::Command(_) => {
                at = at.max(self.last_command_arrives_at.get());
                self.last_command_arrives_at.set(at);
            }
            Request::Ask(_) | Request::Watch(_) => {}
        }
        network.push((at, request, Rc::clone(&mailbox)));
        mailbox
    }

    fn take_reply(&self, mailbox: &Mailbox) -> Option<Value> {
        let mut reply = mailbox.take();
        let arrived =
            reply.take_if(|(at, _)| self.cut_off_until.get().max(*at) <= self.world.now.get());
        mailbox.set(reply);
        arrived.map(|(_, reply)| reply)
    }

    async fn request<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        let mailbox = self.send(request);
        let reply = poll_fn(|_| self.take_reply(&mailbox).map_or(Poll::Pending, Poll::Ready));
        Ok(from_value(self.before(self.world.now.get() + REQUEST_TIMEOUT_MS, reply).await?)
            .unwrap())
    }

    pub async fn command(&self, action: Action) -> Result<Value, Error> {
        self.request(Request::Command(action)).await
    }

    /// Returns the result, or nothing if a watch would wait.
    pub async fn ask<T: DeserializeOwned>(&self, query: Query) -> Result<Vec<T>, Error> {
        self.request(Request::Ask(query)).await
    }

    pub async fn acquire(
        self: &Rc<Self>,
        target: &Target,
        timeout_ms: u64,
    ) -> Result<(Guard, ClaimState), Error> {
        let terms = Terms {
            lease: self.lease_ms.map(ms),
            member_limits: Limits::of_member(ms(300), ms(200)),
            has_lock_delay: true,
            label: self.name.as_str().into(),
            watchdog: self.watchdog.clone(),
            timeout: Some(ms(timeout_ms)),
            request_timeout: Some(ms(timeout_ms.max(REQUEST_TIMEOUT_MS))),
        };
        let wait =
            PendingWait(self, self.call(|it, facts| it.acquire(target.clone(), terms, facts)));
        let result = loop {
            if let Some(result) = self.call(|it, facts| it.poll_wait(wait.1, facts)) {
                break result;
            }
            // The program may neglect its wait.
            let pause_ms = if self.world.fault(2) { 3_000 } else { 1 };
            self.sleep_until(self.world.now.get() + pause_ms).await;
        };
        if result == Err(Error::TimedOut) {
            self.world.count("timed out waits");
        }
        let (id, state) = result?;
        let lock = if let Target::Lock { name, .. } = target { Some(name.clone()) } else { None };
        self.held.borrow_mut().insert(id, (self.world.now.get(), lock));
        if state.delay_ms > 0 {
            self.world.count("lock delays");
        }
        if let Some(job) = &state.job {
            let received = &mut self.cluster.borrow_mut().machine.received_jobs;
            if received.values().any(|earlier| earlier == job) {
                self.world.count("returned jobs");
            }
            received.insert(id, job.clone());
        }
        Ok((Guard { process: Rc::clone(self), id, token: state.token.unwrap() }, state))
    }
}

struct PendingWait<'a>(&'a Process, WaitId);

impl Drop for PendingWait<'_> {
    fn drop(&mut self) {
        self.0.call(|protocol, facts| protocol.drop_wait(self.1, facts));
    }
}

pub struct Guard {
    process: Rc<Process>,
    id: ClaimId,
    pub token: u64,
}

impl Guard {
    /// Commits a transaction with `if_held`, or with `done`.
    pub async fn commit(
        &self,
        is_done: bool,
        versions: Vec<ExpectedVersion>,
        effects: Vec<Effect>,
    ) -> Result<Outcome, Error> {
        let (Guard { process, id, .. }, claims) =
            (self, vec![ClaimCondition { id: self.id, is_done }]);
        if process.time_left(*id).is_err() {
            return Ok(Outcome::Lost { index: 0, cause: None });
        }
        let reply =
            process.command(Action::Transaction { claims, versions, effects, empty: Vec::new() });
        if is_done {
            process.held.borrow_mut().remove(id);
        }
        let outcome = from_value(reply.await?).unwrap();
        process.call(|protocol, facts| match outcome {
            Outcome::Committed { .. } if is_done => protocol.on_gone(*id, facts),
            Outcome::Lost { cause, .. } => {
                protocol.on_lost(*id, cause.map_or(Loss::Outage, Loss::from), facts)
            }
            _ => {}
        });
        Ok(outcome)
    }

    pub fn finish(self) {
        let _ = self.process.time_left(self.id);
        let _ = self.process.call(|protocol, facts| protocol.finish(self.id, facts));
    }

    pub async fn release(self, end: End) {
        let Guard { process, id, .. } = &self;
        let _ = process.time_left(*id);
        process.held.borrow_mut().remove(id);
        if let Ok(Some(command)) = process.call(|it, facts| it.release(*id, end, facts))
            && process.command(command).await.is_ok()
        {
            process.call(|protocol, facts| protocol.on_gone(*id, facts));
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.process.held.borrow_mut().remove(&self.id);
        self.process.call(|protocol, facts| protocol.drop_claim(self.id, End::NotDone, facts));
    }
}
