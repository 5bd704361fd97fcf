//! Decides which node bootstraps the cluster, and with which members. Lets the other nodes join it,
//! and leaves a cluster that cannot elect its first leader.
//!
//! # Conditions
//!
//! The config file defines the first members. After the bootstrap it only adds peers.
//!
//! The voter whose name sorts first creates the cluster as soon as all of these conditions hold:
//!
//! 1. It is uninitialized, and so are all peers that it has verified.
//! 2. Every other voter has answered a challenge within the last second, and its config file names
//!    the same voters.
//! 3. Each of these challenges was generated after all *other* voters had been verified.
//! 4. Every learner has been verified, or 0.3 seconds have passed since the start. A learner may
//!    remember a cluster that all voters have lost.
//! 5. If it still knows the log that it has lost, the voters in that log have lost theirs as well.
//!    The file may not name these voters.
//! 6. No voter has `"bootstrap": "never"` in its config.
//! 7. All voters have a state machine, or none has.
//! 8. The initial states of the voters are equal, so that the cluster replaces nobody's data.
//! 9. If a voter awaits a request, a client has sent one to any node, and it has not timed out. Empty
//!    directories do not show whether the cluster is new, or has lost its volumes.
//! 10. If it is the only voter, it has listened for a moment, and no cluster sends it datagrams.
//!     Its cluster may have grown, and it may have lost its log since.
//!
//! The bootstrap record has index 1 and term 0. It contains the names and addresses of all nodes in
//! the file, and the node ids of the voters. Every node that has the record sends it to the
//! uninitialized voters in it. Voters that were missing at the bootstrap receive the current
//! membership instead.
//!
//! An uninitialized node joins a cluster when a verified peer sends it a record with its node id,
//! or any other Raft message except a pre-vote or a notice of its removal. It stores the cluster id
//! before it replies. It never joins another cluster with the same node id.
//!
//! # Why a second cluster cannot replace the first
//!
//! **Claim.** If two clusters are bootstrapped and both elect a leader, then a majority of the
//! voters had lost their logs before the second bootstrap.
//!
//! **Assumptions.**
//!
//! - Random 64-bit numbers do not repeat.
//! - A log is never copied or restored from a backup. Once a node has started with a new log, the
//!   previous log of this name is not used again, unless it is empty.
//! - The config files of all nodes name the same voters at the first start. Condition 2 checks
//!   this, so it is only assumed that no file changes during the bootstrap.
//!
//! **Proof.** Let A be the cluster that was bootstrapped first, and B the other one. Votes are
//! counted by node id. A voter is *lost* if A and B have different node ids for it, and *kept*
//! otherwise.
//!
//! 1. The same voter bootstraps both clusters, because its name sorts first. A node id belongs to
//!    only one cluster, so this voter is lost. Its old log was gone before it verified any peer for
//!    B.
//! 2. The old log of every other lost voter was gone when its new node id was verified for B.
//! 3. Every kept voter was uninitialized when it answered its challenge for B. By condition 3, this
//!    challenge was generated after all other voters had been verified. A kept voter that joined A
//!    therefore did so after the old logs of all lost voters were gone.
//! 4. Consider the first leader of A. If it is a lost voter, its log was gone before any kept voter
//!    joined A. Only lost voters can have elected it, so they are a majority. If it is a kept
//!    voter, it requested votes after the old logs of all lost voters were gone. Only kept voters
//!    can have elected it, so they are a majority. They belong to A and never vote in B, so B does
//!    not elect a leader.
//!
//! The proof does not need the time limit in condition 2, nor the conditions 4 to 10.
//!
//! # Bootstrap by a majority
//!
//! With `"bootstrap": "majority"` in the config file, a majority of the voters is enough if nothing
//! was received from the others for two seconds. The first voter of this majority creates the
//! cluster. The missing voters are recorded without a node id. They cannot vote until the leader
//! has verified them. The other conditions stay the same.
//!
//! If two voters cannot reach each other, each of them may be the first voter of a majority. Two
//! measures make it unlikely that both create a cluster: a voter waits another half second for each
//! missing voter whose name sorts before its own, and it challenges all peers once more, at a
//! random time, before it creates the cluster.
//!
//! The proof does not cover this mode, because a voter that lost its log looks like one that has
//! never started. Use it only if you are certain that no cluster exists yet.
//!
//! # Clusters that cannot elect a leader
//!
//! Two bootstrap records can be in use at once: two voters that cannot reach each other create a
//! cluster each, or a record is delivered late, after its creator has lost its log. Each node joins
//! the first cluster whose record it receives, so some nodes may join a cluster that has no
//! majority.
//!
//! Such a node leaves its cluster and starts over with an empty log and a new node id. It can then
//! join the other cluster, or take part in a new bootstrap. A node leaves only if its log contains
//! nothing but the bootstrap record and both of these conditions hold:
//!
//! 1. The voters that can still vote are no majority. A voter cannot vote if the record contains no
//!    node id for it, if it belongs to another cluster, or if another node id has replaced it.
//! 2. The voters that may ever have voted are no majority. Only these have certainly never voted:
//!    the ones without a node id in the record, the ones that belong to another cluster, and this
//!    node while its term is 0, because a vote raises the term.
//!
//! **Claim.** This cluster never had a leader, and never will have one.
//!
//! **Proof.** Only a leader changes the membership, so the first leader needs the votes of a
//! majority of the voters in the bootstrap record. Voters without a node id cannot vote before a
//! leader has verified them. A node id belongs to only one cluster, so the voters that belong to
//! another cluster never vote in this one. This node does not vote after it has left. If it voted
//! before, it is counted in condition 2. By condition 2, all other voters are no majority.
//!
//! So a node never leaves a cluster that has or had a leader, and the first proof remains valid.
//! Condition 1 keeps a node from leaving a cluster that is about to elect its first leader. If only
//! condition 1 holds, a majority may have elected a leader and lost its logs since. Then the node
//! stays and logs a warning.

