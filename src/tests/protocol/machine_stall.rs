//! A leader whose state machine hangs lets another voter lead.

use super::resign::{is_timeout_now, lose_requests_to_lead};
use super::world::{Flight, MS, Plan, World};
use crate::cluster::BacklogLimit;
use crate::cluster::wire::message::Message;
use crate::raft::message::RaftMessage;
use crate::types::ids::Index;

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
        protocol.set_machine_busy_since(hangs.then_some(now));
    });
}

/// Proposes commands until a accepts no more of them.
fn fill(world: &mut World) {
    while world.protocol(0).has_room() {
        assert!(world.propose(0, "x"));
    }
}

/// Runs while all entries for these nodes are lost.
fn lose_appends(world: &mut World, receivers: &[usize], micros: u64) {
    let end = world.now + micros;
    while world.now < end {
        world.take_messages(|it| {
            receivers.contains(&it.to)
                && matches!(it.envelope.message, Message::Raft(RaftMessage::AppendEntries(_)))
        });
        world.run_for(MS / 2);
    }
}

/// Pitfall: hanging-state-machine. The leader skips voters that cannot take over.
#[test]
fn a_leader_whose_state_machine_hangs_hands_over_to_a_voter_that_works() {
    for seed in 0..10 {
        let mut world = world(5, seed);
        let term = world.protocol(0).raft().term();
        world.crash(4);
        (0..3).for_each(|node_index| set_hanging(&mut world, node_index, true));
        fill(&mut world);
        world.run_for(2_900 * MS);
        assert_eq!(world.leaders(), [0], "seed {seed}: the leader has changed too early");
        world.run_until(1_000 * MS, "d to lead", |world| world.leaders() == [3]);
        assert_eq!(world.protocol(3).raft().term(), term.next(), "seed {seed}");
        assert!(world.protocol(3).has_room());
    }
}

#[test]
fn an_entry_that_blocks_all_state_machines_causes_no_election() {
    let mut world = world(3, 0);
    let term = world.protocol(0).raft().term();
    set_hanging(&mut world, 0, true);
    fill(&mut world);
    world.run_for(500 * MS);
    (1..3).for_each(|node_index| set_hanging(&mut world, node_index, true));
    world.run_for(20_000 * MS);
    assert_eq!((world.leaders(), world.protocol(0).raft().term()), (vec![0], term));
    assert!(!world.protocol(0).pauses_proposals());
}

/// Returns whether node 0 counts the state machine of node 1 as working.
fn is_known_to_work(world: &World) -> bool {
    world.protocol(0).has_working_machine(world.nodes[1].node_id)
}

fn is_heartbeat_reply(flight: &Flight) -> bool {
    let is_reply = matches!(flight.envelope.message, Message::Raft(RaftMessage::HeartbeatReply(_)));
    is_reply && flight.from == 1
}

#[test]
fn a_late_heartbeat_reply_does_not_end_a_stall() {
    let mut world = world(3, 0);
    world.run_until(100 * MS, "a reply", |world| world.events.values().any(is_heartbeat_reply));
    let late = world.take_messages(is_heartbeat_reply);
    set_hanging(&mut world, 1, true);
    world.run_for(2_100 * MS);
    late.into_iter().for_each(|flight| world.arrive(flight));
    assert!(!is_known_to_work(&world));
}

#[test]
fn the_state_machine_of_a_restarted_follower_is_unknown_until_its_first_reply() {
    let mut world = world(3, 0);
    world.run_until(100 * MS, "a reply", is_known_to_work);
    world.restart(1);
    world.run_until(500 * MS, "the verification", |world| !is_known_to_work(world));
    world.run_until(100 * MS, "the next reply", is_known_to_work);
}

#[test]
fn a_suspension_of_the_process_is_no_stall() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 1, true);
    world.nodes[1].clock_offset += 60_000 * MS;
    world.tick(1);
    world.run_for(100 * MS);
    assert!(is_known_to_work(&world));
    world.run_for(2_000 * MS);
    assert!(!is_known_to_work(&world));
}

