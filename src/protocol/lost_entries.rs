//! Followers that have lost acknowledged entries, for example because their virtual machine was
//! reset to an older state.
//!
//! Such a follower may have lost its votes as well, so it is replaced like a node without a log:
//! the leader notifies it at each heartbeat, and the follower starts over with a new node id. Until
//! the replacement is committed, the leader needs a majority of the current voters without the
//! follower. If there is none, the replacement would stop the cluster. In this case, the follower
//! keeps its log and receives the entries again.
//!
//! The leader can change its decision until the follower gives up its log. If another voter fails
//! just after the last confirmation, a cluster of three stops until that voter returns. The leader
//! also cannot detect a hung disk that has nothing to write.

use crate::ids::{Index, NodeId, Time};
use crate::membership::conf_change::SLOW_DISK_TIMEOUTS;
use crate::protocol::message::{LogLost, Message};
use crate::raft::StepError;
use crate::raft::progress::LostEntries;

use super::{Failure, ObsoleteLog, Protocol};

impl Protocol {
    /// Handles a notice of the current leader. It could be outdated or forged, so the leader has to
    /// confirm its decision before this node gives up its log (`disputes`).
    pub(super) fn on_log_lost(
        &mut self,
        from: NodeId,
        m: LogLost,
        now: Time,
    ) -> Result<(), StepError> {
        if !self.follows(from, m.term) {
            return Ok(());
        }
        let reason = ObsoleteLog::EntriesLost { leader: self.name_of(from), index: m.index };
        self.dispute(Failure::LogObsolete(reason), &[from], now);
        Err(StepError::Disputed)
    }

    /// Returns whether this node leads, the member has lost acknowledged entries, and the other
    /// voters can replace it.
    pub(super) fn replaces_lost_log(&self, member: NodeId, now: Time) -> bool {
        let lost = self.leader_state().and_then(|leader| leader.progress().get(&member)?.lost());
        // A voter whose disk hangs still answers heartbeats, but lacks the latest entries.
        lost.is_some_and(|lost| self.is_stored_by_majority(lost.leader_last_index, lost, now))
    }

    /// Returns whether a majority has the log up to `index`, and has answered since the detection.
    fn is_stored_by_majority(&self, index: Index, lost: LostEntries, now: Time) -> bool {
        self.members().is_some_and(|it| self.reaches_majority(it, index, lost.detected_at, now))
    }

    /// Returns when the leader stops waiting for a majority without the follower.
    fn resends_at(&self, lost: LostEntries, now: Time) -> Time {
        let has_answers = self.is_stored_by_majority(Index(0), lost, now);
        let timeouts = if has_answers { SLOW_DISK_TIMEOUTS } else { 1 };
        lost.detected_at.plus(timeouts * self.config.raft.election_timeout_us.1)
    }

    /// Replaces the followers that have lost acknowledged entries, or sends the entries again.
    pub(super) fn replace_lost_logs(&mut self, now: Time) {
        let Some(leader) = self.leader_state() else { return };
        let losses =
            leader.progress().iter().filter_map(|(member, it)| Some((*member, it.lost()?)));
        for (member, lost) in losses.collect::<Vec<_>>() {
            let name = self.name_of(member);
            if self.replaces_lost_log(member, now) {
                let (term, index) = (self.term(), lost.acknowledged);
                self.send(member, Message::LogLost(LogLost { term, index }));
            } else if now > self.resends_at(lost, now) {
                let last_index = self.log().last_index();
                if let Some(leader) = self.raft.leader_state_mut() {
                    leader.resend_lost_entries(member, last_index);
                }
                self.warn(format!(
                    "{name} receives its lost entries again and keeps its log, because there is \
                     no majority without it"
                ));
            }
        }
    }
}
