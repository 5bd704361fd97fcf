//! The end of a batch, and the reads outside of the thread of the state machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread;

use kontiki::{
    BoxError, Client, Config, Entry, Fatal, RaftNode, Replicated, RequestError, Restorable, Topic,
    Watch,
};
use serde_json::{Value, json};

use crate::common::single::{single_node_config, start_node, without_deadlock};
use crate::common::{ClusterBuilder, ms, until, while_repeating};

/// The committed sum, as another connection sees it, and the number of commits.
#[derive(Default)]
struct Database {
    sum: AtomicU64,
    commits: AtomicU64,
}

/// A command of 0 is slow. One of `FATAL` lets the commit fail, and one of `POISON` fails itself.
struct Sum {
    database: Arc<Database>,
    uncommitted: u64,
}

const FATAL: u64 = 1 << 40;
const POISON: u64 = u64::MAX;

impl Replicated for Sum {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64, _: &Entry) -> Result<u64, Fatal> {
        if amount == 0 {
            thread::sleep(ms(30));
        }
        if amount == POISON {
            return Err(Fatal::new("a row is damaged"));
        }
        self.uncommitted += amount;
        Ok(self.database.sum.load(SeqCst) + self.uncommitted)
    }

    fn end_batch(&mut self, _: u64) -> Result<(), BoxError> {
        if self.uncommitted >= FATAL {
            return Err("the disk is full".into());
        }
        // A reply that does not wait for the commit would arrive in this time.
        thread::sleep(ms(2));
        self.database.sum.fetch_add(std::mem::take(&mut self.uncommitted), SeqCst);
        self.database.commits.fetch_add(1, SeqCst);
        Ok(())
    }
}

impl Restorable for Sum {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        assert_eq!(self.uncommitted, 0);
        Ok(self.database.sum.load(SeqCst).to_le_bytes().into())
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.database.sum.store(u64::from_le_bytes(snapshot.try_into()?), SeqCst);
        Ok(())
    }
}

fn single(keys: serde_json::Value) -> (RaftNode, Client<Sum>, Arc<Database>) {
    let database = Arc::<Database>::default();
    let own = Arc::clone(&database);
    let config = single_node_config().with(keys).unwrap();
    let config = config.state_machine(move |_| Sum { database: own.clone(), uncommitted: 0 });
    let node = start_node(&config, "single");
    (node.clone(), Client::new(&node), database)
}

#[test]
fn a_batch_ends_before_its_replies_queries_and_snapshots() {
    for keys in [json!({"snapshot_every": 700}), json!({"inline_apply_ms": 1})] {
        let (_node, client, database) = single(keys);
        // The slow commands make a job report its first results early.
        let amounts = (0..2_000).map(|number| u64::from(number % 200 != 100));
        let replies = Vec::from_iter(amounts.map(|amount| client.command(amount)));
        let query = client.query(|sum| sum.uncommitted);
        for reply in replies {
            let sum = reply.wait().unwrap();
            assert!(database.sum.load(SeqCst) >= sum, "the reply {sum} has come before its commit");
        }
        assert_eq!(query.wait(), Ok(0));
        assert!(database.commits.load(SeqCst) < 1_000, "the commands share no commits");
    }
}

#[test]
fn an_error_at_the_end_of_a_batch_stops_the_node_and_its_reads() {
    let (node, client, _) = single(json!({}));
    client.command(1).wait().unwrap();
    assert!(client.command(FATAL).wait().is_err(), "the reply has come without a commit");
    until("the failure", || !node.check_committed_entry().health().is_alive());
    let error = client.peek(|_| ()).unwrap_err().to_string();
    assert!(error.contains("end_batch failed") && error.contains("the disk is full"), "{error}");
}

