//! Checks whether the answers that concurrent clients received from an object are linearizable.
//!
//! A *history* contains the time of each call, the time of its answer, and the answer. It is
//! linearizable (Herlihy and Wing, "Linearizability: a correctness condition for concurrent
//! objects", 1990) if each call can be assigned a moment between the call and its answer, such that
//! the object would have given the same answers if it had executed the operations one at a time, in
//! the order of these moments.
//!
//! ```text
//!   client 0   ├── write 1 ────┤       ├──── write 2 ──────┤
//!   client 1         ├── read: 1 ────┤     ├──── read: 2 ──────┤
//!                  ▲    ▲                      ▲     ▲
//!               write 1, read 1             write 2, read 2: possible moments
//! ```
//!
//! # Algorithm
//!
//! The search is that of Wing and Gong ("Testing and verifying concurrent objects", 1993). The
//! first call in the order must have been made before any call was answered. The search tries each
//! of these calls. If the model accepts the answer, the search removes the call from the history
//! and continues with the remaining calls. If no call fits, it backtracks.
//!
//! Lowe ("Testing for linearizability", 2017) made this search fast: the rest of the search depends
//! only on the set of placed calls and on the state, so each combination of the two is searched
//! only once. This implementation adds three improvements:
//!
//! - *Calls without an answer* can take effect at any time after the call, or never. The search can
//!   place them, but does not have to.
//! - *Calls that change nothing* ([`Model::goes_first`]) are placed as soon as their answer fits.
//!   No other position is tried.
//! - *Cells* ([`Cell`]) are keys of a key-value store to which no value is written twice. An answer
//!   then identifies the call that wrote the value, which limits when this call took effect. The
//!   checker therefore shortens the time span of each call before the search, and replaces no value
//!   before all calls that must observe it have done so. As a result, hundreds of requests with an
//!   unknown outcome cause no problems, and checking 5,000 calls of eight concurrent clients takes
//!   about 10 ms in a release build.
//!
//! A history of several objects is linearizable if the history of each object is linearizable
//! (locality, Herlihy and Wing §3.3). [`check_cells`] therefore checks each key separately.
//!
//! # Times
//!
//! All times in a history must come from the same clock, which must never go back. The unit does
//! not matter. A call and an answer at the same time count as concurrent, because the clock cannot
//! order them.
//!
//! # Limitations
//!
//! Checking linearizability is NP-complete (Gibbons and Korach, "Testing shared memories", 1997).
//! The search therefore stops after a limited amount of work and returns
//! [`CheckResult::Undecided`].
//!
//! The history must be accurate. Omit requests that were rejected and will never take effect.
//! Include requests that can still take effect, without an answer.

mod cell;
mod check_cell;
pub(crate) mod intervals;
mod pruning;
pub(crate) mod report;
mod search;

use std::hash::Hash;

pub use cell::{Cell, CellAnswer, CellOperation, CellState, First};
pub use check_cell::{check_cell, check_cell_within};
pub use report::check_cells;

use search::{TimedCall, search};

/// Maximum amount of work of [`check`]. Trying an operation counts 1. Storing a state of the
/// search, to avoid searching it again, counts 16 plus 1 for every 64 concurrent calls. Reaching
/// the limit takes one or two seconds in a release build, and several hundred megabytes of memory.
/// Use [`check_within`] to set another limit. See [`Model`] for an example.
pub const MAX_WORK: u64 = 20_000_000;

/// The sequential behavior of an object, with which a history is compared.
///
/// ```
/// use kontiki::sim::linearizability::{Call, CheckResult, Model, check, check_within};
///
/// /// A counter. Each operation adds a number and returns the sum.
/// struct Counter;
///
/// impl Model for Counter {
///     type State = u64;
///     type Operation = u64;
///     type Answer = u64;
///
///     fn start() -> u64 {
///         0
///     }
///
///     fn step(sum: &u64, added: &u64, answer: Option<&u64>) -> Option<u64> {
///         let sum = sum + added;
///         answer.is_none_or(|&answer| answer == sum).then_some(sum)
///     }
/// }
///
/// let call = |added, called, answered| Call { client: 0, operation: added, called, answered };
/// // The calls are concurrent. The later one took effect first.
/// let history = [call(2, 10, Some((40, 5))), call(3, 20, Some((30, 3)))];
/// assert!(check::<Counter>(&history).is_linearizable());
/// // The calls are sequential, so the first one must return 2.
/// let history = [call(2, 10, Some((20, 5))), call(3, 30, Some((40, 3)))];
/// let CheckResult::NotLinearizable { placed, stuck } = check::<Counter>(&history) else { panic!() };
/// assert_eq!((placed, stuck), (vec![], vec![0]));
/// // The limit is too low for a result.
/// assert_eq!(check_within::<Counter>(&history, 0), CheckResult::Undecided { limit: 0 });
/// ```
pub trait Model {
    /// Everything that determines the future behavior of the object.
    type State: Clone + Eq + Hash;
    /// An operation of the object.
    type Operation;
    /// An answer of the object.
    type Answer;

