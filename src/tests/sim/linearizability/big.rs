//! Large histories, like those of a run of several hours: several concurrent clients use one cell,
//! and hundreds of requests have an unknown outcome.

use super::small::TestCell;
use super::*;

/// Parameters of a history.
#[derive(Clone, Copy)]
struct HistoryParams {
    clients: u64,
    calls: usize,
    /// Average number of calls that are never answered.
    unknown: usize,
    /// Percentage of writes and of swaps. All other calls are reads.
    writes: u64,
    swaps: u64,
    /// Maximum time after which an unanswered request takes effect.
    max_delay: u64,
}

const DENSE: HistoryParams =
    HistoryParams { clients: 8, calls: 5000, unknown: 200, writes: 30, swaps: 30, max_delay: 500 };

/// Generates a linearizable history, in which each client makes one call after the other. The calls
/// are sorted by the time at which they took effect. Calls that never took effect come last.
fn linearizable_history(rng: &mut Rng, params: HistoryParams) -> Vec<CellCall> {
    let HistoryParams { clients, calls, unknown, writes, swaps, max_delay } = params;
    let mut free: Vec<u64> = (0..clients).map(|_| rng.between(1, 50)).collect();
    // The time at which a call takes effect, a random number that orders calls of the same time,
    // and the call.
    let mut drawn: Vec<(u64, u64, CellCall)> = Vec::new();
    for number in 1..=calls as u64 {
        let client = rng.between(0, clients - 1) as usize;
        let called = free[client];
        let answered = called + rng.between(1, 100);
        free[client] = answered + rng.between(1, 3);
        let is_unknown = rng.between(1, calls as u64) <= unknown as u64;
        let until = if is_unknown { called + max_delay } else { answered };
        let percentile = rng.between(0, 99);
        let operation = if percentile < writes {
            Write(number)
        } else if percentile < writes + swaps {
            Swap { expected: None, value: number }
        } else {
            Read
        };
        let answered = (!is_unknown).then_some((answered, Done));
        let call = Call { client, operation, called, answered };
        drawn.push((rng.between(called, until), rng.next(), call));
    }
    drawn.sort_unstable_by_key(|&(at, tie, _)| (at, tie));
    let mut cell = TestCell::default();
    let (mut done, mut never) = (Vec::new(), Vec::new());
    for (_, _, mut call) in drawn {
        if let Swap { expected, .. } = &mut call.operation {
            let guess = if rng.between(0, 3) == 0 { Some(0) } else { cell.value };
            *expected = guess;
        }
        if call.answered.is_none() && rng.between(0, 1) == 0 {
            never.push(call);
            continue;
        }
        let answer = cell.answer(call.operation, 0);
        if let Some((_, received)) = &mut call.answered {
            let is_silent = matches!(call.operation, Write(_)) && rng.between(0, 1) == 0;
            *received = if is_silent { Done } else { answer };
        }
        done.push(call);
    }
    done.append(&mut never);
    done
}

/// Returns the previous and the new value of a call that set the cell, if both are known from its
/// answer.
fn changed(call: &CellCall) -> Option<(Option<u64>, u64)> {
    match (call.operation, call.answered?.1) {
        (Write(value), Was(was)) => Some((was, value)),
        (Swap { expected, value }, Was(was)) if was == expected => Some((was, value)),
        _ => None,
    }
}

/// Makes a linearizable history incorrect.
type Corruption = fn(&mut Rng, &mut [CellCall]);

/// Makes a read return a value that was replaced before the read was called.
fn make_read_stale(rng: &mut Rng, history: &mut [CellCall]) {
    loop {
        // `next` replaced the value `was`, which the read will return.
        let (next, read) = (pick(rng, history), pick(rng, history));
        let (Some((Some(was), _)), Some((gone_at, _))) =
            (changed(&history[next]), history[next].answered)
        else {
            continue;
        };
        if let Call { operation: Read, called, answered: Some((_, received)), .. } =
            &mut history[read]
            && *called > gone_at
        {
            *received = Value(Some(was));
            return;
        }
    }
}

/// Makes a read return a value whose write had not been called yet.
fn make_read_early(rng: &mut Rng, history: &mut [CellCall]) {
    loop {
        let (write, read) = (pick(rng, history), pick(rng, history));
        let (Some((_, value)), called) = (changed(&history[write]), history[write].called) else {
            continue;
        };
        if let Call { operation: Read, answered: Some((at, received)), .. } = &mut history[read]
            && *at < called
        {
            *received = Value(Some(value));
            return;
        }
    }
}

/// Makes a swap succeed on a value that another call has replaced.
fn replace_a_value_twice(rng: &mut Rng, history: &mut [CellCall]) {
    loop {
        let (one, other) = (pick(rng, history), pick(rng, history));
        let Some((was, _)) = changed(&history[one]) else { continue };
        if let Call { operation: Swap { expected, .. }, answered: Some((_, received)), .. } =
            &mut history[other]
            && one != other
        {
            (*expected, *received) = (was, Was(was));
            return;
        }
    }
}

