//! One node among verified peers that send anything. No assertion of the node may fail.
//!
//! Unlike in `sim::fuzz`, all numbers are close to the state of the node. So most messages are
//! accepted, and the node is elected, changes its members and installs snapshots.

use std::collections::VecDeque;

use bytes::Bytes;

use super::plan::{name, neighbor};
use super::world::{MS, Plan, World};
use crate::cluster::Cluster;
use crate::cluster::wire::codec;
use crate::cluster::wire::message::*;
use crate::cluster::wire::message::{Envelope, LogLost, Message, Propose};
use crate::cluster::wire::outbox::Ready;
use crate::raft::message::*;
use crate::raft::role_state::RoleState;
use crate::tests::size::by_size;
use crate::types::encoding::snapshot;
use crate::types::ids::*;
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::{LivenessEntry, LivenessTable};
use crate::types::log_entry::*;
use crate::types::membership::ConfChange;
use crate::types::membership::{Member, MemberRole, Membership};
use crate::types::rng::Rng;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::types::testing::make;

const STEPS: usize = 500;
/// Number of names that the peers use. The first three are the voters at the start.
const NAMES: u64 = 5;

struct Attack {
    node: Cluster,
    rng: Rng,
    now: Time,
    node_ids: Vec<NodeId>,
    /// The incomplete writes of the node.
    writes: VecDeque<WriteNumber>,
    /// The node's latest challenge, and the port to which it was sent.
    challenge: (u64, u16),
    /// The latest request for a change, with its permit.
    request: Option<ConfChangeRequest>,
    seq: u64,
}

impl Attack {
    fn below(&mut self, limit: u64) -> u64 {
        self.rng.between(0, limit - 1)
    }

    /// Returns `number` in three of four cases, and otherwise a number close to it.
    fn near(&mut self, number: u64) -> u64 {
        if self.below(4) > 0 { number } else { (number + self.below(6)).saturating_sub(4) }
    }

    fn index(&mut self) -> Index {
        let log = self.node.raft().log();
        let known = [log.base_index(), self.node.raft().commit_index(), log.last_index()];
        let index = known[self.below(5).min(2) as usize];
        Index(self.near(index.0))
    }

    fn node_id(&mut self) -> NodeId {
        let position = self.below(self.node_ids.len() as u64);
        self.node_ids[position as usize]
    }

    /// Returns the members of the node with one change, if the decoder accepts the result.
    fn members(&mut self) -> Membership {
        let current = self.node.members().expect("the node has members").clone();
        let mut next = current.clone();
        let number = self.below(NAMES) as usize;
        next.members.retain(|member| member.name != name(number));
        let node_id = Some(self.node_id()).filter(|_| self.below(8) > 0);
        let roles = [MemberRole::Learner, MemberRole::PromotingLearner, MemberRole::Voter];
        let role = roles[self.below(5).min(2) as usize];
        let address = neighbor(self.near(number as u64) as usize, 0).address;
        match self.below(8) {
            0 => next = current.without(&name(number)),
            1 => next.history.forgotten = self.index().max(next.history.last_index()),
            _ => next.members.push(Member { name: name(number), address, node_id, role }),
        }
        next.history.recent.retain(|request| request.index > next.history.forgotten);
        next.members.sort_by(|a, b| a.name.cmp(&b.name));
        if next.is_valid() { next } else { current }
    }

    fn entry(&mut self, term: Term) -> LogEntry {
        let instance = NodeInstance { node_id: self.node_id(), boot_id: BootId(self.below(3)) };
        let liveness = LivenessEntry::new(instance, self.below(2) == 0, 0);
        let payload = match self.below(6) {
            0 => Payload::Internal(InternalEntry::Members(Box::new(self.members()))),
            1 | 2 => Payload::Internal(InternalEntry::Liveness(liveness)),
            _ => Payload::Client(Bytes::from_static(b"command")),
        };
        LogEntry { term: Term(self.near(term.0)), payload }
    }

    fn snapshot(&mut self, term: Term) -> Snapshot {
        let members = self.members();
        let index = Index(self.index().0 + 1).max(members.history.last_index());
        let members_index = Index(1 + self.below(index.0));
        let at = (index, Term(self.near(term.0)));
        make(at, (members_index, &members), &LivenessTable::default(), b"")
    }

    /// Returns the id of the node's snapshot, or of a large one that ends near the base of its log.
    fn snapshot_id(&mut self) -> SnapshotMeta {
        let index = Index(self.near(self.node.raft().log().base_index().0));
        let term = self.node.raft().log().term_at(index).unwrap_or_default();
        let large = SnapshotMeta { index, term, length: 60_000, checksum: 0 };
        let own = self.node.raft().snapshots().latest().map(|latest| latest.id);
        own.filter(|_| self.below(2) == 0).unwrap_or(large)
    }

