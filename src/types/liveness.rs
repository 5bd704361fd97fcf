//! The agreed liveness of the members: which of them are up.
//!
//! When a member goes up or down, the leader appends a liveness entry to the log. So all nodes see
//! the same changes in the same order. A node that receives a snapshot sees only the latest change
//! of each member. The index of a member's latest change is a fencing token.
//!
//! ```text
//!                    Up              Down, or replaced by another node id
//!   (unknown) ────────────────► up ───────────────────────────────────────► down
//!                               ▲                                             │
//!                               └───────────────────── Up ────────────────────┘
//! ```
//!
//! An entry names a node instance. If a member restarts, the next `Up` entry has a new boot id. The
//! member then counts as down and up, even if the restart was too short to be noticed.
//!
//! A change *follows a stop* if the instance that was up before has certainly ended, and is not just
//! silent: it has announced its stop, or another instance has opened its log.
//!
//! An `Up` entry can contain the tags of its member, which last until the member is down. In the log
//! of an earlier release, a second `Up` entry can add them. It keeps the fencing token.
//!
//! `detector` decides which entries the leader proposes. This module applies them, with the same
//! result on all nodes.

use std::collections::BTreeMap;

use crate::types::ids::{BootId, Index, NodeInstance, Time};
use crate::types::membership::Membership;

/// Maximum number of relapses that are counted. Each relapse doubles the time for which a member
/// must be reachable before it is up again.
pub const MAX_RELAPSES: u8 = 5;

/// Maximum total length of the names and values of a member's tags, in bytes.
pub const MAX_TAG_BYTES: usize = 512;

/// Names and values that describe a running member.
pub type Tags = BTreeMap<String, String>;

/// Returns the total length of the names and values.
pub fn tag_bytes(tags: &Tags) -> usize {
    tags.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// The liveness of one member, as the leader writes it into the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LivenessEntry {
    /// The node instance that went up or down.
    pub instance: NodeInstance,
    pub up: bool,
    /// How often in a row the member failed soon after it had come up.
    pub relapses: u8,
    /// Whether the instance is down because it has stopped or restarted.
    pub has_stopped: bool,
}

impl LivenessEntry {
    /// Returns an entry that does not report a stop.
    pub fn new(instance: NodeInstance, up: bool, relapses: u8) -> LivenessEntry {
        LivenessEntry { instance, up, relapses, has_stopped: false }
    }
}

/// A committed entry that can change the liveness of members.
#[derive(Clone, Copy, Debug)]
pub enum LivenessUpdate<'a> {
    /// A liveness entry, and the membership at its index.
    Liveness(LivenessEntry, &'a Membership),
    /// The same for an `Up` entry with tags.
    Tagged(LivenessEntry, &'a Tags, &'a Membership),
    Membership(&'a Membership),
}

/// The agreed liveness of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct MemberLiveness {
    /// The node instance. Its boot id can be 0 if the node was never up.
    pub instance: NodeInstance,
    pub up: bool,
    /// The index of the entry that decided this.
    pub index: Index,
    /// How often in a row it failed soon after it had come up.
    pub relapses: u8,
}

impl MemberLiveness {
    /// Returns the entry that reports this member as down now. `up_since` is when this node learned
    /// that it had come up. A member that was up for a long or unknown time has no relapses.
    pub fn down_entry(&self, up_since: Option<Time>, timeout_us: u64, now: Time) -> LivenessEntry {
        let was_up_long = up_since.is_none_or(|at| now.since(at) > timeout_us << MAX_RELAPSES);
        let relapses = if was_up_long { 0 } else { (self.relapses + 1).min(MAX_RELAPSES) };
        LivenessEntry::new(self.instance, false, relapses)
    }

    /// Returns for how long this instance must answer until the member is up again, in microseconds.
    /// A new instance has no such time, unless the former ones have failed again and again.
    pub fn probation_us(&self, instance: NodeInstance, timeout_us: u64) -> u64 {
        let is_new = self.relapses == 0 && self.instance != instance;
        if is_new { 0 } else { timeout_us << self.relapses.min(MAX_RELAPSES) }
    }
}

/// A member went up or down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivenessChange {
    pub name: String,
    pub up: bool,
    /// The index of the entry that decided this.
    pub index: Index,
    /// The tags of a member that is up.
    pub tags: Tags,
    /// Whether the member was up before, and has only received its tags.
    pub is_only_tags: bool,
    /// Whether the instance that was up before has certainly ended.
    pub follows_stop: bool,
}

impl LivenessChange {
    pub fn new(name: &str, up: bool, index: Index) -> LivenessChange {
        let (name, tags) = (name.to_string(), Tags::new());
        LivenessChange { name, up, index, tags, is_only_tags: false, follows_stop: false }
    }
}

