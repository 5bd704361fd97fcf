//! Encrypts and authenticates datagrams with the secret of the cluster.
//!
//! A node accepts a datagram only if its sender has the secret, and it accepts each datagram only
//! once.
//!
//! Datagrams are sealed with AES-256-GCM. The header is authenticated, but not encrypted. It
//! contains the cluster id, the sender's and the receiver's node id and boot id, the fingerprint of
//! the secret, and a counter.
//!
//! ```text
//!   secret ─► HKDF-SHA-256 ─┬─► 4 bytes: fingerprint of the secret
//!                           └─ node id, boot id, epoch ─► key of the sender
//!   counter = epoch (40 bits) · number (24 bits)      nonce = 32 zero bits · counter
//! ```
//!
//! # Why a key never uses a nonce twice
//!
//! - Each key belongs to one secret, one node id, one boot id and one epoch. The boot id is a
//!   random number that the operating system generates at each start. A restarted node therefore
//!   uses new keys, and it needs no counter on disk.
//! - One `DatagramSealer` counts all datagrams that a node sends after a start, to any receiver. It
//!   cannot be cloned, and its counter never decreases.
//! - A new epoch, and with it a new key, begins after 2^24 datagrams. A key therefore encrypts at
//!   most 2^36 blocks, which is safe for AES-GCM.
//!
//! This assumes that two starts with the same node id never generate the same 64-bit number. It
//! also assumes that a running node is never copied or reset to an earlier state, for example by a
//! snapshot of a virtual machine. Such a node would continue with the same boot id and an earlier
//! counter.
//!
//! # Replayed datagrams
//!
//! For each known sender, a window records which counters have been accepted. A counter that was
//! accepted before, or that is older than the window, is rejected. An attacker can replay datagrams
//! that were sent
//!
//! - from the current instance of the sender to the current instance of this node: the window
//!   rejects them.
//! - to an earlier instance of this node: they contain its boot id, so the protocol rejects them.
//!   Only a hello may have no receiver, and it proves nothing about its sender: a node is verified
//!   only after it has returned a new random number (`cluster::peers`).
//! - from an earlier instance of the sender: the window of that instance rejects them, if it still
//!   exists. Otherwise the instance is not verified any more, and replayed datagrams cannot answer
//!   a new challenge. At most, they cause a challenge to the address that this node has for the
//!   sender.
//! - between two other nodes: they contain the node id of another receiver, so they are rejected
//!   without being decrypted.
//! - by this node, after this start or an earlier one: they are rejected in the same way.
//!
//! The window of a node instance is kept as long as the instance is verified. The number of windows
//! for other instances is limited. To occupy a window, a sender must have the secret or replay a
//! datagram that was sent to this node.
//!
//! # Changing the secret
//!
//! A node can have two secrets. It seals with the first one and opens datagrams of both, so a
//! cluster changes its secret in three rolling restarts (`docs/production.md`).

mod replay_window;

use std::collections::{BTreeMap, BTreeSet};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};

use crate::types::ids::NodeInstance;
use crate::types::keyring::{Keyring, Secret};

use self::replay_window::ReplayWindow;
use super::frame::{
    self, COMMON_HEADER_BYTES, Checksummer, DatagramFrame, Header, Integrity, SEALED_HEADER_BYTES,
    TAG_BYTES,
};
use crate::types::encoding::DecodeError;

/// Maximum number of senders that are remembered without being verified.
const MAX_UNVERIFIED_SENDERS: usize = 64;
/// Separates these keys from others that may be derived from the same secret.
const SALT: &[u8] = b"kontiki seal 1";

/// Protects sent datagrams and checks received ones.
#[derive(Debug)]
pub enum DatagramSealer {
    /// With a checksum, for trusted networks.
    Checksum(Checksummer),
    /// With a secret.
    Secret(Box<Sealed>),
}

