//! A simulated disk in memory that can crash. Only synced data is certain to survive a crash.
//!
//! A crash keeps an arbitrary part of the data that was not synced: any subset of the writes, torn
//! at sectors of 512 bytes, and any subset of the creations, renames and removals of files. If a
//! sync fails, the writes before it remain visible, but no later sync makes them durable. The
//! simulated disk has no random numbers of its own: the caller of `crash` decides what is kept.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::storage::fs::{FileSystem, ReadFiles};
use crate::types::snapshot_data::ReadAt;

/// Size of a sector in bytes. A crash can tear a write between sectors.
const SECTOR_BYTES: u64 = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileOperation {
    Create,
    /// `FileSystem::write_at`.
    Write,
    SetLen,
    Sync,
    Rename,
    Remove,
    SyncDir,
}

/// A directory on a simulated disk. Clones refer to the same directory.
#[derive(Clone, Default)]
pub(crate) struct SimFiles(Arc<Mutex<DiskState>>);

pub(crate) struct SimFile {
    disk: SimFiles,
    number: u64,
    /// Number of crashes before the file was opened. A crash closes all files.
    generation: u64,
    /// Shared with the `StoredFile`, which is kept while this file is open.
    _handle: Arc<()>,
}

#[derive(Clone, Default)]
struct DiskState {
    /// All files, including those without a name.
    files: BTreeMap<u64, StoredFile>,
    /// The names that a running process sees.
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// The changes that lead from `durable_names` to `names`.
    unsynced_names: Vec<NameChange>,
    files_created: u64,
    generation: u64,
    operations: u64,
    crash_at: Option<u64>,
    fault: Option<(FaultTrigger, io::ErrorKind)>,
    /// Number of calls of `list`, `open`, `len` and `read_exact_at`.
    reads: u64,
    /// The numbers of the reads that fail, and their error.
    read_fault: Option<(Range<u64>, io::ErrorKind)>,
    /// The files whose content cannot be read until the next restart or crash.
    unreadable: Vec<u64>,
    /// Whether one of these files was read.
    has_failed_reads: bool,
    size_limit: Option<u64>,
}

/// The operation that is going to fail.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FaultTrigger {
    /// The next one of this kind.
    Next(FileOperation),
    /// The operation with this number, counted from 0.
    At(u64),
}

#[derive(Clone)]
enum NameChange {
    Create(String, u64),
    Remove(String),
    Rename(String, String, u64),
}

#[derive(Clone, Default)]
struct StoredFile {
    content: Vec<u8>,
    durable: Vec<u8>,
    /// The changes that lead from `durable` to `content`, in order.
    changes: Vec<(UnsyncedChange, WriteFate)>,
    handle: Arc<()>,
}

#[derive(Clone)]
enum UnsyncedChange {
    Write(u64, Vec<u8>),
    Len(u64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteFate {
    /// The next sync makes the change durable.
    Dirty,
    /// A sync failed. The change may be on disk, and no later sync has an effect on it.
    InDoubt,
    /// The change is durable, but earlier ones may not be.
    Durable,
}

impl UnsyncedChange {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            UnsyncedChange::Len(len) => resize(content, *len as usize),
            UnsyncedChange::Write(offset, bytes) => write(content, *offset, bytes),
        }
    }
}

/// Has the same effect as `content.resize(len, 0)`, which is slow without optimization, because it
/// writes each byte separately.
fn resize(content: &mut Vec<u8>, len: usize) {
    if len > content.len() {
        content.extend_from_slice(&vec![0; len - content.len()]);
    } else {
        content.truncate(len);
    }
}

fn write(content: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let (start, end) = (offset as usize, offset as usize + bytes.len());
    if content.len() < end {
        resize(content, end);
    }
    content[start..end].copy_from_slice(bytes);
}

impl StoredFile {
    fn change(&mut self, change: UnsyncedChange) {
        change.apply(&mut self.content);
        self.changes.push((change, WriteFate::Dirty));
    }

    fn sync(&mut self) {
        for (_, fate) in &mut self.changes {
            if *fate == WriteFate::Dirty {
                *fate = WriteFate::Durable;
            }
        }
        if self.changes.iter().all(|(_, fate)| *fate == WriteFate::Durable) {
            for (change, _) in self.changes.drain(..) {
                change.apply(&mut self.durable);
            }
        }
    }

    fn fail_sync(&mut self) {
        for (_, fate) in &mut self.changes {
            if *fate == WriteFate::Dirty {
                *fate = WriteFate::InDoubt;
            }
        }
    }

