//! The requests of clients.
//!
//! A request is encoded in the caller's thread. The value of a command is copied into the buffer
//! that becomes the log entry (`command_buf`). If the encoding fails, the request stores the
//! reason, and `client_request` returns it as `RequestError::Invalid`.

use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use smallvec::SmallVec;

use crate::api::config;
use crate::api::error::RequestError;
use crate::api::recorder::RequestLabel;
use crate::api::state_machine::StateMachine;
use crate::types::comparison_step::RepairOrder;
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::encoding::content::Content;
use crate::types::encoding::json::{encode, encode_exactly};
use crate::types::membership::ConfChange;
use crate::types::membership::address::NodeAddress;
use crate::types::operation::MAX_ID_BYTES;

/// A request to the cluster: a command, a query, a lookup, a membership change, a leadership
/// transfer or a comparison of the states.
///
/// Every value that implements [`Serialize`](serde::Serialize) is a command:
/// `client_request(json!({"val": 1}))` or `client_request(MyCommand::Add(1))`. Creating a request
/// never blocks and never fails. If the value cannot be encoded, `client_request` returns
/// [`RequestError::Invalid`], and nothing is committed.
///
/// ```
/// use kontiki::Request;
/// use serde_json::json;
///
/// let plain = Request::from(json!({"val": 1}));
/// let named = Request::command(&("deposit", 10)).id("order-17");
/// let read = Request::query(&"balance");
/// let again = Request::lookup("order-17");
/// assert_eq!(format!("{named:?}"), r#"Request::command(["deposit",10]).id("order-17")"#);
/// # let _ = (plain, read, again);
/// ```
///
/// # Supported values
///
/// All values that `serde_json` can write and read back are supported. Arrays and objects can be
/// nested up to 127 levels deep. The keys of objects are strings; numbers and `bool`s are
/// converted. Numbers must be in the range of `f64`, and must not be NaN or infinite. An integer of
/// more than 64 bits becomes an `f64` when it is read back as a `Value`. `Some(None)`, `Some(())`
/// and `Some(Value::Null)` become `null`, and a typed [`Client`](crate::Client) refuses them.
/// Strings that start with `$serde_json::private::` are invalid, because `serde_json` can give them
/// a special meaning. If the state machine is [`Replicated`](crate::Replicated), a command that it
/// cannot decode is invalid, too.
#[derive(Clone)]
pub struct Request {
    pub(crate) kind: RequestKind,
    /// Time after which the request ends, in microseconds. `None`: `request_timeout_ms`.
    pub(crate) timeout_us: Option<u64>,
    /// Whether a query waits for the earlier commands of its node.
    pub(crate) is_after_commands: bool,
    /// Whether it overtakes the other requests of a remote client.
    pub(crate) is_urgent: bool,
    /// For a command that other nodes may get, too: an index that was committed before the first of
    /// them got it. The command ends if its id may have been forgotten since then.
    pub(crate) pinned_since: Option<NonZeroU64>,
}

/// The contents of a request.
#[derive(Clone)]
pub(crate) enum RequestKind {
    /// An encoded value to commit, and the request id.
    Command { buf: CommandBuf },
    /// Reads the state. If `is_local`, this node answers without contact with the leader.
    Read { query: StateQuery, is_local: bool },
    /// A membership change or a leadership transfer.
    Change(Box<ConfChange>),
    /// A comparison of the states of all nodes, and the repair that it orders.
    Compare(Option<Box<RepairOrder<String>>>),
    /// A wait for a state of the node that receives it.
    Until(NodeCondition),
    /// An invalid request, and why it is invalid.
    Invalid { reason: String },
}

/// A question that a node answers from its own state.
#[derive(Clone, Debug)]
pub(crate) enum StateQuery {
    /// A query for the state machine, as JSON. Up to 32 bytes need no allocation.
    Json(SmallVec<[u8; 32]>),
    /// The request id of a command whose reply is wanted.
    Id(String),
    /// A function that reads the state machine.
    Function(Arc<dyn StateReader>),
    /// A function that is called after each change of the state, until it returns an answer.
    Condition(Arc<dyn StateReader>),
    /// A query as JSON that is checked after each change of its topic, until it has an answer.
    Watch(Arc<[u8]>),
    /// Allows the bootstrap while it waits for a leader. The answer is null.
    Bootstrap,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum NodeCondition {
    Up,
    /// The node no longer has this fencing token.
    Down(u64),
    End,
    /// A barrier, which a remote client answers, too.
    CommandsEnded,
}

impl fmt::Display for NodeCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeCondition::Up => f.write_str("Request::until_up()"),
            NodeCondition::Down(token) => write!(f, "Request::until_down({token})"),
            NodeCondition::End => f.write_str("Request::until_ended()"),
            NodeCondition::CommandsEnded => f.write_str("a barrier"),
        }
    }
}

