//! Commands, which are committed and applied by every node.
//!
//! A node answers a command when it applies the entry. No reply is sent over the network, so none
//! can be lost. If a client reads from the same node afterwards, it sees its own writes. The node
//! finds its commands in the log that it receives from the leader, and sends missing ones again.
//! The replicated session applies each sequence number once, no matter how often it was sent
//! (`rsm`).

mod batch;
mod forward_window;
mod log_lag;
mod retries;
mod retry_timer;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::api::client::{RawReply, RequestResult};
use crate::api::error::RequestError;
use crate::cluster::Cluster;
use crate::cluster::wire::message::Propose;
use crate::rsm::{SESSION_SPAN, SESSION_WINDOW, SessionOutcome};
use crate::transport::fragment::QueueRoom;
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::ids::{Index, NodeInstance, Term, Time};
use crate::types::limit::Limit;
use crate::types::log_entry::Payload;
use crate::types::operation::{self, Command, Operation};

use self::batch::ProposalBatch;
use self::forward_window::ForwardWindow;
use self::log_lag::LogLag;
use self::retry_timer::RetryTimer;
use super::{Deadline, Delivery, PendingRequest, RequestState, has_feature_level_2};

pub(in crate::engine) use self::retries::IncomingEntries;

/// Additional time before a command is sent again, in microseconds per byte. A long command takes
/// longer to reach the leader and to return in the log. Lost fragments are repeated separately, and
/// the same message is not sent again while it is in transit.
const RETRY_DELAY_US_PER_BYTE: u64 = 3;
const MAX_RETRY_DELAY_US: u64 = 2_000_000;
/// Maximum length of a message without its commands.
const MESSAGE_OVERHEAD_BYTES: usize = 64;
/// The session is renewed after this number of client entries without a command of its own.
const RENEW_AFTER: Limit<u64> = Limit::new(SESSION_SPAN / 2, 15..=100);
/// `renumber_beyond_window` runs when `Commands::commands` is this many times as long as the session
/// window. That is twice the sum of the window and the limit of pending requests, so it is rare.
const RENUMBER_AT_WINDOWS: u64 = 4;
/// The request for a session is repeated later than other requests, because the delay may be caused
/// by this node's own disk or state machine.
const OPEN_SESSION: Delivery = Delivery { attempts: 1, ..Delivery::NEW };

/// The content of a command.
#[derive(Debug)]
enum CommandBody {
    /// Not encoded yet, because the command was never sent.
    Draft { buf: CommandBuf, id: Option<Box<str>> },
    /// Encoded. Repetitions use the same bytes, by which the leader recognizes them.
    Encoded(Bytes),
}

/// A command, and its delivery to the leader.
#[derive(Debug)]
pub(super) struct CommandProgress {
    body: CommandBody,
    delivery: Delivery,
}

type PendingCommand<T> = PendingRequest<T, CommandProgress>;

/// The commands that have not been answered yet, and the session that contains them.
#[derive(Debug)]
pub(in crate::engine) struct Commands<T> {
    own: NodeInstance,
    /// The timeout of commands without one of their own. The deadlines of these commands are in the
    /// order of their sequence numbers.
    default_timeout_us: u64,
    retry_interval_us: u64,
    /// The index that identifies the session, if it is open.
    session: Option<Index>,
    /// The request to open a session.
    opening: Delivery,
    /// Whether the session must be renewed, which also raises its floor to `first_seq`.
    must_renew: bool,
    renewed_at: Option<Time>,
    /// Commands by sequence number, starting at `first_seq`. `None` stands for a command that has
    /// ended.
    commands: VecDeque<Option<PendingCommand<T>>>,
    first_seq: u64,
    forward_window: ForwardWindow,
    /// No command with a lower sequence number is `Queued`.
    queued_from: u64,
    /// No command with a lower sequence number has the default timeout.
    default_from: u64,
    /// Deadlines and sequence numbers of the commands that have a timeout of their own.
    own_deadlines: BTreeSet<(Time, u64)>,
    /// No command has been found in the log after this index.
    last_accepted: Index,
    /// The highest sequence number that was found in the entries from the leader.
    highest_found: u64,
    /// When a command was last found in these entries.
    found_at: Time,
    retry_timer: RetryTimer,
    log_lag: LogLag,
    /// The term of the last leader that this node has known.
    leader_term: Term,
    /// The highest commit index that this node knows.
    known_commit: Index,
}

