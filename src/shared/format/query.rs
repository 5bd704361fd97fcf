//! The queries, and the answers to queries and commands.

use serde::{Deserialize, Serialize};

use crate::shared::listing::{JobState, ListedJob, Owner, Structure, StructureKind};

use super::{ClaimId, Text};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Query {
    /// Returns the version and the value, or `None`.
    Get { map: Text, key: Text },
    /// Waits for a `Page` of the changes after the version `after`. The client knows of no key that
    /// was removed up to the version `base`. If both are 0, it gets all keys. `pinned_at` comes from
    /// the previous page, or is 0.
    Changes { map: Text, prefix: Text, after: u64, base: u64, pinned_at: u64 },
    /// Like `Changes`, for one key.
    KeyChanges { map: Text, key: Text, after: u64, base: u64 },
    /// Returns the number of keys.
    Count { map: Text, prefix: Text },
    /// Returns the value of a counter.
    Counter { name: Text },
    /// Returns the number of jobs that are ready or delayed.
    Length { queue: Text },
    /// Returns the `Owner`, or `None`.
    Owner { lock: Text },
    /// Waits until the claim with this ticket is granted. Returns its `ClaimState`, or `None` if it
    /// has ended.
    Claim { id: ClaimId, ticket: u64 },
    /// Waits until the delay of a lock is not `known_ms`, and returns it. The state must contain the
    /// grant of this token.
    Delay { lock: Text, token: u64, known_ms: Option<u64> },
    /// Returns the `Fate` of each claim.
    Fates { ids: Vec<ClaimId> },
    /// Waits for `Revocations` of this client's claims after a number, or for the end of a session.
    Revoked { client: u64, after: u64, session: Option<(Text, u64)> },
    /// Waits until no claim holds a key. Returns `None`, like `Claim`.
    Vacancy { map: Text, key: Text },
    /// Returns the next jobs that were set aside. The list is empty after the last one.
    SetAside { queue: Text, after: u64 },
    /// Returns the next `ListedJob`s after an id. The list is empty after the last one.
    Jobs { queue: Text, state: JobState, after: u64 },
    /// Returns the rest of a key's time to live, or `None`.
    TimeLeft { map: Text, key: Text },
    /// Returns these times for the next keys with a prefix, from `first` on, which has this prefix.
    TimesLeft { map: Text, prefix: Text, first: Text },
    /// Returns the next `Listing`.
    List { after: Option<(StructureKind, Text)> },
}

/// The result of a command or a query. It is written without its kind, which the client knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Answer {
    Number(u64),
    Version(Option<u64>),
    Sum(i64),
    Flag(bool),
    Fate(Fate),
    Fates(Vec<Fate>),
    Revocations(Revocations),
    Item(Option<(u64, Text)>),
    Claim(Option<ClaimState>),
    Outcome(Outcome),
    Page(Page),
    Owner(Option<Owner>),
    Jobs(Vec<Job>),
    ListedJobs(Vec<ListedJob>),
    Times(Vec<(Text, u64)>),
    Listing(Listing),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimState {
    pub ticket: u64,
    /// `None` while it waits.
    pub token: Option<u64>,
    /// Every node attaches it to a reply, because replies are part of the replicated state.
    pub job: Option<Text>,
    /// The number of times that the job has returned.
    pub attempts: u32,
    /// The time that the owner of a lock must wait for the former one.
    pub delay_ms: u64,
    /// `None` unless a job is granted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_id: Option<u64>,
}

/// The reason why another client has ended a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Revocation {
    Broken,
    TakenOver,
    Removed,
}

/// Whether a claim still exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Fate {
    Exists(bool),
    Revoked(Revocation),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    /// Each has a number, in whose order they are.
    pub claims: Vec<(u64, ClaimId, Revocation)>,
    pub has_session_ended: bool,
}

/// The result of a transaction. An `index` is that of the first condition that has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Committed {
        versions: Vec<u64>,
        sums: Vec<i64>,
        /// The ids of the pushed jobs.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        jobs: Vec<u64>,
    },
    Lost {
        index: usize,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Revocation>,
    },
    Conflict {
        index: usize,
        version: Option<u64>,
    },
    /// A prefix has this key.
    NotEmpty {
        index: usize,
        key: Text,
        version: u64,
    },
}

/// A part of the changes of a map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Whether it replaces everything before it.
    pub is_reset: bool,
    /// The arguments of the next query.
    pub after: u64,
    pub base: u64,
    pub has_more: bool,
    pub items: Vec<Change>,
    /// The revision at which the node keeps the further pages, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_at: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub key: Text,
    pub version: u64,
    /// `None` if the key was removed.
    pub value: Option<Text>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Its place in the queue.
    pub number: u64,
    pub value: Text,
    /// The number of times that it has failed.
    pub attempts: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<Box<History>>,
}

/// The facts that most jobs never need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The first number of the job, if it has changed.
    pub id: Option<u64>,
    /// The number of times that it has returned with `End::Interrupted`.
    pub interruptions: u32,
    /// The last error that a worker has reported.
    pub error: Option<Text>,
}

impl Job {
    pub fn id(&self) -> u64 {
        self.history.as_ref().and_then(|history| history.id).unwrap_or(self.number)
    }

    pub fn error(&self) -> Option<&Text> {
        self.history.as_ref()?.error.as_ref()
    }
}

/// A part of the list of all structures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub structures: Vec<Structure>,
    pub has_more: bool,
}
