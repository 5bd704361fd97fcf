//! Finds paths and names that the system accepts, but that are almost certainly mistakes, such as
//! `${STATE_DIRECTORY}/raft` or `"node0 "`.
//!
//! They are errors, unless they are already in use. A node that has stored its log under such a path
//! or name must be able to start, so it only logs a warning.

use std::path::Path;

use crate::api::error::Error;

use super::settings::{SecretSource, ValidatedConfig};
use super::values::{RawConfig, path, show};

/// Returns an error if a path in `keys` is a mistake and is not in use. `settings` contains the
/// resolved paths, and they start at `base_dir`.
pub(super) fn check_paths(
    keys: &RawConfig,
    settings: &ValidatedConfig,
    base_dir: &Path,
) -> Result<(), Error> {
    if keys.get("data_dir").is_some_and(|it| it == "false") && has_files(&base_dir.join("false")) {
        return Err(Error::config(
            "data_dir",
            "\"false\" keeps the logs in memory, but a directory of this name has data",
            "write \"./false\" to use this directory, or false without quotation marks",
        ));
    }
    if let Some(error) = path_mistake(keys, "data_dir")
        && !settings.data_dir.as_deref().is_some_and(has_files)
    {
        return Err(error);
    }
    if let Some(error) = path_mistake(keys, "secret_file")
        && !matches!(&settings.secret, Some(SecretSource::File(path)) if path.exists())
    {
        return Err(error);
    }
    Ok(())
}

/// Returns an error if the name of a node is a mistake and no node has data. The data of any node
/// counts, because its log contains the names of all members.
pub(super) fn check_node_names(settings: &ValidatedConfig) -> Result<(), Error> {
    let has_data = |dir: &Path| settings.nodes.iter().any(|node| has_files(&dir.join(&node.name)));
    match name_mistakes(settings).next() {
        Some(error) if !settings.data_dir.as_deref().is_some_and(has_data) => Err(error),
        _ => Ok(()),
    }
}

/// Returns a warning for each mistake in a config that has passed the checks.
pub(super) fn warnings(keys: &RawConfig, settings: &ValidatedConfig) -> Vec<String> {
    let paths = ["data_dir", "secret_file"].into_iter().filter_map(|key| path_mistake(keys, key));
    let paths = paths.map(|error| (error, "move the files before you correct the path"));
    let names = name_mistakes(settings)
        .map(|error| (error, "to correct the name, remove this member and add a new one"));
    let warnings = paths.chain(names).filter_map(|(error, remedy)| match error {
        Error::Config { key, problem, .. } => {
            Some(format!("{key}: {problem}; accepted because it is already in use; {remedy}"))
        }
        _ => None,
    });
    // This is never an error, because a new node needs the same name as its cluster.
    let cluster = settings.cluster_name.as_deref().and_then(space_problem).map(|problem| {
        format!("cluster: the name {problem}; nodes whose names differ in this ignore each other")
    });
    warnings.chain(cluster).collect()
}

fn has_files(dir: &Path) -> bool {
    dir.read_dir().is_ok_and(|mut files| files.next().is_some())
}

fn name_mistakes(settings: &ValidatedConfig) -> impl Iterator<Item = Error> {
    settings.nodes.iter().filter_map(|node| {
        let problem = format!("the name of the node {}", space_problem(&node.name)?);
        Some(Error::config(path("nodes.", &node.name, ""), problem, "remove the space"))
    })
}

fn path_mistake(keys: &RawConfig, key: &str) -> Option<Error> {
    let value = keys.get(key)?;
    let text = value.as_str()?;
    let (problem, remedy) = match space_problem(text) {
        Some(problem) => (problem, "remove the space"),
        // In JSON, "C:\temp" contains a tab.
        None if text.contains(char::is_control) => {
            ("contains a control character", "write each \\ of a path as \\\\ or as /")
        }
        None if contains_variable(text) => (
            "contains a variable, and variables are not expanded",
            "write the full path, or let the program set this key with Config::with",
        ),
        None if text.starts_with('~') => {
            ("does not refer to a home directory", "write the full path instead of ~")
        }
        None => return None,
    };
    Some(Error::config(key, format!("{} {problem}", show(value)), remedy))
}

/// Returns at which end the text has a space. Spaces without a width also count.
fn space_problem(text: &str) -> Option<&'static str> {
    let is_space = |c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}');
    match () {
        _ if text.starts_with(is_space) => Some("starts with a space"),
        _ if text.ends_with(is_space) => Some("ends with a space"),
        _ => None,
    }
}

/// Returns whether the text contains `$VAR`, `${VAR}`, `$(VAR)`, `%VAR%` or `{{ var }}`.
fn contains_variable(text: &str) -> bool {
    let starts_name = |c: char| c.is_ascii_alphabetic() || c == '_';
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "_()".contains(c);
    let starts_with_hex =
        |text: &str| text.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let after_percent: Vec<&str> = text.split('%').skip(1).collect();
    let is_windows_variable = |parts: &[&str]| {
        let is_url_encoding = parts[0].len() == 2 && parts.iter().all(|it| starts_with_hex(it));
        parts[0].starts_with(starts_name) && parts[0].chars().all(is_in_name) && !is_url_encoding
    };
    text.split('$')
        .skip(1)
        .any(|rest| rest.starts_with(starts_name) || rest.starts_with(['{', '(']))
        || after_percent.windows(2).any(is_windows_variable)
        || text.split_once("{{").is_some_and(|(_, rest)| rest.contains("}}"))
}
