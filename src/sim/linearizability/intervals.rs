//! Simplifies the history of a cell before the search.
//!
//! No value is written to a cell twice, so each value identifies the call that wrote it. The
//! answers therefore show which requests with an unknown outcome took effect, and limit when they
//! did. Calls that need no explanation are removed, and the time spans of the others are shortened.
//!
//! The simplified history is linearizable if and only if the original history is. An order that
//! explains the simplified history also explains the original one, because the time spans are only
//! shortened, and the removed calls do not have to take effect. The following sections prove the
//! other direction for each rule.
//!
//! A call *observes* a value if its result depends on the fact that the cell contains this value
//! when the call takes effect.
//!
//! # The time span of a write ends with the first answer that shows its value
//!
//! An answer that contains a value is given after this value was written, and only one call writes
//! it. So this call took effect before the answer, even if the call itself was never answered. If
//! the call is a swap, it observed the value that it expected. If it is a write that returned the
//! previous value, it observed that value. The call that wrote the previous value therefore took
//! effect before the same answer, and so on. The time of the first such answer is the *deadline* of
//! a write.
//!
//! # Unanswered writes without evidence of their value are removed
//!
//! There is *evidence* of a value if an answer contains it, or if a swap expected it and there is
//! evidence of the value that this swap wrote. Take an order that explains the history, and an
//! unanswered write or swap in it without evidence of its value. Remove this call from the order.
//! This could only affect a call that observed the value. If that call was answered, the answer
//! would contain the value and be evidence. So it can only be an unanswered swap. There is no
//! evidence of its own value either, so remove the swap first.
//!
//! Unanswered reads and lookups are removed as well, because they affect no other call.
//!
//! # The time span of a write begins when the last call that observed its value was made
//!
//! In a valid order, a call that ended before another call was made also comes before that call.
//! Take an order that explains the history, and a write in it whose value was observed by other
//! calls. Every other call that sets the cell after this write comes after all calls that observed
//! the value. So each call after the write is one of the following:
//!
//! - A call that observed the value. It did not end before the deadline of the write.
//! - A call that comes after all calls that observed the value. It did not end before the last of
//!   these calls was made.
//! - A lookup, or a repeated request with an id. If it refers to this write, it did not end before
//!   the deadline of the write. Otherwise it can be moved to a position before the write.
//!
//! Therefore, the order remains valid if the time span of the write begins only when the last call
//! that observed its value was made, or at its deadline if that is earlier. Without this rule, an
//! unanswered write whose value appears an hour later would slow down the search for the whole
//! hour.
//!
//! # Only one request with an id takes effect
//!
//! If there is evidence of the value of this request, the value identifies the request. The answers
//! to the requests with the id do not identify it, because all of them are equal. The following
//! answers are evidence that a request with the id took effect: an answer to a `Once`, the answer
//! to a lookup that found the id, and an answer that contains the value of a `Once`. The request
//! took effect before the earliest of them. The unanswered requests with the id are treated as
//! follows:
//!
//! - If there is no evidence that a request with the id took effect, all of them are removed. No
//!   call depends on them.
//! - If there is evidence of the value of a `Once`, this `Once` took effect. The others changed
//!   nothing and are removed.
//! - Otherwise, only the request that was made first is kept, and it must end before the evidence.
//!   If one of the unanswered requests took effect, the first one could have done so at the same
//!   moment, because no call observed the value. If an answered request took effect, place the kept
//!   one directly after it, or at the time of its own call if that is later. There, it changes
//!   nothing.

use std::collections::BTreeMap;

use super::cell::{CellAnswer, CellCall, CellOperation};

/// A call that must be explained, with the shortest known time span.
pub(crate) struct Interval {
    /// Index of the call in the history.
    pub number: usize,
    pub operation: CellOperation,
    /// The answer, if it is known.
    pub answer: Option<CellAnswer>,
    pub from: u64,
    pub until: u64,
    /// The calls that observe the value that this call writes.
    pub observers: Observers,
    /// Whether any request to this cell has an id.
    pub has_requests_with_id: bool,
}

/// Information about the calls that observe a value.
#[derive(Clone, Copy, Default)]
pub(crate) struct Observers {
    pub count: usize,
    /// Time at which the last of them was made.
    pub last_called: u64,
    /// Whether one of them sets the cell.
    pub any_sets_cell: bool,
}

/// Returns the calls of a cell that must be explained, with shortened time spans.
pub(crate) fn narrowed(history: &[CellCall]) -> Vec<Interval> {
    let evidence = Evidence::new(history);
    let has_requests_with_id = history
        .iter()
        .any(|call| matches!(call.operation, CellOperation::Once { .. } | CellOperation::Lookup));
    let narrow = |(number, call): (usize, &CellCall)| {
        let (called, answered) = call.span();
        let until = answered.into_iter().chain(evidence.first_for(number, call)).min()?;
        Some(Interval {
            number,
            operation: call.operation,
            answer: call.answered.map(|(_, answer)| answer).or(match call.operation {
                CellOperation::Swap { expected, .. } => Some(CellAnswer::Was(expected)),
                _ => None,
            }),
            from: called,
            // If the value was observed before this call was made, the history is not linearizable.
            // The search will detect this, but the time span must be valid.
            until: until.max(called),
            observers: Observers::default(),
            has_requests_with_id,
        })
    };
    let mut calls: Vec<Interval> = history.iter().enumerate().filter_map(narrow).collect();
    set_observers(&mut calls);
    calls
}

