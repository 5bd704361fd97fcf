//! Tests the example programs `failure_detector` and `scheduler`, and the probes of `health` and
//! `words`, with several nodes, some of which are stopped.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use kontiki::shared::{Shared, SharedClient};
use kontiki::{Client, Config, RaftNode, Replicated, Request};
use serde_json::{Value, json};

use crate::failure_detector::{RECORDS, TOTAL, consume, join, random_name};
use crate::scheduler::{is_due, run_jobs};

#[path = "../failure_detector.rs"]
#[allow(dead_code)] // `main`
mod failure_detector;
#[path = "../words/probes.rs"]
mod probes;
#[path = "../scheduler.rs"]
#[allow(dead_code)] // `main`
mod scheduler;

fn clients<M: Replicated + Default>() -> [Client<M>; 3] {
    let names = ["a", "b", "c"];
    let config = Config::local(names).expect("free ports").state_machine(|_| M::default());
    // With this timeout, no running node is declared down, even if the machine is busy.
    let config = config.failure_timeout(Duration::from_secs(2)).expect("a valid timeout");
    // `overload` needs time to send the maximum number of requests.
    let config = config.request_timeout(Duration::from_secs(60)).expect("a valid timeout");
    let nodes = names.map(|name| RaftNode::new(&config, name).expect("a new node"));
    nodes.iter().for_each(|node| node.start().expect("the node starts"));
    nodes.each_ref().map(Client::new)
}

fn until_some<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Makes a node refuse all requests with `Busy` for half a second.
fn overload<M: Replicated>(client: &Client<M>) {
    let (release, released) = mpsc::channel::<()>();
    let blocker = client.local(move |_| released.recv());
    let query = || client.node().client_request(Request::query(&Value::Null)).ok();
    let queries: Vec<_> = std::iter::from_fn(query).collect();
    thread::spawn(move || {
        thread::sleep(Duration::from_millis(500));
        // The node discards queries that are dropped.
        drop((release, blocker, queries));
    });
}

#[test]
fn overloaded_nodes_do_not_skip_jobs() {
    let [a, _b, _c] = clients::<Shared>();
    let (runs, done) = mpsc::channel();
    let client = a.clone();
    thread::spawn(move || {
        let day = 24 * 60 * 60;
        run_jobs(
            client.node(),
            &[("overload", day), ("report", day)],
            SystemTime::now,
            |job, _| {
                if job == "overload" {
                    overload(&client);
                }
                _ = runs.send(job.to_string());
            },
        );
    });
    until_some("the report", || done.try_recv().ok().filter(|job| job == "report"));
}

/// After a long job, the next job runs for the current period, not for the one before.
#[test]
#[ignore = "host test: real time"]
fn jobs_run_once_per_period_after_a_long_job() {
    const SECONDS: u64 = 2;
    let period = || SystemTime::UNIX_EPOCH.elapsed().expect("a valid clock").as_secs() / SECONDS;
    let [a, _b, _c] = clients::<Shared>();
    let (runs, done) = mpsc::channel();
    thread::spawn(move || {
        run_jobs(
            a.node(),
            &[("long", 24 * 60 * 60), ("short", SECONDS)],
            SystemTime::now,
            |job, _| {
                let started = period();
                match job {
                    "long" => until_some("the next period", || (period() > started).then_some(())),
                    _ => _ = runs.send(started),
                }
            },
        );
    });
    let first = until_some("a run", || done.try_recv().ok());
    let second = until_some("another run", || done.try_recv().ok());
    assert!(second > first, "the job ran twice in a period");
}

/// A small correction of the clock can return to the previous period for a moment.
#[test]
fn jobs_run_once_per_period_if_the_clock_is_set_back() {
    let [a, _b, _c] = clients::<Shared>();
    // Each pass ends with the job "step", whose shorter period makes it run at each of these times.
    let (times, step) = ([990, 1000, 995, 1005], Cell::new(0));
    let now = || SystemTime::UNIX_EPOCH + Duration::from_secs(times[step.get()]);
    let periods = Mutex::new(Vec::new());
    run_jobs(a.node(), &[("report", 10), ("step", 1)], now, |job, _| match job {
        "report" => periods.lock().expect("no panic").push(times[step.get()] / 10),
        _ if step.get() + 1 < times.len() => step.set(step.get() + 1),
        _ => a.node().stop(),
    });
    assert_eq!(periods.into_inner().expect("no panic"), [99, 100]);
}