    /// Applies a crash. `choose` decides what is kept of the changes that are not durable.
    fn crash(&mut self, choose: &mut dyn FnMut(u64) -> u64) {
        for (change, fate) in std::mem::take(&mut self.changes) {
            // 0: the change is lost. 1: it is kept. 2: it is torn.
            let kept = if fate == WriteFate::Durable { 1 } else { choose(3) };
            match &change {
                _ if kept == 0 => {}
                UnsyncedChange::Write(offset, bytes) if kept == 2 => {
                    write_torn(&mut self.durable, *offset, bytes, choose);
                }
                change => change.apply(&mut self.durable),
            }
        }
        self.content = self.durable.clone();
    }
}

/// Writes a subset of the sectors.
fn write_torn(
    content: &mut Vec<u8>,
    offset: u64,
    bytes: &[u8],
    choose: &mut dyn FnMut(u64) -> u64,
) {
    let mut at = 0;
    while at < bytes.len() {
        let to_border = SECTOR_BYTES - (offset + at as u64) % SECTOR_BYTES;
        let end = bytes.len().min(at + to_border as usize);
        if choose(2) == 1 {
            write(content, offset + at as u64, &bytes[at..end]);
        }
        at = end;
    }
}

fn failed(kind: io::ErrorKind) -> io::Error {
    io::Error::new(kind, "simulated error")
}

fn crashed() -> io::Error {
    io::Error::other("the simulated process has died")
}

impl DiskState {
    /// Counts an operation. Returns an error if it fails without any effect, and `Ok(false)` if the
    /// process dies during the operation.
    fn start_operation(&mut self, operation: FileOperation) -> io::Result<bool> {
        if self.crash_at.is_some_and(|last| self.operations > last) {
            return Err(crashed());
        }
        let triggers = [FaultTrigger::Next(operation), FaultTrigger::At(self.operations)];
        self.operations += 1;
        if let Some((_, kind)) = self.fault.take_if(|(trigger, _)| triggers.contains(trigger)) {
            return Err(failed(kind));
        }
        Ok(self.crash_at.is_none_or(|last| self.operations <= last))
    }

    /// Counts a read. Returns an error if it fails.
    fn start_read(&mut self) -> io::Result<()> {
        self.check_running()?;
        let number = self.reads;
        self.reads += 1;
        match &self.read_fault {
            Some((numbers, kind)) if numbers.contains(&number) => Err(failed(*kind)),
            _ => Ok(()),
        }
    }

    fn check_running(&self) -> io::Result<()> {
        match self.crash_at {
            Some(last) if self.operations > last => Err(crashed()),
            _ => Ok(()),
        }
    }

    fn file_mut(&mut self, file: &SimFile) -> io::Result<&mut StoredFile> {
        let is_open = file.generation == self.generation;
        self.files.get_mut(&file.number).filter(|_| is_open).ok_or_else(crashed)
    }

    /// Returns an error if there is no space for `additional_bytes`.
    fn check_space(&self, additional_bytes: u64) -> io::Result<()> {
        let used = self.names.values().map(|number| self.files[number].content.len() as u64);
        match self.size_limit {
            Some(limit) if used.sum::<u64>() + additional_bytes > limit => {
                Err(failed(io::ErrorKind::StorageFull))
            }
            _ => Ok(()),
        }
    }

    fn change_names(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    /// Opens the file with this number.
    fn open(&self, disk: &SimFiles, number: u64) -> SimFile {
        let handle = Arc::clone(&self.files[&number].handle);
        SimFile { disk: disk.clone(), number, generation: self.generation, _handle: handle }
    }

    /// Removes the files that have no name and are not open.
    fn remove_unused_files(&mut self) {
        let names = &self.names;
        self.files.retain(|number, stored| {
            Arc::strong_count(&stored.handle) > 1 || names.values().any(|used| used == number)
        });
    }

    fn file_number(&self, name: &str) -> io::Result<u64> {
        self.names.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            NameChange::Create(name, number) => {
                names.insert(name.clone(), *number);
            }
            NameChange::Remove(name) => {
                names.remove(name);
            }
            NameChange::Rename(from, to, number) => {
                // The old name may already refer to another file, because an earlier change was
                // lost.
                if names.get(from) == Some(number) {
                    names.remove(from);
                }
                names.insert(to.clone(), *number);
            }
        }
    }
}

/// Completes an operation. Returns an error if its process died during the operation.
fn check_alive(is_alive: bool) -> io::Result<()> {
    if is_alive { Ok(()) } else { Err(crashed()) }
}

impl SimFiles {
    /// Returns an independent copy of the disk.
    pub(crate) fn copy(&self) -> SimFiles {
        let mut copy = self.disk().clone();
        copy.files.values_mut().for_each(|stored| stored.handle = Arc::default());
        SimFiles(Arc::new(Mutex::new(copy)))
    }

