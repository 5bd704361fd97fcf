//! The typed key-value store of `--production` and of `peers shared`. Kontiki and openraft use the
//! same types.

use std::collections::HashMap;

use kontiki::{Entry, Fatal, Replicated};
use serde::{Deserialize, Serialize};

/// Number of different keys.
pub const KEYS: u64 = 1_000;

#[derive(Serialize, Deserialize)]
pub enum Command {
    Put { key: String, value: String },
}

impl Command {
    /// Returns the command with this number, with a value of `size` bytes. Consecutive numbers
    /// cycle through all keys.
    pub fn numbered(number: u64, size: usize) -> Command {
        Command::Put { key: format!("key-{}", number % KEYS), value: "x".repeat(size) }
    }
}

/// A map from keys to values with versions.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Store(HashMap<String, Item>);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Item {
    version: u64,
    value: String,
}

impl Store {
    /// Executes a command, and returns the new version of its key.
    pub fn execute(&mut self, command: Command) -> u64 {
        let Command::Put { key, value } = command;
        let item = self.0.entry(key).or_default();
        *item = Item { version: item.version + 1, value };
        item.version
    }
}

impl Replicated for Store {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, command: Command, _: &Entry) -> Result<u64, Fatal> {
        Ok(self.execute(command))
    }
}
