//! The public type `SharedClient`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::{Endpoint, RaftNode, Remote, monotonic_time};

use super::counter::Counter;
use super::error::Error;
use super::format::{Listing, MAX_LABEL_BYTES, Query, Text};
use super::guards::ClaimClient;
use super::listing::Structure;
use super::lock::Lock;
use super::map::Map;
use super::operation::Operation;
use super::protocol::{Watchdog, default_lease};
use super::queue::Queue;
use super::requester::Requester;
use super::shards::Shards;
use super::transaction::Transaction;

/// A shorter lease would end before the client can renew it.
const MIN_LEASE: Duration = Duration::from_millis(100);

/// Opens the maps, counters, queues and locks of a cluster whose state machine is
/// [`Shared`](super::Shared).
///
/// It is a cheap handle, which keeps its node or its remote client running. So do the structures,
/// guards and jobs. Dropping the last of them [stops](RaftNode::stop) the node, or
/// [closes](Remote::close) the remote client. Both wait for the writes and releases.
///
/// A read sees the earlier writes of this client and its clones, even if nobody has waited for them. A
/// structure exists as soon as it is used, and each kind has its own names.
///
/// Values are stored as JSON text, which only their writer and their readers parse. A write fails if its
/// value [would not be read back unchanged](crate::Codec), because no reader could use it.
#[derive(Clone)]
pub struct SharedClient(ClaimClient);

impl SharedClient {
    /// Creates a client at a member. Its locks, jobs and held keys end when the member is marked down, or
    /// cannot confirm them in time. The [guide](crate::guide::shared#when-an-owner-fails) has the
    /// limits.
    ///
    /// A member keeps its claims however far its disk and its state machine are behind. It gives them up if
    /// one of the two makes no progress for `request_timeout_ms`, because it could not learn of a break.
    pub fn new(node: &RaftNode) -> SharedClient {
        SharedClient(ClaimClient::new(Requester::new(node.handle()), None, default_label()))
    }

    /// Creates a client in a process that is not a member. Its locks, jobs and held keys have a
    /// [lease](SharedClient::lease) of six maximum election timeouts, but at least five seconds.
    pub fn remote(cluster: &Remote) -> SharedClient {
        let lease = default_lease(cluster.config().max_election_time());
        SharedClient(ClaimClient::new(
            Requester::new(cluster.handle()),
            Some(lease),
            default_label(),
        ))
    }

    /// Returns a client whose locks, jobs and held keys end if it cannot renew them for this time,
    /// which is at least 100 ms. A thread renews them after each sixth of it.
    ///
    /// At a member, the lease replaces the failure detector. Its locks then survive short pauses.
    ///
    /// The owner's deadline counts from the time at which it has sent the last successful renewal. On Linux
    /// and macOS, this includes the time during which the machine was suspended. A remote client renews the
    /// lease until the release has a result.
    pub fn lease(&self, ttl: Duration) -> SharedClient {
        let mut client = self.0.clone();
        client.lease = Some(ttl.max(MIN_LEASE));
        SharedClient(client)
    }

    /// Returns the lease of this client's locks and jobs, or `None` at a member without one.
    pub fn lease_time(&self) -> Option<Duration> {
        self.0.lease
    }

    /// Returns a client that loses its locks, jobs and held keys if the program does not call
    /// [`keep_alive`](SharedClient::keep_alive) for this time. Without it, the threads of the library keep
    /// them even if the program hangs.
    ///
    /// The time of each claim starts when the program receives it, so a wait needs no calls.
    pub fn watchdog(&self, timeout: Duration) -> SharedClient {
        let mut client = self.0.clone();
        client.watchdog = Some(Arc::new(Watchdog::new(timeout)));
        SharedClient(client)
    }

    /// Starts the time of the [`watchdog`](SharedClient::watchdog) again, for this client and its clones.
    /// Never blocks, and has no effect on a client without a watchdog.
    ///
    /// With several threads, use the [`keep_alive`](super::LockGuard::keep_alive) of each claim instead,
    /// because one thread would otherwise hide that another one hangs.
    pub fn keep_alive(&self) {
        self.0.watchdog.iter().for_each(|watchdog| watchdog.feed(monotonic_time()));
    }

    /// Returns a client that uses a lock as soon as its former owner is marked down, and that
    /// [breaks](Lock::break_lock) a lock without a delay for the next owner.
    ///
    /// The former owner may then still be working. So use this only if each write checks the
    /// [fencing token](super::LockGuard::token).
    pub fn without_lock_delay(&self) -> SharedClient {
        let mut client = self.0.clone();
        client.has_lock_delay = false;
        SharedClient(client)
    }

