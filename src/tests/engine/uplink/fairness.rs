//! A leader shares a router that has little memory with a TCP stream.

use super::*;

/// Returns the average rate of the leader's two paths, in percent of that of a TCP stream.
fn share_percent(round_trip_ms: u64, queue_ms: u64) -> u64 {
    let mut load = Load::behind_queue(100, round_trip_ms, queue_ms);
    load.start_tcp_stream(round_trip_ms);
    load.run(30);
    let network = &load.cluster.network;
    let (_, stream) = network.tcp_stream.as_ref().expect("a stream");
    100 * network.sent_bytes[load.leader] / 2 / stream.arrived_bytes as u64
}

/// The losses at the full queue seemed random, so the minimum window applied, and caused more of
/// them. Pitfall: own-losses-seem-random.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_leader_does_not_starve_a_stream_behind_a_short_queue() {
    let percents = [share_percent(10, 3), share_percent(20, 4)];
    assert!(percents.iter().all(|percent| (33..=300).contains(percent)), "{percents:?}");
}

/// The fair window has about eight datagrams. So the sender counted as starved, and its minimum
/// window was renewed again and again.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_leader_does_not_starve_a_stream_if_the_fair_window_is_tiny() {
    let percents = [share_percent(1, 2), share_percent(10, 1)];
    assert!(percents.iter().all(|percent| (50..=200).contains(percent)), "{percents:?}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_leader_does_not_overload_a_tiny_queue() {
    for (megabits, round_trip_ms, queue_ms) in [(100, 1, 1), (20, 20, 4)] {
        let mut load = Load::behind_queue(megabits, round_trip_ms, queue_ms);
        let usage = load.run(20);
        let max_bytes = 20 * megabits * 125_000;
        let sent_percent = 100 * load.cluster.network.sent_bytes[load.leader] / max_bytes;
        assert!(usage.percent >= 85 && sent_percent <= 108, "{usage:?}, sent {sent_percent} %");
    }
}
