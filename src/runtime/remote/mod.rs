//! The threads and sockets of remote clients, and the public type `Remote`. The folder `remote` makes
//! the decisions.
//!
//! ```text
//!   Remote ─► client_thread ═══ event loop ─► gate ─► server_thread ─► requests of the node
//! ```

mod backend;
mod backup;
mod client_thread;
pub(super) mod gate;
pub(super) mod network;
mod server_thread;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::api::config::Config;
use crate::api::error::{CloseError, Error, RequestError};
use crate::api::reply::Reply;
use crate::api::request::Request;
use crate::api::status::Status;
use crate::client::{Backend, Handle, Pending, Tracking, WriteKind, process};
use crate::remote::call::Call;
use crate::remote::client::Target;
use crate::remote::wire::CHUNK_BYTES;
use crate::types::encoding::reader::Reader;
use crate::types::encoding::snapshot::take_snapshot_meta;
use crate::types::membership::address::NodeAddress;

use self::backend::RemoteBackend;
use self::backup::Download;
use self::client_thread::NAME;
use super::export::Export;

/// Time that a node may take for the snapshot of a backup, or for a part of it, in microseconds.
const BACKUP_TIMEOUT_US: u64 = 3_600_000_000;
/// Number of parts of a snapshot that are requested at the same time.
const CHUNKS_IN_FLIGHT: usize = 8;

/// A client of a cluster that is not a member. It has no log and no vote, and needs no entry in the
/// config file. See the [guide](crate::guide::requests#remote-clients).
///
/// It is a cheap handle to a thread and a socket. Dropping the last clone [closes](Remote::close) the
/// client: it blocks for up to 3 s while commands are pending, and logs an error if it gives any up.
///
/// ```
/// use kontiki::{Config, RaftNode, Remote, Request};
///
/// let config = Config::local(["node0"])?;
/// let node = RaftNode::new(&config, "node0")?;
/// node.start()?;
///
/// let cluster = Remote::connect(&config)?; // or the path of the config file
/// cluster.client_request("a value")?.wait()?;
/// assert_eq!(cluster.client_request(Request::query(&()))?.wait()?.value, "a value");
/// # Ok::<(), kontiki::BoxError>(())
/// ```
///
/// # Differences from a node
///
/// The client changes its node if an answer is overdue by two election timeouts, but at least 0.6 s.
/// From the third attempt of a query or a long command on, this time doubles, up to eight times its value.
///
/// - A command with a request id ends with `Unknown` if the cluster commits 65,536 other ids while it is
///   pending, because the cluster could then have forgotten an earlier copy.
/// - A command that has timed out with `Unknown` may still wait at a node, and must not be applied after
///   later commands. So if the client changes its node within a minute, it sends this command again first.
/// - A local query with `after_commands` is linearizable, and needs a leader. Otherwise, a new node could
///   lack the commands that the former one has answered.
/// - A membership change ends with `Unknown` if its node becomes silent, because the client cannot safely
///   repeat it. `kontiki status` shows the result.
/// - A query or a watch is cancelled if you drop its reply.
///
/// Until an address has returned a challenge, a node stores nothing for it, and sends it no more bytes
/// than it has received. Clients in other processes do not delay the `stop` of a node.
///
/// # The choice of the cluster
///
/// A node that has lost its disk can lead a [second cluster](crate::guide::troubleshooting#two-clusters),
/// in which all writes would be lost. So the client compares the answers of the voters in its config.
///
/// | answers | a new client |
/// |---|---|
/// | More than half of the voters belong to one cluster | uses it, and logs a warning if it reports a split |
/// | Fewer, and the others do not answer within 0.6 s | uses the cluster with the most voters, because the file may be outdated. It logs a warning if the file does not fit |
/// | The same, but this cluster reports a split, or two are equally large | fails with `Unavailable`, which names the nodes |
///
/// A node *reports a split* while it sees another cluster. Unless its own cluster is clearly the real one,
/// it also refuses commands and queries. A new client cannot recognize a second cluster while all other
/// nodes are down.
///
/// A client that has seen a leader changes only to a cluster that was restored from its own: when this has
/// most of the voters, or no old node answers. It then logs a warning. Commands that the former cluster
/// had received end with `Unknown`. Watches start again, and locks and jobs are lost.
#[derive(Clone)]
pub struct Remote {
    backend: Arc<RemoteBackend>,
    pub(super) handle: Handle,
}

impl Remote {
    /// Creates a client of the cluster with this config. It contacts the nodes with the first
    /// request, which waits for them until its timeout. In place of a config or its path, it accepts
    /// a list of [addresses](Config::from_addresses).
    ///
    /// Without a file, the client has the default timeouts and `max_value_bytes`. If the cluster has other
    /// values, a secret or a name, pass these keys to [`Config::with`]. On a slow path, the timeouts must
    /// cover three round trips for a new connection, and about seven more for its first 200 kB.
    ///
    /// # Errors
    ///
    /// The config or its secret is invalid, or the system has no socket or thread left.
    pub fn connect<C>(config: C) -> Result<Remote, Error>
    where
        C: TryInto<Config>,
        Error: From<C::Error>,
    {
        let backend = Arc::new(RemoteBackend::start(config.try_into()?)?);
        let handle = Handle::new(backend.clone(), backend.config.clone(), NAME, false);
        process::register(&handle);
        Ok(Remote { backend, handle })
    }

