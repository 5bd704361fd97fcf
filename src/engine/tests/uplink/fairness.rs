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
