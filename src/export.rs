//! Creates the directory of a new cluster from that of an existing node, as a backup or after the
//! loss of a majority.
//!
//! ```text
//!   directory of ─► storage::read_state ─► detach ─► Wal ─► rename ─► directory of the first node
//!   a node                                                            of a new cluster
//! ```
//!
//! The state of the clients stays the same: all commands, sessions, request ids and indexes. The
//! new cluster has a new id, and the node has a new node id and is the only member. So the old
//! members and the new ones ignore each other.

use std::fmt;
use std::io;
use std::mem;
use std::path::Path;
use std::slice;

use crate::config;
use crate::encoding::snapshot::{self, SnapshotDraft};
use crate::error::Error;
use crate::ids::{ClusterId, NodeId};
use crate::membership::{MAX_VOTERS, Member, MemberRole, Membership};
use crate::raft::log::Log;
use crate::raft::snapshot::Snapshot;
use crate::raft::types::{InternalEntry, LogEntry, Payload};
use crate::raft::{HardState, PersistedState, WriteBatch};
use crate::runtime;
use crate::storage::{self, FileSystem, OsFiles, SnapshotWriter, Wal};

/// Size of the entries in one write, in bytes. This limits the memory for encoding them.
const BATCH_BYTES: usize = 16 << 20;

/// The result of [`export`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Export {
    /// Term of the last entry.
    pub last_term: u64,
    /// Index of the last entry.
    pub last_index: u64,
    /// Whether the copy contains the whole state. Otherwise, the state machine has stored a part of
    /// it itself ([`StateMachine::persist`](crate::StateMachine::persist)), and you have to copy
    /// that storage, too.
    pub is_complete: bool,
}

/// Writes the last entry, for example `up to entry 1712 of term 4`.
impl fmt::Display for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "up to entry {} of term {}", self.last_index, self.last_term)
    }
}

