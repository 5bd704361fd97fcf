//! BBR congestion control, version 3 (draft-ietf-ccwg-bbr).
//!
//! BBR measures the highest delivery rate and the shortest round trip of a path. It paces packets
//! at about this rate, and keeps about twice their product in flight. It tolerates a loss of 2 %.
//!
//! Fields, constants and functions have the names of the draft. Amounts are in bytes, times in
//! microseconds, and rates in bytes per microsecond. A packet is a fragment. Two choices that the
//! draft leaves open:
//!
//! - `send_quantum` is not limited to 64 KB, because the timers of a node have steps of 1 ms.
//! - A loss is never declared spurious, so there is no undo state.
//!
//! There is one deviation from the draft. ProbeRTT starts when `min_rtt` is 10 s old, as in version 1,
//! and not after the `ProbeRTTInterval` of 5 s. So one filter serves both purposes, and the commits
//! slow down half as often.

use crate::types::ids::Time;
use crate::types::rng::Rng;

use super::delivery_rate::{Connection, Packet, RateSample};

const STARTUP_PACING_GAIN: f64 = 2.77;
const DRAIN_PACING_GAIN: f64 = 0.5;
const PACING_MARGIN: f64 = 0.01;
const DEFAULT_CWND_GAIN: f64 = 2.0;
const LOSS_THRESH: f64 = 0.02;
const BETA: f64 = 0.7;
const HEADROOM: f64 = 0.15;
/// In packets (RFC 6928).
const INITIAL_CWND: f64 = 10.0;
/// In packets.
const MIN_PIPE_CWND: f64 = 4.0;
const STARTUP_FULL_LOSS_CNT: u32 = 6;
/// In rounds.
const EXTRA_ACKED_FILTER_LEN: usize = 10;
const MIN_RTT_FILTER_LEN_US: u64 = 10_000_000;
const PROBE_RTT_CWND_GAIN: f64 = 0.5;
const PROBE_RTT_DURATION_US: u64 = 200_000;
/// The time for which one `send_quantum` lasts.
pub(super) const QUANTUM_US: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Startup,
    Drain,
    ProbeBwDown,
    ProbeBwCruise,
    ProbeBwRefill,
    ProbeBwUp,
    ProbeRtt,
}

impl State {
    /// Returns `pacing_gain` and `cwnd_gain` ("Summary of Control Behavior in the State Machine").
    fn gains(self) -> (f64, f64) {
        match self {
            State::Startup => (STARTUP_PACING_GAIN, DEFAULT_CWND_GAIN),
            State::Drain => (DRAIN_PACING_GAIN, DEFAULT_CWND_GAIN),
            State::ProbeBwDown => (0.9, DEFAULT_CWND_GAIN),
            State::ProbeBwCruise | State::ProbeBwRefill => (1.0, DEFAULT_CWND_GAIN),
            State::ProbeBwUp => (1.25, 2.25),
            State::ProbeRtt => (1.0, PROBE_RTT_CWND_GAIN),
        }
    }

    fn is_in_a_probe_bw_state(self) -> bool {
        !matches!(self, State::Startup | State::Drain | State::ProbeRtt)
    }

    fn is_probing_bw(self) -> bool {
        matches!(self, State::Startup | State::ProbeBwRefill | State::ProbeBwUp)
    }
}

#[derive(Debug)]
pub(super) struct Bbr {
    pub(super) c: Connection,
    pub(super) smss: f64,
    pub(super) cwnd: f64,
    pub(super) pacing_rate: f64,
    state: State,
    rng: Rng,
    /// The last round in which the window has held back a packet.
    cwnd_limited_round: Option<u64>,
    /// When the current loss recovery started.
    recovery_start: Option<Time>,
    prior_cwnd: f64,
    idle_restart: bool,

    round_count: u64,
    round_start: bool,
    next_round_delivered: u64,
    drain_start_round: u64,

