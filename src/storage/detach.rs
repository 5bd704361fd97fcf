//! Turns the state of a member into that of the first node of a new cluster.
//!
//! The state of the clients stays the same: all commands, sessions, request ids and indexes. The
//! new cluster has a new id, and the node has a new node id and is the only member. So the old
//! members and the new ones ignore each other.
//!
//! This happens twice: when the state is exported, and when a node first opens the export.
//! Otherwise, two copies of a backup would become clusters with the same id. They would commit
//! different entries with the same index and term, and their members could not notice this.
//!
//! The entries that replace the members have their own term, which marks the end of the old log.
//! Every other term except 0 starts with a leader's first entry, which is never a membership.
//!
//! When a node first opens the export, further entries of this term raise the feature level and mark
//! the restore (`mark_restore`):
//!
//! ```text
//!   old log │ replacements, higher levels, time of creation, Restored │ first entry of the new leader
//! ```

use std::{io, slice};

use crate::api::error::Error;
use crate::raft::log::Log;
use crate::raft::{HardState, PersistedState};
use crate::storage::{self, FileSystem, SnapshotWriter, Wal};
use crate::types::encoding::snapshot::{self, SnapshotDraft};
use crate::types::ids::{ClusterId, Index, NodeId, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::ClusterVersions;
use crate::types::membership::{MAX_VOTERS, Member, MemberRole, Membership};
use crate::types::snapshot::Snapshot;

/// The circumstances in which a node first opens an export.
#[derive(Clone, Copy)]
pub(crate) struct Restore {
    /// The wall clock, in microseconds since 1970.
    pub(crate) unix_time_us: u64,
    /// The highest feature level that the node supports, and that its config allows.
    pub(crate) feature_level: u32,
}

/// Turns the state of a member into that of the only member of a new cluster. Returns `None` if the
/// node never belonged to a cluster. `ids` are random numbers for the new cluster and the node. The
/// bytes of the snapshot still contain the old members. Without an `address`, the new member gets
/// that of the old one.
pub(crate) fn detach(
    state: PersistedState,
    name: &str,
    address: Option<&NodeAddress>,
    ids: [u64; 2],
) -> Option<PersistedState> {
    let old_members = state.members()?.1.clone();
    let (cluster, node_id) = (old_members.cluster.restored(ids[0]), NodeId(ids[1]));
    let old_member = old_members.member(state.node_id).or(old_members.members.first())?;
    let address = address.unwrap_or(&old_member.address).clone();
    let member =
        Member { name: name.to_string(), address, node_id: Some(node_id), role: MemberRole::Voter };
    // State machines depend on which members were up. So the old members stay in the log up to its
    // end, and further entries replace them. They go down there.
    let replacements = replacements(&old_members, cluster, &member);
    let in_new_cluster = |old: &Membership| Membership { cluster, ..old.clone() };
    // An unused export already ends with replacements. Reuse their term, so that the end of the old
    // log stays known.
    let last_term = state.log.last_term();
    let term = if old_log_end(&state).is_some() { last_term } else { last_term.next() };
    // No node has applied the mark of an unused restore. The next restore gets its own.
    let is_unused_mark = |entry: &LogEntry| {
        entry.term == term && matches!(entry.payload, Payload::Internal(InternalEntry::Restored(_)))
    };
    let mut log = state.log;
    let snapshot = state.snapshot.map(|old| {
        log.compact_to(old.id.index);
        Snapshot { members: in_new_cluster(&old.members), ..old }
    });
    let replace = |entry: &LogEntry| {
        let payload = match &entry.payload {
            Payload::Internal(InternalEntry::Members(old)) => {
                Payload::Internal(InternalEntry::Members(Box::new(in_new_cluster(old))))
            }
            other => other.clone(),
        };
        LogEntry { term: entry.term, payload }
    };
    let mut new_log = Log::with_base(log.base_index(), log.base_term());
    for (_, entry) in log.from(log.base_index().next()).filter(|(_, it)| !is_unused_mark(it)) {
        new_log.append(replace(entry));
    }
    for members in replacements {
        let payload = Payload::Internal(InternalEntry::Members(Box::new(members)));
        new_log.append(LogEntry { term, payload });
    }
    let hard =
        HardState { cluster: Some(cluster), term: state.hard.term.max(term), voted_for: None };
    Some(PersistedState { node_id, hard, snapshot, log: new_log })
}

/// Raises the feature level of a cluster that `detach` has just created, and records its time. Appends
/// the entry that notifies the state machines of the restore.
pub(crate) fn mark_restore(state: &mut PersistedState, restore: Restore) {
    let mut members = state.members().expect("a detached state has a member").1.clone();
    let term = state.log.last_term();
    let mut append = |entry| state.log.append(LogEntry { term, payload: Payload::Internal(entry) });
    let highest = ClusterVersions { features: restore.feature_level, ..members.versions };
    // No other member has to agree. As in any cluster, each entry raises the level by one.
    while members.versions.features < highest.features {
        members.versions = members.versions.raised(highest);
        append(InternalEntry::Members(Box::new(members.clone())));
    }
    assert!(!members.versions.is_outdated(), "a restore with {:?}", members.versions);
    members.token_base = members.token_base.max(restore.unix_time_us);
    append(InternalEntry::Members(Box::new(members.created_at(restore.unix_time_us))));
    append(InternalEntry::Restored(restore.unix_time_us));
}

/// Returns the last index of the old cluster if `detach` has created this node, and the node has
/// appended nothing since. The later entries are then not committed, so no node has applied them.
pub(crate) fn old_log_end(state: &PersistedState) -> Option<Index> {
    let (log, term) = (&state.log, state.log.last_term());
    let is_added = |entry: &LogEntry| match entry.payload {
        Payload::Internal(InternalEntry::Members(_) | InternalEntry::Restored(_)) => {
            entry.term == term
        }
        _ => false,
    };
    let mut end = log.last_index();
    while log.entry(end).is_some_and(is_added) {
        end = end.previous();
    }
    let is_whole_term = log.term_at(end) != Some(term);
    (is_whole_term && state.members()?.1.is_member(state.node_id)).then_some(end)
}

/// Returns index and term of the last entry that a cluster has created. Operators compare them to
/// find the newest copy, so the replacements in an unused export do not count.
pub(crate) fn last_entry(state: &PersistedState) -> (Index, Term) {
    let index = old_log_end(state).unwrap_or(state.log.last_index());
    (index, state.log.term_at(index).expect("the log reaches back to this entry"))
}

/// Returns whether the log contains the start of a cluster that was created from an export.
pub(crate) fn is_restored(state: &PersistedState) -> bool {
    let log = &state.log;
    log.internal_entries(log.base_index(), log.last_index()).any(|(index, entry)| {
        let starts_term = log.term_at(index.previous()) < log.term_at(index);
        starts_term && matches!(entry, InternalEntry::Members(_))
    })
}

/// Returns the memberships that replace all old members by the new one. As in any cluster, each of
/// them changes at most one voter (thesis §4.1).
fn replacements(old: &Membership, cluster: ClusterId, new: &Member) -> Vec<Membership> {
    let is_other = |voter: &&Member| voter.name != new.name;
    let mut others: Vec<Member> = old.voters().filter(is_other).cloned().collect();
    let mut steps = Vec::new();
    if others.len() == MAX_VOTERS {
        others.pop();
        steps.push(others.clone());
    }
    // A member without a node id can be any node of its name. So the second step changes no voter,
    // and neither does the first one if there was a voter of this name.
    for node_id in [None, new.node_id] {
        steps.push([&others[..], &[Member { node_id, ..new.clone() }]].concat());
    }
    while others.pop().is_some() {
        steps.push([&others[..], slice::from_ref(new)].concat());
    }
    // State machines depend on the versions and the tokens, so these stay the same.
    let Membership { versions, token_base, .. } = *old;
    let membership =
        |members| Membership { versions, token_base, ..Membership::new(cluster, members) };
    steps.into_iter().map(membership).collect()
}

/// Writes an export into an empty directory.
pub(crate) fn write_export<F: FileSystem>(
    files: F,
    name: &str,
    state: PersistedState,
) -> Result<(), Error> {
    write_state(files.clone(), name, state)?;
    Ok(storage::mark_export(&files)?)
}

/// Replaces the ids in a directory that contains an export, before the node `name` first uses it,
/// and marks the restore. Returns whether there was an export. After an error or a crash, call it
/// again.
///
/// The member gets this `address`, because another new member may need the one in the export.
pub(crate) fn renew_ids<F: FileSystem>(
    files: &F,
    name: &str,
    address: &NodeAddress,
    ids: [u64; 2],
    restore: Restore,
) -> Result<bool, Error> {
    storage::replace_export(files, name, |copy, state| {
        let state = detach(state, name, Some(address), ids);
        let mut state = state.expect("an export contains a membership");
        mark_restore(&mut state, restore);
        write_state(copy, name, state)
    })
}

/// Writes the state into a directory without a log.
fn write_state<F: FileSystem>(files: F, name: &str, state: PersistedState) -> Result<(), Error> {
    let doing = || format!("write the snapshot of {name}");
    let PersistedState { node_id, hard, snapshot, log } = state;
    let (mut wal, _) = Wal::open(files, name, node_id, |_| Ok(()))?;
    let snapshot = snapshot.map(|snapshot| rewrite_snapshot(&wal.snapshot_writer(), &snapshot));
    let install = snapshot.transpose().map_err(|source| Error::Io { doing: doing(), source })?;
    Ok(wal.fill(hard, install, &log)?)
}

/// Writes a copy of a snapshot. Its bytes contain the current `members` instead of the old ones.
fn rewrite_snapshot<F: FileSystem>(
    writer: &SnapshotWriter<F>,
    snapshot: &Snapshot,
) -> io::Result<Snapshot> {
    let Snapshot { id, members_index, members, liveness, .. } = snapshot;
    let at = (id.index, id.term);
    let mut draft = SnapshotDraft::new(at, (*members_index, members.clone()), liveness.clone());
    let (state, mut machine_state) = snapshot::state(snapshot)?;
    draft.set_state(vec![state]);
    if machine_state.is_none() {
        draft.set_incomplete();
    }
    let mut encoder = draft.write_to(writer.create_received(at)?)?;
    if let Some(machine_state) = &mut machine_state {
        io::copy(machine_state, &mut encoder)?;
    }
    encoder.finish()
}
