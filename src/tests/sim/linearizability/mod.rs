//! Tests the checker with small examples, against a brute-force checker, and with large histories.

use crate::sim::linearizability::CellAnswer::{Done, Found, Missing, Settled, Value, Was};
use crate::sim::linearizability::CellOperation::{Lookup, Once, Read, Swap, Write};
use crate::sim::linearizability::{intervals, report, *};
use crate::types::rng::Rng;

mod big;
mod small;

type CellCall = Call<CellOperation, CellAnswer>;

/// Returns a call that was answered.
fn call(operation: CellOperation, called: u64, answered: u64, answer: CellAnswer) -> CellCall {
    Call { client: 0, operation, called, answered: Some((answered, answer)) }
}

/// Returns a call without an answer.
fn unanswered(operation: CellOperation, called: u64) -> CellCall {
    Call { client: 0, operation, called, answered: None }
}

fn swap(expected: u64, value: u64) -> CellOperation {
    Swap { expected: Some(expected), value }
}

/// Returns the answer to the first request with an id, on a cell that was empty.
fn settled(index: u64) -> CellAnswer {
    Settled { index, previous: None }
}

/// Asserts that all checkers agree with the expected result.
#[track_caller]
fn assert_all_checkers(history: &[CellCall], expected: bool) {
    assert_eq!(small::has_valid_order(history), expected, "brute force: {history:?}");
    for (checker, result) in
        [("check", check::<Cell>(history)), ("check_cell", check_cell(history))]
    {
        small::assert_valid(history, &result);
        assert_eq!(result.is_linearizable(), expected, "{checker}, {result:?}: {history:?}");
    }
}

/// Asserts that the history is linearizable.
#[track_caller]
fn accepts(history: &[CellCall]) {
    assert_all_checkers(history, true);
}

/// Asserts that the history is not linearizable.
#[track_caller]
fn rejects(history: &[CellCall]) {
    assert_all_checkers(history, false);
}

#[test]
fn sequential_calls() {
    accepts(&[]);
    accepts(&[call(Read, 1, 2, Value(None))]);
    accepts(&[call(Write(1), 1, 2, Done), call(Read, 3, 4, Value(Some(1)))]);
    rejects(&[call(Write(1), 1, 2, Done), call(Read, 3, 4, Value(None))]);
    rejects(&[call(Read, 1, 2, Value(Some(1)))]);
    // The order of the calls in the history does not matter.
    accepts(&[call(Read, 3, 4, Value(Some(1))), call(Write(1), 1, 2, Done)]);
    rejects(&[call(Read, 3, 4, Value(None)), call(Write(1), 1, 2, Done)]);
    // An answer of the wrong kind is never possible.
    rejects(&[call(Read, 1, 2, Done)]);
    rejects(&[call(Lookup, 1, 2, Value(None))]);
}

#[test]
fn concurrent_calls_can_have_either_order() {
    for seen in [None, Some(1)] {
        accepts(&[call(Write(1), 1, 10, Done), call(Read, 2, 5, Value(seen))]);
    }
    let two = [call(Write(1), 1, 10, Done), call(Write(2), 2, 9, Done)];
    for seen in [1, 2] {
        accepts(&[two[0], two[1], call(Read, 11, 12, Value(Some(seen)))]);
    }
    rejects(&[two[0], two[1], call(Read, 11, 12, Value(None))]);
    // A call and an answer at the same time are concurrent.
    for seen in [None, Some(1)] {
        accepts(&[call(Write(1), 1, 2, Done), call(Read, 2, 3, Value(seen))]);
        accepts(&[call(Write(1), 2, 2, Done), call(Read, 2, 2, Value(seen))]);
    }
    accepts(&[call(Write(1), 2, 3, Done), call(Read, 1, 2, Value(Some(1)))]);
}

#[test]
fn rejects_stale_reads() {
    rejects(&[
        call(Write(1), 1, 2, Done),
        call(Write(2), 3, 4, Done),
        call(Read, 5, 6, Value(Some(1))),
    ]);
}