    /// Blocks until the cluster answers a linearizable read, which needs a leader and a majority.
    ///
    /// # Errors
    ///
    /// After `limit`, [`Unavailable`](RequestError::Unavailable) names the nodes that are missing. If all
    /// nodes have too many clients, this error comes at once.
    pub fn wait_ready(&self, limit: Duration) -> Result<(), RequestError> {
        self.read_at(None, limit)
    }

    /// Ends the client and all its clones. It refuses new requests with
    /// [`Stopped`](RequestError::Stopped), and [ends its guards](crate::guide::requests#shutdown). It
    /// then blocks until the pending commands have ended, but at most for `limit`. Later calls return `Ok`, and can
    /// shorten the wait of the first one.
    ///
    /// [Urgent](Request::urgent) requests are still accepted during the wait, so that leases last.
    /// They are neither awaited nor reported.
    ///
    /// # Errors
    ///
    /// The error counts the commands that have failed during the call, and the earlier
    /// [failures that nobody has read](crate::guide::requests#results-that-nobody-reads). In a callback
    /// of a node, the call cannot block. It returns an error without counts, and the client logs them
    /// later.
    pub fn close(&self, limit: Duration) -> Result<(), CloseError> {
        self.handle.end(limit)
    }

    /// Returns a handle that does not keep the client running, for example for a background thread.
    /// After the end of the client, its requests fail with [`Stopped`](RequestError::Stopped).
    pub fn weak(&self) -> Remote {
        Remote { backend: Arc::clone(&self.backend), handle: self.handle.weak() }
    }

    /// Returns how often the client has [changed to another cluster](Remote#the-choice-of-the-cluster),
    /// without blocking. After a change, indexes and versions from before have no meaning.
    pub fn cluster_changes(&self) -> u64 {
        self.backend.cluster_changes()
    }

    /// Returns the config of this client.
    #[doc(hidden)]
    pub fn config(&self) -> &Config {
        &self.backend.config
    }

    /// Returns the [feature level](crate::guide::upgrades#compatibility) that the nodes have last
    /// reported, without blocking. It is 0 before the first request.
    #[doc(hidden)]
    pub fn feature_level(&self) -> u32 {
        self.backend.feature_level()
    }

    /// Sends a request, like [`RaftNode::client_request`](crate::RaftNode::client_request): with the
    /// same errors, the same order, and each command applied once. A command without a
    /// [request id](Request::id) gets one that starts with `~`.
    ///
    /// # Errors
    ///
    /// After an error of this function, nothing was sent.
    pub fn client_request(&self, request: impl Into<Request>) -> Result<Pending, RequestError> {
        self.handle.send(request.into(), Tracking::Write(&WriteKind::REQUEST))
    }

    /// Sends a short call to each of these nodes, and waits for the results.
    fn ask_each(
        &self,
        call: &Call,
        nodes: Vec<Target>,
    ) -> Vec<(String, Result<Reply, RequestError>)> {
        let timeout_us = self.backend.config.settings().request_timeout_us;
        let send = |node: Target| {
            (node.0.clone(), self.backend.call(call.clone(), Some(node), timeout_us))
        };
        let sent = Vec::from_iter(nodes.into_iter().map(send));
        sent.into_iter().map(|(name, pending)| (name, pending.and_then(Pending::wait))).collect()
    }

    /// Returns the status of each node in the config and of each member that these nodes know, or
    /// why there is none. It needs no leader. Blocks for about 0.6 s if a node does not answer.
    ///
    /// A remote status has no [`entry`](Status::entry), and its [`metrics`](Status::metrics) lack
    /// the counters. Use [`Remote::metrics`] for these.
    pub fn statuses(&self) -> BTreeMap<String, Result<Status, RequestError>> {
        self.find_nodes().into_iter().map(|(name, (_, status))| (name, status)).collect()
    }

    fn find_nodes(&self) -> BTreeMap<String, (NodeAddress, Result<Status, RequestError>)> {
        let configured = self.backend.config.settings().nodes.iter();
        let mut next =
            BTreeMap::from_iter(configured.map(|it| (it.name.clone(), it.address.clone())));
        let mut found = BTreeMap::new();
        // A node that has not answered is asked again if the cluster knows another address.
        for _ in 0..2 {
            let asked = std::mem::take(&mut next);
            let results = self.ask_each(&Call::Status, Vec::from_iter(asked.clone()));
            for ((name, result), address) in results.into_iter().zip(asked.into_values()) {
                let known_name = Some(name.as_str()).filter(|name| *name != address.to_string());
                let status = result.and_then(|reply| decode_status(&reply, known_name));
                found.insert(status.as_ref().map_or(name, |it| it.node.clone()), (address, status));
            }
            let statuses = found.values().filter_map(|(_, status)| status.as_ref().ok());
            let newest = statuses.max_by_key(|status| status.commit_index);
            for member in newest.map(|status| status.members.clone()).unwrap_or_default() {
                if let Some(unnamed) = found.remove(&member.address.to_string()) {
                    found.entry(member.name.clone()).or_insert(unnamed);
                }
                let known = found.get(&member.name);
                if known.is_none_or(|(address, it)| it.is_err() && *address != member.address) {
                    next.insert(member.name, member.address);
                }
            }
        }
        found
    }

