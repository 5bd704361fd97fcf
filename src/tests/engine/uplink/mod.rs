//! A leader sends more than its uplink carries. Its queue must not cause an election.

mod catch_up;
mod fixed_rate;
mod tcp_stream;

use std::collections::VecDeque;

use crate::api::request::Request;
use crate::engine::EngineConfig;
use crate::sim::bottleneck::Bottleneck;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::sim::network::{Arrival, SimNetwork};
use crate::sim::{Faults, SimRng};
use crate::types::ids::{Index, Term, Time};

use tcp_stream::TcpStream;

const MAX_DATAGRAM_BYTES: usize = 1_472;
const VALUE_BYTES: usize = 16_000;
const PENDING_COMMANDS: usize = 200;

/// A network in which the datagrams of each node wait in one queue. By default, it is unlimited.
struct Uplinks {
    links: Vec<Bottleneck>,
    /// A second bottleneck, for the datagrams to each node.
    downlinks: Vec<Option<Bottleneck>>,
    /// A node, and a stream that shares its uplink.
    tcp_stream: Option<(usize, TcpStream)>,
    /// The longest time that a datagram has waited, in microseconds.
    longest_wait_us: u64,
    /// Total length of the datagrams that each node has sent.
    sent_bytes: Vec<u64>,
    /// The routes behind the uplinks.
    routes: SimNetwork,
    faults: Faults,
    /// Whether the nodes use the default timeouts. With the others, no queue causes an election.
    has_default_timeouts: bool,
    /// Number of voters. The other nodes are learners.
    voters: usize,
    failure_timeout_us: Option<u64>,
}

impl Uplinks {
    /// Creates the network of a cluster that has only voters, and no failure detector.
    fn new(size: usize, has_default_timeouts: bool) -> Uplinks {
        Uplinks {
            links: vec![Bottleneck::new(1_000_000, u64::MAX); size],
            downlinks: vec![None; size],
            tcp_stream: None,
            longest_wait_us: 0,
            sent_bytes: vec![0; size],
            routes: SimNetwork::new(SimRng::new(1)),
            faults: Faults::NONE,
            has_default_timeouts,
            voters: size,
            failure_timeout_us: None,
        }
    }

    /// Changes the round trip time and the loss rate of all routes.
    fn set_routes(&mut self, round_trip_ms: u64, loss_percent: u32) {
        let delay_us = round_trip_ms * MILLISECOND / 2;
        self.faults.set_delay(delay_us, delay_us);
        self.faults.loss_permille = 10 * loss_percent;
    }

    fn set_rate(&mut self, bytes_per_second: u64) {
        self.links.iter_mut().for_each(|link| link.bytes_per_second = bytes_per_second);
    }
}

impl Network for Uplinks {
    fn configure(&self, config: &mut EngineConfig) {
        for peer in config.cluster.others.iter_mut().chain([&mut config.cluster.own]) {
            peer.voter = (0..self.voters).any(|node| peer.name == format!("node{node}"));
        }
        config.cluster.failure_timeout_us = self.failure_timeout_us;
        config.request_timeout_us = 300 * SECOND;
        if !self.has_default_timeouts {
            config.cluster.raft.heartbeat_us = SECOND;
            config.cluster.raft.election_timeout_us = (10 * SECOND, 20 * SECOND);
        }
    }

    fn is_checked(&self) -> bool {
        false
    }

    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        let Some(to) = to.filter(|_| bytes.len() <= MAX_DATAGRAM_BYTES) else { return Vec::new() };
        if let Some((node, stream)) = &mut self.tcp_stream {
            stream.run_until(&mut self.links[*node], now.0);
        }
        self.sent_bytes[from] += bytes.len() as u64;
        self.longest_wait_us = self.longest_wait_us.max(self.links[from].wait_us(now.0));
        let mut sent_at = self.links[from].pass(bytes.len(), now.0);
        if let Some(downlink) = &mut self.downlinks[to] {
            sent_at = sent_at.and_then(|at| downlink.pass(bytes.len(), at));
        }
        let Some(sent_at) = sent_at else { return Vec::new() };
        self.routes.send(sent_at, (from, to), bytes, &self.faults)
    }
}