impl<T> Commands<T> {
    pub(super) fn new(
        own: NodeInstance,
        default_timeout_us: u64,
        retry_interval_us: u64,
    ) -> Commands<T> {
        Commands {
            own,
            default_timeout_us,
            retry_interval_us,
            session: None,
            opening: OPEN_SESSION,
            must_renew: false,
            renewed_at: None,
            commands: VecDeque::new(),
            first_seq: 1,
            forward_window: ForwardWindow::default(),
            queued_from: 1,
            default_from: 1,
            own_deadlines: BTreeSet::new(),
            last_accepted: Index(0),
            highest_found: 0,
            found_at: Time(0),
            retry_timer: RetryTimer::STOPPED,
            log_lag: LogLag::default(),
            leader_term: Term(0),
            known_commit: Index(0),
        }
    }

    pub(in crate::engine) fn set_known_commit(&mut self, index: Index) {
        self.known_commit = index;
    }

    #[inline(always)]
    pub(super) fn add(
        &mut self,
        ticket: T,
        deadline: Deadline,
        buf: CommandBuf,
        id: Option<Box<str>>,
    ) {
        let body = CommandBody::Draft { buf, id };
        let content = CommandProgress { body, delivery: Delivery::NEW };
        self.push(PendingRequest::new(ticket, deadline, content));
    }

    /// Gives the command the next sequence number.
    #[inline(always)]
    fn push(&mut self, command: PendingCommand<T>) {
        if !self.has_default_timeout(&command) {
            self.own_deadlines.insert((command.deadline.at, self.next_seq()));
        }
        self.commands.push_back(Some(command));
    }

    fn has_default_timeout(&self, command: &PendingCommand<T>) -> bool {
        command.deadline.timeout_us == self.default_timeout_us
    }

    /// Removes a command that has ended.
    #[inline(always)] // callers then copy only the fields that they need
    fn take(&mut self, seq: u64) -> Option<PendingCommand<T>> {
        let command = self.slot(seq)?.take()?;
        self.forward_window.on_ended(seq);
        if !self.has_default_timeout(&command) {
            let had_deadline = self.own_deadlines.remove(&(command.deadline.at, seq));
            assert!(had_deadline, "command {seq} would never have expired");
        }
        Some(command)
    }

    /// Queues the sent commands again if there is a leader of a new term. If this node has only lost
    /// contact with its leader for a while, the commands are still in transit or in the leader's log.
    pub(super) fn on_leader_change(&mut self, leader_term: Option<Term>) {
        self.opening = OPEN_SESSION;
        let Some(term) = leader_term.filter(|term| *term != self.leader_term) else { return };
        self.leader_term = term;
        let commands = self.commands.iter_mut().flatten();
        commands.for_each(|command| command.content.delivery.on_leader_change());
        self.queued_from = self.first_seq;
    }

    /// Queues the commands again whose entries were removed from the log, starting at `from`.
    pub(in crate::engine) fn on_truncated(&mut self, from: Index) {
        if from > self.last_accepted {
            return;
        }
        for command in self.commands.iter_mut().flatten() {
            let state = &mut command.content.delivery.state;
            if matches!(state, RequestState::Accepted(index) if *index >= from) {
                *state = RequestState::Queued;
            }
        }
        self.last_accepted = from.previous();
        self.queued_from = self.first_seq;
    }

    /// Marks the commands as accepted that are in the entries from the leader, starting at `from`.
    pub(in crate::engine) fn on_appended(&mut self, cluster: &Cluster, from: Index, now: Time) {
        let Some(own_session) = self.session.filter(|_| !self.commands.is_empty()) else { return };
        for (index, entry) in cluster.raft().log().from(from) {
            if let Payload::Client(bytes) = &entry.payload
                && let Some((session, seq)) = operation::session_and_seq(bytes)
                && session == own_session
            {
                self.accept(seq, index);
                (self.highest_found, self.found_at) = (self.highest_found.max(seq), now);
            }
        }
    }

    /// Records that the entry at `index` contains a command.
    fn accept(&mut self, seq: u64, index: Index) {
        if let Some(command) = self.slot(seq).and_then(Option::as_mut) {
            command.content.delivery.state = RequestState::Accepted(index);
            self.last_accepted = self.last_accepted.max(index);
        }
    }

