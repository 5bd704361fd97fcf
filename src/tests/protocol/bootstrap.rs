//! Bootstrap with lost logs, delayed messages, missing links and different config files: no second
//! cluster replaces the first one, and all nodes end up in the same cluster.

use std::collections::BTreeSet;

use super::plan::initial_disk;
use super::world::{Flight, MS, Plan, World};
use crate::cluster::summarize_lost_log;
use crate::cluster::wire::message::Message;
use crate::raft::message::RaftMessage;
use crate::sim::checker::ClusterHistory;
use crate::tests::size::by_size;
use crate::types::ids::{ClusterId, Index};
use crate::types::role::Role;

/// Starts all nodes and stops when the bootstrap node has written its record. All messages that it
/// has sent since then are still in transit.
fn just_bootstrapped(plan: Plan) -> World {
    let mut world = World::new(plan);
    world.start_nodes(0..world.nodes.len());
    let wrote = |world: &World| !world.disk_images[&world.nodes[0].node_id].entries.is_empty();
    world.run_until(1_000 * MS, "the bootstrap record", wrote);
    world
}

fn is_bootstrap_record(flight: &Flight) -> bool {
    matches!(flight.envelope.message, Message::Bootstrapped(_))
}

/// Pitfall voter-lost-its-log: two of five voters lose their logs. The first bootstrap node sent
/// its record to one node and failed. That node formed a majority with two others, became the
/// leader, and failed as well. Meanwhile, the bootstrap node returned without its log, and verified
/// the others while they were still uninitialized.
#[test]
fn an_uninitialized_voter_may_join_a_cluster_after_it_was_verified() {
    let mut world = just_bootstrapped(Plan::voters(5));
    let (a, b, c, d, e) = (0, 1, 2, 3, 4);
    let record =
        world.take_messages(is_bootstrap_record).into_iter().find(|flight| flight.to == c).unwrap();
    world.events.clear();
    world.arrive(record);
    world.erase_disk(a);
    // The new instance of a verifies b, d and e, but not c.
    world.isolate(&[c]);
    world.start(a);
    world.run_for(300 * MS);
    let uninitialized = |world: &World| {
        world.protocol(a).peers().iter().filter(|peer| peer.profile.is_uninitialized).count()
    };
    assert_eq!(uninitialized(&world), 3);
    // Then c sends the record to b and d, which join its cluster.
    world.network.restore_all_links();
    world.isolate(&[a]);
    world.isolate(&[e]);
    world.run_until(250 * MS, "the record at b and d", |world| {
        [b, d]
            .iter()
            .all(|&node_index| world.protocol(node_index).raft().log().last_index() > Index(0))
    });
    world.expire_election_timer(c);
    world.run_until(100 * MS, "a leader", |world| world.leaders() == [c]);
    assert!(world.propose(c, "precious"));
    world.run_until(100 * MS, "a commit", |world| world.history.times_committed(b"precious") == 1);
    world.erase_disk(c);
    // Node a verifies the new instance of c. It verified b and d before they joined the cluster of
    // the old one.
    world.network.restore_all_links();
    world.isolate(&[b, d]);
    world.start(c);
    world.run_for(2_000 * MS);
    assert_eq!(world.history.times_committed(b"precious"), 1);
    assert_eq!(
        world.leaders(),
        [] as [usize; 0],
        "a, c and e elected a leader, but they are not members of the first cluster"
    );
    // All nodes can communicate again: b, d and e continue, and a and c return as learners.
    world.network.restore_all_links();
    world.run_until(5_000 * MS, "a settled cluster", World::is_settled);
    assert_eq!(world.history.times_committed(b"precious"), 1);
}

/// An uninitialized node does not join a cluster because of a pre-vote if the bootstrap record was
/// lost. Otherwise, if the bootstrap node also loses its log, nodes would belong to a cluster whose
/// record no node has.
#[test]
fn a_pre_vote_without_the_record_initializes_no_node() {
    let mut world = just_bootstrapped(Plan::voters(3));
    assert_eq!(world.take_messages(is_bootstrap_record).len(), 2);
    world.deliver(|flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::PreVote(_)))
    });
    world.erase_disk(0);
    world.events.clear();
    world.start(0);
    world.run_until(3_000 * MS, "another bootstrap", World::is_settled);
}

