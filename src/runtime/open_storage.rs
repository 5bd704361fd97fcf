//! Opens the directory of a node before each start. Rejects a directory that belongs to another
//! cluster. Gives an export its own ids. Renames the files of an obsolete log.

use std::io::ErrorKind;
use std::path::Path;

use log::Level;

use crate::api::config::{Config, ValidatedConfig};
use crate::api::error::Error;
use crate::cluster::summarize_lost_log;
use crate::cluster::wire::message::LogSummary;
use crate::raft::PersistedState;
use crate::storage::detach::{self, Restore};
use crate::storage::{self, OsFiles, StorageError, Wal, cluster_name};
use crate::threads::program_log::{self, Fields};
use crate::types::ids::NodeId;
use crate::types::membership::Membership;
use crate::types::membership::versions::FEATURE_LEVEL;

use super::os_random::random_nonzero;

const GIT_IGNORE: &str = ".gitignore";

/// Opens the log of node `name`. Returns `None` if the node keeps its log in memory.
pub(super) fn open(
    config: &Config,
    name: &str,
) -> Result<Option<(Wal<OsFiles>, PersistedState)>, Error> {
    let Some(dir) = config.node_dir(name) else { return Ok(None) };
    open_dir(config.settings(), name, &dir).map(Some).map_err(add_remedy)
}

/// Adds the remedy to an error that is caused by the place of the directory.
fn add_remedy(mut error: Error) -> Error {
    use ErrorKind::{AlreadyExists, NotADirectory, PermissionDenied, ReadOnlyFilesystem};
    if let Error::Io { doing, source } = &mut error
        && [PermissionDenied, ReadOnlyFilesystem, NotADirectory, AlreadyExists]
            .contains(&source.kind())
    {
        *doing += " (the node stores its log there; allow its user to write there, or set data_dir \
                   to a writable directory)";
    }
    error
}

fn open_dir(
    settings: &ValidatedConfig,
    name: &str,
    dir: &Path,
) -> Result<(Wal<OsFiles>, PersistedState), Error> {
    let files = OsFiles::new(dir)?;
    if !files.can_sync_dirs() {
        program_log::write(
            Level::Warn,
            name,
            format_args!(
                "the file system of {} cannot sync directories; after a power failure \
                 files may be missing, and this node may have to be replaced",
                dir.display()
            ),
            Fields::default(),
        );
    }
    let address = &settings.node(name)?.address;
    let restore = Restore {
        unix_time_us: super::clock::unix_time_us(),
        feature_level: settings.max_feature_level.unwrap_or(u32::MAX).min(FEATURE_LEVEL),
    };
    if detach::renew_ids(&files, name, address, [random_nonzero()?, random_nonzero()?], restore)? {
        let text = format_args!("created a new cluster from the export in {}", dir.display());
        program_log::write(Level::Info, name, text, Fields::default());
    }
    let new_node_id = NodeId(random_nonzero()?);
    let own_cluster = settings.cluster_name.as_deref();
    let (wal, recovered) = Wal::open(files.clone(), name, new_node_id, |saved| {
        saved.hard.cluster.map_or(Ok(()), |_| cluster_name::check(&files, own_cluster))?;
        check_members(saved, settings, name, dir)
    })?;
    cluster_name::store(&files, own_cluster)?;
    // The default directory is next to the config, which is often in a repository. The node needs
    // no such file, so an error is ignored.
    if !dir.join(GIT_IGNORE).exists() {
        let _ = storage::fs::write_new(&files, GIT_IGNORE, 2, b"*\n");
    }
    for path in &recovered.temporary_files {
        let text = format_args!("removed the temporary file {path}");
        program_log::write(Level::Info, name, text, Fields::default());
    }
    for message in &recovered.messages {
        program_log::write(Level::Warn, name, format_args!("{message}"), Fields::default());
    }
    let PersistedState { hard, snapshot, log, .. } = &recovered.saved;
    let snapshot_index = snapshot.as_ref().map_or(0, |snapshot| snapshot.id.index.0);
    let is_new = recovered.saved.node_id == new_node_id;
    let action = if is_new { "found no log, and created one in" } else { "recovered the log from" };
    program_log::write(
        Level::Info,
        name,
        format_args!(
            "{action} {} last_index={} snapshot_index={snapshot_index}",
            dir.display(),
            log.last_index(),
        ),
        Fields { term: Some(hard.term.0), ..Fields::default() },
    );
    Ok((wal, recovered.saved))
}

/// Renames the files of the log of node `name`, because the log is obsolete. Does nothing for a
/// log in memory.
pub(super) fn rename_obsolete_log(config: &Config, name: &str) -> Result<(), Error> {
    let Some(dir) = config.node_dir(name) else { return Ok(()) };
    let files = OsFiles::new(&dir)?;
    Ok(storage::rename_obsolete_log(&files)?)
}

/// Describes the log that node `name` has lost, if the new one is still empty. The old log was
/// renamed (`rename_obsolete_log`). A damaged one is ignored. Any other error prevents the start:
/// without this description, a node whose config names only itself would bootstrap a new cluster.
pub(super) fn lost_log(
    config: &Config,
    name: &str,
    saved: &PersistedState,
) -> Result<Option<LogSummary>, Error> {
    let is_new = saved.hard.cluster.is_none() && saved.log.is_empty();
    let Some(dir) = config.node_dir(name).filter(|_| is_new) else { return Ok(None) };
    let obsolete_log = storage::read_obsolete_log(&dir)?;
    Ok(obsolete_log.as_ref().and_then(summarize_lost_log))
}

/// Rejects the log of another cluster: the config names other nodes, and none of them is among the
/// members in the log.
fn check_members(
    saved: &PersistedState,
    settings: &ValidatedConfig,
    name: &str,
    dir: &Path,
) -> Result<(), StorageError> {
    // A new member that has not received the whole log yet may know only former members.
    let has_joined = |it: &Membership| it.is_member(saved.node_id) || it.was_removed(saved.node_id);
    let membership = saved.members().map(|(_, members)| members.clone()).filter(has_joined);
    let members = membership.iter().flat_map(|membership| &membership.members);
    let members = members.map(|member| member.name.as_str());
    let members: Vec<&str> = members.filter(|member| *member != name).collect();
    let nodes = settings.nodes.iter().map(|node| node.name.as_str());
    let nodes: Vec<&str> = nodes.filter(|node| *node != name).collect();
    // The config of the first node may name only this node, because the others were added later.
    if members.is_empty() || nodes.is_empty() || nodes.iter().any(|node| members.contains(node)) {
        return Ok(());
    }
    Err(StorageError::Unusable {
        file: dir.display().to_string(),
        problem: format!(
            "none of the other members in the log of {name} ({}) is in the config",
            members.join(", ")
        ),
        remedy: "add one of these members to the config if they were replaced while this node was \
                 stopped; otherwise this is the directory of another cluster, and each cluster \
                 needs its own data_dir"
            .to_string(),
    })
}
