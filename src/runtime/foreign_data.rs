//! Keeps data that the restore at a start would destroy.
//!
//! A start replaces the storage of a state machine without `applied` by the newest snapshot. Someone may
//! have put other data there while the node was stopped. More data than the snapshot and the log can
//! explain is only a hint of this, so the node saves the data in a file, and continues.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use log::Level;

use crate::api::error::BoxError;
use crate::api::state_machine::StateMachine;
use crate::raft::PersistedState;
use crate::threads::program_log::{self, Fields};

/// The first such state stays, and each later one replaces the one before it.
const FIRST: &str = "obsolete-data";
const NEWEST: &str = "obsolete-data-newest";
const UNFINISHED: &str = "obsolete-data.new";

/// Fails if such data exists, and cannot be saved.
pub(super) fn keep_foreign_data(
    machine: &dyn StateMachine,
    saved: &PersistedState,
    dir: &Path,
    name: &str,
) -> Result<(), BoxError> {
    let Some(snapshot) = saved.snapshot.as_ref().filter(|_| machine.applied() == 0) else {
        return Ok(());
    };
    let log_bytes = saved.log.totals(snapshot.id.index, saved.log.last_index()).memory_bytes;
    let mut room = Room(snapshot.id.length + log_bytes);
    // A state that cannot be saved at all is empty or damaged, so the restore must replace it.
    let _ = machine.state_view().and_then(|view| view(&mut room));
    if room.0 > 0 {
        return Ok(());
    }
    let path = dir.join(if dir.join(FIRST).exists() { NEWEST } else { FIRST });
    write(machine, &dir.join(UNFINISHED), &path).map_err(|error| {
        format!(
            "it has more data than its snapshot, and {} cannot keep it: {error}",
            path.display()
        )
    })?;
    let text = format_args!(
        "the state machine has started with more data than its snapshot, which now replaces it. {} \
         keeps this data, in the format of its snapshots. To start a cluster with existing data, use an \
         empty directory",
        path.display()
    );
    program_log::write(Level::Warn, name, text, Fields::default());
    Ok(())
}

fn write(machine: &dyn StateMachine, unfinished: &Path, path: &Path) -> Result<(), BoxError> {
    let mut file = BufWriter::new(File::create(unfinished)?);
    machine.state_view()?(&mut file)?;
    file.into_inner()?.sync_all()?;
    Ok(fs::rename(unfinished, path)?)
}

/// Discards this number of bytes, and then fails.
struct Room(u64);

impl Write for Room {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.saturating_sub(bytes.len() as u64);
        if self.0 > 0 { Ok(bytes.len()) } else { Err(io::ErrorKind::FileTooLarge.into()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
