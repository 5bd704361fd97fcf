//! Builds and starts the programs in `tests/children`.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use super::program::cargo;

/// Gives the child the features `shared` and `tracing` if the test has them. Each selection is one
/// of `.ci/run`, so that Cargo does not compile the library again.
const FEATURES: &[&str] = match (cfg!(feature = "shared"), cfg!(feature = "tracing")) {
    (false, _) => &["--package=kontiki", "--no-default-features"],
    (true, false) => &[],
    (true, true) => &["--workspace", "--all-features"],
};

/// Returns a command that runs the program with this role. The caller appends its arguments. Builds
/// the programs once, because `cargo test --test NAME` does not build them.
pub fn child(role: &str) -> Command {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| {
        cargo::executable(&cargo::build(&[FEATURES, &["--test=children"]].concat()), "children")
    });
    let mut command = Command::new(&*PATH);
    command.args(["--role", role]);
    command
}

/// Like `child`, but `tool` runs the program. The options of the tool must be complete.
pub fn child_in<'a>(tool: &'a mut Command, role: &str) -> &'a mut Command {
    let child = child(role);
    tool.arg(child.get_program()).args(child.get_args())
}