    fn request(&mut self) -> ConfChangeRequest {
        if let Some(request) = self.request.take().filter(|request| request.permit.is_some()) {
            return request;
        }
        let number = self.below(NAMES) as usize;
        let (name, address) = (name(number), neighbor(number, 0).address);
        let change = match self.below(4) {
            0 => ConfChange::Remove { name },
            1 => ConfChange::Transfer { to: name },
            kind => ConfChange::Add { name, address, voter: kind == 2 },
        };
        let permit = Permit { term: self.node.raft().term(), number: 1, last_index: self.index() };
        let permit = Some(permit).filter(|_| self.below(4) == 0);
        let id = self.below(8);
        self.request.insert(ConfChangeRequest { id, permit, change }).clone()
    }

    /// Returns a message in the role of a leader.
    fn order(&mut self, term: Term) -> Message {
        self.seq += 1;
        let (seq, index, leader_commit) = (self.near(self.seq), self.index(), self.index());
        Message::Raft(match self.below(40) {
            0 => return Message::Removed(RemovedNotice { index, commit_term: term }),
            1 => return Message::LogLost(LogLost { term, index }),
            2 => return Message::MembershipHint(MembershipHint { index, members: self.members() }),
            3 => {
                return Message::NewerLog(LogSummary {
                    last_term: term,
                    last_index: index,
                    members_index: leader_commit,
                    members: self.members(),
                });
            }
            4..=7 => RaftMessage::TimeoutNow(TimeoutNow { term }),
            8..=11 => {
                let Snapshot { id, data, .. } = self.snapshot(term);
                RaftMessage::InstallSnapshot(InstallSnapshot { term, seq, id, offset: 0, data })
            }
            12..=15 => RaftMessage::Heartbeat(Heartbeat {
                term,
                seq,
                leader_commit,
                quorum_age_us: 0,
                confirmation: None,
            }),
            16 | 17 => RaftMessage::CommitNotice(CommitNotice { term, leader_commit }),
            _ => {
                let prev_log_term = self.node.raft().log().term_at(index).unwrap_or(term);
                RaftMessage::AppendEntries(AppendEntries {
                    term,
                    seq,
                    prev_log_index: index,
                    prev_log_term: Term(self.near(prev_log_term.0)),
                    leader_commit,
                    entries: (0..self.below(4)).map(|_| self.entry(term)).collect(),
                })
            }
        })
    }

    /// Returns a message in the role of a follower.
    fn reply(&mut self, term: Term) -> Message {
        let seq = self.node.raft().leader_state().map_or(0, |leader| leader.seq());
        let (seq, index, other) = (self.near(seq), self.index(), self.index());
        let outcome = match self.below(20) {
            0..=3 => AppendOutcome::Matched { index },
            4 | 5 => AppendOutcome::Mismatch {
                prev_log_index: index,
                hint_index: Index(self.below(other.0 + 1)),
                hint_term: Term(self.near(term.0)),
            },
            6..=8 => {
                let (matched, verified, full) = (other, index, self.below(8) == 0);
                let reply = HeartbeatReply { term, seq, matched, verified, full, stalled: !full };
                return RaftMessage::HeartbeatReply(reply).into();
            }
            9 | 10 | 16..=19 => {
                let id = self.snapshot_id();
                let received = self.below(id.length + 2);
                let reply = InstallSnapshotReply { term, seq, id, received };
                return RaftMessage::InstallSnapshotReply(reply).into();
            }
            11 => return RaftMessage::ReadIndex(ReadIndex { id: seq }).into(),
            12 => return Message::Stopping,
            13 => {
                let operations = vec![Bytes::from_static(b"command"); 3];
                return Message::Propose(Propose { retry: self.below(2) == 0, operations });
            }
            _ => return Message::ConfChange(self.request()),
        };
        RaftMessage::AppendEntriesReply(AppendEntriesReply { term, seq, outcome }).into()
    }

    /// Returns a message of an election.
    fn ballot(&mut self, term: Term) -> RaftMessage {
        let (last_log_index, last_log_term) = (self.index(), self.node.raft().log().last_term());
        let round = match &self.node.raft().role {
            RoleState::PreCandidate(candidate) => candidate.round,
            _ => 0,
        };
        match self.below(8) {
            0 => RaftMessage::PreVote(PreVote { round, term, last_log_index, last_log_term }),
            1 => RaftMessage::RequestVote(RequestVote {
                term,
                last_log_index,
                last_log_term,
                leadership_transfer: self.below(2) == 0,
            }),
            2..=4 => RaftMessage::PreVoteReply(PreVoteReply { round, term, granted: true }),
            _ => RaftMessage::RequestVoteReply(RequestVoteReply { term, granted: true }),
        }
    }

    fn receive(&mut self, from: NodeInstance, message: Message) {
        let cluster = self.node.raft().hard_state().cluster.expect("the node has a cluster");
        let _ = self
            .node
            .receive(Envelope { cluster, from, to: self.node.raft().me(), message }, self.now);
    }

