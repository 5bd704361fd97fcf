//! The public type `Config`: the validated contents of the config file, plus the parts that only a
//! program can provide (a state machine, callbacks, event channels).
//!
//! ```text
//! file ──► parse ─────────────────┐
//! serde_json::Value, Deserialize ─┼─► keys ──► validate ──► ValidatedConfig
//! Config::new, from_addresses ────┘    ▲
//! Config::with(changed keys) ──────────┘
//! ```
//!
//! Every `Config` is valid, and its `data_dir` is an absolute path. Other modules do not check this
//! again. `check_nodes` has the rules that only a complete config of a node must follow.
//!
//! Clones share their settings until one of them is changed. The event bus is never copied,
//! so that a channel receives the events of all nodes whose configs have the same origin.

mod addresses;
mod deserialize;
mod exposure;
mod mistakes;
mod nodes;
mod numbers;
mod parse;
mod secret_file;
mod settings;
mod state_machine_factory;
mod text;
mod validate;
mod values;

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use crossbeam_channel::Receiver;
use log::Level;
use parking_lot::Mutex;
use serde::de::{self, Deserialize, Deserializer};
use serde_json::{Map, Value, json};

use crate::api::entry::Entry;
use crate::api::error::{BoxError, Error, RequestError};
use crate::api::event::{Event, EventBus};
use crate::api::faults::FaultInjector;
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::IntoStateMachine;
use crate::threads::program_log::{self, Fields};
use crate::types::keyring::Keyring;
use crate::types::membership::address::NodeAddress;

use self::settings::{resolve_links, resolve_path, resolve_secret};
use self::state_machine_factory::StateMachineFactory;

pub(crate) use self::nodes::{address_problem, directory_problem, name_problem};
pub(crate) use self::settings::{
    MAX_VALUE_BYTES, NodeSettings, RemoteAccess, SecretSource, ValidatedConfig,
};

/// The configuration of a cluster: the nodes, their settings, and the state machine.
///
/// Every function that needs a config also accepts a path or a `serde_json::Value`. A remote client
/// also accepts a [list of addresses](Config::from_addresses). All keys are validated when the config
/// is created. Cloning is cheap.
///
/// By default, nodes store their logs in the directory [`data`](Config#paths). With other addresses than
/// loopback, they need a [secret](crate::guide::production#the-secret), and a request to
/// [bootstrap](crate::Request::bootstrap). [`RaftNode::new`](crate::RaftNode::new) checks
/// the secret, so a program can add it with [`with`](Config::with).
///
/// ```
/// use kontiki::Config;
/// use serde_json::json;
///
/// let config = Config::try_from(json!({
///     "nodes": {
///         "node0": {"ip": "127.0.0.1", "port": 5565},
///         "node1": {"ip": "127.0.0.1", "port": 5566},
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
/// raft-lite. All settings then have their default values.
///
/// `Config` implements `Deserialize`, so it can be a field of your program's own config, also in TOML
/// or YAML.
///
/// # Syntax
///
/// | topic | accepted |
/// |---|---|
/// | Encoding | UTF-8, or UTF-16 with a byte order mark, also for `secret_file` |
/// | Comments | `//`, `/* */` and `#`. The keys `$schema`, `$comment` and `comment`, and keys that start with `_`, `#` or `//`, are ignored unless they name a node |
/// | Commas | A comma may follow the last item of an object or a list |
/// | Numbers and booleans | `50` or `"50"`, `false` or `"false"` |
/// | Durations | For keys that end with `_ms` or `_us`: also `"5s"`, `"1.5s"` or `"1m30s"`, with the units `us`, `ms`, `s`, `m`, `h`, `d` and `w` |
///
/// Unknown keys, duplicate keys and `null` are errors.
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
/// do not compare their values. While a node without this key leads, the nodes receive only the
/// ticks that the state machine [requests](crate::StateMachine::next_tick).
///
/// The keys `ip` and `host` both accept a name or an IP address, with or without a port. The other
/// nodes resolve a name when they start, and again while its node is silent. If the file and the log
/// contain different addresses, the nodes try both, and the leader records the one that answers.
/// Without a port, `listen` uses that of the node. [`listen_at`](Config::listen_at) overrides the key.
///
/// # Priorities
///
/// Only the `priority` in a voter's own config counts.
///
/// - A node that has led for 10 s hands over to a voter with a higher priority. This voter must have
///   been up for 10 s, have caught up, and have a working state machine. If a still better voter is
///   up, the leader waits 10 s longer for that one.
/// - Each attempt interrupts the commits briefly. So after a failed one, the leader pauses for 10 s.
///   The pause doubles, up to 10 minutes.
/// - A voter with priority 0 postpones its elections by one timeout. It can still win, because it may
///   have the only complete log. It then hands over without waiting for 10 s.
/// - A [transfer](crate::Request::transfer_leadership) accepts a voter of any priority. After each
///   transfer or handover, the new leader keeps its role for 30 s, unless a preferred voter comes up
///   in this time.
/// - A leader that stops chooses the highest priority among the voters with all committed entries.
///
/// # Slow disks and networks
///
/// A leader steps down if a sync exceeds the greater of these limits, at most ten seconds:
///
/// - five times the maximum election timeout
/// - 16 times the duration of its last write, plus one second for each 4 MB that it is writing
///
/// The time starts again after a suspension of the process. Most writes need one sync, but a new
/// segment of the log needs seven. With syncs of more than a second, requests can then time out.
///
/// The two election timeouts should differ by several round trips, so that nodes rarely start
/// elections at once. If replies take longer than the election timeout, nodes wait longer than
/// configured, and an election takes seconds. If `heartbeat_ms` differs between nodes, a follower
/// uses the longer of its own and the leader's for its [health](crate::Status::health).
///
/// # Paths
///
/// A relative path in a file is relative to the directory of this file; symbolic links are not
/// resolved. A config from a pipe or from `/dev/stdin` needs an absolute `data_dir`. A node resolves the
/// links to its directory once, when it is created. A relative path in a `serde_json::Value` ([`Config::try_from`], [`Config::with`]) is
/// relative to the current directory at the time of this call. Both rules also apply to the default
/// of `data_dir`, which is `data`. Creating a config does not create a directory, and `data_dir` does
/// not have to exist.
///
/// Variables and `~` are not expanded, so a path must not start with `~`. A path that contains a
/// variable, or starts or ends with a space, is an error unless it already contains data.
///
/// Learners store their logs like voters, because a request can make them voters. A worker has a
/// directory only if its config names a `data_dir`. It can have a new name at each start, so its
/// directories would fill the disk.
///
/// Unless `data_dir` is `false`, the names of the nodes are also names of directories: they must not
/// contain `/` or `\`, start with a dot, or differ only in upper and lower case. On Windows, they must
/// not contain `:` either.
#[derive(Clone)]
pub struct Config {
    pub(super) inner: Arc<SharedConfig>,
}

