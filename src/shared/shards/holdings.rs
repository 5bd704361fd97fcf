//! Leads each shard of one process from its key to the program, and back.
//!
//! ```text
//!   reserving ─► reserved ─► locking ─► ready ─► granted ─► recalled
//!                   ▲                               │
//!                   └── the work has failed, or an outage has ended the lock
//! ```
//!
//! A reserved shard has its key, so no other process asks for it. It waits there until the program has
//! dropped its former `Shard`, and until the pause after a failure has passed.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Context;
use std::thread;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::Shared;
use log::Level;

use crate::client::extension::{Process, log};
use crate::shared::error::{Error, Loss};
use crate::shared::guards::{ClaimClient, ClaimRef};
use crate::shared::lock::{Lock, LockGuard};
use crate::shared::map::{HeldKey, Map};
use crate::shared::queue::DEFAULT_DELAYS_MS;

use super::calls::{CallGuard, Calls};
use super::division::{Division, Record, shard_key};

/// Time after which a shard that is still wanted back is logged. If it is lost, other processes may take it then.
const LONG_TIME: Duration = Duration::from_secs(30);
/// After work of this duration, the pauses after failures start with the first one again.
const HEALTHY_TIME: Duration = Duration::from_secs(60);

/// Ends when a shard is wanted back.
pub type Recall = Shared<oneshot::Receiver<()>>;

pub struct Grant {
    pub number: u32,
    pub report: Report,
    pub guard: LockGuard,
    pub recall: Recall,
}

/// Reports the end of the work on a shard when it is dropped. This must precede the drop of the guard.
pub struct Report {
    /// Why the work has failed.
    pub failure: Option<String>,
    claim: ClaimRef,
    process: Process,
    sender: Option<oneshot::Sender<WorkEnd>>,
}

#[derive(Default)]
struct WorkEnd {
    failure: Option<String>,
    loss: Option<Loss>,
}

impl Drop for Report {
    fn drop(&mut self) {
        let panic = || thread::panicking().then(|| "its thread has panicked".to_string());
        let failure = self.failure.take().or_else(panic);
        let end = WorkEnd { failure, loss: self.claim.time_left().err() };
        match self.sender.take() {
            Some(sender) if self.process.is_current() => _ = sender.send(end),
            // The waker of the driver has a lock, which a forked child may have inherited in any state.
            sender => std::mem::forget(sender),
        }
    }
}

/// The end of a call.
enum ShardEvent {
    /// `None` if another process has the key.
    Reserved(Result<Option<Box<HeldKey>>, Error>),
    Locked(Result<Box<LockGuard>, Error>),
    KeyLost,
    LockEnded(Option<Loss>),
    Dropped(WorkEnd),
}

/// The reason why the participant must wait before it asks for a shard again, or must stop.
pub enum Setback {
    /// Another process has taken this shard first.
    Refused(u32),
    /// The program has dropped a shard that was not wanted back.
    Dropped,
    Error(Error),
}

enum ShardStage {
    Reserving,
    Reserved,
    Locking,
    /// Until the program asks for it.
    Ready(Box<LockGuard>),
    /// The drop of the sender recalls the shard.
    Granted {
        _keep: oneshot::Sender<()>,
    },
    Recalled,
}

struct Slot {
    stage: ShardStage,
    /// Takes the key or the lock, or waits for the end of the lock.
    call: Option<CallGuard>,
    /// With the wait for its loss.
    key: Option<(HeldKey, CallGuard)>,
}

/// A `Shard` that the program has.
struct Work {
    started_at: Duration,
    /// When to log that it is wanted back for long.
    overdue_at: Option<Duration>,
    /// When it counts as hanging, after the watchdog has taken it.
    hangs_at: Option<Duration>,
    /// Whether other processes should take its shard.
    is_stuck: bool,
    _drop: CallGuard,
}

#[derive(Default)]
struct Failures {
    count: usize,
    paused_until: Duration,
}

