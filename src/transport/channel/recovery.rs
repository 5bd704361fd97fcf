//! Detects lost fragments, as QUIC detects lost packets (RFC 9002, section 6).
//!
//! Each transmission has a number, its *order*. It is lost if three later ones have arrived, or if
//! one later one has arrived and it is more than a round trip old. If nothing arrives any more, the
//! probe timeout (PTO) expires. The sender then repeats one fragment, whose acknowledgement shows
//! what else is missing.
//!
//! The probe timeout (`round_trip`) deviates from the RFC:
//!
//! - It is at least 10 ms, at least 5 ms more than a round trip, and at least 1.25 round trips. The
//!   RFC adds 1 ms and the peer's `max_ack_delay`. A peer announces no such delay, and on a busy host
//!   it waits some milliseconds for a core.
//! - It starts at 50 ms, and doubles only up to 200 ms or two round trips. With longer waits, the
//!   entries would stall for seconds after a short outage.

use std::collections::VecDeque;

use crate::types::ids::Time;

use super::super::congestion::{Controller, Packet};
use super::super::round_trip::RoundTrip;

/// `kPacketThreshold`.
const PACKET_THRESHOLD: u64 = 3;
/// `kGranularity`, in microseconds.
const GRANULARITY_US: u64 = 1_000;
/// `kPersistentCongestionThreshold`, as a number of probe timeouts in a row.
const PERSISTENT_CONGESTION_THRESHOLD: u32 = 3;

/// Identifies a fragment.
#[derive(Clone, Copy, Debug)]
pub(super) struct FragmentId {
    pub(super) message: u64,
    pub(super) index: usize,
}

/// The transmissions in flight to one peer.
#[derive(Debug)]
pub(super) struct Recovery {
    pub(super) controller: Controller,
    pub(super) round_trip: RoundTrip,
    /// The transmissions from `first_order` on. `None` stands for one that has arrived.
    pub(super) sent: VecDeque<Option<(FragmentId, Packet)>>,
    first_order: u64,
    largest_acked: u64,
    latest_rtt_us: u64,
    /// Whether `latest_rtt_us` was measured since the last `detect_lost`.
    has_new_rtt: bool,
    pto_count: u32,
    /// When a fragment was last sent or acknowledged.
    active_at: Time,
    /// When fragments were last found to be lost.
    pub(super) lost_at: Option<Time>,
}

impl Recovery {
    pub(super) fn new(controller: Controller) -> Recovery {
        Recovery {
            controller,
            round_trip: RoundTrip::default(),
            sent: VecDeque::new(),
            first_order: 1,
            largest_acked: 0,
            latest_rtt_us: 0,
            has_new_rtt: false,
            pto_count: 0,
            active_at: Time(0),
            lost_at: None,
        }
    }

    /// Returns the order of the next transmission.
    pub(super) fn next_order(&self) -> u64 {
        self.first_order + self.sent.len() as u64
    }

    #[inline]
    pub(super) fn on_sent(&mut self, fragment: FragmentId, bytes: usize, now: Time) {
        self.sent.push_back(Some((fragment, self.controller.on_sent(bytes, now))));
        self.active_at = now;
    }

    /// Records that a transmission has arrived. Returns when it was sent, or `None` if it is not in
    /// flight or belongs to another message.
    #[inline]
    pub(super) fn on_acked(&mut self, order: u64, message: u64, now: Time) -> Option<Time> {
        let position = usize::try_from(order.checked_sub(self.first_order)?).ok()?;
        let (_, packet) = self.sent.get_mut(position)?.take_if(|(it, _)| it.message == message)?;
        self.controller.on_acked(order, &packet, now);
        (self.pto_count, self.active_at) = (0, now);
        Some(packet.send_time)
    }

    /// Like `on_acked`, for the transmission that has caused the acknowledgement.
    pub(super) fn on_newest_acked(&mut self, order: u64, message: u64, now: Time) {
        self.round_trip.detect_suspension(self.pto_at(), now);
        if let Some(sent_at) = self.on_acked(order, message, now)
            && order > self.largest_acked
        {
            self.largest_acked = order;
            (self.latest_rtt_us, self.has_new_rtt) = (now.since(sent_at).max(1), true);
            self.round_trip.measure(sent_at, now);
        }
    }

    /// Calls `on_lost` with each transmission that is lost now, and passes the news since the last
    /// call to the controller.
    pub(super) fn detect_lost(&mut self, now: Time, mut on_lost: impl FnMut(FragmentId, u64)) {
        while let Some(first) = self.sent.front() {
            if let Some((fragment, packet)) = first {
                if self.loss_time().is_none_or(|at| at > now) {
                    break;
                }
                self.controller.on_lost(self.first_order, packet, now);
                self.lost_at = Some(now);
                on_lost(*fragment, self.first_order);
            }
            self.sent.pop_front();
            self.first_order += 1;
        }
        let rtt_us = std::mem::take(&mut self.has_new_rtt).then_some(self.latest_rtt_us);
        self.controller.on_acks_end(rtt_us, now);
    }

    /// Returns when the oldest transmission counts as lost, if a later one has arrived.
    pub(super) fn loss_time(&self) -> Option<Time> {
        let (_, packet) = self.sent.front()?.as_ref()?;
        match self.largest_acked.checked_sub(self.first_order)? {
            PACKET_THRESHOLD.. => Some(Time(0)),
            _ => {
                let rtt_us = self.round_trip.smoothed_us().max(self.latest_rtt_us);
                Some(packet.send_time.plus((rtt_us * 9 / 8).max(GRANULARITY_US)))
            }
        }
    }

    /// Returns when to send a probe, if a fragment is unacknowledged.
    pub(super) fn pto_at(&self) -> Time {
        self.active_at.plus(self.round_trip.timeout_us(self.pto_count + 1))
    }

    pub(super) fn on_pto(&mut self, now: Time) {
        self.round_trip.detect_suspension(self.pto_at(), now);
        self.pto_count = self.pto_count.saturating_add(1).min(u32::MAX - 1);
        if self.pto_count > PERSISTENT_CONGESTION_THRESHOLD {
            self.controller.on_unanswered(now);
            self.lost_at = Some(now);
        }
    }

    /// Forgets all transmissions, because their messages have arrived or were dropped.
    pub(super) fn discard_all(&mut self) {
        self.first_order = self.next_order();
        self.sent.clear();
        self.controller.discard_all();
    }
}