impl StateQuery {
    /// Returns whether the state machine may have no answer yet.
    pub(crate) fn may_wait(&self) -> bool {
        matches!(self, StateQuery::Condition(_) | StateQuery::Watch(_))
    }
}

/// A function that reads a state machine, and stores its answer.
pub(crate) trait StateReader: Send + Sync {
    /// Calls the function, unless there is an answer. Returns `false` if it must be called again
    /// after the next change of the state.
    fn read(&self, state_machine: &dyn StateMachine) -> bool;

    /// Returns whether no client waits for the answer any more.
    fn is_abandoned(&self) -> bool;
}

impl fmt::Debug for dyn StateReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a function")
    }
}

impl Request {
    /// Creates a command: a value that is committed once and applied by every node.
    ///
    /// The value is encoded immediately, in the caller's thread.
    ///
    /// ```
    /// use kontiki::Request;
    ///
    /// #[derive(serde::Serialize)]
    /// enum Command<'a> {
    ///     Deposit { to: &'a str, amount: u64 },
    /// }
    ///
    /// let request = Request::command(&Command::Deposit { to: "ann", amount: 10 });
    /// assert_eq!(
    ///     format!("{request:?}"),
    ///     r#"Request::command({"Deposit":{"to":"ann","amount":10}})"#
    /// );
    /// ```
    pub fn command<T: Serialize + ?Sized>(value: &T) -> Request {
        Request::from_kind(encode(value, CommandBuf::new).map(|buf| RequestKind::Command { buf }))
    }

    /// Like `command`, for a type that the state machine decodes again.
    pub(crate) fn exact_command<T: Serialize + DeserializeOwned>(value: &T) -> Request {
        let buf = encode_exactly(value, CommandBuf::new);
        Request::from_kind(buf.map(|buf| RequestKind::Command { buf }))
    }

