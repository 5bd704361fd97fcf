//! The public type `RaftNode` and its five functions.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use log::Level;
use mio::{Poll, Waker};
use parking_lot::Mutex;

use crate::api::config::Config;
use crate::api::error::{CloseError, Error, RequestError};
use crate::api::request::Request;
use crate::api::status::Status;
use crate::client::ledger::NewCommand;
use crate::client::{
    Backend, END_LIMIT, Handle, Pending, Tracking, WriteKind, deadline_after, process,
};
use crate::raft::PersistedState;
use crate::runtime::access::NodeAccess;
use crate::runtime::mailbox::{Mailbox, NodeInput, RunInput, RunState};
use crate::runtime::{self, NodeThread, StoppedNode};
use crate::threads::callback_guard;
use crate::threads::program_log::{self, Fields};
use crate::types::ids::NodeId;

/// A node of a cluster. It runs in its own threads.
///
/// [`new`](RaftNode::new) creates the node, [`start`](RaftNode::start) lets it join its cluster,
/// and [`stop`](RaftNode::stop) shuts it down. Only these three functions and dropping the last
/// clone block. All functions can be called from any thread, also concurrently.
///
/// A clone refers to the same node. The node stops when the last clone is dropped, so a callback or
/// state machine of the node must not contain one.
///
/// This cluster has one node, which is a majority on its own. The [crate documentation](crate) has
/// an example with three nodes.
///
/// ```
/// use kontiki::{Config, RaftNode, Role};
/// use serde_json::json;
///
/// let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
/// assert_eq!(node.check_committed_entry().role, Role::Stopped);
///
/// node.start()?;
/// let reply = node.client_request(json!({"val": 1}))?.wait()?;
/// println!("committed at {} in term {}", reply.index, reply.term);
///
/// node.stop();
/// node.start()?; // The log and the state are unchanged.
/// assert_eq!(node.check_committed_entry().entry.unwrap().index, reply.index);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Fork
///
/// If your program calls `fork` without `exec`, for example to become a daemon, create the node
/// after the fork. Otherwise the new process has a copy of the `RaftNode`, but not its threads. In
/// the new process, `start` returns an error, and so does `client_request` or its [`Pending`].
/// `check_committed_entry` returns [`Role::Stopped`](crate::Role::Stopped), and `stop` does
/// nothing. The node continues in the original process. Its port and directory remain in use until
/// both processes have ended.
#[derive(Clone)]
pub struct RaftNode {
    inner: Arc<SharedNode>,
    pub(super) handle: Handle,
}

/// The data that all clones of a `RaftNode` share.
struct SharedNode {
    mailbox: Arc<Mailbox>,
    config: Config,
    name: String,
    lifecycle: Mutex<Lifecycle>,
}

/// The current thread of the node.
struct Lifecycle {
    /// The number of the current or last run. Runs are counted from 1.
    run: u64,
    thread: ThreadState,
}

enum ThreadState {
    /// The thread waits for `start`, runs, or has ended on its own.
    Running(JoinHandle<Option<StoppedNode>>),
    /// The thread was joined. The next `start` spawns a new one.
    Stopped(Box<StoppedNode>),
    /// The thread ended without returning its state. This indicates a bug in the library.
    Lost,
}

