//! The rules for old logs and snapshots. A node no longer writes them, but a replay must have the same
//! result as the release that has first applied the entries.
//!
//! Each `feature_level` is that of the cluster at the entry.

use crate::types::membership::Membership;
use crate::types::operation::Command;

/// The oldest version of the replicated state that a node reads (`snapshot`).
pub(super) const OLDEST_STATE_VERSION: u8 = 7;

/// Returns whether a state of this version has the index at which it has diverged.
pub(super) fn stores_divergence(version: u8) -> bool {
    version >= 8
}

/// Returns whether a state has the table of clients, if its version has no flag for this.
pub(super) fn implied_clients_flag(version: u8) -> Option<bool> {
    match version {
        7 | 8 => Some(false),
        9 => Some(true),
        _ => None,
    }
}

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

/// Returns whether a request id is stored as a text, because a member may not know its hash.
pub(super) fn keeps_id_texts(feature_level: u32) -> bool {
    feature_level < 6
}

/// Returns whether a log with this bootstrap record applies all commands by the current rules. Otherwise
/// the initial state of `Shared` keeps the old rules, and its old format records this.
pub(super) fn starts_without_old_formats(record: &Membership) -> bool {
    record.versions.features >= 5 && record.created_us != 0
}

/// Returns whether a command is applied even after a later one of its session, as at level 1.
pub(super) fn is_unordered(command: &Command<'_>) -> bool {
    command.step.is_none()
}

/// Returns whether the id of a command may use the spare room of `RequestIds`, which level 1 lacks.
pub(super) fn may_use_spare_room(command: &Command<'_>) -> bool {
    command.since.is_some()
}
