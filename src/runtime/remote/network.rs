//! Gives the links of remote clients a socket.

use std::net::SocketAddr;
use std::time::Duration;

use crate::api::config::Config;
use crate::remote::link::{LinkSettings, Network};
use crate::runtime::udp::{BoundSocket, DatagramSocket, SendError};
use crate::transport::datagram_batch::DatagramBatch;
use crate::transport::path::DatagramLimits;
use crate::types::keyring::Keyring;

/// Time for which the threads of both ends check for input before they sleep, while their waits are
/// short. A command passes each of them twice, and waking them takes longer than their work.
pub(super) const MAX_SPIN_TIME: Duration = Duration::from_micros(200);

pub(in crate::runtime) fn link_settings(
    config: &Config,
    secrets: Option<Keyring>,
    socket: &BoundSocket,
) -> LinkSettings {
    let settings = config.settings();
    LinkSettings {
        secrets,
        limits: DatagramLimits::of_socket(settings.datagram_bytes, socket.may_fragment),
        // The rest of the buffer stays free for the members.
        buffer_bytes: socket.receive_buffer_bytes / 2,
        election_timeout_us: settings.election_timeout_us.0,
    }
}

impl Network for DatagramSocket {
    fn send_datagram(&mut self, datagram: &[u8], to: SocketAddr) {
        let _ = self.send_one(datagram, to);
    }

    fn send_batches(&mut self, batches: &[DatagramBatch], mut on_too_long: impl FnMut(usize)) {
        self.send(batches, |_, length, error| {
            if SendError::of(error) == SendError::TooLong {
                on_too_long(length);
            }
        });
    }

    fn has_offload(&self) -> bool {
        self.max_group_len() > 1
    }
}
