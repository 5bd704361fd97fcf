//! The program with `--nodes` instead of a config file.

use std::fs;
use std::process::Command;

use kontiki::Health;
use kontiki::shared::Shared;
use serde_json::{Value, json};

use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, ClusterBuilder, address, port, until, until_some};
use crate::{assert_contains, finish, healthy_status, kontiki, run_in};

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
        let addresses = vec![address(), ([127, 0, 0, 1], port()).into(), address()];
        let builder = ClusterBuilder::voters(3).addresses(addresses).keys(keys);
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

    /// Like `command`, with the flags that name the cluster.
    fn with_flags(&self, arguments: &str) -> Command {
        let flags = format!("--nodes {} --secret-file key --cluster orders", self.nodes());
        self.command(&format!("{flags} {arguments}"))
    }

    #[track_caller]
    fn run(&self, arguments: &str, code: i32) -> String {
        finish(&mut self.with_flags(arguments), code)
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
fn statuses_and_membership_changes_use_the_real_names() {
    let mut site = Site::new();
    site.run("wait rejoined", 0);
    site.run("wait ready node1", 0);
    let status = healthy_status(&mut site.with_flags("status --json"));
    let status: Value = serde_json::from_str(&status).expect("JSON");
    assert!(status.as_object().expect("a map").keys().eq(["node0", "node1", "node2"]), "{status}");
    assert_eq!(site.run("metrics", 0).matches("\nkontiki_ready{").count(), 3);
    assert_eq!(site.run("metrics node1", 0).matches("\nkontiki_ready{").count(), 1);
    site.run("transfer node2", 0);
    assert_contains(&site.run("remove node1", 1), "survives 0 failures instead of 1");

    let new = site.cluster.new_member();
    assert_contains(&site.run("add node3", 1), "HOST:PORT");
    assert_contains(&site.run(&format!("add {}", site.cluster.addresses[0]), 1), "HOST:PORT");
    site.run(&format!("add node3 {}", site.cluster.addresses[new]), 0);
    site.run("wait rejoined", 0);

    // A silent node has one row, although only the other nodes know its name.
    site.cluster.drop_node(0);
    let status: Value = serde_json::Deserializer::from_str(&site.run("status --json", 4))
        .into_iter()
        .find_map(Result::ok)
        .expect("JSON");
    assert!(status.as_object().expect("a map").keys().eq(&site.cluster.names), "{status}");
    assert_contains(&site.run("compare", 1), "unchecked: node0");
    site.run("remove node0 --yes", 0);
}

#[test]
fn a_split_is_one_warning_that_changes_neither_the_output_nor_the_exit_code() {
    let builder = ClusterBuilder::voters(3).durable();
    let mut cluster = builder.configure(|it| it.state_machine(|_| Shared::default())).start();
    let nodes = Vec::from_iter(cluster.addresses.iter().map(ToString::to_string)).join(",");
    let run = |arguments: &str| {
        let mut command = kontiki();
        command.env("RUST_LOG", "other_program=debug").args(["--nodes", &nodes]);
        command.args(arguments.split(' ')).output().expect("the program runs")
    };
    assert!(run("wait rejoined").status.success());
    assert_eq!(run("put map key 1").stderr, b"");
    // A restored node is a cluster of its own.
    cluster.drop_node(0);
    let (folder, old) = (cluster.folder(0), cluster.folder(0).with_extension("old"));
    fs::rename(&folder, &old).expect("a directory");
    kontiki::export(old, folder).expect("an export");
    cluster.restart(0);
    until("the split", || matches!(cluster.status_of(0).health(), Health::Split { .. }));
    // The other nodes stay ready, so only the warning shows that they have noticed the split.
    let ended =
        until_some("the warning", || Some(run("get map key")).filter(|it| it.stderr != b""));
    let errors = String::from_utf8_lossy(&ended.stderr);
    assert_eq!((ended.status.code(), errors.lines().count()), (Some(0), 1), "{errors}");
    assert!(errors.starts_with("kontiki: ") && errors.contains("split"), "{errors}");
    assert_eq!(serde_json::from_slice::<Value>(&ended.stdout).expect("only JSON")["value"], 1);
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
    assert_contains(&run(&[], "--nodes LIST -c cluster.json lock job -- true", 125), "--config");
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
