//! The functions of `FragmentSender` that only tests and fuzzers use.

use crate::types::ids::Time;

use super::{FragmentSender, MAX_QUEUE, QueuedMessage};

impl FragmentSender {
    /// Like `enqueue`, if the kind and the time do not matter.
    pub fn push(&mut self, tag: u64, bytes: impl Into<super::MessageBytes>) -> bool {
        self.enqueue(tag, super::QueuedKind::Other, bytes.into(), Time(0))
    }

    /// Returns the number of messages that were given up.
    pub fn given_up(&self) -> u64 {
        self.given_up
    }

    /// Returns the priority of the path.
    #[cfg(test)]
    pub fn priority(&self) -> super::Priority {
        self.window.priority()
    }

    /// Like `poll_joined`, but calls `emit` with whole parts.
    pub fn poll(&mut self, now: Time, emit: &mut dyn FnMut(&[u8])) {
        self.poll_joined(now, &mut |head, data| {
            let mut part = head.to_vec();
            data.append_to(&mut part);
            emit(&part);
        });
    }

    /// Checks all limits that must hold for any input from a peer.
    pub fn check_bounds(&self) {
        let queued_bytes: usize = self.queue.iter().map(QueuedMessage::len).sum();
        assert_eq!(queued_bytes, self.queued_bytes, "wrong total of queued bytes");
        assert!(queued_bytes <= self.limit_bytes, "{queued_bytes} bytes are queued");
        assert!(self.queue.len() <= MAX_QUEUE.get(), "{} messages", self.queue.len());
        assert!(self.arrived.len() <= MAX_QUEUE.get(), "{} arrived", self.arrived.len());
        let bytes_in_flight: usize = self.queue.iter().map(QueuedMessage::bytes_in_flight).sum();
        assert_eq!(bytes_in_flight, self.bytes_in_flight, "wrong total of bytes in flight");
        let transmitted = self.transmissions.len() * self.part_bytes;
        assert!(transmitted >= bytes_in_flight, "a transmission is missing");
        let is_finished = self.first_in_flight().is_none();
        assert_eq!(is_finished, self.transmissions.is_empty(), "a transmission has finished");
        let ids = self.queue.iter().map(|message| message.id).chain([self.next_id]);
        assert!(ids.is_sorted_by(|a, b| a < b), "the message ids do not increase");
        let part_bytes = self.queue.iter().map(|message| message.part_bytes);
        assert!(part_bytes.is_sorted(), "a message has longer fragments than a later one");
        self.queue.iter().for_each(QueuedMessage::check_bounds);
    }
}
