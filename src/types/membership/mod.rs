//! The members of a cluster, as stated in the bootstrap record and in each configuration entry
//! (Raft §6, thesis §4.1).
//!
//! Each name occurs once, with the node id of its current log. Votes and acknowledgements count by
//! node id. A node that lost its log has a new node id, which replaces the old one. If the node was
//! a voter, it is a learner until it has caught up. The old node id is then a *former* member, like
//! that of a removed node.
//!
//! `Membership::with` and `Membership::without` make changes that a single entry may contain. They
//! add or remove at most one voter, so any majority before the change overlaps with any majority
//! after it (thesis §4.1).
//!
//! `address` contains the addresses of nodes, and `versions` their versions. `cluster::members`
//! decides which changes are made, and `cluster::peers` verifies the identity of nodes.

pub mod address;
pub mod versions;

use std::collections::{BTreeSet, VecDeque};

use crate::types::conf_state::ConfState;
use crate::types::ids::{ClusterId, Index, NodeId, NodeInstance};

use self::address::NodeAddress;
use self::versions::ClusterVersions;

pub use crate::types::conf_state::MAX_VOTERS;

/// The role of a member in the cluster. See [`Status`](crate::Status) for an example.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    /// Votes and counts towards the majority.
    Voter,
    /// Receives the log, and becomes a voter when it has caught up.
    PromotingLearner,
    /// Receives the log.
    Learner,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    pub name: String,
    pub address: NodeAddress,
    /// Its node id. `None` if it has not been verified since the bootstrap: a learner in the config
    /// file, or a voter that was missing when a majority created the cluster. Such a voter cannot
    /// vote yet.
    pub node_id: Option<NodeId>,
    pub role: MemberRole,
}

impl Member {
    pub fn is_voter(&self) -> bool {
        self.role == MemberRole::Voter
    }
}

/// A node id that is no longer a member, because it was removed or because another node id has
/// replaced it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RemovedMember {
    pub name: String,
    /// Its last address.
    pub address: NodeAddress,
    pub node_id: NodeId,
}

/// The members of a cluster, as stated by one entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Membership {
    pub cluster: ClusterId,
    /// The versions that all members support.
    pub versions: ClusterVersions,
    /// The Unix time of the bootstrap or the restore, in microseconds. It is 0 if the cluster had a
    /// feature level below 4 then.
    pub created_us: u64,
    /// The difference between a fencing token and its index: the time of the last restore at feature
    /// level 5 or later, or 0. A cluster appends less than one entry per microsecond, so each token after
    /// a restore exceeds all tokens before it.
    pub token_base: u64,
    /// The members, in order of name. Each name occurs once.
    pub members: Vec<Member>,
    /// The last former members, the oldest one first. They are notified of their removal, and do
    /// not count as new nodes.
    pub removed: Vec<RemovedMember>,
    /// The requests that caused the last changes.
    pub history: ConfChangeHistory,
}

/// A change of the members or of the leader that a client requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ConfChange {
    /// Adds a node, or makes a learner a voter. A future voter votes when it has caught up.
    Add {
        name: String,
        address: NodeAddress,
        /// Whether it becomes a voter. Otherwise it becomes a learner.
        voter: bool,
    },
    Remove {
        name: String,
    },
    /// Transfers the leadership to another member.
    Transfer {
        to: String,
    },
}

/// A request that changed the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RecordedConfChange {
    /// The node instance that sent it.
    pub from: NodeInstance,
    /// The number of the request, which is unique for this node instance.
    pub id: u64,
    /// The index of the entry that carried it out.
    pub index: Index,
}

/// The requests that caused the last changes of the membership. They let every leader find out
/// whether a request was carried out (`cluster::members::permits`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ConfChangeHistory {
    /// The latest requests, in order of index.
    pub recent: VecDeque<RecordedConfChange>,
    /// The index of the latest request that was removed from `recent`, or 0 if there is none.
    pub forgotten: Index,
}

impl ConfChangeHistory {
    /// Adds a request. The entry at its index carries it out.
    pub fn add(&mut self, requested: RecordedConfChange) {
        let last = self.last_index();
        assert!(requested.index > last, "a change at {} after {last}", requested.index);
        if self.recent.len() == MAX_HISTORY
            && let Some(oldest) = self.recent.pop_front()
        {
            self.forgotten = oldest.index;
        }
        self.recent.push_back(requested);
    }

