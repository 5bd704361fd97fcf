//! Verifies the structure of the repository: the protocol is deterministic and does no I/O,
//! dependencies between modules point in one direction, each pitfall has a test, no dependency
//! requires a newer compiler than the library, the package is complete, and the documentation
//! refers to existing files and the current format versions.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

#[path = "tidy/imports.rs"]
mod imports;
#[path = "tidy/links.rs"]
mod links;

/// Returns the Rust files of a module with their content: those below its folder, and its root if
/// this is next to the folder, like `src/protocol.rs`.
fn sources(folder: &str) -> BTreeMap<PathBuf, String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let mut found = if path.is_dir() { files_below(folder, "rs") } else { BTreeMap::new() };
    let root = path.with_extension("rs");
    if root.is_file() {
        let text = fs::read_to_string(&root).expect("UTF-8");
        found.insert(root, text);
    }
    assert!(!found.is_empty(), "{folder} does not exist");
    found
}

/// Returns all files with this extension below a folder, with their content.
fn files_below(folder: &str, extension: &str) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut folders = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)];
    while let Some(folder) = folders.pop() {
        for item in fs::read_dir(&folder).expect("the folder exists") {
            let path = item.expect("a readable entry").path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|found| found == extension) {
                let text = fs::read_to_string(&path).expect("UTF-8");
                found.insert(path, text);
            }
        }
    }
    assert!(!found.is_empty(), "no file below {folder}");
    found
}

/// Removes comments, the test module and the lifetime `'static` from the source of a file.
fn code(text: &str) -> String {
    let product = match text.find("#[cfg(test)]\nmod tests {") {
        Some(tests) => &text[..tests],
        None => text,
    };
    let line = |line: &str| line.split("//").next().unwrap_or_default().replace("'static", "");
    product.lines().map(line).collect::<Vec<_>>().join("\n")
}

fn is_test(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "tests")
        || path.file_name().is_some_and(|name| name == "tests.rs")
}

/// Returns the lines outside of tests that contain one of the words.
fn lines_with(folder: &str, words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in sources(folder) {
        if is_test(&path) {
            continue;
        }
        for (number, line) in code(&text).lines().enumerate() {
            if let Some(word) = words.iter().find(|word| line.contains(*word)) {
                found.push(format!("{}:{}: {word}: {line}", path.display(), number + 1));
            }
        }
    }
    found
}

/// The modules of the protocol, from the lowest to the highest, each with the other modules that it
/// may use. Names are compared up to the first underscore, so `internal` stands for
/// `internal_entry`, and `snapshot` includes `snapshot_data`.
const PROTOCOL_MODULES: [(&str, &[&str]); 7] = [
    ("conf_state", &["ids"]),
    ("membership", &["conf", "ids", "rng"]),
    ("liveness", &["ids", "membership"]),
    ("internal_entry", &["conf", "membership", "liveness"]),
    ("snapshot", &["conf", "ids", "membership", "liveness"]),
    ("raft", &["ids", "limit", "rng", "rtt", "conf", "internal", "snapshot"]),
    (
        "protocol",
        &["ids", "limit", "rng", "membership", "liveness", "raft", "internal", "snapshot"],
    ),
];

/// Entries and snapshots contain names and addresses. The algorithm could read them without an
/// import.
#[test]
fn the_algorithm_reads_only_the_node_ids_of_the_members() {
    let found =
        lines_with("src/raft", &["InternalEntry::Members", ".members.", ".name", ".address"]);
    assert!(found.is_empty(), "use `ConfState` instead:\n{}", found.join("\n"));
}

