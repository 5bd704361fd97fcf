//! Requests without a majority: their deadlines, and the age of local queries. Also commands of
//! expired sessions.

use std::sync::{Arc, Weak};
use std::time::Duration;

use serde_json::json;

use crate::api::error::RequestError;
use crate::api::reply::RawReply;
use crate::api::request::{Request, RequestKind, StateQuery, StateReader};
use crate::api::state_machine::StateMachine;
use crate::cluster::wire::outbox::ReadState;
use crate::engine::testing::{PendingRequests, TimeoutCauses};
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::types::ids::{BootId, Index, NodeId, NodeInstance, Time};

use super::cluster::{TRIP, TestCluster};

const BUSY_MACHINE: TimeoutCauses =
    TimeoutCauses { is_machine_busy: true, is_stopping: false, unsaved: None };

#[test]
fn requests_without_a_majority_end_at_their_deadline() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 9);
    cluster.command(leader, json!("session"));
    cluster.wait_for_answers(SECOND);
    cluster.isolate_leader();
    let sent = cluster.command(leader, json!("may be committed"));
    cluster.run_for(2 * SECOND);
    let read = cluster.request(leader, Request::query(&()));
    let unsent = cluster.command(leader, json!("never left"));
    cluster.run_for(15 * SECOND);
    assert_eq!(cluster.answer(sent), Err(RequestError::Unknown));
    for ticket in [read, unsent] {
        match cluster.answer(ticket) {
            Err(RequestError::Unavailable { reason }) => {
                assert!(reason.contains("no leader was known"), "{reason}");
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A node answers local queries without a leader. The reply contains the maximum age of the state:
/// if it is 2 s, the state includes everything that was committed at least 2 s ago.
#[test]
fn local_queries_report_how_old_the_state_may_be() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 13);
    let first = cluster.command(leader, json!("first"));
    cluster.run_until(SECOND, |cluster| cluster.is_answered(first));
    let local = |cluster: &mut TestCluster, node| {
        let ticket = cluster.request(node, Request::local(&()));
        let reply = cluster.answer(ticket).expect("an immediate answer");
        (reply.value, reply.age)
    };
    cluster.run_for(200 * MILLISECOND);
    for node in 0..3 {
        let (value, age) = local(&mut cluster, node);
        assert_eq!(value, json!("first"));
        assert!(age.is_some_and(|age| age < Duration::from_millis(100)), "node{node}: {age:?}");
    }
    cluster.isolate_leader();
    cluster.run_for(2 * SECOND);
    let other = (leader + 1) % 3;
    let committed_at = cluster.now();
    let second = cluster.command(other, json!("second"));
    cluster.run_until(SECOND, |cluster| cluster.is_answered(second));
    cluster.run_for(SECOND);
    assert_eq!(local(&mut cluster, other).0, json!("second"));
    let (value, age) = local(&mut cluster, leader);
    assert_eq!(value, json!("first"));
    let since_commit = Duration::from_micros(cluster.now().since(committed_at));
    assert!(age.is_some_and(|age| age >= since_commit), "{age:?} after {since_commit:?}");
}

/// The deadlines of requests are independent of the order in which they were sent.
#[test]
fn requests_end_at_their_own_deadlines() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 11);
    cluster.isolate_leader();
    cluster.run_for(2 * SECOND);
    let within = |seconds| Request::from(json!(seconds)).within(Duration::from_secs(seconds));
    let read_within = |seconds| Request::query(&()).within(Duration::from_secs(seconds));
    let requests = [
        (20, within(20)),
        (10, Request::from(json!("default"))),
        (1, within(1)),
        (15, within(15)),
        (3, read_within(3)),
        (10, Request::from(json!("default"))),
        (12, read_within(12)),
        (2, within(2)),
    ];
    let tickets = requests.map(|(seconds, request)| (seconds, cluster.request(leader, request)));
    for second in 1..=21 {
        cluster.run_for(SECOND);
        for (timeout, ticket) in tickets {
            let is_expected = timeout < second;
            // A request whose deadline is exactly now may still be open.
            if timeout != second {
                assert_eq!(cluster.is_answered(ticket), is_expected, "{timeout} s, after {second}");
            }
        }
    }
    for (timeout, ticket) in tickets {
        let error = cluster.answer(ticket).unwrap_err();
        assert!(error.is_retryable(), "{error}");
        assert!(error.to_string().contains(&format!("after {timeout}000 ms")), "{error}");
    }
}

