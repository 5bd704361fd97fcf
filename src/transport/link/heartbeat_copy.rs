//! Sends heartbeats twice while long messages overflow a queue on the path.
//!
//! A leader sends its heartbeats to all members at the same time, so a full queue drops all of them.
//! On a slow link, an append can take longer than the election timeout. Three lost rounds of
//! heartbeats then cause an election, although fragments keep arriving.
//!
//! The copy follows the next acknowledgement of a fragment. This time differs for each member, and
//! the copy enters the queue before the fragments that this acknowledgement allows.

use crate::cluster::wire::message::Message;
use crate::raft::message::{Heartbeat, RaftMessage};
use crate::types::ids::Time;

use super::{Header, codec};

/// The longest delay of a copy, in microseconds. Later, the node may no longer be the leader.
const MAX_AGE_US: u64 = 100_000;

/// The last heartbeat of a link, until it is sent again.
#[derive(Debug)]
pub(super) struct HeartbeatCopy {
    pub(super) header: Header,
    heartbeat: Heartbeat,
    sent_at: Time,
    /// Whether the peer has acknowledged fragments since then.
    has_ack: bool,
}

impl HeartbeatCopy {
    /// Copies a heartbeat that is sent now.
    pub(super) fn new(header: Header, heartbeat: &Heartbeat, now: Time) -> HeartbeatCopy {
        HeartbeatCopy { header, heartbeat: heartbeat.clone(), sent_at: now, has_ack: false }
    }

    /// Records that the peer has acknowledged fragments.
    pub(super) fn on_ack(&mut self) {
        self.has_ack = true;
    }

    /// Returns whether the copy must be sent now.
    pub(super) fn is_due(&self, now: Time) -> bool {
        self.has_ack && now.since(self.sent_at) <= MAX_AGE_US
    }

    /// Encodes the copy. Its delay counts towards `quorum_age_us`, or the follower would take its
    /// state for more recent than it is.
    pub(super) fn encode(&self, now: Time) -> Vec<u8> {
        let quorum_age_us = self.heartbeat.quorum_age_us.saturating_add(now.since(self.sent_at));
        let heartbeat = Heartbeat { quorum_age_us, ..self.heartbeat };
        let mut part = Vec::new();
        codec::encode_message(&Message::Raft(RaftMessage::Heartbeat(heartbeat)), &mut part);
        part
    }
}
