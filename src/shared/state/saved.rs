//! The content of a snapshot.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::shared::format::Text;

pub use super::claims::{Claim, SavedClaim};
pub use super::delays::SavedDelays;
pub use super::maps::{SavedMap, SavedMaps};
pub use super::origin::Origin;
pub use super::queues::SavedJob;
pub use super::revoked::SavedRevoked;
pub use super::timers::Timer;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    pub revision: u64,
    pub sessions: BTreeMap<Text, u64>,
    pub counters: BTreeMap<Text, i64>,
    pub maps: SavedMaps,
    pub jobs: Vec<SavedJob>,
    pub claims: Vec<SavedClaim>,
    pub delays: SavedDelays,
    pub origin: Origin,
    pub revoked: SavedRevoked,
}
