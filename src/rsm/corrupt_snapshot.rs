//! The error for a snapshot that cannot be decoded.

use std::fmt;

use crate::types::encoding::DecodeError;

/// The reason why a snapshot cannot be decoded.
#[derive(Debug)]
pub(super) enum CorruptSnapshot {
    Unreadable(DecodeError),
    Impossible(String),
}

impl fmt::Display for CorruptSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(error) => write!(f, "cannot decode the snapshot: {}", error.name()),
            Self::Impossible(why) => write!(f, "the snapshot contains an impossible state: {why}"),
        }
    }
}

impl std::error::Error for CorruptSnapshot {}

impl From<DecodeError> for CorruptSnapshot {
    fn from(error: DecodeError) -> CorruptSnapshot {
        CorruptSnapshot::Unreadable(error)
    }
}

/// Returns the error `Impossible` if the condition is false.
pub(super) fn ensure(
    condition: bool,
    description: impl FnOnce() -> String,
) -> Result<(), CorruptSnapshot> {
    if condition { Ok(()) } else { Err(CorruptSnapshot::Impossible(description())) }
}
