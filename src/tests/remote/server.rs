//! The limits of a node for its clients.

use crate::api::config::RemoteAccess;
use crate::types::keyring::Keyring;
use crate::types::membership::address::NodeAddress;

use super::*;

#[test]
fn without_a_secret_or_the_key_only_loopback_is_served() {
    let served = |access, has_secret: bool| {
        let link = LinkSettings { secrets: has_secret.then(test_keyring), ..link() };
        let config =
            ServerConfig { cluster_name: String::new(), has_own_secret: true, access, link };
        ["127.0.0.2:1", "[::ffff:127.0.0.1]:1", "10.0.0.1:1"]
            .map(|from| config.serves(from.parse().expect("an address")))
    };
    assert_eq!(served(None, false), [true, true, false]);
    assert_eq!(served(None, true), [true; 3]);
    assert_eq!(served(Some(RemoteAccess::Status), false), [true; 3]);
    assert_eq!(served(Some(RemoteAccess::None), true), [false; 3]);
}

fn test_keyring() -> Keyring {
    let config = crate::Config::new([("a", "127.0.0.1:1")]).expect("a config");
    let config = config.with(serde_json::json!({ "secret": "0123456789abcdef".repeat(4) }));
    config.expect("a config").secrets().expect("a valid secret").expect("a secret")
}

#[test]
fn the_reads_of_a_silent_client_end_after_the_idle_time() {
    let mut world = World::new(1);
    let _calls = [Request::watch(&()), Request::from(1)].map(|it| world.request(it, HOUR));
    world.run(SECOND);
    world.clients.clear();
    world.run(9 * SECOND);
    assert_eq!(world.nodes[0].requests().count(), 2);
    world.run(2 * SECOND);
    assert_eq!((world.nodes[0].requests().count(), world.nodes[0].values().len()), (1, 1));
}

/// Returns a world with one node, at which each of this number of clients has a watch.
fn watched_by(clients: usize) -> (World, Vec<Waiter>) {
    let mut world = World::new(1);
    (1..clients).for_each(|_| _ = world.add_client());
    let watch = |client| world.call(client, Call::Request(Request::watch(&())), None, HOUR);
    let watches = Vec::from_iter((0..clients).map(watch));
    world.run(100 * MS);
    assert_eq!(world.nodes[0].requests().count(), clients);
    (world, watches)
}

#[test]
fn clients_that_return_after_an_outage_replace_their_sessions() {
    let (mut world, _watches) = watched_by(600);
    world.cut_off([0], true);
    world.run(2 * SECOND);
    world.cut_off([0], false);
    world.run(300 * MS);
    let connected = |it: &&RemoteClient<_>| it.problem(Time(world.now)).contains("in time");
    assert_eq!(world.clients.iter().filter(connected).count(), 600);
    let node = &world.nodes[0];
    assert_eq!((node.server.session_count(), node.requests().count()), (600, 600));
}

/// A node that was suspended reads the old datagrams of a session just before the hello of its client.
#[test]
fn a_full_node_replaces_a_session_that_it_has_just_heard() {
    let (mut world, _watches) = watched_by(1_024);
    // Another instance gets the address of the last client.
    let returned = world.add_client() - 1;
    world.clients.swap_remove(returned);
    let _command = world.call(returned, Call::Request(1.into()), None, HOUR);
    world.run(50 * MS);
    let node = &world.nodes[0];
    assert_eq!((node.server.session_count(), &node.server.warning), (1_024, &None));
    assert_eq!(node.values().len(), 1);
}

#[test]
fn a_second_connection_does_not_replace_one_that_has_calls() {
    let mut world = World::new(1);
    world.resolved = vec![node_address(0)];
    let _command = world.request(1, HOUR);
    world.run(2 * SECOND);
    let alias = ("alias".into(), NodeAddress::Host("host".into(), 1));
    let status = Rc::new(0);
    world.clients[0].call(status.clone(), Call::Status, Some(alias), HOUR, Time(world.now));
    world.run(SECOND);
    assert_eq!((world.nodes[0].server.session_count(), world.nodes[0].values().len()), (2, 1));
}

#[test]
fn a_full_node_refuses_a_new_client_at_once_until_another_one_is_silent() {
    let (mut world, _watches) = watched_by(1_024);
    let extra = world.add_client();
    let refused = world.call(extra, Call::Request(1.into()), None, HOUR);
    world.run(200 * MS);
    world.assert_outcome(&refused, "node0 has too many clients (the limit is 1024)");
    let warning = world.nodes[0].server.warning.take().expect("a warning");
    assert!(warning.contains("refused the remote client at 127.0.0.1:1025"), "{warning}");
    world.run(600 * MS);
    assert_eq!(world.nodes[0].server.warning, None, "the second refusal is logged, too");
    // All clients crash. A new one sends nothing before its first call.
    world.clients.clear();
    (0..=extra).for_each(|_| _ = world.add_client());
    world.run(3 * SECOND);
    let _accepted = world.call(extra, Call::Request(2.into()), None, HOUR);
    world.run(100 * MS);
    assert_eq!(world.nodes[0].values(), ["2"]);
}

