//! The history that the properties need, and the checks of each step.
//!
//! The properties have the same names as in `checker`, but another implementation. Millions of
//! states contain this history, so it must be small, and all of it is part of the fingerprint.
//! `replay` compares the two implementations.

use std::fmt;
use std::sync::Arc;

use super::NODES;
use super::network::Packet;
use super::node::{Facts, ModelNode, Stamp, log_number};
use crate::raft::role_state::RoleState;
use crate::sim::checker::durability::{
    DURABLE_FIRST, VOTE_ONCE, acknowledged_by, term_of, vote_in,
};
use crate::sim::checker::log_safety::{
    COMMIT_RULE, LEADER_APPEND_ONLY, LEADER_COMPLETENESS, LOG_MATCHING, STATE_MACHINE_SAFETY,
    count_commit_index,
};
use crate::sim::checker::{
    APPLY_DURABLE, ELECTION_SAFETY, NEVER_BACK, NO_FAILURE, ONE_CHANGE, PROGRESS, Property,
    SNAPSHOT_COMMITTED,
};
use crate::types::ids::{ClusterId, Index, NodeId, NodeInstance, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;
use crate::types::membership::Membership;

/// Entries that a node acknowledges to a leader are on its disk, and are equal to those of the
/// leader.
pub const ACKNOWLEDGED_IS_DURABLE: Property = Property {
    name: "Acknowledged Entries Are On Disk",
    source: "Raft §5.3, Figure 2: AppendEntries",
};

/// No assertion in the protocol fails.
pub const NO_PANIC: Property =
    Property { name: "No Assertion Fails", source: "a panic is always a bug" };

/// A leader changes the configuration only after it has committed the previous change and an entry
/// of its own term.
pub const ONE_CHANGE_AT_A_TIME: Property = Property {
    name: "Configuration Changes One At A Time",
    source: "thesis §4.1; Ongaro's note of 2015",
};

/// An instance is not verified again after a later one was verified.
pub const VERIFIED_IN_ORDER: Property =
    Property { name: "Instances Are Verified In Order", source: "verification of peers" };

/// No configuration contains an older instance of a member than the configuration before it.
pub const ADDED_IN_ORDER: Property =
    Property { name: "Instances Are Added In Order", source: "replacement of members" };

/// All nodes in a bootstrap record were uninitialized when the last of them started.
pub const BOOTSTRAP_OF_UNINITIALIZED: Property =
    Property { name: "Bootstrap Of Uninitialized Nodes", source: "proof of the bootstrap" };

/// All properties that are checked. The properties of reads, requested configuration changes, the
/// failure detector and queue limits are missing, because the model does not contain them.
const RULES: [&Property; 20] = [
    &ELECTION_SAFETY,
    &LEADER_APPEND_ONLY,
    &LOG_MATCHING,
    &LEADER_COMPLETENESS,
    &STATE_MACHINE_SAFETY,
    &COMMIT_RULE,
    &VOTE_ONCE,
    &DURABLE_FIRST,
    &NEVER_BACK,
    &SNAPSHOT_COMMITTED,
    &APPLY_DURABLE,
    &PROGRESS,
    &NO_FAILURE,
    &ACKNOWLEDGED_IS_DURABLE,
    &NO_PANIC,
    &ONE_CHANGE,
    &ONE_CHANGE_AT_A_TIME,
    &VERIFIED_IN_ORDER,
    &ADDED_IN_ORDER,
    &BOOTSTRAP_OF_UNINITIALIZED,
];

fn bit(property: &'static Property) -> u32 {
    let index = RULES.iter().position(|rule| rule.name == property.name);
    1 << index.expect("the property is not in `RULES`")
}

/// The violated properties, one bit for each.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Violations(u32);

impl Violations {
    /// Records a violation of `property` unless `holds` is true.
    pub fn ensure(&mut self, property: &'static Property, holds: bool) {
        if !holds {
            self.0 |= bit(property);
        }
    }

    pub fn add(&mut self, other: Violations) {
        self.0 |= other.0;
    }

    pub fn is_clean(self) -> bool {
        self.0 == 0
    }

    /// Returns only the violation of `property`, or all violations if `property` is `None`.
    pub fn only(self, property: Option<&'static Property>) -> Violations {
        match property {
            Some(property) => Violations(self.0 & bit(property)),
            None => self,
        }
    }
}

impl fmt::Debug for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let violated = RULES.iter().filter(|rule| self.0 & bit(rule) != 0);
        f.debug_list().entries(violated.map(|rule| rule.name)).finish()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaderRecord {
    pub cluster: ClusterId,
    pub term: u64,
    pub leader: NodeInstance,
}

/// An instance that started after its node had lost its log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replacement {
    pub node_id: NodeId,
    /// Node ids that belonged to a cluster at that time.
    pub belonged: Vec<NodeId>,
    /// Whether an entry of a client was committed at that time.
    pub committed: bool,
}

