//! Trace events, for the log of the program and for subscribers.

use std::fmt;

use crate::cluster::wire::message::JoinRefusal;
use crate::types::ids::{ClusterId, Index, NodeId, Term};
use crate::types::liveness::LivenessChange;
use crate::types::role::Role;

pub use crate::raft::event::TraceLevel;

/// A trace event, with the term and role of the node at that time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceRecord {
    pub term: Term,
    pub role: Role,
    pub event: TraceEvent,
}

/// A trace event. Its texts contain names of members instead of node ids where they are known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TraceEvent {
    /// The role has changed to `TraceRecord::role`, for this reason.
    Role(String),
    /// The leader has changed, or is unknown.
    Leader(Option<NodeId>),
    /// The membership has changed at this index.
    Members(Index),
    /// This node was removed from the cluster at this index.
    Removed(Index),
    /// The config file differs from the membership. Contains a description of each difference, and
    /// how to resolve it.
    ConfigDrift(Vec<String>),
    /// These voters have no log, and the other voters are not a majority.
    QuorumLost(Vec<String>),
    /// The bootstrap is delayed, because these nodes do not answer. Contains names and addresses.
    NoFirstStart(Vec<String>),
    /// There was no leader and no contact with a majority for 10 seconds. Contains the names and
    /// addresses of the voters that do not answer, if there are any.
    NoMajority(Vec<String>),
    /// A member went up or down.
    Liveness(LivenessChange),
    /// This node has written a snapshot up to this index.
    Compacted(Index),
    /// A snapshot of the leader has replaced the log, up to this index.
    Installed(Index),
    /// This node has bootstrapped a cluster.
    Bootstrapped(ClusterId),
    /// This node has joined a cluster.
    Joined(ClusterId),
    /// This node is uninitialized and waits.
    Waiting(BootstrapWait),
    /// An instance of a peer was verified.
    Verified {
        peer: String,
        uninitialized: bool,
    },
    /// A peer belongs to another cluster and is ignored.
    Foreign {
        peer: String,
        cluster: ClusterId,
    },
    /// A problem that a person should know about.
    Warning(String),
    Step(String),
    /// A message that was sent or received.
    Message(String),
}

/// The remedy if other nodes do not answer.
const CHECK_THE_NETWORK: &str = "Check that these nodes run, that their addresses are right, and \
    that no firewall drops UDP datagrams between the nodes. If a container behind a published port \
    was replaced, its host may still forward to the old one: run `conntrack -D -p udp --dport PORT` \
    there";

/// The reason why an uninitialized node waits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::enum_variant_names)] // read as a sentence: waiting for voters
pub enum BootstrapWait {
    /// This worker asks these nodes to join, and was last refused for this reason.
    ToJoin(Vec<String>, Option<JoinRefusal>),
    /// These voters have to answer before the cluster can be bootstrapped.
    ForVoters(Vec<String>),
    /// All voters are ready. The node with this name bootstraps the cluster.
    ForBootstrapNode(String),
    /// A cluster exists, and these nodes belong to it. Its leader will add this node.
    ForAdmission(Vec<String>),
    /// The same, but the cluster has no member with the name of this node.
    ForOperator(Vec<String>),
    /// The cluster cannot be bootstrapped, because config files name different voters.
    ForSameVoters {
        /// The nodes whose files name other voters than the file of this node.
        names: Vec<String>,
        /// The voters in the file of this node.
        voters: Vec<String>,
    },
    /// The config of this node, or of these other voters, forbids the bootstrap.
    ForExistingCluster(Vec<String>),
    /// These voters have a state machine and this node has none, or the other way round.
    ForSameMachine(Vec<String>),
    /// These voters have another initial state than this node.
    ForSameState(Vec<String>),
    /// The voters are ready, and no client has requested the bootstrap.
    ForRequest,
    /// The only voter listens for an existing cluster, and has heard this one.
    ForSilence(Option<ClusterId>),
}

