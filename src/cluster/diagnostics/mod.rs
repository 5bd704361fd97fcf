//! Warns of problems that a person has to solve. While a problem lasts, it is logged only once:
//!
//! - Too few of the other nodes have answered for ten seconds. The warning contains every address
//!   at which they were tried.
//! - A majority has lost its logs.
//! - Replies take longer than the election timeout.
//! - The config file differs from the membership.
//!
//! The other topics warn of their own problems. `trace` defines the events for the log of the
//! program, and `failure` the reasons why a node stops or rejects an input.

pub mod failure;
pub mod trace;

use crate::types::ids::Time;
use crate::types::membership::{Member, MemberRole, Membership};

use self::trace::{TraceEvent, TraceLevel};
use super::context::{Context, FAILED_ELECTIONS};
use super::peers::Peer;

/// Time without a majority after which a member warns, in microseconds.
const NO_MAJORITY_WARNING_US: u64 = 10_000_000;
/// Time without a leader after which a node that starts no elections checks whether a majority has
/// lost its logs, in microseconds.
const LOST_VOTERS_WARNING_US: u64 = 3_000_000;
/// Interval at which a node tries to compare the config file with the membership, in microseconds.
/// This is possible after the node has joined the cluster, and is done once.
const CONFIG_CHECK_INTERVAL_US: u64 = 2_000_000;

/// The problems that a node has logged.
#[derive(Clone, Debug, Default)]
pub struct Diagnostics {
    /// When to compare the config file with the membership; `None` if this is done.
    config_check_at: Option<Time>,
    /// The start of the loss of contact that was logged last.
    contact_lost_at: Option<Time>,
    /// Whether it was logged that a majority has lost its logs.
    quorum_loss: bool,
    /// Whether it was logged that replies take longer than the election timeout.
    slow_replies: bool,
}

impl Diagnostics {
    /// Creates the state of a node that starts now.
    pub fn new(now: Time) -> Diagnostics {
        let config_check_at = Some(now.plus(CONFIG_CHECK_INTERVAL_US));
        Diagnostics { config_check_at, ..Diagnostics::default() }
    }

    /// Returns when to call `report_config_drift` next.
    pub fn deadline(&self) -> Option<Time> {
        self.config_check_at
    }

    /// Warns once if the replies of a majority took longer than the longest election timeout.
    pub fn report_slow_replies(&mut self, cx: &mut Context, reply_time_us: u64) {
        let (shortest_us, longest_us) = cx.config.raft.election_timeout_us;
        if self.slow_replies {
            return;
        }
        self.slow_replies = true;
        cx.warn(format!(
            "the other nodes took {} ms to answer, and the election timeout is {} to {} ms: \
             elections take long. Raise election_timeout_ms in the config file of all nodes",
            reply_time_us / 1000,
            shortest_us / 1000,
            longest_us / 1000
        ));
    }

    /// Warns once each time that this node has lost contact with a majority. The node was started,
    /// or continued after a long suspension, at `resumed_at`.
    pub fn report_missing_majority(&mut self, cx: &mut Context, resumed_at: Time, now: Time) {
        if cx.raft.leader().is_some() || cx.raft.is_removed() {
            return;
        }
        let since = cx.raft.quorum_at(now).unwrap_or(Time(0)).max(resumed_at);
        let is_recent = now.since(since) < NO_MAJORITY_WARNING_US;
        if is_recent || self.contact_lost_at == Some(since) {
            return;
        }
        let Some(members) = cx.members() else { return };
        let others = members.voters().filter(|voter| voter.node_id != Some(cx.raft.me().node_id));
        let missing = cx.peers.describe_silent(others.map(|voter| voter.name.as_str()), since, now);
        // A majority may have lost its logs. After some elections, `report_quorum_loss` logs this.
        let has_few_elections =
            cx.raft.may_campaign() && cx.raft.timers().pre_vote_attempts <= FAILED_ELECTIONS;
        if missing.is_empty() && (has_few_elections || self.quorum_loss) {
            return;
        }
        self.contact_lost_at = Some(since);
        if missing.is_empty() && !cx.raft.may_campaign() {
            // This node does not vote, so it does not know the reason.
            cx.warn(
                "there has been no leader for 10 s, although all voters answer: see their warnings"
                    .to_string(),
            );
        } else {
            cx.trace(TraceLevel::Changes, || TraceEvent::NoMajority(missing));
        }
    }

