//! The shared structures in a cluster that follows another one, and inside of a wrapper.

use std::fs;
use std::time::{Duration, Instant};

use kontiki::shared::{self, Shared, SharedClient};
use kontiki::{BoxError, Entry, Fatal, RaftNode, Remote, Replicated, Restorable, Topic, export};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::single::{single_node_config, start_node};
use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, TIMEOUT, ms, until, until_some};
use crate::shared::{builder, member, remote};

#[test]
fn the_numbers_of_a_new_cluster_exceed_those_of_the_former_one() {
    let mut cluster = builder(3, json!({ "snapshot_every": 5 })).start();
    let (mut token, mut version) = (0, 0);
    for _ in 0..2 {
        let shared = member(&cluster, 0);
        let map = shared.map::<u32>("map");
        let empty = map.changes_since(0).wait().unwrap().version;
        let guard = shared.lock("lock").acquire().wait().unwrap();
        assert!(guard.token() > token.max(version), "{} after {token}", guard.token());
        let newest = (0..20).map(|it| map.put("key", &it).wait().unwrap()).max().unwrap();
        assert_eq!(map.compare_and_set("key", Some(version), &0).wait(), Ok(None));
        assert!(map.changes_since(version).wait().unwrap().is_complete);
        assert!(!map.changes_since(empty).wait().unwrap().is_complete, "it knows no old key");

        // A node that starts from a snapshot continues with the same numbers.
        cluster.drop_node(2);
        cluster.restart(2);
        assert_eq!(member(&cluster, 2).map("map").put("other", &1).wait(), Ok(newest + 1));
        (token, version) = (guard.token(), newest);
        drop((guard, map, shared));
        (0..3).for_each(|node_index| cluster.drop_node(node_index));
        until("the end of the node", || cluster.try_new(0).is_ok());
        (0..3).for_each(|node_index| cluster.restart(node_index));
    }
}

/// Returns a cluster at another address, from a backup of this one, and its folder.
fn restore_elsewhere(old: &Cluster, after_backup: impl FnOnce()) -> Cluster {
    let folder = TempDir::new();
    export(old.folder(0), folder.path().join("backup")).unwrap();
    after_backup();
    let mut new = builder(1, json!({})).durable().build();
    new.drop_node(0);
    let _ = fs::remove_dir_all(new.folder(0));
    export(folder.path().join("backup"), new.folder(0)).unwrap();
    new.restart(0);
    new
}

#[test]
fn a_restored_cluster_waits_for_an_owner_that_its_backup_lacks() {
    let mut old = builder(1, json!({})).durable().start();
    let owner = remote(&old).lease(ms(8_000));
    owner.lock("earlier").acquire().wait().unwrap().release().wait().unwrap();
    let mut guard = None;
    let new = restore_elsewhere(&old, || guard = owner.lock("lock").acquire().wait().ok());
    old.drop_node(0);
    let (guard, ended_at) = (guard.unwrap(), Instant::now());
    let next = member(&new, 0).lock("lock").acquire().wait().unwrap();
    assert!(!guard.is_held() && ended_at.elapsed() >= ms(8_000), "{:?}", ended_at.elapsed());
    assert!(next.token() > guard.token());
    until("the end of the delay", || {
        member(&new, 0).list().wait().unwrap().iter().all(|it| it.lock_delay.is_none())
    });
}

#[test]
fn an_operator_can_end_the_wait_after_a_restore() {
    let old = builder(1, json!({})).durable().start();
    let owner = member(&old, 0).lease(100 * TIMEOUT);
    owner.lock("earlier").acquire().wait().unwrap().release().wait().unwrap();
    let new = restore_elsewhere(&old, || {});
    let shared = member(&new, 0);
    std::thread::scope(|scope| {
        let waiters = ["a", "b"].map(|name| shared.lock(name).acquire());
        let waiters = waiters.map(|wait| scope.spawn(|| wait.wait()));
        let delay =
            until_some("two waiters", || shared.list().wait().unwrap().get(1)?.lock_delay.clone());
        let breaker = shared.without_lock_delay().lock("b");
        assert_eq!(breaker.break_lock(delay.token).wait(), Ok(true));
        waiters.into_iter().for_each(|it| assert!(it.join().unwrap().unwrap().is_held()));
    });
}

/// Forwards neither `next_tick` nor `on_cluster_restore`.
#[derive(Default)]
struct Wrapper<const FORWARDS_TICKS: bool, const FORWARDS_CHANGES: bool>(Shared);

impl<const FORWARDS_TICKS: bool, const FORWARDS_CHANGES: bool> Replicated
    for Wrapper<FORWARDS_TICKS, FORWARDS_CHANGES>
{
    type Command = <Shared as Replicated>::Command;
    type Reply = <Shared as Replicated>::Reply;

    fn apply(&mut self, command: Self::Command, entry: &Entry) -> Result<Self::Reply, Fatal> {
        self.0.apply(command, entry)
    }

    fn on_query(&self, query: &Value) -> Result<Value, BoxError> {
        self.0.on_query(query)
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        if FORWARDS_CHANGES { self.0.take_changes() } else { Vec::new() }
    }

    fn on_tick(&mut self, time: Duration, index: u64) {
        if FORWARDS_TICKS {
            self.0.on_tick(time, index);
        }
    }
}

impl<const FORWARDS_TICKS: bool, const FORWARDS_CHANGES: bool> Restorable
    for Wrapper<FORWARDS_TICKS, FORWARDS_CHANGES>
{
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        self.0.save_snapshot()
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.load_snapshot(snapshot)
    }
}

fn put_expiring<const FORWARDS_TICKS: bool, const FORWARDS_CHANGES: bool>()
-> (RaftNode, shared::Map<u8>) {
    let config = single_node_config()
        .state_machine(|_| Wrapper::<FORWARDS_TICKS, FORWARDS_CHANGES>::default());
    let node = start_node(&config, "single");
    let map = SharedClient::remote(&Remote::connect(&config).unwrap()).map::<u8>("map");
    map.expiring(ms(50)).put("key", &1).wait().unwrap();
    (node, map)
}

#[test]
fn a_key_expires_in_a_wrapper_that_does_not_forward_next_tick() {
    let (_node, map) = put_expiring::<true, true>();
    until("the expiry", || map.get("key").wait() == Ok(None));
}

#[test]
fn a_wrapper_that_hides_the_ticks_causes_an_error_in_the_log() {
    captured_log();
    let _running = put_expiring::<false, true>();
    until("the error", || captured_log().iter().any(|it| it.1.contains("not forward `on_tick`")));
}

#[test]
fn a_key_expires_in_a_wrapper_that_hides_the_changes_and_the_log_names_them() {
    captured_log();
    let (_node, map) = put_expiring::<true, false>();
    until("the expiry", || map.get("key").wait() == Ok(None));
    assert!(captured_log().iter().any(|it| it.1.contains("unchanged topics from `take_changes`")));
}
