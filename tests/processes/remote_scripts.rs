//! Short programs that end without waiting for their commands.

use std::env;

use kontiki::shared::{Shared, SharedClient};
use kontiki::{Config, RaftNode, Remote};
use serde_json::json;

use crate::common::program::single_test;
use crate::common::proxy::{Path, Proxy};
use crate::common::{Cluster, ClusterBuilder, TIMEOUT, address, memory_config, ms};

/// Environment variable with the address of the node. If it is set, this process runs a script.
const NODE: &str = "KONTIKI_SCRIPT_NODE";

/// Returns the client of a script, or `None` in the process of the tests.
fn script_client() -> Option<SharedClient> {
    let node: std::net::SocketAddr = env::var(NODE).ok()?.parse().unwrap();
    env_logger::Builder::new().filter_level(log::LevelFilter::Warn).init();
    Some(SharedClient::remote(&Remote::connect(Config::new([("node0", node)]).unwrap()).unwrap()))
}

/// Not a test.
#[test]
fn a_script_that_pushes() {
    let Some(shared) = script_client() else { return };
    (0..10).for_each(|job| drop(shared.queue::<u8>("jobs").push(&job)));
}

/// Not a test.
#[test]
fn a_script_that_locks() {
    let Some(shared) = script_client() else { return };
    let _guard = shared.lease(10 * TIMEOUT).lock("lock").acquire().wait().unwrap();
}

/// Not a test. Nothing drops its client.
#[test]
fn a_script_that_exits() {
    let Some(shared) = script_client() else { return };
    (0..10).for_each(|job| drop(shared.queue::<u8>("jobs").push(&job)));
    std::process::exit(0);
}

/// Not a test. It has no logger and no majority, and a thread keeps its node.
#[test]
fn a_member_without_a_logger() {
    let Ok(other) = env::var(NODE) else { return };
    let config = memory_config([("node0", other.parse().unwrap()), ("node1", address())]).unwrap();
    let node = RaftNode::new(config.state_machine(|_| Shared::default()), "node1").unwrap();
    node.start().unwrap();
    (0..10).for_each(|job| drop(SharedClient::new(&node).queue::<u8>("jobs").push(&job)));
    std::thread::spawn(move || {
        let _node = node;
        loop {
            std::thread::park();
        }
    });
}

/// Runs a script to its end, and returns its log.
fn run(script: &str, node: std::net::SocketAddr) -> String {
    let output = single_test(module_path!(), script).env(NODE, node.to_string()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Runs a script with round trips of 20 ms, and returns its cluster.
fn run_at_a_distance(script: &str) -> Cluster {
    let machine = |config: Config| config.state_machine(|_| Shared::default());
    let builder = ClusterBuilder::voters(1).keys(json!({"tick_ms": 100})).configure(machine);
    let cluster = builder.relay(1).start();
    cluster.wait_leader();
    let proxy = Proxy::new(&cluster.addresses);
    proxy.set_paths(Path::with_delay(ms(10)), Path::with_delay(ms(10)));
    assert_eq!(run(script, proxy.addresses[0]), "");
    cluster
}

#[test]
fn the_jobs_of_a_script_arrive_although_it_does_not_wait() {
    for script in ["a_script_that_pushes", "a_script_that_exits"] {
        let cluster = run_at_a_distance(script);
        assert_eq!(SharedClient::new(cluster.node(0)).queue::<u8>("jobs").waiting().wait(), Ok(10));
    }
}

#[test]
fn a_guard_that_is_dropped_at_the_end_of_a_script_is_released() {
    let cluster = run_at_a_distance("a_script_that_locks");
    assert_eq!(SharedClient::new(cluster.node(0)).lock("lock").owner().wait(), Ok(None));
}

#[test]
fn a_script_logs_the_jobs_that_it_gives_up() {
    let log = run("a_script_that_pushes", address());
    assert!(log.contains("ERROR") && log.contains("10 ") && log.contains("node0"), "{log}");
}

#[test]
fn a_member_without_a_logger_prints_the_jobs_that_its_exit_gives_up() {
    let errors = run("a_member_without_a_logger", address());
    assert!(errors.starts_with("kontiki: node1: ") && errors.contains(" 10 "), "{errors}");
}
