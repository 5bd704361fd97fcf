//! The sessions of this node, and the outcomes of its own requests.

use std::collections::VecDeque;

use crate::api::reply::RawReply;
use crate::types::ids::{Index, NodeInstance};
use crate::types::limit::Limit;

/// Number of own sessions to remember.
const MAX_OWN_SESSIONS: Limit<usize> = Limit::new(64, 1..=2);

/// The outcome of a request that this node sent since its last start.
#[derive(Clone, Debug)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) enum SessionOutcome {
    /// This node has a session. It may have been opened by an earlier request.
    Opened { session: Index },
    /// The command was applied. If its request id was applied before, this is the reply to the
    /// first command with that id.
    Replied {
        session: Index,
        /// The sequence number of the command.
        seq: u64,
        reply: RawReply,
    },
    /// The command is never applied, because the other command in the entry `first` has its id.
    IdInUse { session: Index, seq: u64, first: Index },
    /// The entry was not applied, because its predecessor is missing, its sequence number is too far
    /// above the floor, or its id may have been forgotten. A later entry with the same number may
    /// still be applied.
    Refused {
        session: Index,
        /// The sequence number of the command.
        seq: u64,
        /// The entry.
        index: Index,
        /// Whether its id may have been forgotten.
        is_late: bool,
    },
    /// A renewal has raised the floor just above a command that was not applied, and never will be.
    /// If the command is pending, the leader has refused it (`operation::refusal`).
    Skipped { session: Index, seq: u64 },
    /// The session has expired. Its commands without an earlier `Replied` are not applied any more.
    /// Reported when the session expires, and again for each later command of it.
    Expired {
        session: Index,
        /// Whether each applied command of the session, from its floor on, was reported as
        /// `Replied`. All others then have no effect, now or later. This is true if the session has
        /// expired in the entry that was just applied. Earlier snapshots hide no command, because
        /// they contain the replies of the session.
        has_all_replies: bool,
    },
}

pub(super) struct OwnSessions {
    instance: NodeInstance,
    /// The sessions that were last reported as `Opened`, newest first, at most `MAX_OWN_SESSIONS`.
    /// A late command of one of them is recognized as this node's own.
    opened: VecDeque<Index>,
}

impl OwnSessions {
    pub(super) fn new(instance: NodeInstance) -> OwnSessions {
        OwnSessions { instance, opened: VecDeque::new() }
    }

    pub(super) fn instance(&self) -> NodeInstance {
        self.instance
    }

    pub(super) fn oldest_first(&self) -> impl Iterator<Item = Index> {
        self.opened.iter().rev().copied()
    }

    pub(super) fn newest(&self) -> Option<Index> {
        self.opened.front().copied()
    }

    pub(super) fn report_opened(&mut self, session: Index, outcomes: &mut Vec<SessionOutcome>) {
        if !self.opened.contains(&session) {
            self.opened.truncate(MAX_OWN_SESSIONS.get() - 1);
            self.opened.push_front(session);
        }
        outcomes.push(SessionOutcome::Opened { session });
    }

    /// Reports the end of a session if it belongs to this node.
    pub(super) fn report_expired(
        &self,
        session: Index,
        has_all_replies: bool,
        outcomes: &mut Vec<SessionOutcome>,
    ) {
        if self.opened.contains(&session) {
            outcomes.push(SessionOutcome::Expired { session, has_all_replies });
        }
    }
}
