//! The JSON of a status, a health and an error, for scripts and for remote clients.
//!
//! Keys are the names of the fields. A duration is a number of seconds, and its key ends with
//! `_seconds`. A node id is a text, because JavaScript cannot represent it as a number.

use std::time::Duration;

use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::api::error::RequestError;
use crate::api::health::Health;
use crate::api::status::{Liveness, MemberRole, MemberStatus, Role, Status};

const ROLES: [Role; 8] = [
    Role::Stopped,
    Role::Uninitialized,
    Role::Removed,
    Role::Learner,
    Role::Follower,
    Role::PreCandidate,
    Role::Candidate,
    Role::Leader,
];
const MEMBER_ROLES: [(MemberRole, &str); 3] = [
    (MemberRole::Voter, "voter"),
    (MemberRole::PromotingLearner, "promoting-learner"),
    (MemberRole::Learner, "learner"),
];

fn seconds(duration: Option<Duration>) -> Option<f64> {
    duration.map(|duration| duration.as_secs_f64())
}

fn duration(seconds: &Value) -> Option<Duration> {
    Duration::try_from_secs_f64(seconds.as_f64()?).ok()
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_string)
}

fn texts(values: &Value) -> Option<Vec<String>> {
    values.as_array()?.iter().map(text).collect()
}

fn size(value: &Value) -> Option<usize> {
    usize::try_from(value.as_u64()?).ok()
}

fn node_id(value: &Value) -> Option<u64> {
    value.as_str()?.parse().ok()
}

/// Writes the public fields except for `entry`, and `health`, `has_rejoined` and
/// `failure_tolerance`. A duration is a number of seconds, and its key ends with `_seconds`.
impl Serialize for Status {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        json!({
            "node": self.node,
            "role": self.role.to_string(),
            "term": self.term,
            "leader": self.leader,
            "members": self.members,
            "node_id": self.node_id.to_string(),
            "quorum_ago_seconds": seconds(self.quorum_ago),
            "fencing_token": self.fencing_token,
            "waiting_for": self.waiting_for,
            "voted_for": self.voted_for,
            "commit_index": self.commit_index,
            "commit_stalled_for_seconds": seconds(self.commit_stalled_for),
            "applied_index": self.applied_index,
            "state_age_seconds": seconds(self.state_age),
            "last_index": self.last_index,
            "election_in_seconds": seconds(self.election_in),
            "program_version": self.program_version,
            "feature_level": self.feature_level,
            "pending_requests": self.pending_requests,
            "health": self.health(),
            "has_rejoined": self.has_rejoined(),
            "failure_tolerance": self.failure_tolerance(),
        })
        .serialize(serializer)
    }
}

impl Status {
    /// Returns the JSON for a remote client, which also contains the private fields.
    pub(crate) fn to_remote_json(&self) -> Value {
        json!({
            "public": self,
            "needs_operator": self.needs_operator,
            "unapplied_commits": self.unapplied_commits,
            "machine_busy_for_seconds": seconds(self.machine_busy_for),
            "skipped_until": self.skipped_until,
            "diverged_at": self.diverged_at,
            "different_states": self.different_states,
            "snapshot_failure": self.snapshot_failure,
            "split_from": self.split_from,
            "heartbeat_seconds": self.heartbeat.as_secs_f64(),
            "cluster_name": self.cluster_name,
            "failure": self.failure,
        })
    }

    /// Reads the result of `to_remote_json`. Returns `None` if it is invalid.
    pub(crate) fn from_remote_json(json: &Value) -> Option<Status> {
        let public = &json["public"];
        let members = public["members"].as_array()?.iter().map(member_from_json);
        let status = Status {
            node: text(&public["node"])?,
            role: ROLES.into_iter().find(|role| public["role"] == role.to_string())?,
            term: public["term"].as_u64()?,
            leader: text(&public["leader"]),
            entry: None,
            members: members.collect::<Option<_>>()?,
            node_id: node_id(&public["node_id"])?,
            quorum_ago: duration(&public["quorum_ago_seconds"]),
            fencing_token: public["fencing_token"].as_u64(),
            waiting_for: texts(&public["waiting_for"])?,
            voted_for: text(&public["voted_for"]),
            commit_index: public["commit_index"].as_u64()?,
            commit_stalled_for: duration(&public["commit_stalled_for_seconds"]),
            applied_index: public["applied_index"].as_u64()?,
            state_age: duration(&public["state_age_seconds"]),
            last_index: public["last_index"].as_u64()?,
            election_in: duration(&public["election_in_seconds"]),
            program_version: public["program_version"].as_u64()?.try_into().ok()?,
            feature_level: public["feature_level"].as_u64().unwrap_or(0).try_into().ok()?,
            pending_requests: size(&public["pending_requests"])?,
            // Nodes of release 0.1.0 do not send it.
            needs_operator: json["needs_operator"] == true,
            unapplied_commits: json["unapplied_commits"].as_u64()?,
            machine_busy_for: duration(&json["machine_busy_for_seconds"]),
            skipped_until: json["skipped_until"].as_u64(),
            diverged_at: json["diverged_at"].as_u64(),
            different_states: size(&json["different_states"])?,
            snapshot_failure: text(&json["snapshot_failure"]),
            split_from: texts(&json["split_from"])?,
            // `Health` multiplies it.
            heartbeat: duration(&json["heartbeat_seconds"])?.min(Duration::from_secs(3_600)),
            cluster_name: text(&json["cluster_name"]),
            failure: text(&json["failure"]),
            recorder: None,
        };
        Some(status)
    }
}

