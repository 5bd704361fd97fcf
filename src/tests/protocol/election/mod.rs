//! Elections: votes, pre-votes and timeouts.

mod timeouts;

use super::plan::messages_in;
use super::world::{Flight, MS, Plan, World};
use crate::cluster::Failure;
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::wire::message::Message;
use crate::raft::environment::Elections;
use crate::raft::message::{
    Heartbeat, PreVote, RaftMessage, RequestVote, RequestVoteReply, TimeoutNow,
};
use crate::tests::size::by_size;
use crate::types::ids::{Index, Term, Time};
use crate::types::role::Role;

fn cluster_with_logs(logs: &[&[u64]], term: u64) -> World {
    World::with_logs(Plan::voters(logs.len()), logs, term)
}

fn request(term: u64, last: (u64, u64)) -> RaftMessage {
    RaftMessage::RequestVote(RequestVote {
        term: Term(term),
        last_log_index: Index(last.0),
        last_log_term: Term(last.1),
        leadership_transfer: false,
    })
}

fn is_vote(flight: &Flight) -> bool {
    matches!(flight.envelope.message, Message::Raft(RaftMessage::RequestVoteReply(_)))
}

/// Returns the granted votes in transit, as pairs of voter and candidate.
fn votes(world: &World) -> Vec<(usize, usize)> {
    let given = world.events.values().filter(|flight| {
        let message = flight.envelope.message.raft();
        matches!(message, Some(RaftMessage::RequestVoteReply(reply)) if reply.granted)
    });
    given.map(|flight| (flight.from, flight.to)).collect()
}

/// Pitfalls vote-before-durable and torn-hard-state: a node that crashes around the write of its
/// term and vote never votes twice in a term. One write contains both values, so the disk has
/// either the old pair or the new one.
#[test]
fn a_vote_is_sent_when_term_and_vote_are_durable() {
    for written in [false, true] {
        let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
        world.nodes[2].holds_writes = true;
        world.forge(0, 2, request(2, (2, 1))).unwrap();
        assert_eq!(votes(&world), [], "the vote is not durable");
        if written {
            world.write_to_disk_only(2);
        }
        world.crash(2);
        let hard = world.disk_images[&world.nodes[2].node_id].hard.clone();
        let candidate = world.protocol(0).raft().me().node_id;
        let pairs = [(Term(1), None), (Term(2), Some(candidate))];
        assert_eq!((hard.term, hard.voted_for), pairs[usize::from(written)]);
        world.nodes[2].holds_writes = false;
        world.start(2);
        world.run_for(10 * MS);
        world.events.clear();
        world.forge(1, 2, request(2, (2, 1))).unwrap();
        let expected: &[(usize, usize)] = if written { &[] } else { &[(2, 1)] };
        assert_eq!(votes(&world), expected);
    }
}

/// Pitfall refusal-uses-vote: a refusal does not use up the vote, and no vote is granted for an
/// older term.
#[test]
fn a_refusal_does_not_use_up_the_vote() {
    let mut world = cluster_with_logs(&[&[1], &[1, 1], &[1, 1]], 1);
    world.forge(0, 2, request(2, (2, 1))).unwrap();
    assert_eq!(votes(&world), [], "the log of node a is shorter");
    world.forge(1, 2, request(1, (3, 1))).unwrap();
    assert_eq!(votes(&world), [], "the request has an older term");
    world.forge(1, 2, request(2, (3, 1))).unwrap();
    assert_eq!(votes(&world), [(2, 1)]);
}

