//! The shared maps, counters, queues and locks, and the watches that they use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use kontiki::shared::{
    Error, Loss, MAX_NAME_BYTES, MAX_VALUE_BYTES, MAX_WAITS, Shared, SharedClient,
};
use kontiki::{BoxError, Client, Config, Entry, Fatal, Remote, Replicated, Request};
use kontiki::{RequestError, StateMachine, Topic, Watch};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::single::{single_node_config, start_node};
use crate::common::{Cluster, ClusterBuilder, TIMEOUT, ask, ms, until};

/// A busy machine must not cause a member to be marked down.
pub fn builder(voters: usize, mut keys: Value) -> ClusterBuilder {
    keys["failure_timeout_ms"] = json!(2_000);
    let machine = |config: Config| config.state_machine(|_| Shared::default());
    ClusterBuilder::voters(voters).keys(keys).configure(machine)
}

pub fn member(cluster: &Cluster, node_index: usize) -> SharedClient {
    SharedClient::new(cluster.node(node_index)).within(TIMEOUT)
}

pub fn remote(cluster: &Cluster) -> SharedClient {
    SharedClient::remote(&Remote::connect(&cluster.configs[0]).unwrap()).within(TIMEOUT)
}

#[test]
fn a_map_has_versions_at_members_and_at_remote_clients() {
    let cluster = builder(3, json!({})).start();
    for (name, shared) in [("a", member(&cluster, 1)), ("b", remote(&cluster))] {
        let map = shared.map::<u128>(name);
        let first = map.compare_and_set("key", None, &u128::MAX).wait().unwrap().unwrap();
        assert_eq!(map.compare_and_set("key", None, &2).wait(), Ok(None));
        assert_eq!(map.get("key").wait().unwrap().map(|it| it.value), Some(u128::MAX));
        let second = map.compare_and_set("key", Some(first), &3).wait().unwrap().unwrap();
        assert_eq!(map.compare_and_remove("key", first).wait(), Ok(false));
        assert!(matches!(shared.map::<String>(name).get("key").wait(), Err(Error::Value(_))));
        assert_eq!(map.compare_and_remove("key", second).wait(), Ok(true));
        assert_eq!((map.remove("key").wait(), map.get("key").wait()), (Ok(false), Ok(None)));
        let counter = shared.counter(name);
        assert_eq!(kontiki::block_on(async { counter.add(i64::MAX).await }), Ok(Ok(i64::MAX)));
        assert!(matches!(counter.add(1).wait(), Err(Error::Limit(_))));
        assert_eq!(counter.get().wait(), Ok(i64::MAX));
    }
}

#[test]
fn limits_are_clear_errors() {
    let node = start_node(&single_node_config().state_machine(|_| Shared::default()), "single");
    let shared = SharedClient::new(&node);
    let map = shared.map::<String>("map");
    let quotes = "\"".repeat(MAX_VALUE_BYTES / 2 - 1);
    map.put(&"\0".repeat(MAX_NAME_BYTES), &quotes).wait().expect("the longest key and value");
    let errors = [
        (map.put("key", &(quotes + "x")).wait().err(), "the value has 262145 bytes"),
        (map.remove(&"k".repeat(MAX_NAME_BYTES + 1)).wait().err(), "the key has 1025 bytes"),
        (shared.map("map").put("key", &Some(f64::NAN)).wait().err(), "NaN"),
    ];
    for (error, expected) in errors {
        assert!(error.as_ref().is_some_and(|it| it.to_string().contains(expected)), "{error:?}");
    }
    let version = map.changes_since(0).wait().unwrap().version;
    let waits = Vec::from_iter((0..MAX_WAITS).map(|_| map.changes_since(version)));
    assert!(matches!(shared.lock("lock").acquire().wait(), Err(Error::Limit(_))));
    drop(waits);
    shared.lock("lock").acquire().wait().expect("room").release().wait().unwrap();
}

