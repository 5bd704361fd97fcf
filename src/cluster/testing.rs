//! Private values of a cluster for the simulator, and accessors and planted bugs for tests.

use super::BacklogLimit;
use super::peers::PeerConfig;
use super::{Cluster, ClusterConfig, Failure};
use crate::raft::RaftConfig;
use crate::types::membership::versions::SupportedVersions;

impl ClusterConfig {
    /// Returns the settings of a node with the default config, for tests and simulations.
    pub fn with_defaults(own: PeerConfig, others: Vec<PeerConfig>) -> ClusterConfig {
        ClusterConfig {
            own,
            others,
            lost_log: None,
            unix_start_us: None,
            cluster_name: None,
            versions: SupportedVersions::default(),
            max_feature_level: None,
            failure_timeout_us: Some(200_000),
            sees_closed_ports: false,
            bootstrap_by_majority: false,
            may_bootstrap: true,
            awaits_bootstrap_request: false,
            listen_us: 0,
            is_volatile: false,
            has_machine: false,
            machine_kind: None,
            initial_state: None,
            decoder: None,
            priority: crate::types::membership::DEFAULT_PRIORITY,
            tags: Default::default(),
            is_worker: false,
            answers_strangers: false,
            accepts_joins: false,
            remove_after_us: None,
            unapplied: BacklogLimit::DEFAULT,
            raft: RaftConfig {
                message_bytes: crate::raft::entries::MESSAGE_BYTES.get(),
                tail_entries: 10_000,
                heartbeat_us: 30_000,
                election_timeout_us: (150_000, 300_000),
                snapshot_bytes_per_second: None,
            },
        }
    }
}

impl Cluster {
    /// Returns the violation that stopped this node, or that is being verified.
    pub fn suspected_failure(&self) -> Option<&Failure> {
        self.failure().or(self.lost_log.open.as_ref().map(|dispute| &dispute.failure))
    }

    pub fn config(&self) -> &ClusterConfig {
        &self.cx.config
    }

    pub fn backlog_limit(&self) -> BacklogLimit {
        self.cx.config.unapplied
    }

    /// Returns the number of messages that wait for a write.
    pub fn awaiting_write_len(&self) -> usize {
        self.cx.outbox.awaiting_write.len()
    }
}

#[cfg(test)]
mod for_tests {
    use std::collections::{BTreeMap, VecDeque};
    use std::hash::{Hash, Hasher};

    use crate::cluster::context::{Context, members_payload};
    use crate::cluster::detector::FailureDetector;
    use crate::cluster::members::autopilot::Autopilot;
    use crate::cluster::wire::message::Envelope;
    use crate::cluster::wire::outbox::{MAX_AWAITING_WRITE, OutboundMessage, Outbox, Ready};
    use crate::cluster::{Cluster, Failure, InputError, handover};
    use crate::raft::Raft;
    use crate::types::ids::{NodeId, Time, WriteNumber};
    use crate::types::membership::{Membership, RecordedConfChange};

    /// Accessors.
    impl Cluster {
        /// Like `receive_from`, for a message whose sender has not been looked up yet.
        pub fn receive(&mut self, envelope: Envelope, now: Time) -> Result<(), InputError> {
            let sender = self.find_sender(envelope.cluster, envelope.from, envelope.to);
            self.receive_from(sender, envelope, now)
        }

        pub fn cx(&self) -> &Context {
            &self.cx
        }

        pub fn cx_mut(&mut self) -> &mut Context {
            &mut self.cx
        }

        pub fn test_tick_peers(&mut self, now: Time) {
            self.tick_peers(now);
        }

        pub fn set_quorum_at(&mut self, at: Time) {
            self.cx.raft.last_quorum_at = Some(at);
        }

        pub fn machine_busy_since(&self) -> Option<Time> {
            self.stalls.machine_busy_since
        }

        pub fn log_syncs(&self) -> u64 {
            self.stalls.log_syncs
        }

        /// Pauses the proposals of a leader until its next heartbeat.
        pub fn pause_proposals(&mut self, pauses: bool) {
            assert!(self.cx.raft.leads(), "only a leader pauses proposals");
            match pauses {
                true => {
                    self.cx.handover.start(handover::Reason::Stall, NodeId(0), Time(0), Time(0))
                }
                false => self.cx.handover.end(handover::Reason::Stall),
            }
        }

        pub fn append_members(&mut self, next: Membership) {
            self.members.append_members(&mut self.cx, next);
        }

        pub fn may_start_change(&self) -> bool {
            self.members.may_start_change(&self.cx)
        }

        pub fn has_pending_change(&self) -> bool {
            self.members.conf_changes.pending.is_some()
        }

        pub fn successor(&self, now: Time) -> Option<NodeId> {
            self.succession.successor(&self.cx, self.members.requested_leader(&self.cx), now)
        }

        pub fn has_whole_log(&self, follower: NodeId) -> bool {
            handover::has_whole_log(&self.cx.raft, follower)
        }

        pub fn has_working_machine(&self, follower: NodeId) -> bool {
            self.succession.has_working_machine(&self.cx, follower)
        }

        /// Returns whether any topic keeps data about this follower.
        pub fn remembers_follower(&self, follower: NodeId) -> bool {
            self.lost_log.followers.contains_key(&follower)
                || self.snapshots.denied.contains(&follower)
                || self.succession.working.contains(&follower)
        }

        pub fn set_unstored_bytes(&mut self, bytes: usize) {
            self.snapshots.unstored_bytes = bytes;
        }
    }

    /// The state space exploration.
    impl Cluster {
        /// Accepts rejections with any number. The limit only excludes forged ones.
        pub fn accept_all_rejections(&mut self) {
            self.lost_log.followers.values_mut().for_each(|it| it.last_append_seq = u64::MAX);
        }

