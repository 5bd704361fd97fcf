mod algorithms;
mod priorities;
mod router;
mod rules;

use super::loss_rate::LOSS_SAMPLE_DATAGRAMS;
use super::*;

const DATAGRAM: usize = 1_000;
const ROUND_TRIP_US: u64 = 50_000;
/// The minimum window at the start of a trial, and its limit, in datagrams (`min_window`).
const TRIAL_MINIMUM: usize = 96;
const MAX_MINIMUM: usize = 327;

fn window() -> CongestionWindow {
    let mut window = CongestionWindow::new(DATAGRAM);
    window.set_round_trip(ROUND_TRIP_US);
    window.set_buffer_bytes(8 << 20);
    window
}

/// Returns the window of a path that counts as congested, as after frequent losses.
fn congested_window() -> CongestionWindow {
    let mut window = window();
    window.losses.congested_until = Time(u64::MAX);
    window
}

impl CongestionWindow {
    /// Returns how many datagrams may be in flight.
    fn datagrams(&self) -> usize {
        self.bytes as usize / self.datagram_bytes
    }
}

/// Acknowledges one full window for each round trip, and returns the windows in datagrams.
fn grow(window: &mut CongestionWindow, now: &mut Time, round_trips: usize) -> Vec<usize> {
    let grow_once = |_| {
        *now = now.plus(window.round_trip_us);
        for _ in 0..window.datagrams() {
            window.on_acked(window.datagram_bytes, true, *now);
        }
        window.datagrams()
    };
    (0..round_trips).map(grow_once).collect()
}

/// Lets the window measure a jitter of 30 ms.
fn add_jitter(window: &mut CongestionWindow) {
    (0..80).for_each(|number| window.jitter.add(ROUND_TRIP_US + number % 2 * 60_000, 0, Time(0)));
    assert_eq!(window.jitter.estimate_us(), 30_000);
}

fn mean(sizes: &[usize]) -> usize {
    sizes.iter().sum::<usize>() / sizes.len()
}

#[test]
fn the_window_doubles_until_the_first_loss() {
    let mut window = window();
    assert_eq!(grow(&mut window, &mut Time(0), 5), [20, 40, 80, 160, 320]);
    window.on_lost(Time(0));
    assert_eq!(window.datagrams(), 224);
}

/// The window returns to its previous size, stays there, and then grows beyond it.
#[test]
fn the_window_follows_the_cubic_function_after_a_loss() {
    let mut window = congested_window();
    let mut now = Time(0);
    grow(&mut window, &mut now, 7);
    window.on_lost(Time(0));
    assert_eq!(window.datagrams(), 896);
    // The plateau of 1,280 datagrams is reached after (384 / 0.4)^(1/3) = 9.9 seconds.
    let sizes = grow(&mut window, &mut now, 400);
    assert!(sizes.is_sorted());
    assert!((1_220..1_245).contains(&sizes[100]), "{}", sizes[100]);
    assert!((1_278..=1_281).contains(&sizes[197]), "{}", sizes[197]);
    assert!((1_600..1_750).contains(&sizes[399]), "{}", sizes[399]);
}

/// While nothing long is sent, the state of the path is unknown.
#[test]
fn the_window_does_not_grow_during_a_pause() {
    let (mut window, mut now) = (congested_window(), Time(0));
    grow(&mut window, &mut now, 7);
    window.on_lost(now);
    let before = grow(&mut window, &mut now, 20)[19];
    now = now.plus(60_000_000);
    let after = grow(&mut window, &mut now, 1)[0];
    assert!((before..before + 20).contains(&after), "{before} datagrams, then {after}");
}

/// On short paths, the cubic function alone would be slower than other senders.
#[test]
fn the_window_grows_at_least_like_reno() {
    let (mut window, mut now) = (congested_window(), Time(0));
    window.set_round_trip(1_000);
    grow(&mut window, &mut now, 5);
    window.on_lost(Time(0));
    assert_eq!(window.datagrams(), 224);
    // The cubic function alone would reach 229 datagrams.
    let sizes = grow(&mut window, &mut now, 100);
    assert!((265..285).contains(&sizes[99]), "{}", sizes[99]);
}

