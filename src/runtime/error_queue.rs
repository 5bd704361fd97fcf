//! Reads the errors that the network reports for sent datagrams. Only Linux keeps them for a socket
//! without a connection (`IP_RECVERR`).

pub(super) use self::system::{enable, take};

#[cfg(target_os = "linux")]
mod system {
    use std::io::IoSliceMut;
    use std::net::SocketAddr;
    use std::os::fd::AsRawFd;

    use mio::net::UdpSocket;
    use nix::libc::ECONNREFUSED;
    use nix::sys::socket::ControlMessageOwned::{Ipv4RecvErr, Ipv6RecvErr};
    use nix::sys::socket::{MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt};

    /// Returns whether the socket keeps its errors from now on. A socket for IPv6 can also send to IPv4
    /// addresses, and needs both options.
    pub fn enable(socket: &UdpSocket) -> bool {
        let is_enabled = setsockopt(socket, sockopt::Ipv4RecvErr, &true).is_ok();
        setsockopt(socket, sockopt::Ipv6RecvErr, &true).is_ok() || is_enabled
    }

    /// Removes the next error, and returns whether there was one. For "port unreachable", calls
    /// `on_closed` with the address and the start of the datagram.
    pub fn take(socket: &UdpSocket, on_closed: &mut dyn FnMut(SocketAddr, &[u8])) -> bool {
        // The other options of the socket add control messages, too.
        let (mut quote, mut control) = ([0; 64], nix::cmsg_space!([u8; 512]));
        let mut buffers = [IoSliceMut::new(&mut quote)];
        let (socket, flags) = (socket.as_raw_fd(), MsgFlags::MSG_ERRQUEUE);
        let Ok(error) = recvmsg::<SockaddrStorage>(socket, &mut buffers, Some(&mut control), flags)
        else {
            return false;
        };
        let is_closed = error.cmsgs().into_iter().flatten().any(|it| {
            matches!(it, Ipv4RecvErr(it, _) | Ipv6RecvErr(it, _) if it.ee_errno == ECONNREFUSED as u32)
        });
        let address = error.address.and_then(|it| match it.as_sockaddr_in() {
            Some(v4) => Some(SocketAddr::from(*v4)),
            None => it.as_sockaddr_in6().map(|v6| SocketAddr::from(*v6)),
        });
        let length = error.bytes;
        if let Some(mut address) = address.filter(|_| is_closed) {
            address.set_ip(address.ip().to_canonical());
            on_closed(address, &quote[..length.min(quote.len())]);
        }
        true
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::net::SocketAddr;

    use mio::net::UdpSocket;

    pub fn enable(_: &UdpSocket) -> bool {
        false
    }

    pub fn take(_: &UdpSocket, _: &mut dyn FnMut(SocketAddr, &[u8])) -> bool {
        false
    }
}
