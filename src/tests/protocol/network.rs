//! The network between the nodes of a test: broken links, and the messages in transit.

use super::world::{Flight, World};
use crate::cluster::InputError;
use crate::cluster::wire::message::Hello;
use crate::cluster::wire::message::{Envelope, Message};
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};

impl World {
    /// Drops all messages between a node and `others`.
    pub fn disconnect(&mut self, node_index: usize, others: &[usize]) {
        others.iter().for_each(|other| self.network.disconnect(node_index, *other));
    }

    /// Drops all messages between the nodes of `group` and the other nodes.
    pub fn isolate(&mut self, group: &[usize]) {
        let size = self.nodes.len();
        self.network.cut_where(size, |from, to| group.contains(&from) != group.contains(&to));
    }

    /// Delivers the messages that `which` selects, including those that are sent as a result.
    /// Returns their number.
    pub fn deliver(&mut self, which: impl Fn(&Flight) -> bool) -> usize {
        let mut count = 0;
        while let Some(flight) = self.take_first_messages(1, &which).pop() {
            count += 1;
            assert!(count < 100_000, "more than 100,000 messages");
            self.arrive(flight);
        }
        count
    }

    /// Removes the messages that `which` selects from the network and returns them.
    pub fn take_messages(&mut self, which: impl Fn(&Flight) -> bool) -> Vec<Flight> {
        self.take_first_messages(usize::MAX, which)
    }

    /// Like `take_messages`, but removes at most `count` messages, in the order of their arrival.
    pub fn take_first_messages(
        &mut self,
        count: usize,
        which: impl Fn(&Flight) -> bool,
    ) -> Vec<Flight> {
        let picked = self.events.iter().filter(|(_, flight)| which(flight));
        let keys: Vec<_> = picked.take(count).map(|(key, _)| *key).collect();
        keys.into_iter().filter_map(|key| self.events.remove(&key)).collect()
    }

    /// Returns a message from one node to another.
    pub fn envelope(&self, from: usize, to: usize, message: impl Into<Message>) -> Envelope {
        let sender = self.protocol(from);
        let cluster = sender.raft().hard_state().cluster.unwrap_or_default();
        Envelope {
            cluster,
            from: sender.raft().me(),
            to: self.protocol(to).raft().me(),
            message: message.into(),
        }
    }

    /// Delivers a forged message from one node to another. The nodes have verified each other.
    pub fn forge(
        &mut self,
        from: usize,
        to: usize,
        message: impl Into<Message>,
    ) -> Result<(), InputError> {
        let envelope = self.envelope(from, to, message);
        self.step(to, |protocol, now| protocol.receive(envelope, now)).expect("the node runs")
    }

    /// Delivers a `Hello` from an instance that does not exist. `number` selects the instance.
    pub fn forge_claim(&mut self, to: usize, name: &str, number: u64) -> Result<(), InputError> {
        let from = NodeInstance { node_id: NodeId(1 << 40 | number), boot_id: BootId(number) };
        let hello = Hello { name: name.to_string(), is_uninitialized: true, ..Hello::default() };
        let message = Message::Hello(hello);
        let envelope = Envelope { cluster: ClusterId(0), from, to: NodeInstance::ANYONE, message };
        self.step(to, |protocol, now| protocol.receive(envelope, now)).expect("the node runs")
    }
}