/// Copies the data of a node into a new directory, with which a new cluster can start.
///
/// `from` is the directory of a node (`<data_dir>/<name>`), which may be running. It is not
/// modified. `to` is the directory of the first node of the new cluster (`<new data_dir>/<name>`).
/// Its last part is the name of this node, and it must not exist. Blocks until all data is durable.
///
/// - **Backup:** keep the new directory.
/// - **Restore:** start the node with the new directory, and all others with empty ones. Then add
///   them with [`Request::add_member`](crate::Request::add_member).
/// - **A majority was lost for good:** do the same with the data of a remaining node. If there are
///   several, export all of them, and use the one with the greatest `last_term`, and among these
///   the greatest `last_index`.
///
/// The copy contains all entries of the node. The old cluster may never have committed or
/// acknowledged the last ones; the new cluster commits them. The copy of a follower may lack the
/// newest entries. If members of the old cluster return, the new one ignores them. But if they are
/// a majority, they continue the old cluster, so make sure that clients do not use it.
///
/// The state machine is called for the same entries and liveness changes as in the old cluster. Then
/// it is notified that all old members are down.
///
/// New [fencing tokens](crate::guide::failure_detector) can be smaller than the last ones of the
/// old cluster: reset the greatest token in other systems that store it, or combine each token with
/// a number that you increase with each restore.
///
/// If the state machine has its own persistent storage ([`StateMachine::applied`]), stop the node
/// and copy that storage, too. Do not copy the storage of a running node: it may contain entries
/// that the new log lacks. Without [`StateMachine::persist`], the new node can also start with an
/// empty storage.
///
/// [`StateMachine::applied`]: crate::StateMachine::applied
/// [`StateMachine::persist`]: crate::StateMachine::persist
///
/// # Errors
///
/// After an error, `to` has not been created.
///
/// - [`Error::Config`]: `to` exists, or its last part is not a valid name.
/// - [`Error::Io`]: A directory cannot be read or written.
/// - [`Error::Storage`]: The data of the node is damaged or cannot be used, or the node never
///   belonged to a cluster.
///
/// ```
/// use kontiki::{Config, RaftNode};
/// use serde_json::json;
///
/// # let dir = std::env::temp_dir().join(format!("kontiki-doc-export-{}", std::process::id()));
/// # let _ = std::fs::remove_dir_all(&dir);
/// let (data, backup) = (dir.join("data"), dir.join("backup"));
/// let node = RaftNode::new(Config::local(["a"])?.data_dir(&data)?, "a")?;
/// node.start()?;
/// node.client_request("a value")?.wait()?;
/// kontiki::export(data.join("a"), backup.join("a"))?;
///
/// let copy = RaftNode::new(Config::local(["a"])?.data_dir(&backup)?, "a")?;
/// copy.start()?;
/// copy.client_request("another value")?.wait()?;
/// # drop((node, copy));
/// # std::fs::remove_dir_all(&dir)?;
/// # Ok::<(), kontiki::BoxError>(())
/// ```
pub fn export(from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<Export, Error> {
    let (from, to) = (from.as_ref(), to.as_ref());
    let name = check_destination(to)?;
    let state = storage::read_state(from)?;
    let (last_term, last_index) = (state.log.last_term().0, state.log.last_index().0);
    let new_state = detach(state, &name, [runtime::random_nonzero()?, runtime::random_nonzero()?]);
    let new_state = new_state.ok_or_else(|| Error::Storage {
        file: from.display().to_string(),
        offset: 0,
        problem: "the node never belonged to a cluster".to_string(),
        remedy: "export the directory of a member".to_string(),
    })?;
    let export = Export {
        last_term,
        last_index,
        is_complete: new_state.snapshot.as_ref().is_none_or(|snapshot| snapshot.is_complete),
    };
    // The directory gets its name when it is complete, so an incomplete one is never started.
    let incomplete = to.with_file_name(format!(".{name}.incomplete"));
    let files = create_empty(&incomplete)?;
    // The lock ends with the last clone. Windows cannot rename a directory while a file in it is open.
    let lock = cfg!(unix).then(|| files.clone());
    let result = write_state(files, &name, new_state).and_then(|()| publish(&incomplete, to));
    if result.is_err() {
        let _ = std::fs::remove_dir_all(&incomplete);
    }
    drop(lock);
    result.map(|()| export)
}

/// Returns the name of the new node, which is the last part of `to`. Fails if `to` exists or the
/// name is invalid.
fn check_destination(to: &Path) -> Result<String, Error> {
    let error = |problem: String| {
        let remedy = "pass the path of a new directory that ends with the name of the node";
        Err(Error::config(to.display().to_string(), problem, remedy))
    };
    let Some(name) = to.file_name().and_then(|name| name.to_str()) else {
        return error("does not end with a name".to_string());
    };
    if let Some(problem) = config::name_problem(name) {
        return error(problem);
    }
    if to.exists() {
        return error("already exists".to_string());
    }
    Ok(name.to_string())
}

/// Turns the state of a member into that of the only member of a new cluster. Returns `None` if the
/// node never belonged to a cluster. `ids` are random numbers for the new cluster and the node. The
/// bytes of the snapshot still contain the old members.
pub(crate) fn detach(state: PersistedState, name: &str, ids: [u64; 2]) -> Option<PersistedState> {
    let (cluster, node_id) = (ClusterId(ids[0]), NodeId(ids[1]));
    let old_members = state.members()?;
    let address =
        old_members.member(state.node_id).or(old_members.members.first())?.address.clone();
    let member =
        Member { name: name.to_string(), address, node_id: Some(node_id), role: MemberRole::Voter };
    // State machines depend on which members were up. So the old members stay in the log up to its
    // end, and further entries replace them. They go down there.
    let replacements = replacements(&old_members, cluster, &member);
    let in_new_cluster = |old: &Membership| Membership { cluster, ..old.clone() };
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
        new_log.append(LogEntry { term: new_log.last_term(), payload });
    }
    let hard = HardState { cluster: Some(cluster), term: state.hard.term, voted_for: None };
    Some(PersistedState { node_id, hard, snapshot, log: new_log })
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

/// Creates and locks an empty directory. Removes the files of an interrupted export. Fails if another
/// export uses the directory.
fn create_empty(dir: &Path) -> Result<OsFiles, Error> {
    let files = OsFiles::new(dir)?;
    files.remove_all().map_err(|source| {
        let doing = format!("remove the files in {}", dir.display());
        Error::Io { doing, source }
    })?;
    Ok(files)
}

/// Writes the state into an empty directory.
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

/// Gives the complete directory its name.
fn publish(incomplete: &Path, to: &Path) -> Result<(), Error> {
    let doing = format!("rename {} to {}", incomplete.display(), to.display());
    let result = std::fs::rename(incomplete, to).and_then(|()| {
        // Without this, `to` could exist after an error.
        storage::sync_parent(to).inspect_err(|_| drop(std::fs::remove_dir_all(to)))
    });
    result.map_err(|source| Error::Io { doing, source })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::ids::{BootId, Index, NodeInstance, Term};
    use crate::liveness::LivenessEntry;
    use crate::membership::versions::ClusterVersions;
    use crate::rng::Rng;
    use crate::storage::sim_fs::SimFiles;

    /// The new cluster has the same commands at the same indexes, and in the end, the new node is its
    /// only member.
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
        let new = detach(state, "copy", [77, 88]).expect("the node was a member");
        assert_eq!(commands(&new.log), before);
        assert_eq!((new.node_id, new.hard.cluster), (NodeId(88), Some(ClusterId(77))));
        let members = new.members().expect("the new members");
        assert_eq!((members.cluster, members.versions), (ClusterId(77), versions));
        let expected = Member { name: "copy".to_string(), node_id: Some(NodeId(88)), ..member(3) };
        assert_eq!(members.members, [expected]);
        let clusters = new.log.from(Index(1)).filter_map(|(_, entry)| match &entry.payload {
            Payload::Internal(InternalEntry::Members(members)) => Some(members.cluster),
            _ => None,
        });
        assert_eq!(clusters.collect::<Vec<_>>(), [ClusterId(77); 2 + 5]);
        assert!(detach(PersistedState::empty(NodeId(3)), "copy", [77, 88]).is_none());
    }

    /// The directory gets its name as soon as the state is written. After that, it must be complete,
    /// even if the power fails.
    #[test]
    fn an_exported_state_is_durable() {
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
        state.snapshot = Some(taken.clone());
        for number in 0..50 {
            let payload = Payload::Client(Bytes::from(vec![number; 1_000]));
            state.log.append(LogEntry { term: Term(1), payload });
        }
        let files = SimFiles::new();
        write_state(files.clone(), "copy", state.clone()).expect("written");
        for seed in 0..20 {
            let (files, mut rng) = (files.copy(), Rng::new(seed));
            files.crash(&mut |choices| rng.between(0, choices - 1));
            let opened = Wal::open(files, "copy", NodeId(4), |_| Ok(())).expect("a log");
            let saved = opened.1.saved;
            assert_eq!((saved.node_id, &saved.hard), (state.node_id, &state.hard), "seed {seed}");
            let entries = |log: &Log| Vec::from_iter(log.from(Index(6)).map(|(_, e)| e.clone()));
            assert_eq!(entries(&saved.log), entries(&state.log), "seed {seed}");
            let data = saved.snapshot.expect("a snapshot").data.load().expect("readable");
            assert!(data.ends_with(b"the state"), "seed {seed}");
        }
    }

    /// A write needs memory for all its entries, and a segment contains whole writes.
    #[test]
    fn a_long_log_is_written_in_several_parts() {
        let dir = std::env::temp_dir().join(format!("kontiki-{}-long-log", std::process::id()));
        let mut state = PersistedState::empty(NodeId(3));
        state.hard = HardState { cluster: Some(ClusterId(1)), term: Term(1), voted_for: None };
        let payload = Payload::Client(Bytes::from(vec![7; 1 << 20]));
        for _ in 0..40 {
            state.log.append(LogEntry { term: Term(1), payload: payload.clone() });
        }
        write_state(create_empty(&dir).expect("a directory"), "copy", state).expect("written");
        let files = std::fs::read_dir(&dir).expect("a directory").flatten();
        let longest = files.map(|file| file.metadata().expect("a file").len()).max();
        assert!(longest.is_some_and(|bytes| bytes < 18 << 20), "{longest:?}");
        let copy = storage::read_state(&dir).expect("a log");
        assert_eq!(copy.log.last_index(), Index(40));
        std::fs::remove_dir_all(&dir).expect("the directory exists");
    }
}
