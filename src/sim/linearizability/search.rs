//! Searches for an order that explains a history. All calls and answers are in one list, sorted by
//! time. Placing a call removes it from the list. Backtracking inserts it again.
//!
//! ```text
//!   call 0 ─ call 1 ─ call 2 ─ answer 1 ─ call 3 ─ answer 0 ─ answer 3
//!  └── each can come first ──┘    ▲
//!                                 └ the search stops here: a call after an answer
//!                                   comes after the answered call
//! ```
//!
//! Placing a call also removes its answer, so that later calls become available. The search is
//! complete when the list contains no more answers.

use std::collections::HashSet;

use super::{Call, CheckResult, Model};

/// Units of work for storing a search state, in addition to 1 for each word of its call set.
/// Storing a state takes as much time as trying about 16 calls, and needs about 100 bytes.
const STATE_WORK: u64 = 16;

/// A call with the time span in which it can take effect.
pub(super) struct TimedCall<'a, M: Model> {
    /// Index of the call in the history.
    pub number: usize,
    /// Earliest time at which the call can take effect.
    pub from: u64,
    /// Latest time at which the call must have taken effect. `None` if it may never have done so.
    pub until: Option<u64>,
    pub operation: &'a M::Operation,
    /// `None` if the answer is unknown.
    pub answer: Option<&'a M::Answer>,
}

impl<'a, M: Model> TimedCall<'a, M> {
    /// Returns a call with the times that its client observed.
    pub fn new(number: usize, call: &'a Call<M::Operation, M::Answer>) -> TimedCall<'a, M> {
        let (from, until) = call.span();
        let answer = call.answered.as_ref().map(|(_, answer)| answer);
        TimedCall { number, from, until, operation: &call.operation, answer }
    }

    fn step(&self, state: &M::State) -> Option<M::State> {
        M::step(state, self.operation, self.answer)
    }

    fn goes_first(&self) -> bool {
        self.answer.is_some_and(|answer| M::goes_first(self.operation, answer))
    }
}

/// Searches for an order that begins in state `start`, with at most `limit` work.
pub(super) fn search<M: Model>(
    start: M::State,
    mut calls: Vec<TimedCall<'_, M>>,
    limit: u64,
) -> CheckResult {
    // If the calls are sorted by time, the placed ones are almost always a prefix and a few more.
    // Such a set needs little memory.
    calls.sort_by_key(|call| (call.from, call.number));
    Search::new(&calls).run(start, limit)
}

struct Search<'a, M: Model> {
    calls: &'a [TimedCall<'a, M>],
    /// The calls that are not placed yet.
    timeline: Timeline,
    /// The placed calls.
    placed: CallSet,
    /// The placed calls in order.
    placed_in_order: Vec<PlacedCall<M::State>>,
    /// Number of calls that must still be placed.
    remaining: usize,
    /// The search states that have been visited. The iteration order of this set is never used.
    visited: HashSet<SearchState<M::State>>,
    longest: LongestOrder,
}

/// A placed call.
struct PlacedCall<S> {
    call: usize,
    /// The state before this call.
    before: S,
}

/// A search state. It determines the rest of the search.
#[derive(PartialEq, Eq, Hash)]
struct SearchState<S> {
    placed: (usize, Box<[u64]>),
    state: S,
}

