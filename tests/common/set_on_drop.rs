//! Stops the other threads of a test, even if the test fails. Otherwise it would never end.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a flag on drop, also after a panic, so that other threads stop.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
