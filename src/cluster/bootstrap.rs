//! Bootstraps or joins a cluster, or leaves one that cannot elect a leader. The rules are in
//! `membership::peers::bootstrap`.

use crate::cluster::peers::{BootstrapStatus, Prospect};
use crate::cluster::wire::membership::Bootstrapped;
use crate::types::ids::{ClusterId, Index, Term, Time};
use crate::types::membership::{Member, Membership};

use crate::cluster::trace::{BootstrapWait, TraceEvent, TraceLevel};
use crate::cluster::wire::message::Message;
use crate::raft::StepError;
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};

use super::memberships::members_payload;
use super::{Cluster, Failure, InputError, ObsoleteLog};

/// Limits of the interval at which an uninitialized node logs what it waits for, in microseconds. In
/// between, the interval doubles each time.
const MIN_WAITING_LOG_INTERVAL_US: u64 = 2_500_000;
const MAX_WAITING_LOG_INTERVAL_US: u64 = 600_000_000;
/// Delay of the first of these log lines. A normal start of all nodes takes less time.
const WAITING_LOG_DELAY_US: u64 = 500_000;

impl Cluster {
    /// Logs regularly what this uninitialized node waits for.
    pub(super) fn report_bootstrap_wait(&mut self, now: Time) {
        if now < self.reported.next_wait_log_at {
            return;
        }
        let is_first = self.reported.next_wait_log_at == self.peers.started_at();
        // Different config files have already been reported.
        let is_reported =
            |wait: &BootstrapWait| matches!(wait, BootstrapWait::ForSameVoters { .. });
        if !is_first && let Some(wait) = self.bootstrap_wait(now).filter(|wait| !is_reported(wait))
        {
            self.trace(TraceLevel::Changes, || TraceEvent::Waiting(wait));
        }
        let waited_us = now.since(self.peers.started_at());
        let interval_us = match is_first {
            true => WAITING_LOG_DELAY_US,
            false => waited_us.clamp(MIN_WAITING_LOG_INTERVAL_US, MAX_WAITING_LOG_INTERVAL_US),
        };
        self.reported.next_wait_log_at = now.plus(interval_us);
        self.report_missing_voters(now);
        if !is_first {
            self.report_forbidden_bootstrap(now);
        }
    }

    /// Returns what this node waits for. Returns `None` if it belongs to a cluster, or creates one
    /// now.
    pub fn bootstrap_wait(&self, now: Time) -> Option<BootstrapWait> {
        if self.raft.hard_state().cluster.is_some() {
            return None;
        }
        match self.bootstrap_status(now) {
            BootstrapStatus::Here(_) => None,
            BootstrapStatus::By(name) => Some(BootstrapWait::ForBootstrapNode(name)),
            BootstrapStatus::Missing(names)
            | BootstrapStatus::Unsure(names)
            | BootstrapStatus::Without(names) => Some(BootstrapWait::ForVoters(names)),
            BootstrapStatus::Remembered(names) => Some(BootstrapWait::ForAdmission(names)),
            BootstrapStatus::Forbidden(names) => Some(BootstrapWait::ForExistingCluster(names)),
            BootstrapStatus::MachinesDiffer(names) => Some(BootstrapWait::ForSameMachine(names)),
            BootstrapStatus::FilesDiffer(names) => Some(self.waiting_for_same_voters(names)),
        }
    }

    pub(super) fn waiting_for_same_voters(&self, names: Vec<String>) -> BootstrapWait {
        let nodes = self.config.others.iter().chain([&self.config.own]);
        let mut voters: Vec<String> =
            nodes.filter(|node| node.voter).map(|node| node.name.clone()).collect();
        voters.sort();
        BootstrapWait::ForSameVoters { names, voters }
    }

