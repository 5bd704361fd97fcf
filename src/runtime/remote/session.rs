//! The node's side of the connection of one client. It turns calls into requests.
//!
//! A result is final for the client. If the client should rather try another node, the session
//! closes instead. It never skips a valid command, because the client might send this one to another
//! node after later ones were applied. So calls wait in their order while the node is busy.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use crossbeam_channel::Sender;
use futures_channel::oneshot;

use crate::api::client::{Pending, RawReply, Request, RequestKind, RequestResult};
use crate::api::config::RemoteAccess;
use crate::api::error::RequestError;
use crate::api::metrics::prometheus;
use crate::api::status::Role;
use crate::runtime::access::NodeAccess;
use crate::runtime::mailbox::NodeInput;
use crate::runtime::udp::DatagramSocket;
use crate::types::encoding::DecodeError;
use crate::types::encoding::output::Output;
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::encoding::snapshot::put_snapshot_meta;
use crate::types::ids::{NodeId, NodeInstance, Time};
use crate::types::snapshot::Snapshot;
use crate::types::snapshot_data::SnapshotData;

use super::link::Link;
use super::wire::{self, BATCH_BYTES, CHUNK_BYTES, Call, MAX_IN_FLIGHT};

/// A client is disconnected if it is silent for this time, in microseconds.
const IDLE_TIMEOUT_US: u64 = 10_000_000;
/// Calls wait while this number of bytes waits for the client.
const PAUSE_AT_BYTES: usize = 256 << 10;
/// Approximate memory of a queued call without its value, in bytes.
const CALL_BYTES: usize = 128;
/// Time after which a session checks again whether the node has room, in microseconds.
const BUSY_RETRY_US: u64 = 2_000;
/// A client is disconnected if more than this number of bytes waits for it.
const MAX_UNSENT_BYTES: usize = 128 << 20;

/// An input of the thread that serves the clients.
pub(super) enum ServerInput {
    Datagram(Vec<u8>, SocketAddr),
    /// The call with this number of this session has a result.
    Answered(NodeId, u64),
    Stop,
}

struct Wakeup {
    inputs: Sender<ServerInput>,
    call: (NodeId, u64),
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        let _ = self.inputs.send(ServerInput::Answered(self.call.0, self.call.1));
    }
}

/// A call that waits for the node.
enum Waiting {
    Request { pending: Pending, is_command: bool, is_change: bool },
    Snapshot(oneshot::Receiver<Result<Snapshot, String>>),
}

pub(super) struct Session {
    pub(super) instance: NodeInstance,
    pub(super) link: Link,
    wakeups: Sender<ServerInput>,
    /// The number of the next message with calls.
    next_message: u64,
    /// The calls that have not started, each with its number and its length.
    queued: VecDeque<(u64, Call, usize)>,
    queued_bytes: usize,
    waiting: BTreeMap<u64, Waiting>,
    /// Messages with results for which the link has no room yet.
    unsent: VecDeque<Vec<u8>>,
    unsent_bytes: usize,
    /// The snapshot of the backup that is in progress.
    backup: Option<SnapshotData>,
    heard_at: Time,
    /// When to call `flush` next.
    due_at: Time,
    is_closed: bool,
}

impl Session {
    pub(super) fn new(
        instance: NodeInstance,
        link: Link,
        wakeups: &Sender<ServerInput>,
        now: Time,
    ) -> Session {
        Session {
            instance,
            link,
            wakeups: wakeups.clone(),
            next_message: 0,
            queued: VecDeque::new(),
            queued_bytes: 0,
            waiting: BTreeMap::new(),
            unsent: VecDeque::new(),
            unsent_bytes: 0,
            backup: None,
            heard_at: now,
            due_at: now,
            is_closed: false,
        }
    }

    /// Processes a datagram. Returns whether the client wants a pong.
    pub(super) fn on_datagram(&mut self, datagram: &mut [u8], from: SocketAddr, now: Time) -> bool {
        let is_from_peer = from == self.link.address;
        let Some(messages) = is_from_peer.then(|| self.link.receive(datagram, now)).flatten()
        else {
            return false;
        };
        (self.heard_at, self.due_at) = (now, Time(0));
        let mut wants_pong = false;
        for message in messages {
            match message.split_first() {
                Some((&wire::PING, _)) => wants_pong = true,
                Some((&wire::CALLS, calls)) if self.on_calls(calls).is_ok() => {}
                _ => self.close(),
            }
        }
        wants_pong
    }

