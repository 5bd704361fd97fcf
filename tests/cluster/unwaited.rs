//! Calls whose results the program does not wait for, at members and at remote clients.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Instant;

use kontiki::shared::{Error, Shared, SharedClient};
use kontiki::{Client, Config, Entry, Fatal, RaftNode, Remote, Replicated, Request, RequestError};
use log::Level;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::single::{FnStateMachine, single_node_config, start_node};
use crate::common::temp_dir::TempDir;
use crate::common::{ClusterBuilder, TIMEOUT, is_pending, ms, until, while_repeating};
use crate::shared::{builder, member, remote};

/// Its balance never falls below zero.
#[derive(Default, Serialize, Deserialize)]
struct Account(i64);

impl Replicated for Account {
    type Command = i64;
    type Reply = Result<i64, String>;

    fn apply(&mut self, amount: i64, _: &Entry) -> Result<Self::Reply, Fatal> {
        if self.0 + amount < 0 {
            return Ok(Err("the balance is too low".into()));
        }
        self.0 += amount;
        Ok(Ok(self.0))
    }
}

fn accounts(voters: usize) -> ClusterBuilder {
    ClusterBuilder::voters(voters).configure(|it| it.state_machine(|_| Account::default()))
}

#[track_caller]
fn assert_one_unread(shared: &SharedClient, part: &str) {
    let Err(Error::Unread(error)) = shared.flush().wait() else { panic!("no failure: {part}") };
    assert!((error.failed, error.unknown) == (1, 0) && error.reason.contains(part), "{error}");
}

#[test]
fn a_client_reads_its_own_writes() {
    let cluster = builder(3, json!({})).start();
    for shared in [0, 1, 2].map(|it| member(&cluster, it)).into_iter().chain([remote(&cluster)]) {
        let map = shared.map::<u32>("map");
        for number in 0..200 {
            drop(map.put("key", &number));
            assert_eq!(map.get("key").wait().unwrap().map(|it| it.value), Some(number));
        }
        drop(map.remove("key"));
        assert_eq!(map.changes_since(0).wait().unwrap().changed.len(), 0);
        drop(shared.lock("lock").acquire().wait().unwrap());
        assert_eq!(shared.lock("lock").owner().wait(), Ok(None));
    }
}

#[test]
fn a_query_sees_the_commands_of_its_client_and_those_from_before_its_creation() {
    let cluster = accounts(3).start();
    let node = cluster.node((cluster.wait_leader() + 1) % 3);
    let connection = Remote::connect(&cluster.configs[0]).unwrap();
    let (local, far) = (Client::<Account>::new(node), Client::<Account>::remote(&connection));
    for before in (0..500).step_by(5) {
        drop(local.command(1));
        assert_eq!(local.query(|it| it.0).wait(), Ok(before + 1));
        drop(far.command(1));
        assert_eq!(far.ask(&()).wait(), Ok(before + 2));
        drop(Client::<Account>::new(node).command(1));
        assert_eq!(Client::<Account>::new(node).query(|it| it.0).wait(), Ok(before + 3));
        drop(node.client_request(1).unwrap());
        assert_eq!(
            node.client_request(Request::query(&())).unwrap().wait().unwrap().value,
            before + 4
        );
        drop(connection.client_request(1).unwrap());
        let reply = connection.client_request(Request::query(&())).unwrap().wait().unwrap();
        assert_eq!(reply.value, before + 5);
    }
}