    /// Returns a client whose locks, jobs and held keys show this text in
    /// [`Owner::label`](super::Owner::label). By default, it is `HOST:PID`. With more than
    /// [`MAX_LABEL_BYTES`](super::MAX_LABEL_BYTES), they fail.
    pub fn label(&self, label: impl Into<String>) -> SharedClient {
        let mut client = self.0.clone();
        client.label = label.into().into();
        SharedClient(client)
    }

    /// Returns a client that does not read its values back, for values that are JSON text already.
    #[doc(hidden)]
    pub fn for_json_text(&self) -> SharedClient {
        let mut client = self.0.clone();
        client.checks_values = false;
        SharedClient(client)
    }

    /// Waits until the earlier commands have ended, including the releases of dropped guards, jobs and
    /// waits. Fails with [`Error::Unread`] if a write of this client has failed or
    /// was refused, and its result was dropped. Each such write is reported once. It also fails while an
    /// outage delays the report of a [finished](super::Job::finish) job.
    pub fn flush(&self) -> Operation<()> {
        let (ended, client) = (self.earlier_commands(), self.0.clone());
        Operation::lazy(async move {
            ended.await?;
            client.requester.handle.take_failures().map_err(Error::Unread)?;
            client.check_finished_jobs()
        })
    }

    /// Like `flush`, but leaves the failures to a later call.
    #[doc(hidden)]
    pub fn earlier_commands(&self) -> Operation<()> {
        let (barrier, client) = (self.0.requester.handle.barrier(), self.clone());
        Operation::lazy(async move {
            let (result, _client) = (barrier.await, client);
            Ok(result?)
        })
    }

    /// Returns a client whose requests and waits end after this time. By default, requests end after
    /// `request_timeout_ms`, and waits have no limit.
    ///
    /// A wait ends with [`Error::TimedOut`] after the cluster has confirmed
    /// that nothing has happened. In an outage, the confirmation fails with
    /// [`Error::Request`] after the same time again, but at least a second
    /// and three election timeouts.
    pub fn within(&self, timeout: Duration) -> SharedClient {
        let mut client = self.0.clone();
        client.requester = client.requester.within(Some(timeout));
        SharedClient(client)
    }

    /// Returns the map with this name, whose values have the type `V`.
    pub fn map<V>(&self, name: impl Into<String>) -> Map<V> {
        Map::new(self.0.clone(), name.into().into())
    }

    /// Returns the counter with this name.
    pub fn counter(&self, name: impl Into<String>) -> Counter {
        Counter::new(self.0.requester.clone(), name.into().into())
    }

    /// Returns the queue with this name, whose jobs have the type `J`.
    pub fn queue<J>(&self, name: impl Into<String>) -> Queue<J> {
        Queue::new(self.0.clone(), name.into().into())
    }

    /// Returns the lock with this name.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        Lock::new(self.0.clone(), name.into().into())
    }

    /// Returns a way to take part in the work with this name, which has `count` parts. Call it once in
    /// each process, with the same count of at most [`MAX_SHARDS`](super::MAX_SHARDS).
    pub fn shards(&self, name: impl Into<String>, count: u32) -> Shards {
        Shards::new(self.0.clone(), name.into().into(), count)
    }

    /// Starts a transaction over the structures of this cluster.
    pub fn transaction(&self) -> Transaction {
        Transaction::new(self.0.clone())
    }

    /// Returns all structures that have a key, a value other than 0, a job, an owner, a waiter or
    /// a lock delay. They
    /// are sorted by kind and name. Thousands of them need several reads, between which they can change.
    pub fn list(&self) -> Operation<Vec<Structure>> {
        let requester = self.0.requester.clone();
        Operation::start(async move {
            let (mut all, check_time) = (Vec::<Structure>::new(), requester.timer());
            loop {
                let after = all.last().map(|last| (last.kind, last.name.as_str().into()));
                let Listing { structures, has_more } = requester.ask(Query::List { after }).await?;
                all.extend(structures);
                if !has_more {
                    return Ok(all);
                }
                check_time()?;
            }
        })
    }
}

fn default_label() -> Text {
    #[cfg(unix)]
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(not(unix))]
    let host = std::env::var("COMPUTERNAME").unwrap_or_default();
    // A character has at most four bytes, and the rest of the label eleven.
    let host = String::from_iter(host.chars().take((MAX_LABEL_BYTES - 11) / 4));
    format!("{host}:{}", std::process::id()).into()
}

impl fmt::Debug for SharedClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedClient").field("lease", &self.0.lease).finish_non_exhaustive()
    }
}