use crate::raft::StepError;
use crate::types::ids::{ClusterId, Index, NodeId, Term, Time};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::versions::has_repairs;
use crate::types::membership::{Member, MemberRole, Membership};

use super::context::{Context, Listening, members_payload};
use super::diagnostics::failure::{Failure, InputError, ObsoleteLog};
use super::diagnostics::trace::{BootstrapWait, TraceEvent, TraceLevel};
use super::peers::settings::Settings;
use super::peers::versions::common_versions;
use super::peers::{ANSWER_MAX_AGE_US, Peer, PeerConfig, PeerTable};
use super::wire::message::{Bootstrapped, Message};

/// Limits of the interval at which an uninitialized node logs what it waits for, in microseconds.
/// In between, the interval doubles each time.
const MIN_WAITING_LOG_INTERVAL_US: u64 = 2_500_000;
const MAX_WAITING_LOG_INTERVAL_US: u64 = 600_000_000;
/// Delay of the first of these log lines. A normal start of all nodes takes less time.
const WAITING_LOG_DELAY_US: u64 = 500_000;

/// Time after which a node that waits for the bootstrap warns, in microseconds.
const FIRST_START_WARNING_US: u64 = 3_000_000;

/// A majority creates the cluster if the other voters have been silent for this time, in
/// microseconds.
const MISSING_VOTER_TIMEOUT_US: u64 = 2_000_000;
/// Additional time for each missing voter whose name sorts before that of this node, in
/// microseconds.
const MISSING_VOTER_STEP_US: u64 = 500_000;
/// Time after the start in which the bootstrap waits for the learners, in microseconds.
const LEARNER_WAIT_US: u64 = 300_000;
/// Time after the last datagram of a cluster in which the only voter creates no other one, in
/// microseconds. It spans several challenges.
const HEARD_CLUSTER_US: u64 = 3_000_000;

/// The state of the bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BootstrapStatus {
    /// This node creates the cluster now, with these members.
    Here(Vec<Member>),
    /// The voters are ready, and the node with this name creates the cluster.
    By(String),
    /// These voters have not answered recently, or the bootstrap still waits for these learners.
    Missing(Vec<String>),
    /// The voters are ready, but these have to answer a newer challenge (condition 3).
    Unsure(Vec<String>),
    /// A majority is ready, and these voters are silent. This node creates the cluster without them
    /// after all others have answered once more (`PeerTable::begin_round`).
    Without(Vec<String>),
    /// These nodes already belong to a cluster, so there is nothing to bootstrap.
    Remembered(Vec<String>),
    /// The config files of these voters name other voters than the file of this node.
    FilesDiffer(Vec<String>),
    /// The configs of these other voters forbid the bootstrap. Empty if the own config does.
    Forbidden(Vec<String>),
    /// These voters have a state machine and this node has none, or the other way round.
    MachinesDiffer(Vec<String>),
    /// These voters have another initial state than this node.
    StatesDiffer(Vec<String>),
    /// The voters are ready, and only a request is missing.
    Unrequested,
    /// The only voter listens for an existing cluster, and has heard this one.
    Listening(Option<ClusterId>),
}