pub struct Holdings {
    name: String,
    record: Record,
    /// For the locks. Only they have the watchdog of the client, because a process without a shard has
    /// no reason to call `keep_alive`.
    client: ClaimClient,
    map: Map<Record>,
    /// How long the program may keep a shard that the watchdog has taken, before its work counts as hanging.
    /// It may only be waiting for a request in an outage.
    hang_time: Duration,
    calls: Calls<(u32, ShardEvent)>,
    slots: BTreeMap<u32, Slot>,
    work: BTreeMap<u32, Work>,
    failures: BTreeMap<u32, Failures>,
    /// The shards that were lost against the will of this process. It asks for them first.
    former: BTreeSet<u32>,
    /// The token of the last key of each shard.
    key_tokens: BTreeMap<u32, u64>,
}

impl Holdings {
    /// `request_time` limits the requests of the program.
    pub fn new(
        client: ClaimClient,
        map: Map<Record>,
        count: u32,
        request_time: Duration,
    ) -> Holdings {
        let watchdog = client.watchdog.as_ref().map_or(Duration::ZERO, |it| it.timeout);
        Holdings {
            name: map.name.to_string(),
            record: Record { count, limit: None, since: None, order: None },
            client,
            map,
            hang_time: request_time.saturating_add(watchdog),
            calls: Calls::new(),
            slots: BTreeMap::new(),
            work: BTreeMap::new(),
            failures: BTreeMap::new(),
            former: BTreeSet::new(),
            key_tokens: BTreeMap::new(),
        }
    }

    /// Returns the number of shards that the program has or will get.
    pub fn kept(&self) -> usize {
        self.slots.values().filter(|slot| !matches!(slot.stage, ShardStage::Recalled)).count()
    }

    pub fn is_stuck(&self) -> bool {
        self.work.values().any(|work| work.is_stuck)
    }

    /// Returns its former shards that no other process has. After an outage, the cluster may still keep their keys.
    pub fn former(&self, division: &Division) -> BTreeSet<u32> {
        let is_own = |it: &u32| {
            division.key_token(*it).is_none_or(|token| self.key_tokens.get(it) == Some(&token))
        };
        self.former.iter().copied().filter(is_own).collect()
    }

    pub fn may_ask_for(&self, number: u32) -> bool {
        !self.slots.contains_key(&number) && self.work.get(&number).is_none_or(|it| !it.is_stuck)
    }

    /// Takes the key of a shard. The calls run at the same time, so that their lock delays overlap.
    pub fn reserve(&mut self, number: u32, division: &Division) {
        let key = match division.key_token(number).is_some() {
            true => self.map.try_resume(&shard_key(number), &self.record),
            false => self.map.try_hold(&shard_key(number), &self.record),
        };
        let call =
            self.start(number, key.map(|it| ShardEvent::Reserved(it.map(|it| it.map(Box::new)))));
        self.slots
            .insert(number, Slot { stage: ShardStage::Reserving, call: Some(call), key: None });
    }

    /// Recalls the shards beyond this number, first those on which the program does not work.
    pub fn keep_at_most(&mut self, count: usize, now: Duration) {
        let excess = self.kept().saturating_sub(count);
        if excess > 0 {
            let kept =
                self.slots.iter().filter(|(_, it)| !matches!(it.stage, ShardStage::Recalled));
            let mut kept = Vec::from_iter(kept.map(|(number, it)| (!it.is_granted(), *number)));
            kept.sort_unstable();
            kept.iter().rev().take(excess).for_each(|(_, number)| self.recall(*number, now));
        }
    }

    /// Gives up the shards that the program has not received.
    pub fn drop_unused(&mut self) {
        self.slots
            .retain(|_, slot| slot.is_granted() || matches!(slot.stage, ShardStage::Recalled));
    }

