//! Log replication: appends, acknowledgements and commits.

use super::world::{Flight, MS, Plan, World};
use crate::cluster::wire::message::{Envelope, LogLost, Message};
use crate::cluster::wire::outbox::Ready;
use crate::cluster::{Cluster, InputError};
use crate::raft::StepError;
use crate::raft::message::{
    AppendEntries, AppendEntriesReply, AppendOutcome, CommitNotice, Heartbeat, HeartbeatReply,
    RaftMessage,
};
use crate::raft::role_state::RoleState;
use crate::sim::checker::DiskImage;
use crate::types::ids::{Index, Term, Time};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::role::Role;

/// Returns a cluster in which a is the leader.
fn settled(logs: &[&[u64]], term: u64) -> World {
    World::with_leader(Plan::voters(logs.len()), logs, term, 0)
}

fn is_append(flight: &Flight) -> bool {
    flight.envelope.message.append().is_some()
}

fn is_append_reply(flight: &Flight) -> bool {
    matches!(flight.envelope.message, Message::Raft(RaftMessage::AppendEntriesReply(_)))
}

/// Runs the cluster for three seconds. Returns the number of heartbeats to each of these nodes.
fn count_heartbeats<const N: usize>(world: &mut World, nodes: [usize; N]) -> [usize; N] {
    world.sent = Some(Vec::new());
    world.run_for(3_000 * MS);
    let sent = world.sent.take().unwrap_or_default();
    let heartbeats = sent.iter().filter(|flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::Heartbeat(_)))
    });
    nodes.map(|node| heartbeats.clone().filter(|flight| flight.to == node).count())
}

/// The system holds datagrams to a host that is switched off. Too many of them would use up the
/// part of the send buffer that is open to silent peers.
#[test]
fn a_learner_that_is_silent_for_long_gets_few_heartbeats() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3).learners(1));
    let [dead, other] = [3, (leader + 1) % 3];
    world.crash(dead);
    world.run_for(6_000 * MS);
    let [to_dead, to_other] = count_heartbeats(&mut world, [dead, other]);
    assert_eq!(to_dead, 3);
    assert!(to_other >= 50);
    // It is contacted again as soon as it answers.
    world.start(dead);
    world.run_until(2_000 * MS, "all to follow the leader", World::is_settled);
}

/// The leader may need this voter at any time.
#[test]
fn a_voter_that_is_silent_for_long_gets_all_heartbeats() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    world.crash(2);
    world.run_for(6_000 * MS);
    let [to_dead, to_other] = count_heartbeats(&mut world, [2, 1]);
    assert_eq!(to_dead, to_other);
}

#[test]
fn a_voter_that_is_silent_for_long_gets_no_heartbeats_for_reads() {
    for (silent_ms, expected) in [(4_000, 1), (6_000, 0)] {
        let mut world = settled(&[&[1], &[1], &[1]], 1);
        world.crash(2);
        world.run_for(silent_ms * MS);
        world.events.clear();
        world.read(0).expect("the leader accepts the read");
        let sent = [1, 2].map(|node| world.events.values().filter(|it| it.to == node).count());
        assert_eq!(sent, [1, expected], "after {silent_ms} ms");
    }
}

/// Datagrams to silent peers are dropped first. Pitfall: missing-hosts-fill-buffer.
#[test]
fn only_peers_that_send_nothing_are_silent() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let silent_peers = |world: &World| {
        let (protocol, now) = (world.protocol(leader), world.clock(leader));
        let addresses = protocol.peers().iter().filter_map(|peer| peer.address);
        addresses.filter(|address| protocol.is_silent(*address, now)).count()
    };
    world.run_for(1_000 * MS);
    assert_eq!(silent_peers(&world), 0);
    world.crash((leader + 1) % 3);
    world.run_for(1_000 * MS);
    assert_eq!(silent_peers(&world), 1);
    // The new instance cannot be verified unless the leader answers it.
    world.start((leader + 1) % 3);
    for _ in 0..200 {
        world.take_messages(|flight| flight.from == leader && flight.to == (leader + 1) % 3);
        world.run_for(MS / 2);
    }
    assert_eq!(silent_peers(&world), 0);
}

