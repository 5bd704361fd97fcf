//! Tests a sender and a receiver of fragments together, in virtual time.

mod late;
mod limits;
mod losses;
mod parities;
mod random;
mod round_trips;
mod world;

use bytes::Bytes;

use crate::transport::fragment::queue_room::MAX_QUEUE;
use crate::transport::fragment::receiver::{MAX_MESSAGES, MAX_TO_ACKNOWLEDGE, MIN_BUFFER_BYTES};
use crate::transport::fragment::*;
use crate::transport::frame::{LOOPBACK_DATAGRAM, part_limit};
use crate::types::encoding::DecodeError;
use crate::types::encoding::reader::put_varint;
use crate::types::ids::Time;

use self::world::{FragmentLink, clean, faults, message, parts_of};

const SECOND_US: u64 = 1_000_000;
const TIMEOUT_US: u64 = 10 * SECOND_US;
const MIB: usize = 1 << 20;

fn first_fragment(id: u64, total_bytes: u64, bytes: &[u8]) -> Fragment<'_> {
    Fragment { id, order: 1, total_bytes, fragment_bytes: bytes.len() as u64, index: 0, bytes }
}

/// Pitfall: wrong-reassembly.
#[test]
fn a_large_message_arrives_through_a_bad_network() {
    let faults = faults(20, 10, (2_000, 8_000));
    for seed in 1..=20 {
        let mut world = FragmentLink::new(part_limit(1_400), 2 * MIB, faults.clone(), seed);
        let sent = message(1, MIB);
        assert!(world.outgoing.push(7, sent.clone()));
        let took_us = world.run();
        assert_eq!(world.delivered, [sent], "seed {seed}");
        // Each fragment needs 1.25 transmissions on average. Late fragments, and fragments whose
        // acknowledgement is lost, are also sent again.
        let fragments = MIB.div_ceil(1_330) as u64;
        assert!(
            world.sent < 2 * fragments,
            "{} transmissions of {fragments} fragments, seed {seed}",
            world.sent
        );
        assert!(took_us < 6 * SECOND_US, "{took_us} us, seed {seed}");
    }
}

#[test]
fn a_large_message_arrives_quickly_when_few_fragments_are_lost() {
    let faults = faults(1, 0, (500, 600));
    for seed in 1..=20 {
        let mut world = FragmentLink::new(part_limit(1_400), 2 * MIB, faults.clone(), seed);
        assert!(world.outgoing.push(7, message(1, MIB)));
        let took_us = world.run();
        assert_eq!(world.delivered.len(), 1);
        assert!(took_us < SECOND_US / 20, "{took_us} us, seed {seed}");
        assert!(world.sent < 830, "{} transmissions, seed {seed}", world.sent);
    }
}

/// Pitfall: wrong-reassembly.
#[test]
fn a_large_message_arrives_when_half_of_its_fragments_are_lost() {
    let faults = faults(50, 0, (500, 1_000));
    for seed in 1..=10 {
        let mut world = FragmentLink::new(part_limit(1_400), MIB, faults.clone(), seed);
        let sent = message(1, MIB / 4);
        assert!(world.outgoing.push(7, sent.clone()));
        world.run();
        assert_eq!(world.delivered, [sent], "seed {seed}");
    }
}

/// Pitfall: wrong-reassembly.
#[test]
fn many_messages_arrive_once_each() {
    let faults = faults(10, 30, (100, 3_000));
    for (seed, part_bytes) in [(1, 1_348), (2, 1_348), (3, 59_947), (4, 59_947), (5, 400)] {
        let mut world = FragmentLink::new(part_bytes, 8 * MIB, faults.clone(), seed);
        let mut sent: Vec<Bytes> =
            (1..=40).map(|number| message(number, 1 + usize::from(number) * 2_000)).collect();
        for bytes in &sent {
            assert!(world.outgoing.push(1, bytes.clone()));
        }
        world.run();
        // Late copies of fragments must not deliver a message again.
        while !world.in_transit.is_empty() {
            world.step();
        }
        world.delivered.sort();
        sent.sort();
        assert_eq!(world.delivered, sent, "seed {seed}");
        assert_eq!(world.incoming.stored_bytes(), 0);
    }
}

