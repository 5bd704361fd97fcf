mod heartbeats;
mod peers;

use super::*;
use crate::cluster::wire::membership::MembershipHint;
use crate::transport::datagram_batch::datagrams;
use crate::transport::fragment::QueueRoom;
use crate::transport::frame;
use crate::types::ids::{BootId, Index, Term};
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{Member, MemberRole, Membership};

const CLUSTER: ClusterId = ClusterId(1);

impl Transport {
    /// Returns the priority of the path to an address.
    pub(crate) fn priority(&self, address: SocketAddr) -> Priority {
        self.links[self.find_link(address).expect("a link")].fragment_sender.priority()
    }
}

fn instance(number: u64) -> NodeInstance {
    NodeInstance { node_id: NodeId(number), boot_id: BootId(number) }
}

fn address(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

/// Returns the transport of node 1.
fn transport(own_address: &str) -> Transport {
    let (own, limits) = (instance(1), DatagramLimits::WHOLE);
    Transport::new(
        own,
        address(own_address),
        limits,
        8 << 20,
        150_000,
        DatagramSealer::new(None, own),
    )
}

/// Returns a message from node 1 to node 2.
fn to_node_2(address: SocketAddr, message: Message) -> OutboundMessage {
    let (from, to) = (instance(1), instance(2));
    OutboundMessage { address, envelope: Envelope { cluster: CLUSTER, from, to, message } }
}

fn append(index: u64, length: usize) -> Message {
    let payload = Payload::Client(vec![b'x'; length].into());
    Message::Raft(RaftMessage::AppendEntries(AppendEntries {
        term: Term(1),
        seq: 1,
        prev_log_index: Index(index),
        prev_log_term: Term(1),
        leader_commit: Index(1),
        entries: vec![LogEntry { term: Term(1), payload }].into(),
    }))
}

/// Completes all datagrams. Node 2 is the only peer, and is verified at this address.
fn finish(transport: &mut Transport, node_2: SocketAddr) -> Vec<Vec<u8>> {
    let mut batches = Vec::new();
    let peers = [(node_2, Some(instance(2)))].into_iter();
    transport.finish(CLUSTER, peers, Time(0), &mut batches);
    assert!(batches.iter().all(|batch| batch.to == node_2));
    datagrams(&batches).map(|(_, datagram)| datagram.to_vec()).collect()
}

#[test]
fn an_append_that_does_not_fit_starts_a_new_datagram() {
    let there = address("127.0.0.1:2");
    let mut transport = transport("127.0.0.1:1");
    let link = transport.link_to(there);
    transport.links[link].fragment_sender.set_peer_buffer(8 << 20);
    for index in 1..=3 {
        transport.send(to_node_2(there, append(index, 40_000)), Time(0));
    }
    let datagrams = finish(&mut transport, there);
    let lengths: Vec<usize> = datagrams.iter().map(Vec::len).collect();
    assert!(lengths.len() == 3 && lengths.iter().all(|length| *length > 40_000), "{lengths:?}");
}

#[test]
fn short_appends_do_not_overflow_the_buffer_of_the_receiver() {
    let there = address("127.0.0.1:2");
    let mut transport = transport("127.0.0.1:1");
    for index in 1..=20 {
        transport.send(to_node_2(there, append(index, 50_000)), Time(0));
    }
    let bytes: usize = finish(&mut transport, there).iter().map(Vec::len).sum();
    assert!((200_000..425_984).contains(&bytes), "{bytes}");
    assert!(transport.links[0].has_fragments_due(), "the other appends wait");
}

/// On a long path, waiting for the window would cost whole round trips.
#[test]
fn a_burst_of_tiny_appends_bypasses_the_window() {
    let there = address("10.0.0.2:1");
    let mut transport = transport("10.0.0.1:1");
    for index in 1..=200 {
        transport.send(to_node_2(there, append(index, 10)), Time(0));
    }
    assert!(!transport.links[0].has_fragments_due());
}

#[test]
fn the_limit_of_the_bypass_depends_on_the_addresses_and_not_on_the_datagrams() {
    let bypassed_kib = |own, there, datagram_bytes, buffer_bytes| {
        let limits = DatagramLimits::all(datagram_bytes);
        let mut sender = Link::new(address(own), address(there), limits).fragment_sender;
        sender.set_peer_buffer(buffer_bytes);
        (0..4_096).filter(|_| sender.try_bypass(1_024, Time(0))).count()
    };
    for bytes in [1_400, 60_000] {
        assert_eq!(bypassed_kib("10.0.0.1:1", "10.0.0.2:1", bytes, 16 << 20), 128);
        assert_eq!(bypassed_kib("127.0.0.1:1", "10.0.0.2:1", bytes, 16 << 20), 128);
        assert_eq!(bypassed_kib("127.0.0.1:1", "127.0.0.1:2", bytes, 16 << 20), 2_048);
        assert_eq!(bypassed_kib("127.0.0.1:1", "127.0.0.1:2", bytes, 1 << 20), 256);
    }
}

#[test]
fn an_acknowledged_fragment_opens_the_bypass_again() {
    let limits = DatagramLimits::WHOLE;
    let mut sender =
        Link::new(address("10.0.0.1:1"), address("10.0.0.2:1"), limits).fragment_sender;
    sender.set_peer_buffer(8 << 20);
    let bypassed_kib = |sender: &mut FragmentSender, now| {
        (0..1_024).filter(|_| sender.try_bypass(1_024, Time(now))).count()
    };
    assert_eq!([0, 100_000].map(|now| bypassed_kib(&mut sender, now)), [128, 0]);
    let mut receiver = FragmentReceiver::new(MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
    sender.push(1, Bytes::from_static(b"append"));
    sender.poll(Time(100_000), &mut |part| {
        if let Ok(DatagramPart::Fragment(fragment)) = decode_part(part, PROTOCOL_VERSION) {
            receiver.on_fragment(Time(0), &fragment).expect("it is accepted");
        }
    });
    receiver.poll_acks(&mut |part| {
        if let Ok(DatagramPart::FragmentAck(ack)) = decode_part(part, PROTOCOL_VERSION) {
            sender.on_ack(Time(101_000), &ack);
        }
    });
    assert_eq!(bypassed_kib(&mut sender, 200_000), 64);
}

/// Found by a review: the whole round trip of the first probe counted as a queue.
#[test]
fn short_proposals_exceed_the_window_of_an_unused_link() {
    let mut sender = FragmentSender::new(1_348, MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
    sender.set_first_round_trip(100_000);
    for tag in 0..50 {
        sender.enqueue(tag, QueuedKind::ShortProposal, Bytes::from(vec![7; 1_000]).into(), Time(0));
    }
    let mut sent = 0;
    sender.poll(Time(0), &mut |_| sent += 1);
    assert_eq!(sent, 50);
}

/// Found by a review: the links to former members reduced the minimum windows for good.
#[test]
fn only_peers_that_answer_share_the_queue() {
    let mut leader = transport("10.0.0.1:1");
    let links = (2..10).map(|host| leader.link_to(address(&format!("10.0.0.{host}:1"))));
    assert_eq!(links.count(), 8);
    let bypassed_kib = |leader: &mut Transport, link: usize, now| {
        let sender = &mut leader.links[link].fragment_sender;
        sender.set_peer_buffer(8 << 20);
        (0..1_024).filter(|_| sender.try_bypass(1_024, now)).count()
    };
    for (now, answering, kib) in [(Time(60_000_000), 8, 32), (Time(120_000_000), 4, 64)] {
        for link in &mut leader.links[..answering] {
            link.fragment_sender.on_peer_heard(now);
        }
        leader.tick(now);
        assert_eq!(bypassed_kib(&mut leader, answering - 1, now), kib);
    }
}

/// Fragments would need acknowledgements, and could delay the appends.
#[test]
fn short_appends_bypass_the_window_after_a_reply_or_a_pause() {
    let there = address("127.0.0.1:2");
    let (mut leader, mut follower) = (transport("127.0.0.1:1"), transport("127.0.0.1:2"));
    follower.send(to_node_2(there, Message::Stopping), Time(0));
    let mut reply = finish(&mut follower, there).remove(0);
    let link = leader.link_to(there);
    leader.links[link].fragment_sender.set_first_round_trip(10);
    for index in 1..=20 {
        let now = Time(index * 10);
        leader.send(to_node_2(there, append(index, 50_000)), now);
        let mut frame = leader.open(&mut reply, []).expect("a frame");
        assert!(leader.next_message(&mut frame, Some(there), now).is_some());
    }
    for index in 21..=40 {
        leader.send(to_node_2(there, append(index, 50_000)), Time(index * 1_000));
    }
    assert!(!leader.links[0].has_fragments_due());
}

/// The congestion window can only respond to further losses if it sees them.
#[test]
fn short_appends_are_sent_as_fragments_after_a_loss() {
    let there = address("10.0.0.2:1");
    let (mut leader, mut follower) = (transport("10.0.0.1:1"), transport("10.0.0.2:1"));
    let (prev_log_index, hint_index, hint_term) = (Index(2), Index(1), Term(1));
    let outcome = AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term };
    let reply = AppendEntriesReply { term: Term(1), seq: 1, outcome };
    follower.send(to_node_2(there, Message::Raft(RaftMessage::AppendEntriesReply(reply))), Time(0));
    let mut reply = finish(&mut follower, there).remove(0);
    let mut frame = leader.open(&mut reply, []).expect("a frame");
    assert!(leader.next_message(&mut frame, Some(there), Time(0)).is_some());
    leader.send(to_node_2(there, append(1, 10)), Time(0));
    assert!(leader.links[0].has_fragments_due());
}

/// After a timeout, the leader starts at the same entry, but may send more entries.
#[test]
fn only_an_append_with_the_same_entries_is_a_repetition() {
    let there = address("10.0.0.2:1");
    let mut transport = transport("10.0.0.1:1");
    let mut longer = append(1, 3_000);
    if let Message::Raft(RaftMessage::AppendEntries(append)) = &mut longer {
        append.entries.to_mut().extend_from_within(..);
    }
    for message in [append(1, 3_000), append(1, 3_000), longer] {
        transport.send(to_node_2(there, message), Time(0));
    }
    assert_eq!(QueueRoom::MAX.messages - transport.links[0].fragment_sender.room().messages, 2);
}

/// Each entry is too long to share an append with another one.
#[test]
fn a_whole_window_fits_into_the_queue_while_the_window_is_open() {
    let there = address("10.0.0.2:1");
    let mut transport = transport("10.0.0.1:1");
    let mut indexes = 1..;
    while transport.send_windows(Time(0)).all(|(_, window)| window.bytes > 0) {
        transport.send(to_node_2(there, append(indexes.next().unwrap(), 2_000)), Time(0));
    }
    for index in indexes.take(crate::raft::progress::MAX_WINDOW.div_ceil(29_500)) {
        assert!(
            transport.links[0].fragment_sender.room().take(29_500),
            "no room for entry {index}"
        );
        transport.send(to_node_2(there, append(index, 29_500)), Time(0));
    }
}

/// A member that has moved is still the same instance, and ignores messages with numbers that
/// it has seen.
#[test]
fn long_messages_to_a_new_address_have_new_numbers() {
    let mut transport = transport("10.0.0.1:1");
    let mut receiver = FragmentReceiver::new(MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
    let mut arrived = 0;
    for (number, there) in ["10.0.0.2:1", "10.0.0.3:1", "10.0.0.2:1"].into_iter().enumerate() {
        let there = address(there);
        transport.send(to_node_2(there, append(number as u64, 3_000)), Time(0));
        for datagram in finish(&mut transport, there) {
            let frame = frame::open(&datagram);
            for part in frame.expect("a frame").parts {
                let part = decode_part(part, PROTOCOL_VERSION);
                // Datagrams can also contain probes.
                let Ok(DatagramPart::Fragment(fragment)) = part else { continue };
                let whole = receiver.on_fragment(Time(0), &fragment).expect("it is accepted");
                arrived += usize::from(whole.is_some());
            }
        }
        assert_eq!(arrived, number + 1);
        // Another node instance uses this address now.
        transport.link_to_instance(there, instance(3));
    }
}

/// Fragments are not sent repeatedly to an address that the receiver has left.
#[test]
fn long_messages_to_an_old_address_are_dropped() {
    let there = address("10.0.0.2:1");
    let mut transport = transport("10.0.0.1:1");
    let link = transport.link_to_instance(there, instance(2));
    transport.links[link].fragment_sender.push(1, Bytes::from(vec![b'x'; 3_000]));
    let mut batches = Vec::new();
    transport.finish(CLUSTER, [(there, None)].into_iter(), Time(0), &mut batches);
    assert!(batches.is_empty(), "node 2 is not verified at this address");
    assert!(!transport.links[link].has_fragments_due());
}

/// A former member had the same address as node 2, and is still a verified peer. It has stopped,
/// so it would not answer.
#[test]
fn probes_are_sent_to_the_receiver_of_long_datagrams() {
    let there = address("10.0.0.2:1");
    let mut transport = transport("10.0.0.1:1");
    transport.send(to_node_2(there, append(1, 1_000)), Time(0));
    let peers = [(there, Some(instance(3))), (there, Some(instance(2)))].into_iter();
    let mut probes = 0;
    for now in [0, 10_000_000] {
        let mut batches = Vec::new();
        transport.finish(CLUSTER, peers.clone(), Time(now), &mut batches);
        for (_, datagram) in datagrams(&batches) {
            let frame = frame::open(datagram);
            let frame = frame.expect("a frame");
            assert_eq!(frame.header.to, instance(2));
            let parts = frame.parts.map(|part| decode_part(part, PROTOCOL_VERSION));
            probes += parts.filter(|part| matches!(part, Ok(DatagramPart::Probe(_)))).count();
        }
    }
    assert!(probes > 1, "only the mark in the long datagram");
}

/// The messages are too long for a datagram, and are sent until no more fragments may be in
/// flight. This must not create frames without parts.
#[test]
fn a_full_queue_does_not_create_empty_frames() {
    let there = address("10.0.0.2:1");
    let member = |number: u64| Member {
        name: format!("{number:060}"),
        address: there.into(),
        node_id: Some(NodeId(number)),
        role: MemberRole::Learner,
    };
    let members = Membership::new(CLUSTER, (1..=100).map(member).collect());
    let hint = Message::MembershipHint(MembershipHint { index: Index(1), members });
    let mut transport = transport("10.0.0.1:1");
    let mut sent = 0;
    for _ in 0..100 {
        transport.send(to_node_2(there, hint.clone()), Time(0));
        sent += finish(&mut transport, there).len();
    }
    assert!((1..100).contains(&sent), "{sent}");
}

/// Sends a value of 3,000 equal bytes to node 2, and returns the datagrams. There is a second
/// peer without a link, such as a former member, so the transport keeps one unused link.
fn send_value(transport: &mut Transport, node_2: SocketAddr, byte: u8) -> Vec<Vec<u8>> {
    let mut message = append(byte.into(), 0);
    if let Message::Raft(RaftMessage::AppendEntries(append)) = &mut message {
        append.entries.to_mut()[0].payload = Payload::Client(vec![byte; 3_000].into());
    }
    transport.send(to_node_2(node_2, message), Time(0));
    let peers = [(node_2, Some(instance(2))), (address("10.0.0.9:1"), None)];
    let mut batches = Vec::new();
    transport.finish(CLUSTER, peers.into_iter(), Time(0), &mut batches);
    datagrams(&batches).map(|(_, datagram)| datagram.to_vec()).collect()
}

/// Returns the values in the appends that these datagrams complete.
fn reassemble(receiver: &mut FragmentReceiver, datagrams: &[Vec<u8>]) -> Vec<Payload> {
    let parts = datagrams.iter().flat_map(|datagram| frame::open(datagram).unwrap().parts);
    let complete = |part| match decode_part(part, PROTOCOL_VERSION).unwrap() {
        DatagramPart::Fragment(fragment) => receiver.on_fragment(Time(0), &fragment).unwrap(),
        _ => None,
    };
    let messages = parts.filter_map(complete).map(|it| codec::decode_shared(&it).unwrap());
    messages.map(|message| message.append().unwrap().entries[0].payload.clone()).collect()
}

/// Found by a review: the old link used a message id again, and the follower stored an entry
/// that consisted of two values.
#[test]
fn messages_are_not_mixed_if_a_peer_returns_to_an_earlier_address() {
    let (first, second) = (address("10.0.0.2:1"), address("10.0.0.3:1"));
    let mut transport = transport("10.0.0.1:1");
    let mut receiver = FragmentReceiver::new(MAX_LONG_BYTES, FRAGMENT_TIMEOUT_US);
    let is_only = |values: Vec<_>, byte| values == [Payload::Client(vec![byte; 3_000].into())];
    assert!(is_only(reassemble(&mut receiver, &send_value(&mut transport, first, 1)), 1));
    // The second path fails after one datagram.
    assert!(reassemble(&mut receiver, &send_value(&mut transport, second, 2)[..1]).is_empty());
    assert!(is_only(reassemble(&mut receiver, &send_value(&mut transport, first, 3)), 3));
}

#[test]
fn only_the_current_address_of_a_peer_has_a_send_window() {
    let mut transport = transport("10.0.0.1:1");
    send_value(&mut transport, address("10.0.0.2:1"), 0);
    for byte in 1..200 {
        send_value(&mut transport, address("10.0.0.3:1"), byte);
    }
    let windows = transport.send_windows(Time(0)).filter(|(node, _)| *node == NodeId(2));
    assert_eq!(windows.map(|(_, window)| window.bytes).collect::<Vec<_>>(), [0]);
}

/// Found with real disks: all appends bypassed the congestion window, so it never grew. A follower
/// whose window had started small kept needing snapshots.
#[test]
fn the_send_window_on_loopback_includes_what_bypasses_the_congestion_window() {
    let windows_kib = |own, peer| {
        let mut transport = transport(own);
        let link = transport.link_to(address(peer));
        let sender = &mut transport.links[link].fragment_sender;
        sender.set_peer_buffer(4 << 20);
        [Priority::Normal, Priority::High].map(|priority| {
            sender.set_priority(priority);
            sender.send_window(Time(0)).bytes >> 10
        })
    };
    assert_eq!(windows_kib("127.0.0.1:1", "127.0.0.1:2"), [1_024, 2_048]);
    assert_eq!(windows_kib("10.0.0.1:1", "10.0.0.2:1"), [256, 256]);
}

#[test]
fn a_window_is_full_only_while_fragments_wait_for_it() {
    let there = address("10.0.0.2:1");
    let mut transport = transport("10.0.0.1:1");
    let link = transport.link_to(there);
    let is_full = [(1, 3_000), (2, 100_000)].map(|(index, length)| {
        transport.send(to_node_2(there, append(index, length)), Time(0));
        transport.links[link].fragment_sender.is_window_full()
    });
    assert_eq!(is_full, [false, true]);
    transport.links[link].clear();
    assert!(!transport.links[link].fragment_sender.is_window_full(), "no fragment waits");
}

/// The system forwards or drops the datagrams of a batch together.
#[test]
fn each_probe_is_sent_in_a_batch_of_its_own() {
    let there = address("127.0.0.1:2");
    let mut transport = transport("127.0.0.1:1");
    transport.send(to_node_2(there, append(1, 1_000)), Time(0));
    finish(&mut transport, there);
    // The mark was not answered.
    transport.send(to_node_2(there, append(2, 1_000)), Time(60_000));
    let (peers, mut batches) = ([(there, Some(instance(2)))], Vec::new());
    transport.finish(CLUSTER, peers.into_iter(), Time(60_000), &mut batches);
    assert_eq!(batches.iter().map(DatagramBatch::len).collect::<Vec<_>>(), [1, 1, 1]);
}