impl RaftNode {
    /// Creates the node `name` of a config. The config can be a path, a `serde_json::Value`, a
    /// [`Config`] or a reference to one.
    ///
    /// This function does almost everything that can fail when a node starts: it validates the
    /// config, binds the UDP socket, creates and locks the node's directory, recovers the log,
    /// creates the state machine, and spawns the node's thread. It blocks until this is done. The node
    /// does not communicate before it is [started](RaftNode::start), which spawns the other threads.
    /// A node that keeps its log in memory has no directory, and starts with an empty log.
    ///
    /// # Errors
    ///
    /// After an error, nothing is left running, and the node has lost no data.
    /// [`guide::troubleshooting`](crate::guide::troubleshooting) describes the errors whose message
    /// lacks a remedy.
    ///
    /// - [`Error::Config`]: The config is invalid, does not contain the name, or lacks a
    ///   [secret](crate::guide::production#the-secret) although an address is not loopback.
    /// - [`Error::Io`]: The address cannot be bound, the directory cannot be written or locked (for
    ///   example because another process uses it), the disk is full, or no thread can be created.
    /// - [`Error::Storage`]: The log is damaged, or belongs to another node or cluster.
    ///   [`inspect`](crate::inspect) shows details.
    /// - [`Error::Machine`]: The state machine cannot be created.
    ///
    /// ```
    /// # let free = std::net::UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    /// use kontiki::RaftNode;
    /// use serde_json::json;
    ///
    /// let nodes = json!({"node0": {"ip": "127.0.0.1", "port": free.port()}});
    /// let keys = json!({"nodes": nodes, "data_dir": false});
    /// let node = RaftNode::new(&keys, "node0")?;
    /// # drop(node);
    /// let error = RaftNode::new(&keys, "node1").unwrap_err();
    /// assert!(error.to_string().contains("node1"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn new<C>(config: C, name: &str) -> Result<RaftNode, Error>
    where
        C: TryInto<Config>,
        Error: From<C::Error>,
    {
        let config = config.try_into()?.for_node(name)?;
        let poll = Poll::new().map_err(io_error("create the node's poll"))?;
        let waker = Waker::new(poll.registry(), runtime::WAKER)
            .map_err(io_error("create the node's waker"))?;
        let mailbox = Arc::new(Mailbox::new(name, waker, config.node_dir(name)));
        let saved = PersistedState::empty(NodeId(runtime::random_nonzero()?));
        let stopped_node =
            Box::new(StoppedNode { poll, saved, contradiction: None, lost_log: None });
        let (thread, error) = spawn(&mailbox, &config, stopped_node, 1);
        if let Some(error) = error {
            return Err(error);
        }
        let lifecycle = Mutex::new(Lifecycle { run: 1, thread });
        let inner = Arc::new(SharedNode { mailbox, config, name: name.to_string(), lifecycle });
        let node = Arc::downgrade(&inner);
        inner
            .config
            .faults()
            .add_node(&inner.name, move || node.upgrade().iter().for_each(|it| it.crash()));
        let handle = Handle::new(inner.clone(), inner.config.clone(), name, true);
        process::register(&handle);
        Ok(RaftNode { inner, handle })
    }

    /// Starts the node, which then joins its cluster. Blocks until the threads of the node are
    /// running. Does nothing if the node is already running. To avoid a deadlock, do not hold a lock
    /// that the logger of the program needs.
    ///
    /// After [`stop`](RaftNode::stop) or a failure, this function binds the socket and locks the
    /// directory again, and blocks until this is done. The node then continues with its log, term
    /// and vote, as after a crash. There is one exception: after a panic in the library itself, the
    /// memory of a node may be inconsistent. Without a directory, it then starts with an empty log
    /// like a new process: it joins the cluster of the other nodes in its config as a new member.
    ///
    /// If the program still has the guard of a lock from an earlier run of this node, the start first waits
    /// for its drop, but at most for the [lock delay](crate::guide::shared#when-an-owner-fails).
    /// The cluster takes a restart as proof that the work has ended. A node cannot see the guards of another
    /// process, so start a new process in the same directory only after the old one has exited.
    ///
    /// See [`RaftNode`] for an example.
    ///
    /// # Errors
    ///
    /// After an error, the node is stopped and keeps its state. In addition to the errors of
    /// [`new`](RaftNode::new), there are these:
    ///
    /// - [`Error::Storage`], or [`Error::Failed`] without a directory: The node stopped because a
    ///   leader contradicted one of its committed entries. It cannot start with the same log again.
    ///   The error contains instructions.
    /// - [`Error::Machine`]: The state machine has applied more entries than the log contains, and
    ///   the cluster has no other member.
    /// - [`Error::Failed`]: This function was called in a callback of a node (`apply`, `on_commit`,
    ///   a waker) while this node was not running, or the process was [forked](RaftNode#fork) after
    ///   the node was created.
    pub fn start(&self) -> Result<(), Error> {
        if self.handle.ledger().is_forked() {
            return Err(Error::Failed { reason: RequestError::Forked.to_string() });
        }
        if callback_guard::inside_node() {
            return match self.inner.mailbox.run_state() {
                RunState::Running => Ok(()),
                _ => Err(Error::Failed {
                    reason: "a node cannot be started in a callback of a node".to_string(),
                }),
            };
        }
        let mut lifecycle = self.inner.lifecycle.lock();
        let is_waiting_for_start = match &lifecycle.thread {
            ThreadState::Running(thread) => match self.inner.mailbox.run_state() {
                RunState::Running => return Ok(()),
                RunState::NotStarted => !thread.is_finished(),
                RunState::Stopping | RunState::Stopped | RunState::Failed => false,
            },
            ThreadState::Stopped(_) | ThreadState::Lost => false,
        };
        process::wait_for_locks_of(&self.handle);
        if !is_waiting_for_start {
            let stopped_node = self.inner.join(&mut lifecycle)?;
            lifecycle.run += 1;
            let (thread, error) =
                spawn(&self.inner.mailbox, &self.inner.config, stopped_node, lifecycle.run);
            lifecycle.thread = thread;
            if let Some(error) = error {
                return Err(error);
            }
        }
        let result = self.inner.mailbox.start(lifecycle.run).recv();
        if let Ok(Ok(())) = result {
            return Ok(());
        }
        // Wait until the socket and the directory are released.
        let stopped_node = self.inner.join(&mut lifecycle)?;
        lifecycle.thread = ThreadState::Stopped(stopped_node);
        // After a panic, there is no result.
        result
            .unwrap_or_else(|_| Err(Error::Failed { reason: self.inner.mailbox.failure_reason() }))
    }

