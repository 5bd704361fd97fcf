//! Tests each rule of the window on its own. A test of a whole path can pass although one rule is
//! broken, because other rules compensate for it.

use super::*;

/// Returns a window of 224 datagrams that follows the cubic function after a loss at 320.
fn window_after_loss(now: &mut Time) -> CongestionWindow {
    let mut window = congested_window();
    window.set_queue_limit(QueueLimit::new(150_000, 2));
    grow(&mut window, now, 5);
    window.on_lost(*now);
    window.on_acked(DATAGRAM, true, *now);
    assert_eq!(window.datagrams(), 224);
    window
}

/// Sends as much as the window allows at this time. Returns the number of datagrams.
fn send_burst(window: &mut CongestionWindow, now: Time) -> usize {
    let is_sent = |sent: &usize| {
        window.may_send(sent * DATAGRAM, now).then(|| window.on_sent(DATAGRAM)).is_some()
    };
    (0..).take_while(is_sent).count()
}

/// Lets the round trip grow to one second while data is in flight, until all of it has arrived.
fn drain_long_queue(window: &mut CongestionWindow, now: Time) {
    window.may_send(INITIAL_DATAGRAMS * DATAGRAM, now);
    [ROUND_TRIP_US, 1_000_000].iter().for_each(|us| window.on_answered(now, now.plus(*us)));
    window.on_drained();
}

#[test]
fn a_window_that_is_not_full_does_not_grow() {
    let mut window = window();
    (1..100).for_each(|trip| window.on_acked(DATAGRAM, false, Time(trip * ROUND_TRIP_US)));
    assert_eq!(window.datagrams(), INITIAL_DATAGRAMS);
}

#[test]
fn frequent_losses_on_a_short_path_count_as_congestion_for_a_second() {
    let mut losses = LossRate::default();
    for now in [Time(0), Time(100)] {
        losses.add(LOSS_SAMPLE_DATAGRAMS, 30, 100, now);
    }
    assert_eq!([1_000_099, 1_000_100].map(|us| losses.show_congestion(Time(us))), [true, false]);
}

/// Otherwise nothing could be sent, and the window would never grow.
#[test]
fn the_window_has_room_when_the_datagrams_become_longer() {
    let mut window = window();
    window.set_datagram_bytes(60_000);
    assert_eq!(window.bytes, (MIN_DATAGRAMS * 60_000) as f64);
}

#[test]
fn a_smaller_receive_buffer_limits_the_window_immediately() {
    let mut window = window();
    window.set_round_trip(500);
    grow(&mut window, &mut Time(0), 7);
    window.set_buffer_bytes(100 * memory_bytes(DATAGRAM));
    assert_eq!(window.datagrams(), 75);
}

#[test]
fn a_window_that_exceeds_the_receive_buffer_is_sent_in_several_bursts() {
    let (mut window, mut now) = (window(), Time(0));
    window.set_round_trip(1_600);
    window.set_buffer_bytes(100 * memory_bytes(DATAGRAM));
    grow(&mut window, &mut now, 7);
    assert_eq!((window.datagrams(), send_burst(&mut window, now)), (120, 75));
}

/// Found by the benchmark: datagrams waited in the buffer of a busy receiver. The window grew with
/// the round trip, until the buffer overflowed.
#[test]
fn a_short_delay_does_not_let_the_window_exceed_the_receive_buffer() {
    let datagrams = [2_500, 22_000].map(|round_trip_us| {
        let (mut window, mut now) = (window(), Time(0));
        window.set_buffer_bytes(100 * memory_bytes(DATAGRAM));
        window.set_round_trip(200);
        grow(&mut window, &mut now, 5);
        window.set_round_trip(round_trip_us);
        grow(&mut window, &mut now, 7);
        window.datagrams()
    });
    assert_eq!(datagrams, [75, 20 * 75]);
}

#[test]
fn the_delays_of_busy_hosts_do_not_count_as_time_in_the_network() {
    let mut window = window();
    add_jitter(&mut window);
    assert_eq!(window.network_round_trip_us(), ROUND_TRIP_US - 32_000);
}

#[test]
fn a_receiver_with_a_tiny_buffer_gets_one_datagram_in_each_burst() {
    let mut window = window();
    window.set_buffer_bytes(DATAGRAM);
    assert_eq!([0, 1].map(|ms| send_burst(&mut window, Time(ms * 1_000))), [1, 1]);
}