#[test]
fn nothing_is_sent_twice_without_losses() {
    for part_bytes in [1_348, 59_947] {
        // All of these round trips, up to 40 ms, are shorter than the first timeout.
        for delay_us in [20, 5_000, 20_000] {
            let clean = faults(0, 0, (delay_us, delay_us));
            let mut world = FragmentLink::new(part_bytes, 4 * MIB, clean, 1);
            for number in 0..3 {
                assert!(world.outgoing.push(number, message(number as u8, MIB)));
            }
            world.run();
            assert_eq!(world.delivered.len(), 3);
            let fragment_bytes = part_bytes - 1 - 1 - 8 - 3 - 3 - 2;
            assert!(world.sent <= 3 * MIB.div_ceil(fragment_bytes) as u64);
        }
    }
}

/// The first timeout is shorter than the round trip, so the first fragments are sent again. Later
/// fragments must be sent only once, and the window must not be reduced.
#[test]
fn a_long_path_is_not_taken_for_a_bad_one() {
    let long = faults(0, 0, (50_000, 50_000));
    let mut world = FragmentLink::new(part_limit(1_400), 4 * MIB, long, 1);
    assert!(world.outgoing.push(1, message(1, 10_000)));
    world.run();
    world.outgoing.set_first_round_trip(100_000);
    world.sent = 0;
    for _ in 0..10 {
        assert!(world.outgoing.push(1, message(1, 100_000)));
        world.run();
    }
    assert_eq!(world.sent, 10 * 100_000_u64.div_ceil(1_311));
    assert!(world.outgoing.push(1, message(1, 100_000)));
    let took_us = world.run();
    assert!(took_us < 120_000, "{took_us} us");
}

/// Without losses, only the congestion window limits the fragments in flight. It grows to 2 MiB,
/// also if the message was split before it was known that the path supports longer datagrams.
#[test]
fn one_long_message_uses_the_whole_window() {
    for later_datagram_bytes in [1_400, 8_900] {
        let long = faults(0, 0, (50_000, 50_000));
        let mut world = FragmentLink::new(part_limit(1_400), 16 * MIB, long, 1);
        world.outgoing.set_first_round_trip(100_000);
        world.outgoing.set_peer_buffer(8 * MIB);
        assert!(world.outgoing.push(1, message(1, 16 * MIB)));
        world.outgoing.set_part_bytes(part_limit(later_datagram_bytes));
        let took_us = world.run();
        assert!(took_us < 2 * SECOND_US, "{took_us} us, {later_datagram_bytes} bytes");
    }
}

/// The path supports longer datagrams for a while. The first message still has short fragments, and
/// the second one has long fragments.
#[test]
fn only_fragments_that_no_longer_fit_are_sent_again() {
    let mut link = FragmentLink::new(426, 2 * MIB, clean(), 1);
    let sent = [message(1, MIB), message(2, 10_000)];
    assert!(link.outgoing.push(1, sent[0].clone()));
    link.outgoing.set_part_bytes(1_366);
    assert!(link.outgoing.push(2, sent[1].clone()));
    while link.sent < 2_300 {
        link.step();
    }
    link.outgoing.set_part_bytes(426);
    link.outgoing.check_bounds();
    link.run();
    assert_eq!(link.delivered, sent);
    let fragments = (MIB + 10_000).div_ceil(400) as u64;
    assert!(link.sent <= fragments, "{} transmissions of {fragments} fragments", link.sent);
}

#[test]
fn fragments_fill_the_datagram() {
    for capacity in [1_400, LOOPBACK_DATAGRAM] {
        let limit = part_limit(capacity);
        let parts = parts_of(&mut FragmentSender::new(limit, MIB, TIMEOUT_US), message(1, MIB));
        assert!(parts.iter().all(|part| part.len() <= limit));
        // Each fragment has room for longer numbers.
        assert!(parts[..parts.len() - 1].iter().all(|part| part.len() + 11 >= limit));
    }
}

#[test]
fn a_window_on_loopback_fits_into_the_buffer_of_the_peer() {
    for (buffer_bytes, datagrams) in [(None, 5), (Some(200_000), 2)] {
        let mut outgoing = FragmentSender::new(part_limit(LOOPBACK_DATAGRAM), 4 * MIB, TIMEOUT_US);
        if let Some(bytes) = buffer_bytes {
            outgoing.set_peer_buffer(bytes);
        }
        assert!(outgoing.push(1, message(1, 2 * MIB)));
        let mut sent = 0;
        for _ in 0..3 {
            outgoing.poll(Time(1), &mut |_| sent += 1);
        }
        assert_eq!(sent, datagrams);
    }
}

