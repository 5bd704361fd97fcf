//! Tests when parities are sent, and which fragments they restore.

use crate::transport::fragment::parity::{KIND_PARITY, Parity, decode_parity};
use crate::transport::fragment::queued_message::QueuedMessage;

use super::world::on_reply;
use super::*;

/// Returns a link with a large window, which has recently lost a fragment if `has_loss` is true.
fn measured_link(has_loss: bool) -> FragmentLink {
    let mut link = FragmentLink::new(400, MIB, clean(), 1);
    warm_up(&mut link, has_loss);
    link
}

fn warm_up(link: &mut FragmentLink, has_loss: bool) {
    assert!(link.outgoing.push(1, message(1, 100_000)));
    link.run();
    assert!(link.outgoing.push(2, message(2, 2_000)));
    link.drain();
    if has_loss {
        link.in_transit.pop_first();
    }
    link.run();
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
    let mut link = measured_link(true);
    let (fragments, parities) = send(&mut link, (window - 2) * 385 - 100);
    link.outgoing.poll(link.now, &mut |_| panic!("the rest of the window is used again"));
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
        link.incoming.poll_acks(&mut |part| on_reply(&mut link.outgoing, now, part));
        link.outgoing.poll(now, &mut |part| repeated.push(part.to_vec()));
        assert_eq!(decode_fragment(&repeated[0]).map(|fragment| fragment.index), Ok(0));
        let parity = parts.1.iter().chain(&repeated).find_map(|part| decode_parity(part).ok());
        assert!(link.incoming.on_parity(now, &parity.unwrap()).unwrap().is_some());
        link.incoming.poll_acks(&mut |part| on_reply(&mut link.outgoing, now, part));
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
        assert!(queued.next_parity().is_none(), "fragment {at} was not sent");
        queued.on_sent(at, Time(0), 1 + at as u64);
    }
    assert_eq!(queued.next_parity(), Some(0));
}

/// Found by a review: parities stopped because they had hidden all losses from the sender.
#[test]
fn restored_fragments_count_as_lost() {
    let mut link = measured_link(true);
    for number in 0..30 {
        let parts = send(&mut link, 26_000);
        assert!(deliver(&mut link.incoming, &parts, &[5]).is_some(), "message {number}");
        link.now = link.now.plus(200);
        link.incoming.poll_acks(&mut |part| on_reply(&mut link.outgoing, link.now, part));
    }
}

/// Found by a review: on a long path, parities waited for the first acknowledgement.
#[test]
fn parities_that_do_not_fit_into_a_burst_follow_with_the_next_one() {
    for count in 8..=30 {
        let mut link = FragmentLink::new(400, MIB, faults(0, 0, (50_000, 50_000)), 1);
        link.outgoing.set_first_round_trip(100_000);
        warm_up(&mut link, true);
        let (sent, until) = (link.sent, link.now.plus(10_000));
        assert!(link.outgoing.push(3, message(3, count * 380)));
        while link.now < until && link.step() {}
        assert_eq!(link.sent - sent, count as u64 + 1, "{count} fragments");
    }
}

/// Found by a review: late fragments of a message with parities were all taken for restored ones,
/// so the sender did not learn to wait for them.
#[test]
fn late_fragments_of_messages_with_parities_are_not_taken_for_lost() {
    let mut link = FragmentLink::new(400, MIB, clean(), 1);
    warm_up(&mut link, true);
    link.faults = faults(0, 0, (100, 400));
    let sent = link.sent;
    for _ in 0..60 {
        assert!(link.outgoing.push(3, message(3, 26_000)));
        link.run();
    }
    assert!(link.sent - sent < 60 * 68 * 110 / 100, "{} parts", link.sent - sent);
}

#[test]
fn the_window_grows_until_the_parities_fit() {
    let window = send(&mut measured_link(true), 500_000).0.len();
    let (mut link, length) = (measured_link(true), window * 385 - 100);
    assert_eq!(send(&mut measured_link(true), length).1.len(), 0);
    for _ in 0..3 {
        assert!(link.outgoing.push(3, message(3, length)));
        link.run();
    }
    assert_ne!(send(&mut link, length).1.len(), 0);
}

#[test]
fn each_loss_counts_once() {
    let mut queued = QueuedMessage::new(1, 0, message(1, 3_000).into(), 400);
    let first = queued.on_sent(0, Time(0), 1);
    queued.on_sent(1, Time(0), 2);
    queued.on_lost(first, true);
    assert_eq!([0, 1, 1, 2].map(|index| queued.on_restored(index)), [false, true, false, false]);
}