    /// Returns a shard for the program, if one is ready.
    pub fn grant(&mut self, now: Duration) -> Option<Grant> {
        let is_ready = |(_, slot): &(_, &mut Slot)| matches!(slot.stage, ShardStage::Ready(_));
        let (&number, slot) = self.slots.iter_mut().find(is_ready)?;
        let ((_keep, recall), (sender, end)) = (oneshot::channel(), oneshot::channel());
        let ShardStage::Ready(guard) =
            std::mem::replace(&mut slot.stage, ShardStage::Granted { _keep })
        else {
            unreachable!("the shard was ready");
        };
        let _drop = self.start(number, end.map(|end| ShardEvent::Dropped(end.unwrap_or_default())));
        let (overdue_at, hangs_at) = (None, None);
        self.work
            .insert(number, Work { started_at: now, overdue_at, hangs_at, is_stuck: false, _drop });
        let (claim, process) = (guard.0.claim.clone(), self.client.requester.handle.process());
        let report = Report { failure: None, claim, process, sender: Some(sender) };
        Some(Grant { number, report, guard: *guard, recall: recall.shared() })
    }

    /// Does the work that is due, and returns when there is more. Fails if the work on a shard hangs.
    pub fn on_time(&mut self, may_lock: bool, now: Duration) -> Result<Option<Duration>, Error> {
        let mut due_times = Vec::new();
        for (number, work) in &mut self.work {
            if work.overdue_at.take_if(|at| *at <= now).is_some() {
                let (name, seconds) = (&self.name, LONG_TIME.as_secs());
                warn(format!(
                    "shard {number} of {name:?} has been wanted back for {seconds} s, but the \
                     program still has it; check `is_wanted_back` more often"
                ));
                if !matches!(self.slots.get(number), Some(Slot { stage: ShardStage::Recalled, .. }))
                {
                    work.is_stuck = true;
                    self.slots.remove(number);
                }
            }
            if work.hangs_at.take_if(|at| *at <= now).is_some() {
                return Err(Error::Lost(Loss::Watchdog));
            }
            due_times.extend(work.overdue_at.into_iter().chain(work.hangs_at));
        }
        let is_waiting = |(number, slot): &(&u32, &mut Slot)| {
            may_lock
                && matches!(slot.stage, ShardStage::Reserved)
                && !self.work.contains_key(number)
        };
        for (&number, slot) in self.slots.iter_mut().filter(is_waiting) {
            if let Some(failures) = self.failures.get(&number).filter(|it| now < it.paused_until) {
                due_times.push(failures.paused_until);
                continue;
            }
            let lock = Lock::new(self.client.clone(), format!("{}/{number}", self.name).into());
            let locked =
                async move { (number, ShardEvent::Locked(lock.acquire().await.map(Box::new))) };
            (slot.stage, slot.call) = (ShardStage::Locking, Some(self.calls.start(locked)));
        }
        Ok(due_times.into_iter().min())
    }

    /// Handles the end of one call. Returns `None` if no call has ended.
    pub fn poll(
        &mut self,
        context: &mut Context<'_>,
        now: Duration,
    ) -> Option<Result<(), Setback>> {
        let (number, event) = self.calls.next_event(context)?;
        let result = self.on_event(number, event, now);
        if result.is_err() {
            self.slots.remove(&number);
        }
        Some(result)
    }

    fn start(
        &self,
        number: u32,
        call: impl Future<Output = ShardEvent> + Send + 'static,
    ) -> CallGuard {
        self.calls.start(call.map(move |event| (number, event)))
    }

    fn slot(&mut self, number: u32) -> &mut Slot {
        self.slots.get_mut(&number).expect("the drop of a slot cancels its calls")
    }

    fn on_event(&mut self, number: u32, event: ShardEvent, now: Duration) -> Result<(), Setback> {
        match event {
            ShardEvent::Reserved(key) => {
                let Some(key) = key.map_err(Setback::Error)? else {
                    self.former.remove(&number);
                    return Err(Setback::Refused(number));
                };
                self.key_tokens.insert(number, key.token());
                let loss = self.start(number, key.lost().map(|_| ShardEvent::KeyLost));
                *self.slot(number) =
                    Slot { stage: ShardStage::Reserved, call: None, key: Some((*key, loss)) };
            }
            ShardEvent::Locked(guard) => {
                let guard = guard.map_err(Setback::Error)?;
                let claim = guard.0.claim.clone();
                let ended =
                    guard.lost().map(move |_| ShardEvent::LockEnded(claim.time_left().err()));
                self.slot(number).call = Some(self.start(number, ended));
                self.slot(number).stage = ShardStage::Ready(guard);
                self.former.remove(&number);
            }
            // Another process can take the key now, and then waits for the lock.
            ShardEvent::KeyLost => {
                self.slot(number).key = None;
                if !matches!(self.slot(number).stage, ShardStage::Recalled) {
                    self.recall(number, now);
                    self.former.insert(number);
                }
            }
            ShardEvent::LockEnded(loss) => {
                loss.into_iter().for_each(|it| self.on_loss(number, it, now))
            }
            ShardEvent::Dropped(end) => return self.on_dropped(number, end, now),
        }
        Ok(())
    }