/// Found by a review: a node reads its socket before it handles its timeouts.
#[test]
fn a_suspension_is_detected_although_a_heartbeat_has_arrived_during_it() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 1, true);
    let is_heartbeat = |it: &Flight| {
        it.to == 1 && matches!(it.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
    };
    world.run_until(100 * MS, "a heartbeat", |world| world.events.values().any(is_heartbeat));
    let waiting = world.take_messages(is_heartbeat);
    world.nodes[1].clock_offset += 60_000 * MS;
    waiting.into_iter().for_each(|flight| world.arrive(flight));
    world.run_for(100 * MS);
    assert!(is_known_to_work(&world));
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
    let term = world.protocol(0).raft().term();
    (0..2).for_each(|node_index| set_hanging(&mut world, node_index, true));
    fill(&mut world);
    lose_appends(&mut world, &[2], 5_000 * MS);
    assert!(!world.protocol(0).pauses_proposals(), "c may never catch up");
    assert_eq!(world.protocol(2).raft().term(), term);
    world.run_until(1_000 * MS, "c to lead", |world| world.leaders() == [2]);
}

/// Each node answers one query of four seconds after the other, and applies its entries in between.
/// A new leader is in the middle of a query, so it cannot apply the first entry of its term yet.
#[test]
fn slow_queries_on_all_nodes_do_not_cause_endless_elections() {
    let mut world = world(3, 0);
    let term = world.protocol(0).raft().term();
    for step in 0..45 {
        set_hanging(&mut world, step % 3, false);
        set_hanging(&mut world, step % 3, true);
        if step == 1 {
            world.request_transfer(0, 1);
        }
        world.run_for(1_333 * MS);
    }
    let elections = world.protocol(0).raft().term().0 - term.0;
    assert!(elections <= 3, "{elections} elections in one minute, without any command");
}

#[test]
fn a_leader_that_stops_prefers_a_voter_whose_state_machine_works() {
    for busy in 1..3 {
        let mut world = world(3, 0);
        set_hanging(&mut world, busy, true);
        world.run_for(2_100 * MS);
        world.step(0, |protocol, now| protocol.resign(now));
        world.run_until(20 * MS, "another leader", |world| world.leaders() == [3 - busy]);
    }
}

#[test]
fn a_stalled_node_takes_over_on_request_but_does_not_keep_the_leadership() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 1, true);
    world.run_for(3_000 * MS);
    world.request_transfer(0, 1);
    world.run_until(20 * MS, "b to lead", |world| world.leaders() == [1]);
    world.run_until(200 * MS, "another leader", |world| matches!(world.leaders()[..], [0 | 2]));
}

/// The requests to lead are lost.
#[test]
fn a_leader_accepts_commands_as_soon_as_its_state_machine_continues() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 0, true);
    fill(&mut world);
    let asked = lose_requests_to_lead(&mut world, 4_000 * MS);
    assert!((2..=4).contains(&asked.len()), "asked: {asked:?}");
    // An index that was already applied is no progress.
    world.step(0, |protocol, _| protocol.applied(Index(1)));
    assert!(world.protocol(0).pauses_proposals());
    assert!(world.protocol(0).may_start_change());
    assert_eq!(world.warnings(0).len(), 1);
    set_hanging(&mut world, 0, false);
    assert!(world.protocol(0).has_room(), "the leader waits for its next heartbeat");
}

/// Two voters that are asked at the same time can split the votes.
#[test]
fn a_stalled_leader_asks_no_second_voter_during_a_requested_transfer() {
    for target in 1..3 {
        let mut world = world(3, 0);
        set_hanging(&mut world, 0, true);
        fill(&mut world);
        world.run_for(2_950 * MS);
        world.request_transfer(0, target);
        let asked = lose_requests_to_lead(&mut world, 140 * MS);
        assert!(!asked.is_empty() && asked.iter().all(|to| *to == target), "asked: {asked:?}");
    }
}

/// Returns a cluster whose stalled leader has just asked a voter to lead, and this voter. The
/// request is lost.
fn after_first_request_to_lead() -> (World, usize) {
    let mut world = world(3, 0);
    set_hanging(&mut world, 0, true);
    fill(&mut world);
    world.run_until(4_000 * MS, "a request to lead", |it| it.events.values().any(is_timeout_now));
    let asked = lose_requests_to_lead(&mut world, MS)[0];
    (world, asked)
}