#[test]
fn flush_reports_each_refusal_that_nobody_has_read() {
    let cluster = builder(1, json!({})).start();
    for shared in [member(&cluster, 0), remote(&cluster)] {
        let (map, counter) = (shared.map::<String>("map"), shared.counter("counter"));
        let (text, other) = ("text".to_string(), member(&cluster, 0));
        drop((counter.set(i64::MAX), map.put("key", &text), map.remove("missing")));
        assert!(counter.add(1).wait().is_err());
        assert_eq!(map.compare_and_set("key", None, &text).wait(), Ok(None));
        assert_eq!(shared.flush().wait(), Ok(()));

        drop((counter.add(1), member(&cluster, 0).counter("counter").add(1)));
        assert_eq!(other.flush().wait(), Ok(()));
        assert_one_unread(&shared, "exceeds 64 bits");
        drop(map.compare_and_set("key", None, &text));
        assert_one_unread(&shared, "compare_and_set: the key has another version");
        drop(map.compare_and_remove("key", 1));
        assert_one_unread(&shared, "compare_and_remove");
        drop(shared.transaction().if_version(&map, "key", None).commit());
        assert_one_unread(&shared, "conflict");
        drop(map.put("key", &"x".repeat(300_000)));
        assert_one_unread(&shared, "the limit is 262144");
        // Here the reply arrives before the drop.
        let answered = counter.add(1);
        assert_eq!(shared.flush().wait(), Ok(()));
        drop(answered);
        assert_one_unread(&shared, "add");

        let guard = shared.lock("lock").acquire().wait().unwrap();
        let transaction = shared.transaction().if_held(&guard);
        drop(guard);
        drop(transaction.commit());
        assert_one_unread(&shared, "no longer held");
        assert_eq!(shared.flush().wait(), Ok(()));
    }
}

#[test]
fn flush_ends_at_its_timeout_and_beside_later_writes() {
    let mut cluster = builder(2, json!({"request_timeout_ms": 60_000})).start();
    let shared = SharedClient::new(cluster.node(0));
    let add = || shared.counter("counter").add(1);
    // One of its writes is always pending.
    let mut last = add();
    let write = || _ = std::mem::replace(&mut last, add()).wait().unwrap();
    while_repeating(write, || (0..20).for_each(|_| shared.flush().wait().unwrap()));
    cluster.drop_node(1);
    let _pending = add();
    assert!(shared.within(ms(100)).flush().wait().is_err_and(|error| error.is_outage()));
}

#[test]
fn close_reports_an_err_that_nobody_has_read() {
    let cluster = accounts(1).start();
    let connection = Remote::connect(&cluster.configs[0]).unwrap();
    let account = Client::<Account>::remote(&connection);
    assert!(account.command(-1).wait().unwrap().is_err());
    drop((account.command(1), account.command(-2)));
    let _kept = connection.client_request(-3);
    let error = connection.close(TIMEOUT).unwrap_err();
    assert!(error.failed == 2 && error.reason.contains("the balance is too low"), "{error}");
}

#[test]
fn the_last_handle_of_a_member_waits_for_its_writes_and_releases() {
    let mut cluster = builder(3, json!({})).start();
    let shared = SharedClient::new(cluster.node(1));
    let guard = shared.lease(10 * TIMEOUT).lock("lock").acquire().wait().unwrap();
    cluster.drop_node(1);
    (0..200).for_each(|key| drop(shared.map("map").put(&key.to_string(), &key)));
    drop((shared, guard));
    // The node has stopped, so its port is free.
    cluster.try_new(1).unwrap();
    assert_eq!(member(&cluster, 0).map::<Value>("map").len().wait(), Ok(200));
    assert_eq!(member(&cluster, 0).lock("lock").owner().wait(), Ok(None));
}

#[test]
fn nodes_that_stop_one_by_one_keep_their_majority_for_the_writes_of_the_last() {
    let directory = TempDir::new();
    let config = Config::local(["a", "b", "c"])
        .unwrap()
        .with(json!({"data_dir": directory.path()}))
        .unwrap();
    let config = config.state_machine(|_| Shared::default());
    let start = || {
        let nodes = ["a", "b", "c"].map(|name| RaftNode::new(&config, name).unwrap());
        nodes.iter().for_each(|node| node.start().unwrap());
        nodes
    };
    let nodes = start();
    (0..200).for_each(|_| drop(SharedClient::new(&nodes[2]).counter("counter").add(1)));
    drop(nodes);
    assert_eq!(SharedClient::new(&start()[0]).counter("counter").get().wait(), Ok(200));
}

#[test]
fn stop_logs_the_writes_that_it_gives_up() {
    captured_log();
    let cluster = builder(3, json!({})).named("giving_up").build();
    cluster.node(0).start().unwrap();
    let shared = SharedClient::new(cluster.node(0));
    (0..7).for_each(|job| drop(shared.queue("jobs").push(&job)));
    cluster.node(0).stop();
    let lines = captured_log().into_iter().filter(|(level, _)| *level == Level::Error);
    let lines = Vec::from_iter(lines.map(|it| it.1).filter(|it| it.starts_with("giving_up0")));
    let [line] = &lines[..] else { panic!("{lines:?}") };
    assert!(line.contains("7 not committed") && line.contains("giving_up1"), "{line}");
}

