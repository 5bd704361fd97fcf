//! Commands, which are committed and applied by every node.
//!
//! A node answers a command when it applies the entry. No reply is sent over the network, so none
//! can be lost. If a client reads from the same node afterwards, it sees its own writes. The node
//! finds its commands in the log that it receives from the leader, and sends missing ones again.
//! The replicated session applies each sequence number once, no matter how often it was sent
//! (`rsm`).
//!
//! Commands in transit should not be repeated:
//!
//! - The time in the queue to the leader does not count as a delay.
//! - While the leader's entries contain commands of this node, the later commands probably wait in
//!   the leader's queue. Only the earlier ones are missing (compare RFC 6298, section 5.3).
//! - The later commands may also be in committed entries that this node lacks (`log_lag`). The node
//!   waits for these entries, unless a repetition is cheap.

mod forward_window;
mod log_lag;
mod retry_timer;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::api::client::{RawReply, RequestResult};
use crate::api::error::RequestError;
use crate::cluster::Cluster;
use crate::cluster::wire::message::Propose;
use crate::raft::message_size::LONG_MESSAGE_BYTES;
use crate::rsm::{SESSION_SPAN, SESSION_WINDOW, SessionOutcome};
use crate::transport::fragment::{ProposalQueue, QueueRoom};
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::ids::{Index, NodeInstance, Term, Time};
use crate::types::limit::Limit;
use crate::types::log_entry::Payload;
use crate::types::operation::{self, Command, Operation};

use self::forward_window::ForwardWindow;
use self::log_lag::LogLag;
use self::retry_timer::RetryTimer;
use super::{Deadline, Delivery, PendingRequest, RequestState, has_feature_level_2};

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
/// Maximum number of commands in a message.
const MAX_BATCH_LEN: Limit<usize> = Limit::new(4096, 1..=4);
/// A repetition is cheap if all missing commands together have at most this many bytes.
const MAX_EARLY_RETRY_BYTES: usize = 16_000;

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
pub(in crate::engine) struct CommandProgress {
    body: CommandBody,
    delivery: Delivery,
}

type PendingCommand<T> = PendingRequest<T, CommandProgress>;

/// Collects commands for one message.
#[derive(Default)]
struct ProposalBatch {
    retry: bool,
    operations: Vec<Bytes>,
    /// Sequence number and size of each command.
    commands: Vec<(u64, usize)>,
    size_bytes: usize,
}

impl ProposalBatch {
    fn has_room(&self, bytes: &Bytes, retry: bool) -> bool {
        self.operations.is_empty()
            || self.retry == retry
                && self.operations.len() < MAX_BATCH_LEN.get()
                && self.size_bytes + bytes.len() + 8 <= LONG_MESSAGE_BYTES
    }

    fn push(&mut self, seq: u64, bytes: Bytes, retry: bool) {
        self.retry = retry;
        self.size_bytes += bytes.len() + 8;
        self.commands.push((seq, bytes.len()));
        self.operations.push(bytes);
    }
}

