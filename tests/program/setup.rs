//! The commands that need no cluster.

use std::fs;

use kontiki::Config;

use crate::common::address;
use crate::common::temp_dir::TempDir;
use crate::{assert_contains, run_in};

#[test]
fn init_writes_a_valid_config_and_overwrites_nothing() {
    let folder = TempDir::new();
    let run = |arguments: &[&str], code| run_in(folder.path(), arguments, code);
    for invalid in ["a", "a=host", "a=127.0.0.1:0", "=127.0.0.1:1"] {
        run(&["init", invalid], 1);
    }
    assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 0);
    run(&["init", "a=127.0.0.1:1", "b=b.example:2", "c=127.0.0.2:3"], 0);
    let checked = run(&["check"], 0);
    for part in ["b.example:2", "127.0.0.2:3", "/data/c", "cluster.json is valid"] {
        assert_contains(&checked, part);
    }
    assert_contains(&run(&["init"], 1), "cannot create cluster.json");
    let config = Config::load(folder.path().join("cluster.json")).expect("a valid config");
    assert!(config.names().eq(["a", "b", "c"]));
    fs::write(folder.path().join("cluster.key"), "short").expect("a writable file");
    assert_contains(&run(&["check"], 1), "cluster.key");
    let spaced = r#"{"nodes": {"a ": "127.0.0.1:1"}}"#;
    fs::write(folder.path().join("cluster.json"), spaced).expect("a writable file");
    assert_contains(&run(&["check"], 1), "space");
}

#[test]
fn check_shows_the_directories_and_requires_a_secret_for_a_network() {
    let folder = TempDir::new();
    let run = |config: &str, arguments: &str, code| {
        fs::write(folder.path().join("cluster.json"), config).expect("a writable file");
        run_in(folder.path(), arguments.split(' '), code)
    };
    let local = format!(r#"{{"nodes": {{"a": "{}"}}}}"#, address());
    assert_contains(&run(&local, "check", 0), "/data/a");
    run(&local, "status --timeout 0.1", 1);
    for arguments in ["check", "serve", "restore backup a"] {
        let exposed = r#"{"nodes": {"a": "192.0.2.1:5565"}}"#;
        assert_contains(&run(exposed, arguments, 1), "kontiki keygen");
    }
    let declined = r#"{"nodes": {"a": "192.0.2.1:5565"}, "secret": false, "data_dir": false}"#;
    assert_contains(&run(declined, "check", 0), "in memory");
    assert_contains(&run(declined, "restore backup a", 1), "data_dir is false");
    assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 1);
}

#[test]
fn keygen_creates_different_secrets_and_overwrites_none() {
    let folder = TempDir::new();
    let read = |name| fs::read_to_string(folder.path().join(name)).expect("a secret");
    run_in(folder.path(), ["keygen", "a.key"], 0);
    run_in(folder.path(), ["keygen", "b.key"], 0);
    let first = read("a.key");
    assert_ne!(first, read("b.key"));
    run_in(folder.path(), ["keygen", "a.key"], 1);
    assert_eq!(read("a.key"), first);
    run_in(folder.path(), ["keygen", "--force"], 2);
    assert!(!folder.path().join("--force").exists());
}

#[test]
fn the_help_and_the_completions_name_the_commands() {
    let folder = TempDir::new();
    assert_contains(&run_in(folder.path(), ["--help"], 0), "Exit codes");
    assert_contains(&run_in(folder.path(), ["completions", "bash"], 0), "transfer");
    assert_contains(&run_in(folder.path(), ["status"], 1), "cluster.json");
    run_in(folder.path(), ["--timeout", "-1", "status"], 2);
}