#[test]
fn stop_and_close_end_all_guards_and_waits_and_release_jobs_and_keys() {
    let cluster = builder(3, json!({})).start();
    let (observer, connection) =
        (member(&cluster, 0), Remote::connect(&cluster.configs[0]).unwrap());
    observer.queue("jobs").push(&1).wait().unwrap();
    let blocker = observer.lock("taken").acquire().wait().unwrap();
    let ends: [(_, &dyn Fn()); 3] = [
        (SharedClient::remote(&connection).lease(10 * TIMEOUT), &|| {
            connection.close(TIMEOUT).unwrap()
        }),
        (member(&cluster, 1).lease(10 * TIMEOUT), &|| cluster.node(1).stop()),
        (member(&cluster, 2), &|| cluster.node(2).stop()),
    ];
    for (number, (shared, end)) in ends.into_iter().enumerate() {
        cluster.node(1).start().unwrap();
        let guard = shared.lock(format!("lock{number}")).acquire().wait().unwrap();
        drop(shared.lock("dropped").acquire().wait().unwrap());
        let key = shared.map("keys").hold("key", &1).wait().unwrap();
        let job = shared.queue::<u8>("jobs").take().wait().unwrap();
        thread::scope(|scope| {
            let waiter = scope.spawn(|| shared.lock("taken").acquire().wait());
            let waiters =
                || observer.list().wait().unwrap().iter().map(|it| it.waiter_count).sum::<usize>();
            until("a waiter", || waiters() == 1);
            end();
            assert!(!guard.is_held() && !key.is_held() && !job.is_held());
            assert_eq!(waiter.join().unwrap().unwrap_err(), Error::Request(RequestError::Stopped));
            assert_eq!((observer.lock("dropped").owner().wait(), waiters()), (Ok(None), 0));
        });
        assert_eq!(observer.map::<u8>("keys").len().wait(), Ok(0));
        assert_eq!(observer.queue::<u8>("jobs").waiting().wait(), Ok(1));
    }
    assert!(blocker.is_held());
}