#[test]
fn rejects_reads_of_values_before_they_are_written() {
    rejects(&[call(Read, 1, 2, Value(Some(1))), call(Write(1), 3, 4, Done)]);
    rejects(&[call(Read, 1, 2, Value(Some(1))), unanswered(Write(1), 3)]);
    rejects(&[call(Read, 1, 2, Value(Some(1))), unanswered(Swap { expected: None, value: 1 }, 3)]);
    rejects(&[call(Read, 1, 2, Value(Some(1))), unanswered(Once { value: 1 }, 3)]);
}

#[test]
fn rejects_reads_that_go_back_in_time() {
    let write = call(Write(1), 1, 9, Done);
    accepts(&[write, call(Read, 2, 3, Value(None)), call(Read, 4, 5, Value(Some(1)))]);
    rejects(&[write, call(Read, 2, 3, Value(Some(1))), call(Read, 4, 5, Value(None))]);
    // Each of two concurrent writes can come first, but a replaced value never returns.
    let two = [call(Write(1), 1, 20, Done), call(Write(2), 1, 20, Done)];
    let reads = |a, b, c, d| {
        let read = |at, value| call(Read, at, at + 1, Value(Some(value)));
        [two[0], two[1], read(2, a), read(4, b), read(6, c), read(8, d)]
    };
    accepts(&reads(1, 1, 2, 2));
    rejects(&reads(1, 2, 1, 2));
    rejects(&reads(1, 2, 2, 1));
}

#[test]
fn rejects_lost_updates() {
    rejects(&[call(Write(1), 1, 2, Was(None)), call(Write(2), 3, 4, Was(None))]);
    // Two concurrent writes, and neither sees the value of the other.
    rejects(&[call(Write(1), 1, 5, Was(None)), call(Write(2), 1, 5, Was(None))]);
    accepts(&[call(Write(1), 1, 5, Was(Some(2))), call(Write(2), 1, 5, Was(None))]);
    rejects(&[call(Write(1), 1, 5, Was(Some(2))), call(Write(2), 1, 5, Was(Some(1)))]);
    rejects(&[
        call(Write(1), 1, 2, Done),
        call(swap(1, 2), 3, 4, Was(Some(1))),
        call(Read, 5, 6, Value(Some(1))),
    ]);
}

#[test]
fn rejects_two_successful_swaps_of_one_value() {
    let write = call(Write(1), 1, 2, Done);
    let swaps = |first, second| {
        [write, call(swap(1, 2), 3, 9, Was(Some(first))), call(swap(1, 3), 3, 9, Was(Some(second)))]
    };
    rejects(&swaps(1, 1));
    accepts(&swaps(1, 2));
    accepts(&swaps(3, 1));
    rejects(&swaps(3, 2));
    // A swap that failed changes nothing.
    let failed = call(swap(7, 2), 3, 4, Was(Some(1)));
    accepts(&[write, failed, call(Read, 5, 6, Value(Some(1)))]);
    rejects(&[write, failed, call(Read, 5, 6, Value(Some(2)))]);
    rejects(&[write, call(swap(7, 2), 3, 4, Was(Some(7)))]);
    // A swap that expects an empty cell.
    let first = Swap { expected: None, value: 1 };
    accepts(&[call(first, 1, 2, Was(None)), call(Read, 3, 4, Value(Some(1)))]);
    rejects(&[call(first, 1, 2, Was(None)), call(Read, 3, 4, Value(None))]);
}

/// A call can only be placed first if no other call depends on the previous value.
#[test]
fn write_waits_for_another_write_that_must_come_first() {
    let (write, other) = (call(Write(1), 1, 10, Done), call(Write(3), 1, 10, Done));
    let (swap, read) = (call(swap(1, 2), 1, 10, Was(Some(1))), call(Read, 1, 10, Value(Some(1))));
    let last = call(Read, 20, 21, Value(Some(2)));
    // The write of 3 must come first. Otherwise the last read would return 3.
    accepts(&[write, swap, read, other, last]);
    accepts(&[write, read, swap, other, last]);
    accepts(&[write, read, swap, call(Write(3), 1, 30, Done), last]);
    rejects(&[write, read, swap, call(Write(3), 11, 12, Done), last]);
    // In these histories, the last read returns 1, so the write of 1 must come last.
    accepts(&[write, other, read, call(Read, 20, 21, Value(Some(1)))]);
    accepts(&[other, write, call(Read, 20, 21, Value(Some(1)))]);
    rejects(&[write, call(Write(3), 11, 12, Done), call(Read, 20, 21, Value(Some(1)))]);
}

