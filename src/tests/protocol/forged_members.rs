//! Memberships and node ids that only a faulty peer sends.

use super::plan::neighbor;
use super::world::{MS, Plan, World};
use crate::cluster::wire::message::{
    Bootstrapped, ConfChangeError, ConfChangeOutcome, ConfChangeRequest, Hello, LogSummary,
    MembershipHint,
};
use crate::cluster::wire::message::{Envelope, Message};
use crate::cluster::wire::outbox::Ready;
use crate::cluster::{Cluster, InputError};
use crate::raft::StepError;
use crate::raft::message::{AppendEntries, Heartbeat, RaftMessage};
use crate::types::encoding::{DecodeError, snapshot};
use crate::types::ids::{BootId, ClusterId, Index, NodeInstance, Term, Time};
use crate::types::internal_entry::InternalEntry;
use crate::types::liveness::LivenessTable;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::ConfChange;
use crate::types::membership::Membership;
use crate::types::testing::make;

/// Returns a cluster in which a is the leader, and its membership.
fn cluster() -> (World, Membership) {
    let plan = Plan::voters(3).with_failure_detector();
    let mut world = World::with_leader(plan, &[&[1], &[1], &[1]], 1, 0);
    world.run_for(500 * MS);
    let members = world.protocol(0).members().expect("a has members").clone();
    (world, members)
}

/// Returns a copy of b after a has sent it this membership as a committed entry.
pub(super) fn append(world: &World, members: Membership) -> Result<Cluster, InputError> {
    let mut protocol = world.protocol(1).clone();
    let (term, prev_log_index) = protocol.cx().last_entry();
    let payload = Payload::Internal(InternalEntry::Members(Box::new(members)));
    let append = AppendEntries {
        term,
        seq: 1_000,
        prev_log_index,
        prev_log_term: term,
        leader_commit: prev_log_index.next(),
        entries: vec![LogEntry { term, payload }].into(),
    };
    protocol.receive(world.envelope(0, 1, RaftMessage::AppendEntries(append)), Time(world.now))?;
    Ok(protocol)
}

/// Requests a change from a leader, and returns the output after the request with the permit.
fn request(leader: &mut Cluster, change: ConfChange, now: Time) -> Ready {
    let mut ready = Ready::default();
    leader.change(ConfChangeRequest { id: 1, permit: None, change: change.clone() }, now);
    leader.flush_in_memory(now, &mut ready);
    let ConfChangeOutcome::Permitted(permit) = ready.changes[0].outcome else {
        panic!("no permit in {:?}", ready.changes)
    };
    leader.change(ConfChangeRequest { id: 1, permit: Some(permit), change }, now);
    leader.tick(now);
    leader.flush_in_memory(now, &mut ready);
    ready
}

/// A later leader could not add its own changes to such a history.
#[test]
fn a_history_that_names_a_later_entry_is_rejected() {
    let (world, mut members) = cluster();
    members.history.forgotten = Index(1_000);
    assert_eq!(append(&world, members.clone()).err(), Some(StepError::Malformed.into()));

    let record = Message::Bootstrapped(Bootstrapped { first: true, members: members.clone() });
    let result = world.protocol(1).clone().receive(world.envelope(0, 1, record), Time(world.now));
    assert_eq!(result, Err(StepError::Malformed.into()));

    // The encoder accepts no such snapshot, so the test changes the index from 1,000 to 999.
    let liveness = LivenessTable::default();
    let made = make((Index(1_000), Term(1)), (Index(1), &members), &liveness, b"");
    let mut bytes = made.data.in_memory().expect("it is in memory").to_vec();
    bytes[10] -= 1;
    let mut id = made.id;
    (id.index, id.checksum) = (Index(999), crc32fast::hash(&bytes));
    assert_eq!(snapshot::open_bytes(id, bytes.into()), Err(DecodeError::Malformed));
}

/// All other nodes would reject the snapshots and membership hints of this node.
#[test]
fn a_membership_of_another_cluster_is_rejected() {
    let (world, mut members) = cluster();
    members.cluster.0 ^= 1;
    assert_eq!(append(&world, members).err(), Some(StepError::Malformed.into()));
}

/// The log of an exported node contains such a membership, too.
#[test]
fn a_snapshot_is_readable_after_a_member_has_lost_its_node_id() {
    let (world, mut members) = cluster();
    assert!(world.protocol(1).liveness().get("c").is_some_and(|c| c.up));
    members.members[2].node_id = None;
    let protocol = append(&world, members.clone()).expect("a valid append");
    let (term, index) = protocol.cx().last_entry();
    let made = make((index, term), (index, &members), protocol.liveness(), b"");
    let bytes = made.data.in_memory().expect("it is in memory").clone();
    assert_eq!(snapshot::open_bytes(made.id, bytes), Ok(made));
}