    /// Logs once that a majority has lost its logs.
    pub fn report_quorum_loss(&mut self, cx: &mut Context) {
        if cx.raft.leader().is_some() {
            self.quorum_loss = false;
        } else if !self.quorum_loss
            && let Some(names) = majority_lost(cx)
        {
            self.quorum_loss = true;
            cx.trace(TraceLevel::Changes, || TraceEvent::QuorumLost(names));
        }
    }

    /// Logs once that a majority has lost its logs, if this node starts no elections: it is a
    /// learner, or has lost its log, too. It then knows the members from another node.
    pub fn report_lost_voters(&mut self, cx: &mut Context, resumed_at: Time, now: Time) {
        if cx.raft.leader().is_some() || self.quorum_loss {
            return;
        }
        let since = cx.raft.quorum_at(now).unwrap_or(Time(0)).max(resumed_at);
        if cx.raft.may_campaign()
            || cx.raft.is_removed()
            || now.since(since) < LOST_VOTERS_WARNING_US
        {
            return;
        }
        let newest = cx.peers.newest_hint(cx.last_entry(), |_, _| true);
        let Some(members) = newest.or(cx.members()) else { return };
        let (own, is_empty) = (&cx.config.own.name, cx.raft.hard_state().cluster.is_none());
        let is_inside =
            |peer: &Peer| peer.verified.is_some() && peer.profile.cluster == members.cluster;
        let has_lost_log = |voter: &&Member| {
            let node_id = match cx.peers.by_name(&voter.name) {
                Some(peer) => {
                    peer.verified.filter(|_| peer.profile.is_uninitialized || is_inside(peer))
                }
                None => Some(cx.raft.me()).filter(|_| is_empty && voter.name == *own),
            };
            node_id.is_some_and(|it| voter.node_id != Some(it.node_id))
        };
        let lost: Vec<&str> = members.voters().filter(has_lost_log).map(|it| &*it.name).collect();
        if members.voters().count() - lost.len() >= members.majority() {
            return;
        }
        let mut left = cx.peers.names(|peer| is_inside(peer) && !lost.contains(&&*peer.node.name));
        left.extend((!is_empty).then(|| own.clone()));
        if left.is_empty() {
            return;
        }
        let (lost, left) = (lost.join(", "), left.join(", "));
        let text = format!(
            "there is no log on {}, so the cluster cannot elect a leader. No new cluster is \
             created while its data remains on {}. First check whether a volume is not mounted, \
             or data_dir is wrong. To keep the data, copy it with `kontiki export` and start a new \
             cluster with the copy, or save it with a local query if the log is in memory. To \
             discard the data, restart each node that has it with an empty log",
            lost.escape_debug(),
            left.escape_debug()
        );
        self.quorum_loss = true;
        cx.warn(text);
    }

    /// Logs the differences between config file and membership once after each start, with the
    /// requests that would apply the file. The file never changes the membership of an existing
    /// cluster.
    pub fn report_config_drift(&mut self, cx: &mut Context, now: Time) {
        let Some(at) = self.config_check_at.filter(|_| cx.raft.hard_state().cluster.is_some())
        else {
            return;
        };
        if now < at {
            return;
        }
        self.config_check_at = Some(now.plus(CONFIG_CHECK_INTERVAL_US));
        let Some(members) = cx.members().filter(|_| knows_current_members(cx)) else { return };
        let me = members.member(cx.raft.me().node_id);
        if me.is_none_or(|me| me.role == MemberRole::PromotingLearner) {
            return;
        }
        let differences = differences(cx, members);
        self.config_check_at = None;
        // The file of a worker needs only one member.
        if !differences.is_empty() && !cx.config.is_worker {
            cx.trace(TraceLevel::Changes, || TraceEvent::ConfigDrift(differences));
        }
    }
}