/// Whether a cluster can still elect its first leader, from the view of a voter whose log contains
/// only the bootstrap record.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Prospect {
    /// It can elect a leader.
    Open,
    /// It never had a leader, and will never have one if this voter leaves.
    Failed,
    /// It cannot elect a leader, but may have had one. These voters belong to another cluster.
    Lost(Vec<String>),
}

/// The decision of an uninitialized node to join a cluster.
#[derive(Debug)]
pub struct Join {
    pub cluster: ClusterId,
    /// The bootstrap record, if it is known. The log then starts with it.
    pub record: Option<Membership>,
}

/// Creates or joins a cluster, and logs what this node waits for.
#[derive(Clone, Debug, Default)]
pub struct Bootstrap {
    /// When an uninitialized node logs next what it waits for.
    next_wait_log_at: Time,
    /// Whether it was logged that voters are missing for the bootstrap.
    missing_voters: bool,
    /// The last logged obstacle to the bootstrap that an operator has to remove.
    obstacle: Option<BootstrapWait>,
    /// Whether it was logged that this uninitialized node is too old for a cluster.
    unsupported_cluster: bool,
    /// Peers whose config files name other voters.
    different_voters: Vec<String>,
    /// Whether it was logged that the cluster of this node cannot elect a leader.
    hopeless_cluster: bool,
}

impl Bootstrap {
    pub fn new(now: Time) -> Bootstrap {
        Bootstrap { next_wait_log_at: now, ..Bootstrap::default() }
    }

    /// Returns when to call `try_bootstrap` and `report_bootstrap_wait` next.
    pub fn deadline(&self, cx: &Context) -> Time {
        cx.listening.map_or(self.next_wait_log_at, |it| it.until.min(self.next_wait_log_at))
    }

    /// Returns a new cluster if this node is ready and responsible for the bootstrap.
    pub fn try_bootstrap(&mut self, cx: &mut Context, now: Time) -> Option<Join> {
        cx.bootstrap_requested_until.take_if(|until| now >= *until);
        cx.listening.take_if(|listening| now >= listening.until);
        if cx.raft.hard_state().cluster.is_some() || cx.config.is_worker {
            return None;
        }
        match bootstrap_status(cx, now) {
            BootstrapStatus::Here(members) => return Some(new_cluster(cx, members, now)),
            BootstrapStatus::Unsure(names) => cx.peers.challenge_named(&names, now),
            BootstrapStatus::Without(_) => {}
            BootstrapStatus::FilesDiffer(names) => self.report_different_voters(cx, &names),
            BootstrapStatus::By(_)
            | BootstrapStatus::Missing(_)
            | BootstrapStatus::Forbidden(_)
            | BootstrapStatus::MachinesDiffer(_)
            | BootstrapStatus::StatesDiffer(_)
            | BootstrapStatus::Unrequested
            | BootstrapStatus::Listening(_)
            | BootstrapStatus::Remembered(_) => cx.peers.end_round(),
        }
        None
    }

    /// Leaves a cluster that never had a leader and cannot elect one. If the cluster may have had a
    /// leader, only logs a warning. See the section "Clusters that cannot elect a leader" in
    /// the introduction.
    pub fn leave_hopeless_cluster(&mut self, cx: &mut Context) {
        match prospect(cx) {
            Prospect::Open => {}
            Prospect::Failed => {
                assert!(cx.raft.log().last_term() == Term(0), "leaves a cluster that had a leader");
                let cluster = cx.raft.hard_state().cluster.unwrap_or_default();
                cx.fail(Failure::LogObsolete(ObsoleteLog::NeverLed(cluster)));
            }
            Prospect::Lost(names) => {
                if !names.is_empty() && !self.hopeless_cluster {
                    self.hopeless_cluster = true;
                    cx.warn(format!(
                        "cannot take part: its cluster has no majority, because {} belong to \
                         another cluster. Its log contains no client entries. To join the others, \
                         stop this node, delete its data directory, and start it again",
                        names.join(", ")
                    ));
                }
            }
        }
    }