/// Pitfall invalid-votes-counted: duplicate votes, votes of older terms and votes of learners are
/// not counted. A candidate with the votes of one of three voters, or of two of four, never becomes
/// the leader.
#[test]
fn duplicate_old_and_learner_votes_are_not_counted() {
    for (voters, helpers) in [(3, vec![]), (4, vec![1])] {
        let plan = Plan::voters(voters).learners(2);
        let (mut world, leader) = World::bootstrapped(plan);
        assert_eq!(leader, 0);
        world.isolate(&[0]);
        world.expire_election_timer(1);
        let prevotes = world.take_messages(|f| {
            matches!(f.envelope.message, Message::Raft(RaftMessage::PreVote(_)))
        });
        world.network.restore_all_links();
        world.crash(0);
        for flight in prevotes {
            world.arrive(flight);
        }
        // The other voters are ready to vote, but all requests for votes are lost. The test forges
        // the votes.
        for node_index in 2..voters {
            world
                .step(node_index, |protocol, _| protocol.raft_mut().leader_contact.heard_at = None);
        }
        world.expire_election_timer(1);
        world.deliver(|f| {
            matches!(
                f.envelope.message,
                Message::Raft(RaftMessage::PreVote(_) | RaftMessage::PreVoteReply(_))
            )
        });
        assert_eq!(world.role(1), Some(Role::Candidate), "{voters} voters");
        let term = world.protocol(1).raft().term();
        world.events.clear();
        for learner in [voters, voters + 1] {
            let reply = RequestVoteReply { term, granted: true };
            world.forge(learner, 1, RaftMessage::RequestVoteReply(reply)).unwrap();
        }
        for _ in 0..3 {
            let old = RequestVoteReply { term: Term(term.0 - 1), granted: true };
            world.forge(2, 1, RaftMessage::RequestVoteReply(old)).unwrap();
            for _ in &helpers {
                let reply = RequestVoteReply { term, granted: true };
                world.forge(2, 1, RaftMessage::RequestVoteReply(reply)).unwrap();
            }
        }
        assert_eq!(world.role(1), Some(Role::Candidate), "{voters} voters");
        let reply = RequestVoteReply { term, granted: true };
        world.forge(voters - 1, 1, Message::Raft(RaftMessage::RequestVoteReply(reply))).unwrap();
        assert_eq!(world.role(1), Some(Role::Leader), "{voters} voters");
    }
}

/// Pitfall step-down-clears-vote: a node that steps down within a term keeps its vote.
#[test]
fn stepping_down_within_a_term_keeps_the_vote() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.step(0, |protocol, now| {
        protocol.raft_mut().campaign(now);
        protocol.raft_mut().test_become_candidate(now);
    });
    assert_eq!(world.role(0), Some(Role::Candidate));
    let own = world.protocol(0).raft().me().node_id;
    assert_eq!(world.protocol(0).raft().hard_state().voted_for, Some(own));
    let leader = world.protocol(1).raft().me().node_id;
    world
        .step(0, |protocol, now| protocol.raft_mut().test_observe_leader(leader, Term(2), now))
        .unwrap()
        .unwrap();
    assert_eq!(world.protocol(0).raft().hard_state().voted_for, Some(own));
    world.events.clear();
    world.forge(2, 0, request(2, (9, 9))).unwrap();
    assert_eq!(votes(&world), []);
}

/// The node may have voted for the leader, and lost this vote when an old disk was restored.
#[test]
fn a_follower_with_a_leader_refuses_votes_in_that_term() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    let heartbeat = Heartbeat { term: Term(2), seq: 1, ..Heartbeat::default() };
    world.forge(0, 2, RaftMessage::Heartbeat(heartbeat)).unwrap();
    world.forge(1, 2, request(2, (2, 1))).unwrap();
    assert_eq!(votes(&world), []);
}

#[test]
fn a_node_starts_no_pre_vote_while_it_writes_its_vote() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.nodes[2].holds_writes = true;
    world.forge(0, 2, request(2, (2, 1))).unwrap();
    world.expire_election_timer(2);
    assert_eq!(world.role(2), Some(Role::Follower));
}

#[test]
fn a_transfer_needs_the_current_term_and_a_working_disk() {
    let mut world = World::with_leader(Plan::voters(3), &[&[1], &[1], &[1]], 1, 0);
    let leader = world.protocol(0).raft().me();
    for (term, hangs, role) in
        [(1, false, Role::Follower), (2, true, Role::Follower), (2, false, Role::Candidate)]
    {
        world.step(1, |protocol, now| {
            protocol.raft_mut().environment_mut().elections =
                if hangs { Elections::Forbidden } else { Elections::Allowed };
            let message = RaftMessage::TimeoutNow(TimeoutNow { term: Term(term) });
            protocol.raft_mut().step(leader, message, now).unwrap();
        });
        assert_eq!(world.role(1), Some(role), "term {term}, the disk hangs: {hangs}");
    }
}

