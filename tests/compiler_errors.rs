//! The compiler explains what is missing if a type cannot be replicated.

#[path = "common/cargo.rs"]
#[allow(dead_code)] // this test starts no program that Cargo has built
mod cargo;

use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fs, process};

/// A replicated counter that compiles. Each test removes a part of it.
const COUNTER: &str = "
use kontiki::{Config, Entry, Fatal, Replicated};

#[derive(serde::Serialize, serde::Deserialize)]
enum Change { Add(i64) }

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter(i64);

impl Replicated for Counter {
    type Command = Change;
    type Reply = i64;
    fn apply(&mut self, Change::Add(amount): Change, _: &Entry) -> Result<i64, Fatal> {
        self.0 += amount;
        Ok(self.0)
    }
}

fn main() {
    let _ = Config::local([\"a\"]).unwrap().state_machine(|_| Counter::default());
}
";

/// Compiles a program and returns the messages of the compiler.
fn compile(source: &str) -> String {
    static LIBRARY_ARGUMENTS: OnceLock<Vec<String>> = OnceLock::new();
    static RUNS: AtomicUsize = AtomicUsize::new(0);
    let number = RUNS.fetch_add(1, Ordering::SeqCst);
    let directory = env::temp_dir().join(format!("kontiki-errors-{}-{number}", process::id()));
    fs::create_dir_all(&directory).expect("a new folder");
    let file = directory.join("main.rs");
    fs::write(&file, source).expect("a new file");
    let rustc = env::var("RUSTC").unwrap_or_else(|_| "rustc".to_string());
    let mut command = Command::new(rustc);
    command.args(["--edition=2024", "--emit=metadata", "--out-dir"]).arg(&directory);
    let find_libraries = || cargo::library_arguments("compiler_errors", &["kontiki", "serde"]);
    command.args(LIBRARY_ARGUMENTS.get_or_init(find_libraries));
    let output = command.arg(&file).output().expect("rustc runs");
    let _ = fs::remove_dir_all(&directory);
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn the_complete_counter_compiles() {
    let messages = compile(COUNTER);
    assert!(!messages.contains("error"), "{messages}");
}

#[test]
fn missing_derive_is_explained() {
    let derive = "#[derive(serde::Serialize, serde::Deserialize)]\n";
    let messages = compile(&COUNTER.replace(derive, ""));
    assert!(messages.contains("`Change` cannot be a command or a reply"), "{messages}");
    assert!(messages.contains(&format!("add `{}` to `Change`", derive.trim())), "{messages}");

    let state = COUNTER.replace("#[derive(Default, serde::Serialize, serde::Deserialize)]", "");
    let messages = compile(&state);
    assert!(messages.contains("`Counter` cannot be replicated"), "{messages}");
    assert!(messages.contains(&format!("add `{}` to `Counter`", derive.trim())), "{messages}");
}

#[test]
fn missing_implementation_is_explained() {
    let start = COUNTER.find("impl Replicated").expect("the implementation");
    let end = COUNTER.find("fn main").expect("the main function");
    let messages = compile(&format!("{}{}", &COUNTER[..start], &COUNTER[end..]));
    assert!(messages.contains("`Counter` is not a state machine"), "{messages}");
    assert!(messages.contains("implement `kontiki::Replicated` for `Counter`"), "{messages}");
}
