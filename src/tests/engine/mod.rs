//! Runs clusters of engines in one thread and in virtual time, with a faulty network and with
//! clients at each node.

mod changes;
mod cluster;
mod comparisons;
mod datagrams;
mod deadlines;
mod fast_paths;
mod feature_levels;
mod forwarding;
mod losses;
mod moves;
mod order;
mod paths;
mod refusals;
mod remote_commands;
mod sessions;
mod slow_disk;
mod slow_paths;
mod slow_queries;
mod slow_voter;
mod snapshots;
mod ticks;
mod uplink;

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::json;

use crate::api::error::RequestError;
use crate::api::reply::RequestResult;
use crate::api::request::Request;
use crate::cluster::Cluster;
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::peers::PeerConfig;
use crate::cluster::wire::message::{ConfChangeOutcome, ConfChangeReply};
use crate::cluster::wire::message::{Envelope, Message};
use crate::engine::testing::{PendingRequests, Ticks, TimeoutCauses};
use crate::engine::{
    Applier, ApplyResult, Engine, EngineConfig, EngineOutput, Persistence, perform,
};
use crate::raft::PersistedState;
use crate::raft::message::{AppendEntries, InstallSnapshot, RaftMessage};
use crate::rsm::AppliedState;
use crate::rsm::ReplicatedState;
use crate::sim::engine_cluster::Network;
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::types::ids::{BootId, Index, NodeId, NodeInstance, Term, Time};
use crate::types::rng::Seed;
use crate::types::testing::make;
use crate::types::testing::seed_from;

use self::cluster::TestCluster;

#[test]
fn clusters_of_all_sizes_start_and_commit() {
    for remote in [false, true] {
        for size in [1, 2, 3, 4, 5, 9] {
            let mut cluster = TestCluster::start(size, remote, 7);
            for node in 0..size {
                cluster.command(node, json!({ "from": node }));
            }
            cluster.wait_for_answers(5 * SECOND);
            for ticket in 0..size as u64 {
                assert!(cluster.answer(ticket).is_ok(), "{:?}", cluster.answer(ticket));
            }
            cluster.run_for(SECOND);
            for node in 1..size {
                assert_eq!(cluster.committed(node), cluster.committed(0));
            }
            assert_eq!(cluster.committed(0).len(), size, "{size} nodes");
        }
    }
}

/// The first command waits for its session, and must be sent as soon as the session is open. It
/// must not wait for the next event.
#[test]
fn the_first_command_takes_two_round_trips() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 12);
    cluster.run_for(SECOND);
    // Isolate one node, because its datagrams would be additional events.
    cluster.isolate((leader + 1) % 3);
    cluster.run_to_quiet();
    let first = cluster.command(leader, json!(1));
    cluster.run_until(SECOND, |cluster| cluster.is_answered(first));
    let took = cluster.latency(first);
    assert!(took <= 4 * cluster::TRIP, "{took} us");
}

/// Without other traffic, a commit takes two datagrams to each follower and one back, and no
/// heartbeat.
#[test]
fn a_commit_takes_one_round_trip_and_one_notice() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 11);
    cluster.command(leader, json!(0));
    cluster.run_for(3 * SECOND);
    cluster.run_to_quiet();
    let (sent, at) = (cluster.network.datagrams, cluster.now());
    cluster.command(leader, json!(1));
    cluster.run_until(SECOND, |cluster| {
        (0..3).all(|node| cluster.committed(node).last().is_some_and(|last| last == "1"))
    });
    let trips = (cluster.now().0 - at.0 - MILLISECOND).div_ceil(cluster::TRIP);
    assert_eq!(trips, 3, "append, acknowledgement, and the commit notice 1 ms later");
    assert_eq!(
        cluster.network.datagrams - sent,
        6,
        "three datagrams between the leader and each follower"
    );
}

#[test]
fn simultaneous_requests_share_datagrams() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 12);
    cluster.command(leader, json!("first"));
    cluster.wait_for_answers(SECOND);
    cluster.run_to_quiet();
    let before = cluster.network.datagrams;
    let value = |number: i32| json!({ "number": number, "padding": "x".repeat(30) });
    cluster.request_together(leader, (0..1000).map(value));
    cluster.wait_for_answers(SECOND);
    let sent = cluster.network.datagrams - before;
    assert!(sent <= 12, "{sent} datagrams for a thousand commits");
}

