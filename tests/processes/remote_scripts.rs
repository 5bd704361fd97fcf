//! Short programs that end without waiting for their commands.

use kontiki::Config;
use kontiki::shared::{Shared, SharedClient};
use serde_json::json;

use crate::common::child::child;
use crate::common::proxy::{Path, Proxy};
use crate::common::{Cluster, ClusterBuilder, address, ms};

/// Runs a script to its end, and returns its log.
fn run(script: &str, node: std::net::SocketAddr) -> String {
    let output = child(script).arg(node.to_string()).output().unwrap();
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
    for script in ["script_that_pushes", "script_that_exits"] {
        let cluster = run_at_a_distance(script);
        assert_eq!(SharedClient::new(cluster.node(0)).queue::<u8>("jobs").waiting().wait(), Ok(10));
    }
}

#[test]
fn a_guard_that_is_dropped_at_the_end_of_a_script_is_released() {
    let cluster = run_at_a_distance("script_that_locks");
    assert_eq!(SharedClient::new(cluster.node(0)).lock("lock").owner().wait(), Ok(None));
}

#[test]
fn a_script_logs_the_jobs_that_it_gives_up() {
    let log = run("script_that_pushes", address());
    assert!(log.contains("ERROR") && log.contains("10 ") && log.contains("node0"), "{log}");
}

#[test]
fn a_member_without_a_logger_prints_the_jobs_that_its_exit_gives_up() {
    let errors = run("member_without_logger", address());
    assert!(errors.starts_with("kontiki: node1: ") && errors.contains(" 10 "), "{errors}");
}

#[test]
fn the_exit_reports_to_a_logger_with_thread_local_variables() {
    let log = run("script_with_buffering_logger", address());
    let last = log.lines().last().unwrap_or_default();
    assert!(last.starts_with("logger: remote client: ") && last.contains(" 10 "), "{log}");
}
