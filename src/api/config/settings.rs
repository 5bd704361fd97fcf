//! The settings of a cluster, as they are after validation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::api::error::Error;
use crate::types::keyring::Keyring;
use crate::types::liveness::Tags;
use crate::types::membership::address::NodeAddress;

/// Upper limit of the setting `max_value_bytes`.
pub(crate) const MAX_VALUE_BYTES: usize = 16 << 20;

/// The validated settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ValidatedConfig {
    /// Sorted by name.
    pub(crate) nodes: Vec<NodeSettings>,
    /// Nodes with another cluster name are ignored.
    pub(crate) cluster_name: Option<String>,
    /// Upper limit for the version that the program has set, or the version itself if it has set
    /// none.
    pub(crate) program_version: Option<u32>,
    /// The cluster uses no higher feature level while this node leads.
    pub(crate) max_feature_level: Option<u32>,
    /// Absolute path of the directory that contains a subdirectory for each node. `None`: nodes
    /// keep their logs in memory.
    pub(crate) data_dir: Option<PathBuf>,
    /// The secret that encrypts datagrams. `None`: they are not encrypted.
    pub(crate) secret: Option<SecretSource>,
    /// Interval between heartbeats, in microseconds.
    pub(crate) heartbeat_us: u64,
    /// Minimum and maximum election timeout, in microseconds.
    pub(crate) election_timeout_us: (u64, u64),
    /// Time without contact after which a member is marked down, in microseconds.
    pub(crate) failure_timeout_us: u64,
    /// Time after which a request ends without a result, in microseconds.
    pub(crate) request_timeout_us: u64,
    /// Number of entries after which a snapshot of a small state is due, at least 1.
    pub(crate) snapshot_every: u64,
    /// Minimum time before this number of entries causes the next snapshot, in microseconds.
    pub(crate) snapshot_pause_us: u64,
    /// Maximum size of the entries between snapshots, in bytes. `None`: it depends on the size of
    /// the state.
    pub(crate) snapshot_every_bytes: Option<u64>,
    /// Whether neither `snapshot_every` nor `snapshot_every_bytes` is set.
    pub(crate) has_long_log: bool,
    /// Interval between ticks, in microseconds. `None`: there are none.
    pub(crate) tick_us: Option<u64>,
    /// Interval between comparisons of the states, in microseconds. `None`: only on request.
    pub(crate) compare_every_us: Option<u64>,
    /// Skipped commands up to this number do not make the node unready.
    pub(crate) accept_skipped_until: u64,
    /// Maximum rate at which this node sends snapshots to all other nodes together, if there is a
    /// limit.
    pub(crate) snapshot_bytes_per_second: Option<u64>,
    /// Requested size of the receive buffer and of the send buffer of the socket, in bytes.
    pub(crate) socket_buffer_bytes: usize,
    /// Time for which a busy node checks for input before it sleeps, in microseconds.
    pub(crate) busy_poll_us: u64,
    /// Time for which the event loop may run the state machine in one iteration, in microseconds.
    pub(crate) inline_apply_us: u64,
    /// Maximum size of an encoded request, in bytes.
    pub(crate) max_value_bytes: usize,
    /// Maximum size of a datagram, in bytes. `None`: the limit of each path is determined
    /// automatically.
    pub(crate) datagram_bytes: Option<usize>,
    /// Whether the node may pass several datagrams to the system as one group.
    pub(crate) segmentation_offload: bool,
    /// Whether a majority of the voters can bootstrap the cluster. Otherwise all voters are
    /// necessary.
    pub(crate) bootstrap_by_majority: bool,
    /// Whether the node may take part in the creation of a cluster.
    pub(crate) may_bootstrap: bool,
    /// The access of remote clients. `None`: all requests, but without a secret only from loopback.
    pub(crate) remote_clients: Option<RemoteAccess>,
    /// Whether workers may become learners by themselves.
    pub(crate) accept_joins: bool,
    /// Time after which a worker that is down is removed, in microseconds. `None`: never.
    pub(crate) remove_after_us: Option<u64>,
}

/// The requests that a node accepts from remote clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemoteAccess {
    All,
    Status,
    None,
}

impl ValidatedConfig {
    /// Returns whether each node that can reach these nodes has their secret, or is on their host.
    /// `listen` has the addresses that the program has set.
    pub(super) fn is_private(&self, listen: &BTreeMap<String, SocketAddr>) -> bool {
        let is_local = |node: &NodeSettings| {
            let address = listen.get(&node.name).copied().or(node.listen);
            address.or(node.address.socket_addr()).is_some_and(|it| it.ip().is_loopback())
        };
        self.secret.is_some() || self.nodes.iter().all(is_local)
    }

    /// Returns an error if anyone could join.
    pub(super) fn check_joins(&self, listen: &BTreeMap<String, SocketAddr>) -> Result<(), Error> {
        if !self.accept_joins || self.is_private(listen) {
            return Ok(());
        }
        let problem = "would let anyone who can reach a node read and change the state";
        Err(Error::config(
            "accept_joins",
            problem,
            "add secret_file, or use only loopback addresses",
        ))
    }

    /// Returns the node with this name, or an error if there is none.
    pub(crate) fn node(&self, name: &str) -> Result<&NodeSettings, Error> {
        let node = self.nodes.iter().find(|node| node.name == name);
        node.ok_or_else(|| Error::Failed { reason: format!("the config contains no node {name}") })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SecretSource {
    /// The config contains the secret.
    Config(Keyring),
    /// Absolute path of a file that contains the secret. It is read whenever a node starts.
    File(PathBuf),
}

/// A node in the config.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeSettings {
    pub(crate) name: String,
    /// Address at which the other nodes reach this node.
    pub(crate) address: NodeAddress,
    /// Local address of the socket, if the key `listen` sets one.
    pub(crate) listen: Option<SocketAddr>,
    /// `false` if the node is a learner.
    pub(crate) voter: bool,
    pub(crate) priority: u8,
    pub(crate) tags: Tags,
}

/// Returns the absolute path. A relative path is relative to `base_dir`. Paths are resolved only
/// once, because a node must find its log again after a restart, even if the program has changed
/// its current directory.
pub(super) fn resolve_path(
    path: Option<PathBuf>,
    base_dir: &Path,
) -> Result<Option<PathBuf>, Error> {
    let Some(path) = path else {
        return Ok(None);
    };
    let path = base_dir.join(path);
    let path = std::path::absolute(&path).map_err(|source| {
        let doing = format!("determine the absolute path of {:?}", path.display().to_string());
        Error::Io { doing, source }
    })?;
    Ok(Some(path))
}

/// Resolves the symbolic links in the part of an absolute path that exists.
pub(super) fn resolve_links(path: &Path) -> PathBuf {
    let resolve = |part: &Path| {
        let mut resolved = part.canonicalize().ok()?;
        resolved.extend(path.strip_prefix(part).ok()?);
        Some(resolved)
    };
    // The target of a link such as `/proc/1/root` may be in another mount namespace, and have no name here.
    let resolved = path.ancestors().find_map(resolve).filter(|_| !path.starts_with("/proc"));
    resolved.unwrap_or_else(|| path.to_path_buf())
}

/// Resolves the path of a secret file, like [`resolve_path`].
pub(super) fn resolve_secret(
    secret: Option<SecretSource>,
    base_dir: &Path,
) -> Result<Option<SecretSource>, Error> {
    match secret {
        Some(SecretSource::File(path)) => {
            Ok(resolve_path(Some(path), base_dir)?.map(SecretSource::File))
        }
        other => Ok(other),
    }
}
