//! Each row of the table "New versions of your program" in the manual, and the mistake that it prevents.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::sim::{Program, check_upgrade};
use crate::{BoxError, Entry, Fatal, Replicated, Restorable};

/// Defines a state, what its `apply` does, and further functions of `Replicated`.
macro_rules! state {
    ($name:ident { $($fields:tt)* }, |$it:ident, $command:ident: $type:ty, $entry:pat_param| $body:expr
        $(, $($functions:tt)*)?) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $name { $($fields)* }

        impl Replicated for $name {
            type Command = $type;
            type Reply = ();
            fn apply(&mut self, $command: $type, $entry: &Entry) -> Result<(), Fatal> {
                let $it = self;
                $body;
                Ok(())
            }
            $($($functions)*)?
        }
    };
}

fn check<Old, New>(commands: &[Value]) -> Result<(), String>
where
    Old: Replicated + Default,
    New: Replicated + Default,
{
    let (old, new) = (Program::new(1, Old::default), Program::new(2, New::default));
    check_upgrade(&old, &new, commands).map_err(|problem| problem.to_string())
}

#[track_caller]
fn assert_fails(result: Result<(), String>, part: &str) {
    let problem = result.expect_err("a problem");
    assert!(problem.contains(part), "{problem}");
}

#[derive(Serialize, Deserialize)]
enum Old {
    Pay { amount: u64, note: String },
}

impl Old {
    fn amount(&self) -> u64 {
        let Old::Pay { amount, .. } = self;
        *amount
    }
}

state!(Till { total: u64 }, |it, command: Old, _| it.total += command.amount());

fn pay() -> Value {
    json!({"Pay": {"amount": 5, "note": "tea"}})
}

#[test]
fn a_new_command_needs_its_version() {
    #[derive(Serialize, Deserialize)]
    enum New {
        Pay { amount: u64, note: String },
        Reset,
    }
    fn apply(total: &mut u64, command: New) {
        *total = if let New::Pay { amount, .. } = command { *total + amount } else { 0 };
    }
    state!(Early { total: u64 }, |it, command: New, _| apply(&mut it.total, command));
    state!(
        Gated { total: u64 },
        |it, command: New, _| apply(&mut it.total, command),
        fn version_of(command: &New) -> u32 {
            if matches!(command, New::Reset) { 2 } else { 1 }
        }
    );
    let commands = [json!("Reset"), pay()];
    assert_eq!(check::<Till, Gated>(&commands), Ok(()));
    assert_fails(check::<Till, Early>(&commands), "version 1 cannot apply the command \"Reset\"");
    assert_fails(check::<Till, Gated>(&[json!("Rest")]), "version 2 refuses the command \"Rest\"");
}

#[test]
fn a_new_field_of_a_command_is_omitted_until_it_is_used() {
    #[derive(Serialize, Deserialize)]
    enum Omitting {
        Pay {
            amount: u64,
            note: String,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            tip: Option<u64>,
        },
    }
    #[derive(Serialize, Deserialize)]
    enum Writing {
        Pay { amount: u64, note: String, tip: Option<u64> },
    }
    state!(
        Right { total: u64 },
        |it, command: Omitting, _| {
            let Omitting::Pay { amount, tip, .. } = command;
            it.total += amount + tip.unwrap_or(0);
        },
        fn version_of(Omitting::Pay { tip, .. }: &Omitting) -> u32 {
            if tip.is_some() { 2 } else { 1 }
        }
    );
    state!(Wrong { total: u64 }, |it, command: Writing, _| {
        let Writing::Pay { amount, .. } = command;
        it.total += amount;
    });
    let with_tip = json!({"Pay": {"amount": 5, "note": "", "tip": 1}});
    assert_eq!(check::<Till, Right>(&[pay(), with_tip]), Ok(()));
    assert_fails(check::<Till, Wrong>(&[pay()]), "version 1 cannot apply");
}

#[test]
fn a_field_of_a_command_is_removed_in_two_versions() {
    #[derive(Serialize, Deserialize)]
    enum Optional {
        Pay {
            amount: u64,
            #[serde(default)]
            note: String,
        },
    }
    #[derive(Serialize, Deserialize)]
    enum Unwritten {
        Pay {
            amount: u64,
            #[serde(default, skip_serializing, rename = "note")]
            _note: String,
        },
    }
    state!(First { total: u64 }, |it, command: Optional, _| {
        let Optional::Pay { amount, .. } = command;
        it.total += amount;
    });
    state!(Second { total: u64 }, |it, command: Unwritten, _| {
        let Unwritten::Pay { amount, .. } = command;
        it.total += amount;
    });
    assert_eq!(check::<Till, First>(&[pay()]), Ok(()));
    assert_eq!(check::<First, Second>(&[pay()]), Ok(()));
    assert_fails(check::<Till, Second>(&[pay()]), "missing field `note`");
}

#[test]
fn another_effect_follows_the_version_of_the_entry() {
    state!(Right { total: u64 }, |it, command: Old, entry| {
        it.total += command.amount() - u64::from(entry.program_version() >= 2)
    });
    state!(Wrong { total: u64 }, |it, command: Old, _| it.total += command.amount() - 1);
    assert_eq!(check::<Till, Right>(&[pay()]), Ok(()));
    assert_fails(check::<Till, Wrong>(&[pay()]), "have different states");
}