#[test]
fn a_leader_that_is_a_member_under_another_name_does_not_add_itself() {
    let (world, mut members) = cluster();
    members.members = vec![members.members[1].clone()];
    members.members[0].name = "z".to_string();
    let mut protocol = append(&world, members).expect("a valid append");
    let now = Time(world.now + 1_000 * MS);
    protocol.tick(now);
    protocol.flush_in_memory(now, &mut Ready::default());
    assert!(protocol.raft().leads());
    let address = neighbor(7, 0).address;
    let ready =
        request(&mut protocol, ConfChange::Add { name: "b".into(), address, voter: true }, now);
    let refused = ConfChangeOutcome::Refused(ConfChangeError::AlreadyMember);
    assert_eq!(ready.changes[0].outcome, refused);
}

#[test]
fn a_hint_with_a_wrong_address_causes_no_membership_entries() {
    let (mut world, mut members) = cluster();
    let members_index = world.protocol(0).raft().confs().current_index();
    members.members[2].address = neighbor(102, 0).address;
    let hint = MembershipHint { index: Index(1_000), members };
    world.forge(1, 0, Message::MembershipHint(hint)).expect("a valid hint");
    world.run_for(2_000 * MS);
    assert_eq!(world.protocol(0).raft().confs().current_index(), members_index);
}

/// Otherwise a follower could name itself as its leader.
#[test]
fn messages_from_a_copy_of_the_own_log_are_rejected() {
    let mut world = World::with_spares(1);
    world.remove(0, 2);
    world.run_for(100 * MS);
    let (mut protocol, now) = (world.protocol(0).clone(), Time(world.now));
    let change = ConfChange::Add { name: "c".into(), address: neighbor(2, 0).address, voter: true };
    let ready = request(&mut protocol, change, now);
    let challenge = ready.messages.iter().find_map(|outgoing| match &outgoing.envelope.message {
        Message::Hello(hello) if outgoing.address.port() == 3 => Some(hello.challenge),
        _ => None,
    });
    let (to, term) = (protocol.raft().me(), protocol.raft().term());
    let from = NodeInstance { boot_id: BootId(7), ..to };
    let cluster = protocol.raft().hard_state().cluster.expect("a has a cluster");
    let envelope = |message| Envelope { cluster, from, to, message };
    let answer = challenge.expect("a challenges c");
    let hello = Hello { name: "c".into(), answer, ..Hello::default() };
    assert_eq!(protocol.receive(envelope(Message::Hello(hello)), now), Ok(()));
    let heartbeat = Heartbeat { term: term.next(), seq: 1, ..Heartbeat::default() };
    let result = protocol.receive(envelope(Message::Raft(RaftMessage::Heartbeat(heartbeat))), now);
    assert_eq!(result, Err(InputError::UnknownSender));
    assert!(protocol.raft().leads());
}

#[test]
fn messages_with_the_members_of_another_cluster_are_rejected() {
    let (foreign, malformed) = (InputError::ForeignCluster, StepError::Malformed.into());
    let (world, members) = cluster();
    let receive = |cluster, of_members| {
        let members = Membership { cluster: of_members, ..members.clone() };
        let (last_term, index) = (Term(9), Index(9));
        let record = Bootstrapped { first: true, members: members.clone() };
        let hint = MembershipHint { index, members: members.clone() };
        let log = LogSummary { last_term, last_index: index, members_index: index, members };
        [Message::Bootstrapped(record), Message::MembershipHint(hint), Message::NewerLog(log)].map(
            |message| {
                let envelope = Envelope { cluster, ..world.envelope(0, 1, message) };
                world.protocol(1).clone().receive(envelope, Time(world.now)).err()
            },
        )
    };
    let (own, other, none) = (members.cluster, ClusterId(5), ClusterId(0));
    assert_eq!(receive(own, own), [None; 3]);
    assert_eq!(receive(other, other), [Some(foreign); 3]);
    assert_eq!(receive(own, other), [malformed, malformed, foreign].map(Some));
    assert_eq!(receive(none, none), [malformed, malformed, foreign].map(Some));
}

/// A node never leaves a cluster that had a leader, so it must not join one by mistake.
#[test]
fn an_uninitialized_node_joins_only_a_cluster_that_exists_and_names_it() {
    let mut world = World::new(Plan::voters(3));
    world.start_nodes(0..2);
    world.run_for(100 * MS);
    assert_eq!(world.forge(0, 1, Message::Stopping), Err(StepError::Malformed.into()));
    let members = cluster().1.without("b");
    let cluster = members.cluster;
    let record = Message::Bootstrapped(Bootstrapped { first: true, members });
    let envelope = Envelope { cluster, ..world.envelope(0, 1, record) };
    let result = world.step(1, |protocol, now| protocol.receive(envelope, now));
    assert_eq!(result, Some(Err(InputError::WrongInstance)));
    assert_eq!(world.protocol(1).raft().hard_state().cluster, None);
}