    fn slot(&mut self, seq: u64) -> Option<&mut Option<PendingCommand<T>>> {
        let position = usize::try_from(seq.checked_sub(self.first_seq)?).ok()?;
        self.commands.get_mut(position)
    }

    /// Returns the sequence number after that of the last command.
    fn next_seq(&self) -> u64 {
        self.first_seq + self.commands.len() as u64
    }

    /// Processes the outcome of an applied entry that belongs to this node instance. Returns the
    /// reply if the command has already ended.
    #[inline(always)]
    pub(super) fn on_outcome(
        &mut self,
        outcome: SessionOutcome,
        results: &mut Vec<(T, RequestResult)>,
    ) -> Option<RawReply> {
        match outcome {
            SessionOutcome::Opened { session } if self.session.is_none() => {
                self.session = Some(session);
                self.opening = OPEN_SESSION;
            }
            SessionOutcome::Replied { session, seq, reply } if self.session == Some(session) => {
                let Some(command) = self.take(seq) else { return Some(reply) };
                results.push((command.ticket, Ok(reply)));
                self.remove_ended();
            }
            SessionOutcome::Replied { reply, .. } => return Some(reply),
            // The command was not applied, and its sequence number is still unused. Remove both
            // possible causes before it is sent again: raise the floor, and update `since`.
            SessionOutcome::Refused { session, seq } if self.session == Some(session) => {
                let known_commit = self.known_commit;
                if let Some(command) = self.slot(seq).and_then(Option::as_mut) {
                    command.content.update_since(known_commit);
                    command.content.delivery.state = RequestState::Sent { retry_at: Time(0) };
                    self.must_renew = true;
                }
            }
            SessionOutcome::Expired { session, has_all_replies }
                if self.session == Some(session) =>
            {
                self.on_expired_session(has_all_replies, results);
            }
            // The outcome belongs to an earlier session.
            _ => {}
        }
        None
    }

    /// Moves the commands of an expired session to a new one, in the same order.
    ///
    /// Without `has_all_replies`, a command that was sent may have been applied, so it must not be
    /// sent again. It ends with `Unknown`, and only commands that were not encoded move.
    fn on_expired_session(&mut self, has_all_replies: bool, results: &mut Vec<(T, RequestResult)>) {
        self.session = None;
        self.must_renew = false;
        for command in self.take_all() {
            match command.content.body {
                CommandBody::Encoded(bytes) if has_all_replies => {
                    // The command was not applied, and all nodes skip its remaining copies.
                    let old = decode_command(&bytes);
                    let (buf, id) = (old.to_buf(&bytes), old.id.map(Box::from));
                    self.add(command.ticket, command.deadline, buf, id);
                }
                CommandBody::Encoded(_) => {
                    let reason = "the session of this node has expired".to_string();
                    results.push(command.fail(|| RequestError::Unavailable { reason }));
                }
                CommandBody::Draft { .. } => {
                    assert!(!command.may_have_taken_effect, "a command could be applied twice");
                    self.push(command);
                }
            }
        }
    }

    /// Removes the commands at the front that have ended.
    fn remove_ended(&mut self) {
        while let Some(None) = self.commands.front() {
            self.commands.pop_front();
            self.first_seq += 1;
        }
        self.queued_from = self.queued_from.max(self.first_seq);
    }

    /// Returns whether a renewal, or possibly a command, waits to be sent.
    pub(in crate::engine) fn has_queued(&self) -> bool {
        self.must_renew || self.queued_from < self.next_seq()
    }

    /// Sends everything that is due: requests to open or renew the session, and commands.
    /// `room` is the free space in the queue to the leader.
    pub(super) fn send(
        &mut self,
        cluster: &mut Cluster,
        session_age: Option<u64>,
        room: QueueRoom,
        now: Time,
    ) {
        if let Some(session) = self.session {
            self.renew(cluster, session, session_age, now);
        }
        if self.commands.is_empty() {
            assert!(self.own_deadlines.is_empty(), "a deadline belongs to no command");
            assert!(self.forward_window.is_empty(), "the window counts a command that has ended");
            self.retry_timer = RetryTimer::STOPPED;
            return;
        }
        match self.session {
            Some(session) => self.send_queued(cluster, session, room, now),
            None => self.open(cluster, now),
        }
        self.retry_timer.start(self.retry_interval_us, now);
    }

