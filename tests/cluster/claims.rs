//! A claim lasts while its owner is healthy, and its owner learns why it has ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki::shared::{Error, Loss, Shared, SharedClient};
use kontiki::{Client, Config, Entry, Fatal, Remote, Replicated};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::{Cluster, ClusterBuilder, TIMEOUT, ms, until, until_some};
use crate::shared::{builder, member, remote};

/// Its commands block while the flag of its node is set.
#[derive(Default, Serialize, Deserialize)]
struct Gate(#[serde(skip)] Arc<AtomicBool>);

impl Replicated for Gate {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
        until("the open gate", || !self.0.load(Ordering::SeqCst));
        Ok(())
    }
}

/// Returns a cluster of a voter and a learner, a lock of the learner, and the flag that blocks its state
/// machine from now on. The lock delay is 3 s.
fn blocked_owner(mut keys: Value) -> (Cluster, kontiki::shared::LockGuard, Arc<AtomicBool>) {
    keys["failure_timeout_ms"] = json!(3_000);
    let machine = |config: Config| config.state_machine(|_| Shared::with(Gate::default()));
    let cluster = ClusterBuilder::voters(1).learners(1).keys(keys).configure(machine).start();
    let guard = member(&cluster, 1).lock("lock").acquire().wait().unwrap();
    let client = |node_index| Client::<Gate>::new(cluster.node(node_index)).within(TIMEOUT);
    let is_closed = client(1).query(|gate| Arc::clone(&gate.0)).wait().unwrap();
    is_closed.store(true, Ordering::SeqCst);
    client(0).command(()).wait().unwrap();
    (cluster, guard, is_closed)
}

#[test]
#[ignore = "host test: real time"]
fn a_member_whose_state_is_behind_keeps_its_lock_and_a_break_waits_for_it() {
    let (cluster, guard, is_closed) = blocked_owner(json!({ "request_timeout_ms": 60_000 }));
    let lock = member(&cluster, 0).within(ms(4_000)).lock("lock");
    assert_eq!(lock.break_lock(guard.token()).wait(), Ok(true));
    assert_eq!(lock.acquire().wait().err(), Some(Error::TimedOut));
    assert!(guard.is_held());
    is_closed.store(false, Ordering::SeqCst);
    let _next = member(&cluster, 0).lock("lock").acquire().wait().unwrap();
    assert_eq!(guard.loss(), Some(Loss::Broken));
}

#[test]
#[ignore = "host test: real time"]
fn a_member_whose_lock_is_broken_during_its_delay_neither_starts_nor_blocks_the_lock() {
    let (cluster, first, is_closed) = blocked_owner(json!({ "request_timeout_ms": 60_000 }));
    let (lock, operator) = (member(&cluster, 0).lock("lock"), remote(&cluster).lock("lock"));
    operator.break_lock(first.token()).wait().unwrap();
    let second = thread::spawn(move || lock.acquire().wait().unwrap());
    let token = until_some("the second owner", || operator.owner().wait().unwrap()).token;
    operator.break_lock(token).wait().unwrap();
    is_closed.store(false, Ordering::SeqCst);
    assert!(second.join().unwrap().token() > token);
}

#[test]
#[ignore = "host test: real time"]
fn a_lock_delay_does_not_use_the_minimum_time() {
    let cluster = builder(1, json!({})).start();
    let (shared, connection) = (member(&cluster, 0), Remote::connect(&cluster.configs[0]).unwrap());
    let dead =
        SharedClient::remote(&connection).lease(ms(2_000)).lock("lock").acquire().wait().unwrap();
    let _ = connection.close(Duration::ZERO);
    shared.lock("lock").break_lock(dead.token()).wait().unwrap();
    shared.lock("lock").at_least(ms(1_500)).acquire().wait().unwrap().release().wait().unwrap();
    let released_at = Instant::now();
    let _next = shared.lock("lock").acquire().wait().unwrap();
    assert!(released_at.elapsed() > ms(750), "{:?}", released_at.elapsed());
}

