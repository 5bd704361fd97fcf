//! Nodes that keep their log in memory: a flush completes its own write and releases the messages
//! that wait for it.

use super::world::{Plan, World};
use crate::cluster::Cluster;
use crate::cluster::wire::message::{Envelope, Message};
use crate::cluster::wire::outbox::{OutboundMessage, Ready};
use crate::raft::message::{AppendEntries, AppendOutcome, RaftMessage, RequestVote};
use crate::types::ids::{Index, Time};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::rng::Seed;

/// Returns the messages that a flush releases, and the first index of the log that has changed.
fn flushed(protocol: &mut Cluster, now: Time) -> (Vec<Message>, Option<Index>) {
    let mut ready = Ready::default();
    let first = protocol.flush_in_memory(now, &mut ready);
    let message = |outgoing: OutboundMessage| outgoing.envelope.message;
    (ready.messages.into_iter().map(message).collect(), first)
}

fn deliver(world: &World, from: usize, message: Message, protocol: &mut Cluster, now: Time) {
    let sender = world.protocol(from);
    let cluster = sender.raft().hard_state().cluster.expect("it belongs to a cluster");
    let envelope =
        Envelope { cluster, from: sender.raft().me(), to: protocol.raft().me(), message };
    protocol.receive(envelope, now).expect("it is taken");
}

#[test]
fn entries_are_acknowledged_by_the_flush_that_writes_them() {
    let (world, leader) = World::bootstrapped(Plan::voters(3));
    let follower = (leader + 1) % 3;
    let (mut protocol, now) = (world.protocol(follower).clone(), world.clock(follower));
    let (term, last) = (protocol.raft().term(), protocol.raft().log().last_index());
    let entry = || LogEntry { term, payload: Payload::Client("x".into()) };
    let append = AppendEntries {
        term,
        seq: 1,
        prev_log_index: last,
        prev_log_term: protocol.raft().log().last_term(),
        leader_commit: protocol.raft().commit_index(),
        entries: vec![entry(), entry()].into(),
    };
    deliver(&world, leader, Message::Raft(RaftMessage::AppendEntries(append)), &mut protocol, now);
    let end = last.next().next();
    let (sends, first) = flushed(&mut protocol, now);
    let [Message::Raft(RaftMessage::AppendEntriesReply(reply))] = &sends[..] else {
        panic!("{sends:?}")
    };
    assert_eq!(
        (&reply.outcome, first),
        (&AppendOutcome::Matched { index: end }, Some(last.next()))
    );
    assert_eq!(flushed(&mut protocol, now), (vec![], None), "the second flush has nothing to send");
}

/// A flush stores the term and the vote before it releases the reply.
#[test]
fn a_vote_is_sent_by_the_flush_that_writes_it() {
    let (world, leader) = World::bootstrapped(Plan::voters(3));
    let (candidate, voter) = ((leader + 1) % 3, (leader + 2) % 3);
    let (mut protocol, now) = (world.protocol(voter).clone(), world.clock(voter));
    let log = protocol.raft().log();
    let ask = RequestVote {
        term: protocol.raft().term().next(),
        last_log_index: log.last_index(),
        last_log_term: log.last_term(),
        leadership_transfer: true,
    };
    deliver(&world, candidate, Message::Raft(RaftMessage::RequestVote(ask)), &mut protocol, now);
    let (sends, first) = flushed(&mut protocol, now);
    let [Message::Raft(RaftMessage::RequestVoteReply(reply))] = &sends[..] else {
        panic!("{sends:?}")
    };
    assert!(reply.granted && first.is_none());
}

/// A single node becomes the leader with its own vote and commits with its own log. Each of the two
/// steps needs a write.
#[test]
fn a_single_node_is_elected_and_commits_in_one_flush() {
    let (world, _) = World::bootstrapped(Plan::voters(1));
    let saved = world.protocol(0).clone().into_saved();
    let (config, boot_id) =
        (world.protocol(0).cx().config.clone(), world.protocol(0).raft().me().boot_id);
    let mut protocol = Cluster::new(config, saved, boot_id, Seed::default(), Time(0));
    let due = protocol.deadline();
    protocol.tick(due);
    let last = protocol.raft().log().last_index();
    let (_, first) = flushed(&mut protocol, due);
    assert!(protocol.raft().leads() && first == Some(last.next()));
    assert_eq!(protocol.raft().applicable(), protocol.raft().log().last_index());
    assert!(protocol.deadline() > due, "nothing is left to do");
}
