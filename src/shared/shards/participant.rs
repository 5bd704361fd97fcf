//! Acquires the share of one process, and recalls the shards that exceed it.
//!
//! The driver of the claims runs it, because a share also changes while the program is in no call. The
//! driver has only a weak reference, so the last handle of the program still ends its node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, Either, Shared, abortable, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use log::Level;
use parking_lot::Mutex;

use crate::client::extension::{Process, log};
use crate::shared::changes::Changes;
use crate::shared::driver::Background;
use crate::shared::error::{Error, Loss};
use crate::shared::guards::ClaimClient;
use crate::shared::lock::{Lock, LockGuard};
use crate::shared::map::{HeldKey, Map};
use crate::{RequestError, monotonic_time};

use super::MAX_SHARDS;
use super::division::{Division, Record, Share, seat_key, shard_key};

/// Time without a call of `acquire` after which a process counts as busy with the shards that it has.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time until the next attempt after an outage, after another process has taken a shard first, and after the
/// program has dropped a shard by itself.
const RETRY_TIME: Duration = Duration::from_millis(200);

/// Ends when a shard is wanted back.
pub type Recall = Shared<oneshot::Receiver<()>>;

pub struct Grant {
    pub number: u32,
    pub guard: LockGuard,
    pub recall: Recall,
}

/// A call of `acquire`. It also gets the error of an outage, which it logs before it waits again.
type GrantSender = oneshot::Sender<Result<Grant, Error>>;
/// The error is that of each further `acquire`.
type SharedParticipant = Mutex<Result<Participant, Error>>;

/// The process takes part until this is dropped.
pub struct Participation {
    process: Process,
    name: String,
    state: Arc<SharedParticipant>,
}

impl Participation {
    pub fn new(client: ClaimClient, name: &str, count: u32) -> Arc<Participation> {
        let (process, name) = (client.requester.handle.process(), format!("shards:{name}"));
        let state = Arc::new(Participant::new(client, name.clone(), count).into());
        Arc::new(Participation { process, name, state })
    }

    /// Changes the participant, and lets the driver continue with it.
    fn with<T>(&self, change: impl FnOnce(&mut Participant) -> T) -> Result<T, Error> {
        // A forked child may have inherited the lock in any state.
        let mut state =
            self.process.is_current().then(|| self.state.lock()).ok_or(RequestError::Forked)?;
        let participant = state.as_mut().map_err(|error| error.clone())?;
        let result = change(participant);
        participant.waker.iter().for_each(Waker::wake_by_ref);
        Ok(result)
    }

    pub async fn next_grant(&self) -> Result<Grant, Error> {
        loop {
            let (waiter, grant) = oneshot::channel();
            self.with(|participant| participant.add_waiter(waiter, &self.state))??;
            match grant.await.unwrap_or(Err(Error::Lost(Loss::Ended))) {
                Err(error) if is_temporary(&error) => {
                    let text = format_args!("waiting for {:?} in an outage: {error}", self.name);
                    log(Level::Warn, "shared", text);
                }
                result => return result,
            }
        }
    }

    /// Ends after this time. The wait for a grant must have started.
    pub async fn sleep(&self, time: Duration) -> Result<(), Error> {
        let (timer, ended) = oneshot::channel();
        let ends_at = monotonic_time().saturating_add(time);
        self.with(|participant| participant.timers.push((ends_at, timer)))?;
        let _ = ended.await;
        Ok(())
    }

    /// The keys of the shards stay until their drops, so that no process starts with another count.
    pub fn leave(&self) {
        let _ = self.with(|participant| participant.fail(Error::Lost(Loss::Ended)));
    }
}

/// The driver may hold the state at this moment, and must not be the one that ends the client.
impl Drop for Participation {
    fn drop(&mut self) {
        if self.process.is_current() {
            let _left = std::mem::replace(&mut *self.state.lock(), Err(Error::Lost(Loss::Ended)));
        }
    }
}

/// Returns whether the participant tries again after this error.
fn is_temporary(error: &Error) -> bool {
    error.is_outage()
        || matches!(error, Error::Lost(cause) if !matches!(cause, Loss::Ended | Loss::Watchdog))
}

