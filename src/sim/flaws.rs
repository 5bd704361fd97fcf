//! Flaws of the state machine of one node, for the tests of comparisons, repairs and doubts.

use std::sync::Arc;

use parking_lot::Mutex;

pub(crate) type SharedFlaws = Arc<Mutex<Flaws>>;

#[derive(Debug, Default)]
pub(crate) struct Flaws {
    /// Changes the digests, as another time zone does. The state stays correct.
    pub(crate) digest_salt: u64,
    /// A wrong part of the current state, or 0. It is below 128, and snapshots contain it.
    pub(crate) damage: u8,
    /// The first command from this index on causes this damage, once.
    pub(crate) next_damage: Option<(u64, u8)>,
    /// Each command causes this damage, so `apply` is not deterministic.
    pub(crate) lasting_damage: Option<u8>,
    /// Each command whose index is a multiple of this number has a doubtful error.
    pub(crate) doubt_interval: Option<u64>,
    /// Whether the last command had such an error.
    pub(super) has_doubt: bool,
    /// Whether a command has ever damaged the state.
    pub(super) was_damaged: bool,
}

impl Flaws {
    /// Returns whether a correct state may be replaced.
    pub(super) fn may_cause_repairs(&self) -> bool {
        self.digest_salt != 0 || self.doubt_interval.is_some()
    }

    pub(super) fn on_command(&mut self, index: u64) {
        let once = self.next_damage.take_if(|(from, _)| *from <= index);
        if let Some(damage) = self.lasting_damage.or(once.map(|(_, damage)| damage)) {
            self.damage = damage;
            self.was_damaged = true;
        }
        self.has_doubt = self.doubt_interval.is_some_and(|interval| index.is_multiple_of(interval));
    }
}
