//! Commands that need a feature level.

use kontiki::{
    Client, Combined, Config, Entry, Extension, Fatal, PendingReply, Remote, Replicated,
    RequestError,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::common::{Cluster, ClusterBuilder};

/// Each command is the level that it needs. The reply is the number of applied commands.
#[derive(Default, Serialize, Deserialize)]
struct Levels(u64);

#[derive(Serialize, Deserialize)]
struct Needs {
    level: u32,
}

impl Replicated for Levels {
    type Command = Needs;
    type Reply = u64;

    fn apply(&mut self, _: Needs, _: &Entry) -> Result<u64, Fatal> {
        self.0 += 1;
        Ok(self.0)
    }

    fn feature_level_of(command: &Needs) -> u32 {
        command.level
    }
}

impl Extension for Levels {
    const NAME: &'static str = "level";
}

#[derive(Default, Serialize, Deserialize)]
struct Unused;

impl Replicated for Unused {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: (), _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
}

/// Starts a cluster at feature level 5.
fn start() -> Cluster {
    let machine = |_: &str| Combined::<Unused, Levels>::new(Unused);
    let builder = ClusterBuilder::voters(3).durable().keys(json!({ "max_feature_level": 5 }));
    builder.configure(move |config| config.state_machine(machine)).start()
}

/// Sends five commands without waiting, and returns the replies of those that were not refused.
fn replies(highest: u32, send: impl Fn(Needs) -> PendingReply<u64>) -> Vec<u64> {
    let results = [highest, 1, highest, highest, 5]
        .map(|level| send(Needs { level }))
        .map(PendingReply::wait);
    Vec::from_iter(results.into_iter().filter_map(|result| match result {
        Ok(count) => Some(count),
        Err(RequestError::Invalid { reason, .. }) => {
            assert!(reason.contains("level 6, but the cluster has level 5"), "{reason}");
            None
        }
        Err(error) => panic!("{error}"),
    }))
}

/// Returns the replies for a new cluster, a new remote client, and a node that has just restarted. Three
/// of the five commands of each need the level `highest`.
fn all_replies(highest: u32) -> Vec<u64> {
    let mut cluster = start();
    let first = replies(highest, |command| Client::<Levels>::new(cluster.node(0)).command(command));
    let remote = Remote::connect(&cluster.configs[0]).expect("a client");
    let second = replies(highest, |command| Client::<Levels, _>::remote(&remote).command(command));
    cluster.drop_node(1);
    cluster.restart(1);
    let third = replies(highest, |command| Client::<Levels>::new(cluster.node(1)).command(command));
    [first, second, third].concat()
}

#[test]
fn commands_of_the_current_level_succeed_before_the_node_knows_this_level() {
    assert_eq!(all_replies(5), Vec::from_iter(1..=15));
}

#[test]
#[ignore = "host test: load"]
fn commands_of_a_higher_level_are_refused() {
    assert_eq!(all_replies(6), Vec::from_iter(1..=6));
}

/// The cluster would rise above this limit, and close the way back that the operator wants to keep.
#[test]
fn a_limit_below_the_lowest_level_is_refused() {
    let config = Config::local(["a"]).and_then(|it| it.with(json!({ "max_feature_level": 4 })));
    let error = config.expect_err("a refusal").to_string();
    for part in ["max_feature_level", "needs level 5", "remove the key", "stop all nodes"] {
        assert!(error.contains(part), "{error}");
    }
}
