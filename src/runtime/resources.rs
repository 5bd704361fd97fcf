//! Opens the resources of a node: the socket, the log and the state machine.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};

use mio::{Interest, Registry, Token};

use crate::api::config::Config;
use crate::api::error::{BoxError, Error};
use crate::api::state_machine::sealed::Internal;
use crate::api::state_machine::{CommandCheck, StateMachine};
use crate::cluster::wire::message::LogSummary;
use crate::raft::PersistedState;
use crate::rsm::initial_digest;
use crate::runtime::udp::{self, BoundSocket};
use crate::storage::detach;
use crate::storage::{self, OsFiles, Wal};
use crate::threads::callback_guard;
use crate::types::ids::Index;
use crate::types::keyring::Keyring;
use crate::types::membership::Membership;

use super::foreign_data::keep_foreign_data;
use super::open_storage;

/// Identifies the socket in `mio`.
pub(super) const SOCKET: Token = Token(1);

/// The resources of a node: everything that can fail to open.
pub(crate) struct NodeResources {
    pub(super) bound_socket: BoundSocket,
    pub(super) state_machine: Option<Box<dyn StateMachine>>,
    /// See `ClusterConfig::initial_state`.
    pub(super) initial_state: Option<u64>,
    /// The log on disk and the state that was recovered from it. `None` for a log in memory.
    pub(super) disk: Option<(Wal<OsFiles>, PersistedState)>,
    pub(super) secrets: Option<Keyring>,
    /// See `ClusterConfig::lost_log`.
    pub(super) lost_log: Option<LogSummary>,
}

impl NodeResources {
    /// Returns the check for new commands, if the state machine has one.
    pub(crate) fn command_check(&self) -> Option<CommandCheck> {
        self.state_machine.as_ref()?.command_check(Internal(()))
    }

    /// Returns the state that was recovered from disk, if the node has one.
    pub(crate) fn recovered(&self) -> Option<&PersistedState> {
        self.disk.as_ref().map(|(_, saved)| saved)
    }
}

/// Binds the socket, recovers the log and creates the state machine.
pub(crate) fn open_resources(
    config: &Config,
    name: &str,
    secrets: Option<Keyring>,
    poll: &Registry,
) -> Result<NodeResources, Error> {
    let own = config.settings().node(name)?;
    let io = |doing: String| move |source: io::Error| Error::Io { doing, source };
    let buffer_bytes = config.settings().socket_buffer_bytes;
    let bind = |address: SocketAddr| {
        udp::bind(address, buffer_bytes).map_err(|source| {
            let mut doing = format!("bind a UDP socket to {address} for {name}");
            if source.kind() == io::ErrorKind::AddrNotAvailable {
                doing += " (this host does not have this address; if it is a public or forwarded \
                          one, set a local address with the key listen or Config::listen_at)";
            }
            Error::Io { doing, source }
        })
    };
    let mut bound_socket = match config.listen_address(name).or(own.address.socket_addr()) {
        Some(address) => bind(address)?,
        None => bind_all(own.address.port(), bind)?,
    };
    if !config.settings().segmentation_offload {
        bound_socket.socket.disable_groups();
    }
    bound_socket.socket.keep_errors();
    poll.register(bound_socket.socket.source(), SOCKET, Interest::READABLE)
        .map_err(io(format!("watch the socket of {name}")))?;
    let disk = open_storage::open(config, name)?;
    let lost_log = match &disk {
        Some((_, saved)) => open_storage::lost_log(config, name, saved)?,
        None => None,
    };
    let has_log = disk.as_ref().is_some_and(|(_, saved)| !saved.log.is_empty());
    let is_compared = own.voter && !has_log && config.settings().nodes.len() > 1;
    let (state_machine, initial_state) = catch_unwind(AssertUnwindSafe(|| {
        let _guard = callback_guard::enter();
        let machine = config.make_state_machine(name).transpose()?;
        if let (Some(machine), Some((_, saved)), Some(dir)) =
            (&machine, &disk, config.node_dir(name))
        {
            keep_foreign_data(&**machine, saved, &dir, name)?;
        }
        let digest = machine.as_deref().filter(|_| is_compared).and_then(initial_digest);
        Ok::<_, BoxError>((machine, digest))
    }))
    .unwrap_or_else(|panic| {
        Err(format!("its constructor panicked: {}", callback_guard::panic_message(&*panic)).into())
    })
    .map_err(|source| Error::Machine { source })?;
    Ok(NodeResources { bound_socket, state_machine, initial_state, disk, secrets, lost_log })
}

