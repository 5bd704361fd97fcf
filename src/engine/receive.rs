//! Turns received datagrams into messages, and passes these to the protocol. Appends that have
//! overtaken an earlier one are passed on again after it has arrived.

use crate::cluster::wire::message::{Envelope, Message};
use crate::cluster::{InputError, Sender};
use crate::raft::message::RaftMessage;
use crate::transport::frame::Header;
use crate::transport::reorder::ReorderBuffer;
use crate::transport::{DecodeError, PartError};
use crate::types::ids::Time;
use crate::types::operation::Operation;

use super::Engine;

impl<T> Engine<T> {
    /// Processes a received datagram. Invalid contents are counted and ignored. The bytes may be
    /// modified. Returns the reason if the datagram is refused as a whole.
    pub(crate) fn datagram(&mut self, bytes: &mut [u8], now: Time) -> Option<DecodeError> {
        self.counts.received += 1;
        let verified = self.cluster.peers().iter().filter_map(|peer| peer.verified);
        let mut frame = match self.transport.open(bytes, verified) {
            Ok(frame) => frame,
            Err(error) => {
                self.counts.refuse(error);
                return Some(error);
            }
        };
        let Header { cluster, from, to, .. } = frame.header;
        while !frame.parts.is_empty() {
            // The previous message may have verified the sender.
            let sender = self.cluster.find_sender(cluster, from, to);
            match self.transport.next_message(&mut frame, sender.address, now) {
                None => break,
                Some(Ok(message)) => {
                    self.receive(sender, Envelope { cluster, from, to, message }, now);
                }
                Some(Err(PartError::Invalid(error))) => self.counts.refuse(error),
                Some(Err(PartError::UnverifiedSender)) => {
                    self.counts.drop_message(InputError::NotVerified);
                }
            }
        }
        None
    }

    /// Passes a message to `Cluster`. Buffers an append that arrives before its predecessor.
    /// After any other append, also passes the buffered appends that continue it.
    fn receive(&mut self, sender: Sender, envelope: Envelope, now: Time) {
        let is_append = envelope.message.append().is_some();
        let is_early =
            ReorderBuffer::is_early(&envelope.message, self.cluster.raft().log().last_index());
        let early = is_early.then(|| envelope.clone());
        if !self.step(sender, envelope, now) || !is_append {
            return;
        }
        if let Some(envelope) = early {
            return self.reorder_buffer.insert(envelope, self.cluster.raft().term());
        }
        while let Some(next) = self
            .reorder_buffer
            .next(self.cluster.raft().term(), self.cluster.raft().log().last_index())
        {
            let sender = self.cluster.find_sender(next.cluster, next.from, next.to);
            self.step(sender, next, now);
        }
    }

    /// Passes a message to `Cluster`. Returns whether it was accepted. Invalid operations are
    /// rejected here, so that they never enter a log.
    fn step(&mut self, sender: Sender, envelope: Envelope, now: Time) -> bool {
        if let Message::Propose(propose) = &envelope.message
            && propose.operations.iter().any(|operation| Operation::decode(operation).is_none())
        {
            self.counts.refuse(DecodeError::Malformed);
            return false;
        }
        let heartbeat = match &envelope.message {
            Message::Raft(RaftMessage::Heartbeat(heartbeat)) => {
                Some((heartbeat.term, heartbeat.leader_commit))
            }
            _ => None,
        };
        if let Err(error) = self.cluster.receive_from(sender, envelope, now) {
            self.counts.drop_message(error);
            return false;
        }
        if let Some((term, index)) =
            heartbeat.filter(|(term, _)| *term == self.cluster.raft().term())
        {
            self.record_leader_commit(term, index, now);
        }
        true
    }
}
