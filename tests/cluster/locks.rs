//! A lock has one running owner, and a claim that has failed leaves nothing behind.

use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use kontiki::shared::{Error, Loss, Operation, Shared, SharedClient};
use kontiki::{Client, Config, Remote, Request};
use serde_json::{Value, json};

use crate::common::{Cluster, ClusterBuilder, TIMEOUT, ask, memory_config, ms, until};

fn start(builder: ClusterBuilder, keys: Value) -> Cluster {
    let machine = |config: Config| config.state_machine(|_| Shared::default());
    builder.keys(keys).configure(machine).start()
}

/// Starts one voter and two learners with a lock delay of three times this timeout.
fn with_election_timeout(millis: u64, mut keys: Value) -> Cluster {
    keys["election_timeout_ms"] = json!([millis / 2, millis]);
    keys["failure_timeout_ms"] = json!(1_000);
    start(ClusterBuilder::voters(1).learners(2).durable().relay(1), keys)
}

fn member(cluster: &Cluster, node_index: usize) -> SharedClient {
    SharedClient::new(cluster.node(node_index)).within(TIMEOUT)
}

/// Uses the addresses that the nodes bind, because the relay carries only datagrams of nodes.
fn remote(cluster: &Cluster) -> SharedClient {
    let election_time = cluster.configs[0].max_election_time();
    let config = memory_config(cluster.names.iter().zip(cluster.addresses.clone())).unwrap();
    let config = config.election_timeout(election_time / 2, election_time).unwrap();
    SharedClient::remote(&Remote::connect(config).unwrap()).within(TIMEOUT)
}