#[test]
fn a_key_expires_and_its_watcher_learns_of_it() {
    let cluster = builder(3, json!({ "tick_ms": 10 })).start();
    let map = remote(&cluster).map::<u8>("map");
    let version = map.expiring(ms(300)).put("short", &1).wait().unwrap();
    let expiry = map.key_changes_since("short", version);
    map.expiring(ms(3_600_000)).put("long", &2).wait().unwrap();
    let changes = expiry.wait().unwrap();
    assert!(changes.removed.iter().eq(["short"]) && changes.changed.is_empty(), "{changes:?}");
    assert!(map.changes_since(0).wait().unwrap().changed.keys().eq(["long"]));
}

#[test]
fn a_copy_follows_the_map_across_snapshots_and_restarts() {
    let mut cluster = builder(3, json!({ "snapshot_every": 10 })).durable().start();
    (0..3).for_each(|node_index| cluster.wait_voter(node_index));
    let (mut expected, mut copy, mut version) = (BTreeMap::new(), BTreeMap::new(), 0);
    for round in 0..3 {
        cluster.drop_node(2);
        let map = member(&cluster, 0).map::<String>("map");
        for number in 40 * round..40 * (round + 1) {
            // The whole map needs several pages.
            let (key, value) = ((number % 23).to_string(), number.to_string().repeat(40_000));
            if number % 3 == 0 {
                assert_eq!(map.remove(&key).wait(), Ok(expected.remove(&key).is_some()));
            } else {
                map.put(&key, &value).wait().unwrap();
                expected.insert(key, value);
            }
        }
        cluster.restart(2);
        let map = member(&cluster, 2).map::<String>("map");
        while copy != expected {
            version = map.changes_since(version).wait().unwrap().apply_to(&mut copy);
        }
    }
}

#[test]
fn a_timeout_differs_from_an_outage() {
    let mut cluster = builder(3, json!({})).start();
    let version = member(&cluster, 0).map("map").put("key", &1).wait().unwrap();
    let shared = member(&cluster, 0).within(ms(20));
    let wait = || shared.map::<u8>("map").changes_since(version).wait();
    until("a timeout", || wait() == Err(Error::TimedOut));
    (1..3).for_each(|node_index| cluster.drop_node(node_index));
    assert!(matches!(wait(), Err(Error::Request(RequestError::Unavailable { .. }))));
}

#[test]
fn a_lock_excludes_threads_members_and_remote_clients() {
    let cluster = builder(3, json!({ "tick_ms": 20 })).start();
    let (first, leased) = (member(&cluster, 0), remote(&cluster).lease(TIMEOUT));
    let (owner, last_token) = (AtomicU64::new(0), AtomicU64::new(0));
    thread::scope(|scope| {
        for shared in [first.clone(), first, member(&cluster, 1), leased] {
            let (owner, last_token) = (&owner, &last_token);
            scope.spawn(move || {
                for _ in 0..25 {
                    let guard = shared.lock("lock").acquire().wait().unwrap();
                    assert_eq!(owner.swap(guard.token(), Ordering::SeqCst), 0);
                    assert!(last_token.swap(guard.token(), Ordering::SeqCst) < guard.token());
                    assert!(shared.lock("lock").try_acquire().wait().unwrap().is_none());
                    assert_eq!(owner.swap(0, Ordering::SeqCst), guard.token());
                }
            });
        }
    });
}

#[test]
fn an_owner_without_a_quorum_loses_its_lock_to_the_first_waiter() {
    let cluster = builder(3, json!({})).relay(1).start();
    let locks = [0, 1, 2].map(|node_index| member(&cluster, node_index).lock("lock"));
    let guard = locks[0].acquire().wait().unwrap();
    // This client has its session afterwards, so the next calls send their claims at once.
    assert!(locks[1].try_acquire().wait().unwrap().is_none());
    let (abandoned, first, second) = (locks[1].acquire(), locks[1].acquire(), locks[1].acquire());
    drop(abandoned);
    cluster.relay().cut_off(&[0]);
    guard.lost().wait().unwrap();
    let next = first.wait().unwrap();
    let owner = locks[2].owner().wait().unwrap().unwrap();
    assert_eq!((owner.token, owner.member.as_ref()), (next.token(), Some(&cluster.names[1])));
    assert!(next.token() > guard.token());
    cluster.relay().heal();
    assert_eq!(guard.release().wait(), Err(Error::Lost(Loss::Outage)));
    drop(next);
    second.wait().unwrap().release().wait().unwrap();
}

