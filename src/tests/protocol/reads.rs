//! Linearizable reads (thesis §6.4), and clocks that jump.

use super::world::{Flight, MS, Plan, World};
use crate::cluster::wire::message::Message;
use crate::raft::StepError;
use crate::raft::message::{HeartbeatReply, RaftMessage, ReadIndex};
use crate::types::ids::Index;

fn ready(world: &World, node_index: usize, id: u64) -> Option<Index> {
    world.nodes[node_index].reads.iter().find(|ready| ready.id == id).map(|ready| ready.index)
}

fn is_heartbeat_reply(flight: &Flight) -> bool {
    matches!(flight.envelope.message, Message::Raft(RaftMessage::HeartbeatReply(_)))
}

/// Pitfall stale-read: a late duplicate of a reply to an older round does not confirm a read.
#[test]
fn a_reply_to_an_older_round_confirms_no_read() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let first = world.read(leader).unwrap();
    world.deliver(|flight| flight.from == leader);
    let answers = world.take_messages(is_heartbeat_reply);
    assert_eq!(answers.len(), 2);
    answers.iter().cloned().for_each(|answer| world.arrive(answer));
    assert!(ready(&world, leader, first).is_some());
    // Old replies reach the leader again. Its new round was lost.
    world.isolate(&[leader]);
    world.events.clear();
    let second = world.read(leader).unwrap();
    world.network.restore_all_links();
    for answer in answers {
        world.arrive(answer);
    }
    assert_eq!(ready(&world, leader, second), None);
}

#[test]
fn a_reply_to_a_later_append_confirms_a_read() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let id = world.read(leader).unwrap();
    world.propose(leader, "x");
    world.deliver(|flight| !is_heartbeat_reply(flight));
    assert!(ready(&world, leader, id).is_some());
}

#[test]
fn a_read_contacts_only_voters() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(4));
    world.sent = Some(Vec::new());
    world.read(leader).unwrap();
    let sent = world.sent.take().unwrap_or_default();
    let is_heartbeat = |flight: &&Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
    };
    assert_eq!(sent.iter().filter(is_heartbeat).count(), 2);
}

/// Pitfall stale-read: replies with a sequence number that was never sent are rejected, and half of
/// the voters do not confirm a read.
#[test]
fn a_minority_confirms_no_read() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(4).learners(2));
    let id = world.read(leader).unwrap();
    let seq = world.leader_state(leader).seq();
    let term = world.protocol(leader).raft().term();
    world.events.clear();
    let verified = world.protocol(leader).raft().log().last_index();
    let reply = HeartbeatReply { term, verified, ..Default::default() };
    let answer = |seq| RaftMessage::HeartbeatReply(HeartbeatReply { seq, ..reply.clone() });
    let other = (leader + 1) % 4;
    for from in [4, 5, other, other] {
        world.forge(from, leader, answer(seq)).unwrap();
        assert!(world.forge(from, leader, answer(seq + 1)).is_err());
    }
    assert_eq!(ready(&world, leader, id), None);
    world.forge((leader + 2) % 4, leader, answer(seq)).unwrap();
    assert!(ready(&world, leader, id).is_some());
}

/// Pitfalls stale-read and reused-request-number: a node that restarts uses the ids of its earlier
/// reads again. The leader must not send it the reply to an earlier read. The node would use this
/// reply for a new read, which may have to observe more entries.
#[test]
fn a_read_of_an_earlier_instance_is_not_answered() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let (reader, other) = ((leader + 1) % 3, (leader + 2) % 3);
    world.run_for(100 * MS);
    world.events.clear();
    world.step(reader, |protocol, now| protocol.read(1, now));
    world.deliver(|flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::ReadIndex(ReadIndex { .. })))
    });
    // The round is in progress. Hold its replies until the node has restarted.
    world.deliver(|flight| flight.to == other && flight.from == leader);
    let answers = world.take_messages(|flight| is_heartbeat_reply(flight) && flight.from == other);
    assert!(!answers.is_empty());
    world.events.clear();
    world.restart(reader);
    let verified = world.protocol(reader).raft().me();
    let node_id = verified.node_id;
    world.deliver(|flight| matches!(flight.envelope.message, Message::Hello(_)));
    world.run_until(20 * MS, "the leader to verify the new instance", |world| {
        let peers = world.protocol(leader).peers();
        peers.iter().any(|peer| peer.verified == Some(verified))
    });
    world.events.clear();
    answers.into_iter().for_each(|answer| world.arrive(answer));
    let answered = world.events.values().any(|flight| {
        flight.envelope.to.node_id == node_id
            && matches!(flight.envelope.message, Message::Raft(RaftMessage::ReadIndexReply(_)))
    });
    assert!(!answered, "the reader has restarted since then");
}

