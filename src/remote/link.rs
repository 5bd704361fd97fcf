//! The transport between one client and one node, and the datagrams of their handshake.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::transport::crypto::DatagramSealer;
use crate::transport::datagram_batch::DatagramBatch;
use crate::transport::frame::{FrameWriter, Header};
use crate::transport::path::DatagramLimits;
use crate::transport::{Received, Transport};
use crate::types::ids::{BootId, NodeId, NodeInstance, Time};
use crate::types::keyring::Keyring;
use crate::types::membership::versions::PROTOCOL_VERSION;
use crate::types::network::LEAST_BYTES;
use crate::types::rng::SecureRng;

use super::wire::{CLIENTS, Handshake};

/// Takes the datagrams of a client or a server. A datagram that cannot be sent counts as lost.
pub(crate) trait Network {
    fn send_datagram(&mut self, datagram: &[u8], to: SocketAddr);

    /// Calls `on_too_long` with the length of each datagram that the system refuses for its length.
    fn send_batches(&mut self, batches: &[DatagramBatch], on_too_long: impl FnMut(usize));

    /// Returns whether the system sends datagrams in groups.
    fn has_offload(&self) -> bool;
}

/// The settings of all links of one socket.
#[derive(Clone)]
pub(crate) struct LinkSettings {
    pub(crate) secrets: Option<Keyring>,
    pub(crate) limits: DatagramLimits,
    /// The part of the socket's receive buffer that a link may fill, in bytes.
    pub(crate) buffer_bytes: usize,
    /// The shortest election timeout, which limits the queues in the network. In microseconds.
    pub(crate) election_timeout_us: u64,
}

/// One end of a connection. Each has a new instance, and therefore keys of its own.
pub(super) struct Identity {
    pub(super) instance: NodeInstance,
    sealer: DatagramSealer,
}

impl Identity {
    pub(super) fn new(settings: &LinkSettings, rng: &mut SecureRng) -> Identity {
        let (node_id, boot_id) = (NodeId(rng.next_nonzero()), BootId(rng.next_nonzero()));
        let instance = NodeInstance { node_id, boot_id };
        Identity { instance, sealer: DatagramSealer::new(settings.secrets.as_ref(), instance) }
    }

    /// Sends a message of the handshake in a datagram of its own.
    pub(super) fn send(
        &mut self,
        network: &mut impl Network,
        (address, to): (SocketAddr, NodeInstance),
        message: &Handshake,
    ) {
        let mut frame = FrameWriter::new();
        frame.begin(&header(self.instance, to), LEAST_BYTES, self.sealer.integrity());
        assert!(frame.push(&message.encode()), "{message:?} does not fit into a datagram");
        frame.complete(|buffer, start| self.sealer.seal(buffer, start));
        network.send_datagram(&frame.replace_buffer(Vec::new()), address);
    }

    /// Returns the sender and the content of a datagram of the handshake, if it is authentic.
    pub(super) fn open(&mut self, datagram: &mut [u8]) -> Option<(NodeInstance, Handshake)> {
        let mut frame = self.sealer.open(datagram, []).ok()?;
        Some((frame.header.from, Handshake::decode(frame.parts.next()?).ok()?))
    }
}

fn header(from: NodeInstance, to: NodeInstance) -> Header {
    Header { version: PROTOCOL_VERSION, cluster: CLIENTS, from, to }
}

/// A connection after its handshake.
///
/// If its channel has dropped messages, their calls would never get a result. The link then neither
/// receives nor sends further ones, so both ends give it up, and the client repeats its calls.
pub(super) struct Link {
    transport: Transport,
    header: Header,
    pub(super) address: SocketAddr,
    /// The shortest smoothed round trip time so far, in microseconds.
    pub(super) min_round_trip_us: u64,
}

impl Link {
    pub(super) fn new(
        own: Identity,
        (address, peer): (SocketAddr, NodeInstance),
        settings: &LinkSettings,
    ) -> Link {
        let LinkSettings { limits, buffer_bytes, election_timeout_us, .. } = *settings;
        // The own address only matters if both are loopback addresses.
        let transport = Transport::new(
            own.instance,
            address,
            limits,
            buffer_bytes,
            election_timeout_us,
            own.sealer,
        );
        Link { transport, header: header(own.instance, peer), address, min_round_trip_us: u64::MAX }
    }

    pub(super) fn peer(&self) -> NodeInstance {
        self.header.to
    }

    /// Returns the messages that a datagram completes, or `None` if it is not from the peer.
    pub(super) fn receive(&mut self, datagram: &mut [u8], now: Time) -> Option<Vec<Bytes>> {
        if self.transport.has_timed_out() {
            return None;
        }
        let mut frame = self.transport.open(datagram, [self.header.to]).ok()?;
        if (frame.header.from, frame.header.to) != (self.header.to, self.header.from) {
            return None;
        }
        let mut messages = Vec::new();
        while let Some(message) = self.transport.next_message(&mut frame, Some(self.address), now) {
            messages.extend(message.map(|message| match message {
                Received::InDatagram(bytes) => Bytes::copy_from_slice(bytes),
                Received::Reassembled(bytes) => bytes,
            }));
        }
        Some(messages)
    }

    pub(super) fn send_unordered(&mut self, message: &[u8], now: Time) {
        self.transport.send_unordered(self.address, self.header, message, false, now);
    }

    pub(super) fn send_ordered(&mut self, message: Vec<u8>, now: Time) {
        if !self.transport.has_timed_out() {
            self.transport.send_ordered(
                self.address,
                self.header,
                Bytes::from(message).into(),
                now,
            );
        }
    }

    /// Processes the acknowledgements and timeouts. Must be called before `has_room` and `flush`.
    pub(super) fn update(&mut self, now: Time) {
        self.transport.tick(now);
        self.transport.update(now);
        // The election timeout says nothing about the path of a client. With its limit for queues,
        // the window would grow by a tenth in a round trip of 700 ms, instead of doubling.
        if let Some(queue) = self.transport.queue_to(self.address)
            && (1..self.min_round_trip_us).contains(&queue.round_trip_us)
        {
            self.min_round_trip_us = queue.round_trip_us;
            self.transport.allow_queues(queue.round_trip_us);
        }
    }

    /// Returns whether the channel accepts another message.
    pub(super) fn has_room(&self) -> bool {
        self.transport.queue_to(self.address).is_none_or(|queue| queue.room > 0)
    }

    /// Returns the length of the messages in transit, in bytes.
    pub(super) fn stored_bytes(&self) -> usize {
        self.transport.stored_bytes().map(|(received, queued)| received + queued).sum()
    }

    /// Sends the datagrams that are due. They use at most half of the socket's send buffer, because
    /// the heartbeats of a node share it.
    pub(super) fn flush(&mut self, network: &mut impl Network, now: Time) {
        let (peers, mut batches) = ([(self.address, Some(self.header.to))], Vec::new());
        self.transport.set_offload(network.has_offload());
        self.transport.finish(CLIENTS, peers.into_iter(), now, &mut batches);
        batches.iter_mut().for_each(|batch| batch.has_silent_receiver = true);
        network.send_batches(&batches, |length| {
            self.transport.on_send_rejected(self.address, length, now)
        });
        self.transport.take_path_events();
    }

    /// Returns when to call `update` and `flush` next.
    pub(super) fn deadline(&self) -> Time {
        self.transport.deadline()
    }
}
