//! Tests of exports: the state of a member becomes that of the first node of a new cluster.

use bytes::Bytes;

use crate::raft::log::Log;
use crate::raft::{HardState, PersistedState, WriteBatch};
use crate::sim::sim_fs::SimFiles;
use crate::storage::detach::{
    Restore, detach, is_restored, last_entry, mark_restore, old_log_end, renew_ids, write_export,
};
use crate::storage::fs::ReadFiles;
use crate::storage::{self, FileSystem, Wal};
use crate::tests::size::by_size;
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::LivenessEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::ClusterVersions;
use crate::types::membership::{Member, MemberRole, Membership};
use crate::types::rng::Rng;
use crate::types::testing::make;
use crate::types::testing::state_bytes;

const RESTORE: Restore = Restore { unix_time_us: 1_800_000_000_000_001, feature_level: 5 };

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
            has_stopped: false,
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
    assert_eq!((new.node_id, new.hard.cluster), (NodeId(88), Some(ClusterId(1).restored(77))));
    let members = new.members().expect("the new members").1.clone();
    assert_eq!((members.cluster, members.versions), (ClusterId(1).restored(77), versions));
    let expected = Member { name: "copy".to_string(), node_id: Some(NodeId(88)), ..member(3) };
    assert_eq!(members.members, [expected]);
    let clusters = new.log.from(Index(1)).filter_map(|(_, entry)| match &entry.payload {
        Payload::Internal(InternalEntry::Members(members)) => Some(members.cluster),
        _ => None,
    });
    assert_eq!(clusters.collect::<Vec<_>>(), [ClusterId(1).restored(77); 2 + 5]);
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
    let taken = make(at, (Index(1), &members), &Default::default(), b"the state");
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
        InternalEntry::Members(Box::new(state.members().expect("a membership").1.clone()));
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
        InternalEntry::Members(Box::new(state.members().expect("a membership").1.clone()));
    append_internal(&mut state, term, members);
    state.log.compact_to(first);
    assert_eq!(old_log_end(&state), None);
}

/// Returns the times of the restores in the log.
fn restores(state: &PersistedState) -> Vec<u64> {
    Vec::from_iter(state.log.from(Index(6)).filter_map(|(_, entry)| match entry.payload {
        Payload::Internal(InternalEntry::Restored(time_us)) => Some(time_us),
        _ => None,
    }))
}

fn state_at_level(level: u32) -> PersistedState {
    let mut state = small_state();
    state.snapshot.as_mut().expect("a snapshot").members.versions.features = level;
    state
}

/// Exports a state, and opens the export.
fn restore(state: PersistedState, unix_time_us: u64, feature_level: u32) -> PersistedState {
    let export = detach(state, "copy", None, [10, unix_time_us]).expect("a member");
    let mut state = detach(export, "copy", None, [20, 100 + unix_time_us]).expect("a member");
    mark_restore(&mut state, Restore { unix_time_us, feature_level });
    state
}

#[test]
fn a_restore_raises_the_level_in_steps_and_is_marked() {
    for level in [5, 6] {
        let state = restore(state_at_level(1), 7, level);
        let entries = state.log.from(Index(6));
        let mut levels = Vec::from_iter(entries.filter_map(|(_, entry)| match &entry.payload {
            Payload::Internal(InternalEntry::Members(members)) => Some(members.versions.features),
            _ => None,
        }));
        levels.dedup();
        assert_eq!(levels, Vec::from_iter(1..=level));
        assert_eq!(restores(&state), [7]);
        assert_eq!(last_entry(&state), (Index(55), Term(1)));
        assert!(is_restored(&state));
    }
}

#[test]
fn an_export_keeps_the_mark_of_a_restore_only_if_its_cluster_has_run() {
    let mut state = restore(restore(small_state(), 1, 6), 2, 6);
    assert_eq!((restores(&state), old_log_end(&state)), (vec![2], Some(Index(55))));
    let term = state.hard.term.next();
    let end = append_internal(&mut state, term, InternalEntry::Empty);
    // The level never decreases, so the limit has no effect.
    let state = restore(state, 3, 5);
    assert_eq!((restores(&state), old_log_end(&state)), (vec![2, 3], Some(end)));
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
        let data = state_bytes(&saved.snapshot.expect("a snapshot"));
        assert_eq!(data, "the state", "seed {seed}");
    }
}

