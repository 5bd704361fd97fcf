//! Warnings about problems that a person has to solve. While a problem lasts, it is logged only
//! once:
//!
//! - Too few of the other nodes answer: three seconds after the first start, and after ten seconds
//!   without a majority. The warning contains every address at which they were tried.
//! - A majority has lost its logs.
//! - The config forbids the bootstrap, and no cluster adds this node.
//! - Replies take longer than the election timeout.
//! - The config file differs from the membership, or contradicts the files of other nodes: it names
//!   other voters or another cluster, or its settings are incompatible.
//! - Another node supports none of the protocol versions of this node.

use crate::cluster::peers::Peer;
use crate::cluster::peers::settings::Settings;
use crate::types::ids::Time;
use crate::types::membership::{Member, MemberRole, Membership};

use crate::cluster::trace::{BootstrapWait, TraceEvent, TraceLevel};

use super::Cluster;
use super::memberships::Memberships;

/// Time after which a node that waits for the bootstrap warns, in microseconds.
const FIRST_START_WARNING_US: u64 = 3_000_000;
/// Time without a majority after which a member warns, in microseconds.
const NO_MAJORITY_WARNING_US: u64 = 10_000_000;
/// Time without a leader after which a node that starts no elections checks whether a majority has
/// lost its logs, in microseconds.
const LOST_VOTERS_WARNING_US: u64 = 3_000_000;
/// Number of failed elections after which this node checks whether a majority has lost its logs,
/// and whether it was removed. After as many election timeouts, it tells the voters about its log.
pub(super) const FAILED_ELECTIONS: u64 = 4;
/// Interval at which a node tries to compare the config file with the membership, in microseconds.
/// This is possible after the node has joined the cluster, and is done once.
const CONFIG_CHECK_INTERVAL_US: u64 = 2_000_000;

/// The problems that a node has logged.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct ReportedProblems {
    /// When an uninitialized node logs next what it waits for.
    pub next_wait_log_at: Time,
    /// When to compare the config file with the membership; `None` if this is done.
    pub config_check_at: Option<Time>,
    /// Whether it was logged that voters are missing for the bootstrap.
    pub missing_voters: bool,
    /// Whether it was logged that a config forbids the bootstrap.
    pub forbidden_bootstrap: bool,
    /// Whether it was logged that this uninitialized node is too old for a cluster.
    pub unsupported_cluster: bool,
    /// The start of the loss of contact that was logged last.
    pub contact_lost_at: Option<Time>,
    /// Peers whose config files name other voters.
    pub different_voters: Vec<String>,
    /// Peers whose settings are incompatible.
    pub different_settings: Vec<String>,
    /// Peers that can never communicate with this node.
    pub incompatible: Vec<String>,
    /// Whether it was logged that a majority has lost its logs.
    pub quorum_loss: bool,
    /// Whether it was logged that replies take longer than the election timeout.
    pub slow_replies: bool,
    /// Whether it was logged that the cluster of this node cannot elect a leader.
    pub hopeless_cluster: bool,
}

impl ReportedProblems {
    /// Creates the state of a node that starts now.
    pub fn new(now: Time) -> ReportedProblems {
        ReportedProblems {
            next_wait_log_at: now,
            config_check_at: Some(now.plus(CONFIG_CHECK_INTERVAL_US)),
            ..ReportedProblems::default()
        }
    }
}

impl Cluster {
    /// Warns once if the replies of a majority took longer than the longest election timeout.
    pub(super) fn report_slow_replies(&mut self, reply_time_us: u64) {
        let (shortest_us, longest_us) = self.config.raft.election_timeout_us;
        if self.reported.slow_replies {
            return;
        }
        self.reported.slow_replies = true;
        self.warn(format!(
            "the other nodes took {} ms to answer, and the election timeout is {} to {} ms: \
             elections take long. Raise election_timeout_ms in the config file of all nodes",
            reply_time_us / 1000,
            shortest_us / 1000,
            longest_us / 1000
        ));
    }

    /// Warns once if only a config prevents the bootstrap.
    pub(super) fn report_forbidden_bootstrap(&mut self, now: Time) {
        if !self.reported.forbidden_bootstrap
            && let Some(wait @ BootstrapWait::ForExistingCluster(_)) = self.bootstrap_wait(now)
        {
            self.reported.forbidden_bootstrap = true;
            self.warn(wait.to_string());
        }
    }