#[test]
#[ignore = "host test: real time"]
fn a_release_is_repeated_until_it_is_committed() {
    let keys = json!({ "request_timeout_ms": 200, "failure_timeout_ms": 60_000 });
    let machine = |config: Config| config.state_machine(|_| Shared::default());
    let cluster = ClusterBuilder::voters(3).keys(keys).configure(machine).relay(1).start();
    let guard = member(&cluster, 0).lock("lock").acquire().wait().unwrap();
    cluster.relay().cut_off(&[0]);
    drop(guard);
    // This request times out after the first release.
    assert!(SharedClient::new(cluster.node(0)).counter("counter").add(1).wait().is_err());
    cluster.relay().heal();
    member(&cluster, 1).lock("lock").acquire().wait().unwrap().release().wait().unwrap();
}

#[test]
fn a_job_returns_to_its_place_unless_it_is_done() {
    let cluster = builder(3, json!({ "tick_ms": 20 })).start();
    let queues = [member(&cluster, 0), member(&cluster, 1), remote(&cluster).lease(TIMEOUT)];
    let queues = queues.map(|shared| shared.queue::<u8>("jobs"));
    (1..=3).for_each(|job| _ = queues[2].push(&job).wait().unwrap());
    let (first, second) = (queues[0].take().wait().unwrap(), queues[1].take().wait().unwrap());
    assert_eq!((*first, *second, queues[2].waiting().wait()), (1, 2, Ok(1)));
    drop(second);
    cluster.node(0).stop();
    until("the jobs to return", || queues[2].waiting().wait() == Ok(3));
    for expected in 1..=3 {
        let job = queues[2].take().wait().unwrap();
        assert!(*job == expected && job.token() > first.token());
        job.done().wait().unwrap();
    }
    assert_eq!(queues[2].waiting().wait(), Ok(0));
}

#[derive(Default, Serialize, Deserialize)]
pub struct Sum(pub i64);

impl Replicated for Sum {
    type Command = i64;
    type Reply = i64;
    fn apply(&mut self, amount: i64, _: &Entry) -> Result<i64, Fatal> {
        self.0 += amount;
        Ok(self.0)
    }
}

#[test]
fn a_rolling_upgrade_adds_the_structures_to_an_own_state() {
    let own = |config: Config| config.state_machine(|_| Sum::default());
    let mut cluster =
        builder(3, json!({ "snapshot_every": 5, "tick_ms": 20 })).configure(own).durable().start();
    let add_ten = |cluster: &Cluster| (0..10).for_each(|_| drop(ask(cluster.node(0), 1)));
    for node_index in 0..3 {
        add_ten(&cluster);
        cluster.drop_node(node_index);
        let config = cluster.configs[node_index].clone();
        cluster.configs[node_index] = config.state_machine(|_| Shared::with(Sum::default()));
        cluster.restart(node_index);
    }
    member(&cluster, 1).map("map").expiring(TIMEOUT * 9).put("key", &7).wait().unwrap();
    add_ten(&cluster);
    let new = cluster.count();
    cluster.configs[0] = cluster.configs[2].clone();
    cluster.add_voter(0);
    let sum = Client::<Sum>::new(cluster.node(new));
    assert_eq!((sum.command(2).wait(), sum.query(|sum| sum.0).wait()), (Ok(42), Ok(42)));
    let value = member(&cluster, new).map::<u8>("map").get("key").wait().unwrap();
    assert_eq!(value.map(|it| it.value), Some(7));
    until("equal states", || {
        let states = ask(cluster.node(0), Request::compare_states().within(ms(2_000)));
        states.value["equal"].as_array().is_some_and(|names| names.len() == 4)
    });
    let garbage = cluster.node(0).client_request(json!({ "kontiki.shared": [4, "add", []] }));
    assert!(garbage.unwrap_err().to_string().contains("not version 4"));
}

/// Counts how often its watches are checked.
struct Checks(Arc<AtomicU64>, Shared);

