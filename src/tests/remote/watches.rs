//! Many watches that get long answers at the same time.

use super::*;

const MIB: usize = 1 << 20;

/// Starts this number of watches for each client.
fn watch(world: &mut World, count: usize) -> Vec<Waiter> {
    let clients = world.clients.len();
    let start = |it| world.call(it % clients, Call::Request(Request::watch(&())), None, HOUR);
    let watches = Vec::from_iter((0..clients * count).map(start));
    world.run(100 * MS);
    assert_eq!(world.nodes[0].requests().count(), watches.len());
    watches
}

/// Runs this number of steps, and returns the highest number of bytes that the node has stored.
fn peak_bytes(world: &mut World, steps: usize) -> usize {
    let step = |_| {
        world.run(1);
        BTreeMap::from(world.nodes[0].server.stored())["bytes"]
    };
    (0..steps).map(step).max().unwrap_or(0)
}

/// Checks that the first client gets the result of a command soon, over its first connection.
#[track_caller]
fn assert_commands_pass(world: &mut World) {
    let command = world.request(1, HOUR);
    world.run(20 * MS);
    assert_eq!(world.nodes[0].host.started.len(), 1, "the command has started, and no watch");
    world.nodes[0].answer_all(&reply(0));
    world.run(20 * MS);
    world.assert_ok(&command);
}

#[test]
fn the_watches_of_one_client_share_their_answer_and_delay_no_command() {
    let mut world = World::new(1);
    let mut watches = watch(&mut world, 4_000);
    world.nodes[0].answer_all(&reply(250_000));
    let peak = peak_bytes(&mut world, 600);
    assert!(peak < MIB, "{peak} bytes");
    assert_commands_pass(&mut world);
    // The answers of dropped watches are not sent.
    let last = watches.split_off(3_990);
    drop(watches);
    world.run(SECOND);
    last.iter().for_each(|watch| world.assert_ok(watch));
    assert_eq!(world.nodes[0].server.stored().map(|(_, count)| count), [0; 4]);
}

#[test]
fn clients_wait_for_their_copies_of_an_answer_and_stay_connected() {
    let mut world = World::new(1);
    (1..20).for_each(|_| _ = world.add_client());
    let _watches = watch(&mut world, 1);
    world.nodes[0].answer_all(&reply(15 * MIB));
    assert!(peak_bytes(&mut world, 3) <= 256 * MIB);
    assert_eq!(world.nodes[0].server.session_count(), 20);
    // The first clients never acknowledge their copies.
    world.clients.clear();
    world.run(11 * SECOND);
    assert_eq!(world.nodes[0].server.stored().map(|(_, count)| count), [0; 4]);
}

#[test]
fn different_answers_above_the_limit_end_their_watches_but_no_connection() {
    let mut world = World::new(1);
    let other = world.add_client();
    let watches = Vec::from_iter((0..300).map(|_| world.request(Request::watch(&()), HOUR)));
    world.run(100 * MS);
    let of_other = world.call(other, Call::Request(Request::watch(&())), None, HOUR);
    world.run(100 * MS);
    (0..=300).for_each(|_| world.nodes[0].answer(0, &reply(MIB)));
    assert!((128 * MIB..132 * MIB).contains(&peak_bytes(&mut world, 1)));
    world.run(50 * MS);
    world.assert_ok(&watches[0]);
    world.assert_ok(&of_other);
    world.assert_outcome(&watches[128], "too many answers");
    assert_commands_pass(&mut world);
}

/// A watch that times out is followed by a query, whose answer is not shared.
#[test]
fn a_crowded_node_starts_one_query_for_each_client() {
    let mut world = World::new(1);
    (1..100).for_each(|_| _ = world.add_client());
    let start = |it: usize| world.call(it % 100, Call::Request(Request::query(&())), None, HOUR);
    let queries = Vec::from_iter((0..1_000).map(start));
    world.run(100 * MS);
    let started = world.nodes[0].requests().count();
    assert!((100..200).contains(&started), "{started} queries");
    for _ in 0..10 {
        world.nodes[0].answer_all(&reply(10));
        world.run(20 * MS);
    }
    queries.iter().for_each(|query| world.assert_ok(query));
}
