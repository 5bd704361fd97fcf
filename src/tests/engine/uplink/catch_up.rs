//! Followers keep up with a leader that is fully used, unless their own links are too slow.

use super::*;
use crate::transport::Priority;

impl Load {
    /// Returns the number of committed entries that the slowest follower lacks.
    pub(super) fn lag(&self) -> u64 {
        let ends = self.cluster.nodes.iter().map(|node| node.cluster().raft().log().last_index());
        let shortest = ends.min().expect("a node");
        self.cluster.node_cluster(self.leader).raft().commit_index().0.saturating_sub(shortest.0)
    }
}

/// Found by the benchmark: one follower got less than the other, and kept needing snapshots.
/// Pitfall: follower-stays-behind.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn no_follower_falls_behind_while_the_uplink_is_full() {
    for (size, loss_percent) in [(3, 0), (3, 1), (5, 1)] {
        let mut load = Load::on_slow_links(size, 100, 1);
        load.set_routes(1, loss_percent);
        load.wait(SECOND);
        let (usage, lag) = (load.run(5), load.lag());
        assert!(lag < 150 && usage.percent >= 85, "{size} nodes: {lag} entries, {usage:?}");
    }
}

/// The paths did not yield, because they had many losses or no long queue.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn no_follower_falls_behind_with_frequent_losses_or_a_short_queue() {
    let lags = [(100, 20, 3), (1_000, 1, 0)].map(|(megabits, queue_ms, loss_percent)| {
        let mut load = Load::behind_queue(megabits, 1, queue_ms);
        load.set_routes(1, loss_percent);
        load.run(2_000 / megabits);
        load.lag()
    });
    assert!(lags.iter().all(|lag| *lag < 300), "{lags:?}");
}

#[test]
fn a_follower_catches_up_while_the_uplink_is_full() {
    let mut load = Load::on_slow_links(3, 20, 1);
    let (follower, term) = (load.follower(), load.leader_term());
    load.limit_downlink(follower, 2);
    load.run(2);
    assert!(load.lag() > 150, "{} entries", load.lag());
    load.cluster.network.downlinks[follower] = None;
    let usages = [(); 9].map(|()| load.run(2));
    assert!(load.lag() < 30, "{} entries", load.lag());
    assert!(usages.iter().all(|usage| usage.percent >= 40), "commits have waited: {usages:?}");
    assert_eq!(load.leader_term(), term);
}

/// Each follower got one send window per round trip, however far it was behind. The same happens if
/// the leader's processor is the limit, which virtual time cannot show.
#[test]
fn a_follower_catches_up_while_the_send_windows_are_full() {
    let mut load = Load::on_slow_links(3, 100_000, 1);
    load.wait(SECOND);
    // Without an event, the load would start only with the next heartbeat.
    load.cluster.request(load.leader, Request::from("first"));
    load.run_us(20 * MILLISECOND);
    // Another program occupies the link to the follower for 5 ms.
    let (follower, mut link) = (load.follower(), load.cluster.network.links[load.leader]);
    link.pass(link.bytes_per_second as usize / 200, load.cluster.now);
    load.cluster.network.downlinks[follower] = Some(link);
    load.run_us(5 * MILLISECOND);
    assert!(load.lag() > 200, "{} entries", load.lag());
    load.run_us(15 * MILLISECOND);
    assert!(load.lag() < 100, "{} entries", load.lag());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_follower_with_a_slow_link_does_not_slow_down_the_commits() {
    for (round_trip_ms, loss_percent) in [(1, 0), (20, 1), (60, 0)] {
        let commits = [50, 5].map(|megabits| {
            let mut load = Load::on_slow_links(3, 1_000, round_trip_ms);
            load.set_routes(round_trip_ms, loss_percent);
            (0..3).for_each(|node| load.limit_downlink(node, 50));
            load.limit_downlink(load.follower(), megabits);
            load.run(4);
            load.cluster.node_cluster(load.leader).raft().commit_index().0
        });
        assert!(100 * commits[1] >= 95 * commits[0], "{round_trip_ms} ms: {commits:?}");
    }
}

/// The other follower yielded, and the stream took the freed capacity.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_follower_with_a_slow_link_does_not_slow_down_the_commits_next_to_a_tcp_stream() {
    for (round_trip_ms, queue_ms) in [(1, 60), (20, 20)] {
        let percents = [1_000, 5].map(|megabits| {
            let mut load = Load::behind_queue(100, round_trip_ms, queue_ms);
            load.limit_downlink(load.follower(), megabits);
            load.start_tcp_stream(round_trip_ms);
            load.run(20).percent
        });
        assert!(100 * percents[1] >= 90 * percents[0], "{round_trip_ms} ms: {percents:?}");
    }
}

/// The longer round trip counted as a queue, so the other follower kept yielding.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_follower_with_a_slow_link_does_not_slow_down_the_commits_on_a_longer_route() {
    let mut load = Load::behind_queue(100, 1, 20);
    load.limit_downlink(load.follower(), 5);
    load.run(2);
    load.set_routes(20, 0);
    // If one follower gets the whole uplink, the result is almost 200 %.
    let usage = load.run(4);
    assert!(usage.percent >= 150, "{usage:?}");
}

/// Its forwarded commands would otherwise keep yielding to a path that it no longer uses.
#[test]
fn the_priorities_end_with_the_leadership() {
    let mut load = Load::on_slow_links(3, 20, 1);
    let priorities = |Load { cluster, leader, .. }: &Load| {
        let addresses = [1, 2].map(|offset| cluster.network.address((leader + offset) % 3));
        addresses.map(|address| cluster.nodes[*leader].transport().priority(address))
    };
    load.limit_downlink(load.follower(), 2);
    while priorities(&load) != [Priority::High, Priority::Low] {
        assert!(load.cluster.now < 10 * SECOND, "no path yields");
        load.run_us(100 * MILLISECOND);
    }
    load.set_routes(1, 100);
    load.wait(SECOND);
    assert_eq!((load.leader_term(), priorities(&load)), (None, [Priority::Normal; 2]));
}
