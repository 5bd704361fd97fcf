//! Buffers for commands, with the value and with free space in front of it.
//!
//! A client's thread writes the value of a command once. The node later writes the fields in front
//! of the value (`operation`) into the free space, and the buffer becomes the log entry. A request
//! id is between the free space and the value. Short commands of a thread share chunks of memory, because
//! allocating a chunk costs as much as allocating a single command. A chunk is freed together with
//! its last command. This works well because the log frees these commands at about the same time.
//!
//! The first chunk of a thread fits only its first command, and each further one is twice as long.
//! Otherwise, each command of a short-lived thread would keep a long chunk in memory.

use std::cell::RefCell;
use std::ops::Range;
use std::thread::LocalKey;

use bytes::{Buf, Bytes, BytesMut};

use crate::types::command_number::CommandNumber;
use crate::types::fingerprint::Fingerprint;
use crate::types::membership::versions::ClusterVersions;

use super::content::{BYTES_MARK, without_mark};

/// Number of free bytes in front of the value. If the head of the operation is longer, which is
/// rare, head and value are copied.
const HEADROOM_BYTES: usize = 16;
/// The same in front of a request id, whose head has more fields.
const ID_HEADROOM_BYTES: usize = 24;
/// Maximum length of a shared chunk in bytes.
const CHUNK_BYTES: usize = 32 * 1024;
/// Longer commands have their own memory.
const MAX_SHARED_BYTES: usize = 4096;

/// The unused part of a thread's current chunk.
#[derive(Default)]
struct Chunk {
    rest: BytesMut,
    /// The whole length of the chunk, in bytes.
    bytes: usize,
}

thread_local! {
    static CHUNK: RefCell<Chunk> = RefCell::default();
    /// For commands with an id. The buffers from which they were copied must not stay in memory.
    static ID_CHUNK: RefCell<Chunk> = RefCell::default();
}

impl Chunk {
    /// Allocates the next chunk, with at least `min_bytes` bytes.
    #[cold]
    fn renew(&mut self, min_bytes: usize) {
        self.bytes = (2 * self.bytes).clamp(min_bytes, CHUNK_BYTES);
        self.rest = BytesMut::with_capacity(self.bytes);
    }
}

/// Copies the parts into one buffer, which is in this chunk of the thread if it is short.
#[inline]
fn concat<const N: usize>(chunk: &'static LocalKey<RefCell<Chunk>>, parts: [&[u8]; N]) -> BytesMut {
    let length = parts.iter().map(|part| part.len()).sum();
    let write = |bytes: &mut BytesMut| parts.iter().for_each(|part| bytes.extend_from_slice(part));
    let allocate = || {
        let mut bytes = BytesMut::with_capacity(length);
        write(&mut bytes);
        bytes
    };
    if length > MAX_SHARED_BYTES {
        return allocate();
    }
    let shared = chunk.try_with(|chunk| {
        let mut chunk = chunk.borrow_mut();
        if chunk.rest.capacity() < length {
            chunk.renew(length);
        }
        write(&mut chunk.rest);
        chunk.rest.split()
    });
    // A thread that is ending has no chunk.
    shared.unwrap_or_else(|_| allocate())
}

/// The value of a command (`encoding::content`) and its request id, with free space in front of them.
/// So that requests stay small, the free space starts with the flag `is_checked`, the length of
/// the id, the feature level, the optional fingerprint and the program version.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommandBuf(BytesMut);

impl CommandBuf {
    /// Creates the buffer for an encoded value, such as JSON text.
    pub(crate) fn new(value: &[u8]) -> CommandBuf {
        CommandBuf(concat(&CHUNK, [&[0; HEADROOM_BYTES], value]))
    }

    /// Creates the buffer for a value that consists of any bytes.
    pub(crate) fn of_bytes(bytes: &[u8]) -> CommandBuf {
        let mut start = [0; HEADROOM_BYTES + 1];
        start[HEADROOM_BYTES] = BYTES_MARK;
        CommandBuf(concat(&CHUNK, [&start, bytes]))
    }

