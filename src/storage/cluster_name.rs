//! Binds the directory of a node to the key `cluster` of its config.
//!
//! Two configs can name the same directory and the same nodes. Addresses and secrets may change, so
//! only the name shows whose log it is. The file is empty if the config has no name.

use super::error::{IoContext, StorageError};
use super::fs::{FileSystem, read_whole, replace};

const FILE: &str = "cluster";

/// Fails if the log was written with another name. A restored directory, or one of an earlier release,
/// has no file yet, and accepts any name.
pub(crate) fn check<F: FileSystem>(files: &F, name: Option<&str>) -> Result<(), StorageError> {
    let Some(stored) = read(files)?.filter(|it| it != name.unwrap_or_default()) else {
        return Ok(());
    };
    let describe = |name: &str| match name {
        "" => "a cluster without a name".to_string(),
        name => format!("the cluster {name:?}"),
    };
    Err(StorageError::Unusable {
        file: files.describe(""),
        problem: format!(
            "the log belongs to {}, and the config to {}",
            describe(&stored),
            describe(name.unwrap_or_default())
        ),
        remedy: format!(
            "give each cluster its own data_dir. If you have only changed the key cluster, delete \
             the file {}",
            files.describe(FILE)
        ),
    })
}

/// Stores the name durably, unless the file has it already.
pub(crate) fn store<F: FileSystem>(files: &F, name: Option<&str>) -> Result<(), StorageError> {
    let name = name.unwrap_or_default();
    match read(files)?.is_some_and(|stored| stored == name) {
        true => Ok(()),
        false => replace(files, FILE, name.as_bytes()),
    }
}

fn read<F: FileSystem>(files: &F) -> Result<Option<String>, StorageError> {
    let names = files.list().retryable(|| format!("list the directory {}", files.describe("")))?;
    let read = || Ok(String::from_utf8_lossy(&read_whole(files, FILE)?).into_owned());
    names.iter().any(|name| name == FILE).then(read).transpose()
}