/// A node under load may never find its socket empty. Its peers are active nevertheless.
#[test]
fn a_peer_is_not_silent_while_this_node_cannot_empty_its_socket() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let (from, cluster) =
        (world.protocol(leader).raft().me(), world.protocol(leader).raft().hard_state().cluster);
    let mut peers = world.protocol(follower).peers().iter();
    let address = peers.find(|peer| peer.verified == Some(from)).and_then(|peer| peer.address);
    let (address, now) = (address.expect("an address"), world.clock(follower).plus(1_000 * MS));
    let mut protocol = world.nodes[follower].protocol.take().expect("it runs");
    assert!(protocol.is_silent(address, now));
    let beat = Heartbeat { term: protocol.raft().term(), seq: 1_000, ..Default::default() };
    let (to, message) = (protocol.raft().me(), Message::Raft(RaftMessage::Heartbeat(beat)));
    let cluster = cluster.expect("it belongs to a cluster");
    protocol.receive(Envelope { cluster, from, to, message }, now).expect("it is taken");
    assert!(!protocol.is_silent(address, now));
}

/// Found by a review: the silence of all members started again with each new node id.
#[test]
fn a_new_member_does_not_end_the_silence_of_another_learner() {
    let (mut world, _) = World::bootstrapped(Plan::voters(3).learners(2));
    let [dead, restarted] = [3, 4];
    world.crash(dead);
    world.run_for(6_000 * MS);
    world.restart_with_empty_log(restarted);
    world.run_for(1_000 * MS);
    let [to_dead, to_restarted] = count_heartbeats(&mut world, [dead, restarted]);
    assert_eq!(to_dead, 3);
    assert!(to_restarted >= 50);
}

/// Pitfalls unverified-entries-committed and commit-index-beyond-log: a follower commits only
/// entries that the current leader's messages have verified, even if its own log and the leader's
/// commit index reach further.
#[test]
fn a_commit_index_is_bounded_by_what_was_verified() {
    // Node b has entries 3 and 4 of term 2, which node a has never had.
    let mut world = World::with_logs(Plan::voters(3), &[&[1], &[1, 2, 2], &[1]], 2);
    world.step(0, |protocol, now| protocol.raft_mut().test_become_follower(Term(3), now));
    let term = world.protocol(0).raft().term();
    let heartbeat = |leader_commit| {
        RaftMessage::Heartbeat(Heartbeat { term, seq: 1, leader_commit, ..Heartbeat::default() })
    };
    world.forge(0, 1, heartbeat(Index(4))).unwrap();
    assert_eq!(world.protocol(1).raft().commit_index(), Index(0), "no entry is verified");
    world
        .forge(0, 1, RaftMessage::CommitNotice(CommitNotice { term, leader_commit: Index(9) }))
        .unwrap();
    assert_eq!(world.protocol(1).raft().commit_index(), Index(0), "no entry is verified");
    let verified = |protocol: &Cluster| match &protocol.raft().role {
        RoleState::Follower(follower) => follower.verified,
        _ => Index(0),
    };
    let leader = world.protocol(0).raft().me();
    // This append verifies the entries up to index 2. The log ends at 4.
    world
        .step(1, |protocol, now| {
            let (prev_log_index, prev_log_term) = (Index(2), Term(1));
            let m = AppendEntries { term, prev_log_index, prev_log_term, ..Default::default() };
            protocol.raft_mut().step(leader, RaftMessage::AppendEntries(m), now)
        })
        .unwrap()
        .unwrap();
    assert_eq!(verified(world.protocol(1)), Index(2));
}

/// Pitfall unverified-entries-committed: a follower does not acknowledge durable entries that this
/// leader has not verified. Node b has three entries that a has never had. Node a replaces them one
/// at a time, and needs b for a majority. The checks compare each commit with the disks.
#[test]
fn unverified_entries_are_not_acknowledged() {
    let plan = Plan { append_bytes: 1, ..Plan::voters(3) };
    let mut world = World::with_logs(plan, &[&[1, 1, 3], &[1, 1, 2, 2, 2], &[1, 1, 3]], 3);
    world.crash(1);
    world.expire_election_timer(0);
    world.run_until(50 * MS, "a leader", |world| world.leaders() == [0]);
    world.crash(2);
    world.propose(0, "x");
    world.propose(0, "y");
    world.start(1);
    world.run_until(500 * MS, "a settled cluster", World::is_settled);
}