/// The agreed liveness of all members, as of one entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LivenessTable {
    members: BTreeMap<String, MemberLiveness>,
    /// The tags of the members that are up and have any.
    tags: BTreeMap<String, Tags>,
}

impl LivenessTable {
    /// Creates the table from its content in a snapshot.
    pub fn new(members: BTreeMap<String, MemberLiveness>) -> LivenessTable {
        LivenessTable { members, tags: BTreeMap::new() }
    }

    /// Adds the tags in a snapshot.
    pub fn with_tags(self, tags: BTreeMap<String, Tags>) -> LivenessTable {
        LivenessTable { tags, ..self }
    }

    pub fn tags(&self, name: &str) -> &Tags {
        static NONE: Tags = Tags::new();
        self.tags.get(name).unwrap_or(&NONE)
    }

    pub fn get(&self, name: &str) -> Option<&MemberLiveness> {
        self.members.get(name)
    }

    /// Returns all members with their liveness, in order of name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&String, &MemberLiveness)> {
        self.members.iter()
    }

    /// Applies a committed entry. Returns the changes that it causes.
    pub fn apply(&mut self, index: Index, update: LivenessUpdate<'_>) -> Vec<LivenessChange> {
        let mut changes = match update {
            LivenessUpdate::Liveness(entry, members)
            | LivenessUpdate::Tagged(entry, _, members) => self.set_liveness(index, entry, members),
            LivenessUpdate::Membership(members) => self.set_members(index, members),
        };
        changes.iter().for_each(|change| drop(self.tags.remove(&change.name)));
        if let LivenessUpdate::Tagged(entry, tags, members) = update
            && let Some(member) = members.member(entry.instance.node_id)
            && !self.tags.contains_key(&member.name)
        {
            self.tags.insert(member.name.clone(), tags.clone());
            let up = changes.pop();
            let is_only_tags = up.is_none();
            let up = up.unwrap_or_else(|| LivenessChange::new(&member.name, true, index));
            changes.push(LivenessChange { tags: tags.clone(), is_only_tags, ..up });
        }
        changes
    }

    fn set_liveness(
        &mut self,
        index: Index,
        entry: LivenessEntry,
        members: &Membership,
    ) -> Vec<LivenessChange> {
        let LivenessEntry { instance, up, relapses, has_stopped } = entry;
        // The member was removed or replaced after the leader had appended this entry.
        let Some(member) = members.member(instance.node_id) else { return Vec::new() };
        let before = self.members.get(&member.name).copied();
        // After a replacement, the boot id is 0. The replaced node may still run elsewhere.
        let has_restarted =
            before.is_some_and(|it| ![BootId(0), instance.boot_id].contains(&it.instance.boot_id));
        let follows_stop = has_stopped || has_restarted;
        let change =
            |up| LivenessChange { follows_stop, ..LivenessChange::new(&member.name, up, index) };
        check_index(before.as_ref(), index);
        let is_same_node = before.is_none_or(|before| before.instance.node_id == instance.node_id);
        assert!(is_same_node, "the table has missed the replacement of {}", member.name);
        let changes = match (before.filter(|before| before.up), up) {
            (Some(before), true) if before.instance == instance => return Vec::new(),
            (Some(before), false) if before.instance != instance => return Vec::new(),
            (Some(_), true) => vec![change(false), change(true)],
            (None, false) if before.is_some() => return Vec::new(),
            (_, up) => vec![change(up)],
        };
        self.members.insert(member.name.clone(), MemberLiveness { instance, up, index, relapses });
        changes
    }

    /// Applies a new membership. A member that was removed or replaced by another node id is down.
    fn set_members(&mut self, index: Index, members: &Membership) -> Vec<LivenessChange> {
        let mut changes = Vec::new();
        self.members.retain(|name, known| {
            let member = members.named(name);
            let node_id = member.and_then(|member| member.node_id);
            if node_id == Some(known.instance.node_id) {
                return true;
            }
            if known.up {
                check_index(Some(known), index);
                changes.push(LivenessChange::new(name, false, index));
                (known.up, known.index) = (false, index);
            }
            known.instance = NodeInstance {
                node_id: node_id.unwrap_or(known.instance.node_id),
                boot_id: BootId(0),
            };
            // A snapshot can only contain the liveness of a member that has a node id.
            node_id.is_some()
        });
        changes
    }

    /// Returns the changes from `before` to this table, for a node that skips the entries in
    /// between. `members_index` is the index of the latest membership. It replaces the index of
    /// each removal, which is unknown.
    pub fn since(&self, before: &LivenessTable, members_index: Index) -> Vec<LivenessChange> {
        let removed = before
            .members
            .iter()
            .filter(|(name, member)| member.up && !self.members.contains_key(*name))
            .map(|(name, _)| LivenessChange::new(name, false, members_index));
        let is_changed = |name: &String, member: &MemberLiveness| {
            let known = before.members.get(name);
            known.is_none_or(|known| (known.up, known.index) != (member.up, member.index))
        };
        let changed = self.members.iter().filter_map(|(name, member)| {
            let (tags, is_only_tags) = (self.tags(name), !is_changed(name, member));
            let change = || LivenessChange::new(name, member.up, member.index);
            (!is_only_tags || tags != before.tags(name)).then(|| LivenessChange {
                tags: tags.clone(),
                is_only_tags,
                ..change()
            })
        });
        let mut changes: Vec<LivenessChange> = removed.chain(changed).collect();
        changes.sort_by(|a, b| (a.index, &a.name).cmp(&(b.index, &b.name)));
        changes
    }
}

