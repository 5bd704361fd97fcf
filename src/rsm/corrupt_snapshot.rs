//! The error for a snapshot that cannot be decoded.

use std::fmt;

use crate::types::encoding::DecodeError;

/// The reason why a snapshot cannot be decoded.
#[derive(Debug)]
pub(super) struct CorruptSnapshot(String);

impl fmt::Display for CorruptSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CorruptSnapshot {}

impl From<DecodeError> for CorruptSnapshot {
    fn from(error: DecodeError) -> CorruptSnapshot {
        CorruptSnapshot(format!("cannot decode the snapshot: {}", error.name()))
    }
}

/// Returns an error about an impossible state if the condition is false.
pub(super) fn ensure(
    condition: bool,
    description: impl FnOnce() -> String,
) -> Result<(), CorruptSnapshot> {
    let error = || format!("the snapshot contains an impossible state: {}", description());
    if condition { Ok(()) } else { Err(CorruptSnapshot(error())) }
}