/// Keys and counters of one node instance. Not `Clone`, because two copies would use the same
/// nonces.
pub struct Sealed {
    own: NodeInstance,
    sources: Vec<KeySource>,
    key: Key,
    pub(super) counter: u64,
    senders: BTreeMap<(NodeInstance, usize), Box<Sender>>,
    /// Number of datagrams that were opened.
    opened: u64,
}

/// Derives the keys of one secret.
struct KeySource {
    fingerprint: [u8; 4],
    secret: Prk,
}

/// The key of one sender for one epoch.
struct Key {
    epoch: u64,
    cipher: LessSafeKey,
}

/// A sender that uses one of the secrets.
struct Sender {
    key: Key,
    window: ReplayWindow,
    /// Value of `Sealed::opened` after the last datagram of this sender.
    last_opened: u64,
}

impl DatagramSealer {
    /// Creates the sealer of the node instance `own`. Without secrets it uses checksums.
    pub fn new(secrets: Option<&Keyring>, own: NodeInstance) -> DatagramSealer {
        let Some(secrets) = secrets else {
            return DatagramSealer::Checksum(Checksummer::default());
        };
        let sources: Vec<KeySource> = secrets.iter().map(KeySource::new).collect();
        let key = sources[0].key(own, 0);
        let (counter, senders) = (0, BTreeMap::new());
        DatagramSealer::Secret(Box::new(Sealed { own, sources, key, counter, senders, opened: 0 }))
    }

    /// Returns the integrity protection to pass to `FrameWriter::begin`.
    pub fn integrity(&self) -> Integrity {
        match self {
            DatagramSealer::Checksum(_) => Integrity::Checksum,
            DatagramSealer::Secret(_) => Integrity::Seal,
        }
    }

    /// Adds the checksum or the seal to the frame at the end of the buffer, from `start` on. The
    /// frame must have been started with `integrity()`.
    pub fn seal(&mut self, buffer: &mut Vec<u8>, start: usize) {
        match self {
            DatagramSealer::Checksum(checksummer) => checksummer.write(&mut buffer[start..]),
            DatagramSealer::Secret(sealed) => sealed.seal(buffer, start),
        }
    }

    /// Opens a datagram. A datagram that is not authentic does not change the state, but its content
    /// may be overwritten. The replay windows of the `verified` instances are kept.
    #[inline]
    pub fn open<'a>(
        &mut self,
        datagram: &'a mut [u8],
        verified: impl IntoIterator<Item = NodeInstance>,
    ) -> Result<DatagramFrame<'a>, DecodeError> {
        match self {
            DatagramSealer::Checksum(checksummer) => checksummer.open(datagram),
            DatagramSealer::Secret(sealed) => sealed.open(datagram, verified),
        }
    }
}

impl Sealed {
    fn seal(&mut self, buffer: &mut Vec<u8>, start: usize) {
        let counter = self.counter;
        // At a million datagrams per second, this takes half a million years.
        self.counter = counter.checked_add(1).expect("the counter does not overflow");
        if epoch(counter) != self.key.epoch {
            self.key = self.sources[0].key(self.own, epoch(counter));
        }
        let (header, parts) = buffer[start..].split_at_mut(SEALED_HEADER_BYTES);
        header[COMMON_HEADER_BYTES..COMMON_HEADER_BYTES + 4]
            .copy_from_slice(&self.sources[0].fingerprint);
        header[COMMON_HEADER_BYTES + 4..].copy_from_slice(&counter.to_le_bytes());
        let aad = Aad::from(&*header);
        let tag = self.key.cipher.seal_in_place_separate_tag(nonce(counter), aad, parts);
        let tag = tag.expect("a datagram is shorter than the limit of the cipher");
        buffer.extend_from_slice(tag.as_ref());
    }