fn is_ready<T>(mut operation: Operation<T>) -> bool {
    Pin::new(&mut operation).poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

fn has_owner(shared: &SharedClient) -> bool {
    shared.lock("lock").owner().wait().unwrap().is_some()
}

#[test]
fn a_member_that_is_cut_off_knows_of_its_loss_before_the_next_owner_starts() {
    let cluster = with_election_timeout(1_000, json!({ "tick_ms": 20 }));
    let next_owners: [&dyn Fn() -> _; 3] = [
        &|| member(&cluster, 2).lock("lock").acquire().wait().unwrap(),
        &|| remote(&cluster).lock("lock").acquire().wait().unwrap(),
        &|| {
            until("the member to be down", || !has_owner(&member(&cluster, 0)));
            remote(&cluster).lock("lock").try_acquire().wait().unwrap().expect("a free lock")
        },
    ];
    for next_owner in next_owners {
        let guard = member(&cluster, 1).lock("lock").acquire().wait().unwrap();
        cluster.relay().cut_off(&[1]);
        let next = next_owner();
        assert!(!guard.is_held() && is_ready(guard.lost()));
        cluster.relay().heal();
        next.release().wait().unwrap();
    }
}

#[test]
fn short_waits_for_the_loss_notice_it() {
    let cluster = with_election_timeout(300, json!({}));
    let guard = member(&cluster, 1).lock("lock").acquire().wait().unwrap();
    cluster.relay().cut_off(&[1]);
    until("the loss", || is_ready(guard.lost()));
    assert_eq!(
        (guard.time_left(), guard.release().wait()),
        (Duration::ZERO, Err(Error::Lost(Loss::Outage)))
    );
}

#[test]
fn a_client_without_the_delay_starts_while_the_former_owner_still_works() {
    let cluster = with_election_timeout(60_000, json!({}));
    let guard = member(&cluster, 1).lock("lock").acquire().wait().unwrap();
    cluster.relay().cut_off(&[1]);
    let next = member(&cluster, 2).without_lock_delay().lock("lock").acquire().wait().unwrap();
    assert!(guard.is_held() && next.token() > guard.token());
    next.release().wait().unwrap();
    let careful = member(&cluster, 0).within(ms(300)).lock("lock").acquire().wait();
    assert_eq!(careful.err(), Some(Error::TimedOut));
}

/// The delay of three minutes would exceed the timeout.
#[test]
fn a_restart_after_the_drop_of_the_guard_frees_the_lock_at_once() {
    let mut cluster = with_election_timeout(60_000, json!({}));
    let lock = member(&cluster, 0).lock("lock");
    let guard = member(&cluster, 2).lock("lock").acquire().wait().unwrap();
    cluster.node(2).stop();
    assert!(!guard.is_held());
    drop(guard);
    cluster.node(2).start().unwrap();
    lock.acquire().wait().unwrap().release().wait().unwrap();

    let guard = member(&cluster, 1).lock("lock").acquire().wait().unwrap();
    cluster.relay().cut_off(&[1]);
    cluster.node(1).stop();
    drop(guard);
    cluster.drop_node(1);
    until("the member to be down", || lock.owner().wait() == Ok(None));
    let next = lock.acquire();
    cluster.relay().heal();
    cluster.restart(1);
    next.wait().unwrap().release().wait().unwrap();
}

#[test]
fn attempts_that_are_shorter_than_the_delay_succeed_without_ticks() {
    let cluster = with_election_timeout(300, json!({}));
    let _guard = member(&cluster, 1).lock("lock").acquire().wait().unwrap();
    cluster.relay().cut_off(&[1]);
    until("the lock", || member(&cluster, 0).within(ms(50)).lock("lock").acquire().wait().is_ok());
}

#[test]
fn claims_that_are_lost_in_an_outage_are_released() {
    let keys = json!({ "tick_ms": 20, "failure_timeout_ms": 2_000 });
    let cluster = start(ClusterBuilder::voters(3).durable(), keys);
    for shared in [member(&cluster, 0), remote(&cluster).lease(ms(2_000))] {
        let queue = shared.queue::<u8>("jobs");
        queue.push(&7).wait().unwrap();
        let (guard, job) = (shared.lock("lock").acquire().wait(), queue.take().wait());
        let (guard, job) = (guard.unwrap(), job.unwrap());
        (1..3).for_each(|node_index| cluster.node(node_index).stop());
        [guard.lost(), job.lost()].into_iter().for_each(|lost| lost.wait().unwrap());
        (1..3).for_each(|node_index| cluster.node(node_index).start().unwrap());
        shared.lock("lock").acquire().wait().unwrap().release().wait().unwrap();
        assert!(!guard.is_held() && !job.is_held());
        assert_eq!(job.done().wait(), Err(Error::Lost(Loss::Outage)));
        assert_eq!(queue.take().wait().unwrap().done().wait(), Ok(()));
    }
}

#[test]
fn a_failed_attempt_has_left_the_queue_when_it_returns() {
    let cluster = with_election_timeout(60_000, json!({}));
    let guard = member(&cluster, 1).lock("lock").acquire().wait().unwrap();
    let claim_count = || {
        let list = member(&cluster, 0).list().wait().unwrap();
        list.iter().map(|it| it.owner_count + it.waiter_count).sum::<usize>()
    };
    // `Debug` shows the revision.
    let revision =
        || Client::<Shared>::new(cluster.node(0)).query(|it| format!("{it:?}")).wait().unwrap();
    let before = revision();
    let lock = remote(&cluster).lock("lock");
    for _ in 0..2 {
        assert!(lock.try_acquire().wait().unwrap().is_none());
    }
    assert_eq!(revision(), before, "a refused attempt has received a ticket");
    let impatient = remote(&cluster).within(ms(100));
    assert_eq!(impatient.lock("lock").acquire().wait().err(), Some(Error::TimedOut));
    assert_eq!(claim_count(), 1);
    drop(impatient.lock("lock").acquire());
    impatient.within(TIMEOUT).flush().wait().unwrap();
    assert_eq!((claim_count(), guard.is_held()), (1, true));
}

#[test]
#[ignore = "host test: real time"]
fn owners_survive_a_failover_with_long_timeouts() {
    let keys = json!({
        "tick_ms": 100,
        "heartbeat_ms": 200,
        "election_timeout_ms": [2_000, 4_000],
        "failure_timeout_ms": 2_000,
    });
    let cluster = start(ClusterBuilder::voters(3).relay(1), keys);
    let leader = cluster.wait_leader();
    let clients = [member(&cluster, (leader + 1) % 3), remote(&cluster)];
    assert_eq!(clients.each_ref().map(SharedClient::lease_time), [None, Some(ms(24_000))]);
    let guards = [0, 1].map(|at| clients[at].lock(at.to_string()).acquire().wait().unwrap());
    cluster.relay().cut_off(&[leader]);
    until("a commit of the next leader", || clients[0].counter("steps").add(1).wait().is_ok());
    assert_eq!(guards.map(|guard| guard.release().wait()), [Ok(()), Ok(())]);
}

#[test]
fn a_leader_that_stops_frees_its_dropped_lock_without_the_delay() {
    let cluster = start(ClusterBuilder::voters(3), json!({ "failure_timeout_ms": 120_000 }));
    (0..3).for_each(|node_index| cluster.wait_voter(node_index));
    let guard = member(&cluster, 0).lock("lock").acquire().wait().unwrap();
    ask(cluster.node(0), Request::transfer_leadership(&cluster.names[0]));
    let token = guard.token();
    drop(guard);
    cluster.node(0).stop();
    assert!(member(&cluster, 1).lock("lock").acquire().wait().unwrap().token() > token);
}
