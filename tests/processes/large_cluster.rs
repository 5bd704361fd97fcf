//! The largest cluster that a config allows, in one process.

use std::thread;
use std::time::Instant;

use kontiki::{BoxError, Request};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;

use crate::common::{Cluster, ClusterBuilder, TIMEOUT, ms, wait_reply};

const VOTERS: usize = 9;
const MEMBERS: usize = 256;

/// Commits a command through each node, and prints how long this takes.
fn commit_through_all(cluster: &Cluster, when: &str) -> Result<(), BoxError> {
    let began = Instant::now();
    let requests = cluster.all().map(|node| node.client_request(Request::from(1).within(TIMEOUT)));
    for mut pending in requests.collect::<Result<Vec<_>, _>>()? {
        wait_reply(when, &mut pending)?;
    }
    println!("{when}: {:.1?}", began.elapsed());
    Ok(())
}

/// The work of each node must not grow much faster than the cluster. Otherwise the nodes overload
/// the machine, and never elect a leader again.
#[test]
#[ignore = "long test"]
fn a_cluster_of_256_members_starts_and_recovers() -> Result<(), BoxError> {
    // Each node has several file descriptors.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
    let keys = json!({"heartbeat_ms": 200, "election_timeout_ms": [1_000, 2_000]});
    let mut cluster = ClusterBuilder::voters(VOTERS).learners(MEMBERS - VOTERS).keys(keys).start();
    commit_through_all(&cluster, "after the start")?;

    (MEMBERS / 2..MEMBERS).for_each(|learner| cluster.drop_node(learner));
    (MEMBERS / 2..MEMBERS).for_each(|learner| cluster.restart(learner));
    commit_through_all(&cluster, "after half of the nodes have lost their logs")?;

    let majority = || cluster.all().take(VOTERS / 2 + 1);
    majority().for_each(|voter| voter.stop());
    thread::sleep(ms(5_000));
    majority().try_for_each(|voter| voter.start())?;
    commit_through_all(&cluster, "after five seconds without a majority")
}