/// Binds a socket to this port on all interfaces, for IPv4 and, if the system supports it, IPv6.
/// Fails during a shortage, because the node would otherwise lack IPv6 until its next start.
pub(super) fn bind_all<T>(
    port: u16,
    bind: impl Fn(SocketAddr) -> Result<T, Error>,
) -> Result<T, Error> {
    match bind((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(Error::Io { source, .. })
            if source.kind() != io::ErrorKind::AddrInUse && !storage::is_shortage(&source) =>
        {
            bind((Ipv4Addr::UNSPECIFIED, port).into())
        }
        result => result,
    }
}

/// Fails if the state machine has applied entries that this node can never receive, because it is
/// the only member. The state machine would skip one new entry for each of them. After a restore,
/// it would also contain commands of the old cluster that no other member can get from the log.
pub(super) fn check_machine_index(applied: Index, saved: &PersistedState) -> Result<(), Error> {
    let is_alone =
        |(_, it): (Index, &Membership)| it.members.len() == 1 && it.is_member(saved.node_id);
    let (last_index, _) = detach::last_entry(saved);
    if applied <= last_index || !saved.members().is_some_and(is_alone) {
        return Ok(());
    }
    let reason = format!(
        "it has applied entry {applied}, but the log ends at entry {last_index}, and there is no \
         other member; restore its storage from the same backup as the log, or move it away if the \
         backup contains the state"
    );
    Err(Error::Machine { source: reason.into() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::types::ids::{ClusterId, NodeId, Term};
    use crate::types::internal_entry::InternalEntry;
    use crate::types::log_entry::{LogEntry, Payload};
    use crate::types::membership::{Member, MemberRole};

    #[test]
    fn the_socket_has_buffers_of_the_configured_size() {
        let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let nodes = json!({"a": {"ip": free.ip(), "port": free.port()}});
        let keys = json!({"nodes": nodes, "data_dir": false, "socket_buffer_bytes": 200_000});
        let config = Config::try_from(keys);
        let poll = mio::Poll::new().unwrap();
        let resources = open_resources(&config.unwrap(), "a", None, poll.registry()).unwrap();
        // Linux grants twice the requested size.
        let bytes = resources.bound_socket.receive_buffer_bytes;
        assert!((200_000..=400_000).contains(&bytes), "{bytes}");
    }

    /// `ShortageRetry` needs the code to recognize a lack of file descriptors.
    #[test]
    fn the_bind_error_contains_the_address_and_the_error_code() {
        let used = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let public = "192.0.2.1:5565".parse().unwrap();
        for address in [used.local_addr().unwrap(), public] {
            let (config, poll) =
                (Config::new([("a", address)]).unwrap(), mio::Poll::new().unwrap());
            let result = open_resources(&config, "a", None, poll.registry()).map(drop);
            let Err(Error::Io { doing, source }) = result else { panic!("{result:?}") };
            assert!(source.raw_os_error().is_some(), "{source:?}");
            assert!(doing.contains(&address.to_string()), "{doing}");
            assert_eq!(doing.contains("Config::listen_at"), address == public, "{doing}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn a_shortage_is_not_mistaken_for_a_system_without_ipv6() {
        use rustix::io::Errno;

        let bind_if_ipv6_fails_with = |errno: Errno| {
            bind_all(5565, |address| match address {
                SocketAddr::V4(_) => Ok(()),
                SocketAddr::V6(_) => Err(Error::Io { doing: String::new(), source: errno.into() }),
            })
        };
        assert!(bind_if_ipv6_fails_with(Errno::AFNOSUPPORT).is_ok());
        for errno in [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS, Errno::ADDRINUSE] {
            assert!(bind_if_ipv6_fails_with(errno).is_err(), "{errno}");
        }
    }

    #[test]
    fn a_state_machine_may_be_ahead_of_the_log_if_another_member_exists() {
        let member = |number: &u64| Member {
            name: format!("node{number}"),
            address: ([10, 0, 0, *number as u8], 5565).into(),
            node_id: Some(NodeId(*number)),
            role: MemberRole::Voter,
        };
        // A node that joins a single member first receives a membership without itself.
        for (node_ids, can_start) in [(&[1][..], false), (&[1, 2], true), (&[2], true)] {
            let members = Membership::new(ClusterId(1), node_ids.iter().map(member).collect());
            let payload = Payload::Internal(InternalEntry::Members(members.into()));
            let mut saved = PersistedState::empty(NodeId(1));
            saved.log.append(LogEntry { term: Term(0), payload });
            assert!(check_machine_index(Index(1), &saved).is_ok(), "{node_ids:?}");
            assert_eq!(check_machine_index(Index(2), &saved).is_ok(), can_start, "{node_ids:?}");
        }
    }
}
