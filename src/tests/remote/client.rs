//! The choice of a node, and the repetition of calls.

use crate::api::error::{NODE_WAS_REMOVED, RequestError};
use crate::types::command_number::CommandNumber;
use crate::types::membership::address::NodeAddress;

use super::*;

const UNKNOWN: &str = "the outcome is unknown";

#[test]
fn another_node_gets_the_commands_with_their_first_id_and_index_but_no_change() {
    let mut world = World::new(3);
    let requests = [Request::from(1), Request::remove_member("a"), Request::from(2)];
    let calls = requests.map(|request| world.request(request, HOUR));
    world.run(SECOND);
    world.nodes[0].is_cut_off = true;
    world.elect(1);
    world.nodes[1].host.pong.commit_index = 9;
    world.run(SECOND);
    assert_eq!(world.nodes[0].values(), ["1", "2"]);
    assert_eq!(world.nodes[1].commands(), world.nodes[0].commands());
    assert_eq!((world.nodes[1].commands()[0].2, world.nodes[1].requests().count()), (5, 2));
    // The first node may have committed the command.
    world.nodes[1].answer(1, &Err(RequestError::Busy { limit: 1 }));
    world.run(SECOND);
    for (call, outcome) in calls.iter().zip(["pending", UNKNOWN, UNKNOWN]) {
        world.assert_outcome(call, outcome);
    }
}

#[test]
fn the_calls_leave_a_node_that_has_lost_its_leader() {
    let mut world = World::new(3);
    let _call = world.request(1, HOUR);
    world.run(SECOND);
    world.elect(1);
    world.nodes[0].host.pong.standing = Standing::WithoutLeader;
    world.run(SECOND);
    assert_eq!(world.nodes[1].values(), ["1"]);
}

#[test]
fn a_name_is_resolved_again_if_a_removed_node_answers_at_its_address() {
    let mut world = World::new(2);
    world.nodes[1].host.pong.standing = Standing::Removed;
    world.resolved = vec![node_address(1)];
    let client = world.add_client_of([("node0".into(), NodeAddress::Host("host".into(), 1))]);
    let _call = world.call(client, Call::Request(1.into()), None, HOUR);
    world.run(SECOND);
    world.resolved = vec![node_address(0)];
    world.run(5 * SECOND);
    assert_eq!(world.nodes[0].values(), ["1"]);
}

/// The node that answers first may be the one that the change is about to add.
#[test]
fn only_reads_are_sent_to_a_node_without_a_leader() {
    let mut world = World::new(1);
    world.nodes[0].host.pong.standing = Standing::WithoutLeader;
    let requests = [
        Request::remove_member("a"),
        Request::from(1),
        Request::local(&()),
        Request::query(&()).after_commands(),
    ];
    let calls = requests.map(|request| world.request(request, 2 * SECOND));
    world.run(SECOND);
    assert_eq!(
        format!("{:?}", Vec::from_iter(world.nodes[0].requests())).matches("Request").count(),
        1
    );
    world.run(2 * SECOND);
    calls.iter().for_each(|call| world.assert_outcome(call, "node0 has no leader"));
}

#[test]
fn a_change_that_a_removed_node_refuses_goes_to_another_one() {
    let mut world = World::new(3);
    let call = world.request(Request::add_member("node0", "host:1"), HOUR);
    world.run(SECOND);
    world.elect(1);
    world.nodes[0].host.pong.standing = Standing::Removed;
    world.nodes[0].answer(0, &Err(RequestError::Refused { reason: NODE_WAS_REMOVED.to_string() }));
    world.run(SECOND);
    world.nodes[1].answer_all(&Err(RequestError::Refused { reason: "it is full".to_string() }));
    world.run(SECOND);
    world.assert_outcome(&call, "it is full");
}