    /// The highest rates of the previous and of the current cycle.
    max_bw_filter: [f64; 2],
    bw_shortterm: f64,
    inflight_longterm: f64,
    inflight_shortterm: f64,

    extra_acked_filter: [f64; EXTRA_ACKED_FILTER_LEN],
    extra_acked_interval_start: Time,
    extra_acked_delivered: f64,

    bw_latest: f64,
    inflight_latest: f64,
    loss_round_delivered: u64,
    is_loss_in_round: bool,
    /// Number of discontiguous ranges of packets that were lost in this round.
    loss_ranges_in_round: u32,
    last_lost_packet_id: u64,

    full_bw_reached: bool,
    full_bw_now: bool,
    full_bw: f64,
    full_bw_count: u32,

    /// Whether `ack_phase` is `ACKS_PROBE_STOPPING`. No decision depends on the other phases.
    is_probe_stopping: bool,
    is_bw_probe_sample: bool,
    bw_probe_up_acked: f64,
    probe_up_acked_per_inc: f64,
    bw_probe_up_rounds: u32,
    rounds_since_probe_up: u64,
    /// `cycle_stamp` plus `bw_probe_wait`.
    bw_probe_at: Time,
    prev_probe_too_high: bool,
    prev_probe_precautionary: bool,

    /// Infinite before the first sample.
    pub(super) min_rtt: f64,
    min_rtt_stamp: Time,
    probe_rtt_cwnd: f64,
    probe_rtt_done_stamp: Option<Time>,
    probe_rtt_round_done: bool,
}

/// The events ("Algorithm Organization").
impl Bbr {
    pub(super) fn new(smss: usize, seed: u64) -> Bbr {
        let initial_cwnd = INITIAL_CWND * smss as f64;
        Bbr {
            c: Connection::default(),
            smss: smss as f64,
            cwnd: initial_cwnd,
            pacing_rate: STARTUP_PACING_GAIN * initial_cwnd / 1_000.0,
            state: State::Startup,
            rng: Rng::new(seed),
            cwnd_limited_round: None,
            recovery_start: None,
            prior_cwnd: 0.0,
            idle_restart: false,
            round_count: 0,
            round_start: false,
            next_round_delivered: 0,
            drain_start_round: 0,
            max_bw_filter: [0.0; 2],
            bw_shortterm: f64::INFINITY,
            inflight_longterm: f64::INFINITY,
            inflight_shortterm: f64::INFINITY,
            extra_acked_filter: [0.0; EXTRA_ACKED_FILTER_LEN],
            extra_acked_interval_start: Time(0),
            extra_acked_delivered: 0.0,
            bw_latest: 0.0,
            inflight_latest: 0.0,
            loss_round_delivered: 0,
            is_loss_in_round: false,
            loss_ranges_in_round: 0,
            last_lost_packet_id: 0,
            full_bw_reached: false,
            full_bw_now: false,
            full_bw: 0.0,
            full_bw_count: 0,
            is_probe_stopping: false,
            is_bw_probe_sample: false,
            bw_probe_up_acked: 0.0,
            probe_up_acked_per_inc: f64::INFINITY,
            bw_probe_up_rounds: 0,
            rounds_since_probe_up: 0,
            bw_probe_at: Time(0),
            prev_probe_too_high: false,
            prev_probe_precautionary: false,
            min_rtt: f64::INFINITY,
            min_rtt_stamp: Time(0),
            probe_rtt_cwnd: initial_cwnd,
            probe_rtt_done_stamp: None,
            probe_rtt_round_done: false,
        }
    }

    /// Must be called before each transmission.
    #[inline]
    pub(super) fn handle_restart_from_idle(&mut self, now: Time) {
        if self.c.inflight == 0 && self.c.app_limited != 0 {
            self.idle_restart = true;
            (self.extra_acked_interval_start, self.extra_acked_delivered) = (now, 0.0);
            if self.state.is_in_a_probe_bw_state() {
                self.set_pacing_rate_with_gain(1.0);
            } else if self.state == State::ProbeRtt {
                self.check_probe_rtt_done(now);
            }
        }
    }

