//! One claim that may exist in the cluster: why it is lost, and how far its release has come.

use std::sync::Arc;
use std::time::Duration;

use crate::shared::error::Loss;
use crate::shared::format::{End, Text};

use super::terms::{Facts, Watchdog};
use super::timer::ClaimTimer;

/// Time between the end of the watchdog and the release, in which other threads can stop their work.
const WATCHDOG_GRACE: Duration = Duration::from_millis(100);

/// The session that keeps a claim without a lease alive.
#[derive(Clone, Copy)]
pub struct MemberSession {
    pub number: u64,
    pub fencing_token: u64,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Release {
    Unsent,
    /// The key stays for a further `hold`. The time is known once the cluster answers again.
    Lingering {
        until: Option<Duration>,
    },
    Due {
        end: End,
        at: Duration,
    },
    Sent(End),
    /// The cluster no longer has the claim, or never answers again.
    Finished,
}

pub struct LocalClaim {
    pub timer: ClaimTimer,
    /// `None` for a lease.
    pub session: Option<MemberSession>,
    pub cluster_changes: u64,
    pub watchdog: Option<Arc<Watchdog>>,
    /// The last call of its own `keep_alive`.
    pub kept_alive_at: Option<Duration>,
    /// The map and the key that it holds.
    pub key: Option<(Text, Text)>,
    /// Whether it needs confirmations. A member that waits needs none.
    pub is_kept: bool,
    /// Whether another client can revoke it.
    pub is_granted: bool,
    /// Whether a wait or a guard refers to it.
    pub has_handle: bool,
    /// Whether a command of the program has removed it.
    pub is_gone: bool,
    /// When the program has received it.
    pub started_at: Option<Duration>,
    /// When to tell the cluster of the start, and the wall clock of the start.
    pub announcement: Option<(Duration, u64)>,
    pub loss: Option<Loss>,
    pub lost_at: Option<Duration>,
    /// Whether it is a lock that the program has neither released nor dropped.
    pub guards_work: bool,
    pub release: Release,
    /// Whether its last release has failed in an outage, so that it is sent again.
    pub repeats_release: bool,
}

impl LocalClaim {
    /// Extends or ends the claim, according to the facts.
    pub fn refresh(&mut self, facts: &Facts) {
        let standing = self.session.map(|session| {
            let standing = facts.standing.filter(|it| it.fencing_token == session.fencing_token)?;
            Some(standing.confirmed_at)
        });
        if let Some(Some(Some(confirmed_at))) = standing {
            self.timer.extend(confirmed_at);
        }
        let is_overdue = self.started_at.is_some() && self.timer.time_left(facts.now).is_zero();
        if standing == Some(None) || facts.cluster_changes != self.cluster_changes {
            self.lose(Loss::Outage, facts.now);
        } else if self.loss.is_none() && is_overdue {
            self.loss = Some(Loss::Outage);
        } else if self.watchdog_deadline() <= facts.now {
            self.lose(Loss::Watchdog, facts.now);
        }
    }

    pub fn lose(&mut self, cause: Loss, now: Duration) {
        let grace = match (self.started_at, *self.loss.get_or_insert(cause)) {
            (None, _) => Duration::ZERO,
            (_, Loss::Watchdog) => WATCHDOG_GRACE,
            _ => Duration::MAX,
        };
        self.timer.end_within(grace, now);
    }

    /// Ends the guard, and leaves the release to the caller.
    pub fn end(&mut self, now: Duration) {
        self.loss.get_or_insert(Loss::Ended);
        self.timer.on_releasing(now);
    }

    /// Records that the program has stopped its work, so that the release may follow at once.
    pub fn give_up(&mut self, now: Duration) {
        self.guards_work = false;
        self.end(now);
    }

    /// Returns for how long the next owner of its lock must still wait, if no confirmation follows.
    pub fn in_use_for(&self, now: Duration) -> Duration {
        self.lost_at.unwrap_or(now).saturating_add(self.timer.limits.total()).saturating_sub(now)
    }

    fn watchdog_deadline(&self) -> Duration {
        let watchdog = self.watchdog.as_ref().zip(self.started_at).filter(|_| self.loss.is_none());
        watchdog.map_or(Duration::MAX, |(watchdog, started_at)| {
            watchdog.deadline(started_at, self.kept_alive_at)
        })
    }

    pub fn time_left(&mut self, now: Duration) -> Result<Duration, Loss> {
        let left = self.timer.time_left(now).min(self.watchdog_deadline().saturating_sub(now));
        self.loss.map_or(Ok(left), Err)
    }

    /// Plans the release, unless there is one. After an outage, a release before the next `hold` would
    /// remove the key of a healthy process for a moment.
    pub fn plan_release(&mut self, end: End, now: Duration) {
        if self.release == Release::Unsent {
            self.release = match (&self.key, self.loss) {
                (Some(_), Some(Loss::Outage)) => Release::Lingering { until: None },
                _ => Release::Due { end, at: now },
            };
        }
    }

    /// Returns whether the cluster has yet to confirm that its job is done.
    pub fn reports_done(&self) -> bool {
        matches!(self.release, Release::Due { end: End::Done, .. } | Release::Sent(End::Done))
    }

    /// Returns the end of a claim that the program has not finished.
    pub fn unfinished(&self, end: End) -> End {
        if self.started_at.is_some() { end } else { End::Unused }
    }

    /// Returns when it needs a request that confirms it, or that shows the end of an outage.
    pub fn confirm_at(&self) -> Option<Duration> {
        match self.release {
            Release::Lingering { until: None } => Some(Duration::ZERO),
            Release::Finished => None,
            // The heartbeats of the leader confirm the claims of a session.
            _ => self.timer.confirm_at().filter(|_| self.is_kept && self.session.is_none()),
        }
    }

    /// Returns when it needs anything other than a confirmation.
    pub fn due_at(&self) -> Duration {
        let release_at = match self.release {
            Release::Lingering { until: Some(at) } | Release::Due { at, .. } => at,
            _ => Duration::MAX,
        };
        let announce_at = self.announcement.map_or(Duration::MAX, |(at, _)| at);
        self.timer.ends_at().min(self.watchdog_deadline()).min(release_at).min(announce_at)
    }
}
