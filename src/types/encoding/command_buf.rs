//! Buffers for commands, with the value and with free space in front of it.
//!
//! A client's thread writes the value of a command once. The node later writes the fields in front
//! of the value (`operation`) into the free space, and the buffer becomes the log entry. A command
//! with a request id is copied. Short commands of a thread share chunks of memory, because
//! allocating a chunk costs as much as allocating a single command. A chunk is freed together with
//! its last command. This works well because the log frees these commands at about the same time.
//!
//! The first chunk of a thread fits only its first command, and each further one is twice as long.
//! Otherwise, each command of a short-lived thread would keep a long chunk in memory.

use std::cell::{Cell, RefCell};

use bytes::{Buf, Bytes, BytesMut};

use super::content::{BYTES_MARK, without_mark};

/// Number of free bytes in front of the value. If the head of the operation is longer, which is
/// rare, head and value are copied.
const HEADROOM_BYTES: usize = 16;
/// Maximum length of a shared chunk in bytes.
const CHUNK_BYTES: usize = 32 * 1024;
/// Longer commands have their own memory.
const MAX_SHARED_BYTES: usize = 4096;

thread_local! {
    /// The unused part of the thread's current chunk.
    static CHUNK: RefCell<BytesMut> = RefCell::new(BytesMut::new());
    /// The whole length of the thread's current chunk, in bytes.
    static LAST_CHUNK_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Allocates the next chunk of this thread, with at least `min_bytes` bytes.
#[cold]
fn next_chunk(min_bytes: usize) -> BytesMut {
    let bytes = (2 * LAST_CHUNK_BYTES.get()).clamp(min_bytes, CHUNK_BYTES);
    LAST_CHUNK_BYTES.set(bytes);
    BytesMut::with_capacity(bytes)
}

/// Copies the parts into one buffer, which is in the chunk of this thread if it is short.
#[inline]
fn concat<const N: usize>(parts: [&[u8]; N]) -> BytesMut {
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
    let shared = CHUNK.try_with(|chunk| {
        let mut chunk = chunk.borrow_mut();
        if chunk.capacity() < length {
            *chunk = next_chunk(length);
        }
        write(&mut chunk);
        chunk.split()
    });
    // A thread that is ending has no chunk.
    shared.unwrap_or_else(|_| allocate())
}

/// The value of a command (`encoding::content`), with free space in front of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommandBuf(BytesMut);

impl CommandBuf {
    /// Creates the buffer for an encoded value, such as JSON text.
    pub(crate) fn new(value: &[u8]) -> CommandBuf {
        CommandBuf(concat([&[0; HEADROOM_BYTES], value]))
    }

    /// Creates the buffer for a value that consists of any bytes.
    pub(crate) fn of_bytes(bytes: &[u8]) -> CommandBuf {
        let mut start = [0; HEADROOM_BYTES + 1];
        start[HEADROOM_BYTES] = BYTES_MARK;
        CommandBuf(concat([&start, bytes]))
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.0[HEADROOM_BYTES..]
    }

    /// Records that the state machine of this node can decode the value. The free space contains
    /// this flag, so that requests stay small.
    pub(crate) fn set_checked(&mut self) {
        self.0[0] = 1;
    }

    pub(crate) fn is_checked(&self) -> bool {
        self.0[0] == 1
    }

    /// Returns the number of bytes that the client has passed, without the mark in front of them.
    pub(crate) fn size_bytes(&self) -> usize {
        without_mark(self.value()).len()
    }

    /// Writes `head` in front of the value and returns both. Copies them only if there is not
    /// enough space.
    #[inline]
    pub(crate) fn with_head(mut self, head: &[u8]) -> Bytes {
        let Some(start) = HEADROOM_BYTES.checked_sub(head.len()) else {
            return self.copy_after(head, &[]);
        };
        self.0.advance(start);
        self.0[..head.len()].copy_from_slice(head);
        self.0.freeze()
    }

    /// Returns a copy of `head`, `id` and the value.
    pub(crate) fn copy_after(self, head: &[u8], id: &[u8]) -> Bytes {
        concat([head, id, self.value()]).freeze()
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
    fn long_values_are_not_copied() {
        let buf = CommandBuf::new(&[b'1'; 2 * MAX_SHARED_BYTES]);
        let value_at = buf.value().as_ptr();
        assert_eq!(buf.with_head(&[2; 9])[9..].as_ptr(), value_at);
    }

    #[test]
    fn short_values_share_memory() {
        // Let the chunks grow to their maximum length, and start with a new one.
        (0..10_000).for_each(|_| drop(CommandBuf::new(b"1")));
        CHUNK.take();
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
                let unused_bytes = CHUNK.with_borrow(BytesMut::capacity);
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
