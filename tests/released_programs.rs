//! The Rust programs in the README and the manual of the latest release compile and run with this
//! library. `KONTIKI_RELEASES` is the folder of `.ci/build-release`.

#[path = "common/cargo.rs"]
#[allow(dead_code)] // this test starts no program that Cargo has built
mod cargo;
#[path = "common/skipped.rs"]
mod skipped;

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

/// The blocks of Rust code in the release that are not marked as fragments.
const PROGRAMS: usize = 20;

#[test]
fn the_programs_of_the_manual_work_unchanged() {
    let Some(releases) = env::var_os("KONTIKI_RELEASES") else {
        return skipped::skipped("KONTIKI_RELEASES is not set");
    };
    let sources = PathBuf::from(releases).join("911939c0/sources");
    let chapters = fs::read_dir(sources.join("docs")).expect("the manual of the release");
    let files =
        chapters.map(|file| file.expect("a file").path()).chain([sources.join("README.md")]);
    // These are the files that `cargo test` has built for this test, so nothing is compiled again.
    let imported = ["env_logger", "kontiki", "serde", "serde_json"];
    let libraries = cargo::library_arguments("released_programs", &imported);
    let mut passed = 0;
    for file in files.filter(|file| file.extension().is_some_and(|it| it == "md")) {
        let mut rustdoc = Command::new(env::var_os("RUSTDOC").unwrap_or("rustdoc".into()));
        rustdoc.args(["--test", "--edition=2024"]).args(&libraries).arg(&file);
        let output = rustdoc.output().expect("rustdoc runs");
        let [results, errors] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        assert!(output.status.success(), "{}: {results}{errors}", file.display());
        passed += results.lines().filter(|line| line.ends_with(" ... ok")).count();
    }
    assert_eq!(passed, PROGRAMS);
}