impl StateMachine for Checks {
    fn apply(&mut self, entry: &Entry) -> Value {
        StateMachine::apply(&mut self.1, entry)
    }
    fn query(&self, query: &Value) -> Value {
        self.1.query(query)
    }
    fn watch(&self, query: &Value) -> Result<Watch, BoxError> {
        self.0.fetch_add(1, Ordering::SeqCst);
        self.1.watch(query)
    }
    fn take_changes(&mut self) -> Vec<Topic> {
        StateMachine::take_changes(&mut self.1)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        self.1.snapshot()
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.1.restore(snapshot)
    }
}

fn watch_of(key: &str) -> Request {
    let fields = json!({ "map": "map", "key": key, "after": 1, "base": 0 });
    let query = json!({ "kontiki.shared": [3, { "key_changes": fields }] });
    Request::watch(&query).within(TIMEOUT)
}

#[test]
fn an_idle_watch_is_not_checked_for_writes_to_other_keys() {
    let checks = Arc::new(AtomicU64::new(0));
    let counted = checks.clone();
    let config =
        single_node_config().state_machine(move |_| Checks(counted.clone(), Shared::default()));
    let node = start_node(&config, "single");
    let map = SharedClient::remote(&Remote::connect(&config).unwrap()).map::<u32>("map");
    let watches = (0..200).map(|key| node.client_request(watch_of(&key.to_string())).unwrap());
    let mut watches = Vec::from_iter(watches);
    (0..100).for_each(|value| _ = map.put("other", &value).wait().unwrap());
    map.put("199", &1).wait().unwrap();
    watches.pop().unwrap().wait().unwrap();
    assert_eq!(checks.load(Ordering::SeqCst), 201);
    drop(watches);
    until("the end of the dropped watches", || node.check_committed_entry().pending_requests == 0);
}

#[test]
fn a_watch_is_answered_after_a_snapshot_was_restored() {
    let cluster = builder(3, json!({ "snapshot_every": 5 })).relay(1).start();
    cluster.wait_leader();
    cluster.relay().cut_off(&[2]);
    let watch = cluster.node(2).client_request(watch_of("key")).unwrap();
    let map = member(&cluster, 0).map::<u32>("map");
    map.put("key", &1).wait().unwrap();
    // The leader keeps no log for a member that is down.
    until("the member to be down", || cluster.status_of(0).members.iter().any(|it| !it.is_up()));
    (0..200).for_each(|value| _ = map.put("other", &value).wait().unwrap());
    cluster.relay().heal();
    let answer = watch.wait().unwrap();
    assert!(answer.bytes().windows(3).any(|text| text == b"key"), "{answer:?}");
}

/// Loses its first command if the flag is set.
struct Forgetful(bool, Shared);

impl StateMachine for Forgetful {
    fn apply(&mut self, entry: &Entry) -> Value {
        match std::mem::take(&mut self.0) {
            true => Value::Null,
            false => StateMachine::apply(&mut self.1, entry),
        }
    }
    fn query(&self, query: &Value) -> Value {
        self.1.query(query)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        self.1.snapshot()
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.1.restore(snapshot)
    }
    fn watch(&self, query: &Value) -> Result<Watch, BoxError> {
        self.1.watch(query)
    }
    fn take_changes(&mut self) -> Vec<Topic> {
        StateMachine::take_changes(&mut self.1)
    }
    fn digest(&self) -> Option<u64> {
        StateMachine::digest(&self.1)
    }
}

#[test]
fn a_node_that_lacks_a_key_gets_it_without_an_operator() {
    let machine = |name: &str| Forgetful(name == "node2", Shared::default());
    let keys = json!({"compare_every_ms": 100});
    let cluster = builder(3, keys).configure(move |it| it.state_machine(machine)).start();
    cluster.wait_voter(2);
    remote(&cluster).map("map").put("key", &7).wait().unwrap();
    until("the repair", || cluster.status_of(2).repairs() == 1);
    let answer = ask(cluster.node(2), watch_of("key")).value.to_string();
    assert!(answer.contains(r#""key""#), "{answer}");
}
