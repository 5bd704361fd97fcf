//! The public type `Config`: the validated contents of the config file, plus the parts that only a
//! program can provide (a state machine, callbacks, event channels).
//!
//! ```text
//! file ──► parse ─────────────────┐
//! serde_json::Value ──────────────┼─► keys ──► validate ──► ValidatedConfig
//! Config::new(names, addresses) ──┘    ▲
//! Config::with(changed keys) ──────────┘
//! ```
//!
//! Every `Config` is valid, and its `data_dir` is an absolute path. Other modules do not check this
//! again. Clones share their settings until one of them is changed. The event bus is never copied,
//! so that a channel receives the events of all nodes whose configs have the same origin.

mod debug;
mod nodes;
mod parse;
mod secret_file;
mod settings;
mod sources;
mod state_machine_factory;
mod validate;
mod values;

use std::any::type_name;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use crate::api::entry::Entry;
use crate::api::error::{BoxError, Error, RequestError};
use crate::api::event::{Event, EventBus};
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::IntoStateMachine;
use crate::types::keyring::Keyring;
use crate::types::membership::address::NodeAddress;

pub(crate) use self::nodes::{address_problem, directory_problem, name_problem};
pub(crate) use self::settings::{MAX_VALUE_BYTES, NodeSettings, SecretSource, ValidatedConfig};

use self::settings::{resolve_path, resolve_secret};
use self::sources::current_dir;
use self::state_machine_factory::StateMachineFactory;

/// The configuration of a cluster: the nodes, their settings, and the state machine.
///
/// Every function that needs a config also accepts a path or a `serde_json::Value`. All keys are
/// validated when the config is created. Cloning is cheap.
///
/// ```
/// use kontiki::Config;
/// use serde_json::json;
///
/// let config = Config::try_from(json!({
///     "nodes": {
///         "node0": {"ip": "127.0.0.1", "port": 5565},
///         "node1": {"host": "localhost", "port": 5566},
///         "node2": {"ip": "127.0.0.1", "port": 5567, "role": "learner"},
///     },
///     "heartbeat_ms": 50,
/// }))?;
/// assert_eq!(config.names().collect::<Vec<_>>(), ["node0", "node1", "node2"]);
/// # Ok::<(), kontiki::Error>(())
/// ```
///
#[doc = include_str!("../../../docs/rustdoc_links.txt")]
#[doc = include_str!("../../../docs/config_keys.md")]
///
/// A map of names to nodes, without the key `nodes`, is also valid. This is the format of
/// raft-lite. All settings then have their default values. Unknown and duplicate keys are errors.
///
/// # Nodes
///
/// The config file describes the initial members of a cluster. After the first start, the members
/// are stored in the log, and only requests such as
/// [`Request::add_member`](crate::Request::add_member) change them. If the file differs from the
/// members, the node logs a warning with the request that would make the change. A node that is in
/// its file, but is not a member, waits until it is added.
///
/// For the first start, all files must contain the same voters. Addresses and learners may differ.
/// If the voters differ, the cluster is not created, and each node logs which files differ.
///
/// All nodes need the same secret and the same `cluster`. Other settings may differ, with two
/// exceptions: the minimum of `election_timeout_ms` must be at least two heartbeat intervals of
/// every node, and `bootstrap` must be the same for the first start. If the settings of two nodes
/// cannot work together, both nodes log a warning.
///
/// If you use `tick_ms`, set it on all voters. Only the value of the leader counts, and the nodes
/// do not compare their values. While a node without this key leads, no node receives ticks.
///
/// # Paths
///
/// A relative path in a file is relative to the directory of this file; symbolic links are not
/// resolved. A relative path in a `serde_json::Value` ([`Config::try_from`], [`Config::with`]) is
/// relative to the current directory at the time of this call. Creating a config does not create a
/// directory, and `data_dir` does not have to exist.
///
/// With `data_dir`, the names of the nodes are also names of directories: they must not contain `/`
/// or `\`, start with a dot, or differ only in upper and lower case. On Windows, they must not
/// contain `:` either.
#[derive(Clone)]
pub struct Config {
    inner: Arc<SharedConfig>,
}