    /// Creates a command from arbitrary bytes, for large or binary data. JSON would need up to four
    /// times as much space. The bytes are copied once.
    ///
    /// The [`StateMachine`](crate::StateMachine) receives them as
    /// [`Entry::bytes`](crate::Entry::bytes).
    ///
    /// A [`Replicated`](crate::Replicated) type still decodes them as its command, by default as
    /// JSON.
    ///
    /// ```
    /// # use kontiki::{Config, RaftNode, Request};
    /// # let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// # node.start()?;
    /// node.client_request(Request::bytes([0x89, b'P', b'N', b'G']))?.wait()?;
    /// let entry = node.check_committed_entry().entry.unwrap();
    /// assert_eq!(entry.bytes(), b"\x89PNG");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn bytes(bytes: impl AsRef<[u8]>) -> Request {
        let buf = CommandBuf::of_bytes(bytes.as_ref());
        Request::from_kind(Ok(RequestKind::Command { buf }))
    }

    /// Creates a query, which [`Replicated::on_query`](crate::Replicated::on_query) or
    /// [`StateMachine::query`] answers. A query is a
    /// linearizable read: its result reflects everything that was committed before the request. It
    /// adds nothing to the log. Without a state machine, it returns the newest committed value. See
    /// [`Config::state_machine`](crate::Config::state_machine) for an example.
    ///
    /// The state machine receives a `Value`, so a query with an integer of more than 64 bits ends with
    /// [`RequestError::Invalid`].
    pub fn query<T: Serialize + ?Sized>(query: &T) -> Request {
        Request::read(query, false)
    }

    /// Creates a query that this node answers at once from its own state, without contact with
    /// other nodes. It also works if there is no leader, but the state can be old. [`Reply::age`](crate::Reply::age)
    /// limits the age of the state.
    ///
    /// Before its first entry, a state machine may contain the data of another cluster. After a
    /// restart, one that stores its own state ([`StateMachine::applied`]) may be ahead of the
    /// entries that the node knows to be committed. In both cases, local queries wait until the
    /// node has heard from a leader. Like all queries, they also wait for their turn in a
    /// [slow state machine](StateMachine#slow-state-machines).
    ///
    /// ```
    /// # use kontiki::{Config, RaftNode, Request};
    /// # let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// # node.start()?;
    /// # node.client_request("a")?.wait()?;
    /// use std::time::Duration;
    ///
    /// let reply = node.client_request(Request::local(&()))?.wait()?;
    /// match reply.age {
    ///     Some(age) if age < Duration::from_secs(1) => println!("{}", reply.value),
    ///     _ => println!("this node is disconnected; the last known value is {}", reply.value),
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn local<T: Serialize + ?Sized>(query: &T) -> Request {
        Request::read(query, true)
    }

    /// Creates a query that waits until [`StateMachine::watch`] has an answer. See
    /// [`Watch`](crate::Watch) for an example.
    ///
    /// It reads the state of one node, like [`local`](Request::local). At its timeout, it ends with
    /// [`RequestError::Unavailable`]. A linearizable [`query`](Request::query) then shows whether
    /// nothing has happened, or the node is disconnected.
    pub fn watch<T: Serialize + ?Sized>(query: &T) -> Request {
        let read = |json: &[u8]| RequestKind::Read {
            query: StateQuery::Watch(json.into()),
            is_local: true,
        };
        Request::from_kind(encode(query, read))
    }

    /// Creates a query that calls a function instead of [`StateMachine::query`].
    pub(crate) fn read_with(reader: Arc<dyn StateReader>, is_local: bool) -> Request {
        let query = StateQuery::Function(reader);
        Request::from_kind(Ok(RequestKind::Read { query, is_local }))
    }

    /// Creates a query that is answered when the function has an answer.
    pub(crate) fn wait_until(condition: Arc<dyn StateReader>) -> Request {
        let query = StateQuery::Condition(condition);
        Request::from_kind(Ok(RequestKind::Read { query, is_local: true }))
    }

    /// Returns the kind of the request for the metrics. Returns `None` for a condition or a
    /// comparison, because their durations say nothing about the node.
    pub(crate) fn label(&self) -> Option<RequestLabel> {
        match &self.kind {
            RequestKind::Command { .. } | RequestKind::Invalid { .. } => {
                Some(RequestLabel::Command)
            }
            RequestKind::Read { query, .. } if query.may_wait() => None,
            RequestKind::Compare(_) | RequestKind::Until(_) => None,
            RequestKind::Read { .. } => Some(RequestLabel::Read),
            RequestKind::Change(_) => Some(RequestLabel::Change),
        }
    }

    pub(crate) fn is_barrier(&self) -> bool {
        matches!(self.kind, RequestKind::Until(NodeCondition::CommandsEnded))
    }

    /// Returns the size of the value in bytes. Fails if it exceeds the limit, or if the request is
    /// invalid.
    #[inline]
    pub(crate) fn checked_size(&self, limit: usize) -> Result<usize, RequestError> {
        let bytes = match &self.kind {
            RequestKind::Command { buf, .. } => buf.size_bytes(),
            RequestKind::Read { query: StateQuery::Json(json), .. } => json.len(),
            RequestKind::Read { query: StateQuery::Watch(json), .. } => json.len(),
            // Functions have no size. Ids, names and addresses have limits of their own.
            RequestKind::Read { .. }
            | RequestKind::Change(_)
            | RequestKind::Compare(_)
            | RequestKind::Until(_) => 0,
            RequestKind::Invalid { reason } => {
                return Err(RequestError::Invalid { reason: reason.clone() });
            }
        };
        if bytes > limit { Err(RequestError::TooLarge { bytes, limit }) } else { Ok(bytes) }
    }

    /// Creates an invalid request.
    pub(crate) fn invalid(reason: String) -> Request {
        Request::from_kind(Err(reason))
    }

    fn read<T: Serialize + ?Sized>(query: &T, is_local: bool) -> Request {
        Request::from_kind(encode(query, |json| {
            let query = StateQuery::Json(SmallVec::from_slice(json));
            RequestKind::Read { query, is_local }
        }))
    }

    /// Creates a request for the reply to the command with this request id. The error is
    /// [`RequestError::NotFound`] if there is no such command, or if its id is no longer
    /// remembered. A lookup is a linearizable read and adds nothing to the log. See
    /// [`id`](Request::id) for an example.
    pub fn lookup(id: impl Into<String>) -> Request {
        let id = id.into();
        Request::from_kind(check_id(&id).map(|()| {
            let query = StateQuery::Id(id);
            RequestKind::Read { query, is_local: false }
        }))
    }

    /// Creates a request to [create the cluster](crate::guide::production#bootstrap),
    /// like `kontiki bootstrap`. Nodes with logs on disk need it once, unless all addresses are loopback.
    /// Any node accepts it. The reply arrives when the cluster has a leader, and its value is null.
    ///
    /// The request has no effect on a cluster that exists, so repeat it after an error. Send it from the
    /// step that installs your program. If each start sent it, nodes whose volumes are missing would
    /// create an empty cluster.
    pub fn bootstrap() -> Request {
        Request::from_kind(Ok(RequestKind::Read { query: StateQuery::Bootstrap, is_local: false }))
    }

    /// Creates a request to add the node `name` at the given address as a voter. If the node is a
    /// learner, it becomes a voter.
    ///
    /// The new node must already be running, with a config file that contains it and the members.
    /// It first joins as a learner, and becomes a voter when it has caught up. The reply arrives
    /// when the promotion to a voter is committed. If this takes longer than the request timeout,
    /// the request ends with [`RequestError::Unknown`], but the node continues to join. The
    /// [guide](crate::guide::operations#members) has the steps.
    ///
    /// # Membership changes
    ///
    /// This section also applies to [`add_learner`](Request::add_learner),
    /// [`remove_member`](Request::remove_member) and
    /// [`transfer_leadership`](Request::transfer_leadership).
    ///
    /// Any node accepts these requests and forwards them to the leader. The [`Reply`](crate::Reply) contains the
    /// new membership: its `value` maps each name to `{"ip", "port", "role"}`, as in the config
    /// file, with `"host"` instead of `"ip"` for a host name. Its `index` is the index of the log
    /// entry with the membership.
    ///
    /// [`RequestError::Refused`] means that nothing has changed, and that the same request would be
    /// refused again. Possible reasons: the name is unknown or already belongs to a member, no
    /// voter would remain, or there are too many members.
    ///
    /// [`RequestError::Unavailable`] means that nothing has changed, and that the request can
    /// succeed later. Possible reasons: another change is in progress (there is one at a time, Raft
    /// §6), the new node does not answer, or the reachable voters would not be a majority.
    ///
    /// The config file is not modified. Update it on all nodes, because a node that has lost its
    /// log needs it for its next start.
    ///
    /// Each request is carried out at most once. After [`RequestError::Unknown`], it may have been
    /// carried out, or this may still happen. Check
    /// [`Status::members`](crate::Status::members) before you repeat the request. The leader waits
    /// 2 s for a new node, and up to 7 s more for the lookup of its host name. With a shorter
    /// `request_timeout_ms`, the error for a node that does not answer is therefore `Unknown`.
    ///
    /// ```no_run
    /// # let node = kontiki::RaftNode::new("cluster.json", "node0")?;
    /// use kontiki::Request;
    ///
    /// let add = Request::add_member("node3", "node3.example:5565");
    /// let reply = node.client_request(add)?.wait()?;
    /// assert_eq!(reply.value["node3"]["role"], "voter");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn add_member(name: impl Into<String>, address: impl Into<NodeAddress>) -> Request {
        Request::add(name.into(), address.into(), true)
    }

    /// Creates a request to add the node `name` at the given address as a learner. A learner
    /// receives the log, accepts requests and answers queries, but never votes. The reply arrives
    /// when the node is a member. See [`add_member`](Request::add_member).
    pub fn add_learner(name: impl Into<String>, address: impl Into<NodeAddress>) -> Request {
        Request::add(name.into(), address.into(), false)
    }

    /// Creates a request to remove the member `name`. When the removed node learns of this, its
    /// role becomes [`Removed`](crate::Role::Removed), and it stops communicating. A leader can
    /// remove itself. It then leads until the change is committed, and another node takes over. See
    /// [`add_member`](Request::add_member).
    pub fn remove_member(name: impl Into<String>) -> Request {
        let name = name.into();
        Request::from_change(check_name(&name).map(|()| ConfChange::Remove { name }))
    }

    /// Creates a request to transfer the leadership to the voter `to` (Raft thesis §3.10). The
    /// new leader takes over without waiting for an election timeout. The reply arrives when `to` is
    /// the leader, and contains its term. If `to` already leads, the request succeeds and changes
    /// nothing.
    ///
    /// 1. The leader waits until `to` has stored all earlier entries, and continues to accept
    ///    commands. This may take the maximum election timeout, or longer with long round trips.
    /// 2. It sends the remaining entries, and asks `to` to take over. This may take the minimum
    ///    election timeout and three round trips. Meanwhile, commands are delayed, but not refused.
    ///
    /// If a step takes longer, the current leader continues. The request then ends with
    /// [`RequestError::Unavailable`] if `to` cannot be reached or lacks log entries. Otherwise it
    /// ends with [`RequestError::Unknown`], because `to` may still take over a moment later. See
    /// [`add_member`](Request::add_member).
    pub fn transfer_leadership(to: impl Into<String>) -> Request {
        let to = to.into();
        Request::from_change(check_name(&to).map(|()| ConfChange::Transfer { to }))
    }

    /// Creates a request to compare the states of all members after the same log entry. They differ
    /// if `apply` is not deterministic. The leader also
    /// [compares them by itself](crate::guide::state_machines#comparing-the-states).
    ///
    /// Each member adds one entry to the log for this, and an idle cluster writes nothing. A requested
    /// comparison also covers states that are too large for those of the leader, so it can pause all nodes.
    ///
    /// The `value` of the [`Reply`](crate::Reply) lists the names of the members:
    ///
    /// - `equal`: The member has the state that counts as the reference.
    /// - `different`: It has another state. It repairs itself, unless its state machine has no digest.
    /// - `unchecked`: It is down or late, has no state machine, or its hash depends on its host or its
    ///   version ([`Status::unchecked_reason`](crate::Status::unchecked_reason)).
    ///
    /// The reply arrives when all members that are up have hashed their states
    /// ([`StateMachine::digest`]), or at the timeout of the request. This costs about as much as a
    /// snapshot without the disk.
    ///
    /// ```
    /// # use kontiki::{Config, Entry, Fatal, RaftNode, Replicated, Request};
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(i64);
    /// # impl Replicated for Counter {
    /// #     type Command = ();
    /// #     type Reply = ();
    /// #     fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> { Ok(()) }
    /// # }
    /// # let config = Config::local(["node0"])?.state_machine(|_| Counter::default());
    /// # let node = RaftNode::new(config, "node0")?;
    /// # node.start()?;
    /// use serde_json::json;
    ///
    /// let reply = node.client_request(Request::compare_states())?.wait()?;
    /// assert_eq!(reply.value, json!({"equal": ["node0"], "different": [], "unchecked": []}));
    /// # Ok::<(), kontiki::BoxError>(())
    /// ```
    pub fn compare_states() -> Request {
        Request::from_kind(Ok(RequestKind::Compare(None)))
    }

    /// Creates a request that lets a member replace its state by that of the other voters, whatever its
    /// hash is. Use it for a difference that no hash shows, or for a state without a hash.
    ///
    /// The reply arrives when the repair has started. The member then reports
    /// [`Health::Repairing`](crate::Health::Repairing), and afterwards counts the repair in
    /// [`Status::repairs`](crate::Status::repairs).
    pub fn repair_member(name: impl Into<String>) -> Request {
        Request::from_order(name.into(), RepairOrder::Member)
    }

    /// Creates a request that lets all other running members replace their states by that of this voter,
    /// even if they are a majority. See [`repair_member`](Request::repair_member).
    pub fn repair_from(reference: impl Into<String>) -> Request {
        Request::from_order(reference.into(), RepairOrder::Reference)
    }

    fn from_order(name: String, order: fn(String) -> RepairOrder<String>) -> Request {
        let checked = check_name(&name);
        Request::from_kind(checked.map(|()| RequestKind::Compare(Some(Box::new(order(name))))))
    }

    /// Waits until this node has a [fencing token](crate::Status::fencing_token), which is the value of
    /// the reply. [`FaultInjector`](crate::FaultInjector) has an example.
    ///
    /// Like the next two requests, it has no time limit without [`within`](Request::within). It ends with
    /// an error if the node stops, fails, is removed, or has to replace its log. A remote client refuses it.
    pub fn until_up() -> Request {
        Request::from_kind(Ok(RequestKind::Until(NodeCondition::Up)))
    }

    /// Waits until the cluster may have marked this node down, so that its
    /// [fencing token](crate::Status::fencing_token) is no longer this one.
    pub fn until_down(token: u64) -> Request {
        Request::from_kind(Ok(RequestKind::Until(NodeCondition::Down(token))))
    }

    /// Waits until this node ends. The result is always an error, such as [`RequestError::Failed`] with
    /// the reason, or [`RequestError::Stopped`].
    pub fn until_ended() -> Request {
        Request::from_kind(Ok(RequestKind::Until(NodeCondition::End)))
    }

    fn add(name: String, address: NodeAddress, voter: bool) -> Request {
        // The conversions normalize an address that the caller has built from a variant.
        let address = match address {
            NodeAddress::Ip(address) => NodeAddress::from(address),
            NodeAddress::Host(host, port) => NodeAddress::from((host, port)),
        };
        let checked = check_name(&name).and_then(|()| check_address(&address));
        Request::from_change(checked.map(|()| ConfChange::Add { name, address, voter }))
    }

    /// Sets the request id of a command, which has 1 to 256 bytes. As long as the cluster remembers
    /// the id, only the first command with this id takes effect. A retry at any node returns the
    /// first reply. Another command with this id ends
    /// with [`RequestError::Refused`]. If this method is called several times, the last id is used.
    ///
    /// The cluster stores a hash of the command with its id. Only the order of the fields in JSON may
    /// differ, as that of a `HashMap` does. A `HashSet` is a list in JSON, so use a `BTreeSet` in a command
    /// that another process may repeat. An id from below
    /// [feature level 4](crate::guide::upgrades#compatibility) has no hash, so each command with it counts
    /// as a retry.
    ///
    /// An attempt that has ended cannot be committed after its id was forgotten. The cluster may drop a
    /// reply while it still remembers the id, and a retry then ends with [`RequestError::NoReply`]. Ids
    /// that start with `~`, 16 hexadecimal digits and `-` are reserved for remote clients.
    ///
    /// Only commands have request ids. If you set the id of another request, `client_request`
    /// returns [`RequestError::Invalid`].
    ///
    /// ```
    /// # use kontiki::{Config, RaftNode, Request, RequestError};
    /// # use serde_json::json;
    /// # let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// # node.start()?;
    /// let order = || Request::from(json!({"buy": 3})).id("order-17");
    /// let first = node.client_request(order())?.wait()?;
    /// let again = node.client_request(order())?.wait()?; // committed once
    /// assert_eq!(first, again);
    ///
    /// // Has the order been committed?
    /// assert_eq!(node.client_request(Request::lookup("order-17"))?.wait()?.index, first.index);
    /// let other = node.client_request(Request::lookup("order-18"))?.wait();
    /// assert!(matches!(other, Err(RequestError::NotFound { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn id(mut self, id: impl Into<String>) -> Request {
        let id = id.into();
        let reason = match (&mut self.kind, check_id(&id)) {
            (RequestKind::Command { buf }, Ok(())) => {
                *buf = CommandBuf::with_id(&id, buf.value());
                return self;
            }
            (RequestKind::Command { .. }, Err(reason)) => reason,
            (RequestKind::Read { query: StateQuery::Id(_), .. }, _) => {
                "a lookup cannot have a request id in addition to the one that it searches for"
                    .to_string()
            }
            (RequestKind::Read { .. }, _) => {
                "a query cannot have a request id, because it is not committed".to_string()
            }
            (RequestKind::Change(_), _) => {
                "a membership change or leadership transfer cannot have a request id".to_string()
            }
            (RequestKind::Compare(_), _) => "a comparison cannot have a request id".to_string(),
            (RequestKind::Until(_), _) => "a wait cannot have a request id".to_string(),
            (RequestKind::Invalid { .. }, _) => return self,
        };
        self.kind = RequestKind::Invalid { reason };
        self
    }

    /// Ends the request after this time at the latest, instead of the config's
    /// `request_timeout_ms`. The time can be shorter or longer than this setting.
    ///
    /// At the end of this time, the result is [`RequestError::Unavailable`] if the request was not
    /// sent to the leader yet, and otherwise [`RequestError::Unknown`], because it may still be
    /// committed. Queries and lookups have no effect, so they end with `Unavailable`.
    ///
    /// ```
    /// # use kontiki::{Config, RaftNode, Request};
    /// # let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// # node.start()?;
    /// use std::time::Duration;
    ///
    /// let request = Request::from(("buy", 3)).within(Duration::from_secs(2));
    /// node.client_request(request)?.wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn within(mut self, timeout: Duration) -> Request {
        self.timeout_us = Some(u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX));
        self
    }

    /// Lets a query see all commands that were sent to the same node before it, even if nobody has
    /// waited for their replies. Without this option, a linearizable query follows only the commands of
    /// its own client, and a local one follows none. Other requests ignore this option.
    ///
    /// ```
    /// # use kontiki::{Config, RaftNode, Request};
    /// # let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// # node.start()?;
    /// for value in 1..=5 {
    ///     let _ = node.client_request(value)?;
    /// }
    /// let newest = node.client_request(Request::local(&()).after_commands())?.wait()?;
    /// assert_eq!(newest.value, 5);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn after_commands(mut self) -> Request {
        self.is_after_commands = true;
        self
    }

    /// Lets a command or a query of a [`Remote`](crate::Remote) overtake the client's other requests
    /// and their replies. Use it for short requests with a deadline, such as the renewal of a lease.
    /// [`Remote::close`](crate::Remote::close) does not wait for it.
    ///
    /// Urgent commands keep their order among themselves. Other requests, queries with
    /// [`after_commands`](Request::after_commands), and requests of a member ignore this option.
    ///
    /// In each direction, an urgent request waits only for the data that is on its way, and for one further
    /// value. So choose a lease of at least twice the time for your longest value and a round trip.
    pub fn urgent(mut self) -> Request {
        self.is_urgent = true;
        self
    }

    fn from_change(change: Result<ConfChange, String>) -> Request {
        Request::from_kind(change.map(Box::new).map(RequestKind::Change))
    }

    pub(crate) fn from_kind(kind: Result<RequestKind, String>) -> Request {
        let kind = kind.unwrap_or_else(|reason| RequestKind::Invalid { reason });
        Request {
            kind,
            timeout_us: None,
            is_after_commands: false,
            is_urgent: false,
            pinned_since: None,
        }
    }
}

