//! Events of the nodes, and the `EventBus` that distributes them.
//!
//! Each call of `Config::events` adds a bounded channel to the bus. The bus is dropped, and its
//! channels are closed, when the last config and the last node that use it are dropped. Nodes never
//! wait for a reader: if a channel is full, events are dropped and counted, and the reader receives
//! the count before the next event for which there is space, or some seconds later.

use std::collections::BTreeMap;

use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use parking_lot::Mutex;

use crate::api::status::Role;

/// Capacity of a channel.
const CHANNEL_EVENTS: usize = 1024;

/// Something that happened at a node. The events of each node are in order.
///
/// Use events for monitoring. They are sent immediately, and a slow reader misses some of them
/// ([`Event::Missed`]). `Members`, `MemberUp` and `MemberDown` report what the cluster has agreed
/// on. The newest of them are also available in [`Status`](crate::Status). All other events
/// concern only the node itself. To receive events, call [`Config::events`](crate::Config::events).
///
/// ```
/// use kontiki::{Config, Event, RaftNode, Role};
///
/// let config = Config::local(["node0"])?;
/// let events = config.events();
/// let node = RaftNode::new(config, "node0")?;
/// node.start()?;
/// for event in &events {
///     match event {
///         Event::Role { role: Role::Leader, term, .. } => {
///             println!("{} leads in term {term}", node.check_committed_entry().node);
///             break;
///         }
///         Event::Missed { count, .. } => println!("{count} events were missed"),
///         other => println!("{}: {other:?}", other.node()),
///     }
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The role or the term of the node has changed. If the node was stopped or has failed, the role
    /// is [`Role::Stopped`].
    #[non_exhaustive]
    Role {
        /// Name of the node.
        node: String,
        /// Current term.
        term: u64,
        /// Current role.
        role: Role,
    },
    /// The node has a new leader, or no longer has one. The new leader can be the node itself, or
    /// the previous leader in a new term.
    #[non_exhaustive]
    Leader {
        /// Name of the node.
        node: String,
        /// Current term.
        term: u64,
        /// Name of the leader, or `None` if it is unknown.
        leader: Option<String>,
    },
    /// The membership has changed, and the change is committed. A node that was far behind may
    /// report only the last of several changes. After a start, a node reports the members when it
    /// knows which entries of its log are committed, which requires contact with a majority.
    #[non_exhaustive]
    Members {
        /// Name of the node that reports the change.
        node: String,
        /// Index of the log entry with the membership.
        index: u64,
        /// Names of the voters.
        voters: Vec<String>,
        /// Names of the learners, including those that will become voters.
        learners: Vec<String>,
    },
    /// The cluster has agreed that a member is up
    /// ([`MemberStatus::liveness`](crate::MemberStatus::liveness)).
    ///
    /// Every node reports the same changes in the same order. A node that was disconnected reports
    /// the changes that it missed. If it received a snapshot, it only reports the difference to the
    /// current state.
    ///
    /// After each restart, a node reports the state in its snapshot and the changes in its log
    /// again, with the same indexes. Several changes can have the same index: if a member was
    /// restarted, one log entry can mark it down and up again.
    #[non_exhaustive]
    MemberUp {
        /// Name of the node that reports the change.
        node: String,
        /// Name of the member.
        member: String,
        /// Index of the log entry with the change.
        index: u64,
        /// The [fencing token](crate::Liveness::token) of the change.
        token: u64,
        /// The [tags](crate::Config::tags) of the member.
        tags: BTreeMap<String, String>,
    },
    /// A member has received its tags after it came up. Only the log of an earlier release has this case.
    #[non_exhaustive]
    MemberTags {
        /// Name of the node that reports the change.
        node: String,
        /// Name of the member.
        member: String,
        /// Its [tags](crate::Config::tags).
        tags: BTreeMap<String, String>,
    },
    /// The cluster has agreed that a member is down: it did not answer for `failure_timeout_ms`, or
    /// it was restarted, removed or replaced. It can be reported again, like
    /// [`MemberUp`](Event::MemberUp).
    #[non_exhaustive]
    MemberDown {
        /// Name of the node that reports the change.
        node: String,
        /// Name of the member.
        member: String,
        /// Index of the log entry with the change.
        index: u64,
        /// The [fencing token](crate::Liveness::token) of the change.
        token: u64,
    },
    /// The node has saved or received a snapshot, which covers its log up to this index.
    ///
    /// A received snapshot is restored after this event, and replaces the individual entries. This
    /// is complete when [`Status::applied_index`](crate::Status::applied_index) reaches the index.
    #[non_exhaustive]
    Snapshot {
        /// Name of the node.
        node: String,
        /// Index of the last entry that the snapshot covers.
        index: u64,
        /// Whether the leader sent the snapshot.
        received: bool,
    },
    /// The node refuses requests, because its state has differed again after a repair
    /// ([`Health::Diverged`](crate::Health::Diverged)).
    #[non_exhaustive]
    Diverged {
        /// Name of the node.
        node: String,
        /// Index of the log entry after which the states were compared.
        index: u64,
    },
    /// The node cannot write its log or a snapshot, because the operating system lacks disk space,
    /// memory or file descriptors, or this shortage is over. During a shortage, the node tries
    /// again until it succeeds, and acknowledges nothing that it cannot write. A leader that cannot
    /// write its log steps down after ten seconds at the latest.
    #[non_exhaustive]
    Shortage {
        /// Name of the node.
        node: String,
        /// The operation that failed, and its error. `None` if the shortage is over, or no longer
        /// delays the node, for example because the node has stopped.
        reason: Option<String>,
    },
    /// The reader was too slow, and some events of this node were dropped before the next event.
    /// If no further event follows, this one is sent within about ten seconds, but only while a
    /// node of the config is running.
    #[non_exhaustive]
    Missed {
        /// Name of the node.
        node: String,
        /// Number of dropped events, at least 1.
        count: u64,
    },
}