/// Pitfall ambiguous-reply: a node answers a message of an old term with the current term. The
/// receiver may be the leader of the current term by now, so the reply must not contain the
/// sequence number of the old message.
#[test]
fn a_reply_to_an_old_term_has_no_sequence_number() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    let (term, seq) = (Term(world.protocol(1).raft().term().0 - 1), 1_000);
    world.events.clear();
    let heartbeat = Heartbeat { term, seq, ..Default::default() };
    world.forge(0, 1, RaftMessage::Heartbeat(heartbeat)).unwrap();
    let append = AppendEntries { term, seq, ..Default::default() };
    world.forge(0, 1, RaftMessage::AppendEntries(append)).unwrap();
    let answers: Vec<_> = world.events.values().map(|f| f.envelope.message.clone()).collect();
    assert_eq!(answers.len(), 2);
    for answer in answers {
        let Message::Raft(
            RaftMessage::HeartbeatReply(HeartbeatReply { seq, .. })
            | RaftMessage::AppendEntriesReply(AppendEntriesReply { seq, .. }),
        ) = answer
        else {
            panic!("{answer:?}")
        };
        assert_eq!(seq, 0);
    }
}

/// Without a secret, somebody can forge an append in the name of a member. It must not remove the
/// bootstrap record, with which every log starts.
#[test]
fn no_append_removes_the_bootstrap_record() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    world.restart(1);
    let now = Time(world.now);
    let (leader, term) = (world.protocol(0).raft().me(), world.protocol(1).raft().term().next());
    let entries = vec![LogEntry { term, payload: Payload::Client("x".into()) }].into();
    let append = AppendEntries { term, seq: 1, entries, ..Default::default() };
    let protocol = world.nodes[1].protocol.as_mut().expect("it runs");
    assert_eq!(
        protocol.raft_mut().step(leader, RaftMessage::AppendEntries(append), now),
        Err(StepError::Malformed)
    );
    // Nor does an append at the highest index cause an overflow.
    let append =
        AppendEntries { term, seq: 2, prev_log_index: Index(u64::MAX), ..Default::default() };
    assert_eq!(protocol.raft_mut().step(leader, RaftMessage::AppendEntries(append), now), Ok(()));
}

/// A faulty leader sends different entries for the same index in one term. The follower keeps the
/// latest ones and continues to run.
#[test]
fn contradicting_appends_of_one_term_do_not_stop_a_follower() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    let now = Time(world.now);
    let (term, prev) =
        (world.protocol(1).raft().term().next(), world.protocol(1).cx().last_entry());
    for (seq, terms) in [(1, vec![prev.0, prev.0]), (2, vec![term])] {
        let payload = Payload::Internal(InternalEntry::Empty);
        let entry = |term| LogEntry { term, payload: payload.clone() };
        let entries = terms.into_iter().map(entry).collect();
        let (prev_log_term, prev_log_index) = prev;
        let append = AppendEntries {
            term,
            seq,
            prev_log_index,
            prev_log_term,
            entries,
            ..Default::default()
        };
        let envelope = world.envelope(0, 1, RaftMessage::AppendEntries(append));
        let protocol = world.nodes[1].protocol.as_mut().expect("it runs");
        protocol.receive(envelope, now).expect("a valid append");
    }
    let protocol = world.nodes[1].protocol.as_mut().expect("it runs");
    protocol.flush(now, &mut Ready::default());
    assert_eq!(protocol.cx().last_entry(), (term, prev.1.next()));
}

/// Pitfall: rejections-counted.
#[test]
fn rejections_do_not_commit_an_entry() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    world.isolate(&[0]);
    world.propose(0, "alone");
    let committed = world.protocol(0).raft().commit_index();
    let last = world.protocol(0).raft().log().last_index();
    let (term, seq) = (world.protocol(0).raft().term(), world.leader_state(0).seq());
    for from in [1, 2] {
        let outcome = AppendOutcome::Mismatch {
            prev_log_index: last.previous(),
            hint_index: last.previous().previous(),
            hint_term: Term(1),
        };
        let refusal = AppendEntriesReply { term, seq, outcome };
        world.forge(from, 0, RaftMessage::AppendEntriesReply(refusal)).unwrap();
        let stale = AppendEntriesReply { term, seq: 0, outcome: AppendOutcome::Stale };
        world.forge(from, 0, RaftMessage::AppendEntriesReply(stale)).unwrap();
    }
    assert_eq!(world.protocol(0).raft().commit_index(), committed);
}

