//! Uses each public item, config key and metric that commit 86f6c7bd has added. It compiles and
//! passes with that release (`.ci/build-release`) and with every later one, so never change it.
#![allow(dead_code, deprecated, clippy::all)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::net::{SocketAddr, UdpSocket};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs, io, process, thread};

#[allow(unused_imports)]
use kontiki::guide::{remote_clients, shared as shared_chapter};
use kontiki::shared::{
    self, Changes, Counter, Job, Lock, LockGuard, MAX_CLAIMS, MAX_NAME_BYTES, MAX_STATE_BYTES,
    MAX_VALUE_BYTES, MAX_WAITS, Map, Operation, Owner, Queue, Shared, SharedClient, Versioned,
};
use kontiki::{
    BoxError, Client, Combined, Config, Endpoint, Entry, Error, Event, Extension, Fatal, Health,
    MemberStatus, Migration, NodeAddress, Pending, RaftNode, Remote, Replicated, Request,
    RequestError, Restorable, StateMachine, Status, Topic, Watch, block_on, inspect_summary,
    migrate,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Compiles if the type has these traits.
macro_rules! implements {
    ($type:ty: $($traits:tt)+) => {
        const _: () = {
            const fn check<T: $($traits)+>() {}
            check::<$type>()
        };
    };
}

/// Compiles if the struct has these fields.
macro_rules! fields {
    ($type:ty { $($name:ident: $field:ty),+ $(,)? }) => {
        $(const _: fn($type) -> $field = |value| value.$name;)+
    };
}

/// Compiles if the variant has these fields.
macro_rules! variant {
    ($type:ident::$variant:ident { $($name:ident: $field:ty),+ }) => {
        $(const _: fn($type) -> Option<$field> = |value| match value {
            $type::$variant { $name, .. } => Some($name),
            _ => None,
        };)+
    };
}

trait Portable: Send + Sync + Unpin + Debug + 'static {}
impl<T: Send + Sync + Unpin + Debug + 'static> Portable for T {}

type Tags = BTreeMap<String, String>;

const _: fn() -> Request = Request::compare_states;
const _: fn(Request) -> Request = Request::after_commands;
const _: fn(&str) -> Request = Request::watch::<str>;

const _: for<'a> fn(&'a Config, &str) -> Option<&'a NodeAddress> = Config::address;
const _: fn(&Config, &str) -> Option<PathBuf> = Config::node_dir;
implements!(Config: DeserializeOwned);

fields!(MemberStatus { tags: Tags });
variant!(Event::MemberUp { tags: Tags });
variant!(Event::MemberTags { node: String, member: String, tags: Tags });
variant!(Event::Diverged { node: String, index: u64 });
variant!(Health::Diverged { index: u64 });
variant!(Health::SkippedCommands { until: u64 });
variant!(Health::SnapshotFailed { reason: String });
variant!(Health::Split { others: Vec<String> });
implements!(Status: Serialize);
implements!(MemberStatus: Serialize);
implements!(Health: Serialize);
implements!(RequestError: Serialize);

const _: fn(PathBuf) -> Result<Migration, Error> = migrate;
const _: fn(&Migration) -> Option<&Path> = Migration::original;
implements!(Migration: Portable + Clone + Eq + Display);
const _: fn(PathBuf, &mut Vec<u8>) -> io::Result<bool> = inspect_summary;

const _: fn(&Remote) -> BTreeMap<String, Result<Status, RequestError>> = Remote::statuses;
const _: fn(&Remote) -> BTreeMap<String, Result<String, RequestError>> = Remote::metrics;
implements!(Remote: Portable + Clone + Endpoint);
implements!(RaftNode: Endpoint);
implements!(Client<Sum, Remote>: Portable + Clone);

implements!(Watch: Portable + Clone + PartialEq);
implements!(Topic: Portable + Copy + Ord + Hash);
/// `Watch` cannot get further variants.
const _: fn(Watch) = |(Watch::Answer(_) | Watch::Wait(_))| {};

const _: fn(Sum) -> Combined<Sum, Shared> = Shared::with;
const _: fn(Sum) -> Combined<Sum, Note> = Combined::new;
implements!(Combined<Sum, Shared>: StateMachine);
implements!(Shared: Portable + Clone + Default + Extension + Replicated + Restorable);
const _: [usize; 5] = [MAX_CLAIMS, MAX_NAME_BYTES, MAX_STATE_BYTES, MAX_VALUE_BYTES, MAX_WAITS];

const _: fn(&RaftNode) -> SharedClient = SharedClient::new;
const _: fn(&Remote) -> SharedClient = SharedClient::remote;
const _: fn(&SharedClient, Duration) -> SharedClient = SharedClient::lease;
const _: fn(&SharedClient, Duration) -> SharedClient = SharedClient::within;
const _: fn(&SharedClient, String) -> Map<u8> = SharedClient::map;
const _: fn(&SharedClient, String) -> Counter = SharedClient::counter;
const _: fn(&SharedClient, String) -> Queue<u8> = SharedClient::queue;
const _: fn(&SharedClient, String) -> Lock = SharedClient::lock;
implements!(SharedClient: Portable + Clone);

