//! Combines the parts for one address into datagrams.

use std::net::SocketAddr;

use crate::types::ids::{NodeInstance, Time};

use super::crypto::DatagramSealer;
use super::datagram_batch::{BatchBuffers, BufferPool, DatagramBatch};
use super::frame::{FrameWriter, Header};
use super::grouping::Round;
use super::path::{self, DatagramLimits, Path, Probe, ProbeAnswer};
use crate::types::message_bytes::MessageSlice;

/// State that all writers share to complete their datagrams.
#[derive(Debug)]
pub(super) struct SendContext {
    pub(super) sealer: DatagramSealer,
    pub(super) buffers: BufferPool,
    /// Size of this node's receive buffer in KiB.
    receive_buffer_kib: u32,
    /// The time of the current flush.
    pub(super) now: Time,
    /// Buffer for encoding a short part.
    part: Vec<u8>,
}

impl SendContext {
    pub(super) fn new(sealer: DatagramSealer, receive_buffer_bytes: usize) -> SendContext {
        let receive_buffer_kib = u32::try_from(receive_buffer_bytes / 1_024).unwrap_or(u32::MAX);
        SendContext {
            sealer,
            buffers: BufferPool::default(),
            receive_buffer_kib,
            now: Time(0),
            part: Vec::new(),
        }
    }
}

/// Writes the datagrams for one address.
#[derive(Debug)]
pub(super) struct DatagramWriter {
    pub(super) address: SocketAddr,
    pub(super) path: Path,
    /// Maximum length of a datagram. It is updated between two flushes, when there is no unfinished
    /// frame.
    max_bytes: usize,
    frame: FrameWriter,
    /// The header of the current frame, if there is one.
    header: Option<Header>,
    /// The end of each complete datagram in the buffer of `frame`.
    ends: Vec<usize>,
    /// The receiver of the last frame that was long enough to start a test of the path. It receives
    /// the probes: other instances at this address may have stopped.
    pub(super) probed: NodeInstance,
}

impl DatagramWriter {
    pub(super) fn new(
        own: SocketAddr,
        address: SocketAddr,
        limits: DatagramLimits,
    ) -> DatagramWriter {
        let path = Path::new(own, address, limits);
        let max_bytes = path.bytes();
        DatagramWriter {
            address,
            path,
            max_bytes,
            frame: FrameWriter::new(),
            header: None,
            ends: Vec::new(),
            probed: NodeInstance::ANYONE,
        }
    }

    /// Returns the length of the longest part that fits into a datagram.
    pub(super) fn part_limit(&self) -> usize {
        path::part_limit(self.max_bytes)
    }

    /// Adopts the maximum length of datagrams that the path currently supports.
    pub(super) fn follow_path(&mut self) {
        assert!(self.header.is_none(), "there is an unfinished frame");
        self.max_bytes = self.path.bytes();
    }

    /// Adds a part to the current frame. Starts a new one if the part does not fit, or if the
    /// current one has another header.
    pub(super) fn push(&mut self, header: &Header, part: &[u8], context: &mut SendContext) {
        self.push_joined(header, (part, &MessageSlice::default()), context);
    }

