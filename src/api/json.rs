//! The JSON of a status, a health and an error, for scripts and for remote clients.
//!
//! Keys are the names of the fields. A duration is a number of seconds, and its key ends with
//! `_seconds`. Each of the three types also has computed keys, which a derive on the type itself
//! cannot add. So the derives are on copies of the definitions, which the compiler compares with the
//! originals (`#[serde(remote)]`).

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer, ser};
use serde_json::value::Serializer as ToValue;
use serde_json::{Value, json};

use crate::api::entry::Entry;
use crate::api::error::RequestError;
use crate::api::health::Health;
use crate::api::json_fields::{node_id, seconds};
use crate::api::status::{MemberStatus, Role, Status, StatusDetails};

#[derive(Serialize, Deserialize)]
#[serde(remote = "Status")]
struct StatusJson {
    node: String,
    role: Role,
    term: u64,
    leader: Option<String>,
    #[serde(skip)]
    entry: Option<Entry>,
    members: Vec<MemberStatus>,
    #[serde(with = "node_id")]
    node_id: u64,
    #[serde(rename = "quorum_ago_seconds", with = "seconds")]
    quorum_ago: Option<Duration>,
    fencing_token: Option<u64>,
    waiting_for: Vec<String>,
    voted_for: Option<String>,
    commit_index: u64,
    #[serde(rename = "commit_stalled_for_seconds", with = "seconds")]
    commit_stalled_for: Option<Duration>,
    applied_index: u64,
    #[serde(rename = "state_age_seconds", with = "seconds")]
    state_age: Option<Duration>,
    last_index: u64,
    #[serde(rename = "election_in_seconds", with = "seconds")]
    election_in: Option<Duration>,
    program_version: u32,
    feature_level: u32,
    pending_requests: usize,
    #[serde(skip)]
    details: StatusDetails,
}

#[derive(Serialize)]
#[serde(remote = "Health", tag = "kind", rename_all = "snake_case")]
enum HealthJson {
    Ready,
    Stopped,
    Starting { waiting_for: Vec<String>, needs_operator: bool },
    CatchingUp { entries: u64 },
    NoQuorum { unreachable: Vec<String> },
    Stuck,
    Busy,
    Repairing { index: u64 },
    Diverged { index: u64 },
    SkippedCommands { until: u64 },
    SnapshotFailed { reason: String },
    Split { others: Vec<String> },
    MarkedDown { wait_ms: u64 },
    Removed,
    Failed { reason: String },
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "RequestError", tag = "kind", rename_all = "snake_case")]
enum RequestErrorJson {
    NotStarted,
    Stopped,
    Failed { reason: String },
    Forked,
    InCallback,
    Busy { limit: usize },
    TooLarge { bytes: usize, limit: usize },
    Invalid { reason: String },
    Unavailable { reason: String },
    Refused { reason: String },
    NotFound { id: String },
    NoReply { index: u64, reason: String },
    Unknown,
}

/// Writes the public fields except for `entry`, and `health`, `has_rejoined`, `failure_tolerance`,
/// `different_states`, `repairs`, `unchecked_reason`, `version_blockers` and `shared_bytes`.
/// A duration is a number of seconds, and its key ends with `_seconds`.
impl Serialize for Status {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = StatusJson::serialize(self, ToValue).map_err(ser::Error::custom)?;
        json["health"] = json!(self.health());
        json["has_rejoined"] = json!(self.has_rejoined());
        json["failure_tolerance"] = json!(self.failure_tolerance());
        json["different_states"] = json!(self.different_states());
        json["repairs"] = json!(self.repairs());
        json["unchecked_reason"] = json!(self.unchecked_reason());
        json["shared_bytes"] = json!(self.shared_bytes());
        json["version_blockers"] = json!(self.version_blockers());
        json.serialize(serializer)
    }
}

/// Writes the JSON of the status. It omits `entry`, which may contain a password.
impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&json!(self), f)
    }
}

impl Status {
    /// Returns the JSON for a remote client, which also contains the details.
    pub(crate) fn to_remote_json(&self) -> Value {
        let mut json = json!(self.details);
        json["public"] = json!(self);
        json
    }

