//! Formats 1 and 2, which stored logs and snapshots contain. No other module knows them.
//!
//! ```text
//!   command          {"kontiki.shared":[1, KIND, [ARGUMENT, ...]]}
//!                    {"kontiki.shared":[2, KIND, {NAME: ARGUMENT, ...}]}
//!   nested enum      [KIND, {NAME: FIELD, ...}]
//!   reply            {"Ok": ANSWER} or {"Err": [REASON, TEXT]}
//! ```
//!
//! Format 2 has only added kinds, so each command has one of the two formats. A value is a string that
//! contains its JSON. `calls` reads commands, and writes their replies. `snapshot`
//! converts the state. This file has the rules for applying the commands.

mod calls;
mod snapshot;

use super::format::{Action, KeptBy, LEVEL, Refusal};

pub(super) use self::calls::{read_command, write_reply};
pub(super) use self::snapshot::{read_snapshot, write_snapshot};

/// The feature level at which all members read format 2, and write ticks on request.
const FORMAT_2_LEVEL: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OldFormat {
    One,
    Two,
}

/// The facts about a state that only the old formats need.
#[derive(Clone, Copy)]
pub(super) struct Past {
    /// The oldest format that can save the state. Nodes compare their states by its bytes, so all
    /// releases must choose the same one. It is `None` in a new cluster, and after the first command of
    /// the current format.
    pub format: Option<OldFormat>,
    has_ticks: bool,
}

impl Default for Past {
    fn default() -> Past {
        Past { format: Some(OldFormat::One), has_ticks: false }
    }
}

impl Past {
    pub const NONE: Past = Past { format: None, has_ticks: true };

    /// Records a command that is applied at this feature level, or refuses it like the nodes did that
    /// have applied it first.
    pub fn admit(
        &mut self,
        action: &Action,
        format: Option<OldFormat>,
        level: u32,
    ) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err((reason.to_string(), String::new()));
        let has_period = matches!(
            action,
            Action::Write { ttl_ms: Some(_), .. }
                | Action::Claim { holder: KeptBy::Lease { .. }, .. }
        );
        match format {
            // The leader has written ticks only with `tick_ms`, so a period might never have ended.
            Some(OldFormat::One) if has_period && !self.has_ticks && level < FORMAT_2_LEVEL => {
                return refuse("no_ticks");
            }
            Some(OldFormat::One) => {}
            Some(OldFormat::Two) if level >= FORMAT_2_LEVEL => self.needs_format_2(),
            None if level >= LEVEL.max(action.feature_level()) => *self = Past::NONE,
            // The node cannot refuse this command if an untyped state machine wraps this one. Older
            // nodes skip it then, so it must change nothing here.
            _ => return refuse("old_level"),
        }
        Ok(())
    }

    /// Returns whether the state may have content that the old formats cannot save.
    pub fn is_over(&self) -> bool {
        self.format.is_none()
    }

    pub fn on_tick(&mut self) {
        self.has_ticks = true;
    }

    pub fn on_restore(&mut self) {
        self.needs_format_2();
    }

    fn needs_format_2(&mut self) {
        self.format = self.format.and(Some(OldFormat::Two));
    }
}

/// Returns whether the client of a claim reports its start, and watches for its revocation.
pub(super) fn has_details(format: Option<OldFormat>) -> bool {
    format.is_none()
}

/// Returns whether the job of a claim with this label counts its attempts. Format 1 has neither.
pub(super) fn counts_attempts<T>(label: &Option<T>) -> bool {
    label.is_some()
}
