//! The trait `StateMachine`, which users implement.

use std::any::{Any, TypeId, type_name};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::status::Liveness;
use crate::api::watch::{Topic, Watch};
use crate::types::encoding::output::Output;
use crate::types::membership::versions::ClusterVersions;
use crate::types::time_limit::TimeLimit;

/// Writes the state of a state machine at one point in time. See [`StateMachine::state_view`].
pub type StateView = Box<dyn FnOnce(&mut dyn io::Write) -> Result<(), BoxError> + Send>;

/// Returns the versions that a command needs, or an error if a typed state machine cannot
/// decode it. The second argument is `Entry::is_exact`.
pub(crate) type CommandCheck =
    Arc<dyn Fn(&[u8], bool) -> Result<ClusterVersions, BoxError> + Send + Sync>;

/// The answer to a query, or the topic for which a watch waits.
pub(crate) type ReadResult = Result<Result<Output, Topic>, BoxError>;

/// The error of `StateMachine::apply_entry` for a command that cannot be decoded. The state has not
/// changed.
#[derive(Debug)]
pub(crate) struct Undecodable(pub(crate) String);

impl fmt::Display for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid command: {}", self.0)
    }
}

impl std::error::Error for Undecodable {}

/// The state of a program, which is the same on all nodes, because all nodes apply the same
/// committed entries in the same order.
///
/// This trait works with entries and JSON values. [`Replicated`](crate::Replicated) is simpler: it
/// uses your own types, and saves the state for you.
///
/// Pass a function that creates the state machine to
/// [`Config::state_machine`](crate::Config::state_machine). Each node creates its own instance. The
/// node applies entries and answers queries in a separate thread, one after the other. A slow
/// function delays the replies and the [`stop`](crate::RaftNode::stop) of this node, but not its
/// heartbeats. The config key [`inline_apply_ms`](crate::guide::configuration) gives up
/// this protection for faster commits. The following sections describe a node without this key.
///
/// # Determinism
///
/// The result of `apply` must depend only on the state and the entry. Do not use clocks, random
/// numbers, environment variables, the iteration order of a `HashMap` or the results of I/O. Let
/// the client determine such values and put them into the command. If the state of two nodes
/// differs, they return different results until the next
/// [comparison](crate::guide::state_machines#comparing-the-states).
///
/// # Panics
///
/// If a function panics, the node stops. The program continues, unless it is compiled with
/// `panic = "abort"`. The next call to the node returns an error with the name of the function and
/// the index of the entry. It omits the value, which may be secret. All nodes apply the same entry,
/// and apply it again after each restart. Therefore an `apply` that panics stops the whole cluster,
/// until you deploy a version of the program that accepts this entry, or [`skip`](crate::skip) it.
/// After an abort, this needs [`force_skip`](crate::force_skip).
/// For an invalid command, return a value that describes the error instead.
///
/// # Slow state machines
///
/// A slow state machine does not let the memory or disk usage grow without limit. The leader
/// accepts about as many commands as its state machine applies in two seconds, but at least 64, and
/// 1,000 before it has measured the speed. All other commands wait. If they time out, the leader
/// refuses its own ones, but those that another node has sent to it end with
/// [`Unknown`](crate::RequestError::Unknown). A follower that is far behind stops accepting entries
/// for some time, and may receive a snapshot instead. If a state machine is behind, or a function
/// other than `snapshot` and `restore` takes longer than one second, the node logs a warning.
///
/// Snapshots are the exception: the log grows until the next one is complete. If this takes more
/// than 30 seconds, the node logs a warning.
///
/// Queries and commands take turns: after 200 ms of queries, the node applies the waiting entries
/// for up to about half a second. Then it continues with the queries that have not timed out.
///
/// If a function of the leader has not returned for three seconds and this blocks new commands or
/// ticks, another voter takes over, unless its own state machine hangs, too. This takes longer if
/// `heartbeat_ms` exceeds 500. A leader does not hand over while it creates a snapshot for a
/// follower. After a transfer of the leadership, it leads for at least 30 seconds, unless its state
/// machine was already stalled.
///
/// # Waiting for requests
///
/// In these functions, [`Pending::wait`](crate::Pending::wait) returns an error instead of
/// blocking, and `stop` does not wait.
///
/// # Example
///
/// ```
/// use kontiki::{BoxError, Entry, StateMachine};
/// use serde_json::{Value, json};
///
/// /// Adds up the numbers that it is given.
/// #[derive(Default)]
/// struct Sum(i64);
///
/// impl StateMachine for Sum {
///     fn apply(&mut self, entry: &Entry) -> Value {
///         let Ok(number) = entry.parse::<i64>() else { return json!({"error": "not a number"}) };
///         self.0 = self.0.wrapping_add(number);
///         json!(self.0)
///     }
///     fn query(&self, _: &Value) -> Value {
///         json!(self.0)
///     }
///     fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
///         Ok(self.0.to_le_bytes().to_vec())
///     }
///     fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
///         self.0 = i64::from_le_bytes(snapshot.try_into()?);
///         Ok(())
///     }
/// }
///
/// let mut sum = Sum::default();
/// assert_eq!(sum.apply(&Entry::new(1, 1, &40)?), json!(40));
/// assert_eq!(sum.apply(&Entry::new(2, 1, &2)?), json!(42));
/// # Ok::<(), serde_json::Error>(())
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a state machine",
    note = "implement `kontiki::Replicated` for `{Self}`, or `kontiki::StateMachine` if you need \
            full control"
)]
pub trait StateMachine: Any + Send {
    /// Applies the next committed entry. Returns the result for the client that sent it
    /// ([`Reply::value`](crate::Reply::value)).
    ///
    /// Called once for each client entry, in the order of the log. The indexes have gaps, because
    /// the log also contains internal entries. After a restart, the new state machine first
    /// receives the newest snapshot, if there is one, and then the entries after it. With a log
    /// on disk, an entry is durable on this node before this function is called. The new state
    /// and the result must both be deterministic.
    fn apply(&mut self, entry: &Entry) -> Value;

