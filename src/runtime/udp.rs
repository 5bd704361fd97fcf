//! The UDP socket of a node. It never blocks.
//!
//! Where the system supports it, one system call sends up to 64 datagrams to the same address
//! (segmentation offload), and receives as many (receive coalescing). The network sees ordinary
//! datagrams. If the system refuses one of the socket options of `quinn-udp`, the node uses a plain
//! socket, and one system call for each datagram.
//!
//! An error during a send counts as a lost datagram, as if a router had dropped it. This covers
//! full buffers, unreachable peers, missing routes and firewalls. Such errors are only counted and
//! logged, because all important messages are repeated until they are answered. If a datagram was
//! too long, its path also uses shorter ones from then on (`path`).
//!
//! The socket of a node also keeps the errors that the network reports (`error_queue`). Linux then fails
//! the next send or receive with such an error, whichever peer it concerns. So these calls are repeated.
//!
//! All peers share one send buffer. If a host in the local network is switched off, Linux holds
//! each datagram to it for up to three seconds, and the datagram keeps its space in the buffer. A
//! few such hosts could therefore block all others. So datagrams to silent peers are dropped while
//! half of the buffer is in use.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mio::net::UdpSocket;
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::event::{self, PollFd, PollFlags, Timespec};
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::transport::datagram_batch::{DatagramBatch, MAX_GROUP_BYTES};
pub use crate::types::network::AddressFamilies;

use super::error_queue;

/// Maximum length of a datagram, and of several datagrams that are received together, in bytes.
pub const MAX_DATAGRAM_BYTES: usize = 65_536;
/// Number of buffers of `MAX_DATAGRAM_BYTES` that a system call can fill.
const RECEIVE_BUFFERS: usize = 2;
/// Whether a system call that did not fill all buffers has received everything that was available.
/// Other systems use only one buffer.
const FILLS_ALL_BUFFERS: bool = cfg!(any(target_os = "linux", target_os = "android"));
/// Whether the system may split datagrams from a socket for IPv4 and IPv6 to an IPv4 address. macOS
/// up to version 14 and FreeBSD ignore `IPV6_DONTFRAG` for them.
const MAY_FRAGMENT_MAPPED: bool =
    cfg!(not(any(target_os = "linux", target_os = "android", target_os = "windows")));
/// How long `bind` waits for an address that is in use. If this process starts a program, the new
/// process has a copy of all sockets for a moment, even of those that are closed in the meantime.
const ADDRESS_IN_USE_TIMEOUT: Duration = Duration::from_millis(250);
const ADDRESS_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Number of errors of earlier sends that `receive` skips before it returns to its caller.
const MAX_SKIPPED_ERRORS: usize = 64;
/// Number of times that a send is repeated after an error that may concern an earlier datagram or this one.
const MAX_SEND_REPETITIONS: usize = 3;

/// A socket with its buffers.
#[derive(Debug)]
pub struct DatagramSocket {
    socket: UdpSocket,
    families: AddressFamilies,
    /// `None` for a plain socket.
    offload: Option<UdpSocketState>,
    /// The limit of `offload` at the start. `quinn-udp` reduces its limit to 1 for good if the
    /// system refuses a group. But the cause can be temporary, or concern only one route.
    max_group_len: usize,
    keeps_errors: bool,
    received: Vec<u8>,
}

/// A bound socket.
#[derive(Debug)]
pub struct BoundSocket {
    /// The socket.
    pub socket: DatagramSocket,
    /// The local address. If port 0 was requested, it contains the actual port.
    pub address: SocketAddr,
    /// Size of the receive buffer in bytes, as reported by the operating system.
    pub receive_buffer_bytes: usize,
    /// Size of the send buffer in bytes, as reported by the operating system.
    pub send_buffer_bytes: usize,
    /// Whether the system may split a datagram into IP fragments.
    pub may_fragment: bool,
    /// The reason why this is a plain socket, if it is one.
    pub offload_error: Option<io::Error>,
}