const _: fn(Operation<u8>) -> Result<u8, shared::Error> = Operation::wait;
implements!(Operation<u8>: Send + Unpin + Debug + Future<Output = Result<u8, shared::Error>>);

const _: fn(RequestError) -> shared::Error = shared::Error::Request;
const _: [fn(String) -> shared::Error; 2] = [shared::Error::Limit, shared::Error::Value];
const _: [shared::Error; 3] =
    [shared::Error::TimedOut, shared::Error::Lost, shared::Error::NoTicks];
implements!(shared::Error: Portable + Clone + Eq + std::error::Error + From<RequestError>);

const _: fn(&Map<u8>, Duration) -> Map<u8> = Map::expiring;
const _: fn(&Map<u8>, &str) -> Operation<Option<Versioned<u8>>> = Map::get;
const _: fn(&Map<u8>, &str, &u8) -> Operation<u64> = Map::put;
const _: fn(&Map<u8>, &str, Option<u64>, &u8) -> Operation<Option<u64>> = Map::compare_and_set;
const _: fn(&Map<u8>, &str) -> Operation<bool> = Map::remove;
const _: fn(&Map<u8>, &str, u64) -> Operation<bool> = Map::compare_and_remove;
const _: fn(&Map<u8>, u64) -> Operation<Changes<u8>> = Map::changes_since;
const _: fn(&Map<u8>, &str, u64) -> Operation<Changes<u8>> = Map::key_changes_since;
implements!(Map<u8>: Portable + Clone);
/// `Versioned` cannot get further fields.
const _: Versioned<u8> = Versioned { value: 0, version: 0_u64 };
implements!(Versioned<u8>: Portable + Clone + Eq);
fields!(Changes<u8> {
    version: u64, is_complete: bool, changed: BTreeMap<String, Versioned<u8>>,
    removed: BTreeSet<String>,
});
const _: fn(Changes<u8>, &mut BTreeMap<String, u8>) -> u64 = Changes::apply_to;
implements!(Changes<u8>: Portable + Clone + Eq);

const _: fn(&Counter, i64) -> Operation<i64> = Counter::add;
const _: fn(&Counter) -> Operation<i64> = Counter::get;
implements!(Counter: Portable + Clone);

const _: fn(&Queue<u8>, &u8) -> Operation<()> = Queue::push;
const _: fn(&Queue<u8>) -> Operation<Job<u8>> = Queue::take;
const _: fn(&Queue<u8>) -> Operation<usize> = Queue::waiting;
implements!(Queue<u8>: Portable + Clone);
const _: fn(&Job<u8>) -> u64 = Job::token;
const _: fn(&Job<u8>) -> Operation<()> = Job::lost;
const _: fn(Job<u8>) -> Operation<()> = Job::done;
implements!(Job<u8>: Portable + Deref<Target = u8>);

const _: fn(&Lock) -> Operation<LockGuard> = Lock::acquire;
const _: fn(&Lock) -> Operation<Option<LockGuard>> = Lock::try_acquire;
const _: fn(&Lock) -> Operation<Option<Owner>> = Lock::owner;
implements!(Lock: Portable + Clone);
const _: fn(&LockGuard) -> u64 = LockGuard::token;
const _: fn(&LockGuard) -> Operation<()> = LockGuard::lost;
const _: fn(LockGuard) -> Operation<()> = LockGuard::release;
implements!(LockGuard: Portable);
fields!(Owner { token: u64, member: Option<String> });
implements!(Owner: Portable + Clone + Eq);

#[cfg(feature = "sim")]
fields!(kontiki::sim::Faults { joins: u32, priorities: u32 });

/// Compiles if values need no further traits.
fn write_any<V: Serialize + DeserializeOwned + Send + 'static>(shared: &SharedClient, value: V) {
    let _ = (shared.map("map").put("key", &value), shared.queue("queue").push(&value));
    let _ = (shared.map::<V>("map").get("key"), shared.queue::<V>("queue").take());
}

/// `Endpoint` cannot get further required functions.
#[derive(Clone)]
struct Nowhere;