/// The protocol uses no clock, socket, file, thread, lock, global variable, logger, unseeded random
/// numbers, or maps with random order.
#[test]
fn protocol_is_deterministic() {
    let impure = [
        "std::time",
        "std::net",
        "std::fs",
        "std::io",
        "std::thread",
        "std::sync",
        "std::env",
        "std::process",
        "std::cell",
        "Instant",
        "SystemTime",
        "HashMap",
        "HashSet",
        "RandomState",
        "fastrand",
        "getrandom",
        "println!",
        "eprintln!",
        "static ",
        "thread_local",
        "parking_lot",
        "crossbeam",
        "mio::",
        "socket2",
        "Mutex",
        "Atomic",
        "unsafe",
        "log::info",
        "log::debug",
        "log::trace",
        "log::warn",
        "log::error",
        "log::log",
    ];
    let modules = PROTOCOL_MODULES.map(|(module, _)| module);
    for module in modules.into_iter().chain(["ids", "rng", "rtt"]) {
        let mut found = lines_with(&format!("src/{module}"), &impure);
        // Without locks and atomics, an `Arc` only shares immutable data, like `Bytes`.
        found.retain(|line| !line.ends_with("use std::sync::Arc;"));
        assert!(found.is_empty(), "{module} is not deterministic:\n{}", found.join("\n"));
    }
}

/// Each module of the protocol uses only itself, the modules that `PROTOCOL_MODULES` lists for it,
/// stateless parts of `std`, and two crates without I/O.
#[test]
fn protocol_modules_use_only_lower_modules() {
    let outside = ["super", "self", "std::collections", "std::fmt", "std::ops", "::core::net"];
    let crates = ["bytes", "ring::digest", "std::sync::Arc;", "crate"];
    for (module, lower) in PROTOCOL_MODULES {
        for (path, text) in sources(&format!("src/{module}")) {
            if is_test(&path) {
                continue;
            }
            for line in code(&text).lines() {
                if let Some(used) =
                    line.trim_start().trim_start_matches("pub ").strip_prefix("use ")
                {
                    let is_allowed =
                        outside.iter().chain(&crates).any(|start| used.starts_with(start));
                    assert!(is_allowed, "{}: use {used}", path.display());
                }
                for used in line.split("crate::").skip(1) {
                    let end = used.find(|c: char| !c.is_ascii_lowercase()).unwrap_or(used.len());
                    let used = &used[..end];
                    let is_allowed = used == module || lower.contains(&used);
                    assert!(is_allowed, "{module} must not use {used}: {}", path.display());
                }
            }
        }
    }
}

/// The Raft algorithm identifies other nodes only by their node ids. Of `membership`, it uses
/// only the data in log entries and snapshots.
#[test]
fn raft_uses_only_node_ids() {
    let names = ["SocketAddr", ".address", ".name.", ".name)", ".name,", "named(", "name_of"];
    let logic = ["peers::", "conf_change::", "autopilot::", "permits::", "detector::"];
    let types =
        ["Envelope", "membership::message", "Liveness", "Hello", "ConfChangeRequest", ".versions"];
    let found = lines_with("src/raft", &[&names[..], &logic, &types].concat());
    assert!(found.is_empty(), "the Raft algorithm uses more than node ids:\n{}", found.join("\n"));
}

/// Only the protocol reads these parts of heartbeats, entries and snapshots.
#[test]
fn raft_does_not_read_the_data_of_its_extensions() {
    let parts = [".quorum_age_us", ".keep_from", ".stalled", ".liveness", ".is_large(", "::Tick"];
    assert_eq!(lines_with("src/raft", &parts), [""; 0]);
}

/// The protocol calls functions of `Raft`, but does not use its fields. Only tests do.
#[test]
fn protocol_does_not_use_fields_of_raft() {
    for (path, text) in sources("src/protocol").into_iter().filter(|(path, _)| !is_test(path)) {
        for used in code(&text).split("self.raft.").skip(1) {
            let end = used.find(|c: char| !c.is_ascii_lowercase() && c != '_').unwrap_or(0);
            assert!(used[end..].starts_with('('), "{}: self.raft.{}", path.display(), &used[..end]);
        }
    }
}