fn address() -> NodeAddress {
    ([127, 0, 0, 1], 5565).into()
}

/// Starts like a node. Returns its cluster, and checks that the commands are complete.
fn start(files: &SimFiles, ids: [u64; 2]) -> ClusterId {
    renew_ids(files, "copy", &address(), ids, RESTORE).expect("the disk works");
    let saved = Wal::open(files.clone(), "copy", NodeId(4), |_| Ok(())).expect("a log").1.saved;
    let is_command = |(_, it): &(Index, &LogEntry)| matches!(it.payload, Payload::Client(_));
    assert_eq!(saved.log.from(Index(6)).filter(is_command).count(), 50);
    assert_eq!(restores(&saved), [RESTORE.unix_time_us]);
    let members = saved.members().expect("a membership").1.clone();
    assert!(members.members.len() == 1 && members.is_voter(saved.node_id), "{members:?}");
    let data = state_bytes(&saved.snapshot.expect("a snapshot"));
    assert_eq!(data, "the state");
    members.cluster
}

/// The power fails during each operation of the first start.
#[test]
fn the_ids_of_an_export_are_replaced_once_despite_a_crash() {
    let export = SimFiles::new();
    write_export(export.clone(), "copy", small_state()).expect("written");
    // Each seed keeps other changes that were not synced.
    let seeds_per_operation = by_size(1, 8);
    for seed in 0.. {
        let operation = seed / seeds_per_operation;
        let (files, mut rng) = (export.copy(), Rng::new(seed));
        files.crash_at(files.operations() + operation);
        let is_done = renew_ids(&files, "copy", &address(), [10, 11], RESTORE).is_ok();
        files.crash(&mut |choices| rng.between(0, choices - 1));
        let cluster = start(&files, [20, 21]);
        assert!(
            cluster == ClusterId(1).restored(10)
                || cluster == ClusterId(1).restored(20) && !is_done,
            "{cluster}"
        );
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
    renew_ids(&files, "copy", &address(), [10, 11], RESTORE).expect_err("the disk is full");
    assert!(contents() == before, "{:?}", files.list());
    files.set_size_limit(None);
    assert_eq!(start(&files, [20, 21]), ClusterId(1).restored(20));
}

/// Exports of other versions of the library may have more segments than their copies.
#[test]
fn all_segments_of_an_export_are_replaced() {
    let (files, state) = (SimFiles::new(), small_state());
    let (mut wal, _) = Wal::open_sized(files.clone(), "copy", NodeId(3), 13_312).expect("a log");
    let (hard, install) = (Some(state.hard), state.snapshot);
    wal.append(&[WriteBatch { hard, install, ..WriteBatch::default() }]).expect("written");
    for (index, entry) in state.log.from(Index(6)) {
        let (from, entries) = (Some(index), vec![entry.clone()]);
        wal.append(&[WriteBatch { from, entries, ..WriteBatch::default() }]).expect("written");
    }
    wal.sync().expect("written");
    storage::mark_export(&files).expect("written");
    assert!(files.content("log-3").is_some());
    assert_eq!(start(&files, [10, 11]), ClusterId(1).restored(10));
    assert!(files.content("log-3").is_none());
}

#[test]
fn an_export_for_another_node_is_not_changed() {
    let files = SimFiles::new();
    write_export(files.clone(), "copy", small_state()).expect("written");
    let before = files.list().expect("the disk works");
    let error =
        renew_ids(&files, "other", &address(), [10, 11], RESTORE).expect_err("another name");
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
        renew_ids(&files, "copy", &address(), [10, 11], RESTORE).err()?;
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
#[ignore = "long test"]
fn an_export_survives_two_interrupted_starts() {
    let mut rng = Rng::new(1);
    for killed in killed_starts().1 {
        for operation in 0..9 {
            let files = killed.copy();
            files.crash_at(files.operations() + operation);
            let _ = renew_ids(&files, "copy", &address(), [20, 21], RESTORE);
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
        renew_ids(&files, "copy", &address(), [20, 21], RESTORE).expect_err("the power fails");
        files.crash(&mut |choices| rng.between(0, choices - 1));
        files.remove_durably("log-1");
        let _ = renew_ids(&files, "copy", &address(), [30, 31], RESTORE);
        copy_again(&export, &files, false);
        assert_ne!(start(&files, [40, 41]), ClusterId(1));
    }
}
