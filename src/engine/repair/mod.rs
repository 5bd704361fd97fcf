//! Repairs a state that differs from the reference of a comparison (`rsm::comparison`).
//!
//! The node stops applying entries at the verdict, and its requests wait. It fetches a snapshot from a
//! member with the reference, saves its own state, restores the snapshot, and continues after it. This
//! is harmless if the difference was harmless, and heals the state otherwise.
//!
//! | observation | conclusion | the node |
//! |---|---|---|
//! | The restored state has another digest than on its sender, or cannot be restored | The digest depends on the host or the version | is *exempt*: it serves, and no digest causes a repair until it restarts |
//! | It had the same digest, but the next comparison finds that the two differ again | `apply` is not deterministic | is *diverged*: it refuses requests until a comparison finds it equal |
//! | The source does not answer, or the disk is full | none | applies further entries, and requests another comparison |
//!
//! A start that applies commands again may give them another effect, because the program may have
//! changed. So the requests also wait for a comparison after such a start.
//!
//! | module | topic |
//! |---|---|
//! | `fetch`, `offer` | the two ends of the transfer |
//! | `job`, `storage` | the work of the thread of the state machine, and its files |
//! | `start_check` | the comparison after a start |

mod fetch;
mod job;
mod offer;
mod start_check;
mod storage;

use std::sync::Arc;

use crate::cluster::Cluster;
use crate::cluster::wire::state_message::{StateChunk, StateMessage};
use crate::engine::requests::Comparisons;
use crate::engine::snapshot_job::SnapshotRequest;
use crate::rsm::{AppliedState, Comparison};
use crate::types::ids::{Index, NodeId, Time};
use crate::types::snapshot::SnapshotMeta;

use self::fetch::{FetchSettings, Fetcher};

pub(crate) use self::job::{RepairJob, RepairResult};
pub(super) use self::offer::Offer;
pub(super) use self::start_check::StartCheck;
pub(crate) use self::storage::{InMemory, RepairStorage, Spool};

/// Time until a node that still needs a repair requests its next comparison, in microseconds. It doubles
/// after each failure, because each attempt costs the source a snapshot.
const RETRY_US: u64 = 500_000;
const MAX_RETRY_SHIFT: u32 = 6;

/// The results of the repairs since the start of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RepairStatus {
    /// How often the state was replaced.
    pub(crate) count: u64,
    /// The last replacement.
    pub(crate) last: Option<Replacement>,
    /// Why the digests of this node say nothing.
    pub(crate) exemption: Option<String>,
    /// The comparison that has shown that `apply` is not deterministic.
    pub(crate) diverged_at: Option<Index>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replacement {
    /// The name of the source.
    pub(crate) source: String,
    /// The index of its snapshot.
    pub(crate) index: Index,
    /// The path of the replaced state.
    pub(crate) kept_at: Option<String>,
}

/// The end of a job, as far as the engine must react to it.
pub(super) enum RepairEnd {
    Continues,
    Replaced(SnapshotMeta),
    /// The state is unchanged.
    Failed(String),
}

#[derive(Debug)]
pub(super) struct Repair {
    storage: Arc<dyn RepairStorage>,
    settings: FetchSettings,
    fetcher: Option<Fetcher>,
    /// The last comparison whose verdict this node has followed.
    followed: Index,
    /// The members that had its reference.
    sources: Vec<NodeId>,
    /// The source of the last repair, if the digests were equal afterwards and no comparison has followed.
    equal_to: Option<NodeId>,
    /// Whether the state has differed from that of this source again.
    has_relapsed: bool,
    /// Number of attempts that have failed in a row.
    failures: u32,
    /// This node requests no comparison before this time.
    check_at: Time,
    /// Whether it waits for that time.
    is_check_due: bool,
    /// The start of the node, or its last repair.
    state_since: Time,
    status: RepairStatus,
}

