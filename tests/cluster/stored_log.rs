//! A log on disk that is longer than its part in memory.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use kontiki::{BoxError, Entry, Health, Request, StateMachine};
use serde_json::{Value, json};

use crate::common::{Cluster, ClusterBuilder, ask, state, until, until_some};

const VALUE_BYTES: usize = 500_000;

/// Counts the bytes of its commands. The nodes of a cluster count their restores together.
struct Length {
    bytes: usize,
    restores: Arc<AtomicUsize>,
}

impl StateMachine for Length {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.bytes += entry.bytes().len();
        json!(null)
    }
    fn query(&self, _: &Value) -> Value {
        json!(self.bytes)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.bytes.to_le_bytes().to_vec())
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.bytes = usize::from_le_bytes(snapshot.try_into()?);
        self.restores.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

/// Returns a cluster whose leader has saved a snapshot after a follower has missed `count` commands. Also
/// returns the leader, this follower, and the number of restores.
fn miss(count: usize) -> (Cluster, usize, usize, Arc<AtomicUsize>) {
    let restores = Arc::<AtomicUsize>::default();
    let counter = Arc::clone(&restores);
    let machine = move |_: &str| Length { bytes: 0, restores: Arc::clone(&counter) };
    let keys = json!({"election_timeout_ms": [1000, 2000], "request_timeout_ms": 60_000});
    let builder = ClusterBuilder::voters(3).durable().keys(keys);
    let mut cluster = builder.configure(move |it| it.state_machine(machine.clone())).start();
    cluster.commit_everywhere(0, json!(1));
    let leader = cluster.wait_leader();
    let away = (leader + 1) % 3;
    cluster.drop_node(away);
    for _ in 0..count {
        ask(cluster.node(leader), Request::bytes(vec![7; VALUE_BYTES]));
    }
    let last = cluster.status_of(leader).commit_index;
    cluster.commit_all(leader, 1_000, (0..10_000).map(|_| json!(1)));
    let covers = |file: fs::DirEntry| {
        let name = file.file_name().into_string().unwrap();
        let index =
            name.strip_prefix("snapshot-").and_then(|it| it.split('-').next()?.parse().ok());
        index >= Some(last) && !name.ends_with(".new")
    };
    until("a snapshot", || fs::read_dir(cluster.folder(leader)).unwrap().flatten().any(covers));
    (cluster, leader, away, restores)
}

#[test]
fn a_follower_that_was_away_catches_up_from_the_disk_of_the_leader() {
    let (mut cluster, leader, away, restores) = miss(160);
    cluster.restart(away);
    assert_eq!(state(cluster.node(away)), state(cluster.node(leader)));
    assert_eq!(restores.load(Ordering::SeqCst), 1, "it restores only its own snapshot");
    let first = cluster.folder(leader).join("log-1");
    until("the leader to remove the old log", || !first.exists());
}

#[test]
fn a_read_error_stops_only_its_node() {
    let (mut cluster, leader, away, _) = miss(80);
    fs::write(cluster.folder(leader).join("log-3"), "").unwrap();
    cluster.restart(away);
    let reason = until_some("the leader to fail", || match cluster.status_of(leader).health() {
        Health::Failed { reason, .. } => Some(reason),
        _ => None,
    });
    assert!(reason.contains("cannot read") && reason.contains("log-3"), "{reason}");
    assert_eq!(state(cluster.node(away)), 80 * VALUE_BYTES + 10_001);
}

#[test]
fn a_node_applies_its_stored_entries_after_a_crash() {
    let machine = |_: &str| Length { bytes: 0, restores: Arc::default() };
    let builder =
        ClusterBuilder::voters(1).durable().keys(json!({"snapshot_every_bytes": 1 << 30}));
    let mut cluster = builder.configure(move |it| it.state_machine(machine)).start();
    for _ in 0..80 {
        ask(cluster.node(0), Request::bytes(vec![7; VALUE_BYTES]));
    }
    cluster.kill(0);
    cluster.restart(0);
    assert_eq!(state(cluster.node(0)), 80 * VALUE_BYTES);
}

/// Panics at a command with one byte, when the test has unlocked it.
struct Poisoned(Arc<Mutex<()>>);

impl StateMachine for Poisoned {
    fn apply(&mut self, entry: &Entry) -> Value {
        if entry.bytes().len() == 1 {
            drop(self.0.lock());
            panic!("poison");
        }
        json!(null)
    }
    fn query(&self, _: &Value) -> Value {
        json!(null)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

#[test]
fn a_command_can_be_skipped_although_it_is_no_longer_in_memory() {
    let gate = Arc::<Mutex<()>>::default();
    let of_machine = Arc::clone(&gate);
    let machine = move |_: &str| Poisoned(Arc::clone(&of_machine));
    let builder = ClusterBuilder::voters(1).durable();
    let mut cluster = builder.configure(move |it| it.state_machine(machine.clone())).start();
    let poison = ask(cluster.node(0), json!(10)).index + 1;
    let closed = gate.lock().unwrap();
    for length in [1].into_iter().chain([VALUE_BYTES; 50]) {
        drop(cluster.node(0).client_request(Request::bytes(vec![7; length])).unwrap());
    }
    until("the commits", || cluster.status_of(0).commit_index >= poison + 50);
    drop(closed);
    until("the failure", || matches!(cluster.status_of(0).health(), Health::Failed { .. }));
    cluster.drop_node(0);
    kontiki::skip(cluster.folder(0), poison).unwrap();
    cluster.restart(0);
    assert!(ask(cluster.node(0), json!(11)).index > poison + 50);
}
