//! Decides when a fragment in flight counts as lost.
//!
//! A fragment can count as lost as soon as a later one has arrived (`arrival_order`).
//!
//! If nothing arrives any more, the receiver may only be busy. The oldest fragment is then
//! repeated, and its acknowledgement shows which others are missing. If several such probes remain
//! unanswered, all fragments count as lost.

use crate::types::ids::Time;

use super::{FragmentSender, MAX_PROBES, SentFragment, Transmission};

impl FragmentSender {
    /// Returns the oldest transmission in flight, and its fragment.
    pub(super) fn first_in_flight(&self) -> Option<(Transmission, SentFragment)> {
        let first = *self.transmissions.front()?;
        Some((first, self.queue[self.position(first.message)?].in_transit(first)?))
    }

    /// Returns the oldest transmission in flight and when it counts as lost, if a later one has
    /// arrived.
    pub(super) fn next_loss(&self) -> Option<(Transmission, Time)> {
        let (first, fragment) = self.first_in_flight()?;
        Some((first, self.arrival_order.lost_at(&fragment, &self.round_trip)?))
    }

    /// Returns when to send a probe, if fragments are in flight.
    pub(super) fn probe_at(&self) -> Option<Time> {
        let since = self.last_sent_at.max(self.progress_at);
        let timeout_us = self.round_trip.timeout_us(self.probes + 1);
        (self.bytes_in_flight > 0).then(|| since.plus(timeout_us))
    }

    pub(super) fn detect_suspension(&mut self, now: Time) {
        if let Some(probe_at) = self.probe_at() {
            self.round_trip.detect_suspension(probe_at, now);
        }
    }

    /// Checks whether an acknowledgement ends an interruption: nothing has arrived for two timeouts,
    /// although fragments were in flight.
    pub(super) fn detect_interruption(&mut self, now: Time) {
        let is_long_ago = |at| now.since(at) > self.round_trip.timeout_us(2);
        if is_long_ago(self.progress_at)
            && self.first_in_flight().is_some_and(|(_, first)| is_long_ago(first.sent_at))
        {
            self.interrupted_up_to = self.next_order - 1;
        }
    }

    /// Marks the fragments as lost that are late although later ones have arrived.
    pub(super) fn find_lost(&mut self, now: Time) {
        self.arrival_order.on_poll();
        let (mut lost, mut newest_lost) = (0, 0);
        while let Some((first, lost_at)) = self.next_loss()
            && lost_at <= now
        {
            // Short proposals do not enlarge the window unless it is full. If their losses reduced
            // it nevertheless, it would be tiny when a long message needs it.
            let may_bypass =
                self.position(first.message).is_some_and(|at| self.queue[at].may_bypass());
            if self.is_window_full || !may_bypass {
                newest_lost = first.order;
            }
            self.on_lost(first, true);
            lost += usize::from(first.order > self.interrupted_up_to);
        }
        self.count_losses(lost, now);
        // Reduce the window at most once for each round trip.
        if newest_lost > self.reduced_up_to {
            self.reduced_up_to = self.next_order - 1;
            self.window.on_lost(now);
        }
    }

    /// If nothing has arrived for too long, marks the oldest fragment as lost, so that it is sent
    /// as a probe, and returns `true`. After `MAX_PROBES` unanswered probes, marks all fragments as
    /// lost.
    pub(super) fn prepare_probe(&mut self, now: Time) -> bool {
        if self.probe_at().is_none_or(|probe_at| probe_at > now) {
            return false;
        }
        self.probes += 1;
        let is_unreachable = self.probes > MAX_PROBES;
        if is_unreachable {
            self.window.on_unanswered();
        }
        while let Some((first, _)) = self.first_in_flight() {
            self.on_lost(first, false);
            if !is_unreachable {
                break;
            }
        }
        true
    }

    fn on_lost(&mut self, transmission: Transmission, is_overtaken: bool) {
        self.has_new_loss |= is_overtaken || self.probes > MAX_PROBES;
        let position = self.position(transmission.message).expect("the message is queued");
        let message = &mut self.queue[position];
        message.on_lost(transmission, is_overtaken);
        self.bytes_in_flight -= message.window_bytes();
        self.drop_finished_transmissions();
    }
}