/// Found by a review: the leader waited for as long as the distant voter would need.
#[test]
fn a_distant_voter_does_not_delay_the_next_request_to_a_near_one() {
    let mut world = world(3, 0);
    world.nodes[2].send_delay_us = 900 * MS;
    set_hanging(&mut world, 0, true);
    fill(&mut world);
    world.run_until(4_000 * MS, "a request to lead", |it| it.events.values().any(is_timeout_now));
    assert_eq!(lose_requests_to_lead(&mut world, 400 * MS), [1, 1]);
}

/// The first voter may have started its election, even if the state machine continues.
#[test]
fn a_requested_transfer_waits_for_the_voter_that_a_stalled_leader_has_asked() {
    for keeps_hanging in [true, false] {
        let (mut world, asked) = after_first_request_to_lead();
        set_hanging(&mut world, 0, keeps_hanging);
        let target = 3 - asked;
        world.request_transfer(0, target);
        assert_eq!(lose_requests_to_lead(&mut world, 250 * MS), [0; 0]);
        world.run_until(150 * MS, "the target to lead", |world| world.leaders() == [target]);
    }
}

#[test]
fn a_requested_transfer_to_the_voter_that_a_stalled_leader_has_asked_does_not_wait() {
    let (mut world, asked) = after_first_request_to_lead();
    world.request_transfer(0, asked);
    world.run_until(20 * MS, "the target to lead", |world| world.leaders() == [asked]);
}

/// Found by a review: the leader chose the best voter again, which is the other one in this test.
#[test]
fn a_leader_that_stops_asks_the_voter_that_it_has_just_asked_because_of_a_stall() {
    for has_requested_transfer in [false, true] {
        let (mut world, asked) = after_first_request_to_lead();
        world.isolate(&[asked]);
        assert_eq!(lose_requests_to_lead(&mut world, 50 * MS), [0; 0]);
        world.network.restore_all_links();
        if has_requested_transfer {
            world.request_transfer(0, 3 - asked);
        }
        world.step(0, |protocol, now| protocol.resign(now));
        assert_eq!(lose_requests_to_lead(&mut world, 5 * MS), [asked]);
    }
}

#[test]
fn a_leader_that_stops_does_not_ask_a_voter_that_has_failed_to_take_over() {
    let (mut world, asked) = after_first_request_to_lead();
    set_hanging(&mut world, 0, false);
    world.crash(asked);
    world.run_for(400 * MS);
    world.step(0, |protocol, now| protocol.resign(now));
    assert_eq!(lose_requests_to_lead(&mut world, 5 * MS), [3 - asked]);
}

/// Found by a review: the cluster waited for an election timeout.
#[test]
fn a_leader_that_stops_does_not_ask_a_voter_that_it_has_removed_since() {
    let (mut world, asked) = after_first_request_to_lead();
    world.request_removal(0, asked);
    world.run_until(200 * MS, "the removal", |it| it.conf_change_reply(0).is_some());
    assert_eq!(world.role_in_log(0, &world.nodes[asked].name), None);
    world.step(0, |protocol, now| protocol.resign(now));
    assert_eq!(lose_requests_to_lead(&mut world, 5 * MS), [3 - asked]);
}

#[test]
fn a_stalled_leader_pauses_proposals_until_a_voter_has_its_whole_log() {
    let mut world = world(3, 0);
    let term = world.protocol(0).raft().term();
    set_hanging(&mut world, 0, true);
    assert!(world.propose(0, "committed"));
    world.run_for(2_900 * MS);
    fill(&mut world);
    lose_appends(&mut world, &[1, 2], 200 * MS);
    assert_eq!(world.protocol(0).raft().term(), term);
    assert!(world.protocol(0).pauses_proposals());
    world.run_until(1_000 * MS, "another leader", |world| matches!(world.leaders()[..], [1 | 2]));
}

