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

/// Returns the Rust files below a folder, with their content.
fn sources(folder: &str) -> BTreeMap<PathBuf, String> {
    files_below(folder, "rs")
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
    let path = path.strip_prefix(env!("CARGO_MANIFEST_DIR")).unwrap_or(path);
    path.components().any(|part| part.as_os_str() == "tests")
        || path.file_name().is_some_and(|name| name == "tests.rs" || name == "testing.rs")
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
    for module in ["raft", "cluster", "types/membership"] {
        let mut found = lines_with(&format!("src/{module}"), &impure);
        // Without locks and atomics, an `Arc` only shares immutable data, like `Bytes`.
        found.retain(|line| !line.ends_with("use std::sync::Arc;"));
        assert!(found.is_empty(), "{module} is not deterministic:\n{}", found.join("\n"));
    }
    let mut found = lines_with("src/shared/protocol", &impure);
    // The program feeds the watchdog without a lock.
    found.retain(|line| !line.ends_with("use std::sync::Arc;") && !line.contains("terms.rs"));
    found.extend(lines_with("src/shared/protocol", &["monotonic_time", "Requester"]));
    found.extend(lines_with("src/remote", &impure));
    let values = ["use std::net::SocketAddr;", "use std::time::Duration;"];
    found.retain(|line| !values.iter().any(|value| line.ends_with(value)));
    assert!(found.is_empty(), "these lines are not deterministic:\n{}", found.join("\n"));
}