    /// Like `push`, for a part that consists of two slices.
    pub(super) fn push_joined(
        &mut self,
        header: &Header,
        (head, body): (&[u8], &MessageSlice<'_>),
        context: &mut SendContext,
    ) {
        if self.header.as_ref() == Some(header) && self.frame.push_joined(head, body) {
            return;
        }
        self.begin(header, context);
        let fits = self.frame.push_joined(head, body);
        let length = head.len() + body.len();
        assert!(fits, "a part of {length} bytes does not fit an empty frame");
    }

    /// Completes the current frame and starts a new one.
    fn begin(&mut self, header: &Header, context: &mut SendContext) {
        self.complete(context);
        self.prepare_buffers(context);
        self.frame.begin(header, path::frame_limit(self.max_bytes), context.sealer.integrity());
        self.header = Some(*header);
    }

    /// Takes buffers from the pool for the first frame of a flush.
    fn prepare_buffers(&mut self, context: &mut SendContext) {
        if !self.frame.has_buffer() {
            let BatchBuffers { bytes, ends } = context.buffers.take();
            self.frame.replace_buffer(bytes);
            self.ends = ends;
        }
    }

    /// Completes the current frame, if there is one.
    pub(super) fn complete(&mut self, context: &mut SendContext) {
        let Some(header) = self.header.take() else { return };
        if path::may_start_test(self.frame.datagram_bytes()) {
            self.probed = header.to;
        }
        if let Some(number) = self.path.mark(self.frame.datagram_bytes(), context.now) {
            context.part.clear();
            path::put_probe(number, 0, &mut context.part);
            self.frame.extend_capacity(path::MARK_BYTES);
            // A frame with the maximum number of parts has no room for a mark. The path then sends
            // probes instead.
            self.frame.push(&context.part);
        }
        self.seal(context);
    }

    fn seal(&mut self, context: &mut SendContext) {
        self.ends.push(self.frame.complete(|buffer, start| context.sealer.seal(buffer, start)));
    }

    /// Returns the complete datagrams, if there are any.
    pub(super) fn take_batch(&mut self) -> Option<DatagramBatch> {
        if self.ends.is_empty() {
            return None;
        }
        let ends = std::mem::take(&mut self.ends);
        let bytes = self.frame.replace_buffer(Vec::new());
        Some(DatagramBatch::new(self.address, BatchBuffers { bytes, ends }))
    }

    /// Appends a padded probe and a short one to `batches`. Each needs a batch of its own: Linux
    /// treats datagrams that are sent together as one packet, and forwards or drops all of them.
    pub(super) fn probe(
        &mut self,
        header: &Header,
        probe: Probe,
        context: &mut SendContext,
        batches: &mut Vec<DatagramBatch>,
    ) {
        self.probe_batch(header, &[probe.number], probe.bytes, context, batches);
        self.probe_batch(header, &[probe.number + 1], 0, context, batches);
    }

    /// Appends a group of two probes, and then two single ones, to `batches`.
    pub(super) fn probe_groups(
        &mut self,
        header: &Header,
        Round { number, grouped_bytes, single_bytes }: Round,
        context: &mut SendContext,
        batches: &mut Vec<DatagramBatch>,
    ) {
        self.probe_batch(header, &[number, number + 1], grouped_bytes, context, batches);
        self.probe_batch(header, &[number + 2], single_bytes, context, batches);
        self.probe_batch(header, &[number + 3], single_bytes, context, batches);
    }

    /// Appends a batch with one datagram for each probe. Each is padded to `bytes`, unless this is
    /// 0.
    fn probe_batch(
        &mut self,
        header: &Header,
        numbers: &[u64],
        bytes: usize,
        context: &mut SendContext,
        batches: &mut Vec<DatagramBatch>,
    ) {
        assert!(self.header.is_none() && self.ends.is_empty(), "other datagrams are waiting");
        self.prepare_buffers(context);
        for number in numbers {
            self.frame.begin(header, bytes.max(path::LEAST_BYTES), context.sealer.integrity());
            context.part.clear();
            path::put_probe(*number, self.frame.room().min(bytes), &mut context.part);
            self.frame.push(&context.part);
            self.seal(context);
        }
        batches.extend(self.take_batch());
    }

    /// Answers probes in a separate, short datagram, because a long one might be lost.
    pub(super) fn answer_probes(
        &mut self,
        header: &Header,
        numbers: &mut Vec<u64>,
        context: &mut SendContext,
    ) {
        self.begin(header, context);
        let buffer_kib = context.receive_buffer_kib;
        for number in numbers.drain(..) {
            context.part.clear();
            path::put_answer(ProbeAnswer { number, buffer_kib }, &mut context.part);
            self.frame.push(&context.part);
        }
        self.complete(context);
    }
}