    /// Handles a cluster with versions that this uninitialized node does not support. The node
    /// stops if all other voters in its config file belong to this cluster. Otherwise it only
    /// warns, because the cluster may be a leftover, and another one may add this node.
    pub fn check_awaited_versions(&mut self, cx: &mut Context) {
        let Some((_, members)) = cx.peers.membership_hint() else { return };
        let (cluster, own) = (members.versions, cx.config.versions);
        if own.support(cluster) {
            return;
        }
        let failure = Failure::UnsupportedVersions { cluster, own };
        let is_inside =
            |peer: &Peer| peer.verified.is_some() && peer.profile.cluster == members.cluster;
        let mut voters = cx.peers.peers().iter().filter(|peer| peer.node.voter).peekable();
        if voters.peek().is_some() && voters.all(is_inside) {
            cx.fail(failure);
        } else if !std::mem::replace(&mut self.unsupported_cluster, true) {
            let names = cx.peers.names(is_inside).join(", ");
            cx.warn(format!(
                "cannot join the cluster of {names}, and waits for another one. If this is the \
                 right cluster: {failure}"
            ));
        }
    }

    /// Logs regularly what this uninitialized node waits for.
    pub fn report_bootstrap_wait(&mut self, cx: &mut Context, now: Time) {
        if now < self.next_wait_log_at {
            return;
        }
        let is_first = self.next_wait_log_at == cx.peers.started_at();
        if !is_first && let Some(wait) = bootstrap_wait(cx, now) {
            self.report_wait(cx, wait);
        }
        let waited_us = now.since(cx.peers.started_at());
        let interval_us = match is_first {
            true => WAITING_LOG_DELAY_US,
            false => waited_us.clamp(MIN_WAITING_LOG_INTERVAL_US, MAX_WAITING_LOG_INTERVAL_US),
        };
        self.next_wait_log_at = now.plus(interval_us);
        self.report_missing_voters(cx, now);
    }

    /// Warns once if the cluster cannot be bootstrapped because voters do not answer.
    fn report_missing_voters(&mut self, cx: &mut Context, now: Time) {
        let since = cx.peers.started_at();
        if self.missing_voters || now.since(since) < FIRST_START_WARNING_US {
            return;
        }
        let Some(BootstrapWait::ForVoters(names)) = bootstrap_wait(cx, now) else { return };
        let missing = cx.peers.describe_silent(names.iter().map(String::as_str), since, now);
        if !missing.is_empty() {
            self.missing_voters = true;
            cx.trace(TraceLevel::Changes, || TraceEvent::NoFirstStart(missing));
        }
    }

    /// Logs what this node waits for. The first line about an obstacle for an operator is a warning.
    fn report_wait(&mut self, cx: &mut Context, wait: BootstrapWait) {
        use BootstrapWait::{
            ForExistingCluster, ForRequest, ForSameState, ForSameVoters, ForSilence,
        };
        match wait {
            // `report_different_voters` has logged it.
            ForSameVoters { .. } => {}
            ForExistingCluster(_) | ForSameState(_) | ForRequest | ForSilence(Some(_))
                if self.obstacle.as_ref() != Some(&wait) =>
            {
                cx.warn(wait.to_string());
                self.obstacle = Some(wait);
            }
            _ => cx.trace(TraceLevel::Changes, || TraceEvent::Waiting(wait)),
        }
    }

    /// Warns once about each peer whose config file names other voters.
    fn report_different_voters(&mut self, cx: &mut Context, names: &[String]) {
        let reported = &mut self.different_voters;
        let new_names: Vec<String> =
            names.iter().filter(|name| !reported.contains(name)).cloned().collect();
        if !new_names.is_empty() {
            reported.extend(new_names.iter().cloned());
            let waiting = waiting_for_same_voters(cx, new_names);
            cx.trace(TraceLevel::Changes, || TraceEvent::Warning(waiting.to_string()));
        }
    }
}

/// Records a datagram from a member of this cluster. It need not be readable: with a secret, a node
/// cannot open the heartbeats for its former instance.
pub fn on_datagram_of(cx: &mut Context, cluster: ClusterId, now: Time) {
    if cluster.0 != 0 && cx.config.listens_for_cluster() {
        let until = now.plus(HEARD_CLUSTER_US + cx.config.listen_us);
        cx.listening = Some(Listening { until, heard: Some(cluster) });
    }
}