/// Found by a review: the worker received the job again, but could not report it with the same id.
#[test]
fn each_record_is_counted_once_although_a_node_crashes() {
    let config = Config::local(["a", "b", "c"]).expect("free ports");
    let config = config.state_machine(|_| Shared::default());
    let nodes = ["a", "b", "c"].map(|name| RaftNode::new(&config, name).expect("a new node"));
    for node in &nodes {
        node.start().expect("the node starts");
        let shared = SharedClient::new(node);
        thread::spawn(move || consume(&shared));
    }
    let total = SharedClient::new(&nodes[0]).counter("total");
    let at_least =
        |least| until_some("records", || total.get().wait().ok().filter(|it| *it >= least));
    at_least(TOTAL / 4);
    config.faults().crash("c").expect("a known node");
    at_least(TOTAL);
    let offsets = SharedClient::new(&nodes[0]).map::<u32>("offsets").changes_since(0).wait();
    assert!(offsets.expect("a read").changed.values().all(|it| it.value == RECORDS));
    assert_eq!(at_least(TOTAL), TOTAL);
    nodes.iter().for_each(RaftNode::stop);
}

#[test]
fn workers_with_random_names_join_with_their_tags() {
    let config = Config::local(["a"]).expect("a free port");
    let config = config.with(json!({"accept_joins": true})).expect("a valid key");
    let voter = RaftNode::new(config.clone().state_machine(|_| Shared::default()), "a");
    let voter = voter.expect("a new node");
    voter.start().expect("the node starts");
    let names = [(); 2].map(|()| random_name());
    let workers = names.each_ref().map(|name| {
        let address = UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
        join(config.clone(), name, address.expect("a free port").port()).expect("the worker starts")
    });
    let await_tags_of = |names: &[String]| {
        let pids = names.iter().map(|name| (name.clone(), std::process::id().to_string()));
        let expected = BTreeMap::from_iter(pids);
        until_some(&format!("the tags of {names:?}"), || {
            let members = voter.check_committed_entry().members;
            let pids = members
                .iter()
                .filter_map(|it| Some((it.name.clone(), it.tags.get("pid")?.clone())));
            (BTreeMap::from_iter(pids) == expected).then_some(())
        });
    };
    await_tags_of(&names);
    workers[1].stop();
    await_tags_of(&names[..1]);
}

/// A run was recorded in a later period, because the clock of a node was wrong.
#[test]
fn a_wrong_clock_does_not_block_jobs() {
    assert!(is_due(Some(7200), 100), "the correct period is refused");
    assert!(!is_due(Some(100), 100), "the job runs twice in a period");
    assert!(!is_due(Some(100), 99), "the job runs again because a clock is slightly slow");
    assert!(is_due(Some(100), 101), "the next period is refused");
}

#[test]
#[ignore = "host test: real time"]
fn scheduler_commits_nothing_between_runs() {
    let clients = clients::<Shared>();
    let (runs, done) = mpsc::channel();
    for client in clients.clone() {
        let runs = runs.clone();
        thread::spawn(move || {
            run_jobs(client.node(), &[("tick", 1)], SystemTime::now, |_, _| {
                _ = runs.send(client.node().check_committed_entry().commit_index);
            });
        });
    }
    let next_run = || until_some("a run", || done.try_recv().ok());
    // The other nodes send their first commands during the first runs.
    let [_, _, before, _, after] = [(); 5].map(|()| next_run());
    // If each node sent a command at every interval, there would be about 30.
    assert!(after - before < 10, "{} entries during two runs", after - before);
}

