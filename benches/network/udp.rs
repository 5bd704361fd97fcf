//! Plain UDP streams from one host to the two others. They show the cost of datagrams without a
//! protocol.
//!
//! Like kontiki, the streams use segmentation offload, and protect each datagram with a checksum or
//! with AES-256-GCM. Unlike kontiki, they store nothing and never repeat a datagram. A window keeps
//! the receive buffers from overflowing, so they need a network without losses.
//!
//! Each stream has its own sending thread, so that a single thread is not the limit. The result is
//! the rate of the slower stream.

use std::error::Error;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::thread;
use std::time::Duration;

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use socket2::SockRef;

use crate::measure::{Client, closed_loop, hosts};
use crate::namespaces::NODES;

/// Shorter values are not measured, because the streams do not combine values in one datagram.
const MIN_VALUE_BYTES: usize = 16 << 10;
/// The longest datagram that fits into the MTU.
const DATAGRAM_BYTES: usize = 1_472;
/// The length of the checksum or the tag at the end of each datagram.
const TRAILER_BYTES: usize = 16;
const CONTENT_BYTES: usize = DATAGRAM_BYTES - TRAILER_BYTES;
/// The content that one system call sends. 44 datagrams fit into its limit of 64 KiB.
const GROUP_BYTES: usize = 44 * CONTENT_BYTES;
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// A longer wait for an acknowledgement means that a datagram was lost.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Protects each datagram against damage or forgery.
enum Protection {
    Checksum,
    Seal(Box<LessSafeKey>),
}

impl Protection {
    fn new(sealed: bool) -> Protection {
        if !sealed {
            return Protection::Checksum;
        }
        let key = UnboundKey::new(&AES_256_GCM, &[7; 32]).expect("a valid length");
        Protection::Seal(Box::new(LessSafeKey::new(key)))
    }

    /// Returns the trailer of a datagram, and encrypts its content if it is sealed.
    fn protect(&self, content: &mut [u8]) -> [u8; TRAILER_BYTES] {
        match self {
            Protection::Checksum => checksum(content),
            Protection::Seal(key) => {
                let tag = key.seal_in_place_separate_tag(nonce(), Aad::empty(), content);
                tag.expect("a short datagram").as_ref().try_into().expect("16 bytes")
            }
        }
    }

    /// Checks a datagram, and decrypts it if it is sealed.
    fn is_intact(&self, datagram: &mut [u8]) -> bool {
        match self {
            Protection::Checksum => {
                datagram.split_last_chunk().is_some_and(|(content, sum)| checksum(content) == *sum)
            }
            Protection::Seal(key) => key.open_in_place(nonce(), Aad::empty(), datagram).is_ok(),
        }
    }
}

fn checksum(content: &[u8]) -> [u8; TRAILER_BYTES] {
    u128::from(crc32fast::hash(content)).to_le_bytes()
}

/// Returns the same nonce each time. This is insecure, but the values are not secret.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

/// A blocking socket that sends and receives groups of datagrams.
struct GroupSocket {
    socket: UdpSocket,
    offload: UdpSocketState,
}

impl GroupSocket {
    fn bind(host: usize) -> io::Result<GroupSocket> {
        let socket = hosts::on(host, || UdpSocket::bind(hosts::address(host)))?;
        let offload = UdpSocketState::new((&socket).into())?;
        SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
        SockRef::from(&socket).set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
        socket.set_nonblocking(false)?;
        Ok(GroupSocket { socket, offload })
    }
}

/// The sending end of the stream to one host. All sizes count only the content of the datagrams.
struct Stream {
    value: Vec<u8>,
    protection: Protection,
    /// The datagrams of one system call.
    group: Vec<u8>,
    socket: GroupSocket,
    receiver: SocketAddr,
    window_bytes: u64,
    sent_bytes: u64,
    acknowledged_bytes: u64,
}

