//! A node of the explored cluster: the real protocol, its disk, the pending writes, and the
//! fingerprint of all these.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::NODES;
use super::bounds::Bounds;
use super::bugs::Bug;
use crate::cluster::wire::message::Hello;
use crate::cluster::wire::message::{Envelope, Message};
use crate::cluster::{Cluster, ClusterConfig};
use crate::raft::RaftConfig;
use crate::raft::election_timer::LeaderContact;
use crate::raft::message::RaftMessage;
use crate::raft::role_state::{Candidate, Follower, PreCandidate, RoleState};
use crate::raft::write_tracker::WriteTracker;
use crate::raft::{Raft, WriteBatch};
use crate::sim::checker::DiskImage;
use crate::tests::protocol::plan::{CLUSTER, MS, initial_disk, name, neighbor};
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance, Time, WriteNumber};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{Member, MemberRole};
use crate::types::rng::Seed;
use crate::types::role::Role;
use crate::types::snapshot::Snapshot;
use crate::types::testing::make;
use crate::types::testing::state_bytes;

/// The time of all events.
pub const NOW: Time = Time(1_000_000 * MS);

/// A leader's sequence numbers start here, until `normalize` replaces them by a count for each
/// receiver.
const UNNORMALIZED: u64 = 1_000;

/// Returns a digest that is the same in each run of the program.
pub fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Identifies an entry when logs are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Stamp {
    pub term: u64,
    pub digest: u64,
}

impl Stamp {
    pub fn of(entry: &LogEntry) -> Stamp {
        Stamp { term: entry.term.0, digest: digest(entry) }
    }
}

/// Returns the stamps of all entries of a log, including those that only its snapshot covers. The
/// state in a snapshot consists of these stamps.
fn stamps<'a>(
    snapshot: Option<&Snapshot>,
    base: Index,
    entries: impl Iterator<Item = &'a LogEntry>,
) -> Vec<Stamp> {
    let mut all = snapshot.map_or(Vec::new(), covered);
    assert!(
        all.len() as u64 >= base.0,
        "the log starts after {base}, but no snapshot covers the entries before it"
    );
    all.truncate(base.0 as usize);
    all.extend(entries.map(Stamp::of));
    all
}

/// Returns the stamps in a snapshot.
fn covered(snapshot: &Snapshot) -> Vec<Stamp> {
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
    let state = state_bytes(snapshot);
    let stamp = |bytes: &[u8]| Stamp { term: number(&bytes[..8]), digest: number(&bytes[8..]) };
    state.chunks_exact(16).map(stamp).collect()
}

/// Frequently used properties of a node, computed once per step.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The fingerprint of the whole node.
    pub digest: u64,
    pub leads: bool,
    pub term: u64,
    pub commit: u64,
    /// 0 while the node is uninitialized.
    pub cluster: ClusterId,
    /// Stamps of the log in memory and of the log on disk, including the entries that snapshots
    /// cover.
    pub log: Vec<Stamp>,
    pub stored: Vec<Stamp>,
    pub covered: Vec<Stamp>,
    /// Boot id of the verified instance of each node. 0: none.
    pub verified: [u64; NODES],
    /// Pending challenges to each node, at most one for each of its addresses.
    pub challenges: [Vec<u64>; NODES],
}

#[derive(Clone)]
pub struct ModelNode {
    pub node_index: usize,
    pub protocol: Cluster,
    pub disk: DiskImage,
    pub writes: VecDeque<WriteBatch>,
    /// Number of pre-vote rounds since the last start.
    pub pre_vote_rounds: u64,
    /// How often this instance has challenged each of the others, and how often it still may.
    pub challenges_sent: [u8; NODES],
    pub challenges_left: [u8; NODES],
    /// Number of appends that were sent to each member while this node is the leader.
    appends_sent: BTreeMap<NodeId, u64>,
    pub facts: Facts,
}

/// Returns the first instance of a node. The next boot ids and node ids are higher by 1.
fn first_instance(node_index: usize) -> NodeInstance {
    NodeInstance { node_id: NodeId(10 * (node_index as u64 + 1) + 1), boot_id: BootId(1) }
}

pub fn node_index_of(node_id: NodeId) -> usize {
    (node_id.0 / 10) as usize - 1
}

/// Returns the number of a log among all logs that its node has had, starting at 1.
pub fn log_number(node_id: NodeId) -> u64 {
    node_id.0 % 10
}