impl Repair {
    pub(super) fn new(
        storage: Arc<dyn RepairStorage>,
        retry_us: u64,
        bytes_per_second: Option<u64>,
        now: Time,
    ) -> Repair {
        Repair {
            storage,
            settings: FetchSettings { retry_us, bytes_per_second },
            fetcher: None,
            followed: Index(0),
            sources: Vec::new(),
            equal_to: None,
            has_relapsed: false,
            failures: 0,
            check_at: Time(0),
            is_check_due: false,
            state_since: now,
            status: RepairStatus::default(),
        }
    }

    pub(super) fn status(&self) -> &RepairStatus {
        &self.status
    }

    /// Returns since when the node counts as up, for the choice of the reference. A repair counts as a
    /// start. Otherwise two voters that have started together could take turns as the reference.
    pub(super) fn state_since(&self) -> Time {
        self.state_since
    }

    /// Returns since when this node fetches a snapshot. It applies no entries meanwhile.
    pub(super) fn fetching_since(&self) -> Option<Time> {
        self.fetcher.as_ref().map(|fetcher| fetcher.started_at)
    }

    /// Starts a repair or ends the refusal if a comparison requires this. Requests a comparison if only
    /// another one can decide. `may_start` is false while the state machine cannot save its state.
    pub(super) fn follow_comparisons<T>(
        &mut self,
        cluster: &Cluster,
        comparisons: &mut Comparisons<T>,
        state: &AppliedState,
        may_start: bool,
        now: Time,
    ) {
        self.is_check_due = false;
        if self.fetcher.is_some() {
            return;
        }
        if may_start
            && let Some(comparison) = comparisons.decided().filter(|it| it.index > self.followed)
        {
            self.follow_verdict(cluster, comparison, state.index, now);
        }
        // If the nodes with the reference have ended, another one must serve.
        let is_orphaned = self.status.diverged_at.is_some()
            && self.sources.iter().all(|source| is_gone(cluster, *source));
        let needs_check = state.faults.diverged_at.is_some() || is_orphaned;
        if needs_check && self.fetcher.is_none() && !comparisons.awaits_verdict() {
            self.is_check_due = now < self.check_at;
            if !self.is_check_due {
                comparisons.request_check(state.index);
                self.check_at = now.plus(RETRY_US);
            }
        }
    }

    fn follow_verdict(
        &mut self,
        cluster: &Cluster,
        comparison: &Comparison,
        applied: Index,
        now: Time,
    ) {
        let me = cluster.raft().me().node_id;
        self.followed = comparison.index;
        self.sources = comparison.sources().collect();
        let equal_to = self.equal_to.take();
        if !comparison.needs_repair(me) {
            self.status.diverged_at = None;
            self.failures = 0;
            return;
        }
        // A difference from another node than the last source may only show that this source was wrong.
        let differs_again = equal_to.is_some_and(|source| comparison.has_reference(source));
        let was_diverged = self.status.diverged_at.is_some();
        self.has_relapsed = (differs_again || was_diverged) && !comparison.is_ordered(me);
        // Learners do not talk to each other, so the voters come first.
        let mut sources = self.sources.clone();
        let is_voter = |source: NodeId| cluster.members().is_some_and(|it| it.is_voter(source));
        sources.sort_by_key(|source| (is_gone(cluster, *source), !is_voter(*source)));
        self.start(sources[self.failures as usize % sources.len()], applied, now);
    }

    /// Starts to fetch a snapshot that covers `min_index`.
    pub(super) fn start(&mut self, source: NodeId, min_index: Index, now: Time) {
        self.fetcher = Some(Fetcher::new(source, min_index, self.settings, now));
    }

    /// Sends the request that is due. Returns the reason if the transfer has failed.
    pub(super) fn send(&mut self, cluster: &mut Cluster, now: Time) -> Option<String> {
        let fetcher = self.fetcher.as_mut()?;
        let source = fetcher.source;
        if fetcher.is_source_silent(now) {
            return Some(format!("{} does not answer", cluster.name_of(source)));
        }
        if let Some(fetch) = fetcher.next_request(now) {
            cluster.send_state_message(source, StateMessage::Fetch(fetch));
        }
        None
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        match &self.fetcher {
            Some(fetcher) => fetcher.deadline(),
            None => self.is_check_due.then_some(self.check_at),
        }
    }

