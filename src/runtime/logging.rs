//! Writes the log lines of a node and sends its events.
//!
//! Each line starts with the name of the node and the event. The index of a log entry, the term and
//! the role of the node follow as `key=value`. `program_log` formats them:
//!
//! ```text
//! node1: follows node0 term=4 role=follower
//! node1: node2 is down index=34 term=4 role=follower
//! ```
//!
//! The levels are:
//!
//! - `error`: the node has failed;
//! - `warn`: conditions that need attention;
//! - `info`: rare events such as start and stop, changes of role, leader and members, and
//!   snapshots;
//! - `debug`: each vote, append and commit;
//! - `trace`: each message.

use std::io;
use std::net::SocketAddr;

use log::Level;

use crate::api::config::Config;
use crate::api::event::Event;
use crate::api::status::{Liveness, Role};
use crate::client::queue::Responder;
use crate::cluster::diagnostics::trace::{TraceEvent, TraceLevel, TraceRecord};
use crate::engine::SnapshotFailure;
use crate::engine::{DatagramCounters, Engine, EngineStatus};
use crate::runtime::mailbox::{DelayedWork, Mailbox};
use crate::runtime::udp::{BoundSocket, SendError};
use crate::threads::callback_guard::CallbackInProgress;
use crate::threads::program_log::{self, Fields};
use crate::transport::crypto;
use crate::types::encoding::DecodeError;
use crate::types::ids::{Index, Time};
use crate::types::keyring::Keyring;
use crate::types::liveness::LivenessChange;
use crate::types::membership::Member;
use crate::types::membership::address::NodeAddress;

/// Minimum interval between reports of dropped datagrams, in microseconds.
const COUNTS_INTERVAL_US: u64 = 10_000_000;
/// A problem is reported again if it did not occur for this time, in microseconds.
const PROBLEM_PAUSE_US: u64 = 300_000_000;
/// Maximum number of problems in a `RecurringProblems`. Further ones are not reported.
const MAX_PROBLEMS: usize = 64;

/// Logs and sends the events of one node.
pub(super) struct EventLogger<'a> {
    mailbox: &'a Mailbox,
    config: &'a Config,
    /// Role and term of the last `Event::Role`.
    role: Option<(Role, u64)>,
    /// Leader and term of the last `Event::Leader`.
    leader: Option<(Option<String>, u64)>,
    /// Index of the last `Event::Members`.
    members_index: Index,
    /// The counters of the last report, and the number of datagrams that were not sent.
    reported_counts: (DatagramCounters, u64),
    next_counts_at: Time,
    receive_failed: bool,
    /// Work that a shortage delays.
    delayed_work: Vec<DelayedWork>,
    /// The problems in `log_refused_datagram`.
    encryption_problems: [RecurringProblem; 3],
    has_secret: bool,
    slow_inline_jobs: RecurringProblem,
    /// By destination and error code.
    failed_sends: RecurringProblems<(SocketAddr, Option<i32>)>,
    /// By the text of the warning, because these errors have no code.
    failed_lookups: RecurringProblems<String>,
}

/// A problem that is reported only once while it lasts.
#[derive(Clone, Copy, Default)]
struct RecurringProblem {
    last_at: Option<Time>,
}

impl RecurringProblem {
    /// Records that the problem has occurred. Returns whether to report it: it has occurred for the
    /// first time, or again after a pause.
    fn record(&mut self, now: Time) -> bool {
        let is_new = self.is_over(now);
        self.last_at = Some(now);
        is_new
    }

    fn is_over(&self, now: Time) -> bool {
        self.last_at.is_none_or(|at| now.since(at) >= PROBLEM_PAUSE_US)
    }
}

/// One `RecurringProblem` for each key.
struct RecurringProblems<K>(Vec<(K, RecurringProblem)>);

impl<K: PartialEq> RecurringProblems<K> {
    /// Records that the problem with this key has occurred. Returns whether to report it.
    fn record(&mut self, key: K, now: Time) -> bool {
        if let Some((_, problem)) = self.0.iter_mut().find(|(known, _)| *known == key) {
            return problem.record(now);
        }
        self.0.retain(|(_, problem)| !problem.is_over(now));
        let has_room = self.0.len() < MAX_PROBLEMS;
        if has_room {
            self.0.push((key, RecurringProblem { last_at: Some(now) }));
        }
        has_room
    }
}

