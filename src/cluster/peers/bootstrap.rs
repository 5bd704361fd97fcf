//! Decides which node bootstraps the cluster, and with which members. After the bootstrap, decides
//! whether the cluster can still elect its first leader.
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
//! The proof does not need the time limit in condition 2, nor the conditions 4 to 7.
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

use crate::types::ids::{NodeId, Time};

use super::settings::Settings;
use super::{ANSWER_MAX_AGE_US, Peer, PeerConfig, PeerTable};
use crate::types::membership::{Member, MemberRole, Membership};

/// A majority creates the cluster if the other voters have been silent for this time, in
/// microseconds.
const MISSING_VOTER_TIMEOUT_US: u64 = 2_000_000;
/// Additional time for each missing voter whose name sorts before that of this node, in
/// microseconds.
const MISSING_VOTER_STEP_US: u64 = 500_000;
/// Time after the start in which the bootstrap waits for the learners, in microseconds.
const LEARNER_WAIT_US: u64 = 300_000;

/// Returns a stable hash (FNV-1a, 64 bits) of the names of all voters among these nodes, in any
/// order. It ignores addresses, which may differ between the files, and learners, which take no
/// part in the bootstrap.
pub fn fingerprint<'a>(nodes: impl Iterator<Item = &'a PeerConfig>) -> u64 {
    let mut names: Vec<&str> =
        nodes.filter(|node| node.voter).map(|node| node.name.as_str()).collect();
    names.sort_unstable();
    // Names are valid UTF-8, so they never contain the separator.
    let bytes = names.iter().flat_map(|name| name.bytes().chain([0xff]));
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// The state of the bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapStatus {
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
}

/// Whether a cluster can still elect its first leader, from the view of a voter whose log contains
/// only the bootstrap record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prospect {
    /// It can elect a leader.
    Open,
    /// It never had a leader, and will never have one if this voter leaves.
    Failed,
    /// It cannot elect a leader, but may have had one. These voters belong to another cluster.
    Lost(Vec<String>),
}