    /// Reads the result of `to_remote_json`. Returns `None` if it is invalid.
    pub(crate) fn from_remote_json(json: &Value) -> Option<Status> {
        let details = StatusDetails::deserialize(json).ok()?;
        Some(Status { details, ..StatusJson::deserialize(&json["public"]).ok()? })
    }
}

/// Writes the variant as `kind`, such as `"no_quorum"`, its fields, and its text as `message`.
impl Serialize for Health {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = HealthJson::serialize(self, ToValue).map_err(ser::Error::custom)?;
        json["message"] = json!(self.to_string());
        json.serialize(serializer)
    }
}

/// Writes the variant as `kind`, such as `"too_large"`, its fields, and its text as `message`.
impl Serialize for RequestError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = RequestErrorJson::serialize(self, ToValue).map_err(ser::Error::custom)?;
        json["message"] = json!(self.to_string());
        json.serialize(serializer)
    }
}

impl RequestError {
    /// Reads the error of a remote node. Returns `None` if the JSON is invalid, has a new kind, or
    /// has a kind that describes the process of the caller.
    pub(crate) fn from_json(json: &Value) -> Option<RequestError> {
        let error = RequestErrorJson::deserialize(json).ok();
        error.filter(|error| !matches!(error, Self::Forked | Self::InCallback))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A status in the form in which a node of release 0.3.0 sends it.
    fn released_status() -> Value {
        json!({
            "public": {
                "node": "a", "role": "pre-candidate", "term": 2, "leader": null,
                "members": [{
                    "name": "b", "address": "b.example:7", "role": "promoting-learner",
                    "node_id": "18446744073709551615",
                    "liveness": {"up": true, "index": 3, "token": 15},
                    "tags": {"zone": "x"}, "heard_ago_seconds": 0.25, "suspected": true,
                    "lag_entries": 4, "round_trip_seconds": null,
                }],
                "node_id": "5", "quorum_ago_seconds": 1.5, "fencing_token": 6,
                "waiting_for": ["c"], "voted_for": "b", "commit_index": 7,
                "commit_stalled_for_seconds": 2.5, "applied_index": 8, "state_age_seconds": 3.5,
                "last_index": 9, "election_in_seconds": 0.125, "program_version": 10,
                "feature_level": 5, "pending_requests": 11,
                "health": {"kind": "failed", "reason": "no disk", "message": "failed: no disk"},
                "has_rejoined": false, "version_blockers": [], "shared_bytes": null,
                "failure_tolerance": null, "different_states": 1,
            },
            "needs_operator": true, "unapplied_commits": 12, "machine_busy_for_seconds": 4.5,
            "skipped_until": 13, "diverged_at": 14, "different_states": 1,
            "snapshot_failure": "too large", "split_from": ["d"], "heartbeat_seconds": 0.03,
            "cluster_name": "orders", "failure": "no disk",
        })
    }

    #[test]
    fn a_status_has_the_json_of_the_release() {
        let status = Status::from_remote_json(&released_status()).expect("a valid status");
        let mut expected = released_status();
        expected["is_unconfirmed"] = json!(false);
        expected["repairs"] = json!(0);
        expected["public"]["repairs"] = json!(0);
        expected["public"]["unchecked_reason"] = Value::Null;
        assert_eq!(status.to_remote_json(), expected);
    }

    #[test]
    fn extreme_times_of_a_remote_node_cause_no_panic() {
        let mut json = released_status();
        json["failure"] = Value::Null;
        json["split_from"] = json!([]);
        json["heartbeat_seconds"] = json!(1e19);
        Status::from_remote_json(&json).expect("a valid status").health();
        json["heartbeat_seconds"] = json!(-1);
        assert!(Status::from_remote_json(&json).is_none());
    }

    #[test]
    fn an_error_has_its_kind_its_fields_and_a_message() {
        let error = RequestError::TooLarge { bytes: 2, limit: 1 };
        let json =
            json!({"kind": "too_large", "bytes": 2, "limit": 1, "message": error.to_string()});
        assert_eq!(json!(error), json);
        for error in [error, RequestError::NotStarted] {
            assert_eq!(RequestError::from_json(&json!(error)), Some(error));
        }
        assert_eq!(RequestError::from_json(&json!(RequestError::Forked)), None);
    }
}
