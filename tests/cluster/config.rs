//! Parsing and validation of configs. Errors contain the key, the problem and a remedy.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use kontiki::{Config, Error};
use serde_json::{Value, json};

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
    let value = file(json!({"heartbeat_ms": 31}));
    let on_disk = TempFile::new(value.to_string());
    let path: &Path = &on_disk.0;
    let text = path.to_str().unwrap();
    let config = Config::load(path).unwrap();
    let shown = format!("{config:?}");
    assert!(shown.contains("node0 at 127.0.0.1:5565") && shown.contains("31"), "{shown}");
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
    let full = Config::try_from(json!({"nodes": nodes(3)})).unwrap();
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
    assert_rejected(ip(json!("localhost")), at, &["\"localhost\"", "host name as \"host\""]);
    assert_rejected(ip(json!("")), at, &["\"\"", "not an IP address"]);
    assert_rejected(ip(json!("127.0.0.1:55")), at, &["\"127.0.0.1:55\"", "as \"port\""]);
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
        with_node(json!("127.0.0.1:5565")),
        "nodes.node1",
        &["(a string)", "\"port\": 5565"],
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
    for bad in ["", "a b", "a..b", ".a", "ä", "node:5565", "http://node", &long, &"a".repeat(64)] {
        assert_rejected(host(json!(bad)), at, &["host name", "\"node0.example\""]);
    }
    assert_rejected(host(json!("10.0.0.1")), at, &["is an IP address", "as \"ip\""]);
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
    for bad in [json!(0), json!(60_001), json!(1.5), json!(-1), json!("30"), json!(null)] {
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
    for bad in [json!(150), json!([150]), json!([1, 2, 3]), json!(["150", 300]), json!({"a": 1})] {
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
        file(json!({"heartbeat_ms": 76})),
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
    for bad in [json!(511), json!(60_001), json!("1400"), json!(null)] {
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
    for bad in [json!(0), json!(1_000_000_001), json!(-1), json!(1.5), json!("1"), json!(null)] {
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
fn founding_is_the_former_name_of_bootstrap() {
    let has_bootstrap = |config: &Config, value: &str| {
        assert!(format!("{config:?}").contains(&format!("bootstrap: {value:?}")), "{config:?}");
    };
    let config = Config::try_from(file(json!({"founding": "majority"}))).unwrap();
    has_bootstrap(&config, "majority");
    // Each of the two names replaces the other.
    let config = config.with(json!({"bootstrap": "all"})).unwrap();
    has_bootstrap(&config, "all");
    has_bootstrap(&config.with(json!({"founding": "majority"})).unwrap(), "majority");

    assert_rejected(file(json!({"founding": "most"})), "founding", &["\"majority\""]);
    let both = file(json!({"founding": "all", "bootstrap": "majority"}));
    assert_rejected(both, "founding", &["cannot be combined with bootstrap"]);
    assert_rejected(json!({"a": node(1), "founding": "all"}), "founding", &["among the nodes"]);
}

#[test]
fn invalid_data_dirs_are_rejected() {
    let at = "data_dir";
    let remedy = ["\"data\"", "remove the key", "in memory only"];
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
    let remedy = ["without / and \\", "such as \"node0\"", "remove data_dir"];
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
        // The name is allowed for a node without a data_dir, but not after one is set.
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
        assert_rejected(kept(&["m", one, other]), at, &["differ in more than", "remove data_dir"]);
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
    assert!(shown.contains("failure_timeout_ms: 600"), "{shown}");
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
    let broken = TempFile::new("{\n  \"nodes\": {,}\n}");
    let name = broken.0.to_str().unwrap();
    assert_error(Config::load(&broken.0), name, &["not JSON", "line 2 column", "must be JSON"]);
    for (content, words) in [
        (&b""[..], ["not JSON", "line 1 column 0"]),
        (b"\xff\xfe{}", ["not JSON", "byte 0 is not UTF-8"]),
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
    assert!(format!("{six:?}").contains("a at [::1]:7"));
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
    assert!(shown.contains("heartbeat_ms: 50") && shown.contains("\"majority\""), "{shown}");
    assert!(
        format!("{config:?}").contains("bootstrap: \"all\""),
        "the original config was changed"
    );
}
