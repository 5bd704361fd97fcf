//! Followers that return without entries that they had acknowledged.

use super::world::{Flight, MS, Plan, World};
use crate::cluster::wire::message::{LogLost, Message};
use crate::raft::StepError;
use crate::raft::message::{AppendEntriesReply, AppendOutcome, RaftMessage};
use crate::types::ids::{Index, Term};
use crate::types::role::Role;

/// Creates a cluster and sets the disk of a stopped follower back to an older state, which lacks ten
/// entries. Returns the leader, the follower, and a third node if there is one.
fn follower_with_an_old_disk(voters: usize) -> (World, [usize; 3]) {
    let (mut world, leader) = World::bootstrapped(Plan::voters(voters));
    let (old, third) = ((leader + 1) % voters, (leader + 2) % voters);
    let before = world.protocol(old).raft().log().last_index();
    for value in 0..10 {
        assert!(world.propose(leader, &value.to_string()));
    }
    world.run_until(1_000 * MS, "ten commits", |world| {
        world.is_settled() && world.protocol(old).raft().commit_index().0 >= before.0 + 10
    });
    world.crash(old);
    world.restore_old_disk(old, before.0);
    (world, [leader, old, third])
}

fn is_notice(flight: &Flight) -> bool {
    matches!(flight.envelope.message, Message::LogLost(_))
}

fn is_hello(flight: &Flight) -> bool {
    matches!(flight.envelope.message, Message::Hello(_))
}

fn is_confirmation(flight: &Flight) -> bool {
    matches!(&flight.envelope.message, Message::Hello(hello) if hello.confirms_lost_log)
}

/// Runs until a selected message is sent, and takes it out of the network.
fn hold_next(world: &mut World, which: impl Fn(&Flight) -> bool + Copy) -> Flight {
    world.run_until(1_000 * MS, "the message", |world| world.events.values().any(which));
    world.take_messages(which).remove(0)
}

/// Runs for this number of milliseconds, and drops the selected messages.
fn run_without(world: &mut World, millis: u64, which: impl Fn(&Flight) -> bool) {
    for _ in 0..millis {
        world.run_for(MS);
        world.take_messages(&which);
    }
}

/// Pitfall follower-lost-entries: the leader detects that a follower lacks entries that it had
/// acknowledged. The follower gives up its log, returns with an empty one under a new node id, and
/// becomes a voter again.
#[test]
fn a_follower_that_lost_acknowledged_entries_is_replaced() {
    let (mut world, [leader, old, _]) = follower_with_an_old_disk(3);
    world.start(old);
    world.run_until(1_000 * MS, "the follower to give up its log", |world| {
        world.protocol(old).obsolete_log().is_some()
    });
    let logged = world.warnings(leader);
    let name = &world.nodes[old].name;
    assert!(
        logged.iter().any(|text| text.starts_with(&format!("{name} lost entries"))),
        "{logged:?}"
    );
    let before = world.nodes[old].node_id;
    world.restart_with_empty_log(old);
    world.run_until(2_000 * MS, "the follower to become a voter again", |world| {
        world.is_settled() && world.protocol(old).raft().is_voter()
    });
    let members = world.protocol(leader).members().expect("there are members");
    assert!(members.was_removed(before));
    assert_eq!(members.voters().count(), 3);
    assert!(
        !world.protocol(leader).remembers_follower(before),
        "the leader keeps data of a former member"
    );
}

/// The leader reports that a follower has lost entries, and the follower challenges the leader.
/// Before the answer arrives, another leader sends these entries again.
#[test]
fn a_follower_that_received_its_lost_entries_again_keeps_its_log() {
    let (mut world, [leader, old, third]) = follower_with_an_old_disk(3);
    world.start(old);
    world.run_until(1_000 * MS, "the report of the lost entries", |world| {
        world.protocol(old).suspected_failure().is_some()
    });
    world.disconnect(leader, &[old, third]);
    world.expire_election_timer(third);
    world.run_until(2_000 * MS, "another leader with the follower's help", |world| {
        world.role(third) == Some(Role::Leader)
            && world.protocol(old).raft().commit_index()
                == world.protocol(third).raft().log().last_index()
    });
    world.network.restore_all_links();
    world.run_for(5_000 * MS);
    assert!(world.protocol(old).obsolete_log().is_none());
    assert!(world.is_settled());
}

/// Pitfall follower-lost-entries: without this follower there is no majority, so it remains a voter
/// and receives the lost entries again.
#[test]
fn a_follower_that_is_needed_gets_its_lost_entries_again() {
    let (mut world, [leader, old, third]) = follower_with_an_old_disk(3);
    world.crash(third);
    world.start(old);
    assert!(world.propose(leader, "needs both"));
    world.run_until(2_000 * MS, "a commit by the two", |world| {
        world.history.times_committed(b"needs both") == 1
    });
    assert!(world.protocol(old).obsolete_log().is_none());
    assert_eq!(world.warnings(leader).len(), 2);
}

