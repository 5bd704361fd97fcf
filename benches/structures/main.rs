//! Measures how the costs of `kontiki::shared` grow from N to 10 N keys, jobs, held keys or
//! structures: `cargo bench --bench structures`. A ratio of 10 is linear.
//!
//! ```text
//!   --rounds N       number of rounds (default: 3)
//!   --only GROUP     `keys`, `removal`, `jobs`, `shards`, `member`, `remote` or `list` (default: all groups)
//!   --no-snapshots   the nodes never compact their logs, which shows the share of the snapshots
//!   --size N         runs once in this process with this size, and prints raw figures
//! ```
//!
//! Each group and size runs in a new process, which contains three nodes on loopback and the client.
//! The nodes keep their logs in memory. They have the default settings, except for
//! `"busy_poll_us": 0`, so that waiting costs no processor time. The client is at a follower, or
//! remote, and has up to 1,000 pending calls. The sizes take turns. The table contains the medians
//! of the rounds, and the ratio of these medians.
//!
//! All figures cover the whole process. *Allocated* is the sum of all allocations. *Kept* is the
//! growth of the heap, which includes the logs and the snapshots. After a snapshot is loaded, it is
//! the size of one state. *Log* is the size of the committed commands. A case with a count in its
//! name does the same work for both sizes, so its ideal ratio is 1. The benchmark fails if a result
//! is wrong, or if a guard is lost. A member loses guards if its confirmations take more than 0.8 s,
//! so run it on an idle host.

use std::alloc::System;
use std::collections::{BTreeMap, VecDeque};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{array, env, thread};

use kontiki::shared::{HeldKey, Job, Map, Operation, Queue, Shared, SharedClient};
use kontiki::{BoxError, Client, Config, RaftNode, Remote, Request, Restorable, Status};
use lexopt::prelude::*;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static HEAP: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;
static LOG_BYTES: AtomicUsize = AtomicUsize::new(0);

type Result<T = ()> = std::result::Result<T, BoxError>;
/// The costs of a case, in the order of `COLUMNS`.
type Figures = [f64; 5];
type Group = fn(&Cluster, usize) -> Result;

const COLUMNS: [&str; 5] = ["time ms", "CPU ms", "allocated MB", "kept MB", "log MB"];
/// The name, the size N and the function of each group.
const GROUPS: [(&str, usize, Group); 7] = [
    ("keys", 30_000, keys),
    ("removal", 100_000, removal),
    ("jobs", 5_000, jobs),
    ("shards", 100, shards),
    // The release of many more keys at once can take longer than the 0.8 s of a member's guards.
    ("member", 2_000, held_at_member),
    ("remote", 2_000, held_at_remote),
    ("list", 10_000, list),
];
/// Maximum number of pending calls.
const WINDOW: usize = 1_000;
/// Time for which held keys are kept. It is two renewal intervals of a remote client.
const KEEP_TIME: Duration = Duration::from_millis(2_500);

struct Cluster {
    /// The first node is the leader, and the second one has the client.
    nodes: Vec<RaftNode>,
    shared: SharedClient,
    config: Config,
}

impl Cluster {
    fn start(has_snapshots: bool) -> Result<Cluster> {
        let never = json!({"snapshot_every": 1_000_000_000, "snapshot_every_bytes": 1_u64 << 39});
        let config = Config::local(["a", "b", "c"])?
            .with(serde_json::json!({"secret": false}))?
            .with(json!({"busy_poll_us": 0}))?
            .with(if has_snapshots { json!({}) } else { never })?
            .state_machine(|_| Shared::default())
            .on_commit(|node, entry| {
                if node == "a" {
                    LOG_BYTES.fetch_add(entry.bytes().len(), Ordering::Relaxed);
                }
            });
        let nodes = config.names().map(|name| Ok(RaftNode::new(&config, name)?));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        nodes.iter().try_for_each(RaftNode::start)?;
        nodes[0].client_request(Request::transfer_leadership("a"))?.wait()?;
        let is_ready = |status: Status| status.feature_level >= 3 && status.fencing_token.is_some();
        poll("the nodes", || Ok(nodes.iter().map(RaftNode::check_committed_entry).all(is_ready)))?;
        let shared = SharedClient::new(&nodes[1]);
        // The first claim starts the session of the member, which no case should include.
        shared.lock("start").acquire().wait()?.release().wait()?;
        Ok(Cluster { shared, nodes, config })
    }