/// Returns the names of the functions of a type in a file that other modules can call.
fn public_functions(text: &str, of_type: &str) -> Vec<String> {
    let code = code(text);
    let start = format!("\nimpl {of_type} {{");
    let blocks = code.split(&start).skip(1).filter_map(|rest| rest.split("\n}").next());
    let lines = blocks.flat_map(str::lines).map(str::trim_start);
    let public = lines.filter(|line| line.starts_with("pub") && !line.starts_with("pub(super)"));
    let names = public.filter_map(|line| line.split_once("fn ")?.1.split(['(', '<']).next());
    names.map(str::to_string).collect()
}

/// `Raft` has few public functions, and they are in four files. Before you raise a limit, consider
/// a function of a component, or of the protocol.
#[test]
fn raft_has_a_small_interface() {
    for (path, text) in sources("src/raft") {
        let limit = match path.file_stem().and_then(|stem| stem.to_str()) {
            Some("mod") => 2,
            Some("inputs") => 9,
            Some("control") => 16,
            Some("view") => 23,
            // Only tests contain these modules.
            Some("mutations" | "test_access") => continue,
            _ => 0,
        };
        let found = public_functions(&text, "Raft");
        assert!(found.len() <= limit, "{}: more than {limit} in {found:?}", path.display());
    }
}

/// Returns the lines that declare the fields of a struct.
fn fields(text: &str, of_struct: &str) -> Vec<String> {
    let code = code(text);
    let (_, rest) = code.split_once(&format!("struct {of_struct} {{")).expect("the definition");
    let lines = rest.lines().take_while(|line| *line != "}").filter(|line| line.contains(": "));
    let found: Vec<String> = lines.map(|line| line.trim().to_string()).collect();
    assert!(!found.is_empty(), "found no fields of {of_struct}");
    found
}

/// Before you add a field to `Raft`, consider adding it to a role or to another component.
#[test]
fn raft_has_at_most_20_fields() {
    let count = fields(include_str!("../src/raft/mod.rs"), "Raft").len();
    assert!(count <= 20, "Raft has {count} fields");
}