    /// Creates an empty directory.
    pub(crate) fn new() -> SimFiles {
        SimFiles::default()
    }

    fn disk(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Simulates a power failure. `choose(n)` returns a number from 0 to n - 1, which decides what
    /// is kept of each change that was not synced. Resets all simulated errors and the size limit.
    pub(crate) fn crash(&self, choose: &mut dyn FnMut(u64) -> u64) {
        let mut disk = self.disk();
        let mut names = std::mem::take(&mut disk.durable_names);
        for change in std::mem::take(&mut disk.unsynced_names) {
            if choose(2) == 1 {
                change.apply(&mut names);
            }
        }
        disk.files.retain(|number, _| names.values().any(|used| used == number));
        for stored in disk.files.values_mut() {
            stored.crash(choose);
        }
        disk.durable_names = names.clone();
        disk.names = names;
        disk.end_process();
    }

    /// Simulates the end of the process. The system continues to run, so nothing is lost. Resets
    /// all simulated errors and the size limit.
    pub(crate) fn restart(&self) {
        let mut disk = self.disk();
        disk.end_process();
    }

    /// Returns the number of operations so far, including failed ones. Reads are not counted.
    pub(crate) fn operations(&self) -> u64 {
        self.disk().operations
    }

    /// Makes the process die during the operation with this number. All later operations fail. A
    /// crash may keep or lose the effect of that operation.
    pub(crate) fn crash_at(&self, operations: u64) {
        self.disk().crash_at = Some(operations);
    }

    /// Makes the next operation of this kind fail without any effect. After a failed sync, it is
    /// unknown whether earlier writes are durable.
    pub(crate) fn fail_next(&self, operation: FileOperation, kind: io::ErrorKind) {
        self.disk().fault = Some((FaultTrigger::Next(operation), kind));
    }

    /// Makes the content of all existing files unreadable until the next restart or crash. This
    /// includes open files without a name, but not those with a name that `is_spared` accepts.
    pub(crate) fn make_unreadable(&self, is_spared: impl Fn(&str) -> bool) {
        let mut disk = self.disk();
        let mut files = disk.files.keys().copied().collect::<Vec<_>>();
        files.retain(|file| !disk.names.iter().any(|(name, it)| it == file && is_spared(name)));
        disk.unreadable = files;
    }

    pub(crate) fn has_unreadable_files(&self) -> bool {
        !self.disk().unreadable.is_empty()
    }

    /// Returns whether an unreadable file was read since the last restart or crash.
    pub(crate) fn has_failed_reads(&self) -> bool {
        self.disk().has_failed_reads
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub(crate) fn set_size_limit(&self, bytes: Option<u64>) {
        self.disk().size_limit = bytes;
    }

    /// Removes all simulated errors and the size limit. Unreadable files stay unreadable.
    pub(crate) fn clear_faults(&self) {
        self.disk().reset_faults();
    }

    pub(crate) fn content(&self, name: &str) -> Option<Vec<u8>> {
        let disk = self.disk();
        Some(disk.files[disk.names.get(name)?].content.clone())
    }
}

/// Functions for the tests of the storage.
#[cfg(test)]
impl SimFiles {
    /// Makes the operation with this number fail without any effect, like `fail_next`.
    pub(crate) fn fail_at(&self, operations: u64, kind: io::ErrorKind) {
        self.disk().fault = Some((FaultTrigger::At(operations), kind));
    }

    /// Returns the number of reads so far, including failed ones. Listing the directory, opening a
    /// file and getting its length count as reads.
    pub(crate) fn reads(&self) -> u64 {
        self.disk().reads
    }

    /// Makes the reads with these numbers fail.
    pub(crate) fn fail_reads(&self, numbers: Range<u64>, kind: io::ErrorKind) {
        self.disk().read_fault = Some((numbers, kind));
    }

    /// Changes the contents of a file durably, as damage would. Panics if the file does not exist.
    pub(crate) fn damage(&self, name: &str, damage: impl FnOnce(&mut Vec<u8>)) {
        let mut disk = self.disk();
        let number = disk.names[name];
        let stored = disk.files.get_mut(&number).expect("every name refers to a file");
        damage(&mut stored.content);
        stored.durable = stored.content.clone();
        stored.changes.clear();
    }

    /// Creates or replaces a file durably.
    pub(crate) fn write_durably(&self, name: &str, bytes: &[u8]) {
        let mut disk = self.disk();
        disk.files_created += 1;
        let number = disk.files_created;
        let (content, durable) = (bytes.to_vec(), bytes.to_vec());
        disk.files.insert(number, StoredFile { content, durable, ..StoredFile::default() });
        disk.names.insert(name.to_string(), number);
        disk.durable_names.insert(name.to_string(), number);
    }

    pub(crate) fn remove_durably(&self, name: &str) {
        let mut disk = self.disk();
        disk.names.remove(name);
        disk.durable_names.remove(name);
    }
}

impl DiskState {
    /// Closes all files, and resets all simulated errors.
    fn end_process(&mut self) {
        self.generation += 1;
        (self.unreadable, self.has_failed_reads) = (Vec::new(), false);
        self.reset_faults();
    }

    fn reset_faults(&mut self) {
        self.crash_at = None;
        self.fault = None;
        self.read_fault = None;
        self.size_limit = None;
    }
}

impl ReadAt for SimFile {
    fn read_exact_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut disk = self.disk.disk();
        disk.start_read()?;
        if disk.unreadable.contains(&self.number) {
            disk.has_failed_reads = true;
            return Err(failed(io::ErrorKind::Other));
        }
        let content = disk.file_mut(self)?.content.get(offset as usize..);
        let bytes = content.and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl ReadFiles for SimFiles {
    type File = SimFile;

    fn list(&self) -> io::Result<Vec<String>> {
        let mut disk = self.disk();
        disk.start_read()?;
        Ok(disk.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        let mut disk = self.disk();
        disk.start_read()?;
        Ok(disk.open(self, disk.file_number(name)?))
    }

    fn len(&self, file: &SimFile) -> io::Result<u64> {
        let mut disk = self.disk();
        disk.start_read()?;
        Ok(disk.file_mut(file)?.content.len() as u64)
    }

    fn describe(&self, name: &str) -> String {
        match name {
            "" => "disk".to_string(),
            name => format!("disk/{name}"),
        }
    }
}

impl FileSystem for SimFiles {
    fn create(&self, name: &str, len: u64) -> io::Result<SimFile> {
        let mut disk = self.disk();
        let is_alive = disk.start_operation(FileOperation::Create)?;
        if disk.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        disk.check_space(len)?;
        disk.files_created += 1;
        let number = disk.files_created;
        let mut stored = StoredFile::default();
        stored.change(UnsyncedChange::Len(len));
        disk.files.insert(number, stored);
        disk.change_names(NameChange::Create(name.to_string(), number));
        check_alive(is_alive).map(|()| disk.open(self, number))
    }

    fn write_at(&self, file: &SimFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut disk = self.disk();
        let is_alive = disk.start_operation(FileOperation::Write)?;
        let len = disk.file_mut(file)?.content.len() as u64;
        disk.check_space((offset + bytes.len() as u64).saturating_sub(len))?;
        disk.file_mut(file)?.change(UnsyncedChange::Write(offset, bytes.to_vec()));
        check_alive(is_alive)
    }

    fn set_len(&self, file: &SimFile, len: u64) -> io::Result<()> {
        let mut disk = self.disk();
        let is_alive = disk.start_operation(FileOperation::SetLen)?;
        let before = disk.file_mut(file)?.content.len() as u64;
        disk.check_space(len.saturating_sub(before))?;
        disk.file_mut(file)?.change(UnsyncedChange::Len(len));
        check_alive(is_alive)
    }

    fn sync(&self, file: &SimFile) -> io::Result<()> {
        let mut disk = self.disk();
        disk.check_running()?;
        let started = disk.start_operation(FileOperation::Sync);
        if started.is_err() {
            disk.file_mut(file)?.fail_sync();
        }
        // If the process dies during a sync, the writes are still not durable, so a crash keeps any
        // subset of them.
        check_alive(started?)?;
        disk.file_mut(file)?.sync();
        Ok(())
    }

    /// No other program uses a simulated disk.
    fn is_in_place(&self, _: &SimFile, _: &str, _: u64) -> bool {
        true
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk();
        let is_alive = disk.start_operation(FileOperation::Rename)?;
        let number = disk.file_number(from)?;
        disk.change_names(NameChange::Rename(from.to_string(), to.to_string(), number));
        check_alive(is_alive)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk();
        let is_alive = disk.start_operation(FileOperation::Remove)?;
        if disk.names.contains_key(name) {
            disk.change_names(NameChange::Remove(name.to_string()));
        }
        check_alive(is_alive)
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut disk = self.disk();
        let is_alive = disk.start_operation(FileOperation::SyncDir)?;
        check_alive(is_alive)?;
        disk.unsynced_names.clear();
        disk.durable_names = disk.names.clone();
        disk.remove_unused_files();
        Ok(())
    }
}