#[test]
fn has_tag_until_the_message_has_arrived() {
    let mut world = FragmentLink::new(1_348, MIB, clean(), 1);
    assert!(world.outgoing.push(41, message(1, 10_000)));
    assert!(world.outgoing.push(42, message(2, 100_000)));
    while world.delivered.is_empty() {
        assert!(world.outgoing.has_tag(41));
        world.step();
    }
    world.run();
    assert!(!world.outgoing.has_tag(41) && !world.outgoing.has_tag(42));
}

#[test]
fn messages_to_an_unreachable_peer_are_given_up() {
    let faults = faults(100, 0, (100, 100));
    let mut world = FragmentLink::new(part_limit(LOOPBACK_DATAGRAM), 64 * MIB, faults, 1);
    for number in 0..10 {
        assert!(world.outgoing.push(number, message(1, 2 * MIB)));
    }
    let took_us = world.run();
    assert_eq!(took_us, TIMEOUT_US);
    assert_eq!(world.outgoing.given_up(), 10);
    // Two fragments per 200 ms, after the first window.
    assert!(world.sent < 200, "{} transmissions to an unreachable peer", world.sent);
}

/// In the middle of a message, one side discards its state, because it considers the other one
/// gone. The other side does not notice this.
#[test]
fn transfers_continue_after_one_side_was_cleared() {
    for (clears_outgoing, seed) in [(true, 1), (false, 2)] {
        let mut world = FragmentLink::new(1_348, MIB, clean(), seed);
        assert!(world.outgoing.push(1, message(1, 100_000)));
        world.run();
        assert!(world.outgoing.push(1, message(2, 300_000)));
        for _ in 0..3 {
            world.step();
        }
        assert!(world.incoming.stored_bytes() > 0 && world.delivered.len() == 1);
        if clears_outgoing {
            world.outgoing.clear();
        } else {
            world.incoming.clear();
            assert_eq!(world.incoming.stored_bytes(), 0);
        }
        let sent = message(3, 200_000);
        assert!(world.outgoing.push(1, sent.clone()));
        let took_us = world.run();
        assert_eq!(world.delivered.len(), if clears_outgoing { 2 } else { 3 });
        assert_eq!(world.delivered.last(), Some(&sent));
        assert!(took_us < SECOND_US, "{took_us} us");
        assert_eq!(world.outgoing.given_up(), 0);
    }
}

#[test]
fn a_transfer_continues_after_an_interruption() {
    let mut world = FragmentLink::new(1_348, MIB, clean(), 1);
    let sent = message(1, 200_000);
    assert!(world.outgoing.push(1, sent.clone()));
    for _ in 0..3 {
        world.step();
    }
    world.faults.loss_permille = 1_000;
    while world.now < Time(6 * SECOND_US) {
        world.step();
    }
    world.faults.loss_permille = 0;
    let took_us = world.run();
    assert_eq!(world.delivered, [sent]);
    assert!(took_us < SECOND_US, "{took_us} us");
}

/// Pitfall wrong-reassembly: a receiver with too many incomplete messages drops one. It reports
/// which fragments it still has, and the sender repeats the others.
#[test]
fn a_message_that_the_receiver_dropped_is_sent_again() {
    let mut world = FragmentLink::new(1_348, MIB, clean(), 1);
    let sent = message(1, MIB / 2);
    assert!(world.outgoing.push(1, sent.clone()));
    for round in 0..4 {
        for _ in 0..4 {
            world.step();
        }
        // Fragments of many other messages arrive, so the receiver drops this message.
        world.now = world.now.plus(1);
        for id in 0..MAX_MESSAGES as u64 {
            let flood = first_fragment(1_000 * (1 + round) + id, 1_000, &[0; 300]);
            world.incoming.on_fragment(world.now, &flood).unwrap();
        }
    }
    assert!(world.delivered.is_empty() && world.incoming.evicted() > 4);
    world.run();
    assert_eq!(world.delivered, [sent]);
}