/// The end of a call.
enum Event {
    Changed(Result<Changes<Record>, Error>),
    Seated(Result<Box<HeldKey>, Error>),
    SeatLost,
    /// `None` if another process has the key of the shard.
    Claimed(u32, Result<Option<Box<(HeldKey, LockGuard)>>, Error>),
    KeyLost(u32),
    LockEnded(u32, Option<Loss>),
}

/// The pending calls.
#[derive(Default)]
struct Calls(FuturesUnordered<Abortable<BoxFuture<'static, Event>>>);

/// Cancels its call on drop.
struct CallGuard(AbortHandle);

impl Calls {
    fn start(&self, future: impl Future<Output = Event> + Send + 'static) -> CallGuard {
        let (future, handle) = abortable(future.boxed());
        self.0.push(future);
        CallGuard(handle)
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A shard whose lock this process has.
struct Owned {
    /// Until the program asks for it.
    grant: Option<Grant>,
    /// Its drop recalls the shard.
    keep: Option<oneshot::Sender<()>>,
    _key: HeldKey,
    _losses: [CallGuard; 2],
}

struct Seat {
    /// The value that was sent last.
    limit: Option<u32>,
    /// The first token and the latest guard, after the first reply.
    held: Option<(u64, HeldKey)>,
    /// Holds the key, or waits for its loss.
    call: CallGuard,
}

struct Participant {
    name: String,
    count: u32,
    /// For the locks. Only they have the watchdog of the client, because a process without a shard has
    /// no reason to call `keep_alive`.
    client: ClaimClient,
    map: Map<Record>,
    seat_key: String,
    /// Wakes the driver. `None` before the first `acquire`.
    waker: Option<Waker>,
    calls: Calls,
    waiters: VecDeque<GrantSender>,
    /// Each one is dropped at its time.
    timers: Vec<(Duration, oneshot::Sender<()>)>,
    /// The error for the next `acquire`. After `leave`, it is that of all further ones.
    failure: Option<Error>,
    /// When the program last waited for a shard. `None` if this was longer ago than `PATIENCE`.
    asked_at: Option<Duration>,
    seat: Option<Seat>,
    watch: Option<CallGuard>,
    division: Division,
    claiming: BTreeMap<u32, CallGuard>,
    owned: BTreeMap<u32, Owned>,
    /// The shards that the copy of the map shows as free, although they are not.
    refused: BTreeSet<u32>,
    /// When `refused` and `is_paused` end.
    retry_at: Option<Duration>,
    is_paused: bool,
    has_logged_outage: bool,
}

impl Background for SharedParticipant {
    fn step(&self) -> Duration {
        self.lock().as_mut().ok().and_then(Participant::step).unwrap_or(Duration::MAX)
    }
}

impl Participant {
    fn new(mut client: ClaimClient, name: String, count: u32) -> Result<Participant, Error> {
        if !(1..=MAX_SHARDS).contains(&count) {
            let reason = format!("the count of shards must be from 1 to {MAX_SHARDS}, not {count}");
            return Err(Error::Limit(reason));
        }
        let process = getrandom::u64()
            .map_err(|error| Error::Limit(format!("cannot get a random number: {error}")))?;
        client.requester = client.requester.within(None);
        let mut for_keys = client.clone();
        for_keys.watchdog = None;
        Ok(Participant {
            map: Map::new(for_keys, name.as_str().into()),
            name,
            count,
            client,
            seat_key: seat_key(process),
            waker: None,
            timers: Vec::new(),
            calls: Calls::default(),
            waiters: VecDeque::new(),
            failure: None,
            asked_at: None,
            seat: None,
            watch: None,
            division: Division::default(),
            claiming: BTreeMap::new(),
            owned: BTreeMap::new(),
            refused: BTreeSet::new(),
            retry_at: None,
            is_paused: false,
            has_logged_outage: false,
        })
    }

    fn add_waiter(
        &mut self,
        waiter: GrantSender,
        state: &Arc<SharedParticipant>,
    ) -> Result<(), Error> {
        if let Some(error) = self.failure.clone() {
            self.failure.take_if(|it| *it != Error::Lost(Loss::Ended));
            return Err(error);
        }
        if self.waker.is_none() {
            let work = Arc::downgrade(state) as Weak<SharedParticipant>;
            self.waker = Some(self.client.driver()?.add_background(work));
        }
        self.waiters.push_back(waiter);
        Ok(())
    }

    /// Makes one round of decisions. Returns when to call it again, unless the waker is woken.
    fn step(&mut self) -> Option<Duration> {
        let (now, waker) = (monotonic_time(), self.waker.clone()?);
        let context = &mut Context::from_waker(&waker);
        if !self.waiters.is_empty() {
            self.asked_at = Some(now);
        }
        self.asked_at.take_if(|at| *at + PATIENCE <= now);
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.is_paused = false;
            self.refused.clear();
        }
        self.waiters.retain_mut(|waiter| waiter.poll_canceled(context).is_pending());
        self.timers.retain(|(at, timer)| now < *at && !timer.is_canceled());
        if let Err(error) = self.decide() {
            self.on_error(error);
        }
        let mut next_at = None;
        while let Poll::Ready(Some(event)) = self.calls.0.poll_next_unpin(context) {
            next_at = Some(now);
            if let Ok(Err(error)) = event.map(|event| self.on_event(event)) {
                self.on_error(error);
            }
        }
        let is_busy_at = self.asked_at.filter(|_| self.waiters.is_empty()).map(|at| at + PATIENCE);
        let timers = self.timers.iter().map(|(at, _)| *at);
        [next_at, is_busy_at, self.retry_at].into_iter().flatten().chain(timers).min()
    }

    fn on_event(&mut self, event: Event) -> Result<(), Error> {
        match event {
            Event::Changed(changes) => {
                self.watch = None;
                self.division.update(changes?);
                self.refused.clear();
                self.has_logged_outage = false;
            }
            Event::Seated(key) => {
                let (Some(mut seat), key) = (self.seat.take(), key?) else { return Ok(()) };
                seat.call = self.calls.start(key.lost().map(|_| Event::SeatLost));
                seat.held = Some((seat.held.map_or(key.token(), |(since, _)| since), *key));
                self.seat = Some(seat);
            }
            Event::SeatLost => self.seat = None,
            Event::Claimed(number, claims) => {
                self.claiming.remove(&number);
                match claims?.map(|claims| *claims) {
                    Some((key, guard)) => self.own(number, key, guard),
                    None => {
                        self.refused.insert(number);
                        self.retry_at.get_or_insert(monotonic_time() + RETRY_TIME);
                    }
                }
            }
            // Another process can take the key now, and then waits for the lock.
            Event::KeyLost(number) => self.recall(number),
            Event::LockEnded(number, loss) => {
                let was_kept = self.owned.remove(&number).is_some_and(|it| it.keep.is_some());
                match loss {
                    // The shard would return to the process that hangs.
                    Some(Loss::Watchdog) => self.fail(Error::Lost(Loss::Watchdog)),
                    // Work that fails at once would be a busy loop.
                    _ if was_kept => self.pause(),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn own(&mut self, number: u32, key: HeldKey, guard: LockGuard) {
        let claim = guard.0.claim.clone();
        let _losses = [
            self.calls.start(key.lost().map(move |_| Event::KeyLost(number))),
            self.calls.start(
                guard.lost().map(move |_| Event::LockEnded(number, claim.time_left().err())),
            ),
        ];
        let (keep, recall) = oneshot::channel();
        let grant = Some(Grant { number, guard, recall: recall.shared() });
        self.owned.insert(number, Owned { grant, keep: Some(keep), _key: key, _losses });
    }

    fn recall(&mut self, number: u32) {
        self.owned.entry(number).and_modify(|it| (it.grant, it.keep) = (None, None));
    }

    fn pause(&mut self) {
        self.is_paused = true;
        self.retry_at.get_or_insert(monotonic_time() + RETRY_TIME);
    }

    fn on_error(&mut self, error: Error) {
        if !error.is_outage() && !matches!(error, Error::Lost(_)) {
            return self.fail(error);
        }
        self.pause();
        if !self.has_logged_outage
            && is_temporary(&error)
            && let Some(waiter) = self.waiters.pop_back()
        {
            self.has_logged_outage = waiter.send(Err(error)).is_ok();
        }
    }

    /// Recalls all shards, and takes no further part until an `acquire` after this error.
    fn fail(&mut self, error: Error) {
        Vec::from_iter(self.owned.keys().copied()).into_iter().for_each(|it| self.recall(it));
        (self.asked_at, self.seat, self.watch) = (None, None, None);
        self.claiming.clear();
        let has_left = error == Error::Lost(Loss::Ended);
        if has_left || self.waiters.is_empty() && self.failure.is_none() {
            self.failure = Some(error.clone());
        }
        self.waiters.drain(..).for_each(|waiter| _ = waiter.send(Err(error.clone())));
    }

    /// Returns the shards that the program has or will get, with the latter at the end.
    fn kept(&self) -> Vec<u32> {
        let mut kept = Vec::from_iter(self.owned.iter().filter(|(_, it)| it.keep.is_some()));
        kept.sort_by_key(|(_, it)| it.grant.is_some());
        Vec::from_iter(kept.into_iter().map(|it| it.0).chain(self.claiming.keys()).copied())
    }

    fn decide(&mut self) -> Result<(), Error> {
        if self.asked_at.is_none() {
            self.claiming.clear();
            self.owned.retain(|_, it| it.grant.is_none());
        }
        let limit = self.asked_at.is_none().then(|| self.kept().len() as u32);
        if limit == Some(0) {
            (self.seat, self.watch) = (None, None);
            return Ok(());
        }
        if !self.is_paused {
            self.keep_seat(limit);
        }
        if let Some(&(since, _)) = self.seat.as_ref().and_then(|seat| seat.held.as_ref()) {
            if let Some(other) = self.division.earlier_count(self.count, since) {
                return Err(Error::Value(format!(
                    "this process divides {:?} into {} shards, but an earlier one divides it into \
                     {other}; to change the count, stop all processes, and let the leases of killed ones end",
                    self.name, self.count
                )));
            }
            self.division.share(self.count, since).into_iter().for_each(|it| self.follow(it));
        }
        self.hand_out();
        Ok(())
    }

    /// Holds the seat with this limit, and watches the map.
    fn keep_seat(&mut self, limit: Option<u32>) {
        if self.seat.as_ref().is_none_or(|seat| seat.limit != limit) {
            let held = self.seat.take().and_then(|seat| seat.held);
            let record = Record { count: self.count, limit, since: held.as_ref().map(|it| it.0) };
            let (map, key) = (self.map.clone(), self.seat_key.clone());
            let call = self
                .calls
                .start(async move { Event::Seated(map.hold(&key, &record).await.map(Box::new)) });
            self.seat = Some(Seat { limit, held, call });
        }
        if self.watch.is_none() {
            let changes = self.map.changes_since(self.division.version);
            self.watch = Some(self.calls.start(changes.map(Event::Changed)));
        }
    }

    fn follow(&mut self, share: Share) {
        let kept = self.kept();
        for number in kept.iter().skip(share.size) {
            self.claiming.remove(number);
            self.recall(*number);
        }
        if self.is_paused || self.waiters.is_empty() {
            return;
        }
        let is_new = |it: &u32| {
            !(self.owned.contains_key(it)
                || self.claiming.contains_key(it)
                || self.refused.contains(it))
        };
        let missing = share.size.saturating_sub(kept.len());
        // The calls run at the same time, so that their lock delays overlap.
        for number in Vec::from_iter(share.free.into_iter().filter(is_new).take(missing)) {
            let lock = Lock::new(self.client.clone(), format!("{}/{number}", self.name).into());
            let claims = claim(self.map.clone(), lock, number, self.count);
            let call = self.calls.start(claims.map(move |claims| Event::Claimed(number, claims)));
            self.claiming.insert(number, call);
        }
    }

    fn hand_out(&mut self) {
        let mut grants = self.owned.values_mut().filter_map(|it| it.grant.take());
        while !self.waiters.is_empty()
            && let Some(grant) = grants.next()
        {
            if let Some(waiter) = self.waiters.pop_front() {
                let _ = waiter.send(Ok(grant));
            }
        }
    }
}

/// Takes the key of a shard if it is free, and waits for its lock as long as it has the key.
async fn claim(
    map: Map<Record>,
    lock: Lock,
    number: u32,
    count: u32,
) -> Result<Option<Box<(HeldKey, LockGuard)>>, Error> {
    let record = Record { count, limit: None, since: None };
    let Some(key) = map.try_hold(&shard_key(number), &record).await? else { return Ok(None) };
    match select(pin!(lock.acquire()), key.lost()).await {
        Either::Left((guard, _)) => Ok(Some(Box::new((key, guard?)))),
        Either::Right(_) => Ok(None),
    }
}
