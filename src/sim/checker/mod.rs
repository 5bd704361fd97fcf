//! Checks the safety properties of a whole cluster after every step.
//!
//! Each property names its source. A step changes only one node, so the checks compare this node
//! with the recorded history of all nodes. By induction, the properties then hold for every pair of
//! nodes.
//!
//! The tests of the protocol and of the engine, the fuzzer and the simulator use these checks.
//! `disk_image` models the content of a disk after a crash. `log_safety` checks logs and commits.
//! `durability` checks votes, and that messages are sent after the state in them is durable.
//! `read_safety` checks linearizable reads, and `liveness` checks the liveness table. This file
//! checks all other properties.

mod disk_image;
pub mod durability;
pub mod liveness;
pub mod log_safety;
#[cfg(test)]
pub mod read_safety;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::api::status::Role;
use crate::cluster::wire::outbox::MAX_AWAITING_WRITE;
use crate::cluster::{Cluster, Failure};
use crate::engine::Engine;
use crate::raft::HardState;
use crate::raft::role_state::RoleState;
use crate::transport::MAX_LONG_BYTES;
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};

pub use self::disk_image::DiskImage;

/// A property that must hold in every step.
#[derive(Debug, PartialEq, Eq)]
pub struct Property {
    /// Name, as printed in reports.
    pub name: &'static str,
    /// Where the property is defined, or why it must hold.
    pub source: &'static str,
}

/// A term has at most one leader, and at most one cluster ever has a leader.
pub const ELECTION_SAFETY: Property =
    Property { name: "Election Safety", source: "Raft Figure 3, §5.2" };

/// Term and commit index never decrease. The vote never changes within a term, and the cluster id
/// never changes.
pub const NEVER_BACK: Property =
    Property { name: "Monotonic State", source: "Raft Figure 2, §5.2" };

/// A snapshot covers only committed entries and contains the members at its index.
pub const SNAPSHOT_COMMITTED: Property =
    Property { name: "Snapshots Are Committed", source: "Raft §7" };

/// Entries are committed, and durable on the node, before its state machine applies them.
pub const APPLY_DURABLE: Property = Property {
    name: "Durable Before Applied",
    source: "thesis §10.2.1: only durable entries may be applied",
};

/// `next_index` is above `match_index`, and the leader tracks only the other members.
pub const PROGRESS: Property =
    Property { name: "Valid Progress", source: "Raft Figure 2, nextIndex and matchIndex" };

/// Successive configurations differ by at most one voter.
pub const ONE_CHANGE: Property = Property {
    name: "One Voter Change At A Time",
    source: "thesis §4.1: majorities of both configurations overlap",
};

/// A request changes the configuration at most once, even if it is received several times.
pub const REQUESTS_ONCE: Property = Property {
    name: "Configuration Changes Apply Once",
    source: "thesis §6.3: commands that are executed twice are not linearizable",
};

/// Without forged messages, no node detects a safety violation.
pub const NO_FAILURE: Property =
    Property { name: "No Safety Violation Detected", source: "Raft §5.2, §5.4" };

/// All queues and buffers of a node are bounded, even if its disk hangs.
pub const BOUNDED: Property =
    Property { name: "Bounded Queues", source: "memory limits of a node" };

/// All properties. A planted bug shows for each of them that its check can fail.
#[cfg(test)]
pub const ALL: [&Property; 18] = [
    &ELECTION_SAFETY,
    &log_safety::LEADER_APPEND_ONLY,
    &log_safety::LOG_MATCHING,
    &log_safety::LEADER_COMPLETENESS,
    &log_safety::STATE_MACHINE_SAFETY,
    &log_safety::COMMIT_RULE,
    &durability::VOTE_ONCE,
    &durability::DURABLE_FIRST,
    &read_safety::READS_NOT_STALE,
    &NEVER_BACK,
    &SNAPSHOT_COMMITTED,
    &APPLY_DURABLE,
    &liveness::ONE_VIEW,
    &PROGRESS,
    &ONE_CHANGE,
    &REQUESTS_ONCE,
    &NO_FAILURE,
    &BOUNDED,
];

/// A violation of a property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyViolation {
    /// The violated property.
    pub property: &'static Property,
    /// Description of the violation.
    pub what: String,
}

impl fmt::Display for PropertyViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}): {}", self.property.name, self.property.source, self.what)
    }
}