/// Committed entries by index, each with the oldest term in which it was committed.
type Committed = Vec<(Stamp, u64)>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ModelHistory {
    pub leaders: Vec<LeaderRecord>,
    /// Votes as (voter, term, candidate).
    pub votes: Vec<(NodeId, u64, NodeId)>,
    pub committed: Vec<(ClusterId, Committed)>,
    pub replacements: Vec<Replacement>,
    /// Clusters that a node has left, because they never have a leader.
    pub abandoned: Vec<ClusterId>,
    pub violations: Violations,
}

/// Checks the properties that concern only the node that has executed the step.
pub fn check_node(before: &ModelNode, after: &ModelNode) -> Violations {
    let mut violations = Violations::default();
    let (was, is) = (&before.facts, &after.facts);
    let protocol = &after.protocol;
    let is_obsolete = protocol.obsolete_log().is_some();
    violations.ensure(&NO_FAILURE, protocol.suspected_failure().is_none() || is_obsolete);
    violations.ensure(&NEVER_BACK, protocol.raft().term() >= before.disk.hard.term);
    if before.me() == after.me() {
        let (old, new) = (before.protocol.raft().hard_state(), protocol.raft().hard_state());
        violations.ensure(&NEVER_BACK, is.term >= was.term && is.commit >= was.commit);
        let kept = old.voted_for.is_none() || old.voted_for == new.voted_for;
        violations.ensure(&NEVER_BACK, kept || new.term > old.term);
        violations.ensure(&NEVER_BACK, old.cluster.is_none() || old.cluster == new.cluster);
        let in_order = was.verified.iter().zip(&is.verified).all(|(old, new)| old <= new);
        violations.ensure(&VERIFIED_IN_ORDER, in_order);
    }
    let still_leads = was.leads && is.leads && was.term == is.term;
    violations.ensure(&LEADER_APPEND_ONLY, !still_leads || is.log.starts_with(&was.log));
    let applicable = protocol.raft().applicable();
    let reached = applicable.0 as usize;
    let durable = is.stored.get(..reached) == is.log.get(..reached);
    violations.ensure(&APPLY_DURABLE, durable && applicable <= protocol.raft().commit_index());
    if let (RoleState::Leader(leader), Some(members)) = (&protocol.raft().role, protocol.members())
    {
        for (member, progress) in leader.progress() {
            let ordered = progress.next_index() > progress.match_index();
            violations.ensure(&PROGRESS, ordered && members.is_member(*member));
        }
        violations
            .ensure(&COMMIT_RULE, count_commit_index(protocol) == protocol.raft().commit_index());
    }
    if is.log != was.log {
        violations.add(check_configurations(before, after));
    }
    violations
}