    /// Returns the index of the latest request, or 0 if there was none.
    pub fn last_index(&self) -> Index {
        self.recent.back().map_or(self.forgotten, |last| last.index)
    }

    /// Returns whether the request was carried out after the entry at `index`. Returns `None` if
    /// the history does not contain the request, but also does not reach back that far.
    pub fn has(&self, from: NodeInstance, id: u64, index: Index) -> Option<bool> {
        let found = self.recent.iter().any(|known| (known.from, known.id) == (from, id));
        (found || self.forgotten <= index).then_some(found)
    }
}

/// Maximum number of members. Requests to add more are refused.
pub const MAX_MEMBERS: usize = 256;
/// The priority of a voter whose config or release states none.
pub const DEFAULT_PRIORITY: u8 = 1;
/// Maximum number of former members that are remembered.
pub const MAX_FORMER: usize = 64;
/// Maximum number of these with the same name. A node that loses its log at each restart must not
/// displace all others.
const MAX_FORMER_OF_A_NAME: usize = 8;
/// Maximum number of requests in the history.
pub const MAX_HISTORY: usize = 32;

impl Membership {
    /// Creates the membership of a new cluster.
    pub fn new(cluster: ClusterId, mut members: Vec<Member>) -> Membership {
        members.sort_by(|a, b| a.name.cmp(&b.name));
        Membership {
            cluster,
            versions: ClusterVersions::default(),
            created_us: 0,
            token_base: 0,
            members,
            removed: Vec::new(),
            history: ConfChangeHistory::default(),
        }
    }

    /// Returns whether the members are sorted, no limit is exceeded, and no node id occurs twice. A
    /// node id must not have two votes, and a former member is not a member.
    pub fn is_valid(&self) -> bool {
        let node_ids = self.members.iter().filter_map(|member| member.node_id);
        let mut known = BTreeSet::new();
        self.members.is_sorted_by(|a, b| a.name < b.name)
            && self.members.len() <= MAX_MEMBERS
            && self.removed.len() <= MAX_FORMER
            && self.voters().count() <= MAX_VOTERS
            && node_ids
                .chain(self.removed.iter().map(|former| former.node_id))
                .all(|node_id| known.insert(node_id))
    }

    /// Returns the part that the Raft algorithm needs. The voters are in order of name.
    pub fn conf_state(&self) -> ConfState {
        let removed = self.removed.iter().map(|former| former.node_id).collect();
        let mut conf = ConfState { removed, ..ConfState::default() };
        for member in &self.members {
            match (member.node_id, member.is_voter()) {
                (Some(node_id), true) => conf.voters.push(node_id),
                (Some(node_id), false) => conf.learners.push(node_id),
                (None, true) => conf.unknown_voters += 1,
                (None, false) => {}
            }
        }
        conf
    }

    /// Returns a copy without former members, history and time of creation. So a node with a lower
    /// feature level can read it, and say why it cannot join.
    pub fn current_only(&self) -> Membership {
        let versions = self.versions;
        Membership { versions, ..Membership::new(self.cluster, self.members.clone()) }
    }

    /// Returns a copy with the time of creation.
    pub fn created_at(self, created_us: u64) -> Membership {
        Membership { created_us, ..self }
    }

    /// Returns the approximate memory that this membership needs, in bytes. The result affects when
    /// snapshots are taken, so it is the same on all systems. Otherwise simulations would differ.
    pub fn memory_bytes(&self) -> usize {
        // The sizes of the types on 64-bit systems.
        const MEMBERSHIP_BYTES: usize = 104;
        const MEMBER_BYTES: usize = 88;
        const REMOVED_BYTES: usize = 72;
        const CHANGE_BYTES: usize = 32;
        let text_bytes = |name: &str, address: &NodeAddress| match address {
            NodeAddress::Host(host, _) => name.len() + host.len(),
            NodeAddress::Ip(_) => name.len(),
        };
        let members = self.members.iter().map(|m| MEMBER_BYTES + text_bytes(&m.name, &m.address));
        let removed = self.removed.iter().map(|m| REMOVED_BYTES + text_bytes(&m.name, &m.address));
        let history = self.history.recent.len() * CHANGE_BYTES;
        MEMBERSHIP_BYTES + history + members.chain(removed).sum::<usize>()
    }