    /// Records that the window holds back a packet.
    pub(super) fn on_cwnd_limited(&mut self) {
        self.cwnd_limited_round = Some(self.round_count);
    }

    pub(super) fn update_on_ack(&mut self, rs: &RateSample, now: Time) {
        if let Some(rtt_us) = rs.rtt_us.filter(|_| self.min_rtt.is_infinite()) {
            self.init_pacing_rate(rtt_us);
            self.min_rtt_stamp = now;
        }
        if self.recovery_start.take_if(|start| rs.send_time > *start).is_some() {
            self.restore_cwnd();
        }
        let loss_round_start = self.update_latest_delivery_signals(rs);
        self.update_round(rs);
        self.update_max_bw(rs);
        if loss_round_start {
            self.adapt_lower_bounds_from_congestion();
            self.check_startup_high_loss(rs);
            (self.is_loss_in_round, self.loss_ranges_in_round) = (false, 0);
        }
        self.update_ack_aggregation(rs, now);
        self.check_full_bw_reached(rs);
        self.check_startup_done();
        self.check_drain_done(now);
        self.update_probe_bw_cycle_phase(rs, now);
        let min_rtt_expired = self.update_min_rtt(rs, now);
        self.check_probe_rtt(min_rtt_expired, now);
        if loss_round_start {
            (self.bw_latest, self.inflight_latest) = (rs.delivery_rate, rs.delivered as f64);
        }
        self.set_pacing_rate_with_gain(self.state.gains().0);
        self.set_cwnd(rs);
    }

    pub(super) fn handle_lost_packet(&mut self, packet_id: u64, packet: &Packet, now: Time) {
        self.c.on_packet_lost(packet);
        self.enter_recovery(now);
        if !self.is_loss_in_round {
            self.loss_round_delivered = self.c.delivered;
        }
        self.is_loss_in_round = true;
        self.loss_ranges_in_round += u32::from(packet_id != self.last_lost_packet_id + 1);
        self.last_lost_packet_id = packet_id;
        let lost = self.c.lost - packet.lost;
        if self.is_bw_probe_sample && is_inflight_too_high(lost, packet.tx_in_flight) {
            self.handle_inflight_too_high(inflight_at_loss(packet, lost), packet, now);
        }
    }

    /// Allows only one more packet, because the peer has stopped answering.
    pub(super) fn on_enter_rto(&mut self, now: Time) {
        self.enter_recovery(now);
        self.cwnd = self.cwnd.min(self.c.inflight as f64 + self.smss);
    }

    fn enter_recovery(&mut self, now: Time) {
        self.save_cwnd();
        self.recovery_start.get_or_insert(now);
    }
}

/// "Startup" and "Drain".
impl Bbr {
    fn check_startup_done(&mut self) {
        if self.state == State::Startup && self.full_bw_reached {
            (self.state, self.drain_start_round) = (State::Drain, self.round_count);
        }
    }

    fn reset_full_bw(&mut self, full_bw: f64) {
        (self.full_bw, self.full_bw_count, self.full_bw_now) = (full_bw, 0, false);
    }

    fn check_full_bw_reached(&mut self, rs: &RateSample) {
        if self.full_bw_now || !self.round_start || rs.is_app_limited {
            return;
        }
        if rs.delivery_rate >= self.full_bw * 1.25 {
            return self.reset_full_bw(rs.delivery_rate);
        }
        self.full_bw_count += 1;
        self.full_bw_now = self.full_bw_count >= 3;
        self.full_bw_reached |= self.full_bw_now;
    }

    /// Called at the end of each round that follows a loss.
    fn check_startup_high_loss(&mut self, rs: &RateSample) {
        if self.state == State::Startup
            && self.loss_ranges_in_round >= STARTUP_FULL_LOSS_CNT
            && is_inflight_too_high(rs.lost, rs.tx_in_flight)
        {
            self.full_bw_reached = true;
            self.inflight_longterm = self.bdp_multiple(self.bw(), 1.0).max(self.inflight_latest);
        }
    }