    /// Measures a snapshot of a copy of the state.
    fn snapshot(&self, content: &str) -> Result {
        let state = Client::<Shared>::new(&self.nodes[0]).query(Shared::clone).wait()?;
        let snapshot = measure(&format!("save {content}"), || state.save_snapshot())?;
        let mut loaded = Shared::default();
        measure(&format!("load {content}"), || loaded.load_snapshot(&snapshot))
    }
}

/// Runs a case, and prints its name and its figures for the parent process.
fn measure<T>(name: &str, case: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let read = || -> Figures {
        let (cpu, heap) = (clock_gettime(ClockId::ProcessCPUTime), HEAP.stats());
        [
            start.elapsed().as_secs_f64() * 1e3,
            cpu.tv_sec as f64 * 1e3 + cpu.tv_nsec as f64 / 1e6,
            heap.bytes_allocated as f64 / 1e6,
            (heap.bytes_allocated as f64 - heap.bytes_deallocated as f64) / 1e6,
            LOG_BYTES.load(Ordering::Relaxed) as f64 / 1e6,
        ]
    };
    let before = read();
    let result = case().map_err(|error| format!("{name}: {error}"))?;
    let after = read();
    let figures: Figures = array::from_fn(|column| after[column] - before[column]);
    println!("{}", json!((name, figures.map(|it| (it * 1e3).round() / 1e3))));
    // The other nodes finish their work and their snapshots before the next case.
    thread::sleep(Duration::from_millis(100));
    Ok(result)
}

/// Starts the calls, of which up to `WINDOW` are pending, and collects their results.
fn pipeline<T, C: FromIterator<T>>(calls: impl IntoIterator<Item = Operation<T>>) -> Result<C> {
    let (mut calls, mut pending) = (calls.into_iter(), VecDeque::new());
    let results = std::iter::from_fn(|| {
        pending.extend(calls.by_ref().take(WINDOW - pending.len()));
        Some(pending.pop_front()?.wait().map_err(BoxError::from))
    });
    results.collect()
}

/// Like `pipeline`, but drops each result at once.
fn run_all<T>(calls: impl IntoIterator<Item = Operation<T>>) -> Result {
    struct Dropped;
    impl<T> FromIterator<T> for Dropped {
        fn from_iter<I: IntoIterator<Item = T>>(results: I) -> Dropped {
            results.into_iter().for_each(drop);
            Dropped
        }
    }
    pipeline(calls).map(|Dropped| ())
}