/// The longest order that was found.
#[derive(Default)]
struct LongestOrder {
    order: Vec<usize>,
    /// The calls that could have come next according to their times, but did not fit. Empty only
    /// until the first order is recorded.
    stuck: Vec<usize>,
    /// Length of the common prefix of `order` and the current `placed_in_order`. It avoids copying
    /// the whole order each time the search gets a little further.
    shared_prefix: usize,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(calls: &'a [TimedCall<'a, M>]) -> Search<'a, M> {
        Search {
            calls,
            timeline: Timeline::new(calls),
            placed: CallSet::new(calls.len()),
            placed_in_order: Vec::new(),
            remaining: calls.iter().filter(|call| call.until.is_some()).count(),
            visited: HashSet::new(),
            longest: LongestOrder::default(),
        }
    }

    fn run(mut self, mut state: M::State, limit: u64) -> CheckResult {
        let mut work = 0;
        let mut event = self.timeline.first();
        while self.remaining > 0 {
            let TimelineEvent::Call(call) = event else {
                // No call before this answer fits.
                self.record_longest_order();
                let Some(placed_call) = self.backtrack() else { return self.not_linearizable() };
                state = placed_call.before;
                event = self.timeline.after(placed_call.call);
                continue;
            };
            work += 1;
            if work > limit {
                return CheckResult::Undecided { limit };
            }
            match self.calls[call].step(&state) {
                Some(after) if self.is_new(call, &after, &mut work) => {
                    let before = std::mem::replace(&mut state, after);
                    self.place(PlacedCall { call, before });
                    event = self.timeline.first();
                }
                _ => event = self.timeline.after(call),
            }
        }
        let order = self
            .placed_in_order
            .iter()
            .map(|placed_call| self.calls[placed_call.call].number)
            .collect();
        CheckResult::Linearizable { order }
    }

    /// Returns whether placing this call next leads to a new search state (Lowe 2017), and records
    /// the state.
    fn is_new(&mut self, call: usize, after: &M::State, work: &mut u64) -> bool {
        self.placed.insert(call);
        let placed = self.placed.packed();
        self.placed.remove(call);
        let cost = STATE_WORK + placed.1.len() as u64;
        let is_new = self.visited.insert(SearchState { placed, state: after.clone() });
        *work += if is_new { cost } else { 0 };
        is_new
    }

    fn place(&mut self, placed_call: PlacedCall<M::State>) {
        self.placed.insert(placed_call.call);
        self.timeline.remove_call(placed_call.call);
        self.remaining -= usize::from(self.calls[placed_call.call].until.is_some());
        self.placed_in_order.push(placed_call);
    }

    /// Removes calls from the end of the order, up to one for which the search can try an
    /// alternative. Returns that call, or `None` if there is none.
    fn backtrack(&mut self) -> Option<PlacedCall<M::State>> {
        loop {
            let placed_call = self.placed_in_order.pop()?;
            self.longest.shared_prefix = self.longest.shared_prefix.min(self.placed_in_order.len());
            self.remaining += usize::from(self.calls[placed_call.call].until.is_some());
            self.timeline.restore_call(placed_call.call);
            self.placed.remove(placed_call.call);
            // Calls that can always go first have no alternative. If the search fails after such a
            // call, it also fails without it.
            if !self.calls[placed_call.call].goes_first() {
                return Some(placed_call);
            }
        }
    }

    fn record_longest_order(&mut self) {
        let longest = &mut self.longest;
        if !longest.stuck.is_empty() && self.placed_in_order.len() <= longest.order.len() {
            return;
        }
        longest.order.truncate(longest.shared_prefix);
        longest.order.extend(
            self.placed_in_order[longest.shared_prefix..]
                .iter()
                .map(|placed_call| placed_call.call),
        );
        longest.shared_prefix = longest.order.len();
        longest.stuck.clear();
        let mut event = self.timeline.first();
        while let TimelineEvent::Call(call) = event {
            longest.stuck.push(call);
            event = self.timeline.after(call);
        }
    }

    fn not_linearizable(self) -> CheckResult {
        let numbers = |calls: Vec<usize>| -> Vec<usize> {
            calls.into_iter().map(|call| self.calls[call].number).collect()
        };
        CheckResult::NotLinearizable {
            placed: numbers(self.longest.order),
            stuck: numbers(self.longest.stuck),
        }
    }
}

/// An element of the timeline.
#[derive(Clone, Copy)]
enum TimelineEvent {
    /// A call.
    Call(usize),
    /// An answer, or the end of the list.
    Answer,
}

/// The calls and answers, sorted by time, in a circular doubly linked list. A removed element can
/// be inserted again at its old position. The list starts and ends at element 0. Call `n` is
/// element `2n + 1`, and its answer is element `2n + 2`.
struct Timeline {
    next: Vec<usize>,
    previous: Vec<usize>,
    is_answered: Vec<bool>,
}

