//! Detects that a follower has lost entries that it had acknowledged. The paper assumes that this
//! cannot happen. `protocol::lost_entries` decides how to continue.

use crate::ids::{Index, Time};

use super::{Progress, ProgressState};

/// Describes a follower that has lost acknowledged entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct LostEntries {
    /// The last entry that the follower had acknowledged.
    pub acknowledged: Index,
    /// When the leader detected the loss, and the end of its log at this time.
    pub detected_at: Time,
    pub leader_last_index: Index,
}

/// Records that a rejection has contradicted an acknowledgement. It may only have been delayed.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct SuspectedLoss {
    acknowledged: Index,
    /// All messages with higher numbers were sent after the acknowledgement.
    last_seq: u64,
}

impl Progress {
    /// Returns the last entry that the follower had acknowledged, if its rejection of the append
    /// `seq` proves that it lost acknowledged entries. `agrees_to` is the last index at which its
    /// log can agree with the leader's.
    ///
    /// This requires that the append was sent after the acknowledgement.
    pub fn lost_entries(&self, seq: u64, agrees_to: Index) -> Option<Index> {
        let refused = match &self.state {
            ProgressState::Probe { in_flight } => in_flight.filter(|sent| sent.seq == seq),
            ProgressState::Replicate(inflights) => inflights.find(seq),
            ProgressState::Snapshot(_) | ProgressState::Lost(..) => return None,
        };
        let suspected = self.suspected_loss.filter(|it| seq > it.last_seq);
        let acknowledged =
            refused.map(|sent| sent.acknowledged).or(suspected.map(|it| it.acknowledged));
        acknowledged.filter(|index| agrees_to < *index)
    }

    /// Handles a rejection that proves no loss. On a slow path, the leader repeats each append before
    /// its rejection arrives, and so forgets when it was sent. A second contradiction is then the
    /// proof, if it answers an append after `last_seq`, the leader's latest message.
    pub fn suspect_loss(&mut self, agrees_to: Index, last_seq: u64) {
        let is_new = self.suspected_loss.is_none_or(|it| it.acknowledged < self.match_index);
        if agrees_to < self.match_index && is_new {
            self.suspected_loss = Some(SuspectedLoss { acknowledged: self.match_index, last_seq });
        }
    }

    /// Ends the suspicion if the reply to the heartbeat `seq` shows that the follower has the entries.
    pub(super) fn end_disproved_suspicion(&mut self, seq: u64, verified: Index) {
        self.suspected_loss.take_if(|it| seq > it.last_seq && verified >= it.acknowledged);
    }

    #[cfg(test)]
    pub fn forget_suspected_loss(&mut self) {
        self.suspected_loss = None;
    }

    /// Records that the follower lost acknowledged entries. Its later replies about its log are
    /// ignored.
    pub fn become_lost(&mut self, lost: LostEntries) {
        let index = lost.acknowledged;
        assert!(index <= self.match_index, "entry {index} was never acknowledged");
        self.forget_acknowledged(Index(0));
        self.state = ProgressState::Lost(lost);
    }

    /// Starts over with a follower that lost acknowledged entries. The next probe finds out where
    /// its log agrees with the leader's, which ends at `last_index`.
    pub fn forget_acknowledged(&mut self, last_index: Index) {
        (self.match_index, self.suspected_loss) = (Index(0), None);
        self.unanswered = 0;
        self.become_probe(last_index.next());
    }

    /// Returns up to which index the follower lost entries, and when this was detected.
    pub fn lost(&self) -> Option<LostEntries> {
        match self.state {
            ProgressState::Lost(lost) => Some(lost),
            _ => None,
        }
    }
}
