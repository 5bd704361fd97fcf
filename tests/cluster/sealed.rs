//! Clusters with a secret: only nodes with the secret can take part, and the secret can be changed
//! without stopping the cluster. Invalid secrets and unprotected secret files are rejected with
//! errors that do not contain the secret.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use crate::common;
use crate::common::captured_log::captured_log;
use crate::common::forge::{Forger, FrameHeader, SECRET, hello};
use crate::common::temp_dir::TempDir;
use crate::common::{Cluster, ClusterBuilder, ask, memory_config, ms, until};
use crate::durable::{restart_with_old_folder, wait_replaced};
use kontiki::{Config, Error, RaftNode};
use serde_json::{Value, json};

const OTHER_SECRET: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// Writes a secret file that only its owner can access.
fn write_secrets(path: &Path, secrets: &[&str]) {
    fs::write(path, secrets.join("\n")).expect("a file");
    restrict(path, 0o600);
}

#[cfg(unix)]
fn restrict(path: &Path, mode: u32) {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("the owner of the file");
}

#[cfg(not(unix))]
fn restrict(_path: &Path, _mode: u32) {}

/// All datagrams are encrypted and do not contain readable values.
#[test]
fn all_datagrams_are_encrypted() {
    let keys = json!({ "secret": SECRET, "request_timeout_ms": 60_000 });
    let cluster = ClusterBuilder::voters(3).relay(1).keys(keys).build();
    cluster.relay().start_recording();
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    for node_index in 0..3 {
        cluster.commit_everywhere(node_index, json!(format!("confidential value {node_index}")));
    }
    // Also send a value that needs several datagrams.
    ask(cluster.node(0), json!("confidential value ".repeat(4_000)));
    let recording = cluster.relay().stop_recording();
    assert!(recording.len() > 20, "only {} datagrams", recording.len());
    for datagram in recording {
        assert!(matches!(&datagram.bytes[..6], b"KTKI\x08\x01" | b"KTKI\x09\x01"));
        assert!(
            !datagram.bytes.windows(12).any(|bytes| bytes == b"confidential"),
            "a datagram contains a readable value"
        );
    }
}

/// Starts three nodes of which the last one has a different config. The other two bootstrap the
/// cluster without it.
fn cluster_with_a_different_node(
    prefix: &str,
    different_config: impl FnOnce(&Cluster) -> Config,
) -> Cluster {
    captured_log();
    let keys = json!({ "bootstrap": "majority", "secret": SECRET });
    let mut cluster = ClusterBuilder::voters(3).keys(keys).named(prefix).build();
    cluster.drop_node(2);
    cluster.configs[2] = different_config(&cluster);
    cluster.restart(2);
    for node_index in 0..2 {
        cluster.node(node_index).start().expect("the node starts");
    }
    for n in 0..10 {
        ask(cluster.node(n % 2), json!(n));
    }
    assert_eq!(cluster.status_of(2).entry, None);
    cluster
}

/// Returns whether a node whose name starts with `name` has logged this warning.
fn warned(name: &str, what: &str) -> bool {
    warnings(name, what) > 0
}

fn warnings(name: &str, what: &str) -> usize {
    let messages = captured_log().into_iter();
    messages.filter(|(_, line)| line.starts_with(name) && line.contains(what)).count()
}

/// Two nodes work without the third one, which has a different secret. Both sides log a warning.
/// With the right secret, the third node joins.
#[test]
fn node_with_another_secret_is_ignored() {
    let with = |config: &Config, secret: &str| {
        config.clone().with(json!({ "secret": secret })).expect("valid keys")
    };
    let mut cluster =
        cluster_with_a_different_node("odd", |cluster| with(&cluster.configs[2], OTHER_SECRET));
    assert!(cluster.status_of(0).members.iter().all(|m| m.name != "odd2" || m.node_id.is_none()));
    let what = "encrypted with an unknown secret";
    until("warnings on both sides", || {
        warned("odd2:", what) && (warned("odd0:", what) || warned("odd1:", what))
    });
    let sender = format!("from {} ", cluster.addresses[2]);
    assert!(warned("odd0:", &sender) || warned("odd1:", &sender), "{:?}", captured_log());
    // The node keeps receiving datagrams that it cannot decrypt, but logs only one warning.
    std::thread::sleep(ms(500));
    assert_eq!(warnings("odd2:", what), 1);
    cluster.drop_node(2);
    cluster.configs[2] = with(&cluster.configs[2], SECRET);
    cluster.restart(2);
    until("the third node to join", || cluster.status_of(2).entry.is_some());
}

