//! The default state machine of a simulation: a key-value store in which each cell contains a
//! number or nothing.
//!
//! `["put", cell, number]` and `["swap", cell, expected, number]` return the previous value of the
//! cell. A swap changes the cell only if it contains the expected value. The query `["get", cell]`
//! returns the value, and the watch `["get", cell, known]` does so when the value is another one.
//! Any further elements of the array only make the command longer.
//!
//! The state can also contain a long text that never changes, so that snapshots are long.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::state_machine::StateMachine;
use crate::api::watch::{Topic, Watch};

#[derive(Debug, Default)]
pub(super) struct KvMachine {
    cells: BTreeMap<String, Value>,
    constant: String,
    /// Whether it has applied a command since the last `end_batch`.
    is_in_batch: bool,
}

impl KvMachine {
    /// Creates a state machine whose state also contains a constant text of this length.
    pub(super) fn with_constant(bytes: usize) -> KvMachine {
        let constant = (0..bytes / 5).map(|number| format!("{number:05}")).collect();
        KvMachine { constant, ..KvMachine::default() }
    }
}

impl StateMachine for KvMachine {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.is_in_batch = true;
        let value = entry.value();
        let cell = value[1].as_str().unwrap_or_default().to_string();
        let previous = self.cells.get(&cell).cloned().unwrap_or(Value::Null);
        match value[0].as_str() {
            Some("put") => {
                self.cells.insert(cell, value[2].clone());
            }
            Some("swap") if value[2] == previous => {
                self.cells.insert(cell, value[3].clone());
            }
            _ => {}
        }
        previous
    }

    fn end_batch(&mut self, _: u64) -> Result<(), BoxError> {
        self.is_in_batch = false;
        Ok(())
    }

    fn query(&self, query: &Value) -> Value {
        assert!(!self.is_in_batch, "a query has come before the end of a batch");
        let cell = query[1].as_str().unwrap_or_default();
        self.cells.get(cell).cloned().unwrap_or(Value::Null)
    }

    fn watch(&self, query: &Value) -> Result<Watch, BoxError> {
        let value = self.query(query);
        Ok(if value == query[2] { Watch::Wait(Topic::new(())) } else { Watch::Answer(value) })
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        vec![Topic::new(())]
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        assert!(!self.is_in_batch, "a snapshot has come before the end of a batch");
        Ok(serde_json::to_vec(&(&self.cells, &self.constant))?)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let (cells, constant) = serde_json::from_slice::<(_, String)>(snapshot)?;
        if constant != self.constant {
            return Err("the constant text has changed".into());
        }
        self.cells = cells;
        Ok(())
    }
}
