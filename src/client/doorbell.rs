//! Wakes the thread of a node or a remote client, and lets a burst of commands arrive as one batch.
//!
//! A batch costs each node some wake-ups, system calls and a sync, which together take as long as a
//! hundred short commands. If the first command of a burst wakes the node, the burst becomes many short
//! batches. So a node that expects a burst sets a *cork*, like `TCP_CORK`. Commands are then *held*:
//! they are queued, but wake nobody and are not sent. They are *flushed* as soon as
//!
//! - any client looks for an answer that is missing,
//! - they fill a message,
//! - another kind of request follows, or
//! - the cork expires (`runtime::batching`).

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use mio::Waker;

/// The size of the held commands at which they are flushed, in bytes. They fit into one message.
const FLUSH_BYTES: usize = 32 * 1024;
/// The approximate length of the fields that an entry adds to a command, in bytes.
const ENTRY_BYTES: usize = 32;

#[derive(Debug)]
pub(crate) struct Doorbell {
    waker: Waker,
    /// Whether the thread sleeps or is about to sleep, so that new inputs must wake it.
    is_asleep: AtomicBool,
    is_corked: AtomicBool,
    /// Whether an input has arrived that the thread must process in spite of the cork.
    is_rung: AtomicBool,
    wants_flush: AtomicBool,
    held_bytes: OwnCacheLine,
}

/// Clients write this counter while the thread polls the flags.
#[derive(Debug, Default)]
#[repr(align(64))]
struct OwnCacheLine(AtomicUsize);

/// Reading a flag is much cheaper than writing it.
#[inline]
fn set(flag: &AtomicBool, value: bool) {
    if flag.load(SeqCst) != value {
        flag.store(value, SeqCst);
    }
}

/// The side of the clients. Each call follows the queueing of its input.
impl Doorbell {
    pub(super) fn new(waker: Waker) -> Doorbell {
        let (is_asleep, is_corked, is_rung, wants_flush, held_bytes) = Default::default();
        Doorbell { waker, is_asleep, is_corked, is_rung, wants_flush, held_bytes }
    }

    /// Returns whether a command would wake the thread.
    #[inline]
    pub(super) fn would_wake(&self) -> bool {
        self.is_asleep.load(SeqCst) && !self.is_corked.load(SeqCst)
    }

    #[inline]
    pub(super) fn on_command(&self, bytes: usize) {
        let bytes = bytes + ENTRY_BYTES;
        if !self.is_corked.load(SeqCst)
            || self.held_bytes.0.fetch_add(bytes, SeqCst) + bytes >= FLUSH_BYTES
        {
            self.flush();
        }
    }

    /// Records that a client looks for an answer that is missing.
    pub(super) fn on_wait(&self) {
        if self.has_held() {
            self.flush();
        }
    }

    #[inline]
    pub(crate) fn flush(&self) {
        set(&self.wants_flush, true);
        self.ring();
    }

    /// Wakes the thread if it sleeps.
    #[inline]
    pub(crate) fn ring(&self) {
        set(&self.is_rung, true);
        // All operations are sequentially consistent, so either this thread sees the flag, or the
        // other one sees the input before it sleeps.
        if self.is_asleep.load(SeqCst) && self.is_asleep.swap(false, SeqCst) {
            // If this fails, the thread wakes up at its next deadline.
            let _ = self.waker.wake();
        }
    }
}

/// The side of the thread.
impl Doorbell {
    pub(crate) fn set_asleep(&self, is_asleep: bool) {
        set(&self.is_asleep, is_asleep);
    }

    pub(crate) fn set_corked(&self, is_corked: bool) {
        set(&self.is_corked, is_corked);
    }

    /// Returns whether all queued inputs are held commands.
    pub(crate) fn is_quiet(&self) -> bool {
        self.is_corked.load(SeqCst) && !self.is_rung.load(SeqCst)
    }

    /// Returns whether commands that the thread has already taken may have to be sent now.
    pub(crate) fn is_flushing(&self) -> bool {
        self.is_corked.load(SeqCst) && self.wants_flush.load(SeqCst)
    }

    pub(crate) fn has_held(&self) -> bool {
        self.held_bytes.0.load(SeqCst) > 0
    }

    /// Called before the thread takes its inputs. Returns whether it must send the held commands,
    /// which it also does if `is_due`.
    pub(crate) fn answer(&self, is_due: bool) -> bool {
        set(&self.is_rung, false);
        let flushes =
            self.wants_flush.load(SeqCst) && self.wants_flush.swap(false, SeqCst) || is_due;
        if flushes && self.has_held() {
            self.held_bytes.0.store(0, SeqCst);
        }
        flushes
    }
}
