//! A node or a remote client for the test of clients in a rolling upgrade. It uses only the items
//! of release 911939c0, so that `.ci/build-release` can also build it with that one.
//!
//! `KONTIKI_CONFIG` is the config file, and `KONTIKI_PEER` is the name. A name that is not in the
//! file makes it a client. It ends with its standard input. A client appends a line to the file
//! `KONTIKI_SECTIONS` at each start and each end of a critical section.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;
use std::{env, io, process, thread};

use kontiki::shared::{JobState, Shared, SharedClient};
use kontiki::{BoxError, Client, Config, Entry, Event, Fatal, RaftNode, Remote, Replicated};
use serde::{Deserialize, Serialize};

const PENDING_COMMANDS: usize = 200;
const WATCHES: usize = 20;
const LEASE: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(86_400);

/// The number of rounds that `work` has finished.
static ROUNDS: AtomicI64 = AtomicI64::new(0);
static IS_ENDING: AtomicBool = AtomicBool::new(false);

/// Counts the commands of each client.
#[derive(Default, Serialize, Deserialize)]
struct Counts(BTreeMap<String, u64>);

impl Replicated for Counts {
    type Command = String;
    /// The number of earlier commands of this client.
    type Reply = u64;

    fn apply(&mut self, client: String, _: &Entry) -> Result<u64, Fatal> {
        let count = self.0.entry(client).or_default();
        *count += 1;
        Ok(*count - 1)
    }
}

/// Runs until the end of the input. A client fails if one of its guarantees is violated.
pub fn main() -> Result<(), BoxError> {
    let (config, name) = (Config::load(env::var("KONTIKI_CONFIG")?)?, env::var("KONTIKI_PEER")?);
    if !config.names().any(|node| node == name) {
        return run_client(&Remote::connect(config)?, &name);
    }
    let events = config.events();
    thread::spawn(move || {
        for event in events {
            match event {
                Event::Snapshot { received: true, .. } => println!("received a snapshot"),
                Event::Snapshot { .. } => println!("saved a snapshot"),
                Event::Diverged { .. } => println!("diverged"),
                _ => {}
            }
        }
    });
    let node = RaftNode::new(config.state_machine(|_| Shared::with(Counts::default())), &name)?;
    node.start()?;
    io::stdin().lines().for_each(drop);
    Ok(())
}

/// Competes with the other clients for a lock, and finishes one job in each round.
fn work(shared: &SharedClient, name: &str) -> Result<(), BoxError> {
    let mut sections =
        File::options().append(true).create(true).open(env::var("KONTIKI_SECTIONS")?)?;
    let (jobs, done) = (shared.queue::<i64>(name), shared.counter(name));
    let recent = shared.map::<i64>("recent").expiring(Duration::from_millis(500));
    while !IS_ENDING.load(Ordering::SeqCst) {
        let round = ROUNDS.load(Ordering::SeqCst);
        let guard = shared.lock("contended").acquire().wait()?;
        let line = format!("{} {name}\n", guard.token());
        sections.write_all(line.as_bytes())?;
        let transaction = shared.transaction().if_held(&guard).push(&jobs, &round);
        let transaction = transaction.put(&recent, &format!("{name} {round}"), &round);
        let pushed = transaction.commit().wait()?.jobs;
        guard.keep_alive();
        sections.write_all(line.as_bytes())?;
        guard.release().wait()?;

        let job = jobs.take().wait()?;
        assert_eq!((*job, job.attempt()), (round, 1));
        assert_eq!(job.id(), Some(pushed[0]));
        let committed = shared.transaction().add(&done, 1).done(&job).commit().wait()?;
        assert_eq!(committed.sums, [round + 1]);
        ROUNDS.store(round + 1, Ordering::SeqCst);
    }
    Ok(())
}

/// Counts the checks of this client in a key, and renews this key only with its current version.
fn check_conditional_writes(
    shared: &SharedClient,
    name: &str,
    checks: u64,
) -> Result<(), BoxError> {
    let map = shared.map::<u64>("checks");
    assert_eq!(map.modify(name, |count| count.unwrap_or(0) + 1).wait()?, checks);
    let version = map.get(name).wait()?.ok_or("no key")?.version;
    assert!(!map.compare_and_renew(name, version - 1, DAY).wait()?);
    assert!(map.compare_and_renew(name, version, DAY).wait()?);
    Ok(())
}

