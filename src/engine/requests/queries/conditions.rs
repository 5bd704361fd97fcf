//! Conditions that have no answer yet. They are passed to the state machine again with each job
//! that changes the state, until they are met, expire, or no client waits for them. A watch is
//! passed only once, because the replicated state checks it again itself (`rsm::watches`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::request::{StateQuery, StateReader};
use crate::types::ids::{Index, Time};

use super::ApplyingQuery;

/// Interval for the removal of conditions for which no client waits any more, in microseconds.
const CLEANUP_INTERVAL_US: u64 = 1_000_000;

#[derive(Debug)]
struct Condition<T> {
    query: ApplyingQuery<T>,
    function: Arc<dyn StateReader>,
}

/// The conditions that were passed to the state machine and have no answer yet.
#[derive(Debug)]
pub(super) struct Conditions<T> {
    by_number: BTreeMap<u64, Condition<T>>,
    /// Each watch with its query. The replicated state forgets a query that is dropped here.
    watches: BTreeMap<u64, (ApplyingQuery<T>, Arc<[u8]>)>,
    /// The deadline and the number of each condition.
    deadlines: BTreeSet<(Time, u64)>,
    /// When to remove the conditions for which no client waits any more.
    cleanup_at: Time,
    /// The last applied entry when the conditions were last passed to the state machine.
    checked_at: Index,
}

impl<T> Conditions<T> {
    pub(super) fn new() -> Conditions<T> {
        Conditions {
            by_number: BTreeMap::new(),
            watches: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            cleanup_at: Time(0),
            checked_at: Index(0),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.deadlines.is_empty()
    }

    /// Adds a condition or a watch. Returns the content to pass to the state machine.
    pub(super) fn insert(
        &mut self,
        number: u64,
        query: ApplyingQuery<T>,
        mut content: StateQuery,
    ) -> StateQuery {
        self.deadlines.insert((query.deadline.at, number));
        match &mut content {
            StateQuery::Condition(function) => {
                self.by_number.insert(number, Condition { query, function: function.clone() });
            }
            StateQuery::Watch(json) => {
                // A clone of the request may live longer than this watch.
                *json = Arc::from(&json[..]);
                self.watches.insert(number, (query, json.clone()));
            }
            other => unreachable!("{other:?} cannot wait"),
        }
        content
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<ApplyingQuery<T>> {
        let condition = self.by_number.remove(&number).map(|condition| condition.query);
        let query = condition.or_else(|| self.watches.remove(&number).map(|(query, _)| query))?;
        self.deadlines.remove(&(query.deadline.at, number));
        Some(query)
    }

    /// Returns the conditions to check after the entry `applied`, with their numbers. Returns none
    /// if they were already checked after this entry. Otherwise, first removes abandoned ones.
    pub(super) fn due_after(&mut self, applied: Index) -> Vec<(u64, StateQuery)> {
        if std::mem::replace(&mut self.checked_at, applied) == applied {
            return Vec::new();
        }
        self.remove_abandoned();
        let query = |condition: &Condition<T>| StateQuery::Condition(condition.function.clone());
        self.by_number.iter().map(|(number, condition)| (*number, query(condition))).collect()
    }

    /// Removes the conditions for which no client waits any more.
    fn remove_abandoned(&mut self) {
        self.by_number.retain(|number, Condition { query, function }| {
            let is_needed = !function.is_abandoned();
            if !is_needed {
                self.deadlines.remove(&(query.deadline.at, *number));
            }
            is_needed
        });
    }

    /// Removes the abandoned conditions once per interval. Returns whether this was due.
    pub(super) fn clean_up(&mut self, is_abandoned: fn(&T) -> bool, now: Time) -> bool {
        let is_due = self.cleanup_at <= now;
        if is_due {
            self.remove_abandoned();
            let abandoned =
                self.watches.iter().filter(|(_, (query, _))| is_abandoned(&query.ticket));
            for number in Vec::from_iter(abandoned.map(|(number, _)| *number)) {
                self.remove(number);
            }
            self.cleanup_at = now.plus(CLEANUP_INTERVAL_US);
        }
        is_due
    }

    /// Removes and returns a condition whose deadline has passed.
    pub(super) fn take_expired(&mut self, now: Time) -> Option<ApplyingQuery<T>> {
        let (_, number) = *self.deadlines.first().filter(|(at, _)| *at <= now)?;
        self.remove(number)
    }

    /// Returns when to call `clean_up` and `take_expired` next.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(at, _)| self.cleanup_at.min(*at))
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = ApplyingQuery<T>> {
        self.deadlines.clear();
        let watches = std::mem::take(&mut self.watches).into_values().map(|(query, _)| query);
        std::mem::take(&mut self.by_number).into_values().map(|it| it.query).chain(watches)
    }
}