/// If one of two voters gave up its log, the leader would step down before the other one has
/// returned, and nobody could become the leader any more.
#[test]
fn one_of_two_voters_gets_its_lost_entries_again() {
    let (mut world, [leader, old, _]) = follower_with_an_old_disk(2);
    world.start(old);
    assert!(world.propose(leader, "needs both"));
    world.run_until(2_000 * MS, "a commit by both", |world| {
        world.history.times_committed(b"needs both") == 1
    });
    assert!(world.protocol(old).obsolete_log().is_none());
}

/// Found by a review. The leader has changed its decision, because the third voter has lost its log
/// as well. Without the follower, the cluster could never commit an entry again.
#[test]
fn a_late_notice_of_lost_entries_does_not_erase_a_log_that_is_needed() {
    let (mut world, [_, old, third]) = follower_with_an_old_disk(3);
    world.start(old);
    let notice = hold_next(&mut world, is_notice);
    world.restart_with_empty_log(third);
    let before = world.protocol(old).raft().log().last_index();
    world.run_until(1_000 * MS, "the lost entries", |world| {
        world.protocol(old).raft().log().last_index() > before
    });
    world.arrive(notice);
    world.run_for(1_000 * MS);
    assert_eq!(world.protocol(old).failure(), None);
    assert!(world.is_settled());
}

/// Without a secret, two forged notices would erase the logs of a majority.
#[test]
fn a_forged_notice_of_lost_entries_erases_no_log() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let (follower, term) = ((leader + 1) % 3, world.protocol(leader).raft().term());
    let notice = Message::LogLost(LogLost { term, index: Index(100) });
    assert_eq!(world.forge(leader, follower, notice), Err(StepError::Disputed.into()));
    world.run_for(1_000 * MS);
    assert_eq!(world.protocol(follower).suspected_failure(), None);
    assert_eq!(world.protocol(follower).raft().term(), term);
}

#[test]
fn only_the_current_leader_can_report_lost_entries() {
    let world = World::with_leader(Plan::voters(3), &[&[1], &[1], &[1]], 1, 0);
    let (current, index) =
        (world.protocol(0).raft().term(), world.protocol(0).raft().commit_index());
    for (from, term, is_disputed) in
        [(2, current, false), (0, current.next(), false), (0, current, true)]
    {
        let envelope = world.envelope(from, 1, Message::LogLost(LogLost { term, index }));
        let mut follower = world.protocol(1).clone();
        assert_eq!(follower.receive(envelope, world.clock(1)).is_err(), is_disputed);
        assert_eq!(follower.suspected_failure().is_some(), is_disputed, "{from} in term {term}");
        assert_eq!(follower.raft().term(), current);
    }
}

/// As with a late notice, but the reply to the challenge is delayed.
#[test]
fn a_late_confirmation_does_not_erase_a_log_that_is_needed() {
    let (mut world, [leader, old, third]) = follower_with_an_old_disk(3);
    world.start(old);
    let confirmation = hold_next(&mut world, is_confirmation);
    world.restart_with_empty_log(third);
    run_without(&mut world, 500, |it| is_hello(it) && (it.from, it.to) == (leader, old));
    world.arrive(confirmation);
    assert_eq!(world.protocol(old).failure(), None);
}

/// The third voter needs the vote of the follower.
#[test]
fn a_follower_that_has_lost_its_leader_ignores_a_confirmation() {
    let (mut world, [leader, old, _]) = follower_with_an_old_disk(3);
    world.start(old);
    let confirmation = hold_next(&mut world, is_confirmation);
    world.crash(leader);
    world.expire_election_timer(old);
    world.arrive(confirmation);
    assert_eq!(world.protocol(old).failure(), None);
}

#[test]
fn a_follower_keeps_its_log_if_the_third_voter_fails_after_the_first_notice() {
    let (mut world, [_, old, third]) = follower_with_an_old_disk(3);
    world.start(old);
    hold_next(&mut world, is_notice);
    world.crash(third);
    run_without(&mut world, 500, is_notice);
    world.run_for(500 * MS);
    assert_eq!(world.protocol(old).failure(), None);
    assert!(world.is_settled());
}

/// After a restart, the leader does not know in which term it was elected.
#[test]
fn a_restart_of_the_leader_causes_no_warning_about_forged_messages() {
    let (mut world, [leader, old, _]) = follower_with_an_old_disk(3);
    world.start(old);
    let notice = hold_next(&mut world, is_notice);
    world.restart(leader);
    world.arrive(notice);
    world.run_for(1_000 * MS);
    let warnings = world.warnings(old);
    assert!(!warnings.iter().any(|text| text.contains("forges")), "{warnings:?}");
}

