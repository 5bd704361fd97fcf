//! Lets a worker thread wait for its next task.
//!
//! The blocking methods of `Receiver` yield the CPU several times before they sleep. If other
//! threads keep the core busy, each yield takes some milliseconds, even if a task arrives earlier.
//! A sleeping thread usually runs as soon as it is woken. But on an idle host, a few yields are
//! faster than sleeping. So `spin_wait` decides between the two.

use std::time::Instant;

use crossbeam_channel::{Receiver, RecvTimeoutError, Select};

use crate::threads::spin_wait::SpinWait;
use crate::threads::yielding::MIN_TIME_SLICE;

/// Maximum number of yields before the thread sleeps.
const MAX_YIELDS: usize = 4;

/// Blocks until there is a task, the deadline passes, or the queue is closed and empty.
pub(super) fn receive<T>(
    queue: &Receiver<T>,
    deadline: Option<Instant>,
) -> Result<T, RecvTimeoutError> {
    // The event loop may process a whole batch on this core during one yield.
    let mut spin = SpinWait::start_with_long_yields(MIN_TIME_SLICE);
    for yields in 0.. {
        if let Ok(task) = queue.try_recv() {
            return Ok(task);
        }
        if yields == MAX_YIELDS || !spin.spin(deadline) {
            break;
        }
    }
    let result = sleep(queue, deadline);
    spin.finish();
    result
}

/// Like `receive`, but sleeps immediately. Unlike `Receiver::recv`, `Select` does not yield first.
fn sleep<T>(queue: &Receiver<T>, deadline: Option<Instant>) -> Result<T, RecvTimeoutError> {
    let mut select = Select::new();
    select.recv(queue);
    let selected = match deadline {
        Some(deadline) => select.select_deadline(deadline).or(Err(RecvTimeoutError::Timeout))?,
        None => select.select(),
    };
    Ok(selected.recv(queue)?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_thread_stops_yielding_after_a_long_wait() {
        let (_sender, queue) = crossbeam_channel::unbounded::<()>();
        let deadline = Instant::now() + Duration::from_secs(1);
        assert_eq!(receive(&queue, Some(deadline)), Err(RecvTimeoutError::Timeout));
        assert!(Instant::now() >= deadline);
        assert!(!SpinWait::start(Duration::from_secs(60)).spin(None));
    }
}