/// Pitfall wrong-reassembly: a value needs many datagrams on a path that loses 10% of them.
#[test]
fn long_values_are_committed_despite_packet_loss() {
    let (mut cluster, leader) = TestCluster::with_leader(3, true, 3);
    cluster.faults(10);
    let other = (leader + 1) % 3;
    for node in [leader, other] {
        cluster.command(node, json!("x".repeat(700_000)));
    }
    cluster.wait_for_answers(9 * SECOND);
    let indexes = [0, 1].map(|ticket| cluster.answer(ticket).expect("committed").index);
    let newest = Index(indexes[0].max(indexes[1]));
    cluster.run_until(9 * SECOND, |cluster| {
        cluster.nodes.iter().all(|engine| engine.applied() >= newest)
    });
    assert!((0..3).all(|node| cluster.committed(node).len() == 2));
}

/// Pitfall request-applied-twice: a command whose entry was truncated is sent again, and applied
/// exactly once.
#[test]
fn a_command_whose_entry_was_truncated_is_applied_once() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 21);
    cluster.command(leader, json!("before"));
    cluster.wait_for_answers(SECOND);
    cluster.isolate_leader();
    cluster.command(leader, json!("removed"));
    cluster.run_for(50 * MILLISECOND);
    let other = cluster.wait_for_leader(Some(leader));
    cluster.command(other, json!("meanwhile"));
    cluster.run_for(200 * MILLISECOND);
    assert!(!cluster.is_answered(1), "only the old leader has the entry");
    cluster.heal();
    cluster.wait_for_answers(5 * SECOND);
    assert!(cluster.answer(1).is_ok(), "{:?}", cluster.answer(1));
    cluster.run_for(SECOND);
    assert_eq!(cluster.committed(leader), [r#""before""#, r#""meanwhile""#, r#""removed""#]);
}

/// If an append and a complete snapshot arrive together, one flush must return two writes: first
/// the entry, then the snapshot.
#[test]
fn a_snapshot_and_an_append_are_written_after_one_flush() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 5);
    let behind = (leader + 1) % 3;
    cluster.run_for(SECOND);
    cluster.isolate(behind);
    let ticket = cluster.command(leader, json!(1));
    cluster.run_until(SECOND, |cluster| cluster.is_answered(ticket));
    let (node_cluster, follower) = (cluster.node_cluster(leader), cluster.node_cluster(behind));
    let (index, term) = (node_cluster.raft().commit_index(), node_cluster.raft().term());
    let (members_index, members) =
        node_cluster.memberships().at(index).expect("the members are known");
    let made = make((index, term), (members_index, members), node_cluster.liveness(), b"state");
    let (id, data) = (made.id, made.data);
    let (last, from, to) =
        (follower.raft().log().last_index(), node_cluster.raft().me(), follower.raft().me());
    let append = AppendEntries {
        term,
        seq: 1,
        prev_log_index: last,
        prev_log_term: follower.raft().log().last_term(),
        leader_commit: Index(0),
        entries: vec![
            node_cluster
                .raft()
                .log()
                .entry(last.next())
                .expect("the follower lacks entries")
                .clone(),
        ]
        .into(),
    };
    let chunk = InstallSnapshot { term, seq: 1, id, offset: 0, data };
    let messages = [
        Message::Raft(RaftMessage::AppendEntries(append)),
        Message::Raft(RaftMessage::InstallSnapshot(chunk)),
    ];
    let cluster_id =
        node_cluster.raft().hard_state().cluster.expect("the cluster was bootstrapped");
    let now = cluster.now();
    let engine = &mut cluster.nodes[behind];
    *engine.persistence_mut() = Persistence::Disk;
    for message in messages {
        let envelope = Envelope { cluster: cluster_id, from, to, message };
        engine.cluster_mut().receive(envelope, now).expect("the leader sent it");
    }
    let mut output = EngineOutput::default();
    engine.flush(&mut output, now);
    let written: Vec<_> =
        output.writes.iter().map(|write| (write.entries.len(), write.install.is_some())).collect();
    assert_eq!(written, [(1, false), (0, true)]);
}

