//! A fragment is repeated although it arrives. Either it is late, or its acknowledgement was lost.

use super::*;

/// The time of the last acknowledgement in each test.
const END: Time = Time(40_000);

/// A sender with round trips of 1 ms. It has sent message 1 as the transmissions 1 to 3, and message
/// 2 as transmission 4.
fn sender() -> FragmentSender {
    let mut sender = FragmentSender::new(1_378, MIB, TIMEOUT_US);
    sender.set_first_round_trip(1_000);
    assert!(sender.push(1, message(1, 4_000)) && sender.push(2, message(2, 500)));
    assert_eq!(poll(&mut sender, Time(0)), 4);
    sender.on_ack(Time(1_000), &ack(2, 4, 1));
    sender
}

/// Returns the number of fragments that are sent.
fn poll(sender: &mut FragmentSender, now: Time) -> usize {
    let mut sent = 0;
    sender.poll(now, &mut |_| sent += 1);
    sent
}

fn ack(id: u64, newest_order: u64, prefix: u64) -> FragmentAck<'static> {
    FragmentAck { id, number: 1, newest_order, prefix, following: &[] }
}

/// Acknowledges all of message 1. Returns whether the next message then waits as long for its answer.
fn waits_longer_after_ack(mut sender: FragmentSender, newest_order: u64) -> bool {
    sender.on_ack(END, &ack(1, newest_order, 3));
    assert!(sender.is_empty() && sender.push(3, message(3, 500)));
    poll(&mut sender, END);
    sender.deadline() >= Some(END.plus(END.0))
}

/// Each lost acknowledgement made the timeouts longer, and took back the reductions of the window.
/// Pitfall: lost-ack-seems-late.
#[test]
fn a_lost_acknowledgement_does_not_lengthen_the_timeouts() {
    let mut sender = sender();
    assert_eq!(poll(&mut sender, Time(39_000)), 3);
    // The answer to the first repetition shows that the receiver already had the other fragments.
    assert!(!waits_longer_after_ack(sender, 5));
}

#[test]
fn a_fragment_is_late_if_the_receiver_has_reported_it_missing() {
    let mut sender = sender();
    sender.on_ack(Time(1_000), &FragmentAck { following: &[0b10], ..ack(1, 3, 0) });
    assert_eq!(poll(&mut sender, Time(39_000)), 2);
    assert!(waits_longer_after_ack(sender, 5));
}

#[test]
fn a_fragment_is_late_if_its_answer_follows_that_of_a_later_message() {
    let mut sender = sender();
    assert_eq!(poll(&mut sender, Time(3_000)), 3);
    sender.on_ack(Time(3_000), &FragmentAck { following: &[0b10], ..ack(1, 3, 0) });
    assert!(waits_longer_after_ack(sender, 3));
}

/// Sends two short messages. The first one is overtaken and repeated. If it `is_late`, its first
/// transmission then arrives, and otherwise the second one.
fn repeat_one_of_two(sender: &mut FragmentSender, round: u64, kind: QueuedKind, is_late: bool) {
    let (id, order, now) = (2 * round + 1, 3 * round + 1, Time(round * 1_000_000));
    for tag in [id, id + 1] {
        sender.enqueue(tag, kind, message(1, 500).into(), now);
    }
    assert_eq!(poll(sender, now), 2);
    sender.on_ack(now.plus(1_000), &ack(id + 1, order + 1, 1));
    assert_eq!(poll(sender, now.plus(3_000)), 1);
    sender.on_ack(now.plus(4_000), &ack(id, if is_late { order } else { order + 2 }, 1));
}

/// Found by a review: a late proposal took back the last reduction, however old that was.
#[test]
fn a_late_proposal_does_not_take_back_the_reduction_for_another_loss() {
    let window_after = |losses: &[(QueuedKind, bool)]| {
        let mut sender = FragmentSender::new(1_378, MIB, TIMEOUT_US);
        sender.set_first_round_trip(1_000);
        for (round, (kind, is_late)) in (0..).zip(losses) {
            repeat_one_of_two(&mut sender, round, *kind, *is_late);
        }
        assert!(sender.is_empty() && sender.push(9, message(9, 100_000)));
        poll(&mut sender, Time(2_000_000))
    };
    assert_eq!(window_after(&[(QueuedKind::Other, true)]), 10);
    assert_eq!(window_after(&[(QueuedKind::Other, false)]), 7);
    assert_eq!(window_after(&[(QueuedKind::Other, false), (QueuedKind::ShortProposal, true)]), 7);
}
