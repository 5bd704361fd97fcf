//! Commands, replies and states that a typed state machine cannot read back.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki::{
    BoxError, Client, CommandValidator, Entry, Fatal, Health, Remote, Replicated, Request,
    RequestError, StateMachine,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::{
    Cluster, ClusterBuilder, FIRST_SNAPSHOT, ask, ms, request_error, state, until, until_some,
};

/// A state machine that keeps all its commands, and returns each one as its reply.
#[derive(Serialize, Deserialize)]
struct History<C>(Vec<C>);

trait Command: Serialize + DeserializeOwned + Clone + Send + 'static {}
impl<C: Serialize + DeserializeOwned + Clone + Send + 'static> Command for C {}

impl<C: Command> Replicated for History<C> {
    type Command = C;
    type Reply = C;
    fn apply(&mut self, command: C, _: &Entry) -> Result<C, Fatal> {
        self.0.push(command.clone());
        Ok(command)
    }
}

#[derive(Clone, Serialize, Deserialize)]
enum First {
    Set { key: String },
}

#[derive(Clone, Serialize, Deserialize)]
enum WithAuthor {
    Set { key: String, author: String },
}

#[derive(Clone, Serialize, Deserialize)]
enum WithDelete {
    Set { key: String },
    Delete,
}

fn start<M: StateMachine>(name: &str, voters: usize, keys: Value, new: fn() -> M) -> Cluster {
    captured_log();
    let builder = ClusterBuilder::voters(voters).named(name).durable().keys(keys);
    builder.configure(move |config| config.state_machine(move |_| new())).start()
}

fn history<C: Command>() -> History<C> {
    History(Vec::new())
}

/// Restarts a node with another version of the program. After a crash, it applies its log again.
fn install<C: Command>(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    cluster.configs[node] = cluster.configs[node].clone().state_machine(|_| history::<C>());
    cluster.restart(node);
}

fn restart_with(cluster: &mut Cluster, node: usize, keys: Value) {
    cluster.drop_node(node);
    cluster.configs[node] = cluster.configs[node].clone().with(keys).expect("valid keys");
    cluster.restart(node);
}

fn lead(cluster: &Cluster, name: &str) {
    until("the transfer of the leadership", || {
        let transfer = cluster.node(0).client_request(Request::transfer_leadership(name));
        transfer.and_then(|pending| pending.wait()).is_ok()
    });
}

fn failure_of(cluster: &Cluster, node: usize) -> String {
    until_some("the node to fail", || match cluster.status_of(node).health() {
        Health::Failed { reason, .. } => Some(reason),
        _ => None,
    })
}

fn skipped_until(cluster: &Cluster, node: usize) -> u64 {
    until_some("a skipped command", || match cluster.status_of(node).health() {
        Health::SkippedCommands { until, .. } => Some(until),
        _ => None,
    })
}

fn snapshot_failure(cluster: &Cluster) -> String {
    until_some("a failed snapshot", || match cluster.status_of(0).health() {
        Health::SnapshotFailed { reason, .. } => Some(reason),
        _ => None,
    })
}

/// Returns whether a node has saved more than its initial state.
pub fn has_snapshot(cluster: &Cluster, node: usize) -> bool {
    let files = std::fs::read_dir(cluster.folder(node)).expect("the directory exists");
    let is_snapshot =
        |name: &str| name.starts_with("snapshot-") && !name.contains('.') && name != FIRST_SNAPSHOT;
    files.flatten().any(|file| is_snapshot(&file.file_name().to_string_lossy()))
}

fn wait_for_warning(node: &str, text: &str) {
    let matches = |line: &str| line.starts_with(node) && line.contains(text);
    until(text, || captured_log().iter().any(|(_, line)| matches(line)));
}