/// A cluster whose leader always has `PENDING_COMMANDS` commands.
struct Load {
    cluster: EngineCluster<Uplinks>,
    leader: usize,
    tickets: VecDeque<u64>,
}

/// The result of a part of a run.
#[derive(Debug)]
struct Usage {
    /// The committed bytes of all followers, in percent of what the uplink carries.
    percent: u64,
    longest_wait_ms: u64,
}

impl Load {
    fn new(size: usize) -> Load {
        Load::start(Uplinks::new(size, false))
    }

    /// Returns three voters and some learners that are all up. Their uplinks carry this many
    /// Mbit/s.
    fn with_learners(learners: usize, megabits: u64) -> Load {
        let mut load = Load::start(Uplinks {
            links: vec![Bottleneck::new(100_000_000, u64::MAX); 3 + learners],
            voters: 3,
            failure_timeout_us: Some(200 * MILLISECOND),
            ..Uplinks::new(3 + learners, true)
        });
        load.set_routes(1, 0);
        load.wait(SECOND);
        load.cluster.network.set_rate(megabits * 125_000);
        load
    }

    fn start(network: Uplinks) -> Load {
        let mut cluster = EngineCluster::new(network.links.len(), 1, network);
        let leader = cluster.wait_for_leader(None);
        Load { cluster, leader, tickets: VecDeque::new() }
    }

    fn set_routes(&mut self, round_trip_ms: u64, loss_percent: u32) {
        self.cluster.network.set_routes(round_trip_ms, loss_percent);
    }

    /// Returns a cluster with the default timeouts, whose uplinks carry this many Mbit/s.
    fn on_slow_links(size: usize, megabits: u64, round_trip_ms: u64) -> Load {
        let mut network = Uplinks::new(size, true);
        network.set_rate(megabits * 125_000);
        network.set_routes(round_trip_ms, 0);
        Load::start(network)
    }

    /// Like `on_slow_links` with three nodes, but the uplinks drop datagrams that would have to wait
    /// for more than `queue_ms`.
    fn behind_queue(megabits: u64, round_trip_ms: u64, queue_ms: u64) -> Load {
        let mut load = Load::on_slow_links(3, megabits, round_trip_ms);
        let link = Bottleneck::new(megabits * 125_000, queue_ms * MILLISECOND);
        load.cluster.network.links.fill(link);
        load.wait(SECOND);
        load
    }

    /// Returns the follower that the tests slow down.
    fn follower(&self) -> usize {
        (self.leader + 1) % self.cluster.nodes.len()
    }

    /// Limits the rate at which a node receives.
    fn limit_downlink(&mut self, node: usize, megabits: u64) {
        let link = Bottleneck::new(megabits * 125_000, 30 * MILLISECOND);
        self.cluster.network.downlinks[node] = Some(link);
    }

    /// Starts a TCP stream on the uplink of the leader.
    fn start_tcp_stream(&mut self, round_trip_ms: u64) {
        let (now, link) = (self.cluster.now, &mut self.cluster.network.links[self.leader]);
        let stream = TcpStream::start(round_trip_ms * MILLISECOND, link, now);
        self.cluster.network.tcp_stream = Some((self.leader, stream));
    }

    /// Runs without new commands.
    fn wait(&mut self, micros: u64) {
        let end = self.cluster.now + micros;
        while self.cluster.advance(end) {}
        self.cluster.now = end;
    }

    /// Returns the term of the first leader, or `None` while it does not lead.
    fn leader_term(&self) -> Option<Term> {
        let node_cluster = self.cluster.node_cluster(self.leader);
        node_cluster.raft().leads().then(|| node_cluster.raft().term())
    }

