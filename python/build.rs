//! Builds the program `kontiki` and collects the licences for the wheel. maturin builds either a module
//! or programs, and finds licences only next to pyproject.toml, but it can add files that a build script
//! has written.
//!
//! The wheel contains the program itself, and not a Python function that calls it. So it starts without
//! an interpreter, which would change the signals and the environment of `kontiki lock`.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// The start of the names of the wheel's special directories.
const PREFIX: &str = concat!("kontiki_raft-", env!("CARGO_PKG_VERSION"));

/// The environment variable with the path of the program, if build_backend.py has built it.
const BUILT_PROGRAM: &str = "KONTIKI_BUILT_PROGRAM";

fn main() -> Result {
    for path in ["src", "Cargo.toml", "python/Cargo.lock"] {
        println!("cargo::rerun-if-changed=../{path}");
    }
    println!("cargo::rerun-if-env-changed={BUILT_PROGRAM}");
    if !cfg!(feature = "program") {
        return Ok(());
    }
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let target = env::var("TARGET")?;
    // `maturin build --zig` uses a script of this name as the linker.
    if target.contains("linux-gnu") && env::var("RUSTC_LINKER").is_ok_and(|it| it.contains("zigcc"))
    {
        link_libgcc()?;
    }
    let name = if target.contains("windows") { "kontiki.exe" } else { "kontiki" };
    let program = match env::var_os(BUILT_PROGRAM) {
        Some(path) => PathBuf::from(path),
        None => build_program(&out, &target)?.join(name),
    };
    // Installers move the files in this directory of a wheel to `bin`.
    let scripts = out.join(format!("{PREFIX}.data/scripts"));
    fs::create_dir_all(&scripts)?;
    fs::copy(program, scripts.join(name))?;
    collect_licences(&out, &target)
}

/// Links the module to the system's unwinder, which zig would replace with its own. Before 3.14, Python
/// ends daemon threads with `pthread_exit`. It unwinds with libgcc, and crashes in the frames of a
/// module that uses another unwinder.
fn link_libgcc() -> Result {
    let output = Command::new("cc").arg("-print-file-name=libgcc_s.so.1").output();
    let output = output.map_err(|error| format!("cannot run cc to find libgcc: {error}"))?;
    println!("cargo::rustc-link-arg-cdylib={}", String::from_utf8(output.stdout)?.trim());
    Ok(())
}

/// Returns the directory of the program.
fn build_program(out: &Path, target: &str) -> Result<PathBuf> {
    let profile = env::var("PROFILE")?;
    // The running build has locked its own directory. This one is inside it in each layout of Cargo.
    let build = out.ancestors().nth(3).ok_or("OUT_DIR has too few parents")?.join("program");
    // The library's own workspace is not usable in the sdist, which lacks its members and its lock
    // file. Cargo enables features of a dependency only if this package is selected, too.
    let status = Command::new(env::var("CARGO")?)
        .args(["build", "--locked", "--package", "kontiki-raft", "--package", "kontiki"])
        .args(["--features", "cli", "--bin", "kontiki", "--target", target])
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
    Ok(build.join(target).join(profile))
}

/// Copies the licences of all crates that the build uses. The module and the program
/// contain the code of most of these crates, whose licences require attribution.
fn collect_licences(out: &Path, target: &str) -> Result {
    let licences = out.join(format!("{PREFIX}.dist-info/licenses"));
    // An earlier build may have used other crates.
    if licences.exists() {
        fs::remove_dir_all(&licences)?;
    }
    fs::create_dir_all(&licences)?;
    let output = Command::new(env::var("CARGO")?)
        .args(["metadata", "--locked", "--format-version", "1", "--all-features"])
        .args(["--filter-platform", target])
        .stderr(Stdio::inherit())
        .output()?;
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let packages = metadata["packages"].as_array().ok_or("cargo has listed no packages")?;
    // The packages of this repository have no `source`.
    for package in packages.iter().filter(|package| !package["source"].is_null()) {
        let field = |key: &str| package[key].as_str().ok_or(format!("a package has no {key}"));
        let name = format!("{}-{}", field("name")?, field("version")?);
        let sources = Path::new(field("manifest_path")?).with_file_name("");
        copy_licences(&sources, &licences.join("crates").join(name))?;
    }
    Ok(())
}

/// Also searches subdirectories, where ring has the licences of code from other projects.
fn copy_licences(from: &Path, to: &Path) -> Result {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        let starts_with = |start| name.to_string_lossy().starts_with(start);
        if entry.file_type()?.is_dir() {
            copy_licences(&entry.path(), &to.join(name))?;
        } else if ["COPYING", "COPYRIGHT", "LICEN", "NOTICE"].into_iter().any(starts_with) {
            fs::create_dir_all(to)?;
            fs::copy(entry.path(), to.join(name))?;
        }
    }
    Ok(())
}