    fn check_drain_done(&mut self, now: Time) {
        if self.state == State::Drain
            && (self.c.inflight as f64 <= self.inflight(self.bw())
                || self.round_count > self.drain_start_round + 3)
        {
            self.start_probe_bw_down(now);
        }
    }
}

/// "ProbeBW".
impl Bbr {
    fn start_probe_bw_down(&mut self, now: Time) {
        (self.is_loss_in_round, self.bw_latest, self.inflight_latest) = (false, 0.0, 0.0);
        self.probe_up_acked_per_inc = f64::INFINITY;
        self.rounds_since_probe_up = self.rng.between(0, 1);
        self.bw_probe_at = now.plus(self.rng.between(2_000_000, 3_000_000));
        self.is_probe_stopping = true;
        self.start_round();
        self.state = State::ProbeBwDown;
    }

    fn start_probe_bw_refill(&mut self) {
        self.reset_short_term_model();
        (self.bw_probe_up_rounds, self.bw_probe_up_acked) = (0, 0.0);
        (self.prev_probe_precautionary, self.is_probe_stopping) = (false, false);
        self.start_round();
        self.state = State::ProbeBwRefill;
    }

    fn start_probe_bw_up(&mut self, rs: &RateSample) {
        self.start_round();
        self.reset_full_bw(rs.delivery_rate);
        self.state = State::ProbeBwUp;
        self.raise_inflight_longterm_slope();
    }

    fn update_probe_bw_cycle_phase(&mut self, rs: &RateSample, now: Time) {
        if !self.full_bw_reached || self.adapt_long_term_model(rs) {
            return;
        }
        match self.state {
            State::ProbeBwDown | State::ProbeBwCruise if self.is_time_to_probe_bw(now) => {
                self.start_probe_bw_refill();
            }
            State::ProbeBwDown if self.is_time_to_cruise() => self.state = State::ProbeBwCruise,
            State::ProbeBwRefill if self.round_start => {
                self.is_bw_probe_sample = true;
                self.start_probe_bw_up(rs);
            }
            State::ProbeBwUp => self.go_down_if_due(rs, now),
            _ => {}
        }
    }

    fn is_time_to_probe_bw(&self, now: Time) -> bool {
        let reno_rounds = (self.target_inflight() / self.smss).min(63.0);
        now > self.bw_probe_at || self.rounds_since_probe_up as f64 >= reno_rounds
    }

    fn target_inflight(&self) -> f64 {
        self.bdp_multiple(self.bw(), 1.0).min(self.cwnd)
    }

    fn is_time_to_cruise(&self) -> bool {
        self.c.inflight as f64 <= self.inflight_with_headroom().min(self.inflight(self.max_bw()))
    }

    fn go_down_if_due(&mut self, rs: &RateSample, now: Time) {
        if self.is_time_to_go_down(rs) {
            self.prev_probe_too_high = false;
            self.start_probe_bw_down(now);
        }
    }

    fn is_time_to_go_down(&mut self, rs: &RateSample) -> bool {
        if self.prev_probe_too_high && self.c.inflight as f64 >= self.inflight_longterm {
            self.prev_probe_precautionary = true;
            return true;
        }
        if self.is_limited_by_inflight_longterm() {
            self.reset_full_bw(rs.delivery_rate);
        }
        self.full_bw_now
    }

    fn is_limited_by_inflight_longterm(&self) -> bool {
        let is_cwnd_limited = self.cwnd_limited_round.is_some_and(|it| it + 1 >= self.round_count);
        is_cwnd_limited && self.cwnd >= self.inflight_longterm
    }

    fn inflight_with_headroom(&self) -> f64 {
        let longterm = self.inflight_longterm;
        ((1.0 - HEADROOM) * longterm).min(longterm - self.smss).max(self.min_pipe_cwnd())
    }

