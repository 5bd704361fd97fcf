//! Permits: a requested configuration change is carried out at most once.
//!
//! A datagram may arrive late or twice. A late copy of "remove d" must have no effect after d was
//! added again, even if the leader has changed. So a leader carries out a request only with a
//! permit that it issued itself:
//!
//! ```text
//!   node                                    leader of term 5
//!     remove d                        ──►
//!                                     ◄──   permit 1 of term 5, at log index 40
//!     remove d, with this permit      ──►   uses up the permit, carries out the request
//!                                     ◄──   done
//! ```
//!
//! A permit is valid only once, and only for the leader that issued it. A refusal is final. The
//! leader keeps its newest permits in memory, and older ones are invalid. It has room for all
//! changes that the members may send at the same time. Otherwise each new permit could displace one
//! that is still needed, and no change would ever be decided.
//!
//! If the reply is lost or the leader fails, the node sends the request again with the same permit.
//! A leader that does not accept the permit finds out whether the request was carried out. Each
//! membership in the log names the requests that caused the last changes
//! ([`ConfChangeHistory`](crate::types::membership::ConfChangeHistory)):
//!
//! - If the history contains the request, it was carried out.
//! - If it contains all changes since the permit, but not the request, the request was not carried
//!   out, and never will be with this permit. The node gets a new permit.
//! - If it does not reach back to the permit, because too many changes followed, the outcome is
//!   unknown.
//!
//! A leadership transfer does not change the membership, so it is not in the history. It succeeded
//! if its target is the leader now. It failed if the leader that issued the permit is still the
//! leader, and has asked no voter to lead for this permit or a later one. Otherwise the outcome is
//! unknown, and the transfer is not repeated: it might undo a later one.

use std::collections::VecDeque;

use crate::cluster::wire::message::{ConfChangeReply, Permit};
use crate::types::ids::{Index, NodeInstance, Term};
use crate::types::membership::MAX_MEMBERS;

/// Maximum number of undecided changes that a node sends to the leader.
pub const MAX_CHANGES_PER_NODE: usize = 16;
/// Maximum number of permits that are valid at the same time.
const MAX_OPEN: usize = MAX_CHANGES_PER_NODE * MAX_MEMBERS;
/// Number of replies that are kept in case they are lost.
const MAX_REPLIES: usize = 16;

/// The permits that a leader has issued, and its last replies.
#[derive(Clone, Debug, Default)]
pub struct Permits {
    issued: u64,
    open: VecDeque<(NodeInstance, u64, Permit)>,
    replies: VecDeque<(NodeInstance, ConfChangeReply)>,
}

impl Permits {
    /// Returns the valid permit of a request, or issues a new one. `last_index` is the end of the
    /// log.
    pub fn issue(&mut self, from: NodeInstance, id: u64, term: Term, last_index: Index) -> Permit {
        let is_same =
            |(sender, request, _): &&(NodeInstance, u64, Permit)| (*sender, *request) == (from, id);
        if let Some((_, _, permit)) = self.open.iter().find(is_same) {
            return *permit;
        }
        self.issued += 1;
        let permit = Permit { term, number: self.issued, last_index };
        if let Some((_, _, previous)) = self.open.back() {
            assert!(previous.term == term, "{previous:?} is still valid in term {term}");
            assert!(previous.last_index <= last_index, "{permit:?} after {previous:?}");
        }
        if self.open.len() == MAX_OPEN {
            self.open.pop_front();
        }
        self.open.push_back((from, id, permit));
        permit
    }

    /// Uses up the permit of a request. Returns false if it is not valid.
    pub fn take(&mut self, from: NodeInstance, id: u64, permit: Permit) -> bool {
        let position = self.open.iter().position(|open| *open == (from, id, permit));
        position.and_then(|position| self.open.remove(position)).is_some()
    }

    /// Keeps a reply in case it is lost.
    pub fn keep_reply(&mut self, from: NodeInstance, reply: ConfChangeReply) {
        if self.replies.len() == MAX_REPLIES {
            self.replies.pop_front();
        }
        self.replies.push_back((from, reply));
    }

    /// Returns the reply to a request that was sent with this permit.
    pub fn reply(&self, from: NodeInstance, id: u64, permit: Permit) -> Option<&ConfChangeReply> {
        let is_same = |(sender, reply): &&(NodeInstance, ConfChangeReply)| {
            (*sender, reply.id, reply.permit) == (from, id, Some(permit))
        };
        self.replies.iter().rev().find(is_same).map(|(_, reply)| reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permit_is_valid_once_and_for_one_request() {
        let mut permits = Permits::default();
        let (from, other) = (
            NodeInstance::default(),
            NodeInstance { boot_id: crate::types::ids::BootId(1), ..NodeInstance::default() },
        );
        let permit = permits.issue(from, 1, Term(2), Index(3));
        assert_eq!(permits.issue(from, 1, Term(2), Index(9)), permit, "the first one was lost");
        assert!(!permits.take(from, 2, permit) && !permits.take(other, 1, permit));
        assert!(permits.take(from, 1, permit));
        assert!(!permits.take(from, 1, permit));
        assert_ne!(permits.issue(from, 1, Term(2), Index(3)), permit);
    }

    #[test]
    fn the_number_of_open_permits_is_limited() {
        let mut permits = Permits::default();
        let first = permits.issue(NodeInstance::default(), 0, Term(2), Index(3));
        for id in 1..=MAX_OPEN as u64 {
            permits.issue(NodeInstance::default(), id, Term(2), Index(3));
        }
        assert_eq!(permits.open.len(), MAX_OPEN);
        assert!(!permits.take(NodeInstance::default(), 0, first));
    }
}
