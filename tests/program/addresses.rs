//! The program with `--nodes` instead of a config file.

use std::fs;
use std::process::Command;

use kontiki::shared::Shared;
use serde_json::json;

use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, ClusterBuilder, address};
use crate::{assert_contains, finish, kontiki, run_in};

/// A cluster with a name and a secret, and a folder that has the secret, but no config.
struct Site {
    cluster: Cluster,
    folder: TempDir,
}

impl Site {
    fn new() -> Site {
        let folder = TempDir::new();
        run_in(folder.path(), ["keygen", "key"], 0);
        let secret_file = folder.path().join("key");
        let keys = json!({"tick_ms": 20, "cluster": "orders", "secret_file": secret_file});
        let builder = ClusterBuilder::voters(3).keys(keys);
        let cluster = builder.configure(|it| it.state_machine(|_| Shared::default())).start();
        Site { cluster, folder }
    }

    /// Returns an IP address and a host name. The third node is missing.
    fn nodes(&self) -> String {
        format!("{},localhost:{}", self.cluster.addresses[0], self.cluster.addresses[1].port())
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = kontiki();
        command.current_dir(self.folder.path()).args(arguments.split(' '));
        command
    }

    #[track_caller]
    fn run(&self, arguments: &str, code: i32) -> String {
        let flags = format!("--nodes {} --secret-file key --cluster orders", self.nodes());
        finish(&mut self.command(&format!("{flags} {arguments}")), code)
    }
}

#[test]
fn requests_need_only_addresses_in_flags_or_variables() {
    let site = Site::new();
    site.run("put map key 1", 0);
    assert_eq!(site.run("lock job -- echo held", 0), "held\n");
    assert_contains(&site.run("compare", 0), "node0, node1, node2");
    site.run("lookup missing", 1);
    site.run("backup copy", 0);
    let mut get = site.command("get map key");
    get.env("KONTIKI_NODES", site.nodes()).env("KONTIKI_SECRET_FILE", "key");
    assert_contains(&finish(get.env("KONTIKI_CLUSTER", "orders"), 0), "\"value\":1");
    site.run("delete map key", 0);
    finish(&mut get, 4);
}

#[test]
fn a_flag_overrides_a_variable_and_other_conflicts_are_errors() {
    let folder = TempDir::new();
    let (listed, in_file) = (address().to_string(), address());
    let config = json!({"nodes": {"from_file": in_file.to_string()}});
    fs::write(folder.path().join("cluster.json"), config.to_string()).expect("a new file");
    let run = |variables: &[(&str, &str)], arguments: &str, code| {
        let mut command = kontiki();
        command.current_dir(folder.path()).envs(variables.iter().copied());
        finish(command.args(arguments.replace("LIST", &listed).split(' ')), code)
    };
    let (nodes, file) = (("KONTIKI_NODES", &*listed), ("KONTIKI_CONFIG", "cluster.json"));
    assert_contains(&run(&[nodes], "status", 1), &listed);
    assert_contains(&run(&[file], "status --nodes LIST", 1), &listed);
    assert_contains(&run(&[nodes], "status --config cluster.json", 1), "from_file");
    let unused = [("KONTIKI_NODES", ""), ("KONTIKI_SECRET_FILE", "missing")];
    assert_contains(&run(&unused, "status", 1), "from_file");
    assert_contains(&run(&[nodes, file], "check", 0), "from_file");

    assert_contains(&run(&[nodes, file], "status", 2), "KONTIKI_CONFIG");
    assert_contains(&run(&[], "--config cluster.json status --nodes LIST", 2), "--config");
    assert_contains(&run(&[], "--nodes LIST -c cluster.json lock job -- true", 2), "--config");
    for flag in ["--secret-file key", "--cluster orders"] {
        assert_contains(&run(&[], &format!("status {flag}"), 2), "needs --nodes");
    }
    for command in ["check", "init", "restore copy node0"] {
        assert_contains(&run(&[], &format!("--nodes LIST {command}"), 2), "needs a config file");
    }
}

#[test]
fn errors_explain_invalid_addresses_and_never_show_a_secret() {
    let folder = TempDir::new();
    let run = |arguments: &str, code| run_in(folder.path(), arguments.split(' '), code);
    let node = address();
    assert_contains(&run("status --nodes 127.0.0.1", 1), "port");
    assert_contains(&run("status --nodes=", 1), "empty");
    assert_contains(&run(&format!("status --nodes {node} --nodes {node}"), 1), "twice");
    assert_contains(&run(&format!("status --config {node}"), 1), "--nodes");
    assert_contains(&run(&format!("status --nodes {node} --secret-file missing"), 1), "missing");
    let secret = "0123456789abcdef".repeat(4);
    for (flag, code) in [("--secret-file ", 1), ("--secret ", 2), ("--secret=", 2)] {
        let output = run(&format!("status --nodes {node} {flag}{secret}"), code);
        assert!(!output.contains(&secret), "{output}");
    }
    let help = finish(kontiki().arg("--help").env("KONTIKI_SECRET_FILE", &secret), 0);
    assert!(!help.contains(&secret), "{help}");
}