#[test]
fn unanswered_write_takes_effect_late_or_never() {
    let write = unanswered(Write(1), 1);
    let read = |at, seen| call(Read, at, at + 1, Value(seen));
    accepts(&[write]);
    accepts(&[write, read(2, None)]);
    accepts(&[write, read(2, Some(1))]);
    accepts(&[write, read(2, None), read(4, Some(1))]);
    // The value is seen first, and is gone later.
    rejects(&[write, read(2, Some(1)), read(4, None)]);
    rejects(&[write, read(2, None), read(4, Some(1)), read(6, None)]);
    // The write takes effect only once.
    let other = call(Write(2), 4, 5, Done);
    accepts(&[write, read(2, Some(1)), other, read(6, Some(2))]);
    accepts(&[write, other, read(6, Some(2)), read(8, Some(1))]);
    rejects(&[write, read(2, Some(1)), other, read(6, Some(2)), read(8, Some(1))]);
    // An unanswered read reveals nothing.
    accepts(&[unanswered(Read, 1), read(2, None), unanswered(Lookup, 3)]);
}

#[test]
fn chain_of_unanswered_swaps() {
    let chain = [unanswered(Write(1), 1), unanswered(swap(1, 2), 1), unanswered(swap(2, 3), 1)];
    let with = |calls: &[CellCall]| [&chain, calls].concat();
    let read = |at, seen| call(Read, at, at + 1, Value(Some(seen)));
    accepts(&with(&[read(2, 3)]));
    accepts(&with(&[read(2, 1), read(4, 2), read(6, 3)]));
    accepts(&with(&[read(2, 1), read(4, 3)]));
    rejects(&with(&[read(2, 3), read(4, 2)]));
    rejects(&with(&[read(2, 2), read(4, 1)]));
    // The swap in the middle must have taken effect already, so it cannot do so later.
    rejects(&with(&[read(2, 3), call(Write(4), 4, 5, Done), read(6, 2)]));
    // Each swap needs the one before it.
    rejects(&[chain[0], chain[2], read(2, 3)]);
    rejects(&[chain[0], unanswered(swap(1, 2), 5), chain[2], read(2, 3)]);
    // A swap whose value was not seen may have failed.
    accepts(&[chain[0], chain[1], read(2, 1), call(Write(4), 4, 5, Was(Some(1))), read(6, 4)]);
    // Here, only the answer to another swap shows that the last swap of the chain took effect.
    accepts(&[chain[0], chain[1], call(swap(7, 9), 2, 3, Was(Some(2)))]);
    accepts(&[chain[0], chain[1], call(swap(2, 9), 2, 3, Was(Some(2))), read(4, 9)]);
    rejects(&[chain[0], chain[1], call(swap(2, 9), 2, 3, Was(Some(2))), read(4, 2)]);
}

#[test]
fn only_one_request_with_an_id_takes_effect() {
    let once =
        |value, called, answered, index| call(Once { value }, called, answered, settled(index));
    accepts(&[once(1, 1, 2, 7), once(2, 3, 4, 7), call(Read, 5, 6, Value(Some(1)))]);
    // If the request were applied twice, the second one would have another index or overwrite the
    // value.
    rejects(&[once(1, 1, 2, 7), once(2, 3, 4, 8)]);
    rejects(&[once(1, 1, 2, 7), once(2, 3, 4, 7), call(Read, 5, 6, Value(Some(2)))]);
    rejects(&[
        once(1, 1, 2, 7),
        call(Once { value: 2 }, 3, 4, Settled { index: 7, previous: Some(1) }),
    ]);
    for seen in [1, 2] {
        accepts(&[once(1, 1, 5, 7), once(2, 1, 5, 7), call(Read, 6, 7, Value(Some(seen)))]);
    }
    rejects(&[once(1, 1, 5, 7), once(2, 1, 5, 7), call(Read, 6, 7, Value(None))]);
    // The cell contained a value before the request.
    let write = call(Write(9), 1, 2, Done);
    let after = |previous| call(Once { value: 1 }, 3, 4, Settled { index: 7, previous });
    accepts(&[write, after(Some(9))]);
    rejects(&[write, after(None)]);
    accepts(&[unanswered(Write(9), 1), after(Some(9))]);
    accepts(&[write, after(Some(9)), call(Lookup, 5, 6, Settled { index: 7, previous: Some(9) })]);
    rejects(&[write, after(Some(9)), call(Lookup, 5, 6, settled(7))]);
}

