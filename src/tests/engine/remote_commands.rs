//! Commands with the ids that remote clients generate.

use std::num::NonZeroU64;

use crate::rsm::ReplyLimits;

use super::sessions::with_limits;
use super::*;

/// Returns a command of a client that has no other pending commands.
fn generated(client: u64, seq: u64, since: u64) -> Request {
    let mut request =
        Request::from(1_000_000 * client + seq).id(format!("~{client:016x}-{seq:x}-0"));
    request.pinned_since = NonZeroU64::new(since);
    request
}

/// Returns the index of the reply.
fn commit(cluster: &mut TestCluster, node: usize, request: Request) -> u64 {
    let ticket = cluster.request(node, request);
    cluster.answer_within(SECOND, ticket).expect("a reply").index
}

#[test]
fn generated_ids_do_not_displace_the_ids_of_users() {
    let (mut cluster, _) = with_limits(&ReplyLimits { max_ids: 5, ..Default::default() }, 1);
    let leader = cluster.wait_for_leader(None);
    let order = || Request::from(17).id("order-17");
    let first = commit(&mut cluster, leader, order());
    (1..30).fold(first, |since, seq| commit(&mut cluster, leader, generated(1, seq, since)));
    assert_eq!(commit(&mut cluster, leader, order()), first);
}

#[test]
fn the_commands_of_a_slow_client_are_applied_after_many_others() {
    let (mut cluster, _) = with_limits(&ReplyLimits { max_ids: 5, ..Default::default() }, 1);
    let leader = cluster.wait_for_leader(None);
    let start = commit(&mut cluster, leader, generated(1, 1, 1));
    (2..30).fold(start, |since, seq| {
        commit(&mut cluster, leader, Request::from(seq).id(seq.to_string()));
        commit(&mut cluster, leader, generated(1, seq, since))
    });
    for seq in 1..3 {
        commit(&mut cluster, leader, generated(2, seq, start));
    }
}

/// The client has repeated its commands at another node, and has received their replies.
#[test]
fn stale_copies_do_not_delay_the_next_command_of_their_node() {
    for is_leader in [true, false] {
        let limits = ReplyLimits { max_ids: 5, ..Default::default() };
        let (mut cluster, applied_at) = with_limits(&limits, 1);
        let leader = cluster.wait_for_leader(None);
        let node = (leader + usize::from(!is_leader)) % 3;
        let start = commit(&mut cluster, node, Request::from(0));
        (1..=300).fold(start, |since, seq| commit(&mut cluster, leader, generated(1, seq, since)));
        let copies = (1..300).map(|seq| cluster.add_request(node, generated(1, seq, start)));
        let copies = Vec::from_iter(copies);
        let local = cluster.command(node, json!(1));
        cluster.answer_within(20 * MILLISECOND, local).expect("a reply");
        assert!(copies.into_iter().all(|it| cluster.answer(it) == Err(RequestError::Unknown)));
        assert!(applied_at.lock().values().all(|indexes| indexes.len() == 1));
    }
}