    /// Returns the index of the last entry that has declared a member up or down.
    fn last_liveness_change(&self) -> Option<Index> {
        self.cluster
            .node_cluster(self.leader)
            .liveness()
            .iter()
            .map(|(_, member)| member.index)
            .max()
    }

    fn run(&mut self, seconds: u64) -> Usage {
        self.run_us(seconds * SECOND)
    }

    fn run_us(&mut self, micros: u64) -> Usage {
        let Load { cluster, leader, tickets } = self;
        let (end, mut commits) = (cluster.now + micros, 0);
        while cluster.advance(end) {
            while let Some(ticket) = tickets.pop_front_if(|it| cluster.result(*it).is_some()) {
                cluster.answer(ticket).expect("a commit");
                commits += 1;
            }
            while tickets.len() < PENDING_COMMANDS {
                tickets.push_back(cluster.request(*leader, Request::bytes([b'x'; VALUE_BYTES])));
            }
        }
        let bytes = commits * VALUE_BYTES * (cluster.nodes.len() - 1);
        let max_bytes = micros * cluster.network.links[0].bytes_per_second / SECOND;
        Usage {
            percent: 100 * bytes as u64 / max_bytes,
            longest_wait_ms: std::mem::take(&mut cluster.network.longest_wait_us) / MILLISECOND,
        }
    }
}

/// The longer round trip looks like a queue until the shortest one expires.
#[test]
#[ignore = "long test"]
fn the_window_grows_on_a_route_that_is_much_longer() {
    let mut load = Load::new(2);
    load.set_routes(10, 0);
    load.run(2);
    load.set_routes(300, 0);
    load.run(40);
    let usage = load.run(10);
    assert!(usage.percent >= 75, "{usage:?}");
}

/// If the queue counted as a part of the route, it would grow with each new `min_rtt`.
#[test]
#[ignore = "long test"]
fn the_queue_that_eight_followers_share_does_not_grow() {
    for (loss_percent, max_wait_ms, max_peak_ms) in [(0, 1_100, 1_100), (1, 320, 500)] {
        let mut load = Load::new(9);
        load.set_routes(20, loss_percent);
        load.run(360);
        // With losses, a single peak can be much higher than the others.
        let usages = [(); 3].map(|()| load.run(120));
        assert!(usages.iter().all(|usage| usage.longest_wait_ms <= max_peak_ms), "{usages:?}");
        let short = usages.iter().filter(|usage| usage.longest_wait_ms <= max_wait_ms);
        assert!(short.count() >= 2 && usages.iter().all(|usage| usage.percent >= 85), "{usages:?}");
    }
}

/// Found by a review: the heartbeats waited behind the entries, and each leader lost its majority
/// within a second. Pitfall: queue-delays-heartbeats.
#[test]
fn a_busy_leader_keeps_its_role_behind_a_long_queue() {
    for (size, megabits, round_trip_ms) in [(3, 20, 1), (3, 50, 20), (9, 20, 1)] {
        let mut load = Load::on_slow_links(size, megabits, round_trip_ms);
        let term = load.cluster.node_cluster(load.leader).raft().term();
        let usage = load.run(4);
        let case = format!("{size} nodes at {megabits} Mbit/s: {usage:?}");
        assert_eq!(load.cluster.node_cluster(load.leader).raft().term(), term, "{case}");
        assert!(usage.percent >= 75 && usage.longest_wait_ms < 150, "{case}");
    }
}