/// Determines which calls observe the value that each call writes, and delays the start of its time
/// span accordingly.
fn set_observers(calls: &mut [Interval]) {
    let mut observers: BTreeMap<u64, Observers> = BTreeMap::new();
    for call in calls.iter() {
        if let Some(Some(value)) = call.observed() {
            let observers = observers.entry(value).or_default();
            observers.count += 1;
            observers.last_called = call.from.max(observers.last_called);
            observers.any_sets_cell |= call.sets();
        }
    }
    for call in calls {
        if let Some(&observers) =
            value_written_by(call.operation).and_then(|value| observers.get(&value))
        {
            call.observers = observers;
            call.from = call.from.max(observers.last_called.min(call.until));
        }
    }
}

impl Interval {
    /// Returns the value that this call observed, or `None` if its answer contains no value of the
    /// cell. The answer to a `Once` is not taken into account.
    pub fn observed(&self) -> Option<Option<u64>> {
        match self.answer {
            Some(CellAnswer::Was(value) | CellAnswer::Value(value)) => Some(value),
            _ => None,
        }
    }

    /// Returns whether the call sets the cell.
    fn sets(&self) -> bool {
        match (self.operation, self.answer) {
            (CellOperation::Swap { expected, .. }, Some(CellAnswer::Was(was))) => was == expected,
            (operation, _) => value_written_by(operation).is_some(),
        }
    }
}

/// Returns the value that the operation writes if it takes effect.
pub(super) fn value_written_by(operation: CellOperation) -> Option<u64> {
    match operation {
        CellOperation::Write(value)
        | CellOperation::Swap { value, .. }
        | CellOperation::Once { value } => Some(value),
        CellOperation::Read | CellOperation::Lookup => None,
    }
}

/// Returns the value in this answer. It was written before the answer was given.
pub(super) fn value_in(answer: CellAnswer) -> Option<u64> {
    match answer {
        CellAnswer::Was(value)
        | CellAnswer::Value(value)
        | CellAnswer::Settled { previous: value, .. } => value,
        CellAnswer::Done | CellAnswer::Found { .. } | CellAnswer::Missing => None,
    }
}

/// The evidence about calls in the answers to other calls.
struct Evidence {
    /// Time of the first evidence that each value was written.
    values: BTreeMap<u64, u64>,
    /// Time of the first evidence that a request with the id was committed.
    id_committed: Option<u64>,
    /// The unanswered `Once` that represents all unanswered ones.
    representative: Option<usize>,
}

impl Evidence {
    fn new(history: &[CellCall]) -> Evidence {
        let writers = writers(history);
        let values = first_evidence_of_values(history, &writers);
        let onces = || {
            history.iter().enumerate().filter_map(|(number, call)| match call.operation {
                CellOperation::Once { value } => Some((number, value, call)),
                _ => None,
            })
        };
        let value_seen = onces().filter_map(|(_, value, _)| values.get(&value).copied()).min();
        let answers = history.iter().filter_map(|call| call.answered);
        let id_seen = answers.filter_map(|(at, answer)| match answer {
            CellAnswer::Settled { .. } | CellAnswer::Found { .. } => Some(at),
            _ => None,
        });
        let unanswered = onces().filter(|(_, _, call)| call.answered.is_none());
        let earliest = unanswered.min_by_key(|(_, _, call)| call.called);
        Evidence {
            id_committed: id_seen.chain(value_seen).min(),
            representative: earliest.map(|(number, ..)| number).filter(|_| value_seen.is_none()),
            values,
        }
    }

    /// Returns the time of the first evidence that this call took effect, if there is any.
    fn first_for(&self, number: usize, call: &CellCall) -> Option<u64> {
        let value = value_written_by(call.operation);
        let value_seen = value.and_then(|value| self.values.get(&value).copied());
        let is_representative = self.representative == Some(number);
        match call.operation {
            CellOperation::Once { .. } if value_seen.is_some() || is_representative => {
                self.id_committed
            }
            _ => value_seen,
        }
    }
}

/// Returns the call that can have written each value.
fn writers(history: &[CellCall]) -> BTreeMap<u64, &CellCall> {
    let mut writers = BTreeMap::new();
    for call in history {
        if let Some(value) = value_written_by(call.operation) {
            let other = writers.insert(value, call);
            assert!(other.is_none(), "{value} was written twice, so its writer is ambiguous");
        }
    }
    writers
}

/// Returns the time of the first evidence that each value was written.
fn first_evidence_of_values(
    history: &[CellCall],
    writers: &BTreeMap<u64, &CellCall>,
) -> BTreeMap<u64, u64> {
    let answers = history.iter().filter_map(|call| call.answered);
    let mut answers: Vec<(u64, u64)> =
        answers.filter_map(|(at, answer)| Some((at, value_in(answer)?))).collect();
    answers.sort_unstable();
    let mut seen = BTreeMap::new();
    for (at, value) in answers {
        let mut next = Some(value);
        // The answers are sorted by time, so the first evidence is kept. The evidence for a value
        // is also evidence for the previous value that its writer must have observed.
        while let Some(value) = next.filter(|value| !seen.contains_key(value)) {
            seen.insert(value, at);
            next =
                writers.get(&value).and_then(|writer| match (writer.operation, writer.answered) {
                    (CellOperation::Swap { expected, .. }, _) => expected,
                    (CellOperation::Write(_), Some((_, CellAnswer::Was(was)))) => was,
                    _ => None,
                });
        }
    }
    seen
}