    /// Returns the transfer from this member, if it waits for an answer.
    fn asking(&mut self, from: NodeId) -> Option<&mut Fetcher> {
        self.fetcher.as_mut().filter(|fetcher| fetcher.source == from && fetcher.is_asking())
    }

    pub(super) fn is_asking(&mut self, from: NodeId) -> bool {
        self.asking(from).is_some()
    }

    pub(super) fn on_not_ready(&mut self, from: NodeId, now: Time) {
        if let Some(fetcher) = self.asking(from) {
            fetcher.on_not_ready(now);
        }
    }

    pub(super) fn on_chunk(&mut self, from: NodeId, chunk: StateChunk, now: Time) {
        if let Some(fetcher) = self.asking(from) {
            fetcher.on_chunk(chunk, now);
        }
    }

    /// Returns the job that stores the last chunk, if one has arrived.
    pub(super) fn take_store_job(&mut self) -> Option<RepairJob> {
        let step = self.fetcher.as_mut()?.take_store_step()?;
        Some(RepairJob { storage: Arc::clone(&self.storage), step })
    }

    /// Returns the snapshot if all of it is stored.
    pub(super) fn complete(&self) -> Option<SnapshotMeta> {
        self.fetcher.as_ref()?.complete()
    }

    /// Returns the job that replaces the state, if the snapshot is complete.
    pub(super) fn take_replace_job(&mut self, own: SnapshotRequest) -> Option<RepairJob> {
        let step = self.fetcher.as_mut()?.take_replace_step(own)?;
        Some(RepairJob { storage: Arc::clone(&self.storage), step })
    }

    pub(super) fn on_result(
        &mut self,
        cluster: &Cluster,
        result: RepairResult,
        now: Time,
    ) -> RepairEnd {
        let fetcher = self.fetcher.as_mut().expect("a repair lasts until the end of its job");
        let source = fetcher.source;
        let (id, expected_digest) = fetcher.snapshot.expect("each job follows a chunk");
        let name = cluster.name_of(source);
        match result {
            RepairResult::Stored(download) => {
                fetcher.on_stored(download, now);
                RepairEnd::Continues
            }
            RepairResult::Replaced { digest, kept_at } => {
                let is_equal = digest.zip(expected_digest).map(|(own, expected)| own == expected);
                if is_equal == Some(false) {
                    self.status.exemption = Some(format!(
                        "the state of {name} has another hash on this node, so the hash depends on \
                         the host or on the version of the program"
                    ));
                }
                let is_verified = is_equal == Some(true);
                self.equal_to = is_verified.then_some(source);
                self.status.diverged_at = match std::mem::take(&mut self.has_relapsed) {
                    true if is_verified => self.status.diverged_at.or(Some(self.followed)),
                    _ => None,
                };
                self.state_since = now;
                self.status.count += 1;
                self.status.last = Some(Replacement { source: name, index: id.index, kept_at });
                self.failures = 0;
                self.fetcher = None;
                RepairEnd::Replaced(id)
            }
            RepairResult::Impossible(reason) => {
                self.status.exemption =
                    Some(format!("its repair from {name} has failed: {reason}"));
                self.status.diverged_at = None;
                RepairEnd::Failed(reason)
            }
            RepairResult::Failed(reason) => RepairEnd::Failed(reason),
        }
    }

    /// Ends a repair, because a snapshot of the leader replaces the state.
    pub(super) fn cancel(&mut self) {
        self.fetcher = None;
        self.equal_to = None;
        self.has_relapsed = false;
    }

    /// Ends a repair without a new state.
    pub(super) fn give_up(&mut self, now: Time) {
        self.cancel();
        self.check_at = now.plus(RETRY_US << self.failures.min(MAX_RETRY_SHIFT));
        self.failures += 1;
    }
}

/// Returns whether a node is down, or no longer a member.
pub(super) fn is_gone(cluster: &Cluster, node_id: NodeId) -> bool {
    let member = cluster.members().and_then(|members| members.member(node_id));
    member.is_none_or(|member| cluster.liveness().get(&member.name).is_some_and(|it| !it.up))
}
