//! Work that is divided among members and remote clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use kontiki::shared::{Error, Loss, Shard, Shards, SharedClient};
use kontiki::{Remote, block_on};
use parking_lot::Mutex;
use serde_json::json;

use crate::common::{Cluster, ms, until};
use crate::shared::{builder, member, remote};

const COUNT: u32 = 10;

/// Runs the loop of the manual. It keeps each shard until the test lets it finish.
struct Process {
    shards: Shards,
    held: Arc<Mutex<Vec<Shard>>>,
}

impl Process {
    fn start(shared: SharedClient) -> Process {
        let process = Process { shards: shared.shards("work", COUNT), held: Arc::default() };
        let (shards, held) = (process.shards.clone(), Arc::clone(&process.held));
        thread::spawn(move || {
            while let Ok(shard) = shards.acquire().wait() {
                held.lock().push(shard);
            }
        });
        process
    }

    fn at(cluster: &Cluster, node_index: usize) -> Process {
        Process::start(SharedClient::new(cluster.node(node_index)))
    }

    fn tokens(&self) -> BTreeMap<u32, u64> {
        let held = self.held.lock();
        held.iter().filter(|it| it.is_held()).map(|it| (it.number(), it.token())).collect()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.shards.leave();
        self.held.lock().clear();
    }
}

/// Lets the processes finish their work until they have shares of these sizes, in any order.
fn settle(processes: &[&Process], sizes: &[usize]) {
    until(&format!("shares of {sizes:?}"), || {
        let mut all = Vec::from_iter(processes.iter().map(|it| it.held.lock()));
        all.iter_mut().for_each(|held| held.retain(|shard| !shard.is_wanted_back()));
        let held = all.iter().flat_map(|held| held.iter()).filter(|shard| shard.is_held());
        let mut numbers = Vec::from_iter(held.map(Shard::number));
        numbers.sort_unstable();
        assert!(numbers.is_sorted_by(|a, b| a < b), "a shard has two owners: {numbers:?}");
        let mut found = Vec::from_iter(all.iter().map(|held| held.len()));
        found.sort_unstable();
        found == sizes
    });
}

#[test]
fn a_process_that_joins_gets_its_share_when_the_others_have_finished() {
    let cluster = builder(3, json!({})).start();
    let first = Process::at(&cluster, 0);
    settle(&[&first], &[10]);
    let before = first.tokens();
    let second =
        Process::start(SharedClient::remote(&Remote::connect(&cluster.configs[0]).unwrap()));
    let wanted = || first.held.lock().iter().filter(|it| it.is_wanted_back()).count();
    until("the recall", || wanted() == 5);
    thread::sleep(ms(300));
    assert_eq!((first.tokens(), second.tokens().len()), (before.clone(), 0));
    settle(&[&first, &second], &[5, 5]);
    assert!(first.tokens().iter().all(|(number, token)| before[number] == *token));
    assert!(second.tokens().iter().all(|(number, token)| before[number] < *token));

    let third = Process::at(&cluster, 1);
    settle(&[&first, &second, &third], &[3, 3, 4]);
    let kept = third.tokens();
    first.shards.leave();
    settle(&[&first, &second, &third], &[0, 5, 5]);
    assert!(kept.iter().all(|(number, token)| third.tokens()[number] == *token));
    assert_eq!(first.shards.acquire().wait().err(), Some(Error::Lost(Loss::Ended)));
}

#[test]
fn the_shards_of_a_disconnected_or_crashed_member_move_and_return() {
    let cluster = builder(3, json!({})).start();
    let [a, b, c] = [0, 1, 2].map(|node_index| Process::at(&cluster, node_index));
    let faults = cluster.configs[0].faults();
    settle(&[&a, &b, &c], &[3, 3, 4]);
    faults.isolate("node0").unwrap();
    settle(&[&a, &b, &c], &[0, 5, 5]);
    faults.heal();
    settle(&[&a, &b, &c], &[3, 3, 4]);
    faults.crash("node1").unwrap();
    settle(&[&a, &b, &c], &[0, 5, 5]);
}