/// Returns all configurations in a log, with the index and term of their entries.
fn configurations(node: &ModelNode) -> Vec<(Index, Term, Membership)> {
    let entries = node.protocol.raft().log().from(Index(1));
    let members = entries.filter_map(|(index, entry)| match &entry.payload {
        Payload::Internal(InternalEntry::Members(members)) => {
            Some((index, entry.term, Membership::clone(members)))
        }
        _ => None,
    });
    members.collect()
}

fn check_configurations(before: &ModelNode, after: &ModelNode) -> Violations {
    let mut violations = Violations::default();
    let all = configurations(after);
    for pair in all.windows(2) {
        let [(_, _, one), (_, _, next)] = pair else { unreachable!("two") };
        violations.ensure(&ONE_CHANGE, one.voters_changed(next) <= 1);
        let in_order = one.members.iter().all(|member| {
            let log = |node_id: Option<NodeId>| node_id.map_or(0, log_number);
            let follower = next.named(&member.name).and_then(|next| next.node_id);
            log(member.node_id) <= log(follower)
        });
        violations.ensure(&ADDED_IN_ORDER, in_order);
    }
    if let RoleState::Leader(leader) = &after.protocol.raft().role {
        let old = before.protocol.raft().log().last_index();
        let commit = after.protocol.raft().commit_index();
        for at in 0..all.len() {
            if all[at].0 > old && all[at].1 == after.protocol.raft().term() {
                let settled = at == 0 || all[at - 1].0 <= commit;
                violations.ensure(&ONE_CHANGE_AT_A_TIME, settled && commit >= leader.term_start());
            }
        }
    }
    violations
}

