//! The terms of the log entries. The writer keeps them instead of the entries, because each record
//! that changes the log contains the term of the entry before the change.

use std::collections::VecDeque;

use crate::raft::log::Log;
use crate::types::ids::{Index, Term};

/// The terms of the log, stored as runs of equal terms.
#[derive(Clone, Debug)]
pub(super) struct TermIndex {
    /// The first index and the term of each run. The first run starts at the base of the log. Terms
    /// before it are unknown.
    term_runs: VecDeque<(Index, Term)>,
    last_index: Index,
}

impl TermIndex {
    /// Creates the terms of a log that ends with this entry.
    pub(super) fn with_base(index: Index, term: Term) -> TermIndex {
        TermIndex { term_runs: VecDeque::from([(index, term)]), last_index: index }
    }

    pub(super) fn from_log(log: &Log) -> TermIndex {
        let mut terms = TermIndex::with_base(log.base_index(), log.base_term());
        for (_, entry) in log.from(log.base_index().next()) {
            terms.push(entry.term);
        }
        terms
    }

    pub(super) fn last(&self) -> (Index, Term) {
        let (_, term) = self.term_runs.back().expect("the base has a run");
        (self.last_index, *term)
    }

    /// Returns the term of an entry, or `None` if it is unknown.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        let run = self.term_runs.partition_point(|(first, _)| *first <= index).checked_sub(1)?;
        (index <= self.last_index).then(|| self.term_runs[run].1)
    }

    /// Truncates the log after `prev_index` and returns the term of that entry.
    pub(super) fn truncate_after(&mut self, prev_index: Index) -> Term {
        let Some(term) = self.term_at(prev_index) else {
            let base = self.term_runs.front().map_or(Index(0), |(index, _)| *index);
            let last = self.last_index;
            panic!(
                "a record follows entry {prev_index}, but the log reaches from {base} to {last}"
            );
        };
        self.last_index = prev_index;
        self.term_runs.truncate(self.term_runs.partition_point(|(first, _)| *first <= prev_index));
        term
    }

    pub(super) fn push(&mut self, term: Term) {
        let (last_index, last_term) = self.last();
        assert!(term >= last_term, "an entry of term {term} follows one of term {last_term}");
        self.last_index = last_index.next();
        if term > last_term {
            self.term_runs.push_back((self.last_index, term));
        }
    }

    pub(super) fn remove_before(&mut self, base: Index) {
        let Some(term) = self.term_at(base) else { return };
        while self.term_runs.front().is_some_and(|(first, _)| *first <= base) {
            self.term_runs.pop_front();
        }
        self.term_runs.push_front((base, term));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_match_a_plain_list() {
        let terms = [0, 0, 1, 1, 1, 4, 4, 9];
        for base in 0..terms.len() {
            for cut in base..terms.len() {
                let mut index = TermIndex::with_base(Index(0), Term(terms[0]));
                terms[1..].iter().for_each(|term| index.push(Term(*term)));
                index.remove_before(Index(base as u64));
                assert_eq!(index.truncate_after(Index(cut as u64)), Term(terms[cut]));
                index.push(Term(9));
                let expected = |at: usize| match at {
                    _ if at < base => None,
                    _ if at <= cut => Some(Term(terms[at])),
                    _ => (at == cut + 1).then_some(Term(9)),
                };
                for at in 0..10 {
                    let term = index.term_at(Index(at as u64));
                    assert_eq!(term, expected(at), "{at}, base {base}, cut at {cut}");
                }
                assert_eq!(index.last(), (Index(cut as u64 + 1), Term(9)));
            }
        }
    }
}
