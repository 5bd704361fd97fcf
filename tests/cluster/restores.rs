//! The call that notifies state machines of the restore of their cluster.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use kontiki::{
    BoxError, Client, Combined, Config, Entry, Event, Extension, Fatal, Liveness, RaftNode,
    Replicated, Request, StateMachine, export,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::release::{HIGHEST_LEVEL, RELEASE_LEVEL};
use crate::common::single::start_node;
use crate::common::{Cluster, ClusterBuilder, ask, until};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Call {
    Command { level: u32 },
    Restore(Duration),
}

#[derive(Default, Serialize, Deserialize)]
struct Calls(Vec<Call>);

impl Replicated for Calls {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: (), entry: &Entry) -> Result<(), Fatal> {
        self.0.push(Call::Command { level: entry.feature_level() });
        Ok(())
    }

    fn on_cluster_restore(&mut self, unix_time: Duration) {
        self.0.push(Call::Restore(unix_time));
    }
}

/// An extension that never receives a command.
#[derive(Default, Serialize, Deserialize)]
struct LastRestore(Option<Duration>);

impl Replicated for LastRestore {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: (), _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }

    fn on_cluster_restore(&mut self, unix_time: Duration) {
        self.0 = Some(unix_time);
    }
}

impl Extension for LastRestore {
    const NAME: &'static str = "last_restore";
}

fn calls(node: &RaftNode) -> Vec<Call> {
    Client::<Calls>::new(node).query(|calls| calls.0.clone()).wait().expect("an answer")
}

/// Returns a stopped cluster that has committed one command at the feature level of the release.
fn old_cluster() -> Cluster {
    let machine = |_: &str| Combined::<Calls, LastRestore>::new(Calls::default());
    let builder =
        ClusterBuilder::voters(2).durable().keys(json!({ "max_feature_level": RELEASE_LEVEL }));
    let mut cluster = builder.configure(move |config| config.state_machine(machine)).start();
    ask(cluster.node(0), json!(null));
    (0..2).for_each(|node| cluster.drop_node(node));
    cluster
}

/// Exports the first node. Returns the config of a new cluster in the directory `name`.
fn restored_config(cluster: &Cluster, name: &str, level: u32) -> Config {
    let data_dir = cluster.folder(0).with_file_name(name);
    export(cluster.folder(0), data_dir.join(&cluster.names[0])).expect("exported");
    let config = cluster.configs[0].clone().data_dir(data_dir).expect("a valid path");
    config.with(json!({ "max_feature_level": level })).expect("a valid level")
}

#[test]
fn all_nodes_receive_the_time_of_the_restore_before_the_first_command() {
    let cluster = old_cluster();
    let now = || SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970");
    for (name, level) in [("first", *HIGHEST_LEVEL), ("second", RELEASE_LEVEL)] {
        let config = restored_config(&cluster, name, level);
        let before = now();
        let node = start_node(&config, &cluster.names[0]);
        ask(&node, json!(null));
        let time = Client::<LastRestore>::new(&node).query(|last| last.0).wait().expect("answer");
        let time = time.expect("the restore activates the extension");
        assert!((before..now()).contains(&time), "{time:?}");
        let expected =
            [Call::Command { level: RELEASE_LEVEL }, Call::Restore(time), Call::Command { level }];
        assert_eq!(calls(&node), expected);

        drop(node);
        let nodes = [0, 1].map(|node| start_node(&config, &cluster.names[node]));
        ask(&nodes[0], Request::add_member(&cluster.names[1], cluster.address_of(1)));
        nodes.iter().for_each(|node| assert_eq!(calls(node), expected));
    }
}

/// The tokens of all liveness changes.
#[derive(Default, Serialize, Deserialize)]
struct Tokens(Vec<u64>);

impl Replicated for Tokens {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: (), _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }

    fn on_liveness_change(&mut self, _: &str, liveness: Liveness) {
        self.0.push(liveness.token);
    }
}

#[test]
fn the_tokens_of_members_rise_with_each_restore() {
    let machine = |config: Config| config.state_machine(|_| Tokens::default());
    let mut cluster = ClusterBuilder::voters(1).durable().configure(machine).start();
    let token_of = |cluster: &Cluster, node| {
        let token = ask(cluster.node(node), Request::until_up()).value.as_u64().expect("a token");
        let tokens = Client::<Tokens>::new(cluster.node(node)).query(|it| it.0.clone()).wait();
        let tokens = tokens.expect("an answer");
        assert!(tokens.is_sorted() && tokens.contains(&token), "{token} and {tokens:?}");
        let status = cluster.status_of(node);
        assert!(status.members.iter().any(|it| it.liveness.is_some_and(|it| it.token == token)));
        token
    };
    for name in ["first", "second"] {
        token_of(&cluster, 0);
        cluster.drop_node(0);
        let restored = restored_config(&cluster, name, *HIGHEST_LEVEL);
        cluster.restart(0);
        cluster.commit_all(0, 100, (0..100).map(|_| json!(null)));
        cluster.drop_node(0);
        cluster.restart(0);
        let lost = token_of(&cluster, 0);
        cluster.drop_node(0);
        std::fs::remove_dir_all(cluster.folder(0)).expect("a directory");
        std::fs::rename(restored.node_dir("node0").expect("on disk"), cluster.folder(0))
            .expect("an export");
        cluster.restart(0);
        assert!(token_of(&cluster, 0) > lost);
    }
    let events = cluster.configs[0].events();
    let added = cluster.add_voter(0);
    let newest = token_of(&cluster, added);
    assert!(newest > token_of(&cluster, 0));
    until("the event", || {
        events.try_iter().any(|it| matches!(it, Event::MemberUp { token, .. } if token == newest))
    });
}

/// The storage of a state machine, which outlasts its node.
#[derive(Default)]
struct Storage {
    applied: u64,
    restores: u64,
}

struct Stored(Arc<Mutex<Storage>>);

impl StateMachine for Stored {
    fn apply(&mut self, entry: &Entry) -> Value {
        let mut storage = self.0.lock().unwrap();
        storage.applied = entry.index;
        json!(storage.restores)
    }
    fn on_cluster_restore(&mut self, _: Duration) {
        self.0.lock().unwrap().restores += 1;
    }
    fn applied(&self) -> u64 {
        self.0.lock().unwrap().applied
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
}

#[test]
fn a_state_machine_with_its_own_storage_receives_the_restore_once() {
    let (cluster, storage) = (old_cluster(), Arc::default());
    let config = restored_config(&cluster, "copy", RELEASE_LEVEL);
    let config = config.state_machine(move |_| Stored(Arc::clone(&storage)));
    for _ in 0..2 {
        assert_eq!(ask(&start_node(&config, &cluster.names[0]), json!(null)).value, 1);
    }
}