impl PeerTable {
    /// Returns the state of the bootstrap as seen by an uninitialized node. `voters_in_file` is the
    /// fingerprint of the voters in its config file.
    pub fn bootstrap_status(
        &self,
        own: &PeerConfig,
        node_id: NodeId,
        voters_in_file: u64,
        settings: Settings,
        now: Time,
    ) -> BootstrapStatus {
        let initialized = self.names(|peer| peer.verified.is_some() && !peer.is_uninitialized);
        if !initialized.is_empty() {
            return BootstrapStatus::Remembered(initialized);
        }
        // In a large cluster, a learner challenges the voters less often, so it accepts older
        // answers. This is safe, because a learner never creates the cluster.
        let extra_us = if own.voter { 0 } else { self.min_learner_interval_us() };
        let max_age_us = ANSWER_MAX_AGE_US + extra_us;
        let is_ready = |peer: &Peer| {
            peer.verified.is_some()
                && peer.answered_at.is_some_and(|at| now.since(at) <= max_age_us)
        };
        let differ = self.names(|peer| {
            peer.node.voter && is_ready(peer) && peer.voters_in_file != voters_in_file
        });
        if !differ.is_empty() {
            return BootstrapStatus::FilesDiffer(differ);
        }
        // The bootstrap waits a short time for the learners, because one of them may remember a
        // cluster that all voters have lost.
        let learners = self.names(|peer| !peer.node.voter && peer.verified.is_none());
        if !learners.is_empty() && now.since(self.started_at) < LEARNER_WAIT_US {
            return BootstrapStatus::Missing(learners);
        }
        let missing = self.names(|peer| peer.node.voter && !is_ready(peer));
        let voters = || self.peers.iter().filter(|peer| peer.node.voter);
        let file_voters = voters().count() + usize::from(own.voter);
        let present = file_voters - missing.len();
        // If two voters cannot reach each other, both may see a majority. The one whose name sorts
        // later waits longer. By then it notices that the others have a cluster.
        let earlier = missing.iter().filter(|name| **name < own.name).count() as u64;
        let timeout_us = MISSING_VOTER_TIMEOUT_US + earlier * MISSING_VOTER_STEP_US;
        let is_long_silent =
            |peer: &Peer| now.since(peer.name_used_at.unwrap_or(self.started_at)) >= timeout_us;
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
        let forbid = self.names(|peer| peer.node.voter && is_ready(peer) && peer.forbids_bootstrap);
        if !forbid.is_empty() {
            return BootstrapStatus::Forbidden(forbid);
        }
        let differ = self.names(|peer| {
            let machines = peer.has_machine.zip(settings.has_machine);
            peer.node.voter && is_ready(peer) && machines.is_some_and(|(theirs, own)| theirs != own)
        });
        if own.voter && !differ.is_empty() {
            return BootstrapStatus::MachinesDiffer(differ);
        }
        let first = voters()
            .filter(|peer| is_ready(peer))
            .map(|peer| peer.node.name.as_str())
            .chain(own.voter.then_some(own.name.as_str()))
            .min();
        match first {
            Some(first) if first == own.name => {
                let unsure = self.unsure(is_ready);
                let has_answered_again =
                    |peer: &Peer| self.round != 0 && peer.answered_seq >= self.round;
                if !unsure.is_empty() {
                    BootstrapStatus::Unsure(unsure)
                } else if missing.is_empty()
                    || voters().filter(|peer| is_ready(peer)).all(has_answered_again)
                {
                    BootstrapStatus::Here(self.bootstrap_members(own, node_id, is_ready))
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
    fn unsure(&self, is_ready: impl Fn(&Peer) -> bool) -> Vec<String> {
        let voters = || self.peers.iter().filter(|peer| peer.node.voter && is_ready(peer));
        self.names(|peer| {
            let others = voters().filter(|other| other.node.name != peer.node.name);
            let last_verified = others.map(|other| other.verified_seq).max().unwrap_or(0);
            peer.node.voter && is_ready(peer) && peer.answered_seq < last_verified
        })
    }

    /// Returns whether the cluster of this bootstrap record can still elect its first leader. `own`
    /// is the node id of this node, which is a voter. `voted` is true if this node may have voted
    /// in this cluster. The introduction of this module has the proof.
    pub fn prospect(&self, record: &Membership, own: NodeId, voted: bool) -> Prospect {
        let (mut may_vote, mut may_have_voted) = (1, usize::from(voted));
        let mut elsewhere = Vec::new();
        for member in record.voters() {
            let Some(named) = member.node_id.filter(|named| *named != own) else { continue };
            let peer = self.by_name(&member.name);
            let verified = peer.and_then(|peer| Some((peer.verified?.node_id, peer.cluster)));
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
        &self,
        own: &PeerConfig,
        node_id: NodeId,
        is_ready: impl Fn(&Peer) -> bool,
    ) -> Vec<Member> {
        let voter = |peer: &Peer| Member {
            name: peer.node.name.clone(),
            address: self.address_in_use(peer),
            node_id: peer.verified.filter(|_| is_ready(peer)).map(|instance| instance.node_id),
            role: MemberRole::Voter,
        };
        // The record names the learners without node ids. The leader adds the ids when it has
        // verified the learners.
        let learner = |peer: &Peer| Member {
            name: peer.node.name.clone(),
            address: self.address_in_use(peer),
            node_id: None,
            role: MemberRole::Learner,
        };
        let me = Member {
            name: own.name.clone(),
            address: own.address.clone(),
            node_id: Some(node_id),
            role: MemberRole::Voter,
        };
        let file = || self.peers.iter().filter(|peer| peer.file_address.is_some());
        let voters = file().filter(|peer| peer.node.voter).map(voter);
        let learners = file().filter(|peer| !peer.node.voter).map(learner);
        voters.chain(learners).chain([me]).collect()
    }
}
