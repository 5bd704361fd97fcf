//! The status that a node reports: `Status`, with the `MemberStatus` of each member.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::entry::Entry;
use crate::api::json_fields::{address, heartbeat, optional_node_id, seconds};
use crate::api::recorder::Recorder;
use crate::types::membership::address::NodeAddress;

pub use crate::types::membership::MemberRole;
pub use crate::types::role::Role;

/// The status of a node at one point in time.
///
/// It contains only what this node knows. Other nodes may know newer entries. Committed entries
/// never change: every node has, or will have, the same `entry` at this index. Cloning is cheap,
/// except for the names of the members.
///
/// ```
/// use kontiki::{Config, RaftNode, Role};
/// use serde_json::json;
///
/// let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
/// node.start()?;
/// node.client_request(json!("a value"))?.wait()?;
///
/// let known = node.check_committed_entry();
/// assert_eq!(known.entry.as_ref().unwrap().value(), json!("a value"));
/// assert_eq!((known.role, known.leader.as_deref()), (Role::Leader, Some("node0")));
/// assert!(known.is_voter() && known.quorum_ago.is_some());
/// let [member] = &known.members[..] else { panic!("{known}") };
/// assert!(member.is_up() && member.is_voter());
/// assert_eq!(known.fencing_token, Some(member.liveness.unwrap().token));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct Status {
    /// Name of the node.
    pub node: String,
    /// Current role of the node.
    pub role: Role,
    /// Newest term that the node knows, or 0 before the first election.
    pub term: u64,
    /// Leader of this term, if the node knows it.
    pub leader: Option<String>,
    /// Newest committed entry of a client, or `None` if there is none.
    pub entry: Option<Entry>,
    /// Members of the cluster, sorted by name, from the newest committed configuration that the
    /// node knows. After a start and before the first contact with a majority, from the newest
    /// configuration in its log, which may not be committed. Empty before the node joins a cluster.
    /// Never contains the node itself after its removal.
    pub members: Vec<MemberStatus>,
    /// A random number that identifies the log of this node. A node that loses its log returns with
    /// another number.
    pub node_id: u64,
    /// Time since the last contact with a majority, directly or through the leader. `None` if there
    /// was no contact since the node was started. If it keeps growing, the node is disconnected. It
    /// also grows if the node hears the leader, but the leader does not hear the node.
    ///
    /// In normal operation, it is at most a few heartbeat intervals. It includes the time during
    /// which the process or the machine was suspended, and the time that a message waited to be
    /// processed. On a follower, it does not include the time that the leader's last heartbeat spent
    /// in the network.
    pub quorum_ago: Option<Duration>,
    /// The [token](Liveness::token) of the entry that marked this node as up after its current start.
    /// `None` if there is no such entry yet, if the node is stopping, or if the cluster may have marked it down: the
    /// leader has not confirmed the token for `failure_timeout_ms`. After an election, the same token can
    /// return. [`Request::until_up`](crate::Request::until_up) and
    /// [`until_down`](crate::Request::until_down) wait for these changes.
    ///
    /// Each assignment of work to this node must contain this fencing token, and the node returns
    /// the token from the assignment with the result. Do not read it when the work is finished: if
    /// the node was marked down and up again in the meantime, the new token would make an outdated
    /// result valid ([`guide::failure_detector`](crate::guide::failure_detector)).
    ///
    /// It may be updated slightly later than [`on_commit`](crate::Config::on_commit) is called.
    /// Compared with a token from a log entry, a smaller value therefore proves nothing, but a
    /// greater one proves that the node was down in between.
    pub fencing_token: Option<u64>,
    /// Nodes that this node waits for before it can bootstrap or join its cluster. Empty once it
    /// belongs to a cluster.
    pub waiting_for: Vec<String>,
    /// The candidate that this node voted for in this term, possibly itself. `None` if it has not
    /// voted.
    pub voted_for: Option<String>,
    /// Index of the last log entry that this node knows to be committed, including internal
    /// entries, or 0.
    pub commit_index: u64,
    /// Time during which entries of the log have been waiting, and none was committed. `None` if no
    /// entry is waiting. In normal operation, it is a few round trips and disk writes.
    pub commit_stalled_for: Option<Duration>,
    /// Index of the last log entry that this node has applied to its state, or 0.
    pub applied_index: u64,
    /// Maximum age of the state of this node: the state contains everything that was committed
    /// longer ago than this. On a follower, add the time that a message of the leader needs. `None`
    /// if the age is not known, for example because the node was just started and does not have the
    /// whole log yet.
    ///
    /// In normal operation, it is a few heartbeat intervals, or longer if `apply` is slow. See also
    /// [`Reply::age`](crate::Reply::age).
    pub state_age: Option<Duration>,
    /// Index of the last log entry of this node. Entries after `commit_index` can still be
    /// replaced, so this index can decrease.
    pub last_index: u64,
    /// Time until the node starts an election, unless it hears from the leader in the meantime.
    /// `None` for leaders, for nodes that are not running, and for nodes that cannot become the
    /// leader, such as learners. For a candidate, the time until it tries again.
    pub election_in: Option<Duration>,
    /// Lowest program version among the members of the cluster, as far as this node knows
    /// ([`Config::program_version`](crate::Config::program_version)). After the start of a program,
    /// this is the version in its last snapshot, or 0, until the node has contact with a majority.
    pub program_version: u32,
    /// The committed [feature level](crate::guide::upgrades) of the cluster, as far as this
    /// node knows. 0 if it knows none.
    pub feature_level: u32,
    /// Number of requests of this node that have not been answered yet.
    pub pending_requests: usize,
    pub(crate) details: StatusDetails,
}