#[test]
fn rejects_lookups_that_miss_a_committed_id() {
    let once = call(Once { value: 1 }, 1, 2, settled(7));
    let lookup = |answer| call(Lookup, 3, 4, answer);
    accepts(&[call(Lookup, 1, 2, Missing)]);
    rejects(&[call(Lookup, 1, 2, Found { index: 7 })]);
    accepts(&[once, lookup(Found { index: 7 })]);
    accepts(&[once, lookup(settled(7))]);
    rejects(&[once, lookup(Missing)]);
    rejects(&[once, lookup(Found { index: 8 })]);
    rejects(&[once, lookup(settled(8))]);
    let slow = call(Once { value: 1 }, 1, 9, settled(7));
    accepts(&[slow, lookup(Missing)]);
    accepts(&[slow, lookup(Missing), call(Lookup, 5, 6, settled(7))]);
    rejects(&[slow, lookup(settled(7)), call(Lookup, 5, 6, Missing)]);
}

#[test]
fn unanswered_requests_with_an_id() {
    let lookup = |at, answer| call(Lookup, at, at + 1, answer);
    let once = unanswered(Once { value: 1 }, 1);
    accepts(&[once, lookup(2, Missing), lookup(4, settled(7)), lookup(6, Found { index: 7 })]);
    rejects(&[once, lookup(2, settled(7)), lookup(4, Missing)]);
    rejects(&[once, lookup(2, settled(7)), lookup(4, settled(8))]);
    rejects(&[once, lookup(2, settled(7)), call(Once { value: 2 }, 4, 5, settled(8))]);
    rejects(&[once, lookup(2, Settled { index: 7, previous: Some(4) })]);
    // Only the value shows that the request took effect. The id remains known from then on.
    let read = |at, seen| call(Read, at, at + 1, Value(seen));
    accepts(&[once, read(2, Some(1)), lookup(4, settled(7))]);
    rejects(&[once, read(2, Some(1)), lookup(4, Missing)]);
    rejects(&[once, lookup(2, settled(7)), read(4, None)]);
    // Either of the two requests can be the one that took effect.
    let other = unanswered(Once { value: 2 }, 4);
    accepts(&[once, other, lookup(4, settled(7)), read(6, Some(1))]);
    accepts(&[once, other, lookup(4, settled(7)), read(6, Some(2))]);
    rejects(&[once, other, lookup(2, Found { index: 7 }), lookup(4, settled(7)), read(6, Some(2))]);
    rejects(&[once, other, read(4, Some(1)), read(6, Some(2))]);
    rejects(&[unanswered(Once { value: 1 }, 5), lookup(2, settled(7))]);
    // The second request took effect and determines the answer. The first one can come after it.
    accepts(&[once, call(Once { value: 2 }, 3, 4, settled(7)), read(5, Some(2))]);
}

#[test]
fn result_contains_the_longest_order_and_the_stuck_calls() {
    let history = [
        call(Read, 5, 6, Value(Some(1))),
        call(Write(1), 1, 2, Done),
        call(Write(2), 3, 4, Done),
        unanswered(Write(3), 4),
    ];
    let not_linearizable = |placed, stuck| CheckResult::NotLinearizable { placed, stuck };
    assert_eq!(check::<Cell>(&history), not_linearizable(vec![1, 2, 3], vec![0]));
    // `check_cell` does not place the write of 2 before 1 has been read.
    assert_eq!(check_cell(&history), not_linearizable(vec![1], vec![2]));
    assert_eq!(check_cell(&history[1..]), CheckResult::Linearizable { order: vec![0, 1] });
    let never_written = [call(Read, 5, 6, Value(Some(1)))];
    assert_eq!(check_cell(&never_written), not_linearizable(vec![], vec![0]));
    // The first order that the search tries ends at the first read. Another one gets further.
    let further = [
        call(Write(1), 1, 5, Done),
        call(Write(2), 1, 5, Done),
        call(Read, 6, 7, Value(Some(1))),
        call(Read, 8, 9, Value(Some(2))),
    ];
    assert_eq!(check::<Cell>(&further), not_linearizable(vec![1, 0, 2], vec![3]));
    // Here, the order that the search tries last is the shorter one.
    let shorter = [further[0], further[1], call(Read, 6, 7, Value(Some(2))), further[2]];
    assert_eq!(check::<Cell>(&shorter[..3]), CheckResult::Linearizable { order: vec![0, 1, 2] });
    let shorter = [shorter[0], shorter[1], shorter[2], call(Read, 8, 9, Value(Some(3)))];
    assert_eq!(check::<Cell>(&shorter), not_linearizable(vec![0, 1, 2], vec![3]));
}

