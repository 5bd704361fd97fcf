//! Both ends of the channel use limited memory, whatever the other one sends.

use super::*;
use crate::transport::channel::{
    ChannelReceiver, ChannelSender, Fragment, FragmentAck, MAX_LONG_BYTES, MAX_MESSAGES,
    TIMEOUT_US, decode_fragment,
};
use crate::types::encoding::DecodeError;

fn first_fragment(id: u64, total_bytes: usize) -> Fragment<'static> {
    let (total_bytes, bytes) = (total_bytes as u64, &[7; 500]);
    Fragment { id, oldest: 1, order: id, total_bytes, fragment_bytes: 500, index: 0, bytes }
}

fn sender_with(length: usize) -> ChannelSender {
    let mut sender = ChannelSender::new(DATAGRAM_BYTES, ELECTION_TIMEOUT_US, 1);
    assert!(sender.enqueue(Bytes::from(vec![1; length]).into(), Time(0)));
    sender
}

/// Returns the message id and the index of each fragment that is sent now.
fn poll(sender: &mut ChannelSender, now: u64) -> Vec<(u64, u64)> {
    let mut sent = Vec::new();
    sender.update(Time(now));
    sender.poll(Time(now), |head, data| {
        let mut part = head.to_vec();
        data.append_to(&mut part);
        let fragment = decode_fragment(&part).expect("a fragment");
        sent.push((fragment.id, fragment.index));
    });
    sent
}

fn ack(number: u64, prefix: u64) -> FragmentAck<'static> {
    FragmentAck { id: 1, number, newest_order: prefix, prefix, following: &[] }
}

/// Pitfall wrong-reassembly.
#[test]
fn a_flood_of_first_fragments_takes_limited_memory_for_a_limited_time() {
    for (total_bytes, max_bytes) in [(1_000, MAX_MESSAGES * 1_000), (1 << 20, MAX_LONG_BYTES)] {
        let mut receiver = ChannelReceiver::default();
        for id in 1..5_000 {
            assert_eq!(receiver.on_fragment(&first_fragment(id, total_bytes), Time(0)), Ok(None));
        }
        assert!((max_bytes / 2..=max_bytes).contains(&receiver.reserved_bytes()));
        receiver.expire(Time(TIMEOUT_US));
        assert_eq!(receiver.reserved_bytes(), 0);
    }
}

#[test]
fn a_fragment_is_refused_if_its_message_is_too_long_or_has_changed_its_length() {
    let mut receiver = ChannelReceiver::default();
    let mut receive = |bytes| receiver.on_fragment(&first_fragment(1, bytes), Time(0));
    assert_eq!(receive(MAX_LONG_BYTES + 1), Err(DecodeError::TooLarge));
    assert_eq!(receive(1_000), Ok(None));
    assert_eq!(receive(2_000), Err(DecodeError::Malformed));
}

#[test]
fn a_sender_queues_a_limited_number_of_messages_and_bytes() {
    for (length, max_count) in [(10, MAX_MESSAGES), (1 << 20, MAX_LONG_BYTES >> 20)] {
        let (mut sender, bytes) = (sender_with(length), Bytes::from(vec![1; length]));
        let accepted = (0..5_000).filter(|_| sender.enqueue(bytes.clone().into(), Time(0)));
        assert_eq!(1 + accepted.count(), max_count);
        assert_eq!(sender.state().room, 0);
    }
}

#[test]
fn an_acknowledgement_of_fragments_that_were_never_sent_is_ignored() {
    let mut sender = sender_with(100_000);
    let sent = poll(&mut sender, 0).len() as u64;
    for prefix in [sent + 1, 75, u64::MAX] {
        sender.on_ack(&ack(prefix, prefix), Time(1_000));
    }
    assert_eq!(poll(&mut sender, 1_000), []);
    assert!(!sender.is_idle());
}

#[test]
fn a_message_starts_over_if_the_receiver_has_dropped_it() {
    let mut sender = sender_with(100_000);
    poll(&mut sender, 0);
    sender.on_ack(&ack(2, 3), Time(1_000));
    sender.on_ack(&ack(1, 1), Time(1_000));
    assert_eq!(poll(&mut sender, 1_000)[0].0, 1, "an outdated acknowledgement has counted");
    sender.on_ack(&ack(3, 0), Time(2_000));
    assert_eq!(poll(&mut sender, 5_000)[0], (2, 0));
}

/// No later acknowledgement shows that the probes are lost.
#[test]
fn lost_probes_do_not_keep_the_window_closed() {
    let mut sender = sender_with(100_000);
    let sent = poll(&mut sender, 0).len() as u64;
    for attempt in 1..10 {
        assert_eq!(poll(&mut sender, attempt * 200_000), [(1, 0)]);
    }
    sender.on_ack(&ack(1, sent), Time(1_900_000));
    assert_eq!(poll(&mut sender, 1_950_000).first(), Some(&(1, sent)));
}

#[test]
fn an_abandoned_message_does_not_count_as_arriving() {
    let mut receiver = ChannelReceiver::default();
    let fragment = first_fragment(1, 1_000);
    assert_eq!(receiver.on_fragment(&fragment, Time(7)), Ok(None));
    assert_eq!(
        [100_000, SECOND].map(|now| receiver.arriving_since(Time(now))),
        [Some(Time(7)), None]
    );
}