    fn on_calls(&mut self, calls: &[u8]) -> Result<(), DecodeError> {
        let from = &mut Reader::over(calls);
        // The channel can repeat a message, and skips messages after it has given up.
        match from.varint()?.checked_sub(self.next_message) {
            None => return Ok(()),
            Some(0) => self.next_message += 1,
            Some(_) => return Err(DecodeError::Malformed),
        }
        while let before @ 1.. = from.left() {
            let (number, call) = (from.varint()?, wire::take_call(from)?);
            if self.queued.len() + self.waiting.len() >= MAX_IN_FLIGHT {
                return Err(DecodeError::TooLarge);
            }
            self.queued.push_back((number, call, before - from.left()));
            self.queued_bytes += before - from.left();
        }
        Ok(())
    }

    /// Starts the queued calls, as far as the node and the link have room.
    fn start_calls(&mut self, node: NodeAccess<'_>) {
        let is_busy =
            |call: &Call| matches!(call, Call::Request(_)) && node.mailbox.limiter.is_half_full();
        while !self.is_closed
            && self.unsent_bytes < PAUSE_AT_BYTES
            && self.queued.front().is_some_and(|(_, call, _)| !is_busy(call))
            && let Some((number, call, bytes)) = self.queued.pop_front()
        {
            self.queued_bytes -= bytes;
            self.on_call(number, call, node);
        }
    }

    fn on_call(&mut self, number: u64, call: Call, node: NodeAccess<'_>) {
        let is_limited = node.config.settings().remote_clients == Some(RemoteAccess::Status);
        let output = match call {
            Call::Status => Ok(Output::Json(node.status().to_remote_json())),
            Call::Metrics => Ok(Output::Bytes(prometheus(&[node.status()]).into())),
            _ if is_limited => {
                let reason = r#"the config of the node contains "remote_clients": "status""#;
                Err(RequestError::Refused { reason: reason.to_string() })
            }
            Call::Request(request) => return self.on_request(number, request, node),
            Call::Backup => {
                let (sender, receiver) = oneshot::channel();
                node.mailbox.enqueue(NodeInput::Backup(sender));
                self.waiting.insert(number, Waiting::Snapshot(receiver));
                return self.poll(number, node);
            }
            Call::Chunk(offset) => self.read_chunk(offset).map(Output::Bytes),
        };
        self.answer(number, &output.map(|output| RawReply::new(0, 0, Some(output))), false);
    }

    fn on_request(&mut self, number: u64, request: Request, node: NodeAccess<'_>) {
        let is_command = matches!(request.kind, RequestKind::Command { .. });
        let is_change = matches!(request.kind, RequestKind::Change(_));
        match node.request(request) {
            Ok(pending) => {
                self.waiting.insert(number, Waiting::Request { pending, is_command, is_change });
                self.poll(number, node);
            }
            Err(error) if is_command && error.is_retryable() || !is_change && has_left(node) => {
                self.close();
            }
            Err(error) => self.answer(number, &Err(error), is_command),
        }
    }

    /// Answers this call if it has a result. Otherwise its result will cause an `Answered`.
    pub(super) fn poll(&mut self, number: u64, node: NodeAccess<'_>) {
        let Some(waiting) = self.waiting.get_mut(&number) else { return };
        let wakeup = Wakeup { inputs: self.wakeups.clone(), call: (self.instance.node_id, number) };
        let waker = Waker::from(Arc::new(wakeup));
        let context = &mut Context::from_waker(&waker);
        let (result, is_command) = match waiting {
            Waiting::Request { pending, is_command, is_change } => {
                match pending.poll_raw(context) {
                    Poll::Pending => return,
                    Poll::Ready(Err(_)) if !*is_change && has_left(node) => return self.close(),
                    Poll::Ready(result) => (result, *is_command),
                }
            }
            Waiting::Snapshot(receiver) => match Pin::new(receiver).poll(context) {
                Poll::Pending => return,
                Poll::Ready(Err(_)) => return self.close(),
                Poll::Ready(Ok(snapshot)) => (self.start_backup(snapshot), false),
            },
        };
        self.waiting.remove(&number);
        self.answer(number, &result, is_command);
    }