fn poll(awaited: &str, mut has_happened: impl FnMut() -> Result<bool>) -> Result {
    let start = Instant::now();
    while !has_happened()? {
        if start.elapsed() > Duration::from_secs(60) {
            return Err(format!("timed out waiting for {awaited}").into());
        }
        thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

fn expect(what: &str, found: usize, expected: usize) -> Result {
    if found == expected { Ok(()) } else { Err(format!("{found} {what}, not {expected}").into()) }
}

/// Returns keys in a scattered order. Half of them start with `0/`.
fn key(number: usize) -> String {
    format!("{}/{:08x}", number % 2, (number as u32).wrapping_mul(0x9e37_79b1))
}

fn keys(cluster: &Cluster, n: usize) -> Result {
    let map = cluster.shared.map::<usize>("map");
    let (large, small) = (map.prefix("0/"), map.prefix("small/"));
    let write = || run_all((0..n).map(|it| map.put(&key(it), &it)));
    run_all((0..10).map(|it| map.put(&format!("small/{it}"), &it)))?;
    measure("a plain BTreeMap, for comparison", || {
        let mut plain = BTreeMap::new();
        (0..n).for_each(|it| _ = plain.insert(key(it), it));
        expect("keys", plain.len(), n)
    })?;
    measure("put", write)?;
    measure("read the map", || expect("keys", map.changes_since(0).wait()?.changed.len(), n + 10))?;
    measure("read half of it by prefix", || {
        expect("keys", large.changes_since(0).wait()?.changed.len(), n / 2)
    })?;
    measure("len of that prefix", || expect("keys", large.len().wait()?, n / 2))?;
    measure("len of the map, 5,000 times", || run_all((0..5_000).map(|_| map.len())))?;
    measure("read 10 keys by prefix, 5,000 times", || {
        run_all((0..5_000).map(|_| small.changes_since(0)))
    })?;
    let version = small.changes_since(0).wait()?.version;
    measure("put again, with 10 prefix watchers", || {
        thread::scope(|scope| {
            let watchers: [_; 10] =
                array::from_fn(|_| scope.spawn(|| small.changes_since(version).wait()));
            let written = write();
            map.put("small/0", &0).wait()?;
            watchers.into_iter().try_for_each(|watcher| {
                expect("changes", watcher.join().expect("no panic")?.changed.len(), 1)
            })?;
            written
        })
    })?;
    cluster.snapshot("keys")
}

fn removal(cluster: &Cluster, n: usize) -> Result {
    let map = cluster.shared.map::<usize>("map");
    let fill = || run_all((0..n).map(|it| map.put(&key(it), &it)));
    let remove = |prefix, count| expect("keys", map.prefix(prefix).remove_all().wait()?, count);
    fill()?;
    measure("remove_all of the map", || remove("", n))?;
    fill()?;
    measure("remove_all of half of it", || remove("0/", n / 2))
}

fn shards(cluster: &Cluster, n: usize) -> Result {
    let shards = cluster.shared.shards("shards", n.try_into()?);
    let acquire = || (0..n).map(|_| Ok(shards.acquire().wait()?)).collect::<Result<Vec<_>>>();
    measure("acquire all", acquire).map(drop)
}

fn jobs(cluster: &Cluster, n: usize) -> Result {
    let shared = &cluster.shared;
    let (queue, results) = (shared.queue::<usize>("queue"), shared.map::<usize>("results"));
    let push = || run_all((0..n).map(|it| queue.push(&it)));
    let take = |queue: &Queue<usize>| pipeline::<_, Vec<_>>((0..WINDOW).map(|_| queue.take()));
    measure("push", push)?;
    measure("take and done", || {
        (0..n / WINDOW).try_for_each(|_| run_all(take(&queue)?.into_iter().map(|job| job.done())))
    })?;
    measure("push_after, until all are due", || {
        run_all((0..n).map(|it| queue.push_after(Duration::from_millis(it as u64 % 50), &it)))?;
        poll("the delays", || Ok(shared.list().wait()?.iter().all(|it| it.delayed == 0)))
    })?;
    measure("take, and done with a put", || {
        (0..n / WINDOW).try_for_each(|_| {
            let jobs = take(&queue)?;
            let finish =
                |job: &Job<usize>| shared.transaction().done(job).put(&results, &key(**job), job);
            run_all(jobs.iter().map(|job| finish(job).commit()))
        })
    })?;
    push()?;
    measure("take and set aside", || {
        (0..n / WINDOW).try_for_each(|_| take(&queue.attempts(1)).map(drop))?;
        Ok(shared.flush().wait()?)
    })?;
    measure("set_aside", || expect("jobs", queue.set_aside().wait()?.len(), n))?;
    push()?;
    let running: Vec<_> = pipeline((0..n / 5).map(|_| queue.take()))?;
    measure("cancel 1,000 of N / 5 running jobs", || {
        run_all(running.iter().take(1_000).filter_map(|job| Some(queue.cancel(job.id()?))))
    })?;
    drop(running);
    queue.clear().wait()?;
    measure("push_after, for an hour", || {
        run_all((0..n).map(|it| queue.push_after(Duration::from_secs(3_600), &it)))
    })?;
    cluster.snapshot("jobs and results")
}

fn hold(map: &Map<usize>, n: usize) -> Result<Vec<HeldKey>> {
    pipeline((0..n).map(|it| map.hold(&key(it), &it)))
}

/// Measures the held keys of a client, and then their end when `stop` ends the client.
fn held(cluster: &Cluster, client: &SharedClient, n: usize, stop: impl FnOnce()) -> Result {
    let map = client.map::<usize>("held");
    let at_leader = SharedClient::new(&cluster.nodes[0]).map::<usize>("held");
    let wait_until_empty = || poll("an empty map", || Ok(at_leader.len().wait()? == 0));
    let check = |guards: &[HeldKey]| {
        expect("lost guards", guards.iter().filter(|guard| !guard.is_held()).count(), 0)
    };
    // The work on the other keys must not keep the client from confirming this one.
    let bystander = hold(&client.map("other"), 1)?;
    let guards = measure("hold", || hold(&map, n))?;
    // Keys of different ages need some time to share their renewals.
    thread::sleep(KEEP_TIME / 2);
    measure("keep for 2.5 s", || {
        thread::sleep(KEEP_TIME);
        Ok(())
    })?;
    check(&guards)?;
    measure("release", || run_all(guards.into_iter().map(HeldKey::release)))?;
    let guards = hold(&map, n)?;
    measure("drop all guards", || {
        drop(guards);
        wait_until_empty()
    })?;
    let guards = hold(&map, n)?;
    check(&guards)?;
    check(&bystander)?;
    cluster.snapshot("held keys")?;
    measure("stop, until all keys have ended", || {
        stop();
        drop(guards);
        wait_until_empty()
    })
}

fn held_at_member(cluster: &Cluster, n: usize) -> Result {
    held(cluster, &cluster.shared, n, || cluster.nodes[1].stop())
}

fn held_at_remote(cluster: &Cluster, n: usize) -> Result {
    let remote = Remote::connect(&cluster.config)?;
    held(cluster, &SharedClient::remote(&remote), n, || drop(remote.close(Duration::ZERO)))
}

fn list(cluster: &Cluster, n: usize) -> Result {
    let shared = &cluster.shared;
    measure("create maps, counters and queues", || {
        run_all((0..n).map(|it| match (it % 3, shared.transaction()) {
            (0, transaction) => transaction.put(&shared.map(key(it)), "key", &it).commit(),
            (1, transaction) => transaction.add(&shared.counter(key(it)), 1).commit(),
            (_, transaction) => transaction.push(&shared.queue(key(it)), &it).commit(),
        }))
    })?;
    measure("list", || expect("structures", shared.list().wait()?.len(), n))?;
    cluster.snapshot("structures")
}

/// Runs a group in a new process. Returns the name and the figures of each case.
fn run_process(group: &str, size: usize) -> Result<Vec<(String, Figures)>> {
    let mut command = Command::new(env::current_exe()?);
    command.args(env::args().skip(1)).args(["--only", group, "--size", &size.to_string()]);
    let output = command.stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("the group {group} has failed with the size {size}").into());
    }
    String::from_utf8(output.stdout)?.lines().map(|it| Ok(serde_json::from_str(it)?)).collect()
}

