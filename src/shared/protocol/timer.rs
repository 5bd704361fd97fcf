//! The state of one claim at its client. It has no thread and no clock: the time and the replies of
//! the cluster are its inputs.
//!
//! ```text
//!   waiting ─► held until a deadline ─► releasing ─► released
//!                │   ▲ confirmed                        ▲
//!                └─► lost ──────────────────────────────┘ after the grace period
//! ```
//!
//! The cluster has confirmed a claim at some time after the request was sent. So the deadline counts
//! from the sending, and a slow reply cannot extend it.

use std::time::Duration;

/// The shortest lock delay. Busy hosts and slow disks add to a failover, whatever the config says.
const MIN_LOCK_DELAY: Duration = Duration::from_millis(900);
/// The shortest lease of a remote client that sets none.
const MIN_DEFAULT_LEASE: Duration = Duration::from_secs(5);

/// The times of a claim. It survives a failover that takes less than `validity - interval`.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Time after which the client confirms the claim again.
    interval: Duration,
    /// Time for which the owner relies on a confirmation.
    validity: Duration,
    /// Time that the owner has afterwards to stop its work.
    grace: Duration,
}

impl Limits {
    /// The cluster time never runs faster than the clocks, so the lease lasts longer than `total`.
    /// The default lease survives an outage of 2 s, and leaves 0.9 s for the election and the renewal.
    pub fn of_lease(ttl: Duration) -> Limits {
        Limits { interval: ttl / 6, validity: ttl / 4 * 3, grace: ttl / 4 }
    }

    /// The claim survives two rounds of an election, and pauses that are shorter than about the
    /// failure timeout.
    pub fn of_member(election_timeout: Duration, failure_timeout: Duration) -> Limits {
        let ninth = MIN_LOCK_DELAY.max(election_timeout * 3).max(failure_timeout) / 9;
        Limits { interval: ninth, validity: ninth * 8, grace: ninth }
    }

    /// Returns the time after a confirmation at which the next owner may start.
    pub fn total(&self) -> Duration {
        self.validity + self.grace
    }
}

/// Returns a lease that survives three election timeouts. A remote client needs two of them to give
/// up a silent node.
pub fn default_lease(election_timeout: Duration) -> Duration {
    MIN_DEFAULT_LEASE.max(election_timeout * 6)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// The deadline has no meaning yet, because nobody relies on the claim.
    Waiting,
    Held,
    Lost {
        release_at: Duration,
    },
    /// The release waits behind the last writes of the owner, so the confirmations continue.
    Releasing,
    Released,
}

/// Whether the caller receives a claim that the cluster has granted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Start {
    Started,
    NeedsConfirmation,
    HasEnded,
}

#[derive(Clone, Debug)]
pub struct ClaimTimer {
    pub limits: Limits,
    phase: Phase,
    /// When the last successful confirmation was sent.
    confirmed_at: Duration,
}

impl ClaimTimer {
    /// The command that creates the claim is its first confirmation.
    pub fn new(limits: Limits, sent_at: Duration) -> ClaimTimer {
        ClaimTimer { limits, phase: Phase::Waiting, confirmed_at: sent_at }
    }

    fn deadline(&self) -> Duration {
        self.confirmed_at.saturating_add(self.limits.validity)
    }

    fn check_deadline(&mut self, now: Duration) {
        if self.phase == Phase::Held && now >= self.deadline() {
            self.on_ended(now);
        }
    }

    /// Starts a granted claim, unless it would be lost soon. If the caller has just confirmed it,
    /// another confirmation would be as slow, so any time that is left is enough.
    pub fn start(&mut self, is_just_confirmed: bool, now: Duration) -> Start {
        let needed = if is_just_confirmed { Duration::ZERO } else { self.limits.validity / 2 };
        match self.phase {
            Phase::Waiting if self.deadline().saturating_sub(now) > needed => {
                self.phase = Phase::Held;
                Start::Started
            }
            Phase::Waiting => Start::NeedsConfirmation,
            _ => Start::HasEnded,
        }
    }

    /// Returns for how long the owner may rely on the claim. Once it is zero, it stays zero.
    pub fn time_left(&mut self, now: Duration) -> Duration {
        self.check_deadline(now);
        if self.phase == Phase::Held { self.deadline() - now } else { Duration::ZERO }
    }

    /// Records that the claim existed at some time after `sent_at`.
    pub fn on_confirmed(&mut self, sent_at: Duration, now: Duration) {
        self.check_deadline(now);
        self.extend(sent_at);
    }

    /// Like `on_confirmed`, for a confirmation that may have arrived long ago. So it also counts after
    /// the deadline, unless a call has already noticed the loss.
    pub fn extend(&mut self, confirmed_at: Duration) {
        self.confirmed_at = self.confirmed_at.max(confirmed_at);
    }

    /// Records that the claim has ended, or cannot be confirmed. It may still exist in the cluster,
    /// where a release frees it at once. So the release waits until the owner has stopped its work.
    pub fn on_ended(&mut self, now: Duration) {
        self.end_within(Duration::MAX, now);
    }