/// Checks the limits of `check_bounds`, and those of the long messages that are being sent and
/// received.
pub fn check_engine_bounds<T>(engine: &Engine<T>) -> PropertyResult {
    check_bounds(engine.cluster())?;
    for (received, queued) in engine.transport().stored_bytes() {
        ensure(&BOUNDED, received <= MAX_LONG_BYTES && queued <= MAX_LONG_BYTES, || {
            format!("{received} bytes of fragments and {queued} bytes to send are stored")
        })?;
    }
    Ok(())
}

/// Checks the limits of the queues and buffers of `cluster`: messages that wait for a write,
/// incomplete snapshots, and entries that are not applied.
pub fn check_bounds(cluster: &Cluster) -> PropertyResult {
    let held = cluster.awaiting_write_len();
    ensure(&BOUNDED, held <= MAX_AWAITING_WRITE.get(), || {
        format!("{held} messages wait for a write")
    })?;
    if let Some(incoming) = &cluster.raft().snapshots.incoming {
        let id = incoming.id();
        ensure(&BOUNDED, id.index > cluster.raft().commit_index(), || {
            format!("{id:?} is already committed")
        })?;
    }
    // A follower accepts a whole append if it is below twice the limit, even if it then exceeds it.
    let max_bytes = 2 * cluster.backlog_limit().bytes + ENTRY_BYTES;
    let bytes = cluster.raft().unapplied_bytes();
    ensure(&BOUNDED, bytes <= max_bytes, || format!("{bytes} bytes of entries are not applied"))?;
    Ok(())
}

/// Checks that the current configuration differs from the previous one by at most one voter, and
/// that its list of recent requests contains no request twice.
fn check_members(cluster: &Cluster) -> PropertyResult {
    let (Some(before), Some(now)) = (cluster.memberships().before_current(), cluster.members())
    else {
        return Ok(());
    };
    let changed = before.voters_changed(now);
    ensure(&ONE_CHANGE, changed <= 1, || {
        format!("{changed} voters change at {}", cluster.raft().confs().current_index())
    })?;
    let requests = &now.history.recent;
    let different: BTreeSet<_> =
        requests.iter().map(|request| (request.from, request.id)).collect();
    ensure(&REQUESTS_ONCE, different.len() == requests.len(), || format!("{requests:?}"))
}

/// Upper bound for the size of an entry. No setting allows larger entries.
const ENTRY_BYTES: usize = 32 << 20;

/// Result of a check.
pub type PropertyResult = Result<(), PropertyViolation>;

/// Returns a violation of `property` unless `holds` is true. `otherwise` describes the violation.
pub fn ensure(
    property: &'static Property,
    holds: bool,
    otherwise: impl FnOnce() -> String,
) -> PropertyResult {
    if holds { Ok(()) } else { broken(property, otherwise()) }
}

/// Returns a violation of `property`.
pub fn broken(property: &'static Property, what: String) -> PropertyResult {
    Err(PropertyViolation { property, what })
}

/// State of a node after its last step.
#[derive(Clone, Debug)]
struct ObservedNode {
    role: Role,
    hard: HardState,
    commit_index: Index,
    terms: Vec<Term>,
}

impl Default for ObservedNode {
    fn default() -> ObservedNode {
        ObservedNode {
            role: Role::Uninitialized,
            hard: HardState::default(),
            commit_index: Index(0),
            terms: Vec::new(),
        }
    }
}

/// Everything that the checks remember of earlier steps.
#[derive(Clone, Debug, Default)]
pub struct ClusterHistory {
    leaders: BTreeMap<(ClusterId, Term), (NodeId, BootId)>,
    entries: BTreeMap<(ClusterId, Index, Term), (Term, Payload)>,
    /// Committed entries by index, each with the term in which it was committed.
    committed: BTreeMap<ClusterId, Vec<(LogEntry, Term)>>,
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// Liveness tables that follow from the committed log.
    views: BTreeMap<ClusterId, liveness::Views>,
    mirrors: BTreeMap<NodeInstance, ObservedNode>,
    /// Index of the last snapshot that was checked, for each node.
    snapshots: BTreeMap<NodeInstance, Index>,
    #[cfg(test)]
    reads: BTreeMap<(BootId, u64), Index>,
    /// Every n-th check compares whole logs, and verifies the commit index and the liveness table
    /// even if the commit index has not changed. 0 has the same effect as 1.
    pub thorough_every: u64,
    steps: u64,
}

impl ClusterHistory {
    /// Creates an empty history for runs with long logs, which are seldom compared as a whole.
    pub fn for_long_runs() -> ClusterHistory {
        ClusterHistory { thorough_every: 128, ..ClusterHistory::default() }
    }

