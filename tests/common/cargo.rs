//! Builds targets with Cargo, which reports their files. The layout of its directories differs
//! between versions.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Runs `cargo build` with these arguments. Returns the messages about the selected targets and
/// their dependencies, also about those that were up to date.
pub fn build(arguments: &[&str]) -> Vec<Value> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--message-format=json-render-diagnostics"]).args(arguments);
    // Cargo reuses the compiled dependencies only with the same packages, profile and directory.
    cargo.arg("--manifest-path").arg(workspace_manifest());
    let target_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("");
    cargo.arg("--target-dir").arg(&target_dir);
    let profile = own_profile(&target_dir);
    cargo.args(["--profile", profile]);
    if profile == "optimized" {
        // The scripts in `.ci` use this profile only with this selection.
        let selection = ["--workspace", "--all-features"];
        cargo.args(selection.into_iter().filter(|flag| !arguments.contains(flag)));
    }
    // Cargo sets these variables for a test. The build script of ring depends on them, so Cargo
    // would compile ring and the library again, both now and in the next `cargo test`.
    for (name, _) in env::vars_os() {
        let starts_with = |start| name.to_string_lossy().starts_with(start);
        if ["CARGO_MANIFEST_", "CARGO_PKG_"].into_iter().any(starts_with) {
            cargo.env_remove(name);
        }
    }
    let output = cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("cargo starts");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    let messages = messages.map(|message| message.expect("JSON"));
    messages.filter(|message| message["reason"] == "compiler-artifact").collect()
}

/// Returns the profile with which this test was built.
fn own_profile(target_dir: &Path) -> &'static str {
    let this = env::current_exe().expect("the path of this test");
    let is_own = |profile: &&str| this.starts_with(target_dir.join(profile));
    ["optimized", "release"].into_iter().find(is_own).unwrap_or("dev")
}

fn workspace_manifest() -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["locate-project", "--workspace", "--message-format=plain"]);
    let output = cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("cargo starts");
    String::from_utf8(output.stdout).expect("UTF-8").trim_end().to_string()
}

/// Returns the path of the program with this name, from the result of `build`.
pub fn executable(artifacts: &[Value], name: &str) -> PathBuf {
    let mut named = artifacts.iter().filter(|artifact| artifact["target"]["name"] == name);
    let path = named.find_map(|artifact| artifact["executable"].as_str());
    path.unwrap_or_else(|| panic!("Cargo has not built the program `{name}`")).into()
}

/// Returns the arguments with which the compiler finds these libraries of a test.
pub fn library_arguments(test: &str, libraries: &[&str]) -> Vec<String> {
    let mut arguments = Vec::new();
    for artifact in build(&["--test", test]) {
        let name = artifact["target"]["name"].as_str().expect("a name");
        let is_imported = libraries.contains(&name) && artifact["target"]["kind"][0] == "lib";
        for file in artifact["filenames"].as_array().expect("a list") {
            let file = file.as_str().expect("a path");
            let folder = Path::new(file).parent().expect("a folder");
            arguments.push(format!("-Ldependency={}", folder.display()));
            arguments.extend(is_imported.then(|| format!("--extern={name}={file}")));
        }
    }
    // A library has several files in one folder, and Windows limits the length of a command.
    arguments.sort();
    arguments.dedup();
    arguments
}
