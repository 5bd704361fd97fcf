//! Liveness entries in the log: when the leader appends them, which instance they refer to, and
//! what snapshots contain.

use super::detector::{all_up, is_up, liveness_changes, liveness_changes_of, wait_for_liveness};
use super::world::{MS, Plan, World};
use crate::cluster::wire::message::Message;
use crate::raft::message::RaftMessage;

/// These nodes still reply, but complete no writes until `let_write` is called.
fn hold_writes(world: &mut World, node_indexes: &[usize]) {
    node_indexes.iter().for_each(|&node_index| world.nodes[node_index].holds_writes = true);
}

fn let_write(world: &mut World) {
    for node_index in 0..world.nodes.len() {
        world.nodes[node_index].holds_writes = false;
        while world.complete(node_index) {}
    }
}

pub(super) fn others(leader: usize) -> [usize; 2] {
    [(leader + 1) % 3, (leader + 2) % 3]
}

/// While a liveness entry is not committed, the leader appends no other one for the same member.
#[test]
fn an_uncommitted_liveness_entry_is_not_repeated() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    let before = world.protocol(leader).raft().log().last_index();
    hold_writes(&mut world, &others(leader));
    world.crash(3);
    world.run_for(1_000 * MS);
    assert_eq!(is_up(&world, leader, 3), Some(true), "the entry is not committed");
    assert_eq!(world.protocol(leader).raft().log().last_index(), before.next());
    let_write(&mut world);
    wait_for_liveness(&mut world, 3, false);
}

/// A leader that has not committed an entry in its own term may not know the latest liveness table,
/// so it appends no liveness entries.
#[test]
fn a_leader_without_a_commit_declares_no_member_down() {
    let (mut world, dead) = all_up(Plan::voters(3).learners(1));
    world.crash(dead);
    world.run_until(2_000 * MS, "another leader", |world| !world.leaders().is_empty());
    let leader = world.leaders()[0];
    let before = world.protocol(leader).raft().log().last_index();
    hold_writes(&mut world, &[3 - dead - leader]);
    world.crash(3);
    world.run_for(1_000 * MS);
    assert_eq!(world.leaders(), [leader]);
    assert_eq!(world.protocol(leader).raft().log().last_index(), before);
    let_write(&mut world);
    for member in [dead, 3] {
        wait_for_liveness(&mut world, member, false);
    }
}

/// After an election, a member whose disk is slow still answers the new leader, so it stays up.
#[test]
fn a_slow_disk_is_not_a_failure_after_an_election() {
    for is_voter in [false, true] {
        let (mut world, leader) = all_up(Plan::voters(3).learners(1));
        let [next, voter] = others(leader);
        let before = liveness_changes(&world, next).len();
        hold_writes(&mut world, &[if is_voter { voter } else { 3 }]);
        world.request_transfer(leader, next);
        world.run_until(150 * MS, "the next leader", |world| world.leaders() == [next]);
        world.run_for(300 * MS);
        let_write(&mut world);
        world.run_for(1_000 * MS);
        assert_eq!(liveness_changes(&world, next)[before..], [], "voter: {is_voter}");
        assert_eq!(world.leaders(), [next]);
    }
}

/// During a leadership transfer, the leader appends no liveness entry: the next leader already has
/// the whole log, and would lack the new entry.
#[test]
fn a_leader_declares_no_member_down_during_a_transfer() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    let before = world.protocol(leader).raft().log().last_index();
    world.crash(3);
    world.run_for(150 * MS);
    let [to, _] = others(leader);
    world.request_transfer(leader, to);
    let start = world.now;
    while world.conf_change_reply(leader).is_none() {
        assert_eq!(world.protocol(leader).raft().log().last_index(), before);
        // Drop all requests to start the election.
        world.take_messages(|flight| {
            matches!(flight.envelope.message, Message::Raft(RaftMessage::TimeoutNow(_)))
        });
        world.run_for(MS / 2);
    }
    assert!(world.now - start >= 150 * MS, "the transfer ended before the failure timeout");
    assert_eq!(world.leaders(), [leader]);
    assert!(wait_for_liveness(&mut world, 3, false) <= 50 * MS);
}

/// While the replacement of a member is not committed, the leader appends no liveness entry for
/// either instance.
#[test]
fn no_liveness_entry_is_appended_while_a_member_is_replaced() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let [lost, other] = others(leader);
    let before = liveness_changes_of(&world, leader, lost).len();
    hold_writes(&mut world, &[other]);
    world.restart_with_empty_log(lost);
    let node_id = world.nodes[lost].node_id;
    world.run_until(1_000 * MS, "its replacement", |world| {
        world.protocol(leader).members().is_some_and(|members| members.is_member(node_id))
    });
    let last_index = world.protocol(leader).raft().log().last_index();
    world.run_for(1_000 * MS);
    assert_eq!(world.protocol(leader).raft().log().last_index(), last_index);
    let_write(&mut world);
    world.run_until(2_000 * MS, "the new instance to be up", |world| {
        liveness_changes_of(world, leader, lost)[before..] == [false, true]
    });
}