#[test]
fn requests_end_at_their_deadlines_while_the_leader_hands_over() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 11);
    cluster.run_for(SECOND);
    cluster.isolate_leader();
    let now = cluster.now();
    assert!(cluster.nodes[leader].resign(now));
    let requests = [
        (5, Request::from(json!(1))),
        (10, Request::query(&())),
        (15, Request::remove_member("node0")),
    ];
    let tickets = requests.map(|(millis, request)| {
        (millis, cluster.request(leader, request.within(Duration::from_millis(millis))))
    });
    assert!(cluster.nodes[leader].deadline() > cluster.now(), "the node would never sleep");
    cluster.run_for(20 * MILLISECOND);
    assert!(!cluster.nodes[leader].may_stop(cluster.now()));
    for (millis, ticket) in tickets {
        assert!(cluster.is_answered(ticket), "no answer to the request with {millis} ms");
        let error = cluster.answer(ticket).unwrap_err();
        assert!(error.is_retryable(), "{error}");
        assert!(error.to_string().contains("this node is stopping"), "{error}");
        assert_eq!(cluster.latency(ticket) / MILLISECOND, millis);
    }
}

/// A removed node does not call `send` any more. It would never sleep again if the time remained.
#[test]
fn only_pending_commands_have_a_time_for_the_next_attempt() {
    let (mut cluster, leader) = TestCluster::with_leader(1, false, 11);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut(leader);
    let mut requests =
        PendingRequests::new(node_cluster.raft().me(), 10 * SECOND, 60 * MILLISECOND);
    requests.add(1, json!("pending").into(), now);
    requests.send(node_cluster, None, usize::MAX, now);
    assert_eq!(requests.next_attempt_at(), now.plus(120 * MILLISECOND));
    requests.end_all(&RequestError::Stopped);
    assert_eq!(requests.next_attempt_at(), Time(u64::MAX));
}

/// A condition that is never met. It is abandoned when the client drops its `Arc`.
struct Never(Weak<()>);

impl StateReader for Never {
    fn read(&self, _: &dyn StateMachine) -> bool {
        false
    }