    /// Creates the buffer for an encoded value with a request id of 1 to `MAX_ID_BYTES` bytes.
    pub(crate) fn with_id(id: &str, value: &[u8]) -> CommandBuf {
        let mut start = [0; ID_HEADROOM_BYTES];
        start[1..3].copy_from_slice(&u16::try_from(id.len()).expect("a short id").to_le_bytes());
        CommandBuf(concat(&ID_CHUNK, [&start, id.as_bytes(), value]))
    }

    /// Returns the position of the id, which is empty without one.
    #[inline]
    fn id_range(&self) -> Range<usize> {
        match usize::from(u16::from_le_bytes([self.0[1], self.0[2]])) {
            0 => HEADROOM_BYTES..HEADROOM_BYTES,
            length => ID_HEADROOM_BYTES..ID_HEADROOM_BYTES + length,
        }
    }

    /// Returns the UTF-8 of the request id, or no bytes if there is none.
    #[inline]
    pub(crate) fn id(&self) -> &[u8] {
        &self.0[self.id_range()]
    }

    #[inline]
    pub(crate) fn value(&self) -> &[u8] {
        &self.0[self.id_range().end..]
    }

    /// Records that the state machine of this node can decode the value.
    pub(crate) fn set_checked(&mut self) {
        self.0[0] = 1;
    }

    pub(crate) fn is_checked(&self) -> bool {
        self.0[0] == 1
    }

    /// Records the versions that the command needs.
    pub(crate) fn set_needed_versions(&mut self, needed: ClusterVersions) {
        self.0[3..7].copy_from_slice(&needed.features.to_le_bytes());
        self.0[12..16].copy_from_slice(&needed.program.to_le_bytes());
    }

    /// Returns the versions that the command needs, or zeros if none were recorded.
    #[inline]
    pub(crate) fn needed_versions(&self) -> ClusterVersions {
        let number =
            |at: usize| u32::from_le_bytes(self.0[at..at + 4].try_into().expect("four bytes"));
        ClusterVersions { features: number(3), program: number(12) }
    }

    /// Computes the fingerprint of the value if the program has given it an id.
    #[inline]
    pub(crate) fn add_fingerprint(&mut self) {
        let is_of_program = |id| CommandNumber::parse(id).is_none();
        if !self.id().is_empty() && str::from_utf8(self.id()).is_ok_and(is_of_program) {
            self.set_fingerprint(Some(Fingerprint::of(without_mark(self.value()))));
        }
    }

    pub(crate) fn set_fingerprint(&mut self, fingerprint: Option<Fingerprint>) {
        self.0[7] = fingerprint.is_some().into();
        self.0[8..12].copy_from_slice(&fingerprint.map_or([0; _], Fingerprint::to_bytes));
    }

    #[inline]
    pub(crate) fn fingerprint(&self) -> Option<Fingerprint> {
        let bytes = self.0[8..12].try_into().expect("four bytes");
        (self.0[7] == 1).then(|| Fingerprint::from_bytes(bytes))
    }

    /// Returns the number of bytes that the client has passed, without the mark in front of them.
    pub(crate) fn size_bytes(&self) -> usize {
        without_mark(self.value()).len()
    }