#[test]
fn a_new_field_of_the_state_is_filled_when_the_version_rises() {
    /// Like a decimal number, it is saved as a text.
    #[derive(Serialize, Deserialize)]
    struct Decimal(String);

    impl Default for Decimal {
        fn default() -> Decimal {
            Decimal("0".to_string())
        }
    }
    state!(Right { total: u64, fees: Option<Decimal> },
        |it, command: Old, _| it.total += command.amount(),
        fn on_program_version(&mut self, old: u32, new: u32) {
            if old < 2 && new >= 2 {
                self.fees = Some(Decimal::default());
            }
        }
    );
    state!(
        Wrong {
            total: u64,
            #[serde(default)]
            fees: Decimal
        },
        |it, command: Old, _| it.total += command.amount()
    );
    assert_eq!(check::<Till, Right>(&[pay()]), Ok(()));
    assert_fails(check::<Till, Wrong>(&[pay()]), "the state has no field `fees`");
}

#[test]
fn a_version_may_change_its_digest_but_its_migration_must_succeed() {
    state!(
        Hashing { total: u64 },
        |it, command: Old, _| it.total += command.amount(),
        fn digest(&self) -> Option<u64> {
            Some(self.total)
        }
    );
    state!(
        Failing { total: u64 },
        |it, command: Old, _| it.total += command.amount(),
        fn on_program_version(&mut self, _: u32, _: u32) {
            panic!("a wrong migration");
        }
    );
    assert_eq!(check::<Till, Hashing>(&[pay()]), Ok(()));
    assert_fails(check::<Till, Failing>(&[pay()]), "the rise to version 2: a wrong migration");
}

#[test]
fn a_renamed_field_keeps_its_stored_name() {
    state!(
        Right {
            #[serde(rename = "total")]
            sum: u64
        },
        |it, command: Old, _| it.sum += command.amount()
    );
    state!(
        Wrong {
            #[serde(alias = "total")]
            sum: u64
        },
        |it, command: Old, _| it.sum += command.amount()
    );
    assert_eq!(check::<Till, Right>(&[pay()]), Ok(()));
    assert_fails(
        check::<Till, Wrong>(&[pay()]),
        "version 1 cannot restore a snapshot of version 2",
    );
}

#[test]
fn a_field_of_the_state_is_removed_in_two_versions() {
    state!(Counting { total: u64, count: u64 }, |it, command: Old, _| {
        it.total += command.amount();
        it.count += 1;
    });
    state!(
        Emptying {
            total: u64,
            #[serde(default)]
            count: u64
        },
        |it, command: Old, entry| {
            it.total += command.amount();
            it.count += u64::from(entry.program_version() < 2);
        },
        fn on_program_version(&mut self, _: u32, new: u32) {
            if new >= 2 {
                self.count = 0;
            }
        }
    );
    assert_eq!(check::<Counting, Emptying>(&[pay()]), Ok(()));
    let (second, third) = (Program::new(2, Emptying::default), Program::new(3, Till::default));
    check_upgrade(&second, &third, &[pay()]).expect("the field is empty");
    assert_fails(check::<Counting, Till>(&[pay()]), "the state has no field `count`");
}

#[test]
fn an_own_snapshot_format_follows_the_agreed_version() {
    /// Format 1 has the total in 4 bytes, and format 2 has it in 8.
    #[derive(Default)]
    struct Packed<const KNOWS: u8, const IS_EARLY: bool> {
        total: u64,
        has_risen: bool,
    }

    impl<const KNOWS: u8, const IS_EARLY: bool> Replicated for Packed<KNOWS, IS_EARLY> {
        type Command = u64;
        type Reply = u64;
        fn apply(&mut self, amount: u64, _: &Entry) -> Result<u64, Fatal> {
            self.total += amount;
            Ok(self.total)
        }
        fn on_program_version(&mut self, _: u32, new: u32) {
            self.has_risen = new >= 2;
        }
    }

    impl<const KNOWS: u8, const IS_EARLY: bool> Restorable for Packed<KNOWS, IS_EARLY> {
        fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
            let (format, length) = if self.has_risen || IS_EARLY { (2, 8) } else { (1, 4) };
            Ok([&[format], &self.total.to_le_bytes()[..length]].concat())
        }
        fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
            self.total = match snapshot {
                [1, total @ ..] => u32::from_le_bytes(total.try_into()?).into(),
                [2, total @ ..] if KNOWS >= 2 => u64::from_le_bytes(total.try_into()?),
                _ => return Err("unknown format".into()),
            };
            self.has_risen = snapshot[0] == 2;
            Ok(())
        }
    }
    assert_eq!(check::<Packed<1, false>, Packed<2, false>>(&[json!(5)]), Ok(()));
    assert_fails(
        check::<Packed<1, false>, Packed<2, true>>(&[json!(5)]),
        "version 1 cannot restore a snapshot of version 2",
    );
}

#[test]
fn an_index_is_rebuilt_after_each_restore() {
    fn open(accounts: &mut BTreeMap<u64, String>, index: &mut BTreeSet<String>, address: String) {
        if index.insert(address.clone()) {
            accounts.insert(accounts.len() as u64, address);
        }
    }
    state!(Right { accounts: BTreeMap<u64, String>, #[serde(skip)] index: BTreeSet<String> },
        |it, address: String, _| open(&mut it.accounts, &mut it.index, address),
        fn on_restore(&mut self) {
            self.index = self.accounts.values().cloned().collect();
        }
    );
    state!(Wrong { accounts: BTreeMap<u64, String>, #[serde(skip)] index: BTreeSet<String> },
        |it, address: String, _| open(&mut it.accounts, &mut it.index, address));
    assert_eq!(check::<Right, Right>(&[json!("ann")]), Ok(()));
    assert_fails(check::<Wrong, Wrong>(&[json!("ann")]), "different states after the command");
}