/// The data that all clones of a `Config` share until one of them is changed.
#[derive(Clone)]
pub(super) struct SharedConfig {
    /// The keys from which `settings` was created. `with` replaces some of them. The key `nodes` is
    /// missing if the config has only addresses.
    pub(super) keys: Map<String, Value>,
    settings: ValidatedConfig,
    /// Whether `data_dir` is relative to a file that has no directory, such as a pipe.
    lacks_data_dir: bool,
    /// In the config of one node: its name, and its directory without symbolic links.
    own_dir: Option<(String, PathBuf)>,
    /// The version that the program has set. The key `program_version` can only reduce it.
    program_version: Option<u32>,
    state_machine_factory: Option<StateMachineFactory>,
    commit_hooks: Vec<CommitHook>,
    /// Local addresses of the nodes that do not listen at their address in `nodes`.
    listen: BTreeMap<String, SocketAddr>,
    /// The nodes of `join_as`. They are learners in `settings`, but other nodes ignore them.
    workers: BTreeSet<String>,
    event_bus: Arc<EventBus>,
    faults: FaultInjector,
    /// The sockets that reserve the ports of `Config::local`, by the name of the node.
    reserved_ports: Option<Arc<Mutex<BTreeMap<String, UdpSocket>>>>,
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
        let mut config = Config::parse_file(&parse::read_file(path)?, path)?;
        let data_dir = config.inner.keys.get("data_dir").and_then(Value::as_str);
        let is_absolute = data_dir.is_some_and(|dir| Path::new(dir).is_absolute());
        Arc::make_mut(&mut config.inner).lacks_data_dir = !is_absolute && parse::is_stream(path);
        Ok(config)
    }

    /// Creates a config in which all nodes are voters and all settings have their default values.
    /// So the nodes store their logs in `data`, in the current directory.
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

    /// Creates a config for a [`Remote`](crate::Remote) from the addresses of some nodes: IP addresses
    /// or host names, with ports. The client learns the names and the other members from them.
    ///
    /// In this config, the name of each node is the text of its address, so no node can run with it.
    /// Set the keys `secret_file` and `cluster` with [`with`](Config::with) if the nodes have them.
    /// `Config::try_from` and `Remote::connect` accept an array, a slice or a `Vec` of addresses.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if an address is invalid, has no port or is listed twice, or if there
    /// are no addresses or more than 256.
    ///
    /// ```
    /// use kontiki::Config;
    /// use serde_json::json;
    ///
    /// let config = Config::from_addresses(["10.0.0.1:5565", "node1.example:5565"])?
    ///     .with(json!({"secret_file": "cluster.key", "cluster": "orders"}))?;
    /// assert!(config.names().eq(["10.0.0.1:5565", "node1.example:5565"]));
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn from_addresses<A: Into<NodeAddress>>(
        addresses: impl IntoIterator<Item = A>,
    ) -> Result<Config, Error> {
        let nodes = addresses::unnamed_nodes(addresses.into_iter().map(Into::into))?;
        let keys = Map::new();
        let settings = validate::validate(&keys, Some(&nodes))?;
        Ok(Config::from_settings(keys, settings))
    }

    /// Creates a config for a cluster in this process, for tests and examples. All nodes are voters
    /// at free ports of the loopback interface, and share a random secret. They keep their logs in
    /// memory, unless you set [`data_dir`](Config::data_dir).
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
        let nodes = reserved.iter().map(|(name, address, _)| (name.clone(), (*address).into()));
        let mut keys = parse::node_keys(nodes)?;
        keys.insert("data_dir".to_string(), false.into());
        let secret = secret_file::generate();
        let secret =
            secret.map_err(|source| Error::Io { doing: "create a secret".into(), source })?;
        keys.insert("secret".to_string(), secret.into());
        let mut config = Config::from_full_keys(keys, current_dir())?;
        let sockets = reserved.into_iter().map(|(name, _, socket)| (name, socket));
        Arc::make_mut(&mut config.inner).reserved_ports =
            Some(Arc::new(Mutex::new(sockets.collect())));
        Ok(config)
    }

    /// Stores the logs of the nodes in this directory (the key `data_dir`). A relative path is
    /// relative to the current directory. To keep them in memory, pass `{"data_dir": false}` to
    /// [`with`](Config::with).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if the path is empty, contains a zero byte or a variable, or is
    /// not valid UTF-8, or if the names of the nodes cannot be [names of directories](Config#paths).
    /// Returns [`Error::Io`] if the path is relative and there is no current directory.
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
            // As the value of the key, these texts are booleans.
            Some(text @ ("false" | "true")) => self.with(json!({"data_dir": format!("./{text}")})),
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
    /// Their defaults grow with the interval. If you have set shorter ones, increase them first.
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

    /// Returns the maximum of `election_timeout_ms`. A failover usually takes less than this time.
    #[doc(hidden)]
    pub fn max_election_time(&self) -> Duration {
        Duration::from_micros(self.settings().election_timeout_us.1)
    }

    /// Returns `failure_timeout_ms`, the time without an answer after which a member is marked down.
    pub(crate) fn failure_detection_time(&self) -> Duration {
        Duration::from_micros(self.settings().failure_timeout_us)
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
    /// [`Status::program_version`](crate::Status::program_version) returns it. The cluster refuses a
    /// command until it has the version that the [command needs](crate::Replicated::version_of). The
    /// agreed version never decreases, so a node with a lower one stops with an error. See
    /// [`guide::upgrades`](crate::guide::upgrades#feature-levels).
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
        keys.extend(new_keys.clone());
        let mut settings = validate::validate(&keys, Some(&self.inner.settings.nodes))?;
        settings.data_dir = match &self.inner.settings.data_dir {
            Some(dir) if !replaces_data_dir => Some(dir.clone()),
            _ => resolve_path(settings.data_dir, current_dir())?,
        };
        settings.secret = match replaces_secret {
            true => resolve_secret(settings.secret, current_dir())?,
            false => self.inner.settings.secret.clone(),
        };
        mistakes::check_paths(&new_keys, &settings, current_dir())?;
        let inner = Arc::make_mut(&mut self.inner);
        inner.lacks_data_dir &= !replaces_data_dir;
        inner.settings = settings;
        inner.keys = keys;
        Ok(self)
    }

    /// Returns the names of the nodes in alphabetical order. See [`Config`] for an example.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.inner.settings.nodes.iter().map(|node| node.name.as_str())
    }

    /// Returns the address at which the other nodes reach the node `name`, or `None` if the config
    /// has no such node. The [members](Config#nodes) of a running cluster may differ from the config.
    ///
    /// ```
    /// let config = kontiki::Config::new([("node0", "node0.example:5565")])?;
    /// assert_eq!(config.address("node0"), Some(&"node0.example:5565".into()));
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn address(&self, name: &str) -> Option<&NodeAddress> {
        self.inner.settings.node(name).ok().map(|node| &node.address)
    }

    /// Returns the absolute path of the directory of the node `name`, which does not have to exist.
    /// Returns `None` if the node keeps its log in memory, or if the config has no such node.
    ///
    /// ```
    /// let config = kontiki::Config::local(["node0"])?.data_dir("data")?;
    /// assert!(config.node_dir("node0").is_some_and(|dir| dir.ends_with("data/node0")));
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    #[doc(hidden)]
    pub fn node_dir(&self, name: &str) -> Option<PathBuf> {
        if let Some((_, dir)) = self.inner.own_dir.as_ref().filter(|(own, _)| own == name) {
            return Some(dir.clone());
        }
        let node = self.inner.settings.node(name).ok()?;
        // A worker can have a new name at each start, so its directories would fill the disk.
        if self.is_worker(name) && !self.inner.keys.contains_key("data_dir") {
            return None;
        }
        Some(self.inner.settings.data_dir.as_ref()?.join(&node.name))
    }

    /// Sets the function that creates the state machine of a node. Its argument is the name of the
    /// node. It returns a [`Replicated`](crate::Replicated) value or another [`StateMachine`], or a
    /// `Result` with one. If it returns an error, creating the node fails with [`Error::Machine`].
    /// To choose between several types, return a `Box<dyn StateMachine>`.
    ///
    /// The function is called when a node is created, when it is started again after a stop, and
    /// when it has to continue with an empty log. In a new cluster, its result is the
    /// [initial state](crate::guide::state_machines#existing-data), which may contain data. At
    /// each later start, and in each new member, a snapshot replaces it. So the state can be stored
    /// outside of the state machine, for example in an `Arc` or in a database.
    ///
    /// A log in memory ends with its node. If you create such a node again with a clone of this
    /// config, it returns to the initial state that it had the first time.
    ///
    /// A second call of this method replaces the function. Other clones of this config are not changed.
    ///
    /// All nodes of a cluster must use the same state machine. If the names of two types differ, the
    /// nodes only log a warning, because an upgrade can rename a type. If only one of two nodes has a
    /// state machine, these rules protect the state:
    ///
    /// - Voters that differ do not bootstrap a cluster.
    /// - The two nodes exchange entries, but no snapshots. So a rolling restart can add a state machine
    ///   until the first snapshot, but cannot remove one.
    /// - A leader with a state machine does not make the other node a voter or the leader.
    /// - A voter with a state machine elects the other node only if that node has a newer log, and the
    ///   voters with a state machine and a log are not a majority.
    ///
    /// To correct such a node, start it with the same program as the others. If it has saved a snapshot
    /// without a state machine, it also needs an empty directory.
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
    /// let config = Config::local(["node0"])?.state_machine(|_name| Sum::default());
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
    /// let (sender, seen) = std::sync::mpsc::channel();
    /// let config = Config::local(["node0"])?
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
    /// nodes reach it. This is necessary for containers with port mappings. It takes precedence over
    /// the key `listen` of the node. Other clones of this config are not changed.
    ///
    /// [`RaftNode::new`] returns an error if there is no node with this name, or if the address and
    /// those of the nodes are a mixture of IPv4 and IPv6. `[::]` can be combined with both.
    ///
    /// [`RaftNode::new`]: crate::RaftNode::new
    ///
    /// ```
    /// # use kontiki::Config;
    /// // The other nodes use 10.0.0.1:5565, and the host forwards datagrams into the container.
    /// let config = Config::new([("node0", ([10, 0, 0, 1], 5565))])?
    ///     .with(serde_json::json!({"secret_file": "cluster.key"}))?
    ///     .listen_at("node0", ([0, 0, 0, 0], 5565).into());
    /// # Ok::<(), kontiki::Error>(())
    /// ```
    pub fn listen_at(mut self, name: impl Into<String>, address: SocketAddr) -> Config {
        Arc::make_mut(&mut self.inner).listen.insert(name.into(), address);
        self
    }

    /// Adds a *worker*: a node that is not in the file, and joins the cluster as a learner when it
    /// starts. The address is the one at which the members reach it. The members need
    /// `"accept_joins": true`, and one of them must be in this config. See the
    /// [guide](crate::guide::failure_detector#workers-that-join-by-themselves).
    ///
    /// The file needs to name only one running member. Prefer voters, because a worker that restarts with its
    /// log asks a learner only every 8 s.
    ///
    /// A worker keeps its log in memory, unless the config names a `data_dir`.
    ///
    /// # Errors
    ///
    /// Returns an error if the name or the address is invalid, or belongs to a node in the config.
    pub fn join_as(self, name: &str, address: impl Into<SocketAddr>) -> Result<Config, Error> {
        if self.address(name).is_some() {
            let (key, problem) = (values::path("nodes.", name, ""), "is in the config");
            return Err(Error::config(key, problem, "give the worker another name"));
        }
        let node = json!({"ip": address.into().to_string(), "role": "learner"});
        let mut config = self.with_node(name, |_| node)?;
        Arc::make_mut(&mut config.inner).workers.insert(name.to_string());
        Ok(config)
    }

    /// Sets the tags of a node, such as the address of its service, like the key `nodes.*.tags`. All
    /// nodes see them in [`MemberStatus::tags`](crate::MemberStatus::tags) while this node is up.
    ///
    /// # Errors
    ///
    /// Returns an error if there is no such node, or if names and values exceed 512 bytes.
    pub fn tags<N: Into<String>, V: Into<String>>(
        self,
        name: &str,
        tags: impl IntoIterator<Item = (N, V)>,
    ) -> Result<Config, Error> {
        self.check_has_names()?;
        nodes::check_name_exists(name, &self.inner.settings.nodes, "tags")?;
        let tags = tags.into_iter().map(|(name, value)| (name.into(), Value::String(value.into())));
        self.with_node(name, |node| {
            let mut node = if node.is_object() { node } else { json!({ "ip": node }) };
            node["tags"] = Value::Object(tags.collect());
            node
        })
    }

    /// Replaces the keys of one node.
    fn with_node(self, name: &str, change: impl FnOnce(Value) -> Value) -> Result<Config, Error> {
        self.check_has_names()?;
        let mut nodes = self.inner.keys["nodes"].clone();
        nodes[name] = change(nodes[name].take());
        self.with(json!({ "nodes": nodes }))
    }

    /// Returns whether each node that can reach these nodes has their secret, or is on their host.
    pub(crate) fn is_private(&self) -> bool {
        self.inner.settings.is_private(&self.inner.listen)
    }

    /// Returns whether all nodes have loopback addresses, and listen only there.
    #[doc(hidden)]
    pub fn uses_only_loopback(&self) -> bool {
        exposure::check_loopback(&self.inner.settings.nodes, &self.inner.listen).is_ok()
    }

    /// Returns whether all addresses are loopback or `localhost`.
    #[doc(hidden)]
    pub fn is_on_one_host(&self) -> bool {
        exposure::is_on_one_host(&self.inner.settings.nodes, &self.inner.listen)
    }

    /// Returns whether the nodes create their cluster only after [`Request::bootstrap`](crate::Request::bootstrap).
    #[doc(hidden)]
    pub fn awaits_bootstrap_request(&self) -> bool {
        let has_disk = self.inner.settings.data_dir.is_some();
        has_disk && !self.inner.keys.contains_key("bootstrap") && !self.is_on_one_host()
    }

    /// Returns whether the config has one of the keys `secret` and `secret_file`.
    fn decides_on_secret(&self) -> bool {
        self.inner.settings.secret.is_some() || self.inner.keys.contains_key("secret")
    }

    pub(crate) fn is_worker(&self, name: &str) -> bool {
        self.inner.workers.contains(name)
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

    /// Returns the handle with which a test crashes nodes and cuts their links. It reaches the same nodes
    /// as [`events`](Config::events).
    pub fn faults(&self) -> &FaultInjector {
        &self.inner.faults
    }

    /// Returns an error if the config has only addresses. The names cannot show this, because a file
    /// may name each node after its address.
    fn check_has_names(&self) -> Result<(), Error> {
        if self.inner.keys.contains_key("nodes") {
            return Ok(());
        }
        Err(Error::config(
            "nodes",
            "the config has only addresses, which suffice for a remote client, but not for a node",
            "pass a config with the name of each node, such as the config file of the cluster",
        ))
    }

    /// Returns an error if there is no node with this name, or if the arguments of `listen_at` do
    /// not suit the nodes.
    pub(crate) fn check_names(&self, name: &str) -> Result<(), Error> {
        self.check_has_names()?;
        let nodes = &self.inner.settings.nodes;
        nodes::check_name_exists(name, nodes, "nodes")?;
        self.inner.settings.check_joins(&self.inner.listen)?;
        self.inner.listen.iter().try_for_each(|(name, address)| {
            nodes::check_name_exists(name, nodes, "listen_at")?;
            nodes::check_listen_address(*address, nodes, "listen_at")
        })
    }

    /// Returns an error if no node may run with this config, because a name is unsuitable or a
    /// secret is missing.
    ///
    /// This cannot be checked earlier: a program may set `data_dir` and the secret after the nodes,
    /// and a remote client needs neither.
    #[doc(hidden)]
    pub fn check_nodes(&self) -> Result<(), Error> {
        let SharedConfig { settings, listen, lacks_data_dir, .. } = &*self.inner;
        self.check_has_names()?;
        let on_disk = settings.nodes.iter().filter(|node| self.node_dir(&node.name).is_some());
        nodes::check_directories(on_disk)?;
        mistakes::check_node_names(settings)?;
        if *lacks_data_dir && settings.data_dir.is_some() {
            return Err(Error::config(
                "data_dir",
                "has no directory to start from, because the config is no regular file",
                "write an absolute path, or false to keep logs in memory only",
            ));
        }
        match self.decides_on_secret() {
            true => Ok(()),
            false => exposure::check_loopback(&settings.nodes, listen),
        }
    }

    /// Checks the config for the node `name`, and logs a warning for each mistake in a path or a
    /// name that is in use. In the result, `data_dir` is `None` if this node keeps its log in memory.
    pub(crate) fn for_node(mut self, name: &str) -> Result<Config, Error> {
        self.check_nodes()?;
        self.check_names(name)?;
        for warning in mistakes::warnings(&self.inner.keys, &self.inner.settings) {
            program_log::write(Level::Warn, name, format_args!("{warning}"), Fields::default());
        }
        // A deploy may point a link elsewhere while the node runs.
        let dir = self.node_dir(name).as_deref().map(resolve_links);
        let inner = Arc::make_mut(&mut self.inner);
        inner.settings.data_dir.take_if(|_| dir.is_none());
        inner.own_dir = dir.map(|dir| (name.to_string(), dir));
        Ok(self)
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

    /// Returns the secrets. If they are in a file, reads the file. A cluster on one host has the secret of
    /// its user by default.
    pub(crate) fn secrets(&self) -> Result<Option<Keyring>, Error> {
        match &self.inner.settings.secret {
            None if self.decides_on_secret() || !self.is_on_one_host() => Ok(None),
            None => secret_file::load_of_user().map(Some),
            Some(SecretSource::Config(secrets)) => Ok(Some(secrets.clone())),
            Some(SecretSource::File(path)) => secret_file::load(path).map(Some),
        }
    }

    /// Releases the port that is reserved for this node, if there is one, so that the node can bind
    /// it.
    pub(crate) fn release_port(&self, name: &str) {
        if let Some(sockets) = &self.inner.reserved_ports {
            sockets.lock().remove(name);
        }
    }

    /// Returns whether the ports were chosen for this config, so that no earlier cluster knows them.
    pub(crate) fn has_new_ports(&self) -> bool {
        self.inner.reserved_ports.is_some()
    }

    /// Returns the local address of a node, if it differs from its address in the config.
    pub(crate) fn listen_address(&self, name: &str) -> Option<SocketAddr> {
        self.inner.listen.get(name).copied().or_else(|| self.inner.settings.node(name).ok()?.listen)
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
        let has_disk = self.settings().data_dir.is_some();
        self.inner.state_machine_factory.as_ref().map(|factory| factory.create(name, has_disk))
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

    /// Parses and validates the contents of the file at this path.
    pub(crate) fn parse_file(bytes: &[u8], path: &Path) -> Result<Config, Error> {
        let keys = parse::parse_keys(bytes, path);
        let base_dir = path.parent().unwrap_or(current_dir());
        let config =
            keys.and_then(|keys| Config::from_keys(keys, &parse::display_path(path), base_dir));
        config.map_err(|error| parse::add_file_name(error, path))
    }

    /// Validates keys, with or without the key `nodes`. `name` is the name of the config in error
    /// messages. Relative paths are relative to `base_dir`.
    fn from_keys(keys: Value, name: &str, base_dir: &Path) -> Result<Config, Error> {
        let Value::Object(keys) = keys else {
            return Err(validate::not_an_object(name, &keys));
        };
        if !validate::is_flat(&keys) {
            return Config::from_full_keys(keys, base_dir);
        }
        // Validate before adding the key `nodes`, so that errors contain the paths of the original
        // file.
        validate::check_flat(&keys)?;
        Config::from_full_keys(
            Map::from_iter([("nodes".to_string(), Value::Object(keys))]),
            base_dir,
        )
    }

    /// Validates keys that contain the key `nodes`. Relative paths are relative to `base_dir`.
    fn from_full_keys(keys: Map<String, Value>, base_dir: &Path) -> Result<Config, Error> {
        let mut settings = validate::validate(&keys, None)?;
        settings.data_dir = resolve_path(settings.data_dir, base_dir)?;
        settings.secret = resolve_secret(settings.secret, base_dir)?;
        mistakes::check_paths(&keys, &settings, base_dir)?;
        Ok(Config::from_settings(keys, settings))
    }

    fn from_settings(keys: Map<String, Value>, settings: ValidatedConfig) -> Config {
        let inner = SharedConfig {
            keys,
            settings,
            lacks_data_dir: false,
            own_dir: None,
            program_version: None,
            state_machine_factory: None,
            commit_hooks: Vec::new(),
            listen: BTreeMap::new(),
            workers: BTreeSet::new(),
            event_bus: Arc::default(),
            faults: FaultInjector::default(),
            reserved_ports: None,
        };
        Config { inner: Arc::new(inner) }
    }
}

/// Converts a duration to milliseconds. Rounds up, so that a positive time does not become 0.
fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Returns the base directory of paths that are not in a file. The empty path stands for the
/// current directory.
fn current_dir() -> &'static Path {
    Path::new("")
}

/// Clones the config.
impl From<&Config> for Config {
    fn from(config: &Config) -> Config {
        config.clone()
    }
}

impl TryFrom<Value> for Config {
    type Error = Error;

    fn try_from(keys: Value) -> Result<Config, Error> {
        Config::from_keys(keys, "the config", current_dir())
    }
}

impl TryFrom<&Value> for Config {
    type Error = Error;

    fn try_from(keys: &Value) -> Result<Config, Error> {
        keys.clone().try_into()
    }
}

/// Reads the keys of a config file from a part of the program's own config. Any self-describing
/// format works, such as JSON, TOML or YAML. Relative paths are relative to the current directory.
///
/// ```
/// #[derive(serde::Deserialize)]
/// struct Settings {
///     http_port: u16,
///     raft: kontiki::Config,
/// }
///
/// let text = r#"{"http_port": 8080, "raft": {"nodes": {"node0": "127.0.0.1:5565"}}}"#;
/// let settings: Settings = serde_json::from_str(text)?;
/// assert_eq!((settings.http_port, settings.raft.names().count()), (8080, 1));
/// # Ok::<(), serde_json::Error>(())
/// ```
impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Config, D::Error> {
        let config = deserialize::read_keys(deserializer)?.and_then(Config::try_from);
        config.map_err(|error| de::Error::custom(format_args!("{error:#}")))
    }
}