impl Endpoint for Nowhere {
    fn send(&self, _: Request) -> Result<Pending, RequestError> {
        Err(RequestError::Stopped)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Sum {
    total: i64,
    tags: BTreeMap<String, Tags>,
}

impl Replicated for Sum {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, amount: i64, _: &Entry) -> Result<i64, Fatal> {
        self.total += amount;
        Ok(self.total)
    }

    fn on_query(&self, query: &Value) -> Result<Value, BoxError> {
        Ok(if query == "tags" { json!(self.tags) } else { json!(self.total) })
    }

    /// Waits until the total has reached a number.
    fn on_watch(&self, query: &Value) -> Result<Watch, BoxError> {
        Ok(match self.total >= query.as_i64().ok_or("not a number")? {
            true => Watch::Answer(json!(self.total)),
            false => Watch::Wait(Topic::new("total")),
        })
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        vec![Topic::new("total")]
    }

    fn on_member_tags(&mut self, member: &str, tags: &Tags) {
        self.tags.insert(member.to_string(), tags.clone());
    }

    fn digest(&self) -> Option<u64> {
        Some(self.total as u64)
    }
}

/// An extension of a user. Its commands are `{"note": TEXT}`.
#[derive(Default, Serialize, Deserialize)]
struct Note(String);

impl Replicated for Note {
    type Command = BTreeMap<String, String>;
    type Reply = String;

