//! Rules of the peer table that are hard to reach in a cluster.

use super::*;
use crate::types::ids::BootId;
use crate::types::membership::RemovedMember;
use crate::types::rng::SecureRng;
use crate::types::testing::seed_from;

/// Returns a table whose only peer is b, and an open challenge for b.
fn challenged() -> (PeerTable, u64) {
    let b = PeerConfig { name: "b".to_string(), address: ([127, 0, 0, 1], 2).into(), voter: true };
    let mut peers = PeerTable::new("a", vec![b], 1_000_000, 1_000, Time(0));
    let challenge = challenge(&mut peers);
    (peers, challenge)
}

fn challenge(peers: &mut PeerTable) -> u64 {
    peers.challenge(0, ([127, 0, 0, 1], 2).into(), &mut SecureRng::new(seed_from(1)))
}

/// Receives an answer from an instance of b. Returns whether this verifies the instance.
fn answer(peers: &mut PeerTable, node_id: u64, answer: u64, is_foreign: bool) -> bool {
    let hello = Hello { name: "b".to_string(), answer, ..Hello::default() };
    let from = NodeInstance { node_id: NodeId(node_id), boot_id: BootId(1) };
    let outcome = peers.on_hello(&hello, ClusterId(1), from, is_foreign, false, Time(0));
    matches!(outcome, Some(HelloOutcome::Verified { .. }))
}

#[test]
fn the_last_replaced_node_ids_are_remembered_unless_their_successor_is_foreign() {
    let (mut peers, _) = challenged();
    let last = MAX_SUPERSEDED as u64 + 2;
    for node_id in 1..=last + 1 {
        let challenge = challenge(&mut peers);
        assert!(answer(&mut peers, node_id, challenge, node_id > last));
    }
    let superseded = (1..=last).filter(|id| peers.peers[0].is_superseded(NodeId(*id), false));
    assert_eq!(Vec::from_iter(superseded), Vec::from_iter(2..last));
}

#[test]
fn a_node_that_is_to_be_added_is_not_verified_at_its_previous_address() {
    let (mut peers, challenge) = challenged();
    assert!(answer(&mut peers.clone(), 1, challenge, false));
    peers.add_pending_join("b", &([127, 0, 0, 1], 3).into());
    assert!(!answer(&mut peers, 1, challenge, false));
}

/// An attacker can send challenges in the name of a verified instance.
#[test]
fn the_number_of_remembered_challenges_is_limited() {
    let peer = &mut challenged().0.peers[0];
    (1..=100).for_each(|challenge| assert!(!peer.lacks_answer(challenge, Time(0))));
    assert_eq!(peer.received_challenges.len(), MAX_RECEIVED_CHALLENGES);
}

#[test]
fn former_members_do_not_slow_down_challenges() {
    let (mut peers, _) = challenged();
    let former = |number| RemovedMember {
        name: format!("former{number}"),
        address: ([127, 0, 0, 1], 3).into(),
        node_id: NodeId(number),
    };
    let mut members = Membership::new(ClusterId(1), Vec::new());
    members.removed = (1..=64).map(former).collect();
    peers.update(Some(&members));
    assert_eq!((peers.peers().len(), peers.min_learner_interval_us()), (65, 0));
}
