//! Learners, members that restart or return without their logs, and a bootstrap on a bad network.

use std::time::Duration;

use super::world::{Flight, MS, Plan, World};
use crate::cluster::InputError;
use crate::cluster::wire::message::{Envelope, Message};
use crate::raft::message::{AppendEntriesReply, AppendOutcome, PreVoteReply, RaftMessage};
use crate::types::ids::{BootId, Index, NodeInstance};
use crate::types::role::Role;

/// Pitfalls removed-node-campaigns and non-voter-counted: a learner without a leader starts no
/// election, and no node requests its vote.
#[test]
fn learners_take_no_part_in_elections() {
    let (mut world, _) = World::bootstrapped(Plan::voters(2).learners(2));
    world.sent = Some(Vec::new());
    world.crash(0);
    world.crash(1);
    world.run_for(3_000 * MS);
    assert!(!world.sent.iter().flatten().any(Flight::asks_for_vote));
    world.start(0);
    world.start(1);
    world.run_until(3_000 * MS, "a leader", World::is_settled);
    let asked = world.sent.take().unwrap().into_iter().filter(Flight::asks_for_vote);
    assert!(asked.map(|flight| flight.to).all(|to| to < 2));
}

/// Pitfall voter-lost-its-log: a voter loses its log while its acknowledgement is in transit. The
/// acknowledgement is dropped, and those of the new instance do not count either.
#[test]
fn acknowledgements_of_a_replaced_instance_do_not_count() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let lost = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    world.crash(other);
    world.propose(leader, "precious");
    world.run_for(MS);
    let acknowledgement = world.take_messages(|f| {
        f.from == lost
            && matches!(f.envelope.message, Message::Raft(RaftMessage::AppendEntriesReply(_)))
    });
    assert_eq!(acknowledgement.len(), 1);
    world.events.clear();
    world.restart_with_empty_log(lost);
    world.run_for(20 * MS);
    let before = world.protocol(leader).raft().commit_index();
    let old = acknowledgement[0].envelope.clone();
    let taken = world.step(leader, |protocol, now| protocol.receive(old, now)).unwrap();
    assert_eq!(taken, Err(InputError::NotVerified));
    // The new instance claims to have all entries, but it is not a voter.
    let index = world.protocol(leader).raft().log().last_index();
    let (term, seq) = (world.protocol(leader).raft().term(), world.leader_state(leader).seq());
    let outcome = AppendOutcome::Matched { index };
    let m = RaftMessage::AppendEntriesReply(AppendEntriesReply { term, seq, outcome });
    let _ = world.forge(lost, leader, m);
    assert_eq!(world.protocol(leader).raft().commit_index(), before);
}

/// Pitfall voter-lost-its-log: a minority of the voters loses its logs at the same time. The checks
/// verify that no committed entry is lost.
#[test]
fn a_minority_may_lose_its_logs() {
    for (voters, lost) in [(3, 1), (5, 2), (7, 3)] {
        for seed in 0..10 {
            let (mut world, leader) = World::bootstrapped(Plan::voters(voters).seed(seed));
            world.propose(leader, "precious");
            world.run_until(100 * MS, "a commit", World::is_settled);
            // The leader is one of the lost nodes.
            let gone: Vec<usize> =
                (leader..leader + lost).map(|node_index| node_index % voters).collect();
            gone.iter().for_each(|&node_index| world.crash(node_index));
            gone.iter().for_each(|&node_index| world.erase_disk(node_index));
            gone.iter().for_each(|&node_index| world.start(node_index));
            world.run_until(5_000 * MS, "a settled cluster", World::is_settled);
            assert_eq!(world.history.times_committed(b"precious"), 1);
            let votes = |world: &World| {
                let members = world.protocol(world.leader().unwrap()).members().unwrap();
                gone.iter().all(|&node_index| members.is_voter(world.nodes[node_index].node_id))
            };
            world.run_until(2_000 * MS, "their promotion", votes);
        }
    }
}

