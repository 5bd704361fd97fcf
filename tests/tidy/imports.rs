//! Finds out which modules of the library use each other.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The names in the path of a module, from the root of the library: `["raft", "log"]`.
pub type Module = Vec<String>;

/// The modules that each module uses, except for its parents and its own children.
pub type Imports = BTreeMap<Module, BTreeSet<Module>>;

/// Reads the imports from the code of all files in `src`.
pub fn imports(files: &BTreeMap<PathBuf, String>) -> Imports {
    let paths: BTreeMap<Module, Vec<UsedPath>> =
        files.iter().map(|(file, code)| (module_of(file), used_paths(code))).collect();
    let imports = |module: &Module, used: &[UsedPath]| {
        let used = used.iter().filter_map(|used| absolute(module, &used.names, &paths));
        let defined_in = used.map(|names| definition(names, &paths));
        defined_in
            .filter(|other| !other.starts_with(module) && !module.starts_with(other))
            .collect()
    };
    paths.iter().map(|(module, used)| (module.clone(), imports(module, used))).collect()
}

/// Returns the imports between modules that use each other, directly or through others.
pub fn circles(mut imports: Imports) -> Imports {
    loop {
        let count = imports.values().map(BTreeSet::len).sum::<usize>();
        let users: BTreeSet<Module> = imports.keys().cloned().collect();
        let used: BTreeSet<Module> = imports.values().flatten().cloned().collect();
        imports.retain(|module, _| used.contains(module));
        imports.values_mut().for_each(|used| used.retain(|module| users.contains(module)));
        imports.retain(|_, used| !used.is_empty());
        if count == imports.values().map(BTreeSet::len).sum::<usize>() {
            return imports;
        }
    }
}

/// A path in the code: `super::log::Log`.
struct UsedPath {
    names: Vec<String>,
    /// The name under which the module exports it again, if it does.
    exported_as: Option<String>,
}

/// Converts `src/raft/log.rs` and `src/raft/log/mod.rs` to `["raft", "log"]`.
fn module_of(file: &Path) -> Module {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let file = file.strip_prefix(source).expect("a file of the library").with_extension("");
    let names = file.iter().map(|name| name.to_str().expect("UTF-8").to_string());
    names.filter(|name| name != "mod" && name != "lib").collect()
}

/// Returns the paths in `use` declarations, and all others that start with `crate` or `super`.
fn used_paths(code: &str) -> Vec<UsedPath> {
    let mut found = Vec::new();
    let mut declaration = String::new();
    for line in code.lines().map(str::trim) {
        let is_use = line.starts_with("use ") || line.starts_with("pub") && line.contains(" use ");
        if is_use || !declaration.is_empty() {
            declaration.push_str(line);
            if line.ends_with(';') {
                let (visibility, tree) = declaration.split_once("use ").expect("a declaration");
                expand("", tree.trim_end_matches(';'), !visibility.is_empty(), &mut found);
                declaration.clear();
            }
            continue;
        }
        for start in ["crate::", "super::"] {
            for (at, _) in line.match_indices(start) {
                let is_part = |c: char| !c.is_alphanumeric() && c != '_' && c != ':';
                let path = line[at..].split(is_part).next().unwrap_or_default();
                expand("", path.trim_end_matches(':'), false, &mut found);
            }
        }
    }
    found
}

/// Splits `a::{b, c::{d, e as f}}` into single paths.
fn expand(prefix: &str, tree: &str, is_export: bool, found: &mut Vec<UsedPath>) {
    let Some((head, items)) = tree.split_once('{') else {
        let (path, name) = tree.split_once(" as ").unwrap_or((tree, ""));
        let names = format!("{prefix}{path}");
        let names: Vec<String> = names.split("::").map(|name| name.trim().to_string()).collect();
        let name = if name.is_empty() { names.last().cloned() } else { Some(name.to_string()) };
        found.push(UsedPath { names, exported_as: name.filter(|_| is_export) });
        return;
    };
    let (prefix, items) = (format!("{prefix}{head}"), items.trim_end_matches(' '));
    let items = items.strip_suffix('}').expect("the end of the list");
    let (mut depth, mut start) = (0, 0);
    for (at, c) in items.char_indices().chain([(items.len(), ',')]) {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                let item = items[start..at].trim();
                if !item.is_empty() {
                    expand(&prefix, item, is_export, found);
                }
                start = at + 1;
            }
            _ => {}
        }
    }
}

/// Converts the path to one from the root of the library. Returns `None` for other crates.
fn absolute<T>(module: &[String], names: &[String], all: &BTreeMap<Module, T>) -> Option<Module> {
    let parents = names.iter().take_while(|name| *name == "super").count();
    let start = match names[0].as_str() {
        "crate" => &[][..],
        "self" => module,
        "super" => &module[..module.len() - parents],
        child if all.contains_key(&[module, &[child.to_string()]].concat()) => module,
        _ => return None,
    };
    let is_name = |name: &&String| !["crate", "self", "super"].contains(&name.as_str());
    Some(start.iter().chain(names.iter().filter(is_name)).cloned().collect())
}

/// Returns the module that defines the item, and not only exports it again.
fn definition(mut names: Module, all: &BTreeMap<Module, Vec<UsedPath>>) -> Module {
    loop {
        let length = (0..=names.len()).rev().find(|length| all.contains_key(&names[..*length]));
        let (module, item) = names.split_at(length.expect("the root is a module"));
        let module = module.to_vec();
        let exports = |used: &&UsedPath| used.exported_as.as_ref() == item.first();
        let export = item.first().and_then(|_| all[&module].iter().find(exports));
        match export.and_then(|export| absolute(&module, &export.names, all)) {
            Some(path) if path != names => names = [&path[..], &item[1..]].concat(),
            _ => return module,
        }
    }
}

#[test]
fn a_name_that_ends_with_use_is_not_an_import() {
    let paths = used_paths("pub enum Cause {}\nuse a::b;\npub(super) use c::d;");
    let paths: Vec<String> = paths.iter().map(|path| path.names.join("::")).collect();
    assert_eq!(paths, ["a::b", "c::d"]);
}