    /// Warns if this node leads, and a silent member may have created a cluster of its own.
    pub(super) fn report_silent_members(&mut self, now: Time) {
        if let Some(leader) = self.raft.leader_state()
            && let Some(members) = Memberships::of(&self.raft).current()
            && let Some(text) = self.splits.check_silent_members(leader, members, &self.peers, now)
        {
            self.warn(text);
        }
    }

    /// Warns once if the cluster cannot be bootstrapped because voters do not answer.
    pub(super) fn report_missing_voters(&mut self, now: Time) {
        let since = self.peers.started_at();
        if self.reported.missing_voters || now.since(since) < FIRST_START_WARNING_US {
            return;
        }
        let Some(BootstrapWait::ForVoters(names)) = self.bootstrap_wait(now) else { return };
        let missing = self.describe_silent(names.iter().map(String::as_str), since, now);
        if !missing.is_empty() {
            self.reported.missing_voters = true;
            self.trace(TraceLevel::Changes, || TraceEvent::NoFirstStart(missing));
        }
    }

    /// Warns once each time that this node has lost contact with a majority.
    pub(super) fn report_missing_majority(&mut self, now: Time) {
        if self.raft.leader().is_some() || self.raft.is_removed() {
            return;
        }
        let since = self.quorum_at(now).unwrap_or(Time(0)).max(self.stalls.resumed_at);
        let is_recent = now.since(since) < NO_MAJORITY_WARNING_US;
        if is_recent || self.reported.contact_lost_at == Some(since) {
            return;
        }
        let Some(members) = self.members() else { return };
        let others = members.voters().filter(|voter| voter.node_id != Some(self.raft.me().node_id));
        let missing = self.describe_silent(others.map(|voter| voter.name.as_str()), since, now);
        // A majority may have lost its logs. After some elections, `report_quorum_loss` logs this.
        let has_few_elections =
            self.raft.may_campaign() && self.raft.timers().pre_vote_attempts <= FAILED_ELECTIONS;
        if missing.is_empty() && (has_few_elections || self.reported.quorum_loss) {
            return;
        }
        self.reported.contact_lost_at = Some(since);
        if missing.is_empty() && !self.raft.may_campaign() {
            // This node does not vote, so it does not know the reason.
            self.warn(
                "there has been no leader for 10 s, although all voters answer: see their warnings"
                    .to_string(),
            );
        } else {
            self.trace(TraceLevel::Changes, || TraceEvent::NoMajority(missing));
        }
    }