/// Returns the name of a log: a, b, c for the first ones, then a', b', c' and so on.
pub fn log_name(node_id: NodeId) -> String {
    let lost = log_number(node_id).saturating_sub(1) as usize;
    name(node_index_of(node_id)) + &"'".repeat(lost)
}

impl ModelNode {
    /// Creates a node at the start of a run.
    pub fn new(node_index: usize, bounds: &Bounds) -> ModelNode {
        let instance = first_instance(node_index);
        let Some(logs) = &bounds.logs else {
            return ModelNode::with_disk(instance, DiskImage::default(), bounds);
        };
        let voters = (0..bounds.voters).map(|voter| first_instance(voter).node_id);
        let disk = initial_disk(&Vec::from_iter(voters), logs[node_index], bounds.term);
        let mut node = ModelNode::with_disk(instance, disk, bounds);
        for other in (0..bounds.voters).filter(|other| *other != node_index) {
            node.verify(first_instance(other));
        }
        node.normalize(&mut [], bounds);
        node
    }

    /// Returns the next instance of this node, after it has lost its log.
    pub fn without_log(&self, bounds: &Bounds) -> ModelNode {
        let NodeInstance { node_id, boot_id } = self.me();
        let instance =
            NodeInstance { node_id: NodeId(node_id.0 + 1), boot_id: BootId(boot_id.0 + 1) };
        ModelNode::with_disk(instance, DiskImage::default(), bounds)
    }

    fn with_disk(instance: NodeInstance, disk: DiskImage, bounds: &Bounds) -> ModelNode {
        let node_index = node_index_of(instance.node_id);
        let mut node = ModelNode {
            node_index,
            protocol: started(instance, &disk, bounds),
            disk,
            writes: VecDeque::new(),
            pre_vote_rounds: 0,
            challenges_sent: [0; NODES],
            challenges_left: bounds.challenges.map_or([0; NODES], |all| all[node_index]),
            appends_sent: BTreeMap::new(),
            facts: Facts::default(),
        };
        node.normalize(&mut [], bounds);
        node
    }

    pub fn me(&self) -> NodeInstance {
        self.protocol.raft().me()
    }

    pub fn boot_id(&self) -> u64 {
        self.me().boot_id.0
    }

    /// Returns the position of another node in the peer table.
    pub fn peer(&self, node_index: usize) -> usize {
        let name = name(node_index);
        let at = self.protocol.peers().iter().position(|peer| peer.node.name == name);
        at.expect("all nodes are peers")
    }

    /// Returns whether the other node has an address without a pending challenge.
    pub fn may_challenge(&self, node_index: usize) -> bool {
        let peer = &self.protocol.peers()[self.peer(node_index)];
        self.facts.challenges[node_index].len() < peer.all_addresses().len()
    }

    /// Returns whether the log contains an entry of a client up to this index.
    pub fn has_client_entry(&self, up_to: u64) -> bool {
        let mut entries =
            self.protocol.raft().log().from(Index(1)).filter(|(index, _)| index.0 <= up_to);
        entries.any(|(_, entry)| matches!(entry.payload, Payload::Client(_)))
    }

    /// Returns whether the node has committed an entry that was proposed in this run. The entries
    /// of the initial logs are longer.
    pub fn has_committed_proposal(&self) -> bool {
        let committed = self.protocol.raft().log().from(Index(1));
        let mut committed = committed.take_while(|(index, _)| index.0 <= self.facts.commit);
        committed.any(|(_, entry)| matches!(&entry.payload, Payload::Client(it) if it.len() == 1))
    }

    /// Crashes and restarts the node. The first `reached` pending writes are on its disk, and the
    /// first `torn` entries of the next write.
    pub fn restart(&mut self, reached: u8, torn: u8, bounds: &Bounds) {
        for record in self.writes.drain(..usize::from(reached)) {
            self.disk.write(&record);
        }
        if torn > 0
            && let Some(mut record) = self.writes.pop_front()
        {
            record.entries.truncate(usize::from(torn));
            self.disk.write(&record);
        }
        self.writes.clear();
        bounds.bug.at_restart(&mut self.disk);
        let instance = NodeInstance { boot_id: BootId(self.boot_id() + 1), ..self.me() };
        self.protocol = started(instance, &self.disk, bounds);
        self.pre_vote_rounds = 0;
    }

