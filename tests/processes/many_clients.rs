//! The limits of a node for remote clients. The node runs in a process of its own, so that its
//! memory can be measured.

use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{fs, thread};

use kontiki::{Client, Remote};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use self::node::config;
use crate::common::child::child;
use crate::common::machine::Count;
use crate::common::processes::Node;
use crate::common::proxy::{Path, Proxy};
use crate::common::skipped::skipped;
use crate::common::{address, ms, until};

#[path = "../children/many_clients.rs"]
#[allow(dead_code)] // only the child process runs the program
mod node;

const MAX_CLIENTS: usize = 1_024;
/// 256 MiB of messages in transit, 128 MiB of pending requests, 64 KiB for each client, and 64 MiB
/// for the rest of the process.
const MAX_MEMORY_MIB: u64 = 256 + 128 + 64 + 64;

type CountClient = Client<Count, Remote>;

fn connect(node: SocketAddr) -> CountClient {
    Client::remote(&Remote::connect(config(node)).unwrap())
}

/// Commits a command of each client, and returns the highest count.
fn commit_with_each(clients: &[CountClient]) -> u64 {
    let commit = |group: &[CountClient]| {
        let replies = Vec::from_iter(group.iter().map(|client| client.command(())));
        replies.into_iter().map(|reply| reply.wait().unwrap()).max()
    };
    clients.chunks(64).filter_map(commit).max().unwrap()
}

#[track_caller]
fn check_memory(node: &Node, when: &str) {
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak_mib = line.split_whitespace().next().unwrap().parse::<u64>().unwrap() / 1024;
    println!("peak memory {when}: {peak_mib} MiB");
    assert!(peak_mib < MAX_MEMORY_MIB, "{peak_mib} MiB {when}");
}

/// Measures the share of a core that the node uses in one second.
fn processor_share(node: &Node) -> f64 {
    let used_ns = || -> u64 {
        let tasks = fs::read_dir(format!("/proc/{}/task", node.id())).unwrap().flatten();
        let stats = tasks.filter_map(|task| fs::read_to_string(task.path().join("schedstat")).ok());
        stats.filter_map(|stat| stat.split(' ').next()?.parse::<u64>().ok()).sum()
    };
    let (start, before) = (Instant::now(), used_ns());
    thread::sleep(ms(1_000));
    used_ns().saturating_sub(before) as f64 / start.elapsed().as_nanos() as f64
}

#[test]
#[ignore = "host test: memory"]
fn the_limits_hold_with_64_clients_one_of_which_stops_reading() {
    check_limits(64);
}

#[test]
#[ignore = "long test"]
fn the_limits_hold_with_1024_clients_one_of_which_stops_reading() {
    // Each client has a socket, a poll and a waker.
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    if max_files < 4 * MAX_CLIENTS as u64 {
        return skipped("1,024 clients need 4,096 file descriptors");
    }
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files).unwrap();
    check_limits(MAX_CLIENTS);
}

fn check_limits(client_count: usize) {
    let at = address();
    let node = Node::spawn("node0", child("node_for_many_clients").arg(at.to_string()));
    let proxy = Proxy::new(&[at]);
    let deaf = connect(proxy.addresses[0]);
    assert_eq!(deaf.command(()).wait(), Ok(1));
    check_memory(&node, "with one client");

    let mut clients = Vec::from_iter((1..client_count).map(|_| connect(at)));
    let mut count = client_count as u64;
    assert_eq!(commit_with_each(&clients), count);
    check_memory(&node, "with all clients");

    if client_count == MAX_CLIENTS {
        println!("the idle node uses {:.3} of a core", processor_share(&node));
        let extra = connect(at);
        until("an error that names the limit", || {
            let error = extra.within(ms(500)).command(()).wait().unwrap_err().to_string();
            error.contains("too many clients") && error.contains("1024")
        });
        clients[0] = extra;
        count += 1;
        assert_eq!(clients[0].command(()).wait(), Ok(count));
    }

    // The replies have four times the size that the node stores for all clients. After short
    // replies, the node starts the most queries at once.
    (0..100).for_each(|_| drop(deaf.ask::<String>(&1).wait().unwrap()));
    proxy.set_paths(Path::default(), Path::with_loss(100));
    let _replies = Vec::from_iter((0..1_024).map(|_| deaf.ask::<String>(&(1 << 20))));
    count += clients.len() as u64;
    assert_eq!(commit_with_each(&clients), count);
    check_memory(&node, "after the unread replies");

    // More watches than the node accepts from all clients together. They wait for the last command
    // of the next round.
    let last = count + clients.len() as u64;
    let watch = |client: &CountClient| {
        let client = client.within(Duration::from_secs(3_600));
        (0..1_000).map(move |_| client.watch::<u64>(&last))
    };
    let watches = Vec::from_iter(clients[..34].iter().flat_map(watch));
    assert_eq!(commit_with_each(&clients), last);
    assert!(watches.into_iter().all(|watch| watch.wait() == Ok(last)));
    check_memory(&node, "after 34,000 watches");
}