impl Timeline {
    fn new<M: Model>(calls: &[TimedCall<'_, M>]) -> Timeline {
        let mut elements: Vec<(u64, bool, usize)> = Vec::new();
        for (number, call) in calls.iter().enumerate() {
            elements.push((call.from, false, 2 * number + 1));
            elements.extend(call.until.map(|until| (until, true, 2 * number + 2)));
        }
        // Calls come before answers of the same time, so that they count as concurrent.
        elements.sort_unstable();
        let mut timeline = Timeline {
            next: vec![0; 2 * calls.len() + 1],
            previous: vec![0; 2 * calls.len() + 1],
            is_answered: calls.iter().map(|call| call.until.is_some()).collect(),
        };
        let mut last = 0;
        for (_, _, element) in elements {
            timeline.next[last] = element;
            timeline.previous[element] = last;
            last = element;
        }
        timeline.previous[0] = last;
        timeline
    }

    fn first(&self) -> TimelineEvent {
        self.at(self.next[0])
    }

    /// Returns the element after this call.
    fn after(&self, call: usize) -> TimelineEvent {
        self.at(self.next[2 * call + 1])
    }

    fn at(&self, element: usize) -> TimelineEvent {
        if element % 2 == 1 { TimelineEvent::Call(element / 2) } else { TimelineEvent::Answer }
    }

    fn remove_call(&mut self, call: usize) {
        self.unlink(2 * call + 1);
        if self.is_answered[call] {
            self.unlink(2 * call + 2);
        }
    }

    /// Reverts the last `remove_call` that has not been reverted yet. The order matters: an element
    /// can only be linked again if its neighbors are the same as when it was removed.
    fn restore_call(&mut self, call: usize) {
        if self.is_answered[call] {
            self.link(2 * call + 2);
        }
        self.link(2 * call + 1);
    }

    fn unlink(&mut self, element: usize) {
        let (previous, next) = (self.previous[element], self.next[element]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn link(&mut self, element: usize) {
        let (previous, next) = (self.previous[element], self.next[element]);
        self.next[previous] = element;
        self.previous[next] = element;
    }
}

/// A set of calls, stored as a bitmap. Most of its elements are at the beginning.
pub(super) struct CallSet {
    words: Vec<u64>,
    /// All words before this one are full.
    first_not_full: usize,
    /// This word and all later ones are empty. Not less than `first_not_full`.
    first_empty: usize,
}

impl CallSet {
    pub fn new(calls: usize) -> CallSet {
        CallSet { words: vec![0; calls.div_ceil(64)], first_not_full: 0, first_empty: 0 }
    }

    pub fn insert(&mut self, call: usize) {
        let word = call / 64;
        self.words[word] |= 1 << (call % 64);
        self.first_empty = self.first_empty.max(word + 1);
        while self.first_not_full < self.first_empty && self.words[self.first_not_full] == u64::MAX
        {
            self.first_not_full += 1;
        }
    }

    pub fn remove(&mut self, call: usize) {
        let word = call / 64;
        self.words[word] &= !(1 << (call % 64));
        self.first_not_full = self.first_not_full.min(word);
        while self.first_empty > self.first_not_full && self.words[self.first_empty - 1] == 0 {
            self.first_empty -= 1;
        }
    }

    /// Returns the shortest unique representation of the set.
    pub fn packed(&self) -> (usize, Box<[u64]>) {
        (self.first_not_full, self.words[self.first_not_full..self.first_empty].into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::types::rng::Rng;

    /// Equal sets have equal representations, and different sets have different ones.
    #[test]
    fn packed_sets_are_unique() {
        let mut rng = Rng::new(6);
        let mut words = BTreeMap::new();
        let (mut set, mut model) = (CallSet::new(200), BTreeSet::new());
        // Only a few elements change, so that sets occur repeatedly. Adding them fills the first
        // words, and removing them empties the last ones.
        let changing = [0, 1, 63, 64, 127, 128, 129, 191, 192, 199];
        (0..128).filter(|call| !changing.contains(call)).for_each(|call| set.insert(call));
        for _ in 0..20_000 {
            let call = changing[rng.between(0, 9) as usize];
            if rng.between(0, 1) == 0 {
                set.insert(call);
                model.insert(call);
            } else {
                set.remove(call);
                model.remove(&call);
            }
            let packed = set.packed();
            assert_eq!(words.entry(model.clone()).or_insert_with(|| packed.clone()), &packed);
        }
        let different: BTreeSet<_> = words.values().collect();
        assert_eq!((words.len(), different.len()), (1024, 1024));
        // A full prefix of the set uses no memory.
        let mut set = CallSet::new(200);
        (0..190).for_each(|call| set.insert(call));
        assert_eq!(set.packed(), (2, [u64::MAX >> 2].into()));
    }
}
