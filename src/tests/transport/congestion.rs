//! The congestion control fills a path, and keeps its two limits.

use super::*;
use crate::transport::congestion::memory_bytes;

fn on_path(bytes_per_second: u64, round_trip_ms: u64, queue_ms: u64) -> Pair {
    let mut pair = Pair::new(1);
    pair.uplink = Bottleneck::new(bytes_per_second, queue_ms * MILLISECOND);
    pair.faults.set_delay(round_trip_ms * MILLISECOND / 2, round_trip_ms * MILLISECOND / 2);
    pair
}

/// Returns the share of the path that the messages of the next seconds use.
fn used_percent(pair: &mut Pair, seconds: u64) -> u64 {
    100 * pair.run_with_load(seconds * SECOND) / (seconds * pair.uplink.bytes_per_second)
}

/// The run includes a ProbeRTT.
#[test]
fn a_busy_sender_fills_the_path_but_not_its_queue() {
    for round_trip_ms in [2, 20, 100] {
        let mut pair = on_path(1_000_000, round_trip_ms, 1_000);
        pair.run_with_load(2 * SECOND);
        let percent = used_percent(&mut pair, 10);
        assert!(percent >= 85, "{percent} % with round trips of {round_trip_ms} ms");
        assert!(pair.longest_wait_us < ELECTION_TIMEOUT_US * 2 / 3, "{}", pair.longest_wait_us);
    }
}

#[test]
fn a_short_queue_causes_few_repetitions() {
    let mut pair = on_path(1_000_000, 20, 5);
    let bytes = pair.run_with_load(5 * SECOND);
    let percent = 100 * pair.fragment_bytes as u64 / bytes;
    assert!(bytes > 3_000_000 && percent <= 115, "{bytes} bytes, {percent} % were sent");
}

#[test]
fn one_percent_of_random_loss_leaves_most_of_the_rate() {
    let mut pair = on_path(2_000_000, 20, 100);
    pair.faults.loss_permille = 10;
    let percent = used_percent(&mut pair, 5);
    assert!(percent >= 50, "{percent} %");
}

#[test]
fn the_rate_follows_the_path_down_and_up() {
    let mut pair = on_path(1_000_000, 10, 50);
    for bytes_per_second in [1_000_000, 200_000, 1_000_000] {
        pair.uplink.bytes_per_second = bytes_per_second;
        pair.run_with_load(4 * SECOND);
        let percent = used_percent(&mut pair, 2);
        assert!(percent >= 75, "{percent} % of {bytes_per_second} bytes per second");
    }
}

/// The sender stays in Startup, in which each acknowledgement can enlarge the window.
#[test]
fn short_messages_do_not_prepare_a_burst() {
    let mut pair = on_path(250_000, 2, 10_000);
    for number in 0..1_000 {
        pair.send(&message(number, 500));
        pair.run_for(5 * MILLISECOND);
    }
    pair.send(&message(0, 500_000));
    pair.run_until_idle(5 * SECOND);
    assert!(pair.longest_wait_us < ELECTION_TIMEOUT_US * 2 / 3, "{}", pair.longest_wait_us);
}

#[test]
fn the_datagrams_in_flight_fit_into_the_buffer_of_the_receiver() {
    const BUFFER_BYTES: usize = 100_000;
    let mut pair = on_path(1_000_000_000, 1, 1_000);
    pair.nodes[1] = transport(instance(1), 1, BUFFER_BYTES);
    pair.run_with_load(50 * MILLISECOND);
    pair.run_until_idle(SECOND);
    pair.network.disconnect(0, 1);
    pair.fragment_bytes = 0;
    pair.send(&message(0, 1_000_000));
    pair.run_for(5 * MILLISECOND);
    let bytes = pair.fragment_bytes / DATAGRAM_BYTES * memory_bytes(DATAGRAM_BYTES);
    assert!((BUFFER_BYTES / 2..BUFFER_BYTES).contains(&bytes), "{bytes}");
}