    /// Returns the voters, including those without a node id.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_voter())
    }

    pub fn is_voter(&self, node_id: NodeId) -> bool {
        self.voters().any(|member| member.node_id == Some(node_id))
    }

    pub fn is_member(&self, node_id: NodeId) -> bool {
        self.member(node_id).is_some()
    }

    pub fn member(&self, node_id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node_id == Some(node_id))
    }

    pub fn named(&self, name: &str) -> Option<&Member> {
        let position = self.members.binary_search_by(|member| member.name.as_str().cmp(name));
        position.ok().map(|position| &self.members[position])
    }

    /// Returns the former member with this node id.
    pub fn former(&self, node_id: NodeId) -> Option<&RemovedMember> {
        self.removed.iter().find(|former| former.node_id == node_id)
    }

    /// Returns whether this node id is a former member.
    pub fn was_removed(&self, node_id: NodeId) -> bool {
        self.former(node_id).is_some()
    }

    /// Returns the number of voters in a majority. Voters without a node id are included in the
    /// total, but cannot vote.
    pub fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Returns a copy with this member. It replaces the previous member of the same name. If the
    /// node id changes, the previous one becomes a former member.
    ///
    /// Returns `None` if the change is not allowed: it would replace a voter by another voter,
    /// exceed a limit, or list a node id under two names, so that it counts twice.
    pub fn with(&self, member: Member) -> Option<Membership> {
        let before = self.named(&member.name);
        let replaces_voter = before.is_some_and(|before| {
            before.is_voter()
                && member.is_voter()
                && before.node_id.is_some()
                && before.node_id != member.node_id
        });
        let mut next = self.without(&member.name);
        next.removed.retain(|former| Some(former.node_id) != member.node_id);
        next.members.push(member);
        next.members.sort_by(|a, b| a.name.cmp(&b.name));
        let changed = next.voters_changed(self);
        assert!(replaces_voter || changed <= 1, "one member changes {changed} voters");
        (!replaces_voter && next.is_valid()).then_some(next)
    }

    /// Returns a copy in which the learners that are to become voters are voters.
    pub fn with_joining_voters(&self) -> Membership {
        let mut later = self.clone();
        for member in &mut later.members {
            if member.role == MemberRole::PromotingLearner {
                member.role = MemberRole::Voter;
            }
        }
        later
    }

    /// Returns a copy without the member of this name. Its node id becomes a former member.
    pub fn without(&self, name: &str) -> Membership {
        let mut next = self.clone();
        let Some(position) = next.members.iter().position(|member| member.name == name) else {
            return next;
        };
        let Member { name, address, node_id, .. } = next.members.remove(position);
        if let Some(node_id) = node_id {
            next.add_former(RemovedMember { name, address, node_id });
        }
        next
    }

    /// Adds a former member, and forgets another one if a limit is reached.
    ///
    /// A former member with a successor of the same name and address is forgotten first, because
    /// the two cannot run at the same time. A former member at another address may still run. Once
    /// it is forgotten, it can replace its successor.
    fn add_former(&mut self, new: RemovedMember) {
        let of_name = || self.removed.iter().enumerate().filter(|(_, old)| old.name == new.name);
        if of_name().count() >= MAX_FORMER_OF_A_NAME {
            let replaced = of_name().find(|(_, old)| old.address == new.address);
            let (oldest, _) = replaced.or(of_name().next()).expect("the name has former members");
            self.removed.remove(oldest);
        } else if self.removed.len() == MAX_FORMER {
            let is_replaced = |old: &RemovedMember| {
                self.named(&old.name).is_some_and(|member| member.address == old.address)
            };
            let oldest = self.removed.iter().position(is_replaced).unwrap_or(0);
            self.removed.remove(oldest);
        }
        self.removed.push(new);
    }

    /// Returns the number of voters that are in only one of the two memberships.
    pub fn voters_changed(&self, other: &Membership) -> usize {
        let count_missing = |one: &Membership, other: &Membership| {
            let is_in_other = |member: &&Member| {
                other.voters().any(|voter| voter.name == member.name && same_log(voter, member))
            };
            one.voters().filter(|member| !is_in_other(member)).count()
        };
        count_missing(self, other) + count_missing(other, self)
    }
}

