//! The watches of this node that wait for a change of the state, by topic.
//!
//! The engine owns each query, and drops it when its request ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crate::api::watch::Topic;

/// Ended watches are not removed from a shorter table.
const MIN_CLEANUP_LEN: usize = 64;

/// The number of a request, and its query as JSON.
type Waiting = (u64, Arc<[u8]>);

#[derive(Default)]
pub(super) struct Watches {
    by_topic: BTreeMap<(Topic, u64), Weak<[u8]>>,
    /// The length at which ended watches are removed.
    cleanup_len: usize,
}

impl Watches {
    pub fn add(&mut self, topic: Topic, number: u64, query: &Arc<[u8]>) {
        if self.by_topic.len() >= self.cleanup_len {
            self.by_topic.retain(|_, query| query.strong_count() > 0);
            self.cleanup_len = MIN_CLEANUP_LEN.max(2 * self.by_topic.len());
        }
        self.by_topic.insert((topic, number), Arc::downgrade(query));
    }

    /// Removes and returns the watches of these topics.
    pub fn take(&mut self, topics: Vec<Topic>) -> Vec<Waiting> {
        let mut taken = Vec::new();
        for topic in topics {
            let keys = (topic, 0)..=(topic, u64::MAX);
            while let Some((&key, _)) = self.by_topic.range(keys.clone()).next() {
                let query = self.by_topic.remove(&key).and_then(|query| query.upgrade());
                taken.extend(query.map(|query| (key.1, query)));
            }
        }
        taken
    }

    pub fn topics(&self) -> Vec<Topic> {
        self.by_topic.keys().map(|(topic, _)| *topic).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_watches_do_not_accumulate() {
        let (mut watches, kept) = (Watches::default(), Arc::from(&b"kept"[..]));
        watches.add(Topic::new(0), 0, &kept);
        for number in 1..10_000 {
            watches.add(Topic::new(number % 7), number, &Arc::from(&b"ended"[..]));
        }
        assert!(watches.by_topic.len() <= MIN_CLEANUP_LEN);
        assert_eq!(watches.take(vec![Topic::new(1)]), []);
        assert_eq!(watches.take(watches.topics()), [(0, kept)]);
    }
}