    /// Stops the node. It remains a member of the cluster.
    ///
    /// It first refuses new commands, [ends the guards](crate::guide::requests#shutdown) of this node,
    /// and waits up to 3 s for the pending commands of the program. It logs an error if some remain, or if a command
    /// has [failed unread](crate::guide::requests#results-that-nobody-reads).
    /// It also waits for the commands of the other nodes and clients of its cluster in this process, because
    /// these may need its vote. A member that still has the guard of a lock does not announce its stop, so
    /// it is marked down after `failure_timeout_ms`.
    ///
    /// A leader then transfers its leadership to the voter with the highest priority
    /// among those that answer and have all committed entries, so that
    /// the cluster does not have to wait for an election. This takes some milliseconds. It is
    /// limited to two heartbeat intervals, and to one second.
    ///
    /// Remaining requests end with [`RequestError::Unknown`] if they may have been committed, and
    /// otherwise with [`RequestError::Stopped`]. This function blocks until the node's threads have
    /// ended and the socket and the directory are released. Another `RaftNode` can then use them
    /// immediately.
    /// It waits for the current call of `apply` or `restore` and for pending writes, so it blocks
    /// for as long as the disk hangs. With a log on disk, it then saves a snapshot of the state machine,
    /// for at most a minute. If a callback panics, the node counts as failed. Does nothing
    /// if the node is stopped.
    ///
    /// In a callback of a node (`apply`, `on_commit`, a waker), this function does not block, and
    /// a running node stops soon afterwards. A node that was never started then keeps its socket
    /// and its directory. To avoid a deadlock, do not hold a lock that a callback of this node
    /// needs.
    ///
    /// See [`RaftNode`] for an example, and [`guide::requests`](crate::guide::requests#shutdown) for a clean
    /// shutdown.
    pub fn stop(&self) {
        self.handle.ledger().log(self.handle.end(END_LIMIT));
    }

    /// Sends a request to the cluster. It blocks only a writer that
    /// [drops its results](crate::guide::requests#results-that-nobody-reads) and outruns the cluster.
    /// While five eighths of a [limit](crate::guide::limits#limits) are in use, the write after a dropped
    /// result waits for the earlier commands, but at most for its timeout. A callback of a node never waits.
    ///
    /// Any value that implements [`Serialize`](serde::Serialize) is a command to commit. See
    /// [`Request`] for the other kinds of requests. The node forwards the request to the leader,
    /// and sends it again after a packet loss or a change of the leader. The command is committed
    /// at most once. You can block on the returned [`Pending`], poll it, await it or drop it. If
    /// you drop it, the request continues, but a query that has not started yet is discarded.
    ///
    /// # Order
    ///
    /// The commands that one thread sends to one node are applied in the order of its calls, even
    /// if it does not wait for their replies. A query reflects everything that was committed before
    /// it was sent, and the earlier commands that this function has sent to the node. The
    /// [guide](crate::guide::requests#order) has the details.
    ///
    /// ```
    /// # use kontiki::{Config, RaftNode, RequestError};
    /// # use serde_json::json;
    /// # let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// # node.start()?;
    /// let first = node.client_request(json!("first"))?;
    /// let second = node.client_request(json!("second"))?;
    /// assert!(first.wait()?.index < second.wait()?.index);
    /// // Both in the same log entry.
    /// node.client_request(json!(["first", "second"]))?.wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// After an error of this function, nothing was sent.
    ///
    /// - [`RequestError::NotStarted`], [`Stopped`](RequestError::Stopped) or
    ///   [`Failed`](RequestError::Failed): The node is not running.
    /// - [`RequestError::Unavailable`]: The node is replacing its obsolete log with an empty one.
    /// - [`RequestError::Invalid`]: The request is invalid, for example a command that the typed
    ///   state machine cannot decode.
    /// - [`RequestError::TooLarge`]: The request is larger than `max_value_bytes`.
    /// - [`RequestError::Busy`]: 65,536 requests, or requests with a total of 256 MiB, are pending
    ///   at this node.
    /// - [`RequestError::Forked`]: The process was [forked](RaftNode#fork) after the node was
    ///   created.
    pub fn client_request(&self, request: impl Into<Request>) -> Result<Pending, RequestError> {
        self.handle.send(request.into(), Tracking::Write(&WriteKind::REQUEST))
    }

