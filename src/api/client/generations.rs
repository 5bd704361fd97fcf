//! Detects when all commands from before some moment have ended, while later ones continue.
//!
//! Each pending command has a reference to the `Generation` in which it was sent. A `Mark` starts a
//! new generation, to which the old one then refers. So a generation is dropped when its commands and
//! all older ones have ended. The thread that answers a command only drops a reference, and never
//! waits for a thread that sends one.

use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, RwLock};

#[derive(Debug, Default)]
pub(super) struct Generations {
    current: RwLock<Arc<Generation>>,
}

#[derive(Debug, Default)]
pub(super) struct Generation {
    /// The mark at its end, and its successor.
    end: OnceLock<(Arc<Mark>, Arc<Generation>)>,
}

/// A moment. It is reached when all commands from before it have ended.
#[derive(Debug, Default)]
pub(crate) struct Mark {
    state: Mutex<MarkState>,
    reached: Condvar,
}

#[derive(Debug, Default)]
struct MarkState {
    is_reached: bool,
    waker: Option<Waker>,
}

impl Generations {
    /// Returns the reference that a new command keeps until its end.
    pub(super) fn join(&self) -> Arc<Generation> {
        Arc::clone(&self.current.read())
    }

    /// Returns a mark behind the pending commands, or `None` if there are none.
    pub(super) fn mark(&self) -> Option<Arc<Mark>> {
        let mut current = self.current.write();
        Arc::get_mut(&mut current).is_none().then_some(())?;
        let (old, mark) = (mem::take(&mut *current), Arc::<Mark>::default());
        old.end.get_or_init(|| (Arc::clone(&mark), Arc::clone(&current)));
        Some(mark)
    }
}

impl Generation {
    /// Returns whether new commands may join it.
    pub(super) fn is_current(&self) -> bool {
        self.end.get().is_none()
    }
}

/// Drops the successors in a loop, because a long chain would overflow the stack.
impl Drop for Generation {
    fn drop(&mut self) {
        let mut end = self.end.take();
        while let Some((mark, successor)) = end {
            mark.reach();
            end = Arc::into_inner(successor).and_then(|mut it| it.end.take());
        }
    }
}

impl Mark {
    fn reach(&self) {
        let old =
            mem::replace(&mut *self.state.lock(), MarkState { is_reached: true, waker: None });
        self.reached.notify_all();
        // The waker is code of the user. Its panics must not stop the node.
        let _ = catch_unwind(AssertUnwindSafe(|| old.waker.map(Waker::wake)));
    }

    pub(crate) fn is_reached(&self) -> bool {
        self.state.lock().is_reached
    }

    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.is_reached {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Blocks until the mark is reached or the deadline has passed. Returns whether it is reached.
    pub(crate) fn wait(&self, deadline: Instant) -> bool {
        let mut state = self.state.lock();
        self.reached.wait_while_until(&mut state, |it| !it.is_reached, deadline);
        state.is_reached
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_waits_for_all_earlier_commands_and_for_no_later_one() {
        let generations = Generations::default();
        assert!(generations.mark().is_none());
        let (first, first_mark) = (generations.join(), generations.mark().unwrap());
        let (second, second_mark) = (generations.join(), generations.mark().unwrap());
        let _later = generations.join();
        drop(second);
        assert!(!second_mark.wait(Instant::now()));
        drop(first);
        assert!(first_mark.is_reached() && second_mark.is_reached());
    }

    #[test]
    fn one_command_can_be_followed_by_any_number_of_marks() {
        let generations = Generations::default();
        let command = generations.join();
        let last = (0..200_000).map(|_| generations.mark()).reduce(|_, last| last).flatten();
        drop(command);
        assert!(last.unwrap().is_reached() && generations.mark().is_none());
    }
}