    fn raise_inflight_longterm_slope(&mut self) {
        let growth_this_round = f64::from(1u32 << self.bw_probe_up_rounds);
        self.bw_probe_up_rounds = (self.bw_probe_up_rounds + 1).min(30);
        self.probe_up_acked_per_inc = (self.cwnd / growth_this_round).max(self.smss);
    }

    fn probe_inflight_longterm_upward(&mut self, rs: &RateSample) {
        if !self.is_limited_by_inflight_longterm() {
            return;
        }
        self.bw_probe_up_acked += rs.newly_acked as f64;
        if self.bw_probe_up_acked >= self.probe_up_acked_per_inc {
            let delta = (self.bw_probe_up_acked / self.probe_up_acked_per_inc).floor();
            self.bw_probe_up_acked -= delta * self.probe_up_acked_per_inc;
            self.inflight_longterm += delta * self.smss;
        }
        if self.round_start {
            self.raise_inflight_longterm_slope();
        }
    }

    /// Returns whether it has changed the state.
    fn adapt_long_term_model(&mut self, rs: &RateSample) -> bool {
        if self.is_probe_stopping && self.round_start {
            (self.is_bw_probe_sample, self.is_probe_stopping) = (false, false);
            if self.state.is_in_a_probe_bw_state() {
                if !rs.is_app_limited {
                    self.advance_max_bw_filter();
                }
                if self.prev_probe_precautionary && !self.prev_probe_too_high {
                    self.start_probe_bw_refill();
                    return true;
                }
            }
        }
        if !is_inflight_too_high(rs.lost, rs.tx_in_flight) {
            self.inflight_longterm = self.inflight_longterm.max(rs.tx_in_flight as f64);
            if self.state == State::ProbeBwUp {
                self.probe_inflight_longterm_upward(rs);
            }
        }
        false
    }
}

/// "ProbeRTT".
impl Bbr {
    /// Returns `min_rtt_expired`.
    fn update_min_rtt(&mut self, rs: &RateSample, now: Time) -> bool {
        let is_expired = now > self.min_rtt_stamp.plus(MIN_RTT_FILTER_LEN_US);
        if is_expired && self.state != State::ProbeRtt {
            let probe_rtt_cwnd = self.bdp_multiple(self.bw(), PROBE_RTT_CWND_GAIN);
            self.probe_rtt_cwnd = probe_rtt_cwnd.max(self.min_pipe_cwnd());
        }
        if let Some(rtt_us) = rs.rtt_us.filter(|rtt| (*rtt as f64) < self.min_rtt || is_expired) {
            (self.min_rtt, self.min_rtt_stamp) = (rtt_us as f64, now);
        }
        is_expired
    }

    fn check_probe_rtt(&mut self, min_rtt_expired: bool, now: Time) {
        if self.state != State::ProbeRtt && min_rtt_expired && !self.idle_restart {
            self.save_cwnd();
            (self.state, self.probe_rtt_done_stamp) = (State::ProbeRtt, None);
            self.is_probe_stopping = true;
            self.start_round();
        }
        if self.state == State::ProbeRtt {
            self.handle_probe_rtt(now);
        }
        self.idle_restart = false;
    }

    fn handle_probe_rtt(&mut self, now: Time) {
        self.c.mark_app_limited();
        if self.probe_rtt_done_stamp.is_some() {
            self.probe_rtt_round_done |= self.round_start;
            if self.probe_rtt_round_done {
                self.check_probe_rtt_done(now);
            }
        } else if self.c.inflight as f64 <= self.probe_rtt_cwnd {
            self.probe_rtt_done_stamp = Some(now.plus(PROBE_RTT_DURATION_US));
            self.probe_rtt_round_done = false;
            self.start_round();
        }
    }

    fn check_probe_rtt_done(&mut self, now: Time) {
        if self.probe_rtt_done_stamp.is_some_and(|stamp| now > stamp) {
            self.min_rtt_stamp = now;
            self.restore_cwnd();
            self.exit_probe_rtt(now);
        }
    }