    /// Writes `head` in front of the id and the value, and returns all three. Copies them only if
    /// there is not enough space.
    #[inline]
    pub(crate) fn with_head(mut self, head: &[u8]) -> Bytes {
        let headroom = self.id_range().start;
        let Some(start) = headroom.checked_sub(head.len()) else {
            return concat(&CHUNK, [head, &self.0[headroom..]]).freeze();
        };
        self.0.advance(start);
        self.0[..head.len()].copy_from_slice(head);
        self.0.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_is_copied_only_if_the_head_is_too_long() {
        for length in 1..2 * HEADROOM_BYTES {
            let buf = CommandBuf::new(b"[1]");
            let value_at = buf.value().as_ptr();
            let head = vec![7; length];
            let bytes = buf.with_head(&head);
            assert_eq!(bytes, [&head[..], b"[1]"].concat());
            let stayed = bytes[length..].as_ptr() == value_at;
            assert_eq!(stayed, length <= HEADROOM_BYTES, "a head of {length} bytes");
        }
    }

    #[test]
    fn an_id_is_between_the_head_and_the_value() {
        for (id, head) in [("a".to_string(), 20), ("b".repeat(256), 21)] {
            let buf = CommandBuf::with_id(&id, b"[1]");
            assert_eq!(
                (buf.id(), buf.value(), buf.is_checked()),
                (id.as_bytes(), &b"[1]"[..], false)
            );
            let head = vec![7; head];
            assert_eq!(buf.with_head(&head), [&head, id.as_bytes(), b"[1]"].concat());
        }
    }

    #[test]
    fn long_values_are_not_copied() {
        let buf = CommandBuf::new(&[b'1'; 2 * MAX_SHARED_BYTES]);
        let value_at = buf.value().as_ptr();
        assert_eq!(buf.with_head(&[2; 9])[9..].as_ptr(), value_at);
    }

    #[test]
    fn short_values_share_memory() {
        // Let the chunks grow to their maximum length, and start with a new one.
        (0..10_000).for_each(|_| drop(CommandBuf::new(b"1")));
        CHUNK.with_borrow_mut(|chunk| chunk.rest = BytesMut::new());
        let commands: Vec<CommandBuf> =
            (0..20_000).map(|n| CommandBuf::new(n.to_string().as_bytes())).collect();
        let follows = |pair: &&[CommandBuf]| pair[0].0.as_ptr_range().end == pair[1].0.as_ptr();
        let chunks = 1 + commands.windows(2).filter(|pair| !follows(pair)).count();
        let bytes: usize = commands.iter().map(|buf| buf.0.len()).sum();
        assert!(chunks <= 1 + bytes / (CHUNK_BYTES - 100), "{chunks} chunks for {bytes} bytes");
        for (n, buf) in commands.into_iter().enumerate() {
            assert_eq!(buf.with_head(&[2, 3]), format!("\u{2}\u{3}{n}"));
        }
    }

    /// The log keeps the chunk of a thread that has ended.
    #[test]
    fn a_thread_with_few_commands_allocates_little_memory() {
        let write = || {
            let mut used_bytes = 0;
            for _ in 0..100 {
                used_bytes += CommandBuf::new(b"[1]").0.len();
                let unused_bytes = CHUNK.with_borrow(|chunk| chunk.rest.capacity());
                assert!(unused_bytes <= used_bytes, "{unused_bytes} unused, {used_bytes} used");
            }
        };
        std::thread::spawn(write).join().expect("the thread does not panic");
    }

    /// The thread-local chunk may be destroyed before other thread-local values.
    #[test]
    fn a_thread_that_is_ending_can_create_commands() {
        struct Last(crossbeam_channel::Sender<CommandBuf>);
        impl Drop for Last {
            fn drop(&mut self) {
                let _ = self.0.send(CommandBuf::new(b"2"));
            }
        }
        thread_local! {
            static LAST: RefCell<Option<Last>> = const { RefCell::new(None) };
        }
        let (sender, receiver) = crossbeam_channel::unbounded();
        let write = move || {
            let first = CommandBuf::new(b"1");
            LAST.set(Some(Last(sender.clone())));
            let _ = sender.send(first);
        };
        std::thread::spawn(write).join().expect("the thread does not panic");
        let commands: Vec<Vec<u8>> = receiver.iter().map(|buf| buf.value().to_vec()).collect();
        assert_eq!(commands, [b"1", b"2"]);
    }
}
