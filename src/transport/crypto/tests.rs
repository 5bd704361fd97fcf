use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::transport::frame::{FrameWriter, Header};
use crate::types::ids::{BootId, ClusterId, NodeId};
use crate::types::membership::versions::PROTOCOL_VERSION;

use super::*;

const OLD: &str = "1111111111111111111111111111111111111111111111111111111111111100";
const FIRST: &str = "2222222222222222222222222222222222222222222222222222222222222200";
const SECOND: &str = "3333333333333333333333333333333333333333333333333333333333333300";

fn instance(number: u64) -> NodeInstance {
    NodeInstance { node_id: NodeId(number), boot_id: BootId(number) }
}

fn secrets(texts: &[&str]) -> Keyring {
    Keyring::parse(texts.iter().copied()).expect("secrets")
}

fn seal_of(own: NodeInstance, texts: &[&str]) -> DatagramSealer {
    DatagramSealer::new(Some(&secrets(texts)), own)
}

fn header(from: NodeInstance, to: NodeInstance) -> Header {
    Header { version: PROTOCOL_VERSION, cluster: ClusterId(7), from, to }
}

/// Returns a sealed datagram with one part.
fn sealed(seal: &mut DatagramSealer, from: NodeInstance, to: NodeInstance, part: &[u8]) -> Vec<u8> {
    sealed_with(seal, header(from, to), part)
}

fn sealed_with(seal: &mut DatagramSealer, header: Header, part: &[u8]) -> Vec<u8> {
    let mut writer = FrameWriter::new();
    writer.begin(&header, 1_400, seal.integrity());
    assert!(writer.push(part));
    writer.complete(|buffer, start| seal.seal(buffer, start));
    writer.replace_buffer(Vec::new())
}

/// Opens a copy of the datagram and returns its only part.
fn opened(seal: &mut DatagramSealer, datagram: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut bytes = datagram.to_vec();
    let frame = seal.open(&mut bytes, [])?;
    Ok(frame.parts.flatten().copied().collect())
}

fn inner(seal: &mut DatagramSealer) -> &mut Sealed {
    match seal {
        DatagramSealer::Secret(sealed) => sealed,
        DatagramSealer::Checksum(_) => panic!("not sealed"),
    }
}

#[test]
fn a_sealed_datagram_can_be_opened_once() {
    let (mut a, mut b) = (seal_of(instance(1), &[FIRST]), seal_of(instance(2), &[FIRST]));
    let datagram = sealed(&mut a, instance(1), instance(2), b"some words");
    let mut bytes = datagram.clone();
    let frame = b.open(&mut bytes, []).expect("it opens");
    assert_eq!(frame.header, header(instance(1), instance(2)));
    assert_eq!(frame.parts.collect::<Vec<_>>(), [b"some words"]);
    assert_eq!(opened(&mut b, &datagram), Err(DecodeError::Replayed));
    assert!(!datagram.windows(4).any(|window| window == b"word"), "the datagram is not encrypted");
}

/// The header, the fingerprint, the counter, the parts and the tag are all authenticated.
#[test]
fn every_flipped_bit_is_detected() {
    let (mut a, mut b) = (seal_of(instance(1), &[FIRST]), seal_of(instance(2), &[FIRST]));
    let datagram = sealed(&mut a, instance(1), instance(2), b"some words");
    for bit in 0..datagram.len() * 8 {
        let mut flipped = datagram.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(b.open(&mut flipped, []).is_err(), "bit {bit}");
    }
    assert!(inner(&mut b).senders.is_empty(), "an unauthenticated sender was stored");
    assert_eq!(opened(&mut b, &datagram), Ok(b"some words".to_vec()));
}

/// Programs are developed with debug builds. If encryption were slow in them, a value of 1 MB would
/// delay all heartbeats, and cost the leader its role.
#[test]
fn encryption_is_fast_without_optimization() {
    let (mut a, mut b) = (seal_of(instance(1), &[FIRST]), seal_of(instance(2), &[FIRST]));
    let part = vec![7; 1_300];
    let seal_and_open = || {
        let started_at = Instant::now();
        let datagram = sealed(&mut a, instance(1), instance(2), &part);
        assert_eq!(opened(&mut b, &datagram).as_ref(), Ok(&part));
        started_at.elapsed()
    };
    // The shortest of many attempts does not depend on other programs.
    let shortest = std::iter::repeat_with(seal_and_open).take(50).min();
    assert!(shortest < Some(Duration::from_micros(500)), "{shortest:?}");
}

