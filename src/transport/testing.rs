//! Functions that only tests, fuzzers and the simulator use.

use std::net::SocketAddr;

#[cfg(any(test, fuzzing))]
use crate::types::encoding::DecodeError;
use crate::types::ids::NodeInstance;

use super::channel::Fragment;
use super::crypto::DatagramSealer;
#[cfg(test)]
use super::datagram_batch::BatchBuffers;
use super::datagram_batch::DatagramBatch;
use super::frame::{self, Integrity};
#[cfg(any(test, fuzzing))]
use super::frame::{Checksummer, DatagramFrame, FrameWriter};
use super::{DatagramPart, decode_part};

impl DatagramSealer {
    /// Returns the receiver that the header of a datagram names, or `ANYONE` if the header is
    /// invalid.
    pub fn receiver_of(datagram: &[u8], is_sealed: bool) -> NodeInstance {
        let integrity = if is_sealed { Integrity::Seal } else { Integrity::Checksum };
        let header = frame::read_header(datagram, integrity);
        header.map_or(NodeInstance::ANYONE, |(header, _)| header.to)
    }

    /// Sets the number of datagrams that were sent before.
    #[cfg(any(test, fuzzing))]
    pub fn set_counter(&mut self, count: u64) {
        if let DatagramSealer::Secret(sealed) = self {
            sealed.counter = count;
        }
    }
}

impl DatagramBatch {
    /// Creates a batch with copies of these datagrams.
    #[cfg(test)]
    pub fn of<D: AsRef<[u8]>>(
        to: SocketAddr,
        datagrams: impl IntoIterator<Item = D>,
    ) -> DatagramBatch {
        let mut buffers = BatchBuffers::default();
        for datagram in datagrams {
            buffers.bytes.extend_from_slice(datagram.as_ref());
            buffers.ends.push(buffers.bytes.len());
        }
        DatagramBatch::new(to, buffers)
    }

    /// Returns the datagrams.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.buffers.ends.iter().map(move |end| {
            let datagram = &self.buffers.bytes[start..*end];
            start = *end;
            datagram
        })
    }
}

/// Returns all datagrams with their destinations.
pub fn datagrams(batches: &[DatagramBatch]) -> impl Iterator<Item = (SocketAddr, &[u8])> {
    batches.iter().flat_map(|batch| batch.iter().map(|datagram| (batch.to, datagram)))
}

#[cfg(any(test, fuzzing))]
impl FrameWriter {
    /// Returns whether the frame has no parts yet.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.parts == 0
    }

    /// Adds the checksum and returns the frame.
    pub fn finish(&mut self) -> &[u8] {
        assert!(self.parts > 0, "the frame has no parts");
        assert_eq!(self.integrity, Integrity::Checksum, "a sealed frame has no checksum");
        let frame = &mut self.buffer[self.start..];
        write_checksum(frame);
        frame
    }
}

/// Writes the checksum into a single datagram.
#[cfg(any(test, fuzzing))]
pub fn write_checksum(datagram: &mut [u8]) {
    Checksummer::default().write(datagram);
}

/// Opens a single datagram with a checksum.
#[cfg(any(test, fuzzing))]
pub fn open(datagram: &[u8]) -> Result<DatagramFrame<'_>, DecodeError> {
    Checksummer::default().open(datagram)
}

/// Returns the message in a part, if the part contains all of it.
pub fn whole_message(part: &[u8], version: u8) -> Option<&[u8]> {
    match decode_part(part, version).ok()? {
        DatagramPart::Message(bytes) => Some(bytes),
        DatagramPart::Fragment(Fragment { total_bytes, bytes, .. }) => {
            (bytes.len() as u64 == total_bytes).then_some(bytes)
        }
        _ => None,
    }
}

#[cfg(any(test, fuzzing))]
impl super::channel::ChannelReceiver {
    pub fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }
}
