//! Publishes the status of a node, which clients read through `Status`.

use std::sync::Arc;
use std::time::Duration;

use crate::api::config::Config;
use crate::api::recorder::DatagramLabel;
use crate::client::queue::Responder;
use crate::engine::{DatagramCounters, Engine, EngineStatus, MembersVersion};
use crate::runtime::clock::Moment;
use crate::runtime::mailbox::Mailbox;
use crate::runtime::published::{Published, PublishedContact};
use crate::types::ids::{NodeId, Time};

use super::state_warnings::StateWarnings;
use super::token_waits::Token;

/// Minimum interval between updates of the last contacts if nothing else changes, in microseconds.
const CONTACTS_INTERVAL_US: u64 = 1_000;

/// Publishes the status of one node.
pub(super) struct StatusPublisher<'a> {
    mailbox: &'a Arc<Mailbox>,
    state_warnings: StateWarnings<'a>,
    started_at: Moment,
    request_timeout_us: u64,
    token: Token,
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
            request_timeout_us: config.settings().request_timeout_us,
            token: None,
            last_update: None,
            members_version: None,
            recorded: [0; 5],
        }
    }

    /// Returns the published fencing token.
    pub(super) fn token(&self) -> Token {
        self.token
    }

    /// Publishes the current status. Must be called before replies are sent, so that the status
    /// includes the entries of the replies. `force` requests a complete update, even if the last
    /// one is recent.
    pub(super) fn publish(&mut self, engine: &mut Engine<Responder>, force: bool, now: Time) {
        let freshness = engine.state_freshness(now);
        self.state_warnings.report(engine.state_report(), engine.last_comparison());
        let view = engine.status();
        let role = view.role();
        let moment = |time: Time| self.started_at.plus(Duration::from_micros(time.0));
        let mut published = self.mailbox.published.lock();
        published.publish_entry(engine.newest());
        published.is_readable = engine.is_readable();
        let Published { status, moments, cluster, vote: published_vote, .. } = &mut *published;
        moments.quorum_at = view.quorum_at(now).map(moment);
        let (commit_index, last_index) = (view.commit_index().0, view.last_index().0);
        if !engine.waits_for_commit() {
            moments.commit_stalled_at = None;
        } else if commit_index > status.commit_index || moments.commit_stalled_at.is_none() {
            moments.commit_stalled_at = Some(moment(now));
        }
        status.commit_index = status.commit_index.max(commit_index);
        status.applied_index = engine.applied().0;
        let report = engine.state_report();
        status.details.skipped_until = Some(report.skipped_until);
        status.details.diverged_at = report.repairs.diverged_at.map(|index| index.0);
        status.details.differs_at = report.differs_at.map(|index| index.0);
        status.details.is_unconfirmed = report.is_unconfirmed;
        status.details.repairs = report.repairs.count;
        if status.details.unchecked.as_deref() != report.unchecked {
            status.details.unchecked = report.unchecked.map(str::to_string);
        }
        status.details.different_states =
            engine.last_comparison().map_or(0, |it| it.different.len());
        if status.details.snapshot_failure.as_deref() != engine.snapshot_failure() {
            status.details.snapshot_failure = engine.snapshot_failure().map(str::to_string);
        }
        moments.state_fresh_at = freshness.fresh_at.map(moment);
        status.details.unapplied_commits = freshness.unapplied_commits;
        moments.machine_busy_at = engine.machine_busy_at().map(moment);
        status.last_index = last_index;
        moments.election_at = view.election_at().map(moment);
        // Programs use new commands when a version has risen, so it must be committed.
        if let Some(versions) = view.versions() {
            status.program_version = status.program_version.max(versions.program);
            status.feature_level = status.feature_level.max(versions.features);
        }
        let is_new_term = status.term != view.term().0;
        let force = force || status.role != role || is_new_term;
        let members_version = Some(view.members_version());
        let members_changed = self.members_version != members_version;
        let vote = view.voted_for();
        let force = force || members_changed || *published_vote != vote;
        let is_due = self.last_update.is_none_or(|last| now.since(last) >= CONTACTS_INTERVAL_US);
        if !force && !is_due {
            return;
        }
        self.last_update = Some(now);
        status.role = role;
        status.term = view.term().0;
        status.node_id = view.node_id().0;
        *cluster = view.cluster_id();
        status.details.heartbeat = view.heartbeat();
        // The members are copied only if they have changed, because each copy allocates their
        // names.
        let versions = self.members_version.zip(members_version);
        if members_changed && versions.is_some_and(|(old, new)| old.has_same_members(new)) {
            view.update_liveness(status.members.iter_mut());
        } else if members_changed {
            status.members = view.members().collect();
        }
        self.members_version = members_version;
        status.fencing_token = view.fencing_token().filter(|_| !engine.has_resigned());
        let expires_at =
            (!view.leads_alone()).then(|| view.token_expires_at(freshness.fresh_at, now));
        moments.token_expires_at = expires_at.map(moment);
        self.token = status.fencing_token.map(|it| (it, expires_at.unwrap_or(Time(u64::MAX))));
        status.details.probation_ms = view.probation_us().map(|us| us / 1000);
        if status.details.version_blockers != view.version_blockers() {
            status.details.version_blockers = view.version_blockers().to_vec();
        }
        // A node that applies nothing would never learn that its lock was broken.
        let stalled_at = view.disk_busy_since().into_iter().chain(engine.machine_busy_at()).min();
        let is_in_time =
            |at: &Time| stalled_at.is_none_or(|since| at.since(since) < self.request_timeout_us);
        moments.confirmed_at = view.confirmed_at(now).filter(is_in_time).map(moment);
        let leader = view.leader_name();
        if status.leader.as_deref() != leader || is_new_term {
            status.leader = leader.map(str::to_string);
            if leader.is_some() {
                self.mailbox.recorder.record_leader(status.term);
            }
        }
        *published_vote = vote;
        let voted_for = vote.and_then(|vote| view.known_name(vote));
        if status.voted_for.as_deref() != voted_for {
            status.voted_for = voted_for.map(str::to_string);
        }
        let wait = view.bootstrap_wait(now);
        status.details.needs_operator = wait.as_ref().is_some_and(|wait| wait.needs_operator());
        status.waiting_for = wait.map_or_else(Vec::new, |wait| wait.names());
        status.details.split_from = view.split_from().to_vec();
        status.details.sees_split = view.sees_split(now);
        publish_contacts(view, &mut published, now, moment);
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
    view: EngineStatus<'_>,
    published: &mut Published,
    now: Time,
    moment: impl Fn(Time) -> Moment,
) {
    let (own_id, suspicions) = (view.node_id(), view.suspicions(now));
    let contacts = &mut published.moments.contacts;
    contacts.clear();
    for member in &mut published.status.members {
        let Some(node_id) = member.node_id.map(NodeId) else {
            contacts.push(PublishedContact::default());
            continue;
        };
        contacts.push(PublishedContact {
            is_own: node_id == own_id,
            heard_at: view.heard_at(node_id).map(&moment),
            suspected_at: suspicions(node_id).map(&moment),
        });
        let replication = view.replication(node_id);
        member.lag_entries = replication.lag_entries;
        member.round_trip = replication.round_trip;
    }
}
