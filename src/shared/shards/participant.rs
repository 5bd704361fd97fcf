//! Acquires the share of one process, and recalls the shards that exceed it.
//!
//! The driver of the claims runs it, because a share also changes while the program is in no call. The
//! driver has only a weak reference, so the last handle of the program still ends its node.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::FutureExt;
use parking_lot::Mutex;

use crate::client::extension::Process;
use crate::shared::changes::Changes;
use crate::shared::driver::Background;
use crate::shared::error::{Error, Loss};
use crate::shared::guards::ClaimClient;
use crate::shared::map::{HeldKey, Map};
use crate::{RequestError, monotonic_time};

use super::MAX_SHARDS;
use super::calls::{CallGuard, Calls};
use super::division::{Division, Record, seat_key};
use super::holdings::{Grant, Holdings, Setback, warn};

/// Time without a call of `acquire` after which a process counts as busy with the shards that it has.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time until the next attempt after an outage, after another process has taken a shard first, and after the
/// program has dropped a shard by itself.
const RETRY_TIME: Duration = Duration::from_millis(200);
/// Time after an outage in which a process takes only its former shards, unless the others have returned.
const RETURN_TIME: Duration = Duration::from_secs(3);

/// A call of `acquire`.
type GrantSender = oneshot::Sender<Result<Grant, Error>>;
/// The error is that of each further `acquire`.
type SharedParticipant = Mutex<Result<Participant, Error>>;

/// The process takes part until this is dropped.
pub struct Participation {
    process: Process,
    state: Arc<SharedParticipant>,
}

