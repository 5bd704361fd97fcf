//! A node stops if its state machine has kept the state of another log.

use bytes::Bytes;

use super::world::{MS, Plan, World};
use crate::cluster::Failure;
use crate::cluster::wire::message::Propose;
use crate::types::ids::Index;
use crate::types::membership::ConfChange;

/// Restarts a node with a state machine that has applied the entries up to `applied`.
fn restart_with_state(world: &mut World, node_index: usize, applied: Index) {
    world.expects_failures = true;
    world.restart(node_index);
    world.step(node_index, |protocol, _| protocol.set_machine_index(applied));
}

/// The log on the disk must not grow, or the node would accept the state after a restart.
#[test]
fn a_node_that_is_elected_with_a_state_machine_ahead_of_its_log_stops() {
    for ahead in [0, 1] {
        let (mut world, _) = World::bootstrapped(Plan::voters(1));
        let last_index = world.protocol(0).raft().log().last_index();
        let applied = Index(last_index.0 + ahead);
        for _ in 0..2 {
            restart_with_state(&mut world, 0, applied);
            world.run_for(1_000 * MS);
            let failure = Failure::MachineAhead { applied, new_entry: last_index.next() };
            assert_eq!(world.protocol(0).failure(), (ahead > 0).then_some(&failure));
        }
    }
}

#[test]
fn a_follower_stops_if_its_state_machine_is_ahead_of_the_entry_that_reports_it_as_up() {
    let restart_follower = |applied: Index| {
        let (mut world, leader) = World::bootstrapped(Plan::voters(3).with_failure_detector());
        world.run_for(1_000 * MS);
        let follower = (leader + 1) % 3;
        restart_with_state(&mut world, follower, applied);
        world.run_for(1_000 * MS);
        let protocol = world.protocol(follower);
        (protocol.fencing_token().expect("it is up"), protocol.failure().cloned())
    };
    let (up, _) = restart_follower(Index(0));
    assert_eq!(restart_follower(Index(up.0 - 1)), (up, None));
    let failure = Failure::MachineAhead { applied: up, new_entry: up };
    assert_eq!(restart_follower(up), (up, Some(failure)));
}

/// Otherwise the clients would have to assume that their commands may have taken effect.
#[test]
fn a_leader_that_has_failed_accepts_no_requests() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1));
    let applied = world.protocol(0).raft().log().last_index().next();
    restart_with_state(&mut world, 0, applied);
    world.run_for(1_000 * MS);
    assert!(world.protocol(0).raft().leads() && world.protocol(0).failure().is_some());

    let propose = Propose { retry: false, operations: vec![Bytes::from("command")] };
    assert_eq!(world.step(0, |protocol, _| protocol.propose_all(propose)), Some(false));
    assert!(!world.propose(0, "command"));
    assert_eq!(world.read(0), None);
    assert!(!world.request_change(0, ConfChange::Remove { name: "node1".to_string() }));
}
