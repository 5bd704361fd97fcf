//! The files of the first release. All later ones have written the current format, but lack fields of
//! higher feature levels.
//!
//! A node does not open the files of the first release. It asks the operator to convert them with `migrate`.

pub(crate) mod migrate;

use super::error::StorageError;
use super::file_names::NODE_FILE;
use super::fs::ReadFiles;

const FIRST_RELEASE_VERSION: u32 = 3;

/// Returns whether `migrate` converts the files of this format version.
pub(super) fn is_convertible(version: u32) -> bool {
    version == FIRST_RELEASE_VERSION
}

/// Returns whether the cluster can no longer return to a release that knows no nonces. Such a release would
/// continue a reused segment with frames that this one takes for old ones. The level rises at once, but
/// a follower can trim its log many times before it receives the rise.
pub(super) fn may_reuse_segments(feature_level: u32) -> bool {
    feature_level >= 5
}

/// Creates the error for a directory of the first release.
pub(super) fn needs_migration<F: ReadFiles>(files: &F) -> StorageError {
    let dir = shell_word(files.describe(""));
    StorageError::Unusable {
        file: files.describe(NODE_FILE),
        problem: format!(
            "its format version is {FIRST_RELEASE_VERSION}, that of the first release"
        ),
        remedy: format!("stop all nodes, and convert this directory with `kontiki migrate {dir}`"),
    }
}

/// Quotes a path if a shell would split or expand it.
fn shell_word(path: String) -> String {
    let is_plain =
        |c: char| c.is_alphanumeric() || "/._-:".contains(c) || cfg!(windows) && c == '\\';
    match path.chars().all(is_plain) {
        true => path,
        false if cfg!(windows) => format!("\"{path}\""),
        false => format!("'{}'", path.replace('\'', r"'\''")),
    }
}