#[test]
fn jobs_run_on_one_node_at_a_time() {
    let clients = clients::<Shared>();
    let runs = Arc::new(Mutex::new(Vec::new()));
    let threads = clients.clone().map(|client| {
        let (runs, name) = (Arc::clone(&runs), client.node().check_committed_entry().node);
        thread::spawn(move || {
            run_jobs(client.node(), &[("tick", 1)], SystemTime::now, |job, token| {
                runs.lock().expect("no panic").push((token, name.clone(), job.to_string()));
            });
        })
    });
    let runs_of = |node: &dyn Fn(&str) -> bool| {
        let runs = runs.lock().expect("no panic");
        runs.iter().filter(|(_, name, _)| node(name)).cloned().collect::<Vec<_>>()
    };
    let first = until_some("two runs", || runs_of(&|_| true).get(1).cloned());
    for client in &clients {
        if client.node().check_committed_entry().node == first.1 {
            client.node().stop();
        }
    }
    let next = until_some("a run on another node", || runs_of(&|name| name != first.1).pop());
    assert!(next.0 > first.0, "the token increases: {first:?}, {next:?}");
    clients.iter().for_each(|client| client.node().stop());
    threads.into_iter().for_each(|thread| thread.join().expect("no panic"));
    let mut nodes = BTreeMap::new();
    for (token, node, _) in runs_of(&|_| true) {
        let owner = nodes.entry(token).or_insert(node.clone());
        assert_eq!(*owner, node, "each token belongs to one node");
    }
}

/// Sends an HTTP request and returns the answer.
fn get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("a connection");
    write!(stream, "GET {path} HTTP/1.1\r\n\r\n").expect("a request");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    answer
}

#[test]
#[ignore = "host test: real time"]
fn slow_clients_do_not_block_probes() {
    let config = Config::local(["a"]).expect("a free port");
    let node = RaftNode::new(&config, "a").expect("a new node");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("a bound socket");
    thread::spawn(move || probes::serve(&listener, &[node]));
    let mut slow = TcpStream::connect(address).expect("a connection");
    until_some("the slow client to be disconnected", || {
        thread::sleep(Duration::from_millis(100));
        slow.write_all(b"a").is_err().then_some(())
    });
    let _idle = [(); 30].map(|()| TcpStream::connect(address).expect("a connection"));
    let began = Instant::now();
    assert!(get(address, "/livez").contains("200 OK"));
    assert!(began.elapsed() < Duration::from_secs(10), "the probe waited for idle clients");
}

/// Returns the paths of the probes in the StatefulSet of the guide.
fn probe_paths() -> Vec<&'static str> {
    let probes =
        include_str!("../../docs/deploy/kubernetes.yaml").split("httpGet: {path: ").skip(1);
    probes.filter_map(|probe| probe.split(',').next()).collect()
}

#[test]
fn probes_report_a_lost_majority() {
    let names = ["a", "b", "c"];
    let config = Config::local(names).expect("free ports");
    let nodes = names.map(|name| RaftNode::new(&config, name).expect("a new node"));
    nodes.iter().for_each(|node| node.start().expect("the node starts"));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("a bound socket");
    let served = nodes.clone();
    thread::spawn(move || probes::serve(&listener, &served));
    let get = |path| get(address, path);
    until_some("the node to be ready", || get("/readyz").contains("200 OK").then_some(()));
    until_some("the node to vote", || get("/rejoined").contains("200 OK").then_some(()));
    let probes = probe_paths();
    assert_eq!(probes, ["/livez", "/livez", "/rejoined"], "startup, liveness and readiness");
    assert!(probes.iter().all(|path| get(path).contains("200 OK")));
    assert!(get("/metrics").contains("\nkontiki_ready{node=\"a\"} 1\n"));
    assert!(get("/metrics").contains("\nkontiki_has_rejoined{node=\"a\"} 1\n"));
    nodes[1].stop();
    nodes[2].stop();
    until_some("the first node to lose its majority", || {
        let answer = get("/readyz");
        (answer.contains("503") && answer.ends_with("no contact with b, c\n")).then_some(())
    });
    assert!(get("/livez").contains("200 OK") && get("/rejoined").contains("503"));
}