    /// Returns the metrics of the same nodes as [`statuses`](Remote::statuses), each in the text
    /// format of [`prometheus`](crate::prometheus).
    pub fn metrics(&self) -> BTreeMap<String, Result<String, RequestError>> {
        let (mut metrics, mut nodes) = (BTreeMap::new(), Vec::new());
        for (name, (address, status)) in self.find_nodes() {
            match status {
                Ok(_) => nodes.push((name, address)),
                Err(error) => _ = metrics.insert(name, Err(error)),
            }
        }
        let text = |reply: Reply| String::from_utf8_lossy(reply.bytes()).into_owned();
        let results = self.ask_each(&Call::Metrics, nodes).into_iter();
        metrics.extend(results.map(|(name, result)| (name, result.map(text))));
        metrics
    }

    /// Writes a backup into the new directory `to`, whose name has no meaning. It contains everything
    /// that was committed before the call, also if the state machine has its own database. To restore
    /// it, [`export`](crate::export) it to the directory of a node.
    ///
    /// The leader creates a snapshot, as for a new member. `progress` gets the number of bytes that
    /// have arrived, and their total. The call blocks, and needs twice this disk space for a moment.
    ///
    /// # Errors
    ///
    /// After an error, `to` has not been created. If the cluster has not delivered the snapshot, the
    /// source of the [`Error::Io`] contains the [`RequestError`].
    pub fn backup(
        &self,
        to: impl AsRef<Path>,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<Export, Error> {
        let failed = |error: RequestError| Error::Io {
            doing: "get a snapshot".to_string(),
            source: io::Error::other(error),
        };
        let mut download = Download::start(to.as_ref())?;
        let leader = self.find_leader().map_err(failed)?;
        let call = |call| self.backend.call(call, Some(leader.clone()), BACKUP_TIMEOUT_US);
        let reply = call(Call::Backup).and_then(Pending::wait).map_err(failed)?;
        let id = take_snapshot_meta(&mut Reader::over(reply.bytes()));
        let id = id.map_err(|_| failed(invalid_reply()))?;
        let mut offsets = (0..id.length).step_by(CHUNK_BYTES as usize);
        let mut chunks = VecDeque::new();
        loop {
            progress(download.length, id.length);
            let next = offsets.by_ref().take(CHUNKS_IN_FLIGHT - chunks.len());
            chunks.extend(next.map(|offset| call(Call::Chunk(offset))));
            let Some(chunk) = chunks.pop_front() else { return download.finish(id, &leader.0) };
            download.append(chunk.and_then(Pending::wait).map_err(failed)?.bytes())?;
        }
    }

    /// Waits until this node, or the best one, has applied everything that was committed before.
    fn read_at(&self, node: Option<Target>, limit: Duration) -> Result<(), RequestError> {
        // A lookup is the only linearizable read that calls no state machine.
        match self.backend.request_at(Request::lookup("~").within(limit), node, None)?.wait() {
            Ok(_) | Err(RequestError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the leader, after it has applied everything that was committed before the call.
    fn find_leader(&self) -> Result<Target, RequestError> {
        let timeout_us = self.backend.config.settings().request_timeout_us;
        let read = |node| self.read_at(node, Duration::from_micros(timeout_us));
        read(None)?;
        let status =
            decode_status(&self.backend.call(Call::Status, None, timeout_us)?.wait()?, None)?;
        let leader = status.members.into_iter().find(|it| Some(&it.name) == status.leader.as_ref());
        let reason = "the leader has just changed".to_string();
        let leader = leader.map(|it| (it.name, it.address));
        let leader = leader.ok_or(RequestError::Unavailable { reason })?;
        read(Some(leader.clone())).map_err(|_| {
            let (name, address) = &leader;
            let reason = format!(
                "the leader {name} does not answer at {address}. A backup needs it, because no other node \
                 forwards the snapshot. Run the backup on a host that reaches this address"
            );
            RequestError::Unavailable { reason }
        })?;
        Ok(leader)
    }
}

fn decode_status(reply: &Reply, name: Option<&str>) -> Result<Status, RequestError> {
    let status = Status::from_remote_json(&reply.value).ok_or_else(invalid_reply)?;
    match name.filter(|name| *name != status.node) {
        None => Ok(status),
        Some(name) => {
            let reason = format!("the node at the address of {name} is {:?}", status.node);
            Err(RequestError::Unavailable { reason })
        }
    }
}

fn invalid_reply() -> RequestError {
    RequestError::Unavailable { reason: "the reply of the node is invalid".to_string() }
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Remote").field(&Vec::from_iter(self.backend.config.names())).finish()
    }
}
