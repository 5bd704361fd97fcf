//! Tests that the number of messages, their total length and their memory are limited.

use super::*;

#[test]
fn the_queue_is_bounded_in_messages_and_bytes() {
    let mut outgoing = FragmentSender::new(1_348, 1_000_000, TIMEOUT_US);
    assert!(!outgoing.push(1, message(1, 1_000_001)));
    assert!(outgoing.push(1, message(1, 600_000)));
    assert!(!outgoing.push(2, message(1, 400_001)));
    assert!(outgoing.push(3, message(1, 400_000)));
    assert!(outgoing.has_tag(1) && !outgoing.has_tag(2) && outgoing.has_tag(3));
    outgoing.clear();
    assert!(outgoing.is_empty() && !outgoing.has_tag(1));
    for _ in 0..MAX_QUEUE.get() {
        assert!(outgoing.push(1, message(1, 1)));
    }
    assert!(!outgoing.push(1, message(1, 1)));
}

#[test]
fn a_long_message_takes_at_most_twice_the_received_data() {
    let length = 5 * MIB;
    let parts = parts_of(&mut FragmentSender::new(59_000, length, TIMEOUT_US), message(1, length));
    let mut incoming = FragmentReceiver::new(length, TIMEOUT_US);
    for part in &parts[..parts.len() - 1] {
        incoming.on_fragment(Time(1), &decode_fragment(part).unwrap()).unwrap();
        let reserved_bytes = incoming.reserved_bytes();
        let limit = length.min(MIN_BUFFER_BYTES.max(2 * incoming.stored_bytes()));
        assert!(reserved_bytes <= limit, "{reserved_bytes}");
    }
}

/// Pitfall: wrong-reassembly.
#[test]
fn a_flood_of_first_fragments_stays_within_bounds() {
    let limit = 64 * MIB;
    let mut incoming = FragmentReceiver::new(limit, TIMEOUT_US);
    let bytes = [7; 1_300];
    for id in 0..10_000 {
        let flood = first_fragment(id, limit as u64, &bytes);
        assert_eq!(incoming.on_fragment(Time(id), &flood), Ok(None));
        assert!(incoming.messages() <= MAX_MESSAGES);
        // The announced length does not matter.
        assert_eq!(incoming.reserved_bytes(), incoming.messages() * MIN_BUFFER_BYTES);
        assert_eq!(incoming.stored_bytes(), incoming.messages() * bytes.len());
    }
    let mut acks = 0;
    incoming.poll_acks(&mut |_| acks += 1);
    assert_eq!(acks, MAX_TO_ACKNOWLEDGE.get());
    // A valid message is still accepted after the flood.
    let sent = message(1, 100_000);
    let mut arrived = Vec::new();
    for part in parts_of(&mut FragmentSender::new(1_348, limit, TIMEOUT_US), sent.clone()) {
        // Use an id that the flood did not use.
        let fragment = Fragment { id: 20_000, ..decode_fragment(&part).unwrap() };
        arrived.extend(incoming.on_fragment(Time(20_000), &fragment).unwrap());
    }
    assert_eq!(arrived, [sent]);
    incoming.expire(Time(20_000).plus(TIMEOUT_US));
    assert_eq!((incoming.messages(), incoming.stored_bytes()), (0, 0));
    assert_eq!(incoming.deadline(), None);
}

#[test]
fn the_limit_applies_to_the_total_of_all_messages() {
    let mut incoming = FragmentReceiver::new(10_000, TIMEOUT_US);
    let bytes = [0; 3_000];
    for id in 1..=4 {
        incoming.on_fragment(Time(id), &first_fragment(id, 9_000, &bytes)).unwrap();
        assert!(incoming.stored_bytes() <= 10_000);
    }
    // The first message was dropped to make room for the fourth.
    assert_eq!((incoming.messages(), incoming.evicted()), (3, 1));
    let too_large = first_fragment(9, 10_001, &bytes);
    assert_eq!(incoming.on_fragment(Time(9), &too_large), Err(DecodeError::TooLarge));
    assert_eq!((incoming.messages(), incoming.evicted()), (3, 1));
}

#[test]
fn a_proposal_that_is_split_again_is_still_in_transit() {
    let mut sender = FragmentSender::new(1_400, 1 << 20, 10_000_000);
    sender.enqueue(
        1,
        QueuedKind::ShortProposal,
        bytes::Bytes::from(vec![0; 5_000]).into(),
        Time(7),
    );
    sender.set_part_bytes(1_100);
    assert_eq!(sender.proposal_queue(Time(9)).oldest_at, Some(Time(7)));
}

/// Otherwise, a message that the sender has dropped would delay the repetition of commands.
#[test]
fn a_message_counts_as_arriving_until_a_second_after_its_last_fragment() {
    let mut incoming = FragmentReceiver::new(10_000, TIMEOUT_US);
    let first = first_fragment(1, 9_000, &[0; 3_000]);
    incoming.on_fragment(Time(5), &first).unwrap();
    incoming.on_fragment(Time(500_000), &Fragment { index: 1, ..first }).unwrap();
    incoming.on_fragment(Time(500_000), &first_fragment(2, 9_000, &[0; 3_000])).unwrap();
    assert_eq!(incoming.receiving_since(Time(1_499_999)), Some(Time(5)));
    assert_eq!(incoming.receiving_since(Time(1_500_000)), None);
}