/// The part of a status that users see only through its health and its metrics.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StatusDetails {
    /// Whether the nodes in `Status::waiting_for` have a cluster, to which an operator must add this node.
    /// Without such nodes: whether an operator must request the bootstrap.
    pub(crate) needs_operator: bool,
    /// Number of entries that are known to be committed, but not applied yet.
    pub(crate) unapplied_commits: u64,
    /// Time since the state machine last returned a result. `None` if it has no work.
    #[serde(rename = "machine_busy_for_seconds", with = "seconds")]
    pub(crate) machine_busy_for: Option<Duration>,
    /// The number of the last skipped command, unless the config accepts it.
    pub(crate) skipped_until: Option<u64>,
    /// The comparison in which the state differed again after a repair.
    pub(crate) diverged_at: Option<u64>,
    /// The comparison because of which the state needs a repair.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) differs_at: Option<u64>,
    /// Whether the node waits for the comparison after its start.
    #[serde(default)]
    pub(crate) is_unconfirmed: bool,
    #[serde(default)]
    pub(crate) repairs: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unchecked: Option<String>,
    /// Number of members with a different state in the last comparison.
    pub(crate) different_states: usize,
    /// Why the state machine could not create the last snapshot.
    pub(crate) snapshot_failure: Option<String>,
    /// Names of the nodes of another cluster, because of which this node refuses requests.
    pub(crate) split_from: Vec<String>,
    /// Whether the node sees another cluster, even if it still serves. Only for `Pong::is_split`.
    #[serde(skip)]
    pub(crate) sees_split: bool,
    /// Time for which the node must answer after a failure until it is up again, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) probation_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) version_blockers: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shared_bytes: Option<u64>,
    /// Heartbeat interval of the leader, or of this node if that is longer.
    #[serde(rename = "heartbeat_seconds", with = "heartbeat")]
    pub(crate) heartbeat: Duration,
    /// Name of the cluster in the config, if there is one.
    pub(crate) cluster_name: Option<String>,
    /// Why the node has failed, if it has.
    pub(crate) failure: Option<String>,
    /// `None` in the status of a remote node.
    #[serde(skip)]
    pub(crate) recorder: Option<Arc<Recorder>>,
}

impl Status {
    /// Returns the status of a node that has never run. Its name is empty.
    pub(crate) fn empty() -> Status {
        Status {
            node: String::new(),
            role: Role::Stopped,
            term: 0,
            leader: None,
            entry: None,
            members: Vec::new(),
            node_id: 0,
            quorum_ago: None,
            fencing_token: None,
            waiting_for: Vec::new(),
            voted_for: None,
            commit_index: 0,
            commit_stalled_for: None,
            applied_index: 0,
            state_age: None,
            last_index: 0,
            election_in: None,
            program_version: 0,
            feature_level: 0,
            pending_requests: 0,
            details: StatusDetails::default(),
        }
    }