    /// Describes the nodes among `names` that have been silent for more than half of the time since
    /// `since`, with their addresses.
    fn describe_silent<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
        since: Time,
        now: Time,
    ) -> Vec<String> {
        let second_half = since.plus(now.since(since) / 2);
        let heard_at = |name: &str| self.peers.by_name(name).and_then(|peer| peer.heard_at);
        let silent = names.filter(|name| heard_at(name).is_none_or(|at| at < second_half));
        let tried = |name: &str| format!("{name} ({})", self.peers.describe_addresses(name));
        silent.map(tried).collect()
    }

    /// Returns the voters that cannot vote because they have no log, if the remaining ones are no
    /// majority. These voters have lost their logs, or the membership does not contain their node
    /// ids yet, which only a leader can change. Returns `None` if a majority may still have its
    /// logs.
    ///
    /// Uses the latest known membership, which another node may have sent. If this node merely lags
    /// behind, a leader will send it a newer one. So the result is always `None` before this node
    /// has lost a few elections. It is also `None` if the node may not start elections.
    pub fn majority_lost(&self) -> Option<Vec<String>> {
        if !self.are_elections_failing() || !self.raft.may_campaign() {
            return None;
        }
        let newest = self.peers.newest_hint(self.last_entry(), |_, _| true);
        // A membership that only a learner has cannot help to elect a leader. A voter that has
        // never answered may have it, too.
        let is_unknown = |voter: &Member| {
            self.peers.by_name(&voter.name).is_some_and(|peer| peer.verified.is_none())
        };
        let of_voter = self.peers.newest_hint(self.last_entry(), |from, members| {
            members.is_voter(from) || members.voters().any(is_unknown)
        });
        let mut memberships = [newest, of_voter].into_iter().filter_map(|it| it.or(self.members()));
        memberships.find_map(|members| self.lost_majority_in(members))
    }

    /// Returns the voters without a log in `members`, if the remaining ones are no majority.
    fn lost_majority_in(&self, members: &Membership) -> Option<Vec<String>> {
        let gone = |member: &&Member| {
            let ours = |peer: &&Peer| peer.is_uninitialized || peer.cluster == members.cluster;
            let peer = self.peers.by_name(&member.name).filter(ours);
            let instance = peer.and_then(|peer| peer.verified);
            instance.is_some_and(|instance| member.node_id != Some(instance.node_id))
        };
        let lost: Vec<String> =
            members.voters().filter(gone).map(|member| member.name.clone()).collect();
        let left = members.voters().count() - lost.len();
        (left < members.majority()).then_some(lost)
    }

    /// Logs once that a majority has lost its logs.
    pub(super) fn report_quorum_loss(&mut self) {
        if self.raft.leader().is_some() {
            self.reported.quorum_loss = false;
        } else if !self.reported.quorum_loss
            && let Some(names) = self.majority_lost()
        {
            self.reported.quorum_loss = true;
            self.trace(TraceLevel::Changes, || TraceEvent::QuorumLost(names));
        }
    }

    /// Logs once that a majority has lost its logs, if this node starts no elections: it is a
    /// learner, or has lost its log, too. It then knows the members from another node.
    pub(super) fn report_lost_voters(&mut self, now: Time) {
        if self.raft.leader().is_some() || self.reported.quorum_loss {
            return;
        }
        let since = self.quorum_at(now).unwrap_or(Time(0)).max(self.stalls.resumed_at);
        if self.raft.may_campaign()
            || self.raft.is_removed()
            || now.since(since) < LOST_VOTERS_WARNING_US
        {
            return;
        }
        let newest = self.peers.newest_hint(self.last_entry(), |_, _| true);
        let Some(members) = newest.or(self.members()) else { return };
        let (own, is_empty) = (&self.config.own.name, self.raft.hard_state().cluster.is_none());
        let is_inside = |peer: &Peer| peer.verified.is_some() && peer.cluster == members.cluster;
        let has_lost_log = |voter: &&Member| {
            let node_id = match self.peers.by_name(&voter.name) {
                Some(peer) => peer.verified.filter(|_| peer.is_uninitialized || is_inside(peer)),
                None => Some(self.raft.me()).filter(|_| is_empty && voter.name == *own),
            };
            node_id.is_some_and(|it| voter.node_id != Some(it.node_id))
        };
        let lost: Vec<&str> = members.voters().filter(has_lost_log).map(|it| &*it.name).collect();
        if members.voters().count() - lost.len() >= members.majority() {
            return;
        }
        let mut left =
            self.peers.names(|peer| is_inside(peer) && !lost.contains(&&*peer.node.name));
        left.extend((!is_empty).then(|| own.clone()));
        if left.is_empty() {
            return;
        }
        let (lost, left) = (lost.join(", "), left.join(", "));
        let text = format!(
            "there is no log on {}, so the cluster cannot elect a leader. No new cluster is \
             created while its data remains on {}. First check whether a volume is not mounted, \
             or data_dir is wrong. To keep the data, copy it with kontiki::export and start a new \
             cluster with the copy, or save it with a local query if there is no data_dir. To \
             discard the data, restart each node that has it with an empty log",
            lost.escape_debug(),
            left.escape_debug()
        );
        self.reported.quorum_loss = true;
        self.warn(text);
    }

    /// Logs the differences between config file and membership once after each start, with the
    /// requests that would apply the file. The file never changes the membership of an existing
    /// cluster.
    pub(super) fn report_config_drift(&mut self, now: Time) {
        let Some(at) =
            self.reported.config_check_at.filter(|_| self.raft.hard_state().cluster.is_some())
        else {
            return;
        };
        if now < at {
            return;
        }
        self.reported.config_check_at = Some(now.plus(CONFIG_CHECK_INTERVAL_US));
        let Some(members) = self.members().filter(|_| self.knows_current_members()) else { return };
        let me = members.member(self.raft.me().node_id);
        if me.is_none_or(|me| me.role == MemberRole::PromotingLearner) {
            return;
        }
        let differences = self.differences(members);
        self.reported.config_check_at = None;
        if !differences.is_empty() {
            self.trace(TraceLevel::Changes, || TraceEvent::ConfigDrift(differences));
        }
    }

    /// Returns whether the latest membership in the log is committed, and probably still applies.
    /// After a restart, the commit index is only that of the snapshot.
    fn knows_current_members(&self) -> bool {
        self.raft.leader().is_some()
            && self.raft.log().term_at(self.raft.commit_index()) == Some(self.raft.term())
            && self.raft.confs().current_index() <= self.raft.commit_index()
            && self.raft.snapshots().incoming.is_none()
    }

    fn differences(&self, members: &Membership) -> Vec<String> {
        let file = || self.config.others.iter().chain([&self.config.own]);
        let mut differences = Vec::new();
        for node in file() {
            let (name, address) = (&node.name, &node.address);
            let add = if node.voter { "add_member" } else { "add_learner" };
            let Some(member) = members.named(name) else {
                differences.push(format!(
                    "{name} is not a member: remove it from the file, or add it with \
                     Request::{add}({name:?}, \"{address}\")"
                ));
                continue;
            };
            if member.address != *address {
                differences.push(format!(
                    "{name} is a member at {}, and the file says {address}: nodes that know both \
                     addresses use the one at which it answers; if the file is out of date, \
                     correct it",
                    member.address
                ));
            }
            if node.voter && member.role == MemberRole::Learner {
                differences.push(format!(
                    "{name} is a learner: Request::add_member({name:?}, \"{}\") makes it a voter",
                    member.address
                ));
            } else if !node.voter && member.is_voter() {
                differences.push(format!(
                    "{name} is a voter: Request::remove_member({name:?}), then \
                     Request::add_learner({name:?}, \"{address}\") makes it a learner"
                ));
            }
        }
        for member in &members.members {
            if !file().any(|node| node.name == member.name) {
                differences.push(format!(
                    "{} at {} is a member, but not in the file: add it to the file, or remove \
                     it with Request::remove_member({:?})",
                    member.name, member.address, member.name
                ));
            }
        }
        differences
    }

    /// Warns once about each peer whose config file names other voters.
    pub(super) fn report_different_voters(&mut self, names: &[String]) {
        let reported = &mut self.reported.different_voters;
        let new_names: Vec<String> =
            names.iter().filter(|name| !reported.contains(name)).cloned().collect();
        if !new_names.is_empty() {
            reported.extend(new_names.iter().cloned());
            let waiting = self.waiting_for_same_voters(new_names);
            self.trace(TraceLevel::Changes, || TraceEvent::Warning(waiting.to_string()));
        }
    }

    /// Warns once about a peer that cannot communicate with this node. It warns again if the peer
    /// has been verified in the meantime.
    pub(super) fn report_incompatible(&mut self, name: &str, reason: impl FnOnce() -> String) {
        let reported = &mut self.reported.incompatible;
        if self.peers.by_name(name).is_some() && !reported.iter().any(|known| known == name) {
            reported.push(name.to_string());
            self.warn(format!("ignores {name}, because it {}", reason()));
        }
    }

    /// Warns once about a peer whose settings cannot work together with those of this node. It
    /// warns again if they have been correct in the meantime.
    pub(super) fn report_different_settings(&mut self, peer_index: usize, theirs: &Settings) {
        let peer = &self.peers.peers()[peer_index];
        let name = &peer.node.name;
        let uninitialized = peer.is_uninitialized && self.raft.hard_state().cluster.is_none();
        if self.is_foreign(peer.cluster) {
            return;
        }
        let conflicts =
            self.settings().conflicts(&self.config.own.name, theirs, name, uninitialized);
        if conflicts.is_empty() {
            self.reported.different_settings.retain(|other| other != name);
        } else if !self.reported.different_settings.contains(name) {
            let name = name.clone();
            self.warn(format!(
                "settings of this node and {name} cannot work together: {}. Give all nodes the \
                 same settings",
                conflicts.join("; ")
            ));
            self.reported.different_settings.push(name);
        }
    }
}