/// A full queue dropped the heartbeats to all followers, and the appends took too long to replace
/// them. Pitfall: queue-drops-heartbeats.
#[test]
#[ignore = "long test"]
fn a_busy_leader_keeps_its_role_behind_a_queue_that_overflows() {
    let has_election = |&(megabits, round_trip_ms, queue_ms): &(u64, u64, u64)| {
        let mut load = Load::behind_queue(megabits, round_trip_ms, queue_ms);
        let term = load.leader_term().expect("a leader");
        load.start_tcp_stream(round_trip_ms);
        load.run(20);
        load.leader_term() != Some(term)
    };
    let paths = [(10, 2, 10), (10, 2, 20), (10, 10, 4), (15, 2, 10), (15, 10, 10), (20, 2, 10)];
    assert_eq!(Vec::from_iter(paths.into_iter().filter(has_election)), []);
}

/// Found by a review: the replies kept arriving, but they were older than the election timeout.
#[test]
fn a_busy_leader_keeps_its_role_on_a_long_or_very_slow_path() {
    for (size, megabits, round_trip_ms) in [(3, 20, 100), (3, 5, 1), (5, 2, 20)] {
        let mut load = Load::on_slow_links(size, megabits, round_trip_ms);
        load.wait(SECOND);
        let term = load.leader_term().expect("a leader");
        let usage = load.run(4);
        assert_eq!(load.leader_term(), Some(term), "{size} nodes at {megabits} Mbit/s: {usage:?}");
    }
}

/// Found by a review: all windows entered the queue at once, and it delayed the heartbeats.
#[test]
fn a_burst_after_an_idle_period_causes_no_election() {
    let mut load = Load::on_slow_links(9, 10, 1);
    let term = load.leader_term().expect("a leader");
    for _ in 0..3 {
        for _ in 0..20 {
            load.cluster.add_request(load.leader, Request::bytes([b'x'; VALUE_BYTES]));
        }
        load.cluster.flush(load.leader);
        load.wait(3 * SECOND);
        assert_eq!((load.leader_term(), load.cluster.open_requests()), (Some(term), 0));
    }
}

/// Found by a review: 256 KiB for each follower bypassed the windows.
#[test]
fn a_stream_of_small_commands_does_not_fill_the_queue() {
    let mut load = Load::on_slow_links(5, 20, 1);
    let term = load.leader_term().expect("a leader");
    // The followers need eight times the rate of the uplink.
    for _ in 0..4_000 {
        load.cluster.request(load.leader, Request::bytes([b'x'; 500]));
        load.wait(100);
    }
    let longest_wait_ms = load.cluster.network.longest_wait_us / MILLISECOND;
    assert!(longest_wait_ms < 150, "{longest_wait_ms} ms");
    assert_eq!(load.leader_term(), Some(term));
}

/// Found with real processes: the queue emptied after each command, and then all windows entered it
/// at once. This caused an election every two seconds.
#[test]
fn a_client_that_waits_for_each_large_command_causes_no_election() {
    for (size, megabits, bytes) in [(3, 10, 140_000), (5, 10, 70_000), (3, 5, 500_000)] {
        let mut load = Load::on_slow_links(size, megabits, 1);
        let term = load.leader_term().expect("a leader");
        for number in 0..10 {
            let ticket = load.cluster.request(load.leader, Request::bytes(vec![b'x'; bytes]));
            load.cluster.answer_within(10 * SECOND, ticket).expect("a commit");
            assert_eq!(load.leader_term(), Some(term), "{size} nodes, command {number}");
        }
    }
}

/// All learners were overdue, and their probes kept the queue full. Pitfall: probes-fill-queue.
#[test]
fn a_queue_empties_although_it_delays_the_replies_of_many_learners() {
    let mut load = Load::with_learners(20, 1);
    let before = (load.leader_term(), load.last_liveness_change());
    // Another program sends a burst that takes 110 ms.
    let now = load.cluster.now;
    let link = &mut load.cluster.network.links[load.leader];
    link.pass((link.bytes_per_second * 110 / 1_000) as usize, now);
    load.wait(SECOND);
    let wait_us = load.cluster.network.links[load.leader].wait_us(load.cluster.now);
    assert!(wait_us < 30 * MILLISECOND, "a queue of {wait_us} us");
    assert_eq!((load.leader_term(), load.last_liveness_change()), before);
}