/// Creates a command from any value that can be serialized, like [`Request::command`].
impl<T: Serialize> From<T> for Request {
    fn from(value: T) -> Request {
        Request::command(&value)
    }
}

/// Shows the call that creates the request, with its JSON.
impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            RequestKind::Command { buf } => {
                match Content::decode(buf.value()) {
                    Some(content @ Content::Bytes(_)) => write!(f, "Request::bytes({content})")?,
                    Some(json) => write!(f, "Request::command({json})")?,
                    None => f.write_str("Request::command()")?,
                }
                match buf.id() {
                    [] => Ok(()),
                    id => write!(f, ".id({:?})", String::from_utf8_lossy(id)),
                }
            }
            RequestKind::Read { query: StateQuery::Json(json), is_local } => {
                let name = if *is_local { "local" } else { "query" };
                write!(f, "Request::{name}({})", String::from_utf8_lossy(json))
            }
            RequestKind::Read { query: StateQuery::Watch(json), .. } => {
                write!(f, "Request::watch({})", String::from_utf8_lossy(json))
            }
            RequestKind::Read { query: StateQuery::Id(id), .. } => {
                write!(f, "Request::lookup({id:?})")
            }
            RequestKind::Read { query: StateQuery::Function(_), .. } => {
                f.write_str("a query of a client")
            }
            RequestKind::Read { query: StateQuery::Condition(_), .. } => {
                f.write_str("a condition of a client")
            }
            RequestKind::Change(change) => match &**change {
                ConfChange::Add { name, address, voter: true } => {
                    write!(f, "Request::add_member({name:?}, {address})")
                }
                ConfChange::Add { name, address, voter: false } => {
                    write!(f, "Request::add_learner({name:?}, {address})")
                }
                ConfChange::Remove { name } => write!(f, "Request::remove_member({name:?})"),
                ConfChange::Transfer { to } => write!(f, "Request::transfer_leadership({to:?})"),
            },
            RequestKind::Read { query: StateQuery::Bootstrap, .. } => {
                f.write_str("Request::bootstrap()")
            }
            RequestKind::Compare(order) => match order.as_deref() {
                None => f.write_str("Request::compare_states()"),
                Some(RepairOrder::Member(name)) => write!(f, "Request::repair_member({name:?})"),
                Some(RepairOrder::Reference(name)) => write!(f, "Request::repair_from({name:?})"),
            },
            RequestKind::Until(condition) => write!(f, "{condition}"),
            RequestKind::Invalid { reason } => write!(f, "Request::invalid({reason:?})"),
        }
    }
}