    /// Takes a snapshot of all entries that may be applied, and stores it.
    pub fn compact(&mut self, bug: Bug) {
        let index = self.protocol.raft().applicable();
        let term = self.protocol.raft().log().term_at(index).expect("it is in the log");
        let mut state = Vec::new();
        for stamp in &self.facts.log[..index.0 as usize] {
            state.extend_from_slice(&stamp.term.to_le_bytes());
            state.extend_from_slice(&stamp.digest.to_le_bytes());
        }
        let (members_index, members) = self.protocol.memberships().at(index).expect("members");
        let mut members = members.clone();
        bug.at_snapshot(&mut members);
        let snapshot = make((index, term), (members_index, &members), &Default::default(), &state);
        self.disk.compacted(&snapshot, self.disk.base.0);
        self.protocol.compact(snapshot.clone(), NOW);
        self.disk.compacted(&snapshot, self.protocol.raft().log().base_index());
    }

    /// Creates a challenge for another node, and returns its value.
    pub fn challenge(&mut self, node_index: usize) -> u64 {
        let peer_index = self.peer(node_index);
        challenge(&mut self.protocol, peer_index)
    }

    /// Verifies an instance of another node by a reply to a challenge, for runs that do not explore
    /// the messages before this reply.
    pub fn verify(&mut self, instance: NodeInstance) {
        let node_index = node_index_of(instance.node_id);
        let hello = Hello {
            name: name(node_index),
            answer: self.challenge(node_index),
            members: Index(u64::MAX),
            settings: self.protocol.cx().settings(),
            ..Hello::default()
        };
        let message = Message::Hello(hello);
        let envelope = Envelope { cluster: CLUSTER, from: instance, to: self.me(), message };
        self.protocol.receive(envelope, NOW).expect("the reply to a challenge is accepted");
    }

    /// Normalizes the state after a step that has sent these messages, and computes the facts.
    pub fn normalize(&mut self, sends: &mut [Envelope], bounds: &Bounds) {
        if !bounds.leader_stickiness {
            self.protocol.raft_mut().leader_contact.heard_at = None;
        }
        if !bounds.pre_votes {
            // Any member may have refused the pre-vote of a node with an older log.
            let is_member = self.protocol.members().is_some();
            self.protocol.raft_mut().election_timer.refused_older_log = is_member;
        }
        if bounds.explores_verification() {
            self.number_appends(sends);
        }
        if let Some(leader) =
            self.protocol.raft().leader_state().filter(|_| bounds.bug == Bug::None)
        {
            let reports_loss = leader.progress().values().any(|it| it.is_paused());
            assert!(!reports_loss, "detects lost entries, although no disk was set back");
        }
        self.protocol.accept_all_rejections();
        self.sort_waiting_messages();
        if self.writes.is_empty() && self.protocol.failure().is_none() {
            reset_write_numbers(&mut self.protocol);
        }
        let uninitialized = self.protocol.raft().hard_state.cluster.is_none();
        let is_bootstrap_node = self.node_index == 0 || bounds.bug == Bug::BootstrapsByMajority;
        self.protocol.cx_mut().peers.normalize(uninitialized, is_bootstrap_node, NOW);
        let protocol = &self.protocol;
        let (mut verified, mut challenges) = ([0; NODES], <[Vec<u64>; NODES]>::default());
        for (peer, open) in protocol.peers().iter().zip(protocol.cx().peers.open_challenges()) {
            let node_index = usize::from(peer.node.name.as_bytes()[0] - b'a');
            verified[node_index] = peer.verified.map_or(0, |instance| instance.boot_id.0);
            challenges[node_index] = open;
        }
        self.facts = Facts {
            digest: self.digest(),
            leads: protocol.raft().role() == Role::Leader,
            term: protocol.raft().term().0,
            commit: protocol.raft().commit_index().0,
            cluster: protocol.raft().hard_state().cluster.unwrap_or_default(),
            log: stamps(
                protocol.raft().snapshots().latest(),
                protocol.raft().log().base_index(),
                protocol.raft().log().from(Index(1)).map(|(_, entry)| entry),
            ),
            stored: stamps(self.disk.snapshot.as_ref(), self.disk.base.0, self.disk.entries.iter()),
            covered: protocol.raft().snapshots().latest().map_or(Vec::new(), covered),
            verified,
            challenges,
        };
    }

