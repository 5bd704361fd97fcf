//! Uses each public item, config key and metric of release 0.1.0. It compiles and passes with that
//! release (`.ci/build-release`) and with every later one, so never change it.
#![allow(dead_code, deprecated, clippy::all)]

use std::any::Any;
use std::convert::Infallible;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs, process, thread};

use crossbeam_channel::Receiver;
#[allow(unused_imports)]
use kontiki::guide::{
    architecture, async_runtimes, comparison, configuration, containers, failure_detector,
    getting_started, membership, operations, performance, requests, security, shutdown,
    state_machines, testing, troubleshooting,
};
use kontiki::{
    BoxError, Client, Codec, Config, Entry, Error, Event, Export, Fatal, Health, Histogram,
    Liveness, MemberRole, MemberStatus, Metric, MetricValue, NodeAddress, Pending, PendingReply,
    RaftNode, Replicated, Reply, Request, RequestError, Restorable, Role, StateMachine, StateView,
    Status, export, inspect, prometheus,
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

trait Shared: Send + Sync + Unpin {}
impl<T: Send + Sync + Unpin> Shared for T {}

trait Plain: Shared + UnwindSafe + RefUnwindSafe {}
impl<T: Shared + UnwindSafe + RefUnwindSafe> Plain for T {}

const _: fn(Pending) -> Result<Reply, RequestError> = Pending::wait;
const _: fn(&mut Pending, Duration) -> Result<Option<Reply>, RequestError> = Pending::wait_timeout;
const _: fn(&mut Pending) -> Result<Option<Reply>, RequestError> = Pending::try_reply;
implements!(Pending: Shared + Future<Output = Result<Reply, RequestError>> + Debug);

fields!(Reply { index: u64, term: u64, value: Value, value_kept: bool, age: Option<Duration> });
const _: fn(&Reply) -> &[u8] = Reply::bytes;
implements!(Reply: Plain + Clone + Debug + PartialEq);

const _: fn(Request, Duration) -> Request = Request::within;
implements!(Request: Shared + Clone + From<Counter> + Debug);

const _: fn(Config, Duration) -> Result<Config, Error> = Config::heartbeat;
const _: fn(Config, Duration, Duration) -> Result<Config, Error> = Config::election_timeout;
const _: fn(Config, Duration) -> Result<Config, Error> = Config::failure_timeout;
const _: fn(Config, Duration) -> Result<Config, Error> = Config::request_timeout;
const _: fn(Config, u32) -> Config = Config::program_version;
const _: fn(Config, Value) -> Result<Config, Error> = Config::with;
const _: fn(&Config) -> Receiver<Event> = Config::events;
implements! {
    Config: Shared + Debug + From<&'static Config> + TryFrom<Value> + TryFrom<&'static Value>
        + TryFrom<&'static str> + TryFrom<String> + TryFrom<&'static String>
        + TryFrom<&'static Path> + TryFrom<PathBuf> + TryFrom<&'static PathBuf> + Clone
}

fields!(Entry { index: u64, term: u64 });
const _: fn(Entry, u32) -> Entry = Entry::with_program_version;
const _: fn(&Entry) -> u32 = Entry::program_version;
const _: fn(&Entry) -> Option<&str> = Entry::id;
const _: fn(&Entry) -> &str = Entry::json;
const _: fn(&Entry) -> &[u8] = Entry::bytes;
const _: fn(&Entry) -> Value = Entry::value;
implements!(Entry: Plain + Clone + Eq + Debug);

variant!(Error::Config { key: String, problem: String, remedy: String });
variant!(Error::Io { doing: String, source: io::Error });
variant!(Error::Storage { file: String, offset: u64, problem: String, remedy: String });
variant!(Error::Machine { source: BoxError });
variant!(Error::Failed { reason: String });
implements!(Error: Shared + std::error::Error + From<Infallible>);

const _: RequestError = RequestError::NotStarted;
const _: RequestError = RequestError::Stopped;
variant!(RequestError::Failed { reason: String });
const _: RequestError = RequestError::Forked;
const _: RequestError = RequestError::InCallback;
variant!(RequestError::Busy { limit: usize });
variant!(RequestError::TooLarge { bytes: usize, limit: usize });
variant!(RequestError::Invalid { reason: String });
variant!(RequestError::Unavailable { reason: String });
variant!(RequestError::Refused { reason: String });
variant!(RequestError::NotFound { id: String });
variant!(RequestError::NoReply { index: u64, reason: String });
const _: RequestError = RequestError::Unknown;
const _: fn(&RequestError) -> bool = RequestError::is_retryable;
implements!(RequestError: Plain + Clone + Eq + std::error::Error);

variant!(Event::Role { node: String, term: u64, role: Role });
variant!(Event::Leader { node: String, term: u64, leader: Option<String> });
variant!(Event::Members { node: String, index: u64, voters: Vec<String>, learners: Vec<String> });
variant!(Event::MemberUp { node: String, member: String, index: u64 });
variant!(Event::MemberDown { node: String, member: String, index: u64 });
variant!(Event::Snapshot { node: String, index: u64, received: bool });
variant!(Event::Shortage { node: String, reason: Option<String> });
variant!(Event::Missed { node: String, count: u64 });
const _: fn(&Event) -> &str = Event::node;
implements!(Event: Plain + Clone + Debug + Eq);

fields!(Export { last_term: u64, last_index: u64, is_complete: bool });
implements!(Export: Plain + Clone + Debug + Eq + Display);

const _: Health = Health::Ready;
const _: Health = Health::Stopped;
variant!(Health::Starting { waiting_for: Vec<String> });
variant!(Health::CatchingUp { entries: u64 });
variant!(Health::NoQuorum { unreachable: Vec<String> });
const _: Health = Health::Stuck;
const _: Health = Health::Busy;
const _: Health = Health::Removed;
variant!(Health::Failed { reason: String });
const _: fn(&Health) -> bool = Health::is_ready;
const _: fn(&Health) -> bool = Health::is_alive;
implements!(Health: Plain + Clone + Debug + Eq + Display);

const _: fn(SocketAddr) -> NodeAddress = NodeAddress::Ip;
const _: fn(String, u16) -> NodeAddress = NodeAddress::Host;
const _: fn(&NodeAddress) -> Option<SocketAddr> = NodeAddress::socket_addr;
const _: fn(&NodeAddress) -> u16 = NodeAddress::port;
implements! {
    NodeAddress: Plain + Clone + Debug + Ord + Hash + Display + PartialEq<SocketAddr>
        + From<SocketAddr> + From<SocketAddrV4> + From<SocketAddrV6> + From<(IpAddr, u16)>
        + From<(Ipv4Addr, u16)> + From<(Ipv6Addr, u16)> + From<([u8; 4], u16)>
        + From<([u16; 8], u16)> + From<(&'static str, u16)> + From<(String, u16)>
        + From<&'static str> + From<String>
}

fields!(Metric {
    name: &'static str, help: &'static str, labels: Vec<(&'static str, String)>,
    value: MetricValue,
});
implements!(Metric: Plain + Clone + Debug + PartialEq);

const _: fn(u64) -> MetricValue = MetricValue::Counter;
const _: fn(f64) -> MetricValue = MetricValue::Gauge;
const _: fn(Histogram) -> MetricValue = MetricValue::Histogram;
implements!(MetricValue: Plain + Clone + Debug + PartialEq);
const _: fn(&[Status]) -> String = prometheus;

const _: fn(&RaftNode) -> Result<(), Error> = RaftNode::start;
const _: fn(&RaftNode) = RaftNode::stop;
const _: fn(&RaftNode) -> Status = RaftNode::check_committed_entry;
implements!(RaftNode: Shared + Clone + Debug);

fields!(Histogram { buckets: Vec<(f64, u64)>, sum_seconds: f64 });
const _: fn(&Histogram) -> u64 = Histogram::count;
const _: fn(&Histogram, f64) -> Option<f64> = Histogram::quantile;
implements!(Histogram: Plain + Clone + Debug + PartialEq);

implements!(Fatal: Shared + Debug + Display);

fields!(Liveness { up: bool, index: u64 });
const _: fn(bool, u64) -> Liveness = Liveness::new;
implements!(Liveness: Plain + Copy + Debug + Eq);

const _: MemberRole = MemberRole::Voter;
const _: MemberRole = MemberRole::PromotingLearner;
const _: MemberRole = MemberRole::Learner;
implements!(MemberRole: Plain + Copy + Debug + Ord + Hash);

fields!(MemberStatus {
    name: String, address: NodeAddress, role: MemberRole, node_id: Option<u64>,
    liveness: Option<Liveness>, heard_ago: Option<Duration>, suspected: bool,
    lag_entries: Option<u64>, round_trip: Option<Duration>,
});
const _: fn(&MemberStatus) -> bool = MemberStatus::is_voter;
const _: fn(&MemberStatus) -> bool = MemberStatus::is_up;
implements!(MemberStatus: Plain + Clone + Debug + Eq);

const _: Role = Role::Stopped;
const _: Role = Role::Uninitialized;
const _: Role = Role::Removed;
const _: Role = Role::Learner;
const _: Role = Role::Follower;
const _: Role = Role::PreCandidate;
const _: Role = Role::Candidate;
const _: Role = Role::Leader;
implements!(Role: Plain + Copy + Debug + Eq + Hash + Display);

fields!(Status {
    node: String, role: Role, term: u64, leader: Option<String>, entry: Option<Entry>,
    members: Vec<MemberStatus>, node_id: u64, quorum_ago: Option<Duration>,
    fencing_token: Option<u64>, waiting_for: Vec<String>, voted_for: Option<String>,
    commit_index: u64, commit_stalled_for: Option<Duration>, applied_index: u64,
    state_age: Option<Duration>, last_index: u64, election_in: Option<Duration>,
    program_version: u32, pending_requests: usize,
});
const _: fn(&Status) -> bool = Status::has_rejoined;
const _: fn(&Status) -> Health = Status::health;
const _: fn(&Status) -> Option<usize> = Status::failure_tolerance;
const _: fn(&Status) -> Vec<Metric> = Status::metrics;
const _: fn(&Status) -> bool = Status::is_voter;
implements!(Status: Plain + Clone + Debug + Display);

implements!(Client<Counter>: Shared + Clone + Debug);

implements!(PendingReply<i64>: Shared + Future<Output = Result<i64, RequestError>> + Debug);

const _: fn(Box<dyn std::error::Error + Send + Sync>) -> BoxError = |error| error;
const _: fn(Box<dyn FnOnce(&mut dyn Write) -> Result<(), BoxError> + Send>) -> StateView =
    |view| view;

/// These enums cannot get further variants.
fn match_all(role: MemberRole, address: NodeAddress) {
    let (MemberRole::Voter | MemberRole::PromotingLearner | MemberRole::Learner) = role;
    let (NodeAddress::Ip(_) | NodeAddress::Host(..)) = address;
}

// The arguments of the following functions have exactly the bounds of the release, so a stricter
// bound does not compile.

fn requests<T: Serialize + ?Sized>(
    value: &T,
    owned: impl Serialize,
    bytes: impl AsRef<[u8]>,
    text: impl Into<String> + Copy,
    address: impl Into<NodeAddress> + Copy,
) -> [Request; 10] {
    let _: Result<Entry, serde_json::Error> = Entry::new::<T>(1_u64, 1_u64, value);
    [
        Request::from(owned),
        Request::command::<T>(value).id(text),
        Request::bytes(bytes),
        Request::query::<T>(value),
        Request::local::<T>(value),
        Request::lookup(text),
        Request::add_member(text, address),
        Request::add_learner(text, address),
        Request::remove_member(text),
        Request::transfer_leadership(text),
    ]
}

fn parse<'a, T: Deserialize<'a>>(entry: &'a Entry, reply: &'a Reply) {
    let _: [Result<T, serde_json::Error>; 2] = [entry.parse::<T>(), reply.parse::<T>()];
}

fn configs<N: Into<String>, A: Into<NodeAddress>, M: StateMachine>(
    nodes: impl IntoIterator<Item = (N, A)>,
    names: impl IntoIterator<Item = N>,
    path: impl AsRef<Path> + Copy,
    (name, address): (impl Into<String>, SocketAddr),
    create: impl Fn(&str) -> M + Send + Sync + 'static,
    on_commit: impl Fn(&str, &Entry) + Send + Sync + 'static,
) -> Result<Config, Error> {
    let _: [Result<Config, Error>; 2] = [Config::load(path), Config::local::<N>(names)];
    let config = Config::new::<N, A>(nodes)?.listen_at(name, address).on_commit(on_commit);
    let _: Vec<&str> = config.names().collect();
    config
        .state_machine(create)
        .state_machine(|_| Box::new(Untyped) as Box<dyn StateMachine>)
        .state_machine(|_| io::Result::Ok(Counter(0)))
        .state_machine(|_| Ok::<Box<dyn StateMachine>, BoxError>(Box::new(Untyped)))
        .data_dir(path)
}

fn node<C: TryInto<Config>>(config: C, request: impl Into<Request>) -> Result<(), Error>
where
    Error: From<C::Error>,
{
    let _: Result<Pending, RequestError> = RaftNode::new::<C>(config, "a")?.client_request(request);
    Ok(())
}

fn files(path: impl AsRef<Path> + Copy, out: &mut impl Write, error: impl Into<BoxError>) -> Fatal {
    let _: Result<Export, Error> = export(path, path);
    let _: io::Result<bool> = inspect(path, out);
    Fatal::new(error)
}

fn queries<M: StateMachine, R: Send + 'static>(
    node: &RaftNode,
    [query, local]: [impl FnOnce(&M) -> R + Send + 'static; 2],
    condition: impl FnMut(&M) -> Option<R> + Send + 'static,
) -> Result<R, RequestError> {
    let client: Client<M> = Client::new(node).within(Duration::ZERO).clone();
    let _: &RaftNode = client.node();
    let _: PendingReply<R> = client.query(query);
    let _: PendingReply<(R, Option<Duration>)> = client.local(local);
    client.wait_until(condition).wait()
}

fn commands<M: Replicated>(
    client: &Client<M>,
    id: impl Into<String>,
    [first, second]: [M::Command; 2],
) -> [Result<M::Reply, RequestError>; 2] {
    let replies: [PendingReply<M::Reply>; 2] =
        [client.command(first), client.command_once(id, second)];
    replies.map(PendingReply::wait)
}

fn codec<T: Codec>() {
    let _: fn(&T) -> Result<Vec<u8>, BoxError> = T::encode;
    let _: fn(&[u8]) -> Result<T, BoxError> = T::decode;
}

fn restorable<T: Restorable + ?Sized>() {
    let _: fn(&T) -> Result<Vec<u8>, BoxError> = T::save_snapshot;
    let _: fn(&T) -> Result<StateView, BoxError> = T::state_view;
    let _: fn(&mut T, &[u8]) -> Result<(), BoxError> = T::load_snapshot;
    let _: fn(&mut T, &mut dyn Read) -> Result<(), BoxError> = T::load_snapshot_from;
}

fn replicated<M: Replicated>() {
    let _: fn(&mut M, M::Command, &Entry) -> Result<M::Reply, Fatal> = Replicated::apply;
    let _: fn(&mut M, &str, Liveness) = Replicated::on_liveness_change;
    let _: fn(&mut M, Duration, u64) = Replicated::on_tick;
    let _: fn(&M) -> u64 = Replicated::applied;
    let _: fn(&mut M, u64) -> Result<bool, BoxError> = Replicated::persist;
    let _ = (codec::<M::Command>, codec::<M::Reply>, restorable::<M>, state_machine::<M>);
}

fn state_machine<M: StateMachine + ?Sized>() {
    fn is_any<T: Any + Send + ?Sized>() {}
    is_any::<M>();
    let _: fn(&mut M, &Entry) -> Value = M::apply;
    let _: fn(&mut M, &str, Liveness) = M::on_liveness_change;
    let _: fn(&mut M, Duration, u64) = M::on_tick;
    let _: fn(&M, &Value) -> Value = M::query;
    let _: fn(&M) -> Result<Vec<u8>, BoxError> = M::snapshot;
    let _: fn(&M) -> Result<StateView, BoxError> = M::state_view;
    let _: fn(&mut M, u64) -> Result<bool, BoxError> = M::persist;
    let _: fn(&mut M, &[u8]) -> Result<(), BoxError> = M::restore;
    let _: fn(&mut M, &mut dyn Read) -> Result<(), BoxError> = M::restore_from;
    let _: fn(&M) -> u64 = M::applied;
}

fn blanket_implementations<T: Serialize + DeserializeOwned>() {
    let _ = (codec::<T>, restorable::<T>);
}

const _: [fn(); 2] = [state_machine::<dyn StateMachine>, restorable::<dyn Restorable>];
const _: Option<&dyn Replicated<Command = i64, Reply = i64>> = None;

// The following types implement only the required functions, so a further one does not compile.

#[derive(Serialize, Deserialize)]
struct Counter(i64);

impl Replicated for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, amount: i64, _: &Entry) -> Result<i64, Fatal> {
        self.0 += amount;
        Ok(self.0)
    }
}

/// A state and a command without serde. The cell makes it `Send`, but not `Sync`.
struct Raw(std::cell::Cell<()>);

impl Replicated for Raw {
    type Command = Raw;
    type Reply = Raw;

    fn apply(&mut self, command: Raw, _: &Entry) -> Result<Raw, Fatal> {
        Ok(command)
    }
}

impl Codec for Raw {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn decode(_: &[u8]) -> Result<Raw, BoxError> {
        Ok(Raw(().into()))
    }
}

impl Restorable for Raw {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn load_snapshot(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

struct Untyped;

impl StateMachine for Untyped {
    fn apply(&mut self, entry: &Entry) -> Value {
        entry.value()
    }

    fn query(&self, query: &Value) -> Value {
        query.clone()
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

#[test]
fn all_config_keys_are_accepted_with_their_lowest_and_highest_values() -> Result<(), Error> {
    let config = Config::try_from(json!({"nodes": {
        "a": {"ip": "127.0.0.1", "port": 1, "role": "voter"},
        "b": {"host": "b.example", "port": "65535", "role": "learner"},
    }}))?;
    let (secret, other_secret) = ("0123456789abcdef".repeat(4), "fedcba9876543210".repeat(4));
    let lowest = json!({
        "cluster": "a", "program_version": 0, "max_feature_level": 1, "data_dir": "data",
        "secret": secret, "heartbeat_ms": 1, "election_timeout_ms": [2, 3],
        "failure_timeout_ms": 20, "request_timeout_ms": 1, "tick_ms": 10, "snapshot_every": 1,
        "snapshot_every_bytes": 100_000, "snapshot_bytes_per_second": 100_000,
        "max_value_bytes": 1, "datagram_bytes": 512, "socket_buffer_bytes": 200_000,
        "busy_poll_us": 0, "inline_apply_ms": 0, "bootstrap": "all",
    });
    let terabyte = 1_000_000_000_000_u64;
    let highest = json!({
        "cluster": "a".repeat(64), "program_version": u32::MAX, "max_feature_level": u32::MAX,
        "secret": [secret, other_secret], "heartbeat_ms": 60_000,
        "election_timeout_ms": [540_000, 600_000], "failure_timeout_ms": 600_000,
        "request_timeout_ms": 3_600_000, "tick_ms": 3_600_000, "snapshot_every": 1_000_000_000,
        "snapshot_every_bytes": terabyte, "snapshot_bytes_per_second": terabyte,
        "max_value_bytes": 16 << 20, "datagram_bytes": 60_000,
        "socket_buffer_bytes": 1_000_000_000, "busy_poll_us": 1000, "inline_apply_ms": 30_000,
        "bootstrap": "majority",
    });
    for keys in [lowest, highest, json!({"secret_file": "cluster.key"})] {
        config.clone().with(keys)?;
    }
    Config::try_from(json!({"a": {"ip": "::1", "port": "5565"}})).map(drop)
}

/// The metrics, without the prefix `kontiki_`, each with its label after a colon.
const METRICS: &str = "up ready has_rejoined is_leader has_leader term commit_index applied_index \
    last_index commit_stalled_seconds pending_requests program_version failure_tolerance \
    quorum_age_seconds state_age_seconds peer_up:peer peer_contact_seconds:peer \
    peer_lag_entries:peer peer_round_trip_seconds:peer leader_changes_total \
    snapshot_failures_total codec_failures_total write_seconds apply_seconds request_seconds:kind \
    requests_failed_total:kind datagrams_total:event disk_bytes disk_free_bytes";

#[test]
fn a_cluster_reports_all_metrics() -> Result<(), BoxError> {
    let folder = env::temp_dir().join(format!("kontiki-released-program-{}", process::id()));
    let config = Config::local(["a", "b"])?.data_dir(&folder)?.state_machine(|_| Counter(0));
    let nodes = [RaftNode::new(&config, "a")?, RaftNode::new(&config, "b")?];
    nodes.iter().try_for_each(RaftNode::start)?;
    assert_eq!(Client::<Counter>::new(&nodes[0]).command(2).wait()?, 2);

    let mut missing: Vec<&str> = METRICS.split(' ').collect();
    missing.retain(|name| cfg!(unix) || *name != "disk_free_bytes");
    let deadline = Instant::now() + Duration::from_secs(20);
    while !missing.is_empty() {
        assert!(Instant::now() < deadline, "no node reports {missing:?}");
        for metric in nodes.iter().flat_map(|node| node.check_committed_entry().metrics()) {
            let name = metric.name.trim_start_matches("kontiki_");
            let labels = metric.labels.iter().map(|(label, _)| format!("{name}:{label}"));
            let found: Vec<String> = labels.chain([name.to_string()]).collect();
            missing.retain(|wanted| !found.iter().any(|found| found == wanted));
        }
        thread::sleep(Duration::from_millis(10));
    }
    drop(nodes);
    Ok(fs::remove_dir_all(folder)?)
}

#[cfg(feature = "sim")]
mod sim {
    use std::borrow::Borrow;

    use kontiki::sim::linearizability::{
        Call, Cell, CellAnswer, CellOperation, CellState, CheckResult, First, MAX_WORK, Model,
        check_cell, check_cell_within, check_cells, check_within,
    };
    use kontiki::sim::{
        FalsePositiveReport, FalsePositiveRun, Faults, MAX_NODES, MAX_VOTERS, OneWay, Report,
        SimRng, Simulation, Violation, WanReport, WanRun, linearizability,
    };

    use super::*;

    /// Compiles if the variant has these fields and no others.
    macro_rules! closed_variant {
        ($type:ident::$variant:ident { $($name:ident: $field:ty),+ }) => {
            const _: fn($($field),+) -> $type = |$($name),+| $type::$variant { $($name),+ };
        };
    }

    implements!(Cell: Plain + Debug + Model);

    const _: CellAnswer = CellAnswer::Done;
    const _: fn(Option<u64>) -> CellAnswer = CellAnswer::Was;
    const _: fn(Option<u64>) -> CellAnswer = CellAnswer::Value;
    closed_variant!(CellAnswer::Settled { index: u64, previous: Option<u64> });
    closed_variant!(CellAnswer::Found { index: u64 });
    const _: CellAnswer = CellAnswer::Missing;
    implements!(CellAnswer: Plain + Copy + Debug + Eq + Hash + Display);

    const _: fn(u64) -> CellOperation = CellOperation::Write;
    closed_variant!(CellOperation::Swap { expected: Option<u64>, value: u64 });
    const _: CellOperation = CellOperation::Read;
    closed_variant!(CellOperation::Once { value: u64 });
    const _: CellOperation = CellOperation::Lookup;
    implements!(CellOperation: Plain + Copy + Debug + Eq + Hash + Display);

    fields!(CellState { value: Option<u64>, first: Option<First> });
    implements!(CellState: Plain + Copy + Debug + Default + Eq + Hash);

    fields!(First { index: Option<u64>, previous: Option<u64> });
    implements!(First: Plain + Copy + Debug + Eq + Hash);
    const _: fn(&[Call<CellOperation, CellAnswer>]) -> CheckResult = check_cell;
    const _: fn(&[Call<CellOperation, CellAnswer>], u64) -> CheckResult = check_cell_within;
    const _: u64 = MAX_WORK;

    fields!(Call<u8, u16> {
        client: usize, operation: u8, called: u64, answered: Option<(u64, u16)>,
    });
    implements!(Call<u8, u16>: Plain + Copy + Debug + Eq);

    closed_variant!(CheckResult::Linearizable { order: Vec<usize> });
    closed_variant!(CheckResult::NotLinearizable { placed: Vec<usize>, stuck: Vec<usize> });
    closed_variant!(CheckResult::Undecided { limit: u64 });
    const _: fn(&CheckResult) -> bool = CheckResult::is_linearizable;
    implements!(CheckResult: Plain + Clone + Debug + Eq);

    fields!(FalsePositiveReport {
        false_positives: u64,
        leaders: u64,
        leadership: Duration,
        steps: u64,
    });
    implements!(FalsePositiveReport: Plain + Clone + Debug + Eq);

    const _: fn(u64) -> FalsePositiveRun = FalsePositiveRun::new;
    const _: fn(FalsePositiveRun, usize, usize) -> FalsePositiveRun = FalsePositiveRun::members;
    const _: fn(FalsePositiveRun, u32) -> FalsePositiveRun = FalsePositiveRun::loss_permille;
    const _: fn(FalsePositiveRun, u32) -> FalsePositiveRun = FalsePositiveRun::overload;
    const _: fn(FalsePositiveRun, OneWay) -> FalsePositiveRun = FalsePositiveRun::one_way;
    const _: fn(FalsePositiveRun, Duration) -> Result<FalsePositiveReport, Violation> =
        FalsePositiveRun::run;
    implements!(FalsePositiveRun: Plain + Clone + Debug);

    const _: OneWay = OneWay::BetweenFollowers;
    const _: OneWay = OneWay::ToTheLeader;
    implements!(OneWay: Plain + Copy + Debug + Eq);

    fields!(Faults {
        delay: (Duration, Duration),
        delay_permille: u32,
        max_extra_delay: Duration,
        loss_permille: u32,
        duplicate_permille: u32,
        corrupt_permille: u32,
        short_timeout_permille: u32,
        max_pause: Duration,
        max_write: Duration,
        max_apply: Duration,
        interval: Duration,
        partitions: u32,
        isolations: u32,
        one_way: u32,
        flaps: u32,
        link_repairs: u32,
        stops: u32,
        crashes: u32,
        memory_losses: u32,
        pauses: u32,
        clock_jumps: u32,
        clock_rates: u32,
        disk_hangs: u32,
        disk_failures: u32,
        full_disks: u32,
        additions: u32,
        removals: u32,
        transfers: u32,
        disk_rollbacks: u32,
        mtu_changes: u32,
        slow_machines: u32,
        address_changes: u32,
        slow_links: u32,
        unreadable_snapshots: u32,
        snapshot_errors: u32,
        upgrades: u32,
        name_service_faults: u32,
    });
    const _: Faults = Faults::NONE;
    const _: fn(u64) -> Faults = Faults::of_seed;
    implements!(Faults: Plain + Clone + Debug + Eq);

    fields!(Report {
        seed: u64,
        steps: u64,
        faults: u64,
        requests: u64,
        answered: u64,
        unknown: u64,
        committed: u64,
        leaders: u64,
        changes: u64,
        resumed_snapshots: u64,
        fetched_chunks: u64,
        torn_snapshots: u64,
        stopped: bool,
        duration: Duration,
        recovery: Duration,
        digest: u64,
    });
    implements!(Report: Plain + Clone + Debug + Eq);

    fields!(Violation {
        seed: u64, at: Duration, node: Option<String>, property: &'static str,
        source: &'static str, what: String,
    });
    implements!(Violation: Plain + Clone + Eq + std::error::Error);

    const _: fn(u64) -> SimRng = SimRng::new;
    const _: fn(&mut SimRng, u64, u64) -> u64 = SimRng::between;
    const _: fn(&mut SimRng, u32) -> bool = SimRng::permille;
    implements!(SimRng: Plain + Clone + Debug);

    fields!(WanReport { failed: u64, datagrams: u64, elections: u64 });
    const _: fn(&WanReport) -> usize = WanReport::commits;
    const _: fn(&WanReport, usize) -> Duration = WanReport::latency;
    const _: fn(&WanReport) -> f64 = WanReport::percent_of_window;
    implements!(WanReport: Plain + Clone + Debug);

    const _: Duration = WanRun::ROUND_TRIP;
    const _: fn(u64) -> WanRun = WanRun::new;
    const _: fn(WanRun, u32) -> WanRun = WanRun::loss_permille;
    const _: fn(WanRun, usize) -> WanRun = WanRun::outstanding;
    const _: fn(WanRun, Duration) -> WanReport = WanRun::run;
    implements!(WanRun: Plain + Clone + Debug);
    const _: usize = MAX_VOTERS;
    const _: usize = MAX_NODES;

    const _: fn(u64) -> Simulation = Simulation::new;
    const _: fn(u64) -> Simulation = Simulation::of_members;
    const _: fn(Simulation, bool) -> Simulation = Simulation::sealed;
    const _: fn(Simulation, usize) -> Simulation = Simulation::voters;
    const _: fn(Simulation, usize) -> Simulation = Simulation::learners;
    const _: fn(Simulation, usize) -> Simulation = Simulation::spares;
    const _: fn(Simulation) -> Simulation = Simulation::allow_majority_memory_loss;
    const _: fn(Simulation, bool) -> Simulation = Simulation::disks;
    const _: fn(Simulation, u64) -> Simulation = Simulation::snapshot_every;
    const _: fn(Simulation, Option<Duration>) -> Simulation = Simulation::ticks;
    const _: fn(Simulation, Faults) -> Simulation = Simulation::faults;
    const _: fn(Simulation, Duration) -> Simulation = Simulation::fault_phase;
    const _: fn(Simulation, usize) -> Simulation = Simulation::clients;
    const _: fn(&Simulation) -> String = Simulation::describe;
    const _: fn(Simulation) -> Result<Report, Violation> = Simulation::run;
    implements!(Simulation: Unpin);

    /// These types cannot get further variants or fields. `Faults` can get further fields.
    fn match_all(answer: CellAnswer, operation: CellOperation, call: Call<CellState, First>) {
        use CellAnswer::{Done, Found, Missing, Settled, Value, Was};
        use CellOperation::{Lookup, Once, Read, Swap, Write};
        let (Done | Was(_) | Value(_) | Settled { .. } | Found { .. } | Missing) = answer;
        let (Write(_) | Swap { .. } | Read | Once { .. } | Lookup) = operation;
        let Call { client: _, operation, called: _, answered } = call;
        let CellState { value: _, first: _ } = operation;
        let _ = answered.map(|(_, First { index, previous })| (index, previous));
        let _ = (Cell, Faults { crashes: 1, ..Faults::NONE });
    }

    fn simulation<M: StateMachine, C: Serialize>(
        create: impl Fn(&str) -> M + 'static,
        command: impl Fn(&mut SimRng) -> C + 'static,
        query: impl Fn(&mut SimRng) -> Value + 'static,
        trace: impl FnMut(&str) + 'static,
    ) -> Simulation {
        Simulation::new(1).state_machine(create, command).queries(query).trace(trace)
    }

    fn pick<'a, T>(rng: &mut SimRng, items: &'a [T]) -> &'a T {
        rng.pick(items)
    }

    fn histories<M: Model>(
        calls: &[Call<M::Operation, M::Answer>],
        cells: impl IntoIterator<Item = impl Borrow<(String, Call<CellOperation, CellAnswer>)>>,
    ) -> [CheckResult; 2] {
        let _: fn(&M::Operation, &M::Answer) -> bool = M::goes_first;
        let _: Result<(), String> = check_cells(cells);
        [linearizability::check::<M>(calls), check_within::<M>(calls, 1_u64)]
    }

    impl Model for Untyped {
        type State = u8;
        type Operation = Raw;
        type Answer = Raw;

        fn start() -> u8 {
            0
        }

        fn step(state: &u8, _: &Raw, _: Option<&Raw>) -> Option<u8> {
            Some(*state)
        }
    }
}
