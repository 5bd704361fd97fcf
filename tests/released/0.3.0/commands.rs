//! Uses the commands, flags, JSON output and exit codes of the program `kontiki` of release 911939c0.
//! It passes with that program and with every later one, so never weaken it. Texts for people may
//! change, and are not checked.
//!
//! The nodes always run this build. With `KONTIKI_RELEASES`, each test also runs the program of that
//! release, and thus its remote client. Without it, each test reports that it skips this part.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use kontiki::shared::{Shared, SharedClient};
use kontiki::{Client, Config, Entry, Fatal, Health, RaftNode, Replicated};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::release::{HIGHEST_LEVEL, RELEASE_LEVEL, released};
use crate::common::stored_files::create_files;
use crate::common::temp_dir::TempDir;
use crate::common::{address, until, until_some};

/// Runs until the test creates the file `end`, or deletes its folder.
const HOLD: &str = "echo > started; while [ -e started ] && [ ! -e end ]; do sleep 0.02; done";
/// The command at which `Sum` stops its node.
const FATAL_AMOUNT: i64 = 13;

#[derive(Default, Serialize, Deserialize)]
struct Sum(i64);

impl Replicated for Sum {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, amount: i64, _: &Entry) -> Result<i64, Fatal> {
        if amount == FATAL_AMOUNT {
            return Err(Fatal::new("an unlucky amount"));
        }
        self.0 += amount;
        Ok(self.0)
    }
}

/// A program, and the folder in which it runs.
struct Site {
    program: PathBuf,
    folder: TempDir,
}

fn sites() -> impl Iterator<Item = Site> {
    let programs = released("kontiki").into_iter().chain([env!("CARGO_BIN_EXE_kontiki").into()]);
    programs.map(|program| Site { program, folder: TempDir::new() })
}

impl Site {
    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Changes to this build if the release cannot read the files that the nodes write.
    fn for_files(mut self) -> Site {
        if *HIGHEST_LEVEL > RELEASE_LEVEL {
            self.program = env!("CARGO_BIN_EXE_kontiki").into();
        }
        self
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(self.folder.path()).args(arguments.split(' '));
        command.env_remove("RUST_LOG").env_remove("KONTIKI_CONFIG").stdin(Stdio::null());
        command
    }