    /// Bootstraps the cluster if this node is ready and responsible for it.
    pub(super) fn try_bootstrap(&mut self, now: Time) {
        if self.raft.hard_state().cluster.is_some() {
            return;
        }
        match self.bootstrap_status(now) {
            BootstrapStatus::Here(members) => self.bootstrap(members, now),
            BootstrapStatus::Unsure(names) => self.peers.challenge_named(&names, now),
            BootstrapStatus::Without(_) => {}
            BootstrapStatus::FilesDiffer(names) => self.report_different_voters(&names),
            BootstrapStatus::By(_)
            | BootstrapStatus::Missing(_)
            | BootstrapStatus::Forbidden(_)
            | BootstrapStatus::MachinesDiffer(_)
            | BootstrapStatus::Remembered(_) => self.peers.end_round(),
        }
    }

    pub(super) fn bootstrap_status(&self, now: Time) -> BootstrapStatus {
        let (node_id, voters) = (self.raft.me().node_id, self.voters_in_file);
        match self.peers.bootstrap_status(&self.config.own, node_id, voters, self.settings(), now) {
            BootstrapStatus::Here(members) => match self.missing_lost_voters() {
                missing if missing.is_empty() => BootstrapStatus::Here(members),
                missing => BootstrapStatus::Missing(missing),
            },
            status => status,
        }
    }

    /// Returns the voters in the log that this node has lost, except for those that have lost their
    /// logs as well. They still have a cluster, so this node must not create another one. The other
    /// conditions of the bootstrap do not prevent this if its config file does not name them.
    fn missing_lost_voters(&self) -> Vec<String> {
        let voters = self.config.lost_log.iter().flat_map(|log| log.members.voters());
        let others = voters.filter(|voter| voter.name != self.config.own.name);
        let has_lost_log = |name: &str| {
            let peer = self.peers.by_name(name);
            peer.is_some_and(|peer| peer.verified.is_some() && peer.is_uninitialized)
        };
        others.filter(|voter| !has_lost_log(&voter.name)).map(|voter| voter.name.clone()).collect()
    }

    fn bootstrap(&mut self, members: Vec<Member>, now: Time) {
        assert!(self.config.may_bootstrap, "the config forbids the bootstrap");
        let cluster = ClusterId(self.raft.random().secure.next_nonzero());
        self.trace(TraceLevel::Changes, || TraceEvent::Bootstrapped(cluster));
        let members = Membership::new(cluster, members);
        let known = members.voters().filter(|voter| voter.node_id.is_some()).count();
        assert!(known >= members.majority(), "a new cluster without a majority: {members:?}");
        let is_complete = known == members.voters().count();
        assert!(
            is_complete || self.config.bootstrap_by_majority,
            "voters are missing: {members:?}"
        );
        let versions = self.common_versions(&members, now).expect("the voters are verified");
        self.join_cluster(cluster, Some(Membership { versions, ..members }), now);
        // All nodes know that there is no leader, so it would be useless to wait for the election
        // timeout.
        self.raft.campaign(now);
        self.process_events(now);
    }

    /// Sends the bootstrap record to an uninitialized voter whose node id is in the record. The peer
    /// then joins the cluster and can vote. Its vote may be needed to elect a leader, who can send it
    /// entries or a snapshot. If the record is compacted, or if the peer was missing at the
    /// bootstrap, sends the current membership.
    pub(super) fn send_bootstrap_record(&mut self, position: usize) {
        let peer = &self.peers.peers()[position];
        let Some(instance) = peer.verified.filter(|_| peer.is_uninitialized) else { return };
        let has_vote = |members: &&Membership| members.is_voter(instance.node_id);
        let record = self.bootstrap_record().filter(has_vote).map(|record| (true, record));
        let current = self.members().filter(has_vote).map(|members| (false, members));
        if let Some((first, members)) = record.or(current) {
            let record = Bootstrapped { first, members: members.clone() };
            self.send(instance.node_id, Message::Bootstrapped(record));
        }
    }

    pub(super) fn send_bootstrap_record_to_all(&mut self) {
        for position in 0..self.peers.peers().len() {
            self.send_bootstrap_record(position);
        }
    }

    /// Returns the bootstrap record if the log contains it.
    fn bootstrap_record(&self) -> Option<&Membership> {
        match self.raft.log().entry(Index(1))? {
            LogEntry {
                term: Term(0),
                payload: Payload::Internal(InternalEntry::Members(record)),
            } => Some(record),
            _ => None,
        }
    }