/// The compiler prevents higher layers from changing `Raft` directly, as long as the protocol gives
/// them no mutable reference to it or to its components.
#[test]
fn higher_layers_do_not_bypass_the_protocol() {
    let root = include_str!("../src/protocol.rs");
    for field in fields(root, "Protocol") {
        assert!(!field.starts_with("pub"), "Protocol has the field {field}");
    }
    let words = [
        "mut Raft",
        "mut Leader ",
        "mut Leader>",
        "-> &mut Environment",
        "mut SnapshotState",
        "&mut Option<",
        "AsMut",
        "BorrowMut",
    ];
    let found = lines_with("src/protocol", &words);
    let only_for_tests = "#[cfg(test)]\nimpl std::ops::DerefMut for Protocol {
    fn deref_mut(&mut self) -> &mut Raft {";
    let is_closed = found.len() == 1 && root.contains(only_for_tests);
    assert!(is_closed, "only tests may get mutable access, but found: {found:#?}");
}

/// The logger of the program can panic. Only `program_log` calls it, and catches the panic.
#[test]
fn only_one_module_calls_the_logger() {
    let macros = ["log!(", "log_enabled!(", "error!(", "warn!(", "info!(", "debug!(", "trace!("];
    let words = macros.map(|name| format!("log::{name}"));
    let mut words: Vec<&str> = words.iter().map(String::as_str).collect();
    words.push("tracing::");
    let mut found = lines_with("src", &words);
    found.retain(|line| !line.contains("program_log.rs"));
    assert!(found.is_empty(), "use `program_log` instead:\n{}", found.join("\n"));
}

/// All modules of the library. A module uses only modules in lines above its own.
const LAYERS: [&[&str]; 18] = [
    &[
        "clock",
        "error",
        "ids",
        "program_log",
        "recorder",
        "rng",
        "rtt",
        "snapshot_data",
        "yielding",
    ],
    &["conf_state", "spin_wait"],
    &["callback_guard", "keyring", "limit", "membership"],
    &["liveness"],
    &["internal_entry", "snapshot"],
    &["raft"],
    &["encoding", "event", "protocol"],
    &["checker", "entry", "operation"],
    &["status", "storage", "transport"],
    &["detach", "health", "state_machine"],
    &["config", "metrics"],
    &["client"],
    &["replicated", "rsm"],
    &["engine"],
    &["mailbox", "sim"],
    &["runtime"],
    &["deprecated", "export", "fuzzing", "guide", "node"],
    &["typed_client"],
];

/// Modules that are lower, but must not be used for another reason: the engine and the simulator do
/// no I/O, and the replicated state does not depend on the network.
const UNRELATED: [(&str, &[&str]); 3] =
    [("rsm", &["storage", "transport"]), ("engine", &["event", "storage"]), ("sim", &["config"])];

/// Dependencies between the top-level modules point in one direction.
#[test]
fn modules_use_only_lower_modules() {
    let layer = |module: &str| {
        let found = LAYERS.iter().position(|layer| layer.contains(&module));
        found.unwrap_or_else(|| panic!("add the module {module} to LAYERS"))
    };
    for (module, used) in library_imports() {
        let module = module.first().map_or("", String::as_str);
        for other in used.iter().map(|other| other[0].as_str()).filter(|other| *other != module) {
            let is_unrelated =
                UNRELATED.iter().any(|(name, others)| *name == module && others.contains(&other));
            let is_allowed = layer(module) > layer(other) && !is_unrelated;
            assert!(is_allowed, "{module} must not use {other}");
        }
    }
}

/// Files do not use each other in circles. Only a module and its own children may do so.
#[test]
fn imports_have_no_circles() {
    let circles = imports::circles(library_imports());
    assert!(circles.is_empty(), "these modules use each other: {circles:#?}");
}

fn library_imports() -> imports::Imports {
    let files = sources("src").into_iter().filter(|(path, _)| !is_test(path));
    let mut found = imports::imports(&files.map(|(path, text)| (path, code(&text))).collect());
    // `guide` and `sim` export their former names, which are defined with all others.
    found.values_mut().for_each(|used| used.retain(|module| module[0] != "deprecated"));
    assert!(found.len() > 100, "found only these modules: {found:?}");
    found
}

/// The engine and the simulator do no I/O. The transport uses the types of messages, but does not
/// call the protocol.
#[test]
fn engine_and_simulator_do_no_io() {
    let mut found =
        lines_with("src/transport", &["raft::Raft", "Raft::", "raft::{Raft", "Protocol"]);
    found.retain(|line| !line.contains("socket2::") && !line.contains("Protocol::UDP"));
    assert!(found.is_empty(), "the transport calls the protocol:\n{}", found.join("\n"));
    let io =
        ["std::time", "std::fs", "std::thread", "mio::", "socket2", "getrandom", "program_log"];
    let found = lines_with("src/engine", &io);
    assert!(found.is_empty(), "the engine does I/O:\n{}", found.join("\n"));
    let unseeded =
        ["Instant", "SystemTime", "std::fs", "std::thread", "std::net::Udp", "getrandom"];
    let found = lines_with("src/sim", &unseeded);
    assert!(found.is_empty(), "the simulator depends on more than its seed:\n{}", found.join("\n"));
}

/// A seed produces the same run on every machine. The sizes of types differ between systems, and so
/// does the rounding of these functions.
#[test]
fn simulated_code_does_not_depend_on_the_system() {
    let words = ["size_of", "_ne_bytes", ".cbrt(", ".exp(", ".ln(", ".powf(", ".powi("];
    let mut found = lines_with("src", &words);
    found.retain(|line| !line.contains("assert!(size_of") && !line.contains("fuzzing"));
    assert!(found.is_empty(), "a simulation depends on the system:\n{}", found.join("\n"));
}

/// The chapter "Architecture" describes the path of a request with existing files and functions. To
/// follow a request, a reader needs at most 25 files.
#[test]
fn documented_path_of_a_request_exists() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let text = fs::read_to_string(path.join("../docs/architecture.md")).expect("the chapter");
    let (_, section) = text.split_once("# The path of a request").expect("the section");
    let (section, _) = section.split_once("\n## ").expect("the next section");
    let mut files = BTreeMap::new();
    let mut file = "";
    for code in section.lines().filter(|line| line.starts_with("| ")).flat_map(|line| {
        let code = line.rsplit(" | ").next().unwrap_or_default();
        code.split('`').skip(1).step_by(2)
    }) {
        if code.ends_with(".rs") {
            file = code;
            files.entry(file).or_insert_with(|| {
                fs::read_to_string(path.join(file))
                    .unwrap_or_else(|error| panic!("{file}: {error}"))
            });
        } else {
            let exists =
                ["(", "<"].iter().any(|end| files[file].contains(&format!("fn {code}{end}")));
            assert!(exists, "{file} has no function {code}");
        }
    }
    assert!((15..=25).contains(&files.len()), "{} files", files.len());
}

