//! Forged messages must not stop a node. Genuine messages that prove a safety violation must stop
//! it.

use super::world::{MS, Plan, World};
use crate::cluster::wire::message::Message;
use crate::cluster::wire::message::{Hello, MembershipHint};
use crate::cluster::{Cluster, Failure, InputError};
use crate::raft::StepError;
use crate::raft::message::{AppendEntries, Heartbeat, RaftMessage};
use crate::raft::role_state::RoleState;
use crate::types::ids::{Index, Term};
use crate::types::role::Role;

/// A cluster of three nodes, one of which receives forged messages.
struct Trio {
    world: World,
    leader: usize,
    /// The follower that the forged messages name as their sender.
    named: usize,
    /// The follower that receives them.
    victim: usize,
}

impl Trio {
    fn new() -> Trio {
        let (mut world, leader) = World::bootstrapped(Plan::voters(3));
        world.expects_failures = true;
        Trio { world, leader, named: (leader + 1) % 3, victim: (leader + 2) % 3 }
    }

    fn protocol_mut(&mut self, node_index: usize) -> &mut Cluster {
        self.world.nodes[node_index].protocol.as_mut().expect("the node runs")
    }

    fn term(&self) -> Term {
        self.world.protocol(self.leader).raft().term()
    }

    /// Delivers a forged message to the victim. `from` is the supposed sender.
    fn forge(&mut self, from: usize, message: impl Into<Message>) -> Result<(), InputError> {
        self.world.forge(from, self.victim, message)
    }

    fn victim_follows_the_leader(&self) -> bool {
        let victim = self.world.protocol(self.victim);
        victim.failure().is_none()
            && victim.raft().leader() == Some(self.world.protocol(self.leader).raft().me().node_id)
            && victim.raft().term() == self.term()
    }
}

fn heartbeat(term: Term) -> RaftMessage {
    RaftMessage::Heartbeat(Heartbeat { term, seq: 1, ..Default::default() })
}

/// Returns an append that contradicts a committed entry.
fn contradiction(term: Term) -> RaftMessage {
    // The first entry of a leader is at index 2, and never has the term 0.
    let (prev_log_index, prev_log_term) = (Index(2), Term(0));
    let append = AppendEntries { prev_log_index, prev_log_term, ..Default::default() };
    RaftMessage::AppendEntries(AppendEntries { term, seq: 1_000, ..append })
}

#[test]
fn a_forged_second_leader_does_not_stop_a_node() {
    let mut trio = Trio::new();
    for _ in 0..50 {
        assert_eq!(trio.forge(trio.named, heartbeat(trio.term())), Err(StepError::Disputed.into()));
        trio.world.run_for(7 * MS);
        assert!(trio.victim_follows_the_leader());
    }
    let warnings = trio.world.warnings(trio.victim);
    let [warning] = &warnings[..] else { panic!("not one warning, but {warnings:?}") };
    assert!(warning.contains("forges messages"), "{warning}");
}

#[test]
fn a_forged_heartbeat_does_not_stop_the_leader() {
    let mut trio = Trio::new();
    std::mem::swap(&mut trio.leader, &mut trio.victim);
    let (term, me) = (trio.term(), trio.world.protocol(trio.victim).raft().me().node_id);
    assert_eq!(trio.forge(trio.named, heartbeat(term)), Err(StepError::Disputed.into()));
    trio.world.run_for(100 * MS);
    let leader = trio.world.protocol(trio.victim);
    assert_eq!(
        (leader.failure(), leader.raft().leader(), leader.raft().term()),
        (None, Some(me), term)
    );
}

/// The forged heartbeat arrives first. The node follows the wrong leader until it hears from the
/// real one.
#[test]
fn a_node_that_follows_an_impostor_returns_to_the_leader() {
    let mut trio = Trio::new();
    trio.protocol_mut(trio.victim).raft_mut().role = RoleState::follower(None);
    trio.forge(trio.named, heartbeat(trio.term())).expect("no other leader is known");
    assert!(!trio.victim_follows_the_leader());
    trio.world.run_for(100 * MS);
    assert!(trio.victim_follows_the_leader());
}