#[test]
fn a_member_whose_state_machine_hangs_gives_its_lock_up() {
    let (cluster, guard, is_closed) = blocked_owner(json!({ "request_timeout_ms": 500 }));
    until("the loss", || guard.loss() == Some(Loss::Outage));
    let _next = member(&cluster, 0).lock("lock").acquire().wait().unwrap();
    is_closed.store(false, Ordering::SeqCst);
}

/// No renewal or confirmation is due within the time of the test.
#[test]
fn an_owner_learns_of_a_loss_at_once_and_why() {
    let cluster = builder(1, json!({ "election_timeout_ms": [150, 600_000] })).start();
    let other = remote(&cluster);
    for shared in [member(&cluster, 0), remote(&cluster).lease(100 * TIMEOUT)] {
        let guard = shared.lock("lock").acquire().wait().unwrap();
        let keys = ["taken", "removed"].map(|key| shared.map("map").hold(key, &1).wait().unwrap());
        let losses =
            [guard.lost(), keys[0].lost(), keys[1].lost()].map(|it| thread::spawn(|| it.wait()));
        other.lock("lock").break_lock(guard.token()).wait().unwrap();
        let _taken = other.map("map").hold("taken", &2).wait().unwrap();
        other.map::<u8>("map").remove("removed").wait().unwrap();
        until("the losses", || losses.iter().all(|thread| thread.is_finished()));
        assert_eq!(
            keys.each_ref().map(|key| key.loss()),
            [Loss::TakenOver, Loss::Removed].map(Some)
        );
        assert_eq!(guard.release().wait(), Err(Error::Lost(Loss::Broken)));
    }
}

#[test]
#[ignore = "host test: real time"]
fn a_program_that_hangs_loses_its_claims_to_the_watchdog() {
    let cluster = builder(1, json!({})).start();
    for shared in [member(&cluster, 0), remote(&cluster).lease(100 * TIMEOUT)] {
        let (shared, other) = (shared.watchdog(ms(1_500)), member(&cluster, 0));
        let guard = shared.lock("lock").acquire().wait().unwrap();
        let key = shared.map("map").hold("key", &1).wait().unwrap();
        let started_at = Instant::now();
        until("twice the time of the watchdog", || {
            shared.keep_alive();
            assert!(guard.is_held() && guard.time_left() <= ms(1_500));
            started_at.elapsed() > ms(3_000)
        });
        let _next = other.lock("lock").acquire().wait().unwrap();
        until("the end of the key", || other.map::<u8>("map").len().wait() == Ok(0));
        shared.keep_alive();
        assert_eq!([guard.loss(), key.loss()], [Some(Loss::Watchdog); 2]);
    }
}

#[test]
fn an_owner_shows_for_how_long_it_has_had_the_lock() {
    let cluster = builder(1, json!({})).start();
    let lock = member(&cluster, 0).lock("lock");
    let held_for = || lock.owner().wait().unwrap().and_then(|owner| owner.held_for());
    let first = lock.acquire().wait().unwrap();
    let waiter = remote(&cluster).lock("lock").acquire();
    let waiter = thread::spawn(|| waiter.wait().unwrap());
    until("a second", || held_for().expect("a known time") > ms(1_000));
    let released_at = Instant::now();
    first.release().wait().unwrap();
    let _second = waiter.join().unwrap();
    assert!(until_some("the start of the second owner", held_for) <= released_at.elapsed());
}

