//! Finds the entries of the log in its segments, and reads them again.
//!
//! The index has one *span* for about each MiB of frames, so it needs almost no memory. Only the thread that
//! writes the log reads it. So a read never meets a truncation or the reuse of a segment halfway.

use std::collections::VecDeque;
use std::ops::Range;

use crate::types::ids::Index;
use crate::types::log_entry::LogEntry;
use crate::types::snapshot_data::ReadAt;

use super::error::{IoContext, StorageError};
use super::file_error::damaged;
use super::file_names;
use super::format::Salt;
use super::fs::ReadFiles;
use super::record::take_record;
use super::segment::FrameIter;

/// A segment of the full length has about this many spans.
const SPANS_PER_SEGMENT: u64 = 16;

/// Consecutive frames of one segment.
#[derive(Clone, Debug)]
pub(super) struct Frames {
    pub(super) segment: u64,
    pub(super) salt: Salt,
    pub(super) bytes: Range<u64>,
}

/// Frames that start with the entry `first`. They may have entries after `last`, which a later record
/// has removed.
#[derive(Clone, Debug)]
struct Span {
    frames: Frames,
    first: Index,
    last: Index,
}

#[derive(Clone, Debug)]
pub(super) struct EntryIndex {
    /// In the order of the log, without gaps.
    spans: VecDeque<Span>,
    /// Only a span of one frame is longer.
    max_span_bytes: u64,
}

impl EntryIndex {
    /// `segment_bytes` is the full length of a segment.
    pub(super) fn new(segment_bytes: u64) -> EntryIndex {
        EntryIndex { spans: VecDeque::new(), max_span_bytes: segment_bytes / SPANS_PER_SEGMENT }
    }

    /// Records that a snapshot has replaced the log.
    pub(super) fn clear(&mut self) {
        self.spans.clear();
    }

    /// Records a frame that truncates the log after `prev_index`, and appends `count` entries.
    pub(super) fn add(&mut self, frame: Frames, prev_index: Index, count: usize) {
        while self.spans.back().is_some_and(|span| span.first > prev_index) {
            self.spans.pop_back();
        }
        let last = Index(prev_index.0 + count as u64);
        if let Some(span) = self.spans.back_mut() {
            span.last = prev_index;
            let Frames { segment, bytes, .. } = &mut span.frames;
            if *segment == frame.segment && frame.bytes.end - bytes.start <= self.max_span_bytes {
                bytes.end = frame.bytes.end;
                span.last = last;
                return;
            }
        }
        if count > 0 {
            self.spans.push_back(Span { frames: frame, first: prev_index.next(), last });
        }
    }

    /// Records that the segments before this one are no longer part of the log.
    pub(super) fn remove_before(&mut self, segment: u64) {
        while self.spans.front().is_some_and(|span| span.frames.segment < segment) {
            self.spans.pop_front();
        }
    }

    /// Returns the entries from `from` to the end of its span, or none if the log lacks this entry.
    pub(super) fn read<F: ReadFiles>(
        &self,
        files: &F,
        from: Index,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let span = self.spans.get(self.spans.partition_point(|span| span.last < from));
        let Some(span) = span.filter(|span| span.first <= from) else { return Ok(Vec::new()) };
        let Frames { segment, salt, bytes: Range { start, end } } = span.frames;
        let name = file_names::segment(segment);
        let bytes = files.open(&name).and_then(|file| file.read_vec_at(start, end - start));
        let bytes = bytes.retryable(|| format!("read {}", files.describe(&name)))?;

        let mut frames = FrameIter::within(&bytes, start, salt);
        let mut entries = Vec::new();
        while frames.end().at < end {
            let at = frames.end().at;
            let changed = || damaged(files, &name, at, "a record is not as it was written");
            let record = frames.next().and_then(|frame| take_record(frame.payload).ok());
            if let Some(change) = record.ok_or_else(changed)?.change {
                let kept = change.prev_index.next().0.checked_sub(span.first.0);
                entries.truncate(kept.ok_or_else(changed)? as usize);
                entries.extend(change.entries);
            }
        }
        entries.truncate((span.last.next().0 - span.first.0) as usize);
        entries.drain(..entries.len().min((from.0 - span.first.0) as usize));
        Ok(entries)
    }
}