    /// Calls `apply`. Typed state machines can return bytes, or an error that stops the node.
    #[doc(hidden)]
    fn apply_entry(&mut self, entry: &Entry, _: sealed::Internal) -> Result<Output, BoxError> {
        Ok(Output::Json(self.apply(entry)))
    }

    /// Returns the check for new commands, if the commands have a type.
    #[doc(hidden)]
    fn command_check(&self, _: sealed::Internal) -> Option<CommandCheck> {
        None
    }

    /// Calls `watch` if the request `may_wait`, and otherwise `query`. Typed state machines can return
    /// bytes or an error.
    #[doc(hidden)]
    fn read(&self, query: &Value, may_wait: bool, _: sealed::Internal) -> ReadResult {
        Ok(if may_wait {
            self.watch(query)?.into_output()
        } else {
            Ok(Output::Json(self.query(query)))
        })
    }

    /// Returns the type of this state machine and its name.
    #[doc(hidden)]
    fn machine_type(&self, _: sealed::Internal) -> (TypeId, &'static str) {
        (TypeId::of::<Self>(), type_name::<Self>())
    }

    /// Returns the state machines that this one consists of, if their clients can use it.
    #[doc(hidden)]
    fn parts(&self, _: sealed::Internal) -> Vec<&dyn Any> {
        Vec::new()
    }

    /// Called at the first entry of a cluster whose log has none of the old formats.
    #[doc(hidden)]
    fn on_new_cluster(&mut self, _: sealed::Internal) {}

    /// Passes the agreed version to an interpreter, after each restore and before each rise.
    #[doc(hidden)]
    fn set_program_version(&mut self, _: u32, _: sealed::Internal) {}

