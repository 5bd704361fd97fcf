//! Measures a state machine of the program: `cargo bench --features database --bench machine`.
//!
//! Three nodes run in this process, with logs on disk and default settings. Their state is a table in redb,
//! whose transactions are not synced, because the log is. The client is at the leader.
//!
//! - *Inserts* have 256 pending commands. One cluster commits a transaction for each entry, and a second
//!   one for each batch (`end_batch`).
//! - *Reads* return a field of the state, one after the other, while there are no writes.
//!
//! The cases take turns. The table has the medians of the rates, and of the ratios in each round.

#[path = "../speed/median.rs"]
mod median;
#[path = "../speed/temp_dir.rs"]
mod temp_dir;

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};

use kontiki::{BoxError, Client, Config, Entry, Fatal, RaftNode, Replicated, Restorable};
use redb::{Database, Durability, TableDefinition, WriteTransaction};
use serde_json::json;

use self::median::median;
use self::temp_dir::TempDir;

const ROWS: TableDefinition<'_, u64, &str> = TableDefinition::new("rows");
const NODES: [&str; 3] = ["a", "b", "c"];
const PENDING: usize = 256;
const ROUNDS: usize = 7;
const DURATION: Duration = Duration::from_millis(500);

struct Table {
    transaction: Option<WriteTransaction>,
    database: Database,
    has_batches: bool,
    rows: u64,
}

impl Table {
    fn transaction(&mut self) -> Result<&mut WriteTransaction, BoxError> {
        let transaction =
            self.transaction.take().map_or_else(|| self.database.begin_write(), Ok)?;
        Ok(self.transaction.insert(transaction))
    }

    fn insert(&mut self, key: u64, text: &str) -> Result<(), BoxError> {
        self.transaction()?.open_table(ROWS)?.insert(key, text)?;
        self.rows += 1;
        if self.has_batches { Ok(()) } else { self.commit(Durability::None) }
    }

    fn commit(&mut self, durability: Durability) -> Result<(), BoxError> {
        let Some(mut transaction) = self.transaction.take() else { return Ok(()) };
        transaction.set_durability(durability)?;
        Ok(transaction.commit()?)
    }
}

impl Replicated for Table {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, text: String, entry: &Entry) -> Result<(), Fatal> {
        self.insert(entry.index, &text).map_err(Fatal::new)
    }

    fn end_batch(&mut self, _: u64) -> Result<(), BoxError> {
        self.commit(Durability::None)
    }

    fn persist(&mut self, _: u64) -> Result<bool, BoxError> {
        self.transaction()?;
        self.commit(Durability::Immediate).map(|()| true)
    }
}

/// No node restarts or joins, so only the empty table is ever sent.
impl Restorable for Table {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.rows.to_string().into_bytes())
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        if snapshot == b"0" { Ok(()) } else { Err("a node has fallen behind".into()) }
    }
}

/// Returns the nodes of a new cluster, and a client of its leader.
fn start(folder: &Path, has_batches: bool) -> Result<(Vec<RaftNode>, Client<Table>), BoxError> {
    let folder = folder.join(has_batches.to_string());
    std::fs::create_dir(&folder)?;
    let config = Config::local(NODES)?.with(json!({"data_dir": folder}))?;
    let config = config.state_machine(move |name| {
        let database = Database::create(folder.join(format!("{name}.redb"))).expect("a database");
        Table { transaction: None, database, has_batches, rows: 0 }
    });
    let nodes = NODES.iter().map(|name| RaftNode::new(&config, name));
    let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
    nodes.iter().try_for_each(RaftNode::start)?;
    Client::<Table>::new(&nodes[0]).command(String::new()).wait()?;
    let leader = nodes[0].check_committed_entry().leader;
    let leader = NODES.iter().position(|name| Some(*name) == leader.as_deref());
    let client = Client::new(&nodes[leader.ok_or("no leader")?]);
    Ok((nodes, client))
}

/// Returns the operations per second. `step` performs `PENDING` of them.
fn rate(mut step: impl FnMut() -> Result<(), BoxError>) -> Result<f64, BoxError> {
    let (start, mut steps) = (Instant::now(), 0);
    while start.elapsed() < DURATION {
        step()?;
        steps += 1;
    }
    Ok((steps * PENDING) as f64 / start.elapsed().as_secs_f64())
}

fn inserts(client: &Client<Table>) -> Result<f64, BoxError> {
    let send = || client.command("x".repeat(64));
    let mut pending = VecDeque::from_iter((0..PENDING).map(|_| send()));
    let rate = rate(|| {
        for _ in 0..PENDING {
            pending.pop_front().expect("a pending command").wait()?;
            pending.push_back(send());
        }
        Ok(())
    });
    pending.into_iter().try_for_each(|reply| reply.wait())?;
    rate
}

fn reads<T>(read: impl Fn() -> Result<T, kontiki::RequestError>) -> Result<f64, BoxError> {
    rate(|| Ok((0..PENDING).try_for_each(|_| read().map(drop))?))
}

fn main() -> Result<(), BoxError> {
    let folder = TempDir::below(Path::new(env!("CARGO_TARGET_TMPDIR")))?;
    let (_nodes, single) = start(folder.path(), false)?;
    let (_nodes, batched) = start(folder.path(), true)?;
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        rounds.push([
            inserts(&single)?,
            inserts(&batched)?,
            reads(|| batched.local(|table| table.rows).wait())?,
            reads(|| batched.peek(|table| table.rows))?,
        ]);
    }
    let cases = ["inserts, for each entry", "inserts, for each batch", "local", "peek"];
    for (case, name) in cases.iter().enumerate() {
        let rate = median(rounds.iter().map(|rates| rates[case]));
        let ratio = median(rounds.iter().map(|rates| rates[case] / rates[case / 2 * 2]));
        println!("{name:24} {rate:>10.0} per second  x{ratio:.1}");
    }
    Ok(())
}