#[test]
fn an_error_of_apply_withholds_the_replies_of_its_batch() {
    let (_node, client, database) = single(json!({}));
    client.command(1).wait().unwrap();
    // The others are committed during the slow command, so they share a batch.
    let replies = [0, 1, 1, 1, POISON].map(|amount| client.command(amount));
    for sum in replies.into_iter().filter_map(|reply| reply.wait().ok()) {
        assert!(database.sum.load(SeqCst) >= sum, "the reply {sum} has come without its commit");
    }
}

#[test]
fn a_peek_sees_only_whole_batches_and_the_commands_that_have_a_reply() {
    for keys in [json!({}), json!({"inline_apply_ms": 5})] {
        let (_node, client, _) = single(keys);
        let peek =
            || client.peek(|sum| (sum.database.sum.load(SeqCst), sum.uncommitted)).unwrap().0;
        while_repeating(
            || assert_eq!(peek().1, 0),
            || (1..=50).for_each(|_| assert_eq!((client.command(1).wait().unwrap(), 0), peek())),
        );
    }
}

#[test]
fn a_peek_fails_where_it_would_block_or_read_no_state_of_the_cluster() {
    let (node, client, _) = single(json!({}));
    client.command(1).wait().unwrap();
    without_deadlock("the peeks", move || {
        let (inner, age) = client.peek(|_| client.peek(|_| ())).unwrap();
        assert!(inner == Err(RequestError::InCallback) && age.is_some());
        node.stop();
        assert_eq!(client.peek(|_| ()), Err(RequestError::Stopped));
    });
    let machine =
        |it: Config| it.state_machine(|_| Sum { database: Arc::default(), uncommitted: 0 });
    let cluster = ClusterBuilder::voters(3).configure(machine).build();
    cluster.node(0).start().unwrap();
    let early = Client::<Sum>::new(cluster.node(0)).within(ms(50)).peek(|_| ());
    assert!(matches!(early, Err(RequestError::Unavailable { .. })), "{early:?}");
}

#[test]
fn after_a_catch_up_the_database_of_a_follower_has_all_commands() {
    let machine =
        |it: Config| it.state_machine(|_| Sum { database: Arc::default(), uncommitted: 0 });
    let cluster = ClusterBuilder::voters(3).configure(machine).start();
    let leader = cluster.wait_leader();
    let [writer, reader] =
        [leader, (leader + 1) % 3].map(|it| Client::<Sum>::new(cluster.node(it)));
    let (database, _) = reader.peek(|sum| Arc::clone(&sum.database)).unwrap();
    for _ in 0..50 {
        let sum = writer.command(1).wait().unwrap();
        assert!(reader.catch_up().wait().unwrap() > sum);
        assert_eq!(database.sum.load(SeqCst), sum);
    }
}

/// Each watch waits for the first command. Counts the calls of `on_watch` that answer.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Gate {
    is_open: bool,
    #[serde(skip)]
    answers: AtomicU64,
}

impl Replicated for Gate {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
        self.is_open = true;
        Ok(())
    }

    fn on_watch(&self, query: &Value) -> Result<Watch, BoxError> {
        if !self.is_open {
            return Ok(Watch::Wait(Topic::new(())));
        }
        self.answers.fetch_add(1, SeqCst);
        Ok(Watch::Answer(query.clone()))
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        Vec::from_iter(self.is_open.then(|| Topic::new(())))
    }
}

#[test]
fn equal_watches_share_one_call_of_the_state_machine() {
    let node = start_node(&single_node_config().state_machine(|_| Gate::default()), "single");
    let client = Client::<Gate>::new(&node);
    let watches = Vec::from_iter((0..100).map(|it| (it % 2, client.watch::<u64>(&(it % 2)))));
    client.query(|_| ()).wait().unwrap();
    client.command(()).wait().unwrap();
    watches.into_iter().for_each(|(query, watch)| assert_eq!(watch.wait(), Ok(query)));
    assert_eq!(client.query(|gate| gate.answers.load(SeqCst)).wait(), Ok(2));
}