    fn is_abandoned(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// Creates an empty table of requests, and passes `count` conditions to the state machine. Their
/// timeouts are 1 hour, 1 hour plus 1 us, and so on. Returns the `Arc` of each client.
fn with_conditions(count: u64, now: Time) -> (PendingRequests<u64>, Vec<Arc<()>>) {
    let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
    let mut requests = PendingRequests::new(own, 10 * SECOND, 60 * MILLISECOND);
    let add = |ticket| {
        let client = Arc::new(());
        let condition = Arc::new(Never(Arc::downgrade(&client)));
        let timeout = Duration::from_secs(3600) + Duration::from_micros(ticket);
        let request = Request::wait_until(condition).within(timeout);
        requests.add(ticket, request, now);
        client
    };
    let conditions = (0..count).map(add).collect();
    assert_eq!(
        requests.queries.take_ready(Index(0), None, usize::MAX, Time(0)).len() as u64,
        count
    );
    let again = requests.queries.take_ready(Index(0), None, usize::MAX, Time(0));
    assert!(again.is_empty(), "conditions are checked again only after new entries");
    (requests, conditions)
}

#[test]
fn each_reply_of_a_job_reaches_its_query_unless_that_has_expired() {
    let mut cluster = TestCluster::start(1, false, 1);
    cluster.run_for(SECOND);
    let now = cluster.now();
    let (mut requests, _conditions) = with_conditions(1, now);
    for (ticket, timeout_s) in [(1, 5), (2, 1), (3, 5), (4, 5)] {
        requests.add(ticket, Request::local(&ticket).within(Duration::from_secs(timeout_s)), now);
    }
    let job = requests.queries.take_ready(Index(1), None, usize::MAX, Time(0));
    assert_eq!(Vec::from_iter(job.iter().map(|(number, _)| *number)), [1, 2, 3, 4, 5]);
    assert!(matches!(&job[3].1, StateQuery::Json(json) if **json == *b"3"), "{job:?}");

    let later = now.plus(2 * SECOND);
    requests.end_due(cluster.node_cluster(0), BUSY_MACHINE, later);
    assert_eq!(
        requests.next_timeout_at(),
        later.plus(SECOND),
        "conditions are cleaned up each second"
    );
    // The index of each reply is the ticket of its query.
    let reply = |ticket| Ok(RawReply::new(ticket, 1, None));
    for ticket in [1, 2, 4, 0] {
        let unwanted = requests.on_query_result(ticket + 1, reply(ticket), later);
        assert_eq!(unwanted, (ticket == 2).then(|| reply(ticket)));
    }
    assert_eq!(requests.next_timeout_at(), now.plus(5 * SECOND));
    let mut results = Vec::new();
    requests.take_results(&mut results);
    requests.end_all(&RequestError::Stopped);
    requests.take_results(&mut results);
    assert!(matches!(results[0], (2, Err(RequestError::Unavailable { .. }))), "{results:?}");
    let stopped = Err(RequestError::Stopped);
    assert_eq!(results[1..], [(1, reply(1)), (4, reply(4)), (0, reply(0)), (3, stopped)]);
}

#[test]
fn a_query_ends_at_its_deadline_in_each_stage() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 1);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut(leader);
    let mut requests = PendingRequests::new(node_cluster.raft().me(), SECOND, 60 * MILLISECOND);
    for ticket in [0, 1] {
        requests.add(ticket, Request::query(&()), now.plus(ticket));
        requests.send(node_cluster, None, usize::MAX, now);
    }
    requests.queries.on_read_state(&ReadState { id: 1, index: Index(1) }, now);
    requests.add(2, Request::local(&()), now.plus(2));
    let busy = "the state machine is busy";
    for (ticket, reason) in [(0, busy), (1, "the leader did not answer"), (2, busy)] {
        assert_eq!(requests.next_timeout_at(), now.plus(SECOND + ticket));
        requests.end_due(node_cluster, BUSY_MACHINE, now.plus(SECOND + ticket));
        let mut results = Vec::new();
        requests.take_results(&mut results);
        let [(ended, Err(error))] = &results[..] else { panic!("{results:?}") };
        assert!(*ended == ticket && error.to_string().contains(reason), "{results:?}");
    }
}

#[test]
fn postponed_queries_get_their_own_replies_and_the_nearly_expired_ones_come_last() {
    let (mut requests, _) = with_conditions(0, Time(0));
    let lookup = |ticket: u64, millis| {
        let query = StateQuery::Id(ticket.to_string());
        let kind = RequestKind::Read { query, is_local: true };
        Request {
            kind,
            timeout_us: Some(millis * MILLISECOND),
            is_after_commands: false,
            is_urgent: false,
            pinned_since: None,
        }
    };
    requests.add(1, lookup(1, 100), Time(0));
    requests.add(2, lookup(2, 5_000), Time(0));
    let job = requests.queries.take_ready(Index(0), None, usize::MAX, Time(0));
    requests.queries.postpone(job);
    requests.add(3, lookup(3, 5_000), Time(0));
    let job = requests.queries.take_ready(Index(0), None, usize::MAX, Time(0));
    assert!(job.is_sorted_by(|first, second| first.0 < second.0), "{job:?}");
    let not_found = |id: &str| Err(RequestError::NotFound { id: id.to_string() });
    for (number, query) in job {
        let StateQuery::Id(id) = query else { panic!("{query:?}") };
        requests.on_query_result(number, not_found(&id), Time(0));
    }
    let mut results = Vec::new();
    requests.take_results(&mut results);
    assert_eq!(results, [(2, not_found("2")), (3, not_found("3")), (1, not_found("1"))]);
}

