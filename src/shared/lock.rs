//! The public types `Lock` and `LockGuard`.

use std::fmt;
use std::time::Duration;

use super::claimer::{Claimer, OwnedClaim};
use super::error::Error;
use super::format::{Query, Target};
use super::operation::Operation;

/// A lock with a fencing token. It also serves as an election: its owner is the leader.
///
/// The cluster takes the lock from an owner that is marked down, or whose lease ends. The guard of
/// this owner is [lost](LockGuard::is_held) before the next owner receives its guard. But a process
/// can pause between its check and its write. So pass the [`token`](LockGuard::token) with each write
/// to another system, and let this system refuse tokens below the highest one that it has seen.
#[derive(Clone)]
pub struct Lock {
    claimer: Claimer,
    name: String,
}

/// The owner of a [`Lock`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Owner {
    /// Its fencing token.
    pub token: u64,
    /// The name of its node, or `None` if it has a lease.
    pub member: Option<String>,
}

impl Lock {
    pub(super) fn new(claimer: Claimer, name: String) -> Lock {
        Lock { claimer, name }
    }

    /// Waits for the lock. Waiters receive it in order, and also exclude other calls of the same
    /// thread. A waiter whose node is marked down, or whose lease ends, starts again at the end.
    ///
    /// If the former owner is a member that was marked down, the call also waits for the
    /// [lock delay](crate::guide::shared#when-an-owner-fails). After [`Error::TimedOut`], the caller
    /// has left the queue.
    pub fn acquire(&self) -> Operation<LockGuard> {
        Operation::start(self.clone().claim(true))
    }

    async fn claim(self, may_wait: bool) -> Result<LockGuard, Error> {
        let target = Target { is_lock: true, name: self.name };
        Ok(LockGuard(self.claimer.acquire(target, may_wait).await?.0))
    }

    /// Takes the lock if it is free, and never waits for a release. Like [`acquire`](Lock::acquire),
    /// it waits for the lock delay.
    pub fn try_acquire(&self) -> Operation<Option<LockGuard>> {
        let guard = self.clone().claim(false);
        Operation::start(async move {
            match guard.await {
                Err(Error::TimedOut) => Ok(None),
                result => result.map(Some),
            }
        })
    }

    /// Returns the current owner.
    pub fn owner(&self) -> Operation<Option<Owner>> {
        let Lock { claimer, name: lock } = self.clone();
        Operation::start(async move {
            let owner: Option<_> = claimer.connection.ask(Query::Owner { lock }).await?;
            Ok(owner.map(|(token, member)| Owner { token, member }))
        })
    }
}

/// The ownership of a [`Lock`]. Dropping it releases the lock, without blocking.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard(OwnedClaim);

impl LockGuard {
    /// Returns the fencing token. It is greater than that of every earlier owner.
    pub fn token(&self) -> u64 {
        self.0.token
    }

    /// Returns whether this process may still rely on the lock. Never blocks, and is also correct
    /// directly after a pause of the process or the machine. Once it is `false`, it stays `false`,
    /// and the client releases the lock by itself.
    pub fn is_held(&self) -> bool {
        !self.time_left().is_zero()
    }

    /// Returns the time until the lock is lost, unless the cluster confirms it again or the node
    /// stops. It is zero if the lock is lost. Never blocks.
    pub fn time_left(&self) -> Duration {
        self.0.time_left()
    }

    /// Waits until [`is_held`](LockGuard::is_held) is `false`, or the lock is released. Stop the work
    /// then, and drop the guard. You can drop the wait, and call this function again.
    pub fn lost(&self) -> Operation<()> {
        self.0.lost()
    }

    /// Releases the lock, and waits until this is committed. Fails with [`Error::Lost`] if the lock
    /// was lost before.
    pub fn release(self) -> Operation<()> {
        Operation::start(self.0.release(false))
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
