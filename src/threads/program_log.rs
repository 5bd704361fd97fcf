//! Passes log messages to the logger of the program.
//!
//! The logger is code of the user and can panic, for example `println!` after the standard output
//! was closed. The message is lost in this case, but the node continues. The whole library
//! therefore logs through this module.
//!
//! With the feature `tracing`, messages go to the subscriber of the program if it has one, with
//! structured fields. All other messages go to the `log` crate, as text. If the program has no
//! logger, errors go to standard error.

use std::fmt;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::Thread;

use log::{Level, LevelFilter};

/// The state of a node when it logs a message. Displayed as ` index=34 term=4 role=follower`,
/// without unknown fields.
#[derive(Clone, Copy, Default)]
pub(crate) struct Fields<'a> {
    /// Index of the log entry that the message is about.
    pub(crate) index: Option<u64>,
    pub(crate) term: Option<u64>,
    pub(crate) role: Option<&'a dyn fmt::Display>,
}

impl fmt::Display for Fields<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fields { index, term, role } = self;
        index.map_or(Ok(()), |index| write!(f, " index={index}"))?;
        term.map_or(Ok(()), |term| write!(f, " term={term}"))?;
        role.map_or(Ok(()), |role| write!(f, " role={role}"))
    }
}

/// Calls a macro of `tracing`, which needs a constant level.
#[cfg(feature = "tracing")]
macro_rules! call_tracing {
    ($macro:ident, $level:expr $(, $($arguments:tt)*)?) => {
        match $level {
            Level::Error => call_tracing!(@ $macro, ERROR $(, $($arguments)*)?),
            Level::Warn => call_tracing!(@ $macro, WARN $(, $($arguments)*)?),
            Level::Info => call_tracing!(@ $macro, INFO $(, $($arguments)*)?),
            Level::Debug => call_tracing!(@ $macro, DEBUG $(, $($arguments)*)?),
            Level::Trace => call_tracing!(@ $macro, TRACE $(, $($arguments)*)?),
        }
    };
    (@ $macro:ident, $level:ident $(, $($arguments:tt)*)?) => {
        tracing::$macro!(target: "kontiki", tracing::Level::$level $(, $($arguments)*)?)
    };
}

/// Returns whether the program has a `tracing` subscriber for this thread.
#[cfg(feature = "tracing")]
fn has_subscriber() -> bool {
    use tracing::{dispatcher::get_default, subscriber::NoSubscriber};
    get_default(|subscriber| !subscriber.is::<NoSubscriber>())
}

/// Logs a message of a node.
pub(crate) fn write(level: Level, node: &str, text: fmt::Arguments<'_>, fields: Fields<'_>) {
    let log = || {
        #[cfg(feature = "tracing")]
        if has_subscriber() {
            let Fields { index, term, role } = fields;
            let role = role.map(tracing::field::display);
            // With several filters, `tracing_subscriber` applies the result of the last question to
            // the next event. So the question must be about this event.
            if call_tracing!(event_enabled, level) {
                call_tracing!(event, level, node, index, term, role, "{text}");
            }
            return;
        }
        if level == Level::Error && !has_logger() {
            let _ = io::stderr().write_all(format!("kontiki: {node}: {text}{fields}\n").as_bytes());
        }
        log::log!(target: "kontiki", level, "{node}: {text}{fields}");
    };
    let _ = catch_unwind(AssertUnwindSafe(log));
}

/// Returns whether the program has a logger, even one that drops all messages of this library.
///
/// The crate `log` has no function for this. Until a logger is installed, the maximum level is `Off`,
/// and the logger is a value without a size. A logger that a filter has turned off stores this filter.
fn has_logger() -> bool {
    log::max_level() != LevelFilter::Off || size_of_val(log::logger()) > 0
}

/// End of the names of threads in which a state machine runs. The name of the node is in front of it.
pub(crate) const MACHINE_THREAD: &str = "-machine";

/// Returns the name of the node whose state machine runs in this thread.
pub(crate) fn node_of(thread: &Thread) -> &str {
    let name = thread.name().unwrap_or("a node");
    name.strip_suffix(MACHINE_THREAD).unwrap_or(name)
}

/// Returns whether the program wants messages of this level.
pub(crate) fn is_enabled(level: Level) -> bool {
    let is_enabled = || {
        #[cfg(feature = "tracing")]
        if has_subscriber() {
            return call_tracing!(event_enabled, level);
        }
        log::log_enabled!(target: "kontiki", level)
    };
    catch_unwind(is_enabled).unwrap_or(false)
}

#[cfg(all(test, feature = "tracing"))]
mod tests {
    use crate::threads::testing::logged_by;

    use super::*;

    #[test]
    fn tracing_subscribers_receive_fields() {
        let events = logged_by(|| {
            assert!(is_enabled(Level::Info) && !is_enabled(Level::Debug));
            let fields = Fields { index: Some(34), term: Some(4), role: Some(&"follower") };
            write(Level::Warn, "node1", format_args!("node2 is down"), fields);
            write(Level::Info, "node1", format_args!("shut down"), Fields::default());
        });
        let expected: [&[(&str, &str)]; 2] = [
            &[
                ("index", "34"),
                ("level", "WARN"),
                ("message", "node2 is down"),
                ("node", "\"node1\""),
                ("role", "follower"),
                ("term", "4"),
            ],
            &[("level", "INFO"), ("message", "shut down"), ("node", "\"node1\"")],
        ];
        for (event, expected) in events.iter().zip(expected) {
            let event: Vec<(&str, &str)> =
                event.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
            assert_eq!(event, expected);
        }
        assert_eq!(events.len(), expected.len());
    }
}