/// The number of read index requests in flight is limited. Further queries must be sent as soon as
/// an earlier request has been answered, and must not wait for the next event.
#[test]
fn waiting_queries_are_sent_when_earlier_ones_are_answered() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 5);
    cluster.command(leader, json!(1));
    cluster.run_for(SECOND);
    cluster.isolate((leader + 1) % 3);
    cluster.run_to_quiet();
    let queries: Vec<u64> = (0..70).map(|_| cluster.request(leader, Request::query(&()))).collect();
    // All datagrams are lost. The next heartbeat then confirms all requests in flight.
    cluster.events.clear();
    cluster.wait_for_answers(SECOND);
    let latencies = || queries.iter().map(|query| cluster.latency(*query));
    let first = latencies().min().expect("there are queries");
    let last = latencies().max().expect("there are queries");
    assert!(first < last && last <= first + 3 * cluster::TRIP, "{first} to {last} us");
}

/// A heartbeat confirms the state of a follower only after the leader has committed an entry in its
/// term. If heartbeats are rare, the follower must not wait for the next regular one.
#[test]
fn the_state_of_a_follower_is_fresh_immediately_after_an_election() {
    let (mut cluster, old) = TestCluster::with_leader(3, false, 5);
    cluster.run_for(SECOND);
    cluster.isolate(old);
    let new = cluster.wait_for_leader(Some(old));
    let elected_at = cluster.now();
    cluster.run_for(2 * MILLISECOND);
    let now = cluster.now();
    let fresh_at = cluster.nodes[3 - old - new].state_freshness(now).fresh_at;
    let age_us = fresh_at.map(|at| elected_at.since(at));
    assert!(age_us.is_some_and(|age| age < 2 * MILLISECOND), "{age_us:?} us");
}

#[test]
fn a_query_at_a_deposed_leader_waits_for_the_new_leader() {
    let (mut cluster, old) = TestCluster::with_leader(3, false, 5);
    cluster.command(old, json!("old"));
    cluster.wait_for_answers(SECOND);
    cluster.isolate_leader();
    let read = cluster.request(old, Request::query(&()));
    let new = cluster.wait_for_leader(Some(old));
    let write = cluster.command(new, json!("new"));
    cluster.run_until(SECOND, |cluster| cluster.is_answered(write));
    assert!(!cluster.is_answered(read), "the old leader has no majority");
    cluster.heal();
    let reply = cluster.answer_within(5 * SECOND, read).expect("the new leader answers");
    assert_eq!(reply.value, json!("new"));
}

/// The size that Raft assumes for an entry must not be less than its encoded length.
#[test]
fn entry_sizes_are_not_underestimated() {
    use crate::types::log_entry::{LogEntry, Payload};
    use crate::types::testing::entry_len;

    for length in [0, 1, 100, 127, 128, 1_200, 16_383, 16_384, 50_000, 1 << 21] {
        let payload = Payload::Client(vec![7; length].into());
        for term in [0, 1, u64::MAX] {
            let entry = LogEntry { term: Term(term), payload: payload.clone() };
            assert!(entry.size_bytes() >= entry_len(&entry), "{length} bytes, term {term}");
        }
    }
}

/// A node that has lost its log continues to serve its clients. It votes again under a new node id.
#[test]
fn a_node_that_lost_its_log_votes_again() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 17);
    for value in 0..20 {
        cluster.command(leader, json!(value));
    }
    cluster.wait_for_answers(5 * SECOND);
    let lost = (leader + 1) % 3;
    cluster.restart(lost, false);
    let new_node_id = cluster.node_cluster(lost).raft().me().node_id;
    let write = cluster.command(lost, json!("from a new instance"));
    let read = cluster.request(lost, Request::query(&()));
    cluster.wait_for_answers(5 * SECOND);
    assert!(cluster.answer(write).is_ok() && cluster.answer(read).is_ok());
    cluster.run_until(SECOND, |cluster| cluster.node_cluster(lost).raft().is_voter());
    assert_eq!(cluster.node_cluster(lost).raft().role(), crate::api::status::Role::Follower);
    assert_eq!(cluster.node_cluster(lost).raft().me().node_id, new_node_id);
    assert_eq!(cluster.committed(lost).len(), 21);
}