/// Returns the voters that cannot vote because they have no log, if the remaining ones are no
/// majority. These voters have lost their logs, or the membership does not contain their node
/// ids yet, which only a leader can change. Returns `None` if a majority may still have its
/// logs.
///
/// Uses the latest known membership, which another node may have sent. If this node merely lags
/// behind, a leader will send it a newer one. So the result is always `None` before this node
/// has lost a few elections. It is also `None` if the node may not start elections.
pub fn majority_lost(cx: &Context) -> Option<Vec<String>> {
    if !cx.are_elections_failing() || !cx.raft.may_campaign() {
        return None;
    }
    let newest = cx.peers.newest_hint(cx.last_entry(), |_, _| true);
    // A membership that only a learner has cannot help to elect a leader. A voter that has
    // never answered may have it, too.
    let is_unknown =
        |voter: &Member| cx.peers.by_name(&voter.name).is_some_and(|peer| peer.verified.is_none());
    let of_voter = cx.peers.newest_hint(cx.last_entry(), |from, members| {
        members.is_voter(from) || members.voters().any(is_unknown)
    });
    let mut memberships = [newest, of_voter].into_iter().filter_map(|it| it.or(cx.members()));
    memberships.find_map(|members| lost_majority_in(cx, members))
}

/// Returns the voters without a log in `members`, if the remaining ones are no majority.
fn lost_majority_in(cx: &Context, members: &Membership) -> Option<Vec<String>> {
    let gone = |member: &&Member| {
        let ours =
            |peer: &&Peer| peer.profile.is_uninitialized || peer.profile.cluster == members.cluster;
        let peer = cx.peers.by_name(&member.name).filter(ours);
        let instance = peer.and_then(|peer| peer.verified);
        instance.is_some_and(|instance| member.node_id != Some(instance.node_id))
    };
    let lost: Vec<String> =
        members.voters().filter(gone).map(|member| member.name.clone()).collect();
    let left = members.voters().count() - lost.len();
    (left < members.majority()).then_some(lost)
}

/// Returns whether the latest membership in the log is committed, and probably still applies.
/// After a restart, the commit index is only that of the snapshot.
fn knows_current_members(cx: &Context) -> bool {
    cx.raft.leader().is_some()
        && cx.raft.log().term_at(cx.raft.commit_index()) == Some(cx.raft.term())
        && cx.raft.confs().current_index() <= cx.raft.commit_index()
        && cx.raft.snapshots().incoming.is_none()
}

fn differences(cx: &Context, members: &Membership) -> Vec<String> {
    let file = || cx.config.others.iter().chain([&cx.config.own]);
    let mut differences = Vec::new();
    for node in file() {
        let (name, address) = (&node.name, &node.address);
        let option = if node.voter { "" } else { " --learner" };
        let Some(member) = members.named(name) else {
            differences.push(format!(
                "{name} is not a member: remove it from the file, or add it with \
                 `kontiki add {name} {address}{option}`"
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
                "{name} is a learner: `kontiki add {name} {}` makes it a voter",
                member.address
            ));
        } else if !node.voter && member.is_voter() {
            differences.push(format!(
                "{name} is a voter: `kontiki remove {name}`, then \
                 `kontiki add {name} {address} --learner` makes it a learner"
            ));
        }
    }
    for member in &members.members {
        let is_worker = cx.config.accepts_joins && member.role == MemberRole::Learner;
        if !is_worker && !file().any(|node| node.name == member.name) {
            differences.push(format!(
                "{} at {} is a member, but not in the file: add it to the file, or remove \
                 it with `kontiki remove {}`",
                member.name, member.address, member.name
            ));
        }
    }
    differences
}