/// A learner that has verified its leader sends nothing by itself. If its replies to the leader's
/// challenges are lost after a restart, the leader still verifies the new instance later.
#[test]
fn a_restarted_learner_is_found_again() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1).learners(1));
    // The leader challenges uninitialized nodes without a time limit. After two seconds, the
    // learner is initialized.
    world.run_for(2_000 * MS);
    world.restart(1);
    // The learner has verified the leader. The leader receives only the first `Hello` of the
    // learner, and stops sending challenges after about ten seconds.
    world.run_until(100 * MS, "the leader's reply", |world| {
        world.protocol(1).peers()[0].verified.is_some()
    });
    assert_ne!(world.protocol(0).peers()[0].verified, Some(world.protocol(1).raft().me()));
    world.network.cut(1, 0);
    world.events.retain(|_, flight| flight.from == 0);
    world.run_for(20_000 * MS);
    world.network.restore_all_links();
    world.run_until(2_000 * MS, "a settled cluster", World::is_settled);
}

#[test]
fn messages_to_an_earlier_instance_are_dropped() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3));
    let old = world.protocol(1).raft().me();
    world.restart(1);
    world.run_for(10 * MS);
    let term = world.protocol(0).raft().term().next();
    let message = RaftMessage::PreVoteReply(PreVoteReply { term, ..Default::default() });
    let envelope = Envelope { to: old, ..world.envelope(0, 1, message) };
    let before = world.protocol(1).raft().term();
    let taken = world.step(1, |protocol, now| protocol.receive(envelope.clone(), now)).unwrap();
    assert_eq!(taken, Err(InputError::WrongInstance));
    let stranger = NodeInstance { boot_id: BootId(5), ..world.protocol(0).raft().me() };
    let me = world.protocol(1).raft().me();
    let forged = Envelope { from: stranger, to: me, ..envelope };
    let taken = world.step(1, |protocol, now| protocol.receive(forged, now)).unwrap();
    assert_eq!(taken, Err(InputError::NotVerified));
    assert_eq!(world.protocol(1).raft().term(), before);
}

/// Despite lost, duplicate and delayed messages, the bootstrap takes a bounded time.
#[test]
fn a_bad_network_only_delays_the_bootstrap() {
    for seed in 0..50 {
        let mut world = World::new(Plan::voters(5).learners(1).seed(seed));
        world.faults.set_delay(MS, 20 * MS);
        world.faults.loss_permille = 300;
        world.faults.duplicate_permille = 200;
        world.faults.delay_permille = 100;
        world.faults.max_extra_delay = Duration::from_secs(1);
        world.start_nodes(0..6);
        world.run_until(10_000 * MS, "a bootstrap", |world| world.history.leaders() > 0);
    }
}

/// An uninitialized node loses its log and restarts before the bootstrap. The bootstrap record
/// contains its new node id. A leader that has verified only the old instance does not admit it,
/// because that would replace the new instance permanently.
#[test]
fn an_older_instance_does_not_replace_the_one_in_the_configuration() {
    let mut world = World::new(Plan::voters(3));
    // Node b verifies the first instance of c, which is uninitialized. Then c fails.
    world.start(1);
    world.start(2);
    world.run_for(20 * MS);
    world.erase_disk(2);
    // Node a verifies the second instance of c, but b does not.
    world.network.disconnect(1, 2);
    world.start(2);
    world.start(0);
    world.run_until(500 * MS, "a record", |world| {
        world.protocol(0).raft().log().last_index() > Index(0)
    });
    world.deliver(|flight| matches!(flight.envelope.message, Message::Bootstrapped(_)));
    world.take_messages(|flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::PreVote(_)))
    });
    world.expire_election_timer(1);
    world.run_until(20 * MS, "b to lead", |world| world.leaders() == [1]);
    world.run_for(400 * MS);
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "a settled cluster", World::is_settled);
    assert!((0..3).all(|node_index| world.role(node_index) != Some(Role::Learner)));
    assert_eq!(world.protocol(0).members().unwrap().members.len(), 3);
}