#[test]
fn a_forged_contradiction_does_not_stop_a_node() {
    let mut trio = Trio::new();
    let next = trio.term().next();
    assert_eq!(trio.forge(trio.named, contradiction(next)), Err(StepError::Disputed.into()));
    trio.world.run_for(2_000 * MS);
    let protocols = [0, 1, 2].map(|node_index| trio.world.protocol(node_index));
    assert!(protocols.iter().all(|protocol| protocol.failure().is_none()));
    let leaders = protocols.map(|protocol| protocol.raft().leader());
    assert!(leaders[0].is_some() && leaders.iter().all(|leader| *leader == leaders[0]));
}

#[test]
fn a_real_second_leader_stops_a_node() {
    let mut trio = Trio::new();
    let term = trio.term();
    trio.protocol_mut(trio.named).raft_mut().elected_in = term;
    assert_eq!(trio.forge(trio.named, heartbeat(term)), Err(StepError::Disputed.into()));
    trio.world.run_for(100 * MS);
    let failure = trio.world.protocol(trio.victim).failure().expect("it stops").to_string();
    assert!(failure.contains(&format!("are leaders in term {term}")), "{failure}");
}

/// Found by a review: any `Hello` with the name of the supposed leader cancelled the challenge.
#[test]
fn a_lost_challenge_is_repeated_although_a_replaced_instance_sends_hellos() {
    let mut trio = Trio::new();
    let (named, victim) = (trio.named, trio.victim);
    let name = trio.world.nodes[named].name.clone();
    let hello = Hello { name, challenge: 7, ..Hello::default() };
    let of_replaced = trio.world.envelope(named, victim, Message::Hello(hello));
    trio.world.restart_with_empty_log(named);
    trio.world.run_for(5_000 * MS);
    let term = trio.term();
    trio.protocol_mut(named).raft_mut().elected_in = term;
    trio.world.network.cut(victim, named);
    assert_eq!(trio.forge(named, heartbeat(term)), Err(StepError::Disputed.into()));
    trio.world.run_for(20 * MS);
    let result = trio.world.step(victim, |protocol, now| protocol.receive(of_replaced, now));
    assert_eq!(result, Some(Err(InputError::UnknownSender)));
    trio.world.network.restore_all_links();
    let has_stopped = |world: &World| world.protocol(victim).failure().is_some();
    trio.world.run_until(1_000 * MS, "the confirmation", has_stopped);
}

/// Pitfall committed-entries-truncated: a node rejects an append that would remove committed
/// entries. If the sender proves that it is the leader, the node stops.
#[test]
fn a_leader_that_contradicts_committed_entries_stops_a_node() {
    let mut trio = Trio::new();
    assert_eq!(
        trio.forge(trio.leader, contradiction(trio.term())),
        Err(StepError::Disputed.into())
    );
    trio.world.run_for(100 * MS);
    let failure = trio.world.protocol(trio.victim).failure().expect("it stops").to_string();
    assert!(failure.contains("contradicts the committed entry"), "{failure}");
}

/// During a rolling upgrade, the other nodes may support a higher version than the cluster uses.
#[test]
fn a_forged_program_version_does_not_stop_a_node() {
    let mut world = World::new(Plan::voters(3));
    for (node_index, program) in [4, 4, 3].into_iter().enumerate() {
        world.nodes[node_index].versions.program = program;
        world.start(node_index);
    }
    world.run_until(10_000 * MS, "a leader", World::is_settled);
    let forge = |world: &mut World, program| {
        let mut members = world.protocol(0).members().expect("a member").clone();
        members.versions.program = program;
        let hint = MembershipHint { index: Index(u64::MAX), members };
        let _ = world.forge(0, 2, Message::MembershipHint(hint));
        assert_eq!(world.protocol(2).failure(), None, "program version {program}");
    };
    forge(&mut world, 4);
    world.crash(1);
    world.nodes[2].protocol.as_mut().expect("it runs").raft_mut().role = RoleState::follower(None);
    forge(&mut world, u32::MAX);
}