/// Otherwise, clients that disconnect use up all requests of an idle node.
#[test]
fn abandoned_conditions_end_although_the_state_does_not_change() {
    let mut cluster = TestCluster::start(1, false, 1);
    cluster.run_for(SECOND);
    let now = cluster.now();
    let (mut requests, mut conditions) = with_conditions(3, now);
    conditions.truncate(1);
    let soon = now.plus(2 * SECOND);
    assert!(requests.next_timeout_at() < soon);
    requests.end_due(cluster.node_cluster(0), TimeoutCauses::default(), soon);
    requests.end_all(&RequestError::Stopped);
    let mut results = Vec::new();
    requests.take_results(&mut results);
    assert_eq!(results, [(0, Err(RequestError::Stopped))], "only one client still waits");
}

#[test]
fn an_abandoned_condition_leaves_no_deadline_behind() {
    let mut cluster = TestCluster::start(1, false, 1);
    cluster.run_for(SECOND);
    let now = cluster.now();
    let (mut requests, _) = with_conditions(1, now);
    requests.end_due(cluster.node_cluster(0), TimeoutCauses::default(), now.plus(7200 * SECOND));
    assert_eq!(requests.next_timeout_at(), Time(u64::MAX));
}

/// This test takes minutes if each expired condition needs time for all others.
#[test]
fn many_conditions_end_at_their_own_deadlines() {
    let mut cluster = TestCluster::start(1, false, 1);
    cluster.run_for(SECOND);
    let now = cluster.now();
    let (mut requests, _conditions) = with_conditions(30_000, now);
    let mut results = Vec::new();
    for ticket in 0..30_000 {
        let deadline = now.plus(3600 * SECOND + ticket);
        requests.end_due(cluster.node_cluster(0), TimeoutCauses::default(), deadline);
        requests.take_results(&mut results);
        assert_eq!(results.pop().map(|(ticket, _)| ticket), Some(ticket));
        assert!(results.is_empty());
    }
}

/// Pitfalls session-expires-by-clock and reused-request-number: when a session expires in a
/// snapshot, the commands that were sent end with `Unknown` and are not repeated. Commands that
/// were not sent use a new session and new sequence numbers.
#[test]
fn an_expired_session_ends_only_commands_that_were_sent() {
    use crate::rsm::SessionOutcome;

    let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
    let mut cluster = TestCluster::start(1, false, 1);
    cluster.run_for(SECOND);
    let node_cluster = cluster.node_cluster_mut(0);
    let mut requests = PendingRequests::new(own, 10 * SECOND, 60 * MILLISECOND);
    let now = Time(5 * SECOND);
    requests.add(1, json!("sent").into(), now);
    requests.on_outcome(SessionOutcome::Opened { session: Index(4) });
    requests.send(node_cluster, Some(0), usize::MAX, now);
    requests.add(2, json!("not sent").into(), now);
    requests.on_outcome(SessionOutcome::Expired { session: Index(4), has_all_replies: false });
    let mut results = Vec::new();
    requests.take_results(&mut results);
    assert_eq!(results, [(1, Err(RequestError::Unknown))]);

    requests.on_outcome(SessionOutcome::Opened { session: Index(9) });
    let before = node_cluster.raft().log().last_index();
    requests.send(node_cluster, Some(0), usize::MAX, now);
    let entry = node_cluster
        .raft()
        .log()
        .entry(before.next())
        .expect("the command is sent in the new session");
    let crate::types::log_entry::Payload::Client(operation) = &entry.payload else {
        panic!("{entry:?}")
    };
    assert_eq!(
        crate::types::operation::session_and_seq(operation),
        Some((Index(9), 3)),
        "sequence numbers must not be reused"
    );
    // Each late copy of the first command reports the expiry again.
    requests.on_outcome(SessionOutcome::Expired { session: Index(4), has_all_replies: false });
    requests.take_results(&mut results);
    assert_eq!(results.len(), 1, "{results:?}");
}

/// Lets the leader append so many new sessions that all earlier ones expire.
fn expire_sessions(cluster: &mut TestCluster, leader: usize) {
    for number in 1..=crate::rsm::ReplyLimits::default().max_sessions as u64 {
        let instance = NodeInstance { node_id: NodeId(number), boot_id: BootId(number) };
        cluster
            .node_cluster_mut(leader)
            .propose(crate::types::operation::open(instance))
            .expect("it has room");
    }
    cluster.flush(leader);
}