/// Otherwise, the node would vote for itself in a term in which it may have voted before.
#[test]
fn a_node_in_the_last_term_stops_instead_of_starting_an_election() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], u64::MAX);
    world.expects_failures = true;
    world.step(0, |protocol, now| protocol.raft_mut().test_become_candidate(now));
    assert_eq!(world.protocol(0).cx().failure, Some(Failure::TermsExhausted));
    assert_eq!(world.protocol(0).raft().hard_state().voted_for, None);
}

/// Pitfall higher-term-ignored: a newer term in a vote request, a leader's message or a reply is
/// adopted in every role. Vote requests have an exception: nodes that have contact with a leader
/// ignore them.
#[test]
fn a_newer_term_is_adopted_in_every_role() {
    let term = Term(9);
    let messages = [messages_in(term), vec![request(9, (9, 8))]].concat();
    for role in [Role::Follower, Role::PreCandidate, Role::Candidate, Role::Leader] {
        for message in &messages {
            let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
            world.step(0, |protocol, now| {
                if role != Role::Follower {
                    protocol.raft_mut().campaign(now);
                }
                if role == Role::Candidate || role == Role::Leader {
                    protocol.raft_mut().test_become_candidate(now);
                }
            });
            if role == Role::Leader {
                let reply = RequestVoteReply { term: Term(2), granted: true };
                world.forge(1, 0, RaftMessage::RequestVoteReply(reply)).unwrap();
            }
            assert_eq!(world.role(0), Some(role));
            // The forged message can violate the safety properties, so it is passed to the protocol
            // without any checks.
            let sticky = role == Role::Leader && matches!(message, RaftMessage::RequestVote(_));
            let envelope = world.envelope(2, 0, message.clone());
            let now = Time(world.now);
            let protocol = world.nodes[0].protocol.as_mut().unwrap();
            protocol.receive(envelope, now).unwrap();
            assert_eq!(protocol.raft().term() == term, !sticky, "{role} got {message:?}");
            assert_eq!(protocol.raft().role() == Role::Follower, !sticky, "{role} got {message:?}");
        }
    }
}

/// Pitfall prevote-changes-state: a pre-vote request changes neither the term, the vote nor the
/// timer of the receiver.
#[test]
fn a_pre_vote_request_changes_no_state() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    let before = (world.protocol(1).raft().hard_state().clone(), world.protocol(1).deadline());
    let (last_log_index, last_log_term) = (Index(2), Term(1));
    for term in [1, 2, 50] {
        let m = PreVote { round: 7, term: Term(term), last_log_index, last_log_term };
        world.forge(0, 1, RaftMessage::PreVote(m)).unwrap();
    }
    assert_eq!(
        (world.protocol(1).raft().hard_state().clone(), world.protocol(1).deadline()),
        before
    );
}

/// Pitfall refusal-resets-timer: a candidate that cannot win does not delay other candidates.
/// Refused votes and pre-votes do not reset the election timer.
#[test]
fn a_candidate_that_cannot_win_does_not_delay_others() {
    let mut world = cluster_with_logs(&[&[1, 1], &[1], &[1, 1]], 1);
    world.crash(0);
    let timer = |world: &World| world.protocol(2).raft().election_timer.deadline;
    let before = timer(&world);
    for term in 2..6 {
        world.forge(1, 2, request(term, (2, 1))).unwrap();
        let (last_log_index, last_log_term) = (Index(2), Term(1));
        let m = PreVote { round: 1, term: Term(term + 1), last_log_index, last_log_term };
        world.forge(1, 2, RaftMessage::PreVote(m)).unwrap();
    }
    assert_eq!(timer(&world), before);
    world.run_until(1_500 * MS, "the election of node c", |world| world.leaders() == [2]);
}

