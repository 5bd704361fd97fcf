//! The status that the thread of a node publishes, and that all other threads read.

use std::mem;
use std::time::Duration;

use crate::api::entry::Entry;
use crate::api::status::{Role, Status};
use crate::raft::PersistedState;
use crate::runtime::clock::Moment;
use crate::types::ids::{ClusterId, NodeId};

/// A `Status` without its durations, and the moments from which `read` computes them. So the ages
/// also grow while the thread of the node hangs.
#[derive(Debug)]
pub(crate) struct Published {
    pub(crate) status: Status,
    pub(crate) moments: Moments,
    pub(crate) cluster: Option<ClusterId>,
    /// The node id of `Status::voted_for`.
    pub(crate) vote: Option<NodeId>,
    /// See `Engine::is_readable`.
    pub(crate) is_readable: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Moments {
    pub(crate) quorum_at: Option<Moment>,
    /// A time at which this node was still up with `Status::fencing_token`.
    pub(crate) confirmed_at: Option<Moment>,
    /// From this time on, the cluster may have marked this node down.
    pub(crate) token_expires_at: Option<Moment>,
    /// Since when entries have been waiting without any new commit. `None` if no entry is waiting.
    pub(crate) commit_stalled_at: Option<Moment>,
    /// Since when the thread of the state machine has been working without a result.
    pub(crate) machine_busy_at: Option<Moment>,
    /// The state contains everything that was committed before this time.
    pub(crate) state_fresh_at: Option<Moment>,
    pub(crate) election_at: Option<Moment>,
    /// The contacts with `Status::members`, in their order. Empty until the event loop runs.
    pub(crate) contacts: Vec<PublishedContact>,
}

#[derive(Debug, Default)]
pub(crate) struct PublishedContact {
    /// Whether the member is this node.
    pub(crate) is_own: bool,
    /// Time of the last message from the member.
    pub(crate) heard_at: Option<Moment>,
    /// From when on the member is suspected, unless the status changes before.
    pub(crate) suspected_at: Option<Moment>,
}

impl Published {
    pub(crate) fn empty() -> Published {
        Published {
            status: Status::empty(),
            moments: Moments::default(),
            cluster: None,
            vote: None,
            is_readable: false,
        }
    }

    /// Publishes this entry if it is newer than the published one. A restarted node applies its log
    /// again, and must not publish older entries.
    pub(crate) fn publish_entry(&mut self, entry: Option<&Entry>) {
        let published_index = self.status.entry.as_ref().map(|entry| entry.index);
        if entry.map(|entry| entry.index) > published_index {
            self.status.entry = entry.cloned();
        }
    }

    /// Publishes the saved state of a node that is about to start. Its event loop publishes the
    /// rest.
    pub(crate) fn reset_to(&mut self, saved: &PersistedState) {
        let old = mem::replace(self, Published::empty()).status;
        let status = &mut self.status;
        status.role = saved.role();
        status.term = saved.hard.term.0;
        status.node_id = saved.node_id.0;
        status.last_index = saved.log.last_index().0;
        status.members = old.members;
        clear_replication(status);
        // Otherwise, these values belong to an earlier log.
        if saved.hard.cluster.is_some() && saved.node_id.0 == old.node_id {
            status.entry = old.entry;
            status.commit_index = old.commit_index;
            status.program_version = old.program_version;
        }
    }

    /// Returns the status with its current durations.
    pub(crate) fn read(&self, is_running: bool) -> Status {
        let (mut status, moments) = (self.status.clone(), &self.moments);
        // Read the clock last. If the process is suspended before this line, all ages include the
        // pause.
        let now = Moment::now();
        let age = |moment: Option<Moment>| moment.map(|at| now.since(at));
        status.fencing_token.take_if(|_| moments.token_expires_at.is_some_and(|at| at <= now));
        status.quorum_ago = age(moments.quorum_at);
        status.state_age = age(moments.state_fresh_at);
        status.details.machine_busy_for = age(moments.machine_busy_at);
        for (member, contact) in status.members.iter_mut().zip(&moments.contacts) {
            member.heard_ago = contact.is_own.then_some(Duration::ZERO).or(age(contact.heard_at));
            member.suspected = is_running && contact.suspected_at.is_some_and(|at| at <= now);
        }
        if is_running {
            status.commit_stalled_for = age(moments.commit_stalled_at);
            status.election_in = moments.election_at.map(|at| at.since(now));
        } else {
            status.role = Role::Stopped;
            status.leader = None;
            status.fencing_token = None;
            status.waiting_for.clear();
            status.details.needs_operator = false;
            clear_replication(&mut status);
        }
        status
    }
}

/// Clears the fields that only a running leader has.
fn clear_replication(status: &mut Status) {
    for member in &mut status.members {
        (member.lag_entries, member.round_trip) = (None, None);
    }
}