/// Found by a review: the second transfer was given up before it got as far as the first one.
#[test]
fn a_slow_transfer_that_starts_over_is_not_given_up() {
    let mut world = FragmentLink::new(1_348, MIB, faults(0, 0, (50_000, 50_000)), 1);
    world.outgoing.set_peer_buffer(1);
    assert!(world.outgoing.push(1, message(1, MIB)));
    let restarts_at = world.now.plus(2 * TIMEOUT_US);
    while world.now < restarts_at {
        assert!(world.step(), "the transfer is too fast");
    }
    world.incoming.clear();
    world.run();
    assert_eq!(world.delivered.len(), 1);
}

/// The first fragment is late, and the receiver has dropped two later ones. These two are sent
/// again as soon as an acknowledgement shows this.
#[test]
fn fragments_that_the_receiver_dropped_are_sent_again() {
    let mut outgoing = FragmentSender::new(1_348, MIB, TIMEOUT_US);
    assert!(outgoing.push(1, message(1, 5_000)));
    let sent = |outgoing: &mut FragmentSender, now| {
        let mut indexes = Vec::new();
        outgoing.poll(now, &mut |part| indexes.push(decode_fragment(part).unwrap().index));
        indexes
    };
    assert_eq!(sent(&mut outgoing, Time(0)), [0, 1, 2, 3]);
    let ack = FragmentAck { id: 1, number: 1, newest_order: 4, prefix: 0, following: &[0b111] };
    outgoing.on_ack(Time(40_000), &ack);
    assert!(sent(&mut outgoing, Time(40_000)).is_empty());
    outgoing.on_ack(Time(41_000), &FragmentAck { number: 2, following: &[0b010], ..ack });
    assert_eq!(sent(&mut outgoing, Time(41_000)), [1, 3]);
    // A late, outdated acknowledgement changes nothing.
    outgoing.on_ack(Time(42_000), &FragmentAck { following: &[], ..ack });
    assert!(sent(&mut outgoing, Time(42_000)).is_empty());
}

/// Found by fuzzing: the receiver dropped a message, then received its middle, and then its
/// beginning. It had more fragments than the sender had sent since the drop. The sender ignored its
/// acknowledgements as invalid and finally gave up the message.
#[test]
fn acknowledgements_after_a_drop_may_exceed_the_repeated_fragments() {
    let mut outgoing = FragmentSender::new(400, MIB, TIMEOUT_US);
    let mut incoming = FragmentReceiver::new(MIB, TIMEOUT_US);
    let sent = message(1, 4_300);
    assert!(outgoing.push(1, sent.clone()));
    let fragments = |outgoing: &mut FragmentSender, now| {
        let mut parts = Vec::new();
        outgoing.poll(now, &mut |part| parts.push(part.to_vec()));
        parts
    };
    let acknowledge = |incoming: &mut FragmentReceiver, outgoing: &mut FragmentSender, now| {
        incoming.poll_acks(&mut |part| outgoing.on_ack(now, &decode_ack(part).unwrap()));
    };
    let all = fragments(&mut outgoing, Time(0));
    assert_eq!(all.len(), 10);
    incoming.on_fragment(Time(1), &decode_fragment(&all[0]).unwrap()).unwrap();
    acknowledge(&mut incoming, &mut outgoing, Time(1));
    // The other fragments are late. After some unanswered probes, the window has its minimum size.
    let mut now = Time(1);
    while fragments(&mut outgoing, now).len() != 2 {
        now = outgoing.deadline().unwrap();
    }
    incoming.clear();
    for part in &all[1..] {
        incoming.on_fragment(now, &decode_fragment(part).unwrap()).unwrap();
    }
    acknowledge(&mut incoming, &mut outgoing, now);
    let mut delivered = Vec::new();
    while !outgoing.is_empty() && now < Time(SECOND_US) {
        for part in fragments(&mut outgoing, now) {
            delivered.extend(incoming.on_fragment(now, &decode_fragment(&part).unwrap()).unwrap());
        }
        acknowledge(&mut incoming, &mut outgoing, now);
        now = now.plus(1_000);
    }
    assert!(delivered == [sent] && outgoing.is_empty(), "the message was not acknowledged");
}