/// Returns the names of pitfalls in comments such as `Pitfall stale-read: ...` and `Pitfalls:
/// stale-read, clock-jump.`
fn pitfalls_in(text: &str) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    let mut is_list = false;
    // A list of names can continue on the next line of a comment.
    for word in text.split_whitespace().filter(|word| !["///", "//!", "//", "#"].contains(word)) {
        let name = word.trim_end_matches([',', ':', '.']);
        if ["Pitfall", "Pitfalls"].contains(&name) {
            is_list = true;
        } else if is_list && name.contains('-') {
            found.insert(name);
            is_list = !word.ends_with([':', '.']);
        } else if name != "and" {
            is_list = false;
        }
    }
    found
}

/// Each pitfall in `tests/PITFALLS.md` has a test or a scenario script whose comment contains its
/// name, and no comment contains an unknown name.
#[test]
fn each_pitfall_has_a_test() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/PITFALLS.md");
    let pitfalls = fs::read_to_string(path).expect("the list of pitfalls");
    let items = pitfalls.lines().filter_map(|line| line.strip_prefix("- `")?.split_once("`: "));
    let known: BTreeSet<&str> = items.map(|(name, _)| name).collect();
    assert!(known.len() > 80, "found only these pitfalls: {known:?}");

    let mut files = sources("src");
    files.extend(sources("tests").into_iter().filter(|(path, _)| !path.ends_with("tidy.rs")));
    files.extend(files_below("tests/scripts", "txt"));
    let mut tested = BTreeSet::new();
    for (path, text) in &files {
        let names = pitfalls_in(text);
        let unknown: Vec<_> = names.difference(&known).collect();
        let path = path.display();
        assert!(unknown.is_empty(), "{path}: not in tests/PITFALLS.md: {unknown:?}");
        tested.extend(names);
    }
    let missing: Vec<_> = known.difference(&tested).collect();
    assert!(missing.is_empty(), "no test refers to these pitfalls: {missing:?}");
}

