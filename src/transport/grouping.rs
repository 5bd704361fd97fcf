//! Finds out whether a path drops groups of datagrams (segmentation offload).
//!
//! A group stays one packet until a network interface splits it. Some virtual interfaces drop such
//! a packet without reporting an error.
//!
//! After a loss, a link that has a group to send adds a *round* of four probes: a group of two, and
//! then two single ones. If only the single probes are answered, the round has failed, and the next
//! one follows immediately. After `MAX_FAILED_ROUNDS`, the link sends its datagrams one by one. The
//! rounds continue once per second, and any answer to a grouped probe enables groups again.
//!
//! Other causes of loss do not have this pattern:
//!
//! - A peer that is down answers no probe.
//! - A queue without room for the group has no room for both single probes after it. The same holds
//!   for a path that drops datagrams of this length.
//! - Random losses of any rate fail a round with at most a quarter of the probability that its
//!   group is answered. So at most one in ten million checks has a wrong result.

use crate::types::ids::Time;

/// Number of the first probe. The probes of `path` never reach it.
const FIRST_NUMBER: u64 = 1 << 62;
/// Number of probes in a round.
const ROUND_LEN: u64 = 4;
/// Maximum length of a probe. Two of the longest datagrams on loopback do not fit into a group.
const MAX_PROBE_BYTES: usize = 8_900;
/// Two probes of this length exceed an Ethernet frame.
const HALF_FRAME_BYTES: usize = 800;
/// Number of failed rounds after which groups count as dropped.
const MAX_FAILED_ROUNDS: u32 = 10;
/// Minimum time between two checks. Probes take bandwidth from a slow link that is full.
const CHECK_EVERY_US: u64 = 5_000_000;
/// The same after a failed round.
const RECHECK_EVERY_US: u64 = 1_000_000;
/// Minimum time between two warnings about one path.
const WARN_EVERY_US: u64 = 600_000_000;

/// Probes to send now. They have consecutive numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Round {
    /// Number of the first grouped probe.
    pub(super) number: u64,
    /// Length of each of the two grouped datagrams.
    pub(super) grouped_bytes: usize,
    /// Length of each of the two single datagrams, or 0 for the minimum length.
    pub(super) single_bytes: usize,
}

/// Decides whether the datagrams to one address may be sent in groups.
#[derive(Debug, Default)]
pub(super) struct GroupCheck {
    /// Whether data was lost since a grouped probe was answered. Other paths get no probes, because
    /// they would delay the heartbeats on a slow link.
    has_loss: bool,
    sent_rounds: u64,
    /// Bitmap of the answered probes of the last round.
    answered: u8,
    /// Number of failed rounds since a grouped probe was answered, up to `MAX_FAILED_ROUNDS`.
    failed_rounds: u32,
    /// Whether the next round follows immediately.
    is_round_due: bool,
    check_at: Time,
    needs_warning: bool,
    warn_at: Time,
}

impl GroupCheck {
    /// Returns whether datagrams may be sent in groups.
    pub(super) fn allows_groups(&self) -> bool {
        self.failed_rounds < MAX_FAILED_ROUNDS
    }

    /// Records that data was lost on the path.
    pub(super) fn on_loss(&mut self) {
        self.has_loss = true;
    }

    /// Returns the round that is due. `has_group` returns whether the datagrams of this flush can
    /// form a group. `datagram_bytes` is the maximum length of a datagram on the path.
    pub(super) fn poll(
        &mut self,
        has_group: impl FnOnce() -> bool,
        datagram_bytes: usize,
        now: Time,
    ) -> Option<Round> {
        let is_check_due = self.has_loss && now >= self.check_at && has_group();
        if !std::mem::take(&mut self.is_round_due) && !is_check_due {
            return None;
        }
        let number = FIRST_NUMBER + ROUND_LEN * self.sent_rounds;
        self.sent_rounds += 1;
        let pause_us = if self.failed_rounds == 0 { CHECK_EVERY_US } else { RECHECK_EVERY_US };
        (self.answered, self.check_at) = (0, now.plus(pause_us));
        // Some paths drop only groups that are longer than a datagram may be.
        let half_bytes = (datagram_bytes / 2 + 64).max(HALF_FRAME_BYTES);
        let grouped_bytes = half_bytes.min(datagram_bytes).min(MAX_PROBE_BYTES);
        // Padding is wasted while groups arrive.
        let single_bytes = if self.failed_rounds == 0 { 0 } else { grouped_bytes };
        Some(Round { number, grouped_bytes, single_bytes })
    }

    /// Processes the answer to a probe. Ignores the numbers of other probes.
    pub(super) fn on_answer(&mut self, number: u64) {
        let Some(offset) = number.checked_sub(FIRST_NUMBER) else { return };
        let (round, position) = (offset / ROUND_LEN, offset % ROUND_LEN);
        if round < self.sent_rounds && position < 2 {
            self.failed_rounds = 0;
            (self.has_loss, self.is_round_due, self.needs_warning) = (false, false, false);
        }
        if round + 1 != self.sent_rounds || self.answered & (1 << position) != 0 {
            return;
        }
        self.answered |= 1 << position;
        if self.answered == 0b1100 && self.allows_groups() {
            // A late answer to an earlier group may have reset `has_loss`.
            self.has_loss = true;
            self.failed_rounds += 1;
            self.is_round_due = self.allows_groups();
            self.needs_warning = !self.allows_groups();
        }
    }

    /// Returns whether to warn that the path has started to drop groups.
    pub(super) fn take_warning(&mut self, now: Time) -> bool {
        let is_due = std::mem::take(&mut self.needs_warning) && now >= self.warn_at;
        if is_due {
            self.warn_at = now.plus(WARN_EVERY_US);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::rng::Rng;

    fn poll(check: &mut GroupCheck, second: u64) -> Option<Round> {
        check.on_loss();
        check.poll(|| true, 1_452, Time(second * 1_000_000))
    }

    /// A group is lost as a whole, and each answer may be lost, too.
    #[test]
    fn random_losses_of_any_rate_do_not_disable_groups() {
        let mut rng = Rng::new(1);
        for percent in [2, 10, 30, 50, 90] {
            let (mut check, mut arrives) =
                (GroupCheck::default(), || rng.between(1, 100) > percent);
            for second in 0..20_000 {
                while let Some(Round { number, .. }) = poll(&mut check, second) {
                    let answered = [0, 2, 3].into_iter().filter(|_| arrives() && arrives());
                    answered.for_each(|position| check.on_answer(number + position));
                }
                assert!(check.allows_groups(), "{percent} % after {second} s");
            }
        }
    }

    /// The network may duplicate and delay answers, and a faulty peer may send any number.
    #[test]
    fn only_answers_to_sent_probes_count_and_each_of_them_once() {
        let mut check = GroupCheck::default();
        for _ in 0..MAX_FAILED_ROUNDS {
            assert!(check.allows_groups());
            let Round { number, .. } = poll(&mut check, 0).expect("a round");
            [2, 3, 2, 3, 4].into_iter().for_each(|offset| check.on_answer(number + offset));
            [0, 1, u64::MAX].into_iter().for_each(|number| check.on_answer(number));
        }
        assert!(!check.allows_groups() && poll(&mut check, 0).is_none());
        check.on_answer(FIRST_NUMBER);
        assert!(check.allows_groups() && !check.take_warning(Time(0)));
    }
}