#[test]
fn commands_that_arrive_after_their_session_has_expired_are_sent_in_a_new_session() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 1);
    let follower = (leader + 1) % 3;
    cluster.command(follower, json!("opens the session"));
    cluster.wait_for_answers(SECOND);
    let in_time = cluster.command(follower, json!("in time"));
    cluster.run_for(TRIP + 1);
    expire_sessions(&mut cluster, leader);
    let expired_at = cluster.node_cluster(leader).raft().log().last_index().0;
    let late = cluster.command(follower, json!("late"));
    let with_id = cluster.request(follower, Request::from("with an id").id("a"));
    cluster.wait_for_answers(SECOND);

    let index = |ticket| cluster.answer(ticket).expect("the command is applied").index;
    let (in_time, late, with_id) = (index(in_time), index(late), index(with_id));
    assert!(in_time < expired_at && expired_at < late && late < with_id);
    assert_eq!(cluster.value_at(leader, late).as_deref(), Some(r#""late""#));
    assert_eq!(cluster.value_at(leader, with_id).as_deref(), Some(r#""with an id""#));
    let committed = cluster.committed(leader);
    assert_eq!(committed.iter().filter(|value| value.contains("in time")).count(), 1);
    let lookup = cluster.request(leader, Request::lookup("a"));
    assert_eq!(cluster.answer_within(SECOND, lookup).map(|reply| reply.index), Ok(with_id));
}

/// The command was applied, but the snapshot contains neither its session nor its reply.
#[test]
fn a_command_is_not_sent_again_if_its_session_has_expired_in_a_snapshot() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 1);
    let follower = (leader + 1) % 3;
    cluster.command(follower, json!("opens the session"));
    cluster.wait_for_answers(SECOND);
    let patient = Request::from("applied").id("a").within(Duration::from_secs(3600));
    let applied = cluster.request(follower, patient);
    cluster.run_for(TRIP / 2);
    cluster.isolate(follower);
    cluster.run_for(SECOND);
    expire_sessions(&mut cluster, leader);
    for _ in 0..25 {
        cluster.request_together(leader, (0..1_000).map(|number| json!(number)));
        cluster.run_for(SECOND);
    }
    let lookup = cluster.request(leader, Request::lookup("a"));
    let index = cluster.answer_within(SECOND, lookup).expect("the command was applied").index;
    assert_eq!(cluster.value_at(leader, index), None, "a snapshot has replaced the entry");
    assert!(!cluster.is_answered(applied));
    cluster.heal();
    assert_eq!(cluster.answer_within(10 * SECOND, applied), Err(RequestError::Unknown));
}

#[test]
fn a_command_that_waits_for_the_link_moves_to_the_next_session() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 1);
    cluster.run_for(SECOND);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut((leader + 1) % 3);
    let mut requests =
        PendingRequests::new(node_cluster.raft().me(), 10 * SECOND, 60 * MILLISECOND);
    requests.add(1, json!("not sent").into(), now);
    requests.on_outcome(crate::rsm::SessionOutcome::Opened { session: Index(4) });
    requests.send(node_cluster, Some(0), 0, now);
    requests.on_outcome(crate::rsm::SessionOutcome::Expired {
        session: Index(4),
        has_all_replies: false,
    });
    let mut results = Vec::new();
    requests.take_results(&mut results);
    assert_eq!(results, []);
    requests.end_all(&RequestError::Stopped);
    requests.take_results(&mut results);
    assert_eq!(results, [(1, Err(RequestError::Stopped))]);
}