/// Runs a program in the folder of this package and returns its output.
fn output_of(program: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(program);
    let output = command.args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output();
    let output = output.unwrap_or_else(|error| panic!("{program} {arguments:?}: {error}"));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {error}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Parses versions such as `1.89` and `1.89.0`, so that they can be compared.
fn version(text: &str) -> [u32; 3] {
    let mut parts = text.split('.').map(|part| part.parse().expect("a number"));
    [(); 3].map(|()| parts.next().unwrap_or(0))
}

/// `rust-version` is correct: no dependency of the library requires a newer compiler on this
/// platform. For the library's own code, clippy verifies this with `incompatible_msrv`.
#[test]
fn no_dependency_requires_a_newer_compiler() {
    let rustc = env::var("RUSTC").unwrap_or_else(|_| "rustc".to_string());
    let host = output_of(&rustc, &["-vV"]);
    let host =
        host.lines().find_map(|line| line.strip_prefix("host: ")).expect("the host platform");
    // This may download crates: a build of this package lacks those of other workspace members.
    let arguments = ["metadata", "--format-version=1", "--locked", "--all-features"];
    let arguments = [&arguments[..], &["--filter-platform", host]].concat();
    let metadata: Value =
        serde_json::from_str(&output_of(env!("CARGO"), &arguments)).expect("JSON");
    let by_id = |list: &Value| -> BTreeMap<String, Value> {
        let items = list.as_array().expect("a list").iter();
        items.map(|item| (item["id"].as_str().expect("an id").to_string(), item.clone())).collect()
    };
    let (packages, nodes) = (by_id(&metadata["packages"]), by_id(&metadata["resolve"]["nodes"]));
    let root = metadata["resolve"]["root"].as_str().expect("this package");
    let ours = packages[root]["rust_version"].as_str().expect("a rust-version");

    let (mut seen, mut open) = (BTreeSet::new(), vec![root]);
    while let Some(id) = open.pop() {
        if !seen.insert(id) {
            continue;
        }
        let (name, wants) = (&packages[id]["name"], packages[id]["rust_version"].as_str());
        let is_compatible = wants.is_none_or(|wants| version(wants) <= version(ours));
        assert!(is_compatible, "{name} requires Rust {wants:?}, but rust-version is {ours}");
        for dependency in nodes[id]["deps"].as_array().expect("a list") {
            // Dependencies of tests and examples may require a newer compiler.
            let kinds = dependency["dep_kinds"].as_array().expect("a list");
            if kinds.iter().any(|kind| kind["kind"] != "dev") {
                open.push(dependency["pkg"].as_str().expect("an id"));
            }
        }
    }
    assert!(seen.len() > 20, "found only these packages: {seen:?}");
}

/// The package contains everything that the library and its documentation need, and no large files.
#[test]
fn package_is_small_and_complete() {
    let output = output_of(env!("CARGO"), &["package", "--list", "--allow-dirty", "--offline"]);
    let listed: BTreeSet<&str> = output.lines().collect();
    let named = [
        "README.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "LICENSE-MIT",
        "LICENSE-APACHE",
        "cluster.json",
        "docs/getting_started.md",
    ];
    for file in named {
        assert!(listed.contains(file), "{file} is not in the package");
    }
    for file in listed {
        // Files that cargo generates do not exist in the repository.
        let bytes = fs::metadata(Path::new(env!("CARGO_MANIFEST_DIR")).join(file));
        let bytes = bytes.map_or(0, |metadata| metadata.len());
        assert!(bytes <= 64 * 1024, "{file} has {bytes} bytes, too large for the package");
        assert!(
            !file.starts_with('.') || file == ".cargo_vcs_info.json",
            "{file} should not be in the package"
        );
    }
}

/// The changelog contains the current versions of all formats.
#[test]
fn changelog_contains_the_format_versions() {
    let read = |file: &str| {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{file}: {error}"))
    };
    let changelog = read("CHANGELOG.md");
    for (file, constant, format) in [
        ("src/membership/versions.rs", "const PROTOCOL_VERSION: u8 = ", "datagrams"),
        ("src/membership/versions.rs", "const FEATURE_LEVEL: u32 = ", "feature level"),
        ("src/storage/format.rs", "const FORMAT_VERSION: u32 = ", "files of the log"),
        ("src/encoding/snapshot.rs", "const VERSION: u8 = ", "snapshots, around the state"),
        ("src/rsm/snapshot.rs", "const VERSION: u8 = ", "snapshots, the replicated state"),
    ] {
        let text = read(file);
        let number = text.split(constant).nth(1).and_then(|rest| rest.split(';').next());
        let number = number.unwrap_or_else(|| panic!("{file} has no {constant}"));
        let line = format!("| {format} | {number} | `{file}` |");
        assert!(changelog.contains(&line), "the changelog lacks the line: {line}");
    }
}

/// Procedural macros and their parser would make the first build about a fifth slower.
#[test]
fn the_first_example_needs_no_procedural_macro() {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--package", "kontiki-cluster", "--edges", "normal,build"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo starts");
    let tree = String::from_utf8_lossy(&output.stdout);
    assert!(tree.contains("serde_json"), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(!tree.contains("(proc-macro)"), "{tree}");
}
