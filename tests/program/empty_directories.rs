//! The first start, and clusters that must not share their directories or secrets.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::json;

use crate::common::temp_dir::TempDir;
use crate::common::{address, port, until};
use crate::{assert_contains, finish, kontiki, run_in};

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn serve(command: &mut Command) -> Server {
    Server(command.stderr(Stdio::null()).spawn().expect("the program runs"))
}

fn serve_in(folder: &Path, arguments: &str) -> Server {
    serve(kontiki().current_dir(folder).args(arguments.split(' ')))
}

fn wait_for_status(folder: &Path, text: &str) {
    until(text, || {
        let output = kontiki().current_dir(folder).arg("status").output().expect("it runs");
        let words = String::from_utf8_lossy(&output.stdout).replace(['\n', ' '], "");
        words.contains(&text.replace(' ', ""))
    });
}

#[test]
fn bootstrap_creates_a_cluster_once_and_names_a_missing_voter() {
    let folder = TempDir::new();
    let run = |arguments: &str, code| run_in(folder.path(), arguments.split(' '), code);
    let node = || json!({"ip": "127.0.0.1", "port": port(), "listen": "0.0.0.0"});
    let keys = json!({"nodes": {"a": node(), "b": node()}, "secret": "0123456789abcdef".repeat(4)});
    fs::write(folder.path().join("cluster.json"), keys.to_string()).unwrap();
    let _a = serve_in(folder.path(), "serve a");
    wait_for_status(folder.path(), "waiting for b");
    assert_contains(&run("bootstrap --timeout 2", 1), "a waits for b");
    let b = serve_in(folder.path(), "serve b");
    wait_for_status(folder.path(), "kontiki bootstrap");
    run("status", 4);
    assert_contains(&run("put map key 1 --timeout 2", 1), "kontiki bootstrap");
    assert_contains(&run("bootstrap", 0), "created");
    run("put map key 1", 0);
    assert_contains(&run("bootstrap", 0), "nothing has changed");
    run("get map key", 0);

    drop(b);
    wait_for_status(folder.path(), "no quorum");
    fs::remove_dir_all(folder.path().join("data/b")).unwrap();
    let _b = serve_in(folder.path(), "serve b");
    wait_for_status(folder.path(), "b: starting without its log");
}

#[test]
fn status_fails_while_a_running_node_of_the_config_is_no_member() {
    let folder = TempDir::new();
    let run = |arguments: &str, code| run_in(folder.path(), arguments.split(' '), code);
    let write = |nodes| fs::write(folder.path().join("cluster.json"), format!("{nodes}")).unwrap();
    let (a, b) = (address().to_string(), address().to_string());
    write(json!({ "a": a }));
    let first = serve_in(folder.path(), "serve");
    run("wait ready", 0);
    drop(first);
    write(json!({"a": a, "b": b}));
    let _both = serve_in(folder.path(), "serve");
    run("wait ready a", 0);
    wait_for_status(folder.path(), "kontiki add");
    run("status", 4);
    assert_contains(&run("wait ready --timeout 2", 4), "b is not ready");
    run("add b", 0);
    run("wait ready", 0);
}

#[test]
fn two_configs_of_init_never_share_a_log_and_git_ignores_secrets_and_logs() {
    let folder = TempDir::new();
    let run = |arguments: &str, code| run_in(folder.path(), arguments.split(' '), code);
    fs::write(folder.path().join(".gitignore"), "/target").unwrap();
    for file in ["cluster.json", "[staging].json"] {
        run(&format!("--config {file} init a={}", address()), 0);
    }
    let production = serve_in(folder.path(), "serve");
    run("put map key 1", 0);
    drop(production);
    let mut staging = kontiki();
    staging.current_dir(folder.path()).args(["--config", "[staging].json", "serve"]);
    let mut staging = Server(staging.stderr(Stdio::piped()).spawn().expect("the program runs"));
    until("the refusal", || staging.0.try_wait().unwrap().is_some());
    let error = std::io::read_to_string(staging.0.stderr.take().unwrap()).unwrap();
    assert_contains(&error, "its own data_dir");
    fs::remove_file(folder.path().join("data/a/cluster")).unwrap();
    assert_contains(&run(&format!("--config new.json init a={}", address()), 1), "--data-dir");

    fs::write(folder.path().join("target"), "").unwrap();
    let git = |arguments: &str| {
        finish(Command::new("git").current_dir(folder.path()).args(arguments.split(' ')), 0)
    };
    git("init --quiet");
    git("add .");
    assert_eq!(git("ls-files"), ".gitignore\n[staging].json\ncluster.json\n");
}

#[test]
#[cfg(target_os = "linux")]
fn a_config_from_standard_input_needs_an_absolute_data_dir() {
    let folder = TempDir::new();
    let path = folder.path().join("cluster.json");
    let absolute = json!({"data_dir": folder.path()});
    for (mut keys, code) in [(json!({}), 1), (json!({"data_dir": "data"}), 1), (absolute, 0)] {
        keys["nodes"] = json!({"a": address().to_string()});
        fs::write(&path, keys.to_string()).unwrap();
        let mut check = kontiki();
        check.args(["--config", "/dev/stdin", "check"]).stdin(File::open(&path).unwrap());
        let output = finish(&mut check, code);
        assert!(code == 0 || output.contains("write an absolute path"), "{output}");
    }
}

#[test]
#[cfg(unix)]
fn on_loopback_only_the_user_of_the_nodes_has_their_secret() {
    use std::os::unix::fs::PermissionsExt;

    let (folder, owner, other) = (TempDir::new(), TempDir::new(), TempDir::new());
    let address = address().to_string();
    fs::write(folder.path().join("cluster.json"), json!({ "a": address }).to_string()).unwrap();
    let as_user = |home: &Path, arguments: &str| {
        let mut command = kontiki();
        command.current_dir(folder.path()).env("HOME", home).args(arguments.split(' '));
        command
    };
    let _server = serve(&mut as_user(owner.path(), "serve"));
    finish(&mut as_user(owner.path(), &format!("--nodes {address} put map key 1")), 0);
    for flag in ["", " --no-secret"] {
        let get = format!("--nodes {address} get map key --timeout 1{flag}");
        assert_contains(&finish(&mut as_user(other.path(), &get), 1), "secret of this user");
    }
    let files = Vec::from_iter(fs::read_dir(owner.path()).unwrap().flatten());
    let [secret] = &files[..] else { panic!("{files:?}") };
    assert_eq!(secret.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    let error = finish(&mut as_user(&folder.path().join("missing"), "check"), 1);
    assert!(error.contains("\"secret_file\"") && error.contains("\"secret\": false"), "{error}");
}
