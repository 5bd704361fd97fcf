//! The answer to a membership change whose messages are lost or duplicated.

use crate::cluster::wire::message::{ConfChangeError, Permit};

use super::*;

/// Lets a follower send a change, and passes the `replies` to it. After each reply, the follower
/// sends the change again if the flag is set. Returns the result when the node stops.
fn result_after(replies: Vec<(Option<Permit>, ConfChangeOutcome, bool)>) -> RequestResult {
    let (mut cluster, leader) = TestCluster::with_leader(3, false, 29);
    let now = cluster.now();
    let node_cluster = cluster.node_cluster_mut((leader + 1) % 3);
    let mut requests = PendingRequests::new(node_cluster.raft().me(), SECOND, 50 * MILLISECOND);
    requests.add(7, Request::remove_member("node0"), now);
    requests.send(node_cluster, None, usize::MAX, now);
    for (permit, outcome, sends) in replies {
        requests.conf_changes.on_reply(
            ConfChangeReply { id: 1, permit, outcome },
            node_cluster,
            now,
        );
        if sends {
            requests.send(node_cluster, None, usize::MAX, now);
        }
    }
    let mut results = Vec::new();
    requests.end_all(&RequestError::Stopped);
    requests.take_results(&mut results);
    results.pop().expect("the change has ended").1
}

fn permit(number: u64) -> Permit {
    Permit { term: Term(1), number, last_index: Index(1) }
}

#[test]
fn a_change_may_have_taken_effect_only_if_it_was_sent_with_its_latest_permit() {
    let first = |sends| (None, ConfChangeOutcome::Permitted(permit(1)), sends);
    let second = |sends| (Some(permit(1)), ConfChangeOutcome::Permitted(permit(2)), sends);
    assert_eq!(result_after(vec![]), Err(RequestError::Stopped));
    assert_eq!(result_after(vec![first(false)]), Err(RequestError::Stopped));
    assert_eq!(result_after(vec![first(true)]), Err(RequestError::Unknown));
    assert_eq!(result_after(vec![first(true), second(false)]), Err(RequestError::Stopped));
    assert_eq!(result_after(vec![first(true), second(true)]), Err(RequestError::Unknown));
    let late_copy = first(false);
    assert_eq!(result_after(vec![first(true), late_copy]), Err(RequestError::Unknown));
}

/// The leader may have forgotten its decision when a copy of the request arrives.
#[test]
fn the_first_decision_about_a_change_is_final() {
    let refused = ConfChangeOutcome::Refused(ConfChangeError::UnknownName);
    let result = result_after(vec![
        (None, ConfChangeOutcome::Permitted(permit(1)), true),
        (Some(permit(1)), refused, true),
        (Some(permit(1)), ConfChangeOutcome::Unknown, true),
    ]);
    assert!(matches!(result, Err(RequestError::Refused { .. })), "{result:?}");
}
