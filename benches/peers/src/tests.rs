//! The measurements, which are the same for all systems.

use std::collections::HashMap;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use oneshot::{Receiver, TryRecvError};
use serde_json::json;

use crate::cluster::{Cluster, Outcome, RetryingClient, WaitStrategy, value};
use crate::measure::{self, Client, Options, Sample, Test, closed_loop, hosts, many_threads};

pub fn run<C: Cluster>(options: &Options) -> Outcome<()> {
    if options.k.contains(&0) {
        return Err("--k must be at least 1".into());
    }
    if options.size.iter().any(|&size| size > C::MAX_VALUE_BYTES) {
        return Err(
            format!("{} supports values of at most {} bytes", C::NAME, C::MAX_VALUE_BYTES).into()
        );
    }
    match options.test {
        Test::Load | Test::Threads => loads::<C>(options),
        Test::Failover => failover::<C>(options),
        Test::Idle => idle::<C>(options),
        Test::Mem => mem::<C>(options),
        _ => Err("the other libraries support only load, threads, failover, idle and mem".into()),
    }
}

/// Runs the measurements that the benchmark `network` requests.
pub fn serve<C: Cluster>(folder: Option<&Path>) -> Outcome<()> {
    let cluster = C::begin(3, true, folder)?;
    let mut strategies = HashMap::new();
    hosts::serve(|k, size, seconds| {
        if size > C::MAX_VALUE_BYTES {
            return None;
        }
        let run = |strategy, seconds| load(&cluster, Test::Load, (k, size), strategy, seconds);
        let strategy =
            strategies.entry((k, size)).or_insert_with(|| faster_strategy(seconds / 2, run));
        Some(run(*strategy, seconds))
    })
}

fn loads<C: Cluster>(options: &Options) -> Outcome<()> {
    let cluster = C::begin(options.nodes, true, options.durable.as_deref())?;
    for &size in &options.size {
        for &k in &options.k {
            let run =
                |strategy, seconds| load(&cluster, options.test, (k, size), strategy, seconds);
            let strategy = faster_strategy(options.seconds / 8, run);
            measure::load_line(C::NAME, options.test, k, size, &run(strategy, options.seconds));
        }
    }
    Ok(())
}

fn load<C: Cluster>(
    cluster: &C,
    test: Test,
    (k, size): (usize, usize),
    strategy: WaitStrategy,
    seconds: Duration,
) -> Sample {
    let client = || RetryingClient::new(cluster, size, strategy);
    match test {
        Test::Threads => many_threads((0..k).map(|_| client()).collect(), seconds),
        _ => closed_loop(&mut client(), k, seconds),
    }
}

/// Returns the faster way to wait for the replies of a system. Tries each way twice.
fn faster_strategy(
    seconds: Duration,
    run: impl Fn(WaitStrategy, Duration) -> Sample,
) -> WaitStrategy {
    let rate = |strategy| run(strategy, seconds).per_second();
    let (mut parked, mut polled) = (0.0, 0.0);
    for _ in 0..2 {
        parked += rate(WaitStrategy::Park);
        polled += rate(WaitStrategy::PollThenPark);
    }
    if polled > parked { WaitStrategy::PollThenPark } else { WaitStrategy::Park }
}

fn idle<C: Cluster>(options: &Options) -> Outcome<()> {
    let _cluster = C::begin(options.nodes, true, options.durable.as_deref())?;
    thread::sleep(Duration::from_secs(1));
    measure::idle_line(C::NAME, options.seconds);
    Ok(())
}

/// Repeatedly stops the leader and measures the time until the next commit.
fn failover<C: Cluster>(options: &Options) -> Outcome<()> {
    if options.nodes < 3 {
        return Err("failover requires at least three nodes".into());
    }
    let mut cluster = C::begin(options.nodes, true, options.durable.as_deref())?;
    let since = Instant::now();
    let mut round = 0;
    while since.elapsed() < options.seconds {
        // Wait until all nodes are up to date. Then vary the time between the last heartbeat and
        // the stop.
        let mut client = RetryingClient::new(&cluster, options.size[0], WaitStrategy::Park);
        let ticket = client.send();
        client.wait(ticket);
        cluster.wait_applied(cluster.applied(cluster.leader()));
        thread::sleep(Duration::from_millis(700 + 37 * round % 200));

        // The leader may have changed in the meantime.
        let leader = cluster.leader();
        let died = Instant::now();
        cluster.kill(leader);
        next_commit(&cluster, leader, options.size[0]);
        measure::failover_line(C::NAME, died.elapsed());
        cluster.restart(leader);
        round += 1;
    }
    Ok(())
}

/// Sends a request to each running node, and repeats it if the node rejects it. Returns when one of
/// the requests is committed.
fn next_commit<C: Cluster>(cluster: &C, stopped: usize, size: usize) {
    let mut tickets: Vec<Option<Receiver<()>>> = (0..cluster.len()).map(|_| None).collect();
    loop {
        for (node, ticket) in tickets.iter_mut().enumerate() {
            let answer = ticket.as_ref().map(|ticket| ticket.try_recv());
            match answer {
                _ if node == stopped => {}
                Some(Ok(())) => return,
                Some(Err(TryRecvError::Empty)) => {}
                Some(Err(TryRecvError::Disconnected)) | None => {
                    *ticket = Some(cluster.propose(node, value(size)));
                }
            }
        }
        thread::sleep(Duration::from_millis(1));
    }
}

/// Measures the memory per entry and node without log compaction.
fn mem<C: Cluster>(options: &Options) -> Outcome<()> {
    // A second cluster would reuse the memory of the first one, so only one size is possible.
    let [size] = options.size[..] else { return Err("mem requires a single --size".into()) };
    let cluster = C::begin(options.nodes, false, options.durable.as_deref())?;
    let mut client = RetryingClient::new(&cluster, size, WaitStrategy::Park);
    cluster.wait_applied(cluster.applied(cluster.leader()));
    let before = measure::rss_kb();
    let mut outstanding = std::collections::VecDeque::with_capacity(measure::WINDOW);
    for _ in 0..options.entries {
        if outstanding.len() == measure::WINDOW
            && let Some(first) = outstanding.pop_front()
        {
            client.wait(first);
        }
        outstanding.push_back(client.send());
    }
    outstanding.into_iter().for_each(|ticket| client.wait(ticket));
    cluster.wait_applied(cluster.applied(cluster.leader()));
    let after = measure::rss_kb();
    let copies = (options.entries * options.nodes as u64).max(1) as f64;
    let each = after.saturating_sub(before) as f64 * 1024.0 / copies;
    let rest = json!({
        "entries": options.entries,
        "size": size,
        "rss_kb": after,
        "bytes_per_entry_node": each.round(),
    });
    measure::line(C::NAME, "mem", &rest);
    Ok(())
}