    fn open(&mut self, cluster: &mut Cluster, now: Time) {
        if self.opening.is_due(now) {
            let retry = self.opening.state != RequestState::Queued;
            let operations = vec![operation::open(self.own)];
            if cluster.propose_all(Propose { retry, operations }) {
                self.opening.on_attempt(true, self.retry_interval_us, now);
            }
        }
    }

    /// Renews the session if it might expire, or if its floor must be raised.
    fn renew(&mut self, cluster: &mut Cluster, session: Index, age: Option<u64>, now: Time) {
        let recently = self.renewed_at.is_some_and(|at| now.since(at) < self.retry_interval_us);
        self.must_renew |= age.is_some_and(|age| age > RENEW_AFTER.get());
        if self.must_renew && !recently {
            self.renewed_at = Some(now);
            let operations = vec![operation::renew(session, self.first_seq)];
            self.must_renew = !cluster.propose_all(Propose { retry: false, operations });
        }
    }

    /// Sends the queued commands until the leader accepts no more. If this node is the leader, it
    /// appends new commands to its own log. Other commands are sent in batches.
    fn send_queued(
        &mut self,
        cluster: &mut Cluster,
        session: Index,
        mut room: QueueRoom,
        now: Time,
    ) {
        let leads = cluster.raft().leads();
        let forwards = !leads && cluster.raft().leader().is_some() && room.messages > 0;
        let floor = self.first_seq;
        // The session accepts a limited number of sequence numbers above its floor.
        let mut end = self.next_seq().min(floor + SESSION_WINDOW.get());
        if forwards {
            let is_pending = |seq| self.commands[(seq - floor) as usize].is_some();
            end = self.forward_window.extend(floor, end, is_pending);
        }
        let since = has_feature_level_2(cluster).then_some(self.known_commit);
        let mut batch = ProposalBatch::default();
        let mut seq = self.queued_from;
        while seq < end {
            let is_queued = |command: &&mut PendingCommand<T>| {
                command.content.delivery.state == RequestState::Queued
            };
            let slot = &mut self.commands[(seq - floor) as usize];
            let Some(command) = slot.as_mut().filter(is_queued) else {
                seq += 1;
                continue;
            };
            let has_room = if leads { cluster.has_room() } else { forwards };
            if !has_room {
                break;
            }
            let retry = command.may_have_taken_effect;
            if leads && !retry && !batch.operations.is_empty() {
                // The older commands come first. Otherwise, new ones could always take all the room.
                if !self.send_batch(cluster, &mut batch, &mut room, now) {
                    return;
                }
                continue;
            }
            let bytes = command.content.encode(session, seq, floor, since);
            if leads && !retry {
                let Ok(index) = cluster.propose(bytes) else { break };
                command.may_have_taken_effect = true;
                self.accept(seq, index);
            } else {
                if !batch.has_room(&bytes, retry)
                    && !self.send_batch(cluster, &mut batch, &mut room, now)
                {
                    return;
                }
                batch.push(seq, bytes, retry);
            }
            seq += 1;
        }
        if self.send_batch(cluster, &mut batch, &mut room, now) {
            self.queued_from = seq;
        }
    }

    /// Sends a batch and empties it. Returns `false` if this is not possible. Its commands then
    /// stay queued.
    fn send_batch(
        &mut self,
        cluster: &mut Cluster,
        batch: &mut ProposalBatch,
        room: &mut QueueRoom,
        now: Time,
    ) -> bool {
        let ProposalBatch { commands, operations, retry, size_bytes } = std::mem::take(batch);
        if operations.is_empty() {
            return true;
        }
        let has_room = cluster.raft().leads() || room.take(size_bytes + MESSAGE_OVERHEAD_BYTES);
        let next_index = cluster.raft().log().last_index().next();
        if !has_room || !cluster.propose_all(Propose { retry, operations }) {
            self.queued_from = commands.first().map_or(self.queued_from, |(seq, _)| *seq);
            // If this node leads, its log may contain a part of the batch.
            self.on_appended(cluster, next_index, now);
            return false;
        }
        let retry_interval_us = self.retry_interval_us;
        for (seq, size_bytes) in commands {
            if let Some(command) = self.slot(seq).and_then(Option::as_mut) {
                command.may_have_taken_effect = true;
                let delay_us = RETRY_DELAY_US_PER_BYTE * size_bytes as u64;
                let arrives_at = now.plus(delay_us.min(MAX_RETRY_DELAY_US));
                command.content.delivery.on_attempt(true, retry_interval_us, arrives_at);
            }
        }
        self.on_appended(cluster, next_index, now);
        true
    }

