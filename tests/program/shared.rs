//! The commands `lock`, `get`, `put`, `delete` and `watch`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use kontiki::shared::{Shared, SharedClient};
use kontiki::{Config, Entry, Fatal, RaftNode, Replicated};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::temp_dir::TempDir;
use crate::common::{ClusterBuilder, address, ms, until, until_some};
use crate::{assert_contains, kontiki, run_in};

/// Runs until the test creates the file `end`, or deletes its folder.
pub const HOLD: &str = "echo > started; while [ -e started ] && [ ! -e end ]; do sleep 0.02; done";

/// A node in this process, and a folder with its config.
pub struct Site {
    pub node: RaftNode,
    pub folder: TempDir,
}

/// The program in the background. It is killed on drop.
pub struct Running(pub Child);

impl Running {
    #[track_caller]
    pub fn exit_code(&mut self) -> Option<i32> {
        until_some("the end of the program", || self.0.try_wait().expect("a child")).code()
    }

    pub fn terminate(&self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).expect("a running program");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Site {
    pub fn new() -> Site {
        Site::with(json!({"tick_ms": 20}), |config| config.state_machine(|_| Shared::default()))
    }

    pub fn with(mut keys: Value, finish: fn(Config) -> Config) -> Site {
        let folder = TempDir::new();
        let file = folder.path().join("cluster.json");
        keys["nodes"] = json!({"a": address().to_string()});
        fs::write(&file, keys.to_string()).expect("a new file");
        let config = finish(Config::load(file).expect("a valid config"));
        let node = RaftNode::new(config, "a").expect("a new node");
        node.start().expect("the node starts");
        Site { node, folder }
    }

    #[track_caller]
    pub fn run(&self, arguments: &str, code: i32) -> String {
        run_in(self.folder.path(), arguments.split(' '), code)
    }

    #[track_caller]
    fn put(&self, arguments: &str) -> u64 {
        self.run(&format!("put {arguments}"), 0).trim().parse().expect("a version")
    }

    pub fn command(&self, arguments: &str) -> Command {
        let mut command = kontiki();
        command.current_dir(self.folder.path()).args(arguments.split(' '));
        command
    }

    pub fn spawn_lock(&self, arguments: &str, script: &str) -> Running {
        let mut command = self.command(&format!("lock {arguments} -- sh -c"));
        Running(command.arg(script).spawn().expect("the program starts"))
    }

    /// Starts `watch`, which prints to this file.
    pub fn spawn_watch(&self, arguments: &str, file: &str) -> Running {
        let file = File::create(self.folder.path().join(file)).expect("a new file");
        let mut command = self.command(&format!("watch {arguments}"));
        Running(command.stdout(file).spawn().expect("the program starts"))
    }

    /// Waits until a file has at least this number of lines, and returns it.
    #[track_caller]
    pub fn wait_lines(&self, file: &str, count: usize) -> String {
        until_some(&format!("{count} lines in {file}"), || {
            let text = fs::read_to_string(self.folder.path().join(file)).ok()?;
            (text.matches('\n').count() >= count).then_some(text)
        })
    }

    pub fn end_command(&self) {
        fs::write(self.folder.path().join("end"), "").expect("a new file");
    }
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
}

fn item(key: &str, value: Value, version: u64) -> Value {
    json!({"key": key, "value": value, "version": version})
}

#[test]
fn commands_exclude_each_other_and_receive_rising_tokens() {
    let site = Site::new();
    let script = "echo $KONTIKI_LOCK_TOKEN >> log; sleep 0.1; echo $KONTIKI_LOCK_TOKEN >> log";
    // Without a release, the next command would have to wait for ten minutes.
    for mut program in [(); 4].map(|()| site.spawn_lock("job --lease 600", script)) {
        assert_eq!(program.exit_code(), Some(0));
    }
    let log = site.wait_lines("log", 8);
    let tokens = Vec::from_iter(log.lines().map(|line| line.parse::<u64>().expect("a token")));
    assert!(tokens.chunks(2).all(|pair| pair[0] == pair[1]), "commands overlap: {tokens:?}");
    assert!(tokens.iter().step_by(2).is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test]
fn lock_returns_the_exit_code_of_its_command() {
    let site = Site::new();
    assert_eq!(site.spawn_lock("job", "exit 7").exit_code(), Some(7));
    assert_eq!(site.spawn_lock("job", "kill -KILL $$").exit_code(), Some(137));
    assert_contains(&site.run("lock job --lease 600 -- ./missing", 127), "./missing");
    site.run("lock job --lease 600 --timeout 0 -- ./cluster.json", 126);
    assert_eq!(site.run("lock job --timeout 0 -- echo $HOME;", 0), "$HOME;\n");
    for invalid in ["lock job", "lock job --lease 0.1 -- true", "--timeout x lock job -- true"] {
        assert_contains(&site.run(invalid, 125), "--help");
    }
    site.run("lock --help", 0);
    site.run("put lock", 2);
    site.run("--config missing.json lock job -- true", 125);
}

#[test]
fn a_taken_lock_and_an_outage_have_different_exit_codes() {
    let site = Site::new();
    let mut owner = site.spawn_lock("job --lease 600", HOLD);
    site.wait_lines("started", 1);
    assert_contains(&site.run("lock job --lease 600 --timeout 0.2 -- true", 124), "another owner");
    site.end_command();
    assert_eq!(owner.exit_code(), Some(0));
    // The waiter has left the queue.
    site.run("lock job --timeout 20 -- true", 0);
    site.node.stop();
    assert!(!site.run("lock job --timeout 0.2 -- true", 125).contains("another owner"));
}

#[test]
fn an_outage_during_the_wait_for_a_lock_does_not_double_the_timeout() {
    let site = Site::new();
    // The stop of the node would release a lock of its own.
    let owner = kontiki::Remote::connect(kontiki::Client::<Shared>::new(&site.node).config());
    let owner = SharedClient::remote(&owner.expect("a client")).lease(ms(600_000));
    let _guard = owner.lock("job").acquire().wait().expect("a lock");
    let last_command = || site.node.check_committed_entry().entry.map(|entry| entry.index);
    let before = last_command();
    let started_at = Instant::now();
    let mut program = site.spawn_lock("job --timeout 8 --lease 600", "true");
    until("the claim", || last_command() > before);
    std::thread::sleep(ms(5500).saturating_sub(started_at.elapsed()));
    site.node.stop();
    assert_eq!(program.exit_code(), Some(125));
    assert!(started_at.elapsed() < ms(12_500), "{:?}", started_at.elapsed());
}

#[test]
fn the_requests_of_put_share_the_timeout() {
    let slow = |config: Config| {
        let config = config.state_machine(|_| Shared::default());
        config.on_commit(|_, _| std::thread::sleep(ms(7000)))
    };
    let site = Site::with(json!({}), slow);
    site.node.stop();
    let started_at = Instant::now();
    let mut program = Running(site.command("put map key 1 --timeout 6").spawn().expect("a child"));
    // The first request, which checks the state machine, takes this time.
    std::thread::sleep(ms(3000));
    site.node.start().expect("the node starts again");
    assert_ne!(program.exit_code(), Some(0));
    assert!(started_at.elapsed() < ms(8500), "{:?}", started_at.elapsed());
}

#[test]
fn a_signal_ends_the_wait_for_a_release_in_an_outage() {
    let keys = json!({ "tick_ms": 20, "request_timeout_ms": 600_000 });
    let site = Site::with(keys, |config| config.state_machine(|_| Shared::default()));
    let mut program = site.spawn_lock("job --lease 600", HOLD);
    site.wait_lines("started", 1);
    site.node.stop();
    until("the end of the program", || {
        program.terminate();
        program.0.try_wait().expect("a child").is_some()
    });
}

#[test]
fn a_release_that_the_program_gives_up_is_one_warning() {
    let site = Site::new();
    let errors = File::create(site.folder.path().join("errors")).expect("a new file");
    let mut command = site.command("lock job --lease 2 -- sh -c");
    let mut program = Running(command.arg(HOLD).stderr(errors).spawn().expect("a child"));
    site.wait_lines("started", 1);
    site.node.stop();
    assert_eq!(program.exit_code(), Some(123));
    let errors = site.wait_lines("errors", 1);
    assert_eq!(errors.matches("kontiki: ").count(), 2, "{errors}");
    assert_contains(&errors, "has not confirmed the release");
}

#[test]
fn a_lost_lock_ends_the_command_and_its_children() {
    let site = Site::new();
    let stubborn = format!("trap \"\" TERM; echo $$ > grandchild; {HOLD}");
    let script = format!("trap 'echo > terminated; exit' TERM; sh -c '{stubborn}' & wait");
    let mut program = site.spawn_lock("job --lease 4", &script);
    let stat = format!("/proc/{}/stat", site.wait_lines("grandchild", 1).trim());
    site.node.stop();
    assert_eq!(program.exit_code(), Some(123));
    site.wait_lines("terminated", 1);
    until("the end of the grandchild", || {
        fs::read_to_string(&stat).ok().is_none_or(|stat| stat.contains(") Z "))
    });
}

#[test]
fn a_signal_reaches_the_command_which_keeps_the_lock_until_it_ends() {
    let site = Site::new();
    let script = format!("trap 'echo > terminated' TERM; {HOLD}; exit 9");
    let mut program = site.spawn_lock("job --lease 600", &script);
    site.wait_lines("started", 1);
    program.terminate();
    site.wait_lines("terminated", 1);
    site.run("lock job --timeout 0 -- true", 124);
    site.end_command();
    assert_eq!(program.exit_code(), Some(9));
    site.run("lock job --timeout 20 -- true", 0);
}

#[test]
fn the_default_lease_outlasts_a_failover_with_long_timeouts() {
    let keys = json!({
        "tick_ms": 20, "heartbeat_ms": 200, "election_timeout_ms": [2000, 4000],
        "failure_timeout_ms": 2000, "request_timeout_ms": 30000,
    });
    let site = Site::with(keys, |config| config.state_machine(|_| Shared::default()));
    let mut program = site.spawn_lock("job", HOLD);
    site.wait_lines("started", 1);
    // With the election, nothing is committed for at least 4 s, as in the longest failover.
    site.node.stop();
    std::thread::sleep(ms(2000));
    site.node.start().expect("the node starts again");
    let owner = SharedClient::new(&site.node).lock("job").owner().wait();
    assert!(owner.expect("a new leader").is_some());
    site.end_command();
    assert_eq!(program.exit_code(), Some(0));
}

#[test]
fn only_no_delay_takes_the_lock_of_a_failed_member_at_once() {
    // The delay is three maximum election timeouts.
    let keys =
        json!({"tick_ms": 20, "election_timeout_ms": [150, 20000], "failure_timeout_ms": 1000});
    let builder = ClusterBuilder::voters(1).learners(1).relay(1).keys(keys);
    let cluster = builder.configure(|config| config.state_machine(|_| Shared::default())).start();
    let _guard = SharedClient::new(cluster.node(1)).lock("job").acquire().wait().expect("a lock");
    cluster.relay().cut_off(&[1]);
    let lock = SharedClient::new(cluster.node(0)).lock("job");
    until("the failure of the owner", || lock.owner().wait().expect("an answer").is_none());
    let folder = TempDir::new();
    let config = json!({"nodes": {"node0": cluster.addresses[0].to_string()}});
    fs::write(folder.path().join("cluster.json"), config.to_string()).expect("a new file");
    run_in(folder.path(), "lock job --timeout 3 -- true".split(' '), 124);
    run_in(folder.path(), "lock job --timeout 20 --no-delay -- true".split(' '), 0);
}

#[test]
fn leases_and_expiry_work_without_a_key_in_the_config() {
    let site = Site::with(json!({}), |config| config.state_machine(|_| Shared::default()));
    site.run("lock job -- true", 0);
    site.run("put map key 1 --ttl 0.1", 0);
    let map = SharedClient::new(&site.node).map::<u8>("map");
    until("the expiry", || map.get("key").wait() == Ok(None));
}

/// Accepts every command.
#[derive(Serialize, Deserialize)]
struct Other;

impl Replicated for Other {
    type Command = Value;
    type Reply = ();
    fn apply(&mut self, _: Value, _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
}

#[test]
fn a_cluster_with_another_state_machine_commits_nothing() {
    let with_other = |config: Config| config.state_machine(|_| Other);
    for site in [Site::with(json!({}), with_other), Site::with(json!({}), |config| config)] {
        site.run("command 1", 0);
        let last_command = || site.node.check_committed_entry().entry.map(|entry| entry.index);
        let before = until_some("the command", last_command);
        for arguments in ["put map key 1", "delete map key", "get map", "watch map"] {
            assert_contains(&site.run(arguments, 1), "kontiki::shared::Shared");
        }
        assert_contains(&site.run("lock job -- true", 125), "kontiki::shared::Shared");
        assert_eq!(last_command(), Some(before));
    }
}

#[test]
fn keys_are_written_read_and_deleted() {
    let site = Site::new();
    assert_eq!(site.run("get map", 0), "");
    let first = site.put("map a -1 --if-version 0");
    assert_contains(&site.run("put map a 2 --if-version 0", 4), "already exists");
    assert_eq!(json_lines(&site.run("get map a", 0)), [item("a", json!(-1), first)]);
    let second = site.put(&format!("map a [2] --if-version {first}"));
    site.run(&format!("put map a 3 --if-version {first}"), 4);
    assert_contains(&site.run("put map a text", 1), "not JSON");
    let third = site.put("map b\x1b \"\u{9b}\u{202e}\"");
    let all = site.run("get map", 0);
    assert!(all.is_ascii() && !all.contains('\x1b'), "{all:?}");
    let expected = [item("a", json!([2]), second), item("b\x1b", json!("\u{9b}\u{202e}"), third)];
    assert_eq!(json_lines(&all), expected);
    site.run("delete map a", 0);
    site.run("delete map a", 4);
    site.run("get map a", 4);
}

#[test]
fn a_value_that_would_change_is_refused() {
    let site = Site::new();
    let deep = "[".repeat(128) + &"]".repeat(128);
    for (value, cause) in [
        ("[340282366920938463463374607431768211456]", "would become 3.402823669209385e+38"),
        ("-170141183460469231731687303715884105729", "would become -1.7014118346046923e+38"),
        ("1e999", "out of range"),
        (r#""\ud800""#, "hex escape"),
        (r#"{"$serde_json::private::RawValue":"1"}"#, "nesting of RawValue"),
        ("3.14159265358979323846", "would become 3.141592653589793"),
        (r#"{"a":1,"b":{"a":2},"\u0061":3}"#, r#"the key "a" twice"#),
        (&deep, "127 levels"),
    ] {
        for command in ["put map key", "push queue", "command"] {
            assert_contains(&site.run(&format!("{command} {value}"), 1), cause);
        }
    }
    assert_contains(&site.run("command 18446744073709551616", 1), "would become");
    assert_eq!(site.run("list --json", 0), "");
}

#[test]
fn watch_prints_each_change_and_continues_from_a_version() {
    let site = Site::new();
    let (reset, removed) = (json!({"reset": true}), json!({"key": "a", "removed": true}));
    let first = site.put("map a 1");
    let _watches = [site.spawn_watch("map", "all"), site.spawn_watch("map b", "one")];
    site.wait_lines("all", 2);
    site.wait_lines("one", 1);
    let b = item("b", json!(2), site.put("map b 2"));
    site.wait_lines("all", 3);
    site.put("map a 3 --ttl 0.05");
    until("the expiry", || site.wait_lines("all", 4).ends_with("\"removed\":true}\n"));
    let all = json_lines(&site.wait_lines("all", 4));
    assert_eq!(all[..3], [reset.clone(), item("a", json!(1), first), b.clone()]);
    assert_eq!(json_lines(&site.wait_lines("one", 2)), [reset, b.clone()]);
    let _later = site.spawn_watch(&format!("map --since {first}"), "later");
    assert_eq!(json_lines(&site.wait_lines("later", 2)), [removed, b]);
}

#[test]
fn watch_ends_when_its_pipe_is_closed() {
    let site = Site::new();
    let program = site.command("watch map").stdout(Stdio::piped()).spawn();
    let mut program = Running(program.expect("the program starts"));
    let pipe = program.0.stdout.take().expect("a pipe");
    BufReader::new(pipe).read_line(&mut String::new()).expect("a line");
    assert_eq!(program.exit_code(), Some(0));
}