/// Challenges the voters once more before a majority creates the cluster without the others.
pub fn confirm_majority(cx: &mut Context, now: Time) {
    let is_uninitialized = cx.raft.hard_state().cluster.is_none();
    if is_uninitialized && matches!(bootstrap_status(cx, now), BootstrapStatus::Without(_)) {
        cx.peers.begin_round(&mut cx.raft.random().local, now);
    }
}

fn new_cluster(cx: &mut Context, members: Vec<Member>, now: Time) -> Join {
    assert!(cx.config.may_bootstrap, "the config forbids the bootstrap");
    let cluster = ClusterId(cx.raft.random().secure.next_nonzero());
    cx.trace(TraceLevel::Changes, || TraceEvent::Bootstrapped(cluster));
    let members = Membership::new(cluster, members);
    let known = members.voters().filter(|voter| voter.node_id.is_some()).count();
    assert!(known >= members.majority(), "a new cluster without a majority: {members:?}");
    let is_complete = known == members.voters().count();
    assert!(is_complete || cx.config.bootstrap_by_majority, "voters are missing: {members:?}");
    let versions = common_versions(cx, &members, now).expect("the voters are verified");
    let unix_time_us = cx.config.unix_start_us.map_or(0, |start| start.saturating_add(now.0));
    let record = Membership { versions, ..members }.created_at(unix_time_us);
    Join { cluster, record: Some(record) }
}

/// Handles a bootstrap record, or the current membership if the record is compacted.
pub fn on_bootstrapped(
    cx: &Context,
    cluster: ClusterId,
    m: Bootstrapped,
) -> Result<Option<Join>, InputError> {
    if m.members.cluster != cluster || cluster.0 == 0 {
        return Err(StepError::Malformed.into());
    }
    // The record becomes entry 1, so it must not name a later change.
    if m.first && m.members.history.last_index() > Index(1) {
        return Err(StepError::Malformed.into());
    }
    if cx.is_foreign(cluster) {
        return Err(InputError::ForeignCluster);
    }
    if !m.members.is_member(cx.raft.me().node_id) {
        return Err(InputError::WrongInstance);
    }
    Ok(cx.raft.log().is_empty().then(|| Join { cluster, record: m.first.then_some(m.members) }))
}

/// Joins a cluster. If the bootstrap record is known, the log starts with it.
pub fn join_cluster(cx: &mut Context, Join { cluster, record }: Join) {
    cx.peers.on_joined(cluster);
    cx.bootstrap_requested_until = None;
    if let Some(record) = &record {
        assert!(record.cluster == cluster, "the bootstrap record of another cluster");
        assert!(record.history.last_index() <= Index(1), "the bootstrap record names a change");
    }
    cx.raft.join_cluster(cluster, record.map(members_payload));
}

/// Sends the bootstrap record to an uninitialized voter whose node id is in the record. The peer
/// then joins the cluster and can vote. Its vote may be needed to elect a leader, who can send it
/// entries or a snapshot. If the record is compacted, or if the peer was missing at the
/// bootstrap, sends the current membership.
pub fn send_bootstrap_record(cx: &mut Context, position: usize) {
    let peer = &cx.peers.peers()[position];
    let Some(instance) = peer.verified.filter(|_| peer.profile.is_uninitialized) else { return };
    let has_vote = |members: &&Membership| members.is_voter(instance.node_id);
    let record = bootstrap_record(cx).filter(has_vote).map(|record| (true, record));
    let current = cx.members().filter(has_vote).map(|members| (false, members));
    if let Some((first, members)) = record.or(current) {
        let record = Bootstrapped { first, members: members.clone() };
        cx.send(instance.node_id, Message::Bootstrapped(record));
    }
}

/// Sends the bootstrap record before a pre-vote. The voters must know the cluster before they vote.
/// Then a majority of them can continue even if this node loses its log afterwards.
pub fn send_bootstrap_record_to_all(cx: &mut Context) {
    for position in 0..cx.peers.peers().len() {
        send_bootstrap_record(cx, position);
    }
}

