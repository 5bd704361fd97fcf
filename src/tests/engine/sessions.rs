//! The session of a node when it reaches the limits of the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::entry::Entry;
use crate::rsm::{ReplyLimits, SESSION_SPAN, SESSION_WINDOW, SessionOutcome};
use crate::types::log_entry::Payload;
use crate::types::operation::Operation;

use super::cluster::{FaultyNetwork, TRIP};
use super::*;

/// The indexes at which the nodes have applied each value.
pub(super) type AppliedAt = Arc<Mutex<BTreeMap<u64, BTreeSet<u64>>>>;

/// Starts three nodes with these limits and a short log.
pub(super) fn with_limits(limits: &ReplyLimits, seed: u64) -> (TestCluster, AppliedAt) {
    let mut network = FaultyNetwork::new(3, false, seed);
    (network.snapshot_every, network.tail_entries) = (20, 5);
    let (mut cluster, applied_at) = (TestCluster::new(3, seed, network), AppliedAt::default());
    for engine in &mut cluster.nodes {
        let applied_at = Arc::clone(&applied_at);
        let hook = Arc::new(move |_: &str, entry: &Entry| {
            let value = serde_json::from_slice(entry.bytes()).expect("a number");
            applied_at.lock().entry(value).or_default().insert(entry.index);
        });
        let rsm = ReplicatedState::new("a", engine.cluster().raft().me(), None, vec![hook])
            .with_limits(limits);
        *engine.applier_mut() = Applier::here(rsm);
    }
    (cluster, applied_at)
}

/// A repetition contains the same floor as the first attempt. Only a renewal can raise it.
#[test]
fn commands_for_which_the_session_has_no_room_are_applied_later() {
    let limits = ReplyLimits { max_sessions: 2, max_replies: 4, ..ReplyLimits::default() };
    for offset in [0, 1] {
        let (mut cluster, applied_at) = with_limits(&limits, 1);
        let node = (cluster.wait_for_leader(None) + offset) % 3;
        cluster.request_together(node, (0..10).map(|number| json!(number)));
        cluster.wait_for_answers(SECOND);
        assert!((0..10).all(|ticket| cluster.answer(ticket).is_ok()));
        assert_eq!(applied_at.lock().len(), 10);
    }
}

/// Sessions expire and refuse commands all the time, while nodes are isolated and get snapshots.
#[test]
fn each_answer_matches_the_effect_of_its_command() {
    let limits =
        ReplyLimits { session_span: 40, max_sessions: 3, max_replies: 9, ..Default::default() };
    for seed in 0..5 {
        let (mut cluster, applied_at) = with_limits(&limits, seed);
        let mut rng = crate::sim::SimRng::new(seed);
        cluster.faults(5);
        for _ in 0..30 {
            match rng.between(0, 5) as usize {
                node @ 0..3 => cluster.isolate(node),
                _ => cluster.heal(),
            }
            let (node, first) = (rng.between(0, 2) as usize, cluster.sent_requests());
            for ticket in first..first + rng.between(1, 12) {
                let timeout = Duration::from_millis(*rng.pick(&[50, 10_000, 600_000]));
                cluster.request(node, Request::from(ticket).within(timeout));
            }
            // After one trip, the leader has the commands, but the node has no replies yet.
            cluster.run_for(*rng.pick(&[TRIP, 100 * MILLISECOND, 500 * MILLISECOND]));
        }
        cluster.heal();
        cluster.wait_for_answers(30 * SECOND);
        cluster.run_for(SECOND);
        for ticket in 0..cluster.sent_requests() {
            let indexes = Vec::from_iter(applied_at.lock().remove(&ticket).unwrap_or_default());
            let answer = cluster.answer(ticket);
            let matches = match &answer {
                Ok(reply) => indexes == [reply.index],
                Err(RequestError::Unknown) => indexes.len() <= 1,
                Err(_) => indexes.is_empty(),
            };
            assert!(matches, "seed {seed}: command {ticket}, applied at {indexes:?}: {answer:?}");
        }
        let has_succeeded = |ticket: &u64| cluster.answer(*ticket).is_ok();
        let successes = (0..cluster.sent_requests()).filter(has_succeeded).count() as u64;
        assert!((50..cluster.sent_requests()).contains(&successes), "seed {seed}: {successes}");
    }
}

/// Returns a table of requests whose session has the id 4.
fn with_session(node_cluster: &Cluster) -> PendingRequests<u64> {
    let mut requests =
        PendingRequests::new(node_cluster.raft().me(), 10 * SECOND, 60 * MILLISECOND);
    requests.on_outcome(SessionOutcome::Opened { session: Index(4) });
    requests
}

#[test]
fn an_idle_session_is_renewed_before_it_expires() {
    let (mut cluster, leader) = TestCluster::with_leader(1, false, 1);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut(leader);
    let mut requests = with_session(node_cluster);
    let mut renewals = |age, millis: u64| {
        let next_index = node_cluster.raft().log().last_index().next();
        requests.send(node_cluster, Some(age), usize::MAX, now.plus(millis * MILLISECOND));
        let is_renewal = |payload: &Payload| {
            matches!(payload, Payload::Client(bytes)
                if matches!(Operation::decode(bytes), Some(Operation::Renew { .. })))
        };
        node_cluster
            .raft()
            .log()
            .from(next_index)
            .filter(|(_, entry)| is_renewal(&entry.payload))
            .count()
    };
    let old = SESSION_SPAN * 3 / 4;
    assert_eq!(renewals(SESSION_SPAN / 4, 0), 0);
    assert_eq!(renewals(old, 0), 1);
    assert_eq!(renewals(old, 59), 0, "the first renewal may still be applied");
    assert_eq!(renewals(old, 60), 1);
    assert_eq!(renewals(0, 120), 0);
}