#[test]
fn messages_in_flight_are_split_again_for_shorter_datagrams() {
    let mut link = FragmentLink::new(1_400, MIB, clean(), 1);
    let sent = [message(1, 5_000), message(2, 5_000)];
    sent.iter().for_each(|bytes| assert!(link.outgoing.push(1, bytes.clone())));
    link.outgoing.poll(link.now, &mut |_| {});
    link.outgoing.set_part_bytes(400);
    link.run();
    assert_eq!(link.delivered, sent);
}

/// Otherwise, the receiver would neither store nor acknowledge further fragments.
#[test]
fn the_sender_does_not_run_far_ahead_of_a_missing_fragment() {
    let mut outgoing = FragmentSender::new(400, MIB, TIMEOUT_US);
    let mut incoming = FragmentReceiver::new(MIB, TIMEOUT_US);
    assert!(outgoing.push(1, message(1, MIB)));
    let mut highest = 0;
    for now in (0..100_000).step_by(1_000).map(Time) {
        incoming.poll_acks(&mut |part| outgoing.on_ack(now, &decode_ack(part).unwrap()));
        outgoing.poll(now, &mut |part| {
            if let Ok(fragment @ Fragment { index: 1.., .. }) = decode_fragment(part) {
                highest = highest.max(fragment.index);
                incoming.on_fragment(now, &fragment).unwrap();
            }
        });
    }
    assert_eq!(highest, MAX_AHEAD.get() - 1);
}

#[test]
fn the_sender_remembers_only_the_latest_messages_that_have_arrived() {
    let mut link = FragmentLink::new(400, MIB, clean(), 1);
    for tag in 0..=MAX_QUEUE.get() as u64 {
        assert!(link.outgoing.push(tag, message(1, 1)));
        link.run();
    }
    assert_eq!([0, 1].map(|tag| link.outgoing.has_arrived(tag, link.now)), [false, true]);
}

#[test]
fn a_flood_of_parities_causes_few_reports() {
    let mut incoming = FragmentReceiver::new(MIB, TIMEOUT_US);
    let bytes = &[0; 300];
    for id in 0..1_000 {
        incoming.on_fragment(Time(1), &first_fragment(id, 600, bytes)).unwrap();
        let whole = incoming.on_parity(Time(1), &parity::Parity { id, group: 0, bytes });
        assert!(whole.unwrap().is_some());
    }
    let mut reports = 0;
    incoming.poll_acks(&mut |part| reports += usize::from(part[0] == parity::KIND_RESTORED));
    assert_eq!(reports, MAX_TO_ACKNOWLEDGE.get());
}

/// The peer acknowledges both messages every second, but only the second one makes progress.
#[test]
fn a_message_without_progress_is_given_up_although_it_is_acknowledged() {
    let mut outgoing = FragmentSender::new(400, MIB, TIMEOUT_US);
    assert!(outgoing.push(1, message(1, 500)) && outgoing.push(2, message(2, 10_000)));
    outgoing.poll(Time(0), &mut |_| {});
    for second in 1..=20 {
        let now = Time(second * SECOND_US);
        for (id, prefix) in [(1, 1), (2, second)] {
            let ack = FragmentAck { id, number: second, newest_order: 0, prefix, following: &[] };
            outgoing.on_ack(now, &ack);
        }
        outgoing.poll(now, &mut |_| {});
        assert_eq!([1, 2].map(|tag| outgoing.has_tag(tag)), [second <= 10, true], "{second} s");
    }
    assert_eq!(outgoing.given_up(), 1);
}

/// A pause that never ends would stop the replication.
#[test]
fn many_queued_messages_close_the_send_window_until_the_deadline() {
    let mut outgoing = FragmentSender::new(1_378, MIB, TIMEOUT_US);
    outgoing.set_first_round_trip(72_000);
    while outgoing.send_window(Time(0)).bytes > 0 {
        assert!(outgoing.push(1, message(1, 1)));
        outgoing.pace_messages(Time(0));
        outgoing.poll(Time(0), &mut |_| {});
    }
    assert_eq!(outgoing.proposal_queue(Time(0)).room.messages, 0);
    assert_eq!(outgoing.deadline(), Some(Time(1_000)));
    assert!(outgoing.send_window(Time(1_000)).bytes > 0);
    outgoing.poll(Time(1_000), &mut |_| {});
    assert!(outgoing.deadline() > Some(Time(1_000)));
}

#[test]
fn a_fragment_whose_offset_overflows_is_malformed() {
    let (total_bytes, fragment_bytes, bytes) = (1_024, 512, &[7; 512][..]);
    let fragment = Fragment { id: 1, order: 1, total_bytes, fragment_bytes, index: 1 << 55, bytes };
    let mut part = Vec::new();
    put_fragment(&fragment, &mut part);
    assert_eq!(decode_fragment(&part), Err(DecodeError::Malformed));
}
