//! The thread of a node that serves the remote clients. It runs their `Server`, and passes its calls
//! to the node.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender};
use futures_channel::oneshot;
use log::Level;

use crate::api::config::Config;
use crate::api::error::RequestError;
use crate::api::metrics::prometheus;
use crate::api::reply::{RawReply, RequestResult};
use crate::api::status::Role;
use crate::client::Pending;
use crate::remote::call::{Call, Lane};
use crate::remote::server::{Host, Server, Ticket};
use crate::remote::wire::{CHUNK_BYTES, Pong, Standing};
use crate::runtime::access::NodeAccess;
use crate::runtime::clock::Moment;
use crate::runtime::mailbox::{Mailbox, NodeInput};
use crate::runtime::udp::DatagramSocket;
use crate::threads::callback_guard;
use crate::threads::program_log::{self, Fields};
use crate::threads::spin_wait::SpinWait;
use crate::types::encoding::output::Output;
use crate::types::encoding::snapshot::put_snapshot_meta;
use crate::types::ids::{NodeId, Time};
use crate::types::snapshot::Snapshot;
use crate::types::snapshot_data::SnapshotData;

use super::network::MAX_SPIN_TIME;

/// Maximum number of inputs between two flushes.
const MAX_INPUTS: usize = 1_024;

pub(super) enum ServerInput {
    Datagram(Vec<u8>, SocketAddr),
    /// This call has a result, or with `None` the oldest command.
    Answered(Option<Ticket>),
    /// See `Server::announce`.
    Announce,
    Stop,
}

struct Wakeup(Sender<ServerInput>, Option<Ticket>);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(ServerInput::Answered(self.1));
    }
}

/// A call that waits for the node.
enum Started {
    Request(Pending),
    Snapshot(oneshot::Receiver<Result<Snapshot, String>>),
}

/// The node, as the server sees it.
pub(super) struct NodeHost {
    mailbox: Arc<Mailbox>,
    config: Config,
    is_restored: bool,
    inputs: Sender<ServerInput>,
    /// The node applies commands in order, so only the oldest one needs a waker.
    commands: VecDeque<(Ticket, Pending)>,
    others: BTreeMap<Ticket, Started>,
    /// The snapshots of the backups that are in progress, by their sessions.
    backups: BTreeMap<NodeId, SnapshotData>,
}

impl NodeHost {
    pub(super) fn new(
        mailbox: Arc<Mailbox>,
        config: Config,
        is_restored: bool,
        inputs: Sender<ServerInput>,
    ) -> NodeHost {
        let (commands, others, backups) = Default::default();
        NodeHost { mailbox, config, is_restored, inputs, commands, others, backups }
    }

    fn node(&self) -> NodeAccess<'_> {
        NodeAccess { mailbox: &self.mailbox, config: &self.config }
    }

    fn waker(&self, ticket: Option<Ticket>) -> Waker {
        Waker::from(Arc::new(Wakeup(self.inputs.clone(), ticket)))
    }

    /// Removes the oldest command if it has a result.
    fn take_command(&mut self, waker: &Waker) -> Option<(Ticket, RequestResult)> {
        let (_, pending) = self.commands.front_mut()?;
        let Poll::Ready(result) = pending.poll_raw(&mut Context::from_waker(waker)) else {
            return None;
        };
        self.commands.pop_front().map(|(ticket, _)| (ticket, result))
    }

    /// Removes another call if it has a result. Otherwise its result will cause an `Answered`.
    fn take_other(&mut self, ticket: Ticket) -> Option<RequestResult> {
        let waker = self.waker(Some(ticket));
        let context = &mut Context::from_waker(&waker);
        let polled = match self.others.get_mut(&ticket)? {
            Started::Request(pending) => pending.poll_raw(context),
            Started::Snapshot(receiver) => Pin::new(receiver).poll(context).map(|snapshot| {
                self.start_backup(ticket.session, snapshot.or(Err(RequestError::Stopped))?)
            }),
        };
        let Poll::Ready(result) = polled else { return None };
        self.others.remove(&ticket);
        Some(result)
    }

    fn start_backup(
        &mut self,
        session: NodeId,
        snapshot: Result<Snapshot, String>,
    ) -> RequestResult {
        let Snapshot { id, data, .. } = snapshot.map_err(|reason| RequestError::Unavailable {
            reason: format!("the snapshot has failed: {reason}"),
        })?;
        self.backups.insert(session, data);
        let mut bytes = Vec::new();
        put_snapshot_meta(&id, &mut bytes);
        Ok(RawReply::new(id.index.0, id.term.0, Some(Output::Bytes(bytes.into()))))
    }

    /// Releases the snapshot with its last chunk.
    fn read_chunk(&mut self, session: NodeId, offset: u64) -> Result<Bytes, RequestError> {
        let unavailable = |reason: String| RequestError::Unavailable { reason };
        let data = self.backups.get(&session).filter(|data| offset < data.length());
        let data = data.ok_or_else(|| unavailable("the backup was interrupted".to_string()))?;
        let left = data.length() - offset;
        let chunk = data.slice(offset, left.min(CHUNK_BYTES)).load();
        if left <= CHUNK_BYTES {
            self.backups.remove(&session);
        }
        chunk.map_err(|error| unavailable(format!("the node cannot read its snapshot: {error}")))
    }
}