/// Found by a review: each command that timed out left a slot behind.
#[test]
fn commands_that_time_out_behind_one_with_a_long_timeout_are_freed() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 9);
    cluster.command(leader, json!("opens the session"));
    cluster.wait_for_answers(SECOND);
    cluster.isolate(leader);
    cluster.run_for(2 * SECOND);
    let patient = |value: &str| Request::from(value).within(Duration::from_secs(3600));
    let hasty = Request::from(1).within(Duration::from_millis(1));
    cluster.request(leader, patient("first"));
    for round in 0..30 {
        (0..10_000).for_each(|_| _ = cluster.add_request(leader, hasty.clone()));
        match round {
            20 => _ = cluster.request(leader, patient("renumbered")),
            21 => _ = cluster.command(leader, json!("with the default timeout")),
            _ => _ = cluster.flush(leader),
        }
        cluster.run_for(2 * MILLISECOND);
    }
    let slots = cluster.nodes[leader].command_slots();
    assert!(slots < 150_000, "{slots} slots for {} commands", cluster.open_requests());
    cluster.run_for(11 * SECOND);
    assert_eq!(cluster.open_requests(), 2, "the default timeout has passed");
    cluster.heal();
    cluster.wait_for_answers(5 * SECOND);
    assert_eq!(cluster.committed(leader)[1..], [r#""first""#, r#""renumbered""#]);
}

/// Found by a review: these queries kept the event loop so busy that another leader was elected.
#[test]
fn queries_for_a_long_value_are_answered_in_several_flushes() {
    let (mut cluster, leader) = TestCluster::with_leader(1, false, 1);
    cluster.command(leader, json!("x".repeat(300_000)));
    cluster.wait_for_answers(SECOND);
    for query in [Request::query(&()), Request::local(&())] {
        (0..20).for_each(|_| _ = cluster.add_request(leader, query.clone()));
        cluster.flush(leader);
        assert_eq!(cluster.open_requests(), 17);
        cluster.wait_for_answers(100);
        cluster.run_for(100);
        assert!(cluster.nodes[leader].deadline() > cluster.now(), "the node does not sleep");
    }
    (0..20).for_each(|_| _ = cluster.add_request(leader, Request::query(&())));
    let local = cluster.request(leader, Request::local(&()));
    assert!(cluster.is_answered(local), "a local query waits for the others");
}

/// The long value is not the newest one yet when the job starts.
#[test]
fn a_long_value_limits_the_queries_of_the_job_that_applies_it() {
    let (mut cluster, leader) = TestCluster::with_leader(1, false, 1);
    cluster.command(leader, json!("short"));
    cluster.wait_for_answers(SECOND);
    (0..20).for_each(|_| _ = cluster.add_request(leader, Request::local(&())));
    let command = cluster.command(leader, json!("x".repeat(300_000)));
    assert!(cluster.is_answered(command));
    assert_eq!(cluster.open_requests(), 17);
}

/// Found by a review: the state machine is busy, so the condition has never been checked.
#[test]
fn a_new_condition_ends_if_it_is_abandoned() {
    let mut cluster = TestCluster::start(1, false, 1);
    cluster.run_for(SECOND);
    let now = cluster.now();
    let (mut requests, _) = with_conditions(0, now);
    let abandoned = || Request::wait_until(Arc::new(Never(Weak::new())));
    requests.add(1, abandoned(), now);
    requests.end_due(cluster.node_cluster(0), BUSY_MACHINE, now.plus(SECOND));
    assert!(!requests.queries.waits_for_state());
    requests.add(2, abandoned(), now);
    assert!(requests.queries.take_ready(Index(1), None, usize::MAX, Time(0)).is_empty());
}

/// Found by a review: while a restarted node received a snapshot, it reported that the cluster was
/// stuck.
#[test]
fn a_node_that_is_far_behind_does_not_wait_for_a_commit() {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 1);
    let behind = (leader + 1) % 3;
    cluster.run_for(SECOND);
    cluster.isolate(behind);
    cluster.command(leader, json!("x".repeat(1_000)));
    cluster.wait_for_answers(5 * SECOND);
    cluster.restart(behind, true);
    assert!(cluster.nodes[behind].waits_for_commit());
    cluster.network.max_delivered_bytes = 400; // heartbeats arrive, but no entries
    cluster.heal();
    cluster.run_until(5 * SECOND, |cluster| !cluster.nodes[behind].waits_for_commit());
    let node_cluster = cluster.node_cluster(behind);
    assert!(
        node_cluster.raft().commit_index() < node_cluster.raft().log().last_index(),
        "the node has already caught up"
    );
}