/// Found by a benchmark: several acknowledgements often arrive together, and only the first one
/// enlarged the window. Other senders on the same path then got most of it.
#[test]
fn each_acknowledgement_enlarges_the_window() {
    let mut outgoing = FragmentSender::new(1_378, 40 * MIB, TIMEOUT_US);
    (0..4).for_each(|number| assert!(outgoing.push(number, message(1, 5_000))));
    outgoing.push(4, message(1, 500_000));
    let count = |outgoing: &mut FragmentSender, now| {
        let mut sent = 0;
        outgoing.poll(now, &mut |_| sent += 1);
        sent
    };
    assert_eq!(count(&mut outgoing, Time(0)), 10);
    for (id, newest_order) in [(1, 4), (2, 8)] {
        let ack = FragmentAck { id, number: id, newest_order, prefix: 4, following: &[] };
        outgoing.on_ack(Time(1_000), &ack);
    }
    // Eight fragments have arrived, and the window has grown by eight.
    assert_eq!(count(&mut outgoing, Time(1_000)), 16);
}

/// Found by a benchmark: on a busy machine, a node may not run for some milliseconds. Everything in
/// flight was taken for lost, sent again, and the window was reduced.
#[test]
fn a_pause_of_the_receiver_is_not_taken_for_a_loss() {
    let pause_us = 50_000;
    let mut link = FragmentLink::new(1_378, 40 * MIB, clean(), 1);
    (0..20).for_each(|number| assert!(link.outgoing.push(number, message(1, 500_000))));
    while link.delivered.len() < 10 {
        link.step();
    }
    // Everything that is in flight now, or sent during the pause, arrives after it.
    let resumes_at = link.now.plus(pause_us);
    for ((at, order), part) in std::mem::take(&mut link.in_transit) {
        link.in_transit.insert((at.plus(pause_us), order), part);
    }
    link.faults = faults(0, 0, (pause_us, pause_us));
    while link.now < resumes_at {
        link.step();
    }
    link.faults = clean();
    let took_us = link.run();
    assert!(took_us < 40_000, "{took_us} us after the pause");
    let least = 20 * 500_000_u64.div_ceil(1_378 - 20);
    assert!(link.sent < least + 5, "{} fragments instead of {least}", link.sent);
}

#[test]
fn inconsistent_fragments_are_rejected() {
    let mut incoming = FragmentReceiver::new(10_000, TIMEOUT_US);
    incoming.on_fragment(Time(1), &first_fragment(1, 900, &[1; 300])).unwrap();
    let other_total = Fragment { index: 1, ..first_fragment(1, 800, &[2; 300]) };
    assert_eq!(incoming.on_fragment(Time(2), &other_total), Err(DecodeError::Malformed));
    let other_length = Fragment { index: 1, ..first_fragment(1, 900, &[2; 301]) };
    assert_eq!(incoming.on_fragment(Time(2), &other_length), Err(DecodeError::Malformed));
    for index in [2, 1] {
        let bytes = [index as u8 + 1; 300];
        let fragment = Fragment { index, ..first_fragment(1, 900, &bytes) };
        let taken = incoming.on_fragment(Time(3), &fragment).unwrap();
        assert_eq!(taken.is_some(), index == 1);
        if let Some(bytes) = taken {
            assert_eq!(bytes, [[1; 300], [2; 300], [3; 300]].concat());
        }
    }
}

#[test]
fn repeated_fragments_of_a_completed_message_are_only_acknowledged() {
    let mut incoming = FragmentReceiver::new(10_000, TIMEOUT_US);
    let fragment = first_fragment(5, 300, &[1; 300]);
    let acks = |incoming: &mut FragmentReceiver| {
        let mut acks = Vec::new();
        incoming.poll_acks(&mut |part| acks.push(part.to_vec()));
        acks
    };
    assert_eq!(incoming.on_fragment(Time(1), &fragment).unwrap().unwrap(), [1; 300][..]);
    let first = FragmentAck { id: 5, number: 1, newest_order: 1, prefix: 1, following: &[] };
    assert_eq!(decode_ack(&acks(&mut incoming)[0]), Ok(first));
    assert!(acks(&mut incoming).is_empty());
    let again = Fragment { order: 7, ..fragment };
    assert_eq!(incoming.on_fragment(Time(2), &again), Ok(None));
    let second = FragmentAck { number: 2, newest_order: 7, ..first };
    assert_eq!(decode_ack(&acks(&mut incoming)[0]), Ok(second));
}

