//! The queue through which the threads of nodes reach Python without the GIL. One Python thread
//! empties it (`kontiki_raft._runtime`).

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use log::{Level, LevelFilter};
use pyo3::prelude::*;

/// Maximum number of log lines in the queue. Further ones are counted and dropped.
const MAX_LINES: usize = 10_000;
/// The levels, and their numbers in `logging`.
const LEVELS: [(Level, u8); 5] = [
    (Level::Trace, 5),
    (Level::Debug, 10),
    (Level::Info, 20),
    (Level::Warn, 30),
    (Level::Error, 40),
];

enum Notice {
    /// The task with this token can continue.
    Ready(u64),
    Line(u8, String),
}

static QUEUE: LazyLock<(Sender<Notice>, Receiver<Notice>)> = LazyLock::new(unbounded);
/// The number of log lines since the queue was last emptied.
static LINES: AtomicUsize = AtomicUsize::new(0);

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::max_level()
    }

    fn log(&self, record: &log::Record<'_>) {
        if let Some((_, number)) = LEVELS.iter().find(|(level, _)| *level == record.level())
            && LINES.fetch_add(1, Ordering::Relaxed) < MAX_LINES
        {
            let _ = QUEUE.0.send(Notice::Line(*number, record.args().to_string()));
        }
    }

    fn flush(&self) {}
}

/// Sets the lowest level of `logging` for which nodes write lines.
#[pyfunction]
pub fn set_log_level(lowest: i64) {
    let _ = log::set_logger(&Logger); // fails after the first call
    let level = LEVELS.iter().find(|(_, number)| i64::from(*number) >= lowest);
    log::set_max_level(level.map_or(LevelFilter::Off, |(level, _)| level.to_level_filter()));
}

#[pyfunction]
pub fn notify(token: u64) {
    let _ = QUEUE.0.send(Notice::Ready(token));
}

/// Waits for notices. Returns the tokens of the tasks that can continue, and the log lines.
#[pyfunction]
pub fn take_notices(py: Python<'_>, milliseconds: u64) -> (Vec<u64>, Vec<(u8, String)>) {
    let first = py.detach(|| QUEUE.1.recv_timeout(Duration::from_millis(milliseconds)));
    let (mut tokens, mut lines) = (Vec::new(), Vec::new());
    for notice in first.into_iter().chain(QUEUE.1.try_iter().take(QUEUE.1.len())) {
        match notice {
            Notice::Ready(token) => tokens.push(token),
            Notice::Line(level, text) => lines.push((level, text)),
        }
    }
    if let dropped @ 1.. = LINES.swap(0, Ordering::Relaxed).saturating_sub(MAX_LINES) {
        lines.push((30, format!("{dropped} log lines were dropped, because Python was busy")));
    }
    (tokens, lines)
}