    fn open<'a>(
        &mut self,
        datagram: &'a mut [u8],
        verified: impl IntoIterator<Item = NodeInstance>,
    ) -> Result<DatagramFrame<'a>, DecodeError> {
        let (header, mut cursor) = frame::read_header(datagram, Integrity::Seal)?;
        let fingerprint: [u8; 4] = cursor.array()?;
        let counter = cursor.u64()?;
        if cursor.rest().len() < TAG_BYTES {
            return Err(DecodeError::TooShort);
        }
        let source = self.sources.iter().position(|source| source.fingerprint == fingerprint);
        let source = source.ok_or(DecodeError::Secret)?;
        let Header { from, to, .. } = header;
        // Reject datagrams for other receivers without decrypting them. Datagrams of this node only
        // come back if they are replayed.
        if to.node_id != self.own.node_id && to != NodeInstance::ANYONE {
            return Err(DecodeError::Addressee);
        }
        let known = self.senders.get_mut(&(from, source));
        let replayed = known.as_ref().is_some_and(|sender| !sender.window.is_new(counter));
        if from.node_id == self.own.node_id || replayed {
            return Err(DecodeError::Replayed);
        }
        let new_key = match &known {
            Some(sender) if sender.key.epoch == epoch(counter) => None,
            _ => Some(self.sources[source].key(from, epoch(counter))),
        };
        let key = new_key.as_ref().or(known.as_ref().map(|sender| &sender.key));
        let cipher = &key.expect("a new key was derived for an unknown sender").cipher;
        let (header_bytes, sealed) = datagram.split_at_mut(SEALED_HEADER_BYTES);
        let opened = cipher.open_in_place(nonce(counter), Aad::from(&*header_bytes), sealed);
        opened.map_err(|_| DecodeError::Forged)?;
        self.opened += 1;
        let last_opened = self.opened;
        match known {
            Some(sender) => sender.on_opened(new_key, counter, last_opened),
            None => {
                let key = new_key.expect("a new key was derived for an unknown sender");
                let mut sender = Box::new(Sender { key, window: ReplayWindow::new(), last_opened });
                sender.window.take(counter);
                self.forget(verified);
                self.senders.insert((from, source), sender);
            }
        }
        let end = datagram.len() - TAG_BYTES;
        DatagramFrame::of(header, &datagram[SEALED_HEADER_BYTES..end])
    }

    /// If there are too many senders that are not verified, removes the one that has been silent
    /// for the longest time.
    fn forget(&mut self, verified: impl IntoIterator<Item = NodeInstance>) {
        if self.senders.len() < MAX_UNVERIFIED_SENDERS {
            return;
        }
        let verified = BTreeSet::from_iter(verified);
        let unverified =
            || self.senders.iter().filter(|((instance, _), _)| !verified.contains(instance));
        if unverified().count() >= MAX_UNVERIFIED_SENDERS
            && let Some(oldest) = unverified().min_by_key(|(_, sender)| sender.last_opened)
        {
            let oldest = *oldest.0;
            self.senders.remove(&oldest);
        }
    }
}

impl Sender {
    fn on_opened(&mut self, new_key: Option<Key>, counter: u64, last_opened: u64) {
        // A late datagram of the previous epoch must not replace the newer key.
        if let Some(key) = new_key.filter(|key| key.epoch > self.key.epoch) {
            self.key = key;
        }
        self.window.take(counter);
        self.last_opened = last_opened;
    }
}

/// Returns the fingerprints of the secrets. Operators can compare them between nodes. They reveal
/// nothing about the secrets.
pub fn fingerprints(secrets: &Keyring) -> Vec<String> {
    let hex =
        |secret| KeySource::new(secret).fingerprint.map(|byte| format!("{byte:02x}")).concat();
    secrets.iter().map(hex).collect()
}

impl KeySource {
    fn new(secret: &Secret) -> KeySource {
        let secret = Salt::new(HKDF_SHA256, SALT).extract(secret.bytes());
        let mut hash = [0; 32];
        let derived = secret.expand(&[b"name"], HKDF_SHA256);
        derived.and_then(|derived| derived.fill(&mut hash)).expect("32 bytes are a valid length");
        let [a, b, c, d, ..] = hash;
        KeySource { fingerprint: [a, b, c, d], secret }
    }