    /// Returns `false` if a new object never has data of an earlier one.
    #[doc(hidden)]
    fn may_have_storage(&self, _: sealed::Internal) -> bool {
        true
    }

    /// Called when a member goes up or down
    /// ([`MemberStatus::liveness`](crate::MemberStatus::liveness)). Does nothing by default.
    ///
    /// Every node calls this function at the same position in the log, between the same entries.
    /// You can therefore react to failures in the replicated state, for example by assigning the
    /// jobs of a failed worker to another one. Like [`apply`](StateMachine::apply), this function
    /// must be deterministic. Changes that a snapshot covers are not reported again, so the
    /// snapshot must contain their effects.
    ///
    /// A log entry can contain several changes. They are reported one after the other, with the
    /// same index. A state machine with its own persistent storage
    /// ([`applied`](StateMachine::applied)) must therefore not store this index as applied before
    /// it is called for a greater one. After a restart, changes after the last applied index are
    /// reported again.
    ///
    /// ```
    /// # use kontiki::{BoxError, Entry, StateMachine, Liveness};
    /// # use serde_json::{Value, json};
    /// # use std::collections::BTreeMap;
    /// /// The worker of each job.
    /// #[derive(Default)]
    /// struct Jobs(BTreeMap<u64, String>);
    ///
    /// impl StateMachine for Jobs {
    ///     fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
    ///         if !liveness.up {
    ///             self.0.retain(|_, worker| worker != member); // Others can take these jobs.
    ///         }
    ///     }
    ///     // apply, query, snapshot, restore
    /// #   fn apply(&mut self, _: &Entry) -> Value {
    /// #       Value::Null
    /// #   }
    /// #   fn query(&self, _: &Value) -> Value {
    /// #       Value::Null
    /// #   }
    /// #   fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
    /// #       Ok(Vec::new())
    /// #   }
    /// #   fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
    /// #       Ok(())
    /// #   }
    /// }
    ///
    /// let mut jobs = Jobs([(5, "worker1".to_string())].into());
    /// jobs.on_liveness_change("worker1", Liveness::new(false, 34));
    /// assert!(jobs.0.is_empty());
    /// ```
    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        let _ = (member, liveness);
    }

    /// Called with the [tags](crate::Config::tags) of a member that has any, just before it is
    /// reported as up. They last until it is down. In the log of an earlier release, the call
    /// can follow later. The rules of
    /// [`on_liveness_change`](StateMachine::on_liveness_change) apply. Does nothing by default.
    fn on_member_tags(&mut self, member: &str, tags: &BTreeMap<String, String>) {
        let _ = (member, tags);
    }

    /// Called with the *cluster time*: when [`next_tick`](StateMachine::next_tick) requests it, and
    /// at regular intervals if the config contains `tick_ms`. Does nothing by default. Use it to let
    /// data expire, or to start work after some time.
    ///
    /// For regular ticks, all voters need `tick_ms`. While a node without this key leads, the nodes
    /// receive only requested ticks.
    ///
    /// The leader writes the cluster time into the log as an entry of its own, which has this index.
    /// So all nodes receive the same time at the same position in the log, and this function is
    /// deterministic if it uses no other clock.
    ///
    /// The cluster time starts at zero when the cluster is created, and never decreases. It never
    /// runs faster than the clocks of the nodes, so something that ends after a minute never ends too
    /// early. But it may end later: the time without a leader does not count, and with each new
    /// leader, the time since the last tick is lost. With `next_tick`, this is at most about a second.
    /// Without it, choose a `tick_ms` that is much shorter than the periods to measure. When a client
    /// starts a period, begin it with the next tick, because the last one may have been long ago.
    /// This shop cancels each reservation that is not paid in time:
    ///
    /// ```
    /// use kontiki::{Entry, Fatal, Replicated};
    /// use serde::{Deserialize, Serialize};
    /// use std::{collections::BTreeMap, time::Duration};
    ///
    /// const TIME_TO_PAY: Duration = Duration::from_secs(600);
    ///
    /// #[derive(Serialize, Deserialize)]
    /// enum Command {
    ///     Reserve(String),
    ///     Pay(String),
    /// }
    ///
    /// /// When each reservation ends. It is `None` until the next tick, because the previous tick may be
    /// /// long past.
    /// #[derive(Default, Serialize, Deserialize)]
    /// struct Reservations(BTreeMap<String, Option<Duration>>);
    ///
    /// impl Replicated for Reservations {
    ///     type Command = Command;
    ///     type Reply = bool; // whether the order had a reservation
    ///
    ///     fn apply(&mut self, command: Command, _: &Entry) -> Result<bool, Fatal> {
    ///         Ok(match command {
    ///             Command::Reserve(order) => self.0.insert(order, None).is_some(),
    ///             Command::Pay(order) => self.0.remove(&order).is_some(),
    ///         })
    ///     }
    ///
    ///     fn on_tick(&mut self, time: Duration, _: u64) {
    ///         self.0.retain(|_, end| *end.get_or_insert(time + TIME_TO_PAY) > time);
    ///     }
    ///
    ///     fn next_tick(&self) -> Option<Duration> {
    ///         // Zero means as soon as possible. With many reservations, keep their ends sorted.
    ///         self.0.values().map(|end| end.unwrap_or(Duration::ZERO)).min()
    ///     }
    /// }
    /// ```
    ///
    /// Do not build a lock in this way. Its owner must also notice the end in time, even if its computer
    /// was suspended, and `Instant` does not count that time on Linux and macOS. The
    /// [shared locks](crate::guide::shared#locks-and-elections) handle this.
    ///
    /// The leader skips ticks while it has not applied the previous one. So no node receives a tick
    /// while another function of the leader runs, such as a slow `snapshot`. If this takes three
    /// seconds, another voter usually takes over, and this time is lost. The leader does not wait
    /// for other nodes, so `tick_ms` must be longer than the duration of this function on the
    /// slowest node. After a restart, ticks that a snapshot covers are not repeated.
    fn on_tick(&mut self, time: Duration, index: u64) {
        let _ = (time, index);
    }

    /// Returns the cluster time at which this state machine needs its next
    /// [tick](StateMachine::on_tick). A past time, such as `Duration::ZERO`, means as soon as
    /// possible. By default, returns `None`, which requests no tick.
    ///
    /// Called after each batch of entries, and after a snapshot was restored. It must be fast: while
    /// it returns `None`, it may be called after each entry. The leader appends the tick, with or
    /// without `tick_ms`, and repeats it as long as the result is in the past.
    ///
    /// A requested tick follows the previous tick after at least 50 ms. With `tick_ms`, this distance
    /// is `tick_ms`, but at most one second. A new leader loses the time since the last tick, so a
    /// long wait also gets a tick each second.
    fn next_tick(&self) -> Option<Duration> {
        None
    }

    /// Called once when a cluster is [restored](crate::guide::operations#backups) from an export or
    /// a backup. Does nothing by default. Use it to invalidate what clients may have seen of the
    /// lost part of the log, such as versions or fencing tokens.
    ///
    /// Every node calls this function at the same position in the log: after the last entry of the
    /// old cluster and after its members went down, and before the first command of the new one.
    /// Like [`apply`](StateMachine::apply), it must be deterministic. `unix_time` is the time since
    /// 1970 at which the first node opened the export, with a resolution of one microsecond. So it
    /// differs between two restores of one backup.
    ///
    /// A restart repeats the call, unless a snapshot or [`applied`](StateMachine::applied) covers
    /// its position. So a state machine with its own storage must store the effects together with
    /// the next index that it receives.
    fn on_cluster_restore(&mut self, unix_time: Duration) {
        let _ = unix_time;
    }

    /// Called when the cluster agrees on a higher [`program_version`](crate::Config::program_version). Does
    /// nothing by default. Migrate the state here: no older version will ever read it.
    ///
    /// Every node calls this function at the same position in the log, before the first command of the new
    /// version. It must be deterministic. A deployment can skip versions, so test for `old < 2 && new >= 2`.
    /// A new cluster rises from 0 before its first command.
    ///
    /// The old version cannot return at this point. After a panic, all nodes stop, and a corrected build of
    /// the new version repeats the call. After a success, the node saves a snapshot, so that a later version
    /// need not repeat it.
    fn on_program_version(&mut self, old: u32, new: u32) {
        let _ = (old, new);
    }

    /// Answers a query without modifying the state.
    ///
    /// Called for [`Request::query`](crate::Request::query) after this node has applied everything
    /// that was committed before the query was sent. Also called for
    /// [`Request::local`](crate::Request::local), which does not wait for this.
    fn query(&self, query: &Value) -> Value;

    /// Answers a [`Request::watch`](crate::Request::watch), or lets it wait. See [`Watch`]. By
    /// default, answers at once like [`query`](StateMachine::query).
    ///
    /// # Errors
    ///
    /// An error ends the request with [`Invalid`](crate::RequestError::Invalid).
    fn watch(&self, query: &Value) -> Result<Watch, BoxError> {
        Ok(Watch::Answer(self.query(query)))
    }

    /// Returns the topics that have changed since the last call. Called after each batch of entries.
    /// The list is not part of the state. See [`Watch`].
    fn take_changes(&mut self) -> Vec<Topic> {
        Vec::new()
    }

    /// Serializes the whole state for [`restore`](StateMachine::restore), in any format.
    ///
    /// Called [when the log has grown](crate::guide::state_machines#snapshots). When
    /// the snapshot is saved, old entries that it covers are deleted from the log. Nodes that are far
    /// behind receive the snapshot instead of the log. It can have up to 64 GiB.
    ///
    /// Also called for the [initial state](crate::guide::state_machines#existing-data), after a
    /// comparison of a state below 1 MiB, and when the node stops, so that the next version of your program
    /// applies no old commands.
    ///
    /// # Errors
    ///
    /// After an error, the log is kept, and the node tries again later. Until then, its health is
    /// [`SnapshotFailed`](crate::Health::SnapshotFailed). It applies no command before it has saved
    /// the initial state.
    fn snapshot(&self) -> Result<Vec<u8>, BoxError>;

    /// Returns a view of the current state, which writes the same bytes as
    /// [`snapshot`](StateMachine::snapshot). The view runs in a thread of its own, while this state
    /// machine applies further entries.
    ///
    /// By default, the view contains the result of `snapshot`. For a large state, `snapshot` takes
    /// seconds, and the clients of this node wait. Implement this function if the state can be
    /// copied quickly, for example because it is shared in an [`Arc`](std::sync::Arc), or with a
    /// read transaction of a database.
    ///
    /// ```
    /// # use kontiki::{BoxError, Entry, StateMachine, StateView};
    /// # use serde_json::Value;
    /// use std::sync::Arc;
    ///
    /// /// A list of large texts. A snapshot copies only the pointers.
    /// struct Texts(Vec<Arc<str>>);
    ///
    /// impl StateMachine for Texts {
    ///     fn state_view(&self) -> Result<StateView, BoxError> {
    ///         let texts = self.0.clone();
    ///         Ok(Box::new(move |out| {
    ///             let texts: Vec<&str> = texts.iter().map(|text| &**text).collect();
    ///             Ok(serde_json::to_writer(out, &texts)?)
    ///         }))
    ///     }
    ///     fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
    ///         let mut bytes = Vec::new();
    ///         self.state_view()?(&mut bytes)?;
    ///         Ok(bytes)
    ///     }
    ///     // apply, query, restore
    /// #   fn apply(&mut self, _: &Entry) -> Value {
    /// #       Value::Null
    /// #   }
    /// #   fn query(&self, _: &Value) -> Value {
    /// #       Value::Null
    /// #   }
    /// #   fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
    /// #       Ok(())
    /// #   }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// After an error of this function or of the view, the log is kept, and the node tries again
    /// later. When the node stops, the next write or flush of the view fails, and the node takes a
    /// last view.
    fn state_view(&self) -> Result<StateView, BoxError> {
        let snapshot = self.snapshot()?;
        Ok(Box::new(move |out| Ok(out.write_all(&snapshot)?)))
    }

    /// Returns a hash of the state, with which the nodes
    /// [compare their states](crate::guide::state_machines#comparing-the-states). Equal states should have
    /// the same hash on all nodes, because a node with another one replaces its state.
    ///
    /// The clients of the node wait for this function. If it takes more than 50 ms, the node calls it only
    /// on request. So keep a checksum that each command updates if the state is large.
    ///
    /// By default, returns `None`. The state is then compared only on request, by the bytes of
    /// [`state_view`](StateMachine::state_view). Equal states can have different bytes, so such a
    /// difference is reported, and not repaired.
    fn digest(&self) -> Option<u64> {
        None
    }

    /// Returns the digest for a comparison. May fail when the limit is over.
    #[doc(hidden)]
    fn digest_within(&self, _: TimeLimit) -> Result<Option<u64>, BoxError> {
        Ok(self.digest())
    }

    /// Returns the error of the last entry if it may have come from this host, and forgets it. The node
    /// then asks the other voters whether they have failed, too. Old nodes do not answer.
    #[doc(hidden)]
    fn take_doubt(&mut self, _may_have_old_nodes: bool) -> Option<String> {
        None
    }

    /// Ends a batch of entries, the last of which has this index. By default, does nothing.
    ///
    /// A state in a database starts a transaction with its first change, and commits it here, together with
    /// the index. So many commands share one commit. The node calls this function before it sends any reply
    /// of the batch, and before each query, snapshot, digest or call of `persist`. The commit needs no
    /// sync, because the log is kept until `persist`.
    ///
    /// A batch has the entries that are committed already, and ends after about 20 ms at the latest. The
    /// nodes have different batches, so the state must not depend on them. [`on_commit`](crate::Config::on_commit)
    /// runs before the end of its batch.
    ///
    /// # Errors
    ///
    /// An error stops the node, like one of `apply`. The commands of this batch then get no replies from it.
    /// After its next start, it applies the entries that are missing.
    fn end_batch(&mut self, index: u64) -> Result<(), BoxError> {
        let _ = index;
        Ok(())
    }

    /// Makes the current state durable, for a state machine with its own persistent storage.
    /// Returns `true` if the state is durable. By default, does nothing and returns `false`.
    ///
    /// The node then deletes its log up to `index` without a snapshot of the state. Therefore
    /// [`applied`](StateMachine::applied) must return this index or that of a later entry from then
    /// on, also after a restart. State and index must be saved atomically. Otherwise the node logs a
    /// warning, and keeps its log until it has saved a snapshot of the whole state.
    ///
    /// Called instead of `snapshot`, and as often as for a small state. The
    /// node saves the request ids and their replies each time, so the calls are less frequent if
    /// these are large. The size of the state has no influence. Also called with 0 before a snapshot
    /// replaces a state from another log, after a snapshot was restored, and once after a start if the state machine was ahead of the last snapshot.
    ///
    /// The clients of this node wait in the meantime. The node still calls
    /// [`state_view`](StateMachine::state_view) or [`snapshot`](StateMachine::snapshot) if another
    /// member needs the whole state, for example a new one. It calls `persist` immediately before, so
    /// the view can be a read transaction of the database.
    ///
    /// # Errors
    ///
    /// After an error, the log is kept, and the node tries again later.
    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        let _ = index;
        Ok(false)
    }

    /// Replaces the whole state with a snapshot. The snapshot may have been created by another
    /// node, or by an earlier version of the program.
    ///
    /// Each start restores the newest snapshot, unless [`applied`](StateMachine::applied) covers it. So
    /// migrate a database at the end of this function. A member without a log answers no query before its
    /// first restore, not even a local one, because its data may belong to another cluster.
    ///
    /// # Errors
    ///
    /// After an error, the node stops and logs the reason.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError>;

    /// Replaces the whole state with a snapshot, like [`restore`](StateMachine::restore), which is
    /// called by default. Implement this function if the snapshot is too large to be in memory
    /// together with the state.
    ///
    /// # Errors
    ///
    /// After an error, the node stops and logs the reason. It also stops if reading the snapshot
    /// has failed, even if this function returns `Ok`.
    fn restore_from(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.restore(&bytes)
    }

    /// Returns the index of the last applied entry, for a state machine with its own persistent
    /// storage. State machines that start with an empty state return 0, which is the default.
    ///
    /// Called when the node starts, and after `persist` and `restore`. At the start, entries up to this index
    /// are not applied again, and snapshots
    /// up to this index are not restored. Therefore the index must be saved atomically with the
    /// state. The results of skipped entries are not available any more: see
    /// [`Reply::value_kept`](crate::Reply::value_kept). If the state machine is ahead of the node's
    /// log, it receives no queries until the log has caught up.
    ///
    /// A node that starts without a log ignores this index, and receives a snapshot. If `restore`
    /// sets a later index, the node skips the entries up to it. A node that would create a
    /// cluster with an index above 0 stops. So does [`start`](crate::RaftNode::start) after the restore
    /// of a backup that is older than the state.
    ///
    /// With [`persist`](StateMachine::persist), the node rarely needs a snapshot of the state. The
    /// example `kv` in the repository keeps its state in a database (redb).
    fn applied(&self) -> u64 {
        0
    }
}

