//! Limits the commands that a node forwards to the leader at the same time.
//!
//! Only the oldest pending commands may be forwarded, whether they were sent before or not. So the
//! limit also applies to the commands that a former leader had appended to its own log.

use crate::types::limit::Limit;

/// Maximum number of pending commands in the window. With more of them, the replies to heartbeats
/// wait too long in the leader's socket buffer, and the leader steps down.
const MAX_FORWARDED: Limit<usize> = Limit::new(16_384, 2..=20);

/// The sequence numbers of the commands that may be forwarded.
#[derive(Debug, Default)]
pub(super) struct ForwardWindow {
    /// The first sequence number after the window.
    end: u64,
    /// Number of pending commands before `end`.
    pending: usize,
}

impl ForwardWindow {
    /// Adds commands until the window is full or ends at `limit`, and returns its end. No command
    /// before `floor` is pending.
    pub(super) fn extend(
        &mut self,
        floor: u64,
        limit: u64,
        is_pending: impl Fn(u64) -> bool,
    ) -> u64 {
        self.end = self.end.max(floor);
        while self.end < limit && self.pending < MAX_FORWARDED.get() {
            self.pending += usize::from(is_pending(self.end));
            self.end += 1;
        }
        self.end
    }

    /// Records that a command has ended.
    pub(super) fn on_ended(&mut self, seq: u64) {
        self.pending -= usize::from(seq < self.end);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commands can end in any order, because each one may have its own timeout.
    #[test]
    fn only_pending_commands_use_room_in_the_window() {
        let (mut window, max) = (ForwardWindow::default(), MAX_FORWARDED.get() as u64);
        let extend = |window: &mut ForwardWindow| window.extend(10, 2 * max, |seq| seq != 12);
        assert_eq!(extend(&mut window), 11 + max);
        window.on_ended(15 + max);
        assert_eq!(extend(&mut window), 11 + max, "that command was not in the window");
        window.on_ended(20);
        assert_eq!(extend(&mut window), 12 + max);
    }
}