        /// Limits the numbers of the acknowledgements to those of the last appends that were sent.
        pub fn limit_acknowledged_seqs(&mut self, last_sent: &BTreeMap<NodeId, u64>) {
            for (member, follower) in &mut self.lost_log.followers {
                let last_sent = last_sent.get(member).copied().unwrap_or(0);
                follower.acknowledged.seq = follower.acknowledged.seq.min(last_sent);
            }
        }

        pub fn drop_removed_notices(&mut self) {
            self.members.autopilot.drop_removed_notices();
        }

        /// Hashes the state of the topics that can affect an exploration. The pattern lists all
        /// topics, so that each new one requires a decision.
        pub fn hash_topics(&self, hasher: &mut impl Hasher) {
            let Cluster {
                cx,
                handshake: _,
                bootstrap: _,
                members,
                removal,
                joins: _,
                detector: _,
                standing: _,
                proposals: _,
                snapshots,
                stalls: _,
                succession,
                closed_ports: _,
                lost_log,
                splits: _,
                diagnostics: _,
                is_processing_events: _,
            } = self;
            assert!(members.conf_changes.is_idle(), "the model has no configuration changes");
            (removal.notice, &members.autopilot, &succession.working).hash(hasher);
            for node_id in cx.raft.leader_state().into_iter().flat_map(|it| it.progress().keys()) {
                lost_log
                    .followers
                    .get(node_id)
                    .copied()
                    .unwrap_or_default()
                    .acknowledged
                    .hash(hasher);
                snapshots.denied.contains(node_id).hash(hasher);
            }
        }
    }

    /// Planted bugs, as in `raft::testing`.
    impl Cluster {
        pub fn raft_mut(&mut self) -> &mut Raft {
            &mut self.cx.raft
        }

        /// Appends a membership, even if this is not allowed now.
        pub fn bug_changes_members_early(&mut self, next: Membership) {
            assert!(next.is_valid(), "an invalid membership: {next:?}");
            self.cx.raft.bug_appends_any_conf(members_payload(next));
        }

        /// Carries out the same request at each step.
        pub fn bug_repeats_a_request(&mut self) {
            if let Some(mut members) =
                self.members().filter(|_| self.cx.raft.may_change_members()).cloned()
            {
                let index = self.cx.raft.log().last_index().next();
                members.history.add(RecordedConfChange { from: self.cx.raft.me(), id: 1, index });
                self.cx.raft.propose(members_payload(members)).expect("this node leads");
            }
        }

        /// Replaces a voter by another node id in a single change.
        pub fn bug_replaces_voter_in_one_change(&mut self) {
            if !self.cx.raft.may_change_members() {
                return;
            }
            let (me, mut members) = (self.cx.raft.me().node_id, self.members().cloned());
            let others = members.iter_mut().flat_map(|members| &mut members.members);
            let mut voters = others.filter(|m| m.is_voter() && m.node_id != Some(me));
            if let Some(voter) = voters.next() {
                voter.node_id = Some(NodeId(7));
                if let Some(members) = members {
                    self.bug_changes_members_early(members);
                }
            }
        }

        /// Forgets which members are up.
        pub fn bug_forgets_liveness(&mut self) {
            self.detector.liveness = Default::default();
        }

        /// Calls a planted bug of the failure detector.
        pub fn bug_in_detector(&mut self, bug: fn(&mut FailureDetector)) {
            if let Some(detector) = &mut self.detector.leading {
                bug(detector);
            }
        }

        /// Stops a leader although safety is not violated.
        pub fn bug_reports_false_violation(&mut self) {
            if self.cx.raft.leads() {
                self.cx.failure = Some(Failure::TermsExhausted);
            }
        }

        /// Keeps more messages that wait for the disk than the limit allows.
        pub fn bug_keeps_all_awaiting_messages(&mut self) {
            let waiting = &mut self.cx.outbox.awaiting_write;
            if let Some(first) = waiting.front().cloned() {
                waiting.extend(std::iter::repeat_n(first, MAX_AWAITING_WRITE.get()));
            }
        }
    }

    impl Outbox {
        /// Returns the messages that wait for a write. All other messages and all results must have
        /// been taken.
        pub fn awaiting_write(&self) -> &VecDeque<(WriteNumber, OutboundMessage)> {
            let Ready { messages, reads, changes, .. } = &self.ready;
            assert!(messages.is_empty() && reads.is_empty(), "some output was not processed");
            assert!(changes.is_empty(), "the model has no configuration changes");
            &self.awaiting_write
        }
    }

    impl Ready {
        /// Returns whether there is no output.
        pub fn is_empty(&self) -> bool {
            let Ready {
                messages,
                write,
                truncated,
                assembled,
                reads,
                changes,
                lookups,
                trace,
                state_messages,
            } = self;
            messages.is_empty()
                && write.is_none()
                && truncated.is_none()
                && assembled.is_none()
                && reads.is_empty()
                && changes.is_empty()
                && lookups.is_empty()
                && trace.is_empty()
                && state_messages.is_empty()
        }
    }

    impl FailureDetector {
        /// A planted bug: forgets which suspicions wait for confirmation.
        pub fn bug_forgets_confirming_rounds(&mut self) {
            self.members.values_mut().for_each(|health| health.confirming_round = None);
        }

        /// A planted bug: forgets how long members have been reachable.
        pub fn bug_forgets_steady_members(&mut self) {
            self.members.values_mut().for_each(|health| health.steady_since = None);
        }
    }

    impl Autopilot {
        /// For the state space exploration: drops all notices.
        pub fn drop_removed_notices(&mut self) {
            self.removed_notices.clear();
        }
    }
}
