//! Clients send requests at a fixed rate, for which the link of a slow follower suffices. Repeated
//! messages and heartbeats must not use up the rest of this link.

use super::*;

const COMMAND_BYTES: usize = 1_000;

impl Load {
    /// Drops all datagrams to a node, until `limit_downlink` is called.
    fn cut_downlink(&mut self, node: usize) {
        let mut link = Bottleneck::new(1, 1);
        link.pass(MAX_DATAGRAM_BYTES, self.cluster.now);
        self.cluster.network.downlinks[node] = Some(link);
    }
}

/// Three nodes with clients. One follower has a slow link in both directions.
struct SlowFollower {
    load: Load,
    megabits: u64,
    /// The node that gets the requests.
    client_node: usize,
    /// Time between two commands, in microseconds.
    interval_us: u64,
    reads_per_command: u64,
}

impl SlowFollower {
    /// Creates a cluster whose leader gets commands that need `percent` of the slow link.
    fn new(megabits: u64, round_trip_ms: u64, percent: u64) -> SlowFollower {
        let mut load = Load::on_slow_links(3, 1_000, round_trip_ms);
        let (follower, client_node) = (load.follower(), load.leader);
        load.limit_downlink(follower, megabits);
        load.cluster.network.links[follower] =
            Bottleneck::new(megabits * 125_000, 30 * MILLISECOND);
        load.wait(SECOND);
        let interval_us = 800 * COMMAND_BYTES as u64 / (percent * megabits);
        SlowFollower { load, megabits, client_node, interval_us, reads_per_command: 0 }
    }

    fn run(&mut self, micros: u64) {
        let pause_us = self.interval_us / (1 + self.reads_per_command);
        for _ in 0..micros / self.interval_us {
            let reads = (0..self.reads_per_command).map(|_| Request::lookup("an id"));
            for request in reads.chain([Request::bytes([b'x'; COMMAND_BYTES])]) {
                self.load.cluster.request(self.client_node, request);
                self.load.wait(pause_us);
            }
        }
    }

    /// Drops all datagrams to the follower for this time, and then runs for another 8 s.
    fn run_with_interruption(&mut self, millis: u64) {
        let follower = self.load.follower();
        self.run(4 * SECOND);
        self.load.cut_downlink(follower);
        self.run(millis * MILLISECOND);
        assert!(self.load.lag() > 0, "the link was not interrupted");
        self.load.limit_downlink(follower, self.megabits);
        self.run(8 * SECOND);
    }

    /// Returns the age of the oldest committed entry that the follower lacks.
    fn lag_ms(&self) -> u64 {
        self.load.lag() * self.interval_us / MILLISECOND
    }
}

/// Found by a review. The leader repeated probes and appends that still waited in the transport,
/// each time with other entries. The copies filled the link, so the follower fell further behind.
#[test]
#[ignore = "long test"]
fn a_follower_catches_up_after_an_interruption() {
    let lags_ms =
        [(1, 1), (1, 100), (2, 1), (2, 20), (5, 1), (5, 20)].map(|(megabits, round_trip_ms)| {
            [30, 60, 80].map(|percent| {
                let mut cluster = SlowFollower::new(megabits, round_trip_ms, percent);
                cluster.run_with_interruption(600);
                cluster.lag_ms()
            })
        });
    println!("lags in ms: {lags_ms:?}");
    assert!(lags_ms.as_flattened().iter().all(|lag_ms| *lag_ms < 500));
}

/// Found by a review: the slow voter got one heartbeat for each read that the fast one confirmed.
#[test]
#[ignore = "long test"]
fn reads_do_not_displace_the_entries_of_a_slow_voter() {
    let lags_ms = [(1, 1), (2, 1), (2, 20)].map(|(megabits, round_trip_ms)| {
        let mut cluster = SlowFollower::new(megabits, round_trip_ms, 60);
        // 5,000 reads per second.
        cluster.reads_per_command = cluster.interval_us / 200;
        cluster.run(4 * SECOND);
        cluster.lag_ms()
    });
    println!("lags in ms: {lags_ms:?}");
    assert!(lags_ms.iter().all(|lag_ms| *lag_ms < 50));
}

/// Lost commands were repeated outside of the congestion window, and caused further losses.
#[test]
#[ignore = "long test"]
fn forwarded_commands_do_not_flood_a_slow_link() {
    let cases = [(1, 1, 60), (2, 20, 60), (5, 1, 60), (5, 20, 60), (10, 100, 30)];
    let delays_ms = cases.map(|(megabits, round_trip_ms, percent)| {
        let mut cluster = SlowFollower::new(megabits, round_trip_ms, percent);
        cluster.client_node = cluster.load.follower();
        cluster.run_with_interruption(600);
        cluster.load.cluster.open_requests() as u64 * cluster.interval_us / MILLISECOND
    });
    println!("delays in ms: {delays_ms:?}");
    assert!(delays_ms.iter().all(|delay_ms| *delay_ms < 300));
}

/// Found by a review: they shared the link with the entries of the new leader.
#[test]
fn a_former_leader_drops_its_queued_appends() {
    let SlowFollower { mut load, .. } = SlowFollower::new(1, 1, 100);
    let successor = (load.leader + 2) % 3;
    load.cluster.request(load.leader, Request::bytes(vec![b'x'; 200_000]));
    load.wait(100 * MILLISECOND);
    load.cluster.request(load.leader, Request::transfer_leadership(format!("node{successor}")));
    load.wait(100 * MILLISECOND);
    assert!(load.cluster.node_cluster(successor).raft().leads());
    let before = load.cluster.network.sent_bytes[load.leader];
    load.wait(SECOND);
    let sent_bytes = load.cluster.network.sent_bytes[load.leader] - before;
    assert!(sent_bytes < 10_000, "{sent_bytes}");
}