/// The data that all clones of a `Config` share until one of them is changed.
#[derive(Clone)]
struct SharedConfig {
    /// The keys from which `settings` was created. `with` replaces some of them.
    keys: Map<String, Value>,
    settings: ValidatedConfig,
    /// The version that the program has set. The key `program_version` can only reduce it.
    program_version: Option<u32>,
    state_machine_factory: Option<StateMachineFactory>,
    commit_hooks: Vec<CommitHook>,
    /// Local addresses of the nodes that do not listen at their address in `nodes`.
    listen: BTreeMap<String, SocketAddr>,
    event_bus: Arc<EventBus>,
    /// The sockets that reserve the ports of `Config::local`, by the name of the node.
    reserved_ports: Arc<Mutex<BTreeMap<String, UdpSocket>>>,
}

/// A callback for committed entries. The arguments are the name of the node and the entry.
pub(crate) type CommitHook = Arc<dyn Fn(&str, &Entry) + Send + Sync>;

impl Config {
    /// Reads a config file. Blocks until the file is read.
    ///
    /// # Errors
    ///
    /// - [`Error::Io`]: The file cannot be read.
    /// - [`Error::Config`]: The contents are invalid.
    ///
    /// ```
    /// # let path = std::env::temp_dir().join(format!("kontiki-doc-{}.json", std::process::id()));
    /// # std::fs::write(&path, r#"{"node0": {"ip": "127.0.0.1", "port": 5565}}"#)?;
    /// # let file = path.as_path();
    /// let config = kontiki::Config::load(file)?;
    /// assert_eq!(config.names().collect::<Vec<_>>(), ["node0"]);
    /// # std::fs::remove_file(path)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn load(path: impl AsRef<Path>) -> Result<Config, Error> {
        let path = path.as_ref();
        Config::parse_file(&parse::read_file(path)?, path)
    }

    /// Creates a config in which all nodes are voters and all settings have their default values.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if a name or an address is invalid or duplicate, if there are no
    /// nodes or more than 9, or if IPv4 and IPv6 addresses are mixed.
    ///
    /// ```
    /// use kontiki::Config;
    /// use std::net::Ipv4Addr;
    ///
    /// let config = Config::new((0..3).map(|n| {
    ///     (format!("node{n}"), (Ipv4Addr::LOCALHOST, 5565 + n))
    /// }))?;
    /// assert_eq!(config.names().count(), 3);
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn new<N: Into<String>, A: Into<NodeAddress>>(
        nodes: impl IntoIterator<Item = (N, A)>,
    ) -> Result<Config, Error> {
        let nodes = nodes.into_iter().map(|(name, address)| (name.into(), address.into()));
        Config::from_full_keys(parse::node_keys(nodes)?, current_dir())
    }

    /// Creates a config for a cluster in this process, for tests and examples. All nodes are voters
    /// at free ports of the loopback interface.
    ///
    /// Each port is reserved until its node is created.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if a name is invalid or duplicate, or if there are no names or
    /// more than 9. Returns [`Error::Io`] if there is no free port.
    ///
    /// ```
    /// use kontiki::{Config, RaftNode};
    ///
    /// let names = ["a", "b", "c"];
    /// let config = Config::local(names)?;
    /// let nodes = names.map(|name| RaftNode::new(&config, name).unwrap());
    /// for node in &nodes {
    ///     node.start()?;
    /// }
    /// nodes[0].client_request("hello")?.wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn local<N: Into<String>>(names: impl IntoIterator<Item = N>) -> Result<Config, Error> {
        let reserve = |name: N| {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            Ok((name.into(), socket.local_addr()?, socket))
        };
        let reserved: io::Result<Vec<_>> = names.into_iter().map(reserve).collect();
        let reserved = reserved.map_err(|source| Error::Io {
            doing: "reserve a free port of the loopback interface".to_string(),
            source,
        })?;
        let nodes = reserved.iter().map(|(name, address, _)| (name.clone(), *address));
        let mut config = Config::new(nodes)?;
        let sockets = reserved.into_iter().map(|(name, _, socket)| (name, socket));
        Arc::make_mut(&mut config.inner).reserved_ports = Arc::new(Mutex::new(sockets.collect()));
        Ok(config)
    }

    /// Stores the logs of the nodes in this directory (the key `data_dir`). A relative path is
    /// relative to the current directory.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if the path is empty, contains a zero byte or is not valid UTF-8,
    /// or if the names of the nodes cannot be [names of directories](Config#paths). Returns
    /// [`Error::Io`] if the path is relative and there is no current directory.
    ///
    /// ```
    /// # use kontiki::Config;
    /// use std::time::Duration;
    ///
    /// let config = Config::local(["a", "b", "c"])?
    ///     .data_dir("data")?
    ///     .request_timeout(Duration::from_secs(2))?;
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn data_dir(self, path: impl AsRef<Path>) -> Result<Config, Error> {
        let path = path.as_ref();
        match path.to_str() {
            Some(text) => self.with(json!({ "data_dir": text })),
            None => Err(Error::config(
                "data_dir",
                format!("{path:?} is not valid UTF-8"),
                "use a path that is valid UTF-8",
            )),
        }
    }

    /// Sets the interval between the heartbeats of a leader (the key `heartbeat_ms`). The minimum
    /// of the election timeout must be at least twice as long, and the failure timeout four times.
    /// If they are too short for the new interval, increase them first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if a time is out of range or does not match the other times. All
    /// times are rounded up to milliseconds.
    ///
    /// ```
    /// # use kontiki::Config;
    /// # use std::time::Duration;
    /// let ms = Duration::from_millis;
    /// let config = Config::local(["a", "b", "c"])?
    ///     .election_timeout(ms(1000), ms(2000))?
    ///     .heartbeat(ms(150))?
    ///     .failure_timeout(ms(1500))?;
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn heartbeat(self, interval: Duration) -> Result<Config, Error> {
        self.with(json!({ "heartbeat_ms": millis(interval) }))
    }

    /// Sets the minimum and maximum time without a leader after which a node starts an election
    /// (the key `election_timeout_ms`). See [`heartbeat`](Config::heartbeat) for an example.
    ///
    /// # Errors
    ///
    /// See [`heartbeat`](Config::heartbeat).
    pub fn election_timeout(self, min: Duration, max: Duration) -> Result<Config, Error> {
        self.with(json!({ "election_timeout_ms": [millis(min), millis(max)] }))
    }

    /// Sets the time without an answer after which a member is marked down (the key
    /// `failure_timeout_ms`). See [`heartbeat`](Config::heartbeat) for an example.
    ///
    /// # Errors
    ///
    /// See [`heartbeat`](Config::heartbeat).
    pub fn failure_timeout(self, timeout: Duration) -> Result<Config, Error> {
        self.with(json!({ "failure_timeout_ms": millis(timeout) }))
    }

    /// Sets the time after which a request ends without a result (the key `request_timeout_ms`).
    /// [`Request::within`](crate::Request::within) sets it for a single request. See
    /// [`data_dir`](Config::data_dir) for an example.
    ///
    /// # Errors
    ///
    /// See [`heartbeat`](Config::heartbeat).
    pub fn request_timeout(self, timeout: Duration) -> Result<Config, Error> {
        self.with(json!({ "request_timeout_ms": millis(timeout) }))
    }

    /// Sets the version of your program. Increase it when the state machine understands new
    /// commands.
    ///
    /// During a rolling upgrade, some nodes run the old version and some the new one. The cluster
    /// agrees on the lowest version among all members, and
    /// [`Status::program_version`](crate::Status::program_version) returns it. Send new commands
    /// only after this agreed version has increased. It never decreases, so a node with a lower
    /// version stops with an error. See [`guide::operations`](crate::guide::operations#upgrades).
    ///
    /// If the config also contains the key `program_version`, the lower version counts.
    ///
    /// ```
    /// use kontiki::{Config, RaftNode};
    ///
    /// let config = Config::local(["node0"])?.program_version(2);
    /// let node = RaftNode::new(config, "node0")?;
    /// node.start()?;
    /// while node.check_committed_entry().program_version < 2 {
    ///     std::thread::sleep(std::time::Duration::from_millis(10));
    /// }
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn program_version(mut self, version: u32) -> Config {
        Arc::make_mut(&mut self.inner).program_version = Some(version);
        self
    }

    /// Changes some keys, and validates the result. The argument is an object with the same keys as
    /// a config file. The key `nodes` replaces all nodes, and `secret` and `secret_file` replace each
    /// other. Other clones of this config are not changed.
    ///
    /// A relative `data_dir` or `secret_file` in the argument is relative to the current directory,
    /// even if the config was loaded from a file.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if a key is invalid, and [`Error::Io`] if a path is relative and
    /// there is no current directory. The config is consumed in both cases, so clone it before if
    /// you still need it.
    ///
    /// ```
    /// # use kontiki::Config;
    /// # use serde_json::json;
    /// # let config = Config::new([("node0", ([127, 0, 0, 1], 5565))])?;
    /// let config = config.with(json!({"heartbeat_ms": 50, "election_timeout_ms": [300, 600]}))?;
    ///
    /// let error = config.with(json!({"hartbeat_ms": 50})).unwrap_err();
    /// assert!(error.to_string().contains("did you mean heartbeat_ms?"));
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn with(mut self, keys: Value) -> Result<Config, Error> {
        let Value::Object(new_keys) = keys else {
            return Err(validate::not_an_object("the keys", &keys));
        };
        let replaces_data_dir = new_keys.contains_key("data_dir");
        let replaces_secret = new_keys.keys().any(|key| key == "secret" || key == "secret_file");
        let mut keys = self.inner.keys.clone();
        for alternative in new_keys.keys().filter_map(|key| validate::alternative_key(key)) {
            keys.remove(alternative);
        }
        keys.extend(new_keys);
        let mut settings = validate::validate(&keys)?;
        settings.data_dir = match replaces_data_dir {
            true => resolve_path(settings.data_dir, current_dir())?,
            false => self.inner.settings.data_dir.clone(),
        };
        settings.secret = match replaces_secret {
            true => resolve_secret(settings.secret, current_dir())?,
            false => self.inner.settings.secret.clone(),
        };
        let inner = Arc::make_mut(&mut self.inner);
        inner.settings = settings;
        inner.keys = keys;
        Ok(self)
    }

    /// Returns the names of the nodes in alphabetical order. See [`Config`] for an example.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.inner.settings.nodes.iter().map(|node| node.name.as_str())
    }

    /// Sets the function that creates the state machine of a node. Its argument is the name of the
    /// node. It returns a [`Replicated`](crate::Replicated) value or another [`StateMachine`], or a
    /// `Result` with one. If it returns an error, creating the node fails with [`Error::Machine`].
    /// To choose between several types, return a `Box<dyn StateMachine>`.
    ///
    /// The function is called when a node is created, when it is started again after a stop, and
    /// when it has to continue with an empty log. It must return the initial state, because the
    /// node then applies its log from the beginning. Only a state machine with its own persistent
    /// storage ([`applied`](StateMachine::applied)) starts with the stored state.
    ///
    /// If the state is shared with other threads, for example in an `Arc`, it still contains the
    /// changes of earlier runs of the node. [`restore`](StateMachine::restore) is then called to
    /// remove them. This also works if you create the node again with a clone of this config. It
    /// needs a [`snapshot`](StateMachine::snapshot) of the initial state. If this snapshot has
    /// failed, the node logs a warning when it starts again, and the changes are applied twice.
    ///
    /// All nodes of a cluster must use the same state machine. A second call of this method
    /// replaces the function. Other clones of this config are not changed.
    ///
    /// ```
    /// # use kontiki::{BoxError, Config, Entry, RaftNode, Request, StateMachine};
    /// # use serde_json::{Value, json};
    /// #[derive(Default)]
    /// struct Sum(i64);
    ///
    /// impl StateMachine for Sum {
    ///     fn apply(&mut self, entry: &Entry) -> Value {
    ///         self.0 = self.0.saturating_add(entry.parse().unwrap_or(0));
    ///         json!(self.0)
    ///     }
    ///     // query, snapshot, restore: as in the example of `StateMachine`
    /// #   fn query(&self, _: &Value) -> Value {
    /// #       json!(self.0)
    /// #   }
    /// #   fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
    /// #       Ok(self.0.to_le_bytes().to_vec())
    /// #   }
    /// #   fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
    /// #       self.0 = i64::from_le_bytes(snapshot.try_into()?);
    /// #       Ok(())
    /// #   }
    /// }
    ///
    /// # let free = std::net::UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    /// let config = Config::new([("node0", free)])?.state_machine(|_name| Sum::default());
    /// let node = RaftNode::new(config, "node0")?;
    /// node.start()?;
    /// node.client_request(json!(40))?.wait()?;
    /// assert_eq!(node.client_request(json!(2))?.wait()?.value, json!(42));
    /// assert_eq!(node.client_request(Request::query(&()))?.wait()?.value, json!(42));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn state_machine<M: IntoStateMachine>(
        mut self,
        factory: impl Fn(&str) -> M + Send + Sync + 'static,
    ) -> Config {
        let factory = StateMachineFactory::new(factory);
        Arc::make_mut(&mut self.inner).state_machine_factory = Some(factory);
        self
    }

    /// Adds a callback for committed entries, for monitoring. Its arguments are the name of the
    /// node and the entry. If this method is called several times, each callback receives all
    /// entries. Other clones of this config are not changed.
    ///
    /// Each node calls the callback in the order of the log, in one of its own threads. A slow
    /// callback delays the replies of the node, and a panic stops the node. After a restart,
    /// entries can be repeated. If a node receives a snapshot, it skips the entries in the
    /// snapshot. If you need every entry exactly once, implement a [`StateMachine`].
    ///
    /// ```
    /// # use kontiki::{Config, RaftNode};
    /// # use serde_json::json;
    /// # let free = std::net::UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    /// let (sender, seen) = std::sync::mpsc::channel();
    /// let config = Config::new([("node0", free)])?
    ///     .on_commit(move |node, entry| drop(sender.send((node.to_string(), entry.clone()))));
    /// let node = RaftNode::new(config, "node0")?;
    /// node.start()?;
    /// node.client_request(json!("a"))?.wait()?;
    /// let (name, entry) = seen.recv()?;
    /// assert_eq!((&*name, entry.json()), ("node0", r#""a""#));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn on_commit(mut self, callback: impl Fn(&str, &Entry) + Send + Sync + 'static) -> Config {
        Arc::make_mut(&mut self.inner).commit_hooks.push(Arc::new(callback));
        self
    }

    /// Sets the local address of the node `name`, if it differs from the address at which the other
    /// nodes reach it. This is necessary for containers with port mappings. Other clones of this
    /// config are not changed.
    ///
    /// [`RaftNode::new`] returns an error if there is no node with this name, or if the address and
    /// those of the nodes are a mixture of IPv4 and IPv6. `[::]` can be combined with both.
    ///
    /// [`RaftNode::new`]: crate::RaftNode::new
    ///
    /// ```
    /// # use kontiki::Config;
    /// // The other nodes use 10.0.0.1:5565, and the host forwards datagrams into the container.
    /// let config = Config::new([("node0", ([10, 0, 0, 1], 5565))])?;
    /// let config = config.listen_at("node0", ([0, 0, 0, 0], 5565).into());
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn listen_at(mut self, name: impl Into<String>, address: SocketAddr) -> Config {
        Arc::make_mut(&mut self.inner).listen.insert(name.into(), address);
        self
    }

    /// Creates a channel with the events of all nodes that use this config, a clone of it, or a
    /// config that was derived from it, for example by [`with`](Config::with).
    ///
    /// Each call creates a new channel, which starts with the next event. Therefore call this
    /// method once, before you create the nodes. The channel holds 1024 events. If the reader is
    /// too slow, further events are dropped, and [`Event::Missed`] contains their number. Nodes
    /// never wait for a reader. The channel is closed when the last of these configs and nodes is
    /// dropped. See [`Event`] for an example.
    pub fn events(&self) -> Receiver<Event> {
        self.inner.event_bus.subscribe()
    }

    /// Returns an error if there is no node with this name, or if the arguments of `listen_at` do
    /// not suit the nodes.
    pub(crate) fn check_names(&self, name: &str) -> Result<(), Error> {
        let nodes = &self.inner.settings.nodes;
        nodes::check_name_exists(name, nodes, "nodes")?;
        self.inner.listen.iter().try_for_each(|(name, address)| {
            nodes::check_name_exists(name, nodes, "listen_at")?;
            nodes::check_listen_address(*address, nodes)
        })
    }

    /// Returns the validated settings.
    pub(crate) fn settings(&self) -> &ValidatedConfig {
        &self.inner.settings
    }

    /// Returns the lower one of the version that the program has set and the key `program_version`,
    /// or 0 if there is neither.
    pub(crate) fn effective_program_version(&self) -> u32 {
        let versions = [self.inner.program_version, self.inner.settings.program_version];
        versions.into_iter().flatten().min().unwrap_or(0)
    }

    /// Returns the secrets. If they are in a file, reads the file.
    pub(crate) fn secrets(&self) -> Result<Option<Keyring>, Error> {
        match &self.inner.settings.secret {
            None => Ok(None),
            Some(SecretSource::Config(secrets)) => Ok(Some(secrets.clone())),
            Some(SecretSource::File(path)) => secret_file::load(path).map(Some),
        }
    }

    /// Releases the port that is reserved for this node, if there is one, so that the node can bind
    /// it.
    pub(crate) fn release_port(&self, name: &str) {
        self.inner.reserved_ports.lock().remove(name);
    }

    /// Returns the local address of a node, if it differs from its address in the config.
    pub(crate) fn listen_address(&self, name: &str) -> Option<SocketAddr> {
        self.inner.listen.get(name).copied()
    }

    /// Returns whether the program has set a function that creates a state machine.
    pub(crate) fn has_state_machine(&self) -> bool {
        self.inner.state_machine_factory.is_some()
    }

    /// Creates a state machine for a node. Returns `None` if the program has not set a function for
    /// this.
    pub(crate) fn make_state_machine(
        &self,
        name: &str,
    ) -> Option<Result<Box<dyn StateMachine>, BoxError>> {
        self.inner.state_machine_factory.as_ref().map(|factory| factory.create(name))
    }

    /// Returns an error if this node has no state machine, or one of another type than `M`.
    pub(crate) fn check_state_machine<M: StateMachine>(
        &self,
        node: &str,
    ) -> Result<(), RequestError> {
        let expected = type_name::<M>();
        let reason = match &self.inner.state_machine_factory {
            None => format!("there is no state machine, and the request needs {expected}"),
            Some(factory) => match factory.other_type::<M>(node) {
                None => return Ok(()),
                Some(other) => format!("the state machine is {other}, not {expected}"),
            },
        };
        Err(RequestError::Invalid { reason })
    }

    /// Returns the callbacks for committed entries.
    pub(crate) fn commit_hooks(&self) -> &[CommitHook] {
        &self.inner.commit_hooks
    }

    /// Sends an event to all channels. Never blocks.
    pub(crate) fn emit(&self, event: &Event) {
        self.inner.event_bus.emit(event);
    }

    /// Sends the numbers of events that readers have missed, if there is space for them now.
    pub(crate) fn emit_missed(&self) {
        self.inner.event_bus.emit_missed();
    }
}

/// Converts a duration to milliseconds. Rounds up, so that a positive time does not become 0.
fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(any(test, fuzzing))]
impl Config {
    /// Returns the keys from which the settings were created.
    pub(crate) fn keys(&self) -> &Map<String, Value> {
        &self.inner.keys
    }
}

#[cfg(test)]
mod tests;