impl BootstrapWait {
    /// Returns whether the node waits for a request that adds it, or that creates the cluster.
    pub fn needs_operator(&self) -> bool {
        matches!(self, BootstrapWait::ForOperator(_) | BootstrapWait::ForRequest)
    }

    /// Returns the names of the nodes that this node waits for.
    pub fn names(self) -> Vec<String> {
        match self {
            BootstrapWait::ToJoin(names, _)
            | BootstrapWait::ForVoters(names)
            | BootstrapWait::ForAdmission(names)
            | BootstrapWait::ForOperator(names)
            | BootstrapWait::ForExistingCluster(names)
            | BootstrapWait::ForSameMachine(names)
            | BootstrapWait::ForSameState(names)
            | BootstrapWait::ForSameVoters { names, .. } => names,
            BootstrapWait::ForBootstrapNode(name) => vec![name],
            BootstrapWait::ForSilence(heard) => {
                Vec::from_iter(heard.map(|cluster| format!("the members of cluster {cluster}")))
            }
            BootstrapWait::ForRequest => Vec::new(),
        }
    }
}

impl fmt::Display for BootstrapWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BootstrapWait::ForVoters(names) => {
                write!(
                    f,
                    "waiting for {} before bootstrapping the cluster (if it already exists, \
                     `kontiki add` adds this node)",
                    names.join(", ")
                )
            }
            BootstrapWait::ToJoin(_, Some(refusal)) => write!(f, "cannot join: {refusal}"),
            BootstrapWait::ToJoin(names, None) => {
                write!(f, "waiting to join the cluster of {}", names.join(", "))
            }
            BootstrapWait::ForBootstrapNode(name) => {
                write!(f, "waiting until {name} bootstraps the cluster")
            }
            BootstrapWait::ForAdmission(names) => write!(
                f,
                "waiting until the leader adds this node to the cluster of {}",
                names.join(", ")
            ),
            BootstrapWait::ForOperator(names) => write!(
                f,
                "waiting for {} to accept it as a new member: `kontiki add` adds this node",
                names.join(", ")
            ),
            BootstrapWait::ForSameVoters { names, voters } => write!(
                f,
                "cannot bootstrap the cluster: the config file of {} names other voters than the \
                 file of this node ({}). Give all nodes the same voters and restart them",
                names.join(", "),
                voters.join(", ")
            ),
            BootstrapWait::ForSameMachine(names) => write!(
                f,
                "cannot bootstrap the cluster: only some voters have a state machine, and this \
                 node differs from {}. Start all voters with the same state machine",
                names.join(", ")
            ),
            BootstrapWait::ForSameState(names) => write!(
                f,
                "cannot bootstrap the cluster: the initial state of this node differs from that of \
                 {}. Start all voters with the same state. To keep the data of one node, start it \
                 with a config that names no other node, and add the others with `kontiki add`. If \
                 the states are equal but their snapshots are not, implement `digest`",
                names.join(", ")
            ),
            BootstrapWait::ForRequest => f.write_str(
                "no voter has a log, and the cluster is created only on request. If it has run \
                 before, check that its volumes are mounted and that data_dir is right. To create a \
                 new, empty cluster, run `kontiki bootstrap` once, or send `Request::bootstrap()` \
                 from the program of a node",
            ),
            BootstrapWait::ForSilence(None) => {
                f.write_str("listening for an existing cluster before creating a new one")
            }
            BootstrapWait::ForSilence(Some(cluster)) => write!(
                f,
                "creates no cluster, because cluster {cluster} sends datagrams to its address. If \
                 this node is a member there and has lost its log, add the other members to its \
                 config file and restart it. Otherwise stop that cluster, or use another port"
            ),
            BootstrapWait::ForExistingCluster(names) => write!(
                f,
                "creates no cluster, because bootstrap is \"never\" in the config of {}. If the \
                 cluster exists, add its members to the config file and restart this node. To \
                 create a new cluster, remove the key for the first start",
                if names.is_empty() { "this node".to_string() } else { names.join(", ") }
            ),
        }
    }
}