/// The config file of a contains c as a learner, but the other two files contain c as a voter.
/// Without a check, node a would bootstrap a cluster in which c is a learner.
#[test]
fn nodes_whose_files_name_different_voters_bootstrap_no_cluster() {
    let mut world = World::new(Plan::voters(3));
    world.demoted = Some((0, 2));
    world.start_nodes(0..3);
    world.run_for(10_000 * MS);
    for (node_index, other, voters) in
        [(0, "b", "(a, b)"), (1, "a", "(a, b, c)"), (2, "a", "(a, b, c)")]
    {
        assert_eq!(world.protocol(node_index).raft().hard_state().cluster, None);
        let [warning] = world.warnings(node_index)[..] else {
            panic!("not one warning, but {:?}", world.warnings(node_index))
        };
        assert!(warning.contains(&format!("the config file of {other} names")), "{warning}");
        assert!(warning.contains(voters), "{warning}");
    }
    world.demoted = None;
    world.restart(0);
    world.run_until(3_000 * MS, "a leader, followed by all", World::is_settled);
}

/// Creates a cluster that a majority may bootstrap. Nodes a and b cannot reach each other.
fn without_one_link(voters: usize, seed: u64) -> World {
    let plan = Plan { by_majority: true, ..Plan::voters(voters).seed(seed) };
    let mut world = World::new(plan);
    world.network.disconnect(0, 1);
    world.start_nodes(0..voters);
    world
}

/// If one link is missing, two voters can each be the first one of a majority. They do not both
/// bootstrap a cluster if they are started together.
#[test]
fn a_missing_link_at_the_first_start_makes_one_cluster() {
    for (voters, seed) in (3..=5).flat_map(|voters| (0..10).map(move |seed| (voters, seed))) {
        let mut world = without_one_link(voters, seed);
        world.run_until(5_000 * MS, "a leader", |world| world.leader().is_some());
        world.run_for(3_000 * MS);
        let clusters = (0..voters)
            .filter_map(|node_index| world.protocol(node_index).raft().hard_state().cluster);
        assert_eq!(clusters.collect::<BTreeSet<_>>().len(), 1, "clusters of {voters} voters");
        assert_eq!(world.obsolete_logs, 0);
    }
}

/// On slow links, two voters that cannot reach each other may still bootstrap a cluster each. All
/// nodes must belong to the same cluster in the end.
#[test]
fn a_node_whose_cluster_never_had_a_leader_joins_the_other() {
    for voters in 3..=5 {
        let mut restarts_with_empty_log = 0;
        let seeds = by_size(10, 30);
        for seed in 0..seeds {
            let mut world = without_one_link(voters, seed);
            // Node b waits longer than a before it bootstraps, so this test starts it earlier.
            world.crash(0);
            world.faults.set_delay(40 * MS, 60 * MS);
            world.run_for(500 * MS);
            world.start(0);
            world.run_for(3_000 * MS);
            world.faults.set_delay(MS, MS);
            world.network.restore_all_links();
            world.run_until(5_000 * MS, "a leader, followed by all", World::is_settled);
            restarts_with_empty_log += world.obsolete_logs;
        }
        println!("{voters} voters: {restarts_with_empty_log} nodes restarted with an empty log");
        assert!(restarts_with_empty_log > 0);
    }
}