#[test]
fn a_service_that_has_lost_its_key_cannot_put_it_and_waits_for_the_next_holder() {
    let cluster = builder(1, json!({})).start();
    let (old, new) = (remote(&cluster), member(&cluster, 0).map::<u8>("map"));
    let map = old.map::<u8>("map");
    let first = map.hold("key", &1).wait().unwrap();
    map.put("key", &2).wait().unwrap();
    assert!(new.try_hold("key", &3).wait().unwrap().is_none());
    let second = new.hold("key", &3).wait().unwrap();
    let lost = Some(Error::Lost(Loss::TakenOver));
    assert_eq!(map.put("key", &4).wait().err(), lost);
    drop(first);
    assert_eq!(map.put("key", &4).wait().err(), lost);
    assert_eq!(old.transaction().put(&map, "key", &4).commit().wait().err(), lost);
    let again = old.within(ms(300)).map("map").hold("key", &4).wait();
    assert_eq!(again.err(), Some(Error::TimedOut));

    let waiter = map.hold("key", &5);
    let waiter = thread::spawn(|| waiter.wait().unwrap());
    assert_eq!(new.get("key").wait().unwrap().map(|it| it.value), Some(3));
    second.release().wait().unwrap();
    waiter.join().unwrap().release().wait().unwrap();
    assert!(new.try_hold("key", &6).wait().unwrap().is_some());
    map.put("key", &7).wait().expect("an ordinary key after its release");
}

#[test]
#[ignore = "host test: real time"]
fn the_key_of_a_healthy_service_never_vanishes_after_an_outage() {
    let machine = |config: Config| config.state_machine(|_| Shared::default());
    let keys = json!({ "request_timeout_ms": 500, "failure_timeout_ms": 2_000 });
    let cluster = ClusterBuilder::voters(3).keys(keys).configure(machine).durable().start();
    let connection = Remote::connect(&cluster.configs[0]).unwrap();
    let map = SharedClient::remote(&connection).lease(ms(4_000)).map::<u8>("map");
    let key = until_some("the key", || map.hold("key", &1).wait().ok());
    (1..3).for_each(|node_index| cluster.node(node_index).stop());
    key.lost().wait().unwrap();
    drop(key);
    assert!(map.hold("key", &1).wait().unwrap_err().is_outage());
    let (is_done, removals) = (AtomicBool::new(false), member(&cluster, 0).map::<u8>("map"));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                assert_ne!(removals.len().wait(), Ok(0), "the key has vanished");
            }
        });
        (1..3).for_each(|node_index| cluster.node(node_index).start().unwrap());
        until("the end of the outage", || map.len().wait().is_ok());
        let (key, held_at) =
            (until_some("the key", || map.hold("key", &1).wait().ok()), Instant::now());
        until("the releases of the former claims", || held_at.elapsed() > ms(1_500));
        is_done.store(true, Ordering::SeqCst);
        assert!(key.is_held());
        std::mem::forget(key);
    });
}

#[test]
fn a_worker_that_ends_uses_no_attempt() {
    let cluster = builder(1, json!({})).start();
    let queue = member(&cluster, 0).queue::<u8>("jobs").attempts(2);
    queue.push(&7).wait().unwrap();
    let job = queue.take().wait().unwrap();
    assert_eq!(job.attempt(), 1);
    job.put_back().wait().unwrap();

    let connection = Remote::connect(&cluster.configs[0]).unwrap();
    let job = SharedClient::remote(&connection).queue::<u8>("jobs").take().wait().unwrap();
    connection.close(TIMEOUT).unwrap();
    assert_eq!((job.attempt(), job.loss()), (1, Some(Loss::Ended)));

    // A job that always ends its worker reaches its limit, too.
    (0..16).for_each(|_| queue.take().wait().unwrap().put_back().wait().unwrap());
    assert_eq!(queue.set_aside().wait().unwrap().len(), 1);
}

#[test]
fn a_lock_keeps_its_minimum_time_after_its_owner_has_ended() {
    let cluster = builder(1, json!({})).start();
    let other = member(&cluster, 0).lock("lock");
    for is_released in [true, false] {
        let (connection, started_at) =
            (Remote::connect(&cluster.configs[0]).unwrap(), Instant::now());
        let lock =
            SharedClient::remote(&connection).lease(ms(500)).lock("lock").at_least(ms(2_000));
        let _guard = lock.acquire().wait().unwrap();
        let _ = connection.close(if is_released { TIMEOUT } else { Duration::ZERO });
        until("the free lock", || other.try_acquire().wait().unwrap().is_some());
        assert!(started_at.elapsed() >= ms(2_000));
    }
}
