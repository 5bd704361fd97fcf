//! Compares the checker with a brute-force search on small random histories, and with the generic
//! search on larger ones.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::*;
use crate::tests::size::by_size;

/// A cell that executes operations. The model of the checker only decides whether a given answer
/// fits.
#[derive(Clone, Copy, Default)]
pub(super) struct TestCell {
    pub value: Option<u64>,
    first: Option<(u64, Option<u64>)>,
}

impl TestCell {
    /// Executes the operation. The cell stores its log index, `index`, for the first `Once`.
    pub fn answer(&mut self, operation: CellOperation, index: u64) -> CellAnswer {
        let previous = self.value;
        match operation {
            Write(value) => {
                self.value = Some(value);
                Was(previous)
            }
            Swap { expected, value } => {
                if previous == expected {
                    self.value = Some(value);
                }
                Was(previous)
            }
            Read => Value(previous),
            Once { value } => {
                if self.first.is_none() {
                    self.value = Some(value);
                }
                let (index, previous) = *self.first.get_or_insert((index, previous));
                Settled { index, previous }
            }
            Lookup => match self.first {
                Some((index, previous)) => Settled { index, previous },
                None => Missing,
            },
        }
    }
}

/// Returns whether the client can have received `received` when the cell returned `answer`. Clients
/// sometimes receive only a part of the answer.
fn matches_answer(operation: CellOperation, answer: CellAnswer, received: CellAnswer) -> bool {
    match (operation, answer, received) {
        (Write(_), _, Done) => true,
        (Lookup, Settled { index, .. }, Found { index: received }) => index == received,
        _ => answer == received,
    }
}

/// Returns the log indexes that the answers contain, and 0.
fn indexes(history: &[CellCall]) -> Vec<u64> {
    let index_in = |call: &CellCall| match call.answered?.1 {
        Settled { index, .. } | Found { index } => Some(index),
        _ => None,
    };
    let indexes: BTreeSet<u64> = history.iter().filter_map(index_in).chain([0]).collect();
    indexes.into_iter().collect()
}

/// Tries every order, and returns whether one of them explains the history, which can have at most
/// 32 calls.
pub(super) fn has_valid_order(history: &[CellCall]) -> bool {
    fn can_complete(history: &[CellCall], indexes: &[u64], placed: u32, cell: TestCell) -> bool {
        let remaining = || (0..history.len()).filter(|number| placed >> number & 1 == 0);
        if remaining().all(|number| history[number].answered.is_none()) {
            return true;
        }
        remaining().any(|number| {
            let Call { operation, called, answered, .. } = history[number];
            let can_be_next =
                remaining().all(|other| history[other].answered.is_none_or(|(at, _)| at >= called));
            can_be_next
                && indexes.iter().any(|&index| {
                    let mut cell = cell;
                    let answer = cell.answer(operation, index);
                    answered.is_none_or(|(_, received)| matches_answer(operation, answer, received))
                        && can_complete(history, indexes, placed | 1 << number, cell)
                })
        })
    }
    can_complete(history, &indexes(history), 0, TestCell::default())
}

/// Asserts that the result of a check is consistent: its order respects the times of the calls and
/// explains their answers.
#[track_caller]
pub(super) fn assert_valid(history: &[CellCall], result: &CheckResult) {
    let (order, stuck) = match result {
        CheckResult::Linearizable { order } => (order, None),
        CheckResult::NotLinearizable { placed, stuck } => (placed, Some(stuck)),
        CheckResult::Undecided { .. } => panic!("undecided: {history:?}"),
    };
    let answered_at = |number: usize| history[number].answered.map(|(at, _)| at);
    let placed: BTreeSet<usize> = order.iter().copied().collect();
    assert_eq!(placed.len(), order.len(), "a call occurs twice: {order:?}");
    let not_placed = || (0..history.len()).filter(|number| !placed.contains(number));
    // Time of the first answer to a call that comes later in the order, or is not part of it.
    let mut earliest = not_placed().filter_map(answered_at).min();
    for &number in order.iter().rev() {
        let called = history[number].called;
        assert!(
            earliest.is_none_or(|at| at >= called),
            "call {number} comes before one that was answered earlier: {result:?}"
        );
        earliest = earliest.into_iter().chain(answered_at(number)).min();
    }
    let explains = |&index: &u64| {
        let mut cell = TestCell::default();
        order.iter().all(|&number| {
            let Call { operation, answered, .. } = history[number];
            let answer = cell.answer(operation, index);
            answered.is_none_or(|(_, received)| matches_answer(operation, answer, received))
        })
    };
    assert!(indexes(history).iter().any(explains), "{order:?} does not explain {history:?}");
    match stuck {
        None => assert!(not_placed().all(|number| answered_at(number).is_none()), "{result:?}"),
        Some(stuck) => {
            assert!(!stuck.is_empty());
            assert!(stuck.iter().all(|number| !placed.contains(number)), "{result:?}");
        }
    }
}

/// The operations in a random history.
#[derive(Clone, Copy, Debug)]
enum OperationMix {
    WithoutId,
    WithId,
    Both,
}

