//! Commands that fail: with an error as their reply, or by stopping the nodes.

use kontiki::{Entry, Fatal, Replicated};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::assert_contains;
use crate::shared::Site;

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