/// The bootstrap node loses its log as soon as it has written the record. Node b receives this
/// record late, before it has verified the new instance of the bootstrap node.
#[test]
fn a_late_record_of_a_lost_cluster_excludes_no_node() {
    let mut world = just_bootstrapped(Plan::voters(3));
    let (a, b) = (0, 1);
    let late =
        world.take_messages(is_bootstrap_record).into_iter().find(|flight| flight.to == b).unwrap();
    world.events.clear();
    world.restart_with_empty_log(a);
    // Node b replies to a, but the replies from a to b are lost.
    let bootstrapped = |world: &World| world.protocol(a).raft().hard_state().cluster.is_some();
    let is_reply_to_b = |flight: &Flight| {
        let is_answer =
            matches!(&flight.envelope.message, Message::Hello(hello) if hello.answer != 0);
        (flight.from, flight.to) == (a, b) && (is_answer || is_bootstrap_record(flight))
    };
    while !bootstrapped(&world) {
        let end = world.now + MS;
        world.advance(end);
        world.take_messages(is_reply_to_b);
    }
    world.arrive(late);
    assert_ne!(
        world.protocol(a).raft().hard_state().cluster,
        world.protocol(b).raft().hard_state().cluster
    );
    world.run_until(5_000 * MS, "a leader, followed by all", World::is_settled);
    assert_eq!(
        (world.obsolete_logs, world.protocol(b).raft().hard_state().cluster),
        (1, world.protocol(a).raft().hard_state().cluster)
    );
}

/// All voters lose their logs, but c keeps its log a little longer. It sends the membership of the
/// old cluster to the others, which must not apply it to the new cluster.
#[test]
fn a_new_cluster_elects_a_leader_after_the_last_old_log_is_lost() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3));
    // The replacement of c raises the index of the membership.
    world.restart_with_empty_log(2);
    let votes = |world: &World| {
        world.protocol(0).members().unwrap().is_voter(world.nodes[2].node_id) && world.is_settled()
    };
    world.run_until(5_000 * MS, "c to vote again", votes);
    let old = world.protocol(2).raft().hard_state().cluster;
    [0, 1].iter().for_each(|&node_index| world.erase_disk(node_index));
    world.start_nodes([0, 1]);
    world.run_for(1_000 * MS);
    assert_eq!(world.protocol(0).raft().hard_state().cluster, None);
    world.erase_disk(2);
    // The checks must not compare the new cluster with the old one.
    world.history = ClusterHistory::default();
    world.start(2);
    world.run_until(5_000 * MS, "a leader, followed by all", World::is_settled);
    assert_ne!(world.protocol(2).raft().hard_state().cluster, old);
}

/// A voter is started with an empty directory, then with another one by mistake, and then with the
/// first one again.
#[test]
fn a_voter_can_return_to_its_first_directory_before_the_bootstrap() {
    let mut world = World::new(Plan::voters(3));
    world.start_nodes([0, 2]);
    world.run_for(1_000 * MS);
    world.restart_with_empty_log(2);
    world.run_for(1_000 * MS);
    world.crash(2);
    world.restore_lost_disk(2);
    world.start(2);
    world.run_for(1_000 * MS);
    world.start(1);
    world.run_until(5_000 * MS, "a settled cluster", World::is_settled);
}

/// A voter was missing at the bootstrap. The leader crashes after it has recorded the node id of
/// this voter, but before it has sent it a message. The other voter needs its vote.
#[test]
fn a_late_voter_can_vote_after_the_leader_has_crashed() {
    let mut world = World::new(Plan { by_majority: true, ..Plan::voters(3) });
    world.start(1);
    world.start(2);
    world.run_until(10_000 * MS, "a leader", |world| !world.leaders().is_empty());
    world.run_for(1_000 * MS);
    let leader = world.leaders()[0];
    let other = 3 - leader;
    world.start(0);
    let late = world.protocol(0).raft().me().node_id;
    while !world.protocol(other).members().is_some_and(|members| members.is_member(late)) {
        world.run_for(MS / 10);
        world.take_messages(|flight| {
            flight.to == 0 && !matches!(flight.envelope.message, Message::Hello(_))
        });
    }
    assert_eq!(world.role(0), Some(Role::Uninitialized));
    world.crash(leader);
    world.run_until(10_000 * MS, "a new leader", |world| !world.leaders().is_empty());
}

fn is_bootstrapped_after(world: &mut World, duration_us: u64) -> bool {
    world.run_for(duration_us);
    world.protocol(0).raft().hard_state().cluster.is_some()
}

