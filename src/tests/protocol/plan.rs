//! Parameters of a simulated cluster, and functions that create clusters with them.

use bytes::Bytes;

use super::world::World;
use crate::cluster::BacklogLimit;
use crate::cluster::peers::PeerConfig;
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::HardState;
use crate::raft::message::{
    AppendEntries, AppendEntriesReply, AppendOutcome, CommitNotice, Heartbeat, HeartbeatReply,
    InstallSnapshot, InstallSnapshotReply, PreVoteReply, RaftMessage, RequestVoteReply,
};
use crate::sim::checker::DiskImage;
pub(crate) use crate::sim::harness::MILLISECOND as MS;
use crate::types::ids::{ClusterId, Index, NodeId, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{Member, MemberRole, Membership};
use crate::types::snapshot::SnapshotMeta;

/// Nodes and settings of a simulated cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    pub voters: usize,
    pub learners: usize,
    /// Nodes that the config files of the voters and learners do not contain. Their own config
    /// files contain all nodes.
    pub spares: usize,
    pub by_majority: bool,
    pub append_bytes: usize,
    /// Number of log entries to keep when a snapshot covers them.
    pub tail_entries: u64,
    /// Size of the initial state. The default is large enough to send a snapshot in several chunks.
    pub state_bytes: usize,
    /// Maximum rate at which a leader sends snapshots, in bytes per second.
    pub snapshot_rate: Option<u64>,
    /// Time without contact after which a member is declared down, in microseconds. `None` disables
    /// the failure detector.
    pub failure_timeout_us: Option<u64>,
    /// Limit for the entries in a leader's log that are not applied yet.
    pub unapplied: BacklogLimit,
    pub seed: u64,
}

impl Plan {
    pub fn voters(voters: usize) -> Plan {
        Plan {
            voters,
            learners: 0,
            spares: 0,
            by_majority: false,
            append_bytes: 1_000,
            tail_entries: 0,
            state_bytes: 3_000,
            snapshot_rate: None,
            failure_timeout_us: None,
            unapplied: BacklogLimit::DEFAULT,
            seed: 1,
        }
    }

    pub fn seed(self, seed: u64) -> Plan {
        Plan { seed, ..self }
    }

    pub fn learners(self, learners: usize) -> Plan {
        Plan { learners, ..self }
    }

    pub fn spares(self, spares: usize) -> Plan {
        Plan { spares, ..self }
    }

    pub fn with_failure_detector(self) -> Plan {
        Plan { failure_timeout_us: Some(200 * MS), ..self }
    }

    /// Returns the number of nodes in the config file of the voters and learners.
    pub fn in_file(&self) -> usize {
        self.voters + self.learners
    }
}

/// A message in transit.
#[derive(Clone, Debug)]
pub struct Flight {
    pub from: usize,
    pub to: usize,
    pub envelope: Envelope,
}

impl Flight {
    pub fn asks_for_vote(&self) -> bool {
        matches!(
            self.envelope.message,
            Message::Raft(RaftMessage::PreVote(_) | RaftMessage::RequestVote(_))
        )
    }
}

/// Returns messages of several types whose receiver adopts a newer term.
pub fn messages_in(term: Term) -> Vec<RaftMessage> {
    vec![
        RaftMessage::PreVoteReply(PreVoteReply { term, ..Default::default() }),
        RaftMessage::RequestVoteReply(RequestVoteReply { term, ..Default::default() }),
        RaftMessage::AppendEntries(AppendEntries { term, seq: 1, ..Default::default() }),
        RaftMessage::AppendEntriesReply(AppendEntriesReply {
            term,
            seq: 0,
            outcome: AppendOutcome::Stale,
        }),
        RaftMessage::Heartbeat(Heartbeat { term, seq: 1, ..Default::default() }),
        RaftMessage::HeartbeatReply(HeartbeatReply { term, ..Default::default() }),
        RaftMessage::CommitNotice(CommitNotice { term, leader_commit: Index(0) }),
        RaftMessage::InstallSnapshot(InstallSnapshot {
            term,
            seq: 1,
            id: SnapshotMeta { index: Index(9), term: Term(1), length: 9, checksum: 0 },
            offset: 0,
            data: Bytes::from_static(b"part").into(),
        }),
        RaftMessage::InstallSnapshotReply(InstallSnapshotReply {
            term,
            seq: 0,
            id: SnapshotMeta::default(),
            received: 0,
        }),
    ]
}

