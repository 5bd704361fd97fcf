//! The limits of the queue of long messages to a peer.

use crate::types::ids::Time;
use crate::types::limit::Limit;

use super::MAX_LONG_BYTES;

/// Maximum number of queued messages, including those in flight. While the send window is open,
/// there is room for a whole window of appends, even if they have half of the usual length.
pub(crate) const MAX_QUEUE: Limit<usize> = Limit::new(512, 2..=8);

/// The room in the queue of long messages to a peer.
#[derive(Clone, Copy, Debug)]
pub struct QueueRoom {
    pub messages: usize,
    pub bytes: usize,
}

impl QueueRoom {
    /// The room in the empty queue of a link.
    pub const MAX: QueueRoom = QueueRoom { messages: MAX_QUEUE.usual(), bytes: MAX_LONG_BYTES };

    /// Takes the room for a message of this length. Returns false if there is not enough.
    pub fn take(&mut self, length: usize) -> bool {
        let has_room = self.messages > 0 && self.bytes >= length;
        if has_room {
            self.messages -= 1;
            self.bytes -= length;
        }
        has_room
    }
}

/// The state of the queue to the leader, as far as it concerns forwarded commands.
#[derive(Clone, Copy, Debug)]
pub struct ProposalQueue {
    pub room: QueueRoom,
    /// When the oldest proposal was queued that has not arrived yet.
    pub oldest_at: Option<Time>,
    /// The round trip time to the leader in microseconds, or 0 if it is unknown.
    pub round_trip_us: u64,
}

impl ProposalQueue {
    pub const EMPTY: ProposalQueue =
        ProposalQueue { room: QueueRoom::MAX, oldest_at: None, round_trip_us: 0 };
}
