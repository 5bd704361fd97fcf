//! Connections whose nodes are silent for a while.

use crate::api::error::RequestError;

use super::*;

/// Returns three nodes that have been silent for 2 s, and the watch and the command that `node0` has.
fn after_outage() -> (World, [Waiter; 2]) {
    let mut world = World::new(3);
    let calls = [Request::watch(&()), Request::from(1)].map(|it| world.request(it, HOUR));
    world.run(SECOND);
    world.cut_off(0..3, true);
    world.run(2 * SECOND);
    world.cut_off(0..3, false);
    (world, calls)
}

fn request_counts(world: &World) -> Vec<usize> {
    world.nodes.iter().map(|node| node.requests().count()).collect()
}

fn announce(world: &mut World, node: usize) {
    let Node { server, host, .. } = &mut world.nodes[node];
    server.announce(host, Time(world.now));
}

#[test]
fn a_client_continues_its_sessions_and_repeats_no_call() {
    let (mut world, [_watch, command]) = after_outage();
    let is_command = |(_, call): &(Ticket, Call)| call.is_command();
    let position = world.nodes[0].host.started.iter().position(is_command).unwrap();
    world.nodes[0].answer(position, &reply(0));
    world.run(SECOND);
    world.assert_ok(&command);
    assert_eq!(request_counts(&world), [1, 0, 0]);
    assert!(world.nodes.iter().all(|node| node.server.session_count() == 1));
}

#[test]
fn the_calls_wait_for_the_election_after_an_outage_and_follow_its_announcement() {
    let (mut world, _calls) = after_outage();
    world.cut_off([0], true);
    world.nodes.iter_mut().for_each(|node| node.host.pong.standing = Standing::WithoutLeader);
    world.run(400 * MS);
    assert_eq!(request_counts(&world), [2, 0, 0]);
    world.elect(2);
    announce(&mut world, 2);
    world.run(5 * MS);
    assert_eq!(request_counts(&world), [2, 0, 2]);
}

#[test]
fn a_node_that_has_restarted_gets_the_calls_after_the_next_hello() {
    let (mut world, _calls) = after_outage();
    world.cut_off(1..3, true);
    world.nodes[0] = World::new(3).nodes.remove(0);
    world.nodes[0].server = Server::new(server_config(), [9; 32]);
    while world.nodes[0].server.session_count() == 0 && world.now < 3_510 * MS {
        world.run(MS);
    }
    world.run(5 * MS);
    assert_eq!(request_counts(&world), [2, 0, 0]);
}

#[test]
fn a_client_with_only_a_watch_sends_few_datagrams() {
    let mut world = World::new(3);
    let _watch = world.request(Request::watch(&()), HOUR);
    world.run(SECOND);
    let before = world.datagram_count;
    world.run(9 * SECOND);
    // These are 30 pings to the leader, 9 to each follower, and their pongs.
    assert!((90..=100).contains(&(world.datagram_count - before)));
}

#[test]
fn the_first_call_of_a_client_needs_no_ping() {
    let mut world = World::new(3);
    let _command = world.request(1, HOUR);
    // Two round trips of the handshake, and the way of the call.
    world.run(5 * MS + MS / 2);
    assert_eq!(request_counts(&world), [1, 0, 0]);
}

#[test]
fn a_change_is_not_delivered_after_it_has_ended_with_unknown() {
    let mut world = World::new(1);
    let _watch = world.request(Request::watch(&()), HOUR);
    world.run(50 * MS);
    world.cut_off([0], true);
    let change = world.request(Request::remove_member("node0"), HOUR);
    world.run(2 * SECOND);
    assert!(matches!(world.results[&*change], Err(RequestError::Unknown)));
    world.cut_off([0], false);
    world.run(2 * SECOND);
    assert!(world.nodes[0].host.started.iter().all(|(_, call)| call.lane() != Lane::Change));
}

#[test]
fn a_client_that_reaches_only_a_follower_sends_its_commands_without_a_pause() {
    let mut world = World::new(3);
    world.cut_off([0, 2], true);
    let _watch = world.request(Request::watch(&()), HOUR);
    world.run(5 * SECOND);
    for count in 1..100 {
        let _command = world.request(count, HOUR);
        world.run(10 * MS);
        assert_eq!(world.nodes[1].values().len(), count);
    }
}
