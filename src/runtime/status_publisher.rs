//! Publishes the status of a node, which clients read through `Status`.

use std::sync::Arc;
use std::time::Duration;

use crate::api::config::Config;
use crate::api::recorder::DatagramLabel;
use crate::engine::{DatagramCounters, Engine, EngineStatus, MembersVersion};
use crate::runtime::clock::Moment;
use crate::runtime::mailbox::{LastContact, Mailbox, PublishedMember, PublishedStatus, Responder};
use crate::types::ids::{NodeId, Time};

use super::state_warnings::StateWarnings;

/// Minimum interval between updates of the last contacts if nothing else changes, in microseconds.
const CONTACTS_INTERVAL_US: u64 = 1_000;

/// Publishes the status of one node.
pub(super) struct StatusPublisher<'a> {
    mailbox: &'a Arc<Mailbox>,
    state_warnings: StateWarnings<'a>,
    started_at: Moment,
    /// The time of the last complete update.
    last_update: Option<Time>,
    /// The version of the published members. `None` until this run has published them.
    members_version: Option<MembersVersion>,
    /// The numbers of received and dropped datagrams that the recorder contains, in the order of
    /// `record_datagrams`.
    recorded: [u64; 5],
}

impl<'a> StatusPublisher<'a> {
    /// Creates the publisher of a node. The times of its engine are relative to `started_at`.
    pub(super) fn new(
        mailbox: &'a Arc<Mailbox>,
        config: &'a Config,
        started_at: Moment,
    ) -> StatusPublisher<'a> {
        StatusPublisher {
            mailbox,
            state_warnings: StateWarnings::new(&mailbox.name, config),
            started_at,
            last_update: None,
            members_version: None,
            recorded: [0; 5],
        }
    }

    /// Publishes the current status. Must be called before replies are sent, so that the status
    /// includes the entries of the replies. `force` requests a complete update, even if the last
    /// one is recent.
    pub(super) fn publish(&mut self, engine: &mut Engine<Responder>, force: bool, now: Time) {
        let freshness = engine.state_freshness(now);
        self.state_warnings.report(engine.state_faults(), engine.last_comparison());
        let status = engine.status();
        let role = status.role();
        let moment = |time: Time| self.started_at.plus(Duration::from_micros(time.0));
        let mut published = self.mailbox.published.lock();
        published.publish_entry(engine.newest());
        published.quorum_at = status.quorum_at(now).map(moment);
        let (commit_index, last_index) = (status.commit_index().0, status.last_index().0);
        if !engine.waits_for_commit() {
            published.commit_stalled_at = None;
        } else if commit_index > published.commit_index || published.commit_stalled_at.is_none() {
            published.commit_stalled_at = Some(moment(now));
        }
        published.commit_index = published.commit_index.max(commit_index);
        published.applied_index = engine.applied().0;
        published.faults = engine.state_faults();
        published.different_states = engine.last_comparison().map_or(0, |it| it.different.len());
        if published.snapshot_failure.as_deref() != engine.snapshot_failure() {
            published.snapshot_failure = engine.snapshot_failure().map(str::to_string);
        }
        published.state_fresh_at = freshness.fresh_at.map(moment);
        published.unapplied_commits = freshness.unapplied_commits;
        published.machine_busy_at = engine.machine_busy_at().map(moment);
        published.last_index = last_index;
        published.election_at = status.election_at().map(moment);
        // Programs use new commands when a version has risen, so it must be committed.
        if let Some(versions) = status.versions() {
            published.program_version = published.program_version.max(versions.program);
            published.feature_level = published.feature_level.max(versions.features);
        }
        let is_new_term = published.term != status.term().0;
        let force = force || published.role != role || is_new_term;
        let members_version = Some(status.members_version());
        let members_changed = self.members_version != members_version;
        let vote = status.voted_for();
        let force = force || members_changed || published.vote != vote;
        let is_due = self.last_update.is_none_or(|last| now.since(last) >= CONTACTS_INTERVAL_US);
        if !force && !is_due {
            return;
        }
        self.last_update = Some(now);
        published.role = role;
        published.term = status.term().0;
        published.node_id = status.node_id().0;
        published.cluster = status.cluster_id();
        published.heartbeat = status.heartbeat();
        // The members are copied only if they have changed, because each copy allocates their
        // names.
        let versions = self.members_version.zip(members_version);
        if members_changed && versions.is_some_and(|(old, new)| old.has_same_members(new)) {
            status.update_liveness(published.members.iter_mut().map(|member| &mut member.status));
        } else if members_changed {
            published.members.clear();
            published.members.extend(status.members().map(|status| PublishedMember {
                status,
                last_contact: LastContact::Never,
                suspicion: None,
            }));
        }
        self.members_version = members_version;
        published.fencing_token =
            status.fencing_token().filter(|_| !engine.has_resigned()).map(|index| index.0);
        let leader = status.leader_name();
        if published.leader.as_deref() != leader || is_new_term {
            published.leader = leader.map(str::to_string);
            if leader.is_some() {
                self.mailbox.recorder.record_leader(published.term);
            }
        }
        published.vote = vote;
        let voted_for = vote.and_then(|vote| status.known_name(vote));
        if published.voted_for.as_deref() != voted_for {
            published.voted_for = voted_for.map(str::to_string);
        }
        let wait = status.bootstrap_wait(now);
        published.needs_operator = wait.as_ref().is_some_and(|wait| wait.needs_operator());
        published.waiting_for = wait.map_or_else(Vec::new, |wait| wait.names());
        published.split_from = status.split_from(now);
        publish_contacts(status, &mut published, now, moment);
        drop(published);
        self.record_datagrams(engine.counts());
    }

    fn record_datagrams(&mut self, counts: &DatagramCounters) {
        let totals = [
            (DatagramLabel::Received, counts.received),
            (DatagramLabel::OtherVersion, counts.other_version()),
            (DatagramLabel::OtherSecret, counts.other_secret()),
            (DatagramLabel::Damaged, counts.damaged()),
            (DatagramLabel::Ignored, counts.ignored()),
        ];
        for ((label, total), recorded) in totals.into_iter().zip(&mut self.recorded) {
            self.mailbox.recorder.record_datagrams(label, total - *recorded);
            *recorded = total;
        }
    }
}

/// Publishes when this node last heard from each member, and which members it suspects. A leader
/// also publishes the lag and the round trip time of each member.
fn publish_contacts(
    status: EngineStatus<'_>,
    published: &mut PublishedStatus,
    now: Time,
    moment: impl Fn(Time) -> Moment,
) {
    let (own_id, suspicions) = (status.node_id(), status.suspicions(now));
    for member in &mut published.members {
        let Some(node_id) = member.status.node_id.map(NodeId) else { continue };
        member.last_contact = match status.heard_at(node_id) {
            _ if node_id == own_id => LastContact::Own,
            Some(time) => LastContact::At(moment(time)),
            None => LastContact::Never,
        };
        member.suspicion =
            suspicions(node_id).map(|period| moment(period.start)..moment(period.end));
        let replication = status.replication(node_id);
        member.status.lag_entries = replication.lag_entries;
        member.status.round_trip = replication.round_trip;
    }
}