#[track_caller]
fn invalid<T: std::fmt::Debug>(result: Result<T, RequestError>) -> String {
    match result {
        Err(RequestError::Invalid { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_program_that_cannot_decode_old_commands_stops_and_keeps_its_log() {
    let mut cluster = start("author", 3, json!({}), history::<First>);
    let index = cluster.commit_everywhere(0, json!({"Set": {"key": "a"}}));
    install::<WithAuthor>(&mut cluster, 2);
    let reason = failure_of(&cluster, 2);
    for part in [&format!("entry {index}:"), "missing field `author`", "version that can decode"] {
        assert!(reason.contains(part), "{reason}");
    }
    install::<First>(&mut cluster, 2);
    assert_eq!(state(cluster.node(2)), json!([{"Set": {"key": "a"}}]));
}

#[test]
fn an_old_program_stops_at_a_new_command_and_applies_it_after_its_upgrade() {
    let mut cluster = start("delete", 3, json!({"snapshot_every": 2}), history::<First>);
    cluster.commit_everywhere(0, json!({"Set": {"key": "a"}}));
    (0..2).for_each(|node| install::<WithDelete>(&mut cluster, node));
    // An old leader would refuse the command.
    lead(&cluster, "delete0");
    ask(cluster.node(0), Request::command(&WithDelete::Delete).id("with an id"));
    assert!(failure_of(&cluster, 2).contains("unknown variant, expected `Set`"));
    install::<WithDelete>(&mut cluster, 2);
    assert_eq!(state(cluster.node(2)), json!([{"Set": {"key": "a"}}, "Delete"]));
    until("the node to be ready", || cluster.status_of(2).has_rejoined());
}

#[test]
fn an_old_leader_refuses_a_new_field_and_an_old_follower_stops_at_it() {
    let mut cluster = start("field", 3, json!({}), history::<First>);
    (0..2).for_each(|node| install::<WithAuthor>(&mut cluster, node));
    let command = json!({"Set": {"key": "a", "author": "ann"}});
    assert!(invalid(cluster.node(2).client_request(&command)).contains("unknown field `author`"));
    lead(&cluster, "field2");
    let refused = request_error(cluster.node(0), &command).to_string();
    assert!(refused.contains("the leader cannot decode"), "{refused}");
    lead(&cluster, "field0");
    ask(cluster.node(0), &command);
    assert!(failure_of(&cluster, 2).contains("unknown field `author`"));
    install::<WithAuthor>(&mut cluster, 2);
    assert_eq!(state(cluster.node(2)), json!([command]));
}

#[test]
fn no_message_quotes_a_command_that_cannot_be_decoded() {
    const PASSWORD: &str = "swordfish";
    let mut checked = start("quoted", 1, json!({}), history::<String>);
    ask(checked.node(0), PASSWORD);
    install::<u32>(&mut checked, 0);
    let refusing = start("unquoted", 1, json!({}), history::<First>);
    let mut texts =
        vec![failure_of(&checked, 0), invalid(refusing.node(0).client_request(PASSWORD))];

    let mut unchecked = start("silent", 1, json!({}), untyped);
    ask(unchecked.node(0), PASSWORD);
    install::<First>(&mut unchecked, 0);
    skipped_until(&unchecked, 0);
    texts.extend(captured_log().iter().map(|(_, line)| line.clone()));
    texts.retain(|text| text.contains(PASSWORD));
    assert_eq!(texts, [""; 0]);
}

/// serde reads each `Set` as `Clear`, which comes first and fits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Ambiguous {
    Clear { key: u8 },
    Set { key: u8, value: u8 },
}

#[test]
fn a_command_that_would_become_another_variant_is_invalid() {
    let cluster = start("ambiguous", 1, json!({}), history::<Ambiguous>);
    let (set, clear) = (Ambiguous::Set { key: 1, value: 2 }, Ambiguous::Clear { key: 1 });
    let member = Client::<History<Ambiguous>>::new(cluster.node(0));
    let remote = Remote::connect(&cluster.configs[0]).expect("a client");
    let remote = Client::<History<Ambiguous>>::remote(&remote);
    for pending in [member.command(set.clone()), remote.command(set.clone())] {
        assert!(invalid(pending.wait()).contains("untagged"));
    }
    assert!(invalid(cluster.node(0).client_request(set)).contains("unknown field `value`"));
    assert_eq!(member.command(clear.clone()).wait(), Ok(clear));
    assert_eq!(state(cluster.node(0)), json!([{"key": 1}]));
}

#[test]
fn a_reply_that_would_become_another_variant_is_an_error() {
    #[derive(Serialize, Deserialize)]
    struct Setter;
    impl Replicated for Setter {
        type Command = ();
        type Reply = Result<Ambiguous, ()>;
        fn apply(&mut self, (): (), _: &Entry) -> Result<Self::Reply, Fatal> {
            Ok(Ok(Ambiguous::Set { key: 1, value: 2 }))
        }
    }
    let cluster = start("setter", 1, json!({}), || Setter);
    let reply = Client::<Setter>::new(cluster.node(0)).command(()).wait();
    let is_explained = |reason: &str| reason.contains("untagged");
    assert!(
        matches!(&reply, Err(RequestError::NoReply { reason, .. }) if is_explained(reason)),
        "{reply:?}"
    );
}

#[test]
#[ignore = "host test: load"]
fn another_command_with_a_known_id_is_refused_also_after_a_restart() {
    let mut cluster = start("reused", 3, json!({"snapshot_every": 5}), history::<Value>);
    let (pay, ship) = (json!({"pay": 17}), json!({"ship": 17}));
    let index = ask(cluster.node(0), Request::command(&pay).id("order")).index;
    let check = |cluster: &Cluster| {
        let member = Client::<History<Value>>::new(cluster.node(1));
        let remote = Remote::connect(&cluster.configs[0]).expect("a client");
        let remote = Client::<History<Value>>::remote(&remote);
        let send = |command: &Value| {
            let (first, second) = (command.clone(), command.clone());
            [member.command_once("order", first), remote.command_once("order", second)]
        };
        for pending in send(&ship) {
            let Err(RequestError::Refused { reason, .. }) = pending.wait() else {
                panic!("`ship` was not refused")
            };
            assert!(reason.contains(&format!("another command, entry {index}.")), "{reason}");
        }
        assert_eq!(send(&pay).map(|pending| pending.wait()), [Ok(pay.clone()), Ok(pay.clone())]);
        assert_eq!(state(cluster.node(1)), json!([pay]));
    };
    until("snapshots", || {
        check(&cluster);
        (0..3).all(|node| has_snapshot(&cluster, node))
    });
    (0..3).for_each(|node| cluster.drop_node(node));
    (0..3).for_each(|node| cluster.restart(node));
    check(&cluster);
}

/// Counts its commands. It knows the numbers up to `MAX`.
#[derive(Default, Serialize, Deserialize)]
struct Interpreter<const MAX: u32>(u32);

impl<const MAX: u32> Replicated for Interpreter<MAX> {
    type Command = u32;
    type Reply = ();
    fn apply(&mut self, _: u32, _: &Entry) -> Result<(), Fatal> {
        self.0 += 1;
        Ok(())
    }
    fn command_validator(&self) -> Option<CommandValidator<u32>> {
        Some(Arc::new(|number| if *number <= MAX { Ok(()) } else { Err("too new".into()) }))
    }
}

#[test]
fn a_validator_refuses_commands_and_stops_the_node_at_one_in_the_log() {
    let mut cluster = start("validator", 1, json!({}), Interpreter::<2>::default);
    assert!(invalid(cluster.node(0).client_request(3)).contains("too new"));
    ask(cluster.node(0), 2);
    let config = cluster.configs[0].clone();
    cluster.configs[0] = config.state_machine(|_| Interpreter::<1>::default());
    cluster.kill(0);
    cluster.restart(0);
    assert!(failure_of(&cluster, 0).contains("too new"));
}

#[test]
fn garbage_is_refused_before_it_is_sent() {
    let cluster = start("garbage", 1, json!({}), history::<First>);
    for request in [Request::from("Delete"), Request::bytes([0xff]), Request::bytes([])] {
        assert!(invalid(cluster.node(0).client_request(request)).contains("invalid command"));
    }
    assert_eq!(state(cluster.node(0)), json!([]));
    assert!(cluster.status_of(0).entry.is_none());
}

/// A state machine without types. Its node checks no command, so other versions may skip them.
struct Untyped(History<WithDelete>);

fn untyped() -> Untyped {
    Untyped(history())
}

impl StateMachine for Untyped {
    fn apply(&mut self, entry: &Entry) -> Value {
        StateMachine::apply(&mut self.0, entry)
    }
    fn query(&self, query: &Value) -> Value {
        StateMachine::query(&self.0, query)
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        StateMachine::snapshot(&self.0)
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        StateMachine::restore(&mut self.0, snapshot)
    }
}

#[test]
fn a_skipped_command_is_remembered_until_the_operator_accepts_it() {
    let mut cluster = start("skips", 1, json!({"snapshot_every": 10}), untyped);
    ask(cluster.node(0), "Delete");
    install::<First>(&mut cluster, 0);
    let number = skipped_until(&cluster, 0);
    assert!(!cluster.status_of(0).has_rejoined());
    wait_for_warning("skips0", &format!("\"accept_skipped_until\": {number}"));
    until("a snapshot", || {
        ask(cluster.node(0), json!({"Set": {"key": "a"}}));
        has_snapshot(&cluster, 0)
    });
    // This version could decode the command, but the snapshot has replaced it.
    install::<WithDelete>(&mut cluster, 0);
    assert_eq!(skipped_until(&cluster, 0), number);
    restart_with(
        &mut cluster,
        0,
        json!({"accept_skipped_until": number - 1, "snapshot_every": 9999}),
    );
    assert_eq!(skipped_until(&cluster, 0), number);
    restart_with(&mut cluster, 0, json!({ "accept_skipped_until": number }));
    until("the node to be ready", || cluster.status_of(0).has_rejoined());

    cluster.configs[0] = cluster.configs[0].clone().state_machine(|_| untyped());
    restart_with(&mut cluster, 0, json!({}));
    ask(cluster.node(0), "Delete");
    install::<First>(&mut cluster, 0);
    assert!(skipped_until(&cluster, 0) > number, "a later command is not accepted");
}

#[test]
fn a_leader_that_has_skipped_a_command_hands_over() {
    let mut cluster = start("leads", 3, json!({}), untyped);
    cluster.commit_everywhere(1, json!("Delete"));
    install::<First>(&mut cluster, 0);
    skipped_until(&cluster, 0);
    lead(&cluster, "leads0");
    cluster.wait_leader_among(1..3);
}

/// A state machine that stores the index of each command at once.
struct Stored<C> {
    index: Arc<AtomicU64>,
    command: Option<C>,
}

impl<C> kontiki::Restorable for Stored<C> {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn load_snapshot(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

impl<C: Command> Replicated for Stored<C> {
    type Command = C;
    type Reply = ();
    fn apply(&mut self, command: C, entry: &Entry) -> Result<(), Fatal> {
        self.command = Some(command);
        self.index.store(entry.index, Ordering::SeqCst);
        Ok(())
    }
    fn applied(&self) -> u64 {
        self.index.load(Ordering::SeqCst)
    }
    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        self.index.store(index, Ordering::SeqCst);
        Ok(true)
    }
}

/// Such a state machine does not receive the command again after its upgrade.
#[test]
fn a_skip_of_a_state_machine_on_disk_is_remembered() {
    fn install<C: Command>(cluster: &mut Cluster, index: &Arc<AtomicU64>) {
        let index = Arc::clone(index);
        let machine = move |_: &str| Stored::<C> { index: Arc::clone(&index), command: None };
        cluster.kill(0);
        cluster.configs[0] = cluster.configs[0].clone().state_machine(machine);
        cluster.restart(0);
    }
    let mut cluster = start("stored", 1, json!({}), untyped);
    ask(cluster.node(0), "Delete");
    ask(cluster.node(0), json!({"Set": {"key": "a"}}));
    let index = Arc::default();
    install::<First>(&mut cluster, &index);
    let number = skipped_until(&cluster, 0);
    until("a snapshot", || has_snapshot(&cluster, 0));
    install::<WithDelete>(&mut cluster, &index);
    assert_eq!(skipped_until(&cluster, 0), number);
}

#[test]
fn commands_that_cannot_be_read_back_are_invalid() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Odd {
        Number(f64),
        Optional(Option<f32>),
        Patch(Option<Option<u8>>),
        Sparse {
            #[serde(skip_serializing_if = "Vec::is_empty")]
            items: Vec<u8>,
        },
    }
    let cluster = start("odd", 1, json!({}), history::<Odd>);
    let client = Client::<History<Odd>>::new(cluster.node(0));
    let cases = [
        (Odd::Number(f64::NAN), "NaN"),
        (Odd::Optional(Some(f32::INFINITY)), "infinite"),
        (Odd::Patch(Some(None)), "become `None`"),
        (Odd::Sparse { items: Vec::new() }, "missing field `items`"),
    ];
    for (command, cause) in cases {
        let reason = invalid(client.command(command).wait());
        assert!(reason.contains(cause), "{reason}");
    }
    let untyped = cluster.node(0).client_request(Odd::Optional(Some(f32::NAN)));
    assert!(invalid(untyped).contains("NaN"));
    assert_eq!(client.command(Odd::Patch(None)).wait(), Ok(Odd::Patch(None)));
    assert_eq!(state(cluster.node(0)), json!([{"Patch": null}]));
}

/// Stores and returns the reciprocal of each command.
#[derive(Default, Serialize, Deserialize)]
struct Reciprocal(Option<f64>);

impl Replicated for Reciprocal {
    type Command = f64;
    type Reply = Option<f64>;
    fn apply(&mut self, number: f64, _: &Entry) -> Result<Option<f64>, Fatal> {
        self.0 = Some(1.0 / number);
        Ok(self.0)
    }
}

#[test]
fn an_infinite_number_is_restored_and_never_becomes_none() {
    let mut cluster = start("infinite", 1, json!({"snapshot_every": 4}), Reciprocal::default);
    until("a snapshot", || {
        let reply = Client::<Reciprocal>::new(cluster.node(0)).command(0.0).wait();
        assert!(matches!(reply, Err(RequestError::NoReply { .. })), "{reply:?}");
        cluster.status_of(0).commit_index > 20 && has_snapshot(&cluster, 0)
    });
    restart_with(&mut cluster, 0, json!({}));
    let value = Client::<Reciprocal>::new(cluster.node(0)).query(|state| state.0).wait();
    assert_eq!(value, Ok(Some(f64::INFINITY)));
    let error = request_error(cluster.node(0), Request::query(&()));
    assert!(error.to_string().contains("cannot be returned as JSON"), "{error}");
}

#[derive(Default, Serialize, Deserialize)]
struct Grid(HashMap<(u32, u32), u32>);

impl Replicated for Grid {
    type Command = u32;
    type Reply = ();
    fn apply(&mut self, number: u32, _: &Entry) -> Result<(), Fatal> {
        self.0.insert((number, number + 1), number);
        Ok(())
    }
}

#[test]
fn a_map_with_tuples_as_keys_is_saved_and_restored() {
    let mut cluster = start("grid", 1, json!({"snapshot_every": 10}), Grid::default);
    (0..30).for_each(|number| drop(ask(cluster.node(0), number)));
    until("a snapshot", || has_snapshot(&cluster, 0));
    restart_with(&mut cluster, 0, json!({}));
    let map = Client::<Grid>::new(cluster.node(0)).query(|grid| grid.0.clone()).wait();
    assert_eq!(map, Ok((0..30).map(|number| ((number, number + 1), number)).collect()));
}

#[derive(Default, Serialize, Deserialize)]
struct Tree(BTreeMap<String, Tree>);

impl Replicated for Tree {
    type Command = String;
    type Reply = ();
    /// Replaces the tree with a single path.
    fn apply(&mut self, path: String, _: &Entry) -> Result<(), Fatal> {
        let wrap = |inner, name: &str| Tree([(name.to_string(), inner)].into());
        *self = path.rsplit('/').fold(Tree::default(), wrap);
        Ok(())
    }
}

#[test]
fn a_deep_state_is_refused_until_it_can_be_saved() {
    let cluster = start("tree", 1, json!({"snapshot_every": 1}), Tree::default);
    ask(cluster.node(0), "a/".repeat(30_000));
    assert!(snapshot_failure(&cluster).contains("more than 512 levels"));
    wait_for_warning("tree0", "the log keeps growing");
    let error = request_error(cluster.node(0), Request::query(&()));
    assert!(matches!(error, RequestError::Invalid { .. }), "{error}");
    ask(cluster.node(0), "a/".repeat(250));
    until("the node to be ready", || cluster.status_of(0).health().is_ready());
}

#[test]
fn a_persist_that_does_not_store_its_index_loses_nothing() {
    #[derive(Default, Serialize, Deserialize)]
    struct Forgetful(u32);
    impl Replicated for Forgetful {
        type Command = ();
        type Reply = u32;
        fn apply(&mut self, (): (), _: &Entry) -> Result<u32, Fatal> {
            self.0 += 1;
            Ok(self.0)
        }
        fn persist(&mut self, _: u64) -> Result<bool, BoxError> {
            Ok(true)
        }
    }
    let mut cluster = start("forgetful", 1, json!({"snapshot_every": 10}), Forgetful::default);
    (0..30).for_each(|_| drop(ask(cluster.node(0), ())));
    wait_for_warning("forgetful0", "but `applied` returns 0");
    until("a snapshot", || has_snapshot(&cluster, 0));
    restart_with(&mut cluster, 0, json!({}));
    assert_eq!(ask(cluster.node(0), ()).value, 31);
}

#[test]
#[ignore = "host test: real time"]
fn queries_without_a_client_are_discarded() {
    struct Slow(Arc<AtomicU64>);
    impl StateMachine for Slow {
        fn apply(&mut self, _: &Entry) -> Value {
            Value::Null
        }
        fn query(&self, _: &Value) -> Value {
            std::thread::sleep(ms(10));
            json!(self.0.fetch_add(1, Ordering::SeqCst))
        }
        fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
            Ok(Vec::new())
        }
        fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
            Ok(())
        }
    }
    let cluster = start("dropped", 1, json!({}), || Slow(Arc::default()));
    let (node, client) = (cluster.node(0), Client::<Slow>::new(cluster.node(0)));
    ask(node, ());
    for _ in 0..300 {
        drop(node.client_request(Request::query(&())));
        drop(client.query(|slow| slow.query(&Value::Null)));
    }
    until("all queries to end", || cluster.status_of(0).pending_requests == 0);
    let performed = state(node).as_u64().expect("a number");
    assert!(performed < 100, "{performed} of 600 queries have run");
}
