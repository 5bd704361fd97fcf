//! The replicated state machine with two kinds of storage. They behave the same, so the nodes of a
//! cluster can use different ones.
//!
//! `Memory` stores the data in a map. After a restart, the library restores it from the last
//! snapshot and the following entries.
//!
//! `Disk` stores the data in a database and reports the index of the last stored entry (`applied`).
//! The library applies only later entries. Data and index are updated in the same transaction.
//! Otherwise, a crash in between could cause an `INCR` to be lost or applied twice. A transaction
//! contains a batch of entries (`end_batch`), and only some transactions are synced.
//! After a crash, entries that were not synced are applied again from the log, which is always
//! synced first. The library deletes old parts of the log without a snapshot (`persist`). It
//! reads the whole state only if another node needs it, and to compare the states.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use kontiki::{BoxError, Codec, Entry, Fatal, Replicated, Restorable, StateView};
use redb::{Database, Durability, ReadableDatabase, ReadableTable};
use redb::{TableDefinition, TransactionError, WriteTransaction};
use redis_protocol::resp2::types::OwnedFrame as Frame;

use crate::commands::{self, Budget};
use crate::resp::{Words, decode_commands, decode_replies, encode, encode_command, read_commands};

/// All keys with their values, sorted by key.
pub type Pairs = Box<dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>), BoxError>> + Send>;

/// Keys and values, sorted by key.
pub trait Data {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>>;
    fn len(&self) -> usize;
    fn for_each(&self, visit: &mut dyn FnMut(&[u8], &[u8]));
}

/// Data that commands can change.
pub trait Storage: Data + Send {
    fn set(&mut self, key: &[u8], value: &[u8]);
    /// Returns whether the key existed.
    fn remove(&mut self, key: &[u8]) -> bool;
    /// Returns the current data. Later changes do not affect it. Fails if `sync` is possible and was
    /// not called since the last change.
    fn pairs(&self) -> Result<Pairs, BoxError>;
    fn clear(&mut self);
    /// Returns the index of the last entry that is stored permanently.
    fn applied(&self) -> u64 {
        0
    }
    /// Records that all entries up to this index are applied.
    fn set_applied(&mut self, index: u64);
    /// Shows the changes to the other readers of the storage.
    fn publish(&mut self) {}
    /// Stores all entries permanently. Returns whether this is possible.
    fn sync(&mut self) -> bool {
        false
    }
}

/// Commands that are executed together, in the format in which clients send them.
pub struct Commands(pub Vec<Words>);

impl Codec for Commands {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.0.iter().flat_map(encode_command).collect())
    }

    fn decode(bytes: &[u8]) -> Result<Commands, BoxError> {
        Ok(Commands(decode_commands(bytes)?))
    }
}

/// The replies to the commands, in the format in which clients receive them.
pub struct Answers(pub Vec<Frame>);

impl Codec for Answers {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.0.iter().flat_map(encode).collect())
    }

    fn decode(bytes: &[u8]) -> Result<Answers, BoxError> {
        Ok(Answers(decode_replies(bytes)?))
    }
}

/// The state machine.
pub struct Store {
    storage: Box<dyn Storage>,
    /// Index of the last applied entry.
    index: u64,
}

impl Store {
    /// Creates a state machine with this storage.
    pub fn new(storage: Box<dyn Storage>) -> Store {
        Store { index: storage.applied(), storage }
    }

    /// Executes commands that only read.
    pub fn read(&self, commands: &Commands) -> Vec<Frame> {
        read(&*self.storage, commands)
    }
}

fn read(data: &dyn Data, commands: &Commands) -> Vec<Frame> {
    let mut budget = Budget::new();
    let execute = |words| commands::read(data, words, &mut budget);
    commands.0.iter().map(execute).map(reply).collect()
}

/// Executes commands that only read, in a transaction of their own. They delay no write.
pub fn read_database(database: &Database, commands: &Commands) -> Result<Vec<Frame>, BoxError> {
    Ok(read(&Values(database.begin_read()?.open_table(VALUES)?), commands))
}

