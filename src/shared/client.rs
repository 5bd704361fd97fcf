//! The public type `SharedClient`.

use std::fmt;
use std::time::Duration;

use crate::{RaftNode, Remote};

use super::claim::Claimer;
use super::connection::Connection;
use super::counter::Counter;
use super::lock::Lock;
use super::map::Map;
use super::queue::Queue;

/// The lease of a remote client, unless it sets one.
const DEFAULT_LEASE: Duration = Duration::from_secs(5);
/// A shorter lease would end before the client can renew it.
const MIN_LEASE: Duration = Duration::from_millis(100);

/// Opens the maps, counters, queues and locks of a cluster whose state machine is
/// [`Shared`](super::Shared).
///
/// It is a cheap handle, which keeps its node or its remote client running. So do the structures,
/// guards and jobs, until their release is committed. A structure exists as soon as it is used, and
/// each kind has its own names.
#[derive(Clone)]
pub struct SharedClient(Claimer);

impl SharedClient {
    /// Creates a client at a member. Its locks and jobs end when the member is marked down.
    pub fn new(node: &RaftNode) -> SharedClient {
        SharedClient(Claimer::new(Connection::member(node), None))
    }

    /// Creates a client in a process that is not a member. Its locks and jobs have a
    /// [lease](SharedClient::lease) of five seconds.
    pub fn remote(cluster: &Remote) -> SharedClient {
        SharedClient(Claimer::new(Connection::remote(cluster), Some(DEFAULT_LEASE)))
    }

    /// Returns a client whose locks and jobs end if it cannot renew them for this time, which is at
    /// least 100 ms. A thread renews them after each quarter of it. The voters need `tick_ms`.
    ///
    /// At a member, the lease replaces the failure detector. Its locks then survive short pauses.
    pub fn lease(&self, ttl: Duration) -> SharedClient {
        let mut claimer = self.0.clone();
        claimer.lease = Some(ttl.max(MIN_LEASE));
        SharedClient(claimer)
    }

    /// Returns a client whose requests and waits end after this time. By default, requests end after
    /// `request_timeout_ms`, and waits have no limit.
    ///
    /// A wait ends with [`Error::TimedOut`](super::Error::TimedOut) after the cluster has confirmed
    /// that nothing has happened. In an outage, the confirmation fails with
    /// [`Error::Request`](super::Error::Request) after the same time again, but at least a second.
    pub fn within(&self, timeout: Duration) -> SharedClient {
        let mut claimer = self.0.clone();
        claimer.connection = claimer.connection.within(Some(timeout));
        SharedClient(claimer)
    }

    /// Returns the map with this name, whose values have the type `V`.
    pub fn map<V>(&self, name: impl Into<String>) -> Map<V> {
        Map::new(self.0.connection.clone(), name.into())
    }

    /// Returns the counter with this name.
    pub fn counter(&self, name: impl Into<String>) -> Counter {
        Counter::new(self.0.connection.clone(), name.into())
    }

    /// Returns the queue with this name, whose jobs have the type `J`.
    pub fn queue<J>(&self, name: impl Into<String>) -> Queue<J> {
        Queue::new(self.0.clone(), name.into())
    }

    /// Returns the lock with this name.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        Lock::new(self.0.clone(), name.into())
    }
}

impl fmt::Debug for SharedClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedClient").field("lease", &self.0.lease).finish_non_exhaustive()
    }
}