    fn lie(&mut self) {
        let peers: Vec<_> = self.node.peers().iter().filter_map(|peer| peer.verified).collect();
        let leader = peers.iter().find(|peer| Some(peer.node_id) == self.node.raft().leader());
        let any = peers.get(self.below(peers.len().max(1) as u64) as usize);
        let Some(&from) = leader.filter(|_| self.below(16) > 0).or(any) else { return };
        let term = self.node.raft().term();
        let term = if self.below(8) == 0 { Term(self.near(term.0 + 1)) } else { term };
        let message =
            match (self.below(32), self.node.raft().leads(), self.node.raft().role.is_follower()) {
                (0, ..) => self.order(term),
                (1, ..) | (2.., false, false) => self.ballot(term).into(),
                (2, ..) | (_, true, _) => self.reply(term),
                _ => self.order(term),
            };
        self.receive(from, message);
    }

    /// Answers the latest challenge with any node id.
    fn answer(&mut self) {
        let (answer, port) = self.challenge;
        let hello = Hello { name: name(usize::from(port - 1)), answer, ..Hello::default() };
        let from = NodeInstance { node_id: self.node_id(), boot_id: BootId(1 + self.below(2)) };
        self.receive(from, Message::Hello(hello));
    }

    /// Compacts the log with a snapshot that the node has to be able to read again.
    fn compact(&mut self) {
        let index = self.node.raft().applicable();
        let Some(term) = self.node.raft().log().term_at(index) else { return };
        let Some((since, members)) = self.node.memberships().at(index) else { return };
        // A leader continues the transfer of another snapshot only if its own one is longer.
        let (liveness, state) =
            (self.node.liveness_at(index), vec![0; 60_000 * (self.seq as usize % 2)]);
        let made = make((index, term), (since, members), &liveness, &state);
        let bytes = made.data.in_memory().expect("it is in memory").clone();
        self.node.compact(snapshot::open_bytes(made.id, bytes).expect("it is valid"), self.now);
    }

    fn flush(&mut self) {
        let mut ready = Ready::default();
        let applicable = self.node.raft().applicable();
        self.node.applied(applicable);
        self.node.flush(self.now, &mut ready);
        self.writes.extend(ready.write.map(|write| self.node.record(&write).number));
        for outgoing in ready.messages {
            let (message, mut bytes) = (outgoing.envelope.message, Vec::new());
            codec::encode_message(&message, &mut bytes);
            assert_eq!(codec::decode_message(&bytes).as_ref(), Ok(&message));
            match message {
                Message::Hello(hello) => {
                    self.challenge = (hello.challenge, outgoing.address.port())
                }
                Message::ConfChangeReply(reply) => ready.changes.push(reply),
                _ => {}
            }
        }
        for reply in ready.changes {
            if let (ConfChangeOutcome::Permitted(permit), Some(request)) =
                (reply.outcome, &mut self.request)
            {
                request.permit = Some(permit);
            }
        }
        if let Some(Ok(opened)) = ready.assembled.map(|(id, data)| snapshot::open_bytes(id, data)) {
            let _ = self.node.install(opened, self.now);
        }
    }

    fn step(&mut self) {
        match self.below(32) {
            0..=2 => {
                let most = if self.below(8) == 0 { 400 * MS } else { 20 * MS };
                self.now = self.now.plus(self.below(most));
                self.node.caught_up(self.now);
                self.node.tick(self.now);
            }
            3..=6 => {
                if let Some(write) = self.writes.pop_front() {
                    self.node.written(write, self.now);
                }
            }
            7 => self.compact(),
            8 => self.answer(),
            9 => {
                let request = self.request();
                self.node.change(request, self.now);
            }
            10 => _ = self.node.read(self.seq, self.now),
            11..=16 => self.flush(),
            _ => self.lie(),
        }
    }
}

/// Pitfall invalid-datagram: no message of a verified peer causes a panic.
#[test]
fn lying_peers_cause_no_panic() {
    let plan = Plan { tail_entries: 1, append_bytes: 40, ..Plan::voters(3) };
    let (world, _) = World::bootstrapped(plan.with_failure_detector());
    let mut node_ids: Vec<NodeId> = world.nodes.iter().map(|node| node.node_id).collect();
    node_ids.extend([NodeId(1), NodeId(2), NodeId(3)]);
    let mut elected = 0;
    let runs = by_size(100, 5_000);
    for seed in 0..runs {
        let mut attack = Attack {
            node: world.protocol((seed % 3) as usize).clone(),
            rng: Rng::new(seed),
            now: Time(world.now),
            node_ids: node_ids.clone(),
            writes: VecDeque::new(),
            challenge: (0, 1),
            request: None,
            seq: 1_000,
        };
        let run = std::panic::AssertUnwindSafe(|| (0..STEPS).for_each(|_| attack.step()));
        assert!(std::panic::catch_unwind(run).is_ok(), "seed {seed}");
        elected += u64::from(attack.node.raft().elected_in > world.protocol(0).raft().term());
    }
    assert!(elected > runs / 4, "the node was elected in only {elected} runs");
}
