//! The trace of a run, and a digest of its events for comparing runs.

use std::fmt;

use crate::cluster::diagnostics::trace::TraceLevel;

/// Receives the lines of the trace.
pub(super) type TraceSink = Box<dyn FnMut(&str)>;

/// The trace of one run.
pub(crate) struct Trace {
    sink: Option<TraceSink>,
    digest: u64,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace").field("digest", &self.digest).finish_non_exhaustive()
    }
}

impl Trace {
    pub(crate) fn new(sink: Option<TraceSink>) -> Trace {
        // Offset basis of FNV-1a.
        Trace { sink, digest: 0xcbf2_9ce4_8422_2325 }
    }

    /// Returns whether a caller receives the trace.
    pub(super) fn is_enabled(&self) -> bool {
        self.sink.is_some()
    }

    /// Returns which events the nodes should report.
    pub(super) fn level(&self) -> TraceLevel {
        if self.is_enabled() { TraceLevel::Steps } else { TraceLevel::Changes }
    }

    /// Adds a line that starts with the virtual time and the name of the node.
    pub(super) fn write_line(&mut self, now: u64, node: &str, text: impl FnOnce() -> String) {
        if let Some(sink) = &mut self.sink {
            let (seconds, micros) = (now / 1_000_000, now % 1_000_000);
            sink(&format!("{seconds:4}.{micros:06}  {node:<8} {}", text()));
        }
    }

    /// Adds an event, encoded as four numbers, to the digest.
    pub(super) fn mark(&mut self, numbers: [u64; 4]) {
        for byte in numbers.into_iter().flat_map(u64::to_le_bytes) {
            self.digest = (self.digest ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }

    /// Returns the digest of all events so far.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }
}

/// Shortens a long text for the trace.
pub(super) fn shortened(text: &str) -> String {
    match text.char_indices().nth(60) {
        Some((end, _)) => format!("{}... ({} bytes)", &text[..end], text.len()),
        None => text.to_string(),
    }
}
