//! The choice of the cluster, and the search for its nodes.

use super::*;

/// Lets `node0` lead a second cluster, and `node1` the first one.
fn split(world: &mut World, is_reported: bool) {
    world.elect(1);
    let pong = &mut world.nodes[0].host.pong;
    (pong.standing, pong.voters) = (Standing::Leader, vec![target(0)]);
    (pong.cluster, pong.is_split) = (Some(ClusterId(2 << 60)), is_reported);
}

#[test]
fn the_first_node_that_answers_after_an_outage_does_not_decide() {
    let mut world = World::new(3);
    split(&mut world, false);
    world.cut_off(0..3, true);
    let _call = world.request(1, HOUR);
    world.run(3 * SECOND);
    world.cut_off([0], false);
    world.run(400 * MS);
    world.cut_off(0..3, false);
    world.run(SECOND);
    assert_eq!([0, 1].map(|node| world.nodes[node].values().len()), [0, 1]);
}

#[test]
fn a_new_client_warns_if_only_a_second_cluster_answers() {
    let mut world = World::new(3);
    split(&mut world, false);
    world.cut_off(1..3, true);
    let _call = world.request(1, HOUR);
    world.run(2 * SECOND);
    let warnings = &world.clients[0].output.warnings;
    assert!(matches!(&warnings[..], [it] if it.starts_with("node0 lacks most")), "{warnings:?}");
}

/// The second file is the first one of a cluster that has grown.
#[test]
fn a_running_client_waits_for_its_cluster_while_only_a_second_one_answers() {
    for (voters, is_reported) in [(3, false), (1, false), (1, true)] {
        let mut world = World::new(3);
        world.clients.clear();
        world.add_client_of((0..voters).map(target));
        let _watch = world.request(Request::watch(&()), HOUR);
        world.run(SECOND);
        split(&mut world, is_reported);
        world.run(2 * SECOND);
        world.cut_off(1..3, true);
        world.run(SECOND);
        let calls = [world.request(1, 20 * SECOND), world.request(2, HOUR)];
        world.run(30 * SECOND);
        world.assert_outcome(&calls[0], "no longer have the cluster of this client");
        world.cut_off(1..3, false);
        world.run(SECOND);
        assert_eq!([0, 1].map(|node| world.nodes[node].values().len()), [0, 1]);
        assert_eq!(world.clients[0].cluster_changes(), 0);
    }
}

#[test]
fn a_client_finds_a_node_with_two_addresses_soon_after_an_outage() {
    let (mut world, host) = (World::new(1), ("node0".to_string(), "db.example:1".into()));
    world.nodes[0].host.pong.voters = vec![Target::clone(&host)];
    world.clients.clear();
    world.add_client_of([host]);
    world.resolved = vec![([192, 0, 2, 1], 1).into(), node_address(0)];
    world.cut_off([0], true);
    let _call = world.request(1, HOUR);
    world.run(20 * SECOND);
    world.cut_off([0], false);
    world.run(200 * MS);
    assert_eq!(world.nodes[0].values(), ["1"]);
}

/// The cluster knows its nodes by addresses that the client cannot reach.
#[test]
fn a_plain_address_gets_its_name_if_it_answers_last() {
    let mut world = World::new(3);
    let inner = |node| (target(node).0, SocketAddr::from(([192, 0, 2, 1], 1 + node as u16)).into());
    world.nodes.iter_mut().for_each(|it| it.host.pong.voters = (0..3).map(inner).collect());
    world.clients.clear();
    world.add_client_of((0..3).map(|node| (node_address(node).to_string(), target(node).1)));
    world.cut_off([0], true);
    let _first = world.request(1, HOUR);
    world.run(2 * SECOND);
    world.cut_off([0], false);
    world.run(2 * SECOND);
    let waiter = Rc::new(0);
    world.clients[0].call(waiter.clone(), Call::Backup, Some(inner(0)), HOUR, Time(world.now));
    world.run(SECOND);
    assert!(world.nodes[0].host.started.iter().any(|(_, call)| matches!(call, Call::Backup)));
}