#[test]
fn nodes_with_and_without_a_secret_ignore_each_other() {
    let bare = |cluster: &Cluster| {
        let nodes = cluster.names.iter().cloned().zip(cluster.addresses.iter().copied());
        memory_config(nodes).and_then(|it| it.with(json!({"secret": false}))).expect("valid nodes")
    };
    let _cluster = cluster_with_a_different_node("bare", bare);
    until("warnings on both sides", || {
        warned("bare2:", "this node has no secret") && warned("bare", "that are not encrypted")
    });
}

/// Frames that the tests create are accepted if their authentication tag is valid. A valid hello is
/// answered immediately, to the address that the config contains for this name.
#[test]
#[ignore = "host test: real time"]
fn hello_is_answered_only_with_a_valid_authentication_tag() {
    let other = UdpSocket::bind(common::address()).expect("a free address");
    other.set_nonblocking(true).expect("a non-blocking socket");
    let here = common::address();
    let nodes = [("a", here), ("b", other.local_addr().expect("an address"))];
    let config = memory_config(nodes).expect("valid nodes").with(json!({ "secret": SECRET }));
    let node = RaftNode::new(config.expect("valid keys"), "a").expect("the node is created");
    node.start().expect("the node starts");
    let mut forger = Forger::new(true);
    // The node also sends hellos of its own, five times per second.
    let mut answers = |right: bool| {
        let mut count = 0;
        for n in 0..20 {
            let header = FrameHeader { cluster: 0, from: [77, 78], to: [0, 0] };
            let mut frame = forger.message(&header, &hello("b", true, 1 + n, 0));
            let last = frame.len() - 1;
            frame[last] ^= u8::from(!right);
            other.send_to(&frame, here).expect("sent");
            std::thread::sleep(ms(20));
            while other.recv_from(&mut [0; 2_000]).is_ok() {
                count += 1;
            }
        }
        count
    };
    let (forged, right) = (answers(false), answers(true));
    assert!(forged <= 8, "{forged} replies to 20 invalid hellos");
    assert!(right >= 12, "{right} replies to 20 valid hellos");
}

/// Changes the secret with rolling restarts: first, the new secret is added in the second position,
/// then it becomes the first one, and finally the old one is removed. The cluster commits between
/// all restarts. In the end, a node with the old secret is ignored.
#[test]
fn secret_can_be_changed_with_rolling_restarts() {
    let folder = TempDir::new();
    let files: Vec<PathBuf> = (0..3).map(|n| folder.path().join(format!("{n}.key"))).collect();
    files.iter().for_each(|file| write_secrets(file, &[SECRET]));
    let mut cluster = ClusterBuilder::voters(3).durable().build();
    for (node_index, file) in files.iter().enumerate() {
        cluster.drop_node(node_index);
        let config = cluster.configs[node_index].clone();
        cluster.configs[node_index] =
            config.with(json!({ "secret_file": file })).expect("valid keys");
        cluster.restart(node_index);
    }
    ask(cluster.node(0), json!("before"));
    let mut commits = 0;
    for secrets in [&[SECRET, OTHER_SECRET][..], &[OTHER_SECRET, SECRET], &[OTHER_SECRET]] {
        for (node_index, file) in files.iter().enumerate() {
            write_secrets(file, secrets);
            cluster.node(node_index).stop();
            ask(cluster.node((node_index + 1) % 3), json!(commits));
            cluster.node(node_index).start().expect("the node starts with the new secret");
            // The node is accepted, regardless of the secret that the others currently use.
            ask(cluster.node(node_index), json!(commits + 1));
            commits += 2;
        }
    }
    cluster.commit_everywhere(0, json!("after"));
    write_secrets(&files[2], &[SECRET]);
    cluster.node(2).stop();
    let before = cluster.status_of(2).entry;
    cluster.node(2).start().expect("the node starts with the old secret");
    ask(cluster.node(0), json!("without it"));
    std::thread::sleep(ms(300));
    assert_eq!(cluster.status_of(2).entry, before, "a node with the old secret was accepted");
}

fn assert_invalid_file(path: &Path, words: &[&str]) {
    let config = one_node().with(json!({ "secret_file": path })).expect("valid keys");
    let error = RaftNode::new(config, "a").expect_err("no secret");
    let text = format!("{error:?}");
    assert!(words.iter().all(|word| text.contains(word)), "{text}");
    // In quotes, the backslashes of Windows are doubled.
    let quoted = format!("{path:?}");
    assert!(text.contains(&path.display().to_string()) || text.contains(&quoted), "{text}");
    assert!(!contains_secret(&text), "the error contains the secret: {text}");
}