#[test]
fn the_window_stays_within_its_limits() {
    let (mut window, mut now) = (congested_window(), Time(0));
    assert_eq!(grow(&mut window, &mut now, 10).last(), Some(&8_388));
    for _ in 0..20 {
        window.on_lost(Time(0));
    }
    assert_eq!(window.datagrams(), TRIAL_MINIMUM);
    window.on_unanswered();
    assert_eq!(window.datagrams(), 2);
    assert_eq!(grow(&mut window, &mut now, 5), [4, 8, 16, 32, 64]);
}

#[test]
fn only_long_paths_get_the_largest_send_window() {
    for (round_trip_us, expected) in [(500, 1 << 20), (3_000, 3 << 20), (20_000, MAX_WINDOW)] {
        let mut window = window();
        window.set_round_trip(round_trip_us);
        assert_eq!(window.send_window(0), MIN_WINDOW);
        grow(&mut window, &mut Time(0), 12);
        assert_eq!(window.send_window(0), expected, "round trips of {round_trip_us} us");
    }
}

/// Ten datagrams arrive per round trip. Losses then reduce the window to three times as many.
#[test]
fn the_minimum_window_depends_on_the_capacity_of_the_path() {
    let (mut window, mut now) = (window(), Time(0));
    grow(&mut window, &mut now, 5);
    window.losses.congested_until = Time(u64::MAX);
    for _ in 0..32 {
        now = now.plus(ROUND_TRIP_US);
        window.on_acked(10 * DATAGRAM, true, now);
        window.on_lost(now);
    }
    assert_eq!(window.datagrams(), 30);
}

/// Found by the simulation of a long path: with 10 % loss, values of 100 KB did not fit into the
/// window until two samples of the loss rate were complete.
#[test]
fn heavy_losses_do_not_need_a_complete_sample() {
    let size_after_losses = |samples: &[(usize, usize)]| {
        let (mut window, mut now) = (window(), Time(0));
        grow(&mut window, &mut now, 6);
        window.startup = Startup::default();
        window.losses = LossRate::default();
        for (arrived, lost) in samples {
            now = now.plus(ROUND_TRIP_US);
            window.losses.add(*arrived, *lost, ROUND_TRIP_US, now);
        }
        (0..6).for_each(|_| window.on_lost(now));
        window.datagrams()
    };
    assert_eq!(size_after_losses(&[(200, 20)]), TRIAL_MINIMUM);
    assert_eq!(size_after_losses(&[(1_000, 100), (10, 0)]), TRIAL_MINIMUM);
    // Too few losses, a rate that is too low, and losses that have ended.
    assert_eq!(size_after_losses(&[(100, 19)]), 75);
    assert_eq!(size_after_losses(&[(400, 20)]), 75);
    assert_eq!(size_after_losses(&[(1_000, 100), (1_024, 0)]), 75);
}

/// While there is little to send, few datagrams arrive. This does not show that the path has
/// become slower.
#[test]
fn the_minimum_window_does_not_depend_on_how_much_is_sent() {
    let (mut window, mut now) = (congested_window(), Time(0));
    grow(&mut window, &mut now, 10);
    for _ in 0..100 {
        now = now.plus(ROUND_TRIP_US);
        window.on_acked(DATAGRAM, false, now);
    }
    for _ in 0..20 {
        window.on_lost(now);
    }
    assert_eq!(window.datagrams(), TRIAL_MINIMUM);
}

/// A path can become longer, for example because a tunnel uses another route.
#[test]
fn the_minimum_window_adapts_to_a_longer_path() {
    let (mut window, mut now) = (congested_window(), Time(0));
    window.set_round_trip(1_000);
    grow(&mut window, &mut now, 5);
    window.set_round_trip(60_000);
    let mut datagrams_after_losses = |is_measured: bool| {
        for _ in 0..400 {
            grow(&mut window, &mut now, 1);
            if is_measured {
                window.on_answered(Time(now.0 - 60_000), now);
            }
            window.on_lost(now);
        }
        window.datagrams()
    };
    // Until it is measured after a pause, the longer round trip may only be a queue.
    assert!(datagrams_after_losses(false) < 20);
    assert_eq!(datagrams_after_losses(true), MAX_MINIMUM);
}