#[test]
fn a_claim_that_nobody_waits_for_blocks_nobody_and_is_logged() {
    captured_log();
    let cluster = builder(1, json!({})).start();
    let other = member(&cluster, 0);
    for shared in [member(&cluster, 0), remote(&cluster)] {
        shared.lock("lock").acquire().wait().unwrap().release().wait().unwrap();
        shared.queue("jobs").push(&1).wait().unwrap();
        let _waits = (shared.lock("lock").acquire(), shared.lock("lock").try_acquire());
        let _take = shared.queue::<u8>("jobs").take();
        shared.flush().wait().unwrap();
        assert!(other.lock("lock").try_acquire().wait().unwrap().is_some());
        other.within(ms(0)).queue::<u8>("jobs").take().wait().unwrap().done().wait().unwrap();
    }
    let is_error = |(_, line): &(_, String)| line.contains(r#"waited for `take` of "jobs""#);
    assert!(captured_log().iter().any(is_error));
}

#[test]
fn a_wait_that_is_no_longer_polled_passes_its_lock_on_and_can_continue() {
    let cluster = builder(1, json!({})).start();
    let other = member(&cluster, 0);
    for shared in [member(&cluster, 0), remote(&cluster)] {
        let guard = other.lock("lock").acquire().wait().unwrap();
        let mut neglected = shared.lock("lock").acquire();
        until("a waiter", || {
            is_pending(&mut neglected) && other.list().wait().unwrap()[0].waiter_count == 1
        });
        drop(guard);
        drop(other.lock("lock").acquire().wait().unwrap());
        assert!(neglected.wait().unwrap().is_held());
        shared.flush().wait().unwrap();
    }
}

#[test]
fn a_task_that_always_polls_late_receives_a_free_lock() {
    let cluster = builder(1, json!({})).start();
    let mut wait = remote(&cluster).lock("lock").acquire();
    let is_still_pending = |_| is_pending(&mut wait).then(|| thread::sleep(ms(1_200))).is_some();
    assert!(!(0..10).all(is_still_pending));
}

#[test]
fn a_close_releases_no_lock_or_shard_that_the_program_still_has() {
    let cluster = builder(1, json!({})).start();
    let connection = Remote::connect(&cluster.configs[0]).unwrap();
    let shared = SharedClient::remote(&connection).lease(10 * TIMEOUT);
    let (guard, shards) = (shared.lock("lock").acquire().wait().unwrap(), shared.shards("work", 2));
    let shard = shards.acquire().wait().unwrap();
    let is_taken = |name: &str| member(&cluster, 0).lock(name).owner().wait().unwrap().is_some();
    let [own, unused] = [shard.number(), 1 - shard.number()].map(|it| format!("shards:work/{it}"));
    until("the second shard", || is_taken(&unused));
    thread::scope(|scope| {
        scope.spawn(|| connection.close(TIMEOUT));
        scope.spawn(|| guard.lost().wait().map(|()| connection.close(TIMEOUT)));
    });
    assert!(!guard.is_held() && shard.is_wanted_back());
    assert_eq!(["lock", &own, &unused].map(is_taken), [true, true, false]);
}

#[test]
fn the_lock_of_a_stopped_member_ends_with_its_lease_or_the_whole_delay() {
    let cluster = builder(3, json!({})).start();
    let node = cluster.node((cluster.wait_leader() + 1) % 3);
    for (has_lease, restarts) in [(false, false), (false, true), (true, true)] {
        node.start().unwrap();
        let shared = SharedClient::new(node);
        let shared = if has_lease { shared.lease(ms(3_000)) } else { shared };
        let guard = shared.lock("lock").acquire().wait().unwrap();
        let earliest = Instant::now() + if has_lease { guard.time_left() } else { ms(900) };
        node.stop();
        if restarts {
            node.start().unwrap();
        }
        drop(remote(&cluster).lock("lock").acquire().wait().unwrap());
        assert!(Instant::now() >= earliest && !guard.is_held(), "{has_lease}, {restarts}");
    }
}

#[test]
fn a_writer_that_drops_its_results_waits_for_room() {
    const COMMANDS: u64 = 70_000;
    for is_remote in [false, true] {
        let (gate, keys) = (Arc::new(OnceLock::new()), json!({"request_timeout_ms": 600_000}));
        let of_machine = Arc::clone(&gate);
        let config = single_node_config().with(keys).unwrap().state_machine(move |_| {
            let (gate, mut count) = (Arc::clone(&of_machine), 0);
            FnStateMachine(move |_: &Entry| {
                count += gate.wait();
                json!(count)
            })
        });
        let (node, remote) = (start_node(&config, "single"), Remote::connect(&config).unwrap());
        let send = || if is_remote { remote.client_request(1) } else { node.client_request(1) };
        let sent = AtomicU64::new(0);
        thread::scope(|scope| {
            scope.spawn(|| (0..COMMANDS).for_each(|_| drop((send(), sent.fetch_add(1, SeqCst)))));
            until("a pause of the writer", || {
                let before = sent.load(SeqCst);
                thread::sleep(ms(100));
                before > 0 && before == sent.load(SeqCst)
            });
            gate.set(1_u64).unwrap();
        });
        assert_eq!(send().unwrap().wait().unwrap().value, COMMANDS + 1);
    }
}

#[test]
fn a_writer_that_keeps_its_results_gets_busy_and_can_still_flush() {
    let cluster = builder(2, json!({"request_timeout_ms": 600_000})).build();
    cluster.node(0).start().unwrap();
    let shared = SharedClient::new(cluster.node(0));
    let mut results = Vec::from_iter((0..=65_536).map(|_| shared.counter("counter").add(1)));
    assert!(matches!(
        results.pop().unwrap().wait(),
        Err(Error::Request(RequestError::Busy { .. }))
    ));
    let error = shared.within(ms(10)).flush().wait().unwrap_err().to_string();
    assert!(error.contains("an earlier command is still pending"), "{error}");
}