    /// Checks the state of `cluster` after a step. Sent messages, confirmed reads and the limits
    /// of queues have separate checks. `others` are the running nodes, and may include `cluster`.
    pub fn check<'a>(
        &mut self,
        cluster: &Cluster,
        disks: &BTreeMap<NodeId, DiskImage>,
        others: impl Iterator<Item = &'a Cluster>,
    ) -> PropertyResult {
        self.steps += 1;
        let thorough = self.thorough_every <= 1 || self.steps.is_multiple_of(self.thorough_every);
        let before = self.mirrors.get(&cluster.raft().me()).map(|mirror| mirror.commit_index);
        self.check_failure(cluster)?;
        self.check_instance(cluster)?;
        self.check_election_safety(cluster)?;
        self.check_log(cluster, thorough)?;
        self.check_commits(cluster, disks, others)?;
        self.check_snapshot(cluster)?;
        self.check_applicable(cluster, disks)?;
        if thorough || before != Some(cluster.raft().commit_index()) {
            log_safety::check_commit_rule(cluster)?;
            self.check_liveness(cluster)?;
        }
        self.check_progress(cluster)?;
        check_members(cluster)?;
        self.remember(cluster, thorough);
        Ok(())
    }

    /// Checks that `cluster` has not detected a safety violation.
    fn check_failure(&self, cluster: &Cluster) -> PropertyResult {
        match cluster.suspected_failure() {
            // An obsolete log and an unsupported version are not safety violations.
            None
            | Some(
                Failure::LogObsolete(_)
                | Failure::UnsupportedVersions { .. }
                | Failure::TooOldToJoin { .. },
            ) => Ok(()),
            Some(failure) => broken(&NO_FAILURE, failure.to_string()),
        }
    }

    /// Checks that term and commit index never decrease, that the vote does not change within a
    /// term, and that the cluster id does not change (Raft Figure 2, §5.2).
    fn check_instance(&self, cluster: &Cluster) -> PropertyResult {
        let Some(before) = self.mirrors.get(&cluster.raft().me()) else { return Ok(()) };
        let (was, is) = (&before.hard, cluster.raft().hard_state());
        ensure(&NEVER_BACK, is.term >= was.term, || {
            format!("term {} after {}", is.term, was.term)
        })?;
        ensure(&NEVER_BACK, cluster.raft().commit_index() >= before.commit_index, || {
            format!("commit index {} after {}", cluster.raft().commit_index(), before.commit_index)
        })?;
        let keeps_vote =
            was.voted_for.is_none() || is.term > was.term || is.voted_for == was.voted_for;
        ensure(&NEVER_BACK, keeps_vote, || {
            format!("two votes in term {}: {was:?}, {is:?}", is.term)
        })?;
        let keeps_cluster = was.cluster.is_none() || is.cluster == was.cluster;
        ensure(&NEVER_BACK, keeps_cluster, || format!("changed the cluster: {was:?}, {is:?}"))
    }

    /// Checks that a snapshot covers a committed prefix of the log and contains the members at its
    /// index (Raft §7).
    fn check_snapshot(&mut self, cluster: &Cluster) -> PropertyResult {
        let Some(snapshot) = cluster.raft().snapshots().latest() else { return Ok(()) };
        if self.snapshots.get(&cluster.raft().me()) == Some(&snapshot.id.index) {
            return Ok(());
        }
        self.snapshots.insert(cluster.raft().me(), snapshot.id.index);
        let cluster_id = cluster.raft().hard_state().cluster.unwrap_or_default();
        let committed = self.committed.get(&cluster_id).map_or(&[][..], |log| log);
        let position = snapshot.id.index.0 as usize - 1;
        let term = committed.get(position).map(|(entry, _)| entry.term);
        ensure(&SNAPSHOT_COMMITTED, term == Some(snapshot.id.term), || {
            format!("{:?} ends with an entry of term {term:?}", snapshot.id)
        })?;
        let covered = committed.iter().take(position + 1).enumerate();
        let stated = covered.rev().find_map(|(at, (entry, _))| match &entry.payload {
            Payload::Internal(InternalEntry::Members(members)) => {
                Some((Index(at as u64 + 1), &**members))
            }
            _ => None,
        });
        ensure(
            &SNAPSHOT_COMMITTED,
            stated == Some((snapshot.members_index, &snapshot.members)),
            || format!("members {:?}, but {stated:?} is committed", snapshot.members),
        )
    }

    /// Checks that a term has at most one leader (Raft Figure 3, §5.2), and that at most one
    /// cluster has leaders.
    fn check_election_safety(&mut self, cluster: &Cluster) -> PropertyResult {
        if cluster.raft().role() != Role::Leader {
            return Ok(());
        }
        let Some(cluster_id) = cluster.raft().hard_state().cluster else {
            return broken(&ELECTION_SAFETY, "a leader without a cluster".to_string());
        };
        let me = (cluster.raft().me().node_id, cluster.raft().me().boot_id);
        let first = *self.leaders.entry((cluster_id, cluster.raft().term())).or_insert(me);
        ensure(&ELECTION_SAFETY, first == me, || {
            format!("{first:?} and {me:?} lead in term {}", cluster.raft().term())
        })?;
        let clusters = [self.leaders.first_key_value(), self.leaders.last_key_value()]
            .map(|l| l.map(|(k, _)| k.0));
        ensure(&ELECTION_SAFETY, clusters[0] == clusters[1], || {
            format!("two clusters with leaders: {clusters:?}")
        })
    }

    /// Checks that all entries that the state machine may apply are durable on this node.
    fn check_applicable(
        &self,
        cluster: &Cluster,
        disks: &BTreeMap<NodeId, DiskImage>,
    ) -> PropertyResult {
        let index = cluster.raft().applicable();
        let disk = &disks[&cluster.raft().me().node_id];
        // A snapshot covers the entries before the base. If it is not durable yet, the disk still
        // contains these entries.
        let is_durable = match cluster.raft().log().term_at(index) {
            Some(term) => disk.has(index, term),
            None => index < cluster.raft().log().base_index() && index <= disk.last_index(),
        };
        ensure(&APPLY_DURABLE, is_durable && index <= cluster.raft().commit_index(), || {
            format!("{index} may be applied, but the disk ends at {}", disk.last_index())
        })
    }

    /// Checks that the leader tracks only the other members, and that `next_index` is above
    /// `match_index`.
    fn check_progress(&self, cluster: &Cluster) -> PropertyResult {
        let (RoleState::Leader(leader), Some(members)) = (&cluster.raft().role, cluster.members())
        else {
            return Ok(());
        };
        for (member, progress) in leader.progress() {
            ensure(&PROGRESS, progress.next_index() > progress.match_index(), || {
                format!("{member}: next {} match {}", progress.next_index(), progress.match_index())
            })?;
            let is_other_member =
                members.is_member(*member) && *member != cluster.raft().me().node_id;
            ensure(&PROGRESS, is_other_member, || {
                format!("{member} is tracked but is not another member")
            })?;
        }
        Ok(())
    }

    fn remember(&mut self, cluster: &Cluster, thorough: bool) {
        let mirror = self.mirrors.entry(cluster.raft().me()).or_default();
        let same = log_safety::same_prefix(&mirror.terms, cluster.raft().log(), thorough);
        let base = cluster.raft().log().base_index().0 as usize;
        if same < base {
            // A snapshot replaced this part of the log, so all entries in it are committed.
            let cluster_id = cluster.raft().hard_state().cluster.unwrap_or_default();
            let committed = self.committed.get(&cluster_id).map_or(&[][..], |log| log);
            mirror.terms.clear();
            mirror.terms.extend(committed.iter().take(base).map(|(entry, _)| entry.term));
        }
        mirror.terms.truncate(same.max(base));
        let new = (same.max(base) as u64 + 1..).map(Index);
        mirror.terms.extend(new.map_while(|index| cluster.raft().log().term_at(index)));
        mirror.role = cluster.raft().role();
        mirror.commit_index = cluster.raft().commit_index();
        if mirror.hard != *cluster.raft().hard_state() {
            mirror.hard = cluster.raft().hard_state().clone();
        }
    }

    /// Returns the highest index that any node has committed.
    pub fn committed(&self) -> Index {
        Index(self.committed.values().map(Vec::len).max().unwrap_or(0) as u64)
    }

    /// Returns how many times this operation was committed.
    #[cfg(test)]
    pub fn times_committed(&self, operation: &[u8]) -> usize {
        let entries = self.committed.values().flatten();
        entries
            .filter(
                |(entry, _)| matches!(&entry.payload, Payload::Client(bytes) if bytes == operation),
            )
            .count()
    }

    /// Returns the number of committed configuration changes, without the bootstrap.
    #[cfg(any(test, feature = "sim"))]
    pub fn changes(&self) -> u64 {
        let entries = self.committed_entries().iter();
        let changes = entries.filter(|(entry, _)| {
            matches!(entry.payload, Payload::Internal(InternalEntry::Members(_)))
        });
        (changes.count() as u64).saturating_sub(1)
    }

    /// Returns the number of terms that had a leader.
    pub fn leaders(&self) -> usize {
        self.leaders.len()
    }
}