/// Returns the name of a node: a, b, c and so on.
pub fn name(node_index: usize) -> String {
    char::from(b'a' + node_index as u8).to_string()
}

/// Returns the entry of a node in the config file. The first `voters` nodes are voters.
pub fn neighbor(node_index: usize, voters: usize) -> PeerConfig {
    let address = ([127, 0, 0, 1], 1 + node_index as u16).into();
    PeerConfig { name: name(node_index), address, voter: node_index < voters }
}

/// The cluster to which `initial_disk` belongs.
pub const CLUSTER: ClusterId = ClusterId(77);

/// Returns the disk of a voter in a bootstrapped cluster. `log` contains the terms of the entries
/// after the bootstrap record.
pub fn initial_disk(voters: &[NodeId], log: &[u64], term: u64) -> DiskImage {
    let member = |(node_index, node_id): (usize, &NodeId)| Member {
        name: name(node_index),
        address: neighbor(node_index, 0).address,
        node_id: Some(*node_id),
        role: MemberRole::Voter,
    };
    let members = Membership::new(CLUSTER, voters.iter().enumerate().map(member).collect());
    let record = Payload::Internal(InternalEntry::Members(Box::new(members)));
    let mut entries = vec![LogEntry { term: Term(0), payload: record }];
    entries.extend(log.iter().enumerate().map(|(at, &term)| LogEntry {
        term: Term(term),
        payload: Payload::Client(format!("{}@{term}", at + 2).into()),
    }));
    let hard = HardState { cluster: Some(CLUSTER), term: Term(term), voted_for: None };
    DiskImage { hard, entries, ..DiskImage::default() }
}

impl World {
    /// Creates a bootstrapped cluster and starts its nodes, which then verify each other. `logs`
    /// contains the terms of each voter's entries after the bootstrap record. All voters start in
    /// `term`.
    pub fn with_logs(plan: Plan, logs: &[&[u64]], term: u64) -> World {
        World::with_logs_and_terms(plan, logs, &vec![term; logs.len()])
    }

    pub fn with_logs_and_terms(plan: Plan, logs: &[&[u64]], terms: &[u64]) -> World {
        assert_eq!(plan.voters, logs.len());
        let mut world = World::new(plan);
        let voters: Vec<NodeId> = world.nodes[..logs.len()].iter().map(|n| n.node_id).collect();
        for ((node_id, log), term) in voters.iter().zip(logs).zip(terms) {
            world.disk_images.insert(*node_id, initial_disk(&voters, log, *term));
        }
        world.start_nodes(0..world.nodes.len());
        world.run_for(10 * MS);
        world
    }

    /// Like `with_logs`, but elects a leader and waits until all nodes follow it.
    pub fn with_leader(plan: Plan, logs: &[&[u64]], term: u64, leader: usize) -> World {
        let mut world = World::with_logs(plan, logs, term);
        world.expire_election_timer(leader);
        world.run_until(3_000 * MS, "a leader, followed by all", World::is_settled);
        assert_eq!(world.leaders(), [leader]);
        world
    }

    /// Creates a cluster and waits until it is bootstrapped and has a leader. Returns the leader,
    /// too.
    pub fn bootstrapped(plan: Plan) -> (World, usize) {
        let mut world = World::new(plan);
        world.start_nodes(0..world.nodes.len());
        world.run_until(10_000 * MS, "a leader, followed by all", World::is_settled);
        let leader = world.leaders()[0];
        (world, leader)
    }

    /// Creates a cluster of three nodes with leader `a`, and `spares` more nodes that are not
    /// started.
    pub fn with_spares(spares: usize) -> World {
        let mut world = World::new(Plan::voters(3).spares(spares));
        world.start_nodes(0..3);
        world.run_until(1_000 * MS, "a leader", World::is_settled);
        assert_eq!(world.leaders(), [0]);
        world
    }
}
