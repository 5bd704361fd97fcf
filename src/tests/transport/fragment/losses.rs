//! Tests how the sender detects lost fragments, and how losses affect its speed.

use super::*;

/// Returns a link with round trips of 2 ms.
fn lossy_link(loss_percent: u32) -> FragmentLink {
    let mut link = FragmentLink::new(1_378, 40 * MIB, faults(loss_percent, 0, (1_000, 1_000)), 1);
    link.outgoing.set_peer_buffer(8 * MIB);
    link
}

/// Sends 1 MiB for each tag, and returns the time in microseconds. For 20 MiB, even the largest
/// minimum window needs 128 ms.
fn transfer_time_us(link: &mut FragmentLink, tags: std::ops::Range<u64>) -> u64 {
    tags.for_each(|tag| assert!(link.outgoing.push(tag, message(1, MIB))));
    link.run()
}

/// Found by a benchmark: the window stayed at 128 KiB.
#[test]
fn rare_losses_do_not_keep_the_window_small() {
    let took_us = transfer_time_us(&mut lossy_link(1), 0..20);
    assert!(took_us < 120_000, "{took_us} us");
}

#[test]
fn frequent_losses_keep_the_window_small() {
    let mut link = lossy_link(4);
    // Losses count as frequent only after two samples.
    transfer_time_us(&mut link, 0..3);
    let took_us = transfer_time_us(&mut link, 3..23);
    assert!(took_us > 200_000, "{took_us} us");
}

/// The window and the bypass allow 128 KiB each per round trip.
#[test]
fn losses_of_proposals_reduce_a_full_window() {
    let mut link = lossy_link(4);
    for tag in 0..500 {
        link.outgoing.enqueue(tag, QueuedKind::ShortProposal, message(1, 40_000).into(), link.now);
    }
    let took_us = link.run();
    assert!(took_us > 130_000, "{took_us} us");
}

/// The path may drop only long datagrams, so that short messages of the peer still arrive.
#[test]
fn probes_become_rare_although_the_peer_is_heard() {
    for heartbeat_us in [10_000, 100_000, 150_000] {
        let mut outgoing = FragmentSender::new(1_378, MIB, TIMEOUT_US);
        outgoing.set_first_round_trip(1_000);
        assert!(outgoing.push(1, message(1, 1_000)));
        let mut sent = 0;
        for now in (0..1_000_000).step_by(10_000).map(Time) {
            if now.0.is_multiple_of(heartbeat_us) {
                outgoing.on_peer_heard(now);
            }
            outgoing.poll(now, &mut |_| sent += 1);
        }
        assert!(sent < 14, "{sent} transmissions with heartbeats of {heartbeat_us} us");
    }
}

/// The acknowledgement of the first message is lost, and that of the second one arrives.
#[test]
fn a_lost_acknowledgement_does_not_cause_a_repetition() {
    let mut outgoing = FragmentSender::new(1_378, MIB, TIMEOUT_US);
    let mut incoming = FragmentReceiver::new(MIB, TIMEOUT_US);
    for (tag, is_acknowledged) in [(1, false), (2, true)] {
        let now = Time(tag * 20_000);
        assert!(outgoing.push(tag, message(1, 5_000)));
        outgoing.poll(now, &mut |part| {
            incoming.on_fragment(now, &decode_fragment(part).unwrap()).unwrap();
        });
        incoming.poll_acks(&mut |part| {
            if is_acknowledged {
                outgoing.on_ack(now, &decode_ack(part).unwrap());
            }
        });
    }
    assert!(outgoing.is_empty());
    // The repeated acknowledgement was late, and must not count as a round trip.
    assert!(outgoing.push(3, message(1, 1_000)));
    outgoing.poll(Time(40_000), &mut |_| {});
    assert_eq!(outgoing.deadline(), Some(Time(50_000)));
}

/// Found by a benchmark: if the delay of a path varies, fragments arrive late. They were taken for
/// lost, and the transfer took more than twice as long.
#[test]
fn late_fragments_are_not_taken_for_lost() {
    for most_us in [3_000, 5_000, 10_000] {
        let mut link = FragmentLink::new(1_378, 40 * MIB, faults(0, 0, (2_000, most_us)), 5);
        (0..20).for_each(|number| assert!(link.outgoing.push(number, message(1, 500_000))));
        let took_us = link.run();
        assert!(took_us < 300_000, "{took_us} us with delays of up to {most_us} us");
        let least = 20 * 500_000 / 1_378;
        assert!(link.sent < least * 110 / 100, "{} fragments instead of {least}", link.sent);
    }
}

