//! Raises the versions of the cluster after a rolling upgrade, and stops a node that does not
//! support them. The rules are in `types::membership::versions`.
//!
//! A rise closes the way back, so the new program must have worked before. A member reports in a
//! comparison only after it has restored its state and applied the log, which proves this.

use crate::cluster::context::{Context, MOVED_AFTER_TIMEOUTS, Memberships};
use crate::cluster::peers::Peer;
use crate::cluster::peers::versions::{allowed_versions, check_versions, common_versions};
use crate::types::ids::{Index, Time};
use crate::types::membership::versions::{ClusterVersions, MIN_FEATURE_LEVEL};
use crate::types::membership::{Member, Membership};

/// Time for which all members must support higher versions before the leader raises those of the
/// cluster, as a multiple of the longest election timeout. It is longer than the time for which a
/// stopped member still counts as running.
const RAISE_AFTER_TIMEOUTS: u64 = 3 * MOVED_AFTER_TIMEOUTS;

/// The versions that a leader is about to raise.
#[derive(Clone, Debug, Default)]
pub struct VersionRaise {
    /// Higher versions that all members support, and since when.
    supported_versions: Option<(ClusterVersions, Time)>,
    trial: Trial,
    /// The members that are silent, or lack the versions of this node, while the cluster has lower ones.
    blockers: Vec<String>,
    /// When to warn of the blockers, unless they change before.
    warn_at: Option<Time>,
}

/// The comparison before a rise.
#[derive(Clone, Debug, Default)]
enum Trial {
    #[default]
    NotDue,
    /// It must start after this entry. These members have differed or not reported in the last one.
    Needed {
        after: Index,
        failed: Vec<String>,
    },
    Passed,
}

impl VersionRaise {
    pub fn comparison_needed_after(&self) -> Option<Index> {
        match self.trial {
            Trial::Needed { after, .. } => Some(after),
            Trial::NotDue | Trial::Passed => None,
        }
    }

    /// Records the members that have differed or not reported in the comparison at `index`.
    pub fn on_compared(&mut self, index: Index, failed: Vec<String>) {
        if let Some(after) = self.comparison_needed_after().filter(|after| index > *after) {
            self.trial =
                if failed.is_empty() { Trial::Passed } else { Trial::Needed { after, failed } };
        }
    }

    pub fn blockers(&self) -> &[String] {
        &self.blockers
    }

    /// Finds the members that prevent a rise, and warns once if they stay the same.
    pub fn find_blockers(&mut self, cx: &mut Context, now: Time) {
        let Some(members) = cx.members() else { return };
        let own = members.versions.raised(allowed_versions(cx));
        let blocks = |member: &&Member| {
            let others = member.node_id.filter(|it| *it != cx.raft.me().node_id);
            others.is_some_and(|node_id| {
                cx.peers.by_node_id(node_id).is_none_or(|peer| !peer.supports(own))
                    || !cx.peers.is_heard(&member.name, now)
            }) || matches!(&self.trial, Trial::Needed { failed, .. } if failed.contains(&member.name))
        };
        let candidates = if own == members.versions { &[] } else { &members.members[..] };
        let blockers = Vec::from_iter(candidates.iter().filter(blocks).map(|it| it.name.clone()));
        if blockers != self.blockers {
            let wait_us = RAISE_AFTER_TIMEOUTS * cx.config.raft.election_timeout_us.1;
            self.warn_at = (!blockers.is_empty()).then(|| now.plus(wait_us));
            self.blockers = blockers;
        } else if self.warn_at.take_if(|at| *at <= now).is_some() {
            cx.warn(format!(
                "cannot raise the cluster to program version {} and feature level {}, because these \
                 members are older, do not answer, or lack the state of the others: {}. Upgrade, start \
                 or remove them",
                own.program,
                own.features,
                blockers.join(", ")
            ));
        }
    }

    /// Returns a membership with higher versions if all members have supported these for some time.
    /// A member that was just stopped still counts with its last versions, but may return with
    /// others. An outdated feature level rises without this wait.
    pub fn next_membership(&mut self, cx: &mut Context, now: Time) -> Option<Membership> {
        let members = Memberships::of(&cx.raft).current()?;
        // No member has to agree, because this node ignores the peers that lack the level.
        if members.versions.is_outdated() {
            let lowest = ClusterVersions { features: MIN_FEATURE_LEVEL, ..members.versions };
            let next = Membership { versions: members.versions.raised(lowest), ..members.clone() };
            cx.trace_step(|| format!("raises the feature level to {}", next.versions.features));
            return Some(next);
        }
        // Usually, the cluster already uses the highest versions of this node.
        if members.versions.raised(cx.config.versions.highest()) == members.versions {
            return None;
        }
        // Another instance uses the name of a member. Decide when it is known which one is running.
        let node_ids = members.members.iter().filter_map(|member| member.node_id);
        let mut peers = node_ids.filter_map(|node_id| cx.peers.by_node_id(node_id));
        if peers.clone().any(Peer::is_claimed) {
            return None;
        }
        // A silent member may return with other versions.
        let are_running = peers.all(|peer| cx.peers.is_heard(&peer.node.name, now));
        let lowest = common_versions(cx, members, now).filter(|_| are_running);
        let versions = lowest.map(|lowest| members.versions.raised(lowest));
        let versions = versions.filter(|versions| *versions != members.versions);

        let Some(versions) = versions else {
            self.supported_versions = None;
            self.trial = Trial::NotDue;
            return None;
        };
        let since = match self.supported_versions {
            Some((supported, since)) if supported == versions => since,
            _ => {
                self.trial = Trial::NotDue;
                now
            }
        };
        self.supported_versions = Some((versions, since));
        let is_due =
            now.since(since) >= RAISE_AFTER_TIMEOUTS * cx.config.raft.election_timeout_us.1;
        if is_due && matches!(self.trial, Trial::NotDue) {
            self.trial = match cx.config.has_machine {
                true => Trial::Needed { after: cx.raft.log().last_index(), failed: Vec::new() },
                false => Trial::Passed,
            };
        }
        // A member that has just been stopped may return with the old program.
        let mut followers = cx.raft.leader_state()?.progress().keys();
        if matches!(self.trial, Trial::Passed)
            && followers.all(|member| cx.raft.is_in_contact(*member, now))
        {
            let next = Membership { versions, ..members.clone() };
            cx.trace_step(|| {
                let ClusterVersions { features, program } = versions;
                format!(
                    "all members support feature level {features} and program version {program}"
                )
            });
            return Some(next);
        }
        None
    }
}

/// Stops this node if the cluster uses versions that it does not support.
pub fn check_committed_versions(cx: &mut Context) {
    if let Some((_, members)) = cx.memberships().at(cx.raft.commit_index()) {
        check_versions(cx, members.versions);
    }
}
