//! Followers that have lost acknowledged entries, for example because their virtual machine was
//! reset to an older state.
//!
//! Such a follower may have lost its votes as well, so it is replaced like a node without a log:
//! the leader notifies it at each heartbeat, and the follower starts over with a new node id. Until
//! the replacement is committed, the leader needs a majority of the current voters without the
//! follower. If there is none, the replacement would stop the cluster. In this case, the follower
//! receives the entries again and remains a voter.
//!
//! The leader can change its decision until the follower gives up its log. If another voter fails
//! just after the last confirmation, a cluster of three has to wait for its return.

use crate::ids::{NodeId, Time};
use crate::protocol::message::{LogLost, Message};
use crate::raft::StepError;
use crate::raft::progress::Progress;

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
        let Some((leader, members)) = self.leader_state().zip(self.members()) else { return false };
        let lost = leader.progress().get(&member).and_then(Progress::lost);
        // A voter whose disk hangs still answers heartbeats, but lacks the latest entries.
        lost.is_some_and(|lost| {
            let recently = Time(now.0.saturating_sub(leader.max_silence_us()));
            self.reaches_majority(members, lost.leader_last_index, lost.detected_at.max(recently))
        })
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
            } else if now.since(lost.detected_at) > self.config.raft.election_timeout_us.1 {
                let last_index = self.log().last_index();
                if let Some(leader) = self.raft.leader_state_mut() {
                    leader.resend_lost_entries(member, last_index);
                }
                self.warn(format!(
                    "{name} receives its lost entries again and remains a voter, because there is \
                     no majority without it"
                ));
            }
        }
    }
}