/// The other voter still sends or answers heartbeats, but could not commit the replacement.
#[test]
fn a_follower_keeps_its_log_if_the_disk_of_another_voter_hangs() {
    for is_leader in [false, true] {
        let (mut world, [leader, old, third]) = follower_with_an_old_disk(3);
        world.nodes[if is_leader { leader } else { third }].holds_writes = true;
        assert!(world.propose(leader, "needs the follower"));
        world.start(old);
        world.run_for(3_000 * MS);
        assert_eq!(world.protocol(old).failure(), None, "the leader hangs: {is_leader}");
        assert_eq!(world.history.times_committed(b"needs the follower"), 1);
    }
}

#[test]
fn a_follower_is_replaced_although_the_other_disks_are_slow() {
    let (mut world, [leader, old, _]) = follower_with_an_old_disk(3);
    world.write_us = (800 * MS, 800 * MS);
    assert!(world.propose(leader, "x"));
    world.start(old);
    world.run_until(2_000 * MS, "its replacement", |it| it.protocol(old).obsolete_log().is_some());
}

/// Found by a review. Each probe takes 100 ms, so the leader has repeated it before it is rejected:
/// a short one after a timeout, and a long one after a heartbeat has overtaken it. The copies are
/// dropped, as in the transport.
#[test]
fn lost_entries_are_detected_although_each_rejection_is_late() {
    for bytes in [1, 100_000] {
        let (mut world, [leader, old, _]) = follower_with_an_old_disk(3);
        assert!(world.propose(leader, &"x".repeat(bytes)));
        world.start(old);
        let is_probe =
            |flight: &Flight| flight.to == old && flight.envelope.message.append().is_some();
        run_without(&mut world, 500, is_probe);
        let probe = hold_next(&mut world, is_probe);
        run_without(&mut world, 100, is_probe);
        world.arrive(probe);
        run_without(&mut world, 5, is_probe);
        assert!(world.progress(leader, old).is_paused(), "{bytes} bytes");
    }
}

/// Answers the message `seq` with a rejection that reports an empty log. Returns whether
/// the leader accepts it as the proof of a loss.
pub(super) fn is_rejection_accepted(
    world: &mut World,
    leader: usize,
    from: usize,
    term: Term,
    seq: u64,
) -> bool {
    let (prev_log_index, hint_index) = (Index(1), Index(0));
    let outcome = AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term: Term(0) };
    let reply = RaftMessage::AppendEntriesReply(AppendEntriesReply { term, seq, outcome });
    world.forge(from, leader, reply).expect("a valid reply");
    world.progress(leader, from).is_paused()
}

#[test]
fn the_loss_of_an_entry_that_only_a_heartbeat_reply_has_acknowledged_is_detected() {
    let mut world = World::with_leader(Plan::voters(3), &[&[1], &[1], &[1]], 1, 0);
    let before = world.protocol(1).raft().log().last_index();
    assert!(world.propose(0, "x"));
    let is_reply = |it: &Flight| {
        matches!(it.envelope.message, Message::Raft(RaftMessage::AppendEntriesReply(_)))
    };
    let is_acknowledged = |world: &World| world.progress(0, 1).match_index() > before;
    for _ in 0..20 {
        world.run_until(100 * MS, "a reply", |it| {
            is_acknowledged(it) || it.events.values().any(is_reply)
        });
        world.take_messages(is_reply);
    }
    world.crash(1);
    world.restore_old_disk(1, before.0);
    world.start(1);
    world.run_until(1_000 * MS, "the detection", |world| world.progress(0, 1).is_paused());
}

#[test]
fn only_the_rejection_of_an_unanswered_append_of_this_term_proves_a_loss() {
    let mut world = World::with_leader(Plan::voters(3), &[&[1], &[1], &[1]], 1, 0);
    let term = world.protocol(0).raft().term();
    let is_append = |it: &Flight| it.to == 1 && it.envelope.message.append().is_some();
    let lose_append = |world: &mut World| {
        hold_next(world, is_append).envelope.message.append().expect("an append").seq
    };
    assert!(world.propose(0, "x"));
    let old = lose_append(&mut world);
    for _ in 0..5 {
        lose_append(&mut world);
    }
    assert!(!is_rejection_accepted(&mut world, 0, 1, term, old), "a later heartbeat was answered");
    let seq = lose_append(&mut world);
    world.isolate(&[1]);
    world.run_for(200 * MS);
    let latest = world.protocol(0).raft().leader_state().expect("the leader").seq();
    assert!(!is_rejection_accepted(&mut world, 0, 1, term, latest), "the number of a heartbeat");
    assert!(!is_rejection_accepted(&mut world, 0, 1, Term(1), seq), "a number of another term");
    for _ in 0..2 {
        assert!(is_rejection_accepted(&mut world, 0, 1, term, seq));
        assert_eq!(world.warnings(0).len(), 1, "a duplicate is no further loss");
    }
}
