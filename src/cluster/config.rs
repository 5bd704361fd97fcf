//! The settings of a node in its cluster.

use std::fmt;
use std::sync::Arc;

use crate::raft::RaftConfig;
use crate::types::liveness::Tags;
use crate::types::membership::versions::{ClusterVersions, SupportedVersions};

use super::peers::PeerConfig;
use super::wire::message::LogSummary;

/// The validated configuration of a node.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// This node.
    pub own: PeerConfig,
    pub others: Vec<PeerConfig>,
    /// The log that this node has lost, if it is known. The node waits for the members in this log.
    /// If they were added later, its config file may name none of them.
    pub lost_log: Option<LogSummary>,
    /// The Unix time at the time 0 of this node, in microseconds. A new cluster records the time
    /// of its creation.
    pub unix_start_us: Option<u64>,
    /// The name of the cluster. Nodes whose configs contain different names ignore each other.
    pub cluster_name: Option<String>,
    pub versions: SupportedVersions,
    /// The feature level that the cluster must not exceed while this node leads, if there is a
    /// limit.
    pub max_feature_level: Option<u32>,
    /// Time without contact after which a member is declared down, in microseconds. `None` disables
    /// the failure detector.
    pub failure_timeout_us: Option<u64>,
    /// Whether the system reports datagrams that meet a closed port.
    pub sees_closed_ports: bool,
    /// Whether a majority of the voters may bootstrap the cluster.
    pub bootstrap_by_majority: bool,
    /// Whether this node may be a voter at the bootstrap of a cluster.
    pub may_bootstrap: bool,
    /// Whether a bootstrap with this node as a voter needs a request.
    pub awaits_bootstrap_request: bool,
    /// Time after its start in which the only voter listens for an existing cluster, in microseconds.
    pub listen_us: u64,
    /// Whether this node keeps its log in memory.
    pub is_volatile: bool,
    /// Whether this node has a state machine.
    pub has_machine: bool,
    /// The name of its type, for warnings (`machines`).
    pub machine_kind: Option<String>,
    /// The digest of its state at the start, if this node may take part in a bootstrap.
    pub initial_state: Option<u64>,
    /// Decodes the commands of other nodes while this node leads, if commands have a type.
    pub decoder: Option<CommandDecoder>,
    /// A leader hands over to a voter with a higher priority.
    pub priority: u8,
    pub tags: Tags,
    /// Whether this node asks to become a learner.
    pub is_worker: bool,
    /// Whether this node sends the membership to unknown nodes. Then they must have the secret, or
    /// be on this host.
    pub answers_strangers: bool,
    pub accepts_joins: bool,
    /// Time after which the leader removes a worker that is down, in microseconds.
    pub remove_after_us: Option<u64>,
    /// The maximum size of the log after the last applied entry. At the limit, a leader accepts no
    /// proposals.
    pub unapplied: BacklogLimit,
    pub raft: RaftConfig,
}

impl ClusterConfig {
    /// Returns whether no other node must agree to a bootstrap, so that this node listens first.
    pub fn listens_for_cluster(&self) -> bool {
        self.listen_us > 0 && self.own.voter && self.others.iter().all(|node| !node.voter)
    }
}

type Decode = dyn Fn(&[u8], ClusterVersions) -> Option<Result<(), String>> + Send + Sync;

/// A function that returns why the state machine of a cluster with these versions cannot decode the value of
/// a command. It returns `None` if it has no time now.
#[derive(Clone)]
pub struct CommandDecoder(pub Arc<Decode>);

impl fmt::Debug for CommandDecoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CommandDecoder")
    }
}

/// The size of the backlog at which a leader stops accepting proposals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BacklogLimit {
    pub entries: u64,
    /// Their size in bytes.
    pub bytes: usize,
}

impl BacklogLimit {
    /// The limit of real nodes: more than any network or disk has in flight.
    pub const DEFAULT: BacklogLimit = BacklogLimit { entries: 262_144, bytes: 32 * 1024 * 1024 };
}
