//! Creates, restores and describes the directories of nodes and backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use indicatif::{ProgressBar, ProgressStyle};
use kontiki::{Config, Export, Remote};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::output::{Failure, Outcome, print};

pub fn backup(remote: &Remote, to: &Path) -> Outcome {
    // The bar is hidden unless standard error is a terminal.
    let style = ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes}, {eta} left");
    let bar = ProgressBar::new(0).with_style(style.expect("a valid template"));
    // The download leaves nothing behind. The step after it would, so a signal lets it finish.
    let may_end = Arc::new(AtomicBool::new(true));
    for signal in [SIGTERM, SIGINT] {
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&may_end))
            .map_err(|error| format!("cannot catch signals: {error}"))?;
    }
    let result = remote.backup(to, |bytes, total| {
        may_end.store(bytes < total, Ordering::SeqCst);
        bar.set_length(total);
        bar.set_position(bytes);
    });
    bar.finish_and_clear();
    print(format!("{}: all data {}", to.display(), result?))
}

pub fn export(from: &Path, to: &Path, is_without_state: bool) -> Outcome {
    let export = copy(from, to, is_without_state)?;
    let what = if export.is_complete { "all data" } else { "the log, but not the state," };
    print(format!("{}: {what} {export}", to.display()))
}

pub fn restore(config: &Config, backup: &Path, name: &str, is_without_state: bool) -> Outcome {
    config.address(name).ok_or_else(|| format!("{name} is not in the config"))?;
    config.check_nodes()?;
    let in_memory = "data_dir is false, but a restored node needs a directory; remove the key";
    let to = config.node_dir(name).ok_or(in_memory.to_string())?;
    // This removes only an empty directory.
    if fs::remove_dir(&to).is_err() && to.exists() {
        let remedy = "stop the node, and move the directory to another place first";
        return Err(format!("{} already exists; {remedy}", to.display()).into());
    }
    let export = copy(backup, &to, is_without_state)?;
    print(format!("{}: restored {export}", to.display()))?;
    print(format!(
        "Start {name}. Then start each other node with an empty directory, and run `kontiki add NAME`"
    ))
}

/// Fails if the copy could not be restored on its own.
fn copy(from: &Path, to: &Path, is_without_state: bool) -> Result<Export, Failure> {
    let export = kontiki::export(from, to)?;
    if export.is_complete || is_without_state {
        return Ok(export);
    }
    fs::remove_dir_all(to).map_err(|error| format!("cannot remove {}: {error}", to.display()))?;
    Err(Failure::from(format!(
        "{} lacks the state, because the state machine stores it itself. Use `kontiki backup` for a \
         running cluster. Or pass --without-state, and copy that storage while its node is stopped",
        from.display()
    )))
}

pub fn inspect(directories: &[PathBuf], is_detailed: bool) -> Outcome {
    let mut invalid = Vec::new();
    for directory in directories {
        let mut text = Vec::new();
        let is_valid = match is_detailed {
            true => kontiki::inspect(directory, &mut text),
            false => kontiki::inspect_summary(directory, &mut text),
        };
        if !is_valid.map_err(|error| format!("{}: {error}", directory.display()))? {
            invalid.push(directory.display().to_string());
        }
        if directories.len() > 1 {
            print(format!("{}:", directory.display()))?;
        }
        String::from_utf8_lossy(&text).lines().try_for_each(print)?;
    }
    match invalid.is_empty() {
        true => Ok(()),
        false => {
            Err(Failure::ProblemFound(format!("a start would fail with {}", invalid.join(", "))))
        }
    }
}

pub fn skip(directory: &Path, index: u64, is_forced: bool) -> Outcome {
    if is_forced {
        kontiki::force_skip(directory, index)?;
    } else {
        kontiki::skip(directory, index)?;
    }
    print(format!("{}: the node skips the command at entry {index}", directory.display()))?;
    print("Do the same for each other node, or their states will differ. Then start the nodes")
}
