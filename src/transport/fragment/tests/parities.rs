//! Tests when parities are sent, and which fragments they restore.

use super::super::parity::{KIND_PARITY, Parity, decode_parity};
use super::super::queued_message::QueuedMessage;
use super::*;

/// Returns a link with a large window, which has recently lost a fragment if `has_loss` is true.
fn measured_link(has_loss: bool) -> FragmentLink {
    let mut link = FragmentLink::new(400, MIB, clean(), 1);
    assert!(link.outgoing.push(1, message(1, 100_000)));
    link.run();
    assert!(link.outgoing.push(2, message(2, 2_000)));
    link.drain();
    if has_loss {
        link.in_transit.pop_first();
    }
    link.run();
    link
}

/// Sends a message. Returns its fragments and its parities.
fn send(link: &mut FragmentLink, length: usize) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    assert!(link.outgoing.push(3, message(3, length)));
    let mut parts = Vec::new();
    link.outgoing.poll(link.now, &mut |part| parts.push(part.to_vec()));
    parts.into_iter().partition(|part| part[0] != KIND_PARITY)
}

/// Delivers all fragments except for the lost ones, and then the parities. Returns the message if
/// it is complete.
fn deliver(
    receiver: &mut FragmentReceiver,
    (fragments, parities): &(Vec<Vec<u8>>, Vec<Vec<u8>>),
    lost: &[usize],
) -> Option<Bytes> {
    for (_, part) in fragments.iter().enumerate().filter(|(index, _)| !lost.contains(index)) {
        assert_eq!(receiver.on_fragment(Time(0), &decode_fragment(part).unwrap()), Ok(None));
    }
    let mut parities = parities.iter().map(|part| decode_parity(part).unwrap());
    parities.find_map(|parity| receiver.on_parity(Time(0), &parity).unwrap())
}

#[test]
fn a_parity_restores_one_fragment_of_its_group() {
    let parts = send(&mut measured_link(true), 26_000);
    assert_eq!((parts.0.len(), parts.1.len()), (68, 3));
    let after_loss =
        |lost: &[_]| deliver(&mut FragmentReceiver::new(MIB, TIMEOUT_US), &parts, lost);
    for index in 0..68 {
        assert_eq!(after_loss(&[index]), Some(message(3, 26_000)), "fragment {index}");
    }
    assert_eq!(after_loss(&[31, 32, 67]), Some(message(3, 26_000)));
    assert_eq!(after_loss(&[32, 63]), None);
}

#[test]
fn only_long_messages_after_a_recent_loss_get_parities() {
    assert_eq!(send(&mut measured_link(false), 26_000).1.len(), 0);
    assert_eq!(send(&mut measured_link(true), 2_600).1.len(), 0);
    assert_eq!(send(&mut measured_link(true), 2_800).1.len(), 1);
    let mut link = measured_link(true);
    assert!(link.outgoing.push(3, message(3, 400_000)));
    link.run();
    assert_eq!(send(&mut link, 26_000).1.len(), 0, "the loss is long ago");
}

#[test]
fn parities_stay_within_the_window() {
    let window = send(&mut measured_link(true), 500_000).0.len();
    let (fragments, parities) = send(&mut measured_link(true), (window - 2) * 385 - 100);
    assert!(window > 100 && !parities.is_empty(), "{window} fragments");
    assert_eq!(fragments.len() + parities.len(), window);
}

/// Otherwise the sender would detect all further losses late.
#[test]
fn a_restored_fragment_does_not_count_as_reordered() {
    let mut link = FragmentLink::new(400, MIB, clean(), 1);
    assert!(link.outgoing.push(1, message(1, 500_000)));
    link.run();
    for _ in 0..3 {
        let parts = send(&mut link, 4_000);
        let now = link.now.plus(50);
        let mut repeated = Vec::new();
        // The sender learns of the loss before the parity arrives.
        for part in &parts.0[1..] {
            link.incoming.on_fragment(now, &decode_fragment(part).unwrap()).unwrap();
        }
        link.incoming.poll_acks(&mut |part| link.outgoing.on_ack(now, &decode_ack(part).unwrap()));
        link.outgoing.poll(now, &mut |part| repeated.push(part.to_vec()));
        assert_eq!(decode_fragment(&repeated[0]).map(|fragment| fragment.index), Ok(0));
        let parity = parts.1.iter().chain(&repeated).find_map(|part| decode_parity(part).ok());
        assert!(link.incoming.on_parity(now, &parity.unwrap()).unwrap().is_some());
        link.incoming.poll_acks(&mut |part| link.outgoing.on_ack(now, &decode_ack(part).unwrap()));
        link.now = now;
    }
}

#[test]
fn invalid_parities_change_nothing() {
    let (fragments, parities) = send(&mut measured_link(true), 4_000);
    let mut receiver = FragmentReceiver::new(MIB, TIMEOUT_US);
    assert_eq!(deliver(&mut receiver, &(fragments, Vec::new()), &[2]), None);
    let parity = decode_parity(&parities[0]).unwrap();
    let mut on_parity = |parity| receiver.on_parity(Time(0), &parity);
    let short = Parity { bytes: &parity.bytes[1..], ..parity };
    assert_eq!(on_parity(short), Err(DecodeError::Malformed));
    assert_eq!(on_parity(Parity { id: 99, ..parity }), Ok(None));
    assert_eq!(on_parity(Parity { group: u64::MAX, ..parity }), Ok(None));
    assert_eq!(on_parity(parity), Ok(Some(message(3, 4_000))));
    assert_eq!(on_parity(parity), Ok(None), "the message was returned twice");
}

/// Only a part of a very long message is in flight, even if the window has room.
#[test]
fn a_message_has_no_parity_before_all_fragments_were_sent() {
    let mut queued = QueuedMessage::new(1, 0, message(1, 3_000).into(), 400);
    while let Some(at) = queued.next_due() {
        assert!(!queued.put_next_parity(&mut Vec::new()), "fragment {at} was not sent");
        queued.on_sent(at, Time(0), 1 + at as u64);
    }
    assert!(queued.put_next_parity(&mut Vec::new()));
}