/// The Raft algorithm identifies other nodes only by their node ids. Entries and snapshots also
/// contain names, addresses and the liveness, which it could read without an import.
#[test]
fn raft_uses_only_node_ids() {
    let words =
        ["SocketAddr", ".address", ".name", ".members.", ".versions", "Liveness", ".liveness"];
    let found = lines_with("src/raft", &words);
    assert!(found.is_empty(), "use `ConfState` instead:\n{}", found.join("\n"));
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

/// The folders of `src` that contain the product.
const PRODUCT_FOLDERS: [&str; 12] = [
    "api",
    "client",
    "cluster",
    "engine",
    "raft",
    "remote",
    "rsm",
    "runtime",
    "storage",
    "threads",
    "transport",
    "types",
];

/// Returns the folders that the line "May use" in the `mod.rs` of a folder names.
fn allowed_folders(folder: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/{folder}/mod.rs"));
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{folder}/mod.rs: {error}"));
    let (_, rest) = text.split_once("May use: ").unwrap_or_else(|| panic!("{folder} lacks a rule"));
    let list = rest.split('.').next().unwrap_or_default();
    list.split('`').skip(1).step_by(2).map(str::to_string).collect()
}

/// Each folder uses only those that its `mod.rs` names, and no two folders may use each other.
#[test]
fn folders_use_only_what_they_declare() {
    let mut forbidden = Vec::new();
    for (module, used) in library_imports() {
        let Some(folder) = module.first().filter(|it| *it != "shared") else { continue };
        let allowed = allowed_folders(folder);
        let others = used.iter().filter(|it| it[0] != *folder && !allowed.contains(&it[0]));
        forbidden.extend(others.map(|it| format!("{} uses {}", module.join("::"), it.join("::"))));
    }
    assert_eq!(forbidden, [""; 0]);
    let rule = |folder: &str| {
        let allowed = allowed_folders(folder).into_iter().map(|other| vec![other]);
        (vec![folder.to_string()], allowed.collect())
    };
    let circles = imports::circles(PRODUCT_FOLDERS.into_iter().chain(["sim"]).map(rule).collect());
    assert!(circles.is_empty(), "these folders may use each other: {circles:?}");
}

/// The paths of the public API have no folder, so each path with one is private.
#[test]
fn shared_uses_only_the_public_api_and_the_client() {
    let private = PRODUCT_FOLDERS.into_iter().filter(|folder| *folder != "client");
    let paths = Vec::from_iter(private.map(|folder| format!("{folder}::")));
    let found = lines_with("src/shared", &Vec::from_iter(paths.iter().map(String::as_str)));
    assert_eq!(found, [""; 0], "use the public API, or add this to `client`");
}

#[test]
fn no_type_name_of_the_library_has_three_meanings() {
    let mut files: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for (path, text) in library_sources() {
        for line in text.lines().filter(|line| !line.starts_with(' ')) {
            let mut words = line.split([' ', '<', '(', ';', ':']);
            if words.any(|word| ["struct", "enum", "type", "trait"].contains(&word)) {
                files.entry(words.next().expect("a name").into()).or_default().push(path.clone());
            }
        }
    }
    assert!(files.len() > 500, "found only {} types", files.len());
    files.retain(|_, files| files.len() > 2);
    assert!(files.is_empty(), "{files:#?}");
}

/// Returns whether a line compares a feature level with a number, or names an old format. A
/// comparison of two variables, such as that with `feature_level_of` a command, does neither.
fn knows_old_format(line: &str) -> bool {
    let is_level = |word: &str| word.contains("level") || word.contains("features");
    let is_number =
        |word: &str| word.starts_with(|it: char| it.is_ascii_digit()) || word.contains("LEVEL");
    let words = Vec::from_iter(line.split_whitespace());
    let compares = words.windows(3).any(|words| {
        ["<", "<=", "==", "!=", ">=", ">"].contains(&words[1])
            && (is_level(words[0]) && is_number(words[2])
                || is_number(words[0]) && is_level(words[2]))
    });
    let matches = words.windows(3).any(|it| it[0] == "match" && it[1].contains("feature_level"));
    let names = ["level_1", "level_2", "level_3", "first_release", "old_version", "v1::", "v2::"];
    compares || matches || names.iter().any(|name| line.to_lowercase().contains(name))
}

/// Old data is converted at the edge, in the modules `legacy`. All other code knows one format,
/// except for the agreement on the versions.
#[test]
fn only_legacy_modules_know_old_formats() {
    let mut found = Vec::new();
    for folder in PRODUCT_FOLDERS.into_iter().chain(["bin", "shared"]) {
        for (path, text) in sources(&format!("src/{folder}")) {
            let path = path.strip_prefix(env!("CARGO_MANIFEST_DIR")).expect("a source file");
            let is_legacy = path.with_extension("").iter().any(|part| part == "legacy");
            if !is_legacy && !is_test(path) && !path.ends_with("types/membership/versions.rs") {
                let code = code(&text);
                let lines = code.lines().filter(|line| knows_old_format(line));
                found.extend(lines.map(|line| format!("{}: {}", path.display(), line.trim())));
            }
        }
    }
    assert_eq!(found, [""; 0], "move this code into a module `legacy`");
}

/// `Instant` stops while the machine is suspended, so an owner would outlast its lease.
#[test]
fn the_deadlines_of_claims_do_not_use_instant() {
    let is_for_timeouts = |line: &String| line.contains("requester.rs");
    assert!(lines_with("src/shared", &["Instant"]).iter().all(is_for_timeouts));
}

/// `src` contains `lib.rs` and folders. A product folder contains its unit tests in `mod tests`, and
/// all other code for tests in `testing.rs`.
#[test]
fn product_files_contain_only_the_product_and_its_unit_tests() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for item in fs::read_dir(&source).expect("the folder exists") {
        let name = item.expect("a readable entry").file_name().to_string_lossy().into_owned();
        let is_known = PRODUCT_FOLDERS
            .iter()
            .chain(&["bin", "lib.rs", "shared", "sim", "tests"])
            .any(|it| *it == name);
        assert!(is_known, "src/{name} belongs into one of the folders");
    }
    let mut found = Vec::new();
    for (path, text) in PRODUCT_FOLDERS.iter().flat_map(|it| sources(&format!("src/{it}"))) {
        let path = path.strip_prefix(&source).expect("a file of the library");
        // Only in tests, a `Limit` has a second value.
        if path.ends_with("testing.rs") || path.ends_with("types/limit.rs") {
            continue;
        }
        assert!(!is_test(path), "{} belongs into `mod tests` or src/tests", path.display());
        let code = code(&text);
        for (attribute, item) in code.lines().zip(code.lines().skip(1)) {
            let is_for_tests = attribute.contains("#[cfg(") && attribute.contains("test");
            if is_for_tests && !item.ends_with("mod testing;") && item != "mod tests {" {
                found.push(format!("{}: {}", path.display(), item.trim()));
            }
        }
    }
    assert_eq!(found, [""; 0], "move these items to testing.rs");
}