/// With the default limit of Linux, 184 datagrams fill the receive buffer of a node.
#[test]
fn a_burst_fits_into_the_buffer_of_the_receiver() {
    let burst = |window: &mut CongestionWindow, now| {
        let is_allowed = |in_flight: &usize| {
            let may_send = window.may_send(*in_flight * 1_400, now);
            may_send.then(|| window.on_sent(1_400)).is_some()
        };
        (0..).take_while(is_allowed).count()
    };
    let mut now = Time(0);
    for round_trip_us in [100, 1_000, 10_000, 50_000] {
        let mut window = CongestionWindow::new(1_400);
        window.set_round_trip(round_trip_us);
        grow(&mut window, &mut now, 10);
        let datagrams = burst(&mut window, now);
        // Bursts on long paths are shorter, because they are spread over the round trip.
        let least = if round_trip_us <= 1_000 { 130 } else { 40 };
        assert!((least..140).contains(&datagrams), "{datagrams} for {round_trip_us} us");
        // Without an acknowledgement, the rest of the window follows in later bursts.
        let ready_at = window.ready_at(datagrams * 1_400);
        let has_rest = datagrams < window.datagrams();
        assert_eq!(ready_at, has_rest.then_some(now.plus(BURST_INTERVAL_US)));
    }
}

#[test]
fn a_late_burst_includes_some_missed_ones() {
    let (mut window, mut now) = (window(), Time(0));
    grow(&mut window, &mut now, 6);
    let mut send_after = |ms: u64, max_datagrams| {
        now = now.plus(1_000 * ms);
        let is_sent =
            |_: &usize| window.may_send(0, now).then(|| window.on_sent(DATAGRAM)).is_some();
        (0..max_datagrams).take_while(is_sent).count()
    };
    send_after(0, 640);
    // A burst has 25.6 datagrams, and each missed one adds 12.8.
    assert_eq!([1, 2, 3, 100].map(|ms| send_after(ms, 640)), [25, 38, 51, 115]);
    // A sender without data misses no bursts, even if its data has filled the last one.
    assert_eq!([send_after(1, 25), send_after(100, 640)], [25, 25]);
}

/// A path with a limited rate, and a router that queues the datagrams beyond its capacity.
struct Bottleneck {
    /// Number of datagrams that arrive in `ROUND_TRIP_US`.
    capacity: usize,
    queue: usize,
    /// Share of the datagrams that are lost for other reasons than a full queue.
    loss_percent: usize,
}

impl Bottleneck {
    /// Sends one full window for each round trip. Returns the windows in datagrams.
    fn run(&self, window: &mut CongestionWindow, now: &mut Time, round_trips: usize) -> Vec<usize> {
        let mut send_window = |_| {
            let sent = window.datagrams();
            let accepted = sent.min(self.capacity + self.queue);
            let lost = sent - accepted + (accepted * self.loss_percent).div_ceil(100);
            let round_trip_us =
                ROUND_TRIP_US as usize * accepted.max(self.capacity) / self.capacity;
            *now = now.plus(round_trip_us as u64);
            window.set_round_trip(round_trip_us as u64);
            window.on_acked((sent - lost) * DATAGRAM, true, *now);
            window.count_losses(lost, *now);
            if lost > 0 {
                window.on_lost(*now);
            }
            window.datagrams()
        };
        (0..round_trips).map(&mut send_window).collect()
    }
}

/// Although each round trip has a loss, the window fills the path. It does not fill the queue.
#[test]
fn rare_losses_do_not_reduce_the_window_below_the_capacity() {
    let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 };
    let sizes = path.run(&mut window(), &mut Time(0), 400);
    assert!(sizes[300..].iter().all(|size| (1_000..1_200).contains(size)), "{sizes:?}");
}

/// Found by the benchmark on an overloaded host: each stall reduced the measured rate, and thus the
/// window and the next measurements.
#[test]
fn stalls_of_a_host_do_not_reduce_the_capacity() {
    let (mut window, mut now) = (window(), Time(0));
    let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 };
    path.run(&mut window, &mut now, 400);
    let stall_and_run = |_| {
        now = now.plus(3 * ROUND_TRIP_US);
        path.run(&mut window, &mut now, 5)
    };
    let sizes: Vec<usize> = (0..100).flat_map(stall_and_run).collect();
    assert!(sizes.iter().all(|size| (1_000..1_200).contains(size)), "{sizes:?}");
}

/// Found by the benchmark: with the sum of both margins, the cluster took up to 3.7 times as much
/// of a long path as TCP streams did.
#[test]
fn jitter_counts_only_beyond_the_margin_of_a_long_path() {
    let mut window = window();
    grow(&mut window, &mut Time(0), 1);
    let round_trips_us = [0, 6_000, 10_000].map(|jitter_us| window.with_short_queue_us(jitter_us));
    assert_eq!(round_trips_us, [58_250.0, 58_250.0, 62_000.0]);
}

