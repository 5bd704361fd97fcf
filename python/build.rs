//! Builds the program `kontiki` for the wheel. maturin builds either a module or programs, but it can
//! add files that a build script has written.
//!
//! The wheel contains the program itself, and not a Python function that calls it. So it starts without
//! an interpreter, which would change the signals and the environment of `kontiki lock`.

use std::error::Error;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

fn main() -> Result<(), Box<dyn Error>> {
    for path in ["../src", "../Cargo.toml", "Cargo.lock"] {
        println!("cargo::rerun-if-changed={path}");
    }
    if !cfg!(feature = "program") {
        return Ok(());
    }
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let (target, profile) = (env::var("TARGET")?, env::var("PROFILE")?);
    // The running build has locked its own directory. `out` is `PROFILE/build/PACKAGE/out` there.
    let build = out.ancestors().nth(3).ok_or("OUT_DIR has too few parents")?.join("program");
    // The library's own workspace is not usable in the sdist, which lacks its members and its lock
    // file. Cargo enables features of a dependency only if this package is selected, too.
    let status = Command::new(env::var("CARGO")?)
        .args(["build", "--locked", "--package", "kontiki-raft", "--package", "kontiki"])
        .args(["--features", "cli", "--bin", "kontiki", "--target", &target])
        .args((profile == "release").then_some("--release"))
        .arg("--target-dir")
        .arg(&build)
        .env("CARGO_BUILD_BUILD_DIR", &build)
        .status()?;
    if !status.success() {
        return Err(
            format!("cannot build the program kontiki: cargo has ended with {status}").into()
        );
    }
    // Installers move the files in this directory of a wheel to `bin`.
    let scripts = out.join(concat!("kontiki_raft-", env!("CARGO_PKG_VERSION"), ".data/scripts"));
    let name = if target.contains("windows") { "kontiki.exe" } else { "kontiki" };
    fs::create_dir_all(&scripts)?;
    fs::copy(build.join(target).join(profile).join(name), scripts.join(name))?;
    Ok(())
}