    /// Removes and returns a command whose deadline has passed.
    pub(super) fn take_expired(&mut self, now: Time) -> Option<PendingCommand<T>> {
        let default = self.first_default();
        self.default_from = default.map_or(self.next_seq(), |(_, seq)| seq);
        let (at, seq) = self.first_deadline(default)?;
        if at > now {
            return None;
        }
        let expired = self.take(seq);
        self.remove_ended();
        if self.commands.len() as u64 >= RENUMBER_AT_WINDOWS * SESSION_WINDOW.get() {
            self.renumber_beyond_window();
        }
        expired
    }

    /// Removes the slots of commands that have timed out behind one with a long timeout. Only
    /// sequence numbers beyond the window can be used again, because they were never sent.
    fn renumber_beyond_window(&mut self) {
        let waiting = self.commands.split_off(SESSION_WINDOW.get() as usize);
        let end = self.next_seq();
        self.own_deadlines.retain(|(_, seq)| *seq < end);
        self.default_from = self.default_from.min(end);
        for command in waiting.into_iter().flatten() {
            let is_draft = command.content.is_draft();
            assert!(is_draft, "a command beyond the window was encoded with its sequence number");
            self.push(command);
        }
    }

    #[cfg(test)]
    pub(in crate::engine) fn slots(&self) -> usize {
        self.commands.len()
    }

    /// Returns the deadline and the sequence number of the first command with the default timeout.
    fn first_default(&self) -> Option<(Time, u64)> {
        let from = self.default_from.max(self.first_seq);
        let mut commands = self.commands.range((from - self.first_seq) as usize..).zip(from..);
        commands.find_map(|(command, seq)| {
            let command = command.as_ref().filter(|command| self.has_default_timeout(command))?;
            Some((command.deadline.at, seq))
        })
    }

    /// Returns the earliest deadline of all commands, with its sequence number.
    fn first_deadline(&self, default: Option<(Time, u64)>) -> Option<(Time, u64)> {
        default.into_iter().chain(self.own_deadlines.first().copied()).min()
    }

    /// Returns when the next command times out.
    pub(super) fn next_timeout_at(&self) -> Time {
        self.first_deadline(self.first_default()).map_or(Time(u64::MAX), |(at, _)| at)
    }

    /// Returns when to look for commands that must be sent again.
    pub(super) fn next_attempt_at(&self) -> Option<Time> {
        (!self.commands.is_empty()).then_some(self.retry_timer.deadline())
    }

    /// Removes and returns all commands. Their sequence numbers are not used again: a removed node
    /// keeps running, and its sent commands may still be applied.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = PendingCommand<T>> + use<T> {
        self.first_seq = self.next_seq();
        (self.queued_from, self.default_from) = (self.first_seq, self.first_seq);
        self.forward_window = ForwardWindow::default();
        self.own_deadlines.clear();
        std::mem::take(&mut self.commands).into_iter().flatten()
    }
}

impl CommandProgress {
    fn is_draft(&self) -> bool {
        matches!(self.body, CommandBody::Draft { .. })
    }

    /// Returns the encoded command. The first call encodes it with the given arguments. Later
    /// calls return the same bytes.
    fn encode(&mut self, session: Index, seq: u64, floor: u64, since: Option<Index>) -> Bytes {
        match &mut self.body {
            CommandBody::Encoded(bytes) => bytes.clone(),
            CommandBody::Draft { buf, id } => {
                let buf = std::mem::take(buf);
                let bytes =
                    operation::command_since(buf, id.as_deref(), session, seq, floor, since);
                self.body = CommandBody::Encoded(bytes.clone());
                bytes
            }
        }
    }

    /// Encodes a command again that has the field `since`.
    fn update_since(&mut self, index: Index) {
        let CommandBody::Encoded(bytes) = &mut self.body else { return };
        let old = decode_command(bytes);
        if old.since.is_some() {
            let Command { session, seq, floor, id, .. } = old;
            *bytes =
                operation::command_since(old.to_buf(bytes), id, session, seq, floor, Some(index));
        }
    }
}

/// Decodes a command that this node has encoded.
fn decode_command(bytes: &[u8]) -> Command<'_> {
    let Some(Operation::Command(command)) = Operation::decode(bytes) else {
        panic!("this node has encoded an invalid command");
    };
    command
}
