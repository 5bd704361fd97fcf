//! A link sends a heartbeat twice only if its path is congested.

use super::*;
use crate::raft::message::Heartbeat;
use crate::transport::fragment::FragmentAck;
use crate::transport::fragment::parity::Restored;

/// Sends an append of this length and a heartbeat. Two acknowledgements arrive at the time `acks_at`.
/// Returns the number of heartbeats that are sent before them, and after each of them.
fn heartbeats(append_bytes: usize, has_loss: bool, acks_at: Time) -> [usize; 3] {
    let (there, mut receiver) = (address("10.0.0.2:1"), transport("10.0.0.2:1"));
    let mut sender = transport("10.0.0.1:1");
    sender.limits = DatagramLimits::all(1_400);
    sender.send(to_node_2(there, append(1, append_bytes)), Time(0));
    if has_loss {
        sender.links[0].fragment_sender.on_restored(Time(0), Restored { id: 1, index: 0 });
    }
    let heartbeat = Message::Raft(RaftMessage::Heartbeat(Heartbeat::default()));
    sender.send(to_node_2(there, heartbeat), Time(0));
    [(0, Time(0)), (1, acks_at), (2, acks_at)].map(|(number, now)| {
        if number > 0 {
            let (newest_order, prefix) = (number, number);
            let ack = FragmentAck { id: 1, number, newest_order, prefix, following: &[] };
            sender.links[0].receive(DatagramPart::FragmentAck(ack), now).expect("a valid part");
        }
        let (mut batches, mut count) = (Vec::new(), 0);
        sender.finish(CLUSTER, [(there, Some(instance(2)))].into_iter(), now, &mut batches);
        for (_, datagram) in datagrams(&batches) {
            let mut bytes = datagram.to_vec();
            let mut frame = receiver.open(&mut bytes, []).expect("a valid datagram");
            while let Some(message) = receiver.next_message(&mut frame, None, now) {
                if let Ok(Message::Raft(RaftMessage::Heartbeat(heartbeat))) = message {
                    assert_eq!(heartbeat.quorum_age_us, now.0, "the age includes the delay");
                    count += 1;
                }
            }
        }
        count
    })
}

#[test]
fn one_copy_follows_the_next_acknowledgement() {
    assert_eq!(heartbeats(100_000, true, Time(100_000)), [1, 1, 0]);
}

#[test]
fn a_copy_needs_both_a_loss_and_a_full_window() {
    assert_eq!(heartbeats(100_000, false, Time(1_000)), [1, 0, 0]);
    assert_eq!(heartbeats(5_000, true, Time(1_000)), [1, 0, 0]);
}

#[test]
fn an_old_heartbeat_is_not_sent_again() {
    assert_eq!(heartbeats(100_000, true, Time(100_001)), [1, 0, 0]);
}