    fn apply(&mut self, command: Self::Command, _: &Entry) -> Result<String, Fatal> {
        Ok(std::mem::replace(&mut self.0, command[Note::NAME].clone()))
    }
}

impl Extension for Note {
    const NAME: &'static str = "note";
}

struct Untyped;

impl StateMachine for Untyped {
    fn apply(&mut self, _: &Entry) -> Value {
        Value::Null
    }
    fn query(&self, _: &Value) -> Value {
        Value::Null
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
    fn on_member_tags(&mut self, _: &str, _: &Tags) {}
    fn watch(&self, _: &Value) -> Result<Watch, BoxError> {
        Ok(Watch::Wait(Topic::new(0)))
    }
    fn take_changes(&mut self) -> Vec<Topic> {
        Vec::new()
    }
    fn digest(&self) -> Option<u64> {
        None
    }
}

/// Returns the config of one voter, with timeouts that suit a busy machine.
fn config() -> Result<Config, Error> {
    let keys = json!({"tick_ms": 20, "request_timeout_ms": 60_000, "failure_timeout_ms": 30_000});
    Config::local(["a"])?.with(keys)
}

fn start(config: &Config, name: &str) -> Result<RaftNode, Error> {
    let node = RaftNode::new(config, name)?;
    node.start().map(|()| node)
}

fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn all_new_config_keys_are_accepted_with_their_lowest_and_highest_values() -> Result<(), BoxError> {
    let config: Config = serde_json::from_value(json!({"heartbeat_ms": "50ms", "nodes": {
        "a": {"ip": "127.0.0.1:1", "listen": "127.0.0.1:1", "priority": 0, "tags": {"zone": "1"}},
        "b": {"host": "127.0.0.1", "port": "2", "priority": 100},
        "c": "127.0.0.1:3",
    }}))?;
    let lowest = json!({
        "compare_every_ms": 100, "accept_skipped_until": 0, "remote_clients": "none",
        "accept_joins": false, "segmentation_offload": false, "founding": "majority",
    });
    let highest = json!({
        "compare_every_ms": 2_592_000_000_u64, "accept_skipped_until": 1_000_000_000,
        "remote_clients": "all", "accept_joins": true, "remove_after_ms": 2_592_000_000_u64,
        "segmentation_offload": true, "bootstrap": "never", "max_feature_level": 2,
    });
    let others = json!({"remote_clients": "status", "remove_after_ms": 100});
    for keys in [lowest, highest, others] {
        config.clone().with(keys)?;
    }
    assert_eq!(config.address("c").map(ToString::to_string).as_deref(), Some("127.0.0.1:3"));
    assert_eq!(config.node_dir("c"), None);
    Ok(())
}

#[test]
fn members_and_remote_clients_share_maps_and_counters() -> Result<(), BoxError> {
    let config = config()?.state_machine(|_| Shared::default());
    let node = start(&config, "a")?;
    let (member, remote) = (SharedClient::new(&node), Remote::connect(&config)?);
    let remote = SharedClient::remote(&remote);
    let (map, other) = (member.map::<u32>("map"), remote.map::<u32>("map"));

    let first = map.put("a", &1).wait()?;
    assert_eq!(other.get("a").wait()?, Some(Versioned { value: 1, version: first }));
    assert_eq!(other.compare_and_set("a", None, &2).wait()?, None);
    let second = other.compare_and_set("a", Some(first), &2).wait()?.ok_or("not written")?;
    let mut copy = BTreeMap::new();
    let version = other.changes_since(0).wait()?.apply_to(&mut copy);
    assert_eq!(copy, BTreeMap::from([("a".to_string(), 2)]));
    assert!(!map.compare_and_remove("a", first).wait()?);
    assert!(map.compare_and_remove("a", second).wait()? && !map.remove("a").wait()?);
    assert!(other.key_changes_since("a", version).wait()?.removed.contains("a"));
    map.expiring(Duration::from_millis(50)).put("short", &3).wait()?;
    until("the expiry", || map.get("short").wait() == Ok(None));

    let long_key = "k".repeat(MAX_NAME_BYTES + 1);
    assert!(matches!(map.put(&long_key, &1).wait(), Err(shared::Error::Limit(_))));
    member.map("map").put("text", &"text".to_string()).wait()?;
    assert!(matches!(map.get("text").wait(), Err(shared::Error::Value(_))));

    assert_eq!(member.counter("counter").add(5).wait()?, 5);
    assert_eq!(block_on(remote.counter("counter").add(-7))??, -2);
    assert_eq!(member.counter("counter").get().wait()?, -2);
    Ok(())
}

#[test]
fn members_and_remote_clients_share_locks_and_queues() -> Result<(), BoxError> {
    let config = config()?.state_machine(|_| Shared::with(Sum::default()));
    let node = start(&config, "a")?;
    let member = SharedClient::new(&node);
    let remote = SharedClient::remote(&Remote::connect(&config)?).lease(Duration::from_secs(600));

    let guard = member.lock("lock").acquire().wait()?;
    let (token, owner) = (guard.token(), remote.lock("lock").owner().wait()?.ok_or("no owner")?);
    assert_eq!((owner.token, owner.member.as_deref()), (token, Some("a")));
    assert!(remote.lock("lock").try_acquire().wait()?.is_none());
    let hurried = remote.within(Duration::from_millis(100));
    assert_eq!(hurried.lock("lock").acquire().wait().err(), Some(shared::Error::TimedOut));
    let waiting = remote.lock("lock").acquire();
    guard.release().wait()?;
    let guard = waiting.wait()?;
    assert!(guard.token() > token);
    assert_eq!(member.lock("lock").owner().wait()?.ok_or("no owner")?.member, None);
    drop(guard);

    let queue = remote.queue::<String>("queue");
    for job in ["first", "second"] {
        queue.push(&job.to_string()).wait()?;
    }
    let job = queue.take().wait()?;
    assert_eq!((job.as_str(), queue.waiting().wait()?), ("first", 1));
    drop(job);
    until("the return of the job", || queue.waiting().wait() == Ok(2));
    let job = member.queue::<String>("queue").take().wait()?;
    assert_eq!(*job, "first");
    job.done().wait()?;
    assert_eq!(Client::<Sum>::new(&node).command(4).wait()?, 4);

    let guard = member.lock("lock").acquire().wait()?;
    node.stop();
    Ok(guard.lost().wait()?)
}

#[test]
fn a_remote_client_sends_requests_and_saves_a_backup() -> Result<(), BoxError> {
    let config = config()?.state_machine(|_| Combined::<Sum, Note>::new(Sum::default()));
    let node = start(&config, "a")?;
    let remote = Remote::connect(config)?;
    let client: Client<Sum, Remote> = Client::remote(&remote);
    let watch = client.watch::<i64>(&5);
    assert_eq!(client.command_once("id", 2).wait()?, 2);
    let local = Client::<Sum>::new(&node);
    let _pending = local.command(3);
    assert_eq!(local.after_commands().ask::<i64>("total").wait()?, 5);
    assert_eq!(watch.wait()?, 5);
    remote.client_request(json!({"note": "old"}))?.wait()?;
    assert_eq!(remote.client_request(json!({"note": "new"}))?.wait()?.value, "old");
    assert_eq!(remote.client_request(Request::compare_states())?.wait()?.value["equal"][0], "a");

    until("the status and the metrics", || {
        let is_ready = |it: &Status| json!(it)["health"]["kind"] == "ready";
        let names = ["kontiki_diverged", "kontiki_different_states"];
        remote.statuses()["a"].as_ref().is_ok_and(is_ready)
            && remote.metrics()["a"].as_ref().is_ok_and(|it| names.iter().all(|n| it.contains(n)))
    });
    let backup = env::temp_dir().join(format!("kontiki-released-backup-{}", process::id()));
    assert!(remote.backup(&backup, |_bytes: u64, _total: u64| {})?.is_complete);
    assert!(inspect_summary(&backup, &mut io::sink())?);
    Ok(fs::remove_dir_all(backup)?)
}

#[test]
fn a_worker_joins_with_its_tags() -> Result<(), BoxError> {
    let config = config()?.with(json!({"accept_joins": true}))?.state_machine(|_| Sum::default());
    let voter = start(&config, "a")?;
    let address: SocketAddr = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    let _worker = start(&config.join_as("w", address)?.tags("w", [("zone", "1")])?, "w")?;
    until("the tags of the worker", || {
        let tags = Client::<Sum>::new(&voter).ask::<Value>("tags").wait();
        tags.is_ok_and(|tags| tags["w"]["zone"] == "1")
    });
    Ok(())
}
