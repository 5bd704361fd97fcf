//! Followers keep up with a leader that is fully used, unless their own links are too slow.

use super::*;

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
#[ignore = "long test"]
fn no_follower_falls_behind_while_the_uplink_is_full() {
    for (size, loss_percent) in [(3, 0), (3, 1), (5, 1)] {
        let mut load = Load::on_slow_links(size, 100, 1);
        load.set_routes(1, loss_percent);
        load.wait(SECOND);
        let (usage, lag) = (load.run(5), load.lag());
        assert!(lag < 150 && usage.percent >= 85, "{size} nodes: {lag} entries, {usage:?}");
    }
}

#[test]
fn a_follower_catches_up_when_the_uplink_has_room() {
    let mut load = Load::on_slow_links(3, 20, 1);
    let (follower, term) = (load.follower(), load.leader_term());
    load.limit_downlink(follower, 2);
    load.run(2);
    assert!(load.lag() > 150, "{} entries", load.lag());
    load.cluster.network.downlinks[follower] = None;
    load.wait(6 * SECOND);
    assert_eq!((load.lag(), load.leader_term()), (0, term));
}

#[test]
#[ignore = "long test"]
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
        assert!(100 * commits[1] >= 80 * commits[0], "{round_trip_ms} ms: {commits:?}");
    }
}
