//! Confirms the claims of a client, learns of their loss, and repeats their releases until these are
//! committed.
//!
//! A client can have thousands of claims. So they share their confirmations and one watch, and are
//! visited together when the first of them is due.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::RequestError;
use crate::client::Output;
use crate::shared::error::{Error, Loss};
use crate::shared::format::{Action, ClaimId, End, Fate, Query, Revocations, Target, Text};
use crate::shared::reply;

use super::claim::{LocalClaim, MemberSession, Release};
use super::keys::HeldKeys;
use super::outbox::{Purpose, ROUND, Request, RequestId, Task, TaskList, Topic};
use super::terms::{Facts, Terms};
use super::timer::{ClaimTimer, Limits, Start};

/// Maximum number of claims in one confirmation, which then has about 11 kB. It falls if the node refuses
/// this size.
const MAX_CONFIRMED: usize = 256;
/// The pause after a failed request, and before the first watch. Most claims have ended by then.
const PAUSE: Duration = Duration::from_millis(10);
/// The pause after a watch that the cluster has refused.
const WATCH_PAUSE: Duration = Duration::from_secs(1);
/// The time after which the owner of a lock that had to wait tells the cluster of its start.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(100);
/// The time for which a lost key stays after the end of an outage.
const LINGER: Duration = Duration::from_secs(1);

pub struct LocalClaims {
    client: u64,
    pub member: Option<Text>,
    last_clock: u64,
    by_id: BTreeMap<ClaimId, LocalClaim>,
    pub keys: HeldKeys,
    /// No claim is due earlier.
    visit_at: Duration,
    /// The number of pending confirmations for the claims of the member, and for those with leases.
    confirming: [usize; 2],
    /// No confirmation starts before this time.
    paused_until: Duration,
    max_confirmed: usize,
    /// The pending watch for revocations, and the session that it covers.
    watch: Option<(RequestId, Option<u64>)>,
    watch_at: Duration,
    /// The number of the last revocation that the watch has returned.
    revoked_until: u64,
    /// Why the cluster no longer had a job that the program has finished without waiting.
    pub finished_job_loss: Option<Loss>,
}