impl ModelHistory {
    /// Checks a step of the node at `node_index`, which has sent these packets, and adds it to the
    /// history. `nodes` contains the nodes after the step.
    pub fn check(
        history: &mut Arc<ModelHistory>,
        nodes: &[Arc<ModelNode>],
        before: &ModelNode,
        node_index: usize,
        sends: &[&'static Packet],
    ) -> Violations {
        let after = &nodes[node_index];
        let mut violations = Violations::default();
        let (was, is) = (&before.facts, &after.facts);
        let elected = is.leads && (!was.leads || was.term != is.term);
        if elected {
            violations.add(check_leader(history, after));
        }
        if is.commit > was.commit {
            // A leader without a vote steps down when it commits an entry of its term.
            let leads = is.leads || was.leads && was.term == is.term;
            violations.add(check_commit(history, nodes, after, leads));
        }
        if elected {
            violations.ensure(&LEADER_COMPLETENESS, is_complete(&history.committed, after));
        }
        if is.covered != was.covered {
            violations.ensure(&SNAPSHOT_COMMITTED, covers_committed_entries(history, after));
        }
        if is.log != was.log || is.stored != was.stored {
            violations.ensure(&LOG_MATCHING, nodes.iter().all(|other| are_matching(after, other)));
        }
        if was.cluster == ClusterId(0) && !is.log.is_empty() {
            violations
                .ensure(&BOOTSTRAP_OF_UNINITIALIZED, is_bootstrap_of_uninitialized(history, after));
        }
        for packet in sends {
            violations.add(check_vote(history, packet));
            violations
                .ensure(&ACKNOWLEDGED_IS_DURABLE, has_acknowledged_entries(nodes, after, packet));
        }
        if after.protocol.obsolete_log().is_some() && !history.abandoned.contains(&is.cluster) {
            let history = Arc::make_mut(history);
            history.abandoned.push(is.cluster);
            history.abandoned.sort_unstable();
            let led = history.leaders.iter().any(|led| led.cluster == is.cluster);
            violations.ensure(&ELECTION_SAFETY, !led);
        }
        violations
    }

    /// Records that a node has lost its log and that the instance `node_id` has started.
    pub fn add_replacement(&mut self, nodes: &[Arc<ModelNode>], node_id: NodeId) {
        let belonging = nodes.iter().filter(|node| node.facts.cluster != ClusterId(0));
        let belonged = belonging.map(|node| node.me().node_id).collect();
        let committed = nodes.iter().any(|node| node.has_client_entry(node.facts.commit));
        self.replacements.push(Replacement { node_id, belonged, committed });
    }
}

/// Checks that a term has at most one leader (Raft §5.2), that at most one cluster has leaders, and
/// that no node has left this cluster.
fn check_leader(history: &mut Arc<ModelHistory>, node: &ModelNode) -> Violations {
    let Facts { cluster, term, .. } = node.facts;
    let led = LeaderRecord { cluster, term, leader: node.me() };
    let mut violations = Violations::default();
    if history.leaders.contains(&led) {
        return violations;
    }
    let fits = |other: &LeaderRecord| other.cluster == led.cluster && other.term != led.term;
    violations.ensure(&ELECTION_SAFETY, history.leaders.iter().all(fits));
    violations.ensure(&ELECTION_SAFETY, !history.abandoned.contains(&led.cluster));
    let history = Arc::make_mut(history);
    history.leaders.push(led);
    history.leaders.sort_unstable();
    violations
}

/// Checks a new commit index. The first node that commits an entry must be a leader. The last entry
/// that it commits must be of its own term and on the disks of a majority (Raft §5.3, §5.4.2).
fn check_commit(
    history: &mut Arc<ModelHistory>,
    nodes: &[Arc<ModelNode>],
    node: &ModelNode,
    leads: bool,
) -> Violations {
    let mut violations = Violations::default();
    let facts = &node.facts;
    let reached = &facts.log[..facts.commit as usize];
    let mut all = history.committed.clone();
    let at = all.iter().position(|(cluster, _)| *cluster == facts.cluster);
    let at = at.unwrap_or_else(|| {
        all.push((facts.cluster, Vec::new()));
        all.len() - 1
    });
    let committed = &mut all[at].1;
    let same = reached.iter().zip(committed.iter()).all(|(one, (other, _))| one == other);
    violations.ensure(&STATE_MACHINE_SAFETY, same);
    // A leader of an older term may notice the commit later than a leader of a newer one.
    let older = committed.iter_mut().zip(reached).filter(|_| leads);
    older.for_each(|((_, term), _)| *term = facts.term.min(*term));
    if let Some(new) = reached.get(committed.len()..).filter(|new| !new.is_empty()) {
        let index = reached.len() - 1;
        let has = |other: &&Arc<ModelNode>| other.facts.stored.get(index) == Some(&reached[index]);
        // A node that has lost its log may have acknowledged the entry before.
        let majority =
            !history.replacements.is_empty() || nodes.iter().filter(has).count() * 2 > nodes.len();
        let own_term = reached[index].term == facts.term;
        // No log of the cluster can have another entry in the place of the bootstrap record.
        let is_bootstrap_record = index == 0 && reached[index].term == 0;
        violations.ensure(&COMMIT_RULE, leads && (is_bootstrap_record || own_term && majority));
        committed.extend(new.iter().map(|stamp| (*stamp, facts.term)));
    }
    let beyond = all.iter().filter(|(_, committed)| committed.len() > 1).count();
    violations.ensure(&ELECTION_SAFETY, beyond <= 1);
    if all != history.committed {
        let complete = nodes.iter().all(|node| is_complete(&all, node));
        violations.ensure(&LEADER_COMPLETENESS, complete);
        Arc::make_mut(history).committed = all;
    }
    violations
}

/// Returns the committed entries of the cluster to which the node belongs.
fn committed_in<'a>(
    committed: &'a [(ClusterId, Committed)],
    node: &ModelNode,
) -> &'a [(Stamp, u64)] {
    let mut clusters = committed.iter();
    let found = clusters.find(|(cluster, _)| *cluster == node.facts.cluster);
    found.map_or(&[], |(_, entries)| entries)
}