/// Returns whether two members of the same name can be the same node. A member without a node id
/// may be any node of this name.
fn same_log(one: &Member, other: &Member) -> bool {
    one.node_id == other.node_id || one.node_id.is_none() || other.node_id.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, node_id: u64, role: MemberRole) -> Member {
        let address = ([127, 0, 0, 1], 1).into();
        let node_id = Some(NodeId(node_id)).filter(|node_id| node_id.0 != 0);
        Member { name: name.to_string(), address, node_id, role }
    }

    fn three() -> Membership {
        let members = [("c", 3), ("a", 1), ("b", 2)];
        let voter = |(name, node_id)| member(name, node_id, MemberRole::Voter);
        Membership::new(ClusterId(1), members.map(voter).to_vec())
    }

    /// The change would need two entries. Otherwise a late vote of the old node id could elect one
    /// leader, and a vote of the new node id another one.
    #[test]
    fn a_voter_is_not_replaced_by_another_voter_in_one_change() {
        assert_eq!(three().with(member("b", 9, MemberRole::Voter)), None);
        let joins =
            three().with(member("b", 9, MemberRole::PromotingLearner)).expect("one voter less");
        assert_eq!((joins.voters().count(), joins.was_removed(NodeId(2))), (2, true));
        assert_eq!(joins.voters_changed(&three()), 1);
        let votes = joins.with(member("b", 9, MemberRole::Voter)).expect("one voter more");
        assert_eq!((votes.voters().count(), votes.voters_changed(&joins)), (3, 1));
        assert_eq!(votes.voters_changed(&three()), 2);
        assert!(votes.was_removed(NodeId(2)) && !votes.was_removed(NodeId(9)));
    }

    #[test]
    fn the_conf_state_contains_each_node_id_and_counts_the_unknown_voters() {
        let mut members = three().without("b");
        members.members.extend([
            member("d", 0, MemberRole::Voter),
            member("e", 5, MemberRole::PromotingLearner),
            member("f", 6, MemberRole::Learner),
            member("g", 0, MemberRole::Learner),
        ]);
        let expected = ConfState {
            voters: vec![NodeId(1), NodeId(3)],
            unknown_voters: 1,
            learners: vec![NodeId(5), NodeId(6)],
            removed: vec![NodeId(2)],
        };
        assert_eq!(members.conf_state(), expected);
    }

    #[test]
    fn invalid_memberships_are_recognized() {
        let is_valid = |change: fn(&mut Membership)| {
            let mut members = three().without("c");
            change(&mut members);
            members.is_valid()
        };
        assert!(is_valid(|_| ()));
        assert!(!is_valid(|members| members.members.reverse()), "the names are not sorted");
        assert!(
            !is_valid(|members| members.members[1].name = "a".to_string()),
            "a name occurs twice"
        );
        assert!(!is_valid(|members| members.members[1].node_id = Some(NodeId(1))), "two votes");
        assert!(
            !is_valid(|members| members.removed[0].node_id = NodeId(1)),
            "a former member votes"
        );
        let voters = |count: u64| {
            let voter = |id| member(&format!("{id:02}"), id, MemberRole::Voter);
            Membership::new(ClusterId(1), (1..=count).map(voter).collect())
        };
        assert!(voters(9).is_valid() && !voters(10).is_valid());
    }

    #[test]
    fn a_node_id_has_only_one_name() {
        assert_eq!(three().with(member("d", 2, MemberRole::PromotingLearner)), None);
        assert_eq!(three().with(member("d", 2, MemberRole::Learner)), None);
        assert!(three().without("b").with(member("d", 2, MemberRole::Learner)).is_some());
    }

    /// The voter was missing at the bootstrap and is verified now. The number of voters stays the
    /// same.
    #[test]
    fn adding_the_node_id_of_a_missing_voter_is_allowed() {
        let mut members = three();
        members.members[1].node_id = None;
        let found = members.with(member("b", 9, MemberRole::Voter)).expect("an allowed change");
        assert_eq!((found.voters_changed(&members), found.removed.len()), (0, 0));
    }

    #[test]
    fn a_removed_member_can_be_added_again() {
        let without = three().without("c");
        assert!(without.was_removed(NodeId(3)) && without.named("c").is_none());
        assert_eq!(without.without("nobody"), without);
        let again =
            without.with(member("c", 3, MemberRole::PromotingLearner)).expect("an allowed change");
        assert!(!again.was_removed(NodeId(3)) && again.is_member(NodeId(3)));
    }

    /// Returns a membership in which `c` was removed and a new `c` was added at another address.
    /// Also returns the new member.
    fn with_successor_elsewhere(members: Membership) -> (Membership, Member) {
        let address = ([127, 0, 0, 2], 1).into();
        let successor = Member { address, ..member("c", 4, MemberRole::Learner) };
        (members.without("c").with(successor.clone()).expect("room"), successor)
    }

    /// Found by a review: the removed node was forgotten after two more removals. It could then
    /// return and replace the running member of its name.
    #[test]
    fn a_removed_member_is_remembered_if_its_name_is_used_at_another_address() {
        let add_and_remove = |members: Membership, node_id: u64| {
            let name = format!("w{node_id}");
            members.with(member(&name, node_id, MemberRole::Learner)).expect("room").without(&name)
        };
        let full = (100..).take(MAX_FORMER).fold(three(), add_and_remove);
        let (members, _) = with_successor_elsewhere(full);
        let members = (200..).take(MAX_FORMER - 1).fold(members, add_and_remove);
        assert!(members.was_removed(NodeId(3)));
        assert!(!add_and_remove(members, 300).was_removed(NodeId(3)), "the list is limited");
    }

    #[test]
    fn a_removed_member_is_remembered_if_its_successor_often_loses_its_log() {
        let (mut members, successor) = with_successor_elsewhere(three());
        for node_id in 100..120 {
            let restarted = Member { node_id: Some(NodeId(node_id)), ..successor.clone() };
            members = members.with(restarted).expect("room");
        }
        assert!(members.was_removed(NodeId(3)));
        assert_eq!(members.removed.len(), MAX_FORMER_OF_A_NAME);
    }

    #[test]
    fn history_returns_none_beyond_its_oldest_request() {
        let instance = NodeInstance::default();
        let mut history = ConfChangeHistory::default();
        assert_eq!(history.has(instance, 1, Index(0)), Some(false));
        for id in 1..=MAX_HISTORY as u64 + 1 {
            history.add(RecordedConfChange { from: instance, id, index: Index(10 * id) });
        }
        assert_eq!(history.recent.len(), MAX_HISTORY);
        assert_eq!(history.has(instance, 2, Index(5)), Some(true));
        assert_eq!(history.has(instance, 1, Index(9)), None, "it was carried out at 10");
        assert_eq!(history.has(instance, 99, Index(10)), Some(false));
    }

    #[test]
    fn the_numbers_of_members_are_limited() {
        let mut members = three();
        for number in 0..6 {
            let name = format!("n{number}");
            members = members.with(member(&name, 10 + number, MemberRole::Voter)).expect("room");
        }
        assert_eq!(members.with(member("x", 77, MemberRole::Voter)), None, "ten voters");
        let mut node_id = 100;
        let mut replace = |members: &Membership, name: &str| {
            node_id += 1;
            members.with(member(name, node_id, MemberRole::Learner)).expect("room")
        };
        for _ in 0..20 {
            members = replace(&members, "x");
        }
        let former: Vec<u64> = members.removed.iter().map(|former| former.node_id.0).collect();
        assert_eq!(former, Vec::from_iter(112..120), "the last ones with this name");
        members =
            members.with(member("gone", 99, MemberRole::Learner)).expect("room").without("gone");
        for number in 0..2 * MAX_FORMER {
            members = replace(&members, &format!("y{}", number / 2));
        }
        let gone = members.former(NodeId(99));
        assert!(gone.is_some(), "replaced members are forgotten before removed ones");
        assert_eq!(members.removed.len(), MAX_FORMER);
        assert_eq!(members.removed.last().map(|former| former.node_id.0), Some(247));
        for number in members.members.len()..MAX_MEMBERS {
            let learner = member(&format!("l{number}"), 0, MemberRole::Learner);
            members = members.with(learner).expect("room");
        }
        assert_eq!(members.with(member("y", 0, MemberRole::Learner)), None);
    }
}