/// Found by the simulator: a node was removed, which ended its requests, and then added again. It
/// reused their sequence numbers, so its session ignored the new requests as duplicates.
#[test]
fn sequence_numbers_continue_after_removal_and_readmission() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 23);
    let (removed, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.command(removed, json!("before"));
    cluster.wait_for_answers(SECOND);
    // The node accepts this request and sends it, but the leader does not receive it.
    cluster.isolate(removed);
    let never = cluster.command(removed, json!("never"));
    cluster.run_for(50 * MILLISECOND);
    let name = format!("node{removed}");
    let remove = cluster.request(other, Request::remove_member(&name));
    cluster.answer_within(2 * SECOND, remove).expect("the node is removed");
    cluster.heal();
    assert_eq!(cluster.answer_within(2 * SECOND, never), Err(RequestError::Unknown));
    let refused = cluster.command(removed, json!("refused"));
    let answer = cluster.answer_within(SECOND, refused);
    assert!(matches!(answer, Err(RequestError::Refused { .. })), "{answer:?}");
    let add = cluster.request(other, Request::add_member(&name, cluster.network.address(removed)));
    cluster.answer_within(5 * SECOND, add).expect("the node is added again");
    let after = cluster.command(removed, json!("after"));
    let reply = cluster.answer_within(2 * SECOND, after).expect("committed");
    assert_eq!(cluster.value_at(leader, reply.index).as_deref(), Some("\"after\""));
}

/// Returns a cluster of three nodes, the number of a node that sent a command and was then removed,
/// and the number of a follower.
fn with_removed_node(seed: u64) -> (TestCluster, usize, usize) {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, seed);
    let (removed, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.command(removed, json!("before"));
    cluster.wait_for_answers(SECOND);
    let remove = cluster.request(other, Request::remove_member(format!("node{removed}")));
    cluster.answer_within(2 * SECOND, remove).expect("the node is removed");
    cluster.run_until(2 * SECOND, |cluster| cluster.node_cluster(removed).raft().is_removed());
    (cluster, removed, other)
}

/// A node that was behind logs several changes at once.
#[test]
fn each_membership_change_is_logged_with_its_own_members() {
    let (cluster, removed, other) = with_removed_node(41);
    let text = cluster.nodes[other].in_words(&TraceEvent::Members(Index(1)));
    assert!(text.contains(&format!("node{removed}")), "{text}");
}

/// A removed node that is added again hears from the leader before it learns of its admission.
/// Until then it refuses requests, and must not send them, because their outcome would be unknown.
#[test]
fn a_removed_node_sends_no_requests_while_it_is_added_again() {
    let (mut cluster, removed, other) = with_removed_node(31);
    let address = cluster.network.address(removed);
    let add = cluster.request(other, Request::add_member(format!("node{removed}"), address));
    let mut commands = Vec::new();
    while cluster.node_cluster(removed).raft().is_removed() {
        cluster.run_one();
        commands.push(cluster.command(removed, json!(commands.len())));
        assert!(commands.len() < 10_000, "the node is not added again");
    }
    cluster.answer_within(SECOND, add).expect("the node is added again");
    cluster.wait_for_answers(2 * SECOND);
    let answers: Vec<_> = commands.into_iter().map(|command| cluster.answer(command)).collect();
    let is_certain =
        |answer: &Result<_, _>| matches!(answer, Ok(_) | Err(RequestError::Refused { .. }));
    assert!(answers.iter().all(is_certain), "{answers:?}");
    assert!(answers.first().is_some_and(Result::is_err), "{answers:?}");
}

/// Found by the simulator: the deadline of a refused query was not removed, so that the node never
/// slept.
#[test]
fn a_removed_node_forgets_the_deadlines_of_refused_requests() {
    let (mut cluster, removed, _) = with_removed_node(37);
    cluster.request(removed, Request::query(&()));
    cluster.command(removed, json!("refused"));
    let local = cluster.request(removed, Request::local(&()));
    assert!(matches!(cluster.answer(local), Err(RequestError::Refused { .. })));
    assert_eq!(cluster.open_requests(), 0);
    let requests = cluster.nodes[removed].requests();
    assert_eq!(requests.next_timeout_at().min(requests.next_attempt_at()), Time(u64::MAX));
}