macro_rules! from_path {
    ($($path:ty)*) => {
        $(
            /// Reads the file at this path, like [`Config::load`].
            impl TryFrom<$path> for Config {
                type Error = Error;

                fn try_from(path: $path) -> Result<Config, Error> {
                    Config::load(path)
                }
            }
        )*
    };
}

from_path!(&str String &String &Path PathBuf &PathBuf);

macro_rules! from_addresses {
    ($($list:ty $(where const $length:ident)?),*) => {
        $(
            /// Creates the config of a remote client, like [`Config::from_addresses`].
            impl<A: Into<NodeAddress> + Clone $(, const $length: usize)?> TryFrom<$list> for Config {
                type Error = Error;

                fn try_from(addresses: $list) -> Result<Config, Error> {
                    Config::from_addresses(addresses.iter().cloned())
                }
            }
        )*
    };
}

from_addresses!([A; N] where const N, &[A; N] where const N, &[A], Vec<A>, &Vec<A>);

/// Shows the settings, but neither the secret nor the functions.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `keys` contains the text of the secret.
        self.inner.settings.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::atomic::{AtomicI64, Ordering::SeqCst};

    use super::*;
    use crate::api::status::Role;

    fn config() -> Config {
        Config::new([("b", ([127, 0, 0, 1], 2)), ("a", ([127, 0, 0, 1], 1))]).unwrap()
    }

    fn role(term: u64) -> Event {
        Event::Role { node: "a".into(), term, role: Role::Leader }
    }

    #[derive(Default)]
    struct Named(String);

    impl StateMachine for Named {
        fn apply(&mut self, _: &Entry) -> Value {
            self.0.clone().into()
        }
        fn query(&self, _: &Value) -> Value {
            Value::Null
        }
        fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
            Ok(Vec::new())
        }
        fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
            Ok(())
        }
    }

    #[test]
    fn defaults_and_units() {
        let settings = config().settings().clone();
        let node = |name: &str, port| NodeSettings {
            name: name.into(),
            address: ([127, 0, 0, 1], port).into(),
            listen: None,
            voter: true,
            priority: 1,
            tags: BTreeMap::new(),
        };
        assert_eq!(
            settings,
            ValidatedConfig {
                nodes: vec![node("a", 1), node("b", 2)],
                cluster_name: None,
                program_version: None,
                max_feature_level: None,
                data_dir: Some(std::env::current_dir().unwrap().join("data")),
                secret: None,
                heartbeat_us: 30_000,
                election_timeout_us: (150_000, 300_000),
                failure_timeout_us: 200_000,
                request_timeout_us: 10_000_000,
                snapshot_every: 10_000,
                snapshot_pause_us: 1_000_000,
                snapshot_every_bytes: None,
                has_long_log: true,
                tick_us: None,
                socket_buffer_bytes: 4 << 20,
                busy_poll_us: 100,
                inline_apply_us: 0,
                snapshot_bytes_per_second: None,
                max_value_bytes: 1 << 20,
                datagram_bytes: None,
                bootstrap_by_majority: false,
                may_bootstrap: true,
                remote_clients: None,
                accept_joins: false,
                remove_after_us: None,
                segmentation_offload: true,
                compare_every_us: None,
                accept_skipped_until: 0,
            }
        );
    }

    #[test]
    fn keys_are_converted_to_settings() {
        let config = config()
            .with(json!({
                "nodes": {
                    "x": {"ip": "::1", "port": "7", "role": "learner"},
                    "y": {"ip": "::2", "port": 8, "role": "voter"},
                },
                "data_dir": "some/where",
                "heartbeat_ms": 10,
                "election_timeout_ms": [20, 30],
                "request_timeout_ms": 5,
                "snapshot_every": 3,
                "snapshot_every_bytes": 300000,
                "tick_ms": 20,
                "socket_buffer_bytes": 200000,
                "busy_poll_us": 0,
                "inline_apply_ms": 2,
                "max_feature_level": 5,
                "snapshot_bytes_per_second": 200000,
                "max_value_bytes": 64,
                "datagram_bytes": 1300,
                "bootstrap": "majority",
            }))
            .unwrap();
        let settings = config.settings();
        let nodes = settings.nodes.iter().map(|node| (node.address.to_string(), node.voter));
        assert!(nodes.eq([("[::1]:7".to_string(), false), ("[::2]:8".to_string(), true)]));
        let here = std::env::current_dir().unwrap();
        assert_eq!(settings.data_dir, Some(here.join("some/where")));
        assert_eq!(settings.heartbeat_us, 10_000);
        assert_eq!(settings.election_timeout_us, (20_000, 30_000));
        assert_eq!(settings.request_timeout_us, 5_000);
        assert_eq!((settings.snapshot_every, settings.snapshot_every_bytes), (3, Some(300_000)));
        assert_eq!((settings.tick_us, settings.busy_poll_us), (Some(20_000), 0));
        assert_eq!(settings.inline_apply_us, 2_000);
        assert_eq!(settings.socket_buffer_bytes, 200_000);
        assert_eq!(settings.max_feature_level, Some(5));
        assert_eq!(settings.snapshot_bytes_per_second, Some(200_000));
        assert_eq!(settings.max_value_bytes, 64);
        assert_eq!(settings.datagram_bytes, Some(1_300));
        assert!(settings.bootstrap_by_majority);
        let shown = format!("{config:?}");
        let data_dir = if cfg!(windows) { r"some\\where" } else { "some/where" };
        for part in ["[::1]:7", data_dir, "snapshot_every: 3"] {
            assert!(shown.contains(part), "{shown}");
        }
    }

    /// A shared config file must not claim that an old program understands new commands.
    #[test]
    fn the_key_program_version_never_raises_the_version_of_the_program() {
        let with_key = |config: Config, version: u32| {
            config.with(json!({ "program_version": version })).unwrap()
        };
        assert_eq!(config().effective_program_version(), 0);
        assert_eq!(with_key(config(), 2).effective_program_version(), 2);
        for (of_program, key) in [(1, 2), (2, 1)] {
            let key_last = with_key(config().program_version(of_program), key);
            let key_first = with_key(config(), key).program_version(of_program);
            assert_eq!(key_last.effective_program_version(), 1);
            assert_eq!(key_first.effective_program_version(), 1);
        }
    }

    /// A path in a file is relative to the directory of the file. A path from a program is relative to
    /// the current directory.
    #[test]
    fn relative_data_dir_is_resolved_against_its_file() {
        let here = std::env::current_dir().unwrap();
        let keys = |data_dir: &str| {
            let nodes = json!({"a": {"ip": "127.0.0.1", "port": 1}});
            json!({"nodes": nodes, "data_dir": data_dir})
        };
        let dir = |config: Result<Config, Error>| config.unwrap().settings().data_dir.clone();
        let loaded = |file: &str, data_dir: &str| {
            Config::parse_file(keys(data_dir).to_string().as_bytes(), Path::new(file))
        };
        assert_eq!(dir(loaded("cluster.json", "x")), Some(here.join("x")));
        assert_eq!(dir(loaded("etc/cluster.json", "x/y")), Some(here.join("etc/x/y")));
        // Windows removes `..` without regard to symbolic links.
        let beside_etc = if cfg!(windows) { "x" } else { "etc/../x" };
        assert_eq!(dir(loaded("etc/cluster.json", "../x")), Some(here.join(beside_etc)));
        assert_eq!(dir(Config::try_from(keys("x"))), Some(here.join("x")));
        assert_eq!(dir(Config::try_from(keys("./x/"))), Some(here.join("x")));
        let absolute = here.join("absolute");
        let text = absolute.to_str().unwrap();
        assert_eq!(dir(loaded("etc/cluster.json", text)), Some(absolute.clone()));
        let file = here.join("etc/cluster.json");
        assert_eq!(dir(loaded(file.to_str().unwrap(), "x")), Some(here.join("etc/x")));

        let config = loaded("etc/cluster.json", "x").unwrap();
        let with = |keys: Value| dir(config.clone().with(keys));
        assert_eq!(with(json!({"heartbeat_ms": 31})), Some(here.join("etc/x")));
        assert_eq!(with(json!({"data_dir": "x"})), Some(here.join("x")));
        assert_eq!(with(json!({"data_dir": text})), Some(absolute));
        let volatile = self::config().with(json!({"data_dir": false})).unwrap();
        assert_eq!(dir(volatile.with(json!({"data_dir": "x"}))), Some(here.join("x")));
    }

    /// A relative `secret_file` is resolved like `data_dir`. A new path replaces the old one.
    #[test]
    fn relative_secret_file_is_resolved_against_its_file() {
        let here = std::env::current_dir().unwrap();
        let file = |config: Config| match &config.settings().secret {
            Some(SecretSource::File(path)) => path.clone(),
            other => panic!("{other:?}"),
        };
        let text = json!({
            "nodes": {"a": {"ip": "127.0.0.1", "port": 1}},
            "secret_file": "x",
        });
        let loaded =
            Config::parse_file(text.to_string().as_bytes(), Path::new("etc/c.json")).unwrap();
        assert_eq!(file(loaded.clone()), here.join("etc/x"));
        assert_eq!(
            file(loaded.clone().with(json!({"heartbeat_ms": 31})).unwrap()),
            here.join("etc/x")
        );
        assert_eq!(file(loaded.with(json!({"secret_file": "y"})).unwrap()), here.join("y"));
    }

    /// Without a current directory, relative paths are errors. A test cannot change the current
    /// directory, because other tests need it, so it uses an empty path instead.
    #[test]
    fn unresolvable_paths_are_errors() {
        let error = resolve_path(Some(PathBuf::new()), current_dir()).unwrap_err();
        assert!(matches!(error, Error::Io { .. }), "{error:?}");
        assert!(error.to_string().starts_with("cannot determine the absolute path of \"\""));
        assert_eq!(resolve_path(None, current_dir()).unwrap(), None);
    }

    #[test]
    fn state_machines_are_created_by_node_name_and_can_fail() {
        let plain = config();
        assert!(plain.make_state_machine("a").is_none());
        let made = plain.clone().state_machine(|name| Named(name.to_string()));
        let entry = Entry::new(1, 1, &0).unwrap();
        assert_eq!(made.make_state_machine("a").unwrap().unwrap().apply(&entry), json!("a"));
        assert!(plain.make_state_machine("a").is_none(), "a clone must not change");
        let failing = made.state_machine(|_| Err::<Named, _>("no disk"));
        assert_eq!(failing.make_state_machine("a").unwrap().err().unwrap().to_string(), "no disk");
        let boxed = plain.state_machine(|name| {
            let machine: Box<dyn StateMachine> = Box::new(Named(name.to_string()));
            machine
        });
        assert_eq!(boxed.make_state_machine("b").unwrap().unwrap().apply(&entry), json!("b"));
    }

    /// A sum that the program shares with its state machines. The first snapshot fails.
    struct SharedSum(Arc<AtomicI64>, bool);

    impl StateMachine for SharedSum {
        fn apply(&mut self, _: &Entry) -> Value {
            Value::Null
        }
        fn query(&self, _: &Value) -> Value {
            Value::Null
        }
        fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
            if self.1 {
                Err("no memory".into())
            } else {
                Ok(self.0.load(SeqCst).to_le_bytes().into())
            }
        }
        fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
            self.0.store(i64::from_le_bytes(snapshot.try_into()?), SeqCst);
            Ok(())
        }
    }

    #[test]
    fn the_state_of_an_earlier_run_never_becomes_the_initial_state() {
        let (sum, runs) = (Arc::new(AtomicI64::new(0)), AtomicI64::new(0));
        let shared = Arc::clone(&sum);
        let config = config()
            .state_machine(move |_| SharedSum(shared.clone(), runs.fetch_add(1, SeqCst) == 0));
        for run in 1..4 {
            config.make_state_machine("a").unwrap().unwrap();
            assert_eq!(sum.fetch_add(20, SeqCst), 20 * (run - 1), "run {run}");
        }
    }

    #[test]
    fn all_commit_callbacks_are_kept() {
        let one = config().on_commit(|_, _| ());
        let two = one.clone().on_commit(|_, _| ());
        assert_eq!((one.commit_hooks().len(), two.commit_hooks().len()), (1, 2));
        assert!(two.with(json!({"heartbeat_ms": 31})).unwrap().commit_hooks().len() == 2);
    }

    #[test]
    fn derived_configs_share_their_event_channels() {
        let config = config();
        let (events, other_events) = (config.events(), config.clone().events());
        let changed = config.clone().with(json!({"heartbeat_ms": 31})).unwrap();
        let changed = changed.on_commit(|_, _| ()).state_machine(|_| Named::default());
        changed.emit(&role(1));
        config.emit(&role(2));
        drop(config);
        changed.emit(&role(3));
        drop(changed);
        // The iterators end because the channels are closed with the last config.
        for events in [events, other_events] {
            assert_eq!(events.iter().collect::<Vec<_>>(), [role(1), role(2), role(3)]);
        }
    }

    #[test]
    fn unknown_node_names_are_errors() {
        let config = config();
        config.check_names("a").unwrap();
        let text = config.check_names("aa").unwrap_err().to_string();
        assert!(text.contains("\"aa\"") && text.contains("a, b"), "{text}");
        let listening = config.listen_at("aa", ([127, 0, 0, 1], 1).into());
        let text = listening.check_names("a").unwrap_err().to_string();
        assert!(text.starts_with("listen_at: there is no node \"aa\""), "{text}");
    }

    /// A node with a socket of the wrong kind could not send anything.
    #[test]
    fn listen_addresses_must_suit_the_addresses_of_the_nodes() {
        let check = |node: &str, listen: &str| {
            let config = Config::new([("a", node)]).unwrap();
            config.listen_at("a", listen.parse().unwrap()).check_names("a")
        };
        for (node, listen) in [
            ("10.0.0.1:1", "0.0.0.0:1"),
            ("10.0.0.1:1", "[::]:1"),
            ("[fd00::1]:1", "[::]:1"),
            ("[fd00::1]:1", "[fd00::2]:1"),
            ("a.example:1", "0.0.0.0:1"),
            ("a.example:1", "[fd00::2]:1"),
        ] {
            assert!(check(node, listen).is_ok(), "{node} listens at {listen}");
        }
        for (node, listen) in [("[fd00::1]:1", "0.0.0.0:1"), ("10.0.0.1:1", "[fd00::2]:1")] {
            let text = check(node, listen).unwrap_err().to_string();
            assert!(text.starts_with(&format!("listen_at: {listen}")), "{text}");
        }
    }

    #[test]
    fn joins_need_a_secret_if_the_program_listens_on_all_interfaces() {
        let config = Config::try_from(json!({"nodes": {"a": "127.0.0.1:1"}, "accept_joins": true}));
        let config = config.unwrap().listen_at("a", "0.0.0.0:1".parse().unwrap());
        assert!(!config.is_private());
        assert!(config.check_names("a").unwrap_err().to_string().starts_with("accept_joins"));
    }

    #[test]
    fn a_secret_and_a_secret_file_replace_each_other() {
        let mut config = Config::new([("a", "127.0.0.1:1")]).unwrap();
        let secret = "0123456789abcdef".repeat(4);
        for (key, value) in [("secret_file", "x"), ("secret", &secret), ("secret_file", "y")] {
            config = config.with(json!({ key: value })).unwrap();
            let is_file = matches!(config.inner.settings.secret, Some(SecretSource::File(_)));
            assert_eq!(is_file, key == "secret_file");
        }
    }
}
