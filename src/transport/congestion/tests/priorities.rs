//! Tests how the priority of a path changes the use of its windows.

use super::*;

/// Returns a window of 320 datagrams with a low priority, on a path with a queue of this length.
fn with_low_priority(queue_us: u64) -> CongestionWindow {
    let mut window = window();
    grow(&mut window, &mut Time(0), 5);
    window.set_round_trip(ROUND_TRIP_US + queue_us);
    window.set_priority(Priority::Low);
    window
}

/// Lets this number of windows arrive, without growth. Returns how many datagrams may be in flight.
fn usable_after(window: &mut CongestionWindow, windows: usize) -> usize {
    window.on_acked(windows * window.bytes as usize, false, Time(1_000_000));
    (0..).take_while(|count| window.has_room(count * DATAGRAM)).count()
}

#[test]
fn a_path_gives_up_two_thirds_of_its_window_and_takes_them_back_gradually() {
    let mut window = with_low_priority(20_000);
    assert_eq!([1, 1, 10].map(|windows| usable_after(&mut window, windows)), [280, 240, 106]);
    window.set_priority(Priority::Normal);
    assert_eq!([0, 1, 10].map(|windows| usable_after(&mut window, windows)), [106, 146, 320]);
}

#[test]
fn a_path_with_a_short_queue_keeps_its_window() {
    assert_eq!(usable_after(&mut with_low_priority(5_000), 1), 320);
}

#[test]
fn a_path_that_loses_many_datagrams_keeps_its_window() {
    let mut windows = [(); 3].map(|()| with_low_priority(20_000));
    windows[0].losses.congested_until = Time(u64::MAX);
    windows[1].count_losses(100, Time(1_000_000));
    windows[2].starvation.on_reduced(2.0, ROUND_TRIP_US, Time(1_000_000));
    assert_eq!(windows.map(|mut window| usable_after(&mut window, 1)), [320; 3]);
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
        assert_eq!(window.send_window(), MIN_WINDOW);
        grow(&mut window, &mut Time(0), 12);
        assert_eq!(window.send_window(), expected, "round trips of {round_trip_us} us");
    }
}
