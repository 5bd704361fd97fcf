//! Tests how the priority of a path changes the use of its windows.

use super::*;

impl CongestionWindow {
    /// Returns the priority of the path.
    pub(in crate::transport) fn priority(&self) -> Priority {
        self.share.priority
    }
}

/// Returns a window of 320 datagrams with a low priority, on a path with a queue of this length.
fn with_low_priority(queue_us: u64) -> CongestionWindow {
    let mut window = window();
    grow(&mut window, &mut Time(0), 5);
    window.set_round_trip(ROUND_TRIP_US + queue_us);
    window.set_priority(Priority::Low);
    window
}

/// Lets this number of full windows arrive, but keeps the size of the window. Returns how many
/// datagrams may be in flight.
fn usable_after(window: &mut CongestionWindow, windows: usize) -> usize {
    let bytes = window.bytes;
    window.on_acked(windows * bytes as usize, true, Time(1_000_000));
    window.bytes = bytes;
    (0..).take_while(|count| window.has_room(count * DATAGRAM)).count()
}

#[test]
fn a_path_gives_up_two_thirds_of_its_window_and_takes_them_back_gradually() {
    let mut window = with_low_priority(20_000);
    assert_eq!([1, 1, 10].map(|windows| usable_after(&mut window, windows)), [280, 240, 106]);
    window.set_priority(Priority::Normal);
    assert_eq!([0, 1, 10].map(|windows| usable_after(&mut window, windows)), [106, 146, 320]);
}

/// Found by a review: the next burst would have been three times as long as any earlier one.
#[test]
fn a_path_with_little_traffic_does_not_take_its_window_back() {
    let mut window = with_low_priority(20_000);
    usable_after(&mut window, 10);
    window.set_priority(Priority::Normal);
    window.on_acked(3_200 * DATAGRAM, false, Time(1_000_000));
    assert_eq!(usable_after(&mut window, 0), 106);
}

#[test]
fn bursts_spread_the_usable_window_over_the_round_trip() {
    let mut window = with_low_priority(20_000);
    usable_after(&mut window, 4);
    window.set_round_trip(10_000);
    assert_eq!(window.burst(0, Time(0)), (160 / 5 * DATAGRAM) as f64);
}

#[test]
fn a_long_queue_reduces_the_window_as_quickly_as_with_a_normal_priority() {
    let mut window = with_low_priority(500_000);
    usable_after(&mut window, 10);
    window.arrivals.set_bytes_per_us(0.0);
    window.on_acked(106 * DATAGRAM, true, Time(1_000_000));
    assert_eq!(window.datagrams(), 224);
}

#[test]
fn a_path_with_heavy_losses_keeps_its_window_only_behind_a_long_queue() {
    let mut windows = [20_000, 5_000, 20_000].map(with_low_priority);
    add_jitter(&mut windows[2]);
    windows.iter_mut().for_each(|window| window.count_losses(100, Time(1_000_000)));
    assert_eq!(windows.map(|mut window| usable_after(&mut window, 1)), [320, 280, 280]);
}

/// Found by the benchmark: the lower rate counted as a lower capacity. Random losses then reduced the
/// window, which lowered the rate further.
#[test]
fn yielding_lowers_the_capacity_only_if_the_path_is_full() {
    let keeps_capacity = |priority, queue_us, lost| {
        let mut window = with_low_priority(queue_us);
        window.set_priority(priority);
        usable_after(&mut window, 10);
        window.arrivals.set_bytes_per_us(6.0);
        for now in (11..30).map(|round| Time(round * 100_000)) {
            window.count_losses(lost, now);
            window.on_acked(100 * DATAGRAM, true, now);
        }
        window.arrivals.bytes_per_us() == 6.0
    };
    assert!(keeps_capacity(Priority::Low, 0, 0));
    assert!(!keeps_capacity(Priority::Low, 20_000, 0));
    assert!(!keeps_capacity(Priority::Low, 0, 20));
    assert!(!keeps_capacity(Priority::Normal, 0, 0));
}

#[test]
fn a_path_with_little_traffic_keeps_its_window() {
    let mut window = with_low_priority(20_000);
    window.on_acked(3_200 * DATAGRAM, false, Time(1_000_000));
    assert_eq!(usable_after(&mut window, 0), 320);
}

/// Otherwise nothing could be sent, and the share would never grow again.
#[test]
fn a_path_may_use_all_of_the_smallest_window() {
    let mut window = with_low_priority(20_000);
    usable_after(&mut window, 10);
    window.on_unanswered();
    assert_eq!(usable_after(&mut window, 0), MIN_DATAGRAMS);
}

#[test]
fn a_high_priority_raises_the_send_window_only_if_the_path_has_room() {
    for (round_trip_us, expected) in [(500, 2 << 20), (20_000, MAX_WINDOW)] {
        let mut window = window();
        window.set_round_trip(round_trip_us);
        window.set_priority(Priority::High);
        assert_eq!(window.send_window(0), MIN_WINDOW);
        grow(&mut window, &mut Time(0), 12);
        assert_eq!(window.send_window(0), expected, "round trips of {round_trip_us} us");
    }
}