/// If the leader's answer arrives before the commit notice, the client must wait until `Status`
/// shows the change at this node.
#[test]
fn a_change_is_answered_after_its_local_commit() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 29);
    cluster.run_for(200 * MILLISECOND);
    let (other, removed) = ((leader + 1) % 3, (leader + 2) % 3);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut(other);
    let mut requests = PendingRequests::new(node_cluster.raft().me(), SECOND, 50 * MILLISECOND);
    let results_at = |requests: &mut PendingRequests<u64>, node_cluster: &mut Cluster, now| {
        let mut results = Vec::new();
        requests.end_due(node_cluster, TimeoutCauses::default(), now);
        requests.send(node_cluster, None, usize::MAX, now);
        requests.take_results(&mut results);
        results
    };
    let remove = Request::remove_member(format!("node{removed}"));
    requests.add(7, remove, now);
    assert_eq!(results_at(&mut requests, node_cluster, now), []);
    let members = node_cluster.members().unwrap().clone();
    let (index, term) = (node_cluster.raft().commit_index().next(), node_cluster.raft().term());
    let outcome = ConfChangeOutcome::Done { index, term, members };
    requests.conf_changes.on_reply(
        ConfChangeReply { id: 1, permit: None, outcome },
        node_cluster,
        now,
    );
    assert_eq!(results_at(&mut requests, node_cluster, now), [], "not committed at this node yet");
    let value = cluster.command(leader, json!("one more"));
    cluster.run_until(SECOND, |cluster| cluster.is_answered(value));
    cluster.run_for(50 * MILLISECOND);
    let now = cluster.now();
    let results = results_at(&mut requests, cluster.node_cluster_mut(other), now);
    assert!(matches!(&results[..], [(7, Ok(reply))] if reply.index == index.0), "{results:?}");
}

/// Found by the simulator: the leader dropped the oldest permit for each new one. With enough
/// simultaneous changes, no permit lasted until it was used, and the nodes were busy until the
/// requests timed out.
#[test]
fn many_simultaneous_changes_are_all_decided() {
    for (size, senders) in [(1, 1), (3, 1), (9, 9)] {
        let (mut cluster, leader) = TestCluster::with_leader(size, false, 41);
        cluster.run_for(SECOND);
        for node in (0..senders).map(|offset| (leader + 1 + offset) % size) {
            for _ in 0..5_000 / senders {
                cluster.add_request(node, Request::remove_member("nobody"));
            }
            cluster.flush(node);
        }
        cluster.wait_for_answers(SECOND);
        for ticket in 0..cluster.sent_requests() {
            let answer = cluster.answer(ticket);
            assert!(matches!(answer, Err(RequestError::Refused { .. })), "{answer:?}");
        }
    }
}

/// Starts the only node of a cluster. It takes a snapshot after every 40 entries at the latest.
fn start_alone(saved: PersistedState, persistence: Persistence, tail_entries: u64) -> Engine<u64> {
    let address = (Ipv4Addr::LOCALHOST, 7000).into();
    let own = PeerConfig { name: "node0".to_string(), address, voter: true };
    let mut config = EngineConfig::in_memory(own, Vec::new());
    (config.snapshot_every, config.persistence) = (40, persistence);
    config.cluster.raft.tail_entries = tail_entries;
    let instance = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
    let applier = Applier::here(ReplicatedState::new("node0", instance, None, Vec::new()));
    Engine::new(config, saved, instance.boot_id, seed_from(1), applier, Time(1))
}

/// On a busy machine, the thread of the state machine waits for a processor. If this counted as
/// slow commands, the node would apply only a few of them at once, and would reject most others.
/// Pitfall: slow-state-machine.
#[test]
fn a_state_machine_whose_thread_starts_late_is_not_slow() {
    let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
    let peer = PeerConfig {
        name: "node0".to_string(),
        address: SocketAddr::from((Ipv4Addr::LOCALHOST, 1)).into(),
        voter: true,
    };
    let mut rsm = ReplicatedState::new(&peer.name, own, None, Vec::new());
    let (config, saved) =
        (EngineConfig::in_memory(peer, Vec::new()), PersistedState::empty(own.node_id));
    let (applier, mut now) = (Applier::elsewhere(&rsm), Time(1));
    let mut engine = Engine::new(config, saved, own.boot_id, Seed::default(), applier, now);
    let mut output = EngineOutput::default();
    for ticket in 0..1_000 {
        engine.request(ticket, Request::from(json!(ticket)), now);
        engine.tick(now);
        engine.flush(&mut output, now);
        now = now.plus(10 * MILLISECOND);
        // The thread starts each job after 300 ms.
        if ticket % 30 == 0
            && let Some(mut job) = output.job.take()
        {
            let result = perform(&mut rsm, &mut job, |_, _, _| true, || true)
                .expect("the job is not cancelled");
            engine.done(ApplyResult { duration_us: 10, ..result }, now);
        }
    }
    assert!(engine.cluster().unapplied_commits() <= 60, "{}", engine.cluster().unapplied_commits());
    assert!(output.results.len() > 900, "{}", output.results.len());
}

