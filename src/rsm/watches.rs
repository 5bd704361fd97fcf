//! The watches of this node that wait for a change of the state, by topic, and their answers.
//!
//! The engine owns each query, and drops it when its request ends.
//!
//! One change can answer thousands of watches, and more arrive while their answers are on the way. So
//! equal queries get one answer from the state machine, and equal answers share one buffer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::api::watch::Topic;
use crate::types::encoding::output::Output;
use crate::types::ids::Index;

/// Ended watches are not removed from a shorter table.
const MIN_CLEANUP_LEN: usize = 64;
/// Maximum number of known results, and of buffers with which a new answer is compared. An idle node keeps them.
const MAX_SHARED: usize = 256;

/// The number of a request, and its query as JSON.
type Waiting = (u64, Arc<[u8]>);

/// An answer, or the topic to wait for.
type Outcome = Result<Output, Topic>;

#[derive(Default)]
pub(super) struct Watches {
    by_topic: BTreeMap<(Topic, u64), Weak<[u8]>>,
    /// The length at which ended watches are removed.
    cleanup_len: usize,
    /// The results since `forget_answers`, by the last applied entry and the query.
    answers: BTreeMap<(Index, Arc<[u8]>), Outcome>,
    /// The buffers of the recent long answers.
    buffers: BTreeSet<Bytes>,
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

    /// Returns the result that an equal query got after the entry `applied`.
    pub fn known_result(&self, applied: Index, query: &Arc<[u8]>) -> Option<Outcome> {
        self.answers.get(&(applied, query.clone())).cloned()
    }

    /// Keeps a result for equal queries, and returns it.
    pub fn share(&mut self, applied: Index, query: &Arc<[u8]>, result: Outcome) -> Outcome {
        if self.answers.len() >= MAX_SHARED {
            self.answers.clear();
        }
        let result = result.map(|answer| self.with_shared_buffer(answer));
        self.answers.insert((applied, query.clone()), result.clone());
        result
    }

    /// Encodes an answer. If it is long, it gets the buffer of an equal one.
    fn with_shared_buffer(&mut self, answer: Output) -> Output {
        let mut answer = answer.into_shared();
        let Some(buffer) = answer.long_buffer() else { return answer };
        if self.buffers.len() >= MAX_SHARED {
            self.buffers.clear();
        }
        match self.buffers.get(buffer) {
            Some(equal) => *buffer = equal.clone(),
            None => _ = self.buffers.insert(buffer.clone()),
        }
        answer
    }

    /// Drops the known answers, and the buffers that no reply uses any more.
    pub fn forget_answers(&mut self) {
        self.answers.clear();
        self.buffers.retain(|buffer| !buffer.is_unique());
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
