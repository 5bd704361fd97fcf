//! Builds frames byte by byte, as documented in the library's `transport` modules. Tests use them
//! to send invalid messages and to verify the documented format.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};

use super::relay::RecordedDatagram;

/// The secret of encrypted clusters, as written in the config.
pub const SECRET: &str = "5f10c3a94e77b2d806f1aa3c9be4d265708192a3b4c5d6e7f8091a2b3c4d5e6f";

/// A node id and a boot id.
pub type NodeInstance = [u64; 2];

/// The ids in the header of a frame, as documented in the library's `transport::frame`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FrameHeader {
    pub cluster: u64,
    pub from: NodeInstance,
    pub to: NodeInstance,
}

const CHECKSUM_AT: usize = 46;
/// Header length of a frame with a checksum, in bytes.
pub const HEADER_LEN: usize = 50;

/// Writes the correct checksum into a frame.
pub fn write_checksum(frame: &mut [u8]) {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&frame[..CHECKSUM_AT]);
    hasher.update(&frame[HEADER_LEN..]);
    let sum = hasher.finalize();
    frame[CHECKSUM_AT..HEADER_LEN].copy_from_slice(&sum.to_le_bytes());
}

impl FrameHeader {
    /// Returns the ids in the header of a frame, encrypted or not. Returns `None` if the frame is
    /// too short, or does not start with the magic number and a supported protocol version.
    pub fn of(frame: &[u8]) -> Option<FrameHeader> {
        let number = |at: usize| Some(u64::from_le_bytes(frame.get(at..at + 8)?.try_into().ok()?));
        if !matches!(frame.get(..5)?, b"KTKI\x08" | b"KTKI\x09") {
            return None;
        }
        Some(FrameHeader {
            cluster: number(6)?,
            from: [number(14)?, number(22)?],
            to: [number(30)?, number(38)?],
        })
    }
}

/// Returns the header of the next frame that `from` would send to `to`, based on their last frames.
pub fn header_between(recording: &[RecordedDatagram], from: usize, to: usize) -> FrameHeader {
    let last_header_of = |node_index: usize| {
        let frames = recording.iter().rev().filter(move |datagram| datagram.from == node_index);
        frames
            .filter_map(|datagram| FrameHeader::of(&datagram.bytes))
            .find(|header| header.cluster != 0)
    };
    let (Some(from), Some(to)) = (last_header_of(from), last_header_of(to)) else {
        panic!("one of the two nodes sent no frame");
    };
    FrameHeader { cluster: from.cluster, from: from.from, to: to.from }
}

/// Creates frames with a valid checksum or authentication tag.
pub struct Forger {
    secret: Option<Prk>,
    counter: u64,
    /// The sender of the last encrypted frame, and its key.
    key: Option<([u64; 2], LessSafeKey)>,
}

impl Forger {
    /// Creates a forger for a cluster that uses [`SECRET`] if `sealed` is true, and otherwise for
    /// one without a secret.
    pub fn new(sealed: bool) -> Forger {
        let secret = |at: usize| u8::from_str_radix(&SECRET[2 * at..2 * at + 2], 16);
        let secret: Vec<u8> = (0..32).map(|at| secret(at).expect("digits")).collect();
        let secret = sealed.then(|| Salt::new(HKDF_SHA256, b"kontiki seal 1").extract(&secret));
        // Higher than any counter that the impersonated node has used.
        Forger { secret, counter: 128 << 24, key: None }
    }

    /// Returns a frame with this body. The body may be malformed.
    pub fn frame(&mut self, header: &FrameHeader, body: &[u8]) -> Vec<u8> {
        let mut frame = b"KTKI\x08".to_vec();
        frame.push(u8::from(self.secret.is_some()));
        let instances = header.from.into_iter().chain(header.to);
        for number in [header.cluster].into_iter().chain(instances) {
            frame.extend_from_slice(&number.to_le_bytes());
        }
        match &self.secret {
            None => {
                frame.extend_from_slice(&[0; 4]);
                frame.extend_from_slice(body);
                write_checksum(&mut frame);
            }
            Some(secret) => {
                let mut name = [0; 32];
                let derived = secret.expand(&[b"name"], HKDF_SHA256);
                derived.and_then(|derived| derived.fill(&mut name)).expect("a name");
                frame.extend_from_slice(&name[..4]);
                frame.extend_from_slice(&self.counter.to_le_bytes());
                let mut nonce = [0; 12];
                nonce[4..].copy_from_slice(&self.counter.to_be_bytes());
                self.counter += 1;
                if self.key.as_ref().is_none_or(|(sender, _)| *sender != header.from) {
                    self.key = Some((header.from, key(secret, header.from, self.counter >> 24)));
                }
                let (_, cipher) = self.key.as_ref().expect("the key was derived");
                let mut body = body.to_vec();
                let nonce = Nonce::assume_unique_for_key(nonce);
                cipher
                    .seal_in_place_append_tag(nonce, Aad::from(&frame), &mut body)
                    .expect("a short body");
                frame.extend_from_slice(&body);
            }
        }
        frame
    }

    /// Returns a frame that contains one message.
    pub fn message(&mut self, header: &FrameHeader, part: &[u8]) -> Vec<u8> {
        let mut body = Vec::new();
        put(&mut body, part.len() as u64);
        body.extend_from_slice(part);
        self.frame(header, &body)
    }
}

/// Derives the key of a node instance for one epoch.
fn key(secret: &Prk, sender: NodeInstance, epoch: u64) -> LessSafeKey {
    let (numbers, epoch) = (sender.map(u64::to_le_bytes), epoch.to_le_bytes());
    let about: [&[u8]; 4] = [b"run", &numbers[0], &numbers[1], &epoch];
    let key = secret.expand(&about, &AES_256_GCM).expect("a key");
    LessSafeKey::new(UnboundKey::from(key))
}

/// Appends a varint.
pub fn put(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub fn hello(name: &str, uninitialized: bool, challenge: u64, answer: u64) -> Vec<u8> {
    let mut part = vec![1, 9, 9, 1, 5, 0, u8::from(uninitialized)];
    part.extend_from_slice(&challenge.to_le_bytes());
    part.extend_from_slice(&answer.to_le_bytes());
    part.push(name.len() as u8);
    part.extend_from_slice(name.as_bytes());
    put(&mut part, 0);
    part.extend_from_slice(&[0; 8]);
    put(&mut part, 0);
    part.push(0); // no extensions
    part
}

/// Returns the first fragment of a message with `total` bytes.
pub fn first_fragment(id: u64, total: u64, bytes: &[u8]) -> Vec<u8> {
    let mut part = vec![0x40];
    let order = 1;
    for number in [id, order, total, bytes.len() as u64, 0] {
        put(&mut part, number);
    }
    part.extend_from_slice(bytes);
    part
}