/// Found by a review: the node got no more of the uplink than the other follower, so it never caught
/// up and remained a learner. The next failure then stopped the cluster forever.
#[test]
#[ignore = "long test"]
fn a_cluster_survives_the_loss_of_two_logs_in_a_row_although_the_uplink_is_full() {
    let mut load = Load::on_slow_links(3, 20, 1);
    load.wait(SECOND);
    load.run(1);
    // With more than half of the uplink, the node would catch up.
    load.limit_downlink(load.follower(), 10);
    load.cluster.restart(load.follower(), false);
    // Each commit takes more than two seconds, because it waits behind the pending commands.
    load.run(10);
    load.cluster.restart(load.leader, false);
    load.cluster.wait_for_leader(Some(load.leader));
}

/// Returns a cluster whose uplinks carry 10 Mbit/s, and a follower whose session is open.
fn with_forwarding_follower(size: usize) -> (Load, usize) {
    let mut load = Load::on_slow_links(size, 10, 1);
    let follower = (load.leader + 1) % size;
    load.cluster.request(follower, Request::from("first"));
    load.wait(SECOND);
    (load, follower)
}

/// The follower sent a command again while its entry was arriving. The copy reached the leader
/// after the commit, so the leader appended it again.
#[test]
fn a_long_command_is_not_repeated_while_it_returns_in_the_log() {
    for (size, commands) in [(3, 1), (3, 2), (5, 1)] {
        let (mut load, follower) = with_forwarding_follower(size);
        let last_index = load.cluster.node_cluster(load.leader).raft().log().last_index();
        for _ in 0..commands {
            load.cluster.request(follower, Request::bytes(vec![b'x'; 1_000_000]));
        }
        load.wait(6 * SECOND);
        let entries =
            load.cluster.node_cluster(load.leader).raft().log().last_index().0 - last_index.0;
        let megabytes = load.cluster.network.sent_bytes[follower] as f64 / 1e6;
        let case = format!("{size} nodes, {commands} commands: sent {megabytes} MB");
        assert_eq!((entries, load.cluster.open_requests()), (commands, 0), "{case}");
        assert!(megabytes < 1.25 * commands as f64, "{case}");
    }
}

/// Returns after how many milliseconds the leader appends a command that it has dropped, while it
/// sends 3 MB of other commands with this length.
fn retry_delay_ms(value_bytes: usize) -> u64 {
    let (mut load, follower) = with_forwarding_follower(3);
    let Load { cluster, leader, .. } = &mut load;
    for _ in 0..3_000_000 / value_bytes {
        cluster.request(*leader, Request::bytes(vec![b'x'; value_bytes]));
    }
    cluster.run_for(500 * MILLISECOND);
    let (last_index, sent_at) =
        (cluster.node_cluster(*leader).raft().log().last_index(), cluster.now);
    let pause = |cluster: &mut EngineCluster<Uplinks>, pauses| {
        cluster.nodes[*leader].cluster_mut().pause_proposals(pauses);
    };
    pause(cluster, true);
    cluster.request(follower, Request::from("dropped"));
    cluster.run_for(10 * MILLISECOND);
    pause(cluster, false);
    cluster.run_until(10 * SECOND, |it| {
        it.node_cluster(*leader).raft().log().last_index() > last_index
    });
    (cluster.now - sent_at) / MILLISECOND
}

/// Each check waits only for the messages that have started to arrive.
#[test]
fn a_dropped_command_is_repeated_while_the_entries_of_other_nodes_arrive() {
    // A value of 1 MB takes 1.7 seconds to reach both followers.
    for (value_bytes, max_delay_ms) in [(VALUE_BYTES, 300), (1_000_000, 1_700)] {
        let delay_ms = retry_delay_ms(value_bytes);
        assert!(delay_ms < max_delay_ms, "{delay_ms} ms with values of {value_bytes} bytes");
    }
}