    fn exit_probe_rtt(&mut self, now: Time) {
        self.reset_short_term_model();
        self.state = State::Startup;
        if self.full_bw_reached {
            self.start_probe_bw_down(now);
            self.state = State::ProbeBwCruise;
        }
    }
}

/// "Updating Network Path Model Parameters".
impl Bbr {
    fn update_round(&mut self, rs: &RateSample) {
        self.round_start = rs.prior_delivered >= self.next_round_delivered;
        if self.round_start {
            self.start_round();
            self.round_count += 1;
            self.rounds_since_probe_up += 1;
            *self.extra_acked_of_round() = 0.0;
        }
    }

    fn start_round(&mut self) {
        self.next_round_delivered = self.c.delivered;
    }

    fn max_bw(&self) -> f64 {
        self.max_bw_filter[0].max(self.max_bw_filter[1])
    }

    fn bw(&self) -> f64 {
        self.max_bw().min(self.bw_shortterm)
    }

    fn update_max_bw(&mut self, rs: &RateSample) {
        if rs.delivery_rate >= self.max_bw() || !rs.is_app_limited {
            self.max_bw_filter[1] = self.max_bw_filter[1].max(rs.delivery_rate);
        }
    }

    /// The filter keeps its value until the cycle has a sample.
    fn advance_max_bw_filter(&mut self) {
        if self.max_bw_filter[1] > 0.0 {
            self.max_bw_filter = [self.max_bw_filter[1], 0.0];
        }
    }

    fn extra_acked_of_round(&mut self) -> &mut f64 {
        &mut self.extra_acked_filter[(self.round_count % EXTRA_ACKED_FILTER_LEN as u64) as usize]
    }

    fn update_ack_aggregation(&mut self, rs: &RateSample, now: Time) {
        let mut expected_delivered = self.bw() * now.since(self.extra_acked_interval_start) as f64;
        if self.extra_acked_delivered <= expected_delivered {
            (self.extra_acked_delivered, expected_delivered) = (0.0, 0.0);
            self.extra_acked_interval_start = now;
        }
        self.extra_acked_delivered += rs.newly_acked as f64;
        let extra = (self.extra_acked_delivered - expected_delivered).min(self.cwnd);
        if self.round_start && !self.full_bw_reached {
            self.extra_acked_filter.fill(0.0);
        }
        let of_round = self.extra_acked_of_round();
        *of_round = of_round.max(extra);
    }

    fn handle_inflight_too_high(&mut self, tx_in_flight: f64, packet: &Packet, now: Time) {
        (self.prev_probe_too_high, self.is_bw_probe_sample) = (true, false);
        if !packet.is_app_limited {
            self.inflight_longterm = tx_in_flight.max(self.target_inflight() * BETA);
        }
        if self.state == State::ProbeBwUp {
            self.start_probe_bw_down(now);
        }
    }

    /// Returns `loss_round_start`.
    fn update_latest_delivery_signals(&mut self, rs: &RateSample) -> bool {
        self.bw_latest = self.bw_latest.max(rs.delivery_rate);
        self.inflight_latest = self.inflight_latest.max(rs.delivered as f64);
        let loss_round_start = rs.prior_delivered >= self.loss_round_delivered;
        if loss_round_start {
            self.loss_round_delivered = self.c.delivered;
        }
        loss_round_start
    }

    fn adapt_lower_bounds_from_congestion(&mut self) {
        if self.state.is_probing_bw() || !self.is_loss_in_round {
            return;
        }
        if self.bw_shortterm.is_infinite() {
            (self.bw_shortterm, self.inflight_shortterm) = (self.max_bw(), self.cwnd);
        }
        self.bw_shortterm = self.bw_latest.max(BETA * self.bw_shortterm);
        self.inflight_shortterm = self.inflight_latest.max(BETA * self.inflight_shortterm);
    }