impl Event {
    /// Returns the name of the node that reported the event. See [`Event`] for an example.
    pub fn node(&self) -> &str {
        match self {
            Event::Role { node, .. }
            | Event::Leader { node, .. }
            | Event::Members { node, .. }
            | Event::MemberUp { node, .. }
            | Event::MemberTags { node, .. }
            | Event::MemberDown { node, .. }
            | Event::Snapshot { node, .. }
            | Event::Diverged { node, .. }
            | Event::Shortage { node, .. }
            | Event::Missed { node, .. } => node,
        }
    }
}

/// Distributes events to all readers.
#[derive(Default)]
pub(crate) struct EventBus {
    readers: Mutex<Vec<Subscriber>>,
}

struct Subscriber {
    sender: Sender<Event>,
    /// Number of dropped events of each node since the last `Event::Missed`.
    missed: BTreeMap<String, u64>,
}

impl EventBus {
    /// Creates the channel of a new reader.
    pub(crate) fn subscribe(&self) -> Receiver<Event> {
        let (sender, receiver) = bounded(CHANNEL_EVENTS);
        self.readers.lock().push(Subscriber { sender, missed: BTreeMap::new() });
        receiver
    }

    /// Sends the event to all readers. If a channel is full, counts the event as missed. Removes
    /// readers that no longer exist. Never blocks on a reader.
    pub(crate) fn emit(&self, event: &Event) {
        self.readers.lock().retain_mut(|reader| reader.send(event));
    }

    /// Sends the numbers of dropped events to all readers that have space for them. The next event
    /// may be hours later, and the reader would rely on an old state until then.
    pub(crate) fn emit_missed(&self) {
        let exists = |sent| !matches!(sent, Err(TrySendError::Disconnected(_)));
        self.readers.lock().retain_mut(|reader| exists(reader.send_counts()));
    }
}

impl Subscriber {
    /// Sends or counts the event. Returns whether the reader still exists.
    fn send(&mut self, event: &Event) -> bool {
        // If there is only space for the counts, wait until there is also space for the event. But
        // a reader that no longer exists is only detected by sending, so do not wait forever.
        let free_slots = CHANNEL_EVENTS.saturating_sub(self.sender.len());
        let missed: u64 = self.missed.values().sum();
        if 0 < free_slots && free_slots <= self.missed.len() && missed < CHANNEL_EVENTS as u64 {
            return self.count_missed(event);
        }
        match self.send_counts().and_then(|()| self.sender.try_send(event.clone())) {
            Ok(()) => true,
            Err(TrySendError::Full(_)) => self.count_missed(event),
            Err(TrySendError::Disconnected(_)) => false,
        }
    }

    /// Sends the numbers of dropped events. If this fails, keeps the numbers that were not sent.
    fn send_counts(&mut self) -> Result<(), TrySendError<Event>> {
        while let Some((node, count)) = self.missed.pop_first() {
            let sent = self.sender.try_send(Event::Missed { node: node.clone(), count });
            if sent.is_err() {
                self.missed.insert(node, count);
                return sent;
            }
        }
        Ok(())
    }