/// Returns the reply to a command. An error is a reply, too.
fn reply(result: Result<Frame, Frame>) -> Frame {
    result.unwrap_or_else(|error| error)
}

impl Replicated for Store {
    type Command = Commands;
    type Reply = Answers;

    fn apply(&mut self, commands: Commands, entry: &Entry) -> Result<Answers, Fatal> {
        let mut budget = Budget::new();
        let execute = |words| commands::write(&mut *self.storage, words, &mut budget);
        let answers = commands.0.iter().map(execute).map(reply).collect();
        self.index = entry.index;
        self.storage.set_applied(entry.index);
        Ok(Answers(answers))
    }

    fn applied(&self) -> u64 {
        self.storage.applied()
    }

    fn end_batch(&mut self, _: u64) -> Result<(), BoxError> {
        self.storage.publish();
        Ok(())
    }

    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        self.index = index;
        self.storage.set_applied(index);
        Ok(self.storage.sync())
    }
}

/// A snapshot contains the index of the last applied entry, and a `SET` command for each key.
impl Restorable for Store {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut snapshot = Vec::new();
        self.state_view()?(&mut snapshot)?;
        Ok(snapshot)
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        let (index, pairs) = (self.index, self.storage.pairs()?);
        Ok(Box::new(move |out| {
            out.write_all(&index.to_le_bytes())?;
            for pair in pairs {
                let (key, value) = pair?;
                out.write_all(&encode_command(&vec![b"SET".to_vec(), key, value]))?;
            }
            Ok(())
        }))
    }

    fn load_snapshot(&mut self, mut snapshot: &[u8]) -> Result<(), BoxError> {
        self.load_snapshot_from(&mut snapshot)
    }

    fn load_snapshot_from(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut index = [0; 8];
        snapshot.read_exact(&mut index)?;
        self.storage.clear();
        read_commands(snapshot, |words| {
            let [_, key, value] = &words[..] else { return Err("invalid command".into()) };
            self.storage.set(key, value);
            Ok(())
        })?;
        self.index = u64::from_le_bytes(index);
        self.storage.set_applied(self.index);
        Ok(())
    }
}

/// Stores the data in memory.
#[derive(Default)]
pub struct Memory(BTreeMap<Vec<u8>, Vec<u8>>);

impl Data for Memory {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.0.get(key).cloned()
    }
    fn len(&self) -> usize {
        self.0.len()
    }
    fn for_each(&self, visit: &mut dyn FnMut(&[u8], &[u8])) {
        self.0.iter().for_each(|(key, value)| visit(key, value));
    }
}

impl Storage for Memory {
    fn set(&mut self, key: &[u8], value: &[u8]) {
        self.0.insert(key.to_vec(), value.to_vec());
    }
    fn remove(&mut self, key: &[u8]) -> bool {
        self.0.remove(key).is_some()
    }
    fn pairs(&self) -> Result<Pairs, BoxError> {
        Ok(Box::new(self.0.clone().into_iter().map(Ok)))
    }
    fn clear(&mut self) {
        self.0.clear();
    }
    fn set_applied(&mut self, _: u64) {}
}

const VALUES: TableDefinition<&[u8], &[u8]> = TableDefinition::new("values");
const APPLIED: TableDefinition<(), u64> = TableDefinition::new("applied");

/// Entries between two syncs. With more entries, there are fewer syncs, but more entries to apply
/// again after a crash.
const ENTRIES_PER_SYNC: u32 = 1000;

/// Memory that the database uses for its pages. A longer transaction, such as the restore of a large
/// snapshot, writes them to the disk before it ends.
const CACHE_BYTES: usize = 64 << 20;

/// Panic message after an error of the database. The panic stops the node, because its state would
/// differ from that of the other nodes. The library reports the message to all callers.
const BROKEN: &str = "a working database";

/// Starts a transaction. Makes its commit slower, so that the database can be opened after a crash
/// without reading all of it.
fn begin_write(database: &Database) -> Result<WriteTransaction, TransactionError> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