#[test]
fn a_process_that_asks_for_one_shard_leaves_the_rest_to_the_others() {
    let cluster = builder(1, json!({})).start();
    let shards = member(&cluster, 0).shards("work", COUNT);
    let only = shards.acquire().wait().unwrap();
    let other = Process::at(&cluster, 0);
    settle(&[&other], &[9]);
    assert!(!only.is_wanted_back());
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            until("the second shard", || {
                other.held.lock().retain(|shard| !shard.is_wanted_back());
                is_done.load(Ordering::SeqCst)
            });
        });
        drop((shards.acquire().wait().unwrap(), only));
        is_done.store(true, Ordering::SeqCst);
    });
    settle(&[&other], &[10]);
}

#[test]
fn another_count_is_refused_until_the_earlier_processes_have_ended() {
    let cluster = builder(1, json!({})).start();
    let first = Process::at(&cluster, 0);
    settle(&[&first], &[10]);
    let (before, shards) = (first.tokens(), remote(&cluster).shards("work", 4));
    let error = shards.acquire().wait().unwrap_err().to_string();
    assert!(error.contains("into 4 shards") && error.contains("into 10;"), "{error}");
    assert!(first.held.lock().iter().all(|shard| !shard.is_wanted_back()));
    assert_eq!(first.tokens(), before);
    first.shards.leave();
    assert!(matches!(shards.acquire().wait(), Err(Error::Value(_))), "the work continues");
    drop(first);
    until("the new count", || shards.acquire().wait().is_ok_and(|shard| shard.number() < 4));
    for count in [0, 1025] {
        let result = member(&cluster, 0).shards("work", count).acquire().wait();
        assert!(matches!(result, Err(Error::Limit(_))), "{result:?}");
    }
}

#[test]
fn a_broken_shard_is_wanted_back_and_its_transactions_fail() {
    let cluster = builder(1, json!({})).start();
    let shared = member(&cluster, 0);
    let shards = shared.within(ms(1_000)).shards("work", 1);
    let next = || crate::common::until_some("a shard", || shards.acquire().wait().ok());
    let shard = next();
    assert_eq!(shards.acquire().wait().err(), Some(Error::TimedOut));
    shared.transaction().if_held(&shard).commit().wait().unwrap();
    assert_eq!(shared.lock("shards:work/0").break_lock(shard.token()).wait(), Ok(true));
    block_on(shard.wanted_back()).unwrap().unwrap();
    let result = shared.transaction().if_held(&shard).commit().wait();
    assert_eq!(result.err(), Some(Error::Lost(Loss::Broken)));
    assert_eq!(shards.acquire().wait().err(), Some(Error::TimedOut), "the old work still runs");
    let token = shard.token();
    drop(shard);
    assert!(next().token() > token);
}

#[test]
fn a_shard_whose_work_fails_pauses_and_stays_with_its_process() {
    let cluster = builder(1, json!({})).start();
    let [a, b] = [0, 0].map(|node_index| Process::at(&cluster, node_index));
    settle(&[&a, &b], &[5, 5]);
    let (before, others) = (a.tokens(), b.tokens());
    let bad = a.held.lock().pop().unwrap();
    let number = bad.number();
    bad.fail("a bad record");
    settle(&[&a, &b], &[5, 5]);
    let (bad, failed_at) = (a.held.lock().pop().unwrap(), Instant::now());
    assert_eq!(bad.number(), number);
    assert!(thread::spawn(move || panic!("a bad record in {bad:?}")).join().is_err());
    settle(&[&a, &b], &[5, 5]);
    assert!(failed_at.elapsed() >= ms(5_000));
    let changed = a.tokens().into_iter().filter(|(it, token)| before.get(it) != Some(token));
    assert_eq!((Vec::from_iter(changed.map(|it| it.0)), b.tokens()), (vec![number], others));
}