/// The entries that are in transit from the leader, as far as this node knows.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct IncomingEntries {
    /// When the oldest incomplete message from the leader started to arrive.
    pub(in crate::engine) receiving_since: Option<Time>,
    /// The end of this node's log.
    pub(in crate::engine) last_index: Index,
    /// The highest commit index that this node knows, even if it lacks these entries.
    pub(in crate::engine) leader_commit: Index,
}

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
    pub(in crate::engine) commands: VecDeque<Option<PendingCommand<T>>>,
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

    /// Returns whether to call `requeue_late`.
    pub(in crate::engine) fn is_check_due(&self, now: Time) -> bool {
        self.retry_timer.has_expired(now)
    }

    /// Queues the commands again that are due for a repetition. Returns `false` if the check has to
    /// wait for messages from the leader (`retry_timer`).
    pub(in crate::engine) fn requeue_late(
        &mut self,
        queue: ProposalQueue,
        incoming: IncomingEntries,
        now: Time,
    ) -> bool {
        let IncomingEntries { receiving_since, last_index, leader_commit } = incoming;
        let complete_until = self.log_lag.update(last_index, leader_commit, now);
        let due_at = self.retry_timer.take_expiry(self.retry_interval_us, receiving_since, now);
        let Some(due_at) = due_at else { return false };
        let delivered_until = queue.oldest_at.map_or(due_at, |oldest_at| oldest_at.min(due_at));
        let overtaken_count = self.highest_found.saturating_sub(self.first_seq - 1) as usize;
        self.requeue_due(overtaken_count, delivered_until);
        let is_cheap = self.missing_bytes() <= MAX_EARLY_RETRY_BYTES;
        let searched_until = if is_cheap { due_at } else { due_at.min(complete_until) };
        let has_progress =
            searched_until.since(self.found_at) < self.retry_interval_us + queue.round_trip_us;
        if !has_progress {
            self.requeue_due(self.commands.len(), delivered_until.min(searched_until));
        }
        true
    }

    /// Queues those of the first `count` commands whose repetition was due at `until`.
    fn requeue_due(&mut self, count: usize, until: Time) {
        for command in self.commands.iter_mut().take(count).flatten() {
            let state = &mut command.content.delivery.state;
            if matches!(state, RequestState::Sent { retry_at } if *retry_at <= until) {
                *state = RequestState::Queued;
                self.queued_from = self.first_seq;
            }
        }
    }

    /// Returns the total length of the commands that were sent, but are not in the log.
    fn missing_bytes(&self) -> usize {
        let length = |command: &PendingCommand<T>| match command.content {
            CommandProgress {
                body: CommandBody::Encoded(ref bytes),
                delivery: Delivery { state: RequestState::Sent { .. }, .. },
            } => bytes.len(),
            _ => 0,
        };
        self.commands.iter().flatten().map(length).sum()
    }

    /// Postpones a check that is due, because there is no leader. Otherwise all commands would be
    /// repeated, although the same leader may return.
    pub(in crate::engine) fn postpone_check(&mut self, now: Time) {
        self.retry_timer.advance(self.retry_interval_us, now);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{BootId, NodeId};

    /// Returns commands of this length that are due at these times. The next check is at 1,000 µs.
    fn sent_commands(bytes: usize, retry_times: [u64; 2]) -> Commands<()> {
        let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
        let mut commands = Commands::new(own, 9_000, 100);
        for retry_at in retry_times.map(Time) {
            let deadline = Deadline { at: Time(9_000), timeout_us: 9_000 };
            let delivery = Delivery { state: RequestState::Sent { retry_at }, attempts: 1 };
            let body = CommandBody::Encoded(Bytes::from(vec![0; bytes]));
            commands.push(PendingRequest::new((), deadline, CommandProgress { body, delivery }));
        }
        commands.retry_timer.start(100, Time(900));
        commands
    }

    /// Checks for late commands. Returns which ones are queued, or `None` if the check has to wait.
    fn check(
        commands: &mut Commands<()>,
        incoming: IncomingEntries,
        now: u64,
    ) -> Option<[bool; 2]> {
        commands.requeue_late(ProposalQueue::EMPTY, incoming, Time(now)).then(|| {
            let states = commands.commands.iter().flatten().map(|it| it.content.delivery.state);
            Vec::from_iter(states.map(|state| state == RequestState::Queued)).try_into().unwrap()
        })
    }

    fn lagging(last_index: u64, leader_commit: u64) -> IncomingEntries {
        let (last_index, leader_commit) = (Index(last_index), Index(leader_commit));
        IncomingEntries { receiving_since: None, last_index, leader_commit }
    }

    fn receiving(since: u64) -> IncomingEntries {
        IncomingEntries { receiving_since: Some(Time(since)), ..lagging(0, 0) }
    }

    /// Long messages overlap if fragments are lost, so some message may always be arriving.
    #[test]
    fn a_delayed_check_repeats_only_the_commands_that_were_late_when_it_became_due() {
        let mut commands = sent_commands(0, [900, 1_050]);
        assert_eq!(check(&mut commands, receiving(950), 1_000), None);
        assert_eq!(check(&mut commands, receiving(1_010), 1_200), Some([true, false]));
    }

    /// Found by a review: if the node lost its leader during each long message, no check ever ran.
    #[test]
    fn a_delayed_check_survives_a_short_loss_of_the_leader() {
        let mut commands = sent_commands(0, [900, 900]);
        assert_eq!(check(&mut commands, receiving(950), 1_000), None);
        commands.postpone_check(Time(1_100));
        assert_eq!(commands.next_attempt_at(), Some(Time(1_200)));
        assert_eq!(check(&mut commands, receiving(1_150), 1_200), Some([true, true]));
    }

    #[test]
    fn long_commands_are_repeated_after_the_committed_entries_have_arrived() {
        let mut commands = sent_commands(MAX_EARLY_RETRY_BYTES, [900, 1_050]);
        assert_eq!(check(&mut commands, lagging(3, 5), 1_000), Some([false, false]));
        assert_eq!(check(&mut commands, lagging(5, 9), 1_100), Some([true, false]));
    }

    /// Found by a review: on a node that is seconds behind, a dropped command timed out.
    #[test]
    fn short_commands_are_repeated_although_the_node_is_behind() {
        let mut commands = sent_commands(MAX_EARLY_RETRY_BYTES / 2, [900, 900]);
        assert_eq!(check(&mut commands, lagging(3, 5), 1_000), Some([true, true]));
    }

    #[test]
    fn an_overtaken_command_is_repeated_although_the_node_is_behind() {
        let mut commands = sent_commands(2 * MAX_EARLY_RETRY_BYTES, [900, 900]);
        commands.highest_found = 1;
        assert_eq!(check(&mut commands, lagging(3, 5), 1_000), Some([true, false]));
    }

    /// Heartbeats wait in the same queue as the entries, so the known commit index may be old.
    #[test]
    fn long_commands_are_not_repeated_while_earlier_ones_return() {
        let mut commands = sent_commands(MAX_EARLY_RETRY_BYTES, [900, 900]);
        assert_eq!(check(&mut commands, lagging(3, 5), 1_000), Some([false, false]));
        commands.found_at = Time(1_100);
        assert_eq!(check(&mut commands, lagging(5, 9), 1_500), Some([false, false]));
    }
}
