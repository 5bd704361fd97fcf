//! A loopback interface with an MTU of 1,500. Nodes start with datagrams of 60,000 bytes on
//! loopback, which the system then rejects.

use std::env;
use std::process::Command;

use serde_json::json;

use crate::common::ClusterBuilder;
use crate::common::program::single_test;
use crate::common::skipped::skipped;

/// Environment variable that is set in the network namespace of the test.
const IN_NAMESPACE: &str = "KONTIKI_SMALL_LOOPBACK";

/// Returns a command that runs its arguments in a new network namespace.
fn with_small_loopback() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", "ip link set lo up mtu 1500 && exec \"$@\"", "sh"]);
    command.env(IN_NAMESPACE, "1");
    command
}

/// If the node ignored the errors, it would repeat the datagrams until its probes found the limit.
#[test]
fn datagrams_become_shorter_as_soon_as_the_system_rejects_them() {
    if env::var_os(IN_NAMESPACE).is_none() {
        if !with_small_loopback().arg("true").output().is_ok_and(|it| it.status.success()) {
            return skipped("a network namespace requires root, unshare and ip");
        }
        let name = "datagrams_become_shorter_as_soon_as_the_system_rejects_them";
        let test = single_test(module_path!(), name);
        let output = with_small_loopback().arg(test.get_program()).args(test.get_args()).output();
        let output = output.expect("this program runs again");
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
        return;
    }
    let cluster = ClusterBuilder::voters(2).start();
    let leader = cluster.wait_leader();
    cluster.commit_everywhere(leader, json!("x".repeat(20_000)));
    let errors = cluster.datagram_count(leader, "send_failed");
    assert!((1..=10).contains(&errors), "{errors} datagrams were rejected");
}
