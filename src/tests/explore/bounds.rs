//! The initial state and the limits of a run.

use super::NODES;
use super::bugs::Bug;
use super::network::{Packet, all_but_heartbeats, bootstrap};
use crate::cluster::peers::PeerConfig;
use crate::sim::checker::Property;
use crate::tests::protocol::plan::neighbor;

/// Initial state and limits of a run.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// Number of nodes in the config file, all of them voters.
    pub voters: usize,
    /// Terms of the entries after the bootstrap record, for each node. The nodes have verified each
    /// other. If `None`, the nodes start without logs.
    pub logs: Option<[&'static [u64]; NODES]>,
    pub term: u64,
    /// This node has been elected in the next term, and all resulting messages have arrived.
    pub elected: Option<usize>,
    /// Nodes that may start elections, and the highest term for each.
    pub candidates: &'static [(usize, u64)],
    /// Number of entries to propose.
    pub entries: u8,
    /// Number of heartbeat rounds, in addition to those that an election causes.
    pub heartbeats: u8,
    /// How often a leader concludes that its pending appends and chunks are lost.
    pub given_up: u8,
    /// Number of crashes, each with a restart.
    pub crashes: u8,
    /// How many logs may be lost in total, and which nodes may lose them.
    pub losses: u8,
    pub may_lose_log: &'static [usize],
    /// Number of snapshots to take.
    pub compactions: u8,
    /// Whether a leader may find that it has no contact with a majority.
    pub steps_down: bool,
    /// Whether writes take time. Otherwise, they are complete at the end of each step.
    pub slow_writes: bool,
    /// Whether pre-votes are explored. Otherwise, a candidate receives them from a majority at
    /// once. The safety of Raft does not depend on them.
    pub pre_votes: bool,
    /// Whether a voter may refuse its vote because of recent contact with a leader. Otherwise, this
    /// contact is always long ago.
    pub leader_stickiness: bool,
    /// How often each instance may challenge each of the others, including the challenges at its
    /// start. If `None`, verification is not explored: two nodes verify each other in one action.
    pub challenges: Option<[[u8; NODES]; NODES]>,
    /// If set, the config file of this node contains different addresses for all other nodes. They
    /// can be reached there as well.
    pub has_other_addresses: Option<usize>,
    /// Selects the messages that can arrive. All others are lost.
    pub delivers: fn(&Packet) -> bool,
    /// Whether late messages without an effect are removed from the network
    /// (`ClusterModel::has_no_effect`).
    pub removes_late_replies: bool,
    /// Highest sequence number that a leader uses in its term. Runs with heartbeats need this
    /// limit, because each duplicate of a reply may cause another append.
    pub newest_seq: u64,
    pub append_bytes: usize,
    pub bug: Bug,
    /// If set, only this property is checked. States after a violation are not explored, so an
    /// early violation could hide the one that a test searches for.
    pub checked_property: Option<&'static Property>,
}

/// Difference between the ports of the two addresses of a node.
const SECOND_PORT: u16 = 10;

/// Returns the index of the node that can be reached at this port.
pub fn node_index_at(port: u16) -> usize {
    usize::from((port - 1) % SECOND_PORT)
}

impl Bounds {
    /// A new cluster in which two nodes may start elections in two terms. It makes no difference
    /// which nodes these are, because all nodes start in the same state.
    pub const NARROW: Bounds = Bounds {
        voters: NODES,
        logs: Some([&[], &[], &[]]),
        term: 0,
        elected: None,
        candidates: &[(0, 2), (1, 2)],
        entries: 0,
        heartbeats: 0,
        given_up: 0,
        crashes: 0,
        losses: 0,
        may_lose_log: &[],
        compactions: 0,
        steps_down: false,
        slow_writes: false,
        pre_votes: false,
        leader_stickiness: false,
        challenges: None,
        has_other_addresses: None,
        delivers: all_but_heartbeats,
        removes_late_replies: false,
        newest_seq: u64::MAX,
        append_bytes: 1_000,
        bug: Bug::None,
        checked_property: None,
    };

    /// Three voters without logs that bootstrap a cluster, without an election.
    pub const BOOTSTRAP: Bounds = Bounds {
        logs: None,
        challenges: Some([[0, 2, 2], [1, 0, 0], [1, 0, 0]]),
        candidates: &[],
        losses: 1,
        delivers: bootstrap,
        ..Bounds::NARROW
    };

    /// Returns whether challenges and the replies to them are explored.
    pub fn explores_verification(&self) -> bool {
        self.challenges.is_some()
    }

    /// Returns the entry of another node in the config file of `owner`.
    pub fn neighbor(&self, owner: usize, other: usize) -> PeerConfig {
        let mut neighbor = neighbor(other, self.voters);
        if self.has_other_addresses == Some(owner) {
            neighbor.address.set_port(neighbor.address.port() + SECOND_PORT);
        }
        neighbor
    }
}