    /// Numbers the leader's appends for each receiver.
    fn number_appends(&mut self, sends: &mut [Envelope]) {
        if !self.protocol.raft().leads() {
            self.appends_sent.clear();
        }
        // An acknowledgement of this step arrived before the appends of this step were sent.
        self.protocol.limit_acknowledged_seqs(&self.appends_sent);
        let mut numbers: BTreeMap<(NodeId, u64), u64> = BTreeMap::new();
        for envelope in sends {
            if let Message::Raft(RaftMessage::AppendEntries(append)) = &mut envelope.message {
                let to = envelope.to.node_id;
                let number = self.appends_sent.entry(to).or_default();
                *number += 1;
                numbers.insert((to, append.seq), *number);
                append.seq = *number;
            }
        }
        self.protocol.drop_removed_notices();
        let RoleState::Leader(leader) = &mut self.protocol.raft_mut().role else { return };
        for (member, progress) in leader.test_progress_mut() {
            progress.settle(|seq| numbers.get(&(*member, seq)).copied().unwrap_or(seq));
        }
        let progress = leader.progress();
        self.appends_sent.retain(|member, _| progress.contains_key(member));
        leader.test_restart_numbers(UNNORMALIZED);
        leader.test_set_heartbeat_at(NOW.plus(30 * MS));
    }

    /// Sorts the messages that wait for the same write, and removes duplicates. They are released
    /// at the same time, to a network that duplicates and reorders messages.
    fn sort_waiting_messages(&mut self) {
        let waiting = &mut self.protocol.cx_mut().outbox.awaiting_write;
        let held = waiting.make_contiguous();
        assert!(held.is_sorted_by_key(|(gate, _)| *gate), "not in the order of writes: {held:?}");
        held.sort_by_cached_key(|(gate, outgoing)| (*gate, digest(&outgoing.envelope)));
        let mut unique: VecDeque<_> = VecDeque::with_capacity(held.len());
        for message in waiting.drain(..) {
            if unique.back() != Some(&message) {
                unique.push_back(message);
            }
        }
        *waiting = unique;
    }

    /// Returns the fingerprint: everything that can affect the behavior of the node or the result
    /// of a check. The patterns list all fields, so that each new field requires a decision. The
    /// introduction of `explore` explains which fields can be left out.
    fn digest(&self) -> u64 {
        let ModelNode {
            node_index,
            protocol,
            disk,
            writes,
            pre_vote_rounds,
            challenges_sent,
            challenges_left,
            appends_sent,
            facts: _,
        } = self;
        let mut hasher = DefaultHasher::new();
        (node_index, pre_vote_rounds, challenges_sent, challenges_left, appends_sent)
            .hash(&mut hasher);
        (&disk.hard, &disk.snapshot, disk.base, &disk.entries).hash(&mut hasher);
        for WriteBatch { number, hard, from, entries, install } in writes {
            (number, hard, from, entries, install).hash(&mut hasher);
        }
        hash_protocol(protocol, &mut hasher);
        hasher.finish()
    }
}

/// Creates a challenge for the first address of a peer, and returns its value.
pub fn challenge(protocol: &mut Cluster, peer_index: usize) -> u64 {
    let address = protocol.peers()[peer_index].address.expect("an IP address");
    let cx = protocol.cx_mut();
    cx.peers.challenge(peer_index, address, &mut cx.raft.random.secure)
}

/// Starts to count writes at 0 again. No write may be pending, so the numbers of earlier writes are
/// not needed any more.
fn reset_write_numbers(protocol: &mut Cluster) {
    let waiting = protocol.cx().outbox.awaiting_write();
    assert!(waiting.is_empty(), "{waiting:?} waits although no write is pending");
    let mut idle = protocol.raft().writes.clone();
    assert_eq!(idle.issue(protocol.raft().log.last_index(), NOW), None, "an entry was not written");
    assert!(idle.is_completed(idle.hard_gate()), "a write is pending");
    protocol.raft_mut().writes = WriteTracker::recovered(protocol.raft().writes.durable());
    if let Some(candidacy) = protocol.raft_mut().role.candidacy_mut() {
        candidacy.own_vote = WriteNumber(0);
    }
}

fn hash_protocol(protocol: &Cluster, hasher: &mut DefaultHasher) {
    protocol.hash_topics(hasher);
    let cx = protocol.cx();
    let (raft, peers, outbox, failure) = (&cx.raft, &cx.peers, &cx.outbox, &cx.failure);
    let Raft {
        config: _,
        me,
        hard_state,
        log,
        writes,
        last_applied: _,
        commit_index,
        snapshots,
        confs,
        role,
        election_timer,
        leader_contact,
        last_quorum_at: _,
        elected_in: _,
        environment: _,
        random: _,
        events,
    } = raft;
    assert!(events.is_empty(), "some events were not processed");
    (me, hard_state, log, commit_index, writes, confs).hash(hasher);
    (snapshots, failure, election_timer.refused_older_log).hash(hasher);
    let LeaderContact { leader, heard_at, newest } = leader_contact;
    heard_at.is_some().hash(hasher);
    // Messages of older terms are ignored in any case.
    (newest.0 == hard_state.term).then_some((leader, newest.1)).hash(hasher);
    let waiting = outbox.awaiting_write();
    waiting.len().hash(hasher);
    for (number, outgoing) in waiting {
        (number, &outgoing.envelope).hash(hasher);
    }
    hash_role(role, hasher);
    peers.hash_all(hasher);
}

