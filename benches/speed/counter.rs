//! The state machine of `--machine`. It does almost no work, so the results show the cost of its
//! thread and of the stored replies.

use kontiki::{BoxError, Config, Entry, Error, StateMachine};
use serde_json::{Value, json};

/// Counts the commands, and replies with their number.
struct Counter(u64);

/// Gives each node a counter. If `is_inline` is set, it runs in the thread of the node.
pub fn add_to(config: Config, is_inline: bool) -> Result<Config, Error> {
    config
        .state_machine(|_| Counter(0))
        .with(json!({"inline_apply_ms": if is_inline { 5 } else { 0 }}))
}

impl StateMachine for Counter {
    fn apply(&mut self, _: &Entry) -> Value {
        self.0 += 1;
        self.0.into()
    }

    fn query(&self, _: &Value) -> Value {
        self.0.into()
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.0.to_le_bytes().to_vec())
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = u64::from_le_bytes(snapshot.try_into()?);
        Ok(())
    }
}