#[test]
fn truncated_datagrams_are_rejected() {
    let (mut a, mut b) = (seal_of(instance(1), &[FIRST]), seal_of(instance(2), &[FIRST]));
    let datagram = sealed(&mut a, instance(1), instance(2), b"some words");
    for length in 0..datagram.len() {
        assert!(opened(&mut b, &datagram[..length]).is_err(), "{length} bytes");
    }
}

#[test]
fn each_error_has_its_own_reason() {
    let (mut a, mut b) = (seal_of(instance(1), &[FIRST]), seal_of(instance(2), &[SECOND]));
    let datagram = sealed(&mut a, instance(1), instance(2), b"x");
    assert_eq!(opened(&mut b, &datagram), Err(DecodeError::Secret));
    let mut unsealed = DatagramSealer::new(None, instance(3));
    assert_eq!(opened(&mut unsealed, &datagram), Err(DecodeError::Integrity));
    let in_clear = sealed(&mut unsealed, instance(3), instance(2), b"x");
    assert_eq!(opened(&mut b, &in_clear), Err(DecodeError::Integrity));
    let mut next = seal_of(NodeInstance { boot_id: BootId(7), ..instance(1) }, &[FIRST]);
    let to_all = sealed(&mut a, instance(1), Envelope::ANYONE, b"x");
    for seal in [&mut a, &mut next] {
        assert_eq!(
            opened(seal, &to_all),
            Err(DecodeError::Replayed),
            "a node must not accept its own datagrams"
        );
    }
    let mut third = seal_of(instance(3), &[FIRST]);
    assert_eq!(opened(&mut third, &datagram), Err(DecodeError::Addressee), "sent to another node");
    assert_eq!(opened(&mut third, &to_all), Ok(b"x".to_vec()));
    let mut other = seal_of(instance(2), &[FIRST]);
    let mut forged = datagram.clone();
    *forged.last_mut().expect("a byte") ^= 1;
    assert_eq!(opened(&mut other, &forged), Err(DecodeError::Forged));
}

/// Checks the format byte by byte. A change requires a new format version.
#[test]
fn a_sealed_datagram_has_the_documented_format() {
    let from = NodeInstance { node_id: NodeId(1), boot_id: BootId(2) };
    let mut seal = seal_of(from, &[FIRST]);
    seal.set_counter(0x0102_0304_0506);
    let header = Header { version: 6, ..header(from, instance(3)) };
    let datagram = sealed_with(&mut seal, header, b"abc");
    let hex: String = datagram.iter().map(|byte| format!("{byte:02x}")).collect();
    // These bytes were verified with an implementation in another language.
    let expected = [
        "4b544b490601",                     // magic, version, integrity
        "0700000000000000",                 // cluster
        "01000000000000000200000000000000", // sender
        "03000000000000000300000000000000", // receiver
        "d1d41b28",                         // fingerprint of the secret
        "0605040302010000",                 // counter
        "7a3d913a",                         // a length and three bytes, encrypted
        "77bd630aa73163ccdc840a8fcc5ce044", // tag
    ];
    assert_eq!(hex, expected.concat());
}

/// The counter starts at 0 again after a restart, but the key is a different one.
#[test]
fn a_key_never_uses_a_nonce_twice() {
    let starts =
        [instance(1), NodeInstance { node_id: NodeId(1), boot_id: BootId(2) }, instance(2)];
    let same = starts.map(|own| sealed(&mut seal_of(own, &[FIRST]), own, instance(9), &[0; 64]));
    // Ignore the tags: they also differ because the headers do.
    let parts = same.iter().map(|datagram| &datagram[58..datagram.len() - TAG_BYTES]);
    let distinct: BTreeSet<_> = parts.collect();
    assert_eq!(distinct.len(), 3, "the same key and nonce");
    let mut seal = seal_of(instance(1), &[FIRST]);
    let counters = (0..100).map(|to| sealed(&mut seal, instance(1), instance(2 + to % 3), &[0; 8]));
    let counters: BTreeSet<_> = counters.map(|datagram| datagram[50..58].to_vec()).collect();
    assert_eq!(counters.len(), 100);
}

