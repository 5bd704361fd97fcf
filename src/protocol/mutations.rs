//! Planted bugs, as in `raft::mutations`.

use crate::liveness::detector::FailureDetector;

use super::outbox::MAX_AWAITING_WRITE;
use super::{Failure, Protocol};

impl Protocol {
    /// Forgets which members are up.
    pub fn bug_forgets_liveness(&mut self) {
        self.liveness = Default::default();
    }

    /// Calls a planted bug of the failure detector.
    pub fn bug_in_detector(&mut self, bug: fn(&mut FailureDetector)) {
        if let Some(duties) = &mut self.duties {
            bug(&mut duties.detector);
        }
    }

    /// Stops a leader although safety is not violated.
    pub fn bug_reports_false_violation(&mut self) {
        if self.leads() {
            self.failure = Some(Failure::TermsExhausted);
        }
    }

    /// Keeps more messages that wait for the disk than the limit allows.
    pub fn bug_keeps_all_awaiting_messages(&mut self) {
        let waiting = &mut self.outbox.awaiting_write;
        if let Some(first) = waiting.front().cloned() {
            waiting.extend(std::iter::repeat_n(first, MAX_AWAITING_WRITE.get()));
        }
    }
}
