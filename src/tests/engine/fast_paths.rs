//! Appends grow if many commands are pending, and the path is fast.

use super::cluster::TestCluster;
use crate::api::request::Request;
use crate::raft::entries::MESSAGE_BYTES;
use crate::sim::bottleneck::Bottleneck;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::SECOND;
use crate::sim::network::{Arrival, SimNetwork};
use crate::sim::{Faults, SimRng};
use crate::transport::channel::decode_fragment;
use crate::transport::testing::open;
use crate::types::ids::Time;

const VALUE_BYTES: usize = 8_000;
/// Number of commands that fill the send window of a short path.
const MANY: usize = 150;

/// A link between two nodes, which records the longest message.
struct Link {
    directions: [Bottleneck; 2],
    route: SimNetwork,
    faults: Faults,
    longest_message_bytes: usize,
}

impl Network for Link {
    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        let parts = open(bytes).expect("a frame").parts;
        let fragments = parts.filter_map(|part| decode_fragment(part).ok());
        let lengths = fragments.map(|fragment| fragment.total_bytes as usize);
        self.longest_message_bytes = lengths.fold(self.longest_message_bytes, usize::max);
        let sent_at = self.directions[from].pass(bytes.len(), now.0).expect("an unlimited queue");
        self.route.send(sent_at, (from, to.expect("a node")), bytes, &self.faults)
    }

    fn rejects(&self, bytes: usize) -> bool {
        bytes > 1_472
    }
}

/// Returns the two directions of a link that carries this many Mbit/s.
fn directions(megabits: u64) -> [Bottleneck; 2] {
    [Bottleneck::new(megabits * 125_000, u64::MAX); 2]
}

/// Returns two nodes that have measured their link, which carries this many Mbit/s.
fn on_link(megabits: u64) -> EngineCluster<Link> {
    let (route, mut faults) = (SimNetwork::new(SimRng::new(1)), Faults::NONE);
    faults.set_delay(100, 100);
    let link = Link { directions: directions(megabits), route, faults, longest_message_bytes: 0 };
    let mut cluster = EngineCluster::new(2, 1, link);
    commit(&mut cluster, 4 * MANY);
    cluster
}

/// Commits this number of commands at once. Returns the length of the longest append, in multiples
/// of `MESSAGE_BYTES`.
fn commit(cluster: &mut EngineCluster<Link>, count: usize) -> usize {
    let leader = cluster.wait_for_leader(None);
    cluster.network.longest_message_bytes = 0;
    let add_command = |_| cluster.add_request(leader, Request::bytes([b'x'; VALUE_BYTES]));
    let tickets = Vec::from_iter((0..count).map(add_command));
    cluster.flush(leader);
    for ticket in tickets {
        cluster.answer_within(SECOND, ticket).expect("a commit");
    }
    cluster.network.longest_message_bytes.div_ceil(MESSAGE_BYTES.get())
}

#[test]
fn appends_on_a_fast_path_grow_with_the_number_of_pending_commands() {
    let mut cluster = on_link(10_000);
    let lengths = [MANY / 4, MANY / 2, MANY, 2 * MANY].map(|count| commit(&mut cluster, count));
    assert_eq!(lengths, [1, 2, 4, 4]);
}

#[test]
fn appends_do_not_grow_on_a_slow_path_with_short_round_trips() {
    let mut cluster = on_link(500);
    (0..50).for_each(|_| _ = commit(&mut cluster, 3));
    assert_eq!(commit(&mut cluster, MANY), 1);
}

/// The simulator has too little data for appends of this size. Here, datagrams are lost and the
/// leader is isolated while they are in transit. Only the longer values are shared with the log.
#[test]
fn long_appends_survive_faults_and_a_leader_change() {
    for (seed, value_bytes) in [(1, 400), (2, VALUE_BYTES)] {
        let (mut cluster, leader) = TestCluster::with_leader(3, true, seed);
        let count = MANY * VALUE_BYTES / value_bytes;
        let values = Vec::from_iter((0..3 * count).map(|n| format!("{n:0value_bytes$}").into()));
        cluster.request_together(leader, values[..2 * count].iter().cloned());
        cluster.wait_for_answers(SECOND);
        cluster.faults(2);
        cluster.request_together(leader, values[2 * count..].iter().cloned());
        cluster.run_for(300);
        cluster.isolate(leader);
        cluster.wait_for_leader(Some(leader));
        cluster.heal();
        cluster.wait_for_answers(10 * SECOND);
        let mut committed = cluster.committed(leader);
        committed.sort();
        assert!(committed.into_iter().eq(values.iter().map(ToString::to_string)));
    }
}