/// Returns the bootstrap record if the log contains it.
fn bootstrap_record(cx: &Context) -> Option<&Membership> {
    match cx.raft.log().entry(Index(1))? {
        LogEntry { term: Term(0), payload: Payload::Internal(InternalEntry::Members(record)) } => {
            Some(record)
        }
        _ => None,
    }
}

/// Returns what this node waits for. Returns `None` if it belongs to a cluster, or creates one
/// now.
pub fn bootstrap_wait(cx: &Context, now: Time) -> Option<BootstrapWait> {
    if cx.raft.hard_state().cluster.is_some() {
        return None;
    }
    if let Some(application) = cx.application {
        let names = cx.config.others.iter().map(|node| node.name.clone());
        return Some(BootstrapWait::ToJoin(names.collect(), application.refusal));
    }
    let hint = cx.peers.membership_hint();
    let is_new = hint.is_some_and(|(_, members)| members.named(&cx.config.own.name).is_none());
    match bootstrap_status(cx, now) {
        BootstrapStatus::Here(_) => None,
        BootstrapStatus::By(name) => Some(BootstrapWait::ForBootstrapNode(name)),
        BootstrapStatus::Missing(names)
        | BootstrapStatus::Unsure(names)
        | BootstrapStatus::Without(names) => Some(BootstrapWait::ForVoters(names)),
        BootstrapStatus::Remembered(names) if is_new => Some(BootstrapWait::ForOperator(names)),
        BootstrapStatus::Remembered(names) => Some(BootstrapWait::ForAdmission(names)),
        BootstrapStatus::Forbidden(names) => Some(BootstrapWait::ForExistingCluster(names)),
        BootstrapStatus::MachinesDiffer(names) => Some(BootstrapWait::ForSameMachine(names)),
        BootstrapStatus::StatesDiffer(names) => Some(BootstrapWait::ForSameState(names)),
        BootstrapStatus::Unrequested => Some(BootstrapWait::ForRequest),
        BootstrapStatus::Listening(heard) => Some(BootstrapWait::ForSilence(heard)),
        BootstrapStatus::FilesDiffer(names) => Some(waiting_for_same_voters(cx, names)),
    }
}

fn waiting_for_same_voters(cx: &Context, names: Vec<String>) -> BootstrapWait {
    let nodes = cx.config.others.iter().chain([&cx.config.own]);
    let mut voters: Vec<String> =
        nodes.filter(|node| node.voter).map(|node| node.name.clone()).collect();
    voters.sort();
    BootstrapWait::ForSameVoters { names, voters }
}

fn bootstrap_status(cx: &Context, now: Time) -> BootstrapStatus {
    let (node_id, voters) = (cx.raft.me().node_id, cx.voters_in_file);
    match status_of_peers(&cx.peers, &cx.config.own, node_id, voters, cx.settings(), now) {
        status @ (BootstrapStatus::Here(_) | BootstrapStatus::Unrequested) => {
            match (missing_lost_voters(cx), cx.listening) {
                (missing, _) if !missing.is_empty() => BootstrapStatus::Missing(missing),
                (_, Some(listening)) => BootstrapStatus::Listening(listening.heard),
                (_, None) => status,
            }
        }
        status => status,
    }
}

/// Returns the voters in the log that this node has lost, except for those that have lost their
/// logs as well. They still have a cluster, so this node must not create another one. The other
/// conditions of the bootstrap do not prevent this if its config file does not name them.
fn missing_lost_voters(cx: &Context) -> Vec<String> {
    let voters = cx.config.lost_log.iter().flat_map(|log| log.members.voters());
    let others = voters.filter(|voter| voter.name != cx.config.own.name);
    let has_lost_log = |name: &str| {
        let peer = cx.peers.by_name(name);
        peer.is_some_and(|peer| peer.verified.is_some() && peer.profile.is_uninitialized)
    };
    others.filter(|voter| !has_lost_log(&voter.name)).map(|voter| voter.name.clone()).collect()
}

/// Returns whether the cluster of this node can still elect its first leader. The result is
/// also `Open` if the log does not consist of the bootstrap record alone, if a leader is known,
/// or if this node is not a voter.
fn prospect(cx: &Context) -> Prospect {
    let is_only_entry = cx.raft.log().last_index() == Index(1);
    let Some(record) = bootstrap_record(cx).filter(|_| is_only_entry) else {
        return Prospect::Open;
    };
    let own = cx.raft.me().node_id;
    if !record.is_voter(own) || cx.raft.leader().is_some() {
        return Prospect::Open;
    }
    // A vote raises the term.
    prospect_of_record(&cx.peers, record, own, cx.raft.term() > Term(0))
}

