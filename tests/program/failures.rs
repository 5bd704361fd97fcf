//! Commands that fail: with an error as their reply, or by stopping the nodes.

use std::env;

use kontiki::{Client, Entry, Fatal, Replicated};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::program::single_test;
use crate::shared::Site;
use crate::{assert_contains, finish};

#[derive(Serialize, Deserialize)]
struct Echo;

impl Replicated for Echo {
    type Command = Value;
    type Reply = Value;

    fn apply(&mut self, command: Value, _: &Entry) -> Result<Value, Fatal> {
        Ok(command)
    }
}

#[test]
fn a_reply_that_is_an_error_has_the_exit_code_4() {
    let site = Site::with(json!({}), |config| config.state_machine(|_| Echo));
    let replies = [
        (json!(Err::<(), _>("overdrawn")), 4),
        (json!({"error": "overdrawn"}), 4),
        (json!(["builtins", "KeyError", ["a"], {"__kontiki_text__": "a"}]), 4),
        (json!(Ok::<_, ()>(Err::<(), _>(1))), 0),
        (json!({"Err": 1, "Ok": 2}), 0),
        (json!({"error": null}), 0),
    ];
    for (id, (reply, code)) in replies.into_iter().enumerate() {
        for arguments in [format!("command {reply} --id {id}"), format!("lookup {id}")] {
            assert_contains(&site.run(&arguments, code), &format!("{reply}\n"));
        }
    }
}

/// The sum of all commands. It panics at 13, and returns `Fatal` at 14.
#[derive(Default, Serialize, Deserialize)]
struct Sum(u64);

impl Replicated for Sum {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64, _: &Entry) -> Result<u64, Fatal> {
        self.0 += amount;
        match amount {
            13 => panic!("an unlucky amount"),
            14 => Err(Fatal::new("an unknown amount")),
            _ => Ok(self.0),
        }
    }
}

/// Environment variable with the filter of the logger, or with `none`.
const LOGGER: &str = "KONTIKI_TEST_LOGGER";

/// Not a test. If the environment variable is set, a node fails.
#[test]
fn a_node_that_fails() {
    let Ok(filter) = env::var(LOGGER) else { return };
    if filter != "none" {
        env_logger::Builder::new().parse_filters(&filter).init();
    }
    let site = Site::with(json!({}), |config| config.state_machine(|_| Sum::default()));
    Client::<Sum>::new(&site.node).command(14).wait().expect_err("a failure");
}

#[test]
fn errors_go_to_standard_error_only_without_a_logger() {
    let run = |it| finish(single_test(module_path!(), "a_node_that_fails").env(LOGGER, it), 0);
    assert_contains(&run("none"), "kontiki: a: node failed: StateMachine::apply failed at entry");
    for (filter, lines) in [("none", 1), ("error", 1), ("kontiki=off", 0), ("other=info", 0)] {
        let output = run(filter);
        assert_eq!(output.matches("node failed").count(), lines, "{filter}: {output}");
    }
}
