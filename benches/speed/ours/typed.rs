//! The state machine and the client of `--typed`. The results show the cost of converting commands
//! and replies, and of request ids.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use kontiki::{BoxError, Entry, Fatal, PendingReply, RaftNode, Replicated, Restorable};

use crate::measure::Client;

/// The number of clients with request ids so far.
static CLIENTS: AtomicU64 = AtomicU64::new(0);

type Rows = Result<Vec<(u64, bool)>, String>;

/// Replies to each command with this number of rows. It has no state.
pub struct RowSource(pub usize);

impl Replicated for RowSource {
    type Command = String;
    type Reply = Rows;

    fn apply(&mut self, _: String, entry: &Entry) -> Result<Rows, Fatal> {
        Ok(Ok(vec![(entry.index, true); self.0]))
    }
}

impl Restorable for RowSource {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn load_snapshot(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// A client that sends commands to a `RowSource`.
pub struct TypedCommands {
    client: kontiki::Client<RowSource>,
    command: String,
    /// The number in the last request id. `None` if the commands have no ids.
    last_id: Option<u64>,
}

impl TypedCommands {
    pub fn new(node: &RaftNode, size: usize, has_ids: bool) -> TypedCommands {
        TypedCommands {
            client: kontiki::Client::new(node),
            command: "x".repeat(size.saturating_sub(2)),
            // The ids must differ from those of earlier clients.
            last_id: has_ids.then(|| CLIENTS.fetch_add(1, Ordering::Relaxed) << 40),
        }
    }
}

impl Client for TypedCommands {
    type Ticket = PendingReply<Rows>;

    fn send(&mut self) -> Self::Ticket {
        let command = self.command.clone();
        let Some(id) = &mut self.last_id else { return self.client.command(command) };
        *id += 1;
        self.client.command_once(format!("67e55044-10b1-426f-9247-{id:012x}"), command)
    }

    fn wait(&mut self, ticket: Self::Ticket) {
        ticket.wait().expect("committed").expect("rows");
    }

    fn is_done(&mut self, ticket: &mut Self::Ticket) -> bool {
        let answer = Pin::new(ticket).poll(&mut Context::from_waker(Waker::noop()));
        matches!(answer.map(|rows| rows.expect("committed")), Poll::Ready(Ok(_)))
    }
}