#[test]
fn an_unknown_command_keeps_its_place_until_a_later_one_succeeds() {
    for (has_succeeded, expected) in [(false, &["1", "2", "3"][..]), (true, &["3"])] {
        let mut world = World::new(3);
        let calls = [(1, SECOND), (2, HOUR), (3, HOUR)].map(|(it, time)| world.request(it, time));
        world.run(2 * SECOND);
        world.assert_outcome(&calls[0], UNKNOWN);
        if has_succeeded {
            world.nodes[0].answer(1, &reply(0));
        }
        world.elect(1);
        world.run(SECOND);
        assert_eq!(world.nodes[1].values(), expected);
    }
}

#[test]
fn the_floor_follows_the_oldest_open_command_of_its_lane() {
    let mut world = World::new(1);
    let _calls = [1, 2].map(|value| world.request(value, HOUR));
    world.run(SECOND);
    world.nodes[0].answer(0, &reply(0));
    world.run(SECOND);
    let _calls = [Request::from(3), Request::from(4).urgent()].map(|it| world.request(it, HOUR));
    world.run(SECOND);
    let parse = |(_, id, _): (_, String, _)| CommandNumber::parse(&id).expect("a number");
    let numbers = Vec::from_iter(world.nodes[0].commands().into_iter().map(parse));
    let of_lane = |it: &CommandNumber| (it.client == numbers[0].client, it.seq, it.floor);
    assert!(numbers.iter().map(of_lane).eq([(true, 2, 1), (false, 4, 4), (true, 3, 2)]));
}

#[test]
fn no_room_is_lost_if_calls_return_to_their_first_node() {
    let mut world = World::new(3);
    let _calls = [Request::from(1), Request::watch(&()), Request::query(&())]
        .map(|it| world.request(it, HOUR));
    for leader in [0, 1, 0] {
        world.elect(leader);
        world.run(2 * SECOND);
    }
    let started =
        |world: &World| Vec::from_iter(world.nodes.iter().map(|it| it.host.started.len()));
    assert_eq!(started(&world), [4, 1, 0], "only the commands stay at the former nodes");
    world.nodes.iter_mut().for_each(|node| node.answer_all(&reply(0)));
    world.run(SECOND);
    assert_eq!((world.results.len(), world.clients[0].stored_calls()), (3, 0));
}

#[test]
fn watches_leave_room_for_commands_and_end_when_they_are_dropped() {
    let mut world = World::new(1);
    let watches = Vec::from_iter((0..9_000).map(|_| world.request(Request::watch(&()), HOUR)));
    let (_command, late) = (world.request(1, HOUR), world.request(Request::watch(&()), SECOND));
    world.run(2 * SECOND);
    assert_eq!(world.nodes[0].values(), ["1"]);
    world.assert_outcome(&late, "7168 watches");
    let command = world.nodes[0].host.started.iter().position(|(_, call)| call.is_command());
    world.nodes[0].answer(command.expect("a command"), &reply(0));
    drop(watches);
    world.run(2 * SECOND);
    assert_eq!((world.nodes[0].host.started.len(), world.clients[0].stored_calls()), (0, 0));
}

#[test]
fn urgent_requests_overtake_long_commands_and_long_replies() {
    let mut world = World::new(1);
    let long = "x".repeat(200_000);
    let _queries = Vec::from_iter((0..10).map(|_| world.request(Request::query(&()), HOUR)));
    world.run(SECOND);
    world.nodes[0].answer_all(&reply(200_000));
    let _commands = Vec::from_iter((0..10).map(|_| world.request(&long, HOUR)));
    world.run(2 * MS);
    let urgent = world.request(Request::from(1).urgent(), HOUR);
    while !world.results.contains_key(&urgent) {
        let position = world.nodes[0].values().iter().position(|value| value == "1");
        position.into_iter().for_each(|position| world.nodes[0].answer(position, &reply(0)));
        world.run(MS / 10);
    }
    let (commands, replies) = (world.nodes[0].values().len(), world.results.len() - 1);
    assert!(commands < 10 && replies < 10, "after {commands} commands and {replies} replies");
}