/// Returns whether the text contains a part of the secret, as hexadecimal digits or as a list of
/// bytes.
fn contains_secret(text: &str) -> bool {
    text.contains(&SECRET[16..24]) || text.contains("6, 241, 170")
}

fn one_node() -> Config {
    memory_config([("a", common::address())]).expect("valid nodes")
}

#[test]
fn invalid_secret_file_is_rejected_without_showing_it() {
    let folder = TempDir::new();
    let path = folder.path().join("a.key");
    assert_invalid_file(&path, &["read the secret in"]);
    write_secrets(&path, &[]);
    assert_invalid_file(&path, &["there is no secret", "write 32 bytes as 64 hexadecimal digits"]);
    write_secrets(&path, &["# only a word", &SECRET[1..]]);
    assert_invalid_file(&path, &["secret 1: 63 characters"]);
    write_secrets(&path, &[SECRET, OTHER_SECRET, SECRET]);
    assert_invalid_file(&path, &["the same secret is listed twice"]);
    write_secrets(&path, &[&"x".repeat(10_000)]);
    assert_invalid_file(&path, &["larger than 4096 bytes"]);
    fs::write(&path, b"\xff\xfe0").expect("a writable file");
    assert_invalid_file(&path, &["not a text"]);
    // Some editors insert a byte order mark.
    write_secrets(&path, &["\u{feff}# of the test", "", SECRET, OTHER_SECRET]);
    let good = one_node().with(json!({ "secret_file": path })).expect("valid keys");
    assert!(RaftNode::new(good, "a").is_ok());
}

/// Other users must not have access to a secret file, and the group must not write it.
#[cfg(unix)]
#[test]
fn secret_file_with_access_for_others_is_rejected() {
    let folder = TempDir::new();
    let path = folder.path().join("a.key");
    write_secrets(&path, &[SECRET]);
    for mode in [0o604, 0o644, 0o620, 0o666, 0o601] {
        restrict(&path, mode);
        assert_invalid_file(&path, &[&format!("mode {mode:04o}"), "chmod 600"]);
    }
    for mode in [0o600, 0o400] {
        restrict(&path, mode);
        assert!(loads(&path), "{mode:o}");
    }
    assert_invalid_file(folder.path(), &["not a file"]);
}

/// Pitfall secret-file-mode: Kubernetes mounts secrets with mode 0440, owned by root.
#[cfg(unix)]
#[test]
fn group_may_read_a_secret_file_of_root() {
    use std::os::unix::fs::{MetadataExt, chown};

    let folder = TempDir::new();
    let path = folder.path().join("a.key");
    write_secrets(&path, &[SECRET]);
    restrict(&path, 0o440);
    if path.metadata().expect("the file exists").uid() == 0 {
        assert!(loads(&path));
        chown(&path, Some(65_534), None).expect("root can change the owner");
    }
    assert_invalid_file(&path, &["mode 0440", "at most 0600", "chmod 600"]);
}

/// Returns whether a node can be created with this secret file.
#[cfg(unix)]
fn loads(path: &Path) -> bool {
    let config = one_node().with(json!({ "secret_file": path })).expect("valid keys");
    RaftNode::new(config, "a").is_ok()
}

/// The path is relative to the config file. The secret file is read at each start. If this fails,
/// the node does not start.
#[test]
fn secret_file_is_read_at_each_start() {
    let folder = TempDir::new();
    let (file, key) = (folder.path().join("cluster.json"), folder.path().join("the.key"));
    let address = common::address();
    let keys = json!({
        "nodes": {"a": {"ip": address.ip().to_string(), "port": address.port()}},
        "secret_file": "the.key",
    });
    fs::write(&file, keys.to_string()).expect("a file");
    assert!(matches!(RaftNode::new(file.as_path(), "a"), Err(Error::Io { .. })));
    write_secrets(&key, &[SECRET]);
    let node = RaftNode::new(file.as_path(), "a").expect("the node is created");
    node.start().expect("the node starts");
    ask(&node, json!(1));
    node.stop();
    fs::remove_file(&key).expect("an existing file");
    assert!(matches!(node.start(), Err(Error::Io { .. })));
    write_secrets(&key, &[OTHER_SECRET]);
    node.start().expect("the node restarts");
    ask(&node, json!(2));
}