/// Pitfall synchronized-timeouts: many elections of five nodes, one of which has crashed. The
/// nodes choose a new random timeout each time, so their timers do not synchronize.
#[test]
fn elections_end_soon() {
    let mut took = Vec::new();
    let elections = by_size(100, 1_000);
    for seed in 0..elections {
        let mut world =
            World::with_logs(Plan::voters(5).seed(seed), &[&[1], &[1], &[1], &[1], &[1]], 1);
        world.faults.set_delay(MS, 10 * MS);
        world.crash((seed % 5) as usize);
        let term = Term(1);
        took.push(world.run_until(3_000 * MS, "a leader", |world| !world.leaders().is_empty()));
        let leader = world.leaders()[0];
        assert!(world.protocol(leader).raft().term() > term);
    }
    took.sort_unstable();
    let (median, p99) = (took[took.len() / 2], took[took.len() * 99 / 100]);
    // A timeout is 150 to 300 ms, and an election takes two round trips of up to 20 ms.
    assert!(median < 300 * MS, "median {median} us");
    assert!(p99 < 700 * MS, "99th percentile {p99} us");
}

/// Pitfall partial-connectivity: five nodes in a chain, which only reach their neighbors, elect a
/// stable leader.
#[test]
fn a_chain_of_five_has_a_stable_leader() {
    let seeds = by_size(5, 30);
    for seed in 0..seeds {
        let (mut world, _) = World::bootstrapped(Plan::voters(5).seed(seed));
        for a in 0..5usize {
            for b in 0..5usize {
                if a.abs_diff(b) > 1 {
                    world.network.cut(a, b);
                }
            }
        }
        world.run_for(2_000 * MS);
        let (leaders, elected) = (world.leaders(), world.history.leaders());
        assert!(matches!(leaders[..], [1..=3]), "seed {seed}: {leaders:?}\n{}", world.describe());
        world.run_for(5_000 * MS);
        assert_eq!(world.leaders(), leaders, "seed {seed}");
        assert!(world.history.leaders() <= elected + 1, "seed {seed}: too many elections");
    }
}

/// Pitfall disruptive-candidate: an isolated node returns and the leader does not change. Nodes
/// that have contact with a leader refuse votes and pre-votes.
#[test]
fn a_returning_node_does_not_depose_the_leader() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let isolated = (leader + 1) % 3;
    let (term, leaders) = (world.protocol(leader).raft().term(), world.history.leaders());
    world.isolate(&[isolated]);
    world.run_for(3_000 * MS);
    assert_eq!(
        world.protocol(isolated).raft().term(),
        term,
        "a pre-vote does not increase the term"
    );
    world.network.restore_all_links();
    world.run_for(1_000 * MS);
    // The nodes also refuse a vote request that comes without a pre-vote.
    let other = 3 - leader - isolated;
    world.forge(isolated, other, request(term.0 + 5, (99, 99))).unwrap();
    world.forge(isolated, leader, request(term.0 + 5, (99, 99))).unwrap();
    world.run_for(1_000 * MS);
    assert_eq!((world.leaders(), world.history.leaders()), (vec![leader], leaders));
    assert_eq!(world.protocol(leader).raft().term(), term);
}

/// Check-quorum (thesis §6.2): a leader that no longer hears from a majority steps down, even if
/// the others still hear from it. A leader that the others do not hear is replaced, even if it
/// still hears from them.
#[test]
fn a_leader_behind_a_one_way_partition_is_replaced() {
    for deaf in [true, false] {
        let (mut world, old) = World::bootstrapped(Plan::voters(3));
        for other in (0..3).filter(|&other| other != old) {
            world.network.cut_links.insert(if deaf { (other, old) } else { (old, other) });
        }
        let replaced = |world: &World| matches!(world.leaders()[..], [one] if one != old);
        world.run_until(2_000 * MS, "another leader", replaced);
        let leaders = world.history.leaders();
        world.run_for(3_000 * MS);
        assert_eq!(world.history.leaders(), leaders, "deaf: {deaf}");
    }
}

