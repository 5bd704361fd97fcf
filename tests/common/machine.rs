//! State machines that count commands, to detect lost and repeated ones.

use std::collections::BTreeMap;

use kontiki::{BoxError, Entry, Fatal, Replicated, StateMachine, Topic, Watch};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Counts how often each value was applied. The key is the JSON text of the value, or of its field
/// `"n"` if it has one.
#[derive(Debug, Default)]
pub struct Tally {
    counts: BTreeMap<String, u64>,
    applied: u64,
}

fn key(value: &Value) -> String {
    value.get("n").unwrap_or(value).to_string()
}

impl StateMachine for Tally {
    /// Returns how often this value was applied, including this time.
    fn apply(&mut self, entry: &Entry) -> Value {
        self.applied += 1;
        let count = self.counts.entry(key(&entry.value())).or_default();
        *count += 1;
        json!(*count)
    }

    /// Returns how often a value was applied. For `null`, returns the number of different values,
    /// the values that were applied more than once, and the number of entries. For `"all"`, returns
    /// the counts of all values.
    fn query(&self, query: &Value) -> Value {
        if query == "all" {
            return json!(self.counts);
        }
        if query.is_null() {
            let twice: Vec<&String> =
                self.counts.iter().filter(|(_, count)| **count > 1).map(|(key, _)| key).collect();
            return json!({"values": self.counts.len(), "twice": twice, "entries": self.applied});
        }
        json!(self.counts.get(&key(query)).copied().unwrap_or(0))
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(&(&self.counts, self.applied))?)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        (self.counts, self.applied) = serde_json::from_slice(snapshot)?;
        Ok(())
    }
}

/// Counts its commands. A watch waits for a count, and a query returns a text of a given length.
#[derive(Default, Serialize, Deserialize)]
pub struct Count {
    count: u64,
    #[serde(skip)]
    changes: Vec<Topic>,
}

impl Replicated for Count {
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, (): (), _: &Entry) -> Result<u64, Fatal> {
        self.count += 1;
        self.changes.push(Topic::new(self.count));
        Ok(self.count)
    }

    fn on_query(&self, length: &Value) -> Result<Value, BoxError> {
        Ok("x".repeat(length.as_u64().ok_or("not a length")? as usize).into())
    }

    fn on_watch(&self, count: &Value) -> Result<Watch, BoxError> {
        Ok(match count.as_u64().ok_or("not a count")? {
            count if count <= self.count => Watch::Answer(count.into()),
            count => Watch::Wait(Topic::new(count)),
        })
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        std::mem::take(&mut self.changes)
    }
}
