//! The state of the protocol that exists only while this node leads.

use std::collections::BTreeMap;

use crate::cluster::detector::FailureDetector;
use crate::cluster::members::autopilot::Autopilot;
use crate::cluster::members::conf_change::LeaderConfChanges;
use crate::types::ids::{Index, NodeId, Time};
use crate::types::membership::versions::ClusterVersions;

use super::Cluster;
use super::fetch_snapshot::FetchSources;
use super::followers::FollowerRecord;
use super::handover::Handovers;
use super::proposals::DuplicateFilter;

/// The decisions of a leader about its members and its log.
#[derive(Clone, Debug)]
pub(super) struct LeaderDuties {
    /// The changes that clients have requested.
    pub(super) conf_changes: LeaderConfChanges,
    /// Progress of the nodes that join, and notices to those that have left.
    pub(super) autopilot: Autopilot,
    pub(super) detector: FailureDetector,
    pub(super) followers: BTreeMap<NodeId, FollowerRecord>,
    pub(super) handovers: Handovers,
    pub(super) fetch_sources: FetchSources,
    /// Whether a follower needed a snapshot in the last flush, and none could be sent.
    pub(super) needs_complete_snapshot: bool,
    /// Finds duplicate proposals.
    pub(super) duplicate_filter: DuplicateFilter,
    /// Whether the leader accepts no proposals, so that the next leader can receive its whole log.
    pub(super) pauses_proposals: bool,
    /// Higher versions that all members support, and since when.
    pub(super) supported_versions: Option<(ClusterVersions, Time)>,
    /// Whether the leader has handled its timeouts, and its members have to be assessed.
    pub(super) is_tick_due: bool,
    /// The index of its last entry with the cluster time, or 0.
    pub(super) last_tick: Index,
}

impl Cluster {
    pub(super) fn on_became_leader(
        &mut self,
        previous_leader: Option<(NodeId, Time)>,
        is_transfer: bool,
        now: Time,
    ) {
        assert!(self.duties.is_none(), "elected again without stepping down");
        let detector = self.new_detector(previous_leader, now);
        self.duties = Some(LeaderDuties {
            conf_changes: LeaderConfChanges::default(),
            autopilot: Autopilot::default(),
            detector,
            followers: BTreeMap::new(),
            handovers: self.new_handovers(is_transfer, now),
            fetch_sources: FetchSources::new(),
            needs_complete_snapshot: false,
            duplicate_filter: DuplicateFilter::default(),
            pauses_proposals: false,
            supported_versions: None,
            is_tick_due: false,
            last_tick: Index(0),
        });
        // The log of a leader contains all committed entries (Raft §5.4).
        if let Some(leader) = self.raft.leader_state() {
            self.check_machine_index(leader.term_start());
        }
        self.recover_commit_index();
    }

    /// Drops the requests for changes when the leader steps down. The nodes that sent them repeat
    /// them to the next leader.
    pub(super) fn on_stepped_down(&mut self) {
        assert!(self.duties.is_some(), "steps down without having led");
        let duties = self.duties.take();
        let pending = duties.and_then(|mut duties| duties.conf_changes.pending.take());
        if let Some(name) = pending.as_ref().and_then(|pending| pending.added_name()) {
            self.drop_pending_join(name);
        }
    }
}
