//! The commands and queries of format 1, which all releases read.

use serde::de::{Deserialize, Deserializer, Error};
use serde::ser::{Serialize, Serializer};
use serde_json::{Value, from_value};

use super::v2::Change;
use super::{ClaimId, Text, check_lengths, v2};

variants! {
    pub enum Action in_order {
        /// Sets or removes a key if it has the expected version, where 0 means that it is missing.
        /// Replies with the new version, or `null` if nothing has changed.
        "write" => Write {
            map: Text,
            key: Text,
            value: Option<Text>,
            expected: Option<u64>,
            ttl_ms: Option<u64>,
        },
        /// Replies with the sum.
        "add" => Add { counter: Text, amount: i64 },
        /// Replies with the number of the job.
        "push" => Push { queue: Text, job: Text },
        /// Replies with the number of the member's session, which lasts until its next liveness
        /// change.
        "join" => Join { member: Text },
        /// Waits for a lock. Replies with the `ClaimState`.
        "lock" => Lock { id: ClaimId, name: Text, holder: Holder },
        /// Waits for a job, which returns to its place without counting an attempt. Replies with the
        /// `ClaimState`.
        "take" => Take { id: ClaimId, queue: Text, holder: Holder },
        /// Starts the lease again. Replies whether the claim exists.
        "renew" => Renew { id: ClaimId },
        /// Ends a claim. Its job returns to the queue unless it is done. Replies whether it existed.
        "release" => Release { id: ClaimId, is_done: bool },
    }
}

impl Action {
    pub(super) fn check_limits(&self) -> Result<(), String> {
        match self {
            Action::Write { map, key, value, .. } => check_lengths(map, Some(key), value.as_ref()),
            Action::Push { queue, job } => check_lengths(queue, None, Some(job)),
            Action::Add { counter: name, .. }
            | Action::Join { member: name }
            | Action::Lock { name, .. }
            | Action::Take { queue: name, .. } => check_lengths(name, None, None),
            Action::Renew { .. } | Action::Release { .. } => Ok(()),
        }
    }
}

variants! {
    pub enum Query in_order {
        /// Returns `[version, value]` or `null`.
        "get" => Get { map: Text, key: Text },
        /// Like `v2::Query::Changes`, for a whole map or one key. The fields of the page are in order.
        "changes" => Changes { map: Text, key: Option<Text>, after: u64, base: u64 },
        "counter" => Counter { name: Text },
        /// Returns the number of jobs that are ready or delayed.
        "length" => Length { queue: Text },
        /// Returns `[token, member or null]` or `null`.
        "owner" => Owner { lock: Text },
        /// Waits until the claim with this ticket has another token. Returns its `ClaimState`, or
        /// `null` if it has ended.
        "claim" => Claim { id: ClaimId, ticket: u64, token: Option<u64> },
        /// Waits until the request times out. It is the timer of a client, which has no async runtime.
        "pause" => Pause {},
    }
}

impl From<Query> for super::Query {
    fn from(query: Query) -> super::Query {
        super::Message::V1(query)
    }
}

/// The fields of a `v2::Page`, up to its items.
pub type Page = (bool, u64, u64, bool, Vec<Change>);

/// A claim that exists: its ticket, its token if it is granted, and then its job if it has one.
pub type ClaimState = (u64, Option<u64>, Option<Text>);

/// `[name, session]` for a member, and a number for a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder(pub v2::Holder);

impl Serialize for Holder {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            v2::Holder::Member { name, session } => (name, session).serialize(serializer),
            v2::Holder::Lease { ttl_ms } => ttl_ms.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Holder {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Holder, D::Error> {
        let holder = Value::deserialize(deserializer)?;
        if let Some(ttl_ms) = holder.as_u64() {
            return Ok(Holder(v2::Holder::Lease { ttl_ms }));
        }
        let (name, session) = from_value(holder).map_err(D::Error::custom)?;
        Ok(Holder(v2::Holder::Member { name, session }))
    }
}