    /// Like `on_ended`, with a limit for the grace period.
    pub fn end_within(&mut self, limit: Duration, now: Duration) {
        self.phase = match self.phase {
            Phase::Waiting | Phase::Held => {
                Phase::Lost { release_at: now.saturating_add(self.limits.grace.min(limit)) }
            }
            Phase::Releasing => Phase::Released,
            phase => phase,
        };
    }

    /// Records that the owner sends the release itself.
    pub fn on_releasing(&mut self, now: Duration) {
        self.check_deadline(now);
        let was_held = matches!(self.phase, Phase::Held | Phase::Releasing);
        self.phase = if was_held { Phase::Releasing } else { Phase::Released };
    }

    pub fn interval(&self) -> Duration {
        self.limits.interval
    }

    /// Returns when the claim needs its next confirmation.
    pub fn confirm_at(&self) -> Option<Duration> {
        let is_needed = matches!(self.phase, Phase::Waiting | Phase::Held | Phase::Releasing);
        is_needed.then(|| self.confirmed_at.saturating_add(self.limits.interval))
    }

    /// Returns when the claim is lost or needs its release, unless there is another input.
    pub fn ends_at(&self) -> Duration {
        match self.phase {
            Phase::Held => self.deadline(),
            Phase::Lost { release_at } => release_at,
            _ => Duration::MAX,
        }
    }

    /// Returns `true` once, when the grace period of a lost claim has passed.
    pub fn take_due_release(&mut self, now: Duration) -> bool {
        let is_due = matches!(self.phase, Phase::Lost { release_at } if release_at <= now);
        if is_due {
            self.phase = Phase::Released;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn held(limits: Limits) -> ClaimTimer {
        let mut timer = ClaimTimer::new(limits, ms(0));
        assert_eq!(timer.start(false, ms(0)), Start::Started);
        timer
    }

    #[test]
    fn a_lost_claim_is_not_confirmed_again_and_is_released_after_the_grace_period() {
        let mut timer = held(Limits::of_lease(ms(400)));
        assert_eq!(timer.confirm_at(), Some(ms(400) / 6));
        // This reply is the first input after the deadline.
        timer.on_confirmed(ms(290), ms(300));
        assert_eq!(timer.time_left(ms(300)), ms(0));
        assert_eq!(timer.confirm_at(), None);
        assert_eq!([399, 400, 401].map(|at| timer.take_due_release(ms(at))), [false, true, false]);
    }

    #[test]
    fn a_waiter_survives_an_outage_but_needs_a_confirmation_to_start() {
        let mut timer = ClaimTimer::new(Limits::of_lease(ms(400)), ms(0));
        assert_eq!(timer.confirm_at(), Some(ms(400) / 6));
        assert_eq!(timer.start(true, ms(9_000)), Start::NeedsConfirmation);
        timer.on_confirmed(ms(9_000), ms(9_200));
        assert_eq!(timer.start(false, ms(9_200)), Start::NeedsConfirmation);
        assert_eq!(timer.start(true, ms(9_200)), Start::Started);
        assert_eq!(timer.time_left(ms(9_200)), ms(100));
    }

    proptest! {
        #[test]
        fn the_default_limits_survive_two_election_timeouts(
            election_ms in 3..600_000_u64,
            failure_ms in 20..600_000_u64,
        ) {
            let member = Limits::of_member(ms(election_ms), ms(failure_ms));
            for limits in [member, Limits::of_lease(default_lease(ms(election_ms)))] {
                let mut timer = held(limits);
                let answered_at = limits.interval + ms(2 * election_ms);
                timer.on_confirmed(limits.interval, answered_at);
                prop_assert!(!timer.time_left(answered_at).is_zero());
            }
        }

        /// The cluster ends the claim at any time, and the next owner starts after `total`, or when
        /// the release arrives. Requests and replies take any time, and the owner pauses.
        #[test]
        fn an_owner_has_lost_its_claim_before_the_next_one_starts(
            ends_at in 0..3_000_u64,
            steps in prop::collection::vec((1..150_u64, 0..400_u64, 0..700_u64), 1..200),
        ) {
            let limits = Limits::of_member(ms(300), ms(200));
            let (mut timer, mut now, mut replies) = (held(limits), ms(0), Vec::new());
            let (mut next_starts_at, mut was_lost) = (ms(ends_at) + limits.total(), false);
            for (pause, there, back) in steps {
                now += ms(pause);
                for (_, sent_at, exists) in replies.extract_if(.., |(at, _, _)| *at <= now) {
                    if exists { timer.on_confirmed(sent_at, now) } else { timer.on_ended(now) }
                }
                let arrives_at = now + ms(there);
                let left = timer.time_left(now);
                if timer.confirm_at().is_some_and(|at| at <= now) {
                    prop_assert!(!was_lost);
                    replies.push((arrives_at + ms(back), now, arrives_at < ms(ends_at)));
                } else if timer.take_due_release(now) {
                    next_starts_at = next_starts_at.min(arrives_at);
                }
                let is_in_time = now + left + limits.grace <= next_starts_at;
                prop_assert!(left.is_zero() || !was_lost && is_in_time);
                was_lost = left.is_zero();
            }
        }
    }
}
