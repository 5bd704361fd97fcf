//! The channel delivers each message once, whole, and in order.

use std::time::Duration;

use super::*;
use crate::transport::channel::TIMEOUT_US;

/// Sends messages from 10 bytes to many fragments, and returns them.
fn send_mixed(pair: &mut Pair, count: usize) -> Vec<Vec<u8>> {
    let lengths = [10, 1_300, 30_000, 200, 1_400, 5_000].into_iter().cycle().take(count);
    let messages = Vec::from_iter(lengths.enumerate().map(|(at, length)| message(at, length)));
    for message in &messages {
        pair.send(message);
        pair.run_for(300);
    }
    messages
}

fn with_faults(seed: u64, loss_permille: u32) -> Pair {
    let mut pair = Pair::new(seed);
    pair.faults.loss_permille = loss_permille;
    (pair.faults.duplicate_permille, pair.faults.delay_permille) = (100, 100);
    pair.faults.max_extra_delay = Duration::from_millis(20);
    pair
}

#[test]
fn nothing_is_sent_twice_without_a_loss() {
    let mut pair = Pair::new(1);
    let sent = send_mixed(&mut pair, 60);
    pair.run_until_idle(SECOND);
    assert!(pair.received == sent);
    assert_eq!(pair.fragment_bytes, sent.iter().map(Vec::len).sum::<usize>());
}

/// Pitfall wrong-reassembly.
#[test]
fn messages_arrive_in_order_although_datagrams_are_lost_copied_and_reordered() {
    for (seed, loss_permille) in (0..12).zip([10, 100, 500].into_iter().cycle()) {
        let mut pair = with_faults(seed, loss_permille);
        let sent = send_mixed(&mut pair, 36);
        pair.run_until_idle(100 * SECOND);
        assert!(pair.received == sent, "seed {seed}");
    }
}

#[test]
fn only_the_lost_fragments_are_sent_again() {
    let mut pair = Pair::new(1);
    pair.faults.loss_permille = 50;
    pair.send(&message(0, 1_000_000));
    pair.run_until_idle(10 * SECOND);
    assert!((1_010_000..1_150_000).contains(&pair.fragment_bytes), "{}", pair.fragment_bytes);
}

/// The receiver has a part of the first message, and would wait for the rest.
#[test]
fn the_channel_continues_after_cancelled_messages() {
    let mut pair = Pair::new(1);
    pair.send(&message(0, 1_000_000));
    pair.send(&message(1, 100));
    pair.run_for(5 * MILLISECOND);
    pair.nodes[0].cancel_all();
    pair.run_for(SECOND);
    pair.send(&message(2, 3_000));
    pair.run_until_idle(SECOND);
    assert!(pair.received == [message(2, 3_000)]);
}

#[test]
fn a_link_gives_up_after_ten_seconds_and_works_again_later() {
    let mut pair = Pair::new(1);
    pair.send(&message(0, 1_000_000));
    pair.run_for(5 * MILLISECOND);
    pair.network.disconnect(0, 1);
    pair.run_for(TIMEOUT_US - SECOND);
    assert!(pair.queue().oldest_at.is_some());
    assert!(pair.fragment_bytes < 200_000, "{} bytes went to a silent peer", pair.fragment_bytes);
    pair.run_for(2 * SECOND);
    assert_eq!(pair.queue().oldest_at, None);
    assert!(pair.nodes.iter().flat_map(Transport::stored_bytes).all(|bytes| bytes == (0, 0)));
    pair.network.restore_all_links();
    pair.send(&message(1, 100_000));
    pair.run_until_idle(SECOND);
    assert!(pair.received == [message(1, 100_000)]);
}

#[test]
fn a_message_is_split_again_if_the_system_rejects_its_datagrams() {
    let mut pair = Pair::new(1);
    pair.send(&message(0, 1_000_000));
    pair.send(&message(1, 10));
    pair.run_for(5 * MILLISECOND);
    pair.nodes[0].on_send_rejected(address(1), 1_000, Time(pair.now));
    pair.run_for(SECOND);
    assert!(pair.received == [message(0, 1_000_000), message(1, 10)]);
    assert!(pair.fragment_bytes > 1_005_000, "the message has not started over");
}

#[test]
fn an_unordered_message_overtakes_the_queue() {
    let mut pair = Pair::new(1);
    pair.send(&message(0, 1_000_000));
    let header = pair.header();
    pair.nodes[0].send_unordered(address(1), header, &message(1, 10), false, Time(0));
    pair.run_for(2 * MILLISECOND);
    assert_eq!(pair.received, [message(1, 10)]);
}

#[test]
fn a_long_unordered_message_is_sent_in_fragments() {
    let mut pair = Pair::new(1);
    let header = pair.header();
    pair.nodes[0].send_unordered(address(1), header, &message(0, 9_000), false, Time(0));
    pair.run_until_idle(SECOND);
    assert!(pair.received == [message(0, 9_000)]);
}