#[test]
fn a_leader_without_ticks_warns_once_if_the_cluster_had_ticks() {
    let (mut cluster, old) = TestCluster::with_leader(3, false, 5);
    let warnings = |cluster: &TestCluster| {
        cluster.network.warnings.iter().filter(|text| text.contains("tick_ms")).count()
    };
    cluster.run_for(SECOND);
    *cluster.nodes[old].ticks_mut() = Ticks::new(Some(100 * MILLISECOND));
    cluster.run_for(SECOND);
    assert_eq!(warnings(&cluster), 0);
    cluster.isolate(old);
    cluster.wait_for_leader(Some(old));
    cluster.run_for(SECOND);
    assert_eq!(warnings(&cluster), 1);
}

/// With frequent ticks and long round trips, no voter would ever have the whole log.
#[test]
fn a_leader_whose_state_machine_hangs_appends_no_ticks_while_it_hands_over() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 5);
    cluster.run_for(SECOND);
    cluster.network.faults.set_delay(20 * MILLISECOND, 20 * MILLISECOND);
    // The cluster performs no jobs, so the state machine hangs in the first tick.
    let engine = &mut cluster.nodes[leader];
    let state = AppliedState { index: engine.applied(), ..Default::default() };
    let rsm = ReplicatedState::new("hanging", engine.cluster().raft().me(), None, Vec::new());
    *engine.applier_mut() = Applier::elsewhere(&rsm);
    engine.applier_mut().record_applied(state);
    *engine.ticks_mut() = Ticks::new(Some(MILLISECOND));
    engine.cluster_mut().set_pace(10);
    cluster.run_until(4 * SECOND, |cluster| cluster.node_cluster(leader).pauses_proposals());
    let last_index = cluster.node_cluster(leader).raft().log().last_index();
    cluster.run_until(SECOND, |cluster| !cluster.node_cluster(leader).raft().leads());
    assert_eq!(cluster.node_cluster(leader).raft().log().last_index(), last_index);
}

/// Otherwise, the next leader with a stalled state machine could hand over to this node.
#[test]
fn a_snapshot_for_a_member_counts_as_a_stall_when_the_node_no_longer_leads() {
    let mut network = cluster::FaultyNetwork::new(3, false, 5);
    network.snapshot_every = 10;
    let mut cluster = TestCluster::new(3, 5, network);
    let leader = cluster.wait_for_leader(None);
    cluster.isolate((leader + 1) % 3);
    while cluster.node_cluster(leader).raft().log().entry(Index(1)).is_some() {
        cluster.request_together(leader, (0..100).map(|number| json!(number)));
        cluster.wait_for_answers(SECOND);
    }
    cluster.run_for(SECOND);
    // The cluster performs no jobs, so the state machine hangs in the next snapshot.
    let engine = &mut cluster.nodes[leader];
    let state = AppliedState { index: engine.applied(), ..Default::default() };
    let rsm = ReplicatedState::new("hanging", engine.cluster().raft().me(), None, Vec::new());
    *engine.applier_mut() = Applier::elsewhere(&rsm);
    engine.applier_mut().record_applied(state);
    let id = engine.cluster().raft().snapshots().latest().expect("the log is compacted").id;
    engine.cluster_mut().on_unreadable_snapshot(id);
    cluster.heal();
    cluster.run_until(5 * SECOND, |cluster| cluster.nodes[leader].machine_busy_at().is_some());
    let is_busy =
        |cluster: &TestCluster| cluster.node_cluster(leader).machine_busy_since().is_some();
    assert!(!is_busy(&cluster), "the leader is exempt");
    cluster.isolate(leader);
    cluster.run_until(5 * SECOND, |cluster| !cluster.node_cluster(leader).raft().leads());
    assert!(is_busy(&cluster));
}