/// Replies of an earlier instance do not make a member count as up. The leader has verified the new
/// instance, but receives no replies from it.
#[test]
fn replies_of_an_earlier_instance_do_not_count() {
    let mut world =
        World::with_logs(Plan::voters(3).with_failure_detector(), &[&[1], &[1], &[1]], 1);
    world.expire_election_timer(0);
    world.run_until(20 * MS, "a leader", |world| world.leaders() == [0]);
    hold_writes(&mut world, &[1, 2]);
    world.run_for(100 * MS);
    assert!(world.protocol(0).liveness().iter().next().is_none(), "nothing is committed");
    world.restart(2);
    let restarted = world.protocol(2).raft().me();
    world.run_until(1_000 * MS, "its hello", |world| {
        let known = world.protocol(0).cx().peers.by_node_id(restarted.node_id);
        known.is_some_and(|known| known.verified == Some(restarted))
    });
    world.network.cut(2, 0);
    let_write(&mut world);
    world.run_until(1_000 * MS, "a liveness entry", |world| is_up(world, 0, 2).is_some());
    assert_eq!(is_up(&world, 0, 2), Some(false));
    world.network.restore_all_links();
    wait_for_liveness(&mut world, 2, true);
    assert_eq!(liveness_changes_of(&world, 0, 2), [false, true]);
}

/// The relapse counter of a member is kept when the member is elected.
#[test]
fn a_new_leader_keeps_its_relapse_counter() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let next = (leader + 1) % 3;
    let relapses = |world: &World| {
        world.protocol(leader).liveness().get(&world.nodes[next].name).map(|agreed| agreed.relapses)
    };
    for _ in 0..3 {
        world.crash(next);
        wait_for_liveness(&mut world, next, false);
        world.start(next);
        wait_for_liveness(&mut world, next, true);
    }
    assert_eq!(relapses(&world), Some(2));
    world.crash(next);
    wait_for_liveness(&mut world, next, false);
    world.start(next);
    world.request_transfer(leader, next);
    world.run_until(150 * MS, "it to lead", |world| world.leaders() == [next]);
    wait_for_liveness(&mut world, next, true);
    assert_eq!(relapses(&world), Some(3));
}

/// A member without `data_dir` returns with a new node id after each restart. Its relapses are
/// counted nevertheless, and reset after it has been up for a long time.
#[test]
fn relapses_are_counted_if_the_node_id_changes() {
    let (mut world, leader) = all_up(Plan::voters(3));
    let [lost, _] = others(leader);
    let restart = |world: &mut World| {
        world.restart_with_empty_log(lost);
        let agreed = |world: &World| {
            let agreed = world.protocol(leader).liveness().get(&world.nodes[lost].name).copied();
            agreed.filter(|agreed| agreed.up && agreed.instance == world.protocol(lost).raft().me())
        };
        world.run_until(10_000 * MS, "it to be up", |world| agreed(world).is_some());
        agreed(world).map(|agreed| agreed.relapses)
    };
    assert_eq!([(); 3].map(|()| restart(&mut world)), [Some(0), Some(1), Some(2)]);
    world.run_for(7_000 * MS);
    assert_eq!(restart(&mut world), Some(0));
}

/// After a restart, a node reports the liveness table of its snapshot before it has contact with
/// other nodes.
#[test]
fn a_restart_begins_with_the_liveness_table_of_the_snapshot() {
    let (mut world, leader) = all_up(Plan::voters(3).learners(1));
    world.crash(3);
    wait_for_liveness(&mut world, 3, false);
    let [node_index, _] = others(leader);
    assert!(world.compact(node_index));
    let known = world.protocol(node_index).liveness().clone();
    let changes = liveness_changes(&world, node_index).len();
    world.crash(node_index);
    world.isolate(&[node_index]);
    world.start(node_index);
    assert_eq!(*world.protocol(node_index).liveness(), known);
    assert_eq!(
        world.protocol(node_index).fencing_token(),
        None,
        "the node has restarted since then"
    );
    let changes: Vec<_> = liveness_changes(&world, node_index).split_off(changes);
    assert_eq!(changes.len(), 4);
    assert_eq!(changes[3].0, world.nodes[3].name);
    assert!(!changes[3].1, "the last change: {changes:?}");
}

/// A snapshot may end before the commit index. It contains the liveness table at its own index,
/// which is computed from the previous snapshot, if there is one, and the log.
#[test]
fn a_snapshot_contains_the_liveness_table_at_its_index() {
    for compacts in [false, true] {
        let (mut world, leader) = all_up(Plan::voters(3).learners(1));
        let mut passed = Vec::new();
        for up in [false, true] {
            if compacts && !up {
                assert!(world.compact(leader));
            }
            let protocol = world.protocol(leader);
            passed.push((protocol.raft().commit_index(), protocol.liveness().clone()));
            if up {
                world.start(3)
            } else {
                world.crash(3)
            }
            wait_for_liveness(&mut world, 3, up);
        }
        for (index, liveness) in passed {
            assert_eq!(world.protocol(leader).liveness_at(index), liveness, "at {index}");
        }
        let protocol = world.protocol(leader);
        assert_eq!(protocol.liveness_at(protocol.raft().commit_index()), *protocol.liveness());
    }
}