    fn key(&self, sender: NodeInstance, epoch: u64) -> Key {
        let numbers = [sender.node_id.0, sender.boot_id.0].map(u64::to_le_bytes);
        let epoch_bytes = epoch.to_le_bytes();
        let info: [&[u8]; 4] = [b"run", &numbers[0], &numbers[1], &epoch_bytes];
        let key = self.secret.expand(&info, &AES_256_GCM).expect("the length of a key is valid");
        Key { epoch, cipher: LessSafeKey::new(UnboundKey::from(key)) }
    }
}

/// Returns the epoch of a counter.
fn epoch(counter: u64) -> u64 {
    counter >> 24
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Omits the secrets and the keys.
impl std::fmt::Debug for Sealed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sealed")
            .field("secrets", &self.sources.len())
            .field("counter", &self.counter)
            .field("senders", &self.senders.keys())
            .finish()
    }
}

#[cfg(test)]
mod tests {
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
    fn sealed(
        seal: &mut DatagramSealer,
        from: NodeInstance,
        to: NodeInstance,
        part: &[u8],
    ) -> Vec<u8> {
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
        assert!(
            !datagram.windows(4).any(|window| window == b"word"),
            "the datagram is not encrypted"
        );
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
    #[ignore = "host test: real time"]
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
        let to_all = sealed(&mut a, instance(1), NodeInstance::ANYONE, b"x");
        for seal in [&mut a, &mut next] {
            assert_eq!(
                opened(seal, &to_all),
                Err(DecodeError::Replayed),
                "a node must not accept its own datagrams"
            );
        }
        let mut third = seal_of(instance(3), &[FIRST]);
        assert_eq!(
            opened(&mut third, &datagram),
            Err(DecodeError::Addressee),
            "sent to another node"
        );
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
        let same =
            starts.map(|own| sealed(&mut seal_of(own, &[FIRST]), own, instance(9), &[0; 64]));
        // Ignore the tags: they also differ because the headers do.
        let parts = same.iter().map(|datagram| &datagram[58..datagram.len() - TAG_BYTES]);
        let distinct: BTreeSet<_> = parts.collect();
        assert_eq!(distinct.len(), 3, "the same key and nonce");
        let mut seal = seal_of(instance(1), &[FIRST]);
        let counters =
            (0..100).map(|to| sealed(&mut seal, instance(1), instance(2 + to % 3), &[0; 8]));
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
            let hello =
                sealed(&mut seal_of(unverified, &[FIRST]), unverified, instance(9), b"hello");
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
                let datagram =
                    sealed(&mut seal_of(instance(1), from), instance(1), instance(2), b"x");
                let answer = opened(&mut seal_of(instance(2), to), &datagram);
                assert_eq!(answer, Ok(b"x".to_vec()), "from {from:?} to {to:?}");
            }
        }
        let datagram = sealed(&mut seal_of(instance(1), steps[0]), instance(1), instance(2), b"x");
        assert_eq!(
            opened(&mut seal_of(instance(2), steps[3]), &datagram),
            Err(DecodeError::Secret)
        );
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
        inner(&mut b).senders.get_mut(&(instance(1), 0)).expect("known").key =
            Key { epoch: 1, ..old };
        let datagram = sealed(&mut a, instance(1), instance(2), b"x");
        assert_eq!(opened(&mut b, &datagram), Err(DecodeError::Forged));
    }

    #[test]
    fn debug_output_does_not_contain_the_secret() {
        let shown = format!("{:?} {:?}", seal_of(instance(1), &[FIRST]), secrets(&[FIRST]));
        // The bytes of the secret are 0x22, which is 34 in a list of decimal numbers.
        assert!(!shown.contains("22") && !shown.contains("34, 34"), "{shown}");
    }
}