impl<'a> EventLogger<'a> {
    pub(super) fn new(mailbox: &'a Mailbox, config: &'a Config) -> EventLogger<'a> {
        EventLogger {
            mailbox,
            config,
            role: None,
            leader: None,
            members_index: Index(0),
            reported_counts: (DatagramCounters::default(), 0),
            next_counts_at: Time(COUNTS_INTERVAL_US),
            receive_failed: false,
            delayed_work: Vec::new(),
            encryption_problems: Default::default(),
            has_secret: false,
            slow_inline_jobs: RecurringProblem::default(),
            failed_sends: RecurringProblems(Vec::new()),
            failed_lookups: RecurringProblems(Vec::new()),
        }
    }

    /// Returns the level of detail that the current log level needs.
    pub(super) fn trace_level(&self) -> TraceLevel {
        if program_log::is_enabled(Level::Trace) {
            TraceLevel::Messages
        } else if program_log::is_enabled(Level::Debug) {
            TraceLevel::Steps
        } else {
            TraceLevel::Changes
        }
    }

    fn log_record(&self, level: Level, record: &TraceRecord, text: &str) {
        let index = record.event.index().map(|index| index.0);
        write_line(&self.mailbox.name, level, text, index, record.term.0, record.role);
    }

    /// Logs an event of the runtime, which has no trace record.
    fn log_text(&self, level: Level, text: &str) {
        log_published(self.mailbox, level, text, None);
    }

    pub(super) fn log_started(&self, socket: &BoundSocket) {
        let BoundSocket { address, receive_buffer_bytes, send_buffer_bytes, .. } = socket;
        let mut text = format!(
            "listening on {address}, receive buffer {receive_buffer_bytes} bytes, send buffer \
             {send_buffer_bytes} bytes, datagrams per send: {}",
            socket.socket.max_group_len()
        );
        if let Some(error) = &socket.offload_error {
            text += &format!("; the system refused a socket option: {error}");
        }
        log_while_stopped(self.mailbox, Level::Info, &text);
    }

    /// Logs which secrets are used. Warns if there is none, but the cluster uses a network.
    pub(super) fn log_secrets(&mut self, secrets: Option<&Keyring>) {
        self.has_secret = secrets.is_some();
        let (level, text) = match secrets.map(crypto::fingerprints).as_deref() {
            Some([only]) => (Level::Info, format!("datagrams are encrypted with secret {only}")),
            Some([first, others @ ..]) => {
                let others = others.join(", ");
                let text =
                    format!("datagrams are encrypted with secret {first}; also accepted: {others}");
                (Level::Info, text)
            }
            None if !self.config.uses_only_loopback() => {
                let text = "no secret_file is configured: every sender of a datagram is trusted";
                (Level::Warn, text.to_string())
            }
            Some([]) | None => return,
        };
        log_while_stopped(self.mailbox, level, &text);
    }

    /// Warns of each problem with the encryption of received datagrams, once until it is solved. The
    /// most likely cause is a wrong `secret_file` on one of the nodes.
    pub(super) fn log_refused_datagram(&mut self, error: DecodeError, from: SocketAddr, now: Time) {
        let [plain, unknown_secret, forged] = &mut self.encryption_problems;
        let (problem, description) = match error {
            DecodeError::Integrity => (plain, "are not encrypted"),
            DecodeError::Secret => (unknown_secret, "are encrypted with an unknown secret"),
            DecodeError::Forged => (forged, "have a wrong authentication tag"),
            _ => return,
        };
        if !problem.record(now) {
            return;
        }
        let description = if self.has_secret {
            description
        } else {
            "are encrypted, but this node has no secret"
        };
        let remedy = match self.config.settings().secret {
            None if self.has_secret => {
                "This node has the secret of its user. Set the same secret_file on all nodes if they \
                 run as different users"
            }
            _ => "Check that all nodes use the same secret_file",
        };
        let text = format!(
            "received datagrams from {from} that {description}; they are dropped. {remedy}"
        );
        self.log_text(Level::Warn, &text);
    }

    /// Warns of a callback that delays the replies of this node.
    pub(super) fn log_slow_callback(&self, call: CallbackInProgress) {
        let CallbackInProgress { callback, index, .. } = call;
        let text = format!(
            "{callback} has been running for more than 1 s; all replies and queries of this node \
             wait for it"
        );
        log_published(self.mailbox, Level::Warn, &text, Some(index));
    }

    pub(super) fn log_stopped(&self) {
        log_while_stopped(self.mailbox, Level::Info, "shut down");
    }

    /// Warns once of each error that blocks the datagrams to a peer, while it lasts. A full buffer
    /// and a rejected length are normal, and the transport adapts to them.
    pub(super) fn log_send_error(
        &mut self,
        name: &str,
        to: SocketAddr,
        error: &io::Error,
        now: Time,
    ) {
        let is_normal = matches!(SendError::of(error), SendError::Full | SendError::TooLong);
        if !is_normal && self.failed_sends.record((to, error.raw_os_error()), now) {
            let text = format!(
                "cannot send to {name} ({to}): {error}. Check this address, and the routes and the \
                 firewall of this host"
            );
            self.log_text(Level::Warn, &text);
        } else if program_log::is_enabled(Level::Trace) {
            self.log_text(Level::Trace, &format!("cannot send to {to}: {error}"));
        }
    }

    /// Warns once of each error in the lookups of a host name, while it lasts.
    pub(super) fn log_lookup_error(&mut self, name: &NodeAddress, error: &io::Error, now: Time) {
        let text = format!(
            "cannot resolve {name}: {error}. The node tries again. If this lasts, check the name \
             and the name service"
        );
        if self.failed_lookups.record(text.clone(), now) {
            self.log_text(Level::Warn, &text);
        }
    }

    /// Warns if an inline job has taken longer than a heartbeat interval.
    pub(super) fn log_slow_inline_job(&mut self, blocked_us: u64, now: Time) {
        if blocked_us > self.config.settings().heartbeat_us && self.slow_inline_jobs.record(now) {
            let text = format!(
                "the state machine or a callback has blocked this node for {} ms, which can cause \
                 elections; remove inline_apply_ms from the config, unless the system had \
                 suspended the process",
                blocked_us / 1000
            );
            self.log_text(Level::Warn, &text);
        }
    }

    /// Warns of the first error. The node tries again after each one.
    pub(super) fn log_receive_error(&mut self, error: &io::Error) {
        if !std::mem::replace(&mut self.receive_failed, true) {
            self.log_text(Level::Warn, &format!("cannot receive datagrams, retrying: {error}"));
        }
    }

    /// Logs that another program has deleted a file that a restart needs.
    pub(super) fn log_missing_file(&self, path: &str) {
        let text = format!(
            "{path} was deleted while the node was running, so the node cannot restart with this \
             directory. Stop the program that deletes the files. Before you stop this node, check \
             that a majority has intact directories"
        );
        self.log_text(Level::Warn, &text);
    }

    /// Logs that a shortage delays this work, or that the shortage is over if `reason` is `None`.
    pub(super) fn log_shortage(&mut self, work: DelayedWork, reason: Option<String>) {
        match reason {
            Some(reason) => {
                let effect = match work {
                    DelayedWork::Log => "writes nothing until it succeeds",
                    DelayedWork::Snapshot => "keeps a growing log until it succeeds",
                    DelayedWork::Transfer => "does not catch up until it succeeds",
                };
                let text = format!("{reason}; the node tries again, and {effect}");
                self.log_text(Level::Warn, &text);
                if !self.delayed_work.contains(&work) {
                    self.delayed_work.push(work);
                }
                self.emit_shortage(Some(reason));
            }
            None => {
                let result = match work {
                    DelayedWork::Log => "the node writes its log again",
                    DelayedWork::Snapshot => "the node has saved its snapshot",
                    DelayedWork::Transfer => "the node can receive snapshots again",
                };
                self.log_text(Level::Info, &format!("the shortage is over: {result}"));
                self.end_delay(work);
            }
        }
    }

    /// Records that this work is no longer delayed, or no longer needed. If no other work is
    /// delayed, sends the event that ends the shortage.
    fn end_delay(&mut self, work: DelayedWork) {
        if let Some(position) = self.delayed_work.iter().position(|delayed| *delayed == work) {
            self.delayed_work.remove(position);
            if self.delayed_work.is_empty() {
                self.emit_shortage(None);
            }
        }
    }

    fn emit_shortage(&self, reason: Option<String>) {
        self.config.emit(&Event::Shortage { node: self.mailbox.name.clone(), reason });
    }

    /// Logs that a snapshot could not be stored, unless this was already logged.
    pub(super) fn log_snapshot_shortage(&mut self, work: DelayedWork, reason: &str) {
        if !self.delayed_work.contains(&work) {
            let reason = format!("cannot save a snapshot: {reason}");
            self.log_shortage(work, Some(reason));
        }
    }

    /// If a shortage has delayed this work on a snapshot, logs that the shortage is over.
    pub(super) fn log_snapshot_saved(&mut self, work: DelayedWork) {
        if self.delayed_work.contains(&work) {
            self.log_shortage(work, None);
        }
    }

    /// Logs these records and sends the events that follow from them.
    pub(super) fn log(&mut self, engine: &Engine<Responder>, records: &mut Vec<TraceRecord>) {
        for record in records.drain(..) {
            let record = &record;
            let level = match &record.event {
                TraceEvent::Warning(_)
                | TraceEvent::Foreign { .. }
                | TraceEvent::Removed(_)
                | TraceEvent::ConfigDrift(_)
                | TraceEvent::NoFirstStart(_)
                | TraceEvent::NoMajority(_)
                | TraceEvent::QuorumLost(_) => Level::Warn,
                TraceEvent::Step(_) => Level::Debug,
                TraceEvent::Message(_) => Level::Trace,
                _ => Level::Info,
            };
            match &record.event {
                TraceEvent::Leader(leader) => self.on_leader(engine, record, *leader),
                event => {
                    if program_log::is_enabled(level) {
                        self.log_record(level, record, &engine.in_words(event));
                    }
                }
            }
            self.on_role(record.role, record.term.0);
            match &record.event {
                TraceEvent::Compacted(index) => self.on_snapshot(*index, false),
                TraceEvent::Installed(index) => self.on_snapshot(*index, true),
                TraceEvent::Liveness(change) => {
                    // The member may be new.
                    self.on_members(engine.status(), change.index);
                    self.on_liveness_change(engine.status(), change);
                }
                _ => {}
            }
        }
        let status = engine.status();
        self.on_role(status.role(), status.term().0);
        self.on_members(status, status.commit_index());
        // The node does not repeat a snapshot that is no longer needed, for example because the
        // leader has sent a newer one.
        if !engine.has_pending_snapshot() {
            self.end_delay(DelayedWork::Snapshot);
        }
    }

    /// Reports the membership at this index if it is new.
    fn on_members(&mut self, status: EngineStatus<'_>, index: Index) {
        let committed = status.membership_at(index);
        let Some((index, members)) = committed.filter(|(index, _)| *index > self.members_index)
        else {
            return;
        };
        self.members_index = index;
        let (voters, learners): (Vec<&Member>, Vec<&Member>) =
            members.members.iter().partition(|member| member.is_voter());
        let names =
            |members: Vec<&Member>| members.into_iter().map(|member| member.name.clone()).collect();
        self.config.emit(&Event::Members {
            node: self.mailbox.name.clone(),
            index: index.0,
            voters: names(voters),
            learners: names(learners),
        });
    }

    fn on_role(&mut self, role: Role, term: u64) {
        if self.role == Some((role, term)) {
            return;
        }
        self.role = Some((role, term));
        self.config.emit(&Event::Role { node: self.mailbox.name.clone(), term, role });
    }

    fn on_snapshot(&self, index: Index, received: bool) {
        let (node, index) = (self.mailbox.name.clone(), index.0);
        self.config.emit(&Event::Snapshot { node, index, received });
    }

    fn on_liveness_change(&self, status: EngineStatus<'_>, change: &LivenessChange) {
        let (node, member) = (self.mailbox.name.clone(), change.name.clone());
        let Liveness { index, token, .. } = status.liveness(change.up, change.index);
        self.config.emit(&match change.up {
            true if change.is_only_tags => {
                Event::MemberTags { node, member, tags: change.tags.clone() }
            }
            true => Event::MemberUp { node, member, index, token, tags: change.tags.clone() },
            false => Event::MemberDown { node, member, index, token },
        });
    }

    fn on_leader(
        &mut self,
        engine: &Engine<Responder>,
        record: &TraceRecord,
        leader: Option<crate::types::ids::NodeId>,
    ) {
        let leader = leader.map(|leader| engine.status().name_of(leader));
        let term = record.term.0;
        if self.leader.as_ref() == Some(&(leader.clone(), term)) {
            return;
        }
        if leader.as_ref() != Some(&self.mailbox.name) {
            self.log_record(Level::Info, record, &engine.in_words(&record.event));
        }
        self.leader = Some((leader.clone(), term));
        // Another leader may not send a snapshot. If it does, a shortage is reported again.
        self.end_delay(DelayedWork::Transfer);
        self.config.emit(&Event::Leader { node: self.mailbox.name.clone(), term, leader });
    }

    /// Logs the numbers of datagrams that were dropped or not sent, if they have changed. Also
    /// sends the numbers of events that readers have missed.
    pub(super) fn log_counters(&mut self, engine: &Engine<Responder>, send_errors: u64, now: Time) {
        if now < self.next_counts_at {
            return;
        }
        self.next_counts_at = now.plus(COUNTS_INTERVAL_US);
        self.config.emit_missed();
        let counts = engine.counts();
        let changed =
            counts.lost() != self.reported_counts.0.lost() || send_errors != self.reported_counts.1;
        if changed && program_log::is_enabled(Level::Debug) {
            let text = format!(
                "datagrams received: {}, dropped: {}, not sent: {send_errors}",
                counts.received,
                counts.describe()
            );
            self.log_text(Level::Debug, &text);
            self.reported_counts = (counts.clone(), send_errors);
        }
    }
}

