//! Checks the cells of a key-value store, and explains why a cell is not linearizable: which answer
//! is wrong, and what happened at that time.
//!
//! The point where the search failed is not useful, because the search may have made a wrong choice
//! long before. Instead, the report finds the first wrong answer with prefixes of the history. The
//! prefix up to some time contains all earlier calls, but no later answers. If an order explains
//! the whole history, it also explains every prefix. A binary search therefore finds the first
//! answer with which the prefix is not linearizable.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

use super::cell::{CellAnswer, CellCall, CellOperation};
use super::check_cell::{check_cell, check_cell_within};
use super::intervals::{value_in, value_written_by};
use super::{Call, CheckResult, MAX_WORK};

/// Maximum number of calls in each list of the report.
const MAX_SHOWN_CALLS: usize = 12;

/// Checks each key of a key-value store separately, like [`check_cell`].
///
/// # Errors
///
/// Returns a report about the first key, in alphabetical order, that is not linearizable. The
/// report contains the first answer that no order explains, an order that explains all earlier
/// answers, and the pending writes. If there is no such key, but some keys are undecided, the error
/// is about the first of these.
///
/// # Panics
///
/// If a call was answered before it was made, or if two calls write the same value to the same key.
pub fn check_cells(
    history: impl IntoIterator<Item = impl Borrow<(String, Call<CellOperation, CellAnswer>)>>,
) -> Result<(), String> {
    check_cells_within(history, MAX_WORK)
}

/// Like [`check_cells`], but with another limit for each key.
pub(crate) fn check_cells_within(
    history: impl IntoIterator<Item = impl Borrow<(String, Call<CellOperation, CellAnswer>)>>,
    limit: u64,
) -> Result<(), String> {
    let mut cells: BTreeMap<String, Vec<Call<CellOperation, CellAnswer>>> = BTreeMap::new();
    for call in history {
        let (key, call) = call.borrow();
        cells.entry(key.clone()).or_default().push(*call);
    }
    let mut undecided = Ok(());
    for (key, calls) in cells {
        match check_cell_within(&calls, limit) {
            CheckResult::Linearizable { .. } => {}
            CheckResult::NotLinearizable { .. } => return Err(report(&key, &calls)),
            CheckResult::Undecided { limit } if undecided.is_ok() => {
                undecided = Err(format!(
                    "{key:?} is undecided: checking its {} calls exceeded the limit of {limit} \
                     units of work",
                    calls.len()
                ));
            }
            CheckResult::Undecided { .. } => {}
        }
    }
    undecided
}

/// Describes why the history of this key is not linearizable.
fn report(key: &str, history: &[CellCall]) -> String {
    let wrong_at = first_wrong_answer(history);
    let (numbers, before) = prefix(history, wrong_at, |at| at < wrong_at);
    let (heading, order) = match check_cell(&before) {
        CheckResult::Linearizable { order } => (
            "This order explains all earlier answers:\n",
            order.into_iter().map(|position| numbers[position]).collect(),
        ),
        _ => ("The search for an order of all earlier answers reached its limit.\n", Vec::new()),
    };
    let answered_at = |number: usize| history[number].answered.map(|(at, _)| at);
    let (wrong, others): (Vec<usize>, Vec<usize>) =
        numbers.into_iter().partition(|&number| answered_at(number) == Some(wrong_at));
    let returned: BTreeSet<u64> =
        wrong.iter().filter_map(|&number| value_in(history[number].answered?.1)).collect();
    let written = |number: usize| value_written_by(history[number].operation);
    let is_writer =
        |&number: &usize| written(number).is_some_and(|value| returned.contains(&value));
    let writers: Vec<usize> = (0..history.len()).filter(is_writer).collect();
    let in_order: BTreeSet<usize> = order.iter().copied().collect();
    let is_other_write = |number: &usize| written(*number).is_some() && !in_order.contains(number);
    let other_writes: Vec<usize> = others.into_iter().filter(is_other_write).collect();

    let answers = match wrong.len() {
        1 => "this answer",
        _ => "all of these simultaneous answers",
    };
    let mut text = format!("{key:?} is not linearizable. No order explains {answers}:\n");
    append_calls(&mut text, history, &wrong);
    if !returned.is_empty() {
        text += "The returned values were written by:\n";
        append_calls(&mut text, history, &writers);
    }
    text += heading;
    append_calls(&mut text, history, &order);
    text += "Other writes that were pending at that time:\n";
    append_calls(&mut text, history, &other_writes);
    text
}

/// Returns the time of the first answer that no order explains.
fn first_wrong_answer(history: &[CellCall]) -> u64 {
    let answers = history.iter().filter_map(|call| call.answered);
    let mut times: Vec<u64> = answers.map(|(at, _)| at).collect();
    times.sort_unstable();
    // The prefix up to the last answer contains all answers, so it is not linearizable.
    let last = times.pop().expect("a history without answers is linearizable");
    let position = times.partition_point(|&until| {
        let (_, calls) = prefix(history, until, |at| at <= until);
        !matches!(check_cell(&calls), CheckResult::NotLinearizable { .. })
    });
    times.get(position).copied().unwrap_or(last)
}

/// Returns the calls made up to the time `until`, and their indexes in the history. Removes each
/// answer for whose time `is_known` returns false.
fn prefix(
    history: &[CellCall],
    until: u64,
    is_known: impl Fn(u64) -> bool,
) -> (Vec<usize>, Vec<CellCall>) {
    let calls = history.iter().enumerate().filter(|(_, call)| call.called <= until);
    let with_known_answer = |(number, call): (usize, &CellCall)| {
        (number, Call { answered: call.answered.filter(|&(at, _)| is_known(at)), ..*call })
    };
    calls.map(with_known_answer).unzip()
}

/// Appends one line for each of these calls. If there are too many, appends only the last ones.
fn append_calls(text: &mut String, history: &[CellCall], numbers: &[usize]) {
    let omitted = numbers.len().saturating_sub(MAX_SHOWN_CALLS);
    if numbers.is_empty() {
        text.push_str("    none\n");
    }
    if omitted > 0 {
        text.push_str(&format!("    ... {omitted} more\n"));
    }
    for &number in &numbers[omitted..] {
        let Call { client, operation, called, answered } = history[number];
        let answer = match answered {
            Some((at, answer)) => format!("answered at {at}: {answer}"),
            None => "never answered".to_string(),
        };
        text.push_str(&format!("    client {client}: {operation}, called at {called}, {answer}\n"));
    }
}