    fn start_backup(&mut self, snapshot: Result<Snapshot, String>) -> RequestResult {
        let Snapshot { id, data, .. } = snapshot.map_err(|reason| RequestError::Unavailable {
            reason: format!("the snapshot has failed: {reason}"),
        })?;
        self.backup = Some(data);
        let mut bytes = Vec::new();
        put_snapshot_meta(&id, &mut bytes);
        Ok(RawReply::new(id.index.0, id.term.0, Some(Output::Bytes(bytes.into()))))
    }

    /// Releases the snapshot with its last chunk.
    fn read_chunk(&mut self, offset: u64) -> Result<Bytes, RequestError> {
        let unavailable = |reason: String| RequestError::Unavailable { reason };
        let data = self.backup.as_ref().filter(|data| offset < data.length());
        let data = data.ok_or_else(|| unavailable("the backup was interrupted".to_string()))?;
        let left = data.length() - offset;
        let chunk = data.slice(offset, left.min(CHUNK_BYTES)).load();
        self.backup.take_if(|_| left <= CHUNK_BYTES);
        chunk.map_err(|error| unavailable(format!("the node cannot read its snapshot: {error}")))
    }

    fn answer(&mut self, number: u64, result: &RequestResult, is_command: bool) {
        if self.is_closed {
            return;
        }
        if self.unsent.back().is_none_or(|message| message.len() >= BATCH_BYTES) {
            self.unsent.push_back(vec![wire::RESULTS]);
            self.unsent_bytes += 1;
        }
        let message = self.unsent.back_mut().expect("a message was just added");
        let before = message.len();
        put_varint(message, number);
        wire::put_result(result, is_command, message);
        self.unsent_bytes += message.len() - before;
        self.due_at = Time(0);
        self.is_closed |= self.unsent_bytes > MAX_UNSENT_BYTES;
    }

    /// Ends the session with the next flush.
    pub(super) fn close(&mut self) {
        (self.is_closed, self.due_at) = (true, Time(0));
    }

    /// Returns the length of the stored messages in bytes, or 0 if the next flush drops them.
    pub(super) fn stored_bytes(&self) -> usize {
        let calls = self.queued_bytes + self.queued.len() * CALL_BYTES;
        if self.is_closed { 0 } else { calls + self.unsent_bytes + self.link.stored_bytes() }
    }

    pub(super) fn deadline(&self) -> Time {
        self.due_at
    }

    /// Sends what is due. Returns `false` if the session has ended.
    pub(super) fn flush(
        &mut self,
        socket: &mut DatagramSocket,
        node: NodeAccess<'_>,
        now: Time,
    ) -> bool {
        if now < self.due_at {
            return true;
        }
        self.link.update(now);
        self.start_calls(node);
        while self.link.has_room()
            && let Some(message) = self.unsent.pop_front()
        {
            self.unsent_bytes -= message.len();
            self.link.send_ordered(message, now);
        }
        self.link.flush(socket, now);
        let idle_at = self.heard_at.plus(IDLE_TIMEOUT_US);
        let may_start = !self.queued.is_empty() && self.unsent_bytes < PAUSE_AT_BYTES;
        let retry_at = if may_start { now.plus(BUSY_RETRY_US) } else { idle_at };
        self.due_at = self.link.deadline().min(retry_at);
        if !self.is_closed && now < idle_at {
            return true;
        }
        self.link.send_unordered(&[wire::CLOSE], now);
        self.link.flush(socket, now);
        false
    }
}

/// Returns whether the node has stopped, has failed or was removed.
fn has_left(node: NodeAccess<'_>) -> bool {
    node.mailbox.request_error().is_some() || node.mailbox.published.lock().role == Role::Removed
}