/// Asserts that the indexes of a member's changes increase. They are fencing tokens.
fn check_index(before: Option<&MemberLiveness>, index: Index) {
    let last = before.map_or(Index(0), |before| before.index);
    assert!(index > last, "a change at {index} after one at {last}");
}

/// The agreed liveness as of the commit index, and its changes since this node started.
#[derive(Clone, Debug, Default)]
pub struct LivenessTracker {
    pub table: LivenessTable,
    /// The number of changes since this node started.
    pub version: u64,
    /// The changes that the caller has not taken yet, in order. Does not contain changes from
    /// snapshots.
    pub changes: Vec<LivenessChange>,
    /// When this node learned that a member had come up, for each member that is up. `None` if the
    /// change may have been old by then.
    up_since: BTreeMap<String, Option<Time>>,
    /// Whether an entry has reported this node instance as up. Earlier entries can have any age.
    has_caught_up: bool,
}

impl LivenessTracker {
    /// Replaces the table by the one in a snapshot, whose membership has the index `members_index`.
    /// Returns the changes between the two.
    pub fn restore(&mut self, table: LivenessTable, members_index: Index) -> Vec<LivenessChange> {
        let changes = table.since(&self.table, members_index);
        self.table = table;
        self.on_changes(&changes, None);
        changes
    }

    /// Applies entries that the node instance `me` has now committed. Returns the changes.
    pub fn commit<'a>(
        &mut self,
        updates: impl Iterator<Item = (Index, LivenessUpdate<'a>)>,
        me: NodeInstance,
        now: Time,
    ) -> Vec<LivenessChange> {
        let mut changes = Vec::new();
        let mut updates = updates.peekable();
        // Hundreds of entries can arrive at once, so none of them causes a scan of the table.
        if !self.has_caught_up && updates.peek().is_some() {
            self.has_caught_up = self.table.iter().any(|(_, member)| member.instance == me);
        }
        for (index, update) in updates {
            let new = self.table.apply(index, update);
            self.on_changes(&new, self.has_caught_up.then_some(now));
            let is_me = |name| self.table.get(name).is_some_and(|member| member.instance == me);
            self.has_caught_up = self.has_caught_up || new.iter().any(|change| is_me(&change.name));
            changes.extend(new);
        }
        self.changes.extend_from_slice(&changes);
        changes
    }

    fn on_changes(&mut self, changes: &[LivenessChange], at: Option<Time>) {
        self.version += changes.len() as u64;
        for change in changes.iter().filter(|change| !change.is_only_tags) {
            match change.up {
                true => self.up_since.insert(change.name.clone(), at),
                false => self.up_since.remove(&change.name),
            };
        }
        for LivenessChange { name, .. } in changes {
            let is_up = self.table.get(name).is_some_and(|member| member.up);
            assert!(
                is_up == self.up_since.contains_key(name),
                "the changes do not lead to {:?}",
                self.table
            );
        }
    }

    /// Returns when this node learned that a member had come up. `None` if the member is not up,
    /// or if it may have come up long before.
    pub fn up_since(&self, name: &str) -> Option<Time> {
        self.up_since.get(name).copied().flatten()
    }