/// Returns three stopped voters that have lost their logs. The config file of a names no other node,
/// but a remembers that b and c were added later.
fn after_the_loss_of_all_logs() -> World {
    let mut world = World::new(Plan::voters(1).spares(2));
    world.start_nodes(0..3);
    world.run_until(1_000 * MS, "a leader", World::is_settled);
    (1..3).for_each(|node_index| world.add(0, node_index, true));
    world.nodes[0].lost_log = summarize_lost_log(&world.protocol(0).clone().into_saved());
    (0..3).for_each(|node_index| world.erase_disk(node_index));
    world.history = ClusterHistory::default();
    world
}

#[test]
fn a_node_that_lost_its_log_creates_no_cluster_while_another_voter_may_have_its_log() {
    let mut world = after_the_loss_of_all_logs();
    world.start_nodes([0, 1]);
    assert!(!is_bootstrapped_after(&mut world, 3_000 * MS), "c has not answered");
    world.start(2);
    assert!(is_bootstrapped_after(&mut world, 1_000 * MS));
}

/// Found by a review: the lost log seemed newer, so the leader used the old address of c.
#[test]
fn the_addresses_in_a_lost_log_do_not_apply_to_a_new_cluster() {
    let mut world = after_the_loss_of_all_logs();
    world.nodes[0].lost_log.as_mut().unwrap().last_term.0 = 50;
    world.start_nodes(0..3);
    assert!(is_bootstrapped_after(&mut world, 3_000 * MS));
    (1..3).for_each(|node_index| world.erase_disk(node_index));
    (world.nodes[1].name, world.nodes[2].name) = ("c".to_string(), "b".to_string());
    world.start(1);
    world.add(0, 1, true);
}

#[test]
fn half_of_the_voters_bootstrap_no_cluster() {
    let mut world = World::new(Plan { by_majority: true, ..Plan::voters(4) });
    world.start_nodes(0..2);
    assert!(!is_bootstrapped_after(&mut world, 5_000 * MS));
}

/// Node b may have joined the cluster of c since its last answer.
#[test]
fn a_majority_must_answer_again_before_it_bootstraps_without_a_voter() {
    let mut world = World::new(Plan { by_majority: true, ..Plan::voters(3) });
    world.start_nodes(0..2);
    world.run_for(1_900 * MS);
    world.network.cut(1, 0);
    assert!(!is_bootstrapped_after(&mut world, 2_000 * MS));
    world.network.restore_all_links();
    assert!(is_bootstrapped_after(&mut world, 1_000 * MS));
}

/// The messages of c arrive at a, but c receives no challenges any more.
#[test]
fn a_majority_bootstraps_without_a_voter_only_if_it_is_silent() {
    let mut world = World::new(Plan { by_majority: true, ..Plan::voters(3) });
    world.start_nodes([0, 2]);
    world.run_for(100 * MS);
    world.network.cut(0, 2);
    world.run_for(1_500 * MS);
    world.start(1);
    assert!(!is_bootstrapped_after(&mut world, 5_000 * MS));
    world.crash(2);
    assert!(is_bootstrapped_after(&mut world, 3_000 * MS));
}

/// Nodes b and c belong to another cluster, and d has lost its log. If a has voted, then a, d and e
/// may have elected a leader, even if d belongs to the other cluster now.
#[test]
fn a_voter_leaves_a_cluster_without_a_majority_only_if_it_never_had_a_leader() {
    for (term, elsewhere, obsolete_logs, warnings) in [(0, 1..3, 1, 0), (1, 1..4, 0, 1)] {
        let mut world = World::new(Plan::voters(5));
        let voters: Vec<_> = world.nodes.iter().map(|node| node.node_id).collect();
        world.disk_images.insert(voters[0], initial_disk(&voters, &[], term));
        world.erase_disk(3);
        for node_index in elsewhere {
            let node_id = world.nodes[node_index].node_id;
            world.disk_images.get_mut(&node_id).expect("a disk").hard.cluster = Some(ClusterId(78));
        }
        world.start_nodes(0..4);
        world.run_for(3_000 * MS);
        assert_eq!(world.obsolete_logs, obsolete_logs, "term {term}");
        let is_hopeless = |text: &&str| text.contains("because b, c, d belong to another cluster");
        assert_eq!(world.warnings(0).into_iter().filter(is_hopeless).count(), warnings);
    }
}