    /// Handles a bootstrap record, or the current membership if the record is compacted.
    pub(super) fn on_bootstrapped(
        &mut self,
        cluster: ClusterId,
        m: Bootstrapped,
        now: Time,
    ) -> Result<(), InputError> {
        if m.members.cluster != cluster || cluster.0 == 0 {
            return Err(StepError::Malformed.into());
        }
        // The record becomes entry 1, so it must not name a later change.
        if m.first && m.members.history.last_index() > Index(1) {
            return Err(StepError::Malformed.into());
        }
        if self.is_foreign(cluster) {
            return Err(InputError::ForeignCluster);
        }
        if !m.members.is_member(self.raft.me().node_id) {
            return Err(InputError::WrongInstance);
        }
        if self.raft.log().is_empty() {
            self.join_cluster(cluster, m.first.then_some(m.members), now);
            self.raft.reset_election_timer(now);
        }
        Ok(())
    }

    /// Checks the cluster of a message that was sent to this node instance. An uninitialized node
    /// joins the cluster: other nodes send it such messages only if their membership contains its
    /// node id.
    pub(super) fn check_cluster(
        &mut self,
        cluster: ClusterId,
        now: Time,
    ) -> Result<(), InputError> {
        match self.raft.hard_state().cluster {
            _ if cluster.0 == 0 => Err(StepError::Malformed.into()),
            Some(own) if own == cluster => Ok(()),
            Some(_) => Err(InputError::ForeignCluster),
            None => {
                self.join_cluster(cluster, None, now);
                Ok(())
            }
        }
    }

    /// Joins a cluster. If the bootstrap record is known, the log starts with it.
    fn join_cluster(&mut self, cluster: ClusterId, record: Option<Membership>, now: Time) {
        let is_new = self.raft.hard_state().cluster.is_none();
        self.peers.on_joined(cluster);
        if let Some(record) = &record {
            assert!(record.cluster == cluster, "the bootstrap record of another cluster");
            assert!(record.history.last_index() <= Index(1), "the bootstrap record names a change");
        }
        self.raft.join_cluster(cluster, record.map(members_payload));
        self.process_events(now);
        if is_new {
            self.trace(TraceLevel::Changes, || TraceEvent::Joined(cluster));
        }
    }

    /// Leaves a cluster that never had a leader and cannot elect one. If the cluster may have had a
    /// leader, only logs a warning. See the section "Clusters that cannot elect a leader" in
    /// `membership::peers::bootstrap`.
    pub(super) fn leave_hopeless_cluster(&mut self) {
        match self.prospect() {
            Prospect::Open => {}
            Prospect::Failed => {
                assert!(
                    self.raft.log().last_term() == Term(0),
                    "leaves a cluster that had a leader"
                );
                let cluster = self.raft.hard_state().cluster.unwrap_or_default();
                self.fail(Failure::LogObsolete(ObsoleteLog::NeverLed(cluster)));
            }
            Prospect::Lost(names) => {
                if !names.is_empty() && !self.reported.hopeless_cluster {
                    self.reported.hopeless_cluster = true;
                    self.warn(format!(
                        "cannot take part: its cluster has no majority, because {} belong to \
                         another cluster. Its log contains no client entries. To join the others, \
                         stop this node, delete its data directory, and start it again",
                        names.join(", ")
                    ));
                }
            }
        }
    }

    /// Returns whether the cluster of this node can still elect its first leader. The result is
    /// also `Open` if the log does not consist of the bootstrap record alone, if a leader is known,
    /// or if this node is not a voter.
    fn prospect(&self) -> Prospect {
        let is_only_entry = self.raft.log().last_index() == Index(1);
        let Some(record) = self.bootstrap_record().filter(|_| is_only_entry) else {
            return Prospect::Open;
        };
        let own = self.raft.me().node_id;
        if !record.is_voter(own) || self.raft.leader().is_some() {
            return Prospect::Open;
        }
        // A vote raises the term.
        self.peers.prospect(record, own, self.raft.term() > Term(0))
    }
}