/// Generates a linearizable history with at most `max_calls` calls. Each operation takes effect
/// between its call and its answer. Some calls are not answered, and some of these never take
/// effect.
fn linearizable_history(rng: &mut Rng, mix: OperationMix, max_calls: u64) -> Vec<CellCall> {
    let calls = rng.between(1, max_calls);
    let last_called = rng.between(4, 3 * max_calls);
    // The time at which a call takes effect, a random number that orders calls of the same time,
    // and the call.
    let mut drawn: Vec<(u64, u64, CellCall)> = Vec::new();
    for number in 1..=calls {
        let called = rng.between(1, last_called);
        let answered = called + rng.between(0, 6);
        let is_unanswered = rng.between(0, 3) == 0;
        let at = if is_unanswered {
            rng.between(called, last_called + last_called / 2)
        } else {
            rng.between(called, answered)
        };
        let without_id = |rng: &mut Rng| match rng.between(0, 4) {
            0 | 1 => Write(number),
            2 => Swap { expected: rng.between(0, calls).checked_sub(1), value: number },
            _ => Read,
        };
        let with_id = |rng: &mut Rng| match rng.between(0, 4) {
            0 | 1 => Once { value: number },
            2 => Read,
            _ => Lookup,
        };
        let operation = match mix {
            OperationMix::WithoutId => without_id(rng),
            OperationMix::WithId => with_id(rng),
            OperationMix::Both if rng.between(0, 1) == 0 => without_id(rng),
            OperationMix::Both => with_id(rng),
        };
        let answered = (!is_unanswered).then_some((answered, Done));
        let call = Call { client: number as usize, operation, called, answered };
        drawn.push((at, rng.next(), call));
    }
    drawn.sort_unstable_by_key(|&(at, tie, _)| (at, tie));
    let mut cell = TestCell::default();
    let mut history = Vec::new();
    for (at, _, mut call) in drawn {
        // Swaps that succeed are more useful for the tests than those that fail.
        if let (Swap { expected, .. }, 0..2) = (&mut call.operation, rng.between(0, 2)) {
            *expected = cell.value;
        }
        if call.answered.is_none() && rng.between(0, 2) == 0 {
            history.push(call);
            continue;
        }
        let answer = cell.answer(call.operation, at + 1);
        if let Some((_, received)) = &mut call.answered {
            *received = match (call.operation, answer, rng.between(0, 1)) {
                (Write(_), _, 0) => Done,
                (Lookup, Settled { index, .. }, 0) => Found { index },
                _ => answer,
            };
        }
        history.push(call);
    }
    // Shuffle the calls, because their order in the history does not matter.
    let mut drawn: Vec<(u64, CellCall)> =
        history.into_iter().map(|call| (rng.next(), call)).collect();
    drawn.sort_unstable_by_key(|&(position, _)| position);
    drawn.into_iter().map(|(_, call)| call).collect()
}

/// Changes one answer, its time, or the time of an unanswered call.
fn change_an_answer(rng: &mut Rng, history: &mut [CellCall]) {
    let calls = history.len() as u64;
    let call = &mut history[rng.between(0, calls - 1) as usize];
    let Some((at, received)) = &mut call.answered else {
        call.called += rng.between(0, 4);
        return;
    };
    let value = rng.between(0, calls).checked_sub(1);
    let index = rng.between(1, 12);
    *received = match (call.operation, rng.between(0, 3)) {
        (_, 0) => {
            *at -= rng.between(0, *at - call.called);
            return;
        }
        (Write(_) | Swap { .. }, _) => Was(value),
        (Read, _) => Value(value),
        (Once { .. }, 1) => Settled { index, previous: value },
        (Once { .. }, _) => Settled { index, previous: None },
        (Lookup, 1) => Missing,
        (Lookup, 2) => Found { index },
        (Lookup, _) => Settled { index, previous: None },
    };
}

/// Generates `count` histories, and changes some of their answers. `verify` compares the checkers,
/// and returns whether a history is linearizable.
fn compare_checkers(
    seed: u64,
    count: u32,
    max_calls: u64,
    changes: RangeInclusive<u64>,
    verify: fn(&[CellCall]) -> bool,
) {
    let mut rng = Rng::new(seed);
    let mut linearizable = 0;
    for _ in 0..count {
        let mix = [OperationMix::WithoutId, OperationMix::WithId, OperationMix::Both]
            [rng.between(0, 2) as usize];
        let mut history = linearizable_history(&mut rng, mix, max_calls);
        let changes = rng.between(*changes.start(), *changes.end());
        (0..changes).for_each(|_| change_an_answer(&mut rng, &mut history));
        let is_linearizable = verify(&history);
        assert!(is_linearizable || changes > 0, "rejected a correct history: {history:?}");
        linearizable += u32::from(is_linearizable);
    }
    let range = count / 6..count - count / 6;
    assert!(range.contains(&linearizable), "{linearizable} of {count} are linearizable");
}

#[test]
fn agrees_with_brute_force_on_small_histories() {
    fn verify(history: &[CellCall]) -> bool {
        let is_linearizable = has_valid_order(history);
        assert_all_checkers(history, is_linearizable);
        is_linearizable
    }
    let histories = by_size(1_500, 6_000);
    compare_checkers(1, 2 * histories, 6, 0..=2, verify);
    // Most of the answers are random.
    compare_checkers(4, histories, 6, 6..=6, verify);
}

/// A brute-force search would take too long for larger histories. The generic search finishes,
/// although it does not use the fact that values are written only once.
#[test]
fn agrees_with_the_generic_search_on_larger_histories() {
    compare_checkers(7, 1_500, 20, 0..=2, |history| {
        let result = check_cell(history);
        assert_valid(history, &result);
        let is_linearizable = result.is_linearizable();
        assert_eq!(check::<Cell>(history).is_linearizable(), is_linearizable, "{history:?}");
        is_linearizable
    });
}