/// A rate that the path no longer reaches must not keep its queue full.
#[test]
fn the_window_shrinks_when_the_path_becomes_slower() {
    let (mut window, mut now) = (window(), Time(0));
    Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 }.run(&mut window, &mut now, 400);
    let path = Bottleneck { capacity: 500, queue: 1_000, loss_percent: 1 };
    let sizes = path.run(&mut window, &mut now, 100);
    assert!(sizes[20..].iter().all(|size| (500..600).contains(size)), "{sizes:?}");
}

/// Found by a review: with short election timeouts, the window became smaller than a datagram on
/// loopback. Nothing was sent any more, so it never grew again.
#[test]
fn a_long_queue_leaves_room_for_the_longest_datagrams() {
    let mut window = CongestionWindow::new(60_000);
    window.set_queue_limit(QueueLimit::new(20_000, 2));
    for (second, round_trip_us) in (1..).zip([100].into_iter().chain([50_000; 25])) {
        window.set_round_trip(round_trip_us);
        window.on_acked(60_000, true, Time(second * 1_000_000));
    }
    assert_eq!(window.datagrams(), MIN_DATAGRAMS);
}

/// Frequent losses count as congestion. When they become rare, the window grows again.
#[test]
fn frequent_losses_reduce_the_window() {
    let (mut window, mut now) = (window(), Time(0));
    // `Bottleneck` rounds losses up, so those of a tiny window would be heavy.
    grow(&mut window, &mut now, 5);
    let mut size_after = |loss_percent, round_trips| {
        let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent };
        path.run(&mut window, &mut now, round_trips)[round_trips - 1]
    };
    assert!(size_after(1, 400) >= 1_000);
    assert_eq!(size_after(3, 20), TRIAL_MINIMUM + 19);
    assert_eq!(size_after(1, 150), MAX_MINIMUM);
    assert!(size_after(1, 300) >= 1_000);
}

/// The router has no room for even a short queue. The sender must not overload it all the time.
#[test]
fn a_path_without_a_queue_is_seldom_overloaded() {
    let path = Bottleneck { capacity: 1_000, queue: 0, loss_percent: 0 };
    let sizes = path.run(&mut window(), &mut Time(0), 2_000);
    let sent: usize = sizes.iter().sum();
    let lost: usize = sizes.iter().map(|size| size.saturating_sub(path.capacity)).sum();
    assert!(lost < sent / 200, "{lost} of {sent} datagrams were lost");
    assert!(sent > 2_000 * path.capacity * 3 / 4, "only {sent} datagrams were sent");
}

/// Lost acknowledgements can make many datagrams seem lost at once.
#[test]
fn one_burst_of_losses_does_not_count_as_frequent_losses() {
    let (mut window, mut now) = (window(), Time(0));
    let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 };
    path.run(&mut window, &mut now, 400);
    window.count_losses(200, now);
    assert!(path.run(&mut window, &mut now, 20)[19] >= 1_000);
}

/// Found by a review: the last fragments of a message were sent while the queue was long. This
/// queue then counted as a part of the path, and losses no longer reduced the window.
#[test]
fn an_own_queue_does_not_count_as_capacity() {
    let (mut window, mut now) = (window(), Time(0));
    let path = Bottleneck { capacity: 500, queue: 1_000, loss_percent: 0 };
    path.run(&mut window, &mut now, 400);
    assert!(window.round_trip_us > 2 * ROUND_TRIP_US);
    window.on_acked(DATAGRAM, false, now);
    let before = window.datagrams();
    window.on_lost(now);
    assert!(window.datagrams() < before * 3 / 4, "{before}, then {}", window.datagrams());
}

/// A short message takes less than a datagram in the window, but counts as one that has arrived.
#[test]
fn rare_losses_of_short_messages_do_not_count_as_frequent_losses() {
    let mut window = window();
    for _ in 0..3 * LOSS_SAMPLE_DATAGRAMS {
        (0..100).for_each(|_| window.on_acked(DATAGRAM / 10, false, Time(0)));
        window.count_losses(1, Time(0));
    }
    assert_eq!(window.losses.congested_until, Time(0));
}