/// A candidate that is suspended finds the votes in its socket. They seem to have taken seconds, but
/// after some time, the leader steps down as quickly as any other one.
#[test]
fn a_suspended_candidate_becomes_a_normal_leader() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.expire_election_timer(0);
    world.run_until(100 * MS, "votes", |world| !votes(world).is_empty());
    world.nodes[0].clock_offset += 4_000 * MS;
    world.deliver(is_vote);
    assert_eq!(world.leaders(), [0]);
    world.run_for(30_000 * MS);
    assert_eq!(world.leaders(), [0]);
    for other in [1, 2] {
        world.network.cut(other, 0);
    }
    let took_us = world.run_until(10_000 * MS, "the end", |world| !world.leaders().contains(&0));
    assert!(took_us < 600 * MS, "{took_us} us");
}

/// A lost request must not cost a whole election timeout of 150 to 300 ms.
#[test]
fn lost_requests_of_a_candidate_are_repeated() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.crash(2);
    world.expire_election_timer(0);
    let is_pre_vote =
        |flight: &Flight| matches!(flight.envelope.message, Message::Raft(RaftMessage::PreVote(_)));
    assert_eq!(world.take_messages(is_pre_vote).len(), 2);
    let took_us =
        world.run_until(100 * MS, "a candidate", |world| world.role(0) == Some(Role::Candidate));
    let is_request = |flight: &Flight| {
        matches!(flight.envelope.message, Message::Raft(RaftMessage::RequestVote(_)))
    };
    assert_eq!(world.take_messages(is_request).len(), 2);
    let took_us = took_us + world.run_until(100 * MS, "a leader", |world| world.leaders() == [0]);
    assert!(took_us < 100 * MS, "{took_us} us");
}

/// A voter that refuses a pre-vote is not asked again, so it keeps a leader that is only slow.
#[test]
fn refused_requests_are_not_repeated() {
    let mut world = cluster_with_logs(&[&[1], &[1, 1], &[1, 1]], 1);
    world.expire_election_timer(0);
    world.run_for(10 * MS);
    assert_eq!(world.role(0), Some(Role::PreCandidate), "the logs of the others are longer");
    let repeated_at = world.protocol(0).raft().election_timer.repeats_requests_at;
    world.run_until(100 * MS, "a repetition", |world| {
        world.protocol(0).raft().election_timer.repeats_requests_at > repeated_at
    });
    assert!(world.events.values().all(|flight| flight.from != 0));
}

#[test]
fn only_a_reply_in_the_current_term_ends_the_requests_for_a_vote() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.isolate(&[0]);
    world.step(0, |protocol, now| protocol.raft_mut().test_become_candidate(now));
    for (voter, term) in [(1, Term(1)), (2, Term(2))] {
        let refusal = RequestVoteReply { term, granted: false };
        world.forge(voter, 0, RaftMessage::RequestVoteReply(refusal)).unwrap();
    }
    world.sent = Some(Vec::new());
    world.run_for(40 * MS);
    let requests = world.sent.iter().flatten().filter(|flight| flight.asks_for_vote());
    assert_eq!(requests.map(|flight| flight.to).collect::<Vec<_>>(), [1]);
}

#[test]
fn a_candidate_that_grants_a_pre_vote_repeats_no_requests() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.expire_election_timer(0);
    world.isolate(&[0]);
    world.events.clear();
    let (last_log_index, last_log_term) = (Index(2), Term(1));
    let m = PreVote { round: 7, term: Term(2), last_log_index, last_log_term };
    world.forge(1, 0, RaftMessage::PreVote(m)).unwrap();
    let timer = &world.protocol(0).raft().election_timer;
    assert_eq!(timer.repeats_requests_at, timer.deadline);
}

/// The other voters start late. Their replies to the repeated requests are not slow.
#[test]
fn voters_that_were_unreachable_cause_no_warning_about_slow_replies() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    (1..3).for_each(|node_index| world.crash(node_index));
    world.expire_election_timer(0);
    let deadline = Time(world.now).plus(2_000 * MS);
    world.step(0, |protocol, _| protocol.raft_mut().election_timer.deadline = deadline);
    world.run_for(1_000 * MS);
    world.start(1);
    world.run_until(500 * MS, "a leader", |world| world.leaders() == [0]);
    assert_eq!(world.warnings(0), [""; 0]);
}

