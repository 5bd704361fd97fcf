//! Decodes the commands that other nodes forward to a leader. This runs the program's code in the
//! event loop, so its time in each iteration is limited. Otherwise the heartbeats would be late.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::config::Config;
use crate::api::state_machine::CommandCheck;
use crate::cluster::CommandDecoder;

use super::access::decode_value;
use super::stopwatch::Stopwatch;

/// Contains the time since the first command of this iteration.
#[derive(Default)]
pub(super) struct ForwardedCheck(Arc<Mutex<Option<Stopwatch>>>);

impl ForwardedCheck {
    pub(super) fn decoder(&self, check: CommandCheck, config: &Config) -> CommandDecoder {
        let limit = Duration::from_micros(config.settings().election_timeout_us.0 / 5);
        let stopwatch = Arc::clone(&self.0);
        CommandDecoder(Arc::new(move |value, agreed| {
            let used = stopwatch.lock().get_or_insert_with(Stopwatch::start).roughly_elapsed();
            (used < limit).then(|| {
                let needed = decode_value(&check, value)?;
                agreed.refusal(needed).map_or(Ok(()), Err)
            })
        }))
    }

    pub(super) fn on_iteration(&self) {
        *self.0.lock() = None;
    }
}
