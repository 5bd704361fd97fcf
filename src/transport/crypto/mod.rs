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
//!   only after it has returned a new random number (`membership::peers`).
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
//! cluster changes its secret in three rolling restarts (`docs/security.md`).

mod replay_window;

use std::collections::{BTreeMap, BTreeSet};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};

use crate::cluster::wire::message::Envelope;
use crate::types::ids::NodeInstance;
use crate::types::keyring::{Keyring, Secret};

use super::DecodeError;
use super::frame::{
    self, COMMON_HEADER_BYTES, Checksummer, DatagramFrame, Header, Integrity, SEALED_HEADER_BYTES,
    TAG_BYTES,
};

use self::replay_window::ReplayWindow;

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
    counter: u64,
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

    /// Returns the receiver that the header of a datagram names, or `ANYONE` if the header is
    /// invalid.
    #[cfg(any(test, feature = "sim"))]
    pub fn receiver_of(datagram: &[u8], is_sealed: bool) -> NodeInstance {
        let integrity = if is_sealed { Integrity::Seal } else { Integrity::Checksum };
        let header = frame::read_header(datagram, integrity);
        header.map_or(Envelope::ANYONE, |(header, _)| header.to)
    }

    /// Returns the integrity protection to pass to `FrameWriter::begin`.
    pub fn integrity(&self) -> Integrity {
        match self {
            DatagramSealer::Checksum(_) => Integrity::Checksum,
            DatagramSealer::Secret(_) => Integrity::Seal,
        }
    }

    /// Sets the number of datagrams that were sent before.
    #[cfg(any(test, fuzzing))]
    pub fn set_counter(&mut self, count: u64) {
        if let DatagramSealer::Secret(sealed) = self {
            sealed.counter = count;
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
        if to.node_id != self.own.node_id && to != Envelope::ANYONE {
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
mod tests;