    /// Returns the number of members whose states differed in the last
    /// [comparison](crate::guide::state_machines#comparing-the-states). The log names them.
    pub fn different_states(&self) -> usize {
        self.details.different_states
    }

    /// Returns how often this node has [replaced its state](crate::guide::state_machines#comparing-the-states)
    /// by that of another member since its start.
    pub fn repairs(&self) -> u64 {
        self.details.repairs
    }

    /// Returns why this node would not notice that its state differs, and the remedy. `None` if it would, or
    /// if no comparison has shown a problem yet.
    pub fn unchecked_reason(&self) -> Option<&str> {
        self.details.unchecked.as_deref()
    }

    /// Returns what the [shared structures](crate::shared) count towards
    /// [their limit](crate::shared::MAX_STATE_BYTES), or `None` if the node has none.
    pub fn shared_bytes(&self) -> Option<u64> {
        self.details.shared_bytes
    }

    /// Returns the members that keep the [program version](Status::program_version) or the feature level
    /// below that of this node, because they are older or do not answer. Only the leader knows them.
    pub fn version_blockers(&self) -> &[String] {
        &self.details.version_blockers
    }

    /// Returns whether this node is a voter, according to the committed configuration.
    ///
    /// A node that has lost its log cannot vote until this function returns `true`. A log in memory is
    /// lost when its process ends. See also [`has_rejoined`](Status::has_rejoined).
    pub fn is_voter(&self) -> bool {
        let own = |member: &&MemberStatus| member.node_id == Some(self.node_id);
        self.members.iter().find(own).is_some_and(MemberStatus::is_voter)
    }
}

/// Writes one line with the name, role, term, leader and the index of the newest entry, and the nodes
/// that this node waits for. Omits the value of the entry, which may contain a password.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} in term {}", self.node, self.role, self.term)?;
        match &self.leader {
            Some(leader) => write!(f, ", leader {leader}")?,
            None => f.write_str(", leader unknown")?,
        }
        match &self.entry {
            Some(entry) => write!(f, ", entry {}", entry.index)?,
            None => f.write_str(", no entries")?,
        }
        if self.details.needs_operator && self.waiting_for.is_empty() {
            f.write_str(", waiting for `kontiki bootstrap`")?;
        } else if self.details.needs_operator {
            f.write_str(", waiting for `kontiki add`")?;
        } else if !self.waiting_for.is_empty() {
            write!(f, ", waiting for {}", self.waiting_for.join(", "))?;
        }
        Ok(())
    }
}

/// A member of the cluster, as reported by one node. See [`Status`] for an example.
///
/// Its JSON follows the same rules as that of [`Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Name in the config.
    pub name: String,
    /// UDP address, as in the config or in the request that added the member. If a node has
    /// returned at another IP address, it is the new one.
    #[serde(with = "address")]
    pub address: NodeAddress,
    /// Whether the member votes.
    pub role: MemberRole,
    /// The number that identifies the member's log ([`Status::node_id`]). `None` if the
    /// member has never been in contact with the cluster.
    #[serde(with = "optional_node_id")]
    pub node_id: Option<u64>,
    /// Whether the member is up or down, as agreed by the cluster. `None` if this was never
    /// decided, for example because the member has never been in contact with the cluster. Also
    /// `None` for a moment after this node was started.
    pub liveness: Option<Liveness>,
    /// Its [tags](crate::Config::tags) while it is up. They are agreed together with `liveness`.
    pub tags: BTreeMap<String, String>,
    /// Time since this node last received a message from the member. `None` if it has received
    /// nothing since it was started, or if the member was replaced by another node of the same
    /// name. Zero for the node itself.
    ///
    /// This is local information, and not agreed by the cluster. The leader communicates with all
    /// members many times per second. Other nodes communicate with each other only occasionally.
    #[serde(rename = "heard_ago_seconds", with = "seconds")]
    pub heard_ago: Option<Duration>,
    /// Whether this node expected a message from the member and has missed more than two heartbeats, or
    /// has found its port closed. While the cluster works, this node or the member must be the leader.
    /// A node that has no contact with a majority suspects each member that is silent.
    ///
    /// This is local information, and often wrong. It is available earlier than `liveness`, and also
    /// without a majority, when `liveness` cannot change.
    pub suspected: bool,
    /// Number of log entries that the leader has sent or will send, and that the member has not
    /// confirmed. `None` for the node itself, if this node is not the leader, and until the member
    /// has answered this leader.
    pub lag_entries: Option<u64>,
    /// Smoothed round-trip time between the leader and the member, including its disk. `None` if
    /// this node is not the leader, or has not measured it yet.
    #[serde(rename = "round_trip_seconds", with = "seconds")]
    pub round_trip: Option<Duration>,
}