/// Writes the public fields, like [`Status`].
impl Serialize for MemberStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let role = MEMBER_ROLES.iter().find(|(role, _)| *role == self.role);
        json!({
            "name": self.name,
            "address": self.address.to_string(),
            "role": role.map(|(_, name)| name),
            "node_id": self.node_id.map(|id| id.to_string()),
            "liveness": self.liveness.map(|it| json!({"up": it.up, "index": it.index})),
            "tags": self.tags,
            "heard_ago_seconds": seconds(self.heard_ago),
            "suspected": self.suspected,
            "lag_entries": self.lag_entries,
            "round_trip_seconds": seconds(self.round_trip),
        })
        .serialize(serializer)
    }
}

fn member_from_json(json: &Value) -> Option<MemberStatus> {
    let liveness = json["liveness"]["up"].as_bool().zip(json["liveness"]["index"].as_u64());
    Some(MemberStatus {
        name: text(&json["name"])?,
        address: json["address"].as_str()?.into(),
        role: MEMBER_ROLES.iter().find(|(_, name)| json["role"] == *name)?.0,
        node_id: node_id(&json["node_id"]),
        liveness: liveness.map(|(up, index)| Liveness::new(up, index)),
        tags: serde_json::from_value(json["tags"].clone()).unwrap_or_default(),
        heard_ago: duration(&json["heard_ago_seconds"]),
        suspected: json["suspected"].as_bool()?,
        lag_entries: json["lag_entries"].as_u64(),
        round_trip: duration(&json["round_trip_seconds"]),
    })
}

/// Writes the variant as `kind`, such as `"no_quorum"`, its fields, and its text as `message`.
impl Serialize for Health {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = match self {
            Health::Ready => json!({"kind": "ready"}),
            Health::Stopped => json!({"kind": "stopped"}),
            Health::Starting { waiting_for: names, needs_operator } => {
                json!({"kind": "starting", "waiting_for": names, "needs_operator": needs_operator})
            }
            Health::CatchingUp { entries } => json!({"kind": "catching_up", "entries": entries}),
            Health::NoQuorum { unreachable: names } => {
                json!({"kind": "no_quorum", "unreachable": names})
            }
            Health::Stuck => json!({"kind": "stuck"}),
            Health::Busy => json!({"kind": "busy"}),
            Health::Diverged { index } => json!({"kind": "diverged", "index": index}),
            Health::SkippedCommands { until } => {
                json!({"kind": "skipped_commands", "until": until})
            }
            Health::SnapshotFailed { reason } => {
                json!({"kind": "snapshot_failed", "reason": reason})
            }
            Health::Split { others } => json!({"kind": "split", "others": others}),
            Health::Removed => json!({"kind": "removed"}),
            Health::Failed { reason } => json!({"kind": "failed", "reason": reason}),
        };
        json["message"] = json!(self.to_string());
        json.serialize(serializer)
    }
}

/// Writes the variant as `kind`, such as `"too_large"`, its fields, and its text as `message`.
impl Serialize for RequestError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = match self {
            Self::NotStarted => json!({"kind": "not_started"}),
            Self::Stopped => json!({"kind": "stopped"}),
            Self::Failed { reason } => json!({"kind": "failed", "reason": reason}),
            Self::Forked => json!({"kind": "forked"}),
            Self::InCallback => json!({"kind": "in_callback"}),
            Self::Busy { limit } => json!({"kind": "busy", "limit": limit}),
            Self::TooLarge { bytes, limit } => {
                json!({"kind": "too_large", "bytes": bytes, "limit": limit})
            }
            Self::Invalid { reason } => json!({"kind": "invalid", "reason": reason}),
            Self::Unavailable { reason } => json!({"kind": "unavailable", "reason": reason}),
            Self::Refused { reason } => json!({"kind": "refused", "reason": reason}),
            Self::NotFound { id } => json!({"kind": "not_found", "id": id}),
            Self::NoReply { index, reason } => {
                json!({"kind": "no_reply", "index": index, "reason": reason})
            }
            Self::Unknown => json!({"kind": "unknown"}),
        };
        json["message"] = json!(self.to_string());
        json.serialize(serializer)
    }
}

impl RequestError {
    /// Reads the error of a remote node. Returns `None` if the JSON is invalid or has a new kind.
    pub(crate) fn from_json(json: &Value) -> Option<RequestError> {
        let (reason, limit) = (text(&json["reason"]), size(&json["limit"]));
        Some(match json["kind"].as_str()? {
            "not_started" => Self::NotStarted,
            "stopped" => Self::Stopped,
            "failed" => Self::Failed { reason: reason? },
            "busy" => Self::Busy { limit: limit? },
            "too_large" => Self::TooLarge { bytes: size(&json["bytes"])?, limit: limit? },
            "invalid" => Self::Invalid { reason: reason? },
            "unavailable" => Self::Unavailable { reason: reason? },
            "refused" => Self::Refused { reason: reason? },
            "not_found" => Self::NotFound { id: text(&json["id"])? },
            "no_reply" => Self::NoReply { index: json["index"].as_u64()?, reason: reason? },
            "unknown" => Self::Unknown,
            _ => return None,
        })
    }
}