impl TraceEvent {
    /// Returns the index of the log entry that the event is about, if there is one. The text of the
    /// event does not contain it.
    pub fn index(&self) -> Option<Index> {
        match self {
            TraceEvent::Members(index)
            | TraceEvent::Removed(index)
            | TraceEvent::Compacted(index)
            | TraceEvent::Installed(index)
            | TraceEvent::Liveness(LivenessChange { index, .. }) => Some(*index),
            _ => None,
        }
    }
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TraceEvent::Role(why) => write!(f, "{why}"),
            TraceEvent::Leader(Some(_)) => write!(f, "follows a leader"),
            TraceEvent::Leader(None) => write!(f, "knows no leader"),
            TraceEvent::Members(_) => write!(f, "the members changed"),
            TraceEvent::Removed(_) => f.write_str(
                "is no longer a member of its cluster: stop it, or run `kontiki add`. If its name \
                     is still a member, another log has replaced this one: start it with that \
                     directory, or with an empty one",
            ),
            TraceEvent::ConfigDrift(differences) => write!(
                f,
                "the config file differs from the members of the cluster, and does not change them: \
                 {}",
                differences.join("; ")
            ),
            TraceEvent::QuorumLost(names) => write!(
                f,
                "there is no log on {}, and the other voters are not a majority: this cluster \
                 cannot elect a leader any more, unless an unreachable node knows other members. \
                 First check whether a volume is not mounted there, or data_dir is wrong. \
                 This node still has its data: if no node leads, copy it with `kontiki export` to \
                 start a new cluster, or keep the node running if its log is in memory. If several \
                 nodes log this, use the newest copy",
                names.join(", ")
            ),
            TraceEvent::NoFirstStart(missing) => write!(
                f,
                "the first start of the cluster waits, because there is no answer from {}. \
                 {CHECK_THE_NETWORK}. If the cluster exists already, `kontiki add` adds this node",
                missing.join(", ")
            ),
            TraceEvent::NoMajority(missing) if missing.is_empty() => write!(
                f,
                "there has been no leader for 10 s, although all voters answer: raise \
                 election_timeout_ms in the config file of all nodes if round trips or disk writes \
                 take longer than the election timeout"
            ),
            TraceEvent::NoMajority(missing) => write!(
                f,
                "there has been no majority for 10 s, because there is no answer from {}. \
                 {CHECK_THE_NETWORK}",
                missing.join(", ")
            ),
            TraceEvent::Liveness(LivenessChange { name, tags, .. }) if !tags.is_empty() => {
                write!(f, "{name} is up, with the tags {tags:?}")
            }
            TraceEvent::Liveness(LivenessChange { name, up, .. }) => {
                write!(f, "{name} is {}", if *up { "up" } else { "down" })
            }
            TraceEvent::Compacted(_) => write!(f, "wrote a snapshot"),
            TraceEvent::Installed(_) => write!(f, "replaced its log by the leader's snapshot"),
            TraceEvent::Bootstrapped(cluster) => write!(f, "bootstraps cluster {cluster}"),
            TraceEvent::Joined(cluster) => write!(f, "joined cluster {cluster}"),
            TraceEvent::Waiting(waiting) => waiting.fmt(f),
            TraceEvent::Verified { peer, uninitialized: true } => {
                write!(f, "{peer} is reachable, and has an empty log")
            }
            TraceEvent::Verified { peer, uninitialized: false } => write!(f, "{peer} is reachable"),
            TraceEvent::Foreign { peer, cluster } => write!(
                f,
                "{peer} is ignored, because it belongs to another cluster, {cluster}, for example \
                 because a backup was restored on several nodes. Keep one cluster: start the nodes \
                 of the other one with empty directories and a config file that names all nodes, \
                 and add them with `kontiki add`. If {peer} is not needed here, stop it, or remove \
                 it from the members and the config file"
            ),
            TraceEvent::Warning(text) | TraceEvent::Step(text) | TraceEvent::Message(text) => {
                f.write_str(text)
            }
        }
    }
}
