//! The rules for the entries of old logs. A node no longer writes such entries, but a replay must
//! have the same result as the release that has first applied them.
//!
//! Each `feature_level` is that of the cluster at the entry.

use crate::types::operation::Command;

/// Returns whether the generated ids of remote clients are kept in `Clients`. Otherwise they are kept
/// in `RequestIds`, like the ids of users.
pub(super) fn has_client_table(feature_level: u32) -> bool {
    feature_level >= 3
}

/// Returns whether `Replicated::command_validator` decides about a command. Otherwise each command
/// that can be decoded is applied.
pub(super) fn validates_commands(feature_level: u32) -> bool {
    feature_level >= 3
}

/// Returns whether an unknown field makes a command undecodable, and whether a reply that would arrive
/// as another variant is an error. Otherwise serde drops the field, and the reply changes.
pub(super) fn decodes_exactly(feature_level: u32) -> bool {
    feature_level >= 4
}

/// Returns whether a request id is stored with the fingerprint of its command. Otherwise any later
/// command with this id gets the reply to the first one.
pub(super) fn has_fingerprints(feature_level: u32) -> bool {
    feature_level >= 4
}

/// Returns whether the other nodes can decode an entry with a fingerprint. Otherwise the entry has
/// none, and each node computes it.
pub(crate) fn decodes_fingerprints(feature_level: u32) -> bool {
    feature_level >= 5
}

/// Returns whether the other nodes hash values in the same way as this build, and can decode that a
/// digest is exact. Otherwise this node reports only hashes of bytes.
pub(super) fn has_current_digests(feature_level: u32) -> bool {
    feature_level >= 5
}

/// Returns whether a command is applied even after a later one of its session, as at level 1.
pub(super) fn is_unordered(command: &Command<'_>) -> bool {
    command.step.is_none()
}

/// Returns whether the id of a command may use the spare room of `RequestIds`, which level 1 lacks.
pub(super) fn may_use_spare_room(command: &Command<'_>) -> bool {
    command.since.is_some()
}
