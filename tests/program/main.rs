//! The program `kontiki` and remote clients, with nodes in processes of their own.

#![cfg(target_os = "linux")]

#[path = "../common/mod.rs"]
mod common;

mod addresses;
#[path = "../released/0.3.0/commands.rs"]
mod commands_911939c0;
mod empty_directories;
mod exact_json;
mod failures;
mod files;
mod imports;
mod linearizability;
mod logs_in_memory;
mod procedures;
mod serve;
mod setup;
mod shared;
mod signals;
mod structures;

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};

fn kontiki() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    remove_variables(command.stdin(Stdio::null()));
    command
}

/// Keeps the program away from the cluster of the user who runs the tests.
fn remove_variables(command: &mut Command) {
    for name in
        ["RUST_LOG", "KONTIKI_CONFIG", "KONTIKI_NODES", "KONTIKI_SECRET_FILE", "KONTIKI_CLUSTER"]
    {
        command.env_remove(name);
    }
}

/// Runs the program in this folder, checks its exit code, and returns all that it has printed.
#[track_caller]
fn run_in(folder: &Path, arguments: impl IntoIterator<Item: AsRef<OsStr>>, code: i32) -> String {
    finish(kontiki().current_dir(folder).args(arguments), code)
}

/// Like `run_in`, for a prepared command.
#[track_caller]
fn finish(command: &mut Command, code: i32) -> String {
    let ended = command.output().expect("the program runs");
    let output = [ended.stdout, ended.stderr].map(|it| String::from_utf8(it).expect("UTF-8"));
    assert_eq!(ended.status.code(), Some(code), "{}", output.concat());
    output.concat()
}

/// Repeats a `kontiki status` until it succeeds, and returns its output. On a busy host, a member can be
/// marked down at any moment, and the program then fails.
#[track_caller]
fn healthy_status(command: &mut Command) -> String {
    common::until_some("a healthy cluster", || {
        let status = command.output().expect("the program runs");
        status.status.success().then(|| String::from_utf8(status.stdout).expect("UTF-8"))
    })
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}