/// Datagrams of a verified instance are recognized as replayed, no matter how many other senders
/// follow.
#[test]
fn windows_of_verified_senders_are_kept() {
    let (member, mut node) = (instance(1), seal_of(instance(9), &[FIRST]));
    let mut of_member = seal_of(member, &[FIRST]);
    let words = sealed(&mut of_member, member, instance(9), b"vote");
    assert!(node.open(&mut words.clone(), [member]).is_ok());
    for number in 100..1_000 {
        let unverified = instance(number);
        let hello = sealed(&mut seal_of(unverified, &[FIRST]), unverified, instance(9), b"hello");
        assert!(node.open(&mut hello.clone(), [member]).is_ok());
    }
    assert_eq!(node.open(&mut words.clone(), [member]).err(), Some(DecodeError::Replayed));
    assert_eq!(inner(&mut node).senders.len(), 64 + 1);
    // If there are too many unverified senders, the window of the sender that has been silent for
    // the longest time is removed. Sender 936 sends again, so sender 937 loses its window.
    let hello =
        |id: u64, seal: &mut DatagramSealer| sealed(seal, instance(id), instance(9), b"hello");
    let mut oldest = seal_of(instance(936), &[FIRST]);
    let first = hello(936, &mut oldest);
    assert_eq!(node.open(&mut first.clone(), [member]).err(), Some(DecodeError::Replayed));
    assert!(node.open(&mut hello(936, &mut oldest), [member]).is_ok());
    assert!(
        node.open(&mut hello(2_000, &mut seal_of(instance(2_000), &[FIRST])), [member]).is_ok()
    );
    assert_eq!(node.open(&mut first.clone(), [member]).err(), Some(DecodeError::Replayed));
    let second = hello(937, &mut seal_of(instance(937), &[FIRST]));
    assert!(
        node.open(&mut second.clone(), [member]).is_ok(),
        "the window of the longest silent sender was kept"
    );
}

/// Both secrets open datagrams, and the first one seals them. All nodes can therefore communicate
/// at each step of a change.
#[test]
fn a_secret_can_be_changed_step_by_step() {
    let steps = [&[OLD][..], &[OLD, FIRST], &[FIRST, OLD], &[FIRST]];
    for pair in steps.windows(2) {
        for (from, to) in [(pair[0], pair[1]), (pair[1], pair[0])] {
            let datagram = sealed(&mut seal_of(instance(1), from), instance(1), instance(2), b"x");
            let answer = opened(&mut seal_of(instance(2), to), &datagram);
            assert_eq!(answer, Ok(b"x".to_vec()), "from {from:?} to {to:?}");
        }
    }
    let datagram = sealed(&mut seal_of(instance(1), steps[0]), instance(1), instance(2), b"x");
    assert_eq!(opened(&mut seal_of(instance(2), steps[3]), &datagram), Err(DecodeError::Secret));
}

/// Each epoch has its own key. Late datagrams of the previous epoch can still be opened.
#[test]
fn each_epoch_has_its_own_key() {
    let (mut a, mut b) = (seal_of(instance(1), &[FIRST]), seal_of(instance(2), &[FIRST]));
    inner(&mut a).counter = (1 << 24) - 2;
    let datagrams: Vec<_> =
        (0..4).map(|n| sealed(&mut a, instance(1), instance(2), &[n; 40])).collect();
    assert_eq!(inner(&mut a).key.epoch, 1);
    // The last datagram is late and belongs to the previous epoch.
    let results = [0, 2, 3, 1].map(|n: usize| opened(&mut b, &datagrams[n]));
    assert_eq!(results, [0, 2, 3, 1].map(|n| Ok(vec![n; 40])));
    assert_eq!(inner(&mut b).senders[&(instance(1), 0)].key.epoch, 1, "the newer key is kept");
    // The key of the previous epoch does not open datagrams of this one.
    let old = KeySource::new(secrets(&[FIRST]).iter().next().expect("one")).key(instance(1), 0);
    inner(&mut b).senders.get_mut(&(instance(1), 0)).expect("known").key = Key { epoch: 1, ..old };
    let datagram = sealed(&mut a, instance(1), instance(2), b"x");
    assert_eq!(opened(&mut b, &datagram), Err(DecodeError::Forged));
}

#[test]
fn debug_output_does_not_contain_the_secret() {
    let shown = format!("{:?} {:?}", seal_of(instance(1), &[FIRST]), secrets(&[FIRST]));
    // The bytes of the secret are 0x22, which is 34 in a list of decimal numbers.
    assert!(!shown.contains("22") && !shown.contains("34, 34"), "{shown}");
}
