//! Tests of the socket, on loopback.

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
    from.socket
        .send(&[DatagramBatch::of(to, datagrams)], |_, _, error| errors.push(SendError::of(error)));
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

/// Requires that a group of datagrams arrives in one system call, which shows that it was also sent
/// in one. Does nothing if the system cannot send or receive groups.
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