/// After a node has lost entries, it starts again by itself with an empty log, and keeps its secret.
#[test]
fn node_is_replaced_while_its_secret_file_is_missing() {
    let folder = TempDir::new();
    let key = folder.path().join("cluster.key");
    write_secrets(&key, &[SECRET]);
    let keys = json!({ "secret_file": key });
    let mut cluster = ClusterBuilder::voters(3).durable().keys(keys).start();
    let leader = cluster.wait_leader();
    let old = (leader + 1) % 3;
    let before = restart_with_old_folder(&mut cluster, leader, old);
    fs::remove_file(&key).expect("an existing file");
    wait_replaced(&cluster, old, before);
}

#[test]
fn invalid_secrets_in_a_config_are_rejected_without_showing_them() {
    let refused = |keys: Value, words: &[&str]| {
        let text = one_node().with(keys).expect_err("no config").to_string();
        assert!(words.iter().all(|word| text.contains(word)), "{text}");
        assert!(!contains_secret(&text) && !text.contains("4711"), "{text}");
    };
    refused(json!({ "secret": &SECRET[2..] }), &["secret", "62 characters", "64 hexadecimal"]);
    refused(json!({ "secret": 4711 }), &["a string or a list of strings"]);
    refused(json!({ "secret": [SECRET, 4711] }), &["a string or a list of strings"]);
    refused(json!({ "secret": [] }), &["there is no secret"]);
    refused(json!({ "secret": [SECRET, SECRET] }), &["twice"]);
    refused(json!({ "secret": SECRET, "secret_file": "a" }), &["combined with secret_file"]);
    refused(json!({ "secret_file": 47 }), &["secret_file"]);
    refused(json!({ "secret_file": "" }), &["secret_file", "not a path"]);
    let error = Config::try_from(json!({"a": {"ip": "127.0.0.1", "port": 1}, "secret": SECRET}));
    let text = error.expect_err("a secret among the nodes").to_string();
    assert!(!contains_secret(&text) && text.contains("is listed among the nodes"), "{text}");
    // The secret was set for the wrong key by mistake.
    refused(json!({ "secret_file": SECRET }), &["secret_file", "is a secret"]);
    let content = format!("# a comment\n {SECRET}\n{OTHER_SECRET}\n");
    refused(json!({ "secret_file": content }), &["secret_file", "is a secret"]);
    refused(json!({ "secret_file": [SECRET, OTHER_SECRET] }), &["secret_file", "(not shown)"]);
    let node = json!({"ip": "127.0.0.1", "port": 1});
    refused(json!({ "nodes": {"a": node, "secret": SECRET} }), &["nodes.secret", "(not shown)"]);
    refused(json!({ "heartbeat_ms": SECRET }), &["heartbeat_ms", "(not shown)"]);
    let error = Config::try_from(json!({"a": {"ip": "127.0.0.1", "port": 1}, "secrets": SECRET}));
    assert!(!contains_secret(&error.expect_err("no node").to_string()));
    let config = one_node().with(json!({ "secret": [SECRET, OTHER_SECRET] })).expect("valid keys");
    let shown = format!("{config:?}");
    assert!(shown.contains("secret: Some") && !contains_secret(&shown), "{shown}");
}

/// A node without a secret logs one warning per start if it listens on a network address.
#[test]
fn node_on_a_network_without_a_secret_logs_a_warning() {
    let Some(address) = common::outer_address() else {
        return common::skipped::skipped("this machine has only loopback addresses");
    };
    captured_log();
    let start = |name: &str, address, keys: Value| {
        let config =
            memory_config([(name, address)]).expect("valid nodes").with(keys).expect("valid keys");
        let node = RaftNode::new(config, name).expect("the node is created");
        node.start().expect("the node starts");
        ask(&node, json!(1));
    };
    start("outside", address, json!({ "secret": false }));
    start("secretly", address, json!({ "secret": SECRET }));
    start("within", common::address(), json!({}));
    assert_eq!(
        ["outside", "secretly", "within"]
            .map(|name| warnings(name, "every sender of a datagram is trusted")),
        [1, 0, 0]
    );
}

#[test]
fn members_can_be_added_to_an_encrypted_cluster() {
    let mut cluster: Cluster = ClusterBuilder::voters(1).keys(json!({ "secret": SECRET })).start();
    ask(cluster.node(0), json!(1));
    let second = cluster.add_voter(0);
    cluster.wait_voter(second);
    ask(cluster.node(second), json!(2));
}
