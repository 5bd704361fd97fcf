//! Lets the nodes of a cluster in one process communicate like separate hosts, and runs the
//! measurements that the benchmark `network` requests.
//!
//! A socket belongs to the network namespace of the thread that creates it. The sockets of each
//! node are therefore created in the namespace of this node, and their messages cross the network
//! of the benchmark `network`. Without such a network, the nodes communicate over loopback.

use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;

use serde_json::json;

use super::Sample;

/// The names of the namespaces without the number of the node.
static NAMESPACES: OnceLock<String> = OnceLock::new();

/// From now on, creates the sockets of each node in the namespace whose name is `prefix` and the
/// number of the node. All calls must have the same prefix.
pub fn use_namespaces(prefix: &str) {
    assert_eq!(NAMESPACES.get_or_init(|| prefix.to_string()), prefix);
}

/// Returns the address of a node. The operating system chooses the port.
pub fn address(node: usize) -> SocketAddr {
    let ip = match NAMESPACES.get() {
        Some(_) => Ipv4Addr::new(10, 7, 0, node as u8 + 1),
        None => Ipv4Addr::LOCALHOST,
    };
    SocketAddr::from((ip, 0))
}

/// Calls `create`, which creates sockets of a node, in the namespace of this node. Without
/// namespaces, only calls `create`.
pub fn on<T: Send>(node: usize, create: impl FnOnce() -> T + Send) -> T {
    let Some(prefix) = NAMESPACES.get() else { return create() };
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            enter(&format!("{prefix}{node}")).expect("a network namespace");
            create()
        });
        thread.join().expect("no panic")
    })
}

/// Moves this thread into a network namespace that `ip` has created.
#[cfg(target_os = "linux")]
fn enter(namespace: &str) -> io::Result<()> {
    let file = std::fs::File::open(format!("/run/netns/{namespace}"))?;
    Ok(nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET)?)
}

#[cfg(not(target_os = "linux"))]
fn enter(_: &str) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Runs the measurements that the benchmark `network` requests: one for each input line, which
/// contains the number of outstanding requests, the size of a value in bytes and the duration in
/// seconds. `run` returns `None` if another process has the client, or if the system does not
/// support values of this size. Prints a line of JSON with the rate and the latencies for each
/// measurement.
pub fn serve(
    mut run: impl FnMut(usize, usize, Duration) -> Option<Sample>,
) -> Result<(), Box<dyn Error>> {
    for line in io::stdin().lines() {
        let line = line?;
        let fields: Vec<&str> = line.split(' ').collect();
        let [k, size, seconds] = fields[..] else { return Err("expected three numbers".into()) };
        let seconds = Duration::from_secs_f64(seconds.parse()?);
        let sample = run(k.parse()?, size.parse()?, seconds);
        let result = sample.map_or(json!({}), |sample| {
            let us = |percent| sample.percentile(percent).as_secs_f64() * 1e6;
            json!({"per_s": sample.per_second(), "p50_us": us(50.0), "p99_us": us(99.0)})
        });
        println!("{result}");
    }
    Ok(())
}