#[test]
fn a_shard_whose_work_hangs_moves_although_the_others_are_kept_alive() {
    let cluster = builder(1, json!({})).start();
    let shared = remote(&cluster).watchdog(ms(2_000));
    let [a, b] = [shared.clone(), member(&cluster, 0)].map(Process::start);
    let keep_alive = |except: Option<u32>| {
        shared.keep_alive();
        a.held.lock().retain(|it| Some(it.number()) == except || !it.is_wanted_back());
        b.held.lock().retain(|it| !it.is_wanted_back());
        a.held.lock().iter().filter(|it| Some(it.number()) != except).for_each(Shard::keep_alive);
    };
    until("even shares", || {
        keep_alive(None);
        (a.tokens().len(), b.tokens().len()) == (5, 5)
    });
    keep_alive(None);
    let mut kept = a.tokens();
    let (hanging, _) = kept.pop_first().unwrap();
    until("the next owner", || {
        keep_alive(Some(hanging));
        b.tokens().contains_key(&hanging)
    });
    assert_eq!(a.tokens(), kept);
}

/// The loop of `Process` ends at the first error.
#[test]
fn work_that_has_only_waited_for_too_long_continues() {
    let cluster = builder(1, json!({})).start();
    let process = Process::start(member(&cluster, 0).watchdog(ms(300)));
    until("the loss", || process.held.lock().iter().any(|it| it.loss() == Some(Loss::Watchdog)));
    let first = process.held.lock()[0].number();
    let lock = member(&cluster, 0).lock(format!("shards:work/{first}"));
    until("the release of the lock", || lock.owner().wait().unwrap().is_none());
    let newest = process.held.lock().iter().map(Shard::token).max();
    until("new shards", || {
        let mut held = process.held.lock();
        let count = held.iter().filter(|it| Some(it.token()) > newest).count();
        held.retain(|it| Some(it.token()) > newest);
        count >= COUNT as usize
    });
}

#[test]
fn after_an_outage_each_process_gets_its_shards_again_but_only_after_their_drop() {
    let cluster = builder(3, json!({})).start();
    let (faults, nodes) = (cluster.configs[0].faults(), ["node0", "node1", "node2"]);
    let clients = [member(&cluster, 0), member(&cluster, 1), remote(&cluster), remote(&cluster)];
    let all = clients.map(Process::start);
    let numbers = || all.each_ref().map(|it| Vec::from_iter(it.tokens().into_keys()));
    settle(&all.each_ref(), &[2, 2, 3, 3]);
    let before = numbers();
    nodes.iter().for_each(|name| faults.isolate(name).unwrap());
    until("the loss of all shards", || numbers().iter().all(Vec::is_empty));
    let slow = all[2].held.lock().pop().unwrap();
    all.iter().for_each(|process| process.held.lock().clear());
    faults.heal();
    until("the other shards", || numbers().concat().len() >= COUNT as usize - 1);
    assert!(!numbers().concat().contains(&slow.number()), "two threads work on one shard");
    drop(slow);
    settle(&all.each_ref(), &[2, 2, 3, 3]);
    assert_eq!(numbers(), before);
}

#[test]
fn a_shard_that_its_process_never_drops_keeps_no_other_one_from_an_owner() {
    let cluster = builder(1, json!({})).start();
    let shared = member(&cluster, 0);
    let [a, b] = [shared.clone(), shared.clone()].map(Process::start);
    settle(&[&a, &b], &[5, 5]);
    let _stuck = [&a, &b].map(|process| {
        let shard = process.held.lock().pop().unwrap();
        let lock = shared.lock(format!("shards:work/{}", shard.number()));
        assert_eq!(lock.break_lock(shard.token()).wait(), Ok(true));
        shard.lost().wait().unwrap();
        shard
    });
    [&a, &b].iter().for_each(|process| process.held.lock().clear());
    until("an owner for each shard", || {
        [&a, &b].iter().for_each(|it| it.held.lock().retain(|shard| !shard.is_wanted_back()));
        a.tokens().len() + b.tokens().len() == COUNT as usize
    });
}