/// Files do not use each other in circles. Only a module and its own children may do so.
#[test]
fn imports_have_no_circles() {
    let circles = imports::circles(library_imports());
    assert!(circles.is_empty(), "these modules use each other: {circles:#?}");
}

#[test]
fn imports_of_the_python_module_have_no_circles() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let as_library = |(path, text): (PathBuf, String)| {
        (source.join(path.file_name().expect("a file")), code(&text))
    };
    let imports = imports::imports(&sources("python/src").into_iter().map(as_library).collect());
    assert!(imports.values().any(|used| used.len() > 3), "found only {imports:?}");
    let circles = imports::circles(imports);
    assert!(circles.is_empty(), "these modules use each other: {circles:#?}");
}

/// Returns the code of each file of the library.
fn library_sources() -> BTreeMap<PathBuf, String> {
    // The compiler limits the program to the public API.
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/bin");
    let is_library = |path: &Path| !is_test(path) && !path.starts_with(&program);
    let files = sources("src").into_iter().filter(|(path, _)| is_library(path));
    files.map(|(path, text)| (path, code(&text))).collect()
}

fn library_imports() -> imports::Imports {
    let found = imports::imports(&library_sources());
    assert!(found.len() > 100, "found only these modules: {found:?}");
    found
}

/// The engine and the simulator do no I/O.
#[test]
fn engine_and_simulator_do_no_io() {
    let io =
        ["std::time", "std::fs", "std::thread", "mio::", "socket2", "getrandom", "program_log"];
    let mut found = lines_with("src/engine", &io);
    found.retain(|line| !line.ends_with("use std::time::Duration;"));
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
    found.retain(|line| !line.contains("assert!(size_of") && !line.contains("fuzz"));
    // This size only decides where errors are printed.
    found.retain(|line| !line.contains("size_of_val(log::logger())"));
    assert!(found.is_empty(), "a simulation depends on the system:\n{}", found.join("\n"));
}

/// `CONTRIBUTING.md` describes the path of a request with existing files and functions.
#[test]
fn documented_path_of_a_request_exists() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let text = fs::read_to_string(path.join("../CONTRIBUTING.md")).expect("the page");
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
    assert!(!files.is_empty(), "found no file in the table");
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
        assert!(bytes <= 256 * 1024, "{file} has {bytes} bytes, too large for the package");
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
        ("src/types/membership/versions.rs", "const PROTOCOL_VERSION: u8 = ", "datagrams"),
        ("src/types/membership/versions.rs", "const FEATURE_LEVEL: u32 = ", "feature level"),
        ("src/storage/format.rs", "const FORMAT_VERSION: u32 = ", "files of the log"),
        ("src/types/encoding/snapshot.rs", "const VERSION: u8 = ", "snapshots, around the state"),
        ("src/rsm/snapshot.rs", "const VERSION: u8 = ", "snapshots, the replicated state"),
    ] {
        let text = read(file);
        let number = text.split(constant).nth(1).and_then(|rest| rest.split(';').next());
        let number = number.unwrap_or_else(|| panic!("{file} has no {constant}"));
        let line = format!("| {format} | {number} | `{file}` |");
        assert!(changelog.contains(&line), "the changelog lacks the line: {line}");
    }
}

/// They would make the first build slower.
#[test]
fn the_first_example_needs_no_dependency_of_the_program() {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--package", "kontiki-cluster", "--edges", "normal,build"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo starts");
    let tree = String::from_utf8_lossy(&output.stdout);
    assert!(tree.contains("serde_json"), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(!tree.contains("clap") && !tree.contains("indicatif"), "{tree}");
}