/// Found by the benchmark: TCP streams had filled half of the queue before the first datagram was
/// sent. The window stayed at its minimum size, which was three times that of the streams.
#[test]
fn rare_losses_in_a_long_queue_reduce_the_window_below_its_minimum() {
    let (mut window, mut now) = (window(), Time(0));
    grow(&mut window, &mut now, 4);
    window.set_round_trip(ROUND_TRIP_US * 3 / 2);
    for _ in 0..10 {
        window.on_lost(now);
        grow(&mut window, &mut now, 10);
    }
    assert!(window.datagrams() < 60, "{}", window.datagrams());
}

/// Senders that ignore losses, such as BBR, would otherwise take the whole path.
#[test]
fn losses_that_do_not_end_leave_the_minimum_window_most_of_the_time() {
    let (mut window, mut now) = (congested_window(), Time(0));
    grow(&mut window, &mut now, 4);
    window.set_round_trip(ROUND_TRIP_US * 3 / 2);
    let grow_and_lose = |_| {
        grow(&mut window, &mut now, 1);
        window.on_lost(now);
        window.datagrams()
    };
    let sizes: Vec<usize> = (0..1_000).map(grow_and_lose).collect();
    assert!((300..=MAX_MINIMUM).contains(&mean(&sizes)), "{sizes:?}");
}

/// Found by the benchmark: on a slow path, the minimum window caused frequent losses, which kept
/// it in force. TCP streams on this path got a seventeenth of the cluster's bytes.
#[test]
fn the_minimum_window_does_not_keep_a_slow_path_overloaded() {
    let (mut window, mut now) = (window(), Time(0));
    Bottleneck { capacity: 50, queue: 20, loss_percent: 10 }.run(&mut window, &mut now, 400);
    let path = Bottleneck { capacity: 50, queue: 20, loss_percent: 0 };
    let sizes = path.run(&mut window, &mut now, 1_000);
    assert!(sizes[300..].iter().all(|size| (40..80).contains(size)), "{sizes:?}");
}

/// Found by a review: after a change of the route, the longer round trip counted as a queue forever.
#[test]
fn rare_losses_are_ignored_again_after_the_path_has_become_longer() {
    let (mut window, mut now) = (window(), Time(0));
    window.set_round_trip(1_000);
    grow(&mut window, &mut now, 5);
    let path = Bottleneck { capacity: 1_000, queue: 1_000, loss_percent: 1 };
    let mut size_after_period = || {
        window.on_answered(now, now.plus(ROUND_TRIP_US));
        path.run(&mut window, &mut now, 700)[699]
    };
    let sizes = [(); 7].map(|()| size_after_period());
    assert!(sizes[3] <= MAX_MINIMUM && sizes[6] >= 1_000, "{sizes:?}");
}

#[test]
fn a_late_datagram_does_not_starve_the_sender() {
    let mut window = window();
    window.on_lost(Time(0));
    assert!(window.min_window.bytes(DATAGRAM, Time(0)) > 0.0);
    window.undo_losses();
    assert_eq!(window.min_window.bytes(DATAGRAM, Time(0)), 0.0);
}

#[test]
fn a_window_restarts_smaller_only_if_it_has_built_a_long_queue() {
    let after_round_trips = |datagrams: usize, round_trips_ms: [u64; 3]| {
        let (mut window, mut now) = (window(), Time(0));
        window.set_queue_limit(QueueLimit::new(150_000, 2));
        grow(&mut window, &mut now, 3);
        window.may_send(datagrams * DATAGRAM, now);
        round_trips_ms.iter().for_each(|ms| window.on_answered(now, now.plus(ms * 1_000)));
        window.on_drained();
        window.on_drained();
        (window.datagrams(), grow(&mut window, &mut now, 2)[1])
    };
    assert_eq!(after_round_trips(70, [50, 80, 60]), (80, 320));
    assert_eq!(after_round_trips(70, [50, 330, 60]), (20, 80));
    assert_eq!(after_round_trips(70, [310, 330, 50]), (80, 320), "the queue of other senders");
    assert_eq!(after_round_trips(5, [50, 330, 60]), (80, 320), "jitter under a light load");
}

#[test]
fn a_late_datagram_does_not_undo_a_restart() {
    let (mut window, mut now) = (window(), Time(0));
    window.set_queue_limit(QueueLimit::new(150_000, 2));
    grow(&mut window, &mut now, 3);
    window.may_send(70 * DATAGRAM, now);
    window.on_lost(now);
    [50_000, 330_000].iter().for_each(|us| window.on_answered(now, now.plus(*us)));
    window.on_drained();
    window.undo_losses();
    assert_eq!(window.datagrams(), 14);
}