/// Binds a socket to the address, and requests buffers of this size. Fails if another socket uses
/// the address for a quarter of a second, so that two nodes can never share one.
pub fn bind(address: SocketAddr, buffer_bytes: usize) -> io::Result<BoundSocket> {
    let started_at = Instant::now();
    loop {
        match bind_socket(address, buffer_bytes, enable_offload) {
            Err(error)
                if error.kind() == ErrorKind::AddrInUse
                    && started_at.elapsed() < ADDRESS_IN_USE_TIMEOUT =>
            {
                std::thread::sleep(ADDRESS_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Sets the socket options of `quinn-udp`. They also tell the system to send each datagram whole or
/// not at all. An answered probe then shows that the path supports its length.
fn enable_offload(socket: &Socket) -> io::Result<UdpSocketState> {
    UdpSocketState::new(socket.into())
}

/// Tests pass their own `enable_offload`.
fn bind_socket(
    address: SocketAddr,
    buffer_bytes: usize,
    enable_offload: fn(&Socket) -> io::Result<UdpSocketState>,
) -> io::Result<BoundSocket> {
    let mut socket = bind_plain(address, buffer_bytes)?;
    let (offload, offload_error) = match enable_offload(&socket) {
        Ok(offload) => (Some(offload), None),
        Err(error) => {
            // Some options may be set. With receive coalescing, datagrams would lose their
            // boundaries.
            drop(socket);
            socket = bind_plain(address, buffer_bytes)?;
            (None, Some(error))
        }
    };
    let receive_buffer_bytes = socket.recv_buffer_size()?;
    let send_buffer_bytes = socket.send_buffer_size()?;
    let families = AddressFamilies::of(address);
    let may_fragment = offload.as_ref().is_none_or(UdpSocketState::may_fragment)
        || MAY_FRAGMENT_MAPPED && families == AddressFamilies::Both;
    let socket = UdpSocket::from_std(socket.into());
    let address = socket.local_addr()?;
    let received = vec![0; RECEIVE_BUFFERS * MAX_DATAGRAM_BYTES];
    let max_group_len = offload.as_ref().map_or(1, UdpSocketState::max_gso_segments);
    let socket =
        DatagramSocket { socket, families, offload, max_group_len, keeps_errors: false, received };
    Ok(BoundSocket {
        socket,
        address,
        receive_buffer_bytes,
        send_buffer_bytes,
        may_fragment,
        offload_error,
    })
}

fn bind_plain(address: SocketAddr, buffer_bytes: usize) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_nonblocking(true)?;
    request_buffer(buffer_bytes, |bytes| socket.set_recv_buffer_size(bytes));
    request_buffer(buffer_bytes, |bytes| socket.set_send_buffer_size(bytes));
    if AddressFamilies::of(address) == AddressFamilies::Both {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Requests a buffer of this size, or a smaller one. Linux reduces a size above its limit. macOS
/// and the BSDs can refuse it, and keep a default that is too small for long datagrams.
fn request_buffer(mut bytes: usize, mut set_size: impl FnMut(usize) -> io::Result<()>) {
    while set_size(bytes).is_err() && bytes / 2 >= MAX_DATAGRAM_BYTES {
        bytes /= 2;
    }
}

/// The reason why a datagram could not be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendError {
    /// The send buffer has no room for the datagram, or the system is out of memory.
    Full,
    /// The system knows that the destination is unreachable.
    Unreachable,
    /// The datagram is longer than the system can send.
    TooLong,
    /// Anything else.
    Other,
}

impl SendError {
    /// Classifies an error of the system.
    pub fn of(error: &io::Error) -> SendError {
        /// Error codes of Linux, of the BSDs and macOS, and of Windows. Std has no `ErrorKind` for
        /// them.
        const NO_BUFFERS: [i32; 3] = [105, 55, 10055];
        const TOO_LONG: [i32; 3] = [90, 40, 10040];
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::OutOfMemory => SendError::Full,
            ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::NetworkDown
            | ErrorKind::AddrNotAvailable => SendError::Unreachable,
            _ => match error.raw_os_error() {
                Some(code) if NO_BUFFERS.contains(&code) => SendError::Full,
                Some(code) if TOO_LONG.contains(&code) => SendError::TooLong,
                _ => SendError::Other,
            },
        }
    }
}

impl DatagramSocket {
    /// Returns the socket, to wait for datagrams.
    pub fn source(&mut self) -> &mut UdpSocket {
        &mut self.socket
    }

    /// Returns a handle with which another thread can send. It must not receive.
    pub fn sender(&self) -> io::Result<DatagramSocket> {
        let socket = SockRef::from(&self.socket).try_clone()?;
        let offload = self.offload.as_ref().map(|_| enable_offload(&socket)).transpose()?;
        let socket = UdpSocket::from_std(socket.into());
        Ok(DatagramSocket { socket, offload, received: Vec::new(), ..*self })
    }

    /// Lets the system keep the errors of the network, if it can. The owner must then call `take_errors`
    /// after each error event, because they fill the receive buffer.
    pub fn keep_errors(&mut self) {
        self.keeps_errors = error_queue::enable(&self.socket);
    }

    pub fn keeps_errors(&self) -> bool {
        self.keeps_errors
    }

    /// Calls `on_closed` with the address and the start of each datagram that has met a closed port.
    /// Returns whether there may be more errors.
    pub fn take_errors(&self, mut on_closed: impl FnMut(SocketAddr, &[u8])) -> bool {
        (0..MAX_SKIPPED_ERRORS).all(|_| error_queue::take(&self.socket, &mut on_closed))
    }

    /// Repeats a send that has failed with the error of an earlier datagram. The system never refuses a
    /// connection for the current one.
    fn repeating(&self, send: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut repetitions = 0;
        loop {
            let Err(error) = send() else { return Ok(()) };
            let limit = match error.kind() {
                ErrorKind::Interrupted => continue,
                ErrorKind::ConnectionRefused => MAX_SKIPPED_ERRORS,
                _ if SendError::of(&error) == SendError::Full => 0,
                _ => MAX_SEND_REPETITIONS,
            };
            if !self.keeps_errors || repetitions >= limit {
                return Err(error);
            }
            repetitions += 1;
        }
    }

    /// Returns the kinds of addresses that the socket can send to.
    pub fn families(&self) -> AddressFamilies {
        self.families
    }

    /// Sends datagrams, several in one system call where possible. Calls `on_lost` with the address,
    /// the length and the error of each datagram that could not be sent.
    pub fn send(
        &mut self,
        batches: &[DatagramBatch],
        mut on_lost: impl FnMut(SocketAddr, usize, &io::Error),
    ) {
        for batch in batches {
            for (group, length) in batch.groups(self.max_group_len(), MAX_GROUP_BYTES) {
                let result = if batch.has_silent_receiver && self.is_half_full() {
                    Err(ErrorKind::WouldBlock.into())
                } else if group.len() > length {
                    self.send_group(group, length, batch.to)
                } else {
                    Ok(false)
                };
                if matches!(result, Ok(true)) {
                    continue;
                }
                for datagram in group.chunks(length) {
                    if let Err(error) = &result {
                        on_lost(batch.to, datagram.len(), error);
                    } else if let Err(error) = self.send_one(datagram, batch.to) {
                        on_lost(batch.to, datagram.len(), &error);
                    }
                }
            }
        }
    }

    /// Returns the number of datagrams that one system call can send.
    pub fn max_group_len(&self) -> usize {
        self.max_group_len
    }

    /// Sends all further datagrams one by one.
    pub fn disable_groups(&mut self) {
        self.max_group_len = 1;
    }

    /// Returns whether half of the send buffer is in use. Linux then reports that the socket is not
    /// writable, although it accepts further datagrams. Returns `false` if this is unknown.
    fn is_half_full(&self) -> bool {
        let mut sockets = [PollFd::new(&self.socket, PollFlags::OUT)];
        event::poll(&mut sockets, Some(&Timespec::default())).is_ok()
            && !sockets[0].revents().contains(PollFlags::OUT)
    }

    /// Sends a group of datagrams in one system call. All of them have this length, except for the
    /// last one, which may be shorter. Returns `false` if they must be sent one by one: the network
    /// interface may not support groups, or the datagrams are too long for it.
    fn send_group(&self, group: &[u8], length: usize, to: SocketAddr) -> io::Result<bool> {
        let Some(offload) = &self.offload else { return Ok(false) };
        let transmit = Transmit {
            destination: self.families.mapped(to),
            ecn: None,
            contents: group,
            segment_size: Some(length),
            src_ip: None,
        };
        match self.repeating(|| offload.try_send((&self.socket).into(), &transmit)) {
            Ok(()) => Ok(true),
            Err(error) => match SendError::of(&error) {
                SendError::TooLong | SendError::Other => Ok(false),
                SendError::Full | SendError::Unreachable => Err(error),
            },
        }
    }

    /// Sends a single datagram.
    pub fn send_one(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.repeating(|| self.socket.send_to(datagram, self.families.mapped(to)).map(drop))
    }

    /// Receives the next datagrams and calls `process` for each, with its source address. Returns
    /// whether there may be more.
    ///
    /// `ErrorKind::Interrupted` means that the socket reported too many errors of earlier sends,
    /// and that there may be more datagrams. Any other error concerns the socket itself and may
    /// occur again.
    pub fn receive(&mut self, mut process: impl FnMut(&mut [u8], &SocketAddr)) -> io::Result<bool> {
        for _ in 0..MAX_SKIPPED_ERRORS {
            match self.receive_once(&mut process) {
                Ok(has_more) => return Ok(has_more),
                Err(error) if is_ignorable(&error) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) if self.keeps_errors && is_from_network(&error) => {}
                Err(error) => return Err(error),
            }
        }
        // More datagrams may be available. With `Ok(false)` the caller would wait for a readiness
        // event that may never come.
        Err(ErrorKind::Interrupted.into())
    }

    /// Like `receive`, with one system call. Returns all errors.
    fn receive_once(
        &mut self,
        mut process: impl FnMut(&mut [u8], &SocketAddr),
    ) -> io::Result<bool> {
        let Some(offload) = &self.offload else {
            let (length, from) = self.socket.recv_from(&mut self.received)?;
            process(&mut self.received[..length], &from);
            return Ok(true);
        };
        let mut metas = [RecvMeta::default(); RECEIVE_BUFFERS];
        let mut buffers = self.received.chunks_exact_mut(MAX_DATAGRAM_BYTES);
        let mut buffers: [IoSliceMut<'_>; RECEIVE_BUFFERS] =
            std::array::from_fn(|_| IoSliceMut::new(buffers.next().unwrap_or_default()));
        let receive = || offload.recv((&self.socket).into(), &mut buffers, &mut metas);
        let filled = self.socket.try_io(receive)?;
        let buffers = self.received.chunks_exact_mut(MAX_DATAGRAM_BYTES);
        for (buffer, meta) in buffers.zip(&metas[..filled]) {
            match &mut buffer[..meta.len] {
                [] => process(&mut [], &meta.addr), // it has no chunks
                datagrams => datagrams
                    .chunks_mut(meta.stride)
                    .for_each(|datagram| process(datagram, &meta.addr)),
            }
        }
        // An error of the network can end the system call before the last datagram.
        Ok(filled == RECEIVE_BUFFERS || !FILLS_ALL_BUFFERS || self.keeps_errors)
    }
}

/// Returns whether Linux uses this error for a message of the network: `ENONET`, `EPROTO`, `EMSGSIZE`,
/// `ENOPROTOOPT`, `EOPNOTSUPP`, `EHOSTDOWN` or `EACCES`.
fn is_from_network(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(64 | 71 | 90 | 92 | 95 | 112 | 13))
}

/// Returns whether an error concerns an earlier send, or an interrupted system call. Some systems
/// report an unreachable destination on the next receive.
fn is_ignorable(error: &io::Error) -> bool {
    /// `WSAENETRESET` of Windows: an earlier datagram has exceeded its TTL, for example in a routing
    /// loop. Std has no `ErrorKind` for it.
    const TTL_EXCEEDED: i32 = 10052;
    error.raw_os_error() == Some(TTL_EXCEEDED)
        || matches!(
            error.kind(),
            ErrorKind::Interrupted
                | ErrorKind::ConnectionRefused
                | ErrorKind::ConnectionReset
                | ErrorKind::HostUnreachable
                | ErrorKind::NetworkUnreachable
                | ErrorKind::NetworkDown
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(address: SocketAddr) -> io::Result<BoundSocket> {
        super::bind(address, 4 << 20)
    }

    #[cfg(unix)]
    impl DatagramSocket {
        /// Returns a socket whose `receive` always fails. It is a TCP socket without a connection.
        pub(crate) fn broken() -> DatagramSocket {
            let tcp = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            tcp.set_nonblocking(true).unwrap();
            DatagramSocket {
                socket: UdpSocket::from_std(tcp.into()),
                ..bind(any_port()).unwrap().socket
            }
        }
    }

    fn any_port() -> SocketAddr {
        "127.0.0.1:0".parse().unwrap()
    }

    /// A process that is being started has a copy of a closed socket for a moment.
    #[test]
    #[ignore = "host test: real time"]
    fn bind_waits_for_an_address_that_is_released_soon() {
        let other = std::net::UdpSocket::bind(any_port()).unwrap();
        let address = other.local_addr().unwrap();
        let error = bind(address).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AddrInUse);
        std::thread::scope(|scope| {
            let bound = scope.spawn(|| bind(address).map(|bound| bound.address));
            std::thread::sleep(Duration::from_millis(20));
            drop(other);
            assert_eq!(bound.join().unwrap().unwrap(), address);
        });
    }

    /// Sends datagrams and returns the errors.
    fn send(from: &mut BoundSocket, to: SocketAddr, datagrams: &[Vec<u8>]) -> Vec<SendError> {
        let mut errors = Vec::new();
        from.socket.send(&[DatagramBatch::of(to, datagrams)], |_, _, error| {
            errors.push(SendError::of(error))
        });
        errors
    }

    /// Waits until this number of datagrams has arrived, and returns them.
    fn received(socket: &mut BoundSocket, count: usize) -> Vec<Vec<u8>> {
        let mut datagrams = Vec::new();
        let deadline = Instant::now() + Duration::from_secs(10);
        while datagrams.len() < count {
            assert!(Instant::now() < deadline, "only {} datagrams in 10 s", datagrams.len());
            socket.socket.receive(|datagram, _| datagrams.push(datagram.to_vec())).unwrap();
            std::thread::yield_now();
        }
        datagrams
    }

    fn is_drained(socket: &mut BoundSocket) -> bool {
        !socket.socket.receive(|datagram, _| panic!("received {datagram:?}")).unwrap()
    }

    /// Requires that a group of datagrams arrives in one system call, which shows that it was also
    /// sent in one. Does nothing if the system cannot send or receive groups.
    fn assert_offload_is_used(from: &mut BoundSocket, to: &mut BoundSocket) {
        // Ask the receiver, because a failed send may have changed the sender.
        let can_coalesce = to.socket.offload.as_ref().is_some_and(|state| state.gro_segments() > 1);
        if can_coalesce && to.socket.max_group_len() > 1 {
            assert!(send(from, to.address, &vec![vec![7; 1_200]; 50]).is_empty());
            // This returns after the first system call that receives anything.
            assert_eq!(received(to, 1).len(), 50);
        }
    }

    #[test]
    fn loopback_supports_long_datagrams() {
        let [mut a, mut b] = [bind(any_port()).unwrap(), bind(any_port()).unwrap()];
        let datagram = vec![7; crate::transport::frame::LOOPBACK_DATAGRAM];
        assert!(send(&mut a, b.address, std::slice::from_ref(&datagram)).is_empty());
        assert_eq!(received(&mut b, 1), [datagram]);
        assert!(is_drained(&mut b));
    }

    /// Datagrams keep their boundaries, whatever their lengths and destinations.
    #[test]
    fn datagrams_that_are_sent_together_arrive_separately() {
        let [mut a, mut b, mut c] = [(); 3].map(|()| bind(any_port()).unwrap());
        let lengths = (0..200).map(|_| 1_200).chain([700, 1_200, 1_300, 1, 1, 60_000, 60_000]);
        let datagrams: Vec<Vec<u8>> =
            lengths.enumerate().map(|(number, length)| vec![number as u8; length]).collect();
        for receiver in [&mut b, &mut c] {
            assert!(send(&mut a, receiver.address, &datagrams).is_empty());
            assert!(received(receiver, datagrams.len()) == datagrams);
            assert!(is_drained(receiver));
        }
    }

    /// The caller counts the datagrams to limit the work of one iteration, so it must also see
    /// empty ones.
    #[test]
    fn empty_datagrams_are_received() {
        let [a, mut b] = [bind(any_port()).unwrap(), bind(any_port()).unwrap()];
        a.socket.socket.send_to(&[], b.address).unwrap();
        assert_eq!(received(&mut b, 1), [b""]);
        assert!(is_drained(&mut b));
    }

    /// Datagrams that were sent together are also received together.
    #[test]
    fn datagrams_of_one_length_share_a_system_call() {
        let [mut a, mut b] = [bind(any_port()).unwrap(), bind(any_port()).unwrap()];
        assert_offload_is_used(&mut a, &mut b);
    }

    /// Wine refuses one of the options. Here, the earlier ones are already set at that point.
    #[test]
    fn a_plain_socket_is_used_if_the_system_refuses_an_option() {
        let refuse = |socket: &Socket| enable_offload(socket).and(Err(ErrorKind::Other.into()));
        let mut plain = bind_socket(any_port(), 200_000, refuse).unwrap();
        assert!(plain.may_fragment);
        let mut other = bind(any_port()).unwrap();
        let datagrams: Vec<Vec<u8>> = (0..10).map(|number| vec![number; 1_200]).collect();
        assert!(send(&mut plain, other.address, &datagrams).is_empty());
        assert!(received(&mut other, 10) == datagrams);
        assert!(send(&mut other, plain.address, &datagrams).is_empty());
        assert!(received(&mut plain, 10) == datagrams);
        assert!(is_drained(&mut plain));
    }

    /// After `false`, the event loop waits for an event, which only a new datagram causes.
    #[test]
    fn a_plain_socket_is_not_drained_after_one_datagram() {
        let refuse = |_: &Socket| Err(ErrorKind::Other.into());
        let mut plain = bind_socket(any_port(), 200_000, refuse).unwrap();
        let mut other = bind(any_port()).unwrap();
        assert!(send(&mut other, plain.address, &[vec![1], vec![2]]).is_empty());
        let deadline = Instant::now() + Duration::from_secs(10);
        while !plain.socket.receive(|datagram, _| assert_eq!(datagram, [1])).unwrap() {
            assert!(Instant::now() < deadline, "no datagram in 10 s");
        }
    }

    /// Linux can refuse such a group like one that the interface does not support.
    #[test]
    fn datagrams_that_cannot_be_sent_do_not_disable_offload() {
        let [mut a, mut b] = [bind(any_port()).unwrap(), bind(any_port()).unwrap()];
        // No system can send to port 0.
        let nowhere = "127.0.0.1:0".parse().unwrap();
        assert_eq!(send(&mut a, nowhere, &vec![vec![7; 1_200]; 2]).len(), 2);
        assert_offload_is_used(&mut a, &mut b);
        let too_long = vec![vec![0; 70_000]; 2];
        assert_eq!(send(&mut a, b.address, &too_long), [SendError::TooLong; 2]);
        assert_offload_is_used(&mut a, &mut b);
    }

    /// Linux refuses a group with too many datagrams like one for a route without offload. Such a
    /// route can be temporary, or lead to only one peer.
    #[test]
    fn a_refused_group_does_not_disable_offload() {
        let [mut a, mut b] = [bind(any_port()).unwrap(), bind(any_port()).unwrap()];
        if !cfg!(target_os = "linux") || a.socket.max_group_len() == 1 {
            return;
        }
        assert!(!a.socket.send_group(&[7; 60_000], 10, b.address).unwrap());
        assert_offload_is_used(&mut a, &mut b);
    }

    #[test]
    fn an_address_cannot_be_bound_twice() {
        let first = bind(any_port()).unwrap();
        let error = bind(first.address).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AddrInUse);
        drop(first.socket);
        bind(first.address).unwrap();
    }

    #[test]
    fn the_actual_buffer_sizes_are_reported() {
        let bound = super::bind(any_port(), 100_000).unwrap();
        // Linux grants twice the requested size.
        for bytes in [bound.receive_buffer_bytes, bound.send_buffer_bytes] {
            assert!((100_000..=200_000).contains(&bytes), "{bytes}");
        }
    }

    #[test]
    fn a_smaller_buffer_is_requested_if_the_system_refuses_the_size() {
        const DEFAULT_BYTES: usize = 9_216;
        let granted = |limit: usize| {
            let mut size = DEFAULT_BYTES;
            request_buffer(4 << 20, |bytes| {
                if bytes > limit {
                    return Err(ErrorKind::OutOfMemory.into());
                }
                size = bytes;
                Ok(())
            });
            size
        };
        assert_eq!(granted(8 << 20), 4 << 20);
        assert_eq!(granted(1_800_000), 1 << 20);
        assert_eq!(granted(0), DEFAULT_BYTES);
    }

    /// The congestion window relies on this estimate.
    #[test]
    #[cfg(target_os = "linux")]
    fn the_estimated_number_of_datagrams_fits_into_the_receive_buffer() {
        for length in [100, 1_200, 1_452, 4_000, 8_900, 30_000, 60_000] {
            let (a, mut b) = (bind(any_port()).unwrap(), super::bind(any_port(), 200_000).unwrap());
            let memory_bytes = crate::transport::congestion::memory_bytes(length);
            // The window uses three quarters of the buffer.
            let count = b.receive_buffer_bytes * 3 / 4 / memory_bytes;
            (0..count).for_each(|_| a.socket.send_one(&vec![7; length], b.address).unwrap());
            assert_eq!(received(&mut b, count).len(), count);
        }
    }

    #[test]
    fn an_unreachable_peer_does_not_affect_the_socket() {
        let [mut a, mut b] = [bind(any_port()).unwrap(), bind(any_port()).unwrap()];
        let gone = bind(any_port()).unwrap().address;
        for _ in 0..10 {
            send(&mut a, gone, &[b"nobody".to_vec()]);
            assert!(is_drained(&mut a));
        }
        assert!(send(&mut a, b.address, &[b"somebody".to_vec()]).is_empty());
        assert_eq!(received(&mut b, 1), [b"somebody"]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_closed_port_is_reported_and_costs_no_datagram_to_another_peer() {
        for own in ["127.0.0.1:0", "[::]:0"] {
            let Ok(mut a) = bind(own.parse().unwrap()) else { continue };
            let (mut b, gone) = (bind(any_port()).unwrap(), bind(any_port()).unwrap().address);
            a.socket.keep_errors();
            for count in [1, 5] {
                assert!(send(&mut a, gone, &[b"nobody".to_vec()]).is_empty());
                assert!(send(&mut a, b.address, &vec![b"somebody".to_vec(); count]).is_empty());
                assert_eq!(received(&mut b, count).len(), count);
            }
            let mut closed = Vec::new();
            assert!(!a.socket.take_errors(|to, quote| closed.push((to, quote.to_vec()))));
            assert_eq!(closed, [(gone, b"nobody".to_vec()), (gone, b"nobody".to_vec())]);
        }
    }

    /// An error that arrives during `recvmmsg` ends it, although more datagrams wait.
    #[test]
    #[cfg(target_os = "linux")]
    fn a_socket_that_keeps_errors_is_empty_only_after_a_call_without_datagrams() {
        let [mut a, mut b] = [bind(any_port()).unwrap(), bind(any_port()).unwrap()];
        b.socket.keep_errors();
        assert!(send(&mut a, b.address, &[b"one".to_vec()]).is_empty());
        let (mut count, mut has_more) = (0, false);
        while count == 0 {
            has_more = b.socket.receive(|_, _| count += 1).unwrap();
        }
        assert!(has_more);
        assert!(!b.socket.receive(|_, _| count += 1).unwrap());
    }

    #[test]
    fn a_failed_send_does_not_affect_the_socket() {
        let [mut a, mut b] = [bind(any_port()).unwrap(), bind(any_port()).unwrap()];
        assert_eq!(send(&mut a, b.address, &[vec![0; 70_000]]), [SendError::TooLong]);
        assert_eq!(send(&mut a, "[::1]:9".parse().unwrap(), &[b"to IPv6".to_vec()]).len(), 1);
        assert!(send(&mut a, b.address, &[b"still good".to_vec()]).is_empty());
        assert_eq!(received(&mut b, 1), [b"still good"]);
    }

    #[test]
    fn errors_of_earlier_sends_are_ignored() {
        assert!(is_ignorable(&ErrorKind::ConnectionReset.into()));
        assert!(is_ignorable(&io::Error::from_raw_os_error(10052)));
        assert!(!is_ignorable(&ErrorKind::OutOfMemory.into()));
    }

    #[test]
    fn send_errors_are_classified() {
        let of = |code| SendError::of(&io::Error::from_raw_os_error(code));
        if cfg!(target_os = "linux") {
            assert_eq!(of(11), SendError::Full); // EAGAIN
            assert_eq!(of(12), SendError::Full); // ENOMEM
            assert_eq!(of(105), SendError::Full); // ENOBUFS
            assert_eq!(of(111), SendError::Unreachable); // ECONNREFUSED
            assert_eq!(of(113), SendError::Unreachable); // EHOSTUNREACH
            assert_eq!(of(101), SendError::Unreachable); // ENETUNREACH
            assert_eq!(of(90), SendError::TooLong); // EMSGSIZE
            assert_eq!(of(1), SendError::Other); // EPERM, blocked by a firewall
        }
    }
}