/// Adds numbers and returns the sum. The checker must search for the order, because no shortcut
/// applies to this model.
struct Sum;

impl Model for Sum {
    type State = u64;
    type Operation = u64;
    type Answer = u64;

    fn start() -> u64 {
        0
    }

    fn step(sum: &u64, added: &u64, answer: Option<&u64>) -> Option<u64> {
        answer.is_none_or(|&answer| answer == sum + added).then_some(sum + added)
    }
}

#[test]
fn custom_model() {
    let call = |operation, called, answered| Call { client: 0, operation, called, answered };
    let add = |operation, sum| call(operation, operation, Some((100, sum)));
    // Only the order 8, 1, 4, 2 is possible.
    let history = [add(1, 9), add(2, 15), add(4, 13), add(8, 8)];
    assert_eq!(check::<Sum>(&history), CheckResult::Linearizable { order: vec![3, 0, 2, 1] });
    let history = [add(1, 9), add(2, 15), add(4, 13), add(8, 10)];
    assert!(matches!(check::<Sum>(&history), CheckResult::NotLinearizable { .. }));
    // The sum contains two of the four unanswered operations.
    let open = [16, 32, 64, 128].map(|added| call(added, 2, None));
    let with = |sum| [&open[..], &[add(1, 161)], &[call(0, 200, Some((201, sum)))]].concat();
    assert!(check::<Sum>(&with(161)).is_linearizable());
    assert!(check::<Sum>(&with(177)).is_linearizable());
    assert!(!check::<Sum>(&with(17)).is_linearizable());
    assert!(!check::<Sum>(&with(160)).is_linearizable());
}

#[test]
fn work_is_limited() {
    // Any of these writes can have taken effect, but no order of them explains the read.
    let mut history: Vec<CellCall> = (1..=24).map(|value| unanswered(Write(value), 1)).collect();
    history.push(call(Read, 2, 3, Value(Some(99))));
    assert_eq!(check_within::<Cell>(&history, 200_000), CheckResult::Undecided { limit: 200_000 });
    // `check_cell` removes the writes, because no answer contains their values.
    assert!(matches!(check_cell_within(&history, 1), CheckResult::NotLinearizable { .. }));
    assert_eq!(check_cell_within(&history, 0), CheckResult::Undecided { limit: 0 });
    assert_eq!(check_cell_within(&[], 0), CheckResult::Linearizable { order: vec![] });
    // Storing states counts as well, because it uses memory. At its last check of the limit, this
    // search has tried two calls and stored one state.
    let two = [call(Write(1), 1, 2, Done), call(Write(2), 3, 4, Done)];
    assert_eq!(check_within::<Cell>(&two, 18), CheckResult::Undecided { limit: 18 });
    assert_eq!(check_within::<Cell>(&two, 19), CheckResult::Linearizable { order: vec![0, 1] });
}

#[test]
fn concurrent_reads_are_tried_in_only_one_order() {
    // 40 reads fit, and the last one does not. Without the shortcut for reads, the search would try
    // 2^40 combinations.
    let mut history: Vec<CellCall> = (0..40).map(|_| call(Read, 1, 9, Value(None))).collect();
    history.push(call(Read, 10, 11, Value(Some(1))));
    assert!(matches!(check_within::<Cell>(&history, 1000), CheckResult::NotLinearizable { .. }));
}

/// Asserts the index, the time span and the number of observers of each call in the simplified
/// history.
#[track_caller]
fn narrows_to(history: &[CellCall], expected: &[(usize, u64, u64, usize)]) {
    let calls = intervals::narrowed(history);
    let narrowed: Vec<_> = calls
        .iter()
        .map(|call| (call.number, call.from, call.until, call.observers.count))
        .collect();
    assert_eq!(narrowed, expected, "{history:?}");
}

