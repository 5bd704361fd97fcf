//! The program versions of the simulated nodes, and the checks of the version of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{Cluster, Failure};
use crate::sim::checker::{Property, PropertyResult, ensure};
use crate::types::ids::{Index, NodeId, Term};

use super::super::harness::SECOND;
use super::super::node::RunningNode;
use super::super::rng::micros;
use super::SimWorld;
use super::members::membership_in;

/// The version of the cluster never decreases, and rises only after all members have supported it.
pub(crate) const AGREED_VERSION: Property = Property {
    name: "Members Agree On The Version",
    source: "Config::program_version: the cluster agrees on the lowest version among all members",
};

/// Each entry has the version of the last membership before it.
pub(crate) const ENTRY_VERSION: Property = Property {
    name: "Entries Keep Their Version",
    source: "Entry::program_version is the same on all nodes, and also after a restart",
};

/// A node with an old program applies no newer entry, and fails. No other node fails.
pub(crate) const OLD_PROGRAMS_STOP: Property = Property {
    name: "Old Programs Stop",
    source: "Config::program_version: a node with a lower version stops with an error",
};

/// Minimum time from the start of a leader until it raises the version, in longest election timeouts.
const RISE_AFTER_TIMEOUTS: u64 = 30;
/// Maximum time for which a leader can miss that a member has stopped, without delays and pauses.
const MAX_UNNOTICED_US: u64 = 2 * SECOND;

#[derive(Default)]
pub(in crate::sim) struct Versions {
    /// The version with which each node starts next.
    pub(in crate::sim) installed: Vec<u32>,
    /// The version with which each node was last started.
    pub(in crate::sim) started: Vec<u32>,
    /// The highest version that was ever installed.
    pub(in crate::sim) newest: u32,
    /// When each node id last ran each version.
    ran_at: BTreeMap<(NodeId, u32), u64>,
    /// The highest version in any log so far.
    pub(in crate::sim) appended: u32,
    /// The entries that raise the version. If one is truncated, another one can follow.
    rises: BTreeSet<(Index, Term)>,
    /// The version of the cluster at each committed entry.
    committed: Vec<u32>,
}

impl Versions {
    pub(super) fn new(nodes: usize) -> Versions {
        Versions { installed: vec![0; nodes], started: vec![0; nodes], ..Versions::default() }
    }

    /// Returns the version of the cluster.
    pub(in crate::sim) fn agreed(&self) -> u32 {
        self.committed.last().copied().unwrap_or(0)
    }

    fn at(&self, index: Index) -> u32 {
        self.committed[..index.0 as usize].last().copied().unwrap_or(0)
    }
}

impl SimWorld {
    /// Checks the versions after a step of a node.
    pub(super) fn check_versions(&mut self, node_index: usize) -> PropertyResult {
        let versions = &mut self.env.versions;
        for (entry, _) in self.history.committed_entries().iter().skip(versions.committed.len()) {
            let old = versions.agreed();
            let new = membership_in(&entry.payload).map_or(old, |members| members.versions.program);
            ensure(&AGREED_VERSION, new >= old, || format!("version {new} follows {old}"))?;
            versions.committed.push(new);
        }
        let Some(running) = &self.nodes[node_index].running else { return Ok(()) };
        let (engine, cluster) = (&running.engine, running.engine.cluster());
        let own = versions.started[node_index];
        versions.ran_at.insert((cluster.raft().me().node_id, own), self.now);
        if let Some(entry) = engine.newest() {
            let (actual, expected) = (entry.program_version(), versions.at(Index(entry.index)));
            ensure(&ENTRY_VERSION, actual == expected, || {
                format!("entry {} has version {actual} instead of {expected}", entry.index)
            })?;
        }
        let (applied, known) =
            (versions.at(engine.applied()), versions.at(cluster.raft().commit_index()));
        let (agreed, has_failed) = (versions.agreed(), is_too_old(cluster));
        let is_correct = applied <= own && if has_failed { own < agreed } else { known <= own };
        ensure(&OLD_PROGRAMS_STOP, is_correct, || {
            format!(
                "supports version {own}, has applied {applied}, and knows that {known} is \
                 committed; the cluster has {agreed}; failed: {has_failed}"
            )
        })?;
        let latest = cluster.members().map_or(0, |members| members.versions.program);
        let is_new_rise = own_rise(cluster).is_some_and(|rise| versions.rises.insert(rise));
        if latest <= versions.appended && !is_new_rise {
            return Ok(());
        }
        versions.appended = versions.appended.max(latest);
        self.check_rise(running, latest)
    }

    /// Checks a membership that this node has just appended, and that raises the version.
    fn check_rise(&self, running: &RunningNode, version: u32) -> PropertyResult {
        let cluster = running.engine.cluster();
        let delays_us = self.network.longest_delay_us + 2 * micros(self.faults.max_pause);
        let since = self.now.saturating_sub(delays_us + MAX_UNNOTICED_US);
        for member in cluster.members().iter().flat_map(|members| &members.members) {
            let Some(node_id) = member.node_id else { continue };
            let mut runs = self.versions.ran_at.range((node_id, version)..=(node_id, u32::MAX));
            ensure(&AGREED_VERSION, runs.any(|(_, at)| *at >= since), || {
                format!("appended version {version}, which {} does not run", member.name)
            })?;
        }
        let is_bootstrap = self.versions.committed.first().is_none_or(|first| *first == version);
        let uptime_us = running.clock.shows(self.now).0;
        let wait_us = RISE_AFTER_TIMEOUTS * cluster.raft().config.election_timeout_us.1;
        ensure(&AGREED_VERSION, is_bootstrap || uptime_us >= wait_us, || {
            format!("appended version {version} only {uptime_us} µs after its start")
        })
    }
}

/// Returns the latest membership entry if this node has appended it as the current leader, and it
/// raises the version.
fn own_rise(cluster: &Cluster) -> Option<(Index, Term)> {
    let (index, latest) = cluster.memberships().at(cluster.raft().log().last_index())?;
    let is_own = cluster.raft().leads()
        && cluster.raft().log().term_at(index) == Some(cluster.raft().term());
    let (_, previous) = is_own.then(|| cluster.memberships().at(index.previous()))??;
    (latest.versions.program > previous.versions.program).then_some((index, cluster.raft().term()))
}

/// Returns whether the node has failed because it does not support the version of the cluster.
pub(super) fn is_too_old(cluster: &Cluster) -> bool {
    matches!(
        cluster.failure(),
        Some(Failure::UnsupportedVersions { .. } | Failure::TooOldToJoin { .. })
    )
}
