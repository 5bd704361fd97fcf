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

use std::io;
use std::mem;
use std::slice;

use crate::api::error::Error;
use crate::cluster::stored_members;
use crate::raft::log::Log;
use crate::raft::{HardState, PersistedState, WriteBatch};
use crate::storage::{self, FileSystem, SnapshotWriter, Wal};
use crate::types::encoding::snapshot::{self, SnapshotDraft};
use crate::types::ids::{ClusterId, Index, NodeId, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::{MAX_VOTERS, Member, MemberRole, Membership};
use crate::types::snapshot::Snapshot;

/// Size of the entries in one write, in bytes. This limits the memory for encoding them.
const BATCH_BYTES: usize = 16 << 20;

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
    let (cluster, node_id) = (ClusterId(ids[0]), NodeId(ids[1]));
    let old_members = stored_members(&state)?;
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
    for (_, entry) in log.from(log.base_index().next()) {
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

/// Returns the last index of the old cluster if `detach` has created this node, and the node has
/// appended nothing since. The later entries are then not committed, so no node has applied them.
fn old_log_end(state: &PersistedState) -> Option<Index> {
    let (log, term) = (&state.log, state.log.last_term());
    let is_replacement = |entry: &LogEntry| {
        entry.term == term && matches!(entry.payload, Payload::Internal(InternalEntry::Members(_)))
    };
    let mut end = log.last_index();
    while log.entry(end).is_some_and(is_replacement) {
        end = end.previous();
    }
    let is_whole_term = log.term_at(end) != Some(term);
    (is_whole_term && stored_members(state)?.is_member(state.node_id)).then_some(end)
}

/// Returns index and term of the last entry that a cluster has created. Operators compare them to
/// find the newest copy, so the replacements in an unused export do not count.
pub(crate) fn last_entry(state: &PersistedState) -> (Index, Term) {
    let index = old_log_end(state).unwrap_or(state.log.last_index());
    (index, state.log.term_at(index).expect("the log reaches back to this entry"))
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
    // The versions stay the same, because state machines depend on them.
    let membership =
        |members| Membership { versions: old.versions, ..Membership::new(cluster, members) };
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

/// Replaces the ids in a directory that contains an export, before the node `name` first uses it.
/// Returns whether there was one. After an error or a crash, call it again.
///
/// The member gets this `address`, because another new member may need the one in the export.
pub(crate) fn renew_ids<F: FileSystem>(
    files: &F,
    name: &str,
    address: &NodeAddress,
    ids: [u64; 2],
) -> Result<bool, Error> {
    storage::replace_export(files, name, |copy, state| {
        let state = detach(state, name, Some(address), ids);
        write_state(copy, name, state.expect("an export contains a membership"))
    })
}

/// Writes the state into a directory without a log.
fn write_state<F: FileSystem>(files: F, name: &str, state: PersistedState) -> Result<(), Error> {
    let doing = || format!("write the snapshot of {name}");
    let PersistedState { node_id, hard, snapshot, log } = state;
    let (mut wal, _) = Wal::open(files, name, node_id, |_| Ok(()))?;
    let snapshot = snapshot.map(|snapshot| rewrite_snapshot(&wal.snapshot_writer(), &snapshot));
    let install = snapshot.transpose().map_err(|source| Error::Io { doing: doing(), source })?;
    let mut batch = WriteBatch { hard: Some(hard), install, ..WriteBatch::default() };
    let mut bytes = 0;
    for (index, entry) in log.from(log.base_index().next()) {
        if bytes >= BATCH_BYTES {
            wal.append(&[mem::take(&mut batch)])?;
            bytes = 0;
        }
        bytes += entry.size_bytes();
        batch.from.get_or_insert(index);
        batch.entries.push(entry.clone());
    }
    wal.append(&[batch])?;
    // `mark` records that the first sync was complete. The second sync makes this record durable.
    wal.sync()?;
    wal.mark()?;
    Ok(wal.sync()?)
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
    draft.head_mut().extend_from_slice(&state);
    if machine_state.is_none() {
        draft.set_incomplete();
    }
    let mut encoder = draft.write_to(writer.create_received(at)?)?;
    if let Some(machine_state) = &mut machine_state {
        io::copy(machine_state, &mut encoder)?;
    }
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::sim::sim_fs::SimFiles;
    use crate::storage::ReadFiles;
    use crate::types::ids::{BootId, NodeInstance};
    use crate::types::liveness::LivenessEntry;
    use crate::types::membership::versions::ClusterVersions;
    use crate::types::rng::Rng;

    /// The new cluster has the same commands at the same indexes, and in the end, the new node is
    /// its only member.
    #[test]
    fn the_new_node_replaces_the_members_and_keeps_the_commands() {
        let member = |number: u64| Member {
            name: format!("node{number}"),
            address: ([10, 0, 0, number as u8], 5565).into(),
            node_id: Some(NodeId(number)),
            role: MemberRole::Voter,
        };
        let versions = ClusterVersions { features: 1, program: 7 };
        let old = Membership::new(ClusterId(1), (1..4).map(member).collect());
        let upgraded = Membership { versions, ..old.clone() };
        let instance = NodeInstance { node_id: NodeId(2), boot_id: BootId(5) };
        let payloads = [
            Payload::Internal(InternalEntry::Members(Box::new(old))),
            Payload::Client(Bytes::from_static(b"one")),
            Payload::Internal(InternalEntry::Liveness(LivenessEntry {
                instance,
                up: true,
                relapses: 0,
            })),
            Payload::Internal(InternalEntry::Members(Box::new(upgraded))),
            Payload::Client(Bytes::from_static(b"two")),
        ];
        let mut state = PersistedState::empty(NodeId(3));
        state.hard = HardState { cluster: Some(ClusterId(1)), term: Term(9), voted_for: None };
        for payload in payloads {
            state.log.append(LogEntry { term: Term(4), payload });
        }
        let commands = |log: &Log| -> Vec<(Index, Bytes)> {
            let entries = log.from(Index(1)).filter_map(|(index, entry)| match &entry.payload {
                Payload::Client(bytes) => Some((index, bytes.clone())),
                Payload::Internal(_) => None,
            });
            entries.collect()
        };
        let before = commands(&state.log);
        let new = detach(state, "copy", None, [77, 88]).expect("the node was a member");
        assert_eq!(commands(&new.log), before);
        assert_eq!((new.node_id, new.hard.cluster), (NodeId(88), Some(ClusterId(77))));
        let members = stored_members(&new).expect("the new members");
        assert_eq!((members.cluster, members.versions), (ClusterId(77), versions));
        let expected = Member { name: "copy".to_string(), node_id: Some(NodeId(88)), ..member(3) };
        assert_eq!(members.members, [expected]);
        let clusters = new.log.from(Index(1)).filter_map(|(_, entry)| match &entry.payload {
            Payload::Internal(InternalEntry::Members(members)) => Some(members.cluster),
            _ => None,
        });
        assert_eq!(clusters.collect::<Vec<_>>(), [ClusterId(77); 2 + 5]);
        assert!(detach(PersistedState::empty(NodeId(3)), "copy", None, [77, 88]).is_none());
    }

    /// Returns the state of a single member, with a snapshot and 50 entries.
    fn small_state() -> PersistedState {
        let member = |number| Member {
            name: "copy".to_string(),
            address: ([10, 0, 0, 1], 5565).into(),
            node_id: Some(NodeId(number)),
            role: MemberRole::Voter,
        };
        let members = Membership::new(ClusterId(1), vec![member(3)]);
        let at = (Index(5), Term(1));
        let taken = snapshot::make(at, (Index(1), &members), &Default::default(), b"the state");
        let mut state = PersistedState::empty(NodeId(3));
        state.hard = HardState { cluster: Some(ClusterId(1)), term: Term(1), voted_for: None };
        state.log = Log::with_base(at.0, at.1);
        state.snapshot = Some(taken);
        for number in 0..50 {
            let payload = Payload::Client(Bytes::from(vec![number; 1_000]));
            state.log.append(LogEntry { term: Term(1), payload });
        }
        state
    }

    fn append_internal(state: &mut PersistedState, term: Term, entry: InternalEntry) -> Index {
        state.log.append(LogEntry { term, payload: Payload::Internal(entry) })
    }

    /// A state machine may have applied a membership at the end of the old log.
    #[test]
    fn the_end_of_the_old_log_is_known_until_the_new_node_is_elected() {
        let mut state = small_state();
        let members =
            InternalEntry::Members(Box::new(stored_members(&state).expect("a membership")));
        let end = append_internal(&mut state, Term(1), members);
        assert_eq!(old_log_end(&state), None);
        // An export, an export of this export, and its first start.
        for ids in [[10, 11], [20, 21], [30, 31]] {
            state = detach(state, "copy", None, ids).expect("a member");
            assert_eq!(old_log_end(&state), Some(end));
            assert_eq!(last_entry(&state), (end, Term(1)));
        }
        let term = state.hard.term.next();
        let first = append_internal(&mut state, term, InternalEntry::Empty);
        assert_eq!(old_log_end(&state), None);
        let members =
            InternalEntry::Members(Box::new(stored_members(&state).expect("a membership")));
        append_internal(&mut state, term, members);
        state.log.compact_to(first);
        assert_eq!(old_log_end(&state), None);
    }

    /// The log of a new member can end with the replacements after it has applied them.
    #[test]
    fn an_export_of_a_new_member_ends_after_the_replacements_that_it_has_received() {
        let first_node = detach(small_state(), "copy", None, [10, 11]).expect("a member");
        let new_member = PersistedState { node_id: NodeId(12), ..first_node };
        let end = new_member.log.last_index();
        let export = detach(new_member, "copy", None, [20, 21]).expect("a membership");
        assert_eq!(old_log_end(&export), Some(end));
    }

    /// The directory gets its name as soon as the state is written. After that, it must be
    /// complete, even if the power fails.
    #[test]
    fn an_exported_state_is_durable() {
        let state = small_state();
        let files = SimFiles::new();
        write_export(files.clone(), "copy", state.clone()).expect("written");
        for seed in 0..20 {
            let (files, mut rng) = (files.copy(), Rng::new(seed));
            files.crash(&mut |choices| rng.between(0, choices - 1));
            let opened = Wal::open(files, "copy", NodeId(4), |_| Ok(())).expect("a log");
            let saved = opened.1.saved;
            assert_eq!((saved.node_id, &saved.hard), (state.node_id, &state.hard), "seed {seed}");
            let entries = |log: &Log| Vec::from_iter(log.from(Index(6)).map(|(_, e)| e.clone()));
            assert_eq!(entries(&saved.log), entries(&state.log), "seed {seed}");
            let data = snapshot::state_bytes(&saved.snapshot.expect("a snapshot"));
            assert_eq!(data, "the state", "seed {seed}");
        }
    }

    fn address() -> NodeAddress {
        ([127, 0, 0, 1], 5565).into()
    }

    /// Starts like a node. Returns its cluster, and checks that the commands are complete.
    fn start(files: &SimFiles, ids: [u64; 2]) -> ClusterId {
        renew_ids(files, "copy", &address(), ids).expect("the disk works");
        let saved = Wal::open(files.clone(), "copy", NodeId(4), |_| Ok(())).expect("a log").1.saved;
        let is_command = |(_, it): &(Index, &LogEntry)| matches!(it.payload, Payload::Client(_));
        assert_eq!(saved.log.from(Index(6)).filter(is_command).count(), 50);
        let members = stored_members(&saved).expect("a membership");
        assert!(members.members.len() == 1 && members.is_voter(saved.node_id), "{members:?}");
        let data = snapshot::state_bytes(&saved.snapshot.expect("a snapshot"));
        assert_eq!(data, "the state");
        members.cluster
    }

    /// The power fails during each operation of the first start.
    #[test]
    fn the_ids_of_an_export_are_replaced_once_despite_a_crash() {
        let export = SimFiles::new();
        write_export(export.clone(), "copy", small_state()).expect("written");
        // Each seed keeps other changes that were not synced.
        let seeds_per_operation = if cfg!(debug_assertions) { 1 } else { 8 };
        for seed in 0.. {
            let operation = seed / seeds_per_operation;
            let (files, mut rng) = (export.copy(), Rng::new(seed));
            files.crash_at(files.operations() + operation);
            let is_done = renew_ids(&files, "copy", &address(), [10, 11]).is_ok();
            files.crash(&mut |choices| rng.between(0, choices - 1));
            let cluster = start(&files, [20, 21]);
            assert!(cluster == ClusterId(10) || cluster == ClusterId(20) && !is_done, "{cluster}");
            assert_eq!(start(&files, [30, 31]), cluster, "seed {seed}");
            let names = files.list().expect("the disk works");
            assert!(!names.iter().any(|name| name.starts_with("restoring")), "{names:?}");
            if is_done {
                return;
            }
        }
    }

    /// The operator can delete other files to make room, and copy or inspect the export.
    #[test]
    fn an_export_stays_intact_if_the_disk_is_full() {
        let files = SimFiles::new();
        write_export(files.clone(), "copy", small_state()).expect("written");
        let contents = || {
            let names = files.list().expect("the disk works");
            Vec::from_iter(names.into_iter().map(|name| (files.content(&name), name)))
        };
        let before = contents();
        let used: usize = before.iter().flat_map(|(bytes, _)| bytes).map(Vec::len).sum();
        files.set_size_limit(Some(used as u64 + 10_000));
        renew_ids(&files, "copy", &address(), [10, 11]).expect_err("the disk is full");
        assert!(contents() == before, "{:?}", files.list());
        files.set_size_limit(None);
        assert_eq!(start(&files, [20, 21]), ClusterId(20));
    }

    /// Exports of other versions of the library may have more segments than their copies.
    #[test]
    fn all_segments_of_an_export_are_replaced() {
        let (files, state) = (SimFiles::new(), small_state());
        let (mut wal, _) =
            Wal::open_sized(files.clone(), "copy", NodeId(3), 13_312).expect("a log");
        let (hard, install) = (Some(state.hard), state.snapshot);
        wal.append(&[WriteBatch { hard, install, ..WriteBatch::default() }]).expect("written");
        for (index, entry) in state.log.from(Index(6)) {
            let (from, entries) = (Some(index), vec![entry.clone()]);
            wal.append(&[WriteBatch { from, entries, ..WriteBatch::default() }]).expect("written");
        }
        wal.sync().expect("written");
        storage::mark_export(&files).expect("written");
        assert!(files.content("log-3").is_some());
        assert_eq!(start(&files, [10, 11]), ClusterId(10));
        assert!(files.content("log-3").is_none());
    }

    #[test]
    fn an_export_for_another_node_is_not_changed() {
        let files = SimFiles::new();
        write_export(files.clone(), "copy", small_state()).expect("written");
        let before = files.list().expect("the disk works");
        let error = renew_ids(&files, "other", &address(), [10, 11]).expect_err("another name");
        assert!(error.to_string().contains(r#"not of "other""#), "{error}");
        assert_eq!(files.list().expect("the disk works"), before);
    }

    /// Returns an export, and the disks after a kill during each of the last operations of its
    /// first start. These replace the export by the copy. Each disk is created when it is needed,
    /// because all of them together exceed the memory of a 32-bit process.
    fn killed_starts() -> (SimFiles, impl Iterator<Item = SimFiles>) {
        let export = SimFiles::new();
        write_export(export.clone(), "copy", small_state()).expect("written");
        let original = export.clone();
        let kill_at = move |operation| {
            let files = original.copy();
            files.crash_at(files.operations() + operation);
            renew_ids(&files, "copy", &address(), [10, 11]).err()?;
            files.restart();
            Some(files)
        };
        let count = (0..).map_while(&kill_at).count() as u64;
        (export, (count - 9..count).filter_map(kill_at))
    }

    /// Copies the files of the export that are missing, or all of them.
    fn copy_again(export: &SimFiles, files: &SimFiles, replaces: bool) {
        for name in export.list().expect("the disk works") {
            if replaces || files.content(&name).is_none() {
                files.write_durably(&name, &export.content(&name).expect("it was listed"));
            }
        }
    }

    /// A script may copy the backup before each start.
    #[test]
    fn an_interrupted_start_continues_if_the_export_is_copied_again() {
        let (export, disks) = killed_starts();
        for (files, replaces) in disks.flat_map(|it| [(it.copy(), false), (it, true)]) {
            copy_again(&export, &files, replaces);
            let cluster = start(&files, [20, 21]);
            copy_again(&export, &files, false);
            assert_eq!(start(&files, [30, 31]), cluster);
            let names = files.list().expect("the disk works");
            assert!(!names.iter().any(|name| name.starts_with("restor")), "{names:?}");
        }
    }

    /// The process is killed during the first start, and the power fails early in the second one.
    #[test]
    fn an_export_survives_two_interrupted_starts() {
        let mut rng = Rng::new(1);
        for killed in killed_starts().1 {
            for operation in 0..9 {
                let files = killed.copy();
                files.crash_at(files.operations() + operation);
                let _ = renew_ids(&files, "copy", &address(), [20, 21]);
                files.crash(&mut |choices| rng.between(0, choices - 1));
                assert_ne!(start(&files, [30, 31]), ClusterId(1));
            }
        }
    }

    /// The second start removes the copy of the first one. Then a segment of the export is missing
    /// for a while, so the third start must not use the remaining files of this copy.
    #[test]
    fn a_copy_that_was_partly_removed_does_not_replace_the_export() {
        let (export, mut disks) = killed_starts();
        let restored = format!("restored-{}", NodeId(3));
        let is_complete = |files: &SimFiles| files.content(&restored).is_some();
        let killed = disks.find(is_complete).expect("a kill after the first rename");
        for (operation, seed) in (0..3).flat_map(|it| (0..4).map(move |seed| (it, seed))) {
            let (files, mut rng) = (killed.copy(), Rng::new(seed));
            files.sync_dir().expect("the disk works");
            files.crash_at(files.operations() + operation);
            renew_ids(&files, "copy", &address(), [20, 21]).expect_err("the power fails");
            files.crash(&mut |choices| rng.between(0, choices - 1));
            files.remove_durably("log-1");
            let _ = renew_ids(&files, "copy", &address(), [30, 31]);
            copy_again(&export, &files, false);
            assert_ne!(start(&files, [40, 41]), ClusterId(1));
        }
    }
}
