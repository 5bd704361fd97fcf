//! Handles the notices that this node was removed.
//!
//! A node is *removed* if the committed membership lists it as a former member, or if another node
//! notifies it (`peers::former_members`). It then starts no elections and sends no client requests
//! to the leader.

use crate::cluster::context::{Context, members_in};
use crate::cluster::diagnostics::trace::{TraceEvent, TraceLevel};
use crate::cluster::wire::message::RemovedNotice;
use crate::types::ids::{Index, Time};
use crate::types::role::Role;

/// The reports of other nodes about the removal of this node.
#[derive(Clone, Debug, Default)]
pub struct Removal {
    /// The latest notice. It becomes invalid when this node is added again.
    pub(in crate::cluster) notice: Option<RemovedNotice>,
    /// Whether the current removal was logged.
    is_logged: bool,
}

impl Removal {
    /// Handles a notice. Returns whether it changes this node from a member to a removed node.
    pub fn on_removed(&mut self, cx: &mut Context, notice: RemovedNotice, now: Time) -> bool {
        let was_removed = cx.raft.is_removed();
        let is_active = cx.raft.leader().is_some()
            || matches!(cx.raft.role(), Role::PreCandidate | Role::Candidate);
        self.notice = self.notice.max(Some(notice));
        self.update_removal(cx);
        let is_new = !was_removed && cx.raft.is_removed();
        if is_new && is_active {
            cx.raft.step_down("was removed", now);
        }
        is_new
    }

    /// Passes the effect of the latest notice to the algorithm. Called after each step, because the
    /// effect depends on the log and the commit index.
    pub fn update_removal(&self, cx: &mut Context) {
        if let Some(notice) = self.notice {
            cx.raft.environment_mut().is_removed = is_notice_valid(cx, notice);
        }
    }

    /// Logs the removal of this node once.
    pub fn trace_removal(&mut self, cx: &mut Context) {
        let is_removed = cx.raft.is_removed();
        let was_logged = std::mem::replace(&mut self.is_logged, is_removed);
        if is_removed && !was_logged {
            let notice_index = self.notice.map_or(Index(0), |notice| notice.index);
            let index = notice_index.max(cx.raft.confs().current_index());
            cx.trace(TraceLevel::Changes, || TraceEvent::Removed(index));
        }
    }
}

/// Returns whether the notice still applies. A later membership overrides it, unless that
/// membership can never be committed.
fn is_notice_valid(cx: &Context, notice: RemovedNotice) -> bool {
    let Some(members) = cx.members() else { return false };
    let members_index = cx.raft.confs().current_index();
    let is_newest = notice.index > members_index
        || notice.index == members_index && !members.is_member(cx.raft.me().node_id);
    is_newest || contradicts_latest_membership(cx, notice)
}

/// Returns whether a notice proves that the latest membership in the log will never be
/// committed. That membership is later than the notice, and may contain this node again.
fn contradicts_latest_membership(cx: &Context, notice: RemovedNotice) -> bool {
    let members_index = cx.raft.confs().current_index();
    let has_other_entry =
        notice.index > cx.raft.commit_index() && !entry_removes_self(cx, notice.index);
    // The terms of committed entries never decrease.
    let has_older_term = members_index > cx.raft.commit_index()
        && cx.raft.log().term_at(members_index).is_some_and(|term| term < notice.commit_term);
    has_other_entry || has_older_term
}

/// Returns whether the entry at `index` contains a membership without this node.
fn entry_removes_self(cx: &Context, index: Index) -> bool {
    let members = cx.raft.log().entry(index).and_then(members_in);
    members.is_some_and(|members| !members.is_member(cx.raft.me().node_id))
}
