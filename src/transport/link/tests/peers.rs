//! Tests how a link reacts to the parts that a peer sends, and which long messages it repeats.

use super::*;
use crate::cluster::wire::message::{FetchChunkReply, Propose};
use crate::raft::message::InstallSnapshot;
use crate::transport::fragment::parity::{Parity, put_parity};
use crate::transport::fragment::{self, Fragment, FragmentAck};
use crate::transport::frame::{FrameWriter, Integrity};
use crate::transport::path;
use crate::types::snapshot::SnapshotMeta;

fn node_2() -> SocketAddr {
    address("10.0.0.2:1")
}

/// Passes a datagram from the address of node 2 to node 1. Returns the messages that it completes.
fn receive(transport: &mut Transport, from: NodeInstance, parts: &[Vec<u8>]) -> Vec<Message> {
    let header = Header { version: PROTOCOL_VERSION, cluster: CLUSTER, from, to: instance(1) };
    let mut writer = FrameWriter::new();
    writer.begin(&header, 60_000, Integrity::Checksum);
    assert!(parts.iter().all(|part| writer.push(part)));
    let mut frame = frame::open(writer.finish()).expect("a frame");
    let next = || transport.next_message(&mut frame, Some(node_2()), Time(0));
    std::iter::from_fn(next).map(|message| message.expect("a valid part")).collect()
}