/// Exchanges the values of two successive reads.
fn exchange_two_reads(rng: &mut Rng, history: &mut [CellCall]) {
    loop {
        let (one, other) = (pick(rng, history), pick(rng, history));
        let (
            Call { called, answered: Some((at, Value(first))), .. },
            Call { called: called_after, answered: Some((after, Value(second))), .. },
        ) = (history[one], history[other])
        else {
            continue;
        };
        // Another call has seen the first value before. After the exchange, the cell would have to
        // contain the first value, then the second, and then the first again.
        let had_seen = |call: &CellCall| {
            call.answered.is_some_and(|(at, received)| at < called && received == Value(first))
        };
        if first != second && at < called_after && history.iter().any(had_seen) {
            history[one].answered = Some((at, Value(second)));
            history[other].answered = Some((after, Value(first)));
            return;
        }
    }
}

fn pick(rng: &mut Rng, history: &[CellCall]) -> usize {
    rng.between(0, history.len() as u64 - 1) as usize
}

/// Checks the history with a limit of `work` per call, so that the test fails if the checker
/// becomes slow. Placing a call at the first attempt counts 18.
#[track_caller]
fn check_with_limit(work: u64, history: &[CellCall]) -> CheckResult {
    let result = check_cell_within(history, work * history.len() as u64);
    assert!(
        !matches!(result, CheckResult::Undecided { .. }),
        "{work} units of work per call were not enough"
    );
    result
}

#[test]
#[ignore = "long test"]
fn accepts_correct_histories_and_rejects_incorrect_ones() {
    let corruptions: [(&str, Corruption); 4] = [
        ("stale", make_read_stale),
        ("early", make_read_early),
        ("replaced twice", replace_a_value_twice),
        ("exchanged", exchange_two_reads),
    ];
    for seed in 1..=5 {
        let mut rng = Rng::new(seed);
        let history = linearizable_history(&mut rng, DENSE);
        let unknown = history.iter().filter(|call| call.answered.is_none()).count();
        assert!((150..250).contains(&unknown), "{unknown} calls are unanswered");
        let result = check_with_limit(50, &history);
        assert!(result.is_linearizable(), "seed {seed}");
        small::assert_valid(&history, &result);
        for (name, corrupt) in corruptions {
            let mut history = history.clone();
            corrupt(&mut rng, &mut history);
            let result = check_with_limit(100, &history);
            assert!(!result.is_linearizable(), "seed {seed}: {name}");
            small::assert_valid(&history, &result);
        }
    }
}

#[test]
#[ignore = "long test"]
fn accepts_correct_histories_of_other_workloads() {
    let loads = [
        ("only reads", HistoryParams { writes: 0, swaps: 0, ..DENSE }),
        ("only writes", HistoryParams { writes: 100, swaps: 0, ..DENSE }),
        ("mostly swaps", HistoryParams { writes: 5, swaps: 85, ..DENSE }),
        ("many clients", HistoryParams { clients: 40, ..DENSE }),
        ("many unanswered", HistoryParams { unknown: 2000, ..DENSE }),
        ("seen late", HistoryParams { max_delay: 50_000, unknown: 800, ..DENSE }),
    ];
    for (name, params) in loads {
        for seed in 1..=2 {
            let history = linearizable_history(&mut Rng::new(seed), params);
            let result = check_with_limit(100, &history);
            assert!(result.is_linearizable(), "{name}, seed {seed}");
            small::assert_valid(&history, &result);
        }
    }
}

/// Unanswered writes whose values are seen much later do not slow down the search in the meantime.
#[test]
fn hundreds_of_unanswered_writes_that_are_seen_late() {
    let mut history: Vec<CellCall> = (1..=300).map(|value| unanswered(Write(value), 1)).collect();
    let mut now = 2;
    let mut next = |operation, answer| {
        now += 2;
        call(operation, now, now + 1, answer)
    };
    for value in 1001..=3000 {
        history.push(next(Write(value), Done));
        history.push(next(Read, Value(Some(value))));
    }
    for value in 1..=300 {
        history.push(next(Read, Value(Some(value))));
    }
    assert!(check_with_limit(25, &history).is_linearizable());
    history.push(next(Read, Value(Some(7))));
    assert!(!check_with_limit(25, &history).is_linearizable());
}

/// A client sends many swaps without waiting, and receives no answers.
#[test]
fn chain_of_hundreds_of_unanswered_swaps() {
    let mut history = vec![call(Write(1), 1, 2, Done)];
    history.extend((1..=300).map(|value| unanswered(swap(value, value + 1), 3)));
    history.extend((5..2000).map(|at| call(Read, at, at + 3, Value(Some(1)))));
    history.push(call(Read, 3000, 3001, Value(Some(301))));
    assert!(check_with_limit(400, &history).is_linearizable());
    history.push(call(Read, 3002, 3003, Value(Some(300))));
    assert!(!check_with_limit(400, &history).is_linearizable());
}

/// Many requests use the same id and receive no answers.
#[test]
fn hundreds_of_unanswered_requests_with_one_id() {
    let mut history: Vec<CellCall> =
        (1..=300).map(|value| unanswered(Once { value }, value)).collect();
    history.extend((400..1400).map(|at| call(Lookup, at, at + 3, Missing)));
    history.extend((1500..2500).map(|at| call(Lookup, at, at + 3, Found { index: 9 })));
    assert!(check_with_limit(50, &history).is_linearizable());
    let read = |value| call(Read, 3000, 3001, Value(Some(value)));
    assert!(check_with_limit(50, &[&history[..], &[read(250)]].concat()).is_linearizable());
    assert!(!check_with_limit(50, &[&history[..], &[read(301)]].concat()).is_linearizable());
    history.push(call(Lookup, 3000, 3001, Missing));
    assert!(!check_with_limit(50, &history).is_linearizable());
}
