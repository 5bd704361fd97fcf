//! The slot through which the answer to one request reaches its `Pending`.
//!
//! The requests of a thread share *pages* of slots, because allocating a page costs little more than
//! allocating one slot. A page is freed with its last request. The first page of a thread has one slot,
//! and each further one is twice as long.

use std::cell::RefCell;
use std::mem;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use parking_lot::{Mutex, MutexGuard};

use crate::threads::callback_guard::Process;

use super::doorbell::Doorbell;
use super::ledger::TrackedResult;

/// Maximum number of slots in a page.
const MAX_PAGE_LEN: u8 = 32;

thread_local! {
    /// The first free slot in the newest page of this thread.
    static NEXT: RefCell<Option<Slot>> = const { RefCell::new(None) };
}

#[derive(Debug)]
pub(super) struct Page {
    states: Box<[Mutex<State>]>,
    process: Process,
    /// It is weak, because it contains a file descriptor.
    doorbell: Weak<Doorbell>,
}

#[derive(Debug)]
enum State {
    Empty,
    Awaited(Waker),
    Answered(TrackedResult),
    /// One side was dropped, or the receiver has taken the answer.
    Closed,
}

#[derive(Clone, Debug)]
struct Slot {
    page: Arc<Page>,
    position: u8,
}

/// The sender was dropped without an answer.
#[derive(Debug)]
pub(crate) struct Canceled;

/// Its drop cancels the request, unless it has sent the answer.
#[derive(Debug)]
pub(crate) struct SlotSender(Option<Slot>);

/// It has no slot any more when it has returned its result.
#[derive(Debug)]
pub(crate) struct SlotReceiver(Option<Slot>);

/// Returns both sides of a new slot, for the thread in this process that has this doorbell.
#[inline]
pub(crate) fn channel_in(process: Process, doorbell: &Arc<Doorbell>) -> (SlotSender, SlotReceiver) {
    let first = |len| Slot::first(len, process, Arc::downgrade(doorbell));
    let take_next = |next: &RefCell<Option<Slot>>| {
        let mut next = next.borrow_mut();
        let slot = match &mut *next {
            Some(slot) if slot.is_free_for(doorbell) => slot,
            next => {
                // A thread that changes between nodes uses few slots of each page.
                let len = next.as_ref().map_or(1, |slot| 2 * slot.position);
                next.insert(first(len.clamp(1, MAX_PAGE_LEN)))
            }
        };
        let taken = slot.clone();
        slot.position += 1;
        taken
    };
    // A thread that is ending has no page.
    match NEXT.try_with(take_next) {
        Ok(slot) => slot.into_sides(),
        Err(_) => single_channel(process, Arc::downgrade(doorbell)),
    }
}

/// Like `channel_in`, with a page of its own.
#[cold]
pub(super) fn single_channel(
    process: Process,
    doorbell: Weak<Doorbell>,
) -> (SlotSender, SlotReceiver) {
    Slot::first(1, process, doorbell).into_sides()
}

impl Page {
    /// Returns `None` in a forked process if the lock belongs to a thread of its parent.
    #[inline]
    fn lock(&self, position: u8) -> Option<MutexGuard<'_, State>> {
        let state = &self.states[usize::from(position)];
        state.try_lock().or_else(|| self.process.is_current().then(|| state.lock()))
    }

    /// Returns whether the receiver of a slot without an answer was dropped.
    pub(super) fn is_canceled(&self, position: u8) -> bool {
        self.lock(position).is_none_or(|state| matches!(*state, State::Closed))
    }
}

impl Slot {
    /// Returns the first slot of a new page.
    #[cold]
    fn first(len: u8, process: Process, doorbell: Weak<Doorbell>) -> Slot {
        let states = (0..len).map(|_| Mutex::new(State::Empty)).collect();
        Slot { page: Arc::new(Page { states, process, doorbell }), position: 0 }
    }

    #[inline]
    fn into_sides(self) -> (SlotSender, SlotReceiver) {
        (SlotSender(Some(self.clone())), SlotReceiver(Some(self)))
    }

    #[inline]
    fn is_free_for(&self, doorbell: &Arc<Doorbell>) -> bool {
        usize::from(self.position) < self.page.states.len()
            && self.page.doorbell.as_ptr() == Arc::as_ptr(doorbell)
    }

    #[inline]
    fn lock(&self) -> Option<MutexGuard<'_, State>> {
        self.page.lock(self.position)
    }

    /// Ends the wait of the receiver. Returns `next` if it was dropped.
    #[inline]
    fn finish(&self, next: State) -> Option<State> {
        let Some(mut state) = self.lock().filter(|it| !matches!(**it, State::Closed)) else {
            return Some(next);
        };
        let before = mem::replace(&mut *state, next);
        drop(state);
        if let State::Awaited(waker) = before {
            waker.wake();
        }
        None
    }
}

impl SlotSender {
    /// Sends the answer, or returns it if the receiver was dropped. May call a waker of the user.
    #[inline]
    pub(crate) fn send(mut self, answer: TrackedResult) -> Result<(), TrackedResult> {
        match self.0.take().expect("a sender has its slot").finish(State::Answered(answer)) {
            Some(State::Answered(answer)) => Err(answer),
            _ => Ok(()),
        }
    }

    /// Returns the page and the position. As separate fields of a `Responder`, they need no padding.
    #[inline]
    pub(super) fn into_parts(mut self) -> (Arc<Page>, u8) {
        let Slot { page, position } = self.0.take().expect("a sender has its slot");
        (page, position)
    }

    #[inline]
    pub(super) fn from_parts(page: Arc<Page>, position: u8) -> SlotSender {
        SlotSender(Some(Slot { page, position }))
    }
}

impl Drop for SlotSender {
    #[inline]
    fn drop(&mut self) {
        if let Some(slot) = &self.0 {
            slot.finish(State::Closed);
        }
    }
}

impl SlotReceiver {
    /// Returns the answer if there is one. Does not replace the waker.
    #[inline]
    pub(crate) fn try_recv(&mut self) -> Result<Option<TrackedResult>, Canceled> {
        self.receive(None)
    }

    #[inline]
    fn receive(&mut self, waker: Option<&Waker>) -> Result<Option<TrackedResult>, Canceled> {
        let slot = self.0.as_ref().ok_or(Canceled)?;
        let Some(mut state) = slot.lock() else { return Ok(None) };
        if let State::Answered(_) | State::Closed = *state {
            let last = mem::replace(&mut *state, State::Closed);
            drop(state);
            self.0 = None;
            return if let State::Answered(answer) = last {
                Ok(Some(answer))
            } else {
                Err(Canceled)
            };
        }
        let replaced = waker.map(|waker| mem::replace(&mut *state, State::Awaited(waker.clone())));
        // Dropping a waker runs code of the user.
        drop(state);
        drop(replaced);
        slot.page.doorbell.upgrade().inspect(|doorbell| doorbell.on_wait());
        Ok(None)
    }
}

impl Future for SlotReceiver {
    type Output = Result<TrackedResult, Canceled>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.receive(Some(context.waker())).transpose().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for SlotReceiver {
    #[inline]
    fn drop(&mut self) {
        let state = self.0.as_ref().and_then(Slot::lock);
        // An unread failure is logged when it is dropped, which must follow the unlock.
        drop(state.map(|mut state| mem::replace(&mut *state, State::Closed)));
    }
}