    fn reset_short_term_model(&mut self) {
        (self.bw_shortterm, self.inflight_shortterm) = (f64::INFINITY, f64::INFINITY);
    }
}

/// "Updating Control Parameters".
impl Bbr {
    fn init_pacing_rate(&mut self, srtt_us: u64) {
        self.pacing_rate = STARTUP_PACING_GAIN * self.initial_cwnd() / srtt_us.max(1) as f64;
    }

    fn set_pacing_rate_with_gain(&mut self, pacing_gain: f64) {
        let rate = pacing_gain * self.bw() * (1.0 - PACING_MARGIN);
        if self.full_bw_reached || rate > self.pacing_rate {
            self.pacing_rate = rate;
        }
    }

    pub(super) fn send_quantum(&self) -> f64 {
        (self.pacing_rate * QUANTUM_US as f64).max(2.0 * self.smss)
    }

    pub(super) fn initial_cwnd(&self) -> f64 {
        INITIAL_CWND * self.smss
    }

    pub(super) fn min_pipe_cwnd(&self) -> f64 {
        MIN_PIPE_CWND * self.smss
    }

    fn bdp_multiple(&self, bw: f64, gain: f64) -> f64 {
        if self.min_rtt.is_infinite() { self.initial_cwnd() } else { gain * bw * self.min_rtt }
    }

    /// As in QUIC, `offload_budget` is one `send_quantum`.
    fn quantization_budget(&self, inflight_cap: f64) -> f64 {
        let for_probe = if self.state == State::ProbeBwUp { 2.0 * self.smss } else { 0.0 };
        inflight_cap.max(self.send_quantum()).max(self.min_pipe_cwnd()) + for_probe
    }

    fn inflight(&self, bw: f64) -> f64 {
        self.quantization_budget(self.bdp_multiple(bw, 1.0))
    }

    fn save_cwnd(&mut self) {
        let is_reduced = self.recovery_start.is_some() || self.state == State::ProbeRtt;
        self.prior_cwnd = if is_reduced { self.prior_cwnd.max(self.cwnd) } else { self.cwnd };
    }

    fn restore_cwnd(&mut self) {
        self.cwnd = self.cwnd.max(self.prior_cwnd);
    }

    fn set_cwnd(&mut self, rs: &RateSample) {
        let extra_acked = self.extra_acked_filter.into_iter().fold(0.0, f64::max);
        let inflight_cap = self.bdp_multiple(self.bw(), self.state.gains().1) + extra_acked;
        let max_inflight = self.quantization_budget(inflight_cap);
        if self.full_bw_reached {
            self.cwnd = (self.cwnd + rs.newly_acked as f64).min(max_inflight);
        } else if self.cwnd < max_inflight || (self.c.delivered as f64) < self.initial_cwnd() {
            self.cwnd += rs.newly_acked as f64;
        }
        let cap = match self.state {
            State::Startup | State::Drain => f64::INFINITY,
            State::ProbeBwDown | State::ProbeBwRefill | State::ProbeBwUp => self.inflight_longterm,
            State::ProbeBwCruise => self.inflight_with_headroom(),
            State::ProbeRtt => self.inflight_with_headroom().min(self.probe_rtt_cwnd),
        };
        self.cwnd = self.cwnd.min(cap).min(self.inflight_shortterm).max(self.min_pipe_cwnd());
    }
}

fn is_inflight_too_high(lost: u64, tx_in_flight: u64) -> bool {
    lost as f64 > tx_in_flight as f64 * LOSS_THRESH
}

/// Returns the amount in flight at which the losses have crossed `LOSS_THRESH`. `lost` counts from
/// the transmission of the packet on, and includes it.
fn inflight_at_loss(packet: &Packet, lost: u64) -> f64 {
    let inflight_prev = (packet.tx_in_flight - packet.size) as f64;
    let lost_prev = (lost - packet.size) as f64;
    inflight_prev + (LOSS_THRESH * inflight_prev - lost_prev) / (1.0 - LOSS_THRESH)
}