impl Host for NodeHost {
    fn pong(&self) -> Pong {
        let (status, cluster) = (self.node().status(), self.mailbox.published.lock().cluster);
        // Clients prefer any other node to one without a leader.
        let differs = status.details.diverged_at.or(status.details.differs_at).is_some();
        let is_working = !differs && status.leader.is_some();
        let role =
            if is_working || status.role != Role::Leader { status.role } else { Role::Follower };
        let voters = status.members.into_iter().filter(|member| member.is_voter());
        Pong {
            standing: Standing::of(role, is_working),
            term: status.term,
            // A node that is far behind knows more than its own log shows.
            commit_index: status
                .commit_index
                .max(status.applied_index + status.details.unapplied_commits),
            voters: voters.map(|voter| (voter.name, voter.address)).collect(),
            feature_level: status.feature_level,
            cluster,
            is_split: status.details.sees_split,
            is_restored: self.is_restored,
            name: status.node,
        }
    }

    fn has_left(&self) -> bool {
        self.mailbox.request_error().is_some()
            || self.mailbox.published.lock().status.role == Role::Removed
    }

    /// Remote clients leave half of the limits to the program of the node, except for urgent calls.
    fn has_room(&self, lane: Lane) -> bool {
        match lane {
            Lane::Report => true,
            Lane::Urgent => self.mailbox.limiter.is_below_eighths(5),
            _ => self.mailbox.limiter.is_below_eighths(4),
        }
    }

    fn start(&mut self, ticket: Ticket, call: Call) -> Option<RequestResult> {
        let reply = |output| RawReply::new(0, 0, Some(output));
        let started = match call {
            Call::Status => {
                return Some(Ok(reply(Output::Json(self.node().status().to_remote_json()))));
            }
            Call::Metrics => {
                return Some(Ok(reply(Output::Bytes(prometheus(&[self.node().status()]).into()))));
            }
            Call::Chunk(offset) => {
                return Some(self.read_chunk(ticket.session, offset).map(Output::Bytes).map(reply));
            }
            Call::Backup => {
                let (sender, receiver) = oneshot::channel();
                self.mailbox.enqueue(NodeInput::Backup(sender));
                Started::Snapshot(receiver)
            }
            Call::Request(request) => match self.node().request(request, None) {
                Err(error) => return Some(Err(error)),
                Ok(pending) if ticket.is_command() => {
                    self.commands.push_back((ticket, pending));
                    return None;
                }
                Ok(pending) => Started::Request(pending),
            },
        };
        self.others.insert(ticket, started);
        self.take_other(ticket)
    }

    fn cancel(&mut self, ticket: Ticket) {
        self.others.remove(&ticket);
    }

    fn on_closed(&mut self, session: NodeId) {
        self.backups.remove(&session);
    }
}

/// Serves the clients until `Stop` arrives. Calls `on_taken` with the length of each datagram.
pub(super) fn run(
    (mut server, mut host): (Server, NodeHost),
    mut socket: DatagramSocket,
    inputs: &Receiver<ServerInput>,
    on_taken: impl Fn(usize),
) {
    // This thread decodes commands with the code of the user.
    let _guard = callback_guard::enter();
    let (started_at, waker, mut deadline) = (Moment::now(), host.waker(None), Time(u64::MAX));
    loop {
        let mut spin = SpinWait::start(MAX_SPIN_TIME);
        while inputs.is_empty() && started_at.elapsed() < deadline && spin.spin(None) {}
        let has_input = !inputs.is_empty();
        let first = match deadline {
            Time(u64::MAX) => inputs.recv().ok(),
            at => inputs.recv_timeout(Duration::from_micros(at.since(started_at.elapsed()))).ok(),
        };
        if !has_input {
            spin.finish();
        }
        let mut is_stopping = false;
        for input in first.into_iter().chain(inputs.try_iter().take(MAX_INPUTS)) {
            match input {
                ServerInput::Datagram(mut bytes, from) => {
                    on_taken(bytes.len());
                    // With an earlier time, a round trip would seem too short, and shrink the window.
                    let now = started_at.elapsed();
                    server.on_datagram((&mut bytes, from), &mut host, &mut socket, now);
                }
                ServerInput::Answered(Some(ticket)) => {
                    if let Some(result) = host.take_other(ticket) {
                        server.on_result(ticket, result, &host);
                    }
                }
                ServerInput::Answered(None) => {}
                ServerInput::Announce => server.announce(&host, started_at.elapsed()),
                ServerInput::Stop => is_stopping = true,
            }
        }
        while let Some((ticket, result)) = host.take_command(&waker) {
            server.on_result(ticket, result, &host);
        }
        if let Some(text) = server.warning.take() {
            let name = &host.mailbox.name;
            program_log::write(Level::Warn, name, format_args!("{text}"), Fields::default());
        }
        let now = started_at.elapsed();
        if is_stopping {
            return server.stop(&mut host, &mut socket, now);
        }
        deadline = server.flush(&mut host, &mut socket, now);
        // The flush may have started the oldest command, which has no waker yet.
        if let Some((ticket, result)) = host.take_command(&waker) {
            server.on_result(ticket, result, &host);
            deadline = now;
        }
    }
}
