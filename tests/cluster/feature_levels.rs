//! Commands that need a feature level.

use kontiki::{
    Client, Combined, Entry, Extension, Fatal, PendingReply, Remote, Replicated, RequestError,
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

fn start(level: u32) -> Cluster {
    let machine = |_: &str| Combined::<Unused, Levels>::new(Unused);
    let builder = ClusterBuilder::voters(3).durable().keys(json!({ "max_feature_level": level }));
    builder.configure(move |config| config.state_machine(machine)).start()
}

/// Sends five commands without waiting, and returns the replies of those that were not refused.
fn replies(send: impl Fn(Needs) -> PendingReply<u64>) -> Vec<u64> {
    let results = [4, 1, 4, 4, 3].map(|level| send(Needs { level })).map(PendingReply::wait);
    Vec::from_iter(results.into_iter().filter_map(|result| match result {
        Ok(count) => Some(count),
        Err(RequestError::Invalid { reason, .. }) => {
            assert!(reason.contains("level 4, but the cluster has level 3"), "{reason}");
            None
        }
        Err(error) => panic!("{error}"),
    }))
}

/// Returns the replies for a new cluster, a new remote client, and a node that has just restarted.
fn all_replies(level: u32) -> Vec<u64> {
    let mut cluster = start(level);
    let first = replies(|command| Client::<Levels>::new(cluster.node(0)).command(command));
    let remote = Remote::connect(&cluster.configs[0]).expect("a client");
    let second = replies(|command| Client::<Levels, _>::remote(&remote).command(command));
    cluster.drop_node(1);
    cluster.restart(1);
    let third = replies(|command| Client::<Levels>::new(cluster.node(1)).command(command));
    [first, second, third].concat()
}

#[test]
fn commands_of_the_current_level_succeed_before_the_node_knows_this_level() {
    assert_eq!(all_replies(4), Vec::from_iter(1..=15));
}

#[test]
fn commands_of_a_higher_level_are_refused() {
    assert_eq!(all_replies(3), Vec::from_iter(1..=6));
}