/// On a long path, many rounds start before the first reply. No voter is behind the others.
#[test]
fn voters_get_all_rounds_while_none_is_confirmed() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    world.events.clear();
    for _ in 0..100 {
        world.read(leader).expect("the leader accepts the read");
    }
    assert_eq!(world.events.len(), 2 * 100);
}

#[test]
fn a_leader_keeps_a_limited_number_of_unconfirmed_reads() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    world.isolate(&[leader]);
    // Each step starts a round of heartbeats.
    let accepted = [0..2_000, 2_000..4_000, 4_000..6_000].map(|ids| {
        world
            .step(leader, |protocol, now| ids.filter(|id| protocol.read(*id, now)).count())
            .unwrap()
    });
    assert_eq!(accepted, [2_000, 2_000, 96]);
}

/// A read on a follower needs one more round trip, and observes everything that was committed
/// before it.
#[test]
fn a_follower_reads_what_was_committed_before() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(5));
    for number in 0..10 {
        assert!(world.propose(leader, &format!("{number}")));
        world.run_for(3 * MS);
        let reader = number % 5;
        let id = world.read(reader).unwrap();
        let committed = world.history.committed();
        world.run_until(10 * MS, "the read", |world| ready(world, reader, id).is_some());
        assert!(ready(&world, reader, id).unwrap() >= committed);
    }
}

/// Pitfall clock-jump: if the clock of one node jumps by an hour, or those of all nodes at once, at
/// most one election follows.
#[test]
fn a_clock_jump_causes_at_most_one_election() {
    for seed in 0..10 {
        for jumping in [0..1, 1..2, 2..3, 0..3] {
            let (mut world, _) = World::bootstrapped(Plan::voters(3).seed(seed));
            world.run_for(seed * 7 * MS);
            let before = world.history.leaders();
            let nodes = &mut world.nodes[jumping.clone()];
            nodes.iter_mut().for_each(|node| node.clock_offset += 3_600_000 * MS);
            world.run_for(2_000 * MS);
            assert!(world.history.leaders() <= before + 1, "seed {seed}, nodes {jumping:?}");
            assert!(world.is_settled(), "{}", world.describe());
        }
    }
}

/// Pitfall clock-jump: a follower whose clock jumps again and again does not depose the leader.
#[test]
fn late_ticks_of_a_follower_do_not_depose_the_leader() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let before = world.history.leaders();
    for _ in 0..50 {
        world.nodes[(leader + 1) % 3].clock_offset += 400 * MS;
        world.run_for(100 * MS);
    }
    assert_eq!((world.leaders(), world.history.leaders()), (vec![leader], before));
}

/// Pitfall old-leader-messages: a repeated heartbeat proves no new contact with a majority.
/// Otherwise, the state of an isolated follower would look newer than it is.
#[test]
fn a_repeated_heartbeat_proves_no_contact_with_a_majority() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let is_heartbeat = |flight: &Flight| {
        flight.to == follower
            && matches!(flight.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
    };
    while !world.events.values().any(is_heartbeat) {
        world.run_for(MS);
    }
    let old = world.events.values().find(|flight| is_heartbeat(flight)).cloned().unwrap();
    world.run_for(100 * MS);
    let quorum_at = |world: &World| world.protocol(follower).quorum_at(world.clock(follower));
    let before = quorum_at(&world);
    let repeated = world.step(follower, |protocol, now| {
        protocol.caught_up(now);
        protocol.receive(old.envelope, now)
    });
    assert_eq!(repeated, Some(Err(StepError::Outdated.into())));
    assert_eq!(quorum_at(&world), before);
}

/// The checks detect a planted bug: a deposed leader confirms a read without a majority.
#[test]
#[should_panic(expected = "Reads Are Not Stale")]
fn a_stale_read_is_detected() {
    let (mut world, old) = World::bootstrapped(Plan::voters(3));
    world.isolate(&[old]);
    let new = (old + 1) % 3;
    world.forget_leader_contact();
    world.expire_election_timer(new);
    world.deliver(|flight| flight.from != old && flight.to != old);
    let committed = world.history.committed();
    world.propose(new, "seen by the other two only");
    world.deliver(|flight| flight.from != old && flight.to != old);
    assert!(world.history.committed() > committed && world.leaders().contains(&old));
    world.step(old, |protocol, _| protocol.raft_mut().bug_confirms_reads_alone());
    world.read(old);
}

/// Otherwise, the memory of a leader would grow with each voter that it replaces.
#[test]
fn a_leader_forgets_the_read_rounds_of_a_removed_voter() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let is_remembered = |world: &World| {
        let filter = world.leader_state(leader).test_heartbeat_filter();
        format!("{filter:?}").contains(&format!("{:?}", world.nodes[follower].node_id))
    };
    world.read(leader).unwrap();
    world.run_for(1_000 * MS);
    assert!(is_remembered(&world));
    world.request_removal(leader, follower);
    world.run_for(1_000 * MS);
    assert!(!is_remembered(&world));
}
