//! The names of the files in the directory of a node.

use crate::types::ids::{Index, Term};

/// The file that is locked while a node uses the directory.
pub(crate) const LOCK_FILE: &str = "lock";
/// The file with the name of the node and the range of its segments.
pub(crate) const NODE_FILE: &str = "node";
/// The name of the file `node` after it was renamed because of a contradiction (see `node_file`).
pub(super) const CONTRADICTED_NODE_FILE: &str = "node.contradicted";
/// Suffix of a file that is being written. It is renamed when it is complete.
const TEMPORARY: &str = ".new";
/// Suffix of a snapshot from the leader that is being written. It differs from `TEMPORARY`, because
/// this node may write its own snapshot of the same entry at the same time.
const TEMPORARY_RECEIVED: &str = ".received.new";

/// The kind of a file, according to its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileKind {
    /// The file `node`.
    Node,
    /// The file `node` after it was renamed because of a contradiction.
    ContradictedNode,
    Segment(u64),
    /// The snapshot that ends with this entry.
    Snapshot(Index, Term),
    /// A temporary file, which was not completely written.
    Temporary,
}

pub(crate) fn segment(number: u64) -> String {
    format!("log-{number}")
}

pub(crate) fn snapshot(index: Index, term: Term) -> String {
    format!("snapshot-{index}-{term}")
}

/// Returns the temporary name of a file while it is written.
pub(super) fn temporary(name: &str) -> String {
    format!("{name}{TEMPORARY}")
}

/// Returns the temporary name of a snapshot from the leader.
pub(crate) fn temporary_received(name: &str) -> String {
    format!("{name}{TEMPORARY_RECEIVED}")
}

/// Returns the kind of the file with this name. Returns `None` for the lock file and for files that
/// do not belong to the storage.
pub(super) fn kind(name: &str) -> Option<FileKind> {
    let stem = name.strip_suffix(TEMPORARY_RECEIVED).or_else(|| name.strip_suffix(TEMPORARY));
    if let Some(stem) = stem {
        return kind(stem).map(|_| FileKind::Temporary);
    }
    match name {
        NODE_FILE => return Some(FileKind::Node),
        CONTRADICTED_NODE_FILE => return Some(FileKind::ContradictedNode),
        _ => {}
    }
    let kind = if let Some(number) = name.strip_prefix("log-") {
        FileKind::Segment(number.parse().ok()?)
    } else {
        let (index, term) = name.strip_prefix("snapshot-")?.split_once('-')?;
        FileKind::Snapshot(Index(index.parse().ok()?), Term(term.parse().ok()?))
    };
    // Other spellings of the same number, such as `log-07`, are not accepted.
    let canonical_name = match kind {
        FileKind::Segment(number) => segment(number),
        FileKind::Snapshot(index, term) => snapshot(index, term),
        FileKind::Node | FileKind::ContradictedNode | FileKind::Temporary => return None,
    };
    (canonical_name == name).then_some(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_names_are_recognized() {
        assert_eq!(kind("node"), Some(FileKind::Node));
        assert_eq!(kind("node.contradicted"), Some(FileKind::ContradictedNode));
        assert_eq!(kind(&segment(12)), Some(FileKind::Segment(12)));
        assert_eq!(kind(&snapshot(Index(7), Term(2))), Some(FileKind::Snapshot(Index(7), Term(2))));
        for temporary_name in
            [temporary(NODE_FILE), temporary("snapshot-7-2"), temporary_received("snapshot-7-2")]
        {
            assert_eq!(kind(&temporary_name), Some(FileKind::Temporary), "{temporary_name}");
        }
        let others = [
            "lock",
            "log",
            "log-",
            "log-07",
            "log-+7",
            "log-x",
            "snapshot-7",
            "snapshot-7-2-1",
            "notes.new",
            "node~",
            "log-18446744073709551616",
            "",
        ];
        for other in others {
            assert_eq!(kind(other), None, "{other}");
        }
    }
}
