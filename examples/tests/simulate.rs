//! Tests the example programs `simulate` and `simulate_my_machine`, and how the first one reports
//! violations of a faulty state machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use kontiki::sim::Simulation;
use kontiki::{BoxError, Entry, StateMachine};
use serde_json::{Value, json};

use crate::simulate::{SimulationOptions, run_seeds, silence_panics_of_runs};

#[path = "../../tests/common/cargo.rs"]
#[allow(dead_code)] // this test compiles no program of its own
mod cargo;
#[path = "../simulate.rs"]
#[allow(dead_code)] // `main` and the functions that only it uses
mod simulate;

#[test]
fn seeds_are_summarized_in_one_line() {
    let result = run(&["--seeds", "3", "--first", "20", "--nodes", "3"]);
    let output = text(&result.stdout);
    assert_eq!(result.status.code(), Some(0), "{output}");
    assert!(
        result.stderr.is_empty(),
        "a progress bar was printed without a terminal: {}",
        text(&result.stderr)
    );
    let numbers = output.split(|c: char| !c.is_ascii_digit()).filter(|number| !number.is_empty());
    let numbers: Vec<u64> = numbers.map(|number| number.parse().unwrap()).collect();
    let [3, steps, faults, 0] = numbers[..] else { panic!("{output}") };
    assert_eq!(output, format!("3 seeds, {steps} steps, {faults} faults, 0 violations\n"));
    assert!(steps > 100 && faults > 0, "{output}");
}

#[test]
fn runs_of_the_same_seed_are_identical() {
    let output = |arguments: &[&str]| {
        let result = run(arguments);
        assert_eq!(result.status.code(), Some(0), "{}", text(&result.stdout));
        text(&result.stdout)
    };
    // Two processes, so memory addresses and the seeds of hash maps differ.
    let trace = output(&["--seed", "3", "--trace"]);
    assert_eq!(trace, output(&["--trace", "--seed=3"]));
    let is_event = |line: &&str| {
        let time = line.split_whitespace().next().unwrap_or_default();
        line.starts_with(' ') && time.contains('.') && time.parse::<f64>().is_ok()
    };
    let (events, summary): (Vec<&str>, Vec<&str>) = trace.lines().partition(is_event);
    assert!(events.len() > 100, "{trace}");
    // The trace does not affect the run: the digest in the summary is the same without it.
    let alone = output(&["--seed", "3"]);
    assert_eq!(summary, alone.lines().collect::<Vec<_>>());
    assert!(alone.starts_with("seed 3: ") && alone.contains("\n  digest "), "{alone}");
    assert!(alone.ends_with(" 0 violations\n") && alone.contains("\n1 seed, "), "{alone}");
    let digest = alone.lines().find_map(|line| line.strip_prefix("  digest    ")).unwrap();
    let listed = output(&["--first", "3", "--seeds", "1", "--digests"]);
    assert!(listed.starts_with(&format!("3 {digest}\n")), "{listed}");
    assert_ne!(trace, output(&["--trace", "--seed", "3", "--nodes", "5"]));
}

/// The output of two versions can then be compared with `diff`.
#[test]
fn digests_are_printed_in_the_order_of_the_seeds() {
    let output = text(&run(&["--first", "20", "--seeds", "8", "--digests"]).stdout);
    let seeds = output.lines().take(8).filter_map(|line| line.split(' ').next()?.parse().ok());
    assert_eq!(seeds.collect::<Vec<u64>>(), Vec::from_iter(20..28), "{output}");
}

#[test]
fn invalid_arguments_are_reported_with_exit_code_2() {
    for (arguments, why) in [
        (&["--wrong"][..], "invalid option '--wrong'"),
        (&["17"], "unexpected argument \"17\""),
        (&["--seed", "seven"], "--seed must be a number from 0 to"),
        (&["--seed", "-1"], "not \"-1\""),
        (&["--first", "1.5", "--seeds", "2"], "--first must be a number from 0 to"),
        (&["--first", "18446744073709551615", "--seeds", "2"], "exceed the largest seed"),
        (&["--seeds", "0"], "--seeds must be a number from 1 to"),
        (&["--seeds", "18446744073709551616"], "--seeds must be a number from 1 to"),
        (&["--nodes", "0"], "--nodes must be a number from 1 to 9, not \"0\""),
        (&["--nodes", "10"], "--nodes must be a number from 1 to 9, not \"10\""),
        (&["--seed"], "missing argument for option '--seed'"),
        (&["--seeds", "3", "--nodes"], "missing argument for option '--nodes'"),
        (&["--trace"], "--trace requires --seed"),
        (&["--trace", "--seeds", "3"], "--trace requires --seed"),
        (&["--seed", "3", "--seeds", "3"], "--seed cannot be used with"),
        (&["--seed", "3", "--first", "3"], "--seed cannot be used with"),
    ] {
        let result = run(arguments);
        let output = text(&result.stderr);
        assert_eq!(result.status.code(), Some(2), "{arguments:?}: {output}");
        assert!(output.contains(why) && output.contains("\nUsage: "), "{arguments:?}: {output}");
        assert!(result.stdout.is_empty(), "{arguments:?}: {}", text(&result.stdout));
    }
    let help = run(&["--help"]);
    assert_eq!(help.status.code(), Some(0));
    assert!(text(&help.stdout).starts_with("Usage: "), "{}", text(&help.stdout));
}

