//! Old logs are replayed with the rules of their feature level.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::*;
use crate::{CommandValidator, Entry, Fatal, Replicated};

/// Counts its commands, although its validator refuses all of them.
#[derive(Default, Serialize, Deserialize)]
struct Strict(u32);

impl Replicated for Strict {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, _: u32, _: &Entry) -> Result<(), Fatal> {
        self.0 += 1;
        Ok(())
    }

    fn command_validator(&self) -> Option<CommandValidator<u32>> {
        Some(Arc::new(|_| Err("too new".into())))
    }
}

fn at_level(level: u32) -> ReplicatedState {
    let machine = Box::new(Strict::default());
    let mut rsm = ReplicatedState::new("a", instance(1), Some(machine), Vec::new());
    rsm.set_feature_level(level);
    rsm
}

#[test]
fn the_validator_decides_from_feature_level_3_on() {
    for (level, skipped_until) in [(1, 0), (2, 0), (3, 2), (4, 2)] {
        let mut rsm = at_level(level);
        rsm.apply(Index(1), Term(1), &operation::open(instance(1)), &mut Vec::new());
        let command = crate::types::testing::command(CommandBuf::new(b"7"), None, Index(1), 1, 1);
        rsm.apply(Index(2), Term(1), &command, &mut Vec::new());
        assert_eq!(rsm.faults().skipped_until, skipped_until, "level {level}");
    }
}

/// A leader of the previous release can start a comparison at level 2, which has other digests.
#[test]
fn a_node_reports_no_digest_below_feature_level_3() {
    let has_digest = |level| at_level(level).machine_digest().expect("no error").is_some();
    assert_eq!([2, 3, 4].map(has_digest), [false, true, true]);
}