impl LocalClaims {
    pub fn new(client: u64, member: Option<Text>) -> LocalClaims {
        LocalClaims {
            client,
            member,
            last_clock: 0,
            by_id: BTreeMap::new(),
            keys: HeldKeys::default(),
            visit_at: Duration::MAX,
            confirming: [0; 2],
            paused_until: Duration::ZERO,
            max_confirmed: MAX_CONFIRMED,
            watch: None,
            watch_at: Duration::ZERO,
            revoked_until: 0,
            finished_job_loss: None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub fn has_delayed_report(&self) -> bool {
        self.by_id.values().any(|it| it.reports_done() && it.repeats_release)
    }

    pub fn deadline(&self) -> Duration {
        self.visit_at
    }

    /// Changes a claim, and does what follows from the change.
    fn update<T>(
        &mut self,
        id: ClaimId,
        facts: &Facts,
        outbox: &mut TaskList,
        change: impl FnOnce(&mut LocalClaim) -> T,
    ) -> Option<T> {
        let claim = self.by_id.get_mut(&id)?;
        let was_held = claim.started_at.is_some() && claim.loss.is_none();
        claim.refresh(facts);
        let result = change(claim);
        claim.lost_at = claim.lost_at.or(claim.loss.map(|_| facts.now));
        if was_held && claim.loss.is_some() {
            outbox.push(Task::WakeLost(id));
        }
        if claim.timer.take_due_release(facts.now) {
            claim.plan_release(claim.unfinished(End::NotDone), facts.now);
        }
        let due_end = match claim.release {
            Release::Due { end, at } => (at <= facts.now).then_some(end),
            Release::Lingering { until: Some(at) } => (at <= facts.now).then_some(End::Unused),
            _ => None,
        };
        if let Some(end) = due_end {
            claim.release = Release::Sent(end);
            let release = Request::Command(Action::Release { id, end });
            outbox.send(release, None, Purpose::LocalClaims(Topic::Release(id)));
        }
        if let Some((_, unix_us)) = claim.announcement.take_if(|(at, _)| *at <= facts.now) {
            let start = Request::Urgent(Action::Start { id, unix_us });
            outbox.send(start, None, Purpose::LocalClaims(Topic::Start));
        }
        // The end of a pending confirmation causes a visit.
        let may_confirm = self.confirming[usize::from(claim.session.is_none())] == 0;
        let confirm_at = claim.confirm_at().filter(|_| may_confirm).unwrap_or(Duration::MAX);
        self.visit_at = self.visit_at.min(claim.due_at()).min(confirm_at.max(self.paused_until));
        if claim.release == Release::Finished && !claim.has_handle {
            self.by_id.remove(&id);
        }
        Some(result)
    }

    pub fn on_time(&mut self, facts: &Facts, outbox: &mut TaskList) {
        if facts.now < self.visit_at {
            return;
        }
        if facts.now >= self.paused_until {
            self.confirm(false, facts, outbox);
            self.confirm(true, facts, outbox);
        }
        self.visit_at = Duration::MAX;
        for id in Vec::from_iter(self.by_id.keys().copied()) {
            self.update(id, facts, outbox, |_| {});
        }
        self.watch(facts, outbox);
    }

    /// Confirms the claims of one kind if any of them is due. If this fails, they are lost at their
    /// deadlines.
    fn confirm(&mut self, has_lease: bool, facts: &Facts, outbox: &mut TaskList) {
        let due_times = || {
            let of_kind = self.by_id.iter().filter(|(_, it)| it.session.is_none() == has_lease);
            of_kind.filter_map(|(id, it)| Some((*id, it.confirm_at()?, it.timer.interval())))
        };
        let pending = &mut self.confirming[usize::from(has_lease)];
        if *pending > 0 || !due_times().any(|(_, at, _)| at <= facts.now) {
            return;
        }
        let soon =
            due_times().filter(|(_, at, interval)| at.saturating_sub(facts.now) <= *interval / 2);
        for ids in Vec::from_iter(soon.map(|(id, ..)| id)).chunks(self.max_confirmed) {
            let topic = Topic::Confirmation { ids: ids.to_vec(), has_lease, sent_at: facts.now };
            outbox.send(confirmation(ids.to_vec(), has_lease), None, Purpose::LocalClaims(topic));
            *pending += 1;
        }
    }

    /// Keeps one watch pending while a claim is granted.
    fn watch(&mut self, facts: &Facts, outbox: &mut TaskList) {
        let held = || self.by_id.values().filter(|it| it.is_granted && it.loss.is_none());
        if self.watch.is_some() || held().next().is_none() {
            return;
        }
        if facts.now < self.watch_at {
            self.visit_at = self.visit_at.min(self.watch_at);
            return;
        }
        let number = held().find_map(|it| Some(it.session?.number));
        let (client, after, session) =
            (self.client, self.revoked_until, self.member.clone().zip(number));
        let watch = Request::Watch(Query::Revoked { client, after, session });
        self.watch = Some((
            outbox.send(watch, Some(ROUND), Purpose::LocalClaims(Topic::Revocations)),
            number,
        ));
    }

    pub fn on_reply(
        &mut self,
        topic: Topic,
        reply: Result<Output, Error>,
        facts: &Facts,
        outbox: &mut TaskList,
    ) {
        match topic {
            Topic::Confirmation { ids, has_lease, sent_at } => {
                self.confirming[usize::from(has_lease)] -= 1;
                if self.confirming[usize::from(has_lease)] == 0 {
                    self.visit_at = self.visit_at.min(facts.now);
                }
                match reply.and_then(|it| read_fates(&it, has_lease)) {
                    Ok(fates) => ids.into_iter().zip(fates).for_each(|(id, fate)| {
                        self.on_fate(id, fate, sent_at, facts, outbox);
                    }),
                    Err(error) => self.on_unconfirmed(&ids, &error, facts, outbox),
                }
            }
            Topic::Release(id) => {
                let is_repeated = reply.as_ref().is_err_and(|error| error.is_outage());
                if self.by_id.get(&id).is_some_and(LocalClaim::reports_done)
                    && let Ok(Some(fate)) = reply.and_then(|it| reply::of_command(&it))
                    && let Some(cause) = Loss::of(fate)
                {
                    self.finished_job_loss = Some(cause);
                }
                self.update(id, facts, outbox, |claim| {
                    claim.repeats_release = is_repeated;
                    claim.release = match claim.release {
                        Release::Sent(end) if is_repeated => {
                            Release::Due { end, at: facts.now + PAUSE }
                        }
                        _ => Release::Finished,
                    };
                });
            }
            Topic::Revocations => self.on_revocations(reply, facts, outbox),
            Topic::Start => {}
        }
    }

    /// Records the state of a claim at some time after `sent_at`.
    pub fn on_fate(
        &mut self,
        id: ClaimId,
        fate: Fate,
        sent_at: Duration,
        facts: &Facts,
        outbox: &mut TaskList,
    ) {
        self.update(id, facts, outbox, |claim| {
            match Loss::of(fate) {
                None => claim.timer.on_confirmed(sent_at, facts.now),
                Some(cause) => claim.lose(cause, facts.now),
            }
            if let Release::Lingering { until } = &mut claim.release {
                until.get_or_insert(facts.now + LINGER);
            }
        });
    }

    /// If a repetition would fail, too, the claims are lost at once.
    fn on_unconfirmed(
        &mut self,
        ids: &[ClaimId],
        error: &Error,
        facts: &Facts,
        outbox: &mut TaskList,
    ) {
        self.paused_until = facts.now + PAUSE;
        if matches!(error, Error::Request(RequestError::TooLarge { .. })) && ids.len() > 1 {
            self.max_confirmed = self.max_confirmed.min(ids.len().div_ceil(4));
        } else if !error.is_outage() {
            ids.iter()
                .for_each(|id| self.on_fate(*id, Fate::Exists(false), facts.now, facts, outbox));
        }
    }

    fn on_revocations(
        &mut self,
        reply: Result<Output, Error>,
        facts: &Facts,
        outbox: &mut TaskList,
    ) {
        let watched = self.watch.take().and_then(|(_, session)| session);
        self.visit_at = self.visit_at.min(facts.now);
        let Revocations { claims, has_session_ended } =
            match reply.and_then(|it| reply::answer(&it)) {
                Ok(Some(revocations)) => revocations,
                result => {
                    let is_outage = result.is_err_and(|error| error.is_outage());
                    self.watch_at = facts.now + if is_outage { PAUSE } else { WATCH_PAUSE };
                    return;
                }
            };
        for (number, id, cause) in claims {
            self.revoked_until = self.revoked_until.max(number);
            self.on_lost(id, cause.into(), facts, outbox);
        }
        let has_ended = |it: &LocalClaim| it.session.is_some_and(|it| Some(it.number) == watched);
        let ended = self.by_id.iter().filter(|(_, it)| has_session_ended && has_ended(it));
        for id in Vec::from_iter(ended.map(|(id, _)| *id)) {
            self.on_lost(id, Loss::Outage, facts, outbox);
        }
    }
}

/// The steps of one claim.
impl LocalClaims {
    /// Adds a claim whose command is about to be sent.
    pub fn add(
        &mut self,
        target: &Target,
        terms: &Terms,
        session: Option<MemberSession>,
        facts: &Facts,
    ) -> ClaimId {
        self.last_clock = facts.unix_us.max(self.last_clock + 1);
        let id = (self.last_clock, self.client);
        let limits = terms.lease.map_or(terms.member_limits, Limits::of_lease);
        let claim = LocalClaim {
            timer: ClaimTimer::new(limits, facts.now),
            session,
            cluster_changes: facts.cluster_changes,
            watchdog: terms.watchdog.clone(),
            kept_alive_at: None,
            key: match target {
                Target::Key { map, key, .. } => Some((map.clone(), key.clone())),
                _ => None,
            },
            is_kept: false,
            is_granted: false,
            has_handle: true,
            is_gone: false,
            started_at: None,
            announcement: None,
            loss: None,
            lost_at: None,
            guards_work: matches!(target, Target::Lock { .. }),
            release: Release::Unsent,
            repeats_release: false,
        };
        self.by_id.insert(id, claim);
        id
    }

    /// Starts the confirmations.
    pub fn keep(&mut self, id: ClaimId, facts: &Facts, outbox: &mut TaskList) {
        self.update(id, facts, outbox, |claim| claim.is_kept = true);
    }

    /// Starts the confirmations and the watch. A claim can be broken while it waits for a lock delay, and
    /// then blocks its lock like any other.
    pub fn on_granted(&mut self, id: ClaimId, facts: &Facts, outbox: &mut TaskList) {
        let session = self.update(id, facts, outbox, |claim| {
            (claim.is_kept, claim.is_granted) = (true, true);
            claim.session
        });
        let is_uncovered =
            |it: &mut (_, _)| session.flatten().is_some_and(|own| Some(own.number) != it.1);
        self.watch.take_if(is_uncovered).into_iter().for_each(|(id, _)| outbox.cancel(id));
        if self.watch.is_none() {
            self.visit_at = self.visit_at.min(self.watch_at.max(facts.now + PAUSE));
        }
    }

    /// Gives a granted claim to the program if this is possible. With `announces`, the cluster learns
    /// the time of this later, unless the claim ends soon.
    pub fn start(
        &mut self,
        id: ClaimId,
        (is_just_confirmed, announces): (bool, bool),
        facts: &Facts,
        outbox: &mut TaskList,
    ) -> Start {
        let started = self.update(id, facts, outbox, |claim| {
            let start = claim.timer.start(is_just_confirmed, facts.now);
            if start == Start::Started {
                claim.started_at = Some(facts.now);
                claim.announcement =
                    announces.then_some((facts.now + ANNOUNCE_AFTER, facts.unix_us));
            }
            (start, claim.key.clone().filter(|_| start == Start::Started))
        });
        let Some((start, key)) = started else { return Start::HasEnded };
        key.into_iter().for_each(|key| self.keys.on_started(key, id));
        start
    }

    pub fn time_left(
        &mut self,
        id: ClaimId,
        facts: &Facts,
        outbox: &mut TaskList,
    ) -> Result<Duration, Loss> {
        self.update(id, facts, outbox, |it| it.time_left(facts.now)).unwrap_or(Err(Loss::Ended))
    }

    pub fn keep_alive(&mut self, id: ClaimId, facts: &Facts, outbox: &mut TaskList) {
        self.update(id, facts, outbox, |claim| claim.kept_alive_at = Some(facts.now));
    }

    /// Returns whether the caller must send the release.
    pub fn start_release(
        &mut self,
        id: ClaimId,
        facts: &Facts,
        outbox: &mut TaskList,
    ) -> Result<bool, Loss> {
        if self.is_gone(id) {
            return Ok(false);
        }
        let result = self.update(id, facts, outbox, |claim| {
            claim.time_left(facts.now).map(|_| claim.give_up(facts.now)).map(|()| true)
        });
        self.on_guard_ended(id);
        result.unwrap_or(Err(Loss::Ended))
    }

    pub fn is_gone(&self, id: ClaimId) -> bool {
        self.by_id.get(&id).is_some_and(|claim| claim.is_gone)
    }

    pub fn on_gone(&mut self, id: ClaimId, facts: &Facts, outbox: &mut TaskList) {
        self.update(id, facts, outbox, |claim| {
            claim.end(facts.now);
            (claim.is_gone, claim.release) = (true, Release::Finished);
        });
    }

    pub fn on_lost(&mut self, id: ClaimId, cause: Loss, facts: &Facts, outbox: &mut TaskList) {
        self.update(id, facts, outbox, |claim| claim.lose(cause, facts.now));
    }

    /// Records that no wait and no guard refers to a claim any more.
    pub fn abandon(&mut self, id: ClaimId, end: End, facts: &Facts, outbox: &mut TaskList) {
        self.update(id, facts, outbox, |claim| {
            claim.give_up(facts.now);
            claim.announcement = None;
            claim.plan_release(end, facts.now);
        });
        self.on_guard_ended(id);
        self.update(id, facts, outbox, |claim| claim.has_handle = false);
    }

    fn on_guard_ended(&mut self, id: ClaimId) {
        if let Some(LocalClaim { key: Some(key), loss: Some(loss), .. }) = self.by_id.get(&id) {
            self.keys.on_ended(key, id, *loss);
        }
    }

    /// Ends all guards, and releases their claims. A lock that the program may still use gets neither a
    /// release nor a renewal, so it ends as after a crash.
    pub fn end_all(&mut self, facts: &Facts, outbox: &mut TaskList) {
        for id in Vec::from_iter(self.by_id.keys().copied()) {
            self.update(id, facts, outbox, |claim| {
                claim.end(facts.now);
                let has_failed = claim.loss != Some(Loss::Ended);
                let end = match claim.release {
                    Release::Sent(_) | Release::Finished => return,
                    Release::Due { end, .. } => end,
                    _ if claim.guards_work => {
                        return claim.timer.on_ended(facts.now);
                    }
                    _ => claim.unfinished(if has_failed { End::NotDone } else { End::Interrupted }),
                };
                claim.release = Release::Due { end, at: facts.now };
            });
        }
    }

    pub fn locks_in_use_for(&mut self, facts: &Facts, outbox: &mut TaskList) -> Option<Duration> {
        let of_member = self.by_id.iter().filter(|(_, it)| it.session.is_some() && it.guards_work);
        let ids = Vec::from_iter(of_member.map(|(id, _)| *id)).into_iter();
        let times =
            ids.filter_map(|id| self.update(id, facts, outbox, |it| it.in_use_for(facts.now)));
        times.max()
    }
}

/// Returns a renewal of leases, or a read that confirms the claims of a member.
pub fn confirmation(ids: Vec<ClaimId>, has_lease: bool) -> Request {
    if has_lease {
        Request::Urgent(Action::Renew { ids })
    } else {
        Request::Ask(Query::Fates { ids })
    }
}

/// Reads the reply to a command, or else the answer to a query.
pub fn read_fates(output: &Output, is_command: bool) -> Result<Vec<Fate>, Error> {
    reply::required(if is_command { reply::of_command(output)? } else { reply::answer(output)? })
}