#[test]
fn clients_take_turns_while_the_node_is_busy() {
    let mut world = World::new(1);
    world.nodes[0].host.room = 100;
    let _calls = Vec::from_iter((0..5_000).map(|_| world.request(1, HOUR)));
    world.run(SECOND);
    let other = world.add_client();
    let _call = world.call(other, Call::Request(Request::from(2)), None, HOUR);
    world.run(SECOND);
    assert_eq!(world.nodes[0].values(), ["1"; 100]);
    world.nodes[0].answer_all(&reply(0));
    world.run(10 * MS);
    assert!(world.nodes[0].values().contains(&"2".to_string()));
}

#[test]
fn a_read_after_commands_waits_behind_them_but_a_status_does_not() {
    let mut world = World::new(1);
    world.nodes[0].host.room = 1;
    let requests = [Request::from(1), Request::from(2), Request::query(&()).after_commands()];
    let _calls =
        (requests.map(|it| world.request(it, HOUR)), world.call(0, Call::Status, None, HOUR));
    let mut lanes = Vec::new();
    for _ in 0..3 {
        world.run(SECOND);
        lanes.extend(world.nodes[0].host.started.iter().map(|(_, call)| call.lane()));
        world.nodes[0].answer_all(&reply(0));
    }
    world.run(SECOND);
    lanes.extend(world.nodes[0].host.started.iter().map(|(_, call)| call.lane()));
    assert_eq!(lanes, [Lane::Report, Lane::Command, Lane::Command, Lane::Query]);
}

#[test]
fn the_watches_of_all_clients_leave_room_for_commands() {
    let mut world = World::new(1);
    world.nodes[0].host.room = 32_768;
    (0..4).for_each(|_| _ = world.add_client());
    let watch =
        |number: usize| world.call(number % 5, Call::Request(Request::watch(&())), None, HOUR);
    let _watches = Vec::from_iter((0..35_000).map(watch));
    world.run(SECOND);
    let _command = world.request(1, HOUR);
    world.run(SECOND);
    assert_eq!(world.nodes[0].values(), ["1"]);
    assert!((24_576..24_700).contains(&world.nodes[0].requests().count()));
}

/// The node would otherwise create thousands of long replies at once.
#[test]
fn few_queries_start_at_once_unless_their_replies_are_short() {
    for (reply_bytes, expected) in [(1 << 20, 16), (10, 256)] {
        let mut world = World::new(1);
        let _calls = Vec::from_iter((0..3_000).map(|_| world.request(Request::query(&()), HOUR)));
        for _ in 0..if expected > 16 { 4 } else { 1 } {
            world.run(SECOND);
            world.nodes[0].answer_all(&reply(reply_bytes));
        }
        world.run(2 * SECOND);
        assert_eq!(world.nodes[0].requests().count(), expected);
    }
}

#[test]
fn local_queries_do_not_wait_for_linearizable_ones() {
    let mut world = World::new(1);
    let _queries = Vec::from_iter((0..300).map(|_| world.request(Request::query(&()), HOUR)));
    let _local = world.request(Request::local(&()), HOUR);
    world.run(SECOND);
    assert!(world.nodes[0].host.started.iter().any(|(_, call)| call.lane() == Lane::Local));
}

/// One thread serves all clients, and answers no ping while it encodes replies.
#[test]
fn many_long_replies_are_encoded_between_the_results_of_other_clients() {
    let mut world = World::new(1);
    let other = world.add_client();
    let queries = Vec::from_iter((0..16).map(|_| world.request(Request::query(&()), HOUR)));
    world.run(SECOND);
    let command = world.call(other, Call::Request(Request::from(1)), None, HOUR);
    world.run(SECOND);
    (0..16).for_each(|_| world.nodes[0].answer(0, &reply(300_000)));
    world.nodes[0].answer(0, &reply(0));
    world.step();
    let stored = BTreeMap::from(world.nodes[0].server.stored());
    assert!(stored["bytes"] < 600_000, "{stored:?}");
    world.run(2 * MS);
    world.assert_ok(&command);
    world.run(5 * SECOND);
    queries.iter().for_each(|query| world.assert_ok(query));
}

/// Replies count towards the limits of the memory only after they are encoded.
#[test]
fn no_command_of_a_client_starts_while_its_replies_wait_to_be_encoded() {
    let mut world = World::new(1);
    world.nodes[0].host.room = 16;
    let _commands = Vec::from_iter((0..17).map(|_| world.request(1, HOUR)));
    world.run(SECOND);
    // Such a reply is encoded, and then replaced by a short error.
    world.nodes[0].answer_all(&reply(17 << 20));
    for _ in 0..2 {
        assert_eq!(world.step(), world.now, "the server sleeps before the next turn");
    }
    assert_eq!(world.nodes[0].requests().count(), 0);
    world.run(5 * SECOND);
    assert_eq!(world.nodes[0].requests().count(), 1);
}

/// A client cannot repeat a change at another node.
#[test]
fn a_node_that_stops_sends_the_result_of_a_change_before_long_replies() {
    let mut world = World::new(1);
    let _query = world.request(Request::query(&()), HOUR);
    world.run(SECOND);
    let change = world.request(Request::remove_member("node0"), HOUR);
    world.run(SECOND);
    world.nodes[0].answer(0, &reply(1 << 20));
    world.nodes[0].answer(0, &reply(0));
    world.stop(0);
    world.run(10 * MS);
    world.assert_ok(&change);
}