    /// Returns the status of this node: its role, the leader, the newest committed entry and the
    /// members. Never blocks and does not contact other nodes, so the status may be outdated. For a
    /// linearizable read, use [`Request::query`]. See [`Status`] for an example.
    pub fn check_committed_entry(&self) -> Status {
        self.access().status()
    }

    pub(super) fn access(&self) -> NodeAccess<'_> {
        self.inner.access()
    }
}

/// Stops several nodes of this process, and logs their failures. None leaves its cluster before all have
/// released their claims and finished their commands.
pub fn stop_all(nodes: &[RaftNode]) {
    let (deadline, handles) = (deadline_after(END_LIMIT), || nodes.iter().map(|node| &node.handle));
    handles().for_each(|handle| handle.ledger().begin_end());
    handles().for_each(|handle| _ = handle.finish_commands(deadline));
    handles().for_each(|handle| handle.ledger().log(handle.end(Duration::ZERO)));
}

impl Backend for SharedNode {
    fn enqueue(
        &self,
        request: Request,
        command: Option<NewCommand<'_>>,
    ) -> Result<Pending, RequestError> {
        self.access().request(request, command)
    }

    /// Stops the node, unless this process was forked.
    fn end(self: Arc<Self>, handle: &Handle, limit: Duration) -> Result<(), CloseError> {
        if handle.ledger().is_forked() {
            return Ok(());
        }
        // After an announced stop, the next owner of a lock would hardly wait.
        let hides_stop = &self.mailbox.hides_stop;
        if callback_guard::inside_node() {
            hides_stop.store(handle.may_have_claims(), Ordering::SeqCst);
            self.mailbox.request_stop();
            return Ok(());
        }
        let (deadline, mut problem) = (deadline_after(limit), None);
        let mut lifecycle = self.lifecycle.lock();
        if self.mailbox.run_state() == RunState::Running {
            if !handle.finish_commands(deadline) {
                problem = Some(self.access().status().health().to_string());
            }
            self.config
                .address(&self.name)
                .inspect(|own| process::wait_for_users_of(own, deadline));
        }
        hides_stop.store(handle.has_member_lock_in_use(), Ordering::SeqCst);
        if let Ok(stopped_node) = self.join(&mut lifecycle) {
            lifecycle.thread = ThreadState::Stopped(stopped_node);
        }
        let result = handle.ledger().take_failures();
        // From now on, the mailbox refuses requests, with the cause of a failure.
        handle.ledger().finish_end();
        result.map_err(|error| problem.iter().fold(error, |error, it| error.explained(it)))
    }

    fn on_drop(self: Arc<Self>, handle: &Handle) {
        handle.ledger().log(handle.end(END_LIMIT));
        // In a callback, `end` does not end a thread that was never started. Nothing can start it any
        // more, so end it here.
        let lifecycle = self.lifecycle.lock();
        if let ThreadState::Running(_) = lifecycle.thread {
            self.mailbox.enqueue(NodeInput::Stop(lifecycle.run));
        }
    }

    fn is_crowded(&self) -> bool {
        self.mailbox.limiter.is_crowded()
    }

    fn standing(&self) -> Option<(u64, Option<Duration>)> {
        self.access().standing()
    }
}

impl SharedNode {
    fn access(&self) -> NodeAccess<'_> {
        NodeAccess { mailbox: &self.mailbox, config: &self.config }
    }

    /// Lets a running node fail. In a callback, this does not block.
    fn crash(&self) {
        let Some(run) = self.mailbox.current_run() else { return };
        self.mailbox.enqueue(NodeInput::OfRun(run, RunInput::Crash));
        if !callback_guard::inside_node()
            && let mut lifecycle = self.lifecycle.lock()
            && lifecycle.run == run
            && let Ok(stopped_node) = self.join(&mut lifecycle)
        {
            lifecycle.thread = ThreadState::Stopped(stopped_node);
        }
    }

    /// Stops the thread if it runs, and returns its state.
    fn join(&self, lifecycle: &mut Lifecycle) -> Result<Box<StoppedNode>, Error> {
        let lost_error =
            || Error::Failed { reason: format!("the thread of {} was lost", self.name) };
        match std::mem::replace(&mut lifecycle.thread, ThreadState::Lost) {
            ThreadState::Stopped(stopped_node) => Ok(stopped_node),
            ThreadState::Running(thread) => {
                self.mailbox.enqueue(NodeInput::Stop(lifecycle.run));
                thread.join().ok().flatten().map(Box::new).ok_or_else(lost_error)
            }
            ThreadState::Lost => Err(lost_error()),
        }
    }
}