/// Returns both kinds of replies that acknowledge the entries up to `index`.
fn acknowledgements(term: Term, seq: u64, index: Index) -> [RaftMessage; 2] {
    let append = AppendEntriesReply { term, seq, outcome: AppendOutcome::Matched { index } };
    let beat = HeartbeatReply { term, seq, matched: index, verified: index, ..Default::default() };
    [RaftMessage::AppendEntriesReply(append), RaftMessage::HeartbeatReply(beat)]
}

/// The leader may have led an earlier term too, with other entries or more of them.
#[test]
fn acknowledgements_count_only_in_their_term_and_within_the_log() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    world.isolate(&[0]);
    world.propose(0, "alone");
    let (last, seq) = (world.protocol(0).raft().log().last_index(), world.leader_state(0).seq());
    for (term, index, result) in [
        (Term(1), last, Ok(())),
        (Term(1), last.next(), Ok(())),
        (Term(2), last.next(), Err(StepError::Malformed.into())),
    ] {
        for reply in acknowledgements(term, seq, index) {
            assert_eq!(world.forge(1, 0, reply), result, "entry {index} in term {term}");
            assert_eq!(world.protocol(0).raft().commit_index(), last.previous());
        }
    }
}

#[test]
fn notices_of_an_old_term_are_ignored() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    world.propose(0, "x");
    world.deliver(is_append);
    let (term, index) = (Term(1), world.protocol(1).raft().log().last_index());
    let notice = CommitNotice { term, leader_commit: index };
    assert_eq!(world.forge(2, 1, RaftMessage::CommitNotice(notice)), Ok(()));
    assert_eq!(world.protocol(1).raft().commit_index(), index.previous());
    assert_eq!(world.forge(2, 1, Message::LogLost(LogLost { term, index })), Ok(()));
}

/// Pitfall old-leader-messages: a repeated append is no sign that the leader is still running.
#[test]
fn a_repeated_append_does_not_delay_an_election() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    world.propose(0, "x");
    let append = world.take_messages(|flight| is_append(flight) && flight.to == 1).remove(0);
    world.arrive(append.clone());
    let deadline = world.protocol(1).raft().election_timer.deadline;
    world.arrive(append.clone());
    assert_eq!(world.protocol(1).raft().election_timer.deadline, deadline);
    world.expire_election_timer(1);
    world.arrive(append);
    assert_eq!(world.role(1), Some(Role::PreCandidate));
}

#[test]
fn an_append_after_an_impossible_entry_is_rejected() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    let term = world.protocol(0).raft().term();
    let entry = LogEntry { term, payload: Payload::Client("x".into()) };
    for (prev_log_index, entries) in [(Index(0), vec![]), (Index(u64::MAX), vec![entry])] {
        let (prev_log_term, entries) = (term, entries.into());
        let append =
            AppendEntries { term, prev_log_index, prev_log_term, entries, ..Default::default() };
        let result = world.forge(0, 1, RaftMessage::AppendEntries(append));
        assert_eq!(result, Err(StepError::Malformed.into()), "after {prev_log_index}");
    }
}

#[test]
fn no_invalid_snapshot_replaces_the_log() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    world.isolate(&[2]);
    world.propose(0, "x");
    world.run_for(10 * MS);
    let mut snapshots = [(); 3].map(|()| world.take_snapshot(0).expect("new entries"));
    snapshots[0].id.term = Term(3);
    snapshots[1].members.cluster.0 += 1;
    snapshots[2].is_complete = false;
    let errors =
        [StepError::Malformed.into(), InputError::ForeignCluster, StepError::Malformed.into()];
    for (snapshot, error) in snapshots.into_iter().zip(errors) {
        let result = world.step(2, |protocol, now| protocol.install(snapshot, now));
        assert_eq!(result, Some(Err(error)));
    }
}

/// Otherwise, the leader would repeat the same probe, or probe beyond the end of its log.
#[test]
fn a_hint_after_the_rejected_entry_is_not_followed() {
    let mut world = World::with_logs(Plan::voters(3), &[&[1, 1], &[1, 1], &[1]], 1);
    world.isolate(&[2]);
    world.expire_election_timer(0);
    world.run_until(50 * MS, "a leader", World::has_committed_all);
    let (prev_log_index, hint_index, term) = (Index(3), Index(4), Term(2));
    let outcome = AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term: term };
    let refusal = AppendEntriesReply { term, seq: 1, outcome };
    world.forge(2, 0, RaftMessage::AppendEntriesReply(refusal)).unwrap();
    assert_eq!(world.progress(0, 2).next_index(), prev_log_index);
}