    /// Checks the exit code, and returns the standard output.
    #[track_caller]
    fn finish(&self, command: &mut Command, code: i32) -> String {
        let output = command.output().expect("the program runs");
        assert_eq!(output.status.code(), Some(code), "{command:?}: {output:?}");
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    #[track_caller]
    fn run(&self, arguments: &str, code: i32) -> String {
        self.finish(&mut self.command(arguments), code)
    }

    fn succeeds(&self, arguments: &str) -> bool {
        self.command(arguments).output().expect("the program runs").status.success()
    }

    #[track_caller]
    fn json(&self, arguments: &str, code: i32) -> Value {
        serde_json::from_str(&self.run(arguments, code)).expect("JSON")
    }

    #[track_caller]
    fn with_input(&self, arguments: &str, input: &str) -> String {
        fs::write(self.path("input"), input).expect("a new file");
        let input = File::open(self.path("input")).expect("a file");
        self.finish(self.command(arguments).stdin(input), 0)
    }

    /// Returns the first lines of a command that does not end by itself.
    fn first_lines(&self, arguments: &str, count: usize) -> Vec<Value> {
        let mut child = self.command(arguments).stdout(Stdio::piped()).spawn().expect("a child");
        let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines().take(count);
        let lines = Vec::from_iter(lines.map(|line| line.expect("a line")));
        child.kill().and_then(|()| child.wait()).expect("a child");
        lines.iter().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    /// Writes `cluster.json`, and starts its nodes.
    fn init(&self, names: &[&str]) -> Vec<RaftNode> {
        let nodes = Vec::from_iter(names.iter().map(|name| format!("{name}={}", address())));
        self.run(&format!("init --data-dir logs {}", nodes.join(" ")), 0);
        let nodes = names.iter().map(|name| self.start("cluster.json", name)).collect();
        self.run("wait ready", 0);
        nodes
    }

    fn start(&self, file: &str, name: &str) -> RaftNode {
        let config = Config::load(self.path(file)).expect("a valid config");
        let config = config.with(json!({"tick_ms": 50})).expect("a valid key");
        let node = RaftNode::new(config.state_machine(|_| Shared::with(Sum::default())), name);
        node.inspect(|node| node.start().expect("the node starts")).expect("a node")
    }
}

/// Later releases can add keys.
#[track_caller]
fn assert_has_keys(object: &Value, keys: &str) {
    keys.split_whitespace().for_each(|key| assert!(object.get(key).is_some(), "{key}: {object}"));
}

#[track_caller]
fn assert_includes(object: &Value, expected: Value) {
    for (key, value) in expected.as_object().expect("an object") {
        assert_eq!(object.get(key), Some(value), "{key}: {object}");
    }
}

#[test]
fn commands_without_a_cluster() {
    for site in sites() {
        for arguments in ["--help", "-h", "help lock", "--version", "-V"] {
            assert!(site.run(arguments, 0).contains("kontiki"));
        }
        for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
            assert!(site.run(&format!("completions {shell}"), 0).contains("transfer"));
        }
        site.run("no-such-command", 2);
        site.run("check", 1);
        site.run("-c other.json init", 0);
        site.run("check --config other.json --timeout 2.5s", 0);
        site.finish(site.command("check").env("KONTIKI_CONFIG", "other.json"), 0);
        site.run("keygen new.key", 0);
        site.run("keygen new.key", 1);
        create_files(&site.path("old"), include_str!("../0.1.0/directory_12069e1.txt"));
        site.run("inspect old", 4);
        site.run("migrate old", 0);
        site.run("inspect --all old old", 0);
    }
}

#[test]
fn requests_and_copies() {
    for site in sites() {
        let nodes = site.init(&["a"]);
        assert_eq!(site.run("command -2 --id first", 0), "-2\n");
        assert_eq!(site.run("command -2 --id first", 0), "-2\n");
        assert_eq!(site.with_input("command -", "7"), "5\n");
        site.run("command \"text\"", 1);
        assert_eq!(site.run("lookup first", 0), "-2\n");
        site.run("lookup second", 1);
        assert_eq!([site.run("query", 0), site.run("query --local 1", 0)], ["5\n"; 2]);
        assert_eq!(site.with_input("query -", "null"), "5\n");
        site.run("compare", 0);
        let site = site.for_files();
        site.run("backup backup", 0);
        drop(nodes);
        site.run("export logs/a export --without-state", 0);
        for (copy, flag) in [("backup", ""), ("export", " --without-state")] {
            let file = format!("{copy}-site/cluster.json");
            fs::create_dir(site.path(&format!("{copy}-site"))).expect("a new folder");
            site.run(&format!("-c {file} init b={}", address()), 0);
            site.run(&format!("-c {file} restore {copy} b{flag}"), 0);
            let _node = site.start(&file, "b");
            assert_eq!(site.run(&format!("-c {file} query"), 0), "5\n");
        }
    }
}

#[test]
fn status_and_members() {
    for site in sites() {
        let mut nodes = site.init(&["a", "b"]);
        site.run("wait rejoined b --timeout 60", 0);
        site.run("wait leader", 0);
        until("a transfer", || site.succeeds("transfer a"));
        let is_of_b =
            |line: &str| line.starts_with("kontiki_ready{") && line.contains("node=\"b\"");
        assert!(site.run("metrics", 0).lines().any(is_of_b));
        assert!(!site.run("metrics a", 0).lines().any(is_of_b));
        let mut status = Value::Null;
        until("a ready node", || {
            status = site.first_lines("status --watch --json", 1)[0]["a"].take();
            status["health"]["kind"] == "ready" && status["members"][0]["liveness"]["up"] == true
        });
        assert_has_keys(
            &status,
            "node role term leader members node_id quorum_ago_seconds fencing_token waiting_for \
             voted_for commit_index commit_stalled_for_seconds applied_index state_age_seconds \
             last_index election_in_seconds program_version feature_level pending_requests \
             has_rejoined failure_tolerance",
        );
        assert_has_keys(&status["health"], "message");
        let member = &status["members"][0];
        assert_includes(member, json!({"name": "a", "role": "voter", "tags": {}}));
        assert_has_keys(member, "address heard_ago_seconds suspected lag_entries");
        assert_has_keys(member, "round_trip_seconds");
        assert!(member["liveness"]["token"].is_u64(), "{member}");
        assert!(member["node_id"].is_string() && member["liveness"]["index"].is_u64(), "{member}");

        site.run("remove b", 0);
        let address = status["members"][1]["address"].as_str().expect("an address");
        site.run(&format!("add b {address} --learner"), 0);
        site.run("wait ready b", 0);
        site.run("add b", 0);
        site.run("remove nobody --yes", 1);
        site.run("remove nobody -y", 1);
        site.run("wait rejoined", 0);

        nodes.truncate(1);
        let status = site.json("status --json", 4);
        assert_includes(&status["b"]["error"], json!({"kind": "unavailable"}));
        assert_has_keys(&status["b"]["error"], "reason message");
        site.run("status", 4);
        site.run("wait ready b --timeout 0.1", 4);
        nodes.clear();
        site.run("status", 1);
    }
}

#[test]
fn maps() {
    for site in sites() {
        let _nodes = site.init(&["a"]);
        let first = site.json("put map a -1 --if-version 0", 0);
        site.run("put map a 2 --if-version 0", 4);
        site.run("put map a text", 1);
        let second = site.json(&format!("put map a [2] --if-version {first}"), 0);
        let item = json!({"key": "a", "value": [2], "version": second});
        assert_includes(&site.json("get map a", 0), item.clone());
        assert_includes(&site.json("get map", 0), item.clone());
        let lines = site.first_lines("watch map", 2);
        assert_includes(&lines[0], json!({"reset": true}));
        assert_includes(&lines[1], item);
        site.run("delete map a", 0);
        site.run("delete map a", 4);
        site.run("get map a", 4);
        let lines = site.first_lines(&format!("watch map a --since {second}"), 1);
        assert_includes(&lines[0], json!({"key": "a", "removed": true}));
        site.with_input("put map b - --ttl 0.05", "{}");
        until("the expiry", || site.run("get map", 0).is_empty());
    }
}

#[test]
fn locks() {
    for site in sites() {
        let nodes = site.init(&["a"]);
        let lock = |arguments: &str, script: &str, code| {
            site.finish(site.command(&format!("lock {arguments} -- sh -c")).arg(script), code)
        };
        let token = || lock("job --lease 60", "echo $KONTIKI_LOCK_TOKEN", 0).trim().parse::<u64>();
        assert!(token().expect("a token") < token().expect("a token"));
        lock("job", "exit 7", 7);
        lock("job --lease 60", "kill -KILL $$", 137);
        site.run("lock job", 125);
        site.run("lock job --lease 60 -- ./cluster.json", 126);
        site.run("lock job --lease 60 -- ./missing", 127);
        thread::scope(|scope| {
            scope.spawn(|| lock("job --lease 60", HOLD, 0));
            until("the command", || site.path("started").exists());
            let refused = site.command("lock job --timeout 0.2 -- true").output();
            fs::write(site.path("end"), "").expect("a new file");
            assert_eq!(refused.expect("the program runs").status.code(), Some(124));
        });
        thread::scope(|scope| {
            scope.spawn(|| lock("job --lease 4", "echo > second; exec sleep 60", 123));
            until("the command", || site.path("second").exists());
            nodes[0].stop();
        });
        lock("job --timeout 0.2", "true", 125);
    }
}

#[test]
fn queues_owners_and_the_list() {
    for site in sites() {
        let nodes = site.init(&["a"]);
        let shared = SharedClient::new(&nodes[0]).label("member");
        site.run("push jobs [1]", 0);
        site.run("push jobs [2] --after 86400", 0);
        let fail = || {
            let job = shared.queue::<[u8; 1]>("jobs").attempts(1).take().wait().expect("a job");
            assert_eq!(*job, [1]);
            drop(job);
            until("a job that is set aside", || !site.run("set-aside jobs --json", 0).is_empty());
            site.json("set-aside jobs --json", 0)
        };
        let job = fail();
        assert_includes(&job, json!({"attempts": 1}));
        let queue =
            json!({"kind": "queue", "name": "jobs", "size": 1, "delayed": 1, "set_aside": 1});
        assert_includes(&site.json("list --json", 0), queue);
        site.run(&format!("retry jobs {}", job["id"]), 0);
        fail();
        site.run("discard jobs --all --yes", 0);
        site.run(&format!("retry jobs {}", job["id"]), 4);

        site.run("owner leader", 4);
        // The lease outlasts the pauses of a busy machine.
        let lock = shared.lease(Duration::from_secs(60)).lock("leader");
        let guard = lock.publishing(&[7]).acquire().wait().expect("a free lock");
        let owner = json!({"token": guard.token(), "label": "member", "value": [7]});
        assert_includes(&site.json("owner leader --json", 0)["owner"], owner);
        site.run("lock leader --try -- true", 124);
        site.run(&format!("break leader --token {} --no-delay --yes", guard.token()), 0);
        site.run("lock leader --try --lease 60 -- true", 0);

        site.run("put map web/a 1", 0);
        site.run("put map other 2", 0);
        assert_includes(
            &site.json("get map --prefix web/", 0),
            json!({"key": "web/a", "value": 1}),
        );
    }
}

#[test]
fn texts_prefixes_imports_and_times_to_live() {
    for site in sites() {
        let _nodes = site.init(&["a"]);
        let version = site.json("put map web/a words --text", 0);
        assert_eq!(site.run("get map web/a --raw", 0), "words");
        site.run("renew map web/a --ttl 86400", 0);
        site.run("renew map missing --ttl 86400", 4);
        site.with_input("import copy", &site.run("get map", 0));
        let copy = site.json("get copy web/a", 0);
        assert!(copy["value"] == "words" && copy["ttl"].as_f64() > Some(80_000.0), "{copy}");
        assert_includes(&site.first_lines("watch map --mark-ends", 3)[2], json!({"end": true}));
        site.run("delete map web/a --if-version 1", 4);
        site.run(&format!("delete map web/a --if-version {version}"), 0);
        assert_eq!(site.run("delete copy --prefix web/", 0), "1\n");
    }
}

#[test]
fn the_ids_of_jobs_and_the_times_of_locks() {
    for site in sites() {
        let _nodes = site.init(&["a"]);
        let id = site.json("push jobs [1]", 0);
        let job = json!({"id": id, "state": "waiting", "attempts": 0});
        assert_includes(&site.json("jobs jobs --json", 0), job);
        site.run("push jobs [2] --after 86400", 0);
        site.run(&format!("cancel jobs {id}"), 0);
        site.run(&format!("cancel jobs {id}"), 4);
        assert_eq!(site.run("clear jobs --yes", 0), "1\n");
        site.run("lock job --lease 60 --at-most 0.1 -- sleep 60", 122);
        site.run("lock job --lease 60 --at-least 0.1 --leave-background -- true", 0);
    }
}

#[test]
fn a_cluster_is_created_on_request() {
    for site in sites() {
        // Only a node that listens beyond loopback waits for the request.
        let address = address();
        let node = json!({"ip": address.ip(), "port": address.port(), "listen": "0.0.0.0"});
        let config = json!({"nodes": {"a": node}, "secret": "0123456789abcdef".repeat(4)});
        fs::write(site.path("cluster.json"), config.to_string()).expect("a new file");
        let _node = site.start("cluster.json", "a");
        site.run("status", 4);
        site.run("bootstrap", 0);
        site.run("bootstrap", 0);
        assert_eq!(site.run("command 1", 0), "1\n");
    }
}

#[test]
fn a_client_without_a_config_or_a_secret() {
    for site in sites() {
        let address = address();
        let config = json!({"nodes": {"a": address}, "secret": false});
        fs::write(site.path("node.json"), config.to_string()).expect("a new file");
        let _node = site.start("node.json", "a");
        assert_eq!(site.run(&format!("--nodes {address} --no-secret command 1"), 0), "1\n");
    }
}

#[test]
fn a_command_at_which_the_nodes_fail_is_skipped() {
    for site in sites() {
        let nodes = site.init(&["a"]);
        site.run("command 1", 0);
        Client::<Sum>::new(&nodes[0]).command(FATAL_AMOUNT).wait().expect_err("a failure");
        let reason = until_some("a failure", || match nodes[0].check_committed_entry().health() {
            Health::Failed { reason, .. } => Some(reason),
            _ => None,
        });
        drop(nodes);
        let (_, remedy) = reason.split_once("`kontiki skip DIRECTORY ").expect(&reason);
        let index: u64 = remedy.split('`').next().and_then(|it| it.parse().ok()).expect(&reason);
        let site = site.for_files();
        site.run("inspect logs/a", 4);
        site.run(&format!("skip logs/a {}", index + 1_000), 1);
        site.run(&format!("skip logs/a {index}"), 0);
        let _node = site.start("cluster.json", "a");
        assert_eq!(site.run("command 2", 0), "3\n");
    }
}

#[test]
fn held_keys_conditional_renewals_and_the_formats_of_imports() {
    for site in sites() {
        let nodes = site.init(&["a"]);
        let shared = SharedClient::new(&nodes[0]).lease(Duration::from_secs(60));
        let _key = shared.map("services").hold("web", &1).wait().expect("a key");
        assert_includes(&site.json("get services web", 0), json!({"value": 1, "held": true}));

        let version = site.json("put map a 1", 0);
        site.run("renew map a --ttl 86400 --if-version 1", 4);
        site.run(&format!("renew map a --ttl 86400 --if-version {version}"), 0);

        let item = r#"{"key": "YQ==", "value": "ODA="}"#;
        for (from, key, value) in
            [("kontiki", "YQ==", "ODA="), ("consul", "YQ==", "80"), ("etcd", "a", "80")]
        {
            site.with_input(&format!("import {from} --from {from}"), item);
            let imported = site.json(&format!("get {from}"), 0);
            assert_includes(&imported, json!({"key": key, "value": value}));
        }
    }
}