pub fn open_database(path: &Path) -> Result<Arc<Database>, BoxError> {
    Ok(Arc::new(Database::builder().set_cache_size(CACHE_BYTES).create(path)?))
}

/// Stores the data in a database on disk.
pub struct Disk {
    /// The current transaction, through which all values are read. Declared first, so that it is
    /// dropped before the database.
    open: Option<WriteTransaction>,
    database: Arc<Database>,
    /// Number of entries since the last sync.
    entries: u32,
    /// The last entry that is synced, and the last one that is applied.
    synced: u64,
    newest: u64,
}

impl Disk {
    pub fn new(database: Arc<Database>) -> Result<Disk, BoxError> {
        let open = begin_write(&database)?;
        // Create the tables, so that they can be read.
        open.open_table(VALUES)?;
        let applied = open.open_table(APPLIED)?.get(())?.map_or(0, |index| index.value());
        open.commit()?;
        let open = Some(begin_write(&database)?);
        Ok(Disk { open, database, entries: 0, synced: applied, newest: applied })
    }

    fn values(&self) -> redb::Table<'_, &'static [u8], &'static [u8]> {
        self.open.as_ref().expect(BROKEN).open_table(VALUES).expect(BROKEN)
    }

    /// Commits the transaction, and starts the next one.
    fn commit(&mut self, durability: Durability) {
        let mut open = self.open.take().expect(BROKEN);
        open.open_table(APPLIED).expect(BROKEN).insert((), self.newest).expect(BROKEN);
        open.set_durability(durability).expect(BROKEN);
        open.commit().expect(BROKEN);
        self.open = Some(begin_write(&self.database).expect(BROKEN));
    }
}

/// The table of the values in any transaction.
struct Values<T>(T);

impl<T: ReadableTable<&'static [u8], &'static [u8]>> Data for Values<T> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.0.get(key).expect(BROKEN).map(|value| value.value().to_vec())
    }
    fn len(&self) -> usize {
        self.0.len().expect(BROKEN) as usize
    }
    fn for_each(&self, visit: &mut dyn FnMut(&[u8], &[u8])) {
        for item in self.0.iter().expect(BROKEN) {
            let (key, value) = item.expect(BROKEN);
            visit(key.value(), value.value());
        }
    }
}

impl Data for Disk {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        Values(self.values()).get(key)
    }
    fn len(&self) -> usize {
        Values(self.values()).len()
    }
    fn for_each(&self, visit: &mut dyn FnMut(&[u8], &[u8])) {
        Values(self.values()).for_each(visit);
    }
}

impl Storage for Disk {
    fn set(&mut self, key: &[u8], value: &[u8]) {
        self.values().insert(key, value).expect(BROKEN);
    }
    fn remove(&mut self, key: &[u8]) -> bool {
        self.values().remove(key).expect(BROKEN).is_some()
    }
    fn pairs(&self) -> Result<Pairs, BoxError> {
        if self.entries > 0 {
            return Err("the last entries are not stored yet".into());
        }
        let table = self.database.begin_read()?.open_table(VALUES)?;
        Ok(Box::new(table.range::<&[u8]>(..)?.map(|pair| {
            let (key, value) = pair?;
            Ok((key.value().to_vec(), value.value().to_vec()))
        })))
    }
    fn clear(&mut self) {
        // `retain` would copy several pages for each key.
        let open = self.open.as_ref().expect(BROKEN);
        open.delete_table(VALUES).expect(BROKEN);
        open.open_table(VALUES).expect(BROKEN);
    }
    fn applied(&self) -> u64 {
        self.synced
    }
    fn set_applied(&mut self, index: u64) {
        (self.newest, self.entries) = (index, self.entries + 1);
    }
    fn publish(&mut self) {
        match self.entries < ENTRIES_PER_SYNC {
            true => self.commit(Durability::None),
            false => _ = self.sync(),
        }
    }
    fn sync(&mut self) -> bool {
        self.commit(Durability::Immediate);
        (self.synced, self.entries) = (self.newest, 0);
        true
    }
}