pub(crate) fn check_id(id: &str) -> Result<(), String> {
    match id.len() {
        0 => Err("the id is empty; it must have 1 to 256 bytes".to_string()),
        1..=MAX_ID_BYTES => Ok(()),
        bytes => Err(format!("the id has {bytes} bytes; it must have 1 to {MAX_ID_BYTES}")),
    }
}

/// Checks a name with the rules of the config file.
fn check_name(name: &str) -> Result<(), String> {
    match config::name_problem(name) {
        Some(problem) => Err(format!("{problem} is invalid")),
        None => Ok(()),
    }
}

/// Checks an address with the rules of the config file.
fn check_address(address: &NodeAddress) -> Result<(), String> {
    config::address_problem(address).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use crate::types::encoding::json::MAX_DEPTH;

    use super::*;

    fn deep(levels: usize) -> String {
        "[".repeat(levels) + &"]".repeat(levels)
    }

    fn deep_value(levels: usize) -> Value {
        (0..levels).fold(Value::Null, |inner, _| json!([inner]))
    }

    #[track_caller]
    fn json_of(request: Request) -> String {
        match request.kind {
            RequestKind::Command { buf, .. } => String::from_utf8(buf.value().to_vec()).unwrap(),
            RequestKind::Read { query: StateQuery::Json(json), .. } => {
                String::from_utf8(json.to_vec()).unwrap()
            }
            RequestKind::Read { query, .. } => panic!("{query:?}"),
            RequestKind::Change(conf_change) => panic!("{conf_change:?}"),
            RequestKind::Compare(_) => panic!("a comparison"),
            RequestKind::Until(condition) => panic!("{condition}"),
            RequestKind::Invalid { reason } => panic!("{reason}"),
        }
    }

    #[track_caller]
    fn reason_of(request: Request) -> String {
        match request.kind {
            RequestKind::Invalid { reason } => reason,
            _ => panic!("the request is valid"),
        }
    }

    #[test]
    fn commands_and_queries_are_json() {
        assert_eq!(json_of(Request::from(json!({"val": 1}))), r#"{"val":1}"#);
        assert_eq!(json_of(Request::from(&json!("x"))), r#""x""#);
        assert_eq!(json_of(Request::command("text")), r#""text""#);
        assert_eq!(json_of(Request::query(&("of", 1))), r#"["of",1]"#);
        assert_eq!(json_of(Request::command(&BTreeMap::from([(1, 2)]))), r#"{"1":2}"#);
    }

    #[test]
    fn any_serializable_value_is_a_command() {
        #[derive(Clone, Copy, serde::Serialize)]
        enum Counter {
            Add(i64),
            Reset,
        }
        assert_eq!(json_of(Counter::Add(1).into()), r#"{"Add":1}"#);
        assert_eq!(json_of((&Counter::Reset).into()), r#""Reset""#);
        assert_eq!(json_of("text".into()), r#""text""#);
        assert_eq!(json_of(Request::from(Counter::Add(2)).id("a")), r#"{"Add":2}"#);
    }

    #[test]
    fn numbers_must_be_finite() {
        for request in [Request::command(&f64::NAN), Request::query(&[Some(f32::INFINITY)])] {
            assert!(
                matches!(request.kind, RequestKind::Invalid { reason } if reason.contains("NaN"))
            );
        }
        assert_eq!(json_of(Request::command(&u128::MAX)), u128::MAX.to_string());
    }

    #[test]
    fn values_that_cannot_be_encoded_are_invalid() {
        // A state machine could use this string as the key of an object, which `serde_json` could then
        // be unable to decode.
        let reserved = ("set", "$serde_json::private::RawValue");
        assert!(reason_of(Request::command(&reserved)).contains("reserved"));
        json_of(Request::command("the key \"$serde_json::private::RawValue\""));
        let keys = BTreeMap::from([((1, 2), 3)]);
        assert!(reason_of(Request::command(&keys)).contains("cannot be encoded as JSON"));
        let keys = BTreeMap::from([(vec![1], 3)]);
        assert!(reason_of(Request::query(&keys)).contains("cannot be encoded as JSON"));
    }

    #[test]
    fn the_maximum_depth_is_that_of_the_parser() {
        assert!(serde_json::from_str::<Value>(&deep(MAX_DEPTH)).is_ok());
        assert!(serde_json::from_str::<Value>(&deep(MAX_DEPTH + 1)).is_err());
        json_of(Request::from(deep_value(MAX_DEPTH)));
        json_of(Request::command(&deep_value(MAX_DEPTH)));
        for levels in [MAX_DEPTH + 1, 200] {
            assert!(reason_of(Request::from(deep_value(levels))).contains("nested too deeply"));
        }
    }

    #[test]
    fn a_failing_serializer_makes_the_request_invalid() {
        struct Failing;
        impl Serialize for Failing {
            fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
                Err(serde::ser::Error::custom("the file is locked"))
            }
        }
        assert!(reason_of(Request::command(&Failing)).contains("the file is locked"));
        assert!(reason_of(Request::command(&Failing).id("a")).contains("the file is locked"));
    }

    #[test]
    fn only_commands_accept_ids_and_ids_have_1_to_256_bytes() {
        let id_of = |request: Request| match request.kind {
            RequestKind::Command { buf } => {
                String::from_utf8(buf.id().to_vec()).ok().filter(|id| !id.is_empty())
            }
            _ => panic!("not a command"),
        };
        let longest = "ä".repeat(128);
        assert_eq!(id_of(Request::from(json!(1))), None);
        assert_eq!(id_of(Request::from(json!(1)).id(&longest)), Some(longest.clone()));
        assert_eq!(id_of(Request::from(json!(1)).id("a").id("b")), Some("b".to_string()));
        assert!(reason_of(Request::from(json!(1)).id("")).contains("empty"));
        assert!(reason_of(Request::from(json!(1)).id(longest.clone() + "a")).contains("257"));
        assert!(reason_of(Request::query(&1).id("a")).contains("query"));
        assert!(reason_of(Request::lookup("a").id("a")).contains("lookup"));
        assert!(reason_of(Request::lookup("")).contains("empty"));
        assert!(reason_of(Request::lookup(longest + "a")).contains("257"));
    }

    #[test]
    fn an_address_without_a_port_is_reported_as_it_was_written() {
        for address in ["127.0.0.1", "node3.example", "node3.example:70000", "fd00::5", "[::1]"] {
            let reason = reason_of(Request::add_member("x", address));
            assert!(reason.starts_with(&format!("the port of {address} is missing")), "{reason}");
        }
    }

    #[test]
    fn debug_shows_the_request() {
        let shown = |request: Request| format!("{request:?}");
        assert_eq!(shown(Request::from(json!([1]))), "Request::command([1])");
        assert_eq!(shown(Request::bytes(b"a\0").id("b")), r#"Request::bytes(b"a\x00").id("b")"#);
        assert_eq!(shown(Request::query(&1)), "Request::query(1)");
        assert_eq!(shown(Request::local(&1)), "Request::local(1)");
        assert_eq!(shown(Request::lookup("a")), "Request::lookup(\"a\")");
        assert!(shown(Request::lookup("")).starts_with("Request::invalid("));
    }

    /// Otherwise, the address would differ from the same one in a config.
    #[test]
    fn the_address_of_a_new_member_is_normalized() {
        let mapped = NodeAddress::Ip("[::ffff:10.0.0.4]:1".parse().unwrap());
        let upper_case = NodeAddress::Host("Node3.example".to_string(), 1);
        for (address, expected) in [(mapped, "10.0.0.4:1"), (upper_case, "node3.example:1")] {
            let requests = [address, expected.into()].map(|it| Request::add_member("a", it));
            assert_eq!(format!("{:?}", requests[0]), format!("{:?}", requests[1]));
        }
    }
}