fn hash_role(role: &RoleState, hasher: &mut DefaultHasher) {
    std::mem::discriminant(role).hash(hasher);
    match role {
        RoleState::Follower(Follower { leader, verified, seq, acknowledge, acknowledged }) => {
            (leader, verified, seq, acknowledge, acknowledged).hash(hasher);
        }
        RoleState::PreCandidate(PreCandidate { round, granted, candidacy }) => {
            let candidacy = candidacy.as_ref().map(|c| (&c.granted, c.own_vote));
            (round, granted, candidacy).hash(hasher);
        }
        RoleState::Candidate(Candidate {
            started_at: _,
            leadership_transfer: _,
            granted,
            own_vote,
        }) => {
            (granted, own_vote).hash(hasher);
        }
        RoleState::Leader(leader) => leader.test_hash(hasher),
    }
}

fn started(instance: NodeInstance, disk: &DiskImage, bounds: &Bounds) -> Cluster {
    let node_index = node_index_of(instance.node_id);
    let others = (0..bounds.voters).filter(|other| *other != node_index);
    let others = others.map(|other| bounds.neighbor(node_index, other)).collect();
    let defaults = ClusterConfig::with_defaults(neighbor(node_index, bounds.voters), others);
    let config = ClusterConfig {
        failure_timeout_us: None,
        bootstrap_by_majority: bounds.bug == Bug::BootstrapsByMajority,
        raft: RaftConfig { tail_entries: 0, message_bytes: bounds.append_bytes, ..defaults.raft },
        ..defaults
    };
    let saved = disk.saved(instance.node_id);
    let mut protocol = Cluster::new(config, saved, instance.boot_id, Seed::default(), NOW);
    if bounds.bug == Bug::BootstrapsByMajority {
        protocol.cx_mut().peers.bug_skips_wait_for_voters();
    }
    protocol
}

impl fmt::Debug for ModelNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ModelNode { protocol, disk, facts, .. } = self;
        let terms = |entries: &mut dyn Iterator<Item = &LogEntry>| {
            entries.map(|entry| entry.term.to_string()).collect::<Vec<_>>().join(" ")
        };
        let log = terms(&mut protocol.raft().log().from(Index(1)).map(|(_, entry)| entry));
        let stored = terms(&mut disk.entries.iter());
        write!(f, "{} boot {} ", log_name(self.me().node_id), self.boot_id())?;
        write!(
            f,
            "{} cluster {} term {}",
            protocol.raft().role(),
            facts.cluster,
            protocol.raft().term()
        )?;
        if let Some(candidate) = protocol.raft().hard_state().voted_for {
            write!(f, " voted {}", log_name(candidate))?;
        }
        write!(f, " log after {} [{log}]", protocol.raft().log().base_index())?;
        write!(f, " commit {} members", protocol.raft().commit_index())?;
        for member in protocol.members().into_iter().flat_map(|members| &members.members) {
            write!(f, " {}", in_short(member))?;
        }
        for (whose, index) in [
            ("snapshot", protocol.raft().snapshots().latest().map(|snapshot| snapshot.id.index)),
            ("stored snapshot", disk.snapshot.as_ref().map(|snapshot| snapshot.id.index)),
        ] {
            if let Some(index) = index {
                write!(f, " {whose} {index}")?;
            }
        }
        if disk.hard != *protocol.raft().hard_state() || stored != log {
            write!(f, " disk term {} [{stored}]", disk.hard.term)?;
        }
        write!(f, " verified boot ids {:?}", facts.verified)?;
        write!(f, " may challenge {:?}", self.challenges_left)
    }
}

fn in_short(member: &Member) -> String {
    let node_id = member.node_id.map_or(String::from("?"), log_name);
    match member.role {
        MemberRole::Voter => node_id,
        MemberRole::PromotingLearner => node_id + "+",
        MemberRole::Learner => node_id + "-",
    }
}