#[test]
fn simulation_continues_if_its_output_is_closed() {
    let mut child = Command::new(example("simulate"))
        .args(["--seed", "3", "--trace"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let ended = child.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(0), "{}", text(&ended.stderr));
    assert!(ended.stderr.is_empty(), "{}", text(&ended.stderr));
}

#[test]
fn bug_in_a_state_machine_is_found() {
    let result = Command::new(example("simulate_my_machine")).output().unwrap();
    let output = text(&result.stdout);
    assert_eq!(result.status.code(), Some(0), "{output}{}", text(&result.stderr));
    assert!(output.contains("\"Queries See The Log\" does not hold"), "{output}");
    assert!(output.ends_with("all properties hold.\n"), "{output}");
}

#[test]
fn guide_contains_the_code_of_the_example() {
    let read = |path| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();
    let (guide, example) = (read("../docs/testing.md"), read("simulate_my_machine.rs"));
    let shown = guide.split("```rust,ignore\n").nth(1).expect("a block of the example");
    let shown = shown.split("```").next().unwrap_or_default();
    assert!(shown.contains("Simulation::new") && example.contains(shown), "{shown}");
}

/// A faulty state machine. The result of each command is the name of the node, which differs
/// between the nodes. With `panics`, each command panics instead.
struct Faulty {
    node: String,
    panics: bool,
}

impl StateMachine for Faulty {
    fn apply(&mut self, entry: &Entry) -> Value {
        assert!(!self.panics, "entry {} causes a simulated panic", entry.index);
        json!(self.node)
    }

    fn query(&self, _: &Value) -> Value {
        Value::Null
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

fn faulty(seed: u64, panics: bool) -> Simulation {
    let machine = move |node: &str| Faulty { node: node.to_string(), panics };
    Simulation::new(seed).state_machine(machine, |_| json!("greet"))
}

/// Returns the output of `simulate` for four seeds with this state machine, and the summary.
fn violations_of(make: fn(u64) -> Simulation) -> (String, String) {
    silence_panics_of_runs();
    let mut out = Vec::new();
    let summary = run_seeds(
        &SimulationOptions { make, members: false, nodes: Some(3), digests: false },
        5..9,
        &mut out,
    );
    (text(&out), summary.summary())
}

#[test]
fn violation_report_contains_seed_property_command_and_trace() {
    let (output, summary) = violations_of(|seed| faulty(seed, false));
    assert!(summary.starts_with("4 seeds, ") && summary.ends_with(", 4 violations"), "{summary}");
    for seed in 5..9 {
        assert!(output.contains(&format!("seed {seed} violates \"Same Values\"\n  source   ")));
        let replay = format!("--example simulate -- --seed {seed} --trace --nodes 3\n");
        assert!(output.contains(&replay), "{output}");
    }
    assert!(output.contains("returns \"node"), "the differing value is missing: {output}");
    // Only the first violation has a trace. The trace ends with the violated property.
    let traces: Vec<&str> = output.split("  trace    last ").skip(1).collect();
    let [trace] = traces[..] else { panic!("{} traces: {output}", traces.len()) };
    let events = || trace.lines().skip(1).take_while(|line| !line.starts_with("seed "));
    assert_eq!(trace.split(' ').next(), Some(events().count().to_string().as_str()), "{trace}");
    assert!((5..=40).contains(&events().count()), "{trace}");
    assert!(events().all(|line| line.contains("  node") || line.contains("  world")), "{trace}");
    assert!(events().last().is_some_and(|line| line.contains("does not hold")), "{trace}");
}

#[test]
fn panic_is_reported_as_a_violation_with_its_location() {
    let (output, summary) = violations_of(|seed| faulty(seed, true));
    assert!(summary.ends_with(", 4 violations"), "{summary}");
    assert_eq!(output.matches("violates \"No Panic\"").count(), 4, "{output}");
    assert_eq!(
        output.matches(" causes a simulated panic (examples/tests/simulate.rs:").count(),
        4,
        "{output}"
    );
}

fn run(arguments: &[&str]) -> Output {
    Command::new(example("simulate")).args(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the path of an example program. Builds the examples once, because they may be missing or
/// outdated, depending on how this test was built.
fn example(name: &str) -> PathBuf {
    static ARTIFACTS: OnceLock<Vec<Value>> = OnceLock::new();
    let arguments = ["--features=sim", "--example=simulate", "--example=simulate_my_machine"];
    cargo::executable(ARTIFACTS.get_or_init(|| cargo::build(&arguments)), name)
}