/// Completes all datagrams to node 2, and returns the numbers that `select` finds in their parts.
fn sent(transport: &mut Transport, select: fn(DatagramPart<'_>) -> Option<u64>) -> Vec<u64> {
    let datagrams = finish(transport, node_2());
    let parts = datagrams.iter().flat_map(|datagram| frame::open(datagram).unwrap().parts);
    parts.filter_map(|part| select(decode_part(part, PROTOCOL_VERSION).unwrap())).collect()
}

fn message_id(part: DatagramPart<'_>) -> Option<u64> {
    let DatagramPart::Fragment(fragment) = part else { return None };
    (fragment.index == 0).then_some(fragment.id)
}

/// Returns the two fragments of a short append.
fn fragments_of(id: u64, message: &Message) -> [Vec<u8>; 2] {
    let mut whole = Vec::new();
    codec::encode_message(message, &mut whole);
    let total_bytes = whole.len() as u64;
    [(0, &whole[..300]), (1, &whole[300..])].map(|(index, bytes)| {
        let fragment = Fragment { id, order: 1, total_bytes, fragment_bytes: 300, index, bytes };
        let mut part = Vec::new();
        fragment::put_fragment(&fragment, &mut part);
        part
    })
}

/// Sends a message to node 2, which receives all of it. Returns whether it was sent in fragments.
fn transfer(transport: &mut Transport, message: &Message, now: Time) -> bool {
    transport.send(to_node_2(node_2(), message.clone()), now);
    let [id] = sent(transport, message_id)[..] else { return false };
    let ack = FragmentAck { id, number: id, newest_order: 0, prefix: 100, following: &[] };
    transport.links[0].fragment_sender.on_ack(now, &ack);
    true
}

fn proposal(length: usize) -> Message {
    let operations = vec![vec![b'x'; length].into()];
    Message::Propose(Propose { retry: false, operations })
}

fn queued_count(transport: &Transport) -> usize {
    QueueRoom::MAX.messages - transport.links[0].fragment_sender.room().messages
}

#[test]
fn a_flood_of_probes_gets_few_answers() {
    let mut transport = transport("10.0.0.1:1");
    let mut probes = vec![Vec::new(); 1_000];
    probes.iter_mut().zip(0..).for_each(|(part, number)| path::put_probe(number, 0, part));
    receive(&mut transport, instance(2), &probes);
    let answers = sent(&mut transport, |part| match part {
        DatagramPart::ProbeAnswer(answer) => Some(answer.number),
        _ => None,
    });
    assert_eq!(answers, Vec::from_iter(0..MAX_PROBE_ANSWERS as u64));
}

/// Pitfall wrong-reassembly: after a restart, a node uses the same message ids again.
#[test]
fn fragments_of_a_restarted_peer_are_not_mixed_with_earlier_ones() {
    let mut transport = transport("10.0.0.1:1");
    assert_eq!(receive(&mut transport, instance(2), &fragments_of(1, &append(1, 400))).len(), 1);
    receive(&mut transport, instance(2), &fragments_of(2, &append(2, 400))[..1]);
    let restarted = NodeInstance { boot_id: BootId(9), ..instance(2) };
    for (id, message) in [(1, append(3, 400)), (2, append(4, 400))] {
        assert_eq!(receive(&mut transport, restarted, &fragments_of(id, &message)), [message]);
    }
}

#[test]
fn a_parity_completes_a_message() {
    let mut transport = transport("10.0.0.1:1");
    let (mut bytes, mut parity) = (Vec::new(), Vec::new());
    codec::encode_message(&append(1, 400), &mut bytes);
    (300..bytes.len()).for_each(|at| bytes[at - 300] ^= bytes[at]);
    put_parity(&Parity { id: 1, group: 0, bytes: &bytes[..300] }, &mut parity);
    receive(&mut transport, instance(2), &fragments_of(1, &append(1, 400))[..1]);
    finish(&mut transport, node_2());
    assert_eq!(receive(&mut transport, instance(2), &[parity]), [append(1, 400)]);
    assert_eq!(finish(&mut transport, node_2()).len(), 1, "the message is acknowledged");
}

#[test]
fn an_incomplete_message_is_dropped_at_the_deadline() {
    let mut transport = transport("10.0.0.1:1");
    receive(&mut transport, instance(2), &fragments_of(1, &append(1, 400))[..1]);
    assert!(transport.stored_bytes().eq([(300, 0)]));
    transport.tick(transport.deadline());
    assert!(transport.stored_bytes().eq([(0, 0)]));
}

/// The peer ignores messages and acknowledgements with numbers that it has seen.
#[test]
fn numbers_continue_after_a_link_was_removed() {
    let mut transport = transport("10.0.0.1:1");
    let mut numbers = Vec::new();
    for id in 1..=6 {
        receive(&mut transport, instance(2), &fragments_of(id, &append(1, 400)));
        numbers.extend(sent(&mut transport, |part| match part {
            DatagramPart::FragmentAck(ack) => Some(ack.number),
            _ => None,
        }));
        if id == 5 {
            transport.finish(CLUSTER, [].into_iter(), Time(0), &mut Vec::new());
            assert_eq!(transport.take_path_events().last(), Some(&PathEvent::Removed(node_2())));
            assert!(transport.links.is_empty());
        }
    }
    assert!(numbers.len() >= 6 && numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
}

/// The reply may still be in transit. Only a rejection shows that the append is needed again.
#[test]
fn a_long_append_is_not_repeated_shortly_after_its_arrival() {
    let mut transport = transport("10.0.0.1:1");
    let message = append(1, 3_000);
    let is_sent = [0, 199_999, 200_000].map(|now| transfer(&mut transport, &message, Time(now)));
    assert_eq!(is_sent, [true, false, true]);
    let (prev_log_index, hint_index, hint_term) = (Index(1), Index(0), Term(0));
    let mismatch = AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term };
    let reply = AppendEntriesReply { term: Term(1), seq: 1, outcome: mismatch };
    let rejection = Message::Raft(RaftMessage::AppendEntriesReply(reply));
    for (reply, is_repeated) in [(Message::Stopping, false), (rejection, true)] {
        let mut part = Vec::new();
        codec::encode_message(&reply, &mut part);
        receive(&mut transport, instance(2), &[part]);
        assert_eq!(transfer(&mut transport, &message, Time(200_000)), is_repeated);
    }
}

/// The leader may have had no room for the first one.
#[test]
fn only_a_short_proposal_is_repeated_shortly_after_its_arrival() {
    for (length, is_repeated) in [(10, true), (MIN_LONG_MESSAGE_BYTES.get(), false)] {
        let mut transport = transport("10.0.0.1:1");
        assert!(transfer(&mut transport, &proposal(length), Time(0)));
        assert_eq!(transfer(&mut transport, &proposal(length), Time(1)), is_repeated);
    }
}

#[test]
fn only_a_chunk_with_the_same_offset_is_a_repetition() {
    let mut transport = transport("10.0.0.1:1");
    let id = SnapshotMeta { index: Index(9), term: Term(1), length: 6_000, checksum: 0 };
    for (seq, offset) in [(1, 0), (2, 0), (3, 3_000)] {
        let data = vec![0; 3_000].into();
        let chunk = InstallSnapshot { term: Term(1), seq, id, offset, data };
        let passed_on = FetchChunkReply { follower: NodeId(3), chunk: chunk.clone() };
        for message in
            [RaftMessage::InstallSnapshot(chunk).into(), Message::FetchChunkReply(passed_on)]
        {
            transport.send(to_node_2(node_2(), message), Time(0));
        }
    }
    assert_eq!(queued_count(&transport), 4);
}

#[test]
fn only_proposals_for_a_previous_leader_are_dropped() {
    let mut transport = transport("10.0.0.1:1");
    for message in [proposal(10), append(1, 3_000)] {
        transport.send(to_node_2(node_2(), message), Time(7));
    }
    let oldest_at = |transport: &Transport| transport.proposal_queue(node_2(), Time(8)).oldest_at;
    transport.drop_proposals(Some(node_2()));
    assert_eq!((queued_count(&transport), oldest_at(&transport)), (2, Some(Time(7))));
    transport.drop_proposals(Some(address("10.0.0.3:1")));
    assert_eq!((queued_count(&transport), oldest_at(&transport)), (1, None));
}

/// Otherwise, heartbeats and votes would wait for the congestion window.
#[test]
fn only_messages_without_client_data_overtake_waiting_fragments() {
    let mut transport = transport("10.0.0.1:1");
    for (message, count) in [(append(1, 100_000), 1), (Message::Stopping, 1), (append(2, 10), 2)] {
        transport.send(to_node_2(node_2(), message), Time(0));
        assert_eq!(queued_count(&transport), count);
    }
}