/// The computer is suspended while fragments are in transit. This is no property of the path, so
/// lost fragments are still repeated quickly. Found by the simulator, which changes clocks: a node
/// received no long entries for many seconds.
#[test]
fn fragments_are_repeated_quickly_after_a_suspension() {
    // After half an hour, a message that is polled first would be given up.
    for (suspended_us, polls_first) in
        [(SECOND_US, false), (SECOND_US, true), (4_900_000, false), (1_800 * SECOND_US, false)]
    {
        let mut outgoing = FragmentSender::new(part_limit(1_400), MIB, TIMEOUT_US);
        let mut incoming = FragmentReceiver::new(MIB, TIMEOUT_US);
        assert!(outgoing.push(7, message(1, 5_000)));
        let mut parts = Vec::new();
        outgoing.poll(Time(1), &mut |part| parts.push(part.to_vec()));
        let resumed_at = Time(suspended_us);
        if polls_first {
            outgoing.poll(resumed_at, &mut |_| {});
        }
        // Only the first fragment arrives.
        incoming.on_fragment(resumed_at, &decode_fragment(&parts[0]).unwrap()).unwrap();
        incoming.poll_acks(&mut |part| outgoing.on_ack(resumed_at, &decode_ack(part).unwrap()));
        let wait_us = outgoing.deadline().expect("fragments are in flight").since(resumed_at);
        assert!(wait_us < 300_000, "{wait_us} us after a suspension of {suspended_us} us");
    }
}

#[test]
fn invalid_fragments_are_rejected() {
    let error_of = |header: [u64; 4], length: usize| {
        let mut part = vec![KIND_FRAGMENT];
        let [id, total_bytes, fragment_bytes, index] = header;
        for number in [id, 1, total_bytes, fragment_bytes, index] {
            put_varint(&mut part, number);
        }
        part.resize(part.len() + length, 0);
        decode_fragment(&part).err()
    };
    let (total, size) = (1_000, 300);
    assert_eq!(error_of([1, total, size, 0], 300), None);
    assert_eq!(error_of([1, total, size, 3], 100), None);
    for (header, length) in [
        ([1, total, size, 0], 299),
        ([1, total, size, 0], 301),
        ([1, total, size, 0], 0),
        ([1, total, size, 3], 300),
        ([1, total, size, 4], 0),
        ([1, total, size, u64::MAX], 300),
        ([1, total, 0, 0], 0),
        ([1, total, 255, 0], 255),
        ([1, 0, size, 0], 0),
        ([1, u64::MAX, u64::MAX, 0], 300),
        ([1, u64::MAX, 300, u64::MAX / 300], 300),
    ] {
        assert_eq!(error_of(header, length), Some(DecodeError::Malformed), "{header:?} {length}");
    }
    assert_eq!(decode_fragment(&[KIND_FRAGMENT, 1, 0x80, 0]), Err(DecodeError::Varint));
    assert_eq!(decode_fragment(&[KIND_FRAGMENT, 1]), Err(DecodeError::TooShort));
    assert_eq!(decode_ack(&[KIND_FRAGMENT_ACK, 1, 1, 1, 1, 0]), Err(DecodeError::Malformed));
    assert_eq!(
        decode_ack(&[[KIND_FRAGMENT_ACK, 1, 1, 1, 1].to_vec(), vec![1; 257]].concat()),
        Err(DecodeError::Trailing)
    );
}

#[test]
fn the_bitmap_starts_after_the_first_missing_fragment() {
    let mut incoming = FragmentReceiver::new(MIB, TIMEOUT_US);
    let bytes = [0; 300];
    // 0 and 1 have arrived, 2 is missing, and 2,050 is the last fragment in the bitmap.
    for index in [0, 1, 3, 5, 2_050, 2_051, 2_900] {
        let fragment = Fragment { index, ..first_fragment(1, 300 * 3_000, &bytes) };
        incoming.on_fragment(Time(1), &fragment).unwrap();
    }
    let mut acks = Vec::new();
    incoming.poll_acks(&mut |part| acks.push(part.to_vec()));
    let following = &[&[0b101][..], &[0; 254], &[0b1000_0000]].concat();
    let expected = FragmentAck { id: 1, number: 1, newest_order: 1, prefix: 2, following };
    assert_eq!(decode_ack(&acks[0]), Ok(expected));
    assert_eq!(incoming.stored_bytes(), 5 * 300);
}