/// The cubic function keeps rising while the receive buffer limits the window. Afterwards, the
/// window grows by at most half in each round trip (RFC 9438, section 4.2). It once jumped to the
/// estimate for Reno, which had kept rising as well.
#[test]
fn the_window_catches_up_slowly_with_the_cubic_function() {
    let mut now = Time(0);
    let mut window = window_after_loss(&mut now);
    window.set_buffer_bytes(8 * memory_bytes(DATAGRAM));
    assert_eq!(grow(&mut window, &mut now, 500).last(), Some(&300));
    window.set_buffer_bytes(8 << 20);
    assert_eq!(grow(&mut window, &mut now, 1), [450]);
}

/// RFC 9438, section 4.3.
#[test]
fn the_window_grows_by_a_datagram_in_each_round_trip_above_its_previous_maximum() {
    let (mut window, mut now) = (congested_window(), Time(0));
    window.set_round_trip(1_000);
    grow(&mut window, &mut now, 5);
    window.on_lost(now);
    let sizes = grow(&mut window, &mut now, 300);
    assert!(sizes[199] > 320 && (99..=100).contains(&(sizes[299] - sizes[199])), "{sizes:?}");
}

#[test]
fn the_window_at_most_doubles_when_it_returns_to_the_capacity() {
    let mut now = Time(0);
    let mut window = window_after_loss(&mut now);
    window.losses = LossRate::default();
    window.arrivals.set_bytes_per_us(100.0);
    assert_eq!(grow(&mut window, &mut now, 2), [448, 896]);
}

#[test]
fn slow_start_begins_again_only_if_the_route_has_become_much_longer() {
    let is_in_slow_start = |increase_us| {
        let mut window = window_after_loss(&mut Time(0));
        let (round_trip_us, next_period_at) = (ROUND_TRIP_US + increase_us, Time(30_000_000));
        window.set_round_trip(round_trip_us);
        window.on_acked(DATAGRAM, false, next_period_at);
        let sent_at = next_period_at.plus(round_trip_us);
        window.on_answered(sent_at, sent_at.plus(round_trip_us));
        window.bytes < window.slow_start_below
    };
    assert_eq!([100_000, 100_001].map(is_in_slow_start), [false, true]);
}

/// Found by a review: if the node was suspended during the measurement, the route seemed longer.
#[test]
fn one_slow_answer_does_not_begin_slow_start_again() {
    let (mut window, next_period_at) = (window_after_loss(&mut Time(0)), Time(30_000_000));
    window.on_acked(DATAGRAM, false, next_period_at);
    window.on_answered(next_period_at, next_period_at.plus(1_000_000));
    assert!(window.bytes >= window.slow_start_below);
}

/// The queue limit allows round trips of 150 ms, and the minimum window has 131 datagrams.
#[test]
fn a_long_queue_reduces_the_window_to_the_size_that_the_rate_allows() {
    let size_at_rate = |datagrams_per_ms: f64| {
        let mut window = window_after_loss(&mut Time(0));
        window.arrivals.set_bytes_per_us(datagrams_per_ms);
        window.set_round_trip(200_000);
        window.on_acked(1_000 * DATAGRAM, true, Time(0));
        window.datagrams()
    };
    assert_eq!([0.5, 1.0, 2.0].map(size_at_rate), [131, 150, 224]);
}

#[test]
fn a_window_grows_slowly_after_a_long_queue_has_reduced_it() {
    let mut now = Time(0);
    let mut window = window_after_loss(&mut now);
    window.arrivals.set_bytes_per_us(1.0);
    window.set_round_trip(200_000);
    window.on_acked(1_000 * DATAGRAM, true, now);
    window.set_round_trip(ROUND_TRIP_US);
    assert_eq!(grow(&mut window, &mut now, 20).last(), Some(&169));
}

#[test]
fn a_restart_leaves_the_initial_window_but_does_not_enlarge_a_smaller_one() {
    let size_after_restart = |datagrams: usize| {
        let mut window = window_after_loss(&mut Time(0));
        window.bytes = (datagrams * DATAGRAM) as f64;
        drain_long_queue(&mut window, Time(0));
        window.datagrams()
    };
    assert_eq!([4, 20].map(size_after_restart), [4, INITIAL_DATAGRAMS]);
}