/// Returns whether the node has all entries that were committed in earlier terms, or is not a
/// leader.
fn is_complete(committed: &[(ClusterId, Committed)], node: &ModelNode) -> bool {
    let facts = &node.facts;
    let mut entries = committed_in(committed, node).iter().enumerate();
    !facts.leads
        || entries
            .all(|(at, (stamp, term))| *term >= facts.term || facts.log.get(at) == Some(stamp))
}

/// Returns whether a snapshot covers exactly the committed entries up to its index, and contains
/// all members (Raft §7). The members never change in runs with snapshots.
fn covers_committed_entries(history: &ModelHistory, node: &ModelNode) -> bool {
    // A snapshot that was not durable is lost in a crash.
    let Some(snapshot) = node.protocol.raft().snapshots().latest() else { return true };
    let covered = &node.facts.covered;
    let committed = committed_in(&history.committed, node);
    let prefix = committed.iter().take(covered.len()).map(|(stamp, _)| stamp);
    let last_term = covered.last().map(|stamp| stamp.term);
    covered.iter().eq(prefix)
        && (covered.len() as u64, last_term) == (snapshot.id.index.0, Some(snapshot.id.term.0))
        && (snapshot.members_index, snapshot.members.members.len()) == (Index(1), NODES)
}

/// Returns whether two logs are equal up to the last index at which they have the same term.
fn is_prefix_matching(one: &[Stamp], other: &[Stamp]) -> bool {
    let mut pairs = one.iter().zip(other).rev();
    match pairs.find(|(a, b)| a.term == b.term) {
        Some((a, b)) => a == b && pairs.all(|(a, b)| a == b),
        None => true,
    }
}

fn are_matching(one: &ModelNode, other: &ModelNode) -> bool {
    let (one, other) = (&one.facts, &other.facts);
    let others = [&other.log, &other.stored];
    one.cluster != other.cluster
        || [&one.log, &one.stored].iter().all(|a| others.iter().all(|b| is_prefix_matching(a, b)))
}

/// Returns whether no member in the bootstrap record of this node belonged to a cluster when
/// another one of them started.
fn is_bootstrap_of_uninitialized(history: &ModelHistory, node: &ModelNode) -> bool {
    let Some((_, _, record)) = configurations(node).into_iter().next() else {
        return true;
    };
    let named = |node_id: NodeId| record.is_member(node_id);
    let mut replacements = history.replacements.iter().filter(|new| named(new.node_id));
    !replacements.any(|new| new.belonged.iter().any(|node_id| named(*node_id)))
}

/// Checks that a node id votes once per term, even if the node restarts (Raft §5.2).
fn check_vote(history: &mut Arc<ModelHistory>, packet: &Packet) -> Violations {
    let mut violations = Violations::default();
    let Some(candidate) = vote_in(&packet.envelope) else { return violations };
    let (voter, term) = (packet.envelope.from.node_id, term_of(&packet.envelope.message).0);
    let mut votes = history.votes.iter();
    match votes.find(|(node_id, in_term, _)| (*node_id, *in_term) == (voter, term)) {
        Some((_, _, first)) => violations.ensure(&VOTE_ONCE, *first == candidate),
        None => {
            let votes = &mut Arc::make_mut(history).votes;
            votes.push((voter, term, candidate));
            votes.sort_unstable();
        }
    }
    violations
}

/// Returns whether the sender has the entries that it acknowledges on its disk, and whether they
/// are equal to those of the leader. Also returns true if the receiver is not the leader of this
/// term, because it ignores the reply.
fn has_acknowledged_entries(nodes: &[Arc<ModelNode>], sender: &ModelNode, packet: &Packet) -> bool {
    let message = &packet.envelope.message;
    let (term, index) = (term_of(message).0, acknowledged_by(message).0 as usize);
    let leader = &nodes[packet.to];
    if leader.me() != packet.envelope.to || !leader.facts.leads || leader.facts.term != term {
        return true;
    }
    let (there, here) = (sender.facts.stored.get(..index), leader.facts.log.get(..index));
    there.is_some() && there == here
}
