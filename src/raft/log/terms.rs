//! The terms of the entries of a log, without the entries.

use std::collections::VecDeque;

use crate::types::ids::{Index, Term};

/// The terms of the log, stored as runs of equal terms.
#[derive(Clone, Debug)]
pub struct TermIndex {
    /// The first index and the term of each run. The first run starts at the base of the log. Terms
    /// before it are unknown.
    term_runs: VecDeque<(Index, Term)>,
    last_index: Index,
}

impl Default for TermIndex {
    fn default() -> TermIndex {
        TermIndex::with_base(Index(0), Term(0))
    }
}

impl TermIndex {
    /// Creates the terms of a log that ends with this entry.
    pub fn with_base(index: Index, term: Term) -> TermIndex {
        TermIndex { term_runs: VecDeque::from([(index, term)]), last_index: index }
    }

    /// Returns the first entry whose term is known.
    #[inline]
    pub fn base(&self) -> (Index, Term) {
        *self.term_runs.front().expect("the base has a run")
    }

    #[inline]
    pub fn last(&self) -> (Index, Term) {
        let (_, term) = self.term_runs.back().expect("the base has a run");
        (self.last_index, *term)
    }

    /// Returns the term of an entry, or `None` if it is unknown.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        let run = self.term_runs.partition_point(|(first, _)| *first <= index).checked_sub(1)?;
        (index <= self.last_index).then(|| self.term_runs[run].1)
    }

    /// Returns the last index whose term is at most `term`, or `None` if even the base has a higher one.
    pub fn last_up_to(&self, term: Term) -> Option<Index> {
        let higher = self.term_runs.partition_point(|(_, it)| *it <= term);
        let end = self.term_runs.get(higher).map_or(self.last_index.next(), |(first, _)| *first);
        (higher > 0).then(|| end.previous())
    }

    /// Truncates the log after `prev_index` and returns the term of that entry.
    pub fn truncate_after(&mut self, prev_index: Index) -> Term {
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

    #[inline]
    pub fn push(&mut self, term: Term) {
        let (last_index, last_term) = self.last();
        assert!(term >= last_term, "an entry of term {term} after one of term {last_term}");
        self.last_index = last_index.next();
        if term > last_term {
            self.term_runs.push_back((self.last_index, term));
        }
    }

    pub fn remove_before(&mut self, base: Index) {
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