    /// Does nothing unless the slot has this lock.
    fn on_loss(&mut self, number: u32, loss: Loss, now: Duration) {
        let Some(slot) = self.slots.get_mut(&number).filter(|_| loss != Loss::Ended) else {
            return;
        };
        let is_kept = match slot.stage {
            ShardStage::Ready(_) | ShardStage::Granted { .. } => true,
            ShardStage::Recalled => false,
            _ => return,
        };
        let work = self.work.get_mut(&number).map(|work| work.want_back(now));
        self.former.extend(is_kept.then_some(number));
        if is_kept && loss == Loss::Outage {
            return (slot.stage, slot.call) = (ShardStage::Reserved, None);
        }
        self.slots.remove(&number);
        if let Some(work) = work.filter(|_| loss != Loss::Outage) {
            work.is_stuck = true;
            if loss == Loss::Watchdog {
                work.hangs_at = Some(now.saturating_add(self.hang_time));
                warn(format!("shard {number} of {:?} is lost, because {loss}", self.name));
            }
        }
    }

    fn on_dropped(&mut self, number: u32, end: WorkEnd, now: Duration) -> Result<(), Setback> {
        end.loss.into_iter().for_each(|loss| self.on_loss(number, loss, now));
        let started_at = self.work.remove(&number).map_or(now, |work| work.started_at);
        if end.failure.is_none() || now - started_at >= HEALTHY_TIME {
            self.failures.remove(&number);
        }
        if let Some(reason) = &end.failure {
            let failures = self.failures.entry(number).or_default();
            let ms = DEFAULT_DELAYS_MS[failures.count.min(DEFAULT_DELAYS_MS.len() - 1)];
            (failures.count, failures.paused_until) =
                (failures.count + 1, now + Duration::from_millis(ms));
            let (name, seconds) = (&self.name, ms / 1000);
            warn(format!(
                "the work on shard {number} of {name:?} has failed, and pauses for {seconds} s: {reason:?}"
            ));
        }
        match self.slots.get_mut(&number) {
            Some(slot) if slot.is_granted() && end.failure.is_some() => {
                (slot.stage, slot.call) = (ShardStage::Reserved, None);
            }
            Some(slot) if slot.is_granted() => return Err(Setback::Dropped),
            Some(Slot { stage: ShardStage::Recalled, .. }) => _ = self.slots.remove(&number),
            _ => {}
        }
        Ok(())
    }

    fn recall(&mut self, number: u32, now: Duration) {
        self.former.remove(&number);
        if let Some(slot) = self.slots.get_mut(&number).filter(|slot| slot.is_granted()) {
            slot.stage = ShardStage::Recalled;
            self.work.entry(number).and_modify(|work| _ = work.want_back(now));
        } else {
            self.slots.remove(&number);
        }
    }
}

impl Slot {
    fn is_granted(&self) -> bool {
        matches!(self.stage, ShardStage::Granted { .. })
    }
}

impl Work {
    fn want_back(&mut self, now: Duration) -> &mut Work {
        self.overdue_at.get_or_insert(now + LONG_TIME);
        self
    }
}

/// Logs in a new thread, because a logger can block, and the driver must not.
pub fn warn(text: String) {
    let write = move || log(Level::Warn, "shared", format_args!("{text}"));
    let _ = thread::Builder::new().name("kontiki-log".to_string()).spawn(write);
}