/// Returns the name of a state machine's type without its modules, which differ between programs.
pub(crate) fn kind_of(machine: &dyn StateMachine) -> String {
    let (_, name) = machine.machine_type(sealed::Internal(()));
    let paths = name.split_inclusive(|it: char| !it.is_alphanumeric() && !"_:{}".contains(it));
    paths.filter_map(|path| path.rsplit("::").next()).collect()
}

/// The types that the function passed to `Config::state_machine` can return. Their trait is sealed,
/// because this module is private.
pub(crate) mod sealed {
    use super::{BoxError, StateMachine};

    /// Argument of hidden functions, which only the library can call.
    #[derive(Clone, Copy)]
    pub struct Internal(pub(crate) ());

    /// A state machine, a boxed state machine of any type, or a `Result` with one of them, because
    /// creating it can fail.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` is not a state machine",
        note = "implement `kontiki::Replicated` for `{Self}`, or `kontiki::StateMachine` if you \
                need full control"
    )]
    pub trait IntoStateMachine {
        /// Returns the state machine or the error.
        fn into_machine(self) -> Result<Box<dyn StateMachine>, BoxError>;
    }

    impl<M: StateMachine> IntoStateMachine for M {
        fn into_machine(self) -> Result<Box<dyn StateMachine>, BoxError> {
            Ok(Box::new(self))
        }
    }

    impl IntoStateMachine for Box<dyn StateMachine> {
        fn into_machine(self) -> Result<Box<dyn StateMachine>, BoxError> {
            Ok(self)
        }
    }

    impl<M: IntoStateMachine, E: Into<BoxError>> IntoStateMachine for Result<M, E> {
        fn into_machine(self) -> Result<Box<dyn StateMachine>, BoxError> {
            self.map_err(E::into)?.into_machine()
        }
    }
}