/// Ends the shortage together with the run. The next run reports it again if it continues.
impl Drop for EventLogger<'_> {
    fn drop(&mut self) {
        if !self.delayed_work.is_empty() {
            self.emit_shortage(None);
        }
    }
}

/// Sends the last event of a run, after the published status has changed.
pub(super) fn emit_stopped(mailbox: &Mailbox, config: &Config) {
    let term = mailbox.published.lock().status.term;
    config.emit(&Event::Role { node: mailbox.name.clone(), term, role: Role::Stopped });
}

/// Logs that the node has failed.
pub(super) fn log_failure(mailbox: &Mailbox, reason: &str) {
    log_while_stopped(mailbox, Level::Error, &format!("node failed: {reason}"));
}

/// Logs that the node continues with an empty log.
pub(super) fn log_obsolete_log(mailbox: &Mailbox, reason: &str) {
    let text = format!(
        "{reason}; the node renames the files of this log to obsolete-*, and joins again with an \
         empty log and a new node id"
    );
    log_published(mailbox, Level::Warn, &text, None);
}

/// Logs that the disk failed after the node had stopped.
pub(super) fn log_late_disk_failure(mailbox: &Mailbox, reason: &str) {
    let text = format!("the last writes are not on disk: {reason}");
    log_while_stopped(mailbox, Level::Warn, &text);
}

