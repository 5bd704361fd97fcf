//! Measures the rate at which a path delivers data (draft-ietf-ccwg-bbr, "Delivery Rate Samples").
//!
//! The types are `C`, `P` and `RS` of the draft, and their fields have its names. Amounts are in
//! bytes, and rates in bytes per microsecond.

use crate::types::ids::Time;

/// The state of the connection when a packet was sent.
#[derive(Clone, Copy, Debug)]
pub struct Packet {
    pub send_time: Time,
    pub(super) size: u64,
    /// Includes this packet.
    pub(super) tx_in_flight: u64,
    pub(super) lost: u64,
    pub(super) is_app_limited: bool,
    delivered: u64,
    delivered_time: Time,
    first_send_time: Time,
}

/// The result of the acknowledgements that arrived together.
#[derive(Clone, Copy, Debug)]
pub(super) struct RateSample {
    /// 0 if the interval was too short for a reliable value.
    pub(super) delivery_rate: f64,
    pub(super) delivered: u64,
    pub(super) prior_delivered: u64,
    pub(super) newly_acked: u64,
    pub(super) tx_in_flight: u64,
    pub(super) lost: u64,
    pub(super) is_app_limited: bool,
    /// When the newest acknowledged packet was sent.
    pub(super) send_time: Time,
    /// `None` if it is unknown which transmission has caused the acknowledgements.
    pub(super) rtt_us: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Connection {
    pub(super) inflight: u64,
    pub(super) delivered: u64,
    pub(super) lost: u64,
    /// The value of `delivered` after which the samples show the path again, or 0.
    pub(super) app_limited: u64,
    delivered_time: Time,
    first_send_time: Time,
    /// The number and the state of the newest packet that was acknowledged since the last sample.
    newest_acked: Option<(u64, Packet)>,
    newly_acked: u64,
}

impl Connection {
    #[inline]
    pub(super) fn on_packet_sent(&mut self, size: u64, now: Time) -> Packet {
        if self.inflight == 0 {
            (self.first_send_time, self.delivered_time) = (now, now);
        }
        self.inflight += size;
        Packet {
            send_time: now,
            size,
            tx_in_flight: self.inflight,
            lost: self.lost,
            is_app_limited: self.app_limited != 0,
            delivered: self.delivered,
            delivered_time: self.delivered_time,
            first_send_time: self.first_send_time,
        }
    }

    #[inline]
    pub(super) fn update_rate_sample(&mut self, packet_id: u64, packet: &Packet, now: Time) {
        self.inflight -= packet.size;
        self.delivered += packet.size;
        self.newly_acked += packet.size;
        self.delivered_time = now;
        if self.newest_acked.as_ref().is_none_or(|(newest, _)| packet_id > *newest) {
            self.newest_acked = Some((packet_id, *packet));
            self.first_send_time = packet.send_time;
        }
    }

    pub(super) fn on_packet_lost(&mut self, packet: &Packet) {
        self.inflight -= packet.size;
        self.lost += packet.size;
    }

    /// Returns `None` if no packet was acknowledged since the last call.
    pub(super) fn generate_rate_sample(
        &mut self,
        rtt_us: Option<u64>,
        min_rtt_us: f64,
    ) -> Option<RateSample> {
        let (_, packet) = self.newest_acked.take()?;
        if self.delivered > self.app_limited {
            self.app_limited = 0;
        }
        let send_elapsed = packet.send_time.since(packet.first_send_time);
        let ack_elapsed = self.delivered_time.since(packet.delivered_time);
        let interval = send_elapsed.max(ack_elapsed).max(1) as f64;
        let delivered = self.delivered - packet.delivered;
        let is_reliable = interval >= min_rtt_us.min(rtt_us.map_or(f64::MAX, |rtt| rtt as f64));
        Some(RateSample {
            delivery_rate: if is_reliable { delivered as f64 / interval } else { 0.0 },
            delivered,
            prior_delivered: packet.delivered,
            newly_acked: std::mem::take(&mut self.newly_acked),
            tx_in_flight: packet.tx_in_flight,
            lost: self.lost - packet.lost,
            is_app_limited: packet.is_app_limited,
            send_time: packet.send_time,
            rtt_us,
        })
    }

    pub(super) fn mark_app_limited(&mut self) {
        self.app_limited = (self.delivered + self.inflight).max(1);
    }
}
