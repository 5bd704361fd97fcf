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
        assert_eq!(rsm.summary().faults.skipped_until, skipped_until, "level {level}");
    }
}

#[derive(Serialize, Deserialize)]
struct Pay {
    amount: u32,
}

/// serde reads `Paid` as `Nothing`.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Receipt {
    Nothing {},
    Paid { amount: u32 },
}

#[derive(Serialize, Deserialize)]
struct Till {
    #[serde(skip)]
    applied: u64,
}

impl Replicated for Till {
    type Command = Pay;
    type Reply = Receipt;

    fn apply(&mut self, Pay { amount }: Pay, _: &Entry) -> Result<Receipt, Fatal> {
        Ok(Receipt::Paid { amount })
    }

    fn applied(&self) -> u64 {
        self.applied
    }
}

/// Returns whether the command is skipped, and its reply. `applied` is the stored index of the machine.
fn pay(level: u32, applied: u64, json: &str) -> (bool, Value) {
    let mut rsm = ReplicatedState::new("a", instance(1), Some(Box::new(Till { applied })), vec![]);
    rsm.set_feature_level(level);
    step(&mut rsm, 1, &open(1));
    let buf = CommandBuf::new(json.as_bytes());
    let command = crate::types::testing::command(buf, Some("a"), Index(1), 1, 1);
    rsm.apply(Index(2), Term(1), &command, &mut Vec::new());
    (rsm.summary().faults.skipped_until > 0, rsm.lookup("a").expect("a reply").decode().value)
}

#[test]
fn an_unknown_field_counts_from_feature_level_4_on() {
    for applied in [0, 2] {
        let is_skipped = |level| pay(level, applied, r#"{"amount":100,"fee":30}"#).0;
        assert_eq!([3, 4].map(is_skipped), [false, true]);
    }
}

#[test]
fn a_reply_that_would_change_is_an_error_from_feature_level_4_on() {
    let [old, new] = [3, 4].map(|level| pay(level, 0, r#"{"amount":100}"#).1);
    assert_eq!(old, json!({"amount": 100}));
    assert!(new["error"].is_string(), "{new}");
}

/// An attempt from before the rise of the level may have had another format.
#[test]
fn only_an_id_from_feature_level_4_on_refuses_another_command() {
    let mut rsm = new_rsm();
    let log = [open(1), with_id(1, 0, "a", 1), TestEntry::Level(4), with_id(1, 1, "b", 1)];
    log.iter().for_each(|entry| drop(step(&mut rsm, 1, entry)));
    assert_eq!(step(&mut rsm, 1, &with_id(1, 2, "a", 2)), replied(1, 2, 2, 1, json!("x")));
    let refused = SessionOutcome::IdInUse { session: Index(1), seq: 3, first: Index(4) };
    assert_eq!(step(&mut rsm, 1, &with_id(1, 3, "b", 2)), [refused]);
    assert_eq!(step(&mut rsm, 1, &with_id(1, 4, "b", 1)), replied(1, 4, 4, 1, json!("x")));
}