/// Measures a path with a long message, and then sends a message of eight fragments. Each group of
/// them arrives and is acknowledged after one round trip. Returns how many are repeated at once.
fn repeated_at_once(delay_us: (u64, u64), arrivals: &[&[usize]]) -> usize {
    let mut link = FragmentLink::new(1_378, 4 * MIB, faults(0, 0, delay_us), 1);
    assert!(link.outgoing.push(1, message(1, 2 * MIB)));
    link.run();
    assert!(link.outgoing.push(2, message(2, 10_000)));
    let mut parts = Vec::new();
    link.outgoing.poll(link.now, &mut |part| parts.push(part.to_vec()));
    let (now, mut repeated) = (link.now.plus(1_000), 0);
    for group in arrivals {
        for index in *group {
            link.incoming.on_fragment(now, &decode_fragment(&parts[*index]).unwrap()).unwrap();
        }
        link.incoming.poll_acks(&mut |part| link.outgoing.on_ack(now, &decode_ack(part).unwrap()));
        link.outgoing.poll(now, &mut |part| repeated += usize::from(part[0] == KIND_FRAGMENT));
    }
    repeated
}

#[test]
fn a_fragment_is_repeated_at_once_when_three_later_ones_have_arrived() {
    assert_eq!(repeated_at_once((500, 500), &[&[1, 2]]), 0);
    assert_eq!(repeated_at_once((500, 500), &[&[1, 2, 3]]), 1);
    assert_eq!(repeated_at_once((500, 500), &[&[1, 2, 3, 4, 5, 6, 7]]), 1);
}

#[test]
fn a_fragment_is_not_repeated_at_once_after_the_path_has_reordered_others() {
    assert_eq!(repeated_at_once((500, 520), &[&[1, 2, 3, 4, 5, 6, 7]]), 0);
    assert_eq!(repeated_at_once((500, 500), &[&[0], &[1], &[3, 4, 5]]), 1);
    assert_eq!(repeated_at_once((500, 500), &[&[1], &[0], &[3, 4, 5]]), 0);
}

/// A fragment that is lost three times is repeated after one round trip each time.
#[test]
fn a_repeated_fragment_may_be_lost_again() {
    const ROUND_TRIP_US: u64 = 1_000;
    let mut outgoing = FragmentSender::new(1_378, 40 * MIB, TIMEOUT_US);
    (0..40).for_each(|tag| assert!(outgoing.push(tag, message(1, 50_000))));
    let (mut now, mut lost) = (Time(0), 0);
    let mut incoming = FragmentReceiver::new(40 * MIB, TIMEOUT_US);
    while outgoing.has_tag(0) {
        let mut parts = Vec::new();
        outgoing.poll(now, &mut |part| parts.push(part.to_vec()));
        now = now.plus(ROUND_TRIP_US);
        for part in parts {
            let fragment = decode_fragment(&part).unwrap();
            if (fragment.id, fragment.index) == (1, 0) && lost < 3 {
                lost += 1;
            } else {
                incoming.on_fragment(now, &fragment).unwrap();
            }
        }
        incoming.poll_acks(&mut |part| outgoing.on_ack(now, &decode_ack(part).unwrap()));
    }
    assert!(now <= Time(8 * ROUND_TRIP_US), "{now:?}");
}

/// Polls the sender, and returns the indexes of the fragments that it sends.
fn sent_indexes(outgoing: &mut FragmentSender, now: Time) -> Vec<u64> {
    let mut indexes = Vec::new();
    outgoing.poll(now, &mut |part| indexes.push(decode_fragment(part).unwrap().index));
    indexes
}

/// Each probe is the fragment that was sent longest ago. The minimum window has two fragments.
#[test]
fn all_fragments_count_as_lost_after_three_unanswered_probes() {
    let mut outgoing = FragmentSender::new(1_378, MIB, TIMEOUT_US);
    assert!(outgoing.push(1, message(1, 8_000)));
    for expected in [&[0, 1, 2, 3, 4, 5][..], &[0], &[1], &[2], &[0, 1]] {
        let now = outgoing.deadline().expect("the message is queued");
        assert_eq!(sent_indexes(&mut outgoing, now), expected);
    }
}

#[test]
fn an_acknowledgement_of_unsent_fragments_is_ignored() {
    let mut outgoing = FragmentSender::new(1_378, MIB, TIMEOUT_US);
    assert!(outgoing.push(1, message(1, 100_000)));
    assert_eq!(sent_indexes(&mut outgoing, Time(0)).len(), 10);
    let ack = FragmentAck { id: 1, number: 1, newest_order: 10, prefix: 11, following: &[] };
    outgoing.on_ack(Time(1_000), &ack);
    assert!(sent_indexes(&mut outgoing, Time(1_000)).is_empty());
    outgoing.on_ack(Time(1_000), &FragmentAck { prefix: 10, ..ack });
    assert_eq!(sent_indexes(&mut outgoing, Time(1_000)).first(), Some(&10));
}