impl MemberStatus {
    /// Returns whether the member is a voter. See [`Status`] for an example.
    pub fn is_voter(&self) -> bool {
        self.role == MemberRole::Voter
    }

    /// Returns whether the cluster has agreed that the member is up. See [`Status`] for an
    /// example.
    pub fn is_up(&self) -> bool {
        self.liveness.is_some_and(|liveness| liveness.up)
    }
}

/// Whether a member is up or down, as agreed by the cluster. Each change is a log entry, so every
/// node sees the same changes in the same order.
///
/// The leader marks a member as down if it has received nothing from it for `failure_timeout_ms`,
/// while a majority of the voters still answers. It marks the member as up when it receives
/// messages regularly again. A member that was stopped, restarted, removed or replaced is also marked
/// as down. See [`Status`] and [`on_liveness_change`](crate::StateMachine::on_liveness_change) for
/// examples.
#[derive(Clone, Copy, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Liveness {
    /// Whether the member is up.
    pub up: bool,
    /// Index of the log entry with this change.
    pub index: u64,
    /// The fencing token. Later changes have greater tokens: work that a member started while it was up
    /// with this token is invalid as soon as there is a newer change for this member.
    ///
    /// It equals `index` until the cluster is [restored](crate::guide::operations#backups). A restore
    /// repeats indexes, so the token then adds the Unix time of the restore in microseconds.
    #[serde(default)]
    pub token: u64,
    #[serde(skip)]
    follows_stop: bool,
}

impl Liveness {
    /// Creates a value for tests of a [`StateMachine`](crate::StateMachine). Nothing is committed.
    ///
    /// ```
    /// use kontiki::Liveness;
    ///
    /// let liveness = Liveness::new(false, 7);
    /// assert!(!liveness.up);
    /// assert_eq!(liveness.index, 7);
    /// ```
    pub fn new(up: bool, index: u64) -> Liveness {
        Liveness { up, index, token: index, follows_stop: false }
    }

    /// Returns this change in a cluster with this `Membership::token_base`.
    pub(crate) fn with_token_base(self, base: u64) -> Liveness {
        Liveness { token: base.saturating_add(self.index), ..self }
    }

    /// Returns this change with another value of [`follows_stop`](Liveness::follows_stop).
    pub(crate) fn after_stop(self, follows_stop: bool) -> Liveness {
        Liveness { follows_stop, ..self }
    }

    /// Returns whether the node that was up before this change has certainly ended: it was stopped,
    /// or has restarted with its log. Otherwise it may be disconnected, and still work.
    ///
    /// Only a state machine learns this, in `on_liveness_change`, and the value is the same on all
    /// nodes. In a [`Status`], it is `false`, so comparisons ignore it.
    pub(crate) fn follows_stop(&self) -> bool {
        self.follows_stop
    }
}

impl PartialEq for Liveness {
    fn eq(&self, other: &Liveness) -> bool {
        (self.up, self.index, self.token) == (other.up, other.index, other.token)
    }
}

impl fmt::Debug for Liveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Liveness { up, index, token, .. } = self;
        f.debug_struct("Liveness")
            .field("up", up)
            .field("index", index)
            .field("token", token)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn status_is_displayed_in_one_line() {
        let mut status = Status::uninitialized("node1", &["node0", "node2"]);
        assert_eq!(
            status.to_string(),
            "node1: uninitialized in term 0, leader unknown, no entries, waiting for node0, node2"
        );
        status.role = Role::Follower;
        status.term = 4;
        status.leader = Some("node0".into());
        status.entry = Some(Entry::new(9, 4, &json!({"password": "hunter2"})).unwrap());
        status.waiting_for.clear();
        assert_eq!(status.to_string(), "node1: follower in term 4, leader node0, entry 9");
        let debug = format!("{status:?} {status:#?}");
        assert!(debug.contains("node0") && !debug.contains("hunter2"), "{debug}");
    }
}
