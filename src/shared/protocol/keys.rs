//! The keys that a client holds or has lost. An ordinary write to a lost key would create a key that
//! never ends, or overwrite the value of its next holder.

use std::collections::BTreeMap;

use crate::shared::error::Loss;
use crate::shared::format::{ClaimId, MAX_CLAIMS, Text};

#[derive(Default)]
pub struct HeldKeys(BTreeMap<(Text, Text), Result<ClaimId, Loss>>);

impl HeldKeys {
    /// Returns the claim of the last guard, or its loss if the program has dropped it.
    pub fn get(&self, map: &Text, key: &Text) -> Option<Result<ClaimId, Loss>> {
        self.0.get(&(map.clone(), key.clone())).copied()
    }

    pub fn forget(&mut self, map: &Text, key: &Text) {
        self.0.remove(&(map.clone(), key.clone()));
    }

    pub fn forget_prefix(&mut self, map: &Text, prefix: &str) {
        self.0.retain(|(name, key), _| name != map || !key.starts_with(prefix));
    }

    pub fn on_started(&mut self, key: (Text, Text), id: ClaimId) {
        if self.0.len() >= 2 * MAX_CLAIMS {
            self.0.retain(|_, claim| claim.is_ok());
        }
        self.0.insert(key, Ok(id));
    }

    /// Records that the program no longer has the guard.
    pub fn on_ended(&mut self, key: &(Text, Text), id: ClaimId, loss: Loss) {
        match self.0.get_mut(key) {
            Some(claim) if *claim == Ok(id) && loss != Loss::Ended => *claim = Err(loss),
            Some(claim) if *claim == Ok(id) => _ = self.0.remove(key),
            _ => {}
        }
    }
}