/// Pitfall slow-conflict-search: to find the conflict before 9,000 different entries, the leader
/// skips whole terms instead of single entries.
#[test]
fn a_long_divergence_is_repaired_in_a_few_round_trips() {
    let good: Vec<u64> = (0..10_000).map(|number| 1 + 2 * (number / 1_000)).collect();
    let bad: Vec<u64> = (0..10_000).map(|number| 2 + 2 * (number / 1_000)).collect();
    let (mut ours, mut theirs) = (vec![1], vec![1]);
    ours.extend(&good);
    theirs.extend(bad.iter().take(9_000));
    let plan = Plan { append_bytes: 100_000, ..Plan::voters(3) };
    let mut world = World::with_logs(plan, &[&ours, &theirs, &ours], 21);
    world.expire_election_timer(0);
    world.sent = Some(Vec::new());
    world.run_until(2_000 * MS, "a settled cluster", World::is_settled);
    let refused = world.sent.take().unwrap().into_iter().filter(|flight| {
        matches!(
            &flight.envelope.message,
            Message::Raft(RaftMessage::AppendEntriesReply(reply))
                if matches!(reply.outcome, AppendOutcome::Mismatch { .. })
        )
    });
    let refused = refused.count();
    assert!((1..=25).contains(&refused), "{refused} rejections for about 10 terms on each side");
}

/// A follower that started an election and then returned to the same leader must verify its log
/// again before it commits. It must not wait for a new entry to do so.
#[test]
fn a_follower_that_returns_to_its_leader_commits_without_a_new_entry() {
    let mut world = settled(&[&[1], &[1], &[1]], 1);
    world.propose(0, "one");
    let is_commit_notice = |flight: &Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::CommitNotice(_)))
    };
    world.deliver(is_append);
    world.deliver(is_append_reply);
    world.run_for(MS);
    assert_eq!(world.take_messages(is_commit_notice).len(), 2);
    world.expire_election_timer(1);
    assert_eq!(world.role(1), Some(Role::PreCandidate));
    world.run_until(100 * MS, "the commit index at b", |world| {
        world.protocol(1).raft().commit_index() == world.protocol(0).raft().commit_index()
    });
}

/// Each append is so small that the window in bytes does not limit their number.
#[test]
fn the_number_of_appends_in_flight_is_limited() {
    let plan = Plan { append_bytes: 1, ..Plan::voters(2) };
    let mut world = World::with_leader(plan, &[&[1], &[1]], 1, 0);
    for _ in 0..1_100 {
        assert!(world.propose(0, "x"));
    }
    assert_eq!(world.take_messages(is_append).len(), 1_024);
}

/// A single node commits an entry as soon as its own write is complete.
#[test]
fn a_single_node_commits_what_it_has_written() {
    let (mut world, _) = World::bootstrapped(Plan::voters(1));
    world.nodes[0].holds_writes = true;
    let before = world.protocol(0).raft().commit_index();
    world.propose(0, "one");
    assert_eq!(world.protocol(0).raft().commit_index(), before);
    while world.complete(0) {}
    assert_eq!(world.protocol(0).raft().commit_index(), before.next());
}

/// One step may acknowledge an entry to the leader of one term, and remove the entry for the leader
/// of the next term. The acknowledgement was correct when it was created. In seed 12,465 of the
/// simulator, the check wrongly reported a violation.
#[test]
fn the_check_accepts_correct_acknowledgements_of_an_earlier_term() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let protocol = world.nodes[follower].protocol.take().expect("it runs");
    let mut disk = DiskImage::default();
    disk.mirror(&protocol);
    let removed = disk.entries.last().expect("the term's first entry").clone();
    disk.entries.push(removed);
    let matched = disk.last_index();
    disk.mirror(&protocol);
    assert!(disk.last_index() < matched);
    let mut check_acknowledgement = |term: Term| {
        let reply =
            HeartbeatReply { term, seq: 1, matched, verified: matched, ..Default::default() };
        let message = RaftMessage::HeartbeatReply(reply).into();
        let cluster = protocol.raft().hard_state().cluster.expect("it belongs to a cluster");
        let envelope =
            Envelope { cluster, from: protocol.raft().me(), to: protocol.raft().me(), message };
        world.history.check_outgoing(&protocol, &disk, &envelope)
    };
    assert_eq!(check_acknowledgement(Term(protocol.raft().term().0 - 1)), Ok(()));
    assert!(check_acknowledgement(protocol.raft().term()).is_err());
}
