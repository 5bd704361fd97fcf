//! The public types `Lock` and `LockGuard`.

use std::convert::identity;
use std::fmt;
use std::time::Duration;

use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::attention::wait_for;
use super::error::{Error, Loss, in_time};
use super::format::{Action, End, Query, Target, Text};
use super::guards::{ClaimClient, OwnedClaim};
use super::listing::Owner;
use super::operation::Operation;
use super::reply::millis;
use super::value::encode_value;
use super::writes;

/// A lock with a fencing token. It also serves as an election: its owner is the leader.
///
/// The cluster takes the lock from an owner that is marked down, or whose lease ends. The guard of
/// this owner is [lost](LockGuard::is_held) before the next owner receives its guard. But a process
/// can pause between its check and its write. So pass the [`token`](LockGuard::token) with each write
/// to another system, and let this system refuse tokens below the highest one that it has seen.
#[derive(Clone)]
pub struct Lock {
    client: ClaimClient,
    name: Text,
    value: Result<Option<Text>, Error>,
    at_least_ms: u64,
}

impl Lock {
    pub(super) fn new(client: ClaimClient, name: Text) -> Lock {
        Lock { client, name, value: Ok(None), at_least_ms: 0 }
    }

    /// Returns a handle that publishes a value while it owns the lock, such as the address of a
    /// leader. Others read it with [`owner`](Lock::owner).
    pub fn publishing<V: Serialize + DeserializeOwned>(&self, value: &V) -> Lock {
        Lock { value: encode_value(value, self.client.checks_values).map(Some), ..self.clone() }
    }

    /// Returns a handle whose lock stays taken for this much cluster time, even if its owner releases it
    /// earlier or fails. So a job that several hosts start at about the same time runs once. A
    /// [break](Lock::break_lock) ends this time.
    pub fn at_least(&self, time: Duration) -> Lock {
        Lock { at_least_ms: millis(time), ..self.clone() }
    }

    /// Waits for the lock. Waiters receive it in order, and also exclude other calls of the same
    /// thread. A waiter whose node is marked down, or whose lease ends, starts again at the end.
    ///
    /// If the former owner was marked down or its lock was broken, the call also waits for the
    /// [lock delay](crate::guide::shared#when-an-owner-fails). After [`Error::TimedOut`], the caller
    /// has left the queue.
    ///
    /// The delay ends early once a restart of the member with the same `data_dir` is marked up. A node that
    /// returns without its log causes the whole delay, because the former one may still run on another
    /// host.
    pub fn acquire(&self) -> Operation<LockGuard> {
        wait_for("acquire", &self.name, self.clone().claim(true))
    }

    async fn claim(self, may_wait: bool) -> Result<LockGuard, Error> {
        let Lock { client, name, value, at_least_ms } = self;
        let target = Target::Lock { name, may_wait, value: value?, at_least_ms };
        Ok(LockGuard(client.acquire(target).await?.0))
    }

    /// Takes the lock if it is free, and never waits for a release. Like [`acquire`](Lock::acquire),
    /// it waits for the lock delay.
    pub fn try_acquire(&self) -> Operation<Option<LockGuard>> {
        wait_for("try_acquire", &self.name, self.clone().claim(false).map(in_time))
    }

    /// Returns the current owner. It may still wait for the lock delay.
    pub fn owner(&self) -> Operation<Option<Owner>> {
        let (requester, lock) = (self.client.requester.clone(), self.name.clone());
        Operation::start(async move { requester.ask(Query::Owner { lock }).await })
    }

    /// Takes the lock from the [`owner`](Lock::owner) with this token. Returns `false` if the lock
    /// has another owner, or none.
    ///
    /// The guard is lost at once. The next owner waits until the former one has released the lock, or
    /// its lease or its member has failed. If you know that its process
    /// has ended, break the lock with a client
    /// [`without_lock_delay`](super::SharedClient::without_lock_delay). This also ends the wait
    /// after an earlier break with the same token, or any [`LockDelay`](super::LockDelay).
    pub fn break_lock(&self, token: u64) -> Operation<bool> {
        let (lock, has_delay) = (self.name.clone(), self.client.has_lock_delay);
        self.client.requester.write(
            &writes::BREAK_LOCK,
            Ok(Action::Break { lock, token, has_delay }),
            identity,
        )
    }
}

/// The ownership of a [`Lock`]. Dropping it releases the lock, without blocking.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard(pub(super) OwnedClaim);

impl LockGuard {
    /// Returns the fencing token. It is greater than that of every earlier owner.
    pub fn token(&self) -> u64 {
        self.0.token
    }

    /// Returns whether this process may still rely on the lock. Never blocks, and is also correct
    /// directly after a pause of the process or the machine. Once it is `false`, it stays `false`,
    /// and the client releases the lock by itself.
    pub fn is_held(&self) -> bool {
        self.loss().is_none()
    }

    /// Returns why the lock is lost, or `None` while it is held. Never blocks.
    pub fn loss(&self) -> Option<Loss> {
        self.0.loss()
    }

    /// Starts the time of the [watchdog](super::SharedClient::watchdog) again, for this lock alone. From the
    /// first call on, the `keep_alive` of the client no longer counts for it, so other threads cannot hide
    /// that its work hangs. Never blocks.
    pub fn keep_alive(&self) {
        self.0.keep_alive();
    }

    /// Returns the time until the lock is lost, unless the cluster confirms it again or the node
    /// stops. It is zero if the lock is lost. Never blocks.
    pub fn time_left(&self) -> Duration {
        self.0.claim.time_left().unwrap_or_default()
    }

    /// Waits until [`is_held`](LockGuard::is_held) is `false`, or the lock is released. Stop the work
    /// then, and drop the guard. You can drop the wait, and call this function again. It has no time
    /// limit, whatever the client's `within` is.
    ///
    /// After a failure, it ends about 0.1 s or more before the next owner receives its guard.
    pub fn lost(&self) -> Operation<()> {
        self.0.lost()
    }

    /// Releases the lock, and waits until this is committed. Fails with [`Error::Lost`] if the lock
    /// was lost before.
    pub fn release(self) -> Operation<()> {
        self.0.release(End::NotDone)
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Lock").field(&self.name).finish()
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard").field("token", &self.token()).finish()
    }
}