#[test]
fn time_spans_are_narrowed_before_the_search() {
    let read = |called, answered, value| call(Read, called, answered, Value(Some(value)));
    // Unanswered calls are removed if there is no evidence of their value. Answered calls are kept.
    narrows_to(
        &[
            unanswered(Write(1), 1),
            unanswered(swap(2, 3), 1),
            unanswered(Read, 1),
            unanswered(Once { value: 4 }, 1),
        ],
        &[],
    );
    narrows_to(&[call(Write(1), 1, 9, Done)], &[(0, 1, 9, 0)]);
    // The time span ends with the first answer that contains the value, and begins with the last
    // call that observed it. The history is not sorted.
    let write = unanswered(Write(1), 1);
    let seen = [read(30, 80, 1), write, read(20, 50, 1), read(10, 90, 1)];
    narrows_to(&seen, &[(0, 30, 80, 0), (1, 30, 50, 3), (2, 20, 50, 0), (3, 10, 90, 0)]);
    // The time span does not begin after its end.
    narrows_to(
        &[read(10, 20, 1), write, read(40, 50, 1)],
        &[(0, 10, 20, 0), (1, 20, 20, 2), (2, 40, 50, 0)],
    );
    narrows_to(&[call(Write(1), 2, 5, Done), read(10, 20, 1)], &[(0, 5, 5, 1), (1, 10, 20, 0)]);
    // The time span does not end before the call.
    narrows_to(&[read(1, 2, 1), unanswered(Write(1), 3)], &[(0, 1, 2, 0), (1, 3, 3, 1)]);
    // The value that a swap or write replaced was written before the first answer that contains the
    // new value.
    let chain = [write, unanswered(swap(1, 2), 3), unanswered(swap(2, 3), 4), read(10, 20, 2)];
    narrows_to(&chain, &[(0, 3, 20, 1), (1, 10, 20, 1), (3, 10, 20, 0)]);
    let history = [write, call(Write(2), 3, 40, Was(Some(1))), read(10, 20, 2)];
    narrows_to(&history, &[(0, 3, 20, 1), (1, 10, 20, 1), (2, 10, 20, 0)]);
    // A failed swap also observes a value.
    let failed = call(swap(7, 8), 10, 20, Was(Some(1)));
    narrows_to(&[write, failed], &[(0, 10, 20, 1), (1, 10, 20, 0)]);
    // Requests with an id end before the first evidence. One request represents all unanswered
    // ones.
    let [first, second] = [1, 2].map(|value| unanswered(Once { value }, 10 - value));
    let lookups = [call(Lookup, 20, 30, Found { index: 7 }), call(Lookup, 20, 29, settled(7))];
    narrows_to(&[first, second, lookups[0]], &[(1, 8, 30, 0), (2, 20, 30, 0)]);
    narrows_to(
        &[first, second, lookups[0], lookups[1]],
        &[(1, 8, 29, 0), (2, 20, 30, 0), (3, 20, 29, 0)],
    );
    narrows_to(
        &[first, second, lookups[0], read(25, 28, 1)],
        &[(0, 25, 28, 1), (2, 20, 30, 0), (3, 25, 28, 0)],
    );
    narrows_to(
        &[first, second, lookups[0], read(25, 40, 1)],
        &[(0, 25, 30, 1), (2, 20, 30, 0), (3, 25, 40, 0)],
    );
    let missed = call(Lookup, 20, 30, Missing);
    narrows_to(&[first, second, missed], &[(2, 20, 30, 0)]);
    // The previous value in an answer to a `Once` was written before that answer.
    let after = call(Once { value: 2 }, 20, 30, Settled { index: 7, previous: Some(1) });
    narrows_to(&[write, after], &[(0, 1, 30, 0), (1, 20, 30, 0)]);
}

#[test]
#[should_panic(expected = "client 3 was answered at 4, but called at 5")]
fn panics_if_an_answer_precedes_its_call() {
    let call = Call { client: 3, ..call(Read, 5, 4, Value(None)) };
    check::<Cell>(&[call]);
}