impl Stream {
    fn connect(host: usize, size: usize, sealed: bool) -> io::Result<Stream> {
        let (socket, receiving) = (GroupSocket::bind(0)?, GroupSocket::bind(host)?);
        socket.socket.set_read_timeout(Some(TIMEOUT))?;
        let receiver = receiving.socket.local_addr()?;
        // The buffer also needs room for one more group, and for the kernel's data of each packet.
        let window_bytes = SockRef::from(&receiving.socket).recv_buffer_size()? as u64 / 4;
        thread::spawn(move || receive_values(&receiving, size, window_bytes, sealed));
        Ok(Stream {
            value: vec![b'x'; size],
            protection: Protection::new(sealed),
            group: Vec::new(),
            socket,
            receiver,
            window_bytes,
            sent_bytes: 0,
            acknowledged_bytes: 0,
        })
    }

    /// Sends a part of the value with one system call.
    fn send_group(&mut self, part: Range<usize>) {
        self.group.clear();
        for content in self.value[part.clone()].chunks(CONTENT_BYTES) {
            let start = self.group.len();
            self.group.extend_from_slice(content);
            let trailer = self.protection.protect(&mut self.group[start..]);
            self.group.extend_from_slice(&trailer);
        }
        let transmit = Transmit {
            destination: self.receiver,
            ecn: None,
            contents: &self.group,
            segment_size: Some(DATAGRAM_BYTES),
            src_ip: None,
        };
        let GroupSocket { socket, offload } = &self.socket;
        offload.try_send(socket.into(), &transmit).expect("segmentation offload");
        self.sent_bytes += part.len() as u64;
    }
}

impl Client for Stream {
    /// The position of the end of a value in the stream.
    type Ticket = u64;

    fn send(&mut self) -> u64 {
        let size = self.value.len();
        for start in (0..size).step_by(GROUP_BYTES) {
            self.wait(self.sent_bytes.saturating_sub(self.window_bytes));
            self.send_group(start..size.min(start + GROUP_BYTES));
        }
        self.sent_bytes
    }

    fn wait(&mut self, end: u64) {
        while self.acknowledged_bytes < end {
            let mut number = [0; 8];
            self.socket.socket.recv(&mut number).expect("a network without losses");
            self.acknowledged_bytes = self.acknowledged_bytes.max(u64::from_le_bytes(number));
        }
    }

    fn is_done(&mut self, end: &mut u64) -> bool {
        self.acknowledged_bytes >= *end
    }
}

/// Ends the thread of the receiver with an empty datagram.
impl Drop for Stream {
    fn drop(&mut self) {
        let _ = self.socket.socket.send_to(&[], self.receiver);
    }
}

/// Checks the datagrams of a stream until it ends. Acknowledges complete values, and each half of
/// the window.
fn receive_values(
    GroupSocket { socket, offload }: &GroupSocket,
    size: usize,
    window_bytes: u64,
    sealed: bool,
) -> io::Result<()> {
    let (protection, size) = (Protection::new(sealed), size as u64);
    let (mut buffer, mut meta) = (vec![0; 1 << 16], [RecvMeta::default()]);
    let (mut received, mut acknowledged) = (0, 0);
    loop {
        offload.recv(socket.into(), &mut [IoSliceMut::new(&mut buffer)], &mut meta)?;
        let [RecvMeta { addr, len, stride, .. }] = meta;
        if len == 0 {
            return Ok(());
        }
        for datagram in buffer[..len].chunks_mut(stride) {
            assert!(protection.is_intact(datagram), "a damaged datagram");
            received += (datagram.len() - TRAILER_BYTES) as u64;
        }
        if received / size > acknowledged / size || received - acknowledged >= window_bytes / 2 {
            socket.send_to(&received.to_le_bytes(), addr)?;
            acknowledged = received;
        }
    }
}

/// Measures UDP streams until the input ends.
pub fn run(namespaces: &str, sealed: bool) -> Result<(), Box<dyn Error>> {
    hosts::use_namespaces(namespaces);
    hosts::serve(|k, size, seconds| {
        if size < MIN_VALUE_BYTES {
            return None;
        }
        let start_client = |host| {
            let mut stream = Stream::connect(host, size, sealed).expect("connected hosts");
            thread::spawn(move || closed_loop(&mut stream, k, seconds))
        };
        let clients: Vec<_> = (1..NODES).map(start_client).collect();
        let samples = clients.into_iter().map(|client| client.join().expect("no panic"));
        samples.min_by(|a, b| a.per_second().total_cmp(&b.per_second()))
    })
}