/// The backlog of b is not full, and its requests to lead are lost.
#[test]
fn a_stalled_leader_accepts_commands_again_if_no_voter_can_take_over() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 1, true);
    world.run_for(3_000 * MS);
    world.request_transfer(0, 1);
    world.run_until(20 * MS, "b to lead", |world| world.leaders() == [1]);
    [0, 2].into_iter().for_each(|node_index| set_hanging(&mut world, node_index, true));
    lose_requests_to_lead(&mut world, 100 * MS);
    assert!(!world.protocol(1).has_room());
    lose_requests_to_lead(&mut world, 2_000 * MS);
    assert!(world.protocol(1).has_room());
}

#[test]
fn a_leader_hands_over_thirty_seconds_after_a_transfer() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 1, true);
    world.run_for(2_500 * MS);
    world.request_transfer(0, 1);
    world.run_for(29_900 * MS);
    assert_eq!(world.leaders(), [1]);
    world.run_until(200 * MS, "another leader", |world| matches!(world.leaders()[..], [0 | 2]));
}

/// The leader decides on replies that are one heartbeat interval old.
#[test]
fn an_entry_that_blocks_all_state_machines_causes_no_election_with_rare_heartbeats() {
    let mut world = world(3, 0);
    for node_index in 0..3 {
        world.step(node_index, |protocol, _| {
            let cx = protocol.cx_mut();
            for config in [&mut cx.config.raft, &mut cx.raft.config] {
                config.heartbeat_us = 1_600 * MS;
                config.election_timeout_us = (8_000 * MS, 16_000 * MS);
            }
        });
    }
    // A new leader uses the new timeouts.
    world.request_transfer(0, 1);
    world.run_for(100 * MS);
    world.request_transfer(1, 0);
    world.run_for(32_100 * MS);
    let term = world.protocol(0).raft().term();
    (0..3).for_each(|node_index| set_hanging(&mut world, node_index, true));
    fill(&mut world);
    world.run_for(20_000 * MS);
    assert_eq!(world.protocol(0).raft().term(), term);
}

/// A voter that has only acknowledged entries has not reported on its state machine yet.
#[test]
fn a_new_leader_asks_no_stalled_voter_whose_first_heartbeat_reply_is_lost() {
    let mut world = world(3, 0);
    (0..3).for_each(|node_index| set_hanging(&mut world, node_index, true));
    world.run_for(3_000 * MS);
    world.request_transfer(0, 1);
    world.run_until(20 * MS, "b to lead", |world| world.leaders() == [1]);
    let (term, end) = (world.protocol(1).raft().term(), world.now + 10 * MS);
    while world.now < end {
        world.take_messages(|it| {
            it.from == 2
                && matches!(it.envelope.message, Message::Raft(RaftMessage::HeartbeatReply(_)))
        });
        world.run_for(MS / 2);
    }
    world.run_for(1_000 * MS);
    assert_eq!(world.protocol(1).raft().term(), term);
}

/// Otherwise the cluster time would stand still on all nodes.
#[test]
fn an_idle_leader_hands_over_if_it_cannot_apply_a_tick() {
    let mut world = world(3, 0);
    set_hanging(&mut world, 0, true);
    world.step(0, |protocol, now| protocol.tick_cluster_time(now.0));
    world.run_for(2_900 * MS);
    assert_eq!(world.leaders(), [0]);
    world.run_until(1_000 * MS, "another leader", |world| matches!(world.leaders()[..], [1 | 2]));
}

/// Only c works, but it receives each command after b has acknowledged the next one.
#[test]
fn a_stalled_leader_that_appends_commands_hands_over_to_a_distant_voter() {
    let plan = Plan::voters(3);
    let mut world = World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0);
    (0..2).for_each(|node_index| set_hanging(&mut world, node_index, true));
    world.step(0, |protocol, now| protocol.tick_cluster_time(now.0));
    let mut delayed = std::collections::VecDeque::new();
    for step in 0..20_000 {
        if world.leaders() != [0] {
            return;
        }
        if step % 20 == 0 && !world.protocol(0).pauses_proposals() {
            assert!(world.propose(0, "x"));
        }
        delayed.push_back(world.take_messages(|it| it.from == 2));
        if step >= 50 {
            delayed.pop_front().into_iter().flatten().for_each(|flight| world.arrive(flight));
        }
        world.run_for(MS / 2);
    }
    panic!("a still leads after 10 s, and has room: {}", world.protocol(0).has_room());
}