impl Participation {
    pub fn new(client: ClaimClient, name: &str, count: u32) -> Arc<Participation> {
        let (process, name) = (client.requester.handle.process(), format!("shards:{name}"));
        let state = Arc::new(Participant::new(client, name, count).into());
        Arc::new(Participation { process, state })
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
        let (waiter, grant) = oneshot::channel();
        self.with(|participant| participant.add_waiter(waiter, &self.state))??;
        grant.await.unwrap_or(Err(Error::Lost(Loss::Ended)))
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

/// The end of a call.
enum SeatEvent {
    Changed(Result<Changes<Record>, Error>),
    Seated(Result<Box<HeldKey>, Error>),
    SeatLost,
}

struct Seat {
    /// The value that was sent last.
    limit: Option<u32>,
    /// The first token and the latest guard, after the first reply.
    held: Option<(u64, HeldKey)>,
    /// Holds the key, or waits for its loss.
    call: CallGuard,
}

/// The wait for the other processes after an outage.
struct Comeback {
    /// The number of processes before the outage.
    seats: usize,
    /// `None` until this process has its seat again.
    ends_at: Option<Duration>,
}

struct Participant {
    count: u32,
    client: ClaimClient,
    map: Map<Record>,
    /// A random number, which stays the same after an outage.
    process: u64,
    /// Wakes the driver. `None` before the first `acquire`.
    waker: Option<Waker>,
    calls: Calls<SeatEvent>,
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
    holdings: Holdings,
    /// Set after the loss of the seat.
    comeback: Option<Comeback>,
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
        let request_time = client.requester.handle.request_time();
        client.requester = client.requester.within(None);
        let mut for_keys = client.clone();
        for_keys.watchdog = None;
        let map = Map::new(for_keys, name.into());
        Ok(Participant {
            holdings: Holdings::new(client.clone(), map.clone(), count, request_time),
            map,
            count,
            client,
            process,
            waker: None,
            timers: Vec::new(),
            calls: Calls::new(),
            waiters: VecDeque::new(),
            failure: None,
            asked_at: None,
            seat: None,
            watch: None,
            division: Division::default(),
            comeback: None,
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
        self.comeback.take_if(|it| it.ends_at.is_some_and(|at| at <= now));
        let mut next_at = self.decide(now).unwrap_or_else(|error| {
            self.on_error(error, now);
            Some(now)
        });
        while let Some(event) = self.calls.next_event(context) {
            next_at = Some(now);
            self.on_event(event, now).unwrap_or_else(|error| self.on_error(error, now));
        }
        while let Some(result) = self.holdings.poll(context, now) {
            next_at = Some(now);
            result.unwrap_or_else(|setback| self.on_setback(setback, now));
        }
        let is_busy_at = self.asked_at.filter(|_| self.waiters.is_empty()).map(|at| at + PATIENCE);
        let comeback_ends_at = self.comeback.as_ref().and_then(|it| it.ends_at);
        let timers = self.timers.iter().map(|(at, _)| *at);
        [next_at, is_busy_at, comeback_ends_at, self.retry_at]
            .into_iter()
            .flatten()
            .chain(timers)
            .min()
    }

    fn on_event(&mut self, event: SeatEvent, now: Duration) -> Result<(), Error> {
        match event {
            SeatEvent::Changed(changes) => {
                self.watch = None;
                self.division.update(changes?);
                self.refused.clear();
                self.has_logged_outage = false;
            }
            SeatEvent::Seated(key) => {
                let (Some(mut seat), key) = (self.seat.take(), key?) else { return Ok(()) };
                seat.call = self.calls.start(key.lost().map(|_| SeatEvent::SeatLost));
                seat.held = Some((seat.held.map_or(key.token(), |(since, _)| since), *key));
                self.seat = Some(seat);
                self.comeback
                    .iter_mut()
                    .for_each(|it| _ = it.ends_at.get_or_insert(now + RETURN_TIME));
            }
            SeatEvent::SeatLost => {
                let earlier = self.comeback.as_ref().map_or(0, |it| it.seats);
                let seats = earlier.max(self.division.seats());
                (self.seat, self.comeback) = (None, Some(Comeback { seats, ends_at: None }));
            }
        }
        Ok(())
    }

    fn on_setback(&mut self, setback: Setback, now: Duration) {
        match setback {
            Setback::Refused(number) => {
                self.refused.insert(number);
                self.retry_at.get_or_insert(now + RETRY_TIME);
            }
            // Work that ends at once would be a busy loop.
            Setback::Dropped => self.pause(now),
            Setback::Error(error) => self.on_error(error, now),
        }
    }

    fn pause(&mut self, now: Duration) {
        self.is_paused = true;
        self.retry_at.get_or_insert(now + RETRY_TIME);
    }

    fn on_error(&mut self, error: Error, now: Duration) {
        if !error.is_outage() && !matches!(error, Error::Lost(cause) if cause != Loss::Watchdog) {
            return self.fail(error);
        }
        self.pause(now);
        if error.is_outage() && !std::mem::replace(&mut self.has_logged_outage, true) {
            warn(format!("waiting for {:?} in an outage: {error}", self.map.name));
        }
    }

    /// Recalls all shards, and takes no further part until an `acquire` after this error.
    fn fail(&mut self, error: Error) {
        self.holdings.keep_at_most(0, monotonic_time());
        (self.asked_at, self.seat, self.watch, self.comeback) = (None, None, None, None);
        let has_left = error == Error::Lost(Loss::Ended);
        if has_left || self.waiters.is_empty() && self.failure.is_none() {
            self.failure = Some(error.clone());
        }
        self.waiters.drain(..).for_each(|waiter| _ = waiter.send(Err(error.clone())));
    }

    /// Returns when a shard needs the next round.
    fn decide(&mut self, now: Duration) -> Result<Option<Duration>, Error> {
        if self.asked_at.is_none() {
            self.holdings.drop_unused();
        }
        // If only a stuck shard is left, room in this share would keep the others from taking it.
        let is_blocked = self.holdings.is_stuck() && self.takeable().iter().all(Vec::is_empty);
        let limit = (self.asked_at.is_none() || is_blocked).then(|| self.holdings.kept() as u32);
        if limit == Some(0) && self.asked_at.is_none() {
            (self.seat, self.watch, self.comeback) = (None, None, None);
        } else if !self.is_paused {
            self.keep_seat(limit);
        }
        if let Some(&(since, _)) = self.seat.as_ref().and_then(|seat| seat.held.as_ref()) {
            if let Some(other) = self.division.earlier_count(self.count, since) {
                return Err(Error::Value(format!(
                    "this process divides {:?} into {} shards, but an earlier one divides it into \
                     {other}; to change the count, stop all processes, and let the leases of killed ones end",
                    self.map.name, self.count
                )));
            }
            self.follow_share(since, now);
        }
        while !self.waiters.is_empty()
            && let Some(grant) = self.holdings.grant(now)
        {
            let _ = self.waiters.pop_front().expect("a waiter").send(Ok(grant));
        }
        self.holdings.on_time(!self.is_paused, now)
    }

    /// Holds the seat with this limit, and watches the map.
    fn keep_seat(&mut self, limit: Option<u32>) {
        if self.seat.as_ref().is_none_or(|seat| seat.limit != limit) {
            let held = self.seat.take().and_then(|seat| seat.held);
            let record = Record {
                count: self.count,
                limit,
                since: held.as_ref().map(|it| it.0),
                order: Some(self.process),
            };
            let (map, key) = (self.map.clone(), seat_key(self.process));
            let call = self.calls.start(async move {
                SeatEvent::Seated(map.hold(&key, &record).await.map(Box::new))
            });
            self.seat = Some(Seat { limit, held, call });
        }
        if self.watch.is_none() {
            let changes = self.map.changes_since(self.division.version);
            self.watch = Some(self.calls.start(changes.map(SeatEvent::Changed)));
        }
    }

    /// Recalls the shards beyond the share of the seat with this first version, or asks for further ones.
    fn follow_share(&mut self, since: u64, now: Duration) {
        let Some(share) = self.division.share(self.count, since) else { return };
        self.holdings.keep_at_most(share.size, now);
        let missing = share.size.saturating_sub(self.holdings.kept());
        if missing == 0 || self.is_paused || self.waiters.is_empty() {
            return;
        }
        let [former, mut others] = self.takeable();
        if self.comeback.as_ref().is_some_and(|it| self.division.seats() < it.seats) {
            others.clear();
        }
        share.rotate(&mut others);
        let wanted = former.into_iter().chain(others).filter(|it| !self.refused.contains(it));
        wanted.take(missing).for_each(|number| self.holdings.reserve(number, &self.division));
    }

    /// Returns the former shards for which this process may ask, and the other ones.
    fn takeable(&self) -> [Vec<u32>; 2] {
        let former = self.holdings.former(&self.division);
        let mut others = self.division.free(self.count);
        others.retain(|number| !former.contains(number));
        let mut lists = [Vec::from_iter(former), others];
        lists.iter_mut().for_each(|list| list.retain(|it| self.holdings.may_ask_for(*it)));
        lists
    }
}
