//! The files of a node in `openraft/production`.
//!
//! A thread writes the log. It takes all queued records, writes them with one system call, calls
//! `fdatasync` once, and then reports them as flushed. The file is filled with zeros at the start
//! and is overwritten in a circle, like recycled segments, so a sync never changes its size or
//! allocates blocks.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::Path;
use std::thread;

use crossbeam_channel::{Receiver, Sender};
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::store::{Entry, Meta, Types, Vote};

/// Size of the log file. A batch that does not fit is written at the start of the file.
const LOG_BYTES: usize = 64 << 20;
const PAGE_BYTES: usize = 4 << 10;
/// A batch starts with its length and its CRC-32.
const HEADER_BYTES: usize = 8;

/// Data for the log file, and the receiver of the notification that it is durable.
enum Record {
    Entries(Vec<Entry>, IOFlushed<Types>),
    Vote(Vote, oneshot::Sender<()>),
}

/// The queue of the thread that writes the log. The thread ends when all clones are dropped.
#[derive(Clone)]
pub struct LogFile(Sender<Record>);

impl LogFile {
    pub fn create(folder: &Path) -> io::Result<LogFile> {
        fs::create_dir_all(folder)?;
        let mut file = File::create(folder.join("log"))?;
        // Larger writes can create large pages in the cache, which make small syncs slower.
        for _ in 0..LOG_BYTES / PAGE_BYTES {
            file.write_all(&[0; PAGE_BYTES])?;
        }
        file.sync_all()?;
        file.rewind()?;
        let (sender, records) = crossbeam_channel::unbounded();
        thread::Builder::new()
            .name("log".to_string())
            .spawn(move || write_batches(file, &records).expect("a writable log"))?;
        Ok(LogFile(sender))
    }

    /// Queues entries. The thread calls `flushed` when they are durable.
    pub fn append(&self, entries: Vec<Entry>, flushed: IOFlushed<Types>) -> io::Result<()> {
        self.send(Record::Entries(entries, flushed))
    }

    /// Returns when the vote and all earlier entries are durable.
    pub async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        let (sender, flushed) = oneshot::channel();
        self.send(Record::Vote(vote, sender))?;
        flushed.await.map_err(io::Error::other)
    }

    fn send(&self, record: Record) -> io::Result<()> {
        self.0.send(record).map_err(|_| io::Error::other("the thread of the log has failed"))
    }
}

fn write_batches(mut file: File, records: &Receiver<Record>) -> io::Result<()> {
    let (mut batch, mut bytes, mut position) = (Vec::new(), Vec::new(), 0);
    while let Ok(first) = records.recv() {
        batch.push(first);
        batch.extend(records.try_iter());
        bytes = encode(&batch, bytes).map_err(io::Error::other)?;
        if position + bytes.len() > LOG_BYTES {
            file.rewind()?;
            position = 0;
        }
        file.write_all(&bytes)?;
        file.sync_data()?;
        position += bytes.len();
        for record in batch.drain(..) {
            match record {
                Record::Entries(_, flushed) => flushed.io_completed(Ok(())),
                // Ignore a node that has stopped.
                Record::Vote(_, flushed) => _ = flushed.send(()),
            }
        }
    }
    Ok(())
}

/// Replaces the content of the buffer with an encoded batch.
fn encode(batch: &[Record], mut bytes: Vec<u8>) -> postcard::Result<Vec<u8>> {
    bytes.clear();
    bytes.resize(HEADER_BYTES, 0);
    for record in batch {
        bytes = match record {
            Record::Entries(entries, _) => postcard::to_extend(&(0u8, entries), bytes)?,
            Record::Vote(vote, _) => postcard::to_extend(&(1u8, vote), bytes)?,
        };
    }
    let (header, body) = bytes.split_at_mut(HEADER_BYTES);
    header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
    header[4..].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    Ok(bytes)
}

/// Replaces the snapshot file atomically. Blocks until the new file is durable.
pub fn save_snapshot(folder: &Path, meta: &Meta, state: &[u8]) -> io::Result<()> {
    // A node may build one snapshot while it installs another one.
    let index = meta.last_log_id.map_or(0, |last| last.index);
    let temporary = folder.join(format!("snapshot-{index}.tmp"));
    let mut file = File::create(&temporary)?;
    file.write_all(&postcard::to_stdvec(meta).map_err(io::Error::other)?)?;
    file.write_all(state)?;
    file.sync_data()?;
    fs::rename(temporary, folder.join("snapshot"))?;
    File::open(folder)?.sync_all()
}