    fn count_missed(&mut self, event: &Event) -> bool {
        *self.missed.entry(event.node().to_string()).or_default() += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(node: &str, term: u64) -> Event {
        Event::Role { node: node.into(), term, role: Role::Follower }
    }

    #[test]
    fn every_reader_receives_every_event() {
        let event_bus = EventBus::default();
        let (one, two) = (event_bus.subscribe(), event_bus.subscribe());
        event_bus.emit(&event("a", 1));
        assert_eq!(one.try_recv().unwrap(), event("a", 1));
        assert_eq!(two.try_recv().unwrap(), event("a", 1));
        assert!(one.try_recv().is_err());
    }

    #[test]
    fn slow_reader_receives_the_number_of_missed_events_before_the_next_event() {
        let event_bus = EventBus::default();
        let reader = event_bus.subscribe();
        for term in 0..CHANNEL_EVENTS as u64 + 3 {
            event_bus.emit(&event("a", term));
        }
        event_bus.emit(&event("b", 1));
        assert_eq!(reader.len(), CHANNEL_EVENTS);
        // The counts of two nodes and the event itself need three places.
        let first: Vec<Event> = reader.iter().take(2).collect();
        assert_eq!(first, [event("a", 0), event("a", 1)]);
        event_bus.emit(&event("a", 5000));
        assert_eq!(reader.len(), CHANNEL_EVENTS - 2, "counts alone must not be sent");
        reader.iter().take(CHANNEL_EVENTS - 2).for_each(drop);
        event_bus.emit(&event("b", 2));
        let rest: Vec<Event> = reader.try_iter().collect();
        assert_eq!(
            rest,
            [
                Event::Missed { node: "a".into(), count: 4 },
                Event::Missed { node: "b".into(), count: 1 },
                event("b", 2),
            ]
        );
        event_bus.emit(&event("a", 9));
        assert_eq!(reader.try_iter().collect::<Vec<_>>(), [event("a", 9)]);
    }

    /// After a burst, there may be no further event for hours.
    #[test]
    fn missed_events_are_reported_without_another_event() {
        let event_bus = EventBus::default();
        let reader = event_bus.subscribe();
        for term in 0..CHANNEL_EVENTS as u64 + 3 {
            event_bus.emit(&event("a", term));
        }
        event_bus.emit_missed();
        assert_eq!(reader.try_iter().count(), CHANNEL_EVENTS);
        event_bus.emit_missed();
        event_bus.emit_missed();
        let missed = Event::Missed { node: "a".into(), count: 3 };
        assert_eq!(reader.try_iter().collect::<Vec<_>>(), [missed]);
    }

    #[test]
    fn dropped_readers_are_removed_even_if_their_channel_is_full() {
        let event_bus = EventBus::default();
        let dropped_reader = event_bus.subscribe();
        let (full, nearly_full) = (event_bus.subscribe(), event_bus.subscribe());
        drop(dropped_reader);
        for term in 0..2 * CHANNEL_EVENTS as u64 {
            event_bus.emit(&event("a", term));
        }
        assert_eq!(event_bus.readers.lock().len(), 2);
        nearly_full.recv().unwrap();
        drop((full, nearly_full));
        for term in 0..CHANNEL_EVENTS as u64 + 1 {
            event_bus.emit(&event("a", term));
        }
        assert_eq!(event_bus.readers.lock().len(), 0);
    }

    #[test]
    fn every_event_is_received_or_counted() {
        let event_bus = EventBus::default();
        let reader = event_bus.subscribe();
        let names = ["a", "b", "c"];
        let mut expected = [0; 3];
        let mut seen = |event: Event| {
            let node = names.iter().position(|name| *name == event.node()).unwrap();
            match event {
                Event::Missed { count, .. } => expected[node] += count,
                Event::Role { term, .. } => {
                    assert_eq!(term, expected[node], "event of {}", names[node]);
                    expected[node] += 1;
                }
                other => panic!("{other:?}"),
            }
        };
        for round in 0..9000 {
            names.iter().for_each(|name| event_bus.emit(&event(name, round)));
            // The reader is slower than the nodes, with varying speed.
            reader.try_iter().take((round % 7 / 2) as usize).for_each(&mut seen);
        }
        reader.try_iter().for_each(&mut seen);
        names.iter().for_each(|name| event_bus.emit(&event(name, 9000)));
        reader.try_iter().for_each(&mut seen);
        assert_eq!(expected, [9001; 3]);
    }

    #[test]
    fn channels_are_closed_when_the_bus_is_dropped() {
        let event_bus = EventBus::default();
        let reader = event_bus.subscribe();
        event_bus.emit(&event("a", 1));
        drop(event_bus);
        assert_eq!(reader.iter().count(), 1);
        assert!(reader.recv().is_err());
    }
}