    /// Returns the liveness entry with which the node instance `leader` starts its term. It reports
    /// the leader as up.
    pub fn entry_of_new_leader(&self, name: &str, leader: NodeInstance) -> LivenessEntry {
        let relapses = self.table.get(name).map_or(0, |member| member.relapses);
        LivenessEntry::new(leader, true, relapses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{ClusterId, NodeId};
    use crate::types::membership::{Member, MemberRole};

    fn members(nodes: &[(&str, u64)]) -> Membership {
        let member = |(name, node_id): &(&str, u64)| Member {
            name: (*name).to_string(),
            address: ([127, 0, 0, 1], 5000).into(),
            node_id: Some(NodeId(*node_id)),
            role: MemberRole::Voter,
        };
        Membership::new(ClusterId(1), nodes.iter().map(member).collect())
    }

    fn entry(node_id: u64, boot_id: u64, up: bool) -> LivenessEntry {
        let instance = NodeInstance { node_id: NodeId(node_id), boot_id: BootId(boot_id) };
        LivenessEntry::new(instance, up, 0)
    }

    fn tuples(changes: &[LivenessChange]) -> Vec<(&str, bool, u64)> {
        changes.iter().map(|change| (change.name.as_str(), change.up, change.index.0)).collect()
    }

    #[test]
    fn repeated_entries_cause_one_change() {
        let (mut liveness, abc) =
            (LivenessTable::default(), members(&[("a", 1), ("b", 2), ("c", 3)]));
        let mut changes = Vec::new();
        let entries = [(2, 1, true), (2, 1, true), (3, 1, false), (3, 1, false), (2, 1, false)];
        for (at, (node_id, boot_id, up)) in entries.into_iter().enumerate() {
            let index = Index(at as u64 + 2);
            changes.extend(
                liveness.apply(index, LivenessUpdate::Liveness(entry(node_id, boot_id, up), &abc)),
            );
        }
        assert_eq!(tuples(&changes), [("b", true, 2), ("c", false, 4), ("b", false, 6)]);
    }

    /// A new boot id implies that the member was down.
    #[test]
    fn a_restarted_member_goes_down_and_up() {
        let (mut liveness, a) = (LivenessTable::default(), members(&[("a", 1)]));
        liveness.apply(Index(2), LivenessUpdate::Liveness(entry(1, 1, true), &a));
        let changes = liveness.apply(Index(3), LivenessUpdate::Liveness(entry(1, 2, true), &a));
        assert_eq!(tuples(&changes), [("a", false, 3), ("a", true, 3)]);
        // Entries about the previous boot id are outdated.
        assert_eq!(liveness.apply(Index(4), LivenessUpdate::Liveness(entry(1, 1, false), &a)), []);
        assert_eq!(
            tuples(&liveness.apply(Index(5), LivenessUpdate::Liveness(entry(1, 2, false), &a))),
            [("a", false, 5)]
        );
    }

    #[test]
    fn replaced_and_removed_members_are_down() {
        let before = members(&[("a", 1), ("b", 2)]);
        let mut liveness = LivenessTable::default();
        liveness.apply(Index(2), LivenessUpdate::Liveness(entry(1, 1, true), &before));
        liveness.apply(Index(3), LivenessUpdate::Liveness(entry(2, 1, true), &before));
        let after = members(&[("a", 7)]);
        let changes = liveness.apply(Index(4), LivenessUpdate::Membership(&after));
        assert_eq!(tuples(&changes), [("a", false, 4), ("b", false, 4)]);
        assert_eq!(liveness.get("b"), None);
        assert!(!liveness.get("a").unwrap().up);
        // This node id is no longer a member.
        assert_eq!(
            liveness.apply(Index(5), LivenessUpdate::Liveness(entry(1, 1, true), &after)),
            []
        );
        assert_eq!(
            tuples(&liveness.apply(Index(6), LivenessUpdate::Liveness(entry(7, 3, true), &after))),
            [("a", true, 6)]
        );
    }

    #[test]
    fn a_snapshot_causes_only_the_latest_changes() {
        let abc = members(&[("a", 1), ("b", 2), ("c", 3)]);
        let mut before = LivenessTable::default();
        for (at, node_id) in [(2, 1), (3, 2), (4, 3)] {
            before.apply(Index(at), LivenessUpdate::Liveness(entry(node_id, 1, true), &abc));
        }
        let mut now = before.clone();
        now.apply(Index(7), LivenessUpdate::Liveness(entry(2, 1, false), &abc));
        now.apply(Index(8), LivenessUpdate::Liveness(entry(3, 1, false), &abc));
        now.apply(Index(9), LivenessUpdate::Liveness(entry(3, 1, true), &abc));
        assert_eq!(tuples(&now.since(&before, Index(10))), [("b", false, 7), ("c", true, 9)]);
        let ab = members(&[("a", 1), ("b", 2)]);
        now.apply(Index(10), LivenessUpdate::Membership(&ab));
        assert_eq!(tuples(&now.since(&before, Index(10))), [("b", false, 7), ("c", false, 10)]);
        assert_eq!(tuples(&before.since(&LivenessTable::default(), Index(1))).len(), 3);
    }
}
