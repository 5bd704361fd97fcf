//! Locates and builds the example programs, and runs single tests in separate processes.

#[path = "cargo.rs"]
pub mod cargo;

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use super::skipped::skipped;

/// Returns the path of the example `node`.
pub fn program() -> PathBuf {
    example("node")
}

/// Returns the path of an example program. Builds it once, because `cargo test --test NAME` does
/// not build the examples.
pub fn example(name: &'static str) -> PathBuf {
    static BUILT: Mutex<BTreeMap<&str, PathBuf>> = Mutex::new(BTreeMap::new());
    let mut built = BUILT.lock().unwrap_or_else(PoisonError::into_inner);
    let build = || cargo::executable(&cargo::build(&["--example", name]), name);
    built.entry(name).or_insert_with(build).clone()
}

/// Returns a command that starts this program again. `KONTIKI_RUNNER` is its emulator, if it needs one.
fn this_program() -> Command {
    let this = env::current_exe().expect("the path of this program");
    let Some(runner) = env::var_os("KONTIKI_RUNNER") else { return Command::new(this) };
    let mut command = Command::new(runner);
    command.arg(this);
    command
}

/// Returns whether `strace` can trace processes. Otherwise reports that the test is skipped.
pub fn has_strace() -> bool {
    let probe = Command::new("strace").args(["--output=/dev/null", "--", "true"]).output();
    let works = probe.is_ok_and(|probe| probe.status.success());
    if !works {
        skipped("strace is not installed or cannot trace processes here");
    }
    works
}

/// Environment variable that is set in the process of a single test.
const OWN_PROCESS: &str = "KONTIKI_OWN_PROCESS";

/// Runs the current test again in a process of its own, requires that it passes, and returns true.
/// In that process, returns false.
pub fn has_passed_in_own_process() -> bool {
    if env::var_os(OWN_PROCESS).is_some() {
        return false;
    }
    pass(this_program());
    true
}

/// Like `has_passed_in_own_process`, in a new network namespace that this shell command prepares.
/// Skips the test if the command fails.
pub fn has_passed_in_namespace(setup: &str) -> bool {
    if env::var_os(OWN_PROCESS).is_some() {
        return false;
    }
    let in_namespace = |program: PathBuf| {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", &format!("{setup} && exec \"$@\""), "sh"]).arg(program);
        command
    };
    match in_namespace("true".into()).output().is_ok_and(|it| it.status.success()) {
        true => pass(in_namespace(env::current_exe().expect("the path of this program"))),
        false => skipped(&format!("a network namespace requires root, unshare and: {setup}")),
    }
    true
}

/// Returns the arguments with which this program runs only the current test, even if it is ignored.
pub fn current_test_arguments() -> [String; 4] {
    let thread = std::thread::current();
    ["--exact", thread.name().expect("a test"), "--include-ignored", "--nocapture"]
        .map(String::from)
}

/// Runs the current test with this command, and requires that it passes.
fn pass(mut command: Command) {
    command.args(current_test_arguments());
    let output = command.env(OWN_PROCESS, "1").output().expect("this program runs again");
    let [result, log] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    println!("{result}{log}");
    assert!(output.status.success() && result.contains(" 1 passed"), "{}", output.status);
}