/// Logs that a node has stopped without its last snapshot.
pub(super) fn log_unsaved_state(mailbox: &Mailbox, failure: &SnapshotFailure) {
    let (SnapshotFailure::Machine(reason) | SnapshotFailure::Storage(reason)) = failure;
    let text = format!("saved no snapshot, so the next start applies the log again: {reason}");
    log_while_stopped(mailbox, Level::Warn, &text);
}

/// Logs an event of a node that is starting or has stopped.
fn log_while_stopped(mailbox: &Mailbox, level: Level, text: &str) {
    let term = mailbox.published.lock().status.term;
    write_line(&mailbox.name, level, text, None, term, Role::Stopped);
}

/// Writes a line with the published term and role.
fn log_published(mailbox: &Mailbox, level: Level, text: &str, index: Option<u64>) {
    let (term, role) = {
        let published = mailbox.published.lock();
        (published.status.term, published.status.role)
    };
    write_line(&mailbox.name, level, text, index, term, role);
}

fn write_line(node: &str, level: Level, text: &str, index: Option<u64>, term: u64, role: Role) {
    // Texts of one sentence have no full stop. Longer ones need one before the fields.
    let stop = if text.contains(". ") && !text.ends_with('?') { "." } else { "" };
    let fields = Fields { index, term: Some(term), role: Some(&role) };
    program_log::write(level, node, format_args!("{text}{stop}"), fields);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Applier, EngineConfig};
    use crate::raft::PersistedState;
    use crate::rsm::ReplicatedState;
    use crate::runtime::WAKER;
    use crate::types::ids::{BootId, NodeId, NodeInstance, Term};
    use crate::types::rng::Seed;

    /// For example, each step of a key rotation can go wrong.
    #[test]
    fn problem_is_reported_again_after_a_pause() {
        let minute = |minute: u64| Time(minute * 60_000_000);
        let mut problem = RecurringProblem::default();
        let reported = [1, 2, 6, 31, 32].map(|at| problem.record(minute(at)));
        assert_eq!(reported, [true, false, false, true, false]);
    }

    #[test]
    fn problems_of_many_peers_cause_a_limited_number_of_reports() {
        let mut problems = RecurringProblems(Vec::new());
        let mut reports = |keys: std::ops::Range<usize>, minute: u64| {
            keys.filter(|key| problems.record(*key, Time(minute * 60_000_000))).count()
        };
        assert_eq!(reports(0..2, 0), 2);
        assert_eq!(reports(0..1_000, 1), MAX_PROBLEMS - 2);
        assert_eq!(reports(0..1_000, 5), 0, "the problems last");
        assert_eq!(reports(999..1_000, 10), 1, "the other problems are over");
    }

    /// Reports a shortage that delays this work, calls `body`, and returns the reasons in all
    /// events about shortages.
    fn reasons_after(work: DelayedWork, body: impl FnOnce(EventLogger<'_>)) -> Vec<Option<String>> {
        let config = Config::new([("node0", ([127, 0, 0, 1], 1))]).expect("valid nodes");
        let events = config.events();
        let poll = mio::Poll::new().expect("a poll");
        let waker = mio::Waker::new(poll.registry(), WAKER).expect("a waker");
        let mailbox = Mailbox::new("node0", waker, None);
        let mut logger = EventLogger::new(&mailbox, &config);
        logger.log_shortage(work, Some("disk full".to_string()));
        body(logger);
        let reason = |event| match event {
            Event::Shortage { reason, .. } => Some(reason),
            _ => None,
        };
        events.try_iter().filter_map(reason).collect()
    }

    /// The next run reports the shortage again if it continues.
    #[test]
    fn shortage_ends_when_the_node_stops() {
        let reasons = reasons_after(DelayedWork::Log, |_logger| {});
        assert_eq!(reasons, [Some("disk full".to_string()), None]);
    }

    /// Reports a shortage that delays this work, and then logs these events of a node that has no
    /// other work. Returns the reasons in all events about shortages.
    fn reasons_while_running(work: DelayedWork, events: Vec<TraceEvent>) -> Vec<Option<String>> {
        reasons_after(work, |mut logger| {
            let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
            let applier = Applier::here(ReplicatedState::new("node0", own, None, Vec::new()));
            let settings = EngineConfig::for_node(logger.config, "node0", None, false, 0);
            let settings = settings.expect("the config contains this node");
            let saved = PersistedState::empty(own.node_id);
            let engine =
                Engine::new(settings, saved, own.boot_id, Seed::default(), applier, Time(0));
            let (term, role) = (Term(2), Role::Follower);
            let record = |event| TraceRecord { term, role, event };
            logger.log(&engine, &mut events.into_iter().map(record).collect());
            std::mem::forget(logger); // the node continues to run
        })
    }

    /// The new leader may not send a snapshot, so no later part can end the shortage.
    #[test]
    fn shortage_of_a_transfer_ends_with_its_leader() {
        let reasons = reasons_while_running(DelayedWork::Transfer, vec![TraceEvent::Leader(None)]);
        assert_eq!(reasons, [Some("disk full".to_string()), None]);
    }

    /// For example, the member that needed the snapshot was removed, or the leader has sent a newer
    /// snapshot.
    #[test]
    fn shortage_ends_when_the_snapshot_is_no_longer_needed() {
        let reasons = reasons_while_running(DelayedWork::Snapshot, Vec::new());
        assert_eq!(reasons, [Some("disk full".to_string()), None]);
    }
}