#[test]
fn a_window_returns_to_its_size_in_slow_start_after_a_restart() {
    let mut now = Time(0);
    let mut window = window_after_loss(&mut now);
    let before = grow(&mut window, &mut now, 100)[99];
    drain_long_queue(&mut window, now);
    let sizes = grow(&mut window, &mut now, 4);
    assert!(sizes[2] < before && (before..before + 2).contains(&sizes[3]), "{before}, {sizes:?}");
}

/// Otherwise, the window would jump to a size that was measured before the event.
#[test]
fn the_cubic_function_starts_again_after_each_sudden_change() {
    let events: [fn(&mut CongestionWindow); 3] = [
        |window| drain_long_queue(window, Time(0)),
        CongestionWindow::on_unanswered,
        CongestionWindow::undo_losses,
    ];
    for (number, event) in events.into_iter().enumerate() {
        let mut window = window_after_loss(&mut Time(0));
        assert!(window.epoch.is_some());
        event(&mut window);
        assert!(window.epoch.is_none(), "event {number}");
    }
}

#[test]
fn a_loss_does_not_enlarge_a_window_that_is_below_the_capacity() {
    let mut window = window();
    window.arrivals.set_bytes_per_us(100.0);
    window.on_lost(Time(0));
    assert_eq!(window.datagrams(), INITIAL_DATAGRAMS);
}

#[test]
fn a_late_datagram_takes_back_only_the_recent_losses() {
    let state_after_undo = |round_trips: u64| {
        let mut now = Time(0);
        let mut window = window_after_loss(&mut now);
        window.on_lost(now.plus(round_trips * ROUND_TRIP_US));
        window.undo_losses();
        (window.datagrams(), window.previous_max as usize / DATAGRAM)
    };
    assert_eq!(
        [UNDO_ROUND_TRIPS - 1, UNDO_ROUND_TRIPS].map(state_after_undo),
        [(320, 0), (224, 320)]
    );
}

#[test]
fn a_late_datagram_does_not_reduce_a_window_that_has_grown_since_the_loss() {
    let mut now = Time(0);
    let mut window = window_after_loss(&mut now);
    let grown = grow(&mut window, &mut now, 300)[299];
    window.undo_losses();
    assert!(grown > 320 && window.datagrams() == grown, "{grown}, then {}", window.datagrams());
}

#[test]
fn bursts_are_shorter_while_many_datagrams_are_lost() {
    let bursts = [(1_020, 10), (1_000, 30), (100, 20)].map(|(arrived, lost)| {
        let mut window = window();
        window.losses.add(arrived, lost, ROUND_TRIP_US, Time(0));
        send_burst(&mut window, Time(0))
    });
    assert_eq!(bursts, [INITIAL_DATAGRAMS, MIN_DATAGRAMS, MIN_DATAGRAMS]);
}

/// The last round trip has carried 160 datagrams. The moving average is less than half as high.
#[test]
fn the_startup_uses_the_latest_rate_unless_the_path_is_full() {
    let uses_latest_rate = [(0, 0), (20_000, 0), (0, 100)].map(|(queue_us, lost)| {
        let (mut window, mut now) = (window(), Time(0));
        grow(&mut window, &mut now, 6);
        window.set_round_trip(ROUND_TRIP_US + queue_us);
        window.count_losses(lost, now);
        window.short_queue_bytes(now) > (160 * DATAGRAM) as f64
    });
    assert_eq!(uses_latest_rate, [true, false, false]);
}

#[test]
fn bursts_are_shorter_on_a_congested_path_after_slow_start() {
    let burst = |mut window: CongestionWindow, slow_start_below, queue_us| {
        window.shortest_round_trip.add(ROUND_TRIP_US - queue_us);
        (window.bytes, window.slow_start_below) = (1_000.0 * DATAGRAM as f64, slow_start_below);
        send_burst(&mut window, Time(0))
    };
    // The average is 20 datagrams per millisecond.
    assert_eq!(burst(window(), 0.0, 0), 40);
    assert_eq!(burst(congested_window(), f64::MAX, 0), 40);
    assert_eq!(burst(congested_window(), 0.0, 0), 25);
    assert_eq!(burst(congested_window(), 0.0, 20_000), 40, "a long queue has room for bursts");
}