/// Returns the state of the bootstrap as seen by an uninitialized node. `voters_in_file` is the
/// fingerprint of the voters in its config file.
fn status_of_peers(
    peers: &PeerTable,
    own: &PeerConfig,
    node_id: NodeId,
    voters_in_file: u64,
    settings: Settings,
    now: Time,
) -> BootstrapStatus {
    let initialized = peers.names(|peer| peer.verified.is_some() && !peer.profile.is_uninitialized);
    if !initialized.is_empty() {
        return BootstrapStatus::Remembered(initialized);
    }
    // In a large cluster, a learner challenges the voters less often, so it accepts older
    // answers. This is safe, because a learner never creates the cluster.
    let extra_us = if own.voter { 0 } else { peers.min_learner_interval_us() };
    let max_age_us = ANSWER_MAX_AGE_US + extra_us;
    let is_ready = |peer: &Peer| {
        peer.verified.is_some()
            && peer.contact.answered_at.is_some_and(|at| now.since(at) <= max_age_us)
    };
    let differ = peers.names(|peer| {
        peer.node.voter && is_ready(peer) && peer.profile.voters_in_file != voters_in_file
    });
    if !differ.is_empty() {
        return BootstrapStatus::FilesDiffer(differ);
    }
    // The bootstrap waits a short time for the learners, because one of them may remember a
    // cluster that all voters have lost.
    let learners = peers.names(|peer| !peer.node.voter && peer.verified.is_none());
    if !learners.is_empty() && now.since(peers.started_at()) < LEARNER_WAIT_US {
        return BootstrapStatus::Missing(learners);
    }
    let missing = peers.names(|peer| peer.node.voter && !is_ready(peer));
    let voters = || peers.peers().iter().filter(|peer| peer.node.voter);
    let file_voters = voters().count() + usize::from(own.voter);
    let present = file_voters - missing.len();
    // If two voters cannot reach each other, both may see a majority. The one whose name sorts
    // later waits longer. By then it notices that the others have a cluster.
    let earlier = missing.iter().filter(|name| **name < own.name).count() as u64;
    let timeout_us = MISSING_VOTER_TIMEOUT_US + earlier * MISSING_VOTER_STEP_US;
    let is_long_silent = |peer: &Peer| {
        now.since(peer.contact.name_used_at.unwrap_or(peers.started_at())) >= timeout_us
    };
    let enough = missing.is_empty()
        || settings.bootstrap_by_majority
            && present * 2 > file_voters
            && voters().filter(|peer| !is_ready(peer)).all(is_long_silent);
    if !enough {
        return BootstrapStatus::Missing(missing);
    }
    if own.voter && settings.forbids_bootstrap {
        return BootstrapStatus::Forbidden(Vec::new());
    }
    let forbid = peers
        .names(|peer| peer.node.voter && is_ready(peer) && peer.profile.settings.forbids_bootstrap);
    if !forbid.is_empty() {
        return BootstrapStatus::Forbidden(forbid);
    }
    let differ = peers.names(|peer| {
        let machines = peer.profile.settings.has_machine.zip(settings.has_machine);
        peer.node.voter && is_ready(peer) && machines.is_some_and(|(theirs, own)| theirs != own)
    });
    if own.voter && !differ.is_empty() {
        return BootstrapStatus::MachinesDiffer(differ);
    }
    let differ = peers.names(|peer| {
        let states = peer.profile.settings.initial_state.zip(settings.initial_state);
        // The algorithm of the digest belongs to the feature level.
        let states = states.filter(|_| has_repairs(peer.profile.versions.features.newest));
        peer.node.voter && is_ready(peer) && states.is_some_and(|(theirs, own)| theirs != own)
    });
    if own.voter && !differ.is_empty() {
        return BootstrapStatus::StatesDiffer(differ);
    }
    let awaits_request = own.voter && settings.awaits_request
        || voters().any(|peer| is_ready(peer) && peer.profile.settings.awaits_request);
    let has_request = settings.has_request
        || peers.peers().iter().any(|peer| is_ready(peer) && peer.profile.settings.has_request);
    if awaits_request && !has_request {
        return BootstrapStatus::Unrequested;
    }
    let first = voters()
        .filter(|peer| is_ready(peer))
        .map(|peer| peer.node.name.as_str())
        .chain(own.voter.then_some(own.name.as_str()))
        .min();
    match first {
        Some(first) if first == own.name => {
            let unsure = unsure(peers, is_ready);
            let has_answered_again =
                |peer: &Peer| peers.round() != 0 && peer.contact.answered_seq >= peers.round();
            if !unsure.is_empty() {
                BootstrapStatus::Unsure(unsure)
            } else if missing.is_empty()
                || voters().filter(|peer| is_ready(peer)).all(has_answered_again)
            {
                BootstrapStatus::Here(bootstrap_members(peers, own, node_id, is_ready))
            } else {
                BootstrapStatus::Without(missing)
            }
        }
        Some(first) => BootstrapStatus::By(first.to_string()),
        None => BootstrapStatus::Missing(missing),
    }
}

