//! Keeps data that the restore at a start would destroy.
//!
//! A start replaces the storage of a state machine without `applied` by the newest snapshot. Someone may
//! have put other data there while the node was stopped. The node has only hints of this, so it saves such
//! data in a file, and continues:
//!
//! | the data at the start | result |
//! |---|---|
//! | is that of the snapshot, or of the previous start | replaced |
//! | is other data, and no command follows the snapshot | kept |
//! | is longer than the snapshot and the later entries | kept |
//! | all other data | replaced: the node has written it before a crash |

use std::fs::{self, File};
use std::io::{self, BufWriter, Read};
use std::path::Path;

use log::Level;

use crate::api::error::BoxError;
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::Internal;
use crate::api::view_hash::HashWriter;
use crate::raft::PersistedState;
use crate::threads::program_log::{self, Fields};
use crate::types::encoding::snapshot;
use crate::types::ids::Index;
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;
use crate::types::operation;
use crate::types::snapshot::Snapshot;

/// The first copy stays in `FIRST`. Each later copy replaces the one in `NEWEST`.
const FIRST: &str = "obsolete-data";
const NEWEST: &str = "obsolete-data-newest";
const UNFINISHED: &str = "obsolete-data.new";
/// Contains the hash of the data at the last start, which never changes for a state in memory.
const START_HASH: &str = "start-hash";

/// Fails if no entry explains such data, and it cannot be saved.
pub(super) fn keep_foreign_data(
    machine: &dyn StateMachine,
    saved: &PersistedState,
    dir: &Path,
    name: &str,
) -> Result<(), BoxError> {
    if machine.applied() > 0 || !machine.may_have_storage(Internal(())) {
        return Ok(());
    }
    let mut data = HashWriter::new(|| false);
    // A state that cannot be saved at all is empty or damaged, so the restore must replace it.
    if machine.state_view().and_then(|view| view(&mut data)).is_err() {
        return Ok(());
    }
    let hash = data.hash().to_string();
    let previous = fs::read_to_string(dir.join(START_HASH)).ok();
    if previous.as_ref() == Some(&hash) {
        return Ok(());
    }
    if let Some(snapshot) = &saved.snapshot {
        let log_bytes = saved.log.totals(snapshot.id.index, saved.log.last_index()).memory_bytes;
        let is_unexplained = previous.is_some()
            && !has_changes_after(saved, snapshot.id.index)
            && hash_of_end(snapshot, data.length()).is_ok_and(|it| it != data.hash());
        if is_unexplained || data.length() > snapshot.id.length + log_bytes {
            match keep(machine, dir, name) {
                Err(error) if is_unexplained => return Err(error.into()),
                Err(error) => warn(name, &error),
                Ok(()) => {}
            }
        }
    }
    // Without this file, the next start compares only the lengths.
    let _ = fs::write(dir.join(START_HASH), hash);
    Ok(())
}

/// Returns whether a command or a tick may follow this entry.
fn has_changes_after(saved: &PersistedState, index: Index) -> bool {
    let mut later = (index.0 + 1..=saved.log.last_index().0).map(Index);
    later.any(|index| match saved.log.entry(index).map(|entry| &entry.payload) {
        Some(Payload::Client(bytes)) => operation::session_and_seq(bytes).is_some(),
        Some(Payload::Internal(entry)) => matches!(entry, InternalEntry::Tick(_)),
        None => true,
    })
}

/// Hashes the last bytes of the state in a snapshot. The shared structures may precede them.
fn hash_of_end(snapshot: &Snapshot, length: u64) -> io::Result<u64> {
    let state = || snapshot::state(snapshot)?.1.ok_or(io::Error::from(io::ErrorKind::NotFound));
    let skipped = io::copy(&mut state()?, &mut io::sink())?.saturating_sub(length);
    let (mut state, mut end) = (state()?, HashWriter::new(|| false));
    io::copy(&mut state.by_ref().take(skipped), &mut io::sink())?;
    io::copy(&mut state, &mut end)?;
    Ok(end.hash())
}

fn keep(machine: &dyn StateMachine, dir: &Path, name: &str) -> Result<(), String> {
    const PROBLEM: &str = "the state machine has started with other data than its snapshot";
    let path = dir.join(if dir.join(FIRST).exists() { NEWEST } else { FIRST });
    if let Err(error) = write(machine, &dir.join(UNFINISHED), &path) {
        let _ = fs::remove_file(dir.join(UNFINISHED));
        return Err(format!("{PROBLEM}, and {} cannot keep it: {error}", path.display()));
    }
    let text = format!(
        "{PROBLEM}, which now replaces it. {} keeps this data, in the format of its snapshots. If you \
         wanted to import it, create a new cluster with it. Otherwise, delete the file",
        path.display()
    );
    warn(name, &text);
    Ok(())
}

fn warn(name: &str, text: &str) {
    program_log::write(Level::Warn, name, format_args!("{text}"), Fields::default());
}

fn write(machine: &dyn StateMachine, unfinished: &Path, path: &Path) -> Result<(), BoxError> {
    let mut file = BufWriter::new(File::create(unfinished)?);
    machine.state_view()?(&mut file)?;
    file.into_inner()?.sync_all()?;
    Ok(fs::rename(unfinished, path)?)
}