#[test]
fn long_round_trips_work_and_keep_their_connections() {
    for round_trip_us in [700 * MS, 3 * SECOND] {
        let mut world = World::new(3);
        world.delay_us = round_trip_us / 2;
        let (command, status) =
            (world.request(1, HOUR), world.call(0, Call::Status, Some(1), HOUR));
        world.run(60 * SECOND);
        world.nodes.iter_mut().for_each(|node| node.answer_all(&reply(0)));
        world.run(round_trip_us);
        world.assert_ok(&command);
        // Without any answer, a status waits for an eighth of the request timeout.
        match round_trip_us < SECOND {
            true => world.assert_ok(&status),
            false => world.assert_outcome(&status, "node1 does not"),
        }
        assert_eq!(world.clients[0].stored_calls(), 0);
    }
}

#[test]
fn a_query_or_a_long_command_ends_although_it_keeps_its_node_silent() {
    let (short, long) = (Request::from(1), Request::from("x".repeat(300_000)));
    for (request, silence_us, outcome) in [
        (Request::query(&()), 4 * SECOND, "ok"),
        (long, 4 * SECOND, "ok"),
        // A short command, or a longer silence, still moves the call to another node.
        (short, 2 * SECOND, "pending"),
        (Request::query(&()), 6 * SECOND, "pending"),
    ] {
        let mut world = World::new(3);
        let call = world.request(request, HOUR);
        for _ in 0..8 {
            world.run(SECOND);
            world.cut_off([0], true);
            world.run(silence_us);
            world.nodes[0].answer_all(&reply(0));
            world.cut_off([0], false);
        }
        world.run(SECOND);
        world.assert_outcome(&call, outcome);
    }
}

#[test]
fn an_error_names_the_node_that_the_call_needs() {
    let mut world = World::new(3);
    world.nodes[2].is_cut_off = true;
    let calls = [1, 2].map(|node| world.call(0, Call::Backup, Some(node), 2 * SECOND));
    world.run(SECOND);
    world.assert_outcome(&calls[1], "node2 does not answer at 10.0.0.1:3");
    world.run(2 * SECOND);
    world.assert_outcome(&calls[0], "node1 has not answered in time");
}

#[test]
fn a_restored_cluster_gets_the_reads_and_the_unsent_commands() {
    let mut world = World::new(1);
    let (sent, _watch) = (world.request(1, HOUR), world.request(Request::watch(&()), HOUR));
    world.run(SECOND);
    world.nodes[0].is_cut_off = true;
    world.run(SECOND);
    let _unsent = world.request(2, HOUR);
    world.nodes = World::new(1).nodes;
    world.nodes[0].host.pong.commit_index = 3;
    world.nodes[0].host.pong.cluster = Some(ClusterId(1).restored(2));
    world.run(SECOND);
    world.assert_outcome(&sent, UNKNOWN);
    assert_eq!((world.nodes[0].values(), world.nodes[0].requests().count()), (vec!["2".into()], 2));
    assert_eq!((world.nodes[0].commands()[0].2, world.clients[0].cluster_changes()), (3, 1));
}

#[test]
fn a_query_after_commands_follows_an_urgent_command() {
    let mut world = World::new(1);
    world.nodes[0].host.pong.standing = Standing::WithoutLeader;
    let requests = [Request::from(1).urgent(), Request::query(&()).after_commands()];
    let _calls = requests.map(|request| world.request(request, HOUR));
    world.run(SECOND);
    world.elect(0);
    world.run(SECOND);
    let lanes = world.nodes[0].host.started.iter().map(|(_, call)| call.lane());
    assert_eq!(Vec::from_iter(lanes), [Lane::Urgent, Lane::Query]);
}

#[test]
fn the_window_doubles_in_both_directions_although_the_round_trips_are_long() {
    let mut world = World::new(1);
    world.delay_us = 350 * MS;
    let call = world.request("x".repeat(200_000), HOUR);
    world.run((3 + 7) * 700 * MS);
    world.nodes[0].answer_all(&reply(200_000));
    world.run(7 * 700 * MS);
    world.assert_ok(&call);
}
