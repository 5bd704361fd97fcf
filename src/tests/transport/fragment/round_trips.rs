//! Round trips that change, or only seem to. A review found these cases.

use super::*;

/// Returns a link that has measured a round trip of 200 microseconds.
fn measured_link() -> FragmentLink {
    let mut link = FragmentLink::new(1_378, 40 * MIB, clean(), 1);
    for _ in 0..100 {
        assert!(link.outgoing.push(0, message(1, 100_000)));
        link.run();
    }
    link
}

/// The receiver is suspended for four seconds while ten messages are in flight. An hour later, one
/// fragment is lost.
#[test]
fn a_suspension_of_the_receiver_does_not_cause_timeouts_of_seconds() {
    let mut link = measured_link();
    (0..10).for_each(|_| assert!(link.outgoing.push(0, message(1, 2_500))));
    let (resumes_at, mut socket_buffer) = (link.now.plus(4 * SECOND_US), Vec::new());
    while link.now < resumes_at {
        link.outgoing.poll(link.now, &mut |part| socket_buffer.push(part.to_vec()));
        link.now = link.outgoing.deadline().unwrap().min(resumes_at);
    }
    socket_buffer.into_iter().for_each(|part| link.transmit(part));
    while link.step() {}

    link.now = link.now.plus(3_600 * SECOND_US);
    assert!(link.outgoing.push(0, message(1, 2_500)));
    link.drain();
    link.in_transit.pop_last();
    let took_us = link.run();
    // The answer to the last probe before the end of the suspension counts as a measurement.
    assert!(took_us < 200_000, "{took_us} us");
}

/// After a change of the route, both fragments of each message are repeated before their
/// acknowledgement arrives.
#[test]
fn short_messages_adapt_to_a_longer_round_trip() {
    for delay_us in [50_000, 300_000] {
        let mut link = measured_link();
        link.faults = faults(0, 0, (delay_us, delay_us));
        for _ in 0..30 {
            link.sent = 0;
            assert!(link.outgoing.push(0, message(1, 2_500)));
            link.run();
        }
        assert_eq!(link.sent, 2, "transmissions with a delay of {delay_us} us");
    }
}
