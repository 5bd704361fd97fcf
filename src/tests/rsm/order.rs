//! From feature level 2 on, the commands of a session are applied in order.

use super::*;
use crate::types::operation::Position;

/// Applies commands of one session, given as sequence number, floor and step. Returns the sequence
/// numbers that get a reply, and those that are refused.
fn apply(commands: &[(u64, u64, u64)]) -> (Vec<u64>, Vec<u64>) {
    let (mut rsm, mut outcomes) = (new_rsm(), Vec::new());
    step(&mut rsm, 1, &open(1));
    for &(seq, floor, step) in commands {
        let (buf, position) = (CommandBuf::new(b"1"), Position { step, since: Index(1) });
        let bytes = operation::encode_command(buf, Index(1), seq, floor, position);
        rsm.apply(rsm.applied().next(), Term(1), &bytes, &mut outcomes);
    }
    let (mut replied, mut refused) = (Vec::new(), Vec::new());
    for outcome in outcomes {
        match outcome {
            SessionOutcome::Replied { seq, .. } => replied.push(seq),
            SessionOutcome::Refused { seq, .. } => refused.push(seq),
            other => panic!("{other:?}"),
        }
    }
    (replied, refused)
}

#[test]
fn a_command_is_refused_until_its_predecessor_is_applied() {
    let log = [(2, 1, 1), (1, 1, 0), (3, 1, 1), (2, 1, 1), (3, 1, 1)];
    assert_eq!(apply(&log), (vec![1, 2, 3], vec![2, 3]));
}

#[test]
fn a_command_that_has_ended_does_not_block_later_ones_and_is_not_applied_after_them() {
    assert_eq!(apply(&[(1, 1, 0), (3, 1, 2), (2, 1, 1)]), (vec![1, 3], vec![]));
    assert_eq!(apply(&[(2, 2, 0), (1, 1, 0)]), (vec![2], vec![]));
}

#[test]
fn a_command_that_has_ended_can_still_be_applied_in_its_place() {
    assert_eq!(apply(&[(1, 1, 0), (2, 1, 1), (3, 1, 2)]), (vec![1, 2, 3], vec![]));
}