/// If a forged message could start the last term, no leader could be elected any more.
#[test]
fn a_forged_message_cannot_use_up_all_terms() {
    let mut trio = Trio::new();
    for term in [u64::MAX, u64::MAX - 1, 1 << 40] {
        assert_eq!(trio.forge(trio.named, heartbeat(Term(term))), Err(StepError::Malformed.into()));
    }
    assert!(trio.victim_follows_the_leader());
}

/// The state of a node that has seen a safety violation must not spread.
#[test]
fn a_failed_node_sends_no_message_that_it_has_prepared() {
    for awaits_write in [false, true] {
        let Trio { mut world, leader, victim, .. } = Trio::new();
        world.nodes[victim].holds_writes = awaits_write;
        world.propose(leader, "x");
        world.run_for(10 * MS);
        world.sent = Some(Vec::new());
        world.step(victim, |protocol, now| {
            protocol.announce_stop(now);
            protocol.cx_mut().fail(Failure::TermsExhausted);
        });
        while world.complete(victim) {}
        assert_eq!(world.step(victim, |protocol, now| protocol.announce_stop(now)), Some(false));
        world.run_for(1_000 * MS);
        assert!(world.sent.iter().flatten().all(|flight| flight.from != victim));
    }
}

#[test]
fn a_failed_node_starts_no_election_and_no_handover() {
    let Trio { mut world, leader, victim, .. } = Trio::new();
    for node_index in [leader, victim] {
        world.step(node_index, |protocol, _| protocol.cx_mut().fail(Failure::TermsExhausted));
    }
    assert_eq!(world.step(leader, |protocol, now| protocol.resign(now)), Some(None));
    world.run_for(1_000 * MS);
    world.step(victim, |protocol, now| protocol.tick(now));
    assert_eq!(world.role(victim), Some(Role::Follower));
}

/// Otherwise forged messages could keep a node from confirming a real violation.
#[test]
fn a_forged_message_does_not_cancel_an_open_dispute() {
    let mut trio = Trio::new();
    assert_eq!(
        trio.forge(trio.leader, contradiction(trio.term())),
        Err(StepError::Disputed.into())
    );
    assert_eq!(trio.forge(trio.named, heartbeat(trio.term())), Err(StepError::Disputed.into()));
    trio.world.run_for(100 * MS);
    assert!(trio.world.protocol(trio.victim).failure().is_some());
}

#[test]
fn a_real_second_leader_stops_a_node_in_a_later_term() {
    let mut trio = Trio::new();
    let term = trio.term();
    trio.protocol_mut(trio.named).raft_mut().elected_in = term;
    assert_eq!(trio.forge(trio.named, heartbeat(term)), Err(StepError::Disputed.into()));
    trio.forge(trio.leader, heartbeat(term.next())).expect("a new term");
    trio.world.run_for(100 * MS);
    assert!(trio.world.protocol(trio.victim).failure().is_some());
}

/// The answer of a node that was elected again says nothing about the disputed term.
#[test]
fn a_leader_of_a_later_term_is_not_reported_as_forged() {
    let mut trio = Trio::new();
    let term = trio.term();
    trio.protocol_mut(trio.named).raft_mut().elected_in = term.next();
    assert_eq!(trio.forge(trio.named, heartbeat(term)), Err(StepError::Disputed.into()));
    trio.world.run_for(100 * MS);
    assert!(trio.victim_follows_the_leader());
    assert_eq!(trio.world.warnings(trio.victim), [""; 0]);
}