/// Returns the voters whose last challenge was generated before all other voters had been
/// verified. Since then, they may have joined the cluster of a node that has lost its log.
fn unsure(peers: &PeerTable, is_ready: impl Fn(&Peer) -> bool) -> Vec<String> {
    let voters = || peers.peers().iter().filter(|peer| peer.node.voter && is_ready(peer));
    peers.names(|peer| {
        let others = voters().filter(|other| other.node.name != peer.node.name);
        let last_verified = others.map(|other| other.contact.verified_seq).max().unwrap_or(0);
        peer.node.voter && is_ready(peer) && peer.contact.answered_seq < last_verified
    })
}

/// Returns whether the cluster of this bootstrap record can still elect its first leader. `own`
/// is the node id of this node, which is a voter. `voted` is true if this node may have voted
/// in this cluster. The introduction of this module has the proof.
fn prospect_of_record(
    peers: &PeerTable,
    record: &Membership,
    own: NodeId,
    voted: bool,
) -> Prospect {
    let (mut may_vote, mut may_have_voted) = (1, usize::from(voted));
    let mut elsewhere = Vec::new();
    for member in record.voters() {
        let Some(named) = member.node_id.filter(|named| *named != own) else { continue };
        let peer = peers.by_name(&member.name);
        let verified = peer.and_then(|peer| Some((peer.verified?.node_id, peer.profile.cluster)));
        let (is_gone, is_elsewhere) = verified.map_or((false, false), |(verified, cluster)| {
            (verified != named, cluster.0 != 0 && cluster != record.cluster)
        });
        may_vote += usize::from(!is_gone && !is_elsewhere);
        // A node id belongs to only one cluster, so a node in another cluster has not voted in
        // this one. A node that has lost its log may have voted.
        may_have_voted += usize::from(is_gone || !is_elsewhere);
        if is_elsewhere {
            elsewhere.push(member.name.clone());
        }
    }
    match record.majority() {
        needed if may_vote >= needed => Prospect::Open,
        needed if may_have_voted < needed => Prospect::Failed,
        _ => Prospect::Lost(elsewhere),
    }
}

/// Returns the members for the bootstrap record: all nodes in the config file.
fn bootstrap_members(
    peers: &PeerTable,
    own: &PeerConfig,
    node_id: NodeId,
    is_ready: impl Fn(&Peer) -> bool,
) -> Vec<Member> {
    let voter = |peer: &Peer| Member {
        name: peer.node.name.clone(),
        address: peers.address_in_use(peer),
        node_id: peer.verified.filter(|_| is_ready(peer)).map(|instance| instance.node_id),
        role: MemberRole::Voter,
    };
    // The record names the learners without node ids. The leader adds the ids when it has
    // verified the learners.
    let learner = |peer: &Peer| Member {
        name: peer.node.name.clone(),
        address: peers.address_in_use(peer),
        node_id: None,
        role: MemberRole::Learner,
    };
    let me = Member {
        name: own.name.clone(),
        address: own.address.clone(),
        node_id: Some(node_id),
        role: MemberRole::Voter,
    };
    let file = || peers.peers().iter().filter(|peer| peer.location.in_file.is_some());
    let voters = file().filter(|peer| peer.node.voter).map(voter);
    let learners = file().filter(|peer| !peer.node.voter).map(learner);
    voters.chain(learners).chain([me]).collect()
}