    /// Returns the state before the first operation.
    fn start() -> Self::State;

    /// Returns the state after `operation`, or `None` if the object cannot give this answer in
    /// `state`. If `answer` is `None`, the answer is unknown and any answer is possible.
    fn step(
        state: &Self::State,
        operation: &Self::Operation,
        answer: Option<&Self::Answer>,
    ) -> Option<Self::State>;

    /// Returns whether a call with this answer can always come first, as soon as the answer fits:
    /// if some order explains this call and all others, then an order that starts with this call
    /// does so as well. This is true for calls that change nothing in any state, such as reads.
    ///
    /// The search places such a call as soon as its answer fits, and tries no other position. The
    /// default, `false`, is always correct but slower. If the example of [`Model`] had an operation
    /// for reads, the implementation would be
    ///
    /// ```
    /// # enum Operation { Add(u64), Read }
    /// # struct Counter;
    /// # impl Counter {
    /// fn goes_first(operation: &Operation, _sum: &u64) -> bool {
    ///     matches!(operation, Operation::Read | Operation::Add(0))
    /// }
    /// # }
    /// # assert!(Counter::goes_first(&Operation::Read, &0) && !Counter::goes_first(&Operation::Add(1), &1));
    /// ```
    fn goes_first(operation: &Self::Operation, answer: &Self::Answer) -> bool {
        let _ = (operation, answer);
        false
    }
}

/// A call in a history. See [`Model`] for an example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call<O, A> {
    /// Number of the client. It is only used in reports. A client can have several concurrent
    /// calls.
    pub client: usize,
    /// The operation that was called.
    pub operation: O,
    /// Time of the call, in microseconds or any other unit.
    pub called: u64,
    /// Time of the answer, not before `called`, and the answer. `None` if there was no answer or
    /// the outcome is unknown. The operation can then take effect at any time after the call, or
    /// never.
    pub answered: Option<(u64, A)>,
}

impl<O, A> Call<O, A> {
    /// Returns the time of the call and of its answer.
    fn span(&self) -> (u64, Option<u64>) {
        let Call { client, called, .. } = *self;
        let answered = self.answered.as_ref().map(|&(at, _)| at);
        if let Some(at) = answered {
            assert!(at >= called, "client {client} was answered at {at}, but called at {called}");
        }
        (called, answered)
    }
}

/// Result of [`check`]. Calls are identified by their index in the history. See [`Model`] for an
/// example.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CheckResult {
    /// Some order explains every answer.
    Linearizable {
        /// This order. It contains all calls that were answered, and the unanswered calls that took
        /// effect in it.
        order: Vec<usize>,
    },
    /// No order explains every answer.
    NotLinearizable {
        /// The longest incomplete order that was found. It explains the answers of all calls in it.
        placed: Vec<usize>,
        /// The calls that could come next according to their times, sorted by the time of the call.
        /// The answer to each of them contradicts the state. Never empty.
        stuck: Vec<usize>,
    },
    /// The search reached its limit. The history may be linearizable or not.
    Undecided {
        /// The limit, counted as described for [`MAX_WORK`].
        limit: u64,
    },
}

impl CheckResult {
    /// Returns whether an order was found. Returns false if the search reached its limit.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, CheckResult::Linearizable { .. })
    }
}

/// Checks whether the history of one object is linearizable, with at most [`MAX_WORK`] work. The
/// calls can be in any order. See [`Model`] for an example.
///
/// # Panics
///
/// If a call was answered before it was made.
pub fn check<M: Model>(history: &[Call<M::Operation, M::Answer>]) -> CheckResult {
    check_within::<M>(history, MAX_WORK)
}

/// Like [`check`], but with another limit, which is counted as described for [`MAX_WORK`]. See
/// [`Model`] for an example.
///
/// # Panics
///
/// If a call was answered before it was made.
pub fn check_within<M: Model>(
    history: &[Call<M::Operation, M::Answer>],
    limit: u64,
) -> CheckResult {
    let timed_calls = history.iter().enumerate().map(|(number, call)| TimedCall::new(number, call));
    search::<M>(M::start(), timed_calls.collect(), limit)
}
