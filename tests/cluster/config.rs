//! Parsing and validation of configs. Errors contain the key, the problem and a remedy.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use kontiki::{Config, Error, NodeAddress, RaftNode};
use serde_json::{Value, json};

use crate::common::captured_log::captured_log;
use crate::common::temp_dir::TempDir;
use crate::common::{self, ask};

/// A file that is deleted on drop.
struct TempFile(PathBuf);

impl TempFile {
    fn new(content: impl AsRef<[u8]>) -> TempFile {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("kontiki-config-{}-{count}.json", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::write(&path, content).unwrap();
        TempFile(path)
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

fn node(port: u64) -> Value {
    json!({"ip": "127.0.0.1", "port": port})
}

fn nodes(count: u64) -> Value {
    (0..count)
        .map(|n| (format!("node{n}"), node(5565 + n)))
        .collect::<serde_json::Map<_, _>>()
        .into()
}

/// Returns a config with three nodes and these keys. If `nodes` is one of the keys, it replaces the
/// three nodes.
fn file(keys: Value) -> Value {
    let mut file = json!({"nodes": nodes(3)});
    file.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
    file
}

/// Returns a config with two valid nodes and this one.
fn with_node(bad: Value) -> Value {
    let mut file = file(json!({}));
    file["nodes"]["node1"] = bad;
    file
}

/// Verifies that the result is an error for this key, and that its text contains these words.
#[track_caller]
fn assert_error(result: Result<Config, Error>, at: &str, words: &[&str]) {
    let error = match result {
        Ok(config) => panic!("{at}: accepted as {config:?}"),
        Err(error) => error,
    };
    let text = error.to_string();
    let Error::Config { key, problem, remedy, .. } = &error else { panic!("{at}: {error:?}") };
    assert_eq!(key, at, "{text}");
    assert!(!problem.is_empty() && !remedy.is_empty(), "{text}");
    for word in words {
        assert!(text.contains(word), "{word:?} is not in: {text}");
    }
}

#[track_caller]
fn assert_rejected(keys: Value, at: &str, words: &[&str]) {
    assert_error(Config::try_from(&keys), at, words);
    // The same config in a file causes the same error, with the name of the file.
    let file = TempFile::new(keys.to_string());
    let name = file.0.file_name().unwrap().to_str().unwrap();
    let mut words = words.to_vec();
    words.push(name);
    let at = if at == "the config" { file.0.to_str().unwrap() } else { at };
    assert_error(Config::load(&file.0), at, &words);
}

#[test]
fn config_can_be_created_from_all_supported_types() {
    fn converted<C: TryInto<Config>>(config: C) -> Result<String, Error>
    where
        Error: From<C::Error>,
    {
        Ok(format!("{:?}", config.try_into()?))
    }
    let value = file(json!({"heartbeat_ms": 31, "data_dir": false}));
    let on_disk = TempFile::new(value.to_string());
    let path: &Path = &on_disk.0;
    let text = path.to_str().unwrap();
    let config = Config::load(path).unwrap();
    let shown = format!("{config:?}");
    assert!(shown.contains("127.0.0.1:5565") && shown.contains("31"), "{shown}");
    let (owned_text, owned_path) = (text.to_string(), path.to_path_buf());
    let all = [
        converted(&config),
        converted(config),
        converted(text),
        converted(&owned_text),
        converted(owned_text),
        converted(path),
        converted(&owned_path),
        converted(owned_path),
        converted(&value),
        converted(value),
    ];
    for other in all {
        assert_eq!(other.unwrap(), shown);
    }
}

#[test]
fn files_in_the_format_of_raft_lite_are_accepted() {
    let text = r#"{
        "node2": {"ip": "127.0.0.1", "port": "5567"},
        "node0": {"ip": "127.0.0.1", "port": "5565"},
        "node1": {"ip": "127.0.0.1", "port": 5566}
    }"#;
    let flat = Config::load(&TempFile::new(text).0).unwrap();
    assert_eq!(flat.names().collect::<Vec<_>>(), ["node0", "node1", "node2"]);
    let full = load(json!({"nodes": nodes(3)}).to_string()).unwrap();
    assert_eq!(format!("{flat:?}"), format!("{full:?}"));
    let changed = flat.with(json!({"heartbeat_ms": 20})).unwrap();
    assert_eq!(changed.names().count(), 3);
}

#[test]
fn node_can_have_the_name_of_a_key() {
    let flat = json!({"nodes": node(1), "heartbeat_ms": node(2)});
    let flat = Config::try_from(flat).unwrap();
    assert_eq!(flat.names().collect::<Vec<_>>(), ["heartbeat_ms", "nodes"]);
    let full = json!({"nodes": {"nodes": node(1), "ip": node(2), "port": node(3)}});
    let full = Config::try_from(full).unwrap();
    assert_eq!(full.names().collect::<Vec<_>>(), ["ip", "nodes", "port"]);
}

#[test]
fn errors_in_flat_files_contain_the_flat_path() {
    assert_rejected(json!({"a": {"ip": "127.0.0.1", "port": 0}}), "a.port", &["0", "1 to 65535"]);
    assert_rejected(json!({"a": node(1), "b": node(1)}), "b", &["127.0.0.1:1", "address of a"]);
    assert_rejected(
        json!({"a": node(1), "heartbeat_ms": 30}),
        "heartbeat_ms",
        &["30", "\"nodes\": {"],
    );
    assert_rejected(json!({"a": node(1), "data_dir": "x"}), "data_dir", &["\"x\"", "\"nodes\": {"]);
    assert_rejected(
        json!({"a": node(1), "snapshot_every": 5}),
        "snapshot_every",
        &["\"nodes\": {"],
    );
    assert_rejected(json!({"a": node(1), "b": 5}), "b", &["5 (a number)", "\"port\": 5565"]);
}

#[test]
fn invalid_names_and_numbers_of_nodes_are_rejected() {
    assert_rejected(json!({}), "nodes", &["missing", "map of names"]);
    assert_rejected(json!({"heartbeat_ms": 30}), "nodes", &["missing"]);
    assert_rejected(json!({"nodes": {}}), "nodes", &["no nodes"]);
    assert_rejected(json!({"nodes": [1]}), "nodes", &["[1] (an array)", "map of names"]);
    assert_rejected(json!({"nodes": null}), "nodes", &["null"]);
    assert_rejected(file(json!({"nodes": {"": node(1)}})), "nodes.\"\"", &["0 bytes", "1 to 64"]);
    let long = "x".repeat(65);
    let at = format!("nodes.{}..", "x".repeat(60));
    assert_rejected(json!({"nodes": {&long: node(1)}}), &at, &["65 bytes", "1 to 64"]);
    assert!(Config::try_from(json!({"nodes": {&long[1..]: node(1)}})).is_ok());
    assert_rejected(json!({"nodes": {"a\nb": node(1)}}), "nodes.\"a\\nb\"", &["control character"]);
    assert_rejected(json!({"nodes": nodes(257)}), "nodes", &["257", "256"]);
    assert_rejected(
        json!({"nodes": nodes(10)}),
        "nodes",
        &["10 nodes are voters", "at most 9", "learner"],
    );
    let mut learners = nodes(256);
    for n in 9..256 {
        learners[format!("node{n}")]["role"] = json!("learner");
    }
    assert!(Config::try_from(json!({"nodes": learners})).is_ok());
    let alone = json!({"nodes": {"a": {"ip": "127.0.0.1", "port": 1, "role": "learner"}}});
    assert_rejected(alone, "nodes", &["all nodes are learners", "\"role\""]);
}

#[test]
fn invalid_addresses_are_rejected() {
    let ip = |ip: Value| with_node(json!({"ip": ip, "port": 1}));
    let at = "nodes.node1.ip";
    assert_rejected(with_node(json!({"port": 1})), at, &["missing", "\"127.0.0.1\""]);
    assert_rejected(ip(json!(5)), at, &["5 (a number)", "\"127.0.0.1\""]);
    assert_rejected(ip(json!("")), at, &["\"\"", "an IP address"]);
    for bad in ["10.0.0.l", "10.0.0.1."] {
        assert_rejected(ip(json!(bad)), at, &["looks like an invalid IP address"]);
    }
    assert_rejected(ip(json!("127.0.0.1:55")), at, &["\"127.0.0.1:55\"", "differs from port 1"]);
    for bad in ["127.0.0.1:0", "127.0.0.1:70000", "a:", "[::1]:0"] {
        assert_rejected(ip(json!(bad)), at, &[bad, "invalid port"]);
    }
    assert_rejected(ip(json!("fe80::1%eth0")), at, &["zone"]);
    assert_rejected(ip(json!("0.0.0.0")), at, &["\"0.0.0.0\"", "reach this node"]);
    assert_rejected(ip(json!("::")), at, &["\"::\"", "reach this node"]);
    assert_rejected(ip(json!("::ffff:0.0.0.0")), at, &["reach this node"]);
    assert_rejected(ip(json!("224.0.0.1")), at, &["\"224.0.0.1\"", "a single node"]);
    assert_rejected(ip(json!("255.255.255.255")), at, &["a single node"]);
    assert_rejected(ip(json!("::1")), at, &["::1", "127.0.0.1", "node0", "IPv4"]);
    let doubled = with_node(json!({"ip": "::ffff:127.0.0.1", "port": "5567"}));
    assert_rejected(
        doubled,
        "nodes.node2",
        &["127.0.0.1:5567", "address of node1", "different address or port"],
    );
    assert_rejected(
        with_node(json!("127.0.0.1")),
        "nodes.node1",
        &["has no port", "\"port\": 5565"],
    );
    assert_rejected(
        with_node(json!({"ip": "127.0.0.1", "port": 1, "prot": 1})),
        "nodes.node1.prot",
        &["unknown key", "ip, host, port, role"],
    );
    let six = json!({"nodes": {"a": {"ip": "::1", "port": 1}, "b": {"ip": "fe80::1", "port": 1}}});
    assert!(Config::try_from(six).is_ok());
}

#[test]
fn invalid_host_names_are_rejected() {
    let host = |host: Value| with_node(json!({"host": host, "port": 1}));
    let at = "nodes.node1.host";
    let long = "a.".repeat(127);
    for bad in ["", "a b", "a..b", ".a", "ä", "[a]", "http://node", &long, &"a".repeat(64)] {
        assert_rejected(host(json!(bad)), at, &["host name", "\"node0.example\""]);
    }
    // The system would resolve them as numbers, the first one as 192.168.1.8.
    for bad in ["192.168.001.010", "10.0.1", "0", "0X7f000001", "10.0.0.256"] {
        assert_rejected(host(json!(bad)), at, &["looks like an invalid IP address"]);
        let ip = with_node(json!({"ip": bad, "port": 1}));
        assert_rejected(ip, "nodes.node1.ip", &["without leading zeros"]);
    }
    assert_rejected(host(json!(7)), at, &["7 (a number)"]);
    let both = with_node(json!({"host": "a", "ip": "10.0.0.1", "port": 1}));
    assert_rejected(both, at, &["cannot be combined with ip"]);
    for good in
        ["a", "node-0.kontiki.default.svc.cluster.local", "a.b.", "under_score", "1a", "1.2.a"]
    {
        assert!(Config::try_from(host(json!(good))).is_ok(), "{good}");
    }
    let same = json!({"nodes": {"a": {"host": "X.y", "port": 1}, "b": {"host": "x.Y", "port": 1}}});
    assert_rejected(same, "nodes.b", &["x.y:1 is also the address of a"]);
}

#[test]
fn invalid_ports_and_roles_are_rejected() {
    let port = |port: Value| with_node(json!({"ip": "127.0.0.1", "port": port}));
    let at = "nodes.node1.port";
    assert_rejected(with_node(json!({"ip": "127.0.0.1"})), at, &["missing", "1 to 65535"]);
    for bad in [json!(0), json!("0"), json!(65536), json!("99999"), json!(u64::MAX)] {
        assert_rejected(
            port(bad.clone()),
            at,
            &[&bad.to_string(), "is not a valid port", "1 to 65535"],
        );
    }
    for bad in [json!("x"), json!(""), json!("-1"), json!("+1"), json!(" 1"), json!("1e3")] {
        assert_rejected(port(bad.clone()), at, &[&bad.to_string(), "(a string)", "1 to 65535"]);
    }
    for bad in [json!(-1), json!(1.5), json!(null), json!(true), json!([1])] {
        assert_rejected(port(bad.clone()), at, &[&bad.to_string(), "1 to 65535"]);
    }
    assert!(Config::try_from(port(json!("65535"))).is_ok());
    let role = |role: Value| with_node(json!({"ip": "127.0.0.1", "port": 1, "role": role}));
    let words = ["\"voter\" or \"learner\""];
    assert_rejected(role(json!("observer")), "nodes.node1.role", &["\"observer\"", words[0]]);
    assert_rejected(role(json!(1)), "nodes.node1.role", &["1 (a number)", words[0]]);
    assert!(Config::try_from(role(json!("voter"))).is_ok());
}

#[test]
fn invalid_timeouts_are_rejected() {
    let range = "whole number from 1 to 60000";
    for bad in [json!(0), json!(60_001), json!(1.5), json!(-1), json!("30x"), json!(null)] {
        assert_rejected(
            file(json!({"heartbeat_ms": bad})),
            "heartbeat_ms",
            &[&bad.to_string(), range],
        );
    }
    for bad in [json!(0), json!(3_600_001), json!([1])] {
        let words = [&bad.to_string(), "from 1 to 3600000"];
        assert_rejected(file(json!({"request_timeout_ms": bad})), "request_timeout_ms", &words);
    }
    let at = "election_timeout_ms";
    for bad in [json!(150), json!([150]), json!([1, 2, 3]), json!(["x", 300]), json!({"a": 1})] {
        assert_rejected(file(json!({at: bad})), at, &[&bad.to_string(), "[150, 300]"]);
    }
    let election = |from: u64, to: u64| file(json!({at: [from, to]}));
    assert_rejected(
        election(300, 150),
        at,
        &["[300, 150] has a maximum below its minimum", "for example [150, 300]"],
    );
    assert_rejected(
        election(59, 300),
        at,
        &["[59, 300]", "two heartbeat intervals", "heartbeat_ms is 30", "(60)"],
    );
    assert_rejected(election(150, 150), at, &["[150, 150] is too narrow", "heartbeat_ms greater"]);
    assert_rejected(election(0, 0), at, &["two heartbeat intervals"]);
    assert_rejected(election(150, 179), at, &["too narrow"]);
    assert_rejected(election(150, 600_001), at, &["exceeds 600000 ms"]);
    assert!(Config::try_from(election(60, 90)).is_ok());
    assert_rejected(
        file(json!({"heartbeat_ms": 76, at: [150, 300]})),
        at,
        &["heartbeat_ms is 76", "for example [380, 760]"],
    );
}

#[test]
fn values_out_of_range_are_rejected() {
    let range = "from 1 to 16777216";
    for bad in [json!(0), json!(16_777_217), json!("1 MB")] {
        assert_rejected(
            file(json!({"max_value_bytes": bad})),
            "max_value_bytes",
            &[&bad.to_string(), range],
        );
    }
    assert!(Config::try_from(file(json!({"max_value_bytes": 16_777_216}))).is_ok());
    let range = "whole number from 512 to 60000";
    for bad in [json!(511), json!(60_001), json!("1400s"), json!(null)] {
        assert_rejected(
            file(json!({"datagram_bytes": bad})),
            "datagram_bytes",
            &[&bad.to_string(), range],
        );
    }
    for good in [512, 60_000] {
        assert!(Config::try_from(file(json!({"datagram_bytes": good}))).is_ok());
    }
    let (at, range) = ("snapshot_every", "whole number from 1 to 1000000000");
    for bad in [json!(0), json!(1_000_000_001), json!(-1), json!(1.5), json!("1.5"), json!(null)] {
        assert_rejected(file(json!({at: bad})), at, &[&bad.to_string(), range]);
    }
    for good in [1, 1_000_000_000] {
        assert!(Config::try_from(file(json!({at: good}))).is_ok());
    }
    for bad in [json!("most"), json!(true)] {
        let words = [&bad.to_string(), "\"all\", \"majority\" or \"never\""];
        assert_rejected(file(json!({"bootstrap": bad})), "bootstrap", &words);
    }
}

#[test]
fn invalid_priorities_and_tags_are_rejected() {
    let with = |key: &str, value: Value| with_node(json!({"ip": "127.0.0.1:1", key: value}));
    for bad in [json!(101), json!(256), json!(-1), json!(1.5), json!("high"), json!(null)] {
        assert_rejected(with("priority", bad), "nodes.node1.priority", &["0 to 100"]);
    }
    for bad in [json!("http"), json!(["http"]), json!({"port": 80}), json!({"": "a"})] {
        assert_rejected(with("tags", bad), "nodes.node1.tags", &["names to texts"]);
    }
    let tags = |bytes: usize| with("tags", json!({"a": "x".repeat(bytes - 1)}));
    assert_rejected(tags(513), "nodes.node1.tags", &["513 bytes", "512"]);
    for good in [with("priority", json!(0)), with("priority", json!(100)), tags(512)] {
        Config::try_from(good).unwrap();
    }
    let config = Config::try_from(file(json!({}))).unwrap();
    let long = [("a", "x".repeat(512))];
    assert_error(config.clone().tags("node1", long), "nodes.node1.tags", &["513 bytes"]);
    let error = config.tags("node9", [("a", "b")]).unwrap_err().to_string();
    assert!(error.contains("node9"), "{error}");
}

#[test]
fn invalid_settings_for_workers_are_rejected() {
    assert_rejected(file(json!({"accept_joins": "yes"})), "accept_joins", &["true or false"]);
    for bad in [json!(99), json!(2_592_000_001_u64), json!("soon")] {
        assert_rejected(file(json!({"remove_after_ms": bad})), "remove_after_ms", &["100"]);
    }
    let mut open = json!({"nodes": {"node0": "192.0.2.1:5565"}, "accept_joins": true});
    assert_rejected(open.clone(), "accept_joins", &["secret_file", "loopback"]);
    open["secret"] = json!("0123456789abcdef".repeat(4));
    Config::try_from(open).unwrap();

    // Both formats of the file.
    for keys in [file(json!({})), nodes(3)] {
        let config = Config::try_from(keys).unwrap();
        let join = |name, port| config.clone().join_as(name, ([127, 0, 0, 1], port));
        assert_error(join("node1", 1), "nodes.node1", &["another name"]);
        for (name, port, word) in
            [("worker", 5565, "node0"), ("worker", 0, "port"), ("", 1, "name")]
        {
            let error = join(name, port).unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
        let worker = join("worker", 1).and_then(|it| it.tags("worker", [("a", "b")])).unwrap();
        assert_eq!(worker.names().count(), 4);
    }
}

#[test]
fn invalid_data_dirs_are_rejected() {
    let at = "data_dir";
    let remedy = ["\"data\"", "or false", "in memory only"];
    for bad in [json!(1), json!(null), json!(["data"]), json!({"path": "data"})] {
        assert_rejected(
            file(json!({at: bad})),
            at,
            &[&[&bad.to_string()[..]], &remedy[..]].concat(),
        );
    }
    assert_rejected(file(json!({at: ""})), at, &[&["\"\" is not a path"], &remedy[..]].concat());
    assert_rejected(
        file(json!({at: "a\0b"})),
        at,
        &[&["\"a\\u0000b\"", "zero byte"], &remedy[..]].concat(),
    );
    // Only a shell expands `~`. The node would create a directory with this name.
    for bad in ["~", "~/data"] {
        assert_rejected(file(json!({at: bad})), at, &[bad, "home directory", "full path"]);
    }
    // Parsing a config does not create the folder, and does not require that it exists.
    let missing = TempFile::new("").0.join("there/is/none");
    for good in ["data", ".", "..", "a b/ä", "/", missing.to_str().unwrap()] {
        let config = Config::try_from(file(json!({at: good}))).unwrap();
        assert!(format!("{config:?}").contains("data_dir: Some("), "{config:?}");
    }
    assert!(!missing.exists());
}

#[test]
fn with_data_dir_names_must_be_valid_folder_names() {
    let named = |names: &[&str]| {
        let port = |n: usize| node(1 + n as u64);
        let nodes = names.iter().enumerate().map(|(n, name)| (name.to_string(), port(n)));
        json!({"nodes": nodes.collect::<serde_json::Map<_, _>>()})
    };
    let kept = |names: &[&str]| {
        let mut keys = named(names);
        keys["data_dir"] = json!("data");
        keys
    };
    let remedy = ["without / and \\", "such as \"node0\"", r#""data_dir": false"#];
    for (bad, at, why) in [
        ("a/b", r#"nodes."a/b""#, "\"a/b\" contains a /"),
        ("/", r#"nodes."/""#, "contains a /"),
        ("a/", r#"nodes."a/""#, "contains a /"),
        (r"a\b", r#"nodes."a\\b""#, r"contains a \"),
        (".", r#"nodes.".""#, "\".\" starts with a dot"),
        ("..", r#"nodes."..""#, "\"..\" starts with a dot"),
        (".a", r#"nodes.".a""#, "starts with a dot"),
    ] {
        assert_rejected(kept(&["n", bad]), at, &[&[why], &remedy[..]].concat());
        // The program can still choose memory, so only a directory that it names is an error.
        let volatile = Config::try_from(named(&["n", bad])).unwrap();
        assert_error(volatile.with(json!({"data_dir": "data"})), at, &[why]);
        let good = Config::try_from(kept(&["n"])).unwrap();
        assert_error(good.with(named(&["n", bad])), at, &[why]);
    }
    assert_rejected(kept(&["a\0b"]), r#"nodes."a\u0000b""#, &["control character"]);
    // On Windows, the directory "c:1" would be on drive C instead of in data_dir.
    assert_eq!(Config::try_from(kept(&["c:1"])).is_err(), cfg!(windows));
    assert!(Config::try_from(kept(&["a.b", "a b", "ä", "-", "a.", "~"])).is_ok());
    for (one, other, at) in [
        ("NODE", "node", "nodes.node"),
        ("nodE", "node", "nodes.node"),
        ("ä", "Ä", "nodes.ä"),
        ("ΑΣ", "ας", "nodes.ας"),
        ("ας", "ασ", "nodes.ασ"),
        ("K", "\u{212a}", "nodes.\u{212a}"),
    ] {
        let words = [&json!(one).to_string(), &json!(other).to_string(), "upper and lower case"];
        assert_rejected(kept(&["m", one, other]), at, &words);
        assert_rejected(
            kept(&["m", one, other]),
            at,
            &["differ in more than", r#""data_dir": false"#],
        );
        assert!(Config::try_from(named(&["m", one, other])).is_ok());
    }
}

#[test]
fn unknown_keys_are_rejected_with_a_suggestion() {
    let listed = "the keys are nodes, cluster, program_version, max_feature_level, data_dir, \
                  secret_file, secret, heartbeat_ms, election_timeout_ms, failure_timeout_ms, \
                  request_timeout_ms, tick_ms, compare_every_ms, accept_skipped_until, \
                  snapshot_every, snapshot_every_bytes, snapshot_bytes_per_second, \
                  max_value_bytes, datagram_bytes, segmentation_offload, socket_buffer_bytes, \
                  busy_poll_us, inline_apply_ms, bootstrap";
    assert_rejected(
        file(json!({"hartbeat_ms": 1})),
        "hartbeat_ms",
        &["did you mean heartbeat_ms?", listed],
    );
    assert_rejected(
        file(json!({"Heartbeat_MS": 1})),
        "Heartbeat_MS",
        &["did you mean heartbeat_ms?"],
    );
    assert_rejected(file(json!({"colour": 1})), "colour", &["unknown key", listed]);
    assert_rejected(file(json!({"a b": 1})), "\"a b\"", &["unknown key"]);
    assert_rejected(
        file(json!({"x".repeat(5000): 1})),
        &format!("{}..", "x".repeat(60)),
        &["unknown key"],
    );
}

/// The failure timeout must leave enough time to miss two heartbeats and to probe the member.
#[test]
fn failure_timeouts_are_checked_against_heartbeats() {
    let key = "failure_timeout_ms";
    assert_rejected(file(json!({key: 19})), key, &["19 is out of range", "from 20 to 600000"]);
    assert_rejected(
        file(json!({key: 119})),
        key,
        &["four heartbeat intervals", "heartbeat_ms is 30", "120"],
    );
    assert!(Config::try_from(file(json!({key: 120}))).is_ok());
    assert!(Config::try_from(file(json!({key: 20, "heartbeat_ms": 5}))).is_ok());
    // By default, the timeout depends on the heartbeat interval.
    let slow = json!({"heartbeat_ms": 100, "election_timeout_ms": [300, 600]});
    let shown = format!("{:?}", Config::try_from(file(slow)).expect("valid config"));
    assert!(shown.contains("failure_timeout_us: 600000"), "{shown}");
}

#[test]
fn duplicate_keys_are_rejected() {
    let load = |text: &str| Config::load(&TempFile::new(text).0);
    let node = r#"{"ip": "127.0.0.1", "port": 1}"#;
    let other = r#"{"ip": "127.0.0.1", "port": 2}"#;
    let twice = ["is listed twice (in ", "once"];
    assert_error(load(&format!(r#"{{"a": {node}, "a": {other}}}"#)), "a", &twice);
    let text = format!(r#"{{"nodes": {{"a": {node}, "b": {other}, "\u0061": {other}}}}}"#);
    assert_error(load(&text), "nodes.a", &twice);
    let text = format!(r#"{{"nodes": {{"a": {node}}}, "bootstrap": "all", "bootstrap": "all"}}"#);
    assert_error(load(&text), "bootstrap", &twice);
    let text = r#"{"a": {"ip": "127.0.0.1", "port": 1, "port": 2}}"#;
    assert_error(load(text), "a.port", &twice);
}

#[test]
fn invalid_files_are_rejected() {
    let broken = TempFile::new("{\n  \"nodes\": {:}\n}");
    let name = broken.0.to_str().unwrap();
    assert_error(Config::load(&broken.0), name, &["not JSON", "line 2 column", "must be JSON"]);
    for (content, words) in [
        (&b""[..], ["not JSON", "line 1 column 0"]),
        (b"{\n \xe4}", ["line 2 column 2 is not UTF-8", "in UTF-8"]),
        (b"\xff\xfe{\0}", ["not UTF-16", "in UTF-8"]),
        (b"\xff\xfe\0\xd8{\0", ["not UTF-16", "in UTF-8"]),
        (b"\xff\xfe\0\0{\0\0\0", ["not JSON", "in UTF-8"]),
        (b"{\0}\0", ["not JSON", "UTF-16 with a byte order mark"]),
        (b"/* a\nb */ {\n/* c */ x}", ["not JSON", "line 3 column 9"]),
        (b"// a\n{ / }", ["unexpected /", "line 2 column 3"]),
        (b"{} /", ["unexpected /", "line 1 column 4"]),
        (b"/* a */ {}\n /* b", ["has no end", "line 2 column 2"]),
        (b"[1,,]", ["not JSON", "line 1 column"]),
        (br#"{"data_dir": "C:\data"}"#, ["invalid escape", "as /"]),
        (b"# a\ncluster = 'a'", ["line 2 column 1", "must be JSON (not TOML or YAML)"]),
        (b"[nodes.a]\nport = 1", ["line 1 column", "must be JSON (not TOML or YAML)"]),
        (b"nodes:\n  a: b:1", ["line 1 column", "must be JSON (not TOML or YAML)"]),
        (b"[1, 2]", ["[1,2] (an array)", "an object of keys"]),
        (b"5", ["5 (a number)", "an object of keys"]),
        (b"{} {}", ["not JSON", "trailing characters"]),
        (&[b'['; 100_000], ["not JSON", "recursion"]),
        (&[b' '; (1 << 20) + 1], ["larger than 1048576 bytes", "JSON file"]),
    ] {
        let broken = TempFile::new(content);
        assert_error(Config::load(&broken.0), broken.0.to_str().unwrap(), &words);
    }
    assert_rejected(json!([1]), "the config", &["[1] (an array)", "an object of keys"]);
    let marked = TempFile::new(format!("\u{feff}{}", file(json!({}))));
    assert!(Config::load(&marked.0).is_ok());
}

#[test]
fn unreadable_file_is_reported_with_its_path() {
    let error = Config::load("no-such-cluster.json").unwrap_err();
    let text = format!("{error:?}");
    assert!(matches!(error, Error::Io { .. }), "{text}");
    let here = std::env::current_dir().unwrap();
    assert!(text.contains("no-such-cluster.json") && text.contains(&format!("{here:?}")), "{text}");
    assert!(matches!(Config::load(std::env::temp_dir()), Err(Error::Io { .. })));
    let json_text = file(json!({})).to_string();
    assert_error(
        Config::try_from(json_text),
        "the config",
        &["looks like JSON", "serde_json::from_str"],
    );
}

#[test]
fn nodes_can_be_set_by_a_program() {
    let config = Config::new([("a", ([127, 0, 0, 1], 1)), ("b", ([127, 0, 0, 1], 2))]).unwrap();
    assert_eq!(config.names().collect::<Vec<_>>(), ["a", "b"]);
    let empty: [(&str, std::net::SocketAddr); 0] = [];
    assert_error(Config::new(empty), "nodes", &["no nodes"]);
    let twice = [("a", ([127, 0, 0, 1], 1)), ("a", ([127, 0, 0, 1], 2))];
    assert_error(Config::new(twice), "nodes.a", &["is listed twice"]);
    assert_error(
        Config::new([("a", ([127, 0, 0, 1], 0))]),
        "nodes.a.port",
        &["0 is not a valid port"],
    );
    let zoned = std::net::SocketAddrV6::new("fe80::1".parse().unwrap(), 1, 0, 3);
    assert_error(Config::new([("a", zoned)]), "nodes.a.ip", &["fe80::1%3", "zone"]);
    let six = Config::new([("a", "[::1]:7".parse::<std::net::SocketAddr>().unwrap())]).unwrap();
    assert_eq!(six.address("a"), Some(&"[::1]:7".into()));
}

#[test]
fn changed_keys_are_validated_with_the_other_keys() {
    let config = Config::try_from(file(json!({"heartbeat_ms": 50}))).unwrap();
    let with = |keys: Value| config.clone().with(keys);
    assert_error(with(json!(5)), "the keys", &["5 (a number)", "object of keys"]);
    assert_error(with(json!({"colour": 1})), "colour", &["unknown key"]);
    assert_error(
        with(json!({"election_timeout_ms": [99, 200]})),
        "election_timeout_ms",
        &["is 50"],
    );
    assert_error(with(json!({"nodes": {}})), "nodes", &["no nodes"]);
    let other = with(json!({"nodes": {"z": node(1)}, "bootstrap": "majority"})).unwrap();
    assert_eq!(other.names().collect::<Vec<_>>(), ["z"]);
    let shown = format!("{other:?}");
    assert!(shown.contains("heartbeat_us: 50000") && shown.contains("majority: true"), "{shown}");
    assert!(format!("{config:?}").contains("majority: false"), "the original config was changed");
}

fn load(content: impl AsRef<[u8]>) -> Result<Config, Error> {
    Config::load(&TempFile::new(content).0)
}

/// Verifies that the result has the same settings as a config with these keys.
#[track_caller]
fn assert_same(result: Result<Config, Error>, keys: Value) {
    // The default directory depends on the place of the file.
    let show =
        |config: Result<Config, Error>| format!("{:?}", config.unwrap().data_dir("data").unwrap());
    assert_eq!(show(result), show(Config::try_from(keys)));
}

/// Returns the text in each encoding that a file may have.
fn encodings(text: &str) -> Vec<Vec<u8>> {
    let marked = format!("\u{feff}{text}");
    let utf16 = |to_bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(to_bytes).collect();
    vec![text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

#[test]
fn files_may_contain_comments_and_trailing_commas_in_each_encoding() {
    let text = r#"# the "first" line
    {
        "$schema": "https://example.org/a.json", // ä
        "_comment": ["one", "two"],
        /* "heartbeat_ms": 1,
           **/
        "cluster": "a//b#c/*ä*/\",}",
        "election_timeout_ms": ["200","400"],
        "nodes": {
            "//": "two nodes",
            "_a": {"ip": "127.0.0.1", "port": 1, "_note": "old", /* b */ },
            "b": "127.0.0.1:2", # c
        },
    } // the end"#;
    let expected = json!({
        "cluster": "a//b#c/*ä*/\",}",
        "election_timeout_ms": [200, 400],
        "nodes": {"_a": node(1), "b": node(2)},
    });
    for line_end in ["\n", "\r\n", "\r"] {
        for bytes in encodings(&text.replace('\n', line_end)) {
            assert_same(load(bytes), expected.clone());
        }
    }
    assert_same(load(r#"{"_comment": "flat", "a": "127.0.0.1:1"}"#), json!({"a": node(1)}));
}

#[test]
fn secret_files_may_have_each_encoding() {
    for bytes in encodings(&format!("{}\r\n", "0123456789abcdef".repeat(4))) {
        let secret = TempFile::new(bytes);
        #[cfg(unix)]
        std::fs::set_permissions(&secret.0, std::os::unix::fs::PermissionsExt::from_mode(0o600))
            .unwrap();
        let config = Config::local(["a"]).unwrap().with(json!({"secret_file": secret.0}));
        RaftNode::new(config.unwrap(), "a").unwrap();
    }
}

#[test]
fn syntax_errors_do_not_show_secrets() {
    let secret = "0123456789abcdef".repeat(4);
    for text in [r#"{"secret": X}"#, r#"{"secret": "X" /}"#, "secret = 'X'", "X", r#""X""#] {
        let error = load(text.replace('X', &secret)).unwrap_err();
        assert!(!format!("{error:?}").contains("456789"), "{error:?}");
    }
}

#[test]
fn numbers_may_have_quotes_and_durations_may_have_units() {
    for (key, written, meant) in [
        ("heartbeat_ms", json!("50"), json!(50)),
        ("heartbeat_ms", json!("0.05s"), json!(50)),
        ("snapshot_every", json!(1e6), json!(1_000_000)),
        ("max_value_bytes", json!("64"), json!(64)),
        ("request_timeout_ms", json!("5 s"), json!(5_000)),
        ("tick_ms", json!("1m30s"), json!(90_000)),
        ("compare_every_ms", json!("1d 2h"), json!(93_600_000)),
        ("busy_poll_us", json!("1ms"), json!(1_000)),
        ("busy_poll_us", json!("20µs"), json!(20)),
        ("election_timeout_ms", json!(["500", "1.5s"]), json!([500, 1_500])),
        ("segmentation_offload", json!("false"), json!(false)),
    ] {
        assert_same(Config::try_from(file(json!({key: written}))), file(json!({key: meant})));
    }
    let at = "request_timeout_ms";
    let huge = format!("{}s 1000ms", u64::MAX);
    for bad in ["", "s", ".s", "-5s", "1,5s", "1.2.3s", "5M", "1m30", "1500us", "2h", &huge] {
        assert_rejected(file(json!({at: bad})), at, &[bad, "3600000 (milliseconds)"]);
    }
}

#[test]
fn default_election_timeout_follows_a_slow_heartbeat() {
    for (heartbeat, timeout) in
        [(75, [150, 300]), (100, [500, 1_000]), (60_000, [300_000, 600_000])]
    {
        let explicit = file(json!({"heartbeat_ms": heartbeat, "election_timeout_ms": timeout}));
        assert_same(Config::try_from(file(json!({"heartbeat_ms": heartbeat}))), explicit);
    }
}

#[test]
fn addresses_have_the_same_meaning_in_each_notation() {
    for (host, meant) in [
        ("10.0.0.1", NodeAddress::from(([10, 0, 0, 1], 7))),
        ("[::1]", NodeAddress::from(([0, 0, 0, 0, 0, 0, 0, 1], 7))),
        ("LocalHost", NodeAddress::Host("localhost".to_string(), 7)),
    ] {
        let text = format!(" {host}:7 ");
        let mut configs = vec![Config::new([("a", text.as_str())])];
        configs.push(Config::try_from(json!({"nodes": {"a": text}})));
        for key in ["ip", "host"] {
            let forms = [
                json!({key: format!("{host} "), "port": 7}),
                json!({key: text}),
                json!({key: text, "port": "7"}),
            ];
            configs.extend(forms.map(|node| Config::try_from(json!({"nodes": {"a": node}}))));
        }
        for config in configs {
            assert_eq!(config.unwrap().address("a"), Some(&meant));
        }
    }
    let named_host = Config::try_from(json!({"nodes": {"host": "a:1"}})).unwrap();
    assert_eq!((named_host.address("host"), named_host.address("a")), (Some(&"a:1".into()), None));
}

#[test]
fn a_misspelled_key_nodes_is_named_in_the_error() {
    assert_rejected(json!({"Nodes": nodes(1)}), "Nodes", &["did you mean nodes?"]);
    assert_rejected(json!({"NODES": {"a": "a:1"}, "tick_ms": 10}), "NODES", &["mean nodes?"]);
    assert_rejected(json!({"servers": nodes(2)}), "servers", &["the keys are nodes"]);
    assert!(Config::try_from(json!({"Nodes": node(1)})).is_ok());
}

#[test]
fn paths_with_variables_or_outer_spaces_are_rejected() {
    for key in ["data_dir", "secret_file"] {
        for (bad, why) in [
            ("$HOME/a", "not expanded"),
            ("/a/b-${NAME}", "not expanded"),
            ("$(NAME)", "not expanded"),
            (r"%APPDATA%\a", "not expanded"),
            ("{{ dir }}/a", "not expanded"),
            ("~user/a", "home directory"),
            (" /a", "starts with a space"),
            ("/a\u{a0}", "ends with a space"),
            ("C:\temp", "control character"),
        ] {
            assert_rejected(file(json!({key: bad})), key, &[why]);
            let config = Config::try_from(file(json!({}))).unwrap();
            assert_error(config.with(json!({key: bad})), key, &[why]);
        }
        for good in [r"\\host\c$\a", "5$", "100%", "a%20b%20c", "%C3%A4", "a~"] {
            assert!(Config::try_from(file(json!({key: good}))).is_ok(), "{good}");
        }
    }
}

fn has_warning(words: &[&str]) -> bool {
    let matches = |line: &str| words.iter().all(|word| line.contains(word));
    captured_log().iter().any(|(level, line)| *level == log::Level::Warn && matches(line))
}

#[test]
fn a_node_with_data_under_a_rejected_path_starts_with_a_warning() {
    captured_log();
    let folder = TempDir::new();
    let (plain, literal) = (folder.path().join("plain"), folder.path().join("${STATE}"));
    let config = Config::new([("literal", common::address())]).unwrap();
    assert_error(config.clone().data_dir(&literal), "data_dir", &["not expanded"]);
    assert!(!literal.exists());
    let commit = |dir: &Path| {
        let node = RaftNode::new(config.clone().data_dir(dir).unwrap(), "literal").unwrap();
        node.start().unwrap();
        ask(&node, json!(1)).index
    };
    let first = commit(&plain);
    std::fs::rename(&plain, &literal).unwrap();
    assert!(commit(&literal) > first);
    assert!(has_warning(&["literal", "data_dir", "already in use"]));
}

#[test]
fn names_with_outer_spaces_are_rejected_unless_a_node_has_data() {
    captured_log();
    let folder = TempDir::new();
    let address = common::address();
    let config = |other: &str| {
        let config = Config::new([("spaced", address), (other, common::address())]).unwrap();
        config.data_dir(folder.path()).unwrap()
    };
    for (bad, why) in [("b ", "ends with a space"), (" b", "starts with a space")] {
        for name in ["spaced", "b", bad] {
            let result = RaftNode::new(config(bad), name).map(|_| config("b"));
            assert_error(result, &format!("nodes.{bad:?}"), &[why]);
        }
    }
    drop(RaftNode::new(config("b"), "spaced").unwrap());
    RaftNode::new(config("b "), "spaced").unwrap();
    assert!(has_warning(&["spaced", "ends with a space", "already in use"]));
}

#[test]
fn the_key_listen_sets_the_local_address_unless_the_program_sets_one() {
    let [public, of_key, of_program] = [(); 3].map(|()| common::address());
    let config = |listen: String| {
        let nodes = json!({"a": {"ip": public.to_string(), "listen": listen}});
        Config::try_from(json!({"nodes": nodes, "data_dir": false})).unwrap()
    };
    for (config, expected) in [
        (config(of_key.to_string()), of_key),
        (config(public.ip().to_string()), public),
        (config(of_key.to_string()).listen_at("a", of_program), of_program),
    ] {
        let _node = RaftNode::new(config, "a").unwrap();
        for address in [public, of_key, of_program] {
            assert_eq!(std::net::UdpSocket::bind(address).is_err(), address == expected);
        }
    }
    let listen = |listen: Value| with_node(json!({"ip": "127.0.0.1:1", "listen": listen}));
    let at = "nodes.node1.listen";
    for bad in [json!("localhost:1"), json!("0.0.0.0:0"), json!(1), json!(null)] {
        assert_rejected(listen(bad), at, &["\"0.0.0.0:5565\""]);
    }
    assert_rejected(listen(json!("[::1]:1")), at, &["mixture of IPv4 and IPv6"]);
}

#[test]
fn a_config_can_be_part_of_the_config_of_a_program() {
    #[derive(Debug, serde::Deserialize)]
    struct Settings {
        raft: Config,
    }
    let parse = |keys: &str| serde_json::from_str::<Settings>(&format!(r#"{{"raft": {keys}}}"#));
    let config = parse(r#"{"nodes": {"a": "a:1"}, "data_dir": "data"}"#).unwrap().raft;
    assert_eq!(config.node_dir("a"), Some(std::env::current_dir().unwrap().join("data/a")));
    assert_eq!(config.node_dir("b"), None);
    assert_eq!(parse(r#"{"a": "a:1"}"#).unwrap().raft.node_dir("a"), config.node_dir("a"));
    for (bad, why) in [
        (r#"{"nodes": {"a": "a:1", "a": "a:2"}}"#, "nodes.a: is listed twice"),
        (r#"{"nodes": {"a": "a:1"}, "data_dir": null}"#, "data_dir: null"),
        (&format!("{:?}", "0123456789abcdef".repeat(4)), "(not shown)"),
    ] {
        let error = parse(bad).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}