#[test]
fn short_bursts_still_fill_the_window_in_one_round_trip() {
    let mut window = congested_window();
    window.shortest_round_trip.add(ROUND_TRIP_US);
    window.losses.are_heavy = true;
    (window.bytes, window.slow_start_below) = (115.0 * DATAGRAM as f64, 0.0);
    assert_eq!(send_burst(&mut window, Time(0)), 3);
}

/// Returns a window after a loss at a peak with this queue.
fn after_loss_at_peak(queue_us: u64, prepare: fn(&mut CongestionWindow)) -> CongestionWindow {
    let (mut window, mut now) = (window(), Time(0));
    grow(&mut window, &mut now, 4);
    window.on_answered(Time(0), Time(ROUND_TRIP_US));
    window.on_answered(Time(0), Time(ROUND_TRIP_US + queue_us));
    window.set_round_trip(ROUND_TRIP_US + queue_us);
    prepare(&mut window);
    window.on_lost(now);
    window
}

#[test]
fn a_delay_of_half_the_jitter_does_not_count_as_a_full_queue() {
    let windows = [15_500, 15_501].map(|queue_us| after_loss_at_peak(queue_us, add_jitter));
    assert_eq!(windows.map(|window| window.loss_cause.is_full_queue(Time(0))), [false, true]);
}

#[test]
fn a_late_datagram_does_not_show_a_full_queue() {
    let mut window = after_loss_at_peak(5_000, |_| {});
    assert!(window.loss_cause.is_full_queue(Time(0)));
    window.undo_losses();
    assert!(!window.loss_cause.is_full_queue(Time(0)));
}

/// Found by the benchmark: the queue was always full, so most losses seemed random.
#[test]
fn many_losses_at_a_long_queue_need_no_peak() {
    let is_full = |(queue_us, lost)| {
        let (mut window, mut now) = (window(), Time(0));
        grow(&mut window, &mut now, 4);
        window.set_round_trip(ROUND_TRIP_US + queue_us);
        window.count_losses(lost, now);
        window.on_lost(now);
        window.loss_cause.is_full_queue(now)
    };
    assert_eq!([(10_000, 20), (10_000, 1), (5_000, 20)].map(is_full), [true, false, false]);
}

#[test]
fn a_trial_at_a_long_queue_needs_a_crowded_path_and_lasting_heavy_losses() {
    let needs_trial = |(queue_us, samples, lost)| {
        let (mut window, mut now) = (window(), Time(0));
        grow(&mut window, &mut now, 1);
        window.set_round_trip(ROUND_TRIP_US + queue_us);
        (0..samples).for_each(|_| _ = window.losses.add(LOSS_SAMPLE_DATAGRAMS, lost, 0, now));
        window.needs_trial(now)
    };
    let cases = [(20_000, 2, 100), (10_000, 2, 100), (20_000, 1, 100), (20_000, 2, 30)];
    assert_eq!(cases.map(needs_trial), [true, false, false, false]);
}

/// Another sender may have taken a part of the path since the overflow.
#[test]
fn the_rate_at_an_overflow_counts_only_while_the_path_supports_it() {
    let (mut window, mut now) = (congested_window(), Time(0));
    grow(&mut window, &mut now, 1);
    window.overflow.count_losses(100, 5_000);
    window.overflow.on_frequent_losses(10.0);
    let sizes = [10.0, 2.0].map(|rate| {
        window.arrivals.set_bytes_per_us(rate);
        window.short_queue_bytes(now)
    });
    assert_eq!(sizes, [425_000.0, 116_500.0]);
}

/// Found by a review: after frequent losses, a single overflow started a trial.
#[test]
fn one_burst_of_losses_on_a_congested_path_does_not_start_a_trial() {
    let (mut window, mut now) = (congested_window(), Time(0));
    grow(&mut window, &mut now, 1);
    window.set_round_trip(ROUND_TRIP_US + 20_000);
    window.count_losses(100, now);
    assert!(!window.needs_trial(now));
}

#[test]
fn the_minimum_at_a_full_queue_depends_on_the_capacity_of_the_path() {
    let mut window = after_loss_at_peak(5_000, |window| window.losses.are_heavy = true);
    assert!(window.loss_cause.is_full_queue(Time(0)));
    window.arrivals = ArrivalRate::default();
    window.arrivals.set_bytes_per_us(0.25);
    assert_eq!(window.min_bytes(Time(0)), 37_500.0);
}
