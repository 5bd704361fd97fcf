use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};

use super::*;
use crate::api::status::Role;

fn config() -> Config {
    Config::new([("b", ([127, 0, 0, 1], 2)), ("a", ([127, 0, 0, 1], 1))]).unwrap()
}

fn role(term: u64) -> Event {
    Event::Role { node: "a".into(), term, role: Role::Leader }
}

#[derive(Default)]
struct Named(String);

impl StateMachine for Named {
    fn apply(&mut self, _: &Entry) -> Value {
        self.0.clone().into()
    }
    fn query(&self, _: &Value) -> Value {
        Value::Null
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

#[test]
fn defaults_and_units() {
    let settings = config().settings().clone();
    let node = |name: &str, port| NodeSettings {
        name: name.into(),
        address: ([127, 0, 0, 1], port).into(),
        voter: true,
    };
    assert_eq!(
        settings,
        ValidatedConfig {
            nodes: vec![node("a", 1), node("b", 2)],
            cluster_name: None,
            program_version: None,
            max_feature_level: None,
            data_dir: None,
            secret: None,
            heartbeat_us: 30_000,
            election_timeout_us: (150_000, 300_000),
            failure_timeout_us: 200_000,
            request_timeout_us: 10_000_000,
            snapshot_every: 10_000,
            snapshot_every_bytes: None,
            tick_us: None,
            socket_buffer_bytes: 4 << 20,
            busy_poll_us: 100,
            inline_apply_us: 0,
            snapshot_bytes_per_second: None,
            max_value_bytes: 1 << 20,
            datagram_bytes: None,
            bootstrap_by_majority: false,
            may_bootstrap: true,
            segmentation_offload: true,
            compare_every_us: None,
            accept_skipped_until: 0,
        }
    );
}

#[test]
fn keys_are_converted_to_settings() {
    let config = config()
        .with(json!({
            "nodes": {
                "x": {"ip": "::1", "port": "7", "role": "learner"},
                "y": {"ip": "::2", "port": 8, "role": "voter"},
            },
            "data_dir": "some/where",
            "heartbeat_ms": 10,
            "election_timeout_ms": [20, 30],
            "request_timeout_ms": 5,
            "snapshot_every": 3,
            "snapshot_every_bytes": 300000,
            "tick_ms": 20,
            "socket_buffer_bytes": 200000,
            "busy_poll_us": 0,
            "inline_apply_ms": 2,
            "max_feature_level": 4,
            "snapshot_bytes_per_second": 200000,
            "max_value_bytes": 64,
            "datagram_bytes": 1300,
            "bootstrap": "majority",
        }))
        .unwrap();
    let settings = config.settings();
    assert_eq!(settings.nodes[0].to_string(), "x at [::1]:7 (learner)");
    assert_eq!(settings.nodes[1].to_string(), "y at [::2]:8");
    let here = std::env::current_dir().unwrap();
    assert_eq!(settings.data_dir, Some(here.join("some/where")));
    assert_eq!(settings.heartbeat_us, 10_000);
    assert_eq!(settings.election_timeout_us, (20_000, 30_000));
    assert_eq!(settings.request_timeout_us, 5_000);
    assert_eq!((settings.snapshot_every, settings.snapshot_every_bytes), (3, Some(300_000)));
    assert_eq!((settings.tick_us, settings.busy_poll_us), (Some(20_000), 0));
    assert_eq!(settings.inline_apply_us, 2_000);
    assert_eq!(settings.socket_buffer_bytes, 200_000);
    assert_eq!(settings.max_feature_level, Some(4));
    assert_eq!(settings.snapshot_bytes_per_second, Some(200_000));
    assert_eq!(settings.max_value_bytes, 64);
    assert_eq!(settings.datagram_bytes, Some(1_300));
    assert!(settings.bootstrap_by_majority);
    let shown = format!("{config:?}");
    let data_dir = if cfg!(windows) { r"some\\where" } else { "some/where" };
    for part in ["x at [::1]:7 (learner)", "majority", data_dir, "snapshot_every: 3"] {
        assert!(shown.contains(part), "{shown}");
    }
}

/// A shared config file must not claim that an old program understands new commands.
#[test]
fn the_key_program_version_never_raises_the_version_of_the_program() {
    let with_key =
        |config: Config, version: u32| config.with(json!({ "program_version": version })).unwrap();
    assert_eq!(config().effective_program_version(), 0);
    assert_eq!(with_key(config(), 2).effective_program_version(), 2);
    for (of_program, key) in [(1, 2), (2, 1)] {
        let key_last = with_key(config().program_version(of_program), key);
        let key_first = with_key(config(), key).program_version(of_program);
        assert_eq!(key_last.effective_program_version(), 1);
        assert_eq!(key_first.effective_program_version(), 1);
    }
}

/// A path in a file is relative to the directory of the file. A path from a program is relative to
/// the current directory.
#[test]
fn relative_data_dir_is_resolved_against_its_file() {
    let here = std::env::current_dir().unwrap();
    let keys = |data_dir: &str| {
        let nodes = json!({"a": {"ip": "127.0.0.1", "port": 1}});
        json!({"nodes": nodes, "data_dir": data_dir})
    };
    let dir = |config: Result<Config, Error>| config.unwrap().settings().data_dir.clone();
    let loaded = |file: &str, data_dir: &str| {
        Config::parse_file(keys(data_dir).to_string().as_bytes(), Path::new(file))
    };
    assert_eq!(dir(loaded("cluster.json", "x")), Some(here.join("x")));
    assert_eq!(dir(loaded("etc/cluster.json", "x/y")), Some(here.join("etc/x/y")));
    // Windows removes `..` without regard to symbolic links.
    let beside_etc = if cfg!(windows) { "x" } else { "etc/../x" };
    assert_eq!(dir(loaded("etc/cluster.json", "../x")), Some(here.join(beside_etc)));
    assert_eq!(dir(Config::try_from(keys("x"))), Some(here.join("x")));
    assert_eq!(dir(Config::try_from(keys("./x/"))), Some(here.join("x")));
    let absolute = here.join("absolute");
    let text = absolute.to_str().unwrap();
    assert_eq!(dir(loaded("etc/cluster.json", text)), Some(absolute.clone()));
    let file = here.join("etc/cluster.json");
    assert_eq!(dir(loaded(file.to_str().unwrap(), "x")), Some(here.join("etc/x")));

    let config = loaded("etc/cluster.json", "x").unwrap();
    let with = |keys: Value| dir(config.clone().with(keys));
    assert_eq!(with(json!({"heartbeat_ms": 31})), Some(here.join("etc/x")));
    assert_eq!(with(json!({"data_dir": "x"})), Some(here.join("x")));
    assert_eq!(with(json!({"data_dir": text})), Some(absolute));
    let volatile = self::config();
    assert_eq!(dir(volatile.with(json!({"data_dir": "x"}))), Some(here.join("x")));
}

/// A relative `secret_file` is resolved like `data_dir`. A new path replaces the old one.
#[test]
fn relative_secret_file_is_resolved_against_its_file() {
    let here = std::env::current_dir().unwrap();
    let file = |config: Config| match &config.settings().secret {
        Some(SecretSource::File(path)) => path.clone(),
        other => panic!("{other:?}"),
    };
    let text = json!({
        "nodes": {"a": {"ip": "127.0.0.1", "port": 1}},
        "secret_file": "x",
    });
    let loaded = Config::parse_file(text.to_string().as_bytes(), Path::new("etc/c.json")).unwrap();
    assert_eq!(file(loaded.clone()), here.join("etc/x"));
    assert_eq!(file(loaded.clone().with(json!({"heartbeat_ms": 31})).unwrap()), here.join("etc/x"));
    assert_eq!(file(loaded.with(json!({"secret_file": "y"})).unwrap()), here.join("y"));
}

/// Without a current directory, relative paths are errors. A test cannot change the current
/// directory, because other tests need it, so it uses an empty path instead.
#[test]
fn unresolvable_paths_are_errors() {
    let error = resolve_path(Some(PathBuf::new()), current_dir()).unwrap_err();
    assert!(matches!(error, Error::Io { .. }), "{error:?}");
    assert!(error.to_string().starts_with("cannot determine the absolute path of \"\""));
    assert_eq!(resolve_path(None, current_dir()).unwrap(), None);
}

#[test]
fn state_machines_are_created_by_node_name_and_can_fail() {
    let plain = config();
    assert!(plain.make_state_machine("a").is_none());
    let made = plain.clone().state_machine(|name| Named(name.to_string()));
    let entry = Entry::new(1, 1, &0).unwrap();
    assert_eq!(made.make_state_machine("a").unwrap().unwrap().apply(&entry), json!("a"));
    assert!(plain.make_state_machine("a").is_none(), "a clone must not change");
    let failing = made.state_machine(|_| Err::<Named, _>("no disk"));
    assert_eq!(failing.make_state_machine("a").unwrap().err().unwrap().to_string(), "no disk");
    let boxed = plain.state_machine(|name| {
        let machine: Box<dyn StateMachine> = Box::new(Named(name.to_string()));
        machine
    });
    assert_eq!(boxed.make_state_machine("b").unwrap().unwrap().apply(&entry), json!("b"));
}

/// A sum that the program shares with its state machines. The first snapshot fails.
struct SharedSum(Arc<AtomicI64>, bool);

impl StateMachine for SharedSum {
    fn apply(&mut self, _: &Entry) -> Value {
        Value::Null
    }
    fn query(&self, _: &Value) -> Value {
        Value::Null
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        if self.1 { Err("no memory".into()) } else { Ok(self.0.load(SeqCst).to_le_bytes().into()) }
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.store(i64::from_le_bytes(snapshot.try_into()?), SeqCst);
        Ok(())
    }
}

#[test]
fn the_state_of_an_earlier_run_never_becomes_the_initial_state() {
    let (sum, runs) = (Arc::new(AtomicI64::new(0)), AtomicI64::new(0));
    let shared = Arc::clone(&sum);
    let config =
        config().state_machine(move |_| SharedSum(shared.clone(), runs.fetch_add(1, SeqCst) == 0));
    for run in 1..4 {
        config.make_state_machine("a").unwrap().unwrap();
        assert_eq!(sum.fetch_add(20, SeqCst), 20 * (run - 1), "run {run}");
    }
}

#[test]
fn all_commit_callbacks_are_kept() {
    let one = config().on_commit(|_, _| ());
    let two = one.clone().on_commit(|_, _| ());
    assert_eq!((one.commit_hooks().len(), two.commit_hooks().len()), (1, 2));
    assert!(two.with(json!({"heartbeat_ms": 31})).unwrap().commit_hooks().len() == 2);
}

#[test]
fn derived_configs_share_their_event_channels() {
    let config = config();
    let (events, other_events) = (config.events(), config.clone().events());
    let changed = config.clone().with(json!({"heartbeat_ms": 31})).unwrap();
    let changed = changed.on_commit(|_, _| ()).state_machine(|_| Named::default());
    changed.emit(&role(1));
    config.emit(&role(2));
    drop(config);
    changed.emit(&role(3));
    drop(changed);
    // The iterators end because the channels are closed with the last config.
    for events in [events, other_events] {
        assert_eq!(events.iter().collect::<Vec<_>>(), [role(1), role(2), role(3)]);
    }
}

#[test]
fn unknown_node_names_are_errors() {
    let config = config();
    config.check_names("a").unwrap();
    let text = config.check_names("aa").unwrap_err().to_string();
    assert!(text.contains("\"aa\"") && text.contains("a, b"), "{text}");
    let listening = config.listen_at("aa", ([127, 0, 0, 1], 1).into());
    let text = listening.check_names("a").unwrap_err().to_string();
    assert!(text.starts_with("listen_at: there is no node \"aa\""), "{text}");
}

/// A node with a socket of the wrong kind could not send anything.
#[test]
fn listen_addresses_must_suit_the_addresses_of_the_nodes() {
    let check = |node: &str, listen: &str| {
        let config = Config::new([("a", node)]).unwrap();
        config.listen_at("a", listen.parse().unwrap()).check_names("a")
    };
    for (node, listen) in [
        ("10.0.0.1:1", "0.0.0.0:1"),
        ("10.0.0.1:1", "[::]:1"),
        ("[fd00::1]:1", "[::]:1"),
        ("[fd00::1]:1", "[fd00::2]:1"),
        ("a.example:1", "0.0.0.0:1"),
        ("a.example:1", "[fd00::2]:1"),
    ] {
        assert!(check(node, listen).is_ok(), "{node} listens at {listen}");
    }
    for (node, listen) in [("[fd00::1]:1", "0.0.0.0:1"), ("10.0.0.1:1", "[fd00::2]:1")] {
        let text = check(node, listen).unwrap_err().to_string();
        assert!(text.starts_with(&format!("listen_at: {listen}")), "{text}");
    }
}

#[test]
fn a_secret_and_a_secret_file_replace_each_other() {
    let mut config = Config::new([("a", "127.0.0.1:1")]).unwrap();
    let secret = "0123456789abcdef".repeat(4);
    for (key, value) in [("secret_file", "x"), ("secret", &secret), ("secret_file", "y")] {
        config = config.with(json!({ key: value })).unwrap();
        let is_file = matches!(config.inner.settings.secret, Some(SecretSource::File(_)));
        assert_eq!(is_file, key == "secret_file");
    }
}
