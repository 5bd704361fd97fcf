//! Links keep the messages of different addresses and node instances apart.

use super::*;
use crate::transport::PartError;
use crate::transport::frame::{FrameWriter, Integrity};
use crate::transport::path::put_probe;

/// Delivers only the first datagram of a message.
fn send_partly(pair: &mut Pair, message: &[u8]) {
    pair.send(message);
    let batches = pair.take_batches(0);
    let (_, first) = datagrams(&batches).next().expect("a datagram");
    pair.deliver(1, first.to_vec());
}

/// A node that has moved is the same instance. If a message id were used again, it would ignore
/// the message, or mix it with another one.
#[test]
fn messages_are_not_mixed_if_a_peer_moves_and_returns() {
    let mut pair = Pair::new(1);
    for (number, site) in [1, 2, 1, 3].into_iter().enumerate() {
        pair.addresses[1] = address(site);
        pair.send(&message(number, 3_000));
        pair.run_until_idle(SECOND);
        assert!(pair.received == [message(number, 3_000)], "move {number}");
        pair.received.clear();
        send_partly(&mut pair, &message(100, 3_000));
        pair.now += SECOND;
    }
}

#[test]
fn the_messages_of_a_restarted_sender_are_not_mixed_with_earlier_ones() {
    let mut pair = Pair::new(1);
    send_partly(&mut pair, &message(0, 3_000));
    pair.instances[0].boot_id = BootId(2);
    pair.nodes[0] = transport(pair.instances[0], 0, 8 << 20);
    pair.send(&message(1, 3_000));
    pair.run_until_idle(SECOND);
    assert!(pair.received == [message(1, 3_000)]);
}

#[test]
fn messages_to_an_address_that_the_peer_has_left_are_dropped() {
    let mut pair = Pair::new(1);
    pair.send(&message(0, 100_000));
    let mut batches = Vec::new();
    pair.nodes[0].finish(CLUSTER, [(address(1), None)].into_iter(), Time(0), &mut batches);
    assert!(batches.is_empty());
    assert_eq!(pair.queue().oldest_at, None);
}

#[test]
fn fragments_of_an_unverified_sender_take_no_memory() {
    let mut pair = Pair::new(1);
    pair.send(&message(0, 3_000));
    let batches = pair.take_batches(0);
    let mut datagram = datagrams(&batches).next().expect("a datagram").1.to_vec();
    let mut frame = pair.nodes[1].open(&mut datagram, []).expect("a frame");
    let result = pair.nodes[1].next_message(&mut frame, None, Time(0));
    assert_eq!(result, Some(Err(PartError::UnverifiedSender)));
    assert_eq!(pair.nodes[1].stored_bytes().count(), 0);
}

/// A former member had the same address, and is still a verified peer. It would not answer.
#[test]
fn probes_are_sent_to_the_receiver_of_long_datagrams() {
    let mut pair = Pair::new(1);
    pair.send(&message(0, 1_000));
    let peers = [(address(1), Some(instance(2))), (address(1), Some(instance(1)))];
    let mut batches = Vec::new();
    for now in [0, 5 * SECOND] {
        pair.nodes[0].finish(CLUSTER, peers.into_iter(), Time(now), &mut batches);
    }
    let sent = || datagrams(&batches).map(|(_, datagram)| datagram);
    assert!(sent().all(|datagram| open(datagram).expect("a frame").header.to == instance(1)));
    let probes = sent().flat_map(parts).filter(|part| matches!(part, DatagramPart::Probe(_)));
    assert!(probes.count() > 1, "only the mark in the long datagram");
}

/// The system forwards or drops the datagrams of a batch together.
#[test]
fn each_probe_is_sent_in_a_batch_of_its_own() {
    let mut pair = Pair::new(1);
    pair.send(&message(0, 1_000));
    pair.take_batches(0);
    pair.now = 60 * MILLISECOND;
    let batches = pair.take_batches(0);
    assert!(batches.len() > 1 && batches.iter().all(|batch| batch.len() == 1), "{batches:?}");
}

#[test]
fn a_flood_of_probes_gets_a_limited_number_of_answers() {
    let mut pair = Pair::new(1);
    for number in 0..1_000 {
        let (mut frame, mut probe) = (FrameWriter::new(), Vec::new());
        put_probe(number, 8, &mut probe);
        frame.begin(&pair.header(), DATAGRAM_BYTES, Integrity::Checksum);
        assert!(frame.push(&probe));
        pair.deliver(1, frame.finish().to_vec());
    }
    let batches = pair.take_batches(1);
    assert_eq!(datagrams(&batches).flat_map(|(_, datagram)| parts(datagram)).count(), 16);
}

#[test]
fn only_a_congested_link_repeats_an_unordered_message() {
    let copies = [(false, true), (true, false), (true, true)].map(|(has_losses, repeat)| {
        let mut pair = Pair::new(1);
        pair.uplink = Bottleneck::new(1_000_000, u64::MAX);
        pair.faults.loss_permille = if has_losses { 100 } else { 0 };
        pair.send(&message(0, 1_000_000));
        pair.run_for(100 * MILLISECOND);
        pair.faults.loss_permille = 0;
        pair.run_for(100 * MILLISECOND);
        let (header, now) = (pair.header(), Time(pair.now));
        pair.nodes[0].send_unordered(address(1), header, &message(1, 10), repeat, now);
        pair.run_for(100 * MILLISECOND);
        pair.received.len()
    });
    assert_eq!(copies, [1, 1, 2]);
}
