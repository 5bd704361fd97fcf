//! A remote client stays with its cluster after a split, and follows it after a restore.

use std::fs;

use kontiki::{Config, Health, Remote, Request, RequestError};
use serde_json::json;

use crate::common::{Cluster, ClusterBuilder, TIMEOUT, address, ask, ms, state, until};

/// Returns a cluster that has grown from one node, whose config still names only itself.
fn grown_cluster() -> Cluster {
    let mut cluster = ClusterBuilder::voters(1).durable().tally().start();
    cluster.add_voter(0);
    cluster.add_voter(0);
    cluster.commit_everywhere(0, json!("before"));
    cluster
}

/// Restarts the first node without its disk, so that it leads a second cluster.
fn split(cluster: &mut Cluster) {
    cluster.drop_node(0);
    fs::remove_dir_all(cluster.folder(0)).unwrap();
    cluster.restart_as_second_cluster(0);
    until("the split", || matches!(cluster.status_of(0).health(), Health::Split { .. }));
}

/// Returns a client whose config names all nodes.
fn connect(cluster: &Cluster) -> Remote {
    Remote::connect(&cluster.configs[cluster.count() - 1]).unwrap()
}

fn send(remote: &Remote, request: impl Into<Request>) -> Result<(), RequestError> {
    remote.client_request(request)?.wait().map(drop)
}

/// Pitfall: second-cluster.
#[test]
fn new_clients_write_to_the_cluster_of_most_nodes() {
    let mut cluster = grown_cluster();
    split(&mut cluster);
    for number in 0..30 {
        send(&connect(&cluster), Request::from(number).within(TIMEOUT)).unwrap();
    }
    assert_eq!(state(cluster.node(1))["entries"], 31);
}

/// Pitfall: second-cluster.
#[test]
fn a_connected_client_stays_with_its_cluster_even_while_it_has_no_leader() {
    let mut cluster = grown_cluster();
    let remote = connect(&cluster);
    send(&remote, 1).unwrap();
    split(&mut cluster);
    send(&remote, Request::from(2).within(TIMEOUT)).unwrap();

    let leader = cluster.wait_leader_among(1..3);
    cluster.drop_node(leader);
    let result = send(&remote, Request::from(3).within(ms(2_000)));
    assert!(result.is_err(), "the second cluster has accepted a command");
    cluster.restart(leader);
    send(&remote, Request::from(4).within(TIMEOUT)).unwrap();
    for number in [1, 2, 4] {
        assert_eq!(ask(cluster.node(1), Request::query(&number)).value, 1);
    }
    assert_eq!(ask(cluster.node(0), Request::local(&json!(null))).value["entries"], 0);
}

/// Pitfall: second-cluster.
#[test]
fn a_client_that_reaches_only_the_node_with_the_split_gets_an_error_that_names_it() {
    let mut cluster = grown_cluster();
    split(&mut cluster);
    let nodes = [("node0", cluster.addresses[0]), ("node1", address()), ("node2", address())];
    let remote = Remote::connect(Config::new(nodes).unwrap()).unwrap();
    until("an error that names the split", || {
        match send(&remote, Request::from(1).within(ms(1_500))) {
            Err(RequestError::Unavailable { reason, .. }) => {
                reason.contains("split") && reason.contains("node0")
            }
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(ask(cluster.node(0), Request::local(&json!(null))).value["entries"], 0);
}

/// The removed node still runs, and may answer the next client first.
#[test]
fn a_new_client_adds_a_node_directly_after_its_removal() {
    let cluster = ClusterBuilder::voters(2).keys(json!({"request_timeout_ms": 30_000})).start();
    for _ in 0..20 {
        (0..2).for_each(|node_index| cluster.wait_voter(node_index));
        let follower = 1 - cluster.wait_leader();
        send(&connect(&cluster), Request::remove_member(&cluster.names[follower])).unwrap();
        send(&connect(&cluster), cluster.add_request(follower)).unwrap();
    }
}

#[cfg(feature = "shared")]
mod with_shared {
    use std::collections::BTreeMap;
    use std::thread;

    use kontiki::export;
    use kontiki::shared::{Error, Loss, Shared, SharedClient};

    use super::*;
    use crate::common::single::without_deadlock;
    use crate::common::temp_dir::TempDir;

    /// Restores a backup on the first node, and adds this number of further nodes, while a client holds
    /// a lock and watches a map.
    fn follow_restore(added: usize) {
        let keys = json!({"tick_ms": 100, "request_timeout_ms": 30_000});
        let machine = |config: Config| config.state_machine(|_| Shared::default());
        let mut cluster = ClusterBuilder::voters(3).keys(keys).configure(machine).durable().start();
        let (remote, folder) = (connect(&cluster), TempDir::new());
        let shared = SharedClient::remote(&remote).lease(10 * TIMEOUT);
        let map = shared.map::<u32>("map");
        // The backup contains the lock, so its renewals would succeed.
        let guard = shared.lock("lock").acquire().wait().unwrap();
        map.put("kept", &1).wait().unwrap();
        let backup = folder.path().join("backup");
        until("a backup", || remote.backup(&backup, |_, _| {}).is_ok());
        let version = (0..20).map(|value| map.put("undone", &value).wait().unwrap()).max().unwrap();
        let watch = map.changes_since(version);
        let watcher = thread::spawn(move || watch.wait());

        (0..3).for_each(|node_index| cluster.drop_node(node_index));
        (0..3).for_each(|node_index| fs::remove_dir_all(cluster.folder(node_index)).unwrap());
        export(&backup, cluster.folder(0)).unwrap();
        cluster.restart(0);
        for node_index in 1..=added {
            cluster.restart(node_index);
            ask(cluster.node(0), cluster.add_request(node_index));
        }

        assert_eq!(shared.counter("after").add(1).wait(), Ok(1));
        until("the loss of the lock", || !guard.is_held());
        assert_eq!(guard.release().wait(), Err(Error::Lost(Loss::Outage)));
        let changes = without_deadlock("the watch", || watcher.join().unwrap()).unwrap();
        let mut copy = BTreeMap::from([("undone".to_string(), 19)]);
        changes.apply_to(&mut copy);
        assert_eq!(copy, BTreeMap::from([("kept".to_string(), 1)]));
        assert_eq!(remote.cluster_changes(), 1);
    }

    #[test]
    fn a_client_follows_a_restore_but_loses_its_lock_and_restarts_its_watch() {
        follow_restore(2);
    }

    #[test]
    fn a_client_follows_a_restore_while_only_the_first_node_runs() {
        follow_restore(0);
    }
}