/// Holds a lock, a key, a shard and watches, and always has commands pending. After each line of input, it
/// prints `checked` when all of them have proved to work.
fn run_client(remote: &Remote, name: &str) -> Result<(), BoxError> {
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || io::stdin().lines().try_for_each(|line| sender.send(line).ok()));
    let (counts, shared) =
        (Client::<Counts>::remote(remote), SharedClient::remote(remote).lease(LEASE));
    let (lock, map) = (shared.lock(name).publishing(&[7]), shared.map::<u64>(name));
    let guard = lock.acquire().wait()?;
    let held_key = shared.map("clients").hold(name, &true).wait()?;
    // With these jobs, each snapshot and each comparison covers all parts of a queue.
    let idle = shared.queue::<u8>(format!("{name} idle")).attempts(1);
    idle.push_after(DAY, &1).wait()?;
    idle.push(&2).wait()?;
    drop(idle.take().wait()?);
    let delayed = idle.push(&3).wait()?;
    shared.queue::<u8>(format!("{name} idle")).take().wait()?.retry_after(DAY, "later").wait()?;
    let shards = shared.shards(name, 1);
    let shard = shards.acquire().wait()?;
    let (worker_client, worker_name) = (shared.clone(), name.to_string());
    let worker = thread::spawn(move || {
        if let Err(error) = work(&worker_client, &worker_name) {
            eprintln!("the worker has failed: {error}");
            process::exit(1);
        }
    });
    // A watch that nobody polls ends after one round, and needs a further request afterwards.
    let watch = |version| {
        let watches = (0..WATCHES).map(|_| map.changes_since(version));
        Vec::from_iter(watches.map(|watch| thread::spawn(move || watch.wait())))
    };
    let mut watches = watch(map.put("key", &0).wait()?);
    let (mut pending, mut answered, mut check_at) = (VecDeque::new(), 0, None);
    let mut checks = 0;
    loop {
        pending.extend((pending.len()..PENDING_COMMANDS).map(|_| counts.command(name.into())));
        // A repeated, lost or overtaken command changes this number.
        assert_eq!(pending.pop_front().expect("a command").wait(), Ok(answered));
        answered += 1;
        let rounds = ROUNDS.load(Ordering::SeqCst);
        match lines.try_recv() {
            Ok(_) => check_at = Some((answered + 2 * PENDING_COMMANDS as u64, rounds + 2)),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => break,
        }
        if check_at.take_if(|due| answered >= due.0 && rounds >= due.1).is_some() {
            let version = map.put("key", &answered).wait()?;
            for watch in std::mem::replace(&mut watches, watch(version)) {
                assert_eq!(watch.join().expect("no panic")?.changed["key"].value, answered);
            }
            let owner = lock.owner().wait()?.ok_or("no owner")?;
            assert_eq!((owner.token, owner.value()?), (guard.token(), Some([7])));
            assert!(guard.is_held() && held_key.is_held());
            assert_eq!(idle.set_aside().wait()?[0].value::<u8>()?, 2);
            let jobs = idle.jobs(JobState::Delayed, delayed - 1).wait()?;
            assert_eq!(jobs[0].error.as_deref(), Some("later"));
            assert!(!shard.is_wanted_back());
            assert!(shared.map("clients").try_hold(name, &false).wait()?.is_none());
            assert!(shared.map::<bool>("clients").is_held(name).wait()?);
            checks += 1;
            check_conditional_writes(&shared, name, checks)?;
            println!("checked after {answered} commands");
        }
    }
    for (number, reply) in (answered..).zip(pending) {
        assert_eq!(reply.wait(), Ok(number));
    }
    IS_ENDING.store(true, Ordering::SeqCst);
    worker.join().expect("no violation");
    held_key.release().wait()?;
    Ok(guard.release().wait()?)
}
