//! Tests of the checks that the nemesis runs after the faults have ended.

use crate::api::request::Request;
use crate::sim::Faults;
use crate::sim::Simulation;
use crate::sim::harness::SECOND;
use crate::sim::nemesis::{MAX_RECOVERY_US, check_final_agreement, link_faults};
use crate::sim::trace::Trace;
use crate::sim::world::members::{ClusterState, cluster_state};
use crate::sim::world::{SimWorld, members};

/// Returns a cluster in which node2 was removed while it was disconnected. It is still
/// disconnected, so it does not know of its removal.
fn with_unaware_former_member() -> SimWorld {
    let simulation = Simulation::new(1).voters(3).learners(0).spares(0).clients(1);
    let mut world = SimWorld::new(simulation.scenario, Faults::NONE, Trace::new(None));
    world.start_all().unwrap();
    world.run_to(2 * SECOND).unwrap();
    world.stop_clients();
    link_faults::disconnect(&mut world, |node_index| node_index == 2);
    world.run_to(4 * SECOND).unwrap();
    let request = Request::remove_member("node2");
    let open_request = world.clients.conf_change(&request);
    world.send_request(0, request, open_request);
    world.run_to(6 * SECOND).unwrap();
    assert_eq!(cluster_state(&world), ClusterState::MembersSettled);
    world
}

#[test]
fn a_former_member_that_keeps_campaigning_is_a_violation() {
    let mut world = with_unaware_former_member();
    let recovery = world.now..world.now + MAX_RECOVERY_US;
    let violation = check_final_agreement(&mut world, recovery.clone()).unwrap_err();
    assert!(violation.what.starts_with("a former member is not passive"), "{violation}");
    assert_eq!(world.now, recovery.end);
}

/// Members must agree within one second. A former member has more time.
#[test]
fn a_former_member_may_learn_of_its_removal_late() {
    let mut world = with_unaware_former_member();
    let started_at = world.now;
    world.network.restore_all_links();
    world.nodes[2].running.as_mut().unwrap().pause(started_at + 2 * SECOND);
    check_final_agreement(&mut world, started_at..started_at + MAX_RECOVERY_US).unwrap();
    assert!(world.now > started_at + SECOND, "the notice was not late");
}

#[test]
fn a_new_member_gives_the_other_members_no_more_time_to_agree() {
    let simulation = Simulation::new(1).voters(3).learners(0).spares(1).clients(1);
    let mut world = SimWorld::new(simulation.scenario, Faults::NONE, Trace::new(None));
    world.start_all().unwrap();
    world.run_to(2 * SECOND).unwrap();
    world.nodes[2].running.as_mut().unwrap().pause(6 * SECOND);
    world.stop_clients();
    world.run_to(4 * SECOND).unwrap();
    let peer = world.peer_config(3, world.sites[3]);
    let request = Request::add_learner(peer.name, peer.address);
    let open_request = world.clients.conf_change(&request);
    world.send_request(0, request, open_request);
    let violation = check_final_agreement(&mut world, 0..20 * SECOND).unwrap_err();
    assert!(violation.what.starts_with("nodes do not agree"), "{violation}");
    assert!(members::is_member(&world, 3), "no member was added");
}