fn compare(group: &str, n: usize, rounds: usize) -> Result {
    let round = |_| Ok([run_process(group, n)?, run_process(group, 10 * n)?]);
    let results = (0..rounds).map(round).collect::<Result<Vec<_>>>()?;
    let titles = String::from_iter(COLUMNS.map(|title| format!("{title:>16} ratio")));
    println!("\n{:36}{titles}", format!("{group}: {n} and {}", 10 * n));
    for (case, (name, _)) in results[0][0].iter().enumerate() {
        print!("{name:36}");
        for column in 0..COLUMNS.len() {
            let [small, large] = [0, 1].map(|size| {
                let mut values = Vec::from_iter(results.iter().map(|it| it[size][case].1[column]));
                values.sort_by(f64::total_cmp);
                values[rounds / 2]
            });
            let has_ratio = small >= 0.1 && large >= 0.1;
            let ratio = if has_ratio { format!("{:.1}", large / small) } else { "-".into() };
            print!(" {small:7.1} {large:7.1} {ratio:>5}");
        }
        println!();
    }
    Ok(())
}

fn main() -> Result {
    let (mut rounds, mut only, mut size, mut has_snapshots) = (3, None, None, true);
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            // Cargo passes this argument to each benchmark.
            Long("bench") => {}
            Long("rounds") => rounds = args.value()?.parse()?,
            Long("only") => only = Some(args.value()?.string()?),
            Long("no-snapshots") => has_snapshots = false,
            Long("size") => size = Some(args.value()?.parse::<usize>()?),
            other => return Err(other.unexpected().into()),
        }
    }
    let mut groups = GROUPS.to_vec();
    groups.retain(|(name, ..)| only.as_ref().is_none_or(|only| only == name));
    if rounds == 0
        || groups.is_empty()
        || size.is_some_and(|size| size > WINDOW && size % WINDOW != 0)
    {
        let rule = "--rounds must be at least 1, --only a group, and --size at most 1000 or a multiple of it";
        return Err(rule.into());
    }
    groups.into_iter().try_for_each(|(name, n, run)| match size {
        Some(size) => run(&Cluster::start(has_snapshots)?, size),
        None => compare(name, n, rounds),
    })
}
