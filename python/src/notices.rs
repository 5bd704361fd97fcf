//! The two queues through which the threads of nodes reach Python without the GIL. Each has its own
//! Python thread (`kontiki_raft._runtime`), so that a slow log handler delays no task.

use std::fmt::Display;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crossbeam_channel::{Receiver, Sender, unbounded};
use log::{Level, LevelFilter};
use pyo3::prelude::*;

use crate::errors::{Failure, duration};
use crate::process::PerProcess;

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

type Queue<T> = (Sender<T>, Receiver<T>);
/// A level of `logging`, and a text.
type Line = (u8, String);

/// The tokens of the tasks that can continue.
static TOKENS: PerProcess<Queue<u64>> = PerProcess::new(unbounded);
/// `None` only wakes the thread.
static LINES: PerProcess<Queue<Option<Line>>> = PerProcess::new(unbounded);
/// The number of log lines since the queue was last emptied.
static LINE_COUNT: PerProcess<AtomicUsize> = PerProcess::new(AtomicUsize::default);
/// Whether the thread that logs has ended.
static HAS_ENDED: PerProcess<AtomicBool> = PerProcess::new(AtomicBool::default);
/// Whether an error was printed since then.
static HAS_PRINTED: PerProcess<AtomicBool> = PerProcess::new(AtomicBool::default);

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::max_level()
    }

    fn log(&self, record: &log::Record<'_>) {
        if HAS_ENDED.get().load(Ordering::SeqCst) {
            HAS_PRINTED.get().fetch_or(record.level() == Level::Error, Ordering::SeqCst);
            if record.level() <= Level::Warn {
                print(record.args());
            }
        } else if let Some((_, number)) = LEVELS.iter().find(|(level, _)| *level == record.level())
            && LINE_COUNT.get().fetch_add(1, Ordering::Relaxed) < MAX_LINES
        {
            let _ = LINES.get().0.send(Some((*number, record.args().to_string())));
        }
    }

    fn flush(&self) {}
}

/// Sets the lowest level of `logging` for which nodes write lines. `logging` filters errors itself,
/// because the library would take the level `Off` for a program without a logger.
#[pyfunction]
pub fn set_log_level(lowest: i64) {
    let _ = log::set_logger(&Logger); // fails after the first call
    let level = LEVELS.iter().find(|(_, number)| i64::from(*number) >= lowest);
    log::set_max_level(level.map_or(LevelFilter::Error, |(level, _)| level.to_level_filter()));
}

fn print(text: &dyn Display) {
    let _ = io::stderr().write_all(format!("kontiki: {text}\n").as_bytes());
}

/// Prints the reason for an exit code, unless the exit has just printed an error.
pub fn explain_exit(text: &str) {
    if !HAS_PRINTED.get().load(Ordering::SeqCst) {
        print(&text);
    }
}

pub fn wake_task(token: u64) {
    let _ = TOKENS.get().0.send(token);
}

/// Blocks until tasks can continue, and returns their tokens.
#[pyfunction]
pub fn take_tokens(py: Python<'_>) -> Vec<u64> {
    let (_, queue) = TOKENS.get();
    let first = py.detach(|| queue.recv());
    first.into_iter().chain(queue.try_iter().take(queue.len())).collect()
}

/// Waits for up to this time, and returns the log lines.
#[pyfunction]
pub fn take_lines(py: Python<'_>, seconds: f64) -> Result<Vec<Line>, Failure> {
    let ((_, queue), limit) = (LINES.get(), duration(seconds)?);
    let first = py.detach(|| queue.recv_timeout(limit));
    let mut lines =
        Vec::from_iter(first.into_iter().chain(queue.try_iter().take(queue.len())).flatten());
    if let dropped @ 1.. = LINE_COUNT.get().swap(0, Ordering::Relaxed).saturating_sub(MAX_LINES) {
        lines.push((30, format!("{dropped} log lines were dropped, because Python was busy")));
    }
    Ok(lines)
}

/// Lets `take_lines` return at once. Later warnings go to standard error, because `logging` is about
/// to end.
#[pyfunction]
pub fn end_lines() {
    HAS_ENDED.get().store(true, Ordering::SeqCst);
    let _ = LINES.get().0.send(None);
}