#[test]
#[should_panic(expected = "client 0 was answered at 4, but called at 5")]
fn panics_if_an_answer_precedes_its_call_in_a_cell() {
    check_cell(&[call(Read, 5, 4, Value(None))]);
}

#[test]
#[should_panic(expected = "7 was written twice")]
fn panics_if_a_value_is_written_twice() {
    check_cell(&[call(Write(7), 1, 2, Done), unanswered(swap(1, 7), 3)]);
}

#[test]
fn cells_are_checked_separately() {
    let on = |key: &str, call: CellCall| (key.to_string(), call);
    let fine = [
        on("b", call(Write(1), 1, 2, Done)),
        on("a", call(Read, 3, 4, Value(None))),
        on("b", call(Read, 5, 6, Value(Some(1)))),
        // The same value as in another cell is allowed.
        on("c", call(Write(1), 1, 2, Done)),
    ];
    assert_eq!(check_cells(&fine), Ok(()));
    assert_eq!(check_cells(&[("a".to_string(), call(Read, 1, 2, Value(None)))]), Ok(()));
    let both = [&fine[..], &[on("d", call(Read, 7, 8, Value(Some(1))))]].concat();
    let both = [&both[..], &[on("b", call(Read, 7, 8, Value(None)))]].concat();
    let report = check_cells(&both).unwrap_err();
    assert!(report.starts_with("\"b\" is not linearizable"), "{report}");
}

#[test]
fn report_contains_the_first_wrong_answer() {
    let by = |client, call: CellCall| ("balance".to_string(), Call { client, ..call });
    let mut history = vec![
        by(0, call(Write(1), 100, 120, Done)),
        by(1, unanswered(Swap { expected: None, value: 5 }, 110)),
        by(1, call(swap(1, 2), 130, 150, Was(Some(1)))),
        by(2, call(Read, 125, 140, Value(Some(1)))),
        by(2, call(Read, 155, 170, Value(Some(1)))),
        by(3, call(Write(3), 160, 180, Was(Some(2)))),
        by(3, call(Read, 190, 200, Value(Some(3)))),
        by(4, unanswered(Read, 115)),
        by(4, unanswered(Write(9), 171)),
    ];
    let expected = "\
\"balance\" is not linearizable. No order explains this answer:
    client 2: read, called at 155, answered at 170: it is 1
The returned values were written by:
    client 0: write 1, called at 100, answered at 120: done
This order explains all earlier answers:
    client 0: write 1, called at 100, answered at 120: done
    client 2: read, called at 125, answered at 140: it is 1
    client 1: swap 1 for 2, called at 130, answered at 150: it was 1
Other writes that were pending at that time:
    client 1: swap nothing for 5, called at 110, never answered
    client 3: write 3, called at 160, answered at 180: it was 2
";
    let report = check_cells(&history).unwrap_err();
    assert_eq!(report, expected, "{report}");
    // The report also contains an answer at the time of its own call, and all answers of the same
    // time.
    let at_once =
        [by(0, call(Read, 5, 5, Value(Some(1)))), by(1, call(Read, 4, 5, Value(Some(2))))];
    let expected = "\
\"balance\" is not linearizable. No order explains all of these simultaneous answers:
    client 0: read, called at 5, answered at 5: it is 1
    client 1: read, called at 4, answered at 5: it is 2
The returned values were written by:
    none
This order explains all earlier answers:
    none
Other writes that were pending at that time:
    none
";
    assert_eq!(check_cells(&at_once).unwrap_err(), expected);
    // The report remains short, even for long histories.
    for at in 0..500 {
        history.push(by(4, call(Read, at % 90, at % 90 + 1, Value(None))));
    }
    let report = check_cells(&history).unwrap_err();
    assert!(report.contains("    ... 491 more\n"), "{report}");
    assert_eq!(report.lines().count(), 21, "{report}");
}

#[test]
fn undecided_cell_is_an_error() {
    let on = |key: &str, call: CellCall| (key.to_string(), call);
    let history = [on("a", call(Read, 1, 2, Value(None))), on("b", call(Read, 1, 2, Value(None)))];
    let text = report::check_cells_within(&history, 0).unwrap_err();
    assert!(text.starts_with("\"a\" is undecided: checking its 1 calls"), "{text}");
    assert_eq!(report::check_cells_within(&history, 1), Ok(()));
}