/// Otherwise, the session would have to store too many replies.
#[test]
fn a_command_waits_until_its_number_is_in_the_window() {
    let (mut cluster, leader) = TestCluster::with_leader(1, false, 1);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut(leader);
    let mut requests = with_session(node_cluster);
    let within = |micros| Request::from(1).within(Duration::from_micros(micros));
    requests.add(0, within(2_000), now);
    (1..SESSION_WINDOW.get()).for_each(|ticket| requests.add(ticket, within(1_000), now));
    requests.add(
        SESSION_WINDOW.get(),
        Request::from("waits for the end of the first command"),
        now,
    );
    for now in [now.plus(1_000), now.plus(2_000)] {
        let next_index = node_cluster.raft().log().last_index().next();
        requests.end_due(node_cluster, TimeoutCauses::default(), now);
        requests.send(node_cluster, Some(0), usize::MAX, now);
        assert_eq!(node_cluster.raft().log().last_index(), next_index);
    }
}

/// The removal of a node ends its commands, but they may still be applied.
#[test]
fn a_new_command_does_not_get_the_reply_to_one_that_has_ended() {
    let (mut cluster, leader) = TestCluster::with_leader(1, false, 1);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut(leader);
    let mut requests = with_session(node_cluster);
    requests.add(0, Request::from("ended").within(Duration::from_secs(1)), now);
    requests.send(node_cluster, Some(0), usize::MAX, now);
    requests.end_all(&RequestError::Stopped);
    assert_eq!(requests.next_timeout_at(), Time(u64::MAX));
    requests.add(1, Request::from("new"), now);
    let reply = crate::api::reply::RawReply::new(5, 1, None);
    let unwanted =
        requests.on_outcome(SessionOutcome::Replied { session: Index(4), seq: 1, reply });
    assert!(unwanted.is_some());
}

/// Returns a command with an id. It needs fragments, which the transport repeats by itself.
fn long_order() -> Request {
    Request::bytes(format!("{}1", " ".repeat(100_000))).id("order")
}

/// Sends a command with an id at a follower that is cut off, and repeats it at the leader. The link
/// returns after the cluster has forgotten the id. Returns how often the command was applied, and
/// the result of the first attempt.
fn heal_after_the_id_is_forgotten(
    timeout_ms: u64,
    is_repeated: bool,
) -> (usize, Option<RequestError>) {
    let limits = ReplyLimits { max_ids: 5, ..ReplyLimits::default() };
    let (mut cluster, applied_at) = with_limits(&limits, 1);
    let leader = cluster.wait_for_leader(None);
    let follower = (leader + 1) % 3;
    let opening = cluster.command(follower, json!(0));
    cluster.answer_within(1_000_000, opening).expect("the session is open");
    cluster.isolate(follower);
    let first = cluster.request(follower, long_order().within(Duration::from_millis(timeout_ms)));
    let others = (2..12).map(|value| Request::from(value).id(value.to_string()));
    for request in is_repeated.then(long_order).into_iter().chain(others) {
        let ticket = cluster.request(leader, request);
        cluster.answer_within(1_000_000, ticket).expect("the leader has a majority");
    }
    let healed_at = cluster.now().plus(60_000);
    cluster.run_until(1_000_000, |cluster| cluster.now() >= healed_at);
    cluster.heal();
    cluster.run_until(9_000_000, |cluster| cluster.now() >= healed_at.plus(3_000_000));
    let count = applied_at.lock().get(&1).map_or(0, BTreeSet::len);
    (count, cluster.answer(first).err())
}

#[test]
fn an_ended_request_is_not_applied_after_its_id_was_forgotten() {
    assert_eq!(heal_after_the_id_is_forgotten(50, true), (1, Some(RequestError::Unknown)));
}

#[test]
fn a_pending_request_is_applied_although_it_is_older_than_all_remembered_ids() {
    assert_eq!(heal_after_the_id_is_forgotten(10_000, false), (1, None));
}

/// The id is still remembered when the repetition ends, and is forgotten before it arrives.
#[test]
fn a_delayed_repetition_is_not_applied_after_its_id_was_forgotten() {
    for (before, after) in [(4, 2), (4, 4), (2, 9)] {
        let (mut cluster, applied_at) =
            with_limits(&ReplyLimits { max_ids: 5, ..Default::default() }, 1);
        let leader = cluster.wait_for_leader(None);
        let follower = (leader + 1) % 3;
        let commit = |cluster: &mut TestCluster, node, request| {
            let ticket = cluster.request(node, request);
            cluster.answer_within(1_000_000, ticket).expect("the leader has a majority");
        };
        let other = |value: u64| Request::from(value).id(value.to_string());
        commit(&mut cluster, follower, long_order());
        (10..10 + before).for_each(|value| commit(&mut cluster, follower, other(value)));
        cluster.isolate(follower);
        let repetition = cluster.request(follower, long_order().within(Duration::from_millis(20)));
        assert_eq!(cluster.answer_within(30_000, repetition), Err(RequestError::Unknown));
        (20..20 + after).for_each(|value| commit(&mut cluster, leader, other(value)));
        cluster.heal();
        let end = cluster.now().plus(3_000_000);
        cluster.run_until(9_000_000, |cluster| cluster.now() >= end);
        assert_eq!(applied_at.lock()[&1].len(), 1, "{before} and {after} other ids");
    }
}
