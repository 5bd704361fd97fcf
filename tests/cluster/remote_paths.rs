//! Remote clients whose path to the nodes is slow, narrow or cut.

use std::error::Error;
use std::thread;

use kontiki::shared::{Map, Shared, SharedClient};
use kontiki::{Config, Remote, Request};
use serde_json::{Value, json};

use crate::common::proxy::{Path, Proxy};
use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, ClusterBuilder, TIMEOUT, address, ms};

/// Returns a single voter, and a client that reaches it only on this path.
fn behind(path: Path, keys: Value) -> (Cluster, Proxy, Remote) {
    let machine = |config: Config| config.state_machine(|_| Shared::default());
    let cluster = ClusterBuilder::voters(1).keys(keys).configure(machine).relay(1).start();
    let proxy = Proxy::new(&cluster.addresses);
    proxy.set_paths(path, path);
    let remote = Remote::connect(proxy.config(&cluster)).unwrap();
    (cluster, proxy, remote)
}

/// Calls `transfer` with a value of 200 kB while its client owns a lock, on a path of 8 Mbit/s.
fn assert_keeps_its_lock(transfer: impl FnOnce(&Map<String>, &String)) {
    let (cluster, _proxy, owner, value) = narrow();
    let rival = SharedClient::new(cluster.node(0));
    rival.map("map").put("key", &value).wait().unwrap();
    let guard = owner.lock("lock").acquire().wait().unwrap();
    transfer(&owner.map("map"), &value);
    assert!(guard.is_held(), "the renewals have waited behind the values");
    assert!(rival.lock("lock").try_acquire().wait().unwrap().is_none());
    guard.release().wait().unwrap();
}

/// The values take 8 s, and the lease is 5 s.
#[test]
#[ignore = "host test: real time"]
fn renewals_overtake_the_large_commands_of_their_client() {
    assert_keeps_its_lock(|map, value| {
        let puts = Vec::from_iter((0..40).map(|_| map.put("key", value)));
        let versions = Vec::from_iter(puts.into_iter().map(|put| put.wait().unwrap()));
        assert!(versions.is_sorted(), "{versions:?}");
    });
}

#[test]
#[ignore = "host test: real time"]
fn renewals_overtake_the_large_replies_for_their_client() {
    assert_keeps_its_lock(|map, value| {
        for get in Vec::from_iter((0..30).map(|_| map.get("key"))) {
            assert!(get.wait().unwrap().is_some_and(|it| it.value == *value));
        }
    });
}

/// Returns a cluster with a client on a path of 8 Mbit/s, and a value of 200 kB.
fn narrow() -> (Cluster, Proxy, SharedClient, String) {
    let path = Path { bits_per_second: Some(8_000_000), ..Path::with_delay(ms(10)) };
    let keys = json!({"tick_ms": 100, "datagram_bytes": 1_200, "request_timeout_ms": 60_000});
    let (cluster, proxy, remote) = behind(path, keys);
    (cluster, proxy, SharedClient::remote(&remote), "x".repeat(200_000))
}

#[test]
#[ignore = "host test: real time"]
fn a_lease_lasts_while_its_release_waits_behind_large_commands() {
    let (_cluster, _proxy, owner, value) = narrow();
    owner.queue("jobs").push(&1).wait().unwrap();
    let job = owner.queue::<u32>("jobs").take().wait().unwrap();
    (0..40).for_each(|_| drop(owner.map("map").put("key", &value)));
    assert_eq!(job.done().wait(), Ok(()));
}

#[test]
fn commands_statuses_and_backups_work_with_round_trips_of_700_ms() {
    let (_cluster, _proxy, remote) =
        behind(Path::with_delay(ms(350)), json!({"request_timeout_ms": 20_000}));
    // Each kind of call is the first one of its client.
    let connect = || Remote::connect(remote.config()).unwrap();
    let folder = TempDir::new();
    thread::scope(|scope| {
        scope.spawn(|| SharedClient::remote(&remote).counter("counter").add(1).wait().unwrap());
        scope.spawn(|| connect().statuses().remove("node0").unwrap().unwrap());
        scope.spawn(|| connect().backup(folder.path().join("backup"), |_, _| {}).unwrap());
    });
}

#[test]
fn a_client_continues_when_its_round_trips_rise_to_700_ms() {
    let (_cluster, proxy, remote) = behind(Path::default(), json!({"request_timeout_ms": 20_000}));
    let counter = SharedClient::remote(&remote).counter("counter");
    assert_eq!(counter.add(1).wait(), Ok(1));
    proxy.set_paths(Path::with_delay(ms(350)), Path::with_delay(ms(350)));
    assert_eq!([counter.add(1).wait(), counter.add(1).wait()], [Ok(2), Ok(3)]);
}

/// Returns the config of a client that cannot reach this node.
fn config_without(cluster: &Cluster, node_index: usize) -> Config {
    let mut addresses = cluster.addresses.clone();
    addresses[node_index] = address();
    Config::new(cluster.names.iter().zip(addresses)).unwrap()
}

#[test]
fn a_client_works_through_a_learner_if_it_reaches_no_voter() {
    let cluster = ClusterBuilder::voters(1).learners(1).relay(1).start();
    cluster.commit_everywhere(0, json!(1));
    let remote = Remote::connect(config_without(&cluster, 0)).unwrap();
    remote.client_request(Request::from(2).within(TIMEOUT)).unwrap().wait().unwrap();
}

#[test]
#[ignore = "host test: real time"]
fn the_error_of_a_backup_names_the_leader_that_the_client_cannot_reach() {
    // A busy machine must not change the leader.
    let keys = json!({"election_timeout_ms": [800, 1_000]});
    let cluster = ClusterBuilder::voters(3).keys(keys).relay(1).start();
    cluster.commit_everywhere(0, json!(1));
    let (leader, folder) = (cluster.wait_leader(), TempDir::new());
    // The second client times out before it gives up the silent node.
    for keys in
        [json!({}), json!({"election_timeout_ms": [1_500, 1_900], "request_timeout_ms": 2_000})]
    {
        let remote = Remote::connect(config_without(&cluster, leader).with(keys).unwrap()).unwrap();
        let error = remote.backup(folder.path().join("backup"), |_, _| {}).unwrap_err();
        let cause = error.source().expect("a cause").to_string();
        let named = cluster.names.iter().filter(|name| cause.contains(*name));
        assert!(named.eq([&cluster.names[leader]]), "{cause}");
    }
}