/// Spawns a node's thread, which does nothing until it receives `NodeInput::Start`. After an error,
/// the returned thread is `Stopped` and keeps the saved state.
fn spawn(
    mailbox: &Arc<Mailbox>,
    config: &Config,
    stopped_node: Box<StoppedNode>,
    run: u64,
) -> (ThreadState, Option<Error>) {
    // `start` holds the lock of the lifecycle, so a logger that calls `stop` must not wait for it.
    let _guard = callback_guard::enter();
    if let Some(contradiction) = &stopped_node.contradiction {
        let reason = format!(
            "{contradiction}; drop this RaftNode and create a new one: it joins as a new member \
             and receives the log from the other nodes"
        );
        return (ThreadState::Stopped(stopped_node), Some(Error::Failed { reason }));
    }
    config.release_port(&mailbox.name);
    let registry = stopped_node.poll.registry();
    let prepared = config
        .secrets()
        .and_then(|secrets| runtime::open_resources(config, &mailbox.name, secrets, registry));
    let prepared = match prepared {
        Ok(prepared) => prepared,
        Err(error) => return (ThreadState::Stopped(stopped_node), Some(error)),
    };
    let saved = prepared.recovered().unwrap_or(&stopped_node.saved);
    if saved.hard.cluster.is_none() && stopped_node.saved.hard.cluster.is_some() {
        program_log::write(
            Level::Warn,
            &mailbox.name,
            format_args!(
                "the node's directory was emptied while the node was stopped; starting with an \
                 empty log"
            ),
            Fields::default(),
        );
    }
    *mailbox.command_check.write() = prepared.command_check();
    mailbox.recorder.measure_disk();
    mailbox.published.lock().reset_to(saved);
    // If the thread cannot be spawned, its closure is dropped. The slot keeps the state in this
    // case.
    let stopped_slot = Arc::new(Mutex::new(Some(stopped_node)));
    let thread_slot = Arc::clone(&stopped_slot);
    let (mailbox, config) = (Arc::clone(mailbox), config.clone());
    let name = mailbox.name.clone();
    let thread_main = move || {
        let stopped_node = *thread_slot.lock().take()?;
        Some(NodeThread { mailbox, config, resources: prepared, stopped_node, run }.run())
    };
    let result = std::thread::Builder::new().name(name.clone()).spawn(thread_main);
    match (result, stopped_slot) {
        (Ok(thread), _) => (ThreadState::Running(thread), None),
        (Err(source), stopped_slot) => {
            let thread = stopped_slot.lock().take().map_or(ThreadState::Lost, ThreadState::Stopped);
            (thread, Some(Error::Io { doing: format!("spawn the thread of {name}"), source }))
        }
    }
}

fn io_error(doing: &str) -> impl FnOnce(std::io::Error) -> Error + '_ {
    move |source| Error::Io { doing: doing.to_string(), source }
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftNode")
            .field("name", &self.inner.name)
            .field("run_state", &self.inner.mailbox.run_state())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use serde_json::json;

    use super::*;
    use crate::types::ids::WriteNumber;

    /// A delayed notification of an earlier run's disk must be ignored: write numbers start again
    /// in each run, so the notification would acknowledge data that is not yet durable.
    #[test]
    fn notifications_from_the_disk_of_an_earlier_run_are_ignored() {
        let dir = std::env::temp_dir().join(format!("kontiki-{}-runs", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let free = UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
        let config = Config::new([("node0", free.expect("a free port"))]).expect("valid nodes");
        let config = config.with(json!({ "data_dir": dir })).expect("a valid data_dir");
        let node = RaftNode::new(config, "node0").expect("a new node");
        let commit = |value: u64| {
            let pending = node.client_request(json!(value)).expect("a running node");
            assert!(pending.wait().is_ok(), "value {value}");
        };
        node.start().expect("the first start");
        commit(1);
        node.stop();
        node.start().expect("the second start");
        commit(2);
        let earlier_run = node.inner.lifecycle.lock().run - 1;
        let notify = |input| node.inner.mailbox.enqueue(NodeInput::OfRun(earlier_run, input));
        notify(RunInput::Written(WriteNumber(u64::MAX)));
        notify(RunInput::DiskFailed("an error in an earlier run".to_string()));
        commit(3);
        drop(node);
        let _ = std::fs::remove_dir_all(&dir);
    }
}
