//! Followers that restart: the leader sends them no snapshot that they do not need. The last test
//! installs a snapshot that contradicts the log.

use super::super::world::{MS, Plan, World};
use super::{bounds, left_behind};
use crate::types::ids::{Index, Term, Time};
use crate::types::testing::make;

/// A follower restarts under a leader that has not heard from it yet. The leader's log still
/// contains the follower's last entry, so the leader sends entries and no snapshot.
#[test]
fn a_follower_within_the_tail_needs_no_snapshot() {
    let plan = Plan { tail_entries: 10, ..Plan::voters(3) };
    let logs = [1u64; 33];
    let mut world = World::with_leader(plan, &[&logs, &logs, &logs], 1, 0);
    let had = world.protocol(2).raft().log().last_index();
    world.crash(2);
    world.restart(0);
    world.run_for(10 * MS);
    world.forget_leader_contact();
    world.expire_election_timer(1);
    world.run_until(2_000 * MS, "b leads", |world| world.leader() == Some(1));
    for _ in 0..5 {
        world.run_for(20 * MS);
        world.propose(1, "x");
    }
    world.run_for(50 * MS);
    assert!(world.compact(1));
    let base = world.protocol(1).raft().log().base_index();
    assert!(Index(0) < base && base < had, "the log begins after {base}, c had up to {had}");
    world.start(2);
    world.run_until(3_000 * MS, "a settled cluster", World::is_settled);
    assert_eq!(world.installs, 0);
}

/// Pitfall log-trimmed-too-early: a follower crashes after it has stored a snapshot, but before it
/// has acknowledged it. The leader still keeps the entries after the snapshot.
#[test]
fn a_stored_snapshot_is_not_sent_again_if_its_reply_was_lost() {
    let mut world = left_behind(Plan::voters(3), 9);
    world.network.restore_all_links();
    world.nodes[2].holds_writes = true;
    world.run_until(1_000 * MS, "an install", |world| world.installs == 1);
    while world.write_to_disk_only(2).is_some() {}
    world.crash(2);
    world.nodes[2].holds_writes = false;
    for _ in 0..3 {
        world.propose(0, "more");
    }
    world.run_for(20 * MS);
    assert!(world.compact(0));
    assert_eq!(
        bounds(&world, 0).0,
        9,
        "the log was not kept for c, which had contact until recently"
    );
    world.start(2);
    world.run_until(3_000 * MS, "a settled cluster", World::is_settled);
    assert_eq!(world.installs, 1);
}

/// An honest leader never sends a snapshot that contradicts the entries that it has sent before.
/// Such a snapshot must not cause a panic.
#[test]
fn a_snapshot_that_contradicts_verified_entries_causes_no_panic() {
    let logs: [&[u64]; 3] = [&[1, 1, 1], &[1, 1, 1], &[1, 1, 1]];
    let mut world = World::with_leader(Plan::voters(3), &logs, 1, 0);
    world.network.cut_links.extend([(1, 0), (2, 0)]);
    for _ in 0..5 {
        world.propose(0, "x");
    }
    world.run_for(5 * MS);
    // Use the protocol directly, because the checks of the world would detect the contradiction.
    let mut protocol = world.protocol(2).clone();
    let at = Index(protocol.raft().log().last_index().0 - 2);
    let members = protocol.members().expect("it has members").clone();
    let made = make((at, Term(1)), (Index(1), &members), &Default::default(), b"");
    assert_ne!(protocol.raft().log().term_at(at), Some(Term(1)));
    protocol.install(made, Time(0)).expect("it covers uncommitted entries");
    let mut ready = Default::default();
    protocol.flush(Time(0), &mut ready);
    assert_eq!((protocol.raft().log().base_index(), protocol.raft().log().last_index()), (at, at));
}
