//! A leader whose state machine hangs lets another voter lead.

use super::world::{MS, Plan, World};
use crate::protocol::message::Message;
use crate::raft::backlog::BacklogLimit;
use crate::raft::message::RaftMessage;

const LIMIT: BacklogLimit = BacklogLimit { entries: 20, bytes: 1_000_000 };

/// Returns a cluster in which a is the leader.
fn world(voters: usize, seed: u64) -> World {
    let plan = Plan { unapplied: LIMIT, ..Plan::voters(voters).seed(seed) };
    let mut world = World::with_leader(plan, &vec![&[1][..]; voters], 1, 0);
    world.run_for(100 * MS);
    world
}

/// Lets the state machine of a node hang from now on, or continue.
fn set_hanging(world: &mut World, node_index: usize, hangs: bool) {
    world.nodes[node_index].hangs_in_apply = hangs;
    world.step(node_index, |protocol, now| {
        protocol.environment_mut().machine_busy_since = hangs.then_some(now);
    });
}

/// Proposes commands until a accepts no more of them.
fn fill(world: &mut World) {
    while world.protocol(0).has_room() {
        assert!(world.propose(0, "x"));
    }
}

/// Pitfall: hanging-state-machine. The leader skips voters that cannot take over.
#[test]
fn a_leader_whose_state_machine_hangs_hands_over_to_a_voter_that_works() {
    for seed in 0..10 {
        let mut world = world(5, seed);
        let term = world.protocol(0).term();
        world.crash(4);
        (0..3).for_each(|node_index| set_hanging(&mut world, node_index, true));
        fill(&mut world);
        world.run_for(2_900 * MS);
        assert_eq!(world.leaders(), [0], "seed {seed}: the leader has changed too early");
        world.run_until(1_000 * MS, "d to lead", |world| world.leaders() == [3]);
        assert_eq!(world.protocol(3).term(), term.next(), "seed {seed}");
        assert!(world.protocol(3).has_room());
    }
}

#[test]
fn an_entry_that_blocks_all_state_machines_causes_no_election() {
    let mut world = world(3, 0);
    let term = world.protocol(0).term();
    set_hanging(&mut world, 0, true);
    fill(&mut world);
    world.run_for(500 * MS);
    (1..3).for_each(|node_index| set_hanging(&mut world, node_index, true));
    world.run_for(20_000 * MS);
    assert_eq!((world.leaders(), world.protocol(0).term()), (vec![0], term));
    assert!(world.protocol(0).may_change_members(), "a new voter could end the outage");
    set_hanging(&mut world, 0, false);
    assert!(world.protocol(0).has_room(), "the leader continues before its next heartbeat");
}

#[test]
fn a_suspension_of_the_process_is_no_stall() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 1, true);
    world.nodes[1].clock_offset += 60_000 * MS;
    world.tick(1);
    world.run_for(100 * MS);
    let b = world.nodes[1].node_id;
    world.step(0, |protocol, _| protocol.raft.ask_to_lead(b));
    world.run_until(100 * MS, "b to lead", |world| world.leaders() == [1]);
}

#[test]
fn a_leader_hands_over_only_when_it_blocks_commands() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 0, true);
    assert!(world.propose(0, "x"));
    world.run_for(10_000 * MS);
    assert_eq!(world.leaders(), [0]);
    fill(&mut world);
    world.run_until(100 * MS, "another leader", |world| matches!(world.leaders()[..], [1 | 2]));
}

/// Such a leader would accept commands, but the cluster time would stop.
#[test]
fn a_leader_that_was_elected_with_a_stalled_state_machine_hands_over() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 1, true);
    world.run_for(3_000 * MS);
    // Only b gets this entry, so c cannot win.
    world.isolate(&[2]);
    assert!(world.propose(0, "x"));
    world.run_for(10 * MS);
    world.crash(0);
    world.network.restore_all_links();
    world.run_until(3_000 * MS, "b to lead", |world| world.leaders() == [1]);
    world.run_until(200 * MS, "c to lead", |world| world.leaders() == [2]);
}

#[test]
fn a_node_with_a_stalled_state_machine_lets_another_one_win_the_election() {
    for seed in 0..20 {
        let mut world = world(3, seed);
        set_hanging(&mut world, 2, true);
        world.run_for(2_000 * MS);
        world.crash(0);
        world.run_until(2_000 * MS, "another leader", |world| !world.leaders().is_empty());
        assert_eq!(world.leaders(), [1], "seed {seed}");
    }
}

/// A voter without the whole log would depose the leader, and could then lose the election.
#[test]
fn a_voter_that_lacks_entries_is_not_asked_to_lead() {
    let mut world = world(3, 0);
    let term = world.protocol(0).term();
    (0..2).for_each(|node_index| set_hanging(&mut world, node_index, true));
    fill(&mut world);
    let end = world.now + 5_000 * MS;
    while world.now < end {
        world.take_messages(|flight| {
            let message = &flight.envelope.message;
            flight.to == 2 && matches!(message, Message::Raft(RaftMessage::AppendEntries(_)))
        });
        world.run_for(MS / 20);
    }
    assert_eq!(world.protocol(2).term(), term);
    world.run_until(1_000 * MS, "c to lead", |world| world.leaders() == [2]);
}