/// Pitfall old-leader-messages: old messages of a crashed leader arrive again and again. The other
/// nodes still elect a new leader.
#[test]
fn repeated_messages_of_a_crashed_leader_do_not_prevent_an_election() {
    let mut world = World::new(Plan::voters(3));
    world.start_nodes(0..3);
    let mut messages = Vec::new();
    let interval = by_size(5, 1);
    for _ in 0..1_000 / interval {
        world.run_for(interval * MS);
        messages.extend(world.events.values().cloned());
    }
    let old = world.leaders()[0];
    world.crash(old);
    messages.retain(|flight| flight.from == old);
    for _ in 0..1_500 / interval {
        world.run_for(interval * MS);
        messages.iter().cloned().for_each(|flight| world.arrive(flight));
    }
    assert_eq!(world.leaders().len(), 1, "{}", world.describe());
}

#[test]
fn a_candidate_counts_its_own_vote_when_it_is_durable() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.crash(2);
    world.nodes[0].holds_writes = true;
    world.expire_election_timer(0);
    world.run_for(10 * MS);
    assert_eq!(world.role(0), Some(Role::Candidate));
    let reply = RequestVoteReply { term: Term(2), granted: true };
    world.forge(1, 0, RaftMessage::RequestVoteReply(reply)).unwrap();
    assert_eq!(world.role(0), Some(Role::Candidate), "its own vote is not durable");
    assert!(!world.events.values().any(is_vote));
    assert!(world.complete(0));
    assert_eq!(world.role(0), Some(Role::Leader));
    assert_eq!(world.leader_state(0).term_start(), Index(3));
}

/// The number of messages that wait for a hanging disk is limited. Further messages are dropped, as
/// if the network had lost them.
#[test]
fn messages_that_wait_for_a_disk_are_bounded() {
    let mut world = cluster_with_logs(&[&[1], &[1], &[1]], 1);
    world.nodes[1].holds_writes = true;
    world.forge(0, 1, request(2, (2, 1))).unwrap();
    for _ in 0..10_000 {
        world.forge(0, 1, request(2, (2, 1))).unwrap();
    }
    assert!(world.protocol(1).cx().outbox.awaiting_write.len() < 5_000);
    assert!(world.complete(1));
    assert_eq!(world.protocol(1).cx().outbox.awaiting_write.len(), 0);
    assert!(votes(&world).contains(&(1, 0)));
}

/// The cluster elects a leader even if it takes longer to write a vote than the longest election
/// timeout.
#[test]
fn slow_disks_elect_a_leader_in_bounded_time() {
    for write in [100, 150, 200, 300, 600] {
        for seed in 1..=5 {
            let mut world = World::new(Plan::voters(3).seed(seed));
            world.write_us = (write * MS, write * MS);
            world.start_nodes(0..3);
            world.run_until(40_000 * MS, "a leader", |world| !world.leaders().is_empty());
        }
    }
}

/// A node that lost the notice of an election still reports the leader of the new term, even if it
/// is the same node as before.
#[test]
fn a_leader_that_is_elected_again_is_reported() {
    let (mut world, leader) = World::bootstrapped(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let term = Term(world.protocol(leader).raft().term().0 + 1);
    world.nodes[follower].trace_events.clear();
    let heartbeat = Heartbeat { term, seq: 1, ..Heartbeat::default() };
    world.forge(leader, follower, RaftMessage::Heartbeat(heartbeat)).expect("a valid heartbeat");
    let leader_id = world.nodes[leader].node_id;
    let is_report =
        |event: &TraceEvent| matches!(event, TraceEvent::Leader(id) if *id == Some(leader_id));
    assert_eq!(
        world.nodes[follower].trace_events.iter().filter(|event| is_report(event)).count(),
        1
    );
}
